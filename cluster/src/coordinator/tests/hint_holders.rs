//! Tests of which replies count toward a read quorum during hinted handoff. A replica is *stale* while
//! another node, its hint holder, still has writes to deliver to it. The reply of a stale replica counts only
//! together with the replies of its hint holders.

use gyre_storage::{ElementId, ElementKind, Patch};

use super::*;
use crate::gossip::HintTargetSet;
use crate::level::QuorumMode;
use crate::outcome::AbortCause;

/// Returns a harness with five nodes, in which node 1 is the first of the key's three replicas. Also returns
/// the other two replicas, and the two remaining nodes, which can act as fallbacks.
pub(super) fn harness() -> (Harness, [u64; 2], [u64; 2]) {
    let harness = Harness::with_nodes(5, |replicas| replicas[0] == NodeId(1));
    let other_replicas = [harness.replicas[1].0, harness.replicas[2].0];
    let slot = KeyRef::new(0, harness.key.as_bytes()).slot();
    let fallbacks: Vec<u64> = harness.core.env.ring.fallbacks(slot).map(|node| node.0).collect();
    (harness, other_replicas, fallbacks.try_into().unwrap())
}

pub(super) fn hint_targets(targets: &[u64]) -> HintTargetSet {
    HintTargetSet::new(targets.iter().map(|&node| NodeId(node)))
}

/// The peers that have an unanswered request from this node.
fn contacted_peers(harness: &Harness) -> Vec<u64> {
    (2..=5).filter(|&node| !harness.pending_requests(node).is_empty()).collect()
}

#[test]
fn a_stale_replica_is_skipped_if_the_other_replicas_form_a_quorum() {
    let (mut harness, [stale, up_to_date_replica], [hint_holder, _]) = harness();
    harness.core.set_hint_targets(NodeId(hint_holder), hint_targets(&[stale]));
    let tag = harness.read(QUORUM);
    assert_eq!(contacted_peers(&harness), [up_to_date_replica]);
    harness.reply_as_replica(up_to_date_replica, &Record::ABSENT);
    assert_eq!(harness.outcome(tag), Outcome::Record(Record::ABSENT));
}

#[test]
fn stale_replicas_count_toward_a_quorum_only_once_their_hint_holders_have_replied() {
    let (mut harness, stale, [hint_holder, other_fallback]) = harness();
    harness.core.set_hint_targets(NodeId(hint_holder), hint_targets(&stale));
    let tag = harness.read(QUORUM);
    let mut expected = [stale[0], stale[1], hint_holder];
    expected.sort_unstable();
    assert_eq!(contacted_peers(&harness), expected);
    stale.iter().for_each(|&node| harness.reply_as_replica(node, &Record::ABSENT));
    assert!(harness.is_pending(tag), "all replicas agree, but two may have missed the same write");
    let newest_record = value(7, b"new");
    // The hint holder is asked for its digest first, and then for its record.
    harness.reply_as_replica(hint_holder, &newest_record);
    harness.reply_as_replica(hint_holder, &newest_record);
    // Read repair stores the row on two replicas before the read returns it. The hint holder and the other
    // fallback receive no repair.
    harness.commit_batch();
    harness.reply_as_replica(stale[0], &Record::ABSENT);
    assert_eq!(harness.outcome(tag), Outcome::Record(newest_record));
    assert!(
        harness.pending_requests(hint_holder).is_empty()
            && harness.pending_requests(other_fallback).is_empty()
    );
}

#[test]
fn a_hint_holder_that_lacks_the_key_or_is_down_does_not_block_a_read() {
    for is_down in [false, true] {
        let (mut harness, stale, [hint_holder, _]) = harness();
        harness.core.set_hint_targets(NodeId(hint_holder), hint_targets(&stale));
        let stored = value(7, b"v");
        harness.shell.record = Some(stored.clone());
        let tag = harness.read(QUORUM);
        stale.iter().for_each(|&node| harness.reply_as_replica(node, &stored));
        assert!(harness.is_pending(tag));
        if is_down {
            harness.disconnect(hint_holder);
        } else {
            harness.reply_as_replica(hint_holder, &Record::ABSENT);
        }
        assert_eq!(harness.outcome(tag), Outcome::Record(stored));
        // A hint holder that is down has left the read request unanswered.
        assert!(
            harness.pending_requests(hint_holder).len() <= usize::from(is_down),
            "the hint holder receives no repair"
        );
    }
}

