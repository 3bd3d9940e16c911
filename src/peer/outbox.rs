//! The peer connections (*links*) of one worker. An *outbound* link is one that this worker has opened, and
//! an *inbound* link is one that a peer has opened. Outbound links can be looked up by node, and links of
//! both kinds by their ID.

use std::rc::Rc;
use std::time::Duration;

use gyre_cluster::coordinator::LinkId;
use gyre_cluster::message::{Message, RequestId};
use gyre_cluster::node::NodeId;
use gyre_cluster::time::MonoMicros;
use gyre_storage::Hlc;

use crate::peer::link::{Link, RemoteEnd};
use crate::peer::shared_buffers::SharedBuffers;

/// Once a link has been stalled this long, its full queue no longer causes backpressure. Otherwise one
/// unresponsive peer would block all requests.
const BACKPRESSURE_STALL_MAX: Duration = Duration::from_millis(300);

/// A worker's links, each of which has a send queue (an outbox).
#[derive(Default)]
pub struct Outboxes {
    /// The outbound links.
    by_node: Links<NodeId>,
    /// Outbound and inbound links.
    by_id: Links<LinkId>,
    /// The links that have data to send at the next flush.
    dirty_links: Vec<Rc<Link>>,
    /// The most recently assigned [`LinkId`].
    last_link_id: u64,
    /// The buffers that hold the large values being sent or stored in this event-loop iteration.
    pub shared_buffers: SharedBuffers,
}

/// Links sorted by key. A worker has so few links that binary search is faster than hashing.
struct Links<K>(Vec<(K, Rc<Link>)>);

impl<K> Default for Links<K> {
    fn default() -> Self {
        Links(Vec::new())
    }
}

impl<K: Ord + Copy> Links<K> {
    fn search(&self, key: K) -> Result<usize, usize> {
        self.0.binary_search_by_key(&key, |&(key, _)| key)
    }

    fn get(&self, key: K) -> Option<&Rc<Link>> {
        let index = self.search(key).ok()?;
        self.0.get(index).map(|(_, link)| link)
    }

    /// Inserts `link` under `key`, and returns the link that it replaces.
    fn insert(&mut self, key: K, link: Rc<Link>) -> Option<Rc<Link>> {
        let replaced = self.remove(key);
        let index = self.search(key).unwrap_or_else(|index| index);
        self.0.insert(index, (key, link));
        replaced
    }

    fn remove(&mut self, key: K) -> Option<Rc<Link>> {
        let index = self.search(key).ok()?;
        Some(self.0.remove(index).1)
    }

    fn all(&self) -> impl Iterator<Item = &Rc<Link>> {
        self.0.iter().map(|(_, link)| link)
    }
}

impl Links<NodeId> {
    fn get_by_remote_end(&self, remote_end: RemoteEnd) -> Option<&Rc<Link>> {
        self.get(remote_end.node).filter(|link| link.remote_end() == remote_end)
    }

    /// The link on which to reply to a request that arrived on `inbound`: the outbound link to the same
    /// remote worker if there is one, or else `inbound`.
    fn reply_link<'a>(&'a self, inbound: &'a Rc<Link>) -> &'a Rc<Link> {
        self.get_by_remote_end(inbound.remote_end())
            .filter(|outbound| !outbound.is_closed())
            .unwrap_or(inbound)
    }
}

impl Outboxes {
    /// Registers an outbound link. If there was already an outbound link to the same node, closes that older
    /// link and returns `true`.
    pub fn register_outbound(&mut self, link: Rc<Link>) -> bool {
        let replaced = self.by_node.insert(link.remote_end().node, link);
        if let Some(replaced) = &replaced {
            replaced.close();
        }
        replaced.is_some()
    }

    /// Unregisters an outbound link, unless a newer link has replaced it. Returns whether `link` was still
    /// the registered link to its node.
    pub fn unregister_outbound(&mut self, link: &Rc<Link>) -> bool {
        let node = link.remote_end().node;
        let is_registered = self.by_node.get(node).is_some_and(|current| Rc::ptr_eq(current, link));
        if is_registered {
            self.by_node.remove(node);
        }
        is_registered
    }

    /// Closes the outbound link to `node`. The task that reads from the link then unregisters the link and
    /// reconnects.
    pub fn close(&self, node: NodeId) {
        if let Some(link) = self.by_node.get(node) {
            link.close();
        }
    }

    /// Closes every inbound and outbound link for which `is_obsolete` returns `true`, given the peer's ID and
    /// [incarnation number](Link::incarnation).
    pub fn close_where(&self, is_obsolete: impl Fn(NodeId, u64) -> bool) {
        self.by_id
            .all()
            .filter(|link| is_obsolete(link.remote_end().node, link.incarnation()))
            .for_each(|link| link.close());
    }

