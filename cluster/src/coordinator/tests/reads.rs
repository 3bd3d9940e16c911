//! Reads: digests, blocking read repair and hedged requests.

use std::collections::BTreeMap;

use super::{ALL, Bench, LINK, ONE, QUORUM, timeout, unavailable, value, version};
use crate::message::{Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::{Outcome, ReplicaState};

use gyre_storage::{Body, Cell, Extent, KeyRef, Kind, Patch, Place, Record, Row};

#[test]
fn one_reads_here_without_a_message() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"v"));
    let tag = bench.read(ONE);
    assert_eq!(bench.outcome(tag), Outcome::Record(value(1, b"v")));
    assert!(bench.shell.sent.is_empty());
    assert_eq!(bench.core.in_flight(), 0);
}

#[test]
fn a_quorum_read_needs_one_digest_that_agrees() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"v"));
    let tag = bench.read(QUORUM);
    assert_eq!(bench.shell.sent.len(), 1);
    let other = bench.shell.sent[0].to.0;
    assert!(matches!(bench.requests(other)[0].1, Message::Digest { .. }));
    assert!(bench.is_open(tag));
    bench.serve(other, &value(1, b"v"));
    assert_eq!(bench.outcome(tag), Outcome::Record(value(1, b"v")));
    assert_eq!(bench.core.statistics().digest_mismatches, 0);
}

#[test]
fn a_newer_row_elsewhere_is_stored_here_before_the_answer() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"old"));
    let tag = bench.read(QUORUM);
    let other = bench.shell.sent[0].to.0;
    bench.serve(other, &value(2, b"new"));
    assert!(matches!(bench.requests(other)[0].1, Message::Read { .. }));
    bench.serve(other, &value(2, b"new"));
    assert!(bench.is_open(tag));
    assert_eq!(bench.shell.applies[0].1, value(2, b"new"));
    bench.commit(true);
    assert_eq!(bench.outcome(tag), Outcome::Record(value(2, b"new")));
    // The third replica was not contacted, and is repaired in the background.
    let third = if other == 2 { 3 } else { 2 };
    let requests = bench.requests(third);
    assert!(matches!(requests[0].1, Message::Repair { request: RequestId::NONE, .. }));
    let counted = bench.core.statistics();
    assert_eq!((counted.digest_mismatches, counted.repairs_blocking, counted.repairs_background), (1, 1, 1));
}

#[test]
fn large_records_are_compared_for_a_while_before_they_are_fetched() {
    for arrives in [true, false] {
        let (old, new) = (value(1, &[1; 99_999]), value(2, &[2; 99_999]));
        let mut bench = Bench::new();
        bench.shell.record = Some(old);
        let tag = bench.read(QUORUM);
        let other = bench.shell.sent[0].to.0;
        bench.serve(other, &new);
        // A few retries are immediate; later ones follow a pause.
        while !bench.requests(2).is_empty() {
            assert!(matches!(bench.requests(2)[0].1, Message::Digest { .. }));
            bench.serve(2, &new);
        }
        assert!(bench.is_open(tag));
        if arrives {
            // The row was in flight to this node and has now arrived.
            bench.shell.record = Some(new.clone());
            bench.wait(11);
        } else {
            bench.wait(11);
            bench.serve(2, &new);
            bench.wait(11);
            assert!(matches!(bench.requests(2)[0].1, Message::Read { .. }));
        }
        bench.serve(2, &new);
        bench.commit(true);
        assert_eq!(bench.outcome(tag), Outcome::Record(new));
    }
}

