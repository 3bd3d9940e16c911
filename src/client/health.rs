//! The node's health: whether it can serve every key, and if it cannot, why not. `gyre status`, `/healthz`,
//! `INFO` and `/metrics` all report this state.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gyre_cluster::node::NodeId;
use gyre_cluster::ring::Coverage;

use crate::worker::node::Node;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum HealthState {
    /// As seen from this node, all replicas respond, accept writes and have their data.
    #[default]
    Ok,
    /// Every slot has a quorum, but a replica is down, has a full disk, or is restoring its data.
    Degraded,
    /// The cluster has not bootstrapped yet.
    Bootstrapping,
    /// The node has started, but has not yet compared its clock with its peers' clocks, or has not yet loaded
    /// the ACL users and the cluster-wide settings.
    Starting,
    /// Some slots lack a majority of replicas that respond, accept writes and have their data, or this node has left.
    Unavailable,
    /// The node's own store has failed, and rejects all writes.
    Failed,
}

impl HealthState {
    /// Whether every slot has a quorum.
    pub fn is_available(self) -> bool {
        matches!(self, HealthState::Ok | HealthState::Degraded)
    }

    /// The name shown to operators.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The result of a health check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    pub state: HealthState,
    /// The reason for `state`, as a sentence without a final period.
    pub reason: String,
    /// The reason why stopping one of the cluster's nodes now could leave some key unavailable at QUORUM, or
    /// make its quorum depend on a stale replica. `None` if it is safe to stop any one node.
    pub cannot_stop_reason: Option<String>,
    /// How many slots have a quorum, and how many would still have one if another replica failed.
    pub coverage: Coverage,
}

/// The facts from which the health is derived.
#[derive(Default)]
struct HealthInputs {
    /// What bootstrap is waiting for, if it has not completed.
    bootstrap_wait_reason: Option<String>,
    /// The error that the store has failed with.
    store_failure: Option<String>,
    /// See [`startup_wait_reason`].
    startup_wait_reason: Option<&'static str>,
    /// Whether the node has been decommissioned or removed, and is about to shut down.
    has_left: bool,
    coverage: Coverage,
    /// Addresses of the members that are down or unresponsive.
    down_members: Vec<String>,
    /// Addresses of the members whose disk is full.
    disk_full_members: Vec<String>,
    /// Addresses of the members that have incomplete slots: slots for which they may have lost data, and for
    /// which they serve no reads from their own stores until anti-entropy has restored that data.
    members_with_incomplete_slots: Vec<String>,
    /// Addresses of the members that have just started, and have not reported whether their slots are complete.
    members_with_unknown_state: Vec<String>,
    /// Addresses of the live members of this datacenter for which hinted handoff has not completed.
    members_with_pending_hints: Vec<String>,
}

/// The step of startup that `node` has not completed yet, or `None` if it has completed all of them.
pub fn startup_wait_reason(node: &Node) -> Option<&'static str> {
    if !node.clock.is_trusted() {
        Some("this node is still comparing its clock with its peers' clocks")
    } else if !node.are_users_loaded.load(Ordering::Relaxed) {
        Some("this node is loading the ACL users from the other nodes")
    } else if !node.has_fetched_topology.load(Ordering::Acquire) {
        Some("this node is fetching the cluster-wide settings from the other nodes")
    } else {
        None
    }
}

/// The current health of `node`.
pub fn check(node: &Node) -> Health {
    let topology = node.topology.load();
    let store_failure = node.store.poison_error().map(|error| error.to_string());
    let is_live = |id| match id == node.id {
        true => store_failure.is_none(),
        false => node.peers.is_up(id) && !node.is_unresponsive(id),
    };
    let (ring, local_ring) = (node.ring(), node.local_ring());
    let members = (**topology).as_ref().map(|topology| topology.members.values());
    let members = members.into_iter().flatten().filter(|member| ring.contains(member.id));
    let mut inputs = HealthInputs {
        bootstrap_wait_reason: topology
            .is_none()
            .then(|| node.control_status.load().bootstrap_wait_reason.clone()),
        startup_wait_reason: startup_wait_reason(node),
        has_left: node.has_left(node.id),
        coverage: local_ring
            .coverage(|id| is_live(id) && !node.is_disk_full(id) && !node.has_incomplete_slots(id)),
        ..HealthInputs::default()
    };
    for member in members {
        if !is_live(member.id) {
            inputs.down_members.push(member.client_addr.to_string());
        } else if node.is_disk_full(member.id) {
            inputs.disk_full_members.push(member.client_addr.to_string());
        } else if node.has_incomplete_slots(member.id) {
            inputs.members_with_incomplete_slots.push(member.client_addr.to_string());
        } else if !node.knows_current_state(member) {
            inputs.members_with_unknown_state.push(member.client_addr.to_string());
        } else if local_ring.contains(member.id) && has_pending_hints(node, member.id) {
            inputs.members_with_pending_hints.push(member.client_addr.to_string());
        }
    }
    inputs.store_failure = store_failure;
    evaluate(inputs)
}

