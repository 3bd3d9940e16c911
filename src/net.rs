//! Listening sockets and non-blocking sends, shared by client and peer connections.

mod stream;

use std::cell::Cell;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::{fs, io};

use crate::config::Addresses;
use crate::error::NodeError;

pub use stream::{DetachedStream, NetStream, StreamReader, StreamWriter};

/// Size of the listen backlog.
const BACKLOG: i32 = 511;

/// Listens on `port` at each of `addresses`, skipping optional addresses (those with a `-` prefix, as in
/// Redis's `bind`) that this machine does not have. Returns no listeners if `port` is 0. `setting` is the
/// name of the port's setting, for error messages.
///
/// # Errors
/// [`NodeError::Listen`] if an address is in use, if an address that is not optional cannot be bound, or
/// if all addresses were skipped.
pub fn listen(
    addresses: &Addresses,
    port: u16,
    setting: &'static str,
) -> Result<Vec<TcpListener>, NodeError> {
    let mut listeners = Vec::new();
    if port == 0 {
        return Ok(listeners);
    }
    let mut last_skipped_error = None;
    for address in addresses.iter() {
        let listen_error = |source| NodeError::Listen { address: (address.ip, port).into(), setting, source };
        match open_listener((address.ip, port).into()) {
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

/// Listens on the Unix socket `path`, unless the path is empty. Gives it the permissions `mode`, unless that is 0.
/// Replaces a socket on which no process listens.
///
/// # Errors
/// [`NodeError::UnixSocket`].
pub fn listen_unix(path: &Path, mode: u32) -> Result<Option<UnixListener>, NodeError> {
    let open = || {
        let is_socket = fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket());
        if is_socket
            && UnixStream::connect(path).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
        {
            fs::remove_file(path)?;
        }
        let socket = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM, None)?;
        socket.bind(&socket2::SockAddr::unix(path)?)?;
        if mode != 0 {
            fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
        }
        socket.listen(BACKLOG).map(|()| socket.into())
    };
    (!path.as_os_str().is_empty())
        .then(open)
        .transpose()
        .map_err(|source| NodeError::UnixSocket { path: path.into(), source })
}

fn open_listener(address: SocketAddr) -> io::Result<TcpListener> {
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

/// Sends a buffer over the write half of a socket, without blocking. The caller owns the buffer, and this
/// struct remembers how many of its bytes have already been sent.
pub struct SocketSender {
    writer: StreamWriter,
    retained_bytes_max: usize,
    sent_bytes: Cell<usize>,
    is_shut_down: Cell<bool>,
    /// Whether the socket's send buffer is full and a task is waiting for it to become writable.
    pub is_blocked: Cell<bool>,
}

/// The result of a non-blocking send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendProgress {
    /// Everything was sent; the buffer is empty.
    Complete,
    /// The socket's send buffer is full; this many bytes remain.
    Remaining(usize),
}

impl SocketSender {
    /// Creates a sender that has sent nothing yet. It frees a buffer that has been sent completely if its capacity
    /// exceeds `retained_bytes_max`.
    pub fn new(writer: StreamWriter, retained_bytes_max: usize) -> SocketSender {
        SocketSender {
            writer,
            retained_bytes_max,
            sent_bytes: Cell::new(0),
            is_shut_down: Cell::new(false),
            is_blocked: Cell::new(false),
        }
    }

    /// Writes as much of `buffer` as possible without blocking. Between calls, the caller may append to
    /// `buffer` but must not remove bytes.
    pub fn send(&self, buffer: &mut Vec<u8>) -> io::Result<SendProgress> {
        while let Some(unsent_bytes) =
            buffer.get(self.sent_bytes.get()..).filter(|unsent_bytes| !unsent_bytes.is_empty())
        {
            match self.writer.try_write(unsent_bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(bytes) => self.sent_bytes.set(self.sent_bytes.get() + bytes),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let remaining = unsent_bytes.len();
                    self.discard_sent_bytes(buffer);
                    return Ok(SendProgress::Remaining(remaining));
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.sent_bytes.set(0);
        if buffer.capacity() > self.retained_bytes_max {
            *buffer = Vec::new();
        } else {
            buffer.clear();
        }
        Ok(SendProgress::Complete)
    }

    /// Removes the already sent bytes from the front of `buffer`, once they make up at least half of it.
    /// Otherwise a buffer that is never sent completely would grow without limit.
    fn discard_sent_bytes(&self, buffer: &mut Vec<u8>) {
        if self.sent_bytes.get() * 2 >= buffer.len() {
            buffer.drain(..self.sent_bytes.get());
            self.sent_bytes.set(0);
        }
    }

    /// Number of bytes at the front of the buffer that were already sent.
    pub fn sent_bytes(&self) -> usize {
        self.sent_bytes.get()
    }

    /// Waits until the socket is writable or has failed.
    pub async fn writable(&self) -> io::Result<()> {
        self.writer.writable().await
    }

    /// Shuts the socket down in both directions. Unsent data is lost, and a read that is waiting on the
    /// socket returns.
    pub fn close(&self) {
        if !self.is_shut_down.replace(true) {
            self.writer.close();
        }
    }

    /// Whether [`SocketSender::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.is_shut_down.get()
    }
}
