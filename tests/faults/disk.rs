//! Tests with a full disk. Reads and deletes must keep working, and other writes must fail with an error that
//! names the cause, until space is freed.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::support::{Client, Cluster, Node, Reply, eventually, eventually_equals};

/// The start of the error with which a node rejects a write because its disk is full.
const DISK_FULL_ERROR: &str = "MISCONF the disk is full";
const VALUE_BYTES: usize = 100_000;
/// The flags of a node with a small disk. A node rejects writes once less than `disk-reserve` is free, and
/// compaction must still fit into that reserve. The flags therefore select small memtables, which RocksDB
/// flushes to small SST files.
const FLAGS: [&str; 4] = ["--memtable-size", "4mb", "--disk-reserve", "40mb"];

/// A dedicated file system for one node's store.
struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts a file system with a size of `mebibytes` MiB at `dir`. Prints a warning and returns `None` if
    /// mounting is not permitted.
    fn mount(dir: PathBuf, mebibytes: u32) -> Option<SmallDisk> {
        fs::create_dir_all(&dir).unwrap();
        let options = format!("size={mebibytes}m");
        if mount(&["-t", "tmpfs", "-o", &options, "tmpfs"], &dir) {
            return Some(SmallDisk(dir));
        }
        let name = std::thread::current().name().unwrap_or_default().to_string();
        // Write to standard error directly, so that the test harness does not hide the warning.
        let _ = writeln!(io::stderr(), "\n*** SKIPPED {name}: mounting a file system requires root.\n");
        None
    }

    fn enlarge(&self, mebibytes: u32) {
        assert!(mount(&["-o", &format!("remount,size={mebibytes}m")], &self.0));
    }

    /// Writes a filler file until at most `free_mebibytes` MiB of the disk are free, and returns the file's
    /// path. `file_number` makes the file's name unique.
    fn fill(&self, free_mebibytes: u64, file_number: usize) -> PathBuf {
        let path = self.0.join(format!("filler{file_number}"));
        let mut file = File::create(&path).unwrap();
        while self.free_bytes() > free_mebibytes << 20
            && file.write(&[1; 4096]).is_ok_and(|written| written > 0)
        {}
        path
    }

    fn free_bytes(&self) -> u64 {
        let disk = rustix::fs::statvfs(&self.0).unwrap();
        disk.f_bavail * disk.f_frsize
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because a node may still be running if its test has failed.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

fn mount(arguments: &[&str], dir: &Path) -> bool {
    Command::new("mount").args(arguments).arg(dir).output().is_ok_and(|output| output.status.success())
}

/// An incompressible value derived from `number`.
fn value(number: usize) -> Vec<u8> {
    let mut state = number as u64 + 1;
    let next_byte = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 24) as u8
    };
    std::iter::repeat_with(next_byte).take(VALUE_BYTES).collect()
}

fn key(number: usize) -> String {
    format!("key:{number}")
}

fn integer_reply(number: usize) -> Reply {
    Reply::Integer(i64::try_from(number).unwrap())
}

fn set(client: &mut Client, number: usize) -> Reply {
    client.call(&[b"SET", key(number).as_bytes(), &value(number)])
}

/// Asserts that the command `line` is rejected because the disk is full.
fn assert_rejected(client: &mut Client, line: &str) {
    let reply = client.run(line);
    assert!(matches!(&reply, Reply::Error(error) if error.starts_with(DISK_FULL_ERROR)), "{line}: {reply:?}");
}

/// Writes numbered keys, starting with number `first`, until a write is rejected. Returns the number of the
/// rejected key.
fn write_until_full(client: &mut Client, first: usize) -> usize {
    for number in first..first + 100_000 {
        let reply = set(client, number);
        if reply != Reply::ok() {
            assert!(reply.error().starts_with(DISK_FULL_ERROR), "{reply:?}");
            return number;
        }
    }
    panic!("the disk never filled up");
}

/// Starts a single node with its store on a disk of `mebibytes` MiB, and writes the key `counter`.
fn start_on_small_disk(mebibytes: u32) -> Option<(TempDir, Node, SmallDisk, Client)> {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "node");
    let disk = SmallDisk::mount(node.store_dir(), mebibytes)?;
    node.start(&FLAGS);
    let mut client = node.client_when_ready();
    eventually_equals("the node serves requests", &Reply::ok(), || client.run("SET counter 7"));
    Some((dir, node, disk, client))
}

fn assert_values(client: &mut Client, numbers: impl Iterator<Item = usize>) {
    for number in numbers {
        assert!(client.run(&format!("GET {}", key(number))) == Reply::Bulk(value(number)), "{}", key(number));
    }
}

