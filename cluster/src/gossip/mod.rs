//! Gossip: leaderless dissemination of each node's liveness and published state.
//!
//! A node publishes its state as *entries*: items such as its address, each with a version number. A
//! [`Digest`] is not a hash, but a summary of what a node knows about one member: the last heartbeat and the
//! highest entry version.
//!
//! Once per interval, each node runs a *round*: it increments its heartbeat and starts an exchange with each
//! of three random live peers. It also contacts a down peer, with a probability that grows with the number of
//! down peers (to discover a healed partition), and occasionally a seed. An exchange has three steps, of
//! which the last is rarely needed:
//!
//! 1. SYN: the initiator's [`Digest`]s of the members. The responder applies their heartbeats immediately.
//! 2. ACK: the newer heartbeats and the entries that the initiator lacks, plus the responder's digests of the
//!    members for which the initiator has newer entries.
//! 3. ACK2: the entries that the responder lacks.
//!
//! This is Scuttlebutt reconciliation (van Renesse et al., LADIS 2008) with the steps of Cassandra's
//! `Gossiper`. Both of those treat a heartbeat as a versioned entry, whereas Gyre puts it in the digest. The
//! reason is that in a quiet cluster only heartbeats change, and nearly all of them change between two
//! exchanges. A heartbeat in the digest is transferred in one step, whereas an entry takes two: one for the
//! digest, and one for the entry.
//!
//! # Large clusters
//! A message is at most [`MESSAGE_BYTES_MAX`] long. If the digests of all members do not fit, the member list
//! is split into *pages*, and each SYN carries the next page, round-robin. Each exchange then reconciles part
//! of the membership, so with five pages, for example, a member's heartbeat is included in every fifth SYN.
//!
//! *Urgent* updates, such as a member's restart or shutdown, or a change of its store's health or its expiry
//! votes, do not wait until the page with that member is sent. For [`PIGGYBACK_ROUNDS`] rounds after
//! learning of such an update, a node piggybacks the member's digest on every SYN.
//!
//! # Failure detection
//! Each node runs its own phi accrual failure detector on heartbeat arrivals ([`phi`]), and does not gossip
//! which members it considers down. A member is marked up once one new heartbeat has arrived directly from
//! it, or once other nodes have relayed two of its heartbeats: see `Peer::record_heartbeat`. After this
//! process has been paused, failure detection is suspended for [`PAUSE_INTERVALS`] intervals, and each peer's
//! silence is measured from the end of the pause, because a paused process cannot receive heartbeats.
//!
//! # The topology
//! The topology determines which nodes gossip and whose state is gossiped. Nodes that are not in the topology
//! are ignored. Every message carries the epoch and a hash of the sender's topology. If they differ from the
//! receiver's, [`GossipEffect::SendTopology`] asks the caller to send the topology itself.

mod api;
mod entry;
mod hint_targets;
mod members;
mod message;
mod node_state;
mod peer;
pub mod phi;

use std::collections::VecDeque;

pub use self::api::{
    DownCause, FAN_OUT_MAX, GossipEffect, GossipOptions, GossipSettings, INTERVAL_MS_MAX, INTERVAL_MS_MIN,
    Liveness, PeerView,
};
pub use self::entry::{ENTRIES_MAX, ENTRIES_TOTAL_BYTES_MAX, ENTRY_BYTES_MAX, GossipEntries, GossipEntry};
pub use self::hint_targets::HintTargetSet;
use self::members::Members;
use self::message::{DIGEST_BYTES_MAX, MessageBuilder};
pub use self::message::{Delta, Digest, GossipMessage, GossipStep, MESSAGE_BYTES_MAX};
pub use self::node_state::{NodeState, StoreHealth, TopologyFingerprint};
pub use self::peer::Heartbeat;
use self::peer::{DetectorTime, Peer};
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::topology::Topology;

