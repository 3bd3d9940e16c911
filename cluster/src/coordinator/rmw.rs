//! The state machine of a read-modify-write (RMW) on its primary.
//!
//! 1. The RMW is routed to the key's *primary* ([`super::primary`]).
//! 2. The primary locks the key and reads its local record.
//! 3. A pure function computes the reply and the new row from the record ([`crate::rmw`]).
//! 4. The primary persists its own [vote](voting) for the row.
//! 5. The primary [proposes](cas_primary) the row to the other replicas as a compare-and-set (CAS). A replica
//!    accepts the row if it has the same record as the primary. Once a majority, including the primary, has
//!    accepted it, the row is *decided* and the primary stores it. The primary releases the lock, and replies
//!    when the client's consistency level for writes (the *write level*) is met. Remaining acknowledgments
//!    are collected in the background, as for a blind write.
//!
//! If there is nothing to write, or all other replicas report a CAS conflict, the primary performs a *quorum
//! read*: it reads the key at the client's consistency level for reads ([`super::read`]). It then replies or
//! retries. At the level ONE, or if a majority of the key's replicas is down, there is no CAS: the primary
//! computes the row from a quorum read and writes it at the write level ([`super::write`]). Two nodes that
//! both act as primary can then lose each other's updates.
//!
//! Without a CAS, increments and sibling writes update the primary's *own cell*, a cell that no other node
//! writes. The newest row of that cell is always in the local store. The primary therefore merges its local
//! record into the result of the read, even if other replicas served the read or the key's slot is
//! incomplete. It also holds the lock until the new row is stored locally, even after the client has its
//! reply, because the next RMW of the key must see that row.

mod cas_primary;
mod events;
mod expired;
mod failover;
mod group;
mod locking;
mod projection;
mod recovery;
mod voting;

use std::ops::ControlFlow;
use std::sync::Arc;

use gyre_storage::siblings::Dot;
use gyre_storage::{Projection, Record, Version};

use self::cas_primary::{Acceptors, CasProgress, CasRound};
use self::group::Group;
pub(crate) use self::group::JoinedOp;
pub(crate) use self::recovery::CasRecoveryOp;
use self::voting::LogWrites;
use super::cas_vote::{InDoubtVote, VoteId};
use super::context::Context;
use super::forward::Forwarder;
use super::operation::{Action, AnyOperation};
use super::primary::Failover;
use super::priority::Priority;
use super::read::ReadRound;
use super::replicas::Replicas;
use super::rmw_buf::RmwBuf;
use super::shell::{CompletionTag, ReadMode};
use super::write::WriteRound;
use crate::level::{Consistency, Quorum, QuorumStatus};
use crate::message::{Levels, Reason};
use crate::outcome::{Failure, Outcome};
use crate::rmw::{self, NewBody, Rmw, RmwEffect, RmwError, RmwReply};
use crate::time::MonoMicros;

/// The phase of an RMW.
#[derive(Debug)]
enum RmwPhase {
    /// Waiting in the key's [queue of increments](locking), which keeps increments in order.
    InIncrementQueue,
    /// Waiting for the key's lock.
    Locking,
    /// Waiting, without the key's lock, for an operation that has [priority](super::priority), or for the
    /// recovery of an earlier vote.
    Yielding,
    /// Waiting for the local record.
    ReadingLocal,
    PersistingVote,
    /// Waiting for another replica to accept the row.
    AwaitingCas,
    /// Reading the key at the client's consistency level for reads.
    ReadingQuorum(Box<ReadRound>),
    /// Deleting the vote for a rejected row. `is_blocked` is set if the cause is an in-doubt write of the key.
    WithdrawingVote {
        is_blocked: bool,
    },
    /// Waiting for the [recovery] of a CAS whose outcome is unknown.
    AwaitingRecovery(Arc<InDoubtVote>),
    /// Writing the row without a CAS, at the write level. Contains the reply to send once that level is met.
    Writing(RmwReply),
    /// Writing the tombstone of an [expired key](expired).
    DeletingExpired,
    /// The reply has been sent, and the operation continues in the background. It still waits for the local
    /// commit and, unless `skips_acks` is set, for the remaining acknowledgments. `skips_acks` is set once
    /// the deadline has passed, or if there are no acknowledgments to wait for.
    Background {
        skips_acks: bool,
    },
}

