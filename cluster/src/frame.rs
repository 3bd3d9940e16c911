//! Message framing on peer connections.
//!
//! ```text
//! payload length: u32 | kind: u8 | flags: u8 | sender's hybrid logical clock: u64 | payload
//! ```
//! All integers are little-endian. A message of up to [`FRAME_BYTES_MAX`] bytes is a single frame, and is
//! decoded in the read buffer without being copied. A larger message is split into chunks. Each chunk is a
//! frame with the flag `FLAG_CHUNK`. The payload of a chunk begins with
//!
//! ```text
//! stream ID: u32 | [total message bytes: u64, in the first chunk only]
//! ```
//! The stream ID identifies the message to which the chunk belongs. Chunks of several messages may interleave
//! with each other and with single-frame messages, so that a 512 MB value causes no head-of-line blocking. A
//! chunked message is *open* from its first chunk until its last. The receiver limits the number of open
//! messages, and the sum of the sizes that their first chunks announce. The largest open message is not
//! counted in that sum, so that one message may be larger than the limit on the sum. The sender obeys the
//! same limits ([`FrameWriter::can_begin`]), so only a faulty or hostile peer exceeds them.
//!
//! `kind` is the type of the [message](crate::message). This module does not interpret it.

use std::borrow::Cow;

use gyre_storage::Hlc;

/// Size of a frame header.
pub const FRAME_HEADER_BYTES: usize = 14;
/// Maximum payload size of one frame. Larger messages are split into chunks.
pub const FRAME_BYTES_MAX: usize = 256 * 1024;
/// Maximum size of one message. No client request is larger.
pub const MESSAGE_BYTES_MAX: usize = u32::MAX as usize;
/// Maximum number of open chunked messages in each direction of a link.
pub const OPEN_MESSAGES_MAX: usize = 4;
/// Maximum total size of the open chunked messages, excluding the largest, in each direction of a link.
pub const OPEN_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Once `1 / PREALLOCATE_DIVISOR` of a chunked message has arrived, a buffer of its full size is allocated.
/// This is done early because growing the buffer when most of the message has arrived would briefly hold two
/// copies of that data.
const PREALLOCATE_DIVISOR: usize = 8;

/// Marks a frame as a chunk of a larger message.
const FLAG_CHUNK: u8 = 1;
/// Marks the first chunk of a message.
const FLAG_FIRST: u8 = 2;
/// Marks the last chunk of a message.
const FLAG_LAST: u8 = 4;
/// Combined size of the two fields that begin a first chunk: the stream ID and the total message size.
const FIRST_CHUNK_HEADER_BYTES: usize = 12;

/// The limits for one direction of a link. Both ends must use the same values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameLimits {
    /// Maximum size of one message.
    pub message_bytes_max: usize,
    /// Maximum number of open chunked messages.
    pub open_messages_max: usize,
    /// Maximum total size of the open chunked messages, excluding the largest.
    pub open_bytes_max: usize,
}

impl FrameLimits {
    /// Whether a message of `total_bytes` bytes may be opened. `open_sizes` are the sizes of the messages
    /// that are already open.
    fn can_open(&self, open_sizes: impl Iterator<Item = usize> + Clone, total_bytes: usize) -> bool {
        let largest = open_sizes.clone().max().unwrap_or(0).max(total_bytes);
        let total_open_bytes = open_sizes.clone().sum::<usize>() + total_bytes;
        open_sizes.count() < self.open_messages_max && total_open_bytes - largest <= self.open_bytes_max
    }
}

impl Default for FrameLimits {
    fn default() -> FrameLimits {
        FrameLimits {
            message_bytes_max: MESSAGE_BYTES_MAX,
            open_messages_max: OPEN_MESSAGES_MAX,
            open_bytes_max: OPEN_BYTES_MAX,
        }
    }
}

/// A framing violation. The caller must close the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// A frame exceeds [`FRAME_BYTES_MAX`].
    #[error("a frame of {bytes} bytes exceeds the limit of {FRAME_BYTES_MAX} bytes")]
    FrameTooLong {
        /// The payload's announced length.
        bytes: usize,
    },
    /// A message exceeds the link's size limit.
    #[error("a message of {bytes} bytes exceeds the limit of {allowed} bytes")]
    MessageTooLong {
        bytes: u64,
        /// The limit, in bytes.
        allowed: usize,
    },
    /// The open chunked messages exceed the link's limit on their number or total size.
    #[error("the peer's unfinished chunked messages exceed the limit on their number or size")]
    OpenLimitExceeded,
    /// Invalid flags or an invalid chunk.
    #[error("malformed frame: {reason}")]
    Malformed {
        /// A description of the violation.
        reason: &'static str,
    },
}

