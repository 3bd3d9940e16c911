//! Redis's compact encodings for small collections, which RDB stores verbatim: listpack, ziplist, zipmap and
//! intset.

use crate::Error;

const CORRUPT: Error = Error::Malformed("invalid listpack, ziplist, zipmap or intset");

/// An element of a *packed* collection, which is a collection in one of the compact encodings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum PackedElement<'a> {
    Bytes(&'a [u8]),
    Integer(i64),
}

impl PackedElement<'_> {
    pub(crate) fn into_bytes(self) -> Vec<u8> {
        match self {
            PackedElement::Bytes(bytes) => bytes.to_vec(),
            PackedElement::Integer(number) => number.to_string().into_bytes(),
        }
    }

    /// The element as an integer, parsing it if it is a string.
    pub(crate) fn integer(self) -> Result<i64, Error> {
        match self {
            PackedElement::Integer(number) => Ok(number),
            PackedElement::Bytes(bytes) => {
                std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok()).ok_or(CORRUPT)
            }
        }
    }

    /// The element as a sorted set score.
    pub(crate) fn score(self) -> Result<f64, Error> {
        parse_score(&self.into_bytes())
    }
}

/// Parses a score. NaN is rejected.
pub(crate) fn parse_score(text: &[u8]) -> Result<f64, Error> {
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
    number.filter(|number| !number.is_nan()).ok_or(Error::Malformed("a sorted set score is not a number"))
}

/// The encoding of a packed collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Listpack,
    Ziplist,
    Zipmap,
    /// An intset, with the width of each integer in bytes. [`PackedReader::new`] ignores the width that it is
    /// given, and reads the actual width from the intset's header.
    Intset(usize),
}

/// An iterator over the elements of a packed collection.
#[derive(Clone, Debug)]
pub(crate) struct PackedReader<'a> {
    encoding: Encoding,
    unread: Bytes<'a>,
    /// Whether the next element is a zipmap value rather than a key.
    is_zipmap_value_next: bool,
}

impl<'a> PackedReader<'a> {
    pub(crate) fn new(encoding: Encoding, bytes: &'a [u8]) -> Result<PackedReader<'a>, Error> {
        let (mut unread, mut encoding) = (Bytes(bytes), encoding);
        match &mut encoding {
            // Skip the total size and the element count.
            Encoding::Listpack => drop(unread.take(6)?),
            // Skip the total size, the tail offset and the element count.
            Encoding::Ziplist => drop(unread.take(10)?),
            // Skip the element count.
            Encoding::Zipmap => drop(unread.take(1)?),
            Encoding::Intset(width) => {
                *width = unread.little_endian_length(4)?;
                let count = unread.little_endian_length(4)?;
                if !matches!(width, 2 | 4 | 8) || count.checked_mul(*width) != Some(unread.0.len()) {
                    return Err(CORRUPT);
                }
            }
        }
        Ok(PackedReader { encoding, unread, is_zipmap_value_next: false })
    }

    /// The next element, or an error if there is none.
    pub(crate) fn expect_next(&mut self) -> Result<PackedElement<'a>, Error> {
        self.next().ok_or(CORRUPT)?
    }
}

impl<'a> Iterator for PackedReader<'a> {
    type Item = Result<PackedElement<'a>, Error>;

    fn next(&mut self) -> Option<Result<PackedElement<'a>, Error>> {
        let is_end = match self.encoding {
            Encoding::Intset(_) => self.unread.0.is_empty(),
            _ => self.unread.0 == b"\xff",
        };
        (!is_end).then(|| match self.encoding {
            Encoding::Listpack => self.unread.listpack_entry(),
            Encoding::Ziplist => self.unread.ziplist_entry(),
            Encoding::Intset(width) => self.unread.integer(width),
            Encoding::Zipmap => {
                let length = self.unread.zipmap_length()?;
                // A zipmap value is followed by unused bytes, whose number is stored before the value.
                let unused_bytes =
                    if self.is_zipmap_value_next { self.unread.little_endian_length(1)? } else { 0 };
                self.is_zipmap_value_next = !self.is_zipmap_value_next;
                let element = self.unread.take(length)?;
                self.unread.take(unused_bytes)?;
                Ok(PackedElement::Bytes(element))
            }
        })
    }
}

/// The unread bytes of a packed collection. Each method consumes bytes from the front.
#[derive(Clone, Debug)]
struct Bytes<'a>(&'a [u8]);

