//! Tests of how transactions are prepared, decided and applied, and of when they must be retried. The tests
//! in which a node fails during the commit are in `recovery.rs`.

use std::time::Duration;

use gyre_storage::{Hlc, KeyRef, Record, Version};

use super::{Harness, LINK, ONE, QUORUM, REQUESTED_AT, unavailable, value, version};
use crate::coordinator::locks::{LockRequest, WaitPolicy};
use crate::coordinator::{CommitRequest, OpId, Shell, Tag};
use crate::gossip::StoreHealth;
use crate::key::KeyBuf;
use crate::level::QuorumMode;
use crate::message::{Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::{AbortCause, Failure, Outcome};
use crate::transaction::paxos::{Ballot, Decision, PaxosReply, PaxosRequest};
use crate::transaction::{Intent, TransactionId, TransactionMembers, TransactionPart};

/// The reply of a node that knows that the transaction has committed.
pub(super) const COMMITTED: PaxosReply = PaxosReply::Decided(Decision::Commit);

/// The part of a transaction that concerns `key`. The transaction has read `record` from that key, and writes
/// a new value to it if `is_written` is set.
pub(super) fn part(key: &str, record: &Record, is_written: bool) -> TransactionPart {
    let rows = if is_written {
        Record::from_register(version(REQUESTED_AT.0), None, Some(b"new"))
    } else {
        Record::ABSENT
    };
    TransactionPart::new(KeyBuf::of(KeyRef::new(0, key.as_bytes())), record.digest(), rows)
}

/// The ID of the transaction that node 2 started at `started_at`.
pub(super) fn id(started_at: u64) -> TransactionId {
    TransactionId(Version { hlc: Hlc(started_at), node: 2 })
}

/// The members of a transaction in which nodes 1, 2 and 3 all take part and vote on the outcome.
pub(super) fn members() -> TransactionMembers {
    let nodes: Vec<NodeId> = (1..=3).map(NodeId).collect();
    TransactionMembers { acceptors: nodes.clone(), nodes, slot: 0, epoch: 0, timeout_extension_ms: 0 }
}

impl Harness {
    pub(super) fn commit_transaction(
        &mut self,
        parts: Vec<TransactionPart>,
        retry_id: Option<RequestId>,
    ) -> Tag {
        let tag = self.tag();
        let request = CommitRequest { retry_id, ..CommitRequest::new(parts, (QUORUM, QUORUM)) };
        self.core.commit(&mut self.shell, self.now, tag, request);
        tag
    }

    /// The parts of a transaction that writes the harness's key and one other key, and has read `record` from
    /// both.
    pub(super) fn two_writes(&self, record: &Record) -> Vec<TransactionPart> {
        vec![part(&self.key, record, true), part("other", record, true)]
    }

    pub(super) fn reply_prepared(&mut self, node: u64) {
        self.reply(node, |message, request| {
            assert!(matches!(message, Message::Prepare { .. }), "{message:?}");
            Message::Prepared { request }
        });
    }

    /// Asserts that the oldest unanswered request to `node` is `expected`, and lets `node` answer with
    /// `reply`.
    #[track_caller]
    pub(super) fn reply_to_paxos(&mut self, node: u64, expected: PaxosRequest, reply: PaxosReply) {
        let requests = self.pending_requests(node);
        assert!(
            matches!(requests.first(), Some((_, Message::Paxos { step, .. })) if *step == expected),
            "{requests:?}"
        );
        self.reply(node, |_, request| Message::Voted { request, reply });
    }

    pub(super) fn receive_from(&mut self, node: u64, message: Message<'_>) {
        self.core.receive(&mut self.shell, self.now, NodeId(node), LINK, message);
    }

    /// Delivers node 2's request to prepare `parts` of the transaction with the ID `id(started_at)`.
    /// `started_at` also serves as the request ID.
    pub(super) fn receive_prepare(&mut self, started_at: u64, parts: Vec<TransactionPart>) {
        let (id, quorum_mode, members) = (id(started_at), QuorumMode::Strict, Some(members()));
        let bytes = Intent { id, started_at: Hlc(started_at), quorum_mode, members, parts }.encode();
        self.receive_from(2, Message::Prepare { request: RequestId(started_at), bytes: &bytes });
    }

    /// Like `receive_prepare`, for a transaction that writes `keys`. Also commits this node's batch, so that
    /// the intent is on disk.
    pub(super) fn prepare_keys(&mut self, started_at: u64, keys: &[&str]) {
        self.receive_prepare(started_at, keys.iter().map(|key| part(key, &Record::ABSENT, true)).collect());
        self.commit_batch();
    }

    /// Delivers `node`'s Paxos request `step` for the transaction with the ID `id(started_at)`.
    pub(super) fn receive_paxos(&mut self, node: u64, started_at: u64, step: PaxosRequest) {
        let members = step.creates_record().then(members);
        self.receive_from(
            node,
            Message::Paxos { request: RequestId(99), transaction: id(started_at), step, members },
        );
    }

    #[track_caller]
    pub(super) fn last_paxos_reply(&self) -> PaxosReply {
        match self.responses().pop() {
            Some(Message::Voted { reply, .. }) => reply,
            other => panic!("{other:?}"),
        }
    }

    /// Notifies the waiting operations of the locks that they have been granted.
    pub(super) fn deliver_granted_locks(&mut self) {
        while let Some((op, hash)) = self.shell.granted_locks.pop() {
            self.core.on_locked(&mut self.shell, self.now, op, hash);
            self.commit_votes();
        }
    }

    /// Asserts that the commit `tag` has ended with `Outcome::Aborted`, which means that the transaction must
    /// run again. Returns the ID to pass to that retry.
    #[track_caller]
    pub(super) fn expect_aborted(&self, tag: Tag) -> RequestId {
        match self.outcome(tag) {
            Outcome::Aborted { retry_id, .. } => retry_id,
            other => panic!("{other:?}"),
        }
    }

    /// Asserts that no transaction state remains, in memory or on disk.
    #[track_caller]
    pub(super) fn assert_no_transaction_state(&mut self) {
        self.advance_ms(20);
        self.commit_batch();
        assert!(self.core.env.config.transactions.is_empty() && self.shell.locks.is_empty());
        assert_eq!((self.shell.log.len(), self.core.unfinished_operations()), (0, 0));
    }
}

#[test]
fn with_three_replicas_a_transaction_commits_in_two_round_trips() {
    let mut harness = Harness::new();
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    harness.reply_prepared(2);
    assert!(
        harness.pending_requests(2).is_empty(),
        "no vote is requested before this node's vote is on disk"
    );
    harness.commit_batch();
    assert!(harness.shell.log.len() == 2 && harness.shell.row_batch.is_empty());
    // The vote of node 2 is *decisive*: together with this node's vote, it forms a majority.
    harness.reply_to_paxos(2, PaxosRequest::AcceptCommit { is_decisive: true }, COMMITTED);
    assert!(harness.shell.row_batch.len() == 2 && harness.is_pending(tag));
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), Outcome::Committed);
    assert!(harness.shell.locks.is_empty());
    harness.reply_prepared(3);
    harness.reply_to_paxos(3, PaxosRequest::Decide(Decision::Commit), COMMITTED);
    assert!(
        [2, 3]
            .iter()
            .all(|node| matches!(harness.pending_requests(*node)[..], [(_, Message::Forget { .. })]))
    );
    harness.assert_no_transaction_state();
}