    /// Whether there is an outbound link to `node`.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.by_node.get(node).is_some()
    }

    /// Whether there is any outbound link.
    pub fn is_any_connected(&self) -> bool {
        !self.by_node.0.is_empty()
    }

    /// Assigns an ID to an inbound or outbound link, so that replies can be routed to it. IDs are never
    /// reused.
    pub fn assign_id(&mut self, link: Rc<Link>) -> LinkId {
        self.last_link_id += 1;
        let id = LinkId(self.last_link_id);
        self.by_id.insert(id, link);
        id
    }

    /// Unregisters the ID of a closed link, so that no more replies are routed to it.
    pub fn remove_id(&mut self, link: LinkId) {
        self.by_id.remove(link);
    }

    /// Queues `message` for `to`. Returns `false` if it was dropped.
    pub fn send(&mut self, to: NodeId, message: &Message<'_>, timestamp: Hlc) -> bool {
        let Some(link) = self.by_node.get(to) else { return false };
        push(link, message, timestamp, &mut self.shared_buffers, &mut self.dirty_links)
    }

    /// Queues the reply to a request that arrived on `link`. Drops the reply if that link has closed.
    ///
    /// The reply uses the outbound link to the requesting worker, if there is one. This worker's requests and
    /// replies to that worker then go out in one socket write, and arrive in one read. As a result, a link
    /// normally carries messages in only one direction, like a connection between Cassandra nodes.
    pub fn respond(&mut self, link: LinkId, message: &Message<'_>, timestamp: Hlc) {
        let Some(inbound) = self.by_id.get(link) else { return };
        push(
            self.by_node.reply_link(inbound),
            message,
            timestamp,
            &mut self.shared_buffers,
            &mut self.dirty_links,
        );
    }

    /// Whether a large reply to a request that arrived on `link` can be queued now. That is the case if the
    /// link that would carry the reply has capacity in its send queue.
    pub fn has_reply_capacity(&self, link: LinkId) -> bool {
        self.by_id.get(link).is_none_or(|inbound| !self.by_node.reply_link(inbound).is_above_high_water(true))
    }

    /// Whether replies to this worker's requests are expected on the link `inbound`. That is the case if this
    /// worker also has an outbound link to the worker at the other end of `inbound`. This worker then sends
    /// its requests to that remote worker, which replies on its own outbound link (`inbound`, as seen from
    /// here).
    pub fn expects_replies_on(&self, inbound: &Link) -> bool {
        self.has_outbound_link_to(inbound.remote_end())
    }

    /// Records that data arrived from `remote_end`, on an inbound or outbound link. This counts as progress
    /// of the outbound link to `remote_end`. Returns whether there is such an outbound link.
    pub fn record_progress(&self, remote_end: RemoteEnd, now: MonoMicros) -> bool {
        let link = self.by_node.get_by_remote_end(remote_end);
        link.inspect(|link| link.record_progress(now)).is_some()
    }

    /// Calls [`Link::for_each_large_request`] on every outbound link.
    pub fn for_each_large_request(&self, mut visit: impl FnMut(RequestId, MonoMicros)) {
        self.by_node.all().for_each(|link| link.for_each_large_request(&mut visit));
    }

    /// The time since which the link to `node` has made no progress although a reply was due
    /// ([`gyre_cluster::stall`]). `None` if the link is not stalled or does not exist. As a side effect,
    /// pings the peer if the link has made no progress for a while.
    pub fn stalled_since(&mut self, node: NodeId, now: MonoMicros, timestamp: Hlc) -> Option<MonoMicros> {
        let link = self.by_node.get(node)?;
        let since = link.stalled_since();
        if link.should_ping(now) {
            self.send(node, &Message::Ping { nonce: now.0 }, timestamp);
        }
        since
    }

    /// Whether the send queues have capacity for a new request: a large request if `for_large_request` is
    /// set, or else a small one. Ignores links that have been stalled for [`BACKPRESSURE_STALL_MAX`] or
    /// longer.
    pub fn has_capacity(&self, now: MonoMicros, for_large_request: bool) -> bool {
        let causes_backpressure =
            |link: &Link| link.stalled_since().is_none_or(|since| now.since(since) < BACKPRESSURE_STALL_MAX);
        !self
            .by_node
            .all()
            .any(|link| link.is_above_high_water(for_large_request) && causes_backpressure(link))
    }

    /// Flushes every link that has data to send. Each link is flushed once, however many messages it has.
    pub fn flush(&mut self) {
        self.shared_buffers.clear();
        for link in self.dirty_links.drain(..) {
            link.flush();
        }
    }

    /// Flushes and closes all links. `is_drained` means that this worker has finished every request that it
    /// has started. In that case the worker first sends [`Message::Closing`], which tells each peer that any
    /// of the peer's requests that remain unanswered were never started.
    ///
    /// `Closing` must not overtake a reply, or the peer would run the request again. It is therefore sent only on
    /// the outbound links, which carry the replies, and only if they have [kept all in order](Link::is_in_order).
    pub fn close_all(&mut self, timestamp: Hlc, is_drained: bool) {
        for link in self.by_node.all().filter(|link| is_drained && link.is_in_order()) {
            link.push(&Message::Closing, timestamp, &mut self.shared_buffers);
        }
        for link in self.by_node.all().chain(self.by_id.all()).filter(|link| !link.is_closed()) {
            link.flush();
            link.close();
        }
    }

    /// Whether there is an outbound link to `remote_end`, which means that this worker sends its requests
    /// there.
    pub fn has_outbound_link_to(&self, remote_end: RemoteEnd) -> bool {
        self.by_node.get_by_remote_end(remote_end).is_some()
    }
}

