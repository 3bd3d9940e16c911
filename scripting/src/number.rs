//! Number conversions that match Lua 5.1 and Redis: every number is an `f64`, and is truncated, parsed and
//! formatted as in C.

/// `number` as the nearest `f64`.
#[expect(clippy::cast_precision_loss, reason = "all Lua numbers are f64")]
pub(crate) fn from_integer(number: i64) -> f64 {
    number as f64
}

/// Truncates `number` to an integer. NaN and out-of-range values give `i64::MIN`, like a C cast on x86-64.
#[expect(clippy::cast_possible_truncation, reason = "the range is checked first")]
pub(crate) fn to_integer(number: f64) -> i64 {
    const LIMIT: f64 = 9_223_372_036_854_775_808.0;
    if (-LIMIT..LIMIT).contains(&number) { number as i64 } else { i64::MIN }
}

/// `number` as the nearest `f64`.
#[expect(clippy::cast_precision_loss, reason = "all Lua numbers are f64")]
pub(crate) fn from_unsigned(number: u64) -> f64 {
    number as f64
}

/// Truncates `number` to an integer, and returns the 64 bits of that integer, in two's complement if it is
/// negative. NaN and values below `i64::MIN` give 2^63, and values above `u64::MAX` give 0.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the range is checked first")]
pub(crate) fn to_integer_bits(number: f64) -> u64 {
    const LIMIT: f64 = 18_446_744_073_709_551_616.0;
    if number < 0.0 || number.is_nan() {
        to_integer(number).cast_unsigned()
    } else if number < LIMIT {
        number as u64
    } else {
        0
    }
}

/// `number` in single precision.
#[expect(clippy::cast_possible_truncation, reason = "the loss of precision is intended")]
pub(crate) fn to_f32(number: f64) -> f32 {
    number as f32
}

/// Converts milliseconds to seconds.
pub(crate) fn millis_to_seconds(milliseconds: u64) -> f64 {
    from_integer(i64::try_from(milliseconds).unwrap_or(i64::MAX)) / 1000.0
}

/// Parses the number at the start of `text` like C's `strtod`. Returns the number and how many bytes of
/// `text` it occupies.
pub(crate) fn parse_prefix(text: &[u8]) -> Option<(f64, usize)> {
    let sign_length = usize::from(matches!(text.first(), Some(b'+' | b'-')));
    let is_negative = text.first() == Some(&b'-');
    let apply_sign = |value: f64| if is_negative { -value } else { value };
    let text_after_sign = text.get(sign_length..)?;
    let has_prefix = |prefix: &[u8]| {
        text_after_sign.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    };
    for (prefix, value) in [(&b"infinity"[..], f64::INFINITY), (b"inf", f64::INFINITY), (b"nan", f64::NAN)] {
        if has_prefix(prefix) {
            return Some((apply_sign(value), sign_length + prefix.len()));
        }
    }
    if has_prefix(b"0x")
        && let Some((value, length)) = parse_hexadecimal(text_after_sign.get(2..)?)
    {
        return Some((apply_sign(value), sign_length + 2 + length));
    }
    let count_digits = |from: usize| text.iter().skip(from).take_while(|byte| byte.is_ascii_digit()).count();
    let integer_digits = count_digits(sign_length);
    let mut end = sign_length + integer_digits;
    if text.get(end) == Some(&b'.') {
        let fraction_digits = count_digits(end + 1);
        if integer_digits + fraction_digits == 0 {
            return None;
        }
        end += 1 + fraction_digits;
    } else if integer_digits == 0 {
        return None;
    }
    if matches!(text.get(end), Some(b'e' | b'E')) {
        let sign_length = usize::from(matches!(text.get(end + 1), Some(b'+' | b'-')));
        let exponent_digits = count_digits(end + 1 + sign_length);
        end += if exponent_digits > 0 { 1 + sign_length + exponent_digits } else { 0 };
    }
    let value = str::from_utf8(text.get(..end)?).ok()?.parse().ok()?;
    Some((value, end))
}

