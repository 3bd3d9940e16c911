//! The control plane of a node: all background tasks, driven by one state machine.
//!
//! Each task has its own pure core: bootstrap ([`crate::bootstrap`]), clock agreement ([`crate::clock`]),
//! failure detection ([`crate::gossip`]), hinted handoff ([`crate::hints`]), anti-entropy
//! ([`crate::repair`]), the expiry sweeper ([`crate::sweep`]), eviction ([`crate::evict`]), and tombstone GC
//! with member expiry ([`crate::tombstone_gc`]). This module gives all of these cores the same view of the
//! membership, the peers and the time.
//!
//! The shell passes one [`ControlInput`] at a time to [`Control::step`] and performs the resulting
//! [`ControlEffect`]s. An operation that may block on disk I/O is a [`StorageJob`], whose result the shell
//! passes back as an input. [`Control::next_deadline`] says when the next tick is due, and
//! [`Control::status`] reports the state. The server and the simulation both run this same state machine.
//!
//! To add a task, write its core in a new module, add a variant to `Task`, and add a method to [`Control`]
//! that advances the core and returns its next deadline.

mod api;
mod bootstrap;
mod clocks;
mod datacenters;
mod eviction;
mod gc;
mod job;
mod maintenance;
mod orphans;
mod pacer;
mod peers;
mod replicas;
mod ring;
#[cfg(test)]
mod tests;
mod timers;
mod tracking;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::{Hlc, KeyRef, StorageError, Store};

pub use api::{
    ControlContext, ControlEffect, ControlEvent, ControlInput, ControlOptions, ControlSettings,
    ControlStatus, DatacenterStatus,
};
use bootstrap::BootstrapState;
pub use bootstrap::SeedEvent;
use clocks::ClockComparison;
pub use job::{JobResult, StorageJob};
use job::{META_DOWNTIMES, META_VERIFIED_TIMES};
use maintenance::Maintenance;
use orphans::OrphanCleanup;
use pacer::Pacer;
pub use pacer::{ForegroundCounts, SLOW_COMMAND_US};
use peers::PeerAvailability;
use timers::{Task, Timers};
use tracking::Tracking;

use crate::clock::HybridClock;
use crate::clock::agreement::ClockVerdict;
use crate::evict::Evictor;
use crate::gossip::{Gossip, HintTargetSet, PeerView, StoreHealth};
use crate::hints::{HintedHandoff, ReplayConfig};
use crate::message::Message;
use crate::node::NodeId;
use crate::paxos::{Paxos, Voter};
use crate::repair::{Repair, RepairConfig, VerifiedTimes};
use crate::ring::Ring;
use crate::sweep::Sweeper;
use crate::time::{MonoMicros, Now};
use crate::tombstone_gc::TombstoneGc;
use crate::tombstone_gc::member_expiry::DowntimeTracker;
use crate::topology::Topology;
use crate::transition::{TransitionCore, nodes_that_copy_data};
use crate::wire::Malformed;

