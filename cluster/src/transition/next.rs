//! Computes the next [`Plan`]: the one that starts, advances, completes or rolls back a ring transition.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{MemberView, TransitionContext, TransitionProgress, streaming};
use crate::node::NodeId;
use crate::ring::datacenter_tag;
use crate::topology::{
    Directive, Layout, OwnerShare, Plan, RingTransition, TOTAL_FACTOR_MAX, TransitionPhase,
};

/// Owners that are down are not replaced during a *mass outage*. A cluster-wide mass outage requires that at
/// least this many owners are down at once, and that they exceed the fraction set by [`MASS_OUTAGE_DIVISOR`].
const MASS_OUTAGE_OWNERS_MIN: usize = 3;
/// In a cluster-wide mass outage, more than `1 / MASS_OUTAGE_DIVISOR` of all owners are down.
const MASS_OUTAGE_DIVISOR: usize = 20;

/// The reason that a ring transition is waiting or cannot start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BlockedReason {
    /// The number of owners would fall below the replication factor.
    #[error(
        "too few nodes would remain ({owners}) for {replication_factor} replicas of each key: add a node first, or lower the \
         replication factor"
    )]
    TooFewOwners {
        /// Number of owners that would remain.
        owners: usize,
        /// The desired replication factor.
        replication_factor: u8,
    },
    /// One of several datacenters would have fewer nodes than replicas.
    #[error(
        "the datacenter {name:?} has too few nodes ({owners}) for {factor} replicas of each key: add a node there, or lower its replication factor"
    )]
    DatacenterTooSmall {
        /// The datacenter.
        name: String,
        /// The number of its owners.
        owners: usize,
        /// Its replication factor.
        factor: u8,
    },
    /// The preference lists would be too long.
    #[error("the replication factors of all datacenters add up to {0}, but the limit is {TOTAL_FACTOR_MAX}")]
    TooManyReplicas(usize),
    /// Two datacenters have the same [tag](datacenter_tag).
    #[error(
        "the name of the datacenter {0:?} has the same hash as that of another one: choose a different name"
    )]
    AmbiguousDatacenter(String),
    /// The old and the new owners of some slot would together exceed the maximum length of a preference list.
    #[error(
        "too many changes at once: change one node at a time, and change the replication factor in steps \
         of one"
    )]
    TooManyChanges,
    /// These joining nodes are down.
    #[error("cannot add {}: unreachable", format_nodes(.0))]
    JoiningNodesDown(Vec<NodeId>),
    /// These owners must hand off data but are down.
    #[error("{} must hand off data but is unreachable: start it, or run `gyre remove`", format_nodes(.0))]
    HandoffOwnersDown(Vec<NodeId>),
    /// These nodes have not yet reported that they have finished the current phase.
    #[error("waiting for {} to finish this step", format_nodes(.0))]
    WaitingForNodes(Vec<NodeId>),
}

fn format_nodes(nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(|node| format!("node {}", &node.to_string()[..16])).collect();
    names.join(", ")
}

