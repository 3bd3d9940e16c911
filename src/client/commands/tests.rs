//! Tests that send commands as a client would, to a node that has not bootstrapped a cluster. They cover only
//! *immediate* commands: those to which the node replies at once from its local state (`Handler::Immediate`).

use std::sync::Arc;

use gyre_cluster::time::{MonoMicros, Now};
use gyre_commands::table::{self, resolve};
use gyre_protocol::{OwnedArgs, Reply, Writer};
use gyre_storage::{Store, UnixMillis};

use crate::client::commands::fixtures::{connect, settings};
use crate::client::commands::info;
use crate::client::context::SyncCommandContext;
use crate::client::handlers::{self, ServerHandler, server_handler};
use crate::client::registry::ClientEntry;
use crate::client::settings::SessionSettings;
use crate::client::shared::SharedState;
use crate::config::Config;
use crate::worker::mailbox::mailbox;
use crate::worker::node::Node;

/// A test client, together with the node to which it is connected. The node belongs to no cluster, and the
/// connection goes from 10.0.0.1:5000 to 10.0.0.2:6379.
struct Client {
    node: Node,
    shared: SharedState,
    entry: Arc<ClientEntry>,
    settings: SessionSettings,
}

impl Client {
    fn new() -> Client {
        let config = Config { workers: 1, ..Config::default() };
        let node = Node::new(config, Store::in_memory(), vec![mailbox().0]).unwrap();
        let settings = settings();
        let shared = SharedState::new(1, usize::MAX);
        shared.users.install(gyre_storage::Record::ABSENT);
        let entry = connect(&shared.clients, settings.clone(), 5000);
        Client { node, shared, entry, settings }
    }

    /// Sends the space-separated request `line`, which must name an immediate command or be invalid, and
    /// returns the reply.
    fn send(&mut self, line: &str) -> Reply {
        let args: OwnedArgs = line.split_whitespace().collect();
        let command = match resolve(args.args()) {
            Ok(command) => command,
            Err(error) => return error,
        };
        let Some(ServerHandler::Immediate(run)) = command.server_command().map(server_handler) else {
            panic!("{line}")
        };
        self.run_immediately(|cx| run(cx, args.args()).unwrap_or_else(Reply::from))
    }

