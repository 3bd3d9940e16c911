//! The external sort with which the score index of a large sorted set is built.
//!
//! The rows arrive in the order of their IDs. Inserting them into the index in that order would rewrite one page for
//! each member. They are therefore sorted by score a part at a time, and *spilled* to the engine in small blocks, each
//! under the score of its first member. A scan of the blocks then yields all members nearly in order, so the
//! insertions touch only a few pages at a time. The order affects only the cost of the build, not its result.

use std::ops::Range;

use super::layout::{page_key, spill_key};
use crate::batch::Batch;
use crate::elements::{ElementId, ElementKind, put_element_row};
use crate::engine::{Advance, Engine, WriteBatch, delete_range, write_if_full};
use crate::error::StorageError;
use crate::family::Family;
use crate::version::Version;
use crate::wire::Reader;

const BLOCK_ROWS: usize = 16;

/// The key of a block has at most this many bytes of its first member's name.
const KEY_NAME_BYTES_MAX: usize = 256;

/// A live member of a sorted set. The ranges refer to the bytes of its buffer.
struct Member {
    score: [u8; 8],
    name: Range<usize>,
    row: Range<usize>,
}

/// Encoded element rows.
#[derive(Default)]
pub(super) struct RowBuffer {
    bytes: Vec<u8>,
    members: Vec<Member>,
}

impl RowBuffer {
    pub(super) fn push(&mut self, id: ElementId, version: Version, content: Option<&[u8]>) {
        let start = self.bytes.len();
        put_element_row(&mut self.bytes, id, version, content);
        let content = content.filter(|_| id.kind == ElementKind::SortedSet);
        if let Some((name, score)) = content.and_then(<[u8]>::split_last_chunk) {
            let (name_len, end) =
                (Reader::new(name).length_prefixed().map_or(0, <[u8]>::len), self.bytes.len());
            let name_end = end - score.len();
            self.members.push(Member { score: *score, name: name_end - name_len..name_end, row: start..end });
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.len() + size_of_val(self.members.as_slice())
    }

    pub(super) fn into_rows(self) -> Vec<u8> {
        self.bytes
    }

    /// Spills the members for the collection `id`. `first_id` distinguishes the parts of one build.
    pub(super) fn spill(
        &mut self,
        write: WriteBatch<'_>,
        id: u64,
        first_id: ElementId,
    ) -> Result<(), StorageError> {
        let bytes =
            |range: &Range<usize>| self.bytes.get(range.clone()).expect("a member lies in the buffer");
        self.members
            .sort_unstable_by(|a, b| a.score.cmp(&b.score).then_with(|| bytes(&a.name).cmp(bytes(&b.name))));
        let (mut batch, mut block) = (Batch::default(), Vec::new());
        for (members, number) in self.members.chunks(BLOCK_ROWS).zip(0u64..) {
            let first = members.first().expect("a chunk is not empty");
            let mut key = spill_key(id, &first.score);
            key.extend(bytes(&first.name).iter().take(KEY_NAME_BYTES_MAX));
            first_id.put(&mut key);
            key.extend_from_slice(&number.to_be_bytes());
            block.clear();
            members.iter().for_each(|member| block.extend_from_slice(bytes(&member.row)));
            batch.put(Family::Pages, &key, &block);
            write_if_full(&mut batch, write)?;
        }
        write(&mut batch)
    }
}

/// Appends about `bytes_max` of the spilled rows of the collection `id` to `rows`, starting at the block with the key
/// `start`. Returns the key at which to continue, or `None` at the end.
pub(super) fn read_spilled(
    engine: &dyn Engine,
    (id, start): (u64, &[u8]),
    bytes_max: usize,
    rows: &mut Vec<u8>,
) -> Result<Option<Vec<u8>>, StorageError> {
    let mut next = None;
    engine.walk_range(Family::Pages, start, Some(&spill_end(id)), &mut |key, block| {
        if rows.len() >= bytes_max {
            next = Some(key.to_vec());
            return Ok(Advance::Stop);
        }
        rows.extend_from_slice(block);
        Ok(Advance::Next)
    })?;
    Ok(next)
}

pub(super) fn delete_spilled(
    engine: &dyn Engine,
    write: WriteBatch<'_>,
    id: u64,
) -> Result<(), StorageError> {
    delete_range(engine, Family::Pages, write, spill_key(id, &[]), &spill_end(id)).map(drop)
}

fn spill_end(id: u64) -> Vec<u8> {
    page_key(id, 0)
}
