//! Tests of the Merkle trees. On every storage engine and after any sequence of operations, the incrementally
//! updated trees must equal trees that are computed from scratch.
//!
//! Each slot has its own tree, and is divided into sixteen key ranges, called *segments*. A commit computes
//! no hashes: it only marks the segments that it changes as *dirty*. Dirty segments are rehashed when a
//! digest is requested, or by a *refresh* (`Store::refresh_tree`). A slot is *stale* if all of its segments
//! must be rehashed, for example after a `FLUSHDB`. In this file, a *flush* is always a `FLUSHDB`, not a
//! memtable flush. It sets the database's *flush version*, which deletes all rows up to that version.
//!
//! *Fallback rows* are rows that a node stores on behalf of a replica that is down, and deletes after hinted
//! handoff. Several tests call `Store::delete_fallback_rows` simply to remove a key without leaving a
//! tombstone.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::common::{
    Disk, commit, contract, copy_with_fresh_trees, counter, delete, expiring, in_db, set, version,
};
use gyre_storage::tree::{KeyState, PrefixRange, RangeDigest};
use gyre_storage::{Body, Cell, KeyRef, PREFIX_END, Record, Row, Store, UnixMillis, Version};
use proptest::prelude::*;

contract!(
    digests_reflect_every_kind_of_write,
    digests_of_subranges_add_up_to_the_whole,
    replicas_agree_regardless_of_the_order_in_which_rows_arrive,
    superseded_counters_and_rows_deleted_by_flushdb_do_not_affect_digests,
    digests_still_reflect_a_flushdb_after_the_store_is_reopened,
    digests_exclude_deleted_fallback_rows,
    tree_leaves_are_split_as_keys_are_added_and_are_merged_as_keys_are_removed,
    after_one_write_to_a_large_slot_only_one_segment_is_rehashed,
    a_refresh_resumes_where_it_stopped,
    key_states_and_records_of_a_range_are_returned_in_pages,
    reopening_a_store_does_not_require_rehashing_its_trees,
);

/// The ranges of ring positions whose digests the tests compare: the whole ring, the slot of the hash tag
/// `{t}`, and subranges of both, in various sizes.
fn ranges() -> Vec<PrefixRange> {
    let slot = PrefixRange::of_slot(KeyRef::new(0, b"{t}").slot());
    let mut ranges = vec![PrefixRange::ALL, PrefixRange { from: 12_345_678, end: 3_987_654_321 }, slot];
    let step = PREFIX_END / 64;
    ranges.extend((0..64).map(|part| PrefixRange { from: part * step, end: (part + 1) * step }));
    for width in [1 << 14, 1 << 11, 1 << 9, 777] {
        let parts = (slot.from..slot.end).step_by(width);
        ranges.extend(parts.map(|from| PrefixRange { from, end: (from + width as u64).min(slot.end) }));
    }
    ranges
}

/// Asserts that the digests equal those of a tree that is computed from scratch, and that nothing is left to
/// rehash afterward.
fn assert_trees_correct(store: &Store) {
    let (actual, expected) = (
        store.range_digests(&ranges()).unwrap(),
        copy_with_fresh_trees(store).range_digests(&ranges()).unwrap(),
    );
    for ((range, actual), expected) in ranges().iter().zip(actual).zip(expected) {
        assert_eq!(actual, expected, "{range:?}");
    }
    let stats = store.tree_stats();
    assert_eq!((stats.dirty_segments, stats.stale_slots), (0, 0));
}

/// The digest of the whole ring. As a side effect, requesting it rehashes all dirty segments.
fn total_digest(store: &Store) -> RangeDigest {
    store.range_digests(&[PrefixRange::ALL]).unwrap()[0]
}

fn read(store: &Store, key: KeyRef<'_>) -> Record {
    store.read(key).unwrap()
}