/// A read-modify-write on its primary.
#[derive(Debug)]
pub(crate) struct RmwOp {
    rmw: RmwBuf,
    levels: Levels,
    replicas: Replicas,
    /// The node that forwarded the RMW; `None` for a local client.
    forwarder: Option<Forwarder>,
    /// Set if the RMW has failed over to this node. Describes the first attempt, in which the former primary
    /// became unresponsive and may have applied the RMW.
    failover: Option<Failover>,
    started_at: MonoMicros,
    /// When the operation started, or started its latest read.
    read_started_at: MonoMicros,
    has_reread_after_pause: bool,
    /// How many consecutive quorum reads have completed without waiting.
    immediate_read_count: u8,
    phase: RmwPhase,
    /// The replicas that may [accept](cas_primary) the row; `None` if there is no CAS.
    acceptors: Option<Acceptors>,
    /// The version of the next proposed row.
    version: Version,
    /// The newest version read so far.
    newest_read_version: Option<Version>,
    cas: Option<CasRound>,
    /// A sequence number that is part of the IDs of the current phase's requests. It distinguishes the
    /// replies to those requests from late replies to an earlier phase.
    round: u8,
    /// This node's index in the key's preference list when the operation started. It determines the operation's
    /// [rank](super::locks::LockRequest::rank) on every replica.
    primary_index: u8,
    /// Whether the operation holds the key's lock.
    is_locked: bool,
    /// This node's vote for the row of `cas`, from the moment that it may be in the log.
    vote: Option<VoteId>,
    log_writes: LogWrites,
    priority: Priority,
    /// Whether an earlier read found that the replicas' digests still differed after several retries. The
    /// next read then skips those retries.
    has_found_divergence: bool,
    /// Whether the operation is at the front of the [queue of increments](locking).
    is_queue_head: bool,
    /// Whether this node *abstains*: it could not read the key from its store, so it does not count toward
    /// the majority of the CAS.
    is_abstaining: bool,
    /// A record that is kept until the new row is computed. If the RMW writes this node's own cell without a
    /// CAS, this field holds the local record. If this node abstains, it holds the result of the quorum read.
    saved_record: Record,
    /// Tracks the replicas' acknowledgments of the row; `None` until the row has been sent.
    write_round: Option<WriteRound>,
    /// The other RMWs on the same key that are committed together with this one (group commit).
    group: Group,
}

impl RmwOp {
    pub(crate) fn new_operation(
        rmw: &Rmw<'_>,
        levels: Levels,
        replicas: Replicas,
        forwarder: Option<Forwarder>,
        failover: Option<Failover>,
    ) -> AnyOperation {
        AnyOperation::Rmw(Box::new(RmwOp {
            rmw: RmwBuf::of(rmw),
            levels,
            replicas,
            forwarder,
            failover,
            started_at: MonoMicros::default(),
            read_started_at: MonoMicros::default(),
            has_reread_after_pause: false,
            immediate_read_count: 0,
            phase: RmwPhase::Locking,
            acceptors: None,
            version: Version::ZERO,
            newest_read_version: None,
            cas: None,
            round: 0,
            primary_index: 0,
            is_locked: false,
            vote: None,
            log_writes: LogWrites::default(),
            priority: Priority::default(),
            has_found_divergence: false,
            is_queue_head: false,
            is_abstaining: false,
            saved_record: Record::ABSENT,
            write_round: None,
            group: Group::default(),
        }))
    }

    /// How many nodes have stored the row; `None` if no row was sent.
    pub(crate) fn acknowledged(&self) -> Option<usize> {
        self.write_round.as_ref().map(|write| write.quorum.acked())
    }

    fn write_quorum(&self) -> Quorum {
        self.replicas.quorum(self.levels.write)
    }

    fn on_locked(&mut self, cx: &mut Context<'_>) -> Action {
        self.is_locked = true;
        self.close_group(cx);
        if self.has_forwarder_timed_out(cx) {
            return self.fail_as_unavailable();
        }
        if self.rmw.uses_cas() && !self.is_abstaining {
            self.acceptors = Acceptors::of(&self.replicas, cx.env.config.node, self.levels);
            if self.failover.is_some() && self.acceptors.is_none() {
                // Too few replicas are alive for a CAS, and fallbacks cannot tell whether the former
                // primary's row was accepted. The outcome therefore remains unknown.
                return Action::time_out(self.write_quorum().needed(), 0);
            }
        }
        if self.acceptors.is_some() || !self.rmw.may_write_own_cell() {
            return self.begin_attempt(cx);
        }
        if !cx.shell.can_store_own_cells() {
            // At present, the local store cannot store a new row of this node's own cell. If only the other
            // replicas stored that row, the next RMW would start from the old local row, and undo this RMW on
            // those replicas.
            return self.fail_as_unavailable();
        }
        self.read_local(cx)
    }

