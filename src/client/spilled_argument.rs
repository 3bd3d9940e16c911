//! The start of a request's argument that is kept in a spill file.

use std::io::{self, Cursor, Read};
use std::sync::Arc;

use gyre_protocol::SpilledPrefix;
use gyre_storage::SpilledBlocks;

/// The part of an argument that a session has spilled.
#[derive(Debug)]
pub(super) struct Upload {
    pub(super) blocks: SpilledBlocks,
    pub(super) bytes: usize,
    /// Where the rest of the argument starts in the read buffer; `None` after a failed write.
    pub(super) buffer_offset: Option<usize>,
    pub(super) _permit: Arc<()>,
}

impl SpilledPrefix for Upload {
    fn bytes(&self) -> usize {
        self.bytes
    }

    fn open(&self) -> Box<dyn Read> {
        Box::new(BlockReader { block: Cursor::default(), rest: self.blocks.clone() })
    }
}

struct BlockReader {
    block: Cursor<Vec<u8>>,
    rest: SpilledBlocks,
}

impl Read for BlockReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.block.position() == self.block.get_ref().len() as u64
            && let Some(block) = self.rest.next()
        {
            self.block = Cursor::new(block.map_err(io::Error::other)?);
        }
        self.block.read(buffer)
    }
}
