//! Encodes values as RDB. Except for streams, only the plain encodings are used, which store one element
//! after another. Every version of Redis can read these encodings, and converts small collections to its own
//! compact encodings (such as listpacks) on load.

use crate::{Value, stream};

/// The RDB version number in the files and payloads that this crate writes. Redis 5 writes the same number.
/// Redis rejects only RDB versions that are newer than its own, so Redis 5 and later accept this version.
pub(crate) const VERSION: u16 = 9;

/// Appends a number in RDB's length encoding, which takes 1, 2, 5 or 9 bytes.
pub(crate) fn put_length(out: &mut Vec<u8>, length: u64) {
    match (u8::try_from(length), u16::try_from(length), u32::try_from(length)) {
        (Ok(length @ 0..=0x3f), ..) => out.push(length),
        (_, Ok(length @ 0..=0x3fff), _) => out.extend_from_slice(&(length | 0x4000).to_be_bytes()),
        (.., Ok(length)) => {
            out.push(0x80);
            out.extend_from_slice(&length.to_be_bytes());
        }
        _ => {
            out.push(0x81);
            out.extend_from_slice(&length.to_be_bytes());
        }
    }
}

pub(crate) fn put_string(out: &mut Vec<u8>, string: &[u8]) {
    put_length(out, string.len() as u64);
    out.extend_from_slice(string);
}

/// Appends the RDB type code of `value`, followed by the encoded value.
pub(crate) fn put_value(out: &mut Vec<u8>, value: &Value) {
    put_header(out, value, item_count(value));
    put_items(out, value);
    if let Value::Stream(stream) = value {
        stream::put_metadata(out, stream, stream.entries.len(), stream.entries.first().map(|first| first.id));
    }
}

/// The number of *items* in `value`: the bytes of a string, the nodes of a stream, or else the elements.
pub(crate) fn item_count(value: &Value) -> usize {
    match value {
        Value::String(string) => string.len(),
        Value::List(elements) | Value::Set(elements) => elements.len(),
        Value::SortedSet(members) => members.len(),
        Value::Hash(fields) => fields.len(),
        Value::Stream(stream) => stream::split_into_nodes(&stream.entries).len(),
    }
}

/// Appends the type code of `value`, and `item_count`.
pub(crate) fn put_header(out: &mut Vec<u8>, value: &Value, item_count: usize) {
    out.push(match value {
        Value::String(_) => 0,
        Value::List(_) => 1,
        Value::Set(_) => 2,
        Value::Hash(_) => 4,
        Value::SortedSet(_) => 5,
        Value::Stream(_) => 19,
    });
    put_length(out, item_count as u64);
}

pub(crate) fn put_items(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::String(string) => out.extend_from_slice(string),
        Value::List(elements) | Value::Set(elements) => {
            elements.iter().for_each(|element| put_string(out, element));
        }
        Value::SortedSet(members) => {
            for (member, score) in members {
                put_string(out, member);
                out.extend_from_slice(&score.to_le_bytes());
            }
        }
        Value::Hash(fields) => {
            for (field, value) in fields {
                put_string(out, field);
                put_string(out, value);
            }
        }
        Value::Stream(stream) => stream::put_nodes(out, &stream.entries),
    }
}