#[test]
fn on_a_single_node_a_transaction_commits_in_one_batch_without_writing_to_the_transaction_log() {
    let mut harness = Harness::with_nodes(1, |_| true);
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    assert!(harness.shell.row_batch.len() == 2 && harness.shell.log_batch.is_empty());
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), Outcome::Committed);
    harness.assert_no_transaction_state();
}

#[test]
fn large_values_are_applied_only_after_the_intent_and_the_decision_are_on_disk() {
    let mut harness = Harness::with_nodes(1, |_| true);
    let mut parts = harness.two_writes(&Record::ABSENT);
    parts[0].rows = value(REQUESTED_AT.0, &vec![7; 3 << 20]);
    let tag = harness.commit_transaction(parts, None);
    // The first batch logs the intent in four chunks, and the second batch logs the decision.
    for log_entry_count in [4, 1] {
        assert_eq!((harness.shell.log_batch.len(), harness.shell.row_batch.len()), (log_entry_count, 0));
        harness.commit_batch();
    }
    assert!(harness.shell.row_batch.len() == 2 && harness.is_pending(tag));
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), Outcome::Committed);
    harness.assert_no_transaction_state();
}

#[test]
fn if_a_key_has_changed_locally_the_attempt_is_aborted_and_its_locks_are_kept_for_the_retry() {
    let mut harness = Harness::new();
    let tag = harness.commit_transaction(harness.two_writes(&value(1, b"old")), None);
    assert!(harness.shell.sent.is_empty() && harness.shell.locks.len() == 2);
    let tag =
        harness.commit_transaction(harness.two_writes(&Record::ABSENT), Some(harness.expect_aborted(tag)));
    for node in [2, 3] {
        harness.reply(node, |_, request| Message::Conflict { request });
    }
    assert!(harness.shell.row_batch.is_empty() && harness.shell.locks.is_empty());
    harness.commit_transaction(vec![], Some(harness.expect_aborted(tag)));
    harness.assert_no_transaction_state();
}

