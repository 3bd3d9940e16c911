//! Pub/sub: connects the subscription table, [`PubSubRouter`](gyre_cluster::pubsub::PubSubRouter), to
//! clients, peers and workers.
//!
//! A channel name hashes to a slot like a key, and the replicas of that slot are the channel's *replicas*.
//! Each node *announces* to these replicas how many of its clients subscribe to the channel. A published
//! message goes to one replica of its channel, which forwards it to each node that has subscribers. On such a
//! node, each worker with subscribers receives the message once, encoded in RESP3, and writes it to the
//! subscribers' connections. A `handle` is the [`ClientId`] that identifies one such connection on this node.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gyre_cluster::coordinator::{LinkId, Shell as _};
use gyre_cluster::frame::FrameWriter;
use gyre_cluster::message::{Message, RequestId};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::pubsub::{
    PubSubMessage, PubSubResponse, Recipients, RoutingView, SubscriberGroup, SubscriptionKind, Topic,
};
use gyre_cluster::time::MonoMicros;
use gyre_cluster::tracking::ClientId;
use gyre_cluster::wire::Malformed;
use gyre_protocol::{Reply, Resp, Writer};
use tokio::task::spawn_local;

use crate::client::shared::SharedState;
use crate::client::shared::deliveries::{Delivery, MESSAGE_OVERHEAD_BYTES};
use crate::client::state::Connections;
use crate::client::tracking::unpack_handle;
use crate::config::Config;
use crate::worker::backpressure::LARGE_REQUEST_BYTES;
use crate::worker::{Tick, Worker};

/// A message whose [matching cost](gyre_cluster::pubsub::PubSubRouter::matching_cost) is higher is published
/// by a task, so that other clients are served between the messages of a pipeline.
const INLINE_MATCHING_COST_MAX: usize = 1 << 16;
/// The interval at which a waiting publisher checks the queues again.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Publishes a sequence of messages, which every subscriber receives in that order.
///
/// A link delivers messages in order, but a message that another node relays or publishes uses other links.
/// Before such a message is sent, the subscribers' nodes must therefore confirm the earlier ones.
pub struct Publisher<'a> {
    worker: &'a Rc<Worker>,
    shared: &'a Arc<SharedState>,
    /// The nodes that may not have received all messages yet.
    unconfirmed_nodes: BTreeSet<NodeId>,
}

impl<'a> Publisher<'a> {
    pub fn new(worker: &'a Rc<Worker>, shared: &'a Arc<SharedState>) -> Publisher<'a> {
        Publisher { worker, shared, unconfirmed_nodes: BTreeSet::new() }
    }

    /// Publishes a message, and returns the number of its recipients in the cluster.
    ///
    /// # Errors
    /// [`Failure::Timeout`] if the relaying node did not respond. The message may have been delivered.
    pub async fn publish(
        &mut self,
        (kind, channel): (SubscriptionKind, &[u8]),
        message: &[u8],
    ) -> Result<u64, Failure> {
        while self.shared.delivery_queues.is_congested() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        yield_before_matching(self.shared, kind, channel).await;
        let Some(replica) = replica_to_query(self.worker, self.shared, channel) else {
            return Ok(self.fan_out((kind, channel), message).await);
        };
        // Each worker has its own link to the replica, so the message could overtake the announcement of a local
        // subscription.
        let has_local_subscribers = || !self.shared.pubsub.lock().local_subscribers(kind, channel).is_empty();
        if self.worker.node().client_worker_count() > 1 && has_local_subscribers() {
            self.shared.queued_subscriptions.wait_for_confirmations(self.worker.node()).await;
        }
        self.confirm().await;
        let request = PubSubMessage::Publish { kind, channel, payload: message };
        match query_nodes(self.worker, vec![replica], &request).await[..] {
            [PubSubResponse::Number(client_count)] => Ok(client_count),
            _ => Err(Failure::Timeout { needed: 1, acked: 0 }),
        }
    }

    /// Waits until the subscribers' nodes have received all messages, or have become unresponsive. A message
    /// that any node publishes afterward cannot overtake them.
    pub async fn confirm(&mut self) {
        if !self.unconfirmed_nodes.is_empty() {
            let nodes = Vec::from_iter(std::mem::take(&mut self.unconfirmed_nodes));
            query_nodes(self.worker, nodes, &PubSubMessage::Barrier).await;
        }
    }

    /// Sends a message to all subscribers in the cluster, and returns the number of subscribers.
    async fn fan_out(&mut self, (kind, channel): (SubscriptionKind, &[u8]), message: &[u8]) -> u64 {
        let (worker, shared) = (self.worker, self.shared);
        // Wait like a large request, which waits at a much lower queue size than a small one. Publishers
        // therefore cannot fill a peer's send queue to the point where reads and writes have to wait.
        worker.wait_for_send_capacity(LARGE_REQUEST_BYTES).await;
        let Recipients { recipient_count: client_count, nodes, local_groups } =
            shared.pubsub.lock().recipients(kind, channel);
        queue_for_local_subscribers(worker, shared, local_groups, (kind, channel), message);
        let request = PubSubMessage::Deliver { kind, channel, payload: message };
        worker.step(|tick| send_one_way(tick, shared, &nodes, &request));
        self.unconfirmed_nodes.extend(nodes);
        if is_chunked(channel, message) {
            self.confirm().await;
        }
        client_count as u64
    }
}

