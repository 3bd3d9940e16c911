//! The state machine of a read-modify-write (RMW) on its primary.
//!
//! 1. The RMW is routed to the key's *primary* ([`super::primary`]).
//! 2. The primary locks the key and reads its local record.
//! 3. A pure function computes the reply and the new row from the record ([`crate::rmw`]).
//! 4. The primary [proposes](cas_primary) the row to the other replicas as a compare-and-set (CAS). Once a
//!    replica with the same record accepts it, the row is decided and the primary stores it. The primary
//!    releases the lock, and replies when the write level is met. Remaining acknowledgments are collected in
//!    the background, as for a blind write.
//!
//! If there is nothing to write, or the CAS conflicts on all other replicas, the primary reads the key at the
//! read level ([`super::read`]), then replies or retries. At ONE, or if fallbacks replace too many replicas,
//! there is no CAS: the primary computes the row from that read and writes it at the write level
//! ([`super::write`]). Two nodes that both act as primary can then lose each other's updates.
//!
//! Without a CAS, increments and writes with a context (siblings) write a single-writer cell that belongs to
//! this node. They therefore merge in the local record, whichever replicas serve the read. They also hold the
//! lock until the row is stored locally, even after the client has its reply, because the next reader of the
//! cell must see it.

mod events;
mod group;
mod locking;
mod propose;
mod resolve;
mod takeover;

use gyre_storage::siblings::Dot;
use gyre_storage::{Extent, Record, Version};

use self::group::Group;
pub(crate) use self::group::JoinedOp;
use self::propose::{Acceptors, Progress, Proposal};
use super::context::Context;
use super::forward::Forwarder;
use super::kept::ModifyBuf;
use super::lead::Failover;
use super::operation::{Action, AnyOperation};
use super::read::ReadRound;
use super::replicas::Replicas;
use super::shell::{Ticket, Wanted};
use super::write::WriteRound;
use crate::level::{Consistency, Quorum, Verdict};
use crate::message::{Levels, Reason};
use crate::modify::{self, Change, Modify, ModifyError, ModifyReply, NewBody};
use crate::outcome::{Failure, Outcome};
use crate::time::MonoMicros;

/// The phase of an RMW.
#[derive(Debug)]
enum ModifyPhase {
    /// Waiting behind earlier increments of the key.
    Queueing,
    Locking,
    /// Waiting for the local record.
    Recalling,
    /// Waiting for another replica to accept the row.
    Proposing,
    Reading(Box<ReadRound>),
    /// Reading in order to [resolve] a proposal whose outcome is unknown.
    Resolving(Box<ReadRound>),
    /// Writing at the write level. Holds the pending reply.
    Writing(ModifyReply),
    /// Background completion: the reply has been sent. The operation still waits for the local commit and,
    /// unless overdue, for the remaining acknowledgments.
    Lingering {
        is_overdue: bool,
    },
}

/// A read-modify-write on its primary.
#[derive(Debug)]
pub(crate) struct ModifyOp {
    modify: ModifyBuf,
    levels: Levels,
    replicas: Replicas,
    /// The node that forwarded the RMW; `None` for a local client.
    forwarder: Option<Forwarder>,
    /// After a primary failover, the attempt on the unresponsive primary, which may have applied the RMW.
    taken_over: Option<Failover>,
    /// When the operation started, or started its latest read.
    fresh_at: MonoMicros,
    phase: ModifyPhase,
    /// The replicas that may [accept](cas_primary) the row; `None` if there is no CAS.
    acceptors: Option<Acceptors>,
    /// The version of the next proposed row.
    version: Version,
    /// The newest version read so far.
    seen: Option<Version>,
    proposal: Option<Proposal>,
    /// Distinguishes the replies of the current phase from late replies of the previous one.
    round: u8,
    is_locked: bool,
    /// Whether the key is reserved in order to [resolve] the proposal, and how often that was tried.
    is_reserved: bool,
    resolutions: u8,
    /// Whether the operation is at the front of the [queue of increments](locking).
    is_first: bool,
    /// Whether this node has no vote because its store cannot be read.
    is_abstaining: bool,
    /// The local record, if the RMW writes this node's cell without a CAS. If this node abstains, the result
    /// of the quorum read.
    own: Record,
    /// The write of the row, once it has been sent.
    written: Option<WriteRound>,
    /// The other RMWs in this group commit.
    group: Group,
}

