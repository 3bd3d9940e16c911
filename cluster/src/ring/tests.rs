//! Ring tests: placement is deterministic and balanced, and membership changes move as few slots as possible.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

/// A node ID that is derived from `seed` and `index`. These IDs are uniformly distributed, like the random
/// IDs of real nodes.
fn id(seed: u64, index: u64) -> NodeId {
    let mut bytes = [0u8; 16];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    bytes[8..].copy_from_slice(&index.to_le_bytes());
    NodeId::from_random(u64::try_from(murmur3_128(&bytes) >> 64).unwrap())
}

fn members(seed: u64, count: u64) -> Vec<RingMember> {
    (0..count).map(|i| RingMember::new(id(seed, i), VNODES_DEFAULT)).collect()
}

fn members_in_racks(seed: u64, count: u64, rack_count: u64) -> Vec<RingMember> {
    let mut members = members(seed, count);
    for (i, member) in (0u64..).zip(&mut members) {
        member.rack = Some(format!("rack{}", i % rack_count));
    }
    members
}

/// Counts the slots of which each member is the primary, and returns the highest count divided by the mean.
fn imbalance(ring: &Ring) -> f64 {
    let max_slots = ring.members().iter().map(|&node| ring.ownership(node).primary_slots).max().unwrap();
    f64::from(max_slots) * ring.members().len() as f64 / f64::from(SLOTS)
}

/// The mean [`imbalance`] of several rings of the given size, each with different node IDs.
fn mean_imbalance(node_count: u64) -> f64 {
    const SEEDS: u64 = 16;
    (0..SEEDS).map(|seed| imbalance(&Ring::build(&members(seed, node_count), 3))).sum::<f64>() / SEEDS as f64
}

#[test]
fn no_member_is_primary_for_many_more_slots_than_the_average() {
    // For comparison: when the ring was designed, a separate model of the placement algorithm predicted an
    // imbalance of 1.09, 1.16 and 1.25 at 6, 12 and 30 nodes (the mean over 8 seeds). Averaged over 64 seeds,
    // the real ring has an imbalance of 1.077, 1.109, 1.135, 1.170 and 1.194 at 3, 6, 12, 30 and 50 nodes.
    for (node_count, bound) in [(3, 1.10), (6, 1.16), (12, 1.18), (30, 1.22), (50, 1.25)] {
        let mean = mean_imbalance(node_count);
        println!(
            "{node_count} nodes: the busiest is primary for {mean:.3} times the average number of slots"
        );
        assert!(mean < bound, "{node_count} nodes: {mean}");
    }
}

#[test]
fn every_member_is_primary_for_at_least_one_slot_in_clusters_of_up_to_a_thousand_nodes() {
    for node_count in [1, 2, 3, 6, 12, 50, 300, 1_000] {
        let ring = Ring::build(&members(1, node_count), 3);
        let primaries: BTreeSet<NodeId> =
            ring.primary_ranges().iter().filter_map(ReplicatedRange::primary).collect();
        assert_eq!(primaries.len() as u64, node_count);
    }
}

#[test]
fn preference_lists_have_no_duplicates_and_contain_all_nodes_of_a_small_cluster() {
    for node_count in [1, 2, 3, 5, 9] {
        let ring = Ring::build(&members(2, node_count), 3);
        for slot in 0..SLOTS {
            let list = ring.replicas(slot);
            assert_eq!(list.len() as u64, node_count.min(3));
            let all_nodes: BTreeSet<NodeId> = list.iter().copied().chain(ring.fallbacks(slot)).collect();
            assert_eq!(all_nodes.len() as u64, node_count);
            assert_eq!(list.len() + ring.fallbacks(slot).count(), all_nodes.len());
        }
    }
}

#[test]
fn fallbacks_are_the_nodes_that_a_higher_replication_factor_would_add() {
    let (three_replica_ring, seven_replica_ring) =
        (Ring::build(&members(3, 9), 3), Ring::build(&members(3, 9), 7));
    for slot in 0..SLOTS {
        let replicas_and_fallbacks: Vec<NodeId> = three_replica_ring
            .replicas(slot)
            .iter()
            .copied()
            .chain(three_replica_ring.fallbacks(slot))
            .collect();
        assert_eq!(&replicas_and_fallbacks[..7], seven_replica_ring.replicas(slot));
    }
}

#[test]
fn an_empty_ring_has_no_replicas_or_ranges() {
    let ring = Ring::empty();
    assert!(ring.replicas(0).is_empty() && ring.primary(5).is_none() && ring.fallbacks(0).next().is_none());
    assert!(ring.primary_ranges().is_empty() && ring.replica_set_ranges().is_empty());
    assert_eq!(Ring::build(&members(1, 3), 3).replicas(SLOTS), &[]);
}

#[test]
fn ranges_are_maximal_and_cover_every_slot_once() {
    let ring = Ring::build(&members(4, 6), 3);
    for ranges in [ring.primary_ranges(), ring.replica_set_ranges()] {
        let mut next_slot = 0;
        for range in &ranges {
            assert_eq!(range.first, next_slot);
            next_slot = range.last + 1;
        }
        assert_eq!(next_slot, SLOTS);
    }
    for pair in ring.primary_ranges().windows(2) {
        assert_ne!(pair[0].primary(), pair[1].primary());
    }
    // The bounds are based on a separate model of the placement algorithm, which predicted 731 primary ranges
    // for 6 nodes.
    assert!((600..900).contains(&ring.primary_ranges().len()));
    assert_eq!(Ring::build(&members(4, 3), 3).replica_set_ranges().len(), 1);
}

