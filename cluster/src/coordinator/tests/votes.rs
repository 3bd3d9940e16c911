//! Tests of the primary's durable vote in a compare-and-set (CAS), and of its recovery when the outcome of the
//! CAS is unknown. The node under test is the primary.

use std::sync::Arc;

use gyre_storage::{
    Body, Cell, ElementId, ElementKind, KeyRef, Patch, Projection, Record, Row, Store, UnixMillis,
};

use super::rmw::SET_NX;
use super::{Harness, QUORUM, counter, timeout, value, version};
use crate::coordinator::Tag;
use crate::coordinator::shell::LOG_CHUNK_BYTES;
use crate::level::QuorumMode;
use crate::message::{CasMode, Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::ring::{Ring, RingMember};
use crate::rmw::{Rmw, RmwReply};

/// Whether the only unanswered request to node 2, which must be a CAS, is a repeated one; and its row.
#[track_caller]
fn pending_cas(harness: &Harness) -> (bool, Record) {
    match harness.pending_requests(2)[..] {
        [(_, Message::Cas { mode, row, .. })] => {
            (matches!(mode, CasMode::Repeat { .. }), Record::from_row(&row))
        }
        ref other => panic!("{other:?}"),
    }
}

fn reply_with_conflict(harness: &mut Harness, node: u64) {
    harness.reply(node, |_, request| Message::Conflict { request });
}

/// Starts a `SET NX` that node 2 rejects and node 3 never answers, and lets the recovery begin. Returns the tag
/// of the operation and the proposed row.
fn start_in_doubt_cas(harness: &mut Harness) -> (Tag, Record) {
    let tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    let (_, row) = pending_cas(harness);
    reply_with_conflict(harness, 2);
    harness.disconnect(3);
    harness.advance_ms(0);
    (tag, row)
}

/// Restarts the node after it has proposed the row of `rmw`. Also returns that row.
fn restart_during(rmw: &Rmw<'_>) -> (Harness, Record) {
    let mut harness = Harness::new();
    harness.rmw(rmw, (QUORUM, QUORUM));
    let (_, row) = pending_cas(&harness);
    (harness.restarted(), row)
}

/// The reason, if any, why this node would currently refuse another write of the key.
fn write_conflict(harness: &Harness) -> Option<Reason> {
    let key_hash = KeyRef::new(0, harness.key.as_bytes()).hash64();
    harness.core.env.config.transactions.conflict(key_hash, true, QuorumMode::Strict, harness.now.mono)
}

/// Lets each of `replicas` answer all requests from its record, and checks that the vote is then gone.
#[track_caller]
pub(super) fn run_recovery(harness: &mut Harness, replicas: &[(u64, &Record)]) {
    for _ in 0..10 {
        harness.advance_ms(20);
        for &(node, record) in replicas {
            while !harness.pending_requests(node).is_empty() {
                harness.reply_as_replica(node, record);
            }
        }
        harness.commit_batch();
    }
    assert_eq!((write_conflict(harness), harness.shell.log.len()), (None, 0));
}

#[test]
fn a_row_is_proposed_only_once_the_vote_is_durable() {
    let mut harness = Harness { delays_votes: true, ..Harness::new() };
    let tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    assert!(harness.shell.sent.is_empty());
    harness.commit_batch();
    assert_eq!((pending_cas(&harness).0, harness.shell.log.len()), (false, 1));
    run_recovery(&mut harness, &[(2, &Record::ABSENT)]);
    assert_eq!(harness.outcome(tag), Outcome::RmwDone(RmwReply::Done));
}

#[test]
fn nothing_is_proposed_if_the_vote_cannot_be_stored() {
    let mut harness = Harness { delays_votes: true, ..Harness::new() };
    let tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    harness.fail_batch();
    assert_eq!((harness.outcome(tag), write_conflict(&harness)), (timeout(2, 0), None));
    assert!(harness.shell.sent.is_empty() && harness.shell.locks.is_empty());
}

#[test]
fn a_rejected_command_continues_only_once_its_vote_is_deleted() {
    let mut harness = Harness::new();
    let tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    harness.delays_votes = true;
    for node in [2, 3] {
        harness.reply(node, |_, request| Message::Failed { request, reason: Reason::BlockedByIntent });
    }
    assert!(harness.is_pending(tag));
    harness.commit_batch();
    assert_eq!(
        (harness.outcome(tag), harness.shell.log.len()),
        (Outcome::Failed(Failure::BlockedByIntent), 0)
    );
}

#[test]
fn the_same_row_is_proposed_again_before_any_other_write() {
    let mut harness = Harness::new();
    let (tag, row) = start_in_doubt_cas(&mut harness);
    assert!(harness.shell.locks.is_empty(), "holding the lock could cause a deadlock with a transaction");
    let later_tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    harness.reply_as_replica(2, &Record::ABSENT);
    assert_eq!(pending_cas(&harness), (true, row.clone()));
    harness.reply_as_replica(2, &Record::ABSENT);
    assert_eq!(write_conflict(&harness), Some(Reason::Busy), "this node has not stored the row yet");
    run_recovery(&mut harness, &[(2, &row)]);
    assert_eq!(harness.outcome(tag), Outcome::RmwDone(RmwReply::Done));
    assert_eq!(harness.outcome(later_tag), Outcome::RmwDone(RmwReply::Nil));
}

#[test]
fn the_outcome_remains_unknown_if_the_key_has_a_newer_row() {
    let mut harness = Harness::new();
    let (tag, row) = start_in_doubt_cas(&mut harness);
    let changed_record = value(row.newest_version().hlc.0 + 1, b"other");
    run_recovery(&mut harness, &[(2, &changed_record)]);
    assert_eq!((harness.outcome(tag), harness.shell.record), (timeout(2, 0), Some(changed_record)));
}

/// The unreachable replica may have the proposed row, which would replace the older value although it was not
/// computed from that value.
#[test]
fn an_older_blind_write_is_given_a_version_that_supersedes_the_row() {
    let expiry = Some(UnixMillis(5));
    for (value, expected_expiry) in [(Some(&b"other"[..]), expiry), (None, None)] {
        let mut harness = Harness::new();
        let (tag, row) = start_in_doubt_cas(&mut harness);
        run_recovery(&mut harness, &[(2, &Record::from_register(version(1), expiry, value))]);
        assert_eq!(harness.outcome(tag), timeout(2, 0));
        let record = harness.shell.record.unwrap();
        assert!(record.newest_version() > row.newest_version());
        assert_eq!(record, Record::from_register(record.newest_version(), expected_expiry, value));
    }
}

#[test]
fn a_value_that_has_been_incremented_is_not_written_again() {
    let mut harness = Harness::new();
    start_in_doubt_cas(&mut harness);
    let incremented = value(1, b"5").merge(&counter(7, 2, version(1), 1));
    run_recovery(&mut harness, &[(2, &incremented)]);
    assert_eq!(harness.shell.record, Some(incremented));
}

#[test]
fn a_vote_outlasts_its_command_and_a_network_partition() {
    let mut harness = Harness::new();
    let tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    let (_, row) = pending_cas(&harness);
    [2, 3].into_iter().for_each(|node| harness.disconnect(node));
    harness.advance_ms(10);
    assert_eq!(harness.outcome(tag), timeout(2, 0));
    harness.advance_ms(60_000);
    harness.shell.sent.clear();
    harness.core.peer_up(&mut harness.shell, NodeId(2));
    harness.advance_ms(100);
    assert!(harness.shell.sent.is_empty(), "the last replica may be about to reconnect");
    assert_eq!(write_conflict(&harness), Some(Reason::Busy));
    run_recovery(&mut harness, &[(2, &Record::ABSENT)]);
    assert_eq!(harness.shell.hints, [(NodeId(3), row.newest_version())]);
    assert_eq!(harness.shell.record, Some(row));
}

#[test]
fn writers_fail_instead_of_waiting_for_a_recovery_that_keeps_failing() {
    let mut harness = Harness::new();
    let (tag, row) = start_in_doubt_cas(&mut harness);
    for _ in 0..12 {
        harness.reply_as_replica(2, &Record::ABSENT);
        reply_with_conflict(&mut harness, 2);
        harness.advance_ms(120);
    }
    let later_tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    assert_eq!(harness.outcome(tag), timeout(2, 0));
    assert_eq!(harness.outcome(later_tag), Outcome::Failed(Failure::BlockedByIntent));
    run_recovery(&mut harness, &[(2, &Record::ABSENT)]);
    assert_eq!(harness.shell.record, Some(row));
}

#[test]
fn writers_wait_only_briefly_for_a_recovery_that_needs_the_unreachable_replica() {
    let mut harness = Harness::new();
    let (tag, _) = start_in_doubt_cas(&mut harness);
    let later_tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    for elapsed_ms in (0..400).step_by(10) {
        assert!(elapsed_ms > 150 || harness.is_pending(tag), "the conflict may be a transient one");
        if !harness.pending_requests(2).is_empty() {
            harness.reply_as_replica(2, &Record::ABSENT);
            reply_with_conflict(&mut harness, 2);
        }
        harness.advance_ms(10);
    }
    assert_eq!(harness.outcome(tag), timeout(2, 0));
    assert_eq!(harness.outcome(later_tag), Outcome::Failed(Failure::BlockedByIntent));
}

#[test]
fn after_a_restart_the_row_takes_effect_only_if_a_replica_may_have_it() {
    let (mut harness, _) = restart_during(&SET_NX);
    assert_eq!(write_conflict(&harness), Some(Reason::Busy));
    run_recovery(&mut harness, &[(2, &Record::ABSENT), (3, &Record::ABSENT)]);
    assert_eq!(harness.shell.record, Some(Record::ABSENT));
    for (holder, other) in [(2, 3), (3, 2)] {
        let (mut harness, row) = restart_during(&SET_NX);
        run_recovery(&mut harness, &[(other, &Record::ABSENT), (holder, &row)]);
        assert_eq!(harness.shell.record, Some(row));
    }
    let (mut harness, row) = restart_during(&SET_NX);
    harness.disconnect(3);
    run_recovery(&mut harness, &[(2, &Record::ABSENT)]);
    assert_eq!(harness.shell.record, Some(row));
}

#[test]
fn a_large_vote_is_recovered_unless_one_of_its_chunks_is_missing() {
    let append = Rmw::Append { value: &vec![7; 2 * LOG_CHUNK_BYTES + 1], bytes_max: 1 << 30 };
    for missing_index in 0..4 {
        let (mut harness, row) = restart_during(&append);
        assert_eq!(harness.shell.log.len(), 3);
        let missing_key = harness.shell.log.keys().nth(missing_index).cloned();
        harness.shell.log.retain(|key, _| Some(key) != missing_key.as_ref());
        let mut harness = harness.restarted();
        harness.disconnect(3);
        run_recovery(&mut harness, &[(2, &Record::ABSENT)]);
        let expected = if missing_key.is_some() { Record::ABSENT } else { row };
        assert_eq!(harness.shell.record.unwrap().digest(), expected.digest());
    }
}

#[test]
fn dropping_an_obsolete_vote_fences_the_proposals_that_it_has_blocked() {
    let mut harness = Harness::new();
    start_in_doubt_cas(&mut harness);
    harness.reply_as_replica(2, &Record::ABSENT);
    let delayed_ballot = harness.core.env.new_version(harness.now).hlc;
    harness.reply(2, |_, request| Message::Superseded { request, by_rmw: true });
    assert!(harness.shell.newest_in_doubt_hlc >= delayed_ballot);
}

#[test]
fn a_row_that_the_replica_reports_as_obsolete_is_dropped() {
    let mut harness = Harness::new();
    let (tag, _) = start_in_doubt_cas(&mut harness);
    harness.reply_as_replica(2, &Record::ABSENT);
    harness.reply(2, |_, request| Message::Superseded { request, by_rmw: true });
    run_recovery(&mut harness, &[]);
    assert_eq!((harness.outcome(tag), harness.shell.record), (timeout(2, 0), Some(Record::ABSENT)));
}

#[test]
fn the_tombstone_below_a_large_collection_is_not_mistaken_for_a_blind_deletion() {
    let (store, key, mut patch) = (Store::in_memory(), KeyRef::new(0, b"k"), Patch::default());
    patch.put(ElementId::from_name(ElementKind::Set, b"a"), b"a", b"");
    let (mut batch, patch) = (store.batch(), patch.into_bytes());
    batch.push(&Row { key, cell: Cell::Register, version: version(1), expiry: None, body: Body::Tombstone });
    batch.push(&Row { key, cell: Cell::Patch, version: version(2), expiry: None, body: Body::Value(&patch) });
    store.commit(&mut batch).unwrap();
    let projection = store.read(key.with_projection(Projection::NO_ELEMENTS)).unwrap();
    assert_eq!(projection.rows(key).count(), 1);
    let (mut harness, _) = restart_during(&SET_NX);
    harness.shell.record = Some(projection.clone());
    harness.disconnect(3);
    run_recovery(&mut harness, &[(2, &projection)]);
    assert_eq!(harness.shell.record, Some(projection));
}

/// A stale replica has incremented an overwritten value at the level ONE, which leaves the key unchanged.
#[test]
fn a_newer_counter_cell_of_an_overwritten_value_does_not_make_a_vote_obsolete() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(2, b"7"));
    harness.rmw(&Rmw::GetDelete, (QUORUM, QUORUM));
    let (_, row) = pending_cas(&harness);
    let record = value(2, b"7").merge(&counter(9, row.newest_version().hlc.0 + 1, version(1), 1));
    assert!(record.newest_version() > row.newest_version());
    harness.shell.record = Some(record.clone());
    reply_with_conflict(&mut harness, 2);
    harness.disconnect(3);
    harness.advance_ms(0);
    harness.reply_as_replica(2, &record);
    assert_eq!(pending_cas(&harness), (true, row));
}