    /// Starts an attempt to compute the row.
    fn begin_attempt(&mut self, cx: &mut Context<'_>) -> Action {
        if let Some(action) = self.wait_for_earlier_vote(cx) {
            return action;
        }
        // A successful CAS proves only that a majority of the replicas has the same record as this node. That
        // is not enough in three cases: if the level for reads is ALL, if hint holders may have newer rows,
        // and after a failover. In those cases, start with a quorum read.
        let needs_quorum_read = || {
            let may_be_stale = self.levels.read > Consistency::Quorum
                || self.replicas_with_hint_holders(cx).has_replicas_awaiting_hints();
            may_be_stale || self.failover.is_some()
        };
        if self.acceptors.is_none() || self.newest_read_version.is_none() && needs_quorum_read() {
            return self.start_quorum_read(cx);
        }
        match cx.env.config.transactions.conflict(cx.key.hash64(), true, self.levels.quorum_mode, cx.now.mono)
        {
            Some(Reason::BlockedByIntent) => return Action::fail(Failure::BlockedByIntent),
            // A transaction is in progress on the key. A quorum read waits until it has finished.
            Some(_) => return self.start_quorum_read(cx),
            None => {}
        }
        self.version = cx.env.new_version_after(cx.now, self.newest_read_version.unwrap_or_default());
        if self.must_yield(cx) {
            return self.retry_soon(cx);
        }
        cx.shell.begin_rmw(cx.key, self.version);
        if self.is_abstaining {
            let record = std::mem::take(&mut self.saved_record);
            return self.on_local_record(cx, record);
        }
        self.read_local(cx)
    }

    fn read_local(&mut self, cx: &mut Context<'_>) -> Action {
        self.round = self.round.wrapping_add(1);
        self.phase = RmwPhase::ReadingLocal;
        let request = cx.op.request(self.round);
        let completion = match self.acceptors {
            None => CompletionTag::OwnCells(request),
            Some(_) if self.rmw.as_rmw().needs_value() => CompletionTag::Op(request),
            Some(_) => CompletionTag::Versions(request),
        };
        match cx.shell.read(completion, cx.key) {
            Some(record) => self.on_local_record(cx, record),
            None => Action::Wait,
        }
    }

    /// Computes a row from the local record and proposes it. If there is nothing to write, starts a quorum
    /// read instead, since the reply must not be based on a local record that may be stale.
    fn send_cas(&mut self, cx: &mut Context<'_>, acceptors: Acceptors, record: &Record) -> Action {
        if let Some(action) = self.check_failover(cx, record) {
            return action;
        }
        if self.needs_whole_key(cx, record) {
            return Action::SetProjection(None);
        }
        let effect = match self.avoid_page_reads(cx, record, |op| op.compute_effect(cx, record)) {
            ControlFlow::Continue(effect) => effect,
            ControlFlow::Break(action) => return action,
        };
        let (row, reply) = match effect {
            Ok(RmwEffect { row: Some(row), reply, .. }) => (row, reply),
            Ok(RmwEffect { reply, .. }) if acceptors.primary_decides_alone() => {
                return Action::Finish(Outcome::RmwDone(reply));
            }
            _ => return self.start_quorum_read(cx),
        };
        // The new row must be newer than every row of the record. If it is not, retry after a quorum read,
        // with a new version.
        if record.newest_version() >= self.version || self.expiry_tombstone(cx, record).is_some() {
            return self.start_quorum_read(cx);
        }
        let Some(acceptors) = self.acceptors_for(row.cell, acceptors) else {
            return Action::time_out(self.write_quorum().needed(), 0);
        };
        self.cas = Some(CasRound::new(cx, self, acceptors, record, row, reply));
        // With two replicas, no majority can continue without the acceptor's row.
        let needs_vote = acceptors.one_phase_mask() != 0 && self.replicas.len() > 2;
        if needs_vote { self.persist_vote(cx) } else { self.propose(cx) }
    }

    fn propose(&mut self, cx: &mut Context<'_>) -> Action {
        self.round = self.round.wrapping_add(1);
        let mut write = WriteRound::new(self.replicas, self.write_quorum(), self.round, self.version);
        self.cas.as_mut().expect("the row has been computed").propose(cx, &mut write);
        (self.phase, self.write_round) = (RmwPhase::AwaitingCas, Some(write));
        self.advance(cx)
    }

