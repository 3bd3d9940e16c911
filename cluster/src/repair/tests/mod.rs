//! Tests that anti-entropy makes diverged replicas converge despite concurrent writes and faults, and that it
//! sends few rows and messages to do so.
//!
//! In each pair of nodes, one node initiates the sessions and the other responds. A session compares the
//! slots in groups, and records each completed slot as *verified* (known to be in sync) as
//! of the time at which the comparison of its group started.
//!
//! The simulated wall clock starts at 1,000,000 ms, so a time such as 1,060,000 is one minute into a test.

mod incremental;
mod large_orphans;
mod liveness;
mod messages;
mod properties;
mod world;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::siblings::{Dot, Sibling, SiblingSet};
use gyre_storage::{Body, Cell, ElementKind, Hlc, KeyRef, Row, SLOTS, SlotSet, Version};

use super::{PairState, RepairError, RepairMode};
use crate::node::NodeId;
use world::{Node, World, hash_sequence_number, ring, version};

const MINUTE: Duration = Duration::from_secs(60);

/// A two-node cluster in which both nodes have the same keys. `key_count` is the number of keys.
fn two_nodes_in_sync(key_count: usize) -> World {
    let mut world = World::new(2, 2);
    for n in 0..key_count {
        world.put(&[1, 2], &format!("key-{n}"), &[7; 32], version(1_000, 1));
    }
    world
}

/// The node of the pair that is not the initiator.
fn responder(world: &World) -> u64 {
    let is_initiator = |id: NodeId| world.nodes[&id].core.status(world.now).pairs[0].is_initiator;
    if is_initiator(NodeId(1)) { 2 } else { 1 }
}

fn request_repair(world: &mut World) {
    let nodes: Vec<u64> = world.nodes.keys().map(|id| id.0).collect();
    for id in nodes {
        assert!(world.node(id).core.request_repair(&SlotSet::all(), RepairMode::Incremental) > 0);
    }
}

#[test]
fn equal_replicas_exchange_few_messages_and_no_rows() {
    let mut world = two_nodes_in_sync(20_000);
    world.run_for(Duration::from_secs(30));
    let ended_sessions: Vec<_> = world.nodes.values().flat_map(|node| &node.ended_sessions).collect();
    assert_eq!(ended_sessions.len(), 1, "only one node initiates: {ended_sessions:?}");
    assert_eq!((world.rows_sent(), world.stats().keys_listed), (0, 0));
    assert!(
        world.bytes_sent < 1_500 && world.messages_sent < 50,
        "{} bytes, {} messages",
        world.bytes_sent,
        world.messages_sent
    );
    let verified_times: Vec<Hlc> =
        [1, 2].iter().flat_map(|&id| [0, SLOTS - 1].map(|slot| world.verified_time(id, slot))).collect();
    assert!(
        verified_times.iter().all(|&time| time.millis() >= 1_005_000),
        "both nodes persisted the verified time: {verified_times:?}"
    );
}

#[test]
fn hardly_any_rows_are_sent_besides_those_that_differ() {
    for differing_keys in [1usize, 20, 2_000] {
        let mut world = two_nodes_in_sync(20_000);
        for n in 0..differing_keys {
            let (node, key) = (1 + n as u64 % 2, format!("key-{}", n * 7 % 20_000));
            match n % 3 {
                0 => world.node(node).put(&key, b"newer", version(2_000, 2)),
                1 => world.node(node).delete(&key, version(2_000, 2)),
                _ => world.node(node).put(&format!("new-{n}"), b"only here", version(2_000, 2)),
            }
        }
        world.run_for(Duration::from_secs(15));
        world.run_until_idle(MINUTE * 5);
        world.assert_replicas_equal();
        let rows = world.rows_sent();
        println!(
            "{differing_keys} of 20,000 keys differ: {rows} rows and {} bytes were sent, {:?}",
            world.bytes_sent,
            world.stats()
        );
        assert!(
            rows as f64 <= differing_keys as f64 * 1.1 + 4.0,
            "{rows} rows were sent for {differing_keys} keys that differ"
        );
        let bytes_per_row = world.bytes_sent / differing_keys as u64;
        assert!(bytes_per_row < 2_500, "{bytes_per_row} bytes per differing row");
    }
}

