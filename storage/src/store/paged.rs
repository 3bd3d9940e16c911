//! The store's part of [paged collections](crate::paged): it decides which keys are paged, passes their commits on,
//! reads them, and maintains their pages.

use std::sync::{Arc, Weak};

use super::Store;
use super::hints::PASS_ATTEMPTS_MAX;
use crate::batch::{Batch, ParsedRow};
use crate::elements::{ElementId, Elements, with_cached_pages, with_page_reads};
use crate::engine::Tier;
use crate::error::StorageError;
use crate::family::Family;
use crate::key::{KeyRef, Projection, Slot};
use crate::key_counts::ExpiryTransition;
use crate::paged::{Commit, Disk, PagedCollection, Snapshot};
use crate::read::IncludeStrings;
use crate::record::Record;
use crate::version::Hlc;
use crate::visibility::Visibility;

/// One call of [`Store::maintain_pages`] examines this many collections, and takes this many steps to bring each of
/// them up to date.
const MAINTAINED_COLLECTIONS_MAX: usize = 256;
const MAINTENANCE_STEPS_MAX: usize = 32;

/// A shutdown spends this many steps, of some milliseconds each, on all collections together. That suffices to build
/// a sorted set of four million members.
const SHUTDOWN_STEPS_MAX: usize = 8_192;

/// The log of a dormant collection is discarded once it has this many rows.
const DORMANT_LOGGED_ROWS_MAX: usize = 1 << 20;

/// The deletions of at least this many pages are flushed after this many maintenance calls without a deletion.
/// RocksDB frees the space only once the deletions have left the memtable.
const FLUSHED_DELETIONS_MIN: usize = 256;
const IDLE_CALLS_BEFORE_FLUSH: usize = 50;

/// Once in this many maintenance calls, about a minute, every modified collection is checkpointed, however short its log
/// is. Only a checkpoint frees the pages of removed elements, and a few removals can free many megabytes.
const CALLS_PER_PERIODIC_CHECKPOINT: usize = 600;

/// The state of [`Store::maintain_pages`].
#[derive(Default)]
pub(super) struct PageMaintenance {
    unflushed_deletions: usize,
    call_count: usize,
    idle_calls: usize,
    /// The collection whose trees are being built. Builds take turns, because each needs a sort buffer.
    build: Weak<PagedCollection>,
}

impl PageMaintenance {
    fn may_build(&mut self, collection: &Arc<PagedCollection>) -> bool {
        let is_other =
            |other: Arc<PagedCollection>| !Arc::ptr_eq(&other, collection) && other.is_build_in_progress();
        let may_build = !self.build.upgrade().is_some_and(is_other);
        if may_build {
            self.build = Arc::downgrade(collection);
        }
        may_build
    }
}

/// The rows of a batch that belong to paged keys.
#[derive(Default)]
pub(super) struct PagedRows {
    commits: Vec<(Arc<PagedCollection>, Commit)>,
    /// The indexes of those rows in the batch, ascending.
    pub(super) indexes: Vec<usize>,
}

impl Store {
    /// Runs `work` with the disk access that paged collections need.
    fn with_disk<R>(&self, work: impl FnOnce(Disk<'_>) -> R) -> R {
        let write = |batch: &mut Batch| {
            self.check_poison()?;
            self.engine.throttle_writes(Family::Pages);
            self.write_unsynced(batch)
        };
        work(Disk { engine: self.engine.as_ref(), write: &write })
    }

    /// Adds the log entries of the paged keys to `batch`, whose rows must be in flight in the row cache.
    pub(super) fn begin_paged_commits(&self, batch: &mut Batch) -> PagedRows {
        let mut rows = PagedRows::default();
        if self.paged.is_empty() {
            return rows;
        }
        for (index, staged) in batch.staged(usize::MAX).1.flatten().enumerate() {
            let is_key = |key: KeyRef<'_>| {
                staged
                    .parse()
                    .is_some_and(|ParsedRow { row, .. }| (row.key.db, row.key.key) == (key.db, key.key))
            };
            // Once a key has been found, all its rows must go to the same collection, even if that is being dropped.
            let is_collection = |(collection, _): &(Arc<PagedCollection>, Commit)| {
                collection.key().hash64() == staged.hash && is_key(collection.key())
            };
            let position = rows.commits.iter().rposition(is_collection).or_else(|| {
                rows.commits.push((self.paged.find_by_hash(staged.hash, is_key)?, Commit::default()));
                Some(rows.commits.len() - 1)
            });
            if let Some((_, commit)) = position.and_then(|position| rows.commits.get_mut(position))
                && let Some(ParsedRow { row, is_in_parts }) = staged.parse()
            {
                commit.add(&row, is_in_parts);
                rows.indexes.push(index);
            }
        }
        rows.commits
            .iter_mut()
            .for_each(|(collection, commit)| self.paged.begin_commit(collection, commit, batch));
        rows
    }

