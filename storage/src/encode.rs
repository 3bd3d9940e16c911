//! The on-disk encoding of rows as key-value pairs of the storage engine. In the layouts below, `BE` means
//! big-endian, and square brackets enclose optional fields.
//!
//! ```text
//! row key    prefix u32 BE | db u8 | key length varint | key | cell kind u8
//!            | [actor u64 BE, or element ID (u8, u128 BE)] | !hlc u64 BE | !node u64 BE
//! row value  kind and flags u8 | [expiry ms u64 BE] | payload
//! part key   prefix | db | key length | key | 5 | index u32 BE | !hlc u64 BE | !node u64 BE
//!            (its value is encoded like a row value)
//! expiry key expiry ms u64 BE | row key                                                   (value empty)
//! ```
//!
//! The prefix is the top 32 bits of the key's ring position, so the rows of a slot are contiguous. The bits
//! of the version are inverted (`!hlc`, `!node`), so that the newest row of a cell sorts first. The register
//! sorts after all other cells of its key. So if a key's first row is a register row, the key has no other
//! cells, and a single seek is enough to read it.
//!
//! A string longer than [`PART_BYTES`] is split into *parts*, which are stored as separate entries after all
//! rows of its key. This limits memory use, because the storage engine holds several copies of a value in
//! memory during a memtable flush or a compaction. The string's register row then stores only the string's
//! length. The parts have the same version as that row. They are written before the row and removed after it,
//! so the row never exists without its parts (see [`crate::superseded`]).
//!
//! Varints are LEB128 in shortest form. The top two bits of a row value's first byte are reserved for a
//! format number, which is currently 0.

use crate::elements::{ElementId, ElementKind};
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::row::{Body, Cell, Row, StringEncoding};
use crate::siblings::SiblingSet;
use crate::varint;
use crate::version::{Hlc, UnixMillis, Version};

// The `KIND_*` constants are the values of the cell kind field in a row key.
pub(crate) const KIND_SIBLINGS: u8 = 0;
pub(crate) const KIND_COUNTER: u8 = 1;
pub(crate) const KIND_ELEMENT: u8 = 2;
pub(crate) const KIND_REGISTER: u8 = 3;
const KIND_PART: u8 = 5;
/// This kind never appears on disk, because a patch is stored as one row per element. See [`Cell::Patch`].
const KIND_PATCH: u8 = 6;

// The `BODY_*` constants are the values of the kind field in a row value.
const BODY_TOMBSTONE: u8 = 1;
const BODY_VALUE: u8 = 2;
const BODY_COUNTER: u8 = 3;
const BODY_SIBLINGS: u8 = 4;
const BODY_IN_PARTS: u8 = 5;
/// For a string with a [`StringEncoding`], the kind is this number plus the encoding's code. That code is at
/// least 1, so the sum never equals `BODY_IN_PARTS`.
const BODY_WITH_ENCODING: u8 = 5;
const BODY_MASK: u8 = 0x0f;
const FLAG_EXPIRY: u8 = 0x10;

/// The length in bytes of the version at the end of a row key.
pub(crate) const VERSION_BYTES: usize = 16;
/// The length in bytes of the prefix (the top bits of the ring position) at the start of a row key.
pub(crate) const PREFIX_BYTES: usize = 4;
/// Maximum length of a string that is stored inline in its row, and of each part of a longer string.
pub const PART_BYTES: usize = 1 << 20;

/// A decoded row key or part key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RowKey<'a> {
    pub(crate) prefix: u32,
    pub(crate) db: u8,
    pub(crate) key: &'a [u8],
    pub(crate) cell: Cell,
    /// If this is a part key, the index of the part within its string. The string belongs to the register row
    /// with the same version. `None` if this is a row key.
    pub(crate) part_index: Option<u32>,
    pub(crate) version: Version,
    /// The number of leading bytes that all row keys of the same Redis key share: the prefix, the database,
    /// the key length and the key.
    pub(crate) key_prefix_len: usize,
}

/// A decoded row value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RowValue<'a> {
    pub(crate) expiry: Option<UnixMillis>,
    /// The row's content. For a string that is stored in parts, this is an empty string.
    pub(crate) body: Body<'a>,
    /// The string's length if it is stored in parts, otherwise 0.
    pub(crate) long_string_len: usize,
}

