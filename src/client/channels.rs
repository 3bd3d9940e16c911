//! Pub/sub: connects the subscription table, [`Channels`](gyre_cluster::channels::Channels), to clients,
//! peers and workers.
//!
//! A message comes to a replica of its channel, which sends it to each node that has listeners. There each worker that serves some gets it
//! once, in RESP3, and writes it to their connections.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use gyre_cluster::channels::{Answer, Audience, Kind, Listeners, Route, Step, Topic};
use gyre_cluster::coordinator::{LinkId, Shell as _};
use gyre_cluster::frame::FrameWriter;
use gyre_cluster::message::{Message, RequestId};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::time::MonoMicros;
use gyre_cluster::tracking::Reader;
use gyre_cluster::wire::Malformed;
use gyre_protocol::{Reply, Resp, Writer};
use parking_lot::Mutex;
use tokio::task::spawn_local;

use crate::client::connections::Connections;
use crate::client::shared::Shared;
use crate::client::tracking::parts_of;
use crate::config::Config;
use crate::worker::room::LONG_REQUEST_BYTES;
use crate::worker::{Turn, Worker};

/// Publishers wait while more than this many bytes are queued between workers.
const PASSING_BYTES_HIGH: usize = 16 << 20;
/// And with so much, messages of other nodes are dropped.
const PASSING_BYTES_MAX: usize = 64 << 20;
/// A worker writes about so much to its clients before it sends it.
const TURN_BYTES: usize = 1 << 20;
/// What a message counts for beside its bytes.
const MESSAGE_BYTES: usize = 256;
/// The interval at which a waiting publisher checks the queues again.
const LOOK_EVERY: Duration = Duration::from_millis(1);

/// Messages on their way to the clients of each worker.
pub struct Passing {
    queues: Vec<Mutex<Queue>>,
    bytes: AtomicUsize,
    /// Messages that a node, or a worker, was not sent since too much was waiting.
    dropped: AtomicU64,
}

/// What waits for a worker.
#[derive(Default)]
struct Queue {
    posts: VecDeque<Post>,
    /// The worker takes them, until there is none.
    is_taken: bool,
}

/// A message in RESP3, and the clients of one worker that get it.
struct Post {
    message: Bytes,
    readers: Vec<Reader>,
}

impl Post {
    fn bytes(&self) -> usize {
        MESSAGE_BYTES + self.message.len() + size_of_val(&self.readers[..])
    }
}

impl Passing {
    /// For a node with so many workers.
    pub fn new(workers: usize) -> Passing {
        let queues = (0..workers).map(|_| Mutex::default()).collect();
        Passing { queues, bytes: AtomicUsize::new(0), dropped: AtomicU64::new(0) }
    }

    /// Messages dropped since the start.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    fn is_crowded(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > PASSING_BYTES_HIGH
    }

    /// Whether [`Passing::put`] may accept a message of `bytes` now.
    fn has_room(&self, bytes: usize) -> bool {
        let queued = self.bytes.load(Ordering::Relaxed);
        queued == 0 || queued + bytes <= PASSING_BYTES_MAX
    }

    fn drop_one(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }

    /// Puts `post` behind the others for worker `index`. Answers whether the worker must be told.
    fn put(&self, index: usize, post: Post) -> bool {
        let (Some(queue), bytes) = (self.queues.get(index), post.bytes()) else { return false };
        // One message of any length is let through.
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if before > 0 && before + bytes > PASSING_BYTES_MAX {
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.drop_one();
            return false;
        }
        let mut queue = queue.lock();
        queue.posts.push_back(post);
        !std::mem::replace(&mut queue.is_taken, true)
    }

    /// What worker `index` is to write next; nothing if it need not look again before it is told.
    fn take(&self, index: usize) -> Vec<Post> {
        let Some(queue) = self.queues.get(index) else { return Vec::new() };
        let (mut taken, mut bytes, queue) = (Vec::new(), 0, &mut *queue.lock());
        while bytes < TURN_BYTES
            && let Some(post) = queue.posts.pop_front()
        {
            bytes += post.bytes();
            taken.push(post);
        }
        queue.is_taken = !taken.is_empty();
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        taken
    }
}

