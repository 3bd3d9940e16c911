//! Returns the disk space of deleted data: runs *passes* over the store on a thread of its own.
//!
//! A pass divides the store into ranges. An automatic pass compacts only the ranges in which sampling finds much
//! garbage (space that a compaction would free). A forced pass, which `GYRE COMPACT` requests, compacts all.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use gyre_storage::tree::PrefixRange;
use gyre_storage::{CompactionRange, StorageError, Store};
use parking_lot::{Condvar, Mutex};

/// The minimum interval between automatic passes.
const PASS_INTERVAL: Duration = Duration::from_secs(20);
/// The size of a range, in multiples of `memtable-size`. Compacting a range also compacts all of level 0 into the
/// base level, which has half this size. With smaller ranges, that work would dominate.
const RANGE_MEMTABLES: u64 = 16;
/// A range is compacted if at least one part in this many is garbage. An automatic compaction therefore rewrites at
/// most about three bytes for each byte that it frees.
const GARBAGE_DIVISOR: u64 = 4;
/// A range with less garbage than this is never compacted automatically.
const GARBAGE_BYTES_MIN: u64 = 1 << 20;
/// The number of memtable flushes after which RocksDB compacts level 0 by itself.
const FLUSHES_PER_COMPACTION: u64 = 8;
/// After sampling a range, an automatic pass pauses for this multiple of the time that the sampling has taken.
/// After a compaction, it pauses for as long as the compaction has taken.
const SAMPLING_PAUSE_FACTOR: u32 = 19;

/// The state of the most recent forced pass.
#[derive(Clone, Debug, Default)]
pub struct CompactionStatus {
    /// Whether a forced pass has been requested and has not finished.
    pub is_running: bool,
    /// The size of the rows' SST files when the pass began.
    pub total_bytes: u64,
    /// The part of `total_bytes` that has been compacted.
    pub done_bytes: u64,
    /// The result of the pass, once it has finished.
    pub result: Option<Result<(), StorageError>>,
}

/// The handle through which other threads control the reclamation thread.
#[derive(Default)]
pub struct Reclaimer {
    status: Mutex<CompactionStatus>,
    /// Signals a forced pass or a stop.
    wakeup: Condvar,
    should_stop: AtomicBool,
}

impl Reclaimer {
    /// Requests a forced pass, unless one is already running.
    pub fn request_compaction(&self) {
        let mut status = self.status.lock();
        if !status.is_running {
            *status = CompactionStatus { is_running: true, ..CompactionStatus::default() };
            self.wakeup.notify_all();
        }
    }

    /// Requests a forced pass if `deleted_ranges` take a noticeable share of `store`. An automatic pass tolerates more
    /// garbage than one new node takes over. May block.
    pub fn reclaim_ranges(&self, store: &Store, deleted_ranges: impl Iterator<Item = PrefixRange>) {
        const STORE_DIVISOR: u64 = 64;
        // After a failure, the sizes merely exclude the memtables.
        let _ = store.flush_memtables();
        let bytes: u64 = deleted_ranges.map(|range| store.disk_bytes(range)).sum();
        if bytes >= GARBAGE_BYTES_MIN.max(store.stats().engine.table_bytes / STORE_DIVISOR) {
            tracing::info!(
                bytes,
                "compacting the store to free the space of slots that have moved to other nodes"
            );
            self.request_compaction();
        }
    }

    /// The state of the most recent forced pass.
    pub fn status(&self) -> CompactionStatus {
        self.status.lock().clone()
    }

    /// Makes [`Reclaimer::run`] return as soon as no compaction is in progress.
    pub fn stop(&self) {
        let _status = self.status.lock();
        self.should_stop.store(true, Ordering::Release);
        self.wakeup.notify_all();
    }