    /// Ends the commits of `rows`, which were not written.
    pub(super) fn abandon_paged_commits(&self, rows: &PagedRows) {
        rows.commits.iter().for_each(|(collection, commit)| self.paged.abandon_commit(collection, commit));
    }

    /// Makes `rows`, which were written, visible. Returns the changes in their keys' effective expiries.
    pub(super) fn finish_paged_commits(
        &self,
        rows: &mut PagedRows,
        visibility: &Visibility,
    ) -> Vec<(Slot, u8, ExpiryTransition)> {
        let transitions = rows.commits.drain(..).map(|(collection, commit)| {
            let key = collection.key();
            let effective_expiry = |record| visibility.effective_expiry(key.slot(), key.db, record);
            let version = commit.newest_version;
            let transition = self.paged.finish_commit(&collection, commit, &effective_expiry);
            transition.before.inspect(|previous| self.expiry_log.record_write(key, version, *previous));
            (key.slot(), key.db, transition)
        });
        transitions.filter(|(_, _, transition)| transition.before != Some(transition.after)).collect()
    }

    /// Makes the large collection `key` a paged one, unless it already is. Returns `None` if the disk cannot take
    /// its pages.
    pub(super) fn begin_paging(&self, key: KeyRef<'_>) -> Option<Arc<PagedCollection>> {
        let (_salvage_guard, _creation_guard) = (self.salvage_lock.read_urgent(), self.paging_lock.lock());
        self.paged.find(key).or_else(|| self.create_paged(key))
    }

    /// Replaces `collection` with a dormant one that has no pages and no log.
    fn make_dormant(&self, collection: &Arc<PagedCollection>) -> Result<(), StorageError> {
        let (_salvage_guard, _creation_guard) = (self.salvage_lock.read_urgent(), self.paging_lock.lock());
        self.drop_pages(Arc::clone(collection))?;
        if self.paged.find(collection.key()).is_none() {
            self.create_paged(collection.key()).inspect(|successor| successor.demand.set_dormant());
        }
        Ok(())
    }

    /// The caller must hold the salvage lock and the paging lock.
    fn create_paged(&self, key: KeyRef<'_>) -> Option<Arc<PagedCollection>> {
        let await_writes = || {
            while !self.begin_exclusive(key.hash64(), PASS_ATTEMPTS_MAX) {
                self.check_poison()?;
                self.tree.await_commits(false);
            }
            self.cache.finish_deletion(key.hash64(), key);
            Ok(())
        };
        let create = || self.with_disk(|disk| self.paged.create(disk, key, await_writes)).ok();
        (!self.is_full()).then(create)?
    }

    /// Writes `batch` with `write`. If `key` is paged, also drops its pages in that batch.
    pub(super) fn write_and_drop_pages(
        &self,
        key: KeyRef<'_>,
        batch: &mut Batch,
        write: impl FnOnce(&mut Batch) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.paged.drop_collections(self.paged.find(key).as_slice(), batch, write)
    }

    /// Drops the pages of `collection`. They are rebuilt if a later read finds that the key is still large.
    pub(super) fn drop_pages(&self, collection: Arc<PagedCollection>) -> Result<(), StorageError> {
        self.with_disk(|disk| self.paged.drop_collections(&[collection], &mut Batch::default(), disk.write))
    }

