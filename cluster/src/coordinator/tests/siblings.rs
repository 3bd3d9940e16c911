//! Tests of how a key's primary executes `VC.SET`, the write that keeps concurrent values as siblings: which
//! records the primary reads and merges, and which rows it writes.

use super::{Harness, QUORUM, WALL_CLOCK, unavailable, value, version};
use crate::coordinator::Tag;
use crate::message::Message;
use crate::outcome::Outcome;
use crate::rmw::context::CausalContext;
use crate::rmw::{Rmw, RmwError, RmwReply, SIBLINGS_WARN_THRESHOLD, SiblingAlert};

use gyre_storage::siblings::{Dot, Sibling, SiblingSet};
use gyre_storage::{Body, Cell, KeyRef, Record, Row, ValueView, Version};

/// The actor ID of the node under test, which identifies the sibling cell that this node writes.
const ACTOR: u64 = 11;

fn set_sibling(harness: &mut Harness, context: &CausalContext, value: &[u8]) -> Tag {
    let mut bytes = Vec::new();
    context.encode(&mut bytes);
    harness.rmw(&Rmw::SetSibling { context: &bytes, value, expiry: None }, (QUORUM, QUORUM))
}

/// Writes a sibling with an empty causal context while all replicas hold the same record, and lets all
/// replicas acknowledge the write.
fn set_sibling_on_all_replicas(harness: &mut Harness) -> Tag {
    let tag = set_sibling(harness, &empty_context(), b"value");
    let stored_record = harness.shell.record.clone().unwrap();
    let peer = harness.pending_requests(2).first().map_or(3, |_| 2);
    harness.reply_as_replica(peer, &stored_record);
    harness.commit_batch();
    harness.reply_as_replica(2, &stored_record);
    harness.reply_as_replica(3, &stored_record);
    tag
}

fn empty_context() -> CausalContext {
    CausalContext::default()
}

/// A record with one sibling, `value`, in the cell of `actor`.
fn sibling_record(actor: u64, hlc: u64, base: Version, value: &'static [u8]) -> Record {
    let mut set = SiblingSet::default();
    set.put(Sibling::new(Dot { timestamp: hlc, actor }, None, value));
    let mut bytes = Vec::new();
    set.encode(&mut bytes);
    Record::from_row(&Row {
        key: KeyRef::new(0, b""),
        cell: Cell::Siblings { actor },
        version: version(hlc),
        expiry: None,
        body: Body::Siblings { base, set: &bytes },
    })
}

fn sibling_values(record: &Record) -> Vec<&[u8]> {
    let bytes = |view| if let ValueView::Bytes(bytes) = view { bytes } else { b"a number" };
    record.siblings(WALL_CLOCK).into_iter().map(|sibling| bytes(sibling.value)).collect()
}

const DONE: Outcome = Outcome::RmwDone(RmwReply::Done);

#[test]
fn a_write_merges_the_siblings_from_other_replicas_and_waits_for_the_local_commit() {
    let mut harness = Harness::new();
    let peer_record = sibling_record(99, 7, Version::ZERO, b"theirs");
    let tag = set_sibling(&mut harness, &empty_context(), b"ours");
    let peer = harness.shell.sent[0].to.0;
    harness.reply_as_replica(peer, &peer_record);
    // The digests differ, so this node first fetches the peer's record and repairs its own copy.
    harness.reply_as_replica(peer, &peer_record);
    harness.commit_batch();
    assert_eq!(harness.shell.row_batch.len(), 1);
    harness.reply_as_replica(2, &peer_record);
    harness.reply_as_replica(3, &peer_record);
    assert!(
        harness.is_pending(tag) && !harness.shell.locks.is_empty(),
        "two replicas have the row, but this node has not stored it"
    );
    harness.commit_batch();
    assert_eq!(harness.outcome(tag), DONE);
    assert!(harness.shell.locks.is_empty());
    let record = harness.shell.record.clone().unwrap();
    assert_eq!(sibling_values(&record), [&b"ours"[..], b"theirs"]);
    assert_eq!(record.sibling_cells().map(|cell| cell.actor).collect::<Vec<_>>(), [ACTOR]);
}

#[test]
fn consecutive_writes_with_an_empty_context_each_add_a_sibling() {
    let mut harness = Harness::new();
    for count in 1..=5 {
        let tag = set_sibling_on_all_replicas(&mut harness);
        assert_eq!(harness.outcome(tag), DONE);
        assert_eq!(sibling_values(&harness.shell.record.clone().unwrap()).len(), count);
    }
}

