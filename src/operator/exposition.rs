//! `/metrics`: renders the Prometheus text exposition format on each scrape.

use gyre_cluster::control::ControlStatus;
use gyre_cluster::coordinator::{OperationClass, Statistics};
use gyre_cluster::evict::EvictionStatus;
use gyre_cluster::hints::HintTargetStatus;
use gyre_cluster::level::Consistency;
use gyre_cluster::pubsub::ByKind;
use gyre_cluster::sweep::SweepStatus;
use gyre_storage::{HintCounts, StoreStats};
use prometheus::core::Collector;
use prometheus::proto::{Bucket, Histogram as HistogramProto, Metric, MetricType};
use strum::VariantArray;

use self::families::{MetricFamilies, float, metric_with_labels};
use crate::client::health::{Health, HealthState};
use crate::client::metrics::{CommandStats, Metrics};

mod clock;
mod datacenters;
mod families;
mod repair;
mod store;
mod tombstone_gc;

pub use clock::ClockMetrics;

/// The exponents of the histogram buckets' upper bounds. The bounds are powers of two, in microseconds: 2^4
/// (16 µs) to 2^24 (16.8 s).
const BOUND_EXPONENTS: std::ops::RangeInclusive<u32> = 4..=24;

/// A snapshot of the node's state: all values for `/metrics` other than the client traffic and command
/// statistics in [`Metrics`].
#[derive(Clone, Debug, Default)]
pub struct MetricsSnapshot {
    /// Gyre's version.
    pub version: &'static str,
    pub node_id: String,
    /// Seconds since startup.
    pub uptime_seconds: u64,
    /// Open client connections.
    pub connections: u64,
    /// Connections accepted since startup.
    pub connections_accepted: u64,
    /// Connections rejected because `maxclients` was reached.
    pub connections_rejected: u64,
    /// Connections closed for exceeding the output buffer limit.
    pub connections_overflowed: u64,
    /// Number of channels, patterns and shard channels that this node's clients subscribe to.
    pub subscriptions: ByKind<usize>,
    /// Pub/sub messages that were dropped because a peer's or a worker's queue was full.
    pub messages_dropped: u64,
    /// Whether this node belongs to a bootstrapped cluster.
    pub is_bootstrapped: bool,
    /// The node's health state.
    pub health: Health,
    /// Coordinator statistics, one entry per worker.
    pub coordinator_statistics: Vec<Statistics>,
    /// Number of nodes that have tokens on the current ring.
    pub ring_members: u64,
    /// The current epoch of the ring.
    pub ring_epoch: u64,
    /// Whether the store is *poisoned*: a write or sync has failed, so the store rejects all further writes.
    pub is_store_poisoned: bool,
    /// The status of the background tasks, such as hinted handoff, anti-entropy and tombstone GC.
    pub control: ControlStatus,
    pub clock: ClockMetrics,
    pub store: StoreStats,
    pub hint_counts: HintCounts,
    /// Age of the oldest GC watermark; `None` while some slot has no watermark yet.
    pub gc_watermark_age_seconds: Option<u64>,
    /// Seconds since anti-entropy last completed for the least recently repaired slot.
    pub repair_age_seconds: Option<u64>,
    pub peer_metrics: Vec<PeerMetrics>,
    /// The setting of each certificate file, and the Unix time in seconds at which it expires.
    pub certificate_expiries: Vec<(&'static str, u64)>,
    /// The Unix time in seconds of the last backup; 0 if there was none.
    pub last_backup_seconds: u64,
}

/// This node's view of one peer.
#[derive(Clone, Debug, Default)]
pub struct PeerMetrics {
    pub node_id: String,
    /// Whether every worker has a connection to the peer, and the failure detector does not suspect the peer.
    pub is_up: bool,
    /// Bytes queued for the peer.
    pub queued_bytes: u64,
    /// Bytes sent to the peer since startup.
    pub sent_bytes: u64,
    /// Messages dropped because the peer's queue was full.
    pub messages_dropped: u64,
    /// Number of times that the failure detector suspected the peer.
    pub suspicions: u64,
    /// The peer's suspicion level (phi) in the phi accrual failure detector, as of the last gossip round.
    pub phi: Option<f64>,
    /// An estimate of how far the peer's wall clock is ahead of this node's, and the error bound of that
    /// estimate. Both are in microseconds.
    pub clock_skew_us: Option<(i64, u64)>,
}

/// Renders a node's metrics in the Prometheus text format.
pub fn render(metrics: &Metrics, snapshot: &MetricsSnapshot) -> String {
    let mut families = MetricFamilies::default();
    add_node_metrics(&mut families, snapshot);
    add_client_metrics(&mut families, metrics, snapshot);
    add_command_metrics(&mut families, &metrics.commands_since_start());
    add_coordinator_metrics(&mut families, &snapshot.coordinator_statistics);
    clock::add(&mut families, &snapshot.clock);
    add_peer_metrics(&mut families, &snapshot.peer_metrics);
    add_hint_metrics(&mut families, snapshot);
    repair::add(&mut families, &snapshot.control.repair, snapshot.repair_age_seconds);
    add_expiry_sweep_metrics(&mut families, &snapshot.control.sweep);
    add_eviction_metrics(&mut families, &snapshot.control.eviction);
    datacenters::add(&mut families, &snapshot.control.datacenters);
    tombstone_gc::add(&mut families, &snapshot.control.gc, snapshot.gc_watermark_age_seconds);
    store::add(&mut families, &snapshot.store);
    families.0.extend(prometheus::process_collector::ProcessCollector::for_self().collect());
    families.text()
}

/// Adds the metrics of the node's identity and health, and of the ring.
fn add_node_metrics(out: &mut MetricFamilies, snapshot: &MetricsSnapshot) {
    let info = [("version", snapshot.version), ("node", snapshot.node_id.as_str())];
    out.gauges("gyre_node_info", "Always 1; the labels give the node's ID and Gyre's version.", [(info, 1)]);
    out.gauge("gyre_uptime_seconds", "Seconds since the node started.", snapshot.uptime_seconds);
    out.gauge(
        "gyre_ring_bootstrapped",
        "1 once the cluster has bootstrapped (completed its initial formation).",
        u64::from(snapshot.is_bootstrapped),
    );
    let help =
        "1 for the node's current health state, 0 for the other states; /healthz explains the current state.";
    let states = HealthState::VARIANTS
        .iter()
        .map(|&state| ([("state", state.name())], u64::from(state == snapshot.health.state)));
    out.gauges("gyre_health", help, states);
    let expiries = snapshot.certificate_expiries.iter().map(|&(setting, at)| ([("file", setting)], at));
    out.gauges(
        "gyre_tls_certificate_expiry_timestamp_seconds",
        "When the loaded certificates expire.",
        expiries,
    );
    let help = "When the last complete backup that includes this node was taken; 0 if there was none.";
    out.gauge("gyre_last_backup_timestamp_seconds", help, snapshot.last_backup_seconds);
    let without_quorum = snapshot.health.coverage.assigned_slots - snapshot.health.coverage.majority_slots;
    out.gauge(
        "gyre_slots_without_quorum",
        "Slots without a live majority of their replicas.",
        without_quorum.into(),
    );
    out.gauge("gyre_ring_members", "Nodes that have tokens on the ring.", snapshot.ring_members);
    out.gauge(
        "gyre_ring_epoch",
        "Epoch of the ring, which increases with each step of a ring transition.",
        snapshot.ring_epoch,
    );
    out.gauge(
        "gyre_ring_streamed_percent",
        "Progress of the data streaming to this node in the current ring transition, in percent.",
        snapshot.control.transition_progress.percent().into(),
    );
    out.gauge(
        "gyre_ring_streamed_bytes",
        "Bytes streamed to this node in the current ring transition.",
        snapshot.control.transition_progress.bytes_received,
    );
    out.gauge(
        "gyre_store_failed",
        "1 when the store rejects all writes because a write or sync to disk has failed.",
        u64::from(snapshot.is_store_poisoned),
    );
}

/// Adds the metrics of client connections, pub/sub and client traffic.
fn add_client_metrics(out: &mut MetricFamilies, metrics: &Metrics, snapshot: &MetricsSnapshot) {
    let totals = metrics.totals_since_start();
    out.gauge("gyre_client_connections", "Open client connections.", snapshot.connections);
    out.counter(
        "gyre_client_connections_accepted_total",
        "Client connections accepted.",
        snapshot.connections_accepted,
    );
    out.counter(
        "gyre_client_connections_rejected_total",
        "Client connections rejected because the maxclients limit was reached.",
        snapshot.connections_rejected,
    );
    out.counter(
        "gyre_client_output_limit_disconnects_total",
        "Client connections closed because they exceeded client-output-buffer-limit.",
        snapshot.connections_overflowed,
    );
    let ByKind { channels, patterns, shard_channels } = snapshot.subscriptions;
    let counts = [("channel", channels), ("pattern", patterns), ("shard", shard_channels)];
    out.gauges(
        "gyre_pubsub_subscriptions",
        "Channels, patterns and shard channels that this node's clients subscribe to.",
        counts.map(|(kind, count)| ([("kind", kind)], count as u64)),
    );
    out.counter(
        "gyre_pubsub_dropped_messages_total",
        "Pub/sub messages dropped because the queue to a peer or to a worker thread was full.",
        snapshot.messages_dropped,
    );
    out.counter("gyre_client_received_bytes_total", "Bytes received from clients.", totals.bytes_in);
    out.counter("gyre_key_hits_total", "Reads of keys that existed.", totals.hits);
    out.counter("gyre_key_misses_total", "Reads of keys that did not exist.", totals.misses);
    out.counter("gyre_client_sent_bytes_total", "Bytes sent to clients.", totals.bytes_out);
    out.gauges(
        "gyre_error_replies",
        "Error replies sent since the last CONFIG RESETSTAT, by error code.",
        metrics.public_errors().into_iter().map(|(code, count)| ([("code", code)], count)),
    );
}

/// Adds the metrics of each command that clients have sent at least once.
fn add_command_metrics(out: &mut MetricFamilies, command_stats: &[CommandStats]) {
    let used_commands = || command_stats.iter().filter(|command| command.calls + command.rejected > 0);
    let series_of = |value: fn(&CommandStats) -> u64| {
        used_commands().map(move |command| ([("command", command.name)], value(command)))
    };
    out.counters("gyre_commands_total", "Commands executed.", series_of(|command| command.calls));
    out.counters(
        "gyre_commands_failed_total",
        "Commands that returned an error.",
        series_of(|command| command.failed),
    );
    out.counters(
        "gyre_commands_rejected_total",
        "Commands rejected before execution.",
        series_of(|command| command.rejected),
    );
    out.family(
        "gyre_command_duration_seconds",
        "Time from the arrival of a command to its reply.",
        MetricType::HISTOGRAM,
        used_commands().map(histogram).collect(),
    );
}

/// The latency histogram of `command`.
fn histogram(command: &CommandStats) -> Metric {
    let mut proto = HistogramProto::default();
    proto.set_sample_count(command.latency.count());
    proto.set_sample_sum(float(command.micros) / 1e6);
    let buckets = BOUND_EXPONENTS.map(|exponent| {
        let mut bucket = Bucket::default();
        bucket.set_upper_bound(float(1 << exponent) / 1e6);
        bucket.set_cumulative_count(command.latency.count_up_to_power_of_two(exponent));
        bucket
    });
    proto.set_bucket(buckets.collect());
    let mut metric = metric_with_labels([("command", command.name)]);
    metric.set_histogram(proto);
    metric
}

/// Adds the coordinator statistics. Each worker has its own, so they are summed over all `workers`.
fn add_coordinator_metrics(out: &mut MetricFamilies, workers: &[Statistics]) {
    let sum = |value: fn(&Statistics) -> u64| workers.iter().map(value).sum::<u64>();
    let levels =
        Vec::from_iter(Consistency::VARIANTS.iter().map(|level| (*level, level.name().to_ascii_lowercase())));
    let mut outcomes = Vec::new();
    for &class in OperationClass::VARIANTS {
        for (level, level_name) in &levels {
            let counts = || workers.iter().map(|worker| worker.outcomes(class, *level));
            let totals: [(&str, u64); 4] = [
                ("done", counts().map(|counts| counts.completed).sum()),
                ("unavailable", counts().map(|counts| counts.unavailable).sum()),
                ("timeout", counts().map(|counts| counts.timed_out).sum()),
                ("overloaded", counts().map(|counts| counts.overloaded).sum()),
            ];
            let labels = |outcome| {
                [("operation", class.name()), ("consistency", level_name.as_str()), ("outcome", outcome)]
            };
            outcomes.extend(totals.map(|(outcome, count)| (labels(outcome), count)));
        }
    }
    out.counters(
        "gyre_operations_total",
        "Operations coordinated by this node, by kind of operation, consistency level and outcome.",
        outcomes,
    );
    let mismatches = sum(|worker| worker.digest_mismatches);
    out.counter("gyre_digest_mismatches_total", "Reads whose replicas disagreed.", mismatches);
    let repairs = [
        ([("mode", "blocking")], sum(|worker| worker.repairs_blocking)),
        ([("mode", "background")], sum(|worker| worker.repairs_background)),
    ];
    out.counters(
        "gyre_read_repairs_total",
        "Read repairs sent to replicas. The mode is blocking if the read waited for the repair.",
        repairs,
    );
    out.counter(
        "gyre_speculative_retries_total",
        "Reads that were sent to an additional replica because the first replicas were slow to reply.",
        sum(|worker| worker.speculative_retries),
    );
    let recovered = [
        ([("decision", "commit")], sum(|worker| worker.recovered_commits)),
        ([("decision", "abort")], sum(|worker| worker.recovered_aborts)),
    ];
    out.counters(
        "gyre_transactions_recovered_total",
        "Transactions that were interrupted during their commit, and whose outcome this node has decided.",
        recovered,
    );
    out.counter(
        "gyre_sibling_warnings_total",
        "Writes with a causal context that left their key with 25 or more siblings.",
        sum(|worker| worker.writes_with_many_siblings),
    );
    out.counter(
        "gyre_sibling_limit_exceeded_total",
        "Writes with a causal context that dropped all siblings of their key except the newest, because \
         the siblings were too many or too large.",
        sum(|worker| worker.writes_that_dropped_siblings),
    );
    out.counter(
        "gyre_siblings_dropped_total",
        "Siblings dropped because the siblings of their key were too many or too large.",
        sum(|worker| worker.siblings_dropped),
    );
    out.counter(
        "gyre_rmw_forwarded_total",
        "Read-modify-writes that this node forwarded to the primary of their key.",
        sum(|worker| worker.forwarded_rmws),
    );
    out.counter(
        "gyre_replica_requests_total",
        "Requests from peers that this node served as a replica.",
        sum(|worker| worker.served_requests),
    );
    out.counter(
        "gyre_sloppy_writes_total",
        "Rows written to fallback nodes in place of replicas that were down.",
        sum(|worker| worker.fallback_writes),
    );
    out.counter(
        "gyre_peers_unresponsive_total",
        "Times that a worker began to skip a peer because the connection to that peer had stalled.",
        sum(|worker| worker.times_marked_unresponsive),
    );
    out.counter(
        "gyre_writes_superseded_total",
        "Writes resent with a new version because a replica may have held a greater version, as a result of \
         clock skew or a concurrent read-modify-write.",
        sum(|worker| worker.superseded_writes),
    );
    out.counter(
        "gyre_rmw_retries_total",
        "Read-modify-writes retried after a compare-and-set conflict between the primary and other \
         replicas, and transactions that had to run again.",
        sum(|worker| worker.conflict_retries),
    );
    out.counter(
        "gyre_write_timeout_hints_total",
        "Hints stored for live replicas that did not acknowledge a write.",
        sum(|worker| worker.hints_for_missing_acks),
    );
}

/// Adds the metrics of hinted handoff.
fn add_hint_metrics(out: &mut MetricFamilies, snapshot: &MetricsSnapshot) {
    let HintCounts { bytes, stored, replayed, dropped, expired, fallback_keys_deleted } =
        snapshot.hint_counts;
    out.gauge("gyre_hint_bytes", "Approximate size of the stored hints.", bytes);
    let events = [("stored", stored), ("replayed", replayed), ("dropped", dropped), ("expired", expired)];
    out.counters(
        "gyre_hints_total",
        "Hints that were stored, replayed (delivered), dropped (not stored, because max-hint-bytes or \
         hint-window was exceeded) or expired (removed because of their age).",
        events.map(|(event, count)| ([("event", event)], count)),
    );
    let help = "Keys that this node stored in its role as a fallback, and removed after hinted handoff.";
    out.counter("gyre_hint_keys_removed_total", help, fallback_keys_deleted);
    let series_of = |value: fn(&HintTargetStatus) -> u64| {
        snapshot.control.hints.iter().map(move |target| ([("peer", target.target)], value(target)))
    };
    out.gauges(
        "gyre_hint_keys",
        "Keys for which this node holds a hint because the peer has missed a write.",
        series_of(|target| target.keys),
    );
    out.gauges(
        "gyre_hint_oldest_age_seconds",
        "Age of the oldest hint for the peer.",
        series_of(|target| target.oldest_age_ms / 1_000),
    );
    out.gauges(
        "gyre_hint_replay_keys_per_second",
        "Keys that hinted handoff has delivered to the peer in about the last second.",
        series_of(|target| target.rate),
    );
}

/// Adds the metrics of key eviction.
fn add_eviction_metrics(out: &mut MetricFamilies, status: &EvictionStatus) {
    out.counter(
        "gyre_evicted_keys_total",
        "Keys that this node has evicted. Each eviction deletes the key on all of its replicas.",
        status.evicted_keys,
    );
    out.gauge(
        "gyre_used_data_bytes",
        "Size of this node's keys and values; 0 unless max-data is set.",
        status.data_bytes,
    );
}

/// Adds the metrics of the expiry sweeper.
fn add_expiry_sweep_metrics(out: &mut MetricFamilies, status: &SweepStatus) {
    let SweepStatus { entries_processed, rows_swept, bytes_freed, lag_ms } = *status;
    out.counter(
        "gyre_expiry_sweep_due_entries_total",
        "Entries of the expiry index that the sweeper has processed because their expiry time had passed.",
        entries_processed,
    );
    out.counter(
        "gyre_expiry_sweep_rows_total",
        "Expired rows whose values the sweeper has freed.",
        rows_swept,
    );
    out.counter(
        "gyre_expiry_sweep_freed_bytes_total",
        "Bytes of expired values that the sweeper has freed.",
        bytes_freed,
    );
    let help = "How long the oldest row in the sweeper's latest batch had been expired; 0 once the \
                sweeper has caught up.";
    out.gauge("gyre_expiry_sweep_lag_seconds", help, lag_ms / 1_000);
}

/// Adds the metrics that have one series for each peer.
fn add_peer_metrics(out: &mut MetricFamilies, peer_metrics: &[PeerMetrics]) {
    let peers = || peer_metrics.iter().map(|peer| ([("peer", &peer.node_id)], peer));
    let series_of = |value: fn(&PeerMetrics) -> u64| peers().map(move |(labels, peer)| (labels, value(peer)));
    out.gauges(
        "gyre_peer_up",
        "1 when this node considers the peer up.",
        series_of(|peer| u64::from(peer.is_up)),
    );
    out.float_gauges(
        "gyre_peer_phi",
        "The failure detector's suspicion level (phi) for the peer, which rises while its heartbeat is \
         overdue. Above phi-threshold (default 8), the peer is marked as down.",
        peers().filter_map(|(labels, peer)| Some((labels, peer.phi?))),
    );
    clock::add_peers(out, peer_metrics);
    out.counters(
        "gyre_peer_suspicions_total",
        "Times that the failure detector marked the peer as down.",
        series_of(|peer| peer.suspicions),
    );
    let queued = series_of(|peer| peer.queued_bytes);
    out.gauges("gyre_peer_queued_bytes", "Bytes waiting to be sent to the peer.", queued);
    out.counters("gyre_peer_sent_bytes_total", "Bytes sent to the peer.", series_of(|peer| peer.sent_bytes));
    out.counters(
        "gyre_peer_dropped_messages_total",
        "Messages to the peer that were dropped because the send queue was full.",
        series_of(|peer| peer.messages_dropped),
    );
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use gyre_cluster::tombstone_gc::GcStatus;
    use gyre_commands::CommandSpec;
    use gyre_commands::table::lookup;

    fn command(name: &str) -> &'static CommandSpec {
        lookup(name.as_bytes()).unwrap()
    }

