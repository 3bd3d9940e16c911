//! The specs of the diagnostic commands `MONITOR`, `SLOWLOG` and `LATENCY`. `src/client/handlers.rs` maps
//! them to their handlers.

use crate::spec::{CommandSpec, Group, Handler, ServerCommand, Traits};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    // In Gyre, the `loading` flag allows a command to run while the cluster is bootstrapping. Unlike in
    // Redis, MONITOR does not have that flag, because a node loads the ACL users only once the cluster has
    // formed, and without them it cannot check who may run the command.
    Group::Server.command("monitor", 1, Handler::Server(ServerCommand::Monitor))
        .flags("admin noscript stale no_multi").since("1.0.0")
        .summary("Stream the commands that clients send to any node of the cluster"),
    Group::Server.container("slowlog").since("2.2.12")
        .summary("Inspect the commands on this node that exceeded slowlog-log-slower-than"),
    Group::Server.command("slowlog|get", -2, Handler::Server(ServerCommand::SlowlogGet))
        .flags("admin loading stale").with(Traits::NODE_DIAGNOSTIC)
        .tips(&["request_policy:all_nodes", "nondeterministic_output"])
        .arguments("[count:integer]").since("2.2.12").complexity("O(M) for M entries returned")
        .summary("List this node's most recent slow commands, newest first"),
    Group::Server.command("slowlog|len", 2, Handler::Server(ServerCommand::SlowlogLen))
        .flags("admin loading stale").with(Traits::NODE_DIAGNOSTIC)
        .tips(&["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"])
        .since("2.2.12")
        .summary("Report how many commands are in this node's slow log"),
    Group::Server.command("slowlog|reset", 2, Handler::Server(ServerCommand::SlowlogReset))
        .flags("admin loading stale").with(Traits::NODE_DIAGNOSTIC)
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .since("2.2.12").complexity("O(N) for N entries")
        .summary("Discard everything in this node's slow log"),
    Group::Server.help("slowlog|help").with(Traits::NODE_DIAGNOSTIC).since("6.2.0"),
    Group::Server.container("latency").since("2.8.13")
        .summary("Inspect this node's latency spikes and per-command histograms"),
    Group::Server.command("latency|latest", 2, Handler::Server(ServerCommand::LatencyLatest))
        .flags("admin noscript loading stale").with(Traits::NODE_DIAGNOSTIC)
        .tips(&["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"])
        .since("2.8.13")
        .summary("Show the most recent and the worst latency spike of each event type"),
    Group::Server.command("latency|history", 3, Handler::Server(ServerCommand::LatencyHistory))
        .flags("admin noscript loading stale").with(Traits::NODE_DIAGNOSTIC)
        .tips(&["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"])
        .arguments("event").since("2.8.13")
        .summary("List up to 160 recent latency spikes of one event type, oldest first"),
    Group::Server.command("latency|reset", -2, Handler::Server(ServerCommand::LatencyReset))
        .flags("admin noscript loading stale").with(Traits::NODE_DIAGNOSTIC)
        .tips(&["request_policy:all_nodes", "response_policy:agg_sum"])
        .arguments("[event...]").since("2.8.13")
        .summary("Discard the recorded latency spikes of the named event types, or of all event types"),
    Group::Server.command("latency|doctor", 2, Handler::Server(ServerCommand::LatencyDoctor))
        .flags("admin noscript loading stale").with(Traits::NODE_DIAGNOSTIC)
        .tips(&["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"])
        .since("2.8.13")
        .summary("Summarize the recorded latency spikes in prose, and suggest what to check"),
    Group::Server.command("latency|graph", 3, Handler::Server(ServerCommand::LatencyGraph))
        .flags("admin noscript loading stale").with(Traits::NODE_DIAGNOSTIC)
        .tips(&["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"])
        .arguments("event").since("2.8.13")
        .summary("Plot the recent latency spikes of one event type as text"),
    Group::Server.command("latency|histogram", -2, Handler::Server(ServerCommand::LatencyHistogram))
        .flags("admin noscript loading stale").with(Traits::NODE_DIAGNOSTIC)
        .tips(&["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"])
        .arguments("[command...]").since("7.0.0").complexity("O(C) for C commands in the command table")
        .summary("Show a histogram of each command's durations, with bucket limits that are powers of two"),
    Group::Server.help("latency|help").with(Traits::NODE_DIAGNOSTIC).since("2.8.13"),
];