/// Lets the worker serve other clients before `channel` is matched against the subscribed patterns: always if
/// the matching may take long, and otherwise now and then. One request can publish any number of messages, by
/// means of a transaction, a script or keyspace notifications.
async fn yield_before_matching(shared: &SharedState, kind: SubscriptionKind, channel: &[u8]) {
    if shared.pubsub.lock().matching_cost(kind, channel) > INLINE_MATCHING_COST_MAX {
        tokio::task::yield_now().await;
    } else {
        tokio::task::coop::consume_budget().await;
    }
}

/// The number of clients that would receive a message published to `channel`. Unlike [`subscriber_count`],
/// this includes pattern subscribers, except when this node has to ask a replica of the channel.
pub async fn recipient_count(
    worker: &Rc<Worker>,
    shared: &SharedState,
    kind: SubscriptionKind,
    channel: &[u8],
) -> u64 {
    yield_before_matching(shared, kind, channel).await;
    match replica_to_query(worker, shared, channel) {
        None => shared.pubsub.lock().recipients(kind, channel).recipient_count as u64,
        Some(_) => subscriber_count(worker, shared, kind, channel).await,
    }
}

/// A live replica of the channel `name`, to which requests about that channel should be sent. Returns `None`
/// if this node should handle them itself, because it is one of the channel's replicas or because no replica
/// is alive.
fn replica_to_query(worker: &Rc<Worker>, shared: &SharedState, name: &[u8]) -> Option<NodeId> {
    let replicas = shared.pubsub.lock().replicas(name).to_vec();
    if replicas.contains(&worker.node().id) {
        return None;
    }
    worker.step(|tick| {
        replicas.into_iter().find(|node| tick.core.live_peers().contains(node) && !tick.node.is_remote(*node))
    })
}

/// Publishes a message if that is possible without waiting, and returns the number of its recipients.
/// Otherwise returns `None`, and the caller must use [`Publisher::publish`]. The message had reached this node by
/// `received_at`.
pub fn try_publish(
    tick: &mut Tick<'_>,
    shared: &Arc<SharedState>,
    (kind, channel): (SubscriptionKind, &[u8]),
    message: &[u8],
    received_at: MonoMicros,
) -> Option<u64> {
    let has_capacity =
        !shared.delivery_queues.is_congested() && tick.shell.outboxes.has_capacity(tick.now.mono, true);
    let may_overtake_subscription = shared.queued_subscriptions.may_have_unread_input(tick.node, received_at);
    if is_chunked(channel, message) || !has_capacity || may_overtake_subscription {
        return None;
    }
    let channels = shared.pubsub.lock();
    let is_slow = channels.matching_cost(kind, channel) > INLINE_MATCHING_COST_MAX;
    if is_slow || !channels.replicas(channel).contains(&tick.node.id) {
        return None;
    }
    let Recipients { recipient_count: client_count, nodes, local_groups } =
        channels.recipients(kind, channel);
    drop(channels);
    queue_for_local_subscribers(tick.worker, shared, local_groups, (kind, channel), message);
    send_one_way(tick, shared, &nodes, &PubSubMessage::Deliver { kind, channel, payload: message });
    Some(client_count as u64)
}

/// Whether the message is so long that it is sent to peers in chunks. Its publisher then waits for the peers in
/// this datacenter, so that such messages do not accumulate in memory.
fn is_chunked(channel: &[u8], message: &[u8]) -> bool {
    FrameWriter::needs_chunks(channel.len() + message.len() + MESSAGE_OVERHEAD_BYTES)
}