    fn run_immediately(&mut self, handler: impl FnOnce(&mut SyncCommandContext<'_>) -> Reply) -> Reply {
        handler(&mut SyncCommandContext {
            settings: &mut self.settings,
            node: &self.node,
            shared: &self.shared,
            client: &self.entry,
            now: Now { mono: MonoMicros(0), wall: UnixMillis(1_700_000_000_000) },
        })
    }

    /// Sends `line`, and returns the RESP encoding of the reply as a string.
    fn send_and_encode(&mut self, line: &str) -> String {
        let mut out = Vec::new();
        self.send(line).write(&mut Writer::new(&mut out, self.settings.resp));
        String::from_utf8(out).unwrap()
    }

    /// The output of `INFO` on a node without keys.
    fn info(&mut self, sections: &str) -> String {
        let selected_sections =
            info::sections::selected(&sections.split_whitespace().map(str::as_bytes).collect::<Vec<_>>());
        match self.run_immediately(|cx| info::render(cx, &selected_sections, &[])) {
            Reply::Verbatim { text, .. } => String::from_utf8(text).unwrap(),
            other => panic!("not a text reply: {other:?}"),
        }
    }

    /// Sends `line`, and returns the contents of its bulk or verbatim reply.
    fn text_reply(&mut self, line: &str) -> String {
        match self.send(line) {
            Reply::Verbatim { text, .. } | Reply::Bulk(text) => String::from_utf8(text).unwrap(),
            other => panic!("not a text reply: {other:?}"),
        }
    }
}

#[test]
fn replies_match_redis_byte_for_byte() {
    for (line, reply) in [
        ("PING", "+PONG\r\n"),
        ("PING a", "$1\r\na\r\n"),
        ("ECHO a", "$1\r\na\r\n"),
        ("SELECT 3", "+OK\r\n"),
        ("RESET", "+RESET\r\n"),
        ("QUIT", "+OK\r\n"),
        ("CLIENT ID", ":7\r\n"),
        ("CLIENT GETNAME", "$-1\r\n"),
        ("CLIENT SETNAME me", "+OK\r\n"),
        ("CLIENT KILL ID 999", ":0\r\n"),
        ("CLIENT NO-EVICT on", "+OK\r\n"),
        ("CLIENT LIST TYPE pubsub", "$0\r\n\r\n"),
        ("CONFIG GET nothing", "*0\r\n"),
        ("CONFIG GET save", "*2\r\n$4\r\nsave\r\n$0\r\n\r\n"),
        ("CONFIG RESETSTAT", "+OK\r\n"),
        ("SLOWLOG GET", "*0\r\n"),
        ("SLOWLOG LEN", ":0\r\n"),
        ("LATENCY LATEST", "*0\r\n"),
        ("LATENCY RESET", ":0\r\n"),
        ("LATENCY HISTOGRAM ping", "*0\r\n"),
        ("CLUSTER KEYSLOT a", ":15495\r\n"),
        ("READONLY", "+OK\r\n"),
        ("ASKING", "+OK\r\n"),
        ("COMMAND GETKEYS get a", "*1\r\n$1\r\na\r\n"),
    ] {
        assert_eq!(Client::new().send_and_encode(line), reply, "{line}");
    }
}

#[test]
fn error_messages_match_redis() {
    let mut client = Client::new();
    for (line, text) in [
        ("PING a b", "ERR wrong number of arguments for 'ping' command"),
        ("SELECT 16", "ERR DB index is out of range"),
        ("HELLO 4", "NOPROTO unsupported protocol version"),
        ("CLIENT", "ERR wrong number of arguments for 'client' command"),
        ("CLIENT FOO", "ERR unknown subcommand 'FOO'. Try CLIENT HELP."),
        ("CLIENT ID x", "ERR wrong number of arguments for 'client|id' command"),
        ("CLIENT KILL foo", "ERR No such client"),
        ("CLIENT REPLY foo", "ERR syntax error"),
        ("CONFIG REWRITE", "ERR The server is running without a config file"),
        ("SLOWLOG GET a", "ERR count should be greater than or equal to -1"),
        ("LATENCY GRAPH foo", "ERR No samples available for event 'foo'"),
        ("CLUSTER FOO", "ERR unknown subcommand 'FOO'. Try CLUSTER HELP."),
        ("CLUSTER REPLICAS abc", "ERR Unknown node abc"),
        ("CLUSTER COUNT-FAILURE-REPORTS abc", "ERR Unknown node abc"),
    ] {
        assert_eq!(client.send_and_encode(line), format!("-{text}\r\n"), "{line}");
    }
    assert!(client.send_and_encode("DEBUG SLEEP 0").starts_with("-ERR DEBUG command not allowed"));
}

#[test]
fn a_node_without_a_cluster_advertises_the_address_that_the_client_connected_to() {
    let mut client = Client::new();
    let id = client.text_reply("CLUSTER MYID");
    assert_eq!(
        client.text_reply("CLUSTER NODES"),
        format!("{id} 10.0.0.2:6379@16379 myself,master - 0 0 0 connected\n")
    );
    assert_eq!(client.send("CLUSTER SLOTS"), Reply::Array(Vec::new()));
    let info = client.text_reply("CLUSTER INFO");
    assert!(info.contains("cluster_state:fail\r\n") && info.contains("cluster_slots_assigned:0\r\n"));
    assert_eq!(client.send(&format!("CLUSTER COUNT-FAILURE-REPORTS {id}")), Reply::Integer(0));
}

#[test]
fn info_has_the_fields_that_client_libraries_read() {
    let mut client = Client::new();
    let info = client.info("");
    for field in [
        "redis_version:8.8",
        "redis_mode:standalone",
        "gyre_version:",
        "role:master",
        "loading:0",
        "connected_clients:1",
        "blocked_clients:0",
        "used_memory:",
        "tcp_port:6379",
        "cluster_enabled:0",
        "cluster_bootstrapped:0",
        "aof_enabled:1",
    ] {
        assert!(info.contains(&format!("\r\n{field}")), "{field}");
    }
    for mode in ["STRICT", "SLOPPY"] {
        client.node.config.rcu(|config| config.with_parameters(&[("quorum-mode", mode)]).unwrap());
        assert!(client.info("gyre").contains(&format!("\r\nquorum_mode:{mode}\r\n")));
    }
    assert!(!info.contains("# Commandstats") && client.info("all").contains("# Commandstats"));
    assert!(client.info("replication").starts_with("# Replication\r\nrole:master\r\n"));
}

#[test]
fn client_list_shows_the_current_settings_of_the_calling_client() {
    let mut client = Client::new();
    client.send("CLIENT SETNAME me");
    client.send("SELECT 4");
    let list = client.text_reply("CLIENT LIST");
    assert_eq!(list.lines().count(), 1);
    assert!(list.contains(" name=me ") && list.contains(" db=4 ") && list.contains(" cmd=client|list "));
    assert!(client.text_reply("CLIENT INFO").contains(" cmd=client|info "));
}

#[test]
fn every_immediate_command_succeeds_or_returns_an_error_code_when_given_its_minimum_number_of_arguments() {
    for command in table::all().iter().filter(|command| {
        // SHUTDOWN would stop the test process.
        command.name != "shutdown"
            && matches!(command.server_command().map(server_handler), Some(ServerHandler::Immediate(_)))
    }) {
        let argument_count = command.arity.unsigned_abs() - command.name.split('|').count();
        let line = format!("{} {}", command.name.replace('|', " "), "x ".repeat(argument_count));
        if let Reply::Error(text) = Client::new().send(&line) {
            let code = text.split(' ').next().unwrap_or_default();
            assert!(!code.is_empty() && code.bytes().all(|byte| byte.is_ascii_uppercase()), "{line}: {text}");
        }
    }
}

/// A command with keys may have to wait for replicas, which only a handler that runs as an async task
/// (`ServerHandler::Task`) can do.
#[test]
fn a_command_with_keys_always_has_a_task_handler() {
    for command in table::all() {
        assert!(!command.has_keys() || handlers::runs_as_task(command), "{}", command.name);
    }
}
