//! Tests of sloppy quorums and hinted handoff: which fallback replaces a replica that is down, and which node
//! stores the hint. The *target* of a hint is the replica that has missed the write.

use gyre_storage::{Body, Cell, ElementId, ElementKind, Hlc, KeyRef, Patch, Record, Row, Version};

use super::{
    ALL, Harness, LINK, ONE, PEER_REQUEST_ID, QUORUM, counter, timeout, unavailable, value, version,
};
use crate::coordinator::Tag;
use crate::level::{Level, QuorumMode};
use crate::message::{HintTargets, Levels, Message, RequestId};
use crate::node::NodeId;
use crate::outcome::Outcome;
use crate::rmw::{Rmw, RmwReply};

/// Returns a harness with six nodes, in which node 1 is the key's first replica. Also returns all nodes in
/// ring order: first the key's three replicas, and then its three possible fallbacks.
fn harness() -> (Harness, Vec<NodeId>) {
    harness_with(|replicas| replicas[0] == NodeId(1))
}

fn harness_with(is_suitable: impl Fn(&[NodeId]) -> bool) -> (Harness, Vec<NodeId>) {
    let harness = Harness::with_nodes(6, is_suitable);
    let slot = KeyRef::new(0, harness.key.as_bytes()).slot();
    let ring_order = harness.replicas.iter().copied().chain(harness.core.env.ring.fallbacks(slot)).collect();
    (harness, ring_order)
}

impl Harness {
    /// The targets of the hints in the oldest unanswered request to `node`, which must be an `Apply` message.
    fn hints_sent_to(&self, node: NodeId) -> Vec<NodeId> {
        let requests = self.pending_requests(node.0);
        let Some((_, Message::Apply { hints, .. })) = requests.first() else { panic!("no row to {node:?}") };
        hints.iter().collect()
    }

    /// Whether `node` has no unanswered request from this node.
    fn has_no_requests(&self, node: NodeId) -> bool {
        self.pending_requests(node.0).is_empty()
    }

    /// For each `StoreHint` message that this node has sent: the node that is asked to store the hint, and
    /// the hint's target.
    fn hints_requested(&self) -> Vec<(NodeId, NodeId)> {
        let sent = self.shell.sent.iter();
        sent.filter_map(|sent| match Message::decode(&sent.bytes).unwrap() {
            Message::StoreHint { target, .. } => Some((sent.to, target)),
            _ => None,
        })
        .collect()
    }

    /// The replicas for which this node has stored hints.
    fn local_hints(&self) -> Vec<NodeId> {
        self.shell.hints.iter().map(|(target, _)| *target).collect()
    }
}

const ADD: Rmw<'static> = Rmw::Add { delta: 2 };
const STRICT: Level = Level::strict(QUORUM);

#[test]
fn while_all_replicas_are_alive_there_are_no_fallbacks_or_hints() {
    let (mut harness, ring_order) = harness();
    harness.set(b"v", ALL);
    assert!(
        harness.hints_sent_to(ring_order[1]).is_empty() && harness.hints_sent_to(ring_order[2]).is_empty()
    );
    assert!(harness.has_no_requests(ring_order[3]) && harness.shell.hints.is_empty());
    assert_eq!(harness.core.statistics().fallback_writes, 0);
}

#[test]
fn the_next_node_clockwise_is_the_fallback_and_counts_toward_the_quorum() {
    let (mut harness, ring_order) = harness();
    harness.disconnect(ring_order[1].0);
    let tag = harness.set(b"v", ALL);
    assert_eq!(harness.hints_sent_to(ring_order[3]), [ring_order[1]]);
    assert!(harness.hints_sent_to(ring_order[2]).is_empty() && harness.shell.hints.is_empty());
    assert!(harness.has_no_requests(ring_order[1]) && harness.has_no_requests(ring_order[4]));
    harness.commit_batch();
    harness.reply_as_replica(ring_order[2].0, &Record::ABSENT);
    assert!(harness.is_pending(tag));
    harness.reply_as_replica(ring_order[3].0, &Record::ABSENT);
    assert!(matches!(harness.outcome(tag), Outcome::Written(_)));
    assert_eq!(harness.ack_state(tag), (3, true));
    assert!(
        harness.shell.hints.is_empty() && harness.hints_requested().is_empty(),
        "the fallback holds the hint, so no other node needs to store one"
    );
}

