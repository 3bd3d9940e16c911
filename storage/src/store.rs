//! The store: a storage engine with a row cache in front of it. It also handles metadata records, disk
//! failures and *flush versions* (the versions up to which `FLUSHDB` has deleted all rows). A *long* string
//! is one of more than 1 MiB. Scans address keys by *prefix*, the top 32 bits of their ring position, and
//! never split the keys of one prefix between two pages.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::access_stats::AccessStats;
use crate::batch::Batch;
use crate::cache::RowCache;
use crate::change_index::{ChangeIndex, META_FLOOR};
use crate::changes::ChangeLog;
use crate::disk_space::{DiskStats, SpaceMonitor};
use crate::engine::Engine;
use crate::engine::memory::{MemoryDisk, MemoryEngine};
use crate::error::StorageError;
use crate::expiry::{self, DueEntry, ExpiryCursor};
use crate::expiry_log::ExpiryLog;
use crate::family::Family;
use crate::flush_version::{self, FlushVersions};
use crate::hints::HintIndex;
use crate::incomplete::IncompleteSlots;
use crate::key::KeyRef;
use crate::key_counts::KeyCounts;
use crate::options::{CollectionLimits, FsyncPolicy, StoreOptions};
use crate::paged::PagedCollections;
use crate::purge::GcWatermarks;
use crate::read::miss_backoff::MissBackoff;
use crate::record::Record;
use crate::scan::{self, Detail, KeysPage, PageLimits, ScanPage, ScanSpec};
use crate::slots::SlotRange;
use crate::spill::SpillSpace;
use crate::stats::StoreStats;
use crate::timestamp_bounds::TimestampBounds;
use crate::tree::{MerkleTrees, PrefixRange};
use crate::version::{Hlc, UnixMillis, Version};

mod change_index;
mod checkpoint;
mod commit;
mod count;
mod failover;
mod format;
mod hidden_rows;
mod hints;
mod large;
mod logs;
mod measure;
mod metadata;
mod orphans;
mod paged;
mod purge;
mod purge_passes;
mod reads;
mod reclaim;
mod salvage;
mod shutdown;
mod sweep;
mod transactions;
mod tree;

use metadata::META_CLOCK_CEILING;

pub use crate::cache::PREFETCH_KEYS_MAX;
pub use checkpoint::Checkpoint;
pub use format::FORMAT;
pub use hidden_rows::HiddenRowQuery;
pub use large::ElementsPage;
pub use measure::{EvictionSample, MeasureRequest, MeasuredPage};
pub use purge::PurgeStep;
pub use reclaim::CompactionRange;
pub use sweep::{SweepPass, SweepStep};
pub use transactions::STAGED_ENTRY_BIT;

/// Maximum number of keys that one page of [`Store::live_keys`] scans: a few milliseconds of work.
const SCANNED_KEYS_MAX: usize = 1 << 14;

const META_FLUSH_VERSIONS: &str = "storage.flush-versions";

/// Versioned rows on disk. `Send + Sync`; all workers of a node share one store.
pub struct Store {
    engine: Arc<dyn Engine>,
    cache: RowCache,
    flush_versions: FlushVersions,
    gc_watermarks: GcWatermarks,
    purge_passes: Mutex<purge_passes::PurgePasses>,
    fsync: FsyncPolicy,
    /// The error that made the store reject all writes, if there was one.
    poison_reason: OnceLock<String>,
    /// A persisted upper bound on the timestamps of all rows. It is raised before a newer row is written.
    clock_ceiling: AtomicU64,
    /// Serializes updates of the flush versions, GC watermarks and clock ceiling. Commits may need this lock,
    /// so it is never held across a disk read or a sync.
    meta_lock: Mutex<()>,
    key_counts: KeyCounts,
    /// Number of keys that key-counting scans (see [`count`]) have added to the row cache's Bloom filter.
    keys_in_filter: AtomicUsize,
    /// The highest timestamp of any row. After a restart, it starts at `clock_ceiling`, which may be higher.
    newest: AtomicU64,
    /// See [`Store::has_seen_expiring_fields`].
    has_seen_expiring_fields: AtomicBool,
    timestamp_bounds: TimestampBounds,
    fences: failover::Fences,
    changes: ChangeLog,
    expiry_log: ExpiryLog,
    /// Rows of this node's own counter and sibling cells that a full disk rejected. They are written later.
    rejected_rows: Mutex<Batch>,
    /// Metadata records that callers have written but a full disk rejected, by name. They are retried later.
    pending_meta: Mutex<BTreeMap<String, Vec<u8>>>,
    hints: HintIndex,
    tree: MerkleTrees,
    change_index: ChangeIndex,
    incomplete_slots: IncompleteSlots,
    space: Arc<SpaceMonitor>,
    spill_space: SpillSpace,
    staging: transactions::Staging,
    access_stats: AccessStats,
    /// Held while a corrupt RocksDB database is replaced by its salvaged copy, so that no Merkle tree or key
    /// count mixes data from the two.
    salvage_lock: salvage::SalvageLock,
    commits: AtomicU64,
    rows_committed: AtomicU64,
    /// Number of batches that background tasks have written to remove or sweep entries.
    background_writes: AtomicU64,
    large_collection_limits: CollectionLimits,
    /// See [`StoreOptions::collection_bytes_max`].
    collection_bytes_max: usize,
    paged: PagedCollections,
    /// Held while a key becomes paged.
    paging_lock: Mutex<()>,
    page_maintenance: Mutex<paged::PageMaintenance>,
    /// Held while a string of 16 MiB or more is assembled from its 1 MiB pieces, to limit memory use.
    assembly_lock: Mutex<()>,
    miss_backoff: MissBackoff,
}

