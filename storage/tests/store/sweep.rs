//! Tests of the expiry sweeper's effect on a store, on every storage engine.
//!
//! The store keeps an *expiry index*, with an entry for each row that has an expiry time. An entry is *due*
//! once that time has come. The sweeper then *sweeps* the entry's row: it drops the row's expired value but
//! keeps the row's version. A *pass* visits all due entries, in one or more *steps*. Each step is one call of
//! `Store::sweep`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::common::{
    self, Disk, commit, contract, counter, delete, expiring, in_db, live_key_count, read, scan_all_records,
    set, version,
};
use gyre_storage::tree::PrefixRange;
use gyre_storage::{
    Body, Cell, ElementId, ElementKind, KeyRef, Patch, Record, Row, Store, SweepPass, SweepStep, UnixMillis,
    ValueView, Version,
};

const NOW: UnixMillis = UnixMillis(1_000);
const LONG_VALUE: &[u8] = &[b'x'; 100];

contract! {
    expired_rows_become_tombstones_with_the_same_version,
    a_pass_resumes_where_it_stopped,
    sweeping_a_superseded_row_only_deletes_its_index_entry,
    a_redelivered_row_is_swept_again,
    counter_cells_based_on_a_swept_register_stay_invisible,
    a_swept_counter_stays_in_the_row_cache,
    siblings_are_swept_individually_and_keep_their_metadata,
    siblings_of_all_actors_are_swept_and_replicas_agree_byte_for_byte,
    deleting_a_fallback_sibling_row_removes_its_index_entry,
    replicas_that_sweep_independently_agree_byte_for_byte,
    no_live_value_is_lost_when_writes_and_sweeps_run_concurrently,
    a_swept_fallback_row_can_be_deleted,
    a_poisoned_store_sweeps_nothing,
    every_sweep_reports_an_expired_collection_until_it_is_deleted,
}

fn sweep(store: &Store) -> SweepStep {
    store.sweep(SweepPass::default(), NOW, 100).unwrap()
}

/// The record of a swept string: a tombstone with the original timestamp `hlc` and the original expiry time
/// `expiry_ms`.
fn swept_record(hlc: u64, expiry_ms: u64) -> Record {
    Record::from_register(version(hlc, 1), Some(UnixMillis(expiry_ms)), None)
}

fn expired_rows_become_tombstones_with_the_same_version(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[expiring(b"a", 5, b"gone", 999), expiring(b"b", 6, b"going", 1_000)]);
    commit(&store, &[expiring(b"c", 7, b"later", 1_001), set(b"d", 8, b"never")]);
    commit(&store, &[in_db(3, expiring(b"a", 9, b"elsewhere", 10))]);
    let digests: Vec<u64> = scan_all_records(&store).iter().map(|(_, _, record)| record.digest()).collect();
    let merkle_digests = store.range_digests(&[PrefixRange::ALL]).unwrap();
    let step = sweep(&store);
    assert_eq!((step.due_entries, step.rows_swept, step.entries_skipped, step.next), (3, 3, 0, None));
    assert_eq!((step.bytes_freed, step.earliest_expiry), (4 + 5 + 9, Some(UnixMillis(10))));
    let check = |store: &Store| {
        assert_eq!(read(store, b"a"), swept_record(5, 999));
        assert_eq!(read(store, b"b"), swept_record(6, 1_000));
        assert_eq!(read(store, b"c").view(NOW), Some(ValueView::Bytes(b"later")));
        assert_eq!(read(store, b"d").view(NOW), Some(ValueView::Bytes(b"never")));
        assert_eq!(store.read(KeyRef::new(3, b"a")).unwrap(), swept_record(9, 10));
        assert_eq!(live_key_count(store, 0, NOW), 2);
        let digests_after: Vec<u64> =
            scan_all_records(store).iter().map(|(_, _, record)| record.digest()).collect();
        assert_eq!(digests_after, digests, "sweeping changes no record digest");
        assert_eq!(
            store.range_digests(&[PrefixRange::ALL]).unwrap(),
            merkle_digests,
            "sweeping changes no Merkle digest"
        );
    };
    check(&store);
    assert_eq!(sweep(&store), SweepStep::default(), "no due entries remain");
    assert_eq!(store.due_entries(UnixMillis(u64::MAX), 10).unwrap().len(), 1);
    drop(store);
    let store = disk.open();
    check(&store);
    store.compact().unwrap();
    check(&store);
}

