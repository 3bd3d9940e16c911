//! Replica selection: the preference list of an operation, with fallbacks for sloppy quorums.

use gyre_storage::{KeyRef, Slot};

use super::context::Environment;
use crate::level::{Consistency, Quorum, Quorums};
use crate::message::{HintTargets, Levels};
use crate::modify::Modify;
use crate::node::NodeId;
use crate::outcome::Failure;
use crate::ring::{PLACES_MAX, Places, bit};

/// A snapshot of one key's preference list, taken when the operation starts. Later changes of the ring or of
/// liveness do not affect operations in flight.
///
/// Each position belongs to a replica, its *owner*. Requests go to the position's *contact*: the owner, a
/// fallback while the owner is down, or no node. Quorum tracking identifies positions by index and nodes as
/// contacts. While all replicas are alive, owners and contacts are the same and the masks are zero. During a
/// ring transition, the new owners follow the old ones.
///
/// An owner with a full disk accepts no values, so for such writes it is absent, as if it were down. It takes
/// part in reads and deletions if too few other replicas remain ([`Replicas::without_room`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Replicas {
    contacts: [NodeId; PLACES_MAX],
    owners: [NodeId; PLACES_MAX],
    len: u8,
    /// Positions whose owner receives no row from this operation.
    absent: u8,
    /// Positions whose contact is a fallback.
    stand_ins: u8,
    /// Positions whose owner is absent only because its disk is full.
    full: u8,
    /// For a read: the positions of returned owners that may lack rows, and of their hint holders
    /// ([`super::hint_holders`]).
    stale: u8,
    keepers: u8,
    /// The sets of positions in which a quorum is required.
    places: Places,
}

/// A placeholder that is not the ID of any node.
const NOBODY: NodeId = NodeId(0);

impl Replicas {
    /// Copies a preference list, truncated to [`PLACES_MAX`] entries. Every owner is its own contact.
    pub(crate) fn of(list: &[NodeId], places: Places) -> Replicas {
        let mut contacts = [NOBODY; PLACES_MAX];
        let mut len = 0;
        for (place, node) in contacts.iter_mut().zip(list) {
            *place = *node;
            len += 1;
        }
        let (absent, stand_ins, full, stale, keepers) = (0, 0, 0, 0, 0);
        Replicas { contacts, owners: contacts, len, absent, stand_ins, full, stale, keepers, places }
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
        self.contacts.get(index).copied().unwrap_or(NOBODY)
    }

    /// The owner of position `index`.
    pub(crate) fn owner(&self, index: usize) -> NodeId {
        self.owners.get(index).copied().unwrap_or(NOBODY)
    }

    /// The position at which `node` is the contact.
    pub(crate) fn index_of(&self, node: NodeId) -> Option<usize> {
        self.iter().find(|&(_, replica)| replica == node).map(|(index, _)| index)
    }

    /// The position at which `node` is the contact, unless it is a fallback there.
    pub(crate) fn own_place_of(&self, node: NodeId) -> Option<usize> {
        self.index_of(node).filter(|&index| !self.is_stand_in(index))
    }

    /// Orders `indexes` stably: up-to-date owners, hint holders, stale owners, and finally fallbacks, which
    /// may not have the key.
    pub(crate) fn stand_ins_last(
        self,
        places: impl Iterator<Item = usize> + Clone,
    ) -> impl Iterator<Item = usize> + Clone {
        let (stand_ins, stale, beyond) = (self.stand_ins, self.stale, self.beyond());
        let of = move |mask: u8| places.clone().filter(move |&index| mask & bit(index) != 0);
        of(!(stand_ins | stale)).chain(of(beyond)).chain(of(stale)).chain(of(stand_ins & !beyond))
    }

    /// Marks as stale the returned owners for which `may_hold_hints` reports possible hints. Returns whether there
    /// are any.
    pub(crate) fn mark_stale(&mut self, may_keep: impl Fn(NodeId) -> bool) -> bool {
        let is_stale = |&index: &usize| {
            let owner = self.owner(index);
            owner != NOBODY && owner == self.contact(index) && may_keep(owner)
        };
        let stale = (0..self.len()).filter(is_stale).fold(0, |mask, index| mask | bit(index));
        self.stale |= stale;
        stale != 0
    }

