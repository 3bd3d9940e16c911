//! Replica selection: the preference list of an operation, with fallbacks for sloppy quorums.

use gyre_storage::{KeyRef, Slot};

use super::context::CoordinatorState;
use crate::level::{Consistency, Quorum, QuorumMode, QuorumStatus, Scope};
use crate::message::{HintTargets, Levels};
use crate::node::NodeId;
use crate::outcome::Failure;
use crate::ring::{DatacenterLabels, OwnerMasks, PREFERENCE_LIST_LEN_MAX, bit};
use crate::rmw::Rmw;

/// A snapshot of one key's preference list, taken when the operation starts. Later changes of the ring or of
/// liveness do not affect operations in flight.
///
/// Each position in the list belongs to one replica, which this module calls the position's *owner*.
/// (Elsewhere, "owner" means any member that has tokens on the ring.) Requests go to the position's
/// *contact*. The contact is normally the owner. While the owner is down, the contact is a fallback; if there
/// is no fallback, the position has no contact. An owner that is not its position's contact is *absent*. A
/// reply is matched to its position through the contact, and a [`Quorum`] counts positions.
///
/// The `u16` fields are bit masks with one bit per position. These masks are normally zero
/// while all replicas are alive. During a ring transition, the list begins with the key's replicas in the
/// current ring, followed by those that the next ring adds.
///
/// An owner whose disk is full is called a *full owner*. For writes that need space it counts as absent, as
/// if it were down. It takes part in reads and deletions if too few other replicas remain
/// ([`Replicas::for_read_or_delete`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Replicas {
    contacts: [NodeId; PREFERENCE_LIST_LEN_MAX],
    owners: [NodeId; PREFERENCE_LIST_LEN_MAX],
    len: u8,
    /// Positions whose owner is absent, so that this operation sends it nothing.
    absent: u16,
    /// Positions whose contact is a fallback.
    fallbacks: u16,
    /// Positions whose owner is absent only because its disk is full.
    disk_full_owners: u16,
    /// Positions whose owner is rebuilding lost data.
    incomplete: u16,
    /// For a read: positions whose owner is *stale*, which means that it is back after being down and may
    /// still lack rows ([`super::hint_holders`]).
    stale: u16,
    /// For a read: positions whose contact may hold hints for a stale owner.
    hint_holders: u16,
    /// The positions of the key's replicas in the current ring (`old`) and, during a ring transition, in the
    /// next ring (`new`). A request needs a quorum of each set.
    quorum_masks: OwnerMasks,
    datacenters: DatacenterLabels,
}

/// A placeholder that is not the ID of any node.
const NO_NODE: NodeId = NodeId(0);

impl Replicas {
    /// Copies a preference list, truncated to [`PREFERENCE_LIST_LEN_MAX`] entries. Initially, the contact of
    /// every position is its owner.
    pub(crate) fn of(list: &[NodeId], quorum_masks: OwnerMasks) -> Replicas {
        let contacts = std::array::from_fn(|index| list.get(index).copied().unwrap_or(NO_NODE));
        let len = u8::try_from(list.len().min(PREFERENCE_LIST_LEN_MAX)).expect("the limit fits in a byte");
        let (absent, fallbacks, disk_full_owners, stale, hint_holders) = (0, 0, 0, 0, 0);
        Replicas {
            contacts,
            owners: contacts,
            len,
            absent,
            fallbacks,
            disk_full_owners,
            incomplete: 0,
            stale,
            hint_holders,
            quorum_masks,
            datacenters: DatacenterLabels::default(),
        }
    }

    /// Whether the replicas are in several datacenters.
    pub(crate) fn is_global(&self) -> bool {
        self.datacenters.is_global()
    }

    pub(crate) fn len(&self) -> usize {
        usize::from(self.len)
    }

