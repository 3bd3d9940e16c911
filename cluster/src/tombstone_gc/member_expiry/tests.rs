//! Tests of the conditions under which a cluster member that is down *expires*, which means that tombstone GC
//! stops waiting for it.

use super::*;
use crate::ring::RingMember;

const GRACE: Duration = Duration::from_secs(3_600);
const STEP: Duration = Duration::from_secs(10);

fn ring(nodes: u64, replication_factor: usize) -> Ring {
    let member = |id| RingMember::new(NodeId(id), 8);
    Ring::build(&(1..=nodes).map(member).collect::<Vec<_>>(), replication_factor)
}

/// A cluster with instantaneous gossip.
struct World {
    ring: Ring,
    now: MonoMicros,
    nodes: BTreeMap<NodeId, DowntimeTracker>,
    saved_downtimes: BTreeMap<NodeId, Vec<u8>>,
    down_nodes: BTreeSet<NodeId>,
    /// Nodes that have rejoined with an empty store, and that anti-entropy has not repaired yet.
    unrepaired_nodes: BTreeSet<NodeId>,
    expired_members: BTreeSet<NodeId>,
    incarnations: BTreeMap<NodeId, u64>,
}

impl World {
    fn new(nodes: u64, replication_factor: usize) -> World {
        let ring = ring(nodes, replication_factor);
        let now = MonoMicros(0);
        let ids: Vec<NodeId> = ring.members().to_vec();
        World {
            nodes: ids.iter().map(|&id| (id, DowntimeTracker::new(id, None, now).unwrap())).collect(),
            incarnations: ids.iter().map(|&id| (id, 1)).collect(),
            saved_downtimes: BTreeMap::new(),
            down_nodes: BTreeSet::new(),
            unrepaired_nodes: BTreeSet::new(),
            expired_members: BTreeSet::new(),
            ring,
            now,
        }
    }

    fn observed(&self, observer: NodeId) -> BTreeMap<NodeId, ObservedMember> {
        let other_members = self.ring.members().iter().copied().filter(|&id| id != observer);
        let observed = |id: NodeId| ObservedMember {
            is_up: !self.down_nodes.contains(&id),
            incarnation: self.incarnations[&id],
            has_complete_data: !self.unrepaired_nodes.contains(&id),
            votes: self.nodes[&id].votes().to_vec(),
        };
        other_members.map(|id| (id, observed(id))).collect()
    }

    /// Advances the time by `duration`, in steps of `STEP`.
    fn run_for(&mut self, duration: Duration) {
        for _ in 0..duration.as_secs() / STEP.as_secs() {
            self.now = self.now + STEP;
            for id in self.ring.members().to_vec() {
                if self.down_nodes.contains(&id) {
                    continue;
                }
                let observed = self.observed(id);
                let has_complete_data = !self.unrepaired_nodes.contains(&id);
                let node = self.nodes.get_mut(&id).unwrap();
                for effect in node.step(
                    self.now,
                    GRACE,
                    &self.ring,
                    &observed,
                    &self.expired_members,
                    has_complete_data,
                ) {
                    match effect {
                        MemberExpiryEffect::Save(bytes) => drop(self.saved_downtimes.insert(id, bytes)),
                        MemberExpiryEffect::Expire(vote) => drop(self.expired_members.insert(vote.member)),
                    }
                }
            }
        }
    }

    fn stop(&mut self, id: u64) {
        self.down_nodes.insert(NodeId(id));
    }

    /// Restarts a node, which reloads the downtimes that it has persisted for the other members.
    fn start(&mut self, id: u64) {
        let id = NodeId(id);
        self.down_nodes.remove(&id);
        *self.incarnations.get_mut(&id).unwrap() += 1;
        let tracker =
            DowntimeTracker::new(id, self.saved_downtimes.get(&id).map(Vec::as_slice), self.now).unwrap();
        self.nodes.insert(id, tracker);
    }

    fn expired_members(&self) -> Vec<u64> {
        self.expired_members.iter().map(|id| id.0).collect()
    }
}

#[test]
fn a_member_expires_once_all_others_have_seen_it_down_for_the_grace_period() {
    let mut world = World::new(3, 3);
    world.stop(3);
    world.run_for(GRACE - STEP);
    assert!(world.expired_members().is_empty());
    assert_eq!(world.nodes[&NodeId(1)].downtime(NodeId(3)), Some(GRACE - STEP));
    world.run_for(3 * STEP);
    assert_eq!(world.expired_members(), [3]);
}

#[test]
fn downtime_resets_when_a_member_is_seen_up() {
    let mut world = World::new(3, 3);
    world.stop(3);
    world.run_for(GRACE - 2 * STEP);
    world.start(3);
    world.run_for(STEP);
    world.stop(3);
    world.run_for(GRACE - STEP);
    assert!(world.expired_members().is_empty());
    world.run_for(3 * STEP);
    assert_eq!(world.expired_members(), [3]);
}

