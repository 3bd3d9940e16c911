//! Tests of how a node, in its role as a replica, serves the requests that coordinators on other nodes send
//! to it.

use super::{Harness, LINK, REQUESTED_AT, WALL_CLOCK, value};
use crate::coordinator::LinkId;
use crate::coordinator::scan::PREFIX_END;
use crate::level::Consistency;
use crate::message::{CasMode, HintTargets, Message, Reason, RequestId, ScanRange};
use crate::node::NodeId;
use crate::rmw::Rmw;
use crate::topology::DatabaseRange;

use gyre_storage::{Body, Cell, Hlc, KeyRef, KeysPage, Record, Row, Version};

const REQUEST: RequestId = RequestId(5);
const KEY: KeyRef<'static> = KeyRef::at_position(0, b"k", 1);

fn row(hlc: u64) -> Row<'static> {
    let version = Version { hlc: Hlc(hlc), node: 2 };
    Row { key: KEY, cell: Cell::Register, version, expiry: None, body: Body::Value(b"v") }
}

fn receive(harness: &mut Harness, message: Message<'_>) {
    harness.core.receive(&mut harness.shell, harness.now, NodeId(2), LINK, message);
}

#[test]
fn a_row_is_acknowledged_once_it_is_stored() {
    let mut harness = Harness::new();
    receive(&mut harness, Message::Apply { request: REQUEST, row: row(1), hints: HintTargets::NONE });
    assert!(harness.responses().is_empty());
    harness.commit_batch();
    assert_eq!(harness.responses(), [Message::Applied { request: REQUEST }]);
}

#[test]
fn a_row_that_could_not_be_stored_is_rejected() {
    let mut harness = Harness::new();
    receive(&mut harness, Message::Apply { request: REQUEST, row: row(1), hints: HintTargets::NONE });
    harness.fail_batch();
    assert_eq!(harness.responses(), [Message::Failed { request: REQUEST, reason: Reason::Storage }]);
    assert_eq!(harness.core.unfinished_operations(), 0);
}

#[test]
fn a_replica_answers_record_and_digest_requests_from_memory_or_from_disk() {
    let record = value(7, b"w");
    let mut harness = Harness::new();
    for is_on_disk in [false, true] {
        harness.shell.record = (!is_on_disk).then(|| record.clone());
        receive(&mut harness, Message::Read { request: REQUEST, level: super::QUORUM.into(), key: KEY });
        let (level, scope) = (super::QUORUM.into(), crate::message::DigestScope::Contents);
        receive(&mut harness, Message::Digest { request: REQUEST, level, scope, key: KEY });
        for completion in std::mem::take(&mut harness.shell.disk_reads) {
            harness.core.on_local_record(&mut harness.shell, harness.now, completion, Some(record.clone()));
        }
        let found = Message::Found { request: REQUEST, record: record.clone() };
        let digest_reply = Message::DigestReply { request: REQUEST, digest: record.digest() };
        assert_eq!(harness.responses(), [found, digest_reply]);
        harness.shell.responses.clear();
    }
    harness.shell.record = None;
    receive(&mut harness, Message::Read { request: REQUEST, level: super::QUORUM.into(), key: KEY });
    let completion = harness.shell.disk_reads.remove(0);
    harness.core.on_local_record(&mut harness.shell, harness.now, completion, None);
    assert_eq!(harness.responses(), [Message::Failed { request: REQUEST, reason: Reason::Storage }]);
}

#[test]
fn a_repair_stores_every_row_and_is_acknowledged_at_most_once() {
    let rows = value(7, b"w").merge(&super::counter(1, 8, super::version(7), 3));
    let mut harness = Harness::new();
    receive(&mut harness, Message::MergeRows { request: REQUEST, key: KEY, record: rows.clone() });
    assert_eq!(harness.shell.row_batch.len(), 2);
    harness.commit_batch();
    assert_eq!(harness.responses(), [Message::Applied { request: REQUEST }]);
    assert_eq!(harness.shell.record, Some(rows.clone()));
    // `RequestId::NONE` means that the sender wants no reply.
    receive(&mut harness, Message::MergeRows { request: RequestId::NONE, key: KEY, record: rows });
    harness.commit_batch();
    assert_eq!(harness.responses().len(), 1);
    // A repair without rows is acknowledged immediately.
    receive(&mut harness, Message::MergeRows { request: REQUEST, key: KEY, record: Record::ABSENT });
    assert_eq!(harness.responses().len(), 2);
}

