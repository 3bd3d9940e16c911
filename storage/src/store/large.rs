//! A *large* collection has so many elements that most reads do not wait for it to be loaded from disk. This
//! module loads such a collection into the row cache, and lets anti-entropy compare and read a collection
//! that is not loaded.

use std::cell::RefCell;
use std::iter;

use parking_lot::MutexGuard;

use super::Store;
use crate::cache::Lookup;
use crate::elements::{BucketDiff, BucketDigests, BucketDigestsBuilder, ELEMENT_OVERHEAD_BYTES, ElementId};
use crate::engine::Tier;
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::read::IncludeStrings;
use crate::read::large::{ElementAction, LargeKeyReader};
use crate::record::Record;
use crate::scan::{self, Detail, ScanSpec};
use crate::tree::PrefixRange;
use crate::version::Version;

/// Maximum number of keys that are remembered as large collections.
const LARGE_KEYS_MAX: usize = 10_000;

/// A page of a key's elements, together with the rows that apply to the whole collection, such as its expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElementsPage {
    pub record: Record,
    /// The element ID at which the next page begins; `None` on the last page.
    pub next: Option<ElementId>,
}

impl Store {
    /// Loads the collection `key` into the row cache, if it fits and no other load is in progress. May take
    /// seconds.
    pub fn warm_cache(&self, key: KeyRef<'_>) -> Result<(), StorageError> {
        self.load_lock
            .try_lock()
            .map_or(Ok(()), |load_guard| self.load_if_it_fits(key, &load_guard).map(drop))
    }

    /// Whether the whole record of `key` fits in the row cache's memory budget. May load the key to find out,
    /// which can take seconds.
    pub fn fits_in_memory(&self, key: KeyRef<'_>) -> Result<bool, StorageError> {
        Ok(self.read_unless_large(key, false)?.is_some()
            || self.load_if_it_fits(key, &self.load_lock.lock())?)
    }

    fn load_if_it_fits(
        &self,
        key: KeyRef<'_>,
        load_guard: &MutexGuard<'_, ()>,
    ) -> Result<bool, StorageError> {
        let base_when_too_large = self.large_keys.lock().get(&key.hash64()).copied().flatten();
        // The collection did not fit when its register had the version `base_when_too_large`. Try again only
        // if that version has changed: the key was then deleted or replaced, and the new collection may be
        // smaller.
        if base_when_too_large.is_some()
            && base_when_too_large == Some(self.open_large_key_reader(key)?.base())
        {
            return Ok(false);
        }
        Ok(self.load(key, load_guard, self.cache.loadable_bytes_max())?.is_some())
    }

    /// Loads a large collection; `None` if it exceeds `bytes_max`. Only one load runs at a time, to limit
    /// memory use.
    pub(super) fn load(
        &self,
        key: KeyRef<'_>,
        _load_guard: &MutexGuard<'_, ()>,
        bytes_max: usize,
    ) -> Result<Option<Record>, StorageError> {
        if let Lookup::Hit(_) = self.cache.get(key) {
            // Another thread loaded it first.
            return self.read_tier(key, Tier::Disk, IncludeStrings::All);
        }
        self.cache.begin_loading(key);
        let read_result = self.read_up_to(key, bytes_max);
        let Ok(Some(record)) = read_result else {
            self.cache.cancel_loading(key.hash64());
            return read_result;
        };
        let record = self.cache.end_loading(key, record);
        // Forget that the key is large: by the time its cache entry is evicted, the collection may have
        // shrunk.
        self.large_keys.lock().remove(&key.hash64());
        Ok(Some(self.apply_visibility(key, record)))
    }

    fn read_up_to(&self, key: KeyRef<'_>, bytes_max: usize) -> Result<Option<Record>, StorageError> {
        let (reader, mut bytes) = (self.open_large_key_reader(key)?, 0);
        let assembler = reader.scan(IncludeStrings::All, ElementId::FIRST, |_, _, content| {
            bytes += row_bytes(content);
            if bytes > bytes_max { ElementAction::Stop } else { ElementAction::Keep }
        })?;
        self.incomplete_slots.check(iter::once(key.slot()))?;
        if bytes > bytes_max {
            self.record_large_key(key, Some(reader.base()));
            return Ok(None);
        }
        Ok(Some(assembler.into_record()))
    }

