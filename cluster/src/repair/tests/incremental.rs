//! Tests of incremental sessions, which compare only the changes since the previous session.

use std::time::Duration;

use gyre_storage::{Hlc, SlotSet};

use super::world::{World, version};
use super::{MINUTE, request_repair, responder, two_nodes_in_sync};
use crate::repair::{REPAIR_INTERVAL_DEFAULT, RepairMode};

/// Two nodes that have been compared once.
fn verified_nodes() -> World {
    let mut world = two_nodes_in_sync(5_000);
    world.run_for(MINUTE);
    world
}

fn hashed_keys(world: &World) -> u64 {
    world.nodes.values().map(|node| node.store.tree_stats().keys_hashed).sum()
}

fn repair(world: &mut World) {
    request_repair(world);
    world.run_until_idle(MINUTE);
    world.run_for(Duration::from_secs(1));
}

/// Overwrites the first `count` keys on `nodes`.
fn overwrite(world: &mut World, nodes: &[u64], count: usize) {
    let now = version(world.wall_time().0, 1);
    (0..count).for_each(|n| world.put(nodes, &format!("key-{n}"), b"new", now));
}

#[test]
fn writes_that_reached_both_replicas_are_verified_without_reading_any_key() {
    let mut world = verified_nodes();
    let (hashed_before, verified_before) = (hashed_keys(&world), world.verified_time(1, 0));
    overwrite(&mut world, &[1, 2], 2_000);
    repair(&mut world);
    assert_eq!((hashed_keys(&world), world.stats().keys_listed), (hashed_before, 0));
    assert!(world.verified_time(1, 0) > verified_before);
}

#[test]
fn only_the_keys_of_missed_writes_are_read() {
    let mut world = verified_nodes();
    let hashed_before = hashed_keys(&world);
    overwrite(&mut world, &[1, 2], 2_000);
    world.run_for(Duration::from_secs(1));
    overwrite(&mut world, &[2], 10);
    repair(&mut world);
    assert_eq!((hashed_keys(&world), world.stats().keys_listed, world.rows_sent()), (hashed_before, 10, 10));
    world.assert_replicas_equal();
}

#[test]
fn a_row_that_arrives_after_its_timestamp_was_verified_is_repaired() {
    for node in [1, 2] {
        let mut world = verified_nodes();
        world.put(&[node], "late", b"value", version(2_000, 1));
        world.run_for(REPAIR_INTERVAL_DEFAULT + MINUTE);
        assert_eq!(world.rows_sent(), 1);
        world.assert_replicas_equal();
    }
}

#[test]
fn a_requested_repair_covers_rows_whose_timestamps_are_ahead_of_the_clocks() {
    let mut world = verified_nodes();
    let future = version(world.wall_time().0 + 60_000, 1);
    world.put(&[1], "early", b"value", future);
    repair(&mut world);
    world.assert_replicas_equal();
}

#[test]
fn a_replica_that_has_lost_its_data_and_its_verified_times_gets_all_rows() {
    for node in [1, 2] {
        let mut world = verified_nodes();
        (world.node(node).store, world.node(node).saved_verified_times) =
            (gyre_storage::Store::in_memory(), None);
        world.restart(node);
        repair(&mut world);
        assert_eq!(world.rows_sent(), 5_000);
    }
}

#[test]
fn the_merkle_trees_take_over_if_a_replica_discards_its_changes_during_a_session() {
    let mut world = verified_nodes();
    overwrite(&mut world, &[1], 100);
    let mut steps = 0;
    world.before_work = Some(Box::new(move |nodes, id| {
        steps += 1;
        if steps == 5 {
            nodes[&id].store.mark_incomplete(&SlotSet::default()).unwrap();
        }
    }));
    let hashed_before = hashed_keys(&world);
    repair(&mut world);
    assert!(hashed_keys(&world) > hashed_before);
    assert!(world.nodes.values().flat_map(|node| &node.ended_sessions).all(|(_, _, error)| error.is_none()));
    world.assert_replicas_equal();
}

