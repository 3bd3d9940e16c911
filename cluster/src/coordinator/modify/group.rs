//! Group commit of the read-modify-writes (RMWs) that wait for the same key.
//!
//! While an operation waits for the lock, compatible RMWs on the same key *join* it. Once it holds the lock,
//! it applies them in order and commits the result as one row in one round. A hot key therefore costs one
//! commit and one message per event-loop iteration instead of per command, and the waiters need not acquire
//! the lock one by one.

use gyre_storage::{Extent, KeyRef, Record, UnixMillis};

use super::ModifyOp;
use crate::coordinator::Coordinator;
use crate::coordinator::context::Context;
use crate::coordinator::forward::Forwarder;
use crate::coordinator::kept::ModifyBuf;
use crate::coordinator::lead::Failover;
use crate::coordinator::operation::{Action, AnyOperation, Operation, Origin, Response};
use crate::coordinator::replicas::Replicas;
use crate::coordinator::shell::{OpId, Shell};
use crate::message::Levels;
use crate::modify::{self, Change, Modify, ModifyError, ModifyReply};
use crate::outcome::Outcome;
use crate::time::Now;

/// The maximum number of RMWs in a group, excluding the first.
const JOINED_MAX: usize = 1_023;
/// The total size of values at which a group accepts no more members.
const BYTES_MAX: usize = 1 << 20;

/// The RMWs that have joined an operation.
#[derive(Debug, Default)]
pub(super) struct Group {
    joined: Vec<Joined>,
    bytes: usize,
    /// Each member's reply if the commit succeeds, starting with that of the operation itself.
    replies: Vec<Result<ModifyReply, ModifyError>>,
}

#[derive(Debug)]
struct Joined {
    op: OpId,
    modify: ModifyBuf,
    forwarder: Option<Forwarder>,
}

/// An RMW that is executed by the operation that it joined.
#[derive(Debug)]
pub(crate) struct JoinedOp {
    needed: usize,
}

impl Operation for JoinedOp {
    fn on_response(&mut self, _: &mut Context<'_>, _: Response) -> Action {
        Action::Wait
    }

    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        Action::time_out(self.needed, 0)
    }
}

impl Coordinator {
    /// Executes `rmw` with this node as primary, alone or in a group.
    pub(in crate::coordinator) fn lead_here(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        (origin, forwarder, taken_over): (Origin, Option<Forwarder>, Option<Failover>),
        key: KeyRef<'_>,
        (modify, levels, replicas): (&Modify<'_>, Levels, Replicas),
    ) {
        let key = key.to(Extent::Ready);
        if let Some(&(_, first)) = self.env.waiting.find(key.hash64(), |(hash, _)| *hash == key.hash64())
            && taken_over.is_none()
            && self.overload().is_none()
            && self.may_join(first, key, (modify, levels, replicas))
        {
            let op = self.operations.next_id();
            let joined = JoinedOp { needed: replicas.quorum(levels.write).needed() };
            let deadline = self.env.timers.requests.begin(now.mono, op);
            self.operations.insert(op, key, origin, deadline, AnyOperation::Joined(joined));
            if let Some(AnyOperation::Modify(first)) = self.operations.operation(first) {
                first.group.bytes += modify.value_len();
                first.group.joined.push(Joined { op, modify: ModifyBuf::of(modify), forwarder });
            }
            return;
        }
        let operation = ModifyOp::boxed(modify, levels, replicas, forwarder, taken_over);
        self.begin(shell, now, origin, key, operation);
    }

    fn may_join(
        &mut self,
        first: OpId,
        key: KeyRef<'_>,
        (modify, levels, replicas): (&Modify<'_>, Levels, Replicas),
    ) -> bool {
        // Two keys may have the same hash.
        let is_of_key = self.operations.get(first).is_some_and(|in_flight| in_flight.key.key() == key);
        let Some(AnyOperation::Modify(first)) = self.operations.operation(first).filter(|_| is_of_key) else {
            return false;
        };
        let has_room = first.group.joined.len() < JOINED_MAX && first.group.bytes < BYTES_MAX;
        let is_alike = first.levels == levels && first.replicas == replicas && first.taken_over.is_none();
        has_room && is_alike && first.modify.modify().may_be_followed_by(modify)
    }
}

impl Group {
    pub(super) fn is_empty(&self) -> bool {
        self.joined.is_empty()
    }

    pub(super) fn forwarders(&self) -> impl Iterator<Item = Forwarder> {
        self.joined.iter().filter_map(|joined| joined.forwarder)
    }

    /// The IDs of all elements that `first` and the other members access; `None` if they need the whole key.
    pub(super) fn places(&self, first: &ModifyBuf) -> Option<Vec<u8>> {
        let changes = std::iter::once(first).chain(self.joined.iter().map(|joined| &joined.modify));
        let mut places = Vec::new();
        for change in changes {
            change.modify().places()?.into_iter().for_each(|place| place.put(&mut places));
        }
        Some(places)
    }

    /// Applies `first` and then the other members to `record`. The reply is the last successful one, which
    /// for increments is the final sum.
    pub(super) fn apply(
        &mut self,
        first: &ModifyBuf,
        record: &Record,
        now: UnixMillis,
        actor: u64,
    ) -> Change {
        let changes = std::iter::once(first).chain(self.joined.iter().map(|joined| &joined.modify));
        let changes: Vec<Modify<'_>> = changes.map(ModifyBuf::modify).collect();
        let (row, replies) = modify::apply_all(&changes, record, now, actor);
        self.replies = replies;
        let last = self.replies.iter().rev().find_map(|reply| reply.as_ref().ok());
        Change { row, reply: last.cloned().unwrap_or(ModifyReply::Nil), crowd: None }
    }

    /// Distributes the group's `outcome` to the joined members, and returns the outcome of the first member.
    pub(super) fn end(&mut self, cx: &mut Context<'_>, outcome: &Outcome) -> Outcome {
        // If other nodes increment concurrently, the sum differs from the expected one.
        let expected = self.replies.iter().rev().find_map(|reply| reply.as_ref().ok());
        let more = match (outcome, expected) {
            (Outcome::Modified(ModifyReply::Integer(sum)), Some(ModifyReply::Integer(expected))) => {
                sum.wrapping_sub(*expected)
            }
            _ => 0,
        };
        let mut outcomes = std::mem::take(&mut self.replies).into_iter().map(|reply| match reply {
            _ if !matches!(outcome, Outcome::Modified(_)) => outcome.clone(),
            Ok(ModifyReply::Integer(sum)) => Outcome::Modified(ModifyReply::Integer(sum.wrapping_add(more))),
            Ok(reply) => Outcome::Modified(reply),
            Err(refusal) => Outcome::Refused(refusal),
        });
        let first = outcomes.next().unwrap_or_else(|| outcome.clone());
        for joined in std::mem::take(&mut self.joined) {
            cx.env.ended.push((joined.op, outcomes.next().unwrap_or_else(|| outcome.clone())));
        }
        first
    }
}
