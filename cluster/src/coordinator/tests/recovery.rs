//! Transactions whose coordinator or participants fail.

use std::sync::Arc;

use gyre_storage::{Hlc, KeyRef, Record, Store, Version};

use super::transactions::{COMMITTED, id, members, part};
use super::{Bench, ONE, QUORUM, timeout};
use crate::actor::Actor;
use crate::control::{Done, Job};
use crate::coordinator::TransactionTable;
use crate::level::{Level, Quorums};
use crate::message::{Levels, Message, Reason, RequestId};
use crate::modify::Modify;
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::purge::kept::Keeper;
use crate::transaction::paxos::{Ballot, Decision, PaxosReply, PaxosRequest, Vote};
use crate::transaction::{Intent, TransactionId};

const FIRST: Ballot = Ballot { round: 1, node: 1 };
const COORDINATORS_VOTE: Vote = Vote { ballot: Ballot::ZERO, decision: Decision::Commit };

/// This node has prepared transaction 5 of node 2, which writes the harness's key.
fn prepared() -> Bench {
    let mut bench = Bench::new();
    bench.prepare_keys(5, &[&bench.key.clone()]);
    bench
}

impl Bench {
    /// Restarts the node on the same disk.
    fn restarted(self) -> Bench {
        let mut bench = Bench::new();
        bench.core.env.config.transactions =
            Arc::new(TransactionTable::load(self.shell.log.clone()).unwrap());
        bench.shell.log = self.shell.log;
        bench.core.recover_transactions(bench.now);
        bench
    }

    /// This node and node 3, which reports the vote `accepted`, reach `decision`.
    #[track_caller]
    fn decide_with_third(&mut self, accepted: Option<Vote>, decision: Decision) {
        self.commit(true);
        self.votes(3, PaxosRequest::Promise(FIRST), PaxosReply::Promised { ballot: FIRST, accepted });
        self.commit(true);
        self.votes(3, PaxosRequest::Accept(Vote { ballot: FIRST, decision }), PaxosReply::Accepted(FIRST));
        self.commit(true);
        self.votes(3, PaxosRequest::Decide(decision), PaxosReply::Decided(decision));
    }

    fn has_applied(&self) -> bool {
        self.shell.record != Some(Record::ABSENT)
    }

    /// Node 3 reads the harness's key at `level`. Returns the replies sent so far.
    fn read_for_peer(&mut self, level: impl Into<Level>) -> Vec<Message<'_>> {
        self.shell.responses.clear();
        let name = self.key.clone();
        self.receive_from(
            3,
            Message::Read {
                request: RequestId(8),
                level: level.into(),
                key: KeyRef::new(0, name.as_bytes()),
            },
        );
        self.responses()
    }
}

#[test]
fn when_the_coordinator_dies_the_votes_of_a_majority_decide_within_a_tick() {
    for (accepted, decision) in [(None, Decision::Abort), (Some(COORDINATORS_VOTE), Decision::Commit)] {
        let mut bench = prepared();
        bench.down(2);
        bench.wait(1);
        bench.decide_with_third(accepted, decision);
        assert_eq!(bench.has_applied(), decision == Decision::Commit);
        assert!(bench.shell.locks.is_empty());
        assert_eq!(bench.shell.hints.len(), if bench.has_applied() { 2 } else { 0 });

        bench.wait(10_000);
        assert!(
            bench.requests(3).is_empty() && !bench.shell.log.is_empty(),
            "node 2 does not know the decision"
        );
        bench.core.peer_up(&mut bench.shell, NodeId(2));
        bench.wait(20);
        for node in [2, 3] {
            bench.votes(node, PaxosRequest::Decide(decision), PaxosReply::Decided(decision));
        }
        bench.assert_clean();
    }
}

