//! ACL commands, which manage users and their permissions.

use gyre_protocol::Reply;

use crate::client::commands::acl;
use crate::client::table::{self, CONTAINER, Command, Group, HELP, Handler, flags};

/// Default values for the entries in this file.
const DEFAULTS: Command = Command {
    group: Group::Server,
    arity: 2,
    flags: flags("admin noscript loading stale"),
    since: "6.0.0",
    ..table::DEFAULTS
};

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "acl",
        group: Group::Server,
        since: "6.0.0",
        summary: "Manage the cluster's users and their permissions",
        ..CONTAINER
    },
    Command {
        name: "acl|cat",
        handler: Handler::Immediate(|_, args| acl::cat(args)),
        arity: -2,
        flags: flags("noscript loading stale"),
        summary: "Show the category names that ACL rules accept, or show the commands in one category",
        complexity: "O(C) for C commands in the command table",
        arguments: "[categoryname]",
        ..DEFAULTS
    },
    Command {
        name: "acl|deluser",
        handler: Handler::Task(|cx, args| Box::pin(acl::deluser(cx, args))),
        arity: -3,
        summary: "Delete users on all nodes, and close their connections",
        complexity: "O(M log N) for M users given and N users in the cluster",
        arguments: "username...",
        ..DEFAULTS
    },
    Command {
        name: "acl|dryrun",
        handler: Handler::Immediate(|cx, args| acl::dryrun(cx, args)),
        arity: -4,
        since: "7.0.0",
        summary: "Check whether a user may run a command with the given arguments, without running it",
        complexity: "O(R * A) for R rules and A arguments",
        arguments: "username command [arg...]",
        ..DEFAULTS
    },
    Command {
        name: "acl|genpass",
        handler: Handler::Immediate(|_, args| acl::genpass(args)),
        arity: -2,
        flags: flags("noscript loading stale"),
        summary: "Create a random hexadecimal password, of 256 bits by default",
        arguments: "[bits:integer]",
        ..DEFAULTS
    },
    Command {
        name: "acl|getuser",
        handler: Handler::Immediate(|cx, args| Ok(acl::getuser(cx, args))),
        arity: 3,
        summary: "Describe one user: flags, password hashes, and allowed commands, keys and channels",
        complexity: "O(R) for a user with R rules",
        arguments: "username",
        ..DEFAULTS
    },
    Command {
        name: "acl|list",
        handler: Handler::Immediate(|cx, _| Ok(acl::list(cx))),
        summary: "Print every user as one line of rules",
        complexity: "O(R) for a total of R rules across all users",
        ..DEFAULTS
    },
    Command {
        name: "acl|load",
        handler: Handler::Task(|cx, _| Box::pin(acl::load(cx))),
        summary: "Refresh this node's copy of the cluster's users immediately",
        complexity: "O(R) for a total of R rules across all users",
        ..DEFAULTS
    },
    Command {
        name: "acl|log",
        handler: Handler::Immediate(|cx, args| acl::log(cx, args)),
        arity: -2,
        summary: "Read or clear this node's log of failed logins and permission errors",
        complexity: "O(M) for M entries returned",
        arguments: "[operation:<count:integer|RESET>]",
        ..DEFAULTS
    },
    Command {
        name: "acl|save",
        handler: Handler::Immediate(|_, _| Ok(Reply::Ok)),
        summary: "Reply OK and do nothing, because users are persisted whenever they change",
        ..DEFAULTS
    },
    Command {
        name: "acl|setuser",
        handler: Handler::Task(|cx, args| Box::pin(acl::setuser(cx, args))),
        arity: -3,
        summary: "Apply rules to a user on all nodes; the user is created if it does not exist",
        complexity: "O(R) for a user with R rules",
        arguments: "username [rule...]",
        ..DEFAULTS
    },
    Command {
        name: "acl|users",
        handler: Handler::Immediate(|cx, _| Ok(acl::users(cx))),
        summary: "List the names of the cluster's users",
        complexity: "O(N) for N users",
        ..DEFAULTS
    },
    Command {
        name: "acl|whoami",
        handler: Handler::Immediate(|cx, _| Ok(acl::whoami(cx))),
        flags: flags("noscript loading stale"),
        summary: "Show which user this connection is logged in as",
        ..DEFAULTS
    },
    Command { name: "acl|help", group: Group::Server, since: "6.0.0", ..HELP },
];