/// If more than this many gossip intervals pass between two calls of [`Gossip::tick`], this process is
/// assumed to have been paused. Failure detection is then suspended for this many intervals: 5 s by default,
/// as in Cassandra.
pub const PAUSE_INTERVALS: u64 = 5;
/// Entries that change often, such as the retention floor and the age of the oldest hint, are
/// published *lazily*: only once in this many intervals.
pub const LAZY_PUBLISH_INTERVALS: u64 = 60;
/// Number of rounds for which an urgent update is piggybacked on every SYN.
pub const PIGGYBACK_ROUNDS: u64 = 20;
/// Maximum number of members with piggybacked updates. If more members have urgent updates, the oldest
/// updates are no longer piggybacked, and spread only when a SYN carries the page that contains their member.
pub const PIGGYBACK_MEMBERS_MAX: usize = 256;
/// Maximum number of peers that [`Gossip::announce`] notifies directly.
pub const ANNOUNCE_PEERS_MAX: usize = 256;
/// Maximum number of peers that are sent the topology in one round.
pub const TOPOLOGIES_PER_ROUND_MAX: usize = 3;

/// The gossip state machine of one node.
#[derive(Clone, Debug)]
pub struct Gossip {
    settings: GossipSettings,
    rng: fastrand::Rng,
    members: Members,
    /// This node's own state, including changes that are not published yet.
    node_state: NodeState,
    /// When the lazily published entries were last published.
    lazy_entries_published_at: MonoMicros,
    topology_fingerprint: TopologyFingerprint,
    /// The seeds that have been resolved to node IDs.
    seeds: Vec<NodeId>,
    /// When the next round is due.
    next_round_at: MonoMicros,
    last_tick_at: MonoMicros,
    /// When this process resumed from its last pause.
    resumed_at: MonoMicros,
    /// Index of the first member of the next page.
    page_start: usize,
    /// The members with piggybacked updates, each with the round in which the update arrived.
    piggybacked: VecDeque<(NodeId, u64)>,
    /// The peers that were sent the topology in this round.
    topology_recipients: Vec<NodeId>,
}

impl Gossip {
    /// Starts gossip at `now` among the members of `topology`. Call this when the node starts or joins a
    /// cluster. The first round is due immediately.
    pub fn new(options: GossipOptions, topology: &Topology, now: MonoMicros) -> Gossip {
        let mut local_member = Peer::new(options.id);
        local_member.heartbeat.incarnation = options.incarnation;
        let mut gossip = Gossip {
            settings: options.settings.clamped(),
            rng: fastrand::Rng::with_seed(options.random_seed),
            members: Members::new(local_member),
            node_state: options.node_state,
            lazy_entries_published_at: now,
            topology_fingerprint: TopologyFingerprint::default(),
            seeds: Vec::new(),
            next_round_at: now,
            last_tick_at: now,
            resumed_at: now,
            page_start: 0,
            piggybacked: VecDeque::new(),
            topology_recipients: Vec::new(),
        };
        gossip.set_topology(now, topology);
        gossip.page_start = gossip.rng.usize(..gossip.members.len());
        gossip
    }

    /// Replaces the member list with the members of `topology`, excluding those that have left the cluster.
    /// The state of any node that is no longer a member is dropped without a [`GossipEffect::Down`].
    pub fn set_topology(&mut self, now: MonoMicros, topology: &Topology) {
        self.topology_fingerprint = TopologyFingerprint::of(topology);
        self.members.sync_with(topology);
        self.publish(now);
    }

    /// Sets the nodes that the seed addresses are known to resolve to.
    pub fn set_seeds(&mut self, seeds: impl IntoIterator<Item = NodeId>) {
        let own_id = self.members.own().id;
        self.seeds = seeds.into_iter().filter(|seed| *seed != own_id).collect();
    }

    /// Applies new gossip settings.
    pub fn set_settings(&mut self, settings: GossipSettings) {
        self.settings = settings.clamped();
    }

