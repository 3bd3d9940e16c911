//! Tests of transactions whose coordinator or participants fail during the commit. A node *recovers* such a
//! transaction by running Paxos to decide whether the transaction commits or aborts.

use std::sync::Arc;
use std::time::Duration;

use gyre_storage::{ElementId, ElementKind, Hlc, KeyRef, Patch, Record, Store, Version};

use super::transactions::{COMMITTED, id, members, part};
use super::{Harness, ONE, QUORUM, timeout};
use crate::actor::Actor;
use crate::control::{JobResult, StorageJob};
use crate::coordinator::TransactionTable;
use crate::level::{Level, QuorumMode};
use crate::message::{Levels, Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::rmw::Rmw;
use crate::tombstone_gc::retention::NodeAndActor;
use crate::transaction::paxos::{Ballot, Decision, PaxosReply, PaxosRequest, Vote};
use crate::transaction::{Intent, TransactionId, TransactionMembers};

/// The ballot that this node uses in its first attempt to recover a transaction.
const FIRST_BALLOT: Ballot = Ballot { round: 1, node: 1 };
/// A vote for the original coordinator's proposal to commit, which always has ballot 0.
const COORDINATOR_VOTE: Vote = Vote { ballot: Ballot::ZERO, decision: Decision::Commit };

/// Returns a harness in which this node has prepared a transaction that writes the harness's key. That
/// transaction has the ID `id(5)`, and is coordinated by node 2.
fn prepared_harness() -> Harness {
    let mut harness = Harness::new();
    harness.prepare_keys(5, &[&harness.key.clone()]);
    harness
}

impl Harness {
    /// Restarts the node on the same disk.
    pub(super) fn restarted(self) -> Harness {
        let mut harness = Harness::new();
        harness.core.env.config.transactions =
            Arc::new(TransactionTable::load(self.shell.log.clone()).unwrap());
        harness.shell.log = self.shell.log;
        harness.core.recover_transactions(harness.now);
        harness
    }

    /// Runs a recovery in which this node and node 3 reach `decision`. `earlier_vote` is the vote, if any,
    /// that node 3 reports in Paxos phase 1.
    #[track_caller]
    fn decide_with_node_3(&mut self, earlier_vote: Option<Vote>, decision: Decision) {
        self.commit_batch();
        self.reply_to_paxos(
            3,
            PaxosRequest::RequestPromise(FIRST_BALLOT),
            PaxosReply::Promised { ballot: FIRST_BALLOT, accepted: earlier_vote },
        );
        self.commit_batch();
        self.reply_to_paxos(
            3,
            PaxosRequest::Accept(Vote { ballot: FIRST_BALLOT, decision }),
            PaxosReply::Accepted(FIRST_BALLOT),
        );
        self.commit_batch();
        self.reply_to_paxos(3, PaxosRequest::Decide(decision), PaxosReply::Decided(decision));
    }

    /// Whether the row of the transaction is in the local store.
    fn has_applied_transaction(&self) -> bool {
        self.shell.record != Some(Record::ABSENT)
    }

    /// Delivers node 3's request to read the harness's key at `level`. Returns the replies that this node has
    /// sent immediately.
    fn receive_peer_read(&mut self, level: impl Into<Level>) -> Vec<Message<'_>> {
        self.shell.responses.clear();
        let key_name = self.key.clone();
        self.receive_from(
            3,
            Message::Read {
                request: RequestId(8),
                level: level.into(),
                key: KeyRef::new(0, key_name.as_bytes()),
            },
        );
        self.responses()
    }
}

