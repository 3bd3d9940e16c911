//! The RocksDB engine.

mod exchange;
mod flushing;
mod kept;
mod manifest;
mod memtable;
mod mend;
mod tuning;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    AsColumnFamilyRef, ColumnFamilyDescriptor, DB, DBRawIterator, ErrorKind, Options, ReadOptions,
    WriteBatch, WriteOptions, properties,
};

use crate::engine::rocks::flushing::flushing;
use crate::engine::rocks::kept::KeptIterators;
use crate::engine::{Cursor, Engine, Finish, Tier, Visit, Walk, walk};
use crate::error::StorageError;
use crate::family::Family;
use crate::horizon::Horizons;
use crate::options::StoreOptions;
use crate::room::Space;
use crate::stats::{DamageStats, EngineStats};

/// How many levels `stats` reports.
const LEVELS: usize = 7;
/// A batch of at least this size holds large values or thousands of rows, so checking the memtable size costs
/// little in comparison.
const LARGE_BATCH_BYTES: usize = 1 << 20;
/// Limit on the total memtable size before a large batch, in multiples of the flush size. RocksDB limits only
/// the number of memtables, and a batch that is larger than a memtable enlarges it.
const HELD_FLUSHES_MAX: usize = 4;

/// RocksDB's messages for a disk that is full, or was full earlier. (Any other earlier error was reported by
/// the write that hit it.)
const NO_SPACE: [&str; 2] = ["No space left on device", "Writer has previous error"];

/// The engine on a RocksDB database.
pub(crate) struct Rocks {
    // Declared before the database, so that they are dropped first.
    in_memory: KeptIterators,
    on_disk: KeptIterators,
    /// Write-locked while the database is reopened; `None` if reopening failed.
    open: RwLock<Option<Arc<DB>>>,
    /// Set after a failed write or a failed read-write open. Writes are rejected until the database is
    /// reopened.
    is_shut: AtomicBool,
    /// Whether writes were stopped while some were not yet synced.
    is_unsynced: AtomicBool,
    dir: PathBuf,
    tuned: tuning::Tuned,
    damage: Mutex<DamageStats>,
    /// Held during long operations (copying, compaction) to prevent the database from being reopened. Does
    /// not block reads.
    at_work: Mutex<()>,
    to_os: WriteOptions,
    to_disk: WriteOptions,
}

/// A guard that keeps the database open.
type Open<'a> = MappedRwLockReadGuard<'a, Arc<DB>>;

impl Rocks {
    /// Opens or creates the database in `options.dir`. The compaction filter applies the flush versions in
    /// `flush_versions`.
    pub(crate) fn open(options: &StoreOptions, horizons: Horizons) -> Result<Rocks, StorageError> {
        let dir = options.dir.clone();
        std::fs::create_dir_all(&dir).map_err(|error| unusable(&dir, &error))?;
        exchange::settle(&dir)?;
        let tuned = tuning::Tuned::new(options, horizons);
        let (db, is_shut) = match tuned.open(&dir, true) {
            // The existing data can still be read.
            Err(full @ StorageError::Full { .. }) => (tuned.open_read_only(&dir).map_err(|_| full)?, true),
            opened => (opened?, false),
        };
        // Safe now that no other process is using the directory.
        exchange::clear(&dir)?;
        Ok(Rocks::around(db, is_shut, dir, tuned))
    }

    /// Opens the database in `options.dir` read-only.
    pub(crate) fn open_read_only(options: &StoreOptions, horizons: Horizons) -> Result<Rocks, StorageError> {
        let mut tuned = tuning::Tuned::new(options, horizons);
        tuned.database.create_if_missing(false);
        Ok(Rocks::around(tuned.open_read_only(&options.dir)?, true, options.dir.clone(), tuned))
    }

    fn around(db: DB, is_shut: bool, dir: PathBuf, tuned: tuning::Tuned) -> Rocks {
        let mut to_disk = WriteOptions::default();
        to_disk.set_sync(true);
        Rocks {
            in_memory: KeptIterators::new(Tier::Memory),
            on_disk: KeptIterators::new(Tier::Disk),
            open: RwLock::new(Some(Arc::new(db))),
            is_shut: AtomicBool::new(is_shut),
            is_unsynced: AtomicBool::default(),
            dir,
            tuned,
            damage: Mutex::default(),
            at_work: Mutex::default(),
            to_os: WriteOptions::default(),
            to_disk,
        }
    }

