//! Cluster bootstrap: how fresh nodes form exactly one cluster.
//!
//! A node without seeds forms a single-node cluster. A node with a persisted topology already belongs to a
//! cluster and never bootstraps. A fresh node with seeds is either admitted to the cluster of a reachable
//! node, or bootstraps one together with the other fresh nodes:
//!
//! 1. Fresh nodes periodically exchange their [`Status`]. From the statuses each node computes its *core*,
//!    the transitive closure of the seed relation: itself, its seeds, their seeds, and so on. No cluster
//!    forms while any core node is unresponsive or reports an unreachable seed.
//! 2. Once the core has been complete and stable for a while, its lowest ID proposes, provided that every
//!    core node's seeds lead back to it. The proposer requests a [`Promise`] from the core and from all other
//!    fresh nodes that it can reach.
//! 3. A node promises one attempt at a time, and persists the promise before replying. It is released only
//!    when the proposer reports that the attempt has ended ([`Status::ended`]), when the proposer restarts,
//!    still fresh, with a new incarnation, or when the node finds an existing cluster.
//! 4. When the whole core has promised, and the other nodes have promised or timed out, the proposer persists
//!    the topology. That write is the commit point that creates the cluster. The proposer then sends the
//!    topology to all participants, and members send it to any of them that later reports being fresh.
//!
//! This is two-phase commit (Gray 1978) with presumed abort (Mohan and Lindsay 1983): the coordinator forgets
//! its undecided attempts when it restarts. The protocol blocks while the proposer is down between promise
//! and outcome. That costs nothing, because the proposer is a transitive seed of every core node, and no
//! cluster may form while such a node is unreachable anyway.
//!
//! # Why only one cluster forms
//! The nodes that promised include a set that is closed under the seed relation. If any two such sets
//! intersect, a second cluster would need a node to promise both. They intersect if any two seed lists do, or
//! if all lists lead to one strongly connected group of nodes, as with a shared list, a chain or a cycle.
//! Seed lists may change across restarts, provided that the condition holds for the old and new lists
//! together.
//!
//! No protocol can do better: if two groups of nodes name only themselves, the group that starts first cannot
//! know of the other. For the same reason, a node whose only seed is itself forms a second cluster after
//! losing its disk, unless a member of the first reaches it in time. Configure more than one seed.
//!
//! # Rejoining after disk loss
//! A node that lost its disk returns under its old ID if the operator has configured that ID. A member sends
//! it the topology, which lists it as owning data that it does not have. The node reclaims its membership
//! with an incarnation higher than the recorded one ([`Topology::admit`]), and [`Effect::Join`] then reports
//! that its disk was lost. Under a different ID it is simply a new node.
//!
//! If a proposer and its disk are lost permanently, a promise to it stays binding until the operator removes
//! the promising node's data directory, which holds nothing else yet. [`Waiting::Promise`] names the proposer
//! for the log.

mod api;
mod attempt;
mod greet;
mod message;
mod view;

use std::collections::{BTreeMap, BTreeSet};

pub use self::api::{Effect, Event, FormingOptions, Promise, Waiting};
use self::attempt::{Attempt, Settling};
pub use self::greet::greet;
pub use self::message::{Ballot, FORMING_NODES_MAX, FormingMessage, Refusal, SEEDS_MAX, SeedView, Status};
use self::view::View;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::topology::{Endpoint, Member, MemberState, Topology};

/// Interval at which statuses and unanswered proposals are resent, in milliseconds.
pub const STATUS_MS: u64 = 250;
/// Minimum interval between two statuses, in milliseconds.
const NEWS_MS: u64 = 20;
/// How long a node counts as reachable after its last status, in milliseconds.
pub const ALIVE_MS: u64 = 2_000;

/// The bootstrap state machine of a node that does not belong to a cluster yet.
#[derive(Debug)]
pub struct Forming {
    options: FormingOptions,
    seeds: Vec<SeedView>,
    view: View,
    /// The promise that binds this node.
    promise: Option<Promise>,
    attempt: Option<Attempt>,
    /// Number of attempts that this incarnation has started. All but the current one have ended.
    attempts: u64,
    retry_at: MonoMicros,
    /// Nodes outside the core that had promised another proposer, each with the time until which it is not
    /// invited again.
    shunned: BTreeMap<NodeId, MonoMicros>,
    settling: Settling,
    seq: u64,
    status_at: Option<MonoMicros>,
    /// Whether the last status sent is out of date.
    has_news: bool,
    is_done: bool,
    /// Whether the node has lost its disk and is reclaiming its membership under the incarnation now in
    /// `options`.
    is_returning: bool,
    /// Makes this node propose even if it is not the lowest ID. The simulation uses this to create competing
    /// proposers, since complete views always select a single one.
    #[cfg(test)]
    is_rival: bool,
}

