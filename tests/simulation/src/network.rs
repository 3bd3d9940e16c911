//! The simulated network: links that deliver messages in order, but may delay or lose them.
//!
//! As in the server, each worker opens one link to every other node, and is called the *owner* of that link.
//! The owner sends requests on the link, and the peer replies on it. A link models a TCP connection: messages
//! arrive in order and once, or the link breaks and all messages in flight are lost. A lost packet is
//! retransmitted, so its only effect is to delay its message and all later ones. There is no ordering between
//! links. Unlike TCP, the network may also deliver a second copy of a message, late and out of order, and the
//! receiver must tolerate that. Requests that are not idempotent are never duplicated. Examples are a
//! read-modify-write, the prepare request of a transaction, and a Paxos request that asks for a promise or a
//! vote.
//!
//! A fault can *block* all messages from one node to another, or *freeze* a single link so that it delivers
//! nothing. Messages sent meanwhile are *stalled*: they are queued, as in a socket buffer, and delivered when
//! the fault ends, unless the owner has closed the link by then.

use std::collections::VecDeque;

use gyre_cluster::coordinator::LinkId;
use gyre_cluster::message::{Message, RequestId};
use gyre_cluster::stall::StallDetector;
use gyre_cluster::transaction::paxos::PaxosRequest;
use gyre_storage::Hlc;

use crate::event::Event;
use crate::queue::{MS, Micros, Queue, SECOND};
use crate::random::Random;

/// The number of workers per node.
pub(crate) const WORKERS: usize = 2;

/// The range of timeouts after which the owner closes a stalled link.
const STALL_TIMEOUT: std::ops::Range<Micros> = SECOND..15 * SECOND;
/// The range of delays before an owner reconnects after a failure.
const REDIAL_DELAY: std::ops::Range<Micros> = 50 * MS..SECOND;
/// The initial TCP retransmission timeout, which doubles on each retry.
const RETRANSMIT_TIMEOUT: Micros = 200 * MS;
const RETRANSMITS_MAX: u32 = 5;
/// The maximum latency of a message that is not blocked.
const DELAY_MAX: Micros = 8 * SECOND;

/// A worker of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct WorkerAddress {
    pub(crate) node: usize,
    pub(crate) worker: usize,
}

/// A worker's link to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LinkIndex(pub(crate) u32);

impl LinkIndex {
    pub(crate) fn of(owner: WorkerAddress, peer: usize, nodes: usize) -> LinkIndex {
        LinkIndex(((owner.node * WORKERS + owner.worker) * nodes + peer) as u32)
    }

    /// The worker that sends requests on this link.
    pub(crate) fn owner(self, nodes: usize) -> WorkerAddress {
        let worker_index = self.0 as usize / nodes;
        WorkerAddress { node: worker_index / WORKERS, worker: worker_index % WORKERS }
    }

    /// The node that replies on this link.
    pub(crate) fn peer(self, nodes: usize) -> usize {
        self.0 as usize % nodes
    }
}

/// A message in flight.
#[derive(Clone, Debug)]
pub(crate) struct Packet {
    pub(crate) link: LinkIndex,
    /// The number that identifies the connection on which the message was sent.
    pub(crate) connection: u32,
    /// Whether the packet travels from the peer to the owner.
    pub(crate) is_response: bool,
    pub(crate) bytes: Vec<u8>,
    /// The sender's hybrid logical clock at the time of sending.
    pub(crate) clock: Hlc,
    /// Whether the packet is a duplicate, which is delivered late and outside the link's order.
    pub(crate) is_duplicate: bool,
}

impl Packet {
    pub(crate) fn receiver(&self, nodes: usize) -> usize {
        if self.is_response { self.link.owner(nodes).node } else { self.link.peer(nodes) }
    }

    /// The indices of the sending node and the receiving node.
    pub(crate) fn sender_and_receiver(&self, nodes: usize) -> (usize, usize) {
        let (owner, peer) = (self.link.owner(nodes).node, self.link.peer(nodes));
        if self.is_response { (peer, owner) } else { (owner, peer) }
    }
}