/// A harness in the joint step of a transition in which node 4 replaces node 3 as a replica of the key.
/// `old_replicas` is the key's preference list in the old ring.
fn joint_harness(old_replicas: [u64; 3]) -> Harness {
    let ring_of = |ids: [u64; 3]| Ring::build(&ids.map(|id| RingMember::new(NodeId(id), 16)), 3);
    let (old_ring, mut harness) = (ring_of([1, 2, 3]), Harness::with_nodes(4, |_| true));
    let is_suitable =
        |key: &String| old_ring.replicas(KeyRef::new(0, key.as_bytes()).slot()) == old_replicas.map(NodeId);
    harness.key = (0..10_000).map(|n| format!("key-{n}")).find(is_suitable).unwrap();
    harness.core.set_ring(Arc::new(old_ring.joined_with(&ring_of([1, 2, 4]))), 2);
    // Discard the announcements of the new epoch.
    harness.advance_ms(1);
    harness.shell.sent.clear();
    harness
}

/// Whether a repeated proposal awaits the reply of `node`.
fn has_repeated_cas(harness: &Harness, node: u64) -> bool {
    matches!(harness.pending_requests(node)[..], [(_, Message::Cas { mode: CasMode::Repeat { .. }, .. })])
}

/// If the vote were dropped, the other three nodes would continue without a row that node 2 may have stored.
#[test]
fn a_vote_is_recovered_through_the_old_ring_if_the_only_acceptor_of_a_joint_quorum_fails() {
    let mut harness = joint_harness([1, 2, 3]);
    let tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    let (_, row) = pending_cas(&harness);
    harness.disconnect(2);
    harness.advance_ms(0);
    for node in [3, 4] {
        harness.reply_as_replica(node, &Record::ABSENT);
    }
    assert!(has_repeated_cas(&harness, 3) && !has_repeated_cas(&harness, 4));
    assert_eq!(write_conflict(&harness), Some(Reason::Busy));
    run_recovery(&mut harness, &[(3, &Record::ABSENT)]);
    // Nodes that have finished the transition could have committed a competing write on nodes 2 and 4.
    assert_eq!((harness.outcome(tag), harness.shell.record), (timeout(2, 0), Some(row)));
}