#[test]
fn a_large_collection_is_sent_only_to_who_wants_all_of_it() {
    let mut patch = Patch::default();
    patch.put(Place { kind: Kind::Hash, at: 7 }, b"field", &[0; 99_999]);
    let (key, patch) = (KeyRef::new(0, b"k"), patch.into_bytes());
    let row = Row { key, cell: Cell::Patch, version: version(1), expiry: None, body: Body::Value(&patch) };
    let large = Record::of_row(&row);
    // Another node reads from this one.
    let (whole, ready) = (Extent::Whole, Extent::Ready);
    for (held, extent, is_sent) in
        [(large.clone(), whole, true), (large, ready, false), (value(1, &[0; 99_999]), ready, true)]
    {
        let mut bench = Bench::new();
        bench.shell.record = Some(held.clone());
        let request = RequestId(9);
        let read = Message::Read { request, level: super::QUORUM.into(), key: key.to(extent) };
        bench.core.receive(&mut bench.shell, bench.now, NodeId(2), LINK, read);
        let refusal = Message::Failed { request, reason: Reason::Large };
        let expected = if is_sent { Message::Found { request, record: held } } else { refusal };
        assert_eq!(bench.responses(), [expected]);
    }
}

/// Simulation seed 1409 with three nodes.
#[test]
fn a_merge_includes_the_element_tombstones_of_a_replica_whose_digest_matches() {
    let element = |at, hlc, is_removed| {
        let (place, mut patch) = (Place { kind: Kind::Hash, at }, Patch::default());
        patch.put(place, b"field", b"value");
        let (key, patch, version) = (KeyRef::new(0, b"k"), patch.into_bytes(), version(hlc));
        let (cell, body) = if is_removed {
            (Cell::Element { place }, Body::Tombstone)
        } else {
            (Cell::Patch, Body::Value(&patch))
        };
        Record::of_row(&Row { key, cell, version, expiry: None, body })
    };
    let missed_both = element(1, 1, false);
    let missed_removal = missed_both.merge(&element(2, 2, false));
    let current = missed_removal.merge(&element(2, 3, true));
    assert_eq!(missed_both.digest(), current.digest());
    let mut bench = Bench::new();
    bench.shell.record = Some(missed_both);
    let tag = bench.read(ALL);
    // Digests, records, repairs.
    for _ in 0..3 {
        for (node, record) in [(2, &current), (3, &missed_removal)] {
            if !bench.requests(node).is_empty() {
                bench.serve(node, record);
            }
        }
    }
    bench.commit(true);
    assert_eq!(bench.outcome(tag), Outcome::Record(current));
}

#[test]
fn a_replica_that_lags_is_repaired_before_the_answer() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(2, b"new"));
    let tag = bench.read(QUORUM);
    let other = bench.shell.sent[0].to.0;
    bench.serve(other, &Record::ABSENT);
    bench.serve(other, &Record::ABSENT);
    assert!(bench.is_open(tag));
    let requests = bench.requests(other);
    let Message::Repair { record, .. } = &requests[0].1 else { panic!("no repair: {requests:?}") };
    assert_eq!(*record, value(2, b"new"));
    bench.serve(other, &Record::ABSENT);
    assert_eq!(bench.outcome(tag), Outcome::Record(value(2, b"new")));
}

#[test]
fn a_replica_that_dies_before_its_repair_is_replaced() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(2, b"new"));
    let tag = bench.read(QUORUM);
    let other = bench.shell.sent[0].to.0;
    let third = if other == 2 { 3 } else { 2 };
    bench.serve(other, &Record::ABSENT);
    bench.serve(other, &Record::ABSENT);
    bench.shell.sent.retain(|sent| sent.to != NodeId(third));
    bench.down(other);
    assert!(bench.is_open(tag));
    bench.serve(third, &Record::ABSENT);
    assert_eq!(bench.outcome(tag), Outcome::Record(value(2, b"new")));
}

#[test]
fn a_slow_replica_is_helped_out_by_one_that_was_not_asked() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"v"));
    let tag = bench.read(QUORUM);
    let first = bench.shell.sent[0].to.0;
    let third = if first == 2 { 3 } else { 2 };
    bench.wait(49);
    assert!(bench.requests(third).is_empty());
    bench.wait(1);
    assert_eq!(bench.core.statistics().speculative_retries, 1);
    bench.serve(third, &value(1, b"v"));
    assert_eq!(bench.outcome(tag), Outcome::Record(value(1, b"v")));
    bench.serve(first, &value(7, b"late"));
    assert_eq!(bench.shell.finished.len(), 1);
}

