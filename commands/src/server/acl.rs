//! The specs of the `ACL` subcommands, which manage users and their permissions. `src/client/handlers.rs`
//! maps them to their handlers.

use crate::spec::{CommandSpec, Group, Handler, ServerCommand, Traits};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Server.container("acl").since("6.0.0")
        .summary("Manage the cluster's users and their permissions"),
    Group::Server.command("acl|cat", -2, Handler::Server(ServerCommand::AclCat))
        .flags("noscript loading stale")
        .arguments("[categoryname]").since("6.0.0").complexity("O(C) for C commands in the command table")
        .summary("Show the category names that ACL rules accept, or show the commands in one category"),
    Group::Server.command("acl|deluser", -3, Handler::Server(ServerCommand::AclDeluser))
        .flags("admin noscript loading stale")
        .arguments("username...").since("6.0.0")
        .complexity("O(M log N) for M users given and N users in the cluster")
        .summary("Delete users on all nodes, and close their connections"),
    Group::Server.command("acl|dryrun", -4, Handler::Server(ServerCommand::AclDryrun))
        .flags("admin noscript loading stale")
        .arguments("username command [arg...]").since("7.0.0")
        .complexity("O(R * A) for R rules and A arguments")
        .summary("Check whether a user may run a command with the given arguments, without running it"),
    Group::Server.command("acl|genpass", -2, Handler::Server(ServerCommand::AclGenpass))
        .flags("noscript loading stale").arguments("[bits:integer]").since("6.0.0")
        .summary("Create a random hexadecimal password, of 256 bits by default"),
    Group::Server.command("acl|getuser", 3, Handler::Server(ServerCommand::AclGetuser))
        .flags("admin noscript loading stale")
        .arguments("username").since("6.0.0").complexity("O(R) for a user with R rules")
        .summary("Describe one user: flags, password hashes, and allowed commands, keys and channels"),
    Group::Server.command("acl|list", 2, Handler::Server(ServerCommand::AclList))
        .flags("admin noscript loading stale")
        .since("6.0.0").complexity("O(R) for a total of R rules across all users")
        .summary("Print every user as one line of rules"),
    Group::Server.command("acl|load", 2, Handler::Server(ServerCommand::AclLoad))
        .flags("admin noscript loading stale")
        .since("6.0.0").complexity("O(R) for a total of R rules across all users")
        .summary("Replace the cluster's users with those in the aclfile; without one, refresh this node's copy of the users"),
    Group::Server.command("acl|log", -2, Handler::Server(ServerCommand::AclLog))
        .flags("admin noscript loading stale").with(Traits::NODE_DIAGNOSTIC)
        .arguments("[operation:<count:integer|RESET>]").since("6.0.0")
        .complexity("O(M) for M entries returned")
        .summary("Read or clear this node's log of failed logins and permission errors"),
    Group::Server.command("acl|save", 2, Handler::Server(ServerCommand::AclSave))
        .flags("admin noscript loading stale").since("6.0.0")
        .summary("Write the users to the aclfile, if there is one; the cluster persists them whenever they change"),
    Group::Server.command("acl|setuser", -3, Handler::Server(ServerCommand::AclSetuser))
        .flags("admin noscript loading stale")
        .arguments("username [rule...]").since("6.0.0").complexity("O(R) for a user with R rules")
        .summary("Apply rules to a user on all nodes; the user is created if it does not exist"),
    Group::Server.command("acl|users", 2, Handler::Server(ServerCommand::AclUsers))
        .flags("admin noscript loading stale").since("6.0.0").complexity("O(N) for N users")
        .summary("List the names of the cluster's users"),
    Group::Server.command("acl|whoami", 2, Handler::Server(ServerCommand::AclWhoami))
        .flags("noscript loading stale").since("6.0.0")
        .summary("Show which user this connection is logged in as"),
    Group::Server.help("acl|help").since("6.0.0"),
];
