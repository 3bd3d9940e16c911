//! How a read-modify-write (RMW) persists, withdraws and closes the primary's
//! [vote](crate::coordinator::cas_vote) for its row.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{RmwOp, RmwPhase};
use crate::coordinator::cas_vote::InDoubtVote;
use crate::coordinator::context::Context;
use crate::coordinator::operation::{Action, ResponseBody};
use crate::coordinator::shell::CompletionTag;
use crate::coordinator::write::WriteRound;
use crate::message::Reason;
use crate::outcome::Failure;

/// The progress of the log writes that persist or withdraw a vote.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogWrites {
    /// How many results the store has yet to report.
    pub(super) pending_count: u32,
    failure: Option<Reason>,
}

impl LogWrites {
    pub(super) fn on_result(&mut self, result: &ResponseBody) {
        self.pending_count -= 1;
        if let ResponseBody::Failed(reason) = *result {
            self.failure = Some(reason);
        }
    }
}

impl RmwOp {
    /// Writes the vote for the current CAS to the log.
    pub(super) fn persist_vote(&mut self, cx: &mut Context<'_>) -> Action {
        self.round = self.round.wrapping_add(1);
        let proposal = self.cas.as_ref().expect("the row has been computed").proposal(cx.key);
        let completion = CompletionTag::Op(cx.op.request(self.round));
        cx.env.delete_obsolete_log_entries(cx.shell);
        let vote = proposal.log(cx.shell, completion, &mut cx.env.vote_buffer);
        self.log_writes = LogWrites { pending_count: vote.chunk_count, failure: None };
        (self.phase, self.vote) = (RmwPhase::PersistingVote, Some(vote));
        Action::Wait
    }

    pub(super) fn on_vote_persisted(&mut self, cx: &mut Context<'_>) -> Action {
        let needed = self.write_quorum().needed();
        match self.log_writes.failure {
            None if !self.has_forwarder_timed_out(cx) => self.propose(cx),
            Some(Reason::DiskFull { .. }) => Action::fail(Failure::DiskFull { needed, with_space: 0 }),
            // The vote may be on disk, so a recovery after a restart may still propose the row.
            _ => Action::time_out(needed, 0),
        }
    }

    /// Deletes the vote for a row that all acceptors have rejected. The RMW must not continue before the
    /// deletion is durable, or a recovery could apply the row after the client was told otherwise.
    pub(super) fn withdraw_vote(&mut self, cx: &mut Context<'_>, is_blocked: bool) -> Action {
        let Some(vote) = self.vote else { return self.on_rejected(cx, is_blocked) };
        self.round = self.round.wrapping_add(1);
        for key in vote.log_keys() {
            cx.shell.set_log_entry(CompletionTag::Op(cx.op.request(self.round)), &key, None);
        }
        self.log_writes = LogWrites { pending_count: vote.chunk_count, failure: None };
        (self.phase, self.write_round) = (RmwPhase::WithdrawingVote { is_blocked }, None);
        self.unlock(cx);
        Action::Wait
    }

    pub(super) fn on_vote_withdrawn(&mut self, cx: &mut Context<'_>, is_blocked: bool) -> Action {
        if self.log_writes.failure.is_some() {
            return Action::time_out(self.write_quorum().needed(), 0);
        }
        self.vote = None;
        self.on_rejected(cx, is_blocked)
    }

    /// Ends the operation's responsibility for its vote. If other replicas may have the row although this node
    /// does not, the vote is in doubt: it is then added to the transaction table, and returned.
    pub(super) fn close_vote(&mut self, cx: &mut Context<'_>) -> Option<Arc<InDoubtVote>> {
        let id = self.vote.take()?;
        if self.write_round.as_ref().is_none_or(WriteRound::is_stored_locally) {
            cx.env.delete_log_entries_soon(cx.now.mono, id.log_keys());
            return None;
        }
        assert!(self.is_locked, "the lock protects the key until the vote is in the table");
        let proposal = self.cas.as_ref().expect("a vote belongs to a CAS").proposal(cx.key);
        let vote = Arc::new(InDoubtVote::new(id, proposal));
        cx.env.config.transactions.insert_vote(Arc::clone(&vote));
        cx.env.schedule_recovery_check(cx.now.mono);
        cx.env.transaction_state.expedite_check(cx.now.mono);
        Some(vote)
    }

    /// Waits for the recovery of the vote. Releases the lock, because the recovery may wait for a transaction
    /// that needs it.
    pub(super) fn await_recovery(&mut self, cx: &mut Context<'_>) -> Action {
        let vote = self.close_vote(cx).expect("an undecided row is not stored locally");
        self.record_unknown_outcome(cx);
        self.unlock(cx);
        (self.phase, self.write_round) = (RmwPhase::AwaitingRecovery(Arc::clone(&vote)), None);
        self.poll_recovery(cx, &vote)
    }

    /// If the recovery has committed the row, replicates it at the client's write level.
    pub(super) fn poll_recovery(&mut self, cx: &mut Context<'_>, vote: &InDoubtVote) -> Action {
        if is_recovery_expected(cx) == Some(true) {
            cx.poll_soon();
            return Action::Wait;
        }
        if !vote.is_committed.load(Ordering::SeqCst) || vote.has_old_ring_acceptor.load(Ordering::SeqCst) {
            return Action::time_out(self.write_quorum().needed(), 0);
        }
        self.round = self.round.wrapping_add(1);
        let mut write = WriteRound::new(self.replicas, self.write_quorum(), self.round, self.version);
        let cas = self.cas.take().expect("a vote belongs to a CAS");
        cas.send_decided_row(cx, &mut write, u16::MAX);
        (self.phase, self.write_round) = (RmwPhase::Writing(cas.reply), Some(write));
        self.advance(cx)
    }

    /// Makes the RMW wait or fail if the vote of an earlier RMW of the key is in doubt.
    pub(super) fn wait_for_earlier_vote(&mut self, cx: &mut Context<'_>) -> Option<Action> {
        self.acceptors?;
        Some(if is_recovery_expected(cx)? {
            self.retry_soon(cx)
        } else {
            Action::fail(Failure::BlockedByIntent)
        })
    }
}

/// Whether the key's in-doubt vote is likely to be recovered soon; `None` if the key has no such vote.
fn is_recovery_expected(cx: &Context<'_>) -> Option<bool> {
    let reason = cx.env.config.transactions.vote_conflict(cx.key.hash64(), cx.now.mono)?;
    let replicas = cx.env.replicas_of_slot(cx.key.slot()).with_disk_full_owners();
    Some(reason == Reason::Busy && replicas.has_live_majority())
}
