//! Write batches. A batch holds the rows of one event-loop iteration. They are encoded only once, directly in
//! the format of RocksDB's write-ahead log:
//!
//! ```text
//! sequence u64 (zero; RocksDB fills it in) | count u32 LE
//! count × { 1 | length | key | length | value             a put in the column family of rows
//!           5 | family | length | key | length | value    a put in another column family
//!           0 | length | key                              a deletion in the column family of rows
//!           4 | family | length | key }                   a deletion in another column family
//! ```
//! Each `length` and `family` is a varint. This is the representation of `rocksdb::WriteBatch`
//! (db/write_batch.cc), so RocksDB accepts it without conversion.
//!
//! A row that was added with [`Batch::push`] and is not committed yet is called *staged*. The *engine* is the
//! storage engine to which the batch is written, normally RocksDB.

mod operations;
mod staged_row;

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use crate::cache::{RowCache, WriteLease};
use crate::encode::{
    PART_BYTES, PREFIX_BYTES, RowKey, decode_row_key, is_in_parts, put_expiry_key, put_part_key,
    put_part_value, put_row_key, put_row_value, put_varint, row_key_bytes, row_value_bytes,
};
use crate::family::Family;
use crate::hints::{self, Hint};
use crate::key::{KeyRef, Slot};
use crate::row::{Body, Cell, Row};
use crate::version::{Hlc, Version};
use crate::wire::put_length_prefixed;

pub(crate) use operations::operations;
pub(crate) use staged_row::ParsedRow;
use staged_row::StagedRow;

/// Maximum capacity, in bytes, that each buffer retains when the batch is cleared.
const RETAINED_BYTES_MAX: usize = 1 << 20;
const HEADER_BYTES: usize = 12;
const TAG_PUT: u8 = 1;
const TAG_PUT_FAMILY: u8 = 5;
const TAG_DELETE: u8 = 0;
const TAG_DELETE_FAMILY: u8 = 4;

/// The offsets of a staged row within the batch's buffers, and the state that the row cache needs when the
/// row is committed.
#[derive(Clone, Debug)]
struct StagedRowInfo {
    hash: u64,
    /// Whether the row cache's Bloom filter already contained the key before this commit.
    may_exist: bool,
    lease: WriteLease,
    /// Whether the offsets refer to `patches` instead of `data`.
    is_patch: bool,
    /// The offset in `data` of the first put that the row has added. (A patch adds one put per element.)
    start: usize,
    key: Range<usize>,
    value: Range<usize>,
}

/// A summary of a hint in the batch. The store uses it to update its in-memory hint statistics.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StagedHint {
    /// The ID of the node that missed the write.
    pub(crate) target: u64,
    /// Hash of the hinted key.
    pub(crate) hash: u64,
    pub(crate) key_len: usize,
    /// The timestamp of the write that the node `target` missed.
    pub(crate) missed_timestamp: Hlc,
}

/// Rows to commit atomically. Each worker owns one batch and reuses it in every event-loop iteration.
#[derive(Debug)]
pub struct Batch {
    data: Vec<u8>,
    /// The strings longer than [`PART_BYTES`]. Each is split into *parts*, which are stored as separate
    /// entries next to its row.
    long_strings: Vec<LongString>,
    staged: Vec<StagedRowInfo>,
    /// The encoded [patches](crate::elements::Patch), each of which holds all element writes of one command.
    /// Only the row cache receives them in this form. The engine receives one row per element instead.
    patches: Vec<u8>,
    /// The position prefix (the top 32 bits of the key's ring position) of each deleted row.
    deleted_prefixes: Vec<u32>,
    hints: Vec<StagedHint>,
    /// Number of hints that were dropped because the limit on stored hints was reached.
    hints_dropped: u64,
    /// Slots marked for repair.
    repair_marks: Vec<Slot>,
    /// The number of operations in `data`.
    operation_count: u32,
    /// The highest timestamp of any staged row.
    newest_timestamp: Hlc,
    /// Whether a staged row is a hash field with an expiry.
    pub(crate) has_expiring_field: bool,
    /// See [`Batch::with_actor`].
    actor: Option<u64>,
    /// See [`Batch::without_caching`].
    pub(crate) fills_cache: bool,
    /// A reusable buffer for building row cache entries, so that a commit allocates memory only for the
    /// finished entries.
    scratch: Vec<u8>,
}

