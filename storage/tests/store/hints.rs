//! Tests of hint storage, of repair marks, and of deleting the rows that a node holds as a fallback.
//!
//! The store keeps a set of hints for each *target*, the node that missed the writes. A hint is committed
//! together with its row, and is deleted after delivery only if no further missed write has updated it in the
//! meantime. If a hint cannot be kept, its slot gets a *repair mark*, which requests anti-entropy for the
//! slot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::common::{Disk, commit, contract, counter, delete, expiring, set, version};
use gyre_storage::{
    Hint, HintExpiryPass, HintStats, Hlc, KeyRef, MemoryDisk, Record, Row, Store, StoreOptions, UnixMillis,
    Version,
};
use proptest::prelude::*;

contract!(
    each_key_has_one_hint_with_the_timestamp_of_the_last_missed_write,
    hint_pages_list_the_hints_of_one_target_in_ring_order,
    a_hint_is_removed_only_if_unchanged_since_it_was_listed,
    a_batch_with_only_a_hint_is_committed,
    hints_and_their_statistics_survive_reopening,
    a_hint_that_exceeds_the_size_limit_becomes_a_repair_mark_and_its_row_is_stored,
    a_closed_target_gets_repair_marks_instead_of_hints,
    a_repair_mark_is_cleared_only_if_unchanged_since_it_was_listed,
    old_hints_expire_in_bounded_steps_and_leave_repair_marks,
    deleting_fallback_rows_removes_the_delivered_and_older_rows_but_no_newer_ones,
    fallback_rows_are_not_deleted_while_the_key_has_a_hint,
    deleted_fallback_rows_disappear_from_reads_and_scans_and_from_the_expiry_index,
    hints_with_edge_case_keys_and_targets_round_trip,
);

fn write_with_hints(store: &Store, row: &Row<'_>, targets: &[u64]) {
    let mut batch = store.batch();
    batch.push(row);
    for &target in targets {
        store.add_hint(&mut batch, target, row.key, row.version);
    }
    store.commit(&mut batch).unwrap();
}

fn all_hints(store: &Store, target: u64) -> Vec<Hint> {
    store.hints_page(target, None, usize::MAX).unwrap()
}

fn names(hints: &[Hint]) -> BTreeSet<String> {
    hints.iter().map(|hint| String::from_utf8(hint.key.clone()).unwrap()).collect()
}

/// The number of hints for `target`, their size in bytes, and the oldest of their timestamps.
fn stats(store: &Store, target: u64) -> (u64, u64, Hlc) {
    let stat = store.hint_stats().into_iter().find(|stat: &HintStats| stat.target == target);
    stat.map_or((0, 0, Hlc::ZERO), |stat| (stat.keys, stat.bytes, stat.oldest_missed_hlc))
}

fn key(name: &[u8]) -> KeyRef<'_> {
    KeyRef::new(0, name)
}

fn each_key_has_one_hint_with_the_timestamp_of_the_last_missed_write(disk: &Disk) {
    let store = disk.open();
    for hlc in 5..1_000 {
        write_with_hints(&store, &set(b"a", hlc, b"v"), &[7]);
    }
    write_with_hints(&store, &set(b"b", 3, b"v"), &[7, 8]);
    let hints = all_hints(&store, 7);
    assert_eq!(names(&hints), ["a", "b"].map(String::from).into());
    assert!(hints.iter().any(|hint| hint.key == b"a" && hint.missed_hlc == Hlc(999)));
    assert_eq!(names(&all_hints(&store, 8)), ["b".to_owned()].into());
    let (keys, bytes, oldest) = stats(&store, 7);
    assert_eq!((keys, oldest), (2, Hlc(3)));
    assert_eq!(store.hint_counts().stored, 997);
    assert_eq!(store.hint_counts().bytes, bytes + stats(&store, 8).1);
}

