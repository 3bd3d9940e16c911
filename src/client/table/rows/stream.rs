//! Streams.

use crate::client::batch;
use crate::client::commands::{elements, streams};
use crate::client::lookup;
use crate::client::table::{
    self, CONTAINER, Command, Group, HELP, Run, categories, flags, half_behind, keys,
};

/// What rows leave out.
const ROW: Command = Command { group: Group::Stream, categories: categories("stream"), ..table::ROW };

pub(super) const ROWS: &[Command] = &[
    Command {
        name: "xadd",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: -5,
        flags: flags("write denyoom fast"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RW update")],
        since: "5.0.0",
        summary: "Appends a new entry to a stream",
        complexity: "O(1) when adding a new entry, O(N) when trimming where N being the number of entries evicted.",
        arguments: "key [NOMKSTREAM] [trim:(strategy:<MAXLEN|MINID> [operator] threshold [LIMIT count:integer])] id field-value:(field value)...",
        ..ROW
    },
    Command {
        name: "xlen",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO")],
        since: "5.0.0",
        summary: "Return the number of entries in a stream",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "xrange",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: -4,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "5.0.0",
        summary: "Return a range of elements in a stream, with IDs matching the specified IDs interval",
        complexity: "O(N) with N being the number of elements being returned. If N is constant (e.g. always asking for the first 10 elements with COUNT), you can consider it O(1).",
        arguments: "key start end [COUNT count:integer]",
        ..ROW
    },
    Command {
        name: "xrevrange",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: -4,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "5.0.0",
        summary: "Return a range of elements in a stream, with IDs matching the specified IDs interval, in reverse order (from greater to smaller IDs) compared to XRANGE",
        complexity: "O(N) with N being the number of elements returned. If N is constant (e.g. always asking for the first 10 elements with COUNT), you can consider it O(1).",
        arguments: "key end start [COUNT count:integer]",
        ..ROW
    },
    Command {
        name: "xread",
        run: Run::Task(|cx, args| Box::pin(streams::xread(cx, args))),
        arity: -4,
        flags: flags("readonly blocking movablekeys"),
        keys: &[half_behind("STREAMS", 1, "RO access")],
        since: "5.0.0",
        summary: "Return never seen elements in multiple streams, with IDs greater than the ones reported by the caller for each stream",
        complexity: "For each stream mentioned: O(N) with N being the number of elements being returned, it means that XREAD-ing with a fixed COUNT is O(1).",
        arguments: "[COUNT count:integer] [BLOCK milliseconds:integer] STREAMS streams:(key... id...)",
        ..ROW
    },
    Command {
        name: "xreadgroup",
        run: Run::Task(|cx, args| Box::pin(streams::xreadgroup(cx, args))),
        arity: -7,
        flags: flags("write blocking movablekeys"),
        keys: &[half_behind("STREAMS", 4, "RO access")],
        since: "5.0.0",
        summary: "Return new entries from a stream using a consumer group, or access the history of the pending entries for a given consumer",
        complexity: "For each stream mentioned: O(M) with M being the number of elements returned. If M is constant (e.g. always asking for the first 10 elements with COUNT), you can consider it O(1).",
        arguments: "GROUP group-consumer:(group consumer) [COUNT count:integer] [BLOCK milliseconds:integer] [NOACK] STREAMS streams:(key... id...)",
        ..ROW
    },
    Command {
        name: "xdel",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: -3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW delete")],
        since: "5.0.0",
        summary: "Removes the specified entries from the stream. Returns the number of items actually deleted, that may be different from the number of IDs passed in case certain IDs do not exist",
        complexity: "O(1) for each single item to delete in the stream, regardless of the stream size.",
        arguments: "key id...",
        ..ROW
    },
    Command {
        name: "xtrim",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: -4,
        flags: flags("write"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RW delete")],
        since: "5.0.0",
        summary: "Trims the stream to (approximately if '~' is passed) a certain size",
        complexity: "O(N), with N being the number of evicted entries.",
        arguments: "key trim:(strategy:<MAXLEN|MINID> [operator] threshold [LIMIT count:integer])",
        ..ROW
    },
    Command {
        name: "xsetid",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: -3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        since: "5.0.0",
        summary: "An internal command for replicating stream values",
        arguments: "key last-id [ENTRIESADDED entries-added:integer] [MAXDELETEDID max-deleted-id]",
        ..ROW
    },
    Command {
        name: "xack",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: -4,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        since: "5.0.0",
        summary: "Marks a pending message as correctly processed, effectively removing it from the pending entries list of the consumer group",
        complexity: "O(1) for each message ID processed.",
        arguments: "key group id...",
        ..ROW
    },
    Command {
        name: "xpending",
        run: Run::Task(|cx, args| Box::pin(streams::named(cx, args))),
        arity: -3,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "5.0.0",
        summary: "Return information and entries from a stream consumer group pending entries list, that are messages fetched but never acknowledged",
        complexity: "O(N) with N being the number of elements returned, or pending when just the summary is wanted.",
        arguments: "key group [filters:([IDLE min-idle-time:integer] start end count:integer [consumer])]",
        ..ROW
    },
    Command {
        name: "xclaim",
        run: Run::Task(|cx, args| Box::pin(streams::named(cx, args))),
        arity: -6,
        flags: flags("write fast"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RW update")],
        since: "5.0.0",
        summary: "Changes (or acquires) ownership of a message in a consumer group, as if the message was delivered to the specified consumer",
        complexity: "O(log N) with N being the number of messages in the PEL of the consumer group.",
        arguments: "key group consumer min-idle-time id... [IDLE ms:integer] [TIME unix-time-milliseconds:unix-time] [RETRYCOUNT count:integer] [FORCE] [JUSTID] [LASTID lastid]",
        ..ROW
    },
    Command {
        name: "xautoclaim",
        run: Run::Task(|cx, args| Box::pin(streams::named(cx, args))),
        arity: -6,
        flags: flags("write fast"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RW delete")],
        since: "6.2.0",
        summary: "Changes (or acquires) ownership of messages in a consumer group, as if the messages were delivered to the specified consumer",
        complexity: "O(1) if COUNT is small.",
        arguments: "key group consumer min-idle-time start [COUNT count:integer] [JUSTID]",
        ..ROW
    },
    Command {
        name: "xgroup",
        group: Group::Stream,
        since: "5.0.0",
        summary: "A container for consumer groups commands",
        ..CONTAINER
    },
    Command {
        name: "xgroup|create",
        run: Run::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: -5,
        flags: flags("write denyoom"),
        keys: &[keys(2, 0, 1, "RW insert")],
        since: "5.0.0",
        summary: "Create a consumer group",
        arguments: "key group id [MKSTREAM] [ENTRIESREAD entries-read:integer]",
        ..ROW
    },
    Command {
        name: "xgroup|setid",
        run: Run::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: -5,
        flags: flags("write"),
        keys: &[keys(2, 0, 1, "RW update")],
        since: "5.0.0",
        summary: "Set a consumer group to an arbitrary last delivered ID value",
        arguments: "key group id [ENTRIESREAD entries-read:integer]",
        ..ROW
    },
    Command {
        name: "xgroup|destroy",
        run: Run::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: 4,
        flags: flags("write"),
        keys: &[keys(2, 0, 1, "RW delete")],
        since: "5.0.0",
        summary: "Destroy a consumer group",
        complexity: "O(N) where N is the number of entries in the group's pending entries list (PEL).",
        arguments: "key group",
        ..ROW
    },
    Command {
        name: "xgroup|createconsumer",
        run: Run::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: 5,
        flags: flags("write denyoom"),
        keys: &[keys(2, 0, 1, "RW insert")],
        since: "6.2.0",
        summary: "Create a consumer in a consumer group",
        arguments: "key group consumer",
        ..ROW
    },
    Command {
        name: "xgroup|delconsumer",
        run: Run::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: 5,
        flags: flags("write"),
        keys: &[keys(2, 0, 1, "RW delete")],
        since: "5.0.0",
        summary: "Delete a consumer from a consumer group",
        arguments: "key group consumer",
        ..ROW
    },
    Command {
        name: "xgroup|help",
        categories: categories("stream"),
        group: Group::Stream,
        since: "5.0.0",
        ..HELP
    },
    Command {
        name: "xinfo",
        group: Group::Stream,
        since: "5.0.0",
        summary: "A container for stream introspection commands",
        ..CONTAINER
    },
    Command {
        name: "xinfo|stream",
        run: Run::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: -3,
        flags: flags("readonly"),
        keys: &[keys(2, 0, 1, "RO access")],
        since: "5.0.0",
        summary: "Get information about a stream",
        arguments: "key [FULL full:([COUNT count:integer])]",
        ..ROW
    },
    Command {
        name: "xinfo|groups",
        run: Run::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: 3,
        flags: flags("readonly"),
        keys: &[keys(2, 0, 1, "RO access")],
        since: "5.0.0",
        summary: "List the consumer groups of a stream",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "xinfo|consumers",
        run: Run::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: 4,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(2, 0, 1, "RO access")],
        since: "5.0.0",
        summary: "List the consumers in a consumer group",
        arguments: "key group",
        ..ROW
    },
    Command {
        name: "xinfo|help",
        categories: categories("stream"),
        group: Group::Stream,
        since: "5.0.0",
        ..HELP
    },
];
