//! Benchmarks of the store: commits, row cache reads, memtable and block cache reads, and scans.
//!
//! `cargo bench -p gyre-storage --features rocksdb --bench store -- [seconds] [threads] [hot | commit]`
//!
//! `seconds` is how long each time-limited measurement runs, although some run for only a half or a quarter
//! of that time. `threads` is the number of threads that commit. With `hot`, only reads of cached keys and
//! the computation of ring positions are measured. With `commit`, only commits are measured. In the output,
//! "engine" means that the reads go to RocksDB instead of the row cache.
#![allow(clippy::indexing_slicing, reason = "a benchmark may panic")]

use std::time::{Duration, Instant};

use gyre_storage::{
    Body, Cell, FsyncPolicy, Hlc, KeyRef, PREFIX_END, Row, SlotSet, Store, StoreOptions, UnixMillis, Version,
};

const KEYS: u64 = 1_000_000;
const ROWS_PER_BATCH: u64 = 16;

struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    fn key(&mut self) -> [u8; 16] {
        key_name(self.next() % KEYS)
    }
}

fn key_name(number: u64) -> [u8; 16] {
    let mut key = *b"key:000000000000";
    let mut remaining = number;
    for digit in key[4..].iter_mut().rev() {
        *digit = b"0123456789"[(remaining % 10) as usize];
        remaining /= 10;
    }
    key
}

fn options(dir: &std::path::Path) -> StoreOptions {
    StoreOptions { fsync: FsyncPolicy::EverySecond, ..StoreOptions::new(dir) }
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|a| !a.starts_with("--")).collect();
    let seconds = arguments.first().and_then(|s| s.parse().ok()).unwrap_or(5);
    let threads: u64 = arguments.get(1).and_then(|s| s.parse().ok()).unwrap_or(1);
    let duration = Duration::from_secs(seconds);
    println!("{:56} {:>10} {:>12} {:>12}", "operation", "1000 ops/s", "wall ns/op", "CPU ns/op");

    let dir = tempfile::tempdir().expect("a temporary directory");
    let store = Store::open(&options(dir.path())).expect("a store");
    if arguments.get(2).is_some_and(|mode| mode == "hot") {
        fill(&store, 100_000);
        measure("compute a key's ring position", || compute_ring_positions(duration / 2));
        measure("read 100,000 keys that are in the row cache", || read_cached_keys(&store, duration));
        return;
    }
    if arguments.get(2).is_some_and(|mode| mode == "commit") {
        measure("commit, 16 rows of 64 B (per row)", || {
            on_threads(threads, |thread| commit_rows(&store, thread, duration, ROWS_PER_BATCH))
        });
        return;
    }
    measure("add a row to a batch, without committing", || push_without_commit(duration / 4));
    measure("commit, 16 rows of 64 B (per row)", || {
        on_threads(threads, |thread| commit_rows(&store, thread, duration, ROWS_PER_BATCH))
    });
    measure("commit, 1 row", || {
        on_threads(threads, |thread| commit_rows(&store, thread + 50, duration / 2, 1))
    });
    println!("{:?}", store.stats());
    measure("read random keys from the row cache or the engine", || read_random_keys(&store, duration / 2));
    measure("read 100,000 keys that are in the row cache", || read_cached_keys(&store, duration / 2));
    drop(store);

    let uncached_options = StoreOptions { row_cache_bytes: 0, ..options(dir.path()) };
    let store = Store::open(&uncached_options).expect("a store");
    measure("read from the engine, with several level-0 files", || read_random_keys(&store, duration / 2));
    measure("try_read (no disk I/O) from the engine", || try_read_random_keys(&store, duration / 2));
    measure("read absent keys", || read_absent_keys(&store, duration / 4));
    measure("count_keys (per key)", || count_all(&store));
    measure("scan, pages of 1000 (per key)", || scan_all(&store, 1000, usize::MAX));
    measure("scan, pages of 10 (per key)", || scan_all(&store, 10, 300));
    measure("compact (per key)", || store.compact().map(|()| KEYS).expect("a compaction"));
    measure("read from the engine, after compaction", || read_random_keys(&store, duration / 2));
    measure("count_keys, after compaction (per key)", || count_all(&store));
    println!("{:?}", store.stats());
    drop(store);

    let dir = tempfile::tempdir().expect("a temporary directory");
    let store = Store::open(&StoreOptions { row_cache_bytes: 0, ..options(dir.path()) }).expect("a store");
    fill(&store, 200_000);
    measure("read from the engine, all keys in memtables", || {
        read_from_memtables(&store, duration / 2, 200_000)
    });
}

/// Runs `work`, which returns the number of operations that it performed, and prints the throughput and the
/// time per operation.
fn measure(label: &str, work: impl FnOnce() -> u64) {
    let (started, cpu) = (Instant::now(), cpu_nanos());
    let operations = work().max(1);
    let (wall, cpu) = (nanos(started.elapsed()), cpu_nanos() - cpu);
    println!(
        "{:56} {:>10.1} {:>12} {:>12}",
        label,
        operations as f64 * 1e6 / wall as f64,
        wall / operations,
        cpu / operations
    );
}

