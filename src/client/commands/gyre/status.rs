//! `GYRE STATUS`, `GYRE RING` and `GYRE HINTS`: this node's view of the cluster, as RESP maps.

use std::sync::atomic::Ordering;

use gyre_cluster::clock::agreement::Skew;
use gyre_cluster::gossip::StoreHealth;
use gyre_cluster::node::NodeId;
use gyre_cluster::ring::Ring;
use gyre_cluster::topology::{Member, MemberState, Topology};
use gyre_commands::args::number;
use gyre_protocol::Reply;
use gyre_storage::HintStats;

use crate::client::commands::gyre::topology::describe_transition;
use crate::client::commands::gyre::{repair, tombstone_gc};
use crate::client::health;
use crate::control::clocks;
use crate::worker::maintenance;
use crate::worker::node::Node;

/// The reply to `GYRE STATUS`: fields for the cluster and this node, and a map for each member.
pub fn status(node: &Node) -> Reply {
    let topology = node.topology.load();
    let ring = node.ring();
    let health = health::check(node);
    let mut fields = vec![
        ("state", Reply::text(health.state.name())),
        ("reason", Reply::text(health.reason)),
        ("can-stop", Reply::Boolean(health.cannot_stop_reason.is_none())),
        ("cannot-stop-reason", health.cannot_stop_reason.map_or(Reply::Null, Reply::text)),
        ("node", Reply::text(node.id.to_string())),
    ];
    fields.push(("version", Reply::text(env!("CARGO_PKG_VERSION"))));
    fields.push(("uptime-seconds", number(node.uptime().as_secs())));
    fields.push(("incarnation", number(node.incarnation())));
    fields.push(("clients", Reply::count(node.client_count.load(Ordering::Relaxed))));
    fields.extend(clock_fields(node));
    fields.push(("oldest-unrepaired-seconds", repair::repair_age_seconds(node).map_or(Reply::Null, number)));
    fields.extend(tombstone_gc::status_fields(node));
    if let Some(topology) = (**topology).as_ref() {
        fields.extend(cluster_fields(topology));
        fields.push(("datacenters", describe_datacenters(node, topology)));
        fields.push(("transition", describe_transition(node).map_or(Reply::Null, Reply::text)));
        let skews = &node.control_status.load().skews;
        let members = topology.members.values().map(|member| describe_member(node, &ring, member, skews));
        fields.push(("nodes", Reply::Array(members.collect())));
    } else {
        fields.push(("cluster-name", Reply::text(node.config.load().cluster_name.as_str())));
        fields.push(("nodes", Reply::Array(Vec::new())));
    }
    Reply::map(fields)
}