    /// Fails the operation before it has had any effect.
    fn fail_as_unavailable(&self) -> Action {
        Action::fail(Failure::Unavailable { needed: self.write_quorum().needed(), alive: 0 })
    }

    /// Computes the reply and the new row from `record`.
    fn compute_effect(&mut self, cx: &Context<'_>, record: &Record) -> Result<RmwEffect, RmwError> {
        let (now, config) = (cx.now.wall, &cx.env.config);
        let actor = match self.rmw {
            RmwBuf::Collection(_) | RmwBuf::Other(_) => cx.env.writer_id(cx.key.slot(), self.levels.scope()),
            // With a CAS, the writer ID (`CoordinatorConfig::writer_id`) identifies this node's counter cell
            // in place of the actor ID, because the writer ID changes after a CAS whose outcome is unknown.
            // The row of that CAS may be stored only on other replicas, and the next increment must not
            // overwrite it. Add 2 to the writer ID, because transactions already use the writer ID plus 1 for
            // their counter cell.
            RmwBuf::Add(_) if self.acceptors.is_some() => {
                cx.env.writer_id(cx.key.slot(), self.levels.scope()).wrapping_add(2)
            }
            _ => config.actor.current(),
        };
        let effect = if self.group.is_empty() {
            rmw::apply(&self.rmw.as_rmw(), record, now, actor)?
        } else {
            self.group.apply(&self.rmw, record, now, actor)
        };
        effect.check_limits(cx.key)
    }

    /// Continues once the local record has been read.
    fn on_local_record(&mut self, cx: &mut Context<'_>, record: Record) -> Action {
        if self.has_forwarder_timed_out(cx) {
            return self.fail_as_unavailable();
        }
        if let Some(acceptors) = self.acceptors {
            return self.send_cas(cx, acceptors, &record);
        }
        self.saved_record = record;
        self.start_quorum_read(cx)
    }

    /// Continues after the local read has failed. This node may have lost rows of the key, including its own
    /// cells, so it no longer counts toward the majority. Instead, the RMW reads a quorum of the other
    /// replicas, which between them have every row that a CAS has decided.
    ///
    /// An RMW without a CAS fails instead. The newest row of its own cell may be on no other replica yet, and
    /// a row that was computed from an older one would undo acknowledged writes.
    fn abstain(&mut self, cx: &mut Context<'_>) -> Action {
        self.is_abstaining = true;
        self.acceptors =
            self.acceptors.and_then(|_| Acceptors::excluding_primary(&self.replicas, cx.env.config.node));
        if self.acceptors.is_none() {
            return self.fail_as_unavailable();
        }
        self.start_quorum_read(cx)
    }

    /// The nodes to contact for a read, including hint holders.
    fn replicas_with_hint_holders(&self, cx: &Context<'_>) -> Replicas {
        let mut replicas = self.replicas;
        cx.env.add_hint_holders(&mut replicas, cx.key, self.levels.quorum_mode);
        replicas
    }

    fn start_quorum_read(&mut self, cx: &mut Context<'_>) -> Action {
        if self.acceptors.is_some() {
            // Release the lock, because the read may wait for a transaction that needs it. This is safe
            // because the CAS detects concurrent writes.
            self.unlock(cx);
        }
        self.read_started_at = cx.now.mono;
        self.round = self.round.wrapping_add(1);
        let quorum = self.replicas.quorum(self.levels.read);
        let needs_value = self.rmw.as_rmw().needs_value();
        let mode = if needs_value { ReadMode::Record } else { ReadMode::Versions };
        let mut read = ReadRound::new(
            cx,
            self.replicas_with_hint_holders(cx),
            (self.levels.read_level(), quorum),
            self.round,
            mode,
        );
        read.has_found_divergence = std::mem::take(&mut self.has_found_divergence);
        read.can_narrow = matches!(cx.key.projection, Projection::WholeIfReady)
            && self.group.element_ids(&self.rmw).is_some();
        read.fences_expiry = self.acceptors.is_some() && self.failover.is_none();
        if let Some(first_attempt) = self.failover {
            read.fence_former_primary(cx, first_attempt.requested_at);
        }
        read.send_initial_requests(cx);
        self.end_cas(cx);
        (self.phase, self.write_round) = (RmwPhase::ReadingQuorum(Box::new(read)), None);
        self.advance(cx)
    }

