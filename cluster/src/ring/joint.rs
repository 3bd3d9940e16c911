//! The joint ring, which is used during a ring transition. Its preference lists contain both the old and the
//! new owners of each slot.

use std::collections::{BTreeMap, BTreeSet};

use gyre_storage::SLOTS;

use super::{
    OwnerMasks, PREFERENCE_LIST_LEN_MAX, Ring, Vnode, bit, first_replicas_mask, first_vnode_indexes,
};
use crate::node::NodeId;

impl Ring {
    /// The joint ring of this ring and `next`.
    ///
    /// Each preference list has this ring's replicas in order, followed by the nodes that are replicas of the
    /// slot only in `next`. [`Ring::owner_masks`] tells whether each node owns the slot in this ring, in
    /// `next`, or in both.
    #[must_use]
    pub fn joined_with(&self, next: &Ring) -> Ring {
        self.combine(next, self.replicas_per_slot.min(next.replicas_per_slot), join)
    }

    /// The ring with the members of both rings, in which `combine_lists` has combined each slot's preference lists.
    pub(super) fn combine(
        &self,
        next: &Ring,
        replicas_per_slot: usize,
        combine_lists: impl Fn(&[NodeId], &[NodeId]) -> (Vec<NodeId>, OwnerMasks),
    ) -> Ring {
        let members: BTreeSet<NodeId> = self.members.iter().chain(&next.members).copied().collect();
        let members: Vec<NodeId> = members.into_iter().collect();
        let vnodes: BTreeSet<Vnode> =
            self.reindexed_vnodes(&members).chain(next.reindexed_vnodes(&members)).collect();
        let vnodes: Vec<Vnode> = vnodes.into_iter().collect();
        let mut joint = Ring {
            members,
            first_vnode_indexes: first_vnode_indexes(&vnodes),
            vnodes,
            list_index: Vec::with_capacity(usize::from(SLOTS)),
            lists: Vec::new(),
            spans: Vec::new(),
            replicas_per_slot,
            datacenters: Vec::new(),
        };
        let mut list_indexes = BTreeMap::new();
        for slot in 0..SLOTS {
            let list_index_in = |ring: &Ring| ring.list_index.get(usize::from(slot)).copied();
            let index =
                *list_indexes.entry((list_index_in(self), list_index_in(next))).or_insert_with(|| {
                    let (list, masks) = combine_lists(self.replicas(slot), next.replicas(slot));
                    joint.add_list(&list, masks)
                });
            joint.list_index.push(index);
        }
        joint
    }

    /// Whether every slot's old and new owners together fit within [`PREFERENCE_LIST_LEN_MAX`].
    #[must_use]
    pub fn can_transition_to(&self, next: &Ring) -> bool {
        self.ranges().chain(next.ranges()).map(|range| range.first).all(|slot| {
            let current_replicas = self.replicas(slot);
            let added_count =
                next.replicas(slot).iter().filter(|node| !current_replicas.contains(node)).count();
            current_replicas.len() + added_count <= PREFERENCE_LIST_LEN_MAX
        })
    }

    /// This ring's vnodes, with their member indexes changed to refer to the sorted list `members`.
    fn reindexed_vnodes<'a>(&'a self, members: &'a [NodeId]) -> impl Iterator<Item = Vnode> + 'a {
        self.vnodes.iter().filter_map(|vnode| {
            let node = self.members.get(vnode.member_index as usize)?;
            let member_index = u32::try_from(members.binary_search(node).ok()?).ok()?;
            Some(Vnode { member_index, ..*vnode })
        })
    }
}

/// Returns the joint preference list of a slot, and its owner masks. The list has the owners in `old`,
/// followed by the owners that are only in `new`.
fn join(old: &[NodeId], new: &[NodeId]) -> (Vec<NodeId>, OwnerMasks) {
    let added_owners = new.iter().filter(|node| !old.contains(node));
    let list: Vec<NodeId> = old.iter().chain(added_owners).copied().take(PREFERENCE_LIST_LEN_MAX).collect();
    let is_new = |&(_, node): &(usize, &NodeId)| new.contains(node);
    let new_mask = list.iter().enumerate().filter(is_new).fold(0, |mask, (index, _)| mask | bit(index));
    (list, OwnerMasks { old: first_replicas_mask(old.len()), new: new_mask })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::RingMember;

    fn ring(ids: std::ops::RangeInclusive<u64>) -> Ring {
        let members: Vec<RingMember> = ids.map(|id| RingMember::new(NodeId(id), 16)).collect();
        Ring::build(&members, 3)
    }

    #[test]
    fn a_joint_ring_lists_and_distinguishes_old_and_new_owners() {
        let (old, new) = (ring(1..=4), ring(2..=6));
        let joint = old.joined_with(&new);
        assert_eq!(joint.members(), (1..=6).map(NodeId).collect::<Vec<_>>());
        assert!(old.can_transition_to(&new));
        for slot in 0..SLOTS {
            let (list, masks) = (joint.replicas(slot), joint.owner_masks(slot));
            let owners_in = |mask: u16| -> BTreeSet<NodeId> {
                (0..8).filter(|&index| mask & bit(index) != 0).map(|index| list[index]).collect()
            };
            assert_eq!(list[..3], *old.replicas(slot), "the current replicas keep their order");
            assert_eq!(owners_in(masks.old), old.replicas(slot).iter().copied().collect());
            assert_eq!(owners_in(masks.new), new.replicas(slot).iter().copied().collect());
            assert_eq!(owners_in(masks.old | masks.new).len(), list.len(), "no node is listed twice");
            let fallback_count = joint.fallbacks(slot).count();
            assert_eq!(fallback_count, 6 - list.len());
        }
    }

    #[test]
    fn a_ring_without_a_transition_has_no_new_owners() {
        let ring = ring(1..=4);
        assert_eq!(ring.owner_masks(0), OwnerMasks { old: 0b111, new: 0 });
        assert_eq!(Ring::empty().owner_masks(0), OwnerMasks { old: 0, new: 0 });
    }
}
