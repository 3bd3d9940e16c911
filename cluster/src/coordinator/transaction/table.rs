//! The unfinished transactions of a node, shared by its workers.
//!
//! An *intent* (the writes of a prepared transaction, which are not yet visible) protects its keys in two
//! ways. First, it holds their locks, so that other writers wait in the lock queues. Second, its keys are
//! listed in an index, which is checked by every quorum read and by every transaction that validates a key.
//! The locks are released once the transaction is [in doubt](RecoveryState::in_doubt_at), and do not survive
//! a restart. A key stays in the index until the intent is applied or discarded.
//!
//! The table also lists the in-doubt [votes](crate::coordinator::cas_vote) of compare-and-sets. While a key has
//! such a vote, this node accepts no other compare-and-set or transaction on it.
//!
//! Finally, the table lists the [priority claims](crate::coordinator::priority). After a conflict, an
//! operation claims its keys so that younger operations yield to it, which prevents starvation.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use gyre_storage::{Hlc, Version};
use hashbrown::HashTable;
use parking_lot::{Mutex, MutexGuard};

use super::key_locks::KeyLocks;
use super::participant::PendingWrite;
use super::recent_commits::RecentCommits;
use crate::coordinator::cas_vote::{InDoubtVote, VoteEntry};
use crate::coordinator::shell::LogKey;
use crate::level::QuorumMode;
use crate::message::Reason;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::transaction::paxos::{Ballot, Decision, TransactionRecord};
use crate::transaction::{TransactionId, TransactionMembers, TransactionPart};

/// The number of buckets in `TransactionTable::blocked_key_counts`.
const BUCKET_COUNT: usize = 4_096;

/// The unfinished transactions of a node, as described in the module documentation. Each node has one
/// table, created by [`TransactionTable::load`].
#[derive(Debug)]
pub struct TransactionTable {
    state: Mutex<TableState>,
    /// For each bucket, the number of intents, votes and claims on its keys. If the count in
    /// a key's bucket is zero, as it usually is, an operation on that key need not lock `state`.
    blocked_key_counts: Box<[AtomicU32]>,
    /// Incremented before each staged chunk is applied.
    pub(super) applied_chunk_count: AtomicU32,
    pub(super) recent_commits: RecentCommits,
}

#[derive(Debug, Default)]
pub(super) struct TableState {
    pub(super) entries: BTreeMap<TransactionId, Entry>,
    /// The index of the blocked keys, with one item for each combination of a key's hash and a transaction
    /// whose intent blocks that key. An intent always blocks writes of the key. The item's last field is
    /// `true` if the intent blocks reads too.
    blocked_keys: HashTable<(u64, TransactionId, bool)>,
    pub(super) staged_chunks: BTreeMap<TransactionId, StagedChunks>,
    /// The in-doubt votes, by the hash of their key.
    pub(super) votes: BTreeMap<u64, VoteEntry>,
    /// The log entries of incomplete or outdated votes that were found at startup, until a worker deletes them.
    pub(super) obsolete_vote_keys: Vec<LogKey>,
    /// The priority claims, indexed by the *rank* (the original timestamp) of the claiming operation.
    claims: BTreeMap<Version, Claim>,
    /// The index of `claims`: the expiry time for each combination of a key's hash and a rank.
    claimed_keys: BTreeMap<(u64, Version), MonoMicros>,
    /// How many entries were ever inserted.
    pub(super) inserted_count: u64,
}

/// The [staged chunks](super::staging) of one transaction.
#[derive(Debug, Default)]
pub(super) struct StagedChunks {
    /// The indexes of all chunks are below this one.
    pub(super) index_end: u32,
    pub(super) count: usize,
    pub(super) bytes: u64,
    /// The number of chunks that are still being written. A deletion could overtake those writes, so it must wait.
    pub(super) pending_count: usize,
    /// The number of log entries of the released intent, which another worker may not have deleted yet.
    pub(super) intent_entry_count: u32,
    /// `None` if no new intent may refer to the chunks.
    pub(super) expires_at: Option<MonoMicros>,
}

/// The latest priority claim of one operation.
#[derive(Debug)]
struct Claim {
    /// When the claim was sent. It prevents a delayed message from replacing a newer claim or release.
    sent_at: Hlc,
    /// Empty if the claim has been released.
    key_hashes: Vec<u64>,
    retained_until: MonoMicros,
}