/// Found by the simulation (`--transactions`, seed 9440), in which a replica was waiting for hinted handoff
/// to deliver the writes that it had missed. On such a replica, the retry must read from the replicas instead
/// of the local store. This test uses the read level ALL, which has the same effect.
#[test]
fn locks_are_not_kept_for_a_retry_that_needs_fresh_reads() {
    let mut harness = Harness::new();
    let (tag, parts) = (harness.tag(), harness.two_writes(&value(1, b"old")));
    let request = CommitRequest { has_fresh_reads: true, ..CommitRequest::new(parts, (super::ALL, QUORUM)) };
    harness.core.commit(&mut harness.shell, harness.now, tag, request);
    assert!(matches!(harness.outcome(tag), Outcome::Aborted { needs_fresh_reads: true, .. }));
    assert!(harness.shell.locks.is_empty());
}

#[test]
fn locks_that_are_kept_for_a_retry_are_released_if_no_retry_follows() {
    let mut harness = Harness::new();
    harness.commit_transaction(harness.two_writes(&value(1, b"old")), None);
    harness.advance_ms(2_000);
    harness.assert_no_transaction_state();
}

#[test]
fn with_one_replica_down_a_rejected_prepare_request_ends_the_attempt_immediately() {
    let mut harness = Harness::new();
    harness.disconnect(3);
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    harness.reply(2, |_, request| Message::Failed { request, reason: Reason::Busy });
    harness.expect_aborted(tag);
    assert!(harness.shell.locks.is_empty());
    harness.disconnect(2);
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    assert_eq!(harness.outcome(tag), unavailable(2, 1));
}

#[test]
fn a_transaction_that_only_reads_is_validated_by_a_majority_and_persists_nothing() {
    let mut harness = Harness::new();
    let parts = vec![part(&harness.key, &Record::ABSENT, false), part("other", &Record::ABSENT, false)];
    let tag = harness.commit_transaction(parts, None);
    assert!(harness.is_pending(tag));
    harness.reply_prepared(3);
    assert_eq!(harness.outcome(tag), Outcome::Committed);
    assert!(harness.shell.row_batch.is_empty() && harness.shell.log_batch.is_empty());
    harness.assert_no_transaction_state();
}

