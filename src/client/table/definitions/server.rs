//! Server administration commands.

use crate::client::commands::{config, flush, info, server};
use crate::client::table::{self, CONTAINER, Command, Group, HELP, Handler, categories, flags};

/// Default values for the entries in this file.
const DEFAULTS: Command = Command { group: Group::Server, ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "info",
        handler: Handler::Task(|cx, args| Box::pin(info::info(cx, args))),
        arity: -1,
        flags: flags("loading stale"),
        categories: categories("dangerous"),
        tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
        since: "1.0.0",
        summary: "Report this node's state and counters by section; the keyspace section covers the whole cluster",
        arguments: "[section...]",
        ..DEFAULTS
    },
    Command {
        name: "config",
        group: Group::Server,
        since: "2.0.0",
        summary: "Read and change this node's settings",
        ..CONTAINER
    },
    Command {
        name: "config|get",
        handler: Handler::Immediate(|cx, args| Ok(config::get(&cx.node.config.load(), args))),
        arity: -3,
        flags: flags("admin noscript loading stale"),
        since: "2.0.0",
        summary: "Show the settings of this node whose names match any of the globs",
        complexity: "O(M * S) for M patterns and S settings",
        arguments: "parameter...",
        ..DEFAULTS
    },
    Command {
        name: "config|set",
        handler: Handler::Task(|cx, args| Box::pin(config::set(cx, args.args()))),
        arity: -4,
        flags: flags("admin noscript loading stale"),
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        since: "2.0.0",
        summary: "Change settings at runtime, on this node or, for cluster-wide settings, on all nodes",
        complexity: "O(M) for M settings given",
        arguments: "setting:(parameter value)...",
        ..DEFAULTS
    },
    Command {
        name: "config|resetstat",
        handler: Handler::Immediate(|cx, _| Ok(config::resetstat(cx))),
        arity: 2,
        flags: flags("admin noscript loading stale"),
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        since: "2.0.0",
        summary: "Reset this node's INFO counters to zero",
        ..DEFAULTS
    },
    Command {
        name: "config|rewrite",
        handler: Handler::Immediate(|cx, _| config::rewrite(&cx.node.config.load())),
        arity: 2,
        flags: flags("admin noscript loading stale"),
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        since: "2.8.0",
        summary: "Save this node's current settings to its config file",
        ..DEFAULTS
    },
    Command { name: "config|help", group: Group::Server, since: "5.0.0", ..HELP },
    Command {
        name: "dbsize",
        handler: Handler::Task(|cx, _| Box::pin(flush::dbsize(cx))),
        arity: 1,
        flags: flags("readonly fast"),
        categories: categories("keyspace"),
        tips: &["request_policy:all_shards", "response_policy:agg_sum"],
        since: "1.0.0",
        summary: "Report how many keys this database has in the whole cluster",
        complexity: "O(N) for N nodes; each node keeps a count of its keys, so no keys are scanned",
        ..DEFAULTS
    },
    Command {
        name: "time",
        handler: Handler::Immediate(|_, _| Ok(server::time())),
        arity: 1,
        flags: flags("loading stale fast"),
        tips: &["nondeterministic_output"],
        since: "2.6.0",
        summary: "Read this node's wall clock, as Unix seconds and microseconds",
        ..DEFAULTS
    },
    Command {
        name: "flushall",
        handler: Handler::Task(|cx, args| Box::pin(flush::flushall(cx, args))),
        arity: -1,
        flags: flags("write"),
        categories: categories("keyspace dangerous"),
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        since: "1.0.0",
        summary: "Empty every database on all nodes by recording a version up to which all rows count as deleted",
        complexity: "O(1), regardless of the number of keys; compaction frees the disk space later",
        arguments: "[flush-type:<ASYNC|SYNC>]",
        ..DEFAULTS
    },
    Command {
        name: "flushdb",
        handler: Handler::Task(|cx, args| Box::pin(flush::flushdb(cx, args))),
        arity: -1,
        flags: flags("write"),
        categories: categories("keyspace dangerous"),
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        since: "1.0.0",
        summary: "Empty the selected database on all nodes by recording a version up to which all of its rows count as deleted",
        complexity: "O(1), regardless of the number of keys; compaction frees the disk space later",
        arguments: "[flush-type:<ASYNC|SYNC>]",
        ..DEFAULTS
    },
    Command {
        name: "debug",
        handler: Handler::Immediate(|_, _| server::debug()),
        arity: -2,
        flags: flags("admin noscript loading stale"),
        since: "1.0.0",
        summary: "Reply with an error, because Gyre supports no DEBUG subcommands",
        arguments: "subcommand [argument...]",
        ..DEFAULTS
    },
];
