//! Tests of [`Parser`](super::Parser).

use super::{Limits, Parsed, Parser, Stage, parse_i64};
use crate::error::ProtocolError;

/// The arguments of the first request in `bytes`, and the number of bytes consumed.
fn parse_request(bytes: &[u8]) -> (Vec<Vec<u8>>, usize) {
    let mut parser = Parser::new();
    match parser.parse(bytes, &Limits::DEFAULT) {
        Ok(Parsed::Request { consumed }) => {
            (parser.args(bytes).iter().map(<[u8]>::to_vec).collect(), consumed)
        }
        other => panic!("{} parses to {other:?}", bytes.escape_ascii()),
    }
}

fn parse(bytes: &[u8]) -> Result<Parsed, ProtocolError> {
    Parser::new().parse(bytes, &Limits::DEFAULT)
}

fn error_message(bytes: &[u8]) -> String {
    parse(bytes).expect_err("the input should be rejected").to_string()
}

#[test]
fn arguments_are_slices_of_the_buffer() {
    let buffer = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$0\r\n\r\n*1\r\n";
    let mut parser = Parser::new();
    assert_eq!(parser.parse(buffer, &Limits::DEFAULT), Ok(Parsed::Request { consumed: 26 }));
    let args = parser.args(buffer);
    assert_eq!(args.iter().collect::<Vec<_>>(), [&b"SET"[..], b"k", b""]);
    assert!(std::ptr::eq(args.arg(0).as_ptr(), &raw const buffer[8]));
}

#[test]
fn long_binary_arguments_are_parsed_unchanged() {
    let value: Vec<u8> = (0..70_000_u32).map(|i| i.to_le_bytes()[0]).collect();
    let mut bytes = format!("*2\r\n$4\r\nECHO\r\n${}\r\n", value.len()).into_bytes();
    bytes.extend_from_slice(&value);
    bytes.extend_from_slice(b"\r\n");
    assert_eq!(parse_request(&bytes), (vec![b"ECHO".to_vec(), value], bytes.len()));
}

#[test]
fn inline_commands_end_at_a_line_feed_with_or_without_a_carriage_return() {
    assert_eq!(parse_request(b"PING\r\nX"), (vec![b"PING".to_vec()], 6));
    assert_eq!(
        parse_request(b"SET k \"a b\"\n"),
        (vec![b"SET".to_vec(), b"k".to_vec(), b"a b".to_vec()], 12)
    );
    assert_eq!(parse(b"PING"), Ok(Parsed::Incomplete { missing_bytes: 1 }));
}

#[test]
fn blank_lines_and_empty_arrays_are_empty_requests() {
    assert_eq!(parse(b"\r\n"), Ok(Parsed::Empty { consumed: 2 }));
    assert_eq!(parse(b"  \n"), Ok(Parsed::Empty { consumed: 3 }));
    assert_eq!(parse(b"*0\r\n"), Ok(Parsed::Empty { consumed: 4 }));
    assert_eq!(parse(b"*-1\r\n"), Ok(Parsed::Empty { consumed: 5 }));
    assert_eq!(parse(b""), Ok(Parsed::Incomplete { missing_bytes: 1 }));
}

#[test]
fn the_parser_reports_how_many_bytes_of_an_incomplete_argument_are_missing() {
    let mut parser = Parser::new();
    let partial_request = b"*2\r\n$3\r\nGET\r\n$67108864\r\nab";
    assert_eq!(
        parser.parse(partial_request, &Limits::DEFAULT),
        Ok(Parsed::Incomplete { missing_bytes: 67_108_864 })
    );
    assert!(parser.stage != Stage::Start);
    assert_eq!(parse(b"*2\r\n$3\r\nGE"), Ok(Parsed::Incomplete { missing_bytes: 3 }));
}

/// Parses the incomplete request `prefix`, overwrites each of its bytes with `junk`, appends `suffix`, and
/// returns the result of parsing again. The junk affects the result only if the parser scans the bytes of
/// `prefix` a second time.
fn parse_after_overwriting(prefix: &[u8], junk: u8, suffix: &[u8]) -> Result<Parsed, ProtocolError> {
    let mut parser = Parser::new();
    assert!(matches!(parser.parse(prefix, &Limits::DEFAULT), Ok(Parsed::Incomplete { .. })));
    parser.parse(&[&vec![junk; prefix.len()], suffix].concat(), &Limits::DEFAULT)
}

#[test]
fn bytes_are_scanned_only_once() {
    assert_eq!(
        parse_after_overwriting(b"*2\r\n$3\r\nGET\r\n$5\r\nab", b'?', b"cde\r\n"),
        Ok(Parsed::Request { consumed: 24 })
    );
    // Rescanning would find a line end in the overwritten bytes, and end the line too early.
    assert_eq!(parse_after_overwriting(b"SET k v", b'\n', b"w"), Ok(Parsed::Incomplete { missing_bytes: 1 }));
    assert_eq!(parse_after_overwriting(b"*000000", b'\r', b"0"), Ok(Parsed::Incomplete { missing_bytes: 1 }));
    let result = parse_after_overwriting(b"*1\r\n", b'\r', b"$1\r\nx\r\n");
    assert_eq!(result, Ok(Parsed::Request { consumed: 11 }));
}

