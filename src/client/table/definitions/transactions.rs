//! Transactions.

use crate::client::commands::transaction;
use crate::client::table::{self, Command, Group, Handler, Traits, categories, flags, keys};

/// Default values for the entries in this file.
const DEFAULTS: Command =
    Command { group: Group::Transactions, categories: categories("transaction"), ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "multi",
        handler: Handler::Immediate(|cx, _| transaction::multi(cx.settings)),
        arity: 1,
        flags: flags("noscript loading stale fast allow_busy"),
        traits: Traits::SKIPS_MULTI_QUEUE,
        since: "1.2.0",
        summary: "Queue the commands that follow, until EXEC or DISCARD",
        ..DEFAULTS
    },
    Command {
        name: "exec",
        handler: Handler::Task(|cx, _| Box::pin(transaction::exec(cx))),
        arity: 1,
        flags: flags("noscript loading stale skip_slowlog"),
        traits: Traits::SKIPS_MULTI_QUEUE,
        since: "1.2.0",
        summary: "Commit the queued commands atomically, even if their keys are on different nodes",
        complexity: "The cost of the queued commands, plus O(K^2) for K keys; conflicts cause retries",
        ..DEFAULTS
    },
    Command {
        name: "discard",
        handler: Handler::Immediate(|cx, _| transaction::discard(cx.settings)),
        arity: 1,
        flags: flags("noscript loading stale fast allow_busy"),
        traits: Traits::SKIPS_MULTI_QUEUE,
        since: "2.0.0",
        summary: "Drop the queued commands, and stop watching keys",
        complexity: "O(M) for M queued commands",
        ..DEFAULTS
    },
    Command {
        name: "watch",
        handler: Handler::Task(|cx, args| Box::pin(transaction::watch(cx, args))),
        arity: -2,
        flags: flags("noscript loading stale fast allow_busy"),
        keys: &[keys(1, -1, 1, "RO")],
        traits: Traits::BARRIER.union(Traits::SKIPS_MULTI_QUEUE),
        since: "2.2.0",
        summary: "Make the next EXEC abort if any of these keys changes in the meantime",
        complexity: "O(K) for K keys",
        arguments: "key...",
        ..DEFAULTS
    },
    Command {
        name: "unwatch",
        handler: Handler::Immediate(|cx, _| Ok(transaction::unwatch(cx.settings))),
        arity: 1,
        flags: flags("noscript loading stale fast allow_busy"),
        since: "2.2.0",
        summary: "Cancel every WATCH of this connection",
        complexity: "O(K) for K watched keys",
        ..DEFAULTS
    },
];
