//! The client connections of one worker. The worker also keeps lists of the connections that need attention:
//! those that have output to flush, and those that have a waiting request to resume.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use gyre_cluster::coordinator::LinkId;
use gyre_cluster::message::RequestId;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;
use gyre_cluster::time::MonoMicros;
use gyre_cluster::tracking::{ClientId, Invalidation, WriteNotifications};
use gyre_cluster::wire::Malformed;
use gyre_executor::Executor;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use crate::client::acl::refresh;
use crate::client::channels;
use crate::client::commands::CommandContext;
use crate::client::connection::{Connection, serve};
use crate::client::connection_table::ConnectionTable;
use crate::client::http::{self, HttpState};
use crate::client::metrics::WorkerMetrics;
use crate::client::notifications;
use crate::client::registry::{AcceptedConnection, UnblockReason};
use crate::client::scripts::{Interpreters, Libraries, is_client_db};
use crate::client::session::Session;
use crate::client::settings::SessionSettings;
use crate::client::shared::SharedState;
use crate::client::tracking::{self, ClientTracking};
use crate::config::Config;
use crate::net::DetachedStream;
use crate::worker::clients::{ClientPermit, Clients, MetricsRenderer, RequestOrigin};
use crate::worker::shell::LogLimiter;
use crate::worker::{Tick, Worker};

/// The client connections of one worker, and the state that they share.
pub struct Connections {
    /// The state shared with the connections of other workers.
    pub shared: Arc<SharedState>,
    /// The counters in which this worker records its contribution to the node's statistics.
    pub metrics: WorkerMetrics,
    table: RefCell<ConnectionTable<Connection>>,
    /// Indexes of the connections that have output to flush.
    to_flush: RefCell<Vec<u32>>,
    /// Indexes of the connections whose next request could not start earlier, and should now be tried again.
    resumable: RefCell<Vec<u32>>,
    /// Wakes the task that polls for expired keys, if this worker runs it.
    expiry_poll_wakeup: Rc<Notify>,
    pub http: HttpState,
    /// Runs transactions.
    pub executor: Rc<Executor<CommandContext>>,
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
    /// The number of commands that change subscriptions, and whose tasks are spawned but have not started.
    pub(super) queued_subscription_changes: Cell<usize>,
    /// Indexes of the connections whose next request is waiting for free space in the send queues to peers,
    /// in FIFO order.
    waiting_for_peers: RefCell<Vec<u32>>,
}

impl Connections {
    /// Creates an empty set of connections for the worker with index `worker_index`.
    pub fn new(worker_index: usize, shared: Arc<SharedState>) -> Rc<Connections> {
        Rc::new(Connections {
            metrics: shared.metrics.worker(worker_index),
            executor: Executor::new(
                worker_index,
                Arc::clone(&shared.key_claims),
                Arc::clone(&shared.awaited_transactions),
            ),
            shared,
            table: RefCell::default(),
            to_flush: RefCell::default(),
            resumable: RefCell::default(),
            waiting_for_peers: RefCell::default(),
            announced_epoch: Cell::new(0),
            unconfirmed_peers: RefCell::default(),
            queued_subscription_changes: Cell::new(0),
            expiry_poll_wakeup: Rc::default(),
            http: HttpState::default(),
            http_warning_limiter: RefCell::default(),
            interpreters: Interpreters::default(),
            libraries: tokio::sync::Mutex::default(),
        })
    }

    pub fn get(&self, index: u32) -> Option<Rc<Connection>> {
        self.table.borrow().get(index)
    }

    /// The connection that `handle` identifies, unless it has been removed. A handle combines the worker's
    /// index, the connection's index in `table`, and the ID that `CLIENT ID` returns.
    fn by_handle(&self, handle: ClientId) -> Option<Rc<Connection>> {
        let (_, index, client_id) = tracking::unpack_handle(handle);
        self.get(index).filter(|connection| connection.session.borrow().settings.id == client_id)
    }

    fn all(&self) -> Vec<Rc<Connection>> {
        self.table.borrow().all()
    }

    /// Processes the requests in `connection`'s read buffer.
    pub fn process_requests(&self, worker: &Rc<Worker>, connection: &Connection) {
        worker.step(|tick| self.process_requests_in_tick(tick, connection));
        worker.end_tick_at_rmw_limit();
    }

    /// Like [`Connections::process_requests`], for a caller that already has a [`Tick`], which gives
    /// exclusive access to the worker's coordinator.
    fn process_requests_in_tick(&self, tick: &mut Tick<'_>, connection: &Connection) {
        let mut session = connection.session.borrow_mut();
        session.process_requests(tick);
        if session.waits_for_peer_capacity() && !connection.is_waiting_for_peers.replace(true) {
            self.waiting_for_peers.borrow_mut().push(connection.index);
        }
        self.queue_for_flush(connection);
    }

