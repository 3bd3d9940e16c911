//! The streaming that a node must complete before a ring transition can advance.
//!
//! When a slot moves, each new owner must run anti-entropy with enough old owners to intersect every majority
//! of them. It must also do so with each departing owner, which may hold writes that it alone acknowledged.
//! Remaining owners must do the same if the majority size shrinks.

use std::collections::BTreeSet;

use gyre_storage::{Hlc, SLOTS, SlotSet};

use super::{Around, Progress};
use crate::level::{Consistency, Quorum};
use crate::node::NodeId;
use crate::ring::{Places, Ring, bit};
use crate::topology::{Change, Order, Orders, Step};

/// Computes this node's streaming progress, and the slots that are still incomplete.
///
/// In the streaming phase, an anti-entropy session counts if it started after this node learned of the transition
/// (`learned_at`). In the bridge phase, it must have started after both nodes set their fences.
pub(super) fn look(around: &Around<'_>, known: Hlc, fence: Option<Hlc>) -> (Progress, SlotSet) {
    let (mut progress, mut lacking) = (Progress::default(), SlotSet::default());
    let plan = &around.topology.plan;
    let Some(change) = &plan.change else { return (progress, lacking) };
    let is_bridge = plan.step() == Some(Step::Bridge);
    for slot in 0..SLOTS {
        let (list, places) = (around.keepers.replicas(slot), around.keepers.places(slot));
        let Some(own) = list.iter().position(|&node| node == around.node) else { continue };
        if !must_compare(own, places) {
            continue;
        }
        let mut sources = sources(places, list, change, &around.topology.orders);
        let mut compared = 0;
        for (index, &node) in list.iter().enumerate() {
            let since = if is_bridge { fence_of(around, node, fence) } else { Some(known) };
            let is_compared = since.is_some_and(|since| around.verified.with(slot, node) > since);
            if is_compared || (node == around.node && since.is_some()) {
                sources.ack(index);
                compared += u32::from(places.old & bit(index) != 0);
            }
        }
        let needed = u32::try_from(sources.needed()).unwrap_or_default().max(1);
        progress.slots += needed;
        if sources.is_met_with(0) {
            progress.filled += needed;
        } else {
            progress.filled += compared.min(needed - 1);
            lacking.insert(slot);
        }
    }
    (progress, lacking)
}

/// The nodes, up or down, that must run anti-entropy for some slot.
pub(super) fn comparing(keepers: &Ring) -> BTreeSet<NodeId> {
    who(keepers, must_compare)
}

/// The nodes, up or down, that must hand off some slot.
pub(super) fn handing_over(keepers: &Ring) -> BTreeSet<NodeId> {
    who(keepers, |own, Places { old, new }| old & !new & bit(own) != 0)
}

/// The nodes for which `predicate` holds in some slot, given their replica index and the slot's owner masks.
fn who(keepers: &Ring, must: impl Fn(usize, Places) -> bool) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    for slot in 0..SLOTS {
        let (list, places) = (keepers.replicas(slot), keepers.places(slot));
        let chosen = list.iter().enumerate().filter(|&(index, _)| must(index, places));
        nodes.extend(chosen.map(|(_, &node)| node));
    }
    nodes
}

/// The timestamp at which `node` set its fence. `own_fence` is this node's fence timestamp.
fn fence_of(around: &Around<'_>, node: NodeId, own: Option<Hlc>) -> Option<Hlc> {
    if node == around.node {
        return own;
    }
    let said = around.others.get(&node)?.progress;
    said.fence.filter(|_| said.epoch == around.topology.plan.epoch)
}

/// Whether the node at replica index `own_index` must run anti-entropy for a slot with the owners `masks`.
fn must_compare(own: usize, places: Places) -> bool {
    let Places { old, new } = places;
    let majority = |owners: u8| Consistency::Quorum.needed(owners.count_ones() as usize);
    let is_fresh = old & bit(own) == 0;
    let shrinks = majority(new) < majority(old);
    // If the slot gains no owner, one of the remaining owners collects the data of the departing ones.
    let is_for_leaving = new & !old == 0 && old & !new != 0 && new.trailing_zeros() as usize == own;
    new & bit(own) != 0 && (is_fresh || shrinks || is_for_leaving)
}

/// The replicas with which a slot must have completed anti-entropy.
fn sources(places: Places, list: &[NodeId], change: &Change, orders: &Orders) -> Quorum {
    let Places { old, new } = places;
    let owners = old.count_ones() as usize;
    // Owners that an operator has declared dead cannot be sources, so the surviving owners have to suffice.
    let is_dead = |node: &NodeId| matches!(orders.of(*node), Some(Order::Leave { is_dead: true }));
    let dead = list.iter().take(owners).filter(|node| is_dead(node)).count();
    let enough = (owners - Consistency::Quorum.needed(owners) + 1).min((owners - dead).max(1));
    let is_awaited =
        |&(index, node): &(usize, &NodeId)| old & !new & bit(index) != 0 && !change.given_up.contains(node);
    let leaving = list.iter().enumerate().filter(is_awaited).fold(0, |mask, (index, _)| mask | bit(index));
    Quorum::of(old, enough).and(Quorum::of(leaving, leaving.count_ones() as usize))
}
