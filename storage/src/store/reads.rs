//! Reads of one key. They differ in how long they may take, and in whether they return a
//! [paged](Record::is_paged) record.

use std::iter;

use super::Store;
use crate::cache::{FillLease, Lookup};
use crate::elements::{ElementId, with_page_reads};
use crate::engine::Tier;
use crate::error::StorageError;
use crate::key::{KeyRef, Projection};
use crate::read::large::{ElementAction, LargeKeyReader};
use crate::read::{self, IncludeStrings, RecordAssembler};
use crate::record::Record;
use crate::version::Hlc;

const LOAD_ATTEMPTS_MAX: usize = 8;

impl Store {
    /// Reads `key` from memory only: row cache, memtables and block cache. Returns `None` if disk I/O is
    /// needed. The record may be paged.
    pub fn try_read(&self, key: KeyRef<'_>) -> Result<Option<Record>, StorageError> {
        self.read_tier(key, Tier::Memory, IncludeStrings::All)
    }

    /// Whether `key` is in the row cache, so that a read takes constant time and shares the cache's memory.
    pub fn is_cached(&self, key: KeyRef<'_>) -> bool {
        self.cache.contains(key)
    }

    /// Like [`Store::try_read`], but omits a long string's value. For callers that need only the versions.
    pub fn try_read_versions(&self, key: KeyRef<'_>) -> Result<Option<Record>, StorageError> {
        self.read_tier(key, Tier::Memory, IncludeStrings::Short)
    }

    /// Reads the record of `key`, or the subset of it that `key.projection` selects. Omits a long string's value
    /// unless `with_string` is set. Returns `None` for a large collection whose pages have yet to be built or are
    /// far behind; [`Store::maintain_pages`] then does that work. The record may be paged. May block briefly.
    pub fn read_unless_large(
        &self,
        key: KeyRef<'_>,
        with_string: bool,
    ) -> Result<Option<Record>, StorageError> {
        self.read_tier(key, Tier::Disk, if with_string { IncludeStrings::All } else { IncludeStrings::Short })
    }

    /// Like [`Store::read_unless_large`], but waits for the pages of a large collection, which can take minutes.
    pub fn load(&self, key: KeyRef<'_>) -> Result<Record, StorageError> {
        if let Projection::Delta(cursor) = key.projection {
            return self.load(key.with_projection(Projection::Whole))?.into_delta(cursor);
        }
        let record = self.read_unless_large(key, true)?.map_or_else(|| self.load_large(key), Ok)?;
        self.incomplete_slots.check(iter::once(key.slot())).map(|()| record)
    }

    /// Like [`Store::load`], but the record is never paged: all elements of a large collection are read into memory.
    pub fn read(&self, key: KeyRef<'_>) -> Result<Record, StorageError> {
        let record = self.read_unless_large(key, true)?.filter(|record| !record.is_paged());
        let record = record.map_or_else(|| self.read_rows(key), Ok)?;
        self.incomplete_slots.check(iter::once(key.slot())).map(|()| record)
    }

    /// Reads the whole record of `key` from its rows, even if its slot is incomplete. Uses neither the row cache nor
    /// pages. May block.
    pub fn read_rows(&self, key: KeyRef<'_>) -> Result<Record, StorageError> {
        let reader = self.open_large_key_reader(key)?;
        let assembler = reader.scan(IncludeStrings::All, ElementId::FIRST, |_, _, _| ElementAction::Keep)?;
        Ok(self.apply_visibility(key, assembler.into_record()))
    }

    /// Like [`Store::read_unless_large`], even if the key's slot is incomplete. A primary uses this method to read
    /// the cells that only it writes. The record of an incomplete slot does not enter the row cache.
    pub fn read_even_if_incomplete(&self, key: KeyRef<'_>) -> Result<Option<Record>, StorageError> {
        if self.is_complete(key.slot()) {
            return self.read_unless_large(key, true);
        }
        self.read_uncached(key, Tier::Disk, IncludeStrings::All, None)
    }

    /// Like [`Store::load`], even if the key's slot is incomplete.
    pub fn load_even_if_incomplete(&self, key: KeyRef<'_>) -> Result<Record, StorageError> {
        self.read_even_if_incomplete(key)?.map_or_else(|| self.load_large(key), Ok)
    }