/// Publishes a message. Answers how many clients there are to get it.
pub async fn publish(
    worker: &Rc<Worker>,
    shared: &Arc<Shared>,
    (kind, channel): (Kind, &[u8]),
    message: &[u8],
) -> Result<u64, Failure> {
    while shared.passing.is_crowded() {
        tokio::time::sleep(LOOK_EVERY).await;
    }
    match replica(worker, shared, channel) {
        None => Ok(spread(worker, shared, (kind, channel), message).await),
        Some(replica) => {
            match ask(worker, vec![replica], &Step::Publish { kind, channel, message }).await[..] {
                [Answer::Number(clients)] => Ok(clients),
                // It may have been sent.
                _ => Err(Failure::Timeout { needed: 1, acked: 0 }),
            }
        }
    }
}

/// How many clients there are to get a message of `channel`.
pub async fn audience(worker: &Rc<Worker>, shared: &Shared, kind: Kind, channel: &[u8]) -> u64 {
    match replica(worker, shared, channel) {
        None => shared.channels.lock().audience(kind, channel).clients as u64,
        Some(_) => count(worker, shared, kind, channel).await,
    }
}

/// The node to query about channel `name`. `None` means this node: it is a replica of the channel, or no
/// replica is alive.
fn replica(worker: &Rc<Worker>, shared: &Shared, name: &[u8]) -> Option<NodeId> {
    let replicas = shared.channels.lock().replicas(name).to_vec();
    if replicas.contains(&worker.node().id) {
        return None;
    }
    worker.step(|turn| replicas.into_iter().find(|node| turn.core.live_peers().contains(node)))
}

/// Publishes a message if nothing must be waited for. Answers how many clients there are to get it.
pub fn publish_now(
    turn: &mut Turn<'_>,
    shared: &Arc<Shared>,
    (kind, channel): (Kind, &[u8]),
    message: &[u8],
) -> Option<u64> {
    let has_room = !shared.passing.is_crowded() && turn.shell.outboxes.have_room(turn.now.mono, true);
    if is_long(channel, message) || !has_room {
        return None;
    }
    let channels = shared.channels.lock();
    if !channels.replicas(channel).contains(&turn.node.id) {
        return None;
    }
    let Audience { clients, nodes, own } = channels.audience(kind, channel);
    drop(channels);
    deliver(turn.worker, shared, own, (kind, channel), message);
    send(turn, shared, &nodes, &Step::Deliver { kind, channel, message });
    Some(clients as u64)
}

/// Sends a message to all subscribers in the cluster, and returns their number.
async fn spread(
    worker: &Rc<Worker>,
    shared: &Arc<Shared>,
    (kind, channel): (Kind, &[u8]),
    message: &[u8],
) -> u64 {
    // Others go on until far more waits for a peer.
    worker.room_for(LONG_REQUEST_BYTES).await;
    let Audience { clients, nodes, own } = shared.channels.lock().audience(kind, channel);
    deliver(worker, shared, own, (kind, channel), message);
    let step = Step::Deliver { kind, channel, message };
    if is_long(channel, message) {
        let asked = nodes.len();
        let arrived = ask(worker, nodes, &step).await.len();
        (arrived..asked).for_each(|_| shared.passing.drop_one());
    } else {
        worker.step(|turn| send(turn, shared, &nodes, &step));
    }
    clients as u64
}

/// Whether shorter messages may pass this one on a link. The next one of its client must not begin before it has arrived.
fn is_long(channel: &[u8], message: &[u8]) -> bool {
    FrameWriter::is_long(channel.len() + message.len() + MESSAGE_BYTES)
}

