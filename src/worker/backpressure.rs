//! Backpressure: new requests start only while the send queues to peers and the coordinator have capacity.
//! Waiting requests resume in FIFO order. To a client, backpressure looks like a server that is slow to read
//! from the connection.

use std::cell::Cell;

use gyre_cluster::coordinator::{CompletionTag, Coordinator};
use gyre_storage::KeyRef;
use tokio::sync::Notify;

use crate::worker::shell::full_record_request_link;
use crate::worker::{TIMER_GRANULARITY, Worker};

/// A request of at least this many bytes is *large*, and waits while the send queue to any peer exceeds a
/// size limit. Smaller requests overtake the waiting large ones. A small request waits only when a queue
/// reaches a second, higher limit, which happens if small requests themselves have filled the queue.
pub const LARGE_REQUEST_BYTES: usize = 16 << 10;

/// Clients wait once the operations in flight reach the coordinator's limit divided by this number. The
/// remaining capacity is reserved for commands that have already started, and for requests from peers.
const CLIENT_OPERATIONS_DIVISOR: usize = 4;

/// Tasks that wait for send queue capacity.
#[derive(Debug, Default)]
pub struct BackpressureQueue {
    waiting_task_count: Cell<usize>,
    wakeup: Notify,
    /// Set when a client finds the coordinator busy. It is cleared only when the waiting clients are resumed,
    /// so that other clients cannot keep overtaking them.
    is_coordinator_saturated: Cell<bool>,
    remote_wait_count: Cell<usize>,
}

impl Worker {
    /// Whether `core`, which is this worker's coordinator, has capacity for new client requests.
    pub fn admits_requests(&self, core: &Coordinator) -> bool {
        let is_saturated = &self.backpressure.is_coordinator_saturated;
        is_saturated.set(is_saturated.get() || self.is_busy(core));
        !is_saturated.get()
    }

    /// The number of operations in which blocked clients wait for a key on another node. They do not count
    /// toward backpressure, which could otherwise delay the writes that unblock those clients.
    pub fn remote_wait_count(&self) -> &Cell<usize> {
        &self.backpressure.remote_wait_count
    }

    fn is_busy(&self, core: &Coordinator) -> bool {
        let limit = core.operations_max() / CLIENT_OPERATIONS_DIVISOR;
        core.unfinished_operations() >= limit + self.remote_wait_count().get()
            || core.is_at_forwarding_limit()
    }

    /// Waits until a value of `bytes` bytes may be sent to peers.
    pub async fn wait_for_send_capacity(&self, bytes: usize) {
        while bytes >= LARGE_REQUEST_BYTES && !self.has_send_capacity() {
            self.wait_for_wakeup().await;
        }
    }

    /// Waits while a transaction has [paused](Coordinator::is_write_paused) the writers of `key`.
    pub async fn wait_while_paused(&self, key: KeyRef<'_>) {
        while self.inspect(|core| core.is_write_paused(self.now().mono, || vec![key.hash64()])) {
            tokio::time::sleep(TIMER_GRANULARITY).await;
        }
    }

    /// Waits until the reply to the read tagged `completion` can be sent. Only a peer's request for a full
    /// record ever has to wait. It waits until the link that will carry the reply has capacity in its send
    /// queue.
    pub async fn wait_for_reply_capacity(&self, completion: CompletionTag) {
        while !self.has_reply_capacity(completion) {
            self.wait_for_wakeup().await;
        }
    }

    /// Whether the reply to the read tagged `completion` can be sent now. Returns `false` only if a peer has
    /// requested a full record, and the send queue that would carry the reply has no capacity.
    pub fn has_reply_capacity(&self, completion: CompletionTag) -> bool {
        full_record_request_link(completion)
            .is_none_or(|link| self.state.borrow().shell.outboxes.has_reply_capacity(link))
    }

    /// Waits for the next call of [`Worker::resume_backpressured_requests`]. The caller must then check the
    /// queue capacity again.
    async fn wait_for_wakeup(&self) {
        self.backpressure.waiting_task_count.set(self.backpressure.waiting_task_count.get() + 1);
        // The worker's timer task calls `resume_backpressured_requests`, and runs more often while any task
        // waits for capacity. Wake the timer task now, because otherwise it would notice the new waiting task
        // only at the end of the next event-loop iteration.
        self.wake_timer();
        self.backpressure.wakeup.notified().await;
        self.backpressure.waiting_task_count.set(self.backpressure.waiting_task_count.get() - 1);
    }

    /// Whether any task or client is waiting for send queue capacity.
    pub fn has_backpressured_requests(&self) -> bool {
        self.backpressure.waiting_task_count.get() > 0 || self.clients.are_backpressured()
    }

    /// Wakes the waiting tasks. If there is capacity, also resumes the waiting clients.
    pub fn resume_backpressured_requests(&self) {
        let is_saturated = &self.backpressure.is_coordinator_saturated;
        is_saturated.set(is_saturated.get() && self.inspect(|core| self.is_busy(core)));
        if !self.has_backpressured_requests() {
            return;
        }
        // Wake the tasks unconditionally, because each task checks for itself whether its send queue has
        // capacity.
        self.backpressure.wakeup.notify_waiters();
        if !is_saturated.get() && self.has_send_capacity() {
            self.clients.release_backpressured();
            self.schedule_tick_end();
        }
    }

    fn has_send_capacity(&self) -> bool {
        self.state.borrow().shell.outboxes.has_capacity(self.now().mono, true)
    }
}