    /// Reads the paged key of `collection` with `key.projection`. Returns `None` if `tier` does not suffice, if the
    /// read would take long and `may_wait` is not set, or if the key is no longer paged.
    pub(super) fn read_paged(
        &self,
        collection: &Arc<PagedCollection>,
        key: KeyRef<'_>,
        tier: Tier,
        strings: IncludeStrings,
        may_wait: bool,
    ) -> Result<Option<Record>, StorageError> {
        let element_count = match key.projection {
            Projection::Whole | Projection::WholeUnlessPaged | Projection::Delta(_) => {
                collection.demand.record_whole_read();
                0
            }
            Projection::WholeIfReady if !may_wait && collection.demand.is_in_doubt() => return Ok(None),
            Projection::WholeIfReady => 0,
            Projection::Elements(ids) => ElementId::decode_all(ids).count(),
        };
        let _waiting_reader = may_wait.then(|| collection.demand.begin_wait());
        loop {
            let snapshot = match tier {
                Tier::Memory => self.paged.try_read(collection),
                _ if may_wait => self.with_disk(|disk| self.paged.read(disk, collection, usize::MAX))?,
                _ => self.with_disk(|disk| self.paged.read_soon(disk, collection, element_count))?,
            };
            let Some(Snapshot { mut record, id, omits_long_string }) = snapshot else { return Ok(None) };
            if may_wait && key.projection != Projection::WholeIfReady {
                // The pages that were rewritten during the wait were needed too.
                collection.demand.record_whole_read();
            }
            if omits_long_string && strings == IncludeStrings::All {
                if tier == Tier::Memory {
                    return Ok(None);
                }
                let _assembly_guard = self.assembly_lock.lock();
                let head = self.open_large_key_reader(key)?.read_head(strings)?.into_record();
                if head.base() != record.base() {
                    // The string has been replaced in the meantime.
                    continue;
                }
                record = head.with_collection(record.collection().cloned());
            }
            let finish = || match record.project(key.projection) {
                projection if key.projection.names_elements() => self.apply_visibility(key, projection),
                whole => self.apply_visibility(key, whole).with_snapshot_id(id),
            };
            return if tier == Tier::Memory {
                Ok(with_cached_pages(finish))
            } else {
                with_page_reads(finish).map(Some)
            };
        }
    }

    /// Whether `key`, which [`Store::read_unless_large`] has declined to read, should be loaded only by a command
    /// that needs all of it. If not, [`Store::load`] only has to apply recent writes.
    pub fn needs_full_scan(&self, key: KeyRef<'_>) -> bool {
        self.paged
            .find(key)
            .is_none_or(|collection| collection.is_building() || collection.demand.is_in_doubt())
    }

    /// Removes the tombstones up to `gc_watermark` from the pages of `key`, if it has any.
    pub(super) fn purge_pages(&self, key: KeyRef<'_>, gc_watermark: Hlc) -> Result<(), StorageError> {
        self.paged.find(key).map_or(Ok(()), |collection| {
            if collection.demand.is_dormant() {
                // Only its log can hold tombstones.
                return self.make_dormant(&collection);
            }
            self.with_disk(|disk| self.paged.purge(disk, &collection, gc_watermark))
        })
    }

    /// Gives the row cache the memory that paged collections do not use, less `pressure_percent` of its configured
    /// size, and releases the memtables and files that idle iterators hold. Call it several times per second.
    pub fn balance_memory(&self, pressure_percent: usize) {
        self.engine.release_idle();
        let paged_bytes = usize::try_from(self.paged.stats().memory_bytes).unwrap_or(usize::MAX);
        self.cache.resize(paged_bytes, pressure_percent);
    }