fn hint_pages_list_the_hints_of_one_target_in_ring_order(disk: &Disk) {
    let store = disk.open();
    for n in 0..50u64 {
        write_with_hints(&store, &set(format!("key-{n}").as_bytes(), n + 1, b"v"), &[n % 2, 2]);
    }
    for (target, expected) in [(0, 25), (1, 25), (2, 50), (3, 0)] {
        let (mut listed_hints, mut after) = (Vec::new(), None);
        loop {
            let page = store.hints_page(target, after.as_ref(), 7).unwrap();
            assert!(page.len() <= 7);
            let Some(last) = page.last() else { break };
            after = Some(last.clone());
            listed_hints.extend(page);
        }
        assert_eq!((listed_hints.len(), names(&listed_hints).len()), (expected, expected));
        assert!(listed_hints.is_sorted_by_key(|hint| hint.key().prefix()));
    }
}

fn a_hint_is_removed_only_if_unchanged_since_it_was_listed(disk: &Disk) {
    let store = disk.open();
    write_with_hints(&store, &set(b"a", 1, b"v"), &[7, 8]);
    write_with_hints(&store, &set(b"b", 2, b"v"), &[7]);
    let listed_hints = all_hints(&store, 7);
    write_with_hints(&store, &set(b"a", 3, b"v"), &[7]);
    assert_eq!(store.remove_delivered_hints(7, &listed_hints).unwrap(), 1);
    assert_eq!(all_hints(&store, 7)[0].missed_hlc, Hlc(3));
    assert_eq!(store.remove_delivered_hints(7, &listed_hints).unwrap(), 0);
    // Three more rows are written: another node's row with the same timestamp, an older row that arrives
    // late, and that older row once more. Each write updates the hint, so `remove_delivered_hints` must not
    // remove the hint if it is given a list from before that write.
    for later_row in
        [Row { version: version(3, 2), ..set(b"a", 3, b"w") }, set(b"a", 1, b"v"), set(b"a", 1, b"v")]
    {
        let listed_hints = all_hints(&store, 7);
        write_with_hints(&store, &later_row, &[7]);
        assert_eq!(store.remove_delivered_hints(7, &listed_hints).unwrap(), 0);
    }
    assert_eq!(store.remove_delivered_hints(7, &all_hints(&store, 7)).unwrap(), 1);
    assert_eq!((stats(&store, 7).0, stats(&store, 8).0, store.hint_counts().replayed), (0, 1, 2));
}

fn a_batch_with_only_a_hint_is_committed(disk: &Disk) {
    let store = disk.open();
    let mut batch = store.batch();
    assert!(store.add_hint(&mut batch, 7, key(b"a"), version(1, 1)));
    assert_eq!((batch.is_empty(), batch.len()), (false, 0), "the batch has no row, but is not empty");
    store.commit(&mut batch).unwrap();
    assert!(batch.is_empty());
    assert_eq!(all_hints(&store, 7).len(), 1);
}

fn hints_and_their_statistics_survive_reopening(disk: &Disk) {
    let store = disk.open();
    for n in 0..20u64 {
        write_with_hints(&store, &set(format!("key-{n}").as_bytes(), n + 5, b"v"), &[7]);
    }
    let (hints, stats_before) = (all_hints(&store, 7), stats(&store, 7));
    drop(store);
    let store = disk.open();
    assert_eq!((all_hints(&store, 7), stats(&store, 7)), (hints.clone(), stats_before));
    assert_eq!(store.hint_counts().bytes, stats_before.1);
    store.remove_delivered_hints(7, &hints).unwrap();
    drop(store);
    assert!(all_hints(&disk.open(), 7).is_empty());
}

fn a_hint_that_exceeds_the_size_limit_becomes_a_repair_mark_and_its_row_is_stored(disk: &Disk) {
    let store = disk.open_with(|options| options.hint_bytes_max = 1).unwrap();
    write_with_hints(&store, &set(b"a", 1, b"v"), &[7]);
    write_with_hints(&store, &set(b"b", 2, b"v"), &[7, 8]);
    write_with_hints(&store, &set(b"a", 3, b"v"), &[7]);
    assert_eq!(all_hints(&store, 7).len(), 1, "an existing hint can still be updated");
    assert_eq!(all_hints(&store, 7)[0].missed_hlc, Hlc(3));
    assert!(!store.read(key(b"b")).unwrap().is_absent());
    assert_eq!(store.repair_marks().unwrap(), [(key(b"b").slot(), Hlc(2))]);
    assert_eq!((store.hint_counts().dropped, store.hint_counts().stored), (2, 2));
    store.remove_delivered_hints(7, &all_hints(&store, 7)).unwrap();
    write_with_hints(&store, &set(b"b", 4, b"v"), &[7]);
    assert_eq!(
        names(&all_hints(&store, 7)),
        ["b".to_owned()].into(),
        "hints are stored again once their size is below the limit"
    );
}

