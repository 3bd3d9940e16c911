//! The read buffer of a connection, and its share of the node's memory budget.

use bytes::BytesMut;
use gyre_cluster::time::MonoMicros;
use gyre_protocol::{BudgetExhausted, Writer};

use super::Session;
use crate::client::footprint::{OUT_OF_MEMORY, resize};

/// What a read asks for at least.
const READ_BYTES_MIN: usize = 4 << 10;
/// What a connection's read buffer starts with.
const READ_BYTES_START: usize = 16 << 10;
/// An empty read buffer larger than this is given back.
const IDLE_BUFFER_BYTES_MAX: usize = 256 << 10;
/// Once this part of a long request has arrived there is room made for all of it: to move it later would hold it twice.
const PREALLOCATE_DIVISOR: usize = 8;
/// A connection holds this much input without drawing on the budget.
const UNCOUNTED_INPUT_BYTES: usize = 1 << 20;

impl Session {
    /// Makes room in the read buffer for what the request at hand still needs, and gives an oversized one back.
    ///
    /// # Errors
    /// The budget has too little left. The connection must not be read from.
    pub(in crate::client) fn reserve_input(&mut self) -> Result<(), BudgetExhausted> {
        let (needed_free_bytes, counted) = (self.needed_free_bytes(), self.counted_input_bytes());
        resize(&mut self.input_memory, counted)?;
        let buffer = &mut self.buffer;
        if buffer.is_empty() && buffer.capacity() > IDLE_BUFFER_BYTES_MAX {
            *buffer = BytesMut::new();
        }
        if buffer.capacity() == 0 {
            buffer.reserve(READ_BYTES_START.max(needed_free_bytes));
        } else if buffer.capacity() - buffer.len() < needed_free_bytes {
            buffer.reserve(needed_free_bytes);
        }
        Ok(())
    }

    /// Returns the memory of requests that have begun to the budget.
    pub(super) fn release_input(&mut self, now: MonoMicros) {
        if self.input_memory.bytes() > 0 {
            // A client that is still sending a long request is not idle.
            self.entry.mark_active(now);
            self.input_memory.shrink(self.input_memory.bytes().saturating_sub(self.counted_input_bytes()));
        }
    }

    /// Drops all input, because the budget has no room for more. The connection closes after an error reply.
    pub(in crate::client) fn reject_input(&mut self) {
        self.ended = true;
        (self.buffer, self.needed_bytes) = (BytesMut::new(), 0);
        let resp = self.settings.resp;
        self.pipeline.write_immediate(|out| Writer::new(out, resp).error(OUT_OF_MEMORY));
    }

    /// Whether its requests or replies draw on the budget.
    pub(in crate::client) fn holds_memory(&self) -> bool {
        self.input_memory.bytes() > 0 || self.pipeline.holds_memory()
    }

    /// The free space that the next read needs.
    fn needed_free_bytes(&self) -> usize {
        // An announced length alone must not take memory: before much has arrived there is room for as much again.
        let received = self.buffer.len();
        if self.needed_bytes / PREALLOCATE_DIVISOR <= received { self.needed_bytes } else { received }
            .max(READ_BYTES_MIN)
    }

    fn counted_input_bytes(&self) -> usize {
        let waiting = self.long_request.as_ref().map_or(0, |request| request.len());
        let queued = self.settings.multi.map_or(0, |multi| multi.bytes);
        (self.buffer.len() + self.needed_free_bytes() + waiting + queued)
            .saturating_sub(UNCOUNTED_INPUT_BYTES)
    }
}