/// Sends `step` to `nodes`, without an answer.
fn send(turn: &mut Turn<'_>, shared: &Shared, nodes: &[NodeId], step: &Step<'_>) {
    if nodes.is_empty() {
        return;
    }
    let bytes = step.encode();
    for node in nodes {
        if !turn.shell.send(*node, &Message::Channels { request: RequestId::NONE, bytes: &bytes }) {
            shared.passing.drop_one();
        }
    }
}

/// Asks `nodes`. Answers what those have answered that are alive.
pub async fn ask(worker: &Rc<Worker>, nodes: Vec<NodeId>, step: &Step<'_>) -> Vec<Answer> {
    let step = step.encode();
    match worker.ask(|core, shell, now, tag| core.ask(shell, now, tag, nodes, step)).await {
        Outcome::Told(answers) => {
            answers.iter().filter_map(|(_, answer)| Answer::decode(answer).ok()).collect()
        }
        _ => Vec::new(),
    }
}

/// How many clients listen to channel `name`, wherever they are.
pub async fn count(worker: &Rc<Worker>, shared: &Shared, kind: Kind, name: &[u8]) -> u64 {
    match replica(worker, shared, name) {
        None => shared.channels.lock().count(kind, name) as u64,
        Some(replica) => match ask(worker, vec![replica], &Step::Count { kind, name }).await[..] {
            [Answer::Number(clients)] => clients,
            _ => 0,
        },
    }
}

/// The channels that match `pattern` and have a subscriber on any node.
pub async fn names(worker: &Rc<Worker>, shared: &Shared, kind: Kind, pattern: &[u8]) -> Vec<Vec<u8>> {
    let others = worker.step(|turn| turn.core.live_peers().to_vec());
    let mut names: BTreeSet<_> = shared.channels.lock().names(kind, pattern).into_iter().collect();
    for answer in ask(worker, others, &Step::Names { kind, pattern }).await {
        if let Answer::Names(more) = answer {
            names.extend(more);
        }
    }
    names.iter().map(|name| name.to_vec()).collect()
}

/// Hands a message to the workers whose clients listen.
fn deliver(
    worker: &Worker,
    shared: &Arc<Shared>,
    all: Vec<Listeners>,
    (kind, channel): (Kind, &[u8]),
    message: &[u8],
) {
    for Listeners { pattern, readers } in all {
        // Each pattern needs its own copy. One that would be dropped is not made.
        if !shared.passing.has_room(channel.len() + message.len()) {
            shared.passing.drop_one();
            continue;
        }
        let message = encode(kind, pattern.as_deref(), channel, message);
        for readers in readers.chunk_by(|one, next| parts_of(*one).0 == parts_of(*next).0) {
            let Some(index) = readers.first().map(|first| parts_of(*first).0) else { continue };
            if shared.passing.put(index, Post { message: message.clone(), readers: readers.to_vec() }) {
                worker.node().on_worker(index, |worker| worker.clients().take_posts(worker));
            }
        }
    }
}

/// Encodes a message of `channel` in RESP3. `pattern` is the matching pattern, for pattern subscribers.
fn encode(kind: Kind, pattern: Option<&[u8]>, channel: &[u8], message: &[u8]) -> Bytes {
    let name = match kind {
        _ if pattern.is_some() => "pmessage",
        Kind::Shard => "smessage",
        Kind::Channel | Kind::Pattern => "message",
    };
    let mut out = Vec::with_capacity(message.len() + channel.len() + MESSAGE_BYTES);
    let mut writer = Writer::new(&mut out, Resp::Three);
    writer.push(if pattern.is_some() { 4 } else { 3 });
    writer.bulk(name.as_bytes());
    pattern.into_iter().chain([channel, message]).for_each(|part| writer.bulk(part));
    out.into()
}

/// What a client is told of one name that it listens to, or no longer.
pub fn confirmation(what: &str, name: Option<&[u8]>, subscriptions: usize) -> Reply {
    Reply::Push(vec![Reply::bulk(what), name.map_or(Reply::Null, Reply::bulk), Reply::count(subscriptions)])
}