    fn database(&self) -> Result<Open<'_>, StorageError> {
        RwLockReadGuard::try_map(self.open.read(), Option::as_ref).map_err(|_| closed())
    }

    fn close(&self, open: &mut RwLockWriteGuard<'_, Option<Arc<DB>>>) {
        self.in_memory.close();
        self.on_disk.close();
        **open = None;
    }

    /// Reopens the closed database, falling back to read-only. Compactions are disabled while corruption is
    /// known, because a compaction that hits it stops all writes.
    fn open_anew(&self, open: &mut RwLockWriteGuard<'_, Option<Arc<DB>>>) -> Result<(), StorageError> {
        let is_damaged = self.damage.lock().is_waiting;
        let opened = self.tuned.open(&self.dir, !is_damaged);
        self.is_shut.store(opened.is_err(), Ordering::Release);
        match opened {
            Ok(db) => {
                **open = Some(Arc::new(db));
                // Recovery has flushed the write-ahead log to SST files.
                self.is_unsynced.store(false, Ordering::Release);
                Ok(())
            }
            Err(error) => {
                **open = self.tuned.open_read_only(&self.dir).ok().map(Arc::new);
                Err(error)
            }
        }
    }

    /// Rejects writes until the database is reopened.
    fn stop_writes(&self) {
        self.is_unsynced.store(true, Ordering::Release);
        self.is_shut.store(true, Ordering::Release);
    }

    /// Converts `error` and records corruption. A full disk stops writes, because a log sync would fail, and
    /// RocksDB cannot recover from a failed sync.
    fn failed(&self, error: rocksdb::Error) -> StorageError {
        let error = failed(error);
        match error {
            StorageError::Full { .. } => self.stop_writes(),
            StorageError::Damaged { .. } => {
                let mut damage = self.damage.lock();
                (damage.is_waiting, damage.errors) = (true, damage.errors + 1);
            }
            _ => {}
        }
        error
    }

    fn write_once(&self, batch: &[u8], sync: bool) -> Result<(), StorageError> {
        let db = self.database()?;
        if self.is_shut.load(Ordering::Acquire) {
            return Err(shut());
        }
        let options = if sync { &self.to_disk } else { &self.to_os };
        let room = if batch.len() < LARGE_BATCH_BYTES { Ok(()) } else { self.hold(&db, HELD_FLUSHES_MAX) };
        let written = room.and_then(|()| {
            db.write_opt(WriteBatch::from_data(batch), options).map_err(|error| self.failed(error))
        });
        // A write reads no SST file, so a compaction hit the corruption, and none of the batch was written.
        if let Err(StorageError::Damaged { .. }) = written {
            self.stop_writes();
        }
        written
    }

    /// Flushes the memtables and waits, if they hold more than `flushes_max` times the flush size.
    fn hold(&self, db: &DB, flushes_max: usize) -> Result<(), StorageError> {
        let bytes_max = self.tuned.memtable_bytes * flushes_max;
        if integer(db, properties::CUR_SIZE_ALL_MEM_TABLES) <= bytes_max as u64 {
            return Ok(());
        }
        flushing(db, || db.flush()).map_err(|error| self.failed(error))
    }

    /// Walks the entries that begin with `key`. They all share its position prefix.
    fn walk_prefix(
        &self,
        iterator: &mut DBRawIterator<'_>,
        key: &[u8],
        visit: &mut Visit<'_>,
    ) -> Result<Walk, StorageError> {
        walk(&mut RocksCursor(iterator), key, |at| at.starts_with(key), visit)?;
        match iterator.status() {
            Ok(()) => Ok(Walk::Done),
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(Walk::Incomplete),
            Err(error) => Err(self.failed(error)),
        }
    }
}

fn shut() -> StorageError {
    StorageError::Full { what: "the database is read-only until it is reopened".into() }
}

fn closed() -> StorageError {
    StorageError::Failed { what: "the database is closed".into() }
}

fn family(db: &DB, family: Family) -> Result<impl AsColumnFamilyRef + '_, StorageError> {
    db.cf_handle(family.name())
        .ok_or_else(|| StorageError::damaged(format!("column family {} is missing", family.name())))
}

fn integer(db: &DB, name: &rocksdb::properties::PropName) -> u64 {
    db.property_int_value(name).ok().flatten().unwrap_or_default()
}

impl Engine for Rocks {
    fn write(&self, batch: &[u8], sync: bool) -> Result<(), StorageError> {
        match self.write_once(batch, sync) {
            Err(StorageError::Damaged { .. }) => {
                self.make_writable()?;
                self.write_once(batch, sync)
            }
            result => result,
        }
    }

    fn make_room(&self) -> Result<(), StorageError> {
        self.hold(&*self.database()?, tuning::FLUSHES_WAITING_MAX - 1)
    }

