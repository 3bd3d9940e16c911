//! The stream commands that the generic handler for collections, [`run`](super::collections::run), cannot
//! execute, for example because they block or name several keys.
//!
//! `XREAD` and `XREADGROUP` read each of their streams independently, so their reply is not a snapshot: the
//! result for one stream may include entries that were added after another stream had already been read.

use std::time::Duration;

use gyre_collections::stream::{ReadStart, StreamReadRequest, check_group_read};
use gyre_collections::{CollectionError, KeyView};
use gyre_protocol::Reply;
use gyre_storage::ElementKind;

use crate::client::commands::args::{text_error, too_many_arguments};
use crate::client::commands::blocking;
use crate::client::commands::collections::{collection_of, read, write};
use crate::client::commands::gather::gather;
use crate::client::commands::records::Records;
use crate::client::commands::{Arguments, CommandContext, CommandError, CommandResult};
use crate::client::footprint::Footprint;

/// Runs `XPENDING`, `XCLAIM` or `XAUTOCLAIM`. Unlike most commands on collections, these three need to know
/// the name of their key, because their error messages include it. The key's name is therefore passed to
/// their implementations as the first argument.
pub async fn run_with_key_argument(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let (command_name, key) = (args.get(0), args.get(1));
    let argv: Vec<&[u8]> = args.from(1).collect();
    if command_name.eq_ignore_ascii_case(b"xpending") {
        read(cx, key, command_name, &argv).await
    } else {
        write(cx, key, command_name, &argv).await
    }
}

/// `XGROUP subcommand key …` and `XINFO subcommand key …`.
pub async fn subcommand(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let (command_name, subcommand_name, key) = (args.get(0), args.get(1), args.get(2));
    let full_name = [command_name, b"|", subcommand_name].concat();
    let argv: Vec<&[u8]> = args.from(2).collect();
    let result = if command_name.eq_ignore_ascii_case(b"xinfo") {
        read(cx, key, &full_name, &argv).await
    } else {
        write(cx, key, &full_name, &argv).await
    };
    let is_option_error =
        |error: &CommandError| *error == CommandError::from(CollectionError::INVALID_OPTIONS);
    result.map_err(|error| {
        if is_option_error(&error) { too_many_arguments(command_name, subcommand_name) } else { error }
    })
}

/// `XREAD [COUNT count] [BLOCK milliseconds] STREAMS key … id …`.
pub async fn xread(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let argv: Vec<&[u8]> = args.from(1).collect();
    let request = StreamReadRequest::parse(&argv, false)?;
    // The ID `$` (the stream's last entry) is resolved to an actual ID only once, here. If it were resolved
    // again each time a blocked command retries its read, the command would miss the entries that had been
    // added meanwhile.
    let starts = check_streams(cx, &request, |stream, _, start| ReadStart::parse(stream, start)).await?;
    attempt_or_block(cx, args, &request, async || read_once(cx, &request, &starts).await).await
}

/// Calls `check_stream` for each stream of `request` with the stream, its key and its start ID, and collects
/// the results.
async fn check_streams<T>(
    cx: &CommandContext,
    request: &StreamReadRequest<'_>,
    check_stream: impl Fn(&KeyView, &[u8], &[u8]) -> Result<T, CollectionError>,
) -> Result<Vec<T>, CommandError> {
    let footprint = Footprint::default();
    let records = Records::read(cx, request.streams.iter().map(|(key, _)| *key), &footprint).await?;
    let streams = records.iter().zip(&request.streams);
    streams
        .map(|(record, (key, start))| Ok(check_stream(&collection_of(record, cx.now()), key, start)?))
        .collect()
}

