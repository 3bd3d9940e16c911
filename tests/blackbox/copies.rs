//! Cloned data directories: started alongside the original, in place of it, or as a separate cluster.

use tempfile::TempDir;

use crate::support::cluster::seeds;
use crate::support::{Client, Cluster, Node, Reply, eventually, eventually_equals};

const KEYS: usize = 200;

fn write(client: &mut Client, value: &str) {
    let lines: Vec<String> = (0..KEYS).map(|key| format!("SET key:{key} {value}")).collect();
    assert!(client.pipeline(&lines).iter().all(|reply| *reply == Reply::ok()));
}

/// Returns the keys whose value is not `value`, with their replies.
fn others(client: &mut Client, value: &str) -> Vec<(usize, Reply)> {
    let lines: Vec<String> = (0..KEYS).map(|key| format!("GET key:{key}")).collect();
    let replies = client.pipeline(&lines).into_iter().enumerate();
    replies.filter(|(_, reply)| *reply != Reply::bulk(value)).collect()
}

fn incarnation(client: &mut Client) -> i64 {
    client.status("incarnation").parse().unwrap()
}

/// Clones every node's data directory. The clones get their own ports.
fn copies(nodes: &[Node]) -> (TempDir, Vec<Node>) {
    let dir = tempfile::tempdir().unwrap();
    let copies = nodes.iter().enumerate().map(|(index, node)| node.copy(dir.path(), &format!("copy{index}")));
    let copies = copies.collect();
    (dir, copies)
}

/// Asserts that the node is fenced off: it logs the reason and exits with a failure status.
fn assert_refused(node: &mut Node) {
    assert!(!node.wait_end().success());
    let log = node.log();
    assert!(log.contains("another process runs as node") && log.contains("--new-cluster"), "{log}");
}

#[test]
fn copies_of_a_whole_cluster_do_not_touch_it() {
    let mut cluster = Cluster::start(3);
    write(&mut cluster.client(0), "original");
    for node in &mut cluster.nodes {
        assert!(node.terminate().success());
    }
    let (_dir, mut copies) = copies(&cluster.nodes);
    for node in &mut cluster.nodes {
        node.restart();
    }
    cluster.wait_formed();

    // The clones use each other as seeds, but their disks hold the original nodes' addresses.
    let seeds = seeds(&copies);
    for copy in &mut copies {
        copy.start(&["--seeds", &seeds]);
    }
    for copy in &mut copies {
        while copy.is_running() {
            // The outcome does not matter.
            let flush = || Client::try_connect(copy.address())?.try_run("FLUSHALL");
            let _ = flush();
        }
        assert_refused(copy);
    }
    for client in &mut cluster.clients() {
        assert_eq!(others(client, "original"), []);
    }
    assert!(cluster.nodes.iter_mut().all(Node::is_running));
    assert!(cluster.nodes.iter().any(|node| node.log().contains("a second process with the ID of a live node")));
}

#[test]
fn a_copy_made_while_the_original_runs_is_refused() {
    for count in [1, 3] {
        let mut cluster = Cluster::start(count);
        write(&mut cluster.client(0), "original");
        let (_dir, mut copies) = copies(&cluster.nodes[..1]);
        copies[0].start(&["--seeds", &seeds(&cluster.nodes)]);
        assert_refused(&mut copies[0]);
        assert!(cluster.nodes[0].is_running());
        assert_eq!(others(&mut cluster.client(0), "original"), []);
    }
}

#[test]
fn whoever_comes_later_is_refused_though_it_is_the_original() {
    let mut cluster = Cluster::start(3);
    write(&mut cluster.client(0), "first");
    assert!(cluster.nodes[2].terminate().success());
    let (_dir, mut copies) = copies(&cluster.nodes[2..]);
    let seeds = seeds(&cluster.nodes);
    copies[0].start(&["--seeds", &seeds]);
    let mut client = copies[0].client_soon();
    eventually_equals("the clone has replaced the original", &0, || copies[0].sees_down());
    eventually_equals("the clone accepts writes", &Reply::ok(), || client.run("SET moved yes"));
    write(&mut client, "second");

    cluster.nodes[2].restart();
    assert_refused(&mut cluster.nodes[2]);
    assert!(copies[0].is_running());

    // Once the clone has stopped, the original may rejoin. It serves no replica reads of data that it may
    // have missed.
    assert!(copies[0].terminate().success());
    cluster.nodes[2].restart();
    cluster.wait_formed();
    assert!(cluster.nodes[2].log().contains("another process has run as this node"));
    let mut client = cluster.client(2);
    client.run("CONSISTENCY ONE");
    assert_eq!(others(&mut client, "second"), []);
}