#[test]
fn a_flushdb_request_stores_its_version_and_advances_the_clock() {
    let mut harness = Harness::new();
    let version = Version { hlc: Hlc::from_millis(WALL_CLOCK.0 + 300), node: 2 };
    let databases = DatabaseRange::single(4);
    receive(&mut harness, Message::Flush { request: REQUEST, databases, version });
    let (completion, flushed_databases, flush_version) = harness.shell.flushes[0];
    assert_eq!((flushed_databases, flush_version), (databases, version));
    assert!(harness.clock.stamp(WALL_CLOCK) > version.hlc);
    harness.core.on_applied(&mut harness.shell, harness.now, completion, Ok(()));
    assert_eq!(harness.responses(), [Message::Flushed { request: REQUEST }]);
}

#[test]
fn a_clock_request_is_answered_with_the_current_hlc_timestamp() {
    let mut harness = Harness::new();
    let clock = harness.clock.stamp(WALL_CLOCK);
    receive(&mut harness, Message::ClockRead { request: REQUEST });
    assert_eq!(harness.responses(), [Message::ClockReply { request: REQUEST, clock }]);
}

#[test]
fn the_page_limits_in_the_scan_request_of_a_peer_are_clamped() {
    let mut harness = Harness::new();
    let range = ScanRange { db: 0, from: 3, end: u64::MAX, keys_max: u32::MAX, bytes_max: u32::MAX };
    receive(&mut harness, Message::Scan { request: REQUEST, range });
    for (_, clamped_range) in &harness.shell.scans {
        assert_eq!((clamped_range.from, clamped_range.end), (3, PREFIX_END));
        assert!(clamped_range.keys_max <= 200_000 && clamped_range.bytes_max <= 4 << 20);
    }
    let (completion, page) = (harness.shell.scans[0].0, KeysPage { keys: Vec::new(), next: Some(9) });
    harness.core.on_scanned(&mut harness.shell, harness.now, completion, Some(page.clone()));
    let expected_reply = Message::Scanned { request: REQUEST, page };
    assert_eq!(harness.responses(), [expected_reply]);
}

#[test]
fn replies_to_unknown_requests_are_ignored() {
    let mut harness = Harness::new();
    for request in [REQUEST, RequestId::NONE, RequestId(u64::MAX)] {
        receive(&mut harness, Message::Applied { request });
        receive(&mut harness, Message::Found { request, record: Record::ABSENT });
        receive(&mut harness, Message::Failed { request, reason: Reason::Storage });
    }
    assert!(harness.responses().is_empty() && harness.shell.finished.is_empty());
}

/// Delivers a compare-and-set (CAS) from node 2, for a row that node 2 has computed from `record`.
fn receive_cas(harness: &mut Harness, record: &Record, mode: CasMode) {
    let replicas = harness.core.env.ring.replicas(KeyRef::new(0, harness.key.as_bytes()).slot());
    let index = replicas.iter().position(|&replica| replica == NodeId(2)).unwrap();
    receive_cas_from_index(harness, record, mode, u8::try_from(index).unwrap());
}

/// Like `receive_cas`, if node 2 has `primary_index` in the preference list of its own ring.
fn receive_cas_from_index(harness: &mut Harness, record: &Record, mode: CasMode, primary_index: u8) {
    let key_name = harness.key.clone();
    let row = Row { key: KeyRef::new(0, key_name.as_bytes()), ..row(WALL_CLOCK.0 << 16) };
    let (request, requested_at, expected_digest) = (REQUEST, row.version.hlc, record.digest());
    receive(
        harness,
        Message::Cas {
            request,
            requested_at,
            expected_digest,
            mode,
            primary_index,
            quorum_mode: crate::level::QuorumMode::Strict,
            row,
        },
    );
}

const APPLIED: Message<'static> = Message::Applied { request: REQUEST };
const CONFLICT: Message<'static> = Message::Conflict { request: REQUEST };

