//! An entry of the row cache.

use std::sync::Arc;

use super::ENTRY_OVERHEAD_BYTES;
use crate::key::KeyRef;
use crate::key_counts::ExpiryTransition;
use crate::options::CollectionLimits;
use crate::record::{Collection, EffectiveExpiry, Record, RecordBuilder, Register};
use crate::row::{Body, Cell, Row};
use crate::version::Version;
use crate::visibility::Visibility;

/// The memory that a collection takes in addition to its elements: its header, and the root of its tree.
const COLLECTION_OVERHEAD_BYTES: usize = size_of::<Collection>() + 128;

/// A cached key and its record. `bytes` holds the database number and the key, followed at `record_offset` by
/// the record's *head*, which is the encoded record without its elements. The elements are in `collection`.
pub(super) struct Entry {
    pub(super) hash: u64,
    pub(super) bytes: Arc<[u8]>,
    pub(super) record_offset: u32,
    /// Whether the entry was looked up since eviction last examined it.
    pub(super) is_visited: bool,
    pub(super) collection: Option<Arc<Collection>>,
}

impl Entry {
    pub(super) fn has_key(&self, key: KeyRef<'_>) -> bool {
        self.bytes.get(..self.record_offset as usize).and_then(<[u8]>::split_first)
            == Some((&key.db, key.key))
    }

    pub(super) fn record(&self) -> Record {
        Record::from_shared(&self.bytes, self.record_offset as usize).with_collection(self.collection.clone())
    }

    pub(super) fn elements_bytes(&self) -> usize {
        self.collection
            .as_ref()
            .map_or(0, |collection| COLLECTION_OVERHEAD_BYTES + collection.elements().bytes_with_indexes())
    }

    /// The record's *base*, which is the version of the key's register row.
    pub(super) fn record_base(&self) -> Version {
        Record::from_shared(&self.bytes, self.record_offset as usize).base()
    }

    /// The memory that the entry uses, in bytes, not counting its elements.
    pub(super) fn size(&self) -> usize {
        self.bytes.len() + ENTRY_OVERHEAD_BYTES
    }
}

/// Encodes the result of merging `row` with `entry` into `scratch`. Returns the change in the key's effective
/// expiry (the time from which reads treat the key as absent), or `None` if the row leaves the entry
/// unchanged.
pub(super) fn merge_into(
    entry: &Entry,
    row: &Row<'_>,
    visibility: &Visibility,
    scratch: &mut Vec<u8>,
) -> Option<ExpiryTransition> {
    let record = entry.record();
    put_entry_key(scratch, row.key);
    if row.cell == Cell::Register && record.is_register_only() {
        let new_register = Register::from_row(row)?;
        if record.register().is_some_and(|old_register| !old_register.is_superseded_by(&new_register)) {
            return None;
        }
        new_register.encode_as_record(scratch);
        let flush_version = visibility.flush_version(row.key.db);
        return Some(ExpiryTransition {
            before: Some(record.effective_expiry(flush_version)),
            after: EffectiveExpiry::from_row(row, flush_version),
        });
    }
    let mut builder = RecordBuilder::from(&record);
    builder.add(row);
    builder.encode_into(scratch);
    if scratch.get(entry.record_offset as usize..) == Some(record.head()) {
        return None;
    }
    let effective_expiry = |record| visibility.effective_expiry(row.key.slot(), row.key.db, record);
    let expiry_before = effective_expiry(record.clone());
    // An increment of an existing key leaves the effective expiry unchanged, but only if the counter row's
    // base (the register row that it adds to) is the key's current register row. If the base is a register
    // row that this node has not received yet, the counter row is invisible to reads. The new counter row
    // nevertheless replaces the actor's previous one, which was visible, so reads may now treat the key
    // as absent.
    let is_increment_of_live_key = expiry_before != EffectiveExpiry::ABSENT
        && matches!(row.body, Body::Counter { base, .. } if base == record.base());
    let expiry_after = if is_increment_of_live_key && !record.has_sibling_cells() {
        expiry_before
    } else {
        let merged_head = Record::from_shared(&Arc::from(scratch.as_slice()), entry.record_offset as usize);
        let elements =
            record.elements().map(|elements| elements.newer_than(merged_head.base())).unwrap_or_default();
        effective_expiry(merged_head.with_elements(elements))
    };
    Some(ExpiryTransition { before: Some(expiry_before), after: expiry_after })
}

/// Whether `collection` has outgrown `bytes_max`, and must not be cached. Its next read then makes it a
/// [paged collection](crate::paged).
pub(super) fn is_too_large(collection: Option<&Collection>, bytes_max: usize) -> bool {
    let elements = collection.map(Collection::elements).filter(|elements| elements.bytes() > bytes_max);
    let limits = CollectionLimits { elements_max: usize::MAX, bytes_max };
    elements.is_some_and(|elements| limits.is_exceeded_by(elements.row_count(), elements.bytes()))
}

/// Appends the database number and the key, which form the beginning of [`Entry::bytes`].
pub(super) fn put_entry_key(out: &mut Vec<u8>, key: KeyRef<'_>) {
    out.push(key.db);
    out.extend_from_slice(key.key);
}

/// Appends the head of the record that consists of `row` alone, and returns that record's elements.
pub(super) fn encode_row(row: &Row<'_>, out: &mut Vec<u8>) -> Option<Arc<Collection>> {
    if let Some(register) = Register::from_row(row) {
        register.encode_as_record(out);
        return None;
    }
    let mut builder = RecordBuilder::default();
    builder.add(row);
    builder.encode_into(out);
    builder.elements().map(|elements| Arc::new(Collection::from(elements)))
}
