//! Tests of the priority that a transaction or a read-modify-write (RMW) claims on its keys after a conflict.
//! Until the claim is released, younger operations on those keys are rejected or delayed, which prevents
//! starvation.

use std::time::Duration;

use gyre_storage::{Hlc, KeyRef, Record};

use super::rmw::SET_NX;
use super::transactions::part;
use super::{Harness, QUORUM, value};
use crate::coordinator::CommitRequest;
use crate::message::{Message, Reason, RequestId};
use crate::outcome::Outcome;
use crate::transaction::BulkPart;

/// The recipient of each priority message that this node has sent, and whether the message claims priority
/// (`true`) or releases it (`false`).
fn priority_messages(harness: &Harness) -> Vec<(u64, bool)> {
    let messages = harness.shell.sent.iter().filter_map(|sent| match Message::decode(&sent.bytes).unwrap() {
        Message::Priority { key_hashes, .. } => Some((sent.to.0, !key_hashes.is_empty())),
        _ => None,
    });
    let mut messages: Vec<_> = messages.collect();
    messages.sort_by_key(|&(node, is_claim)| (!is_claim, node));
    messages
}

fn receive_priority_message(harness: &mut Harness, from: u64, is_claim: bool) {
    let sent_at = harness.core.env.new_version(harness.now).hlc;
    receive_priority_message_sent_at(harness, from, is_claim, sent_at);
}

fn receive_priority_message_sent_at(harness: &mut Harness, from: u64, is_claim: bool, sent_at: Hlc) {
    let key_hash = KeyRef::new(0, harness.key.as_bytes()).hash64();
    let key_hashes = Vec::from_iter(is_claim.then_some(key_hash));
    harness.receive_from(from, Message::Priority { started_at: Hlc(4), sent_at, key_hashes });
}

/// Asks this node to prepare a transaction that writes the harness's key. Returns whether the node rejects
/// the request.
fn rejects_transaction(harness: &mut Harness) -> bool {
    harness.shell.responses.clear();
    harness.receive_prepare(5, vec![part(&harness.key, &Record::ABSENT, true)]);
    harness.commit_batch();
    match harness.responses()[..] {
        [Message::Failed { reason: Reason::Busy, .. }] => true,
        [Message::Prepared { .. }] => false,
        ref other => panic!("{other:?}"),
    }
}

#[test]
fn a_rejected_rmw_claims_priority_and_releases_the_claim_even_if_its_retry_writes_nothing() {
    let mut harness = Harness::new();
    let (tag, other) = (harness.rmw(&SET_NX, (QUORUM, QUORUM)), value(1, b"other"));
    harness.reply_as_replica(2, &other);
    assert_eq!(priority_messages(&harness), []);
    harness.reply_as_replica(3, &other);
    assert_eq!(priority_messages(&harness), [(2, true), (3, true)]);
    harness.reply_as_replica(2, &other);
    harness.reply_as_replica(2, &other);
    harness.commit_batch();
    assert!(matches!(harness.outcome(tag), Outcome::RmwDone(_)));
    assert_eq!(priority_messages(&harness), [(2, true), (3, true), (2, false), (3, false)]);
}

#[test]
fn a_replica_rejects_transactions_until_the_node_that_claimed_priority_releases_its_claim() {
    let mut harness = Harness::new();
    receive_priority_message(&mut harness, 3, true);
    assert!(rejects_transaction(&mut harness));
    receive_priority_message(&mut harness, 2, false);
    assert!(rejects_transaction(&mut harness), "node 2 cannot release the claim of node 3");
    receive_priority_message(&mut harness, 3, false);
    assert!(!rejects_transaction(&mut harness));
}

#[test]
fn a_claim_ends_when_it_expires_or_the_claiming_node_is_down() {
    for is_down in [false, true] {
        let mut harness = Harness::new();
        receive_priority_message(&mut harness, 3, true);
        if is_down {
            harness.disconnect(3);
        } else {
            harness.now.mono = harness.now.mono + harness.core.env.config.stall_timeout;
        }
        assert!(!rejects_transaction(&mut harness));
    }
}

/// Makes a commit attempt that both peers reject because a key has changed. Returns the ID for the retry.
fn attempt_conflicting_commit(harness: &mut Harness, retry_id: Option<RequestId>) -> RequestId {
    harness.shell.sent.clear();
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), retry_id);
    for node in [2, 3] {
        harness.reply(node, |_, request| Message::Conflict { request });
    }
    harness.expect_aborted(tag)
}

