//! Backpressure for background writers. RocksDB stalls the writes to all column families if one of them is behind
//! with its flushes or compactions, so a background writer must pause before that happens.

use std::time::Duration;

use rocksdb::{DB, properties};

use crate::family::Family;

/// A writer pauses at this number of level-0 files, well before RocksDB slows down all writes.
const LEVEL0_FILES_MAX: u64 = 16;

const PAUSE: Duration = Duration::from_millis(1);

/// A writer continues after this many pauses, because compactions may be disabled or failing.
const PAUSES_MAX: usize = 2_000;

/// Whether `family` has a memtable that waits to be flushed, or many files that wait to be compacted.
pub(super) fn is_backlogged(db: &DB, family: Family) -> bool {
    let Some(handle) = db.cf_handle(family.name()) else { return false };
    let immutable_memtables = db.property_int_value_cf(&handle, properties::NUM_IMMUTABLE_MEM_TABLE);
    let level0_files = db.property_int_value_cf(&handle, properties::num_files_at_level(0));
    immutable_memtables.ok().flatten() > Some(0) || level0_files.ok().flatten() >= Some(LEVEL0_FILES_MAX)
}

/// Blocks while `is_backlogged`, for up to about two seconds.
pub(super) fn throttle(is_backlogged: impl Fn() -> bool) {
    (0..PAUSES_MAX).take_while(|_| is_backlogged()).for_each(|_| std::thread::sleep(PAUSE));
}