impl Forming {
    /// Starts bootstrap at `now`. `promise` is the last one persisted by [`Effect::SavePromise`].
    ///
    /// Bootstrap may complete immediately, in which case `effects` receives [`Effect::Join`].
    pub fn start(
        mut options: FormingOptions,
        promise: Option<Promise>,
        now: MonoMicros,
        effects: &mut Vec<Effect>,
    ) -> Forming {
        options.seeds.truncate(SEEDS_MAX);
        let seeds = options.seeds.iter().map(|addr| SeedView { addr: addr.clone(), node: None }).collect();
        let mut forming = Forming {
            options,
            seeds,
            view: View::default(),
            promise,
            attempt: None,
            attempts: 0,
            retry_at: now,
            shunned: BTreeMap::new(),
            settling: Settling::default(),
            seq: 0,
            status_at: None,
            has_news: true,
            is_done: false,
            is_returning: false,
            #[cfg(test)]
            is_rival: false,
        };
        if forming.promise.is_none() && forming.seeds.is_empty() {
            let alone = forming.document(forming.cluster_id(0), []);
            forming.adopt(alone, false, effects);
        }
        forming
    }

    /// Whether the node belongs to a cluster, that is, [`Effect::Join`] has been emitted.
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Handles one event at `now` and appends the resulting effects.
    pub fn step(&mut self, now: MonoMicros, event: Event, effects: &mut Vec<Effect>) {
        if self.is_done {
            return;
        }
        match event {
            Event::SeedResolved { seed, node } => self.resolve(seed, Some(node)),
            Event::SeedIsSelf { seed } => self.resolve(seed, Some(self.options.member.id)),
            Event::SeedLost { seed } => self.resolve(seed, None),
            Event::Message { from, message } => self.message(now, from, message, effects),
            Event::Tick => {}
        }
        self.advance(now, effects);
    }

    /// The condition that bootstrap is currently waiting for.
    pub fn waiting(&self, now: MonoMicros) -> Waiting {
        if self.is_done {
            return Waiting::Done;
        }
        if let Some(promise) = &self.promise {
            return Waiting::Promise(Box::new(promise.clone()));
        }
        if let Some(attempt) = &self.attempt {
            return Waiting::Agreement {
                missing: attempt.asked.values().filter(|&&accepted| !accepted).count(),
            };
        }
        let me = self.options.member.id;
        match self.core(now) {
            Err(missing) => missing,
            Ok(None) => Waiting::Invitation,
            Ok(Some(core)) => match core.first() {
                Some(&lowest) if lowest != me => Waiting::Proposal { from: lowest },
                _ => Waiting::Settling { nodes: core.len() + self.guests(now, &core).len() },
            },
        }
    }

    fn resolve(&mut self, seed: usize, node: Option<NodeId>) {
        if let Some(seed) = self.seeds.get_mut(seed)
            && seed.node != node
        {
            seed.node = node;
            self.has_news = true;
        }
    }

    fn message(&mut self, now: MonoMicros, from: NodeId, message: FormingMessage, effects: &mut Vec<Effect>) {
        match message {
            FormingMessage::Status(status) if status.member.id == from => {
                if self.view.hear(now, *status) {
                    self.has_news = true;
                }
            }
            FormingMessage::Propose { ballot, addr, replication_factor } => {
                let is_ours =
                    ballot.proposer == from && replication_factor == self.options.replication_factor;
                if is_ours && !self.view.is_over(&ballot) {
                    self.proposed(now, Promise { ballot, addr }, effects);
                }
            }
            FormingMessage::Accept { ballot } => self.accepted(from, ballot),
            FormingMessage::Busy { ballot, holder } => self.turned_down(now, from, ballot, holder),
            FormingMessage::Formed { cluster_id } if self.options.has_data => {
                effects.push(Effect::Refused(Refusal::HasData { cluster: cluster_id }));
            }
            FormingMessage::Formed { .. } => {
                self.end_attempt(now);
                self.ask_for_admission(from, effects);
            }
            FormingMessage::Document(topology) => self.documented(now, from, *topology, effects),
            FormingMessage::Refused(refusal) => effects.push(Effect::Refused(refusal)),
            FormingMessage::Status(_) | FormingMessage::Admit { .. } => {}
        }
    }

    fn ask_for_admission(&self, to: NodeId, effects: &mut Vec<Effect>) {
        let member = Box::new(self.options.member.clone());
        effects.push(Effect::Send { to, message: FormingMessage::Admit { member } });
    }

    /// Handles the topology of an existing cluster, joining it if it lists this node.
    fn documented(&mut self, now: MonoMicros, from: NodeId, topology: Topology, effects: &mut Vec<Effect>) {
        let (options, id) = (&self.options, self.options.member.id);
        if topology.cluster_name != options.cluster_name {
            let (cluster, node) = (topology.cluster_name, options.cluster_name.clone());
            return effects.push(Effect::Refused(Refusal::ClusterName { cluster, node }));
        }
        let has_promised =
            self.promise.as_ref().is_some_and(|promise| promise.ballot.cluster_id == topology.cluster_id);
        if self.options.has_data && !has_promised {
            let cluster = topology.cluster_id;
            return effects.push(Effect::Refused(Refusal::HasData { cluster }));
        }
        match topology.state(id) {
            None => {}
            Some(MemberState::Left) => effects.push(Effect::Refused(Refusal::IdTaken { id })),
            Some(MemberState::Active | MemberState::Leaving) if !has_promised => {
                self.returned(now, from, topology, effects);
            }
            Some(_) => self.adopt(topology, false, effects),
        }
    }

