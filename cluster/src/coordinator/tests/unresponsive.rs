//! Tests of unresponsive peers: when they are skipped, how long operations wait for them, and what happens if
//! this node's own process is paused.

use std::time::Duration;

use gyre_storage::{KeyRef, Record, UnixMillis};

use super::rmw::SET_NX;
use super::{Harness, LINK, ONE, QUORUM, REQUESTED_AT, timeout, unavailable, value, version};
use crate::coordinator::peers::{IDLE_CHECK_INTERVAL, PAUSE_CREDIT};
use crate::coordinator::{BUSY_TIME_MAX, Tag};
use crate::message::{Levels, Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::Outcome;
use crate::rmw::{Rmw, RmwReply};

/// The interval at which `Harness::run_for` calls `Coordinator::tick`, in milliseconds.
const TICK_MS: u64 = 10;

const APPEND: Rmw<'static> = Rmw::Append { value: b"!", bytes_max: 100 };

impl Harness {
    /// Makes `nodes` unresponsive by stalling this node's links to them. A *stalled* link is a connection
    /// that makes no progress although a response is due.
    pub(super) fn stall_links(&mut self, nodes: impl IntoIterator<Item = u64>) {
        let now = self.now.mono;
        self.shell.stalled.extend(nodes.into_iter().map(|node| (NodeId(node), now)));
    }

    /// Makes `node` responsive again.
    fn resume_link(&mut self, node: u64) {
        self.shell.stalled.remove(&NodeId(node));
        self.core.on_peer_activity(NodeId(node));
    }

    /// Advances the clock by `duration`, and calls `Coordinator::tick` at regular intervals as a running
    /// worker would.
    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = self.now.mono + duration;
        while self.now.mono < end {
            self.advance_ms(TICK_MS);
        }
    }

    /// Like `run_for`, while `node` keeps reporting that it is busy.
    pub(super) fn run_while_busy(&mut self, node: u64, duration: Duration) {
        let end = self.now.mono + duration;
        while self.now.mono < end {
            self.core.on_busy(self.now, NodeId(node));
            self.advance_ms(TICK_MS);
        }
    }

    fn is_live(&self, node: u64) -> bool {
        self.core.live_peers().contains(&NodeId(node))
    }
}

/// How long a link may be stalled before operations in flight stop waiting for the peer.
const STALL_TIMEOUT: Duration = Duration::from_millis(800);
/// How long a link may be stalled before new operations skip the peer, provided that other peers respond.
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(300);
/// An upper bound on the time between two of the coordinator's checks for stalled links.
const CHECK_DELAY_MAX: Duration = Duration::from_millis(60);

#[test]
fn a_peer_with_a_stalled_link_is_skipped_until_it_responds() {
    let mut harness = Harness::with_nodes(6, |replicas| replicas[0] == NodeId(1));
    let stalled_peer = harness.replicas[1].0;
    harness.set(b"v", QUORUM);
    harness.stall_links([stalled_peer]);
    harness.run_for(UNRESPONSIVE_AFTER - CHECK_DELAY_MAX);
    assert!(harness.is_live(stalled_peer), "a brief stall is tolerated");
    harness.run_for(2 * CHECK_DELAY_MAX);
    assert!(!harness.is_live(stalled_peer));
    let request_count = harness.pending_requests(stalled_peer).len();
    harness.set(b"w", QUORUM);
    assert_eq!(
        harness.pending_requests(stalled_peer).len(),
        request_count,
        "a fallback replaces the stalled peer"
    );
    assert_eq!(harness.core.statistics().fallback_writes, 1);
    harness.resume_link(stalled_peer);
    assert!(harness.is_live(stalled_peer));
    harness.set(b"x", QUORUM);
    assert_eq!(harness.pending_requests(stalled_peer).len(), request_count + 1);
    assert_eq!(harness.core.statistics().times_marked_unresponsive, 1);
}

#[test]
fn a_worker_detects_an_unresponsive_peer_even_if_no_operation_is_in_flight() {
    let mut harness = Harness::new();
    assert_eq!(harness.core.next_deadline(), None, "there is nothing to wait for");
    harness.stall_links([2]);
    let end = harness.now.mono + IDLE_CHECK_INTERVAL + UNRESPONSIVE_AFTER + CHECK_DELAY_MAX;
    while harness.now.mono < end {
        let is_idle = harness.core.next_deadline().is_none();
        harness.advance_ms(if is_idle {
            u64::try_from(IDLE_CHECK_INTERVAL.as_millis()).unwrap()
        } else {
            TICK_MS
        });
    }
    assert!(!harness.is_live(2) && harness.is_live(3));
}

