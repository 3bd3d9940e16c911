//! Tests of the reads with which hint replay and repair fetch many neighboring keys.

use gyre_storage::{Cell, ElementId, ElementKind, KeyRef, PART_BYTES, Patch, Row, Version};
use proptest::prelude::*;

use crate::common::{Disk, commit, counter, delete, set};

/// Writes a key of the kind that `number` selects, or none.
fn write_key(store: &gyre_storage::Store, name: &[u8], number: u8) {
    let mut patch = Patch::default();
    (0..number)
        .for_each(|member| patch.put(ElementId::from_name(ElementKind::Set, &[member]), &[member], b""));
    match number {
        0 => commit(store, &[set(name, 1, &vec![0; PART_BYTES + 1])]),
        1..20 => commit(store, &[Row { cell: Cell::Patch, ..set(name, 1, &patch.into_bytes()) }]),
        20..30 => commit(store, &[set(name, 1, b"old"), delete(name, 2)]),
        30..40 => commit(store, &[counter(name, 1, 1, Version::ZERO, 5)]),
        40..160 => commit(store, &[set(name, 1, b"old"), set(name, 2, name)]),
        _ => {}
    }
}

proptest! {
    #[test]
    fn a_scan_returns_the_same_records_as_separate_reads(
        kinds in prop::collection::vec(any::<u8>(), 100),
        requested in prop::collection::vec(0..100usize, 0..150),
    ) {
        let (disk, names) = (Disk::memory(), Vec::from_iter((0..100).map(|number| format!("{number}"))));
        let open = || disk.open_with(|options| options.large_collection_threshold = 8).unwrap();
        let store = open();
        names.iter().zip(kinds).for_each(|(name, kind)| write_key(&store, name.as_bytes(), kind));
        drop(store);
        let store = open();
        let keys = Vec::from_iter(requested.into_iter().map(|index| KeyRef::new(0, names[index].as_bytes())));
        let read_each = || Vec::from_iter(keys.iter().map(|&key| store.read_for_repair(key).unwrap()));
        let expected = read_each();
        prop_assert!(store.read_all_for_repair(&keys).unwrap() == expected);
        store.read_ahead(keys.iter().copied());
        prop_assert!(read_each() == expected);
    }
}