fn push(
    link: &Rc<Link>,
    message: &Message<'_>,
    timestamp: Hlc,
    shared_buffers: &mut SharedBuffers,
    dirty_links: &mut Vec<Rc<Link>>,
) -> bool {
    let is_queued = link.push(message, timestamp, shared_buffers);
    if is_queued && link.mark_dirty() {
        dirty_links.push(Rc::clone(link));
    }
    is_queued
}

#[cfg(test)]
mod tests {
    use gyre_cluster::frame::Reassembler;
    use gyre_cluster::handshake::{AuthenticatedPeer, NodeIdentity};
    use gyre_cluster::level::Consistency;
    use gyre_cluster::message::HintTargets;
    use gyre_storage::{Body, Cell, KeyRef, Row, Version};
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::LocalSet;

    use super::*;
    use crate::net::NetStream;
    use crate::peer::table::PeerTable;

    const PEER: RemoteEnd = RemoteEnd { node: NodeId(2), instance_id: 7, worker: 1 };

    /// A link to `remote_end`, and the socket at its remote end.
    async fn link_to(remote_end: RemoteEnd) -> (Rc<Link>, TcpStream) {
        link_to_incarnation(remote_end, 1).await
    }

    async fn link_to_incarnation(remote_end: RemoteEnd, incarnation: u64) -> (Rc<Link>, TcpStream) {
        let RemoteEnd { node, instance_id, worker } = remote_end;
        let identity = NodeIdentity {
            cluster_name: String::new(),
            cluster_id: 0,
            node,
            incarnation,
            instance_id,
            uptime_ms: 0,
            protocol_versions: (0, 0),
        };
        let peer = AuthenticatedPeer { identity, worker, protocol_version: 0, last_seen_incarnation: 0 };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (local, remote) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (_, write) = NetStream::Plain(local.unwrap()).split();
        (Link::to_peer(&peer, write, &PeerTable::new(NodeId(1), 1)), remote.unwrap().0)
    }

    /// Creates an inbound link from [`PEER`] and an outbound link to `outbound_end`. The outbound link is
    /// closed unless `is_open` is set. Returns whether the reply to a request on the inbound link uses the
    /// outbound link.
    async fn replies_on_outbound_link(outbound_end: RemoteEnd, is_open: bool) -> bool {
        let mut outboxes = Outboxes::default();
        let (outbound_link, mut outbound_socket) = link_to(outbound_end).await;
        let (inbound_link, mut inbound_socket) = link_to(PEER).await;
        outboxes.register_outbound(Rc::clone(&outbound_link));
        let id = outboxes.assign_id(inbound_link);
        if !is_open {
            outbound_link.close();
        }
        let reply = Message::Applied { request: RequestId(1) };
        outboxes.respond(id, &reply, Hlc::default());
        outboxes.flush();
        // A read from a closed link fails, which disables its branch of the `select!`.
        tokio::select! {
            Ok(_) = outbound_socket.read_u8() => true,
            Ok(_) = inbound_socket.read_u8() => false,
        }
    }

    /// Closes an outbound and an inbound link after `prepare`. Returns how many bytes each has carried.
    async fn bytes_sent_on_closing(prepare: impl FnOnce(&Link)) -> [usize; 2] {
        let mut outboxes = Outboxes::default();
        let (outbound, mut outbound_socket) = link_to(PEER).await;
        let (inbound, mut inbound_socket) = link_to(PEER).await;
        prepare(&outbound);
        outboxes.register_outbound(Rc::clone(&outbound));
        outboxes.assign_id(inbound);
        outboxes.assign_id(outbound);
        outboxes.close_all(Hlc::default(), true);
        let mut bytes = Vec::new();
        [
            outbound_socket.read_to_end(&mut bytes).await.unwrap(),
            inbound_socket.read_to_end(&mut bytes).await.unwrap(),
        ]
    }