#[test]
fn a_transaction_claims_priority_after_its_second_conflict_and_releases_the_claim_on_completion() {
    let mut harness = Harness::new();
    let retry_id = attempt_conflicting_commit(&mut harness, None);
    assert_eq!(priority_messages(&harness), []);
    let retry_id = attempt_conflicting_commit(&mut harness, Some(retry_id));
    assert_eq!(priority_messages(&harness), [(2, true), (3, true)]);
    let younger = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    harness.expect_aborted(younger);
    harness.shell.sent.clear();
    harness.commit_transaction(Vec::new(), Some(retry_id));
    assert_eq!(priority_messages(&harness), [(2, false), (3, false)]);
}

#[test]
fn a_transaction_releases_its_claim_if_the_conflicts_continue() {
    let mut harness = Harness::new();
    let mut retry_id = None;
    for _ in 0..10 {
        retry_id = Some(attempt_conflicting_commit(&mut harness, retry_id));
    }
    assert_eq!(priority_messages(&harness), [(2, false), (3, false)]);
}

#[test]
fn an_rmw_yields_to_an_older_claim_without_holding_the_lock() {
    let mut harness = Harness::new();
    receive_priority_message(&mut harness, 3, true);
    harness.rmw(&SET_NX, (QUORUM, QUORUM));
    harness.advance_ms(11);
    assert!(harness.pending_requests(2).is_empty() && harness.shell.locks.is_empty());
    receive_priority_message(&mut harness, 3, false);
    harness.advance_ms(11);
    assert!(matches!(harness.pending_requests(2)[..], [(_, Message::Cas { .. })]));
}

#[test]
fn a_transaction_does_not_yield_to_a_younger_claim() {
    let mut harness = Harness::new();
    let key_hashes = vec![KeyRef::new(0, harness.key.as_bytes()).hash64()];
    let sent_at = harness.core.env.new_version(harness.now).hlc;
    harness.receive_from(3, Message::Priority { started_at: Hlc(6), sent_at, key_hashes });
    assert!(!rejects_transaction(&mut harness));
}

#[test]
fn replies_to_blind_writes_are_briefly_delayed_if_a_transaction_on_the_key_keeps_conflicting() {
    for (conflicts, is_delayed) in [(3, false), (4, true)] {
        let mut harness = Harness::new();
        (0..conflicts).fold(None, |retry_id, _| Some(attempt_conflicting_commit(&mut harness, retry_id)));
        harness.shell.sent.clear();
        let tag = harness.set(b"v", QUORUM);
        [2, 3].into_iter().for_each(|node| harness.reply_as_replica(node, &Record::ABSENT));
        assert_eq!(harness.is_pending(tag), is_delayed);
        harness.advance_ms(100);
        assert!(matches!(harness.outcome(tag), Outcome::Written(_)));
    }
}

#[test]
fn a_transaction_that_releases_its_locks_between_attempts_keeps_its_conflict_count() {
    let mut harness = Harness::new();
    let tag = harness.commit_transaction(harness.two_writes(&value(1, b"outdated")), None);
    let retry_id = harness.expect_aborted(tag);
    assert!(!harness.shell.locks.is_empty());
    harness.core.release_retry_locks(&mut harness.shell, retry_id);
    assert!(harness.shell.locks.is_empty());
    attempt_conflicting_commit(&mut harness, Some(retry_id));
    assert_eq!(priority_messages(&harness), [(2, true), (3, true)]);
}

#[test]
fn an_rmw_yields_to_a_claim_only_briefly() {
    let mut harness = Harness::new();
    receive_priority_message(&mut harness, 3, true);
    harness.rmw(&SET_NX, (QUORUM, QUORUM));
    harness.advance_ms(200);
    assert!(matches!(harness.pending_requests(2)[..], [(_, Message::Cas { .. })]));
}

#[test]
fn the_lifetime_of_a_delayed_claim_counts_from_when_it_was_sent() {
    let mut harness = Harness::new();
    let sent_at = harness.core.env.new_version(harness.now).hlc;
    harness.advance_ms(600);
    receive_priority_message_sent_at(&mut harness, 3, true, sent_at);
    assert!(rejects_transaction(&mut harness));
    harness.advance_ms(250);
    assert!(!rejects_transaction(&mut harness));
}

#[test]
fn a_duplicated_message_does_not_restore_a_released_claim() {
    for delay_ms in [0, 900, 5_000] {
        let mut harness = Harness::new();
        let sent_at = harness.core.env.new_version(harness.now).hlc;
        receive_priority_message_sent_at(&mut harness, 3, true, sent_at);
        receive_priority_message(&mut harness, 3, false);
        harness.advance_ms(delay_ms);
        harness.core.env.new_version(harness.now);
        receive_priority_message_sent_at(&mut harness, 3, true, sent_at);
        assert!(!rejects_transaction(&mut harness), "after {delay_ms} ms");
    }
}

