//! The calculations for `BITCOUNT`, `BITPOS` and `BITOP`, which treat a string as an array of bits, and the
//! handling of range arguments.
//!
//! Bit 0 is the most significant bit of the first byte.

use std::ops::Range;

/// A string that is stored in chunks is copied and examined in parts of this size.
const WINDOW_BYTES: usize = 256 << 10;

/// The unit of a range's offsets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RangeUnit {
    #[default]
    Byte,
    Bit,
}

/// A half-open range of bit offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BitRange {
    start: usize,
    end: usize,
}

impl BitRange {
    /// All bits of a string of `length` bytes.
    pub(crate) fn all(length: usize) -> BitRange {
        BitRange { start: 0, end: length * 8 }
    }

    /// Resolves the inclusive range `start` to `end` in a string of `length` bytes. Negative offsets count
    /// from the end. Returns `None` if the range is empty.
    pub(crate) fn resolve(length: usize, start: i64, end: i64, unit: RangeUnit) -> Option<BitRange> {
        let bits_per_unit = if unit == RangeUnit::Bit { 1 } else { 8 };
        let (start, end) = clamp_range(length * 8 / bits_per_unit, start, end)?;
        Some(BitRange { start: start * bits_per_unit, end: end * bits_per_unit })
    }

    /// Splits the range into parts of at most [`WINDOW_BYTES`]. For each part, yields the indexes of the bytes that it
    /// touches, and its bits counted from the start of the first of those bytes.
    pub(crate) fn windows(self) -> impl Iterator<Item = (Range<usize>, BitRange)> {
        let end_index = self.end.div_ceil(8);
        (self.start / 8..end_index).step_by(WINDOW_BYTES).map(move |first_index| {
            let (bytes, skipped_bits) =
                (first_index..end_index.min(first_index + WINDOW_BYTES), first_index * 8);
            let end = self.end.min(bytes.end * 8) - skipped_bits;
            (bytes, BitRange { start: self.start.saturating_sub(skipped_bits), end })
        })
    }
}

/// Whether both offsets are negative and `start` is after `end`. `GETRANGE` and `BITCOUNT` treat such a range
/// as empty. `BITPOS` does not make this check: if both offsets lie before the start of the string, both are
/// clamped to 0, and `BITPOS` searches the first byte or bit.
pub(crate) fn is_backward(start: i64, end: i64) -> bool {
    start < 0 && end < 0 && start > end
}

/// Converts the inclusive range `start` to `end` into a half-open range in a sequence of `length` elements.
/// Negative offsets count from the end, and an offset that lies before the first element is clamped to 0.
/// Returns `None` if the range is empty.
pub(crate) fn clamp_range(length: usize, start: i64, end: i64) -> Option<(usize, usize)> {
    let length = i64::try_from(length).ok()?;
    let resolve_index = |index: i64| if index < 0 { (index + length).max(0) } else { index };
    let (start, end) = (resolve_index(start), resolve_index(end).min(length - 1));
    if start > end {
        return None;
    }
    Some((usize::try_from(start).ok()?, usize::try_from(end + 1).ok()?))
}

/// The bit at `offset`. Bits past the end of `bytes` are zero.
pub(crate) fn bit_at(bytes: &[u8], offset: u64) -> bool {
    let byte = usize::try_from(offset >> 3).ok().and_then(|index| bytes.get(index));
    byte.is_some_and(|byte| byte & (0x80 >> (offset & 7)) != 0)
}

/// How many bits of `range` are set.
pub(crate) fn count_ones(bytes: &[u8], range: BitRange) -> u64 {
    let (head, body, tail) = split_range(bytes, range);
    let partial_byte_ones = head.map_or(0, count_masked_ones) + tail.map_or(0, count_masked_ones);
    let (words, remaining_bytes) = body.as_chunks::<8>();
    let word_ones: u64 = words.iter().map(|word| u64::from(u64::from_le_bytes(*word).count_ones())).sum();
    let remaining_ones: u64 = remaining_bytes.iter().map(|byte| u64::from(byte.count_ones())).sum();
    partial_byte_ones + word_ones + remaining_ones
}

/// The position of the first bit of `range` that equals `bit`.
pub(crate) fn find_bit(bytes: &[u8], range: BitRange, bit: bool) -> Option<u64> {
    let (head, body, tail) = split_range(bytes, range);
    let first_byte = range.start / 8;
    let find_in_byte = |index: usize, byte: u8, mask: u8| {
        let matching_bits = if bit { byte & mask } else { !byte & mask };
        (matching_bits != 0).then(|| index as u64 * 8 + u64::from(matching_bits.leading_zeros()))
    };
    let body_start = first_byte + usize::from(head.is_some());
    let byte_without_match = if bit { 0x00 } else { 0xff };
    head.and_then(|(byte, mask)| find_in_byte(first_byte, byte, mask))
        .or_else(|| {
            let index = body.iter().position(|byte| *byte != byte_without_match)?;
            find_in_byte(body_start + index, *body.get(index)?, 0xff)
        })
        .or_else(|| tail.and_then(|(byte, mask)| find_in_byte(body_start + body.len(), byte, mask)))
}

