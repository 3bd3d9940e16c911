//! Stream commands.
//!
//! Each stream entry is stored as one element of the key, with the entry's ID as its element ID. `state`
//! describes how the stream's metadata is stored. The last ID, the highest deleted ID and the number of
//! entries added are together called the stream's *header* (`StreamHeader`).
//!
//! A handler's `args` normally omit the key's name. For `XGROUP`, `XINFO`, `XREADGROUP`, `XPENDING`, `XCLAIM`
//! and `XAUTOCLAIM`, however, `args` begins with the key's name, because some of their error messages include
//! it.
//!
//! During a network partition, two nodes may act as a stream's primary. Their writes are distinguished by
//! *primary rank*: the writing node's position in the key's preference list ([`KeyView::primary_rank`]).
//! Each primary rank has its own header.

pub(crate) mod delete;
mod delivery_history;
mod dump;
mod entry;
mod gaps;
pub(crate) mod group;
mod id;
pub(crate) mod idempotence;
pub(crate) mod info;
pub(crate) mod multi_key;
pub(crate) mod pending;
mod pending_list;
mod pending_scan;
mod read;
mod redelivery;
mod skipped;
mod state;
#[cfg(test)]
mod tests;
mod trim;

use gyre_protocol::Reply;
use gyre_storage::{ElementKind, Elements, SHARED_RANK};

use crate::args::{parse_i64, printable_prefix};
use crate::collection::CollectionCommand;
use crate::error::{CommandError, CommandResult};
use crate::key_view::KeyView;
use crate::range_reply::RangeFormat;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler, Traits};
use id::{Id, RequestedId};
use state::{KIND, StreamHeader, stream_exists};

pub(crate) use dump::{PendingJoin, entries_to_rdb, from_rdb, metadata_parts};
pub use multi_key::{HAS_NEW_ENTRIES, NEWEST_ENTRY};
pub use read::StreamReadRequest;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Stream.command("xadd", -5, Handler::Collection(xadd))
        .flags("write denyoom fast").key_specs(&[key("RW update")]).with(Traits::SIGNALS)
        .events('t', |log| log.entry_added(length, state::entries_added)).tips(&["nondeterministic_output"])
        .arguments("key [NOMKSTREAM] [condition:<KEEPREF|DELREF|ACKED>] [idempotence:<IDMPAUTO pid|IDMP message:(pid iid)>] [trim:(strategy:<MAXLEN|MINID> [operator] threshold [LIMIT count:integer])] id field-value:(field value)...")
        .since("5.0.0").complexity("O(log N) for N entries, plus O(M log N) for M entries trimmed")
        .summary("Add an entry with a higher ID than all earlier ones, and optionally drop the oldest entries"),
    Group::Stream.command("xlen", 2, Handler::Collection(xlen))
        .flags("readonly fast").key_specs(&[key("RO")]).arguments("key").since("5.0.0")
        .summary("Report a stream's entry count"),
    Group::Stream.command("xrange", -4, Handler::Collection(xrange))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key start end [COUNT count:integer]").since("5.0.0")
        .complexity("O(log N + M) for M entries returned and a stream of N entries")
        .summary("Read the entries between two IDs, oldest first"),
    Group::Stream.command("xrevrange", -4, Handler::Collection(xrevrange))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key end start [COUNT count:integer]").since("5.0.0")
        .complexity("O(log N + M) for M entries returned and a stream of N entries")
        .summary("Read the entries between two IDs, newest first"),
    Group::Stream.command("xdel", -3, Handler::Collection(xdel))
        .flags("write fast").key_specs(&[key("RW delete")]).events('t', |log| log.updated("xdel"))
        .arguments("key id...").since("5.0.0").complexity("O(M log N) for M IDs given and N entries")
        .summary("Drop entries by ID, and report how many of them existed"),
    Group::Stream.command("xtrim", -4, Handler::Collection(xtrim))
        .flags("write").key_specs(&[key("RW delete")]).events('t', |log| log.updated("xtrim"))
        .tips(&["nondeterministic_output"])
        .arguments("key trim:(strategy:<MAXLEN|MINID> [operator] threshold [LIMIT count:integer]) [condition:<KEEPREF|DELREF|ACKED>]")
        .since("5.0.0").complexity("O(M log N) for M entries removed and a stream of N entries")
        .summary("Drop the oldest entries, down to a maximum length or a minimum ID"),
    Group::Stream.command("xsetid", -3, Handler::Collection(xsetid))
        .flags("write denyoom fast").key_specs(&[key("RW update")]).events('t', |log| log.touched("xsetid"))
        .arguments("key last-id [ENTRIESADDED entries-added:integer] [MAXDELETEDID max-deleted-id]")
        .since("5.0.0").complexity("O(log N) for N entries")
        .summary("Overwrite a stream's last ID and its counters, for example after an import"),
];

