//! A deterministic simulation of a gossiping cluster. Time is simulated, the network can delay and lose
//! messages and be partitioned, and nodes can crash, pause and restart. The same random seed gives the same
//! run.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, HashMap};
use std::rc::Rc;

use gyre_cluster::gossip::{
    Gossip, GossipEffect, GossipMessage, GossipOptions, GossipSettings, HintTargetSet, MESSAGE_BYTES_MAX,
    NodeState, StoreHealth, TopologyFingerprint,
};
use gyre_cluster::node::NodeId;
use gyre_cluster::time::MonoMicros;
use gyre_cluster::tombstone_gc::member_expiry::ExpiryVote;
use gyre_cluster::topology::{Endpoint, Member, Topology};
use gyre_cluster::transition::TransitionProgress;

/// The bounds of a message's delay, in microseconds. Delays are uniformly distributed between 0.5 and 10 ms.
const DELAY_BOUNDS_US: (u64, u64) = (500, 10_000);

/// [`Verdict`]s that mark a peer up are recorded only if the cluster has at most this many nodes. At the
/// start, every node marks every other node up, so in a larger cluster these verdicts would take too much
/// memory.
const UP_VERDICT_NODES_MAX: usize = 1_000;

/// A record that the node `observer` marked the node `peer` up or down.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Verdict {
    pub(crate) at_us: u64,
    pub(crate) observer: usize,
    pub(crate) peer: usize,
    pub(crate) is_up: bool,
}

/// A change in one node's gossip state, and the time at which each node received the change.
pub(crate) struct StateChange {
    node: NodeId,
    incarnation: u64,
    /// The version of the node's gossip state after the change.
    version: u64,
    changed_at_us: u64,
    /// Indexed by node. `None` for a node that has not received the change yet.
    received_at_us: Vec<Option<u64>>,
}

enum SimEvent {
    Tick { node: usize, incarnation: u64 },
    Message { from: NodeId, to: usize, message: Box<GossipMessage> },
    Topology { to: usize, topology: Rc<Topology> },
}

struct ScheduledEvent {
    at_us: u64,
    sequence: u64,
    event: SimEvent,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &ScheduledEvent) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &ScheduledEvent) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    /// Reversed, so that the max-heap pops the earliest event first.
    fn cmp(&self, other: &ScheduledEvent) -> Ordering {
        (other.at_us, other.sequence).cmp(&(self.at_us, self.sequence))
    }
}

struct Node {
    gossip: Gossip,
    topology: Rc<Topology>,
    is_alive: bool,
    /// The node's incarnation number, which is the number of times that it has started.
    incarnation: u64,
    /// The node is paused until this time: its gossip timer does not fire, and messages to it queue up.
    paused_until_us: u64,
    /// The side of a network partition that the node is on: 0 or 1. Only nodes on the same side can exchange
    /// messages.
    partition_side: u8,
    sent_bytes: u64,
}

/// The simulated cluster and its network. Tests identify a node by its index, which is its position in `ids`
/// and in `nodes`.
pub(crate) struct World {
    rng: fastrand::Rng,
    settings: GossipSettings,
    ids: Vec<NodeId>,
    /// The index of the node with each ID.
    index_by_id: HashMap<NodeId, usize>,
    nodes: Vec<Node>,
    queue: BinaryHeap<ScheduledEvent>,
    now_us: u64,
    /// The number of events scheduled so far. It orders events that are due at the same time.
    sequence: u64,
    /// How many of every thousand messages are lost.
    pub(crate) loss_per_mille: u64,
    /// All verdicts so far. In a cluster of more than [`UP_VERDICT_NODES_MAX`] nodes, only those that mark a
    /// peer down are recorded.
    pub(crate) verdicts: Vec<Verdict>,
    pub(crate) longest_message_bytes: usize,
    /// The changes that [`World::change_state`] has made.
    changes: Vec<StateChange>,
    /// A buffer for the effects of one event, kept only to reuse its allocation.
    effects: Vec<GossipEffect>,
}