    /// Adds `node` as the holder of rows that a stale owner may lack. If it is not a contact yet, it is
    /// appended after the preference list, unless all [`PLACES_MAX`] positions are in use.
    pub(crate) fn add_keeper(&mut self, node: NodeId) {
        let index = self.index_of(node).unwrap_or(self.len());
        if index == self.len() {
            let Some(contact) = self.contacts.get_mut(index) else { return };
            *contact = node;
            self.len += 1;
            self.stand_ins |= bit(index);
        }
        self.keepers |= bit(index);
    }

    pub(crate) fn has_stale(&self) -> bool {
        self.stale != 0
    }

    /// Whether some replies do not count on their own in a read: those of stale owners and fallbacks.
    pub(crate) fn has_doubtful(&self) -> bool {
        self.doubtful() != 0
    }

    fn doubtful(&self) -> u8 {
        self.stale | self.stand_ins
    }

    /// Whether position `index` is beyond the preference list.
    pub(crate) fn is_beyond(&self, index: usize) -> bool {
        self.beyond() & bit(index) != 0
    }

    /// The positions of hint holders that are not fallbacks for any owner.
    fn beyond(&self) -> u8 {
        self.stand_ins & !self.absent
    }

    /// The subset of the `replied` positions that counts toward a read quorum. A stale owner or a fallback
    /// may lack writes that other nodes have acknowledged, so it counts only once every live owner and every
    /// hint holder has replied or is `exempt`.
    pub(crate) fn counting(&self, answered: u8, excused: u8) -> u8 {
        let witnesses = self.live_owners() | self.keepers;
        if witnesses & !(answered | excused) == 0 { answered } else { answered & !self.doubtful() }
    }

    /// `indexes` in the order in which to contact them. Like [`stand_ins_last`](Replicas::stand_ins_last),
    /// except that during a ring transition the positions that count in both rings come first.
    pub(crate) fn by_use(self, places: impl Iterator<Item = usize> + Clone) -> impl Iterator<Item = usize> {
        let Places { old, new } = self.places;
        let late = if new == 0 { 0 } else { old ^ new };
        let order = self.stand_ins_last(places);
        let first = order.clone().filter(move |&index| late & bit(index) == 0);
        first.chain(order.filter(move |&index| late & bit(index) != 0))
    }

    /// The replicas of the current ring only, without the new owners of a transition.
    pub(crate) fn owners_only(self) -> Replicas {
        let Places { old, .. } = self.places;
        // The current owners come first in the list.
        let len = old.trailing_ones().try_into().unwrap_or(self.len);
        Replicas { len, places: Places { old, new: 0 }, ..self }
    }

    /// The contacts believed to be alive, in order of primary rank.
    pub(crate) fn leaders(self) -> impl Iterator<Item = NodeId> {
        let alive = self.stand_ins_last(0..self.len()).filter(move |&index| self.is_reachable(index));
        alive.map(move |index| self.contact(index))
    }

    /// Whether some owner receives no row from this operation.
    pub(crate) fn has_absent(&self) -> bool {
        self.absent != 0
    }

    /// Whether the owner of position `index` receives no row from this operation.
    pub(crate) fn is_absent(&self, index: usize) -> bool {
        self.absent & bit(index) != 0
    }

    pub(crate) fn has_stand_ins(&self) -> bool {
        self.stand_ins != 0
    }

    /// Whether the contact at position `index` is a fallback.
    pub(crate) fn is_stand_in(&self, index: usize) -> bool {
        self.stand_ins & bit(index) != 0
    }

    /// Whether position `index` has a live contact.
    pub(crate) fn is_reachable(&self, index: usize) -> bool {
        index < self.len() && (!self.is_absent(index) || self.is_stand_in(index))
    }

    /// The mask of the positions with a live contact. Fallbacks for full owners do not count: a reader could
    /// not know whether to contact the fallbacks, which have the new rows, or the owners, which have the
    /// rest.
    fn reachable(&self) -> u8 {
        self.all() & !(self.absent & !(self.stand_ins & !self.full))
    }

    /// The mask of the positions whose owner is alive and is its own contact.
    pub(crate) fn live_owners(&self) -> u8 {
        self.all() & !(self.absent | self.stand_ins)
    }

    /// Whether the live owners form a majority without fallbacks.
    pub(crate) fn has_live_majority(&self) -> bool {
        self.quorum(Consistency::Quorum).is_met_with(self.live_owners())
    }

    /// The mask of the positions with a live contact, either the owner or a fallback.
    pub(crate) fn live_contacts(&self) -> u8 {
        self.all() & (!self.absent | self.stand_ins)
    }

    fn all(&self) -> u8 {
        bit(self.len()).wrapping_sub(1)
    }

