//! Encodes values as RDB. Except for streams, only the plain encodings are used, which store one element
//! after another. Every version of Redis can read these encodings, and converts small collections to its own
//! compact encodings (such as listpacks) on load.

use crate::primitives::{put_length, put_string};
use crate::{Value, modules, stream};

/// The RDB version number in the files and payloads that this crate writes. Redis 5 writes the same number.
/// Redis rejects only RDB versions that are newer than its own, so Redis 5 and later accept this version.
pub(crate) const VERSION: u16 = 9;
/// Redis's type code for a hash with field expiry.
pub(crate) const EXPIRING_HASH: u8 = 24;
/// The time from which the expiry times of such a hash are counted.
pub(crate) const BASE_EXPIRY_MS: u64 = 0;

/// Appends the RDB type code of `value`, followed by the encoded value.
pub(crate) fn put_value(out: &mut Vec<u8>, value: &Value) {
    put_header(out, value, item_count(value));
    put_items(out, value);
    if let Value::Stream(stream) = value {
        stream::put_metadata_and_groups(out, stream);
    }
}

/// The number of *items* in `value`: the bytes of a string, the nodes of a stream, or else the elements.
pub(crate) fn item_count(value: &Value) -> usize {
    match value {
        Value::String(string) => string.len(),
        Value::List(elements) | Value::Set(elements) => elements.len(),
        Value::SortedSet(members) => members.len(),
        Value::Hash(fields) => fields.len(),
        Value::ExpiringHash(fields) => fields.len(),
        Value::Json(_) | Value::Bloom(_) => 1,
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
        Value::Json(_) | Value::Bloom(_) => modules::MODULE,
        Value::ExpiringHash(_) => EXPIRING_HASH,
    });
    match value {
        Value::Json(_) | Value::Bloom(_) => return,
        Value::ExpiringHash(_) => out.extend(BASE_EXPIRY_MS.to_le_bytes()),
        _ => {}
    }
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
        Value::ExpiringHash(fields) => {
            for (name, value, expiry_ms) in fields {
                put_length(out, expiry_ms.map_or(0, |ms| ms.saturating_add(1)));
                put_string(out, name);
                put_string(out, value);
            }
        }
        Value::Json(text) => modules::put_json(out, text),
        Value::Bloom(filter) => modules::put_bloom_filter(out, filter),
        Value::Stream(stream) => stream::put_nodes(out, &stream.entries),
    }
}
