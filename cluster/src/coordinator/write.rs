//! Quorum writes with last-write-wins versions. A write is blind: it reads nothing.
//!
//! 1. The coordinator assigns the row a version and sends it in parallel to all *contacts*: the key's live
//!    replicas, and the fallbacks for the replicas that are down. For each replica that is down, one of the
//!    contacts stores a hint. (The code calls the key's own replicas *owners*, to distinguish them from
//!    fallbacks.)
//! 2. The write succeeds once a quorum has the row, unless a contact in that quorum reports the row as
//!    *superseded*. A contact does so in two cases:
//!    - The contact may hold a row with a greater version. A node whose clock is ahead may have written that
//!      row before this write began, in which case that row must not win. The coordinator therefore resends
//!      its row with a new version. One resend is enough: the replies have advanced the coordinator's clock
//!      past all earlier writes, so any row with an even greater version was written concurrently and may
//!      win.
//!    - A read-modify-write (RMW) with a greater version may have read the key before the row arrived
//!      ([`super::rmw`]), and would overwrite the row without having seen it. The coordinator resends the row
//!      with a new version, and repeats that until no such RMW is reported.
//! 3. After the reply to the client, the write *completes in the background*: it collects acknowledgments
//!    until every contact has replied or the deadline has passed. This step is skipped if too many writes are
//!    already completing in the background.
//! 4. If a replica has not acknowledged the row and no hint has been stored for that replica yet, a node that
//!    has the row stores the missing hint.
//!
//! RMWs use the same code, [`WriteRound`], to replicate the row that they have computed.

use std::time::Duration;

use bytes::Bytes;
use gyre_storage::{Body, Cell, KeyRef, Row, UnixMillis, Version};