/// A target is *closed* once it has been down for so long that no more hints are stored for it.
fn a_closed_target_gets_repair_marks_instead_of_hints(disk: &Disk) {
    let store = disk.open();
    store.set_hints_disabled(7, true);
    write_with_hints(&store, &set(b"a", 1, b"v"), &[7, 8]);
    assert_eq!((all_hints(&store, 7).len(), all_hints(&store, 8).len()), (0, 1));
    assert_eq!(store.repair_marks().unwrap().len(), 1);
    store.set_hints_disabled(7, false);
    write_with_hints(&store, &set(b"a", 2, b"v"), &[7]);
    assert_eq!(all_hints(&store, 7).len(), 1);
}

fn a_repair_mark_is_cleared_only_if_unchanged_since_it_was_listed(disk: &Disk) {
    let store = disk.open();
    let mut batch = store.batch();
    batch.record_dropped_hint(key(b"a"), version(1, 1));
    batch.record_dropped_hint(key(b"b"), version(2, 1));
    store.commit(&mut batch).unwrap();
    let listed_marks = store.repair_marks().unwrap();
    assert_eq!(listed_marks.len(), 2);
    batch.record_dropped_hint(key(b"a"), version(3, 1));
    store.commit(&mut batch).unwrap();
    store.clear_repair_marks(&listed_marks).unwrap();
    drop(store);
    assert_eq!(disk.open().repair_marks().unwrap(), [(key(b"a").slot(), Hlc(3))]);
}

fn old_hints_expire_in_bounded_steps_and_leave_repair_marks(disk: &Disk) {
    let store = disk.open();
    for n in 0..30u64 {
        write_with_hints(&store, &set(format!("key-{n}").as_bytes(), n + 1, b"v"), &[7, 8]);
    }
    let (mut pass, mut steps) = (Some(HintExpiryPass::default()), 0);
    while let Some(current_pass) = pass {
        pass = store.expire_hints(current_pass, Hlc(21), 7).unwrap();
        steps += 1;
    }
    assert_eq!(steps, 9, "sixty hints, seven at a time");
    assert_eq!((all_hints(&store, 7).len(), all_hints(&store, 8).len()), (10, 10));
    assert_eq!((stats(&store, 7).2, store.hint_counts().expired), (Hlc(21), 40));
    let slots: BTreeSet<u16> = (0..20).map(|n| key(format!("key-{n}").as_bytes()).slot()).collect();
    let marked_slots =
        || -> BTreeSet<u16> { store.repair_marks().unwrap().into_iter().map(|(slot, _)| slot).collect() };
    assert_eq!(marked_slots(), slots);
    let pass_with_departed_node = HintExpiryPass::with_departed([8].into());
    assert_eq!(store.expire_hints(pass_with_departed_node, Hlc(0), 99).unwrap(), None);
    assert_eq!(
        (all_hints(&store, 7).len(), all_hints(&store, 8).len()),
        (10, 0),
        "the hints of a departed node are removed"
    );
    assert!(marked_slots().len() > slots.len());
}

