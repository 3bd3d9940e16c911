//! Reads of a single key. A read *walks* (iterates) over the key's entries in the storage engine, and
//! assembles the key's record from the newest row of each cell.
//!
//! A *long* string, one of more than [`PART_BYTES`](crate::PART_BYTES), is not stored in its register row.
//! The string is split into *parts*, which are separate engine entries that follow the key's rows. A read
//! concatenates the parts.

pub(crate) mod dense;
pub(crate) mod large;
pub(crate) mod miss_backoff;

use std::borrow::Cow;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::encode::{RowKey, RowValue, decode_row_key, decode_row_value, put_key};
use crate::engine::{Advance, Engine, Tier, WalkResult};
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::options::CollectionLimits;
use crate::record::{Collection, CounterCell, Record, RecordBuilder, Register};
use crate::row::{Body, Cell};
use crate::version::Version;

/// Maximum length of a string. No request can carry a longer one.
const STRING_BYTES_MAX: usize = u32::MAX as usize;
/// Strings at least this long are read one at a time. Each reader gets its own copy of the string, and the
/// server can charge that copy to its memory budget only after the read has returned. So concurrent reads of
/// such strings could use far more memory than the budget allows.
const EXCLUSIVE_READ_BYTES_MIN: usize = 16 << 20;
const CELL_KIND_MISMATCH: &str = "a row's value does not match its cell type";

/// Which string values a read returns. A string that is not returned appears in the record as an empty
/// string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IncludeStrings {
    /// No strings. As an exception, the string is returned if the key has counter cells, because the
    /// counter's value is the integer in that string plus the sum of the cells.
    None,
    /// Strings that are stored inline in their row.
    Short,
    /// All strings, including long ones that are stored in parts.
    All,
}

/// Reads `key` from the engine. Returns `None` if the key's elements, including tombstones, exceed
/// `limits`. A [`Tier::Memory`] read, which must be fast, also returns `None` if it would need disk I/O or
/// would have to assemble a long string. `assembly_lock` serializes the reads of strings of at least
/// [`EXCLUSIVE_READ_BYTES_MIN`] bytes.
pub(crate) fn read_key(
    engine: &dyn Engine,
    key: KeyRef<'_>,
    tier: Tier,
    strings: IncludeStrings,
    limits: CollectionLimits,
    assembly_lock: &Mutex<()>,
) -> Result<Option<RecordAssembler>, StorageError> {
    // Most strings are short, so first read without the parts. If the string turns out to be long, read the
    // key again with its parts, bypassing the block cache.
    if tier != Tier::DiskUncached && strings == IncludeStrings::All {
        let first_pass = read_key(engine, key, tier, IncludeStrings::Short, limits, assembly_lock)?;
        return match tier {
            _ if !first_pass.as_ref().is_some_and(RecordAssembler::is_long_string_omitted) => Ok(first_pass),
            Tier::Memory => Ok(None),
            _ => {
                let _exclusive = first_pass
                    .filter(|first_pass| first_pass.unread_parts_bytes >= EXCLUSIVE_READ_BYTES_MIN)
                    .map(|_| assembly_lock.lock());
                read_key(engine, key, Tier::DiskUncached, strings, limits, assembly_lock)
            }
        };
    }
    let (mut assembler, mut is_too_large) = (RecordAssembler::default(), false);
    assembler.is_bulk_load = true;
    let walk_result = engine.walk_key(&key_prefix(key), tier, &mut |row_key, row_value| {
        let advance = assembler.add_row(&decode_row_key(row_key)?, &decode_row_value(row_value)?, strings)?;
        is_too_large = assembler.exceeds(limits);
        Ok(if assembler.is_complete() || is_too_large { Advance::Stop } else { advance })
    })?;
    if walk_result == WalkResult::NeedsDiskIo || is_too_large {
        return Ok(None);
    }
    assembler.check_no_missing_parts()?;
    Ok(Some(assembler))
}

/// The bytes with which all row keys of `key` begin.
pub(crate) fn key_prefix(key: KeyRef<'_>) -> Vec<u8> {
    let mut prefix = Vec::with_capacity(key.key.len() + 10);
    put_key(&mut prefix, key);
    prefix
}

