//! The connection itself: who is there, in which version, with which settings.

use gyre_protocol::Reply;

use crate::client::commands::{client, connection, consistency};
use crate::client::table::{self, CONTAINER, Command, Deprecation, Group, HELP, Run, categories, flags};

/// What rows leave out.
const ROW: Command = Command { group: Group::Connection, categories: categories("connection"), ..table::ROW };

pub(super) const ROWS: &[Command] = &[
    Command {
        name: "ping",
        run: Run::AtOnce(|cx, args| connection::ping(cx.settings, args)),
        arity: -1,
        flags: flags("fast"),
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        since: "1.0.0",
        summary: "Ping the server",
        arguments: "[message]",
        ..ROW
    },
    Command {
        name: "echo",
        run: Run::AtOnce(|_, args| Ok(connection::echo(args))),
        arity: 2,
        flags: flags("loading stale fast"),
        since: "1.0.0",
        summary: "Echo the given string",
        arguments: "message",
        ..ROW
    },
    Command {
        name: "hello",
        run: Run::AtOnce(|cx, args| {
            let door = (&cx.shared.users, &**cx.node.config.load());
            let answered = connection::hello(cx.settings, door, args);
            connection::logged(cx, args, answered)
        }),
        arity: -1,
        flags: flags("noscript loading stale fast no_auth allow_busy"),
        since: "6.0.0",
        summary: "Handshake with Redis",
        arguments: "[arguments:(protover:integer [AUTH credentials:(username password)] [SETNAME clientname])]",
        ..ROW
    },
    Command {
        name: "auth",
        run: Run::AtOnce(|cx, args| {
            let door = (&cx.shared.users, &**cx.node.config.load());
            let answered = connection::auth(cx.settings, door, args);
            connection::logged(cx, args, answered)
        }),
        arity: -2,
        flags: flags("noscript loading stale fast no_auth allow_busy"),
        since: "1.0.0",
        summary: "Authenticate to the server",
        complexity: "O(N) where N is the number of passwords defined for the user",
        arguments: "[username] password",
        ..ROW
    },
    Command {
        name: "quit",
        run: Run::AtOnce(|cx, _| Ok(connection::quit(cx.settings))),
        arity: -1,
        flags: flags("noscript loading stale fast no_auth allow_busy"),
        since: "1.0.0",
        summary: "Close the connection",
        deprecated: Some(Deprecation { since: "7.2.0", replaced_by: "just closing the connection" }),
        ..ROW
    },
    Command {
        name: "reset",
        run: Run::AtOnce(|cx, _| {
            Ok(connection::reset(cx.settings, &cx.shared.users, &cx.node.config.load()))
        }),
        arity: 1,
        flags: flags("noscript loading stale fast no_auth allow_busy"),
        since: "6.2.0",
        summary: "Reset the connection",
        ..ROW
    },
    Command {
        name: "select",
        run: Run::AtOnce(|cx, args| connection::select(cx.settings, &cx.node.config.load(), args)),
        arity: 2,
        flags: flags("loading stale fast"),
        since: "1.0.0",
        summary: "Change the selected database for the current connection",
        arguments: "index:integer",
        ..ROW
    },
    Command {
        name: "client",
        group: Group::Connection,
        since: "2.4.0",
        summary: "A container for client connection commands",
        ..CONTAINER
    },
    Command {
        name: "client|id",
        run: Run::AtOnce(|cx, _| Ok(client::id(cx.settings))),
        arity: 2,
        flags: flags("noscript loading stale"),
        since: "5.0.0",
        summary: "Returns the client ID for the current connection",
        ..ROW
    },
    Command {
        name: "client|info",
        run: Run::AtOnce(|cx, _| Ok(client::info(cx))),
        arity: 2,
        flags: flags("noscript loading stale"),
        tips: &["nondeterministic_output"],
        since: "6.2.0",
        summary: "Returns information about the current client connection.",
        ..ROW
    },
    Command {
        name: "client|list",
        run: Run::AtOnce(|cx, args| client::list(cx, args)),
        arity: -2,
        flags: flags("admin noscript loading stale"),
        tips: &["nondeterministic_output"],
        since: "2.4.0",
        summary: "Get the list of client connections",
        complexity: "O(N) where N is the number of client connections",
        arguments: "[TYPE client-type:<NORMAL|MASTER|REPLICA|PUBSUB>] [ID client-id:integer...]",
        ..ROW
    },
    Command {
        name: "client|setname",
        run: Run::AtOnce(|cx, args| client::setname(cx.settings, args)),
        arity: 3,
        flags: flags("noscript loading stale"),
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        since: "2.6.9",
        summary: "Set the current connection name",
        arguments: "connection-name",
        ..ROW
    },
    Command {
        name: "client|getname",
        run: Run::AtOnce(|cx, _| Ok(client::getname(cx.settings))),
        arity: 2,
        flags: flags("noscript loading stale"),
        since: "2.6.9",
        summary: "Get the current connection name",
        ..ROW
    },
    Command {
        name: "client|setinfo",
        run: Run::AtOnce(|cx, args| client::setinfo(cx.settings, args)),
        arity: 4,
        flags: flags("noscript loading stale"),
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        since: "7.2.0",
        summary: "Sets information specific to the client or connection.",
        arguments: "attr:<LIB-NAME libname|LIB-VER libver>",
        ..ROW
    },
    Command {
        name: "client|unblock",
        run: Run::AtOnce(|cx, args| client::unblock(&cx.shared.clients, args)),
        arity: -3,
        flags: flags("admin noscript loading stale"),
        since: "5.0.0",
        summary: "Unblock a client blocked in a blocking command from a different connection",
        complexity: "O(log N) where N is the number of client connections",
        arguments: "client-id:integer [unblock-type:<TIMEOUT|ERROR>]",
        ..ROW
    },
    Command {
        name: "client|kill",
        run: Run::AtOnce(|cx, args| client::kill(cx.settings, (&cx.shared.clients, &cx.shared.users), args)),
        arity: -3,
        flags: flags("admin noscript loading stale"),
        since: "2.4.0",
        summary: "Kill the connection of a client",
        complexity: "O(N) where N is the number of client connections",
        arguments: "filter:<ip-port|new-format:<[ID client-id:integer]|[TYPE type:<NORMAL|MASTER|SLAVE|REPLICA|PUBSUB>]|[USER username]|[ADDR ip-port]|[LADDR ip-port]|[SKIPME yes/no:<YES|NO>]>...>",
        ..ROW
    },
    Command {
        name: "client|reply",
        run: Run::AtOnce(|cx, args| client::reply(cx.settings, args)),
        arity: 3,
        flags: flags("noscript loading stale"),
        since: "3.2.0",
        summary: "Instruct the server whether to reply to commands",
        arguments: "action:<ON|OFF|SKIP>",
        ..ROW
    },
    Command {
        name: "client|no-evict",
        run: Run::AtOnce(|cx, args| client::no_evict(cx.settings, args)),
        arity: 3,
        flags: flags("admin noscript loading stale"),
        since: "7.0.0",
        summary: "Set client eviction mode for the current connection",
        arguments: "enabled:<ON|OFF>",
        ..ROW
    },
    Command {
        name: "client|no-touch",
        run: Run::AtOnce(|cx, args| client::no_touch(cx.settings, args)),
        arity: 3,
        flags: flags("noscript loading stale"),
        since: "7.2.0",
        summary: "Controls whether commands sent by the client affect the LRU/LFU of accessed keys.",
        arguments: "enabled:<ON|OFF>",
        ..ROW
    },
    Command {
        name: "client|tracking",
        run: Run::Task(|cx, args| Box::pin(client::tracking::tracking(cx, args))),
        arity: -3,
        flags: flags("noscript loading stale"),
        since: "6.0.0",
        summary: "Controls server-assisted client-side caching for the connection.",
        complexity: "O(1). Some options may introduce additional complexity.",
        arguments: "status:<ON|OFF> [REDIRECT client-id:integer] [PREFIX prefix]... [BCAST] [OPTIN] [OPTOUT] [NOLOOP]",
        ..ROW
    },
    Command {
        name: "client|caching",
        run: Run::AtOnce(|cx, args| client::tracking::caching(cx.settings, args)),
        arity: 3,
        flags: flags("noscript loading stale"),
        since: "6.0.0",
        summary: "Instructs the server whether to track the keys in the next request.",
        arguments: "mode:<YES|NO>",
        ..ROW
    },
    Command {
        name: "client|trackinginfo",
        run: Run::AtOnce(|cx, _| Ok(client::tracking::info(cx.settings))),
        arity: 2,
        flags: flags("noscript loading stale"),
        since: "6.2.0",
        summary: "Returns information about server-assisted client-side caching for the connection.",
        ..ROW
    },
    Command {
        name: "client|getredir",
        run: Run::AtOnce(|cx, _| Ok(Reply::Integer(client::tracking::redirection(cx.settings)))),
        arity: 2,
        flags: flags("noscript loading stale"),
        since: "6.0.0",
        summary: "Returns the client ID to which the connection's tracking notifications are redirected.",
        ..ROW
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
        run: Run::AtOnce(|cx, args| consistency::consistency(cx.settings, args)),
        arity: -1,
        flags: flags("noscript loading stale fast"),
        group: Group::Gyre,
        since: "1.0.0",
        summary: "Sets or shows how many replicas must answer the reads and writes of this connection.",
        arguments: "[READ] [WRITE] [level:<ONE|QUORUM|ALL>] [mode:<SLOPPY|STRICT>]",
        ..ROW
    },
    Command {
        name: "readonly",
        run: Run::AtOnce(|cx, _| Ok(consistency::readonly(cx.settings))),
        arity: 1,
        flags: flags("loading stale fast"),
        group: Group::Cluster,
        since: "3.0.0",
        summary: "Enables read queries for a connection to a cluster replica node",
        ..ROW
    },
    Command {
        name: "readwrite",
        run: Run::AtOnce(|cx, _| Ok(consistency::readwrite(cx.settings))),
        arity: 1,
        flags: flags("loading stale fast"),
        group: Group::Cluster,
        since: "3.0.0",
        summary: "Disables read queries for a connection to a cluster replica node",
        ..ROW
    },
    Command {
        name: "asking",
        run: Run::AtOnce(|_, _| Ok(Reply::Ok)),
        arity: 1,
        flags: flags("fast"),
        group: Group::Cluster,
        since: "3.0.0",
        summary: "Sent by cluster clients after an -ASK redirect",
        ..ROW
    },
];
