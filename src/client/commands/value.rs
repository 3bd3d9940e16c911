//! Values of string keys as commands see them, and the replies of read-modify-writes.

use std::borrow::Cow;

use gyre_cluster::modify::{Modify, ModifyReply};
use gyre_protocol::Reply;
use gyre_storage::{Elements, Kind, Record, Text, UnixMillis, View};

use crate::client::commands::{Answer, CommandError, Context, elements};

/// The string at the key at `now`, a counter as decimal text; `None` if there is none. It is an error if there is a collection.
pub fn string_of(record: &Record, now: UnixMillis) -> Result<Option<Cow<'_, [u8]>>, CommandError> {
    record.view(now).map(|view| view.text().ok_or(CommandError::WRONG_TYPE)).transpose()
}

/// The length of the string at the key at `now`; 0 if there is none. Does not assemble a string from its chunks.
pub fn string_len(record: &Record, now: UnixMillis) -> usize {
    let assembled = || record.view(now).and_then(View::text).map_or(0, |text| text.len());
    record.text(now).map_or_else(assembled, |text| text.len())
}

/// Bytes that a client could read of the key at `now`.
pub fn size_of(record: &Record, now: UnixMillis) -> usize {
    match record.view(now) {
        None => 0,
        Some(View::Bytes(bytes)) => bytes.len(),
        Some(View::Integer(number)) => number.to_string().len(),
        Some(View::Elements(_)) => record.elements().map_or(0, Elements::bytes),
    }
}

/// What TYPE calls a collection of this kind, or a string.
pub fn type_name(kind: Option<Kind>) -> &'static str {
    match kind {
        Some(Kind::Hash) => "hash",
        Some(Kind::Set) => "set",
        Some(Kind::SortedSet) => "zset",
        Some(Kind::List) => "list",
        Some(Kind::Stream | Kind::Entry) => "stream",
        Some(Kind::Head | Kind::Chunk | Kind::Sketch) | None => "string",
    }
}

/// A string or null.
pub fn value_reply(record: &Record, now: UnixMillis) -> Answer {
    Ok(string_of(record, now)?.map_or(Reply::Null, |value| Reply::Bulk(value.into_owned())))
}

pub async fn exists(cx: &Context, key: &[u8]) -> Result<bool, CommandError> {
    let record = cx.read_versions(cx.db(), key).await?;
    Ok(record.is_live(cx.now()))
}

/// What `look` makes of the string at the key in the connection's database, of which it may need only a part.
pub async fn with_text<R>(
    cx: &Context,
    key: &[u8],
    look: impl FnOnce(Option<Text<'_>>) -> R,
) -> Result<R, CommandError> {
    let (record, now) = (cx.read(cx.db(), key).await?, cx.now());
    match record.text(now) {
        Some(text) => Ok(look(Some(text))),
        None => Ok(look(string_of(&record, now)?.as_deref().map(Text::from))),
    }
}

/// Runs a read-modify-write of `key` and answers with what it replies.
pub async fn modify(cx: &Context, key: &[u8], modify: Modify<'_>) -> Answer {
    Ok(match cx.modify(cx.db(), key, &modify).await? {
        ModifyReply::Done => Reply::Ok,
        ModifyReply::Nil => Reply::Null,
        ModifyReply::Integer(number) => Reply::Integer(number),
        ModifyReply::Bytes(bytes) => Reply::Bulk(bytes),
        answers @ ModifyReply::Answers(_) => elements::reply(elements::answer(answers)?),
    })
}

/// Runs a read-modify-write of `key` that answers how many keys it changed.
pub async fn modify_count(cx: &Context, key: &[u8], modify: Modify<'_>) -> Result<i64, CommandError> {
    Ok(match cx.modify(cx.db(), key, &modify).await? {
        ModifyReply::Integer(number) => number,
        ModifyReply::Nil => 0,
        _ => 1,
    })
}
