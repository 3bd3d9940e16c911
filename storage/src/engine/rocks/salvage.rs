//! Salvage: replaces a database that has a block checksum mismatch with a copy of all readable data.
//!
//! RocksDB returns an error for every read of the corrupt block. It cannot delete the block's file either,
//! because only a compaction deletes files, and a compaction must read them first. So a new database is built
//! next to the corrupt one, which continues to serve reads and writes:
//!
//! 1. Metadata records, hints and the records of unfinished transactions are copied. If any of them is
//!    unreadable, the salvage fails. All readable rows are copied; the ranges of ring positions that contain
//!    unreadable rows are called *gaps*. Derived data (the expiry index, the Merkle trees and the pages of
//!    collections) is rebuilt.
//! 2. A gap may also contain rows that have survived in intact files. If other replicas have the data, gaps
//!    are left empty, because the surviving rows may be older than the lost ones. If there are no other
//!    replicas, gaps are filled with the surviving rows. To read those rows, the salvage creates a checkpoint
//!    of the database and runs `DB::repair` on the checkpoint, which removes its unreadable files.
//! 3. Writes made in the meantime are replayed from the write-ahead log into the copy. Reads and writes are
//!    blocked during the final replay, and then the files are swapped ([`swap`]).

use std::fs;
use std::path::Path;
use std::sync::Arc;

use rocksdb::checkpoint::Checkpoint;
use rocksdb::{DB, DBRawIterator, ErrorKind, Options, ReadOptions, WriteBatch, WriteOptions, properties};

use super::flush_watchdog::with_flush_watchdog;
use super::swap::{self, SCRATCH_DIR};
use super::{RocksEngine, family, flush_all_families, int_property, path_error, storage_error};
use crate::batch::Batch;
use crate::encode::{
    PREFIX_BYTES, assemble_row, decode_row_key, decode_row_value, first_key_of_prefix, put_expiry_key,
};
use crate::engine::{Engine, FinishSalvage};
use crate::error::StorageError;
use crate::family::Family;
use crate::key::KeyRef;
use crate::scan::PREFIX_END;
use crate::tree::PrefixRange;

/// The subdirectory of the scratch directory that holds the new database.
const COPY_DIR: &str = "copy";
/// The subdirectory of the scratch directory that holds the repaired checkpoint.
const REPAIRED_CHECKPOINT_DIR: &str = "rest";
/// Approximate size of the batches in which entries are copied.
const BATCH_BYTES: usize = 256 << 10;
/// How many times the write-ahead log is replayed into the copy before the final pass, which blocks reads and
/// writes. Each pass replays only the writes made during the previous pass, so the final pass is short.
const REPLAY_PASSES: usize = 3;

/// The replacement for a corrupt database, while it is being built.
struct SalvageCopy {
    source: Arc<DB>,
    target: DB,
    /// The sequence number of the last write that was replayed from the source's write-ahead log.
    replayed_sequence: u64,
    options: WriteOptions,
}

impl RocksEngine {
    /// Implements [`Engine::salvage`].
    pub(super) fn salvage_by_copy(
        &self,
        has_other_replicas: bool,
        finish: &mut FinishSalvage<'_>,
    ) -> Result<(), StorageError> {
        let _maintenance_guard = self.maintenance_lock.write();
        let source = Arc::clone(&*self.database()?);
        let needed_bytes = int_property(&source, properties::LIVE_SST_FILES_SIZE);
        if self.disk_space().free_bytes < needed_bytes {
            return Err(StorageError::Full {
                detail: format!("salvage needs {} MiB of free space", needed_bytes >> 20),
            });
        }
        // A compaction that reads a corrupt block would stop all writes.
        source.set_options(&[("disable_auto_compactions", "true")]).map_err(storage_error)?;
        // Retain the write-ahead log files until they have been replayed.
        source.disable_file_deletions().map_err(storage_error)?;
        let weak_source = Arc::downgrade(&source);
        let result = self.copy(source, has_other_replicas).and_then(|(copy, gaps)| {
            let mut copy = Some(copy);
            finish(&gaps, &mut |final_batch| {
                copy.take().map_or(Ok(()), |copy| self.install_copy(copy, final_batch))
            })
        });
        // Errors in the following cleanup are ignored, because the cleanup is repeated when the node
        // restarts.
        if let Some(source) = weak_source.upgrade() {
            let _ = source.enable_file_deletions();
        }
        let _ = swap::remove_scratch(&self.dir);
        result
    }

