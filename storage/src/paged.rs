//! Paged collections: large collections whose elements are read from disk on demand.
//!
//! The rows remain the replicated state. For each large collection that it serves, a replica additionally keeps
//! *derived* data in the `pages` column family ([`layout`]), which it can rebuild from the rows at any time:
//!
//! - A **checkpoint** holds the collection's counts and digest, and its counted B-trees of live elements,
//!   tombstones and indexes. The nodes of those trees are immutable *pages*.
//! - A **log** holds the element rows that were committed after the checkpoint. A commit appends to it in the batch
//!   that writes the rows, without reading anything.
//!
//! Every committed element row of a paged key is thus in the checkpoint or in the log, also after a crash. Applying
//! a row twice is harmless. The [working copy](working_copy) is the checkpoint with the log applied. A read returns
//! a copy-on-write clone of it, which stays valid however the collection changes, because [`garbage`] collection
//! waits for such clones. A paged key has no entry in the row cache.
//!
//! `docs/decisions/paged-collections.md` gives the reasons for this design.

mod collection;
mod demand;
mod garbage;
mod inbox;
mod layout;
mod pages;
mod working_copy;

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use hashbrown::HashTable;
use parking_lot::{Mutex, RwLock};

use self::collection::Shared;
pub(crate) use self::collection::{Disk, PagedCollection, Snapshot};
use self::garbage::{CheckpointChange, Collector, Garbage};
pub(crate) use self::inbox::Commit;
use self::layout::{DIRECTORY_TAG, GARBAGE_TAG, corrupt, directory_key, log_key, number_at};
use self::pages::PageStore;
use crate::batch::Batch;
use crate::elements::ElementId;
use crate::engine::{Advance, Engine};
use crate::error::StorageError;
use crate::family::Family;
use crate::flush_version::FlushVersions;
use crate::key::KeyRef;
use crate::key_counts::ExpiryTransition;
use crate::options::StoreOptions;
use crate::record::{EffectiveExpiry, Record};
use crate::spill::SpillSpace;
use crate::stats::PageStats;
use crate::version::Hlc;
use crate::wire::Malformed;

/// The metadata record that numbers the *runs*: the processes that have written to paged collections.
const META_RUN: &str = "storage.pages-run";

/// The limit on the memory of all working copies, which also bounds the duration of a checkpoint.
const RESIDENT_BYTES_MAX: usize = 512 << 20;

/// All paged collections of a store.
pub(crate) struct PagedCollections {
    shared: Arc<Shared>,
    by_key: RwLock<HashTable<Arc<PagedCollection>>>,
    /// The length of `by_key`, so that a store without paged collections never takes its lock.
    count: AtomicUsize,
    /// The upper half of an ID is the run, so no ID is ever reused.
    next_id: AtomicU64,
    /// The collections that have a working copy or need a checkpoint.
    queue: Mutex<VecDeque<Arc<PagedCollection>>>,
    garbage: Mutex<VecDeque<Garbage>>,
}

impl PagedCollections {
    /// Reads the directory of paged collections.
    pub(crate) fn open(
        engine: &Arc<dyn Engine>,
        flush_versions: FlushVersions,
        spill_space: SpillSpace,
        options: &StoreOptions,
    ) -> Result<PagedCollections, StorageError> {
        let previous_run = engine.get(Family::Meta, META_RUN.as_bytes())?;
        let previous_run =
            previous_run.map_or(Ok([0; 4]), <[u8; 4]>::try_from).map_err(|_| corrupt(Malformed))?;
        let run = u32::from_be_bytes(previous_run).checked_add(1).ok_or_else(|| corrupt(Malformed))?;
        let pages = Arc::new(PageStore::new(engine, options));
        let resident_bytes_max = (options.page_cache_bytes / 2).min(RESIDENT_BYTES_MAX);
        let all = PagedCollections {
            shared: Arc::new(Shared {
                pages,
                flush_versions,
                spill_space,
                resident_bytes: AtomicUsize::default(),
                resident_bytes_max,
                run,
                is_run_stored: AtomicBool::default(),
            }),
            by_key: RwLock::default(),
            count: AtomicUsize::default(),
            next_id: AtomicU64::new(u64::from(run) << 32),
            queue: Mutex::default(),
            garbage: Mutex::default(),
        };
        let read = engine.walk_range(
            Family::Pages,
            &[DIRECTORY_TAG],
            Some(&[GARBAGE_TAG + 1]),
            &mut |key, value| all.add_stored_entry(key, value).map(|()| Advance::Next),
        );
        match read {
            // A corrupt store must still open. The salvage that follows discards all pages.
            Ok(()) | Err(StorageError::Corrupt { .. }) => Ok(all),
            Err(error) => Err(error),
        }
    }