/// The plan to propose, if any. `progress` is this node's own progress.
pub(super) fn next_plan(
    context: &TransitionContext<'_>,
    progress: TransitionProgress,
    desired: &Layout,
) -> Result<Option<Plan>, BlockedReason> {
    let plan = &context.topology.plan;
    if let Some(updated_layout) = update_disk_ids(context) {
        return Ok(Some(Plan { epoch: plan.epoch + 1, layout: updated_layout, ..plan.clone() }));
    }
    let Some(transition) = &plan.transition else { return start_transition(context, desired) };
    if must_roll_back(context, transition, desired) {
        // After a rollback, the owners need not reject requests that were routed according to the previous
        // plan. A coordinator that has not learned of the rollback still uses a joint quorum, which includes
        // a quorum of the old owners. Its quorums therefore overlap those of all other coordinators.
        return Ok(Some(Plan { epoch: plan.epoch + 1, transition: None, ..plan.clone() }));
    }
    let is_done = |id: &NodeId| {
        let own_view = MemberView { is_up: true, downtime: Duration::ZERO, progress };
        let member = if *id == context.node { Some(&own_view) } else { context.other_members.get(id) };
        member.is_some_and(|member| member.progress.epoch == plan.epoch && member.progress.is_complete())
    };
    // Wait only for the nodes that must copy data from others, and for departing owners that must hand off
    // theirs. Any other node may be down without blocking the transition.
    let leaving = plan.layout.owners.keys().copied().filter(|&id| is_leaving(plan, id));
    let involved_nodes: BTreeSet<NodeId> =
        streaming::nodes_that_copy_data(context.joint_ring).into_iter().chain(leaving).collect();
    let unfinished_nodes: Vec<NodeId> = involved_nodes.into_iter().filter(|id| !is_done(id)).collect();
    if !unfinished_nodes.is_empty() {
        let is_down = |id: &NodeId| context.other_members.get(id).is_some_and(|member| !member.is_up);
        let down_handoff_owners =
            streaming::nodes_that_hand_off(context.joint_ring).into_iter().filter(is_down);
        let down_handoff_owners: Vec<NodeId> =
            down_handoff_owners.filter(|id| !transition.dead_owners.contains(id)).collect();
        return Err(if down_handoff_owners.is_empty() {
            BlockedReason::WaitingForNodes(unfinished_nodes)
        } else {
            BlockedReason::HandoffOwnersDown(down_handoff_owners)
        });
    }
    let epoch = plan.epoch + 1;
    Ok(Some(if plan.phase() == Some(TransitionPhase::Streaming) {
        let transition = Some(RingTransition { phase: TransitionPhase::Joint, ..transition.clone() });
        Plan { epoch, routing_epoch: epoch, layout: plan.layout.clone(), transition }
    } else {
        Plan { epoch, routing_epoch: epoch, layout: transition.target_layout.clone(), transition: None }
    }))
}

/// Whether `node` is a departing owner that must hand off its data.
pub(super) fn is_leaving(plan: &Plan, node: NodeId) -> bool {
    let is_owner = plan.layout.owners.contains_key(&node);
    let stays_or_is_dead = |transition: &RingTransition| {
        transition.target_layout.owners.contains_key(&node) || transition.dead_owners.contains(&node)
    };
    is_owner && plan.transition.as_ref().is_some_and(|transition| !stays_or_is_dead(transition))
}

/// The current layout, updated with the owners' present disk IDs, or `None` if no disk ID has changed. An
/// owner that has lost its disk has a new disk ID, and cannot vote in Paxos until a plan with that ID is
/// decided.
fn update_disk_ids(context: &TransitionContext<'_>) -> Option<Layout> {
    let (plan, members) = (&context.topology.plan, &context.topology.members);
    let mut layout = plan.layout.clone();
    for (id, share) in &mut layout.owners {
        share.disk_id = members.get(id).map_or(share.disk_id, |member| member.disk_id);
    }
    (layout != plan.layout).then_some(layout)
}

/// The plan that starts a transition to `desired`, or `None` if the ring already matches `desired`.
fn start_transition(
    context: &TransitionContext<'_>,
    desired: &Layout,
) -> Result<Option<Plan>, BlockedReason> {
    let plan = &context.topology.plan;
    let mut target = desired.clone();
    // A joining node that is down cannot copy the data of its slots.
    let is_joining_and_down = |id: &NodeId| {
        let is_up = *id == context.node || context.other_members.get(id).is_some_and(|other| other.is_up);
        !is_up && !plan.layout.owners.contains_key(id)
    };
    let down_joining_nodes: Vec<NodeId> = target.owners.keys().copied().filter(is_joining_and_down).collect();
    target.owners.retain(|id, _| !down_joining_nodes.contains(id));
    // A new datacenter that lacks nodes, perhaps because its name is mistyped, must not block other changes.
    while let Err(reason) = check_layout(&plan.layout, &target)
        && let BlockedReason::DatacenterTooSmall { name, .. } = &reason
        && !plan.layout.owner_counts().contains_key(&name[..])
    {
        target.owners.retain(|_, share| share.datacenter != *name);
        if target.is_same_ring(&plan.layout) {
            return Err(reason);
        }
    }
    if target.is_same_ring(&plan.layout) {
        return if down_joining_nodes.is_empty() {
            Ok(None)
        } else {
            Err(BlockedReason::JoiningNodesDown(down_joining_nodes))
        };
    }
    check_layout(&plan.layout, &target)?;
    inherit_tokens(&plan.layout, &mut target);
    let ring = plan.layout.ring();
    if !ring.can_transition_to(&target.ring()) {
        // Some slot would have too many old and new owners at once, so make only one of the changes now.
        target = change_one_node(&plan.layout, &target).ok_or(BlockedReason::TooManyChanges)?;
        if !ring.can_transition_to(&target.ring()) {
            return Err(BlockedReason::TooManyChanges);
        }
    }
    let is_dead = |id: &NodeId| {
        let is_decommissioning =
            matches!(context.topology.directives.get(*id), Some(Directive::Leave { is_dead: false }));
        !is_decommissioning && !target.owners.contains_key(id)
    };
    let dead_owners: BTreeSet<NodeId> = plan.layout.owners.keys().copied().filter(is_dead).collect();
    let transition =
        Some(RingTransition { phase: TransitionPhase::Streaming, target_layout: target, dead_owners });
    Ok(Some(Plan { epoch: plan.epoch + 1, transition, ..plan.clone() }))
}

