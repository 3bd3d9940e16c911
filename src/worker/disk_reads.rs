//! Reads of keys that are not in memory, which run on the worker's disk threads.
//!
//! Waking a thread costs more than a read from the OS page cache, so the threads receive the reads in batches. A batch
//! starts as soon as it is full, and holds consecutive requests. The worker, the disk threads and the clients then work
//! on different connections at the same time, instead of waiting for each other.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::vec;

use gyre_storage::{Projection, Record, Store};
use parking_lot::Mutex;
use tokio::task::spawn_local;

use crate::worker::busy::monitored_read;
use crate::worker::disk::DISK_THREADS_MAX;
use crate::worker::maintenance::ok_or_log;
use crate::worker::shell::{DiskRead, ReadKind, reads_all_pages};
use crate::worker::{Tick, Worker, large};

/// A batch should take about this long. Slow reads are therefore spread over the threads, and run in parallel.
const BATCH_DURATION: Duration = Duration::from_micros(500);
/// Reads that take less than this on average come from the OS page cache, and are limited by the CPU.
const FAST_READ_LATENCY_MAX: Duration = Duration::from_micros(40);
/// The number of batches of fast reads that run at a time. If more of them shared the CPU, they would all finish late
/// and together, and cores would then be idle until the clients have sent their next requests.
const FAST_BATCHES_MAX: usize = 2;
/// A batch waits at most this long for earlier ones, in case they turn out to be slow.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(10);

/// The state by which a worker schedules its batches.
pub(super) struct DiskReadScheduler {
    /// The mean duration of a read in the latest batch.
    latency: Cell<Duration>,
    /// A batch of fast reads holds one of these locks while it runs.
    permits: RefCell<[Arc<Mutex<()>>; FAST_BATCHES_MAX]>,
    /// The batches that have started, and whose records the worker has not collected. There is at most one for each
    /// disk thread, because records would otherwise pile up in memory if the threads are faster than the worker.
    running_count: Cell<usize>,
    /// The batches that wait because of that limit.
    queue: RefCell<VecDeque<vec::IntoIter<DiskRead>>>,
}

impl Default for DiskReadScheduler {
    fn default() -> DiskReadScheduler {
        DiskReadScheduler {
            latency: Cell::new(BATCH_DURATION),
            permits: RefCell::default(),
            running_count: Cell::new(0),
            queue: RefCell::default(),
        }
    }
}

impl DiskReadScheduler {
    /// The number of batches for `read_count` reads; 0 if they do not fill one.
    fn full_batch_count(&self, read_count: usize) -> usize {
        let duration_ns = self.latency.get().as_nanos() * read_count as u128;
        usize::try_from(duration_ns / BATCH_DURATION.as_nanos()).unwrap_or(usize::MAX).min(DISK_THREADS_MAX)
    }

    /// Removes the oldest batch from the queue and counts it as running, unless too many are.
    fn next_batch(&self) -> Option<vec::IntoIter<DiskRead>> {
        let batch = self.queue.borrow_mut().pop_front_if(|_| self.running_count.get() < DISK_THREADS_MAX)?;
        self.running_count.update(|count| count + 1);
        Some(batch)
    }

    /// The lock that the next batch waits for, unless reads are slow. The locks are assigned round-robin.
    fn next_permit(&self) -> Option<Arc<Mutex<()>>> {
        let mut permits = self.permits.borrow_mut();
        permits.rotate_left(1);
        permits.first().filter(|_| self.latency.get() < FAST_READ_LATENCY_MAX).cloned()
    }
}

/// The result of a read.
#[derive(Clone)]
enum ReadResult {
    Record(Record),
    /// The key holds a large collection that is not available quickly.
    Large,
    Failed,
}

/// What a disk thread has done with a batch.
struct BatchOutput {
    results: Vec<(DiskRead, ReadResult)>,
    /// The mean duration of those reads.
    latency: Duration,
    /// The reads that were postponed because the records of the batch had reached their size limit.
    remaining_reads: vec::IntoIter<DiskRead>,
}

impl Worker {
    /// Whether enough reads are pending to fill a batch.
    pub(super) fn has_batch_of_disk_reads(&self) -> bool {
        let pending_count = self.state.borrow().shell.disk_reads.len();
        pending_count > 0 && self.disk_reads.full_batch_count(pending_count) > 0
    }

    /// Starts all pending reads.
    pub(super) fn start_disk_reads(self: &Rc<Self>) {
        let mut reads = std::mem::take(&mut self.state.borrow_mut().shell.disk_reads);
        for read in reads.extract_if(.., |read| !self.has_reply_capacity(read.completion)) {
            spawn_local(read_after_backpressure(Rc::clone(self), read));
        }
        let batch_len = reads.len().div_ceil(self.disk_reads.full_batch_count(reads.len()).max(1));
        let mut reads = reads.into_iter();
        while reads.len() > 0 {
            self.submit_batch(reads.by_ref().take(batch_len).collect::<Vec<_>>().into_iter());
        }
    }

    /// Queues `reads` unless it is empty, and starts the oldest queued batch if the limit allows it.
    fn submit_batch(self: &Rc<Self>, reads: vec::IntoIter<DiskRead>) {
        if reads.len() > 0 {
            self.disk_reads.queue.borrow_mut().push_back(reads);
        }
        if let Some(reads) = self.disk_reads.next_batch() {
            self.start_batch(reads);
        }
    }

