//! Counts the fast and the slow client commands, by which the control plane paces hint replay and streaming.

use std::cell::Cell;

use gyre_cluster::control::ForegroundCounts;
use gyre_cluster::time::MonoMicros;
use parking_lot::Mutex;

/// A worker adds its counts to those of the node at most this often.
const REPORT_INTERVAL_US: u64 = 10_000;

/// The commands of one worker that have not been added to the node's counts.
#[derive(Debug, Default)]
pub struct ForegroundCounter {
    counts: Cell<ForegroundCounts>,
    reported_at: Cell<MonoMicros>,
}

impl ForegroundCounter {
    /// Counts a command that has completed at `now`.
    #[inline]
    pub fn record(&self, is_slow: bool, now: MonoMicros, node_counts: &Mutex<ForegroundCounts>) {
        let ForegroundCounts { commands, slow_commands } = self.counts.take();
        let (commands, slow_commands) = (commands + 1, slow_commands + u64::from(is_slow));
        if now.micros_since(self.reported_at.get()) < REPORT_INTERVAL_US {
            return self.counts.set(ForegroundCounts { commands, slow_commands });
        }
        self.reported_at.set(now);
        let mut node_counts = node_counts.lock();
        node_counts.commands += commands;
        node_counts.slow_commands += slow_commands;
    }
}
