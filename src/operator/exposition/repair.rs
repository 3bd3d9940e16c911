//! Anti-entropy metrics.

use gyre_cluster::repair::{PairState, RepairStatus};

use super::Families;

/// Adds the metric families. `oldest_seconds` is the time since the least recently repaired slot completed
/// anti-entropy.
pub(super) fn add(out: &mut Families, status: &RepairStatus, oldest_seconds: Option<u64>) {
    let totals = &status.totals;
    let ends =
        [(&[("outcome", "completed")][..], totals.completed), (&[("outcome", "failed")][..], totals.failed)];
    out.counters("gyre_repair_exchanges_total", "Exchanges that this node drove, by how they ended.", ends);
    let rows =
        [(&[("direction", "out")][..], totals.rows_sent), (&[("direction", "in")][..], totals.rows_received)];
    out.counters("gyre_repair_rows_total", "Rows sent to peers and sent by them.", rows);
    let bytes = [
        (&[("direction", "out")][..], totals.bytes_sent),
        (&[("direction", "in")][..], totals.bytes_received),
    ];
    out.counters("gyre_repair_bytes_total", "Bytes of all messages of repair.", bytes);
    let ranges = totals.ranges_compared;
    out.counter("gyre_repair_ranges_total", "Ranges whose sums were compared.", ranges);
    out.counter("gyre_repair_keys_total", "Keys that were compared one by one.", totals.keys_compared);
    out.counter("gyre_repair_served_total", "Steps done for exchanges that peers drive.", totals.served);
    let help = "Marked slots of others whose rows this node has handed over.";
    out.counter("gyre_repair_slots_handed_over_total", help, totals.strays);
    let running = |state: &PairState| matches!(state, PairState::Running { .. });
    let running = status.pairs.iter().filter(|pair| running(&pair.state)).count();
    out.gauge("gyre_repair_running", "Exchanges that this node drives now.", running as u64);
    out.gauge("gyre_repair_marked_slots", "Slots marked since a hint was dropped.", status.marked as u64);
    let help = "How long ago the slot was compared that was not for longest; the oldest unverified range.";
    out.gauges(
        "gyre_repair_oldest_unverified_seconds",
        help,
        oldest_seconds.map(|seconds| (&[][..], seconds)),
    );
}