/// Node 2 can neither read nor validate, as if it were restoring lost data.
#[test]
fn a_vote_is_recovered_during_a_transition_if_the_only_acceptor_of_a_joint_quorum_cannot_read() {
    let mut harness = joint_harness([1, 2, 3]);
    harness.rmw(&SET_NX, (QUORUM, QUORUM));
    let (_, row) = pending_cas(&harness);
    for _ in 0..10 {
        for node in [2, 3, 4] {
            while !harness.pending_requests(node).is_empty() {
                match node {
                    2 => harness.reply_with_storage_error(node),
                    _ => harness.reply_as_replica(node, &Record::ABSENT),
                }
            }
        }
        harness.commit_batch();
        harness.advance_ms(20);
    }
    assert_eq!((write_conflict(&harness), harness.shell.record), (None, Some(row)));
}

/// Nodes 1 and 2 form a joint quorum, so a quorum read would not repair node 4.
#[test]
fn a_repair_of_all_replicas_reaches_the_live_ones_while_another_is_down() {
    let mut harness = joint_harness([1, 2, 3]);
    let record = super::value(5, b"new");
    harness.shell.record = Some(record.clone());
    harness.disconnect(3);
    let (tag, key) = (harness.tag(), harness.key.clone());
    harness.core.repair_replicas(&mut harness.shell, harness.now, tag, KeyRef::new(0, key.as_bytes()));
    let mut is_repaired = false;
    for _ in 0..10 {
        for (node, stored) in [(2, &record), (4, &Record::ABSENT)] {
            if let Some((_, message)) = harness.pending_requests(node).first() {
                is_repaired |=
                    node == 4 && matches!(message, Message::Apply { .. } | Message::MergeRows { .. });
                harness.reply_as_replica(node, stored);
            }
        }
        harness.advance_ms(5);
    }
    assert!(is_repaired);
    assert_eq!(harness.outcome(tag), Outcome::Record(record));
}