    /// Raises this node's incarnation number, which is necessary if peers have seen a higher number from
    /// another process with this node's ID. Does nothing unless `incarnation` is higher than the current one.
    pub fn set_incarnation(&mut self, incarnation: u64) {
        let own_heartbeat = &mut self.members.own_mut().heartbeat;
        if incarnation > own_heartbeat.incarnation {
            *own_heartbeat = Heartbeat { incarnation, counter: 0 };
        }
    }

    /// Updates this node's published state. The field [`NodeState::topology_fingerprint`] is ignored, because
    /// it is set by [`Gossip::set_topology`].
    ///
    /// The retention floor and the oldest hint's age are published lazily, every [`LAZY_PUBLISH_INTERVALS`]
    /// intervals, as are a few other values that change often. All other changes are published immediately.
    pub fn set_node_state(&mut self, now: MonoMicros, node_state: NodeState) {
        self.node_state = node_state;
        self.publish(now);
    }

    /// Like [`Gossip::set_node_state`], but also pushes the state to up to [`ANNOUNCE_PEERS_MAX`] live peers
    /// without waiting for a round. Those peers then piggyback the update on their own messages.
    ///
    /// Use this method for changes that peers must act on: shutdown, store failure, or a change in the set of
    /// nodes for which this node holds hints.
    pub fn announce(&mut self, now: MonoMicros, node_state: NodeState, effects: &mut Vec<GossipEffect>) {
        self.set_node_state(now, node_state);
        let own_id = self.members.own().id;
        let is_live_peer = |peer: &&Peer| peer.id != own_id && peer.liveness == Liveness::Up;
        let live_peers = self.members.iter().filter(is_live_peer).map(|peer| peer.id);
        for to in self.rng.choose_multiple(live_peers, ANNOUNCE_PEERS_MAX) {
            effects.push(self.push_state(to));
        }
    }

    /// Returns an effect that sends this node's heartbeat and state to the peer `to`, outside of a round.
    pub fn push_state(&self, to: NodeId) -> GossipEffect {
        let mut builder = MessageBuilder::new(GossipStep::Ack2, self.topology_fingerprint, 1);
        builder.add_digest(self.members.own().digest());
        builder.add_delta(self.members.own(), 0);
        GossipEffect::Send { to, message: builder.finish() }
    }

    /// When the next round is due.
    pub fn next_round_at(&self) -> MonoMicros {
        self.next_round_at
    }

    /// Runs a round if one is due. Call this at [`Gossip::next_round_at`], or at least about once per
    /// interval.
    pub fn tick(&mut self, now: MonoMicros, effects: &mut Vec<GossipEffect>) {
        self.detect_pause(now);
        self.last_tick_at = self.last_tick_at.max(now);
        if now < self.next_round_at {
            return;
        }
        let scheduled_at = self.next_round_at.plus_millis(self.settings.interval_ms);
        self.next_round_at =
            if scheduled_at > now { scheduled_at } else { now.plus_millis(self.settings.interval_ms) };
        self.topology_recipients.clear();
        self.members.own_mut().heartbeat.counter += 1;
        self.publish(now);
        self.detect_failures(now, effects);
        for to in self.select_targets() {
            effects.push(GossipEffect::Send { to, message: self.build_syn() });
        }
    }

    /// Handles a message from `from`.
    pub fn receive(
        &mut self,
        now: MonoMicros,
        from: NodeId,
        message: &GossipMessage,
        effects: &mut Vec<GossipEffect>,
    ) {
        if from == self.members.own().id {
            return;
        }
        self.detect_pause(now);
        self.compare_topologies(from, message.topology_fingerprint, effects);
        let differences = self.compare_digests(now, from, message, effects);
        for delta in &message.deltas {
            self.apply_delta(delta, effects);
        }
        if let Some(message) = self.build_response(message.step, differences) {
            effects.push(GossipEffect::Send { to: from, message });
        }
    }

