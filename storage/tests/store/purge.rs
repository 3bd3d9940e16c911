//! Tests of tombstone GC in the store. A GC watermark is a timestamp, and a key is *dead* at a watermark if
//! the key had been deleted or had expired by that time. A dead key is first hidden, and later *purged*,
//! which means that its rows are removed from disk. Replicas return the same data whether or not they have
//! purged the key yet.
//!
//! Tombstone GC has three phases, and a slot has one watermark for each of them ([`GcWatermark`]). The list
//! gives the name of each watermark, and what happens to a key that is dead at that watermark:
//!
//! 1. `hidden`: a read of a dead key returns a *purge marker*, a record without rows that counts as expired.
//! 2. `confirmed`: a read reports a dead key as absent, so an increment starts a new counter, as on a key
//!    that never existed.
//! 3. `purgeable`: the rows of a dead key may be removed.

use crate::common::{
    self, Disk, commit, contract, counter, delete, expiring, read, scan_all_records, set, version,
};
use gyre_storage::siblings::NO_CONTEXT_ACTOR;
use gyre_storage::tree::{PrefixRange, RangeDigest};
use gyre_storage::{
    Body, Cell, ChangeWindow, ElementId, ElementKind, GcWatermark, Hlc, KeyRef, PREFIX_END, PurgeStep,
    Record, Row, Slot, SlotSet, Store, SweepPass, UnixMillis, ValueView, Version,
};
use proptest::prelude::*;

/// Converts milliseconds, the time unit of these tests, to the raw value of a hybrid logical clock timestamp.
fn ms(ms: u64) -> u64 {
    ms << 16
}

/// Like [`ms`], but returns an [`Hlc`].
const fn hlc_at(ms: u64) -> Hlc {
    Hlc(ms << 16)
}

/// The GC watermarks of the three phases, from timestamps in milliseconds.
fn watermark(hidden_ms: u64, confirmed_ms: u64, purgeable_ms: u64) -> GcWatermark {
    GcWatermark {
        hidden: hlc_at(hidden_ms),
        confirmed: hlc_at(confirmed_ms),
        purgeable: hlc_at(purgeable_ms),
    }
}

contract! {
    gc_phases_first_hide_a_dead_key_and_then_remove_it,
    gc_watermarks_are_durable_monotonic_and_ordered_by_phase,
    live_keys_and_newer_rows_are_not_purged,
    all_rows_of_a_dead_key_are_purged_together,
    a_new_counter_on_a_dead_key_survives_the_purge,
    a_new_counter_on_a_dead_key_appears_in_scans_and_in_the_key_count,
    a_counter_created_after_flushdb_survives_the_purge_of_older_rows,
    superseded_counter_cells_of_live_keys_are_purged,
    a_key_is_dead_once_all_its_siblings_are_deleted_or_expired,
    only_superseded_sibling_cells_are_purged,
    a_new_sibling_of_a_dead_key_is_visible_in_every_gc_phase,
    rows_that_a_write_makes_visible_again_are_compared_by_incremental_repair,
    merkle_digests_are_the_same_before_and_after_a_purge,
    a_key_with_a_hint_is_not_purged,
    a_large_collection_is_purged_in_small_batches,
    a_slot_is_purged_in_steps_of_limited_size,
    purging_continues_across_slots_until_the_key_limit_is_reached,
    a_crash_undoes_the_purge_of_a_key_either_completely_or_not_at_all,
}

fn slot(key: &[u8]) -> Slot {
    KeyRef::new(0, key).slot()
}

/// Raises the GC watermarks of the slots that contain `keys`.
fn raise_watermarks(store: &Store, keys: &[&[u8]], target: GcWatermark) {
    let slot_watermarks: Vec<_> = keys.iter().map(|key| (slot(key), target)).collect();
    store.raise_gc_watermarks(&slot_watermarks).unwrap();
}

/// Purges the dead keys of the slot that contains `key`.
fn purge(store: &Store, key: &[u8]) -> PurgeStep {
    store.purge(slot(key), None, 1_000).unwrap()
}

