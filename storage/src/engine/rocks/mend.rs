//! Mending: a copy of all that can be read takes the place of a database in which a block did not match its checksum.
//!
//! RocksDB answers reads of such a block with an error and has no way to drop its file: only a compaction drops files, and it
//! reads them. So a new database is made beside the damaged one, which is read and written meanwhile:
//!
//! 1. Documents and hints are copied whole, or nothing is mended. Of the rows whatever can be read is copied; between them are
//!    *gaps*. What follows from rows, the expiry index and trees, is made anew.
//! 2. If other nodes have the rows, nothing stays in a gap: what is left there may be older than what was lost. Else what other
//!    files have there is taken from a checkpoint that RocksDB's repair has rid of those it cannot read.
//! 3. What was written since stands in the log, and is written to the copy, too. The last of it nobody reads or writes; then the
//!    files are exchanged ([`exchange`]).

use std::fs;
use std::path::Path;
use std::sync::Arc;

use rocksdb::checkpoint::Checkpoint;
use rocksdb::{DB, DBRawIterator, ErrorKind, Options, ReadOptions, WriteBatch, WriteOptions, properties};

use super::exchange::{self, SCRATCH};
use super::flushing::flushing;
use super::{Rocks, failed, family, integer, unusable};
use crate::batch::Batch;
use crate::encode::{PREFIX_BYTES, decode_row_key, decode_row_value, put_expiry_key, row_of};
use crate::engine::{Engine, Finish};
use crate::error::StorageError;
use crate::family::Family;
use crate::key::KeyRef;
use crate::scan::PREFIX_END;
use crate::tree::PrefixRange;

/// Where in the scratch directory the new database is made, and where others are repaired.
const COPY: &str = "copy";
const REST: &str = "rest";
/// Entries are written in batches of so many bytes, about.
const BATCH_BYTES: usize = 256 << 10;
/// How often the log is followed before all others must wait: each time there is less left.
const PASSES: usize = 3;

/// A database on its way to take the place of a damaged one.
struct Copy {
    damaged: Arc<DB>,
    fresh: DB,
    /// Up to which sequence number the log was followed.
    followed: u64,
    options: WriteOptions,
}

impl Rocks {
    /// [`Engine::mend`].
    pub(super) fn mend_by_copy(
        &self,
        has_replicas: bool,
        finish: &mut Finish<'_>,
    ) -> Result<(), StorageError> {
        let _alone = self.at_work.lock();
        let damaged = Arc::clone(&*self.database()?);
        let needed = integer(&damaged, properties::LIVE_SST_FILES_SIZE);
        if self.space().free < needed {
            return Err(StorageError::Full { what: format!("no room for a copy of {} MiB", needed >> 20) });
        }
        // One that meets the damage would stop all writes.
        damaged.set_options(&[("disable_auto_compactions", "true")]).map_err(failed)?;
        // The log must not lose what was not followed yet.
        damaged.disable_file_deletions().map_err(failed)?;
        let still_open = Arc::downgrade(&damaged);
        let result = self.copy(damaged, has_replicas).and_then(|(copy, gaps)| {
            let mut copy = Some(copy);
            finish(&gaps, &mut |last| copy.take().map_or(Ok(()), |copy| self.exchange(copy, last)))
        });
        // What is not removed here is by the next process.
        if let Some(damaged) = still_open.upgrade() {
            let _ = damaged.enable_file_deletions();
        }
        let _ = exchange::clear(&self.dir);
        result
    }