#[test]
fn a_participant_recovers_a_transaction_as_soon_as_its_coordinator_dies() {
    for (earlier_vote, decision) in [(None, Decision::Abort), (Some(COORDINATOR_VOTE), Decision::Commit)] {
        let mut harness = prepared_harness();
        harness.disconnect(2);
        harness.advance_ms(1);
        harness.decide_with_node_3(earlier_vote, decision);
        assert_eq!(harness.has_applied_transaction(), decision == Decision::Commit);
        assert!(harness.shell.locks.is_empty());
        // A node that commits a transaction during a recovery stores a hint for each of the two other
        // replicas.
        assert_eq!(harness.shell.hints.len(), if harness.has_applied_transaction() { 2 } else { 0 });

        harness.advance_ms(10_000);
        assert!(
            harness.pending_requests(3).is_empty() && !harness.shell.log.is_empty(),
            "the decision must stay in the log, because node 2 has not learned it yet"
        );
        harness.core.peer_up(&mut harness.shell, NodeId(2));
        harness.advance_ms(20);
        for node in [2, 3] {
            harness.reply_to_paxos(node, PaxosRequest::Decide(decision), PaxosReply::Decided(decision));
        }
        harness.assert_no_transaction_state();
    }
}

/// A new node serves clients before it joins the ring, so a coordinator may be outside the ring. While such a
/// coordinator is unreachable, the other nodes cannot tell whether it is still running or has left the
/// cluster.
#[test]
fn a_decision_to_abort_is_kept_while_a_coordinator_outside_the_ring_may_still_propose_to_commit() {
    assert_abort_is_kept(members(), 10_000);
}

#[test]
fn a_decision_to_abort_is_kept_longer_if_the_transaction_has_extended_timeouts() {
    assert_abort_is_kept(large_members(), 70_000);
}

/// The members of a transaction that writes 100 MB.
fn large_members() -> TransactionMembers {
    TransactionMembers { timeout_extension_ms: 20_000, ..members() }
}

/// Asserts that the abort of a transaction of the unreachable node 9 is still known after `kept_ms`, but not 30 s later.
fn assert_abort_is_kept(mut members: TransactionMembers, kept_ms: u64) {
    let mut harness = Harness::new();
    members.nodes.push(NodeId(9));
    let (id, started_at) = (TransactionId(Version { hlc: Hlc(5), node: 9 }), Hlc(5));
    let (members, parts) = (Some(members), vec![part(&harness.key, &Record::ABSENT, true)]);
    let bytes = Intent { id, started_at, quorum_mode: QuorumMode::Strict, members, parts }.encode();
    harness.receive_from(9, Message::Prepare { request: RequestId(5), bytes: &bytes });
    harness.commit_batch();
    harness.advance_ms(20);
    let (abort_request, aborted_reply) =
        (PaxosRequest::Decide(Decision::Abort), PaxosReply::Decided(Decision::Abort));
    harness.reply_to_paxos(
        2,
        PaxosRequest::RequestPromise(FIRST_BALLOT),
        PaxosReply::Promised { ballot: FIRST_BALLOT, accepted: None },
    );
    harness.commit_batch();
    harness.commit_batch();
    harness.reply_to_paxos(
        2,
        PaxosRequest::Accept(Vote { ballot: FIRST_BALLOT, decision: Decision::Abort }),
        PaxosReply::Accepted(FIRST_BALLOT),
    );
    harness.commit_batch();
    harness.reply_to_paxos(
        3,
        PaxosRequest::RequestPromise(FIRST_BALLOT),
        PaxosReply::Promised { ballot: FIRST_BALLOT, accepted: None },
    );
    [2, 3].into_iter().for_each(|node| harness.reply_to_paxos(node, abort_request, aborted_reply));
    harness.advance_ms(kept_ms);
    harness.commit_batch();
    assert!(harness.pending_requests(2).is_empty(), "no recovery may end before the coordinator times out");
    assert!(!harness.shell.log.is_empty(), "the decision must stay in the log: node 9 has not learned it");
    harness.advance_ms(30_000);
    [2, 3].into_iter().for_each(|node| harness.reply_to_paxos(node, abort_request, aborted_reply));
    harness.assert_no_transaction_state();
}