    fn add_stored_entry(&self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        let collection_id = number_at(key, 1)?;
        let change = match (key.first(), value) {
            (Some(&DIRECTORY_TAG), [db, name @ ..]) => {
                // The previous process may have left a long log, or the pages of a deleted collection.
                self.request_review(&self.insert(self.new_collection(collection_id, KeyRef::new(*db, name))));
                return Ok(());
            }
            (Some(&DIRECTORY_TAG), []) => None,
            _ => Some(CheckpointChange::decode(number_at(key, 9)?, value).map_err(corrupt)?),
        };
        self.garbage.lock().push_back(Garbage { collection_id, readers: Weak::<()>::new(), change });
        Ok(())
    }

    fn new_collection(&self, id: u64, key: KeyRef<'_>) -> Arc<PagedCollection> {
        Arc::new(PagedCollection::new(id, key, &self.shared))
    }

    fn insert(&self, collection: Arc<PagedCollection>) -> Arc<PagedCollection> {
        let hash_of = |collection: &Arc<PagedCollection>| collection.key().hash64();
        self.by_key.write().insert_unique(hash_of(&collection), Arc::clone(&collection), hash_of);
        self.count.fetch_add(1, Ordering::SeqCst);
        collection
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count.load(Ordering::SeqCst) == 0
    }

    /// The collection of `key`, if the key is paged.
    #[inline]
    pub(crate) fn find(&self, key: KeyRef<'_>) -> Option<Arc<PagedCollection>> {
        self.find_by_hash(key.hash64(), |other| (other.db, other.key) == (key.db, key.key))
    }

