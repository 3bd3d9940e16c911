//! Tests of a compare-and-set (CAS) whose outcome is unknown: the primary (the node under test) has proposed
//! a row to two replicas. Node 2 has rejected the row. Node 3 has not replied, but may have stored the row.
//! The primary resolves such a CAS by reading the key and proposing the same row again.

use gyre_storage::{KeyRef, Record, Version};

use super::rmw::SET_NX;
use super::{Harness, QUORUM, timeout, value};
use crate::coordinator::Tag;
use crate::level::QuorumMode;
use crate::message::{CasMode, Message, Reason};
use crate::outcome::Outcome;
use crate::rmw::RmwReply;

/// The mode and the row version of the only unanswered request to node 2, which must be a CAS.
fn pending_cas(harness: &Harness) -> (CasMode, Version) {
    match harness.pending_requests(2)[..] {
        [(_, Message::Cas { mode, row, .. })] => (mode, row.version),
        ref other => panic!("{other:?}"),
    }
}

/// Delivers node 2's reply that rejects the pending CAS with a conflict.
fn reply_with_conflict(harness: &mut Harness) {
    harness.reply(2, |_, request| Message::Conflict { request });
}

/// Starts a `SET NX` that node 2 rejects and node 3 never answers. Returns the tag of the operation and the
/// version of the proposed row.
fn start_in_doubt_cas(harness: &mut Harness) -> (Tag, Version) {
    let tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    let (_, version) = pending_cas(harness);
    reply_with_conflict(harness);
    harness.disconnect(3);
    (tag, version)
}

/// The reason, if any, why this node would currently refuse another write of the key.
fn write_conflict(harness: &Harness) -> Option<Reason> {
    let key_hash = KeyRef::new(0, harness.key.as_bytes()).hash64();
    harness.core.env.config.transactions.conflict(key_hash, true, QuorumMode::Strict, harness.now.mono)
}

#[test]
fn the_same_row_is_proposed_again_before_any_other_write() {
    let mut harness = Harness::new();
    let (tag, version) = start_in_doubt_cas(&mut harness);
    assert!(harness.shell.locks.is_empty(), "holding the lock could cause a deadlock with a transaction");
    assert_eq!(write_conflict(&harness), Some(Reason::Busy));
    harness.reply_as_replica(2, &Record::ABSENT);
    assert_eq!(pending_cas(&harness), (CasMode::Repeat, version));
    harness.reply_as_replica(2, &Record::ABSENT);
    assert_eq!(write_conflict(&harness), Some(Reason::Busy), "this node has not stored the row yet");
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), Outcome::RmwDone(RmwReply::Done));
    assert_eq!(write_conflict(&harness), None);
}

#[test]
fn the_outcome_remains_unknown_if_the_key_has_changed() {
    let mut harness = Harness::new();
    let (tag, _) = start_in_doubt_cas(&mut harness);
    let changed_record = value(1, b"other");
    harness.reply_as_replica(2, &changed_record);
    harness.reply_as_replica(2, &changed_record);
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), timeout(2, 0));
    assert_eq!((&harness.shell.record, write_conflict(&harness)), (&Some(changed_record), None));
}

#[test]
fn the_outcome_remains_unknown_if_the_key_cannot_be_read() {
    let mut harness = Harness::new();
    let (tag, _) = start_in_doubt_cas(&mut harness);
    harness.reply(2, |_, request| Message::Failed { request, reason: Reason::BlockedByIntent });
    assert_eq!((harness.outcome(tag), write_conflict(&harness)), (timeout(2, 0), None));
}

#[test]
fn the_row_is_proposed_again_only_a_limited_number_of_times() {
    let mut harness = Harness::new();
    let (tag, _) = start_in_doubt_cas(&mut harness);
    for _ in 0..3 {
        assert!(harness.is_pending(tag));
        harness.reply_as_replica(2, &Record::ABSENT);
        reply_with_conflict(&mut harness);
    }
    assert_eq!((harness.outcome(tag), write_conflict(&harness)), (timeout(2, 0), None));
    assert!(harness.shell.row_batch.is_empty());
}
