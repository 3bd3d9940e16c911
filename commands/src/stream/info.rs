//! `XINFO` subcommands. In each handler, `args` begins with the key's name.

use gyre_protocol::Reply;
use gyre_storage::{ElementKind, ElementScan};

use super::entry::{first_id, to_reply};
use super::group::no_group_error;
use super::id::Id;
use super::pending_scan::{WITH_CONSUMER, WITHOUT_CONSUMER, reply_item, scan_pending};
use super::state::{Consumer, Group, KIND, StreamHeader, stream_exists};
use super::{NO_SUCH_KEY, trim};
use crate::args::{is_keyword, number, parse_i64};
use crate::error::{CommandError, CommandResult};
use crate::key_view::KeyView;
use crate::range_reply::{RangeFormat, RangeReply};
use crate::spec::key_spec::keys;
use crate::spec::{self, CommandSpec, Handler, Lookups};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    spec::Group::Stream.container("xinfo").since("5.0.0")
        .summary("Inspect a stream, its groups and their consumers"),
    spec::Group::Stream.command("xinfo|stream", -3, Handler::NamedCollection(stream))
        .flags("readonly").key_specs(&[keys(2, 0, 1, "RO access")])
        .lookups(Lookups::FIRST)
        .arguments("key [FULL full:([COUNT count:integer])]").since("5.0.0")
        .complexity("O(G log N) for G groups and N entries; FULL adds O(M log N) for M entries, consumers and pending entries returned")
        .summary("Show a stream's length, last generated ID, and first and last entries; FULL adds entries, groups and consumers"),
    spec::Group::Stream.command("xinfo|groups", 3, Handler::NamedCollection(groups))
        .flags("readonly").key_specs(&[keys(2, 0, 1, "RO access")])
        .lookups(Lookups::FIRST)
        .arguments("key").since("5.0.0")
        .complexity("O(G log N) for G groups and N entries")
        .summary("Show each group's position, lag, and numbers of consumers and pending entries"),
    spec::Group::Stream.command("xinfo|consumers", 4, Handler::NamedCollection(consumers))
        .flags("readonly").key_specs(&[keys(2, 0, 1, "RO access")]).tips(&["nondeterministic_output"])
        .lookups(Lookups::FIRST)
        .arguments("key group").since("5.0.0")
        .complexity("O(C log N) for C consumers and N entries")
        .summary("For each consumer in a group, show its number of pending entries and its idle time"),
    spec::Group::Stream.help("xinfo|help").since("5.0.0"),
];

/// Default `COUNT` of `XINFO STREAM … FULL`.
const FULL_COUNT_DEFAULT: usize = 10;

/// The statistics of a stream from which a consumer group's `entries-read` and `lag` are computed. As in
/// Redis, these two values may be unknown if `XDEL` has deleted entries from the middle of the stream.
pub(super) struct StreamStats {
    /// The stream's last ID, highest deleted ID and number of entries added.
    header: StreamHeader,
    /// The number of entries that the stream currently has.
    length: u64,
    /// The ID of the first entry, or `0-0` if the stream is empty.
    first_id: Id,
}

impl StreamStats {
    pub(super) fn of(key: &KeyView) -> StreamStats {
        let length = key.len(ElementKind::StreamEntry) as u64;
        StreamStats {
            header: StreamHeader::aggregate(key),
            length,
            first_id: first_id(key).unwrap_or_default(),
        }
    }

    /// Whether `XDEL` may have deleted an entry whose ID is `start` or higher.
    fn has_deletions_from(&self, start: Id) -> bool {
        let max_deleted_id = self.header.max_deleted_id;
        self.length > 0 && max_deleted_id != Id::ZERO && start <= max_deleted_id
    }

    /// The number of entries with IDs up to and including `id` that have ever been added, or `None` if that
    /// number cannot be determined.
    fn added_up_to(&self, id: Id) -> Option<u64> {
        let StreamHeader { last_id, max_deleted_id, entries_added, .. } = self.header;
        if entries_added == 0 || id == last_id || self.length == 0 && id < last_id {
            return Some(entries_added);
        }
        let has_no_deletions = max_deleted_id == Id::ZERO || max_deleted_id < self.first_id;
        match () {
            () if id > last_id
                || id != Id::ZERO && id < max_deleted_id
                || !has_no_deletions
                || id > self.first_id =>
            {
                None
            }
            () if id < self.first_id => Some(entries_added.wrapping_sub(self.length)),
            () => Some(entries_added.wrapping_sub(self.length).wrapping_add(1)),
        }
    }

