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
//! A chunk's ID includes a [generation](ChunkGeneration), which identifies the value that was modified. A reader sees
//! the chunks of only one generation. An update that is concurrent with a `SET` therefore has no effect on the new
//! value, and a replica that has missed the `SET` ignores the updates that follow it.
//!
//! Repair sends a long string in several parts. A replica must not store the marker before it has all chunks, because
//! it would lose the rest of the register's value. It must not store the sender's register without the marker either,
//! because the sender has dropped that value. Only the last part therefore has the marker and the register.

use std::borrow::Cow;
use std::ops::Range;

use super::{Element, ElementId, ElementKind, Elements};
use crate::hyperloglog::HyperLogLog;
use crate::version::{Hlc, Version};

/// The chunk size. Changing one byte rewrites a whole chunk, and appending one byte rewrites the last chunk,
/// which is half full on average. With much smaller chunks, the storage engine's overhead per entry would
/// dominate the cost.
pub const CHUNK_BYTES: usize = 4 << 10;
/// The number of low bits of a chunk's ID that hold its index. They limit a string to 4 GiB, which is more than a
/// message between nodes can carry.
const INDEX_BITS: u32 = 20;
const INDEX_MASK: u128 = (1 << INDEX_BITS) - 1;

/// Identifies the value that a chunk belongs to. It consists of the upper 108 bits of the version of the row that the
/// value started from: the register, or else the key's newest row. Generations are therefore ordered like versions, and two nodes
/// that modify the same value use the same generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChunkGeneration(u128);

impl From<Version> for ChunkGeneration {
    fn from(version: Version) -> ChunkGeneration {
        ChunkGeneration((u128::from(version.hlc.0) << u64::BITS | u128::from(version.node)) & !INDEX_MASK)
    }
}

impl ChunkGeneration {
    /// The ID of the chunk that begins at byte `index` × [`CHUNK_BYTES`] of the string.
    ///
    /// # Panics
    /// If the chunk is beyond 4 GiB.
    pub fn chunk(self, index: usize) -> ElementId {
        assert!(index as u128 <= INDEX_MASK, "the length of a string is limited");
        self.lower_bound(index)
    }

    /// An ID that sorts after the chunks before `index`, and not after any other chunk of this or a later generation.
    fn lower_bound(self, index: usize) -> ElementId {
        let raw = self.0.saturating_add((index as u128).min(INDEX_MASK + 1));
        ElementId { kind: ElementKind::Chunk, raw }
    }
}

impl ElementId {
    /// The ID of a marker element, which says that the key was *rewritten*: its elements have replaced the
    /// register's value, so that value must be ignored. The marker is written when the whole value has been copied
    /// into chunks, and when a string is created as chunks. It is also written when the value has expired (along
    /// with any counter cells based on it), and a command then creates the key again by adding elements. Chunks
    /// of a generation that is newer than the marker belong to a later value, and are ignored.
    pub const REWRITTEN: ElementId = ElementId { kind: ElementKind::Chunk, raw: u128::MAX };

    /// Whether the element belongs to a string (a chunk or a HyperLogLog sketch) instead of a collection.
    pub(crate) fn is_string_element(self) -> bool {
        matches!(self.kind, ElementKind::Chunk | ElementKind::Sketch)
    }

    /// The index of the chunk with this ID in its string.
    pub fn chunk_index(self) -> usize {
        (self.raw & INDEX_MASK) as usize
    }

