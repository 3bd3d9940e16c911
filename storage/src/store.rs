//! The store: an engine with a row cache in front of it, flush versions, metadata records, and disk failure
//! handling.

use std::collections::{BTreeMap, HashMap};
use std::iter;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::{Mutex, RwLock};

use crate::batch::Batch;
use crate::cache::{Lookup, RowCache};
use crate::census::Census;
use crate::changes::{Change, ChangeLog, Changes};
use crate::engine::memory::{Memory, MemoryDisk};
use crate::engine::{Engine, Tier};
use crate::error::StorageError;
use crate::expiry::{self, Due, ExpiryCursor};
use crate::family::Family;
use crate::hints::HintTallies;
use crate::horizon::{self, Horizons};
use crate::incomplete::Incomplete;
use crate::key::{Extent, KeyRef};
use crate::latest::Latest;
use crate::options::{FsyncPolicy, StoreOptions};
use crate::purge::PurgeHorizons;
use crate::read::futile::Futile;
use crate::read::{self, Strings};
use crate::record::Record;
use crate::room::{DiskStats, Room};
use crate::scan::{self, Detail, KeysPage, Limits, Range, ScanPage};
use crate::slots::SlotRun;
use crate::stats::StoreStats;
use crate::tree::{PrefixRange, Tree};
use crate::usage::Usage;
use crate::version::{Hlc, UnixMillis, Version};

mod checkpoint;
mod commit;
mod count;
mod documents;
mod format;
mod hints;
mod large;
mod mend;
mod purge;
mod sweep;
mod transactions;
mod tree;
mod weigh;

use documents::META_CLOCK_MARK;

pub use crate::cache::TOUCHED_MAX;
pub use checkpoint::Checkpoint;
pub use format::FORMAT;
pub use large::ElementsPage;
pub use purge::PurgeStep;
pub use sweep::{SweepPass, SweepStep};
pub use weigh::{Sample, Weigh, Weighed};

/// Maximum number of keys that one page of [`Store::live_keys`] scans: a few milliseconds of work.
const PASSED_KEYS_MAX: usize = 1 << 14;

const META_HORIZONS: &str = "storage.horizons";

/// Versioned rows on disk. `Send + Sync`; the node's workers share one.
pub struct Store {
    engine: Box<dyn Engine>,
    cache: RowCache,
    horizons: Horizons,
    purge: PurgeHorizons,
    fsync: FsyncPolicy,
    poison: OnceLock<String>,
    /// Upper bound on the timestamps of all rows in the engine. Persisted by the commits that raise it.
    clock_mark: AtomicU64,
    /// Serializes read-modify-writes of the meta column family. Commits take it too, so it is never held
    /// across a disk read or a sync.
    documents: Mutex<()>,
    census: Census,
    /// Number of keys that recounts have added to the row cache's Bloom filter since startup.
    keys_learnt: AtomicUsize,
    /// The highest timestamp of any row, or slightly more.
    newest: AtomicU64,
    latest: Latest,
    changes: ChangeLog,
    /// Per-actor rows that were rejected by a full disk, to be written once space is available.
    refused: Mutex<Batch>,
    /// Callers' metadata records that were rejected by a full disk, by name.
    unwritten: Mutex<BTreeMap<String, Vec<u8>>>,
    hints: HintTallies,
    tree: Tree,
    incomplete: Incomplete,
    room: Room,
    usage: Usage,
    /// Held while a salvaged copy replaces the database, so that no Merkle tree or key count mixes data from
    /// both.
    replacing: RwLock<()>,
    commits: AtomicU64,
    rows_committed: AtomicU64,
    /// As in [`StoreOptions`].
    large_elements: usize,
    /// Hashes of the keys known to be large, uncached collections, so that none is scanned twice to find that
    /// out. For a collection that does not fit in the cache, the value is its register's version at that
    /// time.
    large: Mutex<HashMap<u64, Option<Version>>>,
    /// Held while a large collection is loaded.
    loading: Mutex<()>,
    /// Held while a very long string is read.
    assembling: Mutex<()>,
    futile: Futile,
}