#[test]
fn a_coordinator_that_was_paused_beyond_its_timeout_does_not_propose_to_commit() {
    let mut harness = Harness::new();
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    harness.now.mono = harness.now.mono + std::time::Duration::from_secs(60);
    harness.reply_prepared(2);
    // `Aborted` guarantees that the transaction has had no effect.
    assert!(matches!(harness.outcome(tag), Outcome::Aborted { .. }));
}

#[test]
fn neither_a_restart_nor_a_timeout_removes_an_intent() {
    let mut harness = prepared_harness().restarted();
    harness.disconnect(2);
    harness.disconnect(3);
    harness.advance_ms(3_600_000);
    harness.core.peer_up(&mut harness.shell, NodeId(3));
    harness.receive_prepare(6, vec![part(&harness.key, &Record::ABSENT, true)]);
    assert_eq!(
        harness.responses(),
        [Message::Failed { request: RequestId(6), reason: Reason::BlockedByIntent }]
    );
    let levels = Levels::from((QUORUM, QUORUM));
    let tag = harness.rmw(&Rmw::Add { delta: 1 }, levels);
    assert_eq!(harness.outcome(tag), Outcome::Failed(Failure::BlockedByIntent));
    harness.advance_ms(20);
    harness.decide_with_node_3(Some(COORDINATOR_VOTE), Decision::Commit);
    assert!(harness.has_applied_transaction());
}

#[test]
fn promises_and_votes_survive_a_restart() {
    let mut harness = prepared_harness();
    let ballot = Ballot { round: 4, node: 3 };
    harness.receive_paxos(2, 5, PaxosRequest::AcceptCommit { is_decisive: false });
    harness.commit_batch();
    harness.receive_paxos(3, 5, PaxosRequest::RequestPromise(ballot));
    harness.commit_batch();
    let mut harness = harness.restarted();
    harness.receive_paxos(2, 5, PaxosRequest::RequestPromise(Ballot { round: 3, node: 2 }));
    assert_eq!(harness.last_paxos_reply(), PaxosReply::Rejected(ballot));
    let ballot = ballot.next(2);
    harness.receive_paxos(2, 5, PaxosRequest::RequestPromise(ballot));
    harness.commit_batch();
    assert_eq!(harness.last_paxos_reply(), PaxosReply::Promised { ballot, accepted: Some(COORDINATOR_VOTE) });
}

#[test]
fn a_partially_written_intent_is_deleted_after_a_restart() {
    let mut harness = Harness::new();
    let mut parts = harness.two_writes(&Record::ABSENT);
    parts[0].rows = super::value(super::REQUESTED_AT.0, &vec![7; 3 << 20]);
    harness.receive_prepare(5, parts);
    // A large intent is written in several chunks. The last chunk never reaches the disk.
    harness.shell.log_batch.pop();
    harness.commit_batch();
    let mut harness = harness.restarted();
    assert_eq!(harness.receive_peer_read(QUORUM).len(), 1);
    harness.assert_no_transaction_state();
}

#[test]
fn an_acceptor_that_may_have_lost_its_votes_abstains() {
    let mut harness = Harness::new();
    harness.shell.has_lost_rows = true;
    harness.receive_paxos(3, 5, PaxosRequest::RequestPromise(Ballot { round: 1, node: 3 }));
    assert_eq!(harness.last_paxos_reply(), PaxosReply::Abstained);
}

#[test]
fn a_prepare_request_is_rejected_if_the_transaction_has_already_been_aborted() {
    let mut harness = Harness::new();
    harness.receive_paxos(3, 5, PaxosRequest::Decide(Decision::Abort));
    harness.commit_batch();
    harness.prepare_keys(5, &["a"]);
    assert_eq!(harness.responses()[1..], [Message::Failed { request: RequestId(5), reason: Reason::Busy }]);
    assert!(harness.shell.locks.is_empty());
}

