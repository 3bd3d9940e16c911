//! Tests of the recovery from failed writes. `stop_writes` puts the engine into the state that follows an
//! out-of-space error; `tests/faults/disk.rs` fills a real disk.

#![allow(clippy::unwrap_used, reason = "a panic in a test is a test failure")]

use super::*;
use crate::batch::Batch;

fn put(engine: &RocksEngine, name: &str) -> Result<(), StorageError> {
    let mut batch = Batch::default();
    batch.put_meta(name, b"value");
    engine.write(batch.encoded(), false)
}

fn open(dir: &Path) -> RocksEngine {
    RocksEngine::open(&StoreOptions::new(dir), FlushVersions::default()).unwrap()
}

#[test]
fn writes_and_syncs_succeed_immediately_after_the_disk_was_briefly_full() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    put(&engine, "before").unwrap();
    engine.stop_writes();
    put(&engine, "after").unwrap();
    engine.stop_writes();
    engine.sync().unwrap();
    for name in ["before", "after"] {
        assert!(engine.get(Family::Meta, name.as_bytes()).unwrap().is_some(), "{name}");
    }
}

#[test]
fn writes_do_not_try_to_reopen_the_database_again_after_a_failed_attempt() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    engine.stop_writes();
    // Holding this lock makes the next attempt to reopen the database fail.
    let maintenance_guard = engine.maintenance_lock.read();
    assert!(matches!(put(&engine, "a"), Err(StorageError::Full { .. })));
    drop(maintenance_guard);
    assert!(matches!(put(&engine, "a"), Err(StorageError::Full { .. })));
    engine.make_writable().unwrap();
    put(&engine, "a").unwrap();
}

#[test]
fn all_column_families_share_one_block_cache_of_the_configured_size() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    put(&engine, &"k".repeat(10_000)).unwrap();
    engine.flush_memtables().unwrap();
    engine.walk_range(Family::Meta, &[], None, &mut |_, _| Ok(crate::engine::Advance::Stop)).unwrap();
    let (db, capacity) = (engine.database().unwrap(), StoreOptions::new(dir.path()).block_cache_bytes);
    for column_family in Family::ALL {
        let handle = family(&db, column_family).unwrap();
        let property = |name| db.property_int_value_cf(&handle, name).unwrap().unwrap();
        assert_eq!(property(properties::BLOCK_CACHE_CAPACITY), capacity as u64);
        assert!(property(properties::BLOCK_CACHE_USAGE) > 10_000, "{}", column_family.name());
    }
}

#[test]
fn background_writers_pause_before_any_family_stalls_the_engine() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let db = engine.database().unwrap();
    let meta = family(&db, Family::Meta).unwrap();
    db.set_options_cf(&meta, &[("disable_auto_compactions", "true")]).unwrap();
    let pauses = Vec::from_iter((0..23).map(|_| {
        put(&engine, "name").unwrap();
        db.flush_cf(&meta).unwrap();
        [Family::Rows, Family::Pages].map(|writer| backlog::pauses_due(&db, writer))
    }));
    assert_eq!(pauses[14..], [0, 10, 20, 40, 80, 160, 320, 320, 320].map(|count| [count; 2]));
}