/// The latency and loss parameters of the network.
#[derive(Clone, Debug)]
pub(crate) struct NetworkConditions {
    /// The minimum latency of a message.
    pub(crate) latency: Micros,
    /// The maximum random delay added to a typical message.
    pub(crate) jitter: Micros,
    /// The number of messages per thousand that get an additional delay, to model tail latency.
    pub(crate) tail_per_mille: u64,
    /// The maximum of that additional delay.
    pub(crate) tail_delay_max: Micros,
    /// The number of packets per thousand that must be retransmitted.
    pub(crate) loss_per_mille: u64,
    /// The number of messages per thousand that are duplicated later.
    pub(crate) duplicates_per_mille: u64,
    /// The number of messages per ten thousand that find the send queue full.
    pub(crate) queue_full_per_10k: u64,
}

#[derive(Default)]
struct Link {
    /// The number that identifies the current connection, or 0 while the link is down. Each reconnect gets a
    /// new number.
    connection: u32,
    /// From the owner to the peer.
    outbound: Direction,
    /// From the peer to the owner.
    inbound: Direction,
    /// Whether the peer has closed the link. The owner notices that only later.
    is_closed_at_peer: bool,
    stall_detector: StallDetector,
    /// Whether this link delivers nothing. The other links between the same nodes are not affected.
    is_frozen: bool,
}

/// One direction of a link.
#[derive(Default)]
struct Direction {
    /// The arrival time of the last message. No later message arrives earlier.
    last_arrival_at: Micros,
    /// The packets that wait because the direction is blocked or the link is frozen.
    stalled: VecDeque<Packet>,
    /// When the first of the `stalled` packets began to wait.
    stalled_since: Micros,
}

/// The control-plane traffic of all nodes.
#[derive(Clone, Copy, Default)]
pub(crate) struct ControlTraffic {
    pub(crate) paxos_messages: u64,
    pub(crate) topology_bytes: u64,
    pub(crate) gossip_bytes: u64,
}

impl ControlTraffic {
    fn count_message(&mut self, message: &Message<'_>) {
        match message {
            Message::RingPaxos { .. } => self.paxos_messages += 1,
            Message::Topology { bytes } => self.topology_bytes += bytes.len() as u64,
            Message::Gossip { bytes } => self.gossip_bytes += bytes.len() as u64,
            _ => {}
        }
    }
}

/// All links and their current faults.
pub(crate) struct Network {
    pub(crate) control_traffic: ControlTraffic,
    pub(crate) nodes: usize,
    pub(crate) conditions: NetworkConditions,
    /// The number of nodes in each datacenter, and the one-way delay between datacenters.
    pub(crate) wan: Option<(usize, Micros)>,
    /// The requests between datacenters other than shipped batches.
    pub(crate) wan_request_count: u64,
    links: Vec<Link>,
    connections_opened: u32,
    /// For each direction between two nodes, the number of faults that currently block that direction.
    /// Indexed by `from * nodes + to`.
    block_counts: Vec<u16>,
    /// The factor by which the latency is multiplied in each direction between two nodes. Indexed like
    /// `block_counts`.
    slowdown_factors: Vec<u16>,
}

impl Network {
    pub(crate) fn new(nodes: usize, conditions: NetworkConditions) -> Network {
        Network {
            control_traffic: ControlTraffic::default(),
            nodes,
            conditions,
            links: std::iter::repeat_with(Link::default).take(nodes * WORKERS * nodes).collect(),
            connections_opened: 0,
            wan: None,
            wan_request_count: 0,
            block_counts: vec![0; nodes * nodes],
            slowdown_factors: vec![1; nodes * nodes],
        }
    }