    /// The owners that are absent only because their disks are full.
    pub(crate) fn full(self) -> impl Iterator<Item = NodeId> {
        (0..self.len()).filter(move |&index| self.full & bit(index) != 0).map(move |index| self.owner(index))
    }

    /// The quorum that `level` requires.
    pub(crate) fn quorum(&self, level: Consistency) -> Quorum {
        let among = |places: u8| Quorum::of(places, level.needed(places.count_ones() as usize));
        let Places { old, new } = self.places;
        if new == 0 { among(old) } else { among(old).and(among(new)) }
    }

    /// The reason, if any, why a `quorum` of these replicas is unavailable.
    pub(crate) fn unavailable(&self, quorum: Quorum) -> Option<Failure> {
        let (needed, alive) = (quorum.needed(), self.reachable().count_ones() as usize);
        if quorum.is_met_with(self.reachable()) {
            None
        } else if quorum.is_met_with(self.reachable() | self.full) {
            Some(Failure::DiskFull { needed, taking: alive })
        } else {
            Some(Failure::Unavailable { needed, alive })
        }
    }

    /// The replica set for an operation that needs no disk space. Includes the full owners if `quorum` cannot
    /// be met without them.
    pub(crate) fn without_room(self, quorum: Quorum) -> Replicas {
        if quorum.is_met_with(self.reachable()) { self } else { self.with_full() }
    }

    /// This replica set with the full owners restored as their own contacts.
    pub(crate) fn with_full(mut self) -> Replicas {
        for (index, (contact, owner)) in self.contacts.iter_mut().zip(self.owners).enumerate() {
            if self.full & bit(index) != 0 {
                *contact = owner;
            }
        }
        self.absent &= !self.full;
        self.stand_ins &= !self.full;
        self.full = 0;
        self
    }

    /// Records that the owner of position `index` is down or has a full disk.
    pub(crate) fn mark_absent(&mut self, index: usize, is_full: bool) {
        self.absent |= bit(index);
        self.full |= if is_full { bit(index) } else { 0 };
        if let Some(contact) = self.contacts.get_mut(index) {
            *contact = NOBODY;
        }
    }

    /// Makes `node`, which is not a contact yet, the fallback at position `index`. The owner then receives no
    /// row.
    pub(crate) fn stand_in(&mut self, index: usize, node: NodeId) {
        if let Some(contact) = self.contacts.get_mut(index) {
            *contact = node;
            self.absent |= bit(index);
            self.stand_ins |= bit(index);
        }
    }

    /// The position whose contact stores the hint for the absent owner of position `index`: its fallback,
    /// otherwise this node if it has the position `local`, otherwise the first live replica. Each absent owner
    /// thus has exactly one hint holder, which receives the row anyway.
    pub(crate) fn holder(&self, index: usize, here: Option<usize>) -> Option<usize> {
        if self.is_stand_in(index) {
            return Some(index);
        }
        here.or_else(|| (0..self.len()).find(|&other| self.is_reachable(other)))
    }

    /// The owners for which the contact at position `index` stores hints, written into `ids`.
    pub(crate) fn hints_at<'a>(
        &self,
        index: usize,
        here: Option<usize>,
        ids: &'a mut [[u8; 8]; PLACES_MAX],
    ) -> HintTargets<'a> {
        let kept = (0..self.len()).filter(|&at| self.is_absent(at) && self.holder(at, here) == Some(index));
        let mut count = 0;
        for (id, absent) in ids.iter_mut().zip(kept) {
            *id = self.owner(absent).0.to_le_bytes();
            count += 1;
        }
        ids.get(..count).and_then(HintTargets::new).unwrap_or_default()
    }
}

impl Environment {
    /// The replica set of `key`. Walks the ring for fallbacks only if a replica is down.
    pub(crate) fn replicas(&self, key: KeyRef<'_>, quorums: Quorums) -> Replicas {
        let mut replicas = self.replicas_of(key.slot());
        if replicas.has_absent() && quorums == Quorums::Sloppy {
            self.add_stand_ins(&mut replicas, key.slot());
        }
        replicas
    }

    /// The replica set of `key` for `rmw`, and the quorum that it needs.
    pub(crate) fn places(&self, key: KeyRef<'_>, modify: &Modify<'_>, levels: Levels) -> (Replicas, Quorum) {
        let replicas = self.replicas(key, levels.quorums);
        let quorum = replicas.quorum(levels.read.max(levels.write));
        // `needs_space` inspects every command, so call it only if an owner is full.
        let is_for_full = replicas.full != 0 && !modify.takes_room();
        (if is_for_full { replicas.without_room(quorum) } else { replicas }, quorum)
    }

