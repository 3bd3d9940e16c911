//! Cluster bootstrap: how new nodes form exactly one cluster.
//!
//! A node without seeds forms a single-node cluster. A node with a persisted topology already belongs to a
//! cluster and never bootstraps. A node without a persisted topology is *fresh*. A fresh node with seeds is
//! admitted to an existing cluster if it can reach a member of one. Otherwise it forms a new cluster together
//! with the other fresh nodes:
//!
//! 1. Fresh nodes periodically exchange their [`BootstrapStatus`]. From the statuses each node computes its
//!    *required nodes*: the node itself and its *transitive seeds*, which are its seeds, their seeds, and so
//!    on. The node does not propose a cluster while any of its required nodes is unresponsive or reports an
//!    unreachable seed. All other fresh nodes that the node can reach are its *optional nodes*.
//! 2. Once all required nodes are reachable and their set has *settled* (has been unchanged for a while), the
//!    required node with the lowest ID proposes a cluster, provided that it is itself a transitive seed of
//!    all other required nodes. This *proposer* starts an *attempt*: it asks the required and the optional
//!    nodes for a [`Promise`] not to form any other cluster.
//! 3. A node gives its promise to only one attempt at a time, and persists the promise before replying. The
//!    promise is released only when the proposer reports that it has aborted the attempt
//!    ([`BootstrapStatus::aborted_attempts`]), when the proposer has restarted and is still fresh (its status
//!    then has a higher incarnation number), or when the node that gave the promise finds an existing
//!    cluster.
//! 4. When all required nodes have promised, and the optional nodes have promised or timed out, the proposer
//!    persists the topology. That write is the commit point that creates the cluster. The proposer then sends
//!    the topology to all nodes that promised. A node that misses that message keeps sending statuses, and
//!    any member that receives such a status replies with the topology.
//!
//! This is two-phase commit (Gray 1978) with presumed abort (Mohan and Lindsay 1983): the proposer forgets
//! its undecided attempts when it restarts. The protocol blocks if the proposer goes down after it has
//! received promises and before it has announced the outcome. The required nodes would have to wait for the
//! proposer in any case: the proposer is a transitive seed of each of them, and a node may not form a cluster
//! while one of its transitive seeds is unreachable.
//!
//! # Why only one cluster forms
//! A cluster forms only with the promises of all of its proposer's required nodes. If two proposers have a
//! required node in common, they cannot both succeed, because that node gives its promise to only one of
//! them. Any two proposers have a required node in common if every two seed lists overlap, or if one node is
//! a transitive seed of all the others. This condition holds, for example, if all nodes use the same seed
//! list, or if the seeds form a chain or a cycle. Seed lists may change across restarts, provided that the
//! condition still holds when some nodes use their old lists and others use their new ones.
//!
//! No protocol can do without such a condition: if each of two groups of nodes lists only its own nodes as
//! seeds, the group that starts first cannot know that the other exists. For the same reason, a node whose
//! only seed is itself forms a second cluster after losing its disk, unless a member of the first cluster
//! connects to it before the second cluster has formed. Operators should therefore configure more than one
//! seed.
//!
//! # Rejoining after disk loss
//! A node that lost its disk returns under its old ID if the operator has configured that ID. A member sends
//! the topology to it. The node sees that it is listed as an owner of slots although its disk is empty, and
//! concludes that it has lost its data. The node reclaims its membership with an incarnation number higher
//! than the one in the topology ([`Topology::admit`]), and [`BootstrapEffect::Join`] then reports the loss of
//! the disk. A node that returns at its old address with a random ID is told its old one
//! ([`reject_duplicate_address`]).
//!
//! If a proposer and its disk are lost permanently, a promise to that proposer stays binding until the
//! operator removes the data directory of the node that gave the promise. That directory holds no data yet.
//! Meanwhile, the node logs which proposer it is waiting for ([`WaitReason::AwaitingOutcome`]).