fn deleting_fallback_rows_removes_the_delivered_and_older_rows_but_no_newer_ones(disk: &Disk) {
    for cache_bytes in [0, 8 << 20] {
        let store = disk.open_with(|options| options.row_cache_bytes = cache_bytes).unwrap();
        for hlc in 1..20 {
            commit(&store, &[set(b"k", hlc, b"v"), set(b"kk", hlc, b"v")]);
        }
        commit(&store, &[counter(b"k", 1, 21, version(19, 1), 3), counter(b"k", 2, 22, version(5, 1), 3)]);
        let delivered_record = store.read(key(b"k")).unwrap();
        commit(&store, &[counter(b"k", 3, 23, version(19, 1), 4)]);
        assert!(store.delete_fallback_rows(key(b"k"), &delivered_record).unwrap());
        let remaining = store.read(key(b"k")).unwrap();
        assert_eq!(
            remaining,
            Record::from_row(&counter(b"k", 3, 23, version(19, 1), 4)),
            "only newer rows remain"
        );
        assert!(!store.read(key(b"kk")).unwrap().is_absent());
        assert!(store.delete_fallback_rows(key(b"k"), &remaining).unwrap());
        assert!(store.read(key(b"k")).unwrap().is_absent());
        assert!(!store.delete_fallback_rows(key(b"k"), &remaining).unwrap(), "no rows are left to delete");
        store.compact().unwrap();
        assert!(store.read(key(b"k")).unwrap().is_absent());
        commit(&store, &[set(b"k", 19, b"v")]);
        assert_eq!(
            store.read(key(b"k")).unwrap().base(),
            version(19, 1),
            "a deleted row can be stored again"
        );
        store.delete_fallback_rows(key(b"k"), &delivered_record).unwrap();
    }
}

fn fallback_rows_are_not_deleted_while_the_key_has_a_hint(disk: &Disk) {
    let store = disk.open();
    write_with_hints(&store, &set(b"k", 1, b"v"), &[7, 8]);
    let record = store.read(key(b"k")).unwrap();
    for target in [7, 8] {
        assert!(!store.delete_fallback_rows(key(b"k"), &record).unwrap());
        store.remove_delivered_hints(target, &all_hints(&store, target)).unwrap();
    }
    assert!(store.delete_fallback_rows(key(b"k"), &record).unwrap());
    assert_eq!(store.hint_counts().fallback_keys_deleted, 1);
}

fn deleted_fallback_rows_disappear_from_reads_and_scans_and_from_the_expiry_index(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[expiring(b"k", 1, b"v", 50), expiring(b"k", 2, b"w", 60), expiring(b"l", 1, b"v", 70)]);
    let scan = |store: &Store| store.scan(Some(0), 0, gyre_storage::PREFIX_END, 10, 1_000, true).unwrap();
    assert_eq!(scan(&store).entries.len(), 2);
    let record = store.read(key(b"k")).unwrap();
    assert!(store.delete_fallback_rows(key(b"k"), &record).unwrap());
    assert_eq!(scan(&store).entries.len(), 1, "a scan does not return the deleted key");
    assert!(store.read(key(b"k")).unwrap().is_absent());
    assert_eq!(store.due_entries(UnixMillis(1_000), 10).unwrap().len(), 1);
    drop(store);
    assert!(disk.open().read(key(b"k")).unwrap().is_absent());
}

fn hints_with_edge_case_keys_and_targets_round_trip(disk: &Disk) {
    let store = disk.open();
    let long_name = vec![0xff; 70_000];
    for target in [0, 1, u64::MAX - 1, u64::MAX] {
        for name in [&b""[..], b"\0", b"\xff\xff", &long_name] {
            write_with_hints(&store, &delete(name, 5), &[target]);
        }
    }
    for target in [0, 1, u64::MAX - 1, u64::MAX] {
        let hints = all_hints(&store, target);
        assert_eq!(hints.len(), 4);
        assert_eq!(store.remove_delivered_hints(target, &hints).unwrap(), 4);
    }
    assert_eq!((store.hint_stats(), store.hint_counts().bytes), (Vec::new(), 0));
}

#[test]
fn a_hint_survives_a_crash_if_and_only_if_its_row_does() {
    for surviving_batches in 0..4 {
        let disk = MemoryDisk::new();
        let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
        store.sync().unwrap();
        let names: [&[u8]; 3] = [b"a", b"b", b"c"];
        for (hlc, name) in names.iter().enumerate() {
            write_with_hints(&store, &set(name, hlc as u64 + 1, b"v"), &[7]);
        }
        drop(store);
        disk.crash(surviving_batches);
        let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
        for name in names {
            let has_row = !store.read(key(name)).unwrap().is_absent();
            let has_hint = all_hints(&store, 7).iter().any(|hint| hint.key == name);
            assert_eq!(has_row, has_hint, "{name:?} with {surviving_batches} batches kept");
        }
    }
}

