//! Whom an operation works with: whose place each is, and who is contacted there.

use gyre_storage::{KeyRef, Slot};

use super::context::Environment;
use crate::level::{Consistency, Quorum, Quorums};
use crate::message::{HintTargets, Levels};
use crate::modify::Modify;
use crate::node::NodeId;
use crate::outcome::Failure;
use crate::ring::{PLACES_MAX, Places, bit};

/// The places of one key's preference list, as they were when the operation began; a later change of the ring, or of
/// who is alive, does not touch operations in flight.
///
/// A place belongs to its *owner*, a replica. Who is asked there is its *contact*: the owner, or a stand-in while the
/// owner is down, or nobody. Everything that counts answers knows places by their index and nodes as contacts. While all
/// are alive, owners and contacts are the same and the masks are zero. While the ring changes into another, its new owners
/// have places behind those of the old ones.
///
/// An owner whose disk is full takes no values: for these it is absent like one that is down. It has a part in reads and
/// deletions if there are too few others ([`Replicas::without_room`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Replicas {
    contacts: [NodeId; PLACES_MAX],
    owners: [NodeId; PLACES_MAX],
    len: u8,
    /// Places whose owner gets no row from this operation.
    absent: u8,
    /// Places whose contact stands in for the owner.
    stand_ins: u8,
    /// Places whose owner is absent for want of room alone.
    full: u8,
    /// For a read: places whose owner is back and may lack rows, and those of who keeps some ([`super::keepers`]).
    stale: u8,
    keepers: u8,
    /// Which of them must agree.
    places: Places,
}

/// No node has this id.
const NOBODY: NodeId = NodeId(0);

impl Replicas {
    /// A copy of a preference list, every owner its own contact; what exceeds [`PLACES_MAX`] is left out.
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

    /// Who is asked at place `index`.
    pub(crate) fn contact(&self, index: usize) -> NodeId {
        self.contacts.get(index).copied().unwrap_or(NOBODY)
    }

    /// Whose place `index` is.
    pub(crate) fn owner(&self, index: usize) -> NodeId {
        self.owners.get(index).copied().unwrap_or(NOBODY)
    }

    /// At which place `node` is the contact.
    pub(crate) fn index_of(&self, node: NodeId) -> Option<usize> {
        self.iter().find(|&(_, replica)| replica == node).map(|(index, _)| index)
    }

    /// At which place `node` is the contact and no stand-in.
    pub(crate) fn own_place_of(&self, node: NodeId) -> Option<usize> {
        self.index_of(node).filter(|&index| !self.is_stand_in(index))
    }

    /// `places` in their order, but those of stand-ins last: they may know nothing of the key. Before them come stale owners,
    /// behind their keepers.
    pub(crate) fn stand_ins_last(
        self,
        places: impl Iterator<Item = usize> + Clone,
    ) -> impl Iterator<Item = usize> + Clone {
        let (stand_ins, stale, beyond) = (self.stand_ins, self.stale, self.beyond());
        let of = move |mask: u8| places.clone().filter(move |&index| mask & bit(index) != 0);
        of(!(stand_ins | stale)).chain(of(beyond)).chain(of(stale)).chain(of(stand_ins & !beyond))
    }

    /// Marks the owners that are back and for whom somebody `may_keep` rows. Answers whether there are any.
    pub(crate) fn mark_stale(&mut self, may_keep: impl Fn(NodeId) -> bool) -> bool {
        let is_stale = |&index: &usize| {
            let owner = self.owner(index);
            owner != NOBODY && owner == self.contact(index) && may_keep(owner)
        };
        let stale = (0..self.len()).filter(is_stale).fold(0, |mask, index| mask | bit(index));
        self.stale |= stale;
        stale != 0
    }

    /// `node` keeps rows that a stale owner may lack. If it has no place yet it gets one beyond the preference list, as far as
    /// there is room: next to seven replicas there is none.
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

    /// Whether some places do not count by themselves in a read: those of stale owners and of stand-ins.
    pub(crate) fn has_doubtful(&self) -> bool {
        self.doubtful() != 0
    }