mod admission;
mod api;
mod attempt;
mod message;
mod view;

use std::collections::{BTreeMap, BTreeSet};

pub use self::admission::{handle_fresh_node, reject_duplicate_address};
pub use self::api::{BootstrapEffect, BootstrapEvent, BootstrapOptions, Promise, WaitReason};
use self::attempt::{Attempt, SettlingTracker};
pub use self::message::{
    AdmissionError, BOOTSTRAP_NODES_MAX, BootstrapBallot, BootstrapMessage, BootstrapStatus, SEEDS_MAX,
    SeedConnection,
};
use self::view::View;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::topology::{Endpoint, Member, MemberState, Topology};

/// Interval at which statuses and unanswered proposals are resent, in milliseconds.
pub const STATUS_INTERVAL_MS: u64 = 250;
/// Minimum interval between two statuses, in milliseconds. A node that has a change to report waits only this
/// long, instead of [`STATUS_INTERVAL_MS`].
const STATUS_INTERVAL_MS_MIN: u64 = 20;
/// How long a peer counts as reachable after its latest status has arrived, in milliseconds.
pub const REACHABILITY_TIMEOUT_MS: u64 = 2_000;

/// The bootstrap state machine of a node that does not belong to a cluster yet.
#[derive(Debug)]
pub struct Bootstrap {
    options: BootstrapOptions,
    seeds: Vec<SeedConnection>,
    /// The latest status of each of the other fresh nodes.
    view: View,
    /// The promise that this node has given to a proposer, until that promise is released.
    promise: Option<Promise>,
    /// This node's own attempt to form a cluster, if one is in progress.
    attempt: Option<Attempt>,
    /// Number of attempts that this node has made since it started. All but the current one were aborted.
    attempt_count: u64,
    /// The earliest time at which the next attempt may start.
    retry_at: MonoMicros,
    /// Optional nodes that have replied that they are bound by a promise to another proposer. Each is left
    /// out of new attempts until the given time.
    skipped_until: BTreeMap<NodeId, MonoMicros>,
    /// Tracks how long the sets of required and optional nodes have been unchanged.
    settling: SettlingTracker,
    /// Sequence number of the last status that this node sent.
    status_seq: u64,
    status_sent_at: Option<MonoMicros>,
    /// Whether this node has a change to report, so that it should send its next status early.
    has_change_to_report: bool,
    /// The latest node to report that it belongs to a cluster. Once there is one, this node forms no cluster.
    known_member: Option<(NodeId, Endpoint)>,
    is_done: bool,
    /// Whether the node has lost its disk and is reclaiming its membership. If so, `options.member` holds the
    /// new incarnation number that the node has requested.
    is_rejoining: bool,
    /// Makes this node propose even if it does not have the lowest ID. The simulation uses this to create
    /// competing proposers, which would otherwise be rare: once all nodes have each other's statuses, they
    /// agree on a single proposer.
    #[cfg(test)]
    is_competing_proposer: bool,
}

impl Bootstrap {
    /// Starts bootstrap at `now`. `promise` is the last promise that was persisted by
    /// [`BootstrapEffect::SavePromise`].
    ///
    /// Bootstrap may complete immediately, in which case `effects` receives [`BootstrapEffect::Join`].
    pub fn start(
        mut options: BootstrapOptions,
        promise: Option<Promise>,
        now: MonoMicros,
        effects: &mut Vec<BootstrapEffect>,
    ) -> Bootstrap {
        options.seeds.truncate(SEEDS_MAX);
        let seeds =
            options.seeds.iter().map(|addr| SeedConnection { addr: addr.clone(), node: None }).collect();
        let mut bootstrap = Bootstrap {
            options,
            seeds,
            view: View::default(),
            promise,
            attempt: None,
            attempt_count: 0,
            retry_at: now,
            skipped_until: BTreeMap::new(),
            settling: SettlingTracker::default(),
            status_seq: 0,
            status_sent_at: None,
            has_change_to_report: true,
            known_member: None,
            is_done: false,
            is_rejoining: false,
            #[cfg(test)]
            is_competing_proposer: false,
        };
        if bootstrap.promise.is_none() && bootstrap.seeds.is_empty() {
            let topology = bootstrap.build_topology(bootstrap.cluster_id(0), []);
            bootstrap.join(topology, false, effects);
        }
        bootstrap
    }