/// Sends `request` to `nodes`, without expecting a response.
fn send_one_way(tick: &mut Tick<'_>, shared: &SharedState, nodes: &[NodeId], request: &PubSubMessage<'_>) {
    if nodes.is_empty() {
        return;
    }
    let bytes = request.encode();
    for node in nodes {
        if !tick.shell.send(*node, &Message::Rpc { request: RequestId::NONE, bytes: &bytes }) {
            shared.delivery_queues.record_dropped_message();
        }
    }
}

/// Sends `request` to `nodes`, and returns their responses. Nodes that do not respond are left out.
pub async fn query_nodes(
    worker: &Rc<Worker>,
    mut nodes: Vec<NodeId>,
    request: &PubSubMessage<'_>,
) -> Vec<PubSubResponse> {
    // Confirmations and queries do not wait for other datacenters.
    nodes.retain(|node| !worker.node().is_remote(*node));
    let request = request.encode();
    match worker.execute(|core, shell, now, tag| core.send_rpc(shell, now, tag, nodes, request)).await {
        Outcome::RpcReplies(responses) => {
            responses.iter().filter_map(|(_, response)| PubSubResponse::decode(response).ok()).collect()
        }
        _ => Vec::new(),
    }
}

/// The number of subscribers of channel `name` in the whole cluster, without pattern subscribers.
pub async fn subscriber_count(
    worker: &Rc<Worker>,
    shared: &SharedState,
    kind: SubscriptionKind,
    name: &[u8],
) -> u64 {
    match replica_to_query(worker, shared, name) {
        None => shared.pubsub.lock().subscriber_count(kind, name) as u64,
        Some(replica) => {
            match query_nodes(worker, vec![replica], &PubSubMessage::SubscriberCount { kind, name }).await[..]
            {
                [PubSubResponse::Number(client_count)] => client_count,
                _ => 0,
            }
        }
    }
}

/// The channels that match `pattern` and have a subscriber on any node.
pub async fn active_channels(
    worker: &Rc<Worker>,
    shared: &SharedState,
    kind: SubscriptionKind,
    pattern: &[u8],
) -> Vec<Vec<u8>> {
    let peers = worker.step(|tick| tick.core.live_peers().to_vec());
    let mut names: BTreeSet<_> =
        shared.pubsub.lock().subscribed_names_matching(kind, pattern).into_iter().collect();
    for response in query_nodes(worker, peers, &PubSubMessage::ChannelNames { kind, pattern }).await {
        if let PubSubResponse::ChannelNames(peer_names) = response {
            names.extend(peer_names);
        }
    }
    names.iter().map(|name| name.to_vec()).collect()
}

/// Queues a message for the local workers that have subscribers.
fn queue_for_local_subscribers(
    worker: &Worker,
    shared: &Arc<SharedState>,
    subscriber_groups: Vec<SubscriberGroup>,
    (kind, channel): (SubscriptionKind, &[u8]),
    message: &[u8],
) {
    for SubscriberGroup { pattern, subscribers } in subscriber_groups {
        // The encoded message includes the matching pattern, so each group of subscribers needs its own copy.
        // Skip the encoding if the queues are so full that the copy would be dropped anyway.
        if !shared.delivery_queues.has_capacity(channel.len() + message.len()) {
            shared.delivery_queues.record_dropped_message();
            continue;
        }
        let message = encode_for_client(kind, pattern.as_deref(), channel, message);
        for subscribers in
            subscribers.chunk_by(|previous, next| unpack_handle(*previous).0 == unpack_handle(*next).0)
        {
            let Some(worker_index) = subscribers.first().map(|first| unpack_handle(*first).0) else {
                continue;
            };
            if shared
                .delivery_queues
                .push(worker_index, Delivery { message: message.clone(), subscribers: subscribers.to_vec() })
            {
                worker
                    .node()
                    .on_worker(worker_index, |worker| worker.clients().deliver_pubsub_messages(worker));
            }
        }
    }
}

/// Encodes a message of `channel` in RESP3. `pattern` is the matching pattern, for pattern subscribers.
fn encode_for_client(
    kind: SubscriptionKind,
    pattern: Option<&[u8]>,
    channel: &[u8],
    message: &[u8],
) -> Bytes {
    let name = match kind {
        _ if pattern.is_some() => "pmessage",
        SubscriptionKind::Shard => "smessage",
        SubscriptionKind::Channel | SubscriptionKind::Pattern => "message",
    };
    let mut out = Vec::with_capacity(message.len() + channel.len() + MESSAGE_OVERHEAD_BYTES);
    let mut writer = Writer::new(&mut out, Resp::Three);
    writer.push(if pattern.is_some() { 4 } else { 3 });
    writer.bulk(name.as_bytes());
    pattern.into_iter().chain([channel, message]).for_each(|part| writer.bulk(part));
    out.into()
}

