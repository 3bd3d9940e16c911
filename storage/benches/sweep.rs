//! Benchmark of the expiry sweeper. It measures how long a sweep takes for different numbers of expired keys,
//! with and without additional keys that have not expired yet, and how much disk space the sweep reclaims.
//!
//! `cargo bench -p gyre-storage --features rocksdb --bench sweep`

use std::time::{Duration, Instant};

use gyre_storage::{
    Body, Cell, FsyncPolicy, Hlc, KeyRef, Row, Store, StoreOptions, SweepPass, UnixMillis, Version,
};

/// Number of expiry index entries that one call of `Store::sweep` processes. The server uses the same number.
const ENTRIES_PER_STEP: usize = 64;
const VALUE_BYTES: usize = 256;
/// The expiry time of the keys that are swept. The sweep runs with this as the current time.
const SWEEP_TIME: UnixMillis = UnixMillis(1_000);
/// The expiry time of the keys that are not swept.
const LATER_EXPIRY: UnixMillis = UnixMillis(1_000_000);

fn main() {
    // With `--test`, only check that the benchmark runs.
    if std::env::args().any(|argument| argument == "--test") {
        return run_case(1_000, 1_000);
    }
    println!(
        "| expired keys | keys that expire later | sweep time | per key | time of a second sweep, with no \
         expired keys | MB before the sweep, after it, after compaction |"
    );
    println!("|---|---|---|---|---|---|");
    for (expired_keys, unexpired_keys) in
        [(10_000, 0), (10_000, 1_000_000), (100_000, 0), (100_000, 1_000_000), (1_000_000, 0)]
    {
        run_case(expired_keys, unexpired_keys);
    }
}

/// Measures a sweep in a store that has `expired_keys` keys that have expired, and `unexpired_keys` keys that
/// expire later.
fn run_case(expired_keys: u64, unexpired_keys: u64) {
    let dir = tempfile::tempdir().expect("a directory");
    let options = StoreOptions { fsync: FsyncPolicy::EverySecond, ..StoreOptions::new(dir.path()) };
    let store = Store::open(&options).expect("a store");
    put_keys(&store, b'l', unexpired_keys, LATER_EXPIRY);
    put_keys(&store, b's', expired_keys, SWEEP_TIME);
    store.compact().expect("a compaction");
    let bytes_before = store.stats().engine.table_bytes;
    let (swept_keys, elapsed) = sweep(&store);
    assert_eq!(swept_keys as u64, expired_keys, "every expired key is swept");
    let (_, second_sweep_time) = sweep(&store);
    let bytes_after = store.stats().engine.table_bytes;
    store.compact().expect("a compaction");
    let bytes_after_compaction = store.stats().engine.table_bytes;
    let mb = [bytes_before, bytes_after, bytes_after_compaction]
        .map(|bytes| format!("{:.1}", bytes as f64 / 1e6))
        .join(", ");
    let micros_per_key = elapsed.as_secs_f64() * 1e6 / expired_keys as f64;
    println!(
        "| {expired_keys} | {unexpired_keys} | {:.2} s | {micros_per_key:.1} µs | {} µs | {mb} |",
        elapsed.as_secs_f64(),
        second_sweep_time.as_micros()
    );
}

/// Sweeps all keys that have expired at [`SWEEP_TIME`]. Returns the number of swept keys and the time taken.
fn sweep(store: &Store) -> (usize, Duration) {
    let (started, mut swept_keys, mut pass) = (Instant::now(), 0, Some(SweepPass::default()));
    while let Some(from) = pass {
        let step = store.sweep(from, SWEEP_TIME, ENTRIES_PER_STEP).expect("a step");
        swept_keys += step.rows_swept;
        pass = step.next;
    }
    (swept_keys, started.elapsed())
}

fn put_keys(store: &Store, key_prefix: u8, keys: u64, expiry: UnixMillis) {
    let mut batch = store.batch();
    let mut random = 88_172_645_463_325_252_u64;
    for number in 0..keys {
        let key = [&[key_prefix][..], &number.to_be_bytes()].concat();
        let value: [u8; VALUE_BYTES] = std::array::from_fn(|_| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            random.to_le_bytes()[3]
        });
        batch.push(&Row {
            key: KeyRef::new(0, &key),
            cell: Cell::Register,
            version: Version { hlc: Hlc(number + 1), node: u64::from(key_prefix) },
            expiry: Some(expiry),
            body: Body::Value(&value),
        });
        if batch.len() == 64 {
            store.commit(&mut batch).expect("a commit");
        }
    }
    store.commit(&mut batch).expect("a commit");
}
