//! Decodes a value in any of the RDB encodings that Redis has used.

use std::io::Read;

use crate::packed::{Encoding, PackedElement, PackedReader, parse_score};
use crate::source::Source;
use crate::stream::{self, EncodingVersion};
use crate::{Error, Part, PartSink, Unsupported, Value, modules};

const INVALID_QUICKLIST_NODE: Error = Error::Malformed("invalid quicklist node");

/// The server that wrote the input. The same type code can mean different types in Redis and Valkey, because
/// both have added types since Valkey was forked from Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    Redis,
    Valkey,
}

/// Whether `type_code` denotes a list, set, sorted set, hash or stream that can have any size.
pub(crate) fn is_unbounded_collection(type_code: u8, dialect: Dialect) -> bool {
    matches!(
        (type_code, dialect),
        (1..=5 | 14 | 15 | 18 | 19 | 21, _) | (22, Dialect::Valkey) | (24 | 26 | 27, Dialect::Redis)
    )
}

/// Decodes a value of the RDB type `type_code`. `Ok(Err(_))` describes a value that Gyre does not support.
/// That value has been skipped, so the caller can continue reading.
pub(crate) fn read<R: Read>(
    source: &mut Source<R>,
    type_code: u8,
    dialect: Dialect,
    sink: PartSink<'_>,
) -> Result<Result<Value, Unsupported>, Error> {
    source.begin_value();
    Ok(Ok(match type_code {
        0 => Value::String(source.string()?),
        1 => read_items(source, sink, Value::List, |source| Ok([source.string()?]))?,
        2 => read_items(source, sink, Value::Set, |source| Ok([source.string()?]))?,
        3 => read_items(source, sink, Value::SortedSet, |source| {
            Ok([(source.string()?, read_text_score(source)?)])
        })?,
        4 => read_items(source, sink, Value::Hash, |source| Ok([(source.string()?, source.string()?)]))?,
        5 => read_items(source, sink, Value::SortedSet, |source| {
            Ok([(source.string()?, read_binary_score(source)?)])
        })?,
        modules::MODULE => return modules::read(source, sink),
        9 => read_packed_hash(source, Encoding::Zipmap)?,
        10 => Value::List(read_packed_elements(source, Encoding::Ziplist)?),
        11 => Value::Set(read_packed_elements(source, Encoding::Intset(0))?),
        12 => read_packed_sorted_set(source, Encoding::Ziplist)?,
        13 => read_packed_hash(source, Encoding::Ziplist)?,
        14 => {
            read_items(source, sink, Value::List, |source| read_packed_elements(source, Encoding::Ziplist))?
        }
        15 => Value::Stream(stream::read(source, EncodingVersion::One, sink)?),
        16 => read_packed_hash(source, Encoding::Listpack)?,
        17 => read_packed_sorted_set(source, Encoding::Listpack)?,
        18 => read_items(source, sink, Value::List, read_quicklist_node)?,
        19 => Value::Stream(stream::read(source, EncodingVersion::Two, sink)?),
        20 => Value::Set(read_packed_elements(source, Encoding::Listpack)?),
        21 => Value::Stream(stream::read(source, EncodingVersion::Three, sink)?),
        22 if dialect == Dialect::Valkey => read_items(source, sink, Value::ExpiringHash, |source| {
            Ok([(source.string()?, source.string()?, i64::from_le_bytes(source.array()?).try_into().ok())])
        })?,
        24 if dialect == Dialect::Redis => {
            let base_ms = u64::from_le_bytes(source.array()?);
            read_items(source, sink, Value::ExpiringHash, |source| {
                let expiry_ms =
                    source.length()?.checked_sub(1).map(|offset_ms| offset_ms.saturating_add(base_ms));
                Ok([(source.string()?, source.string()?, expiry_ms)])
            })?
        }
        25 if dialect == Dialect::Redis => read_packed_expiring_hash(source)?,
        26 if dialect == Dialect::Redis => Value::Stream(stream::read(source, EncodingVersion::Four, sink)?),
        27 if dialect == Dialect::Redis => Value::Stream(stream::read(source, EncodingVersion::Five, sink)?),
        28 if dialect == Dialect::Redis => {
            return skip_array(source).map(|()| Err(Unsupported("an array of Redis 8.8".into())));
        }
        _ => return Err(Error::UnknownType(type_code)),
    }))
}

/// Reads a score that is stored as length-prefixed text. Three special lengths denote NaN (which is rejected)
/// and the two infinities.
fn read_text_score<R: Read>(source: &mut Source<R>) -> Result<f64, Error> {
    match source.byte()? {
        253 => parse_score(b"nan"),
        254 => Ok(f64::INFINITY),
        255 => Ok(f64::NEG_INFINITY),
        length => {
            let text: Result<Vec<u8>, Error> = (0..length).map(|_| source.byte()).collect();
            parse_score(&text?)
        }
    }
}