/// A store must not sweep an expired collection by itself, because another replica may have received a write
/// that extends the collection's TTL. Instead, the store reports the collection in `SweepStep::expired`, so
/// that the key's primary can delete it.
fn every_sweep_reports_an_expired_collection_until_it_is_deleted(disk: &Disk) {
    let store = disk.open();
    let write_collection = |key: &'static [u8], hlc: u64, expiry_ms: Option<u64>| {
        let mut patch = Patch::default();
        patch.put(ElementId { kind: ElementKind::Set, raw: 7 }, b"member", b"");
        patch.set_expiry(expiry_ms.map(UnixMillis));
        commit(&store, &[Row { cell: Cell::Patch, ..set(key, hlc, &patch.into_bytes()) }]);
    };
    write_collection(b"expired", 5, Some(1_000));
    write_collection(b"unexpired", 6, Some(1_001));
    write_collection(b"extended", 7, Some(900));
    write_collection(b"extended", 8, None);
    for _ in 0..2 {
        let step = sweep(&store);
        assert_eq!((step.expired, step.rows_swept), (vec![(0, b"expired".to_vec())], 0));
        assert!(read(&store, b"expired").elements().is_some());
    }
    commit(&store, &[delete(b"expired", 9)]);
    assert_eq!(sweep(&store).expired, []);
    assert_eq!(sweep(&store), SweepStep::default(), "no due entries remain");
    let exists = |key| read(&store, key).view(UnixMillis(1_000)).is_some();
    assert!(exists(b"unexpired") && exists(b"extended"));
}

fn a_pass_resumes_where_it_stopped(disk: &Disk) {
    let store = disk.open();
    for number in 0..25u64 {
        commit(&store, &[expiring(format!("k{number}").as_bytes(), number + 1, b"v", 100 + number / 4)]);
    }
    let (mut pass, mut swept_per_step) = (SweepPass::default(), Vec::new());
    loop {
        let step = store.sweep(pass, NOW, 10).unwrap();
        assert_eq!(step.earliest_expiry, Some(UnixMillis([100, 102, 105][swept_per_step.len()])));
        swept_per_step.push(step.rows_swept);
        // Insert a row whose index entry sorts before the position that this pass has reached. Only the next
        // pass can sweep that row.
        commit(&store, &[expiring(b"early", 50 + swept_per_step.len() as u64, b"v", 1)]);
        match step.next {
            Some(next) => pass = next,
            None => break,
        }
    }
    assert_eq!(swept_per_step, [10, 10, 5]);
    let step = sweep(&store);
    assert_eq!(
        (step.due_entries, step.rows_swept),
        (3, 1),
        "of the three rows of `early`, only the newest is swept"
    );
}

fn sweeping_a_superseded_row_only_deletes_its_index_entry(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[expiring(b"set", 5, b"old", 900), expiring(b"deleted", 5, b"old", 900)]);
    commit(&store, &[expiring(b"extended", 5, b"old", 900)]);
    commit(&store, &[set(b"set", 6, b"new"), delete(b"deleted", 6), expiring(b"extended", 6, b"new", 5_000)]);
    let before = scan_all_records(&store);
    let step = sweep(&store);
    assert_eq!((step.due_entries, step.rows_swept, step.bytes_freed), (3, 0, 0));
    assert_eq!(scan_all_records(&store), before);
    assert_eq!(
        store.due_entries(UnixMillis(u64::MAX), 10).unwrap().len(),
        1,
        "only the entry of the unexpired row remains"
    );
    assert_eq!(read(&store, b"extended").expiry(NOW), Some(UnixMillis(5_000)));
}

/// A rate limiter increments its key again after every expiry.
fn a_swept_counter_stays_in_the_row_cache(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[expiring(b"k", 5, b"1", 900)]);
    commit(&store, &[counter(b"k", 7, 6, version(5, 1), 2)]);
    read(&store, b"k");
    assert_eq!(sweep(&store).rows_swept, 1);
    let misses = store.stats().cache_misses;
    let cached = read(&store, b"k");
    assert_eq!(store.stats().cache_misses, misses);
    assert_eq!(scan_all_records(&store), [(0, b"k".to_vec(), cached)]);
}

