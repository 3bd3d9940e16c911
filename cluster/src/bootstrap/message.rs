//! Bootstrap messages and their encoding.
//!
//! The messages are sent by and to *fresh* nodes, which do not belong to a cluster yet. An encoded message is
//! a type byte followed by the fields of that type. Below, `u16 × { … }` is a list preceded by its length,
//! and `option of` marks a field that may be absent.
//!
//! ```text
//! type: u8 | 1 Status            member | seq: u64 | replication factor: u8 | aborted attempts: u64
//!                                seeds: u16 × { address | option of node: u64 }
//!                                reachable nodes: u16 × { node: u64 | address }
//!          | 2 Propose           ballot | address | replication factor: u8
//!          | 3 Promised          ballot
//!          | 4 Busy              ballot | other proposer: u64
//!          | 5 ClusterExists     cluster id: u128
//!          | 6 RequestAdmission  member
//!          | 7 Topology          topology
//!          | 8 Rejected          error code: u8 | the fields of that error
//! ballot = proposer: u64 | incarnation: u64 | attempt: u64 | cluster id: u128
//! ```
//! Integers, strings, addresses, members and topologies are encoded as in the [topology](crate::topology).

use crate::node::NodeId;
use crate::topology::{CLUSTER_NAME_BYTES_MAX, Endpoint, Member, Topology, TopologyError};
use crate::wire::{Malformed, Reader, put_count, put_option, put_text};

/// Maximum number of seeds per node.
pub const SEEDS_MAX: usize = 64;
/// Maximum number of nodes that bootstrap a cluster together. Further nodes join after it has formed.
pub const BOOTSTRAP_NODES_MAX: usize = 1_024;

/// Identifies one attempt to form a cluster. In an attempt, a fresh node (the *proposer*) asks other fresh
/// nodes to promise that they will not form any other cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootstrapBallot {
    pub proposer: NodeId,
    /// The proposer's incarnation number.
    pub incarnation: u64,
    /// The attempt number within that incarnation, starting at 1.
    pub attempt: u64,
    /// The proposed cluster ID: unique to this attempt, and never zero.
    pub cluster_id: u128,
}

/// A configured seed and the node that it resolves to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeedConnection {
    /// The configured address.
    pub addr: Endpoint,
    /// The node currently reachable at that address, if any.
    pub node: Option<NodeId>,
}

/// The state that a fresh node periodically broadcasts to all nodes that it can reach.
#[derive(Clone, Debug, PartialEq, Eq)]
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
    pub seeds: Vec<SeedConnection>,
    /// The fresh nodes from which this node is receiving statuses.
    pub reachable_nodes: Vec<(NodeId, Endpoint)>,
}

/// A message between fresh nodes, or between a fresh node and a member.
#[derive(Clone, Debug, PartialEq, Eq)]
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
    ClusterExists { cluster_id: u128 },
    /// Requests admission to the recipient's cluster.
    RequestAdmission {
        /// The topology entry of the requesting node.
        member: Box<Member>,
    },
    /// The topology of the cluster of which the recipient is now a member.
    Topology(Box<Topology>),
    /// Admission is denied.
    Rejected(AdmissionError),
}

/// Why a node is denied admission. The operator must resolve the cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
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
    ClusterNameMismatch { cluster: String, node: String },
    /// The cluster has reached its maximum number of members.
    #[error("the cluster has reached its maximum number of members")]
    ClusterFull,
    /// The node holds data from a previous cluster, so it cannot join the existing cluster, whose ID is
    /// `cluster`.
    #[error(
        "this node's seeds belong to an existing cluster ({cluster:032x}), \
         which a node with data from another cluster cannot join; \
         either configure no seeds, or only seeds that are also started with --new-cluster"
    )]
    HasPreviousClusterData { cluster: u128 },
}

impl BootstrapBallot {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        for number in [self.proposer.0, self.incarnation, self.attempt] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&self.cluster_id.to_le_bytes());
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<BootstrapBallot, Malformed> {
        let (proposer, incarnation, attempt) = (decode_node_id(reader)?, reader.u64()?, reader.u64()?);
        let cluster_id = reader.u128()?;
        if cluster_id == 0 {
            Err(Malformed)
        } else {
            Ok(BootstrapBallot { proposer, incarnation, attempt, cluster_id })
        }
    }
}