/// The reply that confirms an `event`, such as `subscribe` or `unsubscribe`, for the channel or pattern
/// `name`. `subscriptions` is the number of subscriptions that the client has afterward.
pub fn subscription_reply(event: &str, name: Option<&[u8]>, subscriptions: usize) -> Reply {
    Reply::Push(vec![Reply::bulk(event), name.map_or(Reply::Null, Reply::bulk), Reply::count(subscriptions)])
}

/// Announces a change in how many of this worker's clients subscribe to the channel or pattern `name`.
/// `change` is the difference from the previous number. The announcement goes to the channel's replicas or,
/// for a pattern, to all peers. Returns the nodes to which it was addressed.
pub fn announce_subscription_change(
    tick: &mut Tick<'_>,
    shared: &SharedState,
    kind: SubscriptionKind,
    name: &[u8],
    change: i32,
) -> Vec<NodeId> {
    let targets = shared.pubsub.lock().announcement_targets(kind, name);
    let bytes = PubSubMessage::SubscriberDelta { topic: Topic::new(kind, name), delta: change }.encode();
    for node in &targets {
        let message = Message::Rpc { request: RequestId::NONE, bytes: &bytes };
        if !tick.shell.send(*node, &message) {
            // The peer must not miss a change. Sending fails if there is no link to the peer, or if the
            // link's queue is full. In the second case, close the link. In both cases, all subscriptions are
            // announced again once a new link is established.
            tick.shell.outboxes.close(*node);
        }
    }
    targets
}

/// Removes all subscriptions of the connection `handle`.
pub fn unsubscribe_all(tick: &mut Tick<'_>, shared: &SharedState, handle: ClientId) {
    for kind in [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard] {
        let names = shared.pubsub.lock().subscriptions_of(handle, kind);
        for name in names {
            let has_changed = shared.pubsub.lock().set_subscription(handle, kind, &name, false);
            if has_changed == Ok(true) {
                announce_subscription_change(tick, shared, kind, &name, -1);
            }
        }
    }
}

impl Connections {
    /// Delivers the queued messages to this worker's clients, one batch per event-loop iteration.
    pub(super) async fn drain_deliveries(self: Rc<Self>, worker: Rc<Worker>) {
        loop {
            let deliveries = self.shared.delivery_queues.pop_batch(worker.index);
            if deliveries.is_empty() {
                return;
            }
            self.deliver_all(deliveries, worker.now().mono, &worker.config());
            worker.schedule_tick_end();
            worker.wait_for_tick_end().await;
        }
    }

    fn deliver_all(&self, deliveries: Vec<Delivery>, now: MonoMicros, config: &Config) {
        for Delivery { message, subscribers } in deliveries {
            subscribers.iter().for_each(|handle| self.deliver_message(*handle, &message, now, config));
        }
    }

    /// Sends all subscriptions of this worker's clients to `peer`. Does nothing on worker 0, which runs the
    /// control plane and has no clients.
    pub(super) fn announce_all_subscriptions(&self, tick: &mut Tick<'_>, peer: NodeId) {
        let worker_index = tick.worker.index;
        if worker_index == 0 {
            return;
        }
        let worker_index_and_count =
            (u16::try_from(worker_index).unwrap_or(u16::MAX), tick.node.client_worker_count());
        let is_on_this_worker = |handle| unpack_handle(handle).0 == worker_index;
        self.shared.pubsub.lock().resync(peer, worker_index_and_count, is_on_this_worker, |request| {
            let message = Message::Rpc { request: RequestId::NONE, bytes: &request.encode() };
            tick.shell.send(peer, &message)
        });
    }

    /// Checks whether the ring has changed since this worker last announced its subscriptions. If so,
    /// switches the subscription table to the new ring, and announces all subscriptions of this worker to
    /// every peer again.
    pub fn sync_with_ring(&self, tick: &mut Tick<'_>) {
        let node = tick.node;
        let topology = node.topology.load();
        let Some(topology) = (**topology).as_ref() else { return };
        let epoch = topology.plan.epoch;
        if self.announced_epoch.replace(epoch) == epoch {
            return;
        }
        let ring = Arc::clone(&node.rings.load().routing);
        let mut channels = self.shared.pubsub.lock();
        if channels.epoch() < epoch {
            channels.set_view(RoutingView { local_node: node.id, ring, epoch });
        }
        drop(channels);
        for member in topology.current_members().filter(|member| member.id != node.id) {
            self.announce_all_subscriptions(tick, member.id);
            self.unconfirmed_peers.borrow_mut().insert(member.id);
        }
    }

