//! Tests of hint replay (the delivery of missed writes) against an in-memory store. The nodes that missed the
//! writes are called *targets*. Each test decides whether a target replies promptly, replies late or fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::{Body, Cell, Hint, HintStats, Hlc, KeyRef, Record, Row, Store, UnixMillis, Version};
use proptest::prelude::*;

use super::{DeliveredHint, HintedHandoff, REPLAY_RATE_MIN, ReplayConfig, ReplayEffect};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::ring::{Ring, RingMember};
use crate::time::{MonoMicros, Now};

const LOCAL: NodeId = NodeId(1);
const ACTOR: u64 = 11;
const WALL_MS: u64 = 100_000_000;

fn ring(node_count: u64) -> Arc<Ring> {
    let member = |id| RingMember::new(NodeId(id), 16);
    Arc::new(Ring::build(&(1..=node_count).map(member).collect::<Vec<_>>(), 3))
}

/// Generates key names for a ring of `node_count` nodes. If `is_replica` is true, the local node is a replica
/// of each key. Otherwise it is a replica of none.
fn keys(node_count: u64, is_replica: bool) -> impl Iterator<Item = String> {
    let ring = ring(node_count);
    (0..)
        .map(|n| format!("key-{n}"))
        .filter(move |key| ring.is_replica(LOCAL, KeyRef::new(0, key.as_bytes()).slot()) == is_replica)
}

fn version(hlc: u64) -> Version {
    Version { hlc: Hlc(WALL_MS << 16 | hlc), node: 9 }
}

/// A [`HintedHandoff`], its store, and the records that each target has received.
struct World {
    handoff: HintedHandoff,
    store: Store,
    now: Now,
    received: BTreeMap<NodeId, BTreeMap<Vec<u8>, Record>>,
    /// Replays in flight.
    in_flight: Vec<(NodeId, Hint)>,
    other_effects: Vec<ReplayEffect>,
    /// Maximum number of hints that one read from the store returns.
    page_limit: usize,
}

impl World {
    fn new(node_count: u64) -> World {
        World::with_fallback_delay(node_count, Duration::ZERO)
    }

    fn with_fallback_delay(node_count: u64, fallback_delay: Duration) -> World {
        let now = Now { mono: MonoMicros(5_000_000), wall: UnixMillis(WALL_MS) };
        let config = ReplayConfig { fallback_delay, ..ReplayConfig::new(LOCAL, ACTOR) };
        World {
            handoff: HintedHandoff::new(config, ring(node_count), now.mono),
            store: Store::in_memory(),
            now,
            received: BTreeMap::new(),
            in_flight: Vec::new(),
            other_effects: Vec::new(),
            page_limit: usize::MAX,
        }
    }

    /// Stores a row locally, with hints for `targets`.
    fn write(&self, key: &str, hlc: u64, targets: &[NodeId]) {
        let row = Row {
            key: KeyRef::new(0, key.as_bytes()),
            cell: Cell::Register,
            version: version(hlc),
            expiry: None,
            body: Body::Value(b"value"),
        };
        self.write_row(&row, targets);
    }

    fn write_row(&self, row: &Row<'_>, targets: &[NodeId]) {
        let mut batch = self.store.batch();
        batch.push(row);
        for target in targets {
            self.store.add_hint(&mut batch, target.0, row.key, row.version);
        }
        self.store.commit(&mut batch).unwrap();
    }

    fn step(&mut self) {
        let mut effects = Vec::new();
        self.handoff.step(self.now, &self.store.hint_stats(), &mut effects);
        for effect in effects {
            self.perform(effect);
        }
    }