    /// Builds the copy. Returns the copy and the list of gaps.
    fn copy(
        &self,
        source: Arc<DB>,
        has_other_replicas: bool,
    ) -> Result<(SalvageCopy, Vec<PrefixRange>), StorageError> {
        swap::remove_scratch(&self.dir)?;
        let scratch = self.dir.join(SCRATCH_DIR);
        fs::create_dir(&scratch).map_err(|error| path_error(&scratch, &error))?;
        let replayed_sequence = source.latest_sequence_number();
        let target = self.tuning.open(&scratch.join(COPY_DIR), true)?;
        let mut copy = SalvageCopy { source, target, replayed_sequence, options: WriteOptions::default() };
        copy.copy_family(Family::Meta)?;
        copy.copy_family(Family::Hints)?;
        copy.copy_family(Family::Transactions)?;
        let gaps = copy.copy_rows(&copy.source, PrefixRange::ALL)?;
        if has_other_replicas {
            copy.remove_partial_keys(&gaps)?;
        } else if !gaps.is_empty() {
            let checkpoint = open_repaired_checkpoint(&copy.source, &scratch.join(REPAIRED_CHECKPOINT_DIR))?;
            gaps.iter().try_for_each(|gap| copy.copy_rows(&checkpoint, *gap).map(drop))?;
        }
        // With empty memtables, little of the write-ahead log must be replayed when the copy is opened again.
        flush_all_families(&copy.target)?;
        (0..REPLAY_PASSES).try_for_each(|_| copy.replay_log())?;
        Ok((copy, gaps))
    }

    /// Writes `final_batch` to `copy`, and replaces the database with the copy. Reads and writes are blocked
    /// in the meantime.
    fn install_copy(&self, mut copy: SalvageCopy, final_batch: &mut Batch) -> Result<(), StorageError> {
        let mut locked_db = self.open.write();
        copy.replay_log()?;
        copy.target
            .write_opt(WriteBatch::from_data(final_batch.encoded()), &self.synced_write_options)
            .map_err(storage_error)?;
        drop(copy);
        self.close(&mut locked_db);
        let swap_result = swap::begin(&self.dir, &self.dir.join(SCRATCH_DIR).join(COPY_DIR));
        swap::complete_pending(&self.dir)?;
        if swap_result.is_ok() {
            let mut corruption = self.corruption_stats.lock();
            (corruption.needs_salvage, corruption.salvages) = (false, corruption.salvages + 1);
        }
        self.reopen(&mut locked_db)?;
        swap_result
    }
}

impl SalvageCopy {
    /// Copies every entry of `column_family`. Fails if any entry is unreadable.
    fn copy_family(&self, column_family: Family) -> Result<(), StorageError> {
        let mut entries = self.source.raw_iterator_cf(&family(&self.source, column_family)?);
        let mut batch = Batch::default();
        entries.seek_to_first();
        while let Some((key, value)) = entries.item() {
            batch.put(column_family, key, value);
            self.write_if_large_enough(&mut batch, BATCH_BYTES)?;
            entries.next();
        }
        entries.status().map_err(storage_error)?;
        self.write_if_large_enough(&mut batch, 0)
    }

    /// Copies the readable rows in `range` from the database `source`, with their expiry index entries.
    /// Returns the gaps.
    fn copy_rows(&self, source: &DB, range: PrefixRange) -> Result<Vec<PrefixRange>, StorageError> {
        let mut batch = Batch::default();
        let gaps = for_each_readable_row(source, range, |key, value| {
            batch.put(Family::Rows, key, value);
            if let Some(entry) = expiry_index_key(key, value) {
                batch.put(Family::Expiry, &entry, &[]);
            }
            self.write_if_large_enough(&mut batch, BATCH_BYTES)
        })?;
        self.write_if_large_enough(&mut batch, 0)?;
        Ok(gaps)
    }

    /// Removes the keys at the first ring position of each gap, because those keys may have been copied only
    /// partly. For example, a long string is stored as a row and several further entries (*parts*). If the
    /// row were kept although a part is missing, the replica would appear to be up to date, so anti-entropy
    /// would never repair the string.
    fn remove_partial_keys(&self, gaps: &[PrefixRange]) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        gaps.iter().for_each(|gap| {
            batch.delete_range(first_key_of_prefix(gap.from), first_key_of_prefix(gap.from + 1));
        });
        self.target.write_opt(batch, &self.options).map_err(storage_error)
    }

    /// Replays the corrupt database's write-ahead log into the copy, up to the latest write.
    fn replay_log(&mut self) -> Result<(), StorageError> {
        let end = self.source.latest_sequence_number();
        while self.replayed_sequence < end {
            let sequence_before = self.replayed_sequence;
            for update in self.source.get_updates_since(sequence_before).map_err(storage_error)? {
                let (first_sequence, batch) = update.map_err(storage_error)?;
                self.replayed_sequence = first_sequence + batch.len() as u64 - 1;
                self.target.write_opt(batch, &self.options).map_err(storage_error)?;
                if self.replayed_sequence >= end {
                    break;
                }
            }
            if self.replayed_sequence == sequence_before {
                return Err(StorageError::corrupt("the write-ahead log ends before the latest write"));
            }
        }
        Ok(())
    }

    /// If `batch` has at least `bytes_min` bytes, writes it to the copy and then clears the batch.
    fn write_if_large_enough(&self, batch: &mut Batch, bytes_min: usize) -> Result<(), StorageError> {
        if batch.is_empty() || batch.bytes() < bytes_min {
            return Ok(());
        }
        self.target
            .write_opt(WriteBatch::from_data(batch.encoded()), &self.options)
            .map_err(storage_error)?;
        batch.clear();
        Ok(())
    }
}

