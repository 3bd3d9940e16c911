//! Peer availability: combines the failure detector's verdicts with the state of the links.

use gyre_storage::Slot;

use super::agenda::Part;
use super::clocks::ask_for_clock;
use super::{Control, Effect, Here, NEVER, send};
use crate::gossip::{
    self, About, Gossip, GossipMessage, GossipOptions, Liveness, PeerView, StoreState, TopologyMark,
};
use crate::message::Message;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::wire::Malformed;

/// Another node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Peer {
    is_linked: bool,
    /// Whether the failure detector considers the peer down.
    pub(super) is_down: bool,
    is_full: bool,
}

impl Control {
    /// Whether `peer` can accept rows: it is connected, not considered down, and has free disk space.
    pub fn takes_rows(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.is_linked && !peer.is_down && !peer.is_full)
    }

    /// The slot's primary: its first available replica. The primary alone acts on conditions that every
    /// replica detects.
    pub(super) fn first_up(&self, slot: Slot) -> Option<NodeId> {
        self.ring.replicas(slot).iter().copied().find(|&id| id == self.options.node || self.takes_rows(id))
    }

    /// Whether `peer` is alive, according to this node's own link or to gossip.
    pub(super) fn is_seen(&self, peer: NodeId) -> bool {
        let is_reached = self.peers.get(&peer).is_some_and(|peer| peer.is_linked && !peer.is_down);
        is_reached || self.view(peer).is_some_and(|view| view.liveness == Liveness::Up)
    }

    pub(super) fn linked_peers(&self) -> Vec<NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.is_linked).map(|(&id, _)| id).collect()
    }

    /// The gossip state of `peer` after the last round.
    pub(super) fn view(&self, peer: NodeId) -> Option<&PeerView> {
        let place = self.views.binary_search_by_key(&peer, |view| view.id).ok()?;
        self.views.get(place)
    }

    /// Handles the opening or closing of the link to `peer`.
    pub(super) fn linked(&mut self, here: &Here, peer: NodeId, is_linked: bool, effects: &mut Vec<Effect>) {
        self.peers.entry(peer).or_default().is_linked = is_linked;
        if is_linked {
            // Compare clocks first: the peer might reject later messages if this node's clock is wrong.
            effects.push(ask_for_clock(here, peer));
            // The peer may still have this node marked down from its shutdown. It must not wait for a gossip round,
            // because a rolling restart proceeds to the next node as soon as this one is connected.
            let state = self.gossip.iter().map(|gossip| gossip.push_state(peer)).collect();
            self.spread(here, state, effects);
        }
        self.peer_changed(here, peer, effects);
    }

    /// Notifies hinted handoff and anti-entropy whether `peer` is available to send and receive rows.
    pub(super) fn peer_changed(&mut self, here: &Here, peer: NodeId, effects: &mut Vec<Effect>) {
        let takes_rows = self.takes_rows(peer);
        if takes_rows {
            self.hints.peer_up(peer);
        } else {
            self.hints.peer_down(here.now.mono, peer);
        }
        // While its own disk is full, this node could not store the rows that it lacks.
        let is_compared = takes_rows && !self.store.is_full();
        self.with_repair(here, effects, |repair, now, _, wanted| {
            if is_compared { repair.peer_up(peer) } else { repair.peer_down(now, peer, wanted) }
        });
    }

    /// Notifies peers immediately when this node starts to shut down or the state of its store changes.
    pub(super) fn look_at_store(&mut self, here: &Here, effects: &mut Vec<Effect>) {
        let state = (StoreState::of(&self.store), here.is_stopping);
        if std::mem::replace(&mut self.announced, state) == state {
            return;
        }
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.peer_changed(here, peer, effects));
        self.announce(here, effects);
    }

    /// Sends this node's current gossip state to peers immediately.
    pub(super) fn announce(&mut self, here: &Here, effects: &mut Vec<Effect>) {
        let (Some(about), Some(gossip)) = (self.about(here), &mut self.gossip) else { return };
        let mut wanted = Vec::new();
        gossip.announce(here.now.mono, about, &mut wanted);
        self.spread(here, wanted, effects);
    }

    /// Starts gossip, or updates its member list, from the topology document.
    pub(super) fn gossip_by_topology(&mut self, here: &Here) {
        let now = here.now.mono;
        let (Some(about), Some(topology)) = (self.about(here), &self.topology) else { return };
        let gossip = self.gossip.get_or_insert_with(|| {
            let options = GossipOptions {
                id: self.options.node,
                incarnation: here.incarnation,
                about,
                settings: here.settings.gossip,
                random: self.options.random,
            };
            Gossip::new(options, topology, now)
        });
        gossip.set_topology(now, topology);
        let is_seed = |peer: &&crate::topology::Member| self.options.seeds.contains(&peer.peer_addr);
        gossip.set_seeds(topology.members.values().filter(is_seed).map(|member| member.id));
        self.agenda.at(Part::Gossip, gossip.due_at());
    }

    /// Runs a gossip round if one is due.
    pub(super) fn gossip(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        let now = here.now.mono;
        // There are no members to gossip with before bootstrap.
        let (Some(about), Some(gossip)) = (self.about(here), &mut self.gossip) else {
            return NEVER;
        };
        let mut wanted = Vec::new();
        gossip.set_settings(here.settings.gossip);
        gossip.set_incarnation(here.incarnation);
        gossip.set_about(now, about);
        gossip.tick(now, &mut wanted);
        self.views = gossip.peers(now).collect();
        let again = gossip.due_at();
        self.spread(here, wanted, effects);
        again
    }

    /// Handles a gossip message.
    pub(super) fn hear_gossip(
        &mut self,
        here: &Here,
        from: NodeId,
        bytes: &[u8],
        effects: &mut Vec<Effect>,
    ) -> Result<(), Malformed> {
        let message = GossipMessage::decode(bytes)?;
        let Some(gossip) = &mut self.gossip else { return Ok(()) };
        let mut wanted = Vec::new();
        gossip.receive(here.now.mono, from, &message, &mut wanted);
        self.spread(here, wanted, effects);
        Ok(())
    }

    fn spread(&mut self, here: &Here, wanted: Vec<gossip::Effect>, effects: &mut Vec<Effect>) {
        for effect in wanted {
            match effect {
                gossip::Effect::Send { to, message } => {
                    let mut bytes = Vec::new();
                    message.encode(&mut bytes);
                    effects.push(send(to, &Message::Gossip { bytes: &bytes }));
                }
                gossip::Effect::SendTopology { to } => {
                    let topology = self.topology.as_ref().map(|topology| topology.encode());
                    effects.extend(topology.map(|bytes| send(to, &Message::Topology { bytes: &bytes })));
                }
                gossip::Effect::Up { peer } => self.judged(here, peer, None, effects),
                gossip::Effect::Down { peer, cause } => self.judged(here, peer, Some(cause), effects),
                gossip::Effect::Room { peer, has_room } => {
                    self.peers.entry(peer).or_default().is_full = !has_room;
                    effects.push(Effect::Room { peer, has_room });
                    self.peer_changed(here, peer, effects);
                }
                gossip::Effect::Kept { peer, kept_for } => {
                    effects.push(Effect::Kept { keeper: peer, kept_for });
                }
            }
        }
    }

    fn judged(&mut self, here: &Here, peer: NodeId, down: Option<gossip::Cause>, effects: &mut Vec<Effect>) {
        self.peers.entry(peer).or_default().is_down = down.is_some();
        effects.push(Effect::Judged { peer, down });
        self.peer_changed(here, peer, effects);
    }

    /// This node's own gossip state; `None` if it is not a member. The load is the number of connected
    /// clients.
    fn about(&self, here: &Here) -> Option<About> {
        let member = self.topology.as_ref()?.members.get(&self.options.node)?.clone();
        let oldest_hint = self.store.hint_stats().iter().map(|stats| stats.oldest.millis()).min();
        Some(About {
            is_stopping: here.is_stopping,
            store: StoreState::of(&self.store),
            is_incomplete: self.store.damage().incomplete_slots > 0,
            client_addr: member.client_addr,
            peer_addr: member.peer_addr,
            rack: member.rack,
            weight: member.vnodes,
            topology: TopologyMark::default(),
            build: member.build,
            load: here.clients,
            oldest_hint: oldest_hint.map(gyre_storage::UnixMillis),
            kept_for: self.kept_for.clone(),
            floor: self.known_floor(),
            away: self.absences.votes().to_vec(),
            progress: self.transition.progress(),
        })
    }
}
