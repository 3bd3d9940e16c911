//! The conformance suite that every storage engine must pass.

use crate::common::{
    self, Disk, commit, contract, counter, delete, expiring, in_db, live_key_count, read, set, version,
};
use gyre_storage::siblings::NO_CONTEXT_ACTOR;
use gyre_storage::tree::PrefixRange;
use gyre_storage::{
    KeyRef, PREFIX_END, Record, Row, SlotRange, SlotSet, Store, UnixMillis, ValueView, Version,
};

const NOW: UnixMillis = UnixMillis(1_000);

contract!(
    the_newest_row_wins_regardless_of_arrival_order,
    rows_are_readable_after_reopening_with_the_cache_disabled,
    keys_that_are_prefixes_of_each_other_do_not_collide,
    databases_are_isolated,
    counter_cells_merge_with_the_register,
    sibling_cells_merge_and_are_superseded_by_a_newer_register,
    sibling_cells_survive_reopening_and_compaction,
    a_read_finds_the_newest_rows_among_many_old_versions,
    a_paged_scan_returns_every_key_once,
    scan_pages_end_at_prefix_boundaries_and_make_progress,
    a_scan_page_ends_at_its_byte_limit,
    a_scan_without_values_still_returns_versions_and_counters,
    a_scan_of_a_slot_returns_only_its_keys,
    key_counts_exclude_deleted_and_expired_keys,
    rows_deleted_by_flushdb_are_hidden_and_then_dropped_by_compaction,
    compaction_changes_no_record,
    the_expiry_index_returns_expired_rows_in_order,
    metadata_records_are_separate_from_rows,
    empty_and_large_values_round_trip,
    empty_and_binary_keys_round_trip,
    opening_a_store_twice_fails_on_rocksdb_but_succeeds_on_the_memory_engine,
);

fn value(store: &Store, key: &[u8]) -> Option<Vec<u8>> {
    let record = read(store, key);
    record.view(NOW).and_then(ValueView::text).map(std::borrow::Cow::into_owned)
}

fn scan_all_pages(store: &Store, keys_max: usize) -> Vec<(u8, Vec<u8>, Record)> {
    let (mut next, mut entries, mut pages) = (Some(0), Vec::new(), 0);
    while let Some(from) = next {
        let page = store.scan(None, from, PREFIX_END, keys_max, 1 << 20, true).unwrap();
        assert!(page.next.is_none_or(|next| next > from), "each page must advance the scan");
        entries.extend(page.entries);
        next = page.next;
        pages += 1;
        assert!(pages < 10_000);
    }
    entries
}

fn the_newest_row_wins_regardless_of_arrival_order(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[set(b"k", 5, b"five")]);
    commit(&store, &[set(b"k", 3, b"three")]);
    assert_eq!(value(&store, b"k").as_deref(), Some(&b"five"[..]));
    commit(&store, &[set(b"k", 9, b"nine"), set(b"k", 8, b"eight")]);
    commit(&store, &[set(b"k", 9, b"nine")]);
    assert_eq!(value(&store, b"k").as_deref(), Some(&b"nine"[..]));
    commit(&store, &[delete(b"k", 10)]);
    assert_eq!(value(&store, b"k"), None);
    assert_eq!(read(&store, b"k").base(), version(10, 1));
    assert!(read(&store, b"other").is_absent());
}

fn rows_are_readable_after_reopening_with_the_cache_disabled(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[set(b"a", 5, b"one"), set(b"b", 6, b"two")]);
    commit(&store, &[set(b"a", 4, b"late")]);
    drop(store);
    let store = disk.open_with(|options| options.row_cache_bytes = 0).unwrap();
    assert_eq!(value(&store, b"a").as_deref(), Some(&b"one"[..]));
    assert_eq!(value(&store, b"b").as_deref(), Some(&b"two"[..]));
    commit(&store, &[set(b"b", 7, b"three")]);
    assert_eq!(value(&store, b"b").as_deref(), Some(&b"three"[..]));
}

