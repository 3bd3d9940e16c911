//! One paged collection: loads its working copy, keeps that copy up to date, and writes checkpoints.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::demand::Demand;
use super::garbage::{CheckpointChange, Garbage};
use super::inbox::{Commit, Inbox};
use super::layout::{Checkpoint, Sequence, checkpoint_key, corrupt, log_key};
use super::pages::{Lease, PageStore, PageWriter};
use super::working_copy::WorkingCopy;
use crate::batch::Batch;
use crate::elements::{ElementId, Elements, PageSource, with_cached_pages, with_page_reads};
use crate::engine::{Engine, WriteBatch, delete_range};
use crate::error::StorageError;
use crate::family::Family;
use crate::flush_version::FlushVersions;
use crate::key::KeyRef;
use crate::key_counts::ExpiryTransition;
use crate::record::{EffectiveExpiry, Record, SnapshotId};
use crate::spill::SpillSpace;
use crate::version::Hlc;

/// A checkpoint is due once the log has this many rows, and at least one row for every [`BYTES_PER_LOGGED_ROW`]
/// that the checkpoint would write. The first limit bounds the replay when the collection is loaded. The second
/// bounds the write amplification of a collection that fits in memory.
const LOGGED_ROWS_MIN: usize = 4_096;
const BYTES_PER_LOGGED_ROW: usize = 512;

/// The number of tombstones that one step of a purge examines.
const PURGE_STEP_TOMBSTONES: usize = 4_096;

/// The state that all paged collections share.
pub(super) struct Shared {
    pub(super) pages: Arc<PageStore>,
    pub(super) flush_versions: FlushVersions,
    pub(super) spill_space: SpillSpace,
    /// The memory that all working copies take, and its limit.
    pub(super) resident_bytes: AtomicUsize,
    pub(super) resident_bytes_max: usize,
    /// The number of this process among those that have written to paged collections. Until that number is stored,
    /// the next process will reuse it.
    pub(super) run: u32,
    pub(super) is_run_stored: AtomicBool,
}

impl Shared {
    /// The sequence number of this process's first commit to a collection.
    fn first_sequence(&self) -> Sequence {
        Sequence::from(self.run) << 64
    }

    pub(super) fn resident_bytes(&self) -> usize {
        self.resident_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn is_over_budget(&self) -> bool {
        self.resident_bytes() > self.resident_bytes_max
    }
}

/// The store's access to the disk.
#[derive(Clone, Copy)]
pub(crate) struct Disk<'a> {
    pub(crate) engine: &'a dyn Engine,
    pub(crate) write: WriteBatch<'a>,
}

/// The state of a paged collection at one moment.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) record: Record,
    pub(crate) id: SnapshotId,
    /// Whether `record` lacks the value of a long string.
    pub(crate) omits_long_string: bool,
}

/// A key whose elements are kept in pages.
pub(crate) struct PagedCollection {
    pub(super) id: u64,
    db: u8,
    name: Box<[u8]>,
    position: u64,
    shared: Arc<Shared>,
    /// Held while the working copy is created or unloaded, and during a checkpoint. Lock order: `stored`, `loaded`,
    /// `inbox`.
    stored: Mutex<Stored>,
    loaded: Mutex<Option<Box<Loaded>>>,
    pub(super) inbox: Mutex<Inbox>,
    /// Signals that a commit is no longer in flight.
    commit_ended: Condvar,
    snapshot_count: AtomicU64,
    pub(crate) demand: Demand,
    /// Whether the pages are corrupt. Every lease shares this flag, so its reference count also shows whether
    /// anything still uses the collection.
    pub(super) has_failed: Arc<AtomicBool>,
    /// Whether the key is no longer paged. Later commits do not reach this value.
    pub(super) is_dropped: AtomicBool,
    pub(super) is_building: AtomicBool,
    /// Whether bringing the working copy up to date has been found to take long.
    pub(super) is_far_behind: AtomicBool,
    /// Whether the collection has been read since eviction last examined it.
    pub(super) is_used: AtomicBool,
    /// Whether the collection is in the maintenance queue.
    pub(super) is_queued: AtomicBool,
}

