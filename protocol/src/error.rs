//! Client protocol errors, with the same messages as Redis.

use thiserror::Error;

/// Why a request cannot be parsed. The rest of the input on that connection cannot be parsed either.
///
/// The caller should send `to_string` as an error reply, and then close the connection.
/// After [`ProtocolError::Http`], it should close the connection without a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ProtocolError {
    /// The count after `*` is invalid or exceeds [`crate::Limits::arguments_max`].
    #[error("ERR Protocol error: invalid multibulk length")]
    InvalidMultibulkLength,
    /// The length after `$` is invalid or exceeds [`crate::Limits::bulk_bytes_max`].
    #[error("ERR Protocol error: invalid bulk length")]
    InvalidBulkLength,
    /// An argument does not begin with `$`. If the byte found instead is a line break, the message shows it
    /// as a space.
    #[error("ERR Protocol error: expected '$', got '{}'", printable(*.got))]
    ExpectedDollar {
        /// The byte found instead.
        got: u8,
    },
    /// The line that starts with `*` is longer than [`crate::Limits::inline_bytes_max`].
    #[error("ERR Protocol error: too big mbulk count string")]
    MultibulkCountTooLong,
    /// A line that starts with `$` is longer than [`crate::Limits::inline_bytes_max`].
    #[error("ERR Protocol error: too big bulk count string")]
    BulkCountTooLong,
    /// An inline command is longer than [`crate::Limits::inline_bytes_max`].
    #[error("ERR Protocol error: too big inline request")]
    InlineTooLong,
    /// A quoted string in an inline command is not closed, or its closing quote is followed by something
    /// other than whitespace.
    #[error("ERR Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
    /// The request has more arguments than an unauthenticated client may send.
    #[error("ERR Protocol error: unauthenticated multibulk length")]
    UnauthenticatedMultibulkLength,
    /// An argument is longer than an unauthenticated client may send.
    #[error("ERR Protocol error: unauthenticated bulk length")]
    UnauthenticatedBulkLength,
    /// The whole request exceeds [`crate::Limits::request_bytes_max`]. Redis has no such message: at its
    /// `client-query-buffer-limit`, it closes the connection without a reply.
    #[error("ERR Protocol error: too big request")]
    RequestTooBig,
    /// The input is HTTP, possibly a cross-protocol attack from a web page. It gets no reply.
    #[error("received an HTTP request on a RESP port")]
    Http,
}

/// `byte` as a character. A line break becomes a space, so that the error reply stays on one line.
fn printable(byte: u8) -> char {
    if matches!(byte, b'\r' | b'\n') { ' ' } else { char::from(byte) }
}
