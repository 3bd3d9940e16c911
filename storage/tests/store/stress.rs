//! A stress test with concurrent commits, reads and scans. Some commits contain rows with old versions, like
//! the rows that anti-entropy delivers. A read must reflect every write that was acknowledged before the read
//! started.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::common::{Disk, set};
use gyre_storage::{KeyRef, PREFIX_END, Store};

const KEYS: usize = 300;
const WRITERS: u64 = 3;
const COMMITS_PER_WRITER: u64 = 3_000;

/// The state that all threads of the test share.
struct SharedState {
    store: Store,
    key_names: Vec<Vec<u8>>,
    /// The highest acknowledged version of each key.
    acknowledged_versions: Vec<AtomicU64>,
    /// The counter from which the writers take the timestamps of new versions.
    clock: AtomicU64,
    running_writers: AtomicU64,
}

/// A xorshift pseudorandom number generator.
struct Random(u64);

impl Random {
    /// A random number in `0..end`.
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 % end as u64).unwrap()
    }
}

/// Commits small batches of rows, and records the version of each row once its commit has returned.
fn run_writer(shared: &SharedState, seed: u64) {
    let mut random = Random(seed);
    let mut batch = shared.store.batch();
    for _ in 0..COMMITS_PER_WRITER {
        let mut written_versions = Vec::new();
        for _ in 0..=random.below(4) {
            let key_index = random.below(KEYS);
            let now = shared.clock.fetch_add(1, Ordering::SeqCst) + 1;
            // About a third of the rows have an old version, as if anti-entropy had delivered them.
            let version = if random.below(3) == 0 { now.saturating_sub(500).max(1) } else { now };
            batch.push(&set(&shared.key_names[key_index], version, &version.to_be_bytes()));
            written_versions.push((key_index, version));
        }
        shared.store.commit(&mut batch).unwrap();
        for (key_index, version) in written_versions {
            shared.acknowledged_versions[key_index].fetch_max(version, Ordering::SeqCst);
        }
    }
    shared.running_writers.fetch_sub(1, Ordering::SeqCst);
}

/// Reads random keys until all writers have finished. No read may return a version that is older than an
/// acknowledged one, or older than one that this thread has already read.
fn run_reader(shared: &SharedState, seed: u64) {
    let mut random = Random(seed);
    let mut newest_read_versions = vec![0; KEYS];
    while shared.running_writers.load(Ordering::SeqCst) > 0 {
        let key_index = random.below(KEYS);
        let lower_bound = shared.acknowledged_versions[key_index]
            .load(Ordering::SeqCst)
            .max(newest_read_versions[key_index]);
        let key_ref = KeyRef::new(0, &shared.key_names[key_index]);
        let record = match shared.store.try_read(key_ref).unwrap() {
            Some(record) => record,
            None => shared.store.read(key_ref).unwrap(),
        };
        let read_version = record.base().hlc.0;
        assert!(
            read_version >= lower_bound,
            "key {key_index}: version {read_version} is older than {lower_bound}"
        );
        newest_read_versions[key_index] = read_version;
    }
}

/// Scans all keys repeatedly until all writers have finished. Each scan must reflect every write that was
/// acknowledged before the scan started.
fn run_scanner(shared: &SharedState) {
    while shared.running_writers.load(Ordering::SeqCst) > 0 {
        let lower_bounds: Vec<u64> =
            shared.acknowledged_versions.iter().map(|version| version.load(Ordering::SeqCst)).collect();
        let (mut next, mut scanned_versions) = (Some(0), std::collections::HashMap::new());
        while let Some(from) = next {
            let page = shared.store.scan(Some(0), from, PREFIX_END, 50, 1 << 20, true).unwrap();
            scanned_versions
                .extend(page.entries.into_iter().map(|(_, key, record)| (key, record.base().hlc.0)));
            next = page.next;
        }
        for (name, lower_bound) in shared.key_names.iter().zip(lower_bounds) {
            assert!(scanned_versions.get(name).copied().unwrap_or(0) >= lower_bound);
        }
    }
}

fn stress(disk: &Disk, row_cache_bytes: usize) {
    let shared = SharedState {
        store: disk.open_with(|options| options.row_cache_bytes = row_cache_bytes).unwrap(),
        key_names: (0..KEYS).map(|key_index| format!("key:{key_index}").into_bytes()).collect(),
        acknowledged_versions: (0..KEYS).map(|_| AtomicU64::new(0)).collect(),
        clock: AtomicU64::new(0),
        running_writers: AtomicU64::new(WRITERS),
    };
    std::thread::scope(|scope| {
        for seed in 1..=WRITERS {
            let shared = &shared;
            scope.spawn(move || run_writer(shared, seed));
            scope.spawn(move || run_reader(shared, seed + 100));
        }
        scope.spawn(|| run_scanner(&shared));
    });
    for (name, acknowledged_version) in shared.key_names.iter().zip(&shared.acknowledged_versions) {
        let record = shared.store.read(KeyRef::new(0, name)).unwrap();
        assert_eq!(record.base().hlc.0, acknowledged_version.load(Ordering::SeqCst));
    }
}

#[test]
fn reads_see_every_acknowledged_write_with_a_large_cache() {
    stress(&Disk::memory(), 8 << 20);
}

#[test]
fn reads_see_every_acknowledged_write_while_cache_entries_are_evicted() {
    // The row cache is divided into *stripes*, each with its own share of the memory. With a cache of this
    // size, a stripe has room for only about three entries, so entries are evicted constantly.
    stress(&Disk::memory(), 256 * 1_000);
}

#[cfg(feature = "rocksdb")]
#[test]
fn reads_see_every_acknowledged_write_on_rocksdb() {
    stress(&Disk::rocks(), 8 << 20);
    stress(&Disk::rocks(), 256 * 1_000);
    stress(&Disk::rocks(), 0);
}
