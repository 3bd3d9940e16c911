//! BITFIELD: integers of up to 64 bits, at any bit offset in a string.

use std::cell::Cell;
use std::ops::Range;

use gyre_protocol::Reply;
use gyre_storage::ChunkedString;

use super::edit::{StringEditor, check_length};
use super::{RmwEffect, RmwError, RmwReply, STRING_BYTES_MAX};

/// The position and type of an integer within a string. The integer is stored with its most significant bit
/// first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BitField {
    /// Whether the integer is signed, in two's complement.
    pub is_signed: bool,
    /// The width: 1 to 64 bits if the integer is signed, and 1 to 63 bits if it is unsigned.
    pub bits: u8,
    /// The index of the field's first bit, counted from the most significant bit of the string's first byte.
    pub offset: u64,
}

/// The operation of a subcommand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr)]
pub enum BitAction {
    /// `GET`: replies with the value.
    Get,
    /// `SET`: replies with the old value.
    Set,
    /// `INCRBY`: replies with the new value.
    Add,
}

/// How to handle a number that does not fit in the field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr, strum::EnumString)]
#[strum(ascii_case_insensitive)]
pub enum Overflow {
    /// Keep the low bits.
    Wrap,
    /// Clamp to the field's minimum or maximum.
    #[strum(serialize = "sat")]
    Saturate,
    /// Write nothing, and reply with nil.
    Fail,
}

/// One `GET`, `SET` or `INCRBY` subcommand of BITFIELD.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BitSubcommand {
    pub field: BitField,
    pub action: BitAction,
    pub overflow: Overflow,
    /// The value to set, or the increment.
    pub operand: i64,
}

/// The encoded size of a [`BitSubcommand`] in an [`Rmw::BitField`](super::Rmw::BitField).
const SUBCOMMAND_BYTES: usize = 20;

impl BitField {
    /// Reads the field from `string`. Bits past the end read as zeros.
    pub fn get(self, string: &[u8]) -> i64 {
        to_i64(self.decode_window(self.window(string) << (self.offset % 8)))
    }

    /// Like [`BitField::get`], but for a string that may be stored in chunks.
    pub fn get_chunked(self, string: ChunkedString<'_>) -> i64 {
        let (first, end) = self.byte_range();
        BitField { offset: self.offset % 8, ..self }.get(&string.get(first..end))
    }

    /// The field's *window*: the 16 bytes of `string` that start at the field's first byte. The window always
    /// contains the whole field, which spans at most nine bytes.
    fn window(self, string: &[u8]) -> i128 {
        let mut window = [0; 16];
        let source =
            usize::try_from(self.offset / 8).ok().and_then(|at| string.get(at..)).unwrap_or_default();
        window.iter_mut().zip(source).for_each(|(to, byte)| *to = *byte);
        i128::from_be_bytes(window)
    }

    /// Interprets the leading bits of `window` as a value of this field.
    fn decode_window(self, window: i128) -> i128 {
        let unused_bits = 128 - u32::from(self.bits);
        if self.is_signed {
            window >> unused_bits
        } else {
            (window.cast_unsigned() >> unused_bits).cast_signed()
        }
    }

    fn set(self, string: &mut [u8], value: i128) {
        let shift = 128 - u32::from(self.bits) - u32::try_from(self.offset % 8).unwrap_or_default();
        let mask = ((1 << self.bits) - 1) << shift;
        let window = (self.window(string) & !mask) | ((value << shift) & mask);
        let to =
            usize::try_from(self.offset / 8).ok().and_then(|at| string.get_mut(at..)).unwrap_or_default();
        to.iter_mut().zip(window.to_be_bytes()).for_each(|(to, byte)| *to = byte);
    }

    /// Fits `value` into the field. Returns `None` if it is out of range and `overflow` is
    /// [`Overflow::Fail`].
    fn fit(self, value: i128, overflow: Overflow) -> Option<i128> {
        let width = u32::from(self.bits) - u32::from(self.is_signed);
        let (min, max) = (if self.is_signed { -(1 << width) } else { 0 }, (1 << width) - 1);
        match overflow {
            _ if (min..=max).contains(&value) => Some(value),
            Overflow::Wrap => Some(self.decode_window(value << (128 - u32::from(self.bits)))),
            Overflow::Saturate => Some(value.clamp(min, max)),
            Overflow::Fail => None,
        }
    }

    /// The index of the field's first byte, and the index just past its last byte.
    fn byte_range(self) -> (usize, usize) {
        let to_index = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        (to_index(self.offset / 8), to_index(self.offset.saturating_add(u64::from(self.bits)).div_ceil(8)))
    }
}