    /// Sends a request from worker `from` to node `to`. Returns `false` if the request was dropped, because
    /// the link is down or its send queue is full.
    pub(crate) fn send(
        &mut self,
        queue: &mut Queue<Event>,
        random: &mut Random,
        from: WorkerAddress,
        to: usize,
        message: &Message<'_>,
        clock: Hlc,
    ) -> bool {
        let link = LinkIndex::of(from, to, self.nodes);
        let connection = self.links[link.0 as usize].connection;
        if connection == 0 || random.below(10_000) < self.conditions.queue_full_per_10k {
            return false;
        }
        self.control_traffic.count_message(message);
        self.wan_request_count += u64::from(
            self.wan_delay(from.node, to) > 0
                && !matches!(message, Message::Ship { .. })
                && message.request_id().is_some(),
        );
        // Requests that are not idempotent rely on TCP's at-most-once delivery; no node ever retransmits one.
        // A duplicate would be unsafe. For example, a replica that rejects a compare-and-set thereby
        // guarantees that it has not stored the row, and would break that guarantee if it later accepted a
        // duplicate of the request.
        let may_duplicate = match message {
            Message::Paxos { step, .. } => matches!(step, PaxosRequest::Decide(_)),
            Message::Rmw { .. } | Message::Cas { .. } | Message::RunTransaction { .. } => false,
            Message::StoreHint { .. } | Message::Prepare { .. } => false,
            _ => true,
        };
        let packet = packet(link, connection, false, message, clock);
        self.transmit(queue, random, packet, may_duplicate);
        true
    }

    /// Sends a reply from node `from` on the link that carried the request, whether or not `from` owns that
    /// link. Drops the reply if the link is closed or its send queue is full.
    pub(crate) fn respond(
        &mut self,
        queue: &mut Queue<Event>,
        random: &mut Random,
        from: usize,
        link: LinkId,
        message: &Message<'_>,
        clock: Hlc,
    ) {
        let (link, connection) = split_link_id(link);
        let is_closed = self.links[link.0 as usize].connection != connection;
        if is_closed || random.below(10_000) < self.conditions.queue_full_per_10k {
            return;
        }
        let is_response = link.owner(self.nodes).node != from;
        self.transmit(queue, random, packet(link, connection, is_response, message, clock), true);
    }

    /// For planted bugs (deliberate defects that test the checkers): makes the worker `requester` receive an
    /// acknowledgment of `request` from node `peer`, although `peer` never sent one. Returns whether the
    /// worker's link to `peer` is open.
    pub(crate) fn forge_response(
        &mut self,
        queue: &mut Queue<Event>,
        random: &mut Random,
        requester: WorkerAddress,
        peer: usize,
        request: RequestId,
        clock: Hlc,
    ) -> bool {
        let link = LinkIndex::of(requester, peer, self.nodes);
        let connection = self.links[link.0 as usize].connection;
        let response = Message::Applied { request };
        if connection != 0 {
            self.transmit(queue, random, packet(link, connection, true, &response, clock), false);
        }
        connection != 0
    }

    fn transmit(
        &mut self,
        queue: &mut Queue<Event>,
        random: &mut Random,
        packet: Packet,
        may_duplicate: bool,
    ) {
        let (from, to) = packet.sender_and_receiver(self.nodes);
        if may_duplicate && random.chance(self.conditions.duplicates_per_mille) {
            let delay = self.delay(random, from, to) + random.log_uniform(MS..5 * SECOND);
            queue.after(delay, Event::Packet(Packet { is_duplicate: true, ..packet.clone() }));
        }
        let delay = self.delay(random, from, to);
        self.schedule_arrival(queue, random, packet, delay);
    }

    /// Schedules the arrival of `packet` after `delay`, but not before that of the packets ahead of it. If
    /// the packet cannot be delivered now, queues it instead.
    fn schedule_arrival(
        &mut self,
        queue: &mut Queue<Event>,
        random: &mut Random,
        packet: Packet,
        delay: Micros,
    ) {
        if self.is_undeliverable(&packet) {
            return self.queue_stalled_packet(queue, random, packet);
        }
        let direction = self.direction_mut(&packet);
        direction.last_arrival_at = direction.last_arrival_at.max(queue.now() + delay);
        let at = direction.last_arrival_at;
        queue.at(at, Event::Packet(packet));
    }

