//! The peer connections of one worker: outbound links by node, and all links, inbound too, by ID.

use std::rc::Rc;
use std::time::Duration;

use gyre_cluster::coordinator::LinkId;
use gyre_cluster::message::{Message, RequestId};
use gyre_cluster::node::NodeId;
use gyre_cluster::time::MonoMicros;
use gyre_storage::Hlc;

use crate::peer::link::{FarEnd, Link};
use crate::peer::operands::Operands;

/// A peer whose link has been stalled this long no longer causes backpressure.
const STALL_MAX: Duration = Duration::from_millis(300);

/// A worker's links, and the list of those with data to send.
#[derive(Default)]
pub struct Outboxes {
    by_node: Links<NodeId>,
    /// Outbound and inbound links.
    by_id: Links<LinkId>,
    dirty: Vec<Rc<Link>>,
    last_link: u64,
    /// The large values of this event-loop iteration.
    pub operands: Operands,
}

/// Links sorted by key. For so few entries, binary search is faster than hashing.
struct Links<K>(Vec<(K, Rc<Link>)>);

impl<K> Default for Links<K> {
    fn default() -> Self {
        Links(Vec::new())
    }
}

impl<K: Ord + Copy> Links<K> {
    fn place(&self, key: K) -> Result<usize, usize> {
        self.0.binary_search_by_key(&key, |&(key, _)| key)
    }

    fn get(&self, key: K) -> Option<&Rc<Link>> {
        let place = self.place(key).ok()?;
        self.0.get(place).map(|(_, link)| link)
    }

    /// Inserts `link` under `key`, and returns the link that it replaces.
    fn insert(&mut self, key: K, link: Rc<Link>) -> Option<Rc<Link>> {
        let older = self.remove(key);
        let place = self.place(key).unwrap_or_else(|place| place);
        self.0.insert(place, (key, link));
        older
    }

    fn remove(&mut self, key: K) -> Option<Rc<Link>> {
        let place = self.place(key).ok()?;
        Some(self.0.remove(place).1)
    }

    fn all(&self) -> impl Iterator<Item = &Rc<Link>> {
        self.0.iter().map(|(_, link)| link)
    }
}

impl Links<NodeId> {
    fn leading_to(&self, far_end: FarEnd) -> Option<&Rc<Link>> {
        self.get(far_end.node).filter(|link| link.far_end() == far_end)
    }

    /// The link on which to reply to a request that arrived on `inbound`: the outbound link to the same remote
    /// worker if there is one, or else `inbound`.
    fn back<'a>(&'a self, theirs: &'a Rc<Link>) -> &'a Rc<Link> {
        self.leading_to(theirs.far_end()).filter(|ours| !ours.is_closed()).unwrap_or(theirs)
    }
}

impl Outboxes {
    /// Registers an outbound link. Returns whether it replaced, and closed, an older one.
    pub fn connect(&mut self, link: Rc<Link>) -> bool {
        let older = self.by_node.insert(link.far_end().node, link);
        if let Some(older) = &older {
            older.close();
        }
        older.is_some()
    }

    /// Unregisters an outbound link, unless another has replaced it. Returns whether it was the current one.
    pub fn disconnect(&mut self, link: &Rc<Link>) -> bool {
        let node = link.far_end().node;
        let is_in_use = self.by_node.get(node).is_some_and(|current| Rc::ptr_eq(current, link));
        if is_in_use {
            self.by_node.remove(node);
        }
        is_in_use
    }

    /// Closes the outbound link to `node`. Its read task then ends, unregisters it and reconnects.
    pub fn close(&self, node: NodeId) {
        if let Some(link) = self.by_node.get(node) {
            link.close();
        }
    }