    /// All contacts with their index.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, NodeId)> + use<> {
        let (nodes, len) = (self.contacts, self.len());
        nodes.into_iter().take(len).enumerate()
    }

    /// The contact at position `index`.
    pub(crate) fn contact(&self, index: usize) -> NodeId {
        self.contacts.get(index).copied().unwrap_or(NO_NODE)
    }

    /// The owner of position `index`.
    pub(crate) fn owner(&self, index: usize) -> NodeId {
        self.owners.get(index).copied().unwrap_or(NO_NODE)
    }

    /// Whether `other` has the same owners in the same rings, whichever of them are alive.
    pub(crate) fn has_same_owners(&self, other: &Replicas) -> bool {
        (self.owners, self.quorum_masks) == (other.owners, other.quorum_masks)
    }

    /// The position at which `node` is the contact.
    #[inline]
    pub(crate) fn index_of(&self, node: NodeId) -> Option<usize> {
        self.contacts.iter().take(self.len()).position(|&contact| contact == node)
    }

    /// The position at which `node` is the contact, unless it is a fallback there.
    pub(crate) fn owner_index_of(&self, node: NodeId) -> Option<usize> {
        self.index_of(node).filter(|&index| !self.is_fallback(index))
    }

    /// The position of `node` if it may act as the key's primary: it is an owner, or it is a fallback and no
    /// owner is alive.
    pub(crate) fn eligible_primary_index_of(&self, node: NodeId) -> Option<usize> {
        self.owner_index_of(node).or_else(|| self.index_of(node).filter(|_| self.live_owners() == 0))
    }

    /// Sorts `indexes` into four groups, keeping the order within each: up-to-date owners, hint holders that
    /// were appended to the preference list, stale owners, and finally fallbacks, which may not have the key.
    pub(crate) fn sort_by_preference<I: Iterator<Item = usize> + Clone>(
        &self,
        indexes: I,
    ) -> impl Iterator<Item = usize> + Clone + use<I> {
        let (fallbacks, stale, extra_hint_holders) = (self.fallbacks, self.stale, self.extra_hint_holders());
        let indexes_in = move |mask: u16| indexes.clone().filter(move |&index| mask & bit(index) != 0);
        indexes_in(!(fallbacks | stale))
            .chain(indexes_in(extra_hint_holders))
            .chain(indexes_in(stale))
            .chain(indexes_in(fallbacks & !extra_hint_holders))
    }

    /// Marks each live owner as stale if `may_hold_hints` returns `true` for it, which means that some node
    /// may still hold hints for that owner. Returns whether any owner was marked.
    pub(crate) fn mark_stale(&mut self, may_hold_hints: impl Fn(NodeId) -> bool) -> bool {
        let is_stale = |&index: &usize| {
            let owner = self.owner(index);
            owner != NO_NODE && owner == self.contact(index) && may_hold_hints(owner)
        };
        let stale = (0..self.len()).filter(is_stale).fold(0, |mask, index| mask | bit(index));
        self.stale |= stale;
        stale != 0
    }

    /// Adds `node` as the holder of rows that a stale owner may lack. If it is not a contact yet, it is
    /// appended after the preference list, unless all [`PREFERENCE_LIST_LEN_MAX`] positions are in use.
    pub(crate) fn add_hint_holder(&mut self, node: NodeId) {
        let index = self.index_of(node).unwrap_or(self.len());
        if index == self.len() {
            let Some(contact) = self.contacts.get_mut(index) else { return };
            *contact = node;
            self.len += 1;
            self.fallbacks |= bit(index);
        }
        self.hint_holders |= bit(index);
    }

    pub(crate) fn has_replicas_awaiting_hints(&self) -> bool {
        self.stale != 0
    }

    /// Whether any contact is a stale owner or a fallback. The replies of such contacts count toward a read
    /// quorum only under the condition that [`countable_replies`](Replicas::countable_replies) describes.
    pub(crate) fn has_stale_or_fallbacks(&self) -> bool {
        self.stale_or_fallbacks() != 0
    }

    fn stale_or_fallbacks(&self) -> u16 {
        self.stale | self.fallbacks
    }

    /// Whether position `index` is a hint holder that was appended to the preference list for a read.
    pub(crate) fn is_extra_hint_holder(&self, index: usize) -> bool {
        self.extra_hint_holders() & bit(index) != 0
    }

    /// The positions of the hint holders that were appended to the preference list. They are marked in
    /// `fallbacks`, although they do not replace any owner.
    fn extra_hint_holders(&self) -> u16 {
        self.fallbacks & !self.absent
    }

    /// The subset of the `replied` positions that counts toward a read quorum. A stale owner or a fallback
    /// may lack writes that other nodes have acknowledged, so its reply counts only once every live owner and
    /// every hint holder has replied. No reply is needed from the contacts in the mask `without_rows`, which
    /// are known to have no rows to contribute.
    pub(crate) fn countable_replies(&self, replied: u16, without_rows: u16) -> u16 {
        let required = self.live_owners() | self.hint_holders;
        if required & !(replied | without_rows) == 0 { replied } else { replied & !self.stale_or_fallbacks() }
    }

    /// Sorts `indexes` into the order in which their nodes should be contacted. This is like
    /// [`sort_by_preference`](Replicas::sort_by_preference), except that during a ring transition the
    /// positions that count toward the quorums of both rings come first.
    pub(crate) fn contact_order<I: Iterator<Item = usize> + Clone>(
        &self,
        indexes: I,
    ) -> impl Iterator<Item = usize> + use<I> {
        let OwnerMasks { old, new } = self.quorum_masks;
        let in_one_ring = if new == 0 { 0 } else { old ^ new };
        let order = self.sort_by_preference(indexes);
        let in_both_rings = order.clone().filter(move |&index| in_one_ring & bit(index) == 0);
        in_both_rings.chain(order.filter(move |&index| in_one_ring & bit(index) != 0))
    }

    /// The replicas of the current ring only, without the new owners of a transition.
    pub(crate) fn current_owners_only(self) -> Replicas {
        let OwnerMasks { old, .. } = self.quorum_masks;
        // The current owners come first in the list.
        let len = old.trailing_ones().try_into().unwrap_or(self.len);
        Replicas { len, quorum_masks: OwnerMasks { old, new: 0 }, ..self }
    }

    /// The contacts believed to be alive, in the order in which they are tried as primary.
    ///
    /// During a ring transition, the owners in both rings come first. Any other primary needs a two-phase
    /// compare-and-set, which cannot be recovered if that primary fails.
    pub(crate) fn primary_candidates(self) -> impl Iterator<Item = NodeId> {
        let alive = self.sort_by_preference(0..self.len()).filter(move |&index| self.has_live_contact(index));
        let in_old_ring = self.complete_owners() & self.quorum_masks.old;
        let in_both_rings = in_old_ring & self.quorum_masks.new;
        let preferred = if self.incomplete == 0 { u16::MAX } else { in_old_ring };
        let select = |mask: u16| alive.clone().filter(move |&index| mask & bit(index) != 0);
        let order = select(in_both_rings).chain(select(preferred & !in_both_rings)).chain(select(!preferred));
        order.map(move |index| self.contact(index))
    }

    /// Whether any owner is absent.
    pub(crate) fn has_absent_owners(&self) -> bool {
        self.absent != 0
    }

    /// Whether the owner of position `index` is absent.
    pub(crate) fn is_absent(&self, index: usize) -> bool {
        self.absent & bit(index) != 0
    }

    pub(crate) fn has_fallbacks(&self) -> bool {
        self.fallbacks != 0
    }

    /// Whether the contact at position `index` is a fallback.
    pub(crate) fn is_fallback(&self, index: usize) -> bool {
        self.fallbacks & bit(index) != 0
    }

    /// Whether position `index` has a live contact.
    pub(crate) fn has_live_contact(&self, index: usize) -> bool {
        index < self.len() && (!self.is_absent(index) || self.is_fallback(index))
    }

    /// The mask of the positions whose live contact counts toward a quorum. Fallbacks for owners with full
    /// disks do not count. If they did, a write could be acknowledged by fallbacks alone while the owners are
    /// alive, and a reader could not know whether to contact the fallbacks, which have the new rows, or the
    /// owners, which have the older ones.
    fn countable_contacts(&self) -> u16 {
        self.all_positions() & !(self.absent & !(self.fallbacks & !self.disk_full_owners))
    }

    /// The mask of the positions whose owner is alive and is the position's contact.
    pub(crate) fn live_owners(&self) -> u16 {
        self.all_positions() & !(self.absent | self.fallbacks)
    }

    /// Like [`live_owners`](Replicas::live_owners), without the owners that are rebuilding lost data.
    pub(crate) fn complete_owners(&self) -> u16 {
        self.live_owners() & !self.incomplete
    }

    /// The nodes at the positions in [`live_owners`](Replicas::live_owners).
    pub(crate) fn live_owner_nodes(self) -> impl Iterator<Item = NodeId> {
        self.iter().filter(move |&(index, _)| self.live_owners() & bit(index) != 0).map(|(_, node)| node)
    }

    /// Whether the live owners form a majority without fallbacks.
    pub(crate) fn has_live_majority(&self) -> bool {
        self.quorum(Consistency::Quorum).is_met_with(self.live_owners())
    }

    /// The mask of the positions with a live contact, either the owner or a fallback.
    pub(crate) fn live_contacts(&self) -> u16 {
        self.all_positions() & (!self.absent | self.fallbacks)
    }

    fn all_positions(&self) -> u16 {
        bit(self.len()).wrapping_sub(1)
    }

    /// The owners that are absent only because their disks are full.
    pub(crate) fn disk_full_owners(self) -> impl Iterator<Item = NodeId> {
        (0..self.len())
            .filter(move |&index| self.disk_full_owners & bit(index) != 0)
            .map(move |index| self.owner(index))
    }

    /// The quorum that `level` requires.
    pub(crate) fn quorum(&self, level: Consistency) -> Quorum {
        let quorum_of = |mask: u16| match level {
            Consistency::EachQuorum => Quorum::in_each(mask, self.datacenters),
            _ => Quorum::of(mask, level.needed(mask.count_ones() as usize)),
        };
        let OwnerMasks { old, new } = self.quorum_masks;
        if new == 0 { quorum_of(old) } else { quorum_of(old).joint_with(quorum_of(new)) }
    }

    /// The status of a write that has the acknowledgments in `quorum`. At levels above ONE, the write stays
    /// pending as long as the owners have not met the quorum without fallbacks but still can. If the write
    /// completed earlier, an absent owner that returns could form a read quorum with another owner that has
    /// not received the row yet.
    pub(crate) fn write_status(&self, quorum: Quorum) -> QuorumStatus {
        let may_avoid_fallbacks = self.has_fallbacks()
            && quorum.needed() > 1
            && quorum.excluding(self.absent).status() == QuorumStatus::Pending;
        if may_avoid_fallbacks { QuorumStatus::Pending } else { quorum.status() }
    }

    /// The error to report if too few of these replicas are available for `quorum`; `None` if enough are
    /// available.
    pub(crate) fn availability_error(&self, quorum: Quorum) -> Option<Failure> {
        let (needed, alive) = (quorum.needed(), self.countable_contacts().count_ones() as usize);
        if quorum.is_met_with(self.countable_contacts()) {
            None
        } else if quorum.is_met_with(self.countable_contacts() | self.disk_full_owners) {
            Some(Failure::DiskFull { needed, with_space: alive })
        } else {
            Some(Failure::Unavailable { needed, alive })
        }
    }

    /// The replica set for an operation that needs no disk space. Includes the owners with full disks if
    /// `quorum` cannot be met without them.
    #[inline]
    pub(crate) fn for_read_or_delete(self, quorum: Quorum) -> Replicas {
        if quorum.is_met_with(self.countable_contacts()) { self } else { self.with_disk_full_owners() }
    }

    /// A copy of this replica set in which the owners with full disks are the contacts of their positions
    /// again.
    pub(crate) fn with_disk_full_owners(mut self) -> Replicas {
        for (index, (contact, owner)) in self.contacts.iter_mut().zip(self.owners).enumerate() {
            if self.disk_full_owners & bit(index) != 0 {
                *contact = owner;
            }
        }
        self.absent &= !self.disk_full_owners;
        self.fallbacks &= !self.disk_full_owners;
        self.disk_full_owners = 0;
        self
    }

    /// Records that the owner of position `index` is down or has a full disk.
    pub(crate) fn mark_absent(&mut self, index: usize, is_disk_full: bool) {
        self.absent |= bit(index);
        self.disk_full_owners |= if is_disk_full { bit(index) } else { 0 };
        if let Some(contact) = self.contacts.get_mut(index) {
            *contact = NO_NODE;
        }
    }

    /// Makes `node`, which is not a contact yet, the fallback at position `index`. The operation then sends
    /// nothing to the owner of that position.
    pub(crate) fn set_fallback(&mut self, index: usize, node: NodeId) {
        if let Some(contact) = self.contacts.get_mut(index) {
            *contact = node;
            self.absent |= bit(index);
            self.fallbacks |= bit(index);
        }
    }

    /// The position whose contact stores the hint for the absent owner of position `index`. That contact is
    /// the owner's fallback if there is one, otherwise this node if it is a contact (`local` is its
    /// position), and otherwise the first live contact. Each absent owner thus has exactly one hint holder,
    /// and that hint holder is a node that receives the row in any case.
    pub(crate) fn hint_holder_index(&self, index: usize, local: Option<usize>) -> Option<usize> {
        if self.is_fallback(index) {
            return Some(index);
        }
        local.or_else(|| (0..self.len()).find(|&other| self.has_live_contact(other)))
    }

    /// The owners for which the contact at position `index` stores hints. `local` is this node's position, if
    /// it has one. `ids` is the buffer that the result borrows.
    pub(crate) fn hint_targets_at<'a>(
        &self,
        index: usize,
        local: Option<usize>,
        ids: &'a mut [[u8; 8]; PREFERENCE_LIST_LEN_MAX],
    ) -> HintTargets<'a> {
        let targets = (0..self.len())
            .filter(|&at| self.is_absent(at) && self.hint_holder_index(at, local) == Some(index));
        let mut count = 0;
        for (id, absent_index) in ids.iter_mut().zip(targets) {
            *id = self.owner(absent_index).0.to_le_bytes();
            count += 1;
        }
        ids.get(..count).and_then(HintTargets::new).unwrap_or_default()
    }
}

