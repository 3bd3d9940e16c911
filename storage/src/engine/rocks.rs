//! The RocksDB engine.

mod backlog;
mod errors;
mod flush_watchdog;
mod iterator_pool;
mod manifest;
mod memtable;
mod read_write_mix;
mod salvage;
mod saved_state;
mod swap;
#[cfg(test)]
mod tests;
mod tuning;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    AsColumnFamilyRef, ColumnFamilyDescriptor, DB, DBRawIterator, ErrorKind, Options, ReadOptions,
    WriteBatch, WriteOptions, properties,
};

use crate::disk_space::DiskSpace;
use crate::encode::first_key_of_prefix;
use crate::engine::rocks::errors::{closed_error, open_error, path_error, read_only_error, storage_error};
use crate::engine::rocks::flush_watchdog::with_flush_watchdog;
use crate::engine::rocks::iterator_pool::IteratorPool;
use crate::engine::{Cursor, Engine, FinishSalvage, Tier, Visitor, WalkResult, walk};
use crate::error::StorageError;
use crate::family::Family;
use crate::flush_version::FlushVersions;
use crate::options::StoreOptions;
use crate::stats::{CorruptionStats, EngineStats};
use crate::tree::PrefixRange;

/// The number of LSM tree levels for which `stats` reports the number of files.
const LEVELS: usize = 7;
/// The total size of the memtables is checked before a batch of at least this size is written. Such a batch
/// holds large values or thousands of rows, so the check costs little compared with the write.
const LARGE_BATCH_BYTES: usize = 1 << 20;
/// Before a large batch is written, the memtables are flushed if their total size exceeds this multiple of
/// [`StoreOptions::memtable_bytes`]. RocksDB itself limits only the number of memtables. That limit does not
/// bound their total size, because a memtable grows to hold a batch of any size.
const MEMTABLE_LIMIT_FACTOR: usize = 4;
/// How long to wait for a manual compaction, a checkpoint or a salvage to end before reopening the database.
/// A short wait is enough, because an operation that has filled the disk is about to fail.
const MAINTENANCE_WAIT_MAX: Duration = Duration::from_secs(1);

/// An engine that stores its entries in a RocksDB database.
pub(crate) struct RocksEngine {
    // The iterator pools are declared before the database, so that they are dropped first.
    memory_iterators: IteratorPool,
    disk_iterators: IteratorPool,
    /// The open database, or `None` if reopening it has failed. The write lock is held while the database is
    /// being reopened.
    open: RwLock<Option<Arc<DB>>>,
    /// Set after a write has failed, or if the database could not be opened for writing. Writes are rejected
    /// until the database is reopened.
    is_read_only: AtomicBool,
    /// Whether the last attempt to open the database for writing has failed. Reopening is expensive, so while
    /// this flag is set, a failed write does not trigger another attempt. The periodic call of
    /// `make_writable` retries instead.
    has_reopen_failed: AtomicBool,
    /// Whether the database became read-only while it may have had unsynced writes. `sync` then fails until
    /// the database is reopened.
    has_unsynced_writes: AtomicBool,
    dir: PathBuf,
    tuning: tuning::Tuning,
    read_write_mix: read_write_mix::ReadWriteMix,
    corruption_stats: Mutex<CorruptionStats>,
    /// Held during long operations (manual compaction, checkpoint, salvage) to prevent the database from
    /// being reopened. Compactions and checkpoints share it. This lock does not block reads.
    maintenance_lock: RwLock<()>,
    unsynced_write_options: WriteOptions,
    synced_write_options: WriteOptions,
}

/// A guard that keeps the database open.
type DbGuard<'a> = MappedRwLockReadGuard<'a, Arc<DB>>;

