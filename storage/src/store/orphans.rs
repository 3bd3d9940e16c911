//! Deletes the rows of slots that the node does not replicate, in bounded memory whatever the size of a key.

use std::sync::atomic::{AtomicBool, Ordering};

use super::Store;
use super::hints::delete_rows;
use crate::batch::Batch;
use crate::elements::{ElementId, ElementKind};
use crate::encode::{KIND_ELEMENT, KIND_REGISTER, decode_row_key};
use crate::engine::Advance;
use crate::error::StorageError;
use crate::family::Family;
use crate::key::KeyRef;
use crate::read::large::ElementAction;
use crate::read::{IncludeStrings, key_prefix};
use crate::record::Record;
use crate::row::Cell;
use crate::scan::{self, Detail, ScanSpec};
use crate::tree::PrefixRange;
use crate::version::{Hlc, Version};

/// The scan reads at most this many keys, and this many bytes, at a time.
const PAGE_KEYS: usize = 256;
const PAGE_BYTES: usize = 256 << 10;

impl Store {
    /// Deletes each key in `range` for which `may_delete` returns `true`, unless a hint names it. `may_delete` may
    /// receive a record without its string or its elements. Returns the timestamp of the oldest remaining row, or the
    /// maximum timestamp if there is none. Blocks for as long as it takes to read the range, unless `is_canceled` is set, in
    /// which case the result is [`Hlc::ZERO`].
    pub fn delete_orphaned_rows(
        &self,
        range: PrefixRange,
        is_canceled: &AtomicBool,
        mut may_delete: impl FnMut(&Record) -> bool,
    ) -> Result<Hlc, StorageError> {
        let (mut next, mut oldest_timestamp) = (Some(range.from), Hlc(u64::MAX));
        while let Some(from) = next {
            if is_canceled.load(Ordering::Acquire) {
                return Ok(Hlc::ZERO);
            }
            let (visibility, mut page, mut bytes) = (self.visibility(), Vec::new(), 0);
            let spec = ScanSpec { db: None, from, end: range.end, detail: Detail::Digest(&visibility) };
            next = scan::for_each_key(self.engine.as_ref(), spec, &|_, _| true, &mut |scanned| {
                if let Some((db, name, record)) = scanned.entry {
                    bytes += name.len() + record.bytes();
                    page.push((db, name.to_vec(), self.apply_flush_version(db, record), scanned.is_large));
                }
                scanned.keys_scanned < PAGE_KEYS && bytes < PAGE_BYTES
            })?;
            self.check_complete(from, next.unwrap_or(range.end))?;
            for (db, name, record, is_large) in page {
                let key = KeyRef::new(db, &name);
                let delete = || match is_large {
                    true => self.delete_in_steps(key, record.newest_version()),
                    false => self.delete_fallback_rows(key, &record),
                };
                if record == self.apply_flush_version(db, Record::ABSENT) || may_delete(&record) && delete()?
                {
                    continue;
                }
                oldest_timestamp =
                    record.rows(key).map(|row| row.version.hlc).fold(oldest_timestamp, Hlc::min);
                if is_large {
                    self.open_large_key_reader(key)?.scan(
                        IncludeStrings::None,
                        ElementId::FIRST,
                        |_, version, _| {
                            oldest_timestamp = oldest_timestamp.min(version.hlc);
                            ElementAction::Skip
                        },
                    )?;
                }
            }
        }
        Ok(oldest_timestamp)
    }

    /// Deletes the rows of `key` up to `version_max`, and returns whether it has finished. The rows that can hide
    /// elements are deleted last.
    fn delete_in_steps(&self, key: KeyRef<'_>, version_max: Version) -> Result<bool, StorageError> {
        let mut next = Some(ElementId::FIRST);
        while let Some(first_id) = next {
            self.engine.wait_for_flush_backlog()?;
            let step = |batch: &mut Batch| {
                self.delete_elements(key, first_id, version_max, batch).map(|id| next = id)
            };
            if self.remove_non_replica_rows(key, step)?.is_none() {
                return Ok(false);
            }
        }
        let last_step = |batch: &mut Batch| {
            delete_rows(self.engine.as_ref(), key, batch, |row| row.version <= version_max).map(drop)
        };
        Ok(self.remove_non_replica_rows(key, last_step)?.is_some())
    }

    /// Adds the deletions of some elements from `first_id` on to `batch`. Returns the element at which to continue.
    fn delete_elements(
        &self,
        key: KeyRef<'_>,
        first_id: ElementId,
        version_max: Version,
        batch: &mut Batch,
    ) -> Result<Option<ElementId>, StorageError> {
        let (mut start, end) = (key_prefix(key), [&key_prefix(key)[..], &[KIND_REGISTER]].concat());
        start.push(KIND_ELEMENT);
        first_id.put(&mut start);
        let (mut last_id, mut row_count, mut next) = (first_id, 0, None);
        self.engine.walk_range(Family::Rows, &start, Some(&end), &mut |row_key, _| {
            let row = decode_row_key(row_key)?;
            let Cell::Element { id } = row.cell else { return Ok(Advance::Stop) };
            if row_count >= self.large_collection_limits.elements_max && id != last_id {
                next = Some(id);
                return Ok(Advance::Stop);
            }
            if id.kind != ElementKind::Metadata && row.version <= version_max {
                batch.delete(Family::Rows, row_key);
            }
            (last_id, row_count) = (id, row_count + 1);
            Ok(Advance::Next)
        })?;
        Ok(next)
    }
}