/// The number of keys that have rows on disk, including dead keys that have not been purged yet.
fn keys_on_disk(store: &Store) -> usize {
    scan_all_records(store).len()
}

/// The Merkle digest of all keys in the store.
fn digest(store: &Store) -> RangeDigest {
    store.range_digests(&[PrefixRange::ALL]).unwrap()[0]
}

fn gc_phases_first_hide_a_dead_key_and_then_remove_it(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[set(b"k", ms(5), b"v"), delete(b"k", ms(6)), set(b"other", ms(1), b"w")]);
    assert_eq!(read(&store, b"k").base(), version(ms(6), 1));
    assert_eq!(purge(&store, b"k"), PurgeStep::default(), "without a GC watermark, no key is scanned");
    raise_watermarks(&store, &[b"k"], watermark(6, 0, 0));
    let purge_marker = read(&store, b"k");
    assert!(purge_marker.is_purge_marker() && purge_marker.rows(KeyRef::new(0, b"k")).next().is_none());
    assert_eq!(purge_marker.digest(), Record::ABSENT.digest());
    assert!(purge_marker.register().unwrap().is_expired(UnixMillis(0)), "a purge marker counts as expired");
    raise_watermarks(&store, &[b"k"], watermark(6, 6, 0));
    assert!(read(&store, b"k").is_absent(), "an increment treats the key as new");
    assert_eq!(purge(&store, b"k").rows_purged, 0);
    raise_watermarks(&store, &[b"k"], watermark(6, 6, 6));
    assert_eq!(keys_on_disk(&store), 2);
    let step = purge(&store, b"k");
    assert_eq!((step.keys_purged, step.rows_purged, step.keys_skipped, step.next), (1, 2, 0, None));
    assert_eq!(keys_on_disk(&store), 1);
    // A delayed repair delivers the tombstone again. The tombstone is hidden, and the next purge removes it.
    commit(&store, &[delete(b"k", ms(6))]);
    assert!(read(&store, b"k").is_absent());
    assert_eq!(purge(&store, b"k").keys_purged, 1);
    commit(&store, &[set(b"k", ms(9), b"again")]);
    assert_eq!(read(&store, b"k").view(UnixMillis(0)), Some(ValueView::Bytes(b"again")));
}

fn gc_watermarks_are_durable_monotonic_and_ordered_by_phase(disk: &Disk) {
    let store = disk.open();
    let current_watermark = |store: &Store| store.gc_watermark(slot(b"k"));
    // The watermark of a phase is capped at the watermark of the previous phase.
    raise_watermarks(&store, &[b"k"], watermark(5, 9, 7));
    assert_eq!(current_watermark(&store), watermark(5, 5, 5));
    // A watermark never decreases.
    raise_watermarks(&store, &[b"k"], watermark(8, 3, 1));
    assert_eq!(current_watermark(&store), watermark(8, 5, 5));
    assert_eq!(store.gc_watermark(slot(b"other")), GcWatermark::default());
    // A slot number that is out of range is ignored.
    store.raise_gc_watermarks(&[(gyre_storage::SLOTS, watermark(1, 1, 1))]).unwrap();
    drop(store);
    let store = disk.open();
    assert_eq!(current_watermark(&store), watermark(8, 5, 5));
    store
        .raise_gc_watermarks(&[(0, watermark(1, 1, 1)), (gyre_storage::SLOTS - 1, watermark(2, 2, 2))])
        .unwrap();
    drop(store);
    let store = disk.open();
    assert_eq!(store.gc_watermark(gyre_storage::SLOTS - 1), watermark(2, 2, 2));
    assert_eq!(store.gc_watermark(0), watermark(1, 1, 1));
}

