//! The specs of the server administration commands, such as `INFO`, `CONFIG` and `FLUSHALL`.
//! `src/client/handlers.rs` maps them to their handlers.

use crate::spec::key_spec::MIGRATED_KEYS;
use crate::spec::{CommandSpec, Group, Handler, ServerCommand, Traits};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Server.command("info", -1, Handler::Server(ServerCommand::Info))
        .flags("loading stale").acl("dangerous")
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .arguments("[section...]").since("1.0.0")
        .summary("Report this node's state and counters by section; the keyspace section covers the whole cluster"),
    Group::Server.container("config").since("2.0.0").summary("Read and change this node's settings"),
    Group::Server.command("config|get", -3, Handler::Server(ServerCommand::ConfigGet))
        .flags("admin noscript loading stale")
        .arguments("parameter...").since("2.0.0").complexity("O(M * S) for M patterns and S settings")
        .summary("Show the settings of this node whose names match any of the globs"),
    Group::Server.command("config|set", -4, Handler::Server(ServerCommand::ConfigSet))
        .flags("admin noscript loading stale")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .arguments("setting:(parameter value)...").since("2.0.0").complexity("O(M) for M settings given")
        .summary("Change settings at runtime, on this node or, for cluster-wide settings, on all nodes"),
    Group::Server.command("config|resetstat", 2, Handler::Server(ServerCommand::ConfigResetstat))
        .flags("admin noscript loading stale")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .since("2.0.0")
        .summary("Reset this node's INFO counters to zero"),
    Group::Server.command("config|rewrite", 2, Handler::Server(ServerCommand::ConfigRewrite))
        .flags("admin noscript loading stale")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .since("2.8.0")
        .summary("Save this node's current settings to its config file"),
    Group::Server.help("config|help").since("5.0.0"),
    Group::Server.command("dbsize", 1, Handler::Server(ServerCommand::Dbsize))
        .flags("readonly fast").acl("keyspace")
        .tips(&["request_policy:all_shards", "response_policy:agg_sum"])
        .since("1.0.0")
        .complexity("O(N) for N nodes; each node keeps a count of its keys, so no keys are scanned")
        .summary("Report how many keys this database has in the whole cluster"),
    Group::Server.command("time", 1, Handler::Server(ServerCommand::Time))
        .flags("loading stale fast").tips(&["nondeterministic_output"]).since("2.6.0")
        .summary("Read this node's wall clock, as Unix seconds and microseconds"),
    Group::Server.command("flushall", -1, Handler::Server(ServerCommand::Flushall))
        .flags("write").acl("keyspace dangerous")
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .arguments("[flush-type:<ASYNC|SYNC>]").since("1.0.0")
        .complexity("O(1), regardless of the number of keys; compaction frees the disk space later")
        .summary("Empty every database on all nodes by recording a version up to which all rows count as deleted"),
    Group::Server.command("flushdb", -1, Handler::Server(ServerCommand::Flushdb))
        .flags("write").acl("keyspace dangerous")
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .arguments("[flush-type:<ASYNC|SYNC>]").since("1.0.0")
        .complexity("O(1), regardless of the number of keys; compaction frees the disk space later")
        .summary("Empty the selected database on all nodes by recording a version up to which all of its rows count as deleted"),
    Group::Server.command("debug", -2, Handler::Server(ServerCommand::Debug))
        .flags("admin noscript loading stale").arguments("subcommand [argument...]").since("1.0.0")
        .summary("Reply with an error, because Gyre supports no DEBUG subcommands"),
    Group::Server.command("save", 1, Handler::Server(ServerCommand::Save))
        .flags("admin noscript no_async_loading no_multi").with(Traits::LATENCY_EXEMPT).since("1.0.0")
        .summary("Back up the whole cluster to backup-location, and wait until that is done"),
    Group::Server.command("bgsave", -1, Handler::Server(ServerCommand::Bgsave))
        .flags("admin noscript no_async_loading").arguments("[SCHEDULE]").since("1.0.0")
        .summary("Start a backup of the whole cluster to backup-location"),
    Group::Server.command("lastsave", 1, Handler::Server(ServerCommand::Lastsave))
        .flags("loading stale fast").acl("admin dangerous").tips(&["nondeterministic_output"]).since("1.0.0")
        .summary("Report the Unix time of the last backup, or 0 if there was none"),
    Group::Server.command("shutdown", -1, Handler::Server(ServerCommand::Shutdown))
        .flags("admin noscript loading stale no_multi allow_busy").arguments("[save-selector:<NOSAVE|SAVE>] [NOW] [FORCE] [SAFE] [ABORT]").since("1.0.0")
        .summary("Stop this node as SIGTERM does; with SAFE, only if every key keeps its quorum"),
    Group::Server.command("role", 1, Handler::Server(ServerCommand::Role))
        .flags("noscript loading stale fast").acl("admin dangerous").since("2.8.12")
        .summary("Reply that this node is a master, because every node accepts writes"),
    Group::Server.command("sentinel", -2, Handler::Server(ServerCommand::Sentinel))
        .flags("noscript loading stale").acl("connection").arguments("subcommand:<MASTERS|MASTER|GET-MASTER-ADDR-BY-NAME|SENTINELS|REPLICAS|SLAVES|CKQUORUM|MYID> [master-name]").since("2.8.4")
        .summary("Direct a Sentinel client to a healthy node"),
    Group::Generic.command("migrate", -6, Handler::Server(ServerCommand::Migrate))
        .flags("write noscript no_multi movablekeys").acl("keyspace dangerous").key_specs(&[MIGRATED_KEYS])
        .with(Traits::BARRIER).with(Traits::EXTERNAL).events('g', |log| log.replaced("del"))
        .arguments("host port:integer key destination-db:integer timeout:integer [COPY] [REPLACE] [authentication:<AUTH password|AUTH2 credentials:(username password)>] [KEYS key...]").since("2.6.0")
        .summary("Send keys to another server, and delete each unless it has changed in the meantime"),
    Group::Server.container("module").since("4.0.0").summary("Show the built-in counterparts of Redis modules"),
    Group::Server.command("module|list", 2, Handler::Server(ServerCommand::ModuleList))
        .flags("admin noscript").tips(&["nondeterministic_output_order"]).since("4.0.0")
        .summary("List the Redis modules whose commands are built in"),
    Group::Server.help("module|help").since("5.0.0"),
];