    fn start_batch(self: &Rc<Self>, reads: vec::IntoIter<DiskRead>) {
        let (worker, permit) = (Rc::clone(self), self.disk_reads.next_permit());
        let output = monitored_read(self, move |store| {
            let _guard = permit.as_deref().and_then(|permit| permit.try_lock_for(BATCH_WAIT_MAX));
            read_batch(store, reads)
        });
        spawn_local(async move {
            let BatchOutput { results, latency, remaining_reads } = output.await;
            worker.disk_reads.latency.set(latency);
            worker.step(|tick| results.into_iter().for_each(|(read, result)| deliver(tick, read, result)));
            worker.disk_reads.running_count.update(|count| count - 1);
            worker.submit_batch(remaining_reads);
        });
    }
}

/// Waits until the send queue to the requesting peer has capacity for the reply, and then starts `read`.
async fn read_after_backpressure(worker: Rc<Worker>, read: DiskRead) {
    worker.wait_for_reply_capacity(read.completion).await;
    worker.submit_batch(vec![read].into_iter());
}

/// Performs at least one of `reads`. May block.
fn read_batch(store: &Store, mut reads: vec::IntoIter<DiskRead>) -> BatchOutput {
    let (started, mut bytes) = (Instant::now(), 0);
    // The running batches together hold about as much as one command may buffer.
    let bytes_max = store.spill_space().buffer_bytes() / DISK_THREADS_MAX;
    // Sorting makes the reads of one key adjacent, so that its record is read only once. In ring order, consecutive
    // reads also share index and filter blocks.
    reads.as_mut_slice().sort_by_cached_key(|read| (read.key.key().prefix(), read.key.key().hash64()));
    let mut results: Vec<(DiskRead, ReadResult)> = Vec::with_capacity(reads.len());
    while let Some(read) = reads.as_slice().first() {
        let (key, kind) = (read.key.key(), ReadKind::of(read.completion));
        let result = match results.last() {
            Some((earlier, result))
                if earlier.key.key() == key && ReadKind::of(earlier.completion) == kind =>
            {
                result.clone()
            }
            _ if bytes > bytes_max => break,
            _ => {
                let record = match kind {
                    ReadKind::Record => store.read_unless_large(key, true),
                    ReadKind::Versions => store.read_unless_large(key, false),
                    ReadKind::OwnCells => store.read_even_if_incomplete(key),
                };
                let record = ok_or_log(record, "read from disk");
                bytes += record.iter().flatten().map(Record::unpaged_bytes).sum::<usize>();
                record
                    .map_or(ReadResult::Failed, |record| record.map_or(ReadResult::Large, ReadResult::Record))
            }
        };
        results.extend(reads.next().map(|read| (read, result)));
    }
    let latency = started.elapsed() / u32::try_from(results.len()).unwrap_or(u32::MAX).max(1);
    BatchOutput { results, latency, remaining_reads: reads }
}

fn deliver(tick: &mut Tick<'_>, read: DiskRead, result: ReadResult) {
    match result {
        // Encoding a paged record for a peer takes as long as loading it.
        ReadResult::Record(record) if !reads_all_pages(read.completion, &record) => {
            deliver_record(tick, &read, Some(record));
        }
        ReadResult::Record(_) | ReadResult::Large => {
            spawn_local(read_large_collection(Rc::clone(tick.worker), read));
        }
        ReadResult::Failed => deliver_record(tick, &read, None),
    }
}

/// Reads a large collection that is not available quickly. If its pages have yet to be built, and the requester does
/// not want to wait for that ([`Projection::WholeIfReady`]), the coordinator is told at once that the collection is
/// large, and receives no record.
async fn read_large_collection(worker: Rc<Worker>, request: DiskRead) {
    let (completion, key) = (request.completion, request.key.clone());
    if key.key().projection == Projection::WholeIfReady && worker.node().store.needs_full_scan(key.key()) {
        return worker.step(|tick| tick.core.on_large_collection(tick.shell, tick.now, completion));
    }
    let load = match ReadKind::of(completion) {
        ReadKind::Record | ReadKind::Versions => Store::load,
        ReadKind::OwnCells => Store::load_even_if_incomplete,
    };
    let encode =
        move |record| if reads_all_pages(completion, &record) { record.with_encoding() } else { Ok(record) };
    let read = async {
        let _guard = worker.node().collection_load_locks.lock(key.key().hash64()).await;
        monitored_read(&worker, move |store| {
            ok_or_log(load(store, key.key()).and_then(encode), "read from disk")
        })
        .await
    };
    let record = large::with_progress_reports(&worker, completion, || true, read).await;
    worker.step(|tick| deliver_record(tick, &request, record));
}

/// Passes the result of `read` to the coordinator, unless a bulk write of the key has overlapped with the read.
fn deliver_record(tick: &mut Tick<'_>, read: &DiskRead, record: Option<Record>) {
    let (key, has_elements) =
        (read.key.key(), record.as_ref().is_some_and(|record| record.elements().is_some()));
    if has_elements
        && (tick.core.is_applying_bulk_write(key)
            || tick.node.store.applied_chunk_count(key) != read.applied_chunk_count)
    {
        tick.core.repeat_read(tick.shell, tick.now, read.completion, key);
    } else {
        tick.core.on_local_record(tick.shell, tick.now, read.completion, record);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fast_reads_run_in_few_large_batches_and_slow_reads_on_all_threads() {
        let scheduler = DiskReadScheduler::default();
        scheduler.latency.set(Duration::from_micros(5));
        assert_eq!([99, 100, 300].map(|read_count| scheduler.full_batch_count(read_count)), [0, 1, 3]);
        let [first, second, third] = [(); 3].map(|()| scheduler.next_permit().unwrap());
        assert!(Arc::ptr_eq(&first, &third) && !Arc::ptr_eq(&first, &second));

        scheduler.latency.set(Duration::from_micros(100));
        assert_eq!(
            [5, 1_000].map(|read_count| scheduler.full_batch_count(read_count)),
            [1, DISK_THREADS_MAX]
        );
        assert!(scheduler.next_permit().is_none());
    }
}