    fn doubtful(&self) -> u8 {
        self.stale | self.stand_ins
    }

    /// Whether place `index` is beyond the preference list.
    pub(crate) fn is_beyond(&self, index: usize) -> bool {
        self.beyond() & bit(index) != 0
    }

    /// The places of keepers that stand in for nobody.
    fn beyond(&self) -> u8 {
        self.stand_ins & !self.absent
    }

    /// Which of the places that have `answered` a read count. What was acknowledged by others may be unknown to a stale owner, and
    /// to a stand-in. So these count only once every owner that is alive and every keeper has answered, too, or is `excused`.
    pub(crate) fn counting(&self, answered: u8, excused: u8) -> u8 {
        let witnesses = self.live_owners() | self.keepers;
        if witnesses & !(answered | excused) == 0 { answered } else { answered & !self.doubtful() }
    }

    /// `places` in the order in which they should be asked: as [`stand_ins_last`](Replicas::stand_ins_last), but while the ring
    /// changes first those that count before and after.
    pub(crate) fn by_use(self, places: impl Iterator<Item = usize> + Clone) -> impl Iterator<Item = usize> {
        let Places { old, new } = self.places;
        let late = if new == 0 { 0 } else { old ^ new };
        let order = self.stand_ins_last(places);
        let first = order.clone().filter(move |&index| late & bit(index) == 0);
        first.chain(order.filter(move |&index| late & bit(index) != 0))
    }

    /// The replicas by the ring in force alone.
    pub(crate) fn owners_only(self) -> Replicas {
        let Places { old, .. } = self.places;
        // They come first.
        let len = old.trailing_ones().try_into().unwrap_or(self.len);
        Replicas { len, places: Places { old, new: 0 }, ..self }
    }

    /// The contacts that are alive as far as known, in the order in which they should lead.
    pub(crate) fn leaders(self) -> impl Iterator<Item = NodeId> {
        let alive = self.stand_ins_last(0..self.len()).filter(move |&index| self.is_reachable(index));
        alive.map(move |index| self.contact(index))
    }

    /// Whether some owner gets no row from this operation.
    pub(crate) fn has_absent(&self) -> bool {
        self.absent != 0
    }

    /// Whether the owner of place `index` gets no row from this operation.
    pub(crate) fn is_absent(&self, index: usize) -> bool {
        self.absent & bit(index) != 0
    }

    pub(crate) fn has_stand_ins(&self) -> bool {
        self.stand_ins != 0
    }

    /// Whether the contact at place `index` stands in for its owner.
    pub(crate) fn is_stand_in(&self, index: usize) -> bool {
        self.stand_ins & bit(index) != 0
    }

    /// Whether place `index` has a contact that is alive.
    pub(crate) fn is_reachable(&self, index: usize) -> bool {
        index < self.len() && (!self.is_absent(index) || self.is_stand_in(index))
    }

    /// The places whose contact is alive, as a mask. Stand-ins for full owners do not count: who reads could not know whether
    /// to ask them, who have what is new, or the owners, who have the rest.
    fn reachable(&self) -> u8 {
        self.all() & !(self.absent & !(self.stand_ins & !self.full))
    }

    /// The places whose owner is alive and takes part itself, as a mask.
    pub(crate) fn live_owners(&self) -> u8 {
        self.all() & !(self.absent | self.stand_ins)
    }

    /// The places whose contact is alive, be it the owner or a fallback, as a mask.
    pub(crate) fn live_contacts(&self) -> u8 {
        self.all() & (!self.absent | self.stand_ins)
    }

    fn all(&self) -> u8 {
        bit(self.len()).wrapping_sub(1)
    }

    /// The owners that are absent for want of room alone.
    pub(crate) fn full(self) -> impl Iterator<Item = NodeId> {
        (0..self.len()).filter(move |&index| self.full & bit(index) != 0).map(move |index| self.owner(index))
    }

    /// What must agree at `level`.
    pub(crate) fn quorum(&self, level: Consistency) -> Quorum {
        let among = |places: u8| Quorum::of(places, level.needed(places.count_ones() as usize));
        let Places { old, new } = self.places;
        if new == 0 { among(old) } else { among(old).and(among(new)) }
    }

