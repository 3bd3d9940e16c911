//! Tests of large collections. A read of the whole collection reports when it is not in memory, and a
//! projection returns the named elements.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use crate::common::{Disk, commit, contract, delete, read, set};
use gyre_storage::{
    Cell, Extent, KeyRef, Kind, Patch, Place, Record, Row, SlotSet, Store, UnixMillis, Weigh,
};

const KEY: &[u8] = b"large";
/// Collections with more elements than this are large.
const LARGE: usize = 3;

contract! {
    a_large_collection_is_read_in_part_or_waited_for,
    a_part_is_the_same_from_memory_and_from_disk,
    a_collection_that_is_written_all_the_time_comes_into_memory,
    a_long_string_that_hides_a_large_collection_is_whole,
    a_collection_weighs_as_its_elements_until_it_is_deleted_and_they_go,
}

fn open(disk: &Disk) -> Store {
    disk.open_with(|options| options.large_elements = LARGE).unwrap()
}

fn place(kind: Kind, number: u8) -> Place {
    Place { kind, at: u128::from(number) << 120 }
}

/// Adds elements, or deletes them.
fn change(store: &Store, hlc: u64, elements: &[(Place, bool)]) {
    let mut patch = Patch::default();
    for (place, is_there) in elements {
        if *is_there { patch.put(*place, b"name", &hlc.to_be_bytes()) } else { patch.delete(*place) }
    }
    commit(store, &[Row { cell: Cell::Patch, ..set(KEY, hlc, &patch.into_bytes()) }]);
}

fn read_at(store: &Store, places: &[Place]) -> Record {
    let mut bytes = Vec::new();
    places.iter().for_each(|place| place.put(&mut bytes));
    store.read(KeyRef::new(0, KEY).to(Extent::Places(&bytes))).unwrap()
}

fn a_large_collection_is_read_in_part_or_waited_for(disk: &Disk) {
    let (store, key) = (open(disk), KeyRef::new(0, KEY));
    let all: Vec<(Place, bool)> = (0..9).map(|number| (place(Kind::Set, number), true)).collect();
    change(&store, 1, &all[..3]);
    drop(store);
    let store = open(disk);
    assert!(store.read_ready(key, true).unwrap().is_some(), "a small collection is read directly");
    change(&store, 2, &all[3..]);
    drop(store);
    let store = open(disk);
    assert!(store.try_read(key).unwrap().is_none() && store.read_ready(key, true).unwrap().is_none());
    let part = read_at(&store, &[place(Kind::Set, 4), place(Kind::Set, 100)]);
    let elements = part.elements().unwrap();
    assert_eq!(
        (elements.len(Kind::Set), elements.has_any(Kind::Set), elements.has_any(Kind::Hash)),
        (1, true, false)
    );
    assert!(part.is_live(UnixMillis(1)) && part.bytes() < 1_000);
    assert!(store.read_ready(key, true).unwrap().is_none(), "a projection is not cached as the whole record");
    assert_eq!(store.read(key).unwrap().elements().map(|elements| elements.len(Kind::Set)), Some(9));
    assert!(store.try_read(key).unwrap().is_some(), "the full read has cached the collection");
}

fn a_part_is_the_same_from_memory_and_from_disk(disk: &Disk) {
    let mut store = open(disk);
    let at = |kind, number: u64| place(kind, (number * 37 % 11) as u8);
    for number in 1..200 {
        let kind = [Kind::Hash, Kind::Set, Kind::List][(number * 7 % 13 % 3) as usize];
        match number % 23 {
            0 => commit(&store, &[delete(KEY, number)]),
            5 => commit(&store, &[set(KEY, number, b"string")]),
            _ => change(
                &store,
                number,
                &[(at(kind, number), number % 3 > 0), (at(kind, number + 5), number % 5 > 0)],
            ),
        }
        if number % 9 > 0 {
            continue;
        }
        let wanted = [at(Kind::Hash, number), at(Kind::Set, number + 1), at(Kind::Set, number + 2)];
        let parts = |store: &Store| [&wanted[..], &wanted[..1], &[]].map(|places| read_at(store, places));
        drop(store);
        let cold = parts(&disk.open_with(|options| options.row_cache_bytes = 0).unwrap());
        store = open(disk);
        let whole = read(&store, KEY);
        for (warm, cold) in parts(&store).into_iter().zip(cold) {
            assert_eq!((warm.digest(), &warm), (cold.digest(), &cold), "{number}");
            assert_eq!(Record::decode(warm.encoded()).unwrap(), warm);
            assert_eq!(whole.kind(UnixMillis(1)), warm.kind(UnixMillis(1)), "{number}");
        }
    }
}

/// The two sides of a partition wrote a string and a set to the same key. Every projection includes the whole
/// string, so that a replica that lacks it receives it.
fn a_long_string_that_hides_a_large_collection_is_whole(disk: &Disk) {
    let (store, value) = (open(disk), vec![b'x'; 3 << 20]);
    commit(&store, &[set(KEY, 1, &value)]);
    change(&store, 2, &(0..9).map(|number| (place(Kind::Set, number), true)).collect::<Vec<_>>());
    drop(store);
    let part = read_at(&open(disk), &[place(Kind::Set, 4)]);
    assert_eq!(part.register().unwrap().value, Some(&value[..]));
    assert_eq!(part.elements().map(|elements| elements.len(Kind::Set)), Some(1));
}

fn a_collection_that_is_written_all_the_time_comes_into_memory(disk: &Disk) {
    let (store, key) = (open(disk), KeyRef::new(0, KEY));
    let all: Vec<(Place, bool)> = (0..200).map(|number| (place(Kind::Set, number), true)).collect();
    change(&store, 1, &all);
    drop(store);
    let store = open(disk);
    let is_over = AtomicBool::default();
    let (say_begun, begun) = mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut hlc = 2;
            while !is_over.load(Ordering::SeqCst) {
                change(&store, hlc, &[(place(Kind::Set, (hlc % 250) as u8), hlc % 2 == 0)]);
                hlc += 1;
                let _ = say_begun.send(());
            }
        });
        begun.recv().unwrap();
        let is_warm = (0..1_000).any(|_| {
            store.warm(key).unwrap();
            store.try_read(key).unwrap().is_some()
        });
        is_over.store(true, Ordering::SeqCst);
        assert!(is_warm);
    });
    let warm = store.try_read(key).unwrap().unwrap();
    drop(store);
    assert_eq!(open(disk).read(key).unwrap(), warm);
}

fn a_collection_weighs_as_its_elements_until_it_is_deleted_and_they_go(disk: &Disk) {
    let store = open(disk);
    let all = Weigh { from: 0, keys: 9, now: UnixMillis(0), chosen: SlotSet::default(), with_samples: false };
    let weights = [1, 2, 3, 4, 5, 6].map(|number| {
        change(&store, number.into(), &[(place(Kind::Set, number), true)]);
        store.weigh(&all).unwrap().bytes
    });
    let each = weights[1] - weights[0];
    assert!(each > 0 && weights.windows(2).all(|two| two[1] - two[0] == each), "{weights:?}");
    commit(&store, &[delete(KEY, 7)]);
    assert_eq!(store.weigh(&all).unwrap().bytes, 0);
    store.compact().unwrap();
    assert_eq!(store.stats().engine.rows_estimated, 1, "only the tombstone remains");
}
