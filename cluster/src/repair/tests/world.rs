//! A test cluster for anti-entropy. Each node has an in-memory [`Store`], and the network is simulated, with
//! a fixed latency.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::tree::PrefixRange;
use gyre_storage::{
    Body, Cell, ElementId, ElementKind, Hlc, KeyRef, MemoryDisk, Patch, Record, Row, SLOTS, Slot, Store,
    StoreOptions, Version,
};

use crate::clock::HybridClock;
use crate::node::NodeId;
use crate::repair::{
    Repair, RepairConfig, RepairEffect, RepairError, RepairWork, TransferStats, VerifiedTimes, WorkId,
};
use crate::ring::{Ring, RingMember};
use crate::time::{MonoMicros, UnixMillis};

/// Message latency, in microseconds.
const LATENCY_US: u64 = 500;
/// The simulated duration of one operation on a store ([`RepairWork`]), in microseconds.
const WORK_US: u64 = 200;
/// The wall-clock time, in milliseconds, at which the monotonic clock reads 0.
const WALL_MS: u64 = 1_000_000;

pub(super) struct Node {
    pub(super) store: Store,
    pub(super) core: Repair,
    pub(super) clock: HybridClock,
    /// The sessions that this node initiated and that have ended, each with its peer, statistics and error.
    pub(super) ended_sessions: Vec<(NodeId, TransferStats, Option<RepairError>)>,
    /// Number of orphaned records that this node has deleted after sending them to their replicas.
    pub(super) deleted_records: usize,
    /// The encoded [`VerifiedTimes`] that this node last persisted.
    pub(super) saved_verified_times: Option<Vec<u8>>,
    should_fail_saves: bool,
}

enum Event {
    Message { from: NodeId, to: NodeId, bytes: Vec<u8> },
    Work { node: NodeId, work_id: WorkId, work: RepairWork },
}

type BeforeWork = Box<dyn FnMut(&BTreeMap<NodeId, Node>, NodeId)>;

/// The test cluster: all nodes, the simulated network and the simulated time.
pub(super) struct World {
    pub(super) now: MonoMicros,
    pub(super) ring: Arc<Ring>,
    pub(super) nodes: BTreeMap<NodeId, Node>,
    events: BTreeMap<(u64, u64), Event>,
    event_sequence: u64,
    /// Total size of the messages sent, in bytes.
    pub(super) bytes_sent: u64,
    /// Number of messages sent.
    pub(super) messages_sent: u64,
    /// Nodes that can neither send nor receive messages.
    pub(super) disconnected_nodes: Vec<NodeId>,
    /// Takes a message's sequence number, and returns whether to drop the message.
    pub(super) should_drop: fn(u64) -> bool,
    /// Called before each operation on a store, with all nodes and the ID of the node that runs the
    /// operation.
    pub(super) before_work: Option<BeforeWork>,
}

pub(super) fn ring(node_count: u64, replication_factor: usize) -> Arc<Ring> {
    let member = |id| RingMember::new(NodeId(id), 16);
    Arc::new(Ring::build(&(1..=node_count).map(member).collect::<Vec<_>>(), replication_factor))
}

pub(super) fn config(node: NodeId) -> RepairConfig {
    RepairConfig { rate: 1_000_000, ..RepairConfig::new(node, node.0 * 100, node.0 * 1_000) }
}

pub(super) fn version(timestamp_ms: u64, node: u64) -> Version {
    Version { hlc: Hlc::from_millis(timestamp_ms), node }
}

/// Hashes a message's sequence number. Tests use the hash to choose which messages to drop, because dropping
/// every nth message could always hit the same kind of message.
pub(super) fn hash_sequence_number(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40
}

impl World {
    pub(super) fn new(nodes: u64, replication_factor: usize) -> World {
        let ring = ring(nodes, replication_factor);
        let node = |id: u64| {
            let id = NodeId(id);
            let core = Repair::new(config(id), Arc::clone(&ring), VerifiedTimes::default(), MonoMicros(0));
            (id, Node::new(core))
        };
        let nodes: BTreeMap<NodeId, Node> = (1..=nodes).map(node).collect();
        World {
            now: MonoMicros(0),
            ring,
            nodes,
            events: BTreeMap::new(),
            event_sequence: 0,
            bytes_sent: 0,
            messages_sent: 0,
            disconnected_nodes: Vec::new(),
            should_drop: |_| false,
            before_work: None,
        }
    }

