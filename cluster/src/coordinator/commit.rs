//! The life of a transaction that has run, and is to be [committed](crate::transaction).
//!
//! 1. Its node, the *executor*, locks all its keys, and compares what it holds of them with what the run has seen.
//! 2. It sends all parts to the other owners ([`super::unit`]). Each locks its keys, compares them, and holds the rows. If there are none it
//!    only says that all is as seen.
//! 3. Once a majority of the owners of each key have agreed, the transaction is decided: whatever else is acknowledged of these keys, one of
//!    them has a part in it. Those that hold the rows are told to store them.
//! 4. When the first has, this node stores them, too, and sends them to owners that hold something else or were not asked. So nothing of it is
//!    anywhere if this node is lost before, and afterwards whoever has the rows sees to it that all get them.
//! 5. When as many have the rows as the write level asks for, whoever waits is told, and the owners unlock the keys.
//!
//! That takes two rounds. In a single one an owner would store what it agrees to. If it is lost before it has said so, nobody knows whether the
//! transaction was done until it is back, and by then others have gone on without.
//!
//! If a key is no longer what the run has seen, nothing was done, and it is to run again ([`Outcome::Stale`]). If it was this node that knew
//! better the keys stay locked here, so that the next run finds them as they are then.
//!
//! Nobody waits in a circle: who has locked something waits only for younger transactions, and is refused where an older one was first. Each run
//! is as old as the first one, so every transaction is the oldest in the end.
//!
//! If too few owners are alive, or at ONE, nobody is asked: the rows are written like any others.

mod answers;

use std::collections::{BTreeMap, BTreeSet};

use gyre_storage::{Extent, Record, Version};

use super::context::Context;
use super::key_locks::KeyLocks;
use super::locks::{Lock, Waits};
use super::operation::{Action, AnyOperation, Content, Operation, Origin, Response};
use super::replicas::Replicas;
use super::shell::{OpId, Shell, Tag, Ticket};
use super::statistics::OperationClass;
use super::{Coordinator, kept};
use crate::level::{Consistency, Quorum, Verdict};
use crate::message::{Levels, Message, RequestId};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::ring::bit;
use crate::time::{MonoMicros, Now};
use crate::transaction::{self, Part};

/// This node's records are being read.
const COMPARING: u8 = 1;
/// The other owners are asked.
const ASKING: u8 = 2;
/// The rows are being stored.
const STORING: u8 = 3;
/// The same, by nodes that have not agreed to them.
const SPREADING: u8 = 4;

impl Coordinator {
    /// Makes all `parts` of a transaction true, if each key is as the transaction has seen it. Ends in [`Outcome::Committed`], or in
    /// [`Outcome::Stale`] if one is not: then nothing was done. `is_fresh`: all of it was read at the read level. `held`: what an earlier try of
    /// the same transaction has ended with.
    #[expect(clippy::too_many_arguments, reason = "surroundings, then the operands")]
    pub fn commit(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        parts: Vec<Part>,
        levels: impl Into<Levels>,
        is_fresh: bool,
        held: Option<RequestId>,
    ) {
        let levels = levels.into();
        let mut commit = CommitOp::new(parts, levels, is_fresh);
        if let Some(held) = held {
            commit.inherit(shell, self.release(held));
        }
        let origin = Origin::Client { tag, class: OperationClass::Modify, level: levels.write };
        self.begin(shell, now, origin, kept::NO_KEY, AnyOperation::Commit(Box::new(commit)));
    }