/// Found by the simulation (`--transactions`, seed 5716): a write was acknowledged by one replica and a
/// fallback, while the second replica was down and the third was slow. When the second replica returned, it
/// formed a majority with the third, and neither of them had the write.
#[test]
fn a_fallback_completes_a_quorum_only_if_the_replicas_cannot() {
    for third_replica_disconnects in [false, true] {
        let (mut harness, ring_order) = harness();
        harness.disconnect(ring_order[1].0);
        let tag = harness.set(b"v", QUORUM);
        harness.commit_batch();
        harness.reply_as_replica(ring_order[3].0, &Record::ABSENT);
        assert!(harness.is_pending(tag));
        if third_replica_disconnects {
            harness.disconnect(ring_order[2].0);
        } else {
            harness.reply_as_replica(ring_order[2].0, &Record::ABSENT);
        }
        assert!(matches!(harness.outcome(tag), Outcome::Written(_)));
    }
}

#[test]
fn fallbacks_are_distinct_alive_and_in_ring_order() {
    let (mut harness, ring_order) = harness();
    for node in [ring_order[1], ring_order[2], ring_order[4]] {
        harness.disconnect(node.0);
    }
    harness.set(b"v", QUORUM);
    assert_eq!(harness.hints_sent_to(ring_order[3]), [ring_order[1]]);
    assert_eq!(harness.hints_sent_to(ring_order[5]), [ring_order[2]]);
}

/// A peer is *suspected* if the failure detector considers it down, even though its link may still be open.
#[test]
fn a_suspected_peer_is_treated_as_down_but_its_reply_to_an_earlier_request_still_counts() {
    let (mut harness, ring_order) = harness();
    let tag = harness.set(b"v", ALL);
    harness.commit_batch();
    harness.core.suspect(ring_order[1]);
    harness.reply_as_replica(ring_order[2].0, &Record::ABSENT);
    harness.reply_as_replica(ring_order[1].0, &Record::ABSENT);
    assert!(matches!(harness.outcome(tag), Outcome::Written(_)));
    harness.set(b"v", QUORUM);
    assert!(harness.has_no_requests(ring_order[1]));
    assert_eq!(harness.hints_sent_to(ring_order[3]), [ring_order[1]]);
    assert!(!harness.core.live_peers().contains(&ring_order[1]));
    harness.core.clear_suspicion(ring_order[1]);
    harness.set(b"v", QUORUM);
    assert!(!harness.has_no_requests(ring_order[1]));
}

#[test]
fn a_peer_counts_as_alive_only_if_it_is_connected_and_not_suspected() {
    let (mut harness, ring_order) = harness();
    harness.core.suspect(ring_order[1]);
    harness.disconnect(ring_order[1].0);
    harness.core.clear_suspicion(ring_order[1]);
    assert!(!harness.core.live_peers().contains(&ring_order[1]));
    harness.core.suspect(ring_order[1]);
    harness.core.peer_up(&mut harness.shell, ring_order[1]);
    assert!(!harness.core.live_peers().contains(&ring_order[1]));
}

#[test]
fn a_strict_write_uses_no_fallback_and_stores_the_hint_on_a_replica() {
    let (mut harness, ring_order) = harness();
    harness.disconnect(ring_order[1].0);
    let tag = harness.set(b"v", STRICT);
    assert!(harness.has_no_requests(ring_order[3]) && harness.hints_sent_to(ring_order[2]).is_empty());
    assert_eq!(harness.local_hints(), [ring_order[1]], "this node is the preferred hint holder");
    harness.commit_batch();
    harness.reply_as_replica(ring_order[2].0, &Record::ABSENT);
    assert!(matches!(harness.outcome(tag), Outcome::Written(_)));
    harness.disconnect(ring_order[2].0);
    let tag = harness.set(b"v", STRICT);
    assert_eq!(harness.outcome(tag), unavailable(2, 1));
    let tag = harness.set(b"v", QUORUM);
    assert!(harness.is_pending(tag));
}

