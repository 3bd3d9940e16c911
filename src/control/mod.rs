//! The control plane's I/O shell. It passes inputs to the *core* (the pure state machine in
//! [`gyre_cluster::control`]), and executes the effects that the core returns. The shell runs on a dedicated
//! worker with no clients and its own peer connections, so a slow commit or a full queue never delays a
//! heartbeat.
//!
//! When the failure detector *suspects* a silent peer (marks it as down), the connections to that peer are
//! closed, for two reasons. After a network partition heals, an old connection could stay blocked for a
//! minute until TCP's next retransmission, whereas a new connection works immediately. And a peer whose
//! process was paused would, on resuming, find minutes' worth of stale requests in the old connections.

mod bootstrap;
pub mod clocks;
mod hints;
pub mod rejoin;

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gyre_cluster::bootstrap::BootstrapOptions;
use gyre_cluster::control::{
    Control, ControlContext, ControlEffect, ControlEvent, ControlInput, ControlOptions, ControlSettings,
    SeedEvent, StorageJob,
};
use gyre_cluster::coordinator::{LinkId, Shell};
use gyre_cluster::evict::DataLimit;
use gyre_cluster::gossip::{DownCause, GossipSettings};
use gyre_cluster::handshake::AuthenticatedPeer;
use gyre_cluster::message::Message;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::paxos::{PaxosRejection, ProposalStatus};
use gyre_cluster::repair::RepairError;
use gyre_cluster::rmw::RmwReply;
use gyre_cluster::tombstone_gc::member_expiry::ExpiryVote;
use gyre_cluster::topology::{Plan, Topology};
use gyre_storage::{EvictionSample, KeyRef, SlotRange};
use tokio::sync::{Notify, Semaphore};
use tokio::task::spawn_local;

use crate::config::Config;
use crate::worker::control_plane::{ControlPlane, DialTarget};
use crate::worker::disk::blocking;
use crate::worker::links::maintain_link;
use crate::worker::node::{Node, wall_us};
use crate::worker::{Worker, maintenance};

/// Interval at which the control plane's status is copied to `Node::control_status`, where other threads read
/// it.
const STATUS_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// How long a decommissioned node keeps serving its clients before it exits.
const EXIT_DELAY: Duration = Duration::from_secs(10);
/// The index of the worker that replays hints, deletes expired keys, evicts keys and sends cache
/// invalidations on behalf of the control plane. This is the first of the workers that serve clients.
const BACKGROUND_WORKER: usize = 1;

/// The control plane of this process.
struct ControlShell {
    worker: Rc<Worker>,
    core: RefCell<Control>,
    /// The IDs and addresses of the nodes, other than seeds, that were discovered during bootstrap. Each of
    /// them already has a task that maintains a connection to it.
    dialed_nodes: RefCell<HashSet<(NodeId, String)>>,
    /// Wakes the timer task, because an input may have moved the next deadline earlier.
    timer_wakeup: Notify,
    status_refreshed_at: Cell<Option<Instant>>,
    /// Whether the shutdown that follows this node's decommissioning has been scheduled.
    is_exit_scheduled: Cell<bool>,
    /// See [`hints::BATCHED_REPLAYS_MAX`].
    batched_replay_permits: Arc<Semaphore>,
}

/// Starts the control plane on `worker`, which must not serve clients.
pub fn start(worker: &Rc<Worker>) {
    let node = worker.node();
    // A previous process may have stored a topology that marks this node as expired (down for longer than
    // `tombstone-grace`), and exited before it wrote the rejoin file (see `rejoin`). Check for that now,
    // because the only other check runs when the topology changes, which might never happen.
    rejoin::start_if_expired(node);
    let mut effects = Vec::new();
    let (store, clock) = (Arc::clone(&node.store), Arc::clone(&node.clock));
    let topology = node.topology.load_full();
    let bootstrap_options = match topology.as_ref() {
        Some(_) => None,
        None => match bootstrap::options(node) {
            Ok(options) => Some(options),
            Err(error) => {
                return node
                    .stop_with_error(&format!("cannot read the data directory's cluster metadata: {error}"));
            }
        },
    };
    let core =
        Control::new(options(node, bootstrap_options), store, clock, &control_context(worker), &mut effects);
    let shell = Rc::new(ControlShell {
        worker: Rc::clone(worker),
        core: RefCell::new(core),
        dialed_nodes: RefCell::default(),
        timer_wakeup: Notify::new(),
        status_refreshed_at: Cell::default(),
        is_exit_scheduled: Cell::default(),
        batched_replay_permits: Arc::new(Semaphore::new(hints::BATCHED_REPLAYS_MAX)),
    });
    worker.set_control_plane(Rc::clone(&shell) as Rc<dyn ControlPlane>);
    effects.into_iter().for_each(|effect| shell.execute(effect));
    if let Some(topology) = (*topology).clone() {
        bootstrap::join(node, topology, None);
    }
    for seed in 0..node.config.load().seeds.len() {
        spawn_local(maintain_link(Rc::clone(worker), DialTarget::Seed(seed)));
    }
    spawn_local(shell.run_timer());
}

