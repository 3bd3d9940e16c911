//! Benchmarks of the Merkle trees. They measure the size of the trees, the time to build them and to update
//! them after writes, and the commit throughput while the trees are being updated.
//!
//! `cargo bench -p gyre-storage --features rocksdb --bench tree -- [seconds] [all | size | commits]`
//!
//! With `size`, only the size and the hashing times are measured. With `commits`, only the commit throughput
//! is measured, in runs of `seconds` each.
//!
//! Two data sets of a million keys each are used. In the first, the keys are spread over the whole ring, as
//! on a small node (61 keys per slot). In the second, they are in only 16 of the 16,384 slots, which makes
//! those slots as full as on a node with a billion keys.
#![allow(clippy::indexing_slicing, reason = "a benchmark may panic")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use gyre_storage::tree::PrefixRange;
use gyre_storage::{
    Body, Cell, FsyncPolicy, Hlc, KeyRef, Row, SLOTS, Slot, Store, StoreOptions, Version, key::slot_of,
};

const KEYS: u64 = 1_000_000;
const VALUE_BYTES: usize = 64;
const ROWS_PER_BATCH: usize = 16;
/// Each slot is divided into 16 *segments*. A commit marks the segments that it changes as *dirty*, and a
/// dirty segment must be hashed again to update its slot's Merkle tree.
const SEGMENTS: u64 = SLOTS as u64 * 16;
/// The number of segments that must be hashed per second if every segment becomes dirty once per
/// `repair-interval` (600 seconds).
const SEGMENTS_PER_SECOND: u64 = SEGMENTS / 600;

struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    fn value(&mut self) -> [u8; VALUE_BYTES] {
        std::array::from_fn(|_| self.next().to_le_bytes()[3])
    }
}

fn spread_key(number: u64) -> Vec<u8> {
    format!("key:{number:012}").into_bytes()
}

/// A key of the same length as those of `spread_key`. Hash tags confine these keys to 16 slots.
fn hash_tagged_key(number: u64) -> Vec<u8> {
    format!("{{{:02}}}:{:011}", number % 16, number / 16).into_bytes()
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|a| !a.starts_with("--")).collect();
    let seconds = arguments.first().and_then(|s| s.parse().ok()).unwrap_or(5);
    let mode = arguments.get(1).map_or("all", String::as_str);
    if mode != "commits" {
        measure_tree("1 M keys over 16,384 slots", spread_key);
        measure_tree("1 M keys in 16 slots", hash_tagged_key);
    }
    if mode != "size" {
        commits_during_hashing(Duration::from_secs(seconds));
    }
}

fn open(dir: &std::path::Path) -> Store {
    Store::open(&StoreOptions { fsync: FsyncPolicy::EverySecond, ..StoreOptions::new(dir) }).expect("a store")
}

/// Writes a random value to each of `keys`. `timestamp_high` provides the upper 32 bits of the rows'
/// timestamps, so a call with a higher number overwrites the values of earlier calls.
fn put_keys(store: &Store, keys: impl Iterator<Item = Vec<u8>>, timestamp_high: u64) {
    let (mut batch, mut random) = (store.batch(), Random(timestamp_high + 7));
    for (number, key) in keys.enumerate() {
        batch.push(&Row {
            key: KeyRef::new(0, &key),
            cell: Cell::Register,
            version: Version { hlc: Hlc((timestamp_high << 32) + number as u64 + 1), node: 1 },
            expiry: None,
            body: Body::Value(&random.value()),
        });
        if batch.len() == ROWS_PER_BATCH {
            store.commit(&mut batch).expect("a commit");
        }
    }
    store.commit(&mut batch).expect("a commit");
}

fn timed<T>(label: &str, work: impl FnOnce() -> T) -> T {
    let started = Instant::now();
    let result = work();
    println!("  {label:56} {:>10.1} ms", started.elapsed().as_secs_f64() * 1e3);
    result
}

