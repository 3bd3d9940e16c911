//! Connection commands: authentication, protocol version and per-connection settings.

use gyre_protocol::Reply;

use crate::client::commands::{client, connection, consistency};
use crate::client::table::{
    self, CONTAINER, Command, Deprecation, Group, HELP, Handler, Traits, categories, flags,
};

/// Default values for the entries in this file.
const DEFAULTS: Command =
    Command { group: Group::Connection, categories: categories("connection"), ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "ping",
        handler: Handler::Immediate(|cx, args| connection::ping(cx.settings, args)),
        arity: -1,
        flags: flags("fast"),
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        traits: Traits::ALLOWED_WHILE_SUBSCRIBED,
        since: "1.0.0",
        summary: "Check that the node responds; it replies PONG, or repeats the message",
        arguments: "[message]",
        ..DEFAULTS
    },
    Command {
        name: "echo",
        handler: Handler::Immediate(|_, args| Ok(connection::echo(args))),
        arity: 2,
        flags: flags("loading stale fast"),
        since: "1.0.0",
        summary: "Reply with the argument, unchanged",
        arguments: "message",
        ..DEFAULTS
    },
    Command {
        name: "hello",
        handler: Handler::Immediate(|cx, args| {
            let auth_context = (&cx.shared.users, &**cx.node.config.load());
            let result = connection::hello(cx.settings, auth_context, args);
            connection::log_failed_login(cx, args, result)
        }),
        arity: -1,
        flags: flags("noscript loading stale fast no_auth allow_busy"),
        since: "6.0.0",
        summary: "Choose RESP2 or RESP3, and optionally log in and name the connection; the reply describes the node",
        arguments: "[arguments:(protover:integer [AUTH credentials:(username password)] [SETNAME clientname])]",
        ..DEFAULTS
    },
    Command {
        name: "auth",
        handler: Handler::Immediate(|cx, args| {
            let auth_context = (&cx.shared.users, &**cx.node.config.load());
            let result = connection::auth(cx.settings, auth_context, args);
            connection::log_failed_login(cx, args, result)
        }),
        arity: -2,
        flags: flags("noscript loading stale fast no_auth allow_busy"),
        since: "1.0.0",
        summary: "Log in with a password, as the named user or else as the default user",
        complexity: "O(P) for a user with P passwords",
        arguments: "[username] password",
        ..DEFAULTS
    },
    Command {
        name: "quit",
        handler: Handler::Immediate(|cx, _| Ok(connection::quit(cx.settings))),
        arity: -1,
        flags: flags("noscript loading stale fast no_auth allow_busy"),
        traits: Traits::SKIPS_MULTI_QUEUE.union(Traits::ALLOWED_WHILE_SUBSCRIBED),
        since: "1.0.0",
        summary: "Reply OK, and then disconnect",
        deprecated: Some(Deprecation { since: "7.2.0", replaced_by: "closing the socket" }),
        ..DEFAULTS
    },
    Command {
        name: "reset",
        handler: Handler::Immediate(|cx, _| {
            Ok(connection::reset(cx.settings, &cx.shared.users, &cx.node.config.load()))
        }),
        arity: 1,
        flags: flags("noscript loading stale fast no_auth allow_busy"),
        traits: Traits::SKIPS_MULTI_QUEUE.union(Traits::ALLOWED_WHILE_SUBSCRIBED),
        since: "6.2.0",
        summary: "Put this connection back into its initial state: user, database, protocol, transaction and subscriptions",
        ..DEFAULTS
    },
    Command {
        name: "select",
        handler: Handler::Immediate(|cx, args| connection::select(cx.settings, &cx.node.config.load(), args)),
        arity: 2,
        flags: flags("loading stale fast"),
        since: "1.0.0",
        summary: "Switch this connection to another numbered database; unlike in Redis Cluster, all databases are available",
        arguments: "index:integer",
        ..DEFAULTS
    },
    Command {
        name: "client",
        group: Group::Connection,
        since: "2.4.0",
        summary: "Inspect and configure client connections",
        ..CONTAINER
    },
    Command {
        name: "client|id",
        handler: Handler::Immediate(|cx, _| Ok(client::id(cx.settings))),
        arity: 2,
        flags: flags("noscript loading stale"),
        since: "5.0.0",
        summary: "Show the number that identifies this connection on its node",
        ..DEFAULTS
    },
    Command {
        name: "client|info",
        handler: Handler::Immediate(|cx, _| Ok(client::info(cx))),
        arity: 2,
        flags: flags("noscript loading stale"),
        tips: &["nondeterministic_output"],
        since: "6.2.0",
        summary: "Show this connection's line of CLIENT LIST",
        ..DEFAULTS
    },
    Command {
        name: "client|list",
        handler: Handler::Immediate(|cx, args| client::list(cx, args)),
        arity: -2,
        flags: flags("admin noscript loading stale"),
        tips: &["nondeterministic_output"],
        since: "2.4.0",
        summary: "Describe each client of this node on one line",
        complexity: "O(N) for N clients of the node",
        arguments: "[TYPE client-type:<NORMAL|MASTER|REPLICA|PUBSUB>] [ID client-id:integer...]",
        ..DEFAULTS
    },
    Command {
        name: "client|setname",
        handler: Handler::Immediate(|cx, args| client::setname(cx.settings, args)),
        arity: 3,
        flags: flags("noscript loading stale"),
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        since: "2.6.9",
        summary: "Label this connection, so that it can be recognized in CLIENT LIST",
        arguments: "connection-name",
        ..DEFAULTS
    },
    Command {
        name: "client|getname",
        handler: Handler::Immediate(|cx, _| Ok(client::getname(cx.settings))),
        arity: 2,
        flags: flags("noscript loading stale"),
        since: "2.6.9",
        summary: "Show the label that CLIENT SETNAME has set",
        ..DEFAULTS
    },
    Command {
        name: "client|setinfo",
        handler: Handler::Immediate(|cx, args| client::setinfo(cx.settings, args)),
        arity: 4,
        flags: flags("noscript loading stale"),
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        since: "7.2.0",
        summary: "Record the name or version of the client library, for CLIENT LIST",
        arguments: "attr:<LIB-NAME libname|LIB-VER libver>",
        ..DEFAULTS
    },
    Command {
        name: "client|unblock",
        handler: Handler::Immediate(|cx, args| client::unblock(&cx.shared.clients, args)),
        arity: -3,
        flags: flags("admin noscript loading stale"),
        since: "5.0.0",
        summary: "End the blocking command of another client of this node, either with a timeout reply or with an error",
        complexity: "O(log N) for N clients of the node",
        arguments: "client-id:integer [unblock-type:<TIMEOUT|ERROR>]",
        ..DEFAULTS
    },
    Command {
        name: "client|kill",
        handler: Handler::Immediate(|cx, args| {
            client::kill(cx.settings, (&cx.shared.clients, &cx.shared.users), args)
        }),
        arity: -3,
        flags: flags("admin noscript loading stale"),
        since: "2.4.0",
        summary: "Disconnect the clients of this node that match the given address or filters",
        complexity: "O(N) for N clients of the node",
        arguments: "filter:<ip-port|new-format:<[ID client-id:integer]|[TYPE type:<NORMAL|MASTER|SLAVE|REPLICA|PUBSUB>]|[USER username]|[ADDR ip-port]|[LADDR ip-port]|[SKIPME yes/no:<YES|NO>]>...>",
        ..DEFAULTS
    },
    Command {
        name: "client|reply",
        handler: Handler::Immediate(|cx, args| client::reply(cx.settings, args)),
        arity: 3,
        flags: flags("noscript loading stale"),
        since: "3.2.0",
        summary: "Suppress or resume replies on this connection, or suppress only the next reply",
        arguments: "action:<ON|OFF|SKIP>",
        ..DEFAULTS
    },
    Command {
        name: "client|no-evict",
        handler: Handler::Immediate(|cx, args| client::no_evict(cx.settings, args)),
        arity: 3,
        flags: flags("admin noscript loading stale"),
        since: "7.0.0",
        summary: "Set a flag that has no effect, because Gyre never evicts clients",
        arguments: "enabled:<ON|OFF>",
        ..DEFAULTS
    },
    Command {
        name: "client|no-touch",
        handler: Handler::Immediate(|cx, args| client::no_touch(cx.settings, args)),
        arity: 3,
        flags: flags("noscript loading stale"),
        since: "7.2.0",
        summary: "Set a flag that appears in CLIENT LIST, but has no effect on eviction",
        arguments: "enabled:<ON|OFF>",
        ..DEFAULTS
    },
    Command {
        name: "client|tracking",
        handler: Handler::Task(|cx, args| Box::pin(client::tracking::tracking(cx, args))),
        arity: -3,
        flags: flags("noscript loading stale"),
        since: "6.0.0",
        summary: "Start or stop sending invalidations for the keys that this client caches",
        complexity: "O(1), plus the cost of registering each PREFIX",
        arguments: "status:<ON|OFF> [REDIRECT client-id:integer] [PREFIX prefix]... [BCAST] [OPTIN] [OPTOUT] [NOLOOP]",
        ..DEFAULTS
    },
    Command {
        name: "client|caching",
        handler: Handler::Immediate(|cx, args| client::tracking::caching(cx.settings, args)),
        arity: 3,
        flags: flags("noscript loading stale"),
        since: "6.0.0",
        summary: "In OPTIN or OPTOUT mode, choose whether the keys that the next command reads are tracked",
        arguments: "mode:<YES|NO>",
        ..DEFAULTS
    },
    Command {
        name: "client|trackinginfo",
        handler: Handler::Immediate(|cx, _| Ok(client::tracking::info(cx.settings))),
        arity: 2,
        flags: flags("noscript loading stale"),
        since: "6.2.0",
        summary: "Show the options with which CLIENT TRACKING was enabled",
        ..DEFAULTS
    },
    Command {
        name: "client|getredir",
        handler: Handler::Immediate(|cx, _| Ok(Reply::Integer(client::tracking::redirect_id(cx.settings)))),
        arity: 2,
        flags: flags("noscript loading stale"),
        since: "6.0.0",
        summary: "Show the REDIRECT target of CLIENT TRACKING: 0 if there is none, -1 if tracking is off",
        ..DEFAULTS
    },
    Command {
        name: "client|help",
        categories: categories("connection"),
        group: Group::Connection,
        since: "5.0.0",
        ..HELP
    },
    Command {
        name: "consistency",
        handler: Handler::Immediate(|cx, args| consistency::consistency(cx.settings, args)),
        arity: -1,
        flags: flags("noscript loading stale fast"),
        group: Group::Gyre,
        since: "1.0.0",
        summary: "Set or show this connection's consistency levels and quorum mode (sloppy or strict)",
        arguments: "[READ] [WRITE] [level:<ONE|QUORUM|ALL>] [mode:<SLOPPY|STRICT>]",
        ..DEFAULTS
    },
    Command {
        name: "readonly",
        handler: Handler::Immediate(|cx, _| Ok(consistency::readonly(cx.settings))),
        arity: 1,
        flags: flags("loading stale fast"),
        group: Group::Cluster,
        since: "3.0.0",
        summary: "Lower this connection's read consistency to ONE",
        ..DEFAULTS
    },
    Command {
        name: "readwrite",
        handler: Handler::Immediate(|cx, _| Ok(consistency::readwrite(cx.settings))),
        arity: 1,
        flags: flags("loading stale fast"),
        group: Group::Cluster,
        since: "3.0.0",
        summary: "Restore the read consistency that applied before READONLY",
        ..DEFAULTS
    },
    Command {
        name: "asking",
        handler: Handler::Immediate(|_, _| Ok(Reply::Ok)),
        arity: 1,
        flags: flags("fast"),
        group: Group::Cluster,
        since: "3.0.0",
        summary: "Reply OK and do nothing, because Gyre never redirects a client",
        ..DEFAULTS
    },
];