    /// Does a bounded amount of background work for paged collections: builds their trees, writes checkpoints,
    /// and deletes unused pages. Call it about ten times per
    /// second, and again at once if it returns `true`. May block.
    pub fn maintain_pages(&self) -> Result<bool, StorageError> {
        let mut maintenance = self.page_maintenance.lock();
        maintenance.call_count += 1;
        if maintenance.call_count.is_multiple_of(IDLE_CALLS_BEFORE_FLUSH) {
            self.reclaim_staged_chunks()?;
        }
        if maintenance.call_count.is_multiple_of(CALLS_PER_PERIODIC_CHECKPOINT) {
            self.paged.with_logs().for_each(|collection| self.paged.request_review(&collection));
        }
        let deleted_count = self.with_disk(|disk| self.paged.collect_garbage(disk))?;
        maintenance.unflushed_deletions += deleted_count;
        maintenance.idle_calls =
            if deleted_count == 0 { maintenance.idle_calls.saturating_add(1) } else { 0 };
        if maintenance.unflushed_deletions >= FLUSHED_DELETIONS_MIN
            && maintenance.idle_calls >= IDLE_CALLS_BEFORE_FLUSH
        {
            maintenance.unflushed_deletions = 0;
            self.engine.flush_memtables()?;
        }
        self.with_disk(|disk| self.paged.free_memory(disk))?;
        let (mut has_more_work, mut result) = (false, Ok(()));
        for collection in self.paged.due_collections(MAINTAINED_COLLECTIONS_MAX) {
            let is_dormant = collection.demand.remains_dormant();
            if collection.demand.is_absent()
                || is_dormant && collection.logged_rows() > DORMANT_LOGGED_ROWS_MAX
            {
                result = result.and(self.make_dormant(&collection));
            } else if !is_dormant
                && (!collection.is_building() || !self.is_full() && maintenance.may_build(&collection))
            {
                let is_done = self.maintain_collection(collection, MAINTENANCE_STEPS_MAX);
                has_more_work |= is_done == Ok(false);
                result = result.and(is_done.map(drop));
            }
        }
        result.map(|()| has_more_work)
    }

    /// Brings `collection` up to date, and checkpoints it, or drops it if it no longer needs pages. Returns `false`
    /// if that takes more than `steps_max` steps.
    fn maintain_collection(
        &self,
        collection: Arc<PagedCollection>,
        steps_max: usize,
    ) -> Result<bool, StorageError> {
        if collection.has_failed() {
            return self.drop_pages(collection).map(|()| true);
        }
        let Some(snapshot) =
            self.with_disk(|disk| self.paged.read_for_review(disk, &collection, steps_max))?
        else {
            return Ok(false);
        };
        let has_shrunk = snapshot.record.elements().is_none_or(|elements: &Elements| {
            !self.large_collection_limits.is_exceeded_by(2 * elements.row_count(), 2 * elements.bytes())
        });
        drop(snapshot);
        // An ordinary read also visits the superseded elements that are still on disk.
        if has_shrunk && self.read_from_engine(collection.key(), Tier::Disk, IncludeStrings::Short)?.is_some()
        {
            return self.drop_pages(collection).map(|()| true);
        }
        self.with_disk(|disk| self.paged.checkpoint(disk, &collection)).map(|()| true)
    }

    /// Checkpoints the paged collections that would otherwise load slowly after a restart. Errors are ignored,
    /// because the logs are replayed instead.
    pub(super) fn checkpoint_before_shutdown(&self) {
        let mut steps = 0..SHUTDOWN_STEPS_MAX;
        for collection in self.paged.with_long_logs() {
            while !(collection.is_building() && self.is_full())
                && steps.next().is_some()
                && self.maintain_collection(Arc::clone(&collection), 1) == Ok(false)
            {
                let _ = self.with_disk(|disk| self.paged.collect_garbage(disk));
            }
        }
    }

    /// Checkpoints the modified collections, deletes the pages that this leaves unused, and frees their space. May
    /// block.
    pub fn compact_pages(&self) -> Result<(), StorageError> {
        for collection in self.paged.with_logs() {
            let _maintenance = self.page_maintenance.lock();
            self.maintain_collection(collection, MAINTENANCE_STEPS_MAX)?;
        }
        let maintenance = self.page_maintenance.lock();
        self.with_disk(|disk| self.paged.collect_garbage(disk))?;
        drop(maintenance);
        self.engine.compact_family(Family::Pages)
    }
}
