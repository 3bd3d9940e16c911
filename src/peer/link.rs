//! The send side of a peer connection: one write per event-loop iteration, and a queue that stays bounded
//! however slow the peer is.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gyre_cluster::frame::{ChunkedMessage, FrameLimits, FrameWriter};
use gyre_cluster::handshake::AuthenticatedPeer;
use gyre_cluster::message::{Message, RequestId};
use gyre_cluster::node::NodeId;
use gyre_cluster::stall::StallDetector;
use gyre_cluster::time::MonoMicros;
use gyre_storage::Hlc;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

use crate::net::{SendProgress, SocketSender, StreamWriter};
use crate::peer::shared_buffers::SharedBuffers;
use crate::peer::table::{LinkStatistics, PeerTable};

/// Queue size, in bytes, at which backpressure stops new large requests.
const LARGE_REQUEST_HIGH_WATER_BYTES: usize = 8 << 20;
/// Queue size, in bytes, at which backpressure stops all new requests.
const QUEUE_HIGH_WATER_BYTES: usize = 32 << 20;
/// Queue size, in bytes, beyond which messages are dropped. Needed because a stalled peer causes no
/// backpressure.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The most that one message counts toward the queue size. A large message is sent in chunks, so it does not
/// block the others.
const COUNTED_BYTES_MAX: usize = 4 << 20;

/// The frame kind that carries a [`Message`].
pub const MESSAGE_FRAME: u8 = 1;

/// Bytes of chunks buffered ahead of the socket: enough to keep it busy, but few enough that small messages
/// can interleave.
const CHUNKED_BYTES_AHEAD: usize = 512 << 10;
/// Maximum number of times that the buffer is refilled before yielding to other tasks.
const ROUNDS_MAX: usize = 8;
/// Limit on unsent bytes in the kernel (`TCP_NOTSENT_LOWAT`), also so that small messages can interleave.
const UNSENT_BYTES_MAX: u32 = 512 << 10;

/// A connection whose data stays unacknowledged this long is closed and redialed (`TCP_USER_TIMEOUT`). TCP
/// backs off exponentially, so after a one-minute partition it could stay silent for another minute.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time before TCP keepalive probes start, so that a side with nothing to send also detects a dead
/// connection.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(5);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Assumed minimum write throughput of the storage stack.
const STORED_BYTES_PER_SECOND: u64 = 20_000_000;

/// The time allowed for storing a value of `bytes` bytes, during which the operation reports no progress.
pub fn time_to_store(bytes: usize) -> Duration {
    Duration::from_micros((bytes as u64).saturating_mul(1_000_000) / STORED_BYTES_PER_SECOND)
}

/// Sets the socket options of a peer connection, so that small messages can overtake large ones, and the
/// kernel closes the connection within about [`TCP_USER_TIMEOUT`] if the peer vanishes.
///
/// # Errors
/// The OS error, most likely because the peer has disconnected.
pub fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    #[cfg(target_os = "linux")]
    socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    socket.set_tcp_keepalive(
        &TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL),
    )?;
    // Other systems have only keepalive probes, which are sent only while no data is in flight.
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT))?;
    Ok(())
}

/// The remote end of a connection: one worker of one process of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteEnd {
    pub node: NodeId,
    /// The incarnation of the remote process, which identifies it uniquely.
    pub incarnation: u64,
    /// The index of the remote worker.
    pub worker: u16,
}

impl RemoteEnd {
    /// The remote end that authenticated as `peer` in the handshake.
    pub fn of(peer: &AuthenticatedPeer) -> RemoteEnd {
        RemoteEnd { node: peer.identity.node, incarnation: peer.identity.incarnation, worker: peer.worker }
    }
}

/// The send side of an inbound or outbound peer connection.
pub struct Link {
    remote_end: RemoteEnd,
    sender: SocketSender,
    queue: RefCell<Queue>,
    /// Whether the link is on the list of links to flush.
    dirty: Cell<bool>,
    stall_detector: Cell<StallDetector>,
    /// Whether the socket was full and has become writable since the last liveness check.
    has_drained: Cell<bool>,
    statistics: Arc<LinkStatistics>,
}

