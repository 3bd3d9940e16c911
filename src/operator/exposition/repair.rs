//! Anti-entropy metrics.

use gyre_cluster::repair::{PairState, RepairStatus};

use super::MetricFamilies;
use super::families::NO_LABELS;

/// Adds the metrics of anti-entropy. `repair_age_seconds` is the time since the least recently repaired slot
/// completed anti-entropy.
pub(super) fn add(out: &mut MetricFamilies, status: &RepairStatus, repair_age_seconds: Option<u64>) {
    let totals = &status.totals;
    let outcomes = [
        ([("outcome", "completed")], totals.completed_sessions),
        ([("outcome", "failed")], totals.failed_sessions),
    ];
    out.counters(
        "gyre_repair_sessions_total",
        "Anti-entropy sessions initiated by this node, by outcome.",
        outcomes,
    );
    let rows = [([("direction", "out")], totals.rows_sent), ([("direction", "in")], totals.rows_received)];
    out.counters("gyre_repair_rows_total", "Rows sent and received by anti-entropy.", rows);
    let bytes = [([("direction", "out")], totals.bytes_sent), ([("direction", "in")], totals.bytes_received)];
    out.counters("gyre_repair_bytes_total", "Bytes sent and received by anti-entropy.", bytes);
    let ranges = totals.ranges_compared;
    out.counter("gyre_repair_compared_ranges_total", "Key ranges compared by Merkle digest.", ranges);
    out.counter(
        "gyre_repair_compared_keys_total",
        "Keys that anti-entropy compared individually because the digests of their range differed.",
        totals.keys_compared,
    );
    out.counter(
        "gyre_repair_served_requests_total",
        "Requests served for anti-entropy sessions initiated by peers.",
        totals.steps_served,
    );
    let help = "Slots whose orphaned rows this node has handed off to the replicas of the slot. Orphaned \
                rows are rows that a node stores although it is not one of their replicas.";
    out.counter("gyre_repair_orphaned_slots_transferred_total", help, totals.orphaned_slots_handed_off);
    let running = |state: &PairState| matches!(state, PairState::Running { .. });
    let running = status.pairs.iter().filter(|pair| running(&pair.state)).count();
    out.gauge(
        "gyre_repair_sessions_running",
        "Running anti-entropy sessions initiated by this node.",
        running as u64,
    );
    out.gauge(
        "gyre_repair_marked_slots",
        "Slots that are marked for repair, for example because a hint for one of their keys was dropped.",
        status.marked_slot_count as u64,
    );
    let help = "Time since the least recently repaired slot completed anti-entropy.";
    out.gauges("gyre_repair_age_seconds", help, repair_age_seconds.map(|seconds| (NO_LABELS, seconds)));
}