    /// Lets a task `complete` commands of the session at `index`, unless the connection has been removed.
    pub fn with_session(
        &self,
        worker: &Rc<Worker>,
        index: u32,
        complete: impl FnOnce(&mut Session, &mut Tick<'_>),
    ) {
        let Some(connection) = self.get(index) else { return };
        worker.step(|tick| {
            complete(&mut connection.session.borrow_mut(), tick);
            self.after_completion(&connection);
        });
    }

    /// Schedules `connection` to be flushed after one of its commands has completed. If its next request is
    /// waiting, also schedules another attempt to start that request.
    fn after_completion(&self, connection: &Connection) {
        self.queue_for_flush(connection);
        if connection.session.borrow().is_waiting() {
            self.resume_later(connection.index);
        }
    }

    /// Schedules the connection at `index` to process requests again before the event-loop iteration ends.
    /// The requests are processed in the final phase of the iteration (the *tick end*). Unless the caller
    /// knows that this phase is already scheduled, it must also call [`Worker::schedule_tick_end`].
    pub fn resume_later(&self, index: u32) {
        let resumable = &mut *self.resumable.borrow_mut();
        if resumable.last() != Some(&index) {
            resumable.push(index);
        }
    }

    fn queue_for_flush(&self, connection: &Connection) {
        if !connection.needs_flush.replace(true) {
            self.to_flush.borrow_mut().push(connection.index);
        }
    }

    /// Schedules a flush of the invalidation messages (for client-side caching) that were just added to the
    /// output of `connection`. If the connection's unsent output exceeds the memory budget, closes the
    /// connection instead. The alternative, delaying or dropping an invalidation, would leave a stale entry
    /// in the client's cache. Closing is safe, because a client discards its cache when its connection
    /// closes.
    fn flush_invalidations(&self, connection: &Connection, session: &mut Session) {
        if session.pipeline.is_over_budget() {
            tracing::warn!(
                client = session.settings.id,
                "closing a client: its unread invalidations exceed the memory budget"
            );
            self.shared.clients.output_overflow_count.fetch_add(1, Ordering::Relaxed);
            connection.close();
            session.pipeline.discard_output();
        } else {
            self.queue_for_flush(connection);
        }
    }

    fn try_accept(
        self: &Rc<Self>,
        worker: &Rc<Worker>,
        stream: DetachedStream,
        permit: ClientPermit,
    ) -> std::io::Result<()> {
        let stream = stream.attach()?;
        let (address, local_address) = (stream.socket().peer_addr()?, stream.socket().local_addr()?);
        let file_descriptor = stream.socket().as_raw_fd();
        let (config, node) = (worker.config(), worker.node());
        let mut settings = SessionSettings::new(self.shared.clients.next_id(), &config);
        settings.log_in_anonymously(&self.shared.users, &config);
        let mailbox = node.mailboxes.get(worker.index).cloned().ok_or(std::io::ErrorKind::NotFound)?;
        let accepted =
            AcceptedConnection { address, local_address, file_descriptor, mailbox, now: worker.now().mono };
        let entry = self.shared.clients.insert(settings.clone(), accepted);
        self.publish_client_count(worker);
        let (reader, writer) = stream.split();
        let connection = self.table.borrow_mut().add(|index, first_sequence| {
            entry.set_handle(tracking::client_handle(worker.index, index, settings.id));
            let session = Session::new(index, first_sequence, settings, entry, permit, Rc::clone(self));
            Connection::new(index, session, writer)
        });
        spawn_local(serve(Rc::clone(worker), connection, reader));
        Ok(())
    }

    /// Writes a RESP3-encoded pub/sub message to the subscriber `handle`. The message is sent at the end of
    /// the event-loop iteration.
    pub(super) fn deliver_message(
        &self,
        handle: ClientId,
        message: &Bytes,
        now: MonoMicros,
        config: &Config,
    ) {
        let Some(connection) = self.by_handle(handle) else { return };
        let session = &mut *connection.session.borrow_mut();
        session.deliver_message(message);
        if connection.is_socket_full() {
            connection.enforce_output_limit(session, now, config);
        }
        self.queue_for_flush(&connection);
    }

    /// Removes a closed connection. If any of its commands are still in flight, their results will be
    /// discarded.
    pub fn remove(&self, worker: &Rc<Worker>, connection: &Connection) {
        let session = connection.session.borrow();
        let handle = tracking::client_handle(worker.index, connection.index, session.settings.id);
        session.entry.unblock(UnblockReason::Disconnected);
        self.shared.tracking_table.lock().set_prefixes(handle, Vec::new());
        if session.settings.is_subscriber() {
            worker.step(|tick| channels::unsubscribe_all(tick, &self.shared, handle));
        }
        self.shared.clients.remove(session.settings.id);
        self.publish_client_count(worker);
        self.table.borrow_mut().remove(connection.index, connection, session.pipeline.next_sequence());
    }

    /// Updates the node's client count, which is reported to peers.
    fn publish_client_count(&self, worker: &Worker) {
        worker.node().client_count.store(self.shared.clients.len(), Ordering::Relaxed);
    }
}

impl Clients for Connections {
    fn start_background_tasks(self: Rc<Self>, worker: &Rc<Worker>) {
        // Worker 0 runs the control plane, so worker 1 is the first that serves clients.
        if worker.index == 1 {
            spawn_local(notifications::notify_expired(
                Rc::clone(worker),
                Arc::clone(&self.shared),
                Rc::clone(&self.expiry_poll_wakeup),
            ));
            spawn_local(refresh::run(Rc::clone(worker), Arc::clone(&self.shared)));
        }
    }

