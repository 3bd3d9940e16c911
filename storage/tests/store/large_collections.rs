//! Tests of *large* collections: those with more elements than a configured threshold. If such a collection
//! is not in the row cache, only [`Store::load`] waits for its pages to be built, and the faster read
//! methods return `None`. A read can instead request a *projection*: only the elements that it names.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use crate::common::{Disk, commit, contract, delete, set};
use gyre_storage::{
    Cell, ElementId, ElementKind, KeyRef, MeasureRequest, Patch, Projection, Record, Row, SlotSet, Store,
    UnixMillis,
};

const KEY: &[u8] = b"large";
/// Collections with more elements than this are large.
const LARGE_THRESHOLD: usize = 3;

contract! {
    an_uncached_large_collection_is_readable_only_by_a_projection_or_a_blocking_read,
    a_projection_is_the_same_whether_it_is_read_from_the_cache_or_from_disk,
    a_collection_can_be_cached_while_writes_keep_arriving,
    a_projection_includes_a_long_string_that_hides_the_collection,
    a_size_measurement_counts_only_live_elements_and_reclamation_removes_the_others,
}

fn open(disk: &Disk) -> Store {
    disk.open_with(|options| options.large_collection_threshold = LARGE_THRESHOLD).unwrap()
}

fn element_id(kind: ElementKind, number: u8) -> ElementId {
    ElementId { kind, raw: u128::from(number) << 120 }
}

/// Adds each element whose flag is `true`, and deletes each one whose flag is `false`.
fn write_elements(store: &Store, hlc: u64, elements: &[(ElementId, bool)]) {
    let mut patch = Patch::default();
    for (id, is_live) in elements {
        if *is_live { patch.put(*id, b"name", &hlc.to_be_bytes()) } else { patch.delete(*id) }
    }
    commit(store, &[Row { cell: Cell::Patch, ..set(KEY, hlc, &patch.into_bytes()) }]);
}

fn read_projection(store: &Store, ids: &[ElementId]) -> Record {
    let mut bytes = Vec::new();
    ids.iter().for_each(|id| id.put(&mut bytes));
    store.read(KeyRef::new(0, KEY).with_projection(Projection::Elements(&bytes))).unwrap()
}

fn an_uncached_large_collection_is_readable_only_by_a_projection_or_a_blocking_read(disk: &Disk) {
    let (store, key) = (open(disk), KeyRef::new(0, KEY));
    let all_elements: Vec<(ElementId, bool)> =
        (0..9).map(|number| (element_id(ElementKind::Set, number), true)).collect();
    write_elements(&store, 1, &all_elements[..3]);
    drop(store);
    let store = open(disk);
    assert!(store.read_unless_large(key, true).unwrap().is_some(), "a small collection is read directly");
    write_elements(&store, 2, &all_elements[3..]);
    drop(store);
    let store = open(disk);
    assert!(store.try_read(key).unwrap().is_none() && store.read_unless_large(key, true).unwrap().is_none());
    let projection =
        read_projection(&store, &[element_id(ElementKind::Set, 4), element_id(ElementKind::Set, 100)]);
    let elements = projection.elements().unwrap();
    assert_eq!(
        (
            elements.len(ElementKind::Set),
            elements.has_any(ElementKind::Set),
            elements.has_any(ElementKind::Hash)
        ),
        (1, true, false)
    );
    assert!(projection.is_live(UnixMillis(1)) && projection.bytes() < 1_000);
    assert!(
        store.read_unless_large(key, true).unwrap().is_none(),
        "a projection is not cached as the whole record"
    );
    assert_eq!(store.load(key).unwrap().elements().map(|elements| elements.len(ElementKind::Set)), Some(9));
    assert!(store.try_read(key).unwrap().is_some(), "the full read has cached the collection");
}