fn live_keys_and_newer_rows_are_not_purged(disk: &Disk) {
    let store = disk.open();
    let keys: [&[u8]; 6] = [b"live", b"later", b"expires", b"counter", b"on-tombstone", b"expired"];
    commit(
        &store,
        &[set(b"live", ms(1), b"v"), delete(b"later", ms(21)), expiring(b"expires", ms(1), b"v", 21)],
    );
    commit(&store, &[counter(b"counter", 1, ms(1), Version::ZERO, 3)]);
    commit(
        &store,
        &[delete(b"on-tombstone", ms(1)), counter(b"on-tombstone", 1, ms(2), version(ms(1), 1), 4)],
    );
    commit(&store, &[expiring(b"expired", ms(1), b"v", 20)]);
    let before = keys.map(|key| read(&store, key));
    raise_watermarks(&store, &keys, watermark(20, 20, 20));
    // Only the sixth key, `expired`, is dead at the GC watermark.
    for (key, before) in keys.iter().zip(&before).take(5) {
        assert_eq!(&read(&store, key), before, "{}", String::from_utf8_lossy(key));
        assert_eq!(purge(&store, key).rows_purged, 0);
    }
    assert!(read(&store, b"expired").is_purge_marker());
    assert_eq!(purge(&store, b"expired").keys_purged, 1, "purging does not need the expiry sweeper");
    assert!(
        store.due_entries(UnixMillis(20), 9).unwrap().is_empty(),
        "the expiry index entry is removed too"
    );
    assert_eq!(store.due_entries(UnixMillis(21), 9).unwrap().len(), 1);
}

fn all_rows_of_a_dead_key_are_purged_together(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[set(b"k", ms(1), b"1"), set(b"k", ms(2), b"2"), expiring(b"k", ms(3), b"3", 50)]);
    commit(
        &store,
        &[counter(b"k", 7, ms(4), version(ms(2), 1), 9), counter(b"k", 8, ms(5), version(ms(3), 1), 9)],
    );
    commit(&store, &[delete(b"k", ms(6))]);
    raise_watermarks(&store, &[b"k"], watermark(9, 9, 9));
    let step = purge(&store, b"k");
    assert_eq!(
        (step.keys_purged, step.rows_purged),
        (1, 6),
        "3 values, 2 counter cells and the tombstone are removed"
    );
    assert_eq!(keys_on_disk(&store), 0);
    store.compact().unwrap();
    drop(store);
    assert_eq!(keys_on_disk(&disk.open()), 0);
}

fn a_new_counter_on_a_dead_key_survives_the_purge(disk: &Disk) {
    let [purged_store, unpurged_store] = [disk.open(), Disk::memory().open()];
    for store in [&purged_store, &unpurged_store] {
        commit(
            store,
            &[set(b"n", ms(1), b"100"), counter(b"n", 1, ms(2), Version::ZERO, 50), delete(b"n", ms(3))],
        );
        raise_watermarks(store, &[b"n"], watermark(5, 5, 5));
    }
    purge(&purged_store, b"n");
    for store in [&purged_store, &unpurged_store] {
        commit(store, &[counter(b"n", 2, ms(8), Version::ZERO, 7)]);
        assert_eq!(read(store, b"n").view(UnixMillis(0)), Some(ValueView::Integer(7)));
    }
    assert_eq!(read(&purged_store, b"n"), read(&unpurged_store, b"n"));
    assert_eq!(digest(&purged_store), digest(&unpurged_store));
    // A replica that has not received the counter yet returns either a purge marker or an absent record.
    // Merging either of them with the up-to-date record keeps the counter.
    let purge_marker = Record::from_row(&delete(b"n", ms(3))).apply_gc_watermark(hlc_at(5));
    for lagging_record in [purge_marker, Record::ABSENT] {
        let merged = [
            lagging_record.merge(&read(&purged_store, b"n")),
            read(&purged_store, b"n").merge(&lagging_record),
        ];
        assert_eq!(merged, [read(&purged_store, b"n"), read(&purged_store, b"n")]);
    }
    assert_eq!(purge(&unpurged_store, b"n").rows_purged, 3, "only the three old rows are removed");
    assert_eq!(read(&unpurged_store, b"n").view(UnixMillis(0)), Some(ValueView::Integer(7)));
}