/// A postponed check would look like a pause of the worker, which counts toward a stall only in part.
#[test]
fn a_tick_between_two_link_checks_does_not_postpone_the_second_check() {
    let mut harness = Harness::new();
    let interval_ms = u64::try_from(IDLE_CHECK_INTERVAL.as_millis()).unwrap();
    harness.advance_ms(interval_ms);
    let check_at = harness.now.mono + IDLE_CHECK_INTERVAL;
    harness.advance_ms(interval_ms - 1);
    assert_eq!(harness.core.next_tick(), check_at);
    harness.advance_ms(1);
    assert_eq!(harness.core.next_tick(), check_at + IDLE_CHECK_INTERVAL);
}

/// If no peer responds, the peers have not necessarily failed: this node may be cut off from the network, or
/// the peers may share a disk that is briefly slow.
#[test]
fn if_all_peers_stall_they_are_skipped_only_after_the_full_stall_timeout() {
    let mut harness = Harness::new();
    harness.set(b"v", QUORUM);
    harness.stall_links([2, 3]);
    harness.run_for(STALL_TIMEOUT - CHECK_DELAY_MAX);
    assert!(harness.is_live(2) && harness.is_live(3), "the stall timeout has not passed yet");
    harness.run_for(2 * CHECK_DELAY_MAX);
    assert!(!harness.is_live(2) && !harness.is_live(3));
    let tag = harness.set(b"w", QUORUM);
    assert_eq!(harness.outcome(tag), unavailable(2, 1));
    let tag = harness.rmw(&APPEND, (ONE, ONE));
    harness.commit_batch();
    assert_eq!(
        harness.outcome(tag),
        Outcome::RmwDone(RmwReply::Integer(1)),
        "an operation at ONE still succeeds"
    );
}

#[test]
fn an_rmw_that_was_forwarded_to_an_unresponsive_primary_fails_over_within_a_second() {
    let mut harness = Harness::with_nodes(3, |replicas| replicas[0] == NodeId(2) && replicas[1] == NodeId(3));
    let first = harness.rmw(&APPEND, (QUORUM, QUORUM));
    harness.stall_links([2]);
    harness.run_for(UNRESPONSIVE_AFTER + CHECK_DELAY_MAX);
    assert!(harness.is_pending(first), "the original primary may still reply");
    assert!(harness.pending_requests(3).is_empty());
    let second = harness.rmw(&APPEND, (QUORUM, QUORUM));
    assert!(
        matches!(harness.pending_requests(3)[..], [(_, Message::Rmw { .. })]),
        "the next replica is the primary"
    );
    harness.reply(3, |_, request| Message::RmwResult {
        request,
        receipt: None,
        result: Ok(RmwReply::Integer(1)),
    });
    assert_eq!(harness.outcome(second), Outcome::RmwDone(RmwReply::Integer(1)));
    harness.run_for(STALL_TIMEOUT - UNRESPONSIVE_AFTER);
    assert!(matches!(harness.pending_requests(3)[..], [(_, Message::Rmw { former_primary: Some(_), .. })]));
    harness.reply(3, |_, request| Message::RmwResult {
        request,
        receipt: None,
        result: Ok(RmwReply::Integer(2)),
    });
    assert_eq!(harness.outcome(first), Outcome::RmwDone(RmwReply::Integer(2)));
}

#[test]
fn operations_in_flight_stop_waiting_for_a_peer_after_the_stall_timeout() {
    let mut harness = Harness::new();
    let (write_at_quorum, write_at_all) = (harness.set(b"v", QUORUM), harness.set(b"v", super::ALL));
    harness.commit_batch();
    harness.reply_as_replica(3, &Record::ABSENT);
    harness.reply_as_replica(3, &Record::ABSENT);
    assert!(matches!(harness.outcome(write_at_quorum), Outcome::Written(_)));
    harness.stall_links([2]);
    harness.run_for(STALL_TIMEOUT + CHECK_DELAY_MAX);
    assert_eq!(harness.outcome(write_at_all), timeout(3, 2));
    assert_eq!(
        harness.ack_state(write_at_quorum),
        (2, true),
        "the write waits for no further acknowledgment"
    );
    assert_eq!(harness.shell.hints.len(), 2, "a hint for node 2 is stored for each of the two writes");
}