impl ModifyOp {
    pub(crate) fn boxed(
        modify: &Modify<'_>,
        levels: Levels,
        replicas: Replicas,
        forwarder: Option<Forwarder>,
        taken_over: Option<Failover>,
    ) -> AnyOperation {
        AnyOperation::Modify(Box::new(ModifyOp {
            modify: ModifyBuf::of(modify),
            levels,
            replicas,
            forwarder,
            taken_over,
            fresh_at: MonoMicros::default(),
            phase: ModifyPhase::Locking,
            acceptors: None,
            version: Version::ZERO,
            seen: None,
            proposal: None,
            round: 0,
            is_locked: false,
            is_reserved: false,
            resolutions: 0,
            is_first: false,
            is_abstaining: false,
            own: Record::ABSENT,
            written: None,
            group: Group::default(),
        }))
    }

    /// How many contacts have stored the row; `None` if no row was sent.
    pub(crate) fn acknowledged(&self) -> Option<usize> {
        self.written.as_ref().map(|write| write.quorum.acked())
    }

    fn write_quorum(&self) -> Quorum {
        self.replicas.quorum(self.levels.write)
    }

    fn locked(&mut self, cx: &mut Context<'_>) -> Action {
        self.is_locked = true;
        self.stop_waiting(cx);
        if self.is_given_up(cx) {
            return self.refuse();
        }
        if self.modify.is_proposed() && !self.is_abstaining {
            self.acceptors = Acceptors::of(&self.replicas, cx.env.config.node, self.levels);
            if self.taken_over.is_some() && self.acceptors.is_none() {
                // Fallbacks do not know which rows the owners have accepted.
                return Action::time_out(self.write_quorum().needed(), 0);
            }
            self.take_over(cx);
        }
        if self.acceptors.is_some() || !self.modify.writes_own_cell() {
            return self.begin(cx);
        }
        if !cx.shell.accepts_rows() {
            // Other replicas would store this node's cell, but the local store would not. The next RMW would
            // then start from the old cell and undo this one on those replicas.
            return self.refuse();
        }
        self.recall(cx)
    }

    /// Starts an attempt to compute the row.
    fn begin(&mut self, cx: &mut Context<'_>) -> Action {
        // Other nodes may have newer data than the majority that would accept a row computed from the local
        // record.
        let must_read = || {
            let may_lack = self.levels.read > Consistency::Quorum || self.with_keepers(cx).has_stale();
            may_lack || self.taken_over.is_some()
        };
        if self.acceptors.is_none() || self.seen.is_none() && must_read() {
            return self.read(cx);
        }
        match cx.env.config.transactions.conflict(cx.key.hash64(), true, self.levels.quorums, cx.now.mono) {
            Some(Reason::InDoubt) => return Action::fail(Failure::InDoubt),
            // The read waits for the transaction.
            Some(_) => return self.read(cx),
            None => {}
        }
        self.version = cx.env.stamp_after(cx.now, self.seen.unwrap_or_default());
        cx.shell.begin_change(cx.key, self.version);
        if self.is_abstaining {
            let read = std::mem::take(&mut self.own);
            return self.recalled(cx, read);
        }
        self.recall(cx)
    }

    fn recall(&mut self, cx: &mut Context<'_>) -> Action {
        self.round = self.round.wrapping_add(1);
        self.phase = ModifyPhase::Recalling;
        let request = cx.op.request(self.round);
        let needs_value = self.acceptors.is_none() || self.modify.modify().needs_value();
        let ticket = if needs_value { Ticket::Op(request) } else { Ticket::Versions(request) };
        match cx.shell.read(ticket, cx.key) {
            Some(record) => self.recalled(cx, record),
            None => Action::Wait,
        }
    }

