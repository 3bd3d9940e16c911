//! Encodes replies directly into a connection's output buffer.

/// The protocol version of a connection, as selected by `HELLO`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Resp {
    /// RESP2, the default for a new connection.
    #[default]
    Two,
    /// RESP3.
    Three,
}

/// Appends replies to an output buffer.
///
/// Types that RESP2 lacks are written as Redis writes them: a map becomes an array of alternating keys and
/// values, and a set or push becomes an array. Doubles, big numbers and verbatim strings become bulk strings,
/// and booleans become 0 and 1.
///
/// ```
/// use gyre_protocol::{Resp, Writer};
/// let mut out = Vec::new();
/// let mut writer = Writer::new(&mut out, Resp::Three);
/// writer.map(1);
/// writer.bulk(b"proto");
/// writer.integer(3);
/// assert_eq!(out, b"%1\r\n$5\r\nproto\r\n:3\r\n");
/// ```
#[derive(Debug)]
pub struct Writer<'o> {
    out: &'o mut Vec<u8>,
    resp: Resp,
}

impl<'o> Writer<'o> {
    /// Creates a writer that appends to `out`.
    #[inline]
    pub fn new(out: &'o mut Vec<u8>, resp: Resp) -> Self {
        Self { out, resp }
    }

    /// The protocol version of the output.
    #[inline]
    pub fn resp(&self) -> Resp {
        self.resp
    }

    /// Appends bytes that are already RESP-encoded.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }

    /// `+OK`.
    #[inline]
    pub fn ok(&mut self) {
        self.out.extend_from_slice(b"+OK\r\n");
    }

    /// A simple string. `text` must be a single line, and must not contain text from a client, because a line
    /// break in it would corrupt the reply stream.
    #[inline]
    pub fn simple(&mut self, text: &str) {
        debug_assert!(!text.contains(['\r', '\n']), "a simple string must be a single line: {text:?}");
        self.out.push(b'+');
        self.out.extend_from_slice(text.as_bytes());
        self.crlf();
    }