#[test]
fn if_an_acceptor_dies_the_coordinator_commits_with_the_third_replica() {
    let mut harness = Harness::new();
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    harness.reply_prepared(2);
    harness.commit_batch();
    harness.reply_prepared(3);
    harness.disconnect(2);
    harness.advance_ms(1);
    harness.decide_with_node_3(None, Decision::Commit);
    harness.advance_ms(10);
    harness.reply_to_paxos(3, PaxosRequest::Decide(Decision::Commit), COMMITTED);
    assert_eq!(harness.outcome(tag), Outcome::Committed);
}

#[test]
fn the_decision_is_kept_for_a_participant_that_disconnects_after_it_has_prepared() {
    let mut harness = Harness::new();
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    harness.reply_prepared(3);
    harness.disconnect(3);
    harness.reply_prepared(2);
    harness.commit_batch();
    harness.reply_to_paxos(2, PaxosRequest::AcceptCommit { is_decisive: true }, COMMITTED);
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), Outcome::Committed);
    assert!(harness.pending_requests(2).is_empty() && !harness.core.env.config.transactions.is_empty());
}

#[test]
fn a_coordinator_that_loses_its_peers_after_it_has_voted_keeps_the_intent() {
    let mut harness = Harness::new();
    harness.disconnect(3);
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    harness.reply_prepared(2);
    harness.commit_batch();
    harness.disconnect(2);
    harness.advance_ms(2_000);
    assert_eq!(harness.outcome(tag), timeout(2, 0));
    assert!(!harness.has_applied_transaction() && harness.shell.log.len() == 2);
}

#[test]
fn a_coordinator_does_not_vote_after_its_node_has_acknowledged_an_abort() {
    let mut harness = Harness::new();
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    let Message::Prepare { bytes, .. } = harness.pending_requests(2)[0].1 else { panic!("not a `Prepare`") };
    let transaction = crate::transaction::Intent::decode(bytes).unwrap().id;
    let abort_request = PaxosRequest::Decide(Decision::Abort);
    harness.receive_from(
        2,
        Message::Paxos { request: RequestId(9), transaction, step: abort_request, members: None },
    );
    harness.commit_batch();
    harness.receive_from(2, Message::Forget { transaction });
    harness.reply_prepared(2);
    harness.commit_transaction(vec![], Some(harness.expect_aborted(tag)));
    assert!(!harness.has_applied_transaction());
    harness.assert_no_transaction_state();
}

#[test]
fn a_quorum_read_waits_for_a_prepared_transaction_but_a_read_at_level_one_does_not() {
    let mut harness = prepared_harness();
    assert_eq!(harness.receive_peer_read(ONE).len(), 1);
    assert!(harness.receive_peer_read(QUORUM).is_empty());
    harness.receive_paxos(2, 5, PaxosRequest::Decide(Decision::Commit));
    harness.commit_batch();
    assert!(matches!(&harness.responses()[1], Message::Found { record, .. } if !record.is_absent()));
}

#[test]
fn without_fallbacks_both_strict_and_sloppy_reads_fail_if_a_transaction_on_the_key_is_in_doubt() {
    for level in [Level::strict(QUORUM), QUORUM.into()] {
        let mut harness = prepared_harness();
        harness.receive_peer_read(level);
        harness.advance_ms(1_250);
        assert_eq!(
            harness.responses(),
            [Message::Failed { request: RequestId(8), reason: Reason::BlockedByIntent }]
        );
    }
}

#[test]
fn a_participant_postpones_the_recovery_of_a_large_transaction_even_if_its_own_intent_is_small() {
    let mut harness = Harness::new();
    let (parts, quorum_mode, members) =
        (vec![part("small", &Record::ABSENT, true)], QuorumMode::Strict, Some(large_members()));
    let intent = Intent { id: id(5), started_at: Hlc(5), quorum_mode, members, parts };
    harness.receive_from(2, Message::Prepare { request: RequestId(5), bytes: &intent.encode() });
    harness.commit_batch();
    harness.advance_ms(5_000);
    assert!(
        harness.pending_requests(3).is_empty() && harness.shell.log_batch.is_empty(),
        "no recovery has begun"
    );
}