fn a_redelivered_row_is_swept_again(disk: &Disk) {
    let store = disk.open();
    let row = expiring(b"k", 5, b"value", 900);
    commit(&store, &[row]);
    sweep(&store);
    // In the second iteration, a read first loads the key into the row cache.
    for is_cached in [false, true] {
        if is_cached {
            assert_eq!(read(&store, b"k"), swept_record(5, 900));
        }
        commit(&store, &[row]);
        assert_eq!(read(&store, b"k").view(NOW), None, "a redelivered row is still expired");
        assert_eq!(sweep(&store).rows_swept, 1);
        assert_eq!(read(&store, b"k"), swept_record(5, 900));
    }
    // A replica that has already swept the row would send it as a tombstone with the same version. Deliver
    // that tombstone together with the unswept row.
    commit(&store, &[row, Row { body: Body::Tombstone, ..row }]);
    assert_eq!(read(&store, b"k").view(NOW), None);
    let step = sweep(&store);
    assert_eq!((step.due_entries, step.rows_swept), (1, 0));
    assert_eq!(scan_all_records(&store)[0].2, swept_record(5, 900));
    assert!(store.due_entries(UnixMillis(u64::MAX), 10).unwrap().is_empty());
}

fn counter_cells_based_on_a_swept_register_stay_invisible(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[expiring(b"n", 5, b"10", 900), counter(b"n", 1, 6, version(5, 1), 3)]);
    assert_eq!(read(&store, b"n").view(UnixMillis(899)), Some(ValueView::Integer(13)));
    assert_eq!(sweep(&store).rows_swept, 1);
    for now in [0, 899, 900] {
        assert_eq!(read(&store, b"n").view(UnixMillis(now)), None);
    }
    commit(&store, &[counter(b"n", 2, 7, version(5, 1), 4)]);
    assert_eq!(read(&store, b"n").view(NOW), None);
    commit(&store, &[set(b"n", 8, b"1")]);
    assert_eq!(read(&store, b"n").view(NOW), Some(ValueView::Bytes(b"1")));
}

/// A row for `actor`'s sibling cell in the key `k`. The cell has one 100-byte sibling for each (event, expiry
/// time) pair in `values`. An *event* is the number that identifies one write of an actor.
fn siblings(actor: u64, hlc: u64, values: &[(u64, Option<u64>)]) -> Row<'static> {
    let values: Vec<_> = values.iter().map(|&(timestamp, expiry)| (timestamp, expiry, LONG_VALUE)).collect();
    common::siblings(b"k", actor, hlc, Version::ZERO, &[], &values)
}

/// The event of each sibling in the record, and whether that sibling has been swept.
fn sweep_states(record: &Record) -> Vec<(u64, bool)> {
    let set = record.sibling_state().set;
    set.siblings().iter().map(|sibling| (sibling.dot.timestamp, sibling.is_swept)).collect()
}

fn siblings_are_swept_individually_and_keep_their_metadata(disk: &Disk) {
    let store = disk.open();
    let row = siblings(7, 9, &[(1, Some(900)), (2, Some(1_500)), (3, None), (4, Some(800))]);
    commit(&store, &[row]);
    let before = read(&store, b"k");
    let (digest, merkle_digests) = (before.digest(), store.range_digests(&[PrefixRange::ALL]).unwrap());
    let visible_siblings = before.siblings(NOW);
    assert_eq!(visible_siblings.iter().map(|sibling| sibling.dot.timestamp).collect::<Vec<_>>(), [3, 2]);
    let step = sweep(&store);
    assert_eq!(
        (step.due_entries, step.rows_swept, step.bytes_freed, step.earliest_expiry),
        (1, 1, 200, Some(UnixMillis(800)))
    );
    let check = |store: &Store, expected: &[(u64, bool)]| {
        let record = read(store, b"k");
        assert_eq!(sweep_states(&record), expected);
        assert_eq!(record.siblings(NOW), visible_siblings, "the visible siblings are unchanged");
        // A reader whose clock is far behind must not see a swept sibling as an empty value.
        let swept_count = expected.iter().filter(|(_, is_swept)| *is_swept).count();
        assert_eq!(record.siblings(UnixMillis(0)).len(), expected.len() - swept_count);
        assert_eq!(
            (record.digest(), store.range_digests(&[PrefixRange::ALL]).unwrap()),
            (digest, merkle_digests.clone())
        );
    };
    let states_after_sweep = [(1, true), (2, false), (3, false), (4, true)];
    check(&store, &states_after_sweep);
    assert_eq!(sweep(&store).due_entries, 0, "nothing is due until the next sibling expires");
    // In the second iteration, a read first loads the key into the row cache.
    for is_cached in [false, true] {
        if is_cached {
            check(&store, &states_after_sweep);
        }
        commit(&store, &[row]);
        assert_eq!(sweep_states(&read(&store, b"k")).len(), 4);
        assert_eq!(sweep(&store).rows_swept, 1, "a redelivered row is swept again");
        check(&store, &states_after_sweep);
    }
    store.compact().unwrap();
    check(&store, &states_after_sweep);
    let step = store.sweep(SweepPass::default(), UnixMillis(2_000), 10).unwrap();
    assert_eq!((step.due_entries, step.rows_swept, step.bytes_freed), (1, 1, 100));
    assert_eq!(sweep_states(&read(&store, b"k")), [(1, true), (2, true), (3, false), (4, true)]);
    assert!(store.due_entries(UnixMillis(u64::MAX), 10).unwrap().is_empty());
}

