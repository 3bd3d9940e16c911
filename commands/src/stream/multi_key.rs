//! The stream commands that may block, and may name several keys.
//!
//! `XREAD` reads several streams in one transaction. `XREADGROUP` reads the new entries of each stream
//! independently, so its reply is not a snapshot.

use std::time::Duration;

use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::ElementKind;

use super::read::{self, StreamReadRequest};
use crate::collection::CollectionCommand;
use crate::environment::{Wait, finish_attempt};
use crate::error::{CommandError, CommandResult};
use crate::footprint::Footprint;
use crate::gather::gather;
use crate::keyspace::DynKeyspace;
use crate::spec::key_spec::first_half_after;
use crate::spec::{CommandSpec, Group, Handler, Traits};
use crate::value::write;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Stream.command("xread", -4, Handler::Keys(|cx, args| Box::pin(xread(cx, args))))
        .flags("readonly blocking movablekeys").key_specs(&[first_half_after("STREAMS", 1, "RO access")])
        .with(Traits::BARRIER)
        .arguments("[COUNT count:integer] [BLOCK milliseconds:integer] STREAMS streams:(key... id...)")
        .since("5.0.0")
        .complexity("O(log N + M) per stream, for M entries returned and a stream of N entries")
        .summary("Read the entries after a given ID in each stream, optionally waiting for new entries"),
    Group::Stream.command("xreadgroup", -7, Handler::Keys(|cx, args| Box::pin(xreadgroup(cx, args))))
        .flags("write blocking movablekeys").key_specs(&[first_half_after("STREAMS", 4, "RO access")])
        .with(Traits::BARRIER).with(Traits::WRITES_READ_ONLY_KEYS)
        .events('t', |log| log.count_increased("xgroup-createconsumer")).event_count(&super::CONSUMER_COUNT)
        .arguments("GROUP group-consumer:(group consumer) [COUNT count:integer] [BLOCK milliseconds:integer] [CLAIM min-idle-time:integer] [NOACK] STREAMS streams:(key... id...)")
        .since("5.0.0")
        .complexity("O(M log N) per stream, for M entries returned and a stream of N entries")
        .summary("Deliver new entries to one consumer of a group, or reread the entries that the consumer has not acknowledged"),
];

/// Runs `XREAD` on one of its streams.
pub(crate) const XREAD_ONE_STREAM: CollectionCommand = CollectionCommand::internal("xread", read::xread);
/// Runs `XREADGROUP` on one of its streams.
pub(crate) const XREADGROUP_ONE_STREAM: CollectionCommand =
    CollectionCommand::internal("xreadgroup", read::xreadgroup);
/// Validates the ID argument for one stream of `XREAD`, and replies with the explicit ID that it stands for.
pub(crate) const RESOLVE_START: CollectionCommand =
    CollectionCommand::internal("gyre.xstart", |key, args| {
        let &[start] = args else { return Err(CommandError::SYNTAX) };
        Ok(Reply::Bulk(read::resolve_start(key, start)?.text()))
    });
/// Validates one stream of `XREADGROUP` with [`read::find_group`], without delivering any entries.
pub(crate) const CHECK_GROUP: CollectionCommand = CollectionCommand::internal("gyre.xcheck", |key, args| {
    let &[name, group, start] = args else { return Err(CommandError::SYNTAX) };
    read::find_group(key, name, group, start).map(|_| Reply::Ok)
});
/// Replies with 1 if the consumer group in its argument has entries to deliver, and otherwise with 0. Fails
/// if the group does not exist.
pub const HAS_NEW_ENTRIES: CollectionCommand =
    CollectionCommand::internal("gyre.xhasnew", read::has_new_entries);
/// Replies with the timestamp in the version of a stream's last entry, or with 0 if the key has no entries. A
/// blocked client waits for this timestamp to change.
pub const NEWEST_ENTRY: CollectionCommand = CollectionCommand::internal("gyre.xnewest", |key, _| {
    let index = key.len(ElementKind::StreamEntry).checked_sub(1);
    let entry = index.and_then(|index| key.iter(ElementKind::StreamEntry, index).next());
    Ok(Reply::Integer(entry.map_or(0, |entry| entry.version.hlc.0.cast_signed())))
});

/// `XREAD [COUNT count] [BLOCK milliseconds] STREAMS key … id …`.
async fn xread(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let argv: Vec<&[u8]> = args.from(1).collect();
    let request = StreamReadRequest::parse(&argv, false)?;
    // The ID `$` (the stream's last entry) is resolved to an actual ID only once, here. If it were resolved
    // again each time a blocked command retries its read, the command would miss the entries that had been
    // added meanwhile.
    let starts = validate_streams(cx, &request, async |key, start| {
        match cx.query(RESOLVE_START, key, &[start]).await? {
            Reply::Bulk(id) => Ok(id),
            _ => Err(CommandError::text("ERR internal error: the key's primary did not return an ID")),
        }
    });
    let starts = starts.await?;
    // A blocked command repeats its attempts as transactions, which must not repeat the events.
    if request.block_ms.is_none() || cx.is_in_multi() || !cx.is_in_transaction() {
        // Redis looks up every stream twice, to resolve its ID and to read it, and reports both misses.
        let keys = request.streams.iter().map(|(key, _)| *key);
        cx.notify_misses(&Vec::from_iter(keys.clone().chain(keys))).await;
    }
    // An attempt that runs as a transaction executes the whole request again, so that request must contain
    // the resolved IDs. They are its last arguments.
    let args_before_ids = args.from(0).take(args.len() - starts.len());
    let resolved: OwnedArgs = args_before_ids.chain(starts.iter().map(Vec::as_slice)).collect();
    attempt_or_block(cx, &resolved, &request, async || read_once(cx, &request, &starts).await).await
}

