//! Sloppy quorums and hinted handoff: which fallback replaces a replica that is down, and which node stores
//! the hint.

use gyre_storage::{Body, Cell, Hlc, KeyRef, Kind, Patch, Place, Record, Row, Version};

use super::{ALL, Bench, FORWARDED, LINK, ONE, QUORUM, counter, timeout, unavailable, value, version};
use crate::coordinator::Tag;
use crate::level::{Level, Quorums};
use crate::message::{HintTargets, Levels, Message, RequestId};
use crate::modify::{Modify, ModifyReply};
use crate::node::NodeId;
use crate::outcome::Outcome;

/// Six nodes, with node 1 as the key's first replica. Also returns the replicas followed by the fallbacks, in
/// ring order.
fn bench() -> (Bench, Vec<NodeId>) {
    with(|replicas| replicas[0] == NodeId(1))
}

fn with(is_wanted: impl Fn(&[NodeId]) -> bool) -> (Bench, Vec<NodeId>) {
    let bench = Bench::with(6, is_wanted);
    let slot = KeyRef::new(0, bench.key.as_bytes()).slot();
    let walk = bench.replicas.iter().copied().chain(bench.core.env.ring.fallbacks(slot)).collect();
    (bench, walk)
}

impl Bench {
    /// The hint targets of the oldest unanswered row sent to `node`.
    fn hints_sent(&self, node: NodeId) -> Vec<NodeId> {
        let requests = self.requests(node.0);
        let Some((_, Message::Apply { hints, .. })) = requests.first() else { panic!("no row to {node:?}") };
        hints.iter().collect()
    }

    fn is_idle(&self, node: NodeId) -> bool {
        self.requests(node.0).is_empty()
    }

    /// The recipient and the target of each `StoreHint` message sent.
    fn hints_asked(&self) -> Vec<(NodeId, NodeId)> {
        let sent = self.shell.sent.iter();
        sent.filter_map(|sent| match Message::decode(&sent.bytes).unwrap() {
            Message::KeepHint { target, .. } => Some((sent.to, target)),
            _ => None,
        })
        .collect()
    }

    fn hints_here(&self) -> Vec<NodeId> {
        self.shell.hints.iter().map(|(target, _)| *target).collect()
    }
}

const ADD: Modify<'static> = Modify::Add { delta: 2 };
const STRICT: Level = Level::strict(QUORUM);

#[test]
fn while_all_replicas_are_alive_nobody_stands_in_and_nobody_keeps_a_hint() {
    let (mut bench, walk) = bench();
    bench.set(b"v", ALL);
    assert!(bench.hints_sent(walk[1]).is_empty() && bench.hints_sent(walk[2]).is_empty());
    assert!(bench.is_idle(walk[3]) && bench.shell.hints.is_empty());
    assert_eq!(bench.core.statistics().stood_in, 0);
}

#[test]
fn the_next_node_clockwise_stands_in_with_a_hint_and_counts() {
    let (mut bench, walk) = bench();
    bench.down(walk[1].0);
    let tag = bench.set(b"v", ALL);
    assert_eq!(bench.hints_sent(walk[3]), [walk[1]]);
    assert!(bench.hints_sent(walk[2]).is_empty() && bench.shell.hints.is_empty());
    assert!(bench.is_idle(walk[1]) && bench.is_idle(walk[4]));
    bench.commit(true);
    bench.serve(walk[2].0, &Record::ABSENT);
    assert!(bench.is_open(tag));
    bench.serve(walk[3].0, &Record::ABSENT);
    assert!(matches!(bench.outcome(tag), Outcome::Written(_)));
    assert_eq!(bench.replicated(tag), (3, true));
    assert!(bench.shell.hints.is_empty() && bench.hints_asked().is_empty(), "one hint holder is enough");
}

#[test]
fn stand_ins_are_distinct_alive_and_in_ring_order() {
    let (mut bench, walk) = bench();
    for node in [walk[1], walk[2], walk[4]] {
        bench.down(node.0);
    }
    bench.set(b"v", QUORUM);
    assert_eq!(bench.hints_sent(walk[3]), [walk[1]]);
    assert_eq!(bench.hints_sent(walk[5]), [walk[2]]);
}

