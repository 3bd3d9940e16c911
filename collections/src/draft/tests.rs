//! Lists behave like a reference model under any mix of writers, and their row count stays small.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const LIST: Kind = Kind::List;

#[derive(Clone, Copy, Debug)]
enum Step {
    Push(End),
    Insert(usize),
    Set(usize),
    Remove(usize),
    /// Commits the changes and starts a new command.
    Accept,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        3 => prop_oneof![Just(Step::Push(End::Left)), Just(Step::Push(End::Right))],
        3 => any::<usize>().prop_map(Step::Insert),
        3 => Just(Step::Insert(3)),
        1 => any::<usize>().prop_map(Step::Set),
        2 => any::<usize>().prop_map(Step::Remove),
        1 => Just(Step::Accept),
    ];
    prop::collection::vec(step, 0..400)
}

/// A write set on `elements` for `actor` at time `now`.
fn draft(elements: Elements, now: u64, actor: u64) -> Draft {
    let around = Surroundings { now: UnixMillis(now), actor, random: 0 };
    Draft::new(elements, None, around)
}

/// Applies the write set to `elements`, and returns the number of rows written.
fn accept(draft: Draft, elements: &mut Elements, clock: u64) -> usize {
    let patch = draft.into_patch().into_bytes();
    let rows = Patch::read(&patch, Version::ZERO).unwrap();
    for row in &rows {
        elements.put(row.place, Version { hlc: Hlc(clock), node: 1 }, row.content);
    }
    rows.len()
}

fn values(draft: &Draft) -> Vec<Vec<u8>> {
    draft.iter(LIST, 0).map(|element| element.value().to_vec()).collect()
}

proptest! {
    #[test]
    fn a_list_is_a_vector(steps in steps(), actors: [u64; 2], ms_a_command in 0u64..3) {
        let (mut elements, mut clock, mut model) = (Elements::default(), 1, Vec::<Vec<u8>>::new());
        let mut list = draft(Elements::default(), 1_000, actors[0]);
        for (number, step) in steps.into_iter().enumerate() {
            let value = number.to_string().into_bytes();
            match step {
                Step::Push(end) => {
                    list.push(end, &value);
                    model.insert(if end == End::Left { 0 } else { model.len() }, value);
                }
                Step::Insert(rank) => {
                    let rank = rank % (model.len() + 1);
                    list.insert(rank, &value);
                    model.insert(rank, value);
                }
                Step::Set(rank) if !model.is_empty() => {
                    let rank = rank % model.len();
                    assert!(list.set(rank, &value));
                    model[rank] = value;
                }
                Step::Remove(rank) if !model.is_empty() => {
                    let rank = rank % model.len();
                    let place = list.iter(LIST, rank).next().unwrap().place;
                    assert!(list.remove_at(place) && !list.remove_at(place));
                    model.remove(rank);
                }
                Step::Set(_) | Step::Remove(_) => assert!(!list.set(0, &value)),
                Step::Accept => {
                    accept(list, &mut elements, clock);
                    clock += 1;
                    let actor = actors[usize::from(clock % 2 == 0)];
                    list = draft(elements.clone(), 1_000 + clock * ms_a_command, actor);
                }
            }
            assert_eq!((values(&list), list.len(LIST)), (model.clone(), model.len()));
        }
        assert!(list.iter_back(LIST).map(Element::value).eq(model.iter().rev()));
        accept(list, &mut elements, clock);
        assert_eq!(values(&draft(elements, 0, 0)), model);
    }
}

