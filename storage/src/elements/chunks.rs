//! Long strings that are modified in place, by commands such as `APPEND` and `SETRANGE`.
//!
//! The bytes are divided into *chunks*. Each chunk is stored as one element of the key, so that an update
//! writes only the chunks that it touches. The first update of a long string copies all of it into chunks and
//! writes a [marker](ElementId::REWRITTEN), after which the value in the key's *register* (the cell that
//! holds a plain string) is ignored. The chunks that this update copies without changing them get a version
//! just above the register's. That version is lower than the version of any real change. This matters if both
//! sides of a network partition perform the first update of the same string: the unchanged copies from one
//! side then cannot overwrite the chunks that the other side has changed.
//!
//! If a `SET` replaces the string concurrently with an update, the chunks that are newer than the `SET` are
//! applied on top of the new string.
//!
//! Repair sends a long string in several parts. A replica must not store the marker before it has all chunks, because
//! it would lose the rest of the register's value. It must not store the sender's register without the marker either,
//! because the sender has dropped that value. Only the last part therefore has the marker and the register.

use std::borrow::Cow;
use std::ops::Range;

use super::{ElementId, ElementKind, Elements};
use crate::hyperloglog::HyperLogLog;
use crate::version::Version;

/// The chunk size. Changing one byte rewrites a whole chunk, and appending one byte rewrites the last chunk,
/// which is half full on average. With much smaller chunks, the storage engine's overhead per entry would
/// dominate the cost.
pub const CHUNK_BYTES: usize = 4 << 10;
/// Maximum number of chunks in a string. This many chunks hold 4 GiB, which is more than a message between
/// nodes can carry.
const CHUNKS_MAX: u128 = 1 << 20;

impl ElementId {
    /// The ID of a marker element, which says that the key was *rewritten*: its elements have replaced the
    /// register's value, so that value must be ignored. The marker is written in two cases. In the first, the
    /// whole value has been copied into chunks. In the second, the value has expired (along with any counter
    /// cells based on it), and a command has then created the key again by adding elements.
    pub const REWRITTEN: ElementId = ElementId { kind: ElementKind::Chunk, raw: u128::MAX };

    /// Whether the element belongs to a string (a chunk or a HyperLogLog sketch) instead of a collection.
    pub(crate) fn is_string_element(self) -> bool {
        matches!(self.kind, ElementKind::Chunk | ElementKind::Sketch)
    }

    /// Whether this is a chunk beyond the maximum string length. Such a chunk is rejected as malformed,
    /// because reading the string would allocate memory for all the bytes before the chunk.
    pub(super) fn exceeds_string_limit(self) -> bool {
        self.kind == ElementKind::Chunk && self.raw >= CHUNKS_MAX && self != ElementId::REWRITTEN
    }

    /// The ID of the chunk that begins at byte `index` × [`CHUNK_BYTES`] of its string.
    pub fn chunk(index: usize) -> ElementId {
        ElementId { kind: ElementKind::Chunk, raw: index as u128 }
    }
}

impl Elements {
    /// Whether the register's value must be ignored: see [`ElementId::REWRITTEN`].
    pub(crate) fn is_rewritten(&self) -> bool {
        self.rewrite_version().is_some()
    }

    /// The version of the [`ElementId::REWRITTEN`] marker, if there is one.
    pub(crate) fn rewrite_version(&self) -> Option<Version> {
        Some(self.rewrite_marker).filter(|version| *version != Version::ZERO)
    }

    /// Whether the key has chunks of a string.
    pub fn has_chunks(&self) -> bool {
        self.len(ElementKind::Chunk) > usize::from(self.is_rewritten())
    }

    /// Whether the key has elements that belong to a string: chunks or HyperLogLog sketches. This includes
    /// elements that a [projection](Elements::projection) omits.
    pub fn has_string(&self) -> bool {
        self.has_chunks()
            || [ElementKind::Chunk, ElementKind::Sketch].into_iter().any(|kind| self.omits_kind(kind))
            || self.len(ElementKind::Sketch) > 0
    }

    /// The rows that are valid without a [`ElementId::REWRITTEN`] marker of `marker_version`: the elements, and the
    /// collection-wide rows that were written after the marker. Reads all pages.
    pub(crate) fn without_marker(&self, marker_version: Version) -> Elements {
        let mut rest = Elements::default();
        rest.begin_bulk_load();
        for (id, version, content) in self.rows() {
            if id != ElementId::REWRITTEN && (id.kind != ElementKind::Metadata || version > marker_version) {
                rest.put(id, version, content);
            }
        }
        rest
    }

