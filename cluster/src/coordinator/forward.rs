//! Read-modify-writes (RMWs) that this node has forwarded to their primary.
//!
//! If the primary rejects the request or becomes unresponsive ([`super::peers`]), another replica may act as
//! primary ([`super::primary`]). However, an increment that may have been applied is never sent to another
//! node. Instead, the client is told that the outcome is unknown. A forwarded RMW carries a deadline, because
//! it could otherwise be applied much later, when a paused primary resumes or a network partition heals. If
//! the link to the primary breaks, the RMWs in flight are not sent to another replica, because one of them
//! may have crashed the primary and would crash that replica too.

use std::time::Duration;

use gyre_storage::{Hlc, UnixMillis};

use super::Coordinator;
use super::context::{Context, CoordinatorState};
use super::operation::{Action, AnyOperation, Operation, Response, ResponseBody};
use super::primary::{Failover, PreviousAttempt};
use super::replicas::Replicas;
use super::rmw_buf::RmwBuf;
use super::shell::Shell;
use crate::level::Consistency;
use crate::message::{Levels, Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::receipt::Receipt;
use crate::rmw::Rmw;
use crate::time::Now;

/// The assumed network transfer rate. The deadline of an RMW is extended by the time that its value takes to
/// transfer at this rate.
const TRANSFER_BYTES_PER_MS: u64 = 1_000;

/// An RMW whose value is larger than this is not kept in memory after it is forwarded, so it cannot be
/// retried on another replica.
const RETAINED_BYTES_MAX: usize = 64 << 10;

/// The wall-clock time after which the primary must reject `rmw`, which is forwarded at `now`. It is the time
/// at which the forwarding node stops waiting, plus the maximum clock skew between members. With an earlier
/// deadline, a primary that is merely busy could reject a request that the forwarding node is still waiting
/// for.
pub(crate) fn deadline(env: &CoordinatorState, now: Now, rmw: &Rmw<'_>) -> UnixMillis {
    let timeout_ms = u64::try_from(env.timers.forwards.timeout.as_millis()).unwrap_or(u64::MAX);
    let transfer_ms = rmw.payload_len() as u64 / TRANSFER_BYTES_PER_MS;
    let wait_ms = timeout_ms.saturating_add(env.clock.skew_ms_max()).saturating_add(transfer_ms);
    UnixMillis(now.wall.0.saturating_add(wait_ms))
}

/// The node that forwarded an RMW to this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Forwarder {
    pub(crate) node: NodeId,
    /// The [time](deadline) after which the RMW must no longer be applied.
    pub(crate) deadline: UnixMillis,
    /// When the RMW was requested, according to the forwarder's clock.
    pub(crate) requested_at: Hlc,
    /// Whether the forwarder retries the RMW on another replica if this node becomes unresponsive.
    pub(crate) may_fail_over: bool,
}

/// The operation that waits for the result of an RMW that this node has forwarded to the key's primary.
#[derive(Debug)]
pub(crate) struct ForwardOp {
    primary: NodeId,
    replicas_needed: usize,
    /// When the RMW was requested.
    requested_at: Hlc,
    /// A copy of the RMW and its consistency levels, kept only if the RMW may be retried on another node.
    pub(crate) retained_rmw: Option<(RmwBuf, Levels)>,
    /// Whether the primary was informed that the RMW may fail over.
    pub(crate) may_fail_over: bool,
    /// Whether a previous primary may have applied the RMW.
    may_have_been_applied: bool,
    /// The write receipt in the primary's reply, which tells `WAIT` how many replicas have acknowledged the
    /// row.
    pub(crate) receipt: Option<Receipt>,
}

