//! Builds records from rows.

use std::borrow::Cow;
use std::sync::Arc;

use super::siblings::{StagedSiblingCell, put_cells, retained_cells};
use super::{
    COUNTER_BYTES, CounterCell, ENCODING_SHIFT, EXPIRY_FLAG, HEADER_BYTES, REGISTER_FLAG, Record, Register,
    SIBLINGS_FLAG, TOMBSTONE_FLAG,
};
use crate::elements::Elements;
use crate::row::{Body, Cell, Row, StringEncoding};
use crate::version::Version;
use crate::wire::put_version;

impl Register<'_> {
    /// The record that consists of this register alone.
    pub(super) fn to_record(self) -> Record {
        let mut out = Vec::with_capacity(HEADER_BYTES + 24 + self.value.map_or(0, <[u8]>::len));
        self.encode_as_record(&mut out);
        Record::from_bytes(Arc::from(out))
    }

    /// Appends the encoding of the record that consists of this register alone.
    pub(crate) fn encode_as_record(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[self.flags(), 0, 0]);
        self.put_version_and_expiry(out);
        out.extend_from_slice(self.value.unwrap_or_default());
    }

    fn flags(&self) -> u8 {
        REGISTER_FLAG
            | if self.value.is_none() { TOMBSTONE_FLAG } else { 0 }
            | if self.expiry.is_some() { EXPIRY_FLAG } else { 0 }
            | StringEncoding::code(self.encoding) << ENCODING_SHIFT
    }

    fn put_version_and_expiry(&self, out: &mut Vec<u8>) {
        put_version(out, self.version);
        self.expiry.inspect(|expiry| out.extend_from_slice(&expiry.0.to_le_bytes()));
    }
}

/// Collects rows of one key, in any order, keeping the newest row of each cell.
#[derive(Default)]
pub struct RecordBuilder<'a> {
    pub(super) register: Option<Register<'a>>,
    pub(super) counters: Vec<CounterCell>,
    pub(super) siblings: Vec<StagedSiblingCell<'a>>,
    pub(super) elements: Elements,
}

impl<'a> From<&'a Record> for RecordBuilder<'a> {
    fn from(record: &'a Record) -> Self {
        RecordBuilder {
            register: record.register(),
            counters: record.counters().collect(),
            siblings: record.all_sibling_cells().map(StagedSiblingCell::from).collect(),
            elements: record.elements().cloned().unwrap_or_default(),
        }
    }
}

impl<'a> RecordBuilder<'a> {
    /// Adds `row`, unless its cell already has a newer row. Ignores the row's key.
    pub fn add(&mut self, row: &Row<'a>) {
        if let Some(register) = Register::from_row(row) {
            self.add_register(register);
            return;
        }
        match (row.cell, row.body) {
            (Cell::Counter { actor }, Body::Counter { base, sum }) => {
                self.add_counter(CounterCell { actor, version: row.version, base, sum });
            }
            (Cell::Siblings { actor }, Body::Siblings { base, set }) => {
                self.add_sibling_cell(actor, row.version, base, Cow::Borrowed(set));
            }
            (Cell::Element { .. } | Cell::Patch, _) => self.elements.put_row(row),
            // The row is invalid, because its body does not match the kind of its cell.
            _ => {}
        }
    }

    /// Adds every row of `record`.
    pub fn add_record(&mut self, record: &'a Record) {
        if let Some(register) = record.register() {
            self.add_register(register);
        }
        for cell in record.counters() {
            self.add_counter(cell);
        }
        for cell in record.all_sibling_cells() {
            self.add_sibling_cell(cell.actor, cell.version, cell.base, Cow::Borrowed(cell.set));
        }
        for (id, version, content) in record.elements().into_iter().flat_map(Elements::rows) {
            self.elements.put(id, version, content);
        }
        self.elements.add_omitted_kinds(record.elements().map_or(0, Elements::omitted_kinds));
    }

    /// The elements added so far, including those that the register supersedes.
    pub(crate) fn elements_mut(&mut self) -> &mut Elements {
        &mut self.elements
    }