/// Whether `node`, or a peer that is connected to it, holds hints for `target`.
fn has_pending_hints(node: &Node, target: NodeId) -> bool {
    let control = node.control_status.load();
    let connected_peers = control.peers.iter().filter(|view| view.id != target && node.peers.is_up(view.id));
    let mut peer_states = connected_peers.filter_map(|view| view.node_state.as_ref());
    peer_states.any(|state| state.hint_targets.may_include(target))
        || node.store.hint_stats().iter().any(|stats| NodeId(stats.target) == target)
}

/// The readiness of a node: whether a rolling restart may proceed to the next node. Once a node has caught up,
/// only its own faults make it unready, so that an outage of other nodes does not take it out of service.
#[derive(Default)]
pub struct Readiness {
    has_caught_up: AtomicBool,
}

impl Readiness {
    /// Why `node` is not ready, if it is not.
    pub fn unready_reason(&self, node: &Node) -> Option<String> {
        /// After this long, a node no longer waits for peers that it cannot reach.
        const PEER_WAIT_MAX: Duration = Duration::from_secs(30);
        let (health, control) = (check(node), node.control_status.load());
        let has_heard_from_peers = || {
            control.peers.len() + 1 >= node.ring().members().len()
                && control.peers.iter().all(|view| view.node_state.is_some() || !node.peers.is_up(view.id))
        };
        // A cluster with full disks still serves reads, and needs its clients to delete keys.
        let has_quorum = || {
            node.local_ring().coverage(|id| id == node.id || node.peers.is_up(id)).has_majority_everywhere()
        };
        Some(if health.state == HealthState::Failed || node.has_left(node.id) {
            health.reason
        } else if node.has_incomplete_slots(node.id) {
            "this node is restoring its data from the other replicas".into()
        } else if self.has_caught_up.load(Ordering::Relaxed) {
            return None;
        } else if !has_quorum()
            || startup_wait_reason(node).is_some()
            || health.state != HealthState::Ok && node.uptime() < PEER_WAIT_MAX
        {
            health.reason
        } else if !node.ring().contains(node.id) {
            "this node is joining the ring".into()
        } else if !node.store.is_full() && (!has_heard_from_peers() || has_pending_hints(node, node.id)) {
            "this node is receiving the writes that it has missed".into()
        } else {
            self.has_caught_up.store(true, Ordering::Relaxed);
            return None;
        })
    }
}

fn evaluate(inputs: HealthInputs) -> Health {
    let coverage = inputs.coverage;
    let slot_count = coverage.assigned_slots;
    let affected_nodes: String = [
        ("down", &inputs.down_members),
        ("disk full", &inputs.disk_full_members),
        ("still restoring data, so some reads may fail", &inputs.members_with_incomplete_slots),
    ]
    .into_iter()
    .filter(|(_, members)| !members.is_empty())
    .map(|(label, members)| format!("; {label}: {}", members.join(", ")))
    .collect();
    let (state, reason) = if let Some(store_failure) = inputs.store_failure {
        (HealthState::Failed, format!("the store has failed and rejects writes: {store_failure}"))
    } else if let Some(bootstrap_wait_reason) = inputs.bootstrap_wait_reason {
        (HealthState::Bootstrapping, format!("the cluster is still bootstrapping: {bootstrap_wait_reason}"))
    } else if inputs.has_left {
        (
            HealthState::Unavailable,
            "this node has been decommissioned or removed, and is shutting down".into(),
        )
    } else if !coverage.has_majority_everywhere() {
        let slots_without_quorum = slot_count - coverage.majority_slots;
        (
            HealthState::Unavailable,
            format!("{slots_without_quorum} of {slot_count} slots have no quorum{affected_nodes}"),
        )
    } else if let Some(startup_wait_reason) = inputs.startup_wait_reason {
        (HealthState::Starting, startup_wait_reason.into())
    } else {
        let state = if affected_nodes.is_empty() { HealthState::Ok } else { HealthState::Degraded };
        (state, format!("all slots have a quorum{affected_nodes}"))
    };
    let cannot_stop_reason = if !state.is_available() {
        Some(reason.clone())
    } else if !coverage.tolerates_one_failure() {
        let slots_without_redundancy = slot_count - coverage.redundant_slots;
        Some(format!(
            "{slots_without_redundancy} of {slot_count} slots need all of their live replicas for a quorum{affected_nodes}"
        ))
    } else if !inputs.members_with_incomplete_slots.is_empty() {
        Some(format!(
            "these nodes may lack data until anti-entropy completes: {}",
            inputs.members_with_incomplete_slots.join(", ")
        ))
    } else if !inputs.members_with_unknown_state.is_empty() {
        Some(format!(
            "these nodes have just started, and have not reported whether they have all their data: {}",
            inputs.members_with_unknown_state.join(", ")
        ))
    } else if !inputs.members_with_pending_hints.is_empty() {
        Some(format!(
            "these nodes are stale until hinted handoff completes: {}",
            inputs.members_with_pending_hints.join(", ")
        ))
    } else {
        None
    };
    Health { state, reason, cannot_stop_reason, coverage }
}

