//! Bootstrap messages and their encoding.
//!
//! The messages are sent by and to *fresh* nodes, which do not belong to a cluster yet.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::codec;
use crate::node::NodeId;
use crate::topology::{CLUSTER_NAME_BYTES_MAX, Endpoint, Member, Topology, TopologyError, read_cluster_id};
use crate::wire::Malformed;

/// Maximum number of seeds per node.
pub const SEEDS_MAX: usize = 64;
/// Maximum number of nodes that bootstrap a cluster together. Further nodes join after it has formed.
pub const BOOTSTRAP_NODES_MAX: usize = 1_024;

/// Identifies one attempt to form a cluster. In an attempt, a fresh node (the *proposer*) asks other fresh
/// nodes to promise that they will not form any other cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BootstrapBallot {
    pub proposer: NodeId,
    /// The proposer's incarnation number.
    pub incarnation: u64,
    /// The attempt number within that incarnation, starting at 1.
    pub attempt: u64,
    /// The proposed cluster ID: unique to this attempt, and never zero.
    #[serde(serialize_with = "postcard::fixint::le::serialize", deserialize_with = "read_cluster_id")]
    pub cluster_id: u128,
}

/// A configured seed and the node that it resolves to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeedConnection {
    /// The configured address.
    pub addr: Endpoint,
    /// The node currently reachable at that address, if any.
    pub node: Option<NodeId>,
}

/// The state that a fresh node periodically broadcasts to all nodes that it can reach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapStatus {
    /// The entry that the node will have in the topology.
    pub member: Member,
    /// Sequence number within this incarnation. A status that arrives after a newer one is ignored.
    pub seq: u64,
    /// The node's configured replication factor.
    pub replication_factor: u8,
    /// How many of the node's attempts to form a cluster have been aborted in this incarnation. Attempts are
    /// numbered from 1, so every attempt up to and including this number has been aborted.
    pub aborted_attempts: u64,
    #[serde(deserialize_with = "codec::list::<SEEDS_MAX, _, _>")]
    pub seeds: Vec<SeedConnection>,
    /// The fresh nodes from which this node is receiving statuses.
    #[serde(deserialize_with = "codec::list::<BOOTSTRAP_NODES_MAX, _, _>")]
    pub reachable_nodes: Vec<(NodeId, Endpoint)>,
}

/// A message between fresh nodes, or between a fresh node and a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BootstrapMessage {
    /// A fresh node's periodic status.
    Status(Box<BootstrapStatus>),
    /// Requests a promise not to form any other cluster.
    Propose {
        ballot: BootstrapBallot,
        /// The proposer's peer address.
        addr: Endpoint,
        /// The replication factor of the proposed cluster.
        replication_factor: u8,
    },
    /// The sender has given the requested promise, and has persisted it.
    Promised { ballot: BootstrapBallot },
    /// The sender cannot give the requested promise now. It has already given its promise to another
    /// proposer, or is itself a proposer with a lower ID than the recipient's.
    Busy {
        /// The attempt for which the promise was requested.
        ballot: BootstrapBallot,
        /// The proposer that has the sender's promise, or the sender itself if it is a proposer.
        other_proposer: NodeId,
    },
    /// The sender already belongs to a cluster. The recipient should request admission to that cluster.
    ClusterExists {
        /// The ID of that cluster.
        cluster_id: u128,
        /// The sender's peer address. The recipient has no connection to the sender unless that is one of its seeds.
        addr: Endpoint,
    },
    /// Requests admission to the recipient's cluster.
    RequestAdmission {
        /// The topology entry of the requesting node.
        member: Box<Member>,
    },
    /// The topology of the cluster of which the recipient is now a member.
    #[serde(serialize_with = "write_topology", deserialize_with = "read_topology")]
    Topology(Box<Topology>),
    /// Admission is denied.
    Rejected(AdmissionError),
}

/// Why a node is denied admission. The operator must resolve the cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum AdmissionError {
    /// The node's ID belongs to a live member, or to one that has left.
    #[error(
        "node ID {id} belongs to another process in the cluster, or to a member that has left; give this node a new ID \
         (change or remove --node-id, and remove its data directory)"
    )]
    IdInUse { id: NodeId },
    /// The node is configured with a different cluster name. `cluster` is the cluster's actual name, and
    /// `node` is the name in the node's configuration.
    #[error("the cluster is named {cluster:?}, but this node is configured for {node:?}")]
    ClusterNameMismatch {
        #[serde(deserialize_with = "codec::text::<CLUSTER_NAME_BYTES_MAX, _>")]
        cluster: String,
        #[serde(deserialize_with = "codec::text::<CLUSTER_NAME_BYTES_MAX, _>")]
        node: String,
    },
    /// The cluster has reached its maximum number of members.
    #[error("the cluster has reached its maximum number of members")]
    ClusterFull,
    /// The member `id` has the same peer address, so the node is presumably that member, and has lost its disk.
    #[error(
        "member {id} has the same peer address; remove --node-id to take its place, or use another address"
    )]
    AddressInUse { id: NodeId },
    /// The node holds data from a previous cluster, so it cannot join the existing cluster, whose ID is
    /// `cluster`.
    #[error(
        "this node's seeds belong to an existing cluster ({cluster:032x}), \
         which a node with data from another cluster cannot join; \
         either configure no seeds, or only seeds that are also started with --new-cluster"
    )]
    HasPreviousClusterData { cluster: u128 },
}

impl BootstrapMessage {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        codec::append(self, out);
    }

    /// Decodes a message that occupies all of `bytes`.
    ///
    /// # Errors
    /// [`Malformed`] if the encoding is invalid. A topology in an unknown format also counts as malformed,
    /// because the two nodes agreed on a protocol version during their handshake.
    pub fn decode(bytes: &[u8]) -> Result<BootstrapMessage, Malformed> {
        codec::decode_canonical(bytes)
    }
}

impl From<TopologyError> for AdmissionError {
    /// Converts an error from [`Topology::admit`]. The error cannot be `InvalidMember`, because decoding the
    /// request has already checked the member's fields. Every error other than `IdAlreadyUsed` therefore
    /// means that the cluster is full.
    fn from(error: TopologyError) -> AdmissionError {
        match error {
            TopologyError::IdAlreadyUsed { id } => AdmissionError::IdInUse { id },
            _ => AdmissionError::ClusterFull,
        }
    }
}

/// Writes the topology with its format byte.
fn write_topology<S: Serializer>(topology: &Topology, output: S) -> Result<S::Ok, S::Error> {
    output.serialize_bytes(&topology.encode())
}

fn read_topology<'de, D: Deserializer<'de>>(input: D) -> Result<Box<Topology>, D::Error> {
    Topology::decode(Deserialize::deserialize(input)?).map(Box::new).map_err(serde::de::Error::custom)
}
