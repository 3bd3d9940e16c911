//! The phi accrual failure detector, which turns a peer's silence into a suspicion level.
//!
//! Source: Hayashibara, Défago, Yared and Katayama, "The φ accrual failure detector" (SRDS 2004), as
//! implemented in Apache Cassandra's `FailureDetector` and `ArrivalWindow`. The gaps between heartbeats are
//! assumed to be exponentially distributed, whereas the paper assumes a normal distribution. The probability
//! of a gap of at least `elapsed` is then e^(−elapsed / mean), and
//!
//! ```text
//! phi = −log10 of that probability = elapsed / mean · log10(e) = 0.4343 · elapsed / mean
//! ```
//!
//! A threshold of 8 thus corresponds to a silence of 18.4 times the mean gap. The mean is computed over a
//! *window* of recent gaps. Differences from Cassandra:
//!
//! - The window holds the last 50 to 100 gaps instead of the last 1,000. It has two halves, and the older
//!   half is dropped when the newer half is full. Each half stores only the count and sum of its gaps. With
//!   10,000 peers, that takes far less memory than storing every gap in a ring buffer for each peer.
//! - Gaps are capped at [`GAP_INTERVALS_MAX`] gossip intervals. Cassandra discards gaps of more than two
//!   intervals, and therefore underestimates the mean wherever such gaps are common: on lossy networks and in
//!   large clusters.
//! - The mean is at least one gossip interval. Heartbeats are not generated faster than that, so a smaller
//!   mean would only indicate that the network has delivered heartbeats in bursts.
//! - Gaps caused by a *local pause* (a pause of this node's process) or by the peer's downtime are not
//!   recorded.
//! - If a local pause has ended since the peer's last sign of life, silence is measured from the end of that
//!   pause: see [`ArrivalWindow::phi`].
//!
//! As in Cassandra, the window starts with a synthetic gap. That gap is two gossip intervals, which is
//! deliberately long, so that a new peer is not marked down too early.

use std::f64::consts::LOG10_E;

use crate::time::MonoMicros;

/// Number of gaps in each half of the window.
pub const HALF_WINDOW_GAPS: u16 = 50;
/// The synthetic first gap, in gossip intervals.
pub const FIRST_GAP_INTERVALS: u64 = 2;
/// The cap on a recorded gap, in gossip intervals.
pub const GAP_INTERVALS_MAX: u64 = 10;

/// The recent gaps between one peer's heartbeats, and the time of the peer's last sign of life.
#[derive(Clone, Copy, Debug)]
pub struct ArrivalWindow {
    /// When the last heartbeat arrived.
    arrived_at: MonoMicros,
    /// When the last sign of life arrived: a heartbeat, or any other message from the peer.
    last_contact_at: MonoMicros,
    older: HalfWindow,
    newer: HalfWindow,
}

/// One half of the window.
#[derive(Clone, Copy, Debug, Default)]
struct HalfWindow {
    /// Number of gaps, at most [`HALF_WINDOW_GAPS`].
    gap_count: u16,
    /// Sum of the gaps, in milliseconds. It cannot overflow: there are at most [`HALF_WINDOW_GAPS`] gaps, and
    /// even at the longest gossip interval a gap is capped at ten minutes.
    sum_ms: u32,
}

impl ArrivalWindow {
    /// Creates the window for a first heartbeat at `now`. `interval_ms` is the gossip interval.
    pub fn new(now: MonoMicros, interval_ms: u64) -> ArrivalWindow {
        let mut newer = HalfWindow::default();
        newer.add(FIRST_GAP_INTERVALS * interval_ms);
        ArrivalWindow { arrived_at: now, last_contact_at: now, older: HalfWindow::default(), newer }
    }

    /// Records that a newer heartbeat arrived at `now`. If `should_record_gap` is true, the time since the
    /// previous heartbeat is added to the window.
    pub fn record_heartbeat(&mut self, now: MonoMicros, interval_ms: u64, should_record_gap: bool) {
        if should_record_gap {
            let gap_ms = now.micros_since(self.arrived_at) / 1_000;
            if self.newer.gap_count >= HALF_WINDOW_GAPS {
                self.older = std::mem::take(&mut self.newer);
            }
            self.newer.add(gap_ms.min(GAP_INTERVALS_MAX * interval_ms));
        }
        self.arrived_at = now;
        self.last_contact_at = now;
    }

    /// Records a sign of life other than a newer heartbeat. This ends the silence without adding a gap.
    pub fn record_contact(&mut self, now: MonoMicros) {
        self.last_contact_at = self.last_contact_at.max(now);
    }

    /// When the last heartbeat arrived.
    pub fn arrived_at(&self) -> MonoMicros {
        self.arrived_at
    }

    /// The mean of the last 50 to 100 gaps in milliseconds, or `interval_ms` if that is greater.
    pub fn mean_ms(&self, interval_ms: u64) -> f64 {
        let gap_count = f64::from(self.older.gap_count) + f64::from(self.newer.gap_count);
        let sum = f64::from(self.older.sum_ms) + f64::from(self.newer.sum_ms);
        #[expect(clippy::cast_precision_loss, reason = "an interval is at most a minute")]
        let minimum = interval_ms as f64;
        (sum / gap_count).max(minimum)
    }

    /// The suspicion level at `now`: 0 just after a sign of life, then rising without bound.
    ///
    /// Silence is measured from the last sign of life or from `resumed_at`, whichever is later. `resumed_at`
    /// is the end of this process's last pause, during which the process could receive nothing.
    pub fn phi(&self, now: MonoMicros, resumed_at: MonoMicros, interval_ms: u64) -> f64 {
        let elapsed_ms = now.since(self.last_contact_at.max(resumed_at)).as_secs_f64() * 1_000.0;
        LOG10_E * elapsed_ms / self.mean_ms(interval_ms)
    }
}