impl Store {
    /// Opens or creates the store in `options.dir`.
    ///
    /// # Errors
    /// [`StorageError::InUse`] if another process has it open, [`StorageError::UnknownFormat`] if another
    /// version of Gyre wrote it, and [`StorageError::Failed`] or [`StorageError::Damaged`] if it cannot be
    /// read.
    #[cfg(feature = "rocksdb")]
    pub fn open(options: &StoreOptions) -> Result<Store, StorageError> {
        let horizons = Horizons::default();
        let engine = crate::engine::rocks::Rocks::open(options, horizons.clone())?;
        Store::on_engine(Box::new(engine), horizons, options)
    }

    /// Creates an empty in-memory store, whose data is lost when it is dropped.
    #[expect(clippy::missing_panics_doc, reason = "opening an empty in-memory disk cannot fail")]
    #[expect(clippy::expect_used, reason = "see above")]
    pub fn in_memory() -> Store {
        Store::open_memory(&MemoryDisk::new(), &StoreOptions::new("")).expect("an empty disk opens")
    }

    /// Opens the store on a simulated disk. Ignores `options.dir` and the RocksDB size options.
    pub fn open_memory(disk: &MemoryDisk, options: &StoreOptions) -> Result<Store, StorageError> {
        let horizons = Horizons::default();
        let engine = Memory::new(disk.clone(), horizons.clone());
        Store::on_engine(Box::new(engine), horizons, options)
    }

    fn on_engine(
        engine: Box<dyn Engine>,
        horizons: Horizons,
        options: &StoreOptions,
    ) -> Result<Store, StorageError> {
        format::check(engine.as_ref())?;
        if let Some(bytes) = engine.get(Family::Meta, META_HORIZONS.as_bytes())? {
            horizons.store(horizon::decode(&bytes)?);
        }
        let clock_mark = match engine.get(Family::Meta, META_CLOCK_MARK.as_bytes())? {
            Some(bytes) => Hlc(u64::from_be_bytes(
                bytes.try_into().map_err(|_| StorageError::damaged("malformed clock mark"))?,
            )),
            None => Hlc::ZERO,
        };
        let mark =
            if clock_mark == Hlc::ZERO { Version::ZERO } else { Version { hlc: clock_mark, node: u64::MAX } };
        let hints = HintTallies::open(engine.as_ref(), options.hint_bytes_max)?;
        let tree = Tree::open(engine.as_ref())?;
        let incomplete = Incomplete::open(engine.as_ref())?;
        let purge = PurgeHorizons::open(engine.as_ref())?;
        let census = Census::new(horizons.all());
        let store = Store {
            engine,
            hints,
            tree,
            incomplete,
            room: Room::default(),
            usage: Usage::default(),
            replacing: RwLock::default(),
            cache: RowCache::new(options.row_cache_bytes, mark),
            horizons,
            purge,
            fsync: options.fsync,
            poison: OnceLock::new(),
            clock_mark: AtomicU64::new(clock_mark.0),
            documents: Mutex::new(()),
            census,
            keys_learnt: AtomicUsize::default(),
            newest: AtomicU64::new(clock_mark.0),
            latest: Latest::new(clock_mark),
            changes: ChangeLog::default(),
            refused: Mutex::default(),
            unwritten: Mutex::default(),
            commits: AtomicU64::default(),
            rows_committed: AtomicU64::default(),
            large_elements: options.large_elements,
            large: Mutex::default(),
            loading: Mutex::default(),
            assembling: Mutex::default(),
            futile: Futile::default(),
        };
        // Corruption must not prevent opening the store. A later recount will report it.
        if let Ok(true) = store.is_empty() {
            store.census.set_empty();
            store.cache.set_all_learnt(true);
        }
        Ok(store)
    }