/// A node serves clients before it joins the ring. Unreachable, it looks like one that has left.
#[test]
fn the_record_of_an_abort_is_kept_while_a_coordinator_outside_the_ring_may_still_propose() {
    let (mut bench, mut members) = (Bench::new(), members());
    members.nodes.push(NodeId(9));
    let (id, started_at) = (TransactionId(Version { hlc: Hlc(5), node: 9 }), Hlc(5));
    let (members, parts) = (Some(members), vec![part(&bench.key, &Record::ABSENT, true)]);
    let bytes = Intent { id, started_at, total_bytes: 0, quorums: Quorums::Strict, members, parts }.encode();
    bench.receive_from(9, Message::Prepare { request: RequestId(5), bytes: &bytes });
    bench.commit(true);
    bench.wait(20);
    let (step, aborted) = (PaxosRequest::Decide(Decision::Abort), PaxosReply::Decided(Decision::Abort));
    bench.votes(2, PaxosRequest::Promise(FIRST), PaxosReply::Promised { ballot: FIRST, accepted: None });
    bench.commit(true);
    bench.commit(true);
    bench.votes(
        2,
        PaxosRequest::Accept(Vote { ballot: FIRST, decision: Decision::Abort }),
        PaxosReply::Accepted(FIRST),
    );
    bench.commit(true);
    bench.votes(3, PaxosRequest::Promise(FIRST), PaxosReply::Promised { ballot: FIRST, accepted: None });
    [2, 3].into_iter().for_each(|node| bench.votes(node, step, aborted));
    bench.wait(10_000);
    bench.commit(true);
    assert!(!bench.shell.log.is_empty(), "node 9 does not know the decision");
    bench.wait(30_000);
    [2, 3].into_iter().for_each(|node| bench.votes(node, step, aborted));
    bench.assert_clean();
}

#[test]
fn a_coordinator_that_was_paused_beyond_its_timeout_does_not_propose() {
    let mut bench = Bench::new();
    let tag = bench.commit_all(bench.two(&Record::ABSENT), None);
    bench.now.mono = bench.now.mono + std::time::Duration::from_secs(60);
    bench.prepares(2);
    assert!(matches!(bench.outcome(tag), Outcome::Stale { .. }));
}

#[test]
fn an_intent_survives_a_restart_and_any_timeout() {
    let mut bench = prepared().restarted();
    bench.down(2);
    bench.down(3);
    bench.wait(3_600_000);
    bench.core.peer_up(&mut bench.shell, NodeId(3));
    bench.ask_to_prepare(6, vec![part(&bench.key, &Record::ABSENT, true)]);
    assert_eq!(bench.responses(), [Message::Failed { request: RequestId(6), reason: Reason::InDoubt }]);
    let levels = Levels::from((QUORUM, QUORUM));
    let tag = bench.modify(&Modify::Add { delta: 1 }, levels);
    assert_eq!(bench.outcome(tag), Outcome::Failed(Failure::InDoubt));
    bench.wait(20);
    bench.decide_with_third(Some(COORDINATORS_VOTE), Decision::Commit);
    assert!(bench.has_applied());
}

#[test]
fn promises_and_votes_survive_a_restart() {
    let mut bench = prepared();
    let ballot = Ballot { round: 4, node: 3 };
    bench.paxos_from(2, 5, PaxosRequest::Commit { is_decisive: false });
    bench.commit(true);
    bench.paxos_from(3, 5, PaxosRequest::Promise(ballot));
    bench.commit(true);
    let mut bench = bench.restarted();
    bench.paxos_from(2, 5, PaxosRequest::Promise(Ballot { round: 3, node: 2 }));
    assert_eq!(bench.last_vote(), PaxosReply::Rejected(ballot));
    let ballot = ballot.next(2);
    bench.paxos_from(2, 5, PaxosRequest::Promise(ballot));
    bench.commit(true);
    assert_eq!(bench.last_vote(), PaxosReply::Promised { ballot, accepted: Some(COORDINATORS_VOTE) });
}

#[test]
fn an_intent_that_was_written_in_part_is_deleted_after_a_restart() {
    let mut bench = Bench::new();
    let mut parts = bench.two(&Record::ABSENT);
    parts[0].rows = super::value(super::ASKED_AT.0, &vec![7; 3 << 20]);
    bench.ask_to_prepare(5, parts);
    bench.shell.logging.pop();
    bench.commit(true);
    let mut bench = bench.restarted();
    assert_eq!(bench.read_for_peer(QUORUM).len(), 1);
    bench.assert_clean();
}

