//! Which Unix user owns the other end of a loopback connection.
//!
//! Without a shared secret the peer port is bound to loopback, but any local process can reach it. A process of the
//! node's own user gains nothing by that, because it can read the data directory. Processes of other users are
//! rejected unless the node knows that clients without credentials may do everything.

use std::net::SocketAddr;

use procfs::net::{TcpNetEntry, TcpState};

/// Whether this process's user owns the socket at `remote` that is connected to `local`. Returns `false` if the
/// kernel's socket tables do not list it. Blocks while it reads those tables.
pub(super) fn is_own_user(local: SocketAddr, remote: SocketAddr) -> bool {
    let is_same = |one: SocketAddr, other: SocketAddr| {
        (one.ip().to_canonical(), one.port()) == (other.ip().to_canonical(), other.port())
    };
    // The kernel attributes a socket that no process holds any more to root.
    let is_far_end = |entry: &TcpNetEntry| {
        entry.state == TcpState::Established
            && entry.inode != 0
            && is_same(entry.local_address, remote)
            && is_same(entry.remote_address, local)
    };
    let tables = [procfs::net::tcp, procfs::net::tcp6].into_iter();
    let far_end = tables.flat_map(|read| read().unwrap_or_default()).find(is_far_end);
    far_end.is_some_and(|entry| entry.uid == rustix::process::geteuid().as_raw())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_an_open_socket_is_attributed_to_its_user() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, remote) = listener.accept().unwrap();
        let local = accepted.local_addr().unwrap();
        assert!(is_own_user(local, remote) && is_own_user(remote, local));
        drop(client);
        assert!(!is_own_user(local, remote));
    }
}