impl Default for Batch {
    fn default() -> Self {
        Batch {
            data: vec![0; HEADER_BYTES],
            long_strings: Vec::new(),
            staged: Vec::new(),
            patches: Vec::new(),
            deleted_prefixes: Vec::new(),
            hints: Vec::new(),
            hints_dropped: 0,
            repair_marks: Vec::new(),
            operation_count: 0,
            newest_timestamp: Hlc::ZERO,
            has_expiring_field: false,
            actor: None,
            fills_cache: true,
            scratch: Vec::new(),
        }
    }
}

impl Batch {
    /// Keeps the rows of this batch from adding keys to the row cache, so that a transfer does not evict the keys that
    /// clients use. Keys that are already cached are updated.
    pub fn without_caching(self) -> Batch {
        Batch { fills_cache: false, ..self }
    }

    /// The key hashes of the staged rows.
    pub fn key_hashes(&self) -> impl Iterator<Item = u64> {
        self.staged.iter().map(|staged| staged.hash)
    }

    /// Adds `row`. Also adds an expiry index entry if the row holds a value or sibling that the expiry
    /// sweeper will have to remove. If both `row` and the previous row of the batch are register rows of the
    /// same key, and the previous row is older, then the previous row may be removed from the batch.
    pub fn push(&mut self, row: &Row<'_>) {
        self.stage(row);
        self.push_if_long_string(row, |string| Arc::new(string.to_vec()));
    }

    /// Like [`Batch::push`], but avoids copying a long value. `string` must hold the same bytes as the row's
    /// value, and the batch keeps `string` instead of making a copy.
    pub fn push_shared(&mut self, row: &Row<'_>, string: SharedString) {
        self.stage(row);
        self.push_if_long_string(row, |_| string);
    }

    /// If the value of `row` is too long to store in the row itself, adds it to `long_strings`, so that it is
    /// stored in parts.
    fn push_if_long_string(&mut self, row: &Row<'_>, to_shared: impl FnOnce(&[u8]) -> SharedString) {
        if let Body::Value(string) = row.body
            && is_in_parts(row, string)
        {
            let (db, key) = (row.key.db, row.key.key.to_vec());
            self.long_strings.push(LongString { db, key, version: row.version, string: to_shared(string) });
        }
    }

