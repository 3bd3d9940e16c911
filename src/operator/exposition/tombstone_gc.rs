//! Tombstone GC metrics.

use gyre_cluster::tombstone_gc::GcStatus;

use super::MetricFamilies;
use super::families::NO_LABELS;

/// Adds the metrics of tombstone GC. `watermark_age_seconds` is the age of the oldest GC watermark among this
/// node's slots.
pub(super) fn add(out: &mut MetricFamilies, status: &GcStatus, watermark_age_seconds: Option<u64>) {
    let (keys, rows) = (status.keys_purged, status.rows_purged);
    out.counter(
        "gyre_tombstone_gc_scanned_keys_total",
        "Keys scanned by tombstone GC.",
        status.keys_examined,
    );
    out.counter(
        "gyre_tombstone_gc_purged_keys_total",
        "Deleted or expired keys that tombstone GC has removed.",
        keys,
    );
    out.counter(
        "gyre_tombstone_gc_purged_rows_total",
        "Rows removed by tombstone GC, including superseded rows.",
        rows,
    );
    out.gauge(
        "gyre_tombstone_gc_pending_slots",
        "Slots in which tombstone GC has yet to remove the rows of deleted and expired keys.",
        status.slots_to_purge as u64,
    );
    let help = "Nodes that block tombstone GC because they are down, or because they hold old rows that \
                they have yet to hand off to other nodes.";
    out.gauge("gyre_tombstone_gc_blocking_nodes", help, status.blocked_by().len() as u64);
    let help = "Age of the oldest GC watermark among this node's slots. Only tombstones that are older than \
                the watermark of their slot can be removed.";
    out.gauges(
        "gyre_tombstone_gc_watermark_age_seconds",
        help,
        watermark_age_seconds.map(|seconds| (NO_LABELS, seconds)),
    );
}
