//! FLUSHDB and FLUSHALL: stores a *flush version* on every member, which deletes all older rows without
//! touching any key.
//!
//! 1. The coordinator reads the clock of every live member and advances its own past them, so that the flush
//!    version is later than every write acknowledged before the command.
//! 2. It sends the flush version to every live member. The flush succeeds once all but `replicas - needed`
//!    members have stored it, which guarantees the consistency level in every preference list. This node must
//!    be among them, because it serves the client's next command.
//!
//! The second phase starts only if the same number of clocks were read. Every write that was acknowledged at
//! that level then has a replica whose clock was read. Members that are down learn the flush version from the
//! topology document.

use gyre_storage::Version;

use super::Coordinator;
use super::context::Context;
use super::kept::NO_KEY;
use super::operation::{Action, AnyOperation, Content, Operation, Origin, Response};
use super::shell::{Shell, Tag, Ticket};
use crate::level::{Consistency, Level};
use crate::message::Message;
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::time::Now;
use crate::topology::Databases;

impl Coordinator {
    /// Deletes every key of `databases` by storing a flush version. Only members count toward the level,
    /// never fallbacks. Ends in [`Outcome::Written`].
    pub fn flush(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        databases: Databases,
        level: impl Into<Level>,
    ) {
        let level = level.into().consistency;
        let flush = FlushOp {
            databases,
            level,
            round: CLOCKS,
            needed: 0,
            members: Vec::new(),
            horizon: Version::ZERO,
            replicas: 0,
            is_finished: false,
        };
        self.begin(shell, now, Origin::admin(tag, level), NO_KEY, AnyOperation::Flush(Box::new(flush)));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MemberAnswer {
    Awaited,
    Done,
    Failed,
}

const CLOCKS: u8 = 1;
const HORIZON: u8 = 2;

#[derive(Debug)]
pub(crate) struct FlushOp {
    databases: Databases,
    level: Consistency,
    round: u8,
    needed: usize,
    members: Vec<(NodeId, MemberAnswer)>,
    horizon: Version,
    /// How many replicas each slot has.
    replicas: usize,
    /// The client has its reply, and the remaining acknowledgments are counted for `WAIT`.
    is_finished: bool,
}

impl FlushOp {
    /// How many replicas of every slot have the flush version, assuming that all members without it share a
    /// slot. `None` before it is sent.
    pub(crate) fn acknowledged(&self) -> Option<usize> {
        let missing = self.members.len() - self.count(MemberAnswer::Done);
        (self.round == HORIZON).then(|| self.replicas.saturating_sub(missing))
    }

    /// Advances as far as the replies allow.
    fn advance(&mut self, cx: &mut Context<'_>) -> Action {
        if self.round == CLOCKS {
            if self.count(MemberAnswer::Awaited) > 0 {
                return Action::Wait;
            }
            let alive = self.count(MemberAnswer::Done);
            if alive < self.needed {
                // A write versioned by an unread clock may have reached a quorum and be later than the flush
                // version.
                return Action::fail(Failure::Unavailable { needed: self.needed, alive });
            }
            self.send_horizon(cx);
        }
        let (done, awaited) = (self.count(MemberAnswer::Done), self.count(MemberAnswer::Awaited));
        let is_own =
            |(node, answer): &(NodeId, MemberAnswer)| cx.is_self(*node) && *answer == MemberAnswer::Awaited;
        if self.is_finished {
            self.linger(cx)
        } else if done >= self.needed && !self.members.iter().any(is_own) {
            self.is_finished = true;
            Action::Linger(Some(Outcome::Written(self.horizon)))
        } else if done + awaited < self.needed {
            Action::time_out(self.needed, done)
        } else {
            Action::Wait
        }
    }

    fn send_horizon(&mut self, cx: &mut Context<'_>) {
        self.round = HORIZON;
        // Reading a clock is fast, but storing a flush version may be slow.
        cx.deadline = cx.env.timers.scans.begin(cx.now.mono, cx.op);
        let (databases, version, request) = (self.databases, cx.env.stamp(cx.now), cx.op.request(HORIZON));
        self.horizon = version;
        for (node, answer) in &mut self.members {
            let is_sent = if cx.is_self(*node) {
                cx.shell.set_horizon(Ticket::Op(request), databases, version);
                true
            } else {
                cx.send(*node, &Message::Horizon { request, databases, version })
            };
            *answer = if is_sent { MemberAnswer::Awaited } else { MemberAnswer::Failed };
        }
    }

    fn count(&self, answer: MemberAnswer) -> usize {
        self.members.iter().filter(|(_, member)| *member == answer).count()
    }
}

impl Operation for FlushOp {
    /// Reads the clocks, unless too few members are alive.
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        if !cx.env.clock.is_settled() {
            return Action::fail(Failure::ClockUnsettled);
        }
        let ring = cx.env.ring.clone();
        let replicas = ring.replicas_per_slot();
        self.replicas = replicas;
        let spare = replicas.saturating_sub(self.level.needed(replicas));
        self.needed = ring.members().len().saturating_sub(spare).max(1);
        let alive = ring.members().iter().filter(|&&member| cx.env.is_alive(member)).count();
        if alive < self.needed {
            return Action::fail(Failure::Unavailable { needed: self.needed, alive });
        }
        cx.deadline = cx.env.timers.requests.begin(cx.now.mono, cx.op);
        let request = cx.op.request(CLOCKS);
        for &member in ring.members() {
            let answer = match cx.is_self(member) {
                true => MemberAnswer::Done,
                false if cx.send(member, &Message::ClockRead { request }) => MemberAnswer::Awaited,
                false => MemberAnswer::Failed,
            };
            self.members.push((member, answer));
        }
        self.advance(cx)
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        let member = self.members.iter_mut().find(|(member, _)| *member == response.from);
        if let Some((_, answer @ MemberAnswer::Awaited)) = member.filter(|_| response.is_of(self.round)) {
            let is_done = matches!(response.content, Content::Clock | Content::Applied);
            *answer = if is_done { MemberAnswer::Done } else { MemberAnswer::Failed };
        }
        self.advance(cx)
    }

    fn linger(&mut self, _: &mut Context<'_>) -> Action {
        if self.count(MemberAnswer::Awaited) == 0 { Action::Forget } else { Action::Wait }
    }

    /// Handles the timeout of a phase. If enough clocks were read, the missing ones must not block the flush:
    /// those nodes are stuck, and the writes that they have versioned meanwhile count as concurrent with it.
    fn on_deadline(&mut self, cx: &mut Context<'_>) -> Action {
        if self.is_finished {
            return Action::Forget;
        }
        if self.round == HORIZON {
            return Action::time_out(self.needed, self.count(MemberAnswer::Done));
        }
        for (_, answer) in self.members.iter_mut().filter(|(_, answer)| *answer == MemberAnswer::Awaited) {
            *answer = MemberAnswer::Failed;
        }
        self.advance(cx)
    }
}