    /// Creates an empty batch. Reuse it: [`Store::commit`] clears it.
    pub fn batch(&self) -> Batch {
        Batch::default()
    }

    /// Reads `key` from memory only: row cache, memtables and block cache. Returns `None` if disk I/O is
    /// needed.
    pub fn try_read(&self, key: KeyRef<'_>) -> Result<Option<Record>, StorageError> {
        self.read_tier(key, Tier::Memory, Strings::All)
    }

    /// Like [`Store::try_read`], but leaves a long string empty. For callers that need only versions, such as
    /// for a digest.
    pub fn try_read_versions(&self, key: KeyRef<'_>) -> Result<Option<Record>, StorageError> {
        self.read_tier(key, Tier::Memory, Strings::Short)
    }

    /// Whether `key` may have a string or a tombstone at least as new as `version`. Does not read, and may
    /// miss a row whose commit is in progress. After a restart, true for every version up to the newest in
    /// the store.
    pub fn may_have_newer(&self, key: KeyRef<'_>, version: Version) -> bool {
        self.latest.row(key.hash64()) >= version.hlc
    }

    /// Registers a read-modify-write (RMW) of `key` with `version`, before its read. From then on,
    /// [`Store::is_behind_change`] is true for older rows. Returns whether `version` is newer than every RMW
    /// of the key with an [unknown outcome](Store::record_unknown_outcome).
    pub fn begin_change(&self, key: KeyRef<'_>, version: Version) -> bool {
        let hash = key.hash64();
        self.latest.begin_change(hash, version.hlc);
        self.latest.doubtful(hash) < version.hlc
    }

    /// Records that an RMW of `key` with `version` was abandoned, although other nodes may have its row. A
    /// later RMW that has not seen that row must get a newer version.
    pub fn doubt(&self, key: KeyRef<'_>, version: Version) {
        self.latest.doubt(key.hash64(), version.hlc);
    }

    /// Whether the key with `hash` may have an RMW at least as new as `clock`, the timestamp of a row that
    /// was just committed. Such an RMW may have missed the row.
    pub fn is_behind_change(&self, hash: u64, clock: Hlc) -> bool {
        self.latest.change(hash) >= clock
    }

    /// Records a primary failover: a node other than the original primary executes the RMWs of the key with
    /// `hash` that were requested up to `requested_at`.
    pub fn take_over(&self, hash: u64, asked_at: Hlc) {
        self.latest.take_over(hash, asked_at);
    }

    /// Whether [`Store::take_over`] may have covered an RMW requested at `requested_at`. After a restart, true
    /// for all earlier requests.
    pub fn is_taken_over(&self, hash: u64, asked_at: Hlc) -> bool {
        self.latest.taken_over_until(hash) >= asked_at
    }

    /// The keys written since sequence number `from`, which is local to this process. All these writes are
    /// visible to reads. For a while after each call, every commit takes an additional lock.
    pub fn changes_since(&self, from: u64) -> Changes {
        self.changes.since(from)
    }

    /// Whether [`Store::changes_since`] was called recently.
    pub fn are_changes_asked(&self) -> bool {
        self.changes.is_asked()
    }

    /// Adds the expiry of `key` to the change log, since an expiry writes no row.
    pub fn note_expired(&self, key: KeyRef<'_>) {
        self.changes.add(iter::once(Change { db: key.db, key: key.key.to_vec(), version: Version::ZERO }));
    }

    /// Prefetches the cache entries of up to [`TOUCHED_MAX`] keys that are about to be read, so that their
    /// memory stalls overlap. Affects only performance.
    pub fn touch(&self, hashes: impl Iterator<Item = u64> + Clone) {
        self.cache.touch(hashes);
    }

    /// Reads the newest row of each cell of `key`, limited to the key's [projection](Projection). May block on
    /// disk I/O.
    pub fn read(&self, key: KeyRef<'_>) -> Result<Record, StorageError> {
        match self.read_ready(key, true)? {
            Some(record) => Ok(record),
            None => Ok(self.load(key, &self.loading.lock(), usize::MAX)?.unwrap_or_default()),
        }
    }

