//! The control plane of a node: all background tasks, driven by one state machine.
//!
//! Each task has its own pure core: bootstrap ([`crate::forming`]), clock synchronization ([`crate::clock`]),
//! failure detection ([`crate::gossip`]), hinted handoff ([`crate::hints`]), anti-entropy
//! ([`crate::repair`]), the expiry sweeper ([`crate::sweep`]), eviction ([`crate::evict`]), and tombstone GC
//! with member expiry ([`crate::purge`]). This module gives all of them the same view of the membership, the
//! peers and the time.
//!
//! The shell passes one [`Input`] at a time to [`Control::step`] and performs the resulting [`Effect`]s. An
//! operation that may block on disk I/O is a [`Job`], whose result returns as an input.
//! [`Control::next_deadline`] says when the next tick is due, and [`Control::status`] reports the state. The
//! server and the simulation run the same core.
//!
//! To add a task, write its core in a new module, add a [`Part`], and add a function here that advances the
//! core and returns its next deadline.

mod agenda;
mod api;
mod clocks;
mod deletion;
mod eviction;
mod forming;
mod job;
mod peers;
mod replicas;
mod ring;
#[cfg(test)]
mod tests;
mod tracking;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::{Hlc, KeyRef, StorageError, Store};

use agenda::{Agenda, Part};
pub use api::{Effect, Here, Input, News, Options, Settings, Status};
use clocks::Clocks;
use forming::Formation;
pub use forming::SeedNews;
pub use job::{Done, Job};
use job::{META_ABSENCES, META_VERIFIED};
use peers::Peer;
use tracking::Tracking;
use upkeep::Upkeep;

use crate::clock::HybridClock;
use crate::clock::agreement::Judgement;
use crate::decide::{Decide, Voter};
use crate::evict::Evictor;
use crate::gossip::{Gossip, KeptFor, PeerView, StoreState};
use crate::hints::{Replay, ReplayConfig};
use crate::message::Message;
use crate::node::NodeId;
use crate::purge::Purge;
use crate::purge::absence::Absences;
use crate::repair::{Repair, RepairConfig, Verified};
use crate::ring::Ring;
use crate::sweep::Sweeper;
use crate::time::{MonoMicros, Now};
use crate::topology::Topology;
use crate::transition::Transition;
use crate::wire::Malformed;

/// The deadline of a task that runs only in response to an event.
const NEVER: MonoMicros = MonoMicros(u64::MAX);
/// Polling interval of tasks that wait for the clock to settle.
const SETTLE_CHECK: Duration = Duration::from_millis(100);

/// The control plane of one node. See the [module](self).
pub struct Control {
    options: Options,
    started: MonoMicros,
    /// Only the store's in-memory state is accessed here.
    store: Arc<Store>,
    clock: Arc<HybridClock>,
    agenda: Agenda,
    clocks: Clocks,
    /// `Some` until the node belongs to a cluster.
    formation: Option<Formation>,
    /// The topology document; `None` before bootstrap.
    topology: Option<Box<Topology>>,
    /// The current and future replicas of each slot. Empty before bootstrap.
    ring: Arc<Ring>,
    /// Expired members.
    lapsed: BTreeSet<NodeId>,
    /// `None` before bootstrap.
    gossip: Option<Gossip>,
    /// The gossip state of the other members after the last round.
    views: Vec<PeerView>,
    peers: BTreeMap<NodeId, Peer>,
    /// The store state and the shutdown flag, as last announced to peers.
    announced: (StoreState, bool),
    hints: Replay,
    /// The targets for which this node holds hints, as last announced to peers.
    kept_for: KeptFor,
    repair: Repair,
    /// Anti-entropy results that are delayed to leave CPU time for clients, with their release times.
    resting: Vec<(MonoMicros, Done)>,
    sweeper: Sweeper,
    evictor: Evictor,
    /// `None` until the cluster exists and the clock has settled.
    purge: Option<Purge>,
    /// When the nodes that block tombstone GC were last logged, and which they were.
    held_up: (MonoMicros, Vec<NodeId>),
    /// The retention floor: this node holds no older data for other nodes. Zero while unknown.
    floor: Hlc,
    absences: Absences,
    transition: Transition,
    /// This node's Paxos state, and the voter identity that it belongs to.
    decide: Option<(Voter, Decide)>,
    /// Further Paxos failures are not logged until this time.
    undecided_until: MonoMicros,
    tracking: Tracking,
    upkeep: Upkeep,
}

