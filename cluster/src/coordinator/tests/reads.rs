//! Tests of reads: the comparison of digests, blocking read repair, and hedging. To *hedge* a slow read is to
//! send its request to one more replica.

use std::collections::BTreeMap;

use super::{ALL, Harness, LINK, ONE, QUORUM, counter, timeout, unavailable, value, version};
use crate::message::{Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::{Outcome, ReplicaState};

use gyre_storage::{Body, Cell, ElementId, ElementKind, KeyRef, Patch, Projection, Record, Row};

#[test]
fn a_read_at_level_one_is_local_and_sends_no_message() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"v"));
    let tag = harness.read(ONE);
    assert_eq!(harness.outcome(tag), Outcome::Record(value(1, b"v")));
    assert!(harness.shell.sent.is_empty());
    assert_eq!(harness.core.unfinished_operations(), 0);
}

#[test]
fn a_quorum_read_needs_one_peer_whose_digest_matches_the_local_record() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"v"));
    let tag = harness.read(QUORUM);
    assert_eq!(harness.shell.sent.len(), 1);
    let peer = harness.shell.sent[0].to.0;
    assert!(matches!(harness.pending_requests(peer)[0].1, Message::Digest { .. }));
    assert!(harness.is_pending(tag));
    harness.reply_as_replica(peer, &value(1, b"v"));
    assert_eq!(harness.outcome(tag), Outcome::Record(value(1, b"v")));
    assert_eq!(harness.core.statistics().digest_mismatches, 0);
}

#[test]
fn a_newer_row_from_a_peer_is_stored_locally_before_the_read_returns() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"old"));
    let tag = harness.read(QUORUM);
    let peer = harness.shell.sent[0].to.0;
    harness.reply_as_replica(peer, &value(2, b"new"));
    assert!(matches!(harness.pending_requests(peer)[0].1, Message::Read { .. }));
    harness.reply_as_replica(peer, &value(2, b"new"));
    assert!(harness.is_pending(tag));
    assert_eq!(harness.shell.row_batch[0].1, value(2, b"new"));
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), Outcome::Record(value(2, b"new")));
    // The third replica was not contacted, and is repaired in the background.
    let third_replica = if peer == 2 { 3 } else { 2 };
    let requests = harness.pending_requests(third_replica);
    assert!(matches!(requests[0].1, Message::MergeRows { request: RequestId::NONE, .. }));
    let statistics = harness.core.statistics();
    assert_eq!(
        (statistics.digest_mismatches, statistics.repairs_blocking, statistics.repairs_background),
        (1, 1, 1)
    );
}

#[test]
fn large_records_are_compared_by_digest_several_times_before_they_are_fetched() {
    for row_arrives in [true, false] {
        let (old, new) = (value(1, &[1; 99_999]), value(2, &[2; 99_999]));
        let mut harness = Harness::new();
        harness.shell.record = Some(old);
        let tag = harness.read(QUORUM);
        let peer = harness.shell.sent[0].to.0;
        harness.reply_as_replica(peer, &new);
        // The coordinator requests the digest again. The first few of these retries are immediate, and later
        // ones follow a pause.
        while !harness.pending_requests(2).is_empty() {
            assert!(matches!(harness.pending_requests(2)[0].1, Message::Digest { .. }));
            harness.reply_as_replica(2, &new);
        }
        assert!(harness.is_pending(tag));
        if row_arrives {
            // The row was in flight to this node and has now arrived.
            harness.shell.record = Some(new.clone());
            harness.advance_ms(11);
        } else {
            harness.advance_ms(11);
            harness.reply_as_replica(2, &new);
            harness.advance_ms(11);
            assert!(matches!(harness.pending_requests(2)[0].1, Message::Read { .. }));
        }
        harness.reply_as_replica(2, &new);
        harness.commit_batch();
        assert_eq!(harness.outcome(tag), Outcome::Record(new));
    }
}

