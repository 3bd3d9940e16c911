//! Tests of *clones*: nodes that are started from a copy of another node's data directory. A clone may run
//! alongside the original node, replace it, or form a separate cluster.

use tempfile::TempDir;

use crate::support::cluster::seeds;
use crate::support::{Client, Cluster, Node, Reply, eventually, eventually_equals};

const KEYS: usize = 200;

fn write_keys(client: &mut Client, value: &str) {
    let lines: Vec<String> = (0..KEYS).map(|key| format!("SET key:{key} {value}")).collect();
    assert!(client.pipeline(&lines).iter().all(|reply| *reply == Reply::ok()));
}

/// Reads all keys. For each key whose value is not `value`, returns the key's number and the reply to `GET`.
fn mismatches(client: &mut Client, value: &str) -> Vec<(usize, Reply)> {
    let lines: Vec<String> = (0..KEYS).map(|key| format!("GET key:{key}")).collect();
    let replies = client.pipeline(&lines).into_iter().enumerate();
    replies.filter(|(_, reply)| *reply != Reply::bulk(value)).collect()
}

fn incarnation(client: &mut Client) -> i64 {
    client.status("incarnation").parse().unwrap()
}

/// Creates a clone of each node, without starting it. The clones get their own ports.
fn clones(nodes: &[Node]) -> (TempDir, Vec<Node>) {
    let dir = tempfile::tempdir().unwrap();
    let clones = nodes.iter().enumerate().map(|(index, node)| node.copy(dir.path(), &format!("copy{index}")));
    let clones = clones.collect();
    (dir, clones)
}

/// Asserts that the node is rejected because another process runs with the same node ID: the node logs that
/// reason and exits with a failure status.
fn assert_rejected_as_duplicate(node: &mut Node) {
    assert!(!node.wait_for_exit().success());
    let log = node.log();
    assert!(log.contains("another process runs as node") && log.contains("--new-cluster"), "{log}");
}

#[test]
fn clones_of_a_whole_cluster_do_not_affect_the_original() {
    let mut cluster = Cluster::start(3);
    write_keys(&mut cluster.client(0), "original");
    for node in &mut cluster.nodes {
        assert!(node.terminate().success());
    }
    let (_dir, mut clones) = clones(&cluster.nodes);
    for node in &mut cluster.nodes {
        node.restart();
    }
    cluster.wait_until_ready();

    // The clones use each other as seeds, but their data directories still contain the addresses of the
    // original nodes, so the clones contact the original cluster too.
    let seeds = seeds(&clones);
    for clone in &mut clones {
        clone.start(&["--seeds", &seeds]);
    }
    for clone in &mut clones {
        while clone.is_running() {
            // A clone may accept or reject `FLUSHALL`. In either case, the command must not affect the
            // original cluster.
            let flush = || Client::try_connect(clone.address())?.try_run("FLUSHALL");
            let _ = flush();
        }
        assert_rejected_as_duplicate(clone);
    }
    for client in &mut cluster.clients() {
        assert_eq!(mismatches(client, "original"), []);
    }
    assert!(cluster.nodes.iter_mut().all(Node::is_running));
    assert!(
        cluster.nodes.iter().any(|node| node.log().contains("a second process with the ID of a live node"))
    );
}

#[test]
fn a_clone_of_a_running_node_is_rejected() {
    for node_count in [1, 3] {
        let mut cluster = Cluster::start(node_count);
        write_keys(&mut cluster.client(0), "original");
        let (_dir, mut clones) = clones(&cluster.nodes[..1]);
        clones[0].start(&["--seeds", &seeds(&cluster.nodes)]);
        assert_rejected_as_duplicate(&mut clones[0]);
        assert!(cluster.nodes[0].is_running());
        assert_eq!(mismatches(&mut cluster.client(0), "original"), []);
    }
}

