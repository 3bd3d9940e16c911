//! `VC.GET`, `VC.SET` and `VC.DEL`: their replies and errors, the effect of other commands on keys with
//! siblings, and the survival of siblings when nodes crash.
//!
//! A causal context *covers* the values that `VC.GET` returned with it, and a write with that context
//! replaces exactly those values. A *plain* command is one that takes no context, such as `SET`, and a
//! *plain* value is one that such a command has written.

use crate::support::cart::{CartCluster, NetworkEvent, Side, run_cart_example};
use crate::support::{Client, Cluster, Reply, eventually_equals};

/// Returns the causal context and the sibling values of a key.
fn vc_get(client: &mut Client, key: &str) -> (String, Vec<String>) {
    let [context, values] = <[Reply; 2]>::try_from(client.run(&format!("VC.GET {key}")).array())
        .expect("the reply has a context and values");
    (context.text(), values.array().into_iter().map(Reply::text).collect())
}

/// Runs `VC.SET` and returns its reply.
fn vc_set(client: &mut Client, key: &str, context: &str, value: &str) -> Reply {
    client.call(&[b"VC.SET", key.as_bytes(), context.as_bytes(), value.as_bytes()])
}

fn error_of(client: &mut Client, arguments: &[&str]) -> String {
    let arguments: Vec<&[u8]> = arguments.iter().map(|argument| argument.as_bytes()).collect();
    client.call(&arguments).error().to_string()
}

#[test]
fn writes_with_a_context_are_rejected_in_transactions_and_scripts() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    for command in [&["VC.SET", "k", "", "v"][..], &["VC.DEL", "k", ""]] {
        assert_eq!(client.run("MULTI"), Reply::ok());
        assert!(error_of(&mut client, command).contains("not allowed inside a transaction"));
        assert!(client.run("EXEC").error().starts_with("EXECABORT"));
        let script = [&["EVAL", "return redis.call(unpack(ARGV))", "0"], command].concat();
        assert!(error_of(&mut client, &script).contains("not allowed from script"));
    }
    assert_eq!(client.run("MSET k 1 j 2"), Reply::ok());
}

#[test]
fn siblings_coexist_until_a_write_has_a_context_that_covers_them() {
    let cluster = Cluster::start(3);
    let mut clients = cluster.clients();
    assert_eq!(vc_get(&mut clients[0], "k"), (String::new(), vec![]));
    assert_eq!(vc_set(&mut clients[0], "k", "", "a"), Reply::ok());
    assert_eq!(vc_set(&mut clients[1], "k", "", "b"), Reply::ok());
    let (context, values) = vc_get(&mut clients[2], "k");
    assert_eq!(values, ["b", "a"]);
    assert_eq!(vc_set(&mut clients[2], "k", "", "c"), Reply::ok());
    assert_eq!(vc_set(&mut clients[0], "k", &context, "ab"), Reply::ok());
    assert_eq!(vc_get(&mut clients[1], "k").1, ["ab", "c"]);
    assert_eq!(vc_set(&mut clients[0], "k", &context, "again"), Reply::ok());
    let (context, values) = vc_get(&mut clients[1], "k");
    assert_eq!(values, ["again", "ab", "c"], "a reused context must not cover later writes");
    assert_eq!(clients[0].run(&format!("VC.DEL k {context}")), Reply::Integer(3));
    assert_eq!(clients[0].run(&format!("VC.DEL k {context}")), Reply::Integer(0));
    assert_eq!(vc_get(&mut clients[2], "k").1, Vec::<String>::new());
    assert_eq!(clients[1].run("EXISTS k"), Reply::Integer(0));
}

#[test]
fn siblings_expire_independently() {
    let cluster = Cluster::start(3);
    let client = &mut cluster.client(0);
    assert_eq!(client.call(&[b"VC.SET", b"k", b"", b"soon", b"PX", b"300"]), Reply::ok());
    assert_eq!(client.call(&[b"vc.set", b"k", b"", b"later", b"ex", b"1000"]), Reply::ok());
    let ttl = client.run("TTL k").integer();
    assert!((990..=1000).contains(&ttl), "{ttl}");
    crate::support::eventually_equals(
        "the sibling with the short TTL expires",
        &vec!["later".to_string()],
        || vc_get(&mut cluster.client(1), "k").1,
    );
    for (arguments, text) in [
        (&["VC.SET", "k", "", "v", "EX", "0"][..], "ERR invalid expire time in 'vc.set' command"),
        (&["VC.SET", "k", "", "v", "NX"], "ERR syntax error"),
        (&["VC.SET", "k", "", "v", "EX"], "ERR syntax error"),
        (&["VC.SET", "k", "", "v", "EX", "1", "PX", "1"], "ERR syntax error"),
        (&["VC.SET", "k", ""], "ERR wrong number of arguments for 'vc.set' command"),
        (&["VC.DEL", "k"], "ERR wrong number of arguments for 'vc.del' command"),
    ] {
        assert_eq!(error_of(client, arguments), text, "{arguments:?}");
    }
}