#[test]
fn a_restarted_observer_keeps_most_of_the_recorded_downtime() {
    let mut world = World::new(3, 3);
    world.stop(3);
    world.run_for(GRACE / 2);
    world.stop(1);
    world.start(1);
    let restored = world.nodes[&NodeId(1)].downtime(NodeId(3)).unwrap();
    assert!(restored > GRACE / 2 - GRACE / 60, "{restored:?}");
    world.run_for(GRACE / 2 + GRACE / 30);
    assert_eq!(world.expired_members(), [3]);
}

#[test]
fn a_full_cluster_shutdown_does_not_count_as_downtime() {
    let mut world = World::new(3, 3);
    world.run_for(STEP * 3);
    (1..=3).for_each(|id| world.stop(id));
    world.now = world.now + 100 * GRACE;
    (1..=2).for_each(|id| world.start(id));
    world.run_for(GRACE / 2);
    assert!(world.expired_members().is_empty(), "the third node may just be slower to start");
    world.start(3);
    world.run_for(2 * GRACE);
    assert!(world.expired_members().is_empty());
}

#[test]
fn no_downtime_accrues_while_the_observer_is_frozen() {
    let mut world = World::new(3, 3);
    world.stop(3);
    world.run_for(STEP * 2);
    world.now = world.now + 5 * GRACE;
    world.run_for(STEP * 2);
    assert!(world.expired_members().is_empty());
}

#[test]
fn no_member_expires_unless_a_majority_is_up() {
    for (nodes, down_nodes) in [(5, vec![1, 2, 3]), (4, vec![1, 2]), (2, vec![1])] {
        let mut world = World::new(nodes, 3);
        down_nodes.into_iter().for_each(|id| world.stop(id));
        world.run_for(3 * GRACE);
        assert!(world.expired_members().is_empty(), "{nodes} nodes");
    }
}

#[test]
fn no_member_expires_while_another_is_also_down() {
    let mut world = World::new(5, 3);
    world.stop(4);
    world.run_for(GRACE / 2);
    world.stop(5);
    world.run_for(3 * GRACE);
    assert!(world.expired_members().is_empty(), "a slot on nodes 4 and 5 must not lose two replicas");
    world.start(5);
    world.run_for(STEP);
    assert!(world.expired_members().is_empty(), "node 5 has not seen node 4 down for long enough");
    world.run_for(2 * GRACE);
    assert_eq!(world.expired_members(), [4]);
}

#[test]
fn a_second_member_expires_only_after_the_first_has_rejoined_and_been_repaired() {
    let mut world = World::new(4, 3);
    world.stop(4);
    world.run_for(GRACE + 2 * STEP);
    assert_eq!(world.expired_members(), [4]);
    // Node 4 returns with an empty store, and another node goes down before node 4 is repaired.
    world.start(4);
    world.expired_members.clear();
    world.unrepaired_nodes.insert(NodeId(4));
    world.stop(1);
    world.run_for(3 * GRACE);
    assert!(world.expired_members().is_empty());
    world.unrepaired_nodes.clear();
    world.run_for(STEP);
    assert_eq!(world.expired_members(), [1]);
}

#[test]
fn a_member_does_not_expire_while_it_shares_a_slot_with_an_expired_member() {
    let mut world = World::new(5, 3);
    world.stop(4);
    world.run_for(GRACE + 2 * STEP);
    assert_eq!(world.expired_members(), [4]);
    world.stop(5);
    world.run_for(3 * GRACE);
    assert_eq!(world.expired_members(), [4], "node 5 shares slots with the expired node 4");
}

#[test]
fn the_only_replica_of_a_slot_never_expires() {
    let mut world = World::new(3, 1);
    world.stop(3);
    world.run_for(3 * GRACE);
    assert!(world.expired_members().is_empty());
}

#[test]
fn downtimes_round_trip_and_malformed_records_are_rejected() {
    let mut world = World::new(3, 3);
    world.stop(3);
    world.run_for(GRACE / 2);
    let bytes = world.saved_downtimes[&NodeId(1)].clone();
    let restored = DowntimeTracker::new(NodeId(1), Some(&bytes), MonoMicros(0)).unwrap();
    assert!(restored.downtime(NodeId(3)) > Some(GRACE / 3));
    for length in 0..bytes.len() {
        assert!(DowntimeTracker::new(NodeId(1), Some(&bytes[..length]), MonoMicros(0)).is_err());
    }
    assert!(DowntimeTracker::new(NodeId(1), Some(&[9, 0]), MonoMicros(0)).is_err());
    // Once the member is up again, it is removed from the persisted record.
    world.start(3);
    world.run_for(STEP);
    assert_eq!(world.saved_downtimes[&NodeId(1)], [FORMAT, 0]);
}
