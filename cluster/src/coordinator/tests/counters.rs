//! Tests of `INCR`, which updates this node's *counter cell* (the sum of the increments that this node has
//! made to the key) and commits the new row by compare-and-set.

use super::{Harness, ONE, QUORUM, WALL_CLOCK, counter, timeout, unavailable, value, version};
use crate::coordinator::Tag;
use crate::level::Consistency;
use crate::message::{Message, RequestId};
use crate::outcome::{Failure, Outcome};
use crate::rmw::{Rmw, RmwError, RmwReply};

use gyre_storage::{Record, UnixMillis, ValueView, Version};

/// The actor ID of the node under test. An *actor* is one run of a node's process. The ID of the node's
/// counter cell is derived from the actor ID.
const ACTOR: u64 = 11;

fn add_at_level(harness: &mut Harness, delta: i64, level: Consistency) -> Tag {
    harness.rmw(&Rmw::Add { delta }, (level, level))
}

fn add(harness: &mut Harness, delta: i64) -> Tag {
    add_at_level(harness, delta, QUORUM)
}

fn integer(number: i64) -> Outcome {
    Outcome::RmwDone(RmwReply::Integer(number))
}

impl Harness {
    /// The row in the compare-and-set that this node has sent to node 2.
    fn cas_row(&self) -> Record {
        match &self.pending_requests(2)[0].1 {
            Message::Cas { row, .. } => Record::from_row(row),
            other => panic!("{other:?}"),
        }
    }

    /// Answers the requests to nodes 2 and 3, as replicas that hold `remote_record` would, for enough round
    /// trips to finish the operation `tag`. Returns the outcome of that operation.
    fn reply_until_finished(&mut self, tag: Tag, remote_record: &Record) -> Outcome {
        for _ in 0..10 {
            for node in [2, 3] {
                if !self.pending_requests(node).is_empty() {
                    self.reply_as_replica(node, remote_record);
                }
            }
            self.commit_batch();
            self.deliver_granted_locks();
        }
        self.outcome(tag)
    }
}

#[test]
fn an_increment_is_stored_locally_only_after_another_replica_has_accepted_it() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(5, b"40"));
    let tag = add(&mut harness, 2);
    assert!(harness.shell.row_batch.is_empty());
    harness.reply_as_replica(2, &value(5, b"40"));
    assert!(harness.is_pending(tag));
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), integer(42));
    assert_eq!(harness.shell.sent.len(), 2, "one message to each peer");
    assert!(harness.shell.locks.is_empty());
}

#[test]
fn consecutive_increments_accumulate_in_one_cell() {
    let mut harness = Harness::new();
    let mut remote_record = Record::ABSENT;
    for count in 1..=5 {
        let tag = add(&mut harness, 10);
        let row = harness.cas_row();
        assert_eq!(harness.reply_until_finished(tag, &remote_record), integer(10 * count));
        remote_record = remote_record.merge(&row);
    }
    assert_eq!(remote_record.counters().count(), 1);
}

#[test]
fn an_increment_starts_from_the_value_on_the_other_replicas() {
    for (remote_record, expected) in [
        (value(5, b"40").merge(&counter(99, 7, version(5), 100)), integer(142)),
        (value(6, b"1000"), integer(1002)),
        (value(6, b"text"), Outcome::Rejected(RmwError::NotAnInteger)),
    ] {
        let mut harness = Harness::new();
        harness.shell.record = Some(value(5, b"40"));
        let tag = add(&mut harness, 2);
        assert_eq!(harness.reply_until_finished(tag, &remote_record), expected);
        assert!(harness.shell.locks.is_empty());
    }
}

#[test]
fn a_retried_increment_is_applied_before_one_that_was_requested_later() {
    let mut harness = Harness::new();
    let (first, second) = (add(&mut harness, 1), add(&mut harness, 10));
    assert_eq!(harness.reply_until_finished(first, &value(6, b"100")), integer(101));
    assert!(harness.is_pending(second));
}

#[test]
fn an_increment_with_an_unknown_outcome_is_not_overwritten_by_the_next_one() {
    let mut harness = Harness::new();
    let tag = add(&mut harness, 5);
    let row_in_doubt = harness.cas_row();
    harness.advance_ms(2_000);
    assert_eq!(harness.outcome(tag), timeout(2, 0));
    super::votes::run_recovery(&mut harness, &[(2, &Record::ABSENT), (3, &Record::ABSENT)]);
    harness.shell.sent.clear();
    add(&mut harness, 1);
    assert_eq!(harness.cas_row().merge(&row_in_doubt).view(WALL_CLOCK), Some(ValueView::Integer(6)));
}

