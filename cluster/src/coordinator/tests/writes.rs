//! Tests of blind writes: the conditions under which they succeed, are rejected or time out, at each
//! consistency level.

use super::{ALL, Harness, LINK, ONE, QUORUM, timeout, unavailable};
use crate::coordinator::OperationClass;
use crate::message::{HintTargets, Message, RequestId};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};

use gyre_storage::{Body, Cell, Hlc, KeyRef, Record, Row, Version};

#[test]
fn a_write_goes_to_all_replicas_and_succeeds_when_a_majority_has_it() {
    let mut harness = Harness::new();
    let tag = harness.set(b"v", QUORUM);
    assert_eq!(
        (harness.pending_requests(2).len(), harness.pending_requests(3).len(), harness.shell.row_batch.len()),
        (1, 1, 1)
    );
    harness.commit_batch();
    assert!(harness.is_pending(tag));
    harness.reply_as_replica(3, &Record::ABSENT);
    assert!(matches!(harness.outcome(tag), Outcome::Written(_)));
    // `ack_state` returns the number of acknowledgments, and whether that number is final.
    assert_eq!(harness.ack_state(tag), (2, false));
    harness.reply_as_replica(2, &Record::ABSENT);
    assert_eq!(harness.ack_state(tag), (3, true));
    assert_eq!(harness.core.unfinished_operations(), 0);
}

#[test]
fn every_replica_gets_the_same_row() {
    let mut harness = Harness::new();
    harness.set(b"v", QUORUM);
    let local_record = harness.shell.row_batch[0].1.clone();
    for node in [2, 3] {
        let requests = harness.pending_requests(node);
        let (_, Message::Apply { row, .. }) = &requests[0] else { panic!("no row") };
        assert_eq!(Record::from_row(row), local_record);
        assert_eq!(row.version.node, 1);
    }
}

#[test]
fn a_write_at_level_one_needs_one_ack_and_a_write_at_level_all_needs_every_ack() {
    let mut harness = Harness::new();
    let (write_at_one, write_at_all) = (harness.set(b"v", ONE), harness.set(b"v", ALL));
    harness.commit_batch();
    assert!(matches!(harness.outcome(write_at_one), Outcome::Written(_)));
    for node in [2, 2, 3] {
        assert!(harness.is_pending(write_at_all));
        harness.reply_as_replica(node, &Record::ABSENT);
    }
    harness.reply_as_replica(3, &Record::ABSENT);
    assert!(matches!(harness.outcome(write_at_all), Outcome::Written(_)));
}

#[test]
fn nothing_is_sent_when_too_few_replicas_are_alive() {
    let mut harness = Harness::new();
    harness.disconnect(2);
    harness.disconnect(3);
    let tag = harness.set(b"v", QUORUM);
    assert_eq!(harness.outcome(tag), unavailable(2, 1));
    assert!(harness.shell.sent.is_empty() && harness.shell.row_batch.is_empty());
    let write_at_one = harness.set(b"v", ONE);
    harness.commit_batch();
    assert!(matches!(harness.outcome(write_at_one), Outcome::Written(_)));
    assert_eq!(harness.core.statistics().outcomes(OperationClass::Write, QUORUM).unavailable, 1);
}

#[test]
fn a_timeout_reports_the_ack_count_and_late_replies_are_ignored() {
    let mut harness = Harness::new();
    let tag = harness.set(b"v", QUORUM);
    harness.commit_batch();
    harness.advance_ms(1_999);
    assert!(harness.is_pending(tag));
    harness.advance_ms(1);
    assert_eq!(harness.outcome(tag), timeout(2, 1));
    harness.reply_as_replica(2, &Record::ABSENT);
    harness.reply_as_replica(3, &Record::ABSENT);
    assert_eq!(harness.shell.finished.len(), 1);
}

#[test]
fn the_timeout_of_a_write_restarts_when_a_replica_reports_that_it_is_still_processing_the_row() {
    let mut harness = Harness::new();
    let tag = harness.set(b"v", QUORUM);
    harness.commit_batch();
    harness.advance_ms(1_500);
    let Message::Apply { request, .. } = harness.pending_requests(2)[0].1 else { panic!("not a write") };
    harness.core.receive(&mut harness.shell, harness.now, NodeId(2), LINK, Message::InProgress { request });
    harness.advance_ms(1_999);
    assert!(harness.is_pending(tag));
    harness.advance_ms(1);
    assert_eq!(harness.outcome(tag), timeout(2, 1));
}

#[test]
fn a_write_fails_before_its_deadline_once_its_consistency_level_can_no_longer_be_met() {
    let mut harness = Harness::new();
    let tag = harness.set(b"v", QUORUM);
    harness.commit_batch();
    harness.reply_with_storage_error(2);
    assert!(harness.is_pending(tag));
    harness.disconnect(3);
    assert_eq!(harness.outcome(tag), timeout(2, 1));
}

#[test]
fn a_replica_counts_as_failed_if_the_send_queue_to_it_is_full_or_its_store_fails() {
    let mut harness = Harness::new();
    harness.shell.full_queues.insert(NodeId(2));
    let tag = harness.set(b"v", QUORUM);
    harness.reply_as_replica(3, &Record::ABSENT);
    harness.fail_batch();
    assert_eq!(harness.outcome(tag), timeout(2, 1));
}