fn siblings_of_all_actors_are_swept_and_replicas_agree_byte_for_byte(disk: &Disk) {
    let [first_store, second_store] = [disk.open(), Disk::memory().open()];
    // The rows of actors 7 and 8 are concurrent. `first_store` receives both rows, and then an older,
    // superseded row of actor 8.
    let rows = [siblings(7, 5, &[(1, Some(300)), (2, Some(900))]), siblings(8, 6, &[(3, Some(300))])];
    commit(&first_store, &rows);
    commit(&first_store, &[siblings(8, 4, &[(3, Some(200))])]);
    commit(&second_store, &[rows[1]]);
    assert_eq!(second_store.sweep(SweepPass::default(), UnixMillis(300), 10).unwrap().rows_swept, 1);
    // `second_store` receives the row of actor 7 from a third replica, which has swept only the first of the
    // row's two values.
    let third_store = Disk::memory().open();
    commit(&third_store, &rows[..1]);
    third_store.sweep(SweepPass::default(), UnixMillis(300), 10).unwrap();
    let partly_swept_record = read(&third_store, b"k");
    commit(&second_store, &partly_swept_record.rows(KeyRef::new(0, b"k")).collect::<Vec<_>>());
    let merged = read(&first_store, b"k").merge(&partly_swept_record);
    assert_eq!(merged, partly_swept_record.merge(&read(&first_store, b"k")));
    assert_eq!(merged, read(&first_store, b"k"), "a merge prefers the unswept form of a row");
    let step = sweep(&first_store);
    assert_eq!((step.due_entries, step.rows_swept, step.bytes_freed), (3, 2, 300));
    assert_eq!(sweep(&second_store).rows_swept, 1);
    assert_eq!(scan_all_records(&first_store), scan_all_records(&second_store));
    assert_eq!(read(&first_store, b"k").view(UnixMillis(0)), None);
}

/// A *fallback row* is a row that a node stores on behalf of a replica that is down. The node deletes the row
/// after hinted handoff.
fn deleting_a_fallback_sibling_row_removes_its_index_entry(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[siblings(7, 5, &[(1, Some(900)), (2, Some(5_000))])]);
    sweep(&store);
    let record = read(&store, b"k");
    assert!(store.delete_fallback_rows(KeyRef::new(0, b"k"), &record).unwrap());
    assert!(
        store.due_entries(UnixMillis(u64::MAX), 10).unwrap().is_empty()
            && scan_all_records(&store).is_empty()
    );
}

fn replicas_that_sweep_independently_agree_byte_for_byte(disk: &Disk) {
    let [first_store, second_store] = [disk.open(), Disk::memory().open()];
    let rows = [expiring(b"a", 5, b"x", 100), expiring(b"b", 6, b"y", 200), set(b"a", 4, b"z")];
    commit(&first_store, &rows);
    sweep(&first_store);
    // `second_store` initially receives the newest row of the key `a` in its swept form, as a tombstone.
    // Afterward it receives an older row of that key, and then the unswept form of the newest row.
    commit(&second_store, &[Row { body: Body::Tombstone, ..rows[0] }, rows[2]]);
    commit(&second_store, &[rows[1], rows[0]]);
    sweep(&second_store);
    assert_eq!(scan_all_records(&first_store), scan_all_records(&second_store));
}