    /// Computes a row from the local record and proposes it. If there is nothing to write, reads instead,
    /// since other replicas may have newer data.
    fn propose(&mut self, cx: &mut Context<'_>, acceptors: Acceptors, record: &Record) -> Action {
        if let Some(refusal) = self.elsewhere(cx, record) {
            return refusal;
        }
        if self.needs_all(cx, record) {
            return Action::Narrow(None);
        }
        let change = self.apply(cx, record);
        let (row, reply) = match change {
            Ok(Change { row: Some(row), reply, .. }) => (row, reply),
            Ok(Change { reply, .. }) if acceptors.is_nobody() => {
                return Action::Finish(Outcome::Modified(reply));
            }
            _ => return self.read(cx),
        };
        if record.newest_version() >= self.version {
            return self.read(cx);
        }
        let Some(acceptors) = self.acceptors_for(row.cell, acceptors) else {
            return Action::time_out(self.write_quorum().needed(), 0);
        };
        self.round = self.round.wrapping_add(1);
        let mut write = WriteRound::new(self.replicas, self.write_quorum(), self.round, self.version);
        let asked_at = self.asked_first_at().unwrap_or(self.version.hlc);
        self.proposal = Some(Proposal::send(
            cx,
            &mut write,
            (acceptors, asked_at, self.levels.quorums),
            record,
            row,
            reply,
        ));
        (self.phase, self.written) = (ModifyPhase::Proposing, Some(write));
        self.advance(cx)
    }

    /// Handles a replica whose collection is large and not in memory. Retries with a projection of the
    /// accessed elements, or with the whole key if replicas differ outside the projection.
    fn narrow(&self, cx: &Context<'_>) -> Action {
        match cx.key.extent {
            Extent::Ready => Action::Narrow(self.group.places(&self.modify)),
            Extent::Places(_) => Action::Narrow(None),
            Extent::Whole => Action::fail(Failure::Large),
        }
    }

    /// Whether the projection in `record` is insufficient: new elements must not be added among expired ones,
    /// so all of those must be deleted.
    fn needs_all(&self, cx: &Context<'_>, record: &Record) -> bool {
        record.has_remains(cx.now.wall)
            && matches!(cx.key.extent, Extent::Places(_))
            && self.modify.modify().value_len() > 0
    }

    /// Whether this worker was paused for so long that a forwarder has timed out.
    fn is_given_up(&self, cx: &Context<'_>) -> bool {
        self.forwarders().any(|forwarder| forwarder.deadline < cx.now.wall) && self.is_stale(cx)
    }

    /// Whether this worker was paused since the read began, so that another node may have acted as primary
    /// meanwhile.
    fn is_stale(&self, cx: &Context<'_>) -> bool {
        cx.env.has_paused_since(self.fresh_at, cx.now.mono)
    }

    /// Fails the operation before it has had any effect.
    fn refuse(&self) -> Action {
        Action::fail(Failure::Unavailable { needed: self.write_quorum().needed(), alive: 0 })
    }

    /// Computes the reply and the new row from `record`.
    fn apply(&mut self, cx: &Context<'_>, record: &Record) -> Result<Change, ModifyError> {
        let (now, config) = (cx.now.wall, &cx.env.config);
        let actor = match self.modify {
            ModifyBuf::Run(_) => cx.env.pusher(cx.key.slot()),
            // An in-doubt proposal may be stored only on other replicas. The writer ID then changes, so that
            // the next increment does not overwrite it.
            ModifyBuf::Add(_) if self.acceptors.is_some() => cx.env.pusher(cx.key.slot()).wrapping_add(2),
            _ => config.actor.current(),
        };
        let change = if self.group.is_empty() {
            modify::apply(&self.modify.modify(), record, now, actor)?
        } else {
            self.group.apply(&self.modify, record, now, actor)
        };
        change.checked(cx.key)
    }

    /// Continues once the local record has been read.
    fn recalled(&mut self, cx: &mut Context<'_>, record: Record) -> Action {
        if let Some(acceptors) = self.acceptors {
            return self.propose(cx, acceptors, &record);
        }
        self.own = record;
        self.read(cx)
    }

