//! Tests of clock agreement, the vote by which the members determine the *cluster time* that they use for
//! timestamps. One of the tested properties is that a minority of wrong clocks cannot move that time.
//!
//! A node keeps using its own wall clock (state `Agreed`) as long as that clock differs from the median of
//! the members' clocks by no more than the *allowed skew*. Otherwise the clock is *outvoted*, and the node
//! uses the median.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// One millisecond, in microseconds.
const MS: i64 = 1_000;
/// One hour, in microseconds.
const HOUR: i64 = 3_600 * 1_000 * MS;
/// The reading of a correct wall clock when the monotonic clock is zero, in microseconds.
const WALL_BASE_US: i64 = 1_700_000_000 * 1_000 * MS;
/// The allowed skew.
const ALLOWED_SKEW_MS: u64 = 500;

/// Drives the node under test, which is node 1. The methods take and return each clock reading as its offset
/// from a correct clock, in microseconds.
struct Harness {
    agreement: ClockAgreement,
    now: MonoMicros,
    members: Vec<NodeId>,
    hlc: Hlc,
}

impl Harness {
    fn new(member_count: u64) -> Harness {
        let now = MonoMicros(5_000_000);
        Harness {
            agreement: ClockAgreement::new(ALLOWED_SKEW_MS, now),
            now,
            members: (1..=member_count).map(NodeId).collect(),
            hlc: Hlc::ZERO,
        }
    }

    fn reading(&self, wall_offset: i64, cluster_time_offset: Option<i64>) -> ClockReading {
        let clock_with_offset =
            |offset: i64| u64::try_from(WALL_BASE_US + self.now.0.cast_signed() + offset).unwrap();
        ClockReading {
            wall_us: clock_with_offset(wall_offset),
            cluster_time_us: cluster_time_offset.map(clock_with_offset),
        }
    }

    /// Simulates a reply from peer `id` after a round trip of 1 ms. The peer's wall clock is off by
    /// `wall_offset`. Its cluster time, if it has one, is off by `cluster_time_offset`.
    fn receive_reading(&mut self, id: u64, wall_offset: i64, cluster_time_offset: Option<i64>) {
        let sent_at = self.now;
        self.now.0 += 500;
        let reading = self.reading(wall_offset, cluster_time_offset);
        self.now.0 += 500;
        self.agreement.record_response(NodeId(id), sent_at, self.now, reading, self.hlc);
    }

    fn wait(&mut self, ms: u64) {
        self.now = self.now.plus_millis(ms);
    }

    /// Runs a round of voting in which the local wall clock is off by `wall_offset`. Returns by how much the
    /// resulting cluster time is off, and the state of the local wall clock.
    fn run_round(&mut self, wall_offset: i64) -> (i64, ClockState) {
        let wall_us = self.reading(wall_offset, None).wall_us;
        let verdict = self.agreement.run_round(self.now, wall_us, self.hlc, &self.members);
        let cluster_time_offset = verdict.offset_us - WALL_BASE_US;
        assert_eq!(verdict.correction_us, cluster_time_offset - wall_offset);
        assert_eq!(verdict, self.agreement.verdict());
        (cluster_time_offset, verdict.state)
    }

    /// Establishes a cluster time with all clocks correct.
    fn establish_cluster_time(&mut self) {
        for id in 2..=self.members.len() as u64 {
            self.receive_reading(id, 0, None);
        }
        assert_eq!(self.run_round(0), (0, ClockState::Agreed));
    }
}

/// Whether `cluster_time_offset` equals `expected`, allowing for the error of a clock measurement that had a
/// round trip of 1 ms and is a few seconds old.
fn is_close(cluster_time_offset: i64, expected: i64) -> bool {
    cluster_time_offset.abs_diff(expected) <= 20_000
}

#[test]
fn a_correct_clock_is_not_adjusted() {
    let mut harness = Harness::new(3);
    harness.receive_reading(2, 200 * MS, None);
    harness.receive_reading(3, -300 * MS, None);
    assert_eq!(harness.run_round(0), (0, ClockState::Agreed));
    assert_eq!(
        harness.run_round(450 * MS),
        (450 * MS, ClockState::Agreed),
        "a clock within the allowed skew of the median is not adjusted"
    );
}