impl ControlPlane for ControlShell {
    fn handle(self: Rc<Self>, input: ControlInput) {
        self.input(input);
    }

    fn link_opened(self: Rc<Self>, peer: &AuthenticatedPeer, target: &DialTarget) {
        let id = peer.identity.node;
        self.input(ControlInput::LinkChanged { peer: id, is_linked: true });
        if let DialTarget::Seed(seed_index) = *target {
            self.input(ControlInput::Seed { seed_index, event: SeedEvent::Linked(id) });
        }
        bootstrap::send_topology(&self.worker, peer);
    }

    fn link_closed(self: Rc<Self>, peer: NodeId, target: &DialTarget, was_current_link: bool) {
        if was_current_link {
            self.input(ControlInput::LinkChanged { peer, is_linked: false });
        }
        if let DialTarget::Seed(seed_index) = *target {
            self.input(ControlInput::Seed { seed_index, event: SeedEvent::LinkClosed });
        }
    }

    fn receive(self: Rc<Self>, from: NodeId, link: LinkId, message: &[u8]) {
        match Message::decode(message) {
            Ok(Message::Bootstrap { bytes }) if self.worker.node().is_bootstrapped() => {
                bootstrap::handle_message(&self.worker, from, link, bytes);
            }
            _ => self.input(ControlInput::Message { from, bytes: message.to_vec() }),
        }
    }

    fn topology_changed(self: Rc<Self>) {
        let node = self.worker.node();
        rejoin::start_if_expired(node);
        if node.has_left(node.id) && !self.is_exit_scheduled.replace(true) {
            spawn_local(exit_after_decommission());
        }
        self.update_topology();
    }
}

fn options(node: &Node, bootstrap_options: Option<BootstrapOptions>) -> ControlOptions {
    let config = node.config.load();
    ControlOptions {
        node: node.id,
        datacenter: config.datacenter.clone(),
        shipping_queue: Arc::clone(&node.shipping_queue),
        actor: node.actor.clone(),
        random_seed: rand::random(),
        request_timeout: Duration::from_millis(config.request_timeout_ms),
        seeds: config.seeds.clone(),
        bootstrap: bootstrap_options,
    }
}

/// The current time, settings and node state, which the core receives with each input.
fn control_context(worker: &Worker) -> ControlContext {
    let node = worker.node();
    ControlContext {
        now: worker.now(),
        wall_us: wall_us(),
        settings: control_settings(&node.config.load()),
        incarnation: node.incarnation(),
        are_keys_tracked: node.are_keys_tracked(),
        do_workers_have_same_peers: node.peers.all_workers_have_same_peers(),
        is_stopping: node.is_drained(),
        foreground: *node.foreground_counts.lock(),
    }
}

fn control_settings(config: &Config) -> ControlSettings {
    ControlSettings {
        gossip: GossipSettings {
            interval_ms: config.gossip_interval_ms,
            phi_threshold: config.phi_threshold,
            ..GossipSettings::default()
        },
        tombstone_grace: Duration::from_secs(config.tombstone_grace_seconds()),
        hint_window: Duration::from_secs(config.hint_window_seconds),
        hint_rate: config.hint_replay_rate,
        repair_interval: Duration::from_secs(config.repair_interval_seconds),
        repair_rate: config.repair_rate,
        streaming_rate: config.streaming_rate,
        replace_after: Duration::from_secs(config.replace_after_seconds),
        sweep_interval: Duration::from_secs(config.ttl_sweep_interval_seconds),
        tracking_staleness: Duration::from_millis(config.tracking_staleness_ms),
        data_limit: DataLimit {
            bytes: config.max_data as u64,
            policy: config.maxmemory_policy,
            client_databases: config.databases,
            access_tracking_bytes: config.access_tracking_bytes(),
        },
    }
}