#[test]
fn a_suspected_peer_counts_as_down_and_its_late_answer_still_counts() {
    let (mut bench, walk) = bench();
    let tag = bench.set(b"v", ALL);
    bench.commit(true);
    bench.core.suspect(walk[1]);
    bench.serve(walk[2].0, &Record::ABSENT);
    bench.serve(walk[1].0, &Record::ABSENT);
    assert!(matches!(bench.outcome(tag), Outcome::Written(_)));
    bench.set(b"v", QUORUM);
    assert!(bench.is_idle(walk[1]));
    assert_eq!(bench.hints_sent(walk[3]), [walk[1]]);
    assert!(!bench.core.live_peers().contains(&walk[1]));
    bench.core.trust(walk[1]);
    bench.set(b"v", QUORUM);
    assert!(!bench.is_idle(walk[1]));
}

#[test]
fn a_peer_that_is_trusted_without_a_link_stays_down() {
    let (mut bench, walk) = bench();
    bench.core.suspect(walk[1]);
    bench.down(walk[1].0);
    bench.core.trust(walk[1]);
    assert!(!bench.core.live_peers().contains(&walk[1]));
    bench.core.suspect(walk[1]);
    bench.core.peer_up(&mut bench.shell, walk[1]);
    assert!(!bench.core.live_peers().contains(&walk[1]));
}

#[test]
fn strict_never_contacts_a_stand_in_and_keeps_the_hint_with_a_replica() {
    let (mut bench, walk) = bench();
    bench.down(walk[1].0);
    let tag = bench.set(b"v", STRICT);
    assert!(bench.is_idle(walk[3]) && bench.hints_sent(walk[2]).is_empty());
    assert_eq!(bench.hints_here(), [walk[1]], "this node is the preferred hint holder");
    bench.commit(true);
    bench.serve(walk[2].0, &Record::ABSENT);
    assert!(matches!(bench.outcome(tag), Outcome::Written(_)));
    bench.down(walk[2].0);
    let tag = bench.set(b"v", STRICT);
    assert_eq!(bench.outcome(tag), unavailable(2, 1));
    let tag = bench.set(b"v", QUORUM);
    assert!(bench.is_open(tag));
}

#[test]
fn without_a_stand_in_left_a_live_replica_keeps_the_hint() {
    // With three nodes there is no fallback.
    let mut bench = Bench::new();
    bench.down(2);
    bench.set(b"v", QUORUM);
    assert_eq!(bench.hints_here(), [NodeId(2)]);
    // This node is not a replica, so the first live replica stores the hint.
    let (mut bench, walk) = with(|replicas| !replicas.contains(&NodeId(1)));
    bench.down(walk[0].0);
    bench.set(b"v", STRICT);
    assert_eq!(bench.hints_sent(walk[1]), [walk[0]]);
    assert!(bench.hints_sent(walk[2]).is_empty() && bench.shell.hints.is_empty());
}

#[test]
fn nothing_is_sent_when_even_with_stand_ins_too_few_are_alive() {
    let (mut bench, walk) = bench();
    walk[1..].iter().for_each(|node| bench.down(node.0));
    let tag = bench.set(b"v", QUORUM);
    assert_eq!(bench.outcome(tag), unavailable(2, 1));
    assert!(bench.shell.sent.is_empty() && bench.shell.applies.is_empty() && bench.shell.hints.is_empty());
    let tag = bench.read(QUORUM);
    assert_eq!(bench.outcome(tag), unavailable(2, 1));
}