#[test]
fn a_clock_that_jumps_is_outvoted_until_it_is_corrected() {
    for jump in [HOUR, -HOUR] {
        let mut harness = Harness::new(3);
        harness.establish_cluster_time();
        let (cluster_time_offset, state) = harness.run_round(jump);
        assert!(is_close(cluster_time_offset, 0) && state == ClockState::Outvoted, "{cluster_time_offset}");
        harness.wait(10_000);
        harness.receive_reading(2, 0, Some(0));
        let (cluster_time_offset, state) = harness.run_round(jump);
        assert!(is_close(cluster_time_offset, 0) && state == ClockState::Outvoted, "{cluster_time_offset}");
        assert_eq!(harness.run_round(3 * MS), (3 * MS, ClockState::Agreed));
        assert!(is_close(harness.run_round(-jump).0, 0), "a jump in the other direction is outvoted too");
        assert_eq!(harness.run_round(0), (0, ClockState::Agreed));
    }
}

#[test]
fn a_starting_node_has_no_cluster_time_until_a_majority_has_voted() {
    let mut harness = Harness::new(5);
    assert_eq!(harness.run_round(HOUR), (HOUR, ClockState::Settling));
    assert!(!harness.agreement.has_cluster_time());
    harness.receive_reading(2, 0, Some(0));
    assert_eq!(harness.run_round(HOUR).1, ClockState::Settling);
    harness.receive_reading(3, 0, Some(0));
    let (cluster_time_offset, state) = harness.run_round(HOUR);
    assert!(
        is_close(cluster_time_offset, 0)
            && state == ClockState::Outvoted
            && harness.agreement.has_cluster_time()
    );
}

#[test]
fn an_isolated_node_uses_its_own_clock_after_the_startup_wait() {
    let mut harness = Harness::new(3);
    harness.wait(STARTUP_WAIT_MS_MAX - 1);
    assert_eq!(harness.run_round(7).1, ClockState::Settling);
    harness.wait(1);
    assert_eq!(harness.run_round(7), (7, ClockState::Agreed));
}

#[test]
fn a_single_node_cluster_trusts_its_clock_immediately() {
    let mut harness = Harness::new(1);
    assert_eq!(harness.run_round(0), (0, ClockState::Agreed));
    assert_eq!(harness.run_round(-HOUR), (-HOUR, ClockState::Agreed));
}

#[test]
fn a_large_clock_jump_is_ignored_until_a_majority_confirms_it() {
    let mut harness = Harness::new(3);
    harness.establish_cluster_time();
    harness.wait(SAMPLE_AGE_MS_MAX + 10_000);
    assert_eq!(harness.run_round(400 * MS), (400 * MS, ClockState::Agreed), "a small jump is accepted");
    assert_eq!(harness.run_round(HOUR), (400 * MS, ClockState::Unconfirmed));
    // A second clock has made the same jump, so two of the three votes now support the jump.
    harness.receive_reading(2, HOUR, None);
    assert_eq!(harness.run_round(HOUR), (HOUR, ClockState::Agreed));
}

#[test]
fn two_wrong_clocks_in_a_minority_partition_do_not_move_the_cluster_time() {
    let mut harness = Harness::new(5);
    harness.establish_cluster_time();
    harness.wait(SAMPLE_AGE_MS_MAX + 10_000);
    harness.receive_reading(2, HOUR, Some(0));
    assert_eq!(harness.run_round(HOUR), (0, ClockState::Unconfirmed));
    assert_eq!(harness.run_round(-MS), (-MS, ClockState::Agreed));
    // Nodes 2 and 3 now both have wrong clocks. These nodes are two of the three members that have voted, but
    // only two of all five, so they still do not move the cluster time.
    harness.receive_reading(3, HOUR, Some(0));
    assert_eq!(harness.run_round(-MS), (-MS, ClockState::Agreed));
    let (cluster_time_offset, state) = harness.run_round(-HOUR);
    assert!(is_close(cluster_time_offset, -MS) && state == ClockState::Outvoted, "{cluster_time_offset}");
    // The two wrong clocks do not move the cluster time of a starting node either, provided that nodes 2 and
    // 3 report a correct cluster time.
    let mut starting_node = Harness::new(5);
    starting_node.receive_reading(2, HOUR, Some(0));
    starting_node.receive_reading(3, HOUR, Some(0));
    let (cluster_time_offset, _) = starting_node.run_round(MS);
    assert!(is_close(cluster_time_offset, MS), "{cluster_time_offset}");
}

