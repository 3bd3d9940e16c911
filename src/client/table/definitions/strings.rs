//! Strings.

use crate::client::commands::options::TimeFormat;
use crate::client::commands::{lcs, multi_key, strings};
use crate::client::fast_path;
use crate::client::table::{self, Command, Deprecation, Group, Handler, Traits, categories, flags, keys};

/// Default values for the entries in this file.
const DEFAULTS: Command =
    Command { group: Group::String, categories: categories("string"), ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "get",
        handler: Handler::Task(|cx, args| Box::pin(strings::get(cx, args))),
        fast_path: Some(fast_path::get),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "1.0.0",
        summary: "Read a string at the connection's consistency level; the reply is nil if the key is missing",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "set",
        handler: Handler::Task(|cx, args| Box::pin(strings::set(cx, args))),
        fast_path: Some(fast_path::set),
        arity: -3,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW access update variable_flags")],
        since: "1.0.0",
        summary: "Write a string, replacing whatever the key holds; options add a condition or an expiry",
        arguments: "key value [condition:<NX|XX>] [GET] [expiration:<EX seconds:integer|PX milliseconds:integer|EXAT unix-time-seconds:unix-time|PXAT unix-time-milliseconds:unix-time|KEEPTTL>]",
        ..DEFAULTS
    },
    Command {
        name: "setnx",
        handler: Handler::Task(|cx, args| Box::pin(strings::setnx(cx, args))),
        arity: 3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "OW insert")],
        since: "1.0.0",
        summary: "Create a string, but never overwrite an existing key; reply 1 if the string was written",
        deprecated: Some(Deprecation { since: "2.6.12", replaced_by: "`SET ... NX`" }),
        arguments: "key value",
        ..DEFAULTS
    },
    Command {
        name: "setex",
        handler: Handler::Task(|cx, args| Box::pin(strings::setex(cx, args, TimeFormat::SECONDS, "setex"))),
        arity: 4,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "OW update")],
        since: "2.0.0",
        summary: "Write a string that expires after a number of seconds",
        deprecated: Some(Deprecation { since: "2.6.12", replaced_by: "`SET ... EX`" }),
        arguments: "key seconds:integer value",
        ..DEFAULTS
    },
    Command {
        name: "psetex",
        handler: Handler::Task(|cx, args| Box::pin(strings::setex(cx, args, TimeFormat::MILLIS, "psetex"))),
        arity: 4,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "OW update")],
        since: "2.6.0",
        summary: "Write a string that expires after a number of milliseconds",
        deprecated: Some(Deprecation { since: "2.6.12", replaced_by: "`SET ... PX`" }),
        arguments: "key milliseconds:integer value",
        ..DEFAULTS
    },
    Command {
        name: "getset",
        handler: Handler::Task(|cx, args| Box::pin(strings::getset(cx, args))),
        arity: 3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "1.0.0",
        summary: "Replace a string atomically, and reply with the old value",
        deprecated: Some(Deprecation { since: "6.2.0", replaced_by: "`SET ... GET`" }),
        arguments: "key value",
        ..DEFAULTS
    },
    Command {
        name: "getdel",
        handler: Handler::Task(|cx, args| Box::pin(strings::getdel(cx, args))),
        arity: 2,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW access delete")],
        since: "6.2.0",
        summary: "Read a string and delete its key in one atomic step",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "getex",
        handler: Handler::Task(|cx, args| Box::pin(strings::getex(cx, args))),
        arity: -2,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "6.2.0",
        summary: "Read a string, and in the same step change or cancel its expiry",
        arguments: "key [expiration:<EX seconds:integer|PX milliseconds:integer|EXAT unix-time-seconds:unix-time|PXAT unix-time-milliseconds:unix-time|PERSIST>]",
        ..DEFAULTS
    },
    Command {
        name: "mget",
        handler: Handler::Task(|cx, args| Box::pin(multi_key::mget(cx, args))),
        arity: -2,
        flags: flags("readonly fast"),
        tips: &["request_policy:multi_shard"],
        keys: &[keys(1, -1, 1, "RO access")],
        since: "1.0.0",
        summary: "Read several strings; each is read separately, so the values are not a consistent snapshot",
        complexity: "O(K) for K keys",
        arguments: "key...",
        ..DEFAULTS
    },
    Command {
        name: "mset",
        handler: Handler::Task(|cx, args| Box::pin(multi_key::mset(cx, args))),
        arity: -3,
        flags: flags("write denyoom"),
        tips: &["request_policy:multi_shard", "response_policy:all_succeeded"],
        keys: &[keys(1, -1, 2, "OW update")],
        since: "1.0.1",
        summary: "Write several strings in one transaction, even if they are on different nodes",
        complexity: "O(K^2) for K keys, which are written in one transaction",
        arguments: "data:(key value)...",
        ..DEFAULTS
    },
    Command {
        name: "msetnx",
        handler: Handler::Task(|cx, args| Box::pin(multi_key::msetnx(cx, args))),
        arity: -3,
        flags: flags("write denyoom"),
        keys: &[keys(1, -1, 2, "OW insert")],
        traits: Traits::MULTI_STEP,
        since: "1.0.1",
        summary: "Like MSET, but write nothing if any of the keys already exists",
        complexity: "O(K^2) for K keys, which are written in one transaction",
        arguments: "data:(key value)...",
        ..DEFAULTS
    },
    Command {
        name: "append",
        handler: Handler::Task(|cx, args| Box::pin(strings::append(cx, args))),
        arity: 3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW insert")],
        since: "2.0.0",
        summary: "Extend a string at its end, and report its new length",
        complexity: "O(B) for a string of B bytes; a string longer than 64 KiB is split into 4 KiB chunks on its first update, after which an update rewrites only the affected chunks",
        arguments: "key value",
        ..DEFAULTS
    },
    Command {
        name: "strlen",
        handler: Handler::Task(|cx, args| Box::pin(strings::strlen(cx, args))),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO")],
        since: "2.2.0",
        summary: "Report how many bytes a string has",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "setrange",
        handler: Handler::Task(|cx, args| Box::pin(strings::setrange(cx, args))),
        arity: 4,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW update")],
        since: "2.2.0",
        summary: "Write bytes into a string, starting at an offset, and pad the string with zeros as needed",
        complexity: "O(B) for a string of B bytes; a string longer than 64 KiB is split into 4 KiB chunks on its first update, after which an update rewrites only the affected chunks",
        arguments: "key offset:integer value",
        ..DEFAULTS
    },
    Command {
        name: "getrange",
        handler: Handler::Task(|cx, args| Box::pin(strings::getrange(cx, args))),
        arity: 4,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.4.0",
        summary: "Read the bytes between two offsets, inclusive; negative offsets count from the end",
        complexity: "O(B) for B bytes returned",
        arguments: "key start:integer end:integer",
        ..DEFAULTS
    },
    Command {
        name: "substr",
        handler: Handler::Task(|cx, args| Box::pin(strings::getrange(cx, args))),
        arity: 4,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "1.0.0",
        summary: "Same as GETRANGE",
        complexity: "O(B) for B bytes returned",
        deprecated: Some(Deprecation { since: "2.0.0", replaced_by: "`GETRANGE`" }),
        arguments: "key start:integer end:integer",
        ..DEFAULTS
    },
    Command {
        name: "lcs",
        handler: Handler::Task(|cx, args| Box::pin(lcs::lcs(cx, args))),
        arity: -3,
        flags: flags("readonly"),
        keys: &[keys(1, 1, 1, "RO access")],
        since: "7.0.0",
        summary: "Find the longest subsequence that two strings share, and report its text, its length or its positions",
        complexity: "O(A * B) for strings of A and B bytes",
        arguments: "key1:key key2:key [LEN] [IDX] [MINMATCHLEN len:integer] [WITHMATCHLEN]",
        ..DEFAULTS
    },
    Command {
        name: "incr",
        handler: Handler::Task(|cx, args| Box::pin(strings::add(cx, args, 1))),
        fast_path: Some(fast_path::incr),
        arity: 2,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "1.0.0",
        summary: "Add 1 to a counter; increments made on both sides of a network partition are all kept",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "incrby",
        handler: Handler::Task(|cx, args| Box::pin(strings::incrby(cx, args))),
        fast_path: Some(fast_path::incrby),
        arity: 3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "1.0.0",
        summary: "Add a signed integer to a counter; increments made on both sides of a network partition are all kept",
        arguments: "key increment:integer",
        ..DEFAULTS
    },
    Command {
        name: "decr",
        handler: Handler::Task(|cx, args| Box::pin(strings::add(cx, args, -1))),
        fast_path: Some(fast_path::decr),
        arity: 2,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "1.0.0",
        summary: "Subtract 1 from a counter; decrements made on both sides of a network partition are all kept",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "decrby",
        handler: Handler::Task(|cx, args| Box::pin(strings::decrby(cx, args))),
        fast_path: Some(fast_path::decrby),
        arity: 3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "1.0.0",
        summary: "Subtract a signed integer from a counter; decrements made on both sides of a network partition are all kept",
        arguments: "key decrement:integer",
        ..DEFAULTS
    },
    Command {
        name: "incrbyfloat",
        handler: Handler::Task(|cx, args| Box::pin(strings::incrbyfloat(cx, args))),
        arity: 3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "2.6.0",
        summary: "Add a decimal number to a numeric string, and reply with the sum",
        arguments: "key increment:double",
        ..DEFAULTS
    },
];