    fn perform(&mut self, effect: ReplayEffect) {
        match effect {
            ReplayEffect::ReadPage { target, after, limit } => {
                let limit = limit.min(self.page_limit);
                let page = self.store.hints_page(target.0, after.as_ref(), limit).unwrap();
                self.handoff.on_page(self.now.mono, target, Some(page));
            }
            ReplayEffect::Replay { target, hint } => self.in_flight.push((target, hint)),
            ReplayEffect::DeleteHints { target, delivered } => {
                let hints: Vec<Hint> = delivered.iter().map(|delivered| delivered.hint.clone()).collect();
                self.store.remove_delivered_hints(target.0, &hints).unwrap();
                for DeliveredHint { hint, record_to_delete } in delivered {
                    if let Some(record) = record_to_delete {
                        self.store.delete_fallback_rows(hint.key(), &record).unwrap();
                    }
                }
                self.handoff.on_hints_deleted(target);
            }
            ReplayEffect::ExpireHints { pass, cutoff, limit } => {
                let pass = self.store.expire_hints(pass, cutoff, limit).unwrap();
                self.handoff.on_expiry_step(self.now.mono, pass);
            }
            ReplayEffect::StopStoringHints { target } => {
                self.store.set_hints_disabled(target.0, true);
                self.other_effects.push(effect);
            }
            ReplayEffect::ResumeStoringHints { target } => {
                self.store.set_hints_disabled(target.0, false);
                self.other_effects.push(effect);
            }
        }
    }

    /// Completes the oldest replay in flight.
    fn complete_replay(&mut self, is_acknowledged: bool) {
        let (target, hint) = self.in_flight.remove(0);
        let record = is_acknowledged.then(|| self.store.read(hint.key()).unwrap());
        if let Some(record) = &record {
            let received = self.received.entry(target).or_default().entry(hint.key.clone()).or_default();
            *received = received.merge(record);
        }
        let outcome =
            record.map_or(Outcome::Failed(Failure::Timeout { needed: 1, acked: 0 }), Outcome::Replayed);
        self.handoff.on_response(self.now.mono, target, hint, outcome);
    }

    fn advance_time(&mut self, ms: u64) {
        self.now.mono = self.now.mono.plus_millis(ms);
        self.now.wall = UnixMillis(self.now.wall.0 + ms);
    }

    /// Runs `step_count` steps of 10 ms each, acknowledging every replay.
    fn run(&mut self, step_count: usize) {
        for _ in 0..step_count {
            self.advance_time(10);
            self.step();
            while !self.in_flight.is_empty() {
                self.complete_replay(true);
            }
        }
    }

    fn pending_hints(&self) -> u64 {
        self.store.hint_stats().iter().map(|stat| stat.keys).sum()
    }
}

#[test]
fn nothing_is_replayed_to_a_target_that_is_down() {
    let mut world = World::new(5);
    world.write("a", 1, &[NodeId(2)]);
    world.run(100);
    assert_eq!((world.pending_hints(), world.received.len()), (1, 0));
    world.handoff.peer_up(NodeId(2));
    world.run(10);
    assert_eq!(world.pending_hints(), 0);
    assert_eq!(world.received[&NodeId(2)][&b"a"[..]].base(), version(1));
}

#[test]
fn a_hint_is_kept_until_the_target_has_acknowledged_the_record() {
    let mut world = World::new(5);
    world.write("a", 1, &[NodeId(2)]);
    world.handoff.peer_up(NodeId(2));
    world.advance_time(10);
    world.step();
    world.step();
    assert_eq!((world.in_flight.len(), world.pending_hints()), (1, 1), "the hint is kept during replay");
    world.complete_replay(false);
    world.advance_time(900);
    world.step();
    assert_eq!((world.in_flight.len(), world.pending_hints()), (0, 1), "no retry during the backoff");
    world.advance_time(200);
    world.step();
    world.step();
    assert_eq!(world.in_flight.len(), 1);
    world.complete_replay(true);
    world.step();
    assert_eq!(world.pending_hints(), 0);
}

#[test]
fn a_key_is_replayed_again_if_the_target_misses_a_newer_row_during_the_replay() {
    let mut world = World::new(5);
    world.write("a", 1, &[NodeId(2)]);
    world.handoff.peer_up(NodeId(2));
    world.advance_time(10);
    world.step();
    world.step();
    // The target acknowledges the first row. Before the hint is deleted, the target misses a second row.
    world.complete_replay(true);
    world.write("a", 2, &[NodeId(2)]);
    world.step();
    assert_eq!(world.pending_hints(), 1, "the hint now refers to the newer row");
    world.run(10);
    assert_eq!(world.pending_hints(), 0);
    assert_eq!(world.received[&NodeId(2)][&b"a"[..]].base(), version(2));
}

