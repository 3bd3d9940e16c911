//! *Bulk writes*: writes of so many elements of one key that they are transferred and stored in *chunks*.
//!
//! ```text
//! chunk = starts a replacement u8 | version | patch
//! ```

use crate::elements::{Element, ElementKind, ElementLoader, Elements, Patch};
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::record::Record;
use crate::row::{Body, Cell, Row};
use crate::spill::{SpillSpace, SpilledBlocks};
use crate::version::Version;
use crate::wire::{Malformed, Reader, put_version};

/// A chunk ends once it has this size, so that committing it delays other writes by only a few milliseconds.
const CHUNK_BYTES: usize = 128 << 10;
/// Each row on disk repeats the name of its key. A chunk also ends once those copies have this size.
const CHUNK_NAME_BYTES: usize = 512 << 10;

/// What a bulk write does with its elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BulkChange {
    /// Adds them to a key that the same transaction has just deleted.
    Replace,
    /// Overwrites the existing elements with the same IDs.
    Update,
    Remove,
}

/// The rows of a bulk write, in a spill file. Cheap to clone.
#[derive(Clone, Debug)]
pub struct BulkRows {
    chunks: SpilledBlocks,
    version: Version,
    count_changes: [isize; ElementKind::COUNT],
    added_bytes: usize,
}

impl BulkRows {
    /// Writes one row with `version` for each of `elements`, whose IDs must be ascending. May block.
    ///
    /// # Errors
    /// If the spill file cannot be written.
    pub fn write(
        space: &SpillSpace,
        key: KeyRef<'_>,
        version: Version,
        change: BulkChange,
        elements: impl Iterator<Item = Element>,
    ) -> Result<BulkRows, StorageError> {
        let (chunks, count_changes) = (SpilledBlocks::create(space)?, [0; ElementKind::COUNT]);
        let mut rows = BulkRows { chunks, version, count_changes, added_bytes: 0 };
        let (mut elements, mut previous_id) = (elements.peekable(), None);
        while elements.peek().is_some() {
            let mut patch = Patch::default();
            for element in elements.by_ref().take(CHUNK_NAME_BYTES.div_ceil(key.key.len() + 1)) {
                assert!(previous_id.replace(element.id) < Some(element.id), "the IDs are ascending");
                let count =
                    rows.count_changes.get_mut(element.id.kind as usize).expect("each kind has a count");
                if change == BulkChange::Replace {
                    patch.put_element(&element);
                    (*count, rows.added_bytes) = (*count + 1, rows.added_bytes + element.memory_bytes());
                } else if change == BulkChange::Update {
                    patch.put_element(&element);
                } else {
                    patch.delete(element.id);
                    *count -= 1;
                }
                if patch.bytes() >= CHUNK_BYTES.min(space.buffer_bytes()) {
                    break;
                }
            }
            let mut chunk = vec![u8::from(change == BulkChange::Replace && rows.chunks.block_count() == 0)];
            put_version(&mut chunk, version);
            chunk.extend(patch.into_bytes());
            rows.chunks.push(&chunk)?;
        }
        Ok(rows)
    }

    /// The encoded chunks.
    pub fn into_chunks(self) -> SpilledBlocks {
        self.chunks
    }

    /// The version of all rows.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Whether `bytes`, which may come from a peer, are an encoded chunk.
    pub fn is_valid_chunk(bytes: &[u8]) -> bool {
        Chunk::decode(bytes).is_ok_and(|chunk| Patch::decode(chunk.patch, chunk.version).is_some())
    }

    /// A [summary](Record::encode_summary) of `record` with these rows applied. Its digest is not that of the result.
    ///
    /// # Panics
    /// If `record` has no element row.
    pub fn summarize(&self, record: &Record) -> Record {
        let elements = record.elements().expect("a bulk write follows an element row of the same version");
        record.clone().with_elements(elements.summary_after(self.count_changes, self.added_bytes))
    }

