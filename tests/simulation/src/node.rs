//! A simulated machine and its process: the production store, clock and coordinators, plus a simulated
//! version of the server's shell (the code that performs the I/O).

use std::cell::RefCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use gyre_cluster::clock::HybridClock;
use gyre_cluster::control::ControlInput;
use gyre_cluster::coordinator::{
    Coordinator, CoordinatorConfig, LockRequest, LockResult, LockedKey, OpId, TransactionTable,
};
use gyre_cluster::level::Consistency;
use gyre_cluster::message::Message;
use gyre_cluster::node::NodeId;
use gyre_cluster::shipping::ShippingQueue;
use gyre_cluster::time::{MonoMicros, Now};
use gyre_cluster::topology::{Rings, Topology};
use gyre_cluster::tracking::TrackingTable;
use gyre_cluster::transaction::Intent;
use gyre_cluster::transaction::paxos::PaxosRequest;
use gyre_storage::key::murmur3_128;
use gyre_storage::{
    FsyncPolicy, KeyRef, MemoryDisk, Record, Slot, StorageError, Store, StoreOptions, UnixMillis,
};

use crate::clock::WallClock;
use crate::commit::PendingCommit;
use crate::control::{REQUEST_TIMEOUT, SimControlPlane};
use crate::environment::{Env, LinkStall};
use crate::event::{Event, NodeEvent, WorkerEvent};
use crate::fault::FaultEvent;
use crate::membership;
use crate::network::{LinkIndex, Network, Packet, WORKERS, WorkerAddress};
use crate::planted_bug::{PlantedBug, StoreBug};
use crate::queue::{MS, Micros, SECOND};
use crate::shell::SimShell;
use crate::time_check::TimeCheck;
use crate::transactions::ForwardedRequest;

/// How often a node syncs its disk under `appendfsync everysec`.
pub(crate) const SYNC_INTERVAL: Micros = SECOND;

/// The key of the metadata record that holds the node's incarnation number, which grows with each start.
pub(crate) const META_INCARNATION: &str = "incarnation";
/// How often a node runs a compaction, which drops superseded rows.
const COMPACTION_INTERVAL: Range<Micros> = 20 * SECOND..90 * SECOND;

/// A machine with a disk, a clock and possibly a running process.
pub(crate) struct Node {
    pub(crate) index: usize,
    pub(crate) disk: MemoryDisk,
    pub(crate) clock: WallClock,
    pub(crate) options: StoreOptions,
    /// The number of starts and stops so far. Each event of this node carries this number, so that the node
    /// can ignore the events that an earlier process has scheduled.
    pub(crate) generation: u32,
    /// The node's latest incarnation number, as the other nodes know it from the topology.
    pub(crate) incarnation: u64,
    pub(crate) process: Option<Process>,
    /// The time until which the start of the process is postponed. A starting process waits for its [startup
    /// delay](Store::startup_delay), so that the wall clock can catch up with the timestamps that the
    /// previous process may have used.
    starts_at: Option<Micros>,
    pub(crate) is_paused: bool,
    /// Whether the simulation has detected that the store has failed.
    pub(crate) is_store_failure_detected: bool,
    /// The events that arrived while the node was paused.
    pub(crate) backlog: Vec<Event>,
    /// The factor by which the disk's latency is multiplied. It is 1 for a healthy disk.
    pub(crate) disk_slowdown: u64,
    /// The highest wall-clock time that the node has used so far, in Unix milliseconds.
    pub(crate) latest_wall_ms: u64,
}

/// The volatile state of a process, which is lost when it stops.
pub(crate) struct Process {
    /// The actor that identifies this process as the author of its counter and sibling cells.
    pub(crate) actor: gyre_cluster::actor::Actor,
    pub(crate) store: Arc<Store>,
    pub(crate) hlc: Arc<HybridClock>,
    pub(crate) time_check: TimeCheck,
    pub(crate) locks: Locks,
    pub(crate) transactions: Arc<TransactionTable>,
    pub(crate) tracked_keys: TrackingTable,
    /// The hashes of the keys that were repaired on this node. The set is filled only under
    /// [`PlantedBug::RepairSkipsInvalidation`].
    pub(crate) repaired_key_hashes: BTreeSet<u64>,
    /// How the enabled planted bug (a deliberate defect that tests the checkers) distorts the store.
    pub(crate) store_bug: StoreBug,
    pub(crate) control: SimControlPlane,
    /// The process's copy of the topology.
    pub(crate) topology: Topology,
    pub(crate) rings: Rings,
    pub(crate) workers: Vec<Worker>,
}

