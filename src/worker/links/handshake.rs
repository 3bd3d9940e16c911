//! The peer handshake: drives the pure [`Handshake`] state machine over a socket.

use std::io;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use gyre_cluster::handshake::{
    AuthenticatedPeer, ClusterSecret, Handshake, HandshakeError, NodeIdentity, Nonce, PROTOCOL_VERSION_MAX,
    PROTOCOL_VERSION_MIN,
};
use gyre_cluster::node::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::net::NetStream;
use crate::worker::Worker;
use crate::worker::disk::blocking;
use crate::worker::links::error::ConnectError;
use crate::worker::links::{fencing, owner};
use crate::worker::node::Node;

/// Timeout of the whole handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// The identity that this node presents to its peers.
pub(super) fn identity(node: &Node) -> NodeIdentity {
    NodeIdentity {
        cluster_name: node.config.load().cluster_name.clone(),
        cluster_id: node.topology.load().as_ref().as_ref().map_or(0, |topology| topology.cluster_id),
        node: node.id,
        incarnation: node.incarnation(),
        instance_id: node.instance,
        uptime_ms: u64::try_from(node.uptime().as_millis()).unwrap_or(u64::MAX),
        protocol_versions: (PROTOCOL_VERSION_MIN, PROTOCOL_VERSION_MAX),
    }
}

/// Performs the handshake on an outbound connection. Returns the peer and the bytes received after the
/// handshake. Fails with [`ConnectError::AlreadyConnected`] if `is_redundant` returns `true` for the remote
/// node's ID.
pub(super) async fn outbound(
    stream: &mut NetStream,
    worker: &Rc<Worker>,
    is_redundant: &dyn Fn(NodeId) -> bool,
) -> Result<(AuthenticatedPeer, BytesMut), ConnectError> {
    let (node, mut out) = (worker.node(), Vec::new());
    let worker_index = u16::try_from(worker.index).unwrap_or(u16::MAX);
    let mut handshake = Handshake::dial(&identity(node), worker_index, &secret(node), nonce(), &mut out);
    let (peer, leftover_bytes) = with_timeout(run(stream, node, &mut handshake, out, is_redundant)).await?;
    if fencing::is_duplicate(worker, &peer).await? {
        return Err(ConnectError::DuplicateProcess);
    }
    // Check for a stale data directory before any request or reply is exchanged, so that this node never
    // serves stale data to the peer.
    if !fencing::check_own_incarnation(node, peer.last_seen_incarnation).await {
        return Err(ConnectError::StaleDataDirectory);
    }
    Ok((peer, leftover_bytes))
}

/// Performs the handshake on an inbound connection.
pub(super) async fn inbound(
    stream: &mut NetStream,
    worker: &Rc<Worker>,
) -> Result<(AuthenticatedPeer, BytesMut), ConnectError> {
    let node = worker.node();
    let secondary_secret =
        ClusterSecret(node.config.load().cluster_secret_secondary.expose().as_bytes().to_vec());
    let mut handshake =
        Handshake::accept(&identity(node), node.client_worker_count(), &secret(node), nonce())
            .with_alternate_secret(secondary_secret);
    let (peer, leftover_bytes) =
        with_timeout(run(stream, node, &mut handshake, Vec::new(), &|_| false)).await?;
    let mut out = Vec::new();
    if fencing::is_duplicate(worker, &peer).await? {
        handshake.reject(&mut out);
        send(stream, &out).await?;
        return Err(ConnectError::DuplicateProcess);
    }
    if !fencing::check_own_incarnation(node, peer.last_seen_incarnation).await {
        return Err(ConnectError::StaleDataDirectory);
    }
    handshake.welcome(&mut out);
    send(stream, &out).await?;
    Ok((peer, leftover_bytes))
}

/// Applies the handshake timeout to `future`.
pub(super) async fn with_timeout<T>(
    future: impl Future<Output = Result<T, ConnectError>>,
) -> Result<T, ConnectError> {
    tokio::time::timeout(HANDSHAKE_TIMEOUT, future).await.unwrap_or(Err(ConnectError::TimedOut))
}

/// Sends the bytes in `out`, and then exchanges handshake messages until the peer is authenticated.
async fn run(
    stream: &mut NetStream,
    node: &Node,
    handshake: &mut Handshake,
    mut out: Vec<u8>,
    is_redundant: &dyn Fn(NodeId) -> bool,
) -> Result<(AuthenticatedPeer, BytesMut), ConnectError> {
    let mut buffer = BytesMut::new();
    loop {
        send(stream, &out).await?;
        out.clear();
        if stream.read_buf(&mut buffer).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let progress = handshake.receive(&buffer, &|id| fencing::latest_incarnation(node, id), &mut out);
        if let Some(id) = handshake.claimed_node_id().filter(|id| is_redundant(*id)) {
            return Err(ConnectError::AlreadyConnected(id));
        }
        // Send the bytes in `out` even if the handshake has failed, so that the peer learns why it was
        // rejected.
        send(stream, &out).await?;
        out.clear();
        if let Err(error @ HandshakeError::IdInUse { .. }) = &progress {
            node.stop_with_error(&error.to_string());
        }
        let progress = progress?;
        buffer.advance(progress.consumed);
        if let Some(peer) = progress.peer {
            check_unix_user(stream, node).await?;
            return Ok((peer, buffer));
        }
    }
}

/// Rejects a peer that has authenticated with neither a secret nor a certificate, unless the peer could
/// access all data anyway. That is the case if the ACL gives full access to clients without credentials, or
/// if the peer runs as the same Unix user as this node and so can read the data directory.
async fn check_unix_user(stream: &NetStream, node: &Node) -> Result<(), ConnectError> {
    let config = node.config.load_full();
    let is_authenticated = config.has_peer_authentication() || !config.peer_secret().is_empty();
    if is_authenticated || !node.restricts_anonymous_clients.load(Ordering::Acquire) {
        return Ok(());
    }
    let (local, remote) = (stream.local_addr()?, stream.peer_addr()?);
    match blocking(move || owner::is_same_unix_user(local, remote)).await {
        Some(true) => Ok(()),
        Some(false) => Err(ConnectError::OtherUnixUser),
        None => Err(ConnectError::UnknownUnixUser),
    }
}

async fn send(stream: &mut NetStream, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

fn secret(node: &Node) -> ClusterSecret {
    ClusterSecret(node.config.load().peer_secret().expose().as_bytes().to_vec())
}

fn nonce() -> Nonce {
    rand::random()
}
