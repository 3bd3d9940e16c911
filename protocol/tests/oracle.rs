//! Differential tests with version 6 of the `redis-protocol` crate as the reference implementation (the
//! *oracle*): both implementations must decode and encode valid input identically.
//!
//! The oracle has the following defects, which the tests avoid or work around. A test confirms each defect,
//! to keep this list accurate.
//! - For integers just below 10^15 or a higher power of ten, the oracle reserves one byte too many. That
//!   leaves an extra NUL byte in the output buffer unless the caller truncates the buffer, as these tests do.
//! - The oracle rejects inline commands.
//! - The oracle has no size limits: after `*1000000000`, it waits for a billion arguments.
//!
//! The tests also avoid deeply nested arrays. The oracle overflows its stack on them (in our measurements,
//! 5–32 kB of repeated `*1\r\n` were enough), and Gyre does not accept nested arrays in requests.
//!
//! The following cases are not compared byte for byte, because more than one encoding is valid:
//! - Doubles are formatted differently (the oracle writes `1e+19` as `10000000000000000000`), so they are
//!   compared as numbers.
//! - The oracle's maps and sets are unordered, so the tests generate maps and sets of only one entry. The
//!   tests check that the oracle correctly decodes Gyre's encoding of these values, but not that the oracle
//!   encodes them to the same bytes.

use gyre_protocol::{Limits, Parsed, Parser, Reply, Resp, Writer};
use proptest::prelude::{Just, Strategy, any, prop, prop_oneof, proptest};
use redis_protocol::resp2;
use redis_protocol::resp2::types::{OwnedFrame as Frame2, Resp2Frame};
use redis_protocol::resp3;
use redis_protocol::resp3::types::{OwnedFrame as Frame3, Resp3Frame, VerbatimStringFormat};

fn encode_resp2_with_oracle(frame: &Frame2) -> Vec<u8> {
    let mut bytes = vec![0; frame.encode_len(false)];
    let length = resp2::encode::encode(&mut bytes, frame, false).expect("encoding must succeed");
    bytes.truncate(length);
    bytes
}

fn encode_resp3_with_oracle(frame: &Frame3) -> Vec<u8> {
    let mut bytes = vec![0; frame.encode_len(false)];
    let length = resp3::encode::complete::encode(&mut bytes, frame, false).expect("encoding must succeed");
    bytes.truncate(length);
    bytes
}

fn encode_with_gyre(reply: &Reply, resp: Resp) -> Vec<u8> {
    let mut out = Vec::new();
    reply.write(&mut Writer::new(&mut out, resp));
    out
}

/// The frame that the oracle is expected to decode from the RESP2 encoding of `reply`.
fn resp2_frame(reply: &Reply) -> Frame2 {
    match reply {
        Reply::Ok => Frame2::SimpleString(b"OK".to_vec()),
        Reply::Simple(text) => Frame2::SimpleString(text.as_bytes().to_vec()),
        Reply::Error(text) => Frame2::Error(text.to_string()),
        Reply::Integer(value) => Frame2::Integer(*value),
        Reply::Bulk(bytes) | Reply::Verbatim { text: bytes, .. } => Frame2::BulkString(bytes.clone()),
        Reply::Null | Reply::NullArray => Frame2::Null,
        Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => {
            Frame2::Array(items.iter().map(resp2_frame).collect())
        }
        Reply::Map(pairs) => Frame2::Array(
            pairs.iter().flat_map(|(key, value)| [resp2_frame(key), resp2_frame(value)]).collect(),
        ),
        Reply::Boolean(value) => Frame2::Integer(i64::from(*value)),
        Reply::BigNumber(digits) => Frame2::BulkString(digits.as_bytes().to_vec()),
        Reply::Pairs(pairs) => Frame2::Array(
            pairs.iter().flat_map(|(one, other)| [resp2_frame(one), resp2_frame(other)]).collect(),
        ),
        Reply::ByKey(pairs) => {
            let pair =
                |(key, value): &(Reply, Reply)| Frame2::Array(vec![resp2_frame(key), resp2_frame(value)]);
            Frame2::Array(pairs.iter().map(pair).collect())
        }
        Reply::ByProtocol(replies) => replies.first().map_or_else(|| unreachable!(), resp2_frame),
        Reply::Decimal(digits) => Frame2::BulkString(digits.clone()),
        other => panic!("the tests never generate {other:?}"),
    }
}