#[test]
fn a_node_with_a_full_disk_serves_reads_but_rejects_writes_until_space_is_freed() {
    let Some((_dir, mut node, disk, mut client)) = start_on_small_disk(100) else { return };
    let first_rejected = write_until_full(&mut client, 0);
    assert!(first_rejected > 200, "the disk was full after only {first_rejected} keys");
    assert_values(&mut client, 0..first_rejected);
    // The node now starts a compaction, which frees some space. Keep filling the freed space with filler
    // files, until more than 100 writes in a row have been rejected.
    let mut fillers = Vec::new();
    let mut rejections = 0;
    eventually("the disk stays full", || {
        fillers.push(disk.fill(20, fillers.len()));
        rejections = if client.run("SET counter 7") == Reply::ok() { 0 } else { rejections + 1 };
        if rejections > 100 { Ok(()) } else { Err(rejections) }
    });
    for line in ["INCR counter", "APPEND counter 1", "SET other v", "EXPIRE counter 100", "MSET a 1 b 2"] {
        assert_rejected(&mut client, line);
    }
    assert_eq!(client.run("GET counter"), Reply::bulk("7"));
    assert_eq!(client.run("DBSIZE"), integer_reply(first_rejected + 1), "rejected writes have no effect");
    let warnings = client.run("GYRE STATUS").field("warnings").cloned().unwrap().array();
    assert!(warnings.into_iter().any(|warning| warning.text().contains("the disk is full")));
    let info = client.run("INFO gyre").text();
    assert!(info.contains("health:unavailable"), "no other node can accept the writes: {info}");

    // Fill the remaining space, down to the last byte.
    fillers.push(disk.fill(0, fillers.len()));
    assert_values(&mut client, 0..first_rejected);
    assert_rejected(&mut client, "SET other v");
    node.kill();
    node.restart();
    let mut client = node.client_when_ready();
    eventually("reads succeed after a restart", || match client.run("GET counter") {
        reply if reply == Reply::bulk("7") => Ok(()),
        reply => Err(reply),
    });
    assert_values(&mut client, 0..first_rejected);
    assert_rejected(&mut client, "SET other v");
    let errors = node.log().lines().filter(|line| line.contains("ERROR")).count();
    assert!(errors <= 4, "{errors} errors in the log:\n{}", node.log());

    for filler in fillers {
        fs::remove_file(filler).unwrap();
    }
    disk.enlarge(160);
    eventually_equals("writes succeed again", &Reply::ok(), || client.run("SET other v"));
    assert_eq!(client.run("INCR counter"), Reply::Integer(8));
    let first_rejected = write_until_full(&mut client, first_rejected);
    assert_values(&mut client, 0..first_rejected);
}

/// Deleted data leaves the disk only through compaction, which itself needs space to rewrite the remaining
/// data. Compaction must succeed even though the disk is nearly full.
#[test]
fn deleting_keys_frees_disk_space() {
    let Some((_dir, _node, _disk, mut client)) = start_on_small_disk(160) else { return };
    let first_rejected = write_until_full(&mut client, 0);
    for number in 10..first_rejected {
        assert_eq!(client.run(&format!("DEL {}", key(number))), Reply::Integer(1));
    }
    eventually_equals("deletions free disk space", &Reply::ok(), || set(&mut client, 10));
    assert_values(&mut client, 0..11);
    let first_rejected = write_until_full(&mut client, first_rejected);
    assert_eq!(client.run("FLUSHALL"), Reply::ok());
    eventually_equals("FLUSHALL frees disk space", &Reply::ok(), || set(&mut client, first_rejected));
    assert_eq!(client.run("DBSIZE"), Reply::Integer(1));
}

#[test]
fn writes_succeed_on_the_other_replicas_while_one_node_has_a_full_disk() {
    let disk = RefCell::new(None);
    // A node may keep a hint for twice the request timeout, so that all requests that were in flight when the
    // hint was created have time to end. A short request timeout therefore keeps the test fast.
    let flags = [&FLAGS[..], &["--request-timeout-ms", "5000"]].concat();
    let mut cluster = Cluster::start_with_node_factory(3, &flags, |index, dir, name| {
        let node = Node::new(dir, name);
        if index == 2 {
            *disk.borrow_mut() = SmallDisk::mount(node.store_dir(), 100);
        }
        node
    });
    let Some(disk) = disk.into_inner() else { return };
    let mut clients = cluster.clients();
    let count_full_nodes = |client: &mut Client| {
        let nodes = client.run("GYRE STATUS").field("nodes").cloned().unwrap().array();
        nodes.iter().filter(|node| node.field("health") == Some(&Reply::bulk("full"))).count()
    };
    // Write more than twice as much as the small disk can hold outside its reserve, and spread the requests
    // over all nodes. No client sees an error.
    let key_count = 1_500;
    for number in 0..key_count {
        assert_eq!(set(&mut clients[number % 3], number), Reply::ok(), "{number}");
        assert_eq!(clients[(number + 1) % 3].run("INCR counter"), integer_reply(number + 1));
    }
    for client in &mut clients {
        eventually_equals("the full disk is reported", &1, || count_full_nodes(client));
        assert_values(client, (0..key_count).step_by(7));
        assert_eq!(client.run("DBSIZE"), integer_reply(key_count + 1));
    }
    disk.enlarge(1_000);
    eventually_equals("the disk has free space", &0, || count_full_nodes(&mut clients[0]));
    // The node whose disk was full receives the writes that it missed, and can then serve all keys alone.
    let hints_command = "GYRE HINTS";
    for client in &mut clients[..2] {
        eventually("hints are delivered", || {
            let targets = client.run(hints_command).field("targets").cloned().unwrap().array();
            if targets.is_empty() { Ok(()) } else { Err(targets) }
        });
    }
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    cluster.wait_until_marked_down(&[0, 1]);
    assert_eq!(clients[2].run("CONSISTENCY ONE"), Reply::ok());
    assert_values(&mut clients[2], 0..key_count);
}
