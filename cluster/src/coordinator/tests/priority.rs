//! Tests of the priority over transactions that a read-modify-write (RMW) gets after it has lost a conflict.

use gyre_storage::{KeyRef, Record};

use super::rmw::SET_NX;
use super::transactions::part;
use super::{Harness, QUORUM, value};
use crate::message::{Message, Reason};
use crate::outcome::Outcome;

/// The recipient and the `is_requested` flag of each priority message that this node has sent.
fn priority_messages(harness: &Harness) -> Vec<(u64, bool)> {
    let messages = harness.shell.sent.iter().filter_map(|sent| match Message::decode(&sent.bytes).unwrap() {
        Message::RmwPriority { is_requested, .. } => Some((sent.to.0, is_requested)),
        _ => None,
    });
    let mut messages: Vec<_> = messages.collect();
    messages.sort_by_key(|&(node, is_requested)| (!is_requested, node));
    messages
}

fn receive_priority(harness: &mut Harness, from: u64, is_requested: bool) {
    let key_hash = KeyRef::new(0, harness.key.as_bytes()).hash64();
    harness.receive_from(from, Message::RmwPriority { key_hash, is_requested });
}

/// Asks this node to prepare a transaction that writes the harness's key. Returns whether it refuses.
fn rejects_transaction(harness: &mut Harness) -> bool {
    harness.shell.responses.clear();
    harness.receive_prepare(5, vec![part(&harness.key, &Record::ABSENT, true)]);
    harness.commit_batch(true);
    match harness.responses()[..] {
        [Message::Failed { reason: Reason::Busy, .. }] => true,
        [Message::Prepared { .. }] => false,
        ref other => panic!("{other:?}"),
    }
}

#[test]
fn a_rejected_rmw_asks_for_priority_and_releases_it_even_if_it_writes_nothing() {
    let mut harness = Harness::new();
    let (tag, other) = (harness.rmw(&SET_NX, (QUORUM, QUORUM)), value(1, b"other"));
    harness.reply_as_replica(2, &other);
    assert_eq!(priority_messages(&harness), []);
    harness.reply_as_replica(3, &other);
    assert_eq!(priority_messages(&harness), [(2, true), (3, true)]);
    harness.reply_as_replica(2, &other);
    harness.reply_as_replica(2, &other);
    harness.commit_batch(true);
    assert!(matches!(harness.outcome(tag), Outcome::RmwDone(_)));
    assert_eq!(priority_messages(&harness), [(2, true), (3, true), (2, false), (3, false)]);
}

#[test]
fn a_replica_rejects_transactions_until_the_primary_that_has_priority_releases_it() {
    let mut harness = Harness::new();
    receive_priority(&mut harness, 3, true);
    assert!(rejects_transaction(&mut harness));
    receive_priority(&mut harness, 2, false);
    assert!(rejects_transaction(&mut harness), "another node cannot release the priority");
    receive_priority(&mut harness, 3, false);
    assert!(!rejects_transaction(&mut harness));
}

#[test]
fn priority_ends_when_it_expires_or_its_primary_is_down() {
    for is_down in [false, true] {
        let mut harness = Harness::new();
        receive_priority(&mut harness, 3, true);
        if is_down {
            harness.disconnect(3);
        } else {
            harness.now.mono = harness.now.mono + harness.core.env.config.stall_timeout;
        }
        assert!(!rejects_transaction(&mut harness));
    }
}
