//! Replies and errors of commands on collections, such as hashes and lists. These replies have a binary
//! encoding, in which a key's primary sends them to the coordinator. The coordinator converts them to RESP.

use std::borrow::Cow;

use gyre_protocol::Reply;
use gyre_storage::varint;

/// A reply, in RESP3's data model.
#[derive(Clone, Debug, PartialEq)]
pub enum CommandReply {
    /// A null value.
    Nil,
    /// A null array. RESP2 distinguishes it from a null value, but RESP3 does not.
    NilArray,
    Ok,
    Integer(i64),
    Bytes(Vec<u8>),
    /// The score of a sorted set member.
    Double(f64),
    /// A longitude or latitude, as text with up to 17 decimal places: a double in RESP3, a bulk string in
    /// RESP2.
    Decimal(Vec<u8>),
    Array(Vec<CommandReply>),
    /// A map, given as alternating names and values.
    Map(Vec<CommandReply>),
    Set(Vec<CommandReply>),
    /// A list of pairs, given as alternating names and values. It is sent as an array of two-element arrays
    /// in RESP3, and as a flat array in RESP2.
    Pairs(Vec<CommandReply>),
}

/// Why a collection command was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CollectionError {
    /// The key holds another type.
    WrongType,
    /// A subcommand received invalid options. Redis's message for this error includes the command's name, so
    /// the caller, which knows that name, replaces the error.
    InvalidOptions,
    /// Any other error: Redis's message, including the leading error code, such as `ERR`.
    Text(Cow<'static, str>),
}

impl CollectionError {
    pub const SYNTAX: CollectionError = CollectionError::text("ERR syntax error");

    pub const NOT_AN_INTEGER: CollectionError =
        CollectionError::text("ERR value is not an integer or out of range");
    pub const NOT_A_FLOAT: CollectionError = CollectionError::text("ERR value is not a valid float");

    /// The message for the client.
    pub fn message(&self) -> &str {
        match self {
            Self::WrongType => "WRONGTYPE Operation against a key holding the wrong kind of value",
            Self::InvalidOptions => "ERR unknown subcommand or wrong number of arguments",
            Self::Text(text) => text,
        }
    }

    /// An error with this static text.
    pub const fn text(text: &'static str) -> CollectionError {
        CollectionError::Text(Cow::Borrowed(text))
    }
}

/// The error of [`CommandReply::decode`]: its input is not a valid encoded reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MalformedReply;

/// Maximum nesting depth of a reply that is being decoded. No valid reply is deeper, so the limit rejects
/// only malicious input.
const DEPTH_MAX: usize = 8;

impl CommandReply {
    /// An integer reply whose value is `count`.
    pub fn count(count: usize) -> CommandReply {
        CommandReply::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// A bulk string reply with a copy of `bytes`.
    pub fn bytes(bytes: &[u8]) -> CommandReply {
        CommandReply::Bytes(bytes.to_vec())
    }

    /// An integer reply: 1 if `flag` is true, and 0 otherwise.
    pub fn flag(flag: bool) -> CommandReply {
        CommandReply::Integer(flag.into())
    }

    /// The amount of memory that the reply occupies, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<CommandReply>()
            + match self {
                CommandReply::Bytes(bytes) | CommandReply::Decimal(bytes) => bytes.len(),
                CommandReply::Array(items)
                | CommandReply::Map(items)
                | CommandReply::Set(items)
                | CommandReply::Pairs(items) => items.iter().map(CommandReply::memory_bytes).sum(),
                CommandReply::Nil
                | CommandReply::NilArray
                | CommandReply::Ok
                | CommandReply::Integer(_)
                | CommandReply::Double(_) => 0,
            }
    }

    /// Appends the reply to `out`, in the binary format in which nodes send replies to each other.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (code, children) = match self {
            CommandReply::Nil => (0, None),
            CommandReply::NilArray => (1, None),
            CommandReply::Ok => (2, None),
            CommandReply::Integer(_) => (3, None),
            CommandReply::Bytes(_) => (4, None),
            CommandReply::Double(_) => (5, None),
            CommandReply::Array(items) => (6, Some(items)),
            CommandReply::Map(items) => (7, Some(items)),
            CommandReply::Set(items) => (8, Some(items)),
            CommandReply::Pairs(items) => (9, Some(items)),
            CommandReply::Decimal(_) => (10, None),
        };
        out.push(code);
        match self {
            CommandReply::Integer(number) => out.extend_from_slice(&number.to_le_bytes()),
            CommandReply::Double(number) => out.extend_from_slice(&number.to_le_bytes()),
            CommandReply::Bytes(bytes) | CommandReply::Decimal(bytes) => {
                varint::put(out, bytes.len() as u64);
                out.extend_from_slice(bytes);
            }
            _ => {}
        }
        if let Some(items) = children {
            varint::put(out, items.len() as u64);
            items.iter().for_each(|item| item.encode(out));
        }
    }

    /// Decodes the output of [`CommandReply::encode`]. Trailing bytes are an error.
    pub fn decode(bytes: &[u8]) -> Result<CommandReply, MalformedReply> {
        let mut input = bytes;
        let reply = take_reply(&mut input, DEPTH_MAX).ok_or(MalformedReply)?;
        if input.is_empty() { Ok(reply) } else { Err(MalformedReply) }
    }
}