impl Control {
    /// Creates the control plane at process start. Loads its persisted state from `store`, which may block on
    /// disk I/O.
    #[must_use]
    pub fn new(
        mut options: Options,
        store: Arc<Store>,
        clock: Arc<HybridClock>,
        here: &Here,
        effects: &mut Vec<Effect>,
    ) -> Control {
        let (node, actor, now) = (options.node, options.actor.current(), here.now.mono);
        let verified =
            stored(&store, META_VERIFIED, |bytes| bytes.map_or(Ok(Verified::default()), Verified::decode));
        let verified = or_news(verified, "read the anti-entropy state, so all slots are compared again", effects);
        let absences = stored(&store, META_ABSENCES, |bytes| Absences::new(node, bytes, now));
        let absences = or_news(absences, "read member downtimes, so they restart from zero", effects);
        // Rows held as a fallback are deleted only after no coordinator can request another hint for them.
        let hints = ReplayConfig { settle: options.request_timeout * 2, ..ReplayConfig::new(node, actor) };
        let ring = Arc::new(Ring::empty());
        let forming = options.forming.take();
        let mut control = Control {
            started: now,
            agenda: Agenda::new(now),
            clocks: Clocks::new(clock.drift_ms_max(), now),
            formation: None,
            topology: None,
            lapsed: BTreeSet::new(),
            gossip: None,
            views: Vec::new(),
            peers: BTreeMap::new(),
            announced: (StoreState::of(&store), false),
            hints: Replay::new(hints, Arc::clone(&ring), now),
            kept_for: KeptFor::default(),
            repair: Repair::new(
                RepairConfig::new(node, actor, actor),
                Arc::clone(&ring),
                verified.unwrap_or_default(),
                now,
            ),
            resting: Vec::new(),
            sweeper: Sweeper::new(here.settings.sweep_interval, clock.drift_ms_max(), now),
            evictor: Evictor::default(),
            purge: None,
            held_up: (now, Vec::new()),
            floor: Hlc::ZERO,
            absences: absences
                .unwrap_or_else(|| Absences::new(node, None, now).expect("an empty record cannot be malformed")),
            ring,
            transition: Transition::new(now),
            decide: None,
            undecided_until: now,
            tracking: Tracking::default(),
            upkeep: Upkeep::default(),
            options,
            store,
            clock,
        };
        if let Some(forming) = forming {
            control.begin_forming(here, forming, effects);
        }
        control
    }