#[test]
fn without_a_fallback_a_live_replica_stores_the_hint() {
    // With three nodes there is no fallback.
    let mut harness = Harness::new();
    harness.disconnect(2);
    harness.set(b"v", QUORUM);
    assert_eq!(harness.local_hints(), [NodeId(2)]);
    // This node is not a replica, so the first live replica stores the hint.
    let (mut harness, ring_order) = harness_with(|replicas| !replicas.contains(&NodeId(1)));
    harness.disconnect(ring_order[0].0);
    harness.set(b"v", STRICT);
    assert_eq!(harness.hints_sent_to(ring_order[1]), [ring_order[0]]);
    assert!(harness.hints_sent_to(ring_order[2]).is_empty() && harness.shell.hints.is_empty());
}

#[test]
fn nothing_is_sent_when_too_few_nodes_are_alive_even_with_fallbacks() {
    let (mut harness, ring_order) = harness();
    ring_order[1..].iter().for_each(|node| harness.disconnect(node.0));
    let tag = harness.set(b"v", QUORUM);
    assert_eq!(harness.outcome(tag), unavailable(2, 1));
    assert!(
        harness.shell.sent.is_empty() && harness.shell.row_batch.is_empty() && harness.shell.hints.is_empty()
    );
    let tag = harness.read(QUORUM);
    assert_eq!(harness.outcome(tag), unavailable(2, 1));
}

#[test]
fn the_coordinator_itself_may_be_a_fallback() {
    let (mut harness, ring_order) = harness_with(|replicas| !replicas.contains(&NodeId(1)));
    for node in ring_order.iter().filter(|node| **node != NodeId(1)) {
        harness.disconnect(node.0);
    }
    let tag = harness.set(b"v", ONE);
    assert_eq!(harness.shell.row_batch.len(), 1);
    assert_eq!(harness.local_hints().len(), 3, "the only live node stores the hints for all replicas");
    harness.commit_batch();
    assert!(matches!(harness.outcome(tag), Outcome::Written(_)));
    let tag = harness.read(ONE);
    assert!(matches!(harness.outcome(tag), Outcome::Record(record) if !record.is_absent()));
}

#[test]
fn a_hint_is_stored_at_the_deadline_for_a_replica_that_does_not_reply() {
    let mut harness = Harness::new();
    let tag = harness.set(b"v", QUORUM);
    harness.commit_batch();
    harness.reply_as_replica(2, &Record::ABSENT);
    assert!(matches!(harness.outcome(tag), Outcome::Written(_)));
    assert!(harness.shell.hints.is_empty());
    harness.advance_ms(2_000);
    assert_eq!(harness.local_hints(), [NodeId(3)]);
    assert_eq!(harness.core.statistics().hints_for_missing_acks, 1);
}

#[test]
fn a_hint_is_stored_immediately_for_a_replica_that_rejects_the_row_or_disconnects() {
    let mut harness = Harness::new();
    harness.set(b"v", QUORUM);
    harness.commit_batch();
    harness.reply_with_storage_error(2);
    harness.disconnect(3);
    assert_eq!(harness.local_hints(), [NodeId(2), NodeId(3)], "this node has the row of the failed write");
}

#[test]
fn a_coordinator_without_the_row_asks_a_node_with_the_row_to_store_the_hints() {
    let (mut harness, ring_order) = harness_with(|replicas| !replicas.contains(&NodeId(1)));
    harness.set(b"v", ONE);
    harness.reply_as_replica(ring_order[1].0, &Record::ABSENT);
    harness.advance_ms(2_000);
    assert_eq!(harness.hints_requested(), [(ring_order[1], ring_order[0]), (ring_order[1], ring_order[2])]);
    assert!(harness.shell.hints.is_empty() && harness.shell.dropped_hints == 0);
}

