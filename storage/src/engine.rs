//! The storage engine interface, and iteration over an engine's entries.
//!
//! An engine stores key-value pairs, called *entries*, in several column families. A *walk* iterates over
//! entries in key order. It passes each entry to a callback, the *visitor*, which decides where the walk
//! continues.

pub(crate) mod memory;
#[cfg(feature = "rocksdb")]
pub(crate) mod rocks;

use std::path::Path;

use crate::batch::Batch;
use crate::disk_space::DiskSpace;
use crate::elements::ElementId;
use crate::encode::{KIND_ELEMENT, KIND_REGISTER, VERSION_BYTES, decode_row_key};
use crate::error::StorageError;
use crate::family::Family;
use crate::key::{SLOTS, Slot};
use crate::stats::{CorruptionStats, EngineStats};
use crate::tree::PrefixRange;

/// The storage tiers that a read may access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tier {
    /// Memtables and the block cache only; the read stops where it would need disk I/O.
    Memory,
    /// Memory and disk.
    Disk,
    /// Memory and disk, without filling the block cache. Used for long values that are rarely read.
    DiskUncached,
}

/// Where a walk continues after the current entry. All variants except `Next` and `Stop` require that entry
/// to be a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Advance {
    /// At the next entry.
    Next,
    /// After the older versions of this row's cell.
    NextCell,
    /// After all rows of this row's key.
    NextKey,
    /// At the given element of this row's key, which must sort after the current row.
    Element(ElementId),
    /// At the register of this row's key (the cell for a string value or tombstone), which sorts after all of
    /// the key's elements.
    Register,
    /// The walk ends.
    Stop,
}

/// How a walk ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WalkResult {
    /// The walk reached its end, or the visitor stopped it.
    Done,
    /// The walk would have needed disk I/O ([`Tier::Memory`] only).
    NeedsDiskIo,
}

/// The visitor of a walk: receives one entry (key, value) and decides where to continue. The visitor must not
/// call the engine, because such a call could deadlock.
pub(crate) type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<Advance, StorageError> + 'a;