/// `XADD key [NOMKSTREAM] [MAXLEN|MINID [=|~] threshold [LIMIT count]] *|id field value …`: returns the ID of
/// the new entry.
fn xadd(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let (mut trim, mut may_create, mut unparsed_args) = (trim::Options::default(), true, args);
    let mut message = None;
    let requested_id = loop {
        if idempotence::Message::parse_option(&mut unparsed_args, &mut message)? {
            continue;
        }
        match unparsed_args {
            [] => return Err(XADD_ARITY_ERROR),
            [b"*", following_args @ ..] => {
                unparsed_args = following_args;
                break RequestedId::Auto;
            }
            [arg, following_args @ ..] if arg.eq_ignore_ascii_case(b"nomkstream") => {
                (may_create, unparsed_args) = (false, following_args);
            }
            [arg, following_args @ ..] => match trim.parse_option(unparsed_args)? {
                Some(following_args) => unparsed_args = following_args,
                None => {
                    unparsed_args = following_args;
                    break Id::parse_requested(arg)?;
                }
            },
        }
    };
    if message.is_some() && requested_id != RequestedId::Auto {
        return Err(CommandError::text(
            "ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs",
        ));
    }
    let trim = trim.finish(false)?;
    if unparsed_args.is_empty() || unparsed_args.len() % 2 == 1 {
        return Err(XADD_ARITY_ERROR);
    }
    if requested_id == RequestedId::Explicit(Id::ZERO) {
        return Err(CommandError::text("ERR The ID specified in XADD must be greater than 0-0"));
    }
    if !stream_exists(key)? && !may_create {
        return Ok(Reply::Null);
    }
    // Read the stream's header before the first write. Reading it requires iterating over the key's elements,
    // and once `key` has uncommitted changes, iterating requires an expensive copy of those elements.
    if let Some(id) = message.and_then(|message| message.find_duplicate(key, unparsed_args)) {
        return Ok(Reply::Bulk(id.text()));
    }
    let (StreamHeader { last_id, entries_added, .. }, rank) =
        (StreamHeader::aggregate(key), key.primary_rank());
    if last_id == Id::MAX {
        return Err(CommandError::text(
            "ERR The stream has exhausted the last possible ID, unable to add more items",
        ));
    }
    let id = match requested_id {
        RequestedId::Auto => Id::generate(last_id, key.now(), rank),
        RequestedId::AutoSequence(ms) => Id::generate_in_ms(last_id, ms, rank),
        RequestedId::Explicit(id) => Some(id).filter(|id| *id > last_id),
    };
    let id = id.ok_or(CommandError::text(
        "ERR The ID specified in XADD is equal or smaller than the target stream top item",
    ))?;
    let own_header =
        StreamHeader::all(key).find(|(header_rank, _)| *header_rank == rank).unwrap_or_default().1;
    // An earlier `XADD` with an unknown outcome may have left an entry between these IDs on another replica.
    // If that is possible, record the range, so that consumer groups do not skip the entry when it arrives.
    gaps::record_gap(key, own_header.last_id, id);
    let idle_range =
        (own_header.last_id != last_id).then(|| gaps::idle_range(key, own_header.last_id, id)).flatten();
    StreamHeader::update(key, rank, |header| {
        header.last_id = id;
        header.idle_range = idle_range.unwrap_or(header.idle_range);
        header.entries_added = header.entries_added.wrapping_add(1);
    });
    entry::add(key, id, Some(own_header.last_id), unparsed_args);
    message.inspect(|message| message.record(key, unparsed_args, id));
    if let Some(trim) = trim {
        trim.run(key, entries_added.wrapping_add(1))?;
    }
    Ok(Reply::Bulk(id.text()))
}