/// Appends the engine value that stores `part`, which is one part of a long string.
pub(crate) fn put_part_value(out: &mut Vec<u8>, part: &[u8]) {
    out.push(BODY_VALUE);
    out.extend_from_slice(part);
}

/// Appends the bytes with which all row keys of `key` begin.
pub(crate) fn put_key(out: &mut Vec<u8>, key: KeyRef<'_>) {
    out.extend_from_slice(&key.prefix().to_be_bytes());
    out.push(key.db);
    put_varint(out, key.key.len());
    out.extend_from_slice(key.key);
}

/// The lowest possible row key with the position prefix `prefix`, which may be [`crate::PREFIX_END`].
pub(crate) fn first_key_of_prefix(prefix: u64) -> Vec<u8> {
    // `PREFIX_END` does not fit in four bytes. It maps to 16 bytes of `0xff`, which sort after every row key.
    u32::try_from(prefix).map_or_else(|_| vec![u8::MAX; 16], |prefix| prefix.to_be_bytes().to_vec())
}

/// The leading bytes of `bytes` that [`put_key`] has written, or `None` if `bytes` does not begin with a whole key.
#[cfg(feature = "rocksdb")]
pub(crate) fn key_prefix_of(bytes: &[u8]) -> Option<&[u8]> {
    let (key_len, remaining) = take_varint(bytes.get(PREFIX_BYTES + 1..)?)?;
    bytes.get(..bytes.len() - remaining.len() + key_len)
}

/// Appends the row key of `row`.
pub(crate) fn put_row_key(out: &mut Vec<u8>, row: &Row<'_>) {
    put_key(out, row.key);
    match row.cell {
        Cell::Siblings { actor } => {
            out.push(KIND_SIBLINGS);
            out.extend_from_slice(&actor.to_be_bytes());
        }
        Cell::Counter { actor } => {
            out.push(KIND_COUNTER);
            out.extend_from_slice(&actor.to_be_bytes());
        }
        Cell::Element { id } => {
            out.extend_from_slice(&[KIND_ELEMENT, id.kind as u8]);
            out.extend_from_slice(&id.raw.to_be_bytes());
        }
        Cell::Register => out.push(KIND_REGISTER),
        Cell::Patch => out.push(KIND_PATCH),
    }
    put_row_version(out, row.version);
}

/// Appends the key of part number `index` of the string in `row`.
pub(crate) fn put_part_key(out: &mut Vec<u8>, row: &Row<'_>, index: u32) {
    put_key(out, row.key);
    out.push(KIND_PART);
    out.extend_from_slice(&index.to_be_bytes());
    put_row_version(out, row.version);
}

fn put_row_version(out: &mut Vec<u8>, version: Version) {
    out.extend_from_slice(&(!version.hlc.0).to_be_bytes());
    out.extend_from_slice(&(!version.node).to_be_bytes());
}

/// How many bytes [`put_row_key`] appends.
pub(crate) fn row_key_bytes(row: &Row<'_>) -> usize {
    let cell_bytes = match row.cell {
        Cell::Siblings { .. } | Cell::Counter { .. } => 9,
        Cell::Element { .. } => 18,
        Cell::Register | Cell::Patch => 1,
    };
    PREFIX_BYTES + 1 + varint_bytes(row.key.key.len()) + row.key.key.len() + cell_bytes + VERSION_BYTES
}

/// Whether `string`, which is the value of `row`, is stored in parts.
pub(crate) fn is_in_parts(row: &Row<'_>, string: &[u8]) -> bool {
    string.len() > PART_BYTES && row.cell == Cell::Register
}