    /// Handles disk loss: `topology` lists this node as an owner of data, but the disk has no record of that.
    /// The node requests readmission under a higher incarnation, and joins once the topology shows that
    /// incarnation.
    fn returned(&mut self, now: MonoMicros, from: NodeId, topology: Topology, effects: &mut Vec<Effect>) {
        let id = self.options.member.id;
        let known = topology.members.get(&id).map_or(0, |seat| seat.incarnation);
        let asked = self.options.member.incarnation;
        if self.is_returning && known == asked {
            return self.adopt(topology, true, effects);
        }
        if self.is_returning && known > asked {
            // Another process has claimed this node ID in the meantime.
            return effects.push(Effect::Refused(Refusal::IdTaken { id }));
        }
        if !self.is_returning {
            self.end_attempt(now);
            self.is_returning = true;
            self.options.member.incarnation = asked.max(known + 1);
        }
        self.ask_for_admission(from, effects);
    }

    /// Joins the cluster of `topology`, which must list this node.
    fn adopt(&mut self, mut topology: Topology, is_empty: bool, effects: &mut Vec<Effect>) {
        // The topology lists this node, so there is an entry to renew.
        let _ = topology.renew(&self.options.member);
        self.is_done = true;
        self.attempt = None;
        let incarnation = self.options.member.incarnation;
        effects.push(Effect::Join { topology, incarnation, has_lost_its_disk: is_empty });
    }

    /// Performs the work that is due at `now`.
    fn advance(&mut self, now: MonoMicros, effects: &mut Vec<Effect>) {
        if self.is_done {
            return;
        }
        if self.promise.as_ref().is_some_and(|promise| self.view.is_over(&promise.ballot)) {
            self.promise = None;
        }
        self.conclude(now, effects);
        if self.is_done {
            return;
        }
        self.propose(now, effects);
        self.ask(now, effects);
        self.announce(now, effects);
    }

    /// Broadcasts this node's status, and requests connections to all known fresh nodes.
    fn announce(&mut self, now: MonoMicros, effects: &mut Vec<Effect>) {
        let pause_ms = if self.has_news { NEWS_MS } else { STATUS_MS };
        if self.status_at.is_some_and(|at| now.micros_since(at) < pause_ms * 1_000) {
            return;
        }
        self.has_news = false;
        self.status_at = Some(now);
        self.view.forget(now);
        self.shunned.retain(|_, until| *until > now);
        let me = self.options.member.id;
        let status = self.status(now);
        let mut to: BTreeSet<NodeId> = self.seeds.iter().filter_map(|seed| seed.node).collect();
        let mut wanted: BTreeMap<NodeId, Endpoint> = BTreeMap::new();
        for heard in self.view.all_alive(now) {
            wanted.extend(heard.known.iter().cloned());
        }
        if let Some(Promise { ballot, addr }) = &self.promise {
            wanted.entry(ballot.proposer).or_insert_with(|| addr.clone());
        }
        for heard in self.view.all_alive(now) {
            wanted.insert(heard.member.id, heard.member.peer_addr.clone());
        }
        to.extend(self.view.nodes().chain(wanted.keys().copied()));
        for (node, addr) in wanted.into_iter().filter(|&(node, _)| node != me) {
            effects.push(Effect::Dial { node, addr });
        }
        for to in to.into_iter().filter(|&node| node != me) {
            let message = FormingMessage::Status(Box::new(status.clone()));
            effects.push(Effect::Send { to, message });
        }
    }

    fn status(&mut self, now: MonoMicros) -> Status {
        self.seq += 1;
        let heard = self.view.all_alive(now);
        Status {
            member: self.options.member.clone(),
            seq: self.seq,
            replication_factor: self.options.replication_factor,
            ended: self.attempts - u64::from(self.attempt.is_some()),
            seeds: self.seeds.clone(),
            known: heard.map(|status| (status.member.id, status.member.peer_addr.clone())).collect(),
        }
    }

    fn core(&self, now: MonoMicros) -> Result<Option<BTreeSet<NodeId>>, Waiting> {
        self.view.core(now, self.options.member.id, &self.seeds, self.options.replication_factor)
    }

    /// The fresh nodes outside the core that are also invited to the new cluster.
    fn guests(&self, now: MonoMicros, core: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        self.view
            .all_alive(now)
            .filter(|status| status.replication_factor == self.options.replication_factor)
            .map(|status| status.member.id)
            .filter(|node| !core.contains(node) && !self.shunned.contains_key(node))
            .collect()
    }

    fn document(&self, cluster_id: u128, others: impl IntoIterator<Item = Member>) -> Topology {
        let FormingOptions { member, cluster_name, replication_factor, .. } = &self.options;
        let members = others.into_iter().chain([member.clone()]);
        Topology::form(cluster_id, cluster_name, *replication_factor, members)
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