#[test]
fn a_worker_does_not_count_its_own_pause_as_a_stall() {
    let mut harness = Harness::new();
    harness.set(b"v", QUORUM);
    harness.stall_links([2]);
    // `tick` is not called for 1.5 s, as if the worker were paused. The peer may have replied during that
    // time, so the pause must not count as a stall.
    harness.advance_ms(1_500);
    assert!(harness.is_live(2));
    harness.run_for(UNRESPONSIVE_AFTER - PAUSE_CREDIT - CHECK_DELAY_MAX);
    assert!(harness.is_live(2));
    harness.run_for(2 * CHECK_DELAY_MAX);
    assert!(!harness.is_live(2));
}

#[test]
fn a_worker_with_recurring_pauses_still_detects_a_frozen_peer() {
    for (pause_ms, running_ms) in [(200, 0), (200, 100), (400, 250), (1_000, 0)] {
        let mut harness = Harness::new();
        let write = harness.set(b"v", super::ALL);
        harness.commit_batch();
        harness.reply_as_replica(3, &Record::ABSENT);
        harness.stall_links([2]);
        let (running, mut observed) = (Duration::from_millis(running_ms), Duration::ZERO);
        while observed < STALL_TIMEOUT + CHECK_DELAY_MAX {
            // The pauses are large commands, which postpone the request timeout.
            harness.core.on_busy(harness.now, NodeId(1));
            harness.advance_ms(pause_ms);
            harness.run_for(running);
            observed += PAUSE_CREDIT + running;
        }
        assert!(!harness.is_live(2), "pauses of {pause_ms} ms, {running_ms} ms apart");
        assert_eq!(harness.outcome(write), timeout(3, 2));
    }
}

#[test]
fn a_new_stall_does_not_continue_an_earlier_one() {
    let mut harness = Harness::new();
    harness.set(b"v", QUORUM);
    for _ in 0..2 {
        harness.stall_links([2]);
        harness.run_for(UNRESPONSIVE_AFTER - CHECK_DELAY_MAX);
        assert!(harness.is_live(2));
    }
}

#[test]
fn a_primary_that_was_paused_reads_again_before_it_replies() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"old"));
    let tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    let peer = harness.shell.sent[0].to.0;
    harness.now.mono = harness.now.mono + Duration::from_secs(1);
    harness.reply_as_replica(peer, &value(1, b"old"));
    assert!(harness.is_pending(tag), "another node may have acted as primary meanwhile");
    // The second read shows that another primary has deleted the key during the pause.
    let tombstone = Record::from_register(version(2), None, None);
    harness.reply_as_replica(peer, &tombstone);
    harness.reply_as_replica(peer, &tombstone);
    harness.commit_batch();
    assert!(matches!(harness.pending_requests(peer)[..], [(_, Message::Cas { .. })]));
}

#[test]
fn recurring_pauses_do_not_starve_an_rmw_that_changes_nothing() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(1, b"old"));
    let tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    let peer = harness.shell.sent[0].to.0;
    for _ in 0..2 {
        harness.advance_ms(400);
        harness.reply_as_replica(peer, &value(1, b"old"));
    }
    assert_eq!(harness.outcome(tag), Outcome::RmwDone(RmwReply::Nil));
}

/// Delivers an increment that node 2 forwards at the level ONE. This node must not start the increment after
/// `deadline`.
fn receive_increment(harness: &mut Harness, request: u64, deadline: UnixMillis) {
    receive_increment_at(harness, request, deadline, (ONE, ONE).into());
}

fn receive_increment_at(harness: &mut Harness, request: u64, deadline: UnixMillis, levels: Levels) {
    let key_name = harness.key.clone();
    let key = KeyRef::new(0, key_name.as_bytes());
    let request = RequestId(request);
    let (requested_at, former_primary, rmw) = (REQUESTED_AT, None, Rmw::Add { delta: 1 });
    let message = Message::Rmw {
        request,
        key,
        deadline,
        requested_at,
        former_primary,
        may_fail_over: false,
        levels,
        rmw,
    };
    harness.core.receive(&mut harness.shell, harness.now, NodeId(2), LINK, message);
    harness.commit_votes();
}

