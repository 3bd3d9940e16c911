//! Lets anti-entropy compare and read a *large* collection, one that may not fit in memory, from its rows.

use std::cell::RefCell;

use super::Store;
use crate::elements::{
    BucketDiff, BucketDigests, BucketDigestsBuilder, ELEMENT_OVERHEAD_BYTES, ElementId, ElementKind,
};
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::read::IncludeStrings;
use crate::read::large::ElementAction;
use crate::record::Record;
use crate::scan::{self, Detail, ScanSpec};
use crate::tree::PrefixRange;

/// A page of a key's elements, together with the rows that apply to the whole collection, such as its expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElementsPage {
    pub record: Record,
    /// The element ID at which the next page begins; `None` on the last page.
    pub next: Option<ElementId>,
}

impl Store {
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
                bucket_digests.add_row(id, version, content);
                ElementAction::Skip
            },
        )?;
        Ok(bucket_digests.finish())
    }

    /// The elements of `key` in the buckets that `diff` lists, starting at `first_id`, as one page that takes
    /// up to about `bytes_max` bytes of memory. A page contains at least one element, even if that element
    /// exceeds the limit. The pages must be stored in order, because the register of a string that is stored as
    /// elements (*chunks*) may follow its last chunk. May block on disk I/O.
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
            if next.is_some() {
                return ElementAction::Stop;
            }
            if !diff.covers(id) {
                return ElementAction::Skip;
            }
            if bytes > bytes_max && id.kind != ElementKind::Sketch {
                next = Some(id);
                // The marker decides whether the register belongs on this page.
                return if id.kind == ElementKind::Chunk {
                    ElementAction::SkipChunks
                } else {
                    ElementAction::Stop
                };
            }
            bytes += row_bytes(content);
            ElementAction::Keep
        })?;
        // Omit the rows that tombstone GC hides. One page does not show whether the key has such rows, so if the
        // page suggests it, check all elements of the key.
        let (mut record, hidden) = (assembler.into_record(), self.gc_watermarks.for_slot(key.slot()).hidden);
        if record.has_hidden_rows(hidden) {
            let summary = reader.read_summary(|_, _| false)?.into_record();
            if summary.is_dead_at(hidden) {
                return Ok(ElementsPage { record: record.apply_gc_watermark(hidden), next: None });
            }
            if summary.is_recreated_after(hidden) {
                record = summary.apply_gc_watermark(hidden).with_collection(record.collection().cloned());
            }
        }
        record = self.apply_flush_version(key.db, record);
        if next.is_some_and(|id| id.kind == ElementKind::Chunk) {
            record = record.without_rewrite_marker();
        }
        Ok(ElementsPage { record, next })
    }
}

/// Approximate memory size of an element row.
fn row_bytes(content: Option<&[u8]>) -> usize {
    content.map_or(ELEMENT_OVERHEAD_BYTES / 2, |content| ELEMENT_OVERHEAD_BYTES + content.len())
}
