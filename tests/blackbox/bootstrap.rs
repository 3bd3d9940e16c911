//! Cluster bootstrap: the cases in which nodes form a cluster, and those in which they must not form or join
//! one.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use crate::support::cluster::seeds;
use crate::support::{Cluster, Node, Reply, eventually, eventually_equals, eventually_within, node};

#[test]
fn nodes_started_with_the_same_seeds_form_one_cluster() {
    let cluster = Cluster::start(3);
    let member_ids = |index: usize| {
        let node_list = cluster.client(index).run("CLUSTER NODES").text();
        let mut member_ids: Vec<String> =
            node_list.lines().map(|line| line.split(' ').next().unwrap().to_string()).collect();
        member_ids.sort();
        member_ids
    };
    assert_eq!(member_ids(0).len(), 3);
    assert!(member_ids(0).iter().all(|id| id.len() == 40), "{:?}", member_ids(0));
    assert_eq!((member_ids(1), member_ids(2)), (member_ids(0), member_ids(0)));
    // All nodes have the same ring.
    let slot_ranges = |index: usize| cluster.client(index).run("CLUSTER SLOTS");
    assert_eq!((slot_ranges(1), slot_ranges(2)), (slot_ranges(0), slot_ranges(0)));
}

#[test]
fn any_of_five_nodes_serves_any_key_even_after_one_node_is_killed() {
    let mut cluster = Cluster::start(5);
    let mut clients = cluster.clients();
    for key in 0..100 {
        assert_eq!(clients[key % 5].run(&format!("SET key:{key} value:{key}")), Reply::ok());
    }
    for (index, client) in clients.iter_mut().enumerate() {
        for key in 0..100 {
            assert_eq!(
                client.run(&format!("GET key:{key}")),
                Reply::bulk(&format!("value:{key}")),
                "through node {index}"
            );
        }
        assert_eq!(client.run("DBSIZE"), Reply::Integer(100));
    }
    // After node 4 is killed, at least two of every key's three replicas are still up.
    cluster.nodes[4].kill();
    for key in 0..100 {
        assert_eq!(clients[key % 4].run(&format!("GET key:{key}")), Reply::bulk(&format!("value:{key}")));
        assert_eq!(clients[key % 4].run(&format!("SET key:{key} again")), Reply::ok());
    }
}

#[test]
fn peers_connect_even_if_only_clients_can_reach_the_announced_host() {
    let mut cluster = Cluster::start_with(3, &["--announce-host", "127.0.0.9"]);
    let nodes = cluster.client(0).run("CLUSTER NODES").text();
    assert!(
        nodes.lines().all(|line| line.contains(" 127.0.0.9:")),
        "clients must get the announced host: {nodes}"
    );
    // Restart all nodes. During bootstrap they connected to the seed addresses, but now they connect to the
    // peer address that each member has advertised. That address must not use the host from `announce-host`,
    // which is meant only for clients.
    for node in &mut cluster.nodes {
        assert!(node.terminate().success());
        node.restart();
    }
    cluster.wait_until_ready();
    for client in &mut cluster.clients() {
        assert_eq!(client.run("SET k v"), Reply::ok());
    }
}

#[test]
fn a_fresh_node_waits_for_seeds_that_it_cannot_reach() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = [Node::new(dir.path(), "early"), Node::new(dir.path(), "late")];
    let seeds = seeds(&nodes);
    nodes[0].start(&["--seeds", &seeds]);
    let mut client = nodes[0].client_when_listening();
    nodes[0].wait_for_log("waiting for the cluster to bootstrap");
    nodes[0].wait_for_log("cannot connect to a peer yet");
    assert!(nodes[0].cluster_info().unwrap_err().starts_with("UNAVAILABLE "));
    let reply = client.run("SET k v");
    assert!(reply.error().starts_with("UNAVAILABLE "), "{reply:?}");

    nodes[1].start(&["--seeds", &seeds]);
    for node in &nodes {
        eventually_equals("both nodes form one cluster", &Ok(("ok".to_string(), 2)), || node.cluster_info());
        eventually_equals("both nodes are up", &0, || node.down_count());
    }
    assert_eq!(client.run("SET k v"), Reply::ok());
    assert_eq!(nodes[1].client().run("GET k"), Reply::bulk("v"));
}