    /// An error. `text` must begin with an error code, such as `ERR`. Line breaks become spaces, as in Redis.
    pub fn error(&mut self, text: &str) {
        self.out.push(b'-');
        let text = text.trim_end_matches(['\r', '\n']);
        self.out.extend(text.bytes().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
        self.crlf();
    }

    #[inline]
    pub fn integer(&mut self, value: i64) {
        match value {
            0 => self.out.extend_from_slice(b":0\r\n"),
            1 => self.out.extend_from_slice(b":1\r\n"),
            _ => self.integer_line(b':', value),
        }
    }

    /// An integer reply that holds a count or a length.
    #[inline]
    pub fn count(&mut self, value: usize) {
        self.integer(i64::try_from(value).unwrap_or(i64::MAX));
    }

    /// A bulk string.
    #[inline]
    pub fn bulk(&mut self, bytes: &[u8]) {
        self.out.reserve(bytes.len() + 32);
        self.header(b'$', bytes.len());
        self.out.extend_from_slice(bytes);
        self.crlf();
    }

    /// An integer as a bulk string.
    #[inline]
    pub fn bulk_integer(&mut self, value: i64) {
        self.bulk(itoa::Buffer::new().format(value).as_bytes());
    }

    /// The null value, which RESP2 encodes as a null bulk string.
    #[inline]
    pub fn null(&mut self) {
        self.out.extend_from_slice(match self.resp {
            Resp::Two => b"$-1\r\n",
            Resp::Three => b"_\r\n",
        });
    }

    /// The null array.
    #[inline]
    pub fn null_array(&mut self) {
        self.out.extend_from_slice(match self.resp {
            Resp::Two => b"*-1\r\n",
            Resp::Three => b"_\r\n",
        });
    }

    /// The start of an array. The caller must then write `item_count` items.
    #[inline]
    pub fn array(&mut self, item_count: usize) {
        self.header(b'*', item_count);
    }

    /// The start of a map. The caller must then write `pair_count` key-value pairs.
    #[inline]
    pub fn map(&mut self, pair_count: usize) {
        match self.resp {
            Resp::Two => self.header(b'*', pair_count.saturating_mul(2)),
            Resp::Three => self.header(b'%', pair_count),
        }
    }

    /// The start of a set. The caller must then write `item_count` items.
    #[inline]
    pub fn set(&mut self, item_count: usize) {
        self.header_for_resp_version(b'*', b'~', item_count);
    }

    /// The start of a push (a message that is not the reply to a command). The caller must then write
    /// `item_count` items.
    #[inline]
    pub fn push(&mut self, item_count: usize) {
        self.header_for_resp_version(b'*', b'>', item_count);
    }

    /// A floating-point number, with the fewest digits that round-trip, as in Redis 7.2.
    pub fn double(&mut self, value: f64) {
        let text = crate::double::format(value);
        match self.resp {
            Resp::Two => self.bulk(text.as_bytes()),
            Resp::Three => self.line(b',', text.as_bytes()),
        }
    }

    /// A boolean.
    #[inline]
    pub fn boolean(&mut self, value: bool) {
        self.out.extend_from_slice(match (self.resp, value) {
            (Resp::Two, false) => b":0\r\n",
            (Resp::Two, true) => b":1\r\n",
            (Resp::Three, false) => b"#f\r\n",
            (Resp::Three, true) => b"#t\r\n",
        });
    }

    /// An integer of any size; `digits` is its decimal text, with an optional sign.
    pub fn big_number(&mut self, digits: &str) {
        match self.resp {
            Resp::Two => self.bulk(digits.as_bytes()),
            Resp::Three => self.line(b'(', digits.as_bytes()),
        }
    }

    /// A verbatim string with its format (`txt` for plain text, or `mkd` for Markdown).
    pub fn verbatim(&mut self, format: [u8; 3], text: &[u8]) {
        match self.resp {
            Resp::Two => self.bulk(text),
            Resp::Three => {
                self.header(b'=', text.len().saturating_add(4));
                self.out.extend_from_slice(&format);
                self.out.push(b':');
                self.out.extend_from_slice(text);
                self.crlf();
            }
        }
    }

    /// Appends a header that starts with `resp2_type_byte` or `resp3_type_byte`, depending on the protocol
    /// version.
    #[inline]
    fn header_for_resp_version(&mut self, resp2_type_byte: u8, resp3_type_byte: u8, item_count: usize) {
        let type_byte = match self.resp {
            Resp::Two => resp2_type_byte,
            Resp::Three => resp3_type_byte,
        };
        self.header(type_byte, item_count);
    }

    /// Appends `type_byte`, `count` and CRLF.
    #[inline]
    fn header(&mut self, type_byte: u8, count: usize) {
        match u8::try_from(count) {
            Ok(count @ 0..=9) => self.out.extend_from_slice(&[type_byte, b'0' + count, b'\r', b'\n']),
            Ok(count @ 10..=99) => {
                self.out.extend_from_slice(&[type_byte, b'0' + count / 10, b'0' + count % 10, b'\r', b'\n']);
            }
            _ => self.line(type_byte, itoa::Buffer::new().format(count).as_bytes()),
        }
    }

    #[inline]
    fn integer_line(&mut self, type_byte: u8, value: i64) {
        self.line(type_byte, itoa::Buffer::new().format(value).as_bytes());
    }

    #[inline]
    fn line(&mut self, type_byte: u8, text: &[u8]) {
        self.out.reserve(text.len() + 3);
        self.out.push(type_byte);
        self.out.extend_from_slice(text);
        self.crlf();
    }

    #[inline]
    fn crlf(&mut self) {
        self.out.extend_from_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use super::{Resp, Writer};

    fn encode_in_both_versions(write: impl Fn(&mut Writer<'_>)) -> (String, String) {
        let text = |resp| {
            let mut out = Vec::new();
            write(&mut Writer::new(&mut out, resp));
            String::from_utf8(out).unwrap()
        };
        (text(Resp::Two), text(Resp::Three))
    }

    fn assert_same_in_both_versions(write: impl Fn(&mut Writer<'_>), expected: &str) {
        assert_eq!(encode_in_both_versions(write), (expected.to_owned(), expected.to_owned()));
    }

    #[test]
    fn types_common_to_resp2_and_resp3_are_encoded_identically() {
        assert_same_in_both_versions(|w| w.ok(), "+OK\r\n");
        assert_same_in_both_versions(|w| w.simple("PONG"), "+PONG\r\n");
        assert_same_in_both_versions(|w| w.integer(-17), ":-17\r\n");
        assert_same_in_both_versions(|w| w.integer(0), ":0\r\n");
        assert_same_in_both_versions(|w| w.integer(i64::MIN), ":-9223372036854775808\r\n");
        assert_same_in_both_versions(|w| w.count(1), ":1\r\n");
        assert_same_in_both_versions(|w| w.bulk(b""), "$0\r\n\r\n");
        assert_same_in_both_versions(|w| w.bulk(b"a\r\n"), "$3\r\na\r\n\r\n");
        assert_same_in_both_versions(
            |w| w.bulk_integer(1_000_000_000_000_000),
            "$16\r\n1000000000000000\r\n",
        );
        for (item_count, header) in
            [(0, "*0\r\n"), (9, "*9\r\n"), (10, "*10\r\n"), (99, "*99\r\n"), (100, "*100\r\n")]
        {
            assert_same_in_both_versions(|w| w.array(item_count), header);
        }
    }

    #[test]
    fn resp3_types_fall_back_to_the_closest_resp2_type() {
        let pair = |resp2_text: &str, resp3_text: &str| (resp2_text.to_owned(), resp3_text.to_owned());
        assert_eq!(encode_in_both_versions(|w| w.null()), pair("$-1\r\n", "_\r\n"));
        assert_eq!(encode_in_both_versions(|w| w.null_array()), pair("*-1\r\n", "_\r\n"));
        assert_eq!(encode_in_both_versions(|w| w.map(2)), pair("*4\r\n", "%2\r\n"));
        assert_eq!(encode_in_both_versions(|w| w.set(2)), pair("*2\r\n", "~2\r\n"));
        assert_eq!(encode_in_both_versions(|w| w.push(300)), pair("*300\r\n", ">300\r\n"));
        assert_eq!(encode_in_both_versions(|w| w.double(1.5)), pair("$3\r\n1.5\r\n", ",1.5\r\n"));
        assert_eq!(encode_in_both_versions(|w| w.boolean(true)), pair(":1\r\n", "#t\r\n"));
        assert_eq!(encode_in_both_versions(|w| w.boolean(false)), pair(":0\r\n", "#f\r\n"));
        assert_eq!(encode_in_both_versions(|w| w.big_number("-12")), pair("$3\r\n-12\r\n", "(-12\r\n"));
        assert_eq!(
            encode_in_both_versions(|w| w.verbatim(*b"txt", b"ab")),
            pair("$2\r\nab\r\n", "=6\r\ntxt:ab\r\n")
        );
    }

    #[test]
    fn line_breaks_in_an_error_are_replaced_with_spaces() {
        assert_same_in_both_versions(
            |w| w.error("ERR unknown 'a\r\nb\n+OK'\r\n"),
            "-ERR unknown 'a  b +OK'\r\n",
        );
    }
}
