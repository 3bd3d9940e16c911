//! The cluster as it is advertised to Redis Cluster clients: every slot is assigned to one live node.
//!
//! Any node can coordinate any key, so the assignment only affects how many hops a request takes. A slot is
//! assigned to the first live node of its preference list or, if there is none, to the next live node on the
//! ring. Each slot therefore appears exactly once, as the Java client Jedis requires, and is never assigned
//! to a node that is down.

use gyre_cluster::node::NodeId;
use gyre_cluster::ring::{Coverage, Ring};
use gyre_storage::{SLOTS, Slot};

/// A member as clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertisedNode {
    pub id: NodeId,
    /// The host that clients connect to; never empty.
    pub host: String,
    /// The client port to advertise: the TLS port if the requesting client uses TLS.
    pub port: u16,
    /// The client port for TLS, or 0 if the member has none.
    pub tls_port: u16,
    pub peer_port: u16,
    /// Whether the local node considers this member up.
    pub is_up: bool,
    /// The slots assigned to this member, as inclusive ranges in ascending order.
    pub ranges: Vec<(Slot, Slot)>,
}

/// An inclusive range of slots that is assigned to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdvertisedRange {
    pub first: Slot,
    pub last: Slot,
    /// The node's index in [`AdvertisedCluster::nodes`].
    pub node_index: usize,
}

/// A snapshot of the cluster as clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertisedCluster {
    /// All members, including this node, sorted by ID.
    pub nodes: Vec<AdvertisedNode>,
    pub myself: NodeId,
    /// All slot ranges in ascending order; empty before bootstrap.
    pub ranges: Vec<AdvertisedRange>,
    /// The number of slots for which a majority of the replicas is up, for which only a minority is up, and
    /// for which no replica is up.
    pub coverage: Coverage,
    /// The epoch of the topology; 0 before bootstrap.
    pub epoch: u64,
}

impl AdvertisedCluster {
    /// Builds the snapshot from `ring`. `nodes` are the members of the cluster. The `ranges` field of each
    /// node must be empty, because this function fills it in.
    pub fn build(
        mut nodes: Vec<AdvertisedNode>,
        myself: NodeId,
        ring: &Ring,
        epoch: u64,
    ) -> AdvertisedCluster {
        nodes.sort_by_key(|node| node.id);
        let mut ranges: Vec<AdvertisedRange> = Vec::new();
        for slot in 0..SLOTS {
            let Some(node_index) = assigned_node_index(&nodes, ring, slot) else { continue };
            match ranges.last_mut() {
                Some(range) if range.node_index == node_index && range.last + 1 == slot => range.last = slot,
                _ => ranges.push(AdvertisedRange { first: slot, last: slot, node_index }),
            }
        }
        for range in &ranges {
            if let Some(node) = nodes.get_mut(range.node_index) {
                node.ranges.push((range.first, range.last));
            }
        }
        let coverage = ring.coverage(|id| is_up(&nodes, id));
        AdvertisedCluster { nodes, myself, ranges, coverage, epoch }
    }

    /// The member with the given ID.
    pub fn node(&self, id: NodeId) -> Option<&AdvertisedNode> {
        index_of(&self.nodes, id).and_then(|index| self.nodes.get(index))
    }

    /// Whether a majority of the replicas of every slot is up.
    pub fn has_quorum_for_every_slot(&self) -> bool {
        self.coverage.has_majority_everywhere()
    }
}

/// The node to which `slot` is assigned, as an index into `nodes`, which must be sorted by ID.
fn assigned_node_index(nodes: &[AdvertisedNode], ring: &Ring, slot: Slot) -> Option<usize> {
    let replica = ring.replicas(slot).iter().copied().find(|id| is_up(nodes, *id));
    index_of(nodes, replica.or_else(|| ring.fallbacks(slot).find(|id| is_up(nodes, *id)))?)
}

fn is_up(nodes: &[AdvertisedNode], id: NodeId) -> bool {
    index_of(nodes, id).and_then(|index| nodes.get(index)).is_some_and(|node| node.is_up)
}

fn index_of(nodes: &[AdvertisedNode], id: NodeId) -> Option<usize> {
    nodes.binary_search_by_key(&id, |node| node.id).ok()
}

