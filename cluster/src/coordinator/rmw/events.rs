//! Dispatches responses and timer events to the current phase of a read-modify-write.

use std::sync::Arc;

use super::{RmwOp, RmwPhase};
use crate::coordinator::cas_replica::abort_prepared_row;
use crate::coordinator::context::Context;
use crate::coordinator::operation::{Action, Operation, Response, ResponseBody};
use crate::coordinator::write::WriteRound;
use crate::message::Reason;

impl Operation for RmwOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        let quorum = self.replicas.quorum(self.levels.read.max(self.levels.write));
        let fallback_error = || cx.env.premature_fallback_error(&self.replicas, self.levels, cx.now.mono);
        let error = cx.env.admission_error(&self.replicas, quorum);
        if let Some(failure) = error.or_else(|| fallback_error().filter(|_| self.rmw.uses_cas())) {
            return self.finalize(cx, Action::fail(failure));
        }
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        (self.started_at, self.read_started_at) = (cx.now.mono, cx.now.mono);
        let preference_list = cx.env.global_ring.replicas(cx.key.slot());
        let index = preference_list.iter().take_while(|&&replica| !cx.is_self(replica)).count();
        self.primary_index = u8::try_from(index).expect("a preference list is short");
        let action = self.lock(cx);
        self.finalize(cx, action)
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        if let Some(write) = &mut self.write_round {
            write.on_response(&response);
            if let Some(cas) = &mut self.cas {
                cas.on_response(cx, write, &response);
            }
        }
        if let ResponseBody::CasPrepared(prepared_id) = response.body
            && response.round != self.round
        {
            // The reply carries an earlier round number, so the replica has prepared the row of an attempt
            // that has already ended. Tell the replica to discard that row.
            abort_prepared_row(cx.shell, response.from, prepared_id);
        }
        let is_current_local_reply = response.round == self.round && cx.is_self(response.from);
        if is_current_local_reply && self.log_writes.pending_count > 0 {
            self.log_writes.on_result(&response.body);
        }
        let action = match (&mut self.phase, response.body) {
            (RmwPhase::Background { .. }, _) => return self.advance_background(cx),
            (RmwPhase::InIncrementQueue, ResponseBody::Locked) => self.on_queue_head_reached(cx),
            (RmwPhase::Locking, ResponseBody::Locked) => self.on_locked(cx),
            (RmwPhase::ReadingLocal, ResponseBody::Found(record) | ResponseBody::Versions(record))
                if is_current_local_reply =>
            {
                self.on_local_record(cx, record)
            }
            (RmwPhase::ReadingLocal, ResponseBody::Failed(Reason::LargeCollection))
                if is_current_local_reply =>
            {
                self.change_projection(cx)
            }
            (RmwPhase::ReadingLocal, ResponseBody::Failed(_)) if is_current_local_reply => self.abstain(cx),
            (RmwPhase::ReadingQuorum(read), body) => {
                read.receive(cx, Response { body, ..response });
                self.advance(cx)
            }
            _ => self.advance(cx),
        };
        self.finalize(cx, action)
    }

    fn on_projection_changed(&mut self, cx: &mut Context<'_>) -> Action {
        let action = if self.is_locked { self.on_locked(cx) } else { self.lock(cx) };
        self.finalize(cx, action)
    }

    fn on_timer(&mut self, cx: &mut Context<'_>) -> Action {
        let action = match &mut self.phase {
            RmwPhase::Yielding => self.lock(cx),
            RmwPhase::AwaitingRecovery(vote) => {
                let vote = Arc::clone(vote);
                self.poll_recovery(cx, &vote)
            }
            RmwPhase::ReadingQuorum(read) => {
                read.hedge(cx);
                self.advance(cx)
            }
            _ => Action::Wait,
        };
        self.finalize(cx, action)
    }

    fn on_deadline(&mut self, cx: &mut Context<'_>) -> Action {
        let read = match &mut self.phase {
            RmwPhase::Background { skips_acks } => {
                *skips_acks = true;
                return self.advance_background(cx);
            }
            RmwPhase::ReadingQuorum(read) => Some(&**read),
            _ => None,
        };
        let action = match (read, &self.write_round) {
            (Some(read), _) => Action::fail(read.final_failure()),
            (None, Some(write)) => write.failure_action(),
            (None, None) => Action::time_out(self.write_quorum().needed(), 0),
        };
        self.finalize(cx, action)
    }

    fn advance_background(&mut self, cx: &mut Context<'_>) -> Action {
        if self.is_storing_locally() {
            return Action::Wait;
        }
        // The local store has finished writing the row, so release the lock without waiting for the other
        // replicas' acknowledgments.
        self.close_vote(cx);
        self.release(cx);
        let skips_acks = matches!(self.phase, RmwPhase::Background { skips_acks: true });
        let has_all_replies = self.write_round.as_ref().is_none_or(WriteRound::has_all_replies);
        if skips_acks || has_all_replies { Action::Remove } else { Action::Wait }
    }

    fn clean_up(&mut self, cx: &mut Context<'_>) {
        self.close_vote(cx);
        self.end_cas(cx);
        if let Some(write) = &self.write_round {
            write.store_missing_hints(cx);
        }
        self.close_group(cx);
        self.release(cx);
    }
}