    /// Records direct evidence that `peer` is alive, such as the arrival of any message from it. Resets the
    /// peer's suspicion level (phi) to 0, but does not mark the peer up.
    pub fn record_contact(&mut self, peer: NodeId, now: MonoMicros) {
        if let Some(peer) = self.members.find(0, peer).and_then(|index| self.members.get_mut(index)) {
            peer.record_contact(now);
        }
    }

    /// The phi accrual suspicion level of `peer` at `now`: 0 just after a sign of life, then rising without
    /// bound.
    ///
    /// Returns `None` before the first heartbeat, and for a non-member.
    pub fn phi(&self, peer: NodeId, now: MonoMicros) -> Option<f64> {
        self.members.get(self.members.find(0, peer)?)?.phi(self.detector_time(now), &self.settings)
    }

    /// This node's view of `peer`. If `peer` is this node itself, the view contains the state that this node
    /// has published.
    pub fn peer(&self, peer: NodeId, now: MonoMicros) -> Option<PeerView> {
        let peer = self.members.get(self.members.find(0, peer)?)?;
        Some(peer.view(self.detector_time(now), &self.settings))
    }

    /// This node's view of all other members, sorted by ID.
    pub fn peers(&self, now: MonoMicros) -> impl Iterator<Item = PeerView> {
        let (time, own_id) = (self.detector_time(now), self.members.own().id);
        self.members
            .iter()
            .filter(move |peer| peer.id != own_id)
            .map(move |peer| peer.view(time, &self.settings))
    }

    fn detector_time(&self, now: MonoMicros) -> DetectorTime {
        DetectorTime { now, resumed_at: self.resumed_at }
    }

    fn intervals_us(&self, count: u64) -> u64 {
        count * self.settings.interval_ms * 1_000
    }

    fn detect_pause(&mut self, now: MonoMicros) {
        if now.micros_since(self.last_tick_at) > self.intervals_us(PAUSE_INTERVALS) {
            self.resumed_at = now;
        }
    }

    /// Publishes the changes to this node's state. Changes to lazily published entries are held back until
    /// [`LAZY_PUBLISH_INTERVALS`] intervals have passed since those entries were last published.
    fn publish(&mut self, now: MonoMicros) {
        self.node_state.topology_fingerprint = self.topology_fingerprint;
        let is_lazy_publish_due =
            now.micros_since(self.lazy_entries_published_at) >= self.intervals_us(LAZY_PUBLISH_INTERVALS);
        let entries = &mut self.members.own_mut().entries;
        let changed_values = self.node_state.encode_values().into_iter().filter(|(kind, value)| {
            entries.value(*kind).is_none_or(|old| {
                old != &**value && (is_lazy_publish_due || !node_state::is_lazy(*kind, old, value))
            })
        });
        let changed_values: Vec<(u8, Vec<u8>)> = changed_values.collect();
        if is_lazy_publish_due {
            self.lazy_entries_published_at = now;
        }
        if !changed_values.is_empty() {
            entries.publish(changed_values);
        }
    }

    /// Runs the failure detector on every peer.
    fn detect_failures(&mut self, now: MonoMicros, effects: &mut Vec<GossipEffect>) {
        let (time, settings) = (self.detector_time(now), self.settings);
        if now.micros_since(self.resumed_at) < self.intervals_us(PAUSE_INTERVALS) {
            return;
        }
        for peer in self.members.iter_mut() {
            if let Some(cause) = peer.detect_failure(time, &settings) {
                effects.push(GossipEffect::Down { peer: peer.id, cause });
            }
        }
    }

