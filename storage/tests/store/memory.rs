//! The memory that RocksDB uses for memtables stays bounded under any write load.

use crate::common::{commit, set};
use gyre_storage::{Row, Store, StoreOptions};

const MEMTABLE_BYTES: usize = 4 << 20;
const BATCH_BYTES: usize = 16 << 20;
const VALUE_BYTES: usize = 1 << 20;

#[test]
fn a_batch_that_is_larger_than_a_memtable_waits_until_earlier_batches_are_flushed() {
    let dir = tempfile::tempdir().unwrap();
    let options =
        StoreOptions { row_cache_bytes: 0, memtable_bytes: MEMTABLE_BYTES, ..StoreOptions::new(dir.path()) };
    let store = Store::open(&options).unwrap();
    // The values are incompressible, so that flushing them to disk is slower than writing them to a memtable.
    let mut random_state = 1_u64;
    let mut random_bytes: Vec<u8> = Vec::with_capacity(BATCH_BYTES);
    while random_bytes.len() < BATCH_BYTES {
        random_state =
            random_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        random_bytes
            .extend_from_slice(&random_state.rotate_left(29).wrapping_mul(random_state).to_le_bytes());
    }
    let mut peak_bytes = 0;
    for version in 1..=30 {
        let keys: Vec<[u8; 1]> = (b'a'..=b'p').map(|key| [key]).collect();
        let rows: Vec<Row<'_>> = keys
            .iter()
            .zip(random_bytes.chunks(VALUE_BYTES))
            .map(|(key, value)| set(key, version, value))
            .collect();
        commit(&store, &rows);
        peak_bytes = peak_bytes.max(store.stats().engine.memtable_bytes);
    }
    // The engine accepts a large batch only while the memtables hold at most four times `MEMTABLE_BYTES`. The
    // peak can therefore be that amount plus one batch. The test allows one more `MEMTABLE_BYTES` as a safety
    // margin.
    let peak_bytes_max = (4 * MEMTABLE_BYTES + BATCH_BYTES + MEMTABLE_BYTES) as u64;
    assert!(peak_bytes <= peak_bytes_max, "{peak_bytes} bytes in memtables, {peak_bytes_max} allowed");
}