#[test]
fn a_read_succeeds_if_the_last_node_that_it_needs_is_a_hint_holder_that_has_gone_down() {
    let (mut harness, [live_replica, failed_replica], [hint_holder, _]) = harness();
    harness.core.set_hint_targets(NodeId(hint_holder), hint_targets(&[1]));
    let tag = harness.read(QUORUM);
    harness.reply_as_replica(live_replica, &Record::ABSENT);
    harness.disconnect(hint_holder);
    harness.disconnect(failed_replica);
    assert_eq!(harness.outcome(tag), Outcome::Record(Record::ABSENT));
}

#[test]
fn a_replica_that_reconnects_counts_as_stale_until_gossip_has_had_time_to_report_its_hint_holders() {
    let (mut harness, other_replicas, hint_holders) = harness();
    for node in other_replicas {
        harness.disconnect(node);
        harness.core.peer_up(&mut harness.shell, NodeId(node));
    }
    harness.read(QUORUM);
    // This node does not know yet which nodes hold hints, so it asks both possible hint holders.
    assert!(hint_holders.iter().all(|hint_holder| contacted_peers(&harness).contains(hint_holder)));
    harness.advance_ms(1);
    harness.advance_ms(3_000);
    // Gossip has reported no hints in three seconds, so a read needs only one peer again.
    let earlier_message_count = harness.shell.sent.len();
    harness.read(QUORUM);
    assert_eq!(harness.shell.sent.len(), earlier_message_count + 1);
}

#[test]
fn an_increment_reads_from_the_hint_holder_if_the_replicas_are_stale() {
    let (mut harness, stale, [hint_holder, _]) = harness();
    harness.core.set_hint_targets(NodeId(hint_holder), hint_targets(&[1, stale[0], stale[1]]));
    let tag = harness.rmw(&Rmw::Add { delta: 1 }, (QUORUM, QUORUM));
    assert!(matches!(
        harness.pending_requests(hint_holder)[0].1,
        Message::Read { .. } | Message::Digest { .. }
    ));
    assert!(harness.is_pending(tag) && harness.shell.row_batch.is_empty());
}

#[test]
fn a_transaction_retry_caused_by_stale_replicas_does_not_count_as_a_conflict() {
    let (mut harness, stale, [hint_holder, _]) = harness();
    harness.core.set_hint_targets(NodeId(hint_holder), hint_targets(&stale));
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    assert!(matches!(
        harness.outcome(tag),
        Outcome::Aborted { needs_fresh_reads: true, cause: AbortCause::InsufficientReads, .. }
    ));
}

#[test]
fn a_read_of_a_large_value_fetches_the_record_of_a_hint_holder_at_once_if_its_digest_differs() {
    let (mut harness, stale, [hint_holder, _]) = harness();
    harness.core.set_hint_targets(NodeId(hint_holder), hint_targets(&stale));
    let large = value(7, &[0; 99_999]);
    harness.shell.record = Some(large.clone());
    harness.read(QUORUM);
    stale.iter().for_each(|&node| harness.reply_as_replica(node, &large));
    harness.reply_as_replica(hint_holder, &value(6, b"old"));
    assert!(matches!(harness.pending_requests(hint_holder)[..], [(_, Message::Read { .. })]));
}

#[test]
fn a_transaction_whose_quorum_needs_fallbacks_is_assumed_to_conflict() {
    let (mut harness, other_replicas, _) = harness();
    other_replicas.into_iter().for_each(|node| harness.disconnect(node));
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    assert!(matches!(harness.outcome(tag), Outcome::Aborted { cause: AbortCause::Conflict, .. }));
}

#[test]
fn a_transaction_skips_its_local_attempt_while_a_replica_is_stale() {
    let (mut harness, [stale, _], fallbacks) = harness();
    let should_read_quorum = |harness: &Harness, quorum_mode| {
        harness.core.should_read_quorum([KeyRef::new(0, harness.key.as_bytes())].into_iter(), quorum_mode)
    };
    assert!(!should_read_quorum(&harness, QuorumMode::Sloppy));
    harness.core.set_hint_targets(NodeId(fallbacks[0]), hint_targets(&[stale]));
    assert!(should_read_quorum(&harness, QuorumMode::Sloppy));
    assert!(!should_read_quorum(&harness, QuorumMode::Strict));
    fallbacks.into_iter().for_each(|node| harness.disconnect(node));
    assert!(!should_read_quorum(&harness, QuorumMode::Sloppy), "other keys lack a majority");
}

