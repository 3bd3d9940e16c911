//! Transactions.

use crate::spec::key_spec::keys;
use crate::spec::{CommandSpec, Group, Handler, ServerCommand, Traits};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Transactions.command("multi", 1, Handler::Server(ServerCommand::Multi))
        .flags("noscript loading stale fast allow_busy").with(Traits::SKIPS_MULTI_QUEUE)
        .with(Traits::KEEPS_CACHING_OVERRIDE)
        .since("1.2.0")
        .summary("Queue the commands that follow, until EXEC or DISCARD"),
    Group::Transactions.command("exec", 1, Handler::Server(ServerCommand::Exec))
        .flags("noscript loading stale skip_slowlog").with(Traits::SKIPS_MULTI_QUEUE)
        .since("1.2.0")
        .complexity("The cost of the queued commands, plus O(K log K) for K keys; conflicts cause retries")
        .summary("Commit the queued commands atomically, even if their keys are on different nodes"),
    Group::Transactions.command("discard", 1, Handler::Server(ServerCommand::Discard))
        .flags("noscript loading stale fast allow_busy").with(Traits::SKIPS_MULTI_QUEUE)
        .since("2.0.0").complexity("O(M) for M queued commands")
        .summary("Drop the queued commands, and stop watching keys"),
    Group::Transactions.command("watch", -2, Handler::Server(ServerCommand::Watch))
        .flags("noscript loading stale fast allow_busy").key_specs(&[keys(1, -1, 1, "RO")])
        .with(Traits::BARRIER).with(Traits::SKIPS_MULTI_QUEUE)
        .arguments("key...").since("2.2.0").complexity("O(K) for K keys")
        .summary("Make the next EXEC abort if any of these keys changes in the meantime"),
    Group::Transactions.command("unwatch", 1, Handler::Server(ServerCommand::Unwatch))
        .flags("noscript loading stale fast allow_busy").since("2.2.0").complexity("O(K) for K watched keys")
        .summary("Cancel every WATCH of this connection"),
];
