//! Workaround for memtable flush requests that RocksDB loses.
//!
//! With `min_write_buffer_number_to_merge` above one, RocksDB loses a flush request that arrives while a
//! flush of earlier memtables is syncing the write-ahead log files that are no longer being written. The
//! running flush consumes the request (`MemTableList::PickMemtablesToFlush`) but does not write the newer
//! memtables, which then stay in memory until their number reaches `min_write_buffer_number_to_merge`. If no
//! more writes arrive, a thread that waits for the flush blocks forever.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use rocksdb::{DB, FlushOptions, properties};

use super::int_property;

/// Delay before the first check for a lost flush request. The delay doubles after each check, because
/// frequent checks during a long operation, such as a compaction, would create many small files. During such
/// an operation, concurrent writes fill new memtables. The check cannot tell those from memtables whose flush
/// request was lost, so it flushes the new memtables prematurely.
const FIRST_CHECK_DELAY: Duration = Duration::from_millis(100);

/// Runs `work`, a function that waits for a flush of the memtables that hold rows. Meanwhile, a watchdog
/// thread repeats the flush request if RocksDB has lost it.
pub(super) fn with_flush_watchdog<T>(db: &DB, work: impl FnOnce() -> T) -> T {
    thread::scope(|scope| {
        // `_stop_sender` is dropped when `work` returns or unwinds, which stops the watchdog thread.
        let (_stop_sender, stop_receiver) = mpsc::channel::<()>();
        let watchdog = move || {
            let mut delay = FIRST_CHECK_DELAY;
            while stop_receiver.recv_timeout(delay) == Err(RecvTimeoutError::Timeout) {
                if is_flush_lost(db) {
                    request_flush(db);
                }
                delay *= 2;
            }
        };
        // If no thread can be spawned, run without the watchdog.
        let _ = thread::Builder::new().name("gyre-flushing".into()).spawn_scoped(scope, watchdog);
        work()
    })
}

/// Whether immutable memtables exist although no flush is pending or running.
fn is_flush_lost(db: &DB) -> bool {
    int_property(db, properties::NUM_IMMUTABLE_MEM_TABLE) > 0
        && int_property(db, properties::MEM_TABLE_FLUSH_PENDING) == 0
        && int_property(db, properties::NUM_RUNNING_FLUSHES) == 0
}

fn request_flush(db: &DB) {
    let mut options = FlushOptions::default();
    options.set_wait(false);
    // An error can be ignored here, because the thread that waits for the flush receives it too.
    let _ = db.flush_opt(&options);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a panic in a test is a test failure")]

    use std::time::Instant;

    use super::*;
    use rocksdb::Options;

    /// Reproduces the state after a lost flush request: there are immutable memtables, but fewer than
    /// `min_write_buffer_number_to_merge`, so RocksDB does not flush them by itself.
    #[test]
    fn a_lost_flush_request_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_write_buffer_size(64 << 10);
        options.set_min_write_buffer_number_to_merge(8);
        options.set_max_write_buffer_number(16);
        let db = DB::open(&options, dir.path()).unwrap();
        let unflushed_memtables = || int_property(&db, properties::NUM_IMMUTABLE_MEM_TABLE);
        for key in 0_u32.. {
            db.put(key.to_be_bytes(), [0; 1 << 10]).unwrap();
            if unflushed_memtables() == 2 {
                break;
            }
        }
        assert!(is_flush_lost(&db));
        let started_at = Instant::now();
        with_flush_watchdog(&db, || {
            while unflushed_memtables() > 0 {
                assert!(
                    started_at.elapsed() < Duration::from_secs(60),
                    "{} memtables are still unflushed",
                    unflushed_memtables()
                );
                thread::sleep(Duration::from_millis(1));
            }
        });
        assert_eq!(db.property_value(properties::num_files_at_level(0)).unwrap().as_deref(), Some("1"));
    }
}
