//! Quorum reads with digest requests and blocking read repair, as in Cassandra.
//!
//! 1. The coordinator requests the full record from one replica: this node if it is a replica, otherwise a
//!    live one. It requests digests from as many others as the level needs.
//! 2. If a quorum agrees, that record is the result.
//! 3. Otherwise the coordinator fetches and merges the differing records. Large records under frequent writes
//!    almost always differ briefly, so their digests are first compared a few more times.
//! 4. It sends each replica the rows that it lacks, and replies once a quorum has them.
//!
//! A read therefore returns a record that a quorum is known to hold, or to have replaced with a newer one.
//! Any later read whose quorum overlaps sees it too, so such reads are monotonic. If a replica fails or is
//! slow, the coordinator contacts another. It uses a fallback, which may not have the key, only if too few
//! replicas remain.
//!
//! Read-modify-writes use the same read round.

mod compare;

use gyre_storage::{Cell, KeyRef, Record, RecordBuilder, repeated_name_bytes};

use self::compare::Comparing;
use super::Coordinator;
use super::context::Context;
use super::operation::{Action, AnyOperation, Content, Operation, Origin, Response};
use super::replicas::Replicas;
use super::shell::{Shell, Tag, Ticket, Wanted};
use super::statistics::OperationClass;
use crate::level::{Level, Quorum, Verdict};
use crate::message::{Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::ring::{PLACES_MAX, bit};
use crate::time::{MonoMicros, Now};

impl Coordinator {
    /// Reads the `mode` part of the newest record of `key`. Ends in [`Outcome::Record`].
    pub fn read(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        key: KeyRef<'_>,
        wanted: Wanted,
        level: impl Into<Level>,
    ) {
        self.hot.note(now.mono, key, false);
        let level @ Level { consistency, quorums } = level.into();
        let origin = Origin::Client { tag, class: OperationClass::Read, level: consistency };
        let replicas = self.env.replicas(key, quorums);
        let quorum = replicas.quorum(consistency);
        let mut replicas = replicas.without_room(quorum);
        if let Some(failure) = self.refusal(&replicas, quorum) {
            return self.end(shell, origin, Outcome::Failed(failure));
        }
        self.env.add_keepers(&mut replicas, key, quorums);
        let op = self.operations.next_id();
        let cx = &mut Context::new(&mut self.env, shell, now, op, key);
        // Fast path: one replica meets the level, and this node is a replica.
        let here = replicas.own_place_of(cx.env.config.node);
        let is_decided_here = here.is_some_and(|index| quorum.is_met_with(replicas.counting(bit(index), 0)));
        if is_decided_here && let Some(record) = cx.read_here(0, wanted, level) {
            return self.end(shell, origin, Outcome::Record(record));
        }
        let mut read = ReadRound::new(cx, replicas, (level, quorum), 0, wanted);
        if is_decided_here {
            read.watch_for_slowness(cx);
        } else {
            read.ask_first(cx);
        }
        if let Some(result) = read.advance(cx) {
            return self.end(shell, origin, outcome(result));
        }
        let deadline = self.env.timers.requests.begin(now.mono, op);
        self.operations.insert(op, key, origin, deadline, AnyOperation::Read(Box::new(read)));
    }
}

/// A client's read.
impl Operation for ReadRound {
    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        self.receive(cx, response);
        self.advance(cx).map_or(Action::Wait, |result| Action::Finish(outcome(result)))
    }

    fn on_slow(&mut self, cx: &mut Context<'_>) -> Action {
        self.ask_more(cx);
        self.advance(cx).map_or(Action::Wait, |result| Action::Finish(outcome(result)))
    }

    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        Action::fail(self.timeout())
    }
}

fn outcome(result: Result<Record, Failure>) -> Outcome {
    result.map_or_else(Outcome::Failed, Outcome::Record)
}

/// The state of one replica in a read.
#[derive(Debug, Default)]
enum ReplicaAnswer {
    /// Not contacted.
    #[default]
    Idle,
    DigestAsked,
    RecordAsked,
    /// The replica returned this digest.
    Digest(u64),
    /// The replica returned this record.
    Record(Record),
    /// The replica is down or rejected the request.
    Failed,
}