#[test]
fn an_older_copy_in_its_place_counts_at_once_and_answers_for_nothing_that_it_may_lack() {
    let mut cluster = Cluster::start(3);
    write(&mut cluster.client(0), "old");
    assert_eq!(cluster.client(2).run("INCRBY counter 5"), Reply::Integer(5));
    cluster.nodes[2].terminate();
    let (_dir, backup) = copies(&cluster.nodes[2..]);
    for _ in 0..4 {
        cluster.nodes[2].restart();
        cluster.wait_formed();
        cluster.nodes[2].terminate();
    }
    cluster.nodes[2].restart();
    cluster.wait_formed();
    let before = incarnation(&mut cluster.client(2));
    write(&mut cluster.client(2), "new");
    assert_eq!(cluster.client(2).run("INCRBY counter 5"), Reply::Integer(10));
    cluster.nodes[2].terminate();

    cluster.nodes[2].restore(&backup[0]);
    cluster.nodes[2].restart();
    cluster.wait_formed();
    let mut client = cluster.client(2);
    assert!(incarnation(&mut client) > before);
    client.run("CONSISTENCY ONE");
    assert_eq!(others(&mut client, "new"), []);
    client.run("CONSISTENCY QUORUM");
    assert_eq!(client.run("INCRBY counter 5"), Reply::Integer(15));
    // After a full anti-entropy pass, the node serves reads like any other replica.
    eventually("the node serves replica reads for all its slots", || {
        let status = client.run("GYRE STATUS");
        if status.field("can-stop") == Some(&Reply::Integer(1)) { Ok(()) } else { Err(status) }
    });
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    cluster.wait_noticed(&[0, 1]);
    client.run("CONSISTENCY ONE");
    assert_eq!(others(&mut client, "new"), []);
    assert_eq!(client.run("GET counter"), Reply::bulk("15"));
}

#[test]
fn a_rolling_restart_is_never_refused() {
    let mut cluster = Cluster::start(3);
    for round in 0..9 {
        let index = round % 3;
        if round < 6 {
            cluster.nodes[index].kill();
        } else {
            cluster.nodes[index].terminate();
        }
        cluster.nodes[index].restart();
        cluster.wait_formed();
    }
    for node in &cluster.nodes {
        let log = node.log();
        assert!(!log.contains("another process") && !log.contains("second process"), "{log}");
    }
}

#[test]
fn one_copy_becomes_a_cluster_of_its_own_and_stays_it() {
    let cluster = Cluster::start(3);
    let mut original = cluster.client(0);
    write(&mut original, "original");
    assert_eq!(original.run("SELECT 1"), Reply::ok());
    assert_eq!(original.run("SET flushed v"), Reply::ok());
    assert_eq!(original.run("FLUSHDB"), Reply::ok());
    assert_eq!(original.run("SELECT 0"), Reply::ok());
    let (_dir, mut copies) = copies(&cluster.nodes[..1]);
    copies[0].start(&["--new-cluster"]);
    let mut copy = copies[0].client_soon();
    eventually_equals("the clone returns all keys", &Vec::new(), || others(&mut copy, "original"));
    assert_eq!(copy.run("SELECT 1"), Reply::ok());
    assert_eq!(copy.run("GET flushed"), Reply::Null);
    assert_eq!(copy.run("SELECT 0"), Reply::ok());
    for name in ["cluster-id", "node"] {
        assert_ne!(copy.status(name), original.status(name));
    }
    write(&mut copy, "tried");
    let node = copy.status("node");
    copies[0].terminate();
    copies[0].restart();
    let mut copy = copies[0].client_soon();
    eventually_equals("the restarted clone returns all keys", &Vec::new(), || others(&mut copy, "tried"));
    assert_eq!(copy.status("node"), node, "a restart must not create another cluster");
    assert_eq!(copy.run("FLUSHALL"), Reply::ok());
    assert_eq!(others(&mut original, "original"), []);
}

#[test]
fn copies_of_a_cluster_form_another_one_with_all_its_keys() {
    let mut cluster = Cluster::start(5);
    let mut original = cluster.client(0);
    write(&mut original, "original");
    for node in &mut cluster.nodes {
        node.terminate();
    }
    let (_dir, mut copies) = copies(&cluster.nodes);
    for node in &mut cluster.nodes {
        node.restart();
    }
    let others_seeds = seeds(&copies);
    for copy in &mut copies {
        copy.start(&["--new-cluster", "--cluster-name", "trial", "--seeds", &others_seeds]);
    }
    for copy in &mut copies {
        let mut client = copy.client_soon();
        let formed = Ok(("ok".to_string(), 5));
        eventually_equals("the clones form a cluster", &formed, || copy.cluster_info());
        // The new node IDs give each key different replicas, so the keys must be handed off first.
        eventually("all keys are readable", || match others(&mut client, "original").len() {
            0 => Ok(()),
            missing => Err(missing),
        });
    }
    cluster.wait_formed();
    assert_eq!(copies[3].client().run("FLUSHALL"), Reply::ok());
    assert_eq!(others(&mut cluster.client(1), "original"), []);
}

#[test]
fn a_copy_with_data_joins_no_cluster_that_exists() {
    let cluster = Cluster::start(3);
    write(&mut cluster.client(0), "original");
    let (_dir, mut copies) = copies(&cluster.nodes[..1]);
    copies[0].start(&["--new-cluster", "--seeds", &seeds(&cluster.nodes)]);
    assert!(!copies[0].wait_end().success());
    let log = copies[0].log();
    assert!(log.contains("a node with data from another cluster cannot join"), "{log}");
    assert_eq!(cluster.nodes[0].cluster_info(), Ok(("ok".to_string(), 3)));
}

#[test]
fn nodes_that_all_have_new_addresses_find_each_other_by_their_seeds() {
    let mut cluster = Cluster::start(3);
    write(&mut cluster.client(0), "kept");
    for node in &mut cluster.nodes {
        node.terminate();
        node.move_away();
    }
    let seeds = seeds(&cluster.nodes);
    for node in &mut cluster.nodes {
        node.start(&["--seeds", &seeds]);
    }
    cluster.wait_formed();
    for client in &mut cluster.clients() {
        assert_eq!(others(client, "kept"), []);
    }
}