#[test]
fn an_empty_node_receives_all_rows_after_few_range_comparisons() {
    let mut world = World::new(2, 2);
    for n in 0..5_000 {
        world.put(&[1], &format!("key-{n}"), &[7; 32], version(1_000, 1));
    }
    world.run_for(Duration::from_secs(15));
    world.run_until_idle(MINUTE);
    world.assert_replicas_equal();
    assert_eq!(world.rows_sent(), 5_000);
    let ranges_compared = world.stats().ranges_compared;
    assert!(
        ranges_compared < 64,
        "{ranges_compared} ranges were compared, but a range that is empty on one node need not be split"
    );
}

/// Counts the rows sent to an empty node whose two peers both hold the same `key_count` keys. The second peer
/// becomes reachable `delay` after the first.
fn rows_sent_to_empty_node(key_count: u64, delay: Duration) -> u64 {
    let mut world = World::new(3, 3);
    for n in 0..key_count {
        world.put(&[1, 2], &format!("key-{n}"), &[7; 32], version(1_000, 1));
    }
    world.disconnected_nodes = vec![NodeId(2)];
    request_repair(&mut world);
    world.run_for(delay);
    world.disconnected_nodes.clear();
    world.run_until_idle(MINUTE);
    world.assert_replicas_equal();
    world.rows_sent()
}

#[test]
fn a_node_rarely_receives_the_same_missing_row_from_both_of_its_peers() {
    let key_count = 30_000;
    // The whole transfer takes 0.3 s. With these delays, the two sessions either start together, or the
    // second session starts on slots close to those that the first session is comparing at that moment. Both
    // cases make duplicate transfers likely.
    let rows = [0, 60, 130, 170, 220, 260].map(Duration::from_millis).map(|delay| {
        let rows = rows_sent_to_empty_node(key_count, delay);
        assert!(rows <= key_count * 6 / 5, "{rows} rows for {key_count} missing keys, delay {delay:?}");
        rows
    });
    let mean = rows.iter().sum::<u64>() / rows.len() as u64;
    assert!(mean <= key_count * 11 / 10, "{mean} rows on average for {key_count} missing keys");
}

/// The elements of a large collection are grouped into *buckets*, each of which has its own digest.
#[test]
fn only_the_differing_buckets_of_a_large_collection_are_sent() {
    let mut world = World::new(2, 2);
    for node in [1, 2] {
        world.node(node).put_members("set", 0..100_000, true, version(1_000, 1));
    }
    world.node(1).put_members("set", 7..8, false, version(2_000, 1));
    world.node(2).put_members("set", 70..71, false, version(2_000, 2));
    world.node(2).put_members("set", 100_000..100_001, true, version(2_001, 2));
    world.run_for(Duration::from_secs(15));
    world.run_until_idle(MINUTE);
    world.assert_replicas_equal();
    assert_eq!(world.node(1).read("set").elements().map(|set| set.len(ElementKind::Set)), Some(99_999));
    println!("{} rows, {} bytes", world.rows_sent(), world.bytes_sent);
    assert!(world.bytes_sent < 60_000, "{} bytes sent; the whole set has about 4,000,000", world.bytes_sent);
}

#[test]
fn a_large_collection_is_repaired_if_one_node_lacks_most_of_its_elements() {
    let mut world = World::new(2, 2);
    world.node(1).put_members("set", 0..5_000, true, version(1_000, 1));
    world.node(2).put_members("set", 9_000..9_001, true, version(1_001, 2));
    world.run_for(Duration::from_secs(15));
    world.run_until_idle(MINUTE);
    world.assert_replicas_equal();
    assert_eq!(world.node(2).read("set").elements().map(|set| set.len(ElementKind::Set)), Some(5_001));
}

#[test]
fn a_collection_that_needs_several_messages_is_sent_only_once_whichever_node_holds_it() {
    for (holder, receiver) in [(1, 2), (2, 1)] {
        let mut world = World::new(2, 2);
        world.node(holder).put_members("set", 0..90_000, true, version(1_000, 1));
        world.run_for(Duration::from_secs(15));
        world.run_until_idle(MINUTE);
        assert_eq!(
            world.node(receiver).read("set").elements().map(|set| set.len(ElementKind::Set)),
            Some(90_000)
        );
        assert_eq!(world.rows_sent(), 90_000);
    }
}

#[test]
fn a_slot_with_many_keys_and_some_large_values_is_repaired() {
    let mut world = World::new(2, 2);
    for n in 0..1_500 {
        world.put(
            &[1 + n % 2],
            &format!("{{tag}}{n}"),
            &vec![1; if n % 300 == 0 { 400_000 } else { 10 }],
            version(1, 1),
        );
    }
    world.run_for(Duration::from_secs(15));
    world.run_until_idle(MINUTE);
    world.assert_replicas_equal();
    assert_eq!(world.rows_sent(), 1_500);
}

