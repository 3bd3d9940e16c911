//! Deletion of entries with regard to consumer groups: `XDELEX` and `XACKDEL`.

use gyre_protocol::Reply;

use super::entry;
use super::id::Id;
use super::state::{self, StreamHeader, stream_exists};
use crate::args::{is_keyword, parse_at_least, parse_text};
use crate::error::{CommandError, CommandResult};
use crate::key_view::KeyView;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler, Lookups, Traits};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Stream.command("xdelex", -5, Handler::Collection(xdelex))
        .flags("write fast").key_specs(&[key("RW delete")]).events('t', |log| log.shrunk("xdel", super::length))
        .arguments("key [condition:<KEEPREF|DELREF|ACKED>] IDS ids:(numids:integer id...)").since("8.2.0")
        .complexity("O(M G log N) for M IDs given, G groups and N entries")
        .summary("Like XDEL, optionally only for entries that all groups have acknowledged, or together with their pending entries"),
    Group::Stream.command("xackdel", -6, Handler::Collection(xackdel))
        .flags("write fast").key_specs(&[key("RW update delete")]).events('t', |log| log.shrunk("xdel", super::length))
        .with(Traits::KEY_MISS_ON_WRITE).lookups(Lookups::FIRST)
        .arguments("key group [condition:<KEEPREF|DELREF|ACKED>] IDS ids:(numids:integer id...)").since("8.2.0")
        .complexity("O(M G log N) for M IDs given, G groups and N entries")
        .summary("Acknowledge entries, and delete them as XDELEX does"),
];

const NOT_FOUND: Reply = Reply::Integer(-1);
const DELETED: Reply = Reply::Integer(1);
const STILL_NEEDED: Reply = Reply::Integer(2);

/// How a deletion treats the consumer groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::EnumString)]
#[strum(ascii_case_insensitive)]
pub(super) enum Policy {
    /// Leaves their pending entries.
    #[default]
    KeepRef,
    /// Removes their pending entries.
    DelRef,
    /// Keeps an entry until all of them have read and acknowledged it.
    Acked,
}

impl Policy {
    /// The groups that [`Policy::release`] needs.
    pub(super) fn groups(self, key: &KeyView) -> Vec<state::Group> {
        if self == Policy::KeepRef { Vec::new() } else { state::Group::all(key) }
    }

    /// Prepares the deletion of the entry `id`, and returns whether it may proceed.
    pub(super) fn release(self, key: &mut KeyView, groups: &[state::Group], id: Id) -> bool {
        if self == Policy::DelRef {
            groups.iter().for_each(|group| _ = group.acknowledge(key, id));
        }
        self != Policy::Acked || !is_needed(key, groups, id)
    }
}

/// Whether one of `groups` has yet to read or acknowledge the entry `id`. After a network partition, that may hold for
/// an ID below the last delivered one.
pub(super) fn is_needed(key: &KeyView, groups: &[state::Group], id: Id) -> bool {
    let rank = key.with_element(entry::element_id(id), entry::primary_rank_of);
    groups.iter().any(|group| {
        id > group.last_delivered_id
            || group.pending(key, id).is_some()
            || group
                .cursors(key)
                .iter()
                .any(|&(cursor_rank, cursor)| Some(cursor_rank) == rank && id > cursor)
            || group
                .skipped
                .ranges
                .iter()
                .any(|range| Some(range.rank) == rank && range.after_id < id && id <= range.last_id)
            || id > group.start_id
                && !group.delivered_late_ids.contains(&id)
                && super::gaps::late_entry_ids(key, rank.into_iter()).contains(&id)
    })
}

/// Deletes the entry `id`, and returns whether it existed.
pub(super) fn delete_entry(key: &mut KeyView, id: Id) -> bool {
    let existed = key.remove_by_id(entry::element_id(id));
    if existed && id > StreamHeader::aggregate(key).max_deleted_id {
        StreamHeader::update(key, key.primary_rank(), |header| header.max_deleted_id = id);
    }
    existed
}

fn xdelex(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let (exists, (policy, ids)) = (stream_exists(key)?, parse(args)?);
    if !exists {
        return Ok(Reply::Array(vec![NOT_FOUND; ids.len()]));
    }
    let groups = policy.groups(key);
    for_each_id(ids, |id| match policy.release(key, &groups, id) {
        false => STILL_NEEDED,
        true if delete_entry(key, id) => DELETED,
        true => NOT_FOUND,
    })
}

fn xackdel(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [group, options @ ..] = args else { return Err(CommandError::SYNTAX) };
    let (_, (policy, ids)) = (stream_exists(key)?, parse(options)?);
    let Some(group) = state::Group::find(key, group) else {
        return Ok(Reply::Array(vec![NOT_FOUND; ids.len()]));
    };
    let groups = policy.groups(key);
    for_each_id(ids, |id| match group.acknowledge(key, id) {
        false => NOT_FOUND,
        true if policy.release(key, &groups, id) => {
            delete_entry(key, id);
            DELETED
        }
        true => STILL_NEEDED,
    })
}

fn for_each_id(ids: &[&[u8]], reply: impl FnMut(Id) -> Reply) -> CommandResult {
    let ids: Vec<Id> = ids.iter().map(|id| Id::parse(id, 0)).collect::<Result<_, _>>()?;
    Ok(Reply::Array(ids.into_iter().map(reply).collect()))
}

fn parse<'a>(mut args: &'a [&'a [u8]]) -> Result<(Policy, &'a [&'a [u8]]), CommandError> {
    let (mut policy, mut ids) = (None, None);
    while let Some(option) = args.split_off_first() {
        if is_keyword(option, "ids")
            && let Some(count) = args.split_off_first()
        {
            let count = parse_at_least(1, count, "ERR Number of IDs must be a positive integer")?;
            ids = Some(args.split_off(..count).ok_or(CommandError::text(
                "ERR The `numids` parameter must match the number of arguments",
            ))?);
        } else {
            policy = Some(parse_text(option).filter(|_| policy.is_none()).ok_or(CommandError::SYNTAX)?);
        }
    }
    Ok((policy.unwrap_or_default(), ids.ok_or(CommandError::text("ERR IDS option is required"))?))
}
