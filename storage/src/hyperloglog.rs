//! HyperLogLog as a CRDT: items can be added on different nodes concurrently, and the results are merged.
//!
//! A HyperLogLog is a string in Redis's format, so it can be copied to and from Redis:
//!
//! ```text
//! "HYLL" | encoding u8 | 3 unused bytes | cached count u64 (little-endian) | 16384 registers
//! ```
//!
//! Encoding 0 (dense) packs 6 bits per register, starting at the lowest bit of the first byte. Encoding 1
//! (sparse) is run-length encoded. Gyre reads both encodings, and writes the sparse one while it is short.
//! It never uses the cached count. A cached count whose highest bit is set is invalid.
//!
//! In this file, "register" means one of the 16,384 counters of a HyperLogLog, not the cell that holds a
//! key's string. A register's value is called its *rank*.
//!
//! Each actor (one run of one node's process) records its additions (`PFADD`) in its own cell, which holds a
//! complete HyperLogLog (a *sketch*) and is stored like an element of a collection. The key's value is the
//! register-wise maximum of these cells and of the key's stored string, if it has one (for example, a
//! HyperLogLog that was written with `SET`).

use crate::elements::{ElementId, ElementKind, Elements};

/// Number of hash bits that select the register.
pub const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
/// The header before the registers, with the cached count marked invalid.
const HEADER: &[u8; 16] = b"HYLL\0\0\0\0\0\0\0\0\0\0\0\x80";
const DENSE_BYTES: usize = HEADER.len() + REGISTERS * 6 / 8;
/// The position of the encoding's number in the header.
const ENCODING_OFFSET: usize = 4;
/// The sparse encoding is used up to this length, as with Redis's default `hll-sparse-max-bytes`.
const SPARSE_BYTES_MAX: usize = 3_000;

/// The error for a string that is not a valid HyperLogLog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HyperLogLogError {
    #[error("WRONGTYPE Key is not a valid HyperLogLog string value.")]
    WrongType,
    /// The header is valid, but the body is not.
    #[error("INVALIDOBJ Corrupted HLL object detected")]
    Corrupt,
}

/// A HyperLogLog, held as a string in the dense encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HyperLogLog(Vec<u8>);

/// An empty HyperLogLog.
impl Default for HyperLogLog {
    fn default() -> HyperLogLog {
        let mut dense = HEADER.to_vec();
        dense.resize(DENSE_BYTES, 0);
        HyperLogLog(dense)
    }
}

impl HyperLogLog {
    /// Parses a string in either encoding.
    pub fn parse(string: &[u8]) -> Result<HyperLogLog, HyperLogLogError> {
        let (header, body) = string.split_first_chunk::<16>().ok_or(HyperLogLogError::WrongType)?;
        match header {
            [b'H', b'Y', b'L', b'L', 0, ..] if string.len() == DENSE_BYTES => {
                Ok(HyperLogLog([HEADER, body].concat()))
            }
            [b'H', b'Y', b'L', b'L', 1, ..] => decode_sparse(body).ok_or(HyperLogLogError::Corrupt),
            _ => Err(HyperLogLogError::WrongType),
        }
    }

    /// The dense encoding.
    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// The sparse encoding if it is short, and otherwise the dense one.
    pub fn into_compact_bytes(self) -> Vec<u8> {
        self.encode_sparse().unwrap_or(self.0)
    }

    /// The inverse of [`decode_sparse`]. Returns `None` if the result would be too long, or a rank is above 32.
    fn encode_sparse(&self) -> Option<Vec<u8>> {
        let (mut out, mut encoded_count) = (HEADER.to_vec(), 0);
        *out.get_mut(ENCODING_OFFSET)? = 1;
        let put_zeros = |out: &mut Vec<u8>, count: usize| match count.checked_sub(1).map(usize::to_le_bytes) {
            None => {}
            Some([low @ 0..64, 0, ..]) => out.push(low),
            Some([low, high, ..]) => out.extend([0x40 | high, low]),
        };
        for (index, rank) in self.registers().enumerate().filter(|(_, rank)| *rank > 0) {
            if rank > 32 || out.len() > SPARSE_BYTES_MAX {
                return None;
            }
            put_zeros(&mut out, index - encoded_count);
            out.push(0x80 | (rank - 1) << 2);
            encoded_count = index + 1;
        }
        put_zeros(&mut out, REGISTERS - encoded_count);
        Some(out)
    }