#[test]
fn the_delay_before_another_is_asked_follows_the_latency_of_peers() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"v"));
    for _ in 0..200 {
        bench.read(QUORUM);
        bench.now.mono.0 += 300;
        let asked = bench.shell.sent.last().unwrap().to.0;
        bench.serve(asked, &value(1, b"v"));
    }
    assert!((300..400).contains(&bench.core.env.latency.p99().unwrap()));
    bench.read(QUORUM);
    bench.wait(2);
    assert_eq!(bench.core.statistics().speculative_retries, 1);
}

#[test]
fn a_dead_or_refusing_replica_is_replaced_at_once_while_there_is_one() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"v"));
    let tag = bench.read(QUORUM);
    let first = bench.shell.sent[0].to.0;
    let third = if first == 2 { 3 } else { 2 };
    bench.down(first);
    bench.refuse(third);
    assert_eq!(bench.outcome(tag), timeout(2, 1));
}

#[test]
fn a_read_on_a_node_without_the_key_takes_one_record_and_one_digest() {
    let mut bench = Bench::with(6, |replicas| !replicas.contains(&NodeId(1)));
    let tag = bench.read(QUORUM);
    let replicas = bench.replicas.clone();
    let (first, second) = (replicas[0].0, replicas[1].0);
    assert!(matches!(bench.requests(first)[0].1, Message::Read { .. }));
    assert!(matches!(bench.requests(second)[0].1, Message::Digest { .. }));
    bench.serve(second, &value(1, b"v"));
    bench.serve(first, &value(1, b"v"));
    assert_eq!(bench.outcome(tag), Outcome::Record(value(1, b"v")));
}

#[test]
fn when_the_only_record_is_late_another_is_fetched() {
    let mut bench = Bench::with(6, |replicas| !replicas.contains(&NodeId(1)));
    let tag = bench.read(QUORUM);
    let replicas = bench.replicas.clone();
    bench.serve(replicas[1].0, &value(1, b"v"));
    bench.wait(50);
    assert!(matches!(bench.requests(replicas[2].0)[0].1, Message::Read { .. }));
    bench.serve(replicas[2].0, &value(1, b"v"));
    assert_eq!(bench.outcome(tag), Outcome::Record(value(1, b"v")));
}

#[test]
fn a_record_on_disk_is_waited_for_and_a_failed_store_replaced() {
    let mut bench = Bench::new();
    bench.shell.record = None;
    let (first, second) = (bench.read(ONE), bench.read(ONE));
    let tickets = std::mem::take(&mut bench.shell.disk_reads);
    bench.core.local_record(&mut bench.shell, bench.now, tickets[0], Some(value(1, b"v")));
    assert_eq!(bench.outcome(first), Outcome::Record(value(1, b"v")));
    bench.core.local_record(&mut bench.shell, bench.now, tickets[1], None);
    let other = bench.shell.sent[0].to.0;
    bench.serve(other, &value(2, b"w"));
    assert_eq!(bench.outcome(second), Outcome::Record(value(2, b"w")));
}

#[test]
fn of_peers_that_agree_before_the_disk_has_answered_one_sends_the_record() {
    let mut bench = Bench::new();
    bench.shell.record = None;
    let tag = bench.read(QUORUM);
    bench.wait(100);
    bench.serve(2, &value(1, b"v"));
    bench.serve(3, &value(1, b"v"));
    let records = [2, 3].map(|node| bench.requests(node).len());
    assert_eq!(records.iter().sum::<usize>(), 1, "{records:?}");
    let ticket = bench.shell.disk_reads.remove(0);
    bench.core.local_record(&mut bench.shell, bench.now, ticket, Some(value(1, b"v")));
    assert_eq!(bench.outcome(tag), Outcome::Record(value(1, b"v")));
}

