//! The ring, which maps each slot to its preference list. The ring is a pure function of the membership, so
//! every node computes the same ring.
//!
//! This is consistent hashing with virtual nodes (vnodes), as in Dynamo (DeCandia et al. 2007, section 4.2)
//! and Cassandra, but aligned to the slots of Redis Cluster. The position (token) of every vnode is rounded
//! clockwise to the end of the slot that it falls in, so each slot has exactly one preference list and
//! routing is an array lookup.
//!
//! Vnodes in the same slot are ordered by their full 128-bit tokens, then by node ID. Ordering them by node
//! ID alone would favor nodes with low IDs, which would always come first in such a slot. In a measurement
//! with 50 nodes, ordering by node ID made the busiest node the primary of 1.33 times as many slots as the
//! average node. With ordering by token, that ratio was 1.19. In a cluster of 1,000 nodes, ordering by node
//! ID left 406 nodes that were not the primary of any slot.
//!
//! Placement is rack-aware, like Cassandra's `NetworkTopologyStrategy`: a slot's preference list is built by
//! walking clockwise from the slot and taking the first node of each rack. If there are fewer racks than
//! replicas, the list is completed with the nodes that have not been chosen yet, in clockwise order. A node
//! without a configured rack counts as a rack of its own.
//!
//! In this module, the *owners* of a slot are the nodes that a ring assigns it to, and its *primary* is the
//! first of them, whether or not that node is up. During a ring transition, a preference list also contains
//! the slot's *future owners*: the nodes that own it in the next ring but not in the current one.

mod coverage;
mod datacenters;
mod joint;

use std::collections::{BTreeMap, BTreeSet};

use gyre_storage::key::murmur3_128;
use gyre_storage::{SLOTS, Slot, SlotRange};

use crate::node::NodeId;

pub use self::coverage::Coverage;
pub(crate) use self::datacenters::GLOBAL_TAG;
pub use self::datacenters::{Datacenter, DatacenterLabels, datacenter_tag};

/// Default number of vnodes per node.
pub const VNODES_DEFAULT: u32 = 150;
/// Maximum number of vnodes per node.
pub const VNODES_MAX: u32 = 4_096;
/// Maximum length of a preference list, including the future owners during a ring transition. Subsets of a
/// list, such as [`OwnerMasks`], are bitmasks with one bit per replica. Three datacenters with three replicas each
/// leave room for three future owners.
pub const PREFERENCE_LIST_LEN_MAX: usize = 12;

/// The attributes of a member that determine its positions on the ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingMember {
    /// The node.
    pub id: NodeId,
    /// The node's failure domain. With `None`, the node counts as a rack of its own.
    pub rack: Option<String>,
    /// The number of vnodes, which determines the node's share of the slots. Capped at [`VNODES_MAX`]. A
    /// member with 0 vnodes owns nothing.
    pub vnodes: u32,
    /// The node ID from which the member's tokens are derived: either `id`, or the ID of a node that this
    /// member has replaced.
    pub token_source: NodeId,
}

impl RingMember {
    /// Creates a member that has no rack, and whose tokens are derived from its own ID.
    #[must_use]
    pub fn new(id: NodeId, vnodes: u32) -> RingMember {
        RingMember { id, rack: None, vnodes, token_source: id }
    }
}

/// The size of a majority of `n` replicas. `n` must count all replicas, not only the live ones.
#[must_use]
pub const fn quorum(n: usize) -> usize {
    n / 2 + 1
}

/// The bit for replica `index` in a bitmask, or 0 if `index` is 16 or more.
pub(crate) fn bit(index: usize) -> u16 {
    u32::try_from(index).ok().and_then(|shift| 1u16.checked_shl(shift)).unwrap_or(0)
}

/// An inclusive range of slots, with the preference list of its first slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicatedRange<'a> {
    /// The first slot.
    pub first: Slot,
    /// The last slot.
    pub last: Slot,
    /// The preference list of `first`.
    pub replicas: &'a [NodeId],
}