impl<'a> Bytes<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], Error> {
        self.0.split_off(..count).ok_or(CORRUPT)
    }

    fn byte(&mut self) -> Result<u8, Error> {
        self.0.split_off_first().copied().ok_or(CORRUPT)
    }

    /// Reads a little-endian length of `width` bytes.
    fn little_endian_length(&mut self, width: usize) -> Result<usize, Error> {
        Ok(self.take(width)?.iter().rev().fold(0, |length, byte| length << 8 | usize::from(*byte)))
    }

    /// Reads the `width` low bytes of a big-endian length. The caller has already read the most significant
    /// bits of the length, and passes them as `high_bits`.
    fn big_endian_length(&mut self, high_bits: u8, width: usize) -> Result<usize, Error> {
        Ok(self.take(width)?.iter().fold(high_bits.into(), |length, byte| length << 8 | usize::from(*byte)))
    }

    /// Reads a signed little-endian integer of `width` bytes.
    fn integer(&mut self, width: usize) -> Result<PackedElement<'a>, Error> {
        let mut bytes = [0; 8];
        let taken = self.take(width)?;
        bytes.iter_mut().rev().zip(taken.iter().rev()).for_each(|(destination, byte)| *destination = *byte);
        Ok(PackedElement::Integer(i64::from_le_bytes(bytes) >> (64 - 8 * width.clamp(1, 8))))
    }

    fn string(&mut self, length: usize) -> Result<PackedElement<'a>, Error> {
        self.take(length).map(PackedElement::Bytes)
    }

    /// Reads a listpack entry: the element, followed by the element's encoded length, which Redis uses to
    /// traverse the listpack backward.
    fn listpack_entry(&mut self) -> Result<PackedElement<'a>, Error> {
        let unread_bytes_before = self.0.len();
        let first_byte = self.byte()?;
        let element = match first_byte {
            0..=0x7f => PackedElement::Integer(first_byte.into()),
            0x80..=0xbf => self.string(usize::from(first_byte & 0x3f))?,
            0xc0..=0xdf => {
                let number = i64::from(first_byte & 0x1f) << 8 | i64::from(self.byte()?);
                PackedElement::Integer(if number < 1 << 12 { number } else { number - (1 << 13) })
            }
            0xe0..=0xef => {
                let length = self.big_endian_length(first_byte & 0x0f, 1)?;
                self.string(length)?
            }
            0xf0 => {
                let length = self.little_endian_length(4)?;
                self.string(length)?
            }
            0xf1..=0xf3 => self.integer(usize::from(first_byte - 0xef))?,
            0xf4 => self.integer(8)?,
            0xf5..=0xff => return Err(CORRUPT),
        };
        self.take(length_suffix_bytes(unread_bytes_before - self.0.len()))?;
        Ok(element)
    }

    /// Reads a ziplist entry: the length of the previous entry, followed by the element.
    fn ziplist_entry(&mut self) -> Result<PackedElement<'a>, Error> {
        if self.byte()? == 0xfe {
            self.take(4)?;
        }
        let first_byte = self.byte()?;
        let length = match first_byte {
            0..=0x3f => usize::from(first_byte),
            0x40..=0x7f => self.big_endian_length(first_byte & 0x3f, 1)?,
            0x80 => self.big_endian_length(0, 4)?,
            0xc0 => return self.integer(2),
            0xd0 => return self.integer(4),
            0xe0 => return self.integer(8),
            0xf0 => return self.integer(3),
            0xfe => return self.integer(1),
            0xf1..=0xfd => return Ok(PackedElement::Integer(i64::from(first_byte & 0x0f) - 1)),
            _ => return Err(CORRUPT),
        };
        self.string(length)
    }

    fn zipmap_length(&mut self) -> Result<usize, Error> {
        match self.byte()? {
            0xfe => self.little_endian_length(4),
            0xff => Err(CORRUPT),
            length => Ok(length.into()),
        }
    }
}

/// The size of the length field that follows a listpack entry of `length` bytes (Redis calls this field
/// `backlen`). The thresholds are the same as in Redis.
fn length_suffix_bytes(length: usize) -> usize {
    match length {
        0..=127 => 1,
        128..=16_382 => 2,
        16_383..=2_097_150 => 3,
        2_097_151..=268_435_454 => 4,
        _ => 5,
    }
}

/// Builds a listpack.
#[derive(Default)]
pub(crate) struct ListpackBuilder {
    elements: Vec<u8>,
    count: usize,
}

