//! The end of an event-loop iteration: deliver outcomes, commit the batch, flush the sockets.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gyre_cluster::coordinator::Ticket;
use gyre_cluster::message::{Reason, ScanRange};
use gyre_cluster::topology::Databases;
use gyre_storage::{Extent, Record, SlotSet, StorageError, TOUCHED_MAX};

use crate::worker::shell::{Applying, DiskRead, wants_versions};
use crate::worker::start::DISK_THREADS_MAX;
use crate::worker::{Turn, Worker, long, storekeeping};

/// Maximum number of deliver-and-commit rounds before a flush. Each round's outcomes may unblock further
/// requests.
const ROUNDS_MAX: usize = 64;
/// Target duration of the batch of disk reads given to one thread.
const READS_TOGETHER_FOR: Duration = Duration::from_micros(300);

impl Worker {
    /// The task that ends each event-loop iteration. Never returns.
    pub(super) async fn end_turns(self: Rc<Self>) {
        loop {
            self.turn.notified().await;
            // The iteration may already have been ended early because it was full.
            if self.turn_is_due.get() {
                self.end_turn();
            }
        }
    }

    /// Waits until the current iteration's rows are committed and its messages sent.
    pub async fn turn_ended(&self) {
        while self.turn_is_due.get() {
            tokio::task::yield_now().await;
        }
    }

    /// Ends the current iteration if it is full, so that peers can work on its requests while this worker
    /// reads the remaining input.
    pub fn end_full_turn(self: &Rc<Self>) {
        if self.state.borrow().shell.is_full() {
            self.end_turn();
        }
    }

    fn end_turn(self: &Rc<Self>) {
        self.turn_is_due.set(false);
        for _ in 0..ROUNDS_MAX {
            self.within_turn(|turn| {
                self.deliver(turn);
                self.clients.resume(turn);
                grant_locks(turn);
                commit(turn);
            });
            if self.nothing_left() {
                break;
            }
        }
        if !self.nothing_left() {
            self.turn_due();
        }
        self.cover_clock();
        self.go_to_disk();
        self.flush();
        self.wake_ticker();
    }

    /// Raises the durable clock mark above every assigned timestamp before those are sent, even if no row is
    /// stored locally. After a restart, the node therefore never assigns a timestamp below an acknowledged
    /// one.
    ///
    /// A poisoned store cannot persist the mark. The node then relies on the time that a majority of members
    /// agrees on after the restart being past the timestamps that it assigned as a coordinator.
    fn cover_clock(&self) {
        if self.control_plane.get().is_some() {
            // The control plane assigns no timestamps, and must not block on the disk.
            return;
        }
        if let Err(error) = self.node.store.persist_clock(self.node.clock.now()) {
            tracing::debug!(%error, "cannot persist the clock's upper bound");
        }
    }

    fn nothing_left(&self) -> bool {
        !self.clients.may_resume() && self.state.borrow().shell.is_idle()
    }

    /// Delivers outcomes to their sessions.
    fn deliver(&self, turn: &mut Turn<'_>) {
        let mut finished = std::mem::take(&mut turn.shell.finished);
        for ((index, sequence), outcome, receipt) in finished.drain(..) {
            self.clients.complete(index, sequence, &outcome, receipt, turn);
        }
        if turn.shell.finished.is_empty() {
            turn.shell.finished = finished;
        }
    }