impl ControlShell {
    /// The timer loop: passes [`ControlInput::Tick`] to the core whenever the core's next deadline is
    /// reached. Never returns.
    async fn run_timer(self: Rc<Self>) {
        loop {
            let wait = self.core.borrow().next_deadline().since(self.worker.now().mono);
            if tokio::time::timeout(wait, self.timer_wakeup.notified()).await.is_err() {
                self.input(ControlInput::Tick);
            }
        }
    }

    /// Passes the current topology, if any, to the core.
    fn update_topology(self: &Rc<Self>) {
        let node = self.worker.node();
        if let Some(topology) = (**node.topology.load()).as_ref() {
            let ring = Arc::clone(&node.rings.load().joint);
            self.input(ControlInput::Topology { topology: Box::new(topology.clone()), ring });
        }
    }

    /// Passes `input` to the core, and executes the resulting effects.
    fn input(self: &Rc<Self>, input: ControlInput) {
        let (node, context) = (self.worker.node(), control_context(&self.worker));
        // Refresh the status immediately after a repair request, so that the client that made the request
        // sees that the repair has started.
        let is_repair_request = matches!(input, ControlInput::Repair { .. });
        let mut effects = Vec::new();
        let mut core = self.core.borrow_mut();
        core.step(&context, input, &mut effects);
        let has_log_events = effects.iter().any(|effect| matches!(effect, ControlEffect::Log(_)));
        if is_repair_request
            || has_log_events
            || self.status_refreshed_at.get().is_none_or(|at| at.elapsed() >= STATUS_REFRESH_INTERVAL)
        {
            self.status_refreshed_at.set(Some(Instant::now()));
            let status = core.status(context.now);
            set_over_limit(node, status.eviction.must_reject_new_data);
            node.control_status.store(Arc::new(status));
            node.store.set_hint_bytes_max(node.config.load().max_hint_bytes as u64);
        }
        drop(core);
        self.timer_wakeup.notify_one();
        effects.into_iter().for_each(|effect| self.execute(effect));
    }