impl BitSubcommand {
    /// Appends the encoding to `out`.
    pub fn encode(self, out: &mut Vec<u8>) {
        let BitField { is_signed, bits, offset } = self.field;
        out.extend_from_slice(&[self.action as u8, self.overflow as u8, u8::from(is_signed), bits]);
        out.extend_from_slice(&offset.to_le_bytes());
        out.extend_from_slice(&self.operand.to_le_bytes());
    }

    fn decode(bytes: &[u8; SUBCOMMAND_BYTES]) -> Option<BitSubcommand> {
        let [action, overflow, signed_flag, bits, number_bytes @ ..] = *bytes;
        let (offset, operand) = number_bytes.split_first_chunk()?;
        let (operand, _) = operand.split_first_chunk()?;
        let is_signed = [false, true].get(usize::from(signed_flag)).copied()?;
        (1..=63 + signed_flag).contains(&bits).then_some(BitSubcommand {
            field: BitField { is_signed, bits, offset: u64::from_le_bytes(*offset) },
            action: BitAction::from_repr(usize::from(action))?,
            overflow: Overflow::from_repr(usize::from(overflow))?,
            operand: i64::from_le_bytes(*operand),
        })
    }

    /// Runs the subcommand on `string`. If the subcommand writes, `string` must be long enough to contain the
    /// whole field. Returns `None` if the result overflows under [`Overflow::Fail`].
    fn run(self, string: &mut [u8]) -> Option<i64> {
        let BitSubcommand { field, action, overflow, operand } = self;
        let old = field.get(string);
        let new = match action {
            BitAction::Get => return Some(old),
            BitAction::Add => i128::from(old) + i128::from(operand),
            // As in Redis, an unsigned field treats a negative operand as a very large number.
            BitAction::Set if !field.is_signed => i128::from(operand.cast_unsigned()),
            BitAction::Set => i128::from(operand),
        };
        let new = field.fit(new, overflow)?;
        field.set(string, new);
        Some(if action == BitAction::Set { old } else { to_i64(new) })
    }
}

/// Decodes a sequence of subcommands. Returns `None` if `bytes` is malformed.
pub(super) fn decode_subcommands(bytes: &[u8]) -> Option<Vec<BitSubcommand>> {
    let (subcommands, trailing_bytes) = bytes.as_chunks();
    trailing_bytes.is_empty().then(|| subcommands.iter().map(BitSubcommand::decode).collect())?
}

/// Runs BITFIELD. The string is padded with zeros until it contains the field of every `SET` and `INCRBY`
/// subcommand, even of a subcommand that then fails because of an overflow.
pub(super) fn run(string: StringEditor<'_>, subcommands: &[BitSubcommand]) -> Result<RmwEffect, RmwError> {
    let writing_subcommands = subcommands.iter().filter(|subcommand| subcommand.action != BitAction::Get);
    let length_min = writing_subcommands.map(|subcommand| subcommand.field.byte_range().1).max().unwrap_or(0);
    check_length(length_min, STRING_BYTES_MAX)?;
    let length = length_min.max(string.len());
    let ranges = subcommands.iter().map(|subcommand| subcommand.field.byte_range());
    let ranges: Vec<_> = ranges.map(|(start, end)| start.min(length)..end.min(length)).collect();
    let has_changed_field = Cell::new(false);
    let run_all = |bytes: &mut [u8], locate: &dyn Fn(usize) -> usize| {
        let run = |(subcommand, range): (&BitSubcommand, &Range<usize>)| {
            // Only a `GET` can refer to a field beyond the end of the padded string. Such a field reads as 0.
            let start = if range.is_empty() { bytes.len() } else { locate(range.start) };
            let field =
                BitField { offset: start as u64 * 8 + subcommand.field.offset % 8, ..subcommand.field };
            let old = field.get(bytes);
            let result = BitSubcommand { field, ..*subcommand }.run(bytes);
            has_changed_field.update(|has_changed| has_changed || field.get(bytes) != old);
            result.map_or(Reply::Null, Reply::Integer)
        };
        subcommands.iter().zip(&ranges).map(run).collect()
    };
    let (row, replies) = match string.edit_ranges(&ranges, run_all) {
        // As in Redis, the command counts as a write even if a later subcommand has undone the change.
        (None, _) if has_changed_field.get() => string.always_writing().edit_ranges(&ranges, run_all),
        result => result,
    };
    let reply = RmwReply::Replies(vec![Ok(Reply::Array(replies))]);
    Ok(RmwEffect { row, reply, sibling_count_alert: None })
}

