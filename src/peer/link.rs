//! The send side of a peer connection (a *link*). Messages are queued, and written to the socket together,
//! once per event-loop iteration. The queue stays bounded no matter how slow the peer is.
//!
//! Messages are sent in *frames* of limited size ([`gyre_cluster::frame`]). A message that is too large for
//! one frame is sent in *chunks*, between which other messages can be sent. Such a message is called *large*.
//! An encoded message consists of a *head* and a *tail*. The head holds the message's small fields, and the
//! tail holds its payload, if any, such as a value or a record.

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
use socket2::{Socket, TcpKeepalive};

use crate::net::{SendProgress, SocketSender, StreamWriter};
use crate::peer::shared_buffers::SharedBuffers;
use crate::peer::table::{LinkStatistics, PeerTable};

/// An empty send buffer larger than this is freed.
const IDLE_SEND_BUFFER_BYTES_MAX: usize = 1 << 20;
/// Queue size, in bytes, at which backpressure stops new large requests.
const LARGE_REQUEST_HIGH_WATER_BYTES: usize = 8 << 20;
/// Queue size, in bytes, at which backpressure stops all new requests.
const QUEUE_HIGH_WATER_BYTES: usize = 32 << 20;
/// Queue size, in bytes, beyond which messages are dropped. The two high-water marks above do not bound the
/// queue, because a stalled link is exempt from backpressure. Without that exemption, one unresponsive peer
/// could block all requests.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// A single message adds at most this many bytes to the computed queue size. A larger message is sent in
/// chunks, so other messages do not have to wait for it. It should therefore not trigger backpressure by
/// itself.
const COUNTED_BYTES_PER_MESSAGE_MAX: usize = 4 << 20;

/// The frame kind that carries a [`Message`].
pub const MESSAGE_FRAME: u8 = 1;

/// Chunks are added to the send buffer only while it holds fewer than this many bytes. That is enough to keep
/// the socket busy, yet few enough that a small message does not wait long behind the chunks.
const SEND_BUFFER_TARGET_BYTES: usize = 512 << 10;
/// Maximum number of times that [`Link::send`] refills the send buffer and writes it to the socket, before it
/// lets other tasks run.
const REFILLS_MAX: usize = 8;
/// Limit on unsent bytes in the kernel (`TCP_NOTSENT_LOWAT`). Like [`SEND_BUFFER_TARGET_BYTES`], it keeps a
/// small message from waiting long behind the chunks of a large one.
const UNSENT_BYTES_MAX: u32 = 512 << 10;

/// A connection whose data stays unacknowledged this long is closed and reopened (`TCP_USER_TIMEOUT`). TCP
/// retransmits with exponential backoff, so without this timeout, a connection could stay silent for another
/// minute after a one-minute network partition has healed.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time before TCP keepalive probes start, so that a side with nothing to send also detects a dead
/// connection.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(5);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The lowest rate at which a node is assumed to write a large value to its store.
const STORED_BYTES_PER_SECOND_MIN: u64 = 20_000_000;

/// The extra time that a request gets for storing a value of `bytes` bytes. The store reports no progress
/// while it writes one value, so without this extra time the request could time out.
pub fn time_to_store(bytes: usize) -> Duration {
    Duration::from_micros((bytes as u64).saturating_mul(1_000_000) / STORED_BYTES_PER_SECOND_MIN)
}

/// Sets the socket options of a peer connection, so that small messages can overtake large ones, and the
/// kernel closes the connection within about [`TCP_USER_TIMEOUT`] if the peer vanishes.
///
/// # Errors
/// The OS error, most likely because the peer has disconnected.
pub fn set_socket_options(socket: &Socket) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    socket.set_tcp_keepalive(
        &TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL),
    )?;
    // Systems other than Linux lack this option. They rely on keepalive probes, which are sent only while no
    // data is in flight.
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT))?;
    Ok(())
}

/// The remote end of a connection: one worker of one process of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteEnd {
    pub node: NodeId,
    /// Distinguishes the remote process from earlier and later processes of the same node. The incarnation
    /// number cannot do that: a running process raises it on learning that its data is lost or stale.
    pub instance_id: u128,
    /// The index of the remote worker.
    pub worker: u16,
}

