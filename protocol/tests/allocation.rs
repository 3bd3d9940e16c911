//! Tests that parsing ordinary requests and writing replies allocate no memory, and that a client cannot
//! cause an allocation merely by announcing a huge argument or a huge number of arguments.

use gyre_protocol::{Limits, Parsed, Parser, Resp, Writer};

/// The number of bytes that `work` allocates.
fn bytes_allocated_by(work: impl FnOnce()) -> usize {
    allocation_counter::measure(work).bytes_total.try_into().unwrap_or(usize::MAX)
}

/// Parses all of `stream`, and returns the number of requests.
fn parse_all(parser: &mut Parser, stream: &[u8]) -> usize {
    let (mut unparsed, mut request_count) = (stream, 0);
    while let Ok(Parsed::Request { consumed }) = parser.parse(unparsed, &Limits::DEFAULT) {
        assert!(!parser.args(unparsed).arg(0).is_empty());
        unparsed = unparsed.get(consumed..).unwrap_or_default();
        request_count += 1;
    }
    request_count
}

#[test]
fn pipelined_requests_are_parsed_without_allocation() {
    let set = format!("*3\r\n$3\r\nSET\r\n$16\r\nkey:000000000001\r\n$64\r\n{}\r\n", "x".repeat(64));
    let stream =
        format!("{set}*2\r\n$3\r\nget\r\n$1\r\nk\r\nPING\r\nSET k 'v v'\r\n").repeat(64).into_bytes();
    let mut parser = Parser::new();
    // The first pass is not measured, because it allocates the parser's own buffers.
    assert_eq!(parse_all(&mut parser, &stream), 256);
    let bytes = bytes_allocated_by(|| assert_eq!(parse_all(&mut parser, &stream), 256));
    assert_eq!(bytes, 0);
}

#[test]
fn replies_are_written_into_the_output_without_further_allocation() {
    let mut out = Vec::with_capacity(4096);
    let bytes = bytes_allocated_by(|| {
        let mut writer = Writer::new(&mut out, Resp::Three);
        writer.ok();
        writer.bulk(&[b'x'; 1000]);
        writer.integer(1 << 60);
        writer.array(1000);
        writer.map(3);
        writer.null();
        writer.bulk_integer(-12);
    });
    assert_eq!(bytes, 0);
}

#[test]
fn no_memory_is_allocated_for_announced_arguments_before_they_arrive() {
    for header in [
        &b"*1048576\r\n"[..],
        b"*1000000000\r\n",
        b"*1\r\n$536870912\r\n",
        b"*1\r\n$999999999999\r\n",
        b"*3\r\n$1",
    ] {
        let mut parser = Parser::new();
        let bytes = bytes_allocated_by(|| {
            let _ = std::hint::black_box(parser.parse(header, &Limits::DEFAULT));
        });
        assert_eq!(bytes, 0, "{}", header.escape_ascii());
    }
}

#[test]
fn memory_is_released_after_a_request_with_many_arguments() {
    let large_request = format!("*100000\r\n{}", "$0\r\n\r\n".repeat(100_000)).into_bytes();
    let mut parser = Parser::new();
    let bytes = bytes_allocated_by(|| {
        assert!(matches!(parser.parse(&large_request, &Limits::DEFAULT), Ok(Parsed::Request { .. })));
    });
    assert!(
        bytes < 4 * large_request.len(),
        "{bytes} bytes allocated for a request of {} bytes",
        large_request.len()
    );
    assert!(parser.parse(b"PING\r\n", &Limits::DEFAULT).is_ok());
    assert!(parser.memory_bytes() < 64 << 10, "{} bytes retained", parser.memory_bytes());
}