fn keys_that_are_prefixes_of_each_other_do_not_collide(disk: &Disk) {
    let store = disk.open_with(|options| options.row_cache_bytes = 0).unwrap();
    let keys: Vec<Vec<u8>> = (0..40).map(|length| vec![b'a'; length]).collect();
    for (hlc, key) in keys.iter().enumerate() {
        commit(&store, &[set(key, hlc as u64 + 1, key)]);
    }
    for key in &keys {
        assert_eq!(value(&store, key).as_deref(), Some(&key[..]));
    }
}

fn databases_are_isolated(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[in_db(1, set(b"k", 1, b"one")), in_db(2, set(b"k", 2, b"two"))]);
    assert!(read(&store, b"k").is_absent());
    let db1_record = store.read(KeyRef::new(1, b"k")).unwrap();
    assert_eq!(db1_record.view(NOW), Some(ValueView::Bytes(b"one")));
    let page = store.scan(Some(2), 0, PREFIX_END, 10, 1000, true).unwrap();
    assert_eq!(page.entries.len(), 1);
    assert_eq!(page.entries[0].0, 2);
    assert_eq!(live_key_count(&store, 1, NOW), 1);
    assert_eq!(live_key_count(&store, 0, NOW), 0);
}

fn counter_cells_merge_with_the_register(disk: &Disk) {
    for cache_bytes in [0, 8 << 20] {
        let store = disk.open_with(|options| options.row_cache_bytes = cache_bytes).unwrap();
        commit(&store, &[set(b"n", 5, b"10")]);
        commit(&store, &[counter(b"n", 1, 6, version(5, 1), 3)]);
        commit(&store, &[counter(b"n", 2, 7, version(5, 1), 4), counter(b"n", 1, 8, version(5, 1), 5)]);
        assert_eq!(read(&store, b"n").view(NOW), Some(ValueView::Integer(19)));
        commit(&store, &[counter(b"only", 1, 6, Version::ZERO, 3)]);
        assert_eq!(read(&store, b"only").view(NOW), Some(ValueView::Integer(3)));
        let scanned = scan_all_pages(&store, 10);
        assert_eq!(scanned.len(), 2);
        for (_, key, record) in scanned {
            assert_eq!(record, read(&store, &key));
        }
    }
}

/// The row of a sibling cell whose values never expire.
fn siblings<'a>(
    key: &'a [u8],
    actor: u64,
    hlc: u64,
    base: Version,
    context_entries: &[(u64, u64)],
    values: &[(u64, &'a [u8])],
) -> Row<'a> {
    let values: Vec<_> = values.iter().map(|&(event, value)| (event, None, value)).collect();
    common::siblings(key, actor, hlc, base, context_entries, &values)
}

fn sibling_values(record: &Record) -> Vec<String> {
    let text = |view: ValueView<'_>| String::from_utf8(view.text().unwrap().into_owned()).unwrap();
    record.siblings(NOW).into_iter().map(|sibling| text(sibling.value)).collect()
}

fn sibling_cells_merge_and_are_superseded_by_a_newer_register(disk: &Disk) {
    for (cache_bytes, key) in [(0, &b"uncached"[..]), (8 << 20, b"cached")] {
        let store = disk.open_with(|options| options.row_cache_bytes = cache_bytes).unwrap();
        let base = version(5, 1);
        commit(&store, &[set(key, 5, b"plain")]);
        commit(&store, &[siblings(key, 1, 6, base, &[], &[(6, b"one")])]);
        assert_eq!(sibling_values(&read(&store, key)), ["one", "plain"], "the plain value is not superseded");
        commit(&store, &[siblings(key, 2, 7, base, &[(NO_CONTEXT_ACTOR, 5)], &[(7, b"two")])]);
        assert_eq!(sibling_values(&read(&store, key)), ["two", "one"]);
        assert_eq!(value(&store, key).as_deref(), Some(&b"two"[..]), "`GET` sees the newest sibling");
        assert_eq!(read(&store, key).sibling_cells().count(), 2);
        commit(
            &store,
            &[siblings(key, 1, 8, base, &[(NO_CONTEXT_ACTOR, 5), (1, 6), (2, 7)], &[(8, b"both")])],
        );
        assert_eq!(sibling_values(&read(&store, key)), ["both"]);
        assert_eq!(read(&store, key).sibling_cells().count(), 1, "a redundant cell is dropped");
        let newer_row = siblings(key, 3, 11, version(10, 1), &[], &[(11, b"newer")]);
        commit(&store, &[newer_row]);
        assert_eq!(
            sibling_values(&read(&store, key)),
            ["newer"],
            "a sibling cell is visible even before the register row that it is based on arrives"
        );
        commit(&store, &[delete(key, 9)]);
        assert_eq!(sibling_values(&read(&store, key)), ["newer"]);
        commit(&store, &[set(key, 12, b"again")]);
        assert_eq!(sibling_values(&read(&store, key)), ["again"]);
        assert!(read(&store, key).is_register_only());
    }
}

