//! The unfinished transactions of a node, shared by its workers.
//!
//! An intent protects its keys in two ways. It holds their locks, so that other writers queue behind it. It
//! is also listed in an index by key, which every validation and every quorum read checks. The locks are
//! released once the transaction is [in doubt](Timing::in_doubt_at), and do not survive a restart. The index
//! entries last until the intent is applied or discarded.
//!
//! The index also lists the keys that are *reserved* by a compare-and-set whose outcome is unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use gyre_storage::{Hlc, Version};
use parking_lot::{Mutex, MutexGuard};

use super::key_locks::KeyLocks;
use super::participant::PendingWrite;
use crate::level::QuorumMode;
use crate::message::Reason;
use crate::time::MonoMicros;
use crate::transaction::paxos::{Ballot, Decision, TransactionRecord};
use crate::transaction::{Part, TransactionId, TransactionMembers};

/// The size of the counting filter that lets most reads skip the table's mutex.
const FILTER_BUCKETS: usize = 4_096;

/// See the [module](self). Each node has one, created by [`TransactionTable::load`].
#[derive(Debug)]
pub struct TransactionTable {
    state: Mutex<State>,
    /// For each bucket, the number of indexed keys that hash to it.
    filter: Box<[AtomicU32]>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) entries: BTreeMap<TransactionId, Entry>,
    /// The hashes of the keys that intents block, and whether they block reads as well as writes.
    blocked_keys: BTreeMap<(u64, TransactionId), bool>,
    /// The hashes of the reserved keys.
    reserved: BTreeSet<u64>,
    /// How many entries were ever inserted.
    pub(super) inserted_count: u64,
}

/// A node's state for one transaction.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) members: TransactionMembers,
    /// The record as stored on disk.
    pub(super) record: TransactionRecord,
    pub(super) intent: Option<HeldIntent>,
    /// How many chunks of the intent may be in the log.
    pub(super) logged_chunks: u32,
    /// The write in progress. There is at most one, so that the batches of different workers cannot reorder
    /// an entry's writes.
    pub(super) write: Option<PendingWrite>,
    /// Distinguishes this entry from a later one of the same transaction.
    pub(super) sequence: u64,
    /// Passes a decision that this node has acknowledged to the local coordinator, even if the entry is gone
    /// by then.
    pub(super) learned_decision: Option<Arc<OnceLock<Decision>>>,
    pub(super) timing: Timing,
}

/// An intent that is neither applied nor discarded.
#[derive(Debug)]
pub(super) struct HeldIntent {
    pub(super) parts: Vec<Part>,
    pub(super) locks: KeyLocks,
    /// The encoded intent, until it has been written to the log.
    pub(super) unlogged: Option<Vec<u8>>,
}

/// The timeouts and recovery state of an entry.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Timing {
    /// From this time on, operations no longer wait for the intent.
    pub(super) in_doubt_at: MonoMicros,
    pub(super) recover_at: MonoMicros,
    pub(super) attempts: u32,
    /// The highest ballot that this node has tried or seen.
    pub(super) ballot: Ballot,
    /// Whether the acceptors are on the other side of a network partition. Operations with sloppy quorums
    /// then ignore the intent.
    pub(super) is_partitioned: bool,
}

impl Timing {
    /// Whether operations with `quorum_mode` must respect the intent.
    pub(super) fn applies_to(&self, quorum_mode: QuorumMode) -> bool {
        quorum_mode == QuorumMode::Strict || !self.is_partitioned
    }
}

impl Entry {
    pub(super) fn new(members: TransactionMembers, intent: Option<HeldIntent>, timing: Timing) -> Entry {
        let record = TransactionRecord::default();
        Entry {
            members,
            record,
            intent,
            logged_chunks: 0,
            write: None,
            sequence: 0,
            learned_decision: None,
            timing,
        }
    }
}

impl Default for TransactionTable {
    fn default() -> TransactionTable {
        let filter = std::iter::repeat_with(AtomicU32::default).take(FILTER_BUCKETS).collect();
        TransactionTable { state: Mutex::default(), filter }
    }
}

impl TransactionTable {
    /// How many transactions this node has not finished.
    pub fn len(&self) -> usize {
        self.lock().entries.len()
    }