/// Writes frames to an output buffer, and tracks the open chunked messages.
#[derive(Debug, Default)]
pub struct FrameWriter {
    limits: FrameLimits,
    last_stream_id: u32,
    /// The sizes of the open chunked messages.
    open_sizes: Vec<usize>,
}

/// An outgoing chunked message, written by repeated calls to [`FrameWriter::write_chunk`]. Its payload is
/// `head` followed by `body`. The buffer that holds `body` may be shared with messages on other links.
#[derive(Debug)]
pub struct ChunkedMessage<B> {
    kind: u8,
    stream_id: u32,
    head: Vec<u8>,
    body: B,
    written_bytes: usize,
}

impl<B: AsRef<[u8]>> ChunkedMessage<B> {
    /// The message size, in bytes.
    pub fn total_bytes(&self) -> usize {
        self.head.len() + self.body.as_ref().len()
    }

    /// The number of bytes not yet written.
    pub fn remaining_bytes(&self) -> usize {
        self.total_bytes() - self.written_bytes
    }

    /// The `head` that was passed to [`FrameWriter::begin`].
    pub fn head(&self) -> &[u8] {
        &self.head
    }
}

impl FrameWriter {
    /// Creates a writer for a link with `limits`.
    pub fn new(limits: FrameLimits) -> FrameWriter {
        FrameWriter { limits, ..FrameWriter::default() }
    }

    /// Appends a single-frame message whose payload is the concatenation of `parts`. The payload must be
    /// small enough not to [need chunks](FrameWriter::needs_chunks).
    pub fn write_message(kind: u8, hlc: Hlc, parts: &[&[u8]], outbox: &mut Vec<u8>) {
        let total_bytes: usize = parts.iter().map(|part| part.len()).sum();
        debug_assert!(
            !FrameWriter::needs_chunks(total_bytes),
            "a message larger than one frame must be chunked"
        );
        outbox.reserve(FRAME_HEADER_BYTES + total_bytes);
        write_header(total_bytes, kind, 0, hlc, outbox);
        parts.iter().for_each(|part| outbox.extend_from_slice(part));
    }

    /// Whether a message of `total_bytes` bytes needs chunks.
    pub const fn needs_chunks(total_bytes: usize) -> bool {
        total_bytes > FRAME_BYTES_MAX
    }

    /// Whether a message of `total_bytes` bytes is within the link's size limit.
    pub fn is_within_limit(&self, total_bytes: usize) -> bool {
        total_bytes <= self.limits.message_bytes_max
    }

    /// Whether a chunked message of `total_bytes` bytes may [begin](FrameWriter::begin) now. If not, retry
    /// after another message has finished.
    pub fn can_begin(&self, total_bytes: usize) -> bool {
        self.limits.can_open(self.open_sizes.iter().copied(), total_bytes)
    }

    /// Opens a chunked message whose payload is `head` followed by `body`. Its chunks may be interleaved with
    /// other frames.
    pub fn begin<B: AsRef<[u8]>>(&mut self, kind: u8, head: Vec<u8>, body: B) -> ChunkedMessage<B> {
        self.last_stream_id = self.last_stream_id.wrapping_add(1);
        let message = ChunkedMessage { kind, stream_id: self.last_stream_id, head, body, written_bytes: 0 };
        self.open_sizes.push(message.total_bytes());
        message
    }

    /// Appends the next chunk of `message`. Returns whether it was the last.
    pub fn write_chunk<B: AsRef<[u8]>>(
        &mut self,
        message: &mut ChunkedMessage<B>,
        hlc: Hlc,
        outbox: &mut Vec<u8>,
    ) -> bool {
        let total_bytes = message.total_bytes();
        let chunk_bytes = write_chunk_header(
            message.kind,
            hlc,
            message.stream_id,
            message.written_bytes,
            total_bytes,
            outbox,
        );
        let (start, end) = (message.written_bytes, message.written_bytes + chunk_bytes);
        let head_len = message.head.len();
        outbox.extend_from_slice(message.head.get(start..end.min(head_len)).unwrap_or_default());
        let body = message.body.as_ref().get(start.saturating_sub(head_len)..end.saturating_sub(head_len));
        outbox.extend_from_slice(body.unwrap_or_default());
        message.written_bytes = end;
        let is_last = end == total_bytes;
        if is_last && let Some(index) = self.open_sizes.iter().position(|size| *size == total_bytes) {
            self.open_sizes.swap_remove(index);
        }
        is_last
    }
}