impl Store {
    /// Opens or creates the store in `options.dir`.
    ///
    /// # Errors
    /// [`StorageError::InUse`] if another process has it open, [`StorageError::UnknownFormat`] if another
    /// version of Gyre wrote it, and [`StorageError::Failed`] or [`StorageError::Corrupt`] if it cannot be
    /// read.
    #[cfg(feature = "rocksdb")]
    pub fn open(options: &StoreOptions) -> Result<Store, StorageError> {
        let flush_versions = FlushVersions::default();
        let engine = crate::engine::rocks::RocksEngine::open(options, flush_versions.clone())?;
        Store::from_engine(Arc::new(engine), flush_versions, options)
    }

    /// Creates an empty in-memory store, whose data is lost when it is dropped.
    #[expect(clippy::missing_panics_doc, reason = "opening an empty in-memory disk cannot fail")]
    #[expect(clippy::expect_used, reason = "see above")]
    pub fn in_memory() -> Store {
        Store::open_memory(&MemoryDisk::new(), &StoreOptions::new("")).expect("an empty disk opens")
    }

    /// Opens the store on a simulated disk. Ignores `options.dir` and the RocksDB size options.
    pub fn open_memory(disk: &MemoryDisk, options: &StoreOptions) -> Result<Store, StorageError> {
        let flush_versions = FlushVersions::default();
        let engine = MemoryEngine::new(disk.clone(), flush_versions.clone());
        Store::from_engine(Arc::new(engine), flush_versions, options)
    }

    fn from_engine(
        engine: Arc<dyn Engine>,
        flush_versions: FlushVersions,
        options: &StoreOptions,
    ) -> Result<Store, StorageError> {
        format::check_or_initialize(engine.as_ref())?;
        if let Some(bytes) = engine.get(Family::Meta, META_FLUSH_VERSIONS.as_bytes())? {
            flush_versions.install(flush_version::decode(&bytes)?);
        }
        let clock_ceiling = metadata::read_timestamp(engine.as_ref(), META_CLOCK_CEILING)?;
        let seal =
            metadata::read_timestamp(engine.as_ref(), &metadata::caller_name(change_index::META_SEAL))?;
        let floor = metadata::read_timestamp(engine.as_ref(), META_FLOOR)?;
        let change_index = ChangeIndex::open(engine.as_ref(), (seal, floor), options)?;
        // The node's clock restarts at the ceiling, and must not be behind the seal.
        let clock_ceiling = clock_ceiling.max(seal);
        let fences = failover::Fences::open(engine.as_ref())?;
        let version_bound = if clock_ceiling == Hlc::ZERO {
            Version::ZERO
        } else {
            Version { hlc: clock_ceiling, node: u64::MAX }
        };
        let hints = HintIndex::open(engine.as_ref(), options.hint_bytes_max)?;
        let tree = MerkleTrees::open(engine.as_ref())?;
        let incomplete_slots = IncompleteSlots::open(engine.as_ref())?;
        let gc_watermarks = GcWatermarks::open(engine.as_ref())?;
        let key_counts = KeyCounts::new(flush_versions.all());

        let space = Arc::default();
        let spill_space =
            SpillSpace::new(engine.dir().map(Into::into), options.spill_buffer_bytes, Arc::clone(&space));
        let paged = PagedCollections::open(&engine, flush_versions.clone(), spill_space.clone(), options)?;
        let store = Store {
            engine,
            hints,
            tree,
            change_index,
            incomplete_slots,
            space,
            spill_space,
            staging: transactions::Staging::default(),
            access_stats: AccessStats::default(),
            salvage_lock: salvage::SalvageLock::default(),
            cache: RowCache::new(options.row_cache_bytes, options.collection_bytes_max, version_bound),
            flush_versions,
            gc_watermarks,
            purge_passes: Mutex::default(),
            fsync: options.fsync,
            poison_reason: OnceLock::new(),
            clock_ceiling: AtomicU64::new(clock_ceiling.0),
            meta_lock: Mutex::new(()),
            key_counts,
            keys_in_filter: AtomicUsize::default(),
            newest: AtomicU64::new(clock_ceiling.0),
            has_seen_expiring_fields: AtomicBool::default(),
            timestamp_bounds: TimestampBounds::new(clock_ceiling),
            fences,
            changes: ChangeLog::default(),
            expiry_log: ExpiryLog::disabled(),
            rejected_rows: Mutex::default(),
            pending_meta: Mutex::default(),
            commits: AtomicU64::default(),
            rows_committed: AtomicU64::default(),
            background_writes: AtomicU64::default(),
            large_collection_limits: CollectionLimits {
                elements_max: options.large_collection_threshold,
                bytes_max: options.large_collection_bytes.min(options.collection_bytes_max),
            },
            collection_bytes_max: options.collection_bytes_max,
            paged,
            paging_lock: Mutex::default(),
            page_maintenance: Mutex::default(),
            assembly_lock: Mutex::default(),
            miss_backoff: MissBackoff::default(),
        };
        store.restore_derived_state();
        // Ignore errors: a corrupt store must still open. A later recount of the keys reports the corruption.
        if let Ok(true) = store.is_empty() {
            store.key_counts.set_empty();
            store.cache.set_filter_complete(true);
        }
        Ok(store)
    }