    fn walk_key(&self, key: &[u8], tier: Tier, visit: &mut Visit<'_>) -> Result<Walk, StorageError> {
        let db = self.database()?;
        let mut walk = |iterator: &mut DBRawIterator<'_>| self.walk_prefix(iterator, key, visit);
        match tier {
            Tier::Memory => self.in_memory.with(&db, walk),
            Tier::Disk => self.on_disk.with(&db, walk),
            Tier::Past => walk(&mut db.raw_iterator_opt(kept::options(tier))),
        }
    }

    fn walk_range(
        &self,
        family: Family,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        let db = self.database()?;
        let mut options = ReadOptions::default();
        options.set_total_order_seek(true);
        if let Some(end) = end {
            options.set_iterate_upper_bound(end);
        }
        let mut iterator = match family {
            Family::Rows => db.raw_iterator_opt(options),
            other => db.raw_iterator_cf_opt(&self::family(&db, other)?, options),
        };
        walk(&mut RocksCursor(&mut iterator), start, |_| true, visit)?;
        iterator.status().map_err(|error| self.failed(error))
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        let db = self.database()?;
        db.get_cf(&self::family(&db, family)?, key).map_err(|error| self.failed(error))
    }

    fn sync(&self) -> Result<(), StorageError> {
        if self.is_shut.load(Ordering::Acquire) {
            return if self.is_unsynced.load(Ordering::Acquire) { Err(shut()) } else { Ok(()) };
        }
        self.database()?.flush_wal(true).map_err(|error| self.failed(error))
    }

    fn space(&self) -> Space {
        let Ok(disk) = rustix::fs::statvfs(&self.dir) else { return Space::ENDLESS };
        let memtables = self.database().map_or(0, |db| integer(&db, properties::CUR_SIZE_ALL_MEM_TABLES));
        let free = (disk.f_bavail * disk.f_frsize).saturating_sub(memtables);
        Space { size: disk.f_blocks * disk.f_frsize, free }
    }

    /// Reopens the database, which blocks reads.
    fn make_writable(&self) -> Result<(), StorageError> {
        let mut open = self.open.write();
        if !self.is_shut.load(Ordering::Acquire) {
            return Ok(());
        }
        if self.at_work.is_locked() {
            return Err(shut());
        }
        self.close(&mut open);
        self.open_anew(&mut open)
    }

    fn release(&self) {
        self.in_memory.release();
        self.on_disk.release();
    }

    /// Batches identify column families by number. RocksDB numbers families in creation order, so in a
    /// directory that predates some of them, those are numbered last.
    fn check(&self) -> Result<(), StorageError> {
        let db = self.database()?;
        for family in Family::ALL.into_iter().filter(|family| *family != Family::Rows) {
            let mut probe = WriteBatch::default();
            probe.put_cf(&self::family(&db, family)?, [], []);
            // The family number follows the 12-byte header and the tag.
            if probe.data().get(13).copied().map(usize::from) != Some(family as usize) {
                return Err(StorageError::damaged(format!(
                    "column family {} has an unexpected number",
                    family.name()
                )));
            }
        }
        Ok(())
    }

    fn stats(&self) -> EngineStats {
        let Ok(db) = self.database() else { return EngineStats::default() };
        let files = |level| {
            let name = properties::num_files_at_level(level);
            db.property_value(&name).ok().flatten().and_then(|text| text.parse().ok()).unwrap_or_default()
        };
        EngineStats {
            rows_estimated: integer(&db, properties::ESTIMATE_NUM_KEYS),
            memtable_bytes: integer(&db, properties::CUR_SIZE_ALL_MEM_TABLES),
            table_bytes: integer(&db, properties::LIVE_SST_FILES_SIZE),
            block_cache_bytes: integer(&db, properties::BLOCK_CACHE_USAGE),
            table_readers_bytes: integer(&db, properties::ESTIMATE_TABLE_READERS_MEM),
            files_at_level: (0..LEVELS).map(files).collect(),
            compaction_pending_bytes: integer(&db, properties::ESTIMATE_PENDING_COMPACTION_BYTES),
            compactions_running: integer(&db, properties::NUM_RUNNING_COMPACTIONS),
            flushes_running: integer(&db, properties::NUM_RUNNING_FLUSHES),
            delayed_write_rate: integer(&db, properties::ACTUAL_DELAYED_WRITE_RATE),
            write_stopped: integer(&db, properties::IS_WRITE_STOPPED) != 0,
            background_errors: integer(&db, properties::BACKGROUND_ERRORS),
        }
    }