    pub(super) fn wall_time(&self) -> UnixMillis {
        UnixMillis(WALL_MS + self.now.0 / 1_000)
    }

    pub(super) fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&NodeId(id)).unwrap()
    }

    /// Stores the string `value` under `key` on each of `nodes`.
    pub(super) fn put(&mut self, nodes: &[u64], key: &str, value: &[u8], version: Version) {
        for &node in nodes {
            self.node(node).put(key, value, version);
        }
    }

    pub(super) fn replicas(&self, key: &str) -> Vec<u64> {
        let slot = KeyRef::new(0, key.as_bytes()).slot();
        self.ring.replicas(slot).iter().map(|id| id.0).collect()
    }

    /// Restarts a node's anti-entropy state machine from its persisted state.
    pub(super) fn restart(&mut self, id: u64) {
        let (ring, now) = (Arc::clone(&self.ring), self.now);
        let node = self.node(id);
        let verified_times = node
            .saved_verified_times
            .as_ref()
            .map(|bytes| VerifiedTimes::decode(bytes).unwrap())
            .unwrap_or_default();
        let config = RepairConfig { process_id: id * 100 + now.0, ..config(NodeId(id)) };
        node.core = Repair::new(config, ring, verified_times, now);
        self.events.retain(|_, event| !matches!(event, Event::Work { node, .. } if node.0 == id));
    }

    pub(super) fn set_ring(&mut self, id: u64, ring: &Arc<Ring>) {
        let now = self.now;
        let mut effects = Vec::new();
        self.node(id).core.set_ring(now, Arc::clone(ring), &mut effects);
        self.perform(NodeId(id), effects);
    }

    /// Advances the simulation by `duration`.
    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        let mut tick_at = self.now;
        while self.now < end {
            let next_event_us = self.events.keys().next().map_or(u64::MAX, |&(at, _)| at);
            self.now = MonoMicros(next_event_us.min(tick_at.0)).max(self.now);
            if self.now >= tick_at {
                self.tick_all();
                let delays = self.nodes.values().map(|node| node.core.next_tick_delay());
                tick_at = self.now + delays.min().unwrap_or_default();
            }
            while let Some(entry) = self.events.first_entry()
                && entry.key().0 <= self.now.0
            {
                let event = entry.remove();
                self.handle_event(event);
            }
        }
    }

    /// Runs until no session is running or requested. Panics if that takes longer than `timeout`.
    pub(super) fn run_until_idle(&mut self, timeout: Duration) {
        let end = self.now + timeout;
        self.run_for(Duration::from_millis(100));
        while self.is_busy() {
            assert!(
                self.now < end,
                "anti-entropy did not finish: {:?}",
                self.nodes[&NodeId(1)].core.status(self.now)
            );
            self.run_for(Duration::from_millis(100));
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        use crate::repair::PairState::{Running, Waiting};
        let is_busy = |node: &Node| {
            let status = node.core.status(self.now);
            status.pairs.iter().any(|pair| matches!(pair.state, Running { .. } | Waiting))
        };
        self.nodes.values().any(is_busy)
    }

    fn tick_all(&mut self) {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for &id in &ids {
            let (now, wall_time) = (self.now, self.wall_time());
            let mut effects = Vec::new();
            let disconnected_nodes = self.disconnected_nodes.clone();
            let node = self.nodes.get_mut(&id).unwrap();
            for &peer in &ids {
                if disconnected_nodes.contains(&peer) || disconnected_nodes.contains(&id) {
                    node.core.peer_down(now, peer, &mut effects);
                } else {
                    node.core.peer_up(peer);
                }
            }
            node.core.tick(now, node.clock.stamp(wall_time), &mut effects);
            self.perform(id, effects);
        }
    }

    fn handle_event(&mut self, event: Event) {
        let (now, wall_time) = (self.now, self.wall_time());
        let mut effects = Vec::new();
        match event {
            Event::Message { from, to, bytes } => {
                if self.disconnected_nodes.contains(&to) || self.disconnected_nodes.contains(&from) {
                    return;
                }
                let sender_clock = self.nodes[&from].clock.latest();
                let node = self.nodes.get_mut(&to).unwrap();
                // A test may set all hybrid clocks ahead of the wall clock. Use the later of the two times,
                // so that the sender's clock is not rejected as too far ahead.
                let own_time = wall_time.max(UnixMillis(node.clock.latest().millis()));
                node.clock.observe(sender_clock, own_time).unwrap();
                let clock = node.clock.stamp(wall_time);
                node.core.receive(now, clock, from, &bytes, &mut effects).unwrap();
                self.perform(to, effects);
            }
            Event::Work { node: id, work_id, work } => {
                if let Some(hook) = &mut self.before_work {
                    hook(&self.nodes, id);
                }
                let node = self.nodes.get_mut(&id).unwrap();
                let output = work.run(&node.store).ok();
                let clock = node.clock.stamp(wall_time);
                node.core.on_work_done(now, clock, work_id, output, &mut effects);
                self.perform(id, effects);
            }
        }
    }

    fn schedule(&mut self, delay_us: u64, event: Event) {
        self.event_sequence += 1;
        self.events.insert((self.now.0 + delay_us, self.event_sequence), event);
    }

    fn perform(&mut self, id: NodeId, effects: Vec<RepairEffect>) {
        let (now, wall_time) = (self.now, self.wall_time());
        for effect in effects {
            match effect {
                RepairEffect::Send { to, bytes } => {
                    self.bytes_sent += bytes.len() as u64;
                    self.messages_sent += 1;
                    if !(self.should_drop)(self.messages_sent) {
                        self.schedule(LATENCY_US, Event::Message { from: id, to, bytes });
                    }
                }
                RepairEffect::Work { work_id, work } => {
                    self.schedule(WORK_US, Event::Work { node: id, work_id, work });
                }
                RepairEffect::LoadRepairMarks => {
                    let node = self.nodes.get_mut(&id).unwrap();
                    let marks = node.store.repair_marks().ok();
                    let mut effects = Vec::new();
                    let clock = node.clock.stamp(wall_time);
                    node.core.on_repair_marks_loaded(now, clock, marks, &mut effects);
                    self.perform(id, effects);
                }
                RepairEffect::ClearMarks(marks) => self.nodes[&id].store.clear_repair_marks(&marks).unwrap(),
                RepairEffect::DeleteRecords(entries) => {
                    let node = self.nodes.get_mut(&id).unwrap();
                    for entry in entries {
                        let is_deleted = node.store.delete_fallback_rows(entry.key(), &entry.record).unwrap();
                        node.deleted_records += usize::from(is_deleted);
                    }
                }
                RepairEffect::Save { verified_times: bytes, oldest_needed } => {
                    let node = self.nodes.get_mut(&id).unwrap();
                    node.store.persist_comparisons(oldest_needed).unwrap();
                    let is_saved = !node.should_fail_saves;
                    node.saved_verified_times =
                        is_saved.then_some(bytes).or(node.saved_verified_times.take());
                    node.core.on_saved(is_saved);
                }
                RepairEffect::SessionEnded { peer, stats, error } => {
                    self.nodes.get_mut(&id).unwrap().ended_sessions.push((peer, stats, error));
                }
            }
        }
    }

    /// The sum of the transfer statistics of all sessions that have ended.
    pub(super) fn stats(&self) -> TransferStats {
        let mut total = TransferStats::default();
        for (_, stats, _) in self.nodes.values().flat_map(|node| &node.ended_sessions) {
            total.rows_pulled += stats.rows_pulled;
            total.rows_pushed += stats.rows_pushed;
            total.keys_listed += stats.keys_listed;
            total.ranges_compared += stats.ranges_compared;
        }
        total
    }

    pub(super) fn rows_sent(&self) -> u64 {
        self.stats().rows_pulled + self.stats().rows_pushed
    }

    /// Asserts that the replicas of every slot have the same rows.
    pub(super) fn assert_replicas_equal(&self) {
        for slot in 0..SLOTS {
            let range = PrefixRange::of_slot(slot);
            let mut states = self.ring.replicas(slot).iter().map(|id| {
                let store = &self.nodes[id].store;
                let states = store.key_states(range, usize::MAX).unwrap().states;
                // Do not compare the keys' newest versions: a key's newest version may belong to a superseded
                // cell that only one replica has.
                let states: Vec<_> =
                    states.iter().map(|state| (state.hash, state.digest, state.has_value)).collect();
                (store.range_digests(&[range]).unwrap(), states)
            });
            let first = states.next().unwrap();
            assert!(states.all(|other| other == first), "the replicas of slot {slot} differ");
        }
    }

    /// The time up to which `node` is known to be in sync with all other replicas of `slot`, according to the
    /// state that the node has persisted.
    pub(super) fn verified_time(&self, node: u64, slot: Slot) -> Hlc {
        let core = &self.nodes[&NodeId(node)].core;
        assert!(self.ring.is_replica(NodeId(node), slot));
        let peers = self.ring.replicas(slot).iter().filter(|peer| peer.0 != node);
        peers.map(|&peer| core.verified_times().get(slot, peer)).min().unwrap()
    }
}

