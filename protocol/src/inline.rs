//! Splits an inline command, which is one line of text, into arguments, like Redis's `sdssplitargs`.

use crate::request::{Args, OwnedArgs, Span};

/// Splits a line of a `redis.conf`, which has the quoting rules of inline commands. Returns `None` if
/// the quotes are unbalanced.
pub fn split_line(line: &[u8]) -> Option<OwnedArgs> {
    let (mut bytes, mut spans) = (Vec::new(), Vec::new());
    split(line, &mut bytes, &mut spans).map(|()| Args::new(&bytes, &spans).to_owned())
}

/// Splits `line` into arguments, appending their unquoted bytes to `bytes` and the range of each argument
/// within `bytes` to `spans`. Returns `None` if the quotes are unbalanced.
///
/// Double quotes support the escapes `\n \r \t \b \a \xHH`, and `\` before any other character stands for
/// that character. Single quotes support only `\'`. A quote may open in the middle of an argument, but a
/// closing quote must be followed by a space or the end of the line. A NUL byte ends the line, as it does in
/// Redis, which treats the line as a C string.
pub(crate) fn split(line: &[u8], bytes: &mut Vec<u8>, spans: &mut Vec<Span>) -> Option<()> {
    let line = line.split(|byte| *byte == 0).next().unwrap_or_default();
    let mut input = line;
    loop {
        input = skip_spaces(input);
        if input.is_empty() {
            return Some(());
        }
        let start = u32::try_from(bytes.len()).ok()?;
        input = take_argument(input, bytes)?;
        let end = u32::try_from(bytes.len()).ok()?;
        spans.push(Span { start, end });
    }
}

/// Appends the first argument of `input` to `bytes`, and returns the remaining input.
fn take_argument<'a>(mut input: &'a [u8], bytes: &mut Vec<u8>) -> Option<&'a [u8]> {
    while let Some((first, remaining_input)) = input.split_first() {
        match first {
            b' ' | b'\n' | b'\r' | b'\t' => return Some(input),
            b'"' => return check_after_quote(take_double_quoted(remaining_input, bytes)?),
            b'\'' => return check_after_quote(take_single_quoted(remaining_input, bytes)?),
            byte => bytes.push(*byte),
        }
        input = remaining_input;
    }
    Some(input)
}

/// Decodes the text that follows an opening `"`, and appends it to `bytes`. Returns the input after the
/// closing quote, or `None` if there is no closing quote.
fn take_double_quoted<'a>(mut input: &'a [u8], bytes: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        input = match input {
            [b'"', remaining_input @ ..] => return Some(remaining_input),
            [b'\\', b'x', high, low, remaining_input @ ..]
                if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                bytes.push(hex_digit_value(*high) << 4 | hex_digit_value(*low));
                remaining_input
            }
            [b'\\', escaped, remaining_input @ ..] => {
                bytes.push(unescape(*escaped));
                remaining_input
            }
            [byte, remaining_input @ ..] => {
                bytes.push(*byte);
                remaining_input
            }
            [] => return None,
        };
    }
}

/// Decodes the text that follows an opening `'`, and appends it to `bytes`. Returns the input after the
/// closing quote, or `None` if there is no closing quote.
fn take_single_quoted<'a>(mut input: &'a [u8], bytes: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        input = match input {
            [b'\\', b'\'', remaining_input @ ..] => {
                bytes.push(b'\'');
                remaining_input
            }
            [b'\'', remaining_input @ ..] => return Some(remaining_input),
            [byte, remaining_input @ ..] => {
                bytes.push(*byte);
                remaining_input
            }
            [] => return None,
        };
    }
}

/// Checks the `input` that follows a closing quote. Returns it if it is empty or starts with whitespace, and
/// otherwise returns `None`.
fn check_after_quote(input: &[u8]) -> Option<&[u8]> {
    input.first().is_none_or(|byte| is_space(*byte)).then_some(input)
}

fn skip_spaces(bytes: &[u8]) -> &[u8] {
    let space_count = bytes.iter().take_while(|byte| is_space(**byte)).count();
    bytes.get(space_count..).unwrap_or_default()
}

/// C's `isspace`.
fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r' | 0x0b | 0x0c)
}

fn unescape(byte: u8) -> u8 {
    match byte {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 0x08,
        b'a' => 0x07,
        other => other,
    }
}

/// The value of a hexadecimal digit.
fn hex_digit_value(digit: u8) -> u8 {
    match digit {
        b'0'..=b'9' => digit - b'0',
        b'a'..=b'f' => digit - b'a' + 10,
        _ => digit.wrapping_sub(b'A').wrapping_add(10),
    }
}

#[cfg(test)]
mod tests {
    use super::split;

    fn split_args(line: &[u8]) -> Option<Vec<Vec<u8>>> {
        let (mut bytes, mut spans) = (Vec::new(), Vec::new());
        split(line, &mut bytes, &mut spans)?;
        Some(spans.iter().map(|span| bytes[span.start as usize..span.end as usize].to_vec()).collect())
    }

    #[test]
    fn arguments_are_split_at_runs_of_whitespace() {
        assert_eq!(split_args(b"  SET \t k  v ").unwrap(), [&b"SET"[..], b"k", b"v"]);
        assert_eq!(split_args(b" \t ").unwrap(), Vec::<Vec<u8>>::new());
    }

    #[test]
    fn double_quotes_support_all_escapes_but_single_quotes_support_only_an_escaped_quote() {
        assert_eq!(
            split_args(br#""a\n\r\t\b\a\x00\xfF\q\"" 'b\n\''"#).unwrap(),
            [&b"a\n\r\t\x08\x07\x00\xffq\""[..], br"b\n'"]
        );
        assert_eq!(split_args(br#""\xZ1""#).unwrap(), [b"xZ1"]);
    }

    #[test]
    fn an_empty_pair_of_quotes_yields_an_empty_argument() {
        assert_eq!(split_args(br#"SET k """#).unwrap(), [&b"SET"[..], b"k", b""]);
        assert_eq!(split_args(b"''").unwrap(), [b""]);
    }

    #[test]
    fn a_quote_may_open_inside_an_argument_but_must_close_at_the_end_of_the_argument() {
        assert_eq!(split_args(br#"a"b c""#).unwrap(), [b"ab c"]);
        for line in [&br#""open"#[..], b"'open", br#""a"b"#, b"'a'b", br#""a\"#, br#"a "b"#] {
            assert_eq!(split_args(line), None, "{}", line.escape_ascii());
        }
    }

    #[test]
    fn a_nul_byte_ends_the_line() {
        assert_eq!(split_args(b"PING\0 x").unwrap(), [b"PING"]);
    }
}