#[test]
fn the_primary_during_a_transition_is_a_replica_in_both_rings() {
    let mut harness = joint_harness([3, 1, 2]);
    let primary = |harness: &Harness| {
        harness.core.primary_of(KeyRef::new(0, harness.key.as_bytes()), QuorumMode::Strict)
    };
    assert_eq!(primary(&harness), Some(NodeId(1)));
    harness.rmw(&SET_NX, (QUORUM, QUORUM));
    assert!(matches!(harness.pending_requests(2)[..], [(_, Message::Cas { mode: CasMode::Store, .. })]));
    assert_eq!(harness.shell.log.len(), 1, "the vote is durable");
}

#[test]
fn a_transition_uses_two_phases_if_the_only_acceptor_of_a_joint_quorum_is_restoring_lost_data() {
    let mut harness = joint_harness([1, 2, 3]);
    harness.core.set_incomplete(NodeId(2), true);
    let tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    harness.reply_with_storage_error(2);
    for node in [3, 4] {
        harness.reply(node, |message, request| {
            assert!(matches!(message, Message::Cas { mode: CasMode::Prepare, .. }));
            Message::CasPrepared { request, prepared_id: RequestId(node) }
        });
    }
    harness.commit_batch();
    for node in [3, 4] {
        harness.reply(node, |_, request| Message::Applied { request });
    }
    assert_eq!(harness.outcome(tag), Outcome::RmwDone(RmwReply::Done));
}