    /// Like [`Store::read`], with or without a long string. Returns `None` for a large collection that is not
    /// cached, unless only some of its elements are requested.
    pub fn read_ready(&self, key: KeyRef<'_>, with_string: bool) -> Result<Option<Record>, StorageError> {
        self.read_tier(key, Tier::Disk, if with_string { Strings::All } else { Strings::Short })
    }

    /// Like [`Store::read`], but leaves a long string empty. For callers that need only versions, such as for
    /// a digest. May block on disk I/O.
    pub fn read_versions(&self, key: KeyRef<'_>) -> Result<Record, StorageError> {
        self.read_ready(key, false)?.map_or_else(|| self.read(key), Ok)
    }

    /// Applies the GC watermark and the flush version to `record` of `key`, for returning it to a reader.
    fn shown(&self, key: KeyRef<'_>, record: Record) -> Record {
        self.under_horizon(key.db, self.hide_dead(key, record)).detached()
    }

    fn read_tier(
        &self,
        key: KeyRef<'_>,
        tier: Tier,
        strings: Strings,
    ) -> Result<Option<Record>, StorageError> {
        let lookup = self.cache.get(key);
        // Count only client requests as usage: they try memory first, and background tasks do not.
        if tier == Tier::Memory && self.usage.is_on() && !matches!(lookup, Lookup::Absent) {
            self.usage.note(key.slot(), key.hash64());
        }
        let record = match (lookup, key.extent) {
            (Lookup::Hit(record), extent) => record.excerpt(extent),
            (Lookup::Absent, _) => {
                self.incomplete.check(iter::once(key.slot()))?;
                Record::ABSENT
            }
            (Lookup::Miss(_), Extent::Places(_)) if tier == Tier::Memory => return Ok(None),
            (Lookup::Miss(_), Extent::Places(places)) => {
                let horizon = self.horizons.of(key.db);
                let found = self.open_large(key)?.excerpt(places)?;
                if found.is_cut() {
                    // The string is part of the result, and repair sends it to replicas that lack it.
                    return Ok(Some(self.read(key.to(Extent::Whole))?.excerpt(key.extent)));
                }
                self.incomplete.check(iter::once(key.slot()))?;
                found.into_record().without_old_elements(horizon)
            }
            (Lookup::Miss(_), _) if self.large.lock().contains_key(&key.hash64()) => return Ok(None),
            (Lookup::Miss(ticket), _) => {
                let read = || {
                    read::newest(
                        self.engine.as_ref(),
                        key,
                        tier,
                        strings,
                        self.large_elements,
                        &self.assembling,
                    )
                };
                let found = if tier == Tier::Memory { self.futile.unless(read) } else { read() };
                let Some(found) = found? else {
                    if tier == Tier::Disk {
                        self.note_large(key, None);
                    }
                    return Ok(None);
                };
                self.incomplete.check(iter::once(key.slot()))?;
                let is_cut = found.is_cut();
                let record = found.into_record().without_old_elements(self.horizons.of(key.db));
                if is_cut { record } else { self.cache.fill(key, ticket, record) }
            }
        };
        Ok(Some(self.shown(key, record)))
    }

    /// Fails if `from..end` overlaps an incomplete slot. Call it after reading that range.
    fn check_complete(&self, from: u64, end: u64) -> Result<(), StorageError> {
        let run = SlotRun::touching(PrefixRange { from, end });
        self.incomplete.check(run.into_iter().flat_map(SlotRun::iter))
    }

    fn under_horizon(&self, db: u8, record: Record) -> Record {
        let horizon = self.horizons.of(db);
        if horizon == Version::ZERO { record } else { record.under_horizon(horizon) }
    }

