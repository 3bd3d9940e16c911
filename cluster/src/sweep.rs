//! The expiry sweeper (active expiration): schedules and throttles the removal of expired rows.
//!
//! The store's *expiry index* lists rows by their expiry time. Once per interval, the sweeper makes a *pass*
//! over the index entries that are due ([`gyre_storage::Store::sweep`]). A pass consists of *steps*, each of
//! which processes a limited number of entries. After each step the sweeper pauses in proportion to the
//! step's duration, so it backs off when the disk or CPU is busy. The idea comes from the Garage object store
//! (`background/tranquilizer.rs` in its source).
//!
//! In Gyre, the pause also depends on the sweeper's *lag*, which is how long the oldest entry that the step
//! processed had already been due. As the lag grows, the ratio of pause to duration drops from
//! [`PAUSE_FACTOR_MAX`] to zero. It does no harm if a burst of expirations takes minutes to clear, because
//! readers never see expired rows. But if rows keep expiring faster than the throttled sweeper removes them,
//! the sweeper must speed up to reclaim their disk space.
//!
//! A row is due only when its expiry is in the past by at least the allowed clock skew (`max-clock-skew`).
//! Until then, a reader whose clock is behind may still regard the row as live. The caller must pass a
//! wall-clock time that has been checked against the peers' clocks ([`crate::clock`]).
//!
//! The caller calls [`step`](Sweeper::step) after [`next_step_delay`](Sweeper::next_step_delay) has elapsed,
//! and reports the result of each step with [`on_step_done`](Sweeper::on_step_done).

use std::time::Duration;

use gyre_storage::{SweepPass, SweepStep};

use crate::time::{MonoMicros, Now, UnixMillis};

/// Default interval between the starts of two passes.
pub const SWEEP_INTERVAL_DEFAULT: Duration = Duration::from_secs(10);
/// Maximum number of index entries per step. This is about a millisecond of work, so a step barely delays
/// other commits that have to wait for its writes.
pub const STEP_ENTRIES_MAX: usize = 64;
/// The pause after a step when there is no lag, as a multiple of the step's duration.
pub const PAUSE_FACTOR_MAX: f64 = 9.0;
/// The lag at which the sweeper stops pausing.
pub const FULL_SPEED_LAG: Duration = Duration::from_secs(600);
/// Maximum pause after a step. Without this limit, a step that took very long because the disk was
/// unresponsive would be followed by an even longer pause.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The delay that [`Sweeper::next_step_delay`] returns while a step is running.
const RUNNING_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A step for the caller to run with [`gyre_storage::Store::sweep`] and report with
/// [`Sweeper::on_step_done`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SweepRequest {
    /// The position in the expiry index at which the pass continues.
    pub pass: SweepPass,
    /// Only rows that expired by this time are swept.
    pub expired_by: UnixMillis,
    /// Maximum number of index entries to process.
    pub entries_max: usize,
}

/// The sweeper's totals since startup, and its current lag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SweepStatus {
    /// Number of index entries that were due and have been processed.
    pub entries_processed: u64,
    /// Number of rows that became tombstones.
    pub rows_swept: u64,
    /// Total size of the values of the rows that became tombstones, in bytes.
    pub bytes_freed: u64,
    /// How long the oldest entry that the last step processed had already been due, in milliseconds. Zero
    /// once a pass is complete.
    pub lag_ms: u64,
}

/// The expiry sweeper of one node. See the [module documentation](self).
#[derive(Debug)]
pub struct Sweeper {
    interval: Duration,
    skew_ms: u64,
    phase: Phase,
    status: SweepStatus,
}

#[derive(Debug)]
enum Phase {
    /// Waiting for the next pass.
    Idle { until: MonoMicros },
    /// Between two steps of the pass that began at `started_at`.
    Paused { until: MonoMicros, started_at: MonoMicros, pass: SweepPass },
    /// A step of the pass that began at `started_at` is running. It sweeps rows that expired by `expired_by`.
    Running { started_at: MonoMicros, expired_by: UnixMillis },
}

impl Sweeper {
    /// Creates a sweeper whose first pass starts one `interval` after `now`. `skew_ms` is the allowed clock
    /// skew.
    pub fn new(interval: Duration, skew_ms: u64, now: MonoMicros) -> Sweeper {
        Sweeper {
            interval,
            skew_ms,
            phase: Phase::Idle { until: now + interval },
            status: SweepStatus::default(),
        }
    }

    /// Changes the interval, starting with the next pass.
    pub fn set_interval(&mut self, interval: Duration) {
        self.interval = interval;
    }

    /// The step to run now, if one is due.
    pub fn step(&mut self, now: Now) -> Option<SweepRequest> {
        let (started_at, pass) = match &mut self.phase {
            Phase::Idle { until } if *until <= now.mono => (now.mono, SweepPass::default()),
            Phase::Paused { until, started_at, pass } if *until <= now.mono => {
                (*started_at, std::mem::take(pass))
            }
            _ => return None,
        };
        let expired_by = UnixMillis(now.wall.0.saturating_sub(self.skew_ms));
        self.phase = Phase::Running { started_at, expired_by };
        Some(SweepRequest { pass, expired_by, entries_max: STEP_ENTRIES_MAX })
    }