/// Appends a frame header.
fn write_header(payload_bytes: usize, kind: u8, flags: u8, hlc: Hlc, outbox: &mut Vec<u8>) {
    // The conversion cannot fail, because a payload has at most `FRAME_BYTES_MAX` bytes.
    let length = u32::try_from(payload_bytes).unwrap_or(u32::MAX);
    outbox.extend_from_slice(&length.to_le_bytes());
    outbox.extend_from_slice(&[kind, flags]);
    outbox.extend_from_slice(&hlc.0.to_le_bytes());
}

/// Appends the header of the chunk at `offset` in a message of `total_bytes` bytes. Returns the number of
/// message bytes that the chunk carries.
fn write_chunk_header(
    kind: u8,
    hlc: Hlc,
    stream_id: u32,
    offset: usize,
    total_bytes: usize,
    outbox: &mut Vec<u8>,
) -> usize {
    let chunk_bytes = (total_bytes - offset).min(FRAME_BYTES_MAX - FIRST_CHUNK_HEADER_BYTES);
    let first_flag = if offset == 0 { FLAG_FIRST } else { 0 };
    let last_flag = if offset + chunk_bytes == total_bytes { FLAG_LAST } else { 0 };
    let header_bytes = if offset == 0 { FIRST_CHUNK_HEADER_BYTES } else { 4 };
    outbox.reserve(FRAME_HEADER_BYTES + header_bytes + chunk_bytes);
    write_header(header_bytes + chunk_bytes, kind, FLAG_CHUNK | first_flag | last_flag, hlc, outbox);
    outbox.extend_from_slice(&stream_id.to_le_bytes());
    if offset == 0 {
        outbox.extend_from_slice(&(total_bytes as u64).to_le_bytes());
    }
    chunk_bytes
}

/// A received message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IncomingMessage<'a> {
    pub kind: u8,
    /// The sender's hybrid logical clock when the frame was written. For a chunked message, the value is
    /// taken from the last chunk.
    pub hlc: Hlc,
    /// The payload: a slice of the read buffer, or the reassembled chunks of a large message.
    pub payload: Cow<'a, [u8]>,
}

/// The result of [`Reassembler::next`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reassembled<'a> {
    /// Number of input bytes consumed. It can be positive even if `message` is `None`, because chunks are
    /// consumed as they arrive.
    pub consumed_bytes: usize,
    /// The message, or `None` if the input ends before a message is complete.
    pub message: Option<IncomingMessage<'a>>,
    /// How many bytes of input, counted from `consumed_bytes`, are needed before decoding can continue. This
    /// is at most [`FRAME_HEADER_BYTES`] + [`FRAME_BYTES_MAX`], and is zero if `message` is `Some`.
    pub needed_bytes: usize,
}

/// Decodes messages from a read buffer. A single-frame message borrows from that buffer, whereas the chunks
/// of a larger message are copied into a separate buffer.
#[derive(Debug, Default)]
pub struct Reassembler {
    limits: FrameLimits,
    open: Vec<OpenMessage>,
}

#[derive(Debug)]
struct OpenMessage {
    stream_id: u32,
    kind: u8,
    total_bytes: usize,
    bytes: Vec<u8>,
}

impl Reassembler {
    /// Creates a reassembler for a link with `limits`.
    pub fn new(limits: FrameLimits) -> Reassembler {
        Reassembler { limits, open: Vec::new() }
    }

