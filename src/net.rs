//! Listening sockets and non-blocking sends, shared by client and peer connections.

mod stream;

use std::cell::Cell;
use std::io;
use std::net::{SocketAddr, TcpListener};

use crate::config::Addresses;
use crate::error::StartupError;

pub use stream::{DetachedStream, NetStream, StreamReader, StreamWriter};

/// Size of the listen backlog.
const BACKLOG: i32 = 511;

/// Listens on `port` at each of `addresses`, skipping optional addresses that this machine does not have.
/// Returns no listeners if `port` is 0. `setting` is the name of the port's setting, for error messages.
///
/// # Errors
/// [`StartupError::Listen`] if an address is in use, if an address that is not optional cannot be bound, or
/// if all addresses were skipped.
pub fn listen(
    addresses: &Addresses,
    port: u16,
    setting: &'static str,
) -> Result<Vec<TcpListener>, StartupError> {
    let mut listeners = Vec::new();
    if port == 0 {
        return Ok(listeners);
    }
    let mut last_skipped_error = None;
    for address in addresses.iter() {
        let listen_error =
            |source| StartupError::Listen { address: (address.ip, port).into(), setting, source };
        match open((address.ip, port).into()) {
            Ok(listener) => listeners.push(listener),
            Err(error) if address.is_optional && error.kind() != io::ErrorKind::AddrInUse => {
                last_skipped_error = Some(listen_error(error));
            }
            Err(error) => return Err(listen_error(error)),
        }
    }
    match last_skipped_error {
        Some(error) if listeners.is_empty() => Err(error),
        _ => Ok(listeners),
    }
}

fn open(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket2::Socket::new(socket2::Domain::for_address(address), socket2::Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        // Otherwise the IPv6 wildcard address would also claim the port on IPv4.
        socket.set_only_v6(true)?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Once a buffer has been sent completely, it is reused only if its capacity is at most this many bytes.
/// Otherwise it is freed.
const RETAINED_BYTES_MAX: usize = 1 << 20;

/// Sends a buffer over the write half of a socket, without blocking. The caller owns the buffer, and this
/// struct remembers how many of its bytes have already been sent.
pub struct SocketSender {
    write: StreamWriter,
    sent: Cell<usize>,
    closed: Cell<bool>,
    /// Whether the socket is full and a task is waiting for it to become writable.
    pub is_blocked: Cell<bool>,
}

/// The result of a non-blocking send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendProgress {
    /// Everything was sent; the buffer is empty.
    All,
    /// The socket is full; this many bytes remain.
    Remaining(usize),
}

impl SocketSender {
    /// Creates a sender that has sent nothing yet.
    pub fn new(write: StreamWriter) -> SocketSender {
        SocketSender { write, sent: Cell::new(0), closed: Cell::new(false), is_blocked: Cell::new(false) }
    }

    /// Writes as much of `buffer` as possible without blocking. Between calls, the caller may append to
    /// `buffer` but must not remove bytes.
    pub fn send(&self, out: &mut Vec<u8>) -> io::Result<SendProgress> {
        while let Some(rest) = out.get(self.sent.get()..).filter(|rest| !rest.is_empty()) {
            match self.write.try_write(rest) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(bytes) => self.sent.set(self.sent.get() + bytes),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let remaining = rest.len();
                    self.drop_sent(out);
                    return Ok(SendProgress::Remaining(remaining));
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.sent.set(0);
        if out.capacity() > RETAINED_BYTES_MAX {
            *out = Vec::new();
        } else {
            out.clear();
        }
        Ok(SendProgress::All)
    }

    /// Removes the already sent bytes from the front of `buffer`, once they make up at least half of it.
    /// Otherwise a buffer that is never sent completely would grow without limit.
    fn drop_sent(&self, out: &mut Vec<u8>) {
        if self.sent.get() * 2 >= out.len() {
            out.drain(..self.sent.get());
            self.sent.set(0);
        }
    }

    /// Number of bytes at the front of the buffer that were already sent.
    pub fn sent(&self) -> usize {
        self.sent.get()
    }

    /// Waits until the socket is writable or has failed.
    pub async fn writable(&self) -> io::Result<()> {
        self.write.writable().await
    }

    /// Shuts the socket down in both directions. Unsent data is lost, and a read that is waiting on the
    /// socket returns.
    pub fn close(&self) {
        if !self.closed.replace(true) {
            self.write.close();
        }
    }

    /// Whether [`SocketSender::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.closed.get()
    }
}