/// Creates a database in `dir` from those files of `db` that are fully readable.
fn open_repaired_checkpoint(db: &DB, dir: &Path) -> Result<DB, StorageError> {
    let checkpoint = Checkpoint::new(db).map_err(storage_error)?;
    with_flush_watchdog(db, || checkpoint.create_checkpoint(dir)).map_err(storage_error)?;
    let options = Options::default();
    DB::repair(&options, dir).map_err(storage_error)?;
    DB::open_for_read_only(&options, dir, false).map_err(storage_error)
}

/// The row's key in the expiry index, or `None` if the row needs no entry in that index.
fn expiry_index_key(row_key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    let (decoded_key, value) = (decode_row_key(row_key).ok()?, decode_row_value(value).ok()?);
    let key = KeyRef::at_position(decoded_key.db, decoded_key.key, u64::from(decoded_key.prefix) << 32);
    let row = assemble_row(key, &decoded_key, &value);
    let mut entry = Vec::new();
    put_expiry_key(&mut entry, row.due_at()?, &row);
    Some(entry)
}

/// Visits every readable row in `range`. Returns the gaps: ranges that cover the position prefixes (the first
/// four bytes of the row keys) of all unreadable rows. A gap begins at the last prefix that was read before
/// the error, so some rows with that prefix may have been visited.
fn for_each_readable_row(
    db: &DB,
    range: PrefixRange,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), StorageError>,
) -> Result<Vec<PrefixRange>, StorageError> {
    let (mut gaps, mut prefix) = (Vec::new(), range.from);
    while prefix < range.end {
        let mut rows = rows_from(db, prefix);
        while let Some((key, value)) = rows.item() {
            prefix = prefix_of(key);
            if prefix >= range.end {
                return Ok(gaps);
            }
            visit(key, value)?;
            rows.next();
        }
        if is_intact(&rows)? {
            break;
        }
        let end = end_of_gap(db, prefix)?.min(range.end);
        gaps.push(PrefixRange { from: prefix, end });
        prefix = end;
    }
    Ok(gaps)
}

/// The first position prefix after `start` at which rows are readable again; [`PREFIX_END`] if there is none.
fn end_of_gap(db: &DB, start: u64) -> Result<u64, StorageError> {
    let is_readable = |prefix| is_intact(&rows_from(db, prefix));
    let mut width = 1;
    while start + width < PREFIX_END && !is_readable(start + width)? {
        width *= 2;
    }
    // The gap ends between the last two prefixes that were tried. Find its end by binary search.
    let (mut unreadable_prefix, mut end) = (start + width / 2, (start + width).min(PREFIX_END));
    while end - unreadable_prefix > 1 {
        let middle = unreadable_prefix.midpoint(end);
        if is_readable(middle)? {
            end = middle;
        } else {
            unreadable_prefix = middle;
        }
    }
    Ok(end)
}

/// An iterator that starts at the first row whose position prefix is at least `prefix`. The caller must
/// discard the iterator after its first error, because later seeks with the same iterator may fail even where
/// the data is intact.
fn rows_from(db: &DB, prefix: u64) -> DBRawIterator<'_> {
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    options.fill_cache(false);
    let mut rows = db.raw_iterator_opt(options);
    rows.seek(first_key_of_prefix(prefix));
    rows
}

/// Whether the iterator `rows` has read only intact blocks so far.
fn is_intact(rows: &DBRawIterator<'_>) -> Result<bool, StorageError> {
    match rows.status() {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::Corruption => Ok(false),
        Err(error) => Err(storage_error(error)),
    }
}

fn prefix_of(row_key: &[u8]) -> u64 {
    row_key.first_chunk::<PREFIX_BYTES>().map_or(0, |prefix| u64::from(u32::from_be_bytes(*prefix)))
}
