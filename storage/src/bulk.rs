//! *Bulk writes*: writes of so many elements of one key that they are transferred and stored in *chunks*.
//!
//! ```text
//! chunk = starts a replacement u8 | version | patch
//! ```

use std::cmp::Reverse;

use crate::elements::{Element, ElementId, ElementKind, ElementLoader, Elements, Patch};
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
    /// If the spill file cannot be written. The file must then not be used again.
    pub fn write(
        file: &mut ChunkFile,
        key: KeyRef<'_>,
        version: Version,
        change: BulkChange,
        elements: impl Iterator<Item = Element>,
    ) -> Result<BulkRows, StorageError> {
        let mut writer = file.writer(key, change == BulkChange::Replace);
        let (mut count_changes, mut added_bytes, mut previous_id) = ([0; ElementKind::COUNT], 0, None);
        for element in elements {
            assert!(previous_id.replace(element.id) < Some(element.id), "the IDs are ascending");
            let count = count_changes.get_mut(element.id.kind as usize).expect("each kind has a count");
            match change {
                BulkChange::Replace => {
                    (*count, added_bytes) = (*count + 1, added_bytes + element.memory_bytes());
                }
                BulkChange::Update => {}
                BulkChange::Remove => *count -= 1,
            }
            writer.push(element.id, version, (change != BulkChange::Remove).then(|| element.content()))?;
        }
        Ok(BulkRows { chunks: writer.finish()?, version, count_changes, added_bytes })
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

/// A spill file that holds the chunks of any number of keys, one key after another.
#[derive(Debug)]
pub struct ChunkFile {
    /// Empty, except while the chunks of a key are being written.
    tail: SpilledBlocks,
    chunk_bytes: usize,
}

impl ChunkFile {
    /// Creates an empty file, which exists until this value and all of its chunks are dropped.
    ///
    /// # Errors
    /// If too many spill files are open, or the file system fails.
    pub fn create(space: &SpillSpace) -> Result<ChunkFile, StorageError> {
        Ok(ChunkFile {
            tail: SpilledBlocks::create(space)?,
            chunk_bytes: CHUNK_BYTES.min(space.buffer_bytes()),
        })
    }

    /// Moves the elements of `rows`, which a transaction has written to `key`, to chunks. Returns the remaining rows,
    /// whose newest version is that of `rows`, and the chunks. `is_first` tells whether the key has no chunks yet. May block.
    ///
    /// # Errors
    /// If the file cannot be written. It must then not be used again.
    ///
    /// # Panics
    /// If `rows` has no element row.
    pub fn split_off_elements(
        &mut self,
        key: KeyRef<'_>,
        rows: &Record,
        is_first: bool,
    ) -> Result<(Record, SpilledBlocks), StorageError> {
        let elements = rows.elements().expect("the rows include elements");
        let mut remaining = elements.collection_wide_rows();
        let mut moved =
            Vec::from_iter(elements.rows().filter(|(id, ..)| remaining.version_of(*id).is_none()));
        moved.sort_by_key(|(_, version, _)| Reverse(*version));
        let mut writer = self.writer(key, is_first && rows.register().is_some());
        moved.into_iter().try_for_each(|(id, version, content)| writer.push(id, version, content))?;
        remaining.put(ElementId::UNUSED, elements.newest_version(), None);
        Ok((rows.clone().with_elements(remaining), writer.finish()?))
    }

    fn writer(&mut self, key: KeyRef<'_>, starts_replacement: bool) -> ChunkWriter<'_> {
        assert_eq!(self.tail.block_count(), 0, "a file is not used after a failure");
        let rows_max = CHUNK_NAME_BYTES.div_ceil(key.key.len() + 1);
        ChunkWriter { file: self, starts_replacement, rows_max, open_chunk: None }
    }
}

/// Divides the rows of one key into chunks.
struct ChunkWriter<'a> {
    file: &'a mut ChunkFile,
    starts_replacement: bool,
    rows_max: usize,
    open_chunk: Option<OpenChunk>,
}

struct OpenChunk {
    patch: Patch,
    row_count: usize,
    first_version: Version,
    last_version: Version,
}

impl ChunkWriter<'_> {
    /// Adds a row, which must not be newer than the previous one. `content` is `None` for a tombstone.
    fn push(&mut self, id: ElementId, version: Version, content: Option<&[u8]>) -> Result<(), StorageError> {
        let chunk = self.open_chunk.get_or_insert_with(|| OpenChunk {
            patch: Patch::default(),
            row_count: 0,
            first_version: version,
            last_version: version,
        });
        assert!(version <= chunk.last_version, "the versions in a patch do not ascend");
        if std::mem::replace(&mut chunk.last_version, version) != version {
            chunk.patch.set_version(version);
        }
        chunk.patch.put_entry(id, content);
        chunk.row_count += 1;
        let is_full = chunk.row_count == self.rows_max || chunk.patch.bytes() >= self.file.chunk_bytes;
        if is_full { self.close_chunk() } else { Ok(()) }
    }

    fn close_chunk(&mut self) -> Result<(), StorageError> {
        let Some(OpenChunk { patch, first_version, .. }) = self.open_chunk.take() else { return Ok(()) };
        let mut bytes = vec![u8::from(std::mem::take(&mut self.starts_replacement))];
        put_version(&mut bytes, first_version);
        bytes.extend(patch.into_bytes());
        self.file.tail.push(&bytes)
    }

    fn finish(mut self) -> Result<SpilledBlocks, StorageError> {
        self.close_chunk().map(|()| self.file.tail.take_all())
    }
}

/// A decoded chunk.
pub(crate) struct Chunk<'a> {
    /// Whether this is the first chunk of a key that the same transaction has deleted.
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
        let mut file = ChunkFile::create(space).unwrap();
        for (hlc, change, step) in [(1, BulkChange::Replace, 1), (2, BulkChange::Remove, 3)] {
            let members = Sorter::by_id(space).sort((0..20_000).step_by(step).map(member));
            let rows =
                BulkRows::write(&mut file, key, Version { hlc: Hlc(hlc), node: 1 }, change, members).unwrap();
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

    #[test]
    fn the_chunks_and_the_remaining_rows_together_equal_the_rows_that_were_split() {
        let (space, key) = (&SpillSpace::new(None, 1 << 10, Arc::default()), KeyRef::new(0, b"k"));
        let version = |hlc| Version { hlc: Hlc(hlc), node: 1 };
        let mut elements = Elements::default();
        elements.put(ElementId::EXPIRY, version(2), Some(&[7; 8]));
        for number in 0..500 {
            let id = ElementId::from_name(ElementKind::Set, &u64::to_le_bytes(number));
            elements.put(id, version(2 + number % 7), (number % 3 > 0).then_some(&[0]));
        }
        let rows = Record::from_register(version(1), None, None).with_elements(elements);
        let (mut merged, chunks) =
            ChunkFile::create(space).unwrap().split_off_elements(key, &rows, true).unwrap();
        assert_eq!((merged.newest_version(), merged.rows(key).count()), (rows.newest_version(), 3));
        assert!(chunks.block_count() > 5);
        for (index, bytes) in chunks.map(Result::unwrap).enumerate() {
            let chunk = Chunk::decode(&bytes).unwrap();
            assert_eq!(chunk.starts_replacement, index == 0);
            merged.add(&chunk.to_row(key));
        }
        assert!(
            merged
                .rows(key)
                .filter(|row| row.cell != Cell::Element { id: ElementId::UNUSED })
                .eq(rows.rows(key))
        );
    }
}