    /// Runs passes over `store`, whose `memtable-size` is `memtable_bytes`, until [`Reclaimer::stop`] is called.
    pub fn run(&self, store: &Store, memtable_bytes: u64) {
        let (mut schedule, range_bytes) = (Schedule::new(memtable_bytes), memtable_bytes * RANGE_MEMTABLES);
        loop {
            self.pause(PASS_INTERVAL);
            let result = if self.should_stop.load(Ordering::Acquire) {
                return;
            } else if self.status.lock().is_running {
                let result = self.run_forced_pass(store, range_bytes);
                let mut status = self.status.lock();
                (status.is_running, status.result) = (false, Some(result.clone()));
                result
            } else if let Some(pass) = schedule.next_pass(store.write_count(), store.bytes_written()) {
                let result = self.run_automatic_pass(store, range_bytes, pass);
                schedule.is_pass_owed |= result != Ok(true);
                result.map(drop)
            } else {
                Ok(())
            };
            if let Err(error) = result
                && !self.should_stop.load(Ordering::Acquire)
            {
                tracing::warn!(%error, "cannot reclaim the disk space of deleted data");
            }
        }
    }

    /// Waits for `duration`. Returns `false` if a forced pass or a stop has ended the wait.
    fn pause(&self, duration: Duration) -> bool {
        let may_wait =
            |status: &mut CompactionStatus| !status.is_running && !self.should_stop.load(Ordering::Acquire);
        self.wakeup.wait_while_for(&mut self.status.lock(), may_wait, duration).timed_out()
    }

    fn run_forced_pass(&self, store: &Store, range_bytes: u64) -> Result<(), StorageError> {
        check_not_corrupt(store)?;
        store.flush_memtables()?;
        // Compacting one range also shrinks the others, so all are measured first.
        let ranges = Vec::from_iter(ranges(store, range_bytes));
        self.status.lock().total_bytes = ranges.iter().map(|range| range.disk_bytes).sum();
        for range in ranges {
            store.reclaim(range, 0, &self.should_stop)?;
            self.status.lock().done_bytes += range.disk_bytes;
        }
        store.compact_pages()
    }

    /// Returns whether the pass has examined all ranges.
    fn run_automatic_pass(&self, store: &Store, range_bytes: u64, pass: Pass) -> Result<bool, StorageError> {
        // The control plane compacts a full store, and salvages a corrupt one.
        if store.is_full() || store.poison_error().is_some() || check_not_corrupt(store).is_err() {
            return Ok(false);
        }
        if pass.flushes_memtables {
            store.flush_memtables()?;
        }
        let (store_bytes, mut started_at) = (store.stats().engine.table_bytes, Instant::now());
        for range in ranges(store, range_bytes) {
            let threshold = pass.garbage_threshold(range.disk_bytes, store_bytes);
            let has_garbage =
                threshold <= range.disk_bytes && store.estimate_garbage(range, rand::random())? >= threshold;
            // The scan that precedes the compaction measures the garbage exactly. Its result is accepted even if it
            // is somewhat lower than the estimate, because the next pass would otherwise repeat the scan.
            if has_garbage && store.reclaim(range, threshold / 2, &self.should_stop)? {
                tracing::debug!(
                    bytes = range.disk_bytes,
                    "compacted a range to reclaim the space of deleted data"
                );
            }
            if !self.pause(started_at.elapsed() * if has_garbage { 1 } else { SAMPLING_PAUSE_FACTOR }) {
                return Ok(false);
            }
            started_at = Instant::now();
        }
        Ok(true)
    }
}

/// A compaction that reads a corrupt block would stop all writes.
fn check_not_corrupt(store: &Store) -> Result<(), StorageError> {
    match store.corruption_stats().needs_salvage {
        true => {
            Err(StorageError::Failed { detail: "the store has corrupted files that await salvage".into() })
        }
        false => Ok(()),
    }
}

/// Consecutive ranges of about `range_bytes` that cover `store`. Each is measured when the iterator reaches it.
fn ranges(store: &Store, range_bytes: u64) -> impl Iterator<Item = CompactionRange> {
    let mut from = 0;
    std::iter::from_fn(move || {
        store.compaction_range(from, range_bytes).inspect(|range| from = range.prefixes.end)
    })
}