/// Two threads write rows, and commit some of those rows twice, while a third thread sweeps. In the end,
/// every expired value has been swept and every live value is still there.
fn no_live_value_is_lost_when_writes_and_sweeps_run_concurrently(disk: &Disk) {
    const KEYS: u64 = 40;
    let store = disk.open();
    let (clock, are_writers_done) = (AtomicU64::new(1), AtomicBool::new(false));
    let newest_hlcs: Vec<AtomicU64> = (0..KEYS).map(|_| AtomicU64::new(0)).collect();
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..2u64)
            .map(|writer| {
                let (store, clock, newest_hlcs) = (&store, &clock, &newest_hlcs);
                scope.spawn(move || {
                    for iteration in 0..1_500u64 {
                        let key_number = (iteration * 7 + writer * 13) % KEYS;
                        let hlc = clock.fetch_add(1, Ordering::SeqCst);
                        let name = key_number.to_be_bytes();
                        let row = alternating_row(&name, hlc);
                        commit(store, &[row]);
                        newest_hlcs[key_number as usize].fetch_max(hlc, Ordering::SeqCst);
                        if iteration % 3 == 0 {
                            commit(store, &[row]);
                        }
                        let record = store.read(KeyRef::new(0, &name)).unwrap();
                        assert!(record.base() >= row.version, "reads are monotonic");
                    }
                })
            })
            .collect();
        let sweeper = scope.spawn(|| {
            while !are_writers_done.load(Ordering::SeqCst) {
                store.sweep(SweepPass::default(), NOW, 16).unwrap();
            }
        });
        writers.into_iter().for_each(|writer| writer.join().unwrap());
        are_writers_done.store(true, Ordering::SeqCst);
        sweeper.join().unwrap();
    });
    while !store.due_entries(NOW, 1).unwrap().is_empty() {
        store.sweep(SweepPass::default(), NOW, 100).unwrap();
    }
    let expected_record = |key_number: u64| {
        let hlc = newest_hlcs[key_number as usize].load(Ordering::SeqCst);
        let row = Record::from_row(&alternating_row(&key_number.to_be_bytes(), hlc));
        if row.view(NOW).is_some() { row } else { swept_record(hlc, 500) }
    };
    let state = scan_all_records(&store);
    assert_eq!(state.len() as u64, KEYS);
    for (_, key, record) in state {
        let key_number = u64::from_be_bytes(key[..].try_into().unwrap());
        assert_eq!(record, expected_record(key_number));
        assert_eq!(read(&store, &key), expected_record(key_number));
    }
}

/// A row that has expired at `NOW` if `hlc` is even, and is still live if `hlc` is odd.
fn alternating_row(key: &[u8], hlc: u64) -> Row<'_> {
    expiring(key, hlc, b"some value", if hlc.is_multiple_of(2) { 500 } else { 5_000 })
}

fn a_swept_fallback_row_can_be_deleted(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[expiring(b"k", 5, b"v", 900), expiring(b"k", 4, b"u", 800)]);
    sweep(&store);
    let record = read(&store, b"k");
    assert!(store.delete_fallback_rows(KeyRef::new(0, b"k"), &record).unwrap());
    assert!(read(&store, b"k").is_absent() && scan_all_records(&store).is_empty());
    assert!(record.newest_version() > Version::ZERO);
}

/// A store is *poisoned* after a failed write: it rejects all further writes until it is reopened.
fn a_poisoned_store_sweeps_nothing(disk: &Disk) {
    #[allow(irrefutable_let_patterns, reason = "without the rocksdb feature, Disk has one variant")]
    let Disk::Memory(memory) = disk else { return };
    let store = disk.open();
    commit(&store, &[expiring(b"k", 5, b"v", 900)]);
    memory.fail_writes(true);
    store.sweep(SweepPass::default(), NOW, 10).unwrap_err();
    memory.fail_writes(false);
    assert_eq!(store.sweep(SweepPass::default(), NOW, 10).unwrap_err(), store.poison_error().unwrap());
    assert_eq!(read(&store, b"k").view(UnixMillis(0)), Some(ValueView::Bytes(b"v")));
    assert_eq!(disk.open().sweep(SweepPass::default(), NOW, 10).unwrap().rows_swept, 1);
}

/// On a real disk, compaction reclaims the space of expired values and of their index entries.
#[cfg(feature = "rocksdb")]
#[test]
fn compaction_reclaims_the_space_of_swept_values() {
    let disk = Disk::rocks();
    let store = disk.open_with(|options| options.memtable_bytes = 1 << 20).unwrap();
    let value: Vec<u8> =
        (0..20_000u32).flat_map(|word| word.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    for number in 0..5_000u64 {
        let offset = (number as usize * 13) % 70_000;
        commit(&store, &[expiring(&number.to_be_bytes(), number + 1, &value[offset..offset + 4_000], 500)]);
    }
    store.compact().unwrap();
    let bytes_before = store.stats().engine.table_bytes;
    let mut pass = Some(SweepPass::default());
    while let Some(from) = pass {
        pass = store.sweep(from, NOW, 128).unwrap().next;
    }
    store.compact().unwrap();
    let bytes_after = store.stats().engine.table_bytes;
    assert!(bytes_before > 5_000 * 1_000, "{bytes_before} bytes before");
    assert!(bytes_after * 10 < bytes_before, "{bytes_before} bytes before, {bytes_after} after");
    assert_eq!(scan_all_records(&store).len(), 5_000);
}
