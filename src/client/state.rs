//! The data types for a worker's client connections and running commands. Most of their methods are in other
//! modules of [`super`].
//!
//! These types share a module because they refer to each other: [`Connections`] holds each [`Connection`]
//! with its [`Session`], a session creates a [`CommandContext`] for each task, and both refer back to
//! `Connections`.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use gyre_cluster::message::Levels;
use gyre_cluster::node::NodeId;
use gyre_cluster::pubsub::SubscriptionKind;
use gyre_cluster::time::MonoMicros;
use gyre_cluster::tracking::Invalidation;
use gyre_commands::footprint::Footprint;
use gyre_executor::{Executor, Request, RmwChain, Transaction};
use gyre_protocol::{Parser, Reply, Reservation, Resp, Writer};
use gyre_storage::UnixMillis;
use smallvec::SmallVec;
use tokio::sync::{Mutex, Notify};

use crate::client::acknowledgments::Acknowledgments;
use crate::client::acl::UserId;
use crate::client::connection_table::ConnectionTable;
use crate::client::metrics::WorkerMetrics;
use crate::client::pipeline::Pipeline;
use crate::client::registry::{ClientEntry, UnblockReason};
use crate::client::script_state::{Interpreters, Libraries};
use crate::client::settings::{MultiQueue, MultiState, SessionSettings};
use crate::client::shared::SharedState;
use crate::client::shared::reply_cursors::UncommittedCursor;
use crate::client::slowlog::ArgumentQueue;
use crate::client::spilled_argument::Upload;
use crate::net::SocketSender;
use crate::worker::Worker;
use crate::worker::clients::ClientPermit;
use crate::worker::shell::LogLimiter;

/// The client connections of one worker, and the state that they share.
pub struct Connections {
    /// The state shared with the connections of other workers.
    pub shared: Arc<SharedState>,
    /// The counters in which this worker records its contribution to the node's statistics.
    pub metrics: WorkerMetrics,
    pub(super) table: RefCell<ConnectionTable<Connection>>,
    /// Indexes of the connections that have output to flush.
    pub(super) to_flush: RefCell<Vec<u32>>,
    /// See [`Clients::unflushed_bytes`](crate::worker::clients::Clients::unflushed_bytes).
    pub(super) unflushed_bytes: Cell<usize>,
    /// Indexes of the connections whose next request could not start earlier, and should now be tried again.
    pub(super) resumable: RefCell<Vec<u32>>,
    /// Wakes the task that polls for expired keys, if this worker runs it.
    pub(super) expiry_poll_wakeup: Rc<Notify>,
    pub http: HttpState,
    pub executor: Rc<Executor<CommandContext>>,
    /// The number of transaction requests in progress that other nodes or workers have forwarded.
    pub(super) forwarded_request_count: Cell<usize>,
    /// Limits the commands that wait for a disk thread or for their result to be collected. Finished replies would
    /// otherwise pile up in memory, and queued commands would delay the disk reads of other keys.
    pub(super) offload_permits: tokio::sync::Semaphore,
    /// The Lua interpreters that run scripts.
    pub interpreters: Interpreters,
    /// This worker's cached copy of the function libraries that clients have loaded with `FUNCTION LOAD`.
    pub libraries: tokio::sync::Mutex<Rc<Libraries>>,
    /// Rate-limits the warning about HTTP requests on the RESP port.
    pub http_warning_limiter: RefCell<LogLimiter>,
    /// The epoch of the ring at the time when this worker last sent its clients' pub/sub subscriptions to its
    /// peers.
    pub(super) announced_epoch: Cell<u64>,
    /// The peers to which this worker has resent the full list of its clients' subscriptions, and which have
    /// not yet confirmed that they have applied that list.
    pub(super) unconfirmed_peers: RefCell<BTreeSet<NodeId>>,
    /// Indexes of the connections whose next request is waiting for free space in the send queues to peers,
    /// in FIFO order.
    pub(super) waiting_for_peers: RefCell<Vec<u32>>,
}

/// The state that the HTTP connections of one worker share.
#[derive(Default)]
pub struct HttpState {
    pub requests_in_flight: Cell<usize>,
    /// Held while metrics are rendered, so that the worker renders them for only one request at a time.
    pub(super) render_lock: Arc<Mutex<()>>,
}

/// A client connection of this worker.
pub struct Connection {
    /// The connection's index in the worker's connection table.
    pub index: u32,
    pub session: RefCell<Session>,
    /// Whether the connection is on the worker's list of connections that have output to flush.
    pub needs_flush: Cell<bool>,
    /// Whether a timer is running that limits how long replies are held back to be sent together.
    pub(super) has_flush_timer: Cell<bool>,
    /// Whether the connection is on the worker's list of connections whose next request is waiting for free
    /// space in the send queues to peers.
    pub is_waiting_for_peers: Cell<bool>,
    pub(super) sender: SocketSender,
    /// Wakes the task that reads the socket, after it has paused because the session accepted no input.
    pub(super) reader_wakeup: Notify,
    pub(super) output_tracker: RefCell<OutputLimitTracker>,
}

