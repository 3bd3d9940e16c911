//! After a clean shutdown, the key counts and the key filter are available without a scan. They are never restored
//! if they may be out of date.

use std::fs;

use crate::common::{Disk, commit, expiring, live_key_count, read, set};
use gyre_storage::{GcWatermark, Hlc, KeyRef, Store, UnixMillis};

const KEY_COUNT: u64 = 1_000;
const NOW: UnixMillis = UnixMillis(10);

fn open(disk: &Disk, row_cache_bytes: usize) -> Store {
    disk.open_with(|options| options.row_cache_bytes = row_cache_bytes).unwrap()
}

/// Writes `KEY_COUNT` keys, of which one expires at time 100, and shuts the store down.
fn write_and_shut_down(store: &Store) {
    (1..KEY_COUNT).for_each(|number| commit(store, &[set(&number.to_be_bytes(), 1, b"v")]));
    commit(store, &[expiring(b"expiring", 1, b"v", 100)]);
    while store.recount_step(NOW, usize::MAX).unwrap() {}
    assert_eq!(live_key_count(store, 0, NOW), KEY_COUNT);
    store.shut_down().unwrap();
}

/// Whether background counting and `DBSIZE` read any SST block. Also checks the count.
fn counts_by_scanning(store: &Store, expected_count: u64) -> bool {
    let cached_bytes = store.stats().engine.block_cache_bytes;
    while store.recount_step(NOW, usize::MAX).unwrap() {}
    assert_eq!(live_key_count(store, 0, NOW), expected_count);
    store.stats().engine.block_cache_bytes > cached_bytes
}

#[test]
fn a_clean_restart_needs_no_scan_but_the_next_crash_does() {
    let disk = Disk::rocks();
    write_and_shut_down(&disk.open());
    let store = disk.open();
    assert!(store.is_key_filter_complete() && !counts_by_scanning(&store, KEY_COUNT));
    assert!((1..KEY_COUNT).all(|number| read(&store, &number.to_be_bytes()).is_live(NOW)));
    assert_eq!(live_key_count(&store, 0, UnixMillis(101)), KEY_COUNT - 1);
    commit(&store, &[set(b"new", 2, b"v")]);
    drop(store);
    assert!(counts_by_scanning(&disk.open(), KEY_COUNT + 1));
}

#[test]
fn a_write_after_the_shutdown_invalidates_the_saved_state() {
    let disk = Disk::rocks();
    let store = disk.open();
    write_and_shut_down(&store);
    commit(&store, &[set(b"late", 2, b"v")]);
    drop(store);
    let store = disk.open();
    assert!(read(&store, b"late").is_live(NOW) && counts_by_scanning(&store, KEY_COUNT + 1));
}

#[test]
fn a_corrupt_or_truncated_state_is_ignored() {
    let corruptions: [fn(&mut Vec<u8>); 3] =
        [|bytes| *bytes.last_mut().unwrap() ^= 1, |bytes| bytes.truncate(bytes.len() / 2), Vec::clear];
    for corrupt in corruptions {
        let disk = Disk::rocks();
        write_and_shut_down(&disk.open());
        let Disk::Rocks(dir) = &disk else { unreachable!() };
        let path = dir.path().join("SAVED-STATE");
        let mut bytes = fs::read(&path).unwrap();
        corrupt(&mut bytes);
        fs::write(path, bytes).unwrap();
        assert!(counts_by_scanning(&disk.open(), KEY_COUNT));
    }
}

#[test]
fn a_filter_of_another_size_is_rebuilt_unless_it_is_too_small_for_the_keys() {
    for (row_cache_bytes, has_filter) in [(1 << 20, true), (4 << 10, false)] {
        let disk = Disk::rocks();
        write_and_shut_down(&disk.open());
        let store = open(&disk, row_cache_bytes);
        assert_eq!(counts_by_scanning(&store, KEY_COUNT), has_filter);
        // A recount of one slot must not mark an empty filter as complete.
        commit(&store, &[set(&1_u64.to_be_bytes(), 2, b"v")]);
        counts_by_scanning(&store, KEY_COUNT);
        assert_eq!(store.is_key_filter_complete(), has_filter);
        assert!((1..KEY_COUNT).all(|number| read(&store, &number.to_be_bytes()).is_live(NOW)));
    }
}

#[test]
fn tombstone_gc_repeats_only_the_passes_that_were_incomplete_or_had_an_older_watermark() {
    let (disk, slot) = (Disk::rocks(), KeyRef::new(0, b"tag").slot());
    let raise = |store: &Store, hlc| {
        store
            .raise_gc_watermarks(&[(slot, GcWatermark { hidden: hlc, confirmed: hlc, purgeable: hlc })])
            .unwrap();
    };
    let restart = |store: Store| {
        store.shut_down().unwrap();
        drop(store);
        disk.open()
    };
    let scanned_count = |store: &Store| store.purge(slot, None, usize::MAX).unwrap().keys_scanned;
    let store = disk.open();
    commit(&store, &[set(b"{tag}a", 1, b"v"), set(b"{tag}b", 1, b"v"), set(b"{tag}c", 1, b"v")]);
    raise(&store, Hlc(5));
    assert!(store.purge(slot, None, 1).unwrap().next.is_some());
    let store = restart(store);
    assert_eq!(scanned_count(&store), 3);
    let store = restart(restart(store));
    assert_eq!(scanned_count(&store), 0);
    let store = restart(store);
    assert_eq!(scanned_count(&store), 0);
    let store = restart(store);
    raise(&store, Hlc(6));
    assert_eq!(scanned_count(&store), 3);
}