#[test]
fn a_hint_that_cannot_be_sent_is_reported_as_dropped() {
    let (mut harness, ring_order) = harness_with(|replicas| !replicas.contains(&NodeId(1)));
    harness.set(b"v", ONE);
    harness.reply_as_replica(ring_order[1].0, &Record::ABSENT);
    harness.shell.full_queues.insert(ring_order[1]);
    harness.advance_ms(2_000);
    assert_eq!((harness.shell.dropped_hints, harness.hints_requested().len()), (2, 0));
}

#[test]
fn another_node_stores_the_hint_if_the_fallback_does_not_reply() {
    let (mut harness, ring_order) = harness();
    harness.disconnect(ring_order[1].0);
    harness.set(b"v", ONE);
    harness.commit_batch();
    harness.reply_as_replica(ring_order[2].0, &Record::ABSENT);
    harness.advance_ms(2_000);
    assert_eq!(harness.local_hints(), [ring_order[1]], "the fallback did not acknowledge the row");
}

#[test]
fn no_hint_is_stored_for_a_write_that_no_node_has_acknowledged() {
    let (mut harness, _) = harness_with(|replicas| !replicas.contains(&NodeId(1)));
    let tag = harness.set(b"v", ONE);
    harness.advance_ms(2_000);
    assert_eq!(harness.outcome(tag), timeout(1, 0));
    assert!(harness.shell.hints.is_empty() && harness.hints_requested().is_empty());
}

/// After the client has received its reply, a write normally continues in the background and waits for the
/// remaining acknowledgments. `background_writes_max` limits the number of such writes.
#[test]
fn hints_are_stored_immediately_if_too_many_writes_are_waiting_for_acks_in_the_background() {
    let mut harness = Harness::new();
    harness.core.env.config.background_writes_max = 1;
    for expected_hints in [0, 2] {
        harness.set(b"v", ONE);
        harness.commit_batch();
        assert_eq!(harness.local_hints().len(), expected_hints);
    }
    let tag = harness.rmw(&Rmw::Append { value: b"x", bytes_max: 100 }, (ONE, ONE));
    harness.commit_batch();
    assert!(!harness.is_pending(tag));
    assert_eq!((harness.local_hints().len(), harness.shell.locks.len()), (4, 0));
    harness.advance_ms(2_000);
    assert_eq!(harness.local_hints().len(), 6, "only the first write was still waiting for acks");
    assert_eq!(harness.shell.dropped_hints, 0);
}

#[test]
fn a_read_uses_fallbacks_only_when_too_few_replicas_are_alive() {
    let (mut harness, ring_order) = harness();
    harness.shell.record = Some(value(1, b"v"));
    harness.disconnect(ring_order[1].0);
    harness.read(QUORUM);
    assert!(harness.has_no_requests(ring_order[3]) && !harness.has_no_requests(ring_order[2]));
    harness.reply_as_replica(ring_order[2].0, &value(1, b"v"));
    harness.disconnect(ring_order[2].0);
    let tag = harness.read(QUORUM);
    assert!(harness.is_pending(tag));
    harness.reply_as_replica(ring_order[3].0, &Record::ABSENT);
    harness.reply_as_replica(ring_order[3].0, &Record::ABSENT);
    let repairs = harness.pending_requests(ring_order[3].0);
    let (_, Message::MergeRows { record, .. }) = &repairs[0] else { panic!("not repaired: {repairs:?}") };
    assert_eq!(*record, value(1, b"v"));
    assert_eq!(
        harness.hints_requested(),
        [(ring_order[3], ring_order[1])],
        "a fallback that is repaired also stores a hint for the replica that it replaces"
    );
    harness.reply_as_replica(ring_order[3].0, &value(1, b"v"));
    assert_eq!(harness.outcome(tag), Outcome::Record(value(1, b"v")));
}