    /// The value of a group's `entries-read` counter after the group has read the entry `id`. `entries_read`
    /// is the counter's previous value.
    pub(super) fn entries_read_after(
        &self,
        entries_read: Option<u64>,
        previous_id: Id,
        id: Id,
    ) -> Option<u64> {
        match entries_read {
            Some(entries_read) if previous_id >= self.first_id && !self.has_deletions_from(previous_id) => {
                Some(entries_read.saturating_add(1))
            }
            entries_read if self.header.entries_added == 0 => entries_read,
            _ => self.added_up_to(id),
        }
    }

    /// A group's `entries-read` counter after it has read `count` entries that arrived after those with higher IDs.
    pub(super) fn add_late_reads(&self, entries_read: Option<u64>, count: usize) -> Option<u64> {
        entries_read.map(|read| read + self.header.entries_added.saturating_sub(read).min(count as u64))
    }

    /// The group's `lag`: the number of entries that the group has not read yet, or nil if that is unknown.
    fn lag(&self, group: &Group) -> Reply {
        let entries_read = match group.entries_read {
            _ if self.length == 0
                || group.last_delivered_id.max(self.header.max_deleted_id) < self.first_id =>
            {
                return number(self.length);
            }
            Some(entries_read) if !self.has_deletions_from(group.last_delivered_id) => Some(entries_read),
            _ => self.added_up_to(group.last_delivered_id),
        };
        let lag = entries_read.map(|entries_read| self.header.entries_added.wrapping_sub(entries_read));
        lag.map_or(Reply::Null, |lag| Reply::Integer(lag.cast_signed()))
    }
}

fn id_reply(id: Id) -> Reply {
    Reply::Bulk(id.text())
}

/// `XINFO STREAM key [FULL [COUNT count]]`.
fn stream(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let options = args.get(1..).unwrap_or_default();
    if !stream_exists(key)? {
        return Err(NO_SUCH_KEY);
    }
    // For the `FULL` form, this is the maximum number of entries to list. Otherwise it is `None`.
    let full_entries_max = match options {
        [] => None,
        [full] if is_keyword(full, "full") => Some(FULL_COUNT_DEFAULT),
        [full, option, count] if is_keyword(full, "full") && is_keyword(option, "count") => {
            Some(match usize::try_from(parse_i64(count)?) {
                Ok(0) => usize::MAX,
                Ok(count) => count,
                Err(_) => FULL_COUNT_DEFAULT,
            })
        }
        _ => return Err(CommandError::InvalidOptions),
    };
    let (stats, groups) = (StreamStats::of(key), Group::all(key));
    // Redis stores entries in blocks that a radix tree indexes. Gyre has no such tree, so it derives the two
    // `radix-tree-*` fields from the number of blocks that Redis would use.
    let block_count = trim::block_count(key);
    let mut fields = vec![
        ("length", Reply::count(key.len(ElementKind::StreamEntry))),
        ("radix-tree-keys", Reply::count(block_count)),
        ("radix-tree-nodes", Reply::count(block_count + 1)),
        ("last-generated-id", id_reply(stats.header.last_id)),
        ("max-deleted-entry-id", id_reply(stats.header.max_deleted_id)),
        ("entries-added", number(stats.header.entries_added)),
        ("recorded-first-entry-id", id_reply(stats.first_id)),
    ];
    fields.extend(super::idempotence::info(key));
    if let Some(count) = full_entries_max {
        return key.reply_from_lookups(count.min(key.len(KIND)), |key| {
            let entries =
                RangeReply::new(key.scan(ElementKind::StreamEntry, 0..count), RangeFormat::Array(to_reply));
            let groups =
                RangeReply::array(groups.iter().map(|group| describe_group(key, group, &stats, count)));
            RangeReply::map(fields, [("entries", entries), ("groups", groups)])
        });
    }
    let entry_reply_at = |index: Option<usize>| {
        index.and_then(|index| key.iter(ElementKind::StreamEntry, index).next()).map_or(Reply::Null, to_reply)
    };
    fields.push(("groups", Reply::count(groups.len())));
    fields.push(("first-entry", entry_reply_at(Some(0))));
    fields.push(("last-entry", entry_reply_at(key.len(ElementKind::StreamEntry).checked_sub(1))));
    Ok(Reply::map(fields))
}