/// Parses the part after `0x`: digits, an optional fraction, and an optional binary exponent. Returns the
/// number and how many bytes of `text` it occupies.
fn parse_hexadecimal(text: &[u8]) -> Option<(f64, usize)> {
    let (mut value, mut binary_exponent, mut has_digits, mut is_after_point, mut offset) =
        (0.0, 0_i32, false, false, 0);
    while let Some(byte) = text.get(offset) {
        match char::from(*byte).to_digit(16) {
            Some(digit) => {
                value = value * 16.0 + f64::from(digit);
                binary_exponent -= if is_after_point { 4 } else { 0 };
                has_digits = true;
            }
            None if *byte == b'.' && !is_after_point => is_after_point = true,
            None => break,
        }
        offset += 1;
    }
    if matches!(text.get(offset), Some(b'p' | b'P')) {
        let sign_length = usize::from(matches!(text.get(offset + 1), Some(b'+' | b'-')));
        let exponent_digits =
            text.iter().skip(offset + 1 + sign_length).take_while(|byte| byte.is_ascii_digit()).count();
        let exponent =
            text.get(offset + 1..offset + 1 + sign_length + exponent_digits).filter(|_| exponent_digits > 0);
        if let Some(exponent) = exponent.and_then(|exponent| str::from_utf8(exponent).ok()) {
            binary_exponent = binary_exponent.saturating_add(exponent.parse().unwrap_or(i32::MAX));
            offset += 1 + sign_length + exponent_digits;
        }
    }
    has_digits.then(|| (value * 2_f64.powi(binary_exponent), offset))
}

/// Formats `number` like C's `%g`, with `digits` significant digits.
pub(crate) fn format(number: f64, digits: usize) -> String {
    if number.is_nan() {
        return if number.is_sign_negative() { "-nan" } else { "nan" }.to_string();
    }
    if number.is_infinite() {
        return if number < 0.0 { "-inf" } else { "inf" }.to_string();
    }
    // Fast path: most numbers are small integers.
    if number.fract() == 0.0
        && number.abs() < 1e14
        && digits >= 14
        && (number != 0.0 || number.is_sign_positive())
    {
        return to_integer(number).to_string();
    }
    let scientific = format!("{number:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let precision = i32::try_from(digits).unwrap_or(i32::MAX);
    if exponent < -4 || exponent >= precision {
        let sign = if exponent < 0 { '-' } else { '+' };
        return format!("{}e{sign}{:02}", trim_trailing_zeros(mantissa), exponent.abs());
    }
    let decimals = usize::try_from(precision - 1 - exponent).unwrap_or(0);
    trim_trailing_zeros(&format!("{number:.decimals$}")).to_string()
}

/// Removes the trailing zeros of a fraction.
fn trim_trailing_zeros(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}

#[cfg(test)]
mod tests {
    use super::{format, parse_prefix, to_integer};

    #[test]
    fn numbers_are_parsed_like_strtod() {
        for (text, expected) in [
            ("1.5e3x", Some((1500.0, 5))),
            ("-.5", Some((-0.5, 3))),
            ("5.", Some((5.0, 2))),
            ("1e", Some((1.0, 1))),
            ("1e+", Some((1.0, 1))),
            ("0x1F,", Some((31.0, 4))),
            ("0x.8p1", Some((1.0, 6))),
            ("0xg", Some((0.0, 1))),
            ("-Infinityx", Some((f64::NEG_INFINITY, 9))),
            ("inf", Some((f64::INFINITY, 3))),
            (".", None),
            ("-", None),
            ("", None),
        ] {
            assert_eq!(parse_prefix(text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn numbers_are_formatted_like_printf() {
        for (number, digits, expected) in [
            (0.0, 17, "0"),
            (-0.0, 17, "-0"),
            (3.0, 17, "3"),
            (0.1, 17, "0.10000000000000001"),
            (0.1, 14, "0.1"),
            (1e15, 14, "1e+15"),
            (1e100, 17, "1e+100"),
            (123_456_789_012_345_680.0, 17, "1.2345678901234568e+17"),
            (12_345_678_901_234_567.0, 17, "12345678901234568"),
            (0.0001, 14, "0.0001"),
            (0.00001, 14, "1e-05"),
            (-1.5, 14, "-1.5"),
            (99_999_999_999_999.9, 14, "1e+14"),
            (9_007_199_254_740_992.0, 17, "9007199254740992"),
            (f64::INFINITY, 14, "inf"),
        ] {
            assert_eq!(format(number, digits), expected);
        }
    }

    #[test]
    fn nan_and_out_of_range_numbers_convert_to_the_smallest_integer() {
        assert_eq!(to_integer(-3.99), -3);
        assert_eq!(to_integer(1e300), i64::MIN);
        assert_eq!(to_integer(f64::NAN), i64::MIN);
    }
}
