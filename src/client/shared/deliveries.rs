//! The bounded queues that carry pub/sub messages to the workers of their subscribers.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use gyre_cluster::tracking::ClientId;
use parking_lot::Mutex;

/// Publishers wait while the [`DeliveryQueues`] of all workers together hold more than this many bytes.
const QUEUED_BYTES_HIGH_WATERMARK: usize = 16 << 20;
/// A message is dropped if it would make the [`DeliveryQueues`] exceed this many bytes. This limit is needed
/// for messages that arrive from other nodes, because their publishers cannot be made to wait.
const QUEUED_BYTES_MAX: usize = 64 << 20;
/// In one iteration of its event loop, a worker delivers about this many bytes to its clients, and then
/// flushes their sockets.
const DELIVERY_BYTES_PER_TICK: usize = 1 << 20;
/// The estimated number of bytes that a message needs for framing and bookkeeping, in addition to its length.
pub const MESSAGE_OVERHEAD_BYTES: usize = 256;

/// The pending deliveries of one worker.
#[derive(Default)]
struct Queue {
    deliveries: VecDeque<Delivery>,
    /// Whether the worker is draining the queue, and so needs no wakeup for a new delivery.
    is_draining: bool,
}

/// A RESP3-encoded message and its subscribers on one worker.
pub struct Delivery {
    pub(in crate::client) message: Bytes,
    pub(in crate::client) subscribers: Vec<ClientId>,
}

impl Delivery {
    fn bytes(&self) -> usize {
        MESSAGE_OVERHEAD_BYTES + self.message.len() + size_of_val(&self.subscribers[..])
    }
}

/// One queue per worker, with the messages that are waiting for delivery to its clients.
pub struct DeliveryQueues {
    queues: Vec<Mutex<Queue>>,
    /// The total size of the deliveries in all queues.
    bytes: AtomicUsize,
    /// The number of messages that were dropped because the queue to a peer or a worker was full.
    dropped_count: AtomicU64,
}

impl DeliveryQueues {
    /// Creates one empty queue per worker.
    pub fn new(worker_count: usize) -> DeliveryQueues {
        let queues = (0..worker_count).map(|_| Mutex::default()).collect();
        DeliveryQueues { queues, bytes: AtomicUsize::new(0), dropped_count: AtomicU64::new(0) }
    }

    /// The number of messages dropped since startup.
    pub fn dropped_count(&self) -> u64 {
        self.dropped_count.load(Ordering::Relaxed)
    }

    /// Whether publishers must wait for the queues to drain.
    pub fn is_congested(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > QUEUED_BYTES_HIGH_WATERMARK
    }

    /// Whether the queues currently have room for a message of `bytes` bytes. [`DeliveryQueues::push`] can
    /// still drop the message, because other threads may fill the queues first.
    pub fn has_capacity(&self, bytes: usize) -> bool {
        let queued_bytes = self.bytes.load(Ordering::Relaxed);
        queued_bytes == 0 || queued_bytes + bytes <= QUEUED_BYTES_MAX
    }

    pub fn record_dropped_message(&self) {
        self.dropped_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Appends `delivery` to the queue of the given worker, or drops it if the queues are full. Returns
    /// whether the caller must wake the worker.
    pub fn push(&self, worker_index: usize, delivery: Delivery) -> bool {
        let (Some(queue), bytes) = (self.queues.get(worker_index), delivery.bytes()) else { return false };
        // If all queues are empty, accept even a message that is larger than the limit.
        let queued_bytes_before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if queued_bytes_before > 0 && queued_bytes_before + bytes > QUEUED_BYTES_MAX {
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.record_dropped_message();
            return false;
        }
        let mut queue = queue.lock();
        queue.deliveries.push_back(delivery);
        !std::mem::replace(&mut queue.is_draining, true)
    }

    /// Removes `subscriber` from the queued deliveries of its worker, and returns their messages in order.
    pub fn take_messages_for(&self, worker_index: usize, subscriber: ClientId) -> Vec<Bytes> {
        let Some(queue) = self.queues.get(worker_index) else { return Vec::new() };
        let messages = Vec::from_iter(queue.lock().deliveries.iter_mut().filter_map(|delivery| {
            delivery.subscribers.remove(delivery.subscribers.iter().position(|id| *id == subscriber)?);
            Some(delivery.message.clone())
        }));
        self.bytes.fetch_sub(messages.len() * size_of::<ClientId>(), Ordering::Relaxed);
        messages
    }

    /// Removes and returns the next batch of deliveries for the given worker. An empty batch tells the
    /// worker to stop draining its queue until it is woken again.
    pub fn pop_batch(&self, worker_index: usize) -> Vec<Delivery> {
        let Some(queue) = self.queues.get(worker_index) else { return Vec::new() };
        let (mut batch, mut bytes, queue) = (Vec::new(), 0, &mut *queue.lock());
        while bytes < DELIVERY_BYTES_PER_TICK
            && let Some(delivery) = queue.deliveries.pop_front()
        {
            bytes += delivery.bytes();
            batch.push(delivery);
        }
        queue.is_draining = !batch.is_empty();
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delivery(length: usize) -> Delivery {
        Delivery { message: vec![b'x'; length].into(), subscribers: vec![ClientId(1)] }
    }

    fn lengths(deliveries: &[Delivery]) -> Vec<usize> {
        deliveries.iter().map(|delivery| delivery.message.len()).collect()
    }

    #[test]
    fn a_worker_is_woken_once_and_receives_all_messages_in_order() {
        let queues = DeliveryQueues::new(2);
        assert_eq!(
            [1, 2, DELIVERY_BYTES_PER_TICK, 3].map(|length| queues.push(1, delivery(length))),
            [true, false, false, false]
        );
        assert_eq!(
            lengths(&queues.pop_batch(1)),
            [1, 2, DELIVERY_BYTES_PER_TICK],
            "a batch ends at the byte limit"
        );
        assert!(!queues.push(1, delivery(4)), "the worker is still draining its queue");
        assert_eq!(lengths(&queues.pop_batch(1)), [3, 4]);
        assert!(queues.pop_batch(1).is_empty() && queues.push(1, delivery(5)));
        assert!(!queues.push(2, delivery(1)), "there is no such worker");
        assert_eq!((lengths(&queues.pop_batch(1)), queues.bytes.load(Ordering::Relaxed)), (vec![5], 0));
    }

    #[test]
    fn a_full_queue_drops_messages_but_an_empty_queue_accepts_a_message_of_any_size() {
        let queues = DeliveryQueues::new(1);
        assert!(queues.push(0, delivery(QUEUED_BYTES_MAX * 2)) && queues.is_congested());
        assert!(!queues.push(0, delivery(1)));
        assert_eq!((queues.dropped_count(), queues.pop_batch(0).len(), queues.pop_batch(0).len()), (1, 1, 0));
        assert!(queues.push(0, delivery(1)) && !queues.is_congested());
    }
}