    /// Reads `key` on behalf of repair: even if its slot is incomplete, and without building pages. Returns the
    /// record and whether it is whole. For a large collection that is not in the row cache, the record has no
    /// elements. May block.
    pub fn read_for_repair(&self, key: KeyRef<'_>) -> Result<(Record, bool), StorageError> {
        let record = match self.is_complete(key.slot()).then(|| self.cache.get(key)) {
            Some(Lookup::Hit(record)) => Some(record),
            Some(Lookup::Absent) => Some(Record::ABSENT),
            _ if self.paged.find(key).is_some() => None,
            _ => {
                self.read_from_engine(key, Tier::Disk, IncludeStrings::All)?.map(RecordAssembler::into_record)
            }
        };
        match record {
            Some(record) => Ok((self.apply_visibility(key, record), true)),
            None => {
                let head = self.open_large_key_reader(key)?.read_head(IncludeStrings::All)?.into_record();
                Ok((self.apply_visibility(key, head), false))
            }
        }
    }

    /// Like [`Store::read_for_repair`] for each of `keys`, but faster if they are close together on the ring.
    pub fn read_all_for_repair(&self, keys: &[KeyRef<'_>]) -> Result<Vec<(Record, bool)>, StorageError> {
        let scanned = read::dense::read_keys(self.engine.as_ref(), keys, self.large_collection_limits)?;
        let read = |(&key, record)| match record {
            Some(record) => Ok((self.apply_visibility(key, record), true)),
            None => self.read_for_repair(key),
        };
        keys.iter().zip(scanned).map(read).collect()
    }

    /// Reads `keys` into the row cache, as far as they are close enough together on the ring for a scan to be faster
    /// than separate reads. Errors are left for those reads to report. May block.
    pub fn read_ahead<'k>(&self, keys: impl Iterator<Item = KeyRef<'k>>) {
        let with_lease = |key| match self.cache.get(key) {
            Lookup::Miss(lease) if self.paged.find(key).is_none() => Some((key, lease)),
            _ => None,
        };
        let (keys, leases): (Vec<_>, Vec<_>) = keys.filter_map(with_lease).unzip();
        let scanned = read::dense::read_keys(self.engine.as_ref(), &keys, self.large_collection_limits);
        for ((key, lease), record) in keys.into_iter().zip(leases).zip(scanned.into_iter().flatten()) {
            if let Some(record) = record.filter(|_| self.is_complete(key.slot())) {
                self.cache.fill(
                    key,
                    lease,
                    record.without_flushed_elements(self.flush_versions.for_db(key.db)),
                );
            }
        }
    }

    /// Whether the rows of `key` from `since` on are too many to hold in memory and send in one message. May block
    /// for as long as [`Store::load`].
    pub fn is_too_large_to_send(&self, key: KeyRef<'_>, since: Hlc) -> Result<bool, StorageError> {
        let record = self.read_unless_large(key, false)?.map_or_else(|| self.load(key), Ok)?;
        with_page_reads(|| record.is_paged() && record.exceeds_since(since, self.collection_bytes_max))
    }

    /// Hides the rows of `record` that count as removed under the GC watermark or the flush version of `key`.
    pub(super) fn apply_visibility(&self, key: KeyRef<'_>, record: Record) -> Record {
        self.apply_flush_version(key.db, self.hide_if_dead(key, record)).detach_from_cache()
    }

    fn read_tier(
        &self,
        key: KeyRef<'_>,
        tier: Tier,
        strings: IncludeStrings,
    ) -> Result<Option<Record>, StorageError> {
        if let Projection::Delta(_) = key.projection {
            // A delta can take long to find, so it is left to `load`.
            return Ok(None);
        }
        let lookup = self.cache.get(key);
        // Record only client reads in the statistics for eviction. Background tasks never use `Tier::Memory`.
        if tier == Tier::Memory && self.access_stats.is_enabled() && !matches!(lookup, Lookup::Absent) {
            self.access_stats.record_read(key.slot(), key.hash64());
        }
        let record = match lookup {
            Lookup::Hit(record) => self.apply_visibility(key, record.project(key.projection)),
            Lookup::Absent => self.apply_visibility(key, Record::ABSENT),
            Lookup::Miss(lease) => {
                let Some(record) = self.read_uncached(key, tier, strings, Some(lease))? else {
                    return Ok(None);
                };
                record
            }
        };
        // A cached record can lack rows too: after the loss of a disk, the first write to a key caches its
        // row as the key's whole record.
        self.incomplete_slots.check(iter::once(key.slot()))?;
        Ok(Some(record))
    }