/// A worker: a coordinator and the batch of its current event-loop iteration.
pub(crate) struct Worker {
    /// Shared with the worker's tasks, which only inspect it.
    pub(crate) core: Rc<RefCell<Coordinator>>,
    pub(crate) pending: PendingCommit,
    /// The time of the coordinator's next scheduled tick.
    pub(crate) wakeup_at: Option<u64>,
}

/// The keys that are locked on a node, by key hash. A waiter is identified by its worker's index and its
/// operation.
#[derive(Default)]
pub(crate) struct Locks(BTreeMap<u64, LockedKey<(usize, OpId)>>);

impl Locks {
    pub(crate) fn lock(
        &mut self,
        key_hash: u64,
        worker: usize,
        op: OpId,
        request: LockRequest,
    ) -> LockResult {
        match self.0.entry(key_hash) {
            Entry::Occupied(mut key) => key.get_mut().try_enqueue(request, (worker, op)),
            Entry::Vacant(vacant) => {
                vacant.insert(LockedKey::new(request));
                LockResult::Acquired
            }
        }
    }

    /// Releases a lock. Returns the waiter that now holds the lock, if any.
    pub(crate) fn unlock(&mut self, key_hash: u64) -> Option<(usize, OpId)> {
        let next_holder = self.0.get_mut(&key_hash).expect("only a held lock is released").release();
        if next_holder.is_none() {
            self.0.remove(&key_hash);
        }
        next_holder
    }

    pub(crate) fn locked_count(&self) -> usize {
        self.0.len()
    }
}

/// The ID of node `index`. The index is hashed so that the ID looks random, as real IDs do, and the nodes'
/// tokens spread over the ring.
pub(crate) fn node_id(index: usize) -> NodeId {
    NodeId(crate::random::mix(index as u64 + 1) | 1)
}

impl Node {
    pub(crate) fn new(index: usize, options: StoreOptions) -> Node {
        Node {
            index,
            disk: MemoryDisk::new(),
            clock: WallClock::default(),
            options: StoreOptions { change_index_salt: node_id(index).0, ..options },
            generation: 0,
            incarnation: 0,
            process: None,
            starts_at: None,
            is_paused: false,
            is_store_failure_detected: false,
            backlog: Vec::new(),
            disk_slowdown: 1,
            latest_wall_ms: 0,
        }
    }

    /// Whether the process is up and not paused.
    pub(crate) fn is_running(&self) -> bool {
        self.process.is_some() && !self.is_paused
    }

    /// Reschedules the start of the process if the [startup delay](Store::startup_delay) has not elapsed.
    /// Returns whether the start was rescheduled.
    fn postpone_start(&mut self, env: &mut Env, store: &Store) -> bool {
        let now = env.queue.now();
        if self.starts_at.is_none() && env.bug != Some(PlantedBug::ClockCeilingForgotten) {
            let delay = store.startup_delay(UnixMillis(self.clock.read_us(now) / MS));
            self.starts_at = Some(now + delay.as_micros() as Micros);
        }
        self.starts_at = self.starts_at.filter(|&at| at > now);
        self.starts_at.inspect(|&at| env.queue.at(at, Event::Fault(FaultEvent::Start(self.index)))).is_some()
    }

