//! The writes that a node has yet to ship. Batches are sent with a sliding window, and resent by go-back-N.

use std::collections::{BTreeMap, VecDeque};

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use gyre_storage::{Hlc, SpillSpace, SpilledBlocks, StorageError};
use parking_lot::Mutex;

use super::batch::{ShippedRows, encode_write};
use super::fragment::{Boundary, FRAGMENT_BYTES_MAX, Fragmenter, Section};
use crate::node::NodeId;
use crate::time::{MonoMicros, Now};
use crate::transaction::BulkPart;

/// The default limit on the memory for each datacenter.
pub const QUEUE_BYTES_DEFAULT: usize = 32 << 20;
/// A batch takes further writes while it stays below this size.
const BATCH_BYTES_TARGET: usize = 128 << 10;
/// No batch is sent while this many bytes, or batches, are unacknowledged.
const WINDOW_BYTES: u64 = 2 << 20;
const WINDOW_BATCHES: usize = 256;
/// A write of this size is queued in a spill file.
const SPILLED_WRITE_BYTES_MIN: usize = 1 << 20;
/// The limits on the spill files for one datacenter, and for all of them. Commands need spill files too.
const FILES_MAX: usize = 64;
const TOTAL_FILES_MAX: usize = 128;
/// A queue with older writes has a backlog.
pub(crate) const BACKLOG_AGE: Duration = Duration::from_secs(1);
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
    /// Until this time, a write that is not queued yet counts as a backlog.
    expects_write_until: MonoMicros,
    ignores_dependencies_until: MonoMicros,
}

#[derive(Debug, Default)]
struct Destination {
    batches: VecDeque<Batch>,
    memory_bytes: usize,
    spilled_bytes: u64,
    file_count: usize,
    sent_bytes: u64,
    retry_at: MonoMicros,
    /// The recipient of the batches in flight.
    gateway: Option<NodeId>,
}

#[derive(Debug)]
struct Batch {
    sections: Vec<Section>,
    /// Empty if the writes are in the last section.
    writes: Bytes,
    created_at: MonoMicros,
    state: BatchState,
}

#[derive(Debug)]
enum BatchState {
    Waiting,
    InFlight {
        fragments: Box<Fragmenter>,
        unacknowledged_bytes: u64,
    },
    /// A spill file has failed. The batch blocks the later ones until it is [discarded](ShippingQueue::discard).
    Unreadable,
}

/// A write that can be [queued](ShippingQueue::push) for several datacenters.
#[derive(Debug)]
pub(crate) struct EncodedWrite {
    sections: Vec<Section>,
    bytes: Vec<u8>,
}

impl EncodedWrite {
    /// Encodes rows that must be applied atomically. Large ones go into a spill file, unless that fails.
    pub(crate) fn new(parts: &[ShippedRows<'_>], space: &SpillSpace) -> EncodedWrite {
        let (mut sections, mut bytes) = (Vec::new(), encode_write(parts));
        for BulkPart { unstaged, .. } in parts.iter().filter_map(|part| part.bulk) {
            sections.extend(unstaged.iter().enumerate().map(|(index, blocks)| Section {
                blocks: blocks.clone(),
                separator: Boundary::Chunk,
                end: if index + 1 == unstaged.len() { Boundary::Key } else { Boundary::Chunk },
            }));
        }
        if bytes.len() >= SPILLED_WRITE_BYTES_MIN
            && let Ok(blocks) = spill(&bytes, space)
        {
            sections.push(Section { blocks, separator: Boundary::Nothing, end: Boundary::Batch });
            bytes = Vec::new();
        }
        EncodedWrite { sections, bytes }
    }
}

fn spill(bytes: &[u8], space: &SpillSpace) -> Result<SpilledBlocks, StorageError> {
    let mut blocks = SpilledBlocks::create(space)?;
    bytes.chunks(FRAGMENT_BYTES_MAX).try_for_each(|block| blocks.push(block))?;
    Ok(blocks)
}

/// Identifies a fragment in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    attempt: u64,
    bytes: u64,
    is_last: bool,
}

/// The result of sending a fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The gateway has the fragment. If that was the last one, it has committed the batch.
    Acknowledged,
    /// The gateway has left the batch to anti-entropy.
    Abandoned,
    Failed,
}

fn spilled_bytes(sections: &[Section]) -> u64 {
    sections.iter().map(|section| section.blocks.bytes()).sum()
}

