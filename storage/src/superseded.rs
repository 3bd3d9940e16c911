//! The compaction filter: decides which rows a compaction may drop.

use std::sync::Arc;

use crate::elements::{Elements, Kind};
use crate::encode::{RowKey, VERSION_BYTES, decode_row_key, decode_row_value};
use crate::horizon;
use crate::row::Cell;
use crate::version::Version;

/// Examines the rows of one compaction in order, and identifies the superseded ones.
///
/// The first row of each cell is kept, because it is the newest in this compaction. The cell's rows in other
/// files are either newer, in which case a later compaction sees them first, or older. So the newest row of a
/// cell is never dropped, even if it is a tombstone. A row at or below its database's flush version can
/// always be dropped, because every read substitutes a tombstone of that version.
///
/// A list or stream element is dropped if a [trim watermark](crate::elements) covers it; watermarks sort
/// before the elements. The watermark then also covers the older rows with the same element ID.
///
/// Parts of a long string are dropped after a newer register row of their key, which sorts before them. Parts
/// are not treated as cells, because the parts of a row that is not written yet must not displace those of
/// the current row.
#[derive(Debug, Default)]
pub(crate) struct Superseded {
    horizons: Arc<Vec<Version>>,
    cell: Vec<u8>,
    /// The version of the current key's newest register row.
    register: Option<Version>,
    /// The most recent key that has trim watermarks, and its watermarks.
    floors_of: Vec<u8>,
    floors: Elements,
}

impl Superseded {
    /// Creates the filter for a compaction that begins under the flush versions `flush_versions`, indexed by
    /// database number.
    pub(crate) fn new(horizons: Arc<Vec<Version>>) -> Superseded {
        Superseded { horizons, ..Superseded::default() }
    }

    /// Whether the row or part with this key and value may be dropped. Entries that are neither are kept.
    pub(crate) fn drops(&mut self, row_key: &[u8], value: &[u8]) -> bool {
        let Ok(RowKey { db, cell: kind, part, version, key_bytes, .. }) = decode_row_key(row_key) else {
            return false;
        };
        let horizon = horizon::of(&self.horizons, db);
        let is_flushed = horizon != Version::ZERO && version <= horizon;
        if part.is_some() {
            let is_of_key = row_key.get(..key_bytes).is_some_and(|shared| self.cell.starts_with(shared));
            return is_flushed || is_of_key && self.register.is_some_and(|newest| version < newest);
        }
        let cell = row_key.get(..row_key.len().saturating_sub(VERSION_BYTES)).unwrap_or_default();
        if cell == self.cell {
            return true;
        }
        self.cell.clear();
        self.cell.extend_from_slice(cell);
        self.register = (kind == Cell::Register).then_some(version);
        is_flushed || self.is_taken(kind, version, row_key.get(..key_bytes).unwrap_or_default(), value)
    }

