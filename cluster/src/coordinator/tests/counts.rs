//! Key counts: exactly one replica counts each slot.

use gyre_storage::{KeyCount, SLOTS, SlotSet};

use super::{Bench, LINK, Tag, unavailable};
use crate::message::{Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::Outcome;

fn start(bench: &mut Bench) -> Tag {
    let tag = bench.tag();
    bench.core.count(&mut bench.shell, bench.now, tag, &SlotSet::all());
    tag
}

fn keys(keys: u64) -> Vec<KeyCount> {
    vec![KeyCount::default(), KeyCount { keys, expiring: keys, ttl_ms: 10 * keys }]
}

/// This node counts the requested slots, with one key per slot.
fn count_here(bench: &mut Bench) -> SlotSet {
    let (ticket, slots) = bench.shell.counts.remove(0);
    bench.core.counted(&mut bench.shell, bench.now, ticket, Some(keys(slots.len() as u64)));
    slots
}

/// `node` counts the requested slots.
fn count_at(bench: &mut Bench, node: u64) -> SlotSet {
    let mut counted = SlotSet::default();
    bench.answer(node, |message, request| {
        let Message::Count { slots, .. } = message else { panic!("not a count: {message:?}") };
        counted = slots.clone();
        Message::Counted { request, counts: keys(slots.len() as u64) }
    });
    counted
}

#[test]
fn who_holds_everything_asks_nobody() {
    let mut bench = Bench::new();
    let tag = start(&mut bench);
    assert!(bench.shell.sent.is_empty());
    assert!(count_here(&mut bench) == SlotSet::all());
    assert_eq!(bench.outcome(tag), Outcome::Counted(keys(u64::from(SLOTS))));
}

#[test]
fn every_slot_is_counted_by_one_replica_also_when_one_cannot() {
    let mut bench = Bench::with(6, |_| true);
    let tag = start(&mut bench);
    let mut slots = vec![count_here(&mut bench)];
    bench.answer(2, |_, request| Message::Failed { request, reason: Reason::Storage });
    bench.down(3);
    while let Some(node) = (2..=6).find(|&node| !bench.requests(node).is_empty()) {
        if node == 3 {
            // Requests sent before the node went down are never answered.
            bench
                .shell
                .sent
                .iter_mut()
                .filter(|sent| sent.to == NodeId(3))
                .for_each(|s| s.is_answered = true);
            continue;
        }
        slots.push(count_at(&mut bench, node));
    }
    assert_eq!(slots.iter().map(SlotSet::len).sum::<usize>(), usize::from(SLOTS));
    let mut all = SlotSet::default();
    slots.iter().for_each(|counted| all.add(counted));
    assert!(all == SlotSet::all());
    assert_eq!(bench.outcome(tag), Outcome::Counted(keys(u64::from(SLOTS))));
}

#[test]
fn slot_without_a_live_replica_fails_the_count() {
    let mut bench = Bench::with(6, |_| true);
    (2..=4).for_each(|node| bench.down(node));
    let tag = start(&mut bench);
    assert_eq!(bench.outcome(tag), unavailable(1, 0));
}

#[test]
fn a_peer_is_counted_for() {
    let mut bench = Bench::new();
    let request = RequestId(7);
    let count = Message::Count { request, slots: SlotSet::all() };
    bench.core.receive(&mut bench.shell, bench.now, NodeId(2), LINK, count);
    count_here(&mut bench);
    assert_eq!(bench.responses(), [Message::Counted { request, counts: keys(u64::from(SLOTS)) }]);
}
