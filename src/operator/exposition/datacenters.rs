//! Metrics of the replication between datacenters.

use gyre_cluster::control::DatacenterStatus;

use super::MetricFamilies;

pub(super) fn add(out: &mut MetricFamilies, datacenters: &[DatacenterStatus]) {
    let labeled = || datacenters.iter().map(|status| ([("datacenter", &status.name)], status));
    out.float_gauges(
        "gyre_datacenter_lag_seconds",
        "For how long writes may have been missing between this node and another datacenter.",
        labeled().map(|(labels, status)| (labels, status.lag.as_secs_f64())),
    );
    out.gauges(
        "gyre_datacenter_queued_bytes",
        "Writes that another datacenter has not acknowledged yet.",
        labeled().map(|(labels, status)| (labels, status.queue.queued_bytes)),
    );
    out.counters(
        "gyre_datacenter_shipped_bytes_total",
        "Writes sent to another datacenter, after compression.",
        labeled().map(|(labels, status)| (labels, status.queue.sent_bytes)),
    );
}