/// Decodes one reply from the start of `input`, and advances `input` past the reply. Returns `None` if the
/// reply is malformed, or is nested more than `levels_left` levels deep.
fn take_reply(input: &mut &[u8], levels_left: usize) -> Option<CommandReply> {
    let (&code, remaining_input) = input.split_first()?;
    *input = remaining_input;
    Some(match code {
        0 => CommandReply::Nil,
        1 => CommandReply::NilArray,
        2 => CommandReply::Ok,
        3 => CommandReply::Integer(i64::from_le_bytes(take_eight_bytes(input)?)),
        4 | 10 => {
            let length = take_length(input)?;
            let (bytes, remaining_input) = input.split_at_checked(length)?;
            *input = remaining_input;
            if code == 4 { CommandReply::bytes(bytes) } else { CommandReply::Decimal(bytes.to_vec()) }
        }
        5 => CommandReply::Double(f64::from_le_bytes(take_eight_bytes(input)?)),
        6..=9 => {
            let (length, levels_left) = (take_length(input)?, levels_left.checked_sub(1)?);
            let mut items = Vec::new();
            // Each item consumes at least one byte, so the input size bounds this loop.
            for _ in 0..length {
                items.push(take_reply(input, levels_left)?);
            }
            match code {
                6 => CommandReply::Array(items),
                7 => CommandReply::Map(items),
                8 => CommandReply::Set(items),
                _ => CommandReply::Pairs(items),
            }
        }
        _ => return None,
    })
}

fn take_eight_bytes(input: &mut &[u8]) -> Option<[u8; 8]> {
    let (word, remaining_input) = input.split_first_chunk::<8>()?;
    *input = remaining_input;
    Some(*word)
}

fn take_length(input: &mut &[u8]) -> Option<usize> {
    let (length, remaining_input) = varint::take(input)?;
    *input = remaining_input;
    usize::try_from(length).ok()
}

impl From<CommandReply> for Reply {
    fn from(result: CommandReply) -> Reply {
        let convert_all =
            |items: Vec<CommandReply>| items.into_iter().map(Reply::from).collect::<Vec<Reply>>();
        match result {
            CommandReply::Nil => Reply::Null,
            CommandReply::NilArray => Reply::NullArray,
            CommandReply::Ok => Reply::Ok,
            CommandReply::Integer(number) => Reply::Integer(number),
            CommandReply::Bytes(bytes) => Reply::Bulk(bytes),
            CommandReply::Double(number) => Reply::Double(number),
            CommandReply::Decimal(digits) => Reply::Decimal(digits),
            CommandReply::Array(items) => Reply::Array(convert_all(items)),
            CommandReply::Set(items) => Reply::Set(convert_all(items)),
            CommandReply::Map(items) => Reply::Map(pairs(items)),
            CommandReply::Pairs(items) => Reply::Pairs(pairs(items)),
        }
    }
}

/// Converts `items` into RESP replies, and groups every two consecutive replies into a pair.
fn pairs(items: Vec<CommandReply>) -> Vec<(Reply, Reply)> {
    let (mut pairs, mut items) = (Vec::with_capacity(items.len() / 2), items.into_iter().map(Reply::from));
    pairs.extend(std::iter::from_fn(|| Some((items.next()?, items.next()?))));
    pairs
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn replies() -> impl Strategy<Value = CommandReply> {
        let leaf = prop_oneof![
            Just(CommandReply::Nil),
            Just(CommandReply::NilArray),
            Just(CommandReply::Ok),
            any::<i64>().prop_map(CommandReply::Integer),
            any::<Vec<u8>>().prop_map(CommandReply::Bytes),
            any::<Vec<u8>>().prop_map(CommandReply::Decimal),
            (-1e9..1e9).prop_map(CommandReply::Double),
        ];
        leaf.prop_recursive(3, 30, 5, |inner| {
            let children = prop::collection::vec(inner, 0..5);
            (children, 0..4).prop_map(|(items, kind)| match kind {
                0 => CommandReply::Array(items),
                1 => CommandReply::Map(items),
                2 => CommandReply::Set(items),
                _ => CommandReply::Pairs(items),
            })
        })
    }

    proptest! {
        #[test]
        fn replies_round_trip_and_decoding_never_panics(reply in replies(), bytes: Vec<u8>) {
            let mut encoded = Vec::new();
            reply.encode(&mut encoded);
            assert_eq!(CommandReply::decode(&encoded), Ok(reply));
            let _ = CommandReply::decode(&bytes);
        }
    }
}
