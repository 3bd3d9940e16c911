//! The end of an event-loop iteration (a *tick*): the worker delivers the outcomes of finished operations to
//! their client sessions, commits the iteration's batch of rows, and flushes the sockets.

use std::rc::Rc;
use std::sync::Arc;

use gyre_cluster::coordinator::CompletionTag;
use gyre_cluster::message::ScanRange;
use gyre_cluster::topology::DatabaseRange;
use gyre_storage::{PREFETCH_KEYS_MAX, SlotSet};
use smallvec::SmallVec;

use crate::worker::disk::{blocking, failure_reason};
use crate::worker::maintenance::ok_or_log;
use crate::worker::shell::BatchEntry;
use crate::worker::{Tick, Worker, large, maintenance};

/// Maximum number of times that the worker delivers outcomes and commits the batch before it flushes the
/// sockets. It repeats these steps because delivered outcomes may unblock further requests.
const ROUNDS_MAX: usize = 64;
/// Once the clients' output buffers have grown by this many bytes, the sockets are flushed before more replies are
/// encoded. Otherwise, the replies to all clients would be in memory at the same time.
const UNFLUSHED_BYTES_MAX: usize = 1 << 20;
/// See [`Worker::commit_if_many_rows`].
const EARLY_COMMIT_ROWS_MIN: usize = 128;

