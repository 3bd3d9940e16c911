//! Loads a large collection into the row cache. A load can take seconds, and the key may be written in the
//! meantime.
//!
//! After an ordinary cache miss, [`RowCache::fill`] does not cache the record if any key of the same *group*
//! (keys are grouped by hash; see the [parent module](super)) was written during the read. So a large
//! collection that is written continuously would never be cached. The thread that loads the collection
//! therefore registers the key before it reads. From then on, each row of the key is buffered when its commit
//! finishes. The buffered rows are later merged into the record that was read. As after an ordinary miss, the
//! cache entry is created only at a moment when no row of the group is *in flight* (being committed). The
//! entry is created either by the loading thread, or by the thread that finishes committing the last
//! in-flight row.

use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use super::group::GroupLocation;
use super::{Record, RowCache, Stripe, put_entry_key};
use crate::key::KeyRef;
use crate::row::Row;

/// The load that is in progress, if any. Only one load runs at a time.
#[derive(Debug, Default)]
pub(super) struct CurrentLoad(Mutex<Option<PendingLoad>>);

#[derive(Debug)]
struct PendingLoad {
    hash: u64,
    /// Database number and key, encoded as in a cache entry.
    entry_key: Vec<u8>,
    /// The rows whose commits have finished since the load began.
    buffered_rows: Record,
    /// The record read from the engine, once the read is complete.
    engine_record: Option<Record>,
}

impl CurrentLoad {
    /// Buffers `row`, whose commit has finished, if it belongs to the key being loaded. `hash` is the hash of
    /// the row's key.
    pub(super) fn buffer_row(&self, hash: u64, row: &Row<'_>) {
        if let Some(load) = self.0.lock().as_mut().filter(|load| load.hash == hash)
            && load.entry_key.split_first() == Some((&row.key.db, row.key.key))
        {
            load.buffered_rows.add(row);
        }
    }
}

#[expect(clippy::indexing_slicing, reason = "the indexes of a GroupLocation are always in range")]
impl RowCache {
    /// Begins loading `key`. The caller then reads the key from the storage engine, and passes the record to
    /// [`RowCache::end_loading`]. No other load may be in progress.
    pub(crate) fn begin_loading(&self, key: KeyRef<'_>) {
        let hash = key.hash64();
        let _stripe = self.stripes[GroupLocation::of(hash).stripe].lock();
        let mut entry_key = Vec::with_capacity(1 + key.key.len());
        put_entry_key(&mut entry_key, key);
        *self.current_load.0.lock() =
            Some(PendingLoad { hash, entry_key, buffered_rows: Record::ABSENT, engine_record: None });
        self.is_loading.store(true, Ordering::SeqCst);
    }

    /// Completes the load. `record` is what the caller has read from the storage engine. If the record fits
    /// in the cache, it is cached as soon as no row of the group is in flight. Returns `record` merged with
    /// the buffered rows. The caller must use that result instead of `record`.
    pub(crate) fn end_loading(&self, key: KeyRef<'_>, record: Record) -> Record {
        let hash = key.hash64();
        let mut stripe = self.stripes[GroupLocation::of(hash).stripe].lock();
        let mut current_load = self.current_load.0.lock();
        let Some(load) = current_load.as_mut().filter(|load| load.hash == hash) else { return record };
        let record = record.merge(&std::mem::take(&mut load.buffered_rows));
        load.engine_record = Some(record.clone());
        drop(current_load);
        self.try_insert_loaded(&mut stripe, &GroupLocation::of(hash));
        record
    }

    /// Creates the cache entry for the key being loaded if the key belongs to the group at `location`, the
    /// read is complete, and no row of the group is in flight.
    pub(super) fn try_insert_loaded(&self, stripe: &mut Stripe, location: &GroupLocation) {
        let group = &self.groups[location.group];
        let mut current_load = self.current_load.0.lock();
        let is_read_complete = current_load.as_ref().is_some_and(|load| {
            GroupLocation::of(load.hash).group == location.group && load.engine_record.is_some()
        });
        if !is_read_complete
            || group.rows_started.load(Ordering::SeqCst) != group.rows_finished.load(Ordering::SeqCst)
        {
            return;
        }
        let Some(PendingLoad { hash, entry_key, buffered_rows, engine_record: Some(record) }) =
            current_load.take()
        else {
            return;
        };
        self.is_loading.store(false, Ordering::SeqCst);
        let Some((&db, key)) = entry_key.split_first() else { return };
        let key = KeyRef::new(db, key);
        let record = record.merge(&buffered_rows);
        if stripe.is_cacheable(key, record.head().len()) {
            let bytes = [&entry_key, record.head()].concat();
            self.with_element_accounting(stripe, |stripe| {
                stripe.remove(hash, key);
                stripe.insert_if_absent(hash, key, &bytes, record.collection().cloned());
            });
        }
    }

    /// Cancels the load of the key with `hash`, if there is one. Called when the read was abandoned, or when
    /// rows that the load may have read were deleted.
    pub(crate) fn cancel_loading(&self, hash: u64) {
        if self.is_loading.load(Ordering::Relaxed)
            && self.current_load.0.lock().take_if(|load| load.hash == hash).is_some()
        {
            self.is_loading.store(false, Ordering::SeqCst);
        }
    }
}
