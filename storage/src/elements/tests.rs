//! Checks that the merge of collection elements obeys the CRDT laws, and that a store returns the same
//! records as a simple model, whether the store reads from memory or from disk.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::element::decode_score;
use super::*;
use crate::engine::memory::MemoryDisk;
use crate::key::KeyRef;
use crate::options::StoreOptions;
use crate::purge::GcWatermark;
use crate::record::{Record, ValueView};
use crate::row::{Body, Cell, Row};
use crate::scan::PREFIX_END;
use crate::slots::{SlotRange, SlotSet};
use crate::store::Store;
use crate::tree::PrefixRange;

fn key() -> KeyRef<'static> {
    KeyRef::new(0, b"k")
}

fn version(hlc: u64) -> Version {
    Version { hlc: Hlc(hlc), node: hlc % 3 }
}

/// A write to the key.
#[derive(Clone, Debug)]
enum Step {
    Patch(BTreeMap<u8, Option<u8>>),
    Set,
    Delete,
    Expire(Option<u64>),
}

fn steps() -> impl Strategy<Value = Vec<(u64, Step)>> {
    let step = prop_oneof![
        6 => prop::collection::btree_map(0u8..6, any::<Option<u8>>(), 1..4).prop_map(Step::Patch),
        1 => Just(Step::Set),
        1 => Just(Step::Delete),
        1 => any::<Option<u64>>().prop_map(Step::Expire),
    ];
    // The timestamps are generated as the keys of a map, so that all versions are unique.
    prop::collection::btree_map(1u64..60, step, 0..14).prop_map(|steps| steps.into_iter().collect())
}

