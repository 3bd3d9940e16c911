//! Unresponsive peers: when they are skipped, how long operations wait for them, and the effect of a local
//! pause.

use std::time::Duration;

use gyre_storage::{KeyRef, Record, UnixMillis};

use super::modifies::SET_NX;
use super::{ASKED_AT, Bench, LINK, ONE, QUORUM, timeout, unavailable, value, version};
use crate::coordinator::IDLE_TICK;
use crate::message::{Message, Reason, RequestId};
use crate::modify::{Modify, ModifyReply};
use crate::node::NodeId;
use crate::outcome::Outcome;

/// The tick interval of the harness, in milliseconds.
const TICK_MS: u64 = 10;

const APPEND: Modify<'static> = Modify::Append { value: b"!", bytes_max: 100 };

impl Bench {
    /// Stalls the links between this node and `nodes`.
    pub(super) fn freeze(&mut self, nodes: impl IntoIterator<Item = u64>) {
        let now = self.now.mono;
        self.shell.stalled.extend(nodes.into_iter().map(|node| (NodeId(node), now)));
    }

    /// `node` becomes responsive again.
    fn thaw(&mut self, node: u64) {
        self.shell.stalled.remove(&NodeId(node));
        self.core.heard(NodeId(node));
    }

    /// Advances the time while this worker keeps ticking.
    pub(super) fn pass(&mut self, time: Duration) {
        let end = self.now.mono + time;
        while self.now.mono < end {
            self.wait(TICK_MS);
        }
    }

    fn is_asked(&self, node: u64) -> bool {
        self.core.live_peers().contains(&NodeId(node))
    }
}

/// The stall timeout of the harness, and the shorter timeout that applies while other peers respond.
const GIVEN_UP_AFTER: Duration = Duration::from_millis(800);
const SILENT_AFTER: Duration = Duration::from_millis(300);
/// The maximum delay of a link check.
const LOOK: Duration = Duration::from_millis(60);

#[test]
fn a_peer_whose_link_stands_still_is_passed_over_until_it_is_heard() {
    let mut bench = Bench::with(6, |replicas| replicas[0] == NodeId(1));
    let frozen = bench.replicas[1].0;
    bench.set(b"v", QUORUM);
    bench.freeze([frozen]);
    bench.pass(SILENT_AFTER - LOOK);
    assert!(bench.is_asked(frozen), "a brief stall is tolerated");
    bench.pass(2 * LOOK);
    assert!(!bench.is_asked(frozen));
    let before = bench.requests(frozen).len();
    bench.set(b"w", QUORUM);
    assert_eq!(bench.requests(frozen).len(), before, "a fallback replaces it");
    assert_eq!(bench.core.statistics().stood_in, 1);
    bench.thaw(frozen);
    assert!(bench.is_asked(frozen));
    bench.set(b"x", QUORUM);
    assert_eq!(bench.requests(frozen).len(), before + 1);
    assert_eq!(bench.core.statistics().fallen_silent, 1);
}

#[test]
fn an_idle_worker_knows_who_has_fallen_silent_before_it_asks() {
    let mut bench = Bench::new();
    assert_eq!(bench.core.next_deadline(), None, "there is nothing to wait for");
    bench.freeze([2]);
    let end = bench.now.mono + IDLE_TICK + SILENT_AFTER + LOOK;
    while bench.now.mono < end {
        let idle = bench.core.next_deadline().is_none();
        bench.wait(if idle { u64::try_from(IDLE_TICK.as_millis()).unwrap() } else { TICK_MS });
    }
    assert!(!bench.is_asked(2) && bench.is_asked(3));
}

#[test]
fn while_nobody_answers_nobody_is_passed_over_so_soon() {
    let mut bench = Bench::new();
    bench.set(b"v", QUORUM);
    bench.freeze([2, 3]);
    bench.pass(GIVEN_UP_AFTER - LOOK);
    assert!(bench.is_asked(2) && bench.is_asked(3), "all peers may be waiting for the same disk");
    bench.pass(2 * LOOK);
    assert!(!bench.is_asked(2) && !bench.is_asked(3));
    let tag = bench.set(b"w", QUORUM);
    assert_eq!(bench.outcome(tag), unavailable(2, 1));
    let tag = bench.modify(&APPEND, (ONE, ONE));
    bench.commit(true);
    assert_eq!(
        bench.outcome(tag),
        Outcome::Modified(ModifyReply::Integer(1)),
        "an operation at ONE still succeeds"
    );
}

#[test]
fn a_change_forwarded_to_a_silent_primary_is_led_by_the_next_replica_within_the_second() {
    let mut bench = Bench::with(3, |replicas| replicas[0] == NodeId(2) && replicas[1] == NodeId(3));
    let first = bench.modify(&APPEND, (QUORUM, QUORUM));
    bench.freeze([2]);
    bench.pass(SILENT_AFTER + LOOK);
    assert!(bench.is_open(first), "the first primary may still reply");
    assert!(bench.requests(3).is_empty());
    let second = bench.modify(&APPEND, (QUORUM, QUORUM));
    assert!(matches!(bench.requests(3)[..], [(_, Message::Modify { .. })]), "the next replica is the primary");
    bench.answer(3, |_, request| Message::Modified {
        request,
        receipt: None,
        result: Ok(ModifyReply::Integer(1)),
    });
    assert_eq!(bench.outcome(second), Outcome::Modified(ModifyReply::Integer(1)));
    bench.pass(GIVEN_UP_AFTER - SILENT_AFTER);
    assert!(matches!(bench.requests(3)[..], [(_, Message::Modify { former_primary: Some(_), .. })]));
    bench.answer(3, |_, request| Message::Modified {
        request,
        receipt: None,
        result: Ok(ModifyReply::Integer(2)),
    });
    assert_eq!(bench.outcome(first), Outcome::Modified(ModifyReply::Integer(2)));
}