impl ReplicaAnswer {
    fn is_pending(&self) -> bool {
        matches!(self, ReplicaAnswer::DigestAsked | ReplicaAnswer::RecordAsked)
    }

    fn is_there(&self) -> bool {
        matches!(self, ReplicaAnswer::Digest(_) | ReplicaAnswer::Record(_))
    }

    /// Whether the replica can contribute no rows: it has failed or does not have the key.
    fn is_void(&self) -> bool {
        match self {
            ReplicaAnswer::Failed => true,
            ReplicaAnswer::Digest(digest) => *digest == Record::ABSENT.digest(),
            ReplicaAnswer::Record(record) => record.is_absent(),
            _ => false,
        }
    }

    fn record(&self) -> Option<&Record> {
        if let ReplicaAnswer::Record(record) = self { Some(record) } else { None }
    }
}

/// The phase of a read.
#[derive(Debug)]
enum ReadPhase {
    /// Waiting for a quorum of replies, either digests or records.
    Gather,
    /// The replicas disagree: waiting for a quorum of full records.
    Resolve,
    /// Waiting until a quorum holds the merged record.
    Repair { merged: Record },
}

/// A read of one key at one level.
#[derive(Debug)]
pub(crate) struct ReadRound {
    replicas: Replicas,
    answers: [ReplicaAnswer; PLACES_MAX],
    phase: ReadPhase,
    level: Level,
    /// The quorum that must reply. During read repair, tracks the replicas that hold the merged record.
    quorum: Quorum,
    pub(crate) round: u8,
    /// The part of the local record to read. Peers always send the full record.
    wanted: Wanted,
    pub(crate) started: MonoMicros,
    /// The mask of the replicas contacted after the start, because others were slow or failed.
    asked_late: u8,
    comparing: Comparing,
    /// Whether a replica reported that the key is a [large](Reason::LargeCollection) collection.
    is_too_large: bool,
    /// A replica could not answer, because a transaction on the key is in doubt.
    is_in_doubt: bool,
}

impl ReadRound {
    /// Creates a round at `level` that needs replies from a `quorum` of `replicas`.
    pub(crate) fn new(
        cx: &Context<'_>,
        replicas: Replicas,
        (level, quorum): (Level, Quorum),
        round: u8,
        wanted: Wanted,
    ) -> ReadRound {
        let mut answers = <[ReplicaAnswer; PLACES_MAX]>::default();
        let here = replicas.own_place_of(cx.env.config.node);
        if let Some(own) = here.and_then(|index| answers.get_mut(index)) {
            *own = ReplicaAnswer::RecordAsked;
        }
        ReadRound {
            replicas,
            answers,
            phase: ReadPhase::Gather,
            level,
            quorum,
            round,
            wanted,
            started: cx.now.mono,
            asked_late: 0,
            comparing: Comparing::default(),
            is_too_large: false,
            is_in_doubt: false,
        }
    }

    /// Schedules a hedged read if a spare replica could replace a slow one.
    fn watch_for_slowness(&self, cx: &mut Context<'_>) {
        if self.places(ReplicaAnswer::is_pending) != 0 && self.replicas.len() > self.quorum.needed() {
            cx.watch_for_slowness();
        }
    }

    /// Sends the initial requests, to peers before the local read because their replies take longest.
    pub(crate) fn ask_first(&mut self, cx: &mut Context<'_>) {
        let (replicas, here) = (self.replicas, self.replicas.own_place_of(cx.env.config.node));
        // Each non-replica coordinator starts at its own index, which spreads the reads of a hot key over all
        // replicas.
        let anywhere = usize::try_from(cx.env.config.actor.current() % PLACES_MAX as u64).unwrap_or_default();
        let after_here = here.map_or(anywhere, |index| index + 1);
        let order = (0..replicas.len()).map(|step| (after_here + step) % replicas.len());
        for index in replicas.by_use(order) {
            if self.is_met(|answer| answer.is_pending() || answer.is_there()) {
                break;
            }
            self.ask(cx, index);
        }
        if let Some(index) = here {
            self.ask_record(cx, index);
        }
        self.watch_for_slowness(cx);
    }