fn a_new_counter_on_a_dead_key_appears_in_scans_and_in_the_key_count(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[delete(b"n", ms(3))]);
    raise_watermarks(&store, &[b"n"], watermark(5, 5, 0));
    commit(&store, &[counter(b"n", 2, ms(8), Version::ZERO, 7)]);
    // The first iteration checks the key before the purge, and the second checks it afterward.
    for _ in 0..2 {
        let found_keys = store.live_keys(0, 0, PREFIX_END, 9, 1_000, UnixMillis(0)).unwrap().keys;
        assert_eq!((found_keys.len(), found_keys[0].digest), (1, read(&store, b"n").digest()));
        assert_eq!(store.count_keys(&SlotSet::all(), UnixMillis(0)).unwrap()[0].keys, 1);
        raise_watermarks(&store, &[b"n"], watermark(5, 5, 5));
        purge(&store, b"n");
    }
}

fn a_counter_created_after_flushdb_survives_the_purge_of_older_rows(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[delete(b"deleted", ms(1)), expiring(b"expired", ms(1), b"v", 2)]);
    store.set_flush_versions(&[version(ms(3), 1)]).unwrap();
    for key in [b"deleted", b"expired"] {
        commit(&store, &[counter(key, 1, ms(4), version(ms(3), 1), 7)]);
        raise_watermarks(&store, &[key], watermark(9, 9, 9));
        purge(&store, key);
        assert_eq!(read(&store, key).view(UnixMillis(9)), Some(ValueView::Integer(7)));
    }
}

fn superseded_counter_cells_of_live_keys_are_purged(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[counter(b"n", 1, ms(1), Version::ZERO, 5), counter(b"n", 2, ms(2), Version::ZERO, 6)]);
    commit(&store, &[set(b"n", ms(3), b"10"), counter(b"n", 2, ms(4), version(ms(3), 1), 1)]);
    raise_watermarks(&store, &[b"n"], watermark(5, 5, 5));
    let step = purge(&store, b"n");
    assert_eq!((step.keys_purged, step.rows_purged), (0, 2));
    let record = read(&store, b"n");
    assert_eq!((record.counters().count(), record.view(UnixMillis(0))), (1, Some(ValueView::Integer(11))));
}

/// The row of `actor`'s sibling cell of the key `k`. `causal_context` consists of (actor, event) pairs, where
/// an *event* is the timestamp that identifies one write of an actor. `values` has the event and the expiry
/// time of each sibling in the cell.
fn siblings(
    actor: u64,
    hlc: u64,
    base: Version,
    causal_context: &[(u64, u64)],
    values: &[(u64, Option<u64>)],
) -> Row<'static> {
    let values: Vec<_> = values.iter().map(|&(event, expiry)| (event, expiry, &b"v"[..])).collect();
    common::siblings(b"k", actor, hlc, base, causal_context, &values)
}

fn a_key_is_dead_once_all_its_siblings_are_deleted_or_expired(disk: &Disk) {
    let store = disk.open();
    let base = version(ms(1), 1);
    commit(&store, &[set(b"k", ms(1), b"v"), siblings(1, ms(2), base, &[], &[(ms(2), Some(4))])]);
    raise_watermarks(&store, &[b"k"], watermark(9, 9, 9));
    assert_eq!(purge(&store, b"k").keys_purged, 0, "no sibling has replaced the value written by `set`");
    assert_eq!(read(&store, b"k").view(UnixMillis(99)), Some(ValueView::Bytes(b"v")));
    // `NO_CONTEXT_ACTOR` is the actor of writes that have no causal context, such as the `set` above. The causal context
    // of the next sibling includes that write, so the sibling replaces the written value. The sibling then
    // expires.
    commit(&store, &[siblings(1, ms(5), base, &[(NO_CONTEXT_ACTOR, ms(1))], &[(ms(5), Some(7))])]);
    assert!(read(&store, b"k").is_purge_marker(), "a new write must supersede the replaced value");
    let step = purge(&store, b"k");
    assert_eq!((step.keys_purged, step.rows_purged, keys_on_disk(&store)), (1, 3, 0));
    assert_eq!(digest(&store).keys, 0);
}