    fn accept(self: Rc<Self>, worker: &Rc<Worker>, stream: DetachedStream, permit: ClientPermit) {
        if let Err(error) = self.try_accept(worker, stream, permit) {
            tracing::debug!(%error, "a client disconnected before it was served");
        }
    }

    fn accept_http(
        self: Rc<Self>,
        worker: &Rc<Worker>,
        stream: DetachedStream,
        permit: ClientPermit,
        render_metrics: MetricsRenderer,
    ) {
        // If the socket has no peer address, the client has already disconnected.
        if let Ok(stream) = stream.attach()
            && let Ok(address) = stream.socket().peer_addr()
        {
            spawn_local(http::serve(Rc::clone(worker), self, (stream, address), permit, render_metrics));
        }
    }

    fn kill(&self, id: u64) {
        let connections = self.all();
        connections
            .iter()
            .filter(|connection| connection.session.borrow().settings.id == id)
            .for_each(|connection| connection.close());
    }

    fn users_changed(&self, worker: &Rc<Worker>) {
        for connection in self.all() {
            let session = &mut *connection.session.borrow_mut();
            if session.refresh_user(&worker.config()) {
                continue;
            }
            if session.pipeline.in_flight() > 0
                && !session.entry.is_blocked()
                && !session.settings.is_subscriber_or_monitor()
            {
                // Let the commands in flight finish before closing, so that a client that has deleted its own
                // user still receives the reply to its `ACL DELUSER`.
                session.start_closing();
            } else {
                self.shared.clients.remove(session.settings.id);
                connection.close();
            }
        }
    }

    fn deliver_outcome(
        &self,
        index: u32,
        sequence: u32,
        outcome: Outcome,
        receipt: Option<Receipt>,
        tick: &mut Tick<'_>,
    ) {
        if let Some(connection) = self.get(index) {
            connection.session.borrow_mut().complete(sequence, outcome, receipt, tick);
            self.after_completion(&connection);
        }
    }

    fn keys_changed(&self, worker: &Rc<Worker>, notification: &WriteNotifications) {
        let mut notification = notification.clone();
        notification.changes.iter_mut().for_each(|changes| changes.retain(|change| is_client_db(change.db)));
        tracking::invalidate(worker, &self.shared, None, |tracking_table| {
            tracking_table.apply_notifications(&notification, worker.now().wall)
        });
    }

    fn key_evicted(&self, worker: &Rc<Worker>, db: u8, key: &[u8]) {
        notifications::notify_evicted(worker, &self.shared, db, key);
    }

    fn invalidate(
        &self,
        worker: &Rc<Worker>,
        invalidations: &[Invalidation],
        changed_by: Option<u64>,
    ) -> Vec<(ClientId, Vec<Invalidation>)> {
        let mut redirected = Vec::new();
        for client_invalidations in invalidations.chunk_by(|previous, next| previous.client == next.client) {
            let Some(connection) =
                client_invalidations.first().and_then(|first| self.by_handle(first.client))
            else {
                continue;
            };
            let session = &mut *connection.session.borrow_mut();
            let is_own_change = changed_by == Some(session.settings.id);
            let client_invalidations: Vec<Invalidation> = client_invalidations
                .iter()
                .filter(|invalidation| session.settings.may_receive_invalidation(invalidation))
                .cloned()
                .collect();
            match &session.settings.tracking {
                _ if client_invalidations.is_empty() => {}
                None => {}
                Some(tracking) if tracking.no_loop && is_own_change => {}
                Some(ClientTracking { redirect: Some(target), .. }) => {
                    redirected.push((target.handle, client_invalidations));
                }
                Some(_) => {
                    session.send_invalidations(&client_invalidations);
                    self.flush_invalidations(&connection, session);
                }
            }
        }
        worker.schedule_tick_end();
        redirected
    }