#[test]
fn the_process_that_starts_later_is_rejected_even_if_it_is_the_original() {
    let mut cluster = Cluster::start(3);
    write_keys(&mut cluster.client(0), "first");
    assert!(cluster.nodes[2].terminate().success());
    let (_dir, mut clones) = clones(&cluster.nodes[2..]);
    let seeds = seeds(&cluster.nodes);
    clones[0].start(&["--seeds", &seeds]);
    let mut client = clones[0].client_when_ready();
    eventually_equals("the clone has replaced the original", &0, || clones[0].down_count());
    eventually_equals("the clone accepts writes", &Reply::ok(), || client.run("SET moved yes"));
    write_keys(&mut client, "second");

    cluster.nodes[2].restart();
    assert_rejected_as_duplicate(&mut cluster.nodes[2]);
    assert!(clones[0].is_running());

    // Once the clone has stopped, the original may rejoin. It has missed the writes that the clone received,
    // so it must not answer reads from its own store, even at level ONE.
    assert!(clones[0].terminate().success());
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    assert!(cluster.nodes[2].log().contains("another process has run as this node"));
    let mut client = cluster.client(2);
    client.run("CONSISTENCY ONE");
    assert_eq!(mismatches(&mut client, "second"), []);
}

#[test]
fn a_node_with_a_stale_data_directory_rejoins_immediately_but_serves_no_stale_read() {
    let mut cluster = Cluster::start(3);
    write_keys(&mut cluster.client(0), "old");
    assert_eq!(cluster.client(2).run("INCRBY counter 5"), Reply::Integer(5));
    cluster.nodes[2].terminate();
    let (_dir, stale_copies) = clones(&cluster.nodes[2..]);
    // Each restart raises the incarnation number of node 2, so the incarnation number in the copied data
    // directory falls far behind.
    for _ in 0..4 {
        cluster.nodes[2].restart();
        cluster.wait_until_ready();
        cluster.nodes[2].terminate();
    }
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    let old_incarnation = incarnation(&mut cluster.client(2));
    write_keys(&mut cluster.client(2), "new");
    assert_eq!(cluster.client(2).run("INCRBY counter 5"), Reply::Integer(10));
    cluster.nodes[2].terminate();

    cluster.nodes[2].restore(&stale_copies[0]);
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    let mut client = cluster.client(2);
    assert!(incarnation(&mut client) > old_incarnation);
    client.run("CONSISTENCY ONE");
    assert_eq!(mismatches(&mut client, "new"), []);
    client.run("CONSISTENCY QUORUM");
    assert_eq!(client.run("INCRBY counter 5"), Reply::Integer(15));
    // After a full anti-entropy pass, the node serves reads like any other replica. The status field
    // `can-stop` shows when that has happened: it is 1 only if every slot would still have a quorum after any
    // one node stopped.
    eventually("the node serves reads from its own store for all its slots", || {
        let status = client.run("GYRE STATUS");
        if status.field("can-stop") == Some(&Reply::Integer(1)) { Ok(()) } else { Err(status) }
    });
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    cluster.wait_until_marked_down(&[0, 1]);
    client.run("CONSISTENCY ONE");
    assert_eq!(mismatches(&mut client, "new"), []);
    assert_eq!(client.run("GET counter"), Reply::bulk("15"));
}

#[test]
fn a_restarted_node_is_never_mistaken_for_a_clone() {
    let mut cluster = Cluster::start(3);
    for round in 0..9 {
        let index = round % 3;
        // Each node is killed twice, and then shut down gracefully once.
        if round < 6 {
            cluster.nodes[index].kill();
        } else {
            cluster.nodes[index].terminate();
        }
        cluster.nodes[index].restart();
        cluster.wait_until_ready();
    }
    for node in &cluster.nodes {
        let log = node.log();
        assert!(!log.contains("another process") && !log.contains("second process"), "{log}");
    }
}

