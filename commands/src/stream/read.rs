//! `XREAD` and `XREADGROUP`, executed on one stream at a time. The server parses the client's command into a
//! [`StreamReadRequest`], and then calls a handler in this module once for each stream. The handlers
//! therefore take simpler arguments than the commands that clients send.

use gyre_protocol::Reply;
use gyre_storage::{Element, ElementKind};

use super::entry::{entry_count_up_to, id_of, primary_rank_of, to_reply};
use super::id::Id;
use super::info::StreamStats;
use super::redelivery::redeliver_pending;
use super::skipped::SkippedEntries;
use super::state::{Consumer, Group, KIND, StreamHeader};
use super::{display_name, entry, gaps};
use crate::args::{is_keyword, number, parse_i64, parse_text};
use crate::error::{CommandError, CommandResult, text_error};
use crate::key_view::KeyView;
use crate::limits::{check_group_or_consumer_name, pending_entries_max};
use crate::range_reply::RangeFormat;

/// A read that returns no entries updates the consumer's `seen-time` (the time of its last request) only if
/// the stored time is at least this old. A consumer that polls an idle stream therefore rarely causes a
/// write.
const SEEN_TIME_UPDATE_INTERVAL_MS: u64 = 1_000;

/// The parsed arguments of `XREAD` or `XREADGROUP`.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct StreamReadRequest<'a> {
    /// The names of the group and the consumer, for `XREADGROUP`.
    pub group: Option<(&'a [u8], &'a [u8])>,
    /// How long to block if there are no entries, in milliseconds. 0 blocks forever; `None` does not block.
    pub block_ms: Option<u64>,
    /// Maximum number of entries per stream; 0 means no limit.
    pub count: usize,
    /// `NOACK`: delivered entries count as acknowledged, so they do not become pending.
    pub is_noack: bool,
    /// `CLAIM`: also deliver the pending entries that have been idle for this long.
    pub min_idle_ms: Option<u64>,
    /// For each stream, its key and the argument that says where to start reading: an ID, `$` or `>`.
    pub streams: Vec<(&'a [u8], &'a [u8])>,
}