impl RocksEngine {
    /// Opens or creates the database in `options.dir`. Compactions drop the rows that `FLUSHDB` has deleted,
    /// according to `flush_versions`.
    pub(crate) fn open(
        options: &StoreOptions,
        flush_versions: FlushVersions,
    ) -> Result<RocksEngine, StorageError> {
        let dir = options.dir.clone();
        std::fs::create_dir_all(&dir).map_err(|error| path_error(&dir, &error))?;
        swap::complete_pending(&dir)?;
        let tuning = tuning::Tuning::new(options, flush_versions);
        let (db, is_read_only) = match tuning.open(&dir, true) {
            // The disk is too full to open the database for writing, but its data can still be read.
            Err(full_error @ StorageError::Full { .. }) => {
                (tuning.open_read_only(&dir).map_err(|_| full_error)?, true)
            }
            open_result => (open_result?, false),
        };
        // Remove the files of an interrupted salvage. This process now has the database open, so no other
        // process can be using those files.
        swap::remove_scratch(&dir)?;
        Ok(RocksEngine::from_db(db, is_read_only, dir, tuning))
    }

    /// Opens the database in `options.dir` read-only.
    pub(crate) fn open_read_only(
        options: &StoreOptions,
        flush_versions: FlushVersions,
    ) -> Result<RocksEngine, StorageError> {
        let mut tuning = tuning::Tuning::new(options, flush_versions);
        tuning.database_options.create_if_missing(false);
        Ok(RocksEngine::from_db(tuning.open_read_only(&options.dir)?, true, options.dir.clone(), tuning))
    }

    fn from_db(db: DB, is_read_only: bool, dir: PathBuf, tuning: tuning::Tuning) -> RocksEngine {
        let mut synced_write_options = WriteOptions::default();
        synced_write_options.set_sync(true);
        RocksEngine {
            memory_iterators: IteratorPool::new(Tier::Memory),
            disk_iterators: IteratorPool::new(Tier::Disk),
            open: RwLock::new(Some(Arc::new(db))),
            is_read_only: AtomicBool::new(is_read_only),
            has_reopen_failed: AtomicBool::new(is_read_only),
            has_unsynced_writes: AtomicBool::default(),
            dir,
            tuning,
            read_write_mix: read_write_mix::ReadWriteMix::default(),
            corruption_stats: Mutex::default(),
            maintenance_lock: RwLock::default(),
            unsynced_write_options: WriteOptions::default(),
            synced_write_options,
        }
    }