impl BootstrapMessage {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            BootstrapMessage::Status(status) => {
                out.push(1);
                status.encode(out);
            }
            BootstrapMessage::Propose { ballot, addr, replication_factor } => {
                out.push(2);
                ballot.encode(out);
                addr.encode(out);
                out.push(*replication_factor);
            }
            BootstrapMessage::Promised { ballot } => {
                out.push(3);
                ballot.encode(out);
            }
            BootstrapMessage::Busy { ballot, other_proposer } => {
                out.push(4);
                ballot.encode(out);
                out.extend_from_slice(&other_proposer.0.to_le_bytes());
            }
            BootstrapMessage::ClusterExists { cluster_id } => {
                out.push(5);
                out.extend_from_slice(&cluster_id.to_le_bytes());
            }
            BootstrapMessage::RequestAdmission { member } => {
                out.push(6);
                member.encode(out);
            }
            BootstrapMessage::Topology(topology) => {
                out.push(7);
                out.extend_from_slice(&topology.encode());
            }
            BootstrapMessage::Rejected(error) => {
                out.push(8);
                error.encode(out);
            }
        }
    }

    /// Decodes a message that occupies all of `bytes`.
    ///
    /// # Errors
    /// [`Malformed`] if the encoding is invalid. A topology in an unknown format also counts as malformed,
    /// because the two nodes agreed on a protocol version during their handshake.
    pub fn decode(bytes: &[u8]) -> Result<BootstrapMessage, Malformed> {
        if let Some((7, encoded)) = bytes.split_first() {
            let topology = Topology::decode(encoded).map_err(|_| Malformed)?;
            return Ok(BootstrapMessage::Topology(Box::new(topology)));
        }
        let mut reader = Reader::new(bytes);
        let message = match reader.u8()? {
            1 => BootstrapMessage::Status(Box::new(BootstrapStatus::decode(&mut reader)?)),
            2 => BootstrapMessage::Propose {
                ballot: BootstrapBallot::decode(&mut reader)?,
                addr: Endpoint::decode(&mut reader)?,
                replication_factor: reader.u8()?,
            },
            3 => BootstrapMessage::Promised { ballot: BootstrapBallot::decode(&mut reader)? },
            4 => BootstrapMessage::Busy {
                ballot: BootstrapBallot::decode(&mut reader)?,
                other_proposer: decode_node_id(&mut reader)?,
            },
            5 => BootstrapMessage::ClusterExists { cluster_id: reader.u128()? },
            6 => BootstrapMessage::RequestAdmission { member: Box::new(Member::decode(&mut reader)?) },
            8 => BootstrapMessage::Rejected(AdmissionError::decode(&mut reader)?),
            _ => return Err(Malformed),
        };
        reader.expect_end()?;
        Ok(message)
    }
}

impl BootstrapStatus {
    fn encode(&self, out: &mut Vec<u8>) {
        self.member.encode(out);
        out.extend_from_slice(&self.seq.to_le_bytes());
        out.push(self.replication_factor);
        out.extend_from_slice(&self.aborted_attempts.to_le_bytes());
        put_count(out, self.seeds.len());
        for seed in &self.seeds {
            seed.addr.encode(out);
            put_option(out, seed.node, |out, node| out.extend_from_slice(&node.0.to_le_bytes()));
        }
        put_count(out, self.reachable_nodes.len());
        for (node, addr) in &self.reachable_nodes {
            out.extend_from_slice(&node.0.to_le_bytes());
            addr.encode(out);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<BootstrapStatus, Malformed> {
        Ok(BootstrapStatus {
            member: Member::decode(reader)?,
            seq: reader.u64()?,
            replication_factor: reader.u8()?,
            aborted_attempts: reader.u64()?,
            seeds: reader.list(SEEDS_MAX, |reader| {
                Ok(SeedConnection { addr: Endpoint::decode(reader)?, node: reader.option(decode_node_id)? })
            })?,
            reachable_nodes: reader.list(BOOTSTRAP_NODES_MAX, |reader| {
                Ok((decode_node_id(reader)?, Endpoint::decode(reader)?))
            })?,
        })
    }
}

impl AdmissionError {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            AdmissionError::IdInUse { id } => {
                out.push(1);
                out.extend_from_slice(&id.0.to_le_bytes());
            }
            AdmissionError::ClusterNameMismatch { cluster, node } => {
                out.push(2);
                put_text(out, cluster);
                put_text(out, node);
            }
            AdmissionError::ClusterFull => out.push(3),
            AdmissionError::HasPreviousClusterData { cluster } => {
                out.push(4);
                out.extend_from_slice(&cluster.to_le_bytes());
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<AdmissionError, Malformed> {
        Ok(match reader.u8()? {
            1 => AdmissionError::IdInUse { id: decode_node_id(reader)? },
            2 => AdmissionError::ClusterNameMismatch {
                cluster: reader.text(CLUSTER_NAME_BYTES_MAX)?,
                node: reader.text(CLUSTER_NAME_BYTES_MAX)?,
            },
            3 => AdmissionError::ClusterFull,
            4 => AdmissionError::HasPreviousClusterData { cluster: reader.u128()? },
            _ => return Err(Malformed),
        })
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

fn decode_node_id(reader: &mut Reader<'_>) -> Result<NodeId, Malformed> {
    NodeId::new(reader.u64()?).ok_or(Malformed)
}