#[test]
fn at_level_one_the_rows_are_written_without_a_prepare_phase() {
    let mut harness = Harness::new();
    let (tag, parts) = (harness.tag(), harness.two_writes(&Record::ABSENT));
    harness.core.commit(&mut harness.shell, harness.now, tag, CommitRequest::new(parts, (ONE, ONE)));
    assert!(matches!(
        harness.pending_requests(2)[..],
        [(_, Message::MergeRows { .. }), (_, Message::MergeRows { .. })]
    ));
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), Outcome::Committed);
    assert!(harness.shell.locks.is_empty() && harness.shell.log.is_empty());
}

#[test]
fn a_coordinator_with_a_full_disk_commits_with_the_votes_of_the_other_replicas() {
    let mut harness = Harness::new();
    harness.core.set_store_health(StoreHealth::Full);
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    [2, 3].into_iter().for_each(|node| harness.reply_prepared(node));
    assert!(harness.shell.log_batch.is_empty(), "the coordinator does not vote");
    for node in [2, 3] {
        harness.reply_to_paxos(
            node,
            PaxosRequest::AcceptCommit { is_decisive: false },
            PaxosReply::Accepted(Ballot::ZERO),
        );
    }
    for node in [2, 3] {
        harness.reply_to_paxos(node, PaxosRequest::Decide(Decision::Commit), COMMITTED);
    }
    assert_eq!(harness.outcome(tag), Outcome::Committed);
}

#[test]
fn a_replica_counts_toward_the_write_quorum_only_after_it_has_acknowledged_every_key() {
    let mut harness = Harness::new();
    let (tag, parts) = (harness.tag(), harness.two_writes(&Record::ABSENT));
    harness.core.commit(&mut harness.shell, harness.now, tag, CommitRequest::new(parts, (ONE, ONE)));
    harness.fail_batch();
    let request = harness.pending_requests(2)[0].1.request_id().unwrap();
    harness.reply(2, |_, request| Message::Applied { request });
    harness.receive_from(2, Message::Applied { request });
    assert!(harness.is_pending(tag), "a duplicate acknowledgment does not count for the second key");
    harness.reply(2, |_, request| Message::Applied { request });
    assert_eq!(harness.outcome(tag), Outcome::Committed);
}

#[test]
fn after_the_commit_the_rows_are_sent_to_a_replica_that_was_slow_or_refused_to_prepare() {
    for is_rejecting in [true, false] {
        let mut harness = Harness::new();
        harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
        if is_rejecting {
            harness.reply(3, |_, request| Message::Conflict { request });
        }
        harness.reply_prepared(2);
        harness.commit_batch();
        harness.reply_to_paxos(2, PaxosRequest::AcceptCommit { is_decisive: true }, COMMITTED);
        harness.commit_batch();
        harness.advance_ms(60);
        let count_requests = |is_match: fn(&Message<'_>) -> bool| {
            harness.pending_requests(3).iter().filter(|(_, sent)| is_match(sent)).count()
        };
        assert_eq!(count_requests(|sent| matches!(sent, Message::MergeRows { .. })), 2);
        assert_eq!(count_requests(|sent| matches!(sent, Message::Cancel { .. })), usize::from(!is_rejecting));
    }
}