#[test]
fn a_forwarded_rmw_past_its_deadline_is_not_started() {
    let mut harness = Harness::new();
    let now = harness.now.wall;
    receive_increment(&mut harness, 5, UnixMillis(now.0 - 1));
    // A request whose deadline has passed is rejected with `Reason::Declined`.
    assert_eq!(harness.responses(), [Message::Failed { request: RequestId(5), reason: Reason::Declined }]);
    assert!(harness.shell.row_batch.is_empty() && harness.shell.locks.is_empty());
    receive_increment(&mut harness, 6, now);
    assert_eq!(harness.shell.row_batch.len(), 1);
}

#[test]
fn an_rmw_whose_deadline_passed_during_a_pause_of_the_primary_is_not_started() {
    for pause_ms in [10, 1_500] {
        let mut harness = Harness::new();
        let deadline = UnixMillis(harness.now.wall.0 + 1_000);
        receive_increment(&mut harness, 5, deadline);
        receive_increment(&mut harness, 6, deadline);
        harness.now.mono = harness.now.mono + Duration::from_millis(pause_ms);
        harness.now.wall = UnixMillis(harness.now.wall.0 + pause_ms);
        harness.commit_batch();
        let (op, hash) = harness.shell.granted_locks.remove(0);
        harness.core.on_locked(&mut harness.shell, harness.now, op, hash);
        harness.commit_votes();
        let has_started = !harness.shell.row_batch.is_empty();
        assert_eq!(has_started, pause_ms < 1_000);
    }
}

/// Forwards an increment at QUORUM with a deadline of one second, and then pauses this node for `pause_ms`.
fn receive_increment_and_pause(harness: &mut Harness, pause_ms: u64) {
    let now = harness.now;
    receive_increment_at(harness, 5, UnixMillis(now.wall.0 + 1_000), (QUORUM, QUORUM).into());
    harness.now.mono = now.mono + Duration::from_millis(pause_ms);
    harness.now.wall = UnixMillis(now.wall.0 + pause_ms);
}

fn has_proposed(harness: &Harness) -> bool {
    harness.pending_requests(2).iter().any(|(_, message)| matches!(message, Message::Cas { .. }))
}

#[test]
fn an_rmw_is_not_proposed_if_the_primary_was_paused_past_the_deadline_during_its_disk_read() {
    for pause_ms in [10, 1_500] {
        let mut harness = Harness::new();
        harness.shell.record = None;
        receive_increment_and_pause(&mut harness, pause_ms);
        let completion = harness.shell.disk_reads.remove(0);
        harness.core.on_local_record(&mut harness.shell, harness.now, completion, Some(Record::ABSENT));
        harness.commit_votes();
        assert_eq!(has_proposed(&harness), pause_ms < 1_000);
    }
}

#[test]
fn a_rejected_cas_is_not_retried_if_the_primary_was_paused_past_the_deadline() {
    for pause_ms in [10, 1_500] {
        let mut harness = Harness::new();
        harness.disconnect(3);
        receive_increment_and_pause(&mut harness, pause_ms);
        harness.reply(2, |_, request| Message::Conflict { request });
        harness.reply_as_replica(2, &Record::ABSENT);
        assert_eq!(has_proposed(&harness), pause_ms < 1_000);
    }
}

#[test]
fn an_rmw_that_gets_its_lock_after_the_stall_timeout_does_not_wait_for_the_stalled_replica() {
    let mut harness = Harness::new();
    harness.disconnect(3);
    let tags = [(); 2].map(|()| harness.rmw(&APPEND, (QUORUM, QUORUM)));
    harness.stall_links([2]);
    harness.run_for(STALL_TIMEOUT + CHECK_DELAY_MAX);
    assert!(!harness.is_pending(tags[0]));
    harness.deliver_granted_locks();
    harness.run_for(2 * CHECK_DELAY_MAX);
    assert!(!harness.is_pending(tags[1]));
}

