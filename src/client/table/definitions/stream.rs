//! Streams.

use crate::client::batch;
use crate::client::collection_read;
use crate::client::commands::{collections, streams};
use crate::client::table::{
    self, CONTAINER, Command, EventSpec, Group, HELP, Handler, Traits, categories, first_half_after, flags,
    keys,
};

/// Default values for the entries in this file.
const DEFAULTS: Command =
    Command { group: Group::Stream, categories: categories("stream"), ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "xadd",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -5,
        flags: flags("write denyoom fast"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RW update")],
        traits: Traits::SIGNALS,
        events: Some(EventSpec::new('t', |log| log.entry_added())),
        since: "5.0.0",
        summary: "Add an entry with a higher ID than all earlier ones, and optionally drop the oldest entries",
        complexity: "O(log N) for N entries, plus O(M log N) for M entries trimmed",
        arguments: "key [NOMKSTREAM] [trim:(strategy:<MAXLEN|MINID> [operator] threshold [LIMIT count:integer])] id field-value:(field value)...",
        ..DEFAULTS
    },
    Command {
        name: "xlen",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO")],
        since: "5.0.0",
        summary: "Report a stream's entry count",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "xrange",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: -4,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "5.0.0",
        summary: "Read the entries between two IDs, oldest first",
        complexity: "O(log N + M) for M entries returned and a stream of N entries",
        arguments: "key start end [COUNT count:integer]",
        ..DEFAULTS
    },
    Command {
        name: "xrevrange",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: -4,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "5.0.0",
        summary: "Read the entries between two IDs, newest first",
        complexity: "O(log N + M) for M entries returned and a stream of N entries",
        arguments: "key end start [COUNT count:integer]",
        ..DEFAULTS
    },
    Command {
        name: "xread",
        handler: Handler::Task(|cx, args| Box::pin(streams::xread(cx, args))),
        arity: -4,
        flags: flags("readonly blocking movablekeys"),
        keys: &[first_half_after("STREAMS", 1, "RO access")],
        traits: Traits::BARRIER,
        since: "5.0.0",
        summary: "Read the entries after a given ID in each stream, optionally waiting for new entries",
        complexity: "O(log N + M) per stream, for M entries returned and a stream of N entries",
        arguments: "[COUNT count:integer] [BLOCK milliseconds:integer] STREAMS streams:(key... id...)",
        ..DEFAULTS
    },
    Command {
        name: "xreadgroup",
        handler: Handler::Task(|cx, args| Box::pin(streams::xreadgroup(cx, args))),
        arity: -7,
        flags: flags("write blocking movablekeys"),
        keys: &[first_half_after("STREAMS", 4, "RO access")],
        traits: Traits::BARRIER,
        events: Some(EventSpec::new('t', |log| log.consumer_used())),
        since: "5.0.0",
        summary: "Deliver new entries to one consumer of a group, or reread the entries that the consumer has not acknowledged",
        complexity: "O(M log N) per stream, for M entries returned and a stream of N entries; rereading adds O(P) for the group's P pending entries",
        arguments: "GROUP group-consumer:(group consumer) [COUNT count:integer] [BLOCK milliseconds:integer] [NOACK] STREAMS streams:(key... id...)",
        ..DEFAULTS
    },
    Command {
        name: "xdel",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW delete")],
        events: Some(EventSpec::new('t', |log| log.updated("xdel"))),
        since: "5.0.0",
        summary: "Drop entries by ID, and report how many of them existed",
        complexity: "O(M log N) for M IDs given and N entries",
        arguments: "key id...",
        ..DEFAULTS
    },
    Command {
        name: "xtrim",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -4,
        flags: flags("write"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RW delete")],
        events: Some(EventSpec::new('t', |log| log.updated("xtrim"))),
        since: "5.0.0",
        summary: "Drop the oldest entries, down to a maximum length or a minimum ID",
        complexity: "O(M log N) for M entries removed and a stream of N entries",
        arguments: "key trim:(strategy:<MAXLEN|MINID> [operator] threshold [LIMIT count:integer])",
        ..DEFAULTS
    },
    Command {
        name: "xsetid",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        events: Some(EventSpec::new('t', |log| log.touched("xsetid"))),
        since: "5.0.0",
        summary: "Overwrite a stream's last ID and its counters, for example after an import",
        complexity: "O(log N) for N entries",
        arguments: "key last-id [ENTRIESADDED entries-added:integer] [MAXDELETEDID max-deleted-id]",
        ..DEFAULTS
    },
    Command {
        name: "xack",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -4,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        since: "5.0.0",
        summary: "Confirm that entries were processed, so that the group no longer tracks them as pending",
        complexity: "O(M log N) for M IDs given and N entries",
        arguments: "key group id...",
        ..DEFAULTS
    },
    Command {
        name: "xpending",
        handler: Handler::Task(|cx, args| Box::pin(streams::run_with_key_argument(cx, args))),
        arity: -3,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "5.0.0",
        summary: "Summarize or list the entries that were delivered to a group's consumers but not yet acknowledged",
        complexity: "O(log N + P) for N entries and P pending entries examined; the summary form examines all pending entries of the group",
        arguments: "key group [filters:([IDLE min-idle-time:integer] start end count:integer [consumer])]",
        ..DEFAULTS
    },
    Command {
        name: "xclaim",
        handler: Handler::Task(|cx, args| Box::pin(streams::run_with_key_argument(cx, args))),
        arity: -6,
        flags: flags("write fast"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RW update")],
        events: Some(EventSpec::new('t', |log| log.consumer_used())),
        since: "5.0.0",
        summary: "Reassign the named pending entries to another consumer if they have been idle for long enough",
        complexity: "O(M log N) for M IDs given and N entries",
        arguments: "key group consumer min-idle-time id... [IDLE ms:integer] [TIME unix-time-milliseconds:unix-time] [RETRYCOUNT count:integer] [FORCE] [JUSTID] [LASTID lastid]",
        ..DEFAULTS
    },
    Command {
        name: "xautoclaim",
        handler: Handler::Task(|cx, args| Box::pin(streams::run_with_key_argument(cx, args))),
        arity: -6,
        flags: flags("write fast"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RW delete")],
        events: Some(EventSpec::new('t', |log| log.consumer_used())),
        since: "6.2.0",
        summary: "Scan a group's pending entries with a cursor, and reassign the idle ones to another consumer",
        complexity: "O(M log N) for N entries, where M is the value of COUNT",
        arguments: "key group consumer min-idle-time start [COUNT count:integer] [JUSTID]",
        ..DEFAULTS
    },
    Command {
        name: "xgroup",
        group: Group::Stream,
        since: "5.0.0",
        summary: "Manage a stream's consumer groups and their consumers",
        ..CONTAINER
    },
    Command {
        name: "xgroup|create",
        handler: Handler::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: -5,
        flags: flags("write denyoom"),
        keys: &[keys(2, 0, 1, "RW insert")],
        events: Some(EventSpec::new('t', |log| log.updated("xgroup-create"))),
        since: "5.0.0",
        summary: "Register a consumer group, whose consumers will receive the entries after a given ID",
        complexity: "O(log N) for N entries",
        arguments: "key group id [MKSTREAM] [ENTRIESREAD entries-read:integer]",
        ..DEFAULTS
    },
    Command {
        name: "xgroup|setid",
        handler: Handler::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: -5,
        flags: flags("write"),
        keys: &[keys(2, 0, 1, "RW update")],
        events: Some(EventSpec::new('t', |log| log.touched("xgroup-setid"))),
        since: "5.0.0",
        summary: "Rewind or advance the position in the stream from which a group's consumers receive entries",
        complexity: "O(log N) for N entries",
        arguments: "key group id [ENTRIESREAD entries-read:integer]",
        ..DEFAULTS
    },
    Command {
        name: "xgroup|destroy",
        handler: Handler::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: 4,
        flags: flags("write"),
        keys: &[keys(2, 0, 1, "RW delete")],
        events: Some(EventSpec::new('t', |log| log.updated("xgroup-destroy"))),
        since: "5.0.0",
        summary: "Drop a group together with its consumers and pending entries",
        complexity: "O(P log N) for N entries, where P is the number of the group's pending entries plus the number of its consumers",
        arguments: "key group",
        ..DEFAULTS
    },
    Command {
        name: "xgroup|createconsumer",
        handler: Handler::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: 5,
        flags: flags("write denyoom"),
        keys: &[keys(2, 0, 1, "RW insert")],
        events: Some(EventSpec::new('t', |log| log.updated("xgroup-createconsumer"))),
        since: "6.2.0",
        summary: "Register a consumer in a group before the consumer's first read",
        complexity: "O(log N) for N entries",
        arguments: "key group consumer",
        ..DEFAULTS
    },
    Command {
        name: "xgroup|delconsumer",
        handler: Handler::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: 5,
        flags: flags("write"),
        keys: &[keys(2, 0, 1, "RW delete")],
        events: Some(EventSpec::new('t', |log| log.updated("xgroup-delconsumer"))),
        since: "5.0.0",
        summary: "Drop a consumer from a group, and report how many pending entries were dropped with the consumer",
        complexity: "O(P + M log N) for N entries and P pending entries of the group, of which M belong to the consumer",
        arguments: "key group consumer",
        ..DEFAULTS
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
        summary: "Inspect a stream, its groups and their consumers",
        ..CONTAINER
    },
    Command {
        name: "xinfo|stream",
        handler: Handler::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: -3,
        flags: flags("readonly"),
        keys: &[keys(2, 0, 1, "RO access")],
        since: "5.0.0",
        summary: "Show a stream's length, last generated ID, and first and last entries; FULL adds entries, groups and consumers",
        complexity: "O(G log N) for G groups and N entries; FULL adds O(P + M) for P pending entries and M entries returned",
        arguments: "key [FULL full:([COUNT count:integer])]",
        ..DEFAULTS
    },
    Command {
        name: "xinfo|groups",
        handler: Handler::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: 3,
        flags: flags("readonly"),
        keys: &[keys(2, 0, 1, "RO access")],
        since: "5.0.0",
        summary: "Show each group's position, lag, and numbers of consumers and pending entries",
        complexity: "O(G log N + P) for G groups, N entries and P pending entries",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "xinfo|consumers",
        handler: Handler::Task(|cx, args| Box::pin(streams::subcommand(cx, args))),
        arity: 4,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(2, 0, 1, "RO access")],
        since: "5.0.0",
        summary: "For each consumer in a group, show its number of pending entries and its idle time",
        complexity: "O(log N + P) for N entries, where P is the number of the group's pending entries plus the number of its consumers",
        arguments: "key group",
        ..DEFAULTS
    },
    Command {
        name: "xinfo|help",
        categories: categories("stream"),
        group: Group::Stream,
        since: "5.0.0",
        ..HELP
    },
];