#[test]
fn a_full_repair_reads_every_key_on_both_replicas_whichever_requests_it() {
    let mut world = verified_nodes();
    for node in [responder(&world), 3 - responder(&world)] {
        let hashed_before = hashed_keys(&world);
        world.node(node).core.request_repair(&SlotSet::all(), RepairMode::Full);
        world.run_for(MINUTE);
        assert_eq!(hashed_keys(&world) - hashed_before, 10_000);
        repair(&mut world);
        assert_eq!(hashed_keys(&world) - hashed_before, 10_000, "the next repair is incremental again");
    }
    assert!(world.verified_time(1, 0) > Hlc::ZERO);
}

#[test]
fn the_session_after_a_bulk_transfer_lists_hardly_any_keys() {
    let mut world = World::new(2, 2);
    (0..30_000).for_each(|n| world.put(&[1], &format!("key-{n}"), b"value", version(1_000, 1)));
    world.run_for(MINUTE);
    let listed_before = world.stats().keys_listed;
    repair(&mut world);
    assert!(world.stats().keys_listed - listed_before < 300, "{:?}", world.stats());
}

#[test]
fn the_retry_of_a_full_repair_keeps_the_digests_that_the_failed_session_computed() {
    let mut world = verified_nodes();
    let (hashed_before, initiator) = (hashed_keys(&world), 3 - responder(&world));
    world.node(initiator).core.request_repair(&SlotSet::all(), RepairMode::Full);
    while hashed_keys(&world) == hashed_before {
        world.run_for(Duration::from_micros(100));
    }
    world.disconnected_nodes = vec![crate::node::NodeId(initiator)];
    world.run_for(Duration::from_secs(1));
    world.disconnected_nodes.clear();
    world.run_for(MINUTE);
    assert_eq!(hashed_keys(&world) - hashed_before, 10_000);
}

/// Digests omit the tombstones of elements, so the replica that has neither row looks equal to the one with the
/// tombstone, until the third replica sends it the element.
#[test]
fn one_repair_removes_an_element_whose_tombstone_is_on_a_single_replica() {
    let mut world = World::new(3, 3);
    world.run_for(MINUTE);
    for (index, (adder, remover)) in
        [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)].repeat(10).into_iter().enumerate()
    {
        let key = format!("set-{index}");
        (1..=3).for_each(|node| world.node(node).put_members(&key, 0..1, true, version(1_000, 1)));
        world.node(adder).put_members(&key, 1..2, true, version(2_000, 1));
        world.node(remover).put_members(&key, 1..2, false, version(3_000, 1));
    }
    repair(&mut world);
    world.run_for(MINUTE);
    for (index, node) in (0..60).flat_map(|index| [1, 2, 3].map(|node| (index, node))) {
        let record = world.node(node).read(&format!("set-{index}"));
        assert_eq!(
            record.elements().unwrap().len(gyre_storage::ElementKind::Set),
            1,
            "set {index}, node {node}"
        );
    }
}

/// Both replicas receive the same row, but it is superseded on only one of them.
#[test]
fn a_late_element_that_reaches_both_replicas_is_removed_by_a_tombstone_on_one_of_them() {
    for remover in [1, 2] {
        let mut world = verified_nodes();
        (1..=2).for_each(|node| world.node(node).put_members("set", 0..1, true, version(1_000, 1)));
        world.node(remover).put_members("set", 1..2, false, version(3_000, 1));
        // The second session moves the window past these rows.
        (0..2).for_each(|_| repair(&mut world));
        (1..=2).for_each(|node| world.node(node).put_members("set", 1..2, true, version(2_000, 1)));
        repair(&mut world);
        for node in [1, 2] {
            let record = world.node(node).read("set");
            assert_eq!(record.elements().unwrap().len(gyre_storage::ElementKind::Set), 1, "node {node}");
        }
    }
}
