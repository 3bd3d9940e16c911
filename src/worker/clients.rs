//! The worker's interface to client connections. The worker does not parse or interpret commands. It
//! identifies a connection by its index in the worker's connection table, and a command by its sequence
//! number on that connection.

use std::rc::Rc;
use std::sync::Arc;

use gyre_cluster::coordinator::LinkId;
use gyre_cluster::message::RequestId;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;
use gyre_cluster::time::MonoMicros;
use gyre_cluster::tracking::{ClientId, Invalidation, WriteNotifications};
use gyre_cluster::wire::Malformed;
use tokio::sync::oneshot;

use crate::config::Config;
use crate::net::DetachedStream;
use crate::worker::{Tick, Worker};

/// A permit for one RESP or HTTP connection. A node limits the number of its connections by counting the
/// permits.
///
/// A connection holds its permit from `accept` until its socket is closed and its last command has ended.
/// Otherwise, clients that disconnect while their commands are still waiting could tie up file descriptors
/// and memory without limit.
pub struct ClientPermit {
    _guard: Arc<()>,
}

/// Counts the connections that share one limit.
#[derive(Default)]
pub struct ClientPermits(Arc<()>);

impl ClientPermits {
    /// Returns a new permit, which counts toward the limit until it is dropped.
    pub fn acquire(&self) -> ClientPermit {
        ClientPermit { _guard: Arc::clone(&self.0) }
    }

    /// The number of permits in use. This includes the permits of accepted connections that no worker serves
    /// yet, and of closed connections whose commands are still running.
    pub fn in_use(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

/// A function that renders the node's metrics in the Prometheus text format.
pub type MetricsRenderer = Arc<dyn Fn() -> String + Send + Sync>;

/// The origin of a request to run commands on this worker.
pub enum RequestOrigin {
    /// Another node.
    Peer { link: LinkId, request: RequestId },
    /// Another worker of this node.
    Worker(oneshot::Sender<Vec<u8>>),
}

/// A worker's client connections.
pub trait Clients {
    /// Starts the background tasks that exist once per node: keyspace notifications for expired keys, and the
    /// refresh of ACL users. Only one worker runs these tasks, so on the other workers this method does
    /// nothing.
    fn start_background_tasks(self: Rc<Self>, worker: &Rc<Worker>);

    /// Takes ownership of a new RESP connection.
    fn accept(self: Rc<Self>, worker: &Rc<Worker>, stream: DetachedStream, permit: ClientPermit);

    /// Takes ownership of a new HTTP connection.
    fn accept_http(
        self: Rc<Self>,
        worker: &Rc<Worker>,
        stream: DetachedStream,
        permit: ClientPermit,
        render_metrics: MetricsRenderer,
    );

    /// Closes the connection of client `id`.
    fn kill(&self, id: u64);

    /// Handles a change of the ACL users: applies the new rules to all connections, and closes the
    /// connections whose user was deleted.
    fn users_changed(&self, worker: &Rc<Worker>);

    /// Delivers the outcome of command `sequence` to the connection at index `connection_index`. For a write,
    /// `receipt` describes how far the write has been replicated.
    fn deliver_outcome(
        &self,
        connection_index: u32,
        sequence: u32,
        outcome: Outcome,
        receipt: Option<Receipt>,
        tick: &mut Tick<'_>,
    );

    /// Processes notifications of changed keys, for client-side caching.
    fn keys_changed(&self, worker: &Rc<Worker>, changes: &WriteNotifications);

    /// Publishes the keyspace notification for a key that this node evicted.
    fn key_evicted(&self, worker: &Rc<Worker>, db: u8, key: &[u8]);

    /// Deletes expired hash fields, and publishes their keyspace notifications.
    fn delete_expired_fields(&self, worker: &Rc<Worker>, fields: gyre_storage::DueFields);

    /// Sends invalidation messages for client-side cache entries to this worker's clients, in order.
    /// `changed_by` is the ID of the client that changed the keys. If a client uses
    /// `CLIENT TRACKING REDIRECT`, this method does not send that client's invalidations. Instead it returns
    /// them, together with the client to which they are redirected.
    fn invalidate(
        &self,
        worker: &Rc<Worker>,
        invalidations: &[Invalidation],
        changed_by: Option<u64>,
    ) -> Vec<(ClientId, Vec<Invalidation>)>;

    /// Sends `invalidations`, which another client has redirected, to the client `target`. Returns whether
    /// `target` is still connected.
    fn invalidate_redirected(
        &self,
        worker: &Rc<Worker>,
        target: ClientId,
        invalidations: &[Invalidation],
    ) -> bool;

    /// Notifies `client` that the connection to which it redirects its invalidations has closed.
    fn redirect_broken(&self, worker: &Rc<Worker>, client: ClientId);

    /// Delivers pending pub/sub messages to this worker's subscribers.
    fn deliver_pubsub_messages(self: Rc<Self>, worker: &Rc<Worker>);

    /// Sends this worker's pub/sub subscriptions to the newly connected `peer`.
    fn send_subscriptions(&self, tick: &mut Tick<'_>, peer: NodeId);

    /// Handles a topology change, after which this worker's pub/sub subscriptions may have to be announced to
    /// a different set of nodes.
    fn topology_changed(&self, worker: &Rc<Worker>);

    /// Handles a [pub/sub](gyre_cluster::pubsub) message. `from` is the node that sent the message, and the
    /// link on which it arrived.
    ///
    /// # Errors
    /// The message is malformed.
    fn handle_pubsub_message(
        &self,
        tick: &mut Tick<'_>,
        from: (NodeId, LinkId),
        request: RequestId,
        bytes: &[u8],
    ) -> Result<(), Malformed>;

    /// Runs `commands` as one transaction, and sends the reply to `origin`: the node or worker that has
    /// forwarded the commands on behalf of one of its clients.
    fn run_transaction(self: Rc<Self>, worker: &Rc<Worker>, origin: RequestOrigin, commands: &[u8]);

    /// Handles the closing of the peer connection `link`: removes the pub/sub subscriptions that the peer
    /// announced on it.
    fn link_closed(&self, worker: &Worker, link: LinkId);

    /// Resumes the connections that had to wait, for example because of backpressure, and that may now
    /// process further requests.
    fn resume(&self, tick: &mut Tick<'_>);

    /// Whether there are requests to [resume](Clients::resume).
    fn has_resumable_requests(&self) -> bool;

    /// Whether any requests are held back by backpressure from the peer connections.
    fn are_backpressured(&self) -> bool;

    /// Releases the requests held back by backpressure, so that they can [resume](Clients::resume).
    fn release_backpressured(&self);

    /// The size of the replies that have been encoded since the last [flush](Clients::flush), in bytes.
    fn unflushed_bytes(&self) -> usize;

    /// Sends the replies that are ready, without blocking. Called at the end of an event-loop iteration.
    fn flush(&self, worker: &Rc<Worker>);

    /// Closes connections that have exceeded a time limit, such as the limit on the time to authenticate.
    fn close_timed_out(&self, now: MonoMicros, config: &Config);

    /// Stops accepting new requests.
    fn stop_accepting_requests(&self);

    /// Whether any commands are in progress.
    fn are_busy(&self) -> bool;

    /// Closes all connections.
    fn close_all(&self);
}
