//! `COMMAND` and its subcommands, which describe the command table.

use crate::spec::{CommandSpec, Group, Handler, ServerCommand};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Server.command("command", -1, Handler::Server(ServerCommand::Command))
        .flags("loading stale").acl("connection").tips(&["nondeterministic_output_order"])
        .since("2.8.13").complexity("O(C) for C commands in the command table")
        .summary("Describe every command that Gyre supports: arity, flags and key positions"),
    Group::Server.command("command|count", 2, Handler::Server(ServerCommand::CommandCount))
        .flags("loading stale").acl("connection")
        .since("2.8.13").complexity("O(C) for C commands in the command table")
        .summary("Report how many commands Gyre supports, excluding subcommands"),
    Group::Server.command("command|info", -2, Handler::Server(ServerCommand::CommandInfo))
        .flags("loading stale").acl("connection").tips(&["nondeterministic_output_order"])
        .arguments("[command-name...]").since("2.8.13").complexity("O(M) for M commands returned")
        .summary("Describe the arity, flags and key positions of the named commands, or of all commands"),
    Group::Server.command("command|docs", -2, Handler::Server(ServerCommand::CommandDocs))
        .flags("loading stale").acl("connection").tips(&["nondeterministic_output_order"])
        .arguments("[command-name...]").since("7.0.0").complexity("O(M) for M commands returned")
        .summary("Show the summary, complexity and syntax of the named commands, or of all commands"),
    Group::Server.command("command|list", -2, Handler::Server(ServerCommand::CommandList))
        .flags("loading stale").acl("connection").tips(&["nondeterministic_output_order"])
        .arguments("[FILTERBY filterby:<MODULE module-name|ACLCAT category|PATTERN pattern>]").since("7.0.0")
        .complexity("O(C) for C commands in the command table")
        .summary("List the names of the supported commands, optionally filtered by ACL category or by a pattern"),
    Group::Server.command("command|getkeys", -3, Handler::Server(ServerCommand::CommandGetkeys))
        .flags("loading stale").acl("connection")
        .arguments("command [arg...]").since("2.8.13").complexity("O(A) for A arguments")
        .summary("Show which arguments of a request are keys, without running the request"),
    Group::Server.command("command|getkeysandflags", -3,
        Handler::Server(ServerCommand::CommandGetkeysandflags))
        .flags("loading stale").acl("connection")
        .arguments("command [arg...]").since("7.0.0").complexity("O(A) for A arguments")
        .summary("Like COMMAND GETKEYS, but also show whether each key is read, written or deleted"),
    Group::Server.help("command|help").acl("connection").since("5.0.0"),
];