#[test]
fn a_clone_can_become_a_separate_cluster_that_survives_a_restart() {
    let cluster = Cluster::start(3);
    let mut original_client = cluster.client(0);
    write_keys(&mut original_client, "original");
    assert_eq!(original_client.run("SELECT 1"), Reply::ok());
    assert_eq!(original_client.run("SET flushed v"), Reply::ok());
    assert_eq!(original_client.run("FLUSHDB"), Reply::ok());
    assert_eq!(original_client.run("SELECT 0"), Reply::ok());
    let (_dir, mut clones) = clones(&cluster.nodes[..1]);
    clones[0].start(&["--new-cluster"]);
    let mut clone_client = clones[0].client_when_ready();
    eventually_equals("the clone returns all keys", &Vec::new(), || {
        mismatches(&mut clone_client, "original")
    });
    assert_eq!(clone_client.run("SELECT 1"), Reply::ok());
    assert_eq!(clone_client.run("GET flushed"), Reply::Null);
    assert_eq!(clone_client.run("SELECT 0"), Reply::ok());
    for status_field in ["cluster-id", "node"] {
        assert_ne!(clone_client.status(status_field), original_client.status(status_field));
    }
    write_keys(&mut clone_client, "updated");
    let node_id = clone_client.status("node");
    clones[0].terminate();
    clones[0].restart();
    let mut clone_client = clones[0].client_when_ready();
    eventually_equals("the restarted clone returns all keys", &Vec::new(), || {
        mismatches(&mut clone_client, "updated")
    });
    assert_eq!(clone_client.status("node"), node_id, "a restart must not create another cluster");
    assert_eq!(clone_client.run("FLUSHALL"), Reply::ok());
    assert_eq!(mismatches(&mut original_client, "original"), []);
}

#[test]
fn clones_of_all_nodes_form_a_new_cluster_with_all_keys() {
    let mut cluster = Cluster::start(5);
    let mut original_client = cluster.client(0);
    write_keys(&mut original_client, "original");
    for node in &mut cluster.nodes {
        node.terminate();
    }
    let (_dir, mut clones) = clones(&cluster.nodes);
    for node in &mut cluster.nodes {
        node.restart();
    }
    let clone_seeds = seeds(&clones);
    for clone in &mut clones {
        clone.start(&["--new-cluster", "--cluster-name", "trial", "--seeds", &clone_seeds]);
    }
    for clone in &mut clones {
        let mut client = clone.client_when_ready();
        let expected_info = Ok(("ok".to_string(), 5));
        eventually_equals("the clones form a cluster", &expected_info, || clone.cluster_info());
        // The clones have new node IDs, so the ring may assign a key to different replicas than before. Such
        // a key is readable only after it has been transferred to its new replicas.
        eventually("all keys are readable", || match mismatches(&mut client, "original").len() {
            0 => Ok(()),
            missing_count => Err(missing_count),
        });
    }
    cluster.wait_until_ready();
    assert_eq!(clones[3].client().run("FLUSHALL"), Reply::ok());
    assert_eq!(mismatches(&mut cluster.client(1), "original"), []);
}

#[test]
fn a_clone_with_data_cannot_join_an_existing_cluster() {
    let cluster = Cluster::start(3);
    write_keys(&mut cluster.client(0), "original");
    let (_dir, mut clones) = clones(&cluster.nodes[..1]);
    clones[0].start(&["--new-cluster", "--seeds", &seeds(&cluster.nodes)]);
    assert!(!clones[0].wait_for_exit().success());
    let log = clones[0].log();
    assert!(log.contains("a node with data from another cluster cannot join"), "{log}");
    assert_eq!(cluster.nodes[0].cluster_info(), Ok(("ok".to_string(), 3)));
}

#[test]
fn nodes_find_each_other_through_their_seeds_after_all_addresses_change() {
    let mut cluster = Cluster::start(3);
    write_keys(&mut cluster.client(0), "kept");
    for node in &mut cluster.nodes {
        node.terminate();
        node.reassign_ports();
    }
    let seeds = seeds(&cluster.nodes);
    for node in &mut cluster.nodes {
        node.start(&["--seeds", &seeds]);
    }
    cluster.wait_until_ready();
    for client in &mut cluster.clients() {
        assert_eq!(mismatches(client, "kept"), []);
    }
}

#[test]
fn nodes_find_each_other_after_taking_over_each_others_addresses() {
    let mut cluster = Cluster::start(5);
    write_keys(&mut cluster.client(0), "kept");
    let seeds = seeds(&cluster.nodes[..2]);
    let mut ports = Vec::from_iter(cluster.nodes.iter().map(|node| (node.port, node.peer_port)));
    ports.rotate_left(1);
    for (node, ports) in cluster.nodes.iter_mut().zip(ports) {
        node.terminate();
        (node.port, node.peer_port) = ports;
    }
    for node in &mut cluster.nodes {
        node.start(&["--seeds", &seeds]);
    }
    cluster.wait_until_ready();
    for client in &mut cluster.clients() {
        assert_eq!(mismatches(client, "kept"), []);
    }
}