    /// Sets register `index` to the value `rank`, unless its value is already at least that high. Returns
    /// whether the register changed.
    pub fn raise_register(&mut self, index: usize, rank: u8) -> bool {
        let (byte, shift) = (HEADER.len() + index * 6 / 8, index * 6 % 8);
        let Some([low_byte, rest @ ..]) = self.0.get_mut(byte..) else { return false };
        let (mut padding, rank) = (0, u16::from(rank & 63));
        // A register can span two bytes. The last register lies within the final byte, so `padding` replaces
        // the missing second byte.
        let high_byte = rest.first_mut().unwrap_or(&mut padding);
        let word = u16::from_le_bytes([*low_byte, *high_byte]);
        let has_changed = word >> shift & 63 < rank;
        if has_changed {
            [*low_byte, *high_byte] = (word & !(63 << shift) | rank << shift).to_le_bytes();
        }
        has_changed
    }

    /// Merges `other` into `self`. Returns whether any register changed.
    pub fn merge(&mut self, other: &HyperLogLog) -> bool {
        (0..)
            .zip(other.registers())
            .fold(false, |has_changed, (index, rank)| self.raise_register(index, rank) || has_changed)
    }

    /// All registers, in index order.
    pub fn registers(&self) -> impl Iterator<Item = u8> {
        let (triples, _) = self.0.get(HEADER.len()..).unwrap_or_default().as_chunks::<3>();
        triples.iter().flat_map(|[a, b, c]| [a & 63, a >> 6 | b << 2 & 63, b >> 4 | c << 4 & 63, c >> 2])
    }

    /// Merges the key's string `value` with the sketches in `elements`. Returns `None` if the key has neither
    /// a string nor a sketch.
    pub(crate) fn merged_string(value: Option<&[u8]>, elements: &Elements) -> Option<Vec<u8>> {
        let mut cells =
            elements.iter(ElementKind::Sketch, 0).filter_map(|cell| HyperLogLog::parse(cell.value()).ok());
        let first_sketch = match value {
            Some(value) => HyperLogLog::parse(value),
            None => Ok(cells.next()?),
        };
        // If the string is not a HyperLogLog, return it and ignore the sketches. (Counter cells are likewise
        // ignored if the string is not an integer.)
        let Ok(mut merged) = first_sketch else { return value.map(<[u8]>::to_vec) };
        for cell in cells {
            merged.merge(&cell);
        }
        Some(merged.into_compact_bytes())
    }
}

impl ElementId {
    /// The ID of the element that holds the HyperLogLog additions of `actor`.
    pub fn sketch(actor: u64) -> ElementId {
        ElementId { kind: ElementKind::Sketch, raw: actor.into() }
    }
}

/// Decodes the sparse encoding. The bit patterns `00nnnnnn` and `01nnnnnn nnnnnnnn` stand for n + 1 registers
/// of value 0, and `1vvvvvnn` stands for n + 1 registers of value v + 1.
fn decode_sparse(body: &[u8]) -> Option<HyperLogLog> {
    let (mut decoded, mut index, mut bytes) = (HyperLogLog::default(), 0, body.iter().copied());
    while let Some(byte) = bytes.next() {
        let (rank, extra_registers) = match byte >> 6 {
            0 => (0, usize::from(byte)),
            1 => (0, usize::from(byte & 63) << 8 | usize::from(bytes.next()?)),
            _ => ((byte >> 2 & 31) + 1, usize::from(byte & 3)),
        };
        let end = index + extra_registers + 1;
        if end > REGISTERS {
            return None;
        }
        if rank > 0 {
            for index in index..end {
                decoded.raise_register(index, rank);
            }
        }
        index = end;
    }
    (index == REGISTERS).then_some(decoded)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_compact_encoding_preserves_every_register(
            registers in prop::collection::vec((prop_oneof![0..200_usize, 0..REGISTERS, Just(REGISTERS - 1)], 1..34_u8), 0..20),
            filled_count in prop_oneof![Just(0), 0..4_000_usize],
        ) {
            let mut sketch = HyperLogLog::default();
            for (index, rank) in registers.iter().copied().chain((0..filled_count).map(|index| (index * 3, 1))) {
                sketch.raise_register(index, rank);
            }
            let bytes = sketch.clone().into_compact_bytes();
            prop_assert_eq!(HyperLogLog::parse(&bytes), Ok(sketch));
            if filled_count == 0 && registers.iter().all(|(_, rank)| *rank <= 32) {
                prop_assert!(bytes.len() <= HEADER.len() + 2 + 3 * registers.len());
            }
        }
    }
}