/// What is known about the collection's entries in the engine.
struct Stored {
    /// The last checkpoint. Valid while there is a working copy.
    checkpoint: Checkpoint,
    lease: Weak<Lease>,
    /// The log has no entries before this one.
    first_log_entry: Sequence,
}

/// A working copy, and its share of the memory budget.
struct Loaded {
    copy: WorkingCopy,
    source: Arc<dyn PageSource>,
    shared: Arc<Shared>,
    charged_bytes: usize,
}

impl Loaded {
    fn charge(&mut self, bytes: usize) {
        self.shared.resident_bytes.fetch_add(bytes.wrapping_sub(self.charged_bytes), Ordering::Relaxed);
        self.charged_bytes = bytes;
    }
}

impl Drop for Loaded {
    fn drop(&mut self) {
        self.charge(0);
    }
}

impl PagedCollection {
    pub(super) fn new(id: u64, key: KeyRef<'_>, shared: &Arc<Shared>) -> PagedCollection {
        PagedCollection {
            id,
            db: key.db,
            name: key.key.into(),
            position: key.position,
            shared: Arc::clone(shared),
            stored: Mutex::new(Stored {
                checkpoint: Checkpoint::NONE,
                lease: Weak::new(),
                first_log_entry: 0,
            }),
            loaded: Mutex::new(None),
            inbox: Mutex::new(Inbox::new(shared.first_sequence())),
            commit_ended: Condvar::new(),
            snapshot_count: AtomicU64::default(),
            demand: Demand::default(),
            has_failed: Arc::default(),
            is_dropped: AtomicBool::default(),
            is_building: AtomicBool::default(),
            is_far_behind: AtomicBool::default(),
            is_used: AtomicBool::default(),
            is_queued: AtomicBool::default(),
        }
    }

