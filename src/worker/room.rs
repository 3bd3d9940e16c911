//! Backpressure: new requests start only while the send queues to peers have capacity. Waiting requests
//! resume in FIFO order. To a client, this looks like a server that reads slowly.

use std::cell::Cell;

use gyre_cluster::coordinator::Ticket;
use tokio::sync::Notify;

use crate::worker::Worker;
use crate::worker::shell::link_to_fill;

/// Requests of at least this size wait while a peer's queue is long. Smaller ones overtake them, and wait
/// only if small requests themselves have filled the queue.
pub const LONG_REQUEST_BYTES: usize = 16 << 10;

/// Tasks that wait for send queue capacity.
#[derive(Debug, Default)]
pub struct Line {
    tasks: Cell<usize>,
    moves: Notify,
}

impl Worker {
    /// Waits until a value of `bytes` bytes may be sent to peers.
    pub async fn room_for(&self, bytes: usize) {
        while bytes >= LONG_REQUEST_BYTES && !self.has_room() {
            self.wait_in_line().await;
        }
    }

    /// If `ticket` is a peer's read, waits until the reply path has capacity for the record.
    pub async fn room_back(&self, ticket: Ticket) {
        while !self.has_room_back(ticket) {
            self.wait_in_line().await;
        }
    }

    /// Whether the record read for `ticket` can be sent now.
    pub fn has_room_back(&self, ticket: Ticket) -> bool {
        link_to_fill(ticket).is_none_or(|link| self.state.borrow().shell.outboxes.has_room_back(link))
    }

    /// Waits until queue capacity is worth checking again.
    async fn wait_in_line(&self) {
        self.line.tasks.set(self.line.tasks.get() + 1);
        // Otherwise only the end of an event-loop iteration would wake the timer.
        self.wake_ticker();
        self.line.moves.notified().await;
        self.line.tasks.set(self.line.tasks.get() - 1);
    }

    /// Whether any task or client is waiting for send queue capacity.
    pub fn is_anybody_in_line(&self) -> bool {
        self.line.tasks.get() > 0 || self.clients.are_in_line()
    }

    /// Resumes the waiting tasks and clients, if the send queues have capacity.
    pub fn move_line(&self) {
        if !self.is_anybody_in_line() {
            return;
        }
        // Tasks recheck the capacity themselves.
        self.line.moves.notify_waiters();
        if self.has_room() {
            self.clients.leave_line();
            self.turn_due();
        }
    }

    fn has_room(&self) -> bool {
        self.state.borrow().shell.outboxes.have_room(self.now().mono, true)
    }
}
