//! Backpressure: new requests start only while the send queues to peers have capacity. Waiting requests
//! resume in FIFO order. To a client, this looks like a server that reads slowly.

use std::cell::Cell;

use gyre_cluster::coordinator::Ticket;
use tokio::sync::Notify;

use crate::worker::Worker;
use crate::worker::shell::record_reply_link;

/// Requests of at least this size wait while a peer's queue is long. Smaller ones overtake them, and wait
/// only if small requests themselves have filled the queue.
pub const LARGE_REQUEST_BYTES: usize = 16 << 10;

/// Tasks that wait for send queue capacity.
#[derive(Debug, Default)]
pub struct BackpressureQueue {
    tasks: Cell<usize>,
    wakeup: Notify,
}

impl Worker {
    /// Waits until a value of `bytes` bytes may be sent to peers.
    pub async fn wait_for_send_capacity(&self, bytes: usize) {
        while bytes >= LARGE_REQUEST_BYTES && !self.has_send_capacity() {
            self.wait_for_wakeup().await;
        }
    }

    /// If `ticket` is a peer's read, waits until the reply path has capacity for the record.
    pub async fn wait_for_reply_capacity(&self, ticket: Ticket) {
        while !self.has_reply_capacity(ticket) {
            self.wait_for_wakeup().await;
        }
    }

    /// Whether the record read for `ticket` can be sent now.
    pub fn has_reply_capacity(&self, ticket: Ticket) -> bool {
        record_reply_link(ticket)
            .is_none_or(|link| self.state.borrow().shell.outboxes.has_reply_capacity(link))
    }

    /// Waits until queue capacity is worth checking again.
    async fn wait_for_wakeup(&self) {
        self.backpressure.tasks.set(self.backpressure.tasks.get() + 1);
        // Otherwise only the end of an event-loop iteration would wake the timer.
        self.wake_timer();
        self.backpressure.wakeup.notified().await;
        self.backpressure.tasks.set(self.backpressure.tasks.get() - 1);
    }

    /// Whether any task or client is waiting for send queue capacity.
    pub fn has_backpressured(&self) -> bool {
        self.backpressure.tasks.get() > 0 || self.clients.are_backpressured()
    }

    /// Resumes the waiting tasks and clients, if the send queues have capacity.
    pub fn resume_backpressured(&self) {
        if !self.has_backpressured() {
            return;
        }
        // Tasks recheck the capacity themselves.
        self.backpressure.wakeup.notify_waiters();
        if self.has_send_capacity() {
            self.clients.release_backpressured();
            self.schedule_tick_end();
        }
    }

    fn has_send_capacity(&self) -> bool {
        self.state.borrow().shell.outboxes.have_capacity(self.now().mono, true)
    }
}