/// Appends the row value of `row`. For a string that is stored in parts, the row value holds only the
/// string's length.
pub(crate) fn put_row_value(out: &mut Vec<u8>, row: &Row<'_>) {
    let kind = match row.body {
        Body::Tombstone => BODY_TOMBSTONE,
        Body::Value(bytes) if is_in_parts(row, bytes) => BODY_IN_PARTS,
        Body::Value(_) => BODY_VALUE,
        Body::ValueWithEncoding(encoding, _) => BODY_WITH_ENCODING + StringEncoding::code(Some(encoding)),
        Body::Counter { .. } => BODY_COUNTER,
        Body::Siblings { .. } => BODY_SIBLINGS,
    };
    match row.expiry {
        Some(expiry) => {
            out.push(kind | FLAG_EXPIRY);
            out.extend_from_slice(&expiry.0.to_be_bytes());
        }
        None => out.push(kind),
    }
    match row.body {
        Body::Tombstone => {}
        Body::Value(bytes) if is_in_parts(row, bytes) => {
            out.extend_from_slice(&(bytes.len() as u64).to_be_bytes());
        }
        Body::Value(bytes) | Body::ValueWithEncoding(_, bytes) => out.extend_from_slice(bytes),
        Body::Counter { base, sum } => {
            put_version(out, base);
            out.extend_from_slice(&sum.to_be_bytes());
        }
        Body::Siblings { base, set } => {
            put_version(out, base);
            out.extend_from_slice(set);
        }
    }
}

/// How many bytes [`put_row_value`] appends.
pub(crate) fn row_value_bytes(row: &Row<'_>) -> usize {
    let body_bytes = match row.body {
        Body::Tombstone => 0,
        Body::Value(bytes) if is_in_parts(row, bytes) => 8,
        Body::Value(bytes) | Body::ValueWithEncoding(_, bytes) => bytes.len(),
        Body::Counter { .. } => 24,
        Body::Siblings { set, .. } => VERSION_BYTES + set.len(),
    };
    1 + if row.expiry.is_some() { 8 } else { 0 } + body_bytes
}

/// Decodes a row key.
pub(crate) fn decode_row_key(bytes: &[u8]) -> Result<RowKey<'_>, StorageError> {
    parse_row_key(bytes).ok_or_else(|| StorageError::corrupt("malformed row key"))
}

/// Decodes a row value.
pub(crate) fn decode_row_value(bytes: &[u8]) -> Result<RowValue<'_>, StorageError> {
    parse_row_value(bytes).ok_or_else(|| StorageError::corrupt("malformed row value"))
}

/// Assembles a row from its decoded key and value. `key` must be the Redis key that the row belongs to.
pub(crate) fn assemble_row<'a>(key: KeyRef<'a>, decoded_key: &RowKey<'_>, value: &RowValue<'a>) -> Row<'a> {
    Row { key, cell: decoded_key.cell, version: decoded_key.version, expiry: value.expiry, body: value.body }
}

fn parse_row_key(bytes: &[u8]) -> Option<RowKey<'_>> {
    let (prefix, remaining) = bytes.split_first_chunk::<4>()?;
    let (&db, remaining) = remaining.split_first()?;
    let (key_len, remaining) = take_varint(remaining)?;
    let (key, remaining) = remaining.split_at_checked(key_len)?;
    let key_prefix_len = bytes.len() - remaining.len();
    let (&kind, remaining) = remaining.split_first()?;
    let mut part_index = None;
    let (cell, remaining) = match kind {
        KIND_REGISTER => (Cell::Register, remaining),
        KIND_PATCH => (Cell::Patch, remaining),
        KIND_ELEMENT => {
            let (&kind, remaining) = remaining.split_first()?;
            let (raw, remaining) = remaining.split_first_chunk::<16>()?;
            let id = ElementId { kind: ElementKind::from_code(kind)?, raw: u128::from_be_bytes(*raw) };
            (Cell::Element { id }, remaining)
        }
        KIND_PART => {
            let (index, remaining) = remaining.split_first_chunk::<4>()?;
            part_index = Some(u32::from_be_bytes(*index));
            (Cell::Register, remaining)
        }
        KIND_COUNTER | KIND_SIBLINGS => {
            let (actor, remaining) = remaining.split_first_chunk::<8>()?;
            let actor = u64::from_be_bytes(*actor);
            (if kind == KIND_COUNTER { Cell::Counter { actor } } else { Cell::Siblings { actor } }, remaining)
        }
        _ => return None,
    };
    let (hlc, remaining) = remaining.split_first_chunk::<8>()?;
    let node: &[u8; 8] = remaining.try_into().ok()?;
    let version = Version { hlc: Hlc(!u64::from_be_bytes(*hlc)), node: !u64::from_be_bytes(*node) };
    Some(RowKey { prefix: u32::from_be_bytes(*prefix), db, key, cell, part_index, version, key_prefix_len })
}

