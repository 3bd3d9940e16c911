//! Large values in a cluster of three nodes. Writing such a value may be slow but always succeeds, and a
//! node's memory use is proportional to the size of the value.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::client::encode;
use crate::support::{Cluster, Reply, eventually_equals};

const MEGABYTE: usize = 1_000_000;
/// The most memory that a node may use in addition to its copies of the large value. This amount covers
/// memtables, caches and the process itself.
const BASELINE_BYTES_MAX: usize = 450 * MEGABYTE;
/// The maximum number of copies of a value in a node's memory. A node usually has three: the copy that it
/// received, a copy that it read from its store, and a copy that it is sending. On a busy machine, the value
/// can reach a replica so late that hinted handoff or anti-entropy delivers it again, which requires two more
/// copies. The sixth copy is a safety margin.
const COPIES_MAX: usize = 6;
/// These flags set the request timeout to its production default, which is about as long as Redis clients
/// typically wait for a reply. Test nodes otherwise have a longer timeout.
const TIMEOUT_FLAGS: &[&str] = &["--request-timeout-ms", "5000"];

/// Each of these tests saturates the CPU and the disk, so concurrent tests would distort each other's
/// measurements. Each test therefore holds this lock.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

fn run_exclusively() -> MutexGuard<'static, ()> {
    ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Incompressible, non-repeating bytes.
fn random_bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut state = seed | 1;
    let mut out = Vec::with_capacity(length + 8);
    while out.len() < length {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        out.extend_from_slice(&state.rotate_left(29).wrapping_mul(state).to_le_bytes());
    }
    out.truncate(length);
    out
}

#[test]
fn many_concurrent_writes_of_one_megabyte_each_all_succeed() {
    let _guard = run_exclusively();
    let cluster = Cluster::start_with(3, TIMEOUT_FLAGS);
    let value = random_bytes(1, MEGABYTE);
    let mut client = cluster.client(0);
    // First, one `MSET` writes 70 keys.
    let keys: Vec<String> = (0..70).map(|key| format!("m{key}")).collect();
    let pairs = keys.iter().flat_map(|key| [key.as_bytes(), &value]);
    assert_eq!(client.call(&[&b"MSET"[..]].into_iter().chain(pairs).collect::<Vec<_>>()), Reply::ok());

    // Next, a pipeline writes one key 100 times.
    let set_request = encode(&[b"SET", b"p", &value]);
    let connection = cluster.client(1);
    let replies = thread::scope(|scope| {
        let (mut sender, mut reader) = connection.split();
        scope.spawn(move || (0..100).for_each(|_| sender.send_raw(&set_request).unwrap()));
        (0..100).map(|_| reader.receive().unwrap()).collect::<Vec<_>>()
    });
    assert!(replies.iter().all(|reply| *reply == Reply::ok()), "{replies:?}");

    // Finally, 200 concurrent clients write one key each.
    thread::scope(|scope| {
        for key in 0..200 {
            let (cluster, value) = (&cluster, &value);
            scope.spawn(move || {
                let key = format!("c{key}");
                assert_eq!(cluster.client(2).call(&[b"SET", key.as_bytes(), value]), Reply::ok());
            });
        }
    });
    // A write is acknowledged once two of the three replicas have it. Node 0 may be the replica that receives
    // a write last, so its key count can lag briefly.
    eventually_equals("all keys are counted", &Reply::Integer(271), || cluster.client(0).run("DBSIZE"));
}

#[test]
fn a_value_of_hundreds_of_megabytes_is_stored_and_read_by_every_node_in_bounded_memory() {
    let _guard = run_exclusively();
    let cluster = Cluster::start_with(3, TIMEOUT_FLAGS);
    for megabytes in [200, 400] {
        let value = random_bytes(megabytes as u64, megabytes * MEGABYTE);
        let key = format!("v{megabytes}");
        assert_eq!(cluster.client(0).call(&[b"SET", key.as_bytes(), &value]), Reply::ok());
        for (index, node) in cluster.nodes.iter().enumerate() {
            let reply = node.client().call(&[b"GET", key.as_bytes()]);
            assert!(reply == Reply::Bulk(value.clone()), "node {index}, {megabytes} MB");
        }
        for (index, node) in cluster.nodes.iter().enumerate() {
            let peak = node.peak_memory_bytes() as usize;
            eprintln!("node {index}: peak of {} MB for a value of {megabytes} MB", peak / MEGABYTE);
            assert!(
                peak <= COPIES_MAX * value.len() + BASELINE_BYTES_MAX,
                "node {index}: peak of {peak} bytes for a value of {megabytes} MB"
            );
        }
    }
}

