//! Encoding primitives for metadata records, handshakes and messages. Integers are
//! little-endian, strings and lists have a maximum length, and decoding never panics.

use crate::varint;
pub use crate::varint::{length as varint_bytes, put as put_varint};
use crate::version::{Hlc, Version};

/// The error with which every decoder rejects corrupt or hostile input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed bytes")]
pub struct Malformed;

/// A cursor over the remaining input.
pub struct Reader<'a> {
    bytes: &'a [u8],
}

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { bytes }
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (array, remaining) = self.bytes.split_first_chunk().ok_or(Malformed)?;
        self.bytes = remaining;
        Ok(*array)
    }

    pub fn u8(&mut self) -> Result<u8, Malformed> {
        self.array().map(u8::from_le_bytes)
    }

    pub fn u16(&mut self) -> Result<u16, Malformed> {
        self.array().map(u16::from_le_bytes)
    }

    pub fn u32(&mut self) -> Result<u32, Malformed> {
        self.array().map(u32::from_le_bytes)
    }

    pub fn u64(&mut self) -> Result<u64, Malformed> {
        self.array().map(u64::from_le_bytes)
    }

    pub fn u128(&mut self) -> Result<u128, Malformed> {
        self.array().map(u128::from_le_bytes)
    }

    pub fn i64(&mut self) -> Result<i64, Malformed> {
        self.array().map(i64::from_le_bytes)
    }

    /// Reads a timestamp and a node ID.
    pub fn version(&mut self) -> Result<Version, Malformed> {
        Ok(Version { hlc: Hlc(self.u64()?), node: self.u64()? })
    }

    /// Whether all input has been consumed.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Reads an integer written by [`put_varint`].
    pub fn varint(&mut self) -> Result<u64, Malformed> {
        let (value, remaining) = varint::take(self.bytes).ok_or(Malformed)?;
        self.bytes = remaining;
        Ok(value)
    }

    /// Consumes all remaining bytes.
    pub fn take_remaining(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.bytes)
    }

    /// Consumes the next `length` bytes.
    pub fn bytes(&mut self, length: usize) -> Result<&'a [u8], Malformed> {
        self.bytes.split_off(..length).ok_or(Malformed)
    }

    /// Reads the output of [`put_length_prefixed`].
    pub fn length_prefixed(&mut self) -> Result<&'a [u8], Malformed> {
        let length = usize::try_from(self.varint()?).map_err(|_| Malformed)?;
        self.bytes(length)
    }

    pub fn bool(&mut self) -> Result<bool, Malformed> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed),
        }
    }

    /// Reads a string that [`put_text`] has written. Fails if it is longer than `bytes_max` bytes.
    pub fn text(&mut self, bytes_max: usize) -> Result<String, Malformed> {
        let length = usize::from(self.u16()?);
        if length > bytes_max {
            return Err(Malformed);
        }
        std::str::from_utf8(self.bytes(length)?).map(str::to_owned).map_err(|_| Malformed)
    }

    /// Reads an item count that [`put_count`] has written, and then that many items. Fails if the count
    /// exceeds `count_max`. Memory is allocated only as items are decoded, so a corrupt or forged count
    /// cannot cause a large allocation.
    pub fn list<T>(
        &mut self,
        count_max: usize,
        mut read_item: impl FnMut(&mut Reader<'a>) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        let count = usize::from(self.u16()?);
        if count > count_max {
            return Err(Malformed);
        }
        (0..count).map(|_| read_item(self)).collect()
    }

    /// Reads items with `read_item` until no bytes remain. `read_item` must consume at least one byte.
    pub fn until_end<T>(
        &mut self,
        mut read_item: impl FnMut(&mut Reader<'a>) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        std::iter::from_fn(|| (!self.is_empty()).then(|| read_item(self))).collect()
    }

    /// Reads an optional item written by [`put_option`].
    pub fn option<T>(
        &mut self,
        read_item: impl FnOnce(&mut Reader<'a>) -> Result<T, Malformed>,
    ) -> Result<Option<T>, Malformed> {
        if self.bool()? { read_item(self).map(Some) } else { Ok(None) }
    }

    /// Fails if any bytes remain.
    pub fn expect_end(&self) -> Result<(), Malformed> {
        if self.bytes.is_empty() { Ok(()) } else { Err(Malformed) }
    }
}

/// Appends a length-prefixed string. Panics if the string is longer than 65,535 bytes, but all callers
/// enforce much lower limits.
pub fn put_text(out: &mut Vec<u8>, text: &str) {
    put_count(out, text.len());
    out.extend_from_slice(text.as_bytes());
}

/// Appends `value` in the format that [`Reader::u64`] reads.
#[inline]
pub fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Appends `version` in the format that [`Reader::version`] reads.
#[inline]
pub fn put_version(out: &mut Vec<u8>, version: Version) {
    put_u64(out, version.hlc.0);
    put_u64(out, version.node);
}

/// Appends an item count. Panics if the count exceeds 65,535, but all callers enforce lower limits.
pub fn put_count(out: &mut Vec<u8>, count: usize) {
    let count = u16::try_from(count).expect("callers limit the length of lists and strings");
    out.extend_from_slice(&count.to_le_bytes());
}

/// Appends an optional item: the byte 0 for `None`, or the byte 1 followed by the bytes that `put_item`
/// appends.
pub fn put_option<T>(out: &mut Vec<u8>, item: Option<T>, put_item: impl FnOnce(&mut Vec<u8>, T)) {
    out.push(u8::from(item.is_some()));
    if let Some(item) = item {
        put_item(out, item);
    }
}

/// Appends the length of `bytes` as a varint, and then `bytes`.
pub fn put_length_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}
