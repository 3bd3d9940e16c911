//! The primary's side of the compare-and-set (CAS) that serializes read-modify-writes (RMWs), even if several
//! nodes act as primary.
//!
//! The primary computes the row from its local record and proposes it to the other replicas, the *acceptors*.
//! An acceptor [accepts](crate::coordinator::cas_replica) the row if it has the same record as the primary.
//! The row is *decided* once a majority, including the primary, has accepted it: that majority intersects the
//! quorum of every other acknowledged write of the key. Only then does the primary store the row and send it
//! to the replicas that reported a conflict.
//!
//! - **With three replicas, any one acceptor completes the majority.** It stores the row immediately, so the
//!   CAS takes a single round trip. The primary has persisted its own [vote](crate::coordinator::cas_vote)
//!   by then.
//! - **If several acceptors are needed**, with more replicas or during a ring transition, the CAS is a
//!   two-phase commit. The acceptors prepare the row, and store it in a second round trip once a majority has
//!   prepared. If an acceptor stops waiting and drops the row before the decision arrives, the client learns
//!   that the outcome is unknown.
//!
//! If so many acceptors reject the row that no majority is possible, no replica stores it. The primary then
//! unlocks the key, performs a normal read, whose read repair makes the replicas converge, and retries.
//!
//! A concurrent blind write that the primary has not seen may have an older version than the RMW's row, and
//! would then be lost. To prevent that, every replica in the majority answers such a write with
//! [`Message::Superseded`], and the write's coordinator resends it with a new version.

use gyre_storage::{Cell, Hlc, KeyRef, Record, Version};

use super::{Context, Replicas, RmwOp, WriteRound};
use crate::coordinator::cas_replica::abort_prepared_row;
use crate::coordinator::cas_vote::Proposal;
use crate::coordinator::operation::{Response, ResponseBody};
use crate::level::{Consistency, Quorum, QuorumMode, QuorumStatus};
use crate::message::{CasMode, Levels, Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::Failure;
use crate::ring::bit;
use crate::rmw::{NewBody, NewRow, RmwReply};
use crate::transaction::Dependencies;

/// The replicas that are asked to accept a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Acceptors {
    /// A bit mask of replica indexes; 0 if the primary is a majority by itself.
    mask: u16,
    /// Whether two phases are needed, because no single acceptor forms a majority with the primary.
    is_two_phase: bool,
    /// Whether the primary counts toward the majority.
    is_primary_counted: bool,
}

impl Acceptors {
    /// The acceptors among `replicas` for `primary`. Returns `None` if too few of the key's own replicas are
    /// alive, or if `levels` require less than a majority.
    pub(super) fn of(replicas: &Replicas, primary: NodeId, levels: Levels) -> Option<Acceptors> {
        if levels.read.min(levels.write) < Consistency::LocalQuorum {
            return None;
        }
        let (local, majority) = (replicas.owner_index_of(primary)?, replicas.quorum(Consistency::Quorum));
        let other_replicas = replicas.live_owners() & !bit(local);
        let other_bits = (0..replicas.len()).map(bit).filter(|replica_bit| other_replicas & replica_bit != 0);
        let sufficient_acceptors = other_bits
            .filter(|replica_bit| majority.is_met_with(bit(local) | replica_bit))
            .fold(0, |mask, replica_bit| mask | replica_bit);
        // A replica that is rebuilding lost data cannot accept a row. During a ring transition, it may be the
        // only sufficient acceptor, while the other replicas together still form a majority.
        let needs_other_acceptors = sufficient_acceptors & replicas.complete_owners() == 0
            && majority.is_met_with(bit(local) | replicas.complete_owners());
        match () {
            () if majority.is_met_with(bit(local)) => {
                Some(Acceptors { mask: 0, is_two_phase: false, is_primary_counted: true })
            }
            // The recovery of a one-phase CAS involves only local replicas.
            () if sufficient_acceptors != 0 && !needs_other_acceptors && !replicas.is_global() => {
                Some(Acceptors { mask: sufficient_acceptors, is_two_phase: false, is_primary_counted: true })
            }
            () if majority.is_met_with(bit(local) | other_replicas) => {
                Some(Acceptors { mask: other_replicas, is_two_phase: true, is_primary_counted: true })
            }
            () => None,
        }
    }