    fn database(&self) -> Result<DbGuard<'_>, StorageError> {
        RwLockReadGuard::try_map(self.open.read(), Option::as_ref).map_err(|_| closed_error())
    }

    /// Returns the database for a long operation that writes files, and a guard that keeps it from being reopened.
    fn begin_maintenance(&self) -> Result<(RwLockReadGuard<'_, ()>, Arc<DB>), StorageError> {
        let guard = self.maintenance_lock.read();
        if self.is_read_only.load(Ordering::Acquire) {
            return Err(read_only_error());
        }
        Ok((guard, Arc::clone(&*self.database()?)))
    }

    fn close(&self, locked_db: &mut RwLockWriteGuard<'_, Option<Arc<DB>>>) {
        self.drop_pooled_iterators();
        self.read_write_mix.reset();
        **locked_db = None;
    }

    fn drop_pooled_iterators(&self) {
        self.memory_iterators.clear();
        self.disk_iterators.clear();
    }

    /// Reopens the closed database, read-only if it cannot be opened for writing. Compactions are disabled
    /// while the database is known to be corrupt, because RocksDB stops all writes when a compaction reads a
    /// corrupt block.
    fn reopen(&self, locked_db: &mut RwLockWriteGuard<'_, Option<Arc<DB>>>) -> Result<(), StorageError> {
        let is_corrupt = self.corruption_stats.lock().needs_salvage;
        let open_result = self.tuning.open(&self.dir, !is_corrupt);
        self.is_read_only.store(open_result.is_err(), Ordering::Release);
        self.has_reopen_failed.store(open_result.is_err(), Ordering::Release);
        match open_result {
            Ok(db) => {
                **locked_db = Some(Arc::new(db));
                // While opening the database, RocksDB has replayed the write-ahead log and flushed its writes
                // to SST files.
                self.has_unsynced_writes.store(false, Ordering::Release);
                Ok(())
            }
            Err(error) => {
                **locked_db = self.tuning.open_read_only(&self.dir).ok().map(Arc::new);
                Err(error)
            }
        }
    }

    /// Rejects writes until the database is reopened.
    fn stop_writes(&self) {
        self.has_unsynced_writes.store(true, Ordering::Release);
        self.is_read_only.store(true, Ordering::Release);
    }

    /// Converts `error` to a [`StorageError`]. If the error indicates corruption, also updates the corruption
    /// statistics. If the error indicates a full disk, also stops all writes, because a sync of the
    /// write-ahead log would then fail, and RocksDB cannot recover from a failed sync.
    fn handle_error(&self, error: rocksdb::Error) -> StorageError {
        let error = storage_error(error);
        match error {
            StorageError::Full { .. } => self.stop_writes(),
            StorageError::Corrupt { .. } => {
                let mut corruption_stats = self.corruption_stats.lock();
                (corruption_stats.needs_salvage, corruption_stats.errors) =
                    (true, corruption_stats.errors + 1);
            }
            _ => {}
        }
        error
    }

    /// Runs `write`. If RocksDB has stopped accepting writes, reopens the database and runs `write` once
    /// more.
    ///
    /// The cause is usually a compaction that has read a corrupt block, or whose unfinished output has filled
    /// the disk. Reopening ends the compaction and deletes that output.
    fn retry_after_reopen(&self, write: impl Fn() -> Result<(), StorageError>) -> Result<(), StorageError> {
        match write() {
            Err(StorageError::Corrupt { .. } | StorageError::Full { .. })
                if !self.has_reopen_failed.load(Ordering::Acquire) =>
            {
                self.make_writable()?;
                write()
            }
            result => result,
        }
    }

    fn try_sync(&self) -> Result<(), StorageError> {
        let db = self.database()?;
        if !self.is_read_only.load(Ordering::Acquire) {
            return db.flush_wal(true).map_err(|error| self.handle_error(error));
        }
        if self.has_unsynced_writes.load(Ordering::Acquire) { Err(read_only_error()) } else { Ok(()) }
    }

    fn try_write(&self, batch: &[u8], sync: bool) -> Result<(), StorageError> {
        let db = self.database()?;
        if self.is_read_only.load(Ordering::Acquire) {
            return Err(read_only_error());
        }
        let options = if sync { &self.synced_write_options } else { &self.unsynced_write_options };
        let throttle_result = if batch.len() < LARGE_BATCH_BYTES {
            Ok(())
        } else {
            self.limit_memtables(&db, MEMTABLE_LIMIT_FACTOR)
        };
        let write_result = throttle_result.and_then(|()| {
            db.write_opt(WriteBatch::from_data(batch), options).map_err(|error| self.handle_error(error))
        });
        // A write reads no SST file, so a corruption error must come from a background compaction that has
        // read a corrupt block. No part of the batch was written.
        if let Err(StorageError::Corrupt { .. }) = write_result {
            self.stop_writes();
        }
        write_result
    }

    /// If the memtables hold more than `limit_factor` times [`StoreOptions::memtable_bytes`], flushes them
    /// and waits for the flush to finish.
    fn limit_memtables(&self, db: &DB, limit_factor: usize) -> Result<(), StorageError> {
        let bytes_max = self.tuning.memtable_bytes * limit_factor;
        if int_property(db, properties::CUR_SIZE_ALL_MEM_TABLES) <= bytes_max as u64 {
            return Ok(());
        }
        with_flush_watchdog(db, || db.flush()).map_err(|error| self.handle_error(error))
    }

    /// Walks the rows of the Redis key whose row keys begin with `key_prefix`.
    fn walk_prefix(
        &self,
        iterator: &mut DBRawIterator<'_>,
        key_prefix: &[u8],
        visit: &mut Visitor<'_>,
    ) -> Result<WalkResult, StorageError> {
        walk(&mut RocksCursor(iterator), key_prefix, |entry_key| entry_key.starts_with(key_prefix), visit)?;
        match iterator.status() {
            Ok(()) => Ok(WalkResult::Done),
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(WalkResult::NeedsDiskIo),
            Err(error) => Err(self.handle_error(error)),
        }
    }
}

fn family(db: &DB, family: Family) -> Result<impl AsColumnFamilyRef + '_, StorageError> {
    db.cf_handle(family.name())
        .ok_or_else(|| StorageError::corrupt(format!("column family {} is missing", family.name())))
}

