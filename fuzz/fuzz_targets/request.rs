//! Fuzzes the RESP parser. It must never panic, and must give the same result no matter how the input is
//! split into socket reads.
#![no_main]

use gyre_protocol::{Limits, Parsed, Parser, ProtocolError};
use libfuzzer_sys::fuzz_target;

const LIMITS: Limits =
    Limits { bulk_bytes_max: 4096, arguments_max: 64, inline_bytes_max: 256, ..Limits::DEFAULT };

/// The requests in `chunks`, and the error that stopped the parsing, if any.
fn parse_all<'p>(chunks: impl IntoIterator<Item = &'p [u8]>) -> (Vec<Vec<Vec<u8>>>, Option<ProtocolError>) {
    let (mut parser, mut buffer, mut requests) = (Parser::new(), Vec::new(), Vec::new());
    for chunk in chunks {
        buffer.extend_from_slice(chunk);
        loop {
            match parser.parse(&buffer, &LIMITS) {
                Ok(Parsed::Request { consumed }) => {
                    requests.push(parser.args(&buffer).iter().map(<[u8]>::to_vec).collect());
                    buffer.drain(..consumed);
                }
                Ok(Parsed::Empty { consumed }) => drop(buffer.drain(..consumed)),
                Ok(Parsed::Incomplete { .. }) => break,
                Err(error) => return (requests, Some(error)),
            }
        }
    }
    (requests, None)
}

fuzz_target!(|input: (u8, &[u8])| {
    let (chunk_bytes, bytes) = input;
    assert_eq!(parse_all(bytes.chunks(usize::from(chunk_bytes).max(1))), parse_all([bytes]));
});