    /// The acceptors among `replicas` for a `primary` that does not count toward the majority, because it
    /// cannot read its own record. Returns `None` if the other live replicas do not form a majority by
    /// themselves.
    pub(super) fn excluding_primary(replicas: &Replicas, primary: NodeId) -> Option<Acceptors> {
        let mask = replicas.live_owners() & !replicas.index_of(primary).map_or(0, bit);
        let is_majority = replicas.quorum(Consistency::Quorum).is_met_with(mask);
        is_majority.then_some(Acceptors { mask, is_two_phase: true, is_primary_counted: false })
    }

    /// Removes the replica at `index` from the acceptors. Returns `None` if no acceptor remains, or if a
    /// single acceptor does not form a majority with the primary.
    pub(super) fn without(self, index: usize) -> Option<Acceptors> {
        let mask = self.mask & !bit(index);
        (mask != 0 && !self.is_two_phase).then_some(Acceptors { mask, ..self })
    }

    /// The mask of the replicas of which each forms a majority with the primary.
    pub(super) fn one_phase_mask(self) -> u16 {
        if self.is_two_phase { 0 } else { self.mask }
    }

    /// Whether the primary is a majority by itself, because it is the key's only replica.
    pub(super) fn primary_decides_alone(self) -> bool {
        self.mask == 0
    }
}

/// The state of one CAS, from the proposal of its row until the replicas have acknowledged that row.
#[derive(Debug)]
pub(super) struct CasRound {
    row: NewRow,
    dependencies: Dependencies,
    version: Version,
    pub(super) reply: RmwReply,
    /// This field and the next three are sent in [`Message::Cas`], which describes them.
    requested_at: Hlc,
    expected_digest: u64,
    primary_index: u8,
    quorum_mode: QuorumMode,
    /// The counter from which the row was computed, if the row is an increment that all replicas must store.
    previous_counter: Option<Record>,
    /// The mask of the replicas that were asked to accept the row.
    asked_mask: u16,
    /// The mask of the replicas that reported a conflict.
    conflict_mask: u16,
    /// The mask of the replicas that rejected the row because a transaction on the key is in doubt.
    blocked_mask: u16,
    /// The primary's bit in these masks; 0 if the primary does not count toward the majority.
    primary_bit: u16,
    /// The index of each replica that has prepared the row, and the ID that the replica has assigned to the
    /// prepared row.
    prepared_acceptors: Vec<(usize, RequestId)>,
    /// Tracks which replicas have accepted and stored the row, and whether they form a majority.
    acceptance_quorum: Quorum,
    acceptors: Acceptors,
    pub(super) is_decided: bool,
    /// Whether an acceptor may have stored the row without acknowledging it.
    is_in_doubt: bool,
}

/// How far a CAS has progressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CasProgress {
    Pending,
    /// The row is decided and enough replicas have stored it for the consistency level, so the reply can be
    /// sent.
    Done,
    /// No replica has stored the row, and none will.
    Rejected,
    /// Like `Rejected`, but in addition no retry can succeed until a transaction on the key is decided.
    Blocked,
    /// The outcome is unknown: the row may be stored, but too few replicas have acknowledged it.
    InDoubt,
}

impl CasRound {
    /// Creates the CAS by which `rmw` proposes `row`, computed from `record`, to the `acceptors`.
    pub(super) fn new(
        cx: &Context<'_>,
        rmw: &RmwOp,
        acceptors: Acceptors,
        record: &Record,
        row: NewRow,
        reply: RmwReply,
    ) -> CasRound {
        let RmwOp { replicas, levels, .. } = rmw;
        let updates_all_replicas = levels.write >= Consistency::LocalAll && !replicas.has_absent_owners();
        let previous_counter = (updates_all_replicas && matches!(row.cell, Cell::Counter { .. }))
            .then(|| record.clone().detach_from_cache());
        CasRound {
            dependencies: cx.dependencies(replicas, record, &row.to_row(cx.key, rmw.version)),
            row,
            version: rmw.version,
            reply,
            requested_at: rmw.earliest_requested_at().unwrap_or(Proposal::NO_FAILOVER),
            expected_digest: record.digest(),
            primary_index: rmw.primary_index,
            quorum_mode: levels.quorum_mode,
            previous_counter,
            asked_mask: 0,
            conflict_mask: 0,
            blocked_mask: 0,
            primary_bit: replicas
                .index_of(cx.env.config.node)
                .filter(|_| acceptors.is_primary_counted)
                .map_or(0, bit),
            prepared_acceptors: Vec::new(),
            acceptance_quorum: replicas.quorum(Consistency::Quorum),
            acceptors,
            is_decided: false,
            is_in_doubt: false,
        }
    }