#[test]
fn a_failed_hint_removal_poisons_the_store() {
    let disk = MemoryDisk::new();
    let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
    write_with_hints(&store, &set(b"a", 1, b"v"), &[7]);
    let hints = all_hints(&store, 7);
    disk.fail_writes(true);
    store.remove_delivered_hints(7, &hints).unwrap_err();
    assert!(store.poison_error().is_some());
    assert_eq!(stats(&store, 7).0, 1, "a hint whose removal failed is still counted");
}

/// Runs three threads that store hints, concurrently with a thread that *replays* the hints: it delivers
/// their rows and then deletes the hints. A row that the target has not received must keep its hint, so one
/// more replay at the end must deliver all such rows.
fn check_concurrent_replay(store: &Store) {
    const KEYS: usize = 20;
    let names: Vec<Vec<u8>> = (0..KEYS).map(|n| format!("key-{n}").into_bytes()).collect();
    let clock = AtomicU64::new(1);
    let running_writers = AtomicU64::new(3);
    let delivered: Vec<AtomicU64> = (0..KEYS).map(|_| AtomicU64::new(0)).collect();
    let write_all = |seed: u64| {
        for n in 0..1_500u64 {
            let key_index = (n * 7 + seed) as usize % KEYS;
            let hlc = clock.fetch_add(1, Ordering::SeqCst);
            write_with_hints(store, &set(&names[key_index], hlc, b"v"), &[7]);
        }
        running_writers.fetch_sub(1, Ordering::SeqCst);
    };
    let replay = || {
        for hint in all_hints(store, 7) {
            let key_index = names.iter().position(|name| *name == hint.key).unwrap();
            let record = store.read(hint.key()).unwrap();
            delivered[key_index].fetch_max(record.base().hlc.0, Ordering::SeqCst);
            store.remove_delivered_hints(7, std::slice::from_ref(&hint)).unwrap();
            store.delete_fallback_rows(hint.key(), &record).unwrap();
        }
    };
    std::thread::scope(|scope| {
        let write_all = &write_all;
        (0..3).for_each(|seed| drop(scope.spawn(move || write_all(seed))));
        scope.spawn(|| {
            while running_writers.load(Ordering::SeqCst) > 0 {
                replay();
            }
        });
    });
    replay();
    assert!(all_hints(store, 7).is_empty() && store.hint_stats().is_empty());
    let last = delivered.iter().map(|delivered| delivered.load(Ordering::SeqCst)).max().unwrap();
    assert_eq!(last, clock.load(Ordering::SeqCst) - 1, "the last row was handed off");
    for name in &names {
        assert!(store.read(key(name)).unwrap().is_absent(), "all fallback rows were deleted");
    }
}

#[test]
fn concurrent_writes_and_hint_replay_lose_no_row() {
    check_concurrent_replay(&Disk::memory().open());
}

#[cfg(feature = "rocksdb")]
#[test]
fn concurrent_writes_and_hint_replay_lose_no_row_on_rocksdb() {
    check_concurrent_replay(&Disk::rocks().open());
}

/// One operation in a random sequence. After each one, the store is compared with a simple in-memory model.
#[derive(Clone, Debug)]
enum Action {
    Write { key: usize, target: u64 },
    RemoveHints { target: u64, skip: usize },
    ListHints { target: u64 },
    RemoveListedHints,
    DeleteFallbackRows { key: usize },
    Reopen,
    Expire { cutoff: u64 },
}

fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        6 => (0..6usize, 0..3u64).prop_map(|(key, target)| Action::Write { key, target }),
        1 => (0..3u64, 0..3usize).prop_map(|(target, skip)| Action::RemoveHints { target, skip }),
        2 => (0..3u64).prop_map(|target| Action::ListHints { target }),
        2 => Just(Action::RemoveListedHints),
        2 => (0..6usize).prop_map(|key| Action::DeleteFallbackRows { key }),
        1 => Just(Action::Reopen),
        1 => (0..60u64).prop_map(|cutoff| Action::Expire { cutoff }),
    ]
}