/// Runs `attempt` once. If the command has the `BLOCK` option, repeats `attempt` until it returns a reply or
/// the command times out.
async fn attempt_or_block(
    cx: &CommandContext,
    args: &Arguments,
    request: &StreamReadRequest<'_>,
    attempt: impl AsyncFn() -> Result<Option<Reply>, CommandError>,
) -> CommandResult {
    if cx.is_from_script() && request.block_ms.is_some() {
        let name = if request.group.is_some() { "xreadgroup" } else { "xread" };
        return Err(text_error(format!("ERR {name} command is not allowed with BLOCK option from scripts")));
    }
    let reply = match request.block_ms {
        None => blocking::try_once(cx, args, &attempt).await?,
        Some(ms) => {
            let keys: Vec<&[u8]> = request.streams.iter().map(|(key, _)| *key).collect();
            let timeout = Some(Duration::from_millis(ms)).filter(|timeout| !timeout.is_zero());
            blocking::wait(cx, args, &keys, ElementKind::Stream, timeout, attempt).await?
        }
    };
    Ok(reply.unwrap_or(Reply::NullArray))
}

/// Reads the entries after `starts` without blocking; `None` if there are none.
async fn read_once(
    cx: &CommandContext,
    request: &StreamReadRequest<'_>,
    starts: &[ReadStart],
) -> Result<Option<Reply>, CommandError> {
    let count = request.count.to_string().into_bytes();
    let (streams, footprint) = (request.streams.iter().zip(starts), Footprint::default());
    let entries_by_key = gather(streams, async |((key, _), start)| {
        let entries = read(cx, key, b"xread", &[&start.text(), &count]).await?;
        footprint.add_value(cx, entries.memory_bytes())?;
        Ok((*key, entries))
    });
    Ok(reply_by_key(entries_by_key.await?))
}

/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key … id …`.
pub async fn xreadgroup(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let argv: Vec<&[u8]> = args.from(1).collect();
    let request = StreamReadRequest::parse(&argv, true)?;
    let (group, _) = request.group.ok_or(CommandError::SYNTAX)?;
    if request.streams.len() > 1 {
        // Validate all streams first, so that nothing is delivered if one of them is rejected.
        check_streams(cx, &request, |stream, key, start| check_group_read(stream, key, group, start)).await?;
    }
    attempt_or_block(cx, args, &request, async || deliver_once(cx, &request).await).await
}

/// Delivers the available entries to the group's consumer without blocking; `None` if there are none.
async fn deliver_once(
    cx: &CommandContext,
    request: &StreamReadRequest<'_>,
) -> Result<Option<Reply>, CommandError> {
    let (group, consumer) = request.group.ok_or(CommandError::SYNTAX)?;
    let count = request.count.to_string().into_bytes();
    let ack_mode: &[u8] = if request.is_noack { b"noack" } else { b"ack" };
    let (mut entries_by_key, footprint) = (Vec::new(), Footprint::default());
    let mut has_delivered = false;
    for (key, start) in &request.streams {
        let args = [key, group, consumer, &count, ack_mode, start];
        let entries = match write(cx, key, b"xreadgroup", &args).await {
            // An error would withhold entries that earlier streams have already marked as delivered.
            Err(_) if has_delivered && cx.transaction().is_none() => break,
            result => result?,
        };
        has_delivered |= *start == b">" && entries != Reply::Null;
        // With the ID `>`, the write above has marked the entries as delivered, so no later read with `>`
        // will return them. Such entries are not counted against the memory budget, because an out-of-memory
        // error here would prevent the client from receiving them.
        if *start != b">" {
            footprint.add_value(cx, entries.memory_bytes())?;
        }
        entries_by_key.push((*key, entries));
    }
    Ok(reply_by_key(entries_by_key))
}

/// The reply that maps each key to its entries, omitting the streams for which no entries were found. `None`
/// if all streams are omitted.
fn reply_by_key(entries_by_key: Vec<(&[u8], Reply)>) -> Option<Reply> {
    let entries_by_key = entries_by_key.into_iter().filter(|(_, entries)| *entries != Reply::Null);
    let entries_by_key: Vec<(Reply, Reply)> =
        entries_by_key.map(|(key, entries)| (Reply::bulk(key), entries)).collect();
    (!entries_by_key.is_empty()).then_some(Reply::ByKey(entries_by_key))
}
