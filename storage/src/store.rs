//! The store: one engine, the cache of newest rows before it, horizons, documents, and what happens on a bad disk.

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

/// How many keys a page of [`Store::live_keys`] may pass: some milliseconds of work.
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
    /// No row in the engine has a greater clock. Kept durable by the batches that raise it.
    clock_mark: AtomicU64,
    /// Serialises what is written to the meta family from a state read before. Commits take it, too: never held while
    /// something is read from the disk or synced.
    documents: Mutex<()>,
    census: Census,
    /// How many keys the row cache has been taught since the start.
    keys_learnt: AtomicUsize,
    /// The greatest clock of any row, or a little more.
    newest: AtomicU64,
    latest: Latest,
    changes: ChangeLog,
    /// Rows of cells of an actor that there was no room for, to be written when there is.
    refused: Mutex<Batch>,
    /// Documents of the store's users that the disk had no room for, by name.
    unwritten: Mutex<BTreeMap<String, Vec<u8>>>,
    hints: HintTallies,
    tree: Tree,
    incomplete: Incomplete,
    room: Room,
    usage: Usage,
    /// Held while a copy takes the place of a damaged database: no tree or count is half of the one and half of the other.
    replacing: RwLock<()>,
    commits: AtomicU64,
    rows_committed: AtomicU64,
    /// As in [`StoreOptions`].
    large_elements: usize,
    /// Keys that were found to have large collections which were not in memory, by their hashes: none is looked through twice.
    /// Of those that do not fit there, the version of the register that they had then.
    large: Mutex<HashMap<u64, Option<Version>>>,
    /// Held by who loads one.
    loading: Mutex<()>,
    /// Held while a very long string is read.
    assembling: Mutex<()>,
    futile: Futile,
}

impl Store {
    /// Opens the store in `options.dir`, or makes one there.
    ///
    /// # Errors
    /// [`StorageError::InUse`] when another process has it open, [`StorageError::UnknownFormat`] when another version
    /// of Gyre wrote it, [`StorageError::Failed`] or [`StorageError::Damaged`] when it cannot be read.
    #[cfg(feature = "rocksdb")]
    pub fn open(options: &StoreOptions) -> Result<Store, StorageError> {
        let horizons = Horizons::default();
        let engine = crate::engine::rocks::Rocks::open(options, horizons.clone())?;
        Store::on_engine(Box::new(engine), horizons, options)
    }

    /// An empty store in memory, gone when dropped.
    #[expect(clippy::missing_panics_doc, reason = "an empty disk in memory has nothing to fail on")]
    #[expect(clippy::expect_used, reason = "see above")]
    pub fn in_memory() -> Store {
        Store::open_memory(&MemoryDisk::new(), &StoreOptions::new("")).expect("an empty disk opens")
    }