impl RemoteEnd {
    /// The remote end of a connection whose handshake has authenticated `peer`.
    pub fn of(peer: &AuthenticatedPeer) -> RemoteEnd {
        RemoteEnd { node: peer.identity.node, instance_id: peer.identity.instance_id, worker: peer.worker }
    }
}

/// The send side of an inbound or outbound peer connection.
pub struct Link {
    remote_end: RemoteEnd,
    incarnation: u64,
    sender: SocketSender,
    queue: RefCell<Queue>,
    /// Whether the link is on its worker's list of links to flush at the end of the event-loop iteration.
    is_dirty: Cell<bool>,
    stall_detector: Cell<StallDetector>,
    /// Whether the socket was full and has become writable since the last call of [`Link::should_ping`]. That
    /// counts as progress of the link.
    has_become_writable: Cell<bool>,
    has_dropped_message: Cell<bool>,
    statistics: Arc<LinkStatistics>,
}

/// The send queue.
#[derive(Default)]
struct Queue {
    /// The send buffer: encoded frames that are ready to be written to the socket.
    send_buffer: Vec<u8>,
    frame_writer: FrameWriter,
    /// Scratch space in which the head of a new message is encoded.
    head: Vec<u8>,
    /// The large messages whose chunks are currently being sent.
    started_messages: Vec<ChunkedMessage<Bytes>>,
    /// The head and the tail of each large message whose first chunk has not been sent yet.
    waiting_messages: VecDeque<(Vec<u8>, Bytes)>,
    /// The large one-way RPC whose chunks are being sent.
    started_rpc: Option<ChunkedMessage<Bytes>>,
    /// The RPCs that must not overtake a large one-way RPC, whose sender cannot wait for a reply.
    ordered_rpcs: VecDeque<(Vec<u8>, Bytes)>,
    /// The number of bytes that the messages outside `send_buffer` add to the queue size.
    large_message_bytes: usize,
    /// The timestamp that is sent with each chunk: that of the most recently queued large message.
    chunk_timestamp: Hlc,
}

impl Link {
    /// Creates a link to `peer` with an empty queue.
    pub fn to_peer(peer: &AuthenticatedPeer, stream_writer: StreamWriter, peers: &PeerTable) -> Rc<Link> {
        let queue = Queue { frame_writer: FrameWriter::new(FrameLimits::default()), ..Queue::default() };
        Rc::new(Link {
            remote_end: RemoteEnd::of(peer),
            incarnation: peer.identity.incarnation,
            sender: SocketSender::new(stream_writer, IDLE_SEND_BUFFER_BYTES_MAX),
            queue: RefCell::new(queue),
            is_dirty: Cell::new(false),
            stall_detector: Cell::default(),
            has_become_writable: Cell::new(false),
            has_dropped_message: Cell::new(false),
            statistics: peers.statistics(peer.identity.node),
        })
    }

    /// The incarnation number that the peer had when the link was opened.
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Queues `message` to be sent with `timestamp`, the current reading of the hybrid logical clock. Drops
    /// the message and returns `false` if the queue would exceed `QUEUE_BYTES_MAX`, the message exceeds the
    /// size limit, or the link is closed.
    pub fn push(&self, message: &Message<'_>, timestamp: Hlc, buffers: &mut SharedBuffers) -> bool {
        if self.sender.is_closed() {
            return false;
        }
        let queue = &mut *self.queue.borrow_mut();
        queue.head.clear();
        message.encode_head(&mut queue.head);
        let total_bytes = queue.head.len() + message.tail().len();
        let queued_bytes = queue.bytes();
        if queued_bytes > 0 && queued_bytes + counted_bytes(total_bytes) > QUEUE_BYTES_MAX
            || !queue.frame_writer.is_within_limit(total_bytes)
        {
            self.record_dropped_message();
            return false;
        }
        let is_large = FrameWriter::needs_chunks(total_bytes);
        let is_ordered = match message {
            Message::Rpc { request, .. } if is_large => *request == RequestId::NONE,
            Message::Rpc { .. } => queue.started_rpc.is_some() || !queue.ordered_rpcs.is_empty(),
            _ => false,
        };
        if is_ordered {
            queue.large_message_bytes += counted_bytes(total_bytes);
            queue.ordered_rpcs.push_back((std::mem::take(&mut queue.head), buffers.share(message.tail())));
            queue.chunk_timestamp = timestamp;
        } else if is_large {
            queue.push_large(message, buffers);
            queue.chunk_timestamp = timestamp;
        } else {
            let parts = [&queue.head[..], message.tail()];
            FrameWriter::write_message(MESSAGE_FRAME, timestamp, &parts, &mut queue.send_buffer);
        }
        true
    }

