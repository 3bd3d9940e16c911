//! An entry of the row cache.

use std::sync::Arc;

use super::ENTRY_OVERHEAD_BYTES;
use crate::census::Change;
use crate::counted::Counted;
use crate::key::KeyRef;
use crate::record::{Collection, Life, Record, RecordBuilder, Register};
use crate::row::{Body, Cell, Row};
use crate::version::Version;

/// A cached key. One allocation holds the database number, the key bytes and, from `start` on, the encoded
/// record. Elements are held separately.
pub(super) struct Entry {
    pub(super) hash: u64,
    pub(super) bytes: Arc<[u8]>,
    pub(super) start: u32,
    pub(super) visited: bool,
    pub(super) collection: Option<Arc<Collection>>,
}

impl Entry {
    pub(super) fn is_of(&self, key: KeyRef<'_>) -> bool {
        self.bytes.get(..self.start as usize).and_then(<[u8]>::split_first) == Some((&key.db, key.key))
    }

    pub(super) fn record(&self) -> Record {
        Record::shared(&self.bytes, self.start as usize).with_collection(self.collection.clone())
    }

    pub(super) fn elements_bytes(&self) -> usize {
        self.collection.as_ref().map_or(0, |collection| collection.elements().bytes())
    }

    /// The version of the key's register.
    pub(super) fn record_base(&self) -> Version {
        Record::shared(&self.bytes, self.start as usize).base()
    }

    pub(super) fn weight(&self) -> usize {
        self.bytes.len() + ENTRY_OVERHEAD_BYTES
    }
}

/// Encodes the result of merging `row` with `entry` into `scratch`. Returns the change in the key's effective
/// expiry, or `None` if the row leaves the entry unchanged.
pub(super) fn merge_into(
    entry: &Entry,
    row: &Row<'_>,
    counted: &Counted,
    scratch: &mut Vec<u8>,
) -> Option<Change> {
    let record = entry.record();
    put_entry_key(scratch, row.key);
    if row.cell == Cell::Register && record.is_plain() {
        let new = Register::of(row)?;
        if record.register().is_some_and(|own| !own.yields_to(&new)) {
            return None;
        }
        encode_row(row, scratch);
        let horizon = counted.horizon(row.key.db);
        return Some(Change { before: Some(record.life(horizon)), after: Life::of_row(row, horizon) });
    }
    let mut builder = RecordBuilder::from(&record);
    builder.add(row);
    builder.encode_into(scratch);
    if scratch.get(entry.start as usize..) == Some(record.head()) {
        return None;
    }
    let life = |record| counted.life(row.key.slot(), row.key.db, record);
    let before = life(record.clone());
    // A counter row based on a register that has not arrived yet replaces the actor's currently visible row.
    let is_counted_on =
        before != Life::NONE && matches!(row.body, Body::Counter { base, .. } if base == record.base());
    let after = if is_counted_on && !record.has_sibling_cells() {
        before
    } else {
        let head = Record::shared(&Arc::from(scratch.as_slice()), entry.start as usize);
        let elements = record.elements().map(|elements| elements.above(head.base())).unwrap_or_default();
        life(head.with_elements(elements))
    };
    Some(Change { before: Some(before), after })
}

pub(super) fn put_entry_key(out: &mut Vec<u8>, key: KeyRef<'_>) {
    out.push(key.db);
    out.extend_from_slice(key.key);
}

/// Appends the record that consists of `row` alone. Does not allocate for a register row.
pub(super) fn encode_row(row: &Row<'_>, out: &mut Vec<u8>) {
    let mut builder = RecordBuilder::default();
    builder.add(row);
    builder.encode_into(out);
}
