//! Tests of nodes whose stores cannot accept new values. A node with a full disk still serves reads; a node
//! with a failed store does not.

use gyre_storage::{KeyRef, Record, SlotSet};

use super::{ALL, Harness, ONE, QUORUM, unavailable, value};
use crate::gossip::StoreHealth;
use crate::message::{Levels, Message, Reason};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::rmw::{Rmw, RmwReply};

const LEVELS: Levels = Levels { read: QUORUM, write: QUORUM, quorum_mode: crate::level::QuorumMode::Sloppy };

fn disk_full(needed: usize, with_space: usize) -> Outcome {
    Outcome::Failed(Failure::DiskFull { needed, with_space })
}

#[test]
fn a_replica_with_a_full_disk_is_sent_no_new_values_and_a_fallback_stores_a_hint_for_it() {
    let mut harness = Harness::with_nodes(4, |replicas| replicas[0] == NodeId(1));
    let (full_replica, healthy_replica) = (harness.replicas[1], harness.replicas[2]);
    let fallback = (2..=4).map(NodeId).find(|node| !harness.replicas.contains(node)).unwrap();
    harness.core.set_disk_full(full_replica, true);
    let tag = harness.set(b"v", QUORUM);
    assert!(harness.pending_requests(full_replica.0).is_empty());
    let requests = harness.pending_requests(fallback.0);
    let [(_, Message::Apply { hints, .. })] = &requests[..] else { panic!("{requests:?}") };
    assert_eq!(hints.iter().collect::<Vec<_>>(), [full_replica]);
    harness.commit_batch();
    harness.reply_as_replica(healthy_replica.0, &Record::ABSENT);
    assert!(matches!(harness.outcome(tag), Outcome::Written(_)));
    // The node with the full disk has missed that write, so reads use other replicas. The node still receives
    // deletions, because they free space.
    harness.read(QUORUM);
    assert!(
        harness.pending_requests(full_replica.0).is_empty()
            && harness.pending_requests(healthy_replica.0).len() == 1
    );
    let (tag, key_name) = (harness.tag(), harness.key.clone());
    let key = KeyRef::new(0, key_name.as_bytes());
    harness.core.write(&mut harness.shell, harness.now, tag, key, None, None, QUORUM);
    harness.reply_as_replica(full_replica.0, &Record::ABSENT);
    assert!(harness.is_pending(tag), "an acknowledgment from a node with a full disk does not count");
    harness.core.set_disk_full(full_replica, false);
    harness.set(b"w", QUORUM);
    assert_eq!(harness.pending_requests(full_replica.0).len(), 1);
}

#[test]
fn with_too_many_full_disks_writes_fail_but_reads_and_deletions_succeed() {
    for is_local_disk_full in [true, false] {
        let mut harness = Harness::new();
        if is_local_disk_full {
            harness.core.set_store_health(StoreHealth::Full);
        } else {
            harness.core.set_disk_full(NodeId(3), true);
        }
        harness.core.set_disk_full(NodeId(2), true);
        let stored_record = value(7, b"old");
        harness.shell.record = Some(stored_record.clone());
        let set = harness.set(b"v", QUORUM);
        assert_eq!(harness.outcome(set), disk_full(2, 1));
        assert!(harness.shell.sent.is_empty());
        let append = harness.rmw(&Rmw::Append { value: b"v", bytes_max: 100 }, LEVELS);
        if is_local_disk_full {
            // This node's disk is full, so the command is forwarded to node 3, the only replica with free
            // space. Node 3 cannot reach a quorum either, and returns the same error.
            let reason = Reason::DiskFull { needed: 2, with_space: 1 };
            harness.reply(3, |_, request| Message::Failed { request, reason });
        }
        assert_eq!(harness.outcome(append), disk_full(2, 1));
        assert!(harness.shell.row_batch.is_empty() && harness.shell.locks.is_empty());

        let read = harness.read(QUORUM);
        let peer = (2..=3).find(|&node| !harness.pending_requests(node).is_empty()).unwrap();
        harness.reply_as_replica(peer, &stored_record);
        assert_eq!(harness.outcome(read), Outcome::Record(stored_record.clone()));

        let delete = harness.rmw(&Rmw::Delete, LEVELS);
        let peer = (2..=3).find(|&node| !harness.pending_requests(node).is_empty()).unwrap();
        harness.reply_as_replica(peer, &stored_record);
        harness.commit_batch();
        assert_eq!(harness.outcome(delete), Outcome::RmwDone(RmwReply::Integer(1)));
    }
}

#[test]
fn a_write_that_would_fail_even_with_free_disk_space_reports_unavailable() {
    let mut harness = Harness::new();
    harness.core.set_disk_full(NodeId(2), true);
    harness.disconnect(3);
    let tag = harness.set(b"v", ALL);
    assert_eq!(harness.outcome(tag), unavailable(3, 1));
}

#[test]
fn a_node_does_not_use_its_failed_store() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(7, b"stale"));
    harness.core.set_store_health(StoreHealth::Failed);
    let fresh_record = value(9, b"fresh");
    let (first_peer, second_peer) = (harness.replicas[1].0, harness.replicas[2].0);
    let read_at_one = harness.read(ONE);
    harness.reply_as_replica(first_peer, &fresh_record);
    assert_eq!(harness.outcome(read_at_one), Outcome::Record(fresh_record.clone()));
    let read_at_quorum = harness.read(QUORUM);
    harness.reply_as_replica(first_peer, &fresh_record);
    harness.reply_as_replica(second_peer, &fresh_record);
    assert_eq!(harness.outcome(read_at_quorum), Outcome::Record(fresh_record));
    let tag = harness.tag();
    harness.core.count(&mut harness.shell, harness.now, tag, &SlotSet::all());
    let is_contacted = |node| !harness.pending_requests(node).is_empty();
    assert!(harness.shell.counts.is_empty() && (is_contacted(2) || is_contacted(3)));
    harness.set(b"v", QUORUM);
    assert!(harness.shell.row_batch.is_empty());
    harness.disconnect(2);
    harness.disconnect(3);
    let read_at_one = harness.read(ONE);
    assert_eq!(harness.outcome(read_at_one), unavailable(1, 0));
}

#[test]
fn a_rejected_write_has_an_unknown_outcome_if_a_pipelined_write_may_have_resent_its_value() {
    let mut harness = Harness::with_nodes(1, |_| true);
    let (tags, key) = ([harness.tag(), harness.tag()], KeyRef::new(0, b"k"));
    let [earlier, later] = tags.map(|tag| {
        harness.core.write(&mut harness.shell, harness.now, tag, key, Some(b"v"), None, QUORUM).unwrap()
    });
    harness.core.order_writes(earlier, later);
    for (completion, _) in std::mem::take(&mut harness.shell.row_batch) {
        harness.core.on_applied(&mut harness.shell, harness.now, completion, Err(Reason::LOCAL_DISK_FULL));
    }
    assert_eq!(tags.map(|tag| harness.outcome(tag)), [disk_full(1, 0), super::timeout(1, 0)]);
}
