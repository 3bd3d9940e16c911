//! Collects a snapshot of the node's state for `/metrics`.

use std::sync::atomic::Ordering;

use gyre_cluster::clock::agreement::ClockState;
use gyre_cluster::control::ControlStatus;
use gyre_cluster::topology::MemberState;

use crate::client::commands::gyre::status::phi_of;
use crate::client::commands::gyre::{repair, tombstone_gc};
use crate::client::health;
use crate::client::shared::SharedState;
use crate::operator::exposition::{ClockMetrics, MetricsSnapshot, PeerMetrics, render};
use crate::worker::node::Node;

/// Renders the metrics of `node` in the Prometheus text format. `shared` is the state that the node's client
/// connections share.
pub fn render_metrics(node: &Node, shared: &SharedState) -> String {
    render(&shared.metrics, &collect_snapshot(node, shared))
}

fn collect_snapshot(node: &Node, shared: &SharedState) -> MetricsSnapshot {
    let (clients, control) = (&shared.clients, ControlStatus::clone(&node.control_status.load()));
    let topology = node.topology.load();
    let state = |id| (**topology).as_ref().and_then(|topology| topology.member_state(id));
    // Omit nodes that have left the cluster: they would be reported as down forever, so an alert on
    // `gyre_peer_up` would never stop firing.
    let peers = node.peers.snapshot().into_iter().filter(|(id, ..)| state(*id) != Some(MemberState::Left));
    let peers = peers.map(|(id, is_up, statistics)| PeerMetrics {
        node_id: id.to_string(),
        is_up,
        queued_bytes: statistics.queued_bytes() as u64,
        sent_bytes: statistics.sent_bytes(),
        messages_dropped: statistics.dropped_messages(),
        suspicions: node.peers.suspicions(id),
        phi: phi_of(node, id),
        clock_skew_us: control
            .skews
            .iter()
            .find(|skew| skew.peer == id)
            .map(|skew| (skew.ahead_us, skew.error_us)),
    });
    MetricsSnapshot {
        version: env!("CARGO_PKG_VERSION"),
        node_id: node.id.to_string(),
        uptime_seconds: node.uptime().as_secs(),
        connections: clients.len() as u64,
        connections_accepted: clients.accepted_count.load(Ordering::Relaxed),
        connections_rejected: clients.rejected_count.load(Ordering::Relaxed),
        connections_overflowed: clients.output_overflow_count.load(Ordering::Relaxed),
        subscriptions: shared.pubsub.lock().subscribed_name_counts(),
        messages_dropped: shared.delivery_queues.dropped_count(),
        is_bootstrapped: node.is_bootstrapped(),
        health: health::check(node),
        coordinator_statistics: node.coordinator_statistics(),
        ring_members: node.ring().members().len() as u64,
        ring_epoch: (**topology).as_ref().map_or(0, |topology| topology.plan.epoch),
        is_store_poisoned: node.store.poison_error().is_some(),
        clock: ClockMetrics {
            is_trusted: control.clock_verdict.state == ClockState::Agreed,
            correction_us: control.clock_verdict.correction_us,
            ahead_ms: node.clock.ahead_ms(node.now().wall),
            rejections: node.clock_rejections.load(Ordering::Relaxed),
        },
        store: node.store.stats(),
        hint_counts: node.store.hint_counts(),
        repair_age_seconds: repair::repair_age_seconds(node),
        gc_watermark_age_seconds: tombstone_gc::gc_watermark_age_seconds(node),
        peer_metrics: peers.collect(),
        certificate_expiries: node.tls.credentials().map(|tls| tls.expiries.clone()).unwrap_or_default(),
        last_backup_seconds: shared.backups.last_taken_at_seconds(),
        control,
    }
}
