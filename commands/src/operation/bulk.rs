//! Writes that change too many elements for one row. Only a transaction can make them.

use std::fmt;
use std::ops::Range;

use gyre_storage::{
    BulkChange, CHUNK_BYTES, ChunkGeneration, Element, ElementId, ElementKind, ElementScan, LIST_MIDDLE,
    Patch, UnixMillis, Version,
};

use super::{NewRow, RmwReply, row_from_patch};
use crate::error::CommandError;

/// A long string is computed in parts of this size.
const STRING_PART_BYTES: usize = 64 * CHUNK_BYTES;

/// A *bulk write* of one key.
pub struct BulkWrite {
    pub change: BulkChange,
    /// The rows to write first, with ascending versions. The elements get the version of the last one.
    pub leading_rows: Vec<NewRow>,
    elements: Box<dyn Iterator<Item = Element> + Send>,
}

impl fmt::Debug for BulkWrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BulkWrite").field("change", &self.change).finish_non_exhaustive()
    }
}

impl BulkWrite {
    /// Overwrites a key with `elements`, which must be in ID order unless they form a list.
    pub(crate) fn replace(
        elements: impl Iterator<Item = Element> + Send + 'static,
        expiry: Option<UnixMillis>,
    ) -> BulkWrite {
        let mut patch = Patch::default();
        patch.set_expiry(expiry);
        BulkWrite {
            change: BulkChange::Replace,
            leading_rows: vec![NewRow::tombstone(), row_from_patch(patch)],
            elements: Box::new(elements),
        }
    }

    /// Overwrites a key with a string of `len` bytes, which is stored in chunks. `compute` returns the bytes in a range
    /// of the string. It runs on a disk thread, and may read pages.
    pub(crate) fn replace_with_string(
        len: usize,
        expiry: Option<UnixMillis>,
        compute: impl Fn(Range<usize>) -> Vec<u8> + Send + 'static,
    ) -> BulkWrite {
        // A missing chunk reads as zeros, but the last chunk determines the length.
        let is_needed = move |(chunk, index): &(&[u8], usize)| {
            (index + 1) * CHUNK_BYTES >= len || chunk.iter().any(|byte| *byte != 0)
        };
        let chunks = (0..len).step_by(STRING_PART_BYTES).flat_map(move |start| {
            let part = compute(start..len.min(start + STRING_PART_BYTES));
            let chunks = part.chunks(CHUNK_BYTES).zip(start / CHUNK_BYTES..).filter(is_needed);
            Vec::from_iter(chunks.map(|(chunk, index)| {
                Element::new(ChunkGeneration::default().chunk(index), Version::ZERO, b"", chunk)
            }))
        });
        let mut marker = Patch::default();
        marker.put(ElementId::REWRITTEN, b"", b"");
        let mut write = BulkWrite::replace(chunks, expiry);
        write.leading_rows.push(row_from_patch(marker));
        write
    }

    /// Updates or removes `elements`, which must be in ID order.
    pub(crate) fn modify(change: BulkChange, elements: ElementScan) -> BulkWrite {
        let mut patch = Patch::default();
        patch.delete(ElementId::UNUSED);
        BulkWrite { change, leading_rows: vec![row_from_patch(patch)], elements: Box::new(elements) }
    }

    /// The elements to write or remove, in ID order. New list elements count as pushed by `actor`. `version` is that of
    /// the last leading row, and determines the generation of a string's chunks.
    pub fn into_elements(self, actor: u64, version: Version) -> impl Iterator<Item = Element> {
        self.elements.zip(LIST_MIDDLE..).map(move |(mut element, position)| {
            match (self.change, element.id.kind) {
                (BulkChange::Replace, ElementKind::List) => {
                    element.id.raw = u128::from(position) << 64 | u128::from(actor);
                }
                (BulkChange::Replace, ElementKind::Chunk) => {
                    element.id = ChunkGeneration::from(version).chunk(element.id.chunk_index());
                }
                _ => {}
            }
            element.without_counter()
        })
    }
}

impl RmwReply {
    /// Whether the last commands of an [`Rmw::Collection`](super::Rmw::Collection) have not run, because the first of
    /// them [is too large](CommandError::NeedsOffload). Neither has an RMW that was chained to them. An RMW
    /// that [returns the old value](super::Rmw::returns_old_value) has the same reply if that value is too long.
    pub fn needs_offload(&self) -> bool {
        matches!(self, RmwReply::Replies(results) if matches!(results.last(), Some(Err(CommandError::NeedsOffload))))
    }
}