use super::Coordinator;
use super::context::Context;
use super::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use super::priority::backpressure_id;
use super::replicas::Replicas;
use super::shell::{CompletionTag, OpId, Shell, Tag};
use super::statistics::OperationClass;
use crate::level::{Level, Quorum, QuorumStatus};
use crate::message::{HintTargets, Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::ring::{PREFERENCE_LIST_LEN_MAX, bit};
use crate::rmw::limits;
use crate::time::{MonoMicros, Now};
use crate::transaction::Dependencies;

/// The longest time for which the reply to a write is delayed because another operation has [claimed
/// priority](super::priority) on the key.
const BACKPRESSURE_DELAY_MAX: Duration = Duration::from_millis(100);

impl Coordinator {
    /// Blindly writes `value` to `key`, or deletes the key if `value` is `None`. On success, the outcome is
    /// [`Outcome::Written`]. Returns the operation's ID, or `None` if nothing was sent.
    #[expect(clippy::too_many_arguments, reason = "every operation also takes `shell`, `now` and `tag`")]
    pub fn write(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        key: KeyRef<'_>,
        value: Option<&[u8]>,
        expiry: Option<UnixMillis>,
        level: impl Into<Level>,
    ) -> Option<OpId> {
        self.hot_keys.sample(now.mono, key, true);
        let Level { consistency: level, quorum_mode } = level.into();
        let origin = Origin::Client { tag, class: OperationClass::Write, level };
        if let (Some(_), Err(error)) = (value, limits::check_string(key.key)) {
            self.report_without_receipt(shell, origin, Outcome::Rejected(error));
            return None;
        }
        let replicas = self.env.replicas(key, level.scope(), quorum_mode);
        let quorum = replicas.quorum(level);
        let replicas = if value.is_none() { replicas.for_read_or_delete(quorum) } else { replicas };
        if let Some(failure) = self.admission_error(&replicas, quorum) {
            self.report_without_receipt(shell, origin, Outcome::Failed(failure));
            return None;
        }
        let op = self.operations.next_id();
        let version = self.env.new_version(now);
        let body = value.map_or(Body::Tombstone, Body::Value);
        let expiry = expiry.filter(|_| value.is_some());
        let row = Row { key, cell: Cell::Register, version, expiry, body };
        let cx = &mut Context::new(&mut self.env, shell, now, op, key);
        let mut round = WriteRound::new(replicas, quorum, 0, version);
        round.send(cx, &row, &Dependencies::NONE);
        let retained_value =
            Some(RetainedValue { value: value.map(|value| cx.shell.retain_value(value)), expiry });
        let mut write = WriteOp {
            round,
            has_reported_outcome: false,
            retained_value,
            was_resent: false,
            is_value_shared: false,
            sent_at: now.mono,
        };
        let action = write.advance(cx);
        let deadline = self.env.timers.requests.start(now.mono, op);
        self.operations.insert(op, key, origin, deadline, AnyOperation::Write(write));
        self.execute_action(shell, now, op, action);
        Some(op)
    }

    /// Orders two writes of one key that a client has pipelined. Call this right after starting `later`, for
    /// each `earlier` write that is still in flight.
    ///
    /// If `earlier` is resent, it gets a greater version than `later`. The resent row must therefore carry
    /// the value of `later`, or the earlier value would overwrite the later one.
    pub fn order_writes(&mut self, earlier: OpId, later: OpId) {
        // The caller may have compared only the hashes of the keys.
        let key_of = |op| self.operations.get(op).map(|in_flight| in_flight.key.key());
        if key_of(earlier) != key_of(later) {
            return;
        }
        let Some(AnyOperation::Write(later)) = self.operations.operation(later) else { return };
        later.is_value_shared = true;
        let later_value = later.retained_value.clone();
        if let Some(AnyOperation::Write(earlier)) = self.operations.operation(earlier)
            && earlier.retained_value.is_some()
        {
            earlier.retained_value = later_value;
        }
    }
}

/// A blind write in progress.
#[derive(Debug)]
pub(crate) struct WriteOp {
    round: WriteRound,
    has_reported_outcome: bool,
    /// The value and expiry, retained while the row may have to be resent.
    retained_value: Option<RetainedValue>,
    was_resent: bool,
    /// Whether an earlier write of the key [may resend](Coordinator::order_writes) this write's value.
    is_value_shared: bool,
    /// When the row was last sent.
    sent_at: MonoMicros,
}

#[derive(Clone, Debug)]
struct RetainedValue {
    value: Option<Bytes>,
    expiry: Option<UnixMillis>,
}

impl WriteOp {
    /// How many contacts have the row.
    pub(crate) fn acknowledged(&self) -> usize {
        self.round.quorum.acked()
    }

    fn advance(&mut self, cx: &mut Context<'_>) -> Action {
        if self.has_reported_outcome {
            return if self.round.has_all_replies() { Action::Remove } else { Action::Wait };
        }
        match self.round.status() {
            QuorumStatus::Pending => Action::Wait,
            QuorumStatus::Lost => self.failure_action(),
            QuorumStatus::Met => match self.retained_value.take().filter(|_| self.must_resend()) {
                Some(retained_value) => self.resend(cx, retained_value),
                None if self.must_delay_reply(cx) => {
                    cx.poll_soon();
                    Action::Wait
                }
                None => {
                    self.has_reported_outcome = true;
                    Action::Background(Some(Outcome::Written(self.round.version)))
                }
            },
        }
    }

    /// Even if all replicas have rejected the current round, another round may have stored the value.
    fn failure_action(&self) -> Action {
        if self.was_resent || self.is_value_shared {
            self.round.timeout_action()
        } else {
            self.round.failure_action()
        }
    }

    /// Whether the reply must be delayed because an operation that keeps losing conflicts on the key has
    /// asked for [backpressure](super::priority).
    fn must_delay_reply(&self, cx: &Context<'_>) -> bool {
        cx.env.must_yield(cx.now.mono, backpressure_id(cx.key.hash64()), self.round.version)
            && cx.now.mono < self.sent_at + BACKPRESSURE_DELAY_MAX
            && cx.now.mono + BACKPRESSURE_DELAY_MAX < cx.deadline
    }

    fn must_resend(&self) -> bool {
        match self.round.superseded_by {
            SupersededBy::Nothing => false,
            SupersededBy::BlindWrite => !self.was_resent,
            SupersededBy::Rmw => true,
        }
    }

    fn resend(&mut self, cx: &mut Context<'_>, retained_value: RetainedValue) -> Action {
        cx.env.statistics.superseded_writes += 1;
        let version = match self.round.superseded_by {
            // Choose a version that is slightly in the future, so that no RMW is assigned a greater version
            // while the row is on its way to the replicas.
            SupersededBy::Rmw => cx.env.new_version_ahead(cx.now, cx.now.mono.since(self.sent_at)),
            _ => cx.env.new_version(cx.now),
        };
        let body = retained_value.value.as_deref().map_or(Body::Tombstone, Body::Value);
        let row = Row { key: cx.key, cell: Cell::Register, version, expiry: retained_value.expiry, body };
        let WriteRound { replicas, quorum, round_number, .. } = self.round;
        self.round =
            WriteRound::new(replicas, quorum.without_replies(), round_number.wrapping_add(1), version);
        self.round.send(cx, &row, &Dependencies::NONE);
        (self.retained_value, self.was_resent, self.sent_at) = (Some(retained_value), true, cx.now.mono);
        self.advance(cx)
    }
}

impl Operation for WriteOp {
    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        self.round.on_response(&response);
        self.advance(cx)
    }

    fn on_timer(&mut self, cx: &mut Context<'_>) -> Action {
        self.advance(cx)
    }

    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        if self.has_reported_outcome { Action::Remove } else { self.failure_action() }
    }

    fn advance_background(&mut self, cx: &mut Context<'_>) -> Action {
        self.advance(cx)
    }

    fn clean_up(&mut self, cx: &mut Context<'_>) {
        self.round.store_missing_hints(cx);
    }
}

