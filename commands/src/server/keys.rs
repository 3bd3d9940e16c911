//! Commands that list keys, or wait for writes to be replicated.

use crate::spec::{CommandSpec, Group, Handler, ServerCommand, Traits};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Generic.command("randomkey", 1, Handler::Server(ServerCommand::Randomkey))
        .flags("readonly")
        .tips(&["request_policy:all_shards", "response_policy:special", "nondeterministic_output"])
        .since("1.0.0")
        .summary("Pick a random position on the ring, and return one of the first few keys after it"),
    Group::Generic.command("keys", 2, Handler::Server(ServerCommand::Keys))
        .flags("readonly").acl("keyspace dangerous")
        .tips(&["request_policy:all_shards", "nondeterministic_output_order"])
        .arguments("pattern").since("1.0.0")
        .complexity("O(N) for N keys in the database; if the pattern has a hash tag without wildcards, N is the number of keys in that tag's slot")
        .summary("Search the whole cluster for key names that match a glob, and return them all in a single reply"),
    Group::Generic.command("scan", -2, Handler::Server(ServerCommand::Scan))
        .flags("readonly")
        .tips(&["nondeterministic_output", "request_policy:special", "response_policy:special"])
        .arguments("cursor:integer [MATCH pattern] [COUNT count:integer] [TYPE type:string]").since("2.8.0")
        .complexity("O(M) per call, for M keys examined")
        .summary("Page through the key names of the whole cluster with a cursor that is valid on every node"),
    Group::Generic.command("wait", 3, Handler::Server(ServerCommand::Wait))
        .acl("connection").with(Traits::LATENCY_EXEMPT)
        .tips(&["request_policy:all_shards", "response_policy:agg_min"])
        .arguments("numreplicas:integer timeout:integer").since("3.0.0")
        .summary("Block until this connection's earlier writes have reached the given number of nodes"),
    Group::Generic.command("waitaof", 4, Handler::Server(ServerCommand::Waitaof))
        .flags("noscript").acl("connection").with(Traits::LATENCY_EXEMPT)
        .tips(&["request_policy:all_shards", "response_policy:agg_min"])
        .arguments("numlocal:integer numreplicas:integer timeout:integer").since("7.2.0")
        .summary("Block until this connection's earlier writes are on disk on the given number of nodes"),
];