/// The fields of `GYRE STATUS` that describe how this node's clock compares with its peers' clocks, followed
/// by a field with the [`warnings`].
fn clock_fields(node: &Node) -> [(&'static str, Reply); 5] {
    let control = node.control_status.load();
    let ahead_ms = node.clock.ahead_ms(node.now().wall);
    [
        ("clock", Reply::text(control.clock_verdict.state.name())),
        ("clock-correction-ms", Reply::Double(millis(control.clock_verdict.correction_us))),
        ("clock-votes", Reply::count(control.clock_verdict.vote_count)),
        ("clock-hlc-ahead-ms", number(ahead_ms)),
        ("warnings", Reply::Array(warnings(node).into_iter().map(Reply::text).collect())),
    ]
}

/// Warnings for the operator about this node's clock and store.
pub fn warnings(node: &Node) -> Vec<String> {
    let clock_warnings = clocks::warnings(&node.control_status.load(), &node.clock, node.now());
    clock_warnings.into_iter().chain(maintenance::disk_space_warning(node)).collect()
}

fn millis(micros: i64) -> f64 {
    // The cast is exact up to 2^53 microseconds, which is almost three centuries.
    micros as f64 / 1_000.0
}

/// The reply to `GYRE RING`: the ranges of slots that have the same preference list, in order.
pub fn ring(node: &Node) -> Reply {
    let topology = node.topology.load();
    let ring = node.ring();
    let mut fields = Vec::new();
    if let Some(topology) = (**topology).as_ref() {
        fields.extend(cluster_fields(topology));
    }
    let describe_replica = |id: &NodeId| {
        let member = (**topology).as_ref().and_then(|topology| topology.members.get(id));
        let address = member.map_or_else(String::new, |member| member.client_addr.to_string());
        Reply::map([("id", Reply::text(id.to_string())), ("address", Reply::text(address))])
    };
    let ranges = ranges(&ring).into_iter().map(|(first, last, replicas)| {
        Reply::map([
            ("first-slot", number(u64::from(first))),
            ("last-slot", number(u64::from(last))),
            ("replicas", Reply::Array(replicas.iter().map(describe_replica).collect())),
        ])
    });
    fields.push(("ranges", Reply::Array(ranges.collect())));
    Reply::map(fields)
}

/// The reply to `GYRE HINTS`: statistics on the hints that this node holds, in total and for each *target*.
/// The target of a hint is the node that missed the write.
pub fn hints(node: &Node) -> Reply {
    let (counts, now) = (node.store.hint_counts(), node.now().wall);
    let topology = node.topology.load();
    let control = node.control_status.load();
    let describe_target = |stats: &HintStats| {
        let id = NodeId(stats.target);
        let member = (**topology).as_ref().and_then(|topology| topology.members.get(&id));
        let address = member.map_or(Reply::Null, |member| Reply::text(member.client_addr.to_string()));
        let replay_status = control.hints.iter().find(|status| status.target == id);
        let age_ms = now.0.saturating_sub(stats.oldest_missed_hlc.millis());
        Reply::map([
            ("id", Reply::text(id.to_string())),
            ("address", address),
            ("up", Reply::Boolean(replay_status.is_some_and(|status| status.is_up))),
            ("keys", number(stats.keys)),
            ("bytes", number(stats.bytes)),
            ("oldest-seconds", number(age_ms / 1_000)),
            ("keys-per-second", number(replay_status.map_or(0, |status| status.rate))),
            ("replayed", number(replay_status.map_or(0, |status| status.replayed_keys))),
            ("in-flight", number(replay_status.map_or(0, |status| status.in_flight as u64))),
            ("failures", number(replay_status.map_or(0, |status| u64::from(status.consecutive_failures)))),
        ])
    };
    let config = node.config.load();
    Reply::map([
        ("node", Reply::text(node.id.to_string())),
        ("bytes", number(counts.bytes)),
        ("max-bytes", number(config.max_hint_bytes as u64)),
        ("window-seconds", number(config.hint_window_seconds)),
        ("stored", number(counts.stored)),
        ("replayed", number(counts.replayed)),
        ("dropped", number(counts.dropped)),
        ("expired", number(counts.expired)),
        ("fallback-keys-deleted", number(counts.fallback_keys_deleted)),
        ("targets", Reply::Array(node.store.hint_stats().iter().map(describe_target).collect())),
    ])
}

fn cluster_fields(topology: &Topology) -> [(&'static str, Reply); 4] {
    [
        ("cluster-name", Reply::text(topology.cluster_name.as_str())),
        ("cluster-id", Reply::text(format!("{:032x}", topology.cluster_id))),
        ("epoch", number(topology.plan.epoch)),
        ("replication-factor", number(u64::from(topology.plan.layout.replication_factor))),
    ]
}

fn describe_member(node: &Node, ring: &Ring, member: &Member, skews: &[Skew]) -> Reply {
    let ownership = ring.ownership(member.id);
    let phi = phi_of(node, member.id);
    let health = health_of(node, member.id);
    let skew = skews.iter().find(|skew| skew.peer == member.id);
    let skew_ms =
        |field: fn(&Skew) -> i64| skew.map_or(Reply::Null, |skew| Reply::Double(millis(field(skew))));
    let traffic = node.peers.snapshot().into_iter().find(|(id, _, _)| *id == member.id);
    let (queued_bytes, sent_bytes, dropped_messages) = traffic.map_or((0, 0, 0), |(_, _, statistics)| {
        (statistics.queued_bytes() as u64, statistics.sent_bytes(), statistics.dropped_messages())
    });
    let topology = node.topology.load();
    let state = (**topology).as_ref().and_then(|topology| topology.member_state(member.id));
    Reply::map([
        ("id", Reply::text(member.id.to_string())),
        ("address", Reply::text(member.client_addr.to_string())),
        ("tls-port", number(u64::from(member.tls_port))),
        ("peer-address", Reply::text(member.peer_addr.to_string())),
        ("datacenter", Reply::text(member.datacenter.as_str())),
        ("rack", member.rack.as_deref().map_or(Reply::Null, Reply::text)),
        ("state", Reply::text(state.map_or("unknown", MemberState::name))),
        ("up", Reply::Boolean(node.peers.is_up(member.id) && health != Some("failed"))),
        ("health", health.map_or(Reply::Null, Reply::text)),
        ("phi", phi.map_or(Reply::Null, Reply::Double)),
        ("suspicions", number(node.peers.suspicions(member.id))),
        ("clock-skew-ms", skew_ms(|skew| skew.ahead_us)),
        ("clock-skew-error-ms", skew_ms(|skew| i64::try_from(skew.error_us).unwrap_or(i64::MAX))),
        ("myself", Reply::Boolean(member.id == node.id)),
        ("vnodes", number(u64::from(member.vnodes))),
        ("primary-slots", number(u64::from(ownership.primary_slots))),
        ("replica-slots", number(u64::from(ownership.replica_slots))),
        ("primary-share", Reply::Double(ownership.primary_share())),
        ("replica-share", Reply::Double(ownership.replica_share())),
        ("incarnation", number(member.incarnation)),
        ("expired", Reply::Boolean(node.is_expired_member(member.id, member.incarnation))),
        (
            "down-seconds",
            node.control_status
                .load()
                .downtimes
                .get(&member.id)
                .map_or(Reply::Null, |downtime| number(downtime.as_secs())),
        ),
        ("version", Reply::text(member.build.as_str())),
        ("queued-bytes", number(queued_bytes)),
        ("sent-bytes", number(sent_bytes)),
        ("dropped-messages", number(dropped_messages)),
    ])
}

/// The health that `peer` reports: "ok", "stopping", "full" (its disk is full) or "failed" (its store no
/// longer accepts writes). `None` if no report from the peer has arrived yet. `peer` may also be this node
/// itself.
pub fn health_of(node: &Node, peer: NodeId) -> Option<&'static str> {
    let health_name = |store_health, name_if_healthy| match store_health {
        StoreHealth::Failed => "failed",
        StoreHealth::Full => "full",
        StoreHealth::Healthy => name_if_healthy,
    };
    if peer == node.id {
        return Some(health_name(StoreHealth::of(&node.store), "ok"));
    }
    let control = node.control_status.load();
    let peer_state = control.peer(peer)?.node_state.as_ref()?;
    Some(health_name(peer_state.store_health, if peer_state.is_stopping { "stopping" } else { "ok" }))
}

/// The phi accrual suspicion level of `peer` at the last gossip round; `None` if `peer` is this node itself,
/// or if no heartbeat has arrived from it yet.
pub fn phi_of(node: &Node, peer: NodeId) -> Option<f64> {
    node.control_status.load().peer(peer).and_then(|view| view.phi)
}

/// The ranges of consecutive slots with identical preference lists, as (first slot, last slot, preference
/// list).
fn ranges(ring: &Ring) -> Vec<(u16, u16, Vec<NodeId>)> {
    let mut ranges: Vec<(u16, u16, Vec<NodeId>)> = Vec::new();
    for slot in 0..gyre_storage::SLOTS {
        let replicas = ring.replicas(slot);
        if replicas.is_empty() {
            continue;
        }
        match ranges.last_mut() {
            Some((_, last, range_replicas)) if range_replicas == replicas => *last = slot,
            _ => ranges.push((slot, slot, replicas.to_vec())),
        }
    }
    ranges
}

/// The size of each datacenter, and this node's replication to it.
fn describe_datacenters(node: &Node, topology: &Topology) -> Reply {
    let (layout, control) = (&topology.plan.layout, node.control_status.load());
    let describe = |(name, node_count): (&str, usize)| {
        let lag =
            control.datacenters.iter().find(|other| other.name == name).map(|other| other.lag.as_secs_f64());
        let queue = node.shipping_queue.status(name, node.now().mono);
        Reply::map([
            ("name", Reply::text(name)),
            ("nodes", Reply::count(node_count)),
            ("replication-factor", number(layout.factor(name).into())),
            ("lag-seconds", lag.map_or(Reply::Null, Reply::Double)),
            ("queued-bytes", number(queue.queued_bytes)),
            ("shipped-bytes", number(queue.sent_bytes)),
        ])
    };
    Reply::Array(layout.owner_counts().into_iter().map(describe).collect())
}

#[cfg(test)]
mod tests {
    use gyre_cluster::ring::RingMember;

    use super::*;

    #[test]
    fn ranges_cover_every_slot_once_and_adjacent_ranges_have_different_preference_lists() {
        let members: Vec<RingMember> = (1..=4).map(|id| RingMember::new(NodeId(id), 150)).collect();
        let ring = Ring::build(&members, 3);
        let ranges = ranges(&ring);
        assert_eq!((ranges[0].0, ranges[ranges.len() - 1].1), (0, gyre_storage::SLOTS - 1));
        for pair in ranges.windows(2) {
            assert_eq!(pair[0].1 + 1, pair[1].0);
            assert_ne!(pair[0].2, pair[1].2);
        }
        for (first, last, replicas) in &ranges {
            assert!((*first..=*last).all(|slot| ring.replicas(slot) == replicas));
        }
    }

    #[test]
    fn an_empty_ring_has_no_ranges() {
        assert!(ranges(&Ring::empty()).is_empty());
    }
}