    fn invalidate_redirected(
        &self,
        worker: &Rc<Worker>,
        handle: ClientId,
        invalidations: &[Invalidation],
    ) -> bool {
        let Some(connection) = self.by_handle(handle) else { return false };
        let session = &mut *connection.session.borrow_mut();
        session.send_redirected_invalidations(invalidations);
        self.flush_invalidations(&connection, session);
        worker.schedule_tick_end();
        true
    }

    fn redirect_broken(&self, worker: &Rc<Worker>, handle: ClientId) {
        let Some(connection) = self.by_handle(handle) else { return };
        connection.session.borrow_mut().mark_redirect_broken();
        self.queue_for_flush(&connection);
        worker.schedule_tick_end();
    }

    fn deliver_pubsub_messages(self: Rc<Self>, worker: &Rc<Worker>) {
        spawn_local(self.drain_deliveries(Rc::clone(worker)));
    }

    fn send_subscriptions(&self, tick: &mut Tick<'_>, peer: NodeId) {
        self.announce_all_subscriptions(tick, peer);
    }

    fn topology_changed(&self, worker: &Rc<Worker>) {
        worker.step(|tick| self.sync_with_ring(tick));
        self.expiry_poll_wakeup.notify_one();
    }

    fn handle_pubsub_message(
        &self,
        tick: &mut Tick<'_>,
        from: (NodeId, LinkId),
        request: RequestId,
        bytes: &[u8],
    ) -> Result<(), Malformed> {
        self.handle_pubsub_message(tick, from, request, bytes)
    }

    fn run_transaction(self: Rc<Self>, worker: &Rc<Worker>, origin: RequestOrigin, commands: &[u8]) {
        self.run_forwarded_request(worker, origin, commands);
    }

    fn link_closed(&self, worker: &Worker, link: LinkId) {
        self.shared.pubsub.lock().remove_source((worker.index, link));
    }

    fn resume(&self, tick: &mut Tick<'_>) {
        for index in self.resumable.take() {
            let Some(connection) = self.get(index).filter(|connection| !connection.is_closed()) else {
                continue;
            };
            self.process_requests_in_tick(tick, &connection);
            if connection.accepts_input(tick.config) {
                connection.wake_reader();
            }
        }
    }

    fn has_resumable_requests(&self) -> bool {
        !self.resumable.borrow().is_empty()
    }

    fn are_backpressured(&self) -> bool {
        !self.waiting_for_peers.borrow().is_empty()
    }

    fn release_backpressured(&self) {
        for index in self.waiting_for_peers.take() {
            if let Some(connection) = self.get(index) {
                connection.is_waiting_for_peers.set(false);
                self.resume_later(index);
            }
        }
    }

    fn flush(&self, worker: &Rc<Worker>) {
        let mut indexes = self.to_flush.take();
        for index in indexes.drain(..) {
            if let Some(connection) = self.get(index) {
                connection.flush(worker);
            }
        }
        // Keep the emptied vector, to reuse its allocation.
        let to_flush = &mut *self.to_flush.borrow_mut();
        if to_flush.is_empty() {
            *to_flush = indexes;
        }
    }

    fn close_timed_out(&self, now: MonoMicros, config: &Config) {
        for connection in self.all() {
            connection.record_buffer_sizes();
            let close_reason = connection.session.borrow().close_reason(now, config);
            if let Some(reason) = close_reason {
                tracing::debug!(client = %connection.session.borrow().entry.address, "closing a client: {reason}");
                connection.close();
            }
            if connection.is_socket_full() {
                connection.enforce_output_limit(&connection.session.borrow(), now, config);
            }
        }
    }

    fn stop_accepting_requests(&self) {
        self.all().iter().for_each(|connection| connection.session.borrow_mut().start_closing());
    }

    fn are_busy(&self) -> bool {
        let is_busy = |connection: &Rc<Connection>| {
            !connection.is_closed() && connection.session.borrow().pipeline.in_flight() > 0
        };
        self.http.requests_in_flight.get() > 0 || self.all().iter().any(is_busy)
    }

    fn close_all(&self) {
        self.all().iter().for_each(|connection| connection.close());
    }
}