/// The frame that the oracle is expected to decode from the RESP3 encoding of `reply`.
fn resp3_frame(reply: &Reply) -> Frame3 {
    let attributes = None;
    match reply {
        Reply::Deferred { .. } => unreachable!("a deferred reply is never encoded"),
        Reply::Ok => Frame3::SimpleString { data: b"OK".to_vec(), attributes },
        Reply::Simple(text) => Frame3::SimpleString { data: text.as_bytes().to_vec(), attributes },
        Reply::Error(text) => Frame3::SimpleError { data: text.to_string(), attributes },
        Reply::Integer(value) => Frame3::Number { data: *value, attributes },
        Reply::Bulk(bytes) => Frame3::BlobString { data: bytes.clone(), attributes },
        Reply::Verbatim { text, .. } => {
            Frame3::VerbatimString { data: text.clone(), format: VerbatimStringFormat::Text, attributes }
        }
        Reply::Null | Reply::NullArray => Frame3::Null,
        Reply::Array(items) => Frame3::Array { data: items.iter().map(resp3_frame).collect(), attributes },
        Reply::Push(items) => Frame3::Push { data: items.iter().map(resp3_frame).collect(), attributes },
        Reply::Set(items) => Frame3::Set { data: items.iter().map(resp3_frame).collect(), attributes },
        Reply::Map(pairs) | Reply::ByKey(pairs) => Frame3::Map {
            data: pairs.iter().map(|(key, value)| (resp3_frame(key), resp3_frame(value))).collect(),
            attributes,
        },
        Reply::Boolean(value) => Frame3::Boolean { data: *value, attributes },
        Reply::BigNumber(digits) => Frame3::BigNumber { data: digits.as_bytes().to_vec(), attributes },
        Reply::Double(value) => Frame3::Double { data: *value, attributes },
        Reply::Pairs(pairs) => {
            let pair = |(one, other): &(Reply, Reply)| Frame3::Array {
                data: vec![resp3_frame(one), resp3_frame(other)],
                attributes: None,
            };
            Frame3::Array { data: pairs.iter().map(pair).collect(), attributes }
        }
        Reply::ByProtocol(replies) => replies.last().map_or_else(|| unreachable!(), resp3_frame),
        Reply::Decimal(digits) => {
            let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
            Frame3::Double { data: number.unwrap_or(f64::NAN), attributes }
        }
        // These have no equivalent frame: `Multiple` is a sequence of replies, and `Raw` holds bytes that are
        // already encoded.
        other @ (Reply::Multiple(_) | Reply::Raw(_)) => panic!("the tests never generate {other:?}"),
    }
}

/// Whether the oracle's encoding of `reply` is expected to match Gyre's byte for byte.
fn oracle_encodes_identically(reply: &Reply) -> bool {
    match reply {
        Reply::Double(_) | Reply::Map(_) | Reply::ByKey(_) | Reply::Set(_) => false,
        Reply::Array(items) | Reply::Push(items) => items.iter().all(oracle_encodes_identically),
        Reply::Pairs(pairs) => pairs
            .iter()
            .all(|(one, other)| oracle_encodes_identically(one) && oracle_encodes_identically(other)),
        _ => true,
    }
}

fn bulk() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(any::<u8>(), 0..200)
}

/// Generates replies that contain no other replies.
fn leaf() -> impl Strategy<Value = Reply> {
    prop_oneof![
        Just(Reply::Ok),
        Just(Reply::Null),
        Just(Reply::NullArray),
        any::<bool>().prop_map(Reply::Boolean),
        any::<i64>().prop_map(Reply::Integer),
        (-1000_i64..1000).prop_map(Reply::Integer),
        bulk().prop_map(Reply::Bulk),
        bulk().prop_map(Reply::verbatim),
        "[A-Za-z ]{1,30}".prop_map(Reply::simple),
        "[A-Z]{3,12} [ -~]{0,60}".prop_map(Reply::error),
        "-?[1-9][0-9]{0,60}".prop_map(Reply::BigNumber),
    ]
}

fn reply() -> impl Strategy<Value = Reply> {
    leaf().prop_recursive(4, 40, 8, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..8).prop_map(Reply::Array),
            (bulk(), inner.clone()).prop_map(|(key, value)| Reply::Map(vec![(Reply::Bulk(key), value)])),
            (bulk(), inner.clone()).prop_map(|(key, value)| Reply::ByKey(vec![(Reply::Bulk(key), value)])),
            (bulk(), inner).prop_map(|(key, value)| Reply::Pairs(vec![(Reply::Bulk(key), value)])),
            bulk().prop_map(|item| Reply::Set(vec![Reply::Bulk(item)])),
        ]
    })
}