impl World {
    /// Creates `node_count` nodes that start within one gossip interval and initially know nothing about each
    /// other except what the topology says.
    pub(crate) fn new(node_count: usize, seed: u64, settings: GossipSettings) -> World {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut ids: Vec<NodeId> = (0..node_count).map(|_| NodeId::from_random(rng.u64(..))).collect();
        ids.sort_unstable();
        let members = ids.iter().map(|id| member(*id));
        let topology = Rc::new(Topology::bootstrap(1, "simulated", 3, members));
        let index_by_id = ids.iter().enumerate().map(|(node_index, id)| (*id, node_index)).collect();
        let mut world = World {
            rng,
            settings,
            ids,
            index_by_id,
            nodes: Vec::with_capacity(node_count),
            queue: BinaryHeap::new(),
            now_us: 1_000_000_000,
            sequence: 0,
            loss_per_mille: 0,
            verdicts: Vec::new(),
            longest_message_bytes: 0,
            changes: Vec::new(),
            effects: Vec::new(),
        };
        for node_index in 0..node_count {
            // Start each node at a random offset within the gossip interval. If the nodes ran in lockstep,
            // all messages would be in flight at the same time.
            let delay_us = world.rng.u64(..settings.interval_ms * 1_000);
            let node = world.new_node(node_index, 1, &topology, world.now_us + delay_us);
            world.nodes.push(node);
            world.schedule(delay_us, SimEvent::Tick { node: node_index, incarnation: 1 });
        }
        world
    }

    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn now_us(&self) -> u64 {
        self.now_us
    }

    /// The index of a random node.
    pub(crate) fn random_node(&mut self) -> usize {
        let node_count = self.nodes.len();
        self.rng.usize(..node_count)
    }

    pub(crate) fn run_for_ms(&mut self, ms: u64) {
        let end_us = self.now_us + ms * 1_000;
        while self.queue.peek().is_some_and(|scheduled| scheduled.at_us <= end_us) {
            let Some(scheduled) = self.queue.pop() else { break };
            self.now_us = scheduled.at_us;
            self.handle_event(scheduled.event);
        }
        self.now_us = end_us;
    }

    /// Runs for a random fraction of the gossip interval, so that whatever the test does next is not aligned
    /// with any node's gossip rounds.
    pub(crate) fn run_for_random_offset(&mut self) {
        let ms = self.rng.u64(..self.settings.interval_ms);
        self.run_for_ms(ms);
    }

    pub(crate) fn crash(&mut self, node: usize) {
        self.nodes[node].is_alive = false;
    }

    /// Restarts a crashed node with its next incarnation.
    pub(crate) fn restart(&mut self, node: usize) {
        let (incarnation, topology) =
            (self.nodes[node].incarnation + 1, Rc::clone(&self.nodes[node].topology));
        self.nodes[node] = self.new_node(node, incarnation, &topology, self.now_us);
        self.schedule(0, SimEvent::Tick { node, incarnation });
    }

    /// Freezes the node for `ms` milliseconds, as `SIGSTOP` would. Messages to the node queue up.
    pub(crate) fn pause(&mut self, node: usize, ms: u64) {
        self.nodes[node].paused_until_us = self.now_us + ms * 1_000;
    }

    /// Cuts off the nodes for which `is_separated` returns `true` from the other nodes. If `is_separated`
    /// returns `false` for every node, any existing partition heals.
    pub(crate) fn partition(&mut self, is_separated: impl Fn(usize) -> bool) {
        self.nodes
            .iter_mut()
            .enumerate()
            .for_each(|(node_index, node)| node.partition_side = u8::from(is_separated(node_index)));
    }

