//! An incremental, zero-copy request parser for RESP arrays of bulk strings and for inline commands.
//!
//! ```text
//! request = "*" count CRLF { "$" length CRLF bytes CRLF }      array of bulk strings
//!         | line LF                                            inline command
//! ```
//!
//! The parser resumes where it stopped, so a request that arrives in many pieces is scanned only once. It
//! examines only the counts and lengths of an array, and leaves the arguments in the read buffer. As in
//! Redis, the CRLF after an argument is skipped without validation.
//!
//! The result depends only on the bytes, never on how they were split into reads.

use crate::error::ProtocolError;
use crate::http::is_http_line;
use crate::inline;
use crate::request::{Args, Span};

/// Between requests, the parser keeps capacity for at most this many [`Span`]s (argument positions). If a
/// request needed more, the excess is freed.
const RETAINED_SPANS_MAX: usize = 1024;

/// Between requests, the parser keeps at most this many bytes of capacity in the buffer that holds the
/// arguments of an inline command.
const RETAINED_INLINE_BYTES_MAX: usize = 4096;

/// Size limits for one request. A request is rejected as soon as it announces a size above a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of an argument (Redis: `proto-max-bulk-len`).
    pub bulk_bytes_max: usize,
    /// Maximum number of arguments, including the command name.
    pub arguments_max: usize,
    /// Maximum size of an inline command, and of a `*count` or `$length` line.
    pub inline_bytes_max: usize,
    /// Maximum size of a whole request (Redis: `client-query-buffer-limit`). At most `u32::MAX`.
    pub request_bytes_max: usize,
    /// Whether these limits are for a client that has yet to authenticate. If so, exceeding `bulk_bytes_max`
    /// or `arguments_max` is reported as [`ProtocolError::UnauthenticatedBulkLength`] or
    /// [`ProtocolError::UnauthenticatedMultibulkLength`].
    pub unauthenticated: bool,
}

impl Limits {
    /// The limits for a client that has authenticated or does not need to.
    pub const DEFAULT: Self = Self {
        bulk_bytes_max: 512 << 20,
        arguments_max: i32::MAX as usize,
        inline_bytes_max: 64 << 10,
        request_bytes_max: 1 << 30,
        unauthenticated: false,
    };

    /// The limits for a client that must authenticate and has not done so yet.
    pub const UNAUTHENTICATED: Self =
        Self { bulk_bytes_max: 16 << 10, arguments_max: 10, unauthenticated: true, ..Self::DEFAULT };
}

impl Default for Limits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// What [`Parser::parse`] found at the start of the buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Parsed {
    /// A complete request of `consumed` bytes. [`Parser::args`] returns its arguments until [`Parser::parse`]
    /// is called again.
    Request {
        /// Bytes to drop from the front of the buffer, once the arguments are no longer needed.
        consumed: usize,
    },
    /// An empty request (`*0` or a blank line) of `consumed` bytes, which gets no reply.
    Empty {
        /// Bytes to drop from the front of the buffer.
        consumed: usize,
    },
    /// The request is incomplete. Append more input to the buffer, and call [`Parser::parse`] again.
    Incomplete {
        /// A lower bound on the number of missing bytes: the size of the rest of the current argument if its
        /// length is known, and otherwise 1.
        missing_bytes: usize,
    },
}

/// The parser's position within a request. `searched_up_to` is the offset in the buffer up to which the
/// parser has already looked for the end of the current line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Before the first byte.
    Start,
    /// In the `*count` line.
    Count { searched_up_to: usize },
    /// In an inline command.
    Inline { searched_up_to: usize },
    /// In an argument's `$length` line.
    Length { searched_up_to: usize },
    /// In an argument of `length` bytes.
    Bulk { length: usize },
}

/// A resumable request parser. Each connection has its own.
#[derive(Debug)]
pub struct Parser {
    stage: Stage,
    /// The offset in the read buffer of the next line or argument.
    offset: usize,
    /// The number of arguments still to come.
    remaining_arguments: usize,
    /// The byte ranges of the arguments parsed so far: within `inline_command` for an inline command, and
    /// otherwise within the read buffer.
    spans: Vec<Span>,
    /// The arguments of an inline command, with their quotes removed and their escapes decoded. Empty if the
    /// request is a RESP array.
    inline_command: Vec<u8>,
    is_inline: bool,
}

impl Default for Parser {
    fn default() -> Self {
        Self::new()
    }
}

impl Parser {
    /// Creates a parser for a new connection.
    pub const fn new() -> Self {
        Self {
            stage: Stage::Start,
            offset: 0,
            remaining_arguments: 0,
            spans: Vec::new(),
            inline_command: Vec::new(),
            is_inline: false,
        }
    }