impl ForwardOp {
    /// Creates the operation that waits for the result of `rmw`, which is being forwarded to `primary`.
    /// If the RMW was first sent to another node, `previous_attempt` tells how that attempt ended.
    /// `replicas_needed` is the number of replicas that must store the RMW's row.
    pub(crate) fn new(
        primary: NodeId,
        replicas_needed: usize,
        requested_at: Hlc,
        (rmw, levels, replicas): (&Rmw<'_>, Levels, &Replicas),
        previous_attempt: PreviousAttempt,
    ) -> ForwardOp {
        let is_retained =
            previous_attempt == PreviousAttempt::None && rmw.payload_len() <= RETAINED_BYTES_MAX;
        let retained_rmw = is_retained.then(|| (RmwBuf::of(rmw), levels));
        let may_have_been_applied = matches!(previous_attempt, PreviousAttempt::Unresponsive(_));
        // After a failover, the new primary must be able to determine whether the RMW was applied. That
        // requires a compare-and-set, which is used only at QUORUM or above and while a majority of the
        // replicas is alive.
        let may_fail_over = retained_rmw.as_ref().is_some_and(|(rmw, _)| rmw.may_fail_over())
            && levels.read.min(levels.write) >= Consistency::LocalQuorum
            && replicas.has_live_majority();
        ForwardOp {
            primary,
            replicas_needed,
            requested_at,
            retained_rmw,
            may_fail_over,
            may_have_been_applied,
            receipt: None,
        }
    }

    /// Fails the operation after the current primary has rejected it for `reason`. If a previous primary may
    /// have applied the RMW, the outcome is unknown, so the client gets a timeout instead.
    fn fail(&self, reason: Reason) -> Action {
        if self.may_have_been_applied {
            Action::time_out(self.replicas_needed, 0)
        } else {
            Action::fail(failure_for_reason(reason, self.replicas_needed))
        }
    }

    /// Whether a small RMW has waited for its first primary for `stall_timeout`. The link's own timeout restarts
    /// whenever a delayed reply arrives, even if the requests in the other direction are still stalled.
    pub(super) fn is_overdue(&self, now: Now, stall_timeout: Duration) -> bool {
        let waited = Duration::from_millis(now.wall.0.saturating_sub(self.requested_at.millis()));
        self.retained_rmw.is_some() && waited >= stall_timeout
    }

    fn can_retry_elsewhere(&self) -> bool {
        self.may_fail_over && self.retained_rmw.is_some()
    }
}

impl Operation for ForwardOp {
    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        match response.body {
            _ if response.from != self.primary => Action::Wait,
            ResponseBody::RmwResult(Ok(reply), receipt) => {
                self.receipt = receipt;
                Action::Finish(Outcome::RmwDone(reply))
            }
            ResponseBody::RmwResult(Err(error), _) => Action::Finish(Outcome::Rejected(error)),
            ResponseBody::Failed(Reason::Declined) if self.retained_rmw.is_some() => {
                Action::Reroute(PreviousAttempt::Declined(self.primary))
            }
            ResponseBody::Failed(reason) => self.fail(reason),
            ResponseBody::PeerLost if self.can_retry_elsewhere() => {
                Action::Reroute(PreviousAttempt::Unresponsive(Failover {
                    former_primary: self.primary,
                    requested_at: self.requested_at,
                }))
            }
            ResponseBody::PeerLost => self.on_deadline(cx),
            _ => Action::Wait,
        }
    }

    /// Reports a timeout: the primary may have applied the RMW, and this node will never learn whether it
    /// did.
    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        Action::time_out(self.replicas_needed, 0)
    }
}

impl Coordinator {
    /// Whether clients must wait because this coordinator has too many forwarded RMWs in flight. All peers
    /// may forward to the same primary, so half of a primary's operation limit is divided equally among them.
    pub fn is_at_forwarding_limit(&self) -> bool {
        let peer_count = self.env.ring.members().len().saturating_sub(1);
        self.operations.forwarded_count() * peer_count * 2 >= self.env.config.operations_max
    }

