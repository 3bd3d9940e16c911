//! Moves the payload of a large `RESTORE` to a spill file while it arrives, so that it need not fit in memory.

use std::sync::Arc;

use bytes::BytesMut;
use gyre_commands::is_spillable_argument;
use gyre_protocol::{Args, OwnedArgs, Parser};
use gyre_storage::SpilledBlocks;

use crate::client::spilled_argument::Upload;
use crate::client::state::Session;
use crate::worker::Tick;

/// A shorter argument stays in memory.
const SPILLED_BYTES_MIN: usize = 1 << 20;
const BLOCK_BYTES: usize = 128 << 10;
/// The limit on a node's spilled arguments. Further ones stay in memory, within the memory budget.
const UPLOADS_MAX: usize = 32;

impl Session {
    /// Spills what has arrived of the incomplete argument at the end of `buffer`, if its command supports that.
    pub(super) fn spill_argument(&mut self, parser: &mut Parser, buffer: &mut BytesMut, tick: &Tick<'_>) {
        let Some(argument) = parser.incomplete_argument() else { return };
        let received = buffer.get(argument.start..argument.end.min(buffer.len())).unwrap_or_default();
        let permits = &self.connections.shared.upload_permits;
        if self.upload.is_none()
            && argument.len() >= SPILLED_BYTES_MIN
            && Arc::strong_count(permits) <= UPLOADS_MAX
            && is_spillable_argument(parser.args(buffer), received)
            && let Ok(blocks) = SpilledBlocks::create(tick.node.store.spill_space())
        {
            self.upload = Some(Box::new(Upload {
                blocks,
                bytes: 0,
                buffer_offset: Some(argument.start),
                _permit: Arc::clone(permits),
            }));
        }
        let Some(upload) = self.upload.as_mut().filter(|upload| upload.buffer_offset == Some(argument.start))
        else {
            return;
        };
        let blocks = received.as_chunks::<BLOCK_BYTES>().0.iter();
        let block_count = blocks.len();
        let spilled_count = blocks.take_while(|&block| upload.blocks.push(block).is_ok()).count();
        // If the disk is full, the rest of the argument stays in memory.
        upload.buffer_offset.take_if(|_| spilled_count < block_count);
        let spilled_bytes = spilled_count * BLOCK_BYTES;
        upload.bytes += spilled_bytes;
        if spilled_bytes > 0 {
            buffer.copy_within(argument.start + spilled_bytes.., argument.start);
            buffer.truncate(buffer.len() - spilled_bytes);
            parser.shorten_argument(spilled_bytes);
        }
        self.missing_bytes = self.missing_bytes.min(BLOCK_BYTES);
        self.entry.mark_active(tick.now.mono);
    }

    /// A copy of `args`, the request that is being dispatched, which includes its spilled argument.
    #[inline]
    pub(super) fn take_arguments(&mut self, args: Args<'_>) -> OwnedArgs {
        let mut arguments = args.to_owned();
        if let Some(upload) = self.upload.take() {
            arguments.spilled_prefix = Some(Arc::new(*upload));
        }
        arguments
    }
}