/// The deadline of a task that has nothing to do until an input schedules it again.
const NEVER: MonoMicros = MonoMicros(u64::MAX);
/// Polling interval of tasks that must wait until this node has checked its clock against its peers' clocks.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The control plane of one node. The [module documentation](self) explains how to drive it.
pub struct Control {
    options: ControlOptions,
    started_at: MonoMicros,
    /// After startup, the control plane uses this reference only for the store's in-memory state, and for a
    /// few rare, small metadata operations. All other disk I/O goes through a [`StorageJob`].
    store: Arc<Store>,
    clock: Arc<HybridClock>,
    timers: Timers,
    /// State of the comparison of this node's clock with its peers' clocks.
    clock_comparison: ClockComparison,
    /// `Some` until the node belongs to a cluster.
    bootstrap: Option<BootstrapState>,
    /// `None` until the node belongs to a cluster.
    topology: Option<Box<Topology>>,
    /// The replicas of each slot, including the nodes that will become replicas when the ring transition in
    /// progress completes. Empty until the node belongs to a cluster.
    ring: Arc<Ring>,
    /// The nodes that receive data in the current ring transition.
    streaming_targets: BTreeSet<NodeId>,
    /// The members that the topology marks as *expired*: they have been down for so long that tombstone GC no
    /// longer waits for them.
    expired_members: BTreeSet<NodeId>,
    /// `None` until the node belongs to a cluster.
    gossip: Option<Gossip>,
    /// The state of the other members after the last gossip round.
    peer_views: Vec<PeerView>,
    /// Whether each peer is connected, is up, and has free disk space.
    peers: BTreeMap<NodeId, PeerAvailability>,
    /// The health of the store, and whether this node is shutting down, as last announced to peers.
    announced_state: (StoreHealth, bool),
    is_announced_incomplete: bool,
    hints: HintedHandoff,
    /// The nodes for which this node holds hints, as last announced to peers.
    hint_targets: HintTargetSet,
    repair: Repair,
    pacer: Pacer,
    datacenters: datacenters::Datacenters,
    /// Results of anti-entropy jobs, each with the time at which it will be handled. Handling is delayed to
    /// leave CPU time for clients.
    throttled_results: Vec<(MonoMicros, JobResult)>,
    sweeper: Sweeper,
    evictor: Evictor,
    /// `None` until the cluster exists and this node has checked its clock against its peers' clocks.
    gc: Option<TombstoneGc>,
    /// The time of the last log message about the nodes that block tombstone GC, and the nodes that the
    /// message listed.
    gc_blockers_logged: (MonoMicros, Vec<NodeId>),
    /// The *retention floor*: the timestamp of the oldest data, such as hints, that this node holds for other
    /// nodes. Zero while unknown.
    retention_floor: Hlc,
    orphan_cleanup: OrphanCleanup,
    /// How long each of the other members has been down.
    downtimes: DowntimeTracker,
    transition: TransitionCore,
    /// This node's identity as a voter on ring transitions, and that voter's Paxos state. The identity
    /// consists of the node ID and a *disk ID*, which changes if the node loses its disk and thus its earlier
    /// votes.
    paxos: Option<(Voter, Paxos)>,
    /// Further Paxos failures are not logged until this time.
    paxos_log_muted_until: MonoMicros,
    /// State of the task that invalidates client-side caches (`CLIENT TRACKING`).
    tracking: Tracking,
    maintenance: Maintenance,
    /// The effects of the current step. Empty between steps.
    effects: Vec<ControlEffect>,
}

impl Control {
    /// Creates the control plane at process start. Loads its persisted state from `store`, which may block on
    /// disk I/O.
    #[must_use]
    pub fn new(
        mut options: ControlOptions,
        store: Arc<Store>,
        clock: Arc<HybridClock>,
        context: &ControlContext,
        effects: &mut Vec<ControlEffect>,
    ) -> Control {
        let (node, actor, now) = (options.node, options.actor.current(), context.now.mono);
        // If persisted state cannot be read, the error is logged, and the task starts without that state.
        let verified_times = load_meta(&store, META_VERIFIED_TIMES, |bytes| {
            bytes.map_or(Ok(VerifiedTimes::default()), VerifiedTimes::decode)
        });
        let verified_times = ok_or_log(
            verified_times,
            "read the anti-entropy state, so all slots are compared again",
            effects,
        );
        let downtimes = load_meta(&store, META_DOWNTIMES, |bytes| DowntimeTracker::new(node, bytes, now));
        let downtimes = ok_or_log(downtimes, "read member downtimes, so they restart from zero", effects);
        // A fallback delivers (*replays*) a row to the replica that missed it, and then deletes its own copy.
        // But if a second replica times out, the coordinator of the write may ask the fallback to store a
        // hint for that replica too, and the fallback must still have the row at that time. The fallback
        // therefore waits for twice the request timeout before it deletes the row.
        let replay_config =
            ReplayConfig { fallback_delay: options.request_timeout * 2, ..ReplayConfig::new(node, actor) };
        let ring = Arc::new(Ring::empty());
        let bootstrap = options.bootstrap.take();
        let mut control = Control {
            started_at: now,
            timers: Timers::new(now),
            clock_comparison: ClockComparison::new(clock.skew_ms_max(), now),
            bootstrap: None,
            topology: None,
            streaming_targets: BTreeSet::new(),
            expired_members: BTreeSet::new(),
            gossip: None,
            peer_views: Vec::new(),
            peers: BTreeMap::new(),
            announced_state: (StoreHealth::of(&store), false),
            is_announced_incomplete: false,
            hints: HintedHandoff::new(replay_config, Arc::clone(&ring), now),
            hint_targets: HintTargetSet::default(),
            // Anti-entropy needs an ID for this run of the process, to detect a restart during a session. The
            // actor ID changes on every start, so it serves as that ID too.
            repair: Repair::new(
                RepairConfig::new(node, actor, actor),
                Arc::clone(&ring),
                verified_times.unwrap_or_default(),
                now,
            ),
            pacer: Pacer::default(),
            datacenters: datacenters::Datacenters::default(),
            throttled_results: Vec::new(),
            sweeper: Sweeper::new(context.settings.sweep_interval, clock.skew_ms_max(), now),
            evictor: Evictor::default(),
            gc: None,
            gc_blockers_logged: (now, Vec::new()),
            retention_floor: Hlc::ZERO,
            orphan_cleanup: OrphanCleanup::default(),
            downtimes: downtimes.unwrap_or_else(|| {
                DowntimeTracker::new(node, None, now).expect("an empty record cannot be malformed")
            }),
            ring,
            transition: TransitionCore::new(now),
            paxos: None,
            paxos_log_muted_until: now,
            tracking: Tracking::default(),
            maintenance: Maintenance::default(),
            effects: Vec::new(),
            options,
            store,
            clock,
        };
        if let Some(bootstrap) = bootstrap {
            control.start_bootstrap(context, bootstrap);
            effects.append(&mut control.effects);
        }
        control
    }