    /// Reads a key that is not in the row cache, and adds it to the cache if there is a `lease`.
    fn read_uncached(
        &self,
        key: KeyRef<'_>,
        tier: Tier,
        strings: IncludeStrings,
        lease: Option<FillLease>,
    ) -> Result<Option<Record>, StorageError> {
        if let Some(collection) = self.paged.find(key) {
            // Errors are not reported here: the rows can replace damaged pages.
            let record =
                (!collection.has_failed()).then(|| self.read_paged(&collection, key, tier, strings, false));
            let record = record.and_then(Result::ok).flatten();
            if record.is_some() || !key.projection.names_elements() {
                return Ok(record);
            }
        }
        if let Projection::Elements(ids) = key.projection {
            return (tier != Tier::Memory).then(|| self.read_projection(key, ids)).transpose();
        }
        let read = || self.read_from_engine(key, tier, strings);
        let Some(assembler) = (if tier == Tier::Memory { self.miss_backoff.attempt(read) } else { read() })?
        else {
            if tier != Tier::Memory {
                self.begin_paging(key);
            }
            return Ok(None);
        };
        // A record that may lack rows or its string must not enter the cache.
        let lease = lease.filter(|_| self.is_complete(key.slot()) && !assembler.is_long_string_omitted());
        let record = assembler.into_record().without_flushed_elements(self.flush_versions.for_db(key.db));
        let record = lease.into_iter().fold(record, |record, lease| self.cache.fill(key, lease, record));
        Ok(Some(self.apply_visibility(key, record)))
    }

    /// Reads the elements with the encoded `ids` from the rows of `key`.
    fn read_projection(&self, key: KeyRef<'_>, ids: &[u8]) -> Result<Record, StorageError> {
        let (flush_version, assembler) =
            (self.flush_versions.for_db(key.db), self.open_large_key_reader(key)?.read_projection(ids)?);
        if assembler.is_long_string_omitted() {
            // The projection omits the key's long string, but a repair may need that string.
            let _assembly_guard = self.assembly_lock.lock();
            return Ok(self.read_rows(key)?.project(key.projection));
        }
        Ok(self.apply_visibility(key, assembler.into_record().without_flushed_elements(flush_version)))
    }

    /// Reads a large collection from its pages. If it has none and cannot get any, reads all of its rows instead.
    fn load_large(&self, key: KeyRef<'_>) -> Result<Record, StorageError> {
        // Another attempt follows if the pages have turned out to be corrupt, or have just been dropped.
        for _ in 0..LOAD_ATTEMPTS_MAX {
            let Some(collection) = self.paged.find(key).or_else(|| self.begin_paging(key)) else { break };
            if collection.is_building() && self.is_full() {
                break;
            }
            if !collection.has_failed()
                && let Ok(Some(record)) =
                    self.read_paged(&collection, key, Tier::Disk, IncludeStrings::All, true)
            {
                return Ok(record);
            }
            if collection.has_failed() && self.drop_pages(collection).is_err() {
                break;
            }
        }
        self.read_rows(key)
    }

    /// Reads `key` with [`read::read_key`], bypassing the row cache.
    pub(super) fn read_from_engine(
        &self,
        key: KeyRef<'_>,
        tier: Tier,
        strings: IncludeStrings,
    ) -> Result<Option<RecordAssembler>, StorageError> {
        read::read_key(
            self.engine.as_ref(),
            key,
            tier,
            strings,
            self.large_collection_limits,
            &self.assembly_lock,
        )
    }

    pub(super) fn open_large_key_reader(&self, key: KeyRef<'_>) -> Result<LargeKeyReader<'_>, StorageError> {
        LargeKeyReader::open(self.engine.as_ref(), key, self.flush_versions.for_db(key.db))
    }
}
