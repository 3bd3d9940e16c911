//! Tests of bit rot. Corruption is detected, and reads return an error, never stale data. Salvage keeps all
//! data that is still readable, and the store is healthy again once repair has restored the lost rows.
#![cfg(feature = "rocksdb")]
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a panic in a test is a test failure"
)]

mod common;

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use common::{commit, copy_with_fresh_trees, set};
use gyre_storage::tree::PrefixRange;
use gyre_storage::{KeyRef, Row, StorageError, Store, StoreOptions, UnixMillis, ValueView};
use proptest::prelude::*;
use tempfile::TempDir;

const KEY_COUNT: u64 = 4_000;

fn open(dir: &Path) -> Store {
    try_open(dir).unwrap()
}

fn try_open(dir: &Path) -> Result<Store, StorageError> {
    // Minimal caches, so that reads go to disk.
    Store::open(&StoreOptions {
        row_cache_bytes: 0,
        block_cache_bytes: 1 << 10,
        memtable_bytes: 1 << 20,
        ..StoreOptions::new(dir)
    })
}

fn key(number: u64) -> Vec<u8> {
    format!("key:{number}").into_bytes()
}

fn value(number: u64, round: u64) -> Vec<u8> {
    // Incompressible, so that each block holds few rows.
    (0..60)
        .map(|index| (number * 31 + round * 7 + index * index * 13) as u8 ^ (number >> (index % 13)) as u8)
        .collect()
}

/// Writes the keys with the given `numbers`. A test may overwrite its keys several times, in *rounds* 1, 2
/// and so on. `round` serves as the timestamp of the rows, and also determines their values.
fn write_keys(store: &Store, numbers: impl Iterator<Item = u64>, round: u64) {
    let rows: Vec<(Vec<u8>, Vec<u8>)> = numbers.map(|number| (key(number), value(number, round))).collect();
    for rows in rows.chunks(100) {
        let rows: Vec<Row<'_>> = rows.iter().map(|(key, value)| set(key, round, value)).collect();
        commit(store, &rows);
    }
}

/// The store's SST files, largest first.
fn tables(dir: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut tables: Vec<PathBuf> =
        files.filter(|path| path.extension().is_some_and(|extension| extension == "sst")).collect();
    tables.sort_by_key(|path| (std::cmp::Reverse(path.metadata().unwrap().len()), path.clone()));
    tables
}

/// Whether the SST file `table` belongs to the column family that holds the rows. Such a file is recognized
/// by the key names that it contains.
fn has_rows(table: &Path) -> bool {
    std::fs::read(table).unwrap().windows(4).any(|bytes| bytes == b"key:")
}

/// Flips one bit in every block of the SST file `table`.
fn corrupt_every_block(table: &Path) {
    (0..table.metadata().unwrap().len() / 2_000).for_each(|block| flip_bit(table, block * 2_000));
}

fn flip_bit(file: &Path, offset: u64) {
    let handle = OpenOptions::new().read(true).write(true).open(file).unwrap();
    let mut byte = [0];
    handle.read_exact_at(&mut byte, offset).unwrap();
    handle.write_all_at(&[byte[0] ^ 0x10], offset).unwrap();
}

/// Reads every key. The result for each key is the round of writes (see [`write_keys`]) that its value comes
/// from, `None` if the key is absent, or an error.
fn read_all(store: &Store) -> BTreeMap<u64, Result<Option<u64>, StorageError>> {
    let read = |number| {
        let record = store.read(KeyRef::new(0, &key(number)))?;
        let round = record.register().map(|register| register.version.hlc.0);
        if let Some(round) = round {
            assert_eq!(record.view(UnixMillis(0)), Some(ValueView::Bytes(&value(number, round))));
        }
        Ok(round)
    };
    (0..KEY_COUNT).map(|number| (number, read(number))).collect()
}

fn unreadable_keys(results: &BTreeMap<u64, Result<Option<u64>, StorageError>>) -> Vec<u64> {
    results.iter().filter(|(_, result)| result.is_err()).map(|(number, _)| *number).collect()
}

