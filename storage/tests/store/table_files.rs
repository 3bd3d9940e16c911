//! The layout of SST files: their compression, and the cost of a read if their indexes and filters are not cached.

use gyre_storage::{Compression, Store};

use crate::common::{Disk, commit, read, set};

fn key(number: usize) -> Vec<u8> {
    format!("key:{number}").into_bytes()
}

fn value(number: usize) -> Vec<u8> {
    format!("{:016x}", (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15)).into_bytes()
}

/// Writes `key_count` keys, and compacts them into the last level.
fn fill(store: &Store, key_count: usize) {
    for numbers in Vec::from_iter(0..key_count).chunks(1_000) {
        let pairs = Vec::from_iter(numbers.iter().map(|number| (key(*number), value(*number))));
        commit(store, &Vec::from_iter(pairs.iter().map(|(key, value)| set(key, 1, value))));
    }
    store.compact().unwrap();
}

fn assert_has_key(store: &Store, number: usize) {
    assert_eq!(read(store, &key(number)).register().unwrap().value, Some(&value(number)[..]));
}

#[test]
#[cfg(target_os = "linux")]
fn a_read_loads_a_few_blocks_although_the_filters_are_larger_than_the_block_cache() {
    const KEY_COUNT: usize = 200_000;
    const READ_COUNT: usize = 200;
    let bytes_read = || {
        let statistics = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        statistics.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse::<usize>().unwrap()
    };
    let disk = Disk::rocks();
    // The Bloom filter of these keys takes 375 kB.
    let store =
        disk.open_with(|options| (options.row_cache_bytes, options.block_cache_bytes) = (0, 128 << 10));
    let store = store.unwrap();
    fill(&store, KEY_COUNT);
    let bytes_before = bytes_read();
    (0..READ_COUNT).for_each(|number| assert_has_key(&store, number));
    let bytes_per_read = (bytes_read() - bytes_before) / READ_COUNT;
    assert!((1_000..32_000).contains(&bytes_per_read), "{bytes_per_read} bytes for each read");
}

#[test]
fn a_compaction_converts_existing_files_to_another_compression() {
    const KEY_COUNT: usize = 20_000;
    let disk = Disk::rocks();
    fill(&disk.open(), KEY_COUNT);
    let [lz4_bytes, zstd_bytes] = [Compression::Lz4, Compression::Zstd].map(|compression| {
        let store = disk.open_with(|options| options.compression = compression).unwrap();
        store.compact().unwrap();
        (0..KEY_COUNT).step_by(100).for_each(|number| assert_has_key(&store, number));
        store.stats().engine.table_bytes
    });
    assert!(zstd_bytes < lz4_bytes * 9 / 10, "{zstd_bytes} bytes with zstd, and {lz4_bytes} with LZ4");
}
