//! Computes the next plan of a ring transition.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Around, Known, Progress, filled};
use crate::node::NodeId;
use crate::topology::{Change, Layout, Order, Plan, Share, Step};

/// An outage requires at least this many owners to be down at once.
const OUTAGE_MIN: usize = 3;
/// An outage also requires more than `1 / OUTAGE_PART` of the owners to be down.
const OUTAGE_PART: usize = 20;

/// The reason that a ring transition is waiting or cannot start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Obstacle {
    /// Fewer owners would remain than the replication factor.
    #[error(
        "only {owners} nodes would remain for {replication_factor} replicas of each key: add a node first, or lower the \
         replication factor"
    )]
    TooFew {
        /// Number of owners that would remain.
        owners: usize,
        /// The desired replication factor.
        replication_factor: u8,
    },
    /// A slot would have more old and new owners together than a request can address.
    #[error("too many changes at once: change one node at a time, or the replication factor by one")]
    TooMuch,
    /// These joining nodes are down.
    #[error("cannot add {}: unreachable", names(.0))]
    Down(Vec<NodeId>),
    /// These owners must hand off data but are down.
    #[error("{} must hand off data but is unreachable: start it, or remove it as dead", names(.0))]
    Silent(Vec<NodeId>),
    /// These nodes have not yet reported that they are done.
    #[error("waiting for {}", names(.0))]
    Waiting(Vec<NodeId>),
}

fn names(nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(|node| format!("node {}", &node.to_string()[..16])).collect();
    names.join(", ")
}

/// The plan to propose, if any. `progress` is this node's own progress.
pub(super) fn plan(
    around: &Around<'_>,
    progress: Progress,
    wanted: &Layout,
) -> Result<Option<Plan>, Obstacle> {
    let plan = &around.topology.plan;
    if let Some(seated) = reseat(around) {
        return Ok(Some(Plan { epoch: plan.epoch + 1, layout: seated, ..plan.clone() }));
    }
    let Some(change) = &plan.change else { return begin(around, wanted) };
    if is_taken_back(around, change, wanted) {
        // Roll back. Requests that still use the joint quorum are harmless while others use only the old
        // owners.
        return Ok(Some(Plan { epoch: plan.epoch + 1, change: None, ..plan.clone() }));
    }
    let is_done = |id: &NodeId| {
        let own = Known { is_up: true, away: Duration::ZERO, progress };
        let known = if *id == around.node { Some(&own) } else { around.others.get(id) };
        known.is_some_and(|known| known.progress.epoch == plan.epoch && known.progress.is_filled())
    };
    // Nodes with nothing to stream or hand off may be down.
    let leaving = plan.layout.owners.keys().copied().filter(|&id| is_leaving(plan, id));
    let involved: BTreeSet<NodeId> = filled::comparing(around.keepers).into_iter().chain(leaving).collect();
    let missing: Vec<NodeId> = involved.into_iter().filter(|id| !is_done(id)).collect();
    if !missing.is_empty() {
        let is_down = |id: &NodeId| around.others.get(id).is_some_and(|known| !known.is_up);
        let silent = filled::handing_over(around.keepers).into_iter().filter(is_down);
        let silent: Vec<NodeId> = silent.filter(|id| !change.given_up.contains(id)).collect();
        return Err(if silent.is_empty() { Obstacle::Waiting(missing) } else { Obstacle::Silent(silent) });
    }
    let epoch = plan.epoch + 1;
    Ok(Some(if plan.step() == Some(Step::Fill) {
        let change = Some(Change { step: Step::Bridge, ..change.clone() });
        Plan { epoch, routed_since: epoch, layout: plan.layout.clone(), change }
    } else {
        Plan { epoch, routed_since: epoch, layout: change.layout.clone(), change: None }
    }))
}

/// Whether `node` is a departing owner that must hand off its data.
pub(super) fn is_leaving(plan: &Plan, node: NodeId) -> bool {
    let is_owner = plan.layout.owners.contains_key(&node);
    let stays = |change: &Change| change.layout.owners.contains_key(&node) || change.given_up.contains(&node);
    is_owner && plan.change.as_ref().is_some_and(|change| !stays(change))
}

/// The layout with its owners' current disk IDs, if any has changed. Deciding it restores the vote of an
/// owner that lost its disk.
fn reseat(around: &Around<'_>) -> Option<Layout> {
    let (plan, members) = (&around.topology.plan, &around.topology.members);
    let mut layout = plan.layout.clone();
    for (id, share) in &mut layout.owners {
        share.disk = members.get(id).map_or(share.disk, |member| member.disk);
    }
    (layout != plan.layout).then_some(layout)
}

