//! Node crashes and restarts: which requests are still served, and how a restarted node catches up.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use crate::support::{Client, Cluster, Reply, eventually, eventually_equals};

const KEYS: usize = 60;

fn write_keys(client: &mut Client, value: &str) {
    for key in 0..KEYS {
        assert_eq!(client.run(&format!("SET key:{key} {value}")), Reply::ok());
    }
}

fn assert_values(client: &mut Client, value: &str) {
    for key in 0..KEYS {
        assert_eq!(client.run(&format!("GET key:{key}")), Reply::bulk(value), "key:{key}");
    }
}

#[test]
fn a_key_written_through_one_node_can_be_read_modified_and_deleted_through_other_nodes() {
    let cluster = Cluster::start(3);
    let mut clients = cluster.clients();
    for writer in 0..3 {
        let (reader, deleter) = ((writer + 1) % 3, (writer + 2) % 3);
        assert_eq!(clients[writer].run("SET k v EX 100"), Reply::ok());
        assert_eq!(clients[reader].run("GET k"), Reply::bulk("v"));
        let ttl = clients[deleter].run("TTL k").integer();
        assert!((95..=100).contains(&ttl), "{ttl}");
        assert_eq!(clients[reader].run("APPEND k w"), Reply::Integer(2));
        assert_eq!(clients[deleter].run("DEL k"), Reply::Integer(1));
        assert_eq!(clients[writer].run("GET k"), Reply::Null);
        assert_eq!(clients[reader].run("DEL k"), Reply::Integer(0));
    }
}

#[test]
fn level_quorum_tolerates_one_failed_node_and_level_one_tolerates_two() {
    let mut cluster = Cluster::start(3);
    let mut clients = cluster.clients();
    write_keys(&mut clients[2], "first");

    cluster.nodes[2].kill();
    // No command fails, not even the first one after the crash.
    assert_values(&mut clients[0], "first");
    write_keys(&mut clients[1], "second");
    assert_values(&mut clients[0], "second");
    assert_eq!(clients[0].run("INCR counter"), Reply::Integer(1));
    assert_eq!(clients[1].run("SET lock me NX"), Reply::ok());
    assert_eq!(clients[0].run("DEL lock"), Reply::Integer(1));

    cluster.nodes[1].kill();
    let expected_error = Reply::Error("UNAVAILABLE needed 2 alive 1".into());
    eventually_equals("QUORUM writes are rejected", &expected_error, || clients[0].run("SET key:0 third"));
    assert_eq!(clients[0].run("GET key:0"), expected_error);
    assert_eq!(clients[0].run("INCR counter"), expected_error);
    assert_eq!(clients[0].run("DEL key:0"), expected_error);
    assert_eq!(clients[0].run("CONSISTENCY ONE"), Reply::ok());
    assert_values(&mut clients[0], "second");
    assert_eq!(clients[0].run("SET alone v"), Reply::ok());
    assert_eq!(clients[0].run("GET alone"), Reply::bulk("v"));

    cluster.nodes[1].restart();
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    for client in &mut cluster.clients() {
        assert_values(client, "second");
        // The key `alone` was written at level ONE while only one node was up, so a quorum read might miss
        // it. Read it at level ALL.
        client.run("CONSISTENCY READ ALL");
        assert_eq!(client.run("GET alone"), Reply::bulk("v"));
    }
}

#[test]
fn quorum_reads_repair_a_node_that_was_down() {
    let mut cluster = Cluster::start(3);
    write_keys(&mut cluster.client(0), "old");
    cluster.client(0).run("SET deleted v");
    cluster.nodes[2].kill();
    write_keys(&mut cluster.client(0), "new");
    assert_eq!(cluster.client(1).run("DEL deleted"), Reply::Integer(1));

    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    let mut client = cluster.client(2);
    assert_values(&mut client, "new");
    assert_eq!(client.run("GET deleted"), Reply::Null);
    // Read repair has updated the node: it still returns the new values after its peers are killed.
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    cluster.wait_until_marked_down(&[0, 1]);
    assert_eq!(client.run("CONSISTENCY ONE"), Reply::ok());
    assert_values(&mut client, "new");
    assert_eq!(client.run("GET deleted"), Reply::Null);
}