#[test]
fn a_context_that_is_invalid_or_belongs_to_another_key_is_rejected_with_a_specific_error() {
    let cluster = Cluster::start(3);
    let client = &mut cluster.client(0);
    vc_set(client, "k", "", "v");
    let (context, _) = vc_get(client, "k");
    let invalid_context_error =
        "BADCONTEXT the context is corrupt, truncated or forged, or belongs to another cluster";
    let other_key_error = "BADCONTEXT the context belongs to another key or database";
    let wrong_last_char = if context.ends_with('A') { "Q" } else { "A" };
    let tampered_context = format!("{}{wrong_last_char}", &context[..context.len() - 1]);
    for context in ["x", "not a context", &context[..20], &tampered_context, &"A".repeat(100_000)] {
        assert_eq!(error_of(client, &["VC.SET", "k", context, "v"]), invalid_context_error, "{context:?}");
        assert_eq!(error_of(client, &["VC.DEL", "k", context]), invalid_context_error, "{context:?}");
    }
    assert_eq!(error_of(client, &["VC.SET", "other", &context, "v"]), other_key_error);
    client.run("SELECT 1");
    assert_eq!(error_of(client, &["VC.SET", "k", &context, "v"]), other_key_error);
    let other_cluster = Cluster::start(1);
    let other_cluster_client = &mut other_cluster.client(0);
    assert_eq!(error_of(other_cluster_client, &["VC.SET", "k", &context, "v"]), invalid_context_error);
    let oversized_value = vec![b'x'; (8 << 20) + 1];
    let reply = other_cluster_client.call(&[b"VC.SET", b"k", b"", &oversized_value]);
    assert_eq!(reply.error(), "ERR value exceeds the maximum size of a sibling (8 MiB)");
    assert_eq!(vc_get(client, "k").1, Vec::<String>::new(), "database 1 has no such key");
}

#[test]
fn plain_reads_return_the_newest_sibling_and_plain_writes_replace_all_siblings() {
    let cluster = Cluster::start(3);
    let mut clients = cluster.clients();
    let client = &mut clients[0];
    let reset_to_two_siblings = |client: &mut Client| {
        client.run("DEL k");
        vc_set(client, "k", "", "10");
        vc_set(client, "k", "", "20");
        assert_eq!(vc_get(client, "k").1, ["20", "10"]);
    };
    reset_to_two_siblings(client);
    for (command, reply) in [
        ("GET k", Reply::bulk("20")),
        ("STRLEN k", Reply::Integer(2)),
        ("TYPE k", Reply::Simple("string".into())),
        ("OBJECT ENCODING k", Reply::bulk("int")),
        ("TTL k", Reply::Integer(-1)),
        ("EXISTS k", Reply::Integer(1)),
        ("MGET k absent", Reply::Array(vec![Reply::bulk("20"), Reply::Null])),
        ("COPY k copied", Reply::Integer(1)),
        ("GET copied", Reply::bulk("20")),
    ] {
        assert_eq!(client.run(command), reply, "{command}");
    }
    assert_eq!(vc_get(client, "k").1, ["20", "10"], "reads must not change the siblings");
    for (command, reply, remaining_value) in [
        ("SET k plain", Reply::ok(), Some("plain")),
        ("DEL k", Reply::Integer(1), None),
        ("GETDEL k", Reply::bulk("20"), None),
        ("APPEND k x", Reply::Integer(3), Some("20x")),
        ("INCR k", Reply::Integer(21), Some("21")),
        ("EXPIRE k 100", Reply::Integer(1), Some("20")),
        ("GETSET k new", Reply::bulk("20"), Some("new")),
    ] {
        reset_to_two_siblings(client);
        let (context, _) = vc_get(client, "k");
        assert_eq!(client.run(command), reply, "{command}");
        assert_eq!(vc_get(client, "k").1, remaining_value.into_iter().collect::<Vec<_>>(), "{command}");
        vc_set(client, "k", &context, "late");
        let values = vc_get(client, "k").1;
        let expected: Vec<&str> = ["late"].into_iter().chain(remaining_value).collect();
        assert_eq!(values, expected, "after {command} the old context must not cover the new value");
    }
    reset_to_two_siblings(client);
    assert_eq!(client.run("RENAME k moved"), Reply::ok());
    assert_eq!((vc_get(client, "k").1.len(), client.run("GET moved")), (0, Reply::bulk("20")));
    reset_to_two_siblings(client);
    client.run("FLUSHDB");
    assert_eq!(vc_get(client, "k").1.len(), 0);
}