    /// Selects the peers to contact in this round.
    fn select_targets(&mut self) -> Vec<NodeId> {
        let own_id = self.members.own().id;
        let (mut live_peers, mut down_peers) = (Vec::new(), Vec::new());
        for peer in self.members.iter().filter(|peer| peer.id != own_id) {
            if peer.liveness == Liveness::Up { &mut live_peers } else { &mut down_peers }.push(peer.id);
        }
        let mut targets = self.rng.choose_multiple(live_peers.iter().copied(), self.settings.fan_out);
        // If fewer than `fan_out` peers are up, down peers are contacted to reach that number. This is how a
        // node that has just started finds the other members.
        let shortfall = self.settings.fan_out - targets.len();
        let should_probe_down = self.rng.usize(..=live_peers.len()) < down_peers.len();
        let peer_count = live_peers.len() + down_peers.len();
        targets.extend(self.rng.choose_multiple(down_peers, shortfall.max(usize::from(should_probe_down))));
        let targets_include_seed = self.seeds.iter().any(|seed| targets.contains(seed));
        if !targets_include_seed && self.rng.usize(..peer_count.max(1)) < self.seeds.len() {
            targets.extend(self.rng.choice(self.seeds.iter().copied()));
        }
        targets
    }

    /// Builds a SYN. It contains this node's own digest, the digests of the members with piggybacked updates,
    /// and the digests of the next page of members.
    fn build_syn(&mut self) -> GossipMessage {
        let mut builder = MessageBuilder::new(GossipStep::Syn, self.topology_fingerprint, self.members.len());
        let (members, own_index) = (&self.members, self.members.own_index());
        builder.add_digest(members.own().digest());
        if members.len() * DIGEST_BYTES_MAX > builder.remaining_bytes() {
            let oldest_round = members.own().heartbeat.counter.saturating_sub(PIGGYBACK_ROUNDS);
            self.piggybacked.retain(|&(_, round)| round >= oldest_round);
            for &(id, _) in &self.piggybacked {
                if let Some(peer) = members.find(0, id).and_then(|index| members.get(index)) {
                    builder.add_digest(peer.digest());
                }
            }
        }
        let page = (0..members.len()).map(|offset| (self.page_start + offset) % members.len());
        let mut visited_count = 0;
        for index in page {
            if index != own_index && !members.get(index).is_some_and(|peer| builder.add_digest(peer.digest()))
            {
                break;
            }
            visited_count += 1;
        }
        self.page_start = (self.page_start + visited_count) % members.len();
        builder.finish()
    }

    /// Asks the caller to send this node's topology to the peer `from`, if the two nodes' topologies differ
    /// and the peer's does not have a later epoch.
    fn compare_topologies(
        &mut self,
        from: NodeId,
        peer_fingerprint: TopologyFingerprint,
        effects: &mut Vec<GossipEffect>,
    ) {
        let peer_needs_topology = peer_fingerprint != self.topology_fingerprint
            && peer_fingerprint.epoch <= self.topology_fingerprint.epoch;
        let may_send = self.topology_recipients.len() < TOPOLOGIES_PER_ROUND_MAX;
        if peer_needs_topology && may_send && !self.topology_recipients.contains(&from) {
            self.topology_recipients.push(from);
            effects.push(GossipEffect::SendTopology { to: from });
        }
    }

    /// Applies the heartbeats in `message`, and compares its digests with the local state.
    fn compare_digests(
        &mut self,
        now: MonoMicros,
        from: NodeId,
        message: &GossipMessage,
        effects: &mut Vec<GossipEffect>,
    ) -> Differences {
        let (time, settings, own_index) = (self.detector_time(now), self.settings, self.members.own_index());
        let mut differences = Differences::default();
        let mut likely_index = 0;
        for digest in &message.digests {
            let Some(index) = self.members.find(likely_index, digest.id) else { continue };
            likely_index = index + 1;
            let Some(peer) = self.members.get_mut(index) else { continue };
            let previous_incarnation = peer.heartbeat.incarnation;
            if index != own_index
                && peer.record_heartbeat(time, &settings, digest.heartbeat, digest.id == from)
            {
                effects.push(GossipEffect::Up { peer: digest.id });
            }
            let remote_version = (digest.heartbeat.incarnation, digest.version);
            let local_version = peer.incarnation_and_version();
            if local_version > remote_version {
                let after_version = if local_version.0 == remote_version.0 { digest.version } else { 0 };
                differences.deltas_to_send.push((index, after_version));
            }
            // This node's own digest need not be added here, because every reply includes it.
            if index != own_index && (peer.heartbeat > digest.heartbeat || local_version < remote_version) {
                differences.digests_to_send.push(index);
            }
            if previous_incarnation != 0 && previous_incarnation < peer.heartbeat.incarnation {
                self.piggyback(digest.id);
            }
        }
        differences
    }