    /// Contacts the first live replica that has not been contacted yet. Returns `false` if there is none.
    fn ask_another(&mut self, cx: &mut Context<'_>, may_stand_in: bool) -> bool {
        let replicas = self.replicas;
        let mut places = replicas.by_use(0..replicas.len());
        places.any(|index| (may_stand_in || !replicas.is_stand_in(index)) && self.ask(cx, index))
    }

    /// Sends a request to replica `index`. Returns `false` if it was already contacted or the request cannot
    /// be sent.
    fn ask(&mut self, cx: &mut Context<'_>, index: usize) -> bool {
        if !matches!(self.answers.get(index), Some(ReplicaAnswer::Idle)) {
            return false;
        }
        let (node, is_first) = (self.replicas.contact(index), cx.now.mono == self.started);
        self.asked_late |= if is_first { 0 } else { bit(index) };
        // Request a second full record if the first is late, or if records must be merged anyway.
        let has_source = self.answers.iter().enumerate().any(|(at, answer)| match answer {
            ReplicaAnswer::Record(_) => true,
            ReplicaAnswer::RecordAsked => is_first || cx.is_self(self.replicas.contact(at)),
            _ => false,
        });
        if !has_source || cx.is_self(node) || matches!(self.phase, ReadPhase::Resolve) {
            self.ask_record(cx, index);
        } else {
            let request = cx.op.request(self.round);
            let is_sent = cx.send(node, &Message::Digest { request, level: self.level, key: cx.key });
            self.set(index, if is_sent { ReplicaAnswer::DigestAsked } else { ReplicaAnswer::Failed });
        }
        !matches!(self.answers.get(index), Some(ReplicaAnswer::Failed))
    }

    fn ask_record(&mut self, cx: &mut Context<'_>, index: usize) {
        let (node, request) = (self.replicas.contact(index), cx.op.request(self.round));
        let answer = if cx.is_self(node) {
            cx.read_here(self.round, self.wanted, self.level)
                .map_or(ReplicaAnswer::RecordAsked, ReplicaAnswer::Record)
        } else if cx.send(node, &Message::Read { request, level: self.level, key: cx.key }) {
            ReplicaAnswer::RecordAsked
        } else {
            ReplicaAnswer::Failed
        };
        self.set(index, answer);
    }

    pub(crate) fn receive(&mut self, cx: &mut Context<'_>, response: Response) {
        let Some(index) = self.replicas.index_of(response.from).filter(|_| response.is_of(self.round)) else {
            return;
        };
        let Some(known) = self.answers.get(index) else { return };
        match (&self.phase, response.content) {
            (ReadPhase::Repair { .. }, Content::Applied | Content::Overtaken { .. }) => {
                self.quorum.ack(index);
            }
            (ReadPhase::Repair { .. }, Content::Refused(_) | Content::Lost) => self.quorum.fail(index),
            (ReadPhase::Repair { .. }, _) => {}
            (_, Content::Found(record)) if known.is_pending() => {
                self.take_in(cx, index, ReplicaAnswer::Record(record));
            }
            // Ignored if the read has since switched to full records.
            (_, Content::Versions(record)) if known.is_pending() && self.wanted == Wanted::Versions => {
                self.take_in(cx, index, ReplicaAnswer::Record(record));
            }
            // A duplicate digest must not replace the record that has since been requested.
            (_, Content::Digested(digest)) if matches!(known, ReplicaAnswer::DigestAsked) => {
                self.take_in(cx, index, ReplicaAnswer::Digest(digest));
            }
            (_, Content::Refused(Reason::Large)) => {
                self.is_too_large = true;
                self.set(index, ReplicaAnswer::Failed);
            }
            // A reply remains valid even if its replica fails afterwards.
            (_, content @ (Content::Refused(_) | Content::Lost)) if !known.is_there() => {
                self.is_in_doubt |= matches!(content, Content::Refused(Reason::InDoubt));
                self.set(index, ReplicaAnswer::Failed);
            }
            _ => {}
        }
    }

