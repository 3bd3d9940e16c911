//! Checks whether the other end of a loopback connection belongs to the same Unix user as this process.
//!
//! If the nodes share no secret with which to authenticate each other, the peer port is bound to loopback,
//! but any local process can still connect to it. A process that runs as the same Unix user as the node gains
//! nothing by connecting, because it can already read the data directory. Processes of other Unix users are
//! rejected, unless the node has loaded its ACL and the ACL gives full access to clients without credentials.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr};

use procfs::net::{TcpNetEntry, TcpState};
use socket2::{Domain, Protocol, Socket, Type};

/// The kernel's information on a TCP socket.
#[derive(Debug, PartialEq, Eq)]
struct SocketInfo {
    uid: u32,
    /// Whether the socket is connected and a process still has it open. If not, `uid` is meaningless, because
    /// the kernel reports root as the owner of such a socket.
    is_open: bool,
}

/// Whether the Unix user of this process owns the socket at the address `remote` that is connected to the
/// address `local`. Returns `None` if that socket is closed or is not on this machine. May block.
pub(super) fn is_same_unix_user(local: SocketAddr, remote: SocketAddr) -> Option<bool> {
    let [local, remote] = [local, remote].map(canonical);
    let remote_socket = query_sock_diag(remote, local).ok().or_else(|| search_proc_tables(remote, local));
    remote_socket
        .filter(|socket| socket.is_open)
        .map(|socket| socket.uid == rustix::process::geteuid().as_raw())
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Looks up the socket whose local address is `source` and whose remote address is `destination`. This uses a
/// netlink request, and takes constant time. The request and the reply have the binary layouts of the structs
/// `nlmsghdr`, `inet_diag_req_v2` and `inet_diag_msg` in sock_diag(7).
fn query_sock_diag(source: SocketAddr, destination: SocketAddr) -> io::Result<SocketInfo> {
    const AF_NETLINK: i32 = 16;
    const NETLINK_SOCK_DIAG: i32 = 4;
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const AF_INET: u8 = 2;
    const AF_INET6: u8 = 10;
    const IPPROTO_TCP: u8 = 6;
    const TCP_ESTABLISHED: u8 = 1;
    const REQUEST_BYTES: u32 = 72;

    let octets = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let (sequence_and_pid, any_state, any_interface, no_cookie) = ([0; 8], [0xff; 4], [0; 4], [0xff; 8]);
    let request = [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &sequence_and_pid,
        &[if source.is_ipv4() { AF_INET } else { AF_INET6 }, IPPROTO_TCP, 0, 0],
        &any_state,
        &source.port().to_be_bytes(),
        &destination.port().to_be_bytes(),
        &octets(source),
        &octets(destination),
        &any_interface,
        &no_cookie,
    ];
    let mut socket =
        Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(Protocol::from(NETLINK_SOCK_DIAG)))?;
    socket.write_all(&request.concat())?;
    // The buffer holds only `nlmsghdr` and `inet_diag_msg`. The kernel discards the rest of the reply.
    let mut reply = [0; 88];
    if socket.read(&mut reply)? < reply.len() || [reply[4], reply[5]] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return Err(io::ErrorKind::NotFound.into());
    }
    let (state, [.., uid_0, uid_1, uid_2, uid_3, inode_0, inode_1, inode_2, inode_3]) = (reply[17], reply);
    let is_open = state == TCP_ESTABLISHED && [inode_0, inode_1, inode_2, inode_3] != [0; 4];
    Ok(SocketInfo { uid: u32::from_ne_bytes([uid_0, uid_1, uid_2, uid_3]), is_open })
}

/// Like [`query_sock_diag`], but searches the socket tables in `/proc/net`, for kernels without sock_diag.
/// Takes time proportional to the number of sockets on the machine.
fn search_proc_tables(source: SocketAddr, destination: SocketAddr) -> Option<SocketInfo> {
    let is_wanted = |entry: &TcpNetEntry| {
        [entry.local_address, entry.remote_address].map(canonical) == [source, destination]
    };
    let tables = [procfs::net::tcp, procfs::net::tcp6].into_iter();
    let entry = tables.flat_map(|read| read().unwrap_or_default()).find(is_wanted)?;
    Some(SocketInfo { uid: entry.uid, is_open: entry.state == TcpState::Established && entry.inode != 0 })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_socket_counts_as_owned_by_the_same_unix_user_only_while_it_is_open() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server_socket, remote) = listener.accept().unwrap();
        let local = server_socket.local_addr().unwrap();
        assert_eq!([is_same_unix_user(local, remote), is_same_unix_user(remote, local)], [Some(true); 2]);
        if let Ok(socket_info) = query_sock_diag(remote, local) {
            assert_eq!(Some(socket_info), search_proc_tables(remote, local));
        }
        drop(client);
        assert_eq!(is_same_unix_user(local, remote), None);
    }
}
