//! The control plane of a simulated process: the production *core* (the sans-I/O state machine), connected to
//! the simulated network and disk, and to the process's coordinators.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gyre_cluster::control::ForegroundCounts;
use gyre_cluster::control::{
    Control, ControlContext, ControlEffect, ControlEvent, ControlInput, ControlOptions,
};
use gyre_cluster::coordinator::Tag;
use gyre_cluster::gossip::StoreHealth;
use gyre_cluster::message::Message;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::ring::Ring;
use gyre_cluster::time::MonoMicros;
use gyre_cluster::topology::{Plan, Topology};
use gyre_storage::{Hint, Hlc, KeyRef, PREFIX_END, Record, SlotSet, Store};

use crate::environment::Env;
use crate::event::{Event, NodeEvent};
use crate::network::{WORKERS, WorkerAddress};
use crate::node::{Node, Process, node_id};
use crate::planted_bug::PlantedBug;
use crate::queue::{MS, Micros};

/// The worker whose links the control plane uses, and whose coordinator replays hints. To *replay* a hint is
/// to send the record of the hint's key to the replica that missed a write.
pub(crate) const CONTROL_WORKER: usize = 0;
/// The maximum duration of a background job on a healthy disk.
const JOB_TIME_MAX: Micros = 3 * MS;
/// The server's default request timeout. The control plane derives a delay from it: a fallback waits twice
/// this long before it deletes the rows that it holds for another replica.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// This bit is set in the tag (the unique number) of each operation that the control plane starts: a hint
/// replay, or the deletion of an expired key. The lower bits hold the node's index and a sequence number.
const CONTROL_TAG_BIT: u64 = 1 << 63;
/// The bit position at which the node's index starts in a tag that has `CONTROL_TAG_BIT` set. The bits below
/// that position hold the sequence number.
const NODE_INDEX_SHIFT: u32 = 40;

/// The control plane of one process.
pub(crate) struct SimControlPlane {
    pub(crate) core: Control,
    /// The time of the next scheduled wakeup.
    wakeup_at: Option<u64>,
    /// The target node and the hint of each replay in flight, by the sequence number in the replay's tag.
    replays: BTreeMap<u64, (NodeId, Hint)>,
    /// The sequence number in the tag of the last operation that the control plane started.
    last_sequence_number: u64,
    /// When the control plane last started an operation.
    pub(crate) last_operation_at: Micros,
    /// The health of the store, as it was last reported to the workers.
    reported_store_health: StoreHealth,
}

/// The index of the node whose control plane started the operation `tag`, or `None` if no control plane
/// started it.
pub(crate) fn control_plane_node_of(tag: Tag) -> Option<usize> {
    (tag.0 & CONTROL_TAG_BIT != 0).then_some(((tag.0 & !CONTROL_TAG_BIT) >> NODE_INDEX_SHIFT) as usize)
}

impl SimControlPlane {
    /// Creates the control plane of a starting process.
    pub(crate) fn new(
        config: &gyre_cluster::coordinator::CoordinatorConfig,
        store: &Arc<Store>,
        clock: &Arc<gyre_cluster::clock::HybridClock>,
        context: &ControlContext,
        env: &mut Env,
    ) -> SimControlPlane {
        let random_seed = env.random.next();
        let options = ControlOptions {
            node: config.node,
            actor: config.actor.clone(),
            datacenter: config.datacenter.clone(),
            shipping_queue: Arc::clone(&config.shipping_queue),
            random_seed,
            request_timeout: REQUEST_TIMEOUT,
            seeds: Vec::new(),
            bootstrap: None,
        };
        // The only effects of `Control::new` are log messages about failed disk reads. They are discarded,
        // because the simulation soon detects a failing disk by other means.
        let mut effects = Vec::new();
        let core = Control::new(options, Arc::clone(store), Arc::clone(clock), context, &mut effects);
        SimControlPlane {
            core,
            wakeup_at: None,
            replays: BTreeMap::new(),
            last_operation_at: 0,
            last_sequence_number: 0,
            reported_store_health: StoreHealth::Healthy,
        }
    }
}