impl Worker {
    /// The task that ends each event-loop iteration. Never returns.
    pub(super) async fn run_tick_loop(self: Rc<Self>) {
        loop {
            self.tick_wakeup.notified().await;
            // The iteration may already have been ended early by `dispatch_accumulated_work`.
            if self.is_tick_end_scheduled.get() && self.end_tick() == ROUNDS_MAX {
                // The remaining work has already scheduled the next iteration, so this task would not wait for it, and
                // no socket would be read until that work ends.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Waits until the current iteration's rows are committed and its messages sent.
    pub async fn wait_for_tick_end(&self) {
        while self.is_tick_end_scheduled.get() {
            tokio::task::yield_now().await;
        }
    }

    /// Waits until the clients' unflushed output is small enough for a task to add another reply.
    pub async fn wait_for_socket_flush(&self) {
        while self.must_flush() {
            tokio::task::yield_now().await;
        }
    }

    /// Passes the work that has accumulated to the peers and the disk threads, if there is enough of it. They can
    /// then do it while this worker reads the remaining input. Many read-modify-writes, or much output, end the
    /// iteration early.
    pub fn dispatch_accumulated_work(self: &Rc<Self>) {
        if self.state.borrow().shell.should_end_tick_early() || self.must_flush() {
            self.end_tick();
        } else if self.has_batch_of_disk_reads() {
            self.start_disk_reads();
        }
    }

    /// If many rows are pending, commits them before the end of the event-loop iteration, while their keys
    /// are still in the CPU cache.
    pub fn commit_if_many_rows(self: &Rc<Self>) {
        if self.state.borrow().shell.batch_entries.len() >= EARLY_COMMIT_ROWS_MIN {
            self.step(commit);
        }
    }

    /// Returns the number of rounds, which is at most [`ROUNDS_MAX`].
    fn end_tick(self: &Rc<Self>) -> usize {
        self.is_tick_end_scheduled.set(false);
        let mut round_count = 0;
        while round_count < ROUNDS_MAX {
            round_count += 1;
            self.within_tick(|tick| {
                self.deliver_outcomes(tick);
                self.clients.resume(tick);
                resume_lock_holders(tick);
                commit(tick);
            });
            if self.is_idle() || self.must_flush() {
                break;
            }
        }
        if !self.is_idle() {
            self.schedule_tick_end();
        }
        self.persist_clock();
        self.spawn_disk_io();
        self.flush_sockets();
        self.wake_timer();
        self.node.activity.get(self.index).inspect(|activity| activity.begin_iteration());
        round_count
    }

    /// Persists an upper bound on all timestamps that this node has assigned, before any of those timestamps
    /// is sent to a peer. This is done even if no row is stored locally. After a restart, the node therefore
    /// never assigns a timestamp below that of a write that it has acknowledged.
    ///
    /// A store that rejects all writes after a failure cannot persist the bound. The node then relies on the
    /// cluster time instead. When the node next restarts, it waits until a majority of the members agrees on
    /// the time, and it assumes that the agreed time is later than all timestamps that it assigned before the
    /// restart.
    fn persist_clock(&self) {
        if self.control_plane.get().is_some() {
            // The control plane assigns no timestamps, and must not block on the disk.
            return;
        }
        if let Err(error) = self.node.store.persist_clock(self.node.clock.latest()) {
            tracing::debug!(%error, "cannot persist the clock's upper bound");
        }
    }

    fn is_idle(&self) -> bool {
        !self.clients.has_resumable_requests() && self.state.borrow().shell.is_idle()
    }

    fn must_flush(&self) -> bool {
        self.clients.unflushed_bytes() > UNFLUSHED_BYTES_MAX
    }

    /// Delivers outcomes to their sessions, in order, until the sockets must be flushed.
    fn deliver_outcomes(&self, tick: &mut Tick<'_>) {
        let mut outcomes = std::mem::take(&mut tick.shell.pending_outcomes);
        while !self.must_flush()
            && let Some(((connection_index, sequence), outcome, receipt)) = outcomes.pop_front()
        {
            self.clients.deliver_outcome(connection_index, sequence, outcome, receipt, tick);
        }
        outcomes.append(&mut tick.shell.pending_outcomes);
        tick.shell.pending_outcomes = outcomes;
    }

    /// Moves this iteration's disk I/O to the blocking thread pool.
    fn spawn_disk_io(self: &Rc<Self>) {
        self.start_disk_reads();
        let (scans, counts, large_rows, large_transaction_log_entries, flush_versions) = {
            let shell = &mut self.state.borrow_mut().shell;
            let shell = &mut *shell;
            (
                std::mem::take(&mut shell.pending_scans),
                std::mem::take(&mut shell.pending_key_counts),
                std::mem::take(&mut shell.large_rows),
                std::mem::take(&mut shell.large_transaction_log_entries),
                std::mem::take(&mut shell.flush_versions),
            )
        };
        for (completion, range) in scans {
            tokio::task::spawn_local(scan_keys(Rc::clone(self), completion, range));
        }
        for (completion, slots) in counts {
            tokio::task::spawn_local(count_keys(Rc::clone(self), completion, slots));
        }
        for row in large_rows {
            tokio::task::spawn_local(large::store_row(Rc::clone(self), row));
        }
        for (completion, batch) in large_transaction_log_entries {
            tokio::task::spawn_local(large::commit_transaction_log_entry(Rc::clone(self), completion, batch));
        }
        for (completion, databases, version) in flush_versions {
            tokio::task::spawn_local(set_flush_version(Rc::clone(self), completion, databases, version));
        }
    }

    fn flush_sockets(self: &Rc<Self>) {
        self.clients.flush(self);
        let state = &mut *self.state.borrow_mut();
        state.shell.flush();
        if let Some(published_statistics) = self.node.statistics.get(self.index) {
            published_statistics.lock().clone_from(state.core.statistics());
        }
    }
}

/// Resumes the operations that were granted a lock. Each operation reads its key next, so the row cache
/// entries of several keys are prefetched together, which lets their CPU cache misses overlap.
fn resume_lock_holders(tick: &mut Tick<'_>) {
    for group in std::mem::take(&mut tick.shell.granted_locks).chunks(PREFETCH_KEYS_MAX) {
        let key_hashes = group.iter().filter_map(|(op, _)| tick.core.key_hash_of(*op));
        tick.node
            .store
            .prefetch_for_write(SmallVec::<_, PREFETCH_KEYS_MAX>::from_iter(key_hashes).iter().copied());
        for &(op, key_hash) in group {
            tick.core.on_locked(tick.shell, tick.now, op, key_hash);
        }
    }
}

/// Commits the iteration's rows as one batch, and reports the result to the coordinator. A register row (a
/// string value or a tombstone) is reported as possibly superseded if a read-modify-write with a later
/// version may have read the key without seeing that row.
fn commit(tick: &mut Tick<'_>) {
    if tick.shell.batch_entries.is_empty() {
        return;
    }
    let keys_with_waiters = tick.node.wait_queues.keys_with_waiters(tick.shell.batch.key_hashes());
    let result = tick.node.store.commit(&mut tick.shell.batch);
    tick.node.wait_queues.wake_after_commit(&tick.node.store, tick.now.wall, keys_with_waiters);
    maintenance::announce_state(tick.node);
    let mut entries = std::mem::take(&mut tick.shell.batch_entries);
    let may_be_superseded = |(hash, hlc)| result.is_ok() && tick.node.store.may_have_newer_rmw(hash, hlc);
    for BatchEntry { completion, register_row } in entries.drain(..) {
        if completion != CompletionTag::Ignored && register_row.is_some_and(may_be_superseded) {
            tick.core.on_applied_superseded(tick.shell, tick.now, completion);
        } else {
            tick.core.on_applied(
                tick.shell,
                tick.now,
                completion,
                result.as_ref().copied().map_err(failure_reason),
            );
        }
    }
    if tick.shell.batch_entries.is_empty() {
        tick.shell.batch_entries = entries;
    }
}

async fn scan_keys(worker: Rc<Worker>, completion: CompletionTag, range: ScanRange) {
    let store = Arc::clone(&worker.node().store);
    let now = worker.now().wall;
    let ScanRange { db, from, end, keys_max, bytes_max } = range;
    let read = move || store.live_keys(db, from, end, keys_max as usize, bytes_max as usize, now);
    let page = ok_or_log(blocking(read).await, "scan keys");
    worker.step(|tick| tick.core.on_scanned(tick.shell, tick.now, completion, page));
}

async fn count_keys(worker: Rc<Worker>, completion: CompletionTag, slots: SlotSet) {
    let store = Arc::clone(&worker.node().store);
    let now = worker.now().wall;
    let counts = ok_or_log(blocking(move || store.count_keys(&slots, now)).await, "count keys");
    worker.step(|tick| tick.core.on_counted(tick.shell, tick.now, completion, counts));
}

/// Persists the version of a `FLUSHDB` or `FLUSHALL` (the *flush version*), which deletes all rows of
/// `databases` up to that version.
async fn set_flush_version(
    worker: Rc<Worker>,
    completion: CompletionTag,
    databases: DatabaseRange,
    version: gyre_storage::Version,
) {
    let node = Arc::clone(worker.node());
    let result = blocking(move || node.raise_flush_versions(databases, version)).await;
    let result = result.map_err(|error| {
        maintenance::log_error(&error, "store the flush version");
        failure_reason(&error)
    });
    worker.step(|tick| tick.core.on_applied(tick.shell, tick.now, completion, result));
}