    /// Records a reply and its latency. The latency of a late request is skipped, because the time since the
    /// start of the round includes the hedge delay, which is itself derived from these samples. Including it
    /// would keep increasing the delay for as long as a replica is unresponsive.
    fn take_in(&mut self, cx: &mut Context<'_>, index: usize, answer: ReplicaAnswer) {
        let is_first = self.asked_late & bit(index) == 0 && matches!(self.phase, ReadPhase::Gather);
        if is_first && !cx.is_self(self.replicas.contact(index)) {
            cx.env.latency.record(cx.now.mono.micros_since(self.started));
        }
        self.set(index, answer);
    }

    /// Advances as far as the replies allow. Returns `Some` when the read has ended.
    pub(crate) fn advance(&mut self, cx: &mut Context<'_>) -> Option<Result<Record, Failure>> {
        if self.is_too_large && self.replicas.own_place_of(cx.env.config.node).is_none() {
            // The other replicas would report the same.
            return Some(Err(Failure::Large));
        }
        if matches!(self.phase, ReadPhase::Gather) {
            if let Some(record) = self.agreed() {
                return Some(Ok(record.clone()));
            }
            if !self.has_enough(cx, ReplicaAnswer::is_there)? {
                return Some(Err(self.timeout()));
            }
            if let Some(index) = self.agreed_digest() {
                // The local record is still being read from disk and no other was requested. Fetch it from
                // just one of the agreeing replicas.
                self.ask_record(cx, index);
                return self.advance(cx);
            }
            if self.compare_again(cx) {
                return None;
            }
            if !self.begin_resolve(cx) {
                return Some(Err(self.timeout()));
            }
        }
        if matches!(self.phase, ReadPhase::Resolve) {
            if !self.has_enough(cx, |answer| answer.record().is_some())? {
                return Some(Err(self.timeout()));
            }
            if self.differ_beyond_part() {
                return Some(Err(Failure::Large));
            }
            self.begin_repair(cx);
        }
        self.advance_repair(cx)
    }

    /// Whether a quorum of replies satisfies `is_usable`, contacting further replicas to replace failed ones.
    /// Returns `None` while outstanding replies can still complete the quorum, and `Some(false)` once they
    /// cannot.
    fn has_enough(&mut self, cx: &mut Context<'_>, there: impl Fn(&ReplicaAnswer) -> bool) -> Option<bool> {
        if self.is_met(&there) {
            return Some(true);
        }
        while !self.is_met(|answer| there(answer) || answer.is_pending()) {
            if !self.ask_another(cx, true) {
                return Some(false);
            }
        }
        None
    }

    /// A record that a quorum holds.
    fn agreed(&self) -> Option<&Record> {
        self.answers.iter().filter_map(ReplicaAnswer::record).find(|record| {
            let digest = record.digest();
            let holds = |answer: &ReplicaAnswer| match answer {
                ReplicaAnswer::Digest(other) => *other == digest,
                ReplicaAnswer::Record(other) => other.digest() == digest,
                _ => false,
            };
            self.is_met(holds)
        })
    }

    /// A replica whose digest a quorum has returned, provided that no replica has returned a record.
    fn agreed_digest(&self) -> Option<usize> {
        let digest = |answer: &ReplicaAnswer| {
            if let ReplicaAnswer::Digest(digest) = answer { Some(*digest) } else { None }
        };
        let has_record = self.answers.iter().any(|answer| answer.record().is_some());
        let is_agreed =
            |answer| digest(answer).is_some_and(|one| self.is_met(|other| digest(other) == Some(one)));
        if has_record { None } else { self.answers.iter().position(is_agreed) }
    }

