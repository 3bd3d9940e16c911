//! `WAIT` counts the replicas that have a connection's writes. The count must be correct for every kind of
//! write command, no matter which node has executed the command.

use std::time::{Duration, Instant};

use crate::support::client::encode;
use crate::support::{Client, Cluster, Reply};

/// One entry for each path that a write can take through the server. An entry is one request, or a pipeline
/// of several. `@` is replaced with a key name, and `@:prefilled` is a list that has been filled beforehand.
const WRITES: &[&[&str]] = &[
    &["SET @ v"],
    &["SETEX @ 100 v"],
    &["SET @ v NX"],
    &["INCR @"],
    &["INCR @", "INCR @", "INCR @"],
    &["HSET @ f v"],
    &["LPUSH @ a", "LPUSH @ b", "LPOP @"],
    &["DEL @:prefilled"],
    &["BLPOP @:prefilled 1"],
    &["BLMOVE @:prefilled @ LEFT LEFT 1"],
    &["MSET @ v @:other v"],
    &["MULTI", "INCR @", "SADD @:other m", "EXEC"],
    &["EVAL redis.call('set',KEYS[1],1) 1 @"],
    &["VC.SET @  v"],
];

/// Sends `requests`, with `@` replaced by `key`, and asserts that none of them fails. In a request, two
/// consecutive spaces stand for an empty argument.
fn write(client: &mut Client, requests: &[&str], key: &str) {
    let lines: Vec<String> = requests.iter().map(|request| request.replace('@', key)).collect();
    let encode_line = |line: &String| encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    client.send_raw(&lines.iter().flat_map(encode_line).collect::<Vec<u8>>()).unwrap();
    let replies: Vec<Reply> = lines.iter().map(|_| client.receive().unwrap()).collect();
    assert!(!replies.iter().any(|reply| matches!(reply, Reply::Error(_))), "{lines:?}: {replies:?}");
}

#[track_caller]
fn assert_wait_count(client: &mut Client, wait_command: &str, expected_count: i64, last_write: &str) {
    assert_eq!(client.run(wait_command), Reply::Integer(expected_count), "{wait_command} after {last_write}");
}

/// The indices of the nodes that are replicas of `key`, the primary first.
fn replica_nodes(cluster: &Cluster, client: &mut Client, key: &str) -> Vec<usize> {
    let replicas = client.run(&format!("GYRE REPLICAS {key}")).field("replicas").unwrap().clone().array();
    let index = |replica: &Reply| {
        let address = replica.field("address").unwrap().clone().text();
        cluster.nodes.iter().position(|node| node.address().to_string() == address).unwrap()
    };
    replicas.iter().map(index).collect()
}

/// Finds a hash tag whose replicas satisfy `predicate`. The predicate receives the indices of the replicas,
/// as returned by [`replica_nodes`].
fn find_hash_tag(cluster: &Cluster, predicate: impl Fn(&[usize]) -> bool) -> String {
    let mut client = cluster.client(0);
    (0..)
        .map(|number| format!("{{{number}}}"))
        .find(|tag| predicate(&replica_nodes(cluster, &mut client, tag)))
        .unwrap()
}

/// One test case for each combination of a node in `nodes` and an entry of [`WRITES`]. A case consists of a
/// connection to the node, a key with the hash tag `tag`, and the entry's requests.
fn cases(cluster: &Cluster, nodes: &[usize], tag: &str) -> Vec<(Client, String, &'static [&'static str])> {
    let mut setup = cluster.client(0);
    // The first `EVAL` of a script also stores the script in the cluster. Run the script from `WRITES` and
    // fill the `@:prefilled` lists now, at level ALL, so that all replicas have the script and the lists before
    // the test freezes or kills a node.
    setup.run("CONSISTENCY ALL");
    write(&mut setup, &["EVAL redis.call('set',KEYS[1],1) 1 @"], tag);
    let mut cases = Vec::new();
    for &node in nodes {
        for (number, &requests) in WRITES.iter().enumerate() {
            let key = format!("{tag}:{node}:{number}");
            write(&mut setup, &["RPUSH @:prefilled a b"], &key);
            cases.push((cluster.client(node), key, requests));
        }
    }
    cases
}