#[test]
fn a_joining_node_serves_requests_immediately_and_is_assigned_slots() {
    let cluster = Cluster::start(3);
    cluster.client(0).run("SET k v");
    let dir = tempfile::tempdir().unwrap();
    let mut joining_node = Node::new(dir.path(), "late");
    joining_node.start(&["--seeds", &seeds(&cluster.nodes)]);
    let mut client = joining_node.client_when_ready();
    eventually_equals("the node joins", &Ok(("ok".to_string(), 4)), || joining_node.cluster_info());
    eventually_equals("the new node serves reads", &Reply::bulk("v"), || client.run("GET k"));
    assert_eq!(client.run("SET k w"), Reply::ok());
    assert_eq!(cluster.client(1).run("GET k"), Reply::bulk("w"));
    let own_id = client.run("CLUSTER MYID").text();
    let mut has_slots = || {
        let node_list = client.run("CLUSTER NODES").text();
        let line = node_list.lines().find(|line| line.starts_with(&own_id)).unwrap();
        // The slot ranges of a node, if it has any, follow the word "connected".
        !line.ends_with("connected")
    };
    eventually_within(Duration::from_secs(120), "the new node owns slots", || {
        if has_slots() { Ok(()) } else { Err("it has no slots") }
    });
    assert_eq!(cluster.client(2).run("GET k"), Reply::bulk("w"));
}

#[test]
fn a_data_directory_with_another_cluster_name_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "node");
    node.start(&["--cluster-name", "one"]);
    node.client_when_ready();
    eventually_equals("the cluster forms", &Ok(("ok".to_string(), 1)), || node.cluster_info());
    assert!(node.terminate().success());
    node.start(&["--cluster-name", "two"]);
    assert!(!node.wait_for_exit().success());
    let log = node.log();
    assert!(log.contains("cluster-name") && log.contains("\"one\"") && log.contains("\"two\""), "{log}");
}

#[test]
fn the_startup_error_names_a_port_that_is_already_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let mut first_node = Node::new(dir.path(), "first");
    first_node.start(&[]);
    first_node.client_when_ready();
    let output = node::gyre()
        .args(["server", "--bind", "127.0.0.1", "--port", &first_node.port.to_string(), "--dir"])
        .arg(dir.path().join("second"))
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(text.contains(&format!("127.0.0.1:{}", first_node.port)) && text.contains("`port`"), "{text}");
}

#[test]
fn a_node_that_lost_its_disk_rejoins_empty_with_its_old_id_and_a_higher_incarnation_number() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    for key in 0..200 {
        assert_eq!(client.run(&format!("SET key:{key} value")), Reply::ok());
    }
    assert_eq!(cluster.client(1).run("INCRBY counter 5"), Reply::Integer(5));
    let id = cluster.client(2).status("node");
    let old_incarnation: i64 = cluster.client(2).status("incarnation").parse().unwrap();
    cluster.nodes[2].kill();
    assert_eq!(client.run("INCRBY counter 5"), Reply::Integer(10));
    cluster.nodes[2].lose_disk();
    let seeds = seeds(&cluster.nodes);
    cluster.nodes[2].start(&["--seeds", &seeds, "--node-id", &id]);
    cluster.wait_until_ready();
    let log = cluster.nodes[2].log();
    assert!(log.contains("its data directory is empty"), "the log must report the data loss: {log}");
    let mut restarted_client = cluster.client(2);
    assert_eq!(restarted_client.status("node"), id);
    let new_incarnation: i64 = restarted_client.status("incarnation").parse().unwrap();
    assert!(new_incarnation > old_incarnation, "incarnation {new_incarnation} must exceed {old_incarnation}");
    for (expected_count, client) in (11..).zip(&mut cluster.clients()) {
        assert_eq!(client.run("INCRBY counter 1"), Reply::Integer(expected_count));
        for key in 0..200 {
            assert_eq!(client.run(&format!("GET key:{key}")), Reply::bulk("value"), "key {key}");
        }
    }
    // A later restart raises the incarnation number further.
    assert!(cluster.nodes[2].terminate().success());
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    assert!(cluster.client(2).status("incarnation").parse::<i64>().unwrap() > new_incarnation);
}