#[test]
fn a_clock_that_jumps_is_outvoted_even_in_a_two_node_cluster() {
    let mut correct_node = Harness::new(2);
    correct_node.establish_cluster_time();
    correct_node.receive_reading(2, HOUR, Some(0));
    assert_eq!(correct_node.run_round(0), (0, ClockState::Agreed));
    let mut jumped_node = Harness::new(2);
    jumped_node.establish_cluster_time();
    let (cluster_time_offset, state) = jumped_node.run_round(HOUR);
    assert!(is_close(cluster_time_offset, 0) && state == ClockState::Outvoted);
    // A restarted node has no previous cluster time that would reveal the jump, so it relies on the cluster
    // time of its peer.
    let mut restarted_node = Harness::new(2);
    restarted_node.receive_reading(2, 0, Some(0));
    let (cluster_time_offset, state) = restarted_node.run_round(HOUR);
    assert!(is_close(cluster_time_offset, 0) && state == ClockState::Outvoted, "{cluster_time_offset}");
}

#[test]
fn two_new_nodes_with_different_clocks_choose_the_earlier_clock() {
    let mut node_with_earlier_clock = Harness::new(2);
    node_with_earlier_clock.receive_reading(2, HOUR, None);
    assert_eq!(node_with_earlier_clock.run_round(0), (0, ClockState::Agreed));
    let skew = node_with_earlier_clock
        .agreement
        .skews(node_with_earlier_clock.now, node_with_earlier_clock.reading(0, None).wall_us)[0];
    assert!(is_close(skew.ahead_us, HOUR) && skew.error_us < 600, "{skew:?}");
    let mut node_with_later_clock = Harness::new(2);
    node_with_later_clock.receive_reading(2, 0, None);
    let (cluster_time_offset, state) = node_with_later_clock.run_round(HOUR);
    assert!(is_close(cluster_time_offset, 0) && state == ClockState::Outvoted, "{cluster_time_offset}");
}

#[test]
fn the_earlier_clock_wins_at_startup_unless_it_is_behind_timestamps_issued_before_the_restart() {
    for downtime in [0, 10_000 * MS, 100 * HOUR] {
        for (wall_offset, peer_offset) in [(HOUR, 0), (0, HOUR), (-HOUR, 0), (0, -HOUR)] {
            // A clock that is an hour behind is detected only if the node was down for less than an hour.
            let are_both_clocks_plausible = downtime > HOUR;
            let expected = if are_both_clocks_plausible { wall_offset.min(peer_offset) } else { 0 };
            let mut harness = Harness::new(2);
            let persisted_bound = WALL_BASE_US + harness.now.0.cast_signed() - downtime + 400 * MS;
            harness.hlc = Hlc::from_millis(u64::try_from(persisted_bound / MS).unwrap());
            harness.receive_reading(2, peer_offset, None);
            let (cluster_time_offset, state) = harness.run_round(wall_offset);
            assert!(
                is_close(cluster_time_offset, expected),
                "{wall_offset} {peer_offset} {downtime}: {cluster_time_offset}"
            );
            assert_eq!(state == ClockState::Agreed, wall_offset == expected);
        }
    }
}

#[test]
fn the_cluster_time_jumps_when_a_majority_of_the_clocks_have_jumped() {
    let mut harness = Harness::new(3);
    harness.establish_cluster_time();
    harness.receive_reading(2, HOUR, Some(0));
    assert_eq!(harness.run_round(0), (0, ClockState::Agreed));
    harness.receive_reading(3, HOUR, Some(0));
    let (cluster_time_offset, state) = harness.run_round(0);
    assert!(is_close(cluster_time_offset, HOUR) && state == ClockState::Outvoted);
}

