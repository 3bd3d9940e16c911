//! Replies and errors of collection commands.

use std::borrow::Cow;

use gyre_storage::varint;

/// A reply, in RESP3's data model.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    /// A null value.
    Nil,
    /// A null array.
    NilArray,
    Ok,
    Integer(i64),
    Bytes(Vec<u8>),
    /// A score.
    Double(f64),
    /// A coordinate, written with up to 17 decimals: a double in RESP3, a bulk string in RESP2.
    Decimal(Vec<u8>),
    Array(Vec<Answer>),
    /// Alternating names and values.
    Map(Vec<Answer>),
    Set(Vec<Answer>),
    /// Alternating names and values: nested pairs in RESP3, a flat array in RESP2.
    Pairs(Vec<Answer>),
}

/// A command error: Redis's error text, including its code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal(pub Cow<'static, str>);

impl Refusal {
    pub const WRONG_TYPE: Refusal =
        Refusal::text("WRONGTYPE Operation against a key holding the wrong kind of value");
    pub const SYNTAX: Refusal = Refusal::text("ERR syntax error");
    /// A subcommand received invalid options. The caller, which knows the command's name, substitutes Redis's
    /// exact message.
    pub const OPTIONS: Refusal = Refusal::text("ERR unknown subcommand or wrong number of arguments");
    pub const NOT_AN_INTEGER: Refusal = Refusal::text("ERR value is not an integer or out of range");
    pub const NOT_A_FLOAT: Refusal = Refusal::text("ERR value is not a valid float");

    /// An error with this static text.
    pub const fn text(text: &'static str) -> Refusal {
        Refusal(Cow::Borrowed(text))
    }
}

/// The bytes are not a valid encoded reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

/// Maximum nesting depth when decoding. No valid reply is deeper, so this only rejects malicious input.
const DEPTH_MAX: usize = 8;

impl Answer {
    /// An integer reply with a count.
    pub fn count(count: usize) -> Answer {
        Answer::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// A bulk string reply with a copy of `bytes`.
    pub fn bytes(bytes: &[u8]) -> Answer {
        Answer::Bytes(bytes.to_vec())
    }

    /// An integer reply of 1 or 0.
    pub fn flag(flag: bool) -> Answer {
        Answer::Integer(flag.into())
    }

    /// The memory that the reply takes, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Answer>()
            + match self {
                Answer::Bytes(bytes) | Answer::Decimal(bytes) => bytes.len(),
                Answer::Array(items) | Answer::Map(items) | Answer::Set(items) | Answer::Pairs(items) => {
                    items.iter().map(Answer::memory_bytes).sum()
                }
                Answer::Nil | Answer::NilArray | Answer::Ok | Answer::Integer(_) | Answer::Double(_) => 0,
            }
    }

    /// Appends the encoding in which replies are sent between nodes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (code, many) = match self {
            Answer::Nil => (0, None),
            Answer::NilArray => (1, None),
            Answer::Ok => (2, None),
            Answer::Integer(_) => (3, None),
            Answer::Bytes(_) => (4, None),
            Answer::Double(_) => (5, None),
            Answer::Array(items) => (6, Some(items)),
            Answer::Map(items) => (7, Some(items)),
            Answer::Set(items) => (8, Some(items)),
            Answer::Pairs(items) => (9, Some(items)),
            Answer::Decimal(_) => (10, None),
        };
        out.push(code);
        match self {
            Answer::Integer(number) => out.extend_from_slice(&number.to_le_bytes()),
            Answer::Double(number) => out.extend_from_slice(&number.to_le_bytes()),
            Answer::Bytes(bytes) | Answer::Decimal(bytes) => {
                varint::put(out, bytes.len() as u64);
                out.extend_from_slice(bytes);
            }
            _ => {}
        }
        if let Some(items) = many {
            varint::put(out, items.len() as u64);
            items.iter().for_each(|item| item.encode(out));
        }
    }

    /// Decodes the output of [`CollectionReply::encode`]. Trailing bytes are an error.
    pub fn decode(bytes: &[u8]) -> Result<Answer, Malformed> {
        let mut rest = bytes;
        let answer = take(&mut rest, DEPTH_MAX).ok_or(Malformed)?;
        if rest.is_empty() { Ok(answer) } else { Err(Malformed) }
    }
}

fn take(rest: &mut &[u8], depth: usize) -> Option<Answer> {
    let (&code, after) = rest.split_first()?;
    *rest = after;
    Some(match code {
        0 => Answer::Nil,
        1 => Answer::NilArray,
        2 => Answer::Ok,
        3 => Answer::Integer(i64::from_le_bytes(take_word(rest)?)),
        4 | 10 => {
            let length = take_length(rest)?;
            let (bytes, after) = rest.split_at_checked(length)?;
            *rest = after;
            if code == 4 { Answer::bytes(bytes) } else { Answer::Decimal(bytes.to_vec()) }
        }
        5 => Answer::Double(f64::from_le_bytes(take_word(rest)?)),
        6..=9 => {
            let (length, depth) = (take_length(rest)?, depth.checked_sub(1)?);
            let mut items = Vec::new();
            // Each item consumes at least one byte, so the input size bounds this loop.
            for _ in 0..length {
                items.push(take(rest, depth)?);
            }
            match code {
                6 => Answer::Array(items),
                7 => Answer::Map(items),
                8 => Answer::Set(items),
                _ => Answer::Pairs(items),
            }
        }
        _ => return None,
    })
}

fn take_word(rest: &mut &[u8]) -> Option<[u8; 8]> {
    let (word, after) = rest.split_first_chunk::<8>()?;
    *rest = after;
    Some(*word)
}

fn take_length(rest: &mut &[u8]) -> Option<usize> {
    let (length, after) = varint::take(rest)?;
    *rest = after;
    usize::try_from(length).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn answers() -> impl Strategy<Value = Answer> {
        let leaf = prop_oneof![
            Just(Answer::Nil),
            Just(Answer::NilArray),
            Just(Answer::Ok),
            any::<i64>().prop_map(Answer::Integer),
            any::<Vec<u8>>().prop_map(Answer::Bytes),
            any::<Vec<u8>>().prop_map(Answer::Decimal),
            (-1e9..1e9).prop_map(Answer::Double),
        ];
        leaf.prop_recursive(3, 30, 5, |inner| {
            let many = prop::collection::vec(inner, 0..5);
            (many, 0..4).prop_map(|(items, kind)| match kind {
                0 => Answer::Array(items),
                1 => Answer::Map(items),
                2 => Answer::Set(items),
                _ => Answer::Pairs(items),
            })
        })
    }

    proptest! {
        #[test]
        fn answers_survive_the_wire_and_no_bytes_hurt(answer in answers(), bytes: Vec<u8>) {
            let mut encoded = Vec::new();
            answer.encode(&mut encoded);
            assert_eq!(Answer::decode(&encoded), Ok(answer));
            let _ = Answer::decode(&bytes);
        }
    }
}
