//! The encoding of elements in the pages and logs of [paged collections](crate::paged).

use super::element::ScoredMember;
use super::patch::take_content;
use super::sequence::Codec;
use super::small_bytes::SmallBytes;
use super::{Element, ElementId, ElementKind};
use crate::varint;
use crate::version::Version;
use crate::wire::{Malformed, Reader, put_version};

/// Appends the row of an element: `ID (kind u8, u128 BE) | version | length varint | content`. The length is 0 for
/// a tombstone, and otherwise the length of the content plus 1.
pub(crate) fn put_element_row(out: &mut Vec<u8>, id: ElementId, version: Version, content: Option<&[u8]>) {
    id.put(out);
    put_version(out, version);
    varint::put(out, content.map_or(0, |content| content.len() as u64 + 1));
    out.extend_from_slice(content.unwrap_or_default());
}

/// The ID, version and content of an element's row. A tombstone has no content.
type ElementRow<'a> = (ElementId, Version, Option<&'a [u8]>);

/// Reads the output of [`put_element_row`].
pub(crate) fn read_element_row<'a>(reader: &mut Reader<'a>) -> Result<ElementRow<'a>, Malformed> {
    let (id, version) = (ElementId::decode(reader)?, reader.version()?);
    let (content, remaining) = take_content(id, reader.take_remaining()).ok_or(Malformed)?;
    *reader = Reader::new(remaining);
    Ok((id, version, content))
}

impl Codec for ElementId {
    fn encode(&self, out: &mut Vec<u8>) {
        self.put(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<ElementId, Malformed> {
        let kind = ElementKind::from_code(reader.u8()?).ok_or(Malformed)?;
        Ok(ElementId { kind, raw: u128::from_be_bytes(reader.array()?) })
    }
}

impl Codec for Element {
    fn encode(&self, out: &mut Vec<u8>) {
        put_element_row(out, self.id, self.version, Some(&self.content));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Element, Malformed> {
        let (id, version, content) = read_element_row(reader)?;
        Ok(Element { id, version, content: SmallBytes::from(content.ok_or(Malformed)?) })
    }

    fn heap_bytes(&self) -> usize {
        self.content.heap_bytes()
    }
}

impl Codec for (ElementId, Version) {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        put_version(out, self.1);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<(ElementId, Version), Malformed> {
        Ok((ElementId::decode(reader)?, reader.version()?))
    }
}

impl Codec for ScoredMember {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<ScoredMember, Malformed> {
        Element::decode(reader).map(ScoredMember)
    }

    fn heap_bytes(&self) -> usize {
        self.0.heap_bytes()
    }
}
