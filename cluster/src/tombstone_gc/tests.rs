//! Tests of tombstone GC on several replicas with in-memory stores. Some of the tests simulate failures. The
//! [parent module](super) explains verified times, retention floors and the three phases of a GC watermark
//! (`hidden`, `confirmed` and `purgeable`).

use gyre_storage::{Body, Cell, KeyRef, PurgeStep, Record, Row, SlotRange, Store, Version};

use super::retention::{NodeAndActor, compute_floor};
use super::*;
use crate::actor::Actor;
use crate::ring::RingMember;
use crate::time::UnixMillis;

/// The wall clock at the start of a test: one year after the Unix epoch.
const START_MS: u64 = 365 * 86_400_000;
const GRACE: Duration = Duration::from_secs(600);
/// The grace period, in milliseconds.
const GRACE_MS: u64 = 600_000;
const REPAIR_INTERVAL_MS: u64 = 300_000;
const ALL_SLOTS: SlotRange = SlotRange { first: 0, last: SLOTS - 1 };

fn ring(node_count: u64, replication_factor: usize) -> Arc<Ring> {
    let member = |id| RingMember::new(NodeId(id), 8);
    Arc::new(Ring::build(&(1..=node_count).map(member).collect::<Vec<_>>(), replication_factor))
}

struct Replica {
    store: Store,
    core: TombstoneGc,
    verified_times: VerifiedTimes,
}

/// A cluster in which messages and storage operations take no time.
struct World {
    ring: Arc<Ring>,
    now_ms: u64,
    replicas: BTreeMap<NodeId, Replica>,
    retention_floors: BTreeMap<NodeId, Hlc>,
    down_nodes: BTreeSet<NodeId>,
    /// A node whose attempts to remove rows fail.
    node_with_failing_removal: Option<NodeId>,
}

impl World {
    fn new(node_count: u64, replication_factor: usize) -> World {
        let ring = ring(node_count, replication_factor);
        let replica = |id| {
            let store = Store::in_memory();
            let no_watermarks = |_| GcWatermark::default();
            let core = TombstoneGc::new(
                NodeId(id),
                GRACE,
                Arc::clone(&ring),
                no_watermarks,
                MonoMicros(0),
                clock(0),
            );
            (NodeId(id), Replica { store, core, verified_times: VerifiedTimes::default() })
        };
        let replicas = (1..=node_count).map(replica).collect();
        World {
            ring: Arc::clone(&ring),
            now_ms: 0,
            replicas,
            retention_floors: BTreeMap::new(),
            down_nodes: BTreeSet::new(),
            node_with_failing_removal: None,
        }
    }

    fn now(&self) -> Now {
        Now { mono: MonoMicros(self.now_ms * 1_000), wall: UnixMillis(START_MS + self.now_ms) }
    }

    fn is_up(&self, node: NodeId) -> bool {
        !self.down_nodes.contains(&node)
    }

    /// Makes every node that is up and not in `excluded` complete anti-entropy and publish its retention
    /// floor.
    fn repair(&mut self, excluded: &[u64]) {
        let is_included = |node: &NodeId| self.is_up(*node) && !excluded.contains(&node.0);
        let included: Vec<NodeId> = self.replicas.keys().copied().filter(is_included).collect();
        for &node in &included {
            self.retention_floors.insert(node, clock(self.now_ms));
            for &peer in included.iter().filter(|&&peer| peer != node) {
                let at = clock(self.now_ms);
                self.replicas.get_mut(&node).unwrap().verified_times.record(peer, &[ALL_SLOTS], at);
            }
        }
    }

    /// Advances time by `ms` milliseconds, in steps of one second, with periodic anti-entropy among the nodes
    /// that are not in `excluded`.
    fn run(&mut self, ms: u64, excluded: &[u64]) {
        for _ in 0..ms / 1_000 {
            self.now_ms += 1_000;
            if self.now_ms.is_multiple_of(REPAIR_INTERVAL_MS) {
                self.repair(excluded);
            }
            let nodes: Vec<NodeId> = self.replicas.keys().copied().filter(|&node| self.is_up(node)).collect();
            for node in nodes {
                self.step(node);
            }
        }
    }

