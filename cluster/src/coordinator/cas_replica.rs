//! The replica's side of the compare-and-set (CAS) that commits a read-modify-write (RMW). A replica
//! *accepts* the primary's row if its own record of the key has the digest that the primary expects.
//!
//! The key stays locked from the comparison until the row is committed. If the primary needs more than one
//! other replica to accept the row, the CAS has two phases: this replica *prepares* the row (keeps it in
//! memory, with the key locked), and stores it when the primary sends the decision to commit.
//!
//! A prepared row blocks every other writer of its key, so it must not wait for its deadline. The primary
//! answers every prepared row with a decision, even if it considers this replica down. The replica drops the
//! row as soon as that decision can no longer arrive: when the primary is unresponsive, or its link has closed.

use bytes::Bytes;
use gyre_storage::{Body, Cell, Hlc, KeyRef, Record, Row, StringEncoding, UnixMillis, Version};

use super::Coordinator;
use super::cas_vote::Proposal;
use super::context::Context;
use super::expiry::fence_version;
use super::locks::{LockRequest, LockResult, WaitPolicy};
use super::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use super::shell::{CompletionTag, LinkId, OpId, ReadMode, Shell};
use crate::level::{Consistency, QuorumMode};
use crate::message::{CasMode, Message, Reason, RequestId};
use crate::node::NodeId;
use crate::time::Now;

/// Each request ID contains a *round* number, which identifies a step of the operation (see
/// [`OpId::request`]). This is the round of the local read.
const READ_ROUND: u8 = 1;
/// The round of the local write.
const STORE_ROUND: u8 = 2;
/// How many committed rows a worker remembers in order to recognize duplicate decisions.
const COMMITTED_PREPARES_MAX: usize = 256;

impl Coordinator {
    /// Handles a CAS request that `primary` sent over `link`. If the local record matches `condition`, stores
    /// `row`, or only prepares it, depending on the request's mode.
    pub(super) fn serve_cas(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        primary: NodeId,
        (link, request): (LinkId, RequestId),
        mut condition: CasCondition,
        row: &Row<'_>,
    ) {
        let is_two_phase = condition.mode == CasMode::Prepare;
        // A primary that resends a CAS has already released its own lock on the key, so waiting for the lock
        // here cannot cause a deadlock.
        let wait_policy = if matches!(condition.mode, CasMode::Repeat { .. }) {
            WaitPolicy::BehindAny
        } else {
            WaitPolicy::BehindLowerPriority
        };
        let lock_request = LockRequest::for_rmw(primary, condition.primary_index, wait_policy);
        let (op, key_hash) = (self.operations.next_id(), row.key.hash64());
        let lock_result = if self.overload_error().is_some() {
            LockResult::Rejected
        } else {
            shell.lock(key_hash, op, lock_request)
        };
        let cx = &mut Context::new(&mut self.env, shell, now, op, row.key);
        let comparison = match lock_result {
            LockResult::Acquired => condition.check(cx, link),
            LockResult::Queued => Comparison::Pending,
            LockResult::Rejected => Comparison::Conflict,
        };
        match comparison {
            // Fast path: in the common case the row is stored at once, without creating a `CasReplicaOp`.
            Comparison::Match if !is_two_phase => {
                return shell.apply(CompletionTag::CasAccepted { link, request, key_hash }, row);
            }
            Comparison::Match => {
                shell.respond(link, &Message::CasPrepared { request, prepared_id: op.request(0) });
            }
            Comparison::Pending => {}
            Comparison::AlreadyStored
            | Comparison::Obsolete
            | Comparison::Conflict
            | Comparison::BlockedByIntent => {
                if lock_result == LockResult::Acquired {
                    shell.unlock(key_hash);
                }
                return shell.respond(link, &reply_without_write(request, comparison));
            }
        }
        let value = match row.body {
            Body::Value(value) => OwnedBody::String(shell.retain_value(value), None),
            Body::ValueWithEncoding(encoding, value) => {
                OwnedBody::String(shell.retain_value(value), Some(encoding))
            }
            Body::Tombstone => OwnedBody::TombstoneOrCounter(Body::Tombstone),
            Body::Counter { base, sum } => OwnedBody::TombstoneOrCounter(Body::Counter { base, sum }),
            Body::Siblings { base, set: sibling_set } => {
                OwnedBody::Siblings(base, shell.retain_value(sibling_set))
            }
        };
        let cas = CasReplicaOp {
            primary,
            link,
            request,
            condition,
            cell: row.cell,
            expiry: row.expiry,
            value,
            phase: if comparison == Comparison::Match { Phase::Prepared } else { Phase::Comparing },
            is_locked: lock_result == LockResult::Acquired,
        };
        let deadline = self.env.timers.requests.start(now.mono, op);
        let origin = Origin::Peer { link, request };
        self.operations.insert(op, row.key, origin, deadline, AnyOperation::CasReplica(Box::new(cas)));
    }