    fn chunk_generation(self) -> ChunkGeneration {
        ChunkGeneration(self.raw & !INDEX_MASK)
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

    /// Assembles the key's string from the version and value of the `register`, and the chunks or HyperLogLog sketches. Returns
    /// `None` if neither the register nor the elements hold a string.
    pub(crate) fn string(&self, register: Option<(Version, &[u8])>) -> Option<Vec<u8>> {
        if self.has_chunks() {
            return Some(ChunkedString::new(register, self).get(0..usize::MAX).into_owned());
        }
        let value = register.map(|(_, value)| value).filter(|_| !self.is_rewritten());
        HyperLogLog::merged_string(value, self)
    }

    /// The last chunk of the greatest generation that does not exceed that of `version`.
    fn last_chunk_up_to(&self, version: Version) -> Option<&Element> {
        let chunk_count = self.rank_of(ChunkGeneration::from(version).lower_bound(usize::MAX));
        self.nth(ElementKind::Chunk, chunk_count.checked_sub(1)?)
    }
}

/// A string that may be stored partly in chunks.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChunkedString<'a> {
    /// The register's value, unless the chunks have replaced it.
    value: Option<&'a [u8]>,
    chunks: Option<(&'a Elements, ChunkGeneration)>,
    length: usize,
}

impl<'a> From<&'a [u8]> for ChunkedString<'a> {
    fn from(value: &'a [u8]) -> ChunkedString<'a> {
        ChunkedString { value: Some(value), chunks: None, length: value.len() }
    }
}

impl<'a> ChunkedString<'a> {
    /// The string in `register` and `elements`. If the register's value is valid, it is overlaid with the chunks of its
    /// own generation. Otherwise the string consists of the greatest generation that is not newer than the marker.
    pub(crate) fn new(register: Option<(Version, &'a [u8])>, elements: &'a Elements) -> ChunkedString<'a> {
        let register = register.filter(|_| !elements.is_rewritten());
        let value = register.map(|(_, value)| value);
        let last_chunk = match register {
            Some((version, _)) => elements
                .last_chunk_up_to(version)
                .filter(|chunk| chunk.id.chunk_generation() == version.into()),
            None => {
                let unlimited = Version { hlc: Hlc(u64::MAX), node: u64::MAX };
                elements.last_chunk_up_to(elements.rewrite_version().unwrap_or(unlimited))
            }
        };
        let end = last_chunk.map_or(0, |chunk| chunk.id.chunk_index() * CHUNK_BYTES + chunk.value().len());
        let chunks = last_chunk.map(|chunk| (elements, chunk.id.chunk_generation()));
        ChunkedString { value, chunks, length: end.max(value.map_or(0, <[u8]>::len)) }
    }

    /// Length in bytes.
    pub fn len(&self) -> usize {
        self.length
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Whether the string depends on the register's value, because no edit has copied that value into chunks.
    pub fn is_in_register(&self) -> bool {
        self.value.is_some()
    }

    /// The generation of the string's chunks, if it has any.
    pub fn generation(&self) -> Option<ChunkGeneration> {
        self.chunks.map(|(_, generation)| generation)
    }

    /// Whether no byte of `range` is stored, so that all of them are zero. Takes logarithmic time.
    pub fn is_hole(&self, range: &Range<usize>) -> bool {
        range.start >= self.value.map_or(0, <[u8]>::len) && self.chunk_ranks(range).is_empty()
    }

    /// The bytes of `range`, clamped to the string's length. Takes time proportional to the length of the
    /// result.
    pub fn get(&self, range: Range<usize>) -> Cow<'a, [u8]> {
        let range = range.start.min(self.length)..range.end.min(self.length);
        let value = self.value.unwrap_or_default();
        let Some((elements, _)) = self.chunks else {
            return Cow::Borrowed(value.get(range).unwrap_or_default());
        };
        let mut bytes = vec![0; range.len()];
        copy_overlap(&mut bytes, range.start, 0, value);
        for chunk in elements.scan(ElementKind::Chunk, self.chunk_ranks(&range)) {
            copy_overlap(&mut bytes, range.start, chunk.id.chunk_index() * CHUNK_BYTES, chunk.value());
        }
        Cow::Owned(bytes)
    }

    /// The ranks of the stored chunks that overlap the bytes in `range`.
    fn chunk_ranks(&self, range: &Range<usize>) -> Range<usize> {
        let Some((elements, generation)) = self.chunks else { return 0..0 };
        let rank = |index| elements.rank_of(generation.lower_bound(index));
        let first = rank(range.start / CHUNK_BYTES);
        first..rank(range.end.div_ceil(CHUNK_BYTES)).max(first)
    }
}

/// `source` and `target` are two ranges of the same string, which begin at the offsets `source_start` and
/// `target_start`. Copies the overlapping bytes from `source` to `target`.
fn copy_overlap(target: &mut [u8], target_start: usize, source_start: usize, source: &[u8]) {
    let destination = target.get_mut(source_start.saturating_sub(target_start)..).unwrap_or_default();
    let source = source.get(target_start.saturating_sub(source_start)..).unwrap_or_default();
    destination.iter_mut().zip(source).for_each(|(destination, byte)| *destination = *byte);
}
