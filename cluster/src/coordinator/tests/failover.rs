//! Tests of failover: what happens to a read-modify-write (RMW) if the primary to which it was first
//! forwarded declines to execute it, shuts down, crashes, or becomes unresponsive.

use std::time::Duration;

use gyre_storage::{Body, Cell, ElementId, ElementKind, Hlc, KeyRef, Patch, Record, Row, Version};

use super::rmw::SET_NX;
use super::{Harness, LINK, ONE, PEER_REQUEST_ID, QUORUM, REQUESTED_AT, timeout, value, version};
use crate::level::Consistency;
use crate::message::{CasMode, Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::rmw::{Rmw, RmwReply, put_command};

const ADD: Rmw<'static> = Rmw::Add { delta: 1 };
const APPEND: Rmw<'static> = Rmw::Append { value: b"!", bytes_max: 100 };

/// Returns a harness with four nodes. Node 1, which runs the coordinator under test, is not a replica of the
/// key. Node 2 is the key's primary, and node 3 is the next replica in the preference list.
fn harness() -> Harness {
    Harness::with_nodes(4, |replicas| {
        replicas[..2] == [NodeId(2), NodeId(3)] && !replicas.contains(&NodeId(1))
    })
}

/// Whether the RMW that was forwarded to `node` is marked as a failover, which means that a former primary
/// may have applied it. Returns `None` if no RMW was forwarded to `node`.
fn forwarded_as_failover(harness: &Harness, node: u64) -> Option<bool> {
    match harness.pending_requests(node)[..] {
        [(_, Message::Rmw { former_primary, .. })] => Some(former_primary.is_some()),
        _ => None,
    }
}

/// Delivers the reply in which `node` declines to act as primary for the RMW that was forwarded to it.
fn decline(harness: &mut Harness, node: u64) {
    harness.reply(node, |_, request| Message::Failed { request, reason: Reason::Declined });
}

#[test]
fn if_the_first_replica_declines_the_second_becomes_primary() {
    for rmw in [APPEND, ADD] {
        let mut harness = harness();
        let tag = harness.rmw(&rmw, (QUORUM, QUORUM));
        decline(&mut harness, 2);
        assert_eq!(forwarded_as_failover(&harness, 3), Some(false), "the first replica has applied nothing");
        decline(&mut harness, 3);
        assert_eq!(harness.outcome(tag), Outcome::Failed(Failure::NoPrimary));
        assert_eq!(harness.shell.sent.len(), 2);
    }
}

#[test]
fn an_rmw_goes_to_the_next_replica_if_its_primary_shuts_down_gracefully_without_answering() {
    let mut harness = harness();
    let (first, second) = (harness.rmw(&ADD, (ONE, ONE)), harness.rmw(&ADD, (ONE, ONE)));
    harness.reply(2, |_, request| Message::RmwResult {
        request,
        receipt: None,
        result: Ok(RmwReply::Integer(1)),
    });
    harness.core.peer_closing(&mut harness.shell, harness.now, NodeId(3));
    assert!(harness.is_pending(second), "the RMW was forwarded to node 2, not to node 3");
    harness.core.peer_closing(&mut harness.shell, harness.now, NodeId(2));
    harness.disconnect(2);
    assert_eq!(harness.outcome(first), Outcome::RmwDone(RmwReply::Integer(1)));
    assert_eq!(forwarded_as_failover(&harness, 3), Some(false));
    assert!(harness.is_pending(second));
}

#[test]
fn an_rmw_fails_over_at_most_once_and_an_increment_never_fails_over() {
    let mut harness = harness();
    let increment = harness.rmw(&ADD, (QUORUM, QUORUM));
    // An RMW that reads at the level ONE does not fail over either.
    let append_at_level_one = harness.rmw(&APPEND, (ONE, QUORUM));
    let append = harness.rmw(&APPEND, (QUORUM, QUORUM));
    harness.stall_links([2]);
    harness.run_for(harness.core.env.config.stall_timeout + Duration::from_millis(50));
    assert_eq!(
        (harness.outcome(increment), harness.outcome(append_at_level_one)),
        (timeout(2, 0), timeout(2, 0))
    );
    assert_eq!(forwarded_as_failover(&harness, 3), Some(true));
    // Node 3 has applied nothing, but node 2 may have applied the RMW.
    decline(&mut harness, 3);
    assert_eq!(harness.outcome(append), timeout(2, 0));
}

#[test]
fn a_command_that_may_have_crashed_its_primary_is_not_sent_to_the_next_replica() {
    let mut harness = harness();
    let in_flight = harness.rmw(&APPEND, (QUORUM, QUORUM));
    harness.disconnect(2);
    assert_eq!((harness.outcome(in_flight), forwarded_as_failover(&harness, 3)), (timeout(2, 0), None));
    harness.rmw(&APPEND, (QUORUM, QUORUM));
    assert_eq!(forwarded_as_failover(&harness, 3), Some(false), "later commands go to the next replica");
}

/// Returns a harness in which node 2 has sent node 1 an RMW that has failed over from node 3. As the new
/// primary, node 1 has fenced node 3, and has then read `record` from a quorum.
fn harness_after_failover(rmw: Rmw<'_>, record: &Record) -> Harness {
    let mut harness = Harness::new();
    harness.shell.record = Some(record.clone());
    harness.disconnect(3);
    harness.receive_rmw(2, rmw, (QUORUM, QUORUM), true);
    assert_eq!(harness.shell.fenced_until, REQUESTED_AT);
    let fence = harness.pending_requests(2).remove(0);
    assert!(matches!(fence, (0, Message::Failover { requested_at: REQUESTED_AT, .. })), "{fence:?}");
    harness.shell.sent[0].is_answered = true;
    harness.reply_as_replica(2, record);
    harness
}

#[test]
fn the_new_primary_applies_an_rmw_that_the_former_primary_has_not_applied() {
    let record = value(REQUESTED_AT.0 - 1, b"old");
    let mut harness = harness_after_failover(APPEND, &record);
    harness.reply_as_replica(2, &record);
    harness.commit_batch();
    let result = Ok(RmwReply::Integer(4));
    assert!(
        matches!(&harness.responses()[..], [Message::RmwResult { request: PEER_REQUEST_ID, result: sent, .. }] if *sent == result)
    );
}

#[test]
fn an_rmw_that_may_have_been_applied_is_not_applied_again() {
    let harness = harness_after_failover(SET_NX, &value(REQUESTED_AT.0 + 1, b"mine"));
    let reason = Reason::Timeout { needed: 2, acked: 0 };
    assert_eq!(harness.responses(), [Message::Failed { request: PEER_REQUEST_ID, reason }]);
    assert!(harness.shell.row_batch.is_empty() && harness.shell.locks.is_empty());
}

fn assert_outcome_is_unknown(harness: &Harness) {
    let reason = Reason::Timeout { needed: 2, acked: 0 };
    assert_eq!(harness.responses(), [Message::Failed { request: PEER_REQUEST_ID, reason }]);
}

#[test]
fn a_replica_that_has_missed_the_fence_does_not_count_toward_the_read_quorum() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"old"));
    harness.shell.full_queues.insert(harness.replicas[(local_index(&harness) + 2) % 3]);
    harness.receive_rmw(2, APPEND, (QUORUM, QUORUM), true);
    harness.shell.full_queues.clear();
    let fenced_peer = harness.shell.sent.remove(0).to.0;
    harness.reply_with_storage_error(fenced_peer);
    assert_outcome_is_unknown(&harness);
}