/// A node's state for one transaction.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) members: TransactionMembers,
    /// This node's Paxos state for the transaction (its promise, its vote and the decision), as stored on
    /// disk.
    pub(super) record: TransactionRecord,
    pub(super) intent: Option<HeldIntent>,
    /// How many chunks of the intent may be in the on-disk [transaction log](super::log).
    pub(super) logged_chunk_count: u32,
    /// The update of this entry that is being written to the store. There is at most one at a time, because
    /// different workers commit separate batches, which could otherwise reach the disk in the wrong order.
    pub(super) pending_write: Option<PendingWrite>,
    /// The position of this entry in the order of insertion. It distinguishes this entry from one that is
    /// created later for the same transaction.
    pub(super) sequence: u64,
    /// The decision that this node has stored; `None` unless this node coordinates the transaction. The
    /// `OnceLock` is shared with the commit operation, so that the operation can read the decision even after
    /// this entry has been deleted.
    pub(super) learned_decision: Option<Arc<OnceLock<Decision>>>,
    pub(super) recovery: RecoveryState,
}

/// An intent that has not been applied or discarded yet.
#[derive(Debug)]
pub(super) struct HeldIntent {
    /// One `TransactionPart` for each key. A part holds the digest of the record that the transaction read,
    /// and the rows that the transaction writes.
    pub(super) parts: Vec<TransactionPart>,
    pub(super) locks: KeyLocks,
    /// The encoded intent, until it has been written to the log.
    pub(super) unlogged_encoding: Option<Vec<u8>>,
}

/// The timeouts of a transaction on this node, and the state of this node's attempts to recover it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecoveryState {
    /// From this time on, the transaction counts as in doubt, and operations no longer wait for its intent.
    pub(super) in_doubt_at: MonoMicros,
    /// When this node next tries to [recover](super::recovery) the transaction.
    pub(super) recover_at: MonoMicros,
    /// Whether the coordinator is known to have failed or given up, so that recovery must not be postponed.
    pub(super) is_expedited: bool,
    /// How many recovery attempts this node has started.
    pub(super) attempts: u32,
    /// The highest ballot that this node has tried or seen.
    pub(super) ballot: Ballot,
    /// Whether the Paxos acceptors, which decide the outcome, appear to be on the other side of a network
    /// partition, because this node cannot reach a majority of them. Operations with sloppy quorums then
    /// ignore the intent.
    pub(super) is_partitioned: bool,
}

impl RecoveryState {
    /// Whether operations with `quorum_mode` must respect the intent.
    pub(super) fn intent_applies_to(&self, quorum_mode: QuorumMode) -> bool {
        quorum_mode == QuorumMode::Strict || !self.is_partitioned
    }
}

impl Entry {
    pub(super) fn new(
        members: TransactionMembers,
        intent: Option<HeldIntent>,
        recovery: RecoveryState,
    ) -> Entry {
        let record = TransactionRecord::default();
        Entry {
            members,
            record,
            intent,
            logged_chunk_count: 0,
            pending_write: None,
            sequence: 0,
            learned_decision: None,
            recovery,
        }
    }
}

impl Default for TransactionTable {
    fn default() -> TransactionTable {
        let blocked_key_counts = std::iter::repeat_with(AtomicU32::default).take(BUCKET_COUNT).collect();
        TransactionTable {
            state: Mutex::default(),
            blocked_key_counts,
            applied_chunk_count: AtomicU32::new(0),
            recent_commits: RecentCommits::default(),
        }
    }
}

impl TransactionTable {
    /// Whether all transactions are finished and no vote is in doubt.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// How many transactions and in-doubt votes this node has not finished.
    pub fn len(&self) -> usize {
        let state = self.lock();
        state.entries.len() + state.votes.len()
    }

    /// The number of transactions that this node has taken part in; `None` while it holds an intent. If two calls return
    /// the same number, no transaction was partly applied on this node in between.
    pub fn quiescent_count(&self) -> Option<u64> {
        let state = self.lock();
        state.entries.values().all(|entry| entry.intent.is_none()).then_some(state.inserted_count)
    }

