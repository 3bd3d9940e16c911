//! Streaming: the data that a node must copy, by anti-entropy, before a ring transition can advance.
//!
//! When a slot moves, each new owner of the slot must run anti-entropy with several old owners, which are
//! called its *sources*. There must be enough sources that every majority of the old owners includes at least
//! one source. Every old owner that gives up the slot must be among the sources, because that owner may be
//! the only holder of a write that it has acknowledged. If the transition reduces the number of replicas that
//! form a majority, even the owners that keep the slot must run anti-entropy with such a set of sources,
//! because the smaller quorums might otherwise miss an earlier write.

use std::collections::BTreeSet;

use gyre_storage::{Hlc, SlotSet};

use super::{TransitionContext, TransitionProgress};
use crate::level::{Consistency, Quorum};
use crate::node::NodeId;
use crate::ring::{OwnerMasks, Ring, bit};
use crate::topology::{Directive, Directives, RingTransition, TransitionPhase};

/// Computes this node's streaming progress, and the slots that still need anti-entropy.
///
/// In the streaming phase, an anti-entropy session counts if it started after this node learned of the
/// transition (`learned_at`). In the joint phase, a session with a peer counts only if it started after that
/// peer set its fence, that is, began to reject requests that were routed according to an earlier ring.
/// `own_fenced_at` is the time at which this node set its own fence.
pub(super) fn streaming_progress(
    context: &TransitionContext<'_>,
    learned_at: Hlc,
    own_fenced_at: Option<Hlc>,
) -> (TransitionProgress, SlotSet) {
    let (mut progress, mut unfinished_slots) = (TransitionProgress::default(), SlotSet::default());
    let plan = &context.topology.plan;
    let Some(transition) = &plan.transition else { return (progress, unfinished_slots) };
    let is_joint = plan.phase() == Some(TransitionPhase::Joint);
    // The quorums of both the global and the local consistency levels must keep overlapping.
    let ranges = context.joint_ring.scopes().flat_map(|ring| {
        let ranges = ring.ranges().filter(|range| range.replicas.contains(&context.node));
        ranges
            .flat_map(|range| context.verified_times.split(range.slots(), range.replicas))
            .map(move |slots| (ring, slots))
    });
    for (ring, slots) in ranges {
        let (slot, slot_count) = (slots.first, u32::from(slots.last - slots.first) + 1);
        let (replicas, masks) = (ring.replicas(slot), ring.owner_masks(slot));
        let Some(replica_index) = replicas.iter().position(|&node| node == context.node) else { continue };
        if !must_stream(replica_index, masks) {
            continue;
        }
        let mut source_quorum = source_quorum(masks, replicas, transition, &context.topology.directives);
        let mut synced_source_count = 0;
        for (index, &node) in replicas.iter().enumerate() {
            let counts_after =
                if is_joint { fenced_at(context, node, own_fenced_at) } else { Some(learned_at) };
            let is_synced = counts_after
                .is_some_and(|counts_after| context.verified_times.get(slot, node) > counts_after);
            if is_synced || (node == context.node && counts_after.is_some()) {
                source_quorum.ack(index);
                synced_source_count += u32::from(masks.old & bit(index) != 0);
            }
        }
        let sessions_needed = u32::try_from(source_quorum.needed()).unwrap_or_default().max(1);
        progress.units_total += slot_count * sessions_needed;
        if source_quorum.is_met_with(0) {
            progress.units_done += slot_count * sessions_needed;
        } else {
            progress.units_done += slot_count * synced_source_count.min(sessions_needed - 1);
            unfinished_slots.insert_range(slots);
        }
    }
    (progress, unfinished_slots)
}

/// The nodes, up or down, that must run anti-entropy for some slot.
pub fn nodes_that_copy_data(joint_ring: &Ring) -> BTreeSet<NodeId> {
    nodes_where(joint_ring, must_stream)
}

/// The nodes, up or down, that give up some slot, and must therefore hand off its data to the new owners.
pub(super) fn nodes_that_hand_off(joint_ring: &Ring) -> BTreeSet<NodeId> {
    nodes_where(joint_ring, |replica_index, OwnerMasks { old, new }| old & !new & bit(replica_index) != 0)
}

/// The nodes for which `predicate` holds in some slot. `predicate` receives the node's index in the slot's
/// preference list, and the bitmasks of the slot's old and new owners.
fn nodes_where(joint_ring: &Ring, predicate: impl Fn(usize, OwnerMasks) -> bool) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    for (ring, range) in joint_ring.scopes().flat_map(|ring| ring.ranges().map(move |range| (ring, range))) {
        let (replicas, masks) = (range.replicas, ring.owner_masks(range.first));
        let matching = replicas.iter().enumerate().filter(|&(index, _)| predicate(index, masks));
        nodes.extend(matching.map(|(_, &node)| node));
    }
    nodes
}

/// The timestamp at which `node` set its fence. `own_fenced_at` is the timestamp at which this node set its
/// own fence.
fn fenced_at(context: &TransitionContext<'_>, node: NodeId, own_fenced_at: Option<Hlc>) -> Option<Hlc> {
    if node == context.node {
        return own_fenced_at;
    }
    let reported_progress = context.other_members.get(&node)?.progress;
    reported_progress.fenced_at.filter(|_| reported_progress.epoch == context.topology.plan.epoch)
}

/// Whether the node at `replica_index` in a slot's preference list must run anti-entropy for that slot.
/// `masks` gives the slot's old and new owners.
fn must_stream(replica_index: usize, masks: OwnerMasks) -> bool {
    let OwnerMasks { old, new } = masks;
    let majority = |owner_mask: u16| Consistency::Quorum.needed(owner_mask.count_ones() as usize);
    let is_new_owner = old & bit(replica_index) == 0;
    let majority_shrinks = majority(new) < majority(old);
    // If the slot loses owners but gains none, the first of the remaining owners copies the data of the
    // departing ones.
    let collects_departing_data =
        new & !old == 0 && old & !new != 0 && new.trailing_zeros() as usize == replica_index;
    new & bit(replica_index) != 0 && (is_new_owner || majority_shrinks || collects_departing_data)
}

/// The old owners with which a node must complete anti-entropy for a slot, expressed as a [`Quorum`] in which
/// each completed session counts as an acknowledgment.
fn source_quorum(
    masks: OwnerMasks,
    replicas: &[NodeId],
    transition: &RingTransition,
    directives: &Directives,
) -> Quorum {
    let OwnerMasks { old, new } = masks;
    let old_owner_count = old.count_ones() as usize;
    // Owners that an operator has declared dead cannot supply data, so never require more sessions than there
    // are surviving owners. But always require at least one.
    let is_dead = |node: &NodeId| matches!(directives.get(*node), Some(Directive::Leave { is_dead: true }));
    let dead_count = replicas.iter().take(old_owner_count).filter(|node| is_dead(node)).count();
    let sessions_needed = (old_owner_count - Consistency::Quorum.needed(old_owner_count) + 1)
        .min((old_owner_count - dead_count).max(1));
    let must_hand_off = |&(index, node): &(usize, &NodeId)| {
        old & !new & bit(index) != 0 && !transition.dead_owners.contains(node)
    };
    let handoff_mask =
        replicas.iter().enumerate().filter(must_hand_off).fold(0, |mask, (index, _)| mask | bit(index));
    Quorum::of(old, sessions_needed).joint_with(Quorum::of(handoff_mask, handoff_mask.count_ones() as usize))
}
