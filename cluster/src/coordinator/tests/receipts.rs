//! Tests of write receipts, on which `WAIT` is built. Every kind of write returns a receipt, which states how
//! many replicas have acknowledged the write. The receipt can be refreshed to include acknowledgments that
//! arrive after the client has received its reply.

use gyre_storage::{Hlc, Record};

use super::transactions::COMMITTED;
use super::{ALL, Harness, ONE, QUORUM, timeout};
use crate::coordinator::Tag;
use crate::message::Message;
use crate::node::NodeId;
use crate::receipt::{LedgerId, LedgerRange, Receipt};
use crate::rmw::{Rmw, RmwReply, put_command};
use crate::topology::DatabaseRange;

const INCREMENT: Rmw<'static> = Rmw::Add { delta: 1 };

impl Harness {
    fn receipt(&self, tag: Tag) -> Option<Receipt> {
        assert!(!self.is_pending(tag), "{tag:?} has not ended");
        self.shell.receipts.get(&tag).copied()
    }

    /// How many nodes have acknowledged the write `tag` so far, and whether that count is final.
    #[track_caller]
    pub(super) fn ack_state(&self, tag: Tag) -> (u8, bool) {
        let receipt = self.core.refresh_receipt(self.receipt(tag).expect("a write has a receipt"));
        (receipt.ack_count, receipt.pending_entries.is_none())
    }

    /// Delivers `node`'s acknowledgment of the oldest row that it was sent and has not acknowledged yet.
    fn acknowledge_row(&mut self, node: u64) {
        self.reply(node, |_, request| Message::Applied { request });
    }

    fn add_set_member(&mut self, member: &[u8]) -> Tag {
        let mut commands = Vec::new();
        put_command(&mut commands, b"sadd", [member].into_iter());
        self.rmw(&Rmw::Collection { commands: &commands }, (QUORUM, QUORUM))
    }

    /// Answers all transaction requests that were sent to `node`, as a healthy participant would.
    fn reply_as_participant(&mut self, node: u64) {
        let is_request =
            |message: &Message<'_>| matches!(message, Message::Prepare { .. } | Message::Paxos { .. });
        while self.pending_requests(node).first().is_some_and(|(_, message)| is_request(message)) {
            self.reply(node, |message, request| match message {
                Message::Prepare { .. } => Message::Prepared { request },
                _ => Message::Voted { request, reply: COMMITTED },
            });
            self.commit_batch();
        }
    }
}

#[test]
fn the_acks_of_each_write_are_counted_separately_until_its_deadline() {
    let mut harness = Harness::new();
    let (first, second) = (harness.set(b"1", ONE), harness.set(b"2", ONE));
    harness.commit_batch();
    assert_eq!(harness.ack_state(first), (1, false));
    [2, 2, 3].into_iter().for_each(|node| harness.acknowledge_row(node));
    assert_eq!((harness.ack_state(first), harness.ack_state(second)), ((3, true), (2, false)));
    harness.advance_ms(2_000);
    assert_eq!((harness.ack_state(first), harness.ack_state(second)), ((3, true), (2, true)));
}

#[test]
fn a_write_that_timed_out_has_a_receipt_with_its_acks_but_a_rejected_write_has_none() {
    let mut harness = Harness::new();
    let tag = harness.set(b"v", ALL);
    harness.commit_batch();
    harness.advance_ms(2_000);
    assert_eq!((harness.outcome(tag), harness.ack_state(tag)), (timeout(3, 1), (1, true)));
    harness.disconnect(2);
    let tag = harness.set(b"v", ALL);
    assert_eq!(harness.receipt(tag), None);
}

#[test]
fn a_read_modify_write_that_changes_nothing_has_no_receipt() {
    let mut harness = Harness::new();
    let tag = harness.rmw(&Rmw::DeleteIfEqual { value: b"v" }, (ONE, ONE));
    assert_eq!(harness.receipt(tag), None);
}