/// The plan that starts a transition to `desired`, unless the ring already matches it.
fn begin(around: &Around<'_>, wanted: &Layout) -> Result<Option<Plan>, Obstacle> {
    let plan = &around.topology.plan;
    let mut layout = wanted.clone();
    // A joining node that is down cannot stream data.
    let is_absent = |id: &NodeId| {
        let is_up = *id == around.node || around.others.get(id).is_some_and(|other| other.is_up);
        !is_up && !plan.layout.owners.contains_key(id)
    };
    let absent: Vec<NodeId> = layout.owners.keys().copied().filter(is_absent).collect();
    layout.owners.retain(|id, _| !absent.contains(id));
    if layout.is_same_ring(&plan.layout) {
        return if absent.is_empty() { Ok(None) } else { Err(Obstacle::Down(absent)) };
    }
    let (owners, replication_factor) = (layout.owners.len(), layout.replication_factor);
    if owners < usize::from(replication_factor) && owners < plan.layout.owners.len() {
        return Err(Obstacle::TooFew { owners, replication_factor });
    }
    take_places(&plan.layout, &mut layout);
    let ring = plan.layout.ring();
    if !ring.can_turn_into(&layout.ring()) {
        layout = one_node(&plan.layout, &layout).ok_or(Obstacle::TooMuch)?;
        if !ring.can_turn_into(&layout.ring()) {
            return Err(Obstacle::TooMuch);
        }
    }
    let is_dead = |id: &NodeId| {
        let is_waited_for = matches!(around.topology.orders.of(*id), Some(Order::Leave { is_dead: false }));
        !is_waited_for && !layout.owners.contains_key(id)
    };
    let given_up: BTreeSet<NodeId> = plan.layout.owners.keys().copied().filter(is_dead).collect();
    let change = Some(Change { step: Step::Fill, layout, given_up });
    Ok(Some(Plan { epoch: plan.epoch + 1, change, ..plan.clone() }))
}

/// Gives each joining node the tokens of a departing node, if there is one. Only that node's ranges then
/// move, and only once.
fn take_places(from: &Layout, to: &mut Layout) {
    let kept: BTreeSet<NodeId> = from
        .owners
        .iter()
        .filter(|(id, _)| to.owners.contains_key(id))
        .map(|(_, share)| share.tokens)
        .collect();
    let left = from.owners.iter().filter(|(id, _)| !to.owners.contains_key(id));
    let mut free: Vec<NodeId> = left.map(|(_, share)| share.tokens).rev().collect();
    // If another node has inherited a joining node's own tokens, the joining node takes a set that is no
    // longer in use.
    let mut unused: Vec<NodeId> = from.owners.keys().copied().filter(|id| !kept.contains(id)).collect();
    for (id, share) in to.owners.iter_mut().filter(|(id, _)| !from.owners.contains_key(id)) {
        let own = || if kept.contains(id) { unused.pop().unwrap_or(*id) } else { *id };
        share.tokens = free.pop().unwrap_or_else(own);
    }
}

/// The owners that have been down for long enough to be replaced.
///
/// Returns none during an outage, when many owners or most of a rack are down at once, since those nodes are
/// likely to return. Also returns none if too few owners would remain.
pub(super) fn long_gone(around: &Around<'_>, wanted: &Layout) -> BTreeSet<NodeId> {
    let owners = &around.topology.plan.layout.owners;
    let away = |id: &NodeId| around.others.get(id).filter(|known| !known.is_up).map(|known| known.away);
    let down = |rack: Option<&str>| {
        let of_rack = owners.iter().filter(|(_, share)| rack.is_none() || share.rack.as_deref() == rack);
        of_rack.fold((0, 0), |(down, all), (id, _)| (down + usize::from(away(id).is_some()), all + 1))
    };
    let (all_down, all) = down(None);
    let is_rack_down = owners.values().filter_map(|share| share.rack.as_deref()).any(|rack| {
        let (down, all) = down(Some(rack));
        all >= 2 && 2 * down > all
    });
    let is_outage = is_rack_down || (all_down >= OUTAGE_MIN && all_down * OUTAGE_PART > all);
    let is_gone = |id: &NodeId| away(id).is_some_and(|away| away >= around.replace_after);
    let gone: BTreeSet<NodeId> = owners.keys().copied().filter(is_gone).collect();
    let left = wanted.owners.keys().filter(|id| !gone.contains(id)).count();
    let may_go =
        !around.replace_after.is_zero() && !is_outage && left >= usize::from(wanted.replication_factor);
    if may_go { gone } else { BTreeSet::new() }
}

/// `from`, with the share of a single node changed to match `to`.
fn one_node(from: &Layout, to: &Layout) -> Option<Layout> {
    let ids: BTreeSet<NodeId> = from.owners.keys().chain(to.owners.keys()).copied().collect();
    let other = ids.into_iter().find(|id| from.owners.get(id) != to.owners.get(id))?;
    let mut layout = from.clone();
    match to.owners.get(&other) {
        Some(share) => layout.owners.insert(other, share.clone()),
        None => layout.owners.remove(&other),
    };
    Some(layout)
}

/// Whether any part of the transition is no longer desired, so that it must be rolled back.
fn is_taken_back(around: &Around<'_>, change: &Change, wanted: &Layout) -> bool {
    let (layout, next) = (&around.topology.plan.layout, &change.layout);
    let part = |share: Option<&Share>| share.map(|share| (share.rack.clone(), share.vnodes));
    let is_back = |id: &NodeId| {
        let [old, new, wanted] = [layout, next, wanted].map(|layout| part(layout.owners.get(id)));
        let is_gone = change.given_up.contains(id) && !around.others.get(id).is_some_and(|known| known.is_up);
        old != new && wanted != new && !is_gone
    };
    let is_dead = |id: &NodeId| {
        !wanted.owners.contains_key(id) && around.others.get(id).is_some_and(|known| !known.is_up)
    };
    let factors = [layout, next, wanted].map(|layout| layout.replication_factor);
    // If a node of the target layout has died, roll back, so that a new transition can proceed without it.
    next.owners.keys().any(is_dead)
        || layout.owners.keys().chain(next.owners.keys()).any(is_back)
        || (factors[0] != factors[1] && factors[2] != factors[1])
}
