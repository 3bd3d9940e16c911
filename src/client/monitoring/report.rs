//! One node's report for the [overview](super::overview). It is sent as JSON, so fields can be added without
//! breaking nodes that run another version of Gyre.

use std::sync::Arc;
use std::time::{Duration, Instant};

use gyre_storage::KeyRef;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::client::commands::CommandContext;
use crate::client::commands::gyre::{hotkeys, repair, status};
use crate::client::commands::info::process::ProcessStats;
use crate::client::metrics::{CommandStats, DurationHistogram, Metrics};
use crate::client::slowlog;

/// Rates are computed from two samples of the counters: one for the current report, and one that was taken
/// for the previous report. The time between the two is the *window*. If the previous sample is younger than
/// this, the previous rates are reported again.
const WINDOW_MIN: Duration = Duration::from_millis(900);
/// If the previous sample is older than this, it is discarded, because the rates would not describe the
/// current load.
const WINDOW_MAX: Duration = Duration::from_secs(10);
/// If there is no usable previous sample, two new samples are taken this far apart.
const INITIAL_WINDOW: Duration = Duration::from_millis(200);
/// The maximum number of hot keys, and of slow commands, in a report.
const ENTRIES_MAX: usize = 32;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct NodeReport {
    pub load: NodeLoad,
    pub warnings: Vec<String>,
    pub commands: Vec<CommandTraffic>,
    /// The statistics of each hot key, with the hash of the key's full name. The hash identifies the key even
    /// if the name in the statistics was truncated.
    pub hot_keys: Vec<(u64, HotKeyStats)>,
    pub slow_commands: Vec<SlowCommand>,
}

/// A node's resource usage and replication backlog.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeLoad {
    pub uptime_seconds: u64,
    pub clients: usize,
    /// The CPU usage of the process. A value of 100 means one fully used CPU core.
    pub cpu_percent: f64,
    pub memory_bytes: u64,
    /// The size of SST files and memtables, which approximates the disk usage.
    pub data_bytes: u64,
    pub disk_free_bytes: u64,
    /// The number of hints that the node holds. A key counts once for each replica that has missed a write to
    /// it.
    pub hints: u64,
    /// The time since anti-entropy last completed for the node's least recently repaired slot; `None` if the
    /// node shares no slot with a peer.
    pub repair_age_seconds: Option<u64>,
}

/// The recent calls of one command.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct CommandTraffic {
    pub name: String,
    /// The number of calls per second.
    pub per_second: f64,
    pub errors_per_second: f64,
    pub durations: DurationHistogram,
}

/// A frequently accessed key.
#[derive(Clone, Serialize, Deserialize)]
pub struct HotKeyStats {
    pub key: String,
    pub db: u8,
    pub reads_per_second: u64,
    pub writes_per_second: u64,
}

/// An entry of the slow log.
#[derive(Clone, Serialize, Deserialize)]
pub struct SlowCommand {
    pub node: String,
    pub client: String,
    pub age_seconds: u64,
    pub duration_us: u64,
    pub command: String,
}

impl NodeReport {
    pub(super) async fn collect(cx: &CommandContext) -> NodeReport {
        let (node, shared) = (cx.node(), cx.shared());
        let NodeRates { cpu_percent, memory_bytes, commands } = shared.rate_meter.read(&shared.metrics).await;
        let hot_keys =
            hotkeys::hottest_keys(cx, ENTRIES_MAX).await.into_iter().map(|((db, key), (reads, writes))| {
                let (hash, key) = (KeyRef::new(db, &key).hash64(), printable(&slowlog::truncate(&key)));
                (hash, HotKeyStats { key, db, reads_per_second: reads, writes_per_second: writes })
            });
        let (store_stats, now, address) = (node.store.stats(), cx.now(), node.local_member().client_addr);
        let slow_commands = shared.slowlog.latest(ENTRIES_MAX).into_iter().map(|entry| SlowCommand {
            node: address.to_string(),
            client: entry.address.to_string(),
            age_seconds: (now.0 / 1_000).saturating_sub(entry.unix_seconds),
            duration_us: entry.duration_us,
            command: printable(&slowlog::truncate(&entry.arguments.join(&b' '))),
        });
        let load = NodeLoad {
            uptime_seconds: node.uptime().as_secs(),
            clients: shared.clients.len(),
            cpu_percent,
            memory_bytes,
            data_bytes: store_stats.engine.table_bytes + store_stats.engine.memtable_bytes,
            disk_free_bytes: store_stats.disk.free_bytes,
            hints: node.store.hint_stats().iter().map(|target| target.keys).sum(),
            repair_age_seconds: repair::oldest_unverified_seconds(
                &node.control_status.load().repair,
                now,
                node.started_at,
            ),
        };
        let warnings = status::warnings(node);
        NodeReport {
            load,
            warnings,
            commands,
            hot_keys: hot_keys.collect(),
            slow_commands: slow_commands.collect(),
        }
    }
}

/// Computes per-second rates from the node's counters when a report is requested. Stores the previous sample
/// of the counters, and the rates that were computed then.
#[derive(Default)]
pub struct RateMeter(Mutex<Option<(Arc<Sample>, NodeRates)>>);

struct Sample {
    taken_at: Instant,
    process: ProcessStats,
    commands: Vec<CommandStats>,
}

#[derive(Clone)]
struct NodeRates {
    cpu_percent: f64,
    memory_bytes: u64,
    commands: Vec<CommandTraffic>,
}

impl RateMeter {
    async fn read(&self, metrics: &Metrics) -> NodeRates {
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
        let changed_commands = self.commands.iter().zip(&earlier.commands);
        let changed_commands = changed_commands
            .filter(|(current, earlier)| current != earlier && current.name != "gyre|overview");
        let commands =
            changed_commands.map(|(current, earlier)| current.since(earlier)).map(|stats| CommandTraffic {
                name: stats.name.into(),
                per_second: rate(stats.calls + stats.rejected),
                errors_per_second: rate(stats.failed + stats.rejected),
                durations: stats.latency,
            });
        NodeRates {
            cpu_percent: rate(cpu_ms(self).saturating_sub(cpu_ms(earlier))) / 10.0,
            memory_bytes: self.process.resident_bytes,
            commands: commands.collect(),
        }
    }
}

/// Escapes client-supplied bytes, such as a key name, so that they are safe to print on a terminal.
fn printable(bytes: &[u8]) -> String {
    let chunks = bytes.utf8_chunks();
    chunks
        .map(|chunk| format!("{}{}", chunk.valid().escape_debug(), chunk.invalid().escape_ascii()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::table::lookup;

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

    #[test]
    fn printable_text_is_preserved_and_other_bytes_are_escaped() {
        assert_eq!(printable(b"k\xc3\xa4se\x1b[2J\n\xff"), r"käse\u{1b}[2J\n\xff");
    }
}