#[test]
fn a_node_that_has_not_restored_its_lost_disk_neither_serves_partial_keys_nor_loses_increments() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(2);
    assert_eq!(client.run("CONSISTENCY ALL"), Reply::ok());
    for key in 0..30 {
        assert_eq!(client.run(&format!("HSET hash:{key} a 1 b 2 c 3")), Reply::Integer(3));
    }
    let (id, seeds) = (client.status("node"), seeds(&cluster.nodes));
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    cluster.nodes[2].lose_disk();
    // At this rate, anti-entropy takes much longer than the test.
    cluster.nodes[2].start(&["--seeds", &seeds, "--node-id", &id, "--repair-rate", "1"]);
    let mut observer = cluster.client(0);
    eventually("a peer learns that the node is restoring its data", || {
        let status = observer.run("GYRE STATUS");
        assert_eq!(status.field("can-stop"), Some(&Reply::Integer(0)), "a second node must not be stopped");
        let reason = observer.status("reason");
        if reason.contains("still restoring data") { Ok(()) } else { Err(reason) }
    });
    cluster.wait_until_ready();
    let mut client = cluster.client(2);
    assert_eq!(client.run("CONSISTENCY ONE"), Reply::ok());
    for key in 0..30 {
        assert_eq!(client.run(&format!("HSET hash:{key} d 4")), Reply::Integer(1));
        let increments = client.pipeline(&vec![format!("INCR counter:{key}"); 50]);
        assert_eq!(increments, Vec::from_iter((1..=50).map(Reply::Integer)));
    }
    for key in 0..30 {
        assert_eq!(client.run(&format!("HGET hash:{key} a")), Reply::bulk("1"), "hash {key}");
    }
    assert!(client.status("reason").contains("still restoring data"));
}

#[test]
fn a_second_process_cannot_take_the_id_of_a_live_node() {
    let cluster = Cluster::start(3);
    let id = cluster.client(2).status("node");
    let dir = tempfile::tempdir().unwrap();
    let mut duplicate_node = Node::new(dir.path(), "second");
    duplicate_node.start(&["--seeds", &seeds(&cluster.nodes), "--node-id", &id]);
    duplicate_node.wait_for_exit();
    let log = duplicate_node.log();
    assert!(log.contains("another process"), "{log}");
    assert_eq!(cluster.client(0).run("SET k v"), Reply::ok());
    assert_eq!(cluster.nodes[0].down_count(), 0);
}

#[test]
fn a_node_that_was_removed_while_it_was_down_learns_of_its_removal_when_it_returns() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    // Each restart of the survivor ends its connections, and its attempts to connect.
    let [survivor, returning_node, other_node] = &mut cluster.nodes[..] else { unreachable!() };
    let restart = |node: &mut Node| {
        node.kill();
        node.restart();
        node.client_when_listening()
    };
    let mut client = restart(survivor);
    let recover = format!("GYRE TOPOLOGY RECOVER {}", returning_node.address());
    eventually("a recovery that names too few nodes is rejected", || {
        let error = client.run(&recover).error().to_string();
        if error.contains("reaches only 1 of 3") { Ok(()) } else { Err(error) }
    });
    let remove = format!("GYRE TOPOLOGY LEAVE {} DEAD", returning_node.address());
    assert!(client.run(&remove).error().contains("reaches only 1 of 3"));
    assert_eq!(client.run(&format!("{recover} {}", other_node.address())), Reply::ok());
    restart(survivor);
    returning_node.restart();
    returning_node.wait_for_log("removed from the cluster, and shuts down");
}

#[test]
fn every_key_is_readable_once_a_forced_recovery_has_been_waited_for() {
    let mut cluster = Cluster::start(5);
    cluster.nodes[2..].iter_mut().for_each(Node::kill);
    let lost_addresses = Vec::from_iter(cluster.nodes[2..].iter().map(|node| node.address().to_string()));
    let mut args = vec!["topology", "recover", "--wait", "--without"];
    args.extend(lost_addresses.iter().map(String::as_str));
    eventually("the recovery is accepted", || {
        let output = cluster.nodes[0].run_cli(&args);
        output
            .status
            .success()
            .then_some(())
            .ok_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())
    });
    let mut client = cluster.client(0);
    (0..200).for_each(|key| assert_eq!(client.run(&format!("EXISTS {key}")), Reply::Integer(0)));
}