#[test]
fn counter_cells_are_sent_in_both_directions() {
    let mut world = World::new(2, 2);
    world.put(&[1, 2], "n", b"10", version(1, 1));
    world.node(1).put_counter("n", 71, version(1, 1), 5, version(2, 1));
    world.node(2).put_counter("n", 72, version(1, 1), 6, version(3, 2));
    // For the key `m`, node 1 has the newer row, a counter cell. Node 2 has a string value that node 1 lacks,
    // and that value supersedes the counter cell, because the increment was applied to an earlier state of
    // the key (an older *base*).
    world.node(1).put_counter("m", 71, version(0, 0), 5, version(2, 1));
    world.node(2).put("m", b"1", version(1, 2));
    world.run_for(Duration::from_secs(15));
    world.run_until_idle(MINUTE);
    world.assert_replicas_equal();
    // For `n`, node 2 sends its two rows, and node 1 sends back the three rows of the merged record. For `m`,
    // each node sends one row.
    assert_eq!(world.node(1).read("n").counters().count(), 2);
    assert_eq!(
        world.rows_sent(),
        2 + 3 + 1 + 1,
        "each record is sent once in each direction, without the superseded cell"
    );
}

#[test]
fn all_replicas_converge_in_a_larger_cluster() {
    let mut world = World::new(5, 3);
    for n in 0..1_000u64 {
        let key = format!("key-{n}");
        let replicas = world.replicas(&key);
        world.put(
            &replicas[usize::from(key.as_bytes()[key.len() - 1] % 3)..][..1],
            &key,
            b"v",
            version(1_000 + n, 1),
        );
    }
    world.run_for(Duration::from_secs(20));
    world.run_until_idle(MINUTE * 10);
    // A node passes on the rows that it has received only in its next sessions, so repair once more.
    request_repair(&mut world);
    world.run_until_idle(MINUTE * 10);
    world.assert_replicas_equal();
}

#[test]
fn a_session_completes_under_continuous_writes() {
    let mut world = two_nodes_in_sync(2_000);
    let mut n = 0u64;
    world.before_work = Some(Box::new(move |nodes: &BTreeMap<NodeId, Node>, id| {
        for _ in 0..20 {
            n += 1;
            nodes[&id].put(&format!("key-{}", n * 37 % 2_000), b"again", version(10_000 + n, id.0));
        }
    }));
    world.run_for(Duration::from_secs(15));
    world.run_until_idle(MINUTE * 10);
    let ended_sessions: Vec<_> = world.nodes.values().flat_map(|node| node.ended_sessions.clone()).collect();
    assert!(ended_sessions.iter().any(|(_, _, error)| error.is_none()), "{ended_sessions:?}");
    world.before_work = None;
    request_repair(&mut world);
    world.run_until_idle(MINUTE * 10);
    world.assert_replicas_equal();
}

/// Once a slot is verified, both sides hold every row from before the session, regardless of concurrent
/// writes.
#[test]
fn both_replicas_hold_all_rows_from_before_the_verified_time() {
    let mut world = two_nodes_in_sync(500);
    for n in 0..200 {
        world.node(1 + n % 2).put(&format!("key-{n}"), b"old", version(2_000, 1));
    }
    let mut n = 0u64;
    world.before_work = Some(Box::new(move |nodes: &BTreeMap<NodeId, Node>, id| {
        n += 1;
        nodes[&id].put(&format!("key-{}", n * 37 % 500), b"again", version(10_000 + n, id.0));
    }));
    world.run_for(Duration::from_secs(15));
    world.run_until_idle(MINUTE * 10);
    for n in 0..200 {
        let key = format!("key-{n}");
        let slot = KeyRef::new(0, key.as_bytes()).slot();
        assert!(
            world.verified_time(1, slot).millis() > 1_000_000
                && world.verified_time(2, slot).millis() > 1_000_000
        );
        for node in [1, 2] {
            assert!(world.node(node).read(&key).base() >= version(2_000, 1), "{key} on {node}");
        }
    }
}