/// A byte that is only partly within a range, and a mask of its bits that are within the range. `None` if
/// there is no such byte.
type PartialByte = Option<(u8, u8)>;

/// Splits the bits of `bytes` that are in `range` into a partial first byte, whole bytes, and a partial last
/// byte.
fn split_range(bytes: &[u8], range: BitRange) -> (PartialByte, &[u8], PartialByte) {
    let byte_at = |index: usize| bytes.get(index).copied().unwrap_or_default();
    let (first_index, last_index) = (range.start / 8, range.end / 8);
    let front_mask = 0xffu8 >> (range.start % 8);
    let back_mask = !(0xffu8 >> (range.end % 8));
    if first_index == last_index {
        return (Some((byte_at(first_index), front_mask & back_mask)), &[], None);
    }
    let body_start = range.start.div_ceil(8);
    let head = (!range.start.is_multiple_of(8)).then(|| (byte_at(first_index), front_mask));
    let tail = (!range.end.is_multiple_of(8)).then(|| (byte_at(last_index), back_mask));
    (head, bytes.get(body_start..last_index).unwrap_or_default(), tail)
}

fn count_masked_ones((byte, mask): (u8, u8)) -> u64 {
    u64::from((byte & mask).count_ones())
}

/// The operation of a `BITOP`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString)]
#[strum(ascii_case_insensitive)]
pub(crate) enum BitOperation {
    And,
    Or,
    /// Sets the bits that are set in an odd number of sources.
    Xor,
    /// Inverts its single source.
    Not,
    /// Sets the bits of the first source that no other source has.
    Diff,
    /// Sets the bits of the other sources that the first source lacks.
    Diff1,
    /// Sets the bits of the first source that another source has too.
    AndOr,
    /// Sets the bits that exactly one source has.
    One,
}

/// The result of a `BITOP`, built from one source at a time. Shorter sources are padded with zeros.
pub(crate) struct BitopAccumulator {
    operation: BitOperation,
    bytes: Vec<u8>,
    /// Used only by AND: the length of the shortest source so far. All bytes of the result beyond that length
    /// are already zero, so they need not be cleared again for later sources.
    shortest_source_len: usize,
    /// For `ONE`, the bits that several sources have. For `DIFF`, `DIFF1` and `ANDOR`, the first source.
    operand: Option<Vec<u8>>,
}

impl BitopAccumulator {
    /// Starts with all bits set for AND and NOT, and with all bits clear for OR and XOR. (NOT is computed as
    /// an XOR with all ones.) `length` is the length of the longest source.
    pub(crate) fn new(operation: BitOperation, length: usize) -> BitopAccumulator {
        let identity = if matches!(operation, BitOperation::And | BitOperation::Not) { 0xff } else { 0 };
        BitopAccumulator {
            operation,
            bytes: vec![identity; length],
            shortest_source_len: length,
            operand: None,
        }
    }

    /// Combines the result with `source`, a string that the command names as a source `occurrences` times.
    pub(crate) fn add(&mut self, source: &[u8], occurrences: usize) {
        let (length, pairs) = (self.bytes.len(), self.bytes.iter_mut().zip(source));
        match self.operation {
            BitOperation::One => {
                for ((byte, source_byte), repeated) in
                    pairs.zip(self.operand.get_or_insert_with(|| vec![0; length]))
                {
                    *repeated |= source_byte & if occurrences > 1 { 0xff } else { *byte };
                    *byte |= source_byte;
                }
            }
            BitOperation::Diff | BitOperation::Diff1 | BitOperation::AndOr => {
                if self.operand.is_some() || occurrences > 1 {
                    pairs.for_each(|(byte, source_byte)| *byte |= source_byte);
                }
                self.operand.get_or_insert_with(|| source.to_vec()).resize(length, 0);
            }
            BitOperation::And => {
                pairs.for_each(|(byte, source_byte)| *byte &= source_byte);
                self.bytes.get_mut(source.len()..self.shortest_source_len).unwrap_or_default().fill(0);
                self.shortest_source_len = self.shortest_source_len.min(source.len());
            }
            BitOperation::Or => pairs.for_each(|(byte, source_byte)| *byte |= source_byte),
            BitOperation::Xor if occurrences.is_multiple_of(2) => {}
            BitOperation::Xor | BitOperation::Not => {
                pairs.for_each(|(byte, source_byte)| *byte ^= source_byte);
            }
        }
    }