    /// Changes the state that the node gossips about itself, by casting an expiry vote. Returns an index that
    /// identifies the change in [`World::propagation_delays_us`].
    pub(crate) fn change_state(&mut self, node: usize) -> usize {
        let now = MonoMicros(self.now_us);
        let expiry_votes = vec![ExpiryVote { member: NodeId(1), incarnation: self.changes.len() as u64 }];
        let gossip = &mut self.nodes[node].gossip;
        gossip.set_node_state(now, NodeState { expiry_votes, ..node_state() });
        let own_view = gossip.peer(self.ids[node], now).expect("a node knows itself");
        let mut received_at_us = vec![None; self.nodes.len()];
        received_at_us[node] = Some(self.now_us);
        self.changes.push(StateChange {
            node: own_view.id,
            incarnation: own_view.heartbeat.incarnation,
            version: own_view.version,
            changed_at_us: self.now_us,
            received_at_us,
        });
        self.changes.len() - 1
    }

    /// The time that the change took to reach each live node, in microseconds and in ascending order. `None`
    /// if some live node has not received the change.
    pub(crate) fn propagation_delays_us(&self, change: usize) -> Option<Vec<u64>> {
        let change = &self.changes[change];
        let received = change.received_at_us.iter().zip(&self.nodes).filter(|(_, node)| node.is_alive);
        let mut delays_us = received
            .map(|(received, _)| received.map(|received_at_us| received_at_us - change.changed_at_us))
            .collect::<Option<Vec<u64>>>()?;
        delays_us.sort_unstable();
        Some(delays_us)
    }

    /// Replaces the topology of `node`. The other nodes must learn of it by gossip.
    pub(crate) fn install_topology(&mut self, node: usize, topology: Topology) {
        self.nodes[node].gossip.set_topology(MonoMicros(self.now_us), &topology);
        self.nodes[node].topology = Rc::new(topology);
    }

    pub(crate) fn topology(&self, node: usize) -> &Topology {
        &self.nodes[node].topology
    }

    pub(crate) fn gossip(&self, node: usize) -> &Gossip {
        &self.nodes[node].gossip
    }

    pub(crate) fn id(&self, node: usize) -> NodeId {
        self.ids[node]
    }

    /// The number of bytes that each node has sent since the previous call of this method.
    pub(crate) fn take_sent_bytes(&mut self) -> Vec<u64> {
        self.nodes.iter_mut().map(|node| std::mem::take(&mut node.sent_bytes)).collect()
    }

    fn new_node(
        &mut self,
        node_index: usize,
        incarnation: u64,
        topology: &Rc<Topology>,
        now_us: u64,
    ) -> Node {
        let options = GossipOptions {
            id: self.ids[node_index],
            incarnation,
            node_state: node_state(),
            settings: self.settings,
            random_seed: self.rng.u64(..),
        };
        Node {
            gossip: Gossip::new(options, topology, MonoMicros(now_us)),
            topology: Rc::clone(topology),
            is_alive: true,
            incarnation,
            paused_until_us: 0,
            partition_side: 0,
            sent_bytes: 0,
        }
    }

    fn schedule(&mut self, delay_us: u64, event: SimEvent) {
        self.sequence += 1;
        self.queue.push(ScheduledEvent { at_us: self.now_us + delay_us, sequence: self.sequence, event });
    }

    fn handle_event(&mut self, event: SimEvent) {
        let node_index = match &event {
            SimEvent::Tick { node, .. } => *node,
            SimEvent::Message { to, .. } | SimEvent::Topology { to, .. } => *to,
        };
        let node = &mut self.nodes[node_index];
        if !node.is_alive {
            return;
        }
        if node.paused_until_us > self.now_us {
            let delay_us = node.paused_until_us - self.now_us;
            return self.schedule(delay_us, event);
        }
        let now = MonoMicros(self.now_us);
        let mut effects = std::mem::take(&mut self.effects);
        match event {
            SimEvent::Tick { incarnation, .. } if incarnation != node.incarnation => {}
            SimEvent::Tick { incarnation, .. } => {
                node.gossip.tick(now, &mut effects);
                let delay_us = node.gossip.next_round_at().0 - self.now_us;
                self.schedule(delay_us, SimEvent::Tick { node: node_index, incarnation });
            }
            SimEvent::Message { from, message, .. } => {
                node.gossip.receive(now, from, &message, &mut effects);
                self.record_received_changes(node_index);
            }
            SimEvent::Topology { topology, .. } => {
                let mut merged = (*node.topology).clone();
                if merged.merge(&topology).expect("all nodes are in one cluster").any() {
                    self.install_topology(node_index, merged);
                }
            }
        }
        self.perform(node_index, &mut effects);
        self.effects = effects;
    }

