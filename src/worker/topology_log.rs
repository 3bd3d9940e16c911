//! Logs the changes of the ring and of the membership, whether this node has made them or has learned of them.

use gyre_cluster::topology::{Topology, TransitionPhase};

/// Logs how `new` differs from `old`.
pub(super) fn log_changes(old: &Topology, new: &Topology) {
    for member in new.members.values() {
        if let Some(state) =
            new.member_state(member.id).filter(|state| old.member_state(member.id) != Some(*state))
        {
            tracing::info!(node = %member.id, address = %member.client_addr, state = state.name(), "membership change");
        }
    }
    if old.plan != new.plan {
        let (epoch, layout, step) =
            (new.plan.epoch, &new.plan.layout, new.plan.phase().map_or("done", TransitionPhase::name));
        tracing::info!(
            epoch,
            step,
            nodes_on_ring = layout.owners.len(),
            replicas = layout.replication_factor,
            "ring change"
        );
    }
}