/// A *round* is one attempt to replicate a row. It sends the row to the replicas of the key, and counts their
/// replies.
///
/// A *position* is an index into `replicas`, and a *mask* is a set of positions with one bit for each.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteRound {
    pub(crate) replicas: Replicas,
    pub(crate) quorum: Quorum,
    /// The number of this round, which is embedded in its request IDs. It distinguishes the replies to this
    /// round from late replies to an earlier one.
    round_number: u8,
    pub(crate) version: Version,
    /// If set, the write succeeds only once this node has stored the row, no matter how many other replicas
    /// have acknowledged it. The value is this node's position.
    pub(crate) required_local_index: Option<usize>,
    /// The mask of the replicas that rejected the row because their disks are full.
    disk_full_mask: u16,
    superseded_by: SupersededBy,
    /// Whether the row is also on its way to other datacenters.
    is_shipped: bool,
}

/// The kind of write that may have superseded a row, as reported by the replicas that stored it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SupersededBy {
    Nothing,
    /// Another blind write with a greater version.
    BlindWrite,
    /// An RMW with a greater version that may not have seen the row.
    Rmw,
}

impl WriteRound {
    /// Creates a round that stores a row on a `quorum` of `replicas`. Does not send the row yet.
    pub(crate) fn new(replicas: Replicas, quorum: Quorum, round_number: u8, version: Version) -> WriteRound {
        WriteRound {
            replicas,
            quorum,
            round_number,
            version,
            required_local_index: None,
            disk_full_mask: 0,
            is_shipped: false,
            superseded_by: SupersededBy::Nothing,
        }
    }

    /// Sends `row` to every contact, together with the hints that the contact must store for replicas that
    /// are down or have a full disk.
    pub(crate) fn send(&mut self, cx: &mut Context<'_>, row: &Row<'_>, dependencies: &Dependencies) {
        self.is_shipped = cx.ship_row(&self.replicas, row, dependencies);
        self.send_to(cx, row, u16::MAX);
    }

