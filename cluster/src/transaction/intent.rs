//! Intents: the writes that a coordinator asks a participant to prepare, and that the participant persists.

use gyre_storage::{Hlc, KeyRef, Record, Slot, Version};

use crate::key::KeyBuf;
use crate::level::QuorumMode;
use crate::node::NodeId;

/// Identifies one attempt to commit a transaction. It is a version assigned by the coordinator, and therefore
/// unique across restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionId(pub Version);

impl TransactionId {
    /// The node that coordinates the transaction.
    #[must_use]
    pub const fn coordinator(self) -> NodeId {
        NodeId(self.0.node)
    }
}

/// The part of a transaction that concerns one key: what it has read and what it writes.
#[derive(Clone, Debug, PartialEq)]
pub struct Part {
    pub(crate) key: KeyBuf,
    /// The [digest](Record::digest) of the record that the transaction has read.
    pub read_digest: u64,
    /// The rows that the transaction writes; absent if it has only read the key.
    pub rows: Record,
    /// Whether participants lock the key and compare it with `read_digest`. They skip both if the key's
    /// quorum needs fallbacks.
    pub(crate) is_validated: bool,
}

impl Part {
    /// The part for `key`, whose record was read with the digest `read_digest`, and to which `rows` are to be
    /// written.
    #[must_use]
    pub fn new(key: KeyBuf, read_digest: u64, rows: Record) -> Part {
        Part { key, read_digest, rows, is_validated: true }
    }

    pub fn key(&self) -> KeyRef<'_> {
        self.key.key()
    }

    /// Whether the transaction writes the key.
    pub(crate) fn writes(&self) -> bool {
        !self.rows.is_absent()
    }

    /// Whether the transaction may commit at a replica that holds `record`.
    pub(crate) fn matches(&self, record: &Record) -> bool {
        let is_newest = !self.writes() || record.newest_version() < self.rows.newest_version();
        is_newest && record.digest() == self.read_digest
    }
}

/// The nodes of a transaction. They are fixed when it begins, regardless of later ring transitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionMembers {
    /// The Paxos acceptors of its outcome: 1 to 8 replicas of `slot`.
    pub(crate) acceptors: Vec<NodeId>,
    /// The coordinator, the acceptors and all participants, ascending.
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) slot: Slot,
    /// The epoch of the ring by which they were chosen.
    pub(crate) epoch: u64,
}

/// The prepare request for one participant.
#[derive(Clone, Debug, PartialEq)]
pub struct Intent {
    pub id: TransactionId,
    /// When the transaction first tried to commit. The older of two conflicting transactions waits, and the
    /// younger aborts.
    pub(crate) started_at: Hlc,
    /// The total size of the keys and rows that the transaction writes, across all nodes. Participants extend
    /// their timeouts in proportion.
    pub(crate) total_bytes: u32,
    pub(crate) quorum_mode: QuorumMode,
    /// `None` if the transaction only reads: the participant then validates, and persists nothing.
    pub(crate) members: Option<TransactionMembers>,
    /// The keys that the participant is a replica of, or a fallback for.
    pub parts: Vec<Part>,
}