#[test]
fn all_waits_for_every_replica_and_repairs_every_one() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"v"));
    let tag = bench.read(ALL);
    bench.serve(2, &value(1, b"v"));
    bench.serve(3, &value(2, b"w"));
    bench.serve(3, &value(2, b"w"));
    bench.commit(true);
    assert!(bench.is_open(tag));
    bench.serve(2, &value(1, b"v"));
    assert_eq!(bench.outcome(tag), Outcome::Record(value(2, b"w")));
}

#[test]
fn a_replica_that_falls_silent_does_not_make_every_read_wait_longer_for_it() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"v"));
    let (silent, other) = (bench.replicas[1].0, bench.replicas[2].0);
    for _ in 0..200 {
        let tag = bench.read(QUORUM);
        bench.wait(1);
        bench.serve(silent, &value(1, b"v"));
        assert_eq!(bench.outcome(tag), Outcome::Record(value(1, b"v")));
    }
    // From here on, every read is hedged to the other replica, and the delay does not grow.
    for _ in 0..1_000 {
        let tag = bench.read(QUORUM);
        bench.wait(3);
        bench.serve(other, &value(1, b"v"));
        assert_eq!(bench.outcome(tag), Outcome::Record(value(1, b"v")));
    }
}

#[test]
fn reads_end_at_their_deadline() {
    let mut bench = Bench::new();
    let tag = bench.read(QUORUM);
    assert!(bench.core.next_deadline().is_some());
    bench.wait(2_000);
    assert_eq!(bench.outcome(tag), timeout(2, 1));
    assert_eq!(bench.core.in_flight(), 0);
}

#[test]
fn a_cluster_that_has_not_formed_is_unavailable() {
    let mut bench = Bench::new();
    bench.core.set_ring(std::sync::Arc::new(crate::ring::Ring::empty()), 1);
    let tag = bench.read(QUORUM);
    assert_eq!(bench.outcome(tag), unavailable(1, 0));
}

#[test]
fn an_inspection_tells_what_each_replica_holds() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"v"));
    bench.down(3);
    let tag = bench.tag();
    let name = bench.key.clone();
    bench.core.replicas(&mut bench.shell, bench.now, tag, KeyRef::new(0, name.as_bytes()));
    bench.serve(2, &value(2, b"w"));
    let Outcome::Replicas(replicas) = bench.outcome(tag) else { panic!("not an inspection") };
    let of = |node| replicas.iter().find(|(id, _)| *id == NodeId(node)).unwrap().1.clone();
    assert_eq!(of(1), ReplicaState::Holds(value(1, b"v")));
    assert_eq!(of(2), ReplicaState::Holds(value(2, b"w")));
    assert_eq!(of(3), ReplicaState::Silent);
    assert!(bench.shell.applies.is_empty() && bench.requests(2).is_empty());
}

#[test]
fn a_digest_that_comes_twice_does_not_take_the_place_of_the_record() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"old"));
    let newer = value(2, b"new");
    let tag = bench.read(QUORUM);
    let asked = bench.shell.sent[0].to;
    let Message::Digest { request, .. } = bench.requests(asked.0)[0].1 else { panic!("no digest") };
    bench.serve(asked.0, &newer);
    let again = Message::Digested { request, digest: newer.digest() };
    bench.core.receive(&mut bench.shell, bench.now, asked, LINK, again);
    bench.serve(asked.0, &newer);
    bench.commit(true);
    assert_eq!(bench.outcome(tag), Outcome::Record(newer));
}

#[test]
fn nodes_that_are_no_replicas_read_a_key_from_all_that_are() {
    let mut read_from = BTreeMap::new();
    for actor in 0..24 {
        let mut bench = Bench::with(5, |replicas| !replicas.contains(&NodeId(1)));
        bench.core.env.config.actor = crate::actor::Actor::new(actor);
        bench.read(QUORUM);
        assert_eq!(bench.shell.sent.len(), 2);
        assert!(matches!(bench.requests(bench.shell.sent[0].to.0)[0].1, Message::Read { .. }));
        *read_from.entry(bench.shell.sent[0].to).or_insert(0) += 1;
    }
    assert!(read_from.len() == 3 && read_from.values().all(|reads| *reads >= 6), "{read_from:?}");
}
