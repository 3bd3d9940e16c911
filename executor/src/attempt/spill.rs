//! Limits the memory of an attempt that reads or writes many collections, each of which is too small for the store to
//! page it, or for a [bulk write](super::bulk).
//!
//! If the disk is full or fails, the records stay in memory, where the memory budget limits them.

use std::cell::{Cell, OnceCell};

use gyre_cluster::transaction::SpillTask;
use gyre_storage::{ChunkFile, Record, SharedSpillFile, SpillSpace, StorageError};

use super::bulk::read_pages;
use super::{Attempt, AttemptHost};

/// An attempt keeps its reads, and a transaction its writes, in memory until they fill this many [spill
/// buffers](SpillSpace).
const RESIDENT_BUFFERS_MAX: usize = 2;
/// A smaller collection takes about as much memory as the root and the current leaf of a paged one.
const SPILLED_BYTES_MIN: usize = 8 << 10;
/// Smaller writes of a key are not worth a chunk, which takes a round trip to stage and a batch to apply.
const SPILLED_WRITE_BYTES_MIN: usize = 4 << 10;

/// The spill files that all keys of an attempt share, and the state that decides when they are used.
#[derive(Default)]
pub(super) struct SpillState {
    /// The size of the collections that were read and have not been spilled.
    resident_read_bytes: Cell<usize>,
    /// The size of the write set after the last spill, or before the running transaction. It is `usize::MAX` while a
    /// spill is running.
    pub(super) retained_write_bytes: Cell<usize>,
    /// Holds `None` if the file could not be created.
    page_file: OnceCell<Option<SharedSpillFile>>,
    /// `None` before the first use, and while a disk thread is writing to the file.
    pub(super) chunk_file: Cell<Option<ChunkFile>>,
}

impl SpillState {
    fn page_file(&self, space: &SpillSpace) -> Option<SharedSpillFile> {
        self.page_file.get_or_init(|| SharedSpillFile::create(space).ok()).clone()
    }

    /// Returns the form in which the read set keeps `record`. Spilling takes time in proportion to the size of the
    /// record, so pass only a record that has just been read from disk or from another node.
    pub(super) async fn admit(&self, host: &impl AttemptHost, record: Record) -> Record {
        let (bytes, space) = (record.spillable_bytes(), host.store().spill_space());
        let resident_bytes = self.resident_read_bytes.get() + bytes;
        if bytes >= SPILLED_BYTES_MIN
            && resident_bytes / RESIDENT_BUFFERS_MAX > space.buffer_bytes()
            && let Some(file) = self.page_file(space)
        {
            let original = record.clone();
            return Box::pin(read_pages(host, move || original.spill(&file))).await.unwrap_or(record);
        }
        self.resident_read_bytes.set(resident_bytes);
        record
    }

    /// Runs `spills` on a disk thread. Returns `None` if that fails.
    async fn run(&self, host: &impl AttemptHost, mut spills: Vec<SpillTask>) -> Option<Vec<SpillTask>> {
        let space = host.store().spill_space().clone();
        let (page_file, chunk_file) = (self.page_file(&space)?, self.chunk_file.take());
        let run = move || -> Result<_, StorageError> {
            let mut chunk_file = chunk_file.map_or_else(|| ChunkFile::create(&space), Ok)?;
            spills.iter_mut().try_for_each(|spill| spill.run(&page_file, &mut chunk_file))?;
            Ok((spills, chunk_file))
        };
        let (spills, chunk_file) = read_pages(host, run).await.ok()?;
        self.chunk_file.set(Some(chunk_file));
        Some(spills)
    }
}

impl<S: Default> Attempt<S> {
    /// Whether [`Attempt::spill_writes`] must be called before the next write. The last write of a transaction thus
    /// never causes a spill, which would not lower the peak.
    #[inline]
    pub(super) fn is_spill_due(&self, host: &impl AttemptHost) -> bool {
        let added_bytes = self
            .write_set
            .borrow()
            .memory_bytes()
            .saturating_sub(self.spill_state.retained_write_bytes.get());
        added_bytes / RESIDENT_BUFFERS_MAX > host.store().spill_space().buffer_bytes()
    }

    /// Moves the transaction's larger writes to the spill files.
    pub(super) async fn spill_writes(&self, host: &impl AttemptHost<AttemptState = S>) {
        let bytes_min = SPILLED_WRITE_BYTES_MIN.min(host.store().spill_space().buffer_bytes());
        let spills = self.write_set.borrow().plan_spills(bytes_min);
        self.spill_state.retained_write_bytes.set(usize::MAX);
        if !spills.is_empty()
            && let Some(spills) = self.spill_state.run(host, spills).await
        {
            self.is_large.update(|is_large| is_large || spills.iter().any(SpillTask::has_chunks));
            let write_set = &mut *self.write_set.borrow_mut();
            let old_bytes = write_set.memory_bytes();
            spills.into_iter().for_each(|spill| write_set.finish_spill(spill));
            if let Err(error) = host.charge_resize(&self.state, old_bytes, write_set.memory_bytes()) {
                self.exceed_limit(error);
            }
        }
        self.spill_state.retained_write_bytes.set(self.write_set.borrow().memory_bytes());
    }
}