    /// The collection whose key has `hash` and satisfies `is_match`.
    #[inline]
    pub(crate) fn find_by_hash(
        &self,
        hash: u64,
        is_match: impl Fn(KeyRef<'_>) -> bool,
    ) -> Option<Arc<PagedCollection>> {
        let is_match = |other: &Arc<PagedCollection>| other.key().hash64() == hash && is_match(other.key());
        (!self.is_empty()).then(|| self.by_key.read().find(hash, is_match).cloned())?
    }

    pub(crate) fn all(&self) -> Vec<Arc<PagedCollection>> {
        self.by_key.read().iter().cloned().collect()
    }

    /// Makes `key`, which must not be paged, a paged collection whose trees are yet to be built. Calls must not
    /// overlap. `await_writes` must wait for the commits and removals that have missed the new collection.
    pub(crate) fn create(
        &self,
        disk: Disk<'_>,
        key: KeyRef<'_>,
        await_writes: impl FnOnce() -> Result<(), StorageError>,
    ) -> Result<Arc<PagedCollection>, StorageError> {
        let (collection, mut batch) =
            (self.new_collection(self.next_id.fetch_add(1, Ordering::Relaxed), key), Batch::default());
        batch.put(Family::Pages, &directory_key(collection.id), &[&[key.db], key.key].concat());
        self.put_run(&mut batch);
        (disk.write)(&mut batch)?;
        collection.is_building.store(true, Ordering::Relaxed);
        collection.is_far_behind.store(true, Ordering::Relaxed);
        collection.while_unloaded(|| {
            self.enqueue(&self.insert(Arc::clone(&collection)));
            await_writes().inspect_err(|_| collection.has_failed.store(true, Ordering::Release))
        })?;
        Ok(collection)
    }

    fn put_run(&self, batch: &mut Batch) {
        if !self.shared.is_run_stored.load(Ordering::Acquire) {
            batch.put_meta(META_RUN, &self.shared.run.to_be_bytes());
        }
    }

    /// Makes `collections` ordinary keys again. `write` must persist `batch`, to which this method adds the change.
    pub(crate) fn drop_collections(
        &self,
        collections: &[Arc<PagedCollection>],
        batch: &mut Batch,
        write: impl FnOnce(&mut Batch) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        collections
            .iter()
            .for_each(|collection| batch.put(Family::Pages, &directory_key(collection.id), &[]));
        write(batch)?;
        for collection in
            collections.iter().filter(|collection| !collection.is_dropped.swap(true, Ordering::SeqCst))
        {
            let mut by_key = self.by_key.write();
            let entry = by_key.find_entry(collection.key().hash64(), |other| other.id == collection.id);
            entry.ok().expect("a collection is listed until it is dropped").remove();
            self.count.fetch_sub(1, Ordering::SeqCst);
            let readers = Arc::downgrade(&collection.has_failed);
            self.garbage.lock().push_back(Garbage { collection_id: collection.id, readers, change: None });
        }
        Ok(())
    }

    /// Adds the log entry of `commit` to `batch`. The caller must then finish or abandon the commit.
    pub(crate) fn begin_commit(&self, collection: &PagedCollection, commit: &mut Commit, batch: &mut Batch) {
        collection.inbox.lock().begin(commit);
        if !commit.elements.is_empty() {
            batch.put(Family::Pages, &log_key(collection.id, commit.sequence), &commit.elements);
        }
        self.put_run(batch);
    }

    /// Ends a commit whose batch was not written.
    pub(crate) fn abandon_commit(&self, collection: &PagedCollection, commit: &Commit) {
        collection.abandon_commit(commit);
    }

    /// Ends a commit whose batch was written. Returns the change in the key's effective expiry, which
    /// `effective_expiry` computes from a record.
    pub(crate) fn finish_commit(
        &self,
        collection: &Arc<PagedCollection>,
        commit: Commit,
        effective_expiry: &dyn Fn(Record) -> EffectiveExpiry,
    ) -> ExpiryTransition {
        self.shared.is_run_stored.store(true, Ordering::Release);
        let transition = collection.finish_commit(commit, effective_expiry);
        self.enqueue(collection);
        transition
    }

    /// The current state of `collection`, if it is available without waiting.
    pub(crate) fn try_read(&self, collection: &PagedCollection) -> Option<Snapshot> {
        collection.is_used.store(true, Ordering::Relaxed);
        collection.try_snapshot().filter(|_| !collection.is_dropped.load(Ordering::SeqCst))
    }

    /// The current state of `collection`. Returns `None` if that takes more than `steps_max` steps of some
    /// milliseconds each, or if the collection has been dropped. May block.
    pub(crate) fn read(
        &self,
        disk: Disk<'_>,
        collection: &Arc<PagedCollection>,
        steps_max: usize,
    ) -> Result<Option<Snapshot>, StorageError> {
        for _ in 0..steps_max {
            self.apply_backpressure(disk);
            let was_building = collection.is_building();
            let mut snapshot = collection.advance_to_snapshot(disk)?;
            self.enqueue(collection);
            // The snapshot of a new build would keep its unwritten nodes in memory, outside the budget, and a
            // transaction may hold one for each of its keys. Without a checkpoint, it is still readable.
            if was_building && snapshot.is_some() && self.checkpoint(disk, collection).is_ok() {
                snapshot = collection.try_snapshot().or(snapshot);
            }
            if collection.is_dropped.load(Ordering::SeqCst) {
                return Ok(None);
            }
            if snapshot.is_some() {
                return Ok(snapshot);
            }
        }
        collection.is_far_behind.store(true, Ordering::Relaxed);
        Ok(None)
    }

    /// Like [`PagedCollections::read`], for a reader that cannot wait long. While writes pile up in the log, a
    /// reader of `element_count` named elements does a share of the work, which slows the writers down.
    pub(crate) fn read_soon(
        &self,
        disk: Disk<'_>,
        collection: &Arc<PagedCollection>,
        element_count: usize,
    ) -> Result<Option<Snapshot>, StorageError> {
        const STEPS_MAX: usize = 8;
        /// A step applies at least about this many rows.
        const ROWS_PER_STEP: usize = 64;
        const BACKLOG_ROWS_MIN: usize = 4_096;
        collection.is_used.store(true, Ordering::Relaxed);
        if !collection.is_far_behind.load(Ordering::Relaxed) {
            self.read(disk, collection, STEPS_MAX)
        } else if collection.demand.is_dormant() || collection.logged_rows() < BACKLOG_ROWS_MIN {
            Ok(None)
        } else {
            self.read(disk, collection, element_count.div_ceil(ROWS_PER_STEP).min(STEPS_MAX * 4))
        }
    }

    /// Removes the tombstones up to `gc_watermark` from the trees of `collection`. May block for long.
    pub(crate) fn purge(
        &self,
        disk: Disk<'_>,
        collection: &Arc<PagedCollection>,
        gc_watermark: Hlc,
    ) -> Result<(), StorageError> {
        let mut next = Some(ElementId::FIRST);
        while let Some(first_id) = next.filter(|_| !collection.is_dropped.load(Ordering::SeqCst)) {
            self.apply_backpressure(disk);
            next = collection.purge_step(disk, first_id, gc_watermark)?;
            self.enqueue(collection);
        }
        self.request_review(collection);
        Ok(())
    }

    /// Makes a checkpoint of `collection` due, because it may have shrunk.
    pub(crate) fn request_review(&self, collection: &Arc<PagedCollection>) {
        collection.inbox.lock().needs_review = true;
        self.enqueue(collection);
    }

    /// Like [`PagedCollections::read`], for the maintenance that a [review](PagedCollections::request_review) asks
    /// for. The request remains unless the result is a snapshot.
    pub(crate) fn read_for_review(
        &self,
        disk: Disk<'_>,
        collection: &Arc<PagedCollection>,
        steps_max: usize,
    ) -> Result<Option<Snapshot>, StorageError> {
        collection.inbox.lock().needs_review = false;
        let snapshot = self.read(disk, collection, steps_max);
        if !matches!(snapshot, Ok(Some(_))) {
            self.request_review(collection);
        }
        snapshot
    }

    fn enqueue(&self, collection: &Arc<PagedCollection>) {
        if !collection.is_queued.load(Ordering::SeqCst) && !collection.is_queued.swap(true, Ordering::SeqCst)
        {
            self.queue.lock().push_back(Arc::clone(collection));
        }
    }

    /// Iterates over the maintenance queue once. Each collection moves to the back, or leaves the queue if it needs
    /// no more attention.
    fn rotate_queue(&self) -> impl Iterator<Item = Arc<PagedCollection>> {
        let len = self.queue.lock().len();
        (0..len).map_while(|_| self.queue.lock().pop_front()).filter(|collection| {
            collection.is_queued.store(false, Ordering::SeqCst);
            let stays = !collection.is_dropped.load(Ordering::SeqCst)
                && (collection.is_loaded() || collection.is_checkpoint_due());
            if stays {
                self.enqueue(collection);
            }
            stays
        })
    }

    /// The collections among the next `count` of the maintenance queue that need a checkpoint.
    pub(crate) fn due_collections(&self, count: usize) -> impl Iterator<Item = Arc<PagedCollection>> {
        self.rotate_queue().take(count).filter(|collection| collection.is_checkpoint_due())
    }

    /// The collections that have pages, and may have been modified since their last checkpoint.
    pub(crate) fn with_logs(&self) -> impl Iterator<Item = Arc<PagedCollection>> {
        self.all().into_iter().filter(|collection| {
            (collection.logged_rows() > 0 || collection.is_checkpoint_due())
                && !collection.is_building()
                && !collection.demand.is_dormant()
        })
    }

    /// The collections that should be checkpointed before a shutdown, so that they load quickly afterward. Those that
    /// have yet to be built come last.
    pub(crate) fn with_long_logs(&self) -> Vec<Arc<PagedCollection>> {
        let mut collections = self.all();
        collections.retain(|collection| collection.has_long_log());
        collections.sort_by_key(|collection| (collection.is_building(), collection.id));
        collections
    }

    /// Writes a checkpoint of `collection`, if it has changed. May block.
    pub(crate) fn checkpoint(
        &self,
        disk: Disk<'_>,
        collection: &PagedCollection,
    ) -> Result<(), StorageError> {
        collection.checkpoint(disk, || true, |garbage| self.garbage.lock().push_back(garbage))
    }

    /// Makes the caller free memory itself if [`PagedCollections::free_memory`] has not kept up. A failure is
    /// ignored, because a store that cannot write must still serve reads.
    fn apply_backpressure(&self, disk: Disk<'_>) {
        if self.shared.is_over_budget() {
            let _ = self.free_memory(disk);
        }
    }

    /// Checkpoints working copies, and unloads those that were not used recently (the CLOCK algorithm), until they
    /// take at most three quarters of their budget. May block.
    pub(crate) fn free_memory(&self, disk: Disk<'_>) -> Result<(), StorageError> {
        let is_needed = || self.shared.resident_bytes() > self.shared.resident_bytes_max / 4 * 3;
        let mut collections =
            self.rotate_queue().chain(std::iter::once_with(|| self.rotate_queue()).flatten());
        while is_needed()
            && let Some(collection) = collections.next()
        {
            collection.checkpoint(disk, is_needed, |garbage| self.garbage.lock().push_back(garbage))?;
            if is_needed() && !collection.is_used.swap(false, Ordering::Relaxed) {
                collection.unload();
            }
        }
        Ok(())
    }

    /// Deletes the pages that are no longer in use, and returns their number. May block; calls must not overlap.
    pub(crate) fn collect_garbage(&self, disk: Disk<'_>) -> Result<usize, StorageError> {
        let mut unvisited = std::mem::take(&mut *self.garbage.lock());
        let (mut retained, mut blocked_ids, mut result) = (VecDeque::new(), HashSet::new(), Ok(0));
        while let Some(garbage) = unvisited.pop_front() {
            let collection_id = garbage.collection_id;
            if let Ok(deleted_count) = &mut result
                && garbage.readers.strong_count() == 0
                && !blocked_ids.contains(&collection_id)
            {
                let (Disk { engine, write }, store) = (disk, &*self.shared.pages);
                let mut collector = Collector {
                    engine,
                    store,
                    write,
                    collection_id,
                    batch: Batch::default(),
                    deleted_count: 0,
                };
                match collector.collect(garbage.change.as_ref()) {
                    // Give up on corrupt pages. They remain until their collection is dropped.
                    Ok(()) | Err(StorageError::Corrupt { .. }) => {
                        *deleted_count += collector.deleted_count;
                        continue;
                    }
                    Err(error) => result = Err(error),
                }
            }
            blocked_ids.insert(collection_id);
            retained.push_back(garbage);
        }
        let mut garbage = self.garbage.lock();
        retained.append(&mut garbage);
        *garbage = retained;
        result
    }

    pub(crate) fn stats(&self) -> PageStats {
        let pages = &self.shared.pages;
        PageStats {
            collections: self.count.load(Ordering::Relaxed) as u64,
            memory_bytes: (pages.cached_bytes() + self.shared.resident_bytes()) as u64,
            pages_read: pages.read_count.load(Ordering::Relaxed),
            pages_written: pages.write_count.load(Ordering::Relaxed),
        }
    }
}
