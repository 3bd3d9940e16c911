//! The simulated *shell*, which performs a coordinator's I/O. It uses the production store, the simulated
//! network, and a disk with latency.

use gyre_cluster::clock::HybridClock;
use gyre_cluster::coordinator::{CompletionTag, LinkId, LockRequest, LockResult, OpId, Shell, Tag};
use gyre_cluster::key::KeyBuf;
use gyre_cluster::message::{CasMode, HintTargets, Message, Reason, RequestId, ScanRange};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;
use gyre_cluster::rmw::SiblingAlert;
use gyre_cluster::shipping::{Fragment, Reassembly};
use gyre_cluster::time::MonoMicros;
use gyre_cluster::topology::DatabaseRange;
use gyre_cluster::transaction::Intent;
use gyre_cluster::transaction::paxos::PaxosRequest;
use gyre_storage::{Cell, Hlc, KeyRef, Projection, Record, Row, Slot, SlotSet, Store, UnixMillis, Version};

use crate::checkers::handoff::PendingHint;
use crate::commit::{CommitWaiter, PendingCommit};
use crate::environment::Env;
use crate::event::{Event, WorkerEvent};
use crate::fault::FaultEvent;
use crate::history::Key;
use crate::network::{LinkIndex, WorkerAddress};
use crate::node::{Locks, node_id};
use crate::planted_bug::{PlantedBug, StoreBug};
use crate::queue::{MS, Micros, SECOND};

/// The maximum duration of a commit, however slow the disk is.
const COMMIT_TIME_MAX: Micros = 5 * SECOND;

/// The shell of one worker's coordinator. A new one is built for each call into the coordinator.
pub(crate) struct SimShell<'a> {
    pub(crate) address: WorkerAddress,
    /// How many times the node has started or stopped. Each event carries this number, so that the events of
    /// an earlier process can be ignored.
    pub(crate) generation: u32,
    /// The highest wall-clock time that the node has used so far, in Unix milliseconds.
    pub(crate) latest_wall_ms: u64,
    pub(crate) store: &'a Store,
    pub(crate) hlc: &'a HybridClock,
    pub(crate) locks: &'a mut Locks,
    /// How the enabled planted bug (a deliberate defect that tests the checkers) changes the store's
    /// behavior.
    pub(crate) store_bug: &'a mut StoreBug,
    /// The batch that this worker will commit next, and the operations that wait for that commit.
    pub(crate) pending: &'a mut PendingCommit,
    /// The factor by which all disk latencies are multiplied.
    pub(crate) disk_slowdown: u64,
    /// The version of the last row that the coordinator created or repaired during the current call.
    pub(crate) last_version: Option<Version>,
    pub(crate) env: &'a mut Env,
}