    /// Returns the result of combining all added sources.
    pub(crate) fn into_bytes(mut self) -> Vec<u8> {
        for (byte, operand) in self.bytes.iter_mut().zip(self.operand.unwrap_or_default()) {
            *byte = match self.operation {
                BitOperation::Diff => operand & !*byte,
                BitOperation::AndOr => operand & *byte,
                _ => *byte & !operand,
            };
        }
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn ranges_are_clamped_as_in_redis() {
        assert_eq!(clamp_range(5, 0, -1), Some((0, 5)));
        assert_eq!(clamp_range(5, -3, -1), Some((2, 5)));
        assert_eq!(clamp_range(5, -100, 100), Some((0, 5)));
        assert_eq!(clamp_range(5, 1, 1), Some((1, 2)));
        assert_eq!(clamp_range(5, -100, -50), Some((0, 1)), "Redis clamps both offsets to 0");
        for (start, end) in [(3, 2), (5, 9), (-1, -2), (i64::MAX, i64::MAX)] {
            assert_eq!(clamp_range(5, start, end), None, "{start} {end}");
        }
        assert_eq!(clamp_range(5, -50, -100), Some((0, 1)));
        assert!(is_backward(-50, -100) && !is_backward(-100, -50) && !is_backward(1, 0));
        assert_eq!(clamp_range(0, 0, -1), None);
        assert_eq!(clamp_range(0, i64::MIN, i64::MAX), None);
    }

    #[test]
    fn bit_counts_match_the_redis_documentation() {
        let count_range = |start, end, unit| {
            count_ones(b"foobar", BitRange::resolve(b"foobar".len(), start, end, unit).unwrap())
        };
        assert_eq!(count_ones(b"foobar", BitRange::all(b"foobar".len())), 26);
        assert_eq!(count_range(0, 0, RangeUnit::Byte), 4);
        assert_eq!(count_range(1, 1, RangeUnit::Byte), 6);
        assert_eq!(count_range(5, 30, RangeUnit::Bit), 17);
        assert_eq!(count_ones(b"", BitRange::all(b"".len())), 0);
    }

    #[test]
    fn bit_positions_match_the_redis_documentation() {
        let bytes = b"\xff\xf0\x00";
        assert_eq!(find_bit(bytes, BitRange::all(bytes.len()), false), Some(12));
        let bytes = b"\x00\xff\xf0";
        assert_eq!(
            find_bit(bytes, BitRange::resolve(bytes.len(), 2, -1, RangeUnit::Byte).unwrap(), true),
            Some(16)
        );
        assert_eq!(
            find_bit(bytes, BitRange::resolve(bytes.len(), 7, 15, RangeUnit::Bit).unwrap(), true),
            Some(8)
        );
        assert_eq!(find_bit(b"\0\0", BitRange::all(b"\0\0".len()), true), None);
        assert_eq!(find_bit(b"\xff", BitRange::all(b"\xff".len()), false), None);
    }

    fn combine(operation: BitOperation, sources: &[Vec<u8>]) -> Vec<u8> {
        let mut result = BitopAccumulator::new(operation, sources.iter().map(Vec::len).max().unwrap_or(0));
        sources.iter().for_each(|source| result.add(source, 1));
        result.into_bytes()
    }

    #[test]
    fn the_result_of_bitop_is_as_long_as_the_longest_source() {
        let sources = [b"abc".to_vec(), b"a".to_vec()];
        assert_eq!(combine(BitOperation::And, &sources), b"a\0\0");
        assert_eq!(combine(BitOperation::Or, &sources), b"abc");
        assert_eq!(combine(BitOperation::Xor, &sources), b"\0bc");
        assert_eq!(combine(BitOperation::And, &[b"a".to_vec(), b"abc".to_vec()]), b"a\0\0");
        assert_eq!(combine(BitOperation::Not, &[b"\x0f".to_vec()]), b"\xf0");
        assert_eq!(combine(BitOperation::Or, &[vec![], vec![]]), b"");
        assert_eq!("xOr".parse().ok(), Some(BitOperation::Xor));
        assert_eq!("nand".parse::<BitOperation>().ok(), None);
    }

    fn naive_bits(bytes: &[u8], start: u64, end: u64) -> Vec<bool> {
        (start..=end).map(|bit| bit_at(bytes, bit)).collect()
    }

    proptest! {
        #[test]
        fn count_and_position_agree_with_a_naive_bit_by_bit_implementation(
            bytes in prop::collection::vec(prop_oneof![Just(0u8), Just(0xff), any::<u8>()], 1..24),
            a in 0i64..192,
            b in 0i64..192,
        ) {
            let last = i64::try_from(bytes.len()).unwrap() * 8 - 1;
            let (start, end) = (a.min(b).min(last), a.max(b).min(last));
            let range = BitRange::resolve(bytes.len(), start, end, RangeUnit::Bit).unwrap();
            let start = start.unsigned_abs();
            let bits = naive_bits(&bytes, start, end.unsigned_abs());
            prop_assert_eq!(count_ones(&bytes, range), bits.iter().filter(|bit| **bit).count() as u64);
            for wanted in [false, true] {
                let expected = bits.iter().position(|bit| *bit == wanted).map(|index| index as u64 + start);
                prop_assert_eq!(find_bit(&bytes, range, wanted), expected);
            }
        }
    }
}
