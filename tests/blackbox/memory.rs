//! Tests with data sets that are larger than a node's memory limit.

use crate::support::{Client, Node, Reply};

/// The default value of the `memory` setting in a container with 512 MB of memory. The setting limits the
/// total size of the caches and memtables.
const MEMORY_SETTING: &str = "192mb";
/// The most resident memory that the node may use: 1.25 times the setting, plus 64 MB.
const RESIDENT_BYTES_MAX: u64 = 304 << 20;
const KEYS: u64 = 400_000;
const KEYS_PER_PIPELINE: u64 = 2_000;

/// Produces the command with a given number.
type CommandLine = fn(u64) -> String;

/// A value of 500 bytes that compresses poorly and is different for each key.
fn value(key: u64) -> String {
    (0..25).map(|part| format!("{:020}", (key + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15 + part))).collect()
}

/// Writes `key_count` keys, numbered from zero.
fn write_keys(client: &mut Client, key_count: u64) {
    for first_key in (0..key_count).step_by(KEYS_PER_PIPELINE as usize) {
        let lines: Vec<String> = (first_key..first_key + KEYS_PER_PIPELINE)
            .map(|key| format!("SET key:{key} {}", value(key)))
            .collect();
        assert!(client.pipeline(&lines).iter().all(|reply| *reply == Reply::ok()));
    }
}

/// Checks the values that [`write_keys`] has written. Of the `key_count` keys, one in every `step` is read.
/// Each pipeline reads keys that are spread over the whole data set.
fn assert_values(client: &mut Client, key_count: u64, step: u64) {
    for first_key in (0..key_count / KEYS_PER_PIPELINE).step_by(step as usize) {
        let keys = (first_key..key_count).step_by((key_count / KEYS_PER_PIPELINE) as usize);
        let lines: Vec<String> = keys.clone().map(|key| format!("GET key:{key}")).collect();
        for (key, reply) in keys.zip(client.pipeline(&lines)) {
            assert_eq!(reply, Reply::bulk(&value(key)), "key:{key}");
        }
    }
}

#[test]
fn pipelined_reads_of_uncached_keys_are_answered_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "small");
    node.start(&["--row-cache-size", "0", "--block-cache-size", "1mb", "--memtable-size", "1mb"]);
    let mut client = node.client_when_ready();
    write_keys(&mut client, 20_000);
    assert_values(&mut client, 20_000, 1);
    assert_eq!(client.info("memory", "used_memory_row_cache"), "0");
}

#[test]
fn a_node_fits_in_a_small_container_regardless_of_data_size() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "container");
    node.start(&["--memory", MEMORY_SETTING]);
    let mut client = node.client_when_ready();
    write_keys(&mut client, KEYS);
    assert_values(&mut client, KEYS, 4);
    let peak: u64 = client.info("memory", "used_memory_peak").parse().unwrap();
    assert!(peak < RESIDENT_BYTES_MAX, "peak of {} MB", peak >> 20);
}

/// Each kind of record uses other size classes of the allocator, so it cannot reuse the memory of the previous kind.
#[test]
fn resident_memory_stays_bounded_while_the_kind_of_records_changes() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "mixed");
    node.start(&["--memory", MEMORY_SETTING]);
    let mut client = node.client_when_ready();
    let phases: [(u64, CommandLine); 4] = [
        (800_000, |index| format!("SET string:{index} {index:050}")),
        (200_000, |index| format!("HSET hash:{index} a 1 b 2 c 3 d 4 e 5")),
        (200_000, |index| format!("ZADD set:{} {index} a{index} 1 b{index} 2 c{index}", index % 2_000)),
        (20_000, |index| format!("SET long:{index} {}", value(index).repeat(20))),
    ];
    for (count, command) in phases {
        for first in (0..count).step_by(200) {
            let replies = client.pipeline(&Vec::from_iter((first..first + 200).map(command)));
            assert!(!replies.iter().any(|reply| matches!(reply, Reply::Error(_))), "{replies:?}");
        }
        let peak: u64 = client.info("memory", "used_memory_peak").parse().unwrap();
        assert!(peak < RESIDENT_BYTES_MAX, "peak of {} MB after {:.20}", peak >> 20, command(0));
    }
}
