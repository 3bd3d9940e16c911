//! Reads RDB's primitive types (lengths, numbers and strings) from any reader.

use std::io::Read;

use crc::{CRC_64_REDIS, Crc, Digest, Table};

use crate::packed::PackedElement;
use crate::{Error, lzf};

pub(crate) static CHECKSUM: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// At most this much memory is allocated for a string before its bytes have been read, because the length
/// that the input declares may be wrong.
const PREALLOCATION_BYTES_MAX: u64 = 64 << 10;
/// The size of the pieces of [`Source::string_in_pieces`].
const PIECE_BYTES: usize = 64 << 10;
/// The estimated memory overhead of one string or collection element. It counts against the value's memory
/// limit, in addition to the bytes of the string or element.
const ELEMENT_OVERHEAD_BYTES: u64 = 32;

/// A length, or the code of a special string encoding (an integer or an LZF-compressed string), which RDB
/// stores in place of the string's length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Length {
    Plain(u64),
    Special(u8),
}

/// A reader of RDB input. It computes a running checksum, and limits the memory of each decoded value.
pub(crate) struct Source<R> {
    pub(crate) input: R,
    /// The running checksum of the input, if enabled.
    checksum: Option<Digest<'static, u64, Table<16>>>,
    value_bytes_max: u64,
    /// The part of `value_bytes_max` that remains for the current value.
    pub(crate) remaining_bytes: u64,
}

impl<R: Read> Source<R> {
    /// Reads from `input`. Each value may use up to `value_bytes_max` bytes of memory.
    pub(crate) fn new(input: R, value_bytes_max: u64) -> Source<R> {
        Source { input, checksum: None, value_bytes_max, remaining_bytes: value_bytes_max }
    }

    /// Starts computing the checksum.
    pub(crate) fn start_checksum(&mut self) {
        self.checksum = Some(CHECKSUM.digest());
    }

    /// The checksum of the bytes read since [`Source::start_checksum`].
    pub(crate) fn finish_checksum(&mut self) -> u64 {
        self.checksum.take().map_or(0, |checksum| checksum.finalize())
    }

    /// Resets the memory limit for a new value.
    pub(crate) fn begin_value(&mut self) {
        self.remaining_bytes = self.value_bytes_max;
    }

    /// The memory that the current value has taken so far, including the parts that were passed on.
    pub(crate) fn charged_bytes(&self) -> u64 {
        self.value_bytes_max - self.remaining_bytes
    }

    /// Counts an element of size `bytes`, plus [`ELEMENT_OVERHEAD_BYTES`], against the current value's memory
    /// limit.
    pub(crate) fn charge(&mut self, bytes: u64) -> Result<(), Error> {
        let remaining_bytes = self
            .remaining_bytes
            .checked_sub(bytes)
            .and_then(|remaining_bytes| remaining_bytes.checked_sub(ELEMENT_OVERHEAD_BYTES));
        self.remaining_bytes = remaining_bytes.ok_or(Error::TooLarge { bytes_max: self.value_bytes_max })?;
        Ok(())
    }

    /// Copies an element out of a compact encoding, such as a listpack, and counts the element against the
    /// memory limit.
    pub(crate) fn copy_element(&mut self, element: PackedElement<'_>) -> Result<Vec<u8>, Error> {
        let bytes = element.into_bytes();
        self.charge(bytes.len() as u64)?;
        Ok(bytes)
    }

    fn consume(&mut self, bytes: &[u8]) {
        self.checksum.iter_mut().for_each(|checksum| checksum.update(bytes));
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes)?;
        self.consume(&bytes);
        Ok(bytes)
    }

    /// Reads and discards `count` bytes.
    pub(crate) fn skip(&mut self, mut count: u64) -> Result<(), Error> {
        let mut buffer = [0; 4_096];
        while count > 0 {
            let length = buffer.len().min(usize::try_from(count).unwrap_or(usize::MAX));
            let piece = buffer.split_at_mut(length).0;
            self.input.read_exact(piece)?;
            self.consume(piece);
            count -= length as u64;
        }
        Ok(())
    }

    pub(crate) fn byte(&mut self) -> Result<u8, Error> {
        self.array().map(|[byte]| byte)
    }

    fn bytes(&mut self, count: u64) -> Result<Vec<u8>, Error> {
        self.charge(count)?;
        let mut bytes =
            Vec::with_capacity(usize::try_from(count.min(PREALLOCATION_BYTES_MAX)).unwrap_or_default());
        self.input.by_ref().take(count).read_to_end(&mut bytes)?;
        if (bytes.len() as u64) < count {
            return Err(Error::Truncated);
        }
        self.consume(&bytes);
        Ok(bytes)
    }

    fn length_or_encoding(&mut self) -> Result<Length, Error> {
        let first_byte = self.byte()?;
        let low_bits = u64::from(first_byte & 0x3f);
        Ok(match first_byte >> 6 {
            0 => Length::Plain(low_bits),
            1 => Length::Plain(low_bits << 8 | u64::from(self.byte()?)),
            2 if first_byte == 0x80 => Length::Plain(u32::from_be_bytes(self.array()?).into()),
            2 if first_byte == 0x81 => Length::Plain(u64::from_be_bytes(self.array()?)),
            2 => return Err(Error::Malformed("invalid length encoding")),
            _ => Length::Special(first_byte & 0x3f),
        })
    }

    /// Reads a number in RDB's length encoding. RDB uses that encoding for lengths and for most other
    /// numbers.
    pub(crate) fn length(&mut self) -> Result<u64, Error> {
        match self.length_or_encoding()? {
            Length::Plain(length) => Ok(length),
            Length::Special(_) => Err(Error::Malformed("expected a length, found a string encoding")),
        }
    }

    pub(crate) fn string(&mut self) -> Result<Vec<u8>, Error> {
        let length = self.length_or_encoding()?;
        self.string_with(length)
    }

    /// Like [`Source::string`], but passes the string to `sink` in pieces. All but the last have [`PIECE_BYTES`]. Only
    /// a compressed string is in memory as a whole.
    pub(crate) fn string_in_pieces(&mut self, mut sink: impl FnMut(Vec<u8>)) -> Result<(), Error> {
        match self.length_or_encoding()? {
            Length::Plain(length) => {
                for start in (0..length).step_by(PIECE_BYTES) {
                    sink(self.bytes((length - start).min(PIECE_BYTES as u64))?);
                }
            }
            encoding => self.string_with(encoding)?.chunks(PIECE_BYTES).map(<[u8]>::to_vec).for_each(sink),
        }
        Ok(())
    }

    /// Reads the rest of a string that begins with `length`.
    fn string_with(&mut self, length: Length) -> Result<Vec<u8>, Error> {
        let number = match length {
            Length::Plain(length) => return self.bytes(length),
            Length::Special(0) => i8::from_le_bytes(self.array()?).into(),
            Length::Special(1) => i16::from_le_bytes(self.array()?).into(),
            Length::Special(2) => i32::from_le_bytes(self.array()?),
            Length::Special(3) => {
                let (compressed, length) = (self.length()?, self.length()?);
                let compressed = self.bytes(compressed)?;
                self.charge(length)?;
                return lzf::decompress(&compressed, length);
            }
            Length::Special(_) => return Err(Error::Malformed("invalid string encoding")),
        };
        self.charge(0)?;
        Ok(number.to_string().into_bytes())
    }

    /// Reads a length, followed by that many items.
    pub(crate) fn sequence<T>(
        &mut self,
        mut read_item: impl FnMut(&mut Source<R>) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        (0..self.length()?).map(|_| read_item(self)).collect()
    }
}