#[cfg(test)]
pub(super) mod tests {
    //! Tests, and a fixture that other modules' tests share.

    use gyre_cluster::ring::RingMember;

    use super::*;

    /// Builds a cluster of nodes 1 to `count`, with three replicas per slot, and returns node 1's view of the
    /// cluster, together with the ring. The nodes in `down_ids` are down.
    pub(in super::super) fn view(count: u64, down_ids: &[u64]) -> (AdvertisedCluster, Ring) {
        let ids: Vec<NodeId> = (1..=count).map(NodeId).collect();
        let members: Vec<RingMember> = ids.iter().map(|&id| RingMember::new(id, 150)).collect();
        let ring = Ring::build(&members, 3);
        let nodes = ids.iter().map(|&id| AdvertisedNode {
            id,
            host: "127.0.0.1".into(),
            port: 7000 + u16::try_from(id.0).unwrap(),
            tls_port: 0,
            peer_port: 17000 + u16::try_from(id.0).unwrap(),
            is_up: !down_ids.contains(&id.0),
            ranges: Vec::new(),
        });
        (AdvertisedCluster::build(nodes.collect(), NodeId(1), &ring, 4), ring)
    }

    fn covered_slots(view: &AdvertisedCluster) -> Vec<Slot> {
        view.ranges.iter().flat_map(|range| range.first..=range.last).collect()
    }

    #[test]
    fn every_slot_is_assigned_only_to_its_primary_while_all_nodes_are_up() {
        let (view, ring) = view(6, &[]);
        assert_eq!(covered_slots(&view), (0..SLOTS).collect::<Vec<_>>());
        for range in &view.ranges {
            let id = view.nodes[range.node_index].id;
            assert!((range.first..=range.last).all(|slot| ring.primary(slot) == Some(id)));
        }
        assert!(view.nodes.iter().all(|node| !node.ranges.is_empty()));
        assert!(view.has_quorum_for_every_slot());
    }

    #[test]
    fn the_slots_of_a_dead_node_are_assigned_to_their_first_live_replicas() {
        let (view, ring) = view(6, &[2]);
        assert_eq!(covered_slots(&view), (0..SLOTS).collect::<Vec<_>>());
        for range in &view.ranges {
            let id = view.nodes[range.node_index].id;
            for slot in range.first..=range.last {
                let first_live = ring.replicas(slot).iter().find(|id| id.0 != 2);
                assert_eq!(first_live, Some(&id));
            }
        }
        assert!(view.node(NodeId(2)).unwrap().ranges.is_empty());
        assert!(view.has_quorum_for_every_slot());
        assert_eq!(view.coverage.majority_slots, u32::from(SLOTS));
    }

    #[test]
    fn adjacent_slots_of_one_node_form_one_range() {
        let (view, _) = view(3, &[2, 3]);
        assert_eq!(view.ranges, [AdvertisedRange { first: 0, last: SLOTS - 1, node_index: 0 }]);
        assert_eq!((view.coverage.majority_slots, view.coverage.minority_slots), (0, 16384));
        assert!(!view.has_quorum_for_every_slot());
    }

    #[test]
    fn a_slot_without_live_replicas_is_assigned_to_another_node_and_the_cluster_is_not_ok() {
        let (view, ring) = view(6, &[2, 3, 4]);
        assert_eq!(covered_slots(&view), (0..SLOTS).collect::<Vec<_>>());
        let lost_slot_count =
            (0..SLOTS).filter(|&slot| ring.replicas(slot).iter().all(|id| (2..=4).contains(&id.0))).count();
        assert!(lost_slot_count > 0);
        assert_eq!(usize::try_from(view.coverage.unavailable_slots), Ok(lost_slot_count));
        assert!(!view.has_quorum_for_every_slot());
    }

    #[test]
    fn no_slot_is_assigned_before_the_cluster_has_formed() {
        let (formed_view, _) = view(1, &[]);
        let view = AdvertisedCluster::build(formed_view.nodes, NodeId(1), &Ring::empty(), 0);
        assert!(view.ranges.is_empty() && !view.has_quorum_for_every_slot());
    }
}