impl ReplicatedRange<'_> {
    /// The slots of the range.
    #[must_use]
    pub fn slots(&self) -> SlotRange {
        SlotRange { first: self.first, last: self.last }
    }

    /// The primary of the first slot. In a range from [`Ring::primary_ranges`], all slots have this primary.
    #[must_use]
    pub fn primary(&self) -> Option<NodeId> {
        self.replicas.first().copied()
    }
}

/// A node's share of the ring, in slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ownership {
    /// How many slots have the node as their primary.
    pub primary_slots: u32,
    /// How many slots have the node in their preference list.
    pub replica_slots: u32,
}

impl Ownership {
    /// The fraction of all slots that have the node as their primary, from 0.0 to 1.0.
    #[must_use]
    pub fn primary_share(&self) -> f64 {
        f64::from(self.primary_slots) / f64::from(SLOTS)
    }

    /// The fraction of all slots that have the node in their preference list, from 0.0 to 1.0.
    #[must_use]
    pub fn replica_share(&self) -> f64 {
        f64::from(self.replica_slots) / f64::from(SLOTS)
    }
}

/// A vnode: its token, and the index of its node in the sorted member list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Vnode {
    /// The token, before it is rounded to the end of a slot. Its top 14 bits are the number of the slot that
    /// it falls in, which is the last slot that the vnode covers.
    token: u128,
    member_index: u32,
}

impl Vnode {
    fn slot(self) -> Slot {
        // The shift leaves 14 bits, which always fit in a `Slot`.
        Slot::try_from(self.token >> 114).unwrap_or(SLOTS - 1)
    }
}

/// The preference lists of all slots. A ring is immutable and is shared by the workers. A new one is built
/// when the membership changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    /// The members that have vnodes, sorted by ID.
    members: Vec<NodeId>,
    /// All vnodes, sorted by token.
    vnodes: Vec<Vnode>,
    /// For each slot, the index of the first vnode clockwise from it.
    first_vnode_indexes: Vec<u32>,
    /// For each slot, the index in `spans` of its preference list. There are usually far fewer distinct lists
    /// than slots, so this indirection keeps the table small enough for the CPU cache.
    list_index: Vec<u16>,
    /// The distinct preference lists, concatenated.
    lists: Vec<NodeId>,
    /// The location of each list in `lists`.
    spans: Vec<Span>,
    /// See [`Ring::replicas_per_slot`].
    replicas_per_slot: usize,
    /// See [`Ring::datacenters`].
    datacenters: Vec<Datacenter>,
}

/// The location of one preference list in `lists`, with its owner masks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Span {
    start: u32,
    end: u32,
    masks: OwnerMasks,
}

/// Two bitmasks that say which nodes of a preference list own the slot in the current ring (the *old*
/// owners), and which own it in the next ring (the *new* owners). Bit `i` of a mask stands for the node at
/// index `i` of the list.
///
/// A request needs a quorum of `old` and, during a ring transition, also a quorum of `new`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnerMasks {
    /// The owners in the current ring.
    pub old: u16,
    /// The owners in the next ring, or 0 if there is no transition.
    pub new: u16,
}

impl Ring {
    /// Builds the ring of `members`, which may be in any order, with up to `replication_factor` replicas per
    /// slot.
    ///
    /// With fewer members than the replication factor, every preference list contains all members. If several
    /// entries of `members` have the same ID, the first is used.
    #[must_use]
    pub fn build(members: &[RingMember], replication_factor: usize) -> Ring {
        let mut by_id: BTreeMap<NodeId, &RingMember> = BTreeMap::new();
        for member in members.iter().filter(|member| member.vnodes > 0) {
            by_id.entry(member.id).or_insert(member);
        }
        let ids: Vec<NodeId> = by_id.keys().copied().collect();
        let rack_numbers = assign_rack_numbers(by_id.values().copied());
        let vnodes = place_vnodes(by_id.values().copied());
        let replicas_per_slot = replication_factor.min(ids.len());
        let first_vnode_indexes = first_vnode_indexes(&vnodes);
        let (list_index, lists, spans) = (Vec::new(), Vec::new(), Vec::new());
        let mut ring = Ring {
            members: ids,
            first_vnode_indexes,
            vnodes,
            list_index,
            lists,
            spans,
            replicas_per_slot,
            datacenters: Vec::new(),
        };
        ring.build_lists(&rack_numbers);
        ring
    }

