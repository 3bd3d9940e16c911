//! The control plane's I/O shell: executes the effects of [`gyre_cluster::control`]. It runs on a dedicated
//! worker with no clients and its own peer connections, so a slow commit or a full queue never delays a
//! heartbeat.
//!
//! When the failure detector suspects a silent peer, the connections to it are closed. Otherwise, after a
//! network partition heals, the next TCP retransmission could be a minute away, and a process that was paused
//! would find minutes of stale requests. New connections recover immediately.

pub mod clocks;
mod forming;
pub mod rejoin;

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gyre_cluster::control::{Control, Effect, Here, Input, Job, News, Options, SeedNews, Settings};
use gyre_cluster::coordinator::LinkId;
use gyre_cluster::decide::Refusal;
use gyre_cluster::evict::Limit;
use gyre_cluster::forming::FormingOptions;
use gyre_cluster::gossip::{Cause, GossipSettings};
use gyre_cluster::handshake::Peer;
use gyre_cluster::message::Message;
use gyre_cluster::modify::ModifyReply;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::purge::absence::Vote;
use gyre_cluster::repair::Trouble;
use gyre_cluster::topology::{Plan, Step, Topology};
use gyre_storage::{Hint, KeyRef, Record, Sample, Store};
use tokio::sync::Notify;
use tokio::task::spawn_local;

use crate::config::Config;
use crate::worker::Worker;
use crate::worker::links::{Target, keep};
use crate::worker::node::{Node, wall_us};
use crate::worker::plane::ControlPlane;
use crate::worker::storekeeping;
use crate::worker::turn::blocking;

/// Interval at which the control plane's status snapshot is refreshed.
const SHOW_EVERY: Duration = Duration::from_millis(500);
/// How long a decommissioned node keeps serving its clients before it exits.
const LEFT_AFTER: Duration = Duration::from_secs(10);
/// The worker whose coordinator replays hints, and which notifies clients of changes: the first worker that
/// serves clients.
const HANDING_WORKER: usize = 1;

/// The control plane of this process.
struct Plane {
    worker: Rc<Worker>,
    core: RefCell<Control>,
    /// New non-seed nodes that already have a dial task.
    dialled: RefCell<HashSet<(NodeId, String)>>,
    /// Wakes the timer task, because an input may have moved the next deadline earlier.
    woken: Notify,
    shown_at: Cell<Option<Instant>>,
    is_leaving: Cell<bool>,
}

/// Starts the control plane on `worker`, which must not serve clients.
pub fn begin(worker: &Rc<Worker>) {
    let node = worker.node();
    // A previous process may have stored a topology that expires this member, and exited before it wrote the
    // rejoin file. No topology change would trigger the check again.
    rejoin::look(node);
    let mut effects = Vec::new();
    let (store, clock) = (Arc::clone(&node.store), Arc::clone(&node.clock));
    let topology = node.topology.load_full();
    let forming = match topology.as_ref() {
        Some(_) => None,
        None => match forming::options(node) {
            Ok(options) => Some(options),
            Err(error) => return node.give_up(&format!("cannot read the data directory's cluster metadata: {error}")),
        },
    };
    let core = Control::new(options(node, forming), store, clock, &here(worker), &mut effects);
    let plane = Rc::new(Plane {
        worker: Rc::clone(worker),
        core: RefCell::new(core),
        dialled: RefCell::default(),
        woken: Notify::new(),
        shown_at: Cell::default(),
        is_leaving: Cell::default(),
    });
    worker.set_control_plane(Rc::clone(&plane) as Rc<dyn ControlPlane>);
    effects.into_iter().for_each(|effect| plane.perform(effect));
    if let Some(topology) = (*topology).clone() {
        forming::join(node, topology, None);
    }
    for seed in 0..node.config.load().seeds.len() {
        spawn_local(keep(Rc::clone(worker), Target::Seed(seed)));
    }
    spawn_local(plane.pass_time());
}

impl ControlPlane for Plane {
    fn take(self: Rc<Self>, input: Input) {
        self.input(input);
    }

    fn linked(self: Rc<Self>, peer: &Peer, target: &Target) {
        let id = peer.identity.node;
        // This comes first because it probes the peer's clock: under clock skew, the peer might reject the
        // messages that follow.
        self.input(Input::Linked { peer: id, is_linked: true });
        if let Target::Seed(seed) = *target {
            self.input(Input::Seed { seed, news: SeedNews::Linked(id) });
        }
        forming::inform(&self.worker, peer);
    }