/// Simulates anti-entropy: stores all rows again, and clears the *repair marks*, which record that a slot
/// needs anti-entropy.
fn repair(store: &Store, newest_round: impl Fn(u64) -> u64) {
    for number in 0..KEY_COUNT {
        let (key, value) = (key(number), value(number, newest_round(number)));
        commit(store, &[set(&key, newest_round(number), &value)]);
    }
    store.clear_repair_marks(&store.repair_marks().unwrap()).unwrap();
}

fn check_repaired(store: &Store, newest_round: impl Fn(u64) -> u64) {
    for (number, result) in read_all(store) {
        assert_eq!(result, Ok(Some(newest_round(number))));
    }
    assert_eq!(store.corruption_stats().incomplete_slots, 0);
    let slots: Vec<PrefixRange> = (0..gyre_storage::SLOTS).map(PrefixRange::of_slot).collect();
    assert_eq!(
        store.range_digests(&slots).unwrap(),
        copy_with_fresh_trees(store).range_digests(&slots).unwrap()
    );
}

/// The level of RocksDB's LSM tree that holds a test's rows: level 0, or the last level after a compaction.
#[derive(Clone, Copy, PartialEq)]
enum Level {
    First,
    Last,
}

fn populated_store(dir: &Path, level: Level) -> Store {
    let store = open(dir);
    write_keys(&store, 0..KEY_COUNT, 1);
    store.refresh_tree(usize::MAX).unwrap();
    if level == Level::Last {
        store.compact().unwrap();
        return store;
    }
    // Reopening replays the write-ahead log and flushes the rows to a level-0 file.
    drop(store);
    let store = open(dir);
    assert!(store.stats().engine.files_at_level[0] > 0);
    store
}

/// Copies the files in `dir` to a new temporary directory.
fn copy_dir(dir: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        std::fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
    }
    copy
}

/// The *key filter* is the row cache's Bloom filter of all keys. A scan of all keys builds it after startup.
#[test]
fn a_store_with_a_corrupt_first_block_opens_and_rebuilds_its_key_filter_after_salvage() {
    let dir = tempfile::tempdir().unwrap();
    drop(populated_store(dir.path(), Level::Last));
    for file in tables(dir.path()).into_iter().filter(|file| has_rows(file)) {
        // Corrupt the file's first block.
        flip_bit(&file, 100);
    }
    let store =
        Store::open(&StoreOptions { block_cache_bytes: 1 << 10, ..StoreOptions::new(dir.path()) }).unwrap();
    assert!(!store.is_key_filter_complete() && store.recount_step(UnixMillis(0), 100).is_err());
    store.salvage(true).unwrap();
    while store.recount_step(UnixMillis(0), 100).unwrap() {}
    assert!(store.is_key_filter_complete());
    repair(&store, |_| 2);
    check_repaired(&store, |_| 2);
}

#[test]
fn a_flipped_bit_makes_a_few_slots_unreadable_until_they_are_repaired() {
    for level in [Level::First, Level::Last] {
        let dir = tempfile::tempdir().unwrap();
        let store = populated_store(dir.path(), level);
        let table = tables(dir.path()).remove(0);
        flip_bit(&table, table.metadata().unwrap().len() / 3);
        let results_before = read_all(&store);
        let unreadable = unreadable_keys(&results_before);
        assert!((1..400).contains(&unreadable.len()), "{} keys", unreadable.len());
        assert!(
            store.corruption_stats().needs_salvage
                && store.corruption_stats().errors as usize >= unreadable.len()
        );

        let lost_slots = store.salvage(true).unwrap();
        let corruption = store.corruption_stats();
        assert_eq!((corruption.needs_salvage, corruption.salvages), (false, 1));
        assert_eq!(corruption.incomplete_slots as usize, lost_slots.len());
        assert_eq!(store.repair_marks().unwrap().len(), lost_slots.len());
        let results_after = read_all(&store);
        for (number, result) in &results_after {
            assert!(matches!(result, Ok(Some(1)) | Err(StorageError::Incomplete)), "{number}: {result:?}");
            assert!(
                results_before[number].is_err() <= result.is_err(),
                "key {number} was lost, but its read succeeds"
            );
        }
        // Whole slots become incomplete, so the other keys in the first and last slot of the corrupt range
        // are now unreadable too.
        assert!(unreadable_keys(&results_after).len() <= unreadable.len() + 10);
        assert!(store.scan(Some(0), 0, 1 << 32, 10_000, 1 << 30, false).is_err());
        assert!(
            store.read_even_if_incomplete(KeyRef::new(0, &key(unreadable[0]))).is_ok(),
            "repair can read an incomplete slot"
        );

        drop(store);
        let store = open(dir.path());
        assert_eq!(
            unreadable_keys(&read_all(&store)),
            unreadable_keys(&results_after),
            "the same reads fail after a restart"
        );
        repair(&store, |_| 1);
        check_repaired(&store, |_| 1);
        store.compact().unwrap();
        check_repaired(&store, |_| 1);
        assert!(!store.corruption_stats().needs_salvage);
    }
}