    /// The replica set of `slot`, with the replicas that accept no writes marked as absent.
    pub(crate) fn replicas_of(&self, slot: Slot) -> Replicas {
        let mut replicas = Replicas::of(self.ring.replicas(slot), self.ring.places(slot));
        if !self.peers.is_complete {
            for (index, node) in replicas.iter().filter(|&(_, node)| !self.takes_rows(node)) {
                replicas.mark_absent(index, self.is_alive(node));
            }
        }
        replicas
    }

    /// Assigns each absent owner the next live node clockwise that is not a contact yet, while such nodes
    /// remain. Owners that are down come first, since a full one can still reply itself.
    fn add_stand_ins(&self, replicas: &mut Replicas, slot: Slot) {
        let mut fallbacks = self.ring.fallbacks(slot).filter(|&node| self.takes_rows(node));
        for mask in [replicas.absent & !replicas.full, replicas.full] {
            for index in (0..replicas.len()).filter(|&index| mask & bit(index) != 0) {
                let Some(node) = fallbacks.next() else { return };
                replicas.stand_in(index, node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hints(replicas: &Replicas, here: Option<usize>) -> Vec<(usize, u64)> {
        let mut ids = [[0; 8]; PLACES_MAX];
        let at =
            |index| replicas.hints_at(index, here, &mut ids).iter().map(|node| (index, node.0)).collect();
        (0..replicas.len())
            .flat_map({
                let mut at = at;
                move |index| -> Vec<(usize, u64)> { at(index) }
            })
            .collect()
    }

    #[test]
    fn every_absent_owner_has_exactly_one_holder() {
        let mut replicas = Replicas::of(&[NodeId(1), NodeId(2), NodeId(3)], Places { old: 0b111, new: 0 });
        assert_eq!((hints(&replicas, Some(0)), replicas.reachable().count_ones()), (vec![], 3));
        replicas.mark_absent(1, false);
        assert_eq!(replicas.index_of(NodeId(2)), None);
        assert_eq!(hints(&replicas, Some(2)), [(2, 2)], "without a fallback, this node holds the hint");
        assert_eq!(hints(&replicas, None), [(0, 2)], "otherwise the first live replica holds it");
        replicas.stand_in(1, NodeId(9));
        replicas.mark_absent(0, false);
        assert_eq!(hints(&replicas, None), [(1, 1), (1, 2)], "the only fallback holds both hints");
        assert_eq!(
            (replicas.reachable().count_ones(), replicas.index_of(NodeId(9)), replicas.index_of(NodeId(2))),
            (2, Some(1), None)
        );
        replicas.stand_in(0, NodeId(8));
        assert_eq!(hints(&replicas, Some(2)), [(0, 1), (1, 2)]);
        assert_eq!(replicas.leaders().collect::<Vec<_>>(), [NodeId(3), NodeId(8), NodeId(9)]);
    }

    #[test]
    fn full_owners_have_a_part_in_what_takes_no_room_if_there_are_too_few_others() {
        let mut replicas = Replicas::of(&[NodeId(1), NodeId(2), NodeId(3)], Places { old: 0b111, new: 0 });
        let majority = replicas.quorum(Consistency::Quorum);
        replicas.mark_absent(0, true);
        replicas.stand_in(0, NodeId(9));
        assert_eq!(
            (replicas.reachable().count_ones(), replicas.full().collect::<Vec<_>>()),
            (2, vec![NodeId(1)])
        );
        assert_eq!(replicas.without_room(majority), replicas, "the two other replicas form a majority");
        replicas.mark_absent(1, false);
        replicas.stand_in(1, NodeId(8));
        assert_eq!(
            replicas.without_room(majority),
            replicas,
            "the fallback for a node that is down counts toward the quorum"
        );
        let all = replicas.without_room(replicas.quorum(Consistency::All));
        assert_eq!(all.leaders().collect::<Vec<_>>(), [NodeId(1), NodeId(3), NodeId(8)]);
        assert_eq!((all.reachable().count_ones(), all.full().count()), (3, 0));
    }

    #[test]
    fn without_anybody_alive_nobody_keeps_a_hint() {
        let mut replicas = Replicas::of(&[NodeId(1)], Places { old: 1, new: 0 });
        replicas.mark_absent(0, false);
        assert_eq!(
            (hints(&replicas, None), replicas.reachable().count_ones(), replicas.leaders().count()),
            (vec![], 0, 0)
        );
    }
}