fn sibling_cells_survive_reopening_and_compaction(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[siblings(b"k", 1, 6, Version::ZERO, &[], &[(6, b"a")])]);
    commit(&store, &[siblings(b"k", 2, 7, Version::ZERO, &[], &[(7, b"b")])]);
    commit(&store, &[siblings(b"k", 1, 8, Version::ZERO, &[], &[(6, b"a"), (8, b"c")])]);
    let record_before = read(&store, b"k");
    assert_eq!(sibling_values(&record_before), ["c", "b", "a"]);
    assert_eq!(live_key_count(&store, 0, NOW), 1);
    store.compact().unwrap();
    drop(store);
    let store = disk.open();
    assert_eq!(read(&store, b"k"), record_before);
    let page = store.scan(Some(0), 0, PREFIX_END, 10, 1 << 20, false).unwrap();
    assert_eq!(page.entries, [(0, b"k".to_vec(), record_before)]);
}

fn a_read_finds_the_newest_rows_among_many_old_versions(disk: &Disk) {
    let store = disk.open_with(|options| options.row_cache_bytes = 0).unwrap();
    for hlc in 1..200 {
        commit(&store, &[set(b"k", hlc, hlc.to_string().as_bytes())]);
        commit(&store, &[counter(b"k", 1, hlc, version(199, 1), hlc as i64)]);
        commit(&store, &[counter(b"k", u64::MAX, hlc, version(199, 1), 1)]);
    }
    assert_eq!(read(&store, b"k").view(NOW), Some(ValueView::Integer(199 + 199 + 1)));
    commit(&store, &[set(b"l", 1, b"x")]);
    assert_eq!(scan_all_pages(&store, 1).len(), 2);
}

fn a_paged_scan_returns_every_key_once(disk: &Disk) {
    let store = disk.open();
    let mut expected: Vec<Vec<u8>> = Vec::new();
    for number in 0..500u64 {
        let key = format!("key:{number}").into_bytes();
        commit(&store, &[set(&key, number + 1, b"v"), set(&key, number + 2, b"w")]);
        expected.push(key);
    }
    expected.sort();
    for keys_max in [1, 7, 10_000] {
        let mut scanned_keys: Vec<_> =
            scan_all_pages(&store, keys_max).into_iter().map(|(_, key, _)| key).collect();
        scanned_keys.sort();
        assert_eq!(scanned_keys, expected, "in pages of {keys_max}");
    }
}

fn scan_pages_end_at_prefix_boundaries_and_make_progress(disk: &Disk) {
    let store = disk.open();
    // The same key name has the same position prefix (the top 32 bits of the ring position) in all 16
    // databases, and a page never ends between two keys that have the same prefix.
    for db in 0..16 {
        commit(&store, &[in_db(db, set(b"k", 1, b"v"))]);
    }
    let page = store.scan(None, 0, PREFIX_END, 1, 1, true).unwrap();
    assert_eq!(page.entries.len(), 16);
    assert_eq!(page.next, None);
    let prefix = u64::from(KeyRef::new(0, b"k").prefix());
    assert!(store.scan(None, prefix + 1, PREFIX_END, 1, 1, true).unwrap().entries.is_empty());
    assert_eq!(store.scan(None, prefix, prefix + 1, 1, 1, true).unwrap().entries.len(), 16);
    assert!(store.scan(None, prefix, prefix, 1, 1, true).unwrap().entries.is_empty());
    assert!(store.scan(None, u64::MAX, u64::MAX, 1, 1, true).unwrap().entries.is_empty());
}