#[test]
fn a_large_collection_is_sent_only_if_the_reader_requests_it_unconditionally() {
    let mut patch = Patch::default();
    patch.put(ElementId { kind: ElementKind::Hash, raw: 7 }, b"field", &[0; 99_999]);
    let (key, patch) = (KeyRef::new(0, b"k"), patch.into_bytes());
    let row = Row { key, cell: Cell::Patch, version: version(1), expiry: None, body: Body::Value(&patch) };
    let large = Record::from_row(&row);
    // Node 2 reads from this node. With `Projection::Whole`, it requests the whole record unconditionally.
    // With `Projection::WholeIfReady`, it lets this node refuse if the key holds a large collection.
    let (whole, whole_if_ready) = (Projection::Whole, Projection::WholeIfReady);
    for (stored, projection, is_sent) in [
        (large.clone(), whole, true),
        (large, whole_if_ready, false),
        (value(1, &[0; 99_999]), whole_if_ready, true),
    ] {
        let mut harness = Harness::new();
        harness.shell.record = Some(stored.clone());
        let request = RequestId(9);
        let read =
            Message::Read { request, level: super::QUORUM.into(), key: key.with_projection(projection) };
        harness.core.receive(&mut harness.shell, harness.now, NodeId(2), LINK, read);
        let rejection = Message::Failed { request, reason: Reason::LargeCollection };
        let expected = if is_sent { Message::Found { request, record: stored } } else { rejection };
        assert_eq!(harness.responses(), [expected]);
    }
}

/// A removed element does not affect the digest, so two replicas can have the same digest although only one
/// of them has the element's tombstone. The read must still fetch that tombstone, or the removed element
/// reappears in the merged record. The simulation found such a bug with seed 1409 on three nodes.
#[test]
fn a_merge_includes_the_element_tombstones_of_a_replica_whose_digest_matches() {
    let element = |raw_id, hlc, is_removed| {
        let (element_id, mut patch) = (ElementId { kind: ElementKind::Hash, raw: raw_id }, Patch::default());
        patch.put(element_id, b"field", b"value");
        let (key, patch, version) = (KeyRef::new(0, b"k"), patch.into_bytes(), version(hlc));
        let (cell, body) = if is_removed {
            (Cell::Element { id: element_id }, Body::Tombstone)
        } else {
            (Cell::Patch, Body::Value(&patch))
        };
        Record::from_row(&Row { key, cell, version, expiry: None, body })
    };
    // Element 2 was added and then removed. This node has missed both writes, node 3 has missed only the
    // removal, and node 2 is up to date.
    let missed_both = element(1, 1, false);
    let missed_removal = missed_both.merge(&element(2, 2, false));
    let up_to_date = missed_removal.merge(&element(2, 3, true));
    assert_eq!(missed_both.digest(), up_to_date.digest());
    let mut harness = Harness::new();
    harness.shell.record = Some(missed_both);
    let tag = harness.read(ALL);
    // The read takes four round trips: it requests digests, fetches the records, reads again from the
    // replicas that lacked rows, and sends repairs.
    for _ in 0..4 {
        for (node, record) in [(2, &up_to_date), (3, &missed_removal)] {
            if !harness.pending_requests(node).is_empty() {
                harness.reply_as_replica(node, record);
            }
        }
    }
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), Outcome::Record(up_to_date));
}

#[test]
fn a_stale_replica_is_repaired_before_the_read_returns() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(2, b"new"));
    let tag = harness.read(QUORUM);
    let peer = harness.shell.sent[0].to.0;
    harness.reply_as_replica(peer, &Record::ABSENT);
    harness.reply_as_replica(peer, &Record::ABSENT);
    assert!(harness.is_pending(tag));
    let requests = harness.pending_requests(peer);
    let Message::MergeRows { record, .. } = &requests[0].1 else { panic!("not a repair: {requests:?}") };
    assert_eq!(*record, value(2, b"new"));
    harness.reply_as_replica(peer, &Record::ABSENT);
    assert_eq!(harness.outcome(tag), Outcome::Record(value(2, b"new")));
}

#[test]
fn if_a_replica_dies_during_read_repair_another_replica_is_repaired_instead() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(2, b"new"));
    let tag = harness.read(QUORUM);
    let peer = harness.shell.sent[0].to.0;
    let third_replica = if peer == 2 { 3 } else { 2 };
    harness.reply_as_replica(peer, &Record::ABSENT);
    harness.reply_as_replica(peer, &Record::ABSENT);
    harness.shell.sent.retain(|sent| sent.to != NodeId(third_replica));
    harness.disconnect(peer);
    assert!(harness.is_pending(tag));
    harness.reply_as_replica(third_replica, &Record::ABSENT);
    assert_eq!(harness.outcome(tag), Outcome::Record(value(2, b"new")));
}

#[test]
fn a_slow_read_is_hedged_to_another_replica() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"v"));
    let tag = harness.read(QUORUM);
    let first_peer = harness.shell.sent[0].to.0;
    let third_replica = if first_peer == 2 { 3 } else { 2 };
    harness.advance_ms(49);
    assert!(harness.pending_requests(third_replica).is_empty());
    harness.advance_ms(1);
    assert_eq!(harness.core.statistics().speculative_retries, 1);
    harness.reply_as_replica(third_replica, &value(1, b"v"));
    assert_eq!(harness.outcome(tag), Outcome::Record(value(1, b"v")));
    harness.reply_as_replica(first_peer, &value(7, b"late"));
    assert_eq!(harness.shell.finished.len(), 1);
}