    /// Commits or aborts the prepared row `prepared_id`, as `primary` has decided.
    pub(super) fn serve_cas_decision(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        primary: NodeId,
        (link, request): (LinkId, RequestId),
        prepared_id: RequestId,
        is_commit: bool,
    ) {
        let op = OpId::of_request(prepared_id).0;
        let phase = self.operations.get(op).and_then(|in_flight| match &in_flight.operation {
            AnyOperation::CasReplica(cas) if cas.link == link => Some(cas.phase),
            _ => None,
        });
        match phase {
            Some(Phase::Prepared) => {
                if is_commit {
                    self.env.committed_prepares.truncate(COMMITTED_PREPARES_MAX - 1);
                    self.env.committed_prepares.push_front(prepared_id);
                }
                let decision = Response {
                    from: primary,
                    round: 0,
                    body: ResponseBody::CasDecision { request, is_commit },
                };
                self.drive(shell, now, op, |operation, cx| operation.on_response(cx, decision));
            }
            // This decision is a duplicate. The reply to the original decision is sent once the row is
            // stored.
            Some(Phase::Storing) => {}
            // The row is stored, and the original decision was acknowledged. A conflict in reply to the
            // duplicate could overtake that acknowledgment, and make the outcome unknown.
            None if self.env.committed_prepares.contains(&prepared_id) => {}
            // The row can no longer be committed: this node has dropped it, for example after a timeout, and
            // may have accepted another row since. As after any other conflict, the primary does not count
            // this node toward the majority, and sends it the row as an ordinary write.
            _ if is_commit && request != RequestId::NONE => {
                shell.respond(link, &Message::Conflict { request });
            }
            _ => {}
        }
    }

    /// Abandons the two-phase CAS requests that arrived over `link`, which can no longer deliver their decisions.
    pub(super) fn abandon_prepared_rows(&mut self, shell: &mut dyn Shell, now: Now, link: LinkId) {
        for op in self.operations.ids() {
            if let Some(AnyOperation::CasReplica(cas)) = self.operations.operation(op)
                && cas.link == link
                && cas.condition.mode == CasMode::Prepare
            {
                let peer_lost = Response { from: cas.primary, round: 0, body: ResponseBody::PeerLost };
                self.drive(shell, now, op, |operation, cx| operation.on_response(cx, peer_lost));
            }
        }
    }
}

/// Tells `acceptor` to drop the row that it has prepared as `prepared_id`. Unlike a request, this message is
/// also sent to a peer that counts as down, which would otherwise keep the key locked after it has resumed.
pub(super) fn abort_prepared_row(shell: &mut dyn Shell, acceptor: NodeId, prepared_id: RequestId) {
    shell.send(acceptor, &Message::CasDecision { request: RequestId::NONE, prepared_id, is_commit: false });
}

/// Serves a [`Message::CancelCas`], and returns the reply.
pub(super) fn serve_cas_cancellation(
    shell: &mut dyn Shell,
    request: RequestId,
    key: KeyRef<'_>,
    ballot: Version,
) -> Message<'static> {
    shell.record_unknown_outcome(key, ballot);
    // The holder of the lock may have accepted the row already, and not have committed it yet.
    let lock_request = LockRequest { rank: ballot, wait_policy: WaitPolicy::Never };
    if shell.lock(key.hash64(), OpId::default(), lock_request) != LockResult::Acquired {
        return Message::Conflict { request };
    }
    shell.unlock(key.hash64());
    Message::Applied { request }
}

/// The result of checking the preconditions of a CAS request against the key's local state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    /// The record has the expected digest.
    Match,
    /// The record already contains the row: the request is a duplicate.
    AlreadyStored,
    /// The proposal is a repeated one, and the key has been written since the row was computed. The digest
    /// does not show this if the later writes have added an element and removed it again.
    Obsolete,
    /// The row cannot be accepted, for example because the record has a different digest.
    Conflict,
    /// This node has prepared a transaction on the key, and cannot currently learn its outcome.
    BlockedByIntent,
    /// The result is not known yet: the comparison waits for the lock or for a disk read.
    Pending,
}