    /// Called when the link to `peer` has broken. Prevents the RMWs that were forwarded to `peer` from being
    /// sent to another replica. If one of them has crashed the peer, it would crash the next replica too.
    pub(super) fn forbid_failover(&mut self, peer: NodeId) {
        for op in self.operations.ids() {
            if let Some(in_flight) = self.operations.get_mut(op)
                && let AnyOperation::Forward(forward) = &mut in_flight.operation
                && forward.primary == peer
            {
                forward.retained_rmw = None;
            }
        }
    }

    /// Called when `peer` closes the link gracefully. The peer guarantees that it has answered every request
    /// that it began to execute. Any forwarded RMWs that are still unanswered have therefore had no effect,
    /// and count as rejected.
    pub fn peer_closing(&mut self, shell: &mut dyn Shell, now: Now, peer: NodeId) {
        for op in self.operations.ids() {
            let is_forwarded_to_peer = self.operations.get(op).is_some_and(
                |in_flight| matches!(&in_flight.operation, AnyOperation::Forward(op) if op.primary == peer),
            );
            if is_forwarded_to_peer {
                let body = ResponseBody::Failed(Reason::Declined);
                let rejection = Response { from: peer, round: 0, body };
                self.drive(shell, now, op, |operation, cx| operation.on_response(cx, rejection));
            }
        }
    }
}

/// The primary's reply to the node that forwarded an RMW.
pub(crate) fn reply_message(
    request: RequestId,
    outcome: Outcome,
    receipt: Option<Receipt>,
) -> Message<'static> {
    let saturating_u8 = |count: usize| u8::try_from(count).unwrap_or(u8::MAX);
    let reason = match outcome {
        Outcome::RmwDone(reply) => return Message::RmwResult { request, receipt, result: Ok(reply) },
        Outcome::Rejected(error) => return Message::RmwResult { request, receipt, result: Err(error) },
        Outcome::Failed(Failure::Unavailable { needed, alive }) => {
            Reason::Unavailable { needed: saturating_u8(needed), alive: saturating_u8(alive) }
        }
        Outcome::Failed(Failure::DiskFull { needed, with_space }) => {
            Reason::DiskFull { needed: saturating_u8(needed), with_space: saturating_u8(with_space) }
        }
        Outcome::Failed(Failure::Timeout { needed, acked }) => {
            Reason::Timeout { needed: saturating_u8(needed), acked: saturating_u8(acked) }
        }
        Outcome::Failed(Failure::Overloaded) => Reason::Overloaded,
        Outcome::Failed(Failure::LargeCollection) => Reason::LargeCollection,
        Outcome::Failed(Failure::BlockedByIntent) => Reason::BlockedByIntent,
        // These failures are transient, and nothing was applied. `Declined` tells the forwarding node that
        // it may retry the RMW on another replica.
        Outcome::Failed(Failure::ClockUnverified | Failure::NoPrimary | Failure::TransactionAborted) => {
            Reason::Declined
        }
        unexpected_outcome => {
            unreachable!("unexpected outcome of a read-modify-write: {unexpected_outcome:?}")
        }
    };
    Message::Failed { request, reason }
}

/// Converts the primary's `reason` to the client's error. `needed` is the number of replicas that had to
/// store the row.
fn failure_for_reason(reason: Reason, needed: usize) -> Failure {
    match reason {
        Reason::Storage => Failure::Timeout { needed, acked: 0 },
        Reason::Overloaded => Failure::Overloaded,
        Reason::LargeCollection => Failure::LargeCollection,
        Reason::BlockedByIntent => Failure::BlockedByIntent,
        Reason::Declined | Reason::Busy => Failure::NoPrimary,
        Reason::Unavailable { needed, alive } => {
            Failure::Unavailable { needed: needed.into(), alive: alive.into() }
        }
        Reason::DiskFull { needed, with_space } => {
            Failure::DiskFull { needed: needed.into(), with_space: with_space.into() }
        }
        Reason::Timeout { needed, acked } => Failure::Timeout { needed: needed.into(), acked: acked.into() },
    }
}