    /// Whether the node belongs to a cluster, that is, [`BootstrapEffect::Join`] has been emitted.
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Handles one event at `now` and appends the resulting effects.
    pub fn step(&mut self, now: MonoMicros, event: BootstrapEvent, effects: &mut Vec<BootstrapEffect>) {
        if self.is_done {
            return;
        }
        match event {
            BootstrapEvent::SeedResolved { seed_index, node } => self.set_seed_node(seed_index, Some(node)),
            BootstrapEvent::SeedIsSelf { seed_index } => {
                self.set_seed_node(seed_index, Some(self.options.member.id));
            }
            BootstrapEvent::SeedLost { seed_index } => self.set_seed_node(seed_index, None),
            BootstrapEvent::Message { from, message } => self.handle_message(now, from, message, effects),
            BootstrapEvent::Tick => {}
        }
        self.advance(now, effects);
    }

    /// The reason why this node does not belong to a cluster yet.
    pub fn wait_reason(&self, now: MonoMicros) -> WaitReason {
        if self.is_done {
            return WaitReason::Done;
        }
        if let Some(promise) = &self.promise {
            return WaitReason::AwaitingOutcome(Box::new(promise.clone()));
        }
        if let Some(attempt) = &self.attempt {
            return WaitReason::AwaitingPromises {
                missing: attempt.invited_nodes.values().filter(|&&has_promised| !has_promised).count(),
            };
        }
        let own_id = self.options.member.id;
        match self.required_nodes(now) {
            Err(reason) => reason,
            Ok(None) => WaitReason::AwaitingInvitation,
            Ok(Some(required_nodes)) => match required_nodes.first() {
                Some(&lowest_id) if lowest_id != own_id => WaitReason::AwaitingProposal { from: lowest_id },
                _ => WaitReason::Settling {
                    nodes: required_nodes.len() + self.optional_nodes(now, &required_nodes).len(),
                },
            },
        }
    }

    fn set_seed_node(&mut self, seed: usize, node: Option<NodeId>) {
        if let Some(seed) = self.seeds.get_mut(seed)
            && seed.node != node
        {
            seed.node = node;
            self.has_change_to_report = true;
        }
    }

    fn handle_message(
        &mut self,
        now: MonoMicros,
        from: NodeId,
        message: BootstrapMessage,
        effects: &mut Vec<BootstrapEffect>,
    ) {
        match message {
            BootstrapMessage::Status(status) if status.member.id == from => {
                if self.view.record_status(now, *status) {
                    self.has_change_to_report = true;
                }
            }
            BootstrapMessage::Propose { ballot, addr, replication_factor } => {
                let is_valid =
                    ballot.proposer == from && replication_factor == self.options.replication_factor;
                if is_valid && self.known_member.is_none() && !self.view.is_attempt_aborted(&ballot) {
                    self.handle_proposal(now, Promise { ballot, addr }, effects);
                }
            }
            BootstrapMessage::Promised { ballot } => self.handle_promised(from, ballot),
            BootstrapMessage::Busy { ballot, other_proposer } => {
                self.handle_busy(now, from, ballot, other_proposer);
            }
            BootstrapMessage::ClusterExists { cluster_id, .. } if self.options.has_previous_cluster_data => {
                effects.push(BootstrapEffect::Rejected(AdmissionError::HasPreviousClusterData {
                    cluster: cluster_id,
                }));
            }
            BootstrapMessage::ClusterExists { addr, .. } => {
                self.known_member = Some((from, addr));
                self.abort_attempt(now);
                self.request_admission(from, effects);
            }
            BootstrapMessage::Topology(topology) => self.handle_topology(now, from, *topology, effects),
            BootstrapMessage::Rejected(error) => effects.push(BootstrapEffect::Rejected(error)),
            BootstrapMessage::Status(_) | BootstrapMessage::RequestAdmission { .. } => {}
        }
    }