impl Batch {
    fn fragments(&self) -> Option<&Fragmenter> {
        if let BatchState::InFlight { fragments, .. } = &self.state { Some(fragments) } else { None }
    }
}

impl Destination {
    fn remove(&mut self, index: usize) {
        let batch = self.batches.remove(index).expect("the batch exists");
        self.memory_bytes -= batch.writes.len();
        self.spilled_bytes -= spilled_bytes(&batch.sections);
        self.file_count -= batch.sections.len();
    }

    /// Makes the batch at `index`, and all later ones, wait to be sent. Replies to their earlier attempts are ignored.
    fn resend_from(&mut self, index: usize) {
        self.batches.range_mut(index..).for_each(|batch| batch.state = BatchState::Waiting);
    }

    fn append(&mut self, write: &EncodedWrite, now: MonoMicros) {
        self.memory_bytes += write.bytes.len();
        self.spilled_bytes += spilled_bytes(&write.sections);
        self.file_count += write.sections.len();
        if let Some(Batch { sections, writes, state: BatchState::Waiting, .. }) = self.batches.back_mut()
            && sections.is_empty()
            && writes.len() <= BATCH_BYTES_TARGET
        {
            if write.sections.is_empty() && writes.len() + write.bytes.len() <= BATCH_BYTES_TARGET {
                let mut extended = BytesMut::from(std::mem::take(writes));
                extended.extend_from_slice(&write.bytes);
                *writes = extended.freeze();
                return;
            }
            // Free the spare capacity.
            *writes = Bytes::copy_from_slice(writes);
        }
        let (sections, writes) = (write.sections.clone(), Bytes::copy_from_slice(&write.bytes));
        self.batches.push_back(Batch { sections, writes, created_at: now, state: BatchState::Waiting });
    }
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

    /// Appends a write. Returns `false` if it does not fit. The spill files may take as much space as remains free.
    pub(crate) fn push(
        &self,
        datacenter: &str,
        write: &EncodedWrite,
        now: MonoMicros,
        spare_disk_bytes: impl FnOnce() -> u64,
    ) -> bool {
        let spare_disk_bytes = (!write.sections.is_empty()).then(spare_disk_bytes);
        let destinations = &mut self.state.lock().destinations;
        let total_file_count: usize = destinations.values().map(|destination| destination.file_count).sum();
        let destination = match destinations.get_mut(datacenter) {
            Some(destination) => destination,
            None => destinations.entry(datacenter.into()).or_default(),
        };
        let has_capacity = destination.memory_bytes + write.bytes.len() <= self.bytes_max
            && destination.file_count + write.sections.len() <= FILES_MAX
            && total_file_count + write.sections.len() <= TOTAL_FILES_MAX
            && spare_disk_bytes
                .is_none_or(|spare| destination.spilled_bytes + spilled_bytes(&write.sections) <= spare);
        if has_capacity {
            destination.append(write, now);
        }
        has_capacity
    }

    /// Records that a write whose rows date from `timestamp` is still being prepared. If it is old, the nodes must
    /// learn of the backlog before it is stored, because anti-entropy would assume that it has been shipped.
    pub(crate) fn expect_write(&self, timestamp: Hlc, now: Now) {
        if Duration::from_millis(now.wall.0.saturating_sub(timestamp.millis())) > BACKLOG_AGE / 2 {
            self.state.lock().expects_write_until = now.mono + 2 * BACKLOG_AGE;
        }
    }

    /// Whether `datacenter` lacks writes that are older than [`BACKLOG_AGE`], or soon will.
    pub(crate) fn has_backlog(&self, datacenter: &str, now: MonoMicros) -> bool {
        self.status(datacenter, now).lag > BACKLOG_AGE || now < self.state.lock().expects_write_until
    }