/// Starts an RMW while node 3 is down, and lets node 2 fail before the RMW can send it a row.
fn lose_the_only_acceptor() -> (Harness, Tag) {
    let mut harness = Harness { delays_votes: true, ..Harness::new() };
    harness.disconnect(3);
    let tag = harness.rmw(&SET_NX, (QUORUM, QUORUM));
    harness.disconnect(2);
    harness.delays_votes = false;
    (harness, tag)
}

#[test]
fn an_rmw_whose_only_acceptor_has_failed_retries_with_a_replica_that_has_returned() {
    let (mut harness, tag) = lose_the_only_acceptor();
    harness.core.peer_up(&mut harness.shell, NodeId(3));
    for _ in 0..5 {
        harness.commit_votes();
        harness.deliver_granted_locks();
        while !harness.pending_requests(3).is_empty() {
            harness.reply_as_replica(3, &Record::ABSENT);
        }
        harness.commit_batch();
    }
    assert_eq!(harness.outcome(tag), Outcome::RmwDone(RmwReply::Done));
}

#[test]
fn an_rmw_whose_only_acceptor_has_failed_ends_at_once_if_no_replica_has_returned() {
    let (mut harness, tag) = lose_the_only_acceptor();
    harness.commit_votes();
    assert_eq!(harness.outcome(tag), unavailable(2, 1));
}

/// The link may seem stalled only because a ping was dropped, and this node did not repeat the ping during
/// the gap.
#[test]
fn a_long_gap_between_two_stall_checks_does_not_count_toward_the_duration_of_a_stall() {
    let mut harness = Harness::new();
    harness.advance_ms(1);
    harness.stall_links([2]);
    harness.now.mono = harness.now.mono + 10 * STALL_TIMEOUT;
    harness.set(b"v", QUORUM);
    harness.run_for(Duration::from_millis(100));
    assert!(harness.is_live(2));
    harness.run_for(STALL_TIMEOUT);
    assert!(!harness.is_live(2));
}

#[test]
fn a_conflicting_rmw_is_retried_if_only_the_primarys_link_to_its_forwarder_has_stalled() {
    let mut harness = Harness::new();
    harness.stall_links([2]);
    harness.run_for(2 * STALL_TIMEOUT);
    assert!(!harness.is_live(2));
    harness.receive_forwarded_rmw(2, APPEND, (QUORUM, QUORUM));
    harness.reply(3, |_, request| Message::Conflict { request });
    assert_eq!((harness.responses(), harness.pending_requests(3).len()), (vec![], 1));
}

#[test]
fn timeouts_are_postponed_for_a_limited_time_while_a_node_is_busy() {
    for busy_time in [Duration::from_secs(10), BUSY_TIME_MAX] {
        let mut harness = Harness::new();
        let tag = harness.set(b"v", QUORUM);
        harness.commit_batch();
        harness.run_while_busy(2, busy_time);
        assert!(harness.is_pending(tag));
        if busy_time == BUSY_TIME_MAX {
            harness.run_while_busy(2, Duration::from_secs(2));
        } else {
            harness.run_for(Duration::from_secs(1));
        }
        assert_eq!(harness.outcome(tag), timeout(2, 1));
    }
}

#[test]
fn a_busy_node_does_not_make_operations_wait_for_unresponsive_peers() {
    let mut harness = Harness::new();
    let tag = harness.set(b"v", QUORUM);
    harness.commit_batch();
    harness.stall_links([2, 3]);
    harness.run_while_busy(1, STALL_TIMEOUT + CHECK_DELAY_MAX);
    assert_eq!(harness.outcome(tag), timeout(2, 1));
}

#[test]
fn a_delayed_reply_during_a_stall_does_not_double_the_wait_of_a_forwarded_rmw() {
    let mut harness = Harness::with_nodes(3, |replicas| replicas[0] == NodeId(2));
    let tag = harness.rmw(&Rmw::Add { delta: 1 }, (QUORUM, QUORUM));
    harness.stall_links([2]);
    harness.run_for(STALL_TIMEOUT - CHECK_DELAY_MAX);
    harness.resume_link(2);
    harness.stall_links([2]);
    harness.run_for(UNRESPONSIVE_AFTER - CHECK_DELAY_MAX);
    assert!(harness.is_pending(tag));
    harness.run_for(2 * CHECK_DELAY_MAX);
    assert_eq!(harness.outcome(tag), timeout(2, 0));
}
