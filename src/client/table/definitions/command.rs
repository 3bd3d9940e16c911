//! `COMMAND` and its subcommands, which describe the command table.

use crate::client::table::{self, Command, Group, HELP, Handler, categories, docs, flags, introspect};

/// Default values for the entries in this file.
const DEFAULTS: Command =
    Command { group: Group::Server, categories: categories("connection"), ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "command",
        handler: Handler::Immediate(|_, _| Ok(introspect::commands())),
        arity: -1,
        flags: flags("loading stale"),
        tips: &["nondeterministic_output_order"],
        since: "2.8.13",
        summary: "Describe every command that Gyre supports: arity, flags and key positions",
        complexity: "O(C) for C commands in the command table",
        ..DEFAULTS
    },
    Command {
        name: "command|count",
        handler: Handler::Immediate(|_, _| Ok(introspect::count())),
        arity: 2,
        flags: flags("loading stale"),
        since: "2.8.13",
        summary: "Report how many commands Gyre supports, excluding subcommands",
        complexity: "O(C) for C commands in the command table",
        ..DEFAULTS
    },
    Command {
        name: "command|info",
        handler: Handler::Immediate(|_, args| Ok(introspect::info_by_names(args.from(2)))),
        arity: -2,
        flags: flags("loading stale"),
        tips: &["nondeterministic_output_order"],
        since: "2.8.13",
        summary: "Describe the arity, flags and key positions of the named commands, or of all commands",
        complexity: "O(M) for M commands returned",
        arguments: "[command-name...]",
        ..DEFAULTS
    },
    Command {
        name: "command|docs",
        handler: Handler::Immediate(|_, args| Ok(docs::docs(args.from(2)))),
        arity: -2,
        flags: flags("loading stale"),
        tips: &["nondeterministic_output_order"],
        since: "7.0.0",
        summary: "Show the summary, complexity and syntax of the named commands, or of all commands",
        complexity: "O(M) for M commands returned",
        arguments: "[command-name...]",
        ..DEFAULTS
    },
    Command {
        name: "command|list",
        handler: Handler::Immediate(|_, args| Ok(introspect::list(args.from(2)))),
        arity: -2,
        flags: flags("loading stale"),
        tips: &["nondeterministic_output_order"],
        since: "7.0.0",
        summary: "List the names of the supported commands, optionally filtered by ACL category or by a pattern",
        complexity: "O(C) for C commands in the command table",
        arguments: "[FILTERBY filterby:<MODULE module-name|ACLCAT category|PATTERN pattern>]",
        ..DEFAULTS
    },
    Command {
        name: "command|getkeys",
        handler: Handler::Immediate(|_, args| Ok(introspect::get_keys(args.from(2), false))),
        arity: -3,
        flags: flags("loading stale"),
        since: "2.8.13",
        summary: "Show which arguments of a request are keys, without running the request",
        complexity: "O(A) for A arguments",
        arguments: "command [arg...]",
        ..DEFAULTS
    },
    Command {
        name: "command|getkeysandflags",
        handler: Handler::Immediate(|_, args| Ok(introspect::get_keys(args.from(2), true))),
        arity: -3,
        flags: flags("loading stale"),
        since: "7.0.0",
        summary: "Like COMMAND GETKEYS, but also show whether each key is read, written or deleted",
        complexity: "O(A) for A arguments",
        arguments: "command [arg...]",
        ..DEFAULTS
    },
    Command {
        name: "command|help",
        categories: categories("connection"),
        group: Group::Server,
        since: "5.0.0",
        ..HELP
    },
];
