//! Workaround for flush requests that RocksDB loses.
//!
//! With `min_write_buffer_number_to_merge` above one, RocksDB loses a flush request that arrives while a
//! flush of earlier memtables is syncing the closed log files. The running flush consumes the request
//! (`MemTableList::PickMemtablesToFlush`) but does not write the newer memtables, which then stay until there
//! are enough to merge. If no more writes arrive, a thread that waits for the flush blocks forever.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use rocksdb::{DB, FlushOptions, properties};

use super::integer;

/// Delay before the first check for a lost flush. It doubles after each check, so that a long operation such
/// as a compaction does not cause concurrent writes to be flushed in small pieces.
const FIRST_LOOK_AFTER: Duration = Duration::from_millis(100);

/// Runs `work`, which waits for a flush of the row memtables, while a watchdog thread repeats any lost flush
/// request.
pub(super) fn flushing<T>(db: &DB, work: impl FnOnce() -> T) -> T {
    thread::scope(|scope| {
        // Dropped when `work` returns or unwinds.
        let (_at_work, has_ended) = mpsc::channel::<()>();
        let watch = move || {
            let mut pause = FIRST_LOOK_AFTER;
            while has_ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                if is_forgotten(db) {
                    ask(db);
                }
                pause *= 2;
            }
        };
        // If no thread can be spawned, run without the watchdog.
        let _ = thread::Builder::new().name("gyre-flushing".into()).spawn_scoped(scope, watch);
        work()
    })
}

/// Whether immutable memtables exist although no flush is pending or running.
fn is_forgotten(db: &DB) -> bool {
    integer(db, properties::NUM_IMMUTABLE_MEM_TABLE) > 0
        && integer(db, properties::MEM_TABLE_FLUSH_PENDING) == 0
        && integer(db, properties::NUM_RUNNING_FLUSHES) == 0
}

fn ask(db: &DB) {
    let mut options = FlushOptions::default();
    options.set_wait(false);
    // The waiting thread receives the error as well.
    let _ = db.flush_opt(&options);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a panic in a test is a test failure")]

    use std::time::Instant;

    use super::*;
    use rocksdb::Options;

    /// Reproduces the state after a lost flush: too few immutable memtables to merge, so RocksDB does not
    /// flush them by itself.
    #[test]
    fn a_forgotten_flush_is_asked_for_again() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_write_buffer_size(64 << 10);
        options.set_min_write_buffer_number_to_merge(8);
        options.set_max_write_buffer_number(16);
        let db = DB::open(&options, dir.path()).unwrap();
        let waiting = || integer(&db, properties::NUM_IMMUTABLE_MEM_TABLE);
        for key in 0_u32.. {
            db.put(key.to_be_bytes(), [0; 1 << 10]).unwrap();
            if waiting() == 2 {
                break;
            }
        }
        assert!(is_forgotten(&db));
        let begun = Instant::now();
        flushing(&db, || {
            while waiting() > 0 {
                assert!(begun.elapsed() < Duration::from_secs(60), "{} memtables are still unflushed", waiting());
                thread::sleep(Duration::from_millis(1));
            }
        });
        assert_eq!(db.property_value(properties::num_files_at_level(0)).unwrap().as_deref(), Some("1"));
    }
}