fn local_index(harness: &Harness) -> usize {
    harness.replicas.iter().position(|replica| *replica == NodeId(1)).unwrap()
}

/// Both replicas have the same members, because node 1 never stored the member that the first attempt removed.
#[test]
fn the_new_primary_notices_that_the_former_primary_has_removed_an_element_that_it_never_stored() {
    let record_of = |patch: Patch, hlc| {
        let (key, patch) = (KeyRef::new(0, b"k"), patch.into_bytes());
        Record::from_row(&Row {
            key,
            cell: Cell::Patch,
            version: version(hlc),
            expiry: None,
            body: Body::Value(&patch),
        })
    };
    let (mut addition, mut removal, mut commands) = (Patch::default(), Patch::default(), Vec::new());
    addition.put(ElementId::from_name(ElementKind::Set, b"a"), b"a", b"");
    removal.delete(ElementId::from_name(ElementKind::Set, b"b"));
    put_command(&mut commands, b"srem", [&b"b"[..]].into_iter());
    let local = record_of(addition, 1);
    let remote = local.merge(&record_of(removal, REQUESTED_AT.0 + 1));
    assert_eq!(local.digest(), remote.digest());
    let mut harness = Harness::new();
    harness.shell.record = Some(local);
    harness.disconnect(3);
    harness.receive_rmw(2, Rmw::Collection { commands: &commands }, (QUORUM, QUORUM), true);
    harness.shell.sent.remove(0);
    for _ in 0..4 {
        if !harness.pending_requests(2).is_empty() {
            harness.reply_as_replica(2, &remote);
        }
        harness.commit_batch();
    }
    assert_outcome_is_unknown(&harness);
}

/// An `RPUSH` has failed over from node 3 to node 1. Node 2 may have accepted node 3's compare-and-set,
/// although node 3 never received the acknowledgment and so did not store the row. If node 3 were then
/// allowed to accept node 1's compare-and-set, the element would be pushed twice. Node 1 therefore sends its
/// compare-and-set only to node 2. The simulation found this bug with seeds 3005 and 3060 on five nodes.
#[test]
fn the_former_primary_is_not_asked_to_accept_an_rpush_that_has_failed_over() {
    let mut commands = Vec::new();
    put_command(&mut commands, b"rpush", [&b"job"[..]].into_iter());
    let mut harness = Harness::new();
    harness.shell.record = Some(Record::ABSENT);
    harness.receive_rmw(2, Rmw::Collection { commands: &commands }, (QUORUM, QUORUM), true);
    let contacted_peer = harness.shell.sent.last().unwrap().to.0;
    // Discard the `Failover` messages to nodes 2 and 3, which need no reply.
    harness.shell.sent.drain(..2);
    harness.reply_as_replica(contacted_peer, &Record::ABSENT);
    assert!(matches!(harness.pending_requests(2)[..], [(_, Message::Cas { .. })]));
    assert!(harness.pending_requests(3).is_empty());
}