#[test]
fn the_whole_cluster_keeps_its_data_when_all_nodes_restart() {
    let mut cluster = Cluster::start(3);
    write_keys(&mut cluster.client(0), "kept");
    cluster.client(1).run("SET timed v EX 1000");
    assert_eq!(cluster.client(2).run("INCRBY counter 7"), Reply::Integer(7));
    let node_id = cluster.client(0).run("CLUSTER MYID");
    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &mut cluster.nodes {
        node.restart();
    }
    cluster.wait_until_ready();
    assert_eq!(cluster.client(0).run("CLUSTER MYID"), node_id);
    for client in &mut cluster.clients() {
        assert_values(client, "kept");
        let ttl = client.run("TTL timed").integer();
        assert!((900..=1000).contains(&ttl), "{ttl}");
        assert_eq!(client.run("GET counter"), Reply::bulk("7"));
    }
    assert_eq!(cluster.client(1).run("INCR counter"), Reply::Integer(8));
}

#[test]
fn flushall_also_takes_effect_on_a_node_that_was_down() {
    let mut cluster = Cluster::start(3);
    write_keys(&mut cluster.client(0), "old");
    cluster.nodes[2].kill();
    assert_eq!(cluster.client(0).run("FLUSHALL"), Reply::ok());
    assert_eq!(cluster.client(1).run("DBSIZE"), Reply::Integer(0));
    assert_eq!(cluster.client(1).run("SET after v"), Reply::ok());

    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    let mut client = cluster.client(2);
    assert_eq!(client.run("GET key:0"), Reply::Null);
    assert_eq!(client.run("GET after"), Reply::bulk("v"));
    assert_eq!(client.run("DBSIZE"), Reply::Integer(1));
    // `FLUSHALL` must also have deleted the keys in the restarted node's own store. To check that, read at
    // level ONE, which the node serves from that store.
    client.run("CONSISTENCY ONE");
    eventually("the node's local keys are flushed", || {
        let remaining_keys: Vec<usize> =
            (0..KEYS).filter(|key| client.run(&format!("GET key:{key}")) != Reply::Null).collect();
        if remaining_keys.is_empty() { Ok(()) } else { Err(remaining_keys) }
    });
}

#[test]
fn requests_do_not_wait_for_a_stopped_node() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.run("SET k v");
    assert!(cluster.nodes[1].terminate().success());
    cluster.wait_until_marked_down(&[1]);
    assert_eq!(client.run("GET k"), Reply::bulk("v"));
    client.run("CONSISTENCY ALL");
    assert_eq!(client.run("SET k w"), Reply::Error("UNAVAILABLE needed 3 alive 2".into()));
    cluster.nodes[1].restart();
    cluster.wait_until_ready();
    eventually_equals("a write at level ALL succeeds again", &Reply::ok(), || client.run("SET k w"));
}

/// Conflicting transactions are routed to the live node with the lowest ID. If that node announced its shutdown
/// while it was still running them, its peers would ignore its priority claims, and the transactions would starve.
#[test]
fn contended_transactions_do_not_fail_while_the_node_that_runs_them_shuts_down() {
    let mut cluster = Cluster::start_with(5, &["--quorum-mode", "strict"]);
    let node_id =
        |index: &usize| cluster.client(*index).run("GYRE STATUS").field("node").cloned().unwrap().text();
    let lowest = (0..5).min_by_key(node_id).unwrap();
    for _ in 0..8 {
        let clients = Vec::from_iter(
            (0..15).filter(|number| number % 5 != lowest).map(|number| (number, cluster.client(number % 5))),
        );
        let is_done = &AtomicBool::new(false);
        thread::scope(|scope| {
            for (number, mut client) in clients {
                let transfer = |round: usize| {
                    let (from, to) = ((number + round) % 4, (number + round + 1 + round % 3) % 4);
                    ["MULTI".into(), format!("DECR k{from}"), format!("INCR k{to}"), "EXEC".into()]
                };
                let lines = Vec::from_iter((0..4).flat_map(transfer));
                scope.spawn(move || {
                    while !is_done.load(Ordering::Relaxed) {
                        let replies = client.pipeline(&lines);
                        assert!(!replies.iter().any(|reply| matches!(reply, Reply::Error(_))), "{replies:?}");
                    }
                });
            }
            thread::sleep(Duration::from_millis(400));
            let status = cluster.nodes[lowest].terminate();
            is_done.store(true, Ordering::Relaxed);
            assert!(status.success());
        });
        cluster.nodes[lowest].restart();
        cluster.wait_until_ready();
        // A node that has just started declines the transactions of other nodes.
        thread::sleep(Duration::from_secs(3));
    }
}
