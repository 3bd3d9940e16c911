//! Tests that neither a lost message nor a hybrid logical clock that is ahead of real time holds up
//! anti-entropy.

use std::time::Duration;

use gyre_storage::Hlc;

use super::world::{World, version};
use super::{MINUTE, request_repair, responder, two_nodes_in_sync};
use crate::node::NodeId;
use crate::repair::{REPAIR_INTERVAL_DEFAULT, RepairEffect, RepairMessage, RepairWork};
use crate::time::UnixMillis;

#[test]
fn a_session_survives_the_loss_of_a_request_or_a_reply() {
    let drop_rules: [fn(u64) -> bool; 2] = [|number| number == 3, |number| number == 4];
    for should_drop in drop_rules {
        let mut world = two_nodes_in_sync(100);
        world.put(&[1], "missing", b"v", version(2_000, 1));
        world.should_drop = should_drop;
        request_repair(&mut world);
        world.run_until_idle(Duration::from_secs(10));
        world.assert_replicas_equal();
        let mut sessions = world.nodes.values().flat_map(|node| &node.ended_sessions);
        assert!(sessions.all(|(.., error)| error.is_none()));
    }
}

#[test]
fn a_handoff_of_orphaned_rows_survives_the_loss_of_a_request() {
    let mut world = World::new(6, 3);
    world.run_for(MINUTE);
    let key = (0..100).map(|n| format!("key-{n}")).find(|key| !world.replicas(key).contains(&1)).unwrap();
    world.node(1).put(&key, b"v", version(1_060_000, 1));
    world.node(1).record_dropped_hint(&key, version(1_060_000, 1));
    (world.messages_sent, world.should_drop) = (0, |number| number == 1);
    world.run_for(Duration::from_secs(15));
    assert_eq!(world.node(1).deleted_records, 1);
}

#[test]
fn a_retransmitted_request_is_ignored_while_the_original_is_running() {
    let mut world = two_nodes_in_sync(0);
    // Let time pass, so that the rate limiter allows the request to run immediately.
    world.run_for(Duration::from_secs(1));
    let (now, responder) = (world.now, responder(&world));
    let (mut request, mut effects) = (Vec::new(), Vec::new());
    RepairMessage::Request { id: 7, work: RepairWork::Mark(vec![(0, Hlc::ZERO)]) }.encode(&mut request);
    for _ in 0..2 {
        let core = &mut world.node(responder).core;
        core.receive(now, Hlc::ZERO, NodeId(3 - responder), &request, &mut effects).unwrap();
    }
    assert!(matches!(effects[..], [RepairEffect::Work { .. }]), "{effects:?}");
}

#[test]
fn periodic_sessions_continue_while_the_hybrid_clocks_are_ahead_of_real_time() {
    let mut world = two_nodes_in_sync(10);
    let next_day = UnixMillis(world.wall_time().0 + 86_400_000);
    for id in [1, 2] {
        world.node(id).clock.stamp(next_day);
    }
    world.run_for(MINUTE);
    world.put(&[1], "missing", b"v", version(2_000, 1));
    world.run_for(REPAIR_INTERVAL_DEFAULT);
    world.assert_replicas_equal();
}