#[test]
fn a_replica_rejects_the_cas_of_a_fenced_primary() {
    let mut harness = Harness::new();
    harness.shell.record = Some(Record::ABSENT);
    let key_name = harness.key.clone();
    let key = KeyRef::new(0, key_name.as_bytes());
    let receive = |harness: &mut Harness, message| {
        harness.core.receive(&mut harness.shell, harness.now, NodeId(2), LINK, message);
    };
    receive(&mut harness, Message::Failover { key_hash: key.hash64(), requested_at: REQUESTED_AT });
    let row = Row {
        key,
        cell: Cell::Register,
        version: Version { hlc: Hlc(REQUESTED_AT.0 + 9), node: 2 },
        expiry: None,
        body: Body::string(b"v", None),
    };
    for requested_at in [REQUESTED_AT, Hlc(REQUESTED_AT.0 + 1)] {
        let (request, expected_digest) = (RequestId(requested_at.0), Record::ABSENT.digest());
        receive(
            &mut harness,
            Message::Cas {
                request,
                requested_at,
                expected_digest,
                mode: CasMode::Store,
                primary_index: 0,
                quorum_mode: crate::level::QuorumMode::Strict,
                row,
            },
        );
    }
    harness.commit_batch();
    // Only the compare-and-set that was requested after the time of the fence is accepted. The other one gets
    // two replies: a `Failover` message, which informs its sender of the fence, and a conflict.
    let (rejected, accepted) = (RequestId(REQUESTED_AT.0), RequestId(REQUESTED_AT.0 + 1));
    let applied = Message::Applied { request: accepted };
    let fence = Message::Failover { key_hash: key.hash64(), requested_at: REQUESTED_AT };
    assert_eq!(harness.responses(), [fence, Message::Conflict { request: rejected }, applied]);
}

#[test]
fn a_former_primary_rejects_an_rmw_that_has_already_failed_over_to_another_node() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"old"));
    harness.shell.fenced_until = REQUESTED_AT;
    harness.receive_forwarded_rmw(2, APPEND, (QUORUM, Consistency::Quorum));
    let reason = Reason::Declined;
    assert_eq!(harness.responses(), [Message::Failed { request: PEER_REQUEST_ID, reason }]);
    assert!(harness.shell.sent.is_empty() && harness.shell.locks.is_empty());
}

/// If the command failed over, the new primary would not see a row that only fallbacks store, and would
/// apply the command a second time.
#[test]
fn a_primary_that_needs_fallbacks_for_a_quorum_declines_a_command_that_may_fail_over() {
    let mut harness =
        Harness::with_nodes(6, |replicas| replicas[0] == NodeId(1) && !replicas.contains(&NodeId(6)));
    harness.replicas.clone()[1..].iter().for_each(|replica| harness.disconnect(replica.0));
    let key_name = harness.key.clone();
    let forwarded_rmw = |may_fail_over, deadline| Message::Rmw {
        request: PEER_REQUEST_ID,
        key: gyre_storage::KeyRef::new(0, key_name.as_bytes()),
        deadline,
        requested_at: REQUESTED_AT,
        former_primary: None,
        may_fail_over,
        levels: (QUORUM, QUORUM).into(),
        rmw: APPEND,
    };
    harness.receive_from(6, forwarded_rmw(true, harness.now.wall));
    assert_eq!(harness.responses(), [Message::Failed { request: PEER_REQUEST_ID, reason: Reason::Declined }]);
    assert!(harness.shell.sent.is_empty());
    // The primary does execute a command that cannot fail over.
    harness.receive_from(6, forwarded_rmw(false, harness.now.wall));
    assert!(harness.responses().len() == 1 && !harness.shell.sent.is_empty(), "fallbacks are used");
}

#[test]
fn all_peers_together_forward_at_most_half_of_the_operations_that_a_primary_accepts() {
    // The harness has a limit of 8 operations.
    for (node_count, share) in [(3, 2), (5, 1)] {
        let mut harness = Harness::with_nodes(node_count, |replicas| replicas[0] == NodeId(2));
        for _ in 0..share {
            assert!(!harness.core.is_at_forwarding_limit());
            harness.rmw(&APPEND, (QUORUM, QUORUM));
        }
        assert!(harness.core.is_at_forwarding_limit());
        harness.disconnect(2);
        assert!(!harness.core.is_at_forwarding_limit());
    }
}