    fn has_line(text: &str, line: &str) -> bool {
        text.lines().any(|actual| actual == line)
    }

    #[test]
    fn command_counters_and_latency_histograms_are_rendered_for_used_commands() {
        let metrics = Metrics::new(1);
        let worker = metrics.worker(0);
        worker.record(command("get"), 16);
        worker.record(command("get"), 17);
        worker.count_rejected(command("set"));
        let text = render(&metrics, &MetricsSnapshot::default());
        for line in [
            "# TYPE gyre_commands_total counter",
            "gyre_commands_total{command=\"get\"} 2",
            "gyre_commands_rejected_total{command=\"set\"} 1",
            "# TYPE gyre_command_duration_seconds histogram",
            "gyre_command_duration_seconds_bucket{command=\"get\",le=\"0.000016\"} 1",
            "gyre_command_duration_seconds_bucket{command=\"get\",le=\"0.000032\"} 2",
            "gyre_command_duration_seconds_bucket{command=\"get\",le=\"+Inf\"} 2",
            "gyre_command_duration_seconds_count{command=\"get\"} 2",
        ] {
            assert!(has_line(&text, line), "{line} is missing from\n{text}");
        }
        assert!(!text.contains("append"), "unused commands are omitted");
    }

    #[test]
    fn the_values_of_a_snapshot_appear_in_the_rendered_metrics() {
        let mut snapshot =
            MetricsSnapshot { ring_members: 3, is_bootstrapped: true, ..MetricsSnapshot::default() };
        (snapshot.control.transition_progress.units_done, snapshot.control.transition_progress.units_total) =
            (1, 4);
        snapshot.control.sweep =
            SweepStatus { entries_processed: 9, rows_swept: 8, bytes_freed: 7, lag_ms: 12_345 };
        snapshot.control.gc = GcStatus { keys_purged: 21, rows_purged: 22, ..GcStatus::default() };
        snapshot.gc_watermark_age_seconds = Some(300_000);
        snapshot.control.repair.totals.rows_received = 5;
        snapshot.repair_age_seconds = Some(61);
        snapshot.peer_metrics.push(PeerMetrics {
            node_id: "abc".into(),
            queued_bytes: 77,
            ..PeerMetrics::default()
        });
        snapshot.store.engine.files_at_level = vec![4, 0];
        let text = render(&Metrics::new(1), &snapshot);
        for line in [
            "gyre_ring_bootstrapped 1",
            "gyre_health{state=\"ok\"} 1",
            "gyre_health{state=\"unavailable\"} 0",
            "gyre_ring_members 3",
            "gyre_ring_streamed_percent 25",
            "gyre_peer_queued_bytes{peer=\"abc\"} 77",
            "gyre_rocksdb_files{level=\"0\"} 4",
            "gyre_operations_total{operation=\"write\",consistency=\"quorum\",outcome=\"timeout\"} 0",
            "gyre_read_repairs_total{mode=\"blocking\"} 0",
            "gyre_repair_rows_total{direction=\"in\"} 5",
            "gyre_repair_age_seconds 61",
            "gyre_expiry_sweep_rows_total 8",
            "gyre_expiry_sweep_lag_seconds 12",
            "gyre_tombstone_gc_purged_keys_total 21",
            "gyre_tombstone_gc_purged_rows_total 22",
            "gyre_tombstone_gc_watermark_age_seconds 300000",
        ] {
            assert!(has_line(&text, line), "{line} is missing from\n{text}");
        }
    }

    #[test]
    fn every_metric_family_has_exactly_one_type_line() {
        let text = render(&Metrics::new(2), &MetricsSnapshot::default());
        let mut type_lines = HashMap::new();
        for line in text.lines().filter(|line| line.starts_with("# TYPE ")) {
            *type_lines.entry(line.split(' ').nth(2).unwrap()).or_insert(0) += 1;
        }
        assert!(type_lines.len() > 30 && type_lines.values().all(|count| *count == 1), "{type_lines:?}");
    }
}
