//! Extended-precision floats with a 64-bit mantissa: the x86-64 `long double` that Redis uses for
//! `INCRBYFLOAT`.
//!
//! Every replica, on every CPU architecture, must produce the same text for a sum, and that text should match
//! Redis's. An `f64`, with its 53-bit mantissa, is not precise enough: Redis prints 10.5 + 0.1 as 10.6,
//! whereas the `f64` sum, printed with the same 17 decimal places, is 10.59999999999999964. The `long double`
//! arithmetic is therefore emulated in software, and results are formatted like `printf("%.17Lf")` with
//! trailing zeros removed.

use rustc_apfloat::ieee::X87DoubleExtended;
use rustc_apfloat::{Float, Round};

/// Redis parses at most this many bytes as a float (its buffer of `MAX_LONG_DOUBLE_CHARS` bytes, minus one
/// for the terminating zero byte).
const TEXT_BYTES_MAX: usize = 5 * 1024 - 1;
/// Number of decimal places printed before trailing zeros are removed.
const DECIMALS: usize = 17;
/// If the exponent field of a `long double` has this value, the number equals its 64-bit mantissa, read as an
/// integer. The constant is the sum of the exponent bias and the number of fraction bits in the mantissa.
const INTEGER_EXPONENT: i128 = 16_383 + 63;

/// An operand of `INCRBYFLOAT`. Infinity can be parsed, but any sum with it is rejected.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub struct Extended(X87DoubleExtended);

impl std::ops::Neg for Extended {
    type Output = Extended;

    fn neg(self) -> Extended {
        Extended(-self.0)
    }
}

impl Extended {
    pub const ZERO: Extended = Extended(X87DoubleExtended::ZERO);

    /// The greatest finite number.
    pub(crate) fn largest() -> Extended {
        Extended(X87DoubleExtended::largest())
    }

    /// Parses like Redis's `string2ld`: the whole input must be a number, with no surrounding spaces. Accepts
    /// `0x1.8p3` and `inf`, and rejects `nan` and out-of-range values.
    pub fn parse(text: &[u8]) -> Option<Extended> {
        let text = std::str::from_utf8(text).ok().filter(|text| text.len() <= TEXT_BYTES_MAX)?;
        let unsigned_text = text.strip_prefix(['-', '+']).unwrap_or(text).to_ascii_lowercase();
        if unsigned_text == "inf" || unsigned_text == "infinity" {
            return Some(Extended(X87DoubleExtended::INFINITY));
        }
        let is_hexadecimal = unsigned_text.starts_with("0x");
        let exponent =
            unsigned_text.split_once(if is_hexadecimal { 'p' } else { 'e' }).map(|(_, exponent)| exponent);
        // Unlike Redis, the parser of `rustc_apfloat` accepts `nan` and `1e`, so reject those here. That
        // parser also requires an exponent in hexadecimal numbers, so `p0` is appended below if there is
        // none.
        if !unsigned_text.starts_with(|first: char| first.is_ascii_digit() || first == '.')
            || exponent.is_some_and(|exponent| !exponent.ends_with(|last: char| last.is_ascii_digit()))
        {
            return None;
        }
        let suffix = if is_hexadecimal && exponent.is_none() { "p0" } else { "" };
        let parsed =
            X87DoubleExtended::from_str_r(&format!("{unsigned_text}{suffix}"), Round::NearestTiesToEven)
                .ok()?;
        let (number, is_underflow) = (parsed.value, parsed.value.is_zero() && !parsed.status.is_empty());
        let number = if text.starts_with('-') { -number } else { number };
        (number.is_finite() && !is_underflow).then_some(Extended(number))
    }

    /// The sum; `None` if it is not finite.
    pub fn checked_add(self, other: Extended) -> Option<Extended> {
        let sum = self.0.add_r(other.0, Round::NearestTiesToEven).value;
        sum.is_finite().then_some(Extended(sum))
    }

    /// Formats a finite number like `printf("%.17Lf")`, without trailing zeros or a trailing point, and with
    /// `-0` as `0`.
    pub fn to_text(self) -> String {
        let bits = self.0.to_bits();
        let (mantissa, exponent) = (bits & u128::from(u64::MAX), bits >> 64 & 0x7fff);
        let text = match u32::try_from(INTEGER_EXPONENT - exponent.cast_signed()) {
            Ok(shift) => fraction_text(mantissa, shift),
            // The number is an integer of at least 2^64. A `long double` has fewer than 5,000 decimal digits,
            // so this format prints all of them, without an exponent.
            Err(_) => format!("{:5000.5000}", self.0.abs()),
        };
        if self.0.is_negative() && text != "0" { format!("-{text}") } else { text }
    }
}