    /// Opens the store on a pretended disk; `options.dir` and the sizes of RocksDB's parts are not looked at.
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
                bytes.try_into().map_err(|_| StorageError::damaged("the clock mark does not parse"))?,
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
        // Damage keeps no store from being opened: whoever counts meets it.
        if let Ok(true) = store.is_empty() {
            store.census.set_empty();
            store.cache.set_all_learnt(true);
        }
        Ok(store)
    }

    /// A batch to push rows into. Reuse it: [`Store::commit`] clears it.
    pub fn batch(&self) -> Batch {
        Batch::default()
    }

    /// What is known of `key` from memory: row cache, memtables, block cache. `None` when the disk must be asked.
    pub fn try_read(&self, key: KeyRef<'_>) -> Result<Option<Record>, StorageError> {
        self.read_tier(key, Tier::Memory, Strings::All)
    }

    /// As [`Store::try_read`], for whoever wants to know versions, as for a digest: a long string is left empty.
    pub fn try_read_versions(&self, key: KeyRef<'_>) -> Result<Option<Record>, StorageError> {
        self.read_tier(key, Tier::Memory, Strings::Short)
    }

    /// Whether `key` may hold a string, or a deletion, that is as new as `version` or newer. Reads nothing. A row that is being
    /// committed need not count. After a start all that is not newer than any row may.
    pub fn may_have_newer(&self, key: KeyRef<'_>, version: Version) -> bool {
        self.latest.row(key.hash64()) >= version.hlc
    }

    /// `key` is about to be read, and changed under `version`: from now on [`Store::is_behind_change`] says so of older rows. Answers
    /// whether no change of it is [in doubt](Store::doubt) that is as new.
    pub fn begin_change(&self, key: KeyRef<'_>, version: Version) -> bool {
        let hash = key.hash64();
        self.latest.begin_change(hash, version.hlc);
        self.latest.doubtful(hash) < version.hlc
    }

    /// A change of `key` under `version` was given up, but other nodes may have it. What is made without having seen it must be newer.
    pub fn doubt(&self, key: KeyRef<'_>, version: Version) {
        self.latest.doubt(key.hash64(), version.hlc);
    }

    /// Whether a key that hashes to `hash` may have been changed under a clock as great as `clock`, a row's that has just been
    /// committed: the change need not have seen the row.
    pub fn is_behind_change(&self, hash: u64, clock: Hlc) -> bool {
        self.latest.change(hash) >= clock
    }

    /// Another node than was asked first leads the changes that were asked for until `asked_at` of keys that hash to `hash`.
    pub fn take_over(&self, hash: u64, asked_at: Hlc) {
        self.latest.take_over(hash, asked_at);
    }

    /// Whether [`Store::take_over`] may have said so of a change that was asked for at `asked_at`. After a start it may have of all that
    /// is older.
    pub fn is_taken_over(&self, hash: u64, asked_at: Hlc) -> bool {
        self.latest.taken_over_until(hash) >= asked_at
    }

    /// The rows that were stored since change number `from`, by the numbers of this process; every read sees them.
    /// Not cheap for a while after it was called: each commit then takes a lock.
    pub fn changes_since(&self, from: u64) -> Changes {
        self.changes.since(from)
    }

    /// Whether somebody has [asked for changes](Store::changes_since) of late.
    pub fn are_changes_asked(&self) -> bool {
        self.changes.is_asked()
    }

    /// Whoever asks for changes is to hear that `key` has expired, for which no row is stored.
    pub fn note_expired(&self, key: KeyRef<'_>) {
        self.changes.add(iter::once(Change { db: key.db, key: key.key.to_vec(), version: Version::ZERO }));
    }

    /// Says that keys of these hashes are about to be read, at most [`TOUCHED_MAX`] at a time: they then wait for memory together
    /// instead of one after the other. Changes nothing but the time that takes.
    pub fn touch(&self, hashes: impl Iterator<Item = u64> + Clone) {
        self.cache.touch(hashes);
    }

    /// The newest row of each cell of `key`, or [as many as are wanted](Extent). May touch the disk.
    pub fn read(&self, key: KeyRef<'_>) -> Result<Record, StorageError> {
        match self.read_ready(key, true)? {
            Some(record) => Ok(record),
            None => Ok(self.load(key, &self.loading.lock(), usize::MAX)?.unwrap_or_default()),
        }
    }

    /// As [`Store::read`], with or without a long string. `None` if the key has a large collection that is not in memory, unless it is wanted in
    /// part.
    pub fn read_ready(&self, key: KeyRef<'_>, with_string: bool) -> Result<Option<Record>, StorageError> {
        self.read_tier(key, Tier::Disk, if with_string { Strings::All } else { Strings::Short })
    }

    /// As [`Store::read`], for whoever wants to know versions, as for a digest: a long string is left empty. May touch the disk.
    pub fn read_versions(&self, key: KeyRef<'_>) -> Result<Record, StorageError> {
        self.read_ready(key, false)?.map_or_else(|| self.read(key), Ok)
    }

    /// `record` of `key` as readers see it.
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
        // Requests look into memory first, and upkeep does not.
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
                    // The string counts, and whoever lacks it is sent it.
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

    /// To be called after a page of the ring was read, of `from` to before `end`.
    fn check_complete(&self, from: u64, end: u64) -> Result<(), StorageError> {
        let run = SlotRun::touching(PrefixRange { from, end });
        self.incomplete.check(run.into_iter().flat_map(SlotRun::iter))
    }

    fn under_horizon(&self, db: u8, record: Record) -> Record {
        let horizon = self.horizons.of(db);
        if horizon == Version::ZERO { record } else { record.under_horizon(horizon) }
    }

    /// A page of the keys of database `db` (all databases if `None`) whose position prefix is in `from..end`, with
    /// their records; `end` at most [`scan::PREFIX_END`]. May touch the disk.
    ///
    /// A page ends on the border of a prefix once `keys_max` keys or `bytes_max` bytes were passed, keys of other
    /// databases and dead keys included, so its time is bounded; there is always progress. Without `with_values` a
    /// string's value is left empty (unless counters stand on it).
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

    /// A page of the keys of `db` that live at `now` and whose position prefix is in `from..end`. May touch the disk.
    ///
    /// Slots that are known to have none cost nothing. A page ends on the border of a prefix once it has `keys_max` keys or
    /// `bytes_max` bytes, and after some milliseconds of dead keys and those of other databases: so it may be empty and yet not
    /// the last. There is always progress.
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

    /// Up to `limit` entries of the expiry index that are due at `now`, earliest first: what [`Store::sweep`] would look
    /// at. An entry names a row that was written with that expiry; newer rows of the cell may have replaced it since.
    pub fn expired(&self, now: UnixMillis, limit: usize) -> Result<Vec<Due>, StorageError> {
        Ok(expiry::due(self.engine.as_ref(), Vec::new(), now, limit)?.0)
    }

    /// As [`Store::expired`], of the entries behind `cursor`; and where to go on, if there may be more that are due.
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

    /// Up to which version database `db` was flushed; [`Version::ZERO`] if never.
    pub fn horizon(&self, db: u8) -> Version {
        self.horizons.of(db)
    }

    /// Raises the horizon of each database to the one given for it, by database number. Durable on return, and in
    /// force for every read and scan from then on. Horizons never fall.
    pub fn set_horizons(&self, horizons: &[Version]) -> Result<(), StorageError> {
        if self.put_horizons(horizons)? {
            // Later commits see the horizons. Those that raise the clock mark need the lock meanwhile.
            self.tree.await_commits(true);
            self.census.flush(self.horizons.all(), Hlc(self.newest.load(Ordering::SeqCst)));
            self.changes.lose();
        }
        // Also if none has risen: whoever has raised them may not have come to this yet.
        self.sync()
    }

    /// Puts the horizons in force, not durably yet. Answers whether any has risen.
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

    /// Puts everything committed so far on stable storage.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`] when that failed; the store accepts nothing more. [`StorageError::Full`] if there was no
    /// room for it: then the engine writes all anew that may be missing, once there is.
    pub fn sync(&self) -> Result<(), StorageError> {
        self.check_poison()?;
        self.engine.sync().map_err(|error| self.fail(&error))
    }

    /// To be called about once a second: lets go of files and memory that reads keep for the next one and did not use, and
    /// looks how much room there is. While less than `reserve` bytes are free (0: a tenth of the disk, 2 GiB at most) the
    /// store [is full](Store::is_full).
    pub fn maintain(&self, reserve: u64) {
        self.engine.release();
        let disk = self.room.look(self.engine.space(), Some(reserve));
        // Also within the reserve: deletions must go on, or no room would ever come of them.
        let is_refused = self.room.is_refused() || self.has_refused_rows();
        if is_refused && disk.has_room_to_open() && self.write_again().is_ok() {
            self.room.set_refused(false);
        }
    }

    /// The disk as it was last looked at.
    pub fn disk(&self) -> DiskStats {
        self.room.stats()
    }

    /// Whether rows with values should be kept away from this store, for want of room on its disk. Nothing keeps them from
    /// being committed as long as there is any: what was under way, deletions, documents.
    pub fn is_full(&self) -> bool {
        self.room.is_full()
    }

    /// Why the store accepts no more writes, if it does not.
    pub fn poisoned(&self) -> Option<StorageError> {
        self.poison.get().map(|reason| StorageError::Poisoned { reason: reason.clone() })
    }

    /// What the store counts.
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

    /// Batches that the engine has taken. While this grows, it takes writes.
    pub fn commits(&self) -> u64 {
        self.commits.load(Ordering::Relaxed)
    }

    /// Writes memory to files and merges all files, dropping superseded rows. Slow; for maintenance.
    pub fn compact(&self) -> Result<(), StorageError> {
        self.engine.compact()
    }

    fn check_poison(&self) -> Result<(), StorageError> {
        self.poisoned().map_or(Ok(()), Err)
    }

    /// What a failed write or sync means for those to come. If there was no room nothing was written, and it may be tried again.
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
