//! The encoding of messages and records off the hot path: serde with [postcard](https://postcard.jamesmunns.com).
//!
//! A type's definition is its format. Fields are written in order, and an enum variant is identified by its
//! index, so reordering either changes the format. Integers wider than a byte are varints, except for random
//! IDs, hashes and HLC timestamps, which are shorter at a fixed width.
//!
//! Validation is part of each type's `Deserialize` implementation, so decoding cannot yield an invalid value.
//! Fields are checked with `#[serde(deserialize_with)]`, and whole structs with [`validated`].

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::wire::Malformed;

/// Appends the encoding of `value` to `out`.
pub(crate) fn append(value: &impl Serialize, out: &mut Vec<u8>) {
    postcard::to_extend(value, out).expect("every sequence has a known length");
}

/// Encodes `value`. Equal values have equal encodings.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut out = Vec::new();
    append(value, &mut out);
    out
}

/// Decodes a value that occupies all of `bytes`.
pub(crate) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Malformed> {
    postcard::from_bytes_exact(bytes).map_err(|_| Malformed)
}

/// Like [`decode`], but also rejects padded varints, so that each value has only one encoding.
pub(crate) fn decode_canonical<'a, T: Serialize + Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Malformed> {
    decode(bytes).ok().filter(|value| encode(value) == bytes).ok_or(Malformed)
}

/// Decodes a persisted record, which consists of the byte `format` and a value.
pub(crate) fn decode_record<'a, T: Deserialize<'a>>(format: u8, bytes: &'a [u8]) -> Result<T, Malformed> {
    decode(bytes.strip_prefix(&[format]).ok_or(Malformed)?)
}

/// Returns `value` if it is valid, and a deserialization error otherwise.
pub(crate) fn check<T, E: Error>(value: T, is_valid: impl FnOnce(&T) -> bool) -> Result<T, E> {
    if is_valid(&value) { Ok(value) } else { Err(E::custom(Malformed)) }
}

/// Implements `Serialize` and `Deserialize` for a struct that must satisfy the predicate `$is_valid`. The
/// fields are written in the listed order. Serde's derive cannot validate a whole struct.
macro_rules! validated {
    ($name:ident { $($field:ident),+ }, $is_valid:expr) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
                serde::Serialize::serialize(&($(&self.$field,)+), output)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<$name, D::Error> {
                let ($($field,)+) = serde::Deserialize::deserialize(input)?;
                $crate::codec::check($name { $($field),+ }, $is_valid)
            }
        }
    };
}
pub(crate) use validated;

/// A list that fails to decode if it has more than `MAX` items. Memory is allocated only as items are
/// decoded, so a forged count cannot cause a large allocation.
#[derive(Serialize)]
pub(crate) struct List<T, const MAX: usize>(pub(crate) Vec<T>);

impl<T, const MAX: usize> FromIterator<T> for List<T, MAX> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        List(Vec::from_iter(items))
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for List<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_seq(List(Vec::new()))
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for List<T, MAX> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {MAX} items")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Self, A::Error> {
        while let Some(item) = items.next_element()? {
            if self.0.len() == MAX {
                return Err(Error::custom(Malformed));
            }
            self.0.push(item);
        }
        Ok(self)
    }
}

/// Deserializes a list of at most `MAX` items.
pub(crate) fn list<'de, const MAX: usize, T: Deserialize<'de>, D: Deserializer<'de>>(
    input: D,
) -> Result<Vec<T>, D::Error> {
    Ok(List::<T, MAX>::deserialize(input)?.0)
}

/// Deserializes a map of at most `MAX` entries, whose keys must be in strictly ascending order. Postcard
/// encodes a map as a list of pairs.
pub(crate) fn map<
    'de,
    const MAX: usize,
    K: Deserialize<'de> + Ord,
    V: Deserialize<'de>,
    D: Deserializer<'de>,
>(
    input: D,
) -> Result<BTreeMap<K, V>, D::Error> {
    let entries = list::<MAX, (K, V), D>(input)?;
    check(entries, |entries| entries.is_sorted_by(|a, b| a.0 < b.0)).map(BTreeMap::from_iter)
}

/// Deserializes a string of at most `MAX` bytes.
pub(crate) fn text<'de, const MAX: usize, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    check(<&str>::deserialize(input)?, |text| text.len() <= MAX).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_is_too_long_or_has_a_forged_count_is_rejected() {
        let decodes = |bytes: &[u8]| decode::<List<u8, 2>>(bytes).is_ok();
        assert!(decodes(&[2, 7, 7]));
        assert!(!decodes(&[3, 7, 7, 7]) && !decodes(&[1, 7, 7]) && !decodes(&encode(&(u64::MAX, 7u8))));
    }

    #[test]
    fn a_map_with_unsorted_or_repeated_keys_is_rejected() {
        let decodes =
            |bytes: &[u8]| map::<2, u8, (), _>(&mut postcard::Deserializer::from_bytes(bytes)).is_ok();
        assert!(decodes(&[2, 1, 2]) && !decodes(&[2, 2, 1]) && !decodes(&[2, 1, 1]));
    }

    #[test]
    fn a_padded_varint_is_not_canonical() {
        assert_eq!(decode_canonical(&[1]), Ok(1u64));
        assert_eq!(decode_canonical::<u64>(&[0x81, 0]), Err(Malformed));
    }
}