/// Sends a change in this worker's subscriber count for `name` to the nodes that track it, and returns those
/// nodes.
pub fn tell(turn: &mut Turn<'_>, shared: &Shared, kind: Kind, name: &[u8], change: i32) -> Vec<NodeId> {
    let confidants = shared.channels.lock().confidants(kind, name);
    let bytes = Step::Listen { topic: Topic::new(kind, name), change }.encode();
    for node in &confidants {
        let message = Message::Channels { request: RequestId::NONE, bytes: &bytes };
        if !turn.shell.send(*node, &message) {
            // It must not miss any. If there is a link, that is full; by a new one it is told all.
            turn.shell.outboxes.close(*node);
        }
    }
    confidants
}

/// `reader` listens to nothing any more.
pub fn leave(turn: &mut Turn<'_>, shared: &Shared, reader: Reader) {
    for kind in [Kind::Channel, Kind::Pattern, Kind::Shard] {
        let names = shared.channels.lock().names_of(reader, kind);
        for name in names {
            let changed = shared.channels.lock().change(reader, kind, &name, false);
            if changed == Ok(true) {
                tell(turn, shared, kind, &name, -1);
            }
        }
    }
}

impl Connections {
    /// Writes what has come for clients of this worker, and sends it.
    pub(super) async fn take_all_posts(self: Rc<Self>, worker: Rc<Worker>) {
        loop {
            let posts = self.shared.passing.take(worker.index);
            if posts.is_empty() {
                return;
            }
            self.post_all(posts, worker.now().mono, &worker.config());
            worker.turn_due();
            worker.turn_ended().await;
        }
    }

    fn post_all(&self, posts: Vec<Post>, now: MonoMicros, config: &Config) {
        for Post { message, readers } in posts {
            readers.iter().for_each(|reader| self.post(*reader, &message, now, config));
        }
    }

    /// Tells `peer` what clients of this worker listen to. The control plane's links carry nothing of clients.
    pub(super) fn tell_all(&self, turn: &mut Turn<'_>, peer: NodeId) {
        let index = turn.worker.index;
        if index == 0 {
            return;
        }
        let workers = (u16::try_from(index).unwrap_or(u16::MAX), turn.node.client_workers());
        let is_own = |reader| parts_of(reader).0 == index;
        self.shared.channels.lock().introduce(peer, workers, is_own, |step| {
            let message = Message::Channels { request: RequestId::NONE, bytes: &step.encode() };
            turn.shell.send(peer, &message)
        });
    }

    /// Adopts the current ring. If it has changed, resends all subscriptions of this worker to every peer.
    pub fn follow_ring(&self, turn: &mut Turn<'_>) {
        let node = turn.node;
        let topology = node.topology.load();
        let Some(topology) = (**topology).as_ref() else { return };
        let epoch = topology.plan.epoch;
        if self.told_epoch.replace(epoch) == epoch {
            return;
        }
        let ring = Arc::clone(&node.rings.load().requests);
        let mut channels = self.shared.channels.lock();
        if channels.epoch() < epoch {
            channels.set_route(Route { here: node.id, ring, epoch });
        }
        drop(channels);
        for member in topology.present().filter(|member| member.id != node.id) {
            self.tell_all(turn, member.id);
            self.told_anew.borrow_mut().insert(member.id);
        }
    }

    /// Answers once `nodes` have taken in what they were told, and those that may go by what they knew before the ring has changed.
    pub async fn confirm(&self, worker: &Rc<Worker>, mut nodes: BTreeSet<NodeId>) {
        nodes.extend(self.told_anew.borrow().iter());
        if !nodes.is_empty() {
            ask(worker, nodes.iter().copied().collect(), &Step::Confirm).await;
            self.told_anew.borrow_mut().retain(|node| !nodes.contains(node));
        }
    }

