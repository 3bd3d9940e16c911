//! Tests of eviction, which lets the cluster act as a cache. The setting `max-data` limits the size of each
//! node's data.

use std::ops::Range;

use crate::support::{Client, Cluster, Reply, eventually, eventually_equals};

/// Runs one command for each number in `keys`. `command` builds the command from that number and a value of
/// one kilobyte.
fn run_for_each_key(client: &mut Client, keys: Range<usize>, command: impl Fn(usize, &str) -> String) {
    let value = "v".repeat(1_000);
    let lines: Vec<String> = keys.map(|key| command(key, &value)).collect();
    for reply in lines.chunks(100).flat_map(|chunk| client.pipeline(chunk)) {
        assert!(reply == Reply::ok() || reply == Reply::Integer(1), "{reply:?}");
    }
}

/// The number of keys `k:N` that exist, for `N` in `keys`.
fn count_existing(client: &mut Client, keys: Range<usize>) -> i64 {
    let lines: Vec<String> = keys.map(|key| format!("EXISTS k:{key}")).collect();
    client.pipeline(&lines).into_iter().map(Reply::integer).sum()
}

fn info_number(client: &mut Client, section: &str, name: &str) -> i64 {
    client.info(section, name).parse().unwrap()
}

fn config_set_on_each_node(clients: &mut [Client], setting: &str) {
    for client in clients {
        assert_eq!(client.run(&format!("CONFIG SET {setting}")), Reply::ok());
    }
}

#[test]
fn lfu_eviction_keeps_keys_that_are_read_through_any_node_and_evicts_other_keys_from_all_replicas() {
    let mut cluster = Cluster::start_with(3, &["--max-data", "1gb", "--maxmemory-policy", "allkeys-lfu"]);
    let mut clients = cluster.clients();
    // With an `allkeys-` eviction policy, the grace period of tombstones defaults to one hour.
    assert_eq!(clients[0].status("tombstone-grace-seconds"), "3600");
    let script_sha = clients[0].run("SCRIPT LOAD return(1)").text();
    clients[0].run("CONSISTENCY ALL");
    run_for_each_key(&mut clients[0], 0..1_000, |key, value| format!("SET k:{key} {value}"));
    run_for_each_key(&mut clients[0], 1_000..2_000, |key, value| format!("HSET k:{key} field {value}"));
    clients.pop();
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    // Read the 100 oldest keys through node 0 only, and wait until node 0 has reported those reads to node 1.
    // The report itself cannot be observed, but a node always sends its read counts before it measures the
    // size of its data. So the test changes `max-data`, and waits for the log line that the next measurement
    // causes. Nothing is evicted yet, because the policy `volatile-lfu` evicts only keys with a TTL.
    clients[0].run("CONSISTENCY ONE");
    for (limit, log_line) in [("500kb", "max-data is reached"), ("1gb", "below max-data again")] {
        (0..32).for_each(|_| assert_eq!(count_existing(&mut clients[0], 0..100), 100));
        config_set_on_each_node(&mut clients, &format!("max-data {limit} maxmemory-policy volatile-lfu"));
        cluster.nodes[..2].iter().for_each(|node| node.wait_for_log(log_line));
    }
    assert!(info_number(&mut clients[0], "memory", "used_data") > 2_000_000);
    config_set_on_each_node(&mut clients, "max-data 500kb maxmemory-policy allkeys-lfu");
    eventually_equals("enough keys are evicted", &true, || clients[1].run("DBSIZE").integer() < 500);
    config_set_on_each_node(&mut clients, "max-data 0");
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    let mut restarted_client = cluster.client(2);
    restarted_client.run("CONSISTENCY ALL");
    let remaining_count = count_existing(&mut restarted_client, 0..2_000);
    assert!((150..500).contains(&remaining_count), "{remaining_count}");
    eventually_equals("each evicted key is counted once", &2_000, || {
        let evicted_count: i64 =
            clients.iter_mut().map(|client| info_number(client, "stats", "evicted_keys")).sum();
        evicted_count + count_existing(&mut restarted_client, 0..2_000)
    });
    assert_eq!(count_existing(&mut restarted_client, 0..100), 100);
    // Scripts are never evicted.
    assert_eq!(restarted_client.run(&format!("EVALSHA {script_sha} 0")), Reply::Integer(1));
}

#[test]
fn a_full_node_with_no_evictable_keys_rejects_writes_until_keys_are_deleted() {
    let cluster =
        Cluster::start_with(1, &["--maxmemory-policy", "volatile-lru", "--notify-keyspace-events", "Ee"]);
    let (mut client, mut subscriber) = (cluster.client(0), cluster.client(0));
    subscriber.run("SUBSCRIBE __keyevent@0__:evicted");
    run_for_each_key(&mut client, 0..200, |key, value| format!("SET k:{key} {value}"));
    client.run("SET brief value EX 3600");
    assert!(client.run("CONFIG SET maxmemory 100kb").error().contains("max-data"));
    client.run("CONFIG SET max-data 100kb");
    assert_eq!(subscriber.receive().unwrap().array()[2], Reply::bulk("brief"));
    let error = eventually("the node is full", || match client.run("SET more value") {
        Reply::Error(text) => Ok(text),
        other => Err(other),
    });
    assert!(error.starts_with("OOM"), "{error}");
    // As in Redis, a command in a script fails with `OOM` only if the script has not written anything yet.
    assert!(client.run("EVAL redis.call('set','a','b') 0").error().contains("OOM"));
    assert_eq!(client.run("EVAL redis.call('del','a');redis.call('set','a','b') 0"), Reply::Null);
    assert_eq!(client.run("ACL SETUSER app off"), Reply::ok());
    cluster.nodes[0].wait_for_log("max-data is reached");
    run_for_each_key(&mut client, 0..200, |key, _| format!("DEL k:{key}"));
    eventually_equals("writes are accepted again", &Reply::ok(), || client.run("SET more value"));
}

#[test]
fn deletions_are_replicated_to_a_node_that_has_reached_max_data() {
    let cluster = Cluster::start(3);
    let (mut client, mut full_node_client) = (cluster.client(0), cluster.client(2));
    run_for_each_key(&mut client, 0..200, |key, value| format!("SET k:{key} {value}"));
    full_node_client.run("CONFIG SET max-data 20kb");
    cluster.nodes[2].wait_for_log("max-data is reached");
    run_for_each_key(&mut client, 0..200, |key, _| format!("DEL k:{key}"));
    eventually_equals("writes are accepted again", &Reply::ok(), || full_node_client.run("SET more value"));
}