#[test]
fn a_compaction_that_hits_corruption_does_not_stop_writes() {
    for level in [Level::First, Level::Last] {
        let dir = tempfile::tempdir().unwrap();
        let store = populated_store(dir.path(), level);
        let table = tables(dir.path()).remove(0);
        flip_bit(&table, table.metadata().unwrap().len() / 2);
        store.compact().unwrap();
        write_keys(&store, 0..100, 2);
        assert!(store.corruption_stats().needs_salvage && store.poison_error().is_none());
        store.salvage(true).unwrap();
        write_keys(&store, 100..200, 2);
        let newest_round = |number| if number < 200 { 2 } else { 1 };
        for (number, result) in read_all(&store) {
            assert!(result.is_err() || result == Ok(Some(newest_round(number))), "{number}: {result:?}");
        }
        store.compact().unwrap();
        write_keys(&store, 0..1, 2);
        assert!(!store.corruption_stats().needs_salvage, "compactions succeed again after the salvage");
        repair(&store, newest_round);
        check_repaired(&store, newest_round);
    }
}

#[test]
fn writes_during_salvage_are_preserved() {
    let dir = tempfile::tempdir().unwrap();
    let store = populated_store(dir.path(), Level::Last);
    let table = tables(dir.path()).remove(0);
    flip_bit(&table, table.metadata().unwrap().len() / 2);
    let is_salvaged = AtomicBool::new(false);
    let last_round = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut round = 1;
            while !is_salvaged.load(Ordering::Acquire) {
                round += 1;
                write_keys(&store, 0..KEY_COUNT, round);
            }
            round
        });
        for _ in 0..3 {
            store.salvage(true).unwrap();
        }
        is_salvaged.store(true, Ordering::Release);
        writer.join().unwrap()
    });
    assert!(last_round > 2, "no write overlapped the salvage");
    store.clear_repair_marks(&store.repair_marks().unwrap()).unwrap();
    check_repaired(&store, |_| last_round);
    drop(store);
    check_repaired(&open(dir.path()), |_| last_round);
}

/// Half of the keys are overwritten, and every block of the file that holds their new rows is then corrupted.
/// The older rows survive in another file.
#[test]
fn older_rows_become_readable_after_salvage_only_if_there_are_no_other_replicas() {
    for has_other_replicas in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let store = populated_store(dir.path(), Level::Last);
        let last_level_table = tables(dir.path()).remove(0);
        write_keys(&store, 0..KEY_COUNT / 2, 2);
        drop(store);
        let store = open(dir.path());
        let level0_table = tables(dir.path())
            .into_iter()
            .find(|table| has_rows(table) && *table != last_level_table)
            .unwrap();
        corrupt_every_block(&level0_table);
        // Reads of the keys that were not overwritten skip the corrupt file because of its Bloom filter,
        // except for a few false positives.
        assert!(
            (KEY_COUNT / 2..KEY_COUNT * 6 / 10).contains(&(unreadable_keys(&read_all(&store)).len() as u64))
        );
        let lost_slots = store.salvage(has_other_replicas).unwrap();
        assert!(lost_slots.len() > 10_000);
        let results_after = read_all(&store);
        if has_other_replicas {
            assert!(
                unreadable_keys(&results_after).len() as u64 > KEY_COUNT * 9 / 10,
                "the surviving rows may be stale, so their reads must fail"
            );
        } else {
            assert!(results_after.values().all(|result| *result == Ok(Some(1))));
        }
        repair(&store, |_| 2);
        check_repaired(&store, |_| 2);
    }
}