#[test]
fn a_read_at_level_one_is_not_hedged_to_a_fallback() {
    let (mut harness, ring_order) = harness_with(|replicas| !replicas.contains(&NodeId(1)));
    harness.disconnect(ring_order[0].0);
    let tag = harness.read(ONE);
    harness.advance_ms(100);
    assert!(
        !harness.has_no_requests(ring_order[1]) && !harness.has_no_requests(ring_order[2]),
        "both live replicas are contacted"
    );
    assert!(
        harness.has_no_requests(ring_order[3]) && harness.is_pending(tag),
        "the fallback is not contacted"
    );
}

#[test]
fn a_fallback_is_the_primary_only_when_no_replica_is_alive() {
    let (mut harness, ring_order) = harness_with(|replicas| !replicas.contains(&NodeId(1)));
    harness.disconnect(ring_order[0].0);
    harness.rmw(&ADD, (QUORUM, QUORUM));
    assert!(matches!(harness.pending_requests(ring_order[1].0)[..], [(_, Message::Rmw { .. })]));
    harness.disconnect(ring_order[1].0);
    harness.disconnect(ring_order[2].0);
    let tag = harness.rmw(&ADD, (QUORUM, QUORUM));
    let primary = ring_order[3];
    if primary == NodeId(1) {
        assert!(!harness.shell.locks.is_empty());
    } else {
        assert!(matches!(harness.pending_requests(primary.0)[..], [(_, Message::Rmw { .. })]));
    }
    assert!(harness.is_pending(tag));
    let levels = Levels { read: QUORUM, write: QUORUM, quorum_mode: QuorumMode::Strict };
    let tag = harness.rmw(&ADD, levels);
    assert_eq!(harness.outcome(tag), unavailable(2, 0));
}

/// A node that has just started, or whose process was just paused, does not know yet which peers are really
/// down. Replicas that seem to be down may be up, and accepting writes from another primary.
#[test]
fn just_after_a_start_or_a_long_pause_an_rmw_fails_if_its_quorum_needs_fallbacks() {
    for was_paused in [false, true] {
        let (mut harness, ring_order) = harness_with(|replicas| replicas[0] == NodeId(1));
        if was_paused {
            harness.advance_ms(300);
        } else {
            harness.core.env.peers.liveness_known_at = None;
        }
        harness.advance_ms(if was_paused { 6_000 } else { 300 });
        harness.disconnect(ring_order[1].0);
        harness.disconnect(ring_order[2].0);
        let tag = harness.rmw(&ADD, (QUORUM, QUORUM));
        assert_eq!(harness.outcome(tag), unavailable(2, 1));
        (0..10).for_each(|_| harness.advance_ms(300));
        let tag = harness.rmw(&ADD, (QUORUM, QUORUM));
        assert!(harness.is_pending(tag));
    }
}

/// A peer that considers all replicas down forwards a read-modify-write (RMW) to this node. This node is not
/// a replica of the key, and considers all replicas alive.
#[test]
fn a_non_replica_that_receives_an_rmw_acts_as_a_fallback_and_stores_a_hint() {
    let (mut harness, ring_order) = harness_with(|replicas| !replicas.contains(&NodeId(1)));
    harness.receive_forwarded_rmw(2, ADD, (QUORUM, QUORUM));
    let peer_record = counter(99, 3, Version::ZERO, 40);
    // This node takes the place of the third replica. As a fallback it may lack rows, so its own record
    // counts toward the read quorum only once both other replicas have replied.
    for replica in [0, 1] {
        harness.reply_as_replica(ring_order[replica].0, &peer_record);
    }
    assert_eq!(harness.local_hints(), [ring_order[2]]);
    assert!(harness.has_no_requests(ring_order[2]) && harness.hints_sent_to(ring_order[0]).is_empty());
    harness.reply_as_replica(ring_order[0].0, &peer_record);
    let result = Ok(RmwReply::Integer(42));
    harness.commit_batch();
    assert!(harness.responses().is_empty(), "the write waits for both live replicas");
    harness.reply_as_replica(ring_order[1].0, &peer_record);
    assert!(
        matches!(&harness.responses()[..], [Message::RmwResult { request: PEER_REQUEST_ID, result: sent_result, .. }] if *sent_result == result)
    );
}