/// The preconditions of a CAS request.
#[derive(Clone, Copy, Debug)]
pub(super) struct CasCondition {
    /// The version of the proposed row.
    version: Version,
    /// When the RMW was requested. When an RMW fails over, its request time becomes a fence: replicas reject
    /// the old primary's RMWs with the same or an earlier request time.
    requested_at: Hlc,
    /// The expected digest: that of the record from which the primary computed the row.
    expected_digest: u64,
    mode: CasMode,
    primary_index: u8,
    quorum_mode: QuorumMode,
    /// Whether the row is newer than every RMW of the key that this node has abandoned without knowing its
    /// outcome (an [in-doubt](Shell::record_unknown_outcome) RMW). If the row is not newer, the CAS fails and the
    /// primary retries with a later version.
    is_newer_than_in_doubt_rmws: bool,
}

impl CasCondition {
    pub(super) fn new(proposal: Proposal<'_>, mode: CasMode) -> CasCondition {
        let Proposal { row, requested_at, expected_digest, primary_index, quorum_mode } = proposal;
        CasCondition {
            version: row.version,
            mode,
            requested_at,
            expected_digest,
            primary_index,
            quorum_mode,
            is_newer_than_in_doubt_rmws: false,
        }
    }

    /// Checks the preconditions of the request that arrived over `link`: that the RMW has not been fenced by
    /// a failover, that no transaction blocks the key, and that the local record has the expected digest.
    fn check(&mut self, cx: &mut Context<'_>, link: LinkId) -> Comparison {
        let (key_hash, requested_at) = (cx.key.hash64(), self.requested_at);
        let (ballot, is_fenced) = match self.mode {
            // A restart fences all earlier requests. That must not prevent the recovery of those that have
            // not failed over.
            CasMode::Repeat { ballot } => (ballot, cx.shell.has_recorded_failover(key_hash, requested_at)),
            _ => (self.version.hlc, cx.shell.is_fenced_by_failover(key_hash, requested_at)),
        };
        if is_fenced {
            // This RMW has failed over to a new primary, but the sender (the former primary) does not know
            // that. Tell the sender, which would otherwise keep retrying.
            cx.shell.respond(link, &Message::Failover { key_hash, requested_at });
            return Comparison::Conflict;
        }
        if let Some(reason) =
            cx.env.config.transactions.conflict(key_hash, true, self.quorum_mode, cx.now.mono)
        {
            return if reason == Reason::BlockedByIntent {
                Comparison::BlockedByIntent
            } else {
                Comparison::Conflict
            };
        }
        self.is_newer_than_in_doubt_rmws =
            cx.shell.begin_rmw(cx.key, Version { hlc: ballot, ..self.version });
        cx.read_local(READ_ROUND, ReadMode::Versions, Consistency::One)
            .map_or(Comparison::Pending, |record| self.compare(cx, &record))
    }

    /// Whether the row was computed before the key expired, and that expiry is [final](super::expiry). A repeated
    /// proposal is exempt, because another replica may have accepted the row in time.
    fn is_from_before_expiry(self, cx: &Context<'_>, record: &Record) -> bool {
        // The tombstone that the expiry sweeper writes keeps the expiry of the value.
        let swept_expiry = || record.register().filter(|register| register.value.is_none())?.expiry;
        !matches!(self.mode, CasMode::Repeat { .. })
            && record.expired_at(cx.now.wall).or_else(swept_expiry).is_some_and(|expiry| {
                cx.env.expiry_clock(cx.now).is_final(expiry) && self.version < fence_version(expiry)
            })
    }

    fn compare(self, cx: &Context<'_>, record: &Record) -> Comparison {
        match () {
            () if record.newest_version() == self.version => Comparison::AlreadyStored,
            () if matches!(self.mode, CasMode::Repeat { .. })
                && record.newest_effective_version() > self.version =>
            {
                Comparison::Obsolete
            }
            () if self.is_from_before_expiry(cx, record) => Comparison::Conflict,
            () if self.is_newer_than_in_doubt_rmws && record.digest() == self.expected_digest => {
                Comparison::Match
            }
            () => Comparison::Conflict,
        }
    }
}

/// The reply after the store has committed or rejected the row.
pub(super) fn reply_after_write(request: RequestId, body: &ResponseBody) -> Message<'static> {
    match *body {
        ResponseBody::Failed(reason) => Message::Failed { request, reason },
        _ => Message::Applied { request },
    }
}

/// The reply if the row is not written, because the comparison has failed or the row is already stored.
fn reply_without_write(request: RequestId, comparison: Comparison) -> Message<'static> {
    match comparison {
        Comparison::AlreadyStored => Message::Applied { request },
        Comparison::Obsolete => Message::Superseded { request, by_rmw: true },
        Comparison::BlockedByIntent => Message::Failed { request, reason: Reason::BlockedByIntent },
        _ => Message::Conflict { request },
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Comparing,
    /// Prepared, and waiting for the primary's decision.
    Prepared,
    Storing,
}