    #[tokio::test]
    async fn closing_is_announced_only_on_the_link_that_has_carried_all_replies() {
        assert!(matches!(bytes_sent_on_closing(|_| ()).await, [(1..), 0]));
        assert_eq!(bytes_sent_on_closing(Link::record_dropped_message).await, [0, 0]);
    }

    #[tokio::test]
    async fn replies_use_the_outbound_link_to_the_requester() {
        assert!(replies_on_outbound_link(PEER, true).await);
    }

    #[tokio::test]
    async fn replies_are_expected_on_an_inbound_link_only_if_the_outbound_link_has_the_same_remote_end() {
        let mut outboxes = Outboxes::default();
        let (inbound, _socket) = link_to(PEER).await;
        assert!(!outboxes.expects_replies_on(&inbound), "there is no outbound link");
        let (outbound, _socket) = link_to(RemoteEnd { worker: 2, ..PEER }).await;
        outboxes.register_outbound(outbound);
        assert!(!outboxes.expects_replies_on(&inbound), "the outbound link leads to another worker");
        let (outbound, _socket) = link_to(PEER).await;
        outboxes.register_outbound(outbound);
        assert!(outboxes.expects_replies_on(&inbound));
    }

    /// Otherwise the outbound link would appear stalled forever, although the peer answers every ping.
    #[tokio::test]
    async fn replies_count_as_progress_if_the_peer_raised_its_incarnation_between_the_two_handshakes() {
        let mut outboxes = Outboxes::default();
        let (outbound, _socket) = link_to_incarnation(PEER, 1).await;
        let (inbound, _socket) = link_to_incarnation(PEER, 2).await;
        outboxes.register_outbound(outbound);
        assert!(outboxes.expects_replies_on(&inbound));
        assert!(outboxes.record_progress(inbound.remote_end(), MonoMicros(1)));
    }

    fn apply_message(value: &[u8]) -> Message<'_> {
        let version = Version { hlc: Hlc(1), node: 1 };
        let (key, body) = (KeyRef::new(0, b"k"), Body::Value(value));
        let row = Row { key, cell: Cell::Register, version, expiry: None, body };
        Message::Apply { request: RequestId(1), row, hints: HintTargets::NONE }
    }

    #[tokio::test]
    async fn a_small_message_overtakes_large_ones_and_a_full_queue_blocks_large_requests() {
        LocalSet::new().run_until(check_overtaking_and_backpressure()).await;
    }

    async fn check_overtaking_and_backpressure() {
        let (mut outboxes, now, hlc) = (Outboxes::default(), MonoMicros(1), Hlc::default());
        let (outbound, mut remote) = link_to(PEER).await;
        outboxes.register_outbound(outbound);
        let value = vec![7; 100 << 20];
        assert!(outboxes.send(PEER.node, &apply_message(&value), hlc));
        outboxes.flush();
        assert!(outboxes.has_capacity(now, true), "one large message of any size does not fill the queue");
        assert!(outboxes.send(PEER.node, &apply_message(&value), hlc));
        assert!(!outboxes.has_capacity(now, true) && outboxes.has_capacity(now, false));
        assert!(outboxes.send(
            PEER.node,
            &Message::Digest {
                scope: gyre_cluster::message::DigestScope::Contents,
                request: RequestId(2),
                level: Consistency::One.into(),
                key: KeyRef::new(0, b"k")
            },
            hlc
        ));
        outboxes.flush();
        let (mut reassembler, mut buffer) = (Reassembler::default(), Vec::new());
        let (mut bytes_read, mut received) = (0, Vec::new());
        while received.len() < 3 {
            remote.read_buf(&mut buffer).await.unwrap();
            loop {
                let step = reassembler.next(&buffer).unwrap();
                let (consumed, length) = (step.consumed_bytes, step.message.map(|m| m.payload.len()));
                bytes_read += consumed;
                buffer.drain(..consumed);
                let Some(length) = length else { break };
                received.push((length, bytes_read));
            }
        }
        assert!(
            received[0].0 < 100 && received[0].1 < 32 << 20,
            "the small message arrives first: {received:?}"
        );
        assert!(received[1].0 > value.len() && received[2].0 > value.len());
        assert!(outboxes.has_capacity(now, true));
    }

    #[tokio::test]
    async fn replies_use_the_inbound_link_if_the_outbound_link_is_closed_or_has_a_different_remote_end() {
        assert!(!replies_on_outbound_link(RemoteEnd { worker: 2, ..PEER }, true).await);
        assert!(!replies_on_outbound_link(RemoteEnd { instance_id: 8, ..PEER }, true).await);
        assert!(!replies_on_outbound_link(RemoteEnd { node: NodeId(3), ..PEER }, true).await);
        assert!(!replies_on_outbound_link(PEER, false).await);
    }
}
