//! The specs of the connection commands: authentication, protocol version and per-connection settings.
//! `src/client/handlers.rs` maps them to their handlers.

use crate::spec::{CommandSpec, Group, Handler, ServerCommand, Traits};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Connection.command("ping", -1, Handler::Server(ServerCommand::Ping))
        .flags("fast").with(Traits::ALLOWED_WHILE_SUBSCRIBED)
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .arguments("[message]").since("1.0.0")
        .summary("Check that the node responds; it replies PONG, or repeats the message"),
    Group::Connection.command("echo", 2, Handler::Server(ServerCommand::Echo))
        .flags("loading stale fast").arguments("message").since("1.0.0")
        .summary("Reply with the argument, unchanged"),
    Group::Connection.command("hello", -1, Handler::Server(ServerCommand::Hello))
        .flags("noscript loading stale fast no_auth allow_busy")
        .arguments("[arguments:(protover:integer [AUTH credentials:(username password)] [SETNAME clientname])]")
        .since("6.0.0")
        .summary("Choose RESP2 or RESP3, and optionally log in and name the connection; the reply describes the node"),
    Group::Connection.command("auth", -2, Handler::Server(ServerCommand::Auth))
        .flags("noscript loading stale fast no_auth allow_busy")
        .arguments("[username] password").since("1.0.0").complexity("O(P) for a user with P passwords")
        .summary("Log in with a password, as the named user or else as the default user"),
    Group::Connection.command("quit", -1, Handler::Server(ServerCommand::Quit))
        .flags("noscript loading stale fast no_auth allow_busy").with(Traits::SKIPS_MULTI_QUEUE)
        .with(Traits::ALLOWED_WHILE_SUBSCRIBED)
        .since("1.0.0").deprecated("7.2.0", "closing the socket")
        .summary("Reply OK, and then disconnect"),
    Group::Connection.command("reset", 1, Handler::Server(ServerCommand::Reset))
        .flags("noscript loading stale fast no_auth allow_busy").with(Traits::SKIPS_MULTI_QUEUE)
        .with(Traits::ALLOWED_WHILE_SUBSCRIBED)
        .since("6.2.0")
        .summary("Put this connection back into its initial state: user, database, protocol, transaction and subscriptions"),
    Group::Connection.command("select", 2, Handler::Server(ServerCommand::Select))
        .flags("loading stale fast").arguments("index:integer").since("1.0.0")
        .summary("Switch this connection to another numbered database; unlike in Redis Cluster, all databases are available"),
    Group::Connection.container("client").since("2.4.0")
        .summary("Inspect and configure client connections"),
    Group::Connection.command("client|id", 2, Handler::Server(ServerCommand::ClientId))
        .flags("noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE).since("5.0.0")
        .summary("Show the number that identifies this connection on its node"),
    Group::Connection.command("client|info", 2, Handler::Server(ServerCommand::ClientInfo))
        .flags("noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE)
        .tips(&["nondeterministic_output"])
        .since("6.2.0")
        .summary("Show this connection's line of CLIENT LIST"),
    Group::Connection.command("client|list", -2, Handler::Server(ServerCommand::ClientList))
        .flags("admin noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE)
        .with(Traits::NODE_DIAGNOSTIC).tips(&["nondeterministic_output"])
        .arguments("[TYPE client-type:<NORMAL|MASTER|REPLICA|PUBSUB>] [ID client-id:integer...]")
        .since("2.4.0").complexity("O(N) for N clients of the node")
        .summary("Describe each client of this node on one line"),
    Group::Connection.command("client|setname", 3, Handler::Server(ServerCommand::ClientSetname))
        .flags("noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE)
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .arguments("connection-name").since("2.6.9")
        .summary("Label this connection, so that it can be recognized in CLIENT LIST"),
    Group::Connection.command("client|getname", 2, Handler::Server(ServerCommand::ClientGetname))
        .flags("noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE).since("2.6.9")
        .summary("Show the label that CLIENT SETNAME has set"),
    Group::Connection.command("client|setinfo", 4, Handler::Server(ServerCommand::ClientSetinfo))
        .flags("noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE)
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .arguments("attr:<LIB-NAME libname|LIB-VER libver>").since("7.2.0")
        .summary("Record the name or version of the client library, for CLIENT LIST"),
    Group::Connection.command("client|unblock", -3, Handler::Server(ServerCommand::ClientUnblock))
        .flags("admin noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE)
        .arguments("client-id:integer [unblock-type:<TIMEOUT|ERROR>]").since("5.0.0")
        .complexity("O(log N) for N clients of the node")
        .summary("End the blocking command of another client of this node, either with a timeout reply or with an error"),
    Group::Connection.command("client|kill", -3, Handler::Server(ServerCommand::ClientKill))
        .flags("admin noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE)
        .arguments("filter:<ip-port|new-format:<[ID client-id:integer]|[TYPE type:<NORMAL|MASTER|SLAVE|REPLICA|PUBSUB>]|[USER username]|[ADDR ip-port]|[LADDR ip-port]|[MAXAGE maxage:integer]|[SKIPME yes/no:<YES|NO>]>...>")
        .since("2.4.0").complexity("O(N) for N clients of the node")
        .summary("Disconnect the clients of this node that match the given address or filters"),
    Group::Connection.command("client|reply", 3, Handler::Server(ServerCommand::ClientReply))
        .flags("noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE)
        .arguments("action:<ON|OFF|SKIP>").since("3.2.0")
        .summary("Suppress or resume replies on this connection, or suppress only the next reply"),
    Group::Connection.command("client|no-evict", 3, Handler::Server(ServerCommand::ClientNoEvict))
        .flags("admin noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE)
        .arguments("enabled:<ON|OFF>").since("7.0.0")
        .summary("Set a flag that has no effect, because Gyre never evicts clients"),
    Group::Connection.command("client|no-touch", 3, Handler::Server(ServerCommand::ClientNoTouch))
        .flags("noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE)
        .arguments("enabled:<ON|OFF>").since("7.2.0")
        .summary("Set a flag that appears in CLIENT LIST, but has no effect on eviction"),
    Group::Connection.command("client|tracking", -3, Handler::Server(ServerCommand::ClientTracking))
        .flags("noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE)
        .arguments("status:<ON|OFF> [REDIRECT client-id:integer] [PREFIX prefix]... [BCAST] [OPTIN] [OPTOUT] [NOLOOP]")
        .since("6.0.0").complexity("O(1), plus the cost of registering each PREFIX")
        .summary("Start or stop sending invalidations for the keys that this client caches"),
    Group::Connection.command("client|caching", 3, Handler::Server(ServerCommand::ClientCaching))
        .flags("noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE)
        .arguments("mode:<YES|NO>").since("6.0.0")
        .summary("In OPTIN or OPTOUT mode, choose whether the keys that the next command reads are tracked"),
    Group::Connection.command("client|trackinginfo", 2, Handler::Server(ServerCommand::ClientTrackinginfo))
        .flags("noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE).since("6.2.0")
        .summary("Show the options with which CLIENT TRACKING was enabled"),
    Group::Connection.command("client|getredir", 2, Handler::Server(ServerCommand::ClientGetredir))
        .flags("noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE).since("6.0.0")
        .summary("Show the REDIRECT target of CLIENT TRACKING: 0 if there is none, -1 if tracking is off"),
    Group::Connection.command("client|pause", -3, Handler::Server(ServerCommand::ClientPause))
        .flags("admin noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE).arguments("timeout:integer [mode:<WRITE|ALL>]").since("3.0.0")
        .summary("Delay the commands or writes of this node's clients; other nodes continue to serve all keys"),
    Group::Connection.command("client|unpause", 2, Handler::Server(ServerCommand::ClientUnpause))
        .flags("admin noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE).since("6.2.0")
        .summary("End a pause early"),
    Group::Connection.command("client|capa", -3, Handler::Server(ServerCommand::ClientCapa))
        .flags("noscript loading stale").with(Traits::KEEPS_CACHING_OVERRIDE).arguments("capability...").since("8.0.0")
        .summary("Accept a Valkey client's capabilities; none has an effect, because Gyre never redirects"),
    Group::Connection.help("client|help").with(Traits::KEEPS_CACHING_OVERRIDE).since("5.0.0"),
    Group::Gyre.command("consistency", -1, Handler::Server(ServerCommand::Consistency))
        .flags("noscript loading stale fast").acl("connection")
        .arguments("[READ] [WRITE] [level:<ONE|QUORUM|ALL|LOCAL_ONE|LOCAL_QUORUM|LOCAL_ALL|EACH_QUORUM>] [mode:<SLOPPY|STRICT>]").since("1.0.0")
        .summary("Set or show this connection's consistency levels and quorum mode (sloppy or strict)"),
    Group::Cluster.command("readonly", 1, Handler::Server(ServerCommand::Readonly))
        .flags("loading stale fast").acl("connection").since("3.0.0")
        .summary("Lower this connection's read consistency to ONE"),
    Group::Cluster.command("readwrite", 1, Handler::Server(ServerCommand::Readwrite))
        .flags("loading stale fast").acl("connection").since("3.0.0")
        .summary("Restore the read consistency that applied before READONLY"),
    Group::Cluster.command("asking", 1, Handler::Server(ServerCommand::Asking))
        .flags("fast").acl("connection").since("3.0.0")
        .summary("Reply OK and do nothing, because Gyre never redirects a client"),
];
