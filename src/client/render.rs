//! Converts the outcome of a read or write, as the coordinator reports it, to reply bytes. This is used for
//! commands on the [fast path](super::fast_path), which run without a task of their own.

use bytes::Bytes;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::rmw::{RmwError, RmwReply};
use gyre_commands::CollectionReply;
use gyre_protocol::{Reply, Resp, Writer};
use gyre_storage::{PART_BYTES, Record, UnixMillis, ValueView};

use crate::client::commands::CommandError;

/// The kind of reply that a command returns, which determines how the command's outcome is converted to RESP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyShape {
    /// `+OK`.
    Ok,
    /// The value of a record, or null.
    Value,
    /// The integer that a read-modify-write returns.
    Integer,
    /// The reply of the command with this index in a [batch](crate::client::batch): several pipelined writes
    /// to one collection that run as a single read-modify-write.
    BatchReply(u16),
    /// A reply that the command's handler produces itself, without [`render`].
    Custom,
}

impl ReplyShape {
    /// Whether the reply is always short, because it contains no stored values.
    pub fn is_short(self) -> bool {
        matches!(self, ReplyShape::Ok | ReplyShape::Integer)
    }
}

/// If `outcome` is a record with a string of more than [`PART_BYTES`] (1 MiB, the size above which a string
/// is stored in several pieces), returns that string without copying it.
pub fn long_string(outcome: &Outcome, now_wall_ms: u64) -> Option<Bytes> {
    let Outcome::Record(record) = outcome else { return None };
    match record.view(UnixMillis(now_wall_ms)) {
        Some(ValueView::Bytes(bytes)) if bytes.len() > PART_BYTES => {
            Some(Bytes::from_owner(LongString(record.clone(), UnixMillis(now_wall_ms))))
        }
        _ => None,
    }
}

/// Exposes the string in a record as bytes, so that a [`Bytes`] can own the record. The second field is the
/// time at which the record was read. The string's expiry is always checked against that time instead of the
/// current time, so that the string cannot expire while it is being sent.
struct LongString(Record, UnixMillis);

impl AsRef<[u8]> for LongString {
    fn as_ref(&self) -> &[u8] {
        if let Some(ValueView::Bytes(bytes)) = self.0.view(self.1) { bytes } else { &[] }
    }
}

/// Appends the reply for `outcome` to `out`.
pub fn render(outcome: &Outcome, shape: ReplyShape, resp: Resp, now_wall_ms: u64, out: &mut Vec<u8>) {
    let mut writer = Writer::new(out, resp);
    match (shape, outcome) {
        (ReplyShape::Value, Outcome::Record(record)) => match record.view(UnixMillis(now_wall_ms)) {
            Some(ValueView::Bytes(bytes)) => writer.bulk(bytes),
            Some(ValueView::Integer(value)) => writer.bulk_integer(value),
            Some(ValueView::Elements(_)) => writer.error(&RmwError::WrongType.to_string()),
            None => writer.null(),
        },
        (ReplyShape::Ok, Outcome::Written(_)) => writer.ok(),
        (ReplyShape::Integer, Outcome::RmwDone(RmwReply::Integer(value))) => writer.integer(*value),
        (ReplyShape::BatchReply(index), Outcome::RmwDone(RmwReply::Replies(replies))) => {
            match replies.get(usize::from(index)) {
                Some(Ok(reply)) => write_collection_reply(reply, &mut writer),
                Some(Err(error)) => writer.error(error.message()),
                None => {
                    writer.error("ERR internal error: the key's primary returned no reply for this command");
                }
            }
        }
        (_, Outcome::Rejected(error)) => writer.error(&error.to_string()),
        (_, Outcome::Failed(failure)) => writer.error(&failure.to_string()),
        (_, other) => {
            let error = CommandError::text("ERR internal error: an operation had an unexpected outcome");
            tracing::error!(?other, ?shape, "unexpected outcome");
            if let CommandError::Text(text) = error {
                writer.error(&text);
            }
        }
    }
}

/// Writes `reply` in RESP. This produces the same bytes as converting `reply` with [`Reply::from`] and
/// writing the result, but avoids building the intermediate `Reply`.
pub fn write_collection_reply(reply: &CollectionReply, writer: &mut Writer<'_>) {
    let items = match reply {
        CollectionReply::Bytes(bytes) => return writer.bulk(bytes),
        CollectionReply::Array(items) => {
            writer.array(items.len());
            items
        }
        CollectionReply::Set(items) => {
            writer.set(items.len());
            items
        }
        CollectionReply::Map(items) => {
            writer.map(items.len() / 2);
            items
        }
        // The other replies are short or rare, so the conversion costs little.
        other => return Reply::from(other.clone()).write(writer),
    };
    items.iter().for_each(|item| write_collection_reply(item, writer));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writing_a_collection_reply_directly_gives_the_same_bytes_as_converting_it_first() {
        let two_items = || vec![CollectionReply::bytes(b"name"), CollectionReply::Double(1.5)];
        let nested_replies =
            [CollectionReply::Array, CollectionReply::Set, CollectionReply::Map, CollectionReply::Pairs]
                .map(|variant| variant(two_items()));
        let reply = CollectionReply::Array(
            nested_replies
                .into_iter()
                .chain([CollectionReply::Nil, CollectionReply::Map(Vec::new())])
                .collect(),
        );
        for resp in [Resp::Two, Resp::Three] {
            let (mut written, mut expected) = (Vec::new(), Vec::new());
            write_collection_reply(&reply, &mut Writer::new(&mut written, resp));
            Reply::from(reply.clone()).write(&mut Writer::new(&mut expected, resp));
            assert_eq!(written.escape_ascii().to_string(), expected.escape_ascii().to_string());
        }
    }
}