    /// Decodes the next message in `input`, which must start after the bytes that the previous call consumed.
    ///
    /// # Errors
    /// [`FrameError`] on invalid input. The link is then unusable.
    pub fn next<'a>(&mut self, input: &'a [u8]) -> Result<Reassembled<'a>, FrameError> {
        let mut consumed_bytes = 0;
        loop {
            let rest = input.get(consumed_bytes..).unwrap_or_default();
            let frame = match Frame::read(rest)? {
                Ok(frame) => frame,
                Err(needed_bytes) => return Ok(Reassembled { consumed_bytes, message: None, needed_bytes }),
            };
            consumed_bytes += FRAME_HEADER_BYTES + frame.payload.len();
            if let Some(message) = self.handle_frame(&frame)? {
                return Ok(Reassembled { consumed_bytes, message: Some(message), needed_bytes: 0 });
            }
        }
    }

    /// The partial payloads of the open chunked messages.
    pub fn partial_payloads(&self) -> impl Iterator<Item = &[u8]> {
        self.open.iter().map(|open| open.bytes.as_slice())
    }

    fn handle_frame<'a>(&mut self, frame: &Frame<'a>) -> Result<Option<IncomingMessage<'a>>, FrameError> {
        match frame.flags {
            0 => {
                let payload = Cow::Borrowed(frame.payload);
                Ok(Some(IncomingMessage { kind: frame.kind, hlc: frame.hlc, payload }))
            }
            flags if flags & FLAG_CHUNK != 0 && flags & !(FLAG_CHUNK | FLAG_FIRST | FLAG_LAST) == 0 => {
                self.handle_chunk(frame)
            }
            _ => Err(FrameError::Malformed { reason: "unknown flags" }),
        }
    }

    fn handle_chunk<'a>(&mut self, frame: &Frame<'a>) -> Result<Option<IncomingMessage<'a>>, FrameError> {
        const TOO_SHORT: FrameError = FrameError::Malformed { reason: "a chunk shorter than its header" };
        let (stream_id, rest) = frame.payload.split_first_chunk().ok_or(TOO_SHORT)?;
        let stream_id = u32::from_le_bytes(*stream_id);
        let open_index = self.open.iter().position(|open| open.stream_id == stream_id);
        let (index, bytes) = match (frame.flags & FLAG_FIRST != 0, open_index) {
            (true, None) => {
                let (total_bytes, bytes) = rest.split_first_chunk().ok_or(TOO_SHORT)?;
                self.open(stream_id, frame.kind, u64::from_le_bytes(*total_bytes))?;
                (self.open.len() - 1, bytes)
            }
            (false, Some(index)) => (index, rest),
            _ => return Err(FrameError::Malformed { reason: "a chunk out of order" }),
        };
        let Some(open) = self.open.get_mut(index) else { return Ok(None) };
        open.extend(frame.kind, bytes)?;
        if frame.flags & FLAG_LAST == 0 {
            return Ok(None);
        }
        let message = self.open.swap_remove(index);
        if message.bytes.len() != message.total_bytes {
            return Err(FrameError::Malformed { reason: "a message shorter than announced" });
        }
        Ok(Some(IncomingMessage { kind: message.kind, hlc: frame.hlc, payload: Cow::Owned(message.bytes) }))
    }

    /// Opens a chunked message whose first chunk has announced a size of `total_bytes`.
    fn open(&mut self, stream_id: u32, kind: u8, total_bytes: u64) -> Result<(), FrameError> {
        let allowed = self.limits.message_bytes_max;
        let total_bytes = usize::try_from(total_bytes)
            .ok()
            .filter(|&total_bytes| total_bytes <= allowed)
            .ok_or(FrameError::MessageTooLong { bytes: total_bytes, allowed })?;
        if !self.limits.can_open(self.open.iter().map(|open| open.total_bytes), total_bytes) {
            return Err(FrameError::OpenLimitExceeded);
        }
        self.open.push(OpenMessage { stream_id, kind, total_bytes, bytes: Vec::new() });
        Ok(())
    }
}

impl OpenMessage {
    /// Appends a chunk's bytes. The allocation is proportional to the bytes received, not to the announced
    /// size.
    fn extend(&mut self, kind: u8, bytes: &[u8]) -> Result<(), FrameError> {
        let length = self.bytes.len() + bytes.len();
        if kind != self.kind || bytes.is_empty() || length > self.total_bytes {
            return Err(FrameError::Malformed { reason: "a chunk that does not match its message" });
        }
        if length > self.bytes.capacity() {
            let should_preallocate = self.total_bytes / PREALLOCATE_DIVISOR <= length;
            let capacity =
                if should_preallocate { self.total_bytes } else { length.max(self.bytes.len() * 2) };
            self.bytes.reserve_exact(capacity - self.bytes.len());
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }
}

/// A complete frame in the read buffer.
struct Frame<'a> {
    kind: u8,
    flags: u8,
    hlc: Hlc,
    payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Parses the frame at the start of `input`. If the frame is incomplete, returns `Ok(Err(size))`, where
    /// `size` is the length that `input` must reach before parsing can get further.
    fn read(input: &'a [u8]) -> Result<Result<Frame<'a>, usize>, FrameError> {
        let Some((header, rest)) = input.split_first_chunk::<FRAME_HEADER_BYTES>() else {
            return Ok(Err(FRAME_HEADER_BYTES));
        };
        let [l0, l1, l2, l3, kind, flags, clock @ ..] = *header;
        let length = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(FrameError::FrameTooLong { bytes: length });
        }
        let Some(payload) = rest.get(..length) else { return Ok(Err(FRAME_HEADER_BYTES + length)) };
        Ok(Ok(Frame { kind, flags, hlc: Hlc(u64::from_le_bytes(clock)), payload }))
    }
}

#[cfg(test)]
mod tests;