fn read_binary_score<R: Read>(source: &mut Source<R>) -> Result<f64, Error> {
    let number = f64::from_le_bytes(source.array()?);
    if number.is_nan() { Err(Error::Malformed("a sorted set score is not a number")) } else { Ok(number) }
}

fn read_packed_elements<R: Read>(source: &mut Source<R>, encoding: Encoding) -> Result<Vec<Vec<u8>>, Error> {
    let packed = source.string()?;
    PackedReader::new(encoding, &packed)?.map(|element| source.copy_element(element?)).collect()
}

/// Reads one node of a quicklist, which is Redis's encoding of a list as a sequence of nodes. A node holds
/// either a single element as a plain string, or a listpack of elements.
fn read_quicklist_node<R: Read>(source: &mut Source<R>) -> Result<Vec<Vec<u8>>, Error> {
    match source.length()? {
        1 => Ok(vec![source.string()?]),
        2 => read_packed_elements(source, Encoding::Listpack),
        _ => Err(INVALID_QUICKLIST_NODE),
    }
}

/// Reads a length, followed by that many items, each of which has any number of elements. Returns the elements that it
/// has not passed to `sink`.
fn read_items<R: Read, I: IntoIterator>(
    source: &mut Source<R>,
    mut sink: PartSink<'_>,
    to_value: fn(Vec<I::Item>) -> Value,
    read_item: impl Fn(&mut Source<R>) -> Result<I, Error>,
) -> Result<Value, Error> {
    const PART_ELEMENTS: usize = 64;
    const PART_BYTES: u64 = 256 << 10;
    let (mut elements, mut part_start) = (Vec::new(), source.remaining_bytes);
    for _ in 0..source.length()? {
        let is_full = elements.len() >= PART_ELEMENTS
            || !elements.is_empty() && part_start - source.remaining_bytes >= PART_BYTES;
        if let Some(sink) = sink.as_mut().filter(|_| is_full) {
            part_start = source.remaining_bytes;
            sink(Part::Elements(to_value(std::mem::take(&mut elements))));
        }
        elements.extend(read_item(source)?);
    }
    Ok(to_value(elements))
}

/// Reads a collection in the compact encoding `encoding` as a list of pairs, converting the second element of
/// each pair with `convert`.
fn read_packed_pairs<R: Read, T>(
    source: &mut Source<R>,
    encoding: Encoding,
    convert: impl Fn(&mut Source<R>, PackedElement<'_>) -> Result<T, Error>,
) -> Result<Vec<(Vec<u8>, T)>, Error> {
    let packed = source.string()?;
    let (mut reader, mut pairs) = (PackedReader::new(encoding, &packed)?, Vec::new());
    while let Some(first) = reader.next() {
        pairs.push((source.copy_element(first?)?, convert(source, reader.expect_next()?)?));
    }
    Ok(pairs)
}

fn read_packed_hash<R: Read>(source: &mut Source<R>, encoding: Encoding) -> Result<Value, Error> {
    read_packed_pairs(source, encoding, Source::copy_element).map(Value::Hash)
}

fn read_packed_sorted_set<R: Read>(source: &mut Source<R>, encoding: Encoding) -> Result<Value, Error> {
    read_packed_pairs(source, encoding, |_, packed| packed.score()).map(Value::SortedSet)
}

/// Skips a sparse array: its length, an optional insertion index, and the index, tag and value of each element.
fn skip_array<R: Read>(source: &mut Source<R>) -> Result<(), Error> {
    let len = source.length()?;
    if source.length()? != 0 {
        source.length()?;
    }
    for _ in 0..len {
        source.begin_value();
        match (source.length()?, source.length()?) {
            (_, 0 | 3) => drop(source.string()?),
            (_, 1 | 2) => drop(source.array::<8>()?),
            _ => return Err(Error::Malformed("invalid array element")),
        }
    }
    Ok(())
}

/// Reads the earliest expiry time, and a listpack of names, values and expiry times, in which 0 means no expiry.
fn read_packed_expiring_hash<R: Read>(source: &mut Source<R>) -> Result<Value, Error> {
    let (_, packed) = (source.array::<8>()?, source.string()?);
    let (mut reader, mut fields) = (PackedReader::new(Encoding::Listpack, &packed)?, Vec::new());
    while let Some(name) = reader.next() {
        let (name, value) = (source.copy_element(name?)?, source.copy_element(reader.expect_next()?)?);
        fields.push((name, value, u64::try_from(reader.expect_next()?.integer()?).ok().filter(|ms| *ms > 0)));
    }
    Ok(Value::ExpiringHash(fields))
}