fn only_superseded_sibling_cells_are_purged(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[siblings(1, ms(2), Version::ZERO, &[], &[(ms(2), None)])]);
    commit(&store, &[siblings(2, ms(3), Version::ZERO, &[], &[(ms(3), None)])]);
    let causal_context = [(1, ms(2)), (2, ms(3))];
    commit(&store, &[siblings(3, ms(4), Version::ZERO, &causal_context, &[(ms(4), None)])]);
    let before = (read(&store, b"k"), digest(&store));
    raise_watermarks(&store, &[b"k"], watermark(2, 2, 2));
    assert_eq!(purge(&store, b"k").rows_purged, 1, "only rows up to the GC watermark are purged");
    raise_watermarks(&store, &[b"k"], watermark(9, 9, 9));
    let step = purge(&store, b"k");
    assert_eq!((step.keys_purged, step.rows_purged), (0, 1));
    assert_eq!((read(&store, b"k"), digest(&store)), before);
    assert_eq!(read(&store, b"k").sibling_cells().count(), 1);
}

fn a_new_sibling_of_a_dead_key_is_visible_in_every_gc_phase(disk: &Disk) {
    let [hiding_store, lagging_store, empty_store] =
        [disk.open(), Disk::memory().open(), Disk::memory().open()];
    for store in [&hiding_store, &lagging_store] {
        commit(store, &[set(b"k", ms(1), b"v"), delete(b"k", ms(2))]);
    }
    raise_watermarks(&hiding_store, &[b"k"], watermark(5, 0, 0));
    // `hiding_store` already hides the tombstone, while `lagging_store` still returns it. A sibling that
    // `hiding_store` writes must have a *base* (the version of the `SET` or `DEL` that the sibling builds on)
    // that is newer than the tombstone. With the base `Version::ZERO`, `lagging_store` would treat the
    // sibling as deleted by the tombstone.
    let purge_marker = read(&hiding_store, b"k");
    let base = purge_marker.sibling_state().base;
    assert!(purge_marker.is_purge_marker() && base > read(&lagging_store, b"k").base());
    let row = siblings(1, ms(9), base, &[], &[(ms(9), None)]);
    for store in [&hiding_store, &lagging_store, &empty_store] {
        commit(store, &[row]);
        assert_eq!(read(store, b"k").view(UnixMillis(0)), Some(ValueView::Bytes(b"v")));
    }
    // Once all replicas hide the tombstone, a new sibling can have the base `Version::ZERO`.
    let store = Disk::memory().open();
    commit(&store, &[set(b"k", ms(1), b"v"), delete(b"k", ms(2))]);
    raise_watermarks(&store, &[b"k"], watermark(5, 5, 0));
    assert!(read(&store, b"k").is_absent());
    commit(&store, &[siblings(1, ms(9), Version::ZERO, &[], &[(ms(9), None)])]);
    let record_before_purge = read(&store, b"k");
    assert_eq!(record_before_purge.view(UnixMillis(0)), Some(ValueView::Bytes(b"v")));
    raise_watermarks(&store, &[b"k"], watermark(5, 5, 5));
    assert_eq!(purge(&store, b"k").rows_purged, 2);
    assert_eq!(read(&store, b"k"), record_before_purge);
}

fn rows_that_a_write_makes_visible_again_are_compared_by_incremental_repair(disk: &Disk) {
    let stores = [disk.open(), Disk::memory().open()];
    // Only the first replica still has the expired sibling.
    commit(&stores[0], &[siblings(1, ms(2), Version::ZERO, &[], &[(ms(2), Some(4))])]);
    let [first_changes, second_changes] = stores.each_ref().map(|store| {
        raise_watermarks(store, &[b"k"], watermark(5, 5, 5));
        store.begin_comparison(&SlotSet::all(), hlc_at(6)).unwrap();
        commit(store, &[counter(b"k", 2, ms(8), Version::ZERO, 7)]);
        purge(store, b"k");
        store.begin_comparison(&SlotSet::all(), hlc_at(9)).unwrap();
        let window = ChangeWindow { since: hlc_at(6), until: hlc_at(9) };
        store.change_digests(window, &[PrefixRange::ALL]).unwrap().unwrap()
    });
    assert_ne!(digest(&stores[0]), digest(&stores[1]));
    assert_ne!(first_changes, second_changes);
}