fn flush_all_families(db: &DB) -> Result<(), StorageError> {
    let flush = |column_family| db.flush_cf(&family(db, column_family)?).map_err(storage_error);
    with_flush_watchdog(db, || Family::ALL.into_iter().try_for_each(flush))
}

fn int_property(db: &DB, name: &rocksdb::properties::PropName) -> u64 {
    db.property_int_value(name).ok().flatten().unwrap_or_default()
}

impl Engine for RocksEngine {
    fn write(&self, batch: &[u8], sync: bool) -> Result<(), StorageError> {
        self.read_write_mix.record_write(batch.len());
        self.retry_after_reopen(|| self.try_write(batch, sync))
    }

    fn wait_for_flush_backlog(&self) -> Result<(), StorageError> {
        self.limit_memtables(&*self.database()?, tuning::PENDING_FLUSHES_MAX - 1)
    }

    fn dir(&self) -> Option<&Path> {
        Some(&self.dir)
    }

    fn throttle_writes(&self, family: Family) {
        backlog::throttle(|| self.database().map_or(0, |db| backlog::pauses_due(&db, family)));
    }

    fn compact_family(&self, column_family: Family) -> Result<(), StorageError> {
        let (_maintenance_guard, db) = self.begin_maintenance()?;
        let (handle, options) = (family(&db, column_family)?, tuning::manual_compaction_options());
        with_flush_watchdog(&db, || db.compact_range_cf_opt(&handle, None::<&[u8]>, None::<&[u8]>, &options));
        Ok(())
    }

    fn walk_key(
        &self,
        key_prefix: &[u8],
        tier: Tier,
        visit: &mut Visitor<'_>,
    ) -> Result<WalkResult, StorageError> {
        let db = self.database()?;
        self.read_write_mix.record_read();
        let mut walk = |iterator: &mut DBRawIterator<'_>| self.walk_prefix(iterator, key_prefix, visit);
        match tier {
            Tier::Memory => self.memory_iterators.with_iterator(&db, walk),
            Tier::Disk => self.disk_iterators.with_iterator(&db, walk),
            Tier::DiskUncached => walk(&mut db.raw_iterator_opt(iterator_pool::options(tier))),
        }
    }

    fn walk_range(
        &self,
        family: Family,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut Visitor<'_>,
    ) -> Result<(), StorageError> {
        let db = self.database()?;
        let mut options = ReadOptions::default();
        options.set_total_order_seek(true);
        if let Some(end) = end {
            options.set_iterate_upper_bound(end);
        }
        let mut iterator = match family {
            Family::Rows => db.raw_iterator_opt(options),
            other_family => db.raw_iterator_cf_opt(&self::family(&db, other_family)?, options),
        };
        walk(&mut RocksCursor(&mut iterator), start, |_| true, visit)?;
        iterator.status().map_err(|error| self.handle_error(error))
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        let db = self.database()?;
        db.get_cf(&self::family(&db, family)?, key).map_err(|error| self.handle_error(error))
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.retry_after_reopen(|| self.try_sync())
    }

    fn disk_space(&self) -> DiskSpace {
        let Ok(disk) = rustix::fs::statvfs(&self.dir) else { return DiskSpace::UNLIMITED };
        let memtable_bytes =
            self.database().map_or(0, |db| int_property(&db, properties::CUR_SIZE_ALL_MEM_TABLES));
        let free_bytes = (disk.f_bavail * disk.f_frsize).saturating_sub(memtable_bytes);
        DiskSpace { size_bytes: disk.f_blocks * disk.f_frsize, free_bytes }
    }

    /// Reopens the database. Reads are blocked until it is open again.
    fn make_writable(&self) -> Result<(), StorageError> {
        if !self.is_read_only.load(Ordering::Acquire) {
            return Ok(());
        }
        let maintenance_guard = self.maintenance_lock.try_write_for(MAINTENANCE_WAIT_MAX);
        let mut locked_db = self.open.write();
        // Another thread may have reopened the database in the meantime.
        if !self.is_read_only.load(Ordering::Acquire) {
            return Ok(());
        }
        if maintenance_guard.is_none() {
            self.has_reopen_failed.store(true, Ordering::Release);
            return Err(read_only_error());
        }
        self.close(&mut locked_db);
        self.reopen(&mut locked_db)
    }