impl Node {
    fn new(core: Repair) -> Node {
        let options = StoreOptions { change_index_salt: core.config.node.0, ..StoreOptions::new("") };
        Node {
            store: Store::open_memory(&MemoryDisk::new(), &options).unwrap(),
            core,
            clock: HybridClock::default(),
            ended_sessions: Vec::new(),
            deleted_records: 0,
            saved_verified_times: None,
            should_fail_saves: false,
        }
    }

    pub(super) fn fail_saves(&mut self) {
        self.should_fail_saves = true;
    }

    pub(super) fn put(&self, key: &str, value: &[u8], version: Version) {
        self.put_row(&Row {
            key: KeyRef::new(0, key.as_bytes()),
            cell: Cell::Register,
            version,
            expiry: None,
            body: Body::Value(value),
        });
    }

    pub(super) fn delete(&self, key: &str, version: Version) {
        let key = KeyRef::new(0, key.as_bytes());
        self.put_row(&Row { key, cell: Cell::Register, version, expiry: None, body: Body::Tombstone });
    }

    pub(super) fn put_counter(&self, key: &str, actor: u64, base: Version, sum: i64, version: Version) {
        let key = KeyRef::new(0, key.as_bytes());
        let body = Body::Counter { base, sum };
        self.put_row(&Row { key, cell: Cell::Counter { actor }, version, expiry: None, body });
    }