    /// Write coalescing: removes the batch's last row if both it and `row` are register rows of the same key,
    /// and `row` is newer. No reader could observe the older row, because both would be committed atomically.
    /// A hot key then costs only one row per event-loop iteration.
    fn drop_superseded(&mut self, row: &Row<'_>, hash: u64) {
        let Some(last_row) =
            self.staged.last().filter(|last_row| last_row.hash == hash && row.cell == Cell::Register)
        else {
            return;
        };
        // Keep the older row if other entries may depend on it, such as an expiry index entry, a hint, or the
        // parts of a long string.
        let has_no_dependent_entries =
            !last_row.is_patch && last_row.value.end == self.data.len() && self.long_strings.is_empty();
        let is_older = |key: RowKey<'_>| {
            (key.db, key.key, key.cell) == (row.key.db, row.key.key, row.cell) && key.version < row.version
        };
        let key = self.data.get(last_row.key.clone()).filter(|_| has_no_dependent_entries);
        if key.is_some_and(|key| decode_row_key(key).is_ok_and(is_older)) {
            self.data.truncate(last_row.start);
            self.staged.pop();
            self.operation_count -= 1;
        }
    }

    fn stage(&mut self, row: &Row<'_>) {
        let hash = row.key.hash64();
        self.drop_superseded(row, hash);
        let start = self.data.len();
        let is_patch = row.cell == Cell::Patch;
        let (key, value) = if is_patch {
            for element in row.element_rows() {
                self.put_row(&element);
                self.put_expiry_entry(&element);
            }
            encode_row(&mut self.patches, row)
        } else {
            self.put_row(row)
        };
        let (may_exist, lease) = (false, WriteLease::default());
        self.staged.push(StagedRowInfo { hash, may_exist, lease, is_patch, start, key, value });
        self.newest_timestamp = self.newest_timestamp.max(row.version.hlc);
        self.put_expiry_entry(row);
    }

    fn put_row(&mut self, row: &Row<'_>) -> (Range<usize>, Range<usize>) {
        self.operation_count += 1;
        self.data.push(TAG_PUT);
        encode_row(&mut self.data, row)
    }

    /// Returns the buffer of the staged patches if `is_patch` is true, and otherwise the buffer of all other
    /// staged rows.
    fn buffer_for(&self, is_patch: bool) -> &[u8] {
        if is_patch { &self.patches } else { &self.data }
    }

    /// For the expiry sweeper: overwrites a stored row with `swept_row`, which has the same version but no
    /// longer holds the expired values. Adds an expiry index entry if a later sweep is needed.
    /// [`Batch::staged`] does not return the row, because the expiry sweeper updates the cache itself.
    pub(crate) fn put_swept(&mut self, swept_row: &Row<'_>) {
        self.put_row(swept_row);
        self.put_expiry_entry(swept_row);
    }

    fn put_expiry_entry(&mut self, row: &Row<'_>) {
        let Some(due_at) = row.due_at() else { return };
        self.has_expiring_field |= row.cell.hash_field().is_some();
        self.begin_put(Family::Expiry, 8 + row_key_bytes(row));
        put_expiry_key(&mut self.data, due_at, row);
        put_varint(&mut self.data, 0);
    }

    /// Adds a hint that node `target` missed the write of `key` at `missed_timestamp`. The new hint replaces
    /// any earlier hint for the same node and key. `sequence` is a number that distinguishes the new hint
    /// from the earlier ones.
    pub(crate) fn put_hint(&mut self, target: u64, key: KeyRef<'_>, missed_timestamp: Hlc, sequence: u64) {
        self.begin_put(Family::Hints, hints::key_bytes(key));
        hints::put_key(&mut self.data, target, key);
        put_varint(&mut self.data, hints::VALUE_BYTES);
        self.data.extend_from_slice(&Hint::encode_value(missed_timestamp, sequence));
        self.hints.push(StagedHint { target, hash: key.hash64(), key_len: key.key.len(), missed_timestamp });
    }

    /// Records that a hint for `key` was dropped, and marks the key's slot for repair.
    pub fn record_dropped_hint(&mut self, key: KeyRef<'_>, missed_version: Version) {
        self.mark_for_repair(key.slot(), missed_version.hlc);
        self.hints_dropped += 1;
    }

    /// Marks `slot` for repair: some node missed a write with a timestamp up to `missed_timestamp`, and no
    /// hint records which key was written.
    pub(crate) fn mark_for_repair(&mut self, slot: Slot, missed_timestamp: Hlc) {
        self.put_meta(&hints::repair_mark_name(slot), &missed_timestamp.0.to_be_bytes());
        self.repair_marks.push(slot);
    }

    /// Number of staged rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.staged.len()
    }

    /// Approximate number of bytes that a commit of this batch writes to the write-ahead log.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.data.len() + self.long_strings.iter().map(|long_string| long_string.bytes().len()).sum::<usize>()
    }

    /// Returns one encoded batch for each part of each long string. The parts are written before this batch,
    /// so that a reader that sees a string's row also sees all parts of the string. They are written one at a
    /// time, so that no single write blocks other writers for long.
    pub(crate) fn part_batches(&self) -> impl Iterator<Item = Vec<u8>> {
        self.long_strings.iter().flat_map(LongString::part_batches)
    }

    /// Whether the batch contains no operations.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.operation_count == 0
    }

    /// Empties the batch, but keeps up to `RETAINED_BYTES_MAX` bytes of each buffer allocated for reuse.
    pub fn clear(&mut self) {
        self.data.truncate(HEADER_BYTES);
        self.data.shrink_to(RETAINED_BYTES_MAX);
        self.long_strings.clear();
        self.staged.clear();
        self.patches.clear();
        self.patches.shrink_to(RETAINED_BYTES_MAX);
        self.staged.shrink_to(RETAINED_BYTES_MAX / size_of::<StagedRowInfo>());
        self.deleted_prefixes.clear();
        self.deleted_prefixes.shrink_to(RETAINED_BYTES_MAX / size_of::<u32>());
        self.hints.clear();
        self.hints.shrink_to(RETAINED_BYTES_MAX / size_of::<StagedHint>());
        self.hints_dropped = 0;
        self.repair_marks.clear();
        self.repair_marks.shrink_to(RETAINED_BYTES_MAX / size_of::<Slot>());
        self.scratch.clear();
        self.scratch.shrink_to(RETAINED_BYTES_MAX);
        self.operation_count = 0;
        (self.newest_timestamp, self.has_expiring_field) = (Hlc::ZERO, false);
    }

    /// Sets the entry `key` of the [transaction log](crate::Store::transaction_log) to `value`. Deletes the
    /// entry if `value` is `None`.
    pub fn put_transaction_entry(&mut self, key: &[u8], value: Option<&[u8]>) {
        match value {
            Some(value) => self.put(Family::Transactions, key, value),
            None => self.delete(Family::Transactions, key),
        }
    }

    /// Sets the actor ID of this process. If the batch is rejected because the disk is full, the store
    /// retains that actor's counter and sibling rows and writes them once space is available. Other replicas
    /// may already have those rows, and this process computes each cell's next value from its local copy, so
    /// discarding the rows would make its next write undo them on those replicas.
    #[must_use]
    pub fn with_actor(mut self, actor: u64) -> Batch {
        self.actor = Some(actor);
        self
    }

    pub(crate) fn actor(&self) -> Option<u64> {
        self.actor
    }

    /// Adds a put of the metadata record `name` in the `meta` column family.
    pub(crate) fn put_meta(&mut self, name: &str, bytes: &[u8]) {
        self.put(Family::Meta, name.as_bytes(), bytes);
    }

    /// Adds an operation that deletes `key` from the column family `family`.
    pub(crate) fn delete(&mut self, family: Family, key: &[u8]) {
        if family == Family::Rows {
            self.deleted_prefixes.extend(prefix_of(key));
            self.data.push(TAG_DELETE);
        } else {
            self.data.push(TAG_DELETE_FAMILY);
            put_varint(&mut self.data, family as usize);
        }
        put_length_prefixed(&mut self.data, key);
        self.operation_count += 1;
    }

    /// Adds an operation that sets `key` to `value` in the column family `family`.
    pub(crate) fn put(&mut self, family: Family, key: &[u8], value: &[u8]) {
        self.begin_put(family, key.len());
        self.data.extend_from_slice(key);
        put_length_prefixed(&mut self.data, value);
    }

    /// The position prefix (the top 32 bits of the key's ring position) of each row that is put or deleted.
    pub(crate) fn prefixes(&self) -> impl Iterator<Item = u32> + '_ {
        let put_prefixes = self
            .staged
            .iter()
            .filter_map(|staged| prefix_of(self.buffer_for(staged.is_patch).get(staged.key.start..)?));
        put_prefixes.chain(self.deleted_prefixes.iter().copied())
    }

    /// The hints in this batch.
    pub(crate) fn hints(&self) -> &[StagedHint] {
        &self.hints
    }

    /// Number of hints that were dropped because the limit on stored hints was reached.
    pub(crate) fn hints_dropped(&self) -> u64 {
        self.hints_dropped
    }

    /// The slots marked for repair.
    pub(crate) fn repair_marks(&self) -> &[Slot] {
        &self.repair_marks
    }

    /// The highest timestamp of any staged row.
    pub(crate) fn newest_timestamp(&self) -> Hlc {
        self.newest_timestamp
    }

    /// Fills in the header and returns the encoded batch.
    pub(crate) fn encoded(&mut self) -> &[u8] {
        if let Some(count_bytes) = self.data.get_mut(8..HEADER_BYTES) {
            count_bytes.copy_from_slice(&self.operation_count.to_le_bytes());
        }
        &self.data
    }

    /// Tells `cache` that the commit of each row has begun (see [`RowCache::begin`]).
    pub(crate) fn begin_in_cache(&mut self, cache: &RowCache) {
        for staged in &mut self.staged {
            staged.may_exist = cache.may_contain(staged.hash);
        }
        for staged in &mut self.staged {
            staged.lease = cache.begin(staged.hash, staged.may_exist);
        }
    }

    /// Reverts [`Batch::begin_in_cache`] when none of the rows was written.
    pub(crate) fn abandon_in_cache(&self, cache: &RowCache) {
        self.staged.iter().for_each(|staged| cache.abandon(staged.hash));
    }

    /// Returns the reusable buffer for building row cache entries, and an iterator that yields the staged
    /// rows in chunks of `chunk_size`.
    pub(crate) fn staged(
        &mut self,
        chunk_size: usize,
    ) -> (&mut Vec<u8>, impl Iterator<Item = impl Iterator<Item = StagedRow<'_>> + Clone>) {
        let (data, patches) = (&self.data, &self.patches);
        let row = move |staged: &StagedRowInfo| {
            let data = if staged.is_patch { patches } else { data };
            let key = data.get(staged.key.clone()).unwrap_or_default();
            let value = data.get(staged.value.clone()).unwrap_or_default();
            StagedRow { hash: staged.hash, lease: staged.lease, key, value }
        };
        (&mut self.scratch, self.staged.chunks(chunk_size).map(move |rows| rows.iter().map(row)))
    }

    fn begin_put(&mut self, family: Family, key_len: usize) {
        self.data.push(TAG_PUT_FAMILY);
        put_varint(&mut self.data, family as usize);
        put_varint(&mut self.data, key_len);
        self.operation_count += 1;
    }
}