    /// Whether the row is an element that a preceding trim watermark covers.
    fn is_taken(&mut self, cell: Cell, version: Version, key: &[u8], value: &[u8]) -> bool {
        match cell {
            Cell::Element { place } if place.kind == Kind::Head => {
                if self.floors_of != key {
                    (self.floors_of, self.floors) = (key.to_vec(), Elements::default());
                }
                let value = decode_row_value(value);
                self.floors.put(place, version, value.as_ref().ok().and_then(|value| value.body.bytes()));
                false
            }
            Cell::Element { place } if self.floors_of == key => {
                let value = decode_row_value(value);
                self.floors.is_taken(place, version, value.as_ref().ok().and_then(|value| value.body.bytes()))
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::elements::{Clearing, LIST_MIDDLE, Place, RANK_SHIFT};
    use crate::encode::{put_part_key, put_row_key, put_row_value};
    use crate::key::KeyRef;
    use crate::row::{Body, Row};
    use crate::version::Hlc;

    fn row(db: u8, key: &[u8], cell: Cell, hlc: u64) -> Row<'_> {
        let version = Version { hlc: Hlc(hlc), node: 3 };
        Row { key: KeyRef::new(db, key), cell, version, expiry: None, body: Body::Tombstone }
    }

    fn key(db: u8, key: &[u8], cell: Cell, hlc: u64) -> Vec<u8> {
        let mut out = Vec::new();
        put_row_key(&mut out, &row(db, key, cell, hlc));
        out
    }

    fn part(db: u8, key: &[u8], index: u32, hlc: u64) -> Vec<u8> {
        let mut out = Vec::new();
        put_part_key(&mut out, &row(db, key, Cell::Register, hlc), index);
        out
    }

    #[test]
    fn first_row_of_each_cell_stays_and_older_ones_go() {
        let mut filter = Superseded::new(Arc::default());
        let actor = |actor| Cell::Counter { actor };
        assert!(!filter.drops(&key(0, b"k", actor(1), 9), b""));
        assert!(filter.drops(&key(0, b"k", actor(1), 8), b""));
        assert!(!filter.drops(&key(0, b"k", actor(2), 7), b""));
        assert!(!filter.drops(&key(0, b"k", Cell::Register, 6), b""));
        assert!(filter.drops(&key(0, b"k", Cell::Register, 5), b""));
        assert!(!filter.drops(&key(1, b"k", Cell::Register, 4), b""));
        assert!(!filter.drops(&key(1, b"kk", Cell::Register, 3), b""));
    }

    #[test]
    fn rows_up_to_the_horizon_go() {
        let horizon = Version { hlc: Hlc(5), node: 3 };
        let mut filter = Superseded::new(Arc::new(vec![Version::ZERO, horizon]));
        assert!(!filter.drops(&key(0, b"a", Cell::Register, 4), b""));
        assert!(!filter.drops(&key(1, b"a", Cell::Register, 6), b""));
        assert!(filter.drops(&key(1, b"b", Cell::Register, 5), b""));
        assert!(!filter.drops(&key(2, b"b", Cell::Register, 5), b""));
    }

    #[test]
    fn parts_go_after_their_row_and_not_before() {
        let mut filter = Superseded::new(Arc::default());
        assert!(!filter.drops(&key(0, b"k", Cell::Register, 5), b""));
        // Parts of a row that is not written yet, of the current row, and of an older row.
        for index in 0..2 {
            assert!(!filter.drops(&part(0, b"k", index, 6), b""));
            assert!(!filter.drops(&part(0, b"k", index, 5), b""));
            assert!(filter.drops(&part(0, b"k", index, 4), b""));
        }
        // The row of these parts is in another file.
        assert!(!filter.drops(&part(0, b"kk", 0, 3), b""));
        let mut filter = Superseded::new(Arc::new(vec![Version { hlc: Hlc(5), node: 3 }]));
        assert!(filter.drops(&part(0, b"k", 0, 5), b"") && !filter.drops(&part(0, b"k", 0, 6), b""));
    }

    #[test]
    fn what_was_taken_from_a_list_goes_after_its_floor() {
        let element = |key: &'static [u8], high: u64, actor: u64, hlc| {
            let place = Place { kind: Kind::List, at: u128::from(high) << 64 | u128::from(actor) };
            self::key(0, key, Cell::Element { place }, hlc)
        };
        let floor = |filter: &mut Superseded, reach: u64, hlc| {
            let place = Place { kind: Kind::Head, at: 2 << 64 | 7 };
            let (content, mut value) = (reach.to_be_bytes(), Vec::new());
            let row = Row { body: Body::Value(&content), ..row(0, b"k", Cell::Element { place }, hlc) };
            put_row_value(&mut value, &row);
            filter.drops(&key(0, b"k", Cell::Element { place }, hlc), &value)
        };
        let (mut filter, middle) = (Superseded::new(Arc::default()), LIST_MIDDLE);
        assert!(!floor(&mut filter, middle + 5, 9) && floor(&mut filter, middle + 4, 8));
        assert!(filter.drops(&element(b"k", middle + 4, 7, 3), b""));
        assert!(!filter.drops(&element(b"k", middle + 4, 8, 3), b""), "another actor pushed this element");
        assert!(filter.drops(&element(b"k", middle + 5, 7, 9), b""));
        assert!(!filter.drops(&element(b"k", middle + 6, 7, 4), b""));
        assert!(!filter.drops(&element(b"l", middle + 4, 7, 3), b""));
    }

    #[test]
    fn what_was_cleared_from_a_stream_goes_after_its_floor() {
        let entry = |ms: u128, rank: u128| Place { kind: Kind::Entry, at: ms << 64 | rank << RANK_SHIFT };
        let element = |place, hlc| key(0, b"k", Cell::Element { place }, hlc);
        let (floor, kept) = (Place { kind: Kind::Head, at: 3 << 64 }, vec![entry(4, 0)]);
        let clearing = Clearing { floor, reach: entry(5, 0).at, left: 0, kept, observed: [].into() };
        let (content, mut value) = (clearing.content(), Vec::new());
        put_row_value(
            &mut value,
            &Row { body: Body::Value(&content), ..row(0, b"k", Cell::Element { place: floor }, 9) },
        );
        let mut filter = Superseded::new(Arc::default());
        assert!(!filter.drops(&element(floor, 9), &value));
        assert!(filter.drops(&element(entry(3, 0), 3), b"") && filter.drops(&element(entry(5, 0), 9), b""));
        assert!(!filter.drops(&element(entry(4, 0), 3), b""), "the watermark retains this entry");
        assert!(!filter.drops(&element(entry(5, 1), 3), b""), "another primary added this entry");
        assert!(!filter.drops(&element(entry(6, 0), 3), b""));
    }

    #[test]
    fn what_is_no_row_key_stays() {
        let mut filter = Superseded::new(Arc::default());
        for length in 0..21 {
            assert!(!filter.drops(&vec![0; length], b""));
            assert!(!filter.drops(&vec![0; length], b""));
        }
    }
}