    /// Handles one input, then runs all tasks that are due.
    pub fn step(&mut self, here: &Here, input: Input, effects: &mut Vec<Effect>) {
        // A clock comparison during this step may change the current time.
        let here = &mut here.to_owned();
        let now = here.now.mono;
        match input {
            Input::Tick => {}
            Input::Seed { seed, news } => self.hear_of_seed(here, seed, news, effects),
            Input::Linked { peer, is_linked } => self.linked(here, peer, is_linked, effects),
            Input::Clock { peer, asked_at, reading, hlc } => {
                self.hear_clock(here, peer, asked_at, reading, hlc, effects);
            }
            Input::Topology { topology, ring } => self.set_topology(here, topology, ring, effects),
            Input::Message { from, bytes } => self.receive(here, from, &bytes, effects),
            Input::Done { done, took } => self.done(here, done, took, effects),
            Input::Replayed { target, hint, record } => {
                self.hints.answered(now, target, hint, record);
                self.agenda.soon(Part::Hints, now);
            }
            Input::Evicted { keys } => {
                self.evictor.evicted(keys);
                self.agenda.at(Part::Evict, now);
            }
            Input::Fenced { epoch } => self.fenced(here, epoch),
            Input::Repair => self.request_repair(here, None, effects),
            Input::RepairEverywhere(slots) => self.request_repair(here, Some(&slots), effects),
        }
        self.look_at_store(here, effects);
        self.look_at_tracking(here);
        while let Some(part) = self.agenda.due(now) {
            let again = match part {
                Part::Forming => self.form(here, effects),
                Part::Clocks => self.keep_time(here, effects),
                Part::Gossip => self.gossip(here, effects),
                Part::Hints => self.replay_hints(here, effects),
                Part::Repair => self.compare(here, effects),
                Part::Resting => self.go_on_rested(here, effects),
                Part::Sweep => self.sweep(here, effects),
                Part::Evict => self.evict(here, effects),
                Part::Purge => self.purge(here, effects),
                Part::Kept => self.look_for_kept(here, effects),
                Part::Absences => self.watch_absences(here, effects),
                Part::Count => Control::count_keys(here, effects),
                Part::Mend => self.mend(here, effects),
                Part::Reclaim => self.reclaim(here, effects),
                Part::Ring => self.change_ring(here, effects),
                Part::Tracking => self.ask_for_changes(here, effects),
            };
            self.agenda.again(part, again, now);
        }
    }

    /// When the next [`Input::Tick`] is due, unless another input arrives first.
    pub fn next_deadline(&self) -> MonoMicros {
        self.agenda.next()
    }

    /// Returns a snapshot of the state. Scans every slot, so do not call it many times per second.
    pub fn status(&self, now: Now) -> Status {
        let others = self.views.iter().map(|view| view.id);
        Status {
            awaited: self.awaited().to_string(),
            clock: self.clocks.judgement(),
            skews: self.clocks.skews().to_vec(),
            away: others.filter_map(|member| Some((member, self.absences.away(member)?))).collect(),
            peers: self.views.clone(),
            hints: self.hints.status(now, &self.store.hint_stats()),
            repair: self.repair.status(now.mono),
            purge: self.purge.as_ref().map(|purge| purge.status().clone()).unwrap_or_default(),
            sweep: self.sweeper.status(),
            eviction: self.evictor.status(),
            progress: self.transition.progress(),
            obstacle: self.transition.obstacle().cloned(),
        }
    }

    /// The result of the last clock comparison.
    pub fn clock(&self) -> Judgement {
        self.clocks.judgement()
    }

    /// The state of the ring transition.
    #[must_use]
    pub fn transition(&self) -> &Transition {
        &self.transition
    }

    /// The persisted verified times: when each slot was last known to be in sync with each other replica.
    pub fn verified(&self) -> &Verified {
        self.repair.verified()
    }

    fn set_topology(
        &mut self,
        here: &mut Here,
        topology: Box<Topology>,
        ring: Arc<Ring>,
        effects: &mut Vec<Effect>,
    ) {
        self.lapsed = topology.lapsed();
        self.ring = Arc::clone(&ring);
        self.hints.set_ring(Arc::clone(&ring));
        self.with_repair(here, effects, |repair, now, _, wanted| repair.set_ring(now, ring, wanted));
        self.repair.set_lapsed(self.lapsed.clone());
        self.topology = Some(topology);
        self.formation = None;
        self.enter_epoch(effects);
        self.agenda.soon(Part::Ring, here.now.mono);
        // The set of nodes that vote on the time has changed.
        self.compare_clocks(here, effects);
        self.gossip_by_topology(here);
        let members = self.ring.members().to_vec();
        members.into_iter().for_each(|member| self.peer_changed(here, member, effects));
    }

