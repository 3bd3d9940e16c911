//! Replies that are sent in pieces. No other output may come between two pieces, not even a push message.

use super::Pipeline;

impl Pipeline {
    /// Whether the command with the number `sequence` may write its next piece: it is the oldest command, and all
    /// earlier output has been sent.
    pub fn accepts_piece(&self, sequence: u32) -> bool {
        sequence == self.head_sequence
            && self.out.is_empty()
            && (self.is_streaming || self.queued_output.is_empty())
    }

    /// Writes a piece of the oldest command's reply. After the last piece, the command must be completed with an
    /// empty reply.
    pub fn write_piece(&mut self, piece: &[u8], is_last: bool) {
        debug_assert!(self.accepts_piece(self.head_sequence));
        self.out.extend_from_slice(piece);
        if self.queued_output.is_empty() {
            // Other output is appended to the last buffer of the queue.
            self.queued_output.push_back(Default::default());
        }
        (self.is_streaming, self.is_coalescing) = (!is_last, false);
        self.reserve_for_output();
    }
}