    /// Handles one input, then runs all tasks that are due.
    pub fn step(&mut self, context: &ControlContext, input: ControlInput, effects: &mut Vec<ControlEffect>) {
        // Work on a copy of the context, because a clock comparison during this step may correct
        // `context.now`.
        let context = &mut context.to_owned();
        let now = context.now.mono;
        match input {
            ControlInput::Tick => {}
            ControlInput::Seed { seed_index, event } => {
                self.on_seed_event(context, seed_index, event);
            }
            ControlInput::LinkChanged { peer, is_linked } => {
                self.on_link_changed(context, peer, is_linked);
            }
            ControlInput::ClockReading { peer, sent_at, reading, hlc } => {
                self.on_clock_reading(context, peer, sent_at, reading, hlc);
            }
            ControlInput::Topology { topology, ring } => self.set_topology(context, topology, ring),
            ControlInput::Message { from, bytes } => self.receive(context, from, &bytes),
            ControlInput::JobDone { result, elapsed } => self.on_job_done(context, result, elapsed),
            ControlInput::HintsReplayed { target, outcomes } => {
                for (hint, outcome) in outcomes {
                    self.hints.on_response(now, target, hint, outcome);
                }
                self.timers.schedule_soon(Task::Hints, now);
            }
            ControlInput::Evicted { key_count } => {
                self.evictor.on_evicted(key_count);
                self.timers.schedule(Task::Evict, now);
            }
            ControlInput::Fenced { epoch } => self.on_fenced(context, epoch),
            ControlInput::Repair { slots, mode } => self.request_repair(context, slots.as_ref(), mode),
        }
        self.announce_state_changes(context);
        self.start_tracking_if_needed(context);
        while let Some(task) = self.timers.next_due_task(now) {
            let next_run = match task {
                Task::Bootstrap => self.run_bootstrap(context),
                Task::CompareClocks => self.compare_and_probe_clocks(context),
                Task::Gossip => self.run_gossip(context),
                Task::Hints => self.replay_hints(context),
                Task::Datacenters => self.check_datacenters(context),
                Task::Repair => self.run_repair(context),
                Task::ReleaseRepairResults => self.release_throttled_results(context),
                Task::Sweep => self.run_sweeper(context),
                Task::Evict => self.run_eviction(context),
                Task::TombstoneGc => self.run_gc(context),
                Task::RetentionFloor => self.update_retention_floor(context),
                Task::MemberExpiry => self.track_downtime(context),
                Task::CountKeys => self.count_keys(context),
                Task::Salvage => self.salvage_if_needed(context),
                Task::ReclaimSpace => self.reclaim_space(context),
                Task::RingTransition => self.run_transition(context),
                Task::PollChangedKeys => self.poll_changes(context),
            };
            self.timers.reschedule(task, next_run, now);
        }
        effects.append(&mut self.effects);
    }

    /// When the next [`ControlInput::Tick`] is due, unless another input arrives first.
    pub fn next_deadline(&self) -> MonoMicros {
        self.timers.next_deadline()
    }