#[test]
fn one_parser_handles_consecutive_requests() {
    let stream = b"*1\r\n$4\r\nPING\r\nECHO 'x y'\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n";
    let (mut parser, mut unparsed, mut requests) = (Parser::new(), &stream[..], Vec::new());
    while let Ok(Parsed::Request { consumed }) = parser.parse(unparsed, &Limits::DEFAULT) {
        requests.push(
            parser
                .args(unparsed)
                .iter()
                .map(|arg| arg.escape_ascii().to_string())
                .collect::<Vec<_>>()
                .join(","),
        );
        unparsed = &unparsed[consumed..];
    }
    assert_eq!(requests, ["PING", "ECHO,x y", "GET,k"]);
    assert!(unparsed.is_empty() && parser.stage == Stage::Start);
}

#[test]
fn error_messages_match_those_of_redis() {
    for (bytes, text) in [
        (&b"*x\r\n"[..], "invalid multibulk length"),
        (b"*3000000000\r\n", "invalid multibulk length"),
        (b"*2147483648\r\n", "invalid multibulk length"),
        (b"*\r\n", "invalid multibulk length"),
        (b"*+1\r\n", "invalid multibulk length"),
        (b"*01\r\n", "invalid multibulk length"),
        (b"*99999999999999999999\r\n", "invalid multibulk length"),
        (b"*3\r\n$3\r\nSET\r\n$1\r\nx\r\nfooz\r\n", "expected '$', got 'f'"),
        (b"*1\r\n*1\r\n$4\r\nPING\r\n", "expected '$', got '*'"),
        (b"*1\r\n\r\n", "expected '$', got ' '"),
        (b"*3\r\n$3\r\nSET\r\n$1\r\nx\r\n$-10\r\n", "invalid bulk length"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$999999999999\r\n", "invalid bulk length"),
        (b"*1\r\n$536870913\r\n", "invalid bulk length"),
        (b"*1\r\n$blabla\r\n", "invalid bulk length"),
        (b"SET \"a\r\n", "unbalanced quotes in request"),
    ] {
        assert_eq!(error_message(bytes), format!("ERR Protocol error: {text}"), "{}", bytes.escape_ascii());
    }
}

#[test]
fn an_http_request_is_detected_before_its_body_is_read() {
    for line in ["POST / HTTP/1.1\r\n", "Host: localhost:6379\r\n", "FLUSHALL / HTTP/1.1\r\n"] {
        assert_eq!(parse(line.as_bytes()), Err(ProtocolError::Http), "{line}");
    }
    // In a RESP array, which a web page cannot send, the same strings are ordinary data.
    assert_eq!(parse_request(b"*2\r\n$4\r\nECHO\r\n$4\r\nPOST\r\n").1, 24);
}

#[test]
fn unterminated_lines_longer_than_64_kib_are_rejected() {
    let unterminated_line = |start: &[u8]| [start, &vec![b'1'; 64 << 10]].concat();
    assert_eq!(error_message(&unterminated_line(b"*")), "ERR Protocol error: too big mbulk count string");
    assert_eq!(
        error_message(&unterminated_line(b"*1\r\n$")),
        "ERR Protocol error: too big bulk count string"
    );
    assert_eq!(error_message(&unterminated_line(b"x")), "ERR Protocol error: too big inline request");
    assert_eq!(parse(&vec![b'x'; 64 << 10]), Ok(Parsed::Incomplete { missing_bytes: 1 }));
}

#[test]
fn unauthenticated_clients_have_lower_limits() {
    let parse =
        |bytes: &[u8]| Parser::new().parse(bytes, &Limits::UNAUTHENTICATED).map_err(|e| e.to_string());
    assert_eq!(parse(b"*11\r\n"), Err("ERR Protocol error: unauthenticated multibulk length".to_owned()));
    assert_eq!(parse(b"*10\r\n"), Ok(Parsed::Incomplete { missing_bytes: 1 }));
    assert_eq!(parse(b"*1\r\n$16385\r\n"), Err("ERR Protocol error: unauthenticated bulk length".to_owned()));
    assert_eq!(parse(b"*1\r\n$16384\r\n"), Ok(Parsed::Incomplete { missing_bytes: 16_386 }));
    assert_eq!(parse(b"*2147483648\r\n"), Err("ERR Protocol error: invalid multibulk length".to_owned()));
}

#[test]
fn the_total_request_size_is_limited() {
    let limits = Limits { request_bytes_max: 40, ..Limits::DEFAULT };
    let mut parser = Parser::new();
    assert_eq!(
        parser.parse(b"*2\r\n$10\r\n0123456789\r\n$20\r\n", &limits),
        Err(ProtocolError::RequestTooBig)
    );
}

#[test]
fn only_canonical_integers_are_accepted() {
    for (text, value) in [
        ("0", 0),
        ("7", 7),
        ("-1", -1),
        ("9223372036854775807", i64::MAX),
        ("-9223372036854775808", i64::MIN),
    ] {
        assert_eq!(parse_i64(text.as_bytes()), Some(value));
    }
    for text in [
        "",
        "-",
        "-0",
        "00",
        "01",
        "+1",
        " 1",
        "1 ",
        "1a",
        "9223372036854775808",
        "-9223372036854775809",
        "0x1",
    ] {
        assert_eq!(parse_i64(text.as_bytes()), None, "{text}");
    }
}