#[test]
fn a_coordinator_that_is_not_a_replica_stores_nothing() {
    let mut harness = Harness::with_nodes(6, |replicas| !replicas.contains(&NodeId(1)));
    let tag = harness.set(b"v", QUORUM);
    assert!(harness.shell.row_batch.is_empty());
    let replicas = harness.replicas.clone();
    harness.reply_as_replica(replicas[2].0, &Record::ABSENT);
    harness.reply_as_replica(replicas[0].0, &Record::ABSENT);
    assert!(matches!(harness.outcome(tag), Outcome::Written(_)));
}

#[test]
fn new_operations_are_rejected_while_too_many_are_in_flight() {
    let mut harness = Harness::new();
    for _ in 0..8 {
        harness.set(b"v", QUORUM);
    }
    let sent_count = harness.shell.sent.len();
    let (write, read) = (harness.set(b"v", QUORUM), harness.read(QUORUM));
    assert_eq!(harness.outcome(write), Outcome::Failed(Failure::Overloaded));
    assert_eq!(harness.outcome(read), Outcome::Failed(Failure::Overloaded));
    assert_eq!(harness.shell.sent.len(), sent_count);
    harness.advance_ms(2_000);
    assert_eq!(harness.core.unfinished_operations(), 0);
    harness.set(b"v", QUORUM);
    assert_eq!(harness.core.unfinished_operations(), 1);
}

#[test]
fn a_tombstone_has_no_expiry() {
    let mut harness = Harness::new();
    let tag = harness.tag();
    let key_name = harness.key.clone();
    let key = KeyRef::new(0, key_name.as_bytes());
    harness.core.write(&mut harness.shell, harness.now, tag, key, None, Some(super::WALL_CLOCK), ONE);
    let register = harness.shell.row_batch[0].1.register().unwrap();
    assert_eq!((register.value, register.expiry), (None, None));
}

/// A replica reports a row as *superseded* if it may already hold a row of the key with a greater version.
#[test]
fn a_superseded_write_is_resent_once_with_a_new_version() {
    let mut harness = Harness::new();
    let tag = harness.set(b"v", QUORUM);
    harness.commit_batch();
    let rows_before_resend = harness.shell.row_batch.len();
    harness.reply(2, |_, request| Message::Superseded { request, by_rmw: false });
    assert!(harness.is_pending(tag) && harness.shell.row_batch.len() > rows_before_resend);
    // Node 3 acknowledges the row with the original version, which no longer counts toward the quorum.
    harness.reply_as_replica(3, &Record::ABSENT);
    assert!(harness.is_pending(tag));
    let inspect_pending_row = |harness: &Harness| match harness.pending_requests(3)[..] {
        [(_, Message::Apply { row, .. })] => (row.version, row.body == Body::Value(b"v")),
        ref other => panic!("{other:?}"),
    };
    let (resent_version, has_same_value) = inspect_pending_row(&harness);
    assert!(has_same_value);
    harness.commit_batch();
    // The row is not resent a second time. Any row that is newer than the resent one was written
    // concurrently, and may therefore win.
    harness.reply(3, |_, request| Message::Superseded { request, by_rmw: false });
    assert_eq!(harness.outcome(tag), Outcome::Written(resent_version));
    assert_eq!(harness.core.statistics().superseded_writes, 1);
}

#[test]
fn a_replica_reports_a_row_as_superseded_if_it_may_hold_a_newer_value() {
    for (newest_hlc, is_superseded) in [(9, false), (10, true), (11, true)] {
        let mut harness = Harness::new();
        harness.shell.newest_value_hlc = Hlc(newest_hlc);
        let (request, key, version) = (RequestId(7), KeyRef::new(0, b"k"), Version { hlc: Hlc(10), node: 2 });
        let row = Row { key, cell: Cell::Register, version, expiry: None, body: Body::Value(b"v") };
        let message = Message::Apply { request, row, hints: HintTargets::NONE };
        harness.core.receive(&mut harness.shell, harness.now, NodeId(2), LINK, message);
        harness.commit_batch();
        let reply = match is_superseded {
            true => Message::Superseded { request, by_rmw: false },
            false => Message::Applied { request },
        };
        assert_eq!(Message::decode(&harness.shell.responses[0]).unwrap(), reply);
    }
}

#[test]
fn a_resent_write_carries_the_value_of_a_later_write_in_the_same_pipeline() {
    let mut harness = Harness::new();
    let [earlier, later] = [b"1", b"2"].map(|value| {
        let (tag, key) = (harness.tag(), KeyRef::new(0, b"k"));
        harness.core.write(&mut harness.shell, harness.now, tag, key, Some(value), None, QUORUM).unwrap()
    });
    harness.core.order_writes(earlier, later);
    harness.commit_batch();
    harness.reply(2, |_, request| Message::Superseded { request, by_rmw: false });
    let requests = harness.pending_requests(2);
    assert!(matches!(requests[..], [_, (_, Message::Apply { row, .. })] if row.body == Body::Value(b"2")));
}
