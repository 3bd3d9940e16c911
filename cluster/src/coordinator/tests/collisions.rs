//! Tests of how a coordinator keeps its own transactions from overwriting each other while a key's quorum needs
//! fallbacks. Two such transactions would write the same counter cell, or give two list elements the same ID.

use gyre_storage::Record;

use super::transactions::{COMMITTED, part};
use super::{Harness, QUORUM};
use crate::coordinator::{CommitRequest, ReadPoint, Tag};
use crate::message::{Message, RequestId};
use crate::node::NodeId;
use crate::outcome::{AbortCause, Outcome};

const NODE_COUNT: u64 = 6;

/// Returns a harness whose node does not store the key.
fn harness() -> Harness {
    Harness::with_nodes(NODE_COUNT, |replicas| !replicas.contains(&NodeId(1)))
}

impl Harness {
    fn disconnect_two_replicas(&mut self) {
        self.replicas.clone().iter().take(2).for_each(|node| self.disconnect(node.0));
    }

    /// Runs the commit of a transaction that has read the key after `read_point`, and writes it. All peers agree.
    fn commit_after(&mut self, read_point: ReadPoint, retry_id: Option<RequestId>) -> Tag {
        let request = CommitRequest::new(vec![part(&self.key, &Record::ABSENT, true)], (QUORUM, QUORUM));
        let (tag, read_point) = (self.tag(), Some(read_point));
        let request =
            CommitRequest { has_fresh_reads: true, read_point, retry_id, has_conflicted: true, ..request };
        self.shell.sent.clear();
        self.core.commit(&mut self.shell, self.now, tag, request);
        for node in (2..=NODE_COUNT).cycle().take(30) {
            self.commit_batch();
            if self.is_pending(tag) && !self.pending_requests(node).is_empty() {
                self.reply(node, |message, request| match message {
                    Message::Prepare { .. } => Message::Prepared { request },
                    _ => Message::Voted { request, reply: COMMITTED },
                });
            }
        }
        tag
    }

    #[track_caller]
    fn assert_commits_after_new_reads(&mut self, retry_id: Option<RequestId>) {
        let tag = self.commit_after(self.core.read_point(), retry_id);
        assert_eq!(self.outcome(tag), Outcome::Committed);
    }
}

#[test]
fn a_transaction_conflicts_with_a_commit_since_its_reads_and_then_has_priority() {
    let mut harness = harness();
    harness.disconnect_two_replicas();
    let read_point = harness.core.read_point();
    harness.assert_commits_after_new_reads(None);
    let slow = harness.commit_after(read_point, None);
    assert!(matches!(harness.outcome(slow), Outcome::Aborted { cause: AbortCause::Conflict, .. }));
    let younger = harness.commit_after(harness.core.read_point(), None);
    assert!(matches!(harness.outcome(younger), Outcome::Aborted { cause: AbortCause::Yielded, .. }));
    harness.assert_commits_after_new_reads(Some(harness.expect_aborted(slow)));
}

/// Its rows carry the writer ID of a healthy cluster, but would not reach a majority of the replicas.
#[test]
fn a_transaction_that_has_read_before_an_outage_does_not_commit_through_fallbacks() {
    let mut harness = harness();
    let read_point = harness.core.read_point();
    harness.disconnect_two_replicas();
    let tag = harness.commit_after(read_point, None);
    harness.assert_commits_after_new_reads(Some(harness.expect_aborted(tag)));
}

#[test]
fn a_transaction_that_replicas_validate_is_not_aborted_by_the_failure_of_a_peer() {
    let mut harness = harness();
    let read_point = harness.core.read_point();
    harness.disconnect(harness.replicas[0].0);
    let tag = harness.commit_after(read_point, None);
    assert_eq!(harness.outcome(tag), Outcome::Committed);
}