    /// Continues without this node's vote, because it may have lost rows of the key, including its own cells.
    /// A quorum of the other replicas covers every acknowledged write.
    fn abstain(&mut self, cx: &mut Context<'_>) -> Action {
        self.levels.read = self.levels.read.max(Consistency::Quorum);
        self.is_abstaining = true;
        if self.acceptors.is_some() {
            self.acceptors = Acceptors::without(&self.replicas, cx.env.config.node);
            if self.acceptors.is_none() {
                return self.refuse();
            }
        }
        self.read(cx)
    }

    /// The contacts for a read, including hint holders.
    fn with_keepers(&self, cx: &Context<'_>) -> Replicas {
        let mut replicas = self.replicas;
        cx.env.add_keepers(&mut replicas, cx.key, self.levels.quorums);
        replicas
    }

    fn read(&mut self, cx: &mut Context<'_>) -> Action {
        if self.acceptors.is_some() {
            // The CAS detects concurrent writes, and the read may wait for a transaction that needs this
            // lock.
            self.unlock(cx);
        }
        self.fresh_at = cx.now.mono;
        self.round = self.round.wrapping_add(1);
        let quorum = self.replicas.quorum(self.levels.read);
        let needs_value = self.modify.modify().needs_value();
        let wanted = if needs_value { Wanted::Record } else { Wanted::Versions };
        let mut read =
            ReadRound::new(cx, self.with_keepers(cx), (self.levels.reading(), quorum), self.round, wanted);
        read.ask_first(cx);
        self.drop_proposal(cx);
        (self.phase, self.written) = (ModifyPhase::Reading(Box::new(read)), None);
        self.advance(cx)
    }

    /// Continues after the quorum read: computes the result from `record`, then replies, writes the row, or
    /// retries the CAS.
    fn write(&mut self, cx: &mut Context<'_>, record: &Record) -> Action {
        if self.is_stale(cx) {
            return if self.is_given_up(cx) { self.refuse() } else { self.read(cx) };
        }
        if let Some(refusal) = self.elsewhere(cx, record) {
            return refusal;
        }
        if self.needs_all(cx, record) {
            return Action::Narrow(None);
        }
        // The read may have skipped fallbacks, and this node may be one.
        let record = &record.merge(&self.own);
        let (change, version) = match self.change(cx, record) {
            Err(refusal) => return Action::Finish(Outcome::Refused(refusal)),
            Ok(change) => change,
        };
        if let Some(crowd) = change.crowd {
            cx.env.statistics.count_crowd(crowd);
            cx.shell.crowded(cx.key, crowd);
        }
        let Some(row) = change.row else { return Action::Finish(Outcome::Modified(change.reply)) };
        if self.acceptors.is_some() {
            self.seen = Some(record.newest_version());
            if self.is_abstaining {
                self.own = record.clone();
            }
            return self.lock(cx);
        }
        self.round = self.round.wrapping_add(1);
        if let NewBody::Value(value, _) = &row.body {
            cx.shell.lend(value);
        }
        let row = row.row(cx.key, version);
        let mut write = WriteRound::new(self.replicas, self.write_quorum(), self.round, version);
        if self.modify.writes_own_cell() {
            // The next update of this node's cell starts from the local copy, so that copy must be the
            // newest.
            write.required = self.replicas.index_of(cx.env.config.node);
        }
        write.send(cx, &row);
        (self.phase, self.written) = (ModifyPhase::Writing(change.reply), Some(write));
        self.advance(cx)
    }

    /// Computes the reply, the new row and its version from `record`.
    fn change(&mut self, cx: &mut Context<'_>, record: &Record) -> Result<(Change, Version), ModifyError> {
        if !self.modify.modify().has_context() {
            let change = self.apply(cx, record)?;
            return Ok((change, cx.env.stamp_after(cx.now, record.newest_version())));
        }
        let (modify, actor) = (self.modify.modify(), cx.env.config.actor.current());
        // A timestamp from a node with a wrong clock is rejected in a client's context, just as in that
        // node's own messages.
        let context = modify::seen_in_context(&modify, &Record::ABSENT)?.hlc;
        if context > cx.env.clock.now() && cx.env.clock.observe(context, cx.now.wall).is_err() {
            return Err(ModifyError::ContextAhead);
        }
        let seen = modify::seen_in_context(&modify, record)?;
        let version = cx.env.stamp_after(cx.now, seen);
        let dot = Dot { event: version.hlc.0, actor };
        Ok((modify::apply_in_context(&modify, record, cx.now.wall, dot)?.checked(cx.key)?, version))
    }

