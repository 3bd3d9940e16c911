//! Decodes a value in any of the RDB encodings that Redis has used.

use std::io::Read;

use crate::packed::{Encoding, PackedElement, PackedReader, parse_score};
use crate::source::Source;
use crate::stream::{self, EncodingVersion};
use crate::{Error, PartSink, Unsupported, Value};

const INVALID_QUICKLIST_NODE: Error = Error::Malformed("invalid quicklist node");

/// The server that wrote the input. The same type code can mean different types in Redis and Valkey, because
/// both have added types since Valkey was forked from Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dialect {
    Redis,
    Valkey,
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
        7 => {
            return skip_module(source)
                .map(|module| Err(Unsupported(format!("a value of the module {module}"))));
        }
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
        22 if dialect == Dialect::Valkey => {
            let fields = source.sequence(|source| {
                let (field, value) = (source.string()?, source.string()?);
                Ok((field, value, i64::from_le_bytes(source.array()?) != -1))
            })?;
            return Ok(reject_field_expiry(fields));
        }
        24 | 25 if dialect == Dialect::Redis => {
            return read_expiring_fields(source, type_code).map(reject_field_expiry);
        }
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
    let mut elements = Vec::new();
    for _ in 0..source.length()? {
        if let Some(sink) = sink.as_mut().filter(|_| elements.len() >= PART_ELEMENTS) {
            sink(to_value(std::mem::take(&mut elements)));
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

/// A hash field, its value, and whether the field has an expiry time.
type ExpiringField = (Vec<u8>, Vec<u8>, bool);

/// Reads a Redis 7.4 hash, which may have per-field expiry.
fn read_expiring_fields<R: Read>(source: &mut Source<R>, type_code: u8) -> Result<Vec<ExpiringField>, Error> {
    let _earliest_expiry: [u8; 8] = source.array()?;
    if type_code == 24 {
        return source.sequence(|source| {
            let has_expiry = source.length()? != 0;
            Ok((source.string()?, source.string()?, has_expiry))
        });
    }
    let packed = source.string()?;
    let (mut reader, mut fields) = (PackedReader::new(Encoding::Listpack, &packed)?, Vec::new());
    while let Some(field) = reader.next() {
        let (field, value) = (source.copy_element(field?)?, source.copy_element(reader.expect_next()?)?);
        fields.push((field, value, reader.expect_next()?.integer()? != 0));
    }
    Ok(fields)
}

/// Converts `fields` to a hash, or returns [`Unsupported`] if any field has an expiry time.
fn reject_field_expiry(fields: Vec<ExpiringField>) -> Result<Value, Unsupported> {
    if fields.iter().any(|(.., has_expiry)| *has_expiry) {
        return Err(Unsupported("a hash with per-field expiry".into()));
    }
    Ok(Value::Hash(fields.into_iter().map(|(field, value, _)| (field, value)).collect()))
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

/// Skips data that a Redis module has written, and returns the module's name.
pub(crate) fn skip_module<R: Read>(source: &mut Source<R>) -> Result<String, Error> {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    // The module ID is nine 6-bit characters and a 10-bit version.
    let id = source.length()?;
    let letter = |position: u32| {
        let letter =
            usize::try_from(id >> (10 + 6 * position) & 0x3f).ok().and_then(|index| LETTERS.get(index));
        char::from(letter.copied().unwrap_or(b'?'))
    };
    loop {
        match source.length()? {
            0 => return Ok((0..9).rev().map(letter).collect()),
            1 | 2 => drop(source.length()?),
            3 => drop(source.array::<4>()?),
            4 => drop(source.array::<8>()?),
            5 => {
                source.begin_value();
                source.string()?;
            }
            _ => return Err(Error::Malformed("invalid module data")),
        }
    }
}