    /// Creates an empty batch. A batch can be reused, because [`Store::commit`] clears it.
    pub fn batch(&self) -> Batch {
        Batch::default()
    }

    /// Whether `key` may have a row or a `FLUSHDB` at least as new as `version`. Uses only in-memory
    /// bounds, and may miss a row whose commit is in progress. After a restart, this is true for every
    /// version up to the [clock ceiling](Store::clock_ceiling) at startup.
    pub fn may_have_newer_row(&self, key: KeyRef<'_>, version: Version) -> bool {
        self.timestamp_bounds.latest_write(key.hash64()) >= version.hlc
            || self.flush_version(key.db) >= version
    }

    /// Registers a read-modify-write (RMW) of `key` with `version`. Call it before the RMW reads the key.
    /// From then on, [`Store::may_have_newer_rmw`] returns `true` for the key's older rows. Returns whether
    /// `version` is newer than every RMW of the key with an [unknown outcome](Store::record_unknown_outcome).
    pub fn begin_rmw(&self, key: KeyRef<'_>, version: Version) -> bool {
        let hash = key.hash64();
        self.timestamp_bounds.begin_rmw(hash, version.hlc);
        self.timestamp_bounds.unknown_outcomes(hash) < version.hlc
    }

    /// Records that an RMW of `key` with `version` has an unknown outcome: it was abandoned, but other nodes
    /// may have stored its row. A later RMW that has not seen that row must get a newer version.
    pub fn record_unknown_outcome(&self, key: KeyRef<'_>, version: Version) {
        self.timestamp_bounds.record_unknown_outcome(key.hash64(), version.hlc);
    }

    /// Whether the key with `hash` may have an RMW at least as new as `hlc`, the timestamp of a row that was
    /// just committed. Such an RMW may have read the key before that row was visible.
    pub fn may_have_newer_rmw(&self, hash: u64, hlc: Hlc) -> bool {
        self.timestamp_bounds.latest_rmw(hash) >= hlc
    }

    /// Prefetches the cache entries of up to [`PREFETCH_KEYS_MAX`] keys that are about to be read, so that
    /// the CPU waits for all these memory loads at once. Affects only performance.
    pub fn prefetch(&self, hashes: impl Iterator<Item = u64> + Clone) {
        self.cache.prefetch(hashes);
    }

    /// Fails if the prefixes `from..end` overlap an incomplete slot. Call it after reading that range.
    fn check_complete(&self, from: u64, end: u64) -> Result<(), StorageError> {
        let range = SlotRange::overlapping(PrefixRange { from, end });
        self.incomplete_slots.check(range.into_iter().flat_map(SlotRange::iter))
    }

    fn apply_flush_version(&self, db: u8, record: Record) -> Record {
        let flush_version = self.flush_versions.for_db(db);
        if flush_version == Version::ZERO { record } else { record.apply_flush_version(flush_version) }
    }

