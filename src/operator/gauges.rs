//! Collects a snapshot of the node's state for `/metrics`.

use std::sync::atomic::Ordering;

use gyre_cluster::clock::agreement::ClockState;
use gyre_cluster::control::ControlStatus;
use gyre_cluster::topology::MemberState;

use crate::client::commands::gyre::status::phi_of;
use crate::client::commands::gyre::{repair, tombstone_gc};
use crate::client::health;
use crate::client::shared::SharedState;
use crate::operator::exposition::{ClockGauges, Gauges, PeerGauges, render};
use crate::worker::node::Node;

/// Renders the metrics of `node` in the Prometheus text format. `shared` is the state that the node's client
/// connections share.
pub fn exposition(node: &Node, shared: &SharedState) -> String {
    render(&shared.metrics, &gauges(node, shared))
}

fn gauges(node: &Node, shared: &SharedState) -> Gauges {
    let (clients, control) = (&shared.clients, ControlStatus::clone(&node.control.load()));
    let topology = node.topology.load();
    let state = |id| (**topology).as_ref().and_then(|topology| topology.state(id));
    // Omit nodes that have left the cluster: they would be reported as down forever, so an alert on
    // `gyre_peer_up` would never stop firing.
    let peers = node.peers.all().into_iter().filter(|(id, ..)| state(*id) != Some(MemberState::Left));
    let peers = peers.map(|(id, up, statistics)| PeerGauges {
        node: id.to_string(),
        up,
        queued_bytes: statistics.queued() as u64,
        sent_bytes: statistics.sent_bytes(),
        dropped: statistics.dropped(),
        suspicions: node.peers.suspicions(id),
        phi: phi_of(node, id),
        clock_skew_us: control
            .skews
            .iter()
            .find(|skew| skew.peer == id)
            .map(|skew| (skew.ahead_us, skew.error_us)),
    });
    Gauges {
        version: env!("CARGO_PKG_VERSION"),
        node: node.id.to_string(),
        uptime_seconds: node.uptime().as_secs(),
        connections: clients.len() as u64,
        connections_accepted: clients.accepted.load(Ordering::Relaxed),
        connections_rejected: clients.rejected.load(Ordering::Relaxed),
        connections_overflowed: clients.overflowed.load(Ordering::Relaxed),
        subscriptions: shared.channels.lock().subscribed_name_counts(),
        messages_dropped: shared.delivery_queues.dropped(),
        is_bootstrapped: node.is_bootstrapped(),
        health: health::of(node),
        coordinators: node.coordinator_statistics(),
        ring_members: node.ring().members().len() as u64,
        ring_epoch: (**topology).as_ref().map_or(0, |topology| topology.plan.epoch),
        ring_progress: control.progress,
        store_poisoned: node.store.poisoned().is_some(),
        clock: ClockGauges {
            is_trusted: control.clock.state == ClockState::Agreed,
            correction_us: control.clock.correction_us,
            ahead_ms: node.clock.ahead_ms(node.now().wall),
            rejections: node.clock_rejections.load(Ordering::Relaxed),
        },
        store: node.store.stats(),
        hints: node.store.hint_counts(),
        repair_age_seconds: repair::oldest_unverified_seconds(
            &control.repair,
            node.now().wall,
            node.started_at,
        ),
        hint_targets: control.hints,
        repair: control.repair,
        expiry_sweep: control.sweep,
        eviction: control.eviction,
        tombstone_gc: control.gc,
        gc_watermark_age_seconds: tombstone_gc::gc_watermark_age_seconds(node),
        peers: peers.collect(),
    }
}