    fn unlinked(self: Rc<Self>, peer: NodeId, target: &Target, is_lost: bool) {
        if is_lost {
            self.input(Input::Linked { peer, is_linked: false });
        }
        if let Target::Seed(seed) = *target {
            self.input(Input::Seed { seed, news: SeedNews::Lost });
        }
    }

    fn receive(self: Rc<Self>, from: NodeId, link: LinkId, message: &[u8]) {
        match Message::decode(message) {
            Ok(Message::Forming { bytes }) if self.worker.node().has_formed() => {
                forming::answer(&self.worker, from, link, bytes);
            }
            _ => self.input(Input::Message { from, bytes: message.to_vec() }),
        }
    }

    fn topology_changed(self: Rc<Self>) {
        let node = self.worker.node();
        rejoin::look(node);
        if node.has_left() && !self.is_leaving.replace(true) {
            spawn_local(end());
        }
        self.take_topology();
    }
}

fn options(node: &Node, forming: Option<FormingOptions>) -> Options {
    let config = node.config.load();
    Options {
        node: node.id,
        actor: node.actor.clone(),
        random: rand::random(),
        request_timeout: Duration::from_millis(config.request_timeout_ms),
        seeds: config.seeds.clone(),
        forming,
    }
}

fn here(worker: &Worker) -> Here {
    let node = worker.node();
    Here {
        now: worker.now(),
        wall_us: wall_us(),
        settings: settings(&node.config.load()),
        incarnation: node.incarnation(),
        clients: node.clients.load(Ordering::Relaxed) as u64,
        are_keys_tracked: node.are_keys_tracked(),
        are_workers_linked: node.peers.are_workers_even(),
        is_stopping: node.stopping.load(Ordering::Acquire),
    }
}

fn settings(config: &Config) -> Settings {
    Settings {
        gossip: GossipSettings {
            interval_ms: config.gossip_interval_ms,
            phi_threshold: config.phi_threshold,
            ..GossipSettings::default()
        },
        grace: Duration::from_secs(config.tombstone_grace_seconds()),
        hint_window: Duration::from_secs(config.hint_window_seconds),
        hint_rate: config.hint_replay_rate,
        repair_interval: Duration::from_secs(config.repair_interval_seconds),
        repair_rate: config.repair_rate,
        fill_rate: config.fill_rate,
        replace_after: Duration::from_secs(config.replace_after_seconds),
        sweep_interval: Duration::from_secs(config.ttl_sweep_interval_seconds),
        staleness: Duration::from_millis(config.tracking_staleness_ms),
        limit: Limit {
            bytes: config.max_data as u64,
            policy: config.maxmemory_policy,
            databases: config.databases,
            usage_bytes: config.usage_size(),
        },
    }
}

impl Plane {
    /// The timer loop: ticks the core at each deadline. Never returns.
    async fn pass_time(self: Rc<Self>) {
        loop {
            let wait = self.core.borrow().next_deadline().since(self.worker.now().mono);
            if tokio::time::timeout(wait, self.woken.notified()).await.is_err() {
                self.input(Input::Tick);
            }
        }
    }

    /// Passes the current topology, if any, to the core.
    fn take_topology(self: &Rc<Self>) {
        let node = self.worker.node();
        if let Some(topology) = (**node.topology.load()).as_ref() {
            let ring = Arc::clone(&node.rings.load().keepers);
            self.input(Input::Topology { topology: Box::new(topology.clone()), ring });
        }
    }

    fn input(self: &Rc<Self>, input: Input) {
        let (node, here) = (self.worker.node(), here(&self.worker));
        // Refresh the status immediately after a repair request, so that the caller sees the repair start.
        let is_asked = matches!(input, Input::Repair | Input::RepairEverywhere(_));
        let mut effects = Vec::new();
        let mut core = self.core.borrow_mut();
        core.step(&here, input, &mut effects);
        let has_news = effects.iter().any(|effect| matches!(effect, Effect::News(_)));
        if is_asked || has_news || self.shown_at.get().is_none_or(|at| at.elapsed() >= SHOW_EVERY) {
            self.shown_at.set(Some(Instant::now()));
            let status = core.status(here.now);
            show_weight(node, status.eviction.is_overweight);
            node.control.store(Arc::new(status));
            node.store.set_hint_bytes_max(node.config.load().max_hint_bytes as u64);
        }
        drop(core);
        self.woken.notify_one();
        effects.into_iter().for_each(|effect| self.perform(effect));
    }