#[test]
fn the_rate_limit_applies_in_total_and_per_target() {
    let mut world = World::new(5);
    for n in 0..2_000 {
        world.write(&format!("key-{n}"), n, &[NodeId(2), NodeId(3)]);
    }
    world.handoff.set_limits(500, Duration::from_secs(3_600));
    world.handoff.peer_up(NodeId(2));
    world.handoff.peer_up(NodeId(3));
    // A node sends to each target at no more than the rate divided by the number of other members, here four.
    world.run(200);
    for node in [2, 3] {
        let count = world.received[&NodeId(node)].len();
        assert!((225..=265).contains(&count), "expected 2 s at 500 / 4 keys/s, but got {count} keys");
    }
    let status = world.handoff.status(world.now, &world.store.hint_stats());
    assert!(status.iter().all(|target| (100..=150).contains(&target.rate)), "{status:?}");
    // In a cluster of three, each of the two targets gets half of the rate, so together they use all of it.
    world.handoff.set_ring(ring(3));
    let received_before: usize = world.received.values().map(BTreeMap::len).sum();
    world.run(200);
    let counts = [2, 3].map(|node| world.received[&NodeId(node)].len());
    let total = counts[0] + counts[1] - received_before;
    assert!((900..=1_050).contains(&total), "expected 2 s at 500 keys/s, but got {total} keys");
    assert!(counts[0].abs_diff(counts[1]) < 100, "targets are served round-robin: {counts:?}");
}

#[test]
fn the_burst_after_an_idle_period_is_limited() {
    let mut world = World::new(5);
    for n in 0..1_000 {
        world.write(&format!("key-{n}"), n, &[NodeId(2), NodeId(3), NodeId(4)]);
    }
    world.advance_time(3_600_000);
    for node in [2, 3, 4] {
        world.handoff.peer_up(NodeId(node));
    }
    world.step();
    world.step();
    assert!(world.in_flight.len() <= 3 * 32, "{}", world.in_flight.len());
    while !world.in_flight.is_empty() {
        world.complete_replay(true);
    }
    (0..100).for_each(|_| {
        world.step();
        while !world.in_flight.is_empty() {
            world.complete_replay(true);
        }
    });
    let replayed: usize = world.received.values().map(BTreeMap::len).sum();
    assert!(replayed <= REPLAY_RATE_MIN as usize / 10, "a burst of {replayed} keys");
}

#[test]
fn a_failing_target_does_not_block_replay_to_another_target() {
    let mut world = World::new(5);
    for n in 0..300 {
        world.write(&format!("key-{n}"), n, &[NodeId(2), NodeId(3)]);
    }
    world.handoff.peer_up(NodeId(2));
    world.handoff.peer_up(NodeId(3));
    for _ in 0..200 {
        world.advance_time(10);
        world.step();
        while let Some((target, _)) = world.in_flight.first() {
            let is_healthy = *target == NodeId(3);
            world.complete_replay(is_healthy);
        }
    }
    assert_eq!(world.received[&NodeId(3)].len(), 300);
    assert!(!world.received.contains_key(&NodeId(2)));
    world.run(7_000);
    assert_eq!((world.pending_hints(), world.received[&NodeId(2)].len()), (0, 300));
}

#[test]
fn a_fallback_deletes_its_rows_after_delivery_but_a_replica_keeps_them() {
    let mut world = World::new(8);
    let fallback_key = keys(8, false).next().unwrap();
    let owned_key = keys(8, true).next().unwrap();
    world.write(&fallback_key, 1, &[NodeId(2), NodeId(3)]);
    world.write(&owned_key, 1, &[NodeId(2)]);
    world.handoff.peer_up(NodeId(2));
    world.run(10);
    let read = |world: &World, key: &str| world.store.read(KeyRef::new(0, key.as_bytes())).unwrap();
    assert!(!read(&world, &fallback_key).is_absent(), "another replica still lacks the row");
    world.handoff.peer_up(NodeId(3));
    world.run(10);
    assert_eq!(world.pending_hints(), 0);
    assert!(read(&world, &fallback_key).is_absent());
    assert!(!read(&world, &owned_key).is_absent());
    assert_eq!(world.store.hint_counts().fallback_keys_deleted, 1);
}