/// A row body that owns its data, so that it can be kept after the buffer of the received message is reused.
#[derive(Debug)]
enum OwnedBody {
    String(Bytes, Option<StringEncoding>),
    Siblings(Version, Bytes),
    /// Tombstones and counters do not borrow from the message, so nothing needs to be copied.
    TombstoneOrCounter(Body<'static>),
}

/// A CAS request that this replica cannot complete at once, because it must wait for the key's lock, a disk
/// read or the primary's decision.
#[derive(Debug)]
pub(crate) struct CasReplicaOp {
    primary: NodeId,
    link: LinkId,
    request: RequestId,
    condition: CasCondition,
    cell: Cell,
    expiry: Option<UnixMillis>,
    value: OwnedBody,
    phase: Phase,
    is_locked: bool,
}

impl CasReplicaOp {
    fn on_compared(&mut self, cx: &mut Context<'_>, comparison: Comparison) -> Action {
        match comparison {
            Comparison::Pending => Action::Wait,
            Comparison::AlreadyStored
            | Comparison::Obsolete
            | Comparison::Conflict
            | Comparison::BlockedByIntent => {
                self.reply_and_remove(cx, &reply_without_write(self.request, comparison))
            }
            Comparison::Match if self.condition.mode != CasMode::Prepare => self.store(cx),
            Comparison::Match => {
                self.phase = Phase::Prepared;
                cx.shell.respond(
                    self.link,
                    &Message::CasPrepared { request: self.request, prepared_id: cx.op.request(0) },
                );
                Action::Wait
            }
        }
    }

    fn store(&mut self, cx: &mut Context<'_>) -> Action {
        self.phase = Phase::Storing;
        let body = match &self.value {
            OwnedBody::String(value, encoding) => Body::string(value, *encoding),
            OwnedBody::Siblings(base, sibling_set) => Body::Siblings { base: *base, set: sibling_set },
            OwnedBody::TombstoneOrCounter(body) => *body,
        };
        let (version, expiry) = (self.condition.version, self.expiry);
        let row = Row { key: cx.key, cell: self.cell, version, expiry, body };
        cx.shell.apply(CompletionTag::Op(cx.op.request(STORE_ROUND)), &row);
        Action::Wait
    }

    /// Abandons the CAS, because it has timed out or the primary has become unreachable.
    fn abandon(&self, cx: &mut Context<'_>) -> Action {
        match self.phase {
            // The primary may still be waiting for a reply.
            Phase::Comparing => self.reply_and_remove(cx, &Message::Conflict { request: self.request }),
            Phase::Prepared => {
                cx.shell.record_unknown_outcome(cx.key, self.condition.version);
                Action::Remove
            }
            // The lock must be held until the row is committed.
            Phase::Storing => Action::Wait,
        }
    }

    fn reply_and_remove(&self, cx: &mut Context<'_>, reply: &Message<'_>) -> Action {
        cx.shell.respond(self.link, reply);
        Action::Remove
    }
}

impl Operation for CasReplicaOp {
    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        match response.body {
            ResponseBody::CasDecision { request, is_commit: true } => {
                self.request = request;
                self.store(cx)
            }
            ResponseBody::CasDecision { .. } => Action::Remove,
            ResponseBody::PeerLost if response.from == self.primary => self.abandon(cx),
            _ if !cx.is_self(response.from) => Action::Wait,
            ResponseBody::Locked => {
                self.is_locked = true;
                let comparison = self.condition.check(cx, self.link);
                self.on_compared(cx, comparison)
            }
            ResponseBody::Found(record) | ResponseBody::Versions(record) => {
                let comparison = self.condition.compare(cx, &record);
                self.on_compared(cx, comparison)
            }
            ResponseBody::Failed(Reason::LargeCollection) => {
                self.reply_and_remove(cx, &Message::Conflict { request: self.request })
            }
            body @ (ResponseBody::Applied | ResponseBody::Superseded { .. } | ResponseBody::Failed(_)) => {
                self.reply_and_remove(cx, &reply_after_write(self.request, &body))
            }
            _ => Action::Wait,
        }
    }

    fn on_deadline(&mut self, cx: &mut Context<'_>) -> Action {
        self.abandon(cx)
    }

    fn clean_up(&mut self, cx: &mut Context<'_>) {
        if self.is_locked {
            cx.shell.unlock(cx.key.hash64());
        }
    }
}
