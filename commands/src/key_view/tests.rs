//! Tests that a list behaves like a `Vec` regardless of which nodes write to it, and that it is stored in few
//! rows. These tests count each element, each tombstone and each trim watermark as one row.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const LIST: ElementKind = ElementKind::List;

#[derive(Clone, Copy, Debug)]
enum Step {
    Push(End),
    Insert(usize),
    Set(usize),
    Remove(usize),
    /// Commits the changes and starts a new command.
    Commit,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        3 => prop_oneof![Just(Step::Push(End::Left)), Just(Step::Push(End::Right))],
        3 => any::<usize>().prop_map(Step::Insert),
        3 => Just(Step::Insert(3)),
        1 => any::<usize>().prop_map(Step::Set),
        2 => any::<usize>().prop_map(Step::Remove),
        1 => Just(Step::Commit),
    ];
    prop::collection::vec(step, 0..400)
}

/// A view of `elements` for `actor` at time `now`.
fn key_view(elements: Elements, now: u64, actor: u64) -> KeyView {
    let env = CommandEnv { now: UnixMillis(now), actor, random_seed: 0 };
    KeyView::new(elements, None, env)
}

/// Applies the view's buffered changes to `elements` with the timestamp `clock`, and returns the number of
/// rows written.
fn commit(key_view: KeyView, elements: &mut Elements, clock: u64) -> usize {
    let patch = key_view.into_patch().into_bytes();
    let rows = Patch::decode(&patch, Version::ZERO).unwrap();
    for row in &rows {
        elements.put(row.id, Version { hlc: Hlc(clock), node: 1 }, row.content);
    }
    rows.len()
}

fn values(key_view: &KeyView) -> Vec<Vec<u8>> {
    key_view.iter(LIST, 0).map(|element| element.value().to_vec()).collect()
}

proptest! {
    #[test]
    fn a_list_behaves_like_a_vec(steps in steps(), actors: [u64; 2], ms_per_command in 0u64..3) {
        let (mut elements, mut clock, mut model) = (Elements::default(), 1, Vec::<Vec<u8>>::new());
        let mut list = key_view(Elements::default(), 1_000, actors[0]);
        for (number, step) in steps.into_iter().enumerate() {
            let value = number.to_string().into_bytes();
            match step {
                Step::Push(end) => {
                    list.push(end, &value);
                    model.insert(if end == End::Left { 0 } else { model.len() }, value);
                }
                Step::Insert(index) => {
                    let index = index % (model.len() + 1);
                    list.insert_in_list(index, &value);
                    model.insert(index, value);
                }
                Step::Set(index) if !model.is_empty() => {
                    let index = index % model.len();
                    assert!(list.set_in_list(index, &value));
                    model[index] = value;
                }
                Step::Remove(index) if !model.is_empty() => {
                    let index = index % model.len();
                    let id = list.iter(LIST, index).next().unwrap().id;
                    assert!(list.remove_by_id(id) && !list.remove_by_id(id));
                    model.remove(index);
                }
                Step::Set(_) | Step::Remove(_) => assert!(!list.set_in_list(0, &value)),
                Step::Commit => {
                    commit(list, &mut elements, clock);
                    clock += 1;
                    let actor = actors[usize::from(clock % 2 == 0)];
                    list = key_view(elements.clone(), 1_000 + clock * ms_per_command, actor);
                }
            }
            assert_eq!((values(&list), list.len(LIST)), (model.clone(), model.len()));
        }
        assert!(list.scan_all(LIST).reversed_if(true).map(|element| element.value().to_vec()).eq(model.iter().rev().cloned()));
        commit(list, &mut elements, clock);
        assert_eq!(values(&key_view(elements, 0, 0)), model);
    }
}