#[test]
fn the_rate_limit_bounds_the_number_of_records_transferred() {
    let mut world = World::new(2, 2);
    for n in 0..3_000 {
        world.put(&[1], &format!("key-{n}"), b"v", version(1_000, 1));
    }
    let now = world.now;
    [1, 2].into_iter().for_each(|id| world.node(id).core.set_limits(now, MINUTE, 200));
    request_repair(&mut world);
    world.run_for(Duration::from_secs(5));
    let records_sent = (0..3_000).filter(|n| !world.node(2).read(&format!("key-{n}")).is_absent()).count();
    assert!(
        (300..=1_300).contains(&records_sent),
        "{records_sent} records were sent in five seconds at 200 records/s"
    );
    world.run_until_idle(MINUTE);
    world.assert_replicas_equal();
}

#[test]
fn at_most_one_slot_group_is_compared_again_after_a_session_is_interrupted() {
    let mut world = World::new(2, 2);
    for n in 0..4_000 {
        world.put(&[1], &format!("key-{n}"), b"v", version(1_000, 1));
    }
    let now = world.now;
    [1, 2].into_iter().for_each(|id| world.node(id).core.set_limits(now, MINUTE * 10, 1_000));
    request_repair(&mut world);
    world.run_for(Duration::from_millis(2_500));
    let progress = |world: &World| {
        world.nodes.values().flat_map(|node| node.core.status(world.now).pairs).find_map(|pair| {
            match pair.state {
                PairState::Running { completed_slots, total_slots, .. } => {
                    Some((completed_slots, total_slots))
                }
                _ => None,
            }
        })
    };
    let (completed_slots, total_slots) = progress(&world).expect("a session is running");
    assert!(
        completed_slots > 0 && total_slots == usize::from(SLOTS),
        "{completed_slots} of {total_slots} slots are done"
    );
    world.disconnected_nodes = vec![NodeId(2)];
    world.run_for(Duration::from_secs(30));
    assert!(!world.nodes.values().any(|node| node.ended_sessions.iter().any(|(.., error)| error.is_none())));
    let aborted_session = world.nodes.values().find_map(|node| node.ended_sessions.first().copied()).unwrap();
    assert_eq!(aborted_session.2, Some(RepairError::PeerLost));
    world.disconnected_nodes.clear();
    world.run_for(Duration::from_secs(1));
    let (_, remaining_slots) = progress(&world).expect("the session resumes");
    assert!(
        remaining_slots < total_slots - completed_slots + 4_096,
        "too few slots were skipped: {remaining_slots} remain"
    );
    world.run_until_idle(MINUTE);
    world.assert_replicas_equal();
    assert!(world.rows_sent() < 4_300, "{} rows were sent for 4,000 missing keys", world.rows_sent());
}

#[test]
fn recently_verified_slots_are_skipped_after_a_restart() {
    let mut world = two_nodes_in_sync(100);
    world.run_for(Duration::from_secs(40));
    let ranges_compared = world.stats().ranges_compared;
    assert!(ranges_compared > 0);
    [1, 2].into_iter().for_each(|id| world.restart(id));
    world.run_for(Duration::from_secs(60));
    assert_eq!(world.stats().ranges_compared, ranges_compared, "the verified times survive a restart");
    world.run_for(MINUTE * 10);
    assert!(world.stats().ranges_compared > ranges_compared, "the next periodic session runs");
}

#[test]
fn a_slot_counts_as_verified_only_once_its_verified_time_is_persisted() {
    let mut world = two_nodes_in_sync(10);
    [1, 2].into_iter().for_each(|id| world.node(id).fail_saves());
    world.run_for(Duration::from_secs(40));
    assert!(world.stats().ranges_compared > 0);
    assert_eq!([1, 2].map(|id| world.verified_time(id, 0)), [Hlc::ZERO; 2]);
}

#[test]
fn a_peer_restart_aborts_the_session() {
    let mut world = two_nodes_in_sync(3_000);
    request_repair(&mut world);
    world.run_for(Duration::from_millis(4));
    // The initiator is not told that its peer went down, so it can detect the restart only by the new process
    // ID in the peer's replies.
    let responder = responder(&world);
    world.restart(responder);
    world.run_for(Duration::from_secs(1));
    let is_peer_lost = world
        .nodes
        .values()
        .flat_map(|node| &node.ended_sessions)
        .any(|(.., error)| *error == Some(RepairError::PeerLost));
    assert!(is_peer_lost);
    request_repair(&mut world);
    world.run_until_idle(MINUTE);
    world.assert_replicas_equal();
}