    fn adapt_compactions(&self) {
        let Ok(db) = self.database() else { return };
        if !self.is_read_only.load(Ordering::Acquire)
            && let Some(do_reads_dominate) = self.read_write_mix.take_change()
        {
            // The option takes effect even if RocksDB fails to persist it, and Gyre never reads persisted options.
            let _ = tuning::Tuning::apply_read_write_mix(&db, do_reads_dominate);
        }
    }

    fn release_idle(&self) {
        self.memory_iterators.release_idle();
        self.disk_iterators.release_idle();
    }

    /// Encoded batches identify column families by ID, so RocksDB's IDs must equal the discriminants of
    /// [`Family`]. RocksDB assigns IDs in the order of creation, so the IDs can be wrong in a database that
    /// was created without some of the families and gained them later.
    fn check_family_ids(&self) -> Result<(), StorageError> {
        let db = self.database()?;
        for family in Family::ALL.into_iter().filter(|family| *family != Family::Rows) {
            let mut test_batch = WriteBatch::default();
            test_batch.put_cf(&self::family(&db, family)?, [], []);
            // The family's ID follows the batch's 12-byte header and the operation's one-byte type.
            if test_batch.data().get(13).copied().map(usize::from) != Some(family as usize) {
                return Err(StorageError::corrupt(format!(
                    "column family {} has an unexpected ID",
                    family.name()
                )));
            }
        }
        Ok(())
    }

    fn stats(&self) -> EngineStats {
        let Ok(db) = self.database() else { return EngineStats::default() };
        let file_count_at_level = |level| {
            let name = properties::num_files_at_level(level);
            db.property_value(&name).ok().flatten().and_then(|text| text.parse().ok()).unwrap_or_default()
        };
        EngineStats {
            rows_estimated: int_property(&db, properties::ESTIMATE_NUM_KEYS),
            memtable_bytes: int_property(&db, properties::CUR_SIZE_ALL_MEM_TABLES),
            table_bytes: int_property(&db, properties::LIVE_SST_FILES_SIZE),
            block_cache_bytes: int_property(&db, properties::BLOCK_CACHE_USAGE),
            table_readers_bytes: int_property(&db, properties::ESTIMATE_TABLE_READERS_MEM),
            files_at_level: (0..LEVELS).map(file_count_at_level).collect(),
            compaction_pending_bytes: int_property(&db, properties::ESTIMATE_PENDING_COMPACTION_BYTES),
            compactions_running: int_property(&db, properties::NUM_RUNNING_COMPACTIONS),
            flushes_running: int_property(&db, properties::NUM_RUNNING_FLUSHES),
            delayed_write_rate: int_property(&db, properties::ACTUAL_DELAYED_WRITE_RATE),
            is_write_stopped: int_property(&db, properties::IS_WRITE_STOPPED) != 0,
            background_errors: int_property(&db, properties::BACKGROUND_ERRORS),
        }
    }

    fn checkpoint(&self, target_dir: &Path) -> Result<(), StorageError> {
        let (_maintenance_guard, db) = self.begin_maintenance()?;
        with_flush_watchdog(&db, || Checkpoint::new(&*db)?.create_checkpoint(target_dir))
            .map_err(storage_error)
    }

    fn flush_memtables(&self) -> Result<(), StorageError> {
        let (_maintenance_guard, db) = self.begin_maintenance()?;
        flush_all_families(&db)
    }

    fn disk_bytes(&self, start: &[u8], end: &[u8]) -> u64 {
        let Some(db) = self.database().ok().filter(|_| start < end) else { return 0 };
        db.get_approximate_sizes(&[rocksdb::Range::new(start, end)]).into_iter().sum()
    }

    fn shut_down(&self, state: &dyn Fn() -> Option<Vec<u8>>) -> Result<(), StorageError> {
        let result = self.flush_memtables().and_then(|()| {
            // Read the sequence number first, so that a concurrent write invalidates the state.
            let sequence = self.database()?.latest_sequence_number();
            let Some(state) = state() else { return Ok(()) };
            saved_state::write(&self.dir, sequence, &state).map_err(|error| path_error(&self.dir, &error))
        });
        self.database()?.cancel_all_background_work(false);
        result
    }

