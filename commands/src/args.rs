//! Parsing of command arguments: option names and numbers. Numbers are parsed by Redis's rules.
//! [`extended`](crate::extended) parses extended-precision floats.

use std::ops::Range;
use std::str::FromStr;

use gyre_protocol::Reply;
use gyre_storage::parse_integer;
use rustc_apfloat::ieee::Double;
use rustc_apfloat::{Float, Round};

use crate::error::{CommandError, text_error};

/// Whether `arg` equals `keyword`, such as the name of an option, ignoring case.
pub fn is_keyword(arg: &[u8], keyword: &str) -> bool {
    arg.eq_ignore_ascii_case(keyword.as_bytes())
}

/// Parses `arg` with the [`FromStr`] implementation of `T`. Returns `None` if that fails, or if `arg` is not
/// UTF-8. For integers this is more lenient than [`parse_i64`]: it accepts `+1` and `01`.
pub fn parse_text<T: FromStr>(arg: &[u8]) -> Option<T> {
    str::from_utf8(arg).ok()?.parse().ok()
}

/// Parses a 64-bit integer in canonical decimal form, that is, without a plus sign, leading zeros or spaces.
pub fn parse_i64(arg: &[u8]) -> Result<i64, CommandError> {
    parse_integer(arg).ok_or(CommandError::NOT_AN_INTEGER)
}

/// Parses a signed 64-bit integer that can be negated without overflow.
pub(crate) fn parse_negatable_i64(arg: &[u8]) -> Result<i64, CommandError> {
    // The wording, including the missing "be", is Redis's.
    let message =
        "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807";
    parse_i64(arg)
        .and_then(|number| if number == i64::MIN { Err(CommandError::text(message)) } else { Ok(number) })
}

/// Parses an integer of at least `min`. Any other input fails with `message`.
pub(crate) fn parse_at_least(min: i64, arg: &[u8], message: &'static str) -> Result<usize, CommandError> {
    let number = parse_integer(arg).filter(|number| *number >= min);
    number.and_then(|number| usize::try_from(number).ok()).ok_or(CommandError::text(message))
}

/// Parses a non-negative element count. Zero is valid, although Redis's error message says "positive".
pub(crate) fn parse_element_count(arg: &[u8]) -> Result<usize, CommandError> {
    parse_at_least(0, arg, "ERR value is out of range, must be positive")
}

/// The absolute value of `number`, as a `usize`.
pub(crate) fn magnitude(number: i64) -> usize {
    usize::try_from(number.unsigned_abs()).unwrap_or(usize::MAX)
}

/// Converts `index` to a rank, that is, a zero-based position in a collection of `length` elements. A
/// negative index counts from the end. Returns `None` if a negative index points before the first element.
pub(crate) fn index_to_rank(index: i64, length: usize) -> Option<usize> {
    if index < 0 { length.checked_sub(magnitude(index)) } else { Some(magnitude(index)) }
}

/// Converts the inclusive range of indexes from `start` to `stop` to a range of ranks in a collection of
/// `length` elements.
pub(crate) fn indexes_to_rank_range(start: i64, stop: i64, length: usize) -> Range<usize> {
    let end = index_to_rank(stop, length).map_or(0, |stop| stop.saturating_add(1).min(length));
    index_to_rank(start, length).unwrap_or(0).min(end)..end
}

/// Parses a float. Rejects `nan` and values out of range.
pub(crate) fn parse_double(arg: &[u8]) -> Result<f64, CommandError> {
    match parse_like_strtod(arg) {
        Some((number, false)) => Ok(number),
        _ => Err(CommandError::NOT_A_FLOAT),
    }
}

/// Parses the minimum or maximum of a score range. Redis is lenient here: a value that overflows is accepted,
/// and treated as infinity.
pub(crate) fn parse_score_bound(arg: &[u8]) -> Option<f64> {
    parse_lenient(arg).map(|(number, _)| number)
}

/// Parses an element's *weight*: the number by which `SORT` orders the element. As in Redis, a value that is
/// out of range or subnormal is rejected.
pub(crate) fn parse_sort_weight(arg: &[u8]) -> Option<f64> {
    parse_lenient(arg)
        .filter(|(number, is_out_of_range)| !is_out_of_range && !number.is_subnormal())
        .map(|(number, _)| number)
}

/// Like [`parse_like_strtod`], but an empty string is parsed as 0, leading whitespace is skipped, and the
/// input ends at a zero byte.
fn parse_lenient(arg: &[u8]) -> Option<(f64, bool)> {
    let arg = arg.split(|byte| *byte == 0).next().unwrap_or_default();
    if arg.is_empty() {
        return Some((0.0, false));
    }
    let is_space = |byte: &u8| byte.is_ascii_whitespace() || *byte == 0x0b;
    let start = arg.iter().position(|byte| !is_space(byte))?;
    parse_like_strtod(arg.get(start..)?)
}

