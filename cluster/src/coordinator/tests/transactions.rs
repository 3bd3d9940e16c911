//! Transactions without failures: prepare, decide and apply, or retry.

use gyre_storage::{Hlc, KeyRef, Record, Version};

use super::{ASKED_AT, Bench, LINK, ONE, QUORUM, unavailable, value, version};
use crate::coordinator::Tag;
use crate::gossip::StoreState;
use crate::key::KeyBuf;
use crate::level::Quorums;
use crate::message::{Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::Outcome;
use crate::transaction::paxos::{Ballot, Decision, PaxosReply, PaxosRequest};
use crate::transaction::{Intent, Members, Part, TransactionId};

pub(super) const COMMITTED: PaxosReply = PaxosReply::Decided(Decision::Commit);

/// A part that has read `record`, and writes a row if `writes` is set.
pub(super) fn part(key: &str, record: &Record, writes: bool) -> Part {
    let rows =
        if writes { Record::of_register(version(ASKED_AT.0), None, Some(b"new")) } else { Record::ABSENT };
    Part::new(KeyBuf::of(KeyRef::new(0, key.as_bytes())), record.digest(), rows)
}

/// The ID of the transaction that node 2 started at `started_at`.
pub(super) fn id(started_at: u64) -> TransactionId {
    TransactionId(Version { hlc: Hlc(started_at), node: 2 })
}

pub(super) fn members() -> Members {
    let nodes: Vec<NodeId> = (1..=3).map(NodeId).collect();
    Members { acceptors: nodes.clone(), nodes, slot: 0, epoch: 0 }
}

impl Bench {
    pub(super) fn commit_all(&mut self, parts: Vec<Part>, held: Option<RequestId>) -> Tag {
        let tag = self.tag();
        self.core.commit(&mut self.shell, self.now, tag, parts, (QUORUM, QUORUM), false, held);
        tag
    }

    /// Parts that write the harness's key and one other key.
    pub(super) fn two(&self, record: &Record) -> Vec<Part> {
        vec![part(&self.key, record, true), part("other", record, true)]
    }

    pub(super) fn prepares(&mut self, node: u64) {
        self.answer(node, |message, request| {
            assert!(matches!(message, Message::Prepare { .. }), "{message:?}");
            Message::Prepared { request }
        });
    }

    /// Asserts that `node` was sent `expected`, and delivers its `reply`.
    #[track_caller]
    pub(super) fn votes(&mut self, node: u64, expected: PaxosRequest, reply: PaxosReply) {
        let requests = self.requests(node);
        assert!(
            matches!(requests.first(), Some((_, Message::Paxos { step, .. })) if *step == expected),
            "{requests:?}"
        );
        self.answer(node, |_, request| Message::Voted { request, reply });
    }

    pub(super) fn receive_from(&mut self, node: u64, message: Message<'_>) {
        self.core.receive(&mut self.shell, self.now, NodeId(node), LINK, message);
    }

    /// Node 2 asks this node to prepare `parts` of transaction [`id`]`(started_at)`, with `started_at` as the
    /// request ID.
    pub(super) fn ask_to_prepare(&mut self, started_at: u64, parts: Vec<Part>) {
        let (id, quorums, members) = (id(started_at), Quorums::Strict, Some(members()));
        let bytes =
            Intent { id, started_at: Hlc(started_at), total_bytes: 0, quorums, members, parts }.encode();
        self.receive_from(2, Message::Prepare { request: RequestId(started_at), bytes: &bytes });
    }

    /// Like `ask_to_prepare`, for writes of `keys`. Also commits the batch.
    pub(super) fn prepare_keys(&mut self, started_at: u64, keys: &[&str]) {
        self.ask_to_prepare(started_at, keys.iter().map(|key| part(key, &Record::ABSENT, true)).collect());
        self.commit(true);
    }

    /// `node` sends `step` for transaction [`id`]`(started_at)`.
    pub(super) fn paxos_from(&mut self, node: u64, started_at: u64, step: PaxosRequest) {
        let members = step.creates_record().then(members);
        self.receive_from(
            node,
            Message::Paxos { request: RequestId(99), transaction: id(started_at), step, members },
        );
    }

    #[track_caller]
    pub(super) fn last_vote(&self) -> PaxosReply {
        match self.responses().pop() {
            Some(Message::Voted { reply, .. }) => reply,
            other => panic!("{other:?}"),
        }
    }

    /// Grants released locks to their waiters.
    pub(super) fn hand_locks_on(&mut self) {
        while let Some((op, hash)) = self.shell.handed_on.pop() {
            self.core.locked(&mut self.shell, self.now, op, hash);
        }
    }

    #[track_caller]
    pub(super) fn stale(&self, tag: Tag) -> RequestId {
        match self.outcome(tag) {
            Outcome::Stale { held, .. } => held,
            other => panic!("{other:?}"),
        }
    }

    /// Asserts that no transaction state remains, in memory or on disk.
    #[track_caller]
    pub(super) fn assert_clean(&mut self) {
        self.wait(20);
        self.commit(true);
        assert!(self.core.env.config.transactions.is_empty() && self.shell.locks.is_empty());
        assert_eq!((self.shell.log.len(), self.core.in_flight()), (0, 0));
    }
}

#[test]
fn three_replicas_commit_in_two_rounds() {
    let mut bench = Bench::new();
    let tag = bench.commit_all(bench.two(&Record::ABSENT), None);
    bench.prepares(2);
    assert!(bench.requests(2).is_empty(), "no vote is requested before this node's vote is on disk");
    bench.commit(true);
    assert!(bench.shell.log.len() == 2 && bench.shell.applies.is_empty());
    bench.votes(2, PaxosRequest::Commit { is_decisive: true }, COMMITTED);
    assert!(bench.shell.applies.len() == 2 && bench.is_open(tag));
    bench.commit(true);
    assert_eq!(bench.outcome(tag), Outcome::Committed);
    assert!(bench.shell.locks.is_empty());
    bench.prepares(3);
    bench.votes(3, PaxosRequest::Decide(Decision::Commit), COMMITTED);
    assert!([2, 3].iter().all(|node| matches!(bench.requests(*node)[..], [(_, Message::Forget { .. })])));
    bench.assert_clean();
}

#[test]
fn a_single_replica_commits_in_one_batch_without_a_log() {
    let mut bench = Bench::with(1, |_| true);
    let tag = bench.commit_all(bench.two(&Record::ABSENT), None);
    assert!(bench.shell.applies.len() == 2 && bench.shell.logging.is_empty());
    bench.commit(true);
    assert_eq!(bench.outcome(tag), Outcome::Committed);
    bench.assert_clean();
}

#[test]
fn long_values_are_applied_only_after_the_intent_and_the_decision_are_on_disk() {
    let mut bench = Bench::with(1, |_| true);
    let mut parts = bench.two(&Record::ABSENT);
    parts[0].rows = value(ASKED_AT.0, &vec![7; 3 << 20]);
    let tag = bench.commit_all(parts, None);
    for entries in [4, 1] {
        assert_eq!((bench.shell.logging.len(), bench.shell.applies.len()), (entries, 0));
        bench.commit(true);
    }
    assert!(bench.shell.applies.len() == 2 && bench.is_open(tag));
    bench.commit(true);
    assert_eq!(bench.outcome(tag), Outcome::Committed);
    bench.assert_clean();
}

#[test]
fn a_changed_key_is_stale_and_stays_locked_for_the_next_attempt() {
    let mut bench = Bench::new();
    let tag = bench.commit_all(bench.two(&value(1, b"old")), None);
    assert!(bench.shell.sent.is_empty() && bench.shell.locks.len() == 2);
    let tag = bench.commit_all(bench.two(&Record::ABSENT), Some(bench.stale(tag)));
    for node in [2, 3] {
        bench.answer(node, |_, request| Message::Apart { request });
    }
    assert!(bench.shell.applies.is_empty() && bench.shell.locks.is_empty());
    bench.commit_all(vec![], Some(bench.stale(tag)));
    bench.assert_clean();
}

#[test]
fn locks_that_no_attempt_takes_over_are_released() {
    let mut bench = Bench::new();
    bench.commit_all(bench.two(&value(1, b"old")), None);
    bench.wait(2_000);
    bench.assert_clean();
}

#[test]
fn with_one_replica_down_a_rejection_ends_the_attempt_at_once() {
    let mut bench = Bench::new();
    bench.down(3);
    let tag = bench.commit_all(bench.two(&Record::ABSENT), None);
    bench.answer(2, |_, request| Message::Failed { request, reason: Reason::Busy });
    bench.stale(tag);
    assert!(bench.shell.locks.is_empty());
    bench.down(2);
    let tag = bench.commit_all(bench.two(&Record::ABSENT), None);
    assert_eq!(bench.outcome(tag), unavailable(2, 1));
}

#[test]
fn a_transaction_that_only_reads_is_validated_by_a_majority_and_persists_nothing() {
    let mut bench = Bench::new();
    let parts = vec![part(&bench.key, &Record::ABSENT, false), part("other", &Record::ABSENT, false)];
    let tag = bench.commit_all(parts, None);
    assert!(bench.is_open(tag));
    bench.prepares(3);
    assert_eq!(bench.outcome(tag), Outcome::Committed);
    assert!(bench.shell.applies.is_empty() && bench.shell.logging.is_empty());
    bench.assert_clean();
}

#[test]
fn at_one_the_rows_are_written_without_a_prepare() {
    let mut bench = Bench::new();
    let (tag, parts) = (bench.tag(), bench.two(&Record::ABSENT));
    bench.core.commit(&mut bench.shell, bench.now, tag, parts, (ONE, ONE), false, None);
    assert!(matches!(bench.requests(2)[..], [(_, Message::Repair { .. }), (_, Message::Repair { .. })]));
    bench.commit(true);
    assert_eq!(bench.outcome(tag), Outcome::Committed);
    assert!(bench.shell.locks.is_empty() && bench.shell.log.is_empty());
}

#[test]
fn a_coordinator_with_a_full_disk_commits_with_the_other_replicas() {
    let mut bench = Bench::new();
    bench.core.set_store(StoreState::Full);
    let tag = bench.commit_all(bench.two(&Record::ABSENT), None);
    [2, 3].into_iter().for_each(|node| bench.prepares(node));
    assert!(bench.shell.logging.is_empty(), "it does not vote");
    for node in [2, 3] {
        bench.votes(node, PaxosRequest::Commit { is_decisive: false }, PaxosReply::Accepted(Ballot::ZERO));
    }
    for node in [2, 3] {
        bench.votes(node, PaxosRequest::Decide(Decision::Commit), COMMITTED);
    }
    assert_eq!(bench.outcome(tag), Outcome::Committed);
}

#[test]
fn a_replica_counts_once_it_has_acknowledged_each_key() {
    let mut bench = Bench::new();
    let (tag, parts) = (bench.tag(), bench.two(&Record::ABSENT));
    bench.core.commit(&mut bench.shell, bench.now, tag, parts, (ONE, ONE), false, None);
    bench.commit(false);
    let request = bench.requests(2)[0].1.question().unwrap();
    bench.answer(2, |_, request| Message::Applied { request });
    bench.receive_from(2, Message::Applied { request });
    assert!(bench.is_open(tag), "a duplicate acknowledges no other key");
    bench.answer(2, |_, request| Message::Applied { request });
    assert_eq!(bench.outcome(tag), Outcome::Committed);
}

#[test]
fn replicas_that_reject_or_straggle_are_sent_the_rows() {
    for is_rejecting in [true, false] {
        let mut bench = Bench::new();
        bench.commit_all(bench.two(&Record::ABSENT), None);
        if is_rejecting {
            bench.answer(3, |_, request| Message::Apart { request });
        }
        bench.prepares(2);
        bench.commit(true);
        bench.votes(2, PaxosRequest::Commit { is_decisive: true }, COMMITTED);
        bench.commit(true);
        bench.wait(60);
        let count = |is_it: fn(&Message<'_>) -> bool| {
            bench.requests(3).iter().filter(|(_, sent)| is_it(sent)).count()
        };
        assert_eq!(count(|sent| matches!(sent, Message::Repair { .. })), 2);
        assert_eq!(count(|sent| matches!(sent, Message::Cancel { .. })), usize::from(!is_rejecting));
    }
}

#[test]
fn keys_of_different_replicas_need_a_majority_of_each() {
    let mut bench = Bench::with(6, |replicas| replicas.contains(&NodeId(1)));
    let ring = bench.core.env.ring.clone();
    let replicas = |key: &str| ring.replicas(KeyRef::new(0, key.as_bytes()).slot()).to_vec();
    let is_disjoint = |key: &String| replicas(key).iter().all(|node| !bench.replicas.contains(node));
    let other = (0..10_000).map(|n| format!("other-{n}")).find(is_disjoint).unwrap();
    let parts = vec![part(&other, &Record::ABSENT, true), part(&bench.key, &Record::ABSENT, true)];
    let tag = bench.commit_all(parts, None);
    let near = bench.replicas.iter().map(|node| node.0).find(|node| *node != 1).unwrap();
    let far: Vec<u64> = replicas(&other).iter().map(|node| node.0).take(2).collect();
    let Message::Prepare { bytes, .. } = bench.requests(near)[0].1 else { panic!("no prepare") };
    assert_eq!(Intent::decode(bytes).unwrap().parts.len(), 1, "a participant is sent its own keys only");
    bench.prepares(near);
    bench.prepares(far[0]);
    assert!(bench.shell.logging.is_empty(), "one of three is not a majority");
    bench.prepares(far[1]);
    bench.commit(true);
    assert!(bench.requests(far[0]).is_empty(), "it is not decided yet");
    bench.votes(near, PaxosRequest::Commit { is_decisive: true }, COMMITTED);
    bench.commit(true);
    for node in far {
        assert!(bench.is_open(tag));
        bench.votes(node, PaxosRequest::Decide(Decision::Commit), COMMITTED);
    }
    assert_eq!(bench.outcome(tag), Outcome::Committed);
}

#[test]
fn a_participant_replies_only_for_what_is_on_disk_and_applies_all_rows_or_none() {
    let mut bench = Bench::new();
    let mut parts = bench.two(&Record::ABSENT);
    parts[1].seen += 1;
    bench.ask_to_prepare(4, parts);
    assert_eq!(bench.responses(), [Message::Apart { request: RequestId(4) }]);
    assert!(bench.shell.locks.is_empty());
    bench.ask_to_prepare(5, bench.two(&Record::ABSENT));
    assert_eq!(bench.responses().len(), 1);
    bench.commit(true);
    assert_eq!(bench.responses()[1..], [Message::Prepared { request: RequestId(5) }]);
    bench.paxos_from(2, 5, PaxosRequest::Commit { is_decisive: true });
    assert_eq!((bench.shell.applies.len(), bench.shell.locks.len(), bench.responses().len()), (2, 2, 2));
    bench.commit(true);
    assert!(bench.last_vote() == COMMITTED && bench.shell.locks.is_empty());
    bench.receive_from(2, Message::Forget { transaction: id(5) });
    bench.assert_clean();
}

#[test]
fn an_intent_that_cannot_be_persisted_is_rejected() {
    let mut bench = Bench::new();
    bench.ask_to_prepare(5, bench.two(&Record::ABSENT));
    bench.commit(false);
    assert_eq!(bench.responses(), [Message::Failed { request: RequestId(5), reason: Reason::Storage }]);
    bench.paxos_from(2, 5, PaxosRequest::Commit { is_decisive: true });
    assert_eq!(bench.last_vote(), PaxosReply::Rejected(Ballot::ZERO));
    bench.assert_clean();
}

#[test]
fn the_older_transaction_waits_and_the_younger_is_rejected() {
    let mut bench = Bench::new();
    bench.prepare_keys(5, &["a", "b"]);
    let (id, quorums, members) =
        (TransactionId(Version { hlc: Hlc(6), node: 3 }), Quorums::Strict, Some(members()));
    let parts = vec![part("b", &Record::ABSENT, true)];
    let bytes = Intent { id, started_at: Hlc(6), total_bytes: 0, quorums, members, parts }.encode();
    bench.receive_from(3, Message::Prepare { request: RequestId(6), bytes: &bytes });
    assert_eq!(bench.responses()[1..], [Message::Failed { request: RequestId(6), reason: Reason::Busy }]);
    bench.prepare_keys(3, &["a", "c"]);
    assert_eq!(bench.responses().len(), 2);
    bench.receive_from(2, Message::Cancel { request: RequestId(5), transaction: self::id(5) });
    bench.hand_locks_on();
    bench.commit(true);
    assert_eq!(bench.responses()[2..], [Message::Prepared { request: RequestId(3) }]);
}

#[test]
fn a_prepare_is_cancelled_while_it_waits_for_a_lock_or_for_the_disk() {
    let mut bench = Bench::new();
    bench.ask_to_prepare(5, vec![part("a", &Record::ABSENT, true)]);
    bench.ask_to_prepare(4, vec![part("a", &Record::ABSENT, true), part("b", &Record::ABSENT, true)]);
    for started_at in [4, 5] {
        bench
            .receive_from(2, Message::Cancel { request: RequestId(started_at), transaction: id(started_at) });
    }
    bench.commit(true);
    bench.hand_locks_on();
    assert!(!bench.responses().iter().any(|reply| matches!(reply, Message::Prepared { .. })));
    bench.assert_clean();
}