    /// Queues `packet` until the fault ends. The first queued packet starts the timeout after which the owner
    /// closes the link.
    fn queue_stalled_packet(&mut self, queue: &mut Queue<Event>, random: &mut Random, packet: Packet) {
        let now = queue.now();
        let (link, connection) = (packet.link, packet.connection);
        let direction = self.direction_mut(&packet);
        if direction.stalled.is_empty() {
            direction.stalled_since = now;
            queue.after(random.within(STALL_TIMEOUT), Event::LinkTimeout { link, connection });
        }
        direction.stalled.push_back(packet);
    }

    fn direction_mut(&mut self, packet: &Packet) -> &mut Direction {
        let link = &mut self.links[packet.link.0 as usize];
        if packet.is_response { &mut link.inbound } else { &mut link.outbound }
    }

    fn delay(&self, random: &mut Random, from: usize, to: usize) -> Micros {
        let conditions = &self.conditions;
        let mut delay = conditions.latency + random.below(conditions.jitter);
        if random.chance(conditions.tail_per_mille) {
            delay += random.below(conditions.tail_delay_max);
        }
        delay *= u64::from(self.slowdown_factors[from * self.nodes + to]);
        let mut retransmits = 0;
        while retransmits < RETRANSMITS_MAX && random.chance(conditions.loss_per_mille) {
            delay += RETRANSMIT_TIMEOUT << retransmits;
            retransmits += 1;
        }
        delay.min(DELAY_MAX) + self.wan_delay(from, to)
    }

    fn wan_delay(&self, from: usize, to: usize) -> Micros {
        self.wan.filter(|(size, _)| from / size != to / size).map_or(0, |(_, delay)| delay)
    }

    /// Returns an arriving packet if it can be delivered. If its direction is blocked or its link is frozen,
    /// the packet is queued until the fault ends, or dropped if it is a duplicate.
    pub(crate) fn try_deliver(
        &mut self,
        queue: &mut Queue<Event>,
        random: &mut Random,
        packet: Packet,
    ) -> Option<Packet> {
        let link = &self.links[packet.link.0 as usize];
        if link.connection != packet.connection || link.is_closed_at_peer && !packet.is_response {
            return None;
        }
        if !self.is_undeliverable(&packet) {
            return Some(packet);
        }
        if !packet.is_duplicate {
            self.queue_stalled_packet(queue, random, packet);
        }
        None
    }

    /// The stall detector that the owner of `link` uses to notice that the peer has stopped responding.
    pub(crate) fn stall_detector(&mut self, link: LinkIndex) -> &mut StallDetector {
        &mut self.links[link.0 as usize].stall_detector
    }

    /// The link ID that the receiver of a request uses to reply.
    pub(crate) fn reply_link_id(packet: &Packet) -> LinkId {
        Network::link_id_of(packet.link, packet.connection)
    }

    pub(crate) fn link_id_of(link: LinkIndex, connection: u32) -> LinkId {
        LinkId(u64::from(connection) << 32 | u64::from(link.0))
    }

    /// Which worker of the peer serves a connection.
    pub(crate) fn serving_worker(link: LinkIndex, connection: u32, nodes: usize) -> usize {
        (link.owner(nodes).worker + connection as usize) % WORKERS
    }

