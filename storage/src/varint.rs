//! LEB128 variable-length integers: seven bits per byte, low bits first. A value below 128 takes one byte,
//! and no value takes more than ten.

/// Appends `value`.
pub fn put(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    out.push(value.to_le_bytes()[0]);
}

/// How many bytes [`put`] appends.
pub const fn length(value: u64) -> usize {
    // At most 64 / 7 + 1 = 10, so the cast loses nothing.
    ((value | 1).ilog2() / 7 + 1) as usize
}

/// Parses an integer from the front of `bytes`. Returns it together with the remaining bytes, or `None` if
/// its encoding is truncated, overflows, or is not in shortest form.
#[inline]
pub fn take(bytes: &[u8]) -> Option<(u64, &[u8])> {
    match bytes {
        [byte @ ..0x80, remaining @ ..] => Some((u64::from(*byte), remaining)),
        _ => take_multibyte(bytes),
    }
}

fn take_multibyte(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (mut value, mut remaining) = (0u64, bytes);
    for shift in (0..u64::BITS).step_by(7) {
        let (&byte, tail) = remaining.split_first()?;
        remaining = tail;
        let bits = u64::from(byte & 0x7f);
        if bits << shift >> shift != bits || (byte == 0 && shift > 0) {
            return None;
        }
        value |= bits << shift;
        if byte & 0x80 == 0 {
            return Some((value, remaining));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_integer_round_trips_with_the_predicted_length(bits in any::<u64>(), shift in 0u32..64) {
            let value = bits >> shift;
            let mut bytes = Vec::new();
            put(&mut bytes, value);
            prop_assert_eq!(bytes.len(), length(value));
            prop_assert_eq!(take(&bytes), Some((value, &[][..])));
        }
    }

    #[test]
    fn overlong_truncated_and_overflowing_encodings_are_rejected() {
        assert_eq!(take(&[0]), Some((0, &[][..])));
        assert_eq!(take(&[0x80, 0]), None, "a superfluous byte");
        assert_eq!(take(&[0x80]), None, "truncated");
        let encoded_max = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1];
        assert_eq!(take(&encoded_max), Some((u64::MAX, &[][..])));
        let mut too_large = encoded_max;
        too_large[9] = 2;
        assert_eq!(take(&too_large), None);
        too_large[9] = 0x81;
        assert_eq!(take(&too_large), None);
    }
}