    /// Whether the value of the register row with `version` is obsolete, because a later write has added the
    /// marker element [`ElementId::REWRITTEN`]. An in-place update such as `SETRANGE` adds this marker when
    /// it copies a long string into elements (*chunks*).
    pub(crate) fn is_rewritten_since(&self, version: Version) -> bool {
        self.elements.rewrite_version().is_some_and(|rewritten_at| rewritten_at > version)
    }

    pub(crate) fn has_counters(&self) -> bool {
        !self.counters.is_empty()
    }

    pub(crate) fn add_register(&mut self, register: Register<'a>) {
        if self.register.is_none_or(|existing| existing.is_superseded_by(&register)) {
            self.register = Some(register);
        }
    }

    pub(crate) fn add_counter(&mut self, cell: CounterCell) {
        match self.counters.binary_search_by_key(&cell.actor, |c| c.actor) {
            Ok(index) => {
                if let Some(existing) =
                    self.counters.get_mut(index).filter(|existing| existing.version < cell.version)
                {
                    *existing = cell;
                }
            }
            // A record stores its number of counter cells in 16 bits. A key has one cell for each actor that
            // has incremented it, and new actors appear mainly when nodes restart, so a key is unlikely to
            // reach the limit. Cells beyond the limit are ignored.
            Err(index) if self.counters.len() < usize::from(u16::MAX) => self.counters.insert(index, cell),
            Err(_) => {}
        }
    }

    /// The version up to which elements are superseded.
    fn base(&self) -> Version {
        self.register.map_or(Version::ZERO, |register| register.version)
    }

    /// The register to encode. When tombstone GC hides a deleted key, it replaces the key's register with a
    /// placeholder of version zero, the [purge marker](Record::apply_gc_watermark). That placeholder is left
    /// out if the key has other cells, because those cells were written as if the key had no register.
    fn register_to_encode(&self) -> Option<Register<'a>> {
        let has_cells = !self.counters.is_empty() || !self.siblings.is_empty() || !self.elements.is_empty();
        self.register.filter(|r| r.version > Version::ZERO || !has_cells)
    }

    /// Encodes the collected rows as a record.
    pub fn build(&self) -> Record {
        let value = self.register_to_encode().and_then(|r| r.value).unwrap_or_default();
        let mut out =
            Vec::with_capacity(HEADER_BYTES + 24 + self.counters.len() * COUNTER_BYTES + value.len());
        self.encode_into(&mut out);
        let record = if out.is_empty() { Record::ABSENT } else { Record::from_bytes(Arc::from(out)) };
        if self.elements.is_empty() {
            return record;
        }
        record.with_elements(self.elements.newer_than(self.base()).end_bulk_load())
    }

    /// The collected elements that are newer than the register, if there are any.
    pub(crate) fn elements(&self) -> Option<Elements> {
        let newer =
            (!self.elements.is_empty()).then(|| self.elements.newer_than(self.base()).end_bulk_load());
        newer.filter(|elements| !elements.is_empty())
    }

    /// Appends the encoding of all collected rows except the elements. Appends nothing if no rows other than
    /// elements were collected.
    pub(crate) fn encode_into(&self, out: &mut Vec<u8>) {
        if self.register.is_none() && self.counters.is_empty() && self.siblings.is_empty() {
            return;
        }
        let register = self.register_to_encode();
        let value = register.and_then(|r| r.value).unwrap_or_default();
        let flags = register.as_ref().map_or(0, Register::flags);
        let siblings = retained_cells(self.register, &self.siblings);
        out.push(if siblings.is_empty() { flags } else { flags | SIBLINGS_FLAG });
        let count = u16::try_from(self.counters.len()).unwrap_or(u16::MAX);
        out.extend_from_slice(&count.to_le_bytes());
        register.inspect(|register| register.put_version_and_expiry(out));
        for cell in &self.counters {
            out.extend_from_slice(&cell.actor.to_le_bytes());
            put_version(out, cell.version);
            put_version(out, cell.base);
            out.extend_from_slice(&cell.sum.to_le_bytes());
        }
        put_cells(out, &siblings);
        out.extend_from_slice(value);
    }
}
