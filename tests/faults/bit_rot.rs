//! Tests with bit rot on one node's disk. No client may read corrupt data, and the node must salvage its
//! store (copy the readable data to new files) without being restarted.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::support::cluster::seeds;
use crate::support::{Client, Cluster, Reply, eventually};
use crate::verify::diverged_keys;

const KEYS: usize = 20_000;
const KEYS_PER_PIPELINE: usize = 500;

fn key(number: usize) -> String {
    format!("rot:{number}")
}

fn value(number: usize) -> String {
    // The value is nearly incompressible, so that each block of an SST file holds only a few rows.
    (0..8u64)
        .map(|word_index| {
            format!("{:016x}", (number as u64 + word_index).wrapping_mul(0x9e37_79b9_7f4a_7c15))
        })
        .collect()
}

fn sst_files(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|extension| extension == "sst"))
}

/// The largest SST file in the store directory `dir`.
fn largest_sst_file(dir: &Path) -> PathBuf {
    sst_files(dir).max_by_key(|sst_file| sst_file.metadata().unwrap().len()).unwrap()
}

/// Flips one bit at each of the given positions, which are percentages of the file's length.
fn flip_bits(path: &Path, percentages: &[u64]) {
    let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
    let length = file.metadata().unwrap().len();
    for percent in percentages {
        let (offset, mut byte) = (length * percent / 100, [0]);
        file.read_exact_at(&mut byte, offset).unwrap();
        file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
    }
}

fn write_all_keys(client: &mut Client) {
    for chunk in (0..KEYS).collect::<Vec<_>>().chunks(KEYS_PER_PIPELINE) {
        let lines: Vec<String> = chunk.iter().map(|&n| format!("SET {} {}", key(n), value(n))).collect();
        assert!(client.pipeline(&lines).iter().all(|reply| *reply == Reply::ok()));
    }
}

#[test]
fn flipped_bits_are_repaired_from_other_replicas_while_the_node_runs() {
    let mut cluster = Cluster::start(3);
    let keys: Vec<String> = (0..KEYS).map(key).collect();
    let mut client = cluster.client(0);
    assert_eq!(client.run("CONSISTENCY ALL"), Reply::ok());
    write_all_keys(&mut client);
    // On a restart, RocksDB replays the write-ahead log and flushes the rows to SST files.
    cluster.nodes[2].kill();
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    // Corrupt the file while the node is down. A running node counts its keys in the background, which loads
    // the file's blocks into the block cache. If the file were corrupted after that, the node would keep
    // reading the intact cached blocks, and never notice the corruption.
    cluster.nodes[2].kill();
    flip_bits(&largest_sst_file(&cluster.nodes[2].store_dir()), &[10, 40, 70]);
    cluster.nodes[2].restart();
    cluster.wait_until_ready();

    let started = Instant::now();
    let mut reader = cluster.client(2);
    for level in ["QUORUM", "ONE"] {
        assert_eq!(reader.run(&format!("CONSISTENCY {level}")), Reply::ok());
        for n in 0..KEYS {
            assert_eq!(reader.run(&format!("GET {}", key(n))), Reply::bulk(&value(n)), "{level}, key {n}");
        }
    }
    cluster.nodes[2].wait_for_log("the corrupted files were replaced");
    eventually("every key is equal on all replicas", || {
        let marked_slots =
            reader.run("GYRE REPAIR STATUS").field("marked-slots").cloned().map(Reply::integer);
        let diverged_count = diverged_keys(&mut reader, &keys).len();
        if marked_slots == Some(0) && diverged_count == 0 {
            Ok(())
        } else {
            Err((marked_slots, diverged_count))
        }
    });
    let elapsed = started.elapsed();
    assert_eq!(reader.run("CONSISTENCY ALL"), Reply::ok());
    for n in 0..KEYS {
        assert_eq!(reader.run(&format!("GET {}", key(n))), Reply::bulk(&value(n)));
        if n % 50 == 0 {
            assert_eq!(reader.run(&format!("SET {} {}", key(n), value(n))), Reply::ok());
        }
    }
    assert!(cluster.nodes[2].is_running());
    // Write to standard error directly, so that the measurements are shown even if the test passes.
    let _ = writeln!(
        io::stderr(),
        "\nthree blocks of a file that holds {KEYS} keys were corrupted: replicas converged {:.1} s after the first read\n",
        elapsed.as_secs_f64()
    );
}

#[test]
fn a_single_node_salvages_readable_rows_and_logs_the_data_loss() {
    let mut cluster = Cluster::start(1);
    write_all_keys(&mut cluster.client(0));
    let node = &mut cluster.nodes[0];
    node.kill();
    // On a restart, RocksDB replays the write-ahead log and flushes the rows to SST files.
    node.restart();
    node.client_when_ready();
    node.kill();
    flip_bits(&largest_sst_file(&node.store_dir()), &[10, 40, 70]);
    node.restart();
    // The node reads its files in the background to count its keys, so it detects the corruption without a
    // client request.
    node.wait_for_log("ROWS THAT COULD NOT BE READ ARE LOST");
    let mut client = node.client_when_ready();
    let mut surviving_keys = 0;
    for n in 0..KEYS {
        match client.run(&format!("GET {}", key(n))) {
            Reply::Null => {}
            reply => {
                assert_eq!(reply, Reply::bulk(&value(n)));
                surviving_keys += 1;
            }
        }
    }
    assert!((KEYS * 9 / 10..KEYS).contains(&surviving_keys), "{surviving_keys} keys survived");
    write_all_keys(&mut client);
    assert_eq!(client.run("DBSIZE"), Reply::Integer(i64::try_from(KEYS).unwrap()));
}

/// If corruption prevents startup, the node names the corrupted file and prints recovery instructions. The
/// test follows those instructions, to check that they work.
#[test]
fn a_node_too_corrupted_to_start_prints_recovery_instructions() {
    let mut cluster = Cluster::start(3);
    let keys: Vec<String> = (0..1_000).map(key).collect();
    let mut client = cluster.client(0);
    assert_eq!(client.run("CONSISTENCY ALL"), Reply::ok());
    for n in 0..keys.len() {
        assert_eq!(client.run(&format!("SET {} {}", key(n), value(n))), Reply::ok());
    }
    let id = cluster.client(2).run("GYRE STATUS").field("node").cloned().unwrap().text();
    let node = &mut cluster.nodes[2];
    for _ in 0..2 {
        node.kill();
        // On a restart, RocksDB replays the write-ahead log and flushes the rows to SST files.
        node.restart();
        node.client_when_ready();
    }
    node.kill();
    for sst_file in sst_files(&node.store_dir()) {
        flip_bits(&sst_file, &(0..100).collect::<Vec<_>>());
    }
    node.restart();
    assert!(!node.wait_for_exit().success());
    let log = node.log();
    assert!(log.contains(".sst") && log.contains("--node-id") && log.contains("move "), "{log}");

    node.lose_disk();
    let seeds = seeds(&cluster.nodes);
    cluster.nodes[2].start(&["--seeds", &seeds, "--node-id", &id]);
    cluster.wait_until_ready();
    assert_eq!(client.run("GYRE REPAIR ALL"), Reply::ok());
    eventually("every key is equal on all replicas", || {
        let diverged_count = diverged_keys(&mut client, &keys).len();
        if diverged_count == 0 { Ok(()) } else { Err(diverged_count) }
    });
}