#[test]
fn short_commands_are_not_blocked_while_a_large_value_is_written() {
    let _guard = run_exclusively();
    let cluster = Cluster::start_with(3, TIMEOUT_FLAGS);
    let value = random_bytes(1, 200 * MEGABYTE);
    let max_latency = thread::scope(|scope| {
        let large_write = scope.spawn(|| cluster.client(0).call(&[b"SET", b"large", &value]));
        let mut max_latency = Duration::ZERO;
        let mut client = cluster.client(0);
        for key in 0.. {
            let started = Instant::now();
            assert_eq!(client.run(&format!("SET k{key} v")), Reply::ok());
            assert_eq!(client.run(&format!("GET k{key}")), Reply::bulk("v"));
            max_latency = max_latency.max(started.elapsed());
            if large_write.is_finished() {
                break;
            }
        }
        assert_eq!(large_write.join().unwrap(), Reply::ok());
        max_latency
    });
    assert!(max_latency < Duration::from_secs(1), "{max_latency:?}");
}

/// Each command keeps the workers of all nodes busy for longer than the timeouts.
#[test]
#[cfg(target_os = "linux")]
fn commands_that_compute_for_longer_than_the_timeouts_succeed() {
    let _guard = run_exclusively();
    let cluster = Cluster::start_with(3, &["--request-timeout-ms", "1000", "--stall-timeout-ms", "500"]);
    let members = Vec::from_iter((0..500_000).map(|number| number.to_string()));
    let pairs = members.iter().flat_map(|member| [member.as_bytes(); 2]);
    let zadd = Vec::from_iter([&b"ZADD"[..], b"source"].into_iter().chain(pairs));
    let commands: [&[&[u8]]; 3] =
        [&zadd, &[b"ZUNIONSTORE", b"copy", b"1", b"source"], &[b"ZREMRANGEBYRANK", b"copy", b"0", b"-1"]];
    for (node, command) in commands.into_iter().enumerate() {
        assert_eq!(cluster.client(node).call(command), Reply::Integer(500_000), "command {node}");
    }
}

#[test]
fn large_and_slow_transactions_succeed_while_one_of_their_keys_is_overwritten_constantly() {
    let _guard = run_exclusively();
    let cluster = &Cluster::start_with(3, TIMEOUT_FLAGS);
    let names = Vec::from_iter((0..20_000).map(|number| format!("key{number}")));
    let keys = names.iter().map(String::as_bytes).chain([&b"hot"[..]]);
    let script = b"redis.call('GET', KEYS[1]) for _ = 1, 3e7 do end redis.call('SET', KEYS[1], 1)";
    let commands: [Vec<&[u8]>; 3] = [
        [&b"MGET"[..]].into_iter().chain(keys.clone()).collect(),
        [&b"MSET"[..]].into_iter().chain(keys.flat_map(|key| [key; 2])).collect(),
        vec![b"EVAL", script, b"1", b"hot"],
    ];
    thread::scope(|scope| {
        let transactions = scope.spawn(|| {
            for (node, command) in commands.iter().enumerate() {
                let reply = cluster.client(node).call(command);
                assert!(!matches!(reply, Reply::Error(_)), "command {node}: {reply:?}");
            }
        });
        let mut writer = cluster.client(1);
        while !transactions.is_finished() {
            assert_eq!(writer.call(&[b"SET", b"hot", b"0"]), Reply::ok());
        }
    });
}

#[test]
fn another_key_is_read_from_disk_while_many_collections_wait_to_be_loaded() {
    const COLLECTION_COUNT: usize = 48;
    let _guard = run_exclusively();
    let mut cluster = Cluster::start_with(1, &["--workers", "1"]);
    let members = String::from_iter((0..20_000).map(|member| format!(" {member} {member}")));
    let mut client = cluster.client(0);
    for key in 0..COLLECTION_COUNT {
        assert_eq!(client.run(&format!("ZADD {key}{members}")), Reply::Integer(20_000));
    }
    // A string of this size is always read on a disk thread.
    client.call(&[b"SET", b"string", &random_bytes(1, 2 * MEGABYTE)]);
    cluster.nodes[0].terminate();
    cluster.nodes[0].restart();
    let (mut client, (sender, loads)) = (cluster.nodes[0].client_when_ready(), std::sync::mpsc::channel());
    thread::scope(|scope| {
        for key in 0..COLLECTION_COUNT {
            let (mut client, sender) = (cluster.client(0), sender.clone());
            scope.spawn(move || sender.send(client.run(&format!("ZCARD {key}"))).unwrap());
        }
        drop(sender);
        assert_eq!(Vec::from_iter(loads.iter().take(4)), vec![Reply::Integer(20_000); 4]);
        let (mut load_count, mut read_count) = (0, 0);
        while read_count < 7 && load_count < COLLECTION_COUNT / 2 {
            assert!(matches!(client.run("GET string"), Reply::Bulk(_)));
            (load_count, read_count) = (load_count + loads.try_iter().count(), read_count + 1);
        }
        assert_eq!(read_count, 7, "the reads have waited for {load_count} loads");
    });
}