    /// `record` with these rows applied. Must be called within [`with_page_reads`](crate::with_page_reads).
    ///
    /// # Errors
    /// If the spill file is unreadable.
    pub fn apply_to(self, record: Record, space: &SpillSpace) -> Result<Record, StorageError> {
        let mut loader = RecordLoader::new(record, space);
        for bytes in self.chunks {
            let bytes = bytes?;
            let Chunk { version, patch, .. } = Chunk::decode(&bytes)?;
            for row in Patch::decode(patch, version).ok_or_else(|| corrupt(Malformed))? {
                loader.elements.put(row.id, row.version, row.content);
            }
        }
        Ok(loader.finish())
    }
}

/// A decoded chunk.
pub(crate) struct Chunk<'a> {
    /// Whether this is the first chunk of a [`BulkChange::Replace`].
    pub(crate) starts_replacement: bool,
    version: Version,
    patch: &'a [u8],
}

impl<'a> Chunk<'a> {
    pub(crate) fn decode(bytes: &'a [u8]) -> Result<Chunk<'a>, StorageError> {
        let reader = &mut Reader::new(bytes);
        let (starts_replacement, version) =
            (reader.bool().map_err(corrupt)?, reader.version().map_err(corrupt)?);
        Ok(Chunk { starts_replacement, version, patch: reader.take_remaining() })
    }

    pub(crate) fn to_row(&self, key: KeyRef<'a>) -> Row<'a> {
        Row { key, cell: Cell::Patch, version: self.version, expiry: None, body: Body::Value(self.patch) }
    }
}

fn corrupt(_: Malformed) -> StorageError {
    StorageError::corrupt("malformed chunk of a bulk write")
}

/// Assembles a collection of any size in bounded memory. The result is paged from spill files. The methods may block,
/// and must be called within [`with_page_reads`](crate::with_page_reads).
#[derive(Debug)]
pub struct RecordLoader {
    head: Record,
    elements: ElementLoader,
}

impl RecordLoader {
    /// Starts with the rows of `record`.
    pub fn new(record: Record, space: &SpillSpace) -> RecordLoader {
        let elements = ElementLoader::new(record.elements().cloned().unwrap_or_default(), space);
        RecordLoader { head: record.with_collection(None), elements }
    }

    /// Adds the rows of `batch`, the next batch of a [delta](crate::DeltaCursor).
    pub fn add(&mut self, batch: Record) {
        for (id, version, content) in batch.elements().into_iter().flat_map(Elements::rows) {
            self.elements.put(id, version, content);
        }
        self.head = self.head.merge(&batch.with_collection(None));
    }

    /// The record with all rows.
    pub fn finish(self) -> Record {
        self.head.with_elements(self.elements.finish())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::elements::{ElementId, Sorter};
    use crate::version::Hlc;

    #[test]
    fn bulk_writes_to_a_spilled_sorted_set_equal_the_same_writes_in_memory() {
        let (space, key) = (&SpillSpace::new(None, 4 << 10, Arc::default()), KeyRef::new(0, b"k"));
        let member = |number: u64| {
            let name = number.to_le_bytes();
            let id = ElementId::from_name(ElementKind::SortedSet, &name);
            Element::new(id, Version::ZERO, &name, &(number % 97).to_be_bytes())
        };
        let (mut spilled, mut expected) = (Record::ABSENT, Record::ABSENT);
        for (hlc, change, step) in [(1, BulkChange::Replace, 1), (2, BulkChange::Remove, 3)] {
            let members = Sorter::by_id(space).sort((0..20_000).step_by(step).map(member));
            let rows =
                BulkRows::write(space, key, Version { hlc: Hlc(hlc), node: 1 }, change, members).unwrap();
            rows.chunks
                .clone()
                .for_each(|bytes| expected.add(&Chunk::decode(&bytes.unwrap()).unwrap().to_row(key)));
            spilled = rows.apply_to(spilled, space).unwrap();
            assert!(spilled.is_paged() && spilled.modified_page_bytes() < expected.bytes() / 5);
            assert!(spilled == expected);
            let by_score = |record: &Record| {
                record.elements().unwrap().scan_by_score(0..usize::MAX).map(|member| member.id)
            };
            assert!(by_score(&spilled).eq(by_score(&expected)));
        }
    }
}