    /// Parses the request at the start of `buffer`.
    ///
    /// Until the request is complete, each call must pass the bytes of the previous call, followed by any new
    /// input. After [`Parsed::Request`] or [`Parsed::Empty`], the caller drops the consumed bytes.
    ///
    /// # Errors
    /// After a [`ProtocolError`] the rest of the stream is unparsable, and the caller must close the
    /// connection.
    #[inline]
    pub fn parse(&mut self, buffer: &[u8], limits: &Limits) -> Result<Parsed, ProtocolError> {
        match self.stage {
            Stage::Start => match buffer.first() {
                Some(b'*') => self.parse_array(buffer, 0, limits),
                Some(_) => self.parse_inline(buffer, 0, limits),
                None => Ok(Parsed::Incomplete { missing_bytes: 1 }),
            },
            Stage::Count { searched_up_to } => self.parse_array(buffer, searched_up_to, limits),
            Stage::Inline { searched_up_to } => self.parse_inline(buffer, searched_up_to, limits),
            Stage::Length { .. } | Stage::Bulk { .. } => self.parse_arguments(buffer, limits),
        }
    }

    /// The arguments of the request that [`Parser::parse`] has just completed in `buffer`.
    #[inline]
    pub fn args<'a>(&'a self, buffer: &'a [u8]) -> Args<'a> {
        Args::new(if self.is_inline { &self.inline_command } else { buffer }, &self.spans)
    }

    /// The range that the argument which is arriving will have in the buffer, once its length is known.
    /// [`Parser::args`] then returns the arguments before it.
    #[inline]
    pub fn incomplete_argument(&self) -> Option<std::ops::Range<usize>> {
        if let Stage::Bulk { length } = self.stage { Some(self.offset..self.offset + length) } else { None }
    }

    /// Records that the caller has removed `bytes` bytes of the incomplete argument from the buffer.
    ///
    /// # Panics
    /// If there is no such argument, or if it is shorter.
    pub fn shorten_argument(&mut self, bytes: usize) {
        let length = self.incomplete_argument().and_then(|argument| argument.len().checked_sub(bytes));
        self.stage = Stage::Bulk { length: length.expect("the bytes belong to an incomplete argument") };
    }

