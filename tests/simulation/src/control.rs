//! The control plane of a simulated process: the production core, connected to the simulated network, disk
//! and coordinators.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gyre_cluster::control::{Control, Effect, Here, Input, News, Options};
use gyre_cluster::coordinator::Tag;
use gyre_cluster::gossip::StoreState;
use gyre_cluster::message::Message;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::ring::Ring;
use gyre_cluster::time::MonoMicros;
use gyre_cluster::topology::{Plan, Topology};
use gyre_storage::{Hint, Hlc, KeyRef, PREFIX_END, Record, SLOTS, Slot, Store};

use crate::event::{Event, NodeLocal};
use crate::mutation::Mutation;
use crate::network::{WORKERS, WorkerAt};
use crate::node::{Node, Process, node_id};
use crate::queue::{MS, Micros};
use crate::surroundings::Env;

/// The worker whose links the control plane uses, and whose coordinator replays hints.
pub(crate) const CONTROLLING_WORKER: usize = 0;
/// The maximum duration of a background job on a healthy disk.
const JOB_TIME: Micros = 3 * MS;
/// The default request timeout, which is half of [`gyre_cluster::hints::SETTLE_DEFAULT`].
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Marks the tags of hint replays. The lower bits hold the node's index, then a sequence number.
const REPLAY: u64 = 1 << 63;
const NODE_SHIFT: u32 = 40;

/// The control plane of one process.
pub(crate) struct Plane {
    pub(crate) core: Control,
    /// The time of the next scheduled wakeup.
    alarm_at: Option<u64>,
    /// The hint replays in flight.
    handing: BTreeMap<u64, (NodeId, Hint)>,
    last_tag: u64,
    /// The store state last reported to the workers.
    told: StoreState,
}

/// The node that runs the hint replay `tag`, or `None` if `tag` is a client operation.
pub(crate) fn node_of(tag: Tag) -> Option<usize> {
    (tag.0 & REPLAY != 0).then_some(((tag.0 & !REPLAY) >> NODE_SHIFT) as usize)
}

impl Plane {
    /// Creates the control plane of a starting process.
    pub(crate) fn new(
        node: NodeId,
        actor: gyre_cluster::actor::Actor,
        store: &Arc<Store>,
        clock: &Arc<gyre_cluster::clock::HybridClock>,
        here: &Here,
        env: &mut Env,
    ) -> Plane {
        let random = env.random.next();
        let options = Options {
            node,
            actor,
            random,
            request_timeout: REQUEST_TIMEOUT,
            seeds: Vec::new(),
            forming: None,
        };
        // A failing disk is detected soon enough without these effects.
        let mut effects = Vec::new();
        let core = Control::new(options, Arc::clone(store), Arc::clone(clock), here, &mut effects);
        Plane { core, alarm_at: None, handing: BTreeMap::new(), last_tag: 0, told: StoreState::Well }
    }
}

impl Node {
    /// The node's current state, as the control plane's input context.
    pub(crate) fn here(&mut self, env: &Env) -> Here {
        Here {
            now: self.now(env.queue.now()),
            wall_us: self.clock.read_us(env.queue.now()),
            settings: env.settings,
            incarnation: self.incarnation,
            clients: 0,
            are_keys_tracked: env.are_keys_tracked,
            are_workers_linked: (0..env.network.nodes)
                .all(|peer| env.network.is_linked_evenly(self.index, peer)),
            is_stopping: false,
        }
    }

    /// Steps the control plane with `input`, executes its effects, and schedules its next wakeup.
    pub(crate) fn control(&mut self, env: &mut Env, input: Input) {
        let here = self.here(env);
        let Some(Process { control, .. }) = &mut self.process else { return };
        let mut effects = Vec::new();
        control.core.step(&here, input, &mut effects);
        let deadline = control.core.next_deadline().0;
        if control.alarm_at.is_none_or(|at| at > deadline) {
            control.alarm_at = Some(deadline);
            self.later_at(env, deadline, NodeLocal::Control { at: deadline });
        }
        self.check_time(env);
        effects.into_iter().for_each(|effect| self.carry_out(env, effect));
    }

    /// Handles a link from `worker` to `peer` going up or down.
    pub(crate) fn linked(&mut self, env: &mut Env, worker: usize, peer: usize, is_linked: bool) {
        if worker == CONTROLLING_WORKER {
            self.control(env, Input::Linked { peer: node_id(peer), is_linked });
            self.distort_topology(env);
        }
    }

