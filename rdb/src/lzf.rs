//! A decompressor for LZF, the algorithm that Redis uses to compress strings. This crate has no compressor.
//!
//! The input is a sequence of items that each start with a control byte:
//!
//! - A control byte below 32 is followed by `control + 1` literal bytes, which are copied to the output.
//! - Any other control byte starts a back-reference, which repeats earlier output. The number of bytes to
//!   repeat is two more than the value of the control byte's upper three bits. If those bits equal 7, the
//!   next input byte is added to the number of bytes to repeat. The control byte's lower five bits and one
//!   more input byte then form a 13-bit offset. The bytes to repeat start `offset + 1` bytes before the end
//!   of the output.

use crate::Error;

const CORRUPT: Error = Error::Malformed("invalid LZF-compressed string");

/// Decompresses `input`, which must yield exactly `length` bytes. `length` may be wrong, so
/// only a limited amount of memory is allocated in advance.
pub(crate) fn decompress(input: &[u8], length: u64) -> Result<Vec<u8>, Error> {
    let (mut out, mut unread) = (Vec::with_capacity(u16::try_from(length).unwrap_or(u16::MAX).into()), input);
    while let Some(&control) = unread.split_off_first() {
        let length_bits = usize::from(control >> 5);
        if length_bits == 0 {
            let literal = unread.split_off(..=usize::from(control)).ok_or(CORRUPT)?;
            out.extend_from_slice(literal);
        } else {
            let extra_length = if length_bits == 7 { unread.split_off_first().ok_or(CORRUPT)? } else { &0 };
            let offset_low_byte = unread.split_off_first().ok_or(CORRUPT)?;
            let distance = (usize::from(control & 0x1f) << 8 | usize::from(*offset_low_byte)) + 1;
            copy_back_reference(&mut out, distance, length_bits + usize::from(*extra_length) + 2)?;
        }
        if out.len() as u64 > length {
            return Err(CORRUPT);
        }
    }
    if out.len() as u64 == length { Ok(out) } else { Err(CORRUPT) }
}

/// Appends to `out` a copy of the `count` bytes that start `distance` bytes before its end. If `count`
/// exceeds `distance`, the copy continues into the bytes that were just appended.
fn copy_back_reference(out: &mut Vec<u8>, distance: usize, mut count: usize) -> Result<(), Error> {
    let start = out.len().checked_sub(distance).ok_or(CORRUPT)?;
    while count > 0 {
        let chunk_len = count.min(out.len() - start);
        out.extend_from_within(start..start + chunk_len);
        count -= chunk_len;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn back_references_are_expanded_and_corrupt_input_is_rejected() {
        assert_eq!(decompress(b"\x01ab\xe0\x01\x01\x00!", 13).unwrap(), b"abababababab!"[..]);
        assert_eq!(decompress(b"\x00a\x20\x00", 4).unwrap(), b"aaaa");
        for (input, length) in
            [(&b"\x01a"[..], 1), (b"\x20\x00", 3), (b"\x00a\x20\x01", 4), (b"\x00a", 2), (b"\x01ab", 1)]
        {
            assert!(decompress(input, length).is_err(), "{input:?}");
        }
    }
}