/// Starts a `SET NX` that nodes 3 and 4 must both prepare, because node 2 is down.
fn two_phase_harness() -> Harness {
    let mut harness = joint_harness([1, 2, 3]);
    harness.disconnect(2);
    harness.rmw(&SET_NX, (QUORUM, QUORUM));
    harness
}

fn reply_as_prepared(harness: &mut Harness, node: u64) {
    harness.reply(node, |_, request| Message::CasPrepared { request, prepared_id: RequestId(node) });
}

/// The decision that was sent to `node` for the row that it has prepared: `true` to commit, `false` to abort.
fn decision_for(harness: &Harness, node: u64) -> Option<bool> {
    harness.pending_requests(node).iter().find_map(|(_, message)| match *message {
        Message::CasDecision { prepared_id, is_commit, .. } if prepared_id == RequestId(node) => {
            Some(is_commit)
        }
        _ => None,
    })
}

/// Without a decision, the acceptor would keep the key locked for the whole request timeout.
#[test]
fn an_acceptor_that_counts_as_down_receives_the_decision_for_its_prepared_row() {
    for is_commit in [true, false] {
        let mut harness = two_phase_harness();
        reply_as_prepared(&mut harness, 3);
        harness.core.suspect(NodeId(3));
        if is_commit {
            reply_as_prepared(&mut harness, 4);
        } else {
            reply_with_conflict(&mut harness, 4);
        }
        assert_eq!(decision_for(&harness, 3), Some(is_commit));
    }
}

#[test]
fn a_row_is_aborted_on_an_acceptor_for_which_the_primary_stops_waiting() {
    let mut harness = two_phase_harness();
    reply_as_prepared(&mut harness, 3);
    // The server reports the loss of the link that carries the replies in this way.
    harness.core.peer_down(&mut harness.shell, harness.now, NodeId(3));
    harness.core.peer_up(&mut harness.shell, NodeId(3));
    assert_eq!(decision_for(&harness, 3), Some(false));
}

#[test]
fn a_row_that_is_prepared_after_its_attempt_has_ended_is_aborted() {
    let mut harness = two_phase_harness();
    harness.core.peer_down(&mut harness.shell, harness.now, NodeId(3));
    harness.core.peer_up(&mut harness.shell, NodeId(3));
    reply_with_conflict(&mut harness, 4);
    harness.core.suspect(NodeId(3));
    reply_as_prepared(&mut harness, 3);
    assert_eq!(decision_for(&harness, 3), Some(false));
}
