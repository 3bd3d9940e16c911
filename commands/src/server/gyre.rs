//! The specs (command table entries) of the `GYRE` subcommands, which monitor and administer the cluster. The
//! handlers are in the server crate, under `src/client`.

use crate::spec::key_spec::keys;
use crate::spec::{CommandSpec, Group, Handler, ServerCommand, Traits};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Gyre.container("gyre").since("1.0.0").summary("Monitor and administer the Gyre cluster"),
    Group::Gyre.command("gyre|status", 2, Handler::Server(ServerCommand::GyreStatus))
        .flags("admin noscript loading stale").since("1.0.0").complexity("O(N) for N nodes")
        .summary("List the nodes of the cluster with their state, addresses and share of the ring"),
    Group::Gyre.command("gyre|sizes", 2, Handler::Server(ServerCommand::GyreSizes))
        .flags("admin noscript no_multi").with(Traits::LATENCY_EXEMPT).since("2.0.0").complexity("O(N) for N nodes")
        .summary("Report the size of each node's data, in bytes"),
    Group::Gyre.command("gyre|ring", -2, Handler::Server(ServerCommand::GyreRing))
        .flags("admin noscript loading stale")
        .arguments("[KEY key:string]").since("1.0.0").complexity("O(S) for S slots; O(1) with KEY")
        .summary("List the ring's slot ranges with their replicas, or list only the replicas of one key"),
    Group::Gyre.command("gyre|replicas", 3, Handler::Server(ServerCommand::GyreReplicas))
        .flags("readonly admin noscript").acl("keyspace").key_specs(&[keys(2, 0, 1, "RO")])
        .tips(&["nondeterministic_output"])
        .arguments("key").since("1.0.0").complexity("O(R) for R replicas")
        .summary("Compare the replicas of a key: show the state, version, digest, length and expiry on each replica"),
    Group::Gyre.command("gyre|hints", 2, Handler::Server(ServerCommand::GyreHints))
        .flags("admin noscript loading stale").since("1.0.0").complexity("O(N) for N nodes")
        .summary("Show the hints that this node holds for other nodes, and the rate of hinted handoff"),
    Group::Gyre.command("gyre|hotkeys", -2, Handler::Server(ServerCommand::GyreHotkeys))
        .flags("admin noscript").tips(&["nondeterministic_output"])
        .arguments("[count:integer]").since("1.0.0").complexity("O(M) for M keys returned")
        .summary("List the keys that this node's clients access most often, with their request rates"),
    Group::Gyre.command("gyre|overview", 2, Handler::Server(ServerCommand::GyreOverview))
        .flags("admin noscript no_multi").with(Traits::LATENCY_EXEMPT).tips(&["nondeterministic_output"])
        .since("1.0.0").complexity("O(N) for N nodes")
        .summary("Report the state, load, command rates, hot keys and slow log of all nodes, as JSON"),
    Group::Gyre.command("gyre|all", -4, Handler::Server(ServerCommand::GyreAll))
        .flags("admin noscript no_multi").with(Traits::LATENCY_EXEMPT).tips(&["nondeterministic_output"])
        .arguments("command subcommand [arg...]").since("1.0.0").complexity("O(N) for N nodes")
        .summary("Run SLOWLOG, LATENCY, CLIENT LIST or ACL LOG on every node, and collect the replies"),
    Group::Gyre.command("gyre|repair", -2, Handler::Server(ServerCommand::GyreRepair))
        .flags("admin noscript loading stale")
        .arguments("[action:<STATUS|ALL|SLOT slot:integer>] [FULL]").since("1.0.0")
        .complexity("O(N) for N nodes; the repair continues in the background")
        .summary("Start anti-entropy repair, or show its progress"),
    Group::Gyre.command("gyre|compact", -2, Handler::Server(ServerCommand::GyreCompact))
        .flags("admin noscript loading stale")
        .arguments("[STATUS]").since("2.0.0").complexity("O(1); the compaction continues in the background")
        .summary("Start a compaction of this node's store, which frees the disk space of deleted data, or show its progress"),
    Group::Gyre.command("gyre|topology", -2, Handler::Server(ServerCommand::GyreTopology))
        .flags("admin noscript loading stale")
        .arguments("[action:<CANCEL|leave:(LEAVE [node:string] [DEAD])|leave-datacenter:(LEAVE-DATACENTER name:string [DEAD])|factor:(FACTOR replicas:integer [datacenter:string])|set:(SET node:string [VNODES vnodes:integer] [RACK rack:string])|RECOVER node:string...>]")
        .since("1.0.0").complexity("O(N) for N nodes; rebalancing continues in the background")
        .summary("Show or cancel a ring transition, remove or reconfigure a node, change the replication factor, or force the removal of a lost majority (RECOVER, which can lose data)"),
    Group::Gyre.command("gyre|backup", -2, Handler::Server(ServerCommand::GyreBackup))
        .flags("admin noscript no_multi")
        .arguments("[action:<FLUSH|PAUSE|TRANSACTIONS|RESUME|DONE unix-time-seconds:integer|piece:(file:string offset:integer)>]").since("1.0.0")
        .complexity("O(F) for F files in the checkpoint")
        .summary("Create a checkpoint (a snapshot on disk) of this node's data, read part of a checkpoint file, or perform another step of gyre backup; the checkpoint is kept until the connection closes"),
    Group::Gyre.command("gyre|restore", 5, Handler::Server(ServerCommand::GyreRestore))
        .flags("write admin noscript no_multi").key_specs(&[keys(2, 0, 1, "RW update")])
        .arguments("key database:integer rows:string").since("1.0.0").complexity("O(M) for M rows")
        .summary("Write a key's rows from a backup to all of its replicas, keeping their original versions"),
    Group::Gyre.command("gyre|tombstone-cutoff", 2, Handler::Server(ServerCommand::GyreTombstoneCutoff))
        .flags("admin noscript").since("1.0.0").complexity("O(S) for S slots")
        .summary("Show the time up to which this node may have removed tombstones; restoring a backup from before that time can bring back deleted keys"),
    Group::Gyre.help("gyre|help").since("1.0.0"),
];
