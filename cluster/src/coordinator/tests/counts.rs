//! Tests of counting the keys in the cluster, as `DBSIZE` does. The keys of each slot must be counted by
//! exactly one replica.

use gyre_storage::{KeyCount, SLOTS, SlotSet};

use super::{Harness, LINK, Tag, unavailable};
use crate::message::{Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::Outcome;

fn start_count(harness: &mut Harness) -> Tag {
    let tag = harness.tag();
    harness.core.count(&mut harness.shell, harness.now, tag, &SlotSet::all());
    tag
}

/// The key counts of two databases. Database 0 is empty. `keys` is the number of keys in database 1, all of
/// which have an expiry.
fn keys(keys: u64) -> Vec<KeyCount> {
    vec![KeyCount::default(), KeyCount { keys, expiring: keys, ttl_sum_ms: 10 * keys }]
}

/// Delivers the local store's reply to the oldest count request. The reply reports one key for each requested
/// slot. Returns the requested slots.
fn count_locally(harness: &mut Harness) -> SlotSet {
    let (completion, slots) = harness.shell.counts.remove(0);
    harness.core.on_counted(&mut harness.shell, harness.now, completion, Some(keys(slots.len() as u64)));
    slots
}

/// Like `count_locally`, for the peer `node`.
fn count_on_peer(harness: &mut Harness, node: u64) -> SlotSet {
    let mut counted = SlotSet::default();
    harness.reply(node, |message, request| {
        let Message::Count { slots, .. } = message else { panic!("not a count request: {message:?}") };
        counted = slots.clone();
        Message::Counted { request, counts: keys(slots.len() as u64) }
    });
    counted
}

#[test]
fn a_node_that_stores_all_slots_counts_the_keys_without_asking_peers() {
    let mut harness = Harness::new();
    let tag = start_count(&mut harness);
    assert!(harness.shell.sent.is_empty());
    assert!(count_locally(&mut harness) == SlotSet::all());
    assert_eq!(harness.outcome(tag), Outcome::Counted(keys(u64::from(SLOTS))));
}

#[test]
fn every_slot_is_counted_exactly_once_even_if_replicas_fail() {
    let mut harness = Harness::with_nodes(6, |_| true);
    let tag = start_count(&mut harness);
    let mut slots = vec![count_locally(&mut harness)];
    harness.reply(2, |_, request| Message::Failed { request, reason: Reason::Storage });
    harness.disconnect(3);
    while let Some(node) = (2..=6).find(|&node| !harness.pending_requests(node).is_empty()) {
        if node == 3 {
            // Requests sent before the node went down are never answered.
            harness
                .shell
                .sent
                .iter_mut()
                .filter(|sent| sent.to == NodeId(3))
                .for_each(|sent| sent.is_answered = true);
            continue;
        }
        slots.push(count_on_peer(&mut harness, node));
    }
    assert_eq!(slots.iter().map(SlotSet::len).sum::<usize>(), usize::from(SLOTS));
    let mut all_counted_slots = SlotSet::default();
    slots.iter().for_each(|counted| all_counted_slots.union_with(counted));
    assert!(all_counted_slots == SlotSet::all());
    assert_eq!(harness.outcome(tag), Outcome::Counted(keys(u64::from(SLOTS))));
}

#[test]
fn counting_fails_if_a_slot_has_no_live_replica() {
    let mut harness = Harness::with_nodes(6, |_| true);
    (2..=4).for_each(|node| harness.disconnect(node));
    let tag = start_count(&mut harness);
    assert_eq!(harness.outcome(tag), unavailable(1, 0));
}

#[test]
fn a_count_request_from_a_peer_is_served() {
    let mut harness = Harness::new();
    let request = RequestId(7);
    let count_request = Message::Count { request, slots: SlotSet::all() };
    harness.core.receive(&mut harness.shell, harness.now, NodeId(2), LINK, count_request);
    count_locally(&mut harness);
    assert_eq!(harness.responses(), [Message::Counted { request, counts: keys(u64::from(SLOTS)) }]);
}
