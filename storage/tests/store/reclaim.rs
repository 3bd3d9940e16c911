//! Sampling finds every kind of garbage in RocksDB's files, and reclamation frees it without changing any record.

use std::sync::atomic::AtomicBool;

use crate::common::{Disk, commit, delete, expiring, random_bytes, read, scan_all_records, set, version};
use gyre_storage::{
    Cell, CompactionRange, ElementId, ElementKind, KeyRef, PREFIX_END, Patch, Row, Store, SweepPass,
    UnixMillis,
};

const DATA_BYTES: usize = 4 << 20;
const VALUE_BYTES: usize = 1_000;
const KEY_COUNT: usize = DATA_BYTES / VALUE_BYTES;

fn key(number: usize) -> Vec<u8> {
    format!("key:{number}").into_bytes()
}

/// Writes `count` strings of `value_bytes` that expire at time 1,000, and moves them to the last level.
fn write_strings(store: &Store, count: usize, value_bytes: usize) {
    for number in 0..count {
        commit(store, &[expiring(&key(number), 1, &random_bytes(number, value_bytes), 1_000)]);
    }
    store.compact().unwrap();
}

fn write_fields(store: &Store, key: &[u8], hlc: u64, numbers: impl Iterator<Item = usize>) {
    let mut patch = Patch::default();
    for number in numbers {
        let id = ElementId { kind: ElementKind::Hash, raw: number as u128 };
        patch.put(id, b"field", &random_bytes(number, VALUE_BYTES));
    }
    commit(store, &[Row { cell: Cell::Patch, ..set(key, hlc, &patch.into_bytes()) }]);
}

fn whole_ring(store: &Store) -> CompactionRange {
    store.compaction_range(0, u64::MAX).unwrap()
}

/// The mean of several estimates of the garbage, as a percentage of the store's size.
fn garbage_percent(store: &Store) -> u64 {
    let range = whole_ring(store);
    let estimate =
        |seed: u64| store.estimate_garbage(range, seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)).unwrap();
    (1..=4).map(estimate).sum::<u64>() * 25 / range.disk_bytes
}

/// Checks that about `percent` of the store is found to be garbage, and is then freed.
#[track_caller]
fn assert_reclaims(store: &Store, percent: u64) {
    let (range, records, estimate) = (whole_ring(store), scan_all_records(store), garbage_percent(store));
    assert!(estimate.abs_diff(percent) <= 15, "{estimate}% of garbage was estimated");
    assert!(store.reclaim(range, range.disk_bytes / 4, &AtomicBool::new(false)).unwrap());
    let remaining_percent = store.stats().engine.table_bytes * 100 / range.disk_bytes;
    assert!(remaining_percent <= 110 - percent, "{remaining_percent}% remains");
    assert_eq!(scan_all_records(store), records);
}

#[test]
fn the_space_of_deleted_strings_is_reclaimed_whatever_their_size() {
    for (count, value_bytes) in
        [(KEY_COUNT, VALUE_BYTES), (64, 200_000), (2, 3 << 20), (4, 2 << 20), (2, 12 << 20)]
    {
        let disk = Disk::rocks();
        let store = disk.open();
        write_strings(&store, count, value_bytes);
        (0..count).step_by(2).for_each(|number| commit(&store, &[delete(&key(number), 2)]));
        assert_reclaims(&store, 50);
    }
}

#[test]
fn a_deleted_string_that_fills_many_files_is_reclaimed_in_one_pass() {
    let disk = Disk::rocks();
    let store = disk.open_with(|options| options.memtable_bytes = 2 << 20).unwrap();
    write_strings(&store, 1, 40 << 20);
    commit(&store, &[delete(&key(0), 2)]);
    assert_reclaims(&store, 100);
}

#[test]
fn the_space_of_expired_strings_is_reclaimed() {
    let disk = Disk::rocks();
    let store = disk.open();
    write_strings(&store, KEY_COUNT, VALUE_BYTES);
    assert_eq!(
        store.sweep(SweepPass::default(), UnixMillis(2_000), usize::MAX).unwrap().rows_swept,
        KEY_COUNT
    );
    assert_reclaims(&store, 100);
}

#[test]
fn the_space_of_a_flushed_database_is_reclaimed() {
    let disk = Disk::rocks();
    let store = disk.open();
    write_strings(&store, KEY_COUNT, VALUE_BYTES);
    store.set_flush_versions(&[version(2, 1)]).unwrap();
    assert_reclaims(&store, 100);
}