#[test]
fn keys_on_different_nodes_each_need_a_majority_of_their_own_replicas() {
    let mut harness = Harness::with_nodes(6, |replicas| replicas.contains(&NodeId(1)));
    let ring = harness.core.env.ring.clone();
    let replicas = |key: &str| ring.replicas(KeyRef::new(0, key.as_bytes()).slot()).to_vec();
    let is_disjoint = |key: &String| replicas(key).iter().all(|node| !harness.replicas.contains(node));
    let remote_key = (0..10_000).map(|n| format!("other-{n}")).find(is_disjoint).unwrap();
    let parts = vec![part(&remote_key, &Record::ABSENT, true), part(&harness.key, &Record::ABSENT, true)];
    let tag = harness.commit_transaction(parts, None);
    let local_key_replica = harness.replicas.iter().map(|node| node.0).find(|node| *node != 1).unwrap();
    let remote_key_replicas: Vec<u64> = replicas(&remote_key).iter().map(|node| node.0).take(2).collect();
    let Message::Prepare { bytes, .. } = harness.pending_requests(local_key_replica)[0].1 else {
        panic!("no prepare")
    };
    assert_eq!(Intent::decode(bytes).unwrap().parts.len(), 1, "a participant receives only its own keys");
    harness.reply_prepared(local_key_replica);
    harness.reply_prepared(remote_key_replicas[0]);
    assert!(harness.shell.log_batch.is_empty(), "only one replica of the remote key has prepared");
    harness.reply_prepared(remote_key_replicas[1]);
    harness.commit_batch();
    assert!(harness.pending_requests(remote_key_replicas[0]).is_empty(), "the outcome is not decided yet");
    harness.reply_to_paxos(local_key_replica, PaxosRequest::AcceptCommit { is_decisive: true }, COMMITTED);
    harness.commit_batch();
    for node in remote_key_replicas {
        assert!(harness.is_pending(tag));
        harness.reply_to_paxos(node, PaxosRequest::Decide(Decision::Commit), COMMITTED);
    }
    assert_eq!(harness.outcome(tag), Outcome::Committed);
}

#[test]
fn a_participant_replies_only_once_its_state_is_on_disk_and_applies_all_rows_or_none() {
    let mut harness = Harness::new();
    let mut parts = harness.two_writes(&Record::ABSENT);
    parts[1].read_digest += 1;
    harness.receive_prepare(4, parts);
    assert_eq!(harness.responses(), [Message::Conflict { request: RequestId(4) }]);
    assert!(harness.shell.locks.is_empty());
    harness.receive_prepare(5, harness.two_writes(&Record::ABSENT));
    assert_eq!(harness.responses().len(), 1);
    harness.commit_batch();
    assert_eq!(harness.responses()[1..], [Message::Prepared { request: RequestId(5) }]);
    harness.receive_paxos(2, 5, PaxosRequest::AcceptCommit { is_decisive: true });
    assert_eq!(
        (harness.shell.row_batch.len(), harness.shell.locks.len(), harness.responses().len()),
        (2, 2, 2)
    );
    harness.commit_batch();
    assert!(harness.last_paxos_reply() == COMMITTED && harness.shell.locks.is_empty());
    harness.receive_from(2, Message::Forget { transaction: id(5) });
    harness.assert_no_transaction_state();
}

#[test]
fn an_intent_that_cannot_be_persisted_is_rejected() {
    let mut harness = Harness::new();
    harness.receive_prepare(5, harness.two_writes(&Record::ABSENT));
    harness.fail_batch();
    assert_eq!(harness.responses(), [Message::Failed { request: RequestId(5), reason: Reason::Storage }]);
    harness.receive_paxos(2, 5, PaxosRequest::AcceptCommit { is_decisive: true });
    assert_eq!(harness.last_paxos_reply(), PaxosReply::Rejected(Ballot::ZERO));
    harness.assert_no_transaction_state();
}

#[test]
fn a_transaction_older_than_the_lock_holder_waits_and_a_younger_one_is_rejected() {
    let mut harness = Harness::new();
    harness.prepare_keys(5, &["a", "b"]);
    let (id, quorum_mode, members) =
        (TransactionId(Version { hlc: Hlc(6), node: 3 }), QuorumMode::Strict, Some(members()));
    let parts = vec![part("b", &Record::ABSENT, true)];
    let bytes = Intent { id, started_at: Hlc(6), quorum_mode, members, parts }.encode();
    harness.receive_from(3, Message::Prepare { request: RequestId(6), bytes: &bytes });
    assert_eq!(harness.responses()[1..], [Message::Failed { request: RequestId(6), reason: Reason::Busy }]);
    harness.prepare_keys(3, &["a", "c"]);
    assert_eq!(harness.responses().len(), 2);
    harness.receive_from(2, Message::Cancel { request: RequestId(5), transaction: self::id(5) });
    harness.deliver_granted_locks();
    harness.commit_batch();
    assert_eq!(harness.responses()[2..], [Message::Prepared { request: RequestId(3) }]);
}