    pub(crate) fn key(&self) -> KeyRef<'_> {
        KeyRef::at_position(self.db, &self.name, self.position)
    }

    /// Whether the trees are being built from the rows, which takes time proportional to their number.
    pub(crate) fn is_building(&self) -> bool {
        self.is_building.load(Ordering::Relaxed)
    }

    /// Like [`PagedCollection::is_building`], but only if the build is going to continue.
    pub(crate) fn is_build_in_progress(&self) -> bool {
        self.is_building() && !self.is_dropped.load(Ordering::SeqCst) && !self.demand.is_dormant()
    }

    /// Whether the pages are corrupt, so that the collection must be dropped.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    /// Runs `work` while the working copy cannot be created.
    pub(super) fn while_unloaded<R>(&self, work: impl FnOnce() -> R) -> R {
        let _stored = self.stored.lock();
        work()
    }

    /// Ends `commit`, which was not written.
    pub(super) fn abandon_commit(&self, commit: &Commit) {
        self.inbox.lock().abandon(commit);
        self.commit_ended.notify_all();
    }

    /// Ends `commit`, which was written, and applies it if that needs no waiting. Returns the change in the key's
    /// effective expiry, which `effective_expiry` computes from a record.
    pub(super) fn finish_commit(
        &self,
        commit: Commit,
        effective_expiry: &dyn Fn(Record) -> EffectiveExpiry,
    ) -> ExpiryTransition {
        self.demand.record_write();
        let expiry_of = |copy: &WorkingCopy| with_cached_pages(|| effective_expiry(copy.record()));
        let (mut loaded, mut inbox) = (self.loaded.try_lock(), self.inbox.lock());
        let copy = loaded.as_deref().and_then(Option::as_ref).map(|loaded| &loaded.copy);
        let lacks_only_commit = |copy: &&WorkingCopy| {
            copy.is_current() && inbox.is_empty() && !inbox.is_in_flight_before(copy.barrier)
        };
        let copy = copy.filter(lacks_only_commit);
        inbox.finish(commit);
        drop(inbox);
        self.commit_ended.notify_all();
        let transition = copy.and_then(expiry_of).zip(loaded.as_mut()).and_then(|(before, loaded)| {
            let after = expiry_of(self.step(loaded, None).ok()??)?;
            Some(ExpiryTransition { before: Some(before), after })
        });
        transition.unwrap_or(ExpiryTransition::UNKNOWN)
    }

    /// Makes the working copy read the rows other than elements again, because they were changed in place.
    pub(crate) fn invalidate_head(&self) {
        let mut inbox = self.inbox.lock();
        let next_sequence = inbox.next_sequence();
        inbox.require_read_from(next_sequence);
    }

    /// The current state, if it is available without waiting.
    pub(super) fn try_snapshot(&self) -> Option<Snapshot> {
        let mut loaded = self.loaded.try_lock()?;
        self.step(&mut loaded, None).ok()?.map(|copy| self.snapshot_of(copy))
    }

    /// Does a bounded amount of work to bring the working copy up to date. If that is enough, returns the result of
    /// `use_copy`. May block.
    fn advance<R>(
        &self,
        disk: Disk<'_>,
        use_copy: impl FnOnce(&mut WorkingCopy) -> Result<R, StorageError>,
    ) -> Result<Option<R>, StorageError> {
        let mut loaded = self.loaded.lock();
        if loaded.is_none() {
            drop(loaded);
            let mut stored = self.stored.lock();
            loaded = self.loaded.lock();
            if loaded.is_none() {
                *loaded =
                    Some(self.load(disk.engine, &mut stored).inspect_err(|error| self.record_error(error))?);
            }
        }
        let result = self.step(&mut loaded, Some(disk))?.map(use_copy).transpose();
        if result.is_err() {
            self.discard(&mut loaded);
        }
        let barrier = loaded.as_ref().map_or(0, |loaded| loaded.copy.barrier);
        if matches!(result, Ok(None)) {
            // The caller takes the next step at once, which would starve waiting threads: the mutex is not fair.
            MutexGuard::unlock_fair(loaded);
        } else {
            drop(loaded);
        }
        self.commit_ended.wait_while(&mut self.inbox.lock(), |inbox| inbox.is_in_flight_before(barrier));
        result
    }

    /// Like [`PagedCollection::try_snapshot`], after one blocking step.
    pub(super) fn advance_to_snapshot(&self, disk: Disk<'_>) -> Result<Option<Snapshot>, StorageError> {
        self.advance(disk, |copy| Ok(self.snapshot_of(copy)))
    }

    /// Performs one blocking step of [`Elements::purge_tombstones`]. Returns where to continue.
    pub(super) fn purge_step(
        &self,
        disk: Disk<'_>,
        first_id: ElementId,
        gc_watermark: Hlc,
    ) -> Result<Option<ElementId>, StorageError> {
        let next = self.advance(disk, |copy| {
            copy.is_modified = true;
            with_page_reads(|| copy.elements.purge_tombstones(first_id, PURGE_STEP_TOMBSTONES, gc_watermark))
        })?;
        // Let a waiting reader in before the next step.
        MutexGuard::unlock_fair(self.loaded.lock());
        Ok(next.unwrap_or(Some(first_id)))
    }

    fn snapshot_of(&self, copy: &WorkingCopy) -> Snapshot {
        let number = NonZeroU64::MIN.saturating_add(self.snapshot_count.fetch_add(1, Ordering::Relaxed));
        let id = SnapshotId { collection: self.id, number };
        Snapshot { record: copy.record(), id, omits_long_string: copy.omits_long_string() }
    }

    /// Returns the working copy if this step has brought it up to date. Without a `disk`, the step does not
    /// block. After an error, there is no working copy.
    fn step<'l>(
        &self,
        loaded: &'l mut Option<Box<Loaded>>,
        disk: Option<Disk<'_>>,
    ) -> Result<Option<&'l mut WorkingCopy>, StorageError> {
        let is_current = match loaded.as_deref_mut().map(|loaded| self.update(loaded, disk)) {
            Some(Err(error)) => {
                self.record_error(&error);
                self.discard(loaded);
                return Err(error);
            }
            result => result == Some(Ok(true)),
        };
        Ok(loaded.as_mut().filter(|_| is_current).map(|loaded| &mut loaded.copy))
    }

    fn update(&self, loaded: &mut Loaded, disk: Option<Disk<'_>>) -> Result<bool, StorageError> {
        let (copy, flush_version) = (&mut loaded.copy, self.shared.flush_versions.for_db(self.db));
        let receive = |copy: &mut WorkingCopy| {
            let mut inbox = self.inbox.lock();
            let (delivery, is_past_barrier) = (inbox.take(), !inbox.is_in_flight_before(copy.barrier));
            drop(inbox);
            copy.receive(delivery, flush_version);
            is_past_barrier
        };
        let mut is_past_barrier = receive(copy);
        if let Some(Disk { engine, .. }) = disk.filter(|_| copy.needs_disk_read()) {
            copy.read(engine, &self.shared.spill_space, (self.id, self.key()), flush_version)?;
            copy.barrier = self.inbox.lock().next_sequence();
            is_past_barrier = receive(copy);
        }
        if disk.is_some() || !self.shared.is_over_budget() {
            let applied = copy.apply(&loaded.source, disk.is_some())?;
            if applied.rows > 0 && !copy.is_building() {
                self.demand.record_applied(applied, &copy.elements, self.shared.resident_bytes_max);
                if disk.is_some() {
                    copy.rebuild_if_faster(applied, self.shared.resident_bytes_max);
                }
            }
        }
        let (is_current, bytes) = (is_past_barrier && copy.is_current(), copy.bytes());
        if self.is_building.swap(copy.is_building(), Ordering::Relaxed) && !copy.is_building() {
            // Without a checkpoint, a restart would repeat the build.
            self.inbox.lock().needs_review = true;
        }
        if is_current {
            self.is_far_behind.store(false, Ordering::Relaxed);
        }
        loaded.charge(bytes);
        Ok(is_current)
    }

    fn record_error(&self, error: &StorageError) {
        if let StorageError::Corrupt { .. } = error {
            self.has_failed.store(true, Ordering::Release);
        }
    }

    fn discard(&self, loaded: &mut Option<Box<Loaded>>) {
        self.inbox.lock().set_buffering(false);
        *loaded = None;
    }

    /// Creates a working copy from the last checkpoint.
    fn load(&self, engine: &dyn Engine, stored: &mut Stored) -> Result<Box<Loaded>, StorageError> {
        let bytes = engine.get(Family::Pages, &checkpoint_key(self.id))?;
        let (mut checkpoint, summary) =
            bytes.as_deref().map_or(Ok((Checkpoint::NONE, &[][..])), Checkpoint::decode).map_err(corrupt)?;
        let source = stored.lease.upgrade().map_or_else(|| self.new_lease(stored), |lease| lease as _);
        let elements = checkpoint
            .is_complete
            .then(|| Elements::from_pages(summary, &source, checkpoint.next_page_number));
        let copy = WorkingCopy::new(elements.transpose().map_err(corrupt)?.zip(Some(checkpoint.log_start)));
        checkpoint.next_page_number = checkpoint.next_page_number.max(stored.checkpoint.next_page_number);
        stored.checkpoint = checkpoint;
        self.inbox.lock().set_buffering(true);
        Ok(Box::new(Loaded { copy, source, shared: Arc::clone(&self.shared), charged_bytes: 0 }))
    }

    fn new_lease(&self, stored: &mut Stored) -> Arc<dyn PageSource> {
        let (store, has_failed) = (Arc::clone(&self.shared.pages), Arc::clone(&self.has_failed));
        let lease = Arc::new(Lease { store, collection_id: self.id, has_failed });
        stored.lease = Arc::downgrade(&lease);
        lease
    }

    /// Whether the collection has a working copy, or is busy.
    pub(super) fn is_loaded(&self) -> bool {
        self.loaded.try_lock().is_none_or(|loaded| loaded.is_some())
    }

    /// Whether the working copy should be brought up to date and checkpointed, even if memory is plentiful.
    pub(super) fn is_checkpoint_due(&self) -> bool {
        let (logged_rows, needs_review) = {
            let inbox = self.inbox.lock();
            (inbox.logged_rows, inbox.needs_review)
        };
        let resident_bytes = || self.loaded.lock().as_ref().map_or(0, |loaded| loaded.charged_bytes);
        needs_review
            || self.has_failed()
            || self.demand.is_absent()
            || self.is_far_behind.load(Ordering::Relaxed)
            || logged_rows >= LOGGED_ROWS_MIN && logged_rows >= resident_bytes() / BYTES_PER_LOGGED_ROW
    }

    /// The number of element rows that have been logged since the last checkpoint began.
    pub(crate) fn logged_rows(&self) -> usize {
        self.inbox.lock().logged_rows
    }

    /// Whether replaying the log would delay the first read after a restart noticeably.
    pub(super) fn has_long_log(&self) -> bool {
        self.inbox.lock().logged_rows >= LOGGED_ROWS_MIN / 4 || self.is_far_behind.load(Ordering::Relaxed)
    }

    /// Frees the working copy, if it is up to date.
    pub(super) fn unload(&self) {
        let (_stored, mut loaded) = (self.stored.lock(), self.loaded.lock());
        if loaded.as_ref().is_some_and(|loaded| loaded.copy.is_current()) {
            self.discard(&mut loaded);
        }
    }

    /// Writes the modified nodes of the working copy to new pages, frees their memory, and truncates the log. Reads
    /// and commits continue meanwhile. Waits for a checkpoint in progress, and then does nothing unless `is_needed`.
    /// Passes the pages that only the previous checkpoint has used to `retire`.
    pub(super) fn checkpoint(
        &self,
        disk: Disk<'_>,
        is_needed: impl FnOnce() -> bool,
        retire: impl FnOnce(Garbage),
    ) -> Result<(), StorageError> {
        let stored = &mut *self.stored.lock();
        let Some((elements, mut checkpoint)) = is_needed().then(|| self.begin_checkpoint(stored)).flatten()
        else {
            return Ok(());
        };
        // Skip a number, so that no two checkpoints have the same first page number.
        let (first_page_number, mut batch) = (stored.checkpoint.next_page_number, Batch::default());
        stored.checkpoint.next_page_number += 1;
        let (store, next_number) = (&*self.shared.pages, &mut stored.checkpoint.next_page_number);
        let mut writer =
            PageWriter { store, collection_id: self.id, next_number, batch: &mut batch, write: disk.write };
        let written = elements.write_back(&mut writer)?;
        checkpoint.next_page_number = stored.checkpoint.next_page_number;
        checkpoint.top_pages.clone_from(&written.top_pages);
        let change = (!stored.checkpoint.top_pages.is_empty()).then(|| CheckpointChange {
            first_page_number,
            old_top_pages: stored.checkpoint.top_pages.clone(),
            new_top_pages: written.top_pages.clone(),
        });
        change.iter().for_each(|change| change.put(self.id, &mut batch));
        batch.put(Family::Pages, &checkpoint_key(self.id), &checkpoint.encode(&written.summary));
        (disk.write)(&mut batch)?;

        let (readers, log_start) = (stored.lease.clone(), checkpoint.log_start);
        let source = self.new_lease(stored);
        stored.checkpoint = checkpoint;
        if let Some(loaded) = &mut *self.loaded.lock() {
            loaded.copy.elements.release(&written, &source);
            loaded.copy.is_checkpoint_pending = false;
            loaded.source = source;
            loaded.charge(loaded.copy.bytes());
        }
        drop(elements);
        if change.is_some() {
            retire(Garbage { collection_id: self.id, readers, change });
        }
        delete_range(
            disk.engine,
            Family::Pages,
            disk.write,
            log_key(self.id, stored.first_log_entry),
            &log_key(self.id, log_start),
        )?;
        stored.first_log_entry = log_start;
        Ok(())
    }

    /// Returns the elements to write and the bookkeeping that goes with them; `None` if nothing has changed.
    fn begin_checkpoint(&self, stored: &Stored) -> Option<(Elements, Checkpoint)> {
        let mut loaded = self.loaded.lock();
        let copy = &mut loaded.as_mut()?.copy;
        let mut inbox = self.inbox.lock();
        let mut log_start = copy.first_unapplied().into_iter().fold(inbox.first_undelivered(), Sequence::min);
        if !self.shared.is_run_stored.load(Ordering::Acquire) {
            // Failed commits have used sequence numbers that the next process will assign again.
            log_start = log_start.min(self.shared.first_sequence());
        }
        let is_complete = !copy.is_building();
        copy.is_checkpoint_pending |= std::mem::take(&mut copy.is_modified)
            || inbox.logged_rows > 0
            || is_complete != stored.checkpoint.is_complete;
        if copy.is_current() && inbox.is_empty() {
            inbox.logged_rows = 0;
        }
        let checkpoint = Checkpoint { is_complete, log_start, ..Checkpoint::NONE };
        copy.is_checkpoint_pending.then(|| (copy.elements.clone(), checkpoint))
    }
}
