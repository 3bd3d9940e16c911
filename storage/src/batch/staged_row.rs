//! The rows of a batch, in the form in which they are written to the engine.

use crate::cache::WriteLease;
use crate::encode::{assemble_row, decode_row_key, decode_row_value};
use crate::key::KeyRef;
use crate::row::Row;

/// An encoded row of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StagedRow<'a> {
    /// Hash of the row's key.
    pub(crate) hash: u64,
    /// The cache state recorded by [`RowCache::begin`](crate::cache::RowCache::begin).
    pub(crate) lease: WriteLease,
    /// The encoded row key.
    pub(crate) key: &'a [u8],
    /// The encoded row value.
    pub(crate) value: &'a [u8],
}

/// A decoded row of a batch.
pub(crate) struct ParsedRow<'a> {
    /// Only the top 32 bits of the key's ring position are set.
    pub(crate) row: Row<'a>,
    /// Whether the value is a long string, which is stored in separate parts instead of in the row.
    pub(crate) is_in_parts: bool,
}

impl<'a> StagedRow<'a> {
    /// Decodes the row. The result is always `Some`, because the bytes come from the batch's own encoder.
    #[inline]
    pub(crate) fn parse(&self) -> Option<ParsedRow<'a>> {
        let (decoded_key, value) = (decode_row_key(self.key).ok()?, decode_row_value(self.value).ok()?);
        let key = KeyRef::at_position(decoded_key.db, decoded_key.key, u64::from(decoded_key.prefix) << 32);
        Some(ParsedRow {
            row: assemble_row(key, &decoded_key, &value),
            is_in_parts: value.long_string_len > 0,
        })
    }
}
