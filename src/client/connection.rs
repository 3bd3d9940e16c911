//! The socket of a [`Connection`]: sends its replies, enforces its output limit, and closes it.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering;
use std::time::Duration;

use gyre_cluster::time::MonoMicros;
use tokio::sync::Notify;

use crate::client::registry::BufferSizes;
use crate::client::settings::AuthState;
use crate::client::state::{Connection, Session};
use crate::config::Config;
use crate::net::{SendProgress, SocketSender, StreamWriter};
use crate::worker::Worker;

/// An empty output buffer larger than this is freed, because a node may have thousands of idle clients.
const IDLE_OUTPUT_BYTES_MAX: usize = 64 << 10;
/// The maximum time for which a reply is delayed, so that it can be sent with later replies of its pipeline.
const HOLD_DURATION_MAX: Duration = Duration::from_millis(50);

impl Connection {
    /// Creates the connection at `index` in the worker's connection table.
    pub fn new(index: u32, session: Session, writer: StreamWriter) -> Connection {
        Connection {
            index,
            session: RefCell::new(session),
            needs_flush: Cell::new(false),
            has_flush_timer: Cell::new(false),
            is_waiting_for_peers: Cell::new(false),
            sender: SocketSender::new(writer, IDLE_OUTPUT_BYTES_MAX),
            reader_wakeup: Notify::new(),
            output_tracker: RefCell::default(),
        }
    }

    /// Whether the socket is closed. Commands may still be in flight.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Closes the socket. The read task ends, and unsent replies are lost.
    pub fn close(&self) {
        self.sender.close();
        self.reader_wakeup.notify_one();
    }

    /// Whether either the client or this node has closed its side of the connection.
    pub fn has_disconnected(&self) -> bool {
        self.is_closed() || self.session.borrow().has_input_ended()
    }

    /// Makes the read task keep reading from the socket for as long as the caller holds the returned value,
    /// even if the requests that arrive cannot start yet. That is necessary because only a read reveals that
    /// the client has disconnected.
    pub fn watch_for_disconnect(&self) -> Rc<()> {
        self.wake_reader();
        Rc::clone(&self.session.borrow().disconnect_watchers)
    }

    /// Wakes the read task, so that it checks again whether it may read.
    pub fn wake_reader(&self) {
        self.reader_wakeup.notify_one();
    }

    /// Sends the ready replies without blocking. Called once per event-loop iteration.
    pub fn flush(self: &Rc<Self>, worker: &Rc<Worker>) {
        self.needs_flush.set(false);
        if self.sender.is_blocked.get() || self.is_closed() {
            return;
        }
        if self.session.borrow().pipeline.should_hold_output() {
            if !self.has_flush_timer.replace(true) {
                tokio::task::spawn_local(flush_after_delay(Rc::clone(worker), Rc::downgrade(self)));
            }
            return;
        }
        if !self.send(worker) {
            self.sender.is_blocked.set(true);
            tokio::task::spawn_local(send_remaining(Rc::clone(worker), Rc::clone(self)));
        }
    }

    /// Sends as much as the socket accepts, and returns `false` if output remains. Closes the connection if
    /// the session has finished and all its replies are sent, if the socket has failed, or if the unsent
    /// output exceeds `client-output-buffer-limit`.
    fn send(&self, worker: &Worker) -> bool {
        let mut session = self.session.borrow_mut();
        let has_more_output = session.pipeline.refill_output();
        let buffered_bytes = session.pipeline.out.len();
        let send_result = self.sender.send(&mut session.pipeline.out);
        session.pipeline.release_memory();
        if session.has_regained_reply_capacity() {
            session.connections.resume_later(self.index);
            worker.schedule_tick_end();
        }
        match send_result {
            Ok(SendProgress::Complete) => {
                session.connections.metrics.add_bytes_out(buffered_bytes);
                if !has_more_output && session.is_finished() {
                    self.close();
                }
                !has_more_output
            }
            Ok(SendProgress::Remaining(remaining_bytes)) => {
                session.connections.metrics.add_bytes_out(buffered_bytes.saturating_sub(remaining_bytes));
                self.enforce_output_limit(&session, worker.now().mono, &worker.config());
                self.is_closed()
            }
            Err(_) => {
                self.close();
                true
            }
        }
    }

    /// Whether the socket did not accept all of the output in the last send, in which case the connection is
    /// waiting for its socket to become writable.
    pub fn is_socket_full(&self) -> bool {
        self.sender.is_blocked.get() && !self.is_closed()
    }

    /// Closes the connection if its unsent output exceeds `client-output-buffer-limit`.
    pub fn enforce_output_limit(&self, session: &Session, now: MonoMicros, config: &Config) {
        let unsent_bytes = session.pipeline.unsent_bytes().saturating_sub(self.sender.sent_bytes());
        let limit = session.output_limit(config);
        if self.output_tracker.borrow_mut().exceeds_limit(unsent_bytes, limit, now) {
            let (client, is_subscriber) = (session.settings.id, session.settings.is_subscriber());
            tracing::warn!(
                client,
                is_subscriber,
                unsent_bytes,
                "closing a client: client-output-buffer-limit exceeded"
            );
            session.connections.shared.clients.output_overflow_count.fetch_add(1, Ordering::Relaxed);
            self.close();
        }
    }

    /// Copies the current buffer sizes to the connection's entry in the client registry, where CLIENT LIST
    /// reads them.
    pub fn record_buffer_sizes(&self) {
        let Session { buffer, pipeline, entry, settings, .. } = &*self.session.borrow();
        let queued_bytes = pipeline.unsent_bytes() - pipeline.out.len();
        *entry.buffer_sizes.lock() = BufferSizes {
            input_bytes: buffer.len(),
            input_free_bytes: buffer.capacity() - buffer.len(),
            output_capacity_bytes: pipeline.out.capacity(),
            unsent_bytes: pipeline.unsent_bytes().saturating_sub(self.sender.sent_bytes()),
            total_bytes: buffer.capacity() + pipeline.out.capacity() + queued_bytes,
        };
        entry.settings.lock().multi = settings.multi;
    }

    /// Whether the read task should read more from the client now.
    pub fn accepts_input(&self, config: &Config) -> bool {
        let session = self.session.borrow();
        // If the client is unauthenticated, no further input is buffered while one of its requests is waiting
        // to start.
        let is_unauthenticated = session.settings.auth_state == AuthState::Unauthenticated;
        session.accepts_input(if is_unauthenticated { 0 } else { config.client_query_buffer_limit })
    }
}

/// Sends the remaining output whenever the socket becomes writable.
async fn send_remaining(worker: Rc<Worker>, connection: Rc<Connection>) {
    while !connection.is_closed() {
        if connection.sender.writable().await.is_err() {
            connection.close();
        } else if connection.send(&worker) {
            break;
        }
        // A client that is reading a long reply is not idle.
        connection.session.borrow().entry.mark_active(worker.now().mono);
        // Yield, so that a long reply does not starve other clients.
        tokio::task::yield_now().await;
    }
    connection.sender.is_blocked.set(false);
}

/// Waits for [`HOLD_DURATION_MAX`], and then sends the replies that `connection` has delayed.
async fn flush_after_delay(worker: Rc<Worker>, connection: Weak<Connection>) {
    tokio::time::sleep(HOLD_DURATION_MAX).await;
    let Some(connection) = connection.upgrade() else { return };
    connection.has_flush_timer.set(false);
    let session = &mut *connection.session.borrow_mut();
    session.pipeline.stop_holding_output();
    session.connections.queue_for_flush(&connection);
    worker.schedule_tick_end();
}