    /// Why a `quorum` of the places cannot have a part in an operation now, if so.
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

    /// The places for an operation that takes no room, of which a `quorum` must have a part in it.
    pub(crate) fn without_room(self, quorum: Quorum) -> Replicas {
        if quorum.is_met_with(self.reachable()) { self } else { self.with_full() }
    }

    /// The places, with the full owners as their own contacts.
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

    /// The owner of place `index` is down, or its disk is full.
    pub(crate) fn mark_absent(&mut self, index: usize, is_full: bool) {
        self.absent |= bit(index);
        self.full |= if is_full { bit(index) } else { 0 };
        if let Some(contact) = self.contacts.get_mut(index) {
            *contact = NOBODY;
        }
    }

    /// `node`, which is no contact yet, stands in at place `index`, whose owner gets no row any more.
    pub(crate) fn stand_in(&mut self, index: usize, node: NodeId) {
        if let Some(contact) = self.contacts.get_mut(index) {
            *contact = node;
            self.absent |= bit(index);
            self.stand_ins |= bit(index);
        }
    }

    /// The place whose contact keeps the hint for the absent owner of place `index`: its stand-in, else this node if
    /// it is `here`, else the first replica that is alive. So each absent owner has exactly one holder, and the
    /// holder gets the row anyway.
    pub(crate) fn holder(&self, index: usize, here: Option<usize>) -> Option<usize> {
        if self.is_stand_in(index) {
            return Some(index);
        }
        here.or_else(|| (0..self.len()).find(|&other| self.is_reachable(other)))
    }

    /// The owners for which the contact at place `index` keeps hints, written into `ids`.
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
    /// The places of `key`, and who is contacted there. The ring is walked for stand-ins only if a replica is down.
    pub(crate) fn replicas(&self, key: KeyRef<'_>, quorums: Quorums) -> Replicas {
        let mut replicas = self.replicas_of(key.slot());
        if replicas.has_absent() && quorums == Quorums::Sloppy {
            self.add_stand_ins(&mut replicas, key.slot());
        }
        replicas
    }

    /// The places of `key` for `modify`, and what of them must have a part in it.
    pub(crate) fn places(&self, key: KeyRef<'_>, modify: &Modify<'_>, levels: Levels) -> (Replicas, Quorum) {
        let replicas = self.replicas(key, levels.quorums);
        let quorum = replicas.quorum(levels.read.max(levels.write));
        // All of its commands are looked at for that: so only where it matters.
        let is_for_full = replicas.full != 0 && !modify.takes_room();
        (if is_for_full { replicas.without_room(quorum) } else { replicas }, quorum)
    }

    /// The places of `slot`, with the replicas that take no rows marked as absent.
    pub(crate) fn replicas_of(&self, slot: Slot) -> Replicas {
        let mut replicas = Replicas::of(self.ring.replicas(slot), self.ring.places(slot));
        if !self.peers.is_complete {
            for (index, node) in replicas.iter().filter(|&(_, node)| !self.takes_rows(node)) {
                replicas.mark_absent(index, self.is_alive(node));
            }
        }
        replicas
    }

    /// Gives each absent owner the next node clockwise that is alive and has no place yet, as far as there are any: those
    /// that are down first, since a full one still answers itself.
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
        assert_eq!(hints(&replicas, Some(2)), [(2, 2)], "this node, without a stand-in");
        assert_eq!(hints(&replicas, None), [(0, 2)], "else the first replica alive");
        replicas.stand_in(1, NodeId(9));
        replicas.mark_absent(0, false);
        assert_eq!(hints(&replicas, None), [(1, 1), (1, 2)], "the stand-in, for both if there is only one");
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
        assert_eq!(replicas.without_room(majority), replicas, "two others are enough");
        replicas.mark_absent(1, false);
        replicas.stand_in(1, NodeId(8));
        assert_eq!(
            replicas.without_room(majority),
            replicas,
            "one that stands in for a node that is down counts"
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