    fn step(&mut self, node: NodeId) {
        let (now, retention_floors) = (self.now(), self.retention_floors.clone());
        for _ in 0..1_000 {
            let mut effects = Vec::new();
            let Replica { core, verified_times, .. } = self.replicas.get_mut(&node).unwrap();
            core.step(now, verified_times, &retention_floors, &mut effects);
            if effects.is_empty() {
                return;
            }
            for effect in effects {
                self.perform(node, effect);
            }
        }
    }

    fn perform(&mut self, node: NodeId, effect: GcEffect) {
        let mono = self.now().mono;
        match effect {
            GcEffect::Send { to, bytes } if self.is_up(to) => {
                self.replicas.get_mut(&to).unwrap().core.receive(mono, node, &bytes).unwrap();
            }
            GcEffect::Send { .. } => {}
            GcEffect::RaiseWatermarks(raised) => {
                let at = clock(self.now_ms);
                let Replica { store, core, .. } = self.replicas.get_mut(&node).unwrap();
                store.raise_gc_watermarks(&raised).unwrap();
                core.on_watermarks_raised(mono, at, true);
            }
            GcEffect::Purge { slots, keys_max } => {
                let Replica { store, core, .. } = self.replicas.get_mut(&node).unwrap();
                let succeeds = self.node_with_failing_removal != Some(node);
                let steps = succeeds.then(|| store.purge_slots(&slots, keys_max).unwrap());
                core.on_purged(mono, Duration::ZERO, steps);
            }
        }
    }

    /// Stores a row of `key` on each of `nodes`. The row is a tombstone if `value` is `None`.
    fn put(&self, nodes: &[u64], key: &[u8], at_ms: u64, value: Option<&[u8]>) {
        for node in nodes {
            let store = &self.replicas[&NodeId(*node)].store;
            let mut batch = store.batch();
            batch.push(&Row {
                key: KeyRef::new(0, key),
                cell: Cell::Register,
                version: Version { hlc: clock(at_ms), node: 1 },
                expiry: None,
                body: value.map_or(Body::Tombstone, Body::Value),
            });
            store.commit(&mut batch).unwrap();
        }
    }

    /// Whether `node` has rows of `key` on its disk.
    fn has_rows(&self, node: u64, key: &[u8]) -> bool {
        let store = &self.replicas[&NodeId(node)].store;
        let slot = u64::from(KeyRef::new(0, key).slot());
        let page = store.scan(None, slot << 18, (slot + 1) << 18, 100, 1 << 20, true).unwrap();
        page.entries.iter().any(|(_, name, _)| name == key)
    }

    fn watermark(&self, node: u64, key: &[u8]) -> GcWatermark {
        self.replicas[&NodeId(node)].store.gc_watermark(KeyRef::new(0, key).slot())
    }
}

/// The HLC timestamp `at_ms` milliseconds after the start of the test.
fn clock(at_ms: u64) -> Hlc {
    Hlc::from_millis(START_MS + at_ms)
}

#[test]
fn a_tombstone_is_purged_once_it_is_old_and_on_all_replicas() {
    let mut world = World::new(3, 3);
    world.put(&[1, 2, 3], b"k", 0, Some(b"v"));
    world.put(&[1, 2, 3], b"k", 1, None);
    world.put(&[1, 2, 3], b"live", 2, Some(b"v"));
    world.run(GRACE_MS, &[]);
    assert!((1..=3).all(|node| world.has_rows(node, b"k")), "the tombstone is kept for the grace period");
    world.run(2 * GRACE_MS, &[]);
    for node in 1..=3 {
        assert!(!world.has_rows(node, b"k") && world.has_rows(node, b"live"));
        assert_eq!(
            world.watermark(node, b"k"),
            world.watermark(1, b"k"),
            "all replicas have the same watermarks"
        );
    }
    let status = world.replicas[&NodeId(1)].core.status();
    assert_eq!((status.keys_purged, status.rows_purged, status.slots_to_purge), (1, 2, 0));
    assert!(
        status.unresponsive_replicas.is_empty()
            && status.members_with_old_data.is_empty()
            && status.oldest_watermark > Hlc::ZERO
    );
}

