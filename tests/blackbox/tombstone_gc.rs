//! Tombstone GC: a tombstone is *purged* (removed from disk) once every replica is known to have it. Deleted
//! data is never resurrected, not even by a node that was down long enough to become an expired member.
//!
//! The grace period (`tombstone-grace`), the minimum age of a tombstone before it can be purged, is ten
//! seconds here instead of three days. A tombstone is nevertheless purged much later than that, because of
//! two delays that no setting can shorten further. First, replicas check only every ten seconds whether the
//! GC watermark can advance. Second, after the watermark has advanced, they purge rows only after another
//! anti-entropy session, which must start at least twenty seconds later.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::{Client, Cluster, Reply, eventually};

const FLAGS: &[&str] = &[
    "--tombstone-grace",
    "10",
    "--repair-interval",
    "5",
    "--repair-rate",
    "100000",
    "--ttl-sweep-interval",
    "1",
    // Tombstone GC must know the age of each member's oldest hint. Members publish that age only once every
    // sixty gossip intervals, so these tests shorten the gossip interval.
    "--gossip-interval",
    "250",
    // The hint window, the maximum age of a hint, is shorter than the grace period, as it is by default.
    "--hint-window",
    "5",
];
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How long a test waits for tombstones to be purged. This is long enough even on a busy machine.
const PURGE_TIMEOUT: Duration = Duration::from_secs(180);

/// The output of `gyre status` for node `index`. Its exit status is ignored, because it fails without a quorum.
fn status(cluster: &Cluster, index: usize) -> Value {
    serde_json::from_slice(&cluster.nodes[index].run_cli(&["status", "--json"]).stdout).unwrap()
}

fn purged_key_count(cluster: &Cluster, index: usize) -> u64 {
    status(cluster, index)["purged-keys"].as_u64().unwrap()
}

/// Waits until each of `nodes` has purged exactly `expected_count` keys since it started.
fn wait_until_purged(cluster: &Cluster, nodes: &[usize], expected_count: u64) {
    let deadline = Instant::now() + PURGE_TIMEOUT;
    for &index in nodes {
        while purged_key_count(cluster, index) < expected_count {
            assert!(Instant::now() < deadline, "node {index}: {:#}", status(cluster, index));
            std::thread::sleep(Duration::from_millis(200));
        }
        assert_eq!(purged_key_count(cluster, index), expected_count, "node {index} purged too many keys");
    }
}