/// Formats `mantissa / 2^shift` with 17 decimal places, rounding ties to even and removing trailing zeros.
fn fraction_text(mantissa: u128, shift: u32) -> String {
    let scaled_mantissa = mantissa * 10u128.pow(17);
    let rounded_quotient = match shift {
        0 => scaled_mantissa,
        1..=121 => {
            let (truncated, half) = (scaled_mantissa >> shift, 1 << (shift - 1));
            let remainder = scaled_mantissa & (half | (half - 1));
            truncated + u128::from(remainder > half || remainder == half && truncated & 1 == 1)
        }
        // `scaled_mantissa` has at most 121 bits, so a shift by more than 121 bits gives a result that rounds
        // to zero.
        _ => 0,
    };
    let text = format!("{rounded_quotient:018}");
    let (integer_part, decimals) = text.split_at(text.len() - DECIMALS);
    let decimals = decimals.trim_end_matches('0');
    if decimals.is_empty() { integer_part.to_owned() } else { format!("{integer_part}.{decimals}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sum(a: &str, b: &str) -> String {
        Extended::parse(a.as_bytes())
            .unwrap()
            .checked_add(Extended::parse(b.as_bytes()).unwrap())
            .unwrap()
            .to_text()
    }

    #[test]
    fn the_parser_accepts_and_rejects_the_same_inputs_as_redis() {
        let valid = "0 -0 +1 1. .5 1e5 1E-5 1.5e+3 inf -Infinity 007 0x10 -0X.8p-1 0xap+1 0x0p99999 0e99999 \
            1.1e4932 0x1p16383 2e-4951 0x1.1p-16446";
        for text in valid.split_whitespace() {
            assert!(Extended::parse(text.as_bytes()).is_some(), "{text}");
        }
        let invalid = "- . e5 1e 1e+ nan nan(1) 1.2.3 abc --1 0x 0x. 0xp1 0x1p 0x1e+1 0x1pa 1p1 00x1 x1 infi \
            1.2e4932 1e5000 0x1p16384 1e-4951 1e-5000 0x1p-16446";
        for text in invalid.split_whitespace().chain(["", " 1", "1 ", "1\0"]) {
            assert_eq!(Extended::parse(text.as_bytes()), None, "{text}");
        }
        // The first text is too long, the second overflows, and the third is within both limits.
        assert_eq!(Extended::parse(&[b'1'; TEXT_BYTES_MAX + 1]), None);
        assert_eq!(Extended::parse(&[b'1'; TEXT_BYTES_MAX]), None);
        assert!(Extended::parse(&[b'1'; 4_932]).is_some());
    }

    /// Each line of the data file has two operands, and the sum that `redis-server` 7.0.15 returns on x86-64.
    #[test]
    fn sums_are_formatted_as_in_redis() {
        include_str!("testdata/incrbyfloat.txt").lines().filter(|line| !line.starts_with('#')).for_each(
            |line| {
                let mut columns = line.split_whitespace();
                let (a, b) = (columns.next().unwrap(), columns.next().unwrap());
                let expected = columns.next().unwrap();
                assert_eq!(sum(a, b), expected, "{a} + {b}");
            },
        );
    }

    #[test]
    fn infinite_sums_are_rejected() {
        let (infinite, one) = (Extended::parse(b"inf").unwrap(), Extended::parse(b"1").unwrap());
        assert_eq!(infinite.checked_add(one), None);
        assert_eq!(one.checked_add(infinite), None);
        let huge = Extended::parse(b"1.1e4932").unwrap();
        assert_eq!(huge.checked_add(huge), None);
    }

    proptest! {
        #[test]
        fn sums_of_integers_are_exact(a in -(1i64 << 62)..1 << 62, b in -(1i64 << 62)..1 << 62) {
            prop_assert_eq!(sum(&a.to_string(), &b.to_string()), (a + b).to_string());
            let hexadecimal = format!("{}{:#x}", if a < 0 { "-" } else { "" }, a.unsigned_abs());
            prop_assert_eq!(sum(&hexadecimal, &b.to_string()), (a + b).to_string());
        }

        #[test]
        fn sums_of_short_decimals_are_exact(a in -9_999i64..9_999, b in -9_999i64..9_999) {
            let text = |n: i64| format!("{}{}.{:03}", if n < 0 { "-" } else { "" }, n.abs() / 1000, n.abs() % 1000);
            let exact = text(a + b);
            let exact = exact.trim_end_matches('0').trim_end_matches('.').to_owned();
            let exact = if exact == "-0" { "0".to_owned() } else { exact };
            prop_assert_eq!(sum(&text(a), &text(b)), exact);
        }

        #[test]
        fn parsing_never_panics(text in prop::collection::vec(any::<u8>(), 0..40), digits in "[-+0-9.eExp]{0,60}") {
            let _ = Extended::parse(&text);
            if let Some(number) = Extended::parse(digits.as_bytes()) {
                let reparsed = Extended::parse(number.to_text().as_bytes());
                prop_assert!(reparsed.is_some());
            }
        }
    }
}
