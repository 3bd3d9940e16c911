//! Space reclamation: finds the ranges of the store that hold much [garbage](crate::garbage), and compacts them.
//!
//! RocksDB starts compactions according to the amount of data written. A deletion writes only a small tombstone,
//! and a flush of a database writes no rows at all, so their space would otherwise stay in use indefinitely.

use std::sync::atomic::{AtomicBool, Ordering};

use super::Store;
use crate::batch::Batch;
use crate::encode::first_key_of_prefix;
use crate::error::StorageError;
use crate::family::Family;
use crate::garbage::{self, Page, RowBytes};
use crate::scan::PREFIX_END;
use crate::superseded::SupersededFilter;
use crate::tree::PrefixRange;

/// A range of the ring that is compacted as a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionRange {
    pub prefixes: PrefixRange,
    /// The space that the range's rows take in SST files.
    pub disk_bytes: u64,
}

impl Store {
    /// The range that starts at the position prefix `from` and takes about `disk_bytes` in SST files, or less at
    /// the end of the ring. A key is never split, so the range may be larger. Returns `None` if `from` is
    /// [`PREFIX_END`]. May block.
    pub fn compaction_range(&self, from: u64, disk_bytes: u64) -> Option<CompactionRange> {
        let (engine, remaining) = (self.engine.as_ref(), PrefixRange { from, end: PREFIX_END });
        (!remaining.is_empty()).then(|| {
            let prefixes = PrefixRange { from, end: garbage::prefix_at(engine, remaining, disk_bytes) + 1 };
            CompactionRange { prefixes, disk_bytes: garbage::disk_bytes(engine, prefixes) }
        })
    }

    /// The space that the rows of `range`, including deleted ones, take in SST files. May block.
    pub fn disk_bytes(&self, range: PrefixRange) -> u64 {
        garbage::disk_bytes(self.engine.as_ref(), range)
    }

    /// Estimates how many bytes [`Store::reclaim`] would free in `range`. Reads eight samples of about 128 KiB,
    /// whose positions depend on `seed`, which must be uniformly distributed over all 64 bits. May block.
    pub fn estimate_garbage(&self, range: CompactionRange, seed: u64) -> Result<u64, StorageError> {
        garbage::estimate(self.engine.as_ref(), &self.flush_versions.all(), range.prefixes, seed)
    }

    /// Scans `range`, removes the obsolete pieces of collections and long strings, and compacts the range if it
    /// holds at least `garbage_bytes_min` of garbage. Returns whether it has compacted the range, which it does not
    /// do once `should_stop` is set. Reads and writes continue meanwhile. Blocks for as long as it takes to read
    /// and rewrite the range.
    ///
    /// # Errors
    /// [`StorageError::Full`] if the disk has no space for the compacted files, and any error of a read or a write.
    pub fn reclaim(
        &self,
        range: CompactionRange,
        garbage_bytes_min: u64,
        should_stop: &AtomicBool,
    ) -> Result<bool, StorageError> {
        self.check_poison()?;
        let (engine, end) = (self.engine.as_ref(), first_key_of_prefix(range.prefixes.end));
        let (mut next, mut bytes) = (Some(first_key_of_prefix(range.prefixes.from)), RowBytes::default());
        let mut filter = SupersededFilter::new(self.flush_versions.all());
        while let Some(start) = next {
            if should_stop.load(Ordering::Acquire) {
                return Ok(false);
            }
            let page = Page::read(engine, &mut filter, &start, &end, garbage::PAGE)?;
            // These deletions need neither a lock nor the GC watermark: they change no record, because the rows
            // that supersede the entries stay, and precede the deletions in the write-ahead log.
            let mut batch = Batch::default();
            page.entries_to_delete.iter().for_each(|row_key| batch.delete(Family::Rows, row_key));
            engine.wait_for_flush_backlog()?;
            self.write_unsynced(&mut batch)?;
            bytes += page.bytes;
            next = page.next;
        }
        if bytes.garbage_in(range.disk_bytes) < garbage_bytes_min {
            return Ok(false);
        }
        // The old files are deleted only after the new ones have been written.
        let needed_bytes = bytes.live.min(range.disk_bytes);
        if engine.disk_space().free_bytes < needed_bytes {
            let detail = format!("a compaction needs {} MiB of free space", needed_bytes >> 20);
            return Err(StorageError::Full { detail });
        }
        self.flush_memtables()?;
        engine.compact(range.prefixes).map(|()| true)
    }

    /// Writes all memtables to SST files, which lets the engine delete its write-ahead log. May block.
    pub fn flush_memtables(&self) -> Result<(), StorageError> {
        self.engine.flush_memtables()
    }

    /// A counter that increases with every write that may have created garbage.
    pub fn write_count(&self) -> u64 {
        self.commits() + self.background_writes.load(Ordering::Relaxed)
    }
}
