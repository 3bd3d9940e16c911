//! Tests of read-modify-writes (RMWs): how they are forwarded to the primary, and how the primary locks the
//! key, reads it and commits the new row by compare-and-set (CAS).

use super::{ALL, Harness, PEER_REQUEST_ID, QUORUM, timeout, unavailable, value};
use crate::level::QuorumMode;
use crate::message::{Levels, Message, Reason};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::rmw::{ExpiryChange, Rmw, RmwReply, SetCondition, put_command};

use gyre_storage::{
    Body, Cell, ElementId, ElementKind, KeyRef, Patch, Projection, Record, Row, StringEncoding,
};

const LEVELS: Levels = Levels { read: QUORUM, write: QUORUM, quorum_mode: QuorumMode::Sloppy };
pub(super) const SET_NX: Rmw<'static> = Rmw::Set {
    value: b"mine",
    encoding: None,
    condition: SetCondition::Nx,
    expiry: ExpiryChange::Clear,
    get: false,
};

const APPEND: Rmw<'static> = Rmw::Append { value: b"!", bytes_max: 100 };

fn is_forwarded_to(harness: &Harness, node: u64) -> bool {
    matches!(harness.pending_requests(node).first(), Some((_, Message::Rmw { .. })))
}

#[test]
fn the_primary_stores_a_row_only_after_another_replica_has_accepted_it() {
    let mut harness = Harness::new();
    let tag = harness.rmw(&SET_NX, LEVELS);
    assert!(harness.shell.row_batch.is_empty(), "no other replica has accepted the row yet");
    harness.reply_as_replica(2, &Record::ABSENT);
    assert_eq!(harness.shell.row_batch.len(), 1);
    assert!(harness.is_pending(tag) && !harness.shell.locks.is_empty());
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), Outcome::RmwDone(RmwReply::Done));
    assert!(harness.shell.locks.is_empty());
    // A replica that reports a conflict still receives the row.
    harness.reply_as_replica(3, &value(1, b"other"));
    assert!(matches!(harness.pending_requests(3)[..], [(_, Message::Apply { .. })]));
}

#[test]
fn a_cas_that_all_other_replicas_reject_is_retried_after_a_quorum_read() {
    let mut harness = Harness::new();
    let (peer_record, tag) = (value(5, b"theirs"), harness.rmw(&APPEND, LEVELS));
    harness.reply_as_replica(2, &peer_record);
    harness.reply_as_replica(3, &peer_record);
    assert!(
        harness.shell.row_batch.is_empty() && harness.shell.locks.is_empty(),
        "the key is unlocked during the read"
    );
    let peer = if harness.pending_requests(2).is_empty() { 3 } else { 2 };
    harness.reply_as_replica(peer, &peer_record);
    harness.reply_as_replica(peer, &peer_record);
    harness.commit_batch();
    let has_sent_cas = |harness: &Harness| match harness.pending_requests(peer)[..] {
        [(_, Message::Cas { row, .. })] => row.body == Body::string(b"theirs!", Some(StringEncoding::Raw)),
        ref other => panic!("{other:?}"),
    };
    assert!(has_sent_cas(&harness) && harness.is_pending(tag));
    assert_eq!(harness.core.statistics().conflict_retries, 1);
}

#[test]
fn a_cas_that_a_disconnected_replica_may_have_accepted_ends_in_a_timeout() {
    let mut harness = Harness::new();
    let tag = harness.rmw(&SET_NX, LEVELS);
    harness.disconnect(2);
    harness.disconnect(3);
    assert_eq!(harness.outcome(tag), timeout(2, 0));
    assert!(harness.shell.row_batch.is_empty() && harness.shell.locks.is_empty());
}

#[test]
fn an_rmw_that_changes_nothing_reads_at_its_consistency_level_and_writes_no_row() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"theirs"));
    let tag = harness.rmw(&SET_NX, LEVELS);
    assert!(harness.is_pending(tag));
    let peer = harness.shell.sent[0].to.0;
    harness.reply_as_replica(peer, &value(1, b"theirs"));
    assert_eq!(harness.outcome(tag), Outcome::RmwDone(RmwReply::Nil));
    assert!(harness.shell.row_batch.is_empty() && harness.shell.locks.is_empty());
}

#[test]
fn an_rmw_writes_a_newer_version_even_if_the_stored_version_is_in_the_future() {
    let mut harness = Harness::new();
    let future_record = value((super::WALL_CLOCK.0 + 3_600_000) << 16, b"future");
    harness.shell.record = Some(future_record.clone());
    harness.rmw(&APPEND, LEVELS);
    // The RMW's first version comes from this node's clock, so its row would lose to the stored row. The RMW
    // therefore retries as it does after a conflict: it runs a quorum read, and then takes a version greater
    // than any that it has read.
    let peer = harness.shell.sent[0].to.0;
    harness.reply_as_replica(peer, &future_record);
    harness.reply_as_replica(peer, &future_record);
    let written_record = &harness.shell.row_batch[0].1;
    assert!(written_record.base() > future_record.base());
    assert_eq!(written_record.register().unwrap().value, Some(&b"future!"[..]));
}