impl SimShell<'_> {
    pub(crate) fn schedule(&mut self, delay: Micros, payload: WorkerEvent) {
        let event = Event::Worker { address: self.address, generation: self.generation, payload };
        self.env.queue.after(delay, event);
    }

    fn disk_delay(&mut self, delay_max: Micros) -> Micros {
        self.env.random.below(delay_max) * self.disk_slowdown
    }

    /// The record of `key` as this node would return it for `completion`, or `None` if the read fails.
    pub(crate) fn read_store(&mut self, completion: CompletionTag, key: KeyRef<'_>) -> Option<Record> {
        let record = match completion {
            CompletionTag::OwnCells(_) => self.store.load_even_if_incomplete(key).ok()?,
            _ => self.store.load(key).ok()?,
        };
        self.check_read(key, &record);
        Some(self.store_bug.read(key, record))
    }

    /// Compares `record` with the rows if it was read from pages. Records that this node holds it, for the checker
    /// that verifies the replies to `WAIT`. This is
    /// done on every read, because anti-entropy stores rows without going through this shell, and the replica
    /// may later acknowledge such a row.
    fn check_read(&mut self, key: KeyRef<'_>, record: &Record) {
        self.env.pages.check(self.address.node, self.store, key, record);
        let row = (key.hash64(), record.newest_version());
        self.env.receipts.record_stored(self.address.node, [row], self.env.queue.now());
    }

    /// Whether the store declines a read of `key` because the key holds a large collection whose pages have yet to be
    /// built, and the reader has asked not to wait for that.
    pub(crate) fn decline_large_read(&mut self, completion: CompletionTag, key: KeyRef<'_>) -> bool {
        let read = || match completion {
            CompletionTag::OwnCells(_) => self.store.read_even_if_incomplete(key),
            _ => self.store.read_unless_large(key, true),
        };
        key.projection == Projection::WholeIfReady
            && matches!(read(), Ok(None))
            && self.store.needs_full_scan(key)
    }

    /// Schedules the commit of the current batch, unless it is already scheduled.
    fn schedule_commit(&mut self) {
        if std::mem::replace(&mut self.pending.is_scheduled, true) {
            return;
        }
        let now = self.env.queue.now();
        let delay = (self.env.commit_time() * self.disk_slowdown).min(COMMIT_TIME_MAX);
        self.pending.last_commit_at = self.pending.last_commit_at.max(now + delay);
        let time_until_commit = self.pending.last_commit_at - now;
        self.schedule(time_until_commit, WorkerEvent::Commit);
        if self.env.bug == Some(PlantedBug::AckBeforeApply) {
            self.schedule(time_until_commit / 2, WorkerEvent::EarlyAcknowledgment);
        }
    }

    /// Registers `waiter` to be notified once the current batch, which contains `row`, has been committed.
    fn add_waiter(&mut self, waiter: CommitWaiter, row: &Row<'_>) {
        self.env.journal.record_stored(row);
        self.pending.row_ids.push((row.key.hash64(), row.version));
        self.pending.waiters.push(waiter);
        if self.store_bug.needs_committed_rows() {
            self.pending.rows.push((row.key.key.to_vec(), Record::from_row(row)));
        }
    }

    /// Reports a row that this node sends or stores as a coordinator to the *journal*, which is the checkers'
    /// list of all rows ever created. A new row is added to the journal. A row that is sent as a repair is
    /// already in it.
    fn record_coordinated_row(&mut self, row: &Row<'_>) {
        self.last_version = Some(row.version);
        if row.version.node == node_id(self.address.node).0 {
            // Like the server, persist an upper bound of the clock before a new version leaves the node, so
            // that a restarted process cannot assign the same version again.
            let _ = self.store.persist_clock(row.version.hlc);
        }
        let now = self.env.queue.now();
        self.env.journal.record_sent(row, self.address.node, self.latest_wall_ms, now);
    }
}

