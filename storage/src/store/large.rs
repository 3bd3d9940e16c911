//! Large collections: loading one into the row cache, and anti-entropy for one that stays on disk.

use std::cell::RefCell;
use std::iter;

use parking_lot::MutexGuard;

use super::Store;
use crate::cache::Lookup;
use crate::elements::{ELEMENT_BYTES, Outline, Outlining, Place, Unlike};
use crate::engine::Tier;
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::read::Strings;
use crate::read::large::{Choice, Large};
use crate::record::Record;
use crate::scan::{self, Detail, Range};
use crate::tree::PrefixRange;
use crate::version::Version;

/// Maximum number of keys that are remembered as large collections.
const LARGE_KEYS_MAX: usize = 10_000;

/// A page of a key's elements, together with the key's collection-wide rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElementsPage {
    pub record: Record,
    /// The element ID at which the next page begins; `None` on the last page.
    pub next: Option<Place>,
}

impl Store {
    /// Loads the collection `key` into the row cache, unless it does not fit or another load is in progress.
    /// May take seconds.
    pub fn warm(&self, key: KeyRef<'_>) -> Result<(), StorageError> {
        self.loading.try_lock().map_or(Ok(()), |loading| self.load_if_it_fits(key, &loading).map(drop))
    }

    /// Whether all of `key` fits in the row cache's memory budget. May load the key to find out, which can
    /// take seconds.
    pub fn fits_memory(&self, key: KeyRef<'_>) -> Result<bool, StorageError> {
        Ok(self.read_ready(key, false)?.is_some() || self.load_if_it_fits(key, &self.loading.lock())?)
    }

    fn load_if_it_fits(&self, key: KeyRef<'_>, loading: &MutexGuard<'_, ()>) -> Result<bool, StorageError> {
        let too_large = self.large.lock().get(&key.hash64()).copied().flatten();
        // If the key was deleted since, this is a different collection.
        if too_large.is_some() && too_large == Some(self.open_large(key)?.base()) {
            return Ok(false);
        }
        Ok(self.load(key, loading, self.cache.loaded_bytes_max())?.is_some())
    }

    /// Loads a large collection; `None` if it exceeds `bytes_max`. Only one load runs at a time, to limit
    /// memory use.
    pub(super) fn load(
        &self,
        key: KeyRef<'_>,
        _loading: &MutexGuard<'_, ()>,
        bytes_max: usize,
    ) -> Result<Option<Record>, StorageError> {
        if let Lookup::Hit(_) = self.cache.get(key) {
            // Another thread loaded it first.
            return self.read_tier(key, Tier::Disk, Strings::All);
        }
        self.cache.begin_loading(key);
        let found = self.read_up_to(key, bytes_max);
        let Ok(Some(record)) = found else {
            self.cache.cancel_loading(key.hash64());
            return found;
        };
        let record = self.cache.end_loading(key, record);
        // If the entry is evicted, the collection may be small by the next read.
        self.large.lock().remove(&key.hash64());
        Ok(Some(self.shown(key, record)))
    }

    fn read_up_to(&self, key: KeyRef<'_>, bytes_max: usize) -> Result<Option<Record>, StorageError> {
        let (large, mut bytes) = (self.open_large(key)?, 0);
        let found = large.pass(Strings::All, Place::FIRST, |_, _, content| {
            bytes += weight(content);
            if bytes > bytes_max { Choice::Stop } else { Choice::Keep }
        })?;
        self.incomplete.check(iter::once(key.slot()))?;
        if bytes > bytes_max {
            self.note_large(key, Some(large.base()));
            return Ok(None);
        }
        Ok(Some(found.into_record()))
    }

    pub(super) fn note_large(&self, key: KeyRef<'_>, too_large: Option<Version>) {
        let mut large = self.large.lock();
        if large.len() >= LARGE_KEYS_MAX {
            large.clear();
        }
        large.insert(key.hash64(), too_large);
    }

    pub(super) fn open_large(&self, key: KeyRef<'_>) -> Result<Large<'_>, StorageError> {
        Large::open(self.engine.as_ref(), key, self.horizons.of(key.db))
    }

    /// Database and name of the key in `range` whose [`hash64`](KeyRef::hash64) is `hash`, if it has rows.
    /// May block on disk I/O.
    pub fn name_of(&self, range: PrefixRange, hash: u64) -> Result<Option<(u8, Vec<u8>)>, StorageError> {
        let name = RefCell::new(None);
        let look = |db, key: &[u8]| {
            if KeyRef::new(db, key).hash64() == hash {
                name.replace(Some((db, key.to_vec())));
            }
            false
        };
        let range = Range { db: None, from: range.from, end: range.end, detail: Detail::Versions };
        scan::each_key(self.engine.as_ref(), range, &look, &mut |_| name.borrow().is_none())?;
        Ok(name.into_inner())
    }

    /// The bucket digests of the elements of `key`, from which another replica can tell which differ. Reads
    /// all elements, in bounded memory.
    pub fn outline(&self, key: KeyRef<'_>) -> Result<Outline, StorageError> {
        let (_whole, mut outline) = (self.replacing.read(), Outlining::new());
        self.open_large(key)?.pass(Strings::None, Place::FIRST, |place, version, content| {
            outline.take(place, version, content.is_some());
            Choice::Skip
        })?;
        Ok(outline.finish())
    }

    /// The elements of `key` in the differing buckets `diff`, from ID `from` on, up to about `bytes_max`
    /// bytes of memory. Always makes progress. The chunks of a string stay on one page. May block on disk
    /// I/O.
    pub fn elements_page(
        &self,
        key: KeyRef<'_>,
        unlike: &Unlike,
        from: Place,
        bytes_max: usize,
    ) -> Result<ElementsPage, StorageError> {
        let (_whole, mut bytes, mut next) = (self.replacing.read(), 0, None);
        let large = self.open_large(key)?;
        let found = large.pass(Strings::All, from, |place, _, content| {
            if !unlike.covers(place) {
                return Choice::Skip;
            }
            if bytes > bytes_max && !place.is_of_string() {
                next = Some(place);
                return Choice::Stop;
            }
            bytes += weight(content);
            Choice::Keep
        })?;
        // Do not send a dead key. One page cannot tell whether the whole key is dead, so check its summary.
        let (record, hidden) = (found.into_record(), self.purge.of(key.slot()).hidden);
        if record.is_dead_at(hidden) && large.summary(|_, _| false)?.into_record().is_dead_at(hidden) {
            return Ok(ElementsPage { record: record.without_dead(hidden), next: None });
        }
        Ok(ElementsPage { record: self.under_horizon(key.db, record), next })
    }
}

/// Approximate memory size of an element row.
fn weight(content: Option<&[u8]>) -> usize {
    content.map_or(ELEMENT_BYTES / 2, |content| ELEMENT_BYTES + content.len())
}