    /// Whether all transactions are finished.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether an intent remains from a transaction that began before `epoch`.
    pub(crate) fn has_intent_before(&self, epoch: u64) -> bool {
        self.lock().entries.values().any(|entry| entry.intent.is_some() && entry.members.epoch < epoch)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Adds `entry`, and indexes the keys of its intent.
    pub(super) fn insert(&self, state: &mut State, id: TransactionId, mut entry: Entry) {
        state.inserted_count += 1;
        entry.sequence = state.inserted_count;
        if let Some(intent) = &entry.intent {
            // Without locks, a writer has nothing to queue on. It waits by reading the key instead.
            let has_no_locks = intent.locks.is_empty();
            for part in intent.parts.iter().filter(|part| part.is_validated) {
                let (hash, blocks_reads) = (part.key().hash64(), part.writes() || has_no_locks);
                *state.blocked_keys.entry((hash, id)).or_insert_with(|| {
                    self.bucket(hash).fetch_add(1, Ordering::SeqCst);
                    false
                }) |= blocks_reads;
            }
        }
        let replaced = state.entries.insert(id, entry);
        assert!(replaced.is_none(), "a transaction has one entry");
    }

    /// Takes the intent out of the entry of `id`, and unblocks its keys. The caller releases its locks.
    pub(super) fn take_intent(&self, state: &mut State, id: TransactionId) -> Option<HeldIntent> {
        let intent = state.entries.get_mut(&id)?.intent.take()?;
        for hash in intent.parts.iter().map(|part| part.key().hash64()) {
            if state.blocked_keys.remove(&(hash, id)).is_some() {
                self.bucket(hash).fetch_sub(1, Ordering::SeqCst);
            }
        }
        Some(intent)
    }

    /// Makes writers of the keys that hash to `key_hash` fail with [`Reason::Busy`], until [`Self::release`].
    /// The caller must hold their lock, and have found no conflict since it acquired it.
    pub(crate) fn reserve(&self, key_hash: u64) {
        assert!(self.lock().reserved.insert(key_hash), "a key has one reservation");
        self.bucket(key_hash).fetch_add(1, Ordering::SeqCst);
    }

    /// Ends the [reservation](Self::reserve) of `key_hash`.
    pub(crate) fn release(&self, key_hash: u64) {
        assert!(self.lock().reserved.remove(&key_hash), "only a reserved key is released");
        self.bucket(key_hash).fetch_sub(1, Ordering::SeqCst);
    }

    /// Whether an intent or a reservation may block keys that hash to `key_hash`. Takes no lock.
    pub(super) fn may_block(&self, key_hash: u64) -> bool {
        self.bucket(key_hash).load(Ordering::SeqCst) > 0
    }

    /// The reason, if any, why this node cannot vote on a key that hashes to `key_hash`: [`Reason::Busy`] or
    /// [`Reason::InDoubt`].
    pub(crate) fn conflict(
        &self,
        key_hash: u64,
        is_write: bool,
        quorum_mode: QuorumMode,
        now: MonoMicros,
    ) -> Option<Reason> {
        if !self.may_block(key_hash) {
            return None;
        }
        let state = self.lock();
        let applies = |entry: &&Entry| entry.timing.applies_to(quorum_mode);
        let in_doubt_at =
            state.blocking(key_hash, is_write).filter(applies).map(|entry| entry.timing.in_doubt_at);
        let intent_conflict =
            in_doubt_at.min().map(|at| if at <= now { Reason::InDoubt } else { Reason::Busy });
        intent_conflict.or((is_write && state.reserved.contains(&key_hash)).then_some(Reason::Busy))
    }

    #[expect(clippy::indexing_slicing, reason = "the index is taken modulo the length")]
    fn bucket(&self, key_hash: u64) -> &AtomicU32 {
        &self.filter[(key_hash >> 32) as usize % FILTER_BUCKETS]
    }
}

impl State {
    /// The entries whose intents block a read, or a write, of keys that hash to `key_hash`.
    pub(super) fn blocking(&self, key_hash: u64, is_write: bool) -> impl Iterator<Item = &Entry> {
        let (first, last) = (Version::ZERO, Version { hlc: Hlc(u64::MAX), node: u64::MAX });
        let listed =
            self.blocked_keys.range((key_hash, TransactionId(first))..=(key_hash, TransactionId(last)));
        listed
            .filter(move |(_, blocks_reads)| is_write || **blocks_reads)
            .map(|((_, id), _)| self.entries.get(id).expect("a key is listed only while its entry exists"))
    }
}