const XADD_ARITY_ERROR: CommandError = CommandError::text("ERR wrong number of arguments for 'xadd' command");

/// `XLEN key`.
fn xlen(key: &mut KeyView, _: &[&[u8]]) -> CommandResult {
    // This call only checks the key's type.
    key.check_kind(KIND)?;
    Ok(Reply::count(key.len(ElementKind::StreamEntry)))
}

/// `XRANGE key start end [COUNT count]`.
fn xrange(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [start, end, options @ ..] = args else { return Err(CommandError::SYNTAX) };
    range(key, (start, end), options, false)
}

/// `XREVRANGE key end start [COUNT count]`.
fn xrevrange(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [end, start, options @ ..] = args else { return Err(CommandError::SYNTAX) };
    range(key, (start, end), options, true)
}

/// Implements `XRANGE`, or `XREVRANGE` if `is_reversed` is true.
fn range(
    key: &mut KeyView,
    (start, end): (&[u8], &[u8]),
    options: &[&[u8]],
    is_reversed: bool,
) -> CommandResult {
    let (start, end) = (Id::parse_start(start)?, Id::parse_end(end)?);
    let mut limit = None;
    for option in options.chunks(2) {
        match option {
            [name, count] if name.eq_ignore_ascii_case(b"count") => {
                limit = Some(usize::try_from(parse_i64(count)?).unwrap_or(0));
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    if !stream_exists(key)? {
        return Ok(Reply::Array(Vec::new()));
    }
    if limit == Some(0) {
        return Ok(Reply::NullArray);
    }
    let (first_index, end_index) = (entry::count_before(key, start), entry::entry_count_up_to(key, end));
    let count = end_index.saturating_sub(first_index).min(limit.unwrap_or(usize::MAX));
    let start_index = if is_reversed { end_index - count } else { first_index };
    let entries = key.scan(ElementKind::StreamEntry, start_index..start_index + count);
    key.reply_with(entries.reversed_if(is_reversed), RangeFormat::Array(entry::to_reply))
}

/// `XDEL key id …`: returns the number of entries deleted.
fn xdel(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    if !stream_exists(key)? {
        return Ok(Reply::Integer(0));
    }
    let ids: Vec<Id> = args.iter().map(|arg| Id::parse(arg, 0)).collect::<Result<_, _>>()?;
    Ok(Reply::count(ids.into_iter().filter(|id| delete::delete_entry(key, *id)).count()))
}

/// `XTRIM key MAXLEN|MINID [=|~] threshold [LIMIT count]`: returns the number of entries removed.
fn xtrim(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let (mut options, mut unparsed_args) = (trim::Options::default(), args);
    while !unparsed_args.is_empty() {
        unparsed_args = options.parse_option(unparsed_args)?.ok_or(CommandError::SYNTAX)?;
    }
    let trim = options.finish(true)?;
    if !stream_exists(key)? {
        return Ok(Reply::Integer(0));
    }
    Ok(Reply::count(trim.map_or(Ok(0), |trim| trim.run(key, StreamHeader::aggregate(key).entries_added))?))
}

/// `XSETID key last-id [ENTRIESADDED count] [MAXDELETEDID id]`.
fn xsetid(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [id, options @ ..] = args else { return Err(CommandError::SYNTAX) };
    let (id, mut entries_added, mut max_deleted_id) = (Id::parse(id, 0)?, None, Id::ZERO);
    for option in options.chunks(2) {
        match option {
            [name, count] if name.eq_ignore_ascii_case(b"entriesadded") => {
                let count = u64::try_from(parse_i64(count)?);
                entries_added =
                    Some(count.map_err(|_| CommandError::text("ERR entries_added must be positive"))?);
            }
            [name, arg] if name.eq_ignore_ascii_case(b"maxdeletedid") => {
                max_deleted_id = Id::parse(arg, 0)?;
                if id < max_deleted_id {
                    return Err(CommandError::text(
                        "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
                    ));
                }
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    if !stream_exists(key)? {
        return Err(NO_SUCH_KEY);
    }
    let stream_header = StreamHeader::aggregate(key);
    if id < stream_header.max_deleted_id {
        return Err(CommandError::text(
            "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id",
        ));
    }
    let length = key.len(ElementKind::StreamEntry);
    if entry::last_id(key).is_some_and(|last_id| id < last_id) {
        return Err(CommandError::text(
            "ERR The ID specified in XSETID is smaller than the target stream top item",
        ));
    }
    if entries_added.is_some_and(|entries_added| length as u64 > entries_added) {
        return Err(CommandError::text(
            "ERR The entries_added specified in XSETID is smaller than the target stream length",
        ));
    }
    let max_deleted_id =
        if max_deleted_id == Id::ZERO { stream_header.max_deleted_id } else { max_deleted_id };
    // Each of the two IDs is the maximum of the IDs that are stored for the primary ranks, so every stored ID
    // that exceeds the requested one must be lowered.
    let is_too_high = |header: &StreamHeader| header.last_id > id || header.max_deleted_id > max_deleted_id;
    let ranks_to_lower: Vec<u8> =
        StreamHeader::all(key).filter(|(_, header)| is_too_high(header)).map(|(rank, _)| rank).collect();
    // Clear the ID ranges that `xadd` has recorded for late entries, because new entries may now fall into
    // them.
    (0..=SHARED_RANK).for_each(|rank| gaps::clear(key, rank));
    for mut group in state::Group::all(key) {
        if group.skipped.ranges.extract_if(.., |range| range.last_id > id).count() > 0 {
            group.write(key);
        }
    }
    for rank in ranks_to_lower {
        StreamHeader::update(key, rank, |header| {
            header.last_id = header.last_id.min(id);
            header.idle_range = <_>::default();
            header.max_deleted_id = header.max_deleted_id.min(max_deleted_id);
        });
    }
    StreamHeader::update(key, key.primary_rank(), |header| {
        // The stream's number of entries added is the sum over all primary ranks, so this rank stores the
        // requested number minus what the other ranks have counted.
        let added_by_other_ranks = stream_header.entries_added.wrapping_sub(header.entries_added);
        *header = StreamHeader {
            last_id: id,
            max_deleted_id,
            entries_added: entries_added.map_or(header.entries_added, |entries_added| {
                entries_added.wrapping_sub(added_by_other_ranks)
            }),
            ..*header
        };
    });
    Ok(Reply::Ok)
}

const NO_SUCH_KEY: CommandError = CommandError::text("ERR no such key");

/// Formats a name for an error message. As in Redis, the name is truncated at its first zero byte.
fn display_name(name: &[u8]) -> String {
    printable_prefix(name, usize::MAX)
}

/// An internal command that counts the consumers in all groups of a stream. The count shows whether
/// `XREADGROUP` has created a consumer, which causes a keyspace event.
pub(crate) const CONSUMER_COUNT: CollectionCommand =
    CollectionCommand::internal("gyre.consumers", |key, _| Ok(Reply::count(state::consumer_count(key))));

/// The number of stream entries among `elements`, which also include the stream's metadata.
pub fn length(elements: &Elements) -> usize {
    elements.len(ElementKind::StreamEntry)
}