#[test]
fn an_increment_returns_an_error_only_if_a_quorum_read_confirms_the_value_that_causes_the_error() {
    for (local_record, remote_record, expected) in [
        (value(5, b"text"), value(5, b"text"), Outcome::Rejected(RmwError::NotAnInteger)),
        (value(5, b"text"), value(6, b"7"), integer(8)),
        (value(5, b"9223372036854775807"), value(6, b"7"), integer(8)),
    ] {
        let mut harness = Harness::new();
        harness.shell.record = Some(local_record);
        let tag = add(&mut harness, 1);
        assert!(harness.shell.row_batch.is_empty() && harness.is_pending(tag));
        assert_eq!(harness.reply_until_finished(tag, &remote_record), expected);
        assert!(harness.shell.locks.is_empty());
    }
}

#[test]
fn an_increment_that_would_overflow_is_rejected_and_changes_nothing() {
    let mut harness = Harness::new();
    let maximum = value(5, b"9223372036854775807");
    harness.shell.record = Some(maximum.clone());
    let tag = add(&mut harness, 1);
    let peer = harness.shell.sent[0].to.0;
    harness.reply_as_replica(peer, &maximum);
    assert_eq!(harness.outcome(tag), Outcome::Rejected(RmwError::Overflow));
    assert!(harness.shell.row_batch.is_empty());
}

#[test]
fn an_increment_of_an_expired_key_writes_a_new_string_value_without_an_expiry() {
    let mut harness = Harness::new();
    let expired = Record::from_register(version(5), Some(UnixMillis(WALL_CLOCK.0 - 1)), Some(b"40"));
    harness.shell.record = Some(expired.clone());
    let tag = add(&mut harness, 2);
    assert_eq!(harness.reply_until_finished(tag, &expired), integer(2));
    let local_record = harness.shell.record.clone().unwrap();
    assert_eq!(
        (local_record.view(WALL_CLOCK), local_record.expiry(WALL_CLOCK)),
        (Some(ValueView::Bytes(b"2")), None)
    );
}

#[test]
fn an_increment_keeps_the_expiry_of_its_key() {
    let mut harness = Harness::new();
    let expiry = UnixMillis(WALL_CLOCK.0 + 1_000);
    let expiring = Record::from_register(version(5), Some(expiry), Some(b"40"));
    harness.shell.record = Some(expiring.clone());
    let tag = add(&mut harness, 2);
    assert_eq!(harness.reply_until_finished(tag, &expiring), integer(42));
    let local_record = harness.shell.record.clone().unwrap();
    assert_eq!((local_record.expiry(WALL_CLOCK), local_record.view(expiry)), (Some(expiry), None));
}

#[test]
fn a_restarted_node_does_not_modify_the_counter_cell_that_it_wrote_before_the_restart() {
    let mut harness = Harness::new();
    let record_before_restart = counter(ACTOR - 1, 7, Version::ZERO, 30);
    harness.shell.record = Some(record_before_restart.clone());
    let tag = add(&mut harness, 2);
    let row = harness.cas_row();
    assert_eq!(harness.reply_until_finished(tag, &record_before_restart), integer(32));
    // This node may have lost some increments that it made before its restart, under its previous actor ID.
    // Another replica may still have them. After a merge, those increments still count toward the value.
    let with_lost_increments = counter(ACTOR - 1, 8, Version::ZERO, 31).merge(&row);
    assert_eq!(
        with_lost_increments.merge(&record_before_restart).view(WALL_CLOCK),
        Some(ValueView::Integer(33))
    );
}

#[test]
fn the_lock_is_held_until_the_local_commit_even_past_the_deadline() {
    let mut harness = Harness::new();
    let tag = add(&mut harness, 1);
    harness.reply_as_replica(2, &Record::ABSENT);
    harness.advance_ms(5_000);
    assert_eq!(harness.outcome(tag), timeout(2, 1));
    assert!(!harness.shell.locks.is_empty());
    harness.commit_batch();
    assert!(harness.shell.locks.is_empty());
}

#[test]
fn an_increment_fails_if_the_local_store_cannot_commit_its_row() {
    let mut harness = Harness::new();
    let tag = add(&mut harness, 1);
    harness.reply_as_replica(2, &Record::ABSENT);
    harness.reply_as_replica(3, &Record::ABSENT);
    harness.fail_batch();
    assert_eq!(harness.outcome(tag), timeout(2, 1));
    assert!(harness.shell.locks.is_empty());
}

