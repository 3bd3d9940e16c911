//! A process killed with SIGKILL under load loses no acknowledged write.
//!
//! The test binary re-executes itself as a child process, the *victim*. The victim makes numbered commits,
//! and prints the number of each commit after that commit has returned. When the parent reopens the store, it
//! must find every commit whose number was printed, including numbers that it reads from the pipe only after
//! the kill. The victim also updates its Merkle trees continuously; after the kill, the trees must be correct
//! once the ranges that are marked dirty have been rehashed.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::common::{copy_with_fresh_trees, set};
use gyre_storage::tree::PrefixRange;
use gyre_storage::{FsyncPolicy, KeyRef, SLOTS, Store, StoreOptions, UnixMillis, ValueView};

const DIR_VARIABLE: &str = "GYRE_TEST_KILL_DIR";
const POLICY_VARIABLE: &str = "GYRE_TEST_KILL_POLICY";
const ROWS_PER_COMMIT: u64 = 8;
/// The victim exits after this many commits, in case the parent dies first.
const COMMITS_MAX: u64 = 2_000_000;

fn options(dir: &Path, fsync: FsyncPolicy) -> StoreOptions {
    // Small memtables, so that a kill can also interrupt a memtable flush or a compaction.
    StoreOptions { fsync, memtable_bytes: 1 << 20, ..StoreOptions::new(dir) }
}

fn key(commit: u64, row: u64) -> Vec<u8> {
    // Key names repeat every 5,000 commits, so later commits overwrite earlier ones.
    format!("key:{}:{row}", commit % 5_000).into_bytes()
}

/// Not a real test: the entry point of the child process.
#[test]
fn victim() {
    let Ok(dir) = std::env::var(DIR_VARIABLE) else { return };
    let is_fsync_always = std::env::var(POLICY_VARIABLE).is_ok_and(|policy| policy == "always");
    let fsync = if is_fsync_always { FsyncPolicy::Always } else { FsyncPolicy::EverySecond };
    let store = Store::open(&options(Path::new(&dir), fsync)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| while store.refresh_tree(100).is_ok() {});
        commit_rows(&store);
    });
}

fn commit_rows(store: &Store) {
    let mut batch = store.batch();
    let mut out = std::io::stdout().lock();
    for commit in 1..COMMITS_MAX {
        for row in 0..ROWS_PER_COMMIT {
            let value = format!("{commit}");
            batch.push(&set(&key(commit, row), commit, value.as_bytes()));
        }
        store.commit(&mut batch).unwrap();
        writeln!(out, "acknowledged {commit}").unwrap();
        out.flush().unwrap();
    }
}

/// Kills a victim after about `commit_count` acknowledgments, and returns the number of the last acknowledged
/// commit.
fn kill_after(dir: &Path, policy: &str, commit_count: u64) -> u64 {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["kill::victim", "--exact", "--nocapture", "--test-threads=1"])
        .env(DIR_VARIABLE, dir)
        .env(POLICY_VARIABLE, policy)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut last_acknowledged = 0;
    let parse_ack =
        |line: String| line.rsplit_once("acknowledged ").and_then(|(_, number)| number.parse().ok());
    while last_acknowledged < commit_count {
        let line = lines.next().expect("the child process should still be running").unwrap();
        last_acknowledged = parse_ack(line).unwrap_or(last_acknowledged);
    }
    child.kill().unwrap();
    // Lines that are still in the pipe also count as acknowledgments; an incomplete last line does not.
    for line in lines.map_while(Result::ok) {
        last_acknowledged =
            parse_ack(line).filter(|number| *number == last_acknowledged + 1).unwrap_or(last_acknowledged);
    }
    child.wait().unwrap();
    last_acknowledged
}

fn check_store(dir: &Path, last_acknowledged: u64) {
    let store = Store::open(&options(dir, FsyncPolicy::EverySecond)).unwrap();
    let oldest_commit = last_acknowledged.saturating_sub(4_999).max(1);
    for commit in oldest_commit..=last_acknowledged {
        for row in 0..ROWS_PER_COMMIT {
            let record = store.read(KeyRef::new(0, &key(commit, row))).unwrap();
            // The value may be newer than `commit`: a commit that was not acknowledged may have overwritten
            // it.
            let Some(ValueView::Bytes(value)) = record.view(UnixMillis(0)) else {
                panic!("commit {commit} was lost")
            };
            let value: u64 = std::str::from_utf8(value).unwrap().parse().unwrap();
            assert!(value >= commit, "acknowledged {commit}, found {value}");
        }
    }
    check_trees(&store);
}

fn check_trees(store: &Store) {
    let stats_before = store.tree_stats();
    let slots: Vec<PrefixRange> = (0..SLOTS).map(PrefixRange::of_slot).collect();
    assert_eq!(
        store.range_digests(&slots).unwrap(),
        copy_with_fresh_trees(store).range_digests(&slots).unwrap(),
        "{stats_before:?}"
    );
    assert_eq!(stats_before.stale_slots, 0, "a kill must not make any slot need a full rehash");
}

#[test]
fn a_kill_loses_no_acknowledged_write_with_appendfsync_everysec() {
    let dir = tempfile::tempdir().unwrap();
    for commit_count in [1, 500, 20_000] {
        let last_acknowledged = kill_after(dir.path(), "everysec", commit_count);
        assert!(last_acknowledged >= commit_count);
        check_store(dir.path(), last_acknowledged);
    }
}

#[test]
fn a_kill_loses_no_acknowledged_write_with_appendfsync_always() {
    let dir = tempfile::tempdir().unwrap();
    for commit_count in [1, 200] {
        let last_acknowledged = kill_after(dir.path(), "always", commit_count);
        assert!(last_acknowledged >= commit_count);
        check_store(dir.path(), last_acknowledged);
    }
}

#[test]
fn merkle_trees_are_correct_after_a_kill_at_any_moment() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..25 {
        kill_after(dir.path(), if round % 5 == 4 { "always" } else { "everysec" }, 1 + round * 37 % 700);
        check_trees(&Store::open(&options(dir.path(), FsyncPolicy::EverySecond)).unwrap());
    }
}