    fn record_received_changes(&mut self, node_index: usize) {
        let gossip = &self.nodes[node_index].gossip;
        for change in self.changes.iter_mut().filter(|change| change.received_at_us[node_index].is_none()) {
            let view = gossip.peer(change.node, MonoMicros(self.now_us)).expect("every node is a member");
            if (view.heartbeat.incarnation, view.version) >= (change.incarnation, change.version) {
                change.received_at_us[node_index] = Some(self.now_us);
            }
        }
    }

    fn perform(&mut self, node_index: usize, effects: &mut Vec<GossipEffect>) {
        for effect in effects.drain(..) {
            match effect {
                GossipEffect::Send { to, message } => {
                    let bytes = message.encoded_bytes();
                    self.longest_message_bytes = self.longest_message_bytes.max(bytes);
                    self.nodes[node_index].sent_bytes += bytes as u64;
                    let to = self.index_by_id[&to];
                    let message = Box::new(message);
                    self.send(node_index, to, SimEvent::Message { from: self.ids[node_index], to, message });
                }
                GossipEffect::SendTopology { to } => {
                    let (to, topology) = (self.index_by_id[&to], Rc::clone(&self.nodes[node_index].topology));
                    self.send(node_index, to, SimEvent::Topology { to, topology });
                }
                GossipEffect::Up { peer } => self.record_verdict(node_index, peer, true),
                GossipEffect::Down { peer, .. } => self.record_verdict(node_index, peer, false),
                GossipEffect::DiskSpaceChanged { peer, .. }
                | GossipEffect::CompletenessChanged { peer, .. } => {
                    panic!("unexpected change of the store of {peer}")
                }
                GossipEffect::HintTargetsChanged { peer, .. } => {
                    panic!("unexpected `HintTargetsChanged` effect: {peer}")
                }
            }
        }
        assert!(self.longest_message_bytes <= MESSAGE_BYTES_MAX);
    }

    fn record_verdict(&mut self, observer: usize, peer: NodeId, is_up: bool) {
        if is_up && self.nodes.len() > UP_VERDICT_NODES_MAX {
            return;
        }
        let peer = self.index_by_id[&peer];
        self.verdicts.push(Verdict { at_us: self.now_us, observer, peer, is_up });
    }

    fn send(&mut self, from: usize, to: usize, event: SimEvent) {
        let is_partitioned = self.nodes[from].partition_side != self.nodes[to].partition_side;
        if is_partitioned || !self.nodes[to].is_alive || self.rng.u64(..1_000) < self.loss_per_mille {
            return;
        }
        let delay_us = DELAY_BOUNDS_US.0 + self.rng.u64(..DELAY_BOUNDS_US.1 - DELAY_BOUNDS_US.0);
        self.schedule(delay_us, event);
    }
}

fn member(id: NodeId) -> Member {
    Member {
        id,
        incarnation: 1,
        revision: 0,
        disk_id: 1,
        client_addr: Endpoint::new("10.0.0.1", 6379),
        tls_port: 0,
        peer_addr: Endpoint::new("10.0.0.1", 16379),
        rack: None,
        vnodes: 150,
        datacenter: String::new(),
        build: "0.1.0".into(),
    }
}

pub(crate) fn node_state() -> NodeState {
    NodeState {
        shipping: gyre_cluster::shipping::ShippingState::default(),
        is_stopping: false,
        topology_fingerprint: TopologyFingerprint::default(),
        oldest_hint_at: None,
        hint_targets: HintTargetSet::default(),
        retention_floor: None,
        expiry_votes: Vec::new(),
        store_health: StoreHealth::Healthy,
        is_incomplete: false,
        progress: TransitionProgress::default(),
    }
}