    /// The locks that `held` has kept, and when that ran first.
    fn release(&mut self, held: RequestId) -> (KeyLocks, Version) {
        let held = OpId::of_request(held).0;
        match self.operations.operation(held) {
            Some(AnyOperation::Commit(stale)) if stale.phase == Phase::Stale => {
                let (mut locks, rank) = (std::mem::take(&mut stale.locks), stale.rank);
                locks.keep_taken();
                drop(self.operations.remove(held));
                (locks, rank)
            }
            _ => (KeyLocks::default(), Version::ZERO),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Locking,
    Comparing,
    Asking,
    /// It will be stored wherever it belongs.
    Decided,
    /// Nothing was done. The next try takes over what is locked.
    Stale,
}

/// Where a key is to be stored.
#[derive(Debug)]
struct Target {
    replicas: Replicas,
    /// The majority that has agreed.
    agreed: Quorum,
    /// Who has the rows.
    written: Quorum,
}

/// Another owner that was asked.
#[derive(Debug)]
struct Asked {
    node: NodeId,
    answer: Answer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    Awaited,
    /// It holds the rows until it is told what becomes of them.
    Held(RequestId),
    /// It has stored them, and keeps the keys locked until it is told that others have.
    Stored(RequestId),
    /// It has all that it needs, or does not answer any more.
    Done,
    /// It holds something else.
    Apart,
}

/// A transaction on its executor.
#[derive(Debug)]
pub(crate) struct CommitOp {
    parts: Vec<Part>,
    targets: Vec<Target>,
    levels: Levels,
    is_fresh: bool,
    /// Others know more than this node.
    is_behind: bool,
    /// When it ran first, and where: the older comes first.
    rank: Version,
    locks: KeyLocks,
    /// How many parts were compared with what this node holds.
    compared: usize,
    phase: Phase,
    /// Whether the other owners are to agree, and since when they are asked.
    has_asked: bool,
    asked_at: MonoMicros,
    asked: Vec<Asked>,
    /// Nodes that are sent rows without having agreed, and of how many keys they have not answered.
    sent: BTreeMap<NodeId, usize>,
    /// Whether the rows were sent to those that did not hold them.
    is_spread: bool,
    /// Whether they were given to this node's store, and how many are under way there.
    is_given: bool,
    storing: usize,
    is_told: bool,
}

impl CommitOp {
    fn new(parts: Vec<Part>, levels: Levels, is_fresh: bool) -> CommitOp {
        CommitOp {
            parts,
            targets: Vec::new(),
            levels,
            is_fresh,
            is_behind: false,
            rank: Version::ZERO,
            locks: KeyLocks::default(),
            compared: 0,
            phase: Phase::Locking,
            has_asked: false,
            asked_at: MonoMicros::default(),
            asked: Vec::new(),
            sent: BTreeMap::new(),
            is_spread: false,
            is_given: false,
            storing: 0,
            is_told: false,
        }
    }

    /// Takes the `locks` over, if they are all that it needs; else gives them back.
    fn inherit(&mut self, shell: &mut dyn Shell, (mut locks, rank): (KeyLocks, Version)) {
        self.rank = rank;
        if locks.have(&self.parts) {
            self.locks = locks;
        } else {
            locks.give_back(shell);
        }
    }

    /// Takes the locks that are missing. While it has some it waits only for younger transactions: else it gives them back first.
    fn lock(&mut self, cx: &mut Context<'_>) -> Action {
        if self.locks.take(cx, self.rank, Waits::All, Waits::Later) != Lock::Taken {
            return Action::Wait;
        }
        self.phase = Phase::Comparing;
        self.compare(cx)
    }

    /// Compares what this node holds with what the run has seen.
    fn compare(&mut self, cx: &mut Context<'_>) -> Action {
        while let (Some(part), Some(target)) =
            (self.parts.get(self.compared), self.targets.get(self.compared))
        {
            if target.replicas.own_place_of(cx.env.config.node).is_some() {
                let ticket = Ticket::Versions(cx.op.request(COMPARING));
                match look(cx, part, ticket) {
                    Some(true) => {}
                    Some(false) => return self.stale(cx),
                    None => return Action::Wait,
                }
            }
            self.compared += 1;
        }
        self.ask(cx)
    }

    /// Nothing was done: it is to run again.
    fn stale(&mut self, cx: &mut Context<'_>) -> Action {
        cx.env.statistics.repeated += 1;
        self.phase = Phase::Stale;
        self.drop_held(cx);
        Action::Linger(Some(Outcome::Stale { held: cx.op.request(0), is_behind: self.is_behind }))
    }

    /// Asks the other owners, if they are to agree.
    fn ask(&mut self, cx: &mut Context<'_>) -> Action {
        let (here, is_quorum) =
            (cx.env.config.node, self.levels.read.min(self.levels.write) >= Consistency::Quorum);
        let mut is_decidable = is_quorum;
        for (part, target) in self.parts.iter_mut().zip(&mut self.targets) {
            let replicas = target.replicas;
            let is_owner = |&index: &usize| replicas.is_reachable(index) && !replicas.is_stand_in(index);
            let owners: Vec<usize> = (0..replicas.len()).filter(is_owner).collect();
            let leader = replicas.leaders().next().filter(|_| part.is_number);
            if let Some(leader) = leader.and_then(|leader| replicas.index_of(leader)) {
                target.agreed = target.agreed.with(leader);
            }
            part.owners = owners.iter().map(|&index| replicas.contact(index)).collect();
            is_decidable &=
                target.agreed.is_met_with(owners.iter().fold(0, |mask, &index| mask | bit(index)));
            if let Some(own) = replicas.own_place_of(here) {
                target.agreed.ack(own);
            }
        }
        // Others may know more than a majority, or than this node.
        let may_lack =
            self.levels.read > Consistency::Quorum || !is_decidable && self.levels.read > Consistency::One;
        if !self.is_fresh && (may_lack || self.has_stale_owner(cx)) {
            self.is_behind = true;
            return self.stale(cx);
        }
        self.phase = Phase::Asking;
        self.has_asked = is_decidable;
        if is_decidable {
            self.asked_at = cx.now.mono;
            let owners = self.parts.iter().flat_map(|part| part.owners.iter().copied());
            let nodes: BTreeSet<NodeId> = owners.filter(|node| *node != here).collect();
            let bytes = if nodes.is_empty() { Vec::new() } else { transaction::encode(&self.parts) };
            let (request, asked_at) = (cx.op.request(ASKING), self.rank.hlc);
            for node in nodes {
                let is_sent = cx.send(node, &Message::Unit { request, asked_at, bytes: &bytes });
                self.asked.push(Asked { node, answer: if is_sent { Answer::Awaited } else { Answer::Done } });
                if !is_sent {
                    self.fail(node);
                }
            }
        } else {
            for target in &mut self.targets {
                (0..target.replicas.len()).for_each(|index| target.agreed.ack(index));
            }
        }
        self.advance(cx)
    }

    fn has_stale_owner(&self, cx: &Context<'_>) -> bool {
        self.parts.iter().zip(&self.targets).any(|(part, target)| {
            let mut replicas = target.replicas;
            cx.env.add_keepers(&mut replicas, part.key(), self.levels.quorums);
            replicas.has_stale()
        })
    }

    fn is_decided(&self) -> bool {
        self.phase == Phase::Decided
    }

    /// Goes on as far as the answers allow.
    fn advance(&mut self, cx: &mut Context<'_>) -> Action {
        if self.phase == Phase::Asking {
            let verdict = |target: &Target| target.agreed.verdict();
            let is_lost = self.targets.iter().any(|target| verdict(target) == Verdict::Lost);
            if !is_lost && self.targets.iter().any(|target| verdict(target) == Verdict::Pending) {
                return Action::Wait;
            }
            if is_lost || !self.decide(cx) {
                // An older transaction may wait for them.
                self.locks.give_back(cx.shell);
                return self.stale(cx);
            }
        }
        let written = || self.parts.iter().zip(&self.targets).filter(|(part, _)| part.writes());
        if written().any(|(_, target)| target.written.verdict() == Verdict::Lost) {
            return self.give_up();
        }
        let is_done = written().all(|(_, target)| target.written.verdict() == Verdict::Met);
        if is_done && self.storing == 0 && (self.is_given || written().next().is_none()) {
            return Action::Finish(Outcome::Committed);
        }
        Action::Wait
    }

    /// Tells those that hold the rows to store them. `false`: that cannot be.
    fn decide(&mut self, cx: &mut Context<'_>) -> bool {
        let is_held = |asked: &Asked| matches!(asked.answer, Answer::Held(_));
        if self.asked.iter().any(is_held) {
            // They do not hold them for ever.
            let is_late = cx.now.mono > self.asked_at + cx.env.config.timeout / 2;
            if is_late || !self.tell_holders(cx) {
                return false;
            }
        }
        self.phase = Phase::Decided;
        if self.writes() && !self.asked.iter().any(is_held) {
            self.store(cx);
        }
        true
    }

    /// Whether it is decided, and somebody may have stored it, but nobody has said so yet.
    fn is_open(&self) -> bool {
        let is_held = |asked: &Asked| matches!(asked.answer, Answer::Held(_));
        self.is_decided()
            && !self.is_given
            && (self.asked.iter().any(is_held) || self.sent.values().any(|left| *left > 0))
    }

    fn writes(&self) -> bool {
        self.parts.iter().any(Part::writes)
    }

    /// Sends the rows to those that hold something else or were not asked.
    fn spread(&mut self, cx: &mut Context<'_>) {
        if std::mem::replace(&mut self.is_spread, true) {
            return;
        }
        let here = cx.env.config.node;
        let nodes: BTreeSet<NodeId> =
            self.targets.iter().flat_map(|target| target.replicas.iter()).map(|(_, node)| node).collect();
        for node in nodes.into_iter().filter(|node| *node != here) {
            let answer = self.asked.iter().find(|asked| asked.node == node).map(|asked| asked.answer);
            self.send_rows(cx, node, answer == Some(Answer::Apart));
        }
    }

    /// Stores the rows here, with a hint for each owner that is away, and sends them to all others that lack them.
    fn store(&mut self, cx: &mut Context<'_>) {
        self.spread(cx);
        if std::mem::replace(&mut self.is_given, true) {
            return;
        }
        let here = cx.env.config.node;
        for (part, target) in self.parts.iter().zip(&self.targets).filter(|(part, _)| part.writes()) {
            if target.replicas.index_of(here).is_none() {
                continue;
            }
            self.storing += store(cx, part, STORING);
            for index in (0..target.replicas.len()).filter(|&index| target.replicas.is_absent(index)) {
                cx.shell.hint(target.replicas.owner(index), part.key(), part.rows.newest_version());
            }
        }
    }

    /// Counts `response` if it acknowledges one of several rows that its node is still to store, and returns whether it did.
    ///
    /// Such an acknowledgement changes no quorum. Checking the quorums of all keys for each one would take time quadratic in their number.
    fn count_intermediate_ack(&mut self, response: &Response, is_own: bool) -> bool {
        let outstanding = match (response.round, &response.content) {
            (_, Content::Refused(_)) => None,
            (STORING, _) if is_own => Some(&mut self.storing),
            (SPREADING, Content::Applied { .. } | Content::Overtaken { .. }) if !is_own => {
                self.sent.get_mut(&response.from)
            }
            _ => None,
        };
        let Some(outstanding) = outstanding.filter(|outstanding| **outstanding > 1) else { return false };
        *outstanding -= 1;
        true
    }

    /// A row was stored here, or could not be.
    fn stored(&mut self, here: NodeId, is_stored: bool) {
        self.storing = self.storing.saturating_sub(1);
        for target in &mut self.targets {
            match target.replicas.index_of(here) {
                Some(index) if !is_stored => target.written.fail(index),
                Some(index) if self.storing == 0 && !target.written.has_failed(index) => {
                    target.written.ack(index);
                }
                _ => {}
            }
        }
    }

    /// It may have been done, or not.
    fn give_up(&self) -> Action {
        Action::time_out(self.needed(), 0)
    }

    fn needed(&self) -> usize {
        self.targets.iter().map(|target| target.written.needed()).max().unwrap_or_default()
    }

    fn conclude(&mut self, cx: &mut Context<'_>, action: Action) -> Action {
        let Action::Finish(outcome) = action else { return action };
        self.is_told = true;
        if self.is_decided() {
            self.hurry(cx);
        }
        if let (Outcome::Failed(_), true) = (&outcome, self.is_decided()) {
            cx.env.rename_pusher();
            doubt(cx, &self.parts);
        }
        if self.is_decided() { Action::Linger(Some(outcome)) } else { Action::Finish(outcome) }
    }
}

/// Gives the rows of `part`, whose key is locked, to this node's store. Answers for how many of them that answers in `round`.
pub(super) fn store(cx: &mut Context<'_>, part: &Part, round: u8) -> usize {
    let (ticket, mut rows) = (Ticket::Op(cx.op.request(round)), 0);
    cx.shell.withhold(part.key().hash64());
    part.rows.each_row(part.key(), |row| {
        cx.shell.apply(ticket, row);
        rows += 1;
    });
    rows
}

/// The rows of `parts` are given up here, but other nodes may have them.
pub(super) fn doubt(cx: &mut Context<'_>, parts: &[Part]) {
    for part in parts.iter().filter(|part| part.writes()) {
        cx.shell.doubt(part.key(), part.rows.newest_version());
    }
}

/// Whether `part` is as this node holds it; `None`: the store answers `ticket` later. From now on whoever writes the key blindly hears that it
/// is being changed.
pub(super) fn look(cx: &mut Context<'_>, part: &Part, ticket: Ticket) -> Option<bool> {
    let version = part.rows.newest_version();
    if part.writes() && !cx.shell.begin_change(part.key(), version) {
        return Some(false);
    }
    // Not `Extent::Ready`: a large collection that the row cache does not keep would fail every comparison.
    let record = cx.shell.read(ticket, part.key().to(Extent::Whole))?;
    Some(is_as_seen(part, &record))
}

/// The same of what the store has answered later.
pub(super) fn has_found_it(part: &Part, content: &Content) -> bool {
    matches!(content, Content::Found(record) | Content::Versions(record) if is_as_seen(part, record))
}

fn is_as_seen(part: &Part, record: &Record) -> bool {
    let is_newest = !part.writes() || record.newest_version() < part.rows.newest_version();
    is_newest && record.digest() == part.seen
}

impl Operation for CommitOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        for part in &self.parts {
            let replicas = cx.env.replicas(part.key(), self.levels.quorums);
            let quorum = replicas.quorum(self.levels.read.max(self.levels.write));
            let takes_room = part.rows.is_live(cx.now.wall) || part.rows.elements().is_some();
            let replicas = if takes_room { replicas } else { replicas.without_room(quorum) };
            if let Some(failure) = cx.env.refusal(&replicas, quorum) {
                return self.conclude(cx, Action::fail(failure));
            }
            let (agreed, written) =
                (replicas.quorum(Consistency::Quorum), replicas.quorum(self.levels.write));
            self.targets.push(Target { replicas, agreed, written });
        }
        cx.deadline = cx.env.timers.requests.begin(cx.now.mono, cx.op);
        if self.locks.is_empty() {
            self.locks = KeyLocks::of(self.parts.iter());
        }
        if self.rank == Version::ZERO {
            self.rank = cx.env.stamp(cx.now);
        }
        let action = self.lock(cx);
        self.conclude(cx, action)
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        let (is_own, round) = (cx.is_self(response.from), response.round);
        if self.is_decided() && self.count_intermediate_ack(&response, is_own) {
            return Action::Wait;
        }
        let action = match (self.phase, &response.content) {
            (Phase::Stale, Content::Held(held)) => {
                cx.send(
                    response.from,
                    &Message::Settle { request: RequestId::NONE, held: *held, is_decided: false },
                );
                return Action::Wait;
            }
            (Phase::Stale, _) => return Action::Wait,
            (Phase::Locking, Content::Locked) => {
                self.locks.took_next();
                self.lock(cx)
            }
            (Phase::Comparing, content) if is_own && round == COMPARING => {
                let is_same = self.parts.get(self.compared).is_some_and(|part| has_found_it(part, content));
                self.compared += 1;
                if is_same { self.compare(cx) } else { self.stale(cx) }
            }
            (Phase::Decided, content) if is_own && round == STORING => {
                self.stored(response.from, !matches!(content, Content::Refused(_)));
                self.advance(cx)
            }
            (Phase::Asking | Phase::Decided, _) if !is_own => {
                self.answered(cx, &response);
                self.advance(cx)
            }
            _ => Action::Wait,
        };
        if self.is_told { self.linger(cx) } else { self.conclude(cx, action) }
    }