#[test]
fn the_deletion_of_a_log_entry_is_retried_if_it_fails_because_the_disk_is_full() {
    let mut harness = prepared_harness();
    harness.receive_from(2, Message::Cancel { request: RequestId(5), transaction: id(5) });
    harness.advance_ms(50);
    let (completion, ..) = harness.shell.log_batch.pop().unwrap();
    harness.core.on_applied(&mut harness.shell, harness.now, completion, Err(Reason::LOCAL_DISK_FULL));
    harness.advance_ms(50);
    harness.commit_batch();
    assert!(harness.shell.log.is_empty());
}

#[test]
fn no_vote_is_persisted_for_a_partially_written_intent() {
    let mut harness = prepared_harness();
    // An intent is logged in numbered chunks. Renumber the only chunk from 1 to 2, so that the first chunk
    // appears to be missing.
    let (mut key, chunk) = harness.shell.log.pop_first().unwrap();
    *key.last_mut().unwrap() = 2;
    harness.shell.log.insert(key, chunk);
    let mut harness = harness.restarted();
    harness.receive_paxos(3, 5, PaxosRequest::RequestPromise(Ballot { round: 1, node: 3 }));
    assert!(harness.shell.log_batch.is_empty());
    assert!(matches!(harness.responses()[..], [Message::Failed { reason: Reason::Busy, .. }]));
}

#[test]
fn a_node_that_leaves_its_cluster_applies_committed_intents_and_discards_undecided_intents() {
    for is_committed in [true, false] {
        let (mut harness, store) = (prepared_harness(), Store::in_memory());
        if is_committed {
            harness.receive_paxos(2, 5, PaxosRequest::Decide(Decision::Commit));
            harness.commit_batch();
        }
        let mut batch = store.batch();
        harness.shell.log.iter().for_each(|(key, value)| batch.put_transaction_entry(key, Some(value)));
        store.commit(&mut batch).unwrap();
        TransactionTable::clear_log(&store).unwrap();
        assert!(store.transaction_log().unwrap().is_empty());
        assert_eq!(store.read(KeyRef::new(0, harness.key.as_bytes())).unwrap().is_absent(), !is_committed);
    }
}