proptest! {
    /// Two nodes act as a list's primary, either alternately or concurrently during a network partition.
    #[test]
    fn what_was_pushed_is_there_until_somebody_has_taken_it(
        steps in prop::collection::vec((0usize..2, 0u8..7, any::<bool>()), 0..200), ms_a_command in 0u64..3
    ) {
        let mut sides = [Elements::default(), Elements::default()];
        let (mut log, mut pushed, mut popped) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
        for (number, (side, step, is_left)) in (1u64..).zip(steps) {
            let end = if is_left { End::Left } else { End::Right };
            let mut list = draft(sides[side].clone(), 1_000 + number * ms_a_command, 70 + side as u64);
            match step {
                0..3 => {
                    list.push(end, &number.to_be_bytes());
                    pushed.insert(number.to_be_bytes().to_vec());
                }
                3..6 => {
                    let next = if is_left { list.iter(LIST, 0).next() } else { list.iter_back(LIST).next() };
                    let Some((place, value)) = next.map(|next| (next.place, next.value().to_vec())) else { continue };
                    list.remove_at(place);
                    popped.insert(value);
                }
                _ => {
                    // The nodes exchange their rows and merge them by element ID.
                    let all = sides.clone();
                    for (side, other) in [(0, 1), (1, 0)] {
                        for (place, version, content) in all[other].rows() {
                            sides[side].put(place, version, content);
                        }
                    }
                    prop_assert_eq!(sides[0].digest(), sides[1].digest());
                    continue;
                }
            }
            let patch = list.into_patch().into_bytes();
            let version = Version { hlc: Hlc(number), node: side as u64 };
            for row in Patch::read(&patch, version).unwrap() {
                sides[side].put(row.place, version, row.content);
            }
            log.push((version, patch));
        }
        // Applying all rows gives the same state in any order.
        let by_rows = log.iter().rev().fold(Elements::default(), |mut elements, (version, patch)| {
            for row in Patch::read(patch, *version).unwrap().into_iter().rev() {
                elements.put(row.place, *version, row.content);
            }
            elements
        });
        let left: BTreeSet<Vec<u8>> = by_rows.iter(LIST, 0).map(|element| element.value().to_vec()).collect();
        prop_assert_eq!(left, pushed.difference(&popped).cloned().collect::<BTreeSet<_>>());
        for side in &sides {
            let mut merged = by_rows.clone();
            for (place, version, content) in side.rows() {
                merged.put(place, version, content);
            }
            prop_assert_eq!(merged.digest(), by_rows.digest());
        }
    }
}

#[test]
fn a_queue_that_has_run_for_a_year_has_no_more_rows_than_elements() {
    const STEPS: u64 = 365 * 24 * 60;
    const STEP_MS: u64 = 60_000;
    for (push, pop) in [(End::Left, End::Right), (End::Right, End::Left), (End::Left, End::Left)] {
        let mut elements = Elements::default();
        for number in 0..STEPS {
            // Bursts within one millisecond, separated by long pauses.
            let now = number / 1_000 * 1_000 * STEP_MS;
            let mut list = draft(elements.clone(), now, 7);
            if number % 20 < 10 {
                list.push(push, b"job");
            } else {
                let next =
                    if pop == End::Left { list.iter(LIST, 0).next() } else { list.iter_back(LIST).next() };
                let place = next.unwrap().place;
                list.remove_at(place);
            }
            accept(list, &mut elements, number + 1);
            assert!(elements.rows().count() <= 12, "{push:?} {pop:?} {number}");
        }
    }
}

#[test]
fn much_can_be_inserted_at_one_spot_and_little_moves() {
    for (name, actor, step) in [("before", 1, 1), ("after", u64::MAX, 0), ("between", 1 << 40, 2)] {
        let (mut elements, mut rows, mut rank) = (Elements::default(), 0, 50);
        let mut list = draft(Elements::default(), 1_000, actor);
        (0..100).for_each(|_| list.push(End::Right, b"old"));
        accept(list, &mut elements, 1);
        let mut model = values(&draft(elements.clone(), 0, 0));
        for number in 0..5_000u32 {
            let value = number.to_string().into_bytes();
            let mut list = draft(elements.clone(), 1_000, actor);
            list.insert(rank, &value);
            model.insert(rank, value);
            rows += accept(list, &mut elements, 2 + u64::from(number));
            rank += if step == 2 { (number % 2) as usize } else { step };
        }
        assert_eq!(values(&draft(elements, 0, 0)), model, "{name}");
        assert!(rows < 5_000 * 20, "{name}: {rows} rows");
    }
}
