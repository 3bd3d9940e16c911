//! Recovery from full disks and from lost disks.

use std::fs;
use std::time::Duration;

use crate::support::{Client, Cluster, Node, Reply, eventually, eventually_equals, eventually_within};

const KEYS: usize = 3_000;

/// Writes 12 MB that cannot be compressed to all replicas.
fn write_keys(client: &mut Client) {
    assert_eq!(client.run("CONSISTENCY ALL"), Reply::ok());
    let value = || String::from_iter((0..125).map(|_| format!("{:032x}", rand::random::<u128>())));
    let replies = client.pipeline(&Vec::from_iter((0..KEYS).map(|n| format!("SET key:{n} {}", value()))));
    assert!(replies.iter().all(|reply| *reply == Reply::ok()));
}

fn assert_has_keys(client: &mut Client) {
    let replies = client.pipeline(&Vec::from_iter((0..KEYS).map(|n| format!("STRLEN key:{n}"))));
    assert_eq!(replies.iter().find(|reply| **reply != Reply::Integer(4_000)), None);
}

fn disk_bytes(nodes: &[Node]) -> u64 {
    let files = nodes.iter().flat_map(|node| fs::read_dir(node.store_dir()).unwrap());
    files.filter_map(|file| file.ok()?.metadata().ok()).map(|file| file.len()).sum()
}

#[test]
fn a_full_cluster_grows_and_frees_the_ranges_that_it_gave_away() {
    let flags = ["--replication-factor", "2", "--request-timeout-ms", "8000"];
    let mut cluster = Cluster::start_with(2, &flags);
    write_keys(&mut cluster.client(0));
    for node in &cluster.nodes {
        assert!(node.run_cli(&["compact"]).status.success());
    }
    let full_bytes = disk_bytes(&cluster.nodes);
    for mut client in cluster.clients() {
        assert_eq!(client.run("CONFIG SET disk-reserve 1000000gb"), Reply::ok());
        eventually_equals("writes are rejected", &false, || client.run("SET a 1").error().is_empty());
    }

    cluster.add(&[&flags[..], &["--disk-reserve", "1000000gb"]].concat());
    let reason = format!("{} cannot receive data, because its disk is full", cluster.nodes[2].address());
    cluster.nodes[0].wait_for_log(&reason);
    for command in ["topology", "status"] {
        let output = String::from_utf8(cluster.nodes[0].run_cli(&[command]).stdout).unwrap();
        assert!(Vec::from_iter(output.split_whitespace()).join(" ").contains(&reason), "{output}");
    }
    assert_eq!(cluster.client(2).run("CONFIG SET disk-reserve 0"), Reply::ok());

    eventually_within(Duration::from_secs(240), "the old nodes free a third of their space", || {
        let bytes = disk_bytes(&cluster.nodes[..2]);
        if bytes < full_bytes * 4 / 5 { Ok(()) } else { Err((bytes, full_bytes)) }
    });
    cluster.nodes.iter().for_each(|node| node.wait_for_log("ring change"));
    assert_has_keys(&mut cluster.client(2));
}

#[test]
fn nodes_that_return_with_empty_disks_retake_their_places_and_rebuild() {
    let mut cluster = Cluster::start(3);
    write_keys(&mut cluster.client(0));
    let ids =
        |cluster: &Cluster| Vec::from_iter(cluster.clients().iter_mut().map(|client| client.status("node")));
    let original_ids = ids(&cluster);
    // The second round destroys the last original copy.
    for lost in [1..3, 0..1] {
        cluster.nodes[lost.clone()].iter_mut().for_each(Node::kill);
        for node in &mut cluster.nodes[lost] {
            node.lose_disk();
            node.restart();
        }
        for node in &cluster.nodes {
            eventually("the data is rebuilt", || {
                let output = node.run_cli(&["status", "--can-stop"]);
                if output.status.success() { Ok(()) } else { Err(output) }
            });
        }
        cluster.wait_until_ready();
        assert_eq!(ids(&cluster), original_ids);
        assert_has_keys(&mut cluster.client(0));
    }
}

#[test]
fn a_replica_without_its_data_does_not_count_toward_a_healthy_quorum() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    cluster.nodes[1].lose_disk();
    cluster.nodes[1].restart();
    let mut client = cluster.client(0);
    eventually_equals("the node is back", &true, || {
        client.info("gyre", "health_reason").contains("restoring")
    });
    assert_eq!(client.info("gyre", "health"), "unavailable");
}