    /// Closes every inbound and outbound link whose remote end satisfies `is_obsolete`.
    pub fn close_where(&self, is_over: impl Fn(FarEnd) -> bool) {
        self.by_id.all().filter(|link| is_over(link.far_end())).for_each(|link| link.close());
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
    pub fn number(&mut self, link: Rc<Link>) -> LinkId {
        self.last_link += 1;
        let id = LinkId(self.last_link);
        self.by_id.insert(id, link);
        id
    }

    /// Removes the ID of a closed link.
    pub fn forget(&mut self, link: LinkId) {
        self.by_id.remove(link);
    }

    /// Queues `message` for `to`. Returns `false` if it was dropped.
    pub fn send(&mut self, to: NodeId, message: &Message<'_>, clock: Hlc) -> bool {
        let Some(link) = self.by_node.get(to) else { return false };
        push(link, message, clock, &mut self.operands, &mut self.dirty)
    }

    /// Queues the reply to a request that arrived on `link`. Drops it if that link is gone.
    ///
    /// The reply uses the outbound link to the requester, if there is one, so that requests and replies share
    /// one write here and one read there. Cassandra's internode connections are likewise one-way.
    pub fn respond(&mut self, link: LinkId, message: &Message<'_>, clock: Hlc) {
        let Some(theirs) = self.by_id.get(link) else { return };
        push(self.by_node.back(theirs), message, clock, &mut self.operands, &mut self.dirty);
    }

    /// Whether the reply path for `link` has queue capacity for a large reply.
    pub fn has_room_back(&self, link: LinkId) -> bool {
        self.by_id.get(link).is_none_or(|theirs| !self.by_node.back(theirs).is_full(true))
    }

    /// Whether replies to our requests are expected on the inbound link `inbound`, because the outbound link
    /// has the same remote end.
    pub fn is_answered_by(&self, theirs: &Link) -> bool {
        self.leads_to(theirs.far_end())
    }

    /// Records that data arrived from `remote_end` on any link. Returns whether the outbound link has that
    /// remote end.
    pub fn heard(&self, far_end: FarEnd, now: MonoMicros) -> bool {
        let link = self.by_node.leading_to(far_end);
        link.inspect(|link| link.heard(now)).is_some()
    }

    /// Calls [`Link::each_long_request`] on every outbound link.
    pub fn each_long_request(&self, mut visit: impl FnMut(RequestId, MonoMicros)) {
        self.by_node.all().for_each(|link| link.each_long_request(&mut visit));
    }

    /// Since when the link to `node` has made no progress although a reply was due ([`gyre_cluster::pulse`]).
    /// `None` if it is not stalled or there is no link. Also pings the peer if it has been quiet.
    pub fn stalled_since(&mut self, node: NodeId, now: MonoMicros, clock: Hlc) -> Option<MonoMicros> {
        let link = self.by_node.get(node)?;
        let since = link.stalled_since();
        if link.must_ask(now) {
            push(link, &Message::Ping { nonce: now.0 }, clock, &mut self.operands, &mut self.dirty);
        }
        since
    }

    /// Whether the send queues have capacity for new requests, large (`for_large`) or small. Ignores links
    /// that have been stalled for [`STALL_MAX`] or longer.
    pub fn have_room(&self, now: MonoMicros, for_long: bool) -> bool {
        let is_waited_for =
            |link: &Link| link.stalled_since().is_none_or(|since| now.since(since) < STALL_MAX);
        !self.by_node.all().any(|link| link.is_full(for_long) && is_waited_for(link))
    }

    /// Flushes each link that has data to send, once.
    pub fn flush(&mut self) {
        self.operands.clear();
        for link in self.dirty.drain(..) {
            link.flush();
        }
    }

    /// Flushes and closes all links. If every accepted request `is_drained`, also notifies the peers that
    /// their remaining requests were not started.
    pub fn close_all(&mut self, clock: Hlc, is_answered: bool) {
        for link in self.by_id.all() {
            if is_answered && !link.has_long_messages() {
                link.push(&Message::Closing, clock, &mut self.operands);
            }
            link.flush();
            link.close();
        }
    }

    /// Whether an outbound link leads to `remote_end`, which means that this worker sends its requests there.
    pub fn leads_to(&self, far_end: FarEnd) -> bool {
        self.by_node.leading_to(far_end).is_some()
    }
}

fn push(
    link: &Rc<Link>,
    message: &Message<'_>,
    clock: Hlc,
    operands: &mut Operands,
    dirty: &mut Vec<Rc<Link>>,
) -> bool {
    let queued = link.push(message, clock, operands);
    if queued && link.mark_dirty() {
        dirty.push(Rc::clone(link));
    }
    queued
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use gyre_cluster::frame::Reassembler;
    use gyre_cluster::level::Consistency;
    use gyre_cluster::message::HintTargets;
    use gyre_storage::{Body, Cell, KeyRef, Row, Version};
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::LocalSet;

    use super::*;
    use crate::net::Stream;

    const PEER: FarEnd = FarEnd { node: NodeId(2), incarnation: 7, worker: 1 };

    /// A link to `remote_end`, and the socket at its remote end.
    async fn link_to(far_end: FarEnd) -> (Rc<Link>, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (near, far) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (_, write) = Stream::Plain(near.unwrap()).split();
        (Link::new(far_end, write, Arc::default()), far.unwrap().0)
    }

    /// Whether the reply to a request on an inbound link uses the outbound link, when that leads to `outbound`.
    async fn answers_by_ours(ours: FarEnd, is_open: bool) -> bool {
        let mut outboxes = Outboxes::default();
        let (own, mut by_ours) = link_to(ours).await;
        let (accepted, mut by_theirs) = link_to(PEER).await;
        outboxes.connect(Rc::clone(&own));
        let id = outboxes.number(accepted);
        if !is_open {
            own.close();
        }
        let answer = Message::Applied { request: RequestId(1) };
        outboxes.respond(id, &answer, Hlc::default());
        outboxes.flush();
        // A read from a closed link fails, which disables that branch.
        tokio::select! {
            Ok(_) = by_ours.read_u8() => true,
            Ok(_) = by_theirs.read_u8() => false,
        }
    }

    #[tokio::test]
    async fn answers_go_by_our_own_link_to_whoever_asked() {
        assert!(answers_by_ours(PEER, true).await);
    }

    #[tokio::test]
    async fn answers_to_us_come_by_their_link_from_where_ours_leads() {
        let mut outboxes = Outboxes::default();
        let (theirs, _socket) = link_to(PEER).await;
        assert!(!outboxes.is_answered_by(&theirs), "there is no outbound link");
        let (ours, _socket) = link_to(FarEnd { worker: 2, ..PEER }).await;
        outboxes.connect(ours);
        assert!(!outboxes.is_answered_by(&theirs), "the outbound link leads to another worker");
        let (ours, _socket) = link_to(PEER).await;
        outboxes.connect(ours);
        assert!(outboxes.is_answered_by(&theirs));
    }

    fn set(value: &[u8]) -> Message<'_> {
        let version = Version { hlc: Hlc(1), node: 1 };
        let (key, body) = (KeyRef::new(0, b"k"), Body::Value(value));
        let row = Row { key, cell: Cell::Register, version, expiry: None, body };
        Message::Apply { request: RequestId(1), row, hints: HintTargets::NONE }
    }