/// The send queue.
#[derive(Default)]
struct Queue {
    frames: Vec<u8>,
    writer: FrameWriter,
    head: Vec<u8>,
    /// Messages being sent in chunks.
    chunking: Vec<ChunkedMessage<Bytes>>,
    /// Messages too large for one frame that wait for chunking to start, each as its head and its large
    /// payload.
    large: VecDeque<(Vec<u8>, Bytes)>,
    /// The bytes that `chunking` and `large` count toward the queue size.
    large_bytes: usize,
    clock: Hlc,
}

impl Link {
    /// Creates a link to `peer` with an empty queue.
    pub fn to(peer: &AuthenticatedPeer, write: StreamWriter, peers: &PeerTable) -> Rc<Link> {
        Link::new(RemoteEnd::of(peer), write, peers.statistics(peer.identity.node))
    }

    /// Like [`Link::to`], but takes the remote end and statistics directly.
    pub fn new(remote_end: RemoteEnd, write: StreamWriter, statistics: Arc<LinkStatistics>) -> Rc<Link> {
        let queue = Queue { writer: FrameWriter::new(FrameLimits::default()), ..Queue::default() };
        Rc::new(Link {
            remote_end,
            sender: SocketSender::new(write),
            queue: RefCell::new(queue),
            dirty: Cell::new(false),
            stall_detector: Cell::default(),
            has_drained: Cell::new(false),
            statistics,
        })
    }

    /// Queues `message` with the timestamp `clock`. Returns `false` and drops it if the queue is full or the
    /// link is closed.
    pub fn push(&self, message: &Message<'_>, clock: Hlc, buffers: &mut SharedBuffers) -> bool {
        if self.sender.is_closed() {
            return false;
        }
        let queue = &mut *self.queue.borrow_mut();
        queue.head.clear();
        message.encode_head(&mut queue.head);
        let total = queue.head.len() + message.tail().len();
        let waiting = queue.bytes();
        if waiting > 0 && waiting + total.min(COUNTED_BYTES_MAX) > QUEUE_BYTES_MAX
            || !queue.writer.is_within_limit(total)
        {
            self.statistics.count_dropped();
            return false;
        }
        if FrameWriter::needs_chunks(total) {
            queue.push_large(message, buffers);
            queue.clock = clock;
        } else {
            let parts = [&queue.head[..], message.tail()];
            FrameWriter::write_message(MESSAGE_FRAME, clock, &parts, &mut queue.frames);
        }
        true
    }

    /// Whether the queue is long enough to apply backpressure to large requests (`for_large`) or to all
    /// requests.
    pub fn is_full(&self, for_large: bool) -> bool {
        self.queue.borrow().bytes()
            >= if for_large { LARGE_REQUEST_HIGH_WATER_BYTES } else { QUEUE_HIGH_WATER_BYTES }
    }

    /// Whether any large messages are queued. Smaller ones overtake them.
    pub fn has_large_messages(&self) -> bool {
        self.queue.borrow().large_bytes > 0
    }

    /// Sends the queued data without blocking. A background task sends any remainder.
    pub fn flush(self: &Rc<Self>) {
        self.dirty.set(false);
        if self.sender.is_blocked.get() || self.sender.is_closed() {
            return;
        }
        if !self.send() {
            self.sender.is_blocked.set(true);
            tokio::task::spawn_local(send_rest(Rc::clone(self)));
        }
    }

    /// Writes until the socket is full or [`ROUNDS_MAX`] is reached. Returns `false` if data remains.
    fn send(&self) -> bool {
        let queue = &mut *self.queue.borrow_mut();
        for _ in 0..ROUNDS_MAX {
            queue.fill();
            if queue.frames.is_empty() {
                self.statistics.set_queued(0);
                return true;
            }
            let before = queue.frames.len();
            match self.sender.send(&mut queue.frames) {
                Ok(SendProgress::All) => self.statistics.add_sent(before),
                Ok(SendProgress::Remaining(remaining)) => {
                    self.statistics.add_sent(before.saturating_sub(remaining));
                    self.statistics.set_queued(remaining + queue.large_bytes);
                    return false;
                }
                Err(_) => {
                    self.sender.close();
                    return true;
                }
            }
        }
        false
    }

    /// The remote end of the link.
    pub fn remote_end(&self) -> RemoteEnd {
        self.remote_end
    }

