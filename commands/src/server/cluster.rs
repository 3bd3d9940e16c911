//! The specs of the `CLUSTER` subcommands, for Redis Cluster clients. `src/client/handlers.rs` maps them to
//! their handlers.
//!
//! The *first replica* of a slot is the first node in the slot's preference list. These commands present that
//! node as the slot's master.

use crate::spec::{CommandSpec, Group, Handler, ServerCommand};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Cluster.container("cluster").since("3.0.0")
        .summary("Describe the cluster in the formats that Redis Cluster clients expect"),
    Group::Cluster.command("cluster|info", 2, Handler::Server(ServerCommand::ClusterInfo))
        .flags("stale").tips(&["nondeterministic_output"])
        .since("3.0.0").complexity("O(R) for R slot ranges")
        .summary("Summarize this node's view of the cluster: slot coverage, number of members and epoch"),
    Group::Cluster.command("cluster|nodes", 2, Handler::Server(ServerCommand::ClusterNodes))
        .flags("stale").tips(&["nondeterministic_output"])
        .since("3.0.0").complexity("O(R) for R slot ranges")
        .summary("Print one line per member, with its address, its state and the slots for which it is the first replica"),
    Group::Cluster.command("cluster|slots", 2, Handler::Server(ServerCommand::ClusterSlots))
        .flags("loading stale").tips(&["nondeterministic_output"])
        .since("3.0.0").complexity("O(R) for R slot ranges").deprecated("7.0.0", "`CLUSTER SHARDS`")
        .summary("List each slot range with its first replica, so that clients can route requests"),
    Group::Cluster.command("cluster|shards", 2, Handler::Server(ServerCommand::ClusterShards))
        .flags("loading stale").tips(&["nondeterministic_output"])
        .since("7.0.0").complexity("O(R) for R slot ranges")
        .summary("List each node as a shard of its own, with the slots for which it is the first replica"),
    Group::Cluster.command("cluster|myid", 2, Handler::Server(ServerCommand::ClusterMyid))
        .flags("stale").since("3.0.0")
        .summary("Show this node's ID, as 40 hexadecimal digits"),
    Group::Cluster.command("cluster|myshardid", 2, Handler::Server(ServerCommand::ClusterMyshardid))
        .flags("stale").tips(&["nondeterministic_output"]).since("7.2.0")
        .summary("Same as CLUSTER MYID, because each node is its own shard"),
    Group::Cluster.command("cluster|keyslot", 3, Handler::Server(ServerCommand::ClusterKeyslot))
        .flags("stale").arguments("key:string").since("3.0.0").complexity("O(B) for a key name of B bytes")
        .summary("Compute which of the 16,384 slots a key name belongs to"),
    Group::Cluster.command("cluster|countkeysinslot", 3,
        Handler::Server(ServerCommand::ClusterCountkeysinslot))
        .flags("stale").arguments("slot:integer").since("3.0.0")
        .summary("Report how many keys one slot has in the selected database"),
    Group::Cluster.command("cluster|getkeysinslot", 4, Handler::Server(ServerCommand::ClusterGetkeysinslot))
        .flags("stale").tips(&["nondeterministic_output"])
        .arguments("slot:integer count:integer").since("3.0.0").complexity("O(M) for M keys returned")
        .summary("Fetch up to the given number of key names from one slot, even if this node does not store the slot"),
    Group::Cluster.command("cluster|links", 2, Handler::Server(ServerCommand::ClusterLinks))
        .flags("stale").tips(&["nondeterministic_output"]).since("7.0.0").complexity("O(N) for N nodes")
        .summary("Show one entry per connected peer, with the bytes queued for it"),
    Group::Cluster.command("cluster|count-failure-reports", 3,
        Handler::Server(ServerCommand::ClusterCountFailureReports))
        .flags("admin stale").tips(&["nondeterministic_output"])
        .arguments("node-id").since("3.0.0").complexity("O(N) for N nodes")
        .summary("Reply 1 if this node considers the named node down, and 0 otherwise"),
    Group::Cluster.command("cluster|replicas", 3, Handler::Server(ServerCommand::ClusterReplicas))
        .flags("admin stale").tips(&["nondeterministic_output"])
        .arguments("node-id").since("5.0.0").complexity("O(N) for N nodes")
        .summary("Reply with an empty list, because Gyre replicates slots rather than whole nodes"),
    Group::Cluster.help("cluster|help").since("5.0.0"),
];
