//! How a commit attempt aborts, and which state it passes to the transaction's next attempt.

use super::{CommitOp, Phase};
use crate::coordinator::Coordinator;
use crate::coordinator::context::Context;
use crate::coordinator::operation::{Action, AnyOperation};
use crate::coordinator::priority::Priority;
use crate::coordinator::shell::{OpId, Shell};
use crate::coordinator::transaction::key_locks::KeyLocks;
use crate::message::RequestId;
use crate::outcome::{AbortCause, Outcome};

/// A transaction releases its priority claim after it has failed this many times despite the claim. The cause
/// is then probably not contention but, for example, a failing replica, so the claim only delays other
/// writers.
const FAILURES_WITH_PRIORITY_MAX: u32 = 8;
/// How often a transaction may [yield](CommitOp::yield_locally) without a delay. Most claims end within a few attempts.
const IMMEDIATE_YIELDS_MAX: u32 = 8;

/// The state of a transaction that is preserved across its attempts.
#[derive(Debug, Default)]
pub(super) struct RetryState {
    pub(super) priority: Priority,
    pub(super) has_conflicted: bool,
    local_yield_count: u32,
    /// Like [`Priority::failure_count`], without the failures that [`Priority::skip_to_pause`] adds.
    failure_count: u32,
}

impl Coordinator {
    /// Releases the locks that an [aborted](Outcome::Aborted) attempt has kept for its retry. `retry_id`
    /// stays valid, so the transaction keeps its priority.
    pub fn release_retry_locks(&mut self, shell: &mut dyn Shell, retry_id: RequestId) {
        if let Some(AnyOperation::Commit(attempt)) = self.operations.operation(OpId::of_request(retry_id).0) {
            debug_assert_eq!(attempt.phase, Phase::Aborted, "only an aborted attempt has a retry ID");
            attempt.locks.release(shell);
        }
    }

    /// Takes over the locks and the state of the aborted attempt that `retry_id` identifies.
    pub(super) fn take_retry_state(&mut self, retry_id: RequestId) -> (KeyLocks, RetryState) {
        let op = OpId::of_request(retry_id).0;
        match self.operations.operation(op) {
            Some(AnyOperation::Commit(attempt)) if attempt.phase == Phase::Aborted => {
                attempt.locks.retain_acquired();
                let state = (std::mem::take(&mut attempt.locks), std::mem::take(&mut attempt.retry));
                drop(self.operations.remove(op));
                state
            }
            _ => Default::default(),
        }
    }
}

impl CommitOp {
    /// Cancels the attempt after a conflict. The next attempt must read its keys at the client's read
    /// consistency level. All locks are released, because such a read waits for any other transaction that
    /// has an intent on the key, and that transaction may need the locks.
    pub(super) fn retry_with_fresh_reads(&mut self, cx: &mut Context<'_>) -> Action {
        self.cancel(cx);
        self.report_conflict(cx, true)
    }

    /// Cancels the attempt because another operation has a claim or an intent on this node. The round trip of the next
    /// attempt's reads normally paces the retries. If no other node stores the keys, a timer must do so, or the retries
    /// would occupy the worker for as long as the claim lasts.
    pub(super) fn yield_locally(&mut self, cx: &mut Context<'_>) -> Action {
        self.has_yielded = true;
        self.retry.local_yield_count += 1;
        let has_peer = self
            .key_progress
            .iter()
            .any(|progress| progress.replicas.live_owner_nodes().any(|node| !cx.is_self(node)));
        if has_peer || self.retry.local_yield_count <= IMMEDIATE_YIELDS_MAX {
            return self.retry_with_fresh_reads(cx);
        }
        self.cancel(cx);
        self.phase = Phase::Yielding;
        cx.poll_soon();
        Action::Wait
    }

    /// Aborts the attempt after a conflict. From its second conflict on, the transaction [claims
    /// priority](crate::coordinator::priority). It does not do so earlier, because most transactions succeed
    /// on their first retry anyway.
    pub(super) fn report_conflict(&mut self, cx: &mut Context<'_>, needs_fresh_reads: bool) -> Action {
        cx.env.statistics.conflict_retries += 1;
        if self.has_bulk_writes() {
            // The next attempt takes too long for any weaker claim to help.
            self.retry.has_conflicted = true;
            self.retry.priority.skip_to_pause();
        }
        if std::mem::replace(&mut self.retry.has_conflicted, true) {
            self.retry.priority.failure_count += u32::from(!self.has_yielded);
            self.retry.failure_count += u32::from(!self.has_yielded);
            if self.retry.failure_count <= FAILURES_WITH_PRIORITY_MAX {
                self.claim_priority(cx);
            } else {
                self.retry.priority.release(cx);
            }
        }
        let cause = if self.has_yielded { AbortCause::Yielded } else { AbortCause::Conflict };
        self.abort(Outcome::Aborted { retry_id: cx.op.request(0), needs_fresh_reads, cause })
    }

    /// Aborts an attempt for which no conflict was detected, but whose reads from a single replica [may have
    /// missed rows](CommitOp::may_have_missed_rows).
    ///
    /// If the attempt writes a key that no replica validates, conflicts with other nodes cannot be detected,
    /// so the abort is reported as a conflict. The caller then routes such transactions to one node, normally
    /// the key's primary, and batches them.
    pub(super) fn report_insufficient_reads(&mut self, cx: &mut Context<'_>) -> Action {
        self.cancel(cx);
        let is_conflict = self.written_parts().any(|(part, _)| !part.needs_validation);
        let cause = if is_conflict { AbortCause::Conflict } else { AbortCause::InsufficientReads };
        self.abort(Outcome::Aborted { retry_id: cx.op.request(0), needs_fresh_reads: true, cause })
    }

    fn abort(&mut self, outcome: Outcome) -> Action {
        self.phase = Phase::Aborted;
        self.staging.iter_mut().for_each(|staging| staging.shipped_chunks.clear());
        Action::Background(Some(outcome))
    }

    fn claim_priority(&mut self, cx: &mut Context<'_>) {
        let parts = self.parts.iter().zip(&self.key_progress).filter(|(part, _)| part.needs_validation);
        let keys = parts.flat_map(|(part, progress)| {
            progress.replicas.live_owner_nodes().map(|node| (node, part.key().hash64()))
        });
        // Only this node checks its sloppy writes for conflicts.
        let local_node = cx.env.config.node;
        let sloppy_keys =
            Vec::from_iter(self.sloppy_writes().map(|(part, _)| (local_node, part.key().hash64())));
        self.retry.priority.escalate_to_pause(self.parts.iter().map(|part| part.key().hash64()));
        self.retry.priority.claim(cx, keys.chain(sloppy_keys));
        if self.retry.priority.renew_pause(cx) {
            cx.poll_soon();
        }
    }
}
