//! Intents: the writes that the coordinator of a transaction asks a participant to prepare, and that the
//! participant persists. A *participant* is a node that takes part in the two-phase commit because it stores
//! one of the transaction's keys.

use std::ops::Range;
use std::time::Duration;

use gyre_storage::{Hlc, KeyRef, Record, Slot, SpilledBlocks, UnixMillis, Version};

use super::dependencies::Dependencies;
use crate::key::KeyBuf;
use crate::level::QuorumMode;
use crate::node::NodeId;

/// Identifies one attempt to commit a transaction. The coordinator generates the ID as it would a row's
/// [`Version`] (an HLC timestamp and its node ID), so the ID is unique even across restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionId(pub Version);

impl TransactionId {
    /// The node that coordinates the transaction.
    #[must_use]
    pub const fn coordinator(self) -> NodeId {
        NodeId(self.0.node)
    }
}

/// The part of a transaction that concerns one key: the digest of the record that the transaction has read,
/// and the rows that the transaction writes to the key. A transaction has one part for each key that it
/// accesses.
#[derive(Clone, Debug, PartialEq)]
pub struct TransactionPart {
    pub(crate) key: KeyBuf,
    /// The [digest](Record::digest) of the record that the transaction has read.
    pub read_digest: u64,
    /// The rows that other datacenters must have first.
    pub(crate) dependencies: Dependencies,
    /// Whether another datacenter has already committed the rows. If so, only `dependencies` are validated.
    pub(crate) is_shipped: bool,
    /// The rows that the transaction writes to the key, or [`Record::ABSENT`] if it only reads the key.
    pub rows: Record,
    /// Whether participants must lock the key and check that its record still has the digest `read_digest`.
    /// The field is `false` at the consistency level ONE, and also if the key has too few live replicas to
    /// form a quorum without fallbacks.
    pub(crate) needs_validation: bool,
    /// The rows that the transaction writes in bulk. They are not in `rows`, and are no newer than the newest of those.
    pub(crate) bulk: Option<Box<BulkPart>>,
    pub(crate) expiry: Option<ExpiryAccess>,
}

/// How a transaction depends on the expiry time of the record that it has read. An expiry does not change the
/// record's digest, so participants validate it separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpiryAccess {
    /// The transaction has found the key expired, and does not write it.
    Observed(UnixMillis),
    /// The transaction has read the key before its expiry, and keeps the key alive beyond that time.
    Renewed(UnixMillis),
}

/// The bulk writes of one key. Their chunks are *staged* on the participants before the prepare phase.
#[derive(Clone, Debug)]
pub(crate) struct BulkPart {
    /// The indexes of the chunks that have yet to be applied. The chunks of a transaction are numbered consecutively
    /// when its commit begins.
    pub(crate) chunks: Range<u32>,
    pub(crate) oldest_timestamp: Hlc,
    /// On the coordinator, the chunks that have yet to be staged.
    pub(crate) unstaged: Vec<SpilledBlocks>,
}

impl BulkPart {
    pub(crate) fn new(oldest_timestamp: Hlc, chunks: impl IntoIterator<Item = SpilledBlocks>) -> BulkPart {
        let unstaged = chunks.into_iter().filter(|chunks| chunks.block_count() > 0).collect();
        BulkPart { chunks: 0..0, oldest_timestamp, unstaged }
    }

    /// Numbers the chunks from `first_index` on, and returns the next index.
    pub(crate) fn number_chunks(&mut self, first_index: u32) -> u32 {
        self.chunks = first_index..first_index + self.unstaged_chunk_count();
        self.chunks.end
    }

    pub(crate) fn unstaged_chunk_count(&self) -> u32 {
        self.unstaged.iter().map(SpilledBlocks::block_count).sum()
    }
}

impl PartialEq for BulkPart {
    fn eq(&self, other: &BulkPart) -> bool {
        (&self.chunks, self.oldest_timestamp) == (&other.chunks, other.oldest_timestamp)
    }
}

impl TransactionPart {
    /// Creates the part for `key`. The transaction has read a record with the digest `read_digest`, and
    /// writes `rows`.
    #[must_use]
    pub fn new(key: KeyBuf, read_digest: u64, rows: Record) -> TransactionPart {
        TransactionPart {
            key,
            read_digest,
            dependencies: Dependencies::NONE,
            is_shipped: false,
            rows,
            needs_validation: true,
            bulk: None,
            expiry: None,
        }
    }