#[test]
fn no_node_is_reported_as_blocking_gc_within_the_first_grace_period() {
    let mut world = World::new(3, 3);
    // No node has run anti-entropy or published a retention floor yet.
    world.run(GRACE_MS / 2, &[1, 2, 3]);
    assert_eq!(world.replicas[&NodeId(1)].core.status().blocked_by(), []);
    world.run(GRACE_MS, &[1, 2, 3]);
    assert_eq!(world.replicas[&NodeId(1)].core.status().blocked_by(), [1, 2, 3].map(NodeId));
}

#[test]
fn a_replica_that_is_down_or_runs_no_anti_entropy_blocks_the_watermark() {
    for is_down in [true, false] {
        let mut world = World::new(3, 3);
        world.put(&[1, 2], b"k", 2 * GRACE_MS, None);
        world.run(GRACE_MS, &[]);
        if is_down {
            world.down_nodes.insert(NodeId(3));
        }
        world.run(5 * GRACE_MS, &[3]);
        let blocked_watermark = world.watermark(1, b"k");
        assert!((1..=2).all(|node| world.has_rows(node, b"k")), "{blocked_watermark:?}");
        assert!(blocked_watermark.hidden <= clock(GRACE_MS));
        let status = world.replicas[&NodeId(1)].core.status();
        assert_eq!(status.members_with_old_data, [NodeId(3)]);
        assert_eq!(status.unresponsive_replicas, if is_down { vec![NodeId(3)] } else { Vec::new() });
        // The replica returns and catches up with the others.
        world.down_nodes.clear();
        world.put(&[3], b"k", 2 * GRACE_MS, None);
        world.run(3 * GRACE_MS, &[]);
        assert!((1..=3).all(|node| !world.has_rows(node, b"k")));
    }
}

/// Node 1 learns of the gaps only from the reports of the other two nodes.
#[test]
fn an_unverified_slot_keeps_its_watermark_while_its_neighbors_advance() {
    let mut world = World::new(3, 3);
    let is_verified = |slot: u16| !slot.is_multiple_of(101);
    let ranges_with_gaps: Vec<SlotRange> =
        (1..SLOTS).step_by(101).map(|first| SlotRange { first, last: (first + 99).min(SLOTS - 1) }).collect();
    world.now_ms = 3 * GRACE_MS;
    world.repair(&[2]);
    world.repair(&[3]);
    for (node, peer) in [(2, 3), (3, 2)] {
        let verified_times = &mut world.replicas.get_mut(&NodeId(node)).unwrap().verified_times;
        verified_times.record(NodeId(peer), &ranges_with_gaps, clock(world.now_ms));
    }
    world.run(300_000, &[1, 2, 3]);
    for (node, replica) in &world.replicas {
        for slot in 0..SLOTS {
            assert_eq!(
                replica.store.gc_watermark(slot).hidden > Hlc::ZERO,
                is_verified(slot),
                "slot {slot} on {node:?}"
            );
        }
    }
}

#[test]
fn a_non_replica_that_holds_old_rows_blocks_the_watermark() {
    let mut world = World::new(5, 3);
    let replicas: Vec<u64> =
        world.ring.replicas(KeyRef::new(0, b"k").slot()).iter().map(|node| node.0).collect();
    let non_replica = (1..=5).find(|node| !replicas.contains(node)).unwrap();
    world.put(&replicas, b"k", 0, None);
    for _ in 0..150 {
        world.run(20_000, &[]);
        world.retention_floors.insert(NodeId(non_replica), Hlc::ZERO);
    }
    assert!(replicas.iter().all(|&node| world.has_rows(node, b"k")));
    world.run(3 * GRACE_MS, &[]);
    assert!(replicas.iter().all(|&node| !world.has_rows(node, b"k")));
}