#[test]
fn seeds_that_have_all_lost_their_disks_rejoin_the_surviving_nodes() {
    let mut cluster = Cluster::start(5);
    let (id, seeds) = (cluster.client(4).status("cluster-id"), seeds(&cluster.nodes[..2]));
    let mut client = cluster.client(4);
    client.run("CONSISTENCY ALL");
    (0..100).for_each(|key| assert_eq!(client.run(&format!("SET {key} value")), Reply::ok()));
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    cluster.wait_until_marked_down(&[0, 1]);
    for node in &mut cluster.nodes[..2] {
        node.lose_disk();
        node.start(&["--seeds", &seeds, "--bootstrap-settle-ms", "3000"]);
    }
    cluster.nodes[..2].iter().for_each(|node| node.wait_for_log("it rejoins under its previous ID"));
    cluster.wait_until_ready();
    let mut client = cluster.client(0);
    assert_eq!(client.status("cluster-id"), id);
    for key in 0..100 {
        eventually_equals("the key is restored", &Reply::bulk("value"), || client.run(&format!("GET {key}")));
    }
}

#[test]
fn both_sides_warn_if_a_node_without_seeds_forms_a_new_cluster_after_losing_its_disk() {
    let mut cluster = Cluster::start(2);
    cluster.nodes[0].kill();
    cluster.nodes[0].lose_disk();
    cluster.nodes[0].start(&[]);
    for node in &cluster.nodes {
        node.wait_for_log("start it with seeds");
        let log = node.log();
        assert!(
            log.lines().any(|line| line.contains("WARN") && line.contains("start it with seeds")),
            "{log}"
        );
    }
}

#[test]
fn a_reused_address_identifies_the_current_member() {
    let mut cluster = Cluster::start_with(2, &["--replication-factor", "1"]);
    assert_eq!(cluster.client(1).run("GYRE TOPOLOGY LEAVE"), Reply::ok());
    eventually_within(Duration::from_secs(120), "the node has left", || {
        if cluster.nodes[1].is_running() { Err("it is running") } else { Ok(()) }
    });
    cluster.nodes[1].kill();
    cluster.nodes[1].lose_disk();
    cluster.nodes[1].restart();
    cluster.wait_until_ready();
    let set_weight = format!("GYRE TOPOLOGY SET {} VNODES 100", cluster.nodes[1].address());
    assert_eq!(cluster.client(0).run(&set_weight), Reply::ok());
}

#[test]
fn waiting_for_a_ring_transition_fails_if_it_cannot_start() {
    let flags = ["--gossip-interval", "100"];
    let mut cluster = Cluster::start_with(2, &flags);
    // No transition can start while half of the owners are down, so the new node stays a joining node.
    cluster.nodes[1].kill();
    cluster.add(&flags);
    cluster.nodes[2].wait_for_log("this node is joining");
    cluster.nodes[2].kill();
    cluster.nodes[0].wait_for_log("cannot add node");
    let output = cluster.nodes[0].run_cli(&["topology", "--wait"]);
    assert!(
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains("cannot add node"),
        "{output:?}"
    );
}

#[test]
fn waiting_for_a_decommission_fails_if_it_is_canceled() {
    let mut cluster = Cluster::start_with(3, &["--replication-factor", "1"]);
    // Without a majority the decommission stays pending, and the command prints why.
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    cluster.wait_until_marked_down(&[1, 2]);
    let mut command = node::gyre();
    command.args(["decommission", "--wait", "--port", &cluster.nodes[0].port.to_string()]);
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.next().unwrap().contains("not started yet"));
    assert_eq!(cluster.client(0).run("GYRE TOPOLOGY CANCEL"), Reply::ok());
    assert!(lines.any(|line| line.contains("was canceled")));
    assert!(!child.wait().unwrap().success());
}