    /// The heap memory that the parser's buffers use, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.spans.capacity() * size_of::<Span>() + self.inline_command.capacity()
    }

    /// Reads the `*count` line, and then the arguments.
    #[inline]
    fn parse_array(
        &mut self,
        buffer: &[u8],
        searched_up_to: usize,
        limits: &Limits,
    ) -> Result<Parsed, ProtocolError> {
        let (count, next_offset) = match parse_number_line(buffer, 0, searched_up_to, limits.inline_bytes_max)
        {
            NumberLine::Number { value, next_offset } => (value, next_offset),
            NumberLine::Invalid => return Err(ProtocolError::InvalidMultibulkLength),
            NumberLine::TooLong => return Err(ProtocolError::MultibulkCountTooLong),
            NumberLine::Incomplete { searched_up_to } => {
                self.stage = Stage::Count { searched_up_to };
                return Ok(Parsed::Incomplete { missing_bytes: 1 });
            }
        };
        self.reset();
        let count = match usize::try_from(count) {
            // As in Redis, a count of zero or a negative count is an empty request.
            Ok(0) | Err(_) => return Ok(Parsed::Empty { consumed: next_offset }),
            Ok(count) => count,
        };
        if count > limits.arguments_max {
            return Err(if limits.unauthenticated && count <= Limits::DEFAULT.arguments_max {
                ProtocolError::UnauthenticatedMultibulkLength
            } else {
                ProtocolError::InvalidMultibulkLength
            });
        }
        self.remaining_arguments = count;
        self.offset = next_offset;
        self.stage = Stage::Length { searched_up_to: next_offset };
        self.parse_arguments(buffer, limits)
    }

    /// Reads the arguments that are still to come.
    fn parse_arguments(&mut self, buffer: &[u8], limits: &Limits) -> Result<Parsed, ProtocolError> {
        if matches!(self.stage, Stage::Length { .. }) && self.parse_short_arguments(buffer, limits) {
            let consumed = self.offset;
            self.stage = Stage::Start;
            return Ok(Parsed::Request { consumed });
        }
        loop {
            let length = match self.stage {
                Stage::Bulk { length } => length,
                Stage::Length { searched_up_to } => {
                    match self.parse_length_line(buffer, searched_up_to, limits)? {
                        Some(length) => length,
                        None => return Ok(Parsed::Incomplete { missing_bytes: 1 }),
                    }
                }
                Stage::Start | Stage::Count { .. } | Stage::Inline { .. } => {
                    return Ok(Parsed::Incomplete { missing_bytes: 1 });
                }
            };
            let end = self.offset.saturating_add(length);
            let next_offset = end.saturating_add(2);
            if buffer.len() < next_offset {
                self.stage = Stage::Bulk { length };
                return Ok(Parsed::Incomplete { missing_bytes: next_offset - buffer.len() });
            }
            let (Ok(start), Ok(end)) = (u32::try_from(self.offset), u32::try_from(end)) else {
                return Err(ProtocolError::RequestTooBig);
            };
            self.spans.push(Span { start, end });
            self.remaining_arguments -= 1;
            if self.remaining_arguments == 0 {
                self.stage = Stage::Start;
                return Ok(Parsed::Request { consumed: next_offset });
            }
            self.offset = next_offset;
            self.stage = Stage::Length { searched_up_to: next_offset };
        }
    }

    /// The fast path: parses arguments of at most 999 bytes that are completely in the buffer. Returns
    /// whether the request is now complete. All other cases are left to [`Parser::parse_arguments`].
    #[inline]
    fn parse_short_arguments(&mut self, buffer: &[u8], limits: &Limits) -> bool {
        let end_max = buffer.len().min(limits.request_bytes_max);
        let (mut offset, mut remaining_arguments) = (self.offset, self.remaining_arguments);
        while remaining_arguments > 0 {
            let Some((length, length_line_bytes)) = buffer.get(offset..).and_then(parse_short_length_line)
            else {
                break;
            };
            let start = offset + length_line_bytes;
            let (end, next_offset) = (start + length, start + length + 2);
            if next_offset > end_max || length > limits.bulk_bytes_max {
                break;
            }
            let (Ok(start), Ok(end)) = (u32::try_from(start), u32::try_from(end)) else { break };
            self.spans.push(Span { start, end });
            offset = next_offset;
            remaining_arguments -= 1;
        }
        (self.offset, self.remaining_arguments) = (offset, remaining_arguments);
        self.stage = Stage::Length { searched_up_to: offset };
        remaining_arguments == 0
    }

    /// Reads a `$length` line. Returns `None` if the line is not complete yet.
    #[inline]
    fn parse_length_line(
        &mut self,
        buffer: &[u8],
        searched_up_to: usize,
        limits: &Limits,
    ) -> Result<Option<usize>, ProtocolError> {
        match buffer.get(self.offset) {
            Some(b'$') => {}
            Some(got) => return Err(ProtocolError::ExpectedDollar { got: *got }),
            None => return Ok(None),
        }
        let (length, next_offset) =
            match parse_number_line(buffer, self.offset, searched_up_to, limits.inline_bytes_max) {
                NumberLine::Number { value, next_offset } => (value, next_offset),
                NumberLine::Invalid => return Err(ProtocolError::InvalidBulkLength),
                NumberLine::TooLong => return Err(ProtocolError::BulkCountTooLong),
                NumberLine::Incomplete { searched_up_to } => {
                    self.stage = Stage::Length { searched_up_to };
                    return Ok(None);
                }
            };
        let length = usize::try_from(length).map_err(|_| ProtocolError::InvalidBulkLength)?;
        if length > limits.bulk_bytes_max {
            return Err(if limits.unauthenticated && length <= Limits::DEFAULT.bulk_bytes_max {
                ProtocolError::UnauthenticatedBulkLength
            } else {
                ProtocolError::InvalidBulkLength
            });
        }
        if next_offset.saturating_add(length) > limits.request_bytes_max.min(u32::MAX as usize) {
            return Err(ProtocolError::RequestTooBig);
        }
        self.offset = next_offset;
        Ok(Some(length))
    }

    /// Reads an inline command whose first `searched_up_to` bytes contain no line feed.
    fn parse_inline(
        &mut self,
        buffer: &[u8],
        searched_up_to: usize,
        limits: &Limits,
    ) -> Result<Parsed, ProtocolError> {
        let line_feed_offset =
            buffer.get(searched_up_to..).and_then(|unsearched| memchr::memchr(b'\n', unsearched));
        let length = line_feed_offset.map_or(buffer.len(), |offset| searched_up_to + offset);
        if length > limits.inline_bytes_max {
            return Err(ProtocolError::InlineTooLong);
        }
        if line_feed_offset.is_none() {
            self.stage = Stage::Inline { searched_up_to: length };
            return Ok(Parsed::Incomplete { missing_bytes: 1 });
        }
        let line = buffer.get(..length).unwrap_or_default();
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        self.reset();
        self.is_inline = true;
        inline::split(line, &mut self.inline_command, &mut self.spans)
            .ok_or(ProtocolError::UnbalancedQuotes)?;
        if is_http_line(Args::new(&self.inline_command, &self.spans)) {
            return Err(ProtocolError::Http);
        }
        let consumed = length + 1;
        Ok(if self.spans.is_empty() { Parsed::Empty { consumed } } else { Parsed::Request { consumed } })
    }

    /// Clears the state of the previous request, and shrinks the parser's buffers to at most the sizes that
    /// are kept between requests.
    #[inline]
    fn reset(&mut self) {
        self.stage = Stage::Start;
        self.offset = 0;
        self.remaining_arguments = 0;
        self.spans.clear();
        if self.is_inline {
            self.is_inline = false;
            self.inline_command.clear();
            self.inline_command.shrink_to(RETAINED_INLINE_BYTES_MAX);
        }
        if self.spans.capacity() > RETAINED_SPANS_MAX {
            self.spans.shrink_to(RETAINED_SPANS_MAX);
        }
    }
}