    /// Advances as far as the replies allow.
    fn advance(&mut self, cx: &mut Context<'_>) -> Action {
        match (&mut self.phase, &mut self.written) {
            (ModifyPhase::Proposing, Some(write)) => {
                let Some(proposal) = &self.proposal else { return Action::Wait };
                match proposal.progress(write) {
                    Progress::Open => Action::Wait,
                    Progress::Done => Action::Finish(Outcome::Modified(proposal.reply.clone())),
                    Progress::InDoubt => {
                        let timeout = write.give_up();
                        if self.may_resolve() { self.resolve(cx) } else { timeout }
                    }
                    Progress::Blocked => Action::fail(Failure::InDoubt),
                    Progress::Refused => {
                        if self.forwarders().any(|forwarder| !cx.env.is_alive(forwarder.node)) {
                            // The forwarder has stopped waiting, and may have failed over to another replica.
                            return self.refuse();
                        }
                        cx.env.statistics.repeated += 1;
                        self.read(cx)
                    }
                }
            }
            (ModifyPhase::Reading(read), _) => {
                let result = read.advance(cx);
                self.round = read.round;
                match result {
                    None => Action::Wait,
                    Some(Err(Failure::Large)) => self.narrow(cx),
                    Some(Err(failure)) => Action::fail(failure),
                    Some(Ok(record)) => self.write(cx, &record),
                }
            }
            (ModifyPhase::Resolving(read), _) => {
                let result = read.advance(cx);
                self.round = read.round;
                result.map_or(Action::Wait, |result| self.propose_again(cx, result.ok().as_ref()))
            }
            (ModifyPhase::Writing(reply), Some(write)) => match write.verdict() {
                Verdict::Pending => Action::Wait,
                Verdict::Lost => write.give_up(),
                Verdict::Met => Action::Finish(Outcome::Modified(reply.clone())),
            },
            _ => Action::Wait,
        }
    }

    fn is_storing(&self) -> bool {
        self.written.as_ref().is_some_and(WriteRound::is_storing)
    }

    /// If `action` finishes the operation, moves it to background completion while the local commit or, after
    /// a successful write, an acknowledgment is outstanding.
    fn conclude(&mut self, cx: &mut Context<'_>, action: Action) -> Action {
        let Action::Finish(mut outcome) = action else { return action };
        if let (Outcome::Failed(_), Some(_)) = (&outcome, self.taken_over) {
            // The previous primary may have applied the RMW.
            outcome = Outcome::Failed(Failure::Timeout { needed: self.write_quorum().needed(), acked: 0 });
        }
        if let (Outcome::Failed(_), Some(_)) = (&outcome, &self.proposal) {
            cx.shell.doubt(cx.key, self.version);
            if self.modify.writes_own_cell() {
                cx.env.rename_pusher();
            }
        }
        // The row is written even if the first member of a group fails.
        let is_done = matches!(outcome, Outcome::Modified(_));
        if !self.group.is_empty() {
            outcome = self.group.end(cx, &outcome);
        }
        let is_awaited = is_done && self.written.as_ref().is_some_and(|write| !write.is_settled());
        if is_awaited || self.is_storing() {
            self.phase = ModifyPhase::Lingering { is_overdue: !is_awaited };
            return Action::Linger(Some(outcome));
        }
        Action::Finish(outcome)
    }

    fn drop_proposal(&mut self, cx: &mut Context<'_>) {
        if let (Some(mut proposal), Some(write)) = (self.proposal.take(), &self.written) {
            proposal.settle(cx, write);
        }
    }
}
