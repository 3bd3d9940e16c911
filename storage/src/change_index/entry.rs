//! The entries of the change index, and their digests.

use serde::{Deserialize, Serialize};

use crate::error::StorageError;
use crate::key::murmur3_128;
use crate::record::mix;
use crate::row::{Cell, Row};
use crate::tree::{PrefixRange, RangeDigest};
use crate::version::Hlc;

/// The changes whose stamps lie in a half-open interval. A change's *stamp* is the timestamp of its row, or, if the
/// row arrived after a comparison with a later start time, that start time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeWindow {
    /// The first stamp.
    pub since: Hlc,
    /// One past the last stamp.
    pub until: Hlc,
}

/// One committed row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) prefix: u32,
    pub(super) stamp: Hlc,
    /// Equal on two replicas only if the row has the same effect on both.
    pub(super) hash: u64,
}

impl Entry {
    /// The size of the encoding, which consists of the fields in little-endian order.
    pub(super) const BYTES: usize = 20;

    /// The entry of `row`, whose encoded key is `row_key`.
    ///
    /// The hash of an element that is older than `seal` depends on the replica's `salt`. Digests of keys omit element
    /// tombstones, so an earlier comparison may have left the element's tombstone on one replica only. The element
    /// is then live on the other replica, although both have received it.
    pub(super) fn of_row(row: &Row<'_>, row_key: &[u8], seal: Hlc, salt: u64) -> Entry {
        // The row key names the cell and the version. Two patches with one version can hold different elements.
        let elements = row.body.bytes().filter(|_| row.cell == Cell::Patch);
        let hash = murmur3_128(row_key) ^ elements.map_or(0, murmur3_128);
        let hash = u64::try_from(hash >> 64).expect("64 bits remain");
        let expiry = row.expiry.map_or(0, |expiry| expiry.0).wrapping_mul(hash | 1);
        let is_late_element =
            row.version.hlc < seal && matches!(row.cell, Cell::Element { .. } | Cell::Patch);
        let hash = if is_late_element { mix(hash, salt) } else { hash ^ expiry };
        Entry { prefix: row.key.prefix(), stamp: row.version.hlc.max(seal), hash }
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.prefix.to_le_bytes());
        out.extend_from_slice(&self.stamp.0.to_le_bytes());
        out.extend_from_slice(&self.hash.to_le_bytes());
    }

    /// Decodes a sequence of entries that spans all of `bytes`.
    pub(super) fn decode_all(bytes: &[u8]) -> Result<impl Iterator<Item = Entry>, StorageError> {
        let (entries, []) = bytes.as_chunks::<{ Entry::BYTES }>() else { return Err(malformed()) };
        Ok(entries.iter().map(|&[a, b, c, d, stamp @ .., s, t, u, v, w, x, y, z]| Entry {
            prefix: u32::from_le_bytes([a, b, c, d]),
            stamp: Hlc(u64::from_le_bytes(stamp)),
            hash: u64::from_le_bytes([s, t, u, v, w, x, y, z]),
        }))
    }
}

pub(super) fn malformed() -> StorageError {
    StorageError::corrupt("malformed entry of the change index")
}

/// The digests of a list of ranges while they are being computed. Adjacent ranges form a [`Span`], whose entries are
/// read together.
pub(super) struct Spans<'a>(Vec<Span<'a>>);

pub(super) struct Span<'a> {
    window: ChangeWindow,
    ranges: &'a [PrefixRange],
    digests: Vec<RangeDigest>,
}

impl<'a> Spans<'a> {
    pub(super) fn new(window: ChangeWindow, ranges: &'a [PrefixRange]) -> Spans<'a> {
        let span = |ranges: &'a [PrefixRange]| Span {
            window,
            ranges,
            digests: vec![RangeDigest::default(); ranges.len()],
        };
        Spans(ranges.chunk_by(|left, right| left.end == right.from).map(span).collect())
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Span<'a>> {
        self.0.iter_mut()
    }

    pub(super) fn into_digests(self) -> Vec<RangeDigest> {
        self.0.into_iter().flat_map(|span| span.digests).collect()
    }
}

impl Span<'_> {
    pub(super) fn range(&self) -> PrefixRange {
        let (first, last) = self.ranges.first().zip(self.ranges.last()).expect("a span has a range");
        PrefixRange { from: first.from, end: last.end }
    }

    /// Adds `entry` to the digest of its range, if it lies in the span and in the window.
    pub(super) fn add(&mut self, entry: &Entry) {
        let prefix = u64::from(entry.prefix);
        if prefix >= self.range().from
            && (self.window.since..self.window.until).contains(&entry.stamp)
            && let Some(digest) =
                self.digests.get_mut(self.ranges.partition_point(|range| range.end <= prefix))
        {
            *digest += RangeDigest { sum: entry.hash, keys: 1 };
        }
    }
}
