//! The layout of the [transaction log](gyre_storage::Store::transaction_log), which is the on-disk form of a
//! node's [`TransactionTable`].
//!
//! The log is a set of key-value entries rather than an append-only file. The key of an entry consists of the
//! transaction ID and an index. The entry at index 0 holds this node's Paxos record (its promise, its vote
//! and the decision), and the transaction's `members`, the nodes that take part in it. The entries from index
//! 1 on hold the intent, which is split into chunks.
//!
//! ```text
//! key   = hlc u64 | coordinator u64 | index u32        big-endian
//! value = record | members                             at index 0
//!         a chunk of the encoded intent                from index 1 on
//! ```
//!
//! Every chunk has [`LOG_CHUNK_BYTES`] bytes, except that the last chunk is always shorter and may be empty. The
//! chunks of one intent may be written in separate batches, so a crash can leave some of them missing. A node
//! acknowledges an intent only after all chunks are on disk, so it can safely ignore an incomplete intent
//! when it restarts.
//!
//! The log also holds the [votes](crate::coordinator::cas_vote) of compare-and-sets, at higher indexes.
//!
//! The key of a [staged chunk](super::staging) has the same form, with [`STAGED_ENTRY_BIT`] set. Such chunks are not
//! loaded at startup. Instead, the entry at [`STAGING_INDEX`] holds an upper bound on their indexes, as a `u32`.

use std::collections::BTreeMap;
use std::sync::Arc;

use gyre_storage::{Hlc, STAGED_ENTRY_BIT, StorageError, Store, Version};

use super::key_locks::KeyLocks;
use super::table::{Entry, HeldIntent, RecoveryState, StagedChunks, TransactionTable};
use crate::coordinator::cas_vote::{self, InDoubtVote, VoteId};
use crate::coordinator::shell::{LOG_CHUNK_BYTES, LogKey, log_key};
use crate::transaction::paxos::{Decision, TransactionRecord};
use crate::transaction::{Intent, TransactionId, TransactionMembers};
use crate::wire::{Malformed, Reader};

const STAGING_INDEX: u32 = cas_vote::FIRST_INDEX - 1;

/// Whether the keys of transaction `id` can be told from those of staged chunks. That holds until the year 6429.
pub(super) fn is_valid_id(id: TransactionId) -> bool {
    record_key(id)[0] & STAGED_ENTRY_BIT == 0
}

pub(super) fn staging_key(id: TransactionId) -> LogKey {
    log_key(id.0, STAGING_INDEX)
}

pub(super) fn staged_chunk_key(id: TransactionId, index: u32) -> LogKey {
    let mut key = log_key(id.0, index);
    key[0] |= STAGED_ENTRY_BIT;
    key
}

pub(super) fn record_key(id: TransactionId) -> LogKey {
    log_key(id.0, 0)
}

pub(super) fn record_value(record: &TransactionRecord, members: &TransactionMembers) -> Vec<u8> {
    let mut value = Vec::with_capacity(128);
    record.put(&mut value);
    members.put(&mut value);
    value
}

/// The keys of the first `count` chunks of an intent.
pub(super) fn chunk_keys(id: TransactionId, count: u32) -> impl Iterator<Item = LogKey> {
    (1..=count).map(move |index| log_key(id.0, index))
}

/// The log entries of an encoded intent.
pub(super) fn chunks(id: TransactionId, intent: &[u8]) -> impl Iterator<Item = (LogKey, &[u8])> {
    let (full_chunks, last_chunk) = intent.as_chunks::<LOG_CHUNK_BYTES>();
    chunk_keys(id, u32::MAX).zip(full_chunks.iter().map(|chunk| chunk.as_slice()).chain([last_chunk]))
}

/// The log entries of one transaction.
#[derive(Default)]
struct LoggedTransaction {
    /// The value of the entry at index 0, if the log has that entry.
    record: Option<Vec<u8>>,
    /// The concatenated chunks of the intent.
    intent: Vec<u8>,
    /// How many chunks the log has. This is less than `last_index` if a chunk is missing.
    chunk_count: u32,
    /// The highest index among the entries.
    last_index: u32,
    has_last_chunk: bool,
}

impl TransactionTable {
    /// Rebuilds the table from `log` after a restart. The loaded intents immediately block access to their
    /// keys, and [`Coordinator::recover_transactions`](crate::coordinator::Coordinator::recover_transactions)
    /// later finishes their transactions.
    ///
    /// # Errors
    /// [`Malformed`] if `log` has a malformed entry.
    pub fn load(log: BTreeMap<Vec<u8>, Vec<u8>>) -> Result<TransactionTable, Malformed> {
        let mut transactions = BTreeMap::<TransactionId, LoggedTransaction>::new();
        let mut votes = BTreeMap::<Version, BTreeMap<u32, Vec<u8>>>::new();
        let table = TransactionTable::default();
        for (key, value) in log {
            let mut key = Reader::new(&key);
            let (hlc, node) = (Hlc(u64::from_be_bytes(key.array()?)), u64::from_be_bytes(key.array()?));
            let index = u32::from_be_bytes(key.array()?);
            if index >= cas_vote::FIRST_INDEX {
                votes.entry(Version { hlc, node }).or_default().insert(index, value);
                continue;
            }
            if index == STAGING_INDEX {
                let staged =
                    StagedChunks { index_end: Reader::new(&value).u32()?, ..StagedChunks::default() };
                table.lock().staged_chunks.insert(TransactionId(Version { hlc, node }), staged);
                continue;
            }
            let transaction = transactions.entry(TransactionId(Version { hlc, node })).or_default();
            transaction.last_index = index;
            if transaction.last_index == 0 {
                transaction.record = Some(value);
            } else {
                (transaction.chunk_count, transaction.has_last_chunk) =
                    (transaction.chunk_count + 1, value.len() < LOG_CHUNK_BYTES);
                transaction.intent.extend(value);
            }
        }
        for (id, transaction) in transactions {
            table.insert(&mut table.lock(), id, transaction.into_entry()?);
        }
        for (version, chunks) in votes.into_iter().rev() {
            table.load_vote(version, chunks)?;
        }
        Ok(table)
    }

