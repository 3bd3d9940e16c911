//! How reads wait for transactions. A read at QUORUM or ALL waits until the intents on its key have been
//! applied or discarded.
//!
//! Once any row of a transaction is visible, a majority of the replicas of each key that it writes have
//! either applied the transaction or stored its intent. A later quorum read overlaps that majority, so once
//! one read has seen a write of the transaction, later reads see all of its writes. A read waits only for
//! intents that existed when it arrived, so a steady flow of new transactions cannot delay it forever. It also
//! waits for a later intent with bulk writes, because those are not applied in one batch.

use std::time::Duration;

use std::sync::atomic::Ordering;

use gyre_storage::{KeyRef, Record};

use crate::coordinator::Coordinator;
use crate::coordinator::context::CoordinatorState;
use crate::coordinator::operation::ResponseBody;
use crate::coordinator::shell::{CompletionTag, Shell};
use crate::key::KeyBuf;
use crate::level::{Consistency, Level, QuorumMode};
use crate::message::Reason;
use crate::time::{MonoMicros, Now};
use crate::transaction::paxos::Decision;

/// How often blocked reads check whether another worker has applied or discarded the intents that they are
/// waiting for.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(super) struct BlockedRead {
    completion: CompletionTag,
    key: KeyBuf,
    quorum_mode: QuorumMode,
    /// The sequence number of the newest entry in the transaction table when the read arrived. The read does
    /// not wait for later entries.
    last_entry_sequence: u64,
}

impl CoordinatorState {
    /// Like [`Shell::read`], but a read at QUORUM or ALL first waits until the intents on `key` have been
    /// applied or discarded. Returns `None` if the result will be delivered later.
    ///
    /// The read fails if one of these intents belongs to a transaction that is in doubt. As an exception, a
    /// read with a sloppy quorum ignores an intent whose outcome cannot be learned because of a [network
    /// partition](super::table::RecoveryState::is_partitioned).
    pub(crate) fn read_committed(
        &mut self,
        shell: &mut dyn Shell,
        now: MonoMicros,
        completion: CompletionTag,
        key: KeyRef<'_>,
        level: Level,
    ) -> Option<Record> {
        let table = &self.config.transactions;
        let applied_chunk_count = table.applied_chunk_count.load(Ordering::SeqCst);
        if level.consistency > Consistency::One && table.may_block(key.hash64()) {
            let state = table.lock();
            if state.blocking_entries(key.hash64(), false).next().is_some() {
                let (key, quorum_mode, last_entry_sequence) =
                    (KeyBuf::of(key), level.quorum_mode, state.inserted_count);
                if self.transaction_state.blocked_reads.is_empty() {
                    self.transaction_state.retry_reads_at = now + RETRY_INTERVAL;
                }
                self.transaction_state.blocked_reads.push(BlockedRead {
                    completion,
                    key,
                    quorum_mode,
                    last_entry_sequence,
                });
                return None;
            }
        }
        let record = shell.read(completion, key)?;
        // Another worker may have begun to apply a bulk write since the check for intents.
        if table.applied_chunk_count.load(Ordering::SeqCst) != applied_chunk_count
            && record.elements().is_some()
        {
            return self.read_committed(shell, now, completion, key, level);
        }
        Some(record)
    }
}

impl Coordinator {
    /// Whether this node may have applied only a part of a bulk write to `key`.
    pub fn is_applying_bulk_write(&self, key: KeyRef<'_>) -> bool {
        let table = &self.env.config.transactions;
        table.may_block(key.hash64())
            && table.lock().blocking_entries(key.hash64(), false).any(|entry| {
                let mut parts = entry.intent.iter().flat_map(|intent| &intent.parts);
                entry.record.decision == Some(Decision::Commit)
                    && entry.recovery.intent_applies_to(QuorumMode::Sloppy)
                    && parts.any(|part| part.bulk.is_some())
            })
    }

    /// Repeats a read of [`Shell::read`] that [may have seen](gyre_storage::Store::applied_chunk_count) only a part of a
    /// bulk write, once that write has been applied.
    pub fn repeat_read(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        completion: CompletionTag,
        key: KeyRef<'_>,
    ) {
        let level = Level { consistency: Consistency::Quorum, quorum_mode: QuorumMode::Sloppy };
        if let Some(record) = self.env.read_committed(shell, now.mono, completion, key, level) {
            self.on_local_record(shell, now, completion, Some(record));
        }
    }

    /// Serves the blocked reads that need not wait any longer.
    pub(in crate::coordinator) fn resume_reads(&mut self, shell: &mut dyn Shell, now: Now) {
        self.env.transaction_state.retry_reads_at = now.mono + RETRY_INTERVAL;
        for read in std::mem::take(&mut self.env.transaction_state.blocked_reads) {
            let state = self.env.config.transactions.lock();
            let earlier_entries = state.blocking_entries(read.key.key().hash64(), false).filter(|entry| {
                let mut parts = entry.intent.iter().flat_map(|intent| &intent.parts);
                (entry.sequence <= read.last_entry_sequence || parts.any(|part| part.bulk.is_some()))
                    && entry.recovery.intent_applies_to(read.quorum_mode)
            });
            let in_doubt_at = earlier_entries.map(|entry| entry.recovery.in_doubt_at).max();
            drop(state);
            match in_doubt_at {
                Some(at) if at > now.mono => self.env.transaction_state.blocked_reads.push(read),
                Some(_) => {
                    self.on_store_result(shell, now, read.completion, Err(Reason::BlockedByIntent));
                }
                None => {
                    if let Some(record) = shell.read(read.completion, read.key.key()) {
                        self.on_store_result(shell, now, read.completion, Ok(ResponseBody::Found(record)));
                    }
                }
            }
        }
    }
}