    /// Waits until `nodes` have applied this worker's subscription announcements. Also waits for the peers
    /// that have not yet confirmed the announcements that followed the last ring change, because those peers
    /// may still route messages according to outdated subscriptions.
    pub async fn confirm_subscriptions(&self, worker: &Rc<Worker>, mut nodes: BTreeSet<NodeId>) {
        nodes.extend(self.unconfirmed_peers.borrow().iter());
        if !nodes.is_empty() {
            query_nodes(worker, nodes.iter().copied().collect(), &PubSubMessage::Barrier).await;
            self.unconfirmed_peers.borrow_mut().retain(|node| !nodes.contains(node));
        }
    }

    /// Handles a pub/sub message from the peer `from`, and responds if it is a request.
    pub(super) fn handle_pubsub_message(
        &self,
        tick: &mut Tick<'_>,
        (from, link): (NodeId, LinkId),
        request_id: RequestId,
        bytes: &[u8],
    ) -> Result<(), Malformed> {
        let (shared, request) = (&self.shared, PubSubMessage::decode(bytes)?);
        let response = match request {
            PubSubMessage::ResyncStart
            | PubSubMessage::SubscriberDelta { .. }
            | PubSubMessage::ResyncEnd { .. } => {
                shared.pubsub.lock().apply_announcement((tick.worker.index, link), from, &request);
                return Ok(());
            }
            PubSubMessage::Barrier => PubSubResponse::Done,
            PubSubMessage::Deliver { kind, channel, payload: message } => {
                let subscriber_groups = shared.pubsub.lock().local_subscribers(kind, channel);
                queue_for_local_subscribers(tick.worker, shared, subscriber_groups, (kind, channel), message);
                PubSubResponse::Done
            }
            PubSubMessage::SubscriberCount { kind, name } => {
                PubSubResponse::Number(shared.pubsub.lock().subscriber_count(kind, name) as u64)
            }
            PubSubMessage::ChannelNames { kind, pattern } => {
                PubSubResponse::ChannelNames(shared.pubsub.lock().subscribed_names_matching(kind, pattern))
            }
            PubSubMessage::Publish { kind, channel, payload: message } => {
                let (worker, shared) = (Rc::clone(tick.worker), Arc::clone(shared));
                let (channel, message) = (channel.to_vec(), message.to_vec());
                spawn_local(async move {
                    let mut publisher = Publisher::new(&worker, &shared);
                    let client_count = publisher.fan_out((kind, &channel), &message).await;
                    publisher.confirm().await;
                    worker
                        .step(|tick| respond(tick, link, request_id, &PubSubResponse::Number(client_count)));
                });
                return Ok(());
            }
        };
        if request_id != RequestId::NONE {
            respond(tick, link, request_id, &response);
        }
        Ok(())
    }
}

fn respond(tick: &mut Tick<'_>, link: LinkId, request_id: RequestId, response: &PubSubResponse) {
    tick.shell.respond(link, &Message::RpcReply { request: request_id, bytes: &response.encode() });
}

/// Delivers a message only to the subscribers on this node.
pub fn publish_locally(worker: &Rc<Worker>, shared: &Arc<SharedState>, channel: &[u8], message: &[u8]) {
    let groups = shared.pubsub.lock().local_subscribers(SubscriptionKind::Channel, channel);
    queue_for_local_subscribers(worker, shared, groups, (SubscriptionKind::Channel, channel), message);
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn the_encoding_of_a_message_depends_on_the_subscription_kind() {
        let encode = |kind, pattern| {
            String::from_utf8(encode_for_client(kind, pattern, b"c", b"hi").to_vec()).unwrap()
        };
        assert_eq!(encode(SubscriptionKind::Channel, None), ">3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$2\r\nhi\r\n");
        assert_eq!(encode(SubscriptionKind::Shard, None), ">3\r\n$8\r\nsmessage\r\n$1\r\nc\r\n$2\r\nhi\r\n");
        let pattern_message = encode(SubscriptionKind::Channel, Some(b"*"));
        assert_eq!(pattern_message, ">4\r\n$8\r\npmessage\r\n$1\r\n*\r\n$1\r\nc\r\n$2\r\nhi\r\n");
    }
}