/// Assembles a record during a walk over one key's rows. On disk, sibling cells, counter cells and elements
/// come first. The register row follows and normally completes the record. If the string is long, the record
/// is complete only after its parts, which follow the register row.
#[derive(Default)]
pub(crate) struct RecordAssembler {
    /// The cells that precede the register row. Most keys have none, and a scan moves an assembler for each key.
    builder: Option<Box<RecordBuilder<'static>>>,
    /// Whether the indexes of the elements are built at the end, instead of being updated for each element.
    is_bulk_load: bool,
    /// Number of sibling cells that the walk has visited.
    sibling_cell_count: usize,
    /// Number of elements that the walk has visited, including tombstones. Excludes the elements that a scan
    /// of a large collection [was told to omit](large::ElementAction).
    element_count: usize,
    partial_string: Option<PartialString>,
    complete_record: Option<Record>,
    /// The length of the string if it is stored in parts and the parts were not read; otherwise 0.
    unread_parts_bytes: usize,
    /// The length of the string, short or long, if it was omitted because of [`IncludeStrings::None`];
    /// otherwise 0.
    pub(crate) omitted_string_bytes: usize,
}

/// A record whose string is being assembled from parts.
struct PartialString {
    version: Version,
    next_part: u32,
    /// The buffer for the encoded record, allocated at its final length. The first `filled_bytes` bytes have
    /// been written.
    buffer: Arc<[u8]>,
    filled_bytes: usize,
    collection: Option<Arc<Collection>>,
}

impl RecordAssembler {
    /// Adds the newest row of a cell, or a part of a long string. Returns where the walk continues.
    pub(crate) fn add_row(
        &mut self,
        key: &RowKey<'_>,
        value: &RowValue<'_>,
        strings: IncludeStrings,
    ) -> Result<Advance, StorageError> {
        if key.part_index.is_some() {
            return self.add_part(key, value);
        }
        match (key.cell, value.body) {
            _ if self.is_complete() => {}
            (Cell::Counter { actor }, Body::Counter { base, sum }) => {
                self.builder().add_counter(CounterCell { actor, version: key.version, base, sum });
            }
            (Cell::Siblings { actor }, Body::Siblings { base, set }) => {
                self.sibling_cell_count += 1;
                self.builder().add_sibling_cell(actor, key.version, base, Cow::Owned(set.to_vec()));
            }
            (Cell::Element { id }, body) => {
                self.element_count += 1;
                self.builder().elements_mut().put(id, key.version, body.bytes());
            }
            (Cell::Register, body) => {
                let register = Register::new(key.version, value.expiry, body);
                let mut register = register.ok_or_else(|| StorageError::corrupt(CELL_KIND_MISMATCH))?;
                let mut builder: RecordBuilder<'_> =
                    self.builder.take().map(|builder| *builder).unwrap_or_default();
                // An in-place update such as `SETRANGE` copies a string into *chunks*, which are stored as
                // elements. The value in the register row is then obsolete, and is not read.
                let is_in_chunks = builder.is_rewritten_since(key.version);
                if is_in_chunks || strings == IncludeStrings::None && !builder.has_counters() {
                    let bytes = register.value.map_or(0, <[u8]>::len) + value.long_string_len;
                    self.omitted_string_bytes = if is_in_chunks { 0 } else { bytes };
                    register.value = register.value.map(|_| &[][..]);
                }
                builder.add_register(register);
                let record = builder.build();
                if is_in_chunks || value.long_string_len == 0 {
                    self.complete_record = Some(record);
                } else if strings == IncludeStrings::All {
                    self.partial_string =
                        Some(PartialString::begin(&record, key.version, value.long_string_len)?);
                } else {
                    self.unread_parts_bytes = value.long_string_len;
                    self.complete_record = Some(record);
                }
            }
            _ => return Err(StorageError::corrupt(CELL_KIND_MISMATCH)),
        }
        Ok(Advance::NextCell)
    }

    fn exceeds(&mut self, limits: CollectionLimits) -> bool {
        limits.is_exceeded_by(self.element_count, self.element_bytes())
    }