    #[tokio::test]
    async fn a_short_message_passes_long_ones_and_a_full_queue_lets_no_long_request_begin() {
        LocalSet::new().run_until(pass_long_messages()).await;
    }

    async fn pass_long_messages() {
        let (mut outboxes, now, hlc) = (Outboxes::default(), MonoMicros(1), Hlc::default());
        let (ours, mut far) = link_to(PEER).await;
        outboxes.connect(ours);
        let value = vec![7; 100 << 20];
        assert!(outboxes.send(PEER.node, &set(&value), hlc));
        outboxes.flush();
        assert!(outboxes.have_room(now, true), "one large message of any size does not fill the queue");
        assert!(outboxes.send(PEER.node, &set(&value), hlc));
        assert!(!outboxes.have_room(now, true) && outboxes.have_room(now, false));
        assert!(outboxes.send(
            PEER.node,
            &Message::Digest {
                request: RequestId(2),
                level: Consistency::One.into(),
                key: KeyRef::new(0, b"k")
            },
            hlc
        ));
        outboxes.flush();
        let (mut reassembler, mut buffer) = (Reassembler::default(), Vec::new());
        let (mut passed, mut taken) = (0, Vec::new());
        while taken.len() < 3 {
            far.read_buf(&mut buffer).await.unwrap();
            loop {
                let step = reassembler.next(&buffer).unwrap();
                let (consumed, length) = (step.consumed, step.message.map(|m| m.payload.len()));
                passed += consumed;
                buffer.drain(..consumed);
                let Some(length) = length else { break };
                taken.push((length, passed));
            }
        }
        assert!(taken[0].0 < 100 && taken[0].1 < 32 << 20, "the small message arrives first: {taken:?}");
        assert!(taken[1].0 > value.len() && taken[2].0 > value.len());
        assert!(outboxes.have_room(now, true));
    }

    #[tokio::test]
    async fn answers_go_back_by_their_link_if_ours_leads_elsewhere_or_is_closed() {
        assert!(!answers_by_ours(FarEnd { worker: 2, ..PEER }, true).await);
        assert!(!answers_by_ours(FarEnd { incarnation: 8, ..PEER }, true).await);
        assert!(!answers_by_ours(FarEnd { node: NodeId(3), ..PEER }, true).await);
        assert!(!answers_by_ours(PEER, false).await);
    }
}
