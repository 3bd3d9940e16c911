//! Computes the node's current CPU usage and per-command request rates from its cumulative counters.

use std::sync::Arc;
use std::time::{Duration, Instant};

use gyre_commands::{ServerCommand, table};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::client::metrics::{CommandStats, DurationHistogram, Metrics};
use crate::process::ProcessStats;

/// Rates are computed from two samples of the counters: one for the current report, and one that was taken
/// for the previous report. The time between the two is the *window*. If the previous sample is younger than
/// this, the previous rates are reported again.
const WINDOW_MIN: Duration = Duration::from_millis(900);
/// If the previous sample is older than this, it is discarded, because the rates would not describe the
/// current load.
const WINDOW_MAX: Duration = Duration::from_secs(10);
/// If there is no usable previous sample, two new samples are taken this far apart.
const INITIAL_WINDOW: Duration = Duration::from_millis(200);

/// The recent calls of one command.
#[derive(Clone, Serialize, Deserialize)]
pub struct CommandTraffic {
    pub name: String,
    /// The number of calls per second.
    pub per_second: f64,
    pub errors_per_second: f64,
    pub durations: DurationHistogram,
}

/// The node's load between two samples. `cpu_percent` is 100 for one fully used core, and `memory_bytes` is
/// the resident set size at the later sample.
#[derive(Clone)]
pub struct NodeRates {
    pub(in crate::client) cpu_percent: f64,
    pub(in crate::client) memory_bytes: u64,
    pub(in crate::client) commands: Vec<CommandTraffic>,
}

/// Computes per-second rates from the node's counters when a report is requested. Stores the previous sample
/// of the counters, and the rates that were computed then.
#[derive(Default)]
pub struct RateMeter(Mutex<Option<(Arc<Sample>, NodeRates)>>);

impl RateMeter {
    pub async fn read(&self, metrics: &Metrics) -> NodeRates {
        let previous_reading = self.0.lock().clone();
        let earlier = match previous_reading {
            Some((earlier, rates)) if earlier.taken_at.elapsed() < WINDOW_MIN => return rates,
            Some((earlier, _)) if earlier.taken_at.elapsed() < WINDOW_MAX => earlier,
            _ => {
                let earlier = Arc::new(Sample::take(metrics));
                tokio::time::sleep(INITIAL_WINDOW).await;
                earlier
            }
        };
        let current = Sample::take(metrics);
        let rates = current.since(&earlier);
        *self.0.lock() = Some((Arc::new(current), rates.clone()));
        rates
    }
}

struct Sample {
    taken_at: Instant,
    process: ProcessStats,
    commands: Vec<CommandStats>,
}

impl Sample {
    fn take(metrics: &Metrics) -> Sample {
        Sample {
            taken_at: Instant::now(),
            process: ProcessStats::read(),
            commands: metrics.commands_since_start(),
        }
    }

    fn since(&self, earlier: &Sample) -> NodeRates {
        let rate = |count: u64| count as f64 / self.taken_at.duration_since(earlier.taken_at).as_secs_f64();
        let cpu_ms = |sample: &Sample| sample.process.user_millis + sample.process.system_millis;
        // Exclude `GYRE OVERVIEW`, so that monitoring does not show up as traffic.
        let changed_commands = self.commands.iter().zip(&earlier.commands).zip(table::all());
        let changed_commands = changed_commands
            .filter(|((current, earlier), spec)| current != earlier && !spec.is(ServerCommand::GyreOverview));
        let commands = changed_commands.map(|((current, earlier), _)| current.since(earlier)).map(|stats| {
            CommandTraffic {
                name: stats.name.into(),
                per_second: rate(stats.calls + stats.rejected),
                errors_per_second: rate(stats.failed + stats.rejected),
                durations: stats.latency,
            }
        });
        NodeRates {
            // 1,000 ms of CPU time per second is 100%.
            cpu_percent: rate(cpu_ms(self).saturating_sub(cpu_ms(earlier))) / 10.0,
            memory_bytes: self.process.resident_bytes,
            commands: commands.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use gyre_commands::table::lookup;

    use super::*;

    #[test]
    fn rates_cover_the_interval_between_two_samples() {
        let (metrics, get) = (Metrics::new(1), lookup(b"get").unwrap());
        let worker = metrics.worker(0);
        worker.record(lookup(b"set").unwrap(), 5);
        worker.record(get, 9_000);
        let earlier = Sample::take(&metrics);
        (0..10).for_each(|_| worker.record(get, 8));
        worker.count_failed(get);
        let current =
            Sample { taken_at: earlier.taken_at + Duration::from_secs(2), ..Sample::take(&metrics) };
        let [calls] = &current.since(&earlier).commands[..] else { panic!("expected one command") };
        assert_eq!((calls.per_second, calls.errors_per_second, calls.durations.quantile(1.0)), (5.0, 0.5, 8));
    }
}