#[test]
fn an_rmw_on_a_large_uncached_collection_reads_only_the_elements_that_it_names() {
    let element_id = ElementId::from_name(ElementKind::Set, b"a");
    let mut element_ids = Vec::new();
    element_id.put(&mut element_ids);
    for (name, projection) in
        [(&b"sadd"[..], Projection::Elements(&element_ids)), (b"spop", Projection::Whole)]
    {
        let mut harness = Harness::new();
        harness.shell.record = None;
        let mut commands = Vec::new();
        put_command(&mut commands, name, [&b"a"[..]].into_iter().take(usize::from(name == b"sadd")));
        harness.rmw(&Rmw::Collection { commands: &commands }, LEVELS);
        let completion = harness.shell.disk_reads.remove(0);
        harness.core.on_large_collection(&mut harness.shell, harness.now, completion);
        let mut patch = Patch::default();
        patch.put(ElementId::from_name(ElementKind::Set, b"b"), b"b", b"");
        let (key, patch) = (KeyRef::new(0, b"k"), patch.into_bytes());
        let version = super::version(1);
        let row = Row { key, cell: Cell::Patch, version, expiry: None, body: Body::Value(&patch) };
        let completion = harness.shell.disk_reads.remove(0);
        harness.core.on_local_record(
            &mut harness.shell,
            harness.now,
            completion,
            Some(Record::from_row(&row)),
        );
        harness.commit_votes();
        let requests = harness.pending_requests(2);
        let [(_, Message::Cas { row, .. })] = &requests[..] else { panic!("{requests:?}") };
        assert_eq!(row.key.projection, projection, "the other replica must compare the same elements");
    }
}

#[test]
fn a_second_rmw_on_the_same_key_waits_for_the_first() {
    let mut harness = Harness::new();
    let (first, second) = (harness.rmw(&SET_NX, LEVELS), harness.rmw(&SET_NX, LEVELS));
    assert_eq!(harness.pending_requests(2).len(), 1);
    [2, 3].into_iter().for_each(|node| harness.reply_as_replica(node, &Record::ABSENT));
    harness.commit_batch();
    assert!(!harness.is_pending(first) && harness.is_pending(second));
    harness.deliver_granted_locks();
    let (peer, stored_record) =
        (harness.shell.sent.last().unwrap().to.0, harness.shell.record.clone().unwrap());
    harness.reply_as_replica(peer, &stored_record);
    assert_eq!(harness.outcome(second), Outcome::RmwDone(RmwReply::Nil));
    assert!(harness.shell.locks.is_empty());
}