impl CoordinatorState {
    /// The replica set of `key`. Walks the ring for fallbacks only if a replica is down.
    pub(crate) fn replicas(&self, key: KeyRef<'_>, scope: Scope, quorum_mode: QuorumMode) -> Replicas {
        let mut replicas = self.replicas_in(scope, key.slot());
        if replicas.has_absent_owners()
            && quorum_mode == QuorumMode::Sloppy
            && !replicas.is_global()
            && self.ring.datacenters().is_empty()
        {
            self.add_fallbacks(&mut replicas, key.slot());
        }
        replicas
    }

    /// The replica set of `key` for `rmw`, and the quorum that it needs.
    pub(crate) fn rmw_replicas(&self, key: KeyRef<'_>, rmw: &Rmw<'_>, levels: Levels) -> (Replicas, Quorum) {
        let replicas = self.replicas(key, levels.scope(), levels.quorum_mode);
        let quorum = replicas.quorum(levels.read.max(levels.write));
        // `needs_space` inspects every command, so call it only if an owner's disk is full.
        let may_use_full_owners = replicas.disk_full_owners != 0 && !rmw.needs_space();
        (if may_use_full_owners { replicas.for_read_or_delete(quorum) } else { replicas }, quorum)
    }

    /// The local replica set of `slot`.
    pub(crate) fn replicas_of_slot(&self, slot: Slot) -> Replicas {
        self.replicas_in(Scope::Local, slot)
    }