    fn request_admission(&self, to: NodeId, effects: &mut Vec<BootstrapEffect>) {
        let member = Box::new(self.options.member.clone());
        effects.push(BootstrapEffect::Send { to, message: BootstrapMessage::RequestAdmission { member } });
    }

    /// Handles the topology of an existing cluster. If the topology lists this node, the node joins that
    /// cluster.
    fn handle_topology(
        &mut self,
        now: MonoMicros,
        from: NodeId,
        topology: Topology,
        effects: &mut Vec<BootstrapEffect>,
    ) {
        let (options, id) = (&self.options, self.options.member.id);
        if topology.cluster_name != options.cluster_name {
            let (cluster, node) = (topology.cluster_name, options.cluster_name.clone());
            return effects
                .push(BootstrapEffect::Rejected(AdmissionError::ClusterNameMismatch { cluster, node }));
        }
        let has_promised =
            self.promise.as_ref().is_some_and(|promise| promise.ballot.cluster_id == topology.cluster_id);
        if self.options.has_previous_cluster_data && !has_promised {
            let cluster = topology.cluster_id;
            return effects
                .push(BootstrapEffect::Rejected(AdmissionError::HasPreviousClusterData { cluster }));
        }
        match topology.member_state(id) {
            None => {}
            Some(MemberState::Left) => {
                effects.push(BootstrapEffect::Rejected(AdmissionError::IdInUse { id }));
            }
            Some(MemberState::Active | MemberState::Leaving) if !has_promised => {
                self.handle_disk_loss(now, from, topology, effects);
            }
            Some(_) => self.join(topology, false, effects),
        }
    }

    /// Handles disk loss: `topology` lists this node as an owner of slots, but the node's disk holds neither
    /// a topology nor a promise to form that cluster. The node requests readmission under a higher
    /// incarnation number, and joins once the topology shows that number.
    fn handle_disk_loss(
        &mut self,
        now: MonoMicros,
        from: NodeId,
        topology: Topology,
        effects: &mut Vec<BootstrapEffect>,
    ) {
        let id = self.options.member.id;
        let recorded_incarnation = topology.members.get(&id).map_or(0, |member| member.incarnation);
        let requested_incarnation = self.options.member.incarnation;
        if self.is_rejoining && recorded_incarnation == requested_incarnation {
            return self.join(topology, true, effects);
        }
        if self.is_rejoining && recorded_incarnation > requested_incarnation {
            // Another process has claimed this node ID in the meantime.
            return effects.push(BootstrapEffect::Rejected(AdmissionError::IdInUse { id }));
        }
        if !self.is_rejoining {
            self.abort_attempt(now);
            self.is_rejoining = true;
            self.options.member.incarnation = requested_incarnation.max(recorded_incarnation + 1);
        }
        self.request_admission(from, effects);
    }

    /// Joins the cluster of `topology`, which must list this node.
    fn join(&mut self, mut topology: Topology, has_lost_disk: bool, effects: &mut Vec<BootstrapEffect>) {
        // Update this node's entry in the topology, including its incarnation number. The result can be
        // ignored, because the entry is known to exist.
        let _ = topology.update_member(&self.options.member);
        self.is_done = true;
        self.attempt = None;
        let incarnation = self.options.member.incarnation;
        effects.push(BootstrapEffect::Join { topology, incarnation, has_lost_disk });
    }

