//! Group commit of the read-modify-writes (RMWs) that wait for the same key.
//!
//! While an operation waits for a key's lock, compatible RMWs on the same key *join* it. Once the operation
//! holds the lock, it applies all RMWs of the group in order and commits the result as one row in one round
//! trip. A hot key therefore costs one commit and one message per event-loop iteration instead of one per
//! command, and the waiting RMWs need not acquire the lock one by one.

use gyre_storage::{KeyRef, Projection, Record, UnixMillis};

use super::RmwOp;
use crate::coordinator::Coordinator;
use crate::coordinator::context::Context;
use crate::coordinator::forward::Forwarder;
use crate::coordinator::operation::{Action, AnyOperation, Operation, Origin, Response};
use crate::coordinator::primary::Failover;
use crate::coordinator::replicas::Replicas;
use crate::coordinator::rmw_buf::RmwBuf;
use crate::coordinator::shell::{OpId, Shell};
use crate::message::Levels;
use crate::outcome::Outcome;
use crate::rmw::{self, Rmw, RmwEffect, RmwError, RmwReply};
use crate::time::Now;

/// The maximum number of RMWs in a group, excluding the first.
const JOINED_RMWS_MAX: usize = 1_023;
/// No more RMWs may join a group once the payloads of its joined RMWs total this many bytes.
const JOINED_BYTES_MAX: usize = 1 << 20;

/// The RMWs that have joined an operation. That operation's own RMW is called the *first* RMW of the group.
#[derive(Debug, Default)]
pub(super) struct Group {
    joined: Vec<JoinedRmw>,
    /// The total size of the payloads of the joined RMWs.
    joined_bytes: usize,
    /// The reply that each RMW of the group gets if the commit succeeds. The reply of the first RMW is
    /// followed by those of the joined RMWs, in order.
    replies: Vec<Result<RmwReply, RmwError>>,
}

#[derive(Debug)]
struct JoinedRmw {
    op: OpId,
    rmw: RmwBuf,
    forwarder: Option<Forwarder>,
}

/// The placeholder operation of an RMW that has joined a group. It only waits, because the group's first
/// operation executes the RMW and reports its outcome.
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
    pub(in crate::coordinator) fn execute_rmw(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        (origin, forwarder, failover): (Origin, Option<Forwarder>, Option<Failover>),
        key: KeyRef<'_>,
        (rmw, levels, replicas): (&Rmw<'_>, Levels, Replicas),
    ) {
        let key = key.with_projection(Projection::WholeIfReady);
        if let Some(&(_, first)) =
            self.env.joinable_groups.find(key.hash64(), |(hash, _)| *hash == key.hash64())
            && failover.is_none()
            && self.overload_error().is_none()
            && self.may_join(first, key, (rmw, levels, replicas))
        {
            let op = self.operations.next_id();
            let joined = JoinedOp { needed: replicas.quorum(levels.write).needed() };
            let deadline = self.env.timers.requests.start(now.mono, op);
            self.operations.insert(op, key, origin, deadline, AnyOperation::Joined(joined));
            if let Some(AnyOperation::Rmw(first)) = self.operations.operation(first) {
                first.group.joined_bytes += rmw.payload_len();
                first.group.joined.push(JoinedRmw { op, rmw: RmwBuf::of(rmw), forwarder });
            }
            return;
        }
        let operation = RmwOp::new_operation(rmw, levels, replicas, forwarder, failover);
        self.start_operation(shell, now, origin, key, operation);
    }

    /// Whether `rmw` may join the group of the operation `first`.
    fn may_join(
        &mut self,
        first: OpId,
        key: KeyRef<'_>,
        (rmw, levels, replicas): (&Rmw<'_>, Levels, Replicas),
    ) -> bool {
        // Two keys may have the same hash.
        let is_same_key = self.operations.get(first).is_some_and(|in_flight| in_flight.key.key() == key);
        let Some(AnyOperation::Rmw(first)) = self.operations.operation(first).filter(|_| is_same_key) else {
            return false;
        };
        let has_capacity =
            first.group.joined.len() < JOINED_RMWS_MAX && first.group.joined_bytes < JOINED_BYTES_MAX;
        let is_compatible = first.levels == levels && first.replicas == replicas && first.failover.is_none();
        has_capacity && is_compatible && first.rmw.as_rmw().may_be_followed_by(rmw)
    }
}

impl Group {
    pub(super) fn is_empty(&self) -> bool {
        self.joined.is_empty()
    }

    pub(super) fn forwarders(&self) -> impl Iterator<Item = Forwarder> {
        self.joined.iter().filter_map(|joined| joined.forwarder)
    }

    /// The IDs of all elements that `first` and the joined RMWs access; `None` if they need the whole record.
    pub(super) fn element_ids(&self, first: &RmwBuf) -> Option<Vec<u8>> {
        let rmws = std::iter::once(first).chain(self.joined.iter().map(|joined| &joined.rmw));
        let mut element_ids = Vec::new();
        for rmw in rmws {
            rmw.as_rmw().element_ids()?.into_iter().for_each(|element_id| element_id.put(&mut element_ids));
        }
        Some(element_ids)
    }

    /// Applies `first` and then the joined RMWs to `record`. Returns the combined row and the reply of the
    /// last RMW that succeeded, which for increments is the counter's final value.
    pub(super) fn apply(
        &mut self,
        first: &RmwBuf,
        record: &Record,
        now: UnixMillis,
        actor: u64,
    ) -> RmwEffect {
        let rmws = std::iter::once(first).chain(self.joined.iter().map(|joined| &joined.rmw));
        let rmws: Vec<Rmw<'_>> = rmws.map(RmwBuf::as_rmw).collect();
        let (row, replies) = rmw::apply_all(&rmws, record, now, actor);
        self.replies = replies;
        let last_reply = self.replies.iter().rev().find_map(|reply| reply.as_ref().ok());
        RmwEffect { row, reply: last_reply.cloned().unwrap_or(RmwReply::Nil), sibling_count_alert: None }
    }

    /// Derives the outcome of each RMW from the `outcome` of the whole group. Queues the outcomes of the
    /// joined RMWs to be reported, and returns the outcome of the first RMW.
    pub(super) fn distribute_outcome(&mut self, cx: &mut Context<'_>, outcome: &Outcome) -> Outcome {
        // For increments: if the counter value in `outcome` differs from the last value that was computed
        // here, because other nodes incremented the counter concurrently, add the difference to the reply of
        // every RMW in the group.
        let last_computed = self.replies.iter().rev().find_map(|reply| reply.as_ref().ok());
        let offset = match (outcome, last_computed) {
            (Outcome::RmwDone(RmwReply::Integer(sum)), Some(RmwReply::Integer(last_computed))) => {
                sum.wrapping_sub(*last_computed)
            }
            _ => 0,
        };
        let mut outcomes = std::mem::take(&mut self.replies).into_iter().map(|reply| match reply {
            _ if !matches!(outcome, Outcome::RmwDone(_)) => outcome.clone(),
            Ok(RmwReply::Integer(sum)) => Outcome::RmwDone(RmwReply::Integer(sum.wrapping_add(offset))),
            Ok(reply) => Outcome::RmwDone(reply),
            Err(error) => Outcome::Rejected(error),
        });
        let first = outcomes.next().unwrap_or_else(|| outcome.clone());
        for joined in std::mem::take(&mut self.joined) {
            cx.env.group_outcomes.push((joined.op, outcomes.next().unwrap_or_else(|| outcome.clone())));
        }
        first
    }
}
