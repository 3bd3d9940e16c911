//! Commands that set, show and cancel the expiry of keys.

use crate::client::commands::expiry;
use crate::client::commands::expiry::ExpiryFormat;
use crate::client::commands::options::TimeFormat;
use crate::client::table::{self, Command, EventSpec, Handler, categories, flags, keys};

/// Default values for the entries in this file.
const DEFAULTS: Command = Command { categories: categories("keyspace"), ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "expire",
        handler: Handler::Task(|cx, args| Box::pin(expiry::expire(cx, args, TimeFormat::SECONDS, "expire"))),
        arity: -3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        events: Some(EventSpec::new('g', |log| log.expiry_changed())),
        since: "1.0.0",
        summary: "Schedule a key for deletion a number of seconds from now",
        arguments: "key seconds:integer [condition:<NX|XX|GT|LT>]",
        ..DEFAULTS
    },
    Command {
        name: "pexpire",
        handler: Handler::Task(|cx, args| Box::pin(expiry::expire(cx, args, TimeFormat::MILLIS, "pexpire"))),
        arity: -3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        events: Some(EventSpec::new('g', |log| log.expiry_changed())),
        since: "2.6.0",
        summary: "Schedule a key for deletion a number of milliseconds from now",
        arguments: "key milliseconds:integer [condition:<NX|XX|GT|LT>]",
        ..DEFAULTS
    },
    Command {
        name: "expireat",
        handler: Handler::Task(|cx, args| {
            Box::pin(expiry::expire(cx, args, TimeFormat::AT_SECONDS, "expireat"))
        }),
        arity: -3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        events: Some(EventSpec::new('g', |log| log.expiry_changed())),
        since: "1.2.0",
        summary: "Schedule a key for deletion at an absolute time, in seconds since 1970",
        arguments: "key unix-time-seconds:unix-time [condition:<NX|XX|GT|LT>]",
        ..DEFAULTS
    },
    Command {
        name: "pexpireat",
        handler: Handler::Task(|cx, args| {
            Box::pin(expiry::expire(cx, args, TimeFormat::AT_MILLIS, "pexpireat"))
        }),
        arity: -3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        events: Some(EventSpec::new('g', |log| log.expiry_changed())),
        since: "2.6.0",
        summary: "Schedule a key for deletion at an absolute time, in milliseconds since 1970",
        arguments: "key unix-time-milliseconds:unix-time [condition:<NX|XX|GT|LT>]",
        ..DEFAULTS
    },
    Command {
        name: "expiretime",
        handler: Handler::Task(|cx, args| Box::pin(expiry::ttl(cx, args, ExpiryFormat::UnixTimeSeconds))),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "7.0.0",
        summary: "Show when a key will be deleted, in seconds since 1970; the reply is -1 if the key has no expiry, and -2 if it does not exist",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "pexpiretime",
        handler: Handler::Task(|cx, args| Box::pin(expiry::ttl(cx, args, ExpiryFormat::UnixTimeMillis))),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "7.0.0",
        summary: "Show when a key will be deleted, in milliseconds since 1970; the reply is -1 if the key has no expiry, and -2 if it does not exist",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "ttl",
        handler: Handler::Task(|cx, args| Box::pin(expiry::ttl(cx, args, ExpiryFormat::RemainingSeconds))),
        arity: 2,
        flags: flags("readonly fast"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "1.0.0",
        summary: "Show how many seconds remain until a key expires; the reply is -1 if the key has no expiry, and -2 if it does not exist",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "pttl",
        handler: Handler::Task(|cx, args| Box::pin(expiry::ttl(cx, args, ExpiryFormat::RemainingMillis))),
        arity: 2,
        flags: flags("readonly fast"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.6.0",
        summary: "Show how many milliseconds remain until a key expires; the reply is -1 if the key has no expiry, and -2 if it does not exist",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "persist",
        handler: Handler::Task(|cx, args| Box::pin(expiry::persist(cx, args))),
        arity: 2,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        events: Some(EventSpec::new('g', |log| log.expiry_changed())),
        since: "2.2.0",
        summary: "Cancel a key's scheduled deletion",
        arguments: "key",
        ..DEFAULTS
    },
];