/// Salvage rebuilds the data that is derived from rows: the expiry index and the Merkle trees. Metadata
/// records and hints cannot be recovered, so the operation that hits the corruption fails with an error that
/// names the corrupt file, and the file is kept.
#[test]
fn a_corrupt_file_that_holds_no_rows_is_salvaged_or_reported_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let expiry = UnixMillis(1 << 40);
    {
        let store = populated_store(dir.path(), Level::Last);
        for number in 0..2_000 {
            let (key, value) = (key(number), value(number, 2));
            commit(&store, &[Row { expiry: Some(expiry), ..set(&key, 2, &value) }]);
        }
        let same_slot_keys: Vec<Vec<u8>> =
            (0..3_000).map(|number| format!("{{deep}}{number}").into_bytes()).collect();
        commit(&store, &same_slot_keys.iter().map(|key| set(key, 3, b"v")).collect::<Vec<_>>());
        store.refresh_tree(usize::MAX).unwrap();
        store.meta_put("document", &[7; 100]).unwrap();
    }
    drop(open(dir.path()));
    let newest_round = |number| if number < 2_000 { 2 } else { 1 };
    let (mut salvaged_files, mut reported_files) = (0, 0);
    for table in tables(dir.path()) {
        let copy = copy_dir(dir.path());
        let corrupted_file = copy.path().join(table.file_name().unwrap());
        flip_bit(&corrupted_file, corrupted_file.metadata().unwrap().len() / 3);
        let path = corrupted_file.display().to_string();
        let result = try_open(copy.path()).and_then(|store| {
            let affects_rows = !unreadable_keys(&read_all(&store)).is_empty();
            let _ = (store.due_entries(expiry, 10_000), store.range_digests(&[PrefixRange::ALL]));
            if affects_rows || !store.corruption_stats().needs_salvage {
                return Ok(());
            }
            let lost_slots = store.salvage(true)?;
            assert!(lost_slots.is_empty());
            assert_eq!(store.due_entries(expiry, 10_000).unwrap().len(), 2_000);
            check_repaired(&store, newest_round);
            salvaged_files += 1;
            Ok(())
        });
        if let Err(error) = result {
            assert!(error.to_string().contains(&path) && corrupted_file.exists(), "{error}");
            reported_files += 1;
        }
    }
    assert!(
        salvaged_files > 0 && reported_files > 0,
        "{salvaged_files} files salvaged, {reported_files} files reported as corrupt"
    );
}