    fn execute(self: &Rc<Self>, effect: ControlEffect) {
        let node = self.worker.node();
        match effect {
            ControlEffect::Send { to, bytes } => {
                if let Ok(message) = Message::decode(&bytes) {
                    self.worker.step(|tick| tick.shell.send(to, &message));
                }
            }
            ControlEffect::Job(job) => {
                spawn_local(Rc::clone(self).run_job(job));
            }
            ControlEffect::ReplayHints { target, hints } => {
                let permits = Arc::clone(&self.batched_replay_permits);
                node.on_worker(BACKGROUND_WORKER, move |worker| {
                    spawn_local(hints::replay(Rc::clone(worker), target, hints, permits));
                });
            }
            ControlEffect::DeleteExpired { db, key } => node.on_worker(BACKGROUND_WORKER, move |worker| {
                // On failure, the expiry sweeper's next pass finds the key again.
                drop(worker.execute(|core, shell, now, tag| {
                    core.delete_if_expired(shell, now, tag, KeyRef::new(db, &key));
                }));
            }),
            ControlEffect::DeleteExpiredFields(fields) => node.on_worker(BACKGROUND_WORKER, move |worker| {
                worker.clients().delete_expired_fields(worker, fields);
            }),
            ControlEffect::Evict(victims) => node.on_worker(BACKGROUND_WORKER, move |worker| {
                spawn_local(evict(Rc::clone(worker), victims));
            }),
            ControlEffect::PeerLiveness { peer, down_cause } => set_peer_liveness(node, peer, down_cause),
            ControlEffect::PeerDiskSpace { peer, has_free_space } => {
                match has_free_space {
                    true => tracing::info!(peer = %peer, "the peer's disk has free space again"),
                    false => {
                        tracing::warn!(peer = %peer, "the peer's disk is full: writes skip it until it has free space");
                    }
                }
                node.on_every_worker(move |worker| {
                    worker.step(|tick| tick.core.set_disk_full(peer, !has_free_space));
                });
            }
            ControlEffect::Completeness { member, is_incomplete } => node.on_every_worker(move |worker| {
                worker.step(|tick| tick.core.set_incomplete(member, is_incomplete));
            }),
            ControlEffect::OrphansDeleted => {
                spawn_local(reclaim_foreign_slots(Arc::clone(node)));
            }
            ControlEffect::HintTargets { holder, hint_targets } => {
                node.on_every_worker(move |worker| {
                    worker.step(|tick| tick.core.set_hint_targets(holder, hint_targets.clone()));
                });
            }
            ControlEffect::Dial { node, addr } => {
                let address = addr.to_string();
                if self.dialed_nodes.borrow_mut().insert((node, address.clone())) {
                    spawn_local(maintain_link(
                        Rc::clone(&self.worker),
                        DialTarget::Discovered(node, address),
                    ));
                }
            }
            ControlEffect::Join { topology, rejoin_incarnation } => {
                bootstrap::join(node, *topology, rejoin_incarnation);
            }
            ControlEffect::Rejected(error) => bootstrap::handle_rejection(node, &error),
            ControlEffect::Exit(reason) => node.stop_with_error(&reason),
            ControlEffect::Fence { epoch, is_forced } => {
                spawn_local(fence(Arc::clone(node), epoch, is_forced));
            }
            ControlEffect::PlanDecided(plan) => {
                spawn_local(install_plan(Arc::clone(node), *plan));
            }
            ControlEffect::ExpireMember(vote) => {
                spawn_local(expire_member(Arc::clone(node), vote));
            }
            ControlEffect::Invalidate(changes) => {
                node.on_worker(BACKGROUND_WORKER, move |worker| {
                    worker.clients().keys_changed(worker, &changes);
                });
            }
            ControlEffect::Log(event) => log_event(node, &event),
        }
    }

    /// Runs `job` on a thread that may block on disk I/O.
    async fn run_job(self: Rc<Self>, job: StorageJob) {
        let node = Arc::clone(self.worker.node());
        let (result, elapsed) = blocking(move || {
            let started = Instant::now();
            (job.run(&node.store), started.elapsed())
        })
        .await;
        self.input(ControlInput::JobDone { result, elapsed });
    }
}

/// Sets the node's flag that means "the data has reached `max-data`, and no more keys can be evicted", and
/// logs any change of that flag.
fn set_over_limit(node: &Node, is_over_limit: bool) {
    match (node.is_over_max_data.swap(is_over_limit, Ordering::Relaxed), is_over_limit) {
        (false, true) => tracing::warn!(
            "max-data is reached, and maxmemory-policy allows no further evictions: writes that add data are rejected"
        ),
        (true, false) => tracing::info!("the data size is below max-data again"),
        _ => {}
    }
}

/// Evicts `victims`, the keys that were selected for eviction, in batches small enough not to delay the
/// worker's clients noticeably.
async fn evict(worker: Rc<Worker>, victims: Vec<EvictionSample>) {
    const BATCH_KEYS: usize = 512;
    let mut evicted_keys = 0;
    for batch in victims.chunks(BATCH_KEYS) {
        let start_eviction =
            |victim| (victim, worker.execute(|core, shell, now, tag| core.evict(shell, now, tag, victim)));
        for (victim, pending_outcome) in batch.iter().map(start_eviction).collect::<Vec<_>>() {
            if let Outcome::RmwDone(RmwReply::Integer(1)) = pending_outcome.await {
                worker.clients().key_evicted(&worker, victim.db, &victim.key);
                evicted_keys += 1;
            }
        }
    }
    worker.node().notify_control(ControlInput::Evicted { key_count: evicted_keys });
}

/// Frees the disk space of the slots that `node` does not replicate.
async fn reclaim_foreign_slots(node: Arc<Node>) {
    let reclaim = move || {
        let ring = node.ring();
        let ranges = ring.ranges().filter(|range| !range.replicas.contains(&node.id));
        node.reclaimer.reclaim_ranges(
            &node.store,
            ranges.map(|range| SlotRange { first: range.first, last: range.last }.prefixes()),
        );
    };
    blocking(reclaim).await;
}

