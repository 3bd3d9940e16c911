//! Diagnostic commands: `MEMORY`, `MONITOR`, `SLOWLOG` and `LATENCY`.

use crate::client::commands::{latency, object, slowlog};
use crate::client::monitoring::monitor;
use crate::client::table::{self, CONTAINER, Command, Group, HELP, Handler, flags, keys};

/// Default values for the entries in this file.
const DEFAULTS: Command = Command { group: Group::Server, ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "memory",
        group: Group::Server,
        since: "4.0.0",
        summary: "Show the memory usage of keys",
        ..CONTAINER
    },
    Command {
        name: "memory|usage",
        handler: Handler::Task(|cx, args| Box::pin(object::memory_usage(cx, args))),
        arity: -3,
        flags: flags("readonly"),
        keys: &[keys(2, 0, 1, "RO")],
        since: "4.0.0",
        summary: "Report roughly how many bytes a key takes in one replica's row cache; SAMPLES is ignored",
        arguments: "key [SAMPLES count:integer]",
        ..DEFAULTS
    },
    Command { name: "memory|help", group: Group::Server, since: "4.0.0", ..HELP },
    Command {
        name: "monitor",
        handler: Handler::Task(|cx, _| Box::pin(monitor::monitor(cx))),
        arity: 1,
        // In Gyre, the `loading` flag allows a command to run before the cluster has formed. Unlike in Redis,
        // MONITOR does not have that flag, because a node loads the ACL users only once the cluster has
        // formed, and without them it cannot check who may run the command.
        flags: flags("admin noscript stale no_multi"),
        since: "1.0.0",
        summary: "Stream the commands that clients send to any node of the cluster",
        ..DEFAULTS
    },
    Command {
        name: "slowlog",
        group: Group::Server,
        since: "2.2.12",
        summary: "Inspect the commands on this node that exceeded slowlog-log-slower-than",
        ..CONTAINER
    },
    Command {
        name: "slowlog|get",
        handler: Handler::Immediate(|cx, args| slowlog::get(&cx.shared.slowlog, args)),
        arity: -2,
        flags: flags("admin loading stale"),
        tips: &["request_policy:all_nodes", "nondeterministic_output"],
        since: "2.2.12",
        summary: "List this node's most recent slow commands, newest first",
        complexity: "O(M) for M entries returned",
        arguments: "[count:integer]",
        ..DEFAULTS
    },
    Command {
        name: "slowlog|len",
        handler: Handler::Immediate(|cx, _| Ok(slowlog::len(&cx.shared.slowlog))),
        arity: 2,
        flags: flags("admin loading stale"),
        tips: &["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"],
        since: "2.2.12",
        summary: "Report how many commands are in this node's slow log",
        ..DEFAULTS
    },
    Command {
        name: "slowlog|reset",
        handler: Handler::Immediate(|cx, _| Ok(slowlog::reset(&cx.shared.slowlog))),
        arity: 2,
        flags: flags("admin loading stale"),
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        since: "2.2.12",
        summary: "Discard everything in this node's slow log",
        complexity: "O(N) for N entries",
        ..DEFAULTS
    },
    Command { name: "slowlog|help", group: Group::Server, since: "6.2.0", ..HELP },
    Command {
        name: "latency",
        group: Group::Server,
        since: "2.8.13",
        summary: "Inspect this node's latency spikes and per-command histograms",
        ..CONTAINER
    },
    Command {
        name: "latency|latest",
        handler: Handler::Immediate(|cx, _| Ok(latency::latest(&cx.shared.metrics.latency))),
        arity: 2,
        flags: flags("admin noscript loading stale"),
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        since: "2.8.13",
        summary: "Show the most recent and the worst latency spike of each event type",
        ..DEFAULTS
    },
    Command {
        name: "latency|history",
        handler: Handler::Immediate(|cx, args| Ok(latency::history(&cx.shared.metrics.latency, args))),
        arity: 3,
        flags: flags("admin noscript loading stale"),
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        since: "2.8.13",
        summary: "List up to 160 recent latency spikes of one event type, oldest first",
        arguments: "event",
        ..DEFAULTS
    },
    Command {
        name: "latency|reset",
        handler: Handler::Immediate(|cx, args| Ok(latency::reset(&cx.shared.metrics.latency, args))),
        arity: -2,
        flags: flags("admin noscript loading stale"),
        tips: &["request_policy:all_nodes", "response_policy:agg_sum"],
        since: "2.8.13",
        summary: "Discard the recorded latency spikes of the named event types, or of all event types",
        arguments: "[event...]",
        ..DEFAULTS
    },
    Command {
        name: "latency|doctor",
        handler: Handler::Immediate(|cx, _| {
            Ok(latency::doctor(&cx.shared.metrics.latency, &cx.node.config.load()))
        }),
        arity: 2,
        flags: flags("admin noscript loading stale"),
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        since: "2.8.13",
        summary: "Summarize the recorded latency spikes in prose, and suggest what to check",
        ..DEFAULTS
    },
    Command {
        name: "latency|graph",
        handler: Handler::Immediate(|cx, args| latency::graph(&cx.shared.metrics.latency, args)),
        arity: 3,
        flags: flags("admin noscript loading stale"),
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        since: "2.8.13",
        summary: "Plot the recent latency spikes of one event type as text",
        arguments: "event",
        ..DEFAULTS
    },
    Command {
        name: "latency|histogram",
        handler: Handler::Immediate(|cx, args| Ok(latency::histogram(&cx.shared.metrics.commands(), args))),
        arity: -2,
        flags: flags("admin noscript loading stale"),
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        since: "7.0.0",
        summary: "Show a histogram of each command's durations, with bucket limits that are powers of two",
        complexity: "O(C) for C commands in the command table",
        arguments: "[command...]",
        ..DEFAULTS
    },
    Command { name: "latency|help", group: Group::Server, since: "2.8.13", ..HELP },
];