fn digests_reflect_every_kind_of_write(disk: &Disk) {
    let store = disk.open();
    assert_eq!(total_digest(&store), RangeDigest::default());
    let steps: &[&[Row<'_>]] = &[
        &[set(b"a", 1, b"1"), set(b"b", 2, b"2")],
        &[set(b"a", 3, b"3"), set(b"a", 2, b"late")],
        &[delete(b"b", 4)],
        &[counter(b"n", 7, 5, version(0, 0), 3)],
        &[counter(b"n", 7, 6, version(0, 0), 4), counter(b"n", 8, 6, version(0, 0), 1)],
        &[set(b"n", 7, b"10"), counter(b"n", 7, 8, version(7, 1), 1)],
        &[expiring(b"e", 9, b"soon", 1_000)],
        &[expiring(b"e", 10, b"later", 2_000), in_db(3, set(b"a", 11, b"elsewhere"))],
    ];
    let mut digest_history = vec![total_digest(&store)];
    for rows in steps {
        commit(&store, rows);
        assert_trees_correct(&store);
        assert!(!digest_history.contains(&total_digest(&store)), "a write changes the digest: {rows:?}");
        digest_history.push(total_digest(&store));
    }
    assert_eq!(total_digest(&store).keys, 5);
    commit(&store, &[set(b"a", 2, b"late")]);
    assert_trees_correct(&store);
    assert_eq!(digest_history.last(), Some(&total_digest(&store)), "a superseded row changes nothing");
}

fn digests_of_subranges_add_up_to_the_whole(disk: &Disk) {
    let store = disk.open();
    let keys: Vec<String> =
        (0..2_000).map(|n| format!("{}{n}", if n % 2 == 0 { "{t}" } else { "" })).collect();
    let rows: Vec<Row<'_>> = keys.iter().map(|key| set(key.as_bytes(), 5, b"v")).collect();
    commit(&store, &rows);
    let slot = PrefixRange::of_slot(KeyRef::new(0, b"{t}").slot());
    for (whole, width) in
        [(PrefixRange::ALL, 1 << 24), (slot, 1 << 14), (slot, 1 << 10), (slot, 999), (slot, 1 << 17)]
    {
        let parts: Vec<PrefixRange> = (whole.from..whole.end)
            .step_by(width)
            .map(|from| PrefixRange { from, end: (from + width as u64).min(whole.end) })
            .collect();
        let digests = store.range_digests(&parts).unwrap();
        assert_eq!(digests.into_iter().sum::<RangeDigest>(), store.range_digests(&[whole]).unwrap()[0]);
    }
    assert!(store.range_digests(&[slot]).unwrap()[0].keys >= 1_000);
    let empty_ranges =
        [PrefixRange { from: 9, end: 9 }, PrefixRange { from: PREFIX_END, end: PREFIX_END + 9 }];
    assert_eq!(store.range_digests(&empty_ranges).unwrap(), [RangeDigest::default(); 2]);
    assert_trees_correct(&store);
}

fn replicas_agree_regardless_of_the_order_in_which_rows_arrive(disk: &Disk) {
    let rows = [
        set(b"a", 1, b"1"),
        set(b"a", 2, b"2"),
        delete(b"b", 4),
        set(b"b", 3, b"3"),
        counter(b"c", 1, 5, version(0, 0), 1),
        set(b"c", 6, b"0"),
        counter(b"c", 1, 7, version(6, 1), 1),
        counter(b"c", 2, 8, version(6, 1), 1),
        expiring(b"d", 9, b"v", 70),
    ];
    let store = disk.open();
    commit(&store, &rows);
    for start in 0..rows.len() {
        let other_store = Store::in_memory();
        for step in 0..rows.len() {
            commit(&other_store, &[rows[(start + step * 5) % rows.len()]]);
            total_digest(&other_store);
        }
        assert_eq!(other_store.range_digests(&ranges()).unwrap(), store.range_digests(&ranges()).unwrap());
    }
}

fn superseded_counters_and_rows_deleted_by_flushdb_do_not_affect_digests(disk: &Disk) {
    let (store, other_store) = (disk.open(), Store::in_memory());
    for replica in [&store, &other_store] {
        commit(replica, &[set(b"n", 9, b"1"), set(b"flushed", 5, b"1"), set(b"kept", 25, b"1")]);
    }
    let before = total_digest(&other_store);
    commit(&store, &[counter(b"n", 3, 8, version(4, 1), 7)]);
    assert_eq!(
        total_digest(&store),
        before,
        "a counter cell that is based on an older register row is superseded"
    );
    // This counter cell is newer than the flush version that is set below, but its base is older.
    commit(&store, &[counter(b"alone", 3, 21, version(4, 1), 7)]);
    for replica in [&store, &other_store] {
        replica.set_flush_versions(&[version(20, 1)]).unwrap();
    }
    assert_eq!(total_digest(&store), total_digest(&other_store));
    assert_eq!(total_digest(&store).keys, 1);
    assert_trees_correct(&store);
    store.compact().unwrap();
    assert_trees_correct(&store);
    assert_eq!(total_digest(&store), total_digest(&other_store));
}

fn digests_still_reflect_a_flushdb_after_the_store_is_reopened(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[set(b"a", 5, b"1"), in_db(1, set(b"a", 5, b"1")), set(b"b", 25, b"1")]);
    assert_eq!(total_digest(&store).keys, 3);
    store.set_flush_versions(&[version(20, 1)]).unwrap();
    assert!(store.tree_stats().dirty_segments > 0);
    drop(store);
    let store = disk.open();
    assert_eq!(total_digest(&store).keys, 2);
    assert_trees_correct(&store);
}

