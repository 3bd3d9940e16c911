//! The encoding of summaries: `length varint | projection without elements | totals`.

use super::Record;
use crate::elements::Elements;
use crate::key::Projection;
use crate::varint;

impl Record {
    /// Encodes a *summary*: a record without the collection's elements, but with the same digest, newest
    /// version, type, expiry, element counts and size. Returns `None` if the key has a string.
    pub fn encode_summary(&self) -> Option<Vec<u8>> {
        if self.has_string() {
            return None;
        }
        let (projection, mut out) = (self.clone().project(Projection::NO_ELEMENTS), Vec::new());
        varint::put(&mut out, projection.encoded().len() as u64);
        out.extend_from_slice(projection.encoded());
        self.elements().unwrap_or(&Elements::default()).put_totals(&mut out);
        Some(out)
    }

    /// Decodes a summary, which must not be stored, merged or iterated. Returns `None` if `bytes` is
    /// malformed.
    pub fn decode_summary(bytes: &[u8]) -> Option<Record> {
        let (length, bytes) = varint::take(bytes)?;
        let (projection, totals) = bytes.split_at_checked(usize::try_from(length).ok()?)?;
        let projection = Record::decode(projection).ok()?;
        let elements = projection.elements().cloned().unwrap_or_default().with_totals(totals)?;
        Some(projection.with_elements(elements))
    }

    /// Whether this is a [summary](Record::encode_summary) that omits at least one live element.
    pub fn is_summary(&self) -> bool {
        self.elements().is_some_and(Elements::is_summary)
    }
}
