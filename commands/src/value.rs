//! Helpers that read the values of keys, and convert the results of read-modify-writes into replies.

use std::borrow::Cow;
use std::ops::Range;

use gyre_protocol::Reply;
use gyre_storage::{ChunkedString, ElementKind, Elements, Record, UnixMillis, ValueView};

use crate::collection::{encode_command, single_result};
use crate::environment::{Environment, read_pages};
use crate::error::{CommandError, CommandResult};
use crate::key_view::KeyView;
use crate::keyspace::{DynKeyspace, finish_reply};
use crate::operation::Rmw;
use crate::range_reply::{PIECE_BYTES, QueryReply, StringRange};

/// The string in `record` at `now`. The value of a counter is formatted as decimal text. Returns `None` if
/// the key does not exist, and a `WRONGTYPE` error if it holds a collection.
pub fn string_of(record: &Record, now: UnixMillis) -> Result<Option<Cow<'_, [u8]>>, CommandError> {
    record.view(now).map(|view| view.text().ok_or(CommandError::WRONG_TYPE)).transpose()
}

/// Like [`string_of`], for a caller that only [parses](Record::text_to_parse) the string.
pub(crate) fn string_to_parse(
    record: &Record,
    now: UnixMillis,
) -> Result<Option<Cow<'_, [u8]>>, CommandError> {
    if record.collection_kind(now).is_some() {
        Err(CommandError::WRONG_TYPE)
    } else {
        Ok(record.text_to_parse(now))
    }
}

/// The length of the string in `record` at `now`; 0 if there is none. A long string that was modified in
/// place is stored in chunks, and this function finds its length without concatenating them.
pub fn string_len(record: &Record, now: UnixMillis) -> usize {
    let len_from_view = || record.view(now).and_then(ValueView::text).map_or(0, |text| text.len());
    record.text(now).map_or_else(len_from_view, |text| text.len())
}

/// The size in bytes of the value that a client would read from `record` at `now`. Approximate for a collection or a
/// summary.
pub fn value_bytes(record: &Record, now: UnixMillis) -> usize {
    match record.collection_kind(now) {
        None if !record.is_summary() => string_len(record, now),
        _ => record.elements().map_or(0, Elements::bytes),
    }
}

/// The name that `TYPE` returns for a collection of this kind, or for a string if `kind` is `None`.
pub fn type_name(kind: Option<ElementKind>) -> &'static str {
    match kind {
        Some(ElementKind::Hash) => "hash",
        Some(ElementKind::Set) => "set",
        Some(ElementKind::SortedSet) => "zset",
        Some(ElementKind::List) => "list",
        Some(ElementKind::Stream | ElementKind::StreamEntry) => "stream",
        Some(ElementKind::Json) => "ReJSON-RL",
        Some(ElementKind::Bloom) => "MBbloom--",
        Some(ElementKind::Metadata | ElementKind::Chunk | ElementKind::Sketch | ElementKind::Increments)
        | None => "string",
    }
}

/// The string in `record` as a bulk reply, or null if the key does not exist.
pub fn value_reply(record: &Record, now: UnixMillis) -> CommandResult {
    Ok(string_of(record, now)?.map_or(Reply::Null, |value| Reply::Bulk(value.into_owned())))
}

/// Whether a long reply from `record` is [sent in pieces](finish_reply): the record is paged, or its chunks form a long
/// string. A sparse string can be far longer than its record. Reads no page.
pub fn is_streamed(record: &Record) -> bool {
    record.is_paged() || record.has_chunks() && record.assembled_bytes() > PIECE_BYTES
}

/// Like [`value_reply`], but a long string may be [streamed](is_streamed).
pub async fn string_reply(cx: &dyn Environment, record: Record, now: UnixMillis) -> CommandResult {
    if !is_streamed(&record) || !record.is_live(now) {
        return value_reply(&record, now);
    }
    Box::pin(substring_reply(cx, record, now, |len| 0..len)).await
}

/// A bulk reply with a range of the string in `record`, which is empty if the key does not exist. `select` computes
/// that range from the string's length. A long range may be [streamed](is_streamed).
pub(crate) async fn substring_reply(
    cx: &dyn Environment,
    record: Record,
    now: UnixMillis,
    select: impl Fn(usize) -> Range<usize> + Send + 'static,
) -> CommandResult {
    let reply = read_pages(cx, &[], move |_| match record.text(now) {
        Some(text) => {
            let string = StringRange { record: record.clone(), now, range: select(text.len()) };
            Ok(QueryReply::of(string.into(), is_streamed(&record)))
        }
        None => with_string(&record, now, |text| {
            let text = text.unwrap_or_default();
            QueryReply::Whole(Reply::bulk(text.get(select(text.len()))))
        }),
    });
    finish_reply(cx, reply.await?).await
}

/// Whether `key` exists in the connection's database.
pub async fn exists(cx: &dyn DynKeyspace, key: &[u8]) -> Result<bool, CommandError> {
    let record = cx.read_metadata(cx.db(), key).await?;
    Ok(record.is_live(cx.now()))
}

/// Runs a read-modify-write on `key`, and converts its result into a reply.
pub async fn rmw(cx: &dyn DynKeyspace, key: &[u8], rmw: Rmw<'_>) -> CommandResult {
    cx.rmw(cx.db(), key, &rmw).await.map(Reply::from)
}

/// Calls `inspect` with the string in `record`. If the string is stored in chunks, the chunks are not
/// concatenated, because `inspect` may need only a few of them.
pub(crate) fn with_string<R>(
    record: &Record,
    now: UnixMillis,
    inspect: impl FnOnce(Option<ChunkedString<'_>>) -> R,
) -> Result<R, CommandError> {
    match record.text(now) {
        Some(text) => Ok(inspect(Some(text))),
        None => Ok(inspect(string_of(record, now)?.as_deref().map(ChunkedString::from))),
    }
}

/// The bytes in `range` of the string in `record`; empty if there is no string. May read pages.
pub(crate) fn substring(record: &Record, now: UnixMillis, range: Range<usize>) -> Vec<u8> {
    with_string(record, now, |text| text.unwrap_or_default().get(range).into_owned()).unwrap_or_default()
}

/// Reads the collection at `key`.
pub async fn read_collection(cx: &dyn DynKeyspace, key: &[u8]) -> Result<KeyView, CommandError> {
    Ok(collection_of(&cx.read(cx.db(), key).await?, cx))
}

/// The collection in `record`, for read-only use.
pub fn collection_of(record: &Record, cx: &dyn Environment) -> KeyView {
    // The last argument is the actor ID, which identifies the writer. Nothing is written, so any ID will do.
    // A random ID is used because the ID is also mixed into the random seed of commands such as
    // `SRANDMEMBER`.
    crate::operation::key_view(record, cx.now(), cx.random_seed())
}

/// Runs the collection command `name`, such as `sadd`, as a read-modify-write of `key`.
pub async fn write(cx: &dyn DynKeyspace, key: &[u8], name: &[u8], args: &[&[u8]]) -> CommandResult {
    write_in_db(cx, cx.db(), key, name, args).await
}

/// Like `write`, for a key in database `db`.
pub async fn write_in_db(
    cx: &dyn DynKeyspace,
    db: u8,
    key: &[u8],
    name: &[u8],
    arguments: &[&[u8]],
) -> CommandResult {
    let commands = encode_command(name, arguments);
    single_result(cx.rmw(db, key, &Rmw::Collection { commands: &commands }).await?)
}