    /// A page of the keys of database `db` (all databases if `None`) whose position prefix is in `from..end`,
    /// with their records. `end` is at most [`scan::PREFIX_END`]. May block on disk I/O.
    ///
    /// A page ends at a prefix boundary once `keys_max` keys or `bytes_max` bytes were scanned. That includes
    /// dead keys and keys of other databases, so a page takes bounded time. Always makes progress. Unless
    /// `with_values` is set, string values are left empty, except those that counters are based on.
    pub fn scan(
        &self,
        db: Option<u8>,
        from: u64,
        end: u64,
        keys_max: usize,
        bytes_max: usize,
        with_values: bool,
    ) -> Result<ScanPage, StorageError> {
        let range =
            Range { db, from, end, detail: if with_values { Detail::Values } else { Detail::Versions } };
        let page = scan::page(self.engine.as_ref(), &self.horizons, range, keys_max, bytes_max)?;
        self.check_complete(from, page.next.unwrap_or(end))?;
        Ok(page)
    }

    /// A page of the keys of `db` that are live at `now` and whose position prefix is in `from..end`. May
    /// block on disk I/O.
    ///
    /// Slots known to have no such keys are skipped. A page ends at a prefix boundary once it has `keys_max`
    /// keys or `bytes_max` bytes, or after a few milliseconds of scanning dead keys and other databases. So
    /// an empty page need not be the last. Always makes progress.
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
        let mut limits = Limits { keys: keys_max, bytes: bytes_max, passed: PASSED_KEYS_MAX };
        let (counted, mut left) = (self.counted(), SlotRun::touching(PrefixRange { from, end }));
        while let Some(run) = left.and_then(|left| self.census.first_alive(db, left, now)) {
            let PrefixRange { from: first, end: last } = run.prefixes();
            let range = Range {
                db: Some(db),
                from: from.max(first),
                end: end.min(last),
                detail: Detail::Life(&counted),
            };
            let engine = self.engine.as_ref();
            limits = scan::live_keys(engine, &counted, range, limits, now, &mut page)?;
            if page.next.is_some() {
                break;
            }
            left = SlotRun::touching(PrefixRange { from: last, end });
            if page.keys.len() >= limits.keys || limits.bytes == 0 || limits.passed == 0 {
                page.next = left.map(|_| last);
                break;
            }
        }
        self.check_complete(from, page.next.unwrap_or(end))?;
        Ok(page)
    }

    /// Up to `limit` entries of the expiry index that are due at `now`, earliest first: those that
    /// [`Store::sweep`] would process. An entry identifies a row that was written with that expiry, and that
    /// a newer row may have superseded since.
    pub fn expired(&self, now: UnixMillis, limit: usize) -> Result<Vec<Due>, StorageError> {
        Ok(expiry::due(self.engine.as_ref(), Vec::new(), now, limit)?.0)
    }

    /// Like [`Store::expired`], for the entries after `cursor`. Also returns the next cursor if more entries
    /// may be due.
    pub fn expired_behind(
        &self,
        cursor: ExpiryCursor,
        now: UnixMillis,
        limit: usize,
    ) -> Result<(Vec<Due>, Option<ExpiryCursor>), StorageError> {
        let (due, last) = expiry::due(self.engine.as_ref(), cursor.0, now, limit)?;
        let next = (due.len() == limit).then_some(ExpiryCursor(last));
        Ok((due, next))
    }

    /// The flush version of database `db`; [`Version::ZERO`] if it was never flushed.
    pub fn horizon(&self, db: u8) -> Version {
        self.horizons.of(db)
    }

    /// Raises the flush versions to `flush_versions`, which is indexed by database number. On return they are
    /// durable and apply to every read and scan. Flush versions never decrease.
    pub fn set_horizons(&self, horizons: &[Version]) -> Result<(), StorageError> {
        if self.put_horizons(horizons)? {
            // Later commits see the new flush versions. Wait without the lock, which commits need to raise
            // the clock mark.
            self.tree.await_commits(true);
            self.census.flush(self.horizons.all(), Hlc(self.newest.load(Ordering::SeqCst)));
            self.changes.lose();
        }
        // Sync even if nothing advanced: the thread that raised the flush versions may not have synced yet.
        self.sync()
    }

    /// Installs the flush versions without syncing. Returns whether any advanced.
    fn put_horizons(&self, horizons: &[Version]) -> Result<bool, StorageError> {
        let _exclusive = self.documents.lock();
        let Some(merged) = self.horizons.merged_with(horizons) else { return Ok(false) };
        let mut batch = Batch::default();
        batch.put_meta(META_HORIZONS, &horizon::encode(&merged));
        self.tree.make_stale(&self.tree.slots_with_keys(), batch, |batch| {
            self.write_document(batch)?;
            self.horizons.store(merged);
            Ok(())
        })?;
        Ok(true)
    }

    /// Persists all earlier commits to stable storage.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`] if the sync failed; the store then accepts no more writes.
    /// [`StorageError::Full`] if the disk is full; once space is available, the engine rewrites everything
    /// that may be missing.
    pub fn sync(&self) -> Result<(), StorageError> {
        self.check_poison()?;
        self.engine.sync().map_err(|error| self.fail(&error))
    }

    /// Periodic maintenance, to be called about once per second. Releases files and memory that reads have
    /// cached but not used, and checks the free space. The store [is full](Store::is_full) while fewer than
    /// `reserve` bytes are free (0 means a tenth of the disk, at most 2 GiB).
    pub fn maintain(&self, reserve: u64) {
        self.engine.release();
        let disk = self.room.look(self.engine.space(), Some(reserve));
        // Resume even within the reserve: deletions must proceed, or no space would ever be freed.
        let is_refused = self.room.is_refused() || self.has_refused_rows();
        if is_refused && disk.has_room_to_open() && self.write_again().is_ok() {
            self.room.set_refused(false);
        }
    }

    /// The state of the disk at the last check.
    pub fn disk(&self) -> DiskStats {
        self.room.stats()
    }

    /// Whether callers should stop sending rows with values to this store, because its disk is nearly full.
    /// Advisory: commits of in-flight writes, deletions and metadata records succeed as long as any space is
    /// left.
    pub fn is_full(&self) -> bool {
        self.room.is_full()
    }

    /// The reason why the store rejects all writes, if it does.
    pub fn poisoned(&self) -> Option<StorageError> {
        self.poison.get().map(|reason| StorageError::Poisoned { reason: reason.clone() })
    }

    /// The store's statistics.
    pub fn stats(&self) -> StoreStats {
        let [cache_hits, cache_absent, cache_misses, cache_entries, cache_bytes] = self.cache.counts();
        StoreStats {
            commits: self.commits(),
            rows_committed: self.rows_committed.load(Ordering::Relaxed),
            cache_hits,
            cache_absent,
            cache_misses,
            cache_entries,
            cache_bytes,
            tree: self.tree.stats(),
            damage: self.damage(),
            disk: self.room.stats(),
            engine: self.engine.stats(),
        }
    }

    /// Number of batches that the engine has accepted. If it increases, the engine is accepting writes.
    pub fn commits(&self) -> u64 {
        self.commits.load(Ordering::Relaxed)
    }

    /// Flushes the memtables and runs a full compaction, dropping superseded rows. Slow; for maintenance.
    pub fn compact(&self) -> Result<(), StorageError> {
        self.engine.compact()
    }

    fn check_poison(&self) -> Result<(), StorageError> {
        self.poisoned().map_or(Ok(()), Err)
    }

    /// Handles a failed write or sync. If the disk was full, nothing was written and the caller may retry.
    /// Any other error poisons the store.
    fn fail(&self, error: &StorageError) -> StorageError {
        if let StorageError::Full { .. } = error {
            self.room.set_refused(true);
            return error.clone();
        }
        let reason = self.poison.get_or_init(|| error.to_string()).clone();
        StorageError::Poisoned { reason }
    }
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store")
            .field("fsync", &self.fsync)
            .field("poison", &self.poison)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
