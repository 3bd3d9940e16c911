//! One interface for plain TCP, TLS and Unix socket connections.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpStream, UnixStream, unix};
use tokio_rustls::TlsStream;

/// A connection. For TLS, the handshake is already complete.
pub enum NetStream {
    Plain(TcpStream),
    Unix(UnixStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// A connection that is being moved from one thread to another. See [`NetStream::detach`].
pub enum DetachedStream {
    Plain(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl NetStream {
    /// The underlying socket.
    pub fn socket(&self) -> SockRef<'_> {
        match self {
            NetStream::Plain(socket) => socket.into(),
            NetStream::Unix(socket) => socket.into(),
            NetStream::Tls(tls) => tls.get_ref().0.into(),
        }
    }

    /// The address of the other end. For a Unix socket, it is the loopback address with port 0.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.socket().peer_addr()?.as_socket().unwrap_or((Ipv4Addr::LOCALHOST, 0).into()))
    }

    /// Like [`NetStream::peer_addr`], for this end.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.socket().local_addr()?.as_socket().unwrap_or((Ipv4Addr::LOCALHOST, 0).into()))
    }

    /// Splits the connection into read and write halves, which must stay on one thread.
    pub fn split(self) -> (StreamReader, StreamWriter) {
        match self {
            NetStream::Plain(socket) => {
                let (read_half, write_half) = socket.into_split();
                (StreamReader::Plain(read_half), StreamWriter::Plain(write_half))
            }
            NetStream::Unix(socket) => {
                let (read_half, write_half) = socket.into_split();
                (StreamReader::Unix(read_half), StreamWriter::Unix(write_half))
            }
            NetStream::Tls(tls) => {
                let tls = Rc::new(RefCell::new(*tls));
                (StreamReader::Tls(Rc::clone(&tls)), StreamWriter::Tls { tls, encrypted_bytes: Cell::new(0) })
            }
        }
    }

    /// Prepares the connection for transfer to another thread.
    pub fn detach(self) -> io::Result<DetachedStream> {
        Ok(match self {
            NetStream::Plain(socket) => DetachedStream::Plain(socket.into_std()?),
            NetStream::Unix(socket) => DetachedStream::Unix(socket.into_std()?),
            NetStream::Tls(tls) => DetachedStream::Tls(tls),
        })
    }
}

impl DetachedStream {
    /// Registers the connection with this thread's runtime.
    pub fn attach(self) -> io::Result<NetStream> {
        match self {
            DetachedStream::Plain(socket) => Ok(NetStream::Plain(TcpStream::from_std(socket)?)),
            DetachedStream::Unix(socket) => Ok(NetStream::Unix(UnixStream::from_std(socket)?)),
            DetachedStream::Tls(mut tls) => {
                // The TLS stream's socket is still registered with the previous thread's runtime. Replace it
                // with a duplicate of its descriptor that is registered with this thread's runtime. Dropping
                // the original socket deregisters it.
                let (socket, _) = tls.get_mut();
                *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
                Ok(NetStream::Tls(tls))
            }
        }
    }
}

impl AsyncRead for NetStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            NetStream::Plain(socket) => Pin::new(socket).poll_read(cx, buffer),
            NetStream::Unix(socket) => Pin::new(socket).poll_read(cx, buffer),
            NetStream::Tls(tls) => Pin::new(tls).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for NetStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            NetStream::Plain(socket) => Pin::new(socket).poll_write(cx, bytes),
            NetStream::Unix(socket) => Pin::new(socket).poll_write(cx, bytes),
            NetStream::Tls(tls) => Pin::new(tls).poll_write(cx, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            NetStream::Plain(socket) => Pin::new(socket).poll_flush(cx),
            NetStream::Unix(socket) => Pin::new(socket).poll_flush(cx),
            NetStream::Tls(tls) => Pin::new(tls).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            NetStream::Plain(socket) => Pin::new(socket).poll_shutdown(cx),
            NetStream::Unix(socket) => Pin::new(socket).poll_shutdown(cx),
            NetStream::Tls(tls) => Pin::new(tls).poll_shutdown(cx),
        }
    }
}

/// The read half of a connection.
pub enum StreamReader {
    Plain(OwnedReadHalf),
    Unix(unix::OwnedReadHalf),
    Tls(Rc<RefCell<TlsStream<TcpStream>>>),
}

impl AsyncRead for StreamReader {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            StreamReader::Plain(socket) => Pin::new(socket).poll_read(cx, buffer),
            StreamReader::Unix(socket) => Pin::new(socket).poll_read(cx, buffer),
            StreamReader::Tls(tls) => match Pin::new(&mut *tls.borrow_mut()).poll_read(cx, buffer) {
                // Treat a close without TLS `close_notify` as a normal EOF. Client requests and peer messages
                // state their own length or have a terminator, so the parser still detects a truncated
                // request or message.
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    Poll::Ready(Ok(()))
                }
                other => other,
            },
        }
    }
}

/// The non-blocking write half of a connection.
pub enum StreamWriter {
    Plain(OwnedWriteHalf),
    Unix(unix::OwnedWriteHalf),
    Tls {
        tls: Rc<RefCell<TlsStream<TcpStream>>>,
        /// Number of leading bytes of the caller's buffer that are already encrypted but not yet fully
        /// flushed to the socket.
        encrypted_bytes: Cell<usize>,
    },
}

impl StreamWriter {
    /// Writes as much of `bytes` as the socket accepts, and returns the number of bytes written.
    ///
    /// # Errors
    /// `WouldBlock` if the socket's send buffer is full. The next call must then pass the same bytes,
    /// optionally followed by more.
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            StreamWriter::Plain(socket) => socket.try_write(bytes),
            StreamWriter::Unix(socket) => socket.try_write(bytes),
            StreamWriter::Tls { tls, encrypted_bytes } => {
                let tls = &mut *tls.borrow_mut();
                // No waker is needed: a caller that wants to wait uses `writable`.
                let cx = &mut Context::from_waker(Waker::noop());
                if encrypted_bytes.get() == 0 {
                    encrypted_bytes.set(ready_or_would_block(Pin::new(&mut *tls).poll_write(cx, bytes))?);
                }
                ready_or_would_block(Pin::new(tls).poll_flush(cx))?;
                Ok(encrypted_bytes.take())
            }
        }
    }

    /// Waits until the socket is writable or has failed.
    pub async fn writable(&self) -> io::Result<()> {
        match self {
            StreamWriter::Plain(socket) => socket.writable().await,
            StreamWriter::Unix(socket) => socket.writable().await,
            StreamWriter::Tls { tls, .. } => {
                poll_fn(|cx| tls.borrow().get_ref().0.poll_write_ready(cx)).await
            }
        }
    }

    /// Shuts the socket down in both directions.
    pub fn close(&self) {
        // An error means that the other side closed first.
        let _ = match self {
            StreamWriter::Plain(socket) => SockRef::from(socket.as_ref()).shutdown(Shutdown::Both),
            StreamWriter::Unix(socket) => SockRef::from(socket.as_ref()).shutdown(Shutdown::Both),
            StreamWriter::Tls { tls, .. } => {
                let tls = &mut *tls.borrow_mut();
                // Send `close_notify` if that is possible without blocking.
                let _ = Pin::new(&mut *tls).poll_shutdown(&mut Context::from_waker(Waker::noop()));
                SockRef::from(tls.get_ref().0).shutdown(Shutdown::Both)
            }
        };
    }
}

fn ready_or_would_block<T>(poll: Poll<io::Result<T>>) -> io::Result<T> {
    match poll {
        Poll::Ready(result) => result,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}