    fn receive(&mut self, here: &Here, from: NodeId, bytes: &[u8], effects: &mut Vec<Effect>) {
        if let Some(gossip) = &mut self.gossip {
            gossip.heard_from(from, here.now.mono);
        }
        let (what, taken) = match Message::decode(bytes) {
            Ok(Message::Forming { bytes }) => {
                ("bootstrap", self.hear_forming(here, from, bytes, effects))
            }
            Ok(Message::Gossip { bytes }) => ("gossip", self.hear_gossip(here, from, bytes, effects)),
            Ok(Message::Exchange { bytes }) => ("anti-entropy", self.hear_repair(here, from, bytes, effects)),
            Ok(Message::Purge { bytes }) => ("tombstone GC", self.hear_purge(here, from, bytes)),
            Ok(Message::Used { bytes }) => ("eviction", self.hear_uses(bytes)),
            Ok(Message::Decide { bytes }) => ("Paxos", self.hear_decide(here, from, bytes, effects)),
            Ok(Message::AskChanges { asked_at, process, from: since }) => {
                return self.answer_changes(from, (asked_at, process, since), effects);
            }
            Ok(Message::Changes { asked_at, process, changes }) => {
                return self.hear_changes(here, from, (asked_at, process, changes), effects);
            }
            _ => return,
        };
        if taken.is_err() {
            effects.push(Effect::News(News::Refused { peer: from, what }));
        }
    }

    fn done(&mut self, here: &Here, done: Done, took: Duration, effects: &mut Vec<Effect>) {
        match done {
            Done::Swept(result) => {
                let mut step = or_news(result, "sweep expired keys", effects);
                let expired = step.as_mut().map(|step| std::mem::take(&mut step.expired)).unwrap_or_default();
                let leads = |key: KeyRef<'_>| self.first_up(key.slot()) == Some(self.options.node);
                let closed = expired.into_iter().filter(|(db, key)| leads(KeyRef::new(*db, key)));
                effects.extend(closed.map(|(db, key)| Effect::Close { db, key }));
                self.sweeper.swept(here.now.mono, took, step);
                self.agenda.at(Part::Sweep, here.now.mono);
            }
            Done::HintsRead(..) | Done::HintsDropped(..) | Done::HintsExpired(..) => {
                self.hints_done(here, done, effects);
            }
            Done::Repaired(..) | Done::Marks(..) | Done::VerifiedSaved(..) => {
                self.repair_done(here, done, took, effects);
            }
            Done::HorizonsRaised(..) | Done::Purged(..) | Done::Kept(..) => {
                self.purge_done(here, done, took, effects);
            }
            Done::Weighed(page) => self.weighed(here, page, effects),
            Done::Counted(are_more) => self.keys_counted(here, are_more, took, effects),
            Done::Mended(lost) => self.mended(here, lost, effects),
            Done::Voted(result) => {
                let is_durable = or_news(result, "persist this node's Paxos vote", effects).is_some();
                self.voted(here, is_durable, effects);
            }
            Done::Compacted(result) => self.reclaimed(here, result, took, effects),
            Done::Other(what, result) => {
                or_news(result, what, effects);
            }
        }
    }

    /// Advances the expiry sweeper.
    fn sweep(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        let now = here.now.mono;
        self.sweeper.set_interval(here.settings.sweep_interval);
        if !self.clock.is_settled() {
            // Expiry depends on the time, so wait for the clock to settle.
            return now + SETTLE_CHECK;
        }
        let sweep = self.sweeper.step(here.now);
        effects.extend(sweep.map(|sweep| Effect::Job(Job::Sweep(sweep))));
        now + self.sweeper.wait(now)
    }
}

/// Reads the metadata record `name` and decodes it. `decode` receives `None` if the record does not exist.
fn stored<T>(
    store: &Store,
    name: &str,
    decode: impl FnOnce(Option<&[u8]>) -> Result<T, Malformed>,
) -> Result<T, StorageError> {
    let bytes = store.meta_get(name)?;
    decode(bytes.as_deref()).map_err(|error| StorageError::Damaged { what: error.to_string() })
}

/// Returns the value of `result`, or logs that the operation named by `description` failed.
fn or_news<T>(result: Result<T, StorageError>, what: &'static str, effects: &mut Vec<Effect>) -> Option<T> {
    result.map_err(|error| effects.push(Effect::News(News::Failed { what, error }))).ok()
}

fn send(to: NodeId, message: &Message<'_>) -> Effect {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    Effect::Send { to, bytes }
}
