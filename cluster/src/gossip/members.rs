//! Gossip's member list, which includes this node and is sorted by ID.

use std::collections::BTreeSet;

use super::peer::Peer;
use crate::node::NodeId;
use crate::topology::Topology;

/// The members whose state is gossiped.
///
/// A sorted vector is efficient for both lookups and scans. Lookups are fast because a gossip message lists
/// members mostly in ascending order of ID, so the next member to look up usually follows the one that was
/// found last. Scans are fast because they read memory sequentially, which matters because each gossip round
/// scans all members, of which there may be 10,000.
#[derive(Clone, Debug)]
pub(super) struct Members {
    /// The members, sorted by ID. The list is never empty, because it always contains this node.
    list: Vec<Peer>,
    /// This node's index in `list`.
    own: usize,
}

impl Members {
    /// Creates a list that contains only this node.
    pub(super) fn new(local_member: Peer) -> Members {
        Members { list: vec![local_member], own: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.list.len()
    }

    /// This node's index in the list.
    pub(super) fn own_index(&self) -> usize {
        self.own
    }

    pub(super) fn own(&self) -> &Peer {
        self.list.get(self.own).expect("this node is always in the list")
    }

    pub(super) fn own_mut(&mut self) -> &mut Peer {
        self.list.get_mut(self.own).expect("this node is always in the list")
    }

    pub(super) fn get(&self, index: usize) -> Option<&Peer> {
        self.list.get(index)
    }

    pub(super) fn get_mut(&mut self, index: usize) -> Option<&mut Peer> {
        self.list.get_mut(index)
    }

    /// The index of the member `id`. Checks `likely_index` first, and then falls back to a binary search.
    pub(super) fn find(&self, likely_index: usize, id: NodeId) -> Option<usize> {
        if self.list.get(likely_index).is_some_and(|peer| peer.id == id) {
            return Some(likely_index);
        }
        self.list.binary_search_by_key(&id, |peer| peer.id).ok()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Peer> {
        self.list.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Peer> {
        self.list.iter_mut()
    }

    /// Adds and removes members to match `topology`. This node is always kept.
    pub(super) fn sync_with(&mut self, topology: &Topology) {
        let own_id = self.own().id;
        let mut ids: BTreeSet<NodeId> =
            topology.current_members().map(|member| member.id).chain([own_id]).collect();
        self.list.retain(|peer| ids.remove(&peer.id));
        self.list.extend(ids.into_iter().map(Peer::new));
        self.list.sort_unstable_by_key(|peer| peer.id);
        self.own = self.find(0, own_id).expect("this node is always in the list");
    }
}