impl<'a> StreamReadRequest<'a> {
    /// Parses the arguments of `XREADGROUP` if `is_xreadgroup` is true, and those of `XREAD` otherwise.
    pub fn parse(args: &[&'a [u8]], is_xreadgroup: bool) -> Result<StreamReadRequest<'a>, CommandError> {
        let mut request = StreamReadRequest::default();
        let mut remaining_args = args;
        loop {
            remaining_args = match remaining_args {
                [name, ms, remaining_args @ ..] if is_keyword(name, "block") => {
                    request.block_ms = Some(parse_timeout(ms)?);
                    remaining_args
                }
                [name, _, ..] if is_keyword(name, "claim") && !is_xreadgroup => {
                    return Err(CommandError::text(
                        "ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead.",
                    ));
                }
                [name, ms, remaining_args @ ..] if is_keyword(name, "claim") => {
                    let ms = parse_i64(ms).map_err(|_| {
                        CommandError::text("ERR min-idle-time is not an integer or out of range")
                    })?;
                    request.min_idle_ms =
                        Some(ms.try_into().map_err(|_| {
                            CommandError::text("ERR min-idle-time must be a positive integer")
                        })?);
                    remaining_args
                }
                [name, count, remaining_args @ ..] if is_keyword(name, "count") => {
                    request.count = usize::try_from(parse_i64(count)?).unwrap_or(0);
                    remaining_args
                }
                [name, streams @ ..] if is_keyword(name, "streams") && !streams.is_empty() => {
                    if streams.len() % 2 == 1 {
                        let (name, ids) = if is_xreadgroup {
                            ("xreadgroup", "ID or '>'")
                        } else {
                            ("xread", "ID, '+', or '$'")
                        };
                        return Err(text_error(format!(
                            "ERR Unbalanced '{name}' list of streams: for each stream key an {ids} must be specified."
                        )));
                    }
                    let (keys, starts) = streams.split_at(streams.len() / 2);
                    request.streams = keys.iter().copied().zip(starts.iter().copied()).collect();
                    break;
                }
                [name, _, _, ..] if is_keyword(name, "group") && !is_xreadgroup => {
                    return Err(CommandError::text(
                        "ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.",
                    ));
                }
                [name, group, consumer, remaining_args @ ..] if is_keyword(name, "group") => {
                    check_group_or_consumer_name(group)?;
                    check_group_or_consumer_name(consumer)?;
                    request.group = Some((group, consumer));
                    remaining_args
                }
                [name, ..] if is_keyword(name, "noack") && !is_xreadgroup => {
                    return Err(CommandError::text(
                        "ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.",
                    ));
                }
                [name, remaining_args @ ..] if is_keyword(name, "noack") => {
                    request.is_noack = true;
                    remaining_args
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        if is_xreadgroup && request.group.is_none() {
            return Err(CommandError::text("ERR Missing GROUP option for XREADGROUP"));
        }
        Ok(request)
    }
}

fn parse_timeout(arg: &[u8]) -> Result<u64, CommandError> {
    let ms =
        parse_i64(arg).map_err(|_| CommandError::text("ERR timeout is not an integer or out of range"))?;
    u64::try_from(ms).map_err(|_| CommandError::text("ERR timeout is negative"))
}

/// Parses the start argument of `XREAD`: an ID, or `$` for the stream's current last ID.
/// `XREAD` returns only entries with higher IDs.
pub(super) fn resolve_start(key: &KeyView, arg: &[u8]) -> Result<Id, CommandError> {
    key.check_kind(KIND)?;
    match arg {
        b"$" => Ok(StreamHeader::aggregate(key).last_id),
        b"+" => Ok(entry::last_id(key).map_or(Id::ZERO, |id| Id(id.0.saturating_sub(1)))),
        b">" => Err(CommandError::text(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
        )),
        _ => Id::parse(arg, 0),
    }
}

/// `XREAD` on one stream, with the arguments `start count`. Returns nil if there are no entries.
pub(super) fn xread(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let &[start, count] = args else { return Err(CommandError::SYNTAX) };
    let (start, count) = (resolve_start(key, start)?, parse_count(count)?);
    let first = entry_count_up_to(key, start);
    let entries = key.scan(ElementKind::StreamEntry, first..first.saturating_add(count));
    if entries.len() == 0 { Ok(Reply::Null) } else { key.reply_with(entries, RangeFormat::Array(to_reply)) }
}

/// Looks up the group, and parses `start`. The returned ID is `None` if `start` is `>`, which requests new
/// entries. Any other `start` is an ID, and requests the consumer's pending entries with higher IDs.
/// `key_name` is used only in the error message.
pub(super) fn find_group(
    key: &KeyView,
    key_name: &[u8],
    group: &[u8],
    start: &[u8],
) -> Result<(Group, Option<Id>), CommandError> {
    key.check_kind(KIND)?;
    let consumer_group = Group::find(key, group).ok_or_else(|| {
        let (key_name, group) = (display_name(key_name), display_name(group));
        text_error(format!(
            "NOGROUP No such key '{key_name}' or consumer group '{group}' in XREADGROUP with GROUP option"
        ))
    })?;
    match start {
        b">" => Ok((consumer_group, None)),
        b"$" | b"+" => Err(text_error(format!(
            "ERR The {0} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying \
             a proper ID, or use the > ID to get new messages. The {0} ID would just return an empty result set.",
            start.escape_ascii()
        ))),
        _ => Ok((consumer_group, Some(Id::parse(start, 0)?))),
    }
}

/// `XREADGROUP` on one stream, with the arguments `key group consumer count noack|ack start`. The fifth
/// argument is `noack` if the client gave the `NOACK` option, and `ack` otherwise. Returns nil if `start` is
/// `>` and there are no new entries.
pub(super) fn xreadgroup(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let &[key_name, group, consumer, count, ack_mode, start, ref min_idle @ ..] = args else {
        return Err(CommandError::SYNTAX);
    };
    let (mut group, start) = find_group(key, key_name, group, start)?;
    let (count, now) = (parse_count(count)?, key.now().0);
    let existing_consumer = group.consumer(key, consumer);
    let mut consumer = existing_consumer.clone().unwrap_or(Consumer {
        name: consumer.to_vec(),
        seen_ms: 0,
        active_ms: None,
    });
    if let Some(after_id) = start {
        consumer.seen_ms = now;
        group.write_consumer(key, &consumer);
        return redeliver_pending(key, &group, &consumer.name, after_id, count);
    }
    let (count, min_idle_ms) =
        (count.min(pending_entries_max(&consumer.name)), min_idle.first().and_then(|ms| parse_text(ms)));
    let mut entries =
        min_idle_ms.map(|ms| claim_idle(key, &group, &mut consumer, ms, count)).unwrap_or_default();
    let delivered_entries = if entries.len() < count {
        deliver_new_entries(key, &mut group, count - entries.len())
    } else {
        Vec::new()
    };
    if !is_keyword(ack_mode, "noack") && !delivered_entries.is_empty() {
        consumer.active_ms = Some(now);
        group.record_deliveries(key, delivered_entries.iter().map(|(id, _)| *id), &consumer.name);
    }
    if !delivered_entries.is_empty() {
        group.write(key);
    }
    entries.extend(
        delivered_entries
            .into_iter()
            .map(|(_, entry)| if min_idle_ms.is_some() { with_statistics(entry, 0, 0) } else { entry }),
    );
    let reply = array_or_nil(entries);
    if existing_consumer.is_none()
        || reply != Reply::Null
        || now.saturating_sub(consumer.seen_ms) >= SEEN_TIME_UPDATE_INTERVAL_MS
    {
        consumer.seen_ms = now;
        group.write_consumer(key, &consumer);
    }
    Ok(reply)
}

/// Implements [`HAS_NEW_ENTRIES`](super::HAS_NEW_ENTRIES) as a dry run of a delivery.
pub(super) fn has_new_entries(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let &[group] = args else { return Err(CommandError::SYNTAX) };
    let (mut group, _) = find_group(key, b"", group, b">")?;
    Ok(Reply::Integer((!deliver_new_entries(&mut key.clone(), &mut group, 1).is_empty()).into()))
}

/// Returns up to `count` entries that are new to the group, and advances the group past them. If there are
/// any, the caller must store the group.
///
/// Each entry was added by the node that was the key's primary at the time. That node's position in the key's
/// preference list is the entry's *rank*, and the group has one *cursor* for each rank. An entry is new if
/// its ID is above the cursor of its rank (see [`Group::cursors`]), or if it reached this node only after the
/// cursor had passed its ID (see [`gaps`] and [`super::skipped`]).
fn deliver_new_entries(key: &mut KeyView, group: &mut Group, count: usize) -> Vec<(Id, Reply)> {
    let cursors = group.cursors(key);
    let cursor_of = |rank: u8| {
        cursors
            .iter()
            .find(|(cursor_rank, _)| *cursor_rank == rank)
            .map_or(group.last_delivered_id, |(_, cursor)| *cursor)
    };
    let lowest_cursor = cursors.iter().map(|(_, cursor)| *cursor).min().unwrap_or(group.last_delivered_id);
    let is_after_cursor = |entry: &Element| id_of(entry) > cursor_of(primary_rank_of(entry));
    // First deliver the entries that arrived late, after the group's cursor had passed their IDs.
    let late_ids = gaps::late_entry_ids(key, cursors.iter().map(|(rank, _)| *rank));
    group.delivered_late_ids.retain(|id| late_ids.contains(id));
    let undelivered_late_entries =
        late_ids.iter().filter(|id| **id > group.start_id && !group.delivered_late_ids.contains(id));
    let undelivered_late_entries = undelivered_late_entries
        .filter_map(|id| key.get_by_id(entry::element_id(*id)))
        .filter(|entry| !is_after_cursor(entry))
        .take(count);
    let mut delivered_entries: Vec<(Id, Reply)> =
        undelivered_late_entries.map(|entry| (id_of(entry), to_reply(entry))).collect();
    for (rank, header) in StreamHeader::all(key).filter(|(rank, header)| header.last_id <= cursor_of(*rank)) {
        group.skipped.record_end(rank, header.last_id, group.start_id);
    }
    let take_skipped = |skipped: &mut SkippedEntries, count| {
        let entries = skipped.take_arrived(key, &late_ids, count);
        entries.into_iter().map(|entry| (id_of(entry), to_reply(entry)))
    };
    delivered_entries.extend(take_skipped(&mut group.skipped, count - delivered_entries.len()));
    let (late_count, count) = (delivered_entries.len(), count - delivered_entries.len());
    // Then deliver the entries after the cursors.
    let unread = || key.scan(ElementKind::StreamEntry, entry_count_up_to(key, lowest_cursor)..usize::MAX);
    let count = key.limit_count(count, || unread().map(|entry| entry.content().len()));
    let entries = unread()
        .filter(is_after_cursor)
        .take(count)
        .inspect(|entry| group.skipped.record_delivery(entry, group.start_id));
    delivered_entries.extend(entries.map(|entry| (id_of(&entry), to_reply(&entry))));
    group
        .delivered_late_ids
        .extend(delivered_entries.iter().map(|(id, _)| *id).filter(|id| late_ids.contains(id)));
    let (stats, mut previous_id) = (StreamStats::of(key), group.last_delivered_id);
    for (id, _) in delivered_entries.iter().filter(|(id, _)| *id > group.last_delivered_id) {
        group.entries_read =
            stats.entries_read_after(group.entries_read, std::mem::replace(&mut previous_id, *id), *id);
    }
    let out_of_order_count =
        delivered_entries.iter().filter(|(id, _)| *id <= group.last_delivered_id).count();
    group.entries_read = stats.add_late_reads(group.entries_read, out_of_order_count);
    let has_lagging_cursor = cursors.iter().any(|(_, cursor)| *cursor < group.last_delivered_id);
    if let Some((last_id, _)) = delivered_entries.iter().skip(late_count).next_back() {
        group.advance(key, &cursors, *last_id, delivered_entries.len() - late_count == count);
        // These deliveries may have revealed skipped entries that have already arrived.
        let revealed = take_skipped(&mut group.skipped, late_count + count - delivered_entries.len());
        group.entries_read = stats.add_late_reads(group.entries_read, revealed.len());
        delivered_entries.extend(revealed);
    } else if late_count == 0 && has_lagging_cursor {
        // There was nothing to deliver, but some cursors are below the last delivered ID. Advance them, so
        // that the next read does not scan the same entries again.
        group.advance(key, &cursors, group.last_delivered_id, false);
        group.write(key);
    }
    delivered_entries.sort_by_key(|(id, _)| *id);
    // A cursor moves back when a header arrives after its entries, and may then overlap a skipped range.
    delivered_entries.dedup_by_key(|(id, _)| *id);
    delivered_entries
}

fn array_or_nil(entries: Vec<Reply>) -> Reply {
    if entries.is_empty() { Reply::Null } else { Reply::Array(entries) }
}

/// Parses the maximum number of entries to return. Zero or a negative number means no limit.
fn parse_count(count: &[u8]) -> Result<usize, CommandError> {
    Ok(match usize::try_from(parse_i64(count)?).unwrap_or(0) {
        0 => usize::MAX,
        count => count,
    })
}

/// Assigns up to `count` of the longest idle pending entries to `consumer`.
fn claim_idle(
    key: &mut KeyView,
    group: &Group,
    consumer: &mut Consumer,
    min_idle_ms: u64,
    count: usize,
) -> Vec<Reply> {
    let claimable = || group.claimable(key, min_idle_ms);
    let count = key.limit_count(count, || claimable().map(|pending| entry::size(key, pending.id)));
    let idle = Vec::from_iter(claimable().take(count));
    Vec::from_iter(idle.into_iter().filter_map(|mut pending| {
        let reply = with_statistics(
            key.with_element(entry::element_id(pending.id), to_reply)?,
            pending.idle_ms(key),
            pending.delivery_count,
        );
        (pending.delivered_ms, pending.delivery_count, pending.consumer) =
            (key.now().0, pending.next_delivery_count(), consumer.name.clone());
        pending.write(key);
        consumer.active_ms = Some(key.now().0);
        Some(reply)
    }))
}

fn with_statistics(mut entry: Reply, idle_ms: u64, delivery_count: u64) -> Reply {
    if let Reply::Array(items) = &mut entry {
        items.extend([idle_ms, delivery_count].map(number));
    }
    entry
}
