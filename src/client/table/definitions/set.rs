//! Commands on sets.

use crate::client::batch;
use crate::client::collection_read;
use crate::client::commands::collections;
use crate::client::table::{self, Command, Group, Handler, categories, counted_keys, flags, keys};

/// Default values for the entries in this file.
const DEFAULTS: Command = Command { group: Group::Set, categories: categories("set"), ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "sadd",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW insert")],
        since: "1.0.0",
        summary: "Put values into a set, and report how many are new",
        complexity: "O(M log N) for M members given and a set of N members",
        arguments: "key member...",
        ..DEFAULTS
    },
    Command {
        name: "srem",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW delete")],
        since: "1.0.0",
        summary: "Take values out of a set, and report how many were present",
        complexity: "O(M log N) for M members given and a set of N members",
        arguments: "key member...",
        ..DEFAULTS
    },
    Command {
        name: "sismember",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: 3,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO")],
        since: "1.0.0",
        summary: "Reply 1 if the set contains this value, and 0 otherwise",
        complexity: "O(log N) for N members",
        arguments: "key member",
        ..DEFAULTS
    },
    Command {
        name: "smismember",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: -3,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "6.2.0",
        summary: "Like SISMEMBER, for several values at once",
        complexity: "O(M log N) for M members given and a set of N members",
        arguments: "key member...",
        ..DEFAULTS
    },
    Command {
        name: "scard",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO")],
        since: "1.0.0",
        summary: "Report a set's size",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "smembers",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: 2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output_order"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "1.0.0",
        summary: "Read an entire set, in unspecified order",
        complexity: "O(N) for N members",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "spop",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -2,
        flags: flags("write fast"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RW access delete")],
        since: "1.0.0",
        summary: "Pick up to a given number of members of a set (one by default) uniformly at random, and remove them",
        complexity: "O(M log N) for M members removed and a set of N members",
        arguments: "key [count:integer]",
        ..DEFAULTS
    },
    Command {
        name: "srandmember",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: -2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "1.0.0",
        summary: "Pick members of a set uniformly at random, without removing them; a negative count allows repeats",
        complexity: "O(M log N) for M members returned and a set of N members",
        arguments: "key [count:integer]",
        ..DEFAULTS
    },
    Command {
        name: "smove",
        handler: Handler::Task(|cx, args| Box::pin(collections::smove(cx, args))),
        arity: 4,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW access delete"), keys(2, 0, 1, "RW insert")],
        since: "1.0.0",
        summary: "Transfer one member atomically from the source set to the destination set",
        complexity: "O(log N) for N members in the larger set",
        arguments: "source:key destination:key member",
        ..DEFAULTS
    },
    Command {
        name: "sscan",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: -3,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.8.0",
        summary: "Page through a set with a cursor; a member that exists during the whole scan appears exactly once",
        complexity: "O(log N + M) per call, for M members examined and a set of N members",
        arguments: "key cursor:integer [MATCH pattern] [COUNT count:integer]",
        ..DEFAULTS
    },
    Command {
        name: "sinter",
        handler: Handler::Task(|cx, args| Box::pin(collections::run_multi_key(cx, args))),
        arity: -2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output_order"],
        keys: &[keys(1, -1, 1, "RO access")],
        since: "1.0.0",
        summary: "List the members that all of the sets have in common",
        complexity: "O(K * M log N) for K keys, with M members in the smallest set and N in the largest",
        arguments: "key...",
        ..DEFAULTS
    },
    Command {
        name: "sinterstore",
        handler: Handler::Task(|cx, args| Box::pin(collections::run_multi_key(cx, args))),
        arity: -3,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW update"), keys(2, -1, 1, "RO access")],
        since: "1.0.0",
        summary: "Run SINTER, and overwrite the destination key with the result",
        complexity: "O(N log N) for a total of N members across all keys, including the destination",
        arguments: "destination:key key...",
        ..DEFAULTS
    },
    Command {
        name: "sintercard",
        handler: Handler::Task(|cx, args| Box::pin(collections::run_multi_key(cx, args))),
        arity: -3,
        flags: flags("readonly movablekeys"),
        keys: &[counted_keys(1, "RO access")],
        since: "7.0.0",
        summary: "Count the members that all of the sets have in common, and stop counting at LIMIT",
        complexity: "O(K * M log N) for K keys, with M members in the smallest set and N in the largest",
        arguments: "numkeys:integer key... [LIMIT limit:integer]",
        ..DEFAULTS
    },
    Command {
        name: "sunion",
        handler: Handler::Task(|cx, args| Box::pin(collections::run_multi_key(cx, args))),
        arity: -2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output_order"],
        keys: &[keys(1, -1, 1, "RO access")],
        since: "1.0.0",
        summary: "List the members that occur in at least one of the sets",
        complexity: "O(N log N) for a total of N members across all keys",
        arguments: "key...",
        ..DEFAULTS
    },
    Command {
        name: "sunionstore",
        handler: Handler::Task(|cx, args| Box::pin(collections::run_multi_key(cx, args))),
        arity: -3,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "OW update"), keys(2, -1, 1, "RO access")],
        since: "1.0.0",
        summary: "Run SUNION, and overwrite the destination key with the result",
        complexity: "O(N log N) for a total of N members across all keys, including the destination",
        arguments: "destination:key key...",
        ..DEFAULTS
    },
    Command {
        name: "sdiff",
        handler: Handler::Task(|cx, args| Box::pin(collections::run_multi_key(cx, args))),
        arity: -2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output_order"],
        keys: &[keys(1, -1, 1, "RO access")],
        since: "1.0.0",
        summary: "List the members of the first set that occur in none of the others",
        complexity: "O(N log N) for a total of N members across all keys",
        arguments: "key...",
        ..DEFAULTS
    },
    Command {
        name: "sdiffstore",
        handler: Handler::Task(|cx, args| Box::pin(collections::run_multi_key(cx, args))),
        arity: -3,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "OW update"), keys(2, -1, 1, "RO access")],
        since: "1.0.0",
        summary: "Run SDIFF, and overwrite the destination key with the result",
        complexity: "O(N log N) for a total of N members across all keys, including the destination",
        arguments: "destination:key key...",
        ..DEFAULTS
    },
];
