//! Connects a worker's event loop to its client connections, by implementing [`Clients`]. Accepts
//! connections, reads their requests, and delivers command outcomes, cache invalidations and pub/sub messages
//! to them.

use std::future::poll_fn;
use std::io;
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gyre_cluster::coordinator::LinkId;
use gyre_cluster::message::RequestId;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;
use gyre_cluster::time::MonoMicros;
use gyre_cluster::tracking::{ClientId, Invalidation, WriteNotifications};
use gyre_cluster::wire::Malformed;
use tokio::task::spawn_local;
use tokio_util::io::poll_read_buf;

use crate::client::commands::gyre::topology::log_wait_reasons;
use crate::client::databases::is_client_db;
use crate::client::registry::{AcceptedConnection, UnblockReason};
use crate::client::settings::{ClientTracking, SessionSettings};
use crate::client::state::{Connection, Connections, Session};
use crate::client::{acl_refresh, channels, http, notifications, rpc, tracking};
use crate::config::Config;
use crate::net::{DetachedStream, StreamReader};
use crate::worker::clients::{ClientPermit, Clients, MetricsRenderer, RequestOrigin};
use crate::worker::{Tick, Worker};

/// How long a connection waits for free memory in the node's memory budget before the request that it is
/// receiving is rejected.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(5);
/// The interval at which a waiting connection checks the budget again.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Connections {
    /// Processes the requests in `connection`'s read buffer.
    fn process_requests(&self, worker: &Rc<Worker>, connection: &Connection) {
        worker.step(|tick| self.process_requests_in_tick(tick, connection));
        worker.dispatch_accumulated_work();
    }

    /// Like [`Connections::process_requests`], for a caller that already has a [`Tick`], which gives
    /// exclusive access to the worker's coordinator.
    fn process_requests_in_tick(&self, tick: &mut Tick<'_>, connection: &Connection) {
        let mut session = connection.session.borrow_mut();
        self.count_output(&mut session, |session| session.process_requests(tick));
        if session.waits_for_peer_capacity() && !connection.is_waiting_for_peers.replace(true) {
            self.waiting_for_peers.borrow_mut().push(connection.index);
        }
        self.queue_for_flush(connection);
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
        let (address, local_address) = (stream.peer_addr()?, stream.local_addr()?);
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

    /// Removes a closed connection. If any of its commands are still in flight, their results will be
    /// discarded.
    fn remove(&self, worker: &Rc<Worker>, connection: &Connection) {
        let session = connection.session.borrow();
        let handle = tracking::client_handle(worker.index, connection.index, session.settings.id);
        session.entry.unblock(UnblockReason::Disconnected);
        // Remove the prefixes that the client has registered with `CLIENT TRACKING ... BCAST`.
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
            spawn_local(notifications::expire_fields(Rc::clone(worker), Arc::clone(&self.shared)));
            spawn_local(super::commands::sentinel::watch_master(Rc::clone(worker), Arc::clone(&self.shared)));
            spawn_local(notifications::notify_expired(
                Rc::clone(worker),
                Arc::clone(&self.shared),
                Rc::clone(&self.expiry_poll_wakeup),
            ));
            spawn_local(acl_refresh::run(Rc::clone(worker), Arc::clone(&self.shared)));
            spawn_local(log_wait_reasons(Arc::clone(worker.node())));
            spawn_local(rpc::fetch_topology(Rc::clone(worker)));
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
            && let Ok(address) = stream.peer_addr()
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
            // The connection stays open unless its user was deleted or has lost a permission that it needs.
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
            let complete = |session: &mut Session| session.complete(sequence, outcome, receipt, tick);
            self.count_output(&mut connection.session.borrow_mut(), complete);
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

    fn delete_expired_fields(&self, worker: &Rc<Worker>, fields: gyre_storage::DueFields) {
        tokio::task::spawn_local(notifications::delete_expired_fields(
            Rc::clone(worker),
            Arc::clone(&self.shared),
            fields,
        ));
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
        // The topology includes the cluster-wide settings, so `expired` events may have been enabled.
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

    fn unflushed_bytes(&self) -> usize {
        self.unflushed_bytes.get()
    }

    fn flush(&self, worker: &Rc<Worker>) {
        self.unflushed_bytes.set(0);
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
        self.http.requests_in_flight.get() > 0
            || self.forwarded_request_count.get() > 0
            || self.all().iter().any(is_busy)
    }

    fn close_all(&self) {
        self.all().iter().for_each(|connection| connection.close());
    }
}

/// Reads requests until the connection closes. If the client shuts down its sending side, the connection
/// closes after its last reply has been sent.
async fn serve(worker: Rc<Worker>, connection: Rc<Connection>, mut reader: StreamReader) {
    let connections = Rc::clone(&connection.session.borrow().connections);
    while !connection.is_closed() {
        if !connection.accepts_input(&worker.config()) {
            connection.reader_wakeup.notified().await;
            continue;
        }
        if !wait_for_memory(&worker, &connection).await {
            // The request is rejected with an out-of-memory error. But if the client's earlier requests are
            // still waiting to start, the client may be blocked in a write to its socket, trying to send more
            // requests, and would then never read that error. Close the connection at once in that case.
            if connection.session.borrow().is_waiting() {
                connection.close();
            }
            connection.session.borrow_mut().reject_input();
            connections.process_requests(&worker, &connection);
            continue;
        }
        match read_some(&connection, &mut reader).await {
            _ if connection.is_closed() => {}
            Ok(0) => {
                connection.session.borrow_mut().end_input();
                connections.process_requests(&worker, &connection);
            }
            Ok(bytes) => {
                connections.metrics.add_bytes_in(bytes);
                connection.session.borrow_mut().on_input();
                connections.process_requests(&worker, &connection);
                // Each read of an upload writes to a file, and the runtime allows over a hundred reads in a row.
                if connection.session.borrow().upload.is_some() {
                    tokio::task::yield_now().await;
                }
            }
            Err(_) => connection.close(),
        }
    }
    connections.remove(&worker, &connection);
}

/// Reserves buffer space for the next read. While the memory budget is exhausted, this function waits and
/// nothing is read from the socket, which slows the client down. Returns `false` if the connection closes or
/// [`MEMORY_WAIT_MAX`] passes first.
async fn wait_for_memory(worker: &Worker, connection: &Connection) -> bool {
    let mut waiting_since = None;
    while connection.session.borrow_mut().reserve_input().is_err() {
        let now = worker.now().mono;
        if connection.is_closed() || now.since(*waiting_since.get_or_insert(now)) > MEMORY_WAIT_MAX {
            return false;
        }
        tokio::time::sleep(MEMORY_POLL_INTERVAL).await;
    }
    true
}

async fn read_some(connection: &Connection, reader: &mut StreamReader) -> io::Result<usize> {
    poll_fn(|cx| {
        let mut session = connection.session.borrow_mut();
        poll_read_buf(Pin::new(&mut *reader), cx, &mut session.buffer)
    })
    .await
}