impl Node {
    /// The node's current time, settings and state. The control plane's core receives this context with each
    /// input.
    pub(crate) fn control_context(&mut self, env: &Env) -> ControlContext {
        ControlContext {
            now: self.now(env.queue.now()),
            wall_us: self.clock.read_us(env.queue.now()),
            settings: env.settings,
            incarnation: self.incarnation,
            are_keys_tracked: env.are_keys_tracked,
            do_workers_have_same_peers: (0..env.network.nodes)
                .all(|peer| env.network.are_worker_links_consistent(self.index, peer)),
            is_stopping: false,
            foreground: ForegroundCounts::default(),
        }
    }

    /// Passes `input` to the control plane's core, executes the resulting effects, and schedules the core's
    /// next wakeup.
    pub(crate) fn step_control(&mut self, env: &mut Env, input: ControlInput) {
        let context = self.control_context(env);
        let Some(Process { control, .. }) = &mut self.process else { return };
        let mut effects = Vec::new();
        control.core.step(&context, input, &mut effects);
        let deadline = control.core.next_deadline().0;
        if control.wakeup_at.is_none_or(|at| at > deadline) {
            control.wakeup_at = Some(deadline);
            self.schedule_at(env, deadline, NodeEvent::Control { at: deadline });
        }
        self.check_time(env);
        effects.into_iter().for_each(|effect| self.execute_effect(env, effect));
    }

    /// Handles the opening or closing of the link from `worker` to `peer`.
    pub(crate) fn handle_link_change(&mut self, env: &mut Env, worker: usize, peer: usize, is_linked: bool) {
        if worker == CONTROL_WORKER {
            self.step_control(env, ControlInput::LinkChanged { peer: node_id(peer), is_linked });
            self.republish_distorted_topology(env);
        }
    }

    fn schedule_at(&self, env: &mut Env, at: Micros, payload: NodeEvent) {
        env.queue.at(at, Event::Node { node: self.index, generation: self.generation, payload });
    }

    /// Handles the control plane's timer that was set for the time `at`. Does nothing if another timer has
    /// replaced that one.
    pub(crate) fn wake_control(&mut self, env: &mut Env, at: u64) {
        let Some(Process { control, .. }) = &mut self.process else { return };
        if control.wakeup_at == Some(at) {
            control.wakeup_at = None;
            self.step_control(env, ControlInput::Tick);
        }
    }

    fn execute_effect(&mut self, env: &mut Env, effect: ControlEffect) {
        match effect {
            ControlEffect::Send { to, bytes } => self.send_control_message(env, to, &bytes),
            ControlEffect::Job(job) => {
                let duration = env.random.below(JOB_TIME_MAX) * self.disk_slowdown;
                let payload = NodeEvent::Job { job: Box::new(job), duration };
                self.schedule_at(env, env.queue.now() + duration, payload);
            }
            ControlEffect::ReplayHints { target, hints } => {
                if let Some(process) = &self.process {
                    process.store.read_ahead(hints.iter().map(Hint::key));
                }
                for hint in &hints {
                    self.replay_hint(env, target, hint);
                }
            }
            deletion @ (ControlEffect::DeleteExpired { .. } | ControlEffect::DeleteExpiredFields(_)) => {
                let Some(Process { control, .. }) = &mut self.process else { return };
                control.last_sequence_number += 1;
                control.last_operation_at = env.queue.now();
                let tag = Tag(CONTROL_TAG_BIT
                    | (self.index as u64) << NODE_INDEX_SHIFT
                    | control.last_sequence_number);
                self.step(env, CONTROL_WORKER, |core, shell, now| match &deletion {
                    ControlEffect::DeleteExpired { db, key } => {
                        core.delete_if_expired(shell, now, tag, KeyRef::new(*db, key));
                    }
                    ControlEffect::DeleteExpiredFields(fields) => {
                        core.delete_expired_fields(shell, now, tag, fields);
                    }
                    _ => unreachable!("the effect is a deletion"),
                });
            }
            ControlEffect::Evict(_) => unreachable!("simulated nodes have no data size limit"),
            ControlEffect::PeerLiveness { peer, down_cause } => {
                env.peers_marked_down += u64::from(down_cause.is_some());
                self.for_each_coordinator(env, |core| {
                    if down_cause.is_none() { core.clear_suspicion(peer) } else { core.suspect(peer) }
                });
                self.republish_distorted_topology(env);
            }
            ControlEffect::PeerDiskSpace { peer, has_free_space } => {
                self.for_each_coordinator(env, |core| core.set_disk_full(peer, !has_free_space));
            }
            ControlEffect::Completeness { member, is_incomplete } => {
                self.for_each_coordinator(env, |core| core.set_incomplete(member, is_incomplete));
            }
            ControlEffect::HintTargets { holder, hint_targets } => {
                self.for_each_coordinator(env, |core| core.set_hint_targets(holder, hint_targets.clone()));
            }
            ControlEffect::Fence { epoch, is_forced } => self.fence(env, epoch, is_forced),
            ControlEffect::PlanDecided(plan) => self.install_plan(env, *plan),
            ControlEffect::ExpireMember(vote) => self.expire_member(env, vote),
            ControlEffect::Log(ControlEvent::RepairSessionEnded { stats, error, .. }) => {
                env.rows_repaired += stats.rows_pulled + stats.rows_pushed;
                env.repair_sessions += u64::from(error.is_none());
            }
            ControlEffect::OrphansDeleted => {}
            ControlEffect::Dial { .. }
            | ControlEffect::Join { .. }
            | ControlEffect::Rejected(_)
            | ControlEffect::Exit(_) => {
                unreachable!("simulated nodes start as cluster members")
            }
            ControlEffect::Invalidate(changes) => {
                let wall = self.now(env.queue.now()).wall;
                let Some(process) = &mut self.process else { return };
                let outdated = process.tracked_keys.apply_notifications(&changes, wall);
                env.invalidations.extend(outdated.into_iter().map(|outdated| (self.index, outdated)));
            }
            ControlEffect::Log(_) => {}
        }
    }