#[test]
fn a_hidden_tombstone_is_purged_only_after_another_anti_entropy_session() {
    let mut world = World::new(3, 3);
    world.put(&[1, 2, 3], b"k", 0, None);
    world.repair(&[]);
    world.now_ms = 3 * GRACE_MS;
    // The tombstone is old enough, but the verified times are still from the start of the test.
    for node in 1..=3 {
        world.retention_floors.insert(NodeId(node), clock(world.now_ms));
    }
    world.run(60_000, &[]);
    assert!(world.watermark(1, b"k").hidden < clock(0));
    // The current watermark is older than the tombstone. The first of the two anti-entropy sessions below
    // lets the current watermark reach the `purgeable` phase. Only then can `hidden` advance past the
    // tombstone.
    world.repair(&[]);
    world.run(60_000, &[]);
    world.repair(&[]);
    world.run(150_000, &[]);
    let watermark = world.watermark(1, b"k");
    assert!(
        watermark.hidden > clock(0)
            && watermark.confirmed == watermark.hidden
            && watermark.purgeable < clock(0),
        "{watermark:?}"
    );
    assert!(world.has_rows(1, b"k"));
    world.run(250_000, &[]);
    assert!(world.watermark(1, b"k").purgeable >= watermark.hidden);
    assert!(!world.has_rows(1, b"k"));
}

#[test]
fn a_restarted_node_resumes_purging() {
    let mut world = World::new(1, 3);
    world.put(&[1], b"k", 0, None);
    let slot = KeyRef::new(0, b"k").slot();
    let timestamp = clock(1);
    let Replica { store, core, .. } = world.replicas.get_mut(&NodeId(1)).unwrap();
    let watermark = GcWatermark { hidden: timestamp, confirmed: timestamp, purgeable: timestamp };
    store.raise_gc_watermarks(&[(slot, watermark)]).unwrap();
    let watermarks = |slot| store.gc_watermark(slot);
    *core = TombstoneGc::new(NodeId(1), GRACE, Arc::clone(&world.ring), watermarks, MonoMicros(0), clock(0));
    world.run(5_000, &[]);
    assert!(!world.has_rows(1, b"k"));
}

#[test]
fn a_single_node_purges_tombstones_without_peers() {
    let mut world = World::new(1, 3);
    world.put(&[1], b"k", 0, None);
    world.run(3 * GRACE_MS, &[]);
    assert!(!world.has_rows(1, b"k"));
}

#[test]
fn only_recent_reports_from_live_peers_count_and_failed_storage_operations_make_no_progress() {
    let ring = ring(2, 2);
    let no_watermarks = |_| GcWatermark::default();
    let mut core = TombstoneGc::new(NodeId(1), GRACE, ring, no_watermarks, MonoMicros(0), clock(0));
    assert!(core.receive(MonoMicros(0), NodeId(2), b"x").is_err());
    let progress = SlotGcProgress { verified_time: clock(9), hidden: clock(8), settled: clock(7) };
    let ranges = [
        RangeGcProgress { first_slot: 0, last_slot: 5, progress },
        RangeGcProgress { first_slot: 9, last_slot: 9, progress },
    ];
    let message = GcMessage { report_number: 1, part_index: 0, is_last: true, ranges: ranges.to_vec() };
    core.receive(MonoMicros(0), NodeId(3), &message.encode()).unwrap();
    core.receive(MonoMicros(0), NodeId(1), &message.encode()).unwrap();
    assert_eq!(core.peer_reports.get(MonoMicros(0), NodeId(2), 4), None);
    core.receive(MonoMicros(0), NodeId(2), &message.encode()).unwrap();
    assert_eq!(core.peer_reports.get(MonoMicros(0), NodeId(2), 4), Some(progress));
    assert_eq!(core.peer_reports.get(MonoMicros(0), NodeId(2), 6), None);
    assert_eq!(core.peer_reports.get(MonoMicros(0) + reports::REPORT_TTL * 2, NodeId(2), 4), None);
    core.peer_down(NodeId(2));
    assert_eq!(core.peer_reports.get(MonoMicros(0), NodeId(2), 4), None);
    // The store fails, first when it persists a watermark and then when it removes rows.
    core.pending_watermarks = Some(vec![(0, GcWatermark { hidden: clock(1), ..GcWatermark::default() })]);
    core.on_watermarks_raised(MonoMicros(0), clock(0), false);
    assert_eq!(core.slot_states[0].watermark, GcWatermark::default());
    core.pending_passes.insert(3, RemovalPass::new(clock(1)));
    core.removal_state = RemovalState::Running { passes: vec![(3, RemovalPass::new(clock(1)))] };
    core.on_purged(MonoMicros(0), Duration::ZERO, None);
    assert!(core.pending_passes.contains_key(&3));
}

