//! Taking in a large collection, which takes seconds, while its key is written.
//!
//! The row cache takes in only what was read while nothing of the group was written: a key that is written all the time would never come in. So
//! whoever loads one says so before it reads. What is finished from then on is kept for it, and merged in. The entry is made at a moment when no
//! row of the group is under way, as for any that is filled: by the loader, or by who finishes the last of them.

use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use super::group::GroupAt;
use super::{Record, RowCache, Stripe, put_entry_key};
use crate::key::KeyRef;
use crate::row::Row;

/// The key that is being loaded: one at a time.
#[derive(Debug, Default)]
pub(super) struct Loading(Mutex<Option<Loaded>>);

#[derive(Debug)]
struct Loaded {
    hash: u64,
    /// Database and key, as an entry has them.
    key: Vec<u8>,
    /// What was finished since it began.
    missed: Record,
    /// What was read, once all is.
    read: Option<Record>,
}

impl Loading {
    /// `row`, whose key hashes to `hash`, is finished.
    pub(super) fn finished(&self, hash: u64, row: &Row<'_>) {
        if let Some(loaded) = self.0.lock().as_mut().filter(|loaded| loaded.hash == hash)
            && loaded.key.split_first() == Some((&row.key.db, row.key.key))
        {
            loaded.missed.add(row);
        }
    }
}

#[expect(clippy::indexing_slicing, reason = "see `RowCache`")]
impl RowCache {
    /// `key` is going to be read, for [`RowCache::end_loading`]. Nobody else may be loading.
    pub(crate) fn begin_loading(&self, key: KeyRef<'_>) {
        let hash = key.hash64();
        let _stripe = self.stripes[GroupAt::of(hash).stripe].lock();
        let mut name = Vec::with_capacity(1 + key.key.len());
        put_entry_key(&mut name, key);
        *self.loading.0.lock() = Some(Loaded { hash, key: name, missed: Record::ABSENT, read: None });
        self.is_loading.store(true, Ordering::SeqCst);
    }

    /// The engine has `record`: it is in the entry of the key from now on, or soon, if there is room. Answers what a reader may be shown.
    pub(crate) fn end_loading(&self, key: KeyRef<'_>, record: Record) -> Record {
        let hash = key.hash64();
        let mut stripe = self.stripes[GroupAt::of(hash).stripe].lock();
        let mut loading = self.loading.0.lock();
        let Some(loaded) = loading.as_mut().filter(|loaded| loaded.hash == hash) else { return record };
        let record = record.merge(&std::mem::take(&mut loaded.missed));
        loaded.read = Some(record.clone());
        drop(loading);
        self.enter_loaded(&mut stripe, &GroupAt::of(hash));
        record
    }

    /// Makes the entry of the key that is being loaded if that is of the group at `place`, all of it was read, and no row of the group is
    /// under way.
    pub(super) fn enter_loaded(&self, stripe: &mut Stripe, place: &GroupAt) {
        let group = &self.groups[place.group];
        let mut loading = self.loading.0.lock();
        let is_read =
            loading.as_ref().is_some_and(|it| GroupAt::of(it.hash).group == place.group && it.read.is_some());
        if !is_read || group.begun.load(Ordering::SeqCst) != group.done.load(Ordering::SeqCst) {
            return;
        }
        let Some(Loaded { hash, key: name, missed, read: Some(record) }) = loading.take() else { return };
        self.is_loading.store(false, Ordering::SeqCst);
        let Some((&db, key)) = name.split_first() else { return };
        let key = KeyRef::new(db, key);
        let record = record.merge(&missed);
        if stripe.has_room_for(key, record.head().len()) {
            let bytes = [&name, record.head()].concat();
            self.counting_elements(stripe, |stripe| {
                stripe.remove(hash, key);
                stripe.insert_absent(hash, key, &bytes, record.collection().cloned());
            });
        }
    }

    /// The key that hashes to `hash`, if that is being loaded, is not read, or rows of it are gone which were.
    pub(crate) fn cancel_loading(&self, hash: u64) {
        if self.is_loading.load(Ordering::Relaxed)
            && self.loading.0.lock().take_if(|loaded| loaded.hash == hash).is_some()
        {
            self.is_loading.store(false, Ordering::SeqCst);
        }
    }
}