    /// Makes the copy, and answers the gaps.
    fn copy(&self, damaged: Arc<DB>, has_replicas: bool) -> Result<(Copy, Vec<PrefixRange>), StorageError> {
        exchange::clear(&self.dir)?;
        let scratch = self.dir.join(SCRATCH);
        fs::create_dir(&scratch).map_err(|error| unusable(&scratch, &error))?;
        let followed = damaged.latest_sequence_number();
        let fresh = self.tuned.open(&scratch.join(COPY), true)?;
        let mut copy = Copy { damaged, fresh, followed, options: WriteOptions::default() };
        copy.take_whole(Family::Meta)?;
        copy.take_whole(Family::Hints)?;
        copy.take_whole(Family::Transactions)?;
        let gaps = copy.take_rows(&copy.damaged, PrefixRange::ALL)?;
        if has_replicas {
            copy.cut_off(&gaps)?;
        } else if !gaps.is_empty() {
            let rest = repaired(&copy.damaged, &scratch.join(REST))?;
            gaps.iter().try_for_each(|gap| copy.take_rows(&rest, *gap).map(drop))?;
        }
        copy.flush()?;
        (0..PASSES).try_for_each(|_| copy.follow())?;
        Ok((copy, gaps))
    }

    /// Puts `copy`, with `last`, in the place of the database. Reads and writes wait for that.
    fn exchange(&self, mut copy: Copy, last: &mut Batch) -> Result<(), StorageError> {
        let mut open = self.open.write();
        copy.follow()?;
        copy.fresh.write_opt(WriteBatch::from_data(last.encoded()), &self.to_disk).map_err(failed)?;
        drop(copy);
        self.close(&mut open);
        let begun = exchange::begin(&self.dir, &self.dir.join(SCRATCH).join(COPY));
        exchange::settle(&self.dir)?;
        if begun.is_ok() {
            let mut damage = self.damage.lock();
            (damage.is_waiting, damage.times_mended) = (false, damage.times_mended + 1);
        }
        self.open_anew(&mut open)?;
        begun
    }
}

impl Copy {
    /// Copies all of `which`, or fails.
    fn take_whole(&self, which: Family) -> Result<(), StorageError> {
        let mut entries = self.damaged.raw_iterator_cf(&family(&self.damaged, which)?);
        let mut batch = Batch::default();
        entries.seek_to_first();
        while let Some((key, value)) = entries.item() {
            batch.put(which, key, value);
            self.write(&mut batch, BATCH_BYTES)?;
            entries.next();
        }
        entries.status().map_err(failed)?;
        self.write(&mut batch, 0)
    }

    /// Copies the rows of `from` in `range` that can be read, with their entries in the expiry index. Answers the gaps.
    fn take_rows(&self, from: &DB, range: PrefixRange) -> Result<Vec<PrefixRange>, StorageError> {
        let mut batch = Batch::default();
        let gaps = each_readable(from, range, |key, value| {
            batch.put(Family::Rows, key, value);
            if let Some(entry) = expiry_entry(key, value) {
                batch.put(Family::Expiry, &entry, &[]);
            }
            self.write(&mut batch, BATCH_BYTES)
        })?;
        self.write(&mut batch, 0)?;
        Ok(gaps)
    }

    /// Removes the keys that `gaps` have cut into: a string that lacks a part would never be asked for again.
    fn cut_off(&self, gaps: &[PrefixRange]) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        gaps.iter().for_each(|gap| batch.delete_range(start_of(gap.from), start_of(gap.from + 1)));
        self.fresh.write_opt(batch, &self.options).map_err(failed)
    }

    /// So that there is little to do when it is opened.
    fn flush(&self) -> Result<(), StorageError> {
        let flush = |which| self.fresh.flush_cf(&family(&self.fresh, which)?).map_err(failed);
        flushing(&self.fresh, || Family::ALL.into_iter().try_for_each(flush))
    }

    /// Writes what the log of the damaged database has by now.
    fn follow(&mut self) -> Result<(), StorageError> {
        let end = self.damaged.latest_sequence_number();
        while self.followed < end {
            let before = self.followed;
            for update in self.damaged.get_updates_since(before).map_err(failed)? {
                let (first, batch) = update.map_err(failed)?;
                self.followed = first + batch.len() as u64 - 1;
                self.fresh.write_opt(batch, &self.options).map_err(failed)?;
                if self.followed >= end {
                    break;
                }
            }
            if self.followed == before {
                return Err(StorageError::damaged("the log ends before what was written last"));
            }
        }
        Ok(())
    }

    /// Writes `batch` and clears it, if it has so many bytes.
    fn write(&self, batch: &mut Batch, bytes_min: usize) -> Result<(), StorageError> {
        if batch.is_empty() || batch.bytes() < bytes_min {
            return Ok(());
        }
        self.fresh.write_opt(WriteBatch::from_data(batch.encoded()), &self.options).map_err(failed)?;
        batch.clear();
        Ok(())
    }
}