    /// A ring without members: every list is empty.
    #[must_use]
    pub fn empty() -> Ring {
        Ring::build(&[], 0)
    }

    /// The preference list of `slot`, primary first: `min(replication factor, members)` distinct nodes,
    /// followed by any future owners. Empty for an invalid slot.
    #[must_use]
    pub fn replicas(&self, slot: Slot) -> &[NodeId] {
        let Some(span) = self.span(slot) else { return &[] };
        self.lists.get(span.start as usize..span.end as usize).unwrap_or_default()
    }

    /// The replicas of `slot` in the current ring, primary first, without future owners.
    #[must_use]
    pub fn owners(&self, slot: Slot) -> &[NodeId] {
        let owner_count = self.owner_masks(slot).old.count_ones() as usize;
        self.replicas(slot).get(..owner_count).unwrap_or_default()
    }

    /// The old and new owners within the preference list of `slot`.
    #[must_use]
    pub fn owner_masks(&self, slot: Slot) -> OwnerMasks {
        self.span(slot).map_or(OwnerMasks { old: 0, new: 0 }, |span| span.masks)
    }

    fn span(&self, slot: Slot) -> Option<&Span> {
        self.spans.get(usize::from(*self.list_index.get(usize::from(slot))?))
    }

    /// The first node of the preference list of `slot`, or `None` if the ring has no members.
    #[must_use]
    pub fn primary(&self, slot: Slot) -> Option<NodeId> {
        self.replicas(slot).first().copied()
    }

    /// Whether `node` is in the preference list of `slot`.
    #[must_use]
    pub fn is_replica(&self, node: NodeId, slot: Slot) -> bool {
        self.replicas(slot).contains(&node)
    }