/// Waits until the replicas agree on a GC watermark. Each replica must first complete anti-entropy for all of
/// its slots.
fn wait_for_gc_watermark(cluster: &Cluster) {
    let deadline = Instant::now() + PURGE_TIMEOUT;
    while status(cluster, 0)["gc-watermark-age-seconds"].is_null() {
        assert!(Instant::now() < deadline, "{:#}", status(cluster, 0));
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Counts the replicas that report `key` in the given state: `live`, `deleted` or `absent`.
fn replicas_in_state(client: &mut Client, key: &str, state: &str) -> usize {
    let output = client.run(&format!("GYRE REPLICAS {key}"));
    let Some(Reply::Array(replicas)) = output.field("replicas") else { panic!("{output:?}") };
    replicas.iter().filter(|replica| replica.field("state") == Some(&Reply::bulk(state))).count()
}

fn set_all(client: &mut Client, key_numbers: std::ops::Range<usize>) {
    let lines: Vec<String> = key_numbers.map(|key| format!("SET d:{key} value-{key}")).collect();
    assert!(client.pipeline(&lines).iter().all(|reply| *reply == Reply::ok()));
}

fn delete_all(client: &mut Client, key_numbers: std::ops::Range<usize>) {
    let lines: Vec<String> = key_numbers.map(|key| format!("DEL d:{key}")).collect();
    assert!(client.pipeline(&lines).iter().all(|reply| *reply == Reply::Integer(1)));
}

/// Asserts that the keys `d:<number>` in `key_numbers` do not exist, by reading them through every node at
/// level ONE.
fn assert_absent(cluster: &Cluster, key_numbers: std::ops::Range<usize>) {
    for mut client in cluster.clients() {
        client.run("CONSISTENCY READ ONE");
        let lines: Vec<String> = key_numbers.clone().map(|key| format!("GET d:{key}")).collect();
        // A node that has just restarted forwards reads to its peers, and may not be connected to them yet.
        let values = eventually("every read succeeds", || {
            let replies = client.pipeline(&lines);
            if replies.iter().any(|reply| matches!(reply, Reply::Error(_))) {
                Err(replies)
            } else {
                Ok(replies)
            }
        });
        let values: Vec<Reply> = values.into_iter().filter(|reply| *reply != Reply::Null).collect();
        assert_eq!(values, []);
    }
    let mut client = cluster.client(0);
    for key in key_numbers.step_by(37) {
        assert_eq!(replicas_in_state(&mut client, &format!("d:{key}"), "live"), 0);
    }
}

#[test]
fn deleted_and_expired_keys_are_purged_from_every_disk_and_can_be_written_again() {
    let cluster = Cluster::start_with(3, FLAGS);
    let mut client = cluster.client(0);
    set_all(&mut client, 0..300);
    let increments: Vec<String> = (0..20).map(|key| format!("INCRBY c:{key} 5")).collect();
    client.pipeline(&increments);
    let expiring_writes: Vec<String> = (0..40).map(|key| format!("SET e:{key} value PX 300")).collect();
    client.pipeline(&expiring_writes);
    delete_all(&mut client, 0..200);
    client.pipeline(&(0..10).map(|key| format!("DEL c:{key}")).collect::<Vec<_>>());
    assert_eq!(status(&cluster, 0)["gc-watermark-age-seconds"], Value::Null, "there is no GC watermark yet");
    wait_until_purged(&cluster, &[0, 1, 2], 200 + 10 + 40);
    assert_absent(&cluster, 0..200);
    let watermark_age_seconds = status(&cluster, 1)["gc-watermark-age-seconds"].as_u64().unwrap();
    assert!(watermark_age_seconds >= GRACE_PERIOD.as_secs(), "{watermark_age_seconds}");
    assert_eq!(replicas_in_state(&mut client, "d:7", "absent"), 3);
    assert_eq!(replicas_in_state(&mut client, "d:299", "live"), 3);
    // Live keys are unaffected, and purged keys behave like new keys.
    assert_eq!(client.run("DBSIZE"), Reply::Integer(100 + 10));
    assert_eq!(client.run("GET d:299"), Reply::bulk("value-299"));
    assert_eq!(client.run("INCR c:0"), Reply::Integer(1));
    assert_eq!(client.run("INCR c:10"), Reply::Integer(6));
    assert_eq!(client.run("SET d:0 again"), Reply::ok());
    assert_eq!(cluster.client(2).run("GET d:0"), Reply::bulk("again"));
}

#[test]
#[ignore = "long: make nightly"]
fn nodes_that_are_down_block_tombstone_gc_and_resurrect_no_key_when_they_return() {
    // Two of the four nodes go down. The other two are not a majority, so they cannot mark the down nodes as
    // expired members.
    let mut cluster = Cluster::start_with(4, FLAGS);
    let mut client = cluster.client(0);
    set_all(&mut client, 0..400);
    // Wait for a full anti-entropy pass, so that only the two down nodes can block tombstone GC later.
    wait_for_gc_watermark(&cluster);
    for down_node in [2, 3] {
        cluster.nodes[down_node].kill();
    }
    cluster.wait_until_marked_down(&[2, 3]);
    delete_all(&mut client, 0..300);
    std::thread::sleep(GRACE_PERIOD * 4);
    for live_node in [0, 1] {
        let output = status(&cluster, live_node);
        assert_eq!(output["purged-keys"], 0, "{output:#}");
        let blocked_by = output["gc-blocked-by"].as_array().unwrap();
        for down_node in [2, 3] {
            assert!(
                blocked_by.contains(&Value::from(cluster.nodes[down_node].address().to_string())),
                "{output:#}"
            );
        }
    }
    for down_node in [2, 3] {
        cluster.nodes[down_node].restart();
    }
    cluster.wait_until_ready();
    let deadline = Instant::now() + PURGE_TIMEOUT;
    // Each key is on three of the four nodes.
    while (0..4).map(|index| purged_key_count(&cluster, index)).sum::<u64>() < 300 * 3 {
        assert!(Instant::now() < deadline, "{:#}", status(&cluster, 2));
        std::thread::sleep(Duration::from_millis(200));
    }
    assert_absent(&cluster, 0..300);
    assert!(cluster.nodes.iter().all(|node| !node.log().contains("DOWN FOR LONGER")));
}

#[test]
#[ignore = "long: make nightly"]
fn a_node_down_for_longer_than_the_grace_period_expires_and_rejoins_empty() {
    let mut cluster = Cluster::start_with(3, FLAGS);
    let mut client = cluster.client(0);
    set_all(&mut client, 0..400);
    wait_for_gc_watermark(&cluster);
    let incarnation = status(&cluster, 2)["incarnation"].as_u64().unwrap();
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    delete_all(&mut client, 0..300);
    // The other two nodes mark node 2 as an expired member, and purge the tombstones without waiting for it.
    wait_until_purged(&cluster, &[0, 1], 300);
    let expired_member_count = |cluster: &Cluster| {
        let nodes = status(cluster, 0)["nodes"].as_array().unwrap().clone();
        nodes.iter().filter(|node| node["expired"] == true).count()
    };
    assert_eq!(expired_member_count(&cluster), 1);
    // The disk of node 2 still holds the values of all the deleted keys, and none of their tombstones.
    cluster.nodes[2].restart();
    cluster.nodes[2].wait_for_log("DOWN FOR LONGER THAN tombstone-grace");
    cluster.wait_until_ready();
    cluster.nodes[0].wait_for_log("must rejoin with an empty store");
    let old_stores = std::fs::read_dir(cluster.nodes[2].store_dir().parent().unwrap()).unwrap();
    let old_stores = old_stores
        .filter(|entry| entry.as_ref().unwrap().file_name().to_string_lossy().starts_with("store.expired-"));
    assert_eq!(old_stores.count(), 1, "the old store must be moved aside");
    assert!(status(&cluster, 2)["incarnation"].as_u64().unwrap() > incarnation + 1);
    // Anti-entropy restores the live keys.
    let mut restarted_client = cluster.client(2);
    eventually("all three replicas have the key d:399", || {
        match replicas_in_state(&mut restarted_client, "d:399", "live") {
            3 => Ok(()),
            live_replicas => Err(live_replicas),
        }
    });
    eventually("the node is no longer an expired member", || match expired_member_count(&cluster) {
        0 => Ok(()),
        expired_member_count => Err(expired_member_count),
    });
    assert_absent(&cluster, 0..300);
    eventually("all live keys are counted", || match restarted_client.run("DBSIZE") {
        Reply::Integer(100) => Ok(()),
        other => Err(other),
    });
    assert_absent(&cluster, 0..300);
    // The node takes part in tombstone GC again: all three nodes purge new tombstones.
    delete_all(&mut restarted_client, 300..350);
    wait_until_purged(&cluster, &[2], 50);
    wait_until_purged(&cluster, &[0, 1], 350);
    assert_absent(&cluster, 0..350);
}

#[test]
#[ignore = "long: make nightly"]
fn a_cluster_shut_down_for_longer_than_the_grace_period_keeps_its_data() {
    let mut cluster = Cluster::start_with(3, FLAGS);
    set_all(&mut cluster.client(0), 0..100);
    for node in &mut cluster.nodes {
        node.terminate();
    }
    std::thread::sleep(GRACE_PERIOD * 2);
    cluster.nodes[0].restart();
    cluster.nodes[1].restart();
    // The last node starts later than the others, but by less than the grace period, so it must not become an
    // expired member.
    std::thread::sleep(GRACE_PERIOD / 2);
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    std::thread::sleep(GRACE_PERIOD + GRACE_PERIOD / 2);
    for index in 0..3 {
        assert_eq!(cluster.client(index).run("DBSIZE"), Reply::Integer(100));
        assert!(!cluster.nodes[index].log().contains("DOWN FOR LONGER"));
    }
}