#[test]
fn an_acceptor_that_may_have_lost_its_votes_abstains() {
    let mut bench = Bench::new();
    bench.shell.is_incomplete = true;
    bench.paxos_from(3, 5, PaxosRequest::Promise(Ballot { round: 1, node: 3 }));
    assert_eq!(bench.last_vote(), PaxosReply::Abstained);
}

#[test]
fn a_prepare_that_arrives_after_a_recovery_is_rejected() {
    let mut bench = Bench::new();
    bench.paxos_from(3, 5, PaxosRequest::Decide(Decision::Abort));
    bench.commit(true);
    bench.prepare_keys(5, &["a"]);
    assert_eq!(bench.responses()[1..], [Message::Failed { request: RequestId(5), reason: Reason::Busy }]);
    assert!(bench.shell.locks.is_empty());
}

#[test]
fn a_coordinator_whose_voter_dies_commits_with_the_third_replica() {
    let mut bench = Bench::new();
    let tag = bench.commit_all(bench.two(&Record::ABSENT), None);
    bench.prepares(2);
    bench.commit(true);
    bench.prepares(3);
    bench.down(2);
    bench.wait(1);
    bench.decide_with_third(None, Decision::Commit);
    bench.wait(10);
    bench.votes(3, PaxosRequest::Decide(Decision::Commit), COMMITTED);
    assert_eq!(bench.outcome(tag), Outcome::Committed);
}

#[test]
fn the_record_is_kept_for_a_participant_that_is_lost_after_it_has_prepared() {
    let mut bench = Bench::new();
    let tag = bench.commit_all(bench.two(&Record::ABSENT), None);
    bench.prepares(3);
    bench.down(3);
    bench.prepares(2);
    bench.commit(true);
    bench.votes(2, PaxosRequest::Commit { is_decisive: true }, COMMITTED);
    bench.commit(true);
    assert_eq!(bench.outcome(tag), Outcome::Committed);
    assert!(bench.requests(2).is_empty() && !bench.core.env.config.transactions.is_empty());
}

#[test]
fn a_coordinator_that_is_cut_off_after_its_vote_keeps_the_intent() {
    let mut bench = Bench::new();
    bench.down(3);
    let tag = bench.commit_all(bench.two(&Record::ABSENT), None);
    bench.prepares(2);
    bench.commit(true);
    bench.down(2);
    bench.wait(2_000);
    assert_eq!(bench.outcome(tag), timeout(2, 0));
    assert!(!bench.has_applied() && bench.shell.log.len() == 2);
}

#[test]
fn a_coordinator_does_not_vote_after_its_node_has_acknowledged_an_abort() {
    let mut bench = Bench::new();
    let tag = bench.commit_all(bench.two(&Record::ABSENT), None);
    let Message::Prepare { bytes, .. } = bench.requests(2)[0].1 else { panic!("no prepare") };
    let transaction = crate::transaction::Intent::decode(bytes).unwrap().id;
    let step = PaxosRequest::Decide(Decision::Abort);
    bench.receive_from(2, Message::Paxos { request: RequestId(9), transaction, step, members: None });
    bench.commit(true);
    bench.receive_from(2, Message::Forget { transaction });
    bench.prepares(2);
    bench.commit_all(vec![], Some(bench.stale(tag)));
    assert!(!bench.has_applied());
    bench.assert_clean();
}

#[test]
fn a_quorum_read_waits_for_an_intent_and_a_read_at_one_does_not() {
    let mut bench = prepared();
    assert_eq!(bench.read_for_peer(ONE).len(), 1);
    assert!(bench.read_for_peer(QUORUM).is_empty());
    bench.paxos_from(2, 5, PaxosRequest::Decide(Decision::Commit));
    bench.commit(true);
    assert!(matches!(&bench.responses()[1], Message::Found { record, .. } if !record.is_absent()));
}