/// Tells every worker whether the failure detector considers `peer` up or down. `down_cause` is the reason
/// why the peer is down, or `None` if it is up.
fn set_peer_liveness(node: &Node, peer: NodeId, down_cause: Option<DownCause>) {
    match down_cause {
        Some(DownCause::Silence { phi }) => {
            tracing::warn!(peer = %peer, phi = format!("{phi:.1}"), "peer is suspected: its heartbeats have stopped");
        }
        Some(DownCause::Stopping) => tracing::info!(peer = %peer, "peer has announced its shutdown"),
        Some(DownCause::StoreFailed) => {
            tracing::warn!(peer = %peer, "peer reports that its store has failed");
        }
        None => {}
    }
    if node.peers.set_suspected(peer, down_cause.is_some()) && down_cause.is_none() {
        tracing::info!(peer = %peer, "peer is no longer suspected");
    }
    node.on_every_worker(move |worker| {
        worker.step(|tick| {
            match down_cause {
                None => tick.core.clear_suspicion(peer),
                Some(_) => tick.core.suspect(peer),
            }
            // A peer that announced its own shutdown or failure still replies to outstanding requests.
            if let Some(DownCause::Silence { .. }) = down_cause {
                tick.shell.outboxes.close(peer);
            }
        });
    });
}

/// Shuts down gracefully after decommissioning, with a delay that lets clients discover the other nodes.
async fn exit_after_decommission() {
    tracing::info!(
        "this node has been decommissioned or removed from the cluster, and shuts down in {EXIT_DELAY:?}. \
         To add it again, start it with an empty data directory"
    );
    tokio::time::sleep(EXIT_DELAY).await;
    // The SIGTERM handler is installed for the life of the process, and raising the signal cannot fail.
    let _ = signal_hook::low_level::raise(signal_hook::consts::SIGTERM);
}

/// Fences every worker, so that the worker rejects requests that were routed according to the ring of an
/// epoch before `epoch`. Notifies the control plane once all previously accepted writes are stored.
///
/// A worker cannot be fenced while a local operation or a peer still uses an older ring. With `is_forced`,
/// only local operations prevent the fence. If a worker cannot be fenced yet, the control plane is not
/// notified, and requests the fence again later.
async fn fence(node: Arc<Node>, epoch: u64, is_forced: bool) {
    let (sender, mut results) = tokio::sync::mpsc::unbounded_channel();
    node.on_every_worker(move |worker| {
        let is_fenced = worker.step(|tick| tick.core.fence(epoch, is_forced));
        let (worker, sender) = (Rc::clone(worker), sender.clone());
        // Accepted rows are committed at the end of this event-loop iteration. Large rows are stored
        // separately, one at a time under `large_row_lock`, so once this task gets that lock, the large rows
        // have been stored too.
        spawn_local(async move {
            worker.wait_for_tick_end().await;
            drop(worker.node().large_row_lock.lock().await);
            let _ = sender.send(is_fenced);
        });
    });
    let mut is_fenced = true;
    while let Some(result) = results.recv().await {
        is_fenced &= result;
    }
    if is_fenced {
        node.notify_control(ControlInput::Fenced { epoch });
    }
}

/// Stores `plan` in the topology, unless the topology already has that plan or a newer one. A *plan* is what
/// the *owners* (the nodes that have tokens on the ring) decide by Paxos for one epoch: the ring and, during
/// a ring transition, the current step.
async fn install_plan(node: Arc<Node>, plan: Plan) {
    let installation = blocking(move || {
        node.install_topology(|current| {
            let current = current?;
            (plan > current.plan).then(|| Topology { plan, ..current.clone() })
        })
    });
    if let Err(error) = installation.await {
        maintenance::log_error(&error, "store the topology");
    }
}