fn parse_row_value(bytes: &[u8]) -> Option<RowValue<'_>> {
    let (&header, mut remaining) = bytes.split_first()?;
    if header & !(BODY_MASK | FLAG_EXPIRY) != 0 {
        return None;
    }
    let mut expiry = None;
    if header & FLAG_EXPIRY != 0 {
        let (expiry_bytes, after_expiry) = remaining.split_first_chunk::<8>()?;
        expiry = Some(UnixMillis(u64::from_be_bytes(*expiry_bytes)));
        remaining = after_expiry;
    }
    let mut long_string_len = 0;
    let body = match header & BODY_MASK {
        BODY_TOMBSTONE if remaining.is_empty() => Body::Tombstone,
        BODY_VALUE => Body::Value(remaining),
        BODY_IN_PARTS => {
            let length: &[u8; 8] = remaining.try_into().ok()?;
            long_string_len = usize::try_from(u64::from_be_bytes(*length)).ok()?;
            Body::Value(&[])
        }
        BODY_COUNTER => {
            let (base, remaining) = take_version(remaining)?;
            let sum: &[u8; 8] = remaining.try_into().ok()?;
            Body::Counter { base, sum: i64::from_be_bytes(*sum) }
        }
        BODY_SIBLINGS => {
            let (base, set) = take_version(remaining)?;
            // Validate the sibling set here, because the code that merges rows assumes that it is
            // well-formed.
            SiblingSet::decode(set).ok()?;
            Body::Siblings { base, set }
        }
        kind => Body::string(remaining, StringEncoding::from_code(kind.checked_sub(BODY_WITH_ENCODING)?)?),
    };
    Some(RowValue { expiry, body, long_string_len })
}

pub(crate) fn put_version(out: &mut Vec<u8>, base: Version) {
    out.extend_from_slice(&base.hlc.0.to_be_bytes());
    out.extend_from_slice(&base.node.to_be_bytes());
}

pub(crate) fn take_version(bytes: &[u8]) -> Option<(Version, &[u8])> {
    let (hlc, remaining) = bytes.split_first_chunk::<8>()?;
    let (node, remaining) = remaining.split_first_chunk::<8>()?;
    Some((Version { hlc: Hlc(u64::from_be_bytes(*hlc)), node: u64::from_be_bytes(*node) }, remaining))
}

/// Appends a length as a varint.
pub(crate) fn put_varint(out: &mut Vec<u8>, value: usize) {
    varint::put(out, value as u64);
}

/// How many bytes [`put_varint`] appends.
pub(crate) fn varint_bytes(value: usize) -> usize {
    varint::length(value as u64)
}

/// Parses a varint that holds a length from the front of `bytes`. The length must fit in 32 bits. Returns the
/// length and the remaining bytes.
pub(crate) fn take_varint(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let (value, remaining) = varint::take(bytes)?;
    Some((usize::try_from(u32::try_from(value).ok()?).ok()?, remaining))
}

/// Appends the key of `row`'s entry in the expiry index, for the expiry time `expiry`.
pub(crate) fn put_expiry_key(out: &mut Vec<u8>, expiry: UnixMillis, row: &Row<'_>) {
    out.extend_from_slice(&expiry.0.to_be_bytes());
    put_row_key(out, row);
}

/// Decodes a key of the expiry index.
pub(crate) fn decode_expiry_key(bytes: &[u8]) -> Result<(UnixMillis, RowKey<'_>), StorageError> {
    let decoded = bytes
        .split_first_chunk::<8>()
        .and_then(|(expiry, key)| Some((UnixMillis(u64::from_be_bytes(*expiry)), parse_row_key(key)?)));
    decoded.ok_or_else(|| StorageError::corrupt("malformed key in the expiry index"))
}

#[cfg(test)]
mod tests;
