//! A pool of iterators that are reused across reads.
//!
//! Creating an iterator allocates a child iterator for each memtable and file, which takes 2 to 3 µs.
//! Refreshing one takes a tenth of that if no flush or compaction has happened since. So each reading thread
//! keeps an iterator.
//!
//! A pooled iterator pins the memtables and files of its database version. [`KeptIterators::release`] is
//! called periodically and drops the iterators that were not used since the previous call.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rocksdb::{DB, DBRawIterator, ReadOptions, ReadTier};
use self_cell::self_cell;

use crate::engine::Tier;
use crate::error::StorageError;

/// Size of the pool. Additional threads share entries, and create a temporary iterator when theirs is in use.
const PLACES: usize = 16;

self_cell!(
    /// An iterator with the database it belongs to.
    struct Kept {
        owner: Arc<DB>,
        #[covariant]
        dependent: DBRawIterator,
    }
);

#[derive(Default)]
struct Place {
    kept: Option<Kept>,
    /// Used since the last release.
    is_used: bool,
}

/// One iterator for each reading thread, over the rows of one key prefix.
pub(super) struct KeptIterators {
    places: [Mutex<Place>; PLACES],
    tier: Tier,
}

thread_local! {
    static PLACE: Cell<Option<usize>> = const { Cell::new(None) };
}

static NEXT_PLACE: AtomicUsize = AtomicUsize::new(0);

impl KeptIterators {
    pub(super) fn new(tier: Tier) -> KeptIterators {
        KeptIterators { places: Default::default(), tier }
    }

    /// Calls `work` with an iterator that sees every completed write.
    pub(super) fn with<R>(
        &self,
        db: &Arc<DB>,
        work: impl FnOnce(&mut DBRawIterator<'_>) -> Result<R, StorageError>,
    ) -> Result<R, StorageError> {
        let place = PLACE.get().unwrap_or_else(|| {
            let place = NEXT_PLACE.fetch_add(1, Ordering::Relaxed) % PLACES;
            PLACE.set(Some(place));
            place
        });
        let Some(mut place) = self.places.get(place).and_then(Mutex::try_lock) else {
            return work(&mut db.raw_iterator_opt(options(self.tier)));
        };
        place.is_used = true;
        // A read-only database does not support refreshing.
        let refreshed = place.kept.take().and_then(|mut kept| {
            kept.with_dependent_mut(|_, iterator| iterator.refresh()).is_ok().then_some(kept)
        });
        let mut kept = refreshed
            .unwrap_or_else(|| Kept::new(Arc::clone(db), |db| db.raw_iterator_opt(options(self.tier))));
        let result = kept.with_dependent_mut(|_, iterator| work(iterator));
        place.kept = result.is_ok().then_some(kept);
        result
    }

    /// Drops all iterators. No read may be in progress.
    pub(super) fn close(&self) {
        for place in &self.places {
            place.lock().kept = None;
        }
    }

    /// Drops the iterators that were not used since the last call.
    pub(super) fn release(&self) {
        for mut place in self.places.iter().filter_map(Mutex::try_lock) {
            if !std::mem::take(&mut place.is_used) {
                place.kept = None;
            }
        }
    }
}

/// The options for reading the rows of one key.
pub(super) fn options(tier: Tier) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_prefix_same_as_start(true);
    options.set_read_tier(if tier == Tier::Memory { ReadTier::BlockCache } else { ReadTier::All });
    options.fill_cache(tier != Tier::Past);
    options
}
