//! The compaction filter: decides which rows a compaction may drop.

use std::sync::Arc;

use crate::elements::{ElementKind, Elements};
use crate::encode::{RowKey, VERSION_BYTES, decode_row_key, decode_row_value};
use crate::flush_version;
use crate::row::Cell;
use crate::version::Version;

/// Examines the rows of one compaction in order, and identifies the superseded ones.
///
/// The first row of each cell is kept, because it is the cell's newest row in this compaction. A file outside
/// this compaction may hold an even newer row, in which case a later compaction that includes both rows drops
/// the older one. So the newest row of a cell is never dropped as superseded, even if it is a tombstone.
/// However, a row that `FLUSHDB` or `FLUSHALL` has deleted can always be dropped. These commands record a
/// *flush version* for the database (unrelated to memtable flushes), and every read treats the rows at or
/// below that version as deleted.
///
/// A list or stream element is dropped if a [trim watermark](crate::elements) covers it. Watermarks sort
/// before the elements, so the filter sees them first. Dropping the element cannot expose an older row with
/// the same element ID, because the watermark covers that row too.
///
/// A string of more than 1 MiB is stored in *parts*, which sort after the register rows of their key. A part
/// is dropped if the compaction has seen a register row of its key that is newer than the part. The rule for
/// cells (keep only the newest version) must not apply to parts. A string's parts are written before its
/// register row, so the newest parts may belong to a row that is not written yet, while reads still need the
/// older parts.
#[derive(Debug, Default)]
pub(crate) struct SupersededFilter {
    flush_versions: Arc<Vec<Version>>,
    /// The storage key of the previous row, without its version. All rows of a cell share these bytes.
    cell_prefix: Vec<u8>,
    /// The version of the current key's newest register row.
    register_version: Option<Version>,
    /// The most recent key for which this compaction has seen trim watermarks.
    watermarks_key: Vec<u8>,
    /// The trim watermarks of `watermarks_key`.
    watermarks: Elements,
}

impl SupersededFilter {
    /// Creates the filter for one compaction. `flush_versions` holds the version of each database's latest
    /// `FLUSHDB` or `FLUSHALL` at the start of the compaction, indexed by database number.
    pub(crate) fn new(flush_versions: Arc<Vec<Version>>) -> SupersededFilter {
        SupersededFilter { flush_versions, ..SupersededFilter::default() }
    }

    /// Whether the row or part with this key and value may be dropped. An entry whose key cannot be decoded
    /// is kept.
    pub(crate) fn should_drop(&mut self, row_key: &[u8], value: &[u8]) -> bool {
        let Ok(RowKey { db, cell, part_index, version, key_prefix_len: key_bytes, .. }) =
            decode_row_key(row_key)
        else {
            return false;
        };
        let is_deleted = self.is_flushed(db, version);
        if part_index.is_some() {
            let is_same_key =
                row_key.get(..key_bytes).is_some_and(|key_prefix| self.cell_prefix.starts_with(key_prefix));
            return is_deleted || is_same_key && self.register_version.is_some_and(|newest| version < newest);
        }
        let cell_prefix = row_key.get(..row_key.len().saturating_sub(VERSION_BYTES)).unwrap_or_default();
        if cell_prefix == self.cell_prefix {
            return true;
        }
        self.cell_prefix.clear();
        self.cell_prefix.extend_from_slice(cell_prefix);
        self.register_version = (cell == Cell::Register).then_some(version);
        is_deleted || self.is_trimmed(cell, version, row_key.get(..key_bytes).unwrap_or_default(), value)
    }

    /// Whether `FLUSHDB` or `FLUSHALL` has deleted the rows of database `db` that have `version`.
    pub(crate) fn is_flushed(&self, db: u8, version: Version) -> bool {
        let flush_version = flush_version::for_db(&self.flush_versions, db);
        flush_version != Version::ZERO && version <= flush_version
    }