    /// Continues after the quorum read: computes the result from `record`, then replies, writes the row, or
    /// retries the CAS.
    fn on_quorum_read(&mut self, cx: &mut Context<'_>, record: &Record) -> Action {
        if self.has_forwarder_timed_out(cx) {
            return self.fail_as_unavailable();
        }
        // Another node may have acted as primary during a pause. Reading again makes the result fresher, but no
        // guarantee depends on it. Do so only once, or recurring pauses would starve the operation.
        if !self.has_reread_after_pause && cx.env.has_paused_since(self.read_started_at, cx.now.mono) {
            self.has_reread_after_pause = true;
            return self.start_quorum_read(cx);
        }
        if let Some(action) = self.check_failover(cx, record).or_else(|| self.wait_for_earlier_vote(cx)) {
            return action;
        }
        if self.needs_whole_key(cx, record) {
            return Action::SetProjection(None);
        }
        // Add the local record. The read may have left it out, for example if this node is a fallback.
        let record = &record.merge(&self.saved_record);
        let (effect, version) =
            match self.avoid_page_reads(cx, record, |op| op.effect_and_version(cx, record)) {
                ControlFlow::Break(action) => return action,
                ControlFlow::Continue(Err(rejection)) => return Action::Finish(Outcome::Rejected(rejection)),
                ControlFlow::Continue(Ok(effect)) => effect,
            };
        if let Some(sibling_count_alert) = effect.sibling_count_alert {
            cx.env.statistics.count_sibling_alert(sibling_count_alert);
            cx.shell.report_siblings(cx.key, sibling_count_alert);
        }
        let Some(row) = effect.row else { return Action::Finish(Outcome::RmwDone(effect.reply)) };
        if let Some(version) = self.expiry_tombstone(cx, record) {
            return self.delete_expired(cx, version);
        }
        if self.acceptors.is_some() {
            self.newest_read_version = Some(record.newest_version());
            if self.is_abstaining {
                self.saved_record = record.clone();
            }
            return self.retry_after_read(cx);
        }
        self.round = self.round.wrapping_add(1);
        if let NewBody::Value(value, _) = &row.body {
            cx.shell.share_buffer(value);
        }
        let row = row.to_row(cx.key, version);
        let mut write = WriteRound::new(self.replicas, self.write_quorum(), self.round, version);
        if self.rmw.may_write_own_cell() {
            // The next update of this node's cell starts from the local record, so the write may succeed only
            // once this node has stored the row.
            write.required_local_index = self.replicas.index_of(cx.env.config.node);
        }
        write.send(cx, &row, &cx.dependencies(&self.replicas, record, &row));
        (self.phase, self.write_round) = (RmwPhase::Writing(effect.reply), Some(write));
        self.advance(cx)
    }

    /// Computes the reply, the new row and its version from `record`.
    fn effect_and_version(
        &mut self,
        cx: &Context<'_>,
        record: &Record,
    ) -> Result<(RmwEffect, Version), RmwError> {
        if !self.rmw.as_rmw().has_causal_context() {
            let effect = self.compute_effect(cx, record)?;
            return Ok((effect, cx.env.new_version_after(cx.now, record.newest_version())));
        }
        let (rmw, actor) = (self.rmw.as_rmw(), cx.env.config.actor.current());
        // Reject a causal context whose timestamp is too far in the future. Such a timestamp comes from a
        // node with a wrong clock, and this node would also reject it if it arrived in a peer message.
        let context_hlc = rmw::newest_version_in_context(&rmw, &Record::ABSENT)?.hlc;
        if context_hlc > cx.env.clock.latest() && cx.env.clock.observe(context_hlc, cx.now.wall).is_err() {
            return Err(RmwError::ContextAheadOfClock);
        }
        let newest_known_version = rmw::newest_version_in_context(&rmw, record)?;
        let version = cx.env.new_version_after(cx.now, newest_known_version);
        let dot = Dot { timestamp: version.hlc.0, actor };
        Ok((rmw::apply_in_context(&rmw, record, cx.now.wall, dot)?.check_limits(cx.key)?, version))
    }

