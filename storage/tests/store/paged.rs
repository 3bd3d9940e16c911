//! Tests of paged collections. The pages and caches are tiny, so that a few elements span several levels of pages.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use gyre_storage::{
    Cell, Element, ElementId, ElementKind, GcWatermark, Hlc, KeyRef, MemoryDisk, Patch, Projection, Record,
    Row, Store, UnixMillis, encode_score, with_cached_pages, with_page_reads,
};
use proptest::prelude::*;

use crate::common::{Disk, commit, contract, delete, live_key_count, set, version};

const KEY: &[u8] = b"board";
const KIND: ElementKind = ElementKind::SortedSet;

contract! {
    a_read_after_a_restart_touches_only_a_few_pages,
    removed_members_do_not_add_to_the_cost_of_a_read,
    a_snapshot_keeps_its_content_while_its_pages_are_replaced,
    readers_see_whole_commits_while_several_threads_write_and_checkpoint,
    tombstone_gc_shrinks_the_pages_and_finally_drops_them,
    a_long_string_replaces_a_paged_collection,
    building_the_score_index_writes_each_page_about_once,
    a_bulk_load_stops_rewriting_pages_unless_the_collection_is_read_whole,
    a_bulk_load_stops_rewriting_pages_even_if_each_command_waits_for_them,
    a_few_writes_of_long_members_do_not_discard_the_pages,
    removing_most_members_costs_no_more_than_a_few_builds,
    long_members_do_not_multiply_the_cost_of_a_build,
    an_orphaned_collection_is_examined_and_deleted_without_loading_it,
    the_rows_since_a_timestamp_are_found_without_reading_the_older_ones,
}

fn key() -> KeyRef<'static> {
    KeyRef::new(0, KEY)
}

fn open(disk: &Disk, page_cache_bytes: usize) -> Store {
    let configure = |options: &mut gyre_storage::StoreOptions| {
        (options.page_cache_bytes, options.page_entries_max) = (page_cache_bytes, 4);
        (options.large_collection_threshold, options.collection_bytes_max) = (8, 2_000);
    };
    disk.open_with(configure).unwrap()
}

/// A patch that sets the score of each member, or removes the member if it has no score.
fn patch(members: impl IntoIterator<Item = (u64, Option<u64>)>) -> Vec<u8> {
    let mut patch = Patch::default();
    for (member, score) in members {
        let name = member.to_string();
        let id = ElementId::from_name(KIND, name.as_bytes());
        match score {
            Some(score) => patch.put(id, name.as_bytes(), &encode_score(score as f64).to_be_bytes()),
            None => patch.delete(id),
        }
    }
    patch.into_bytes()
}

fn patch_row(hlc: u64, patch: &[u8]) -> Row<'_> {
    Row { cell: Cell::Patch, ..set(KEY, hlc, patch) }
}

fn write(store: &Store, hlc: u64, members: impl IntoIterator<Item = (u64, Option<u64>)>) {
    commit(store, &[patch_row(hlc, &patch(members))]);
}

/// Writes the members `0..count`, each with its number as its score, and pages the collection.
fn fill(store: &Store, count: u64) -> Record {
    write(store, 1, (0..count).map(|member| (member, Some(member))));
    store.load(key()).unwrap();
    settle(store);
    store.load(key()).unwrap()
}

/// Runs the maintenance until it has built, checkpointed and collected everything.
fn settle(store: &Store) {
    for _ in 0..2 {
        assert!((0..10_000).any(|_| !store.maintain_pages().unwrap()));
    }
}

fn scores(record: &Record) -> Vec<f64> {
    record
        .elements()
        .into_iter()
        .flat_map(|elements| elements.members_from_rank(0))
        .map(Element::score)
        .collect()
}

fn assert_matches_rows(store: &Store) {
    let (paged, rows) = (store.load(key()).unwrap(), store.read_rows(key()).unwrap());
    assert_eq!(
        (paged.digest_with_deletions(), scores(&paged)),
        (rows.digest_with_deletions(), scores(&rows))
    );
    assert_eq!(paged, rows);
    assert_eq!(live_key_count(store, 0, UnixMillis(1)), u64::from(rows.is_live(UnixMillis(1))));
}

fn page_bytes(disk: &MemoryDisk) -> usize {
    let mut bytes = 0;
    disk.edit_page_entries(|_, value| {
        bytes += value.len();
        true
    });
    bytes
}

fn page_entry_count(disk: &MemoryDisk) -> usize {
    let mut count = 0;
    disk.edit_page_entries(|_, _| {
        count += 1;
        true
    });
    count
}