    /// Performs the work that is due at `now`.
    fn advance(&mut self, now: MonoMicros, effects: &mut Vec<BootstrapEffect>) {
        if self.is_done {
            return;
        }
        if self.promise.as_ref().is_some_and(|promise| self.view.is_attempt_aborted(&promise.ballot)) {
            self.promise = None;
        }
        self.commit_or_abort(now, effects);
        if self.is_done {
            return;
        }
        self.propose_if_ready(now, effects);
        self.send_proposals(now, effects);
        self.broadcast_status(now, effects);
    }

    /// Broadcasts this node's status, and requests connections to all known fresh nodes.
    fn broadcast_status(&mut self, now: MonoMicros, effects: &mut Vec<BootstrapEffect>) {
        let interval_ms = if self.has_change_to_report { STATUS_INTERVAL_MS_MIN } else { STATUS_INTERVAL_MS };
        if self.status_sent_at.is_some_and(|at| now.micros_since(at) < interval_ms * 1_000) {
            return;
        }
        self.has_change_to_report = false;
        self.status_sent_at = Some(now);
        self.view.drop_silent_nodes(now);
        self.skipped_until.retain(|_, until| *until > now);
        let own_id = self.options.member.id;
        let status = self.next_status(now);
        let mut to: BTreeSet<NodeId> = self.seeds.iter().filter_map(|seed| seed.node).collect();
        let mut dial_targets = BTreeMap::from_iter(self.known_member.clone());
        for peer_status in self.view.recent_statuses(now) {
            dial_targets.extend(peer_status.reachable_nodes.iter().cloned());
        }
        if let Some(Promise { ballot, addr }) = &self.promise {
            dial_targets.entry(ballot.proposer).or_insert_with(|| addr.clone());
        }
        for peer_status in self.view.recent_statuses(now) {
            dial_targets.insert(peer_status.member.id, peer_status.member.peer_addr.clone());
        }
        to.extend(self.view.nodes().chain(dial_targets.keys().copied()));
        for (node, addr) in dial_targets.into_iter().filter(|&(node, _)| node != own_id) {
            effects.push(BootstrapEffect::Dial { node, addr });
        }
        for to in to.into_iter().filter(|&node| node != own_id) {
            let message = BootstrapMessage::Status(Box::new(status.clone()));
            effects.push(BootstrapEffect::Send { to, message });
        }
    }

    fn next_status(&mut self, now: MonoMicros) -> BootstrapStatus {
        self.status_seq += 1;
        let recent_statuses = self.view.recent_statuses(now);
        BootstrapStatus {
            member: self.options.member.clone(),
            seq: self.status_seq,
            replication_factor: self.options.replication_factor,
            aborted_attempts: self.attempt_count - u64::from(self.attempt.is_some()),
            seeds: self.seeds.clone(),
            reachable_nodes: recent_statuses
                .map(|status| (status.member.id, status.member.peer_addr.clone()))
                .collect(),
        }
    }

    /// See [`View::required_nodes`].
    fn required_nodes(&self, now: MonoMicros) -> Result<Option<BTreeSet<NodeId>>, WaitReason> {
        if let Some((_, addr)) = &self.known_member {
            return Err(WaitReason::AwaitingAdmission { addr: addr.clone() });
        }
        self.view.required_nodes(now, self.options.member.id, &self.seeds, self.options.replication_factor)
    }

    /// The reachable fresh nodes that are invited to the new cluster although they are not required.
    fn optional_nodes(&self, now: MonoMicros, required_nodes: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        self.view
            .recent_statuses(now)
            .filter(|status| status.replication_factor == self.options.replication_factor)
            .map(|status| status.member.id)
            .filter(|node| !required_nodes.contains(node) && !self.skipped_until.contains_key(node))
            .collect()
    }

    fn build_topology(&self, cluster_id: u128, other_members: impl IntoIterator<Item = Member>) -> Topology {
        let BootstrapOptions { member, cluster_name, replication_factor, .. } = &self.options;
        let members = other_members.into_iter().chain([member.clone()]);
        Topology::bootstrap(cluster_id, cluster_name, *replication_factor, members)
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
