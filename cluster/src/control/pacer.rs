//! Paces hint replay and streaming by the latency that this node's clients see.
//!
//! The rate halves after each period in which too many commands were slow, and doubles after several periods in which
//! few or none were. Like TCP's congestion control, it backs off quickly and probes slowly. A transfer never falls
//! below its minimum rate, so it also finishes on a node whose clients are slow for other reasons.

use std::time::Duration;

use crate::time::MonoMicros;

/// A command that takes longer than this is *slow*.
pub const SLOW_COMMAND_US: u64 = 2_000;
/// The rate is reduced if more than one in this many commands is slow.
const COMMANDS_PER_SLOW_COMMAND: u64 = 20;
const PERIOD: Duration = Duration::from_millis(100);
/// The time without a reduction after which the rate doubles.
const PROBE_INTERVAL: Duration = Duration::from_millis(400);
/// This many halvings take the highest configurable rate below every minimum rate.
const HALVINGS_MAX: u32 = 9;

/// The number of client commands with keys that a node has completed since it started, not counting blocking ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ForegroundCounts {
    pub commands: u64,
    /// Those that took longer than [`SLOW_COMMAND_US`].
    pub slow_commands: u64,
}

#[derive(Debug, Default)]
pub(super) struct Pacer {
    halvings: u32,
    changed_at: MonoMicros,
    period_start: (MonoMicros, ForegroundCounts),
}

impl Pacer {
    /// Adjusts the pace if a period has ended.
    pub(super) fn update(&mut self, now: MonoMicros, counts: ForegroundCounts) {
        let (started_at, start_counts) = self.period_start;
        if now.since(started_at) < PERIOD {
            return;
        }
        self.period_start = (now, counts);
        let slow_commands = counts.slow_commands.saturating_sub(start_counts.slow_commands);
        if slow_commands * COMMANDS_PER_SLOW_COMMAND > counts.commands.saturating_sub(start_counts.commands) {
            (self.halvings, self.changed_at) = (HALVINGS_MAX.min(self.halvings + 1), now);
        } else if now.since(self.changed_at) >= PROBE_INTERVAL {
            (self.halvings, self.changed_at) = (self.halvings.saturating_sub(1), now);
        }
    }

    /// Whether clients have recently been slow.
    pub(super) fn is_backing_off(&self) -> bool {
        self.halvings > 0
    }

    /// The current rate of a transfer whose configured limit is `rate_max`. The limit takes precedence over `rate_min`.
    pub(super) fn rate(&self, rate_min: u32, rate_max: u32) -> u32 {
        (rate_max >> self.halvings).max(rate_min).min(rate_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `seconds` of 1,000 commands per period, of which `slow_commands(rate)` are slow. Returns each period's rate.
    fn run(pacer: &mut Pacer, seconds: u32, slow_commands: impl Fn(u32) -> u64) -> Vec<u32> {
        let run_period = |_| {
            let ((started_at, counts), rate) = (pacer.period_start, pacer.rate(2_000, 1_000_000));
            let slow_commands = counts.slow_commands + slow_commands(rate);
            pacer.update(
                started_at + PERIOD,
                ForegroundCounts { commands: counts.commands + 1_000, slow_commands },
            );
            rate
        };
        (0..seconds * 10).map(run_period).collect()
    }

    #[test]
    fn the_rate_falls_to_the_minimum_while_clients_are_slow_and_then_recovers() {
        let pacer = &mut Pacer::default();
        assert!(run(pacer, 2, |_| 40).iter().all(|rate| *rate == 1_000_000));
        assert_eq!(run(pacer, 1, |_| 100).last(), Some(&2_000));
        assert_eq!(pacer.rate(2_000, 10), 10, "a configured limit below the minimum still applies");
        assert_eq!(run(pacer, 4, |_| 0).last(), Some(&1_000_000));
    }

    #[test]
    fn the_rate_stays_just_below_the_one_that_slows_clients_down() {
        let rates = run(&mut Pacer::default(), 10, |rate| if rate > 100_000 { 500 } else { 0 });
        let settled = &rates[10..];
        assert!(settled.iter().all(|rate| (50_000..=200_000).contains(rate)), "{settled:?}");
        assert!(settled.iter().filter(|rate| **rate > 100_000).count() <= settled.len() / 4);
    }
}
