//! Commands on lists.

use crate::client::batch;
use crate::client::collection_read;
use crate::client::commands::{blocking, collections};
use crate::client::table::{
    self, Command, Deprecation, EventSpec, Group, Handler, Traits, categories, counted_keys, flags, keys,
};

/// Default values for the entries in this file.
const DEFAULTS: Command = Command { group: Group::List, categories: categories("list"), ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "lpush",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW insert")],
        traits: Traits::SIGNALS,
        events: Some(EventSpec::new('l', |log| log.updated("lpush"))),
        since: "1.0.0",
        summary: "Insert values at the head of a list, and report its new length",
        complexity: "O(M log N) for M elements given and a list of N elements",
        arguments: "key element...",
        ..DEFAULTS
    },
    Command {
        name: "rpush",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW insert")],
        traits: Traits::SIGNALS,
        events: Some(EventSpec::new('l', |log| log.updated("rpush"))),
        since: "1.0.0",
        summary: "Insert values at the tail of a list, and report its new length",
        complexity: "O(M log N) for M elements given and a list of N elements",
        arguments: "key element...",
        ..DEFAULTS
    },
    Command {
        name: "lpushx",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW insert")],
        traits: Traits::SIGNALS,
        events: Some(EventSpec::new('l', |log| log.updated("lpush"))),
        since: "2.2.0",
        summary: "Like LPUSH, but never create the key",
        complexity: "O(M log N) for M elements given and a list of N elements",
        arguments: "key element...",
        ..DEFAULTS
    },
    Command {
        name: "rpushx",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW insert")],
        traits: Traits::SIGNALS,
        events: Some(EventSpec::new('l', |log| log.updated("rpush"))),
        since: "2.2.0",
        summary: "Like RPUSH, but never create the key",
        complexity: "O(M log N) for M elements given and a list of N elements",
        arguments: "key element...",
        ..DEFAULTS
    },
    Command {
        name: "lpop",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -2,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW access delete")],
        events: Some(EventSpec::new('l', |log| log.updated("lpop"))),
        since: "1.0.0",
        summary: "Take one value, or up to a given number of values, off the head of a list",
        complexity: "O(M log N) for M elements removed and a list of N elements",
        arguments: "key [count:integer]",
        ..DEFAULTS
    },
    Command {
        name: "rpop",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -2,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW access delete")],
        events: Some(EventSpec::new('l', |log| log.updated("rpop"))),
        since: "1.0.0",
        summary: "Take one value, or up to a given number of values, off the tail of a list",
        complexity: "O(M log N) for M elements removed and a list of N elements",
        arguments: "key [count:integer]",
        ..DEFAULTS
    },
    Command {
        name: "llen",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO")],
        since: "1.0.0",
        summary: "Report a list's element count",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "lindex",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: 3,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "1.0.0",
        summary: "Read the value at one position; negative positions count from the tail",
        complexity: "O(log N) for N elements",
        arguments: "key index:integer",
        ..DEFAULTS
    },
    Command {
        name: "lrange",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: 4,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "1.0.0",
        summary: "Read the values between two positions, inclusive; negative positions count from the tail",
        complexity: "O(log N + M) for M elements returned and a list of N elements",
        arguments: "key start:integer stop:integer",
        ..DEFAULTS
    },
    Command {
        name: "lset",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: 4,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW update")],
        events: Some(EventSpec::new('l', |log| log.touched("lset"))),
        since: "1.0.0",
        summary: "Overwrite the value at an existing position of a list",
        complexity: "O(log N) for N elements",
        arguments: "key index:integer element",
        ..DEFAULTS
    },
    Command {
        name: "linsert",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: 5,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW insert")],
        traits: Traits::SIGNALS,
        events: Some(EventSpec::new('l', |log| log.updated("linsert"))),
        since: "2.2.0",
        summary: "Search a list for a pivot value, and add a new value next to the pivot's first occurrence",
        complexity: "O(N) for N elements",
        arguments: "key where:<BEFORE|AFTER> pivot element",
        ..DEFAULTS
    },
    Command {
        name: "lrem",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: 4,
        flags: flags("write"),
        keys: &[keys(1, 0, 1, "RW delete")],
        events: Some(EventSpec::new('l', |log| log.updated("lrem"))),
        since: "1.0.0",
        summary: "Delete all occurrences of a value, or up to a given number of them, starting at the head or the tail",
        complexity: "O(N + M log N) for M elements removed and a list of N elements",
        arguments: "key count:integer element",
        ..DEFAULTS
    },
    Command {
        name: "ltrim",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: 4,
        flags: flags("write"),
        keys: &[keys(1, 0, 1, "RW delete")],
        events: Some(EventSpec::new('l', |log| log.touched("ltrim"))),
        since: "1.0.0",
        summary: "Keep only the values between two positions of a list, and discard the rest",
        complexity: "O(M log N) for M elements removed and a list of N elements",
        arguments: "key start:integer stop:integer",
        ..DEFAULTS
    },
    Command {
        name: "lpos",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: -3,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "6.0.6",
        summary: "Search a list for a value, and report where it occurs",
        complexity: "O(N) for N elements; with MAXLEN, at most that many elements are examined",
        arguments: "key element [RANK rank:integer] [COUNT num-matches:integer] [MAXLEN len:integer]",
        ..DEFAULTS
    },
    Command {
        name: "lmove",
        handler: Handler::Task(|cx, args| Box::pin(collections::lmove(cx, args))),
        arity: 5,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW access delete"), keys(2, 0, 1, "RW insert")],
        events: Some(EventSpec::new('l', |log| {
            log.element_moved(log.arg_is(3, "LEFT"), log.arg_is(4, "LEFT"));
        })),
        since: "6.2.0",
        summary: "Transfer one value atomically from either end of the source list to either end of the destination",
        complexity: "O(log N) for N elements in the longer list",
        arguments: "source:key destination:key wherefrom:<LEFT|RIGHT> whereto:<LEFT|RIGHT>",
        ..DEFAULTS
    },
    Command {
        name: "rpoplpush",
        handler: Handler::Task(|cx, args| Box::pin(collections::rpoplpush(cx, args))),
        arity: 3,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW access delete"), keys(2, 0, 1, "RW insert")],
        events: Some(EventSpec::new('l', |log| log.element_moved(false, true))),
        since: "1.2.0",
        summary: "Transfer one value atomically from the source's tail to the destination's head",
        complexity: "O(log N) for N elements in the longer list",
        deprecated: Some(Deprecation { since: "6.2.0", replaced_by: "`LMOVE ... RIGHT LEFT`" }),
        arguments: "source:key destination:key",
        ..DEFAULTS
    },
    Command {
        name: "lmpop",
        handler: Handler::Task(|cx, args| Box::pin(collections::mpop(cx, args))),
        arity: -4,
        flags: flags("write movablekeys"),
        keys: &[counted_keys(1, "RW access delete")],
        events: Some(EventSpec::new('l', |log| {
            log.updated(if log.follows_keys(2, "LEFT") { "lpop" } else { "rpop" });
        })),
        since: "7.0.0",
        summary: "Find the first non-empty list among the keys, and take up to COUNT values off one of its ends",
        complexity: "O(K + M log N) for K keys, M elements removed and a list of N elements",
        arguments: "numkeys:integer key... where:<LEFT|RIGHT> [COUNT count:integer]",
        ..DEFAULTS
    },
    Command {
        name: "blpop",
        handler: Handler::Task(|cx, args| Box::pin(blocking::pop(cx, args))),
        arity: -3,
        flags: flags("write noscript blocking"),
        keys: &[keys(1, -2, 1, "RW access delete")],
        traits: Traits::BARRIER.union(Traits::LATENCY_EXEMPT),
        events: Some(EventSpec::new('l', |log| log.updated("lpop"))),
        since: "2.0.0",
        summary: "Like LPOP on the first non-empty list; if all are empty, wait until a client of any node pushes a value",
        complexity: "O(K + log N) for K keys and a list of N elements",
        arguments: "key... timeout:double",
        ..DEFAULTS
    },
    Command {
        name: "brpop",
        handler: Handler::Task(|cx, args| Box::pin(blocking::pop(cx, args))),
        arity: -3,
        flags: flags("write noscript blocking"),
        keys: &[keys(1, -2, 1, "RW access delete")],
        traits: Traits::BARRIER.union(Traits::LATENCY_EXEMPT),
        events: Some(EventSpec::new('l', |log| log.updated("rpop"))),
        since: "2.0.0",
        summary: "Like RPOP on the first non-empty list; if all are empty, wait until a client of any node pushes a value",
        complexity: "O(K + log N) for K keys and a list of N elements",
        arguments: "key... timeout:double",
        ..DEFAULTS
    },
    Command {
        name: "blmove",
        handler: Handler::Task(|cx, args| Box::pin(blocking::lmove(cx, args))),
        arity: 6,
        flags: flags("write denyoom noscript blocking"),
        keys: &[keys(1, 0, 1, "RW access delete"), keys(2, 0, 1, "RW insert")],
        traits: Traits::LATENCY_EXEMPT.union(Traits::MULTI_STEP),
        events: Some(EventSpec::new('l', |log| {
            log.element_moved(log.arg_is(3, "LEFT"), log.arg_is(4, "LEFT"));
        })),
        since: "6.2.0",
        summary: "Like LMOVE, but wait up to a timeout while the source is empty",
        complexity: "O(log N) for N elements in the longer list",
        arguments: "source:key destination:key wherefrom:<LEFT|RIGHT> whereto:<LEFT|RIGHT> timeout:double",
        ..DEFAULTS
    },
    Command {
        name: "brpoplpush",
        handler: Handler::Task(|cx, args| Box::pin(blocking::lmove(cx, args))),
        arity: 4,
        flags: flags("write denyoom noscript blocking"),
        keys: &[keys(1, 0, 1, "RW access delete"), keys(2, 0, 1, "RW insert")],
        traits: Traits::LATENCY_EXEMPT.union(Traits::MULTI_STEP),
        events: Some(EventSpec::new('l', |log| log.element_moved(false, true))),
        since: "2.2.0",
        summary: "Like RPOPLPUSH, but wait up to a timeout while the source is empty",
        complexity: "O(log N) for N elements in the longer list",
        deprecated: Some(Deprecation { since: "6.2.0", replaced_by: "`BLMOVE ... RIGHT LEFT`" }),
        arguments: "source:key destination:key timeout:double",
        ..DEFAULTS
    },
    Command {
        name: "blmpop",
        handler: Handler::Task(|cx, args| Box::pin(blocking::pop_many(cx, args))),
        arity: -5,
        flags: flags("write blocking movablekeys"),
        keys: &[counted_keys(2, "RW access delete")],
        traits: Traits::BARRIER.union(Traits::LATENCY_EXEMPT),
        events: Some(EventSpec::new('l', |log| {
            log.updated(if log.follows_keys(3, "LEFT") { "lpop" } else { "rpop" });
        })),
        since: "7.0.0",
        summary: "Like LMPOP, but wait up to a timeout while all of the lists are empty",
        complexity: "O(K + M log N) for K keys, M elements removed and a list of N elements",
        arguments: "timeout:double numkeys:integer key... where:<LEFT|RIGHT> [COUNT count:integer]",
        ..DEFAULTS
    },
];