/// Runs `validate` on the key and the ID argument of each stream, and returns the results in order. If a stream
/// is rejected, reports `keymiss` for the keys up to and including that one, which Redis has looked up by then.
async fn validate_streams<T>(
    cx: &dyn DynKeyspace,
    request: &StreamReadRequest<'_>,
    validate: impl AsyncFn(&[u8], &[u8]) -> Result<T, CommandError>,
) -> Result<Vec<T>, CommandError> {
    let results = gather(&request.streams, async |(key, start)| match validate(key, start).await {
        Err(error @ CommandError::Cluster(_)) => Err(error),
        result => Ok(result),
    });
    let results = results.await?;
    if let Some(index) = results.iter().position(Result::is_err) {
        cx.notify_misses(&Vec::from_iter(request.streams.iter().take(index + 1).map(|(key, _)| *key))).await;
    }
    results.into_iter().collect()
}

/// Runs `attempt` once. If the command has the `BLOCK` option, repeats `attempt` until it returns a reply or
/// the command times out.
async fn attempt_or_block(
    cx: &dyn DynKeyspace,
    args: &OwnedArgs,
    request: &StreamReadRequest<'_>,
    attempt: impl AsyncFn() -> Result<Option<Reply>, CommandError>,
) -> CommandResult {
    let keys: Vec<&[u8]> = request.streams.iter().map(|(key, _)| *key).collect();
    let wait = request.block_ms.map(|ms| Wait {
        keys: &keys,
        kind: ElementKind::Stream,
        group: request.group.map(|(group, _)| group),
        // An entry becomes idle without any write that could wake the client.
        poll_interval: request.min_idle_ms.map(|_| CLAIM_POLL_INTERVAL),
        timeout: (ms > 0).then(|| Duration::from_millis(ms)),
    });
    let attempt = async || finish_attempt(cx, args, attempt().await).await;
    let reply = cx.serve_blocking(args, wait, &|| Box::pin(attempt())).await?;
    Ok(reply.unwrap_or(Reply::NullArray))
}

/// Reads the entries after `starts` without blocking; `None` if there are none.
async fn read_once(
    cx: &dyn DynKeyspace,
    request: &StreamReadRequest<'_>,
    starts: &[Vec<u8>],
) -> Result<Option<Reply>, CommandError> {
    let count = request.count.to_string().into_bytes();
    let (streams, footprint) = (request.streams.iter().zip(starts), Footprint::default());
    let entries_by_key = gather(streams, async |((key, _), start)| {
        let entries = cx.query(XREAD_ONE_STREAM, key, &[start, &count]).await?;
        footprint.add_value(cx, entries.memory_bytes())?;
        Ok((*key, entries))
    });
    Ok(reply_by_key(entries_by_key.await?))
}

/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key … id …`.
async fn xreadgroup(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let argv: Vec<&[u8]> = args.from(1).collect();
    let request = StreamReadRequest::parse(&argv, true)?;
    let (group, _) = request.group.ok_or(CommandError::SYNTAX)?;
    if request.streams.len() > 1 {
        // Validate all streams first, so that nothing is delivered if one of them is rejected.
        validate_streams(cx, &request, async |key, start| {
            cx.query(CHECK_GROUP, key, &[key, group, start]).await
        })
        .await?;
        // Rereading pending entries may turn out to need a transaction, which would repeat the earlier streams.
        if !cx.is_in_transaction() && request.streams.iter().any(|(_, start)| *start != b">") {
            return Err(CommandError::NeedsOffload);
        }
    }
    attempt_or_block(cx, args, &request, async || deliver_once(cx, &request).await).await
}

/// Delivers the available entries to the group's consumer without blocking; `None` if there are none.
async fn deliver_once(
    cx: &dyn DynKeyspace,
    request: &StreamReadRequest<'_>,
) -> Result<Option<Reply>, CommandError> {
    let (group, consumer) = request.group.ok_or(CommandError::SYNTAX)?;
    let count = request.count.to_string().into_bytes();
    let ack_mode: &[u8] = if request.is_noack { b"noack" } else { b"ack" };
    let (mut entries_by_key, footprint) = (Vec::new(), Footprint::default());
    let mut has_delivered = false;
    for (key, start) in &request.streams {
        let min_idle = request.min_idle_ms.map(|ms| ms.to_string());
        let args = Vec::from_iter(
            [key, group, consumer, &count, ack_mode, start]
                .into_iter()
                .chain(min_idle.as_ref().map(String::as_bytes)),
        );
        let entries = match write(cx, key, XREADGROUP_ONE_STREAM.name.as_bytes(), &args).await {
            // Entries of earlier streams are already marked as delivered. Return them instead of the error,
            // or the client would not receive them.
            Err(_) if has_delivered && !cx.is_in_transaction() => break,
            Err(error @ CommandError::Cluster(_)) => return Err(error),
            Err(error) => {
                cx.notify_misses(&[key]).await;
                return Err(error);
            }
            Ok(entries) => entries,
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

/// How often a blocked `XREADGROUP … CLAIM` looks for entries.
const CLAIM_POLL_INTERVAL: Duration = Duration::from_millis(50);