/// What the files of `db` hold that can be read to their ends, in a database made in `dir`.
fn repaired(db: &DB, dir: &Path) -> Result<DB, StorageError> {
    let checkpoint = Checkpoint::new(db).map_err(failed)?;
    flushing(db, || checkpoint.create_checkpoint(dir)).map_err(failed)?;
    let options = Options::default();
    DB::repair(&options, dir).map_err(failed)?;
    DB::open_for_read_only(&options, dir, false).map_err(failed)
}

/// The entry of a row in the expiry index, if it has one.
fn expiry_entry(row_key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    let (parts, value) = (decode_row_key(row_key).ok()?, decode_row_value(value).ok()?);
    let key = KeyRef::at(parts.db, parts.key, u64::from(parts.prefix) << 32);
    let row = row_of(key, &parts, &value);
    let mut entry = Vec::new();
    put_expiry_key(&mut entry, row.due_at()?, &row);
    Some(entry)
}

/// Shows every row in `range` that can be read. Answers the gaps: ranges that hold the prefix of every row that cannot. Keys that
/// have the first prefix of a gap may have been shown in part.
fn each_readable(
    db: &DB,
    range: PrefixRange,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), StorageError>,
) -> Result<Vec<PrefixRange>, StorageError> {
    let (mut gaps, mut at) = (Vec::new(), range.from);
    while at < range.end {
        let mut rows = rows_from(db, at);
        while let Some((key, value)) = rows.item() {
            at = prefix_of(key);
            if at >= range.end {
                return Ok(gaps);
            }
            visit(key, value)?;
            rows.next();
        }
        if is_sound(&rows)? {
            break;
        }
        let end = end_of_gap(db, at)?.min(range.end);
        gaps.push(PrefixRange { from: at, end });
        at = end;
    }
    Ok(gaps)
}

/// The first prefix behind `at` from which on rows can be read again; [`PREFIX_END`] if there is none.
fn end_of_gap(db: &DB, at: u64) -> Result<u64, StorageError> {
    let is_readable = |prefix| is_sound(&rows_from(db, prefix));
    let mut width = 1;
    while at + width < PREFIX_END && !is_readable(at + width)? {
        width *= 2;
    }
    // It ends in the last half.
    let (mut within, mut end) = (at + width / 2, (at + width).min(PREFIX_END));
    while end - within > 1 {
        let middle = within.midpoint(end);
        if is_readable(middle)? {
            end = middle;
        } else {
            within = middle;
        }
    }
    Ok(end)
}

/// The rows from `prefix` on. To be used up to the first error: what is sought after one may fail for no reason.
fn rows_from(db: &DB, prefix: u64) -> DBRawIterator<'_> {
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    options.fill_cache(false);
    let mut rows = db.raw_iterator_opt(options);
    rows.seek(start_of(prefix));
    rows
}

/// Whether no damage was met where `rows` was sent.
fn is_sound(rows: &DBRawIterator<'_>) -> Result<bool, StorageError> {
    match rows.status() {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::Corruption => Ok(false),
        Err(error) => Err(failed(error)),
    }
}

fn prefix_of(row_key: &[u8]) -> u64 {
    row_key.first_chunk::<PREFIX_BYTES>().map_or(0, |prefix| u64::from(u32::from_be_bytes(*prefix)))
}

/// No row of `prefix` or a later one comes before this, and no other behind it.
fn start_of(prefix: u64) -> Vec<u8> {
    // Longer than any row key has such bytes at its start.
    u32::try_from(prefix).map_or_else(|_| vec![u8::MAX; 16], |prefix| prefix.to_be_bytes().to_vec())
}
