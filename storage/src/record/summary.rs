//! The encoding of summaries: `length varint | projection without elements | totals`.

use super::Record;
use crate::elements::Elements;
use crate::key::Projection;
use crate::wire::{Reader, put_length_prefixed};

impl Record {
    /// Encodes a *summary*: a record without the collection's elements, but with the same digest, newest
    /// version, type, expiry, element counts and size. Returns `None` if the key has a string that is not stored in
    /// chunks.
    pub fn encode_summary(&self) -> Option<Vec<u8>> {
        if self.has_string() && !self.has_chunks() {
            return None;
        }
        let (projection, mut out) = (self.clone().project(Projection::NO_ELEMENTS), Vec::new());
        put_length_prefixed(&mut out, projection.encoded());
        self.elements().unwrap_or(&Elements::default()).put_totals(&mut out);
        Some(out)
    }

    /// Decodes a summary, which must not be stored, merged or iterated. Returns `None` if `bytes` is
    /// malformed.
    pub fn decode_summary(bytes: &[u8]) -> Option<Record> {
        let mut reader = Reader::new(bytes);
        let projection = Record::decode(reader.length_prefixed().ok()?).ok()?;
        let elements =
            projection.elements().cloned().unwrap_or_default().with_totals(reader.take_remaining())?;
        Some(projection.with_elements(elements))
    }

    /// Whether this is a [summary](Record::encode_summary) that omits at least one live element.
    pub fn is_summary(&self) -> bool {
        self.elements().is_some_and(Elements::is_summary)
    }
}
