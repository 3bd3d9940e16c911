//! What a server says about its memory, its slow commands and its delays.

use crate::client::commands::{latency, object, slowlog};
use crate::client::seeing::monitor;
use crate::client::table::{self, CONTAINER, Command, Group, HELP, Run, flags, keys};

/// What rows leave out.
const ROW: Command = Command { group: Group::Server, ..table::ROW };

pub(super) const ROWS: &[Command] = &[
    Command {
        name: "memory",
        group: Group::Server,
        since: "4.0.0",
        summary: "A container for memory diagnostics commands",
        ..CONTAINER
    },
    Command {
        name: "memory|usage",
        run: Run::Task(|cx, args| Box::pin(object::memory_usage(cx, args))),
        arity: -3,
        flags: flags("readonly"),
        keys: &[keys(2, 0, 1, "RO")],
        since: "4.0.0",
        summary: "Estimate the memory usage of a key",
        complexity: "O(N) where N is the number of samples.",
        arguments: "key [SAMPLES count:integer]",
        ..ROW
    },
    Command { name: "memory|help", group: Group::Server, since: "4.0.0", ..HELP },
    Command {
        name: "monitor",
        run: Run::Task(|cx, _| Box::pin(monitor::monitor(cx))),
        arity: 1,
        // Redis has `loading`, too. But a node that does not know its users yet lets everybody run those.
        flags: flags("admin noscript stale no_multi"),
        since: "1.0.0",
        summary: "Listen for all requests received by the cluster in real time",
        ..ROW
    },
    Command {
        name: "slowlog",
        group: Group::Server,
        since: "2.2.12",
        summary: "A container for slow log commands",
        ..CONTAINER
    },
    Command {
        name: "slowlog|get",
        run: Run::AtOnce(|cx, args| slowlog::get(&cx.shared.slowlog, args)),
        arity: -2,
        flags: flags("admin loading stale"),
        tips: &["request_policy:all_nodes", "nondeterministic_output"],
        since: "2.2.12",
        summary: "Get the slow log's entries",
        complexity: "O(N) where N is the number of entries returned",
        arguments: "[count:integer]",
        ..ROW
    },
    Command {
        name: "slowlog|len",
        run: Run::AtOnce(|cx, _| Ok(slowlog::len(&cx.shared.slowlog))),
        arity: 2,
        flags: flags("admin loading stale"),
        tips: &["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"],
        since: "2.2.12",
        summary: "Get the slow log's length",
        ..ROW
    },
    Command {
        name: "slowlog|reset",
        run: Run::AtOnce(|cx, _| Ok(slowlog::reset(&cx.shared.slowlog))),
        arity: 2,
        flags: flags("admin loading stale"),
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        since: "2.2.12",
        summary: "Clear all entries from the slow log",
        complexity: "O(N) where N is the number of entries in the slowlog",
        ..ROW
    },
    Command { name: "slowlog|help", group: Group::Server, since: "6.2.0", ..HELP },
    Command {
        name: "latency",
        group: Group::Server,
        since: "2.8.13",
        summary: "A container for latency diagnostics commands",
        ..CONTAINER
    },
    Command {
        name: "latency|latest",
        run: Run::AtOnce(|cx, _| Ok(latency::latest(&cx.shared.metrics.latency))),
        arity: 2,
        flags: flags("admin noscript loading stale"),
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        since: "2.8.13",
        summary: "Return the latest latency samples for all events.",
        ..ROW
    },
    Command {
        name: "latency|history",
        run: Run::AtOnce(|cx, args| Ok(latency::history(&cx.shared.metrics.latency, args))),
        arity: 3,
        flags: flags("admin noscript loading stale"),
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        since: "2.8.13",
        summary: "Return timestamp-latency samples for the event.",
        arguments: "event",
        ..ROW
    },
    Command {
        name: "latency|reset",
        run: Run::AtOnce(|cx, args| Ok(latency::reset(&cx.shared.metrics.latency, args))),
        arity: -2,
        flags: flags("admin noscript loading stale"),
        tips: &["request_policy:all_nodes", "response_policy:agg_sum"],
        since: "2.8.13",
        summary: "Reset latency data for one or more events.",
        arguments: "[event...]",
        ..ROW
    },
    Command {
        name: "latency|doctor",
        run: Run::AtOnce(|cx, _| Ok(latency::doctor(&cx.shared.metrics.latency, &cx.node.config.load()))),
        arity: 2,
        flags: flags("admin noscript loading stale"),
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        since: "2.8.13",
        summary: "Return a human readable latency analysis report.",
        ..ROW
    },
    Command {
        name: "latency|graph",
        run: Run::AtOnce(|cx, args| latency::graph(&cx.shared.metrics.latency, args)),
        arity: 3,
        flags: flags("admin noscript loading stale"),
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        since: "2.8.13",
        summary: "Return a latency graph for the event.",
        arguments: "event",
        ..ROW
    },
    Command {
        name: "latency|histogram",
        run: Run::AtOnce(|cx, args| Ok(latency::histogram(&cx.shared.metrics.commands(), args))),
        arity: -2,
        flags: flags("admin noscript loading stale"),
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        since: "7.0.0",
        summary: "Return the cumulative distribution of latencies of a subset of commands or all.",
        complexity: "O(N) where N is the number of commands with latency information being retrieved.",
        arguments: "[command...]",
        ..ROW
    },
    Command {
        name: "latency|help",
        group: Group::Server,
        since: "2.8.13",
        summary: "Show helpful text about the different subcommands.",
        ..HELP
    },
];
