//! Records of [paged collections](crate::paged).

use std::num::NonZeroU64;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::Record;
use crate::elements::{DeltaCursor, ELEMENT_OVERHEAD_BYTES, Elements, SharedSpillFile, with_page_reads};
use crate::error::StorageError;
use crate::version::Hlc;

/// Identifies one read of a paged collection. A read with a higher number includes all rows of earlier reads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SnapshotId {
    pub(crate) collection: u64,
    pub(crate) number: NonZeroU64,
}

impl Record {
    /// Whether the elements are read from disk on demand. If so, they may be accessed only within
    /// [`with_page_reads`] or [`with_cached_pages`](crate::with_cached_pages). The record's
    /// type, length, expiry, versions and digests are always in memory.
    #[inline]
    pub fn is_paged(&self) -> bool {
        self.elements().is_some_and(Elements::is_paged)
    }

    /// Whether read repair exchanges only [deltas](DeltaCursor) of the record, because it may not fit in memory.
    pub fn is_repaired_by_deltas(&self) -> bool {
        self.elements().is_some_and(|elements| elements.is_paged() && elements.is_divisible())
    }

    /// Reduces a collection to the batch that the encoded `cursor` selects. The result is not paged. May block.
    ///
    /// # Errors
    /// If a page cannot be read.
    ///
    /// # Panics
    /// If `cursor` is malformed.
    pub fn into_delta(self, cursor: &[u8]) -> Result<Record, StorageError> {
        let cursor = DeltaCursor::decode(cursor).expect("a cursor is validated when its message is decoded");
        let Some(elements) = self.elements().filter(|elements| elements.is_divisible()) else {
            return self.into_resident();
        };
        with_page_reads(|| elements.delta(cursor)).map(|batch| self.with_some_elements(batch))
    }

    /// Replaces the elements with the subset `part`. If that omits the marker of a string that has been rewritten as
    /// chunks, also omits the rows that are valid only together with the marker.
    fn with_some_elements(self, part: Elements) -> Record {
        let omits_marker = self.elements().is_some_and(Elements::has_chunks) && !part.is_rewritten();
        match self.elements().and_then(Elements::rewrite_version).filter(|_| omits_marker) {
            Some(marker_version) => Record::ABSENT.with_elements(part.without_marker(marker_version)),
            None => self.with_elements(part),
        }
    }

    /// Converts a record with some chunks of a string to a part that can be stored before the other chunks.
    #[must_use]
    pub(crate) fn without_rewrite_marker(self) -> Record {
        let rest = self.elements().and_then(|all| Some(all.without_marker(all.rewrite_version()?)));
        rest.map_or(self, |rest| Record::ABSENT.with_elements(rest))
    }

    /// Like [`Record::bytes`], but without the elements of a paged record, which the store accounts for.
    pub fn unpaged_bytes(&self) -> usize {
        if self.is_paged() { self.head().len() } else { self.bytes() }
    }

    /// An estimate of the memory in the pages that were modified, in this record or before it was read.
    pub fn modified_page_bytes(&self) -> usize {
        self.elements().map_or(0, Elements::resident_bytes)
    }

    /// The size of the elements that [`Record::spill`] can move out of memory, in bytes. It is 0 for a paged record.
    pub fn spillable_bytes(&self) -> usize {
        self.spillable_elements().filter(|elements| !elements.is_paged()).map_or(0, Elements::bytes)
    }

    fn spillable_elements(&self) -> Option<&Elements> {
        self.elements().filter(|elements| {
            elements.has_several_rows() && elements.is_divisible() && !elements.is_summary()
        })
    }