    /// Makes every worker reject requests that were routed according to the ring of an epoch before `epoch`,
    /// and notifies the control plane once all previously accepted rows are on disk. With `is_forced`, the
    /// workers do not wait for peers that still use an older ring.
    fn fence(&mut self, env: &mut Env, epoch: u64, is_forced: bool) {
        let mut is_fenced = true;
        for worker in 0..WORKERS {
            let fence_result = self.step(env, worker, |core, _, _| core.fence(epoch, is_forced));
            is_fenced &= fence_result.unwrap_or(false);
        }
        let Some(Process { workers, .. }) = &self.process else { return };
        if is_fenced {
            let commits = workers.iter().map(|worker| worker.pending.last_commit_at);
            let at = commits.fold(env.queue.now(), Micros::max) + 1;
            self.schedule_at(env, at, NodeEvent::Fenced { epoch });
        }
    }

    /// Installs a ring plan (the layout of the ring and the state of any transition) that the nodes on the
    /// ring have decided by Paxos.
    fn install_plan(&mut self, env: &mut Env, plan: Plan) {
        let Some(process) = &self.process else { return };
        if plan > process.topology.plan {
            let topology = Topology { plan, ..process.topology.clone() };
            self.install_topology(env, topology);
        }
    }

    pub(crate) fn send_control_message(&mut self, env: &mut Env, to: NodeId, bytes: &[u8]) {
        let Some(Process { hlc, topology, repaired_key_hashes, .. }) = &self.process else {
            return;
        };
        let encoded_topology;
        let mut message = Message::decode(bytes).expect("the control plane encodes valid messages");
        if let Message::Topology { .. } = message {
            // Send the process's topology instead of the control plane's copy, because a planted bug (a
            // deliberate defect that tests the checkers) may have altered that copy.
            encoded_topology = topology.encode();
            message = Message::Topology { bytes: &encoded_topology };
        }
        if let Message::Changes { changes, .. } = &mut message
            && let Some(changed_keys) = &mut changes.changes
        {
            // Planted bug: omit the invalidations of repaired keys. Without the bug, the set of repaired keys
            // is empty.
            changed_keys.retain(|change| {
                !repaired_key_hashes.contains(&KeyRef::new(change.db, &change.key).hash64())
            });
        }
        let sender = WorkerAddress { node: self.index, worker: CONTROL_WORKER };
        let Env { queue, random, network, node_indices, .. } = env;
        network.send(queue, random, sender, node_indices[&to], &message, hlc.latest());
    }

    pub(crate) fn for_each_coordinator(
        &mut self,
        env: &mut Env,
        call: impl Fn(&mut gyre_cluster::coordinator::Coordinator),
    ) {
        for worker in 0..WORKERS {
            self.step(env, worker, |core, _, _| call(core));
        }
    }