    fn build_response(&self, step: GossipStep, mut differences: Differences) -> Option<GossipMessage> {
        let mut builder = match step {
            GossipStep::Syn => MessageBuilder::new(
                GossipStep::Ack,
                self.topology_fingerprint,
                differences.digests_to_send.len() + 1,
            ),
            GossipStep::Ack if !differences.deltas_to_send.is_empty() => {
                MessageBuilder::new(GossipStep::Ack2, self.topology_fingerprint, 1)
            }
            GossipStep::Ack | GossipStep::Ack2 => return None,
        };
        builder.add_digest(self.members.own().digest());
        if step == GossipStep::Syn {
            let digests_to_send =
                differences.digests_to_send.iter().filter_map(|&index| self.members.get(index));
            // Digests that do not fit are left for a later exchange.
            let _ = digests_to_send.map(Peer::digest).all(|digest| builder.add_digest(digest));
        }
        // Deltas that update entries that the peer already has go first. Deltas that carry a member's full
        // state, because the peer has none of that member's entries, go last.
        differences.deltas_to_send.sort_by_key(|&(_, after_version)| after_version == 0);
        for (index, after_version) in differences.deltas_to_send {
            if !self.members.get(index).is_some_and(|peer| builder.add_delta(peer, after_version)) {
                break;
            }
        }
        (step == GossipStep::Syn || builder.has_deltas()).then(|| builder.finish())
    }

    fn apply_delta(&mut self, delta: &Delta, effects: &mut Vec<GossipEffect>) {
        let Some(index) = self.members.find(0, delta.id).filter(|index| *index != self.members.own_index())
        else {
            return;
        };
        let Some(peer) = self.members.get_mut(index) else { return };
        let is_urgent = peer.apply_delta(delta);
        if let Some(cause) = peer.poll_out_of_service() {
            effects.push(GossipEffect::Down { peer: delta.id, cause });
        }
        if let Some(has_free_space) = peer.poll_disk_space() {
            effects.push(GossipEffect::DiskSpaceChanged { peer: delta.id, has_free_space });
        }
        if let Some(is_incomplete) = peer.poll_completeness() {
            effects.push(GossipEffect::CompletenessChanged { peer: delta.id, is_incomplete });
        }
        if let Some(hint_targets) = peer.poll_hint_targets() {
            effects.push(GossipEffect::HintTargetsChanged { peer: delta.id, hint_targets });
        }
        if is_urgent {
            self.piggyback(delta.id);
        }
    }

    fn piggyback(&mut self, id: NodeId) {
        self.piggybacked.retain(|&(queued_id, _)| queued_id != id);
        self.piggybacked.push_back((id, self.members.own().heartbeat.counter));
        if self.piggybacked.len() > PIGGYBACK_MEMBERS_MAX {
            self.piggybacked.pop_front();
        }
    }
}

/// The differences between a peer's digests and the local state. Members are identified by their index in the
/// member list.
#[derive(Default)]
struct Differences {
    /// The members whose entries the peer lacks, each with the version that the peer has.
    deltas_to_send: Vec<(usize, u64)>,
    /// The members whose local digest should be sent to the peer.
    digests_to_send: Vec<usize>,
}

#[cfg(test)]
mod tests;