proptest! {
    #[test]
    fn requests_encoded_by_the_oracle_parse_correctly(arguments in prop::collection::vec(bulk(), 1..20)) {
        let bytes = encode_resp2_with_oracle(&Frame2::Array(arguments.iter().cloned().map(Frame2::BulkString).collect()));
        let mut parser = Parser::new();
        assert_eq!(parser.parse(&bytes, &Limits::DEFAULT), Ok(Parsed::Request { consumed: bytes.len() }));
        assert_eq!(parser.args(&bytes).iter().collect::<Vec<_>>(), arguments);
    }

    #[test]
    fn the_oracle_decodes_every_request_that_the_parser_accepts(bytes in "[*][1-3]\r\n([$]1\r\nx\r\n|[$]3\r\na\r\n\r\n|[$]0\r\n\r\n){0,4}") {
        let mut parser = Parser::new();
        if let Ok(Parsed::Request { consumed }) = parser.parse(bytes.as_bytes(), &Limits::DEFAULT) {
            let items = parser.args(bytes.as_bytes()).iter().map(|arg| Frame2::BulkString(arg.to_vec())).collect();
            let decoded = resp2::decode::decode(bytes.as_bytes()).expect("valid").expect("complete");
            assert_eq!(decoded, (Frame2::Array(items), consumed));
        }
    }

    #[test]
    fn resp2_replies_match_the_oracle(reply in reply()) {
        let ours = encode_with_gyre(&reply, Resp::Two);
        let frame = resp2_frame(&reply);
        assert_eq!(resp2::decode::decode(&ours).expect("valid"), Some((frame.clone(), ours.len())));
        // The oracle encodes every null as `$-1`, whereas Gyre encodes a null array as `*-1`. So the bytes
        // are not compared for a reply that contains a null array.
        if oracle_encodes_identically(&reply) && !format!("{reply:?}").contains("NullArray") {
            assert_eq!(encode_resp2_with_oracle(&frame), ours);
        }
    }

    #[test]
    fn resp3_replies_match_the_oracle(reply in reply()) {
        let ours = encode_with_gyre(&reply, Resp::Three);
        let frame = resp3_frame(&reply);
        assert_eq!(resp3::decode::complete::decode(&ours).expect("valid"), Some((frame.clone(), ours.len())));
        if oracle_encodes_identically(&reply) {
            assert_eq!(encode_resp3_with_oracle(&frame), ours);
        }
    }

    #[test]
    fn the_oracle_decodes_pushes_and_doubles(items in prop::collection::vec(leaf(), 1..6), value in any::<f64>()) {
        let push = Reply::Push([vec![Reply::bulk("invalidate")], items].concat());
        let ours = encode_with_gyre(&push, Resp::Three);
        assert_eq!(resp3::decode::complete::decode(&ours).expect("valid"), Some((resp3_frame(&push), ours.len())));
        if !value.is_nan() {
            let ours = encode_with_gyre(&Reply::Double(value), Resp::Three);
            let Some((Frame3::Double { data, .. }, _)) = resp3::decode::complete::decode(&ours).expect("valid") else {
                panic!("{} should decode as a double", ours.escape_ascii());
            };
            assert_eq!(data.to_bits(), value.to_bits());
        }
    }
}

#[test]
fn the_oracle_still_reserves_an_extra_byte_for_integers_just_below_a_large_power_of_ten() {
    let frame = Frame2::Integer(999_999_999_999_999);
    assert_eq!(frame.encode_len(false), b":999999999999999\r\n".len() + 1);
    assert_eq!(encode_with_gyre(&Reply::Integer(999_999_999_999_999), Resp::Two), b":999999999999999\r\n");
}

#[test]
fn the_oracle_still_rejects_inline_commands() {
    assert!(resp2::decode::decode(b"PING\r\n").is_err());
    assert!(matches!(Parser::new().parse(b"PING\r\n", &Limits::DEFAULT), Ok(Parsed::Request { .. })));
}

#[test]
fn the_oracle_still_has_no_size_limits() {
    assert_eq!(resp2::decode::decode(b"*2147483648\r\n$1\r\n"), Ok(None));
    assert!(Parser::new().parse(b"*2147483648\r\n$1\r\n", &Limits::DEFAULT).is_err());
}