#[test]
fn a_removal_pass_is_repeated_until_it_skips_no_key() {
    let no_watermarks = |_| GcWatermark::default();
    let mut core = TombstoneGc::new(NodeId(1), GRACE, ring(1, 1), no_watermarks, MonoMicros(0), clock(0));
    let watermark_at = |at| GcWatermark { hidden: clock(at), confirmed: clock(at), purgeable: clock(at) };
    let raise = |core: &mut TombstoneGc, at| {
        core.pending_watermarks = Some(vec![(3, watermark_at(at))]);
        core.on_watermarks_raised(MonoMicros(0), clock(0), true);
    };
    let at = MonoMicros(10_000_000);
    let step = |core: &mut TombstoneGc, keys_skipped, next| {
        let mut effects = Vec::new();
        core.removal_state = RemovalState::Idle { next_step_at: at };
        core.start_removal_step(at, &mut effects);
        core.on_purged(
            at,
            Duration::ZERO,
            Some(vec![PurgeStep { keys_skipped, next, ..PurgeStep::default() }]),
        );
        effects
    };
    let purge_from = |from| [GcEffect::Purge { slots: vec![(3, from)], keys_max: 256 }];
    raise(&mut core, 1);
    assert_eq!(step(&mut core, 1, Some(7)), purge_from(None));
    assert_eq!(step(&mut core, 0, None), purge_from(Some(7)));
    assert_eq!(core.slot_states[3].removed_up_to, Hlc::ZERO, "the pass has skipped a key");
    assert_eq!(step(&mut core, 0, Some(7)), purge_from(None));
    raise(&mut core, 2);
    assert_eq!(step(&mut core, 0, Some(7)), purge_from(None), "a new watermark restarts the pass");
    // The watermark advances while a step is running.
    core.removal_state = RemovalState::Idle { next_step_at: at };
    core.start_removal_step(at, &mut Vec::new());
    raise(&mut core, 3);
    core.on_purged(at, Duration::ZERO, Some(vec![PurgeStep::default()]));
    assert_eq!((core.slot_states[3].removed_up_to, core.pending_passes.len()), (Hlc::ZERO, 1));
    assert_eq!(step(&mut core, 0, None), purge_from(None));
    assert_eq!((core.slot_states[3].removed_up_to, core.pending_passes.len()), (clock(3), 0));
}

#[test]
fn a_removal_step_covers_many_slots_and_resumes_where_the_previous_step_stopped() {
    let no_watermarks = |_| GcWatermark::default();
    let mut core = TombstoneGc::new(NodeId(1), GRACE, ring(1, 1), no_watermarks, MonoMicros(0), clock(0));
    let watermark = GcWatermark { hidden: clock(1), confirmed: clock(1), purgeable: clock(1) };
    core.pending_watermarks = Some((0..300).map(|slot| (slot, watermark)).collect());
    core.on_watermarks_raised(MonoMicros(0), clock(0), true);
    let at = MonoMicros(10_000_000);
    let start_step = |core: &mut TombstoneGc| {
        let mut effects = Vec::new();
        core.removal_state = RemovalState::Idle { next_step_at: at };
        core.start_removal_step(at, &mut effects);
        let Some(GcEffect::Purge { slots, .. }) = effects.pop() else { panic!("no purge step was started") };
        slots
    };
    let slots = start_step(&mut core);
    assert_eq!((slots.len(), slots[0], slots[255]), (256, (0, None), (255, None)));
    // The step reaches three slots and finishes two.
    let unfinished = PurgeStep { next: Some(7), keys_scanned: 256, ..PurgeStep::default() };
    core.on_purged(at, Duration::ZERO, Some(vec![PurgeStep::default(), PurgeStep::default(), unfinished]));
    assert_eq!(
        (core.pending_passes.len(), core.slot_states[1].removed_up_to, core.slot_states[2].removed_up_to),
        (298, clock(1), Hlc::ZERO)
    );
    let slots = start_step(&mut core);
    assert_eq!((slots[0], slots[1]), ((2, Some(7)), (3, None)));
    core.on_purged(at, Duration::ZERO, Some(vec![PurgeStep::default(); slots.len()]));
    // Only the remaining slots are in this step.
    assert_eq!(start_step(&mut core).len(), 300 - 258);
    core.on_purged(at, Duration::ZERO, Some(vec![PurgeStep::default(); 42]));
    assert!(
        core.pending_passes.is_empty()
            && core.slot_states[..300].iter().all(|state| state.removed_up_to == clock(1))
    );
}

