//! Argument parsing: option names, and numbers by Redis's rules. [`extended`](crate::extended) parses
//! extended-precision floats.

use std::ops::Range;

use gyre_storage::parse_integer;
use rustc_apfloat::ieee::Double;
use rustc_apfloat::{Float, Round};

use crate::Refusal;

/// Whether `arg` equals `name`, ignoring case.
pub(crate) fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

/// Parses a signed 64-bit integer.
pub(crate) fn integer(word: &[u8]) -> Result<i64, Refusal> {
    parse_integer(word).ok_or(Refusal::NOT_AN_INTEGER)
}

/// Parses a signed 64-bit integer that can be negated without overflow.
pub(crate) fn negatable(word: &[u8]) -> Result<i64, Refusal> {
    let text = "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807";
    integer(word).and_then(|number| if number == i64::MIN { Err(Refusal::text(text)) } else { Ok(number) })
}

/// Parses an integer of at least `min`. Any other input fails with `message`.
pub(crate) fn at_least(least: i64, word: &[u8], text: &'static str) -> Result<usize, Refusal> {
    let number = parse_integer(word).filter(|number| *number >= least);
    number.and_then(|number| usize::try_from(number).ok()).ok_or(Refusal::text(text))
}

/// Parses a non-negative element count.
pub(crate) fn count(word: &[u8]) -> Result<usize, Refusal> {
    at_least(0, word, "ERR value is out of range, must be positive")
}

/// The absolute value of `size`, as an element count.
pub(crate) fn magnitude(size: i64) -> usize {
    usize::try_from(size.unsigned_abs()).unwrap_or(usize::MAX)
}

/// Resolves `index` among `length` elements. Negative indexes count from the end; `None` if that is before
/// the first element.
pub(crate) fn rank(index: i64, length: usize) -> Option<usize> {
    if index < 0 { length.checked_sub(magnitude(index)) } else { Some(magnitude(index)) }
}

/// Resolves the inclusive range from `start` to `stop` among `length` elements.
pub(crate) fn ranks(start: i64, stop: i64, length: usize) -> Range<usize> {
    let end = rank(stop, length).map_or(0, |stop| stop.saturating_add(1).min(length));
    rank(start, length).unwrap_or(0).min(end)..end
}

/// Parses a float. Rejects `nan` and values out of range.
pub(crate) fn double(word: &[u8]) -> Result<f64, Refusal> {
    match parse(word) {
        Some((number, false)) => Ok(number),
        _ => Err(Refusal::NOT_A_FLOAT),
    }
}

/// Parses a range bound. Redis is lenient here: a value that overflows is infinite.
pub(crate) fn bound(word: &[u8]) -> Option<f64> {
    lenient(word).map(|(number, _)| number)
}

/// Parses a weight for `SORT`.
pub(crate) fn weight(word: &[u8]) -> Option<f64> {
    lenient(word).filter(|(number, is_lost)| !is_lost && !number.is_subnormal()).map(|(number, _)| number)
}

/// Like [`parse`], but an empty string is 0, leading whitespace is skipped, and the input ends at a zero
/// byte.
fn lenient(word: &[u8]) -> Option<(f64, bool)> {
    let word = word.split(|byte| *byte == 0).next().unwrap_or_default();
    if word.is_empty() {
        return Some((0.0, false));
    }
    let is_space = |byte: &u8| byte.is_ascii_whitespace() || *byte == 0x0b;
    let start = word.iter().position(|byte| !is_space(byte))?;
    parse(word.get(start..)?)
}

/// Parses all of `text` like C's `strtod`, rejecting `nan`. Also returns whether the value was out of range.
fn parse(text: &[u8]) -> Option<(f64, bool)> {
    let text = std::str::from_utf8(text).ok()?.to_ascii_lowercase();
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(&text);
    let (number, digits) = match unsigned.strip_prefix("0x") {
        Some(digits) => {
            let (mantissa, exponent) = digits.split_once('p').unwrap_or((digits, "0"));
            exponent.ends_with(|last: char| last.is_ascii_digit()).then_some(())?;
            let hexadecimal = format!("0x{mantissa}p{exponent}");
            let number = Double::from_str_r(&hexadecimal, Round::NearestTiesToEven).ok()?.value;
            (f64::from_bits(u64::try_from(number.to_bits()).ok()?), mantissa)
        }
        None if unsigned.starts_with(['-', '+']) => return None,
        None => (unsigned.parse::<f64>().ok()?, unsigned.split('e').next()?),
    };
    let is_lost = number == 0.0 && digits.contains(|digit| !matches!(digit, '0' | '.'))
        || number.is_infinite() && !unsigned.starts_with('i');
    let number = if text.starts_with('-') { -number } else { number };
    (!number.is_nan()).then_some((number, is_lost))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn numbers_are_read_as_in_redis() {
        for (text, number) in [
            ("1", 1.0),
            ("+.5", 0.5),
            ("5.", 5.0),
            ("-1e3", -1000.0),
            ("0x1.8p1", 3.0),
            ("-0XA", -10.0),
            ("-Inf", f64::NEG_INFINITY),
            ("infinity", f64::INFINITY),
            ("0e9999", 0.0),
            ("4.9e-324", 4.9e-324),
        ] {
            assert_eq!(double(text.as_bytes()), Ok(number), "{text}");
        }
        for text in
            ["", " 1", "1 ", "nan", "-nan", "1e", "1e999", "1e-999", "0x", "0x1p", "0x1p9999", "--1", "x"]
        {
            assert!(double(text.as_bytes()).is_err(), "{text}");
        }
        assert_eq!([bound(b""), bound(b" 1"), bound(b"1e999")], [Some(0.0), Some(1.0), Some(f64::INFINITY)]);
        assert_eq!([bound(b" "), bound(b"1 "), bound(b"nan")], [None; 3]);
    }

    proptest! {
        #[test]
        fn reading_never_panics(text: Vec<u8>, digits in "[-+ 0-9.eExpinf]{0,20}") {
            let _ = (bound(&text), bound(digits.as_bytes()));
        }
    }
}
