//! The handshake on a fresh connection: the pure [`Handshake`] and the socket under it.

use std::io;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use gyre_cluster::handshake::{
    Handshake, HandshakeError, Identity, Nonce, PROTOCOL_VERSION_MAX, PROTOCOL_VERSION_MIN,
};
use gyre_cluster::handshake::{Peer, Secret};
use gyre_cluster::node::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::net::Stream;
use crate::worker::Worker;
use crate::worker::links::{owner, seat};
use crate::worker::node::Node;
use crate::worker::turn::blocking;

/// How long the other side may take for the whole handshake.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(3);

/// Why no link came about.
#[derive(Debug, thiserror::Error)]
pub(super) enum GreetError {
    /// The other side is not one to talk to.
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    /// The other side was away for too long, and has not emptied itself yet: nothing of it may be taken.
    #[error(
        "the peer was away for longer than tombstone-grace and must rejoin empty: what it holds is refused"
    )]
    Lapsed,
    /// Another process of the peer's id has links and does not answer: the peer may be its successor, or a copy.
    #[error("another process of its id has not ended yet, as far as is known")]
    Seated,
    /// Another process of the peer's id lives.
    #[error(
        "a second process of a node that lives is told to end: its data directory is a copy of that node's"
    )]
    Second,
    /// There is a link to that node already, and another is not wanted.
    #[error("there is a link to node {0} already")]
    Linked(NodeId),
    /// The cluster has met a later start of this node than its directory knows.
    #[error("this node runs on an older copy of its data directory")]
    OldCopy,
    /// The peer has proven nothing, and could bypass the ACL users.
    #[error(
        "the peer runs as another Unix user and has proven no secret: set the same \
         cluster-secret on all nodes"
    )]
    OtherUser,
    /// The connection failed.
    #[error(transparent)]
    Connection(#[from] io::Error),
    /// The other side kept silent.
    #[error("the peer did not finish the handshake in {} s", HANDSHAKE_TIME_MAX.as_secs())]
    Silent,
}

/// What this node says of itself to every peer.
pub(super) fn identity(node: &Node) -> Identity {
    Identity {
        cluster_name: node.config.load().cluster_name.clone(),
        cluster_id: node.topology.load().as_ref().as_ref().map_or(0, |topology| topology.cluster_id),
        node: node.id,
        incarnation: node.incarnation(),
        instance: node.instance,
        age_ms: u64::try_from(node.uptime().as_millis()).unwrap_or(u64::MAX),
        versions: (PROTOCOL_VERSION_MIN, PROTOCOL_VERSION_MAX),
    }
}

/// Greets on a connection that this node has opened. Answers the peer and the bytes that came after its handshake. Breaks it off
/// if it leads to a node that `is_needless`.
pub(super) async fn dialled(
    stream: &mut Stream,
    worker: &Rc<Worker>,
    is_needless: &dyn Fn(NodeId) -> bool,
) -> Result<(Peer, BytesMut), GreetError> {
    let (node, mut out) = (worker.node(), Vec::new());
    let number = u16::try_from(worker.index).unwrap_or(u16::MAX);
    let mut handshake = Handshake::dial(&identity(node), number, &secret(node), nonce(), &mut out);
    let (peer, rest) = bounded(run(stream, node, &mut handshake, out, is_needless)).await?;
    if seat::is_taken(worker, &peer).await? {
        return Err(GreetError::Second);
    }
    // Before anything is asked or answered.
    if !seat::is_known(node, peer.knows).await {
        return Err(GreetError::OldCopy);
    }
    Ok((peer, rest))
}

/// Greets on a connection that this node has accepted.
pub(super) async fn accepted(
    stream: &mut Stream,
    worker: &Rc<Worker>,
) -> Result<(Peer, BytesMut), GreetError> {
    let node = worker.node();
    let also = Secret(node.config.load().cluster_secret_also.expose().as_bytes().to_vec());
    let mut handshake =
        Handshake::accept(&identity(node), node.client_workers(), &secret(node), nonce()).taking_also(also);
    let (peer, rest) = bounded(run(stream, node, &mut handshake, Vec::new(), &|_| false)).await?;
    let mut out = Vec::new();
    if seat::is_taken(worker, &peer).await? {
        handshake.turn_away(&mut out);
        send(stream, &out).await?;
        return Err(GreetError::Second);
    }
    if !seat::is_known(node, peer.knows).await {
        return Err(GreetError::OldCopy);
    }
    handshake.welcome(&mut out);
    send(stream, &out).await?;
    Ok((peer, rest))
}

/// Gives a part of the greeting up that takes too long.
pub(super) async fn bounded<T>(
    greeting: impl Future<Output = Result<T, GreetError>>,
) -> Result<T, GreetError> {
    tokio::time::timeout(HANDSHAKE_TIME_MAX, greeting).await.unwrap_or(Err(GreetError::Silent))
}

async fn run(
    stream: &mut Stream,
    node: &Node,
    handshake: &mut Handshake,
    mut out: Vec<u8>,
    is_needless: &dyn Fn(NodeId) -> bool,
) -> Result<(Peer, BytesMut), GreetError> {
    let mut buffer = BytesMut::new();
    loop {
        send(stream, &out).await?;
        out.clear();
        if stream.read_buf(&mut buffer).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let progress = handshake.receive(&buffer, &|id| seat::heard(node, id), &mut out);
        if let Some(id) = handshake.met().filter(|id| is_needless(*id)) {
            return Err(GreetError::Linked(id));
        }
        // Also a refusal is told.
        send(stream, &out).await?;
        out.clear();
        if let Err(taken @ HandshakeError::Taken { .. }) = &progress {
            node.give_up(&taken.to_string());
        }
        let progress = progress?;
        buffer.advance(progress.consumed);
        if let Some(peer) = progress.peer {
            check_owner(stream, node).await?;
            return Ok((peer, buffer));
        }
    }
}

/// Rejects a peer that has proven no secret, unless it could access all data anyway.
async fn check_owner(stream: &Stream, node: &Node) -> Result<(), GreetError> {
    let config = node.config.load_full();
    let has_proof = config.are_peers_proven() || !config.peer_secret().is_empty();
    if has_proof || !node.restricts_anonymous.load(Ordering::Acquire) {
        return Ok(());
    }
    let (local, remote) = (stream.socket().local_addr()?, stream.socket().peer_addr()?);
    if blocking(move || owner::is_own_user(local, remote)).await {
        Ok(())
    } else {
        Err(GreetError::OtherUser)
    }
}

async fn send(stream: &mut Stream, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

fn secret(node: &Node) -> Secret {
    Secret(node.config.load().peer_secret().expose().as_bytes().to_vec())
}

fn nonce() -> Nonce {
    rand::random()
}