    /// Fetches the records of the replicas whose digests differ. Returns `false` if no record is available.
    fn begin_resolve(&mut self, cx: &mut Context<'_>) -> bool {
        if std::mem::replace(&mut self.wanted, Wanted::Record) == Wanted::Versions
            && let Some(here) = self.replicas.index_of(cx.env.config.node)
            && self.answers.get(here).is_some_and(|answer| answer.is_there() || answer.is_pending())
        {
            // Merging and read repair need the full record.
            self.ask_record(cx, here);
        }
        let first = self.answers.iter().find_map(ReplicaAnswer::record).cloned();
        cx.env.statistics.digest_mismatches += u64::from(first.is_some());
        self.phase = ReadPhase::Resolve;
        for index in 0..self.replicas.len() {
            let Some(&ReplicaAnswer::Digest(digest)) = self.answers.get(index) else { continue };
            // The digest of a collection omits element tombstones, which the merge needs.
            match first.as_ref().filter(|first| first.digest() == digest && first.elements().is_none()) {
                Some(first) => self.set(index, ReplicaAnswer::Record(first.clone())),
                // This hint holder has already reported that it lacks the key, and it receives no repair.
                None if self.replicas.is_beyond(index) && digest == Record::ABSENT.digest() => {
                    self.set(index, ReplicaAnswer::Record(Record::ABSENT));
                }
                None => self.ask_record(cx, index),
            }
        }
        self.places(|answer| answer.record().is_some() || answer.is_pending()) != 0
    }

    /// Merges the fetched records and sends each replica the rows that it lacks.
    fn begin_repair(&mut self, cx: &mut Context<'_>) {
        let replicas = self.replicas;
        let merged = self.answers.iter().filter_map(ReplicaAnswer::record);
        let merged = merged.fold(Record::ABSENT, |all, one| all.merge(one));
        let of_list = self.answers.iter().enumerate().filter(|&(index, _)| !replicas.is_beyond(index));
        let held = of_list.filter_map(|(_, answer)| answer.record());
        let lacking = held.map(|held| missing_in(held, &merged, cx.key));
        let lacking = lacking.fold(Record::ABSENT, |all, one| all.merge(&one));
        self.phase = ReadPhase::Repair { merged };
        let heard = self.places(|answer| answer.record().is_some());
        for index in
            (0..replicas.len()).filter(|&index| heard & bit(index) != 0 && !replicas.is_beyond(index))
        {
            self.repair(cx, index);
        }
        // Replicas that have not replied probably lack the same rows, so repair them in the background. Skip
        // fallbacks, which probably lack everything and do not need it.
        for (index, node) in self.replicas.iter().filter(|&(index, _)| heard & bit(index) == 0) {
            let is_told = !self.replicas.is_stand_in(index)
                && !lacking.is_absent()
                && send_repair(cx, node, RequestId::NONE, &lacking);
            cx.env.statistics.repairs_background += u64::from(is_told);
        }
    }

    /// Sends replica `index` the rows of the merged record that it lacks, or all rows if it has not replied.
    fn repair(&mut self, cx: &mut Context<'_>, index: usize) {
        let ReadPhase::Repair { merged } = &self.phase else { return };
        let Some(answer) = self.answers.get_mut(index) else { return };
        let missing = missing_in(answer.record().unwrap_or(&Record::ABSENT), merged, cx.key);
        if missing.is_absent() {
            return self.quorum.ack(index);
        }
        cx.env.statistics.repairs_blocking += u64::from(answer.record().is_some());
        let (node, request) = (self.replicas.contact(index), cx.op.request(self.round));
        if !send_repair(cx, node, request, &missing) {
            return self.quorum.fail(index);
        }
        if answer.record().is_none() {
            *answer = ReplicaAnswer::Record(Record::ABSENT);
        }
        // If the contact is a fallback, store a hint so that the owner also receives the rows.
        let newest = merged.newest_version();
        if self.replicas.is_stand_in(index) && !cx.keep_hint(node, self.replicas.owner(index), newest) {
            cx.shell.drop_hint(cx.key, newest);
        }
    }

    /// Waits for the repairs. A replica that fails meanwhile is replaced by one that has not been contacted.
    fn advance_repair(&mut self, cx: &mut Context<'_>) -> Option<Result<Record, Failure>> {
        loop {
            let ReadPhase::Repair { merged } = &self.phase else { return None };
            if self.quorum.verdict() == Verdict::Met {
                return Some(Ok(merged.clone()));
            }
            // No repair is outstanding for a replica that has not replied.
            let (heard, pending) = (self.places(|answer| answer.record().is_some()), self.quorum.pending());
            if self.quorum.is_met_with(heard & pending) {
                return None;
            }
            let is_idle = |&(index, node): &(usize, NodeId)| {
                pending & !heard & bit(index) != 0 && cx.env.is_alive(node)
            };
            let Some((index, _)) = self.replicas.iter().find(is_idle) else {
                return Some(Err(self.timeout()));
            };
            self.repair(cx, index);
        }
    }