    /// Advances the RMW as far as the replies received so far allow.
    fn advance(&mut self, cx: &mut Context<'_>) -> Action {
        match (&mut self.phase, &mut self.write_round) {
            (RmwPhase::AwaitingCas, Some(write)) => {
                let Some(cas) = &self.cas else { return Action::Wait };
                match cas.progress(write) {
                    CasProgress::Pending => Action::Wait,
                    CasProgress::Done => Action::Finish(Outcome::RmwDone(cas.reply.clone())),
                    CasProgress::InDoubt if self.vote.is_some() && !cas.is_decided => self.await_recovery(cx),
                    CasProgress::InDoubt => write.failure_action(),
                    CasProgress::Blocked => self.withdraw_vote(cx, true),
                    CasProgress::Rejected => {
                        cx.env.statistics.conflict_retries += 1;
                        self.claim_priority(cx);
                        self.withdraw_vote(cx, false)
                    }
                }
            }
            _ if self.log_writes.pending_count > 0 => Action::Wait,
            (RmwPhase::PersistingVote, _) => self.on_vote_persisted(cx),
            (&mut RmwPhase::WithdrawingVote { is_blocked }, _) => self.on_vote_withdrawn(cx, is_blocked),
            (RmwPhase::ReadingQuorum(read), _) => {
                let result = read.advance(cx);
                self.round = read.round;
                match result {
                    None => Action::Wait,
                    Some(Err(Failure::LargeCollection)) => {
                        self.has_found_divergence = read.has_found_divergence;
                        self.change_projection(cx)
                    }
                    Some(Err(failure)) => Action::fail(failure),
                    Some(Ok(record)) => self.on_quorum_read(cx, &record),
                }
            }
            (RmwPhase::DeletingExpired, _) => self.advance_deletion(cx),
            (RmwPhase::Writing(reply), Some(write)) => match write.status() {
                QuorumStatus::Pending => Action::Wait,
                QuorumStatus::Lost => write.failure_action(),
                QuorumStatus::Met => Action::Finish(Outcome::RmwDone(reply.clone())),
            },
            _ => Action::Wait,
        }
    }

    /// Continues after the acceptors have rejected the row.
    fn on_rejected(&mut self, cx: &mut Context<'_>, is_blocked: bool) -> Action {
        if is_blocked {
            return Action::fail(Failure::BlockedByIntent);
        }
        if self.has_lost_forwarder(cx) {
            // The forwarder has stopped waiting, and may have sent the RMW to another replica.
            return self.fail_as_unavailable();
        }
        self.replace_lost_acceptors(cx).map_or_else(Action::fail, |()| self.start_quorum_read(cx))
    }

    /// Records that other replicas may have the proposed row although this node does not.
    fn record_unknown_outcome(&self, cx: &mut Context<'_>) {
        cx.shell.record_unknown_outcome(cx.key, self.version);
        if self.rmw.may_write_own_cell() {
            cx.env.rotate_writer_id();
        }
    }

    fn is_storing_locally(&self) -> bool {
        self.log_writes.pending_count > 0
            || self.write_round.as_ref().is_some_and(WriteRound::is_storing_locally)
    }

    /// Post-processes an `action` that finishes the operation, and returns any other action unchanged. The
    /// operation reports its outcome but continues in the background if its row is not committed locally yet,
    /// or if it has succeeded and some replicas have not acknowledged the row yet.
    fn finalize(&mut self, cx: &mut Context<'_>, action: Action) -> Action {
        let Action::Finish(mut outcome) = action else { return action };
        self.priority.release(cx);
        if let (Outcome::Failed(_), Some(_)) = (&outcome, self.failover) {
            // The former primary may have applied the RMW.
            outcome = Outcome::Failed(Failure::Timeout { needed: self.write_quorum().needed(), acked: 0 });
        }
        if let (Outcome::Failed(_), Some(_)) = (&outcome, &self.cas) {
            self.record_unknown_outcome(cx);
        }
        // At this point, `outcome` describes the whole group. Check it for success before it is replaced by
        // the outcome of the group's first RMW. The two can differ, because the group's row is written even
        // if the first RMW returns an error.
        let has_succeeded = matches!(outcome, Outcome::RmwDone(_));
        if !self.group.is_empty() {
            outcome = self.group.distribute_outcome(cx, &outcome);
        }
        let awaits_acks =
            has_succeeded && self.write_round.as_ref().is_some_and(|write| !write.has_all_replies());
        if awaits_acks || self.is_storing_locally() {
            self.phase = RmwPhase::Background { skips_acks: !awaits_acks };
            return Action::Background(Some(outcome));
        }
        Action::Finish(outcome)
    }

    /// Ends the current CAS, if there is one, and tells the acceptors that have prepared its row whether to
    /// commit or abort it.
    fn end_cas(&mut self, cx: &mut Context<'_>) {
        if let (Some(mut cas), Some(write)) = (self.cas.take(), &self.write_round) {
            cas.send_decision(cx, write);
        }
    }
}
