//! The errors that can occur while establishing a *link*: a connection to another node of the cluster.

use std::io;

use gyre_cluster::handshake::HandshakeError;
use gyre_cluster::node::NodeId;

/// The reason why a peer connection was not established.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The handshake protocol rejected the other side.
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    /// The peer is an *expired member*: it was down for so long that tombstone GC stopped waiting for it. It
    /// has not yet discarded its stale data, which this node must not accept.
    #[error("the peer was down for longer than tombstone-grace and must rejoin empty: its data is rejected")]
    ExpiredMember,
    /// Another process with the peer's node ID is connected but unresponsive. It is not yet known whether
    /// that process has exited and the peer is its restarted successor, or whether both processes are
    /// running.
    #[error("another process with the peer's node ID may still be running")]
    PreviousProcessUnresponsive,
    /// Another process with the peer's ID is alive.
    #[error(
        "the peer is a second process with the ID of a live node, and must shut down: its data directory is a copy of that node's"
    )]
    DuplicateProcess,
    /// Another task maintains the link to the node with this ID, so the new connection is redundant.
    #[error("already connected to node {0}")]
    AlreadyConnected(NodeId),
    /// A peer has seen an incarnation number of this node that is not recorded in this node's data directory.
    /// An *incarnation number* identifies one start of a node, so the directory must be an outdated copy.
    #[error("this node is running on a stale copy of its data directory")]
    StaleDataDirectory,
    /// The peer is not authenticated and runs as another Unix user. Accepting it would let that user bypass
    /// the ACL.
    #[error(
        "the peer runs as another Unix user and is not authenticated: set the same cluster-secret on all nodes"
    )]
    OtherUnixUser,
    /// The peer is not authenticated, and its Unix user cannot be determined.
    #[error("the peer has closed the connection, or is on another machine and needs a cluster-secret")]
    UnknownUnixUser,
    /// The connection failed.
    #[error(transparent)]
    Connection(#[from] io::Error),
    /// The other side did not accept the connection or finish the handshake in time.
    #[error("the peer did not accept the connection or finish the handshake in time")]
    TimedOut,
}