fn a_read_after_a_restart_touches_only_a_few_pages(disk: &Disk) {
    fill(&open(disk, 1 << 20), 4_000);
    let store = open(disk, 1 << 20);
    write(&store, 2, [(4_000, Some(4_000))]);
    let record = store.read_unless_large(key(), true).unwrap().expect("nothing has to be rebuilt");
    let elements = record.elements().unwrap();
    assert_eq!(with_cached_pages(|| elements.len(KIND)), Some(4_001));
    assert!(with_cached_pages(|| elements.nth_by_score(2_000)).is_none(), "the page is on disk");
    assert_eq!(with_page_reads(|| elements.nth_by_score(2_000).unwrap().score()), Ok(2_000.0));
    assert_eq!(with_cached_pages(|| elements.score_rank(|score, _| score < 2_000.5)), Some(2_001));
    assert!(store.stats().pages.pages_read < 40, "{:?}", store.stats().pages);
}

/// The members in `numbers`, with scores in no particular order.
fn shuffled(numbers: std::ops::Range<u64>) -> impl Iterator<Item = (u64, Option<u64>)> {
    numbers.map(|member| (member, Some(member.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40)))
}

fn an_orphaned_collection_is_examined_and_deleted_without_loading_it(disk: &Disk) {
    let (store, range) = (open(disk, 1 << 20), gyre_storage::tree::PrefixRange::of_slot(key().slot()));
    fill(&store, 500);
    write(&store, 2, (1..500).map(|member| (member, Some(0))));
    let is_loaded = |record: &Record| record.rows(key()).count() > 10;
    assert_eq!(store.delete_orphaned_rows(range, &false.into(), is_loaded), Ok(Hlc(1)));
    assert_eq!(store.delete_orphaned_rows(range, &false.into(), |_| true), Ok(Hlc(u64::MAX)));
    assert!(store.load(key()).unwrap().is_absent() && store.read_rows(key()).unwrap().is_absent());
}

fn long_members_do_not_multiply_the_cost_of_a_build(disk: &Disk) {
    let store = disk
        .open_with(|options| {
            (options.page_cache_bytes, options.spill_buffer_bytes, options.collection_bytes_max) =
                (1 << 20, 64 << 10, 2_000);
        })
        .unwrap();
    let mut patch = Patch::default();
    for name in (0..3_000).map(|number| format!("{number:0>3000}").into_bytes()) {
        patch.put(ElementId::from_name(KIND, &name), &name, &encode_score(0.0).to_be_bytes());
    }
    commit(&store, &[patch_row(1, &patch.into_bytes())]);
    assert_matches_rows(&store);
    assert!(store.stats().pages.pages_written < 2_000, "{:?}", store.stats().pages);
}

fn removing_most_members_costs_no_more_than_a_few_builds(disk: &Disk) {
    let disk_options = |options: &mut gyre_storage::StoreOptions| {
        (options.page_cache_bytes, options.collection_bytes_max) = (1 << 20, 2_000);
    };
    let store = disk.open_with(disk_options).unwrap();
    fill(&store, 40_000);
    let build_pages = store.stats().pages.pages_written;
    write(&store, 2, (2..40_000).map(|member| (member, None)));
    assert_eq!(scores(&store.load(key()).unwrap()), [0.0, 1.0]);
    let removal_pages = store.stats().pages.pages_written - build_pages;
    assert!(removal_pages < 2 * build_pages, "{removal_pages} pages, and {build_pages} for the build");
    assert_matches_rows(&store);
}

fn building_the_score_index_writes_each_page_about_once(disk: &Disk) {
    let store = open(disk, 1 << 20);
    write(&store, 1, shuffled(0..20_000));
    assert_matches_rows(&store);
    // Two trees with two or three entries per node have up to 40,000 nodes.
    assert!(store.stats().pages.pages_written < 50_000, "{:?}", store.stats().pages);
}

fn a_bulk_load_stops_rewriting_pages_unless_the_collection_is_read_whole(disk: &Disk) {
    let store = disk.open_with(|options| *options = options.clone().with_row_cache(1 << 20)).unwrap();
    fill(&store, 1_000);
    let if_ready = key().with_projection(Projection::WholeIfReady);
    let load = |rounds: std::ops::Range<u64>, needs_whole: bool| {
        let pages_before = store.stats().pages.pages_written;
        for round in rounds {
            if store.read_unless_large(if_ready, true).unwrap().is_none() && needs_whole {
                assert_eq!(store.load(key()).unwrap().elements().unwrap().len(KIND) as u64, round * 10);
            }
            write(&store, round, shuffled(round * 10..round * 10 + 10));
            store.maintain_pages().unwrap();
        }
        store.stats().pages.pages_written - pages_before
    };
    load(100..300, true);
    assert!(load(300..310, true) > 0);
    for round in 310..700 {
        let named = key().with_projection(Projection::NO_ELEMENTS);
        store.read_unless_large(named, true).unwrap().expect("named elements are always available");
        load(round..round + 1, false);
    }
    assert_eq!(load(700..900, false), 0);
    (0..30).for_each(|_| settle(&store));
    assert!(
        store.read_unless_large(if_ready, true).unwrap().is_some(),
        "the pages return once the writes pause"
    );
    assert_matches_rows(&store);
}