    fn on_deadline(&mut self, cx: &mut Context<'_>) -> Action {
        if self.is_told {
            // An answer may be lost. Whoever has given it up by now says so.
            self.sent.clear();
            self.tell_holders(cx);
        }
        if self.phase == Phase::Stale || self.is_told && !self.is_open() {
            return Action::Forget;
        }
        cx.deadline = cx.env.timers.requests.begin(cx.now.mono, cx.op);
        if self.is_told {
            return Action::Wait;
        }
        // What is not decided by now never will be.
        let action = if self.is_decided() { self.give_up() } else { Action::fail(Failure::NobodyLeads) };
        self.conclude(cx, action)
    }

    fn linger(&mut self, cx: &mut Context<'_>) -> Action {
        // What others may have stored is still locked here.
        if self.phase == Phase::Stale || self.storing > 0 || self.is_open() {
            return Action::Wait;
        }
        self.settle(cx);
        self.locks.give_back(cx.shell);
        let is_awaited = |asked: &Asked| matches!(asked.answer, Answer::Awaited | Answer::Held(_));
        let mut written = self.parts.iter().zip(&self.targets).filter(|(part, _)| part.writes());
        let is_settled = written.all(|(_, target)| target.written.pending() == 0);
        let is_over = is_settled && !self.asked.iter().any(is_awaited);
        if is_over || !self.is_given { Action::Forget } else { Action::Wait }
    }

    fn clean_up(&mut self, cx: &mut Context<'_>) {
        if self.is_decided() {
            self.settle(cx);
            self.leave_hints(cx);
        } else {
            self.drop_held(cx);
        }
        self.locks.give_back(cx.shell);
    }
}