#[test]
fn the_hedge_delay_adapts_to_the_latency_of_peers() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"v"));
    for _ in 0..200 {
        harness.read(QUORUM);
        harness.now.mono.0 += 300;
        let peer = harness.shell.sent.last().unwrap().to.0;
        harness.reply_as_replica(peer, &value(1, b"v"));
    }
    assert!((300..400).contains(&harness.core.env.latency.p99().unwrap()));
    harness.read(QUORUM);
    harness.advance_ms(2);
    assert_eq!(harness.core.statistics().speculative_retries, 1);
}

#[test]
fn a_read_immediately_asks_another_replica_if_one_fails_and_gives_up_if_none_is_left() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"v"));
    let tag = harness.read(QUORUM);
    let first_peer = harness.shell.sent[0].to.0;
    let third_replica = if first_peer == 2 { 3 } else { 2 };
    harness.disconnect(first_peer);
    harness.reply_with_storage_error(third_replica);
    assert_eq!(harness.outcome(tag), timeout(2, 1));
}

#[test]
fn a_read_on_a_non_replica_requests_one_record_and_one_digest() {
    let mut harness = Harness::with_nodes(6, |replicas| !replicas.contains(&NodeId(1)));
    let tag = harness.read(QUORUM);
    let replicas = harness.replicas.clone();
    let (first, second) = (replicas[0].0, replicas[1].0);
    assert!(matches!(harness.pending_requests(first)[0].1, Message::Read { .. }));
    assert!(matches!(harness.pending_requests(second)[0].1, Message::Digest { .. }));
    harness.reply_as_replica(second, &value(1, b"v"));
    harness.reply_as_replica(first, &value(1, b"v"));
    assert_eq!(harness.outcome(tag), Outcome::Record(value(1, b"v")));
}

#[test]
fn if_the_replica_asked_for_the_record_is_slow_another_replica_is_asked() {
    let mut harness = Harness::with_nodes(6, |replicas| !replicas.contains(&NodeId(1)));
    let tag = harness.read(QUORUM);
    let replicas = harness.replicas.clone();
    harness.reply_as_replica(replicas[1].0, &value(1, b"v"));
    harness.advance_ms(50);
    assert!(matches!(harness.pending_requests(replicas[2].0)[0].1, Message::Read { .. }));
    harness.reply_as_replica(replicas[2].0, &value(1, b"v"));
    assert_eq!(harness.outcome(tag), Outcome::Record(value(1, b"v")));
}

#[test]
fn a_read_at_level_one_waits_for_the_local_disk_and_asks_a_peer_if_the_disk_read_fails() {
    let mut harness = Harness::new();
    harness.shell.record = None;
    let (first, second) = (harness.read(ONE), harness.read(ONE));
    let completions = std::mem::take(&mut harness.shell.disk_reads);
    harness.core.on_local_record(&mut harness.shell, harness.now, completions[0], Some(value(1, b"v")));
    assert_eq!(harness.outcome(first), Outcome::Record(value(1, b"v")));
    harness.core.on_local_record(&mut harness.shell, harness.now, completions[1], None);
    let peer = harness.shell.sent[0].to.0;
    harness.reply_as_replica(peer, &value(2, b"w"));
    assert_eq!(harness.outcome(second), Outcome::Record(value(2, b"w")));
}

#[test]
fn only_one_peer_is_asked_for_the_record_if_the_digests_agree_before_the_local_read_ends() {
    let mut harness = Harness::new();
    harness.shell.record = None;
    let tag = harness.read(QUORUM);
    harness.advance_ms(100);
    harness.reply_as_replica(2, &value(1, b"v"));
    harness.reply_as_replica(3, &value(1, b"v"));
    let record_requests = [2, 3].map(|node| harness.pending_requests(node).len());
    assert_eq!(record_requests.iter().sum::<usize>(), 1, "{record_requests:?}");
    let completion = harness.shell.disk_reads.remove(0);
    harness.core.on_local_record(&mut harness.shell, harness.now, completion, Some(value(1, b"v")));
    assert_eq!(harness.outcome(tag), Outcome::Record(value(1, b"v")));
}

