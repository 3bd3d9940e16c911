//! The client connections of one worker. The worker also keeps lists of the connections that need attention:
//! those that have output to flush, and those that have a waiting request to resume.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use gyre_cluster::time::MonoMicros;
use gyre_cluster::tracking::ClientId;
use gyre_executor::Executor;

use crate::client::script_state::Interpreters;
use crate::client::shared::SharedState;
use crate::client::state::{Connection, Connections, HttpState, Session};
use crate::client::tracking;
use crate::config::Config;
use crate::worker::disk::DISK_THREADS_MAX;
use crate::worker::{Tick, Worker};

impl Connections {
    /// Creates an empty set of connections for the worker with index `worker_index`.
    pub fn new(worker_index: usize, shared: Arc<SharedState>) -> Rc<Connections> {
        Rc::new(Connections {
            metrics: shared.metrics.worker(worker_index),
            executor: Executor::new(
                worker_index,
                Arc::clone(&shared.key_latches),
                Arc::clone(&shared.awaited_transactions),
            ),
            shared,
            table: RefCell::default(),
            to_flush: RefCell::default(),
            unflushed_bytes: Cell::default(),
            resumable: RefCell::default(),
            waiting_for_peers: RefCell::default(),
            announced_epoch: Cell::new(0),
            forwarded_request_count: Cell::new(0),
            unconfirmed_peers: RefCell::default(),
            expiry_poll_wakeup: Rc::default(),
            http: HttpState::default(),
            http_warning_limiter: RefCell::default(),
            offload_permits: tokio::sync::Semaphore::new(DISK_THREADS_MAX),
            interpreters: Interpreters::default(),
            libraries: tokio::sync::Mutex::default(),
        })
    }

    pub fn get(&self, index: u32) -> Option<Rc<Connection>> {
        self.table.borrow().get(index)
    }

    /// The connection that `handle` identifies, unless it has been removed. A handle combines the worker's
    /// index, the connection's index in `table`, and the ID that `CLIENT ID` returns.
    pub fn by_handle(&self, handle: ClientId) -> Option<Rc<Connection>> {
        let (_, index, client_id) = tracking::unpack_handle(handle);
        self.get(index).filter(|connection| connection.session.borrow().settings.id == client_id)
    }

    pub fn all(&self) -> Vec<Rc<Connection>> {
        self.table.borrow().all()
    }

    /// Calls `complete` with the session at `index`, so that a task can complete its commands. Does nothing
    /// if the connection has been removed.
    pub fn with_session(
        &self,
        worker: &Rc<Worker>,
        index: u32,
        complete: impl FnOnce(&mut Session, &mut Tick<'_>),
    ) {
        let Some(connection) = self.get(index) else { return };
        worker.step(|tick| {
            self.count_output(&mut connection.session.borrow_mut(), |session| complete(session, tick));
            self.after_completion(&connection);
        });
    }

    /// Runs `work`, and adds the replies that it has encoded to the unflushed bytes.
    pub(super) fn count_output(&self, session: &mut Session, work: impl FnOnce(&mut Session)) {
        let bytes_before = session.pipeline.out.len();
        work(session);
        self.unflushed_bytes.update(|bytes| bytes + session.pipeline.out.len().saturating_sub(bytes_before));
    }

    /// Schedules `connection` to be flushed after one of its commands has completed. If its next request is
    /// waiting, also schedules another attempt to start that request.
    pub fn after_completion(&self, connection: &Connection) {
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

    pub fn queue_for_flush(&self, connection: &Connection) {
        if !connection.needs_flush.replace(true) {
            self.to_flush.borrow_mut().push(connection.index);
        }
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
}
