//! The entries of the `pages` column family. Integers in keys are big-endian, and `id` is a collection's ID.
//!
//! ```text
//! directory   0 | id                      db u8 | key; empty once the collection has been dropped
//! garbage     1 | id | first page number  top pages of the previous checkpoint | top pages of the new one
//! checkpoint  2 | id | 0                  see `Checkpoint`
//! log         2 | id | 1 | sequence u128  the element rows of one commit
//! page        2 | id | 3 | page number
//! ```

use crate::elements::PageId;
use crate::error::StorageError;
use crate::varint;
use crate::wire::{Malformed, Reader};

pub(super) const DIRECTORY_TAG: u8 = 0;
pub(super) const GARBAGE_TAG: u8 = 1;
const COLLECTION_TAG: u8 = 2;

/// The position of an entry in a collection's log. The upper half is the number of the process's *run*, so that a
/// new process can append to the log without reading it.
pub(super) type Sequence = u128;

fn key(tag: u8, id: u64, suffix: &[&[u8]]) -> Vec<u8> {
    let mut key = Vec::with_capacity(32);
    key.push(tag);
    key.extend_from_slice(&id.to_be_bytes());
    suffix.iter().for_each(|part| key.extend_from_slice(part));
    key
}

pub(super) fn directory_key(id: u64) -> Vec<u8> {
    key(DIRECTORY_TAG, id, &[])
}

pub(super) fn garbage_key(id: u64, first_page_number: u64) -> Vec<u8> {
    key(GARBAGE_TAG, id, &[&first_page_number.to_be_bytes()])
}

/// The key of the checkpoint, which sorts before the collection's log and pages.
pub(super) fn checkpoint_key(id: u64) -> Vec<u8> {
    key(COLLECTION_TAG, id, &[&[0]])
}

pub(super) fn log_key(id: u64, sequence: Sequence) -> Vec<u8> {
    key(COLLECTION_TAG, id, &[&[1], &sequence.to_be_bytes()])
}

pub(super) fn sequence_of(log_key: &[u8]) -> Result<Sequence, StorageError> {
    log_key.last_chunk().map(|bytes| Sequence::from_be_bytes(*bytes)).ok_or_else(|| corrupt(Malformed))
}

pub(super) fn page_key(id: u64, page_number: u64) -> Vec<u8> {
    key(COLLECTION_TAG, id, &[&[3], &page_number.to_be_bytes()])
}

/// The number at `offset` in `key`.
pub(super) fn number_at(key: &[u8], offset: usize) -> Result<u64, StorageError> {
    let bytes = key.get(offset..).and_then(<[u8]>::first_chunk);
    bytes.map(|bytes| u64::from_be_bytes(*bytes)).ok_or_else(|| corrupt(Malformed))
}

pub(super) fn corrupt(_: Malformed) -> StorageError {
    StorageError::corrupt("malformed entry of a paged collection")
}

/// The bookkeeping of a checkpoint. On disk, the summary of the elements follows it.
#[derive(Clone, Debug)]
pub(super) struct Checkpoint {
    /// Whether the trees hold all rows that precede `log_start`. They do not while they are being built.
    pub(super) is_complete: bool,
    /// The first log entry that may be missing from the trees.
    pub(super) log_start: Sequence,
    /// The number of the next page to be written.
    pub(super) next_page_number: u64,
    /// The pages that the roots of the trees refer to.
    pub(super) top_pages: Vec<PageId>,
}

impl Checkpoint {
    /// The state of a collection for which no checkpoint has been written.
    pub(super) const NONE: Checkpoint =
        Checkpoint { is_complete: false, log_start: 0, next_page_number: 1, top_pages: Vec::new() };

    pub(super) fn encode(&self, summary: &[u8]) -> Vec<u8> {
        let mut out = vec![u8::from(self.is_complete)];
        out.extend_from_slice(&self.log_start.to_le_bytes());
        varint::put(&mut out, self.next_page_number);
        PageId::put_list(self.top_pages.iter().copied(), &mut out);
        out.extend_from_slice(summary);
        out
    }

    /// Returns the checkpoint and the summary.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Checkpoint, &[u8]), Malformed> {
        let reader = &mut Reader::new(bytes);
        let (is_complete, log_start) = (reader.bool()?, reader.u128()?);
        let next_page_number =
            Some(reader.varint()?).filter(|number| (1..1 << 62).contains(number)).ok_or(Malformed)?;
        let top_pages = PageId::read_list(reader, next_page_number)?;
        Ok((Checkpoint { is_complete, log_start, next_page_number, top_pages }, reader.take_remaining()))
    }
}