    /// Whether the table holds the intent of a transaction that began before the ring epoch `epoch`.
    pub(crate) fn has_intent_before(&self, epoch: u64) -> bool {
        self.lock().entries.values().any(|entry| entry.intent.is_some() && entry.members.epoch < epoch)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, TableState> {
        self.state.lock()
    }

    /// Adds `entry`, and indexes the keys of its intent.
    pub(super) fn insert(&self, state: &mut TableState, id: TransactionId, mut entry: Entry) {
        state.inserted_count += 1;
        entry.sequence = state.inserted_count;
        if let Some(intent) = &entry.intent {
            // An intent that was loaded after a restart holds no locks, so a writer cannot wait for it in a
            // lock queue. Instead, the writer is rejected, and reads the key from a quorum before it retries.
            // For that read to wait, such an intent must block reads of all its keys, including the keys that
            // it does not write.
            let has_no_locks = intent.locks.is_empty();
            for part in intent.parts.iter().filter(|part| part.needs_validation) {
                let (hash, blocks_reads) = (part.key().hash64(), part.is_write() || has_no_locks);
                state.blocked_keys.insert_unique(hash, (hash, id, blocks_reads), |(hash, ..)| *hash);
                self.bucket(hash).fetch_add(1, Ordering::SeqCst);
            }
        }
        let replaced = state.entries.insert(id, entry);
        assert!(replaced.is_none(), "a transaction has at most one entry");
    }

    /// Takes the intent out of the entry of `id`, and unblocks its keys. The caller must release the intent's
    /// locks.
    pub(super) fn take_intent(&self, state: &mut TableState, id: TransactionId) -> Option<HeldIntent> {
        let intent = state.entries.get_mut(&id)?.intent.take()?;
        state.staged_chunks.get_mut(&id).into_iter().for_each(|staged| staged.expires_at = None);
        for hash in intent.parts.iter().map(|part| part.key().hash64()) {
            if let Ok(item) = state.blocked_keys.find_entry(hash, |item| (item.0, item.1) == (hash, id)) {
                item.remove();
                self.bucket(hash).fetch_sub(1, Ordering::SeqCst);
            }
        }
        if state.blocked_keys.is_empty() {
            state.blocked_keys.shrink_to(BUCKET_COUNT, |(hash, ..)| *hash);
        }
        Some(intent)
    }

    /// Adds an in-doubt `vote`, which blocks its key until [`Self::remove_vote`] is called.
    pub(in crate::coordinator) fn insert_vote(&self, vote: Arc<InDoubtVote>) {
        let key_hash = vote.key.key().hash64();
        self.bucket(key_hash).fetch_add(1, Ordering::SeqCst);
        let replaced = self.lock().votes.insert(key_hash, VoteEntry::new(vote));
        assert!(replaced.is_none(), "a key has at most one in-doubt vote");
    }

    pub(in crate::coordinator) fn remove_vote(&self, key_hash: u64) {
        assert!(self.lock().votes.remove(&key_hash).is_some(), "a vote is recovered only once");
        self.bucket(key_hash).fetch_sub(1, Ordering::SeqCst);
    }

    pub(in crate::coordinator) fn update_vote(&self, key_hash: u64, update: impl FnOnce(&mut VoteEntry)) {
        update(self.lock().votes.get_mut(&key_hash).expect("the key has an in-doubt vote"));
    }

    pub(in crate::coordinator) fn for_each_vote(&self, update: impl FnMut(&mut VoteEntry)) {
        self.lock().votes.values_mut().for_each(update);
    }

    /// Like [`Self::conflict`], but considers only in-doubt votes.
    pub(crate) fn vote_conflict(&self, key_hash: u64, now: MonoMicros) -> Option<Reason> {
        self.may_block(key_hash).then(|| self.lock().vote_conflict(key_hash, now))?
    }

    /// Replaces the priority claim of the operation with `rank` by a claim on `key_hashes`. An empty list
    /// releases the claim. Does nothing unless `sent_at` is later than that of the current claim, which the table
    /// remembers until `retained_until`.
    pub(crate) fn set_claim(
        &self,
        rank: Version,
        sent_at: Hlc,
        key_hashes: Vec<u64>,
        expires_at: MonoMicros,
        retained_until: MonoMicros,
    ) {
        let mut state = self.lock();
        if state.claims.get(&rank).is_some_and(|claim| claim.sent_at >= sent_at) {
            return;
        }
        self.remove_claim(&mut state, rank);
        for &hash in &key_hashes {
            if state.claimed_keys.insert((hash, rank), expires_at).is_none() {
                self.bucket(hash).fetch_add(1, Ordering::SeqCst);
            }
        }
        state.claims.insert(rank, Claim { sent_at, key_hashes, retained_until });
    }

    /// Removes the priority claims that have expired. Returns whether any claims remain.
    pub(super) fn expire_claims(&self, state: &mut TableState, now: MonoMicros) -> bool {
        let expired = state.claims.iter().filter(|(_, claim)| claim.retained_until <= now);
        for rank in Vec::from_iter(expired.map(|(rank, _)| *rank)) {
            self.remove_claim(state, rank);
        }
        !state.claims.is_empty()
    }

    fn remove_claim(&self, state: &mut TableState, rank: Version) {
        for hash in state.claims.remove(&rank).into_iter().flat_map(|claim| claim.key_hashes) {
            if state.claimed_keys.remove(&(hash, rank)).is_some() {
                self.bucket(hash).fetch_sub(1, Ordering::SeqCst);
            }
        }
    }

    /// Whether `key_hash` has an unexpired claim by an operation whose rank is lower (older) than `rank`, and
    /// whose node satisfies `is_alive`.
    pub(crate) fn has_older_claim(
        &self,
        key_hash: u64,
        rank: Version,
        now: MonoMicros,
        is_alive: impl Fn(NodeId) -> bool,
    ) -> bool {
        if !self.may_block(key_hash) {
            return false;
        }
        let state = self.lock();
        let mut older_claims = state.claimed_keys.range((key_hash, Version::ZERO)..(key_hash, rank));
        older_claims.any(|((_, other), expires_at)| now < *expires_at && is_alive(NodeId(other.node)))
    }

    /// Whether an intent, a vote or a claim may block keys that hash to `key_hash`. This check does
    /// not lock the mutex.
    pub(super) fn may_block(&self, key_hash: u64) -> bool {
        self.bucket(key_hash).load(Ordering::SeqCst) > 0
    }

    /// Checks whether an intent or a vote blocks the keys that hash to `key_hash`. If so, this node
    /// must neither validate such a key for a transaction nor accept a compare-and-set on it, and the result
    /// is the reason to report: [`Reason::Busy`] or [`Reason::BlockedByIntent`].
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
        let is_applicable = |entry: &&Entry| entry.recovery.intent_applies_to(quorum_mode);
        let in_doubt_at = state
            .blocking_entries(key_hash, is_write)
            .filter(is_applicable)
            .map(|entry| entry.recovery.in_doubt_at);
        let intent_conflict =
            in_doubt_at.min().map(|at| if at <= now { Reason::BlockedByIntent } else { Reason::Busy });
        intent_conflict.or_else(|| state.vote_conflict(key_hash, now))
    }

    #[expect(clippy::indexing_slicing, reason = "the index is taken modulo the length")]
    fn bucket(&self, key_hash: u64) -> &AtomicU32 {
        &self.blocked_key_counts[(key_hash >> 32) as usize % BUCKET_COUNT]
    }
}

impl TableState {
    fn vote_conflict(&self, key_hash: u64, now: MonoMicros) -> Option<Reason> {
        let is_overdue = self.votes.get(&key_hash)?.overdue_at.is_some_and(|at| at <= now);
        Some(if is_overdue { Reason::BlockedByIntent } else { Reason::Busy })
    }

    /// The entries whose intents block an access to keys that hash to `key_hash`. The access is a write if
    /// `is_write` is set, and otherwise a read.
    pub(super) fn blocking_entries(&self, key_hash: u64, is_write: bool) -> impl Iterator<Item = &Entry> {
        self.blocked_keys
            .iter_hash(key_hash)
            .filter(move |(hash, _, blocks_reads)| *hash == key_hash && (is_write || *blocks_reads))
            .map(|(_, id, _)| self.entries.get(id).expect("a key is listed only while its entry exists"))
    }
}
