//! Inputs and outputs of the bootstrap state machine.

use serde::{Deserialize, Serialize};

use super::{AdmissionError, BootstrapBallot, BootstrapMessage};
use crate::codec;
use crate::node::NodeId;
use crate::topology::{Endpoint, Member, Topology};
use crate::wire::Malformed;

/// A node's bootstrap configuration.
#[derive(Clone, Debug)]
pub struct BootstrapOptions {
    /// The entry that the node will have in the topology, with the node's current incarnation number.
    pub member: Member,
    pub cluster_name: String,
    pub replication_factor: u8,
    /// The configured seeds, which may include the node itself. Those beyond [`SEEDS_MAX`](super::SEEDS_MAX)
    /// are ignored.
    pub seeds: Vec<Endpoint>,
    /// The settling time, in milliseconds: how long the set of nodes that would form the cluster must stay
    /// unchanged before one of them, the *proposer*, asks the others to form the cluster with it.
    pub settle_ms: u64,
    /// Random bits from which the cluster ID is derived if this node is the proposer.
    pub random_bits: u128,
    /// Whether the store holds data from a previous cluster. A node with such data may take part in forming a
    /// new cluster, but never joins an existing one. The existing cluster might have deleted some of the keys
    /// that the node holds, and those keys would reappear if the node joined.
    pub has_previous_cluster_data: bool,
}

/// A node's promise to the proposer of a cluster that the node will not form any other cluster. The node
/// stores the promise on disk, so that the promise survives a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise {
    /// Identifies the proposer, and which of its attempts to form a cluster the promise applies to.
    pub ballot: BootstrapBallot,
    /// The proposer's peer address.
    pub addr: Endpoint,
}

impl Promise {
    const FORMAT: u8 = 2;

    /// Encodes the promise for disk.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(&(Promise::FORMAT, self))
    }

    /// Decodes a promise that occupies all of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<Promise, Malformed> {
        codec::decode_record(Promise::FORMAT, bytes)
    }
}

/// An input to the bootstrap state machine.
#[derive(Clone, Debug)]
pub enum BootstrapEvent {
    /// The handshake with a seed has completed and identified it as `node`.
    SeedResolved {
        /// Index into [`BootstrapOptions::seeds`].
        seed_index: usize,
        /// The node at the seed's address.
        node: NodeId,
    },
    /// A seed turned out to be this node itself.
    SeedIsSelf {
        /// Index into [`BootstrapOptions::seeds`].
        seed_index: usize,
    },
    /// The connection to a seed was lost.
    SeedLost {
        /// Index into [`BootstrapOptions::seeds`].
        seed_index: usize,
    },
    /// A message from an authenticated peer.
    Message { from: NodeId, message: BootstrapMessage },
    /// A timer tick, expected about every 100 ms.
    Tick,
}

/// An action for the caller. Perform effects in order. If an effect persists data, wait until the data is
/// durable before starting the next effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a node produces only a few of these effects, once")]
pub enum BootstrapEffect {
    /// Persist the promise durably, replacing any earlier one.
    SavePromise(Promise),
    /// Send the message over any link to the node `to`. If there is no such link, drop the message.
    Send { to: NodeId, message: BootstrapMessage },
    /// Connect to `node` unless there is already a link to it. Emitted repeatedly.
    Dial {
        node: NodeId,
        /// The node's peer address.
        addr: Endpoint,
    },
    /// This node now belongs to the cluster of `topology`. Persist all fields of this effect durably before
    /// the node starts to act as a member.
    ///
    /// The state machine ignores all later events. The caller must pass later bootstrap messages to
    /// [`handle_fresh_node`](super::handle_fresh_node) instead.
    Join {
        topology: Topology,
        /// The node's incarnation number: the one in [`BootstrapOptions::member`], or a higher one if the
        /// node has lost its disk.
        incarnation: u64,
        /// Whether the topology lists the node as owning data that this disk does not hold.
        has_lost_disk: bool,
    },
    /// The node cannot be admitted with its current configuration: report this to the operator and stop.
    Rejected(AdmissionError),
}

/// Why this node does not belong to a cluster yet. The reason is displayed as one log line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WaitReason {
    /// Bootstrap is complete: the node belongs to a cluster.
    #[error("done: this node belongs to a cluster")]
    Done,
    /// A seed cannot be reached.
    #[error("waiting for a connection to seed {addr} (listed by node {listed_by:?})")]
    UnreachableSeed {
        addr: Endpoint,
        /// The node that is configured with this seed.
        listed_by: NodeId,
    },
    /// A *required* node is unresponsive. The required nodes, which must all agree to a new cluster, are this
    /// node's seeds, their seeds, and so on.
    #[error("waiting for a response from seed node {node:?}")]
    UnresponsiveNode { node: NodeId },
    /// A required node is configured with a different replication factor.
    #[error("node {node:?} is configured with replication factor {theirs}, this node with {ours}")]
    ReplicationFactorMismatch { node: NodeId, ours: u8, theirs: u8 },
    /// This node has given its promise to a proposer, and does not know yet whether that proposer's cluster
    /// has formed.
    #[error("node {:?} at {} proposed the initial membership; waiting for the outcome", .0.ballot.proposer, .0.addr)]
    AwaitingOutcome(Box<Promise>),
    /// The seeds will form the cluster among themselves, and then invite or admit this node.
    #[error("waiting for the seeds to form the cluster")]
    AwaitingInvitation,
    /// A cluster exists, and this node has asked to join it.
    #[error("waiting for the node at {addr} to admit this node to its cluster")]
    AwaitingAdmission {
        /// The peer address of the member.
        addr: Endpoint,
    },
    /// Another node is expected to start the bootstrap.
    #[error("waiting for node {from:?} to propose the initial membership")]
    AwaitingProposal {
        /// The expected proposer.
        from: NodeId,
    },
    /// All required nodes are present. This node waits briefly before it proposes, in case more nodes arrive.
    #[error("{nodes} nodes are ready to form a cluster")]
    Settling {
        /// Number of nodes present, including this one.
        nodes: usize,
    },
    /// This node has proposed a cluster, and is waiting for the other nodes' promises.
    #[error("waiting for {missing} nodes to agree to the proposed cluster")]
    AwaitingPromises {
        /// Number of nodes that have not promised.
        missing: usize,
    },
}