#[test]
fn the_coordinator_itself_may_stand_in() {
    let (mut bench, walk) = with(|replicas| !replicas.contains(&NodeId(1)));
    for node in walk.iter().filter(|node| **node != NodeId(1)) {
        bench.down(node.0);
    }
    let tag = bench.set(b"v", ONE);
    assert_eq!(bench.shell.applies.len(), 1);
    assert_eq!(bench.hints_here().len(), 3, "the only live node stores the hints for all replicas");
    bench.commit(true);
    assert!(matches!(bench.outcome(tag), Outcome::Written(_)));
    let tag = bench.read(ONE);
    assert!(matches!(bench.outcome(tag), Outcome::Record(record) if !record.is_absent()));
}

#[test]
fn a_replica_that_stays_silent_gets_a_hint_when_the_time_is_up() {
    let mut bench = Bench::new();
    let tag = bench.set(b"v", QUORUM);
    bench.commit(true);
    bench.serve(2, &Record::ABSENT);
    assert!(matches!(bench.outcome(tag), Outcome::Written(_)));
    assert!(bench.shell.hints.is_empty());
    bench.wait(2_000);
    assert_eq!(bench.hints_here(), [NodeId(3)]);
    assert_eq!(bench.core.statistics().hints_late, 1);
}

#[test]
fn a_replica_that_refuses_or_loses_its_link_gets_a_hint_at_once() {
    let mut bench = Bench::new();
    bench.set(b"v", QUORUM);
    bench.commit(true);
    bench.refuse(2);
    bench.down(3);
    assert_eq!(bench.hints_here(), [NodeId(2), NodeId(3)], "the write has failed, but one replica has it");
}

#[test]
fn a_node_that_has_the_row_keeps_the_hint_if_this_one_has_not() {
    let (mut bench, walk) = with(|replicas| !replicas.contains(&NodeId(1)));
    bench.set(b"v", ONE);
    bench.serve(walk[1].0, &Record::ABSENT);
    bench.wait(2_000);
    assert_eq!(bench.hints_asked(), [(walk[1], walk[0]), (walk[1], walk[2])]);
    assert!(bench.shell.hints.is_empty() && bench.shell.dropped_hints == 0);
}

#[test]
fn a_hint_that_nobody_can_be_asked_to_keep_is_dropped_and_said_so() {
    let (mut bench, walk) = with(|replicas| !replicas.contains(&NodeId(1)));
    bench.set(b"v", ONE);
    bench.serve(walk[1].0, &Record::ABSENT);
    bench.shell.full_queues.insert(walk[1]);
    bench.wait(2_000);
    assert_eq!((bench.shell.dropped_hints, bench.hints_asked().len()), (2, 0));
}

#[test]
fn a_hint_whose_holder_stays_silent_is_kept_by_another() {
    let (mut bench, walk) = bench();
    bench.down(walk[1].0);
    bench.set(b"v", ONE);
    bench.commit(true);
    bench.serve(walk[2].0, &Record::ABSENT);
    bench.wait(2_000);
    assert_eq!(bench.hints_here(), [walk[1]], "the fallback did not acknowledge");
}

#[test]
fn a_write_that_nobody_has_leaves_no_hint() {
    let (mut bench, _) = with(|replicas| !replicas.contains(&NodeId(1)));
    let tag = bench.set(b"v", ONE);
    bench.wait(2_000);
    assert_eq!(bench.outcome(tag), timeout(1, 0));
    assert!(bench.shell.hints.is_empty() && bench.hints_asked().is_empty());
}

#[test]
fn over_the_bound_of_lingering_writes_hints_are_left_at_once() {
    let mut bench = Bench::new();
    bench.core.env.config.lingering_max = 1;
    for left in [0, 2] {
        bench.set(b"v", ONE);
        bench.commit(true);
        assert_eq!(bench.hints_here().len(), left);
    }
    let tag = bench.modify(&Modify::Append { value: b"x", bytes_max: 100 }, (ONE, ONE));
    bench.commit(true);
    assert!(!bench.is_open(tag));
    assert_eq!((bench.hints_here().len(), bench.shell.locks.len()), (4, 0));
    bench.wait(2_000);
    assert_eq!(bench.hints_here().len(), 6, "only the background write adds hints at its deadline");
    assert_eq!(bench.shell.dropped_hints, 0);
}

