//! The writes that a node has yet to ship. Batches are sent with a sliding window, and resent by go-back-N.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::Hlc;
use parking_lot::Mutex;

use super::batch::encode_batch;
use crate::node::NodeId;
use crate::time::MonoMicros;

/// The default limit on the queued bytes for each datacenter.
pub const QUEUE_BYTES_DEFAULT: usize = 32 << 20;
/// A batch takes further writes while it stays below this size.
const BATCH_BYTES_TARGET: usize = 128 << 10;
/// No batch is sent while this many bytes, or batches, are unacknowledged.
const WINDOW_BYTES: usize = 2 << 20;
const WINDOW_BATCHES: usize = 256;
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// One queue for each other datacenter. Shared by a node's workers and its control plane.
#[derive(Debug)]
pub struct ShippingQueue {
    bytes_max: usize,
    compresses: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    destinations: BTreeMap<String, Destination>,
    last_gap: Hlc,
    last_attempt: u64,
}

#[derive(Debug, Default)]
struct Destination {
    batches: VecDeque<Batch>,
    queued_bytes: usize,
    sent_bytes: u64,
    retry_at: MonoMicros,
    /// The recipient of the batches in flight.
    gateway: Option<NodeId>,
}

#[derive(Debug)]
struct Batch {
    writes: Arc<Vec<u8>>,
    created_at: MonoMicros,
    /// Identifies the request that carries the batch, while one is in flight.
    attempt: Option<u64>,
}

/// The state of the queue for one datacenter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueStatus {
    /// The age of the oldest write that the datacenter has not acknowledged.
    pub lag: Duration,
    /// The size of those writes.
    pub queued_bytes: u64,
    /// The bytes that this process has sent, after compression.
    pub sent_bytes: u64,
}

impl Default for ShippingQueue {
    fn default() -> ShippingQueue {
        ShippingQueue::new(QUEUE_BYTES_DEFAULT, false)
    }
}

impl ShippingQueue {
    /// Creates a queue that holds `bytes_max` for each datacenter.
    pub fn new(bytes_max: usize, compresses: bool) -> ShippingQueue {
        ShippingQueue { bytes_max, compresses, state: Mutex::default() }
    }

    /// Appends an encoded write. Returns `false` if it does not fit.
    pub(crate) fn push(&self, datacenter: &str, write: &[u8], now: MonoMicros) -> bool {
        let destinations = &mut self.state.lock().destinations;
        let destination = match destinations.get_mut(datacenter) {
            Some(destination) => destination,
            None => destinations.entry(datacenter.into()).or_default(),
        };
        if destination.queued_bytes + write.len() > self.bytes_max {
            return false;
        }
        destination.queued_bytes += write.len();
        match destination.batches.back_mut() {
            Some(Batch { writes, attempt: None, .. }) if writes.len() + write.len() <= BATCH_BYTES_TARGET => {
                Arc::make_mut(writes).extend_from_slice(write);
            }
            last => {
                last.and_then(|last| Arc::get_mut(&mut last.writes)).into_iter().for_each(Vec::shrink_to_fit);
                destination.batches.push_back(Batch {
                    writes: Arc::new(write.into()),
                    created_at: now,
                    attempt: None,
                });
            }
        }
        true
    }

    /// The next batch to send to `gateway`, with the number to pass to [`ShippingQueue::finish`]. There is none while
    /// another gateway has earlier batches, which this one could overtake.
    pub(crate) fn next_batch(
        &self,
        datacenter: &str,
        gateway: NodeId,
        now: MonoMicros,
    ) -> Option<(u64, Vec<u8>)> {
        let (attempt, writes) = {
            let State { destinations, last_attempt, .. } = &mut *self.state.lock();
            let destination =
                destinations.get_mut(datacenter).filter(|destination| destination.retry_at <= now)?;
            let in_flight = destination.batches.iter().take_while(|batch| batch.attempt.is_some());
            let (count, bytes) =
                in_flight.fold((0, 0), |(count, bytes), batch| (count + 1, bytes + batch.writes.len()));
            if count > 0 && destination.gateway != Some(gateway) {
                return None;
            }
            destination.gateway = Some(gateway);
            let batch = destination
                .batches
                .get_mut(count)
                .filter(|_| count < WINDOW_BATCHES && bytes < WINDOW_BYTES)?;
            *last_attempt += 1;
            (*batch.attempt.insert(*last_attempt), Arc::clone(&batch.writes))
        };
        let bytes = encode_batch(&writes, self.compresses);
        self.state.lock().destinations.get_mut(datacenter)?.sent_bytes += bytes.len() as u64;
        Some((attempt, bytes))
    }

    /// Removes the batch of `attempt` if it is delivered. Otherwise it is sent again, and so are all later ones.
    pub(crate) fn finish(&self, attempt: u64, is_delivered: bool, now: MonoMicros) {
        for destination in self.state.lock().destinations.values_mut() {
            match destination
                .batches
                .iter()
                .map_while(|batch| batch.attempt)
                .position(|number| number == attempt)
            {
                Some(index) if is_delivered => {
                    destination.queued_bytes -=
                        destination.batches.remove(index).map_or(0, |batch| batch.writes.len());
                }
                Some(index) => {
                    destination.batches.range_mut(index..).for_each(|batch| batch.attempt = None);
                    destination.retry_at = now + RETRY_DELAY;
                }
                None => {}
            }
        }
    }

    /// Discards the batches for which `is_obsolete`, given the datacenter and the creation time. Returns whether there were any.
    pub(crate) fn discard(&self, is_obsolete: impl Fn(&str, MonoMicros) -> bool) -> bool {
        let mut has_discarded = false;
        for (name, destination) in &mut self.state.lock().destinations {
            while let Some(batch) =
                destination.batches.pop_front_if(|batch| is_obsolete(name, batch.created_at))
            {
                destination.queued_bytes -= batch.writes.len();
                has_discarded = true;
            }
        }
        has_discarded
    }

    /// Records that a write from before `now` may never be shipped.
    pub(crate) fn record_gap(&self, now: Hlc) {
        let last_gap = &mut self.state.lock().last_gap;
        *last_gap = now.max(*last_gap);
    }

    pub(crate) fn last_gap(&self) -> Hlc {
        self.state.lock().last_gap
    }

    /// The state of the queue for `datacenter`.
    pub fn status(&self, datacenter: &str, now: MonoMicros) -> QueueStatus {
        self.state.lock().destinations.get(datacenter).map_or_else(QueueStatus::default, |destination| {
            QueueStatus {
                lag: destination.batches.front().map_or(Duration::ZERO, |batch| now.since(batch.created_at)),
                queued_bytes: destination.queued_bytes as u64,
                sent_bytes: destination.sent_bytes,
            }
        })
    }

    /// Whether all writes have been shipped.
    pub fn is_empty(&self) -> bool {
        self.state.lock().destinations.values().all(|destination| destination.batches.is_empty())
    }
}