#[test]
fn replicas_converge_despite_message_loss() {
    let mut world = World::new(3, 3);
    world.should_drop = |number| hash_sequence_number(number) % 29 == 3;
    for n in 0..300u64 {
        world.put(&[1 + n % 3], &format!("key-{n}"), b"v", version(1_000 + n, 1));
    }
    request_repair(&mut world);
    world.run_until_idle(MINUTE * 60);
    world.should_drop = |_| false;
    for _ in 0..2 {
        request_repair(&mut world);
        world.run_until_idle(MINUTE * 10);
    }
    world.assert_replicas_equal();
}

#[test]
fn marked_slots_are_repaired_promptly_and_their_marks_are_cleared() {
    let mut world = World::new(3, 3);
    world.run_for(MINUTE);
    let session_count =
        |world: &World| world.nodes.values().map(|node| node.ended_sessions.len()).sum::<usize>();
    let sessions_before = session_count(&world);
    for node in [1, 2] {
        world.node(node).put("missed", b"v", version(1_030_000, 1));
        world.node(node).record_dropped_hint("missed", version(1_030_000, 1));
    }
    world.run_for(Duration::from_secs(20));
    assert!(!world.node(3).read("missed").is_absent(), "repair must not wait for the periodic session");
    world.run_for(Duration::from_secs(20));
    world.assert_replicas_equal();
    assert!((1..=3).all(|id| world.node(id).store.repair_marks().unwrap().is_empty()));
    assert!(session_count(&world) - sessions_before <= 6, "too many sessions ran for one marked slot");
}

#[test]
fn marked_slots_are_not_repaired_until_all_replicas_are_up() {
    let mut world = World::new(3, 3);
    world.run_for(MINUTE);
    world.disconnected_nodes = vec![NodeId(3)];
    let sessions_before: usize = world.nodes.values().map(|node| node.ended_sessions.len()).sum();
    for n in 0..50u64 {
        for node in [1, 2] {
            world.node(node).put("missed", b"v", version(1_060_000 + n, 1));
            world.node(node).record_dropped_hint("missed", version(1_060_000 + n, 1));
        }
        world.run_for(Duration::from_secs(5));
    }
    let session_count: usize = world.nodes.values().map(|node| node.ended_sessions.len()).sum();
    assert_eq!(
        session_count, sessions_before,
        "no session may start for a marked slot while one of its replicas is down"
    );
    world.disconnected_nodes.clear();
    world.run_for(Duration::from_secs(30));
    world.assert_replicas_equal();
    assert!((1..=3).all(|id| world.node(id).store.repair_marks().unwrap().is_empty()));
}

#[test]
fn orphaned_rows_are_handed_off_to_their_replicas_and_then_deleted() {
    let mut world = World::new(6, 3);
    world.run_for(MINUTE);
    let (mut orphaned_keys, mut counter_key_count) = (Vec::new(), 0);
    for n in 0..400 {
        let key = format!("key-{n}");
        if world.replicas(&key).contains(&1) {
            continue;
        }
        world.node(1).put(&key, b"v", version(1_060_000, 1));
        if n % 10 == 0 {
            // 1,000 is node 1's own actor ID (see `world::config`).
            world.node(1).put_counter(&key, 1_000, version(1_060_000, 1), 1, version(1_060_001, 1));
            counter_key_count += 1;
        }
        world.node(1).record_dropped_hint(&key, version(1_060_000, 1));
        orphaned_keys.push(key);
    }
    assert!(orphaned_keys.len() > 100 && counter_key_count > 5);
    world.run_for(MINUTE);
    for key in &orphaned_keys {
        for replica in world.replicas(key) {
            assert!(!world.node(replica).read(key).is_absent(), "{key} on {replica}");
        }
    }
    assert_eq!(world.node(1).deleted_records, orphaned_keys.len() - counter_key_count);
    assert!((1..=6).all(|id| world.node(id).store.repair_marks().unwrap().is_empty()));
    world.assert_replicas_equal();
}