#[test]
fn a_read_at_level_all_waits_until_every_replica_has_been_repaired() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"v"));
    let tag = harness.read(ALL);
    harness.reply_as_replica(2, &value(1, b"v"));
    harness.reply_as_replica(3, &value(2, b"w"));
    harness.reply_as_replica(3, &value(2, b"w"));
    harness.commit_batch();
    assert!(harness.is_pending(tag));
    harness.reply_as_replica(2, &value(1, b"v"));
    assert_eq!(harness.outcome(tag), Outcome::Record(value(2, b"w")));
}

#[test]
fn an_unresponsive_replica_does_not_increase_the_hedge_delay() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"v"));
    let (unresponsive_peer, responsive_peer) = (harness.replicas[1].0, harness.replicas[2].0);
    for _ in 0..200 {
        let tag = harness.read(QUORUM);
        harness.advance_ms(1);
        harness.reply_as_replica(unresponsive_peer, &value(1, b"v"));
        assert_eq!(harness.outcome(tag), Outcome::Record(value(1, b"v")));
    }
    // From here on, `unresponsive_peer` no longer replies. Every read is hedged to `responsive_peer` within 3
    // ms, which shows that the hedge delay does not grow.
    for _ in 0..1_000 {
        let tag = harness.read(QUORUM);
        harness.advance_ms(3);
        harness.reply_as_replica(responsive_peer, &value(1, b"v"));
        assert_eq!(harness.outcome(tag), Outcome::Record(value(1, b"v")));
    }
}

#[test]
fn a_read_times_out_at_its_deadline() {
    let mut harness = Harness::new();
    let tag = harness.read(QUORUM);
    assert!(harness.core.next_deadline().is_some());
    harness.advance_ms(2_000);
    assert_eq!(harness.outcome(tag), timeout(2, 1));
    assert_eq!(harness.core.unfinished_operations(), 0);
}

#[test]
fn reads_fail_as_unavailable_before_the_cluster_has_bootstrapped() {
    let mut harness = Harness::new();
    harness.core.set_ring(std::sync::Arc::new(crate::ring::Ring::empty()), 1);
    let tag = harness.read(QUORUM);
    assert_eq!(harness.outcome(tag), unavailable(1, 0));
}

#[test]
fn inspect_replicas_reports_the_record_of_each_replica() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"v"));
    harness.disconnect(3);
    let tag = harness.tag();
    let key_name = harness.key.clone();
    harness.core.inspect_replicas(&mut harness.shell, harness.now, tag, KeyRef::new(0, key_name.as_bytes()));
    harness.reply_as_replica(2, &value(2, b"w"));
    let Outcome::Replicas(replicas) = harness.outcome(tag) else { panic!("unexpected outcome") };
    let state_of = |node| replicas.iter().find(|(id, _)| *id == NodeId(node)).unwrap().1.clone();
    assert_eq!(state_of(1), ReplicaState::Record(value(1, b"v")));
    assert_eq!(state_of(2), ReplicaState::Record(value(2, b"w")));
    assert_eq!(state_of(3), ReplicaState::Unresponsive);
    assert!(harness.shell.row_batch.is_empty() && harness.pending_requests(2).is_empty());
}

#[test]
fn a_duplicate_digest_reply_is_not_mistaken_for_the_requested_record() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"old"));
    let newer = value(2, b"new");
    let tag = harness.read(QUORUM);
    let peer = harness.shell.sent[0].to;
    let Message::Digest { request, .. } = harness.pending_requests(peer.0)[0].1 else {
        panic!("expected a digest request")
    };
    harness.reply_as_replica(peer.0, &newer);
    let duplicate = Message::DigestReply { request, digest: newer.digest() };
    harness.core.receive(&mut harness.shell, harness.now, peer, LINK, duplicate);
    harness.reply_as_replica(peer.0, &newer);
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), Outcome::Record(newer));
}

#[test]
fn non_replica_coordinators_spread_their_reads_over_all_replicas() {
    let mut reads_by_replica = BTreeMap::new();
    for actor in 0..24 {
        let mut harness = Harness::with_nodes(5, |replicas| !replicas.contains(&NodeId(1)));
        harness.core.env.config.actor = crate::actor::Actor::new(actor);
        harness.read(QUORUM);
        assert_eq!(harness.shell.sent.len(), 2);
        assert!(matches!(harness.pending_requests(harness.shell.sent[0].to.0)[0].1, Message::Read { .. }));
        *reads_by_replica.entry(harness.shell.sent[0].to).or_insert(0) += 1;
    }
    assert!(
        reads_by_replica.len() == 3 && reads_by_replica.values().all(|reads| *reads >= 6),
        "{reads_by_replica:?}"
    );
}

