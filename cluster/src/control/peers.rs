//! Peer availability: combines the failure detector's verdicts with the state of the links (the connections
//! to peers).

use gyre_storage::Slot;

use super::timers::Task;
use super::{Control, ControlContext, ControlEffect, NEVER, send};
use crate::gossip::{
    self, Gossip, GossipEffect, GossipMessage, GossipOptions, Liveness, NodeState, PeerView, StoreHealth,
    TopologyFingerprint,
};
use crate::message::Message;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::wire::Malformed;

/// This node's view of a peer's availability.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PeerAvailability {
    is_linked: bool,
    /// Whether the failure detector considers the peer down.
    pub(super) is_down: bool,
    /// Whether the peer's disk is full.
    is_disk_full: bool,
}

impl Control {
    /// Whether `peer` can accept rows: it is connected, not considered down, and has free disk space.
    pub fn is_available(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.is_linked && !peer.is_down && !peer.is_disk_full)
    }

    /// The slot's primary: its first available replica. Only the primary performs work that every replica
    /// would otherwise duplicate, such as evicting keys or deleting expired collections.
    pub(super) fn primary_of(&self, slot: Slot) -> Option<NodeId> {
        self.ring
            .local(&self.options.datacenter)
            .replicas(slot)
            .iter()
            .copied()
            .find(|&id| id == self.options.node || self.is_available(id))
    }

    /// Whether `peer` is alive: either this node has a link to the peer and does not consider it down, or
    /// gossip reports that the peer is up.
    pub(super) fn is_alive(&self, peer: NodeId) -> bool {
        let is_reachable = self.peers.get(&peer).is_some_and(|peer| peer.is_linked && !peer.is_down);
        is_reachable || self.peer_view(peer).is_some_and(|view| view.liveness == Liveness::Up)
    }

    pub(super) fn linked_peers(&self) -> Vec<NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.is_linked).map(|(&id, _)| id).collect()
    }

    /// The state of `peer` after the last gossip round.
    pub(super) fn peer_view(&self, peer: NodeId) -> Option<&PeerView> {
        let index = self.peer_views.binary_search_by_key(&peer, |view| view.id).ok()?;
        self.peer_views.get(index)
    }

    /// Handles the opening or closing of the link to `peer`.
    pub(super) fn on_link_changed(&mut self, context: &ControlContext, peer: NodeId, is_linked: bool) {
        self.peers.entry(peer).or_default().is_linked = is_linked;
        self.on_possible_gap(context);
        if is_linked {
            // Send this node's state to the peer now, instead of in a later gossip round. If this node has
            // just restarted, the peer may still consider it down, because this node announced its shutdown
            // before it stopped. In a rolling restart, the operator stops the next node as soon as this node
            // has reconnected. Without this message, the peer would then consider two nodes down at once:
            // this node and the next one.
            let core_effects = self.gossip.iter().map(|gossip| gossip.push_state(peer)).collect();
            self.apply_gossip_effects(context, core_effects);
        }
        self.on_peer_changed(context, peer);
    }

    /// A node with a full disk cannot store many rows, so it normally takes no part in anti-entropy. It still streams
    /// to new replicas that have space, because that is how it regains space.
    fn can_repair_with(&self, peer: NodeId) -> bool {
        let Some(state) = self.peers.get(&peer).filter(|state| state.is_linked && !state.is_down) else {
            return false;
        };
        let streams =
            |from, to| self.streaming_targets.contains(&to) && !self.streaming_targets.contains(&from);
        match (self.store.is_full(), state.is_disk_full) {
            (false, false) => true,
            (true, false) => streams(self.options.node, peer),
            (false, true) => streams(peer, self.options.node),
            (true, true) => false,
        }
    }

    /// Notifies hinted handoff and anti-entropy whether `peer` is available to send and receive rows.
    pub(super) fn on_peer_changed(&mut self, context: &ControlContext, peer: NodeId) {
        let is_available = self.is_available(peer);
        if is_available {
            self.hints.peer_up(peer);
        } else {
            self.hints.peer_down(context.now.mono, peer);
        }
        let can_repair = self.can_repair_with(peer) && !self.datacenters.postpones_repair_with(peer);
        self.with_repair(context, |repair, now, _, core_effects| {
            if can_repair { repair.peer_up(peer) } else { repair.peer_down(now, peer, core_effects) }
        });
    }

    /// Notifies peers immediately when this node starts to shut down, or when the health of its store
    /// changes.
    pub(super) fn announce_state_changes(&mut self, context: &ControlContext) {
        let is_incomplete = self.store.has_incomplete_slots();
        if std::mem::replace(&mut self.is_announced_incomplete, is_incomplete) != is_incomplete {
            self.effects.push(ControlEffect::Completeness { member: self.options.node, is_incomplete });
            self.announce_node_state(context);
        }
        let state = (StoreHealth::of(&self.store), context.is_stopping);
        if std::mem::replace(&mut self.announced_state, state) == state {
            return;
        }
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.on_peer_changed(context, peer));
        self.announce_node_state(context);
    }

    /// Sends this node's current gossip state to peers immediately.
    pub(super) fn announce_node_state(&mut self, context: &ControlContext) {
        let (Some(node_state), Some(gossip)) = (self.node_state(context), &mut self.gossip) else { return };
        let mut core_effects = Vec::new();
        gossip.announce(context.now.mono, node_state, &mut core_effects);
        self.apply_gossip_effects(context, core_effects);
    }

    /// Passes the members in the topology to gossip, and starts gossip if it is not running yet.
    pub(super) fn update_gossip_members(&mut self, context: &ControlContext) {
        let now = context.now.mono;
        let (Some(node_state), Some(topology)) = (self.node_state(context), &self.topology) else { return };
        let gossip = self.gossip.get_or_insert_with(|| {
            let options = GossipOptions {
                id: self.options.node,
                incarnation: context.incarnation,
                node_state,
                settings: context.settings.gossip,
                random_seed: self.options.random_seed,
            };
            Gossip::new(options, topology, now)
        });
        gossip.set_topology(now, topology);
        let is_seed = |peer: &&crate::topology::Member| self.options.seeds.contains(&peer.peer_addr);
        gossip.set_seeds(topology.members.values().filter(is_seed).map(|member| member.id));
        self.timers.schedule(Task::Gossip, gossip.next_round_at());
    }

    /// Runs a gossip round if one is due.
    pub(super) fn run_gossip(&mut self, context: &ControlContext) -> MonoMicros {
        let now = context.now.mono;
        // There are no members to gossip with until the node belongs to a cluster.
        let (Some(node_state), Some(gossip)) = (self.node_state(context), &mut self.gossip) else {
            return NEVER;
        };
        let mut core_effects = Vec::new();
        gossip.set_settings(context.settings.gossip);
        gossip.set_incarnation(context.incarnation);
        gossip.set_node_state(now, node_state);
        gossip.tick(now, &mut core_effects);
        self.peer_views = gossip.peers(now).collect();
        let next_run = gossip.next_round_at();
        self.apply_gossip_effects(context, core_effects);
        next_run
    }

    /// Handles a gossip message.
    pub(super) fn on_gossip_message(
        &mut self,
        context: &ControlContext,
        from: NodeId,
        bytes: &[u8],
    ) -> Result<(), Malformed> {
        let message = GossipMessage::decode(bytes)?;
        let Some(gossip) = &mut self.gossip else { return Ok(()) };
        let mut core_effects = Vec::new();
        gossip.receive(context.now.mono, from, &message, &mut core_effects);
        self.apply_gossip_effects(context, core_effects);
        Ok(())
    }

    fn apply_gossip_effects(&mut self, context: &ControlContext, core_effects: Vec<GossipEffect>) {
        for effect in core_effects {
            match effect {
                GossipEffect::Send { to, message } => {
                    let mut bytes = Vec::new();
                    message.encode(&mut bytes);
                    self.effects.push(send(to, &Message::Gossip { bytes: &bytes }));
                }
                GossipEffect::SendTopology { to } => {
                    let topology = self.topology.as_ref().map(|topology| topology.encode());
                    self.effects.extend(topology.map(|bytes| send(to, &Message::Topology { bytes: &bytes })));
                }
                GossipEffect::Up { peer } => self.set_liveness(context, peer, None),
                GossipEffect::Down { peer, cause } => {
                    self.set_liveness(context, peer, Some(cause));
                }
                GossipEffect::DiskSpaceChanged { peer, has_free_space } => {
                    self.peers.entry(peer).or_default().is_disk_full = !has_free_space;
                    self.effects.push(ControlEffect::PeerDiskSpace { peer, has_free_space });
                    self.on_peer_changed(context, peer);
                }
                GossipEffect::CompletenessChanged { peer, is_incomplete } => {
                    self.effects.push(ControlEffect::Completeness { member: peer, is_incomplete });
                }
                GossipEffect::HintTargetsChanged { peer, hint_targets } => {
                    self.effects.push(ControlEffect::HintTargets { holder: peer, hint_targets });
                }
            }
        }
    }

    fn set_liveness(
        &mut self,
        context: &ControlContext,
        peer: NodeId,
        down_cause: Option<gossip::DownCause>,
    ) {
        self.peers.entry(peer).or_default().is_down = down_cause.is_some();
        self.on_possible_gap(context);
        self.effects.push(ControlEffect::PeerLiveness { peer, down_cause });
        self.on_peer_changed(context, peer);
    }

    /// This node's own gossip state; `None` if this node is not a member. The field `topology_fingerprint` is
    /// a placeholder that [`Gossip`] overwrites.
    fn node_state(&self, context: &ControlContext) -> Option<NodeState> {
        self.topology.as_ref()?.members.get(&self.options.node)?;
        let oldest_hint = self.store.hint_stats().iter().map(|stats| stats.oldest_missed_hlc.millis()).min();
        Some(NodeState {
            is_stopping: context.is_stopping,
            store_health: StoreHealth::of(&self.store),
            is_incomplete: self.store.has_incomplete_slots(),
            topology_fingerprint: TopologyFingerprint::default(),
            oldest_hint_at: oldest_hint.map(gyre_storage::UnixMillis),
            hint_targets: self.hint_targets.clone(),
            retention_floor: self.known_retention_floor(),
            expiry_votes: self.downtimes.votes().to_vec(),
            progress: self.transition.progress(),
            shipping: self.datacenters.announced,
        })
    }
}