#[test]
fn a_read_asks_stand_ins_only_when_there_are_too_few_replicas() {
    let (mut bench, walk) = bench();
    bench.shell.record = Some(value(1, b"v"));
    bench.down(walk[1].0);
    bench.read(QUORUM);
    assert!(bench.is_idle(walk[3]) && !bench.is_idle(walk[2]));
    bench.serve(walk[2].0, &value(1, b"v"));
    bench.down(walk[2].0);
    let tag = bench.read(QUORUM);
    assert!(bench.is_open(tag));
    bench.serve(walk[3].0, &Record::ABSENT);
    bench.serve(walk[3].0, &Record::ABSENT);
    let repairs = bench.requests(walk[3].0);
    let (_, Message::Repair { record, .. }) = &repairs[0] else { panic!("not repaired: {repairs:?}") };
    assert_eq!(*record, value(1, b"v"));
    assert_eq!(bench.hints_asked(), [(walk[3], walk[1])], "the repair of a fallback comes with a hint for the owner");
    bench.serve(walk[3].0, &value(1, b"v"));
    assert_eq!(bench.outcome(tag), Outcome::Record(value(1, b"v")));
}

#[test]
fn a_stand_in_alone_does_not_answer_for_a_replica_that_is_slow() {
    let (mut bench, walk) = with(|replicas| !replicas.contains(&NodeId(1)));
    bench.down(walk[0].0);
    let tag = bench.read(ONE);
    bench.wait(100);
    assert!(!bench.is_idle(walk[1]) && !bench.is_idle(walk[2]), "the other replica is contacted");
    assert!(bench.is_idle(walk[3]) && bench.is_open(tag), "the fallback is not contacted");
}

#[test]
fn a_stand_in_leads_a_read_modify_write_only_when_no_replica_is_alive() {
    let (mut bench, walk) = with(|replicas| !replicas.contains(&NodeId(1)));
    bench.down(walk[0].0);
    bench.modify(&ADD, (QUORUM, QUORUM));
    assert!(matches!(bench.requests(walk[1].0)[..], [(_, Message::Modify { .. })]));
    bench.down(walk[1].0);
    bench.down(walk[2].0);
    let tag = bench.modify(&ADD, (QUORUM, QUORUM));
    let lead = walk[3];
    if lead == NodeId(1) {
        assert!(!bench.shell.locks.is_empty());
    } else {
        assert!(matches!(bench.requests(lead.0)[..], [(_, Message::Modify { .. })]));
    }
    assert!(bench.is_open(tag));
    let levels = Levels { read: QUORUM, write: QUORUM, quorums: Quorums::Strict };
    let tag = bench.modify(&ADD, levels);
    assert_eq!(bench.outcome(tag), unavailable(2, 0));
}

#[test]
fn a_node_that_has_just_started_or_thawed_does_not_replace_a_majority_by_fallbacks() {
    for has_thawed in [false, true] {
        let (mut bench, walk) = with(|replicas| replicas[0] == NodeId(1));
        if has_thawed {
            bench.wait(300);
        } else {
            bench.core.env.peers.settled_at = None;
        }
        bench.wait(if has_thawed { 6_000 } else { 300 });
        bench.down(walk[1].0);
        bench.down(walk[2].0);
        let tag = bench.modify(&ADD, (QUORUM, QUORUM));
        assert_eq!(bench.outcome(tag), unavailable(2, 1));
        (0..10).for_each(|_| bench.wait(300));
        let tag = bench.modify(&ADD, (QUORUM, QUORUM));
        assert!(bench.is_open(tag));
    }
}

