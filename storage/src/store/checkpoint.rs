//! Checkpoints: point-in-time snapshots of a running store. A checkpoint can be opened as a separate,
//! read-only store.

use std::path::Path;

use super::Store;
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::scan::{self, Detail, ScanPage, ScanSpec};
use crate::slots::SlotSet;
use crate::version::Version;

/// [`Checkpoint::page`] ends a page once it has `PAGE_KEYS_MAX` keys or `PAGE_BYTES_MAX` bytes.
const PAGE_KEYS_MAX: usize = 1_024;
const PAGE_BYTES_MAX: usize = 4 << 20;

impl Store {
    /// The slots that may have lost rows.
    pub fn incomplete_slots(&self) -> SlotSet {
        SlotSet::clone(&self.incomplete_slots.all())
    }

    /// Creates a copy of the store, with all earlier commits, in the new directory `dir`. The copy's SST
    /// files are hard links to the originals. Blocks until the memtables have been flushed.
    pub fn checkpoint(&self, dir: &Path) -> Result<(), StorageError> {
        self.check_poison()?;
        self.engine.checkpoint(dir)
    }
}

/// A [checkpoint](Store::checkpoint) opened read-only. Its files do not change.
#[derive(Debug)]
pub struct Checkpoint(Store);

impl Checkpoint {
    /// Opens the checkpoint in `dir`. Uses little memory and few file descriptors, because a tool that reads
    /// a backup opens the checkpoints of all nodes at once.
    #[cfg(feature = "rocksdb")]
    pub fn open(dir: &Path) -> Result<Checkpoint, StorageError> {
        let options = crate::StoreOptions {
            block_cache_bytes: 16 << 20,
            row_cache_bytes: 0,
            open_sst_files_max: 64,
            ..crate::StoreOptions::new(dir)
        };
        let flush_versions = crate::flush_version::FlushVersions::default();
        let engine = crate::engine::rocks::RocksEngine::open_read_only(&options, flush_versions.clone())?;
        Store::from_engine(std::sync::Arc::new(engine), flush_versions, &options).map(Checkpoint)
    }

    /// The version up to which `FLUSHDB` or `FLUSHALL` has deleted the rows of database `db`.
    pub fn flush_version(&self, db: u8) -> Version {
        self.0.flush_version(db)
    }

    /// A page of the keys of all databases, with their records as reads would return them. The page begins at
    /// the position prefix `from` (the top 32 bits of a ring position), and ends before `end`.
    /// Unlike a read, this does not fail for
    /// an incomplete slot, but returns the rows that the slot still has.
    pub fn page(&self, from: u64, end: u64) -> Result<ScanPage, StorageError> {
        let spec = ScanSpec { db: None, from, end, detail: Detail::Values };
        let (mut entries, mut bytes) = (Vec::new(), 0);
        let next = scan::for_each_key(self.0.engine.as_ref(), spec, &|_, _| true, &mut |scanned_key| {
            if let Some((db, key, record)) = scanned_key.entry {
                bytes += key.len() + record.bytes();
                entries.push((db, key.to_vec(), self.0.apply_visibility(KeyRef::new(db, key), record)));
            }
            scanned_key.keys_scanned < PAGE_KEYS_MAX && bytes < PAGE_BYTES_MAX
        })?;
        Ok(ScanPage { entries, next })
    }
}
