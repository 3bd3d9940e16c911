//! Tests of the store on a simulated disk. They cover poisoning (after an I/O error, the store rejects all
//! writes), durability, flush versions (the versions up to which `FLUSHDB` has deleted all rows), and the
//! clock ceiling (the persisted upper bound on all row timestamps).

use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use super::*;
use crate::hints::{Hint, HintExpiryPass};
use crate::key::Slot;
use crate::purge::GcWatermark;
use crate::row::{Body, Cell, Row};
use crate::slots::SlotSet;

fn row(key: &'static [u8], hlc: u64, body: Body<'static>) -> Row<'static> {
    Row {
        key: KeyRef::new(0, key),
        cell: Cell::Register,
        version: Version { hlc: Hlc(hlc), node: 1 },
        expiry: None,
        body,
    }
}

fn commit(store: &Store, rows: &[Row<'_>]) -> Result<(), StorageError> {
    let mut batch = store.batch();
    for row in rows {
        batch.push(row);
    }
    store.commit(&mut batch)
}

#[test]
fn the_rows_of_one_key_in_a_commit_become_visible_together() {
    let store = Store::in_memory();
    let reset_and_increment = |hlc| {
        let reset = row(b"k", hlc, Body::Tombstone);
        let increment = row(b"k", hlc + 1, Body::Counter { base: reset.version, sum: 5 });
        commit(&store, &[reset, Row { cell: Cell::Counter { actor: 1 }, ..increment }]).unwrap();
    };
    let is_live = || store.read(KeyRef::new(0, b"k")).unwrap().is_live(UnixMillis(0));
    reset_and_increment(1);
    assert!(is_live());
    thread::scope(|scope| {
        let writer = scope.spawn(|| (1..20_000).for_each(|round| reset_and_increment(1 + 2 * round)));
        while !writer.is_finished() {
            assert!(is_live());
        }
    });
}

#[test]
fn a_failed_write_poisons_the_store() {
    let disk = MemoryDisk::new();
    let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    disk.fail_writes(true);
    let first_error = commit(&store, &[row(b"k", 1, Body::Value(b"v"))]).unwrap_err();
    assert!(matches!(first_error, StorageError::Poisoned { .. }), "{first_error}");
    disk.fail_writes(false);
    assert_eq!(commit(&store, &[row(b"k", 2, Body::Value(b"v"))]), Err(first_error.clone()));
    assert_eq!(store.meta_put("name", b"x"), Err(first_error.clone()));
    assert_eq!(store.sync(), Err(first_error.clone()));
    assert_eq!(store.poison_error(), Some(first_error));
}

#[test]
fn a_failed_sync_poisons_the_store() {
    let disk = MemoryDisk::new();
    let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    disk.fail_syncs(true);
    store.sync().unwrap_err();
    disk.fail_syncs(false);
    commit(&store, &[row(b"k", 1, Body::Value(b"v"))]).unwrap_err();
}

#[test]
fn a_failed_fsync_of_a_commit_poisons_the_store() {
    let disk = MemoryDisk::new();
    let options = StoreOptions { fsync: FsyncPolicy::Always, ..StoreOptions::new("") };
    let store = Store::open_memory(&disk, &options).unwrap();
    disk.fail_syncs(true);
    commit(&store, &[row(b"k", 1, Body::Value(b"v"))]).unwrap_err();
    assert!(store.poison_error().is_some());
}

/// A regression test for a bug that the simulation found (seed 2489, three nodes). A node's *own cells* are
/// the counter and sibling cells that only it writes.
#[test]
fn after_a_full_disk_a_node_cannot_write_its_own_cells_until_its_rejected_row_is_stored() {
    let disk = MemoryDisk::new();
    let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    let body = Body::Counter { base: Version::ZERO, sum: 5 };
    disk.set_free_bytes(Some(0));
    let mut batch = store.batch().with_actor(7);
    batch.push(&Row { cell: Cell::Counter { actor: 7 }, ..row(b"c", 1, body) });
    store.commit(&mut batch).unwrap_err();
    assert!(!store.can_store_own_cells());
    disk.set_free_bytes(None);
    store.maintain(0);
    assert!(store.can_store_own_cells());
}

/// Reads do not see a rejected row, and the row cache no longer counts that row as a write in progress.
/// Writes resume without reopening the store.
#[test]
fn a_full_disk_rejects_writes_until_space_is_free() {
    let disk = MemoryDisk::new();
    let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    let counter_row = |hlc, sum| Row {
        cell: Cell::Counter { actor: 7 },
        ..row(b"c", hlc, Body::Counter { base: Version::ZERO, sum })
    };
    commit(&store, &[row(b"a", 1, Body::Value(b"1"))]).unwrap();
    disk.set_free_bytes(Some(20));
    let mut batch = store.batch().with_actor(7);
    let other_actors_row = Row { cell: Cell::Counter { actor: 8 }, ..counter_row(3, 1) };
    [row(b"a", 2, Body::Value(b"2")), counter_row(2, 5), other_actors_row]
        .iter()
        .for_each(|row| batch.push(row));
    let error = store.commit(&mut batch).unwrap_err();
    assert!(matches!(error, StorageError::Full { .. }), "{error}");
    store.meta_put("start", b"2").unwrap();
    store.maintain(0);
    assert!(store.is_full() && store.poison_error().is_none());
    assert_eq!(store.read(KeyRef::new(0, b"a")).unwrap().base().hlc, Hlc(1));
    assert_eq!(store.meta_get("start").unwrap().as_deref(), Some(&b"2"[..]));

    // With less free space than the reserve (1,000 bytes), the store reports that it is full, but accepts
    // deletions, which free space.
    disk.set_free_bytes(Some(500));
    store.maintain(1_000);
    assert!(store.is_full());
    commit(&store, &[row(b"b", 2, Body::Tombstone)]).unwrap();

    disk.set_free_bytes(None);
    store.maintain(0);
    assert!(!store.is_full());
    commit(&store, &[row(b"a", 3, Body::Value(b"3"))]).unwrap();
    let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    assert_eq!(store.read(KeyRef::new(0, b"a")).unwrap().base().hlc, Hlc(3));
    assert_eq!(store.meta_get("start").unwrap().as_deref(), Some(&b"2"[..]));
    // The rejected counter row of this node's actor (timestamp 2) was written once space was free. Other
    // replicas may have that row, so the node must not derive the cell's next row from an older one. The
    // other actor's row (timestamp 3) was reported as not stored, and was never written.
    assert_eq!(store.read(KeyRef::new(0, b"c")).unwrap().newest_version().hlc, Hlc(2));
}

#[test]
fn a_crash_loses_only_unsynced_writes() {
    let disk = MemoryDisk::new();
    let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    commit(&store, &[row(b"a", 1, Body::Value(b"1"))]).unwrap();
    store.sync().unwrap();
    commit(&store, &[row(b"a", 2, Body::Value(b"2")), row(b"b", 3, Body::Value(b"3"))]).unwrap();
    drop(store);
    disk.crash(0);
    let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    assert_eq!(store.read(KeyRef::new(0, b"a")).unwrap().base().hlc, Hlc(1));
    assert!(store.read(KeyRef::new(0, b"b")).unwrap().is_absent());
}

/// Workers commit rows, while background operations on the store run on other threads. A commit must not wait
/// for the disk I/O of those operations.
#[test]
fn commits_do_not_wait_for_the_disk_io_of_other_operations() {
    let watermark = GcWatermark { hidden: Hlc(5), confirmed: Hlc(5), purgeable: Hlc(5) };
    let slot = KeyRef::new(0, b"a").slot();
    type Operation = fn(&Store, Slot, GcWatermark);
    let operations: [(&str, Operation); 8] = [
        ("drop hints", |store, _, _| {
            store
                .remove_delivered_hints(
                    7,
                    &[Hint { db: 0, key: b"a".into(), missed_hlc: Hlc(1), sequence: 1 }],
                )
                .unwrap();
        }),
        ("expire hints", |store, _, _| {
            drop(store.expire_hints(HintExpiryPass::default(), Hlc(9), 9).unwrap());
        }),
        ("clear marks", |store, slot, _| store.clear_repair_marks(&[(slot, Hlc(1))]).unwrap()),
        ("delete fallback rows", |store, _, _| {
            store.delete_fallback_rows(KeyRef::new(0, b"b"), &Record::ABSENT).unwrap();
        }),
        ("purge", |store, slot, _| {
            store.purge(slot, None, 9).unwrap();
        }),
        ("raise GC watermarks", |store, slot, watermark| {
            store.raise_gc_watermarks(&[(slot + 1, watermark)]).unwrap();
        }),
        ("set flush versions", |store, _, _| {
            store.set_flush_versions(&[Version::ZERO, Version { hlc: Hlc(5), node: 1 }]).unwrap();
        }),
        ("put a metadata record", |store, _, _| store.meta_put("name", b"x").unwrap()),
    ];
    for (name, operation) in operations {
        let disk = MemoryDisk::new();
        let store = Arc::new(Store::open_memory(&disk, &StoreOptions::new("")).unwrap());
        let mut batch = store.batch();
        batch.push(&row(b"a", 1, Body::Tombstone));
        store.add_hint(&mut batch, 7, KeyRef::new(0, b"a"), Version { hlc: Hlc(1), node: 1 });
        store.commit(&mut batch).unwrap();
        store.mark_for_repair(&[(slot, Hlc(1))]).unwrap();
        store.raise_gc_watermarks(&[(slot, watermark)]).unwrap();

        disk.set_hanging(true);
        let operation_thread = thread::spawn({
            let store = Arc::clone(&store);
            move || operation(&store, slot, watermark)
        });
        while disk.blocked_callers() == 0 {
            assert!(!operation_thread.is_finished(), "{name}: finished without disk I/O");
            thread::yield_now();
        }
        let (sender, receiver) = mpsc::channel();
        thread::spawn({
            let store = Arc::clone(&store);
            move || {
                // This commit raises the clock ceiling, and carries a hint and a repair mark (a request for
                // anti-entropy in the key's slot).
                let mut batch = store.batch();
                batch.push(&row(b"a", 1 << 40, Body::Value(b"v")));
                store.add_hint(&mut batch, 7, KeyRef::new(0, b"a"), Version { hlc: Hlc(1 << 40), node: 1 });
                batch.record_dropped_hint(KeyRef::new(0, b"a"), Version { hlc: Hlc(1 << 40), node: 1 });
                sender.send(store.commit(&mut batch)).unwrap();
            }
        });
        let result = receiver.recv_timeout(Duration::from_secs(20));
        disk.set_hanging(false);
        operation_thread.join().unwrap();
        assert_eq!(result, Ok(Ok(())), "{name}: blocked a commit");
        // The operation has not removed the hint, the repair mark or the row that were committed while it
        // ran.
        assert_eq!(store.hints_page(7, None, 9).unwrap().len(), 1, "{name}");
        assert_eq!(store.repair_marks().unwrap(), [(slot, Hlc(1 << 40))], "{name}");
        assert_eq!(store.read(KeyRef::new(0, b"a")).unwrap().base().hlc, Hlc(1 << 40), "{name}");
    }
}

#[test]
fn the_clock_ceiling_covers_timestamps_of_rows_stored_on_other_nodes() {
    let disk = MemoryDisk::new();
    let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    let timestamp = Hlc::from_millis(7_000);
    store.persist_clock(timestamp).unwrap();
    let ceiling = store.clock_ceiling();
    assert!(ceiling >= timestamp);
    store.persist_clock(ceiling).unwrap();
    assert_eq!(store.clock_ceiling(), ceiling, "a timestamp equal to the ceiling does not raise it");
    drop(store);
    let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    assert_eq!(store.clock_ceiling(), ceiling);
}

#[test]
fn the_clock_ceiling_is_never_behind_a_stored_row() {
    let disk = MemoryDisk::new();
    let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    assert_eq!(store.clock_ceiling(), Hlc::ZERO);
    for hlc in [5, 1 << 40, 3, 1 << 50] {
        commit(&store, &[row(b"a", hlc, Body::Value(b"1"))]).unwrap();
        let reopened = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
        assert!(reopened.clock_ceiling() >= Hlc(hlc));
    }
}

#[test]
fn a_memory_only_read_returns_none_if_it_needs_the_disk() {
    let disk = MemoryDisk::new();
    let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    commit(&store, &[row(b"a", 1, Body::Value(b"1"))]).unwrap();
    disk.set_cold(true);
    let cold_store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    let key = KeyRef::new(0, b"a");
    assert_eq!(cold_store.try_read(key).unwrap(), None);
    let record = cold_store.read(key).unwrap();
    assert_eq!(cold_store.try_read(key).unwrap(), Some(record), "the read has filled the cache");
}

#[test]
fn flush_versions_are_durable_and_never_decrease() {
    let disk = MemoryDisk::new();
    let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    let version = |hlc| Version { hlc: Hlc(hlc), node: 9 };
    store.set_flush_versions(&[version(10)]).unwrap();
    store.set_flush_versions(&[version(4), version(7)]).unwrap();
    disk.crash(0);
    let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    assert_eq!(
        [store.flush_version(0), store.flush_version(1), store.flush_version(2)],
        [version(10), version(7), Version::ZERO]
    );
    commit(&store, &[row(b"a", 9, Body::Value(b"old")), row(b"b", 11, Body::Value(b"new"))]).unwrap();
    let now = UnixMillis(0);
    assert_eq!(store.read(KeyRef::new(0, b"a")).unwrap().view(now), None);
    assert!(store.read(KeyRef::new(0, b"b")).unwrap().view(now).is_some());
    assert_eq!(store.count_keys(&SlotSet::all(), now).unwrap()[0].keys, 1);
    assert_eq!(store.scan(Some(0), 0, scan::PREFIX_END, 10, 1000, true).unwrap().entries.len(), 1);
}

#[test]
fn many_rows_of_a_key_with_a_long_name_are_split_into_batches_of_bounded_size() {
    let store = Store::open_memory(&MemoryDisk::new(), &StoreOptions::new("")).unwrap();
    let name = vec![b'k'; 1 << 20];
    let key = KeyRef::new(0, &name);
    let rows = (0..70).map(|position| {
        let cell = Cell::Element { id: crate::ElementId { kind: crate::ElementKind::List, raw: position } };
        Row { key, cell, ..row(b"", 1, Body::Value(b"\0v")) }
    });
    let mut batch = store.batch();
    store.push_in_batches(&mut batch, rows).unwrap();
    assert_eq!(batch.len(), 70 - (crate::REPEATED_NAME_BYTES_MAX >> 20));
    store.commit(&mut batch).unwrap();
    assert_eq!(store.read(key).unwrap().elements().unwrap().len(crate::ElementKind::List), 70);
}

/// A string that is modified in place is stored as fixed-size elements called *chunks*. This string is
/// *sparse*: only its last chunk is stored, and a read fills the gap before that chunk with zeros.
#[test]
fn a_sparse_string_is_assembled_for_each_read_and_the_result_is_not_cached() {
    let store = Store::open_memory(&MemoryDisk::new(), &StoreOptions::new("")).unwrap();
    let cell = Cell::Element { id: crate::ChunkGeneration::default().chunk(1_000) };
    let chunk = Row { cell, ..row(b"k", 1, Body::Value(b"\0x")) };
    commit(&store, &[chunk]).unwrap();
    let records = [(); 3].map(|()| store.read(chunk.key).unwrap());
    let [first, second, third] =
        records.each_ref().map(|record| record.view(crate::UnixMillis(0)).unwrap().text().unwrap().as_ptr());
    assert!(first != second && second != third);
    assert_eq!(records[0].assembled_bytes(), 1_000 * crate::CHUNK_BYTES + 1);
}

#[test]
fn the_startup_delay_lasts_until_the_wall_clock_reaches_the_clock_ceiling() {
    let store = Store::in_memory();
    assert!(store.startup_delay(UnixMillis(1_000)).is_zero());
    store.persist_clock(Hlc::from_millis(1_000)).unwrap();
    let delay_ms = |now_ms| store.startup_delay(UnixMillis(now_ms)).as_millis();
    assert_eq!([delay_ms(1_100), delay_ms(1_400)], [300, 0]);
    assert_eq!(delay_ms(5), 400, "a wall clock that was set back does not prolong the wait");
}

/// A node with a full disk runs a compaction to free space, and runs another only after the number of commits
/// has changed. `FLUSHDB` must change that number, so that the space of the deleted rows is freed.
#[test]
fn a_flushdb_counts_as_a_commit() {
    let store = Store::open_memory(&MemoryDisk::new(), &StoreOptions::new("")).unwrap();
    store.set_flush_versions(&[Version { hlc: Hlc(1), node: 1 }]).unwrap();
    assert_eq!(store.commits(), 1);
}