    /// Whether the row is an element that a preceding trim watermark covers.
    fn is_trimmed(&mut self, cell: Cell, version: Version, key: &[u8], value: &[u8]) -> bool {
        match cell {
            Cell::Element { id } if id.kind == ElementKind::Metadata => {
                if self.watermarks_key != key {
                    (self.watermarks_key, self.watermarks) = (key.to_vec(), Elements::default());
                }
                let value = decode_row_value(value);
                self.watermarks.put(id, version, value.as_ref().ok().and_then(|value| value.body.bytes()));
                false
            }
            Cell::Element { id } if self.watermarks_key == key => {
                let value = decode_row_value(value);
                self.watermarks.is_trimmed(
                    id,
                    version,
                    value.as_ref().ok().and_then(|value| value.body.bytes()),
                )
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::elements::{ElementId, LIST_MIDDLE, RANK_SHIFT, StreamTrim};
    use crate::encode::{put_part_key, put_row_key, put_row_value};
    use crate::key::KeyRef;
    use crate::row::{Body, Row};
    use crate::version::Hlc;

    fn row(db: u8, key: &[u8], cell: Cell, hlc: u64) -> Row<'_> {
        let version = Version { hlc: Hlc(hlc), node: 3 };
        Row { key: KeyRef::new(db, key), cell, version, expiry: None, body: Body::Tombstone }
    }

    fn encoded_row_key(db: u8, key: &[u8], cell: Cell, hlc: u64) -> Vec<u8> {
        let mut out = Vec::new();
        put_row_key(&mut out, &row(db, key, cell, hlc));
        out
    }

    fn encoded_part_key(db: u8, key: &[u8], index: u32, hlc: u64) -> Vec<u8> {
        let mut out = Vec::new();
        put_part_key(&mut out, &row(db, key, Cell::Register, hlc), index);
        out
    }

    #[test]
    fn only_the_newest_row_of_each_cell_is_kept() {
        let mut filter = SupersededFilter::new(Arc::default());
        let actor = |actor| Cell::Counter { actor };
        assert!(!filter.should_drop(&encoded_row_key(0, b"k", actor(1), 9), b""));
        assert!(filter.should_drop(&encoded_row_key(0, b"k", actor(1), 8), b""));
        assert!(!filter.should_drop(&encoded_row_key(0, b"k", actor(2), 7), b""));
        assert!(!filter.should_drop(&encoded_row_key(0, b"k", Cell::Register, 6), b""));
        assert!(filter.should_drop(&encoded_row_key(0, b"k", Cell::Register, 5), b""));
        assert!(!filter.should_drop(&encoded_row_key(1, b"k", Cell::Register, 4), b""));
        assert!(!filter.should_drop(&encoded_row_key(1, b"kk", Cell::Register, 3), b""));
    }

    #[test]
    fn rows_that_flushdb_has_deleted_are_dropped() {
        let flush_version = Version { hlc: Hlc(5), node: 3 };
        let mut filter = SupersededFilter::new(Arc::new(vec![Version::ZERO, flush_version]));
        assert!(!filter.should_drop(&encoded_row_key(0, b"a", Cell::Register, 4), b""));
        assert!(!filter.should_drop(&encoded_row_key(1, b"a", Cell::Register, 6), b""));
        assert!(filter.should_drop(&encoded_row_key(1, b"b", Cell::Register, 5), b""));
        assert!(!filter.should_drop(&encoded_row_key(2, b"b", Cell::Register, 5), b""));
    }

    #[test]
    fn a_part_is_dropped_only_if_a_newer_register_row_or_a_flushdb_supersedes_it() {
        let mut filter = SupersededFilter::new(Arc::default());
        assert!(!filter.should_drop(&encoded_row_key(0, b"k", Cell::Register, 5), b""));
        // Parts of a row that is not written yet, of the current row, and of an older row.
        for index in 0..2 {
            assert!(!filter.should_drop(&encoded_part_key(0, b"k", index, 6), b""));
            assert!(!filter.should_drop(&encoded_part_key(0, b"k", index, 5), b""));
            assert!(filter.should_drop(&encoded_part_key(0, b"k", index, 4), b""));
        }
        // The register row that this part belongs to is in another file.
        assert!(!filter.should_drop(&encoded_part_key(0, b"kk", 0, 3), b""));
        let mut filter = SupersededFilter::new(Arc::new(vec![Version { hlc: Hlc(5), node: 3 }]));
        assert!(
            filter.should_drop(&encoded_part_key(0, b"k", 0, 5), b"")
                && !filter.should_drop(&encoded_part_key(0, b"k", 0, 6), b"")
        );
    }

    #[test]
    fn list_elements_below_the_trim_watermark_are_dropped() {
        let element = |key: &'static [u8], position: u64, actor: u64, hlc| {
            let id =
                ElementId { kind: ElementKind::List, raw: u128::from(position) << 64 | u128::from(actor) };
            self::encoded_row_key(0, key, Cell::Element { id }, hlc)
        };
        let should_drop_watermark = |filter: &mut SupersededFilter, up_to: u64, hlc| {
            let id = ElementId { kind: ElementKind::Metadata, raw: 2 << 64 | 7 };
            let (content, mut value) = (up_to.to_be_bytes(), Vec::new());
            let row = Row { body: Body::Value(&content), ..row(0, b"k", Cell::Element { id }, hlc) };
            put_row_value(&mut value, &row);
            filter.should_drop(&encoded_row_key(0, b"k", Cell::Element { id }, hlc), &value)
        };
        let (mut filter, middle) = (SupersededFilter::new(Arc::default()), LIST_MIDDLE);
        assert!(
            !should_drop_watermark(&mut filter, middle + 5, 9)
                && should_drop_watermark(&mut filter, middle + 4, 8)
        );
        assert!(filter.should_drop(&element(b"k", middle + 4, 7, 3), b""));
        assert!(
            !filter.should_drop(&element(b"k", middle + 4, 8, 3), b""),
            "another actor pushed this element"
        );
        assert!(filter.should_drop(&element(b"k", middle + 5, 7, 9), b""));
        assert!(!filter.should_drop(&element(b"k", middle + 6, 7, 4), b""));
        assert!(!filter.should_drop(&element(b"l", middle + 4, 7, 3), b""));
    }

    #[test]
    fn stream_entries_below_the_trim_watermark_are_dropped() {
        let entry = |ms: u128, rank: u128| ElementId {
            kind: ElementKind::StreamEntry,
            raw: ms << 64 | rank << RANK_SHIFT,
        };
        let element = |id, hlc| encoded_row_key(0, b"k", Cell::Element { id }, hlc);
        let (watermark_id, retained_ids) =
            (ElementId { kind: ElementKind::Metadata, raw: 3 << 64 }, vec![entry(4, 0)]);
        let trim = StreamTrim {
            watermark_id,
            up_to: entry(5, 0).raw,
            rows_to_rescan: 0,
            retained_ids,
            observed_writes: [].into(),
        };
        let (content, mut value) = (trim.content(), Vec::new());
        put_row_value(
            &mut value,
            &Row { body: Body::Value(&content), ..row(0, b"k", Cell::Element { id: watermark_id }, 9) },
        );
        let mut filter = SupersededFilter::new(Arc::default());
        assert!(!filter.should_drop(&element(watermark_id, 9), &value));
        assert!(
            filter.should_drop(&element(entry(3, 0), 3), b"")
                && filter.should_drop(&element(entry(5, 0), 9), b"")
        );
        assert!(!filter.should_drop(&element(entry(4, 0), 3), b""), "the trim lists this entry as retained");
        assert!(!filter.should_drop(&element(entry(5, 1), 3), b""), "another primary added this entry");
        assert!(!filter.should_drop(&element(entry(6, 0), 3), b""));
    }

    #[test]
    fn entries_with_malformed_keys_are_kept() {
        let mut filter = SupersededFilter::new(Arc::default());
        for length in 0..21 {
            assert!(!filter.should_drop(&vec![0; length], b""));
            assert!(!filter.should_drop(&vec![0; length], b""));
        }
    }
}