    pub(super) fn proposal<'a>(&'a self, key: KeyRef<'a>) -> Proposal<'a> {
        let CasRound { requested_at, expected_digest, primary_index, quorum_mode, .. } = *self;
        Proposal {
            row: self.row.to_row(key, self.version),
            requested_at,
            expected_digest,
            primary_index,
            quorum_mode,
        }
    }

    /// Sends the row to the acceptors. `write` tracks the acknowledgments that the client's consistency level
    /// requires.
    pub(super) fn propose(&mut self, cx: &mut Context<'_>, write: &mut WriteRound) {
        if let NewBody::Value(value, _) = &self.row.body {
            cx.shell.share_buffer(value);
        }
        if self.acceptors.primary_decides_alone() {
            return self.decide(cx, write);
        }
        let mode = if self.acceptors.is_two_phase { CasMode::Prepare } else { CasMode::Store };
        let message = self.proposal(cx.key).message(write.request(cx), mode);
        self.asked_mask = cx.send_to_replicas(&write.replicas, self.acceptors.mask, &message);
    }

    /// Handles a replica's response. The caller must already have passed the response to `write`.
    pub(super) fn on_response(&mut self, cx: &mut Context<'_>, write: &mut WriteRound, response: &Response) {
        let position = write.replicas.index_of(response.from).filter(|_| write.matches_response(response));
        let Some(index) = position.filter(|&index| self.asked_mask & bit(index) != 0) else { return };
        let has_no_conflict = self.conflict_mask & bit(index) == 0;
        match response.body {
            // This may be a duplicate of a reply whose row has been aborted below.
            ResponseBody::CasPrepared(prepared_id) if self.acceptance_quorum.has_failed(index) => {
                abort_prepared_row(cx.shell, response.from, prepared_id);
            }
            ResponseBody::CasPrepared(prepared_id) => {
                self.prepared_acceptors.push((index, prepared_id));
                if self.is_decided {
                    self.send_decision(cx, write);
                }
            }
            ResponseBody::Applied | ResponseBody::Superseded { .. } if has_no_conflict => {
                self.acceptance_quorum.ack(index);
            }
            ResponseBody::Conflict if !self.acceptance_quorum.has_acked(index) => {
                self.conflict_mask |= bit(index);
                self.acceptance_quorum.fail(index);
                if self.is_decided {
                    self.send_decided_row(cx, write, bit(index));
                }
            }
            ResponseBody::Failed(_) | ResponseBody::PeerLost
                if has_no_conflict && !self.acceptance_quorum.has_acked(index) =>
            {
                self.acceptance_quorum.fail(index);
                let is_outcome_unknown =
                    matches!(response.body, ResponseBody::Failed(Reason::Storage) | ResponseBody::PeerLost);
                self.is_in_doubt |= is_outcome_unknown && !self.acceptors.is_two_phase;
                if matches!(response.body, ResponseBody::Failed(Reason::BlockedByIntent)) {
                    self.blocked_mask |= bit(index);
                }
                for (_, prepared_id) in self.prepared_acceptors.extract_if(.., |(other, _)| *other == index) {
                    abort_prepared_row(cx.shell, response.from, prepared_id);
                }
            }
            _ => {}
        }
        if !self.is_decided && self.acceptance_quorum.is_met_with(self.primary_bit | self.prepared_mask()) {
            self.decide(cx, write);
        }
    }

    /// Whether the row could be sent to enough acceptors for a majority.
    fn was_sent_to_majority(&self) -> bool {
        self.acceptance_quorum.is_met_with(self.primary_bit | self.asked_mask)
    }

    fn prepared_mask(&self) -> u16 {
        self.prepared_acceptors.iter().fold(0, |mask, (index, _)| mask | bit(*index))
    }

    /// Commits the row: stores it locally, on the acceptors that have prepared it, and on the replicas that
    /// reported a conflict or were not asked.
    fn decide(&mut self, cx: &mut Context<'_>, write: &mut WriteRound) {
        self.is_decided = true;
        cx.ship_row(&write.replicas, &self.row.to_row(cx.key, self.version), &self.dependencies);
        write.required_local_index = write.replicas.index_of(cx.env.config.node);
        write
            .required_local_index
            .into_iter()
            .filter(|&local| self.primary_bit == bit(local))
            .for_each(|local| self.acceptance_quorum.ack(local));
        self.send_decision(cx, write);
        self.send_decided_row(cx, write, !self.asked_mask | self.conflict_mask);
    }