/// A peer that sees all replicas as down forwards to this node, which is not a replica and sees them all as
/// alive.
#[test]
fn a_node_asked_to_lead_takes_a_place_and_keeps_a_hint() {
    let (mut bench, walk) = with(|replicas| !replicas.contains(&NodeId(1)));
    bench.forward_from(2, ADD, (QUORUM, QUORUM));
    let theirs = counter(99, 3, Version::ZERO, 40);
    // A fallback's record counts only together with those of all live replicas.
    for replica in [0, 1] {
        bench.serve(walk[replica].0, &theirs);
    }
    assert_eq!(bench.hints_here(), [walk[2]]);
    assert!(bench.is_idle(walk[2]) && bench.hints_sent(walk[0]).is_empty());
    bench.serve(walk[0].0, &theirs);
    let result = Ok(ModifyReply::Integer(42));
    bench.commit(true);
    assert!(
        matches!(&bench.responses()[..], [Message::Modified { request: FORWARDED, result: sent, .. }] if *sent == result)
    );
}

#[test]
fn an_increment_answers_gives_its_lock_back_and_still_sees_to_silent_replicas() {
    let mut bench = Bench::new();
    let tag = bench.modify(&ADD, (QUORUM, QUORUM));
    bench.serve(2, &Record::ABSENT);
    bench.commit(true);
    assert_eq!(bench.outcome(tag), Outcome::Modified(ModifyReply::Integer(2)));
    assert!(bench.shell.locks.is_empty() && bench.core.in_flight() == 0);
    assert!(bench.shell.hints.is_empty());
    bench.wait(2_000);
    assert_eq!(bench.hints_here(), [NodeId(3)]);
    let tag = bench.modify(&ADD, (ONE, ONE));
    bench.commit(true);
    // Node 3 has not yet replied to the first increment.
    [2, 3, 3].into_iter().for_each(|node| bench.serve(node, &Record::ABSENT));
    bench.wait(2_000);
    assert_eq!((bench.hints_here().len(), bench.is_open(tag)), (1, false), "all replicas have the second increment");
}

#[test]
fn a_read_modify_write_out_of_time_leaves_hints_for_what_it_wrote() {
    let mut bench = Bench::new();
    let tag = bench.modify(&Modify::Append { value: b"x", bytes_max: 100 }, (ONE, QUORUM));
    bench.commit(true);
    bench.wait(2_000);
    assert_eq!(bench.outcome(tag), timeout(2, 1));
    assert_eq!(bench.hints_here(), [NodeId(2), NodeId(3)]);
    assert!(bench.shell.locks.is_empty());
}

#[test]
fn rows_from_peers_bring_their_hints_and_never_one_for_this_node() {
    let mut bench = Bench::new();
    let name = bench.key.clone();
    let key = KeyRef::new(0, name.as_bytes());
    let record = value(5, b"v");
    let row = record.rows(key).next().unwrap();
    let ids = [1u64, 8].map(u64::to_le_bytes);
    for _ in 0..2 {
        let hints = HintTargets::new(&ids).unwrap();
        let message = Message::Apply { request: RequestId(5), row, hints };
        bench.core.receive(&mut bench.shell, bench.now, NodeId(2), LINK, message);
        assert_eq!(bench.shell.hints.pop(), Some((NodeId(8), version(5))));
        assert!(bench.shell.hints.is_empty());
    }
    for (target, kept) in [(NodeId(1), 0), (NodeId(8), 1)] {
        let message = Message::KeepHint { target, key, missed: version(6) };
        bench.core.receive(&mut bench.shell, bench.now, NodeId(2), LINK, message);
        assert_eq!(bench.shell.hints.len(), kept);
    }
}

fn replay(bench: &mut Bench, target: u64) -> Tag {
    let (tag, name) = (bench.tag(), bench.key.clone());
    let key = KeyRef::new(0, name.as_bytes());
    bench.core.replay(&mut bench.shell, bench.now, tag, (NodeId(target), Hlc::ZERO), key);
    tag
}