#[test]
fn the_majority_hlc_is_the_highest_value_that_a_majority_is_known_to_have_reached() {
    let mut harness = Harness::new(5);
    let mut majority_hlc_after_reply = |id: Option<u64>, hlc| {
        if let Some(id) = id {
            harness.hlc = Hlc(hlc);
            harness.receive_reading(id, 0, None);
        }
        harness.hlc = Hlc(50);
        harness.run_round(0);
        harness.agreement.verdict().majority_hlc.0
    };
    assert_eq!(majority_hlc_after_reply(None, 0), 0);
    assert_eq!(majority_hlc_after_reply(Some(2), 900), 0, "only two of the five HLCs are known");
    assert_eq!(majority_hlc_after_reply(Some(3), 800), 50);
    assert_eq!(majority_hlc_after_reply(Some(4), 40), 50);
    assert_eq!(majority_hlc_after_reply(Some(5), 700), 700, "three of the five HLCs have reached 700");
}

#[test]
fn the_least_recently_probed_peers_are_probed_first() {
    let mut harness = Harness::new(8);
    let peers: Vec<NodeId> = (2..=8).map(NodeId).collect();
    assert_eq!(
        harness.agreement.select_probe_targets(&peers).len(),
        7,
        "all peers are probed during startup"
    );
    harness.establish_cluster_time();
    harness.wait(1);
    let mut probed = Vec::new();
    for _ in 0..7 {
        probed.extend(harness.agreement.select_probe_targets(&peers));
        harness.wait(ROUND_INTERVAL_MS);
    }
    assert_eq!(probed.len(), 7 * PROBES_MAX, "{probed:?}");
    for peer in peers {
        assert_eq!(probed.iter().filter(|probed| **probed == peer).count(), 4, "{peer}");
    }
}

#[test]
fn replies_with_an_impossible_send_time_or_a_long_round_trip_are_ignored() {
    let mut harness = Harness::new(2);
    let reading = harness.reading(HOUR, None);
    let now = harness.now;
    // Three invalid replies: one arrives before its probe was sent, one answers a probe from before the
    // process started, and one has a round trip that is longer than the allowed skew.
    for (sent_at, received_at) in
        [(now.plus_millis(1), now), (MonoMicros(1), now), (now, now.plus_millis(501))]
    {
        harness.agreement.record_response(NodeId(2), sent_at, received_at, reading, Hlc::ZERO);
    }
    assert!(harness.agreement.skews(now, 0).is_empty());
    harness.agreement.record_response(NodeId(2), now, now.plus_millis(499), reading, Hlc::ZERO);
    assert_eq!(harness.agreement.skews(now, 0).len(), 1);
    // A reply with extreme values must not cause an overflow.
    harness.agreement.record_response(
        NodeId(2),
        now,
        now.plus_millis(1),
        ClockReading { wall_us: u64::MAX, cluster_time_us: Some(0) },
        Hlc(u64::MAX),
    );
    harness.run_round(0);
}

proptest! {
    /// The property holds whatever times the wrong clocks show, and even if the clock of the node under test
    /// is one of the wrong clocks.
    #[test]
    fn a_minority_of_wrong_clocks_cannot_move_the_cluster_time(
        mut correct_clocks in vec(-200 * MS..=200 * MS, 2..6),
        wrong_clocks in vec(prop_oneof![-HOUR..HOUR, Just(i64::MAX / 4), Just(i64::MIN / 4)], 0..6),
        is_own_clock_wrong: bool,
        has_cluster_time: bool,
    ) {
        let mut wrong_clocks = wrong_clocks[..wrong_clocks.len().min(correct_clocks.len() - 1)].to_vec();
        let mut harness = Harness::new((correct_clocks.len() + wrong_clocks.len()) as u64);
        if has_cluster_time {
            harness.establish_cluster_time();
        }
        let own_clock = if is_own_clock_wrong && !wrong_clocks.is_empty() { wrong_clocks.remove(0) } else { correct_clocks.remove(0) };
        let own_clock = own_clock.clamp(-WALL_BASE_US / 2, HOUR);
        for (index, clock) in correct_clocks.iter().chain(&wrong_clocks).enumerate() {
            harness.receive_reading(index as u64 + 2, (*clock).clamp(-WALL_BASE_US / 2, HOUR), None);
        }
        let (cluster_time_offset, _) = harness.run_round(own_clock);
        prop_assert!(cluster_time_offset.abs() <= (200 + ALLOWED_SKEW_MS.cast_signed()) * MS + 1_000, "{cluster_time_offset}");
    }
}
