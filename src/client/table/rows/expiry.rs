//! How long keys live.

use crate::client::commands::expiry;
use crate::client::commands::expiry::Report;
use crate::client::commands::options::TimeUnit;
use crate::client::table::{self, Command, Run, categories, flags, keys};

/// What rows leave out.
const ROW: Command = Command { categories: categories("keyspace"), ..table::ROW };

pub(super) const ROWS: &[Command] = &[
    Command {
        name: "expire",
        run: Run::Task(|cx, args| Box::pin(expiry::expire(cx, args, TimeUnit::SECONDS, "expire"))),
        arity: -3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        since: "1.0.0",
        summary: "Schedule a key for deletion a number of seconds from now",
        arguments: "key seconds:integer [condition:<NX|XX|GT|LT>]",
        ..ROW
    },
    Command {
        name: "pexpire",
        run: Run::Task(|cx, args| Box::pin(expiry::expire(cx, args, TimeUnit::MILLIS, "pexpire"))),
        arity: -3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        since: "2.6.0",
        summary: "Schedule a key for deletion a number of milliseconds from now",
        arguments: "key milliseconds:integer [condition:<NX|XX|GT|LT>]",
        ..ROW
    },
    Command {
        name: "expireat",
        run: Run::Task(|cx, args| Box::pin(expiry::expire(cx, args, TimeUnit::AT_SECONDS, "expireat"))),
        arity: -3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        since: "1.2.0",
        summary: "Schedule a key for deletion at an absolute time, in seconds since 1970",
        arguments: "key unix-time-seconds:unix-time [condition:<NX|XX|GT|LT>]",
        ..ROW
    },
    Command {
        name: "pexpireat",
        run: Run::Task(|cx, args| Box::pin(expiry::expire(cx, args, TimeUnit::AT_MILLIS, "pexpireat"))),
        arity: -3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        since: "2.6.0",
        summary: "Schedule a key for deletion at an absolute time, in milliseconds since 1970",
        arguments: "key unix-time-milliseconds:unix-time [condition:<NX|XX|GT|LT>]",
        ..ROW
    },
    Command {
        name: "expiretime",
        run: Run::Task(|cx, args| Box::pin(expiry::ttl(cx, args, Report::AtSeconds))),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "7.0.0",
        summary: "Show when a key will be deleted, in seconds since 1970; -1 means never, -2 no such key",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "pexpiretime",
        run: Run::Task(|cx, args| Box::pin(expiry::ttl(cx, args, Report::AtMillis))),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "7.0.0",
        summary: "Show when a key will be deleted, in milliseconds since 1970; -1 means never, -2 no such key",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "ttl",
        run: Run::Task(|cx, args| Box::pin(expiry::ttl(cx, args, Report::Seconds))),
        arity: 2,
        flags: flags("readonly fast"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "1.0.0",
        summary: "Show how many seconds a key has left; -1 means no expiry, -2 no such key",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "pttl",
        run: Run::Task(|cx, args| Box::pin(expiry::ttl(cx, args, Report::Millis))),
        arity: 2,
        flags: flags("readonly fast"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.6.0",
        summary: "Show how many milliseconds a key has left; -1 means no expiry, -2 no such key",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "persist",
        run: Run::Task(|cx, args| Box::pin(expiry::persist(cx, args))),
        arity: 2,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        since: "2.2.0",
        summary: "Cancel a key's scheduled deletion",
        arguments: "key",
        ..ROW
    },
];