fn merkle_digests_are_the_same_before_and_after_a_purge(disk: &Disk) {
    let [purged_store, unpurged_store] = [disk.open(), Disk::memory().open()];
    let rows =
        [delete(b"a", ms(1)), set(b"b", ms(2), b"v"), expiring(b"c", ms(1), b"v", 3), delete(b"d", ms(9))];
    for store in [&purged_store, &unpurged_store] {
        commit(store, &rows);
    }
    let before = digest(&purged_store);
    assert_eq!(before.keys, 4);
    for store in [&purged_store, &unpurged_store] {
        raise_watermarks(store, &[b"a", b"b", b"c", b"d"], watermark(5, 5, 5));
    }
    for key in [b"a", b"c"] {
        assert_eq!(purge(&purged_store, key).keys_purged, 1);
    }
    assert_eq!((digest(&purged_store), digest(&purged_store).keys), (digest(&unpurged_store), 2));
    assert_eq!(
        purged_store.key_states(PrefixRange::ALL, 9).unwrap(),
        unpurged_store.key_states(PrefixRange::ALL, 9).unwrap()
    );
}

fn a_key_with_a_hint_is_not_purged(disk: &Disk) {
    let store = disk.open();
    let mut batch = store.batch();
    batch.push(&delete(b"k", ms(1)));
    store.add_hint(&mut batch, 9, KeyRef::new(0, b"k"), version(ms(1), 1));
    store.commit(&mut batch).unwrap();
    raise_watermarks(&store, &[b"k"], watermark(5, 5, 5));
    // The purge skips keys that have hints or are being written.
    assert_eq!((purge(&store, b"k").keys_skipped, keys_on_disk(&store)), (1, 1));
    store.remove_delivered_hints(9, &store.hints_page(9, None, 9).unwrap()).unwrap();
    assert_eq!((purge(&store, b"k").keys_purged, keys_on_disk(&store)), (1, 0));
}

fn a_slot_is_purged_in_steps_of_limited_size(disk: &Disk) {
    let store = disk.open();
    for number in 0..100 {
        commit(&store, &[delete(format!("{{tag}}{number}").as_bytes(), ms(1))]);
    }
    raise_watermarks(&store, &[b"{tag}"], watermark(5, 5, 5));
    let (mut from, mut purged_keys, mut steps) = (None, 0, 0);
    loop {
        let step = store.purge(slot(b"tag"), from, 30).unwrap();
        assert!(step.keys_scanned <= 31);
        purged_keys += step.keys_purged;
        steps += 1;
        from = step.next;
        if from.is_none() {
            break;
        }
    }
    assert_eq!((purged_keys, steps, keys_on_disk(&store)), (100, 4, 0));
}

fn purging_continues_across_slots_until_the_key_limit_is_reached(disk: &Disk) {
    let store = disk.open();
    for number in 0..40 {
        for tag in ["a", "b", "c"] {
            commit(&store, &[delete(format!("{{{tag}}}{number}").as_bytes(), ms(1))]);
        }
    }
    raise_watermarks(&store, &[b"a", b"b", b"c"], watermark(5, 5, 5));
    let slots = [b"a", b"b", b"c"].map(|tag| (slot(tag), None));
    let steps = store.purge_slots(&slots, 60).unwrap();
    assert_eq!(steps.len(), 2, "the key limit is reached before the third slot");
    assert_eq!((steps[0].keys_purged, steps[0].next), (40, None));
    assert!(steps[1].keys_purged >= 20 && steps[1].next.is_some(), "{steps:?}");
    let remaining_steps = store.purge_slots(&[(slot(b"b"), steps[1].next), (slot(b"c"), None)], 100).unwrap();
    assert_eq!((remaining_steps.len(), keys_on_disk(&store)), (2, 0));
}

