//! Backpressure for background writers. RocksDB stalls the writes to all column families if one of them is behind
//! with its flushes or compactions, so a background writer must pause before that happens.

use std::time::Duration;

use rocksdb::{DB, properties};

use crate::family::Family;

/// A writer pauses at this number of level-0 files, well before RocksDB slows down all writes.
const LEVEL0_FILES_MAX: u64 = 16;

const PAUSE: Duration = Duration::from_millis(1);

/// A writer continues after this many pauses, because compactions may be disabled or failing.
const PAUSES_MAX: u64 = 2_000;

/// The limits of the pauses for a backlog that other writers may have caused. They double with each further file.
const SHARED_PAUSES_MIN: u64 = 10;
const SHARED_PAUSES_MAX: u64 = 320;

/// The number of pauses that a writer to `family` should make before its next batch, unless the backlog shrinks.
///
/// Every family counts: the writer fills the write-ahead log, whose size limit forces flushes of the others, and one
/// long compaction delays theirs. Clients write rows too, so a backlog of rows only slows the writer down.
pub(super) fn pauses_due(db: &DB, family: Family) -> u64 {
    let property = |family: Family, name: &properties::PropName| {
        let handle = db.cf_handle(family.name());
        handle.and_then(|handle| db.property_int_value_cf(&handle, name).ok()?).unwrap_or(0)
    };
    let level0_files = |family| property(family, &properties::num_files_at_level(0));
    if family != Family::Rows
        && (property(family, properties::NUM_IMMUTABLE_MEM_TABLE) > 0
            || level0_files(family) >= LEVEL0_FILES_MAX)
    {
        return PAUSES_MAX;
    }
    let excess_files =
        Family::ALL.into_iter().filter_map(|family| level0_files(family).checked_sub(LEVEL0_FILES_MAX));
    excess_files.max().map_or(0, |excess| (SHARED_PAUSES_MIN << excess.min(32)).min(SHARED_PAUSES_MAX))
}

/// Blocks until it has made as many pauses as `pauses_due` returns.
pub(super) fn throttle(pauses_due: impl Fn() -> u64) {
    (0..).take_while(|count| *count < pauses_due()).for_each(|_| std::thread::sleep(PAUSE));
}
