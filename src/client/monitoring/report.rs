//! One node's report for the [overview](super::overview). It is sent as JSON, so fields can be added without
//! breaking nodes that run another version of Gyre.

use gyre_storage::KeyRef;
use serde::{Deserialize, Serialize};

use crate::client::commands::gyre::{hotkeys, repair, status};
use crate::client::metrics::rates::{CommandTraffic, NodeRates};
use crate::client::slowlog;
use crate::client::state::CommandContext;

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
    /// This counter and the next two are the same as in `INFO`.
    pub keyspace_hits: u64,
    pub keyspace_misses: u64,
    pub evicted_keys: u64,
    /// The number of hints that the node holds. A key counts once for each replica that has missed a write to
    /// it.
    pub hints: u64,
    /// The time since anti-entropy last completed for the node's least recently repaired slot; `None` if the
    /// node shares no slot with a peer.
    pub repair_age_seconds: Option<u64>,
    /// The replication lag of each other datacenter, in seconds.
    pub datacenter_lags: Vec<(String, f64)>,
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
            command: printable(&slowlog::truncate(&entry.arguments.render().join(&b' '))),
        });
        let totals = shared.metrics.totals();
        let load = NodeLoad {
            uptime_seconds: node.uptime().as_secs(),
            clients: shared.clients.len(),
            cpu_percent,
            memory_bytes,
            data_bytes: store_stats.engine.data_bytes(),
            keyspace_hits: totals.hits,
            keyspace_misses: totals.misses,
            evicted_keys: shared.metrics.expired_and_evicted(&node.control_status.load()).1,
            disk_free_bytes: store_stats.disk.free_bytes,
            hints: node.store.hint_stats().iter().map(|target| target.keys).sum(),
            repair_age_seconds: repair::repair_age_seconds(node),
            datacenter_lags: node
                .control_status
                .load()
                .datacenters
                .iter()
                .map(|other| (other.name.clone(), other.lag.as_secs_f64()))
                .collect(),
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

    #[test]
    fn printable_text_is_preserved_and_other_bytes_are_escaped() {
        assert_eq!(printable(b"k\xc3\xa4se\x1b[2J\n\xff"), r"käse\u{1b}[2J\n\xff");
    }
}