    fn perform(self: &Rc<Self>, effect: Effect) {
        let node = self.worker.node();
        match effect {
            Effect::Send { to, bytes } => {
                if let Ok(message) = Message::decode(&bytes) {
                    self.worker.step(|turn| {
                        turn.shell.outboxes.send(to, &message, turn.node.clock.now());
                    });
                }
            }
            Effect::Job(job) => {
                spawn_local(Rc::clone(self).work(job));
            }
            Effect::Replay { target, hint } => node.on_worker(HANDING_WORKER, move |worker| {
                spawn_local(replay(Rc::clone(worker), target, hint));
            }),
            Effect::Close { db, key } => node.on_worker(HANDING_WORKER, move |worker| {
                // On failure, the expiry sweeper's next pass finds the key again.
                drop(worker.ask(|core, shell, now, tag| core.close(shell, now, tag, KeyRef::new(db, &key))));
            }),
            Effect::Evict(victims) => node.on_worker(HANDING_WORKER, move |worker| {
                spawn_local(evict(Rc::clone(worker), victims));
            }),
            Effect::Judged { peer, down } => judge(node, peer, down),
            Effect::Room { peer, has_room } => {
                match has_room {
                    true => tracing::info!(peer = %peer, "the peer's disk has free space again"),
                    false => tracing::warn!(peer = %peer, "the peer's disk is full: writes skip it until it has free space"),
                }
                node.on_every_worker(move |worker| {
                    worker.step(|turn| turn.core.set_full(peer, !has_room));
                });
            }
            Effect::Kept { keeper, kept_for } => node.on_every_worker(move |worker| {
                worker.step(|turn| turn.core.set_kept(keeper, kept_for.clone()));
            }),
            Effect::Dial { node, addr } => {
                let address = addr.to_string();
                if self.dialled.borrow_mut().insert((node, address.clone())) {
                    spawn_local(keep(Rc::clone(&self.worker), Target::Fresh(node, address)));
                }
            }
            Effect::Join { topology, lost_as } => forming::join(node, *topology, lost_as),
            Effect::GiveUp(reason) => node.give_up(&reason),
            Effect::Fence { epoch, is_forced } => {
                spawn_local(fence(Arc::clone(node), epoch, is_forced));
            }
            Effect::Decided(plan) => {
                spawn_local(decided(Arc::clone(node), *plan));
            }
            Effect::Lapse(vote) => {
                spawn_local(lapse(Arc::clone(node), vote));
            }
            Effect::Changed(heard) => {
                node.on_worker(HANDING_WORKER, move |worker| worker.clients().hear(worker, &heard));
            }
            Effect::News(news) => tell(node, &news),
        }
    }

    /// Runs `job` on a thread that may block on disk I/O.
    async fn work(self: Rc<Self>, job: Job) {
        let node = Arc::clone(self.worker.node());
        let (done, took) = blocking(move || {
            let started = Instant::now();
            (job.run(&node.store), started.elapsed())
        })
        .await;
        self.input(Input::Done { done, took });
    }
}

/// Hinted handoff: sends the record of the hint's key to `target`.
async fn replay(worker: Rc<Worker>, target: NodeId, hint: Hint) {
    if is_left_to_repair(&worker.node().store, &hint).await {
        return worker.node().tell_control(Input::Replayed { target, hint, record: Some(Record::ABSENT) });
    }
    let since = worker.node().store.first_missed(target.0, hint.key());
    let asked = worker.ask(|core, shell, now, tag| {
        core.replay(shell, now, tag, (target, since), hint.key());
    });
    let record = match asked.await {
        Outcome::Replayed(record) => Some(record),
        _ => None,
    };
    worker.node().tell_control(Input::Replayed { target, hint, record });
}