#[test]
fn what_is_under_way_does_not_wait_for_a_peer_that_was_given_up() {
    let mut bench = Bench::new();
    let (write, all) = (bench.set(b"v", QUORUM), bench.set(b"v", super::ALL));
    bench.commit(true);
    bench.serve(3, &Record::ABSENT);
    bench.serve(3, &Record::ABSENT);
    assert!(matches!(bench.outcome(write), Outcome::Written(_)));
    bench.freeze([2]);
    bench.pass(GIVEN_UP_AFTER + LOOK);
    assert_eq!(bench.outcome(all), timeout(3, 2));
    assert_eq!(bench.replicated(write), (2, true), "the count for WAIT is final");
    assert_eq!(bench.shell.hints.len(), 2, "both rows get a hint");
}

#[test]
fn a_worker_that_was_paused_itself_suspects_nobody() {
    let mut bench = Bench::new();
    bench.set(b"v", QUORUM);
    bench.freeze([2]);
    bench.wait(10 * TICK_MS);
    // The worker is paused, so it has not read the peer's replies.
    bench.wait(1_500);
    assert!(bench.is_asked(2));
    bench.pass(SILENT_AFTER - LOOK);
    assert!(bench.is_asked(2));
    bench.pass(2 * LOOK);
    assert!(!bench.is_asked(2));
}

#[test]
fn a_primary_that_wakes_up_reads_again_before_it_answers() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"old"));
    let tag = bench.modify(&SET_NX, (QUORUM, QUORUM));
    let asked = bench.shell.sent[0].to.0;
    bench.now.mono = bench.now.mono + Duration::from_secs(1);
    bench.serve(asked, &value(1, b"old"));
    assert!(bench.is_open(tag), "another node may have acted as primary meanwhile");
    // Another primary has indeed modified the key.
    let deleted = Record::of_register(version(2), None, None);
    bench.serve(asked, &deleted);
    bench.serve(asked, &deleted);
    bench.commit(true);
    assert!(matches!(bench.requests(asked)[..], [(_, Message::Change { .. })]));
}

/// Peer 2 forwards an increment at ONE that must start by `deadline`.
fn forwarded(bench: &mut Bench, request: u64, deadline: UnixMillis) {
    let name = bench.key.clone();
    let key = KeyRef::new(0, name.as_bytes());
    let (request, levels) = (RequestId(request), (ONE, ONE).into());
    let (asked_at, former_primary, modify) = (ASKED_AT, None, Modify::Add { delta: 1 });
    let message = Message::Modify {
        request,
        key,
        deadline,
        asked_at,
        former_primary,
        may_fail_over: false,
        levels,
        modify,
    };
    bench.core.receive(&mut bench.shell, bench.now, NodeId(2), LINK, message);
}

#[test]
fn what_comes_too_late_is_not_begun() {
    let mut bench = Bench::new();
    let now = bench.now.wall;
    forwarded(&mut bench, 5, UnixMillis(now.0 - 1));
    assert_eq!(bench.responses(), [Message::Failed { request: RequestId(5), reason: Reason::NotReplica }]);
    assert!(bench.shell.applies.is_empty() && bench.shell.locks.is_empty());
    forwarded(&mut bench, 6, now);
    assert_eq!(bench.shell.applies.len(), 1);
}

#[test]
fn what_waited_for_its_lock_while_the_primary_was_paused_is_not_begun() {
    for pause_ms in [10, 1_500] {
        let mut bench = Bench::new();
        let deadline = UnixMillis(bench.now.wall.0 + 1_000);
        forwarded(&mut bench, 5, deadline);
        forwarded(&mut bench, 6, deadline);
        bench.now.mono = bench.now.mono + Duration::from_millis(pause_ms);
        bench.now.wall = UnixMillis(bench.now.wall.0 + pause_ms);
        bench.commit(true);
        let (op, hash) = bench.shell.handed_on.remove(0);
        bench.core.locked(&mut bench.shell, bench.now, op, hash);
        let is_begun = !bench.shell.applies.is_empty();
        assert_eq!(is_begun, pause_ms < 1_000);
    }
}

#[test]
fn a_command_that_gets_its_lock_after_the_acceptor_has_timed_out_does_not_wait_for_it() {
    let mut bench = Bench::new();
    bench.down(3);
    let tags = [(); 2].map(|()| bench.modify(&APPEND, (QUORUM, QUORUM)));
    bench.freeze([2]);
    bench.pass(GIVEN_UP_AFTER + LOOK);
    assert!(!bench.is_open(tags[0]));
    bench.hand_locks_on();
    bench.pass(2 * LOOK);
    assert!(!bench.is_open(tags[1]));
}