    /// A page of the keys of database `db` (all databases if `None`) whose prefix is in `from..end`, with
    /// their records. `end` is at most [`scan::PREFIX_END`]. May block on disk I/O.
    ///
    /// A page ends once `keys_max` keys or `bytes_max` bytes have been scanned. Deleted and expired keys and
    /// the keys of other databases count too, so a call takes bounded time. A page covers at least one
    /// prefix. Unless `with_values` is set, string values are left empty, except those that counters are
    /// based on.
    pub fn scan(
        &self,
        db: Option<u8>,
        from: u64,
        end: u64,
        keys_max: usize,
        bytes_max: usize,
        with_values: bool,
    ) -> Result<ScanPage, StorageError> {
        let spec =
            ScanSpec { db, from, end, detail: if with_values { Detail::Values } else { Detail::Versions } };
        let page = scan::page(self.engine.as_ref(), &self.flush_versions, spec, keys_max, bytes_max)?;
        self.check_complete(from, page.next.unwrap_or(end))?;
        Ok(page)
    }

    /// A page of the keys of `db` that exist at `now` and whose prefix is in `from..end`. May block.
    ///
    /// Slots known to have no such keys are skipped. A page ends once it has `keys_max` keys or `bytes_max`
    /// bytes, or after a few milliseconds of skipping keys that are deleted, expired or in other databases.
    /// So an empty page need not be the last one, but every page covers at least one prefix.
    pub fn live_keys(
        &self,
        db: u8,
        from: u64,
        end: u64,
        keys_max: usize,
        bytes_max: usize,
        now: UnixMillis,
    ) -> Result<KeysPage, StorageError> {
        let mut page = KeysPage::default();
        let mut limits = PageLimits { keys: keys_max, bytes: bytes_max, keys_scanned: SCANNED_KEYS_MAX };
        let (visibility, mut remaining) =
            (self.visibility(), SlotRange::overlapping(PrefixRange { from, end }));
        while let Some(range) =
            remaining.and_then(|remaining| self.key_counts.first_nonempty_range(db, remaining, now))
        {
            let PrefixRange { from: range_start, end: range_end } = range.prefixes();
            let spec = ScanSpec {
                db: Some(db),
                from: from.max(range_start),
                end: end.min(range_end),
                detail: Detail::Expiry(&visibility),
            };
            let engine = self.engine.as_ref();
            limits = scan::live_keys(engine, &visibility, spec, limits, now, &mut page)?;
            if page.next.is_some() {
                break;
            }
            remaining = SlotRange::overlapping(PrefixRange { from: range_end, end });
            if page.keys.len() >= limits.keys || limits.bytes == 0 || limits.keys_scanned == 0 {
                page.next = remaining.map(|_| range_end);
                break;
            }
        }
        self.check_complete(from, page.next.unwrap_or(end))?;
        Ok(page)
    }

    /// Up to `limit` entries of the expiry index that are due at `now`, earliest first: those that
    /// [`Store::sweep`] would process. Each entry identifies a row and its expiry time. A newer row may have
    /// superseded that row.
    pub fn due_entries(&self, now: UnixMillis, limit: usize) -> Result<Vec<DueEntry>, StorageError> {
        Ok(expiry::due_entries(self.engine.as_ref(), Vec::new(), now, limit)?.0)
    }

    /// Like [`Store::due_entries`], but starts after `cursor`. Also returns a new cursor if more entries may
    /// be due.
    pub fn due_entries_after(
        &self,
        cursor: ExpiryCursor,
        now: UnixMillis,
        limit: usize,
    ) -> Result<(Vec<DueEntry>, Option<ExpiryCursor>), StorageError> {
        let (entries, last_index_key) = expiry::due_entries(self.engine.as_ref(), cursor.0, now, limit)?;
        let next = (entries.len() == limit).then_some(ExpiryCursor(last_index_key));
        Ok((entries, next))
    }

    /// The flush version of database `db`; [`Version::ZERO`] if no `FLUSHDB` or `FLUSHALL` has cleared it.
    pub fn flush_version(&self, db: u8) -> Version {
        self.flush_versions.for_db(db)
    }

    /// Raises the flush versions to `flush_versions`, which is indexed by database number. On return they are
    /// durable and apply to every read and scan. Flush versions never decrease.
    pub fn set_flush_versions(&self, flush_versions: &[Version]) -> Result<(), StorageError> {
        if self.put_flush_versions(flush_versions)? {
            // Wait for the commits that began under the old flush versions. `meta_lock` must not be held
            // here, because those commits may need it to raise the clock ceiling.
            self.tree.await_commits(true);
            self.key_counts.apply_flush(self.flush_versions.all(), Hlc(self.newest.load(Ordering::SeqCst)));
            self.changes.invalidate();
            self.paged.all().iter().for_each(|collection| self.paged.request_review(collection));
        }
        // Sync even if nothing advanced: the thread that raised the flush versions may not have synced yet.
        self.sync()
    }