/// Whether the hint is left to anti-entropy. A collection that does not fit in memory is not handed off: its
/// slot is marked for repair instead, and anti-entropy sends the differences page by page.
async fn is_left_to_repair(store: &Arc<Store>, hint: &Hint) -> bool {
    if !matches!(store.try_read_versions(hint.key()), Ok(None)) {
        return false;
    }
    let (store, hint) = (Arc::clone(store), hint.clone());
    let mark = [(hint.key().slot(), hint.missed)];
    blocking(move || matches!(store.fits_memory(hint.key()), Ok(false)) && store.mark_slots(&mark).is_ok())
        .await
}

fn show_weight(node: &Node, is_overweight: bool) {
    match (node.is_overweight.swap(is_overweight, Ordering::Relaxed), is_overweight) {
        (false, true) => tracing::warn!(
            "max-data is reached, and maxmemory-policy allows no further evictions: writes that add data are rejected"
        ),
        (true, false) => tracing::info!("the data size is below max-data again"),
        _ => {}
    }
}

/// Evicts `victims`, in batches small enough not to delay the worker's clients noticeably.
async fn evict(worker: Rc<Worker>, victims: Vec<Sample>) {
    const TOGETHER: usize = 512;
    let mut keys = 0;
    for some in victims.chunks(TOGETHER) {
        let ask = |victim| (victim, worker.ask(|core, shell, now, tag| core.evict(shell, now, tag, victim)));
        for (victim, asked) in some.iter().map(ask).collect::<Vec<_>>() {
            if let Outcome::Modified(ModifyReply::Integer(1)) = asked.await {
                worker.clients().evicted(&worker, victim.db, &victim.key);
                keys += 1;
            }
        }
    }
    worker.node().tell_control(Input::Evicted { keys });
}

/// Propagates the failure detector's verdict on `peer` to every worker. `down` is the cause, or `None` if the
/// peer is up.
fn judge(node: &Node, peer: NodeId, down: Option<Cause>) {
    match down {
        Some(Cause::Silence { phi }) => {
            tracing::warn!(peer = %peer, phi = format!("{phi:.1}"), "peer is suspected: its heartbeats have stopped");
        }
        Some(Cause::Stopping) => tracing::info!(peer = %peer, "peer has announced its shutdown"),
        Some(Cause::Failed) => tracing::warn!(peer = %peer, "peer reports that its store has failed"),
        None => {}
    }
    if node.peers.set_suspected(peer, down.is_some()) && down.is_none() {
        tracing::info!(peer = %peer, "peer is no longer suspected");
    }
    node.on_every_worker(move |worker| {
        worker.step(|turn| {
            match down {
                None => turn.core.trust(peer),
                Some(_) => turn.core.suspect(peer),
            }
            // A peer that announced its own shutdown or failure still replies to outstanding requests.
            if let Some(Cause::Silence { .. }) = down {
                turn.shell.outboxes.close(peer);
            }
        });
    });
}

/// Shuts down gracefully after decommissioning, with a delay that lets clients discover the other nodes.
async fn end() {
    tracing::info!(
        "this node has transferred its data and left the cluster: shutting down in {LEFT_AFTER:?}"
    );
    tokio::time::sleep(LEFT_AFTER).await;
    // The SIGTERM handler is installed for the life of the process, and raising the signal cannot fail.
    let _ = signal_hook::low_level::raise(signal_hook::consts::SIGTERM);
}

/// Fences every worker, so that it rejects requests from epochs before `epoch`, and notifies the control
/// plane once all previously accepted writes are stored. If a worker cannot be fenced yet, there is no
/// notification and the control plane retries.
async fn fence(node: Arc<Node>, epoch: u64, is_forced: bool) {
    let (sender, mut answers) = tokio::sync::mpsc::unbounded_channel();
    node.on_every_worker(move |worker| {
        let is_fenced = worker.step(|turn| turn.core.fence(epoch, is_forced));
        let (worker, sender) = (Rc::clone(worker), sender.clone());
        // Accepted rows are committed at the end of this event-loop iteration. Large rows are stored
        // serially, under a lock.
        spawn_local(async move {
            worker.turn_ended().await;
            drop(worker.node().long_rows.lock().await);
            let _ = sender.send(is_fenced);
        });
    });
    let mut is_fenced = true;
    while let Some(answer) = answers.recv().await {
        is_fenced &= answer;
    }
    if is_fenced {
        node.tell_control(Input::Fenced { epoch });
    }
}