fn a_crash_undoes_the_purge_of_a_key_either_completely_or_not_at_all(disk: &Disk) {
    #[allow(irrefutable_let_patterns, reason = "without the rocksdb feature, Disk has one variant")]
    let Disk::Memory(memory) = disk else { return };
    let store = disk.open();
    for key in [b"a", b"b"] {
        commit(&store, &[set(key, ms(1), b"v"), delete(key, ms(2))]);
    }
    raise_watermarks(&store, &[b"a", b"b"], watermark(5, 5, 5));
    purge(&store, b"a");
    purge(&store, b"b");
    drop(store);
    // Simulate a power failure that loses all unsynced batches except the first, which is the purge of `a`.
    memory.crash(1);
    let store = disk.open();
    assert_eq!(store.gc_watermark(slot(b"a")), watermark(5, 5, 5), "GC watermarks survive a crash");
    assert_eq!(keys_on_disk(&store), 1);
    // If the crash had restored the value of a key without its tombstone, the deleted value would be visible
    // again.
    store.compact().unwrap();
    assert!([b"a", b"b"].iter().all(|key| read(&store, *key).is_absent()));
}

/// A random row of one of three keys, which are all in one slot. The row's content is determined by its
/// version, so two rows of a key that have the same version are identical, except that the expiry sweeper may
/// have turned one of them into a tombstone.
fn any_row() -> impl Strategy<Value = Row<'static>> {
    const KEYS: [&[u8]; 3] = [b"{t}a", b"{t}b", b"{t}c"];
    (0..KEYS.len(), 0..4u64, 1..12u64, any::<bool>()).prop_map(|(key_index, kind, time, is_swept)| {
        let version = version(ms(time), 4 + kind);
        let template = Row { key: KeyRef::new(0, KEYS[key_index]), version, ..set(b"", 0, b"") };
        // Kind 0 is a tombstone, and kind 1 is a string value. Kinds 2 and 3 are counter cells, with the kind
        // as the actor ID.
        match kind {
            0 => Row { body: Body::Tombstone, ..template },
            1 if time.is_multiple_of(2) => {
                let body = if is_swept { Body::Tombstone } else { Body::Value(b"5") };
                Row { body, expiry: Some(UnixMillis(time + 2)), ..template }
            }
            1 => Row { body: Body::Value(b"7"), ..template },
            actor => {
                // In a real cluster, a newer row of an actor never has an older base. These rows follow that
                // rule: actor 2 always uses the base `Version::ZERO`, as if the key had no *register* (string
                // value or tombstone), and the base of actor 3 grows with `time`. The test discards a counter
                // row if no register row has the version of its base.
                let base = if actor == 2 { Version::ZERO } else { common::version(ms(time / 2), 4) };
                Row {
                    cell: Cell::Counter { actor },
                    body: Body::Counter { base, sum: time as i64 },
                    ..template
                }
            }
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// Replicas that have the same rows up to the GC watermark keep returning the same data and digests. This
    /// holds no matter when each replica purges, and also after they have all received the same newer rows.
    #[test]
    fn replicas_agree_regardless_of_when_each_of_them_purges(
        rows in prop::collection::vec(any_row(), 1..25),
        watermark_ms in 1..12u64,
        receives_new_rows_before_purge in any::<bool>(),
    ) {
        let keys: [&[u8]; 3] = [b"{t}a", b"{t}b", b"{t}c"];
        // A counter can only be based on a register that was actually written.
        let is_written_base = |base: Version, key: &[u8]| {
            base == Version::ZERO
                || rows.iter().any(|row| {
                    row.cell == Cell::Register && row.version == base && row.key.key == key
                })
        };
        let rows: Vec<_> = rows.iter().copied().filter(|row| match row.body {
            Body::Counter { base, .. } => is_written_base(base, row.key.key),
            _ => true,
        }).collect();
        let stores: Vec<Store> = (0..3).map(|_| Disk::memory().open()).collect();
        let (old_rows, new_rows): (Vec<_>, Vec<_>) =
            rows.into_iter().partition(|row| row.version.hlc <= hlc_at(watermark_ms));
        // A real cluster never bases a new increment on a register that is dead at the GC watermark, so
        // discard the counter rows that have such a base.
        let dead_bases: Vec<Version> = keys.iter().filter_map(|key| {
            let key_rows = old_rows.iter().filter(|row| row.key.key == *key);
            let record = key_rows.fold(Record::ABSENT, |merged, row| merged.merge(&Record::from_row(row)));
            record.is_dead_at(hlc_at(watermark_ms)).then(|| record.base())
        }).collect();
        let new_rows: Vec<_> = new_rows.into_iter().filter(|row| match row.body {
            Body::Counter { base, .. } => !dead_bases.contains(&base),
            _ => true,
        }).collect();
        // Store 0 never purges, because its `purgeable` watermark stays at zero. Store 1 purges both before
        // and after it receives the new rows. Store 2 purges once, either before or after it receives them.
        for (index, store) in stores.iter().enumerate() {
            commit(store, &old_rows);
            if index == 2 && receives_new_rows_before_purge {
                commit(store, &new_rows);
            }
            raise_watermarks(
                store,
                &keys,
                watermark(watermark_ms, watermark_ms, if index > 0 { watermark_ms } else { 0 }),
            );
            store.purge(slot(b"t"), None, 100).unwrap();
            commit(store, &new_rows);
            if index == 1 {
                store.purge(slot(b"t"), None, 1).unwrap();
                store.sweep(SweepPass::default(), UnixMillis(20), 100).unwrap();
            }
        }
        for key in keys {
            let records: Vec<Record> = stores.iter().map(|store| read(store, key)).collect();
            for record in &records {
                prop_assert_eq!(record.digest(), records[0].digest(), "{:?}", &records);
                prop_assert_eq!(record.view(UnixMillis(99)), records[0].view(UnixMillis(99)));
            }
        }
        prop_assert_eq!(digest(&stores[0]), digest(&stores[1]));
        prop_assert_eq!(digest(&stores[0]), digest(&stores[2]));
    }
}

#[test]
fn a_write_to_a_hidden_key_is_based_on_a_version_above_the_watermark_and_the_flush_version() {
    let purge_marker = Record::from_row(&delete(b"k", ms(3))).apply_gc_watermark(hlc_at(5));
    assert!(purge_marker.expiry_tombstone(UnixMillis(9)).unwrap().hlc > hlc_at(5));
    for flush_version in [version(ms(1), 1), version(ms(8), 1)] {
        let base = purge_marker.apply_flush_version(flush_version).sibling_state().base;
        assert!(base >= flush_version && base.hlc > hlc_at(5), "{base:?}");
    }
}

fn a_large_collection_is_purged_in_small_batches(disk: &Disk) {
    const LEN: usize = 40_000;
    let store = disk.open();
    let element = |number: usize, at_ms, body| {
        let id = ElementId { kind: ElementKind::Set, raw: number as u128 };
        Row { cell: Cell::Element { id }, body, ..delete(b"k", ms(at_ms)) }
    };
    commit(&store, &Vec::from_iter((0..LEN).map(|number| element(number, 1, Body::Value(&[0])))));
    // Of each four elements, one is deleted after the watermark, two before it, and one stays.
    let deleted = (0..LEN).filter(|number| number % 4 != 3);
    let deletion = |number| element(number, if number % 4 == 0 { 9 } else { 2 }, Body::Tombstone);
    commit(&store, &Vec::from_iter(deleted.map(deletion)));
    raise_watermarks(&store, &[b"k"], watermark(5, 5, 5));
    let (write_count, step) = (store.write_count(), purge(&store, b"k"));
    assert!(step.rows_purged >= LEN / 2 && step.keys_skipped == 0, "{step:?}");
    assert!(store.write_count() - write_count > (step.rows_purged / 10_000) as u64);
    let record = store.load(KeyRef::new(0, b"k")).unwrap().into_resident().unwrap();
    let mut rows =
        Vec::from_iter(record.elements().unwrap().rows().map(|(id, _, content)| (id.raw, content.is_some())));
    rows.sort_unstable();
    assert!(
        rows.into_iter()
            .eq((0..LEN as u128).filter(|raw| matches!(raw % 4, 0 | 3)).map(|raw| (raw, raw % 4 == 3)))
    );
}