#[test]
fn a_fallback_keeps_its_own_sibling_cell_after_the_handoff() {
    let mut world = World::new(6, 3);
    world.run_for(MINUTE);
    let name = (0..400).map(|n| format!("key-{n}")).find(|key| !world.replicas(key).contains(&1)).unwrap();
    // 1,000 is node 1's own actor ID (see `world::config`).
    let (actor, version) = (1_000, version(1_060_000, 1));
    let (mut siblings, mut set) = (SiblingSet::default(), Vec::new());
    siblings.put(Sibling::new(Dot { actor, timestamp: version.hlc.0 }, None, b"v"));
    siblings.encode(&mut set);
    let (key, body) = (KeyRef::new(0, name.as_bytes()), Body::Siblings { base: Version::ZERO, set: &set });
    world.node(1).put_row(&Row { key, cell: Cell::Siblings { actor }, version, expiry: None, body });
    world.node(1).record_dropped_hint(&name, version);
    world.run_for(MINUTE);
    for node in world.replicas(&name).into_iter().chain([1]) {
        assert!(world.node(node).read(&name).has_siblings(), "node {node}");
    }
}

#[test]
fn orphan_handoff_does_not_wait_for_an_expired_member() {
    let mut world = World::new(6, 3);
    world.run_for(MINUTE);
    let names = (0..400).map(|n| format!("key-{n}"));
    let is_replicated_by_node_two =
        |key: &String| !world.replicas(key).contains(&1) && world.replicas(key).contains(&2);
    let orphaned_keys: Vec<String> = names.filter(is_replicated_by_node_two).collect();
    assert!(orphaned_keys.len() > 50);
    for key in &orphaned_keys {
        world.node(1).put(key, b"v", version(1_060_000, 1));
        world.node(1).record_dropped_hint(key, version(1_060_000, 1));
    }
    world.disconnected_nodes.push(NodeId(2));
    world.run_for(10 * MINUTE);
    assert!(!world.node(1).store.repair_marks().unwrap().is_empty(), "the marks stay while node 2 is down");
    world.node(1).core.set_expired_members([NodeId(2)].into());
    world.run_for(2 * MINUTE);
    assert!(world.node(1).store.repair_marks().unwrap().is_empty());
    assert_eq!(world.node(1).deleted_records, orphaned_keys.len());
    for key in &orphaned_keys {
        let live_replicas = world.replicas(key).into_iter().filter(|&replica| replica != 2);
        assert!(live_replicas.into_iter().all(|replica| !world.node(replica).read(key).is_absent()), "{key}");
    }
}

#[test]
fn requests_from_a_non_replica_are_rejected_until_the_rings_agree() {
    let mut world = World::new(4, 2);
    for n in 0..2_000 {
        let key = format!("key-{n}");
        let replicas = world.replicas(&key);
        world.put(&replicas[..1], &key, b"v", version(1_000, 1));
    }
    // Only node 1 gets a different ring, in which it is a replica of every slot.
    let larger_ring = ring(4, 4);
    world.set_ring(1, &larger_ring);
    request_repair(&mut world);
    world.run_for(MINUTE);
    let is_rejected = world
        .node(1)
        .ended_sessions
        .iter()
        .any(|(.., error)| *error == Some(RepairError::Rejected(super::RepairRejection::NotReplica)));
    assert!(is_rejected, "{:?}", world.node(1).ended_sessions);
    let stored_keys = (0..2_000).filter(|n| !world.node(1).read(&format!("key-{n}")).is_absent()).count();
    let owned_keys = (0..2_000).filter(|n| world.replicas(&format!("key-{n}")).contains(&1)).count();
    assert!(
        stored_keys <= owned_keys,
        "node 1 has {stored_keys} keys, but is a replica of only {owned_keys}"
    );
    let original_ring = Arc::clone(&world.ring);
    world.set_ring(1, &original_ring);
    request_repair(&mut world);
    world.run_until_idle(MINUTE * 10);
    world.assert_replicas_equal();
}

#[test]
fn only_requested_slots_are_repaired_if_the_repair_interval_is_zero() {
    let mut world = two_nodes_in_sync(100);
    let now = world.now;
    [1, 2].into_iter().for_each(|id| world.node(id).core.set_limits(now, Duration::ZERO, 1_000));
    world.run_for(MINUTE * 60);
    assert_eq!(world.messages_sent, 0);
    let mut single_slot = SlotSet::default();
    single_slot.insert(77);
    // The responder asks the initiator to start the session.
    let responder = responder(&world);
    assert_eq!(world.node(responder).core.request_repair(&single_slot, RepairMode::Incremental), 1);
    world.run_until_idle(MINUTE);
    world.run_for(Duration::from_secs(20));
    assert!(world.verified_time(responder, 77) > Hlc::ZERO);
    assert_eq!(world.verified_time(responder, 78), Hlc::ZERO);
}