    fn checkpoint(&self, to: &Path) -> Result<(), StorageError> {
        let _at_work = self.at_work.lock();
        if self.is_shut.load(Ordering::Acquire) {
            return Err(shut());
        }
        let db = Arc::clone(&*self.database()?);
        flushing(&db, || Checkpoint::new(&*db)?.create_checkpoint(to)).map_err(failed)
    }

    fn compact(&self) -> Result<(), StorageError> {
        let at_work = self.at_work.lock();
        if self.is_shut.load(Ordering::Acquire) {
            return Err(shut());
        }
        let db = Arc::clone(&*self.database()?);
        let mut options = rocksdb::CompactOptions::default();
        options.set_bottommost_level_compaction(rocksdb::BottommostLevelCompaction::ForceOptimized);
        let errors = || integer(&db, properties::BACKGROUND_ERRORS);
        let errors_before = errors();
        flushing(&db, || {
            db.flush().map_err(|error| self.failed(error))?;
            // This call also flushes more recent writes, and does not report errors.
            db.compact_range_opt(None::<&[u8]>, None::<&[u8]>, &options);
            Ok(())
        })?;
        if errors() == errors_before {
            return Ok(());
        }
        // If the cause was corruption, this probe write is rejected. The next regular write handles that
        // case.
        let mut probe = WriteBatch::default();
        probe.delete_cf(&family(&db, Family::Meta)?, []);
        if let Err(StorageError::Damaged { .. }) = db.write_opt(probe, &self.to_os).map_err(failed) {
            return Ok(());
        }
        drop((db, at_work));
        // After running out of disk space, RocksDB rejects compactions whose input is larger than the free
        // space, even if the output would be tiny. Reopening resets that.
        self.stop_writes();
        self.make_writable()?;
        Err(StorageError::Full { what: "a compaction was aborted".into() })
    }

    fn damage(&self) -> DamageStats {
        *self.damage.lock()
    }

    fn mend(&self, has_replicas: bool, finish: &mut Finish<'_>) -> Result<(), StorageError> {
        self.mend_by_copy(has_replicas, finish)
    }
}

struct RocksCursor<'c, 'db>(&'c mut DBRawIterator<'db>);

impl Cursor for RocksCursor<'_, '_> {
    fn seek(&mut self, key: &[u8]) {
        self.0.seek(key);
    }

    fn advance(&mut self) {
        if self.0.valid() {
            self.0.next();
        }
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.0.item()
    }
}

impl tuning::Tuned {
    /// Opens or creates the database in `dir`.
    fn open(&self, dir: &Path, with_compactions: bool) -> Result<DB, StorageError> {
        manifest::check(dir)?;
        DB::open_cf_descriptors(&self.database, dir, self.families(dir, with_compactions))
            .map_err(|error| opening_failed(&error, dir))
    }

    /// Opens the database in `dir` read-only.
    fn open_read_only(&self, dir: &Path) -> Result<DB, StorageError> {
        DB::open_cf_descriptors_read_only(&self.database, dir, self.families(dir, false), false)
            .map_err(|error| opening_failed(&error, dir))
    }

    fn families(&self, dir: &Path, with_compactions: bool) -> Vec<ColumnFamilyDescriptor> {
        let family = |name: String| {
            let mut options = self.family(&name);
            options.set_disable_auto_compactions(!with_compactions);
            ColumnFamilyDescriptor::new(name, options)
        };
        family_names(dir).into_iter().map(family).collect()
    }
}

/// Gyre's column families in ID order, then any that another version of Gyre created. RocksDB must open all
/// families, and an unsupported format can only be rejected after opening the database and reading it.
fn family_names(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> = Family::ALL.iter().map(|family| family.name().to_owned()).collect();
    for other in DB::list_cf(&Options::default(), dir).unwrap_or_default() {
        if !names.contains(&other) {
            names.push(other);
        }
    }
    names
}

fn unusable(path: &Path, error: &std::io::Error) -> StorageError {
    StorageError::Failed { what: format!("{}: {error}", path.display()) }
}

fn opening_failed(error: &rocksdb::Error, dir: &Path) -> StorageError {
    let text = error.to_string();
    if text.contains("While lock file") || text.contains("lock hold by current process") {
        return StorageError::InUse { dir: dir.to_path_buf() };
    }
    of_kind(&error.kind(), text)
}

fn failed(error: rocksdb::Error) -> StorageError {
    of_kind(&error.kind(), error.into_string())
}

fn of_kind(kind: &ErrorKind, what: String) -> StorageError {
    match kind {
        ErrorKind::Corruption => StorageError::damaged(what),
        ErrorKind::IOError if NO_SPACE.iter().any(|text| what.contains(text)) => StorageError::Full { what },
        _ => StorageError::Failed { what },
    }
}