/// An increment of a deleted key can start a new counter while the key's tombstone is still on disk. If
/// `hidden` advanced past that counter before the tombstone was removed, the counter would be hidden along
/// with the tombstone.
#[test]
fn the_hidden_watermark_does_not_advance_until_the_rows_of_already_hidden_keys_are_removed() {
    let mut world = World::new(3, 3);
    world.node_with_failing_removal = Some(NodeId(2));
    world.run(2 * GRACE_MS, &[]);
    let blocked = world.watermark(2, b"k");
    assert!(blocked.confirmed == blocked.hidden && blocked.hidden > Hlc::ZERO, "{blocked:?}");
    // A peer can be ahead, for example because this replica repeats its removal after a restart.
    let slot = usize::from(KeyRef::new(0, b"k").slot());
    world.replicas.get_mut(&NodeId(1)).unwrap().core.slot_states[slot].watermark.hidden = clock(GRACE_MS);
    world.run(GRACE_MS, &[]);
    assert_eq!(world.watermark(2, b"k").hidden, blocked.hidden);
    world.node_with_failing_removal = None;
    world.run(GRACE_MS, &[]);
    assert!(world.watermark(2, b"k").hidden >= clock(GRACE_MS));
}

#[test]
fn no_replica_hides_more_keys_while_another_has_rows_to_remove() {
    let mut world = World::new(3, 3);
    world.node_with_failing_removal = Some(NodeId(3));
    world.run(3 * GRACE_MS, &[]);
    let hidden = world.watermark(3, b"k").hidden;
    assert_eq!([1, 2].map(|node| world.watermark(node, b"k").hidden), [hidden; 2]);
    world.node_with_failing_removal = None;
    world.run(GRACE_MS, &[]);
    assert!((1..=3).all(|node| world.watermark(node, b"k").hidden > hidden));
}

#[test]
fn a_watermark_that_is_reported_during_a_cycle_of_checks_is_adopted_within_a_second() {
    let mut world = World::new(2, 2);
    // This step checks the first slots.
    world.step(NodeId(1));
    let progress = SlotGcProgress { hidden: Hlc::from_millis(1), ..SlotGcProgress::default() };
    for message in GcMessage::split(1, &[RangeGcProgress { first_slot: 0, last_slot: 0, progress }]) {
        world.perform(NodeId(2), GcEffect::Send { to: NodeId(1), bytes: message.encode() });
    }
    for _ in 0..100 {
        world.now_ms += 10;
        world.step(NodeId(1));
    }
    assert_eq!(world.replicas[&NodeId(1)].store.gc_watermark(0).hidden, progress.hidden);
}