#[test]
fn a_fallback_keeps_the_siblings_that_it_wrote_earlier_even_if_the_replicas_lack_them() {
    let mut harness = Harness::with_nodes(6, |replicas| !replicas.contains(&super::NodeId(1)));
    // A peer believes that all replicas are down, and forwards a `VC.SET` to this node. This node considers
    // the replicas alive and reads from them, but they lack the sibling cell that this node wrote earlier.
    let own_record = sibling_record(ACTOR, 7, Version::ZERO, b"before");
    harness.shell.record = Some(own_record);
    let mut bytes = Vec::new();
    empty_context().encode(&mut bytes);
    let rmw = Rmw::SetSibling { context: &bytes, value: b"after", expiry: None };
    harness.receive_forwarded_rmw(6, rmw, (QUORUM, QUORUM));
    for _ in 0..4 {
        for node in 2..=6 {
            while !harness.pending_requests(node).is_empty() {
                harness.reply_as_replica(node, &Record::ABSENT);
            }
        }
        harness.commit_batch();
    }
    let record = harness.shell.record.clone().unwrap();
    assert_eq!(sibling_values(&record), [&b"after"[..], b"before"]);
}

#[test]
fn a_node_whose_store_has_failed_writes_no_siblings() {
    let mut harness = Harness::new();
    harness.shell.has_store_failed = true;
    let tag = set_sibling(&mut harness, &empty_context(), b"value");
    assert_eq!(harness.outcome(tag), unavailable(2, 0));
    assert!(harness.shell.locks.is_empty() && harness.shell.sent.is_empty());
}

#[test]
fn the_written_row_is_newer_than_every_version_in_the_causal_context() {
    let mut harness = Harness::new();
    let future_hlc = (WALL_CLOCK.0 + 400) << 16;
    let context = CausalContext::of(&value(future_hlc, b"set elsewhere"));
    let stored_record = value(5, b"older");
    harness.shell.record = Some(stored_record.clone());
    set_sibling(&mut harness, &context, b"new");
    let peer = harness.shell.sent[0].to.0;
    harness.reply_as_replica(peer, &stored_record);
    let written_record = &harness.shell.row_batch[0].1;
    let cell = written_record.sibling_cells().next().unwrap();
    assert_eq!(cell.base, version(future_hlc), "the cell is based on the version in the context");
    assert!(cell.version > version(future_hlc));
    harness.commit_batch();
    assert_eq!(
        sibling_values(&harness.shell.record.clone().unwrap()),
        [b"new"],
        "the stored value is superseded, because it is older than the version in the context"
    );
}

#[test]
fn a_context_whose_version_is_too_far_in_the_future_is_rejected() {
    for (ahead_ms, is_rejected) in [(400, false), (600, true), (u64::MAX >> 20, true)] {
        let mut harness = Harness::new();
        let context = CausalContext::of(&value((WALL_CLOCK.0 + ahead_ms) << 16, b"set elsewhere"));
        let tag = set_sibling(&mut harness, &context, b"new");
        let peer = harness.shell.sent[0].to.0;
        harness.reply_as_replica(peer, &Record::ABSENT);
        assert_eq!(
            harness.pending_requests(2).iter().any(|(_, message)| matches!(message, Message::Apply { .. })),
            !is_rejected
        );
        if !is_rejected {
            harness.commit_batch();
            harness.reply_as_replica(2, &Record::ABSENT);
        }
        let expected = if is_rejected { Outcome::Rejected(RmwError::ContextAheadOfClock) } else { DONE };
        assert_eq!(harness.outcome(tag), expected, "{ahead_ms} ms");
        assert!(harness.shell.locks.is_empty());
    }
}

#[test]
fn a_write_that_reaches_the_sibling_warning_threshold_raises_an_alert_and_is_counted() {
    let mut harness = Harness::new();
    for count in 1..=SIBLINGS_WARN_THRESHOLD {
        set_sibling_on_all_replicas(&mut harness);
        assert_eq!(harness.shell.sibling_alerts.len(), usize::from(count == SIBLINGS_WARN_THRESHOLD));
    }
    assert_eq!(harness.shell.sibling_alerts, [SiblingAlert::Many { sibling_count: SIBLINGS_WARN_THRESHOLD }]);
    assert_eq!(harness.core.statistics().writes_with_many_siblings, 1);
}