/// Writes the members in `numbers`, with names of `name_bytes` and [shuffled] scores.
fn write_long_members(store: &Store, numbers: std::ops::Range<u64>, name_bytes: usize) {
    let (hlc, mut patch) = (numbers.end, Patch::default());
    for (member, score) in shuffled(numbers) {
        let (name, score) =
            (format!("{member:0>name_bytes$}").into_bytes(), encode_score(score.unwrap() as f64));
        patch.put(ElementId::from_name(KIND, &name), &name, &score.to_be_bytes());
    }
    commit(store, &[patch_row(hlc, &patch.into_bytes())]);
}

fn a_bulk_load_stops_rewriting_pages_even_if_each_command_waits_for_them(disk: &Disk) {
    let store = disk.open_with(|options| *options = options.clone().with_row_cache(1 << 20)).unwrap();
    let if_ready = key().with_projection(Projection::WholeIfReady);
    write_long_members(&store, 0..4_000, 1_000);
    store.load(key()).unwrap();
    let mut wait_count = 0;
    let pages_written = Vec::from_iter((10..20).map(|round| {
        write_long_members(&store, round * 400..round * 400 + 400, 1_000);
        // A worker reads the key in this way.
        if store.read_unless_large(if_ready, true).unwrap().is_none() && !store.needs_full_scan(if_ready) {
            store.load(if_ready).unwrap();
            wait_count += 1;
        }
        store.maintain_pages().unwrap();
        store.stats().pages.pages_written
    }));
    assert!(wait_count > 0 && pages_written[5] == pages_written[9], "{wait_count} waits, {pages_written:?}");
    assert_matches_rows(&store);
}

fn a_few_writes_of_long_members_do_not_discard_the_pages(disk: &Disk) {
    let store = disk.open_with(|options| *options = options.clone().with_row_cache(256 << 10)).unwrap();
    write_long_members(&store, 0..300, 30_000);
    store.load(key()).unwrap();
    for member in 300..305 {
        write_long_members(&store, member..member + 1, 30_000);
        store.read_unless_large(key().with_projection(Projection::NO_ELEMENTS), true).unwrap();
        settle(&store);
        assert!(!store.needs_full_scan(key()), "after member {member}");
    }
}

fn removed_members_do_not_add_to_the_cost_of_a_read(disk: &Disk) {
    let store = open(disk, 1 << 20);
    write(&store, 2, (10..4_000).map(|member| (member, None)));
    fill(&store, 4_000);
    drop(store);
    let store = open(disk, 1 << 20);
    assert_eq!(scores(&store.read_unless_large(key(), true).unwrap().unwrap()).len(), 10);
    assert!(store.stats().pages.pages_read < 20, "{:?}", store.stats().pages);
}

fn a_snapshot_keeps_its_content_while_its_pages_are_replaced(disk: &Disk) {
    let store = open(disk, 0);
    let snapshot = fill(&store, 100);
    assert!(snapshot.is_paged());
    for hlc in 2..6 {
        write(&store, hlc, (0..100).map(|member| (member, Some(member + hlc))));
        assert_matches_rows(&store);
        settle(&store);
    }
    commit(&store, &[delete(KEY, 9)]);
    settle(&store);
    assert_eq!(scores(&snapshot), Vec::from_iter((0..100).map(f64::from)));
}