fn check_against_model(disk: &Disk, script: &[Action]) {
    let name = |key: usize| format!("key-{key}").into_bytes();
    let mut store = disk.open();
    let mut hints: BTreeMap<(u64, Vec<u8>), Hlc> = BTreeMap::new();
    let mut rows: BTreeMap<Vec<u8>, Version> = BTreeMap::new();
    let mut listed: (u64, Vec<Hint>) = (0, Vec::new());
    for (index, action) in script.iter().enumerate() {
        let hlc = index as u64 + 1;
        match *action {
            Action::Write { key, target } => {
                write_with_hints(&store, &set(&name(key), hlc, b"v"), &[target]);
                hints.insert((target, name(key)), Hlc(hlc));
                rows.insert(name(key), version(hlc, 1));
            }
            Action::RemoveHints { target, skip } => {
                let page: Vec<Hint> = all_hints(&store, target).into_iter().skip(skip).collect();
                assert_eq!(store.remove_delivered_hints(target, &page).unwrap(), page.len());
                for hint in page {
                    hints.remove(&(target, hint.key));
                }
            }
            Action::ListHints { target } => listed = (target, all_hints(&store, target)),
            Action::RemoveListedHints => {
                let (target, page) = &listed;
                store.remove_delivered_hints(*target, page).unwrap();
                for hint in page {
                    let entry = (*target, hint.key.clone());
                    if hints.get(&entry) == Some(&hint.missed_hlc) {
                        hints.remove(&entry);
                    }
                }
            }
            Action::DeleteFallbackRows { key } => {
                let record = store.read(KeyRef::new(0, &name(key))).unwrap();
                let has_no_hint = !hints.keys().any(|(_, hinted)| *hinted == name(key));
                let expected = has_no_hint && rows.contains_key(&name(key));
                assert_eq!(
                    store.delete_fallback_rows(KeyRef::new(0, &name(key)), &record).unwrap(),
                    expected
                );
                if has_no_hint {
                    rows.remove(&name(key));
                }
            }
            Action::Reopen => {
                drop(store);
                store = disk.open();
            }
            Action::Expire { cutoff } => {
                let mut pass = Some(HintExpiryPass::default());
                while let Some(current_pass) = pass {
                    pass = store.expire_hints(current_pass, Hlc(cutoff), 2).unwrap();
                }
                hints.retain(|_, missed| *missed >= Hlc(cutoff));
                for stat in store.hint_stats() {
                    let target_hints = hints.iter().filter(|((target, _), _)| *target == stat.target);
                    let oldest = target_hints.map(|(_, missed)| *missed).min();
                    assert_eq!(
                        Some(stat.oldest_missed_hlc),
                        oldest,
                        "an expiry pass finds the exact oldest timestamp"
                    );
                }
            }
        }
        for target in 0..3 {
            let found: BTreeMap<_, _> = all_hints(&store, target)
                .into_iter()
                .map(|hint| ((target, hint.key), hint.missed_hlc))
                .collect();
            let expected: BTreeMap<_, _> = hints
                .range((target, Vec::new())..(target + 1, Vec::new()))
                .map(|(entry, missed)| (entry.clone(), *missed))
                .collect();
            assert_eq!(stats(&store, target).0, found.len() as u64);
            assert_eq!(found, expected);
        }
        for key in 0..6 {
            let record = store.read(KeyRef::new(0, &name(key))).unwrap();
            assert_eq!(record.base(), rows.get(&name(key)).copied().unwrap_or_default());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn stored_hints_match_a_simple_model(script in prop::collection::vec(any_action(), 1..60)) {
        check_against_model(&Disk::memory(), &script);
    }
}

#[cfg(feature = "rocksdb")]
proptest! {
    #![proptest_config(ProptestConfig::with_cases(10))]

    #[test]
    fn stored_hints_match_a_simple_model_on_rocksdb(script in prop::collection::vec(any_action(), 1..60)) {
        check_against_model(&Disk::rocks(), &script);
    }
}