    /// Sends the decided row to the replicas in `mask`, which have not accepted it and may lack earlier rows.
    ///
    /// After an increment at the level ALL, a read of any single replica must return at least the value that
    /// the increment returned. The row holds only this node's share of that value, so in this case the
    /// replicas receive the whole counter.
    pub(super) fn send_decided_row(&self, cx: &mut Context<'_>, write: &mut WriteRound, mask: u16) {
        let (key, request) = (cx.key, write.request(cx));
        let row = self.row.to_row(key, self.version);
        let Some(previous_counter) = &self.previous_counter else { return write.send_to(cx, &row, mask) };
        let counter = previous_counter.merge(&Record::from_row(&row));
        for (index, node) in write.replicas.iter().filter(|(index, _)| mask & bit(*index) != 0) {
            if cx.is_self(node) {
                write.send_to(cx, &row, bit(index));
            } else if !cx.send(node, &Message::MergeRows { request, key, record: counter.clone() }) {
                write.quorum.fail(index);
            }
        }
    }

    /// Sends the decision to the acceptors that have prepared the row. The decision is to commit if the row
    /// has been decided. Otherwise the attempt is ending without a majority, and the decision is to abort.
    pub(super) fn send_decision(&mut self, cx: &mut Context<'_>, write: &WriteRound) {
        for (index, prepared_id) in std::mem::take(&mut self.prepared_acceptors) {
            let (acceptor, request) = (write.replicas.contact(index), write.request(cx));
            if !self.is_decided {
                abort_prepared_row(cx.shell, acceptor, prepared_id);
            } else if !cx
                .shell
                .send(acceptor, &Message::CasDecision { request, prepared_id, is_commit: true })
            {
                self.acceptance_quorum.fail(index);
            }
        }
    }

    pub(super) fn progress(&self, write: &WriteRound) -> CasProgress {
        if self.is_decided {
            return match (self.acceptance_quorum.status(), write.status()) {
                (QuorumStatus::Lost, _) | (_, QuorumStatus::Lost) => CasProgress::InDoubt,
                (QuorumStatus::Met, QuorumStatus::Met) => CasProgress::Done,
                _ => CasProgress::Pending,
            };
        }
        let unanswered = self.asked_mask & self.acceptance_quorum.pending_mask() & !self.prepared_mask();
        match () {
            () if unanswered != 0 => CasProgress::Pending,
            () if self.is_in_doubt => CasProgress::InDoubt,
            () if self.blocked_mask != 0
                && !self
                    .acceptance_quorum
                    .is_met_with(self.primary_bit | self.asked_mask & !self.blocked_mask) =>
            {
                CasProgress::Blocked
            }
            () => CasProgress::Rejected,
        }
    }
}

impl RmwOp {
    /// Prepares the retry of a rejected CAS. If its row could not be sent to a majority, because replicas have
    /// failed since the operation started, chooses the acceptors again. A replica that was down at the start
    /// may have returned, and without it every retry would be rejected until the operation timed out.
    ///
    /// # Errors
    /// Too few replicas are alive for a CAS, or the ring has changed. The RMW has had no effect.
    pub(super) fn replace_lost_acceptors(&mut self, cx: &Context<'_>) -> Result<(), Failure> {
        if self.cas.as_ref().is_none_or(CasRound::was_sent_to_majority) {
            return Ok(());
        }
        let (replicas, quorum) = cx.env.rmw_replicas(cx.key, &self.rmw.as_rmw(), self.levels);
        if let Some(failure) = cx.env.admission_error(&replicas, quorum) {
            return Err(failure);
        }
        let acceptors = if self.is_abstaining {
            Acceptors::excluding_primary(&replicas, cx.env.config.node)
        } else {
            Acceptors::of(&replicas, cx.env.config.node, self.levels)
        };
        if acceptors.is_none() || !replicas.has_same_owners(&self.replicas) {
            let needed = replicas.quorum(Consistency::Quorum).needed();
            return Err(Failure::Unavailable { needed, alive: replicas.live_owners().count_ones() as usize });
        }
        (self.replicas, self.acceptors) = (replicas, acceptors);
        Ok(())
    }
}