    /// An equal record whose elements, or whose modified pages if it is paged, have moved to `file`. May block.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn spill(&self, file: &SharedSpillFile) -> Result<Record, StorageError> {
        let Some(elements) = self.spillable_elements() else { return Ok(self.clone()) };
        Ok(self.clone().with_elements(file.spill(elements)?))
    }

    /// An equal record that is not paged. Reads all pages.
    ///
    /// # Errors
    /// If a page cannot be read.
    pub fn into_resident(self) -> Result<Record, StorageError> {
        with_page_reads(|| self.retain_elements_since(Hlc::ZERO))
    }

    /// Computes the [encoded form](Record::encoded) of a paged record, so that later uses of it read no page.
    ///
    /// # Errors
    /// If a page cannot be read.
    pub fn with_encoding(self) -> Result<Record, StorageError> {
        if self.is_paged() {
            with_page_reads(|| self.encoded())?;
        }
        Ok(self)
    }

    /// The record without the elements that are older than `since`. The result is not paged.
    #[must_use]
    pub fn retain_elements_since(self, since: Hlc) -> Record {
        let Some(elements) = self.elements().filter(|_| since > Hlc::ZERO || self.is_paged()) else {
            return self;
        };
        let mut retained_elements = Elements::default();
        retained_elements.begin_bulk_load();
        let _ = elements.for_each_row_since(since, |id, version, content| {
            retained_elements.put(id, version, content);
            ControlFlow::Continue(())
        });
        self.with_some_elements(retained_elements)
    }

    /// Whether the elements that [`Record::retain_elements_since`] would retain take more than `bytes_max` bytes.
    pub(crate) fn exceeds_since(&self, since: Hlc, bytes_max: usize) -> bool {
        let mut bytes = 0;
        let count = |_, _, content: Option<&[u8]>| {
            bytes += ELEMENT_OVERHEAD_BYTES + content.map_or(0, <[u8]>::len);
            if bytes > bytes_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        self.elements().is_some_and(|elements| elements.for_each_row_since(since, count).is_break())
    }

    pub(crate) fn with_snapshot_id(mut self, id: SnapshotId) -> Record {
        self.elements.iter_mut().for_each(|collection| Arc::make_mut(collection).snapshot_id = Some(id));
        self
    }

    /// If both records are snapshots of the same paged collection, the later one.
    pub(super) fn later_snapshot<'a>(&'a self, other: &'a Record) -> Option<&'a Record> {
        let (own_id, other_id) =
            (self.elements.as_ref()?.snapshot_id?, other.elements.as_ref()?.snapshot_id?);
        (own_id.collection == other_id.collection).then_some(if own_id.number > other_id.number {
            self
        } else {
            other
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::elements::{CHUNK_BYTES, ChunkGeneration, ElementId};
    use crate::version::{UnixMillis, Version};

    const CHUNK_COUNT: usize = 600;

    /// A string as a replica has it that has missed the first edit, and as one reads it that has the edit.
    fn plain_and_rewritten_string() -> (Record, Record) {
        let (set, edit) = (Version { hlc: Hlc(10), node: 1 }, Version { hlc: Hlc(20), node: 1 });
        let (mut chunks, copy) = (Elements::default(), Version { node: 2, ..set });
        let content = [&[0][..], &[7; CHUNK_BYTES]].concat();
        for index in 0..CHUNK_COUNT {
            chunks.put(
                ChunkGeneration::from(set).chunk(index),
                if index == 5 { edit } else { copy },
                Some(&content),
            );
        }
        chunks.put(ElementId::REWRITTEN, copy, Some(&[0]));
        let plain = Record::from_register(set, None, Some(&vec![7; CHUNK_COUNT * CHUNK_BYTES]));
        (plain, Record::from_register(set, None, Some(b"")).with_elements(chunks))
    }

    #[test]
    fn a_replica_has_the_whole_string_after_each_batch_of_its_first_edit() {
        let (plain, rewritten) = plain_and_rewritten_string();
        let (mut replica, mut next, mut batch_count) =
            (plain.clone(), Some(DeltaCursor::since(Hlc::ZERO)), 0);
        while let Some(cursor) = next {
            let batch = rewritten.clone().into_delta(&cursor.encode()).unwrap();
            (next, batch_count) = (cursor.after(batch.elements().unwrap()), batch_count + 1);
            assert_eq!(batch.register().is_some(), next.is_none());
            replica = batch.merge(&replica);
            assert!(replica.view(UnixMillis(0)) == plain.view(UnixMillis(0)));
        }
        assert_eq!((batch_count, replica.digest()), (10, rewritten.digest()));
    }

    #[test]
    fn the_recent_chunks_of_a_rewritten_string_are_sent_without_its_emptied_register() {
        let (_, rewritten) = plain_and_rewritten_string();
        let rewritten_generation = ChunkGeneration::from(rewritten.base());
        let delta = rewritten.clone().into_delta(&DeltaCursor::since(Hlc(15)).encode()).unwrap();
        for recent in [delta, rewritten.retain_elements_since(Hlc(15))] {
            assert_eq!(recent.register(), None);
            assert_eq!(Vec::from_iter(recent.elements().unwrap().ids()), [rewritten_generation.chunk(5)]);
        }
    }
}