proptest! {
    /// Two nodes act as a list's primary, either in turn or, as during a network partition, at the same time.
    /// `sides` holds each node's copy of the list. Each step consists of a node, an action and an end of the
    /// list. The action is a number: push (0 to 2), pop (3 to 5), or merge the two copies (6).
    #[test]
    fn a_pushed_element_remains_until_it_is_popped(
        steps in prop::collection::vec((0usize..2, 0u8..7, any::<bool>()), 0..200), ms_per_command in 0u64..3
    ) {
        let mut sides = [Elements::default(), Elements::default()];
        let (mut log, mut pushed_values, mut popped_values) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
        for (number, (side, action, is_left)) in (1u64..).zip(steps) {
            let end = if is_left { End::Left } else { End::Right };
            let mut list = key_view(sides[side].clone(), 1_000 + number * ms_per_command, 70 + side as u64);
            match action {
                0..3 => {
                    list.push(end, &number.to_be_bytes());
                    pushed_values.insert(number.to_be_bytes().to_vec());
                }
                3..6 => {
                    let outermost = if is_left { list.iter(LIST, 0).next() } else { list.iter(LIST, 0).last() };
                    let Some((id, value)) = outermost.map(|outermost| (outermost.id, outermost.value().to_vec())) else { continue };
                    list.remove_by_id(id);
                    popped_values.insert(value);
                }
                _ => {
                    // The nodes exchange their rows and merge them by element ID.
                    let snapshots = sides.clone();
                    for (side, other_side) in [(0, 1), (1, 0)] {
                        for (id, version, content) in snapshots[other_side].rows() {
                            sides[side].put(id, version, content);
                        }
                    }
                    prop_assert_eq!(sides[0].digest(), sides[1].digest());
                    continue;
                }
            }
            let patch = list.into_patch().into_bytes();
            let version = Version { hlc: Hlc(number), node: side as u64 };
            for row in Patch::decode(&patch, version).unwrap() {
                sides[side].put(row.id, version, row.content);
            }
            log.push((version, patch));
        }
        // Applying all rows gives the same state in any order.
        let replayed = log.iter().rev().fold(Elements::default(), |mut elements, (version, patch)| {
            for row in Patch::decode(patch, *version).unwrap().into_iter().rev() {
                elements.put(row.id, *version, row.content);
            }
            elements
        });
        let remaining_values: BTreeSet<Vec<u8>> = replayed.iter(LIST, 0).map(|element| element.value().to_vec()).collect();
        prop_assert_eq!(remaining_values, pushed_values.difference(&popped_values).cloned().collect::<BTreeSet<_>>());
        for side in &sides {
            let mut merged = replayed.clone();
            for (id, version, content) in side.rows() {
                merged.put(id, version, content);
            }
            prop_assert_eq!(merged.digest(), replayed.digest());
        }
    }
}

#[test]
fn a_queue_that_has_run_for_a_year_does_not_accumulate_tombstones() {
    const STEPS: u64 = 365 * 24 * 60;
    const STEP_MS: u64 = 60_000;
    for (push_end, pop_end) in [(End::Left, End::Right), (End::Right, End::Left), (End::Left, End::Left)] {
        let mut elements = Elements::default();
        for number in 0..STEPS {
            // Commands run in bursts of 1,000 within one millisecond, with long pauses between the bursts.
            let now = number / 1_000 * 1_000 * STEP_MS;
            let mut list = key_view(elements.clone(), now, 7);
            if number % 20 < 10 {
                list.push(push_end, b"job");
            } else {
                let outermost =
                    if pop_end == End::Left { list.iter(LIST, 0).next() } else { list.iter(LIST, 0).last() };
                let id = outermost.unwrap().id;
                list.remove_by_id(id);
            }
            commit(list, &mut elements, number + 1);
            assert!(elements.rows().count() <= 12, "push {push_end:?}, pop {pop_end:?}, command {number}");
        }
    }
}

/// List elements are ordered by ID. When there is no room for a new ID between two neighbors, an insert
/// *relabels* the nearby elements: it rewrites them with new IDs.
#[test]
fn repeated_inserts_at_one_position_relabel_few_elements() {
    for (name, actor, pattern) in [("after", 1, 1), ("before", u64::MAX, 0), ("alternating", 1 << 40, 2)] {
        let (mut elements, mut rows_written, mut index) = (Elements::default(), 0, 50);
        let mut list = key_view(Elements::default(), 1_000, actor);
        (0..100).for_each(|_| list.push(End::Right, b"old"));
        commit(list, &mut elements, 1);
        let mut model = values(&key_view(elements.clone(), 0, 0));
        for number in 0..5_000u32 {
            let value = number.to_string().into_bytes();
            let mut list = key_view(elements.clone(), 1_000, actor);
            list.insert_in_list(index, &value);
            model.insert(index, value);
            rows_written += commit(list, &mut elements, 2 + u64::from(number));
            // The next element is inserted after this one if `pattern` is 1, before it if `pattern` is 0, and
            // alternately before and after it if `pattern` is 2.
            index += if pattern == 2 { (number % 2) as usize } else { pattern };
        }
        assert_eq!(values(&key_view(elements, 0, 0)), model, "{name}");
        assert!(rows_written < 5_000 * 20, "{name}: {rows_written} rows");
    }
}

proptest! {
    #[test]
    fn ranks_in_a_sorted_set_reflect_uncommitted_changes(steps in prop::collection::vec((0..8, 0..9_u8, 0..4_u8), 0..200)) {
        let (mut elements, mut model) = (Elements::default(), BTreeMap::new());
        let mut view = key_view(elements.clone(), 1, 1);
        for (clock, (action, name, score)) in (1..).zip(steps) {
            let score = f64::from(score);
            match action {
                0 => {
                    commit(view, &mut elements, clock);
                    view = key_view(elements.clone(), 1, 1);
                }
                1 | 2 => assert_eq!(view.remove(ElementKind::SortedSet, &[name]), model.remove(&name).is_some()),
                3..6 => assert_eq!(view.set_score(&[name], score), model.insert(name, score).is_none()),
                _ => {
                    let is_before = |other_score, other_name: &[u8]| (other_score, other_name[0]) < (score, name);
                    let expected = model.iter().filter(|(name, score)| is_before(**score, &[**name])).count();
                    assert_eq!(view.score_rank(is_before), expected);
                }
            }
        }
    }
}
