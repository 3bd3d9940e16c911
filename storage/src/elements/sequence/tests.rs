//! Tests of the B-tree, against a `BTreeMap`.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

impl Codec for usize {
    fn encode(&self, out: &mut Vec<u8>) {
        crate::varint::put(out, *self as u64);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<usize, Malformed> {
        usize::try_from(reader.varint()?).map_err(|_| Malformed)
    }
}

impl Codec for (usize, usize) {
    fn encode(&self, out: &mut Vec<u8>) {
        [self.0, self.1].iter().for_each(|number| number.encode(out));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<(usize, usize), Malformed> {
        Ok((usize::decode(reader)?, usize::decode(reader)?))
    }
}

impl Item for (usize, usize) {
    type Key = usize;

    fn key(&self) -> &usize {
        &self.0
    }
}

impl Key for usize {
    /// Deliberately not uniform, so that the search's first guess is often wrong.
    fn interpolation_key(&self) -> u64 {
        (*self as u64).pow(3)
    }
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Put(usize),
    Append,
    Remove(prop::sample::Index),
    Snapshot,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        4 => (0usize..9_000).prop_map(Step::Put),
        3 => Just(Step::Append),
        4 => any::<prop::sample::Index>().prop_map(Step::Remove),
        1 => Just(Step::Snapshot),
    ];
    prop::collection::vec(step, 0..900)
}

fn assert_matches_model(sequence: &Sequence<(usize, usize)>, model: &BTreeMap<usize, usize>) {
    let items: Vec<(usize, usize)> = model.iter().map(|(key, value)| (*key, *value)).collect();
    assert_eq!(sequence.len(), items.len());
    assert!(sequence.iter_from(0).eq(&items));
    let middle = items.len() / 2;
    assert!(sequence.iter_from(middle).eq(&items[middle..]));
    assert_eq!((sequence.nth(middle), sequence.nth(items.len())), (items.get(middle), None));
    for (rank, item) in items.iter().enumerate() {
        assert_eq!((sequence.get(&item.0), sequence.rank(&item.0)), (Some(item), rank));
    }
}

#[test]
fn a_search_needs_logarithmically_many_probes_even_if_its_guess_is_wrong() {
    for (key, target) in (0..=NODE_ENTRIES_MAX).flat_map(|target| [(0, target), (2_600_000, target)]) {
        let probes = std::cell::Cell::new(0);
        let found = Search::<(usize, usize)>::new(&key).partition_point(NODE_ENTRIES_MAX, |index| {
            probes.update(|count| count + 1);
            index < target
        });
        assert_eq!(found, target);
        assert!(probes.get() <= 2 * NODE_ENTRIES_MAX.ilog2() + 2, "{probes:?} probes for {target}");
    }
}

#[test]
fn a_leaf_holds_few_long_items() {
    use crate::elements::Element;
    let element = |index| {
        Element::new(crate::ChunkGeneration::default().chunk(index), crate::Version::ZERO, b"", &[0; 4 << 10])
    };
    let mut inserted = Sequence::default();
    (0..50).for_each(|index| drop(inserted.put(element(index * 7 % 50))));
    for sequence in [inserted, (0..50).map(element).collect()] {
        assert!(sequence.root.unwrap().children().iter().all(|leaf| leaf.len <= 4));
    }
}

#[test]
fn the_branches_of_a_score_index_hold_only_prefixes_of_long_members() {
    use crate::elements::element::ScoredMember;
    use crate::elements::{Element, ElementId, encode_score};
    fn branch_bytes(node: &Node<ScoredMember>) -> usize {
        let below = node.children().iter().map(|child| branch_bytes(&follow(&child.link, None)));
        node::key_bytes(node.children()) + below.sum::<usize>()
    }
    // Groups of 50 members have the same score. Some names are prefixes of others.
    let member = |number: u16| {
        let name =
            [&(number / 2).to_be_bytes()[..], &[b'x'; 9_000][..usize::from(number % 2) * 9_000]].concat();
        let score = encode_score(f64::from(number / 50)).to_be_bytes();
        ScoredMember(Element::new(ElementId::FIRST, crate::Version::ZERO, &name, &score))
    };
    let mut inserted = Sequence::default();
    (0..1_000).rev().for_each(|index| drop(inserted.put(member(index * 37 % 1_000))));
    for mut sequence in [inserted, (0..1_000).map(member).collect()] {
        let mut model = BTreeMap::from_iter((0..1_000).map(|number| (number, member(number))));
        for step in 0..3_000_u32 {
            let number = u16::try_from(step * step % 997).unwrap();
            if model.remove(&number).is_some() {
                assert!(sequence.remove(&member(number)).is_some());
            } else {
                assert!(sequence.put(member(number)).is_none());
                model.insert(number, member(number));
            }
        }
        assert!(model.values().enumerate().all(|(rank, member)| sequence.rank(member) == rank));
        assert!(model.values().all(|member| sequence.get(member).is_some()));
        assert_eq!(branch_bytes(sequence.root.as_ref().unwrap()), 0);
    }
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_make_the_page_decoder_panic(bytes: Vec<u8>, is_leaf: bool) {
        let _ = Node::<crate::elements::Element>::decode(PageId::new(1_000, is_leaf), &bytes);
    }

    #[test]
    fn a_sequence_behaves_like_an_ordered_map_and_clones_are_unaffected_by_updates(
        initial_len in 0usize..3_000, steps in steps(), probes: Vec<u16>
    ) {
        let mut model: BTreeMap<usize, usize> = (0..initial_len).map(|number| (number * 3, 0)).collect();
        let mut sequence: Sequence<(usize, usize)> = model.iter().map(|(key, value)| (*key, *value)).collect();
        let mut snapshots = Vec::new();
        for (number, step) in steps.into_iter().enumerate() {
            let next_key = model.last_key_value().map_or(0, |(key, _)| key + 1);
            match step {
                Step::Put(key) => {
                    let previous = model.insert(key, number);
                    assert_eq!(sequence.put((key, number)), previous.map(|previous| (key, previous)));
                }
                Step::Append => {
                    model.insert(next_key, number);
                    assert_eq!(sequence.put((next_key, number)), None);
                }
                Step::Remove(key_index) if !model.is_empty() => {
                    let key = *model.keys().nth(key_index.index(model.len())).unwrap();
                    assert_eq!(sequence.remove(&key), model.remove(&key).map(|value| (key, value)));
                }
                Step::Remove(_) => assert_eq!(sequence.remove(&0), None),
                Step::Snapshot => snapshots.push((sequence.clone(), model.clone())),
            }
        }
        for key in probes.into_iter().map(usize::from) {
            let lookup_result = (sequence.get(&key).copied(), sequence.rank(&key));
            assert_eq!(lookup_result, (model.get(&key).map(|value| (key, *value)), model.range(..key).count()));
        }
        snapshots.push((sequence, model));
        snapshots.iter().for_each(|(sequence, model)| assert_matches_model(sequence, model));
    }
}