fn a_scan_page_ends_at_its_byte_limit(disk: &Disk) {
    let store = disk.open();
    for number in 0..20u64 {
        commit(&store, &[set(format!("key:{number}").as_bytes(), number + 1, &[b'x'; 1000])]);
    }
    let page = store.scan(Some(0), 0, PREFIX_END, 1000, 2500, true).unwrap();
    assert_eq!(page.entries.len(), 3);
    assert!(page.next.is_some());
}

fn a_scan_without_values_still_returns_versions_and_counters(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[set(b"a", 5, b"value"), expiring(b"b", 6, b"value", 7)]);
    commit(&store, &[set(b"n", 5, b"10"), counter(b"n", 1, 6, version(5, 1), 3)]);
    let page = store.scan(Some(0), 0, PREFIX_END, 10, 1000, false).unwrap();
    assert_eq!(page.entries.len(), 3);
    for (_, key, record) in page.entries {
        assert_eq!(record.digest(), read(&store, &key).digest());
        match &key[..] {
            b"a" => assert_eq!(record.view(NOW), Some(ValueView::Bytes(b""))),
            b"b" => assert_eq!(record.view(NOW), None),
            _ => assert_eq!(record.view(NOW), Some(ValueView::Integer(13))),
        }
    }
}

fn a_scan_of_a_slot_returns_only_its_keys(disk: &Disk) {
    let store = disk.open();
    for number in 0..50u64 {
        commit(&store, &[set(format!("{{tag}}{number}").as_bytes(), number + 1, b"v")]);
        commit(&store, &[set(format!("other{number}").as_bytes(), number + 1, b"v")]);
    }
    let slot = u64::from(KeyRef::new(0, b"{tag}").slot());
    let (from, end) = (slot << 18, (slot + 1) << 18);
    let run = SlotRange::overlapping(PrefixRange { from, end }).unwrap();
    assert_eq!(store.count_keys(&SlotSet::from_ranges(&[run]), NOW).unwrap()[0].keys, 50);
    let page = store.scan(Some(0), from, end, 1000, 1 << 20, true).unwrap();
    assert_eq!((page.entries.len(), page.next), (50, None));
}

fn key_counts_exclude_deleted_and_expired_keys(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[set(b"live", 1, b"v"), set(b"deleted", 1, b"v"), delete(b"deleted", 2)]);
    commit(&store, &[expiring(b"expired", 1, b"v", 1_000), expiring(b"unexpired", 1, b"v", 1_001)]);
    commit(&store, &[counter(b"counter", 1, 1, Version::ZERO, 0)]);
    assert_eq!(live_key_count(&store, 0, NOW), 3);
    assert_eq!(scan_all_pages(&store, 10).len(), 5, "a scan also returns deleted and expired keys");
}

fn rows_deleted_by_flushdb_are_hidden_and_then_dropped_by_compaction(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[set(b"old", 5, b"v"), set(b"new", 9, b"v"), counter(b"new", 1, 5, Version::ZERO, 1)]);
    commit(&store, &[in_db(1, set(b"old", 5, b"v"))]);
    // Simulate a `FLUSHDB`, which deletes all rows of database 0 up to this version.
    store.set_flush_versions(&[version(7, 0)]).unwrap();
    let check = |store: &Store| {
        assert_eq!(value(store, b"old"), None);
        assert_eq!(read(store, b"old").base(), version(7, 0));
        assert_eq!(value(store, b"new").as_deref(), Some(&b"v"[..]));
        assert!(!read(store, b"new").has_counters());
        assert_eq!(scan_all_pages(store, 10).len(), 2, "a scan returns only the keys that survive FLUSHDB");
    };
    check(&store);
    drop(store);
    let store = disk.open();
    check(&store);
    store.compact().unwrap();
    check(&store);
    assert_eq!(store.stats().engine.rows_estimated, 2, "compaction dropped the two deleted rows");
    commit(&store, &[set(b"old", 6, b"late")]);
    check(&store);
}