    /// The nodes that can act as fallbacks for unreachable replicas of `slot`: all members that are not in
    /// the slot's preference list, in clockwise order.
    pub fn fallbacks(&self, slot: Slot) -> impl Iterator<Item = NodeId> + '_ {
        let mut excluded_nodes: BTreeSet<NodeId> = self.replicas(slot).iter().copied().collect();
        let fallback_count = self.members.len() - excluded_nodes.len();
        self.walk(slot)
            .filter(move |&(_, node)| excluded_nodes.insert(node))
            .map(|(_, node)| node)
            .take(fallback_count)
    }

    /// The members that have vnodes, sorted by ID.
    #[must_use]
    pub fn members(&self) -> &[NodeId] {
        &self.members
    }

    /// Whether `node` has vnodes on this ring.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.members.binary_search(&node).is_ok()
    }

    /// The number of replicas per slot, not counting future owners: `min(replication factor, members)`.
    /// During a ring transition, it is the number in the current ring or in the next ring, whichever is
    /// smaller.
    #[must_use]
    pub fn replicas_per_slot(&self) -> usize {
        self.replicas_per_slot
    }

    /// Divides the slots into the longest possible ranges in which all slots have the same primary, and
    /// returns the ranges in ascending order. Used by `CLUSTER SLOTS` and `CLUSTER NODES`.
    #[must_use]
    pub fn primary_ranges(&self) -> Vec<ReplicatedRange<'_>> {
        self.group_slots(|left, right| left.first() == right.first())
    }

    /// Divides the slots into the longest possible ranges in which all slots have the same set of replicas,
    /// and returns the ranges in ascending order.
    ///
    /// One request can cover a whole range, so these ranges allow scanning all keys with the fewest requests.
    /// There is a single range if the number of members does not exceed the replication factor.
    #[must_use]
    pub fn replica_set_ranges(&self) -> Vec<ReplicatedRange<'_>> {
        self.group_slots(|left, right| left.iter().all(|node| right.contains(node)))
    }

    /// Divides the slots into ranges in which all slots have the same preference list and the same
    /// [owner masks](Ring::owner_masks), in ascending order. Use this method to do work once per range
    /// instead of once per slot.
    pub fn ranges(&self) -> impl Iterator<Item = ReplicatedRange<'_>> {
        self.ranges_within(SlotRange { first: 0, last: SLOTS - 1 })
    }

    /// Like [`Ring::ranges`], but covers only `slots`.
    pub(crate) fn ranges_within(&self, slots: SlotRange) -> impl Iterator<Item = ReplicatedRange<'_>> {
        let mut end = slots.first;
        let list_index = self.list_index.get(slots.first.into()..=slots.last.into()).unwrap_or_default();
        list_index.chunk_by(u16::eq).map(move |run| {
            let first = end;
            end += Slot::try_from(run.len()).expect("there is one entry per slot");
            ReplicatedRange { first, last: end - 1, replicas: self.replicas(first) }
        })
    }

    /// How much of the ring `node` holds.
    #[must_use]
    pub fn ownership(&self, node: NodeId) -> Ownership {
        let mut ownership = Ownership::default();
        for slot in 0..SLOTS {
            ownership.primary_slots += u32::from(self.primary(slot) == Some(node));
            ownership.replica_slots += u32::from(self.is_replica(node, slot));
        }
        ownership
    }

    /// Groups adjacent slots into ranges. A slot extends the current range if `belongs_to_range` returns true
    /// for the preference list of the range's first slot and the slot's own preference list.
    fn group_slots(
        &self,
        belongs_to_range: impl Fn(&[NodeId], &[NodeId]) -> bool,
    ) -> Vec<ReplicatedRange<'_>> {
        let mut ranges: Vec<ReplicatedRange<'_>> = Vec::new();
        for next in self.ranges().filter(|range| !range.replicas.is_empty()) {
            match ranges.last_mut() {
                Some(range) if belongs_to_range(range.replicas, next.replicas) => range.last = next.last,
                _ => ranges.push(next),
            }
        }
        ranges
    }

    /// Walks the vnodes once around the ring, clockwise from `slot`. For each vnode, yields the index of its
    /// node in `members` and the node's ID. A node therefore appears once for each of its vnodes.
    fn walk(&self, slot: Slot) -> impl Iterator<Item = (usize, NodeId)> + '_ {
        let start = self.first_vnode_indexes.get(usize::from(slot)).map_or(0, |&start| start as usize);
        let (before, after) = self.vnodes.split_at_checked(start).unwrap_or((&[], &self.vnodes));
        after.iter().chain(before).filter_map(|vnode| {
            let member_index = vnode.member_index as usize;
            self.members.get(member_index).map(|&node| (member_index, node))
        })
    }

    /// Computes the preference lists of all slots, storing each distinct list once.
    fn build_lists(&mut self, rack_numbers: &[u32]) {
        let rack_count = rack_numbers.iter().collect::<BTreeSet<_>>().len();
        let mut list_indexes: BTreeMap<Vec<NodeId>, u16> = BTreeMap::new();
        // All slots between two vnodes have the same list.
        let run_lengths: Vec<usize> = self.first_vnode_indexes.chunk_by(u32::eq).map(<[u32]>::len).collect();
        for run_length in run_lengths {
            let slot = Slot::try_from(self.list_index.len()).expect("there is one entry per slot");
            let list = self.compute_list(slot, rack_numbers, rack_count.min(self.replicas_per_slot));
            let masks = OwnerMasks { old: first_replicas_mask(list.len()), new: 0 };
            let index = match list_indexes.get(&list) {
                Some(&index) => index,
                None => {
                    let index = self.add_list(&list, masks);
                    list_indexes.insert(list, index);
                    index
                }
            };
            self.list_index.extend(std::iter::repeat_n(index, run_length));
        }
    }

    /// Adds a preference list and returns its index.
    fn add_list(&mut self, list: &[NodeId], masks: OwnerMasks) -> u16 {
        // The conversions below cannot overflow: there are at most 2^14 lists, one per slot, each with at
        // most 12 nodes.
        let index = u16::try_from(self.spans.len()).unwrap_or(u16::MAX);
        let start = u32::try_from(self.lists.len()).unwrap_or(u32::MAX);
        self.lists.extend(list);
        let end = u32::try_from(self.lists.len()).unwrap_or(u32::MAX);
        self.spans.push(Span { start, end, masks });
        index
    }

    /// Computes the preference list of `slot`. Walking clockwise, it takes each node whose rack is not in the
    /// list yet, until the list has `racks_needed` racks. It then completes the list with the remaining nodes
    /// in clockwise order, starting with the nodes that it has skipped. `rack_numbers` holds the rack number
    /// of each member.
    fn compute_list(&self, slot: Slot, rack_numbers: &[u32], racks_needed: usize) -> Vec<NodeId> {
        let (mut chosen_nodes, mut chosen_racks, mut skipped_nodes) = (Vec::new(), Vec::new(), Vec::new());
        for (member_index, node) in self.walk(slot) {
            if chosen_nodes.contains(&node) || skipped_nodes.contains(&node) {
                continue;
            }
            match rack_numbers.get(member_index) {
                Some(rack) if !chosen_racks.contains(rack) && chosen_racks.len() < racks_needed => {
                    chosen_racks.push(*rack);
                    chosen_nodes.push(node);
                }
                _ => skipped_nodes.push(node),
            }
            let racks_left = racks_needed - chosen_racks.len();
            if racks_left == 0 && chosen_nodes.len() + skipped_nodes.len() >= self.replicas_per_slot {
                break;
            }
        }
        chosen_nodes.extend(skipped_nodes);
        chosen_nodes.truncate(self.replicas_per_slot);
        chosen_nodes
    }
}

