//! Receipts: every kind of write reports how many replicas have acknowledged it, also after its outcome.

use gyre_storage::{Hlc, Record};

use super::transactions::COMMITTED;
use super::{ALL, Bench, ONE, QUORUM, timeout};
use crate::coordinator::Tag;
use crate::message::Message;
use crate::modify::{Modify, ModifyReply, put_command};
use crate::node::NodeId;
use crate::receipt::{LedgerId, LedgerRange, Receipt};
use crate::topology::Databases;

const INCREMENT: Modify<'static> = Modify::Add { delta: 1 };

impl Bench {
    fn receipt(&self, tag: Tag) -> Option<Receipt> {
        assert!(!self.is_open(tag), "{tag:?} has not ended");
        self.shell.receipts.get(&tag).copied()
    }

    /// The current count of the write `tag`, and whether it is final.
    #[track_caller]
    pub(super) fn replicated(&self, tag: Tag) -> (u8, bool) {
        let receipt = self.core.refresh(self.receipt(tag).expect("a write has a receipt"));
        (receipt.acked, receipt.pending.is_none())
    }

    /// `node` acknowledges the oldest row that it was sent.
    fn stores(&mut self, node: u64) {
        self.answer(node, |_, request| Message::Applied { request });
    }

    fn add_member(&mut self, member: &[u8]) -> Tag {
        let mut commands = Vec::new();
        put_command(&mut commands, b"sadd", [member].into_iter());
        self.modify(&Modify::Run { commands: &commands }, (QUORUM, QUORUM))
    }

    /// `node` replies to every request of a transaction as a healthy participant does.
    fn participates(&mut self, node: u64) {
        let is_request =
            |message: &Message<'_>| matches!(message, Message::Prepare { .. } | Message::Paxos { .. });
        while self.requests(node).first().is_some_and(|(_, message)| is_request(message)) {
            self.answer(node, |message, request| match message {
                Message::Prepare { .. } => Message::Prepared { request },
                _ => Message::Voted { request, reply: COMMITTED },
            });
            self.commit(true);
        }
    }
}

#[test]
fn each_write_keeps_its_own_count_until_the_deadline() {
    let mut bench = Bench::new();
    let (first, second) = (bench.set(b"1", ONE), bench.set(b"2", ONE));
    bench.commit(true);
    assert_eq!(bench.replicated(first), (1, false));
    [2, 2, 3].into_iter().for_each(|node| bench.stores(node));
    assert_eq!((bench.replicated(first), bench.replicated(second)), ((3, true), (2, false)));
    bench.wait(2_000);
    assert_eq!((bench.replicated(first), bench.replicated(second)), ((3, true), (2, true)));
}

#[test]
fn a_write_that_timed_out_counts_its_acknowledgements_and_a_rejected_one_has_no_receipt() {
    let mut bench = Bench::new();
    let tag = bench.set(b"v", ALL);
    bench.commit(true);
    bench.wait(2_000);
    assert_eq!((bench.outcome(tag), bench.replicated(tag)), (timeout(3, 1), (1, true)));
    bench.down(2);
    let tag = bench.set(b"v", ALL);
    assert_eq!(bench.receipt(tag), None);
}

#[test]
fn a_read_modify_write_that_changes_nothing_has_no_receipt() {
    let mut bench = Bench::new();
    let tag = bench.modify(&Modify::DeleteIfEqual { value: b"v" }, (ONE, ONE));
    assert_eq!(bench.receipt(tag), None);
}

#[test]
fn the_members_of_a_group_share_its_count() {
    let mut bench = Bench::new();
    let tags = [b"a", b"b", b"c"].map(|member| bench.add_member(member));
    for _ in 0..2 {
        bench.stores(2);
        bench.commit(true);
        bench.hand_locks_on();
    }
    assert_eq!(tags.map(|tag| bench.replicated(tag)), [(2, false); 3]);
    bench.stores(3);
    assert_eq!(tags.map(|tag| bench.replicated(tag)), [(3, true), (2, false), (2, false)]);
    bench.stores(3);
    assert_eq!(tags.map(|tag| bench.replicated(tag)), [(3, true); 3]);
}

#[test]
fn a_primary_sends_the_receipt_with_its_reply() {
    let mut bench = Bench::new();
    bench.forward_from(2, INCREMENT, (QUORUM, QUORUM));
    bench.stores(2);
    bench.commit(true);
    let [Message::Modified { receipt: Some(receipt), .. }] = bench.responses()[..] else {
        panic!("{:?}", bench.responses());
    };
    assert_eq!(receipt.acked, 2);
    bench.stores(3);
    assert_eq!(bench.core.refresh(receipt), Receipt::settled(3));

    let range = receipt.pending.unwrap();
    let ledger = LedgerId { process: range.ledger.process + 1, ..range.ledger };
    let before_restart = Receipt { pending: Some(LedgerRange { ledger, ..range }), ..receipt };
    assert_eq!(bench.core.refresh(before_restart), Receipt::settled(2));
}

#[test]
fn a_forwarded_write_has_the_receipt_of_its_primary_or_counts_no_replica() {
    let mut bench = Bench::with(3, |replicas| replicas[0] == NodeId(2));
    let (answered, lost) = (bench.modify(&INCREMENT, (ONE, ONE)), bench.modify(&INCREMENT, (ONE, ONE)));
    let (result, receipt) = (Ok(ModifyReply::Integer(1)), Some(Receipt::settled(2)));
    bench.answer(2, |_, request| Message::Modified { request, receipt, result });
    bench.down(2);
    assert_eq!((bench.receipt(answered), bench.receipt(lost)), (receipt, Some(Receipt::UNKNOWN)));
}

#[test]
fn a_transaction_counts_the_replicas_that_have_applied_it() {
    let mut bench = Bench::new();
    let tag = bench.commit_all(bench.two(&Record::ABSENT), None);
    bench.participates(2);
    assert_eq!(bench.replicated(tag), (2, false));
    bench.prepares(3);
    assert_eq!(bench.replicated(tag), (2, false), "an intent is not a row");
    bench.participates(3);
    assert_eq!(bench.replicated(tag), (3, true));
}

#[test]
fn a_flush_counts_every_member_without_the_horizon_as_a_missing_replica() {
    let mut bench = Bench::with(5, |_| true);
    let tag = bench.tag();
    bench.core.flush(&mut bench.shell, bench.now, tag, Databases::one(0), QUORUM);
    for node in 2..=5 {
        bench.answer(node, |_, request| Message::ClockReply { request, clock: Hlc::ZERO });
    }
    let (ticket, ..) = bench.shell.horizons[0];
    bench.core.applied(&mut bench.shell, bench.now, ticket, Ok(()));
    (2..=4).for_each(|node| bench.answer(node, |_, request| Message::HorizonSet { request }));
    assert_eq!(bench.replicated(tag), (2, false));
    bench.answer(5, |_, request| Message::HorizonSet { request });
    assert_eq!(bench.replicated(tag), (3, true));
}