    /// Whether the queue is so long that new requests must wait. If `for_large_request` is set, this checks
    /// the high-water mark for large requests. Otherwise it checks the higher mark that applies to all
    /// requests.
    pub fn is_above_high_water(&self, for_large_request: bool) -> bool {
        self.queue.borrow().bytes()
            >= if for_large_request { LARGE_REQUEST_HIGH_WATER_BYTES } else { QUEUE_HIGH_WATER_BYTES }
    }

    pub(super) fn record_dropped_message(&self) {
        self.statistics.count_dropped_message();
        self.has_dropped_message.set(true);
    }

    /// Whether a small message that is queued now arrives after all earlier ones. That is not the case if one was
    /// dropped, or if a large one is still queued.
    pub fn is_in_order(&self) -> bool {
        !self.has_dropped_message.get() && self.queue.borrow().large_message_bytes == 0
    }

    /// Sends the queued data without blocking. A background task sends any remainder.
    pub fn flush(self: &Rc<Self>) {
        self.is_dirty.set(false);
        if self.sender.is_blocked.get() || self.sender.is_closed() {
            return;
        }
        if !self.send() {
            self.sender.is_blocked.set(true);
            tokio::task::spawn_local(send_remainder(Rc::clone(self)));
        }
    }

    /// Writes until the socket is full or [`REFILLS_MAX`] is reached. Returns `false` if data remains.
    fn send(&self) -> bool {
        let queue = &mut *self.queue.borrow_mut();
        for _ in 0..REFILLS_MAX {
            queue.fill_send_buffer();
            if queue.send_buffer.is_empty() {
                self.statistics.set_queued_bytes(0);
                return true;
            }
            let buffered_bytes = queue.send_buffer.len();
            match self.sender.send(&mut queue.send_buffer) {
                Ok(SendProgress::Complete) => self.statistics.add_sent_bytes(buffered_bytes),
                Ok(SendProgress::Remaining(remaining)) => {
                    self.statistics.add_sent_bytes(buffered_bytes.saturating_sub(remaining));
                    self.statistics.set_queued_bytes(remaining + queue.large_message_bytes);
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

    /// Closes the connection. The task that reads from the connection then unregisters the link and ends.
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

    /// Returns whether the remote end should be pinged, because the link has made no progress for a while.
    /// Call this periodically while a reply is outstanding.
    pub fn should_ping(&self, now: MonoMicros) -> bool {
        if self.has_become_writable.take() {
            self.record_progress(now);
        }
        self.update_stall_detector(|detector| detector.should_ping(now))
    }

    /// Calls `visit` for each large request in the queue, with the request's ID and the time by which the
    /// peer should have stored its value. That time is the link's last progress plus [`time_to_store`].
    pub fn for_each_large_request(&self, visit: &mut impl FnMut(RequestId, MonoMicros)) {
        let (queue, progressed_at) = (self.queue.borrow(), self.stall_detector.get().last_progress_at());
        let started_messages =
            queue.started_messages.iter().map(|message| (message.head(), message.total_bytes()));
        let waiting_messages =
            queue.waiting_messages.iter().map(|(head, tail)| (&head[..], head.len() + tail.len()));
        for (head, total_bytes) in started_messages.chain(waiting_messages) {
            if let Some(request) = Message::large_request_id(head) {
                visit(request, progressed_at + time_to_store(total_bytes));
            }
        }
    }

    /// When the current stall began, or `None` if the link is not stalled. A link is *stalled* if it makes no
    /// progress in either direction although a reply is due.
    pub fn stalled_since(&self) -> Option<MonoMicros> {
        if self.has_become_writable.get() { None } else { self.stall_detector.get().stalled_since() }
    }

    fn update_stall_detector<R>(&self, change: impl FnOnce(&mut StallDetector) -> R) -> R {
        let mut detector = self.stall_detector.get();
        let result = change(&mut detector);
        self.stall_detector.set(detector);
        result
    }

    /// Marks the link for flushing. Returns `false` if it was already marked.
    pub fn mark_dirty(&self) -> bool {
        !self.is_dirty.replace(true)
    }
}

impl Queue {
    /// The queue size, in bytes.
    fn bytes(&self) -> usize {
        self.send_buffer.len() + self.large_message_bytes
    }

    /// Queues a large message whose head is already encoded in `self.head`.
    fn push_large(&mut self, message: &Message<'_>, buffers: &mut SharedBuffers) {
        let tail = match message {
            Message::Found { record, .. } | Message::MergeRows { record, .. } => {
                Bytes::from_owner(record.clone())
            }
            _ => buffers.share(message.tail()),
        };
        self.large_message_bytes += counted_bytes(self.head.len() + tail.len());
        self.waiting_messages.push_back((std::mem::take(&mut self.head), tail));
    }

    /// Appends chunks to the send buffer, taking them from the large messages in round-robin order, until the
    /// buffer holds [`SEND_BUFFER_TARGET_BYTES`] bytes or no chunk is left.
    fn fill_send_buffer(&mut self) {
        while self.send_buffer.len() < SEND_BUFFER_TARGET_BYTES {
            let has_written_rpc = self.write_ordered_rpc();
            self.start_chunking();
            if !has_written_rpc && self.started_messages.is_empty() {
                return;
            }
            self.started_messages.retain_mut(|message| {
                let is_last =
                    self.frame_writer.write_chunk(message, self.chunk_timestamp, &mut self.send_buffer);
                if is_last {
                    self.large_message_bytes -= counted_bytes(message.total_bytes());
                }
                !is_last
            });
        }
    }

    /// Appends the next frame of the ordered RPCs to the send buffer. Returns `false` if none is ready.
    fn write_ordered_rpc(&mut self) -> bool {
        if self.started_rpc.is_none()
            && let Some((head, tail)) = self.ordered_rpcs.pop_front()
        {
            let total_bytes = head.len() + tail.len();
            if !FrameWriter::needs_chunks(total_bytes) {
                FrameWriter::write_message(
                    MESSAGE_FRAME,
                    self.chunk_timestamp,
                    &[&head, &tail],
                    &mut self.send_buffer,
                );
                self.large_message_bytes -= counted_bytes(total_bytes);
                return true;
            }
            if self.frame_writer.can_begin(total_bytes) {
                self.started_rpc = Some(self.frame_writer.begin(MESSAGE_FRAME, head, tail));
            } else {
                self.ordered_rpcs.push_front((head, tail));
            }
        }
        let Some(message) = &mut self.started_rpc else { return false };
        if self.frame_writer.write_chunk(message, self.chunk_timestamp, &mut self.send_buffer) {
            self.large_message_bytes -= counted_bytes(message.total_bytes());
            self.started_rpc = None;
        }
        true
    }

    /// Moves as many messages from `waiting_messages` to `started_messages` as the [`FrameLimits`] on partly
    /// sent messages allow. A message that would exceed the limits keeps waiting, and later messages may
    /// start before it.
    fn start_chunking(&mut self) {
        let length = |(head, tail): &(Vec<u8>, Bytes)| head.len() + tail.len();
        while let Some(index) =
            self.waiting_messages.iter().position(|message| self.frame_writer.can_begin(length(message)))
            && let Some((head, tail)) = self.waiting_messages.remove(index)
        {
            self.started_messages.push(self.frame_writer.begin(MESSAGE_FRAME, head, tail));
        }
    }
}

/// The number of bytes that a message of `total_bytes` bytes adds to the queue size.
fn counted_bytes(total_bytes: usize) -> usize {
    total_bytes.min(COUNTED_BYTES_PER_MESSAGE_MAX)
}

/// The background task that sends the data which [`Link::flush`] could not send at once.
async fn send_remainder(link: Rc<Link>) {
    while !link.sender.is_closed() {
        if link.sender.writable().await.is_err() {
            link.close();
            continue;
        }
        link.has_become_writable.set(true);
        if link.send() {
            break;
        }
        tokio::task::yield_now().await;
    }
    link.sender.is_blocked.set(false);
}