fn measure_tree(name: &str, key_of: fn(u64) -> Vec<u8>) {
    println!("{name}");
    let dir = tempfile::tempdir().expect("a temporary directory");
    let store = open(dir.path());
    put_keys(&store, (0..KEYS).map(key_of), 1);
    timed("initial build, before compaction", || store.refresh_tree(usize::MAX)).expect("hashing");
    store.compact().expect("a compaction");
    let (stats, table_bytes) = (store.tree_stats(), store.stats().engine.table_bytes);
    let user_bytes = KEYS * (key_of(0).len() + VALUE_BYTES) as u64;
    let percent_of = |total_bytes: u64| 100.0 * stats.bytes as f64 / total_bytes as f64;
    println!(
        "  the trees have {} leaves and take {} bytes, which is {:.3} % of the {user_bytes} bytes of keys \
         and values, and {:.3} % of the {table_bytes} bytes of SST files",
        stats.leaves,
        stats.bytes,
        percent_of(user_bytes),
        percent_of(table_bytes)
    );
    // Simulate a `FLUSHDB` whose version is too old to delete any row. Its only effect is that every
    // non-empty slot must be hashed again.
    store.set_flush_versions(&[Version { hlc: Hlc(1), node: 0 }]).expect("a flush version");
    let before = store.tree_stats();
    timed("full rebuild, after compaction", || store.refresh_tree(usize::MAX)).expect("hashing");
    let after = store.tree_stats();
    println!("  ({} keys in {} slots)", after.keys_hashed - before.keys_hashed, before.stale_slots);
    timed("digest of the whole ring, with no dirty segments", || store.range_digests(&[PrefixRange::ALL]))
        .expect("digests");
    let slots: Vec<Slot> = {
        let mut slots: Vec<Slot> = (0..256).map(|number| slot_of(&key_of(number))).collect();
        slots.sort_unstable();
        slots.dedup();
        slots
    };
    let segments: Vec<PrefixRange> = slots.iter().flat_map(|slot| segments_of(*slot)).collect();
    timed(&format!("digests of {} segments, none of them dirty", segments.len()), || {
        store.range_digests(&segments).expect("digests")
    });
    put_keys(&store, (0..1_000).map(|number| key_of(number * 997 % KEYS)), 2);
    let stats_after_writes = store.tree_stats();
    timed(
        &format!("hash the {} segments that 1,000 SETs changed", stats_after_writes.dirty_segments),
        || store.refresh_tree(usize::MAX),
    )
    .expect("hashing");
    println!("  ({} keys)", store.tree_stats().keys_hashed - stats_after_writes.keys_hashed);
    drop(store);
    timed("reopen the store, whose trees are already built", || drop(open(dir.path())));
}

fn segments_of(slot: Slot) -> impl Iterator<Item = PrefixRange> {
    let slot_range = PrefixRange::of_slot(slot);
    let width = (slot_range.end - slot_range.from) / 16;
    (0..16).map(move |part| PrefixRange {
        from: slot_range.from + part * width,
        end: slot_range.from + (part + 1) * width,
    })
}

/// Overwrites random keys at full speed on one thread, while another thread hashes dirty segments. Compares
/// three rates of hashing: none, [`SEGMENTS_PER_SECOND`], and as fast as possible.
fn commits_during_hashing(duration: Duration) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let store = open(dir.path());
    put_keys(&store, (0..KEYS).map(spread_key), 1);
    store.refresh_tree(usize::MAX).expect("hashing");
    let mut timestamp_high = 2;
    for round in 0..3 {
        for (name, segments_per_second) in [
            ("disabled", Some(0)),
            ("once every 10 minutes", Some(SEGMENTS_PER_SECOND)),
            ("continuously", None),
        ] {
            let before = store.tree_stats();
            let rows = commit_rows(&store, duration, timestamp_high, segments_per_second);
            timestamp_high += 1;
            let after = store.tree_stats();
            println!(
                "round {round}, commits of {ROWS_PER_BATCH} rows, hashing {name:24} {:>8.1} k rows/s, {:>7} dirty marks, {:>9} keys hashed",
                rows as f64 / duration.as_secs_f64() / 1e3,
                after.marks_written - before.marks_written,
                after.keys_hashed - before.keys_hashed
            );
        }
    }
}

/// Commits rows for `duration`, and returns the number of committed rows. Meanwhile, another thread hashes
/// `segments_per_second` dirty segments per second, or as many as it can if that argument is `None`.
fn commit_rows(
    store: &Store,
    duration: Duration,
    timestamp_high: u64,
    segments_per_second: Option<u64>,
) -> u64 {
    const STEPS_PER_SECOND: u64 = 10;
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) && segments_per_second != Some(0) {
                let segments = segments_per_second.map_or(1_024, |rate| rate.div_ceil(STEPS_PER_SECOND));
                store.refresh_tree(usize::try_from(segments).unwrap_or(1)).expect("hashing");
                if segments_per_second.is_some() {
                    std::thread::sleep(Duration::from_millis(1_000 / STEPS_PER_SECOND));
                }
            }
        });
        let (mut random, mut rows, started) = (Random(timestamp_high * 31), 0, Instant::now());
        let mut batch = store.batch();
        while started.elapsed() < duration {
            for _ in 0..ROWS_PER_BATCH {
                rows += 1;
                let key = spread_key(random.next() % KEYS);
                let version = Version { hlc: Hlc((timestamp_high << 32) + rows), node: 1 };
                batch.push(&Row {
                    key: KeyRef::new(0, &key),
                    cell: Cell::Register,
                    version,
                    expiry: None,
                    body: Body::Value(&[b'x'; VALUE_BYTES]),
                });
            }
            store.commit(&mut batch).expect("a commit");
        }
        is_done.store(true, Ordering::Relaxed);
        rows
    })
}