#[test]
fn a_multipart_report_round_trips_and_is_ignored_if_a_part_is_missing() {
    let range_at = |slot: Slot| RangeGcProgress {
        first_slot: slot * 2,
        last_slot: slot * 2 + 1,
        progress: SlotGcProgress { verified_time: Hlc(u64::from(slot)), ..SlotGcProgress::default() },
    };
    let ranges: Vec<RangeGcProgress> = (0..2_500).map(range_at).collect();
    let messages: Vec<GcMessage> = GcMessage::split(7, &ranges).collect();
    assert_eq!(messages.len(), 3);
    let ring = ring(2, 2);
    let mut core =
        TombstoneGc::new(NodeId(1), GRACE, ring, |_| GcWatermark::default(), MonoMicros(0), clock(0));
    // A report with a missing part is ignored.
    for message in [&messages[0], &messages[2]] {
        core.receive(MonoMicros(1), NodeId(2), &message.encode()).unwrap();
    }
    assert_eq!(core.peer_reports.get(MonoMicros(1), NodeId(2), 0), None);
    for message in &messages {
        let bytes = message.encode();
        assert_eq!(GcMessage::decode(&bytes), Ok(message.clone()));
        assert!(bytes.len() < 32 << 10);
        core.receive(MonoMicros(1), NodeId(2), &bytes).unwrap();
        for truncated_len in [0, 5, 11, bytes.len() - 1] {
            assert!(GcMessage::decode(&bytes[..truncated_len]).is_err());
        }
    }
    assert_eq!(
        core.peer_reports.get(MonoMicros(1), NodeId(2), 4_999).map(|reported| reported.verified_time),
        Some(Hlc(2_499))
    );
    let overlapping = GcMessage { ranges: vec![range_at(1), range_at(1)], ..messages[0].clone() };
    assert!(GcMessage::decode(&overlapping.encode()).is_err());
}

#[test]
fn a_non_replica_deletes_an_old_record_unless_a_hint_refers_to_it_or_the_current_actor_wrote_to_it() {
    let ring = ring(5, 3);
    let name = |number: usize| format!("k{number}").into_bytes();
    let is_non_replica_key = |key: &[u8]| !ring.is_replica(NodeId(1), KeyRef::new(0, key).slot());
    let non_replica_keys: Vec<Vec<u8>> =
        (0..).map(name).filter(|key| is_non_replica_key(key)).take(4).collect();
    let replica_key = (0..).map(name).find(|key| !is_non_replica_key(key)).unwrap();
    let store = Store::in_memory();
    let put = |key: &[u8], at_ms: u64, actor: Option<u64>, hint_target: Option<u64>| {
        let mut batch = store.batch();
        let cell = actor.map_or(Cell::Register, |actor| Cell::Counter { actor });
        let body = actor.map_or(Body::Value(b"v"), |_| Body::Counter { base: Version::ZERO, sum: 1 });
        let version = Version { hlc: clock(at_ms), node: 2 };
        let key = KeyRef::new(0, key);
        batch.push(&Row { key, cell, version, expiry: None, body });
        if let Some(hint_target) = hint_target {
            store.add_hint(&mut batch, hint_target, key, version);
        }
        store.commit(&mut batch).unwrap();
    };
    put(&replica_key, 1, None, None);
    put(&non_replica_keys[0], 2, None, None);
    let local = &NodeAndActor { node: NodeId(1), actor: Actor::new(9) };
    let floor_at = |at_ms: u64, delete_before_ms: u64| {
        compute_floor(&store, &ring, local, clock(at_ms), clock(delete_before_ms), &false.into()).unwrap()
    };
    assert_eq!(floor_at(10, 2), clock(2), "the row is too recent to delete");
    assert_eq!(floor_at(10, 3), clock(10));
    let read = |key: &[u8]| store.read(KeyRef::new(0, key)).unwrap();
    assert!(read(&non_replica_keys[0]).is_absent() && read(&replica_key) != Record::ABSENT);
    put(&non_replica_keys[1], 4, Some(9), None);
    put(&non_replica_keys[2], 5, Some(8), None);
    assert_eq!(floor_at(10, 8), clock(4), "the current actor still needs its cell");
    assert!(read(&non_replica_keys[2]).is_absent());
    assert_ne!(local.actor.current(), 9, "the node has switched to a new actor ID");
    assert_eq!(floor_at(10, 8), clock(10), "the next call deletes the record");
    assert!(read(&non_replica_keys[1]).is_absent());
    put(&non_replica_keys[3], 3, None, Some(4));
    assert_eq!(floor_at(10, 8), clock(3));
    assert!(!read(&non_replica_keys[3]).is_absent(), "a hint refers to the row");
    store.mark_for_repair(&[(KeyRef::new(0, &non_replica_keys[3]).slot(), clock(3))]).unwrap();
    assert_eq!(floor_at(10, 8), Hlc::ZERO, "a slot marked for repair has data of unknown age");
}