    /// Assembles the key's string from the register's `value` and the chunks or HyperLogLog sketches. Returns
    /// `None` if neither the register nor the elements hold a string.
    pub(crate) fn string(&self, value: Option<&[u8]>) -> Option<Vec<u8>> {
        let value = value.filter(|_| !self.is_rewritten());
        if self.has_chunks() {
            return Some(ChunkedString::new(value.unwrap_or_default(), self).get(0..usize::MAX).into_owned());
        }
        HyperLogLog::merged_string(value, self)
    }
}

/// A string that may be stored partly in chunks.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChunkedString<'a> {
    value: &'a [u8],
    chunks: Option<&'a Elements>,
    length: usize,
}

impl<'a> From<&'a [u8]> for ChunkedString<'a> {
    fn from(value: &'a [u8]) -> ChunkedString<'a> {
        ChunkedString { value, chunks: None, length: value.len() }
    }
}

impl<'a> ChunkedString<'a> {
    /// The register's `value`, overlaid with the chunks in `elements`.
    pub(crate) fn new(value: &'a [u8], elements: &'a Elements) -> ChunkedString<'a> {
        let value = if elements.is_rewritten() { &[] } else { value };
        let chunk_count = elements.rank_of(ElementId::REWRITTEN);
        let last_chunk = chunk_count.checked_sub(1).and_then(|rank| elements.nth(ElementKind::Chunk, rank));
        let Some(last_chunk) = last_chunk else { return ChunkedString::from(value) };
        let end = chunk_offset(last_chunk.id) + last_chunk.value().len();
        ChunkedString { value, chunks: Some(elements), length: end.max(value.len()) }
    }

    /// Length in bytes.
    pub fn len(&self) -> usize {
        self.length
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Whether the whole string is stored in chunks.
    pub fn is_in_chunks(&self) -> bool {
        self.chunks.is_some_and(Elements::is_rewritten)
    }

    /// Whether no byte of `range` is stored, so that all of them are zero. Takes logarithmic time.
    pub fn is_hole(&self, range: &Range<usize>) -> bool {
        let has_no_chunk = |elements: &Elements| {
            let rank = |index| elements.rank_of(ElementId::chunk(index));
            rank(range.start / CHUNK_BYTES) == rank(range.end.div_ceil(CHUNK_BYTES))
        };
        range.start >= self.value.len() && self.chunks.is_none_or(has_no_chunk)
    }

    /// The bytes of `range`, clamped to the string's length. Takes time proportional to the length of the
    /// result.
    pub fn get(&self, range: Range<usize>) -> Cow<'a, [u8]> {
        let (start, end) = (range.start.min(self.length), range.end.min(self.length));
        let Some(elements) = self.chunks else {
            return Cow::Borrowed(self.value.get(start..end).unwrap_or_default());
        };
        let mut bytes = vec![0; end.saturating_sub(start)];
        copy_overlap(&mut bytes, start, 0, self.value);
        let first_rank = elements.rank_of(ElementId::chunk(start / CHUNK_BYTES));
        let chunks = elements
            .scan(ElementKind::Chunk, first_rank..usize::MAX)
            .take_while(|chunk| chunk.id < ElementId::chunk(end.div_ceil(CHUNK_BYTES)));
        chunks.for_each(|chunk| copy_overlap(&mut bytes, start, chunk_offset(chunk.id), chunk.value()));
        Cow::Owned(bytes)
    }
}

/// The byte offset of the chunk at `id` in its string.
fn chunk_offset(id: ElementId) -> usize {
    usize::try_from(id.raw).unwrap_or(usize::MAX).saturating_mul(CHUNK_BYTES)
}

/// `source` and `target` are two ranges of the same string, which begin at the offsets `source_start` and
/// `target_start`. Copies the overlapping bytes from `source` to `target`.
fn copy_overlap(target: &mut [u8], target_start: usize, source_start: usize, source: &[u8]) {
    let destination = target.get_mut(source_start.saturating_sub(target_start)..).unwrap_or_default();
    let source = source.get(target_start.saturating_sub(source_start)..).unwrap_or_default();
    destination.iter_mut().zip(source).for_each(|(destination, byte)| *destination = *byte);
}
