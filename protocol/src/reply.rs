//! Replies as owned values, which commands return.

use std::borrow::Cow;

use crate::writer::{Resp, Writer};

/// A RESP reply.
///
/// [`Reply::write`] is recursive. Code that builds a reply must therefore limit the reply's nesting depth, so
/// that a client cannot cause a stack overflow.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// `+OK`.
    Ok,
    /// A simple string. It must be a single line, and must not contain text from a client, because a line
    /// break in it would corrupt the reply stream.
    Simple(Cow<'static, str>),
    /// An error, which begins with its code (`ERR …`). Line breaks become spaces when written.
    Error(Cow<'static, str>),
    Integer(i64),
    /// A bulk string.
    Bulk(Vec<u8>),
    /// The null value, which RESP2 encodes as a null bulk string.
    Null,
    /// The null array.
    NullArray,
    Array(Vec<Reply>),
    /// A map of keys to values.
    Map(Vec<(Reply, Reply)>),
    Set(Vec<Reply>),
    /// A floating-point number.
    Double(f64),
    /// A boolean.
    Boolean(bool),
    /// An integer of any size, as decimal digits with an optional sign.
    BigNumber(String),
    /// A verbatim string, with its format.
    Verbatim {
        /// `txt` for plain text, or `mkd` for Markdown.
        format: [u8; 3],
        text: Vec<u8>,
    },
    /// A message that is not the reply to a command, such as a pub/sub message: an array in RESP2, and a push
    /// in RESP3.
    Push(Vec<Reply>),
    /// Several consecutive replies, as sent by commands such as `SUBSCRIBE`, which reply once per channel.
    Multiple(Vec<Reply>),
    /// A list of pairs: a flat array in RESP2, and an array of two-element arrays in RESP3.
    Pairs(Vec<(Reply, Reply)>),
    /// A reply that is already encoded.
    Raw(Vec<u8>),
    /// A result for each key, as in the reply to `XREAD`: an array of two-element arrays in RESP2, and a map
    /// in RESP3.
    ByKey(Vec<(Reply, Reply)>),
    /// A preformatted decimal number, such as a longitude: a bulk string in RESP2, and a double in RESP3.
    Decimal(Vec<u8>),
    /// The reply in RESP2, and the reply in RESP3, for a command whose replies differ in structure.
    ByProtocol(Box<[Reply; 2]>),
    /// Stands for a reply that may not fit in memory. The server fetches that reply in pieces from a cursor on `node`,
    /// and never writes this placeholder.
    Deferred {
        node: u64,
        cursor: u64,
    },
}

impl Reply {
    /// A bulk string of `bytes`.
    pub fn bulk(bytes: impl Into<Vec<u8>>) -> Self {
        Self::Bulk(bytes.into())
    }

    /// A bulk string of `text`.
    pub fn text(text: impl Into<String>) -> Self {
        Self::Bulk(text.into().into_bytes())
    }

    pub fn simple(text: impl Into<Cow<'static, str>>) -> Self {
        Self::Simple(text.into())
    }

    /// An error reply. `text` must begin with an error code, such as `ERR`.
    pub fn error(text: impl Into<Cow<'static, str>>) -> Self {
        Self::Error(text.into())
    }

    /// An integer reply that holds a count or a length.
    pub fn count(count: usize) -> Self {
        Self::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// An integer reply: 1 if `flag` is true, and 0 otherwise.
    pub fn flag(flag: bool) -> Self {
        Self::Integer(flag.into())
    }

    /// A verbatim string, which clients display unchanged. The reply to `INFO` is an example.
    pub fn verbatim(text: impl Into<Vec<u8>>) -> Self {
        Self::Verbatim { format: *b"txt", text: text.into() }
    }

    /// A map with text keys.
    pub fn map<'k>(pairs: impl IntoIterator<Item = (&'k str, Reply)>) -> Self {
        Self::Map(pairs.into_iter().map(|(key, value)| (Self::text(key), value)).collect())
    }

    /// The memory used by the reply, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Simple(text) | Self::Error(text) => text.len(),
                Self::BigNumber(digits) => digits.len(),
                Self::ByProtocol(replies) => replies.iter().map(Self::memory_bytes).sum(),
                Self::Bulk(bytes)
                | Self::Raw(bytes)
                | Self::Decimal(bytes)
                | Self::Verbatim { text: bytes, .. } => bytes.len(),
                Self::Array(items) | Self::Set(items) | Self::Push(items) | Self::Multiple(items) => {
                    items.iter().map(Self::memory_bytes).sum()
                }
                Self::Map(pairs) | Self::Pairs(pairs) | Self::ByKey(pairs) => {
                    pairs.iter().map(|(key, value)| key.memory_bytes() + value.memory_bytes()).sum()
                }
                Self::Ok
                | Self::Deferred { .. }
                | Self::Integer(_)
                | Self::Null
                | Self::NullArray
                | Self::Double(_)
                | Self::Boolean(_) => 0,
            }
    }

    /// Appends this reply to the output.
    pub fn write(&self, writer: &mut Writer<'_>) {
        match self {
            Self::Ok => writer.ok(),
            Self::ByProtocol(replies) => {
                let [two, three] = &**replies;
                if writer.resp() == Resp::Two { two } else { three }.write(writer);
            }
            Self::Simple(text) => writer.simple(text),
            Self::Error(text) => writer.error(text),
            Self::Integer(value) => writer.integer(*value),
            Self::Bulk(bytes) => writer.bulk(bytes),
            Self::Null => writer.null(),
            Self::NullArray => writer.null_array(),
            Self::Array(items) => {
                writer.array(items.len());
                write_all(items, writer);
            }
            Self::Map(pairs) => {
                writer.map(pairs.len());
                for (key, value) in pairs {
                    key.write(writer);
                    value.write(writer);
                }
            }
            Self::Set(items) => {
                writer.set(items.len());
                write_all(items, writer);
            }
            Self::Double(value) => writer.double(*value),
            Self::Boolean(value) => writer.boolean(*value),
            Self::BigNumber(digits) => writer.big_number(digits),
            Self::Verbatim { format, text } => writer.verbatim(*format, text),
            Self::Pairs(pairs) => {
                let is_flat = writer.resp() == Resp::Two;
                writer.array(if is_flat { pairs.len() * 2 } else { pairs.len() });
                for (first, second) in pairs {
                    if !is_flat {
                        writer.array(2);
                    }
                    first.write(writer);
                    second.write(writer);
                }
            }
            Self::Deferred { .. } => unreachable!("a deferred reply is sent in pieces"),
            Self::Raw(bytes) => writer.raw(bytes),
            Self::ByKey(pairs) => {
                let is_map = writer.resp() != Resp::Two;
                if is_map {
                    writer.map(pairs.len());
                } else {
                    writer.array(pairs.len());
                }
                for (key, value) in pairs {
                    if !is_map {
                        writer.array(2);
                    }
                    key.write(writer);
                    value.write(writer);
                }
            }
            Self::Decimal(digits) if writer.resp() == Resp::Two => writer.bulk(digits),
            Self::Decimal(digits) => {
                writer.raw(b",");
                writer.raw(digits);
                writer.raw(b"\r\n");
            }
            Self::Multiple(replies) => write_all(replies, writer),
            Self::Push(items) => {
                writer.push(items.len());
                write_all(items, writer);
            }
        }
    }
}

fn write_all(items: &[Reply], writer: &mut Writer<'_>) {
    for item in items {
        item.write(writer);
    }
}

#[cfg(test)]
mod tests {
    use super::Reply;
    use crate::writer::{Resp, Writer};

    #[test]
    fn a_nested_reply_is_written_in_order_in_resp2_and_resp3() {
        let reply = Reply::map([
            ("flags", Reply::Set(vec![Reply::simple("write")])),
            ("items", Reply::Array(vec![Reply::count(2), Reply::Null, Reply::Boolean(true)])),
        ]);
        let encode = |resp| {
            let mut out = Vec::new();
            reply.write(&mut Writer::new(&mut out, resp));
            String::from_utf8(out).unwrap()
        };
        assert_eq!(
            encode(Resp::Two),
            "*4\r\n$5\r\nflags\r\n*1\r\n+write\r\n$5\r\nitems\r\n*3\r\n:2\r\n$-1\r\n:1\r\n"
        );
        assert_eq!(
            encode(Resp::Three),
            "%2\r\n$5\r\nflags\r\n~1\r\n+write\r\n$5\r\nitems\r\n*3\r\n:2\r\n_\r\n#t\r\n"
        );
    }
}
