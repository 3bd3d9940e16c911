//! Tests with many clients that are blocked in `XREADGROUP` on the same group.

use std::collections::BTreeSet;

use crate::support::client::encode_line;
use crate::support::cluster::peer_bytes;
use crate::support::{Client, Cluster, Reply, eventually_equals};

/// Connects a client to `node`, and waits until the client is blocked in the last of `lines`.
fn block(cluster: &Cluster, node: usize, lines: &[&str]) -> Client {
    let (mut observer, mut client) = (cluster.client(node), cluster.client(node));
    let mut blocked_count = || observer.info("clients", "blocked_clients").parse::<usize>().unwrap();
    let (line, setup) = lines.split_last().unwrap();
    setup.iter().for_each(|line| assert_eq!(client.run(line), Reply::ok(), "{line}"));
    let expected_count = blocked_count() + 1;
    client.send_raw(&encode_line(line)).unwrap();
    eventually_equals("the client blocks", &expected_count, blocked_count);
    client
}

const READ: &str = "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s >";

/// The ID of the only entry in the next reply of `consumer`.
fn received_id(consumer: &mut Client) -> String {
    let stream = consumer.receive().unwrap().array().remove(0);
    stream.array().remove(1).array().remove(0).array().remove(0).text()
}

fn start_with_group(node_count: usize, flags: &[&str]) -> (Cluster, Client) {
    let cluster = Cluster::start_with(node_count, flags);
    let mut producer = cluster.client(0);
    assert_eq!(producer.run("XGROUP CREATE s g $ MKSTREAM"), Reply::ok());
    (cluster, producer)
}

#[test]
fn the_traffic_for_an_entry_does_not_grow_with_the_number_of_blocked_consumers() {
    const CONSUMER_COUNT: usize = 120;
    const ENTRY_COUNT: usize = 20;
    let (cluster, mut producer) = start_with_group(3, &["--repair-interval", "0"]);
    let mut observers = cluster.clients();
    let mut consumers = Vec::from_iter((0..CONSUMER_COUNT).map(|index| block(&cluster, index % 3, &[READ])));
    let bytes_before = peer_bytes(&mut observers);
    for count in 1..=ENTRY_COUNT {
        producer.run("XADD s * f v");
        let pending_count = || producer.run("XPENDING s g").array().remove(0).integer();
        eventually_equals("the entry is delivered", &count.try_into().unwrap(), pending_count);
    }
    // Waking a consumer costs several hundred bytes.
    let bytes_per_entry = (peer_bytes(&mut observers) - bytes_before) / ENTRY_COUNT;
    assert!(bytes_per_entry < CONSUMER_COUNT * 100, "{bytes_per_entry} bytes for each entry");
    // One write serves all the remaining consumers.
    let adds = vec!["XADD s * f v".to_owned(); CONSUMER_COUNT - ENTRY_COUNT];
    producer.pipeline(&[&["MULTI".to_owned()], &adds[..], &["EXEC".to_owned()]].concat());
    assert_eq!(BTreeSet::from_iter(consumers.iter_mut().map(received_id)).len(), CONSUMER_COUNT);
}

#[test]
fn the_consumers_of_a_node_are_served_in_order_although_some_of_them_leave() {
    let (cluster, mut producer) = start_with_group(1, &["--workers", "2"]);
    let mut consumers = Vec::from_iter((0..6).map(|_| block(&cluster, 0, &[READ])));
    let timed_out = cluster.client(0).run("XREADGROUP GROUP g c BLOCK 50 STREAMS s >");
    assert_eq!(timed_out, Reply::Null);
    drop((consumers.remove(3), consumers.remove(0)));
    eventually_equals("two have left", &"4".to_owned(), || producer.info("clients", "blocked_clients"));
    for consumer in &mut consumers {
        assert_eq!(producer.run("XADD s * f v").text(), received_id(consumer));
    }
}

#[test]
fn all_blocked_consumers_fail_when_their_stream_is_deleted() {
    let (cluster, mut producer) = start_with_group(3, &[]);
    let consumers = Vec::from_iter((0..9).map(|index| block(&cluster, index % 3, &[READ])));
    producer.run("DEL s");
    for mut consumer in consumers {
        assert!(consumer.receive().unwrap().error().starts_with("NOGROUP"));
    }
}

#[test]
fn a_consumer_does_not_wait_behind_one_that_reads_other_data_or_cannot_read() {
    let (mut cluster, mut producer) = start_with_group(3, &["--quorum-mode", "strict"]);
    producer.pipeline(&["XGROUP CREATE s h $", "XGROUP CREATE t g $ MKSTREAM"].map(String::from));
    let _unable = block(&cluster, 0, &["CONSISTENCY ALL", READ]);
    let _other_stream = block(&cluster, 0, &["XREADGROUP GROUP g c BLOCK 0 STREAMS t >"]);
    let other_group = block(&cluster, 0, &["XREADGROUP GROUP h c BLOCK 0 STREAMS s >"]);
    let able = block(&cluster, 0, &[READ]);
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    let id = producer.run("XADD s * f v").text();
    for mut consumer in [other_group, able] {
        assert_eq!(received_id(&mut consumer), id);
    }
}