#[test]
fn of_a_large_collection_only_what_was_missed_is_handed_over() {
    let mut bench = Bench::new();
    let add = |hlc: u64, name: &[u8]| {
        let mut patch = Patch::default();
        patch.put(Place::named(Kind::Set, name), name, b"");
        let (key, patch) = (KeyRef::new(0, b"k"), patch.into_bytes());
        let row =
            Row { key, cell: Cell::Patch, version: version(hlc), expiry: None, body: Body::Value(&patch) };
        Record::of_row(&row)
    };
    let (old, new) = (add(5, &[b'x'; 99_999]), add(6, b"new"));
    bench.shell.record = Some(old.merge(&new));
    for (since, sent) in [(6, new.clone()), (0, old.merge(&new))] {
        let (tag, name) = (bench.tag(), bench.key.clone());
        let key = KeyRef::new(0, name.as_bytes());
        bench.core.replay(&mut bench.shell, bench.now, tag, (NodeId(2), Hlc(since)), key);
        let requests = bench.requests(2);
        let [(_, Message::Repair { record, .. })] = &requests[..] else { panic!("not sent: {requests:?}") };
        assert_eq!(*record, sent);
        bench.serve(2, &Record::ABSENT);
        assert_eq!(bench.outcome(tag), Outcome::Replayed(old.merge(&new)));
    }
}

#[test]
fn a_hand_over_ends_when_the_target_has_the_record() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(5, b"v"));
    let tag = replay(&mut bench, 2);
    let requests = bench.requests(2);
    let [(_, Message::Repair { record, .. })] = &requests[..] else { panic!("not sent: {requests:?}") };
    assert_eq!(*record, value(5, b"v"));
    assert!(bench.is_open(tag));
    bench.serve(2, &Record::ABSENT);
    assert_eq!(bench.outcome(tag), Outcome::Replayed(value(5, b"v")));
    assert_eq!((bench.core.in_flight(), bench.core.statistics().replayed), (0, 1));
}

#[test]
fn a_hand_over_waits_for_the_disk_and_ends_at_once_when_there_is_nothing() {
    let mut bench = Bench::new();
    bench.shell.record = None;
    let tag = replay(&mut bench, 2);
    let ticket = bench.shell.disk_reads[0];
    bench.core.local_record(&mut bench.shell, bench.now, ticket, Some(value(5, b"v")));
    bench.serve(2, &Record::ABSENT);
    assert_eq!(bench.outcome(tag), Outcome::Replayed(value(5, b"v")));
    bench.shell.record = Some(Record::ABSENT);
    let tag = replay(&mut bench, 2);
    assert_eq!(bench.outcome(tag), Outcome::Replayed(Record::ABSENT));
}

#[test]
fn a_hand_over_fails_when_the_target_is_down_refuses_dies_or_is_silent() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(5, b"v"));
    let failed = timeout(1, 0);
    let tag = replay(&mut bench, 2);
    bench.refuse(2);
    assert_eq!(bench.outcome(tag), failed);
    let tag = replay(&mut bench, 2);
    bench.wait(2_000);
    assert_eq!(bench.outcome(tag), failed);
    let tag = replay(&mut bench, 3);
    bench.down(3);
    assert_eq!(bench.outcome(tag), failed);
    let tag = replay(&mut bench, 3);
    assert_eq!(bench.outcome(tag), unavailable(1, 0));
}

/// Fallbacks delete their rows after hinted handoff, so the second outage does not show what was written in the first.
#[test]
fn each_outage_of_a_majority_of_replicas_gets_a_new_writer_id() {
    let mut bench = Bench::with(6, |replicas| !replicas.contains(&NodeId(1)));
    let writer_id = |bench: &Bench| bench.core.pusher(KeyRef::new(0, bench.key.as_bytes()));
    let (healthy, replicas) = (writer_id(&bench), bench.replicas.clone());
    let mut used = vec![healthy];
    for _ in 0..3 {
        bench.down(replicas[0].0);
        assert_eq!(writer_id(&bench), healthy, "a majority still holds the earlier writes");
        bench.down(replicas[1].0);
        assert!(!used.contains(&writer_id(&bench)));
        used.push(writer_id(&bench));
        replicas[..2].iter().for_each(|&replica| bench.core.peer_up(&mut bench.shell, replica));
        assert_eq!(writer_id(&bench), healthy);
    }
}