#[test]
fn without_fallbacks_an_intent_in_doubt_fails_sloppy_reads_too() {
    for level in [Level::strict(QUORUM), QUORUM.into()] {
        let mut bench = prepared();
        bench.read_for_peer(level);
        bench.wait(1_250);
        assert_eq!(bench.responses(), [Message::Failed { request: RequestId(8), reason: Reason::InDoubt }]);
    }
}

#[test]
fn a_participant_with_a_small_part_waits_for_a_large_transaction() {
    let mut bench = Bench::new();
    let (parts, quorums, members) =
        (vec![part("small", &Record::ABSENT, true)], Quorums::Strict, Some(members()));
    let intent = Intent { id: id(5), started_at: Hlc(5), total_bytes: 100 << 20, quorums, members, parts };
    bench.receive_from(2, Message::Prepare { request: RequestId(5), bytes: &intent.encode() });
    bench.commit(true);
    bench.wait(5_000);
    assert!(bench.requests(3).is_empty() && bench.shell.logging.is_empty(), "no recovery has begun");
}

#[test]
fn a_deletion_that_a_full_disk_rejects_is_repeated() {
    let mut bench = prepared();
    bench.receive_from(2, Message::Cancel { request: RequestId(5), transaction: id(5) });
    bench.wait(50);
    let (ticket, ..) = bench.shell.logging.pop().unwrap();
    bench.core.applied(&mut bench.shell, bench.now, ticket, Err(Reason::NO_ROOM));
    bench.wait(50);
    bench.commit(true);
    assert!(bench.shell.log.is_empty());
}

#[test]
fn the_remainder_of_an_intent_persists_no_vote() {
    let mut bench = prepared();
    // Only the second chunk is left.
    let (mut key, chunk) = bench.shell.log.pop_first().unwrap();
    *key.last_mut().unwrap() = 2;
    bench.shell.log.insert(key, chunk);
    let mut bench = bench.restarted();
    bench.paxos_from(3, 5, PaxosRequest::Promise(Ballot { round: 1, node: 3 }));
    assert!(bench.shell.logging.is_empty());
    assert!(matches!(bench.responses()[..], [Message::Failed { reason: Reason::Busy, .. }]));
}

#[test]
fn a_node_that_leaves_its_cluster_applies_committed_intents_and_discards_the_rest() {
    for is_committed in [true, false] {
        let (mut bench, store) = (prepared(), Store::in_memory());
        if is_committed {
            bench.paxos_from(2, 5, PaxosRequest::Decide(Decision::Commit));
            bench.commit(true);
        }
        let mut batch = store.batch();
        bench.shell.log.iter().for_each(|(key, value)| batch.log(key, Some(value)));
        store.commit(&mut batch).unwrap();
        TransactionTable::clear_log(&store).unwrap();
        assert!(store.transaction_log().unwrap().is_empty());
        assert_eq!(store.read(KeyRef::new(0, bench.key.as_bytes())).unwrap().is_absent(), !is_committed);
    }
}

#[test]
fn no_tombstone_is_purged_that_is_newer_than_the_rows_of_an_intent() {
    let (bench, store) = (prepared(), Store::in_memory());
    let keeper = Keeper { node: NodeId(1), actor: Actor::new(11) };
    let floor = || {
        let (ring, clock) = (bench.core.env.ring.clone(), Hlc(u64::MAX));
        match (Job::LookForKept { ring, keeper: keeper.clone(), clock, forget_before: Hlc::ZERO }).run(&store)
        {
            Done::Kept(floor) => floor.unwrap(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(floor(), Hlc(u64::MAX));
    let mut batch = store.batch();
    bench.shell.log.iter().for_each(|(key, value)| batch.log(key, Some(value)));
    store.commit(&mut batch).unwrap();
    assert_eq!(floor(), super::ASKED_AT);
}

#[test]
fn a_fence_waits_for_intents_of_the_earlier_ring() {
    let mut bench = prepared();
    bench.core.set_ring(Arc::clone(&bench.core.env.ring), 2);
    bench.wait(1);
    assert!(!bench.core.fence(2, true));
    bench.receive_from(2, Message::Cancel { request: RequestId(5), transaction: id(5) });
    assert!(bench.core.fence(2, true));
}
