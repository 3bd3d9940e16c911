//! A participant's *staged chunks*: the rows of [bulk writes](gyre_storage::BulkRows), which it stores before it is
//! asked to prepare their transaction. The intent then only refers to them.
//!
//! Staged chunks block no key, and promise nothing, so they may expire as long as there is no intent. A participant
//! that lacks a chunk refuses to prepare.

use gyre_storage::BulkRows;

use super::log;
use super::table::StagedChunks;
use crate::coordinator::context::CoordinatorState;
use crate::coordinator::operation::ResponseBody;
use crate::coordinator::shell::{CompletionTag, Shell};
use crate::message::Reason;
use crate::time::MonoMicros;
use crate::transaction::{TransactionId, TransactionPart};

/// The limit on the chunks of one transaction, which amounts to 2 TiB.
const CHUNKS_MAX: u32 = 1 << 24;
/// Chunks without an intent expire after this many request timeouts without a further chunk.
const IDLE_TIMEOUTS_MAX: u32 = 3;
/// The maximum number of a transaction's chunks that one check of the table deletes.
const DELETIONS_PER_CHECK_MAX: u32 = 1_024;

impl CoordinatorState {
    /// Serves a [`Message::Stage`](crate::message::Message::Stage). Returns the reply, unless the shell reports it for
    /// `completion`, or the request is a duplicate.
    pub(in crate::coordinator) fn stage_chunk(
        &mut self,
        shell: &mut dyn Shell,
        now: MonoMicros,
        completion: CompletionTag,
        (id, index): (TransactionId, u32),
        bytes: &[u8],
    ) -> Option<ResponseBody> {
        let is_valid = index < CHUNKS_MAX
            && log::is_valid_id(id)
            && (bytes.is_empty() || BulkRows::is_valid_chunk(bytes));
        self.schedule_recovery_check(now);
        let staged_chunks = &mut self.config.transactions.lock().staged_chunks;
        if index == 0 && is_valid {
            staged_chunks
                .entry(id)
                .or_insert(StagedChunks { expires_at: Some(now), ..StagedChunks::default() });
        }
        let Some(staged) =
            staged_chunks.get_mut(&id).filter(|staged| is_valid && staged.expires_at.is_some())
        else {
            return Some(ResponseBody::Failed(Reason::Declined));
        };
        staged.expires_at = Some(now + IDLE_TIMEOUTS_MAX * self.config.request_timeout);
        if bytes.is_empty() {
            return Some(ResponseBody::Applied);
        }
        if index >= staged.index_end {
            // A committed intent blocks its keys until it is applied, so there must be space for the rows too.
            staged.bytes += bytes.len() as u64;
            if staged.bytes > shell.spare_disk_bytes() {
                staged.expires_at = None;
                return Some(ResponseBody::Failed(Reason::LOCAL_DISK_FULL));
            }
            (staged.index_end, staged.count) = (index + 1, staged.count + 1);
            staged.pending_count += 1;
            self.transaction_state.pending_chunks.push((completion, id));
            shell.set_log_entry(
                CompletionTag::Ignored,
                &log::staging_key(id),
                Some(&staged.index_end.to_le_bytes()),
            );
            shell.set_log_entry(completion, &log::staged_chunk_key(id, index), Some(bytes));
        }
        None
    }

    /// If `completion` belongs to the write of a chunk, records that the write has succeeded or failed.
    pub(in crate::coordinator) fn finish_chunk_write(&mut self, completion: CompletionTag) {
        let pending_chunks = &mut self.transaction_state.pending_chunks;
        let Some(index) = pending_chunks.iter().position(|(tag, _)| *tag == completion) else { return };
        let (_, id) = pending_chunks.remove(index);
        let staged_chunks = &mut self.config.transactions.lock().staged_chunks;
        staged_chunks.get_mut(&id).expect("chunks do not expire while one is being written").pending_count -=
            1;
    }

    /// Whether this node has staged all chunks of `parts`. If so, they cannot expire before the caller has registered
    /// the intent.
    pub(super) fn claim_staged_chunks<'a>(
        &self,
        now: MonoMicros,
        id: TransactionId,
        parts: impl Iterator<Item = &'a TransactionPart>,
    ) -> bool {
        let count: usize = parts.map(|part| part.chunks().len()).sum();
        let claim = |staged: &mut StagedChunks| {
            staged.expires_at =
                staged.expires_at.map(|_| now + IDLE_TIMEOUTS_MAX * self.config.request_timeout);
            staged.expires_at.is_some() && staged.count == count
        };
        count == 0 || self.config.transactions.lock().staged_chunks.get_mut(&id).is_some_and(claim)
    }

    /// Queues some of the chunks that have expired for deletion. Returns whether any chunks remain.
    pub(super) fn expire_staged_chunks(&mut self, now: MonoMicros) -> bool {
        let (state, expired_until) = (&mut *self.config.transactions.lock(), self.timers.expired_until(now));
        let obsolete_keys = &mut self.transaction_state.obsolete_log_keys;
        state.staged_chunks.retain(|&id, staged| {
            let has_intent = state.entries.get(&id).is_some_and(|entry| entry.intent.is_some());
            if has_intent || staged.pending_count > 0 || staged.expires_at > Some(expired_until) {
                return true;
            }
            // An intent that outlived its chunks would be applied in part after a crash.
            obsolete_keys.extend(log::chunk_keys(id, std::mem::take(&mut staged.intent_entry_count)));
            let first_index = staged.index_end.saturating_sub(DELETIONS_PER_CHECK_MAX);
            obsolete_keys
                .extend((first_index..staged.index_end).map(|index| log::staged_chunk_key(id, index)));
            obsolete_keys.extend((first_index == 0).then(|| log::staging_key(id)));
            (staged.index_end, staged.expires_at) = (first_index, None);
            first_index > 0
        });
        !state.staged_chunks.is_empty()
    }
}