    pub(crate) fn element_bytes(&mut self) -> usize {
        self.builder.as_mut().map_or(0, |builder| builder.elements_mut().bytes())
    }

    fn builder(&mut self) -> &mut RecordBuilder<'static> {
        self.builder.get_or_insert_with(|| {
            let mut builder = Box::<RecordBuilder<'_>>::default();
            if self.is_bulk_load {
                builder.elements_mut().begin_bulk_load();
            }
            builder
        })
    }

    fn add_part(&mut self, key: &RowKey<'_>, value: &RowValue<'_>) -> Result<Advance, StorageError> {
        let Some(partial_string) = &mut self.partial_string else { return Ok(Advance::NextKey) };
        if key.version > partial_string.version {
            // Parts are written before their register row. This part belongs to a newer row that has not been
            // committed yet.
            return Ok(Advance::Next);
        }
        if key.version == partial_string.version && key.part_index == Some(partial_string.next_part) {
            partial_string.append_part(value.body)?;
            if partial_string.filled_bytes == partial_string.buffer.len() {
                self.complete_record = self.partial_string.take().map(|partial_string| {
                    Record::from_bytes(partial_string.buffer).with_collection(partial_string.collection)
                });
            }
        }
        Ok(Advance::NextCell)
    }

    /// Whether the register row and its string have been read. The key's remaining entries are then older
    /// versions, which the record does not need.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete_record.is_some()
    }

    /// Whether the record's long string was omitted.
    pub(crate) fn is_long_string_omitted(&self) -> bool {
        self.unread_parts_bytes > 0
    }

    /// Number of sibling cells that the walk has visited. The record has fewer if some are superseded.
    pub(crate) fn sibling_cell_count(&self) -> usize {
        self.sibling_cell_count
    }

    /// Number of elements that the walk has visited. The record has fewer if some are superseded.
    pub(crate) fn element_count(&self) -> usize {
        self.element_count
    }

    /// Checks that no part of a long string is missing. Call it after the walk has visited the key's last
    /// entry.
    ///
    /// # Errors
    /// [`StorageError::Corrupt`] if a part was missing.
    pub(crate) fn check_no_missing_parts(&self) -> Result<(), StorageError> {
        if self.partial_string.is_some() {
            Err(StorageError::corrupt("a part of a long string is missing"))
        } else {
            Ok(())
        }
    }

    pub(crate) fn into_record(self) -> Record {
        self.complete_record.or_else(|| self.builder.map(|builder| builder.build())).unwrap_or(Record::ABSENT)
    }
}

impl PartialString {
    /// Begins to assemble a record with a long string. `record` has everything except the string, whose
    /// `length` bytes will be appended to the encoding as the parts are read.
    fn begin(record: &Record, version: Version, length: usize) -> Result<PartialString, StorageError> {
        let head = record.head();
        if length > STRING_BYTES_MAX {
            return Err(StorageError::corrupt("a stored string exceeds the maximum length"));
        }
        let mut partial_string = PartialString {
            version,
            next_part: 0,
            buffer: std::iter::repeat_n(0, head.len() + length).collect(),
            filled_bytes: 0,
            collection: record.collection().cloned(),
        };
        partial_string.append(head);
        Ok(partial_string)
    }

    fn append_part(&mut self, part: Body<'_>) -> Result<(), StorageError> {
        let Body::Value(bytes) = part else {
            return Err(StorageError::corrupt("a part of a long string has the wrong value type"));
        };
        self.next_part += 1;
        if self.append(bytes) {
            Ok(())
        } else {
            Err(StorageError::corrupt("the parts of a long string exceed its recorded length"))
        }
    }

    /// Appends `bytes` to the buffer. Returns `false` if they do not fit.
    fn append(&mut self, bytes: &[u8]) -> bool {
        let end = self.filled_bytes + bytes.len();
        // `Arc::get_mut` succeeds, because the buffer is not shared yet.
        let target = Arc::get_mut(&mut self.buffer).and_then(|buffer| buffer.get_mut(self.filled_bytes..end));
        self.filled_bytes = end;
        target.map(|target| target.copy_from_slice(bytes)).is_some()
    }
}