    /// Starts the process, or schedules its start for the end of the startup delay. Returns `false` if a disk
    /// failure prevents the start.
    pub(crate) fn start(&mut self, env: &mut Env) -> bool {
        let Ok(store) = Store::open_memory(&self.disk, &self.options).map(Arc::new) else { return false };
        if self.postpone_start(env, &store) {
            return true;
        }
        let Some((incarnation, incarnation_from_disk)) = self.next_incarnation(&store, env) else {
            return false;
        };
        self.generation += 1;
        self.incarnation = incarnation;
        let id = node_id(self.index);
        let hlc = Arc::new(HybridClock::default());
        hlc.set_trusted(false);
        let now = env.queue.now();
        hlc.set_offset(self.clock.read_us(now).cast_signed() - now.cast_signed());
        // The real server picks a random actor ID. The simulation derives one from the node ID and the
        // incarnation number instead, so that the ID still differs on every start, but is reproducible.
        let actor_seed =
            if env.bug == Some(PlantedBug::ActorReused) { incarnation_from_disk } else { incarnation };
        let actor = (murmur3_128(&[id.0.to_be_bytes(), actor_seed.to_be_bytes()].concat()) >> 64) as u64;
        if env.bug == Some(PlantedBug::HintLostInCrash) {
            lose_hints(&store);
        }
        let Some(topology) = membership::load_topology(&store, id, incarnation, env) else { return false };
        if env.bug != Some(PlantedBug::ClockCeilingForgotten) {
            hlc.raise_to(store.startup_timestamp());
        }
        let rings = env.rings(&topology.plan);
        let log = store.transaction_log().expect("the in-memory disk is readable");
        let log = if env.bug == Some(PlantedBug::IntentLostInCrash) { BTreeMap::new() } else { log };
        let transactions = Arc::new(TransactionTable::load(log).expect("the transaction log is well-formed"));
        let defaults = CoordinatorConfig::new(id, actor);
        let config = CoordinatorConfig {
            // A run that checks latency uses the real server's request timeout. A shorter timeout would end
            // stalled requests early, and so hide the stalls.
            request_timeout: if env.has_latency_bound { REQUEST_TIMEOUT } else { defaults.request_timeout },
            large_record_bytes: env.large_record_bytes,
            process_id: self.generation.into(),
            datacenter: topology.members[&id].datacenter.clone(),
            shipping_queue: Arc::new(
                env.datacenters
                    .and_then(|plan| plan.queue_bytes)
                    .map_or_else(ShippingQueue::default, |bytes| ShippingQueue::new(bytes, true)),
            ),
            transactions: Arc::clone(&transactions),
            spill_space: store.spill_space().clone(),
            ..defaults
        };
        let worker = |index: usize| {
            let config =
                CoordinatorConfig { worker_index: index as u16, is_shipper: index == 0, ..config.clone() };
            let mut core = Coordinator::new(config, Arc::clone(&hlc), Arc::clone(&rings.routing));
            core.resume_at_epoch(topology.plan.routing_epoch);
            let pending =
                PendingCommit { batch: store.batch().with_actor(actor), ..PendingCommit::default() };
            Worker { core: Rc::new(RefCell::new(core)), pending, wakeup_at: None }
        };
        let workers = (0..WORKERS).map(worker).collect();
        let control = SimControlPlane::new(&config, &store, &hlc, &self.control_context(env), env);
        self.process = Some(Process {
            actor: config.actor.clone(),
            store,
            hlc,
            time_check: TimeCheck::default(),
            locks: Locks::default(),
            transactions,
            tracked_keys: TrackingTable::default(),
            repaired_key_hashes: BTreeSet::new(),
            store_bug: StoreBug::new(env.bug),
            control,
            topology,
            rings,
            workers,
        });
        env.incarnations[self.index] = incarnation;
        if self.is_expired_member(env, self.index) {
            // The node stopped after it learned that it is an expired member, but before it rejoined with an
            // empty store.
            env.queue.after(0, Event::Fault(FaultEvent::Rejoin(self.index)));
        }
        self.step(env, 0, |core, _, now| core.recover_transactions(now));
        self.publish_topology(env);
        self.dial_all(env);
        self.schedule_sync(env);
        self.schedule_compaction(env);
        true
    }

