//! A decoder and encoder for RDB, the format of Redis's dump files and `DUMP` payloads.
//!
//! The decoder reads RDB version 6 and later, which covers the output of Redis 3.2 and later, and of Valkey.
//! Arrays, and values of modules other than JSON and Bloom filters, cannot be represented as
//! [`Value`]s. They are skipped and [reported](Unsupported). The encoder's output is readable by Redis 5 and
//! later. Output that contains a stream needs Redis 7.0 or later, because older formats cannot hold all of a
//! stream's metadata.
//!
//! No input can cause a panic or make a decoded value use more memory than the caller allows.

mod aof;
mod encode;
mod error;
mod field_expiry;
mod file;
mod lzf;
mod modules;
mod packed;
mod payload;
mod primitives;
mod recorder;
mod source;
mod stream;
#[cfg(test)]
mod tests;
mod value;

pub use aof::AofReader;
pub use error::{Error, Unsupported};
pub use field_expiry::{is_expiring_hash, map_field_expiries};
pub use file::{DumpEntry, FileItem, RdbReader, RdbWriter};
pub use modules::{BloomFilter, BloomLayer, BloomPart};
pub use payload::{
    PayloadWriter, dump, dump_libraries, is_restored_in_parts, restore, restore_in_parts, restore_libraries,
};
pub use recorder::LARGE_PAYLOAD_BYTES_MIN;
pub use stream::{ConsumerGroup, GroupItem, PendingEntry, StreamConsumer, StreamEntry, StreamValue};
pub use value::Dialect;

/// The value of a key.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    String(Vec<u8>),
    List(Vec<Vec<u8>>),
    Set(Vec<Vec<u8>>),
    /// Members with their scores, which are never NaN.
    SortedSet(Vec<(Vec<u8>, f64)>),
    /// Fields with their values.
    Hash(Vec<(Vec<u8>, Vec<u8>)>),
    Stream(StreamValue),
    /// A hash in which fields may have an expiry.
    ExpiringHash(Vec<ExpiringField>),
    /// The text of a JSON document.
    Json(Vec<u8>),
    Bloom(BloomFilter),
}

/// A hash field's name, value and expiry time in Unix milliseconds.
pub type ExpiringField = (Vec<u8>, Vec<u8>, Option<u64>);

/// A part of a collection that is not in memory as a whole. The variants are in the order of the encoding.
#[derive(Clone, Debug, PartialEq)]
pub enum Part {
    /// Some of the elements, or some of the entries of a stream.
    Elements(Value),
    /// A stream without its entries and groups.
    StreamMetadata(StreamValue),
    Group(GroupItem),
    /// A Bloom filter consists only of these parts.
    Bloom(BloomPart),
}

/// Receives parts of a collection while the rest is being decoded. Without one, a value is decoded whole.
type PartSink<'a> = Option<&'a mut dyn FnMut(Part)>;

impl Value {
    /// Replaces the expiry time of each hash field that has one.
    pub fn map_field_expiries(&mut self, map: impl Fn(u64) -> u64) {
        if let Value::ExpiringHash(fields) = self {
            fields.iter_mut().for_each(|(.., expiry_ms)| *expiry_ms = expiry_ms.map(&map));
        }
    }

    /// Whether this is an empty collection, which Redis does not allow as a key's value. Returns `false` for
    /// a stream, because Redis does allow empty streams.
    pub fn is_empty_collection(&self) -> bool {
        match self {
            Value::List(elements) | Value::Set(elements) => elements.is_empty(),
            Value::SortedSet(members) => members.is_empty(),
            Value::Hash(fields) => fields.is_empty(),
            Value::ExpiringHash(fields) => fields.is_empty(),
            Value::String(_) | Value::Stream(_) | Value::Json(_) | Value::Bloom(_) => false,
        }
    }
}
