//! Request coalescing for the clients that are blocked in `XREADGROUP`.
//!
//! A stream entry is delivered to only one consumer of a group. So of a node's clients that wait for the same
//! streams in the same group, only the one that has waited longest is *active*: it waits on the streams' primaries,
//! polls, and retries. When its command ends, the next client becomes active, and looks for entries at once. An
//! `XADD` therefore wakes one client per node and group, however many are blocked.

use std::collections::HashMap;
use std::sync::Arc;

use gyre_cluster::message::Levels;
use parking_lot::Mutex;

/// What the clients in one queue have in common. If an attempt of one of them finds nothing, the attempts of the
/// others would find nothing either.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ConsumerQueueKey {
    pub db: u8,
    pub streams: Vec<Vec<u8>>,
    pub group: Vec<u8>,
    /// A client at ALL may be unable to read while a client at QUORUM can.
    pub levels: Levels,
}

/// A FIFO lock, which the active client holds.
type Queue = Arc<tokio::sync::Mutex<()>>;

/// The queues of a node, each with the number of its clients.
#[derive(Default)]
pub struct ConsumerQueues(Mutex<HashMap<ConsumerQueueKey, (Queue, usize)>>);

impl ConsumerQueues {
    /// Registers a client with the queue of `key` until the result is dropped.
    pub fn register(&self, key: ConsumerQueueKey) -> QueuedConsumer<'_> {
        let mut queues = self.0.lock();
        let (queue, client_count) = queues.entry(key.clone()).or_default();
        *client_count += 1;
        QueuedConsumer { queues: self, key, queue: Arc::clone(queue) }
    }
}

/// A client that is registered with a queue.
pub struct QueuedConsumer<'a> {
    queues: &'a ConsumerQueues,
    key: ConsumerQueueKey,
    queue: Queue,
}

impl QueuedConsumer<'_> {
    /// Waits behind the clients that have called this method earlier. The client is then active until it drops the
    /// result.
    pub async fn become_active(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.queue.lock().await
    }
}

impl Drop for QueuedConsumer<'_> {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        let (_, client_count) = queues.get_mut(&self.key).expect("a queue exists while it has clients");
        *client_count -= 1;
        if *client_count == 0 {
            queues.remove(&self.key);
        }
    }
}