    /// Increments and persists the node's incarnation number, as the server does. The new number is one more
    /// than the stored number or the number that the peers know, whichever is greater. If the peers know a
    /// greater number, the node has lost its disk, and its slots become incomplete.
    ///
    /// Returns two numbers: the new one, and the stored one plus 1. Only [`PlantedBug::ActorReused`] uses the
    /// second. Returns `None` if the disk fails.
    fn next_incarnation(&self, store: &Store, env: &Env) -> Option<(u64, u64)> {
        let stored_bytes = store.meta_get(META_INCARNATION).ok()?;
        let stored_number =
            stored_bytes.and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_be_bytes);
        if stored_number < self.incarnation && env.bug != Some(PlantedBug::ActorReused) {
            self.mark_slots_incomplete(store, env).ok()?;
        }
        let new_number = stored_number.max(self.incarnation) + 1;
        store.meta_put(META_INCARNATION, &new_number.to_be_bytes()).ok()?;
        Some((new_number, stored_number + 1))
    }

    /// Makes the empty `store` reject reads until anti-entropy has restored its rows, as the server does after
    /// the loss of a disk. To save time, only the slots that contain a key of the run are marked.
    pub(crate) fn mark_slots_incomplete(&self, store: &Store, env: &Env) -> Result<(), StorageError> {
        let is_replica = |slot: &Slot| env.rings.joint.is_replica(node_id(self.index), *slot);
        // The keys of a transaction workload are not known in advance.
        let slots =
            if env.slots.is_empty() { Vec::from_iter(0..gyre_storage::SLOTS) } else { env.slots.clone() };
        store.mark_incomplete(&slots.into_iter().filter(is_replica).collect())
    }

    /// Schedules a connection attempt from each worker to each peer.
    fn dial_all(&self, env: &mut Env) {
        for peer in (0..env.network.nodes).filter(|&peer| peer != self.index) {
            for worker in 0..WORKERS {
                let owner = WorkerAddress { node: self.index, worker };
                let link = LinkIndex::of(owner, peer, env.network.nodes);
                let delay = env.random.below(100 * MS);
                env.queue.after(delay, Event::Dial { link });
            }
        }
    }

    pub(crate) fn schedule_sync(&self, env: &mut Env) {
        let delay = match self.options.fsync {
            FsyncPolicy::Always => return,
            FsyncPolicy::EverySecond => SYNC_INTERVAL,
            FsyncPolicy::No => env.random.within(5 * SECOND..30 * SECOND),
        };
        let event = Event::Node { node: self.index, generation: self.generation, payload: NodeEvent::Sync };
        env.queue.after(delay, event);
    }

    pub(crate) fn schedule_compaction(&self, env: &mut Env) {
        let delay = env.random.within(COMPACTION_INTERVAL);
        let event =
            Event::Node { node: self.index, generation: self.generation, payload: NodeEvent::Compact };
        env.queue.after(delay, event);
    }

    /// Stops the process. All data that it has passed to the operating system survives. Returns the events
    /// that were queued while it was paused.
    pub(crate) fn stop(&mut self) -> Vec<Event> {
        self.generation += 1;
        self.process = None;
        (self.is_paused, self.is_store_failure_detected) = (false, false);
        std::mem::take(&mut self.backlog)
    }

    /// Replaces the disk of the stopped machine with an empty one. With `has_cold_disk`, the new disk behaves
    /// as if none of its data were cached in memory.
    pub(crate) fn lose_disk(&mut self, has_cold_disk: bool) {
        self.disk = MemoryDisk::new();
        self.disk.set_cold(has_cold_disk);
    }

    /// The monotonic time and the wall-clock time on this node at the simulated time `now`. If the machine's
    /// wall clock disagrees with the peers' clocks, a running process uses the cluster time instead.
    pub(crate) fn now(&mut self, now: Micros) -> Now {
        let mono = MonoMicros(now);
        let wall = self.process.as_ref().map(|process| process.hlc.time_at(mono).wall);
        let wall = wall.unwrap_or_else(|| self.clock.read(now));
        self.latest_wall_ms = self.latest_wall_ms.max(wall.0);
        Now { mono, wall }
    }

    /// Runs `call` on a worker's coordinator. Returns `None` if no process is running.
    pub(crate) fn step<R>(
        &mut self,
        env: &mut Env,
        worker: usize,
        call: impl FnOnce(&mut Coordinator, &mut SimShell<'_>, Now) -> R,
    ) -> Option<R> {
        let now = self.now(env.queue.now());
        let address = WorkerAddress { node: self.index, worker };
        let Process { store, hlc, locks, store_bug, workers, .. } = self.process.as_mut()?;
        let Worker { core, pending, wakeup_at } = &mut workers[worker];
        let core = &mut *core.borrow_mut();
        let (generation, disk_slowdown) = (self.generation, self.disk_slowdown);
        let latest_wall_ms = self.latest_wall_ms;
        let mut shell = SimShell {
            address,
            generation,
            latest_wall_ms,
            store,
            hlc,
            locks,
            store_bug,
            pending,
            disk_slowdown,
            last_version: None,
            env,
        };
        let stalls_before = core.statistics().times_marked_unresponsive;
        let result = call(core, &mut shell, now);
        env.receipts.refresh(node_id(self.index), worker, core);
        let new_stalls = stalls_before..core.statistics().times_marked_unresponsive;
        env.link_stalls.extend(new_stalls.map(|_| LinkStall { node: self.index, at: env.queue.now() }));
        let tick_at = if env.has_idle_ticks { Some(core.next_tick()) } else { core.next_deadline() };
        if let Some(deadline) = tick_at
            && wakeup_at.is_none_or(|scheduled_at| scheduled_at > deadline.0)
        {
            *wakeup_at = Some(deadline.0);
            let payload = WorkerEvent::Tick { at: deadline.0 };
            env.queue.at(deadline.0, Event::Worker { address, generation, payload });
        }
        Some(result)
    }

    /// Handles an incoming message. Returns `false` if the link must be closed, because the sender is an
    /// expired member or the message's timestamp is too far ahead.
    pub(crate) fn receive(&mut self, env: &mut Env, packet: &Packet) -> bool {
        let nodes = env.network.nodes;
        let wall = self.now(env.queue.now()).wall;
        let (owner, peer) = (packet.link.owner(nodes), packet.link.peer(nodes));
        let (from, worker) = if packet.is_response {
            (peer, owner.worker)
        } else {
            (owner.node, Network::serving_worker(packet.link, packet.connection, nodes))
        };
        let Some(process) = &self.process else { return true };
        if self.is_expired_member(env, from) {
            return false;
        }
        let message = Message::decode(&packet.bytes).expect("peers send valid messages");
        let is_clock_probe = matches!(message, Message::Ping { .. } | Message::Pong { .. });
        if env.bug != Some(PlantedBug::ClockNotMerged)
            && !is_clock_probe
            && process.hlc.observe(packet.clock, wall).is_err()
        {
            return false;
        }
        if packet.is_response {
            env.network.stall_detector(packet.link).record_progress(MonoMicros(env.queue.now()));
            self.step(env, worker, |core, _, _| core.on_peer_activity(node_id(from)));
        }
        match message {
            Message::Gossip { .. }
            | Message::AntiEntropy { .. }
            | Message::TombstoneGc { .. }
            | Message::ChangesRequest { .. }
            | Message::Changes { .. }
            | Message::RingPaxos { .. } => {
                self.step_control(
                    env,
                    ControlInput::Message { from: node_id(from), bytes: packet.bytes.clone() },
                );
            }
            Message::Ping { nonce } => self.reply_to_clock_probe(env, packet, nonce),
            Message::Pong { nonce, reading } => {
                let (peer, sent_at, hlc) = (node_id(from), MonoMicros(nonce), packet.clock);
                self.step_control(env, ControlInput::ClockReading { peer, sent_at, reading, hlc });
            }
            Message::RunTransaction { request: id, bytes } => {
                let (address, link) =
                    (WorkerAddress { node: self.index, worker }, Network::reply_link_id(packet));
                env.forwarded_requests.push(ForwardedRequest { address, link, id, bytes: bytes.to_vec() });
            }
            Message::Topology { bytes } => self.merge_topology(env, bytes),
            _ => self.pass_to_coordinator(env, worker, from, packet, message),
        }
        true
    }

    /// Passes a message from node `from` to the coordinator of `worker`, after applying any planted bug that
    /// affects such messages.
    fn pass_to_coordinator(
        &mut self,
        env: &mut Env,
        worker: usize,
        from: usize,
        packet: &Packet,
        message: Message<'_>,
    ) {
        if env.bug == Some(PlantedBug::RepairSkipsInvalidation)
            && let Message::MergeRows { key, .. } = &message
            && let Some(process) = &mut self.process
        {
            process.repaired_key_hashes.insert(key.hash64());
        }
        let link = Network::reply_link_id(packet);
        let forged_intent;
        let message = match message {
            Message::Prepare { request, bytes }
                if matches!(
                    env.bug,
                    Some(PlantedBug::ValidationSkipped | PlantedBug::ValidationIgnoresIncrements)
                ) =>
            {
                forged_intent =
                    self.forge_read_digests(bytes, env.bug == Some(PlantedBug::ValidationIgnoresIncrements));
                Message::Prepare { request, bytes: &forged_intent }
            }
            Message::Paxos { request, transaction, step: PaxosRequest::RequestPromise(_), .. }
                if env.bug == Some(PlantedBug::IntentDropped) =>
            {
                let cancel = Message::Cancel { request, transaction };
                self.step(env, worker, |core, shell, now| {
                    core.receive(shell, now, node_id(from), link, cancel);
                });
                message
            }
            Message::Digest { request, scope, key, .. } if env.bug == Some(PlantedBug::ReadsDoNotWait) => {
                Message::Digest { request, level: Consistency::One.into(), scope, key }
            }
            Message::Read { request, key, .. } if env.bug == Some(PlantedBug::ReadsDoNotWait) => {
                Message::Read { request, level: Consistency::One.into(), key }
            }
            other => other,
        };
        self.step(env, worker, |core, shell, now| core.receive(shell, now, node_id(from), link, message));
    }

    /// Planted bug: rewrites the encoded intent in `bytes` so that it passes validation on this node. For
    /// each key, the digest of the record that the transaction read is replaced by the digest of this node's
    /// record. With `is_for_counters_only`, only the digests of keys that have counter cells are replaced.
    fn forge_read_digests(&self, bytes: &[u8], is_for_counters_only: bool) -> Vec<u8> {
        let mut intent = Intent::decode(bytes).expect("a sent intent is well-formed");
        for part in &mut intent.parts {
            let record = self.stored_record(part.key());
            if !is_for_counters_only || record.has_counters() {
                part.read_digest = record.digest();
            }
        }
        intent.encode()
    }

    /// Whether the store has failed and rejects all writes.
    pub(crate) fn has_store_failed(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.store.poison_error().is_some())
    }

    /// The record of `key` on this node's disk, whether or not a process is running.
    pub(crate) fn stored_record(&self, key: KeyRef<'_>) -> Record {
        self.with_store(|store| stored_record(store, key))
    }

    /// Runs a closure on the store, opening it temporarily if no process is running.
    pub(crate) fn with_store<R>(&self, call: impl FnOnce(&Store) -> R) -> R {
        match &self.process {
            Some(process) => call(&process.store),
            None => {
                let options = StoreOptions { row_cache_bytes: 0, ..self.options.clone() };
                call(&Store::open_memory(&self.disk, &options).expect("the in-memory disk is readable"))
            }
        }
    }
}

/// The record of `key` in `store`, even if the key's slot is incomplete. It is empty if the disk has failed.
pub(crate) fn stored_record(store: &Store, key: KeyRef<'_>) -> Record {
    store.read_rows(key).unwrap_or_default()
}

/// Planted bug: removes all hints from a store, as if they had been kept only in memory.
fn lose_hints(store: &Store) {
    for stats in store.hint_stats() {
        let hints = store.hints_page(stats.target, None, usize::MAX).unwrap_or_default();
        let _ = store.remove_delivered_hints(stats.target, &hints);
    }
}
