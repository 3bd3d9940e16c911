//! The encoding in which a key's primary sends the reply of a collection command to the coordinator. The
//! primary cannot use RESP, because it does not know the client's protocol version.

use gyre_protocol::Reply;
use gyre_storage::wire::{Malformed, Reader, put_length_prefixed, put_varint};

/// Maximum nesting depth of a reply that is being decoded. No valid reply is deeper, so the limit rejects
/// only malicious input.
const DEPTH_MAX: usize = 160;

/// Appends `reply` to `out`. Panics if it has a type that collection commands do not return, such as a push.
pub(crate) fn encode(reply: &Reply, out: &mut Vec<u8>) {
    out.push(match reply {
        Reply::Null => 0,
        Reply::NullArray => 1,
        Reply::Ok => 2,
        Reply::Integer(_) => 3,
        Reply::Bulk(_) => 4,
        Reply::Double(_) => 5,
        Reply::Array(_) => 6,
        Reply::Map(_) => 7,
        Reply::Set(_) => 8,
        Reply::Pairs(_) => 9,
        Reply::Decimal(_) => 10,
        Reply::Boolean(false) => 11,
        Reply::Boolean(true) => 12,
        Reply::Simple(_) => 13,
        Reply::Error(_) => 14,
        Reply::ByProtocol(_) => 15,
        other => unreachable!("no collection command returns {other:?}"),
    });
    match reply {
        Reply::Integer(number) => out.extend_from_slice(&number.to_le_bytes()),
        Reply::Double(number) => out.extend_from_slice(&number.to_le_bytes()),
        Reply::Bulk(bytes) | Reply::Decimal(bytes) => put_length_prefixed(out, bytes),
        Reply::Array(items) | Reply::Set(items) => {
            put_varint(out, items.len() as u64);
            items.iter().for_each(|item| encode(item, out));
        }
        Reply::Map(pairs) | Reply::Pairs(pairs) => {
            put_varint(out, pairs.len() as u64);
            pairs.iter().flat_map(|(name, value)| [name, value]).for_each(|item| encode(item, out));
        }
        Reply::Simple(text) | Reply::Error(text) => put_length_prefixed(out, text.as_bytes()),
        Reply::ByProtocol(replies) => replies.iter().for_each(|reply| encode(reply, out)),
        _ => {}
    }
}

/// Decodes the output of [`encode`]. Trailing bytes are an error.
pub(crate) fn decode(bytes: &[u8]) -> Result<Reply, Malformed> {
    let mut reader = Reader::new(bytes);
    let reply = read(&mut reader, DEPTH_MAX)?;
    reader.expect_end().map(|()| reply)
}

/// Reads one reply, which may be nested at most `levels_left` levels deep.
fn read(reader: &mut Reader<'_>, levels_left: usize) -> Result<Reply, Malformed> {
    let item = |reader: &mut Reader<'_>| read(reader, levels_left.checked_sub(1).ok_or(Malformed)?);
    // Each item consumes at least one byte, so the size of the input bounds these loops.
    let items = |reader: &mut Reader<'_>| Result::from_iter((0..reader.varint()?).map(|_| item(reader)));
    let pairs = |reader: &mut Reader<'_>| {
        Result::<_, Malformed>::from_iter((0..reader.varint()?).map(|_| Ok((item(reader)?, item(reader)?))))
    };
    Ok(match reader.u8()? {
        0 => Reply::Null,
        1 => Reply::NullArray,
        2 => Reply::Ok,
        3 => Reply::Integer(reader.i64()?),
        4 => Reply::bulk(reader.length_prefixed()?),
        5 => Reply::Double(f64::from_le_bytes(reader.array()?)),
        6 => Reply::Array(items(reader)?),
        7 => Reply::Map(pairs(reader)?),
        8 => Reply::Set(items(reader)?),
        9 => Reply::Pairs(pairs(reader)?),
        10 => Reply::Decimal(reader.length_prefixed()?.to_vec()),
        11 => Reply::Boolean(false),
        12 => Reply::Boolean(true),
        13 => Reply::simple(read_line(reader)?),
        14 => Reply::error(read_line(reader)?),
        15 => Reply::ByProtocol(Box::new([item(reader)?, item(reader)?])),
        _ => return Err(Malformed),
    })
}

fn read_line(reader: &mut Reader<'_>) -> Result<String, Malformed> {
    String::from_utf8(reader.length_prefixed()?.to_vec())
        .ok()
        .filter(|text| !text.contains(['\r', '\n']))
        .ok_or(Malformed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn replies() -> impl Strategy<Value = Reply> {
        let leaf = prop_oneof![
            Just(Reply::Null),
            Just(Reply::NullArray),
            Just(Reply::Ok),
            any::<i64>().prop_map(Reply::Integer),
            any::<Vec<u8>>().prop_map(Reply::Bulk),
            any::<Vec<u8>>().prop_map(Reply::Decimal),
            (-1e9..1e9).prop_map(Reply::Double),
        ];
        leaf.prop_recursive(3, 30, 5, |inner| {
            let items = prop::collection::vec(inner.clone(), 0..5);
            let pairs = prop::collection::vec((inner.clone(), inner), 0..3);
            prop_oneof![
                items.clone().prop_map(Reply::Array),
                items.prop_map(Reply::Set),
                pairs.clone().prop_map(Reply::Map),
                pairs.prop_map(Reply::Pairs),
            ]
        })
    }

    proptest! {
        #[test]
        fn replies_round_trip_and_decoding_never_panics(reply in replies(), bytes: Vec<u8>) {
            let mut encoded = Vec::new();
            encode(&reply, &mut encoded);
            assert_eq!(decode(&encoded), Ok(reply));
            let _ = decode(&bytes);
        }
    }
}