/// Parses all of `text` like C's `strtod`, rejecting `nan`. Returns the number, and whether it was out of
/// range: whether it overflowed to infinity or underflowed to zero.
fn parse_like_strtod(text: &[u8]) -> Option<(f64, bool)> {
    let text = std::str::from_utf8(text).ok()?.to_ascii_lowercase();
    let unsigned_text = text.strip_prefix(['-', '+']).unwrap_or(&text);
    let (number, digits) = match unsigned_text.strip_prefix("0x") {
        Some(digits) => {
            let (mantissa, exponent) = digits.split_once('p').unwrap_or((digits, "0"));
            exponent.ends_with(|last: char| last.is_ascii_digit()).then_some(())?;
            let hexadecimal = format!("0x{mantissa}p{exponent}");
            let number = Double::from_str_r(&hexadecimal, Round::NearestTiesToEven).ok()?.value;
            (f64::from_bits(u64::try_from(number.to_bits()).ok()?), mantissa)
        }
        None if unsigned_text.starts_with(['-', '+']) => return None,
        None => (unsigned_text.parse::<f64>().ok()?, unsigned_text.split('e').next()?),
    };
    let is_out_of_range = number == 0.0 && digits.contains(|digit| !matches!(digit, '0' | '.'))
        || number.is_infinite() && !unsigned_text.starts_with('i');
    let number = if text.starts_with('-') { -number } else { number };
    (!number.is_nan()).then_some((number, is_out_of_range))
}

/// The maximum number of bytes of a client's argument that an error message quotes, as in Redis.
pub const QUOTED_BYTES_MAX: usize = 128;

/// Converts a count or a time to an integer reply. Saturates at `i64::MAX`, which real values never reach.
pub fn number(value: u64) -> Reply {
    Reply::Integer(i64::try_from(value).unwrap_or(i64::MAX))
}

/// Converts `argument` to text for an error message: truncates it to [`QUOTED_BYTES_MAX`] bytes, and replaces
/// invalid UTF-8.
pub fn printable(argument: &[u8]) -> String {
    printable_prefix(argument, QUOTED_BYTES_MAX)
}

/// Like [`printable`], but truncated to `bytes_max` bytes. The text also ends at the first NUL byte, because
/// Redis formats the argument as a C string.
pub fn printable_prefix(argument: &[u8], bytes_max: usize) -> String {
    let text = argument.split(|byte| *byte == 0).next().unwrap_or_default();
    String::from_utf8_lossy(text.get(..bytes_max).unwrap_or(text)).into_owned()
}

/// The error for a subcommand that was given too many arguments. `name` is the subcommand, and `container` is
/// the command that it belongs to. For `ACL LOG`, `container` is `ACL` and `name` is `LOG`.
pub fn too_many_arguments(container: &[u8], name: &[u8]) -> CommandError {
    let (container, name) = (printable(container).to_ascii_uppercase(), printable(name));
    text_error(format!(
        "ERR unknown subcommand or wrong number of arguments for '{name}'. Try {container} HELP."
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn numbers_are_parsed_as_in_redis() {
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
            assert_eq!(parse_double(text.as_bytes()), Ok(number), "{text}");
        }
        for text in
            ["", " 1", "1 ", "nan", "-nan", "1e", "1e999", "1e-999", "0x", "0x1p", "0x1p9999", "--1", "x"]
        {
            assert!(parse_double(text.as_bytes()).is_err(), "{text}");
        }
        assert_eq!(
            [parse_score_bound(b""), parse_score_bound(b" 1"), parse_score_bound(b"1e999")],
            [Some(0.0), Some(1.0), Some(f64::INFINITY)]
        );
        assert_eq!([parse_score_bound(b" "), parse_score_bound(b"1 "), parse_score_bound(b"nan")], [None; 3]);
    }

    proptest! {
        #[test]
        fn parsing_never_panics(text: Vec<u8>, digits in "[-+ 0-9.eExpinf]{0,20}") {
            let _ = (parse_score_bound(&text), parse_score_bound(digits.as_bytes()));
        }
    }

    #[test]
    fn an_argument_in_an_error_message_is_truncated() {
        assert_eq!(printable(&[b'a'; 500]).len(), QUOTED_BYTES_MAX);
        assert_eq!(printable(b"\xff\0x"), "\u{fffd}");
    }
}