#[cfg(test)]
mod tests {
    use gyre_storage::SLOTS;

    use super::*;

    /// Inputs in which `slots_with_quorum` slots have a quorum, and `slots_with_redundancy` slots would still
    /// have one if another replica failed.
    fn inputs(slots_with_quorum: u32, slots_with_redundancy: u32) -> HealthInputs {
        let coverage = Coverage {
            assigned_slots: u32::from(SLOTS),
            majority_slots: slots_with_quorum,
            redundant_slots: slots_with_redundancy,
            ..Coverage::default()
        };
        HealthInputs { coverage, ..HealthInputs::default() }
    }

    #[test]
    fn a_node_is_healthy_only_if_every_slot_has_a_quorum() {
        let slot_count = u32::from(SLOTS);
        let health = evaluate(inputs(slot_count, slot_count));
        assert_eq!((health.state, health.cannot_stop_reason), (HealthState::Ok, None));
        let health =
            evaluate(HealthInputs { down_members: vec!["a:1".into(), "b:2".into()], ..inputs(84, 0) });
        assert_eq!(health.state, HealthState::Unavailable);
        assert_eq!(health.reason, "16300 of 16384 slots have no quorum; down: a:1, b:2");
        assert_eq!(health.cannot_stop_reason, Some(health.reason));
        let health = evaluate(HealthInputs { disk_full_members: vec!["a:1".into()], ..inputs(0, 0) });
        assert_eq!(health.reason, "16384 of 16384 slots have no quorum; disk full: a:1");
        let health = evaluate(HealthInputs { has_left: true, ..inputs(slot_count, slot_count) });
        assert!(health.state == HealthState::Unavailable && health.reason.contains("removed"));
    }

    #[test]
    fn no_node_is_safe_to_stop_while_a_member_is_down_or_has_incomplete_slots() {
        let slot_count = u32::from(SLOTS);
        let health = evaluate(HealthInputs { down_members: vec!["a:1".into()], ..inputs(slot_count, 0) });
        assert_eq!(
            (health.state, health.reason.as_str()),
            (HealthState::Degraded, "all slots have a quorum; down: a:1")
        );
        assert!(health.cannot_stop_reason.unwrap().starts_with("16384 of 16384 slots need all"));
        let health = evaluate(HealthInputs {
            members_with_incomplete_slots: vec!["b:2".into()],
            ..inputs(slot_count, slot_count)
        });
        assert!(
            health.state == HealthState::Degraded
                && health.cannot_stop_reason.unwrap().ends_with("completes: b:2")
        );
    }

    #[test]
    fn a_failed_store_an_unfinished_bootstrap_and_an_unchecked_clock_each_have_their_own_state() {
        let health = evaluate(HealthInputs { store_failure: Some("no space".into()), ..inputs(0, 0) });
        assert!(health.state == HealthState::Failed && health.reason.ends_with("no space"));
        let health = evaluate(HealthInputs {
            bootstrap_wait_reason: Some("a seed".into()),
            ..HealthInputs::default()
        });
        assert!(health.state == HealthState::Bootstrapping && health.reason.ends_with("a seed"));
        let health =
            evaluate(HealthInputs { startup_wait_reason: Some("a clock"), ..inputs(u32::from(SLOTS), 0) });
        assert_eq!(health.state, HealthState::Starting);
    }
}