    fn replay_hint(&mut self, env: &mut Env, target: NodeId, hint: &Hint) {
        let Some(Process { store, control, .. }) = &mut self.process else { return };
        if env.bug == Some(PlantedBug::HintDroppedEarly) {
            let _ = store.remove_delivered_hints(target.0, std::slice::from_ref(hint));
        }
        control.last_sequence_number += 1;
        control.last_operation_at = env.queue.now();
        let sequence_number = control.last_sequence_number;
        control.replays.insert(sequence_number, (target, hint.clone()));
        let tag = Tag(CONTROL_TAG_BIT | (self.index as u64) << NODE_INDEX_SHIFT | sequence_number);
        self.step(env, CONTROL_WORKER, |core, shell, now| {
            let first_missed_at = shell.store.first_missed(target.0, hint.key());
            core.replay(shell, now, tag, (target, first_missed_at), hint.key());
        });
        env.hints_replayed += 1;
    }

    /// Handles the end of a hint replay. Does nothing if `tag` belongs to the deletion of an expired key.
    pub(crate) fn finish_replay(&mut self, env: &mut Env, tag: Tag, outcome: Outcome) {
        let sequence_number = tag.0 & ((1 << NODE_INDEX_SHIFT) - 1);
        let Some(Process { control, .. }) = &mut self.process else { return };
        let Some((target, hint)) = control.replays.remove(&sequence_number) else { return };
        self.step_control(env, ControlInput::HintsReplayed { target, outcomes: vec![(hint, outcome)] });
    }

    /// Runs store maintenance. If the store has failed, filled up or recovered, notifies the workers and the
    /// peers.
    pub(crate) fn maintain_store(&mut self, env: &mut Env) {
        let Some(Process { store, control, .. }) = &mut self.process else { return };
        store.maintain(0);
        // A failed write changes the health of the store.
        let _ = store.maintain_pages();
        let health = StoreHealth::of(store);
        if std::mem::replace(&mut control.reported_store_health, health) != health {
            env.disks_filled += u64::from(health == StoreHealth::Full);
            self.for_each_coordinator(env, |core| core.set_store_health(health));
            self.step_control(env, ControlInput::Tick);
        }
    }

    /// Whether anti-entropy has compared each of this node's slots with all other replicas of that slot since
    /// `timestamp`, and no slot is marked for repair.
    pub(crate) fn has_repaired_since(&self, ring: &Ring, timestamp: Hlc) -> bool {
        let Some(process) = &self.process else { return false };
        let is_marked = process.store.repair_marks().map_or(true, |marks| !marks.is_empty());
        let verified = process.control.core.verified_times();
        let node = node_id(self.index);
        let mut shared_slots: BTreeMap<NodeId, SlotSet> = BTreeMap::new();
        for range in ring.ranges().filter(|range| range.replicas.contains(&node)) {
            for &peer in range.replicas.iter().filter(|&&peer| peer != node) {
                shared_slots.entry(peer).or_default().insert_range(range.slots());
            }
        }
        !is_marked
            && shared_slots.into_iter().all(|(peer, mut slots)| {
                slots.subtract(&verified.slots_verified_since(peer, timestamp));
                slots.is_empty()
            })
    }

    /// Describes a record that is still on disk although its key had been deleted or had expired by
    /// `timestamp`. Returns `None` if there is no such record.
    pub(crate) fn describe_leftover_tombstone(&self, now: Micros, timestamp: Hlc) -> Option<String> {
        let page =
            self.with_store(|store| store.scan(None, 0, PREFIX_END, usize::MAX, usize::MAX, true)).ok()?;
        let has_rows = |name: &[u8], record: &Record| record.rows(KeyRef::new(0, name)).next().is_some();
        let (_, name, record) = page.entries.into_iter().find(|(_, name, record)| {
            has_rows(name, record) && !has_rows(name, &record.apply_gc_watermark(timestamp))
        })?;
        let (name, status) = (String::from_utf8_lossy(&name), self.repair_and_gc_status(now));
        Some(format!(
            "node {} has not purged {record:?} of {name}, which was deleted or expired long ago: {status}",
            self.index
        ))
    }

    /// The anti-entropy and tombstone GC status, for failure messages.
    pub(crate) fn repair_and_gc_status(&self, now: Micros) -> String {
        let Some(process) = &self.process else { return "the node is not running".into() };
        let status = process.control.core.status(process.hlc.time_at(MonoMicros(now)));
        format!("{:?} {:?}", status.repair, status.gc)
    }
}