fn digests_exclude_deleted_fallback_rows(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[set(b"a", 5, b"1"), set(b"b", 6, b"1"), set(b"a", 4, b"0")]);
    let digest_with_both_keys = total_digest(&store);
    let key = KeyRef::new(0, b"a");
    assert!(store.delete_fallback_rows(key, &read(&store, key)).unwrap());
    assert_eq!(total_digest(&store).keys, digest_with_both_keys.keys - 1);
    assert_trees_correct(&store);
    commit(&store, &[set(b"a", 5, b"1")]);
    assert_eq!(total_digest(&store), digest_with_both_keys);
}

fn tree_leaves_are_split_as_keys_are_added_and_are_merged_as_keys_are_removed(disk: &Disk) {
    let store = disk.open();
    let keys: Vec<String> = (0..6_000).map(|n| format!("{{t}}{n}")).collect();
    let mut leaf_counts = Vec::new();
    for part in keys.chunks(500) {
        let rows: Vec<Row<'_>> = part.iter().map(|key| set(key.as_bytes(), 5, b"v")).collect();
        commit(&store, &rows);
        assert_trees_correct(&store);
        leaf_counts.push(store.tree_stats().leaves);
    }
    assert!(leaf_counts.is_sorted() && *leaf_counts.last().unwrap() == 128, "{leaf_counts:?}");
    for (number, key) in keys.iter().enumerate() {
        let key = KeyRef::new(0, key.as_bytes());
        if number % 64 != 0 {
            assert!(store.delete_fallback_rows(key, &read(&store, key)).unwrap());
        }
        if number % 1_000 == 999 {
            assert_trees_correct(&store);
        }
    }
    assert_trees_correct(&store);
    assert_eq!(total_digest(&store).keys, 94);
    assert!(store.tree_stats().leaves <= 4, "{:?}", store.tree_stats());
}

fn after_one_write_to_a_large_slot_only_one_segment_is_rehashed(disk: &Disk) {
    for key_count in [150, 1_500, 3_000] {
        let store = disk.open();
        let names: Vec<String> = (0..key_count).map(|n| format!("{{t}}{n}")).collect();
        let rows: Vec<Row<'_>> = names.iter().map(|key| set(key.as_bytes(), 5, b"v")).collect();
        commit(&store, &rows);
        assert_trees_correct(&store);
        for change in 0..12u64 {
            let name = names[change as usize * 37 % names.len()].as_bytes();
            let segments_hashed_before = store.tree_stats().segments_hashed;
            match change % 3 {
                0 => commit(&store, &[set(name, 10_000 * key_count + change, b"w")]),
                1 => {
                    let key = KeyRef::new(0, name);
                    assert!(store.delete_fallback_rows(key, &read(&store, key)).unwrap());
                }
                _ => commit(&store, &[counter(name, 9, 10_000 * key_count + change, version(5, 1), 1)]),
            }
            assert_trees_correct(&store);
            assert_eq!(store.tree_stats().segments_hashed, segments_hashed_before + 1);
        }
    }
}

fn a_refresh_resumes_where_it_stopped(disk: &Disk) {
    let store = disk.open();
    let keys: Vec<String> = (0..500).map(|n| n.to_string()).collect();
    let rows: Vec<Row<'_>> = keys.iter().map(|key| set(key.as_bytes(), 5, b"v")).collect();
    commit(&store, &rows);
    let dirty_count = store.tree_stats().dirty_segments as usize;
    assert!(dirty_count > 400);
    assert_eq!(store.refresh_tree(0).unwrap(), dirty_count);
    assert_eq!(store.refresh_tree(100).unwrap(), dirty_count - 100);
    assert_eq!(store.refresh_tree(50).unwrap(), dirty_count - 150);
    assert_eq!(store.tree_stats().segments_hashed, 150);
    commit(&store, &rows);
    assert_eq!(store.tree_stats().dirty_segments as usize, dirty_count, "the same segments are dirty again");
    assert_eq!(store.refresh_tree(usize::MAX).unwrap(), 0);
    assert_trees_correct(&store);
}