    /// Moves this iteration's disk I/O to the blocking thread pool.
    fn go_to_disk(self: &Rc<Self>) {
        let (reads, scans, counts, long_rows, long_log_entries, horizons) = {
            let shell = &mut self.state.borrow_mut().shell;
            let shell = &mut *shell;
            (
                std::mem::take(&mut shell.disk_reads),
                std::mem::take(&mut shell.scans),
                std::mem::take(&mut shell.counts),
                std::mem::take(&mut shell.long_rows),
                std::mem::take(&mut shell.long_log_entries),
                std::mem::take(&mut shell.horizons),
            )
        };
        let (mut reads, reads_for_later) =
            reads.into_iter().partition::<Vec<_>, _>(|read| self.has_room_back(read.ticket));
        for read in reads_for_later {
            tokio::task::spawn_local(read_when_there_is_room(Rc::clone(self), read));
        }
        // Adjacent reads of one key share a record.
        reads.sort_by_key(|read| read.key.key().hash64());
        // Waking a thread costs more than a read from the page cache, so fast reads are batched. Slow reads
        // are spread over threads to run in parallel.
        let quick = usize::try_from(READS_TOGETHER_FOR.as_micros() / self.read_took.get().as_micros().max(1));
        let together = reads.len().div_ceil(DISK_THREADS_MAX).max(quick.unwrap_or(1));
        let mut reads = reads.into_iter();
        while reads.len() > 0 {
            let reads = reads.by_ref().take(together).collect();
            tokio::task::spawn_local(read_from_disk(Rc::clone(self), reads));
        }
        for (ticket, range) in scans {
            tokio::task::spawn_local(scan(Rc::clone(self), ticket, range));
        }
        for (ticket, slots) in counts {
            tokio::task::spawn_local(count(Rc::clone(self), ticket, slots));
        }
        for row in long_rows {
            tokio::task::spawn_local(long::store(Rc::clone(self), row));
        }
        for (ticket, batch) in long_log_entries {
            tokio::task::spawn_local(long::log(Rc::clone(self), ticket, batch));
        }
        for (ticket, databases, version) in horizons {
            tokio::task::spawn_local(set_horizon(Rc::clone(self), ticket, databases, version));
        }
    }

    fn flush(self: &Rc<Self>) {
        self.clients.flush(self);
        let state = &mut *self.state.borrow_mut();
        state.shell.flush();
        if let Some(shown) = self.node.statistics.get(self.index) {
            shown.lock().clone_from(state.core.statistics());
        }
    }
}

/// Resumes the operations that were granted a lock. Each reads its key next, so the keys are prefetched in
/// groups to overlap the memory latency.
fn grant_locks(turn: &mut Turn<'_>) {
    for some in std::mem::take(&mut turn.shell.locked).chunks(TOUCHED_MAX) {
        turn.node.store.touch(some.iter().map(|(_, key_hash)| *key_hash));
        for &(op, key_hash) in some {
            turn.core.locked(turn.shell, turn.now, op, key_hash);
        }
    }
}

/// Commits the iteration's rows as one batch, and reports the result to the coordinator.
fn commit(turn: &mut Turn<'_>) {
    if turn.shell.applying.is_empty() {
        return;
    }
    let touched = turn.node.waits.touched(turn.shell.batch.hashes());
    let result = turn.node.store.commit(&mut turn.shell.batch);
    turn.node.waits.committed(&turn.node.store, turn.now.wall, touched);
    storekeeping::look(turn.node);
    let mut applying = std::mem::take(&mut turn.shell.applying);
    let is_behind = |(hash, clock)| result.is_ok() && turn.node.store.is_behind_change(hash, clock);
    for Applying { ticket, string } in applying.drain(..) {
        if ticket != Ticket::Nobody && string.is_some_and(is_behind) {
            turn.core.applied_behind_change(turn.shell, turn.now, ticket);
        } else {
            turn.core.applied(turn.shell, turn.now, ticket, result.as_ref().copied().map_err(reason));
        }
    }
    if turn.shell.applying.is_empty() {
        turn.shell.applying = applying;
    }
}

async fn read_when_there_is_room(worker: Rc<Worker>, read: DiskRead) {
    worker.room_back(read.ticket).await;
    read_from_disk(worker, vec![read]).await;
}

/// A batch of disk reads delivers its records once they take this much memory, and then continues.
const READ_BATCH_BYTES_MAX: usize = 16 << 20;

