//! Splits a batch into *fragments*, and reassembles it. Most batches have only one.
//!
//! A fragment fits into one frame of the peer protocol, so no later message overtakes it. The chunks of a bulk write
//! come first, and the encoded writes last. On both sides, the chunks stay in spill files.
//!
//! ```text
//! fragment  attempt varint | index u32 | boundary u8 | payload
//! payload   0 | bytes       or       1 | length of the bytes u32 | the bytes as an LZ4 block
//! ```

use std::collections::VecDeque;

use bytes::Bytes;
use gyre_storage::{BulkRows, SpillSpace, SpilledBlocks, StorageError, varint};

use super::batch::decode_batch;
use crate::frame::MESSAGE_BYTES_MAX;
use crate::transaction::TransactionPart;
use crate::wire::{Malformed, Reader};

/// The limit on the bytes of a fragment, before compression.
pub(super) const FRAGMENT_BYTES_MAX: usize = 192 << 10;

/// What ends with a fragment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Boundary {
    #[default]
    Nothing,
    Chunk,
    /// The last chunk of a key.
    Key,
    Batch,
}

/// A piece of a batch, which is sent in one [`Message::Ship`](crate::message::Message::Ship).
#[derive(Debug)]
pub struct Fragment {
    /// Identifies one attempt to send the batch, among those of the sending process.
    pub(crate) attempt: u64,
    pub(crate) index: u32,
    pub(super) boundary: Boundary,
    pub(super) bytes: Bytes,
}

impl Fragment {
    pub(super) fn encode(&self, compresses: bool) -> Vec<u8> {
        let mut out = Vec::new();
        varint::put(&mut out, self.attempt);
        out.extend(self.index.to_le_bytes());
        out.extend([self.boundary as u8, u8::from(compresses)]);
        if compresses {
            out.extend(lz4_flex::block::compress_prepend_size(&self.bytes));
        } else {
            out.extend_from_slice(&self.bytes);
        }
        out
    }

    /// Decodes and decompresses a fragment.
    ///
    /// # Errors
    /// [`Malformed`], also if it would expand beyond the size of a fragment.
    pub fn decode(bytes: &[u8]) -> Result<Fragment, Malformed> {
        let mut reader = Reader::new(bytes);
        let (attempt, index) = (reader.varint()?, reader.u32()?);
        let boundaries = [Boundary::Nothing, Boundary::Chunk, Boundary::Key, Boundary::Batch];
        let boundary = *boundaries.get(usize::from(reader.u8()?)).ok_or(Malformed)?;
        let bytes = if reader.bool()? {
            let length = Some(reader.u32()? as usize)
                .filter(|length| *length <= FRAGMENT_BYTES_MAX)
                .ok_or(Malformed)?;
            lz4_flex::block::decompress(reader.take_remaining(), length).map_err(|_| Malformed)?
        } else {
            reader.take_remaining().to_vec()
        };
        Ok(Fragment { attempt, index, boundary, bytes: bytes.into() })
    }

    /// Whether the batch has no other fragment.
    pub fn is_whole_batch(&self) -> bool {
        self.index == 0 && self.boundary == Boundary::Batch
    }
}

/// Spilled blocks of a batch, with the boundary between two of them and the one after the last.
#[derive(Clone, Debug)]
pub(super) struct Section {
    pub(super) blocks: SpilledBlocks,
    pub(super) separator: Boundary,
    pub(super) end: Boundary,
}

/// The fragments of a batch that have yet to be sent.
#[derive(Debug, Default)]
pub(super) struct Fragmenter {
    pub(super) attempt: u64,
    next_index: u32,
    /// The rest of the current block, and the boundary after it.
    block: (Bytes, Boundary),
    sections: VecDeque<Section>,
    writes: Bytes,
}

impl Fragmenter {
    /// Starts with `sections`, none of which may be empty. If `writes` is empty, the last section holds the writes.
    pub(super) fn new(attempt: u64, sections: &[Section], writes: Bytes) -> Fragmenter {
        Fragmenter { attempt, sections: sections.iter().cloned().collect(), writes, ..Fragmenter::default() }
    }

    pub(super) fn is_done(&self) -> bool {
        self.block.0.is_empty() && self.block.1 == Boundary::Batch
    }

    pub(super) fn next_fragment(&mut self) -> Result<Fragment, StorageError> {
        assert!(!self.is_done(), "a fragment remains");
        if self.block.0.is_empty() {
            self.block = self.next_block()?;
        }
        let (rest, end) = &mut self.block;
        let bytes = rest.split_to(rest.len().min(FRAGMENT_BYTES_MAX));
        let (index, boundary) = (self.next_index, if rest.is_empty() { *end } else { Boundary::Nothing });
        self.next_index += 1;
        Ok(Fragment { attempt: self.attempt, index, boundary, bytes })
    }

    fn next_block(&mut self) -> Result<(Bytes, Boundary), StorageError> {
        let Some(section) = self.sections.front_mut() else {
            return Ok((std::mem::take(&mut self.writes), Boundary::Batch));
        };
        let (block, separator) = (section.blocks.next().expect("no section is empty")?, section.separator);
        let finished = self.sections.pop_front_if(|section| section.blocks.block_count() == 0);
        Ok((block.into(), finished.map_or(separator, |section| section.end)))
    }
}

/// Why a batch cannot be reassembled.
#[derive(Debug, thiserror::Error)]
pub enum ReassemblyError {
    #[error("the batch is malformed")]
    Malformed,
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The fragments of a batch that have arrived.
#[derive(Debug, Default)]
pub struct Reassembly {
    pub(crate) next_index: u32,
    block: Vec<u8>,
    /// The chunks of the current key.
    chunks: Option<SpilledBlocks>,
    earlier_keys: Vec<SpilledBlocks>,
}

impl Reassembly {
    /// Adds the next fragment. After the last one, returns the writes of the batch, each with at least one part.
    ///
    /// # Errors
    /// If the batch is malformed, or if a chunk cannot be spilled.
    pub fn push(
        &mut self,
        fragment: &Fragment,
        space: &SpillSpace,
    ) -> Result<Option<Vec<Vec<TransactionPart>>>, ReassemblyError> {
        let is_valid =
            fragment.index == self.next_index && self.block.len() + fragment.bytes.len() <= MESSAGE_BYTES_MAX;
        self.next_index =
            self.next_index.checked_add(1).filter(|_| is_valid).ok_or(ReassemblyError::Malformed)?;
        self.block.extend_from_slice(&fragment.bytes);
        match fragment.boundary {
            Boundary::Nothing => {}
            Boundary::Batch => {
                let writes = decode_batch(&self.block, std::mem::take(&mut self.earlier_keys));
                return writes.map(Some).map_err(|Malformed| ReassemblyError::Malformed);
            }
            _ if !BulkRows::is_valid_chunk(&self.block) => return Err(ReassemblyError::Malformed),
            Boundary::Chunk | Boundary::Key => {
                let mut chunks = self.chunks.take().map_or_else(|| SpilledBlocks::create(space), Ok)?;
                chunks.push(&std::mem::take(&mut self.block))?;
                self.earlier_keys.extend((fragment.boundary == Boundary::Key).then(|| chunks.take_all()));
                self.chunks = Some(chunks);
            }
        }
        Ok(None)
    }
}