#[test]
fn vc_set_keeps_a_plain_value_as_a_sibling_unless_the_context_covers_that_value() {
    let cluster = Cluster::start(3);
    let mut clients = cluster.clients();
    clients[0].run("SET k plain");
    let (context, values) = vc_get(&mut clients[1], "k");
    assert_eq!(values, ["plain"]);
    vc_set(&mut clients[2], "k", "", "blind");
    assert_eq!(vc_get(&mut clients[0], "k").1, ["blind", "plain"]);
    vc_set(&mut clients[1], "k", &context, "seen");
    assert_eq!(vc_get(&mut clients[0], "k").1, ["seen", "blind"]);
    clients[0].run("INCRBY n 5");
    let (context, values) = vc_get(&mut clients[1], "n");
    assert_eq!(values, ["5"], "VC.GET returns a counter as a single value");
    vc_set(&mut clients[1], "n", &context, "7");
    assert_eq!(
        (vc_get(&mut clients[2], "n").1, clients[0].run("INCR n")),
        (vec!["7".into()], Reply::Integer(8))
    );
}

#[test]
fn vc_get_has_the_same_reply_in_resp2_and_resp3_and_the_command_table_lists_the_vc_commands() {
    let cluster = Cluster::start(1);
    let client = &mut cluster.client(0);
    vc_set(client, "k", "", "v");
    let resp2_reply = client.run("VC.GET k");
    client.send_raw(b"HELLO 3\r\n").unwrap();
    // Skip the reply to `HELLO`, which is a map, by reading everything up to the reply to `PING`.
    let mut send_requests = || client.send_raw(b"PING\r\nVC.GET k\r\n").unwrap();
    send_requests();
    loop {
        match client.receive() {
            Ok(Reply::Simple(text)) if text == "PONG" => break,
            _ => {}
        }
    }
    assert_eq!(client.receive().unwrap(), resp2_reply);
    let client = &mut cluster.client(0);
    assert_eq!(client.run("COMMAND GETKEYS VC.SET k c v"), Reply::Array(vec![Reply::bulk("k")]));
    let docs = client.run("COMMAND DOCS vc.set vc.get vc.del").array();
    assert_eq!(docs.len(), 6);
    let info = client.run("COMMAND INFO vc.get").array();
    assert_eq!(info[0].clone().array()[1], Reply::Integer(2));
}

/// Emulates a network partition by killing processes. Only the nodes on one side of the partition run at a
/// time, so neither side sees the other's writes.
struct EmulatedPartition {
    cluster: Cluster,
    is_partitioned: bool,
    /// The side whose nodes are running.
    running_side: Side,
}

impl EmulatedPartition {
    fn switch_to(&mut self, side: Side) {
        let (up_nodes, down_nodes): (&[usize], &[usize]) = match side {
            Side::Any => (&[0, 1, 2], &[]),
            Side::Left => (&[0], &[1, 2]),
            Side::Right => (&[1, 2], &[0]),
        };
        for node in down_nodes {
            if self.cluster.nodes[*node].is_running() {
                self.cluster.nodes[*node].kill();
            }
        }
        for node in up_nodes {
            if !self.cluster.nodes[*node].is_running() {
                self.cluster.nodes[*node].restart();
                self.cluster.nodes[*node].client_when_ready();
            }
        }
        match side {
            Side::Any => self.cluster.wait_until_ready(),
            _ => self.cluster.wait_until_marked_down(down_nodes),
        }
        self.running_side = side;
    }
}

impl CartCluster for EmulatedPartition {
    fn client(&mut self, side: Side) -> Client {
        if self.is_partitioned && side != self.running_side {
            self.switch_to(side);
        }
        let mut client = self.cluster.client(if side == Side::Right { 1 } else { 0 });
        if self.is_partitioned {
            // The left side has only one of the three replicas, so it cannot form a quorum.
            assert_eq!(client.run("CONSISTENCY ONE"), Reply::ok());
        }
        client
    }

    fn apply_event(&mut self, event: NetworkEvent) {
        self.is_partitioned = event == NetworkEvent::Partition;
        if !self.is_partitioned {
            self.switch_to(Side::Any);
        }
    }
}

#[test]
fn the_documented_shopping_cart_example_loses_no_item() {
    let cluster = Cluster::start(3);
    run_cart_example(&mut EmulatedPartition { cluster, is_partitioned: false, running_side: Side::Any });
}

#[test]
fn siblings_survive_a_restart_of_all_nodes_and_old_contexts_remain_valid() {
    let mut cluster = Cluster::start(3);
    vc_set(&mut cluster.client(0), "k", "", "a");
    vc_set(&mut cluster.client(1), "k", "", "b");
    let state_before = vc_get(&mut cluster.client(2), "k");
    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &mut cluster.nodes {
        node.restart();
    }
    cluster.wait_until_ready();
    let client = &mut cluster.client(1);
    assert_eq!(vc_get(client, "k"), state_before);
    assert_eq!(vc_set(client, "k", &state_before.0, "merged"), Reply::ok());
    assert_eq!(vc_get(client, "k").1, ["merged"]);
    for count in 0..30 {
        vc_set(client, "many", "", &count.to_string());
    }
    assert_eq!(vc_get(client, "many").1.len(), 30);
    // The writes were acknowledged by a quorum, so the third replica may still be storing the last one.
    eventually_equals("the replicas agree", &Some(Reply::Integer(1)), || {
        client.run("GYRE REPLICAS many").field("agree").cloned()
    });
}
