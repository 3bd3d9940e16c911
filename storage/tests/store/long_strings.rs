//! Tests of long strings: those of more than 1 MiB, which are stored in separate *parts* of 1 MiB each.
//! The split is invisible to readers, regardless of the order in which rows arrive, and even if a crash loses
//! some parts.

use crate::common::{Disk, commit, contract, delete, expiring, live_key_count, read, set};
use gyre_storage::{
    BucketDiff, Cell, ElementId, ElementKind, KeyRef, PREFIX_END, Patch, Row, Store, SweepPass, UnixMillis,
    ValueView,
};

const NOW: UnixMillis = UnixMillis(1_000);
/// The size of a part. Must equal the constant of the same name in `storage/src/encode.rs`.
const PART_BYTES: usize = 1 << 20;

contract! {
    long_strings_are_read_like_short_ones,
    the_newest_long_string_wins_regardless_of_arrival_order,
    replacing_a_long_string_frees_its_parts,
    sweeping_an_expired_long_string_frees_its_parts,
    deleting_fallback_rows_removes_all_parts_of_a_long_string,
    a_long_string_is_read_completely_when_it_hides_elements,
    a_string_rewritten_as_chunks_is_read_without_its_original_parts,
}

/// A string whose bytes depend on their position, so that misplaced parts are detected.
fn long_string(seed: u64, bytes: usize) -> Vec<u8> {
    (0..bytes as u64).map(|position| (position.wrapping_mul(seed | 1) >> 7) as u8).collect()
}

fn has_value(store: &Store, key: &[u8], value: &[u8]) -> bool {
    read(store, key).view(NOW) == Some(ValueView::Bytes(value))
}

/// The number of entries (rows and parts) in the storage engine after a compaction.
fn entry_count(store: &Store) -> u64 {
    store.compact().unwrap();
    store.stats().engine.rows_estimated
}

fn long_strings_are_read_like_short_ones(disk: &Disk) {
    let store = disk.open();
    for (hlc, bytes) in (1..).zip([PART_BYTES, PART_BYTES + 1, 2 * PART_BYTES, 5 * PART_BYTES / 2]) {
        let value = long_string(hlc, bytes);
        let key = [b'k', hlc as u8];
        commit(&store, &[set(&key, hlc, &value), set(&[key[0], key[1], 0], hlc, b"neighbor")]);
        assert!(has_value(&store, &key, &value), "{bytes} bytes");
        let record_without_value = store.read_unless_large(KeyRef::new(0, &key), false).unwrap().unwrap();
        assert_eq!(record_without_value.digest(), read(&store, &key).digest());
        assert!(has_value(&store, &key, &value), "a record that lacks its value must not be cached");
    }
    let page = store.scan(None, 0, PREFIX_END, 100, usize::MAX, true).unwrap();
    assert_eq!(page.entries.len(), 8);
    assert!(page.entries.iter().all(|(_, key, record)| *record == read(&store, key)));
    let page = store.scan(None, 0, PREFIX_END, 100, usize::MAX, false).unwrap();
    assert_eq!(page.entries.len(), 8);
    assert!(page.entries.iter().all(|(_, _, record)| record.encoded().len() < 100));
    assert_eq!(live_key_count(&store, 0, NOW), 8);
}

fn the_newest_long_string_wins_regardless_of_arrival_order(disk: &Disk) {
    let store = disk.open_with(|options| options.row_cache_bytes = 0).unwrap();
    let values: Vec<Vec<u8>> =
        (0..4).map(|seed| long_string(seed, (2 + seed as usize % 3) * PART_BYTES)).collect();
    commit(&store, &[set(b"k", 5, &values[0])]);
    commit(&store, &[set(b"k", 3, &values[1])]);
    assert!(has_value(&store, b"k", &values[0]));
    store.compact().unwrap();
    assert!(has_value(&store, b"k", &values[0]));
    commit(&store, &[set(b"k", 9, &values[2]), set(b"k", 7, &values[3])]);
    assert!(has_value(&store, b"k", &values[2]));
    store.compact().unwrap();
    assert!(has_value(&store, b"k", &values[2]));
}

fn replacing_a_long_string_frees_its_parts(disk: &Disk) {
    let store = disk.open();
    let value = long_string(1, 3 * PART_BYTES);
    commit(&store, &[set(b"k", 1, &value), set(b"gone", 2, &value)]);
    assert_eq!(entry_count(&store), 8);
    commit(&store, &[set(b"k", 3, b"short"), delete(b"gone", 4)]);
    assert_eq!(entry_count(&store), 2);
    assert!(has_value(&store, b"k", b"short"));
}

fn sweeping_an_expired_long_string_frees_its_parts(disk: &Disk) {
    let store = disk.open();
    let value = long_string(1, 3 * PART_BYTES);
    commit(&store, &[expiring(b"k", 1, &value, 500), expiring(b"later", 2, &value, 2_000)]);
    let step = store.sweep(SweepPass::default(), NOW, 100).unwrap();
    assert_eq!((step.rows_swept, step.bytes_freed), (1, value.len() as u64));
    assert!(read(&store, b"k").view(NOW).is_none() && has_value(&store, b"later", &value));
    assert_eq!(entry_count(&store), 5);
}