    /// Whether the direction from `from` to `to` is blocked.
    pub(crate) fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.block_counts[from * self.nodes + to] > 0
    }

    /// Whether `packet` cannot be delivered now, because its direction is blocked or its link is frozen.
    fn is_undeliverable(&self, packet: &Packet) -> bool {
        let (from, to) = packet.sender_and_receiver(self.nodes);
        self.is_blocked(from, to) || self.links[packet.link.0 as usize].is_frozen
    }

    /// Freezes `link`, so that its current connection delivers nothing.
    pub(crate) fn freeze(&mut self, link: LinkIndex) {
        self.links[link.0 as usize].is_frozen = true;
    }

    /// Resumes `link` and sends its queued packets.
    pub(crate) fn thaw(&mut self, queue: &mut Queue<Event>, random: &mut Random, link: LinkIndex) {
        let link = &mut self.links[link.0 as usize];
        link.is_frozen = false;
        let waiting = [std::mem::take(&mut link.outbound.stalled), std::mem::take(&mut link.inbound.stalled)];
        self.send_stalled_packets(queue, random, waiting);
    }

    /// Resumes all frozen links.
    pub(crate) fn thaw_all(&mut self, queue: &mut Queue<Event>, random: &mut Random) {
        for link in (0..self.links.len()).filter(|&link| self.links[link].is_frozen).collect::<Vec<_>>() {
            self.thaw(queue, random, LinkIndex(link as u32));
        }
    }

    /// Blocks the direction from node `from` to node `to`. Several faults can block one direction at the same
    /// time, so the calls are counted.
    pub(crate) fn block(&mut self, from: usize, to: usize) {
        self.block_counts[from * self.nodes + to] += 1;
    }

    /// Undoes one call of [`Network::block`]. If the direction is then no longer blocked, sends its queued
    /// packets.
    pub(crate) fn unblock(&mut self, queue: &mut Queue<Event>, random: &mut Random, from: usize, to: usize) {
        let block_count = &mut self.block_counts[from * self.nodes + to];
        *block_count = block_count.saturating_sub(1);
        if *block_count > 0 {
            return;
        }
        for worker in 0..WORKERS {
            let request_link = LinkIndex::of(WorkerAddress { node: from, worker }, to, self.nodes);
            let response_link = LinkIndex::of(WorkerAddress { node: to, worker }, from, self.nodes);
            let waiting = [
                std::mem::take(&mut self.links[request_link.0 as usize].outbound.stalled),
                std::mem::take(&mut self.links[response_link.0 as usize].inbound.stalled),
            ];
            self.send_stalled_packets(queue, random, waiting);
        }
    }

    /// Sends the `waiting` packets after a random delay, which models the wait for TCP's next retransmission.
    fn send_stalled_packets(
        &mut self,
        queue: &mut Queue<Event>,
        random: &mut Random,
        waiting: [VecDeque<Packet>; 2],
    ) {
        for packets in waiting {
            let delay = RETRANSMIT_TIMEOUT + random.below(4 * RETRANSMIT_TIMEOUT);
            for packet in packets {
                self.schedule_arrival(queue, random, packet, delay);
            }
        }
    }

    /// Makes messages from `from` to `to` slower by the given factor.
    pub(crate) fn set_slowdown(&mut self, from: usize, to: usize, factor: u16) {
        self.slowdown_factors[from * self.nodes + to] = factor;
    }

    /// Whether `connection` has undelivered packets, so that its owner should close it.
    pub(crate) fn is_stalled(&self, link: LinkIndex, connection: u32) -> bool {
        let link = &self.links[link.0 as usize];
        link.connection == connection
            && !(link.outbound.stalled.is_empty() && link.inbound.stalled.is_empty())
    }

    /// Opens a link. Returns `false` if it is already open or the peer is unreachable.
    pub(crate) fn connect(&mut self, link: LinkIndex) -> bool {
        let (owner, peer) = (link.owner(self.nodes).node, link.peer(self.nodes));
        if self.is_blocked(owner, peer) || self.is_blocked(peer, owner) || self.is_open(link) {
            return false;
        }
        self.connections_opened += 1;
        self.links[link.0 as usize] = Link { connection: self.connections_opened, ..Link::default() };
        true
    }

    /// Closes `link` on the peer's side, so that no more requests are delivered. Returns the time at which
    /// the last reply in flight reaches the owner.
    pub(crate) fn close_at_peer(&mut self, link: LinkIndex) -> Micros {
        let link = &mut self.links[link.0 as usize];
        link.is_closed_at_peer = true;
        link.inbound.last_arrival_at
    }

    /// Whether the owner of `link` considers it open. The peer may already have closed it.
    pub(crate) fn is_open(&self, link: LinkIndex) -> bool {
        self.links[link.0 as usize].connection != 0
    }

    /// Whether the workers of node `owner` are in the same state: all of them have a link to `peer`, or none
    /// of them has.
    pub(crate) fn are_worker_links_consistent(&self, owner: usize, peer: usize) -> bool {
        let has_link =
            |worker| self.is_open(LinkIndex::of(WorkerAddress { node: owner, worker }, peer, self.nodes));
        owner == peer || (1..WORKERS).all(|worker| has_link(worker) == has_link(0))
    }

    /// Whether every worker of `owner` has a link to `peer`.
    pub(crate) fn is_linked(&self, owner: usize, peer: usize) -> bool {
        (0..WORKERS).all(|worker| {
            self.is_open(LinkIndex::of(WorkerAddress { node: owner, worker }, peer, self.nodes))
        })
    }

    /// Closes `link`, unless `connection` is no longer its current connection. Messages in flight are lost,
    /// and the owner reconnects after a random delay. Returns whether the link was closed.
    pub(crate) fn disconnect(
        &mut self,
        queue: &mut Queue<Event>,
        random: &mut Random,
        link: LinkIndex,
        connection: u32,
    ) -> bool {
        if self.links[link.0 as usize].connection != connection || connection == 0 {
            return false;
        }
        self.links[link.0 as usize] = Link::default();
        queue.after(random.within(REDIAL_DELAY), Event::Dial { link });
        true
    }

    /// Schedules another connection attempt.
    pub(crate) fn redial(&self, queue: &mut Queue<Event>, random: &mut Random, link: LinkIndex) {
        queue.after(random.within(REDIAL_DELAY), Event::Dial { link });
    }

    /// The open links that `node` owns, each with the number that identifies its current connection.
    pub(crate) fn open_links_of(&self, node: usize) -> Vec<(LinkIndex, u32)> {
        let peers = (0..self.nodes).filter(|&peer| peer != node);
        let links = peers.flat_map(|peer| {
            (0..WORKERS).map(move |worker| LinkIndex::of(WorkerAddress { node, worker }, peer, self.nodes))
        });
        links.filter_map(|link| Some((link, self.connection(link)?))).collect()
    }

    /// Handles the end of the process of `node`. The links that `node` owns close immediately, and the owners
    /// of the links to `node` detect the failure within `detection_time_max`.
    pub(crate) fn handle_node_stop(
        &mut self,
        queue: &mut Queue<Event>,
        random: &mut Random,
        node: usize,
        detection_time_max: Micros,
    ) {
        for peer in (0..self.nodes).filter(|&peer| peer != node) {
            for worker in 0..WORKERS {
                let outgoing = LinkIndex::of(WorkerAddress { node, worker }, peer, self.nodes);
                self.links[outgoing.0 as usize] = Link::default();
                let incoming = LinkIndex::of(WorkerAddress { node: peer, worker }, node, self.nodes);
                let connection = self.links[incoming.0 as usize].connection;
                if connection != 0 {
                    queue.after(
                        1 + random.below(detection_time_max),
                        Event::LinkBroken { link: incoming, connection },
                    );
                }
            }
        }
    }

    /// The number that identifies the current connection of `link`, or `None` if the link is down.
    pub(crate) fn connection(&self, link: LinkIndex) -> Option<u32> {
        Some(self.links[link.0 as usize].connection).filter(|&connection| connection != 0)
    }
}

fn packet(link: LinkIndex, connection: u32, is_response: bool, message: &Message<'_>, clock: Hlc) -> Packet {
    let mut bytes = Vec::with_capacity(64);
    message.encode(&mut bytes);
    Packet { link, connection, is_response, bytes, clock, is_duplicate: false }
}

fn split_link_id(link: LinkId) -> (LinkIndex, u32) {
    (LinkIndex(link.0 as u32), (link.0 >> 32) as u32)
}
