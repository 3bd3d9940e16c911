//! Converts records back to rows, and computes which rows another record lacks.

use super::{CounterCell, Record, SiblingCell};
use crate::elements::{ElementId, Elements, Patch};
use crate::key::KeyRef;
use crate::row::{Body, Cell, Row};
use crate::version::Version;

impl Record {
    /// Every row of the record. A record does not store its key, so the caller passes the `key` to put in the
    /// rows.
    pub fn rows<'a>(&'a self, key: KeyRef<'a>) -> impl Iterator<Item = Row<'a>> + 'a {
        self.rows_to_compare(None, key)
    }

    /// Like [`Record::rows`], but may omit the elements that `other` has too.
    fn rows_to_compare<'a>(
        &'a self,
        other: Option<&'a Elements>,
        key: KeyRef<'a>,
    ) -> impl Iterator<Item = Row<'a>> + 'a {
        // Only a register row has an expiry.
        let row = move |cell, version, body| Row { key, cell, version, expiry: None, body };
        let counters = self.counters().map(move |CounterCell { actor, version, base, sum }| {
            row(Cell::Counter { actor }, version, Body::Counter { base, sum })
        });
        let siblings = self.all_sibling_cells().map(move |SiblingCell { actor, version, base, set }| {
            row(Cell::Siblings { actor }, version, Body::Siblings { base, set })
        });
        let elements = self.elements().into_iter().flat_map(move |elements| elements.rows_to_compare(other));
        let elements = elements.map(move |(id, version, content)| {
            row(Cell::Element { id }, version, content.map_or(Body::Tombstone, Body::Value))
        });
        self.register_row(key).into_iter().chain(counters).chain(siblings).chain(elements)
    }

    fn register_row<'a>(&'a self, key: KeyRef<'a>) -> Option<Row<'a>> {
        self.register().filter(|r| r.version > Version::ZERO).map(|r| Row {
            key,
            cell: Cell::Register,
            version: r.version,
            expiry: r.expiry,
            body: r.value.map_or(Body::Tombstone, |value| Body::string(value, r.encoding)),
        })
    }

    /// Visits the same rows as [`Record::rows`], but combines all elements into a single [`Cell::Patch`] row,
    /// so that a store applies them atomically.
    pub fn for_each_row(&self, key: KeyRef<'_>, mut visit: impl FnMut(&Row<'_>)) {
        if self.is_register_only() {
            return self.register_row(key).iter().for_each(visit);
        }
        self.rows(key)
            .take_while(|row| !matches!(row.cell, Cell::Element { .. }))
            .for_each(|row| visit(&row));
        if let Some(elements) = self.elements() {
            let (version, patch) = (elements.newest_version(), Patch::from_elements(elements).into_bytes());
            visit(&Row { key, cell: Cell::Patch, version, expiry: None, body: Body::Value(&patch) });
        }
    }

    /// The rows that a repair must send: those that `other` lacks or has an older version of. Omits counter
    /// and sibling cells whose *base* (the write, normally a `SET` or `DEL`, on top of which they were
    /// applied) has been superseded, because such cells can never contribute to the key's value again.
    pub fn rows_missing_in<'a>(
        &'a self,
        other: &'a Record,
        key: KeyRef<'a>,
    ) -> impl Iterator<Item = Row<'a>> + 'a {
        let (base, sibling_base) = (self.base(), self.sibling_base());
        self.rows_to_compare(other.elements(), key).filter(move |row| {
            let is_superseded = match row.body {
                Body::Counter { base: row_base, .. } => row_base < base,
                Body::Siblings { base: row_base, .. } => row_base < sibling_base,
                Body::Tombstone | Body::Value(_) | Body::ValueWithEncoding(..) => false,
            };
            !is_superseded && !other.covers(row)
        })
    }

    /// Whether this record makes `row` redundant, so that a replica that has the record does not need the
    /// row. That is the case if the record contains `row` itself, a newer row of the same cell, or a row of
    /// another cell that supersedes `row`.
    pub fn covers(&self, row: &Row<'_>) -> bool {
        match (row.cell, row.body) {
            // The record has this row. It still needs the row's value if the expiry sweeper freed that value
            // before this replica learned that the key's expiry had been extended.
            (Cell::Register, _) if row.version == self.base() => {
                row.body == Body::Tombstone || !self.is_swept_too_early()
            }
            (Cell::Register, _) => row.version < self.base(),
            (Cell::Counter { .. }, Body::Counter { base, .. }) if base < self.base() => true,
            (Cell::Counter { actor }, _) => {
                self.counters().any(|cell| cell.actor == actor && cell.version >= row.version)
            }
            (Cell::Siblings { actor }, Body::Siblings { base, set }) => {
                self.covers_sibling_cell(&SiblingCell { actor, version: row.version, base, set })
            }
            (Cell::Siblings { .. }, _) => true,
            (Cell::Element { id }, body) => self.covers_element(id, row.version, body.bytes()),
            (Cell::Patch, body) => {
                let patched_elements = body.bytes().and_then(|patch| Patch::decode(patch, row.version));
                patched_elements
                    .unwrap_or_default()
                    .iter()
                    .all(|element| self.covers_element(element.id, element.version, element.content))
            }
        }
    }

    fn covers_element(&self, id: ElementId, version: Version, content: Option<&[u8]>) -> bool {
        let covers = |elements: &Elements| {
            elements.version_of(id) >= Some(version) || elements.is_trimmed(id, version, content)
        };
        version <= self.base() || self.elements().is_some_and(covers)
    }
}