/// Gives each joining node the tokens of a departing node, if there is one. Then only the departing node's
/// slots move, and they move directly to the joining node.
fn inherit_tokens(current: &Layout, target: &mut Layout) {
    let used_token_sources: BTreeSet<NodeId> = current
        .owners
        .iter()
        .filter(|(id, _)| target.owners.contains_key(id))
        .map(|(_, share)| share.token_source)
        .collect();
    let departing = current.owners.iter().filter(|(id, _)| !target.owners.contains_key(id));
    let mut departing_token_sources: Vec<NodeId> =
        departing.map(|(_, share)| share.token_source).rev().collect();
    // A joining node with no departing node to inherit from uses the tokens derived from its own ID. But if
    // the joining node was an owner before, another node may have inherited those tokens. In that case the
    // joining node needs tokens that are not in use. An owner that has inherited tokens does not use the ones
    // derived from its own ID, so the joining node takes those.
    let mut unused_token_sources: Vec<NodeId> =
        current.owners.keys().copied().filter(|id| !used_token_sources.contains(id)).collect();
    for (id, share) in target.owners.iter_mut().filter(|(id, _)| !current.owners.contains_key(id)) {
        let own_or_unused_source =
            || if used_token_sources.contains(id) { unused_token_sources.pop().unwrap_or(*id) } else { *id };
        share.token_source = departing_token_sources.pop().unwrap_or_else(own_or_unused_source);
    }
}

/// The owners that have been down for long enough to be replaced.
///
/// The result is empty during a mass outage, that is, when many owners in the cluster, or most owners in one
/// rack, are down at once. Nodes that fail together are likely to return, so replacing them would move data
/// needlessly. The result is also empty if fewer owners than the replication factor would remain.
pub(super) fn owners_to_replace(context: &TransitionContext<'_>, desired: &Layout) -> BTreeSet<NodeId> {
    let owners = &context.topology.plan.layout.owners;
    let downtime = |id: &NodeId| {
        context.other_members.get(id).filter(|member| !member.is_up).map(|member| member.downtime)
    };
    // Returns two counts for `rack`: its owners that are down, and all of its owners. If `rack` is `None`,
    // the counts cover the whole cluster.
    let down = |rack: Option<&str>| {
        let in_rack = owners.iter().filter(|(_, share)| rack.is_none() || share.rack.as_deref() == rack);
        in_rack.fold((0, 0), |(down, total), (id, _)| (down + usize::from(downtime(id).is_some()), total + 1))
    };
    let (total_down, total) = down(None);
    let is_rack_down = owners.values().filter_map(|share| share.rack.as_deref()).any(|rack| {
        let (down, total) = down(Some(rack));
        total >= 2 && 2 * down > total
    });
    let is_datacenter_down = context.joint_ring.datacenters().iter().any(|datacenter| {
        let members = datacenter.ring.members();
        2 * members.iter().filter(|id| downtime(id).is_some()).count() > members.len()
    });
    let is_mass_outage = is_datacenter_down
        || is_rack_down
        || (total_down >= MASS_OUTAGE_OWNERS_MIN && total_down * MASS_OUTAGE_DIVISOR > total);
    let is_overdue = |id: &NodeId| downtime(id).is_some_and(|downtime| downtime >= context.replace_after);
    let overdue: BTreeSet<NodeId> = owners.keys().copied().filter(is_overdue).collect();
    let has_enough_nodes = |name: &str| {
        let remaining =
            desired.owners.iter().filter(|(id, share)| share.datacenter == name && !overdue.contains(id));
        remaining.count() >= usize::from(desired.factor(name))
    };
    let may_replace = !context.replace_after.is_zero()
        && !is_mass_outage
        && overdue.iter().filter_map(|id| owners.get(id)).all(|share| has_enough_nodes(&share.datacenter));
    if may_replace { overdue } else { BTreeSet::new() }
}