/// A hash whose fields have the given IDs and values of 1,000 bytes.
pub(super) fn hash(ids: std::ops::Range<u128>) -> Record {
    let mut patch = Patch::default();
    ids.for_each(|raw| patch.put(ElementId { kind: ElementKind::Hash, raw }, b"field", &[0; 1_000]));
    let (key, patch) = (KeyRef::new(0, b"k"), patch.into_bytes());
    Record::from_row(&Row {
        key,
        cell: Cell::Patch,
        version: version(1),
        expiry: None,
        body: Body::Value(&patch),
    })
}

/// Starts a read of a large hash during a rolling restart: one replica is stale, and another is down. The stale
/// replica agrees with this node, and the fallback stores `fallback_record`. Returns the IDs of both peers.
fn read_during_rolling_restart(fallback_record: &Record) -> (Harness, Tag, [u64; 2]) {
    let (mut harness, [stale, down], [fallback, _]) = harness();
    harness.core.set_hint_targets(NodeId(fallback), hint_targets(&[stale, down]));
    harness.disconnect(down);
    harness.shell.record = Some(hash(0..100));
    let tag = harness.read(QUORUM);
    harness.reply_as_replica(stale, &hash(0..100));
    harness.reply_as_replica(fallback, fallback_record);
    assert_eq!(contacted_peers(&harness), [fallback], "only the fallback's record is fetched");
    (harness, tag, [stale, fallback])
}

#[test]
fn a_large_collection_is_not_transferred_if_the_replicas_have_the_rows_of_the_fallback() {
    let (mut harness, tag, [_, fallback]) = read_during_rolling_restart(&hash(0..2));
    harness.reply_as_replica(fallback, &hash(0..2));
    assert_eq!(harness.outcome(tag), Outcome::Record(hash(0..100)));
    assert_eq!(contacted_peers(&harness), [0; 0]);
}

#[test]
fn a_write_that_reaches_the_fallback_during_a_read_costs_one_digest_retry() {
    let (mut harness, tag, [stale, fallback]) = read_during_rolling_restart(&hash(99..100));
    harness.shell.record = Some(hash(0..101));
    harness.reply_as_replica(fallback, &hash(99..101));
    assert!(matches!(harness.pending_requests(stale)[..], [(_, Message::Digest { .. })]));
    harness.reply_as_replica(stale, &hash(0..101));
    assert_eq!(harness.outcome(tag), Outcome::Record(hash(0..101)));
    assert_eq!(contacted_peers(&harness), [0; 0]);
}

#[test]
fn a_row_that_only_the_fallback_has_is_repaired_without_sending_the_fallback_the_collection() {
    let (mut harness, tag, [stale, fallback]) = read_during_rolling_restart(&hash(100..101));
    harness.reply_as_replica(fallback, &hash(100..101));
    for _ in 0..50 {
        if contacted_peers(&harness) == [stale] {
            harness.reply_as_replica(stale, &hash(0..100));
        }
        harness.advance_ms(2);
    }
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), Outcome::Record(hash(0..101)));
    assert_eq!(contacted_peers(&harness), [0; 0]);
}

#[test]
fn a_read_of_a_large_collection_fetches_the_rows_of_a_hint_holder_once_the_up_to_date_replica_has_failed() {
    let (mut harness, [stale, up_to_date_replica], [hint_holder, _]) = harness();
    harness.core.set_hint_targets(NodeId(hint_holder), hint_targets(&[stale]));
    harness.shell.record = Some(hash(0..100));
    let tag = harness.read(QUORUM);
    harness.disconnect(up_to_date_replica);
    harness.reply_as_replica(stale, &hash(0..100));
    harness.reply_as_replica(hint_holder, &hash(0..1));
    assert!(harness.pending_requests(stale).is_empty(), "another round of digests cannot match");
    harness.reply_as_replica(hint_holder, &hash(0..1));
    assert!(matches!(harness.outcome(tag), Outcome::Record(_)));
}
