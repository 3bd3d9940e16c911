//! A pool of iterators that are reused across reads.
//!
//! Creating an iterator allocates a child iterator for each memtable and file, which takes 2 to 3 µs.
//! Refreshing an existing iterator, so that it sees the latest writes, takes a tenth of that time if no
//! memtable flush or compaction has happened since its last use. So each reading thread keeps an iterator.
//!
//! As long as a pooled iterator exists, RocksDB cannot free the memtables and files that existed when the
//! iterator was last used. So [`IteratorPool::release_idle`] is called periodically and drops the iterators
//! that were not used since the previous call.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rocksdb::{DB, DBRawIterator, ReadOptions, ReadTier};
use self_cell::self_cell;

use crate::engine::Tier;
use crate::error::StorageError;

/// Number of entries in the pool. If there are more reading threads than entries, several threads share an
/// entry, and a thread that finds its entry in use creates a temporary iterator.
const POOL_SIZE: usize = 16;

self_cell!(
    /// An iterator, together with the database that it reads.
    struct PooledIterator {
        owner: Arc<DB>,
        #[covariant]
        dependent: DBRawIterator,
    }
);

#[derive(Default)]
struct PoolEntry {
    pooled_iterator: Option<PooledIterator>,
    /// Whether the iterator was used since the last call of [`IteratorPool::release_idle`].
    was_used: bool,
}

/// One iterator for each reading thread. The iterators are for reading a single key: after a seek, they
/// return only rows of that key.
pub(super) struct IteratorPool {
    entries: [Mutex<PoolEntry>; POOL_SIZE],
    tier: Tier,
}

thread_local! {
    /// The index of the pool entry that this thread uses. It is assigned on the thread's first read.
    static POOL_INDEX: Cell<Option<usize>> = const { Cell::new(None) };
}

static NEXT_POOL_INDEX: AtomicUsize = AtomicUsize::new(0);

impl IteratorPool {
    pub(super) fn new(tier: Tier) -> IteratorPool {
        IteratorPool { entries: Default::default(), tier }
    }

    /// Calls `work` with an iterator that sees every completed write.
    pub(super) fn with_iterator<R>(
        &self,
        db: &Arc<DB>,
        work: impl FnOnce(&mut DBRawIterator<'_>) -> Result<R, StorageError>,
    ) -> Result<R, StorageError> {
        let entry = POOL_INDEX.get().unwrap_or_else(|| {
            let entry = NEXT_POOL_INDEX.fetch_add(1, Ordering::Relaxed) % POOL_SIZE;
            POOL_INDEX.set(Some(entry));
            entry
        });
        let Some(mut entry) = self.entries.get(entry).and_then(Mutex::try_lock) else {
            return work(&mut db.raw_iterator_opt(options(self.tier)));
        };
        entry.was_used = true;
        // Refreshing fails if the database is read-only. A new iterator is then created instead.
        let refreshed_iterator = entry.pooled_iterator.take().and_then(|mut pooled_iterator| {
            pooled_iterator
                .with_dependent_mut(|_, iterator| iterator.refresh())
                .is_ok()
                .then_some(pooled_iterator)
        });
        let mut pooled_iterator = refreshed_iterator.unwrap_or_else(|| {
            PooledIterator::new(Arc::clone(db), |db| db.raw_iterator_opt(options(self.tier)))
        });
        let result = pooled_iterator.with_dependent_mut(|_, iterator| work(iterator));
        entry.pooled_iterator = result.is_ok().then_some(pooled_iterator);
        result
    }

    /// Drops all iterators, and waits for those that are in use.
    pub(super) fn clear(&self) {
        for entry in &self.entries {
            entry.lock().pooled_iterator = None;
        }
    }

    /// Drops the iterators that were not used since the last call.
    pub(super) fn release_idle(&self) {
        for mut entry in self.entries.iter().filter_map(Mutex::try_lock) {
            if !std::mem::take(&mut entry.was_used) {
                entry.pooled_iterator = None;
            }
        }
    }
}

/// The options for reading the rows of one key.
pub(super) fn options(tier: Tier) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_prefix_same_as_start(true);
    options.set_read_tier(if tier == Tier::Memory { ReadTier::BlockCache } else { ReadTier::All });
    options.fill_cache(tier != Tier::DiskUncached);
    options
}
