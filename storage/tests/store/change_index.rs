//! Tests of the change index. A run has only a few entries, so that the digests span the log, the tail and many runs.

use gyre_storage::tree::{PrefixRange, RangeDigest};
use gyre_storage::{ChangeWindow, Hlc, KeyRef, SlotSet, Store};

use crate::common::{Disk, commit, contract, set, version};

contract! {
    digests_count_each_row_once_across_runs_and_restarts,
    a_late_row_belongs_to_the_next_window_even_after_a_restart,
    a_pruned_window_is_reported_as_unavailable,
    a_comparison_sees_every_commit_that_it_has_not_moved_to_the_next_window,
}

fn open(disk: &Disk) -> Store {
    disk.open_with(|options| options.row_cache_bytes = 300 << 10).unwrap()
}

fn time(hlc: u64) -> Hlc {
    version(hlc, 1).hlc
}

fn write(store: &Store, numbers: std::ops::Range<u64>) {
    numbers.for_each(|number| commit(store, &[set(number.to_string().as_bytes(), number, b"value")]));
}

fn digests(store: &Store, since: u64, until: u64, ranges: &[PrefixRange]) -> Option<Vec<RangeDigest>> {
    store.change_digests(ChangeWindow { since: time(since), until: time(until) }, ranges).unwrap()
}

fn count(store: &Store, since: u64, until: u64) -> Option<u64> {
    digests(store, since, until, &[PrefixRange::ALL]).map(|digests| digests[0].keys)
}

fn begin(store: &Store, start: u64) {
    assert!(store.begin_comparison(&SlotSet::all(), time(start)).is_some());
}

fn digests_count_each_row_once_across_runs_and_restarts(disk: &Disk) {
    let (store, other) = (open(disk), Store::in_memory());
    for store in [&store, &other] {
        begin(store, 1);
        store.persist_comparisons(Hlc::ZERO).unwrap();
        write(store, 10..1_000);
        store.maintain_change_index().unwrap();
    }
    drop(store);
    let store = open(disk);
    let prefix = u64::from(KeyRef::new(0, b"500").prefix());
    let ranges = [(0, prefix), (prefix, prefix + 1), (prefix + 1, 1 << 32), (1 << 30, 1 << 31)];
    let ranges = ranges.map(|(from, end)| PrefixRange { from, end });
    for store in [&store, &other] {
        write(store, 1_000..1_500);
        begin(store, 2_000);
        assert_eq!(count(store, 100, 1_200), Some(1_100));
        assert_eq!(digests(store, 1, 2_000, &ranges).unwrap()[1].keys, 1);
    }
    assert_eq!(digests(&store, 100, 1_200, &ranges), digests(&other, 100, 1_200, &ranges));
}

fn a_late_row_belongs_to_the_next_window_even_after_a_restart(disk: &Disk) {
    let store = open(disk);
    begin(&store, 100);
    store.persist_comparisons(Hlc::ZERO).unwrap();
    drop(store);
    let store = open(disk);
    assert!(store.clock_ceiling() >= time(100));
    write(&store, 5..6);
    begin(&store, 200);
    assert_eq!((count(&store, 1, 100), count(&store, 100, 200)), (Some(0), Some(1)));
}

fn a_pruned_window_is_reported_as_unavailable(disk: &Disk) {
    let store = open(disk);
    begin(&store, 1);
    write(&store, 1..1_000);
    begin(&store, 1_000);
    store.persist_comparisons(time(700)).unwrap();
    drop(store);
    let store = open(disk);
    begin(&store, 1_000);
    assert_eq!((count(&store, 1, 1_000), count(&store, 700, 1_000)), (None, Some(300)));
}

fn a_comparison_sees_every_commit_that_it_has_not_moved_to_the_next_window(disk: &Disk) {
    let (store, mut start, mut total) = (open(disk), 10_000, 0);
    begin(&store, start);
    std::thread::scope(|scope| {
        let writers = [0, 1].map(|writer| {
            scope.spawn({
                let store = &store;
                move || write(store, writer * 2_000 + 1..writer * 2_000 + 2_001)
            })
        });
        let mut is_last = false;
        while !is_last {
            is_last = writers.iter().all(|writer| writer.is_finished());
            begin(&store, start + 1);
            total += count(&store, start, start + 1).unwrap();
            start += 1;
        }
    });
    assert_eq!(total, 4_000);
}

#[test]
fn a_slot_that_is_marked_again_with_the_same_timestamp_stays_marked() {
    let store = Store::in_memory();
    store.mark_for_repair(&[(7, time(5))]).unwrap();
    let marks_before_session = store.repair_marks().unwrap();
    store.mark_for_repair(&[(7, time(5))]).unwrap();
    store.clear_repair_marks(&marks_before_session).unwrap();
    assert_eq!(store.repair_marks().unwrap().len(), 1);
}