impl ListpackBuilder {
    pub(crate) fn integer(&mut self, number: i64) {
        match (u8::try_from(number), i16::try_from(number)) {
            (Ok(small @ 0..=0x7f), _) => self.put(&[small], &[]),
            (_, Ok(short)) => self.put(&[0xf1], &short.to_le_bytes()),
            _ => self.put(&[0xf4], &number.to_le_bytes()),
        }
    }

    /// Appends a string, which must be shorter than 4 GiB.
    pub(crate) fn string(&mut self, string: &[u8]) {
        match u8::try_from(string.len()) {
            Ok(length @ 0..=0x3f) => self.put(&[0x80 | length], string),
            _ => {
                let length = u32::try_from(string.len()).unwrap_or(u32::MAX);
                let [one, two, three, four] = length.to_le_bytes();
                self.put(&[0xf0, one, two, three, four], string);
            }
        }
    }

    /// Appends an entry. `header` holds the bytes that select the entry's encoding, and `content` holds the
    /// data that follows them.
    fn put(&mut self, header: &[u8], content: &[u8]) {
        self.elements.extend_from_slice(header);
        self.elements.extend_from_slice(content);
        let length = header.len() + content.len();
        // Append the entry's length, which Redis uses to traverse the listpack backward. Each byte holds
        // seven bits of the length, starting with the most significant bits. The high bit is set in all bytes
        // but the first.
        for byte_index in (0..length_suffix_bytes(length)).rev() {
            let is_first = byte_index + 1 == length_suffix_bytes(length);
            let bits = u8::try_from(length >> (7 * byte_index) & 0x7f).unwrap_or_default();
            self.elements.push(if is_first { bits } else { bits | 0x80 });
        }
        self.count += 1;
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        let total_bytes = u32::try_from(self.elements.len() + 7).unwrap_or(u32::MAX);
        // A count that does not fit is stored as `u16::MAX`, which tells a reader to count the elements by
        // traversing the listpack.
        let count = u16::try_from(self.count).unwrap_or(u16::MAX);
        [&total_bytes.to_le_bytes(), &count.to_le_bytes()[..], &self.elements, b"\xff"].concat()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn unpack_all(encoding: Encoding, bytes: &[u8]) -> Result<Vec<Vec<u8>>, Error> {
        PackedReader::new(encoding, bytes)?.map(|element| element.map(PackedElement::into_bytes)).collect()
    }

    #[test]
    fn legacy_encodings_are_decoded() {
        let zipmap = b"\x02\x03foo\x03\x00bar\x05hello\x05\x02world..\xff";
        assert_eq!(unpack_all(Encoding::Zipmap, zipmap).unwrap(), [&b"foo"[..], b"bar", b"hello", b"world"]);
        let ziplist = b"\0\0\0\0\0\0\0\0\0\0\x00\x02ab\x04\xf3\x02\xfe\xff\x03\xc0\x00\x01\xfe\0\0\0\0\xf0\xff\xff\xff\xff";
        assert_eq!(unpack_all(Encoding::Ziplist, ziplist).unwrap(), [&b"ab"[..], b"2", b"-1", b"256", b"-1"]);
        let intset = b"\x02\0\0\0\x02\0\0\0\xfe\xff\x05\x00";
        assert_eq!(unpack_all(Encoding::Intset(0), intset).unwrap(), [&b"-2"[..], b"5"]);
        assert!(unpack_all(Encoding::Intset(0), b"\x03\0\0\0\x01\0\0\0\0\0\0").is_err());
    }

    proptest! {
        #[test]
        fn listpacks_round_trip(
            numbers: Vec<i64>, small in prop::collection::vec(-9_000i64..9_000, 0..9), lengths in prop::collection::vec(0usize..20_000, 0..9)
        ) {
            let (mut builder, mut expected) = (ListpackBuilder::default(), Vec::new());
            for number in numbers.into_iter().chain(small) {
                builder.integer(number);
                expected.push(number.to_string().into_bytes());
            }
            for length in lengths.into_iter().chain([63, 64, 16_376, 16_377, 16_378, 16_379]) {
                builder.string(&vec![7; length]);
                expected.push(vec![7; length]);
            }
            prop_assert_eq!(unpack_all(Encoding::Listpack, &builder.finish()).unwrap(), expected);
        }

        #[test]
        fn unpacking_never_panics(mut bytes: Vec<u8>) {
            bytes.push(0xff);
            for encoding in [Encoding::Listpack, Encoding::Ziplist, Encoding::Zipmap, Encoding::Intset(0)] {
                let _ = unpack_all(encoding, &bytes);
            }
        }
    }
}