    /// Remembers that `key` is a large collection. If the collection did not fit in the row cache,
    /// `base_when_too_large` is the version of its register at that time.
    pub(super) fn record_large_key(&self, key: KeyRef<'_>, base_when_too_large: Option<Version>) {
        let mut large_keys = self.large_keys.lock();
        if large_keys.len() >= LARGE_KEYS_MAX {
            large_keys.clear();
        }
        large_keys.insert(key.hash64(), base_when_too_large);
    }

    pub(super) fn open_large_key_reader(&self, key: KeyRef<'_>) -> Result<LargeKeyReader<'_>, StorageError> {
        LargeKeyReader::open(self.engine.as_ref(), key, self.flush_versions.for_db(key.db))
    }

    /// The database and name of the key in `range` whose [`hash64`](KeyRef::hash64) is `hash`; `None` if the
    /// store has no rows of such a key. May block on disk I/O.
    pub fn find_key_by_hash(
        &self,
        range: PrefixRange,
        hash: u64,
    ) -> Result<Option<(u8, Vec<u8>)>, StorageError> {
        let name = RefCell::new(None);
        let capture_match = |db, key: &[u8]| {
            if KeyRef::new(db, key).hash64() == hash {
                name.replace(Some((db, key.to_vec())));
            }
            false
        };
        let range = ScanSpec { db: None, from: range.from, end: range.end, detail: Detail::Versions };
        scan::for_each_key(self.engine.as_ref(), range, &capture_match, &mut |_| name.borrow().is_none())?;
        Ok(name.into_inner())
    }

    /// Hashes the elements of `key` into buckets, and returns one digest per bucket. Another replica compares
    /// these digests with its own to find the buckets that differ. Reads all elements, in bounded memory.
    pub fn bucket_digests(&self, key: KeyRef<'_>) -> Result<BucketDigests, StorageError> {
        let (_salvage_guard, mut bucket_digests) = (self.salvage_lock.read(), BucketDigestsBuilder::new());
        self.open_large_key_reader(key)?.scan(
            IncludeStrings::None,
            ElementId::FIRST,
            |id, version, content| {
                bucket_digests.add_row(id, version, content.is_some());
                ElementAction::Skip
            },
        )?;
        Ok(bucket_digests.finish())
    }

    /// The elements of `key` in the buckets that `diff` lists, starting at `first_id`, as one page that takes
    /// up to about `bytes_max` bytes of memory. A page contains at least one element, even if that element
    /// exceeds the limit. If the key is a string that is stored as elements (*chunks*), all of its chunks are
    /// returned on one page. May block on disk I/O.
    pub fn elements_page(
        &self,
        key: KeyRef<'_>,
        diff: &BucketDiff,
        first_id: ElementId,
        bytes_max: usize,
    ) -> Result<ElementsPage, StorageError> {
        let (_salvage_guard, mut bytes, mut next) = (self.salvage_lock.read(), 0, None);
        let reader = self.open_large_key_reader(key)?;
        let assembler = reader.scan(IncludeStrings::All, first_id, |id, _, content| {
            if !diff.covers(id) {
                return ElementAction::Skip;
            }
            if bytes > bytes_max && !id.is_string_element() {
                next = Some(id);
                return ElementAction::Stop;
            }
            bytes += row_bytes(content);
            ElementAction::Keep
        })?;
        // Omit a key that is dead (deleted or expired as of the tombstone GC watermark). One page does not
        // show whether the whole key is dead, so if the page looks dead, check all elements of the key.
        let (record, hidden) = (assembler.into_record(), self.gc_watermarks.for_slot(key.slot()).hidden);
        if record.is_dead_at(hidden) && reader.read_summary(|_, _| false)?.into_record().is_dead_at(hidden) {
            return Ok(ElementsPage { record: record.apply_gc_watermark(hidden), next: None });
        }
        Ok(ElementsPage { record: self.apply_flush_version(key.db, record), next })
    }
}

/// Approximate memory size of an element row.
fn row_bytes(content: Option<&[u8]>) -> usize {
    content.map_or(ELEMENT_OVERHEAD_BYTES / 2, |content| ELEMENT_OVERHEAD_BYTES + content.len())
}