fn deleting_fallback_rows_removes_all_parts_of_a_long_string(disk: &Disk) {
    let store = disk.open();
    commit(&store, &[set(b"k", 1, &long_string(1, 3 * PART_BYTES))]);
    let record = read(&store, b"k");
    assert!(store.delete_fallback_rows(KeyRef::new(0, b"k"), &record).unwrap());
    assert!(read(&store, b"k").is_absent());
    assert_eq!(entry_count(&store), 0);
}

fn put_elements(store: &Store, hlc: u64, elements: &[(ElementId, &[u8])]) {
    let mut patch = Patch::default();
    elements.iter().for_each(|(id, value)| patch.put(*id, b"", value));
    commit(store, &[Row { cell: Cell::Patch, ..set(b"k", hlc, &patch.into_bytes()) }]);
}

/// During a network partition, one side wrote a string and the other side wrote a set to the same key. The
/// string hides the set's elements from clients.
fn a_long_string_is_read_completely_when_it_hides_elements(disk: &Disk) {
    let (store, value) = (disk.open(), long_string(1, 3 * PART_BYTES));
    commit(&store, &[set(b"k", 1, &value)]);
    put_elements(&store, 2, &[(ElementId { kind: ElementKind::Set, raw: 7 }, b"")]);
    assert!(has_value(&store, b"k", &value));
    assert_eq!(read(&store, b"k").elements().map(|elements| elements.len(ElementKind::Set)), Some(1));
}

/// A string that is modified in place is stored as elements called *chunks*. Once the marker element
/// `ElementId::REWRITTEN` records that the chunks replace the whole original value, reads no longer need that
/// value's parts.
fn a_string_rewritten_as_chunks_is_read_without_its_original_parts(disk: &Disk) {
    let (store, key) = (disk.open(), KeyRef::new(0, b"k"));
    commit(&store, &[expiring(b"k", 1, &long_string(1, 3 * PART_BYTES), 900)]);
    assert!(store.try_read(key).unwrap().is_none(), "assembling a long string needs a blocking read");
    put_elements(
        &store,
        2,
        &[(ElementId::REWRITTEN, b""), (gyre_storage::ChunkGeneration::default().chunk(0), b"changed")],
    );
    let record = store.try_read(key).unwrap().unwrap();
    assert_eq!(record.view(UnixMillis(899)), Some(ValueView::Bytes(b"changed")));
    assert!(record.bytes() < 1_000);
    let step = store.sweep(SweepPass::default(), NOW, 100).unwrap();
    assert_eq!(
        (step.expired, step.rows_swept),
        (vec![(0, b"k".to_vec())], 1),
        "the primary must delete the chunks"
    );
    let reported_count = || store.sweep(SweepPass::default(), NOW, 100).unwrap().expired.len();
    assert_eq!(reported_count(), 1, "the first attempt to delete the key may have failed");
    commit(&store, &[delete(b"k", 3)]);
    assert_eq!(reported_count(), 0);
}

#[test]
fn only_the_last_page_of_a_rewritten_string_has_its_register_and_its_marker() {
    let (store, key) = (Disk::memory().open(), KeyRef::new(0, b"k"));
    commit(&store, &[set(b"k", 1, b"abc")]);
    let chunks = [0, 1, 2].map(|index| (gyre_storage::ChunkGeneration::default().chunk(index), &b"x"[..]));
    put_elements(&store, 2, &[&chunks[..], &[(ElementId::REWRITTEN, b"")]].concat());
    let all_buckets = BucketDiff::all();
    let (mut next, mut pages) = (Some(ElementId::FIRST), Vec::new());
    while let Some(first_id) = next {
        let page = store.elements_page(key, &all_buckets, first_id, 0).unwrap();
        pages.push((page.record.register().is_some(), page.record.elements().unwrap().ids().count()));
        next = page.next;
    }
    assert_eq!(pages, [(false, 1), (false, 1), (true, 2)]);
}

#[test]
fn a_crash_while_writing_parts_preserves_the_old_string() {
    let (old, new) = (long_string(1, 3 * PART_BYTES), long_string(2, 3 * PART_BYTES));
    for surviving_batches in 0..4 {
        let disk = Disk::memory();
        let store = disk.open();
        commit(&store, &[set(b"k", 1, &old)]);
        store.sync().unwrap();
        commit(&store, &[set(b"k", 2, &new)]);
        drop(store);
        disk.crash(surviving_batches);
        let store = disk.open();
        assert!(
            has_value(&store, b"k", &old),
            "the old string must be readable if {surviving_batches} new parts survive"
        );
        store.compact().unwrap();
        assert!(
            has_value(&store, b"k", &old),
            "{surviving_batches} new parts must not displace the old ones"
        );
    }
}