    /// Hedges a slow read by contacting one more replica. A fallback alone must not decide the result while a
    /// replica is merely slow.
    pub(crate) fn ask_more(&mut self, cx: &mut Context<'_>) {
        self.comparing.is_due = true;
        let is_repairing = matches!(self.phase, ReadPhase::Repair { .. });
        if !is_repairing && self.ask_another(cx, self.quorum.needed() > 1) {
            cx.env.statistics.speculative_retries += 1;
        }
    }

    /// The failure of a read that can no longer meet its level, or has timed out.
    pub(crate) fn timeout(&self) -> Failure {
        if self.is_too_large {
            return Failure::Large;
        }
        if self.is_in_doubt {
            return Failure::InDoubt;
        }
        let acked = match &self.phase {
            ReadPhase::Repair { .. } => self.quorum.acked(),
            _ => {
                let answers = self.answers.iter().enumerate();
                answers
                    .filter(|(index, answer)| answer.is_there() && !self.replicas.is_beyond(*index))
                    .count()
            }
        };
        Failure::Timeout { needed: self.quorum.needed(), acked }
    }

    fn set(&mut self, index: usize, answer: ReplicaAnswer) {
        if let Some(place) = self.answers.get_mut(index) {
            *place = answer;
        }
    }

    /// Whether the replicas whose replies match form a quorum.
    fn is_met(&self, matching: impl Fn(&ReplicaAnswer) -> bool) -> bool {
        let mut places = self.places(matching);
        if self.replicas.has_doubtful() {
            places = self.replicas.counting(places, self.places(ReplicaAnswer::is_void));
        }
        self.quorum.is_met_with(places)
    }

    /// The mask of the replicas whose replies match.
    fn places(&self, matching: impl Fn(&ReplicaAnswer) -> bool) -> u8 {
        let answers = self.answers.iter().take(self.replicas.len()).enumerate();
        answers.filter(|(_, answer)| matching(answer)).fold(0, |places, (index, _)| places | bit(index))
    }
}

/// The rows of `merged` that `stored` lacks.
fn missing_in(held: &Record, merged: &Record, key: KeyRef<'_>) -> Record {
    if held.is_absent() && merged.elements().is_none() {
        return merged.clone();
    }
    let mut missing = RecordBuilder::default();
    merged.rows_missing_in(held, key).for_each(|row| missing.add(&row));
    missing.build()
}

/// Sends `rows` to `node`, which may be this node. Returns `false` if they cannot be sent.
pub(super) fn send_repair(cx: &mut Context<'_>, node: NodeId, request: RequestId, rows: &Record) -> bool {
    if cx.is_self(node) {
        let ticket = if request == RequestId::NONE { Ticket::Nobody } else { Ticket::Op(request) };
        apply_rows(cx.shell, ticket, cx.key, rows);
        return true;
    }
    cx.send(node, &Message::Repair { request, key: cx.key, record: rows.clone() })
}

/// If separate element rows would repeat more bytes of the key name than this, the shell receives one element
/// patch, which contains the name once.
const PATCHED_FROM_BYTES: usize = 1 << 20;

/// Stores all of `rows` locally. The rows of one event-loop iteration are committed together or in order, so
/// the result of the last row applies to all.
pub(crate) fn apply_rows(shell: &mut dyn Shell, ticket: Ticket, key: KeyRef<'_>, rows: &Record) {
    if repeated_name_bytes(key.key, 1) > 0
        && rows
            .elements()
            .is_some_and(|all| repeated_name_bytes(key.key, all.rows().count()) > PATCHED_FROM_BYTES)
    {
        return rows.each_row(key, |row| {
            shell.apply(if row.cell == Cell::Patch { ticket } else { Ticket::Nobody }, row);
        });
    }
    let mut rows = rows.rows(key).peekable();
    while let Some(row) = rows.next() {
        shell.apply(if rows.peek().is_some() { Ticket::Nobody } else { ticket }, &row);
    }
}