/// A copy of `current` in which the share of a single node is changed to match `target`. `None` if all shares
/// already match.
fn change_one_node(current: &Layout, target: &Layout) -> Option<Layout> {
    let ids: BTreeSet<NodeId> = current.owners.keys().chain(target.owners.keys()).copied().collect();
    let changed_id = ids.into_iter().find(|id| current.owners.get(id) != target.owners.get(id))?;
    let mut layout = current.clone();
    match target.owners.get(&changed_id) {
        Some(share) => layout.owners.insert(changed_id, share.clone()),
        None => layout.owners.remove(&changed_id),
    };
    Some(layout)
}

/// Whether any part of the transition is no longer desired, so that it must be rolled back.
fn must_roll_back(context: &TransitionContext<'_>, transition: &RingTransition, desired: &Layout) -> bool {
    let (layout, target) = (&context.topology.plan.layout, &transition.target_layout);
    let placement = |share: Option<&OwnerShare>| share.map(|share| (share.rack.clone(), share.vnodes));
    let is_change_unwanted = |id: &NodeId| {
        let [old, new, desired] = [layout, target, desired].map(|layout| placement(layout.owners.get(id)));
        let is_still_dead = transition.dead_owners.contains(id)
            && !context.other_members.get(id).is_some_and(|member| member.is_up);
        old != new && desired != new && !is_still_dead
    };
    let is_dead = |id: &NodeId| {
        !desired.owners.contains_key(id) && context.other_members.get(id).is_some_and(|member| !member.is_up)
    };
    let is_factor_unwanted = |name| {
        let [old, new, desired] = [layout, target, desired].map(|layout| layout.factor(name));
        old != new && desired != new
    };
    // If a node of the target layout has died, roll back, so that a new transition can proceed without it.
    target.owners.keys().any(is_dead)
        || layout.owners.keys().chain(target.owners.keys()).any(is_change_unwanted)
        || target.owner_counts().into_keys().any(is_factor_unwanted)
}

/// Checks that the ring may change from `current` to `target`.
///
/// # Errors
/// `target` has too few nodes or too many replicas.
pub fn check_layout(current: &Layout, target: &Layout) -> Result<(), BlockedReason> {
    let (old_counts, counts, mut tags) = (current.owner_counts(), target.owner_counts(), BTreeSet::new());
    if counts.is_empty() {
        return Err(BlockedReason::TooFewOwners { owners: 0, replication_factor: target.replication_factor });
    }
    if target.total_factor() > TOTAL_FACTOR_MAX {
        return Err(BlockedReason::TooManyReplicas(target.total_factor()));
    }
    for (&name, &owners) in &counts {
        let (factor, is_new_or_shrinking) =
            (target.factor(name), old_counts.get(name).is_none_or(|old| owners < *old));
        match () {
            () if !tags.insert(datacenter_tag(name)) => {
                return Err(BlockedReason::AmbiguousDatacenter(name.into()));
            }
            () if owners >= usize::from(factor) => {}
            () if counts.len() > 1 && (is_new_or_shrinking || factor > current.factor(name)) => {
                return Err(BlockedReason::DatacenterTooSmall { name: name.into(), owners, factor });
            }
            () if is_new_or_shrinking => {
                return Err(BlockedReason::TooFewOwners { owners, replication_factor: factor });
            }
            () => {}
        }
    }
    Ok(())
}