impl Shell for SimShell<'_> {
    fn send(&mut self, to: NodeId, message: &Message<'_>) -> bool {
        if let Message::Apply { row, .. } | Message::Cas { row, .. } = message {
            self.record_coordinated_row(row);
        }
        if let Message::StoreHint { target, key, missed_version } = *message
            && let Some(pending_hint) = pending_hint(target, key, missed_version)
        {
            self.env.handoff.record_hint_request(pending_hint);
        }
        // An enabled planted bug may alter or drop the message, or store the message's rows too early.
        let distorted_message;
        let message = match (message, self.env.bug) {
            (
                &Message::Rmw {
                    request, key, requested_at, former_primary, may_fail_over, levels, rmw, ..
                },
                Some(PlantedBug::DeadlineIgnored),
            ) => {
                let deadline = UnixMillis(u64::MAX);
                distorted_message = Message::Rmw {
                    request,
                    key,
                    deadline,
                    requested_at,
                    former_primary,
                    may_fail_over,
                    levels,
                    rmw,
                };
                &distorted_message
            }
            (
                &Message::Rmw {
                    request,
                    key,
                    deadline,
                    requested_at,
                    levels,
                    rmw,
                    former_primary: Some(_),
                    may_fail_over,
                },
                Some(PlantedBug::FailoverRunsTwice),
            ) => {
                let former_primary = None;
                distorted_message = Message::Rmw {
                    request,
                    key,
                    deadline,
                    requested_at,
                    former_primary,
                    may_fail_over,
                    levels,
                    rmw,
                };
                &distorted_message
            }
            (
                &Message::Cas { request, mode: CasMode::Store, row, .. },
                Some(PlantedBug::CasConflictIgnored),
            ) => {
                distorted_message = Message::Apply { request, row, hints: HintTargets::NONE };
                &distorted_message
            }
            (Message::Cas { row, .. }, Some(PlantedBug::StoredBeforeAccepted)) => {
                self.apply(CompletionTag::Ignored, row);
                message
            }
            (Message::Prepare { bytes, .. }, Some(PlantedBug::AppliedBeforePrepared)) => {
                for part in Intent::decode(bytes).expect("a sent intent is well-formed").parts {
                    part.rows.rows(part.key()).for_each(|row| self.apply(CompletionTag::Ignored, &row));
                }
                message
            }
            (
                &Message::Cas { request, mode: CasMode::Store, row, .. },
                Some(PlantedBug::IncrementWithoutCas),
            ) if matches!(row.cell, Cell::Counter { .. }) => {
                distorted_message = Message::Apply { request, row, hints: HintTargets::NONE };
                &distorted_message
            }
            (
                Message::Paxos { transaction, step: PaxosRequest::RequestPromise(_), .. },
                Some(PlantedBug::RecoveryDelayed),
            ) if self.hlc.latest().millis() < transaction.0.hlc.millis() + 5_000 => {
                return false;
            }
            _ => message,
        };
        if matches!(message, Message::Prepare { .. } | Message::Stage { .. }) {
            // A transaction's ID is a version. Like the server, persist an upper bound of the clock before
            // the ID leaves the node, so that a restarted process cannot use the same ID again.
            let _ = self.store.persist_clock(self.hlc.latest());
        }
        let Env { queue, random, network, node_indices, bug, .. } = &mut *self.env;
        let (to, clock) = (node_indices[&to], self.hlc.latest());
        if let (Message::MergeRows { request, .. }, Some(PlantedBug::NoReadRepair)) = (message, *bug) {
            return *request == RequestId::NONE
                || network.forge_response(queue, random, self.address, to, *request, clock);
        }
        if let (Message::Cas { request, row, .. }, Some(PlantedBug::AcceptanceAssumed)) = (message, *bug)
            && row.cell == Cell::Patch
        {
            network.forge_response(queue, random, self.address, to, *request, clock);
        }
        match (message, *bug) {
            (Message::Ship { request, .. }, Some(PlantedBug::ShipmentLost)) if random.chance(100) => {
                return network.forge_response(queue, random, self.address, to, *request, clock);
            }
            (Message::Ship { request, bytes }, Some(PlantedBug::ShipmentSplit))
                if let Ok(fragment) = Fragment::decode(bytes)
                    && fragment.is_whole_batch() =>
            {
                let writes = Reassembly::default().push(&fragment, self.store.spill_space());
                for parts in writes.expect("a sent batch is well-formed").into_iter().flatten() {
                    let first_key = Message::MergeRows {
                        request: RequestId::NONE,
                        key: parts[0].key(),
                        record: parts[0].rows.clone(),
                    };
                    network.send(queue, random, self.address, to, &first_key, clock);
                }
                return network.forge_response(queue, random, self.address, to, *request, clock);
            }
            _ => {}
        }
        network.send(queue, random, self.address, to, message, clock)
    }

    fn stalled_since(&mut self, peer: NodeId, now: MonoMicros) -> Option<MonoMicros> {
        let link = LinkIndex::of(self.address, self.env.node_indices[&peer], self.env.network.nodes);
        let stall_detector = self.env.network.stall_detector(link);
        let since = stall_detector.stalled_since();
        if stall_detector.should_ping(now) {
            self.send(peer, &Message::Ping { nonce: now.0 });
        }
        since
    }

    fn respond(&mut self, link: LinkId, message: &Message<'_>) {
        if let (Some(remaining), Message::Voted { .. }) = (self.env.votes_until_crash, message) {
            self.env.votes_until_crash = remaining.checked_sub(1);
            if remaining == 0 {
                self.env.queue.after(0, Event::Fault(FaultEvent::CrashAll));
            }
        }
        if self.env.bug == Some(PlantedBug::RejectionIgnored)
            && matches!(message, Message::Failed { reason: Reason::Busy, .. })
        {
            return;
        }
        let Env { queue, random, network, .. } = &mut *self.env;
        network.respond(queue, random, self.address.node, link, message, self.hlc.latest());
    }

    fn may_have_newer_row(&self, row: &Row<'_>) -> bool {
        self.env.bug != Some(PlantedBug::SupersededIgnored)
            && self.store.may_have_newer_row(row.key, row.version)
    }

    fn begin_rmw(&mut self, key: KeyRef<'_>, version: Version) -> bool {
        self.env.journal.record_reservation(self.address.node, key, version);
        self.env.bug == Some(PlantedBug::RmwNotRegistered) || self.store.begin_rmw(key, version)
    }

    fn record_unknown_outcome(&mut self, key: KeyRef<'_>, version: Version) {
        self.store.record_unknown_outcome(key, version);
    }

    fn record_failover(&mut self, key_hash: u64, requested_at: Hlc) {
        self.store.record_failover(key_hash, requested_at);
    }

    fn is_fenced_by_failover(&self, key_hash: u64, requested_at: Hlc) -> bool {
        self.env.bug != Some(PlantedBug::OldPrimaryAccepted)
            && self.store.may_have_failed_over(key_hash, requested_at)
    }

    fn has_recorded_failover(&self, key_hash: u64, requested_at: Hlc) -> bool {
        self.store.has_recorded_failover(key_hash, requested_at)
    }

    fn apply(&mut self, completion: CompletionTag, row: &Row<'_>) {
        self.env.trace(format_args!("{}: stores {row:?}", self.address.node));
        match completion {
            CompletionTag::Op(_) | CompletionTag::Versions(_) => self.record_coordinated_row(row),
            CompletionTag::Peer { .. }
            | CompletionTag::OwnCells(_)
            | CompletionTag::CasAccepted { .. }
            | CompletionTag::Transaction(_)
            | CompletionTag::LogDeletion(_)
            | CompletionTag::Ignored => {
                self.env.journal.check_received(row);
            }
        }
        self.schedule_commit();
        self.pending.batch.push(row);
        let register_write = (row.cell == Cell::Register).then(|| (row.key.hash64(), row.version.hlc));
        self.add_waiter(CommitWaiter { completion, register_write }, row);
    }

    fn store_hint(&mut self, target: NodeId, key: KeyRef<'_>, missed: Version) {
        self.schedule_commit();
        let is_stored = self.store.add_hint(&mut self.pending.batch, target.0, key, missed);
        // The hinted handoff checker knows only the keys in `RunPlan::keys`, so it skips the keys of the
        // transaction workload.
        let Some(pending_hint) = pending_hint(target, key, missed) else { return };
        if is_stored {
            self.pending.hints.push(pending_hint);
        } else {
            self.env.handoff.exempt_row(pending_hint.key, missed);
        }
    }

    fn record_dropped_hint(&mut self, key: KeyRef<'_>, missed: Version) {
        self.schedule_commit();
        self.pending.batch.record_dropped_hint(key, missed);
        if let Some(key) = Key::index_of(key.key) {
            self.env.handoff.exempt_row(key, missed);
        }
    }

    fn set_log_entry(&mut self, completion: CompletionTag, key: &[u8], value: Option<&[u8]>) {
        // Like the server, persist an upper bound of the clock before the reply is sent.
        let _ = self.store.persist_clock(self.hlc.latest());
        self.schedule_commit();
        let voted_row = value.and_then(|value| voted_row(key, value));
        if let Some((row, expected_digest)) = &voted_row {
            self.env.forks.record_proposal(
                row,
                *expected_digest,
                self.env.datacenters.map_or(0, |plan| plan.datacenter_of(self.address.node)),
            );
            // The row exists from now on, because a recovery may send it even after a restart.
            self.record_coordinated_row(row);
        }
        let is_lost = voted_row.is_some() && self.env.bug == Some(PlantedBug::CasVoteLostInCrash);
        self.pending.batch.put_transaction_entry(key, value.filter(|_| !is_lost));
        self.pending.waiters.push(CommitWaiter { completion, register_write: None });
    }

    fn apply_staged_chunk(&mut self, completion: CompletionTag, key: KeyRef<'_>, entry_key: &[u8]) {
        self.schedule_commit();
        self.env.applied_chunks += 1;
        if self.env.bug == Some(PlantedBug::StagedChunkSkipped) && entry_key.ends_with(&[1]) {
            self.pending.batch.put_transaction_entry(entry_key, None);
        } else if self.store.push_staged_chunk(&mut self.pending.batch, key, entry_key).is_err() {
            return self.schedule(MS, WorkerEvent::StoreFailed { completion });
        }
        self.pending.waiters.push(CommitWaiter { completion, register_write: None });
    }

    fn spare_disk_bytes(&self) -> u64 {
        self.store.disk_stats().spare_bytes()
    }

    fn is_complete(&self, slot: Slot) -> bool {
        self.store.is_complete(slot)
    }

    fn can_store_own_cells(&self) -> bool {
        self.store.can_store_own_cells()
    }

    fn read(&mut self, completion: CompletionTag, key: KeyRef<'_>) -> Option<Record> {
        if let Ok(Some(record)) = self.store.try_read(key) {
            self.check_read(key, &record);
            return Some(self.store_bug.read(key, record));
        }
        let delay = self.disk_delay(3 * MS);
        let applied_chunk_count = self.store.applied_chunk_count(key);
        self.schedule(
            delay,
            WorkerEvent::RecordRead { completion, key: KeyBuf::of(key), applied_chunk_count },
        );
        None
    }

    fn scan(&mut self, completion: CompletionTag, range: &ScanRange) {
        let delay = self.disk_delay(2 * MS);
        self.schedule(delay, WorkerEvent::PageScanned { completion, range: *range });
    }

    fn count(&mut self, completion: CompletionTag, slots: &SlotSet) {
        let delay = self.disk_delay(2 * MS);
        self.schedule(delay, WorkerEvent::KeysCounted { completion, slots: slots.clone() });
    }

    fn set_flush_version(&mut self, completion: CompletionTag, databases: DatabaseRange, version: Version) {
        let delay = self.disk_delay(2 * MS);
        self.env.journal.record_flushdb(version);
        self.schedule(delay, WorkerEvent::FlushVersionStored { completion, databases, version });
    }

    fn lock(&mut self, key_hash: u64, op: OpId, request: LockRequest) -> LockResult {
        match self.env.bug {
            Some(PlantedBug::KeysUnlocked) => LockResult::Acquired,
            _ => self.locks.lock(key_hash, self.address.worker, op, request),
        }
    }

    fn unlock(&mut self, key_hash: u64) {
        if self.env.bug == Some(PlantedBug::KeysUnlocked) {
            return;
        }
        if let Some((worker, op)) = self.locks.unlock(key_hash) {
            let delay = self.env.random.below(200);
            let address = WorkerAddress { worker, ..self.address };
            let payload = WorkerEvent::Locked { op, key_hash };
            self.env.queue.after(delay, Event::Worker { address, generation: self.generation, payload });
        }
    }

    fn report_siblings(&mut self, key: KeyRef<'_>, alert: SiblingAlert) {
        if let (SiblingAlert::OnlyNewestKept { .. }, Some(key)) = (alert, Key::index_of(key.key)) {
            self.env.keys_with_dropped_siblings.push(key);
        }
    }

    fn finish(&mut self, tag: Tag, outcome: Outcome, receipt: Option<Receipt>) {
        let outcome = match outcome {
            // The checkers keep the record after its store has crashed.
            Outcome::Record(record) => Outcome::Record(record.into_resident().expect("reads do not fail")),
            other => other,
        };
        // Printing a paged record would load its pages into the page cache, and so change the run.
        self.env.trace(format_args!("{}: {tag:x?} ends in {outcome:?}", self.address.node));
        self.env.receipts.end(tag, &outcome, receipt, self.env.bug, self.env.queue.now());
        self.env.finished_operations.push((tag, outcome));
    }
}

/// The proposed row and its expected digest, if a log entry is a primary's vote in a compare-and-set.
fn voted_row<'a>(key: &[u8], value: &'a [u8]) -> Option<(Row<'a>, u64)> {
    let is_vote = key.ends_with(&(1_u32 << 31).to_be_bytes());
    match Message::decode(value.get(size_of::<u32>()..).filter(|_| is_vote)?) {
        Ok(Message::Cas { row, expected_digest, .. }) => Some((row, expected_digest)),
        other => panic!("a simulated vote is a proposal that fits in one entry: {other:?}"),
    }
}

fn pending_hint(target: NodeId, key: KeyRef<'_>, version: Version) -> Option<PendingHint> {
    Some(PendingHint { key: Key::index_of(key.key)?, version, target: target.0 })
}
