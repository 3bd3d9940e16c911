//! The encoded form of a record that contains collection elements:
//!
//! ```text
//! marker u8 = 64 | omitted kinds u16 | head length u32 | head (a record without elements) | elements
//! element = ID (kind u8, u128 BE) | version (hlc u64, node u64) | length varint | content
//! ```
//!
//! An element's `length` is 0 for a tombstone, and otherwise the length of the content plus 1.
//!
//! A record can be partial, because a read can request a subset of a key's elements. The field
//! `omitted kinds` is a bit mask with one bit per [`ElementKind`]. A bit is set if the key has elements of
//! that kind that the record leaves out.

use std::ops::ControlFlow;

use super::{ELEMENTS_MARKER, Record};
use crate::elements::{Elements, put_element_row, read_element_row};
use crate::version::Hlc;
use crate::wire::Reader;

pub(super) fn encode_elements(head: &[u8], elements: &Elements) -> Vec<u8> {
    let mut out = vec![ELEMENTS_MARKER];
    out.extend(elements.omitted_kinds().to_le_bytes());
    out.extend_from_slice(&u32::try_from(head.len()).unwrap_or(u32::MAX).to_le_bytes());
    out.extend_from_slice(head);
    let _ = elements.for_each_row_since(Hlc::ZERO, |id, version, content| {
        put_element_row(&mut out, id, version, content);
        ControlFlow::Continue(())
    });
    out
}

/// Returns `None` if `bytes` is malformed.
pub(super) fn decode_elements(bytes: &[u8]) -> Option<Record> {
    let ([_, omitted_kinds @ ..], rest) = bytes.split_first_chunk::<3>()?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let (head, rows) = rest.split_at_checked(usize::try_from(u32::from_le_bytes(*length)).ok()?)?;
    if head.first() == Some(&ELEMENTS_MARKER) {
        return None;
    }
    let (record, mut elements) = (Record::decode(head).ok()?, Elements::default());
    elements.add_omitted_kinds(u16::from_le_bytes(*omitted_kinds));
    // Bulk-load mode defers building the index that orders a sorted set by score. Most records from peers are
    // only merged and never need that index, so `end_bulk_load` is deliberately not called. The index is
    // built on first use instead.
    elements.begin_bulk_load();
    let reader = &mut Reader::new(rows);
    while !reader.is_empty() {
        let (id, version, content) = read_element_row(reader).ok()?;
        elements.put(id, version, content);
    }
    (!elements.is_empty()).then(|| record.with_elements(elements))
}