    /// Returns a snapshot of the state. Scans every slot, so do not call it many times per second.
    pub fn status(&self, now: Now) -> ControlStatus {
        let other_members = self.peer_views.iter().map(|view| view.id);
        ControlStatus {
            bootstrap_wait_reason: self.bootstrap_wait_reason().to_string(),
            clock_verdict: self.clock_comparison.verdict(),
            skews: self.clock_comparison.skews().to_vec(),
            downtimes: other_members
                .filter_map(|member| Some((member, self.downtimes.downtime(member)?)))
                .collect(),
            peers: self.peer_views.clone(),
            hints: self.hints.status(now, &self.store.hint_stats()),
            repair: self.repair.status(now.mono),
            datacenters: self.datacenters.statuses.clone(),
            gc: self.gc.as_ref().map(|gc| gc.status().clone()).unwrap_or_default(),
            sweep: self.sweeper.status(),
            eviction: self.evictor.status(),
            transition_progress: self.transition.progress(),
            transition_blocked_reason: self.transition.blocked_reason().cloned(),
        }
    }

    /// The result of the last clock comparison.
    pub fn clock(&self) -> ClockVerdict {
        self.clock_comparison.verdict()
    }

    /// The state of the ring transition.
    #[must_use]
    pub fn transition(&self) -> &TransitionCore {
        &self.transition
    }

    /// The persisted results of anti-entropy: for each slot and each of its other replicas, the last time at
    /// which this node was known to be in sync with that replica.
    pub fn verified_times(&self) -> &VerifiedTimes {
        self.repair.verified_times()
    }

    fn set_topology(&mut self, context: &mut ControlContext, topology: Box<Topology>, ring: Arc<Ring>) {
        self.expired_members = topology.expired_members();
        if self.topology.as_ref().is_none_or(|current| current.plan != topology.plan) {
            self.orphan_cleanup.on_plan_changed();
            self.streaming_targets =
                topology.plan.transition.iter().flat_map(|_| nodes_that_copy_data(&ring)).collect();
        }
        self.ring = Arc::clone(&ring);
        self.hints.set_ring(ring);
        self.pass_ring_to_repair(context);
        self.repair.set_expired_members(self.expired_members.clone());
        self.on_datacenters_changed(context, &topology);
        self.topology = Some(topology);
        self.bootstrap = None;
        self.join_next_paxos_instance();
        self.timers.schedule_soon(Task::RingTransition, context.now.mono);
        // This node checks its clock against the median of the members' clocks, and the members may have
        // changed.
        self.compare_clocks(context);
        self.update_gossip_members(context);
    }

    fn receive(&mut self, context: &ControlContext, from: NodeId, bytes: &[u8]) {
        if let Some(gossip) = &mut self.gossip {
            gossip.record_contact(from, context.now.mono);
        }
        let (protocol, result) = match Message::decode(bytes) {
            Ok(Message::Bootstrap { bytes }) => {
                ("bootstrap", self.on_bootstrap_message(context, from, bytes))
            }
            Ok(Message::Gossip { bytes }) => ("gossip", self.on_gossip_message(context, from, bytes)),
            Ok(Message::AntiEntropy { bytes }) => {
                ("anti-entropy", self.on_repair_message(context, from, bytes))
            }
            Ok(Message::TombstoneGc { bytes }) => ("tombstone GC", self.on_gc_message(context, from, bytes)),
            Ok(Message::KeyUsage { bytes }) => ("eviction", self.on_access_counts(bytes)),
            Ok(Message::RingPaxos { bytes }) => ("Paxos", self.on_paxos_message(context, from, bytes)),
            // To invalidate client-side caches, nodes ask each other which keys have changed.
            Ok(Message::ChangesRequest { requested_at, run_id, from_sequence: first_change }) => {
                return self.on_changes_request(from, (requested_at, run_id, first_change));
            }
            Ok(Message::Changes { requested_at, run_id, changes }) => {
                return self.on_changes_response(context, from, (requested_at, run_id, changes));
            }
            _ => return,
        };
        if result.is_err() {
            self.effects.push(ControlEffect::Log(ControlEvent::MalformedMessage {
                peer: from,
                description: protocol,
            }));
        }
    }