    /// Does what `from` says or asks.
    pub(super) fn take(
        &self,
        turn: &mut Turn<'_>,
        (from, link): (NodeId, LinkId),
        request: RequestId,
        bytes: &[u8],
    ) -> Result<(), Malformed> {
        let (shared, step) = (&self.shared, Step::decode(bytes)?);
        let answer = match step {
            Step::Anew | Step::Listen { .. } | Step::Complete { .. } => {
                shared.channels.lock().hear((turn.worker.index, link), from, &step);
                return Ok(());
            }
            Step::Confirm => Answer::Done,
            Step::Deliver { kind, channel, message } => {
                let listeners = shared.channels.lock().listeners(kind, channel);
                deliver(turn.worker, shared, listeners, (kind, channel), message);
                Answer::Done
            }
            Step::Count { kind, name } => Answer::Number(shared.channels.lock().count(kind, name) as u64),
            Step::Names { kind, pattern } => Answer::Names(shared.channels.lock().names(kind, pattern)),
            Step::Publish { kind, channel, message } => {
                let (worker, shared) = (Rc::clone(turn.worker), Arc::clone(shared));
                let (channel, message) = (channel.to_vec(), message.to_vec());
                spawn_local(async move {
                    let clients = spread(&worker, &shared, (kind, &channel), &message).await;
                    worker.step(|turn| answer_by(turn, link, request, &Answer::Number(clients)));
                });
                return Ok(());
            }
        };
        if request != RequestId::NONE {
            answer_by(turn, link, request, &answer);
        }
        Ok(())
    }
}

fn answer_by(turn: &mut Turn<'_>, link: LinkId, request: RequestId, answer: &Answer) {
    turn.shell.respond(link, &Message::Told { request, bytes: &answer.encode() });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn post(length: usize) -> Post {
        Post { message: vec![b'x'; length].into(), readers: vec![Reader(1)] }
    }

    fn lengths(posts: &[Post]) -> Vec<usize> {
        posts.iter().map(|post| post.message.len()).collect()
    }

    #[test]
    fn a_worker_is_told_once_and_takes_all_in_order() {
        let passing = Passing::new(2);
        assert_eq!(
            [1, 2, TURN_BYTES, 3].map(|length| passing.put(1, post(length))),
            [true, false, false, false]
        );
        assert_eq!(lengths(&passing.take(1)), [1, 2, TURN_BYTES], "a batch ends at the byte limit");
        assert!(!passing.put(1, post(4)), "the worker is still draining its queue");
        assert_eq!(lengths(&passing.take(1)), [3, 4]);
        assert!(passing.take(1).is_empty() && passing.put(1, post(5)));
        assert!(!passing.put(2, post(1)), "there is no such worker");
        assert_eq!((lengths(&passing.take(1)), passing.bytes.load(Ordering::Relaxed)), (vec![5], 0));
    }

    #[test]
    fn what_is_too_much_is_dropped_but_not_a_message_alone() {
        let passing = Passing::new(1);
        assert!(passing.put(0, post(PASSING_BYTES_MAX * 2)) && passing.is_crowded());
        assert!(!passing.put(0, post(1)));
        assert_eq!((passing.dropped(), passing.take(0).len(), passing.take(0).len()), (1, 1, 0));
        assert!(passing.put(0, post(1)) && !passing.is_crowded());
    }

    #[test]
    fn a_message_says_why_it_comes() {
        let text = |kind, pattern| String::from_utf8(encode(kind, pattern, b"c", b"hi").to_vec()).unwrap();
        assert_eq!(text(Kind::Channel, None), ">3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$2\r\nhi\r\n");
        assert_eq!(text(Kind::Shard, None), ">3\r\n$8\r\nsmessage\r\n$1\r\nc\r\n$2\r\nhi\r\n");
        let by_pattern = text(Kind::Channel, Some(b"*"));
        assert_eq!(by_pattern, ">4\r\n$8\r\npmessage\r\n$1\r\n*\r\n$1\r\nc\r\n$2\r\nhi\r\n");
    }
}