    fn later_at(&self, env: &mut Env, at: Micros, local: NodeLocal) {
        env.queue.at(at, Event::Node { node: self.index, boot: self.boot, local });
    }

    /// Handles the control plane's timer.
    pub(crate) fn wake_control(&mut self, env: &mut Env, at: u64) {
        let Some(Process { control, .. }) = &mut self.process else { return };
        if control.alarm_at == Some(at) {
            control.alarm_at = None;
            self.control(env, Input::Tick);
        }
    }

    fn carry_out(&mut self, env: &mut Env, effect: Effect) {
        match effect {
            Effect::Send { to, bytes } => self.send(env, to, &bytes),
            Effect::Job(job) => {
                let took = env.random.below(JOB_TIME) * self.disk_slowness;
                let local = NodeLocal::Job { job: Box::new(job), took };
                self.later_at(env, env.queue.now() + took, local);
            }
            Effect::Replay { target, hint } => self.replay(env, target, &hint),
            Effect::Close { db, key } => {
                let Some(Process { control, .. }) = &mut self.process else { return };
                control.last_tag += 1;
                let tag = Tag(REPLAY | (self.index as u64) << NODE_SHIFT | control.last_tag);
                self.step(env, CONTROLLING_WORKER, |core, shell, now| {
                    core.close(shell, now, tag, KeyRef::new(db, &key));
                });
            }
            Effect::Evict(_) => unreachable!("simulated nodes have no data size limit"),
            Effect::Judged { peer, down } => {
                env.suspicions += u64::from(down.is_some());
                self.each_core(
                    env,
                    |core| if down.is_none() { core.trust(peer) } else { core.suspect(peer) },
                );
                self.distort_topology(env);
            }
            Effect::Room { peer, has_room } => self.each_core(env, |core| core.set_full(peer, !has_room)),
            Effect::Kept { keeper, kept_for } => {
                self.each_core(env, |core| core.set_kept(keeper, kept_for.clone()));
            }
            Effect::Fence { epoch, is_forced } => self.fence(env, epoch, is_forced),
            Effect::Decided(plan) => self.decided(env, *plan),
            Effect::Lapse(vote) => self.lapse(env, vote),
            Effect::News(News::Exchanged { moved, trouble, .. }) => {
                env.exchanged += moved.rows_pulled + moved.rows_pushed;
                env.exchanges += u64::from(trouble.is_none());
            }
            Effect::Dial { .. } | Effect::Join { .. } | Effect::GiveUp(_) => {
                unreachable!("simulated nodes start as cluster members")
            }
            Effect::Changed(heard) => {
                let wall = self.now(env.queue.now()).wall;
                let Some(process) = &mut self.process else { return };
                let outdated = process.copies.hear(&heard, wall);
                env.outdated.extend(outdated.into_iter().map(|outdated| (self.index, outdated)));
            }
            Effect::News(_) => {}
        }
    }

    /// Makes every worker reject requests from earlier epochs. The fence takes effect once all previously
    /// accepted rows are on disk.
    fn fence(&mut self, env: &mut Env, epoch: u64, is_forced: bool) {
        let mut is_fenced = true;
        for worker in 0..WORKERS {
            let fenced = self.step(env, worker, |core, _, _| core.fence(epoch, is_forced));
            is_fenced &= fenced.unwrap_or(false);
        }
        let Some(Process { workers, .. }) = &self.process else { return };
        if is_fenced {
            let commits = workers.iter().map(|worker| worker.pending.last_commit_at);
            let at = commits.fold(env.queue.now(), Micros::max) + 1;
            self.later_at(env, at, NodeLocal::Fenced { epoch });
        }
    }

    /// Installs a plan that the owners have decided.
    fn decided(&mut self, env: &mut Env, plan: Plan) {
        let Some(process) = &self.process else { return };
        if plan > process.topology.plan {
            let topology = Topology { plan, ..process.topology.clone() };
            self.install(env, topology);
        }
    }