#[test]
fn tombstone_gc_keeps_tombstones_that_are_newer_than_the_rows_of_an_intent() {
    let (harness, store) = (prepared_harness(), Store::in_memory());
    let local_node = NodeAndActor { node: NodeId(1), actor: Actor::new(11) };
    let retention_floor = || {
        let (ring, hlc) = (harness.core.env.ring.clone(), Hlc(u64::MAX));
        match (StorageJob::ComputeRetentionFloor {
            ring,
            holder: local_node.clone(),
            hlc,
            delete_before: Hlc::ZERO,
            is_canceled: Default::default(),
        })
        .run(&store)
        {
            JobResult::RetentionFloor(retention_floor) => retention_floor.unwrap(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(retention_floor(), Hlc(u64::MAX));
    let mut batch = store.batch();
    harness.shell.log.iter().for_each(|(key, value)| batch.put_transaction_entry(key, Some(value)));
    store.commit(&mut batch).unwrap();
    assert_eq!(retention_floor(), super::REQUESTED_AT);
}

#[test]
fn a_ring_transition_waits_for_an_intent_that_was_prepared_under_an_earlier_ring() {
    let mut harness = prepared_harness();
    harness.core.set_ring(Arc::clone(&harness.core.env.ring), 2);
    harness.advance_ms(1);
    // `fence` makes this node reject requests that were routed according to a ring from before epoch 2. It
    // returns whether the ring transition may proceed.
    assert!(!harness.core.fence(2, true));
    harness.receive_from(2, Message::Cancel { request: RequestId(5), transaction: id(5) });
    assert!(harness.core.fence(2, true));
}

#[test]
fn a_read_keeps_waiting_while_a_slow_transaction_is_decided_or_applied() {
    for request in [PaxosRequest::AcceptCommit { is_decisive: true }, PaxosRequest::Decide(Decision::Commit)]
    {
        let mut harness = prepared_harness();
        harness.receive_peer_read(Level::strict(QUORUM));
        harness.advance_ms(900);
        harness.receive_paxos(2, 5, request);
        harness.advance_ms(900);
        assert_eq!(harness.responses(), []);
        harness.commit_batch();
        assert!(matches!(
            harness.responses()[..],
            [Message::Voted { .. }, Message::Found { .. } | Message::DigestReply { .. }]
        ));
    }
}

#[test]
fn a_participant_soon_recovers_a_transaction_whose_recovery_by_another_node_does_not_finish() {
    let mut harness = prepared_harness();
    harness.receive_paxos(3, 5, PaxosRequest::RequestPromise(Ballot::ZERO.next(3)));
    harness.commit_batch();
    harness.disconnect(2);
    harness.run_for(std::time::Duration::from_millis(300));
    assert!(matches!(harness.pending_requests(3)[..], [(_, Message::Paxos { .. })]));
}

#[test]
fn a_participant_that_was_too_busy_to_store_the_decision_soon_recovers_the_transaction() {
    let mut harness = prepared_harness();
    harness.receive_paxos(2, 5, PaxosRequest::AcceptCommit { is_decisive: false });
    harness.receive_paxos(2, 5, PaxosRequest::Decide(Decision::Commit));
    harness.commit_batch();
    harness.run_for(std::time::Duration::from_millis(300));
    assert!(matches!(harness.pending_requests(3)[..], [(_, Message::Paxos { .. })]));
}

#[test]
fn a_prepare_request_to_an_unresponsive_node_is_canceled_after_the_commit() {
    let mut harness = Harness::new();
    harness.stall_links([3]);
    harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    harness.run_for(std::time::Duration::from_millis(900));
    harness.reply_prepared(2);
    harness.commit_batch();
    harness.reply_to_paxos(
        2,
        PaxosRequest::AcceptCommit { is_decisive: true },
        PaxosReply::Decided(Decision::Commit),
    );
    harness.commit_batch();
    assert!(matches!(harness.pending_requests(3)[..], [_, (_, Message::Cancel { .. })]));
}

#[test]
fn recovery_waits_for_a_busy_member_unless_the_coordinator_has_failed() {
    for (busy_node, has_coordinator_failed, expects_recovery) in
        [(3, false, false), (9, false, true), (3, true, true)]
    {
        let mut harness = Harness::new();
        harness.prepare_keys(Hlc::from_millis(harness.now.wall.0).0, &[&harness.key.clone()]);
        if has_coordinator_failed {
            harness.disconnect(2);
        }
        harness.run_while_busy(busy_node, Duration::from_secs(10));
        assert_eq!(!harness.pending_requests(3).is_empty(), expects_recovery);
    }
}

/// The server writes a large chunk in the background, so a deletion in a later batch could be stored first.
#[test]
fn a_staged_chunk_is_deleted_only_after_its_write_has_finished() {
    let (mut harness, mut patch) = (Harness::new(), Patch::default());
    patch.put(ElementId::from_name(ElementKind::Set, b"member"), b"member", b"");
    // A chunk consists of a flag, a version and a patch.
    let bytes = &[&[1; 17][..], &patch.into_bytes()].concat();
    let message = Message::Stage { request: RequestId(1), transaction: id(5), index: 0, bytes };
    harness.receive_from(2, message);
    let slow_writes = std::mem::take(&mut harness.shell.log_batch);
    assert!(!slow_writes.is_empty());
    harness.advance_ms(60_000);
    harness.commit_batch();

    harness.shell.log_batch = slow_writes;
    harness.commit_batch();
    harness.advance_ms(1_000);
    harness.commit_batch();
    assert!(harness.shell.log.is_empty(), "{:?}", harness.shell.log);
}
