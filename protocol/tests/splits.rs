//! Tests that the parser's result does not depend on how the input is split into reads, and that no input
//! makes the parser panic.

use gyre_protocol::{Limits, Parsed, Parser, ProtocolError};
use proptest::prelude::{Just, Strategy, any, prop, prop_oneof, proptest};

/// Limits that are so low that the generated input sometimes exceeds them.
const LOW_LIMITS: Limits = Limits {
    bulk_bytes_max: 64,
    arguments_max: 8,
    inline_bytes_max: 32,
    request_bytes_max: 200,
    unauthenticated: false,
};

/// The result of parsing all the input of one connection.
#[derive(Debug, PartialEq, Eq, Default)]
struct ParseOutcome {
    /// The complete requests, each as a list of arguments.
    requests: Vec<Vec<Vec<u8>>>,
    /// The error that ended the connection, if any.
    error: Option<ProtocolError>,
    /// The bytes of the last request, if it is incomplete.
    unparsed: Vec<u8>,
}

/// Feeds `pieces` to one parser, as if each piece were the result of one read from a socket.
fn parse_pieces<'p>(pieces: impl IntoIterator<Item = &'p [u8]>, limits: &Limits) -> ParseOutcome {
    let (mut parser, mut buffer, mut outcome) = (Parser::new(), Vec::new(), ParseOutcome::default());
    for piece in pieces {
        buffer.extend_from_slice(piece);
        loop {
            match parser.parse(&buffer, limits) {
                Ok(Parsed::Request { consumed }) => {
                    outcome.requests.push(parser.args(&buffer).iter().map(<[u8]>::to_vec).collect());
                    buffer.drain(..consumed);
                }
                Ok(Parsed::Empty { consumed }) => {
                    assert!(consumed > 0, "an empty request must consume bytes");
                    buffer.drain(..consumed);
                }
                Ok(Parsed::Incomplete { missing_bytes }) => {
                    assert!(missing_bytes > 0, "an incomplete request must lack at least one byte");
                    break;
                }
                Err(error) => {
                    outcome.error = Some(error);
                    return outcome;
                }
            }
        }
    }
    outcome.unparsed = buffer;
    outcome
}

/// Asserts that `stream` parses identically in one piece, byte by byte, and in pieces of `size` bytes.
fn assert_independent_of_splits(stream: &[u8], size: usize) {
    let unsplit_outcome = parse_pieces([stream], &LOW_LIMITS);
    assert_eq!(parse_pieces(stream.chunks(1), &LOW_LIMITS), unsplit_outcome, "{}", stream.escape_ascii());
    assert_eq!(parse_pieces(stream.chunks(size), &LOW_LIMITS), unsplit_outcome, "{}", stream.escape_ascii());
}

/// Generates byte streams from valid and invalid fragments of RESP. Such streams exercise more of the
/// parser's code than random bytes do.
fn resp_like() -> impl Strategy<Value = Vec<u8>> {
    let fragment = prop_oneof![
        Just(b"*1\r\n".to_vec()),
        Just(b"*3\r\n".to_vec()),
        Just(b"$3\r\nSET\r\n".to_vec()),
        Just(b"$0\r\n\r\n".to_vec()),
        Just(b"$10\r\n0123456789\r\n".to_vec()),
        Just(b"\r\n".to_vec()),
        Just(b"PING\n".to_vec()),
        Just(b"\"a \\x41\" 'b'".to_vec()),
        Just(b"*-1\r\n".to_vec()),
        "[*$][0-9]{0,3}\r?\n?".prop_map(String::into_bytes),
        "[ -~\r\n\"']{0,40}".prop_map(String::into_bytes),
        prop::collection::vec(any::<u8>(), 0..8),
    ];
    prop::collection::vec(fragment, 0..12).prop_map(|fragments| fragments.concat())
}

/// Generates lists of requests that stay within [`LOW_LIMITS`]. Each request is a list of arguments.
fn valid_requests() -> impl Strategy<Value = Vec<Vec<Vec<u8>>>> {
    let argument = prop::collection::vec(any::<u8>(), 0..16);
    prop::collection::vec(prop::collection::vec(argument, 1..6), 0..8)
}

fn encode(requests: &[Vec<Vec<u8>>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for request in requests {
        bytes.extend_from_slice(format!("*{}\r\n", request.len()).as_bytes());
        for argument in request {
            bytes.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
            bytes.extend_from_slice(argument);
            bytes.extend_from_slice(b"\r\n");
        }
    }
    bytes
}

proptest! {
    #[test]
    fn valid_requests_round_trip_at_any_split_point(requests in valid_requests()) {
        let stream = encode(&requests);
        for split in 0..=stream.len() {
            let (first, second) = stream.split_at(split);
            let outcome = parse_pieces([first, second], &LOW_LIMITS);
            assert_eq!((&outcome.requests, outcome.error, outcome.unparsed.len()), (&requests, None, 0));
        }
    }

    #[test]
    fn parsing_resp_like_input_is_independent_of_splits(stream in resp_like(), size in 2_usize..20) {
        assert_independent_of_splits(&stream, size);
    }

    #[test]
    fn parsing_random_bytes_is_independent_of_splits(stream in prop::collection::vec(any::<u8>(), 0..300), size in 2_usize..50) {
        assert_independent_of_splits(&stream, size);
    }
}