/// For some time after a write, its coordinator may still ask a fallback to store a hint for another replica
/// that has not responded. The fallback needs the row to deliver that hint, so it must keep the row until
/// `fallback_delay` has passed. Delivery to the target must not wait that long, because STRICT reads never
/// ask fallbacks, and so cannot see the fallback's copy.
#[test]
fn fallback_rows_are_delivered_at_once_but_deleted_only_after_the_fallback_delay() {
    let mut world = World::with_fallback_delay(8, Duration::from_secs(10));
    let fallback_keys: Vec<String> = keys(8, false).take(2).collect();
    let owned_key = keys(8, true).next().unwrap();
    world.write(&fallback_keys[0], 1, &[NodeId(2)]);
    world.write(&owned_key, 1, &[NodeId(2)]);
    world.handoff.peer_up(NodeId(2));
    world.run(600);
    assert_eq!((world.received[&NodeId(2)].len(), world.pending_hints()), (2, 1));
    assert_eq!(world.store.hint_counts().fallback_keys_deleted, 0);
    world.received.clear();
    world.run(100);
    assert!(world.received.is_empty(), "a retained hint is not replayed again during the delay");
    world.write(&fallback_keys[1], 2, &[NodeId(2)]);
    world.run(500);
    assert_eq!((world.received[&NodeId(2)].len(), world.pending_hints()), (2, 1), "the new hint is kept");
    // The hint is stored again, which restarts its fallback delay.
    world.write(&fallback_keys[1], 1, &[NodeId(2)]);
    world.run(800);
    assert_eq!(world.pending_hints(), 1);
    world.run(500);
    assert_eq!((world.pending_hints(), world.store.hint_counts().fallback_keys_deleted), (0, 2));
}

#[test]
fn a_fallback_keeps_a_delivered_record_that_contains_its_own_counter_cell() {
    let mut world = World::new(8);
    let names: Vec<String> = keys(8, false).take(2).collect();
    for (name, actor) in names.iter().zip([ACTOR, ACTOR + 1]) {
        let row = Row {
            key: KeyRef::new(0, name.as_bytes()),
            cell: Cell::Counter { actor },
            version: version(1),
            expiry: None,
            body: Body::Counter { base: Version::ZERO, sum: 5 },
        };
        world.write_row(&row, &[NodeId(2)]);
    }
    world.handoff.peer_up(NodeId(2));
    world.run(10);
    assert_eq!(world.pending_hints(), 0);
    let is_absent = |name: &String| world.store.read(KeyRef::new(0, name.as_bytes())).unwrap().is_absent();
    assert_eq!([is_absent(&names[0]), is_absent(&names[1])], [false, true]);
}

#[test]
fn no_rows_are_deleted_while_the_ring_is_empty() {
    let mut world = World::new(8);
    world.handoff.set_ring(Arc::new(Ring::empty()));
    world.write("a", 1, &[NodeId(2)]);
    world.handoff.peer_up(NodeId(2));
    world.run(10);
    assert_eq!((world.pending_hints(), world.store.hint_counts().fallback_keys_deleted), (0, 0));
}

#[test]
fn hints_for_a_node_that_is_down_too_long_are_dropped_and_their_slots_are_marked_for_repair() {
    let mut world = World::new(5);
    world.handoff.set_limits(2_000, Duration::from_secs(60));
    world.handoff.peer_up(NodeId(3));
    world.write("old", 1, &[NodeId(2)]);
    world.advance_time(59_000);
    world.step();
    assert!(world.other_effects.is_empty());
    world.advance_time(2_000);
    world.step();
    world.step();
    assert_eq!(
        world.other_effects,
        [ReplayEffect::StopStoringHints { target: NodeId(2) }],
        "a peer that was never seen counts as down since startup"
    );
    assert_eq!((world.pending_hints(), world.store.hint_counts().expired), (0, 1));
    world.write("new", 2, &[NodeId(2), NodeId(3)]);
    assert_eq!((world.pending_hints(), world.store.hint_counts().dropped), (1, 1));
    let marked_slots: Vec<u16> =
        world.store.repair_marks().unwrap().into_iter().map(|(slot, _)| slot).collect();
    let mut expected = ["old", "new"].map(|key| KeyRef::new(0, key.as_bytes()).slot());
    expected.sort_unstable();
    assert_eq!(marked_slots, expected);
    world.handoff.peer_up(NodeId(2));
    world.step();
    assert_eq!(world.other_effects.last(), Some(&ReplayEffect::ResumeStoringHints { target: NodeId(2) }));
    world.write("newer", 3, &[NodeId(2)]);
    assert!(world.store.hint_stats().iter().any(|stat: &HintStats| stat.target == 2));
}