    /// Adds `members` to the set `key` if `should_add` is true, and otherwise removes them.
    pub(super) fn put_members(
        &self,
        key: &str,
        members: std::ops::Range<u64>,
        should_add: bool,
        version: Version,
    ) {
        let mut patch = Patch::default();
        for member in members.map(u64::to_be_bytes) {
            let element_id = ElementId::from_name(ElementKind::Set, &member);
            if should_add { patch.put(element_id, &member, b"") } else { patch.delete(element_id) }
        }
        let key = KeyRef::new(0, key.as_bytes());
        let body = patch.into_bytes();
        self.put_row(&Row { key, cell: Cell::Patch, version, expiry: None, body: Body::Value(&body) });
    }

    pub(super) fn put_row(&self, row: &Row<'_>) {
        let mut batch = self.store.batch();
        batch.push(row);
        self.store.commit(&mut batch).unwrap();
    }

    pub(super) fn read(&self, key: &str) -> Record {
        self.store.read(KeyRef::new(0, key.as_bytes())).unwrap()
    }

    /// Simulates a dropped hint: a replica has missed a write to `key`, and this node has no space for the
    /// hint. The store then marks the key's slot for repair.
    pub(super) fn record_dropped_hint(&self, key: &str, version: Version) {
        let mut batch = self.store.batch();
        batch.record_dropped_hint(KeyRef::new(0, key.as_bytes()), version);
        self.store.commit(&mut batch).unwrap();
    }
}