#[test]
fn an_increment_ends_and_releases_its_lock_before_hints_are_stored_for_slow_replicas() {
    let mut harness = Harness::new();
    let tag = harness.rmw(&ADD, (QUORUM, QUORUM));
    harness.reply_as_replica(2, &Record::ABSENT);
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), Outcome::RmwDone(RmwReply::Integer(2)));
    assert!(harness.shell.locks.is_empty() && harness.core.unfinished_operations() == 0);
    assert!(harness.shell.hints.is_empty());
    harness.advance_ms(2_000);
    assert_eq!(harness.local_hints(), [NodeId(3)]);
    let tag = harness.rmw(&ADD, (ONE, ONE));
    harness.commit_batch();
    // Node 3 has not yet replied to the first increment.
    [2, 3, 3].into_iter().for_each(|node| harness.reply_as_replica(node, &Record::ABSENT));
    harness.advance_ms(2_000);
    assert_eq!(
        (harness.local_hints().len(), harness.is_pending(tag)),
        (1, false),
        "all replicas have the second increment"
    );
}

#[test]
fn an_rmw_that_times_out_stores_hints_for_its_row() {
    let mut harness = Harness::new();
    let tag = harness.rmw(&Rmw::Append { value: b"x", bytes_max: 100 }, (ONE, QUORUM));
    harness.commit_batch();
    harness.advance_ms(2_000);
    assert_eq!(harness.outcome(tag), timeout(2, 1));
    assert_eq!(harness.local_hints(), [NodeId(2), NodeId(3)]);
    assert!(harness.shell.locks.is_empty());
}

#[test]
fn hints_from_peers_are_stored_unless_they_target_this_node() {
    let mut harness = Harness::new();
    let name = harness.key.clone();
    let key = KeyRef::new(0, name.as_bytes());
    let record = value(5, b"v");
    let row = record.rows(key).next().unwrap();
    let ids = [1u64, 8].map(u64::to_le_bytes);
    for _ in 0..2 {
        let hints = HintTargets::new(&ids).unwrap();
        let message = Message::Apply { request: RequestId(5), row, hints };
        harness.core.receive(&mut harness.shell, harness.now, NodeId(2), LINK, message);
        assert_eq!(harness.shell.hints.pop(), Some((NodeId(8), version(5))));
        assert!(harness.shell.hints.is_empty());
    }
    for (target, expected_hints) in [(NodeId(1), 0), (NodeId(8), 1)] {
        let message = Message::StoreHint { target, key, missed_version: version(6) };
        harness.core.receive(&mut harness.shell, harness.now, NodeId(2), LINK, message);
        assert_eq!(harness.shell.hints.len(), expected_hints);
    }
}

/// Starts the hinted handoff of the harness's key to the node `target`. The coordinator's API calls this a
/// *replay* of the hint.
fn start_handoff(harness: &mut Harness, target: u64) -> Tag {
    let (tag, name) = (harness.tag(), harness.key.clone());
    let key = KeyRef::new(0, name.as_bytes());
    harness.core.replay(&mut harness.shell, harness.now, tag, (NodeId(target), Hlc::ZERO), key);
    tag
}

#[test]
fn a_handoff_of_a_large_collection_sends_only_the_missed_elements() {
    let mut harness = Harness::new();
    let added_member = |hlc: u64, name: &[u8]| {
        let mut patch = Patch::default();
        patch.put(ElementId::from_name(ElementKind::Set, name), name, b"");
        let (key, patch) = (KeyRef::new(0, b"k"), patch.into_bytes());
        let row =
            Row { key, cell: Cell::Patch, version: version(hlc), expiry: None, body: Body::Value(&patch) };
        Record::from_row(&row)
    };
    let (old_member, new_member) = (added_member(5, &[b'x'; 99_999]), added_member(6, b"new"));
    harness.shell.record = Some(old_member.merge(&new_member));
    for (missed_since, expected_record) in [(6, new_member.clone()), (0, old_member.merge(&new_member))] {
        let (tag, name) = (harness.tag(), harness.key.clone());
        let key = KeyRef::new(0, name.as_bytes());
        harness.core.replay(&mut harness.shell, harness.now, tag, (NodeId(2), Hlc(missed_since)), key);
        let requests = harness.pending_requests(2);
        let [(_, Message::MergeRows { record, .. })] = &requests[..] else {
            panic!("not sent: {requests:?}")
        };
        assert_eq!(*record, expected_record);
        harness.reply_as_replica(2, &Record::ABSENT);
        assert_eq!(harness.outcome(tag), Outcome::Replayed(expected_record));
    }
}

