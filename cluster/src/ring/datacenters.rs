//! Rings that span datacenters.
//!
//! As with Cassandra's `NetworkTopologyStrategy`, each datacenter has its own ring and replication factor. A slot's
//! preference list in the *global* ring is the concatenation of its lists in those *local* rings.

use std::sync::Arc;

use gyre_storage::key::murmur3_128;

use super::{OwnerMasks, PREFERENCE_LIST_LEN_MAX, Ring, bit, first_replicas_mask};
use crate::node::NodeId;

/// A datacenter and its local ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Datacenter {
    /// The value of its nodes' `datacenter` setting.
    pub name: String,
    /// The ring of its nodes.
    pub ring: Arc<Ring>,
    /// Whether its replicas are still catching up. They receive shipped writes, but serve no local consistency level.
    pub is_joining: bool,
}

/// The nonzero number under which the datacenter `name` stores its increments of hash fields and scores.
pub fn datacenter_tag(name: &str) -> u16 {
    let [low, high, ..] = murmur3_128(name.as_bytes()).to_le_bytes();
    u16::from_le_bytes([low, high]).clamp(1, GLOBAL_TAG - 1)
}

/// The [tag](datacenter_tag) of operations on the global ring, which are not serialized with local ones.
pub(crate) const GLOBAL_TAG: u16 = u16::MAX;

/// The datacenter of each position of a preference list, in four bits. The default stands for a local list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatacenterLabels(u64);

impl DatacenterLabels {
    /// Whether the list spans several datacenters.
    pub fn is_global(self) -> bool {
        self.0 != 0
    }

    /// Splits the positions in `mask` by datacenter.
    pub fn split(self, mut mask: u16) -> impl Iterator<Item = u16> {
        let label = move |index: usize| self.0 >> (4 * index) & 15;
        std::iter::from_fn(move || {
            let first = (mask != 0).then(|| label(mask.trailing_zeros() as usize))?;
            let group =
                (0..16).filter(|index| label(*index) == first).fold(0, |group, index| group | bit(index))
                    & mask;
            mask &= !group;
            Some(group)
        })
    }
}

impl Ring {
    /// The global ring of `datacenters`.
    pub(crate) fn spanning(datacenters: Vec<Datacenter>) -> Ring {
        let concatenate = |first: &[NodeId], second: &[NodeId]| {
            let list = Vec::from_iter(first.iter().chain(second).copied().take(PREFERENCE_LIST_LEN_MAX));
            let masks = OwnerMasks { old: first_replicas_mask(list.len()), new: 0 };
            (list, masks)
        };
        let rings = datacenters.iter().map(|datacenter| Ring::clone(&datacenter.ring));
        let global = rings.reduce(|all, next| {
            all.combine(&next, all.replicas_per_slot + next.replicas_per_slot, concatenate)
        });
        global.unwrap_or_else(Ring::empty).with_datacenters(datacenters)
    }

    /// Attaches the local rings, unless one of them has all members.
    pub(crate) fn with_datacenters(self, mut datacenters: Vec<Datacenter>) -> Ring {
        datacenters.retain(|datacenter| datacenter.ring.members != self.members);
        Ring { datacenters, ..self }
    }

    /// The datacenters, by name. Empty if all members are in the same one. A joint ring omits departing datacenters.
    pub fn datacenters(&self) -> &[Datacenter] {
        &self.datacenters
    }

    /// The ring that serves the local consistency levels in `datacenter`. While that datacenter is joining or
    /// departing, and in a cluster with one datacenter, it is this ring.
    pub fn local<'a>(self: &'a Arc<Ring>, datacenter: &str) -> &'a Arc<Ring> {
        self.datacenters
            .iter()
            .find(|local| local.name == datacenter && !local.is_joining)
            .map_or(self, |local| &local.ring)
    }

    /// This ring and the local ones.
    pub(crate) fn scopes(&self) -> impl Iterator<Item = &Ring> {
        [self].into_iter().chain(self.datacenters.iter().map(|datacenter| &*datacenter.ring))
    }

    /// The datacenters of the nodes in `list`. Departing datacenters count as one.
    #[inline]
    pub(crate) fn labels(&self, list: &[NodeId]) -> DatacenterLabels {
        if self.datacenters.is_empty() {
            return DatacenterLabels::default();
        }
        let label = |node| {
            self.datacenters.iter().take(15).take_while(|local| !local.ring.contains(node)).count() as u64
        };
        DatacenterLabels(list.iter().rev().fold(0, |labels, node| labels << 4 | label(*node)))
    }
}