#[test]
fn a_large_string_is_loaded_only_to_repair_a_replica_that_lacks_it() {
    let mut harness = Harness::new();
    (harness.shell.record_without_value, harness.shell.record) =
        (Some(value(5, b"")), Some(value(5, b"long")));
    harness.rmw(&Rmw::Delete, LEVELS);
    for peer in [2, 3] {
        assert!(matches!(
            harness.pending_requests(peer)[..],
            [(_, Message::Cas { row: Row { body: Body::Tombstone, .. }, .. })]
        ));
        harness.reply_as_replica(peer, &value(3, b"old"));
    }
    // The peers have an older value, so the CAS has failed. The quorum read that follows repairs one of them
    // with the large string.
    let peer = if harness.pending_requests(2).is_empty() { 3 } else { 2 };
    harness.reply_as_replica(peer, &value(3, b"old"));
    harness.reply_as_replica(peer, &value(3, b"old"));
    match &harness.pending_requests(peer)[..] {
        [(_, Message::MergeRows { record, .. })] => {
            assert_eq!(record.register().unwrap().value, Some(&b"long"[..]));
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_lock_is_released_if_it_is_granted_to_an_rmw_that_has_already_timed_out() {
    let mut harness = Harness::new();
    let first = harness.rmw(&SET_NX, LEVELS);
    harness.now.mono.0 += 1_000;
    let second = harness.rmw(&SET_NX, LEVELS);
    harness.advance_ms(1_999);
    assert_eq!(harness.outcome(first), timeout(2, 0));
    harness.advance_ms(1);
    assert_eq!(harness.outcome(second), timeout(2, 0));
    let (op, hash) = harness.shell.granted_locks.remove(0);
    harness.core.on_locked(&mut harness.shell, harness.now, op, hash);
    harness.commit_votes();
    assert!(harness.shell.locks.is_empty());
}

#[test]
fn locks_are_released_when_replicas_fail() {
    let mut harness = Harness::new();
    let tag = harness.rmw(&SET_NX, LEVELS);
    harness.disconnect(2);
    harness.disconnect(3);
    assert_eq!(harness.outcome(tag), timeout(2, 0));
    assert!(harness.shell.locks.is_empty());
    let tag = harness.rmw(&SET_NX, LEVELS);
    assert_eq!(harness.outcome(tag), unavailable(2, 1));
    assert!(harness.shell.locks.is_empty());
}

#[test]
fn an_rmw_runs_on_the_first_live_replica_and_its_reply_is_relayed() {
    let mut harness = Harness::with_nodes(3, |replicas| replicas[0] == NodeId(2) && replicas[1] == NodeId(3));
    let tag = harness.rmw(&SET_NX, LEVELS);
    assert!(is_forwarded_to(&harness, 2) && harness.shell.locks.is_empty());
    harness.reply(2, |_, request| Message::RmwResult { request, receipt: None, result: Ok(RmwReply::Done) });
    assert_eq!(harness.outcome(tag), Outcome::RmwDone(RmwReply::Done));
    harness.disconnect(2);
    let tag = harness.rmw(&SET_NX, LEVELS);
    assert!(is_forwarded_to(&harness, 3));
    harness.reply(3, |_, request| Message::Failed {
        request,
        reason: Reason::Unavailable { needed: 2, alive: 1 },
    });
    assert_eq!(harness.outcome(tag), unavailable(2, 1));
}

#[test]
fn an_increment_goes_to_the_next_replica_only_if_it_could_not_be_sent_to_the_primary() {
    let mut harness = Harness::with_nodes(3, |replicas| replicas[0] == NodeId(2) && replicas[1] == NodeId(3));
    harness.shell.full_queues.insert(NodeId(2));
    let tag = harness.rmw(&Rmw::Add { delta: 1 }, LEVELS);
    assert!(is_forwarded_to(&harness, 3));
    harness.disconnect(3);
    assert_eq!(harness.outcome(tag), timeout(2, 0));
    assert!(harness.shell.locks.is_empty(), "node 3 may already have applied the increment");
}

#[test]
fn a_forwarded_rmw_times_out_later_on_the_forwarding_node_than_on_the_primary() {
    let mut harness = Harness::with_nodes(3, |replicas| replicas[0] == NodeId(2));
    let tag = harness.rmw(&SET_NX, LEVELS);
    harness.advance_ms(2_400);
    assert!(harness.is_pending(tag));
    harness.advance_ms(100);
    assert_eq!(harness.outcome(tag), timeout(2, 0));
}

#[test]
fn the_primary_replies_to_the_peer_that_forwarded_an_rmw() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"theirs"));
    harness.receive_forwarded_rmw(2, SET_NX, LEVELS);
    let peer = harness.shell.sent[0].to.0;
    harness.reply_as_replica(peer, &value(1, b"theirs"));
    let result = Ok(RmwReply::Nil);
    assert!(
        matches!(&harness.responses()[..], [Message::RmwResult { request: PEER_REQUEST_ID, result: sent_result, .. }] if *sent_result == result)
    );
    assert!(harness.shell.finished.is_empty() && harness.shell.locks.is_empty());
}

#[test]
fn the_primary_reports_why_it_rejects_a_forwarded_rmw() {
    let mut harness = Harness::new();
    harness.disconnect(2);
    harness.disconnect(3);
    harness.receive_forwarded_rmw(2, SET_NX, LEVELS);
    let reason = Reason::Unavailable { needed: 2, alive: 1 };
    assert_eq!(harness.responses(), [Message::Failed { request: PEER_REQUEST_ID, reason }]);
    let mut harness = Harness::with_nodes(6, |replicas| !replicas.contains(&NodeId(1)));
    harness.receive_forwarded_rmw(2, SET_NX, Levels { quorum_mode: QuorumMode::Strict, ..LEVELS });
    assert_eq!(harness.responses(), [Message::Failed { request: PEER_REQUEST_ID, reason: Reason::Declined }]);
}

#[test]
fn an_rmw_narrows_its_read_to_the_elements_that_it_names_if_replicas_of_a_large_collection_differ() {
    let mut patch = Patch::default();
    patch.put(ElementId::from_name(ElementKind::Hash, b"other"), b"other", &[0; 99_999]);
    let (key, patch, version) = (KeyRef::new(0, b"k"), patch.into_bytes(), super::version(1));
    let row = Row { key, cell: Cell::Patch, version, expiry: None, body: Body::Value(&patch) };
    let (mut harness, mut commands) = (Harness::new(), Vec::new());
    harness.shell.record = Some(Record::from_row(&row));
    put_command(&mut commands, b"hdel", [&b"field"[..]].into_iter());
    harness.rmw(&Rmw::Collection { commands: &commands }, (ALL, ALL));
    [2, 3].into_iter().for_each(|node| harness.reply_as_replica(node, &Record::ABSENT));
    let requests = harness.pending_requests(2);
    let [(_, Message::Digest { key, .. })] = &requests[..] else { panic!("{requests:?}") };
    assert!(matches!(key.projection, Projection::Elements(_)), "{key:?}");
}

#[test]
fn an_rmw_reports_a_timeout_if_one_replica_declines_to_send_a_collection_and_the_other_does_not_reply() {
    let mut harness = Harness::new();
    let tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    [2, 3].into_iter().for_each(|node| harness.reply_as_replica(node, &value(1, b"other")));
    harness.reply(2, |_, request| Message::Failed { request, reason: Reason::LargeCollection });
    harness.advance_ms(2_000);
    assert!(matches!(harness.outcome(tag), Outcome::Failed(Failure::Timeout { .. })));
}