/// Checks a client's unread output against the hard and soft limits of `client-output-buffer-limit`.
#[derive(Debug, Default)]
pub struct OutputLimitTracker {
    /// The time at which the output rose above the soft limit; `None` while it is within that limit.
    pub(super) above_soft_limit_since: Option<MonoMicros>,
}

/// One client connection, without its socket.
pub struct Session {
    /// The session's index in the worker's connection table. It is also part of each [tag](Session::tag), the
    /// ID under which the coordinator reports a command's outcome.
    pub(super) index: u32,
    pub settings: SessionSettings,
    /// The session's entry in the client registry, which other workers can read.
    pub entry: Arc<ClientEntry>,
    /// Counts the client toward the connection limit until the session and all its tasks have ended.
    pub(super) permit: Rc<ClientPermit>,
    /// All connections of the worker that runs this session.
    pub connections: Rc<Connections>,
    /// Received bytes that have not been processed yet.
    pub buffer: BytesMut,
    /// Commands in flight, and unsent replies.
    pub pipeline: Pipeline,
    /// The arguments of the commands in flight, for the slow log.
    pub(super) arguments: ArgumentQueue,
    pub(super) parser: Parser,
    /// How many more bytes the parser needs for the incomplete request in the buffer.
    pub(super) missing_bytes: usize,
    /// The share of the node's memory budget that is reserved for buffered and queued requests.
    pub(super) input_memory: Reservation,
    /// The length of the request at the front of the buffer, if it has been parsed but cannot start yet.
    pub(super) parsed_request_bytes: Option<usize>,
    /// A large request that has not started yet. It is split off `buffer` to avoid copying its arguments.
    pub(super) large_request: Option<Bytes>,
    /// The spilled argument of the next request.
    pub(super) upload: Option<Box<Upload>>,
    /// What the next request is waiting for, if anything.
    pub(super) waiting_for: Option<WaitingFor>,
    /// The sequence number of the latest `CLIENT TRACKING` or command that changes subscriptions.
    pub(super) last_subscription_change: Option<u32>,
    /// Whether `buffer` holds a [queued subscription](crate::client::shared::queued_subscriptions). `None` if it
    /// has not been searched for one since input last arrived.
    pub(super) has_queued_subscription: Option<bool>,
    /// When the session first dispatched a `PUBLISH` since input last arrived.
    pub(super) first_publish_at: Option<MonoMicros>,
    /// The read-modify-writes that later requests in the read buffer may still join.
    pub(super) open_chains: Vec<OpenChain>,
    /// The transactions that later requests in the read buffer may still join.
    pub(super) open_request: Option<OpenRequest>,
    /// The number of upcoming requests whose keys have been [prefetched](Session::prefetch_keys).
    pub(super) prefetched_requests: usize,
    /// The queued commands and watched keys for the next EXEC.
    pub queue: MultiQueue,
    /// When EXEC starts, `settings.multi` and `queue` are moved here. `None` if no MULTI preceded the EXEC.
    pub running_exec: Option<(MultiState, Transaction)>,
    /// The replica acknowledgments of this client's writes, for WAIT.
    pub acknowledgments: Acknowledgments,
    /// Each command that [watches for a disconnect](Connection::watch_for_disconnect)
    /// holds a clone of this `Rc`, so the reference count shows whether any command is watching.
    pub(super) disconnect_watchers: Rc<()>,
    /// Whether the client has shut down its sending side. Requests already received still get replies.
    pub(super) input_ended: bool,
    /// Whether the session accepts no more requests, as after QUIT or a protocol error, or during shutdown.
    pub(super) is_closing: bool,
}

/// What a session's next request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitingFor {
    /// The completion of conflicting commands in flight. The client need not do anything to end this wait.
    Commands,
    /// Space in the reply buffer. The wait can be long: some clients read only after sending all requests.
    ReplyCapacity,
    /// Capacity in the send queues to peers, or in the coordinator for more operations (backpressure).
    Backpressure,
}