#[test]
fn wait_counts_a_frozen_replica_only_after_it_has_resumed() {
    let cluster = Cluster::start_with(3, &["--request-timeout-ms", "60000", "--stall-timeout-ms", "50000"]);
    // `primary` is the primary of the keys, `forwarder` is a replica that forwards commands to the primary,
    // and `frozen` is the replica that is stopped with SIGSTOP. Each node takes each role once.
    for (primary, forwarder, frozen) in [(0, 1, 2), (1, 2, 0), (2, 0, 1)] {
        let tag = find_hash_tag(&cluster, |replica_nodes| replica_nodes[0] == primary);
        let mut cases = cases(&cluster, &[primary, forwarder], &tag);
        cluster.nodes[frozen].freeze_and_wait();
        for (client, key, requests) in &mut cases {
            write(client, requests, key);
            assert_wait_count(client, "WAIT 3 10", 2, &format!("{requests:?} on {key}"));
        }
        cluster.nodes[frozen].thaw();
        for (client, key, requests) in &mut cases {
            assert_wait_count(client, "WAIT 3 10000", 3, &format!("{requests:?} on {key}"));
        }
    }
}

#[test]
fn wait_counts_all_replicas_after_many_contended_writes() {
    let cluster = Cluster::start(3);
    std::thread::scope(|scope| {
        for number in 0..6 {
            let mut client = cluster.client(number % 3);
            scope.spawn(move || {
                // These transactions share keys but have different first keys, so they start on different
                // nodes and conflict. That exercises group commit, retries, and the routing of repeatedly
                // conflicting transactions to a single node.
                let transaction = format!("MSET k{number} v k{} v shared v", (number + 1) % 6);
                for _ in 0..50 {
                    write(&mut client, &[&transaction, "INCR n", "INCR n", "SADD set m", "SREM set m"], "");
                }
                assert_wait_count(&mut client, "WAIT 3 10000", 3, "contended writes");
            });
        }
    });
    let mut client = cluster.client(0);
    client.run("FLUSHDB");
    assert_wait_count(&mut client, "WAIT 3 10000", 3, "FLUSHDB");
}

#[test]
fn wait_counts_both_live_replicas_after_a_write_at_level_one() {
    let mut cluster = Cluster::start(3);
    let cases = cases(&cluster, &[0, 1], &find_hash_tag(&cluster, |replica_nodes| replica_nodes[0] == 0));
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    for (mut client, key, requests) in cases {
        client.run("CONSISTENCY ONE");
        write(&mut client, requests, &key);
        assert_wait_count(&mut client, "WAIT 2 10000", 2, &format!("{requests:?} on {key}"));
        assert_wait_count(&mut client, "WAIT 3 5", 2, &format!("{requests:?} on {key}"));
    }
}

#[test]
fn wait_ignores_a_frozen_non_replica_and_counts_the_fallback_of_a_dead_replica() {
    // Just after the start, a read also asks the frozen node for hints, and waits for one stall timeout. Each
    // pause of the waiting worker restarts that wait, so it must be much shorter than the request timeout.
    let mut cluster = Cluster::start_with(5, &["--stall-timeout-ms", "2500"]);
    let unaffected_tag =
        find_hash_tag(&cluster, |replica_nodes| !replica_nodes.contains(&4) && !replica_nodes.contains(&0));
    let unaffected_cases = cases(&cluster, &[0], &unaffected_tag);
    let affected_cases =
        cases(&cluster, &[0], &find_hash_tag(&cluster, |replica_nodes| replica_nodes[2] == 4));
    let check = |cases: Vec<(Client, String, &[&str])>| {
        for (mut client, key, requests) in cases {
            write(&mut client, requests, &key);
            assert_wait_count(&mut client, "WAIT 3 5000", 3, &format!("{requests:?} on {key}"));
        }
    };
    cluster.nodes[4].freeze_and_wait();
    check(unaffected_cases);
    cluster.nodes[4].kill();
    cluster.wait_until_marked_down(&[4]);
    check(affected_cases);
}