/// Each commit gives all members of one writer the same score, or replaces the key together with all members.
fn readers_see_whole_commits_while_several_threads_write_and_checkpoint(disk: &Disk) {
    let (store, clock, is_done) = (open(disk, 16 << 10), AtomicU64::new(2), AtomicBool::default());
    write(&store, 1, (0..40).map(|member| (member, Some(0))));
    let run_writer = |first_member: u64| {
        for round in 1..=200 {
            let (hlc, members) = (clock.fetch_add(2, Ordering::SeqCst), first_member..first_member + 20);
            let patch = patch(members.map(|member| (member, Some(round))));
            let deletion = (first_member == 0 && round % 50 == 25).then(|| delete(KEY, hlc));
            commit(&store, &Vec::from_iter(deletion.into_iter().chain([patch_row(hlc + 1, &patch)])));
        }
    };
    let run_reader = || {
        let mut newest_score = 0.0;
        while !is_done.load(Ordering::SeqCst) {
            let record = store.load(key()).unwrap();
            let score = |member: u64| {
                record.elements()?.get(ElementId::from_name(KIND, member.to_string().as_bytes()))
            };
            let scores = Vec::from_iter((0..40).map(|member| score(member).map(Element::score)));
            assert!(
                scores.chunks(20).all(|scores| scores.iter().all(|score| *score == scores[0])),
                "{scores:?}"
            );
            assert!(scores[0].unwrap() >= std::mem::replace(&mut newest_score, scores[0].unwrap()));
        }
    };
    std::thread::scope(|scope| {
        let writers = [0, 20].map(|first_member| scope.spawn(move || run_writer(first_member)));
        scope.spawn(run_reader);
        scope.spawn(run_reader);
        while writers.iter().any(|writer| !writer.is_finished()) {
            store.maintain_pages().unwrap();
        }
        is_done.store(true, Ordering::SeqCst);
    });
    assert_matches_rows(&store);
    drop(store);
    assert_matches_rows(&open(disk, 0));
}

fn purge_up_to(store: &Store, hlc: u64) {
    let watermark = GcWatermark { hidden: Hlc(hlc), confirmed: Hlc(hlc), purgeable: Hlc(hlc) };
    store.raise_gc_watermarks(&[(key().slot(), watermark)]).unwrap();
    store.purge(key().slot(), None, usize::MAX).unwrap();
}

fn tombstone_gc_shrinks_the_pages_and_finally_drops_them(disk: &Disk) {
    let store = open(disk, 0);
    fill(&store, 100);
    let mut persist = Patch::default();
    persist.set_expiry(None);
    commit(&store, &[patch_row(2, &persist.into_bytes())]);
    write(&store, 3, (50..100).map(|member| (member, None)));
    purge_up_to(&store, 3);
    assert_matches_rows(&store);
    assert_eq!(
        store.load(key()).unwrap().elements().unwrap().rows().count(),
        51,
        "the removal of the expiry stays"
    );
    write(&store, 4, (2..50).map(|member| (member, None)));
    purge_up_to(&store, 4);
    settle(&store);
    assert_eq!(store.stats().pages.collections, 0);
    assert_matches_rows(&store);
}

fn a_long_string_replaces_a_paged_collection(disk: &Disk) {
    let (store, value) = (open(disk, 1 << 20), vec![b'x'; 3 << 20]);
    fill(&store, 100);
    commit(&store, &[set(KEY, 2, &value)]);
    assert_eq!(store.load(key()).unwrap().register().unwrap().value, Some(&value[..]));
    commit(&store, &[set(KEY, 3, b"short")]);
    assert_eq!(store.try_read(key()).unwrap().unwrap().register().unwrap().value, Some(&b"short"[..]));
}

fn the_rows_since_a_timestamp_are_found_without_reading_the_older_ones(disk: &Disk) {
    let store = open(disk, 0);
    fill(&store, 2_000);
    write(&store, 2, [(7, Some(1)), (8, None)]);
    let record = store.load(key()).unwrap();
    let pages_read_before = store.stats().pages.pages_read;
    assert_eq!(record.retain_elements_since(Hlc(2)).elements().unwrap().rows().count(), 2);
    assert!(store.stats().pages.pages_read - pages_read_before < 30);
    assert_eq!([1, 2].map(|since| store.is_too_large_to_send(key(), Hlc(since)).unwrap()), [true, false]);
}

#[test]
fn replaced_pages_and_those_of_a_flushed_collection_are_deleted() {
    let memory_disk = MemoryDisk::new();
    let store = open(&Disk::Memory(memory_disk.clone()), 0);
    fill(&store, 200);
    let initial_count = page_entry_count(&memory_disk);
    for hlc in 2..30 {
        write(&store, hlc, (0..200).map(|member| (member, Some(member * hlc % 200))));
        store.load(key()).unwrap();
    }
    settle(&store);
    assert!(page_entry_count(&memory_disk) < 2 * initial_count);
    store.set_flush_versions(&[version(99, 1)]).unwrap();
    settle(&store);
    assert!(page_entry_count(&memory_disk) <= 2, "only the directory entry and the checkpoint may remain");
}

