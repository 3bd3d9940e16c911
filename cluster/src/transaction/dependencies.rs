//! The rows that another datacenter must have before it applies a write, as in COPS (Lloyd et al. 2011).
//!
//! Rows hold state, such as a running total. A write that overtook a transaction on the same cell would therefore
//! expose a part of that transaction. The check is made for each cell, because the receiving datacenter may have
//! written other cells of the key in the meantime.

use gyre_storage::{Body, Cell, ElementId, ElementKind, Elements, Hlc, KeyRef, Patch, Record, Row, varint};

use crate::wire::{Malformed, Reader, put_length_prefixed, put_option};

/// The dependencies of a write to one key. In a cluster with one datacenter there are none.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Dependencies(Option<Box<Required>>);

#[derive(Clone, Debug, Default, PartialEq)]
struct Required {
    /// The key must have some row that is at least this new.
    timestamp: Hlc,
    /// The key must [cover](Record::covers) these rows. Tombstones stand for their values.
    rows: Record,
}

impl Dependencies {
    pub(crate) const NONE: Dependencies = Dependencies(None);

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Adds the live rows of `record` whose values may have gone into `written`.
    pub(crate) fn add_inputs(&mut self, record: &Record, written: &Row<'_>) {
        let key = written.key;
        let mut require = |cell, version, body| self.require(&Row { key, cell, version, expiry: None, body });
        if let Some(register) = record.register().filter(|register| register.value.is_some()) {
            require(Cell::Register, register.version, Body::Tombstone);
        }
        // An increment includes only the earlier ones of its own node, which ships them in order.
        for cell in record.active_counters().filter(|_| written.cell == Cell::Register) {
            require(
                Cell::Counter { actor: cell.actor },
                cell.version,
                Body::Counter { base: cell.base, sum: 0 },
            );
        }
        let Some(elements) = record.elements() else { return };
        let ids = element_ids(written).into_iter().filter(|id| id.kind != ElementKind::Increments);
        for id in ids.flat_map(|id| elements.increment_ids(id).into_iter().chain([id])) {
            if let Some(version) = elements.with_element(id, |element| element.version) {
                require(Cell::Element { id }, version, Body::Tombstone);
            }
        }
    }

    /// Requires some row at or after `timestamp`. That stands for the inputs that a transaction has only read.
    pub(crate) fn add_timestamp(&mut self, timestamp: Hlc) {
        if timestamp > self.0.as_ref().map_or(Hlc::ZERO, |required| required.timestamp) {
            self.0.get_or_insert_default().timestamp = timestamp;
        }
    }

    fn require(&mut self, row: &Row<'_>) {
        self.0.get_or_insert_default().rows.add(row);
    }

    /// Adds those dependencies of a `later` write that the rows in `earlier`, which are applied with it, do not meet.
    pub(crate) fn add_unmet(&mut self, key: KeyRef<'_>, later: &Dependencies, earlier: &Record) {
        let Some(later) = &later.0 else { return };
        if later.timestamp > earlier.newest_version().hlc {
            self.add_timestamp(later.timestamp);
        }
        later.rows.rows(key).filter(|row| !has_row(earlier, row)).for_each(|row| self.require(&row));
    }

    /// Whether a replica that holds `record` for `key` may apply the write. May read the pages of `record`.
    pub(crate) fn are_met_by(&self, key: KeyRef<'_>, record: &Record) -> bool {
        self.0.as_ref().is_none_or(|required| {
            record.newest_version().hlc >= required.timestamp
                && required.rows.rows(key).all(|row| has_row(record, &row))
        })
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_option(out, self.0.as_ref(), |out, required| {
            varint::put(out, required.timestamp.0);
            put_length_prefixed(out, required.rows.encoded());
        });
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Dependencies, Malformed> {
        let required = reader.option(|reader| {
            let timestamp = Hlc(reader.varint()?);
            let rows = Record::decode(reader.length_prefixed()?).map_err(|_| Malformed)?;
            Ok(Box::new(Required { timestamp, rows }))
        });
        required.map(Dependencies)
    }

    /// The approximate memory usage.
    pub(crate) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |required| size_of::<Required>() + required.rows.bytes())
    }
}

fn element_ids(row: &Row<'_>) -> Vec<ElementId> {
    match (row.cell, row.body) {
        (Cell::Element { id }, _) => vec![id],
        (Cell::Patch, Body::Value(patch)) => {
            Patch::decode(patch, row.version).into_iter().flatten().map(|element| element.id).collect()
        }
        _ => Vec::new(),
    }
}

/// Whether a stream's watermark supersedes an entry depends on the entry's content, which a dependency omits.
fn has_row(record: &Record, row: &Row<'_>) -> bool {
    let is_trimmed =
        |elements: &Elements| matches!(row.cell, Cell::Element { id } if elements.is_below_watermark(id));
    record.covers(row) || record.elements().is_some_and(is_trimmed)
}
