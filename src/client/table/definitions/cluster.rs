//! The `CLUSTER` subcommands, for Redis Cluster clients.
//!
//! The *first replica* of a slot is the first node in the slot's preference list. These commands present that
//! node as the slot's master.

use crate::client::commands::{cluster, cluster_keys};
use crate::client::table::{self, CONTAINER, Command, Deprecation, Group, HELP, Handler, flags};

/// Default values for the entries in this file.
const DEFAULTS: Command = Command { group: Group::Cluster, ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "cluster",
        group: Group::Cluster,
        since: "3.0.0",
        summary: "Describe the cluster in the formats that Redis Cluster clients expect",
        ..CONTAINER
    },
    Command {
        name: "cluster|info",
        handler: Handler::Immediate(|cx, _| Ok(cluster::info(cx))),
        arity: 2,
        flags: flags("stale"),
        tips: &["nondeterministic_output"],
        since: "3.0.0",
        summary: "Summarize this node's view of the cluster: slot coverage, number of members and epoch",
        complexity: "O(R) for R slot ranges",
        ..DEFAULTS
    },
    Command {
        name: "cluster|nodes",
        handler: Handler::Immediate(|cx, _| Ok(cluster::nodes(cx))),
        arity: 2,
        flags: flags("stale"),
        tips: &["nondeterministic_output"],
        since: "3.0.0",
        summary: "Print one line per member, with its address, its state and the slots for which it is the first replica",
        complexity: "O(R) for R slot ranges",
        ..DEFAULTS
    },
    Command {
        name: "cluster|slots",
        handler: Handler::Immediate(|cx, _| Ok(cluster::slots(cx))),
        arity: 2,
        flags: flags("loading stale"),
        tips: &["nondeterministic_output"],
        since: "3.0.0",
        summary: "List each slot range with its first replica, so that clients can route requests",
        complexity: "O(R) for R slot ranges",
        deprecated: Some(Deprecation { since: "7.0.0", replaced_by: "`CLUSTER SHARDS`" }),
        ..DEFAULTS
    },
    Command {
        name: "cluster|shards",
        handler: Handler::Immediate(|cx, _| Ok(cluster::shards(cx))),
        arity: 2,
        flags: flags("loading stale"),
        tips: &["nondeterministic_output"],
        since: "7.0.0",
        summary: "List each node as a shard of its own, with the slots for which it is the first replica",
        complexity: "O(R) for R slot ranges",
        ..DEFAULTS
    },
    Command {
        name: "cluster|myid",
        handler: Handler::Immediate(|cx, _| Ok(cluster::myid(cx))),
        arity: 2,
        flags: flags("stale"),
        since: "3.0.0",
        summary: "Show this node's ID, as 40 hexadecimal digits",
        ..DEFAULTS
    },
    Command {
        name: "cluster|myshardid",
        handler: Handler::Immediate(|cx, _| Ok(cluster::myid(cx))),
        arity: 2,
        flags: flags("stale"),
        tips: &["nondeterministic_output"],
        since: "7.2.0",
        summary: "Same as CLUSTER MYID, because each node is its own shard",
        ..DEFAULTS
    },
    Command {
        name: "cluster|keyslot",
        handler: Handler::Immediate(|_, args| Ok(cluster::keyslot(args))),
        arity: 3,
        flags: flags("stale"),
        since: "3.0.0",
        summary: "Compute which of the 16,384 slots a key name belongs to",
        complexity: "O(B) for a key name of B bytes",
        arguments: "key:string",
        ..DEFAULTS
    },
    Command {
        name: "cluster|countkeysinslot",
        handler: Handler::Task(|cx, args| Box::pin(cluster_keys::count_keys_in_slot(cx, args))),
        arity: 3,
        flags: flags("stale"),
        since: "3.0.0",
        summary: "Report how many keys one slot has in the selected database",
        arguments: "slot:integer",
        ..DEFAULTS
    },
    Command {
        name: "cluster|getkeysinslot",
        handler: Handler::Task(|cx, args| Box::pin(cluster_keys::get_keys_in_slot(cx, args))),
        arity: 4,
        flags: flags("stale"),
        tips: &["nondeterministic_output"],
        since: "3.0.0",
        summary: "Fetch up to the given number of key names from one slot, even if this node does not store the slot",
        complexity: "O(M) for M keys returned",
        arguments: "slot:integer count:integer",
        ..DEFAULTS
    },
    Command {
        name: "cluster|links",
        handler: Handler::Immediate(|cx, _| Ok(cluster::links(cx))),
        arity: 2,
        flags: flags("stale"),
        tips: &["nondeterministic_output"],
        since: "7.0.0",
        summary: "Show one entry per connected peer, with the bytes queued for it",
        complexity: "O(N) for N nodes",
        ..DEFAULTS
    },
    Command {
        name: "cluster|count-failure-reports",
        handler: Handler::Immediate(|cx, args| cluster::count_failure_reports(cx, args)),
        arity: 3,
        flags: flags("admin stale"),
        tips: &["nondeterministic_output"],
        since: "3.0.0",
        summary: "Reply 1 if this node considers the named node down, and 0 otherwise",
        complexity: "O(N) for N nodes",
        arguments: "node-id",
        ..DEFAULTS
    },
    Command {
        name: "cluster|replicas",
        handler: Handler::Immediate(|cx, args| cluster::replicas(cx, args)),
        arity: 3,
        flags: flags("admin stale"),
        tips: &["nondeterministic_output"],
        since: "5.0.0",
        summary: "Reply with an empty list, because Gyre replicates slots rather than whole nodes",
        complexity: "O(N) for N nodes",
        arguments: "node-id",
        ..DEFAULTS
    },
    Command { name: "cluster|help", group: Group::Cluster, since: "5.0.0", ..HELP },
];