/// A *key state* is the summary of a key that anti-entropy exchanges. It includes the hash of the key's name,
/// the digest of its record, and its newest version.
fn key_states_and_records_of_a_range_are_returned_in_pages(disk: &Disk) {
    let store = disk.open();
    let keys: Vec<String> = (0..300).map(|n| n.to_string()).collect();
    for (number, key) in keys.iter().enumerate() {
        let (key, hlc) = (key.as_bytes(), number as u64 + 10);
        let row = if number % 3 == 0 { delete(key, hlc) } else { set(key, hlc, b"value") };
        commit(&store, &[row, in_db(2, set(key, 5, b"other"))]);
    }
    store.set_flush_versions(&[Version::ZERO, Version::ZERO, version(7, 1)]).unwrap();
    let (mut states, mut from, mut pages): (Vec<KeyState>, _, _) = (Vec::new(), Some(0), 0);
    while let Some(position) = from {
        let page = store.key_states(PrefixRange { from: position, end: PREFIX_END }, 50).unwrap();
        assert!(!page.states.is_empty() || page.next.is_none());
        states.extend(page.states);
        from = page.next;
        pages += 1;
    }
    assert_eq!(states.len(), 300, "keys that FLUSHDB has deleted are omitted");
    assert!(pages >= 12, "only {pages} pages, although each page should scan about 50 of the 600 keys");
    assert_eq!(states.iter().filter(|state| state.has_value).count(), 200);
    let mut wanted_hashes: Vec<u64> = states
        .iter()
        .filter(|state| state.newest_version >= version(260, 0))
        .map(|state| state.hash)
        .collect();
    assert_eq!(wanted_hashes.len(), 50);
    wanted_hashes.sort_unstable();
    let (mut entries, mut from) = (Vec::new(), Some(0));
    while let Some(position) = from {
        let page =
            store.records_of(PrefixRange { from: position, end: PREFIX_END }, &wanted_hashes, 200).unwrap();
        assert!(page.entries.len() <= 10);
        entries.extend(page.entries);
        from = page.next;
    }
    assert_eq!(entries.len(), 50);
    for (db, key, record) in entries {
        let key = KeyRef::new(db, &key);
        assert_eq!(record, read(&store, key));
        let state = states.iter().find(|state| state.hash == key.hash64()).unwrap();
        assert_eq!(Some(state.digest), record.state_digest(Version::ZERO));
    }
}

fn reopening_a_store_does_not_require_rehashing_its_trees(disk: &Disk) {
    let store = disk.open();
    let keys: Vec<String> = (0..3_000).map(|n| format!("{{{}}}{n}", n % 9)).collect();
    let rows: Vec<Row<'_>> = keys.iter().map(|key| set(key.as_bytes(), 5, b"v")).collect();
    commit(&store, &rows);
    let digests = store.range_digests(&ranges()).unwrap();
    commit(&store, &[set(b"{1}dirty", 6, b"v")]);
    drop(store);
    let store = disk.open();
    let stats = store.tree_stats();
    assert_eq!((stats.dirty_segments, stats.stale_slots, stats.keys), (1, 0, 3_000));
    let key = KeyRef::new(0, b"{1}dirty");
    assert!(store.delete_fallback_rows(key, &read(&store, key)).unwrap());
    assert_eq!(store.range_digests(&ranges()).unwrap(), digests);
    assert_eq!(store.tree_stats().segments_hashed, 1);
}