/// A bitmask in which the bits of the first `count` replicas are set. A `count` above 16 is treated as 16.
fn first_replicas_mask(count: usize) -> u16 {
    (0..count).fold(0, |mask, index| mask | bit(index))
}

/// Assigns each member a rack number. Each member without a rack gets a number of its own.
fn assign_rack_numbers<'a>(members: impl Iterator<Item = &'a RingMember>) -> Vec<u32> {
    let mut numbers_by_name: BTreeMap<&str, u32> = BTreeMap::new();
    let mut next_number = 0u32;
    let mut number_of_rack = |rack: Option<&'a str>| {
        let unused_number = next_number;
        let assigned_number =
            rack.map_or(unused_number, |name| *numbers_by_name.entry(name).or_insert(unused_number));
        next_number += u32::from(assigned_number == unused_number);
        assigned_number
    };
    members.map(|member| number_of_rack(member.rack.as_deref())).collect()
}

/// The vnodes of `members`, sorted by token. Token `i` of a member is the MurmurHash3 (x64, 128 bits) of
/// `member.token_source` (u64) followed by `i` (u32), both big-endian.
fn place_vnodes<'a>(members: impl Iterator<Item = &'a RingMember>) -> Vec<Vnode> {
    let mut vnodes = Vec::new();
    for (member, index) in members.zip(0u32..) {
        for i in 0..member.vnodes.min(VNODES_MAX) {
            let mut hash_input = [0u8; 12];
            let (id_bytes, index_bytes) = hash_input.split_at_mut(8);
            id_bytes.copy_from_slice(&member.token_source.0.to_be_bytes());
            index_bytes.copy_from_slice(&i.to_be_bytes());
            vnodes.push(Vnode { token: murmur3_128(&hash_input), member_index: index });
        }
    }
    vnodes.sort_unstable();
    vnodes
}

/// For each slot, the index of the first vnode at or after it, clockwise.
fn first_vnode_indexes(vnodes: &[Vnode]) -> Vec<u32> {
    let mut first_vnode_indexes = Vec::with_capacity(usize::from(SLOTS));
    for (index, vnode) in (0u32..).zip(vnodes) {
        first_vnode_indexes.resize(usize::from(vnode.slot()) + 1, index);
    }
    first_vnode_indexes.resize(usize::from(SLOTS), 0);
    first_vnode_indexes
}

#[cfg(test)]
mod tests;
