//! Converts the outcomes of the coordinator's operations to reply bytes.

use bytes::Bytes;
use gyre_cluster::rmw::{RmwError, RmwReply};
use gyre_commands::spec::ReadReply;
use gyre_protocol::{Reply, Writer};
use gyre_storage::{PART_BYTES, Record, UnixMillis, ValueView};

/// The kind of reply that a command returns, which determines how the command's outcome is converted to RESP.
#[derive(Clone, Copy, Debug)]
pub enum ReplyShape {
    /// `+OK`.
    Ok,
    /// The value of a record, or null.
    Value,
    /// The reply that this function computes from the record that was read.
    Read(ReadReply),
    /// The converted reply of a read-modify-write. `returns_value` says whether it holds the key's old value.
    Rmw { reply: fn(RmwReply) -> Reply, returns_value: bool },
    /// The reply of a command on a collection.
    Collection,
    /// The reply of a transaction.
    Transaction,
    /// A reply that the command's task produces.
    Custom,
}

impl ReplyShape {
    /// Whether the reply needs no memory reservation, either because it contains no stored values, or because
    /// the executor limits the total size of the replies that it produces at once.
    pub fn is_bounded(self) -> bool {
        matches!(
            self,
            ReplyShape::Ok | ReplyShape::Rmw { returns_value: false, .. } | ReplyShape::Transaction
        )
    }
}

/// If `record` has a string of more than [`PART_BYTES`] (1 MiB, the size above which a string
/// is stored in several pieces), returns that string without copying it.
pub fn long_string(record: &Record, now: UnixMillis) -> Option<Bytes> {
    match record.view(now) {
        Some(ValueView::Bytes(bytes)) if bytes.len() > PART_BYTES => {
            Some(Bytes::from_owner(LongString(record.clone(), now)))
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

/// Writes the reply of `GET` for `record`.
pub fn write_value(record: &Record, now: UnixMillis, writer: &mut Writer<'_>) {
    match record.view(now) {
        Some(ValueView::Bytes(bytes)) => writer.bulk(bytes),
        Some(ValueView::Integer(value)) => writer.bulk_integer(value),
        Some(ValueView::Elements(_)) => writer.error(&RmwError::WrongType.to_string()),
        None => writer.null(),
    }
}