#[test]
fn a_prepare_request_can_be_canceled_while_it_waits_for_a_lock_or_for_the_disk() {
    let mut harness = Harness::new();
    harness.receive_prepare(5, vec![part("a", &Record::ABSENT, true)]);
    harness.receive_prepare(4, vec![part("a", &Record::ABSENT, true), part("b", &Record::ABSENT, true)]);
    for started_at in [4, 5] {
        harness
            .receive_from(2, Message::Cancel { request: RequestId(started_at), transaction: id(started_at) });
    }
    harness.commit_batch();
    harness.deliver_granted_locks();
    assert!(!harness.responses().iter().any(|reply| matches!(reply, Message::Prepared { .. })));
    harness.assert_no_transaction_state();
}

#[test]
fn a_transaction_gets_one_deadline_extension_if_it_is_granted_a_lock_after_waiting() {
    let mut harness = Harness::new();
    let timeout_ms = u64::try_from(harness.core.env.config.request_timeout.as_millis()).unwrap();
    let parts = harness.two_writes(&Record::ABSENT);
    let mut hashes: Vec<u64> = parts.iter().map(|part| part.key().hash64()).collect();
    hashes.sort_unstable();
    for &hash in &hashes {
        harness.shell.lock(hash, OpId::default(), LockRequest::for_rmw(NodeId(1), 0, WaitPolicy::BehindAny));
    }
    let tag = harness.commit_transaction(parts, None);
    harness.shell.unlock(hashes[0]);
    harness.deliver_granted_locks();
    harness.advance_ms(timeout_ms);
    assert!(harness.is_pending(tag));
    harness.advance_ms(timeout_ms);
    // A transaction that times out before any node has voted has had no effect.
    assert_eq!(harness.outcome(tag), Outcome::Failed(Failure::TransactionAborted));
}

#[test]
fn a_commit_aborts_at_its_lock_timeout_and_releases_a_lock_that_is_granted_later() {
    let mut harness = Harness::new();
    harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    let (tag, parts) = (harness.tag(), harness.two_writes(&Record::ABSENT));
    let lock_timeout = Some(Duration::from_millis(50));
    let request = CommitRequest { lock_timeout, ..CommitRequest::new(parts, (QUORUM, QUORUM)) };
    harness.core.commit(&mut harness.shell, harness.now, tag, request);
    harness.advance_ms(40);
    assert!(harness.is_pending(tag));
    harness.advance_ms(10);
    assert!(matches!(harness.outcome(tag), Outcome::Aborted { cause: AbortCause::Conflict, .. }));
    harness.reply_prepared(2);
    harness.commit_batch();
    harness.reply_to_paxos(2, PaxosRequest::AcceptCommit { is_decisive: true }, COMMITTED);
    harness.commit_batch();
    let (op, key_hash) = harness.shell.granted_locks.pop().unwrap();
    harness.core.on_locked(&mut harness.shell, harness.now, op, key_hash);
    assert!(harness.shell.locks.is_empty());
}

#[test]
fn a_transaction_whose_reads_were_not_cached_gets_more_time_to_validate_them() {
    for is_written in [false, true] {
        let mut harness = Harness::new();
        let (tag, parts) = (harness.tag(), vec![part(&harness.key, &Record::ABSENT, is_written)]);
        let request =
            CommitRequest { uncached_bytes: 100 << 20, ..CommitRequest::new(parts, (QUORUM, QUORUM)) };
        harness.core.commit(&mut harness.shell, harness.now, tag, request);
        (0..5).for_each(|_| harness.advance_ms(1_000));
        assert!(harness.is_pending(tag));
        (0..10).for_each(|_| harness.advance_ms(1_000));
        assert!(!harness.is_pending(tag));
    }
}