/// A reference-counted long string.
pub type SharedString = Arc<dyn AsRef<[u8]> + Send + Sync>;

/// A string that is too long to store inline in its row.
struct LongString {
    db: u8,
    key: Vec<u8>,
    version: Version,
    string: SharedString,
}

impl LongString {
    fn bytes(&self) -> &[u8] {
        (*self.string).as_ref()
    }

    /// Returns one encoded batch for each part of the string. Each batch is encoded only when the iterator
    /// reaches it.
    fn part_batches(&self) -> impl Iterator<Item = Vec<u8>> {
        let (key, body) = (KeyRef::new(self.db, &self.key), Body::Value(self.bytes()));
        let row = Row { key, cell: Cell::Register, version: self.version, expiry: None, body };
        (0..).zip(self.bytes().chunks(PART_BYTES)).map(move |(index, part)| encode_part(&row, index, part))
    }
}

impl fmt::Debug for LongString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes of version {:?}", self.bytes().len(), self.version)
    }
}

/// Encodes a batch that contains only part `index` of the string of `row`.
fn encode_part(row: &Row<'_>, index: u32, part: &[u8]) -> Vec<u8> {
    let mut key = Vec::new();
    put_part_key(&mut key, row, index);
    let mut data = Vec::with_capacity(HEADER_BYTES + key.len() + part.len() + 16);
    data.extend_from_slice(&[0; 8]);
    data.extend_from_slice(&1_u32.to_le_bytes());
    data.push(TAG_PUT);
    put_length_prefixed(&mut data, &key);
    put_varint(&mut data, 1 + part.len());
    put_part_value(&mut data, part);
    data
}

/// Appends the length-prefixed key and value of `row`. Returns the start and end offsets of the key and of
/// the value.
fn encode_row(out: &mut Vec<u8>, row: &Row<'_>) -> (Range<usize>, Range<usize>) {
    let (key_len, value_len) = (row_key_bytes(row), row_value_bytes(row));
    out.reserve(key_len + value_len + 16);
    put_varint(out, key_len);
    let key_start = out.len();
    put_row_key(out, row);
    let key_end = out.len();
    put_varint(out, value_len);
    let value_start = out.len();
    put_row_value(out, row);
    (key_start..key_end, value_start..out.len())
}

/// The position prefix at the beginning of a row key.
fn prefix_of(row_key: &[u8]) -> Option<u32> {
    row_key.first_chunk::<PREFIX_BYTES>().map(|prefix| u32::from_be_bytes(*prefix))
}

#[cfg(test)]
mod tests;