    fn take_saved_state(&self) -> Option<Vec<u8>> {
        let (_maintenance_guard, db) = self.begin_maintenance().ok()?;
        saved_state::take(&self.dir, db.latest_sequence_number())
    }

    fn compact(&self, range: PrefixRange) -> Result<(), StorageError> {
        let (maintenance_guard, db) = self.begin_maintenance()?;
        let options = tuning::manual_compaction_options();
        let background_error_count = || int_property(&db, properties::BACKGROUND_ERRORS);
        let errors_before = background_error_count();
        with_flush_watchdog(&db, || {
            db.flush().map_err(|error| self.handle_error(error))?;
            // `compact_range_opt` first flushes the writes that have arrived since the flush above, so it too
            // needs the watchdog that repeats lost flush requests. It does not return errors, so a failure is
            // detected by comparing RocksDB's count of background errors before and after.
            let [start, end] = [range.from, range.end].map(first_key_of_prefix);
            db.compact_range_opt(Some(start), Some(end), &options);
            Ok(())
        })?;
        // Pooled iterators would keep the replaced files on disk.
        self.drop_pooled_iterators();
        if background_error_count() == errors_before {
            return Ok(());
        }
        // The compaction failed. If the cause was corruption, RocksDB rejects the following test write.
        // Nothing needs to be done here in that case, because RocksDB will reject the next regular write too,
        // and `write` will then reopen the database.
        let mut test_batch = WriteBatch::default();
        test_batch.delete_cf(&family(&db, Family::Meta)?, []);
        if let Err(StorageError::Corrupt { .. }) =
            db.write_opt(test_batch, &self.unsynced_write_options).map_err(storage_error)
        {
            return Ok(());
        }
        drop((db, maintenance_guard));
        // Otherwise, assume that the disk was full. After it has encountered a full disk, RocksDB rejects
        // compactions whose input is larger than the free space, even if the output would be tiny. Reopening
        // the database lifts that restriction.
        self.stop_writes();
        self.make_writable()?;
        Err(StorageError::Full { detail: "a compaction was aborted".into() })
    }

    fn corruption_stats(&self) -> CorruptionStats {
        *self.corruption_stats.lock()
    }

    fn salvage(&self, has_other_replicas: bool, finish: &mut FinishSalvage<'_>) -> Result<(), StorageError> {
        self.salvage_by_copy(has_other_replicas, finish)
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

impl tuning::Tuning {
    /// Opens or creates the database in `dir`.
    fn open(&self, dir: &Path, with_compactions: bool) -> Result<DB, StorageError> {
        manifest::check(dir)?;
        DB::open_cf_descriptors(&self.database_options, dir, self.families(dir, with_compactions))
            .map_err(|error| open_error(&error, dir))
    }

    /// Opens the database in `dir` read-only.
    fn open_read_only(&self, dir: &Path) -> Result<DB, StorageError> {
        DB::open_cf_descriptors_read_only(&self.database_options, dir, self.families(dir, false), false)
            .map_err(|error| open_error(&error, dir))
    }

    fn families(&self, dir: &Path, with_compactions: bool) -> Vec<ColumnFamilyDescriptor> {
        let family = |name: String| {
            let mut options = self.family_options(&name);
            options.set_disable_auto_compactions(!with_compactions);
            ColumnFamilyDescriptor::new(name, options)
        };
        family_names(dir).into_iter().map(family).collect()
    }
}

/// The names of Gyre's column families in ID order, followed by the names of any further families that
/// another version of Gyre has created in `dir`. RocksDB opens a database only if the caller lists all its
/// families. Gyre must be able to open a database of another version, if only to read its format version and
/// report that the format is unsupported.
fn family_names(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> = Family::ALL.iter().map(|family| family.name().to_owned()).collect();
    for other_family in DB::list_cf(&Options::default(), dir).unwrap_or_default() {
        if !names.contains(&other_family) {
            names.push(other_family);
        }
    }
    names
}