/// The parameters of an automatic pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pass {
    /// Whether the pass begins by flushing the memtables, which frees the write-ahead log.
    flushes_memtables: bool,
    /// The amount of garbage in the whole store that is left to RocksDB's own compactions.
    tolerated_bytes: u64,
}

impl Pass {
    /// The amount of garbage from which a range of `range_bytes` in a store of `store_bytes` is compacted.
    fn garbage_threshold(self, range_bytes: u64, store_bytes: u64) -> u64 {
        let tolerated_bytes = self.tolerated_bytes / (store_bytes / range_bytes.max(1)).max(1);
        (range_bytes / GARBAGE_DIVISOR).max(tolerated_bytes).max(GARBAGE_BYTES_MIN)
    }
}

/// Decides from the store's write activity whether an automatic pass is due.
struct Schedule {
    memtable_bytes: u64,
    /// Whether a pass is due even without further writes.
    is_pass_owed: bool,
    /// The arguments of the previous call of [`Schedule::next_pass`].
    write_count: u64,
    written_bytes: u64,
    /// The value of `written_bytes` when a pass last flushed the memtables.
    flushed_bytes: u64,
}

impl Schedule {
    fn new(memtable_bytes: u64) -> Schedule {
        // The previous process may have left garbage.
        Schedule { memtable_bytes, is_pass_owed: true, write_count: 0, written_bytes: 0, flushed_bytes: 0 }
    }

    /// The pass to run now, if any, given [`Store::write_count`] and [`Store::bytes_written`].
    fn next_pass(&mut self, write_count: u64, written_bytes: u64) -> Option<Pass> {
        let has_changed = std::mem::replace(&mut self.write_count, write_count) != write_count;
        let recent_bytes = written_bytes - std::mem::replace(&mut self.written_bytes, written_bytes);
        // A pass during writes tolerates garbage, so another one must follow once they have stopped.
        if !std::mem::replace(&mut self.is_pass_owed, has_changed) && !has_changed {
            return None;
        }
        // Flushing a nearly empty memtable would only cause compactions of level 0.
        let flushes_memtables = !has_changed
            && written_bytes - self.flushed_bytes >= self.memtable_bytes / FLUSHES_PER_COMPACTION;
        if flushes_memtables {
            self.flushed_bytes = written_bytes;
        }
        // Overwrites create garbage in level 0 all the time, and also trigger the compactions that remove it.
        Some(Pass {
            flushes_memtables,
            tolerated_bytes: recent_bytes.min(self.memtable_bytes) * FLUSHES_PER_COMPACTION,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn passes_end_once_the_store_is_idle_and_resume_after_any_write() {
        let mut schedule = Schedule::new(64 * MIB);
        let pass = |flushes_memtables, tolerated_bytes| Some(Pass { flushes_memtables, tolerated_bytes });
        assert_eq!(schedule.next_pass(0, 0), pass(false, 0));
        assert_eq!(schedule.next_pass(0, 0), None);
        assert_eq!(schedule.next_pass(9, 900 * MIB), pass(false, 512 * MIB));
        assert_eq!(schedule.next_pass(9, 900 * MIB), pass(true, 0));
        assert_eq!(schedule.next_pass(9, 900 * MIB), None);
        // `FLUSHALL` and the expiry sweeper commit no rows.
        assert_eq!(schedule.next_pass(10, 900 * MIB), pass(false, 0));
        assert_eq!(schedule.next_pass(10, 900 * MIB), pass(false, 0));
        assert_eq!(schedule.next_pass(10, 900 * MIB), None);
    }

    #[test]
    fn writes_postpone_the_compaction_of_a_small_store_but_not_of_a_large_one() {
        let busy = Pass { flushes_memtables: false, tolerated_bytes: 512 * MIB };
        assert!(busy.garbage_threshold(500 * MIB, 500 * MIB) > 500 * MIB);
        assert_eq!(busy.garbage_threshold(1_000 * MIB, 100_000 * MIB), 250 * MIB);
    }
}