#[test]
fn the_space_of_deleted_collections_is_reclaimed_and_their_newer_elements_stay() {
    for key_count in [1, 400] {
        let disk = Disk::rocks();
        let (store, field_count) = (disk.open(), KEY_COUNT / key_count);
        for number in 0..key_count {
            write_fields(&store, &key(number), 1, number * field_count..(number + 1) * field_count);
        }
        store.compact().unwrap();
        (0..key_count).for_each(|number| commit(&store, &[delete(&key(number), 2)]));
        write_fields(&store, &key(0), 3, [3, KEY_COUNT].into_iter());
        assert_reclaims(&store, 100);
        drop(store);
        assert_eq!(read(&disk.open(), &key(0)).elements().unwrap().rows().count(), 2);
    }
}

#[test]
fn live_data_is_not_mistaken_for_garbage_even_if_each_value_fills_a_block() {
    for value_bytes in [20, VALUE_BYTES, 300_000] {
        let disk = Disk::rocks();
        let (store, count) = (disk.open(), (4 * DATA_BYTES / value_bytes).min(8_000));
        // Six overlapping files.
        for number in 1..=count {
            commit(&store, &[set(&key(number), 1, &random_bytes(number, value_bytes))]);
            if number % (count / 6) == 0 {
                store.flush_memtables().unwrap();
            }
        }
        let (range, percent) = (whole_ring(&store), garbage_percent(&store));
        assert!(percent < 15, "{percent}% with values of {value_bytes} bytes");
        assert!(!store.reclaim(range, range.disk_bytes / 20, &AtomicBool::new(false)).unwrap());
    }
}

#[test]
fn ranges_cover_the_ring_and_garbage_is_found_only_in_its_own_range() {
    let disk = Disk::rocks();
    let store = disk.open();
    write_strings(&store, 4 * KEY_COUNT, VALUE_BYTES);
    let mut ranges = vec![store.compaction_range(0, DATA_BYTES as u64).unwrap()];
    while let Some(range) = store.compaction_range(ranges.last().unwrap().prefixes.end, DATA_BYTES as u64) {
        ranges.push(range);
    }
    assert_eq!((ranges.len(), ranges[4].prefixes.end), (5, PREFIX_END), "{ranges:?}");
    let prefixes = ranges[1].prefixes.from..ranges[1].prefixes.end;
    for key in
        (0..4 * KEY_COUNT).map(key).filter(|key| prefixes.contains(&KeyRef::new(0, key).prefix().into()))
    {
        commit(&store, &[delete(&key, 2)]);
    }
    let has_garbage =
        |range: &CompactionRange| store.estimate_garbage(*range, 7).unwrap() > range.disk_bytes / 4;
    assert_eq!(Vec::from_iter(ranges.iter().map(has_garbage)), [false, true, false, false, false]);
    assert!(!store.reclaim(ranges[1], 0, &AtomicBool::new(true)).unwrap(), "a stop ends the scan");
}

#[test]
fn garbage_is_found_at_either_end_of_a_large_collection() {
    for key_count in [1, 8] {
        let field_count = KEY_COUNT / key_count;
        for removed in [0..field_count * 3 / 4, field_count / 4..field_count] {
            let disk = Disk::rocks();
            let store = disk.open();
            (0..key_count).for_each(|number| write_fields(&store, &key(number), 1, 0..field_count));
            store.compact().unwrap();
            let mut patch = Patch::default();
            removed
                .for_each(|number| patch.delete(ElementId { kind: ElementKind::Hash, raw: number as u128 }));
            let patch = patch.into_bytes();
            (0..key_count).for_each(|number| {
                commit(&store, &[Row { cell: Cell::Patch, ..set(&key(number), 2, &patch) }]);
            });
            assert_reclaims(&store, 75);
        }
    }
}

#[test]
fn a_large_live_collection_is_not_mistaken_for_garbage() {
    let disk = Disk::rocks();
    let store = disk.open();
    for file in 0..6 {
        write_fields(&store, b"hash", 1, (file..KEY_COUNT).step_by(6));
        store.flush_memtables().unwrap();
    }
    assert!(garbage_percent(&store) < 15, "{}%", garbage_percent(&store));
}