    pub fn key(&self) -> KeyRef<'_> {
        self.key.key()
    }

    /// Whether the transaction writes the key.
    pub fn is_write(&self) -> bool {
        !self.rows.is_absent()
    }

    /// Whether the transaction has found the key expired. The key is then locked even for a read-only transaction,
    /// which makes the validation wait for a renewal that is being committed.
    pub(crate) fn has_observed_expiry(&self) -> bool {
        matches!(self.expiry, Some(ExpiryAccess::Observed(_)))
    }

    /// The number of chunks of bulk writes that the commit has to stage. Each takes a round trip.
    pub fn unstaged_chunk_count(&self) -> u32 {
        self.bulk.as_ref().map_or(0, |bulk| bulk.unstaged_chunk_count())
    }

    /// A lower bound on the versions of the written rows. Each command of the transaction has its own version, and a
    /// hint must cover them all.
    pub(crate) fn oldest_version(&self) -> Version {
        let bulk = self.bulk.as_ref().map(|bulk| Version { hlc: bulk.oldest_timestamp, node: 0 });
        self.rows
            .rows(self.key())
            .map(|row| row.version)
            .chain(bulk)
            .fold(self.rows.newest_version(), Version::min)
    }

    /// See [`BulkPart::chunks`].
    pub(crate) fn chunks(&self) -> Range<u32> {
        self.bulk.as_ref().map_or(0..0, |bulk| bulk.chunks.clone())
    }

    /// Whether this part passes validation on a replica that holds `record`. The key must not have changed
    /// since the transaction read it, and any rows that the transaction writes must be newer than the record.
    pub(crate) fn passes_validation(&self, record: &Record) -> bool {
        if self.is_shipped {
            return self.dependencies.are_met_by(self.key(), record);
        }
        let are_rows_newer = !self.is_write() || record.newest_version() < self.rows.newest_version();
        are_rows_newer && record.digest() == self.read_digest
    }
}

/// The nodes that take part in committing a transaction. They are chosen when the commit begins, and later
/// ring transitions do not change them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionMembers {
    /// The Paxos acceptors that vote on the transaction's outcome: 1 to 8 replicas of `slot`.
    pub(crate) acceptors: Vec<NodeId>,
    /// The coordinator, the acceptors and all participants, in ascending order of node ID.
    pub(crate) nodes: Vec<NodeId>,
    /// The slot of the key whose replicas were chosen as the acceptors.
    pub(crate) slot: Slot,
    /// The epoch of the ring that was used to choose `acceptors` and `nodes`.
    pub(crate) epoch: u64,
    /// The extra time that a large transaction gets for each phase of its commit. Every node must know it, because the
    /// coordinator may propose *commit* that much later.
    pub(crate) timeout_extension_ms: u32,
}

impl TransactionMembers {
    pub(crate) fn timeout_extension(&self) -> Duration {
        Duration::from_millis(self.timeout_extension_ms.into())
    }
}

/// The request that asks one participant to prepare a transaction. Unless the transaction is read-only, the
/// participant persists this request until the transaction has been decided.
#[derive(Clone, Debug, PartialEq)]
pub struct Intent {
    pub id: TransactionId,
    /// When the transaction first tried to commit. This time determines the transaction's age for the
    /// wait-die rule, which prevents deadlock: a transaction waits for a key that a younger transaction has
    /// locked, but aborts if an older one has locked the key.
    pub(crate) started_at: Hlc,
    pub(crate) quorum_mode: QuorumMode,
    /// The nodes that take part in the commit. `None` if the transaction is read-only, in which case the
    /// participant validates the keys but persists nothing.
    pub(crate) members: Option<TransactionMembers>,
    /// The transaction's parts for those keys that this participant stores, as a replica or as a fallback.
    pub parts: Vec<TransactionPart>,
}

impl Intent {
    /// Whether a participant locks the keys before it validates them. The first attempt of a read-only
    /// transaction needs no locks, because all its reads precede all its validations. If a majority of each
    /// key's replicas still has the record that was read, and no intent to write it, then all records were
    /// current at the same moment. A retry takes the locks so that writers cannot starve it.
    pub(crate) fn needs_locks(&self) -> bool {
        self.members.is_some() || self.started_at != self.id.0.hlc
    }
}