/// Converts a field's value to `i64`. The value always fits, because an unsigned field has at most 63 bits.
fn to_i64(value: i128) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn field(is_signed: bool, bits: u8, offset: u64) -> BitField {
        BitField { is_signed, bits, offset }
    }

    fn subcommand(field: BitField, action: BitAction, overflow: Overflow, operand: i64) -> BitSubcommand {
        BitSubcommand { field, action, overflow, operand }
    }

    fn any_subcommand() -> impl Strategy<Value = BitSubcommand> {
        let operand = prop_oneof![any::<i64>(), -300i64..300];
        (any::<bool>(), 1u8..=63, 0u64..80, 0usize..3, 0usize..3, operand).prop_map(
            |(is_signed, bits, offset, action, overflow, operand)| {
                let action = [BitAction::Get, BitAction::Set, BitAction::Add][action];
                let overflow = [Overflow::Wrap, Overflow::Saturate, Overflow::Fail][overflow];
                subcommand(field(is_signed, bits + u8::from(is_signed), offset), action, overflow, operand)
            },
        )
    }

    #[test]
    fn an_overflowing_field_wraps_saturates_or_fails() {
        let run = |is_signed, overflow, operand| {
            let mut string = vec![if is_signed { 0x7f } else { 0xff }];
            let reply =
                subcommand(field(is_signed, 8, 0), BitAction::Add, overflow, operand).run(&mut string);
            (reply, string[0])
        };
        assert_eq!(run(false, Overflow::Wrap, 2), (Some(1), 1));
        assert_eq!(run(false, Overflow::Saturate, 2), (Some(255), 255));
        assert_eq!(run(false, Overflow::Saturate, -256), (Some(0), 0));
        assert_eq!(run(false, Overflow::Fail, 2), (None, 255));
        assert_eq!(run(true, Overflow::Wrap, 2), (Some(-127), 0x81));
        assert_eq!(run(true, Overflow::Saturate, i64::MAX), (Some(127), 0x7f));
        assert_eq!(run(true, Overflow::Saturate, i64::MIN), (Some(-128), 0x80));
        assert_eq!(run(true, Overflow::Fail, 1), (None, 0x7f));
    }

    #[test]
    fn setting_a_field_to_a_negative_number_behaves_as_in_redis() {
        let set = |is_signed, overflow| {
            let mut string = vec![0];
            subcommand(field(is_signed, 8, 0), BitAction::Set, overflow, -2)
                .run(&mut string)
                .map(|_| string[0])
        };
        assert_eq!([set(false, Overflow::Wrap), set(false, Overflow::Saturate)], [Some(254), Some(255)]);
        assert_eq!([set(false, Overflow::Fail), set(true, Overflow::Fail)], [None, Some(254)]);
    }

    proptest! {
        /// Reading a field gives the same number as reading its bits one by one, and writing a field leaves
        /// all other bits unchanged.
        #[test]
        fn fields_match_a_bit_by_bit_model(initial_string in prop::collection::vec(any::<u8>(), 20), subcommand in any_subcommand()) {
            let bits = |string: &[u8]| -> Vec<bool> {
                string.iter().flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1 == 1)).collect()
            };
            let number = |string: &[u8]| {
                let first = usize::try_from(subcommand.field.offset).unwrap();
                let width = usize::from(subcommand.field.bits);
                let field_bits = &bits(string)[first..first + width];
                let unsigned = field_bits.iter().fold(0i128, |sum, bit| sum * 2 + i128::from(*bit));
                unsigned - if subcommand.field.is_signed && field_bits[0] { 1 << width } else { 0 }
            };
            let mut string = initial_string.clone();
            let reply = subcommand.run(&mut string);
            prop_assert_eq!(i128::from(subcommand.field.get(&string)), number(&string));
            match (reply, subcommand.action) {
                (None, _) => prop_assert_eq!(&string, &initial_string),
                (Some(reply), BitAction::Add) => prop_assert_eq!(i128::from(reply), number(&string)),
                (Some(reply), _) => prop_assert_eq!(i128::from(reply), number(&initial_string)),
            }
            let field_bits = subcommand.field.offset..subcommand.field.offset + u64::from(subcommand.field.bits);
            for (at, (old, new)) in bits(&initial_string).into_iter().zip(bits(&string)).enumerate() {
                prop_assert!(old == new || field_bits.contains(&(at as u64)));
            }
        }

        #[test]
        fn encoded_subcommands_round_trip(expected in prop::collection::vec(any_subcommand(), 0..5)) {
            let mut wire = Vec::new();
            expected.iter().for_each(|subcommand| subcommand.encode(&mut wire));
            prop_assert_eq!(decode_subcommands(&wire), Some(expected));
            wire.push(0);
            prop_assert_eq!(decode_subcommands(&wire), None);
        }
    }
}