#[test]
fn a_transaction_on_the_primary_yields_to_a_rejected_rmw_without_a_round_trip() {
    let mut harness = Harness::new();
    harness.rmw(&SET_NX, (QUORUM, QUORUM));
    [2, 3].into_iter().for_each(|node| harness.reply_as_replica(node, &value(1, b"other")));
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    harness.expect_aborted(tag);
}

#[test]
fn a_transaction_that_conflicts_despite_backpressure_pauses_the_writers_of_its_keys_until_it_ends() {
    let mut harness = Harness::new();
    let key_hash = KeyRef::new(0, harness.key.as_bytes()).hash64();
    let is_paused = |harness: &Harness, hash| harness.core.is_write_paused(harness.now.mono, || vec![hash]);
    let retry_id = (0..5).fold(None, |retry_id, _| {
        assert!(!is_paused(&harness, key_hash));
        Some(attempt_conflicting_commit(&mut harness, retry_id))
    });
    // This is longer than the lifetime of a claim.
    harness.run_for(Duration::from_millis(1_500));
    assert!(is_paused(&harness, key_hash) && !is_paused(&harness, !key_hash));
    harness.commit_transaction(Vec::new(), retry_id);
    assert!(!is_paused(&harness, key_hash));
}

#[test]
fn a_transaction_on_a_single_replica_does_not_retry_in_a_busy_loop_while_it_must_yield() {
    let mut harness = Harness::with_nodes(1, |_| true);
    let (rank, key_hash) =
        (harness.core.env.new_version(harness.now), KeyRef::new(0, harness.key.as_bytes()).hash64());
    harness.core.env.record_claim(harness.now, rank, rank.hlc, vec![key_hash]);
    let retry_id_of = |outcome| match outcome {
        Outcome::Aborted { retry_id, .. } => Some(retry_id),
        other => panic!("{other:?}"),
    };
    let attempt = |harness: &mut Harness, retry_id| {
        harness.commit_transaction(vec![part(&harness.key, &Record::ABSENT, true)], retry_id)
    };
    let mut tag = attempt(&mut harness, None);
    for _ in 0..20 {
        if !harness.is_pending(tag) {
            let retry_id = retry_id_of(harness.outcome(tag));
            tag = attempt(&mut harness, retry_id);
        }
    }
    assert!(harness.is_pending(tag), "the retries must wait for a timer");
    let released_at = harness.core.env.new_version(harness.now).hlc;
    harness.core.env.record_claim(harness.now, rank, released_at, Vec::new());
    harness.advance_ms(10);
    let retry_id = retry_id_of(harness.outcome(tag));
    let tag = attempt(&mut harness, retry_id);
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), Outcome::Committed);
}

/// Each write that was in flight when the pause began can cause one more conflict.
#[test]
fn a_bulk_write_keeps_the_writers_paused_through_as_many_conflicts_as_any_transaction() {
    let (mut harness, mut retry_id) = (Harness::new(), None);
    let key_hash = KeyRef::new(0, harness.key.as_bytes()).hash64();
    for conflict_count in 1..=9 {
        let mut outdated_part = part(&harness.key, &value(1, b"old"), true);
        outdated_part.bulk = Some(Box::new(BulkPart::new(Hlc(1), [])));
        let tag = harness.commit_transaction(vec![outdated_part], retry_id);
        let Outcome::Aborted { retry_id: next_id, .. } = harness.outcome(tag) else { panic!("no conflict") };
        retry_id = Some(next_id);
        assert_eq!(harness.core.is_write_paused(harness.now.mono, || vec![key_hash]), conflict_count <= 8);
    }
}

#[test]
fn a_conflict_on_another_node_counts_toward_the_claim_of_a_transaction() {
    for has_conflicted in [false, true] {
        let mut harness = Harness::new();
        let (tag, parts) = (harness.tag(), harness.two_writes(&Record::ABSENT));
        let request = CommitRequest { has_conflicted, ..CommitRequest::new(parts, (QUORUM, QUORUM)) };
        harness.core.commit(&mut harness.shell, harness.now, tag, request);
        for node in [2, 3] {
            harness.reply(node, |_, request| Message::Conflict { request });
        }
        assert!(matches!(harness.outcome(tag), Outcome::Aborted { .. }));
        assert_eq!(priority_messages(&harness).contains(&(2, true)), has_conflicted);
    }
}