/// A *salvage* copies the readable data of a corrupt database. This callback writes a final batch to the
/// copy, and replaces the corrupt database with that copy.
pub(crate) type InstallCopy<'a> = dyn FnMut(&mut Batch) -> Result<(), StorageError> + 'a;
/// The callback that the engine calls at the end of a salvage. It receives the ranges of ring positions in
/// which rows were unreadable, and calls [`InstallCopy`] to install the salvaged copy.
pub(crate) type FinishSalvage<'a> =
    dyn FnMut(&[PrefixRange], &mut InstallCopy<'_>) -> Result<(), StorageError> + 'a;

/// A sorted, durable map with atomic batches.
///
/// A write never reads the entries that it replaces. A written batch is visible to every walk that starts
/// later. A walk sees a concurrently written batch either completely or not at all.
pub(crate) trait Engine: Send + Sync {
    /// Writes an encoded [`crate::Batch`]. When the call returns, the data has been passed to the OS. If
    /// `sync` is set, the data is also on stable storage.
    ///
    /// # Errors
    /// [`StorageError::Full`] if the disk is full. Nothing is written, and later writes may succeed.
    fn write(&self, batch: &[u8], sync: bool) -> Result<(), StorageError>;

    /// Applies backpressure: blocks the caller if so much data is waiting to be flushed from memtables to
    /// files that the engine would soon stall all writes.
    fn wait_for_flush_backlog(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Pauses a background writer of a family, for a limited time, while flushes or compactions are behind.
    fn throttle_writes(&self, _family: Family) {}

    /// The directory of the engine's files, if it has any.
    fn dir(&self) -> Option<&Path> {
        None
    }

    /// Walks the rows of one Redis key: the entries of [`Family::Rows`] whose engine keys begin with
    /// `key_prefix`.
    fn walk_key(
        &self,
        key_prefix: &[u8],
        tier: Tier,
        visit: &mut Visitor<'_>,
    ) -> Result<WalkResult, StorageError>;

    /// Walks the entries of `family` in order, from `start` to `end` (exclusive; unbounded if `None`).
    fn walk_range(
        &self,
        family: Family,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut Visitor<'_>,
    ) -> Result<(), StorageError>;

    /// The value of one entry.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError>;

    /// Persists all earlier writes to stable storage.
    fn sync(&self) -> Result<(), StorageError>;

    /// Disk size and free space; [`DiskSpace::UNLIMITED`] if unknown.
    fn disk_space(&self) -> DiskSpace;

    /// Resumes writes after they were stopped by a full disk. Call this method once space is available again.
    fn make_writable(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Releases cached read resources, such as iterators.
    /// Only resources that have not been used since the previous call are released.
    fn release_idle(&self);

    /// Adapts the compactions to the reads and writes since the previous call.
    fn adapt_compactions(&self) {}

    /// Verifies that encoded batches and the engine use the same ID for each column family. Called before the
    /// first write.
    fn check_family_ids(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// The engine's statistics.
    fn stats(&self) -> EngineStats;

    /// Statistics on detected corruption.
    fn corruption_stats(&self) -> CorruptionStats {
        CorruptionStats::default()
    }

    /// Salvages a corrupt database by replacing it with a copy of all readable data. Reads and writes
    /// continue except during the final switch to the copy. If other replicas have the data
    /// (`has_other_replicas`), each range of ring positions that contains unreadable rows is left completely
    /// empty in the copy, because the rows that survive in such a range may be older than the lost ones.
    fn salvage(
        &self,
        _has_other_replicas: bool,
        _finish: &mut FinishSalvage<'_>,
    ) -> Result<(), StorageError> {
        Ok(())
    }

    /// Creates a copy of the database in the new directory `target_dir`. The copy contains all earlier
    /// writes.
    fn checkpoint(&self, _target_dir: &Path) -> Result<(), StorageError> {
        Err(StorageError::Failed { detail: "the in-memory engine does not support checkpoints".into() })
    }

    /// Flushes the rows' memtables and compacts at least the rows in `range`, dropping superseded rows.
    fn compact(&self, range: PrefixRange) -> Result<(), StorageError>;

    /// Compacts all entries of `family`.
    fn compact_family(&self, _family: Family) -> Result<(), StorageError> {
        Ok(())
    }

    /// Writes the memtables of all column families to files.
    fn flush_memtables(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// The space that the entries of [`Family::Rows`] from `start` to `end` (exclusive) take in files, including
    /// overwritten and deleted entries. Accurate to one block of each file.
    fn disk_bytes(&self, _start: &[u8], _end: &[u8]) -> u64 {
        0
    }

    /// Flushes the memtables, saves the result of `state` for [`Engine::take_saved_state`], and stops all
    /// background work.
    fn shut_down(&self, _state: &dyn Fn() -> Option<Vec<u8>>) -> Result<(), StorageError> {
        Ok(())
    }

    /// Removes the state that [`Engine::shut_down`] has saved. Returns it if nothing has been written since it was
    /// computed.
    fn take_saved_state(&self) -> Option<Vec<u8>> {
        None
    }
}

/// A cursor over the entries of a column family, in key order.
pub(crate) trait Cursor {
    /// Moves to the first entry at or after `key`.
    fn seek(&mut self, key: &[u8]);
    /// Moves to the next entry.
    fn advance(&mut self);
    /// The current entry; `None` past the last one.
    fn entry(&self) -> Option<(&[u8], &[u8])>;
}

/// To skip the older versions of a cell, a walk first advances entry by entry, because one such step costs
/// about a tenth as much as a seek. If the cell has not ended after this many steps, the walk seeks past the
/// remaining versions.
const STEPS_BEFORE_SEEK: usize = 8;

/// Walks `cursor` from `start` for as long as the keys satisfy `is_in_range`.
pub(crate) fn walk(
    cursor: &mut impl Cursor,
    start: &[u8],
    is_in_range: impl Fn(&[u8]) -> bool,
    visit: &mut Visitor<'_>,
) -> Result<(), StorageError> {
    cursor.seek(start);
    let mut seek_key = Vec::new();
    while let Some((key, value)) = cursor.entry() {
        if !is_in_range(key) {
            break;
        }
        match visit(key, value)? {
            Advance::Stop => break,
            Advance::Next => cursor.advance(),
            Advance::NextCell => {
                seek_key.clear();
                let cell_prefix_bytes = key.len().saturating_sub(VERSION_BYTES);
                seek_key.extend_from_slice(key.get(..cell_prefix_bytes).unwrap_or_default());
                skip_cell(cursor, &mut seek_key);
            }
            target @ (Advance::NextKey | Advance::Element(_) | Advance::Register) => {
                seek_key.clear();
                seek_key
                    .extend_from_slice(key.get(..decode_row_key(key)?.key_prefix_len).unwrap_or_default());
                match target {
                    Advance::Element(id) => {
                        seek_key.push(KIND_ELEMENT);
                        id.put(&mut seek_key);
                    }
                    Advance::Register => seek_key.push(KIND_REGISTER),
                    // `0xff` is greater than every cell kind, so the seek passes all rows of the key.
                    _ => seek_key.push(0xff),
                }
                cursor.seek(&seek_key);
            }
        }
    }
    Ok(())
}

/// Skips the remaining versions of a cell: moves to the first entry whose key does not begin with
/// `cell_prefix`.
fn skip_cell(cursor: &mut impl Cursor, cell_prefix: &mut Vec<u8>) {
    for _ in 0..STEPS_BEFORE_SEEK {
        cursor.advance();
        if !cursor.entry().is_some_and(|(key, _)| key.starts_with(cell_prefix)) {
            return;
        }
    }
    // Seek past the oldest possible version. Versions are stored inverted, so the oldest version is encoded
    // with all bits set. Appending one more byte gives a key that sorts after that encoding.
    cell_prefix.extend_from_slice(&[0xff; VERSION_BYTES]);
    cell_prefix.push(0);
    cursor.seek(cell_prefix);
}

/// Reads the metadata records whose name is `prefix` followed by a five-digit slot number, in slot order.
/// Fails with [`StorageError::Corrupt`] and `error_detail` if a name or a value cannot be decoded.
pub(crate) fn read_slot_metadata<T>(
    engine: &dyn Engine,
    prefix: &str,
    decode: impl Fn(&[u8]) -> Option<T>,
    error_detail: &str,
) -> Result<Vec<(Slot, T)>, StorageError> {
    let (end, mut records) = (format!("{prefix}{SLOTS:05}"), Vec::new());
    engine.walk_range(Family::Meta, prefix.as_bytes(), Some(end.as_bytes()), &mut |name, value| {
        let slot = name.get(prefix.len()..).and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
        records.push(slot.zip(decode(value)).ok_or_else(|| StorageError::corrupt(error_detail))?);
        Ok(Advance::Next)
    })?;
    Ok(records)
}

/// Background tasks write in batches of this size, so that commits do not wait long.
const BATCH_BYTES: usize = 128 << 10;

/// The maximum number of entries that one batch deletes from a range.
const DELETIONS_PER_BATCH: usize = 4_096;

/// Writes a batch of derived data, and handles a failure as the store does for any write.
pub(crate) type WriteBatch<'a> = &'a dyn Fn(&mut Batch) -> Result<(), StorageError>;

/// Writes and clears `batch` if it has reached [`BATCH_BYTES`].
pub(crate) fn write_if_full(batch: &mut Batch, write: WriteBatch<'_>) -> Result<(), StorageError> {
    if batch.bytes() >= BATCH_BYTES {
        write(batch)?;
        batch.clear();
    }
    Ok(())
}

/// Deletes the entries of `family` from `start` to `end` (exclusive), in several batches. Returns their number.
pub(crate) fn delete_range(
    engine: &dyn Engine,
    family: Family,
    write: WriteBatch<'_>,
    start: Vec<u8>,
    end: &[u8],
) -> Result<usize, StorageError> {
    let (mut next, mut deleted_count) = (Some(start), 0);
    while let Some(start) = next.take() {
        let (mut batch, count_max) = (Batch::default(), deleted_count + DELETIONS_PER_BATCH);
        engine.walk_range(family, &start, Some(end), &mut |key, _| {
            if deleted_count == count_max {
                next = Some(key.to_vec());
                return Ok(Advance::Stop);
            }
            batch.delete(family, key);
            deleted_count += 1;
            Ok(Advance::Next)
        })?;
        write(&mut batch)?;
    }
    Ok(deleted_count)
}