#[test]
fn the_pages_of_a_few_removed_elements_are_deleted_periodically_and_by_a_compaction() {
    let periodic_maintenance = |store: &Store| (0..1_000).for_each(|_| _ = store.maintain_pages().unwrap());
    let compaction = |store: &Store| store.compact_pages().unwrap();
    for reclaim in [periodic_maintenance, compaction] {
        let memory_disk = MemoryDisk::new();
        let store = open(&Disk::Memory(memory_disk.clone()), 1 << 20);
        write_long_members(&store, 0..200, 1_000);
        store.load(key()).unwrap();
        settle(&store);
        let (initial_bytes, mut patch) = (page_bytes(&memory_disk), Patch::default());
        store.load(key()).unwrap().elements().unwrap().ids().skip(1).for_each(|id| patch.delete(id));
        commit(&store, &[patch_row(1 << 20, &patch.into_bytes())]);
        reclaim(&store);
        assert!(
            page_bytes(&memory_disk) < initial_bytes / 4,
            "{} of {initial_bytes}",
            page_bytes(&memory_disk)
        );
        assert_matches_rows(&store);
    }
}

#[test]
fn a_missing_page_fails_the_access_and_is_then_rebuilt_from_the_rows() {
    let memory_disk = MemoryDisk::new();
    let store = open(&Disk::Memory(memory_disk.clone()), 0);
    let snapshot = fill(&store, 200);
    let mut index = 0;
    memory_disk.edit_page_entries(|_, _| {
        index += 1;
        index % 10 != 0
    });
    assert!(with_page_reads(|| scores(&snapshot)).is_err());
    assert_matches_rows(&store);
}

#[test]
fn a_large_collection_stays_readable_on_a_full_disk() {
    for is_paged in [false, true] {
        let memory_disk = MemoryDisk::new();
        let store = open(&Disk::Memory(memory_disk.clone()), 0);
        write(&store, 2, (0..200).map(|member| (member, Some(1))));
        if is_paged {
            fill(&store, 200);
            write(&store, 3, (100..300).map(|member| (member, Some(2))));
        }
        memory_disk.set_free_bytes(Some(0));
        assert_matches_rows(&store);
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// Writes members with a timestamp that lags by this much.
    Write(u64, Vec<(u64, Option<u64>)>),
    Delete(u64),
    Flush(u64),
    Read,
    Maintain,
    Purge,
    /// A power failure that this many unsynced batches survive.
    Crash(usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let members = prop::collection::btree_map(0..120u64, prop::option::weighted(0.7, 0..50u64), 1..30);
    let step = prop_oneof![
        12 => (0..3u64, members).prop_map(|(lag, members)| Step::Write(lag, members.into_iter().collect())),
        1 => (0..3u64).prop_map(Step::Delete),
        1 => (0..3u64).prop_map(Step::Flush),
        6 => Just(Step::Read),
        4 => Just(Step::Maintain),
        1 => Just(Step::Purge),
        2 => (0..12usize).prop_map(Step::Crash),
    ];
    prop::collection::vec(step, 1..60)
}

proptest! {
    #[test]
    fn the_pages_always_match_the_rows(steps in steps(), page_cache_bytes in prop::sample::select(vec![0, 8 << 10, 1 << 20])) {
        let disk = Disk::memory();
        let mut store = open(&disk, page_cache_bytes);
        for (number, step) in (10..).zip(steps) {
            // No two steps have the same timestamp.
            let hlc = |lag: u64| (number - lag) * 4 + lag;
            match step {
                Step::Write(lag, members) => write(&store, hlc(lag), members),
                Step::Delete(lag) => commit(&store, &[delete(KEY, hlc(lag))]),
                Step::Flush(lag) => store.set_flush_versions(&[version(hlc(lag), 1)]).unwrap(),
                Step::Read => {
                    // After a crash, the pages may still have tombstones that were purged from the rows.
                    let (paged, rows) = (store.load(key()).unwrap(), store.read_rows(key()).unwrap());
                    prop_assert_eq!(scores(&paged), scores(&rows));
                    prop_assert!(scores(&rows).is_empty() || paged.digest() == rows.digest());
                    prop_assert_eq!(rows.rows_missing_in(&paged, key()).count(), 0);
                    prop_assert_eq!(live_key_count(&store, 0, UnixMillis(1)), u64::from(rows.is_live(UnixMillis(1))));
                }
                Step::Maintain => drop(store.maintain_pages().unwrap()),
                Step::Purge => purge_up_to(&store, hlc(3) - 4),
                Step::Crash(surviving_batches) => {
                    drop(store);
                    disk.crash(surviving_batches);
                    store = open(&disk, page_cache_bytes);
                }
            }
        }
    }
}