    /// Like [`send`](WriteRound::send), but only to the positions in `mask`.
    pub(crate) fn send_to(&mut self, cx: &mut Context<'_>, row: &Row<'_>, mask: u16) {
        let (replicas, round_number) = (self.replicas, self.round_number);
        for (index, node) in replicas.iter().filter(|(index, _)| mask & bit(*index) != 0) {
            let is_sent = if replicas.has_absent_owners() {
                let (local_position, mut target_buffer) =
                    (replicas.index_of(cx.env.config.node), [[0; 8]; PREFERENCE_LIST_LEN_MAX]);
                let hints = replicas.hint_targets_at(index, local_position, &mut target_buffer);
                // Skip a replica that was down when the operation began, even if it has returned since.
                // Hinted handoff will deliver the row to it.
                replicas.has_live_contact(index) && cx.store_row_on(node, round_number, row, hints)
            } else {
                cx.store_row_on(node, round_number, row, HintTargets::NONE)
            };
            if !is_sent {
                self.quorum.fail(index);
            }
        }
        cx.env.statistics.fallback_writes += u64::from(replicas.has_fallbacks());
        if row.body == Body::Tombstone {
            // Deletions free space, so replicas with full disks receive them too. The replies of these
            // replicas do not count toward the quorum, and hints are still stored for them.
            for owner in replicas.disk_full_owners() {
                cx.store_row_on(owner, round_number, row, HintTargets::NONE);
            }
        }
    }

    /// The request ID of this round.
    pub(crate) fn request(&self, cx: &Context<'_>) -> RequestId {
        cx.op.request(self.round_number)
    }

    pub(crate) fn matches_response(&self, response: &Response) -> bool {
        response.applies_to(self.round_number)
    }

    pub(crate) fn on_response(&mut self, response: &Response) {
        let Some(index) = self.replicas.index_of(response.from).filter(|_| self.matches_response(response))
        else {
            return;
        };
        match response.body {
            ResponseBody::Applied => self.quorum.ack(index),
            ResponseBody::Superseded { by_rmw } => {
                self.quorum.ack(index);
                let superseded_by = if by_rmw { SupersededBy::Rmw } else { SupersededBy::BlindWrite };
                self.superseded_by = self.superseded_by.max(superseded_by);
            }
            ResponseBody::Failed(reason) => {
                self.disk_full_mask |= if matches!(reason, Reason::DiskFull { .. }) { bit(index) } else { 0 };
                self.quorum.fail(index);
            }
            ResponseBody::PeerLost => self.quorum.fail(index),
            _ => {}
        }
    }

    pub(crate) fn status(&self) -> QuorumStatus {
        match (self.replicas.write_status(self.quorum), self.required_local_index) {
            (_, Some(index)) if self.quorum.has_failed(index) => QuorumStatus::Lost,
            (QuorumStatus::Met, Some(index)) if !self.quorum.has_acked(index) => QuorumStatus::Pending,
            (status, _) => status,
        }
    }

    /// Whether every contact has replied or failed.
    pub(crate) fn has_all_replies(&self) -> bool {
        self.quorum.pending_mask() == 0
    }

    /// Whether the write requires this node to store the row, and the local store has not reported the result
    /// yet.
    pub(crate) fn is_storing_locally(&self) -> bool {
        self.required_local_index.is_some_and(|index| self.quorum.pending_mask() & bit(index) != 0)
    }

    /// Whether the write requires this node to store the row, and this node has done so.
    pub(crate) fn is_stored_locally(&self) -> bool {
        self.required_local_index.is_some_and(|index| self.quorum.has_acked(index))
    }