/// Logs why the owners have not agreed on a step of a ring transition.
fn log_failed_proposal(proposal: &ProposalStatus) {
    // An owner that has restarted with an empty disk cannot vote.
    let mut rejections = proposal.rejections.values();
    if let Some(reason) = rejections.find(|reason| **reason != PaxosRejection::NotAVoter) {
        return tracing::info!(%reason, "a node has rejected the proposed ring change: retrying");
    }
    tracing::warn!(
        unresponsive_nodes = proposal.unresponsive_acceptors.len(),
        nodes_with_empty_disks = proposal.rejections.len(),
        "cannot change the ring without a majority of its nodes: retrying. Start the unresponsive nodes; if \
         they are permanently lost or have restarted with empty disks, see `gyre topology recover`"
    );
}

/// Marks a member as expired in the topology: the cluster continues without its data.
async fn expire_member(node: Arc<Node>, ExpiryVote { member, incarnation }: ExpiryVote) {
    let installation = blocking(move || {
        node.install_topology(|current| {
            let mut topology = current?.clone();
            topology.expire_member(member, incarnation).then_some(topology)
        })
    });
    match installation.await {
        Ok(true) => tracing::warn!(
            %member,
            incarnation,
            "a member has expired: all other nodes have seen it down for longer than tombstone-grace. The cluster continues without its \
             data, and it must rejoin empty"
        ),
        Ok(false) => {}
        Err(error) => maintenance::log_error(&error, "store the topology"),
    }
}

fn log_event(node: &Node, event: &ControlEvent) {
    match event {
        ControlEvent::BootstrapWaiting(status) => {
            tracing::info!(status, "waiting for the cluster to bootstrap");
        }
        ControlEvent::CorruptionDetected => {
            tracing::error!(
                "a data file has a checksum mismatch: salvaging all readable data into a new store"
            );
        }
        ControlEvent::Salvaged { affected_slots: Ok(slots), has_replicas: true } => tracing::warn!(
            slots,
            "the corrupted files were replaced; other replicas serve the affected slots until anti-entropy has restored the lost rows"
        ),
        ControlEvent::Salvaged { affected_slots: Ok(slots), has_replicas: false } => tracing::error!(
            slots,
            "the corrupted files were replaced; ROWS THAT COULD NOT BE READ ARE LOST, because they have no other replica"
        ),
        ControlEvent::Salvaged { affected_slots: Err(error), .. } => tracing::error!(
            %error,
            dir = %node.config.load().dir.display(),
            "cannot salvage the corrupted files, so they remain in use. If the disk is full, free some space. Otherwise stop this node, \
             move its data directory away, and start it with the same `--node-id` to restore its data from the other replicas"
        ),
        ControlEvent::Failed { description, error } => maintenance::log_error(error, description),
        ControlEvent::MalformedMessage { peer, description } => {
            tracing::warn!(%peer, "rejected a malformed {description} message");
        }
        ControlEvent::PaxosFailed(proposal) => log_failed_proposal(proposal),
        ControlEvent::Clock(verdict) => clocks::log_verdict(*verdict),
        ControlEvent::PeerClock { skew, is_skewed } => {
            clocks::log_peer_skew(skew, *is_skewed);
        }
        ControlEvent::HintWindowExceeded(target) => {
            tracing::warn!(%target, "a node has been down for longer than hint-window: no more hints are stored for it");
        }
        ControlEvent::RepairSessionEnded { peer, stats, error } => {
            let (rows_received, rows_sent) = (stats.rows_pulled, stats.rows_pushed);
            match error {
                None if rows_received + rows_sent > 0 => {
                    tracing::info!(%peer, rows_received, rows_sent, "anti-entropy has repaired differences with a peer");
                }
                None => tracing::debug!(%peer, "anti-entropy found no differences with a peer"),
                Some(RepairError::PeerLost | RepairError::RingChanged) => {
                    tracing::debug!(%peer, ?error, rows_received, rows_sent, "an anti-entropy session was aborted");
                }
                Some(error) => {
                    tracing::warn!(%peer, %error, rows_received, rows_sent, "an anti-entropy session was aborted, and will be retried");
                }
            }
        }
        ControlEvent::GcBlocked(nodes) if nodes.is_empty() => {
            tracing::info!("tombstone GC is no longer blocked");
        }
        ControlEvent::GcBlocked(nodes) => {
            let nodes = nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
            tracing::info!(
                nodes,
                "tombstone GC is blocked by nodes that are down or hold undelivered data for other nodes"
            );
        }
    }
}