/// The result of parsing a line that consists of a type byte and a number.
enum NumberLine {
    /// The number, and the offset at which the next line begins.
    Number {
        value: i64,
        next_offset: usize,
    },
    /// The line is not complete yet. It contains no carriage return before offset `searched_up_to`.
    Incomplete {
        searched_up_to: usize,
    },
    Invalid,
    TooLong,
}

/// Parses the `*count` or `$length` line at offset `start`. Earlier calls have already looked for the end of
/// the line up to offset `searched_up_to`.
#[inline]
fn parse_number_line(buffer: &[u8], start: usize, searched_up_to: usize, bytes_max: usize) -> NumberLine {
    let Some(text) = buffer.get(start..) else {
        return NumberLine::Incomplete { searched_up_to };
    };
    // Nearly every count has one digit.
    match text {
        [_, digit @ b'0'..=b'9', b'\r', _, ..] => {
            NumberLine::Number { value: i64::from(digit & 0x0f), next_offset: start + 4 }
        }
        _ => parse_number_line_slow_path(buffer, start, searched_up_to, bytes_max),
    }
}

/// Parses a `$` line with one to three digits. Returns the announced length and the size of the line.
#[inline]
fn parse_short_length_line(text: &[u8]) -> Option<(usize, usize)> {
    let digit = |byte: u8| usize::from(byte & 0x0f);
    match *text {
        [b'$', a @ b'0'..=b'9', b'\r', _, ..] => Some((digit(a), 4)),
        [b'$', a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', _, ..] => Some((digit(a) * 10 + digit(b), 5)),
        [b'$', a @ b'1'..=b'9', b @ b'0'..=b'9', c @ b'0'..=b'9', b'\r', _, ..] => {
            Some((digit(a) * 100 + digit(b) * 10 + digit(c), 6))
        }
        _ => None,
    }
}

/// The general case of [`parse_number_line`]: the number has several digits, or the line is incomplete or
/// invalid.
#[cold]
fn parse_number_line_slow_path(
    buffer: &[u8],
    start: usize,
    searched_up_to: usize,
    bytes_max: usize,
) -> NumberLine {
    let search_start = searched_up_to.max(start);
    let carriage_return_offset =
        buffer.get(search_start..).and_then(|unsearched| memchr::memchr(b'\r', unsearched));
    let end = carriage_return_offset.map_or(buffer.len(), |offset| search_start + offset);
    if end - start.min(end) > bytes_max {
        return NumberLine::TooLong;
    }
    // The byte after the carriage return belongs to the line, whether or not it is a line feed.
    if carriage_return_offset.is_none() || end + 1 >= buffer.len() {
        return NumberLine::Incomplete { searched_up_to: end };
    }
    match buffer.get(start + 1..end).and_then(parse_i64) {
        Some(value) => NumberLine::Number { value, next_offset: end + 2 },
        None => NumberLine::Invalid,
    }
}

/// Parses an integer in canonical form, like Redis's `string2ll`. Returns `None` if the text has a `+` sign,
/// leading zeros or spaces, or if the number does not fit in an `i64`.
pub fn parse_i64(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    match digits {
        [b'0'] if digits.len() == text.len() => return Some(0),
        [b'1'..=b'9', ..] => {}
        _ => return None,
    }
    let is_negative = digits.len() != text.len();
    digits.iter().try_fold(0_i64, |value, digit| {
        let digit = i64::from(digit.wrapping_sub(b'0'));
        if !(0..=9).contains(&digit) {
            return None;
        }
        let value = value.checked_mul(10)?;
        if is_negative { value.checked_sub(digit) } else { value.checked_add(digit) }
    })
}

#[cfg(test)]
mod tests;