impl HalfWindow {
    fn add(&mut self, gap_ms: u64) {
        self.gap_count += 1;
        self.sum_ms = self.sum_ms.saturating_add(u32::try_from(gap_ms).unwrap_or(u32::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: MonoMicros = MonoMicros(1_000_000);
    const NEVER_PAUSED: MonoMicros = MonoMicros(0);

    fn is_close(a: f64, b: f64) -> bool {
        (a - b).abs() < 1e-3
    }

    /// Returns a window that has recorded the gaps `gaps_ms`, together with the time of the last heartbeat.
    fn window_with_gaps(gaps_ms: impl IntoIterator<Item = u64>) -> (ArrivalWindow, MonoMicros) {
        let mut now = START;
        let mut arrivals = ArrivalWindow::new(now, 1_000);
        for gap_ms in gaps_ms {
            now = now.plus_millis(gap_ms);
            arrivals.record_heartbeat(now, 1_000, true);
        }
        (arrivals, now)
    }

    #[test]
    fn phi_matches_cassandras_formula() {
        // Each row is (gap in ms, silence in ms, expected phi). The gap is recorded a hundred times, which
        // pushes the synthetic first gap out of the window.
        let table = [
            (1_000, 0, 0.0),
            (1_000, 2_000, 0.868_6),
            (1_000, 10_000, 4.343),
            (1_000, 18_420, 8.0),
            (2_000, 18_420, 4.0),
            (2_000, 36_841, 8.0),
            (5_000, 92_103, 8.0),
        ];
        for (gap_ms, silence_ms, phi) in table {
            let (arrivals, last_heartbeat_at) = window_with_gaps([gap_ms; 100]);
            let actual = arrivals.phi(last_heartbeat_at.plus_millis(silence_ms), NEVER_PAUSED, 1_000);
            assert!(
                is_close(actual, phi),
                "gaps of {gap_ms} ms, {silence_ms} ms of silence: {actual}, not {phi}"
            );
        }
    }

    #[test]
    fn the_initial_mean_gap_is_two_intervals() {
        let arrivals = ArrivalWindow::new(START, 1_000);
        assert!(is_close(arrivals.phi(START.plus_millis(18_420), NEVER_PAUSED, 1_000), 4.0));
        assert!(is_close(arrivals.phi(START.plus_millis(36_841), NEVER_PAUSED, 1_000), 8.0));
    }

    #[test]
    fn bursts_of_heartbeats_do_not_lower_the_mean_gap_below_the_gossip_interval() {
        let (arrivals, _) = window_with_gaps([10; 100]);
        assert!(is_close(arrivals.mean_ms(1_000), 1_000.0));
    }

    #[test]
    fn a_long_gap_is_capped() {
        let (arrivals, _) = window_with_gaps([1_000; 99].into_iter().chain([600_000]));
        let mean = arrivals.mean_ms(1_000);
        assert!(mean < 1_200.0, "one outage must not raise the mean gap by much: {mean}");
        assert!(mean > 1_050.0, "the outage must raise the mean gap a little: {mean}");
    }

    #[test]
    fn the_window_holds_the_last_fifty_to_a_hundred_gaps() {
        let (arrivals, _) = window_with_gaps([5_000; 100].into_iter().chain([1_000; 100]));
        assert!(is_close(arrivals.mean_ms(1_000), 1_000.0));
        let (arrivals, _) = window_with_gaps([5_000; 100].into_iter().chain([1_000; 25]));
        assert!(arrivals.mean_ms(1_000) > 3_000.0, "the window holds at least 50 gaps");
    }

    #[test]
    fn a_gap_that_is_not_recorded_as_a_sample_does_not_change_the_mean() {
        let (mut arrivals, last_heartbeat_at) = window_with_gaps([1_000; 100]);
        let returned_at = last_heartbeat_at.plus_millis(300_000);
        arrivals.record_heartbeat(returned_at, 1_000, false);
        assert!(is_close(arrivals.mean_ms(1_000), 1_000.0));
        assert!(is_close(arrivals.phi(returned_at, NEVER_PAUSED, 1_000), 0.0));
    }

    #[test]
    fn direct_contact_resets_phi_without_adding_a_gap() {
        let (mut arrivals, last_heartbeat_at) = window_with_gaps([2_000; 100]);
        arrivals.record_contact(last_heartbeat_at.plus_millis(1_500));
        assert!(is_close(arrivals.phi(last_heartbeat_at.plus_millis(1_500), NEVER_PAUSED, 1_000), 0.0));
        arrivals.record_heartbeat(last_heartbeat_at.plus_millis(2_000), 1_000, true);
        assert!(is_close(arrivals.mean_ms(1_000), 2_000.0));
        arrivals.record_contact(last_heartbeat_at);
        assert!(
            is_close(arrivals.phi(last_heartbeat_at.plus_millis(2_000), NEVER_PAUSED, 1_000), 0.0),
            "a contact that is older than the last heartbeat changes nothing"
        );
    }

    #[test]
    fn silence_is_measured_from_the_end_of_a_local_pause() {
        let (arrivals, last_heartbeat_at) = window_with_gaps([1_000; 100]);
        let resumed_at = last_heartbeat_at.plus_millis(60_000);
        assert!(is_close(arrivals.phi(resumed_at, resumed_at, 1_000), 0.0));
        assert!(is_close(arrivals.phi(resumed_at.plus_millis(18_420), resumed_at, 1_000), 8.0));
    }
}