fn a_projection_is_the_same_whether_it_is_read_from_the_cache_or_from_disk(disk: &Disk) {
    let mut store = open(disk);
    let id_at = |kind, number: u64| element_id(kind, (number * 37 % 11) as u8);
    for number in 1..200 {
        let kind = [ElementKind::Hash, ElementKind::Set, ElementKind::List][(number * 7 % 13 % 3) as usize];
        match number % 23 {
            0 => commit(&store, &[delete(KEY, number)]),
            5 => commit(&store, &[set(KEY, number, b"string")]),
            _ => write_elements(
                &store,
                number,
                &[(id_at(kind, number), number % 3 > 0), (id_at(kind, number + 5), number % 5 > 0)],
            ),
        }
        if number % 9 > 0 {
            continue;
        }
        let requested_ids = [
            id_at(ElementKind::Hash, number),
            id_at(ElementKind::Set, number + 1),
            id_at(ElementKind::Set, number + 2),
        ];
        let projections = |store: &Store| {
            [&requested_ids[..], &requested_ids[..1], &[]].map(|ids| read_projection(store, ids))
        };
        drop(store);
        let from_disk = projections(&disk.open_with(|options| options.row_cache_bytes = 0).unwrap());
        store = open(disk);
        let whole_record = store.load(KeyRef::new(0, KEY)).unwrap();
        for (from_cache, from_disk) in projections(&store).into_iter().zip(from_disk) {
            assert_eq!((from_cache.digest(), &from_cache), (from_disk.digest(), &from_disk), "{number}");
            assert_eq!(Record::decode(from_cache.encoded()).unwrap(), from_cache);
            assert_eq!(
                whole_record.collection_kind(UnixMillis(1)),
                from_cache.collection_kind(UnixMillis(1)),
                "{number}"
            );
        }
    }
}

/// During a network partition, one side wrote a string and the other side wrote a set to the same key.
/// Clients see only the string, which is *long*: it has more than 1 MiB. Every projection includes the whole
/// string, so that repair can send the string to a replica that lacks it.
fn a_projection_includes_a_long_string_that_hides_the_collection(disk: &Disk) {
    let (store, value) = (open(disk), vec![b'x'; 3 << 20]);
    commit(&store, &[set(KEY, 1, &value)]);
    write_elements(
        &store,
        2,
        &(0..9).map(|number| (element_id(ElementKind::Set, number), true)).collect::<Vec<_>>(),
    );
    drop(store);
    let projection = read_projection(&open(disk), &[element_id(ElementKind::Set, 4)]);
    assert_eq!(projection.register().unwrap().value, Some(&value[..]));
    assert_eq!(projection.elements().map(|elements| elements.len(ElementKind::Set)), Some(1));
}

fn a_collection_can_be_cached_while_writes_keep_arriving(disk: &Disk) {
    let (store, key) = (open(disk), KeyRef::new(0, KEY));
    let all_elements: Vec<(ElementId, bool)> =
        (0..200).map(|number| (element_id(ElementKind::Set, number), true)).collect();
    write_elements(&store, 1, &all_elements);
    drop(store);
    let store = open(disk);
    let is_done = AtomicBool::default();
    let (started_sender, started_receiver) = mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut hlc = 2;
            while !is_done.load(Ordering::SeqCst) {
                write_elements(
                    &store,
                    hlc,
                    &[(element_id(ElementKind::Set, (hlc % 250) as u8), hlc % 2 == 0)],
                );
                hlc += 1;
                let _ = started_sender.send(());
            }
        });
        started_receiver.recv().unwrap();
        let is_cached = (0..1_000).any(|_| {
            store.load(key).unwrap();
            store.try_read(key).unwrap().is_some()
        });
        is_done.store(true, Ordering::SeqCst);
        assert!(is_cached);
    });
    let from_cache = store.load(key).unwrap().into_resident().unwrap();
    drop(store);
    assert_eq!(open(disk).read(key).unwrap(), from_cache);
}

fn a_size_measurement_counts_only_live_elements_and_reclamation_removes_the_others(disk: &Disk) {
    let store = open(disk);
    let request = MeasureRequest {
        from: 0,
        keys_max: 9,
        now: UnixMillis(0),
        selected_slots: SlotSet::default(),
        with_samples: false,
    };
    let sizes = [1, 2, 3, 4, 5, 6].map(|number| {
        write_elements(&store, number.into(), &[(element_id(ElementKind::Set, number), true)]);
        store.measure(&request).unwrap().bytes
    });
    let element_bytes = sizes[1] - sizes[0];
    assert!(
        element_bytes > 0 && sizes.windows(2).all(|pair| pair[1] - pair[0] == element_bytes),
        "{sizes:?}"
    );
    commit(&store, &[delete(KEY, 7)]);
    assert_eq!(store.measure(&request).unwrap().bytes, 0);
    assert!(store.reclaim(store.compaction_range(0, u64::MAX).unwrap(), 0, &AtomicBool::new(false)).unwrap());
    assert_eq!(store.stats().engine.rows_estimated, 1, "only the tombstone remains");
}