/// Installs a ring plan that the owners have decided by Paxos.
async fn decided(node: Arc<Node>, plan: Plan) {
    let (epoch, owners) = (plan.epoch, plan.layout.owners.len());
    let step = plan.step().map_or("done", Step::name);
    let is_new = blocking(move || {
        node.install(|present| {
            let present = present?;
            (plan > present.plan).then(|| Topology { plan, ..present.clone() })
        })
    });
    match is_new.await {
        Ok(true) => tracing::info!(epoch, step, owners, "the owners have decided the next step of the ring transition"),
        Ok(false) => {}
        Err(error) => storekeeping::log(&error, "store the topology"),
    }
}

/// Marks a member as expired in the topology: the cluster continues without its data.
async fn lapse(node: Arc<Node>, Vote { member, incarnation }: Vote) {
    let is_new = blocking(move || {
        node.install(|present| {
            let mut topology = present?.clone();
            topology.lapse(member, incarnation).then_some(topology)
        })
    });
    match is_new.await {
        Ok(true) => tracing::warn!(
            %member,
            incarnation,
            "a member has expired: all other nodes have seen it down for longer than tombstone-grace. The cluster continues without its \
             data, and it must rejoin empty"
        ),
        Ok(false) => {}
        Err(error) => storekeeping::log(&error, "store the topology"),
    }
}

fn tell(node: &Node, news: &News) {
    match news {
        News::NotFormed(waiting) => tracing::info!(waiting, "waiting for the cluster to bootstrap"),
        News::Damaged => {
            tracing::error!("a data file has a checksum mismatch: salvaging all readable data into a new store");
        }
        News::Mended { lost: Ok(slots), has_replicas: true } => tracing::warn!(
            slots,
            "the corrupted files were replaced; other replicas serve the affected slots until anti-entropy has restored the lost rows"
        ),
        News::Mended { lost: Ok(slots), has_replicas: false } => tracing::error!(
            slots,
            "the corrupted files were replaced; ROWS THAT COULD NOT BE READ ARE LOST, because they have no other replica"
        ),
        News::Mended { lost: Err(error), .. } => tracing::error!(
            %error,
            dir = %node.config.load().dir.display(),
            "cannot salvage the corrupted files, so they remain in use. If the disk is full, free some space. Otherwise stop this node, \
             move its data directory away, and start it with the same `--node-id` to restore its data from the other replicas"
        ),
        News::Failed { what, error } => storekeeping::log(error, what),
        News::Refused { peer, what } => {
            tracing::warn!(%peer, "rejected a malformed {what} message");
        }
        News::Undecided(standing) => {
            let empty = standing.refused.values().filter(|reason| **reason == Refusal::NoVote).count();
            tracing::warn!(
                silent = standing.silent.len(),
                empty,
                "no majority of the owners is available to decide the next ring transition step: retrying. Start the unresponsive owners; \
                 if they are permanently lost or restarted with empty disks, see `gyre topology recover`"
            );
        }
        News::Clock(judgement) => clocks::tell(*judgement),
        News::PeerClock { skew, is_astray } => clocks::tell_of_peer(skew, *is_astray),
        News::HintsClosed(target) => {
            tracing::warn!(%target, "a node has been down for longer than hint-window: no more hints are stored for it");
        }
        News::Exchanged { peer, moved, trouble } => {
            let (pulled, pushed) = (moved.rows_pulled, moved.rows_pushed);
            match trouble {
                None if pulled + pushed > 0 => {
                    tracing::info!(%peer, pulled, pushed, "anti-entropy has repaired differences with a peer");
                }
                None => tracing::debug!(%peer, "anti-entropy found no differences with a peer"),
                Some(Trouble::PeerLost | Trouble::RingChanged) => {
                    tracing::debug!(%peer, ?trouble, pulled, pushed, "an anti-entropy session was aborted");
                }
                Some(trouble) => {
                    tracing::warn!(%peer, %trouble, pulled, pushed, "an anti-entropy session was aborted, and will be retried");
                }
            }
        }
        News::PurgingHeldUp(nodes) if nodes.is_empty() => {
            tracing::info!("tombstone GC is no longer blocked");
        }
        News::PurgingHeldUp(nodes) => {
            let nodes = nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
            tracing::info!(
                nodes,
                "tombstone GC is blocked by nodes that are down or hold undelivered data for other nodes"
            );
        }
    }
}