    /// Reports the duration and the `result` of a step. `result` is `None` if the step failed.
    pub fn on_step_done(&mut self, now: MonoMicros, elapsed: Duration, result: Option<SweepStep>) {
        let Phase::Running { started_at, expired_by } = self.phase else { return };
        let next_pass = Phase::Idle { until: (started_at + self.interval).max(now) };
        let Some(step) = result else {
            self.phase = Phase::Idle { until: now + self.interval };
            return;
        };
        self.status.entries_processed += step.due_entries as u64;
        self.status.rows_swept += step.rows_swept as u64;
        self.status.bytes_freed += step.bytes_freed;
        let lag_ms = step.earliest_expiry.map_or(0, |oldest| expired_by.0.saturating_sub(oldest.0));
        self.status.lag_ms = if step.next.is_some() { lag_ms } else { 0 };
        self.phase = match step.next {
            Some(pass) => Phase::Paused { until: now + pause_after(elapsed, lag_ms), started_at, pass },
            None => next_pass,
        };
    }

    /// How long to wait before calling [`step`](Sweeper::step) again, unless a running step finishes first.
    pub fn next_step_delay(&self, now: MonoMicros) -> Duration {
        match &self.phase {
            Phase::Idle { until } | Phase::Paused { until, .. } => until.since(now),
            Phase::Running { .. } => RUNNING_POLL_INTERVAL,
        }
    }

    /// The totals since startup, and the current lag.
    pub fn status(&self) -> SweepStatus {
        self.status
    }
}

/// The pause after a step of duration `elapsed`, at a lag of `lag_ms`.
fn pause_after(elapsed: Duration, lag_ms: u64) -> Duration {
    let lag = Duration::from_millis(lag_ms).min(FULL_SPEED_LAG);
    let pause_fraction = 1.0 - lag.as_secs_f64() / FULL_SPEED_LAG.as_secs_f64();
    elapsed.mul_f64(PAUSE_FACTOR_MAX * pause_fraction).min(PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SKEW_MS: u64 = 500;

    fn at(ms: u64) -> Now {
        Now { mono: MonoMicros(ms * 1_000), wall: UnixMillis(1_000_000 + ms) }
    }

    fn sweeper() -> Sweeper {
        Sweeper::new(SWEEP_INTERVAL_DEFAULT, SKEW_MS, at(0).mono)
    }

    /// The result of a step whose oldest entry expired `oldest_expiry_ms` milliseconds after the start of the
    /// test.
    fn step_result(oldest_expiry_ms: u64, has_more: bool) -> Option<SweepStep> {
        Some(SweepStep {
            due_entries: 10,
            rows_swept: 8,
            bytes_freed: 100,
            earliest_expiry: Some(UnixMillis(1_000_000 + oldest_expiry_ms)),
            next: has_more.then(SweepPass::default),
            ..SweepStep::default()
        })
    }

    #[test]
    fn a_pass_starts_once_per_interval_and_allows_for_clock_skew() {
        let mut sweeper = sweeper();
        assert_eq!(sweeper.step(at(9_999)), None);
        assert_eq!(sweeper.next_step_delay(at(9_999).mono), Duration::from_millis(1));
        let sweep = sweeper.step(at(10_000)).unwrap();
        assert_eq!((sweep.expired_by, sweep.entries_max), (UnixMillis(1_009_500), STEP_ENTRIES_MAX));
        assert_eq!(sweeper.step(at(12_000)), None, "one step at a time");
        sweeper.on_step_done(at(12_000).mono, Duration::from_secs(2), step_result(9_000, false));
        assert_eq!(
            sweeper.next_step_delay(at(12_000).mono),
            Duration::from_secs(8),
            "the interval is measured between the starts of passes"
        );
        assert!(sweeper.step(at(20_000)).is_some());
        let SweepStatus { entries_processed, rows_swept, bytes_freed, lag_ms } = sweeper.status();
        assert_eq!((entries_processed, rows_swept, bytes_freed, lag_ms), (10, 8, 100, 0));
    }

    #[test]
    fn pauses_are_proportional_to_step_duration_and_shrink_as_lag_grows() {
        let elapsed = Duration::from_millis(2);
        for (lag_ms, expected_ms) in [(0, 18), (300_000, 9), (600_000, 0), (9_000_000, 0)] {
            assert_eq!(pause_after(elapsed, lag_ms), Duration::from_millis(expected_ms));
        }
        assert_eq!(pause_after(Duration::from_secs(60), 0), PAUSE_MAX);
        let mut sweeper = sweeper();
        sweeper.step(at(310_500)).unwrap();
        sweeper.on_step_done(at(310_502).mono, elapsed, step_result(10_000, true));
        assert_eq!(sweeper.status().lag_ms, 300_000);
        assert_eq!(sweeper.next_step_delay(at(310_502).mono), Duration::from_millis(9));
        assert_eq!(sweeper.step(at(310_510)), None);
        assert!(sweeper.step(at(310_511)).is_some());
    }

    #[test]
    fn the_next_pass_starts_immediately_if_a_pass_exceeds_the_interval() {
        let mut sweeper = sweeper();
        sweeper.step(at(10_000)).unwrap();
        sweeper.on_step_done(at(25_000).mono, Duration::from_millis(1), step_result(0, false));
        assert_eq!(sweeper.next_step_delay(at(25_000).mono), Duration::ZERO);
    }

    #[test]
    fn a_failed_step_is_retried_after_one_interval() {
        let mut sweeper = sweeper();
        sweeper.step(at(10_000)).unwrap();
        sweeper.on_step_done(at(11_000).mono, Duration::from_secs(1), None);
        assert_eq!(sweeper.step(at(20_999)), None);
        assert!(sweeper.step(at(21_000)).is_some());
    }
}