    /// Writes and applies the flush versions, without syncing. Returns whether any of them has advanced.
    fn put_flush_versions(&self, flush_versions: &[Version]) -> Result<bool, StorageError> {
        let _exclusive = self.meta_lock.lock();
        let Some(merged) = self.flush_versions.merged_with(flush_versions) else { return Ok(false) };
        let mut batch = Batch::default();
        batch.put_meta(META_FLUSH_VERSIONS, &flush_version::encode(&merged));
        self.tree.make_stale(&self.tree.slots_with_keys(), batch, |batch| {
            self.write_meta(batch)?;
            self.flush_versions.install(merged);
            self.commits.fetch_add(1, Ordering::Relaxed);
            Ok(())
        })?;
        Ok(true)
    }

    /// Persists all earlier commits to stable storage.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`] if the sync failed; the store then accepts no more writes.
    /// [`StorageError::Full`] if the disk is full; once space is available, the engine rewrites all commits
    /// that may not have reached the disk.
    pub fn sync(&self) -> Result<(), StorageError> {
        self.check_poison()?;
        self.engine.sync().map_err(|error| self.handle_write_error(&error))
    }

    /// Call this about once per second. Adapts the compactions to the ratio of reads to
    /// writes, and checks the free space. While fewer than `reserve` bytes are free, the store counts as
    /// [full](Store::is_full). If `reserve` is 0, a tenth of the disk is reserved, but at most 2 GiB.
    pub fn maintain(&self, reserve: u64) {
        self.engine.adapt_compactions();
        let disk_stats = self.space.update(self.engine.disk_space(), Some(reserve));
        // Resume writes even if less than `reserve` is free, because deleting keys requires writes.
        let has_rejected_writes = self.space.is_out_of_space() || self.has_rejected_rows();
        if has_rejected_writes && disk_stats.has_space_to_reopen() && self.resume_writes().is_ok() {
            self.space.set_out_of_space(false);
        }
    }

    /// The state of the disk at the last check.
    pub fn disk_stats(&self) -> DiskStats {
        self.space.stats()
    }

    /// Whether callers should stop writing values, because the disk is nearly full. This is only advice:
    /// while any space is left, the store accepts all writes, such as deletions and writes in flight.
    pub fn is_full(&self) -> bool {
        self.space.is_full()
    }

    /// If an I/O error has made the store reject all writes, returns the error with which it rejects them.
    pub fn poison_error(&self) -> Option<StorageError> {
        self.poison_reason.get().map(|reason| StorageError::Poisoned { reason: reason.clone() })
    }

    /// The store's statistics.
    pub fn stats(&self) -> StoreStats {
        let [cache_hits, cache_absent, cache_misses, cache_entries, cache_bytes] = self.cache.stats();
        StoreStats {
            commits: self.commits(),
            rows_committed: self.rows_committed.load(Ordering::Relaxed),
            cache_hits,
            cache_absent,
            cache_misses,
            cache_entries,
            cache_bytes,
            tree: self.tree.stats(),
            pages: self.paged.stats(),
            corruption: self.corruption_stats(),
            disk: self.space.stats(),
            engine: self.engine.stats(),
        }
    }

    /// Number of batches of rows or flush versions written to the engine. Callers watch it to tell whether
    /// writes are making progress, and whether data may have been deleted.
    pub fn commits(&self) -> u64 {
        self.commits.load(Ordering::Relaxed)
    }

    /// Flushes the memtables and runs a full compaction, dropping superseded rows. Slow; for maintenance.
    pub fn compact(&self) -> Result<(), StorageError> {
        self.engine.compact(PrefixRange::ALL)
    }

    fn check_poison(&self) -> Result<(), StorageError> {
        self.poison_error().map_or(Ok(()), Err)
    }

    /// Handles a failed write or sync. If the disk was full, nothing was written and the caller may retry.
    /// Any other error *poisons* the store, which then rejects all writes until it is reopened.
    fn handle_write_error(&self, error: &StorageError) -> StorageError {
        if let StorageError::Full { .. } = error {
            self.space.set_out_of_space(true);
            return error.clone();
        }
        let reason = self.poison_reason.get_or_init(|| error.to_string()).clone();
        StorageError::Poisoned { reason }
    }
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store")
            .field("fsync", &self.fsync)
            .field("poison", &self.poison_reason)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