/// In this test, one SST file holds RocksDB's deletion markers for rows that are in older files. Corruption
/// of that file must not resurrect those rows.
#[test]
fn corrupting_a_file_of_deletion_markers_does_not_resurrect_rows() {
    let dir = tempfile::tempdir().unwrap();
    let store = populated_store(dir.path(), Level::Last);
    let old_files = tables(dir.path());
    for number in (0..KEY_COUNT).step_by(3) {
        let name = key(number);
        let name = KeyRef::new(0, &name);
        assert!(store.delete_fallback_rows(name, &store.read(name).unwrap()).unwrap());
    }
    write_keys(&store, (0..KEY_COUNT).filter(|number| number % 3 == 1), 2);
    drop(store);
    let store = open(dir.path());
    let table = tables(dir.path()).into_iter().find(|table| !old_files.contains(table)).unwrap();
    flip_bit(&table, table.metadata().unwrap().len() / 3);
    assert!(!unreadable_keys(&read_all(&store)).is_empty());
    store.salvage(true).unwrap();
    let results_after = read_all(&store);
    assert!((1..400).contains(&unreadable_keys(&results_after).len()));
    for (number, result) in results_after {
        let expected = [None, Some(2), Some(1)][(number % 3) as usize];
        assert!(result.is_err() || result == Ok(expected), "{number}: {result:?}");
    }
    // Once the repair marks are cleared, the slots serve reads again, and none of the deleted rows has
    // returned.
    store.clear_repair_marks(&store.repair_marks().unwrap()).unwrap();
    assert!(read_all(&store).iter().all(|(number, result)| number % 3 > 0 || *result == Ok(None)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    /// Rows are spread over several files and levels, and arbitrary bits are flipped. Every read still
    /// returns the newest row or an error. Salvage keeps everything that was readable, and repair restores
    /// the rest.
    #[test]
    fn salvage_loses_no_readable_row_and_reads_are_never_stale(
        rounds in prop::collection::vec((0..3u8, 0..KEY_COUNT, 1..KEY_COUNT), 2..5),
        flips in prop::collection::vec((any::<prop::sample::Index>(), 0.0..1.0f64), 1..4),
        is_compacted in any::<bool>(),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut newest_round = vec![1; KEY_COUNT as usize];
        let mut store = open(dir.path());
        write_keys(&store, 0..KEY_COUNT, 1);
        for (round, (action, first, count)) in (2..).zip(rounds) {
            let numbers = (first..first + count).map(|number| number % KEY_COUNT);
            numbers.clone().for_each(|number| newest_round[number as usize] = round);
            write_keys(&store, numbers, round);
            match action {
                0 => store.compact().unwrap(),
                1 => {
                    drop(store);
                    store = open(dir.path());
                }
                _ => {}
            }
        }
        drop(store);
        let store = open(dir.path());
        let mut tables = tables(dir.path());
        tables.retain(|table| table.metadata().unwrap().len() > 64 << 10 && has_rows(table));
        let newest_round = |number: u64| newest_round[number as usize];
        for (table, fraction) in &flips {
            let table = table.get(&tables);
            flip_bit(table, (table.metadata().unwrap().len() as f64 * fraction) as u64);
        }
        if is_compacted {
            let _ = store.compact();
        }
        let before = read_all(&store);
        prop_assert!(unreadable_keys(&before).is_empty() || store.corruption_stats().needs_salvage);
        store.salvage(true).unwrap();
        let results_after = read_all(&store);
        for (number, result) in before.iter().chain(&results_after) {
            prop_assert!(result.is_err() || *result == Ok(Some(newest_round(*number))), "{}: {:?}", number, result);
        }
        repair(&store, newest_round);
        check_repaired(&store, newest_round);
    }
}

/// RocksDB's `MANIFEST` file is a log of records. Each record has a header of 7 bytes, in which bytes 4 and 5
/// hold the length of the record's data.
#[test]
fn a_wrong_record_length_in_the_manifest_is_corruption_but_a_truncated_last_record_is_not() {
    let dir = TempDir::new().unwrap();
    drop(populated_store(dir.path(), Level::Last));
    let path = dir.path().join(std::fs::read_to_string(dir.path().join("CURRENT")).unwrap().trim());
    let (manifest, mut offset) = (std::fs::read(&path).unwrap(), 0);
    while offset < manifest.len() {
        flip_bit(&path, offset as u64 + 5);
        assert!(
            matches!(try_open(dir.path()), Err(StorageError::Corrupt { .. })),
            "the record at offset {offset}"
        );
        flip_bit(&path, offset as u64 + 5);
        offset += 7 + usize::from(u16::from_le_bytes([manifest[offset + 4], manifest[offset + 5]]));
    }
    std::fs::write(&path, [&manifest[..], &manifest[..10]].concat()).unwrap();
    assert!(read_all(&open(dir.path())).values().all(|result| *result == Ok(Some(1))));
}