#[test]
fn a_handoff_ends_when_the_target_has_the_record() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(5, b"v"));
    let tag = start_handoff(&mut harness, 2);
    let requests = harness.pending_requests(2);
    let [(_, Message::MergeRows { record, .. })] = &requests[..] else { panic!("not sent: {requests:?}") };
    assert_eq!(*record, value(5, b"v"));
    assert!(harness.is_pending(tag));
    harness.reply_as_replica(2, &Record::ABSENT);
    assert_eq!(harness.outcome(tag), Outcome::Replayed(value(5, b"v")));
    assert_eq!((harness.core.unfinished_operations(), harness.core.statistics().replayed_hints), (0, 1));
}

#[test]
fn a_handoff_waits_for_its_disk_read_and_sends_nothing_if_the_key_does_not_exist() {
    let mut harness = Harness::new();
    harness.shell.record = None;
    let tag = start_handoff(&mut harness, 2);
    let completion = harness.shell.disk_reads[0];
    harness.core.on_local_record(&mut harness.shell, harness.now, completion, Some(value(5, b"v")));
    harness.reply_as_replica(2, &Record::ABSENT);
    assert_eq!(harness.outcome(tag), Outcome::Replayed(value(5, b"v")));
    harness.shell.record = Some(Record::ABSENT);
    let tag = start_handoff(&mut harness, 2);
    assert_eq!(harness.outcome(tag), Outcome::Replayed(Record::ABSENT));
}

#[test]
fn a_handoff_fails_if_the_target_rejects_the_record_or_does_not_reply_or_is_down() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(5, b"v"));
    let timed_out = timeout(1, 0);
    let tag = start_handoff(&mut harness, 2);
    harness.reply_with_storage_error(2);
    assert_eq!(harness.outcome(tag), timed_out);
    let tag = start_handoff(&mut harness, 2);
    harness.advance_ms(2_000);
    assert_eq!(harness.outcome(tag), timed_out);
    let tag = start_handoff(&mut harness, 3);
    harness.disconnect(3);
    assert_eq!(harness.outcome(tag), timed_out);
    let tag = start_handoff(&mut harness, 3);
    assert_eq!(harness.outcome(tag), unavailable(1, 0));
}

/// A node labels the list elements and increments that it writes with a *writer ID*, and assumes that it can
/// read everything that it has written under that ID. Fallbacks delete their rows after hinted handoff, so
/// reads during a second outage miss what was written during the first. The node therefore needs a new writer
/// ID for each outage of a majority of the key's replicas.
#[test]
fn a_node_uses_a_new_writer_id_each_time_a_majority_of_the_replicas_goes_down() {
    let mut harness = Harness::with_nodes(6, |replicas| !replicas.contains(&NodeId(1)));
    let writer_id =
        |harness: &Harness| harness.core.writer_id(KeyRef::new(0, harness.key.as_bytes()), QUORUM.scope());
    let (normal_id, replicas) = (writer_id(&harness), harness.replicas.clone());
    let mut used_ids = vec![normal_id];
    for _ in 0..3 {
        harness.disconnect(replicas[0].0);
        assert_eq!(writer_id(&harness), normal_id, "a majority of the replicas is alive");
        harness.disconnect(replicas[1].0);
        assert!(!used_ids.contains(&writer_id(&harness)));
        used_ids.push(writer_id(&harness));
        replicas[..2].iter().for_each(|&replica| harness.core.peer_up(&mut harness.shell, replica));
        assert_eq!(writer_id(&harness), normal_id);
    }
}