#[test]
fn slot_placement_matches_its_pinned_hash() {
    // Different builds of Gyre in one cluster must agree on the replicas of every slot. A change that alters
    // this hash is therefore an incompatible new version of the placement algorithm.
    let fixed_members: Vec<RingMember> =
        (1..=5).map(|i| RingMember::new(NodeId(i), VNODES_DEFAULT)).collect();
    let ring = Ring::build(&fixed_members, 3);
    let bytes: Vec<u8> =
        (0..SLOTS).flat_map(|slot| ring.replicas(slot).iter().flat_map(|n| n.0.to_le_bytes())).collect();
    assert_eq!(murmur3_128(&bytes), PINNED_HASH, "{:#034x}", murmur3_128(&bytes));
}

const PINNED_HASH: u128 = 0xe372_87f8_9718_2441_7983_5664_9830_8bf3;

#[test]
fn replicas_are_spread_over_as_many_racks_as_possible() {
    let three_racks = Ring::build(&members_in_racks(5, 9, 3), 3);
    let two_racks = Ring::build(&members_in_racks(5, 8, 2), 3);
    let rack_of = |all_members: &[RingMember], node: NodeId| {
        all_members.iter().find(|m| m.id == node).unwrap().rack.clone()
    };
    for slot in 0..SLOTS {
        let racks: BTreeSet<_> =
            three_racks.replicas(slot).iter().map(|&n| rack_of(&members_in_racks(5, 9, 3), n)).collect();
        assert_eq!(racks.len(), 3);
        let racks: BTreeSet<_> =
            two_racks.replicas(slot).iter().map(|&n| rack_of(&members_in_racks(5, 8, 2), n)).collect();
        assert_eq!(racks.len(), 2);
        assert_eq!(two_racks.replicas(slot).len(), 3);
    }
}

#[test]
fn ownership_sums_to_the_whole_ring() {
    let ring = Ring::build(&members(6, 7), 3);
    let ownerships: Vec<Ownership> = ring.members().iter().map(|&node| ring.ownership(node)).collect();
    assert_eq!(ownerships.iter().map(|o| o.primary_slots).sum::<u32>(), u32::from(SLOTS));
    assert_eq!(ownerships.iter().map(|o| o.replica_slots).sum::<u32>(), 3 * u32::from(SLOTS));
    assert!((ownerships.iter().map(Ownership::primary_share).sum::<f64>() - 1.0).abs() < 1e-9);
    assert_eq!(ring.ownership(NodeId(1)), Ownership::default());
}

#[test]
fn ownership_is_proportional_to_vnodes() {
    let mut weighted = members(7, 4);
    weighted[0].vnodes = 300;
    weighted[1].vnodes = 0;
    let ring = Ring::build(&weighted, 3);
    let share = |i: usize| ring.ownership(weighted[i].id).primary_share();
    assert!((0.42..0.58).contains(&share(0)), "{}", share(0));
    assert!(!ring.contains(weighted[1].id) && ring.replicas_per_slot() == 3);
}

#[test]
fn a_quorum_is_a_majority() {
    assert_eq!([1, 2, 3, 4, 5].map(quorum), [1, 2, 2, 3, 3]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn the_order_of_members_does_not_matter(seed: u64, count in 1u64..12, rack_count in 0u64..4, rotation in 0usize..12) {
        let original = if rack_count == 0 { members(seed, count) } else { members_in_racks(seed, count, rack_count) };
        let mut reordered = original.clone();
        reordered.rotate_left(rotation % original.len());
        reordered.reverse();
        reordered.push(reordered[0].clone());
        prop_assert_eq!(Ring::build(&original, 3), Ring::build(&reordered, 3));
    }

    #[test]
    fn a_node_that_joins_or_leaves_affects_only_its_own_slots(
        seed: u64, count in 1u64..12, replication_factor in 1usize..5
    ) {
        let all_members = members(seed, count + 1);
        let (joining_member, existing_members) = all_members.split_last().unwrap();
        let (ring_before, ring_after) = (Ring::build(existing_members, replication_factor), Ring::build(&all_members, replication_factor));
        let mut moved_slots = 0usize;
        for slot in 0..SLOTS {
            let retained_replicas: Vec<NodeId> =
                ring_after.replicas(slot).iter().copied().filter(|&node| node != joining_member.id).collect();
            prop_assert_eq!(&retained_replicas[..], &ring_before.replicas(slot)[..retained_replicas.len()], "the other nodes keep their order");
            moved_slots += ring_after.replicas(slot).len() - retained_replicas.len();
        }
        prop_assert_eq!(moved_slots, ring_after.ownership(joining_member.id).replica_slots as usize);
    }

    #[test]
    fn with_racks_a_join_replaces_at_most_one_replica_per_slot(
        seed: u64, count in 2u64..10, rack_count in 1u64..5
    ) {
        let all_members = members_in_racks(seed, count + 1, rack_count);
        let (joining_member, existing_members) = all_members.split_last().unwrap();
        let (ring_before, ring_after) = (Ring::build(existing_members, 3), Ring::build(&all_members, 3));
        for slot in 0..SLOTS {
            let (old, new) = (ring_before.replicas(slot), ring_after.replicas(slot));
            let removed_count = old.iter().filter(|node| !new.contains(node)).count();
            let added: Vec<_> = new.iter().filter(|node| !old.contains(node)).collect();
            prop_assert!(removed_count <= 1 && added.iter().all(|&&node| node == joining_member.id));
        }
    }
}