impl Session {
    /// Creates a session whose sequence numbers start at `first_sequence`.
    pub fn new(
        index: u32,
        first_sequence: u32,
        settings: SessionSettings,
        entry: Arc<ClientEntry>,
        permit: ClientPermit,
        connections: Rc<Connections>,
    ) -> Session {
        let budget = &connections.shared.memory_budget;
        Session {
            pipeline: Pipeline::starting_at(first_sequence, budget.reservation()),
            input_memory: budget.reservation(),
            index,
            settings,
            entry,
            permit: Rc::new(permit),
            connections,
            buffer: BytesMut::new(),
            arguments: ArgumentQueue::default(),
            parser: Parser::new(),
            missing_bytes: 0,
            parsed_request_bytes: None,
            large_request: None,
            upload: None,
            waiting_for: None,
            last_subscription_change: None,
            has_queued_subscription: None,
            first_publish_at: None,
            open_chains: Vec::new(),
            open_request: None,
            prefetched_requests: 0,
            queue: MultiQueue::default(),
            running_exec: None,
            acknowledgments: Acknowledgments::default(),
            disconnect_watchers: Rc::default(),
            input_ended: false,
            is_closing: false,
        }
    }

    /// Whether any of the node's memory budget is reserved for this connection's requests or replies.
    pub fn holds_memory(&self) -> bool {
        self.input_memory.bytes() > 0 || self.pipeline.holds_memory()
    }

    /// Whether the next request is waiting.
    pub fn is_waiting(&self) -> bool {
        self.waiting_for.is_some()
    }

    /// Whether the next request is waiting for [`WaitingFor::Backpressure`].
    pub fn waits_for_peer_capacity(&self) -> bool {
        self.waiting_for == Some(WaitingFor::Backpressure)
    }

    /// Whether the next request was waiting for space in the reply buffer, and there is space now.
    pub fn has_regained_reply_capacity(&self) -> bool {
        self.waiting_for == Some(WaitingFor::ReplyCapacity) && self.pipeline.has_capacity()
    }

    /// Whether to read more from the client. Reading normally stops while the next request waits. It
    /// continues if the reply buffer is full, because the client might send all its requests before it reads
    /// a reply. It also continues during a blocking command or a slow script, because only a read detects a
    /// disconnect. In both cases, reading stops once `buffer_bytes_max` bytes are buffered.
    pub fn accepts_input(&self, buffer_bytes_max: usize) -> bool {
        let keeps_reading = |waiting_for| {
            waiting_for == WaitingFor::ReplyCapacity
                || self.entry.is_blocked()
                || Rc::strong_count(&self.disconnect_watchers) > 1
        };
        let may_read = self
            .waiting_for
            .is_none_or(|waiting_for| keeps_reading(waiting_for) && self.buffer.len() < buffer_bytes_max);
        !self.is_closing && !self.input_ended && may_read
    }

    /// Whether at least `buffer_bytes_max` bytes of requests are buffered, and none of those requests can
    /// start until the client reads some replies.
    pub fn is_input_full(&self, buffer_bytes_max: usize) -> bool {
        self.waiting_for == Some(WaitingFor::ReplyCapacity) && self.buffer.len() >= buffer_bytes_max
    }

    /// Whether the client has shut down its sending side.
    pub fn has_input_ended(&self) -> bool {
        self.input_ended
    }

    /// Whether all commands have completed, and no more will start.
    pub fn is_finished(&self) -> bool {
        (self.is_closing || self.input_ended && self.waiting_for.is_none()) && self.pipeline.in_flight() == 0
    }

    /// Sends the client an out-of-band push message. Does nothing in RESP2, which has no push messages.
    pub fn send_push(&mut self, push: &Reply) {
        let resp = self.settings.resp;
        if resp == Resp::Three {
            self.pipeline.write_push(|out| push.write(&mut Writer::new(out, resp)));
        }
    }

    /// Whether the reply to a subscription change has yet to be sent. Until it is, only further subscription
    /// changes start, and pub/sub messages are queued behind the pending replies.
    pub fn is_changing_subscriptions(&self) -> bool {
        self.last_subscription_change.is_some_and(|sequence| self.pipeline.is_reply_pending(sequence))
    }

    /// Sends the client a RESP3-encoded pub/sub message. Drops the message if the client has no subscription
    /// left, because a RESP2 client would mistake it for the reply to its next command.
    pub fn deliver_message(&mut self, message: &Bytes) {
        if self.settings.is_subscriber() {
            self.pipeline.write_message(message, self.settings.resp, self.is_changing_subscriptions());
        }
    }

    /// Stops accepting requests. Commands in flight still complete.
    pub fn start_closing(&mut self) {
        self.is_closing = true;
    }

    /// Records that the client has shut down its sending side.
    pub fn end_input(&mut self) {
        self.input_ended = true;
        self.entry.unblock(UnblockReason::Disconnected);
    }
}

/// Commands on one key that have entered the pipeline, but have not been passed to the coordinator yet. They
/// will run as a single read-modify-write (a *chain*).
pub struct OpenChain {
    pub(super) chain: RmwChain,
    pub(super) first_sequence: u32,
    pub(super) last_sequence: u32,
}

