//! The simulated shell around a coordinator: the production store, the simulated network, and a disk with
//! latency.

use gyre_cluster::clock::HybridClock;
use gyre_cluster::coordinator::{Claim, LinkId, Lock, OpId, Shell, Tag, Ticket};
use gyre_cluster::key::KeyBuf;
use gyre_cluster::message::{CasMode, HintTargets, Message, Reason, RequestId, ScanRange};
use gyre_cluster::modify::Crowd;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;
use gyre_cluster::time::MonoMicros;
use gyre_cluster::topology::Databases;
use gyre_cluster::transaction::Intent;
use gyre_cluster::transaction::paxos::PaxosRequest;
use gyre_storage::{Cell, Extent, Hlc, KeyRef, Record, Row, Slot, SlotSet, Store, UnixMillis, Version};

use crate::checkers::owed::Promise;
use crate::commit::{Pending, Waiting};
use crate::event::{Event, Local};
use crate::history::Key;
use crate::mutation::{Distortion, Mutation};
use crate::network::{LinkIndex, WorkerAt};
use crate::node::{Locks, node_id};
use crate::queue::{MS, Micros, SECOND};
use crate::surroundings::Env;

/// The maximum commit latency of the slowest disk.
const COMMIT_TIME_MAX: Micros = 5 * SECOND;

/// The environment of one worker's coordinator, for one input.
pub(crate) struct SimShell<'a> {
    pub(crate) at: WorkerAt,
    pub(crate) boot: u32,
    /// The highest reading of the node's wall clock so far.
    pub(crate) latest_wall_ms: u64,
    pub(crate) store: &'a Store,
    pub(crate) hlc: &'a HybridClock,
    pub(crate) locks: &'a mut Locks,
    pub(crate) distortion: &'a mut Distortion,
    pub(crate) pending: &'a mut Pending,
    pub(crate) disk_slowness: u64,
    /// The version of the last row that this node created in this call.
    pub(crate) stamped: Option<Version>,
    pub(crate) env: &'a mut Env,
}

impl SimShell<'_> {
    pub(crate) fn later(&mut self, delay: Micros, local: Local) {
        let event = Event::Worker { at: self.at, boot: self.boot, local };
        self.env.queue.after(delay, event);
    }

    fn disk_delay(&mut self, most: Micros) -> Micros {
        self.env.random.below(most) * self.disk_slowness
    }

    /// The record of `key` as this node would return it, or `None` if the disk has failed.
    pub(crate) fn read_store(&mut self, key: KeyRef<'_>) -> Option<Record> {
        let record = self.store.read(key).ok()?;
        self.note_held(key, &record);
        Some(self.distortion.read(key, record))
    }

    /// Records that this node holds `record`. Anti-entropy stores rows without this shell, and a replica may then acknowledge them.
    fn note_held(&mut self, key: KeyRef<'_>, record: &Record) {
        let row = (key.hash64(), record.newest_version());
        self.env.receipts.stored(self.at.node, [row], self.env.queue.now());
    }

    /// Whether the read would report that the key has a large, uncached collection. If so, loads the
    /// collection.
    pub(crate) fn is_too_large(&mut self, key: KeyRef<'_>) -> bool {
        let is_too_large =
            key.extent == Extent::Ready && matches!(self.store.read_ready(key, true), Ok(None));
        is_too_large && self.store.warm(key).is_ok()
    }

    /// Schedules the commit of the current batch, unless it is already scheduled.
    fn open_batch(&mut self) {
        if std::mem::replace(&mut self.pending.is_open, true) {
            return;
        }
        let now = self.env.queue.now();
        let delay = (self.env.commit_time() * self.disk_slowness).min(COMMIT_TIME_MAX);
        self.pending.last_commit_at = self.pending.last_commit_at.max(now + delay);
        let wait = self.pending.last_commit_at - now;
        self.later(wait, Local::Commit);
        if self.env.mutation == Some(Mutation::AckBeforeApply) {
            self.later(wait / 2, Local::EarlyAcknowledgement);
        }
    }

    /// Records an operation that waits for a row of the batch.
    fn note_pending(&mut self, waiting: Waiting, row: &Row<'_>) {
        self.env.journal.stored(row);
        self.pending.row_ids.push((row.key.hash64(), row.version));
        self.pending.waiting.push(waiting);
        if self.distortion.wants_rows() {
            self.pending.rows.push((row.key.key.to_vec(), Record::of_row(row)));
        }
    }

    /// Records a row that this node coordinates. This includes repairs, whose rows are already in the
    /// journal.
    fn note_stamped(&mut self, row: &Row<'_>) {
        self.stamped = Some(row.version);
        if row.version.node == node_id(self.at.node).0 {
            // The server persists the clock before it sends any output of the event-loop iteration.
            let _ = self.store.persist_clock(row.version.hlc);
        }
        let now = self.env.queue.now();
        self.env.journal.stamped(row, self.at.node, self.latest_wall_ms, now);
    }
}