/// Describes a group for `XINFO STREAM … FULL`, listing up to `count` of the group's pending entries, and up
/// to `count` of each consumer's.
fn describe_group(key: &KeyView, group: &Group, stats: &StreamStats, count: usize) -> RangeReply {
    let (pending_counts, consumers) = (group.pending_counts(key), group.consumers(key));
    // The lists of the consumers and that of the group share one spill file.
    let owners = consumers.iter().map(|consumer| Some(&consumer.name[..])).chain([None]);
    let mut lengths = vec![0; consumers.len() + 1];
    let items = owners.zip(&mut lengths).flat_map(|(owner, length)| {
        scan_pending(key, group, owner, Id::ZERO).take(count).inspect(|_| *length += 1)
    });
    let mut items = ElementScan::spool(
        &key.spill_space(),
        items.map(|pending| reply_item(&pending, Some(pending.delivered_ms))),
    );
    let consumers = RangeReply::array(consumers.iter().zip(lengths).map(|(consumer, length)| {
        let pending = RangeReply::prefix(items.clone(), length, WITHOUT_CONSUMER);
        items.by_ref().take(length).for_each(drop);
        RangeReply::map(
            [
                ("name", Reply::bulk(consumer.name.as_slice())),
                ("seen-time", number(consumer.seen_ms)),
                ("active-time", consumer.active_ms.map_or(Reply::Integer(-1), number)),
                ("pel-count", Reply::count(pending_counts.get(&consumer.name[..]).copied().unwrap_or(0))),
            ],
            [("pending", pending)],
        )
    }));
    RangeReply::map(
        [
            ("name", Reply::bulk(group.name.as_slice())),
            ("last-delivered-id", id_reply(group.last_delivered_id)),
            ("entries-read", group.entries_read.map_or(Reply::Null, number)),
            ("lag", stats.lag(group)),
            ("pel-count", Reply::count(pending_counts.values().sum())),
            ("nacked-count", Reply::count(group.released_count(key))),
        ],
        [("pending", RangeReply::new(items, WITH_CONSUMER)), ("consumers", consumers)],
    )
}

/// `XINFO GROUPS key`.
fn groups(key: &mut KeyView, _: &[&[u8]]) -> CommandResult {
    if !stream_exists(key)? {
        return Err(NO_SUCH_KEY);
    }
    let stats = StreamStats::of(key);
    let groups = Group::all(key).into_iter().map(|group| {
        Reply::map([
            ("name", Reply::bulk(group.name.as_slice())),
            ("consumers", Reply::count(group.consumer_count(key))),
            ("pending", Reply::count(group.pending_count(key))),
            ("last-delivered-id", id_reply(group.last_delivered_id)),
            ("entries-read", group.entries_read.map_or(Reply::Null, number)),
            ("lag", stats.lag(&group)),
        ])
    });
    Ok(Reply::Array(groups.collect()))
}

/// `XINFO CONSUMERS key group`.
fn consumers(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let &[key_name, group] = args else { return Err(CommandError::SYNTAX) };
    if !stream_exists(key)? {
        return Err(NO_SUCH_KEY);
    }
    let group = Group::find(key, group).ok_or_else(|| no_group_error(key_name, group))?;
    let (pending_counts, now) = (group.pending_counts(key), key.now().0);
    let consumers = group.consumers(key).into_iter().map(|Consumer { name, seen_ms, active_ms }| {
        Reply::map([
            ("name", Reply::bulk(name.as_slice())),
            ("pending", Reply::count(pending_counts.get(&name[..]).copied().unwrap_or(0))),
            ("idle", number(now.saturating_sub(seen_ms))),
            ("inactive", active_ms.map_or(Reply::Integer(-1), |ms| number(now.saturating_sub(ms)))),
        ])
    });
    Ok(Reply::Array(consumers.collect()))
}