/// An event in the history of a store.
#[derive(Clone, Debug)]
enum Event {
    Commit(Vec<Row<'static>>),
    /// Commits a row together with a hint. If the `bool` is true, the event then drops the hints and deletes
    /// the key's rows, as a fallback does after hinted handoff.
    CommitWithHint(Row<'static>, bool),
    /// Sets the flush version of a database. The fields are the database number and the version's timestamp.
    Flush(u8, u64),
    /// Rehashes approximately the given number of dirty segments.
    Refresh(usize),
    /// Checks the digest of the given range.
    CheckDigest(PrefixRange),
    Compact,
    /// Reopens the store as if its process had been killed. An in-memory disk also simulates a power failure:
    /// it keeps only the given number of unsynced batches.
    Crash(usize),
    Sync,
}

fn any_key() -> impl Strategy<Value = KeyRef<'static>> {
    const KEYS: [&[u8]; 12] =
        [b"", b"a", b"aa", b"{a}b", b"\xff", b"{a}c", b"{a}d", b"{a}e", b"{a}f", b"{a}g", b"{a}h", b"{a}i"];
    (0..2u8, 0..KEYS.len()).prop_map(|(db, key)| KeyRef::new(db, KEYS[key]))
}

/// A random row. Its content is determined by its version, so two rows of a key that have the same version
/// are identical.
fn any_row() -> impl Strategy<Value = Row<'static>> {
    (any_key(), 0..4u64, 0..12u64, 0..3u64).prop_map(|(key, kind, hlc, node)| {
        let expiry = (hlc % 3 == 0 && kind == 1).then_some(UnixMillis(hlc * 100));
        let template = Row { key, version: version(hlc + 1, 4 * node + kind), expiry, ..set(b"", 0, b"") };
        // Kind 0 is a tombstone, and kind 1 is a string value. Kinds 2 and 3 are counter cells, with the kind
        // as the actor ID.
        match kind {
            0 => Row { body: Body::Tombstone, ..template },
            1 => template,
            actor => {
                let body = Body::Counter { base: version(hlc / 2, 1), sum: hlc as i64 - 5 };
                Row { cell: Cell::Counter { actor }, body, ..template }
            }
        }
    })
}

fn any_range() -> impl Strategy<Value = PrefixRange> {
    let slot = PrefixRange::of_slot(KeyRef::new(0, b"a").slot());
    let first_positions = |width: u64| slot.from..slot.from + width;
    prop_oneof![
        Just(PrefixRange::ALL),
        Just(slot),
        (first_positions(1 << 18), 1..1u64 << 15)
            .prop_map(|(from, width)| PrefixRange { from, end: from + width }),
        (0..PREFIX_END, 1..1u64 << 31).prop_map(|(from, width)| PrefixRange { from, end: from + width }),
    ]
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => prop::collection::vec(any_row(), 1..6).prop_map(Event::Commit),
        2 => (any_row(), any::<bool>()).prop_map(|(row, hands_off)| Event::CommitWithHint(row, hands_off)),
        1 => (0..2u8, 0..12u64).prop_map(|(db, hlc)| Event::Flush(db, hlc)),
        2 => (0..20usize).prop_map(Event::Refresh),
        3 => any_range().prop_map(Event::CheckDigest),
        1 => Just(Event::Compact),
        2 => (0..6usize).prop_map(Event::Crash),
        1 => Just(Event::Sync),
    ]
}

fn apply(disk: &Disk, store: Store, event: &Event) -> Store {
    match event {
        Event::Commit(rows) => commit(&store, rows),
        Event::CommitWithHint(row, hands_off) => {
            let mut batch = store.batch();
            batch.push(row);
            store.add_hint(&mut batch, 7, row.key, row.version);
            store.commit(&mut batch).unwrap();
            if *hands_off {
                store.remove_delivered_hints(7, &store.hints_page(7, None, 100).unwrap()).unwrap();
                store.delete_fallback_rows(row.key, &read(&store, row.key)).unwrap();
            }
        }
        Event::Flush(db, hlc) => {
            let mut flush_versions = [Version::ZERO; 2];
            flush_versions[usize::from(*db)] = version(*hlc, 0);
            store.set_flush_versions(&flush_versions).unwrap();
        }
        Event::Refresh(segments) => _ = store.refresh_tree(*segments).unwrap(),
        Event::CheckDigest(range) => {
            let digest = store.range_digests(&[*range]).unwrap();
            assert_eq!(digest, copy_with_fresh_trees(&store).range_digests(&[*range]).unwrap(), "{range:?}");
        }
        Event::Compact => store.compact().unwrap(),
        Event::Sync => store.sync().unwrap(),
        Event::Crash(surviving_batches) => {
            drop(store);
            disk.crash(*surviving_batches);
            return disk.open();
        }
    }
    store
}