    fn on_job_done(&mut self, context: &ControlContext, job_result: JobResult, elapsed: Duration) {
        match job_result {
            JobResult::Swept(result) => {
                let mut step = ok_or_log(result, "sweep expired keys", &mut self.effects);
                let mut expired_keys =
                    step.as_mut().map(|step| std::mem::take(&mut step.expired)).unwrap_or_default();
                let is_primary = |key: KeyRef<'_>| self.primary_of(key.slot()) == Some(self.options.node);
                expired_keys.retain(|(db, key)| is_primary(KeyRef::new(*db, key)));
                let mut fields =
                    step.as_mut().map(|step| std::mem::take(&mut step.expired_fields)).unwrap_or_default();
                fields.retain(|fields| is_primary(KeyRef::new(fields.db, &fields.key)));
                self.effects.extend(fields.into_iter().map(ControlEffect::DeleteExpiredFields));
                self.effects.extend(
                    expired_keys.into_iter().map(|(db, key)| ControlEffect::DeleteExpired { db, key }),
                );
                self.sweeper.on_step_done(context.now.mono, elapsed, step);
                self.timers.schedule(Task::Sweep, context.now.mono);
            }
            JobResult::HintsRead(..) | JobResult::HintsDeleted(..) | JobResult::HintsExpired(..) => {
                self.on_hint_job_done(context, job_result);
            }
            JobResult::RepairStepDone(work_id, Ok(ref output))
                if let Some(release_at) = self.remote_repair_delay(context, work_id, output) =>
            {
                self.throttled_results.push((release_at, job_result));
                self.timers.schedule(Task::ReleaseRepairResults, release_at);
            }
            JobResult::RepairStepDone(..)
            | JobResult::RepairMarksLoaded(..)
            | JobResult::VerifiedTimesSaved(..) => {
                self.on_repair_job_done(context, job_result, elapsed);
            }
            JobResult::RetentionFloor(floor) => self.on_orphans_scanned(context, floor, elapsed),
            JobResult::WatermarksRaised(..) | JobResult::Purged(..) => {
                self.on_gc_job_done(context, job_result, elapsed);
            }
            JobResult::DataSizeMeasured(page) => self.on_page_read(context, page),
            JobResult::KeysCounted(has_more) => self.on_keys_counted(context, has_more, elapsed),
            JobResult::Salvaged(affected_slots) => self.on_salvaged(context, affected_slots),
            JobResult::VoteSaved(result) => {
                let is_durable =
                    ok_or_log(result, "persist this node's Paxos vote", &mut self.effects).is_some();
                self.on_vote_saved(context, is_durable);
            }
            JobResult::Compacted(result) => self.on_compacted(context, result, elapsed),
            JobResult::NoFollowUp(description, result) => {
                ok_or_log(result, description, &mut self.effects);
            }
        }
    }

    /// Advances the expiry sweeper.
    fn run_sweeper(&mut self, context: &ControlContext) -> MonoMicros {
        let now = context.now.mono;
        self.sweeper.set_interval(context.settings.sweep_interval);
        if !self.clock.is_trusted() {
            // Expiry depends on the time, so wait until the clock has been checked against the peers' clocks.
            return now + CLOCK_POLL_INTERVAL;
        }
        if self.must_postpone_expiry(context) {
            return now + CLOCK_POLL_INTERVAL;
        }
        let request = self.sweeper.step(context.now);
        self.effects.extend(request.map(|request| ControlEffect::Job(StorageJob::Sweep(request))));
        now + self.sweeper.next_step_delay(now)
    }
}

/// Reads the metadata record `name` and decodes it. `decode` receives `None` if the record does not exist.
fn load_meta<T>(
    store: &Store,
    name: &str,
    decode: impl FnOnce(Option<&[u8]>) -> Result<T, Malformed>,
) -> Result<T, StorageError> {
    let bytes = store.meta_get(name)?;
    decode(bytes.as_deref()).map_err(|error| StorageError::Corrupt { detail: error.to_string() })
}

/// Returns the value of `result`, or logs the error and returns `None`. The log message is "cannot" followed
/// by `description`, which is therefore a phrase such as "read hints".
fn ok_or_log<T>(
    result: Result<T, StorageError>,
    description: &'static str,
    effects: &mut Vec<ControlEffect>,
) -> Option<T> {
    result.map_err(|error| effects.push(ControlEffect::Log(ControlEvent::Failed { description, error }))).ok()
}

fn send(to: NodeId, message: &Message<'_>) -> ControlEffect {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    ControlEffect::Send { to, bytes }
}