/// Calls `work` with the row that `step` writes at the timestamp `hlc`.
fn with_row(hlc: u64, step: &Step, work: impl FnOnce(&Row<'_>)) {
    let mut patch = Patch::default();
    match step {
        Step::Patch(elements) => {
            for (name, value) in elements {
                let kind = if *name < 5 { ElementKind::Hash } else { ElementKind::SortedSet };
                let id = ElementId::from_name(kind, &[*name]);
                let score = encode_score(f64::from(value.unwrap_or_default())).to_be_bytes();
                match value {
                    Some(value) if kind == ElementKind::Hash => patch.put(id, &[*name], &[*value]),
                    Some(_) => patch.put(id, &[*name], &score),
                    None => patch.delete(id),
                }
            }
        }
        Step::Expire(expiry) => patch.set_expiry(expiry.map(UnixMillis)),
        Step::Set | Step::Delete => {}
    }
    let patch = patch.into_bytes();
    let (cell, body) = match step {
        Step::Set => (Cell::Register, Body::Value(b"string")),
        Step::Delete => (Cell::Register, Body::Tombstone),
        Step::Patch(_) | Step::Expire(_) => (Cell::Patch, Body::Value(&patch)),
    };
    work(&Row { key: key(), cell, version: version(hlc), expiry: None, body });
}

fn record_of(steps: &[(u64, Step)]) -> Record {
    let mut record = Record::ABSENT;
    for (hlc, step) in steps {
        with_row(*hlc, step, |row| record = record.merge(&Record::from_row(row)));
    }
    record
}

fn commit(store: &Store, row: &Row<'_>) {
    let mut batch = store.batch();
    batch.push(row);
    store.commit(&mut batch).unwrap();
}

/// Creates a store without a row cache, and commits `steps` to it. The store treats a collection as *large*
/// if it has more than `large_collection_threshold` elements, and then reads it by a different code path.
fn store_of(steps: &[(u64, Step)], large_collection_threshold: usize) -> Store {
    let options = StoreOptions { row_cache_bytes: 0, large_collection_threshold, ..StoreOptions::new("") };
    let store = Store::open_memory(&MemoryDisk::new(), &options).unwrap();
    steps.iter().for_each(|(hlc, step)| with_row(*hlc, step, |row| commit(&store, row)));
    store
}

/// The properties of `record` that all replicas must agree on: its value, the names and values of its
/// elements, its digest, and its expiry.
#[allow(clippy::type_complexity)]
fn visible_state(
    record: &Record,
) -> (Option<ValueView<'_>>, Vec<(Vec<u8>, Vec<u8>)>, u64, Option<UnixMillis>) {
    let elements = record.elements().into_iter().flat_map(|elements| elements.live.iter_from(0));
    let pairs = elements.map(|element| (element.name().to_vec(), element.value().to_vec())).collect();
    (record.view(UnixMillis(0)), pairs, record.digest(), record.expiry(UnixMillis(0)))
}

proptest! {
    #[test]
    fn rows_merge_to_the_same_record_in_any_order(steps in steps(), rotations: Vec<prop::sample::Index>) {
        let (in_order_record, mut shuffled) = (record_of(&steps), steps.clone());
        for index in rotations {
            let index = index.index(shuffled.len() + 1);
            shuffled.rotate_left(index);
            // A row may be delivered twice.
            shuffled.extend(steps.first().cloned());
        }
        let shuffled = record_of(&shuffled);
        assert_eq!(visible_state(&shuffled), visible_state(&in_order_record));
        assert_eq!(Record::decode(in_order_record.encoded()).unwrap(), in_order_record);
        let mut rebuilt_record = Record::ABSENT;
        in_order_record.for_each_row(key(), |row| rebuilt_record = rebuilt_record.merge(&Record::from_row(row)));
        assert_eq!(rebuilt_record, in_order_record);
        assert_eq!(visible_state(&shuffled.merge(&in_order_record)), visible_state(&in_order_record));
        assert!(in_order_record.rows(key()).all(|row| shuffled.covers(&row)));
        assert_eq!(in_order_record.rows_missing_in(&shuffled, key()).count(), 0);
    }

    #[test]
    fn replicas_converge_after_exchanging_the_elements_whose_bucket_digests_differ(
        steps in steps(), step_masks: [u16; 2]
    ) {
        // `step_masks` has one bit mask for each of the two replicas. A mask selects the steps that its
        // replica has received.
        let selected_steps = |step_mask: u16| -> Vec<_> {
            steps.iter().enumerate().filter(|(index, _)| step_mask >> index & 1 > 0).map(|(_, step)| step.clone()).collect()
        };
        let merged_record = record_of(&selected_steps(step_masks[0] | step_masks[1]));
        let [store_a, store_b] = step_masks.map(|step_mask| store_of(&selected_steps(step_mask), 1));
        let diff = store_a.bucket_digests(key()).unwrap().diff(&store_b.bucket_digests(key()).unwrap());
        for (sender, receiver) in [(&store_a, &store_b), (&store_b, &store_a)] {
            let mut next = Some(ElementId::FIRST);
            while let Some(from) = next {
                let page = sender.elements_page(key(), &diff, from, 0).unwrap();
                page.record.rows(key()).for_each(|row| commit(receiver, &row));
                next = page.next;
            }
        }
        assert_eq!(visible_state(&store_a.read(key()).unwrap()), visible_state(&merged_record));
        assert_eq!(visible_state(&store_b.read(key()).unwrap()), visible_state(&merged_record));
    }

    #[test]
    fn a_key_has_the_same_state_whether_or_not_it_is_read_as_a_large_collection(
        steps in steps(), flushdb_hlc in 0u64..40
    ) {
        let [state_as_large, state_as_small] = [0, usize::MAX].map(|large_collection_threshold| {
            let store = store_of(&steps, large_collection_threshold);
            store.set_flush_versions(&[version(flushdb_hlc)]).unwrap();
            let states = store.key_states(PrefixRange::of_slot(key().slot()), 9).unwrap().states;
            let live = store.live_keys(0, 0, PREFIX_END, 9, 999, UnixMillis(0)).unwrap().keys;
            let states = Vec::from_iter(states.iter().map(|state| (state.digest, state.newest_version, state.has_value)));
            (states, Vec::from_iter(live.iter().map(|key| (key.digest, key.kind, key.expiry))))
        });
        assert_eq!(state_as_large, state_as_small);
    }

    #[test]
    fn a_key_in_an_incomplete_slot_can_be_loaded_whole(
        steps in steps(), large_collection_threshold in 0usize..9
    ) {
        let store = store_of(&steps, large_collection_threshold);
        let slots = SlotSet::from_ranges(&[SlotRange { first: key().slot(), last: key().slot() }]);
        store.mark_incomplete(&slots).unwrap();
        let record = store.load_even_if_incomplete(key()).unwrap();
        assert_eq!(visible_state(&record), visible_state(&record_of(&steps)));
    }

    #[test]
    fn tombstone_gc_resurrects_no_element_and_leaves_no_old_tombstone(
        steps in steps(), hlc in 1u64..70, large_collection_threshold in 0usize..9
    ) {
        let (store, hlc) = (store_of(&steps, large_collection_threshold), Hlc(hlc));
        let watermark = GcWatermark { hidden: hlc, confirmed: hlc, purgeable: hlc };
        store.raise_gc_watermarks(&[(key().slot(), watermark)]).unwrap();
        store.purge(key().slot(), None, 9).unwrap();
        let stored_record = store.scan(None, 0, PREFIX_END, 9, 999, true).unwrap().entries.pop().unwrap_or_default().2;
        assert_eq!(visible_state(&stored_record).1, visible_state(&record_of(&steps)).1);
        assert!(!stored_record.elements().is_some_and(|elements| elements.has_tombstones_up_to(hlc)));
    }

    #[test]
    fn a_read_returns_the_merge_of_all_written_rows_even_after_restarts_and_flushdb(
        steps in steps(), restart_mask in any::<u16>(), flushdb_mask in any::<u16>()
    ) {
        let disk = MemoryDisk::new();
        let options = StoreOptions { row_cache_bytes: 1 << 20, ..StoreOptions::new("") };
        let mut store = Store::open_memory(&disk, &options).unwrap();
        let mut flushdb_version = Version::ZERO;
        for (number, (hlc, step)) in steps.iter().enumerate() {
            let mut batch = store.batch();
            with_row(*hlc, step, |row| batch.push(row));
            store.commit(&mut batch).unwrap();
            if restart_mask >> (number % 16) & 1 == 1 {
                drop(store);
                store = Store::open_memory(&disk, &options).unwrap();
            }
            if flushdb_mask >> (number % 16) & 3 == 3 {
                flushdb_version = version(*hlc);
                store.set_flush_versions(&[flushdb_version]).unwrap();
            }
            let expected = record_of(&steps[..=number]).apply_flush_version(flushdb_version);
            let actual = store.read(key()).unwrap();
            assert_eq!(visible_state(&actual), visible_state(&expected), "{steps:?}");
            let keys = store.live_keys(0, 0, PREFIX_END, 9, usize::MAX, UnixMillis(0)).unwrap().keys;
            assert_eq!(keys.len(), usize::from(expected.view(UnixMillis(0)).is_some()));
        }
    }

    #[test]
    fn decoding_corrupt_patches_and_records_never_panics(bytes: Vec<u8>, corruption in any::<(prop::sample::Index, u8)>(), steps in steps()) {
        let _ = Patch::decode(&bytes, version(1));
        let mut encoded = record_of(&steps).encoded().to_vec();
        if !encoded.is_empty() {
            let index = corruption.0.index(encoded.len());
            encoded[index] ^= corruption.1;
            let _ = Record::decode(&encoded).map(|record| visible_state(&record).2);
        }
    }
}

#[test]
fn encoded_scores_sort_in_numeric_order() {
    let scores = [f64::NEG_INFINITY, -1e300, -2.5, -0.1, 0.0, 1e-300, 3.0, f64::INFINITY];
    let keys = scores.map(encode_score);
    assert!(keys.is_sorted() && encode_score(-0.0) == encode_score(0.0));
    assert_eq!(keys.map(decode_score), scores);
}

#[test]
fn a_nonblocking_read_does_not_load_a_large_collection() {
    let disk = MemoryDisk::new();
    let options = StoreOptions::new("");
    for (member_count, is_small) in [(4_000u64, true), (5_000, false)] {
        let store = Store::open_memory(&disk, &options).unwrap();
        let mut patch = Patch::default();
        (0..member_count)
            .for_each(|member| patch.put(ElementId { kind: ElementKind::Set, raw: member.into() }, b"", b""));
        let (patch, version) = (patch.into_bytes(), version(member_count));
        let mut batch = store.batch();
        batch.push(&Row { key: key(), cell: Cell::Patch, version, expiry: None, body: Body::Value(&patch) });
        store.commit(&mut batch).unwrap();
        drop(store);
        let store = Store::open_memory(&disk, &options).unwrap();
        assert_eq!(store.try_read(key()).unwrap().is_some(), is_small);
        assert_eq!(store.read(key()).unwrap().elements().unwrap().len(ElementKind::Set) as u64, member_count);
    }
}

#[test]
fn the_score_index_drops_old_scores_and_removed_members() {
    let mut elements = Elements::default();
    let mut set_score = |name: &[u8], score: Option<f64>| -> Vec<f64> {
        let id = ElementId::from_name(ElementKind::SortedSet, name);
        let member =
            score.map(|score| Element::new(id, version(1), name, &encode_score(score).to_be_bytes()));
        elements.overwrite(id, version(1), member.as_ref());
        elements.members_from_rank(0).map(Element::score).collect()
    };
    assert_eq!(set_score(b"a", Some(1.0)), [1.0]);
    assert_eq!(set_score(b"b", Some(2.0)), [1.0, 2.0]);
    assert_eq!(set_score(b"a", Some(3.0)), [2.0, 3.0]);
    assert_eq!(set_score(b"b", None), [3.0]);
}
