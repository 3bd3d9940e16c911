//! Dispatches responses and timer events to the current phase of a read-modify-write.

use super::{ModifyOp, ModifyPhase};
use crate::coordinator::context::Context;
use crate::coordinator::operation::{Action, Content, Operation, Response};
use crate::coordinator::write::WriteRound;
use crate::message::{Message, Reason, RequestId};

impl Operation for ModifyOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        let quorum = self.replicas.quorum(self.levels.read.max(self.levels.write));
        let premature = || cx.env.premature_fallback(&self.replicas, self.levels, cx.now.mono);
        let refusal = cx.env.refusal(&self.replicas, quorum);
        if let Some(failure) = refusal.or_else(|| premature().filter(|_| self.modify.is_proposed())) {
            return self.conclude(cx, Action::fail(failure));
        }
        cx.deadline = cx.env.timers.requests.begin(cx.now.mono, cx.op);
        self.fresh_at = cx.now.mono;
        let action = self.lock(cx);
        self.conclude(cx, action)
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        if let Some(write) = &mut self.written {
            write.on_response(&response);
            if let Some(proposal) = &mut self.proposal {
                proposal.on_response(cx, write, &response);
            }
        }
        if let Content::Held(held) = response.content
            && response.round != self.round
        {
            // The operation has moved on without this replica, so abort its prepared row.
            cx.send(response.from, &Message::Settle { request: RequestId::NONE, held, is_decided: false });
        }
        let is_own = response.round == self.round && cx.is_self(response.from);
        let action = match (&mut self.phase, response.content) {
            (ModifyPhase::Lingering { .. }, _) => return self.linger(cx),
            (ModifyPhase::Queueing, Content::Locked) => self.reached_front(cx),
            (ModifyPhase::Locking, Content::Locked) => self.locked(cx),
            (ModifyPhase::Recalling, Content::Found(record) | Content::Versions(record)) if is_own => {
                self.recalled(cx, record)
            }
            (ModifyPhase::Recalling, Content::Refused(Reason::Large)) if is_own => self.narrow(cx),
            (ModifyPhase::Recalling, Content::Refused(_)) if is_own => self.abstain(cx),
            (ModifyPhase::Reading(read) | ModifyPhase::Resolving(read), content) => {
                read.receive(cx, Response { content, ..response });
                self.advance(cx)
            }
            _ => self.advance(cx),
        };
        self.conclude(cx, action)
    }

    fn narrowed(&mut self, cx: &mut Context<'_>) -> Action {
        let action = if self.is_locked { self.locked(cx) } else { self.lock(cx) };
        self.conclude(cx, action)
    }

    fn on_slow(&mut self, cx: &mut Context<'_>) -> Action {
        let (ModifyPhase::Reading(read) | ModifyPhase::Resolving(read)) = &mut self.phase else {
            return Action::Wait;
        };
        read.ask_more(cx);
        let action = self.advance(cx);
        self.conclude(cx, action)
    }

    fn on_deadline(&mut self, cx: &mut Context<'_>) -> Action {
        let read = match &mut self.phase {
            ModifyPhase::Lingering { is_overdue } => {
                *is_overdue = true;
                return self.linger(cx);
            }
            ModifyPhase::Reading(read) => Some(&**read),
            _ => None,
        };
        let action = match (read, &self.written) {
            (Some(read), _) => Action::fail(read.timeout()),
            (None, Some(write)) => write.give_up(),
            (None, None) => Action::time_out(self.write_quorum().needed(), 0),
        };
        self.conclude(cx, action)
    }

    fn linger(&mut self, cx: &mut Context<'_>) -> Action {
        if self.is_storing() {
            return Action::Wait;
        }
        // Lock waiters need not wait for the acknowledgments.
        self.release(cx);
        let is_overdue = matches!(self.phase, ModifyPhase::Lingering { is_overdue: true });
        let is_settled = self.written.as_ref().is_none_or(WriteRound::is_settled);
        if is_overdue || is_settled { Action::Forget } else { Action::Wait }
    }

    fn clean_up(&mut self, cx: &mut Context<'_>) {
        self.drop_proposal(cx);
        if let Some(write) = &self.written {
            write.leave_hints(cx);
        }
        self.stop_waiting(cx);
        self.release(cx);
    }
}