    /// Closes the connection. Its read task then ends and unregisters the link.
    pub fn close(&self) {
        self.sender.close();
    }

    /// Whether the connection is closed.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Records that data arrived from the remote end.
    pub fn record_progress(&self, now: MonoMicros) {
        self.update_stall_detector(|detector| detector.record_progress(now));
    }

    /// Call periodically while a reply is outstanding. Returns `true` if the remote end should be pinged.
    pub fn should_ping(&self, now: MonoMicros) -> bool {
        if self.has_drained.take() {
            self.record_progress(now);
        }
        self.update_stall_detector(|detector| detector.should_ping(now))
    }

    /// Calls `visit` with each large request being sent, and the time by which it should be stored, counted
    /// from the link's last progress.
    pub fn for_each_large_request(&self, visit: &mut impl FnMut(RequestId, MonoMicros)) {
        let (queue, progressed_at) = (self.queue.borrow(), self.stall_detector.get().last_progress_at());
        let chunking = queue.chunking.iter().map(|message| (message.head(), message.total_bytes()));
        let waiting = queue.large.iter().map(|(head, tail)| (&head[..], head.len() + tail.len()));
        for (head, total) in chunking.chain(waiting) {
            if let Some(request) = Message::large_request_id(head) {
                visit(request, progressed_at + time_to_store(total));
            }
        }
    }

    /// Since when the link has made no progress in either direction although a reply was due.
    pub fn stalled_since(&self) -> Option<MonoMicros> {
        if self.has_drained.get() { None } else { self.stall_detector.get().stalled_since() }
    }

    fn update_stall_detector<R>(&self, change: impl FnOnce(&mut StallDetector) -> R) -> R {
        let mut detector = self.stall_detector.get();
        let result = change(&mut detector);
        self.stall_detector.set(detector);
        result
    }

    /// Marks the link for flushing. Returns `false` if it was already marked.
    pub fn mark_dirty(&self) -> bool {
        !self.dirty.replace(true)
    }
}

impl Queue {
    /// The queue size, in bytes.
    fn bytes(&self) -> usize {
        self.frames.len() + self.large_bytes
    }

    /// Queues a large message whose head is already encoded in `self.head`.
    fn push_large(&mut self, message: &Message<'_>, buffers: &mut SharedBuffers) {
        let tail = match message {
            Message::Found { record, .. } | Message::Repair { record, .. } => {
                Bytes::from_owner(record.clone())
            }
            _ => buffers.share(message.tail()),
        };
        self.large_bytes += counted(self.head.len() + tail.len());
        self.large.push_back((std::mem::take(&mut self.head), tail));
    }

    /// Appends chunks of the large messages to the frames, round-robin, up to [`CHUNKED_BYTES_AHEAD`].
    fn fill(&mut self) {
        while self.frames.len() < CHUNKED_BYTES_AHEAD {
            self.start_chunking();
            if self.chunking.is_empty() {
                return;
            }
            let Queue { chunking, writer, frames, clock, large_bytes, .. } = self;
            chunking.retain_mut(|message| {
                let is_last = writer.write_chunk(message, *clock, frames);
                if is_last {
                    *large_bytes -= counted(message.total_bytes());
                }
                !is_last
            });
        }
    }

    /// Starts chunking as many waiting large messages as the link's limits allow, skipping those that do not
    /// fit yet.
    fn start_chunking(&mut self) {
        let length = |(head, tail): &(Vec<u8>, Bytes)| head.len() + tail.len();
        while let Some(index) = self.large.iter().position(|waiting| self.writer.can_begin(length(waiting)))
            && let Some((head, tail)) = self.large.remove(index)
        {
            self.chunking.push(self.writer.begin(MESSAGE_FRAME, head, tail));
        }
    }
}

/// The bytes that a message of `total` bytes counts toward the queue size.
fn counted(total: usize) -> usize {
    total.min(COUNTED_BYTES_MAX)
}

async fn send_rest(link: Rc<Link>) {
    while !link.sender.is_closed() {
        if link.sender.writable().await.is_err() {
            link.close();
            continue;
        }
        link.has_drained.set(true);
        if link.send() {
            break;
        }
        tokio::task::yield_now().await;
    }
    link.sender.is_blocked.set(false);
}