    /// Adds the vote for the row with `version`, given its `chunks` by index. Newer votes must be added first.
    ///
    /// Votes are deleted lazily, so a key may have several. Only its newest vote can be in doubt.
    fn load_vote(&self, version: Version, chunks: BTreeMap<u32, Vec<u8>>) -> Result<(), Malformed> {
        let id = VoteId { version, chunk_count: u32::try_from(chunks.len()).map_err(|_| Malformed)? };
        let keys = Vec::from_iter(chunks.keys().map(|&index| log_key(version, index)));
        let vote = if id.log_keys().eq(keys.iter().copied()) {
            InDoubtVote::decode(id, &Vec::from_iter(chunks.into_values()).concat())?
        } else {
            None
        };
        match vote.filter(|vote| !self.lock().votes.contains_key(&vote.key.key().hash64())) {
            Some(vote) => self.insert_vote(Arc::new(vote)),
            None => self.lock().obsolete_vote_keys.extend(keys),
        }
        Ok(())
    }

    /// Empties the transaction log of `store`. This is for a node that leaves its cluster permanently, and
    /// can therefore no longer ask other nodes for the outcomes of its transactions.
    ///
    /// Intents that are known to be committed are applied. All other intents are discarded. If the log is
    /// malformed, it is discarded as a whole.
    ///
    /// # Errors
    /// Fails if the store has failed. The call may then be repeated.
    pub fn clear_log(store: &Store) -> Result<(), StorageError> {
        let (log, mut batch) = (store.transaction_log()?, store.batch());
        log.keys().for_each(|key| batch.put_transaction_entry(key, None));
        let table = TransactionTable::load(log).unwrap_or_default();
        for (&id, entry) in
            table.lock().entries.iter().filter(|(_, entry)| entry.record.decision == Some(Decision::Commit))
        {
            for part in entry.intent.iter().flat_map(|intent| &intent.parts).filter(|part| part.is_write()) {
                for index in part.chunks() {
                    let chunk_batch = &mut store.batch();
                    store.push_staged_chunk(chunk_batch, part.key(), &staged_chunk_key(id, index))?;
                    store.commit(chunk_batch)?;
                }
                part.rows.for_each_row(part.key(), |row| batch.push(row));
            }
        }
        for (&id, staged) in &table.lock().staged_chunks {
            (0..staged.index_end)
                .for_each(|index| batch.put_transaction_entry(&staged_chunk_key(id, index), None));
        }
        store.commit(&mut batch).map(drop)
    }

    /// The timestamp of the oldest row in any intent or vote in the log of `store`. Tombstone GC must keep
    /// the tombstones that are newer than this timestamp, because otherwise applying the row could bring back
    /// a deleted value.
    ///
    /// Returns the maximum timestamp if there is no such row, and [`Hlc::ZERO`] if the log is malformed.
    pub(crate) fn oldest_logged_timestamp(store: &Store) -> Result<Hlc, StorageError> {
        let Ok(table) = TransactionTable::load(store.transaction_log()?) else { return Ok(Hlc::ZERO) };
        let state = table.lock();
        let parts = state.entries.values().flat_map(|entry| &entry.intent).flat_map(|intent| &intent.parts);
        let rows = parts.filter(|part| part.is_write()).map(|part| part.oldest_version().hlc);
        let votes = state.votes.values().map(|entry| entry.vote.id.version.hlc);
        Ok(rows.chain(votes).fold(Hlc(u64::MAX), Hlc::min))
    }
}

impl LoggedTransaction {
    /// Decodes the log entries into an entry of the transaction table.
    fn into_entry(self) -> Result<Entry, Malformed> {
        // The transaction's `members` are stored both with the Paxos record and in the intent. If the log has
        // neither the record nor a complete intent, `members` stays empty. The first periodic check of the
        // table then deletes the table entry, and deletes its chunks from the log.
        let members = TransactionMembers {
            acceptors: Vec::new(),
            nodes: Vec::new(),
            slot: 0,
            epoch: 0,
            timeout_extension_ms: 0,
        };
        let mut entry = Entry::new(members, None, RecoveryState::default());
        entry.logged_chunk_count = self.last_index;
        if self.has_last_chunk && self.chunk_count == self.last_index {
            let Intent { members, parts, .. } = Intent::decode(&self.intent)?;
            entry.members = members.ok_or(Malformed)?;
            entry.intent = Some(HeldIntent { parts, locks: KeyLocks::default(), unlogged_encoding: None });
        }
        if let Some(value) = self.record {
            let mut value = Reader::new(&value);
            (entry.record, entry.members) =
                (TransactionRecord::read(&mut value)?, TransactionMembers::read(&mut value)?);
        }
        Ok(entry)
    }
}