fn compaction_changes_no_record(disk: &Disk) {
    let store = disk.open_with(|options| options.row_cache_bytes = 0).unwrap();
    for hlc in 1..20u64 {
        commit(
            &store,
            &[set(b"a", hlc, b"v"), delete(b"b", hlc), counter(b"c", hlc % 3, hlc, Version::ZERO, 1)],
        );
    }
    let entries_before = scan_all_pages(&store, 10);
    store.compact().unwrap();
    assert_eq!(scan_all_pages(&store, 10), entries_before);
    for (_, key, record) in &entries_before {
        assert_eq!(&read(&store, key), record);
    }
    assert_eq!(store.stats().engine.rows_estimated, 5, "one row per cell");
}

fn the_expiry_index_returns_expired_rows_in_order(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[expiring(b"late", 1, b"v", 3_000), expiring(b"first", 2, b"v", 500)]);
    commit(&store, &[expiring(b"second", 3, b"v", 1_000), set(b"never", 4, b"v")]);
    let due = |limit| {
        let due = store.due_entries(NOW, limit).unwrap();
        due.into_iter().map(|due| (due.expiry.0, due.key, due.version)).collect::<Vec<_>>()
    };
    let [first, second] =
        [(500, b"first".to_vec(), version(2, 1)), (1_000, b"second".to_vec(), version(3, 1))];
    assert_eq!(due(10), [first.clone(), second]);
    assert_eq!(due(1), [first]);
    assert_eq!(store.due_entries(UnixMillis(u64::MAX), 10).unwrap().len(), 3);
    assert!(store.due_entries(UnixMillis(0), 10).unwrap().is_empty());
}

fn metadata_records_are_separate_from_rows(disk: &Disk) {
    let store = disk.open();
    assert_eq!(store.meta_get("topology").unwrap(), None);
    store.meta_put("topology", b"one").unwrap();
    store.meta_put("topology", b"two").unwrap();
    store.meta_put("storage.format", b"a caller's record").unwrap();
    drop(store);
    let store = disk.open();
    assert_eq!(store.meta_get("topology").unwrap().as_deref(), Some(&b"two"[..]));
    assert_eq!(store.meta_get("nothing").unwrap(), None);
    assert!(scan_all_pages(&store, 10).is_empty());
}

fn empty_and_large_values_round_trip(disk: &Disk) {
    let store = disk.open();
    let large_value = vec![0xab; 20 << 20];
    commit(&store, &[set(b"empty", 1, b""), set(b"large", 2, &large_value)]);
    assert_eq!(value(&store, b"empty").as_deref(), Some(&b""[..]));
    assert!(value(&store, b"large").as_deref() == Some(&large_value));
    commit(&store, &[set(b"large", 3, b"small")]);
    assert_eq!(value(&store, b"large").as_deref(), Some(&b"small"[..]));
    commit(&store, &[set(b"large", 4, &large_value)]);
    assert!(value(&store, b"large").as_deref() == Some(&large_value));
}

fn empty_and_binary_keys_round_trip(disk: &Disk) {
    let store = disk.open_with(|options| options.row_cache_bytes = 0).unwrap();
    let long_key = vec![0xff; 70_000];
    for (hlc, key) in [&b""[..], b"\0", b"\xff", b"\xff\xff", b"\r\n", &long_key].into_iter().enumerate() {
        commit(&store, &[set(key, hlc as u64 + 1, b"v")]);
        assert_eq!(value(&store, key).as_deref(), Some(&b"v"[..]));
    }
    assert_eq!(scan_all_pages(&store, 2).len(), 6);
}

fn opening_a_store_twice_fails_on_rocksdb_but_succeeds_on_the_memory_engine(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[set(b"k", 1, b"v")]);
    match (disk, disk.try_open()) {
        (Disk::Memory(_), second_open) => {
            assert_eq!(value(&second_open.unwrap(), b"k").as_deref(), Some(&b"v"[..]));
        }
        #[cfg(feature = "rocksdb")]
        (Disk::Rocks(dir), second_open) => {
            let error = second_open.unwrap_err();
            assert_eq!(error, gyre_storage::StorageError::InUse { dir: dir.path().to_path_buf() });
            assert!(error.to_string().contains("in use by another process"));
        }
    }
}