#[test]
fn a_replica_accepts_a_cas_only_if_its_record_has_the_expected_digest() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"old"));
    receive_cas(&mut harness, &value(2, b"other"), CasMode::Store);
    assert_eq!((harness.responses(), harness.shell.row_batch.len()), (vec![CONFLICT], 0));
    receive_cas(&mut harness, &value(1, b"old"), CasMode::Store);
    assert_eq!((harness.responses().len(), harness.shell.locks.len()), (1, 1), "the row is not stored yet");
    harness.commit_batch();
    assert_eq!(harness.responses(), [CONFLICT, APPLIED]);
    // A duplicate of the accepted CAS is acknowledged again.
    receive_cas(&mut harness, &value(1, b"old"), CasMode::Store);
    assert_eq!(harness.responses(), [CONFLICT, APPLIED, APPLIED]);
    assert!(harness.shell.locks.is_empty());
    // A CAS is rejected while the outcome of a newer read-modify-write is unknown, because the row of that
    // read-modify-write may still arrive.
    harness.shell.newest_in_doubt_hlc = Hlc(u64::MAX);
    let (current_record, key_name) =
        (harness.shell.record.clone().unwrap(), harness.key.clone().into_bytes());
    let next_row = Row { key: KeyRef::new(0, &key_name), ..row((WALL_CLOCK.0 << 16) + 1) };
    receive(
        &mut harness,
        Message::Cas {
            request: REQUEST,
            requested_at: next_row.version.hlc,
            expected_digest: current_record.digest(),
            mode: CasMode::Store,
            primary_index: 0,
            quorum_mode: crate::level::QuorumMode::Strict,
            row: next_row,
        },
    );
    assert_eq!(harness.responses()[3], CONFLICT);
}

#[test]
fn the_row_of_a_two_phase_cas_is_stored_only_after_the_decision_to_commit() {
    for is_commit in [true, false] {
        let mut harness = Harness::new();
        receive_cas(&mut harness, &Record::ABSENT, CasMode::Prepare);
        let prepared_id = match harness.responses()[..] {
            [Message::CasPrepared { request: REQUEST, prepared_id }] => prepared_id,
            ref other => panic!("{other:?}"),
        };
        assert!(harness.shell.row_batch.is_empty() && harness.shell.locks.len() == 1);
        receive(&mut harness, Message::CasDecision { request: REQUEST, prepared_id, is_commit });
        assert_eq!(harness.shell.row_batch.len(), usize::from(is_commit));
        if is_commit {
            // A duplicate decision arrives while the row is being stored.
            receive(&mut harness, Message::CasDecision { request: REQUEST, prepared_id, is_commit });
            assert_eq!((harness.responses().len(), harness.shell.row_batch.len()), (1, 1));
        }
        harness.commit_batch();
        assert_eq!(harness.responses()[1..].first(), is_commit.then_some(&APPLIED));
        assert!(harness.shell.locks.is_empty());
        // Another decision arrives when the row is no longer prepared. If the replica has dropped the row, it
        // reports a conflict, so that the primary sends the row again.
        receive(&mut harness, Message::CasDecision { request: REQUEST, prepared_id, is_commit: true });
        assert_eq!(harness.responses()[1..], [if is_commit { APPLIED } else { CONFLICT }]);
    }
}

/// The loss of the outbound link to the primary may be reported before the request is read from the inbound one.
#[test]
fn a_prepared_row_releases_its_lock_when_its_link_closes() {
    let mut harness = Harness::new();
    harness.disconnect(2);
    receive_cas(&mut harness, &Record::ABSENT, CasMode::Prepare);
    harness.core.link_closed(&mut harness.shell, harness.now, LinkId(LINK.0 + 1));
    assert_eq!(harness.shell.locks.len(), 1);
    harness.core.link_closed(&mut harness.shell, harness.now, LINK);
    assert!(harness.shell.locks.is_empty() && harness.shell.row_batch.is_empty());
}

#[test]
fn a_prepared_row_releases_its_lock_when_the_fence_rejects_its_decision() {
    let mut harness = Harness::new();
    receive_cas(&mut harness, &Record::ABSENT, CasMode::Prepare);
    let [Message::CasPrepared { prepared_id, .. }] = harness.responses()[..] else { panic!("not prepared") };
    harness.core.resume_at_epoch(2);
    receive(&mut harness, Message::CasDecision { request: REQUEST, prepared_id, is_commit: true });
    assert_eq!(harness.responses()[1..], [Message::Failed { request: REQUEST, reason: Reason::Declined }]);
    assert!(harness.shell.locks.is_empty() && harness.shell.row_batch.is_empty());
}