#[test]
fn the_commands_of_a_group_commit_share_one_ack_count() {
    let mut harness = Harness::new();
    let tags = [b"a", b"b", b"c"].map(|member| harness.add_set_member(member));
    for _ in 0..2 {
        harness.acknowledge_row(2);
        harness.commit_batch();
        harness.deliver_granted_locks();
    }
    assert_eq!(tags.map(|tag| harness.ack_state(tag)), [(2, false); 3]);
    harness.acknowledge_row(3);
    assert_eq!(tags.map(|tag| harness.ack_state(tag)), [(3, true), (2, false), (2, false)]);
    harness.acknowledge_row(3);
    assert_eq!(tags.map(|tag| harness.ack_state(tag)), [(3, true); 3]);
}

#[test]
fn a_primary_sends_the_receipt_with_its_reply() {
    let mut harness = Harness::new();
    harness.receive_forwarded_rmw(2, INCREMENT, (QUORUM, QUORUM));
    harness.acknowledge_row(2);
    harness.commit_batch();
    let [Message::RmwResult { receipt: Some(receipt), .. }] = harness.responses()[..] else {
        panic!("{:?}", harness.responses());
    };
    assert_eq!(receipt.ack_count, 2);
    harness.acknowledge_row(3);
    assert_eq!(harness.core.refresh_receipt(receipt), Receipt::finalized(3));

    // A receipt whose count is not final refers to a *ledger*, the table in which the process that issued the
    // receipt counts acknowledgments. A receipt that was issued before a restart refers to another ledger, so
    // its count can no longer rise.
    let range = receipt.pending_entries.unwrap();
    let ledger = LedgerId { process_id: range.ledger.process_id + 1, ..range.ledger };
    let before_restart = Receipt { pending_entries: Some(LedgerRange { ledger, ..range }), ..receipt };
    assert_eq!(harness.core.refresh_receipt(before_restart), Receipt::finalized(2));
}

#[test]
fn a_forwarded_write_has_the_receipt_of_its_primary_or_an_unknown_count_if_the_reply_is_lost() {
    let mut harness = Harness::with_nodes(3, |replicas| replicas[0] == NodeId(2));
    let (answered_write, unanswered_write) =
        (harness.rmw(&INCREMENT, (ONE, ONE)), harness.rmw(&INCREMENT, (ONE, ONE)));
    let (result, receipt) = (Ok(RmwReply::Integer(1)), Some(Receipt::finalized(2)));
    harness.reply(2, |_, request| Message::RmwResult { request, receipt, result });
    harness.disconnect(2);
    assert_eq!(
        (harness.receipt(answered_write), harness.receipt(unanswered_write)),
        (receipt, Some(Receipt::UNKNOWN))
    );
}

#[test]
fn the_receipt_of_a_transaction_counts_the_replicas_that_have_applied_its_rows() {
    let mut harness = Harness::new();
    let tag = harness.commit_transaction(harness.two_writes(&Record::ABSENT), None);
    harness.reply_as_participant(2);
    assert_eq!(harness.ack_state(tag), (2, false));
    harness.reply_prepared(3);
    assert_eq!(harness.ack_state(tag), (2, false), "a replica that has only prepared does not count");
    harness.reply_as_participant(3);
    assert_eq!(harness.ack_state(tag), (3, true));
}

/// `FLUSHDB` affects every slot, but its receipt reports a single count of replicas. That count assumes the
/// worst case, in which all members that have not acknowledged the `FLUSHDB` are replicas of the same slot.
#[test]
fn the_receipt_of_flushdb_counts_one_replica_fewer_for_each_member_that_has_not_acknowledged_it() {
    let mut harness = Harness::with_nodes(5, |_| true);
    let tag = harness.tag();
    harness.core.flush(&mut harness.shell, harness.now, tag, DatabaseRange::single(0), QUORUM);
    for node in 2..=5 {
        harness.reply(node, |_, request| Message::ClockReply { request, clock: Hlc::ZERO });
    }
    let (completion, ..) = harness.shell.flushes[0];
    harness.core.on_applied(&mut harness.shell, harness.now, completion, Ok(()));
    (2..=4).for_each(|node| harness.reply(node, |_, request| Message::Flushed { request }));
    assert_eq!(harness.ack_state(tag), (2, false));
    harness.reply(5, |_, request| Message::Flushed { request });
    assert_eq!(harness.ack_state(tag), (3, true));
}