/// Applies `events` to a store on `disk`. Then checks the trees, both before and after reopening the store.
fn run_history(disk: &Disk, events: &[Event]) {
    let mut store = disk.open();
    for event in events {
        store = apply(disk, store, event);
    }
    assert_trees_correct(&store);
    drop(store);
    assert_trees_correct(&disk.open());
}

fn any_history() -> impl Strategy<Value = Vec<Event>> {
    prop::collection::vec(any_event(), 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn tree_equals_a_full_recomputation_after_any_history(events in any_history()) {
        run_history(&Disk::memory(), &events);
    }

    #[test]
    fn replicas_with_the_same_rows_have_equal_trees(
        (rows, shuffled) in prop::collection::vec(any_row(), 1..60)
            .prop_flat_map(|rows| (Just(rows.clone()), Just(rows).prop_shuffle())),
        batch_rows in 1..9usize,
        flush_hlc in 0..12u64,
    ) {
        let (store, other_store) = (Store::in_memory(), Store::in_memory());
        for rows in rows.chunks(batch_rows) {
            commit(&store, rows);
            total_digest(&store);
        }
        other_store.set_flush_versions(&[version(flush_hlc, 0)]).unwrap();
        for rows in shuffled.chunks(3) {
            commit(&other_store, rows);
        }
        store.set_flush_versions(&[version(flush_hlc, 0)]).unwrap();
        other_store.compact().unwrap();
        prop_assert_eq!(store.range_digests(&ranges()).unwrap(), other_store.range_digests(&ranges()).unwrap());
    }
}

#[cfg(feature = "rocksdb")]
proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn tree_equals_a_full_recomputation_on_rocksdb(events in any_history()) {
        run_history(&Disk::rocks(), &events);
    }
}

/// Three threads commit rows, delete keys and flush the database, while two other threads rehash the trees.
/// The store is then reopened, and its trees must reflect every row.
fn stress(disk: &Disk) {
    const COMMITS_PER_WRITER: u64 = 1_500;
    let store = disk.open();
    let names: Vec<Vec<u8>> = (0..900).map(|n| format!("{{{}}}{n}", n % 13).into_bytes()).collect();
    let running_writers = AtomicU64::new(3);
    std::thread::scope(|scope| {
        let (store, names, running_writers) = (&store, &names, &running_writers);
        for writer in 1..=3u64 {
            scope.spawn(move || {
                let (mut batch, mut random_state) = (store.batch(), writer);
                let mut random_below = |end: u64| {
                    random_state = random_state.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29) ^ writer;
                    random_state % end
                };
                for commit_number in 0..COMMITS_PER_WRITER {
                    for _ in 0..=random_below(4) {
                        let key = &names[random_below(900) as usize];
                        batch.push(&Row {
                            version: version(commit_number + random_below(50), writer),
                            ..set(key, 0, b"v")
                        });
                    }
                    store.commit(&mut batch).unwrap();
                    if random_below(20) == 0 {
                        let key = KeyRef::new(0, &names[random_below(900) as usize]);
                        store.delete_fallback_rows(key, &read(store, key)).unwrap();
                    }
                    if random_below(400) == 0 {
                        store.set_flush_versions(&[version(commit_number / 2, 0)]).unwrap();
                    }
                }
                running_writers.fetch_sub(1, Ordering::SeqCst);
            });
        }
        scope.spawn(move || {
            while running_writers.load(Ordering::SeqCst) > 0 {
                store.refresh_tree(3).unwrap();
            }
        });
        scope.spawn(move || {
            for slot in names.iter().cycle().map(|name| KeyRef::new(0, name).slot()) {
                let range = PrefixRange::of_slot(slot);
                let half = PrefixRange { end: range.from + (1 << 17), ..range };
                store.range_digests(&[range, half]).unwrap();
                if running_writers.load(Ordering::SeqCst) == 0 {
                    break;
                }
            }
        });
    });
    drop(store);
    let store = disk.open();
    assert_trees_correct(&store);
}

#[test]
fn trees_reflect_every_row_after_concurrent_commits() {
    stress(&Disk::memory());
}

#[cfg(feature = "rocksdb")]
#[test]
fn trees_reflect_every_row_after_concurrent_commits_on_rocksdb() {
    for _ in 0..3 {
        stress(&Disk::rocks());
    }
}