impl Shell for SimShell<'_> {
    fn send(&mut self, to: NodeId, message: &Message<'_>) -> bool {
        if let Message::Apply { row, .. } | Message::Change { row, .. } = message {
            self.note_stamped(row);
        }
        if let Message::KeepHint { target, key, missed } = *message
            && let Some(promise) = promise(target, key, missed)
        {
            self.env.owed.ask(promise);
        }
        let distorted;
        let message = match (message, self.env.mutation) {
            (
                &Message::Modify {
                    request,
                    key,
                    asked_at,
                    former_primary,
                    may_fail_over,
                    levels,
                    modify,
                    ..
                },
                Some(Mutation::DeadlineIgnored),
            ) => {
                let deadline = UnixMillis(u64::MAX);
                distorted = Message::Modify {
                    request,
                    key,
                    deadline,
                    asked_at,
                    former_primary,
                    may_fail_over,
                    levels,
                    modify,
                };
                &distorted
            }
            (
                &Message::Modify {
                    request,
                    key,
                    deadline,
                    asked_at,
                    levels,
                    modify,
                    former_primary: Some(_),
                    may_fail_over,
                },
                Some(Mutation::TakenOverDone),
            ) => {
                let former_primary = None;
                distorted = Message::Modify {
                    request,
                    key,
                    deadline,
                    asked_at,
                    former_primary,
                    may_fail_over,
                    levels,
                    modify,
                };
                &distorted
            }
            (&Message::Change { request, mode: CasMode::Store, row, .. }, Some(Mutation::ApartIgnored)) => {
                distorted = Message::Apply { request, row, hints: HintTargets::NONE };
                &distorted
            }
            (Message::Change { row, .. }, Some(Mutation::LeaderFirst)) => {
                self.apply(Ticket::Nobody, row);
                message
            }
            (Message::Prepare { bytes, .. }, Some(Mutation::CoordinatorFirst)) => {
                for part in Intent::decode(bytes).expect("a sent intent is well-formed").parts {
                    part.rows.rows(part.key()).for_each(|row| self.apply(Ticket::Nobody, &row));
                }
                message
            }
            (
                &Message::Change { request, mode: CasMode::Store, row, .. },
                Some(Mutation::IncrementUnchecked),
            ) if matches!(row.cell, Cell::Counter { .. }) => {
                distorted = Message::Apply { request, row, hints: HintTargets::NONE };
                &distorted
            }
            (
                Message::Paxos { transaction, step: PaxosRequest::Promise(_), .. },
                Some(Mutation::RecoveryDelayed),
            ) if self.hlc.now().millis() < transaction.0.hlc.millis() + 5_000 => {
                return false;
            }
            _ => message,
        };
        if matches!(message, Message::Prepare { .. }) {
            // Transaction IDs are versions, so the server persists the clock before it sends any output of
            // the event-loop iteration.
            let _ = self.store.persist_clock(self.hlc.now());
        }
        let Env { queue, random, network, names, mutation, .. } = &mut *self.env;
        let (to, clock) = (names[&to], self.hlc.now());
        if let (Message::Repair { request, .. }, Some(Mutation::NoReadRepair)) = (message, *mutation) {
            return *request == RequestId::NONE
                || network.pretend_answer(queue, random, self.at, to, *request, clock);
        }
        if let (Message::Change { request, row, .. }, Some(Mutation::AcceptanceAssumed)) =
            (message, *mutation)
            && row.cell == Cell::Patch
        {
            network.pretend_answer(queue, random, self.at, to, *request, clock);
        }
        network.send(queue, random, self.at, to, message, clock)
    }

    fn stalled_since(&mut self, peer: NodeId, now: MonoMicros) -> Option<MonoMicros> {
        let link = LinkIndex::of(self.at, self.env.names[&peer], self.env.network.nodes);
        let pulse = self.env.network.pulse(link);
        let since = pulse.stalled_since();
        if pulse.must_ask(now) {
            self.send(peer, &Message::Ping { nonce: now.0 });
        }
        since
    }

    fn respond(&mut self, link: LinkId, message: &Message<'_>) {
        if self.env.mutation == Some(Mutation::RejectionIgnored)
            && matches!(message, Message::Failed { reason: Reason::Busy, .. })
        {
            return;
        }
        let Env { queue, random, network, .. } = &mut *self.env;
        network.respond(queue, random, self.at.node, link, message, self.hlc.now());
    }

    fn may_have_newer(&self, row: &Row<'_>) -> bool {
        self.env.mutation != Some(Mutation::OvertakenIgnored)
            && self.store.may_have_newer(row.key, row.version)
    }

    fn begin_change(&mut self, key: KeyRef<'_>, version: Version) -> bool {
        self.env.journal.reserved(self.at.node, key, version);
        self.env.mutation == Some(Mutation::ChangeUnmarked) || self.store.begin_change(key, version)
    }

    fn doubt(&mut self, key: KeyRef<'_>, version: Version) {
        self.store.doubt(key, version);
    }

    fn take_over(&mut self, key_hash: u64, asked_at: Hlc) {
        self.store.take_over(key_hash, asked_at);
    }

    fn is_taken_over(&self, key_hash: u64, asked_at: Hlc) -> bool {
        self.env.mutation != Some(Mutation::TakenOverAccepted) && self.store.is_taken_over(key_hash, asked_at)
    }

    fn apply(&mut self, ticket: Ticket, row: &Row<'_>) {
        self.env.trace(format_args!("{}: stores {row:?}", self.at.node));
        match ticket {
            Ticket::Op(_) | Ticket::Versions(_) => self.note_stamped(row),
            Ticket::Peer { .. }
            | Ticket::Accepted { .. }
            | Ticket::Transaction(_)
            | Ticket::LogDeletion(_)
            | Ticket::Nobody => {
                self.env.journal.received(row);
            }
        }
        self.open_batch();
        self.pending.batch.push(row);
        let string = (row.cell == Cell::Register).then(|| (row.key.hash64(), row.version.hlc));
        self.note_pending(Waiting { ticket, string }, row);
    }

    fn hint(&mut self, target: NodeId, key: KeyRef<'_>, missed: Version) {
        self.open_batch();
        let is_kept = self.store.hint(&mut self.pending.batch, target.0, key, missed);
        // The transaction workload's keys are not among the plan's keys.
        let Some(promise) = promise(target, key, missed) else { return };
        if is_kept {
            self.pending.hints.push(promise);
        } else {
            self.env.owed.excuse(promise.key, missed);
        }
    }

    fn drop_hint(&mut self, key: KeyRef<'_>, missed: Version) {
        self.open_batch();
        self.pending.batch.drop_hint(key, missed);
        if let Some(key) = Key::index_of(key.key) {
            self.env.owed.excuse(key, missed);
        }
    }

    fn log(&mut self, ticket: Ticket, key: &[u8], value: Option<&[u8]>) {
        // The server persists the clock before it sends the reply.
        let _ = self.store.persist_clock(self.hlc.now());
        self.open_batch();
        self.pending.batch.log(key, value);
        self.pending.waiting.push(Waiting { ticket, string: None });
    }

    fn is_complete(&self, slot: Slot) -> bool {
        self.store.is_complete(slot)
    }

    fn accepts_rows(&self) -> bool {
        self.store.accepts_own_cells()
    }

    fn read(&mut self, ticket: Ticket, key: KeyRef<'_>) -> Option<Record> {
        if let Ok(Some(record)) = self.store.try_read(key) {
            self.note_held(key, &record);
            return Some(self.distortion.read(key, record));
        }
        let delay = self.disk_delay(3 * MS);
        self.later(delay, Local::Record { ticket, key: KeyBuf::of(key) });
        None
    }

    fn scan(&mut self, ticket: Ticket, range: &ScanRange) {
        let delay = self.disk_delay(2 * MS);
        self.later(delay, Local::Page { ticket, range: *range });
    }

    fn count(&mut self, ticket: Ticket, slots: &SlotSet) {
        let delay = self.disk_delay(2 * MS);
        self.later(delay, Local::Count { ticket, slots: slots.clone() });
    }

    fn set_horizon(&mut self, ticket: Ticket, databases: Databases, version: Version) {
        let delay = self.disk_delay(2 * MS);
        self.env.journal.flushed(version);
        self.later(delay, Local::Horizon { ticket, databases, version });
    }

    fn lock(&mut self, key_hash: u64, op: OpId, claim: Claim) -> Lock {
        match self.env.mutation {
            Some(Mutation::KeysUnlocked) => Lock::Taken,
            _ => self.locks.lock(key_hash, self.at.worker, op, claim),
        }
    }

    fn unlock(&mut self, key_hash: u64) {
        if self.env.mutation == Some(Mutation::KeysUnlocked) {
            return;
        }
        if let Some((worker, op)) = self.locks.unlock(key_hash) {
            let delay = self.env.random.below(200);
            let at = WorkerAt { worker, ..self.at };
            let local = Local::Locked { op, key_hash };
            self.env.queue.after(delay, Event::Worker { at, boot: self.boot, local });
        }
    }

    fn crowded(&mut self, key: KeyRef<'_>, crowd: Crowd) {
        if let (Crowd::Merged { .. }, Some(key)) = (crowd, Key::index_of(key.key)) {
            self.env.merged_siblings.push(key);
        }
    }

    fn finish(&mut self, tag: Tag, outcome: Outcome, receipt: Option<Receipt>) {
        self.env.trace(format_args!("{}: {tag:x?} ends in {outcome:?}", self.at.node));
        self.env.receipts.end(tag, &outcome, receipt, self.env.mutation, self.env.queue.now());
        self.env.finished.push((tag, outcome));
    }
}

fn promise(target: NodeId, key: KeyRef<'_>, version: Version) -> Option<Promise> {
    Some(Promise { key: Key::index_of(key.key)?, version, target: target.0 })
}