/// Consecutive transactions that have entered the pipeline, but have not been passed to the executor yet.
pub struct OpenRequest {
    pub(super) cx: CommandContext,
    pub(super) request: Request,
    /// The sequence number of each transaction.
    pub(super) sequences: SmallVec<u32, 4>,
    /// The estimated memory use of the transactions.
    pub(super) bytes: usize,
    /// The number of commands in flight just after the last transaction was added. If the pipeline's count
    /// differs, another command has started since, so no further transaction may join.
    pub(super) in_flight: usize,
}

/// The context of one executing command.
#[derive(Clone)]
pub struct CommandContext {
    pub(super) worker: Rc<Worker>,
    pub(super) connections: Rc<Connections>,
    /// The index of the client's connection in `connections`.
    pub(super) connection_index: u32,
    /// The client's ID. It distinguishes the client's connection from a later connection that reuses the same
    /// `connection_index`.
    pub(super) client_id: u64,
    pub(super) db: Cell<u8>,
    pub(super) levels: Levels,
    /// Whether the client caches what the command reads.
    pub(super) is_result_cached: bool,
    /// Whether the client's invalidations are redirected to another connection.
    pub(super) redirects_invalidations: bool,
    pub(super) effects: Rc<CommandEffects>,
    /// The transaction that the command is part of, if any.
    pub(super) transaction: Option<Rc<Attempt>>,
    /// Whether the command was queued by `MULTI`.
    pub(super) is_in_multi: bool,
    /// The node of the client, if that node has forwarded the command's transaction.
    pub(super) forwarded_by: Option<NodeId>,
    /// Whether a script called the command.
    pub(super) is_from_script: bool,
    /// The user that runs the command, or `None` if the command needs no authorization because the node
    /// itself issued it. The user's ACL rules are looked up again for each permission check.
    pub(super) user: Cell<Option<UserId>>,
    /// The ID of the [`Request`] that the command is part of, or 0 outside a transaction.
    pub(super) request_id: u64,
    /// Whether the transaction collects the keys that it changes, to invalidate client-side caches.
    pub(super) needs_changed_keys: bool,
    /// Whether the command may return a [`Reply::Deferred`](gyre_protocol::Reply::Deferred).
    pub(super) accepts_deferred_reply: bool,
    /// Set if the command may send its reply in pieces.
    pub(super) reply_position: Option<ReplyPosition>,
}

/// Where the reply of a command in flight belongs.
#[derive(Clone, Copy)]
pub struct ReplyPosition {
    pub(super) connection_index: u32,
    /// The command's sequence number on that connection.
    pub(super) sequence: u32,
}

/// The side effects that a command accumulates. All copies of the command's context share one instance.
#[derive(Default)]
pub struct CommandEffects {
    /// Invalidations for keys that may have changed while the command was reading them. They are sent with
    /// the reply, so that the client does not cache a stale value.
    pub(super) invalidations: RefCell<Vec<Invalidation>>,
    /// The receipts of the command's writes, which tell `WAIT` how many nodes have acknowledged each write.
    /// They are collected here only if the client's connection is not on this worker.
    pub(super) acknowledgments: RefCell<Acknowledgments>,
    /// The keys that the client's transactions may have changed, each with its database. They are invalidated
    /// on the client's node after the commit.
    pub(super) changed_keys: RefCell<BTreeSet<(u8, Vec<u8>)>>,
    /// The time at which the command's first read outside a transaction has stopped [its clock](CommandContext::now).
    pub(super) first_read_at: Cell<Option<UnixMillis>>,
}

/// One optimistic execution of a batch of transactions on this node. Each retry is a new attempt.
pub type Attempt = gyre_executor::Attempt<AttemptState>;

/// The server-specific state of an [`Attempt`].
#[derive(Default)]
pub struct AttemptState {
    /// Charges the read set, write set, replies and pub/sub messages to the node's memory budget.
    pub(super) footprint: Footprint,
    pub(super) reply_cursors: RefCell<Vec<UncommittedCursor>>,
    pub(super) messages: RefCell<Vec<PendingMessage>>,
    /// The other nodes whose clients have run a script that has published one of the `messages`.
    pub(super) script_publisher_nodes: RefCell<BTreeSet<NodeId>>,
    /// The function libraries, which are read once for all transactions of the attempt.
    pub libraries: OnceCell<Rc<Libraries>>,
}

/// A pub/sub message that is published after the commit.
pub struct PendingMessage {
    /// The ID of the request that has produced the message.
    pub(super) request_id: u64,
    pub(super) kind: SubscriptionKind,
    pub(super) channel: Vec<u8>,
    pub(super) message: Vec<u8>,
}