fn on_threads(threads: u64, work: impl Fn(u64) -> u64 + Sync) -> u64 {
    std::thread::scope(|scope| {
        let work = &work;
        let workers: Vec<_> = (0..threads).map(|thread| scope.spawn(move || work(thread))).collect();
        workers.into_iter().map(|worker| worker.join().expect("a worker")).sum()
    })
}

fn row<'a>(key: &'a [u8], value: &'a [u8], hlc: u64, node: u64) -> Row<'a> {
    Row {
        key: KeyRef::new(0, key),
        cell: Cell::Register,
        version: Version { hlc: Hlc(hlc), node },
        expiry: None,
        body: Body::Value(value),
    }
}

fn push_without_commit(duration: Duration) -> u64 {
    let mut batch = gyre_storage::Batch::default();
    let mut random = Random(7);
    let (started, mut rows) = (Instant::now(), 0);
    while started.elapsed() < duration {
        for _ in 0..ROWS_PER_BATCH {
            rows += 1;
            batch.push(&row(&random.key(), &[b'x'; 64], rows, 1));
        }
        batch.clear();
    }
    rows
}

/// Commits batches of `batch_rows` random rows for `duration`. Returns the number of rows.
fn commit_rows(store: &Store, node_id: u64, duration: Duration, batch_rows: u64) -> u64 {
    let mut random = Random(0x9e37_79b9 + node_id);
    let mut batch = store.batch();
    let (started, mut rows) = (Instant::now(), 0);
    // Timestamps start at the current time, so that each measurement writes newer versions than the previous
    // one. Each thread uses its own node ID, as if it were a separate coordinator.
    let first_timestamp =
        std::time::SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| nanos(since) / 1_000_000) << 16;
    while started.elapsed() < duration {
        for _ in 0..batch_rows {
            rows += 1;
            batch.push(&row(&random.key(), &[b'x'; 64], first_timestamp + rows, node_id));
        }
        store.commit(&mut batch).expect("a commit");
    }
    rows
}

fn fill(store: &Store, keys: u64) {
    let mut batch = store.batch();
    for number in 0..keys {
        batch.push(&row(&key_name(number), &[b'x'; 64], number + 1, 1));
        if batch.len() == 16 {
            store.commit(&mut batch).expect("a commit");
        }
    }
    store.commit(&mut batch).expect("a commit");
}

fn repeat(duration: Duration, mut operation: impl FnMut()) -> u64 {
    let (started, mut operations) = (Instant::now(), 0);
    while started.elapsed() < duration {
        for _ in 0..64 {
            operation();
        }
        operations += 64;
    }
    operations
}

fn read_random_keys(store: &Store, duration: Duration) -> u64 {
    let mut random = Random(3);
    repeat(duration, || {
        std::hint::black_box(store.read(KeyRef::new(0, &random.key())).expect("a read"));
    })
}

fn try_read_random_keys(store: &Store, duration: Duration) -> u64 {
    let mut random = Random(5);
    let mut misses = 0;
    let operations = repeat(duration, || {
        let record = store.try_read(KeyRef::new(0, &random.key())).expect("a read");
        misses += u64::from(record.is_none());
    });
    println!("  {misses} of {operations} reads would need disk I/O");
    operations
}

fn read_cached_keys(store: &Store, duration: Duration) -> u64 {
    let mut random = Random(3);
    for number in 0..100_000 {
        store.read(KeyRef::new(0, &key_name(number))).expect("a read");
    }
    repeat(duration, || {
        let key = key_name(random.next() % 100_000);
        std::hint::black_box(store.read(KeyRef::new(0, &key)).expect("a read"));
    })
}

fn compute_ring_positions(duration: Duration) -> u64 {
    let mut random = Random(3);
    repeat(duration, || {
        let key = key_name(random.next() % 100_000);
        std::hint::black_box(KeyRef::new(0, &key));
    })
}

fn read_from_memtables(store: &Store, duration: Duration, keys: u64) -> u64 {
    let mut random = Random(3);
    repeat(duration, || {
        let key = key_name(random.next() % keys);
        std::hint::black_box(store.read(KeyRef::new(0, &key)).expect("a read"));
    })
}

fn read_absent_keys(store: &Store, duration: Duration) -> u64 {
    let mut random = Random(3);
    repeat(duration, || {
        let mut key = random.key();
        key[0] = b'x';
        std::hint::black_box(store.read(KeyRef::new(0, &key)).expect("a read"));
    })
}

fn count_all(store: &Store) -> u64 {
    store.count_keys(&SlotSet::all(), UnixMillis(1)).expect("a count").iter().map(|count| count.keys).sum()
}

fn scan_all(store: &Store, keys_max: usize, pages_max: usize) -> u64 {
    let (mut next, mut keys, mut pages) = (Some(0), 0, 0);
    while let Some(from) = next
        && pages < pages_max
    {
        let page = store.scan(Some(0), from, PREFIX_END, keys_max, 1 << 20, true).expect("a page");
        keys += page.entries.len() as u64;
        next = page.next;
        pages += 1;
    }
    keys
}

/// User and system CPU time of this process, in nanoseconds. It is read from `/proc`, which has a resolution
/// of 10 ms.
fn cpu_nanos() -> u64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let ticks =
        |index: usize| fields.get(index).and_then(|field| field.parse::<u64>().ok()).unwrap_or_default();
    (ticks(11) + ticks(12)) * 10_000_000
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
