//! Small values take little space. The disk space of deleted data returns by itself, and at once with `gyre compact`.

use std::fs;
use std::path::Path;

use crate::paged::{MEMORY_FLAGS, fill, incompressible_value};
use crate::support::{Client, Cluster, Reply, eventually};

const KEY_COUNT: u64 = 2_000;

/// Writes about 8 MB that are hard to compress: a string, and a field of `hash`, for each of `KEY_COUNT` numbers.
fn write_data(client: &mut Client) {
    for number in 0..KEY_COUNT {
        let value = |offset: u64| -> String {
            let word = |index: u64| (offset + number * 128 + index).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            (0..128)
                .map(|index| word(index).rotate_left(29).wrapping_mul(word(index)))
                .fold(String::new(), |text, word| text + &format!("{word:016x}"))
        };
        client.pipeline(&[
            format!("SET k{number} {}", value(0)),
            format!("HSET hash f{number} {}", value(1 << 32)),
        ]);
    }
}

/// The size of the SST files and the write-ahead log in `dir`.
fn data_bytes(dir: &Path) -> u64 {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let is_data =
        |path: &Path| path.extension().is_some_and(|extension| extension == "sst" || extension == "log");
    paths
        .filter(|path| is_data(path))
        .filter_map(|path| path.metadata().ok())
        .map(|metadata| metadata.len())
        .sum()
}

#[test]
fn gyre_compact_frees_the_space_of_deleted_keys_on_all_nodes_and_keeps_the_others() {
    let cluster = Cluster::start(2);
    let mut client = cluster.client(0);
    assert_eq!(client.run("GYRE COMPACT STATUS").field("state").cloned().unwrap().text(), "none");
    assert!(matches!(client.run("GYRE COMPACT NOW"), Reply::Error(_)));
    write_data(&mut client);
    let value = client.run("GET k0");
    client.pipeline(&Vec::from_iter((1..KEY_COUNT).map(|number| format!("DEL hash k{number}"))));
    let statuses = cluster.nodes[0].run_cli_json(&["compact", "--all"]);
    assert_eq!(statuses.as_array().unwrap().len(), 2);
    for status in statuses.as_array().unwrap() {
        assert!(status["state"] == "done" && status["done-bytes"] == status["total-bytes"], "{status:#}");
        assert!(status["disk-bytes"].as_u64() < Some(200_000), "{status:#}");
    }
    assert_eq!((client.run("GET k0"), client.run("DBSIZE")), (value, Reply::Integer(1)));
}

#[test]
fn freeing_the_space_of_a_deleted_collection_reads_it_only_a_few_times() {
    const LEN: usize = 30_000;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let (mut client, node) = (cluster.client(0), &cluster.nodes[0]);
    fill(&mut client, "RPUSH list", 0..LEN, incompressible_value);
    client.run("DEL list");
    let bytes_before = node.read_bytes();
    node.run_cli_json(&["compact"]);
    let bytes_per_element = (node.read_bytes() - bytes_before) / LEN as u64;
    assert!(bytes_per_element < 15_000, "{bytes_per_element} bytes read for each element of 1 kB");
}

#[test]
fn the_space_of_a_flushed_database_returns_without_further_writes() {
    let cluster = Cluster::start_with(1, &["--memtable-size", "4mb"]);
    let (mut client, dir) = (cluster.client(0), cluster.nodes[0].store_dir());
    write_data(&mut client);
    assert_eq!(client.run("FLUSHALL"), Reply::ok());
    assert!(data_bytes(&dir) > 4_000_000);
    // One pass runs right after the writes, and the next one finds the store idle.
    std::thread::sleep(std::time::Duration::from_secs(35));
    eventually("the space has returned", || {
        Some(data_bytes(&dir)).filter(|bytes| *bytes < 1_000_000).ok_or_else(|| data_bytes(&dir))
    });
}

#[test]
fn a_small_hyperloglog_stays_small_when_it_is_renamed() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    client.run("PFADD new a b c");
    assert!(client.run("MEMORY USAGE new").integer() < 500);
    client.run("RENAME new visitors");
    assert_eq!(client.run("OBJECT ENCODING visitors").text(), "raw");
    assert_eq!(client.run("PFCOUNT visitors"), Reply::Integer(3));
    assert!(client.run("MEMORY USAGE visitors").integer() < 500);
}