#[test]
fn wait_is_not_delayed_by_a_frozen_primary_and_returns_zero_after_a_write_to_it_times_out() {
    let cluster = Cluster::start_with(3, &["--request-timeout-ms", "3000", "--stall-timeout-ms", "2500"]);
    let key = find_hash_tag(&cluster, |replica_nodes| replica_nodes[0] == 2);
    let [mut earlier_writer, mut incr_client, mut mset_client] = [0, 0, 1].map(|node| cluster.client(node));
    write(&mut earlier_writer, &["INCR @"], &key);
    cluster.nodes[2].freeze_and_wait();
    incr_client.send_raw(format!("INCR {key}\r\n").as_bytes()).unwrap();
    mset_client.send_raw(format!("MSET {key}a v {key}b v\r\n").as_bytes()).unwrap();
    let started = Instant::now();
    assert!(earlier_writer.run("WAIT 2 0").integer() >= 2);
    assert!(earlier_writer.run("WAIT 3 50").integer() >= 2);
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
    for client in [&mut incr_client, &mut mset_client] {
        assert!(client.receive().unwrap().error().starts_with("TIMEOUT"));
        assert_wait_count(client, "WAIT 1 10", 0, "a timeout");
    }
}

#[test]
fn wait_in_a_transaction_returns_zero_because_the_writes_are_not_committed_yet() {
    let cluster = Cluster::start(1);
    let replies = cluster.client(0).pipeline(&["MULTI", "SET k v", "WAIT 1 0", "EXEC"].map(String::from));
    assert_eq!(replies[3], Reply::Array(vec![Reply::ok(), Reply::Integer(0)]));
}

#[test]
fn wait_does_not_block_in_a_transaction_or_a_script() {
    // A `WAIT` that blocked would exceed the transaction's time limit.
    let cluster = Cluster::start_with(1, &["--script-timeout-ms", "5000", "--workers", "1"]);
    let lines = ["MULTI", "WAIT 2 0", "EVAL return(redis.call('WAIT',2,0)) 0", "EXEC"];
    let replies = cluster.client(0).pipeline(&lines.map(String::from));
    assert_eq!(replies[3], Reply::Array(vec![Reply::Integer(1); 2]));
}

#[test]
fn waitaof_in_a_transaction_does_not_report_uncommitted_writes_as_synced() {
    let cluster = Cluster::start(1);
    let replies =
        cluster.client(0).pipeline(&["MULTI", "SET k v", "WAITAOF 1 0 0", "EXEC"].map(String::from));
    assert_eq!(replies[3], Reply::Array(vec![Reply::ok(), Reply::Array(vec![Reply::Integer(0); 2])]));
}

#[test]
fn wait_does_not_block_after_a_forwarded_write_with_an_unknown_outcome() {
    let cluster = Cluster::start_with(3, &["--request-timeout-ms", "60000"]);
    let key = find_hash_tag(&cluster, |replica_nodes| replica_nodes[0] == 2);
    let mut client = cluster.client(0);
    cluster.nodes[2].freeze_and_wait();
    // If the freeze was detected before the command arrived, another replica has executed it.
    let is_known = client.run(&format!("INCR {key}")) == Reply::Integer(1);
    let started_at = Instant::now();
    assert_wait_count(&mut client, "WAIT 2 0", if is_known { 2 } else { 0 }, "INCR");
    assert!(started_at.elapsed() < Duration::from_secs(60));
    cluster.nodes[2].thaw();
}