    /// Ends the round. For every replica that may lack the row and has no hint yet, stores a hint on a node
    /// that has the row. If no node has acknowledged the row, there is nothing to hand off.
    pub(crate) fn store_missing_hints(&self, cx: &mut Context<'_>) {
        let WriteRound { replicas, quorum, .. } = self;
        if quorum.acked() == 0 || quorum.have_all_acked() {
            return;
        }
        let local_node = cx.env.config.node;
        let local_position = replicas.index_of(local_node);
        for index in 0..replicas.len() {
            let holder = if replicas.is_absent(index) {
                replicas.hint_holder_index(index, local_position)
            } else {
                Some(index)
            };
            if holder.is_some_and(|holder| quorum.has_acked(holder)) {
                continue;
            }
            let acked_nodes =
                || replicas.iter().filter(move |&(index, _)| quorum.has_acked(index)).map(|(_, node)| node);
            let mut holders = acked_nodes().filter(|&node| node == local_node).chain(acked_nodes());
            if holders.any(|holder| cx.store_hint_on(holder, replicas.owner(index), self.version)) {
                cx.env.statistics.hints_for_missing_acks += 1;
            } else {
                cx.shell.record_dropped_hint(cx.key, self.version);
            }
        }
    }

    /// The action that reports the failure of a write that has timed out or can no longer meet its
    /// consistency level.
    pub(crate) fn failure_action(&self) -> Action {
        // If every replica has rejected the row because of a full disk, the write has had no effect. The
        // exception is a row that this node is required to store. Such a row may belong to this node's own
        // counter or sibling cell, and the local store then writes it later, once space is free. The outcome
        // of that write is therefore unknown.
        if self.required_local_index.is_none()
            && !self.is_shipped
            && self.disk_full_mask.count_ones() as usize == self.replicas.len()
        {
            return Action::fail(Failure::DiskFull { needed: self.quorum.needed(), with_space: 0 });
        }
        self.timeout_action()
    }

    /// The action that reports an unknown outcome.
    fn timeout_action(&self) -> Action {
        let (needed, acked) = (self.quorum.needed(), self.quorum.acked());
        // The write can fail although a quorum has the row, if this node is required to store the row and has
        // not done so. Cap the count, so that the error always reports fewer acknowledgments than were
        // needed.
        Action::time_out(needed, acked.min(needed.saturating_sub(1)))
    }
}

impl Context<'_> {
    /// Asks `node` to store `row`, together with a hint for each replica in `hints`. Returns `false` if the
    /// request cannot be sent.
    pub(crate) fn store_row_on(
        &mut self,
        node: NodeId,
        round: u8,
        row: &Row<'_>,
        hints: HintTargets<'_>,
    ) -> bool {
        let request = self.op.request(round);
        if self.is_self(node) {
            self.shell.apply(CompletionTag::Op(request), row);
            store_hints(self.shell, node, row, hints);
            return true;
        }
        let message = Message::Apply { request, row: *row, hints };
        (self.env.peers.are_all_writable || self.env.is_alive(node)) && self.shell.send(node, &message)
    }

    /// Asks `node` to store a hint that the replica `target` has missed `missed_version`. `node` must
    /// have the rows that `target` has missed. Returns `false` if the request cannot be sent.
    pub(crate) fn store_hint_on(&mut self, node: NodeId, target: NodeId, missed_version: Version) -> bool {
        let key = self.key;
        if self.is_self(node) {
            self.shell.store_hint(target, key, missed_version);
            return true;
        }
        self.send(node, &Message::StoreHint { target, key, missed_version })
    }
}

/// Adds a hint for each of `targets`, except `local_node`, to the batch to which `row` was just added.
pub(crate) fn store_hints(
    shell: &mut dyn Shell,
    local_node: NodeId,
    row: &Row<'_>,
    targets: HintTargets<'_>,
) {
    for target in targets.iter().filter(|&target| target != local_node) {
        shell.store_hint(target, row.key, row.version);
    }
}