#[test]
fn hints_for_a_departed_node_are_dropped_and_their_slots_are_marked_for_repair() {
    let mut world = World::new(5);
    world.write("a", 1, &[NodeId(2), NodeId(5)]);
    world.step();
    assert_eq!(world.pending_hints(), 2);
    world.handoff.set_ring(ring(4));
    world.step();
    assert_eq!((world.pending_hints(), world.store.repair_marks().unwrap().len()), (1, 1));
}

#[test]
fn a_flapping_link_causes_exponential_backoff() {
    let mut world = World::new(3);
    let target = NodeId(2);
    world.write("k", 1, &[target]);
    let mut attempts = Vec::new();
    for second in 0..120 {
        // The link comes up every second, and drops whatever is sent on it.
        world.handoff.peer_up(target);
        world.step();
        world.step();
        if !world.in_flight.is_empty() {
            attempts.push(second);
            world.complete_replay(false);
        }
        world.handoff.peer_down(world.now.mono, target);
        world.advance_time(1_000);
    }
    assert_eq!(attempts, [1, 2, 4, 8, 16, 32, 64], "the backoff starts at 1 s and doubles each time");
    world.handoff.peer_up(target);
    for _ in 0..10 {
        world.step();
        if !world.in_flight.is_empty() {
            world.complete_replay(true);
        }
        world.advance_time(1_000);
    }
    assert!(world.received.contains_key(&target), "replay resumes within a minute of the last failure");
}

#[test]
fn replay_resumes_at_once_after_a_partition_that_the_failure_detector_has_not_reported() {
    let mut world = World::new(3);
    world.write("k", 1, &[NodeId(2)]);
    world.handoff.peer_up(NodeId(2));
    let mut attempt_count = 0;
    for _ in 0..800 {
        world.advance_time(10);
        world.step();
        for (target, hint) in std::mem::take(&mut world.in_flight) {
            let outcome = Outcome::Failed(Failure::Unavailable { needed: 1, alive: 0 });
            world.handoff.on_response(world.now.mono, target, hint, outcome);
            attempt_count += 1;
        }
    }
    assert!((1..=40).contains(&attempt_count), "{attempt_count} attempts in 8 s");
    world.run(30);
    assert_eq!(world.pending_hints(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    /// In any order of writes, failures and target restarts, every target eventually has the newest row of
    /// each key that it missed, no hint remains, and no hint is ever deleted while its target lacks the row.
    #[test]
    fn every_target_eventually_receives_all_missed_rows(
        script in prop::collection::vec((0..10u8, 0..12u64, 2..5u64), 1..120),
        page_limit in 1..40usize,
    ) {
        let mut world = World::new(7);
        world.page_limit = page_limit;
        let mut missed: BTreeMap<(NodeId, Vec<u8>), Version> = BTreeMap::new();
        for (step_index, (action, key, node)) in script.into_iter().enumerate() {
            let target = NodeId(node);
            match action {
                0..4 => {
                    let name = format!("key-{key}");
                    world.write(&name, step_index as u64, &[target]);
                    missed.insert((target, name.into_bytes()), version(step_index as u64));
                }
                4 => world.handoff.peer_up(target),
                5 => world.handoff.peer_down(world.now.mono, target),
                6..8 if !world.in_flight.is_empty() => world.complete_replay(action == 6),
                _ => {
                    world.advance_time(u64::from(action) * 100);
                    world.step();
                }
            }
            for ((target, key), version) in &missed {
                let has_row = world.received.get(target).and_then(|received| received.get(key)).is_some_and(|r| r.base() >= *version);
                let hints = world.store.hints_page(target.0, None, usize::MAX).unwrap();
                prop_assert!(has_row || hints.iter().any(|hint| hint.key == *key), "a hint was deleted too early");
            }
        }
        while !world.in_flight.is_empty() {
            world.complete_replay(false);
        }
        for node in 2..5 {
            world.handoff.peer_up(NodeId(node));
        }
        world.run(8_000);
        prop_assert_eq!(world.pending_hints(), 0);
    }
}