#[test]
fn at_level_one_an_increment_needs_only_the_local_store() {
    let mut harness = Harness::new();
    harness.disconnect(2);
    harness.disconnect(3);
    let tag = add_at_level(&mut harness, 3, ONE);
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), integer(3));
}

#[test]
fn at_level_one_a_node_with_a_failed_store_rejects_increments() {
    let mut harness = Harness::new();
    let failed_increment = add_at_level(&mut harness, 5, ONE);
    harness.fail_batch();
    harness.shell.has_store_failed = true;
    assert!(matches!(harness.outcome(failed_increment), Outcome::Failed(Failure::Timeout { .. })));
    harness.shell.sent.clear();
    let tag = add_at_level(&mut harness, 1, ONE);
    assert_eq!(harness.outcome(tag), unavailable(1, 0));
    assert!(
        harness.shell.sent.is_empty(),
        "no row may be sent: it would lack the first increment, which the other replicas would then lose"
    );
    assert!(harness.shell.locks.is_empty());
}

#[test]
fn a_node_with_an_incomplete_slot_continues_from_its_own_cell_that_no_other_replica_has_yet() {
    let mut harness = Harness::new();
    harness.shell.has_lost_rows = true;
    harness.shell.record = Some(counter(ACTOR, 7, version(5), 4));
    let tag = add_at_level(&mut harness, 2, ONE);
    for completion in std::mem::take(&mut harness.shell.disk_reads) {
        harness.core.on_local_record(&mut harness.shell, harness.now, completion, None);
    }
    let stored = value(5, b"40").merge(&counter(ACTOR, 6, version(5), 3));
    for node in [2, 3] {
        if !harness.pending_requests(node).is_empty() && harness.shell.row_batch.is_empty() {
            harness.reply_as_replica(node, &stored);
        }
    }
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), integer(46));
}

#[test]
fn a_node_that_cannot_read_its_own_cell_reads_it_from_a_quorum_of_other_replicas() {
    let mut harness = Harness::new();
    harness.shell.record = None;
    let tag = add_at_level(&mut harness, 2, QUORUM);
    // This node reads its store twice: once to get its own counter cell, and once as a replica in the quorum
    // read. Both reads fail.
    for _ in 0..2 {
        for completion in std::mem::take(&mut harness.shell.disk_reads) {
            harness.core.on_local_record(&mut harness.shell, harness.now, completion, None);
        }
    }
    assert!(harness.shell.row_batch.is_empty(), "nothing is written before the quorum read ends");
    let stored = value(5, b"40").merge(&counter(ACTOR, 6, version(5), 3));
    harness.reply_as_replica(2, &stored);
    harness.reply_as_replica(3, &stored);
    for node in [2, 3] {
        assert!(harness.shell.row_batch.is_empty(), "both peers must accept the row first");
        harness.reply(node, |_, request| Message::CasPrepared { request, prepared_id: RequestId(node) });
    }
    [2, 3].into_iter().for_each(|node| harness.reply(node, |_, request| Message::Applied { request }));
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), integer(45));
}

#[test]
fn at_level_one_a_node_that_cannot_read_its_own_cell_rejects_increments() {
    let mut harness = Harness::new();
    harness.shell.record = None;
    let tag = add_at_level(&mut harness, 2, ONE);
    let completion = harness.shell.disk_reads.remove(0);
    harness.core.on_local_record(&mut harness.shell, harness.now, completion, None);
    assert_eq!(harness.outcome(tag), unavailable(1, 0));
    assert!(harness.shell.sent.is_empty() && harness.shell.row_batch.is_empty());
    assert!(harness.shell.locks.is_empty());
}

#[test]
fn at_level_all_an_increment_sends_the_whole_counter_to_a_replica_that_missed_an_earlier_increment() {
    let (mut harness, record) = (Harness::new(), counter(99, 5, Version::ZERO, 7));
    harness.shell.record = Some(record.clone());
    let tag = harness.rmw(&Rmw::Add { delta: 5 }, (QUORUM, Consistency::All));
    harness.reply_as_replica(2, &record);
    harness.reply_as_replica(3, &Record::ABSENT);
    harness.commit_batch();
    assert!(harness.is_pending(tag));
    harness.reply(3, |message, request| {
        let Message::MergeRows { record, .. } = message else { panic!("{message:?}") };
        assert_eq!(record.counters().map(|cell| cell.sum).sum::<i64>(), 12);
        Message::Applied { request }
    });
    assert_eq!(harness.outcome(tag), integer(12));
}