/// Runs a read at QUORUM, during which the local record changes from `local_before` to `local_after`. The
/// other replica in the quorum holds `peer_record` throughout.
fn read_during_writes(local_before: Record, local_after: Record, peer_record: &Record) -> Outcome {
    let mut harness = Harness::new();
    harness.shell.record = Some(local_before);
    let tag = harness.read(QUORUM);
    let peer = harness.shell.sent[0].to.0;
    harness.shell.record = Some(local_after);
    for _round in 0..4 {
        if harness.is_pending(tag) {
            harness.reply_as_replica(peer, peer_record);
        }
    }
    harness.outcome(tag)
}

#[test]
fn a_read_does_not_return_an_increment_without_the_value_to_which_it_was_added() {
    // `new_increment` was added to the string value with version 3. The peer has that increment, but not that
    // value. During the read, this node receives either the value or a newer one that replaces it.
    let (old_increment, new_increment) = (counter(7, 2, version(1), 2), counter(7, 4, version(3), 1));
    let (local_before, peer_record) =
        (value(1, b"55").merge(&old_increment), value(1, b"55").merge(&new_increment));
    for register in [value(3, b"58"), value(5, b"60")] {
        let local_after = register.merge(&new_increment);
        assert_eq!(
            read_during_writes(local_before.clone(), local_after.clone(), &peer_record),
            Outcome::Record(local_after)
        );
    }
}

/// A hash in which each of the fields `numbers` was written with its number as the version.
fn fields(numbers: &[u8]) -> Record {
    numbers.iter().fold(Record::ABSENT, |all, &number| {
        let mut patch = Patch::default();
        patch.put(ElementId { kind: ElementKind::Hash, raw: number.into() }, &[number], b"value");
        let (key, patch, version) = (KeyRef::new(0, b"k"), patch.into_bytes(), version(number.into()));
        let row = Row { key, cell: Cell::Patch, version, expiry: None, body: Body::Value(&patch) };
        all.merge(&Record::from_row(&row))
    })
}

#[test]
fn a_read_does_not_return_the_deletion_of_a_key_without_the_elements_that_replace_it() {
    // During the read, one transaction deletes the key (version 5), and writes field 6.
    let deletion = |at| Record::from_register(version(at), None, None);
    let (increment, after_transaction) = (counter(7, 2, version(1), 2), deletion(5).merge(&fields(&[6])));
    let (old_value, hash) = (value(1, b"55"), increment.merge(&deletion(3)).merge(&fields(&[4])));
    let outcome =
        read_during_writes(old_value.clone(), after_transaction.clone(), &old_value.merge(&increment));
    assert_eq!(outcome, Outcome::Record(increment.merge(&after_transaction)));
    // A hash that was once a counter still has the superseded increment.
    assert_eq!(read_during_writes(old_value, after_transaction, &hash), Outcome::Record(hash));
}

#[test]
fn a_read_does_not_return_an_element_without_the_elements_written_before_it() {
    // The fields were written in ascending order. Field 5 arrived during the read, but neither replica has
    // field 4. Field 5 is left out of the result, which would otherwise have a gap.
    let outcome = read_during_writes(fields(&[1]), fields(&[1, 2, 3, 5]), &fields(&[1, 3]));
    assert_eq!(outcome, Outcome::Record(fields(&[1, 2, 3])));
}

#[test]
fn large_records_are_fetched_once_their_digests_stop_changing_even_if_the_replying_peer_alternates() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, &[1; 99_999]));
    harness.read(QUORUM);
    for node in [2, 3, 2] {
        harness.advance_ms(11);
        // The node answers the current request, and all earlier ones that it has not answered yet.
        for _ in 0..harness.pending_requests(node).len() {
            harness.reply_as_replica(node, &value(2, &[2; 99_999]));
        }
    }
    assert!(harness.core.statistics().digest_mismatches > 0);
}

#[test]
fn concurrent_reads_fetch_a_diverged_large_record_only_once() {
    let (mut harness, new) = (Harness::new(), value(2, &[2; 99_999]));
    harness.shell.record = Some(value(1, &[1; 99_999]));
    let tags = [(); 5].map(|()| harness.read(QUORUM));
    for round in 0..12 {
        if round == 8 {
            // Until now, the read repair was waiting for the disk.
            harness.commit_batch();
            harness.shell.record = Some(new.clone());
        }
        harness.advance_ms(11);
        while !harness.pending_requests(2).is_empty() {
            harness.reply_as_replica(2, &new);
        }
    }
    assert_eq!(harness.core.statistics().digest_mismatches, 1);
    assert!(tags.into_iter().all(|tag| harness.outcome(tag) == Outcome::Record(new.clone())));
}
