//! Commands that are specific to Gyre.

use crate::client::commands::{gyre, replicas, siblings};
use crate::client::monitoring;
use crate::client::table::{
    self, CONTAINER, Command, EventSpec, Group, HELP, Handler, Traits, categories, flags, keys,
};

/// Default values for the entries in this file.
const DEFAULTS: Command = Command { group: Group::Gyre, ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "gyre",
        group: Group::Gyre,
        since: "1.0.0",
        summary: "Monitor and administer the Gyre cluster",
        ..CONTAINER
    },
    Command {
        name: "gyre|status",
        handler: Handler::Immediate(|cx, _| Ok(gyre::status::status(cx.node))),
        arity: 2,
        flags: flags("admin noscript loading stale"),
        since: "1.0.0",
        summary: "List the nodes of the cluster with their state, addresses and share of the ring",
        complexity: "O(N) for N nodes",
        ..DEFAULTS
    },
    Command {
        name: "gyre|ring",
        handler: Handler::Immediate(|cx, args| gyre::ring(cx.node, args)),
        arity: -2,
        flags: flags("admin noscript loading stale"),
        since: "1.0.0",
        summary: "List the ring's slot ranges with their replicas, or list only the replicas of one key",
        complexity: "O(S) for S slots; O(1) with KEY",
        arguments: "[KEY key:string]",
        ..DEFAULTS
    },
    Command {
        name: "gyre|replicas",
        handler: Handler::Task(|cx, args| Box::pin(replicas::replicas(cx, args))),
        arity: 3,
        flags: flags("readonly admin noscript"),
        categories: categories("keyspace"),
        tips: &["nondeterministic_output"],
        keys: &[keys(2, 0, 1, "RO")],
        since: "1.0.0",
        summary: "Compare the replicas of a key: show the state, version, digest, length and expiry on each replica",
        complexity: "O(R) for R replicas",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "gyre|hints",
        handler: Handler::Immediate(|cx, _| Ok(gyre::status::hints(cx.node))),
        arity: 2,
        flags: flags("admin noscript loading stale"),
        since: "1.0.0",
        summary: "Show the hints that this node holds for other nodes, and the rate of hinted handoff",
        complexity: "O(N) for N nodes",
        ..DEFAULTS
    },
    Command {
        name: "gyre|hotkeys",
        handler: Handler::Task(|cx, args| Box::pin(gyre::hotkeys::hotkeys(cx, args))),
        arity: -2,
        flags: flags("admin noscript"),
        tips: &["nondeterministic_output"],
        since: "1.0.0",
        summary: "List the keys that this node's clients access most often, with their request rates",
        complexity: "O(M) for M keys returned",
        arguments: "[count:integer]",
        ..DEFAULTS
    },
    Command {
        name: "gyre|overview",
        handler: Handler::Task(|cx, _| Box::pin(monitoring::overview::overview(cx))),
        arity: 2,
        flags: flags("admin noscript no_multi"),
        tips: &["nondeterministic_output"],
        traits: Traits::LATENCY_EXEMPT,
        since: "1.0.0",
        summary: "Report the state, load, command rates, hot keys and slow log of all nodes, as JSON",
        complexity: "O(N) for N nodes",
        ..DEFAULTS
    },
    Command {
        name: "gyre|all",
        handler: Handler::Task(|cx, args| Box::pin(monitoring::run_on_all_nodes(cx, args))),
        arity: -4,
        flags: flags("admin noscript no_multi"),
        tips: &["nondeterministic_output"],
        traits: Traits::LATENCY_EXEMPT,
        since: "1.0.0",
        summary: "Run SLOWLOG, LATENCY, CLIENT LIST or ACL LOG on every node, and collect the replies",
        complexity: "O(N) for N nodes",
        arguments: "command subcommand [arg...]",
        ..DEFAULTS
    },
    Command {
        name: "gyre|repair",
        handler: Handler::Immediate(|cx, args| gyre::repair(cx.node, args)),
        arity: -2,
        flags: flags("admin noscript loading stale"),
        since: "1.0.0",
        summary: "Start anti-entropy repair, or show its progress",
        complexity: "O(N) for N nodes; the repair continues in the background",
        arguments: "[action:<STATUS|ALL|SLOT slot:integer>]",
        ..DEFAULTS
    },
    Command {
        name: "gyre|topology",
        handler: Handler::Immediate(|cx, args| gyre::topology(cx.node, args)),
        arity: -2,
        flags: flags("admin noscript loading stale"),
        since: "1.0.0",
        summary: "Show or cancel a ring transition, remove or reconfigure a node, or change the replication factor",
        complexity: "O(N) for N nodes; rebalancing continues in the background",
        arguments: "[action:<CANCEL|leave:(LEAVE [node:string] [DEAD])|FACTOR replicas:integer|set:(SET node:string [VNODES vnodes:integer] [RACK rack:string])|RECOVER node:string...>]",
        ..DEFAULTS
    },
    Command {
        name: "gyre|backup",
        handler: Handler::Task(|cx, args| Box::pin(gyre::backup::backup(cx, args))),
        arity: -2,
        flags: flags("admin noscript no_multi"),
        since: "1.0.0",
        summary: "Create a checkpoint (a snapshot on disk) of this node's data, or read part of a checkpoint file; the checkpoint is kept until the connection closes",
        complexity: "O(F) for F files in the checkpoint",
        arguments: "[piece:(file:string offset:integer)]",
        ..DEFAULTS
    },
    Command {
        name: "gyre|restore",
        handler: Handler::Task(|cx, args| Box::pin(gyre::backup::restore(cx, args))),
        arity: 5,
        flags: flags("write admin noscript no_multi"),
        keys: &[keys(2, 0, 1, "RW update")],
        since: "1.0.0",
        summary: "Write a key's rows from a backup to all of its replicas, keeping their original versions",
        complexity: "O(M) for M rows",
        arguments: "key database:integer rows:string",
        ..DEFAULTS
    },
    Command {
        name: "gyre|tombstone-cutoff",
        handler: Handler::Immediate(|cx, _| Ok(gyre::backup::tombstone_cutoff(cx.node))),
        arity: 2,
        flags: flags("admin noscript"),
        since: "1.0.0",
        summary: "Show the time up to which this node may have removed tombstones; restoring a backup from before that time can bring back deleted keys",
        complexity: "O(S) for S slots",
        ..DEFAULTS
    },
    Command { name: "gyre|help", group: Group::Gyre, since: "1.0.0", ..HELP },
    Command {
        name: "vc.get",
        handler: Handler::Task(|cx, args| Box::pin(siblings::get(cx, args))),
        arity: 2,
        flags: flags("readonly fast"),
        categories: categories("string"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "1.0.0",
        summary: "Read all concurrent values (siblings) of a key, and their causal context",
        complexity: "O(N) for N siblings",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "vc.set",
        handler: Handler::Task(|cx, args| Box::pin(siblings::set(cx, args))),
        arity: -4,
        // A write with a causal context needs a *dot*, which identifies the write in the key's dotted version
        // vector. Only the key's primary can assign a dot, so the write cannot be buffered in a transaction.
        // The flags `noscript` and `no_multi` therefore forbid the command in scripts and after MULTI.
        flags: flags("write denyoom noscript no_multi"),
        categories: categories("string"),
        keys: &[keys(1, 0, 1, "RW update")],
        events: Some(EventSpec::new('$', |log| log.strings_set(false))),
        since: "1.0.0",
        summary: "Write a value that replaces the siblings covered by a causal context from VC.GET; all other siblings are kept",
        complexity: "O(N) for N siblings",
        arguments: "key context value [expiration:<EX seconds:integer|PX milliseconds:integer|EXAT unix-time-seconds:unix-time|PXAT unix-time-milliseconds:unix-time>]",
        ..DEFAULTS
    },
    Command {
        name: "vc.del",
        handler: Handler::Task(|cx, args| Box::pin(siblings::delete(cx, args))),
        arity: 3,
        flags: flags("write noscript no_multi"),
        categories: categories("string"),
        keys: &[keys(1, 0, 1, "RW delete")],
        events: Some(EventSpec::new('$', |log| log.replaced("vc.del"))),
        since: "1.0.0",
        summary: "Delete the siblings covered by a causal context from VC.GET; all other siblings are kept",
        complexity: "O(N) for N siblings",
        arguments: "key context",
        ..DEFAULTS
    },
];