    /// The replica set of `slot` within `scope`, with the replicas that accept no writes marked as absent.
    #[inline]
    pub(crate) fn replicas_in(&self, scope: Scope, slot: Slot) -> Replicas {
        let ring = self.ring_for(scope);
        let list = ring.replicas(slot);
        let mut replicas = Replicas::of(list, ring.owner_masks(slot));
        replicas.datacenters = ring.labels(list);
        for &member in &self.peers.incomplete {
            replicas.incomplete |= replicas.index_of(member).map_or(0, bit);
        }
        if !self.peers.are_all_writable || replicas.is_global() {
            for (index, node) in replicas.iter().filter(|&(_, node)| !self.accepts_writes(node)) {
                // If a node is alive but accepts no writes, its disk is full.
                replicas.mark_absent(index, self.is_alive(node));
            }
        }
        replicas
    }

    /// Assigns each absent owner the next live node clockwise that is not a contact yet, until no such node
    /// is left. Owners that are down get their fallbacks first, since an owner with a full disk can at least
    /// still serve reads.
    fn add_fallbacks(&self, replicas: &mut Replicas, slot: Slot) {
        let mut fallbacks = self.ring.fallbacks(slot).filter(|&node| self.accepts_writes(node));
        for mask in [replicas.absent & !replicas.disk_full_owners, replicas.disk_full_owners] {
            for index in (0..replicas.len()).filter(|&index| mask & bit(index) != 0) {
                let Some(node) = fallbacks.next() else { return };
                replicas.set_fallback(index, node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All hints, each as the position of the hint holder and the node ID of the absent owner. `local` is the
    /// position of this node, if it has one.
    fn hints(replicas: &Replicas, local: Option<usize>) -> Vec<(usize, u64)> {
        let mut ids = [[0; 8]; PREFERENCE_LIST_LEN_MAX];
        let hints_at_position = |index| {
            replicas.hint_targets_at(index, local, &mut ids).iter().map(|node| (index, node.0)).collect()
        };
        (0..replicas.len())
            .flat_map({
                let mut hints_at_position = hints_at_position;
                move |index| -> Vec<(usize, u64)> { hints_at_position(index) }
            })
            .collect()
    }

    #[test]
    fn every_absent_owner_has_exactly_one_hint_holder() {
        let mut replicas =
            Replicas::of(&[NodeId(1), NodeId(2), NodeId(3)], OwnerMasks { old: 0b111, new: 0 });
        assert_eq!((hints(&replicas, Some(0)), replicas.countable_contacts().count_ones()), (vec![], 3));
        replicas.mark_absent(1, false);
        assert_eq!(replicas.index_of(NodeId(2)), None);
        assert_eq!(hints(&replicas, Some(2)), [(2, 2)], "without a fallback, this node holds the hint");
        assert_eq!(hints(&replicas, None), [(0, 2)], "otherwise the first live replica holds it");
        replicas.set_fallback(1, NodeId(9));
        replicas.mark_absent(0, false);
        assert_eq!(hints(&replicas, None), [(1, 1), (1, 2)], "the only fallback holds both hints");
        assert_eq!(
            (
                replicas.countable_contacts().count_ones(),
                replicas.index_of(NodeId(9)),
                replicas.index_of(NodeId(2))
            ),
            (2, Some(1), None)
        );
        replicas.set_fallback(0, NodeId(8));
        assert_eq!(hints(&replicas, Some(2)), [(0, 1), (1, 2)]);
        assert_eq!(replicas.primary_candidates().collect::<Vec<_>>(), [NodeId(3), NodeId(8), NodeId(9)]);
    }

    #[test]
    fn owners_with_full_disks_serve_reads_and_deletions_only_if_the_quorum_needs_them() {
        let mut replicas =
            Replicas::of(&[NodeId(1), NodeId(2), NodeId(3)], OwnerMasks { old: 0b111, new: 0 });
        let majority = replicas.quorum(Consistency::Quorum);
        replicas.mark_absent(0, true);
        replicas.set_fallback(0, NodeId(9));
        assert_eq!(
            (replicas.countable_contacts().count_ones(), replicas.disk_full_owners().collect::<Vec<_>>()),
            (2, vec![NodeId(1)])
        );
        assert_eq!(replicas.for_read_or_delete(majority), replicas, "the two other replicas form a majority");
        replicas.mark_absent(1, false);
        replicas.set_fallback(1, NodeId(8));
        assert_eq!(
            replicas.for_read_or_delete(majority),
            replicas,
            "the fallback for a node that is down counts toward the quorum"
        );
        let for_level_all = replicas.for_read_or_delete(replicas.quorum(Consistency::All));
        assert_eq!(for_level_all.primary_candidates().collect::<Vec<_>>(), [NodeId(1), NodeId(3), NodeId(8)]);
        assert_eq!(
            (for_level_all.countable_contacts().count_ones(), for_level_all.disk_full_owners().count()),
            (3, 0)
        );
    }

    #[test]
    fn without_a_live_node_there_is_no_hint_holder() {
        let mut replicas = Replicas::of(&[NodeId(1)], OwnerMasks { old: 1, new: 0 });
        replicas.mark_absent(0, false);
        assert_eq!(
            (
                hints(&replicas, None),
                replicas.countable_contacts().count_ones(),
                replicas.primary_candidates().count()
            ),
            (vec![], 0, 0)
        );
    }
}