    pub(crate) fn send(&mut self, env: &mut Env, to: NodeId, bytes: &[u8]) {
        let Some(Process { hlc, topology, repaired, .. }) = &self.process else { return };
        let document;
        let mut message = Message::decode(bytes).expect("the control plane encodes valid messages");
        if let Message::Topology { .. } = message {
            // Under a planted bug, the control plane holds a different topology.
            document = topology.encode();
            message = Message::Topology { bytes: &document };
        }
        if let Message::Changes { changes, .. } = &mut message
            && let Some(known) = &mut changes.known
        {
            // `repaired` is nonempty only under a planted bug.
            known.retain(|change| !repaired.contains(&KeyRef::new(change.db, &change.key).hash64()));
        }
        let at = WorkerAt { node: self.index, worker: CONTROLLING_WORKER };
        let Env { queue, random, network, names, .. } = env;
        network.send(queue, random, at, names[&to], &message, hlc.now());
    }

    pub(crate) fn each_core(
        &mut self,
        env: &mut Env,
        call: impl Fn(&mut gyre_cluster::coordinator::Coordinator),
    ) {
        for worker in 0..WORKERS {
            self.step(env, worker, |core, _, _| call(core));
        }
    }

    fn replay(&mut self, env: &mut Env, target: NodeId, hint: &Hint) {
        let Some(Process { store, control, .. }) = &mut self.process else { return };
        if env.mutation == Some(Mutation::HintDroppedEarly) {
            let _ = store.drop_hints(target.0, std::slice::from_ref(hint));
        }
        control.last_tag += 1;
        let number = control.last_tag;
        control.handing.insert(number, (target, hint.clone()));
        let tag = Tag(REPLAY | (self.index as u64) << NODE_SHIFT | number);
        self.step(env, CONTROLLING_WORKER, |core, shell, now| {
            let since = shell.store.first_missed(target.0, hint.key());
            core.replay(shell, now, tag, (target, since), hint.key());
        });
        env.replayed += 1;
    }

    /// Handles the end of a hint replay.
    pub(crate) fn handed(&mut self, env: &mut Env, tag: Tag, outcome: Outcome) {
        let number = tag.0 & ((1 << NODE_SHIFT) - 1);
        let Some(Process { control, .. }) = &mut self.process else { return };
        let Some((target, hint)) = control.handing.remove(&number) else { return };
        let record = if let Outcome::Replayed(record) = outcome { Some(record) } else { None };
        self.control(env, Input::Replayed { target, hint, record });
    }

    /// Runs store maintenance. If the store has failed, filled up or recovered, notifies the workers and the
    /// peers.
    pub(crate) fn tend_store(&mut self, env: &mut Env) {
        let Some(Process { store, control, .. }) = &mut self.process else { return };
        store.maintain(0);
        let state = StoreState::of(store);
        if std::mem::replace(&mut control.told, state) != state {
            env.fillings += u64::from(state == StoreState::Full);
            self.each_core(env, |core| core.set_store(state));
            self.control(env, Input::Tick);
        }
    }

    /// Whether this node has completed anti-entropy for all its slots with all their replicas since `clock`,
    /// and no slot is marked for repair.
    pub(crate) fn has_compared_since(&self, ring: &Ring, clock: Hlc) -> bool {
        let Some(process) = &self.process else { return false };
        let is_marked = process.store.marked_slots().map_or(true, |marks| !marks.is_empty());
        let verified = process.control.core.verified();
        let is_verified = |slot: Slot| {
            let known = verified.slot(ring, node_id(self.index), slot);
            known.is_none_or(|known| known.before() >= clock)
        };
        !is_marked && (0..SLOTS).all(is_verified)
    }

    /// Describes a record that is still on disk although it was deleted or expired at `clock`. Returns `None`
    /// if there is none.
    pub(crate) fn dead_left(&self, now: Micros, clock: Hlc) -> Option<String> {
        let page =
            self.with_store(|store| store.scan(None, 0, PREFIX_END, usize::MAX, usize::MAX, true)).ok()?;
        let has_rows = |name: &[u8], record: &Record| record.rows(KeyRef::new(0, name)).next().is_some();
        let (_, name, record) = page.entries.into_iter().find(|(_, name, record)| {
            has_rows(name, record) && !has_rows(name, &record.without_dead(clock))
        })?;
        let (name, status) = (String::from_utf8_lossy(&name), self.status(now));
        Some(format!("node {} has not purged {record:?} of {name}, which was deleted or expired long ago: {status}", self.index))
    }

    /// The anti-entropy and tombstone GC status, for failure messages.
    pub(crate) fn status(&self, now: Micros) -> String {
        let Some(process) = &self.process else { return "the node is not running".into() };
        let status = process.control.core.status(process.hlc.at(MonoMicros(now)));
        format!("{:?} {:?}", status.repair, status.purge)
    }
}