    /// The next fragment to send to `gateway`, with the ticket for [`ShippingQueue::finish`].
    ///
    /// Batches that another gateway has not acknowledged are sent again. That keeps them in order, and lets `gateway`
    /// commit them together with the writes of other nodes on which they depend. A transfer from a spill file is too
    /// costly to repeat, so there is no fragment until it has ended.
    pub(crate) fn next_fragment(
        &self,
        datacenter: &str,
        gateway: NodeId,
        now: MonoMicros,
    ) -> Option<(Ticket, Vec<u8>)> {
        let mut state = self.state.lock();
        let State { destinations, last_attempt, .. } = &mut *state;
        let destination =
            destinations.get_mut(datacenter).filter(|destination| destination.retry_at <= now)?;
        if destination.gateway != Some(gateway) {
            let is_large_transfer = |batch: &Batch| batch.fragments().is_some() && !batch.sections.is_empty();
            if destination.batches.iter().any(is_large_transfer) {
                return None;
            }
            destination.resend_from(0);
            destination.gateway = Some(gateway);
        }
        // The gateway holds all fragments of a batch until it has committed them.
        let sent =
            destination.batches.iter().take_while(|batch| batch.fragments().is_some_and(Fragmenter::is_done));
        let (count, held_bytes) = sent.fold((0, 0), |(count, bytes), batch| {
            (count + 1, bytes + batch.writes.len() as u64 + spilled_bytes(&batch.sections))
        });
        let batch = destination
            .batches
            .get_mut(count)
            .filter(|_| count < WINDOW_BATCHES && held_bytes < WINDOW_BYTES)?;
        if matches!(batch.state, BatchState::Waiting) {
            *last_attempt += 1;
            let fragments = Box::new(Fragmenter::new(*last_attempt, &batch.sections, batch.writes.clone()));
            batch.state = BatchState::InFlight { fragments, unacknowledged_bytes: 0 };
        }
        let BatchState::InFlight { fragments, unacknowledged_bytes } = &mut batch.state else { return None };
        if *unacknowledged_bytes >= WINDOW_BYTES {
            return None;
        }
        let Ok(fragment) = fragments.next_fragment() else {
            batch.state = BatchState::Unreadable;
            return None;
        };
        let ticket = Ticket {
            attempt: fragment.attempt,
            bytes: fragment.bytes.len() as u64,
            is_last: fragments.is_done(),
        };
        *unacknowledged_bytes += ticket.bytes;
        drop(state);
        let bytes = fragment.encode(self.compresses);
        self.state.lock().destinations.get_mut(datacenter)?.sent_bytes += bytes.len() as u64;
        Some((ticket, bytes))
    }

    /// Records the result for a fragment. After a failure, its whole batch is sent again, and so are all later ones.
    pub(crate) fn finish(&self, ticket: Ticket, delivery: Delivery, now: MonoMicros) {
        for destination in self.state.lock().destinations.values_mut() {
            let mut in_flight = destination.batches.iter().map_while(Batch::fragments);
            let Some(index) = in_flight.position(|fragments| fragments.attempt == ticket.attempt) else {
                continue;
            };
            if delivery == Delivery::Failed {
                destination.resend_from(index);
                destination.retry_at = now + RETRY_DELAY;
            } else if ticket.is_last || delivery == Delivery::Abandoned {
                destination.remove(index);
            } else if let Some(Batch { state: BatchState::InFlight { unacknowledged_bytes, .. }, .. }) =
                destination.batches.get_mut(index)
            {
                *unacknowledged_bytes -= ticket.bytes;
            }
        }
    }

    /// Discards the unreadable batches, and those for which `is_obsolete`, given the datacenter and the creation time.
    /// Returns whether there were any.
    pub(crate) fn discard(&self, is_obsolete: impl Fn(&str, MonoMicros) -> bool) -> bool {
        let mut has_discarded = false;
        for (name, destination) in &mut self.state.lock().destinations {
            while destination.batches.front().is_some_and(|batch| {
                matches!(batch.state, BatchState::Unreadable) || is_obsolete(name, batch.created_at)
            }) {
                destination.remove(0);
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

    /// Records that this node, as a gateway, has found a gap in the writes that it receives. All workers then ignore
    /// dependencies until `end`. Otherwise they would wait for the same gap one after the other.
    pub(crate) fn ignore_dependencies_until(&self, end: MonoMicros) {
        self.state.lock().ignores_dependencies_until = end;
    }

    pub(crate) fn ignores_dependencies(&self, now: MonoMicros) -> bool {
        now < self.state.lock().ignores_dependencies_until
    }

    /// The state of the queue for `datacenter`.
    pub fn status(&self, datacenter: &str, now: MonoMicros) -> QueueStatus {
        self.state.lock().destinations.get(datacenter).map_or_else(QueueStatus::default, |destination| {
            QueueStatus {
                lag: destination.batches.front().map_or(Duration::ZERO, |batch| now.since(batch.created_at)),
                queued_bytes: destination.memory_bytes as u64 + destination.spilled_bytes,
                sent_bytes: destination.sent_bytes,
            }
        })
    }

    /// Whether all writes have been shipped.
    pub fn is_empty(&self) -> bool {
        self.state.lock().destinations.values().all(|destination| destination.batches.is_empty())
    }
}
