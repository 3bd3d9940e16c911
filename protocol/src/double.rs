//! Formats floating-point numbers as Redis 7.2 does.

/// Whole numbers up to this magnitude are formatted as integers. The value is `LLONG_MAX / 2`, the limit in
/// Redis's `double2ll`.
const INTEGER_MAGNITUDE_MAX: f64 = 4_611_686_018_427_387_904.0;

/// Formats `value` like Redis's `d2string`: a whole number up to 2^62 in magnitude is written as an integer,
/// and any other number with the fewest digits that parse back to the same value. The choice between plain
/// and scientific notation follows Redis's `fpconv_dtoa`.
pub fn format(value: f64) -> String {
    if value.is_nan() {
        return "nan".to_owned();
    }
    if value.is_infinite() {
        return if value > 0.0 { "inf" } else { "-inf" }.to_owned();
    }
    if value != 0.0 && value.abs() <= INTEGER_MAGNITUDE_MAX && value.fract() == 0.0 {
        #[expect(clippy::cast_possible_truncation, reason = "the value is a whole number within the range")]
        return itoa::Buffer::new().format(value as i64).to_owned();
    }
    let sign = if value.is_sign_negative() { "-" } else { "" };
    if value == 0.0 {
        return format!("{sign}0");
    }
    // Like Redis, Rust prints the fewest digits that round-trip. `{:e}` gives them in a form such as
    // `1.25e-3`.
    let scientific = format!("{:e}", value.abs());
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let digits: String = mantissa.chars().filter(|c| *c != '.').collect();
    format!("{sign}{}", format_digits(&digits, exponent.parse().unwrap_or(0)))
}

/// Formats a number in plain or scientific notation, given its significant `digits`. The first digit has the
/// place value 10^`exponent`. The thresholds that select the notation are those of Redis's `fpconv_dtoa`.
fn format_digits(digits: &str, exponent: i32) -> String {
    let digit_count = i32::try_from(digits.len()).unwrap_or(i32::MAX);
    // The number equals `digits`, read as an integer, times 10^`last_digit_exponent`.
    let last_digit_exponent = exponent - (digit_count - 1);
    if last_digit_exponent >= 0 && exponent.abs() < digit_count + 7 {
        let trailing_zeros = usize::try_from(last_digit_exponent).unwrap_or(0);
        return format!("{digits}{}", "0".repeat(trailing_zeros));
    }
    if last_digit_exponent < 0 && (last_digit_exponent > -7 || exponent.abs() < 4) {
        return match usize::try_from(exponent + 1) {
            Ok(whole @ 1..) => {
                let (whole, fraction) = digits.split_at(whole);
                format!("{whole}.{fraction}")
            }
            _ => format!("0.{}{digits}", "0".repeat(usize::try_from(-(exponent + 1)).unwrap_or(0))),
        };
    }
    let (first_digit, other_digits) = digits.split_at(1);
    let point = if other_digits.is_empty() { "" } else { "." };
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{first_digit}{point}{other_digits}e{sign}{}", exponent.abs())
}

#[cfg(test)]
mod tests {
    use super::format;

    #[test]
    fn numbers_are_formatted_as_in_redis() {
        for (value, text) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (3.0, "3"),
            (0.1, "0.1"),
            (-1.5, "-1.5"),
            (3.25, "3.25"),
            (123_456.789, "123456.789"),
            (100.0, "100"),
            (-1e17, "-100000000000000000"),
            (1e19, "1e+19"),
            (1.5e19, "1.5e+19"),
            (12_345_678_901_234_567_000.0, "12345678901234567000"),
            (1.25e-3, "0.00125"),
            (1e-6, "0.000001"),
            (1e-7, "1e-7"),
            (1.7e308, "1.7e+308"),
            (5e-324, "5e-324"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
            (f64::NAN, "nan"),
        ] {
            assert_eq!(format(value), text);
        }
        for text in include_str!("testdata/scores.txt").lines().filter(|line| !line.starts_with('#')) {
            assert_eq!(format(text.parse().unwrap()), text);
        }
    }

    #[test]
    fn formatted_numbers_round_trip() {
        let mut bits = 0x9e37_79b9_7f4a_7c15_u64;
        for _ in 0..10_000 {
            bits = bits.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
            let value = f64::from_bits(bits);
            if value.is_finite() {
                assert_eq!(format(value).parse::<f64>().unwrap().to_bits(), value.to_bits());
            }
        }
    }
}