async fn read_from_disk(worker: Rc<Worker>, reads: Vec<DiskRead>) {
    let mut reads = reads.into_iter();
    while reads.len() > 0 {
        let store = Arc::clone(&worker.node().store);
        let (found, took, rest) = blocking(move || {
            let (begun, mut bytes) = (Instant::now(), 0);
            let mut found: Vec<(DiskRead, Option<Option<Record>>)> = Vec::with_capacity(reads.len());
            while let Some(read) = reads.as_slice().first() {
                let is_same = |earlier: &DiskRead| {
                    earlier.key.key() == read.key.key()
                        && wants_versions(earlier.ticket) == wants_versions(read.ticket)
                };
                let record = match found.last() {
                    Some((earlier, record)) if is_same(earlier) => record.clone(),
                    _ if bytes >= READ_BATCH_BYTES_MAX => break,
                    _ => {
                        let record = store.read_ready(read.key.key(), !wants_versions(read.ticket));
                        let record = noted(record, "read from disk");
                        bytes += record.iter().flatten().map(Record::bytes).sum::<usize>();
                        record
                    }
                };
                found.extend(reads.next().map(|read| (read, record)));
            }
            (found, begun.elapsed(), reads)
        })
        .await;
        reads = rest;
        worker.read_took.set(took / u32::try_from(found.len()).unwrap_or(u32::MAX).max(1));
        worker.step(|turn| {
            for (read, found) in found {
                match found {
                    Some(None) => drop(tokio::task::spawn_local(read_large(Rc::clone(&worker), read))),
                    found => turn.core.local_record(turn.shell, turn.now, read.ticket, found.flatten()),
                }
            }
        });
    }
}

/// Reads a large collection that is not in memory. A read that will not wait for it is notified at once, and
/// the collection is loaded for later reads if it fits.
async fn read_large(worker: Rc<Worker>, DiskRead { ticket, key }: DiskRead) {
    let store = Arc::clone(&worker.node().store);
    if key.key().extent == Extent::Ready {
        worker.step(|turn| turn.core.too_large(turn.shell, turn.now, ticket));
        noted(blocking(move || store.warm(key.key())).await, "load a large collection");
        return;
    }
    let read = blocking(move || noted(store.read(key.key()), "read from disk"));
    let found = long::moving(&worker, ticket, || true, read).await;
    worker.step(|turn| turn.core.local_record(turn.shell, turn.now, ticket, found));
}

async fn scan(worker: Rc<Worker>, ticket: Ticket, range: ScanRange) {
    let store = Arc::clone(&worker.node().store);
    let now = worker.now().wall;
    let ScanRange { db, from, end, keys_max, bytes_max } = range;
    let read = move || store.live_keys(db, from, end, keys_max as usize, bytes_max as usize, now);
    let page = noted(blocking(read).await, "scan keys");
    worker.step(|turn| turn.core.scanned(turn.shell, turn.now, ticket, page));
}

async fn count(worker: Rc<Worker>, ticket: Ticket, slots: SlotSet) {
    let store = Arc::clone(&worker.node().store);
    let now = worker.now().wall;
    let counts = noted(blocking(move || store.count_keys(&slots, now)).await, "count keys");
    worker.step(|turn| turn.core.counted(turn.shell, turn.now, ticket, counts));
}

/// Maps a storage error to the reason reported to the requester of a write.
pub fn reason(error: &StorageError) -> Reason {
    match error {
        StorageError::Full { .. } => Reason::NO_ROOM,
        _ => Reason::Storage,
    }
}

/// Returns the value of `result`, or logs its error.
fn noted<T>(result: Result<T, StorageError>, what: &'static str) -> Option<T> {
    result.inspect_err(|error| storekeeping::log(error, what)).ok()
}

async fn set_horizon(
    worker: Rc<Worker>,
    ticket: Ticket,
    databases: Databases,
    version: gyre_storage::Version,
) {
    let node = Arc::clone(worker.node());
    let stored = blocking(move || node.raise_horizons(databases, version)).await;
    let stored = stored.map_err(|error| {
        storekeeping::log(&error, "store the flush version");
        reason(&error)
    });
    worker.step(|turn| turn.core.applied(turn.shell, turn.now, ticket, stored));
}

/// Runs `work` on a thread that may block on disk I/O.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