#[test]
fn competing_primaries_do_not_deadlock() {
    for (is_this_node_first, waiting_cas_count) in [(true, 0), (false, 1)] {
        let mut harness = Harness::with_nodes(3, |replicas| {
            (replicas[0] == NodeId(1)) == is_this_node_first && replicas[2] == NodeId(3)
        });
        // This node executes a forwarded increment as primary, and so holds the key's lock. Node 2 acts as
        // primary too, and sends a CAS for the same key.
        harness.receive_forwarded_rmw(2, Rmw::Add { delta: 1 }, (Consistency::Quorum, Consistency::Quorum));
        receive_cas(&mut harness, &Record::ABSENT, CasMode::Store);
        let conflict_count = harness.responses().iter().filter(|response| **response == CONFLICT).count();
        assert_eq!(
            conflict_count,
            1 - waiting_cas_count,
            "the CAS waits only if node 2 is first in the preference list"
        );
    }
}

/// Each node's ring lists the other node first. If each waited for the other, both RMWs would time out.
#[test]
fn competing_primaries_do_not_deadlock_if_their_rings_differ() {
    let mut harness = Harness::with_nodes(3, |replicas| replicas == [2, 1, 3].map(NodeId));
    harness.receive_forwarded_rmw(2, Rmw::Add { delta: 1 }, (Consistency::Quorum, Consistency::Quorum));
    assert!(matches!(harness.pending_requests(2)[..], [(_, Message::Cas { primary_index: 1, .. })]));
    receive_cas_from_index(&mut harness, &Record::ABSENT, CasMode::Store, 1);
    assert_eq!(harness.responses(), [CONFLICT], "the lower node ID wins the tie");
}

/// A primary repeats a CAS with `CasMode::Repeat` if the outcome of the first attempt is unknown. An
/// ordinary CAS would be rejected rather than wait for the key's lock in this situation, as
/// `competing_primaries_do_not_deadlock` shows.
#[test]
fn a_repeated_cas_waits_for_the_lock_even_if_the_lock_holder_is_first_in_the_preference_list() {
    let mut harness = Harness::with_nodes(3, |replicas| replicas[0] == NodeId(1) && replicas[2] == NodeId(3));
    harness.receive_forwarded_rmw(2, Rmw::Add { delta: 1 }, (Consistency::Quorum, Consistency::Quorum));
    receive_cas(&mut harness, &Record::ABSENT, CasMode::Repeat { ballot: REQUESTED_AT });
    assert_eq!(harness.responses(), []);
}

fn receive_cancellation(harness: &mut Harness, ballot: Hlc) {
    let key_name = harness.key.clone();
    receive(
        harness,
        Message::CancelCas { request: REQUEST, ballot, key: KeyRef::new(0, key_name.as_bytes()) },
    );
}

#[test]
fn a_cancellation_rejects_earlier_proposals_but_not_later_ones() {
    let (mut harness, ballot) = (Harness::new(), Hlc(REQUESTED_AT.0 + 10));
    receive_cancellation(&mut harness, ballot);
    receive_cas(&mut harness, &Record::ABSENT, CasMode::Store);
    receive_cas(&mut harness, &Record::ABSENT, CasMode::Repeat { ballot: Hlc(ballot.0 - 1) });
    receive_cas(&mut harness, &Record::ABSENT, CasMode::Repeat { ballot: Hlc(ballot.0 + 1) });
    harness.commit_batch();
    let conflict = Message::Conflict { request: REQUEST };
    assert_eq!(harness.responses(), [APPLIED, conflict.clone(), conflict, APPLIED]);
}

#[test]
fn a_cancellation_fails_while_an_accepted_row_is_not_committed() {
    let mut harness = Harness::new();
    receive_cas(&mut harness, &Record::ABSENT, CasMode::Store);
    receive_cancellation(&mut harness, Hlc(REQUESTED_AT.0 + 10));
    assert_eq!(harness.responses(), [Message::Conflict { request: REQUEST }]);
}

#[test]
fn a_repeated_cas_is_not_stored_below_a_newer_row_even_if_the_digest_matches() {
    let (mut harness, record) = (Harness::new(), value(REQUESTED_AT.0 + 1, b"newer"));
    harness.shell.record = Some(record.clone());
    receive_cas(&mut harness, &record, CasMode::Repeat { ballot: Hlc(REQUESTED_AT.0 + 2) });
    assert_eq!(harness.responses(), [Message::Superseded { request: REQUEST, by_rmw: true }]);
    assert!(harness.shell.row_batch.is_empty() && harness.shell.locks.is_empty());
}
