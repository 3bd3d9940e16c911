//! Strings.

use crate::client::commands::options::TimeUnit;
use crate::client::commands::{lcs, multi, strings};
use crate::client::hot;
use crate::client::table::{self, Command, Deprecation, Group, Run, categories, flags, keys};

/// What rows leave out.
const ROW: Command = Command { group: Group::String, categories: categories("string"), ..table::ROW };

pub(super) const ROWS: &[Command] = &[
    Command {
        name: "get",
        run: Run::Task(|cx, args| Box::pin(strings::get(cx, args))),
        hot: Some(hot::get),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "1.0.0",
        summary: "Read a string at the connection's consistency level; the reply is nil if the key is missing",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "set",
        run: Run::Task(|cx, args| Box::pin(strings::set(cx, args))),
        hot: Some(hot::set),
        arity: -3,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW access update variable_flags")],
        since: "1.0.0",
        summary: "Write a string, replacing whatever the key holds; options add a condition or an expiry",
        arguments: "key value [condition:<NX|XX>] [GET] [expiration:<EX seconds:integer|PX milliseconds:integer|EXAT unix-time-seconds:unix-time|PXAT unix-time-milliseconds:unix-time|KEEPTTL>]",
        ..ROW
    },
    Command {
        name: "setnx",
        run: Run::Task(|cx, args| Box::pin(strings::setnx(cx, args))),
        arity: 3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "OW insert")],
        since: "1.0.0",
        summary: "Create a string, but never overwrite an existing key; reply 1 if it was written",
        deprecated: Some(Deprecation { since: "2.6.12", replaced_by: "`SET ... NX`" }),
        arguments: "key value",
        ..ROW
    },
    Command {
        name: "setex",
        run: Run::Task(|cx, args| Box::pin(strings::setex(cx, args, TimeUnit::SECONDS, "setex"))),
        arity: 4,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "OW update")],
        since: "2.0.0",
        summary: "Write a string that expires after a number of seconds",
        deprecated: Some(Deprecation { since: "2.6.12", replaced_by: "`SET ... EX`" }),
        arguments: "key seconds:integer value",
        ..ROW
    },
    Command {
        name: "psetex",
        run: Run::Task(|cx, args| Box::pin(strings::setex(cx, args, TimeUnit::MILLIS, "psetex"))),
        arity: 4,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "OW update")],
        since: "2.6.0",
        summary: "Write a string that expires after a number of milliseconds",
        deprecated: Some(Deprecation { since: "2.6.12", replaced_by: "`SET ... PX`" }),
        arguments: "key milliseconds:integer value",
        ..ROW
    },
    Command {
        name: "getset",
        run: Run::Task(|cx, args| Box::pin(strings::getset(cx, args))),
        arity: 3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "1.0.0",
        summary: "Swap in a new string atomically, and reply with the one that it replaced",
        deprecated: Some(Deprecation { since: "6.2.0", replaced_by: "`SET ... GET`" }),
        arguments: "key value",
        ..ROW
    },
    Command {
        name: "getdel",
        run: Run::Task(|cx, args| Box::pin(strings::getdel(cx, args))),
        arity: 2,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW access delete")],
        since: "6.2.0",
        summary: "Consume a string: read it and remove it in one atomic step",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "getex",
        run: Run::Task(|cx, args| Box::pin(strings::getex(cx, args))),
        arity: -2,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "6.2.0",
        summary: "Read a string, and in the same step change or cancel its expiry",
        arguments: "key [expiration:<EX seconds:integer|PX milliseconds:integer|EXAT unix-time-seconds:unix-time|PXAT unix-time-milliseconds:unix-time|PERSIST>]",
        ..ROW
    },
    Command {
        name: "mget",
        run: Run::Task(|cx, args| Box::pin(multi::mget(cx, args))),
        arity: -2,
        flags: flags("readonly fast"),
        tips: &["request_policy:multi_shard"],
        keys: &[keys(1, -1, 1, "RO access")],
        since: "1.0.0",
        summary: "Read several strings, each separately rather than from one snapshot",
        complexity: "O(K) for K keys",
        arguments: "key...",
        ..ROW
    },
    Command {
        name: "mset",
        run: Run::Task(|cx, args| Box::pin(multi::mset(cx, args))),
        arity: -3,
        flags: flags("write denyoom"),
        tips: &["request_policy:multi_shard", "response_policy:all_succeeded"],
        keys: &[keys(1, -1, 2, "OW update")],
        since: "1.0.1",
        summary: "Write several strings in one transaction, whichever nodes store them",
        complexity: "O(K^2) for K keys, which are written in one transaction",
        arguments: "data:(key value)...",
        ..ROW
    },
    Command {
        name: "msetnx",
        run: Run::Task(|cx, args| Box::pin(multi::msetnx(cx, args))),
        arity: -3,
        flags: flags("write denyoom"),
        keys: &[keys(1, -1, 2, "OW insert")],
        since: "1.0.1",
        summary: "Like MSET, but write nothing if any of the names is taken",
        complexity: "O(K^2) for K keys, which are written in one transaction",
        arguments: "data:(key value)...",
        ..ROW
    },
    Command {
        name: "append",
        run: Run::Task(|cx, args| Box::pin(strings::append(cx, args))),
        arity: 3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW insert")],
        since: "2.0.0",
        summary: "Extend a string at its end, and report its new length",
        complexity: "O(B) for a string of B bytes; above 64 KiB, each update after the first rewrites only the 4 KiB chunks it touches",
        arguments: "key value",
        ..ROW
    },
    Command {
        name: "strlen",
        run: Run::Task(|cx, args| Box::pin(strings::strlen(cx, args))),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO")],
        since: "2.2.0",
        summary: "Report how many bytes a string has",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "setrange",
        run: Run::Task(|cx, args| Box::pin(strings::setrange(cx, args))),
        arity: 4,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW update")],
        since: "2.2.0",
        summary: "Write bytes into a string from an offset on, padding it with zeros as needed",
        complexity: "O(B) for a string of B bytes; above 64 KiB, each update after the first rewrites only the 4 KiB chunks it touches",
        arguments: "key offset:integer value",
        ..ROW
    },
    Command {
        name: "getrange",
        run: Run::Task(|cx, args| Box::pin(strings::getrange(cx, args))),
        arity: 4,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.4.0",
        summary: "Read the bytes between two offsets, inclusive; negative offsets count from the end",
        complexity: "O(B) for B bytes returned",
        arguments: "key start:integer end:integer",
        ..ROW
    },
    Command {
        name: "substr",
        run: Run::Task(|cx, args| Box::pin(strings::getrange(cx, args))),
        arity: 4,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "1.0.0",
        summary: "Same as GETRANGE",
        complexity: "O(B) for B bytes returned",
        deprecated: Some(Deprecation { since: "2.0.0", replaced_by: "`GETRANGE`" }),
        arguments: "key start:integer end:integer",
        ..ROW
    },
    Command {
        name: "lcs",
        run: Run::Task(|cx, args| Box::pin(lcs::lcs(cx, args))),
        arity: -3,
        flags: flags("readonly"),
        keys: &[keys(1, 1, 1, "RO access")],
        since: "7.0.0",
        summary: "Compare two strings, and report the longest subsequence that they share, its length or its positions",
        complexity: "O(A * B) for strings of A and B bytes",
        arguments: "key1:key key2:key [LEN] [IDX] [MINMATCHLEN len:integer] [WITHMATCHLEN]",
        ..ROW
    },
    Command {
        name: "incr",
        run: Run::Task(|cx, args| Box::pin(strings::add(cx, args, 1))),
        hot: Some(hot::incr),
        arity: 2,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "1.0.0",
        summary: "Add 1 to a counter; increments on both sides of a network partition all count",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "incrby",
        run: Run::Task(|cx, args| Box::pin(strings::incrby(cx, args))),
        hot: Some(hot::incrby),
        arity: 3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "1.0.0",
        summary: "Add a signed integer to a counter; increments on both sides of a network partition all count",
        arguments: "key increment:integer",
        ..ROW
    },
    Command {
        name: "decr",
        run: Run::Task(|cx, args| Box::pin(strings::add(cx, args, -1))),
        hot: Some(hot::decr),
        arity: 2,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "1.0.0",
        summary: "Subtract 1 from a counter; decrements on both sides of a network partition all count",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "decrby",
        run: Run::Task(|cx, args| Box::pin(strings::decrby(cx, args))),
        hot: Some(hot::decrby),
        arity: 3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "1.0.0",
        summary: "Subtract a signed integer from a counter; decrements on both sides of a network partition all count",
        arguments: "key decrement:integer",
        ..ROW
    },
    Command {
        name: "incrbyfloat",
        run: Run::Task(|cx, args| Box::pin(strings::incrbyfloat(cx, args))),
        arity: 3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "2.6.0",
        summary: "Add a decimal number to a numeric string, and reply with the sum",
        arguments: "key increment:double",
        ..ROW
    },
];
