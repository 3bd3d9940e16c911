//! The transaction log: the state of unfinished transactions that must survive a restart.
//!
//! The store treats the keys and values of the log's entries as opaque. Entries are written by
//! [`crate::Batch::put_transaction_entry`], atomically with the rows of the same batch, and read only at
//! startup. The exception are *staged chunks*: the pieces of a [bulk write](crate::BulkRows), which are read one at a time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use super::Store;
use crate::batch::Batch;
use crate::bulk::Chunk;
use crate::engine::Advance;
use crate::error::StorageError;
use crate::family::Family;
use crate::key::KeyRef;
use crate::spill::SpillSpace;

/// This bit is set in the first byte of the key of a staged chunk, and of no other entry.
pub const STAGED_ENTRY_BIT: u8 = 0x80;

const KEY_BUCKETS: usize = 1_024;

/// What the store remembers of staged chunks.
pub(super) struct Staging {
    /// Whether any chunk has been seen since the transaction log was last compacted.
    has_garbage: AtomicBool,
    /// The number of applied chunks, by the hash of their key.
    applied_counts: [AtomicU32; KEY_BUCKETS],
}

impl Default for Staging {
    fn default() -> Staging {
        Staging {
            has_garbage: AtomicBool::default(),
            applied_counts: [const { AtomicU32::new(0) }; KEY_BUCKETS],
        }
    }
}

impl Staging {
    fn applied_count(&self, key: KeyRef<'_>) -> &AtomicU32 {
        self.applied_counts.get((key.hash64() >> 32) as usize % KEY_BUCKETS).expect("the index is in range")
    }
}

impl Store {
    /// A number that changes before each staged chunk of `key` is applied, and occasionally for other keys. If it
    /// changes during a read, the read may have seen only a part of a bulk write.
    pub fn applied_chunk_count(&self, key: KeyRef<'_>) -> u32 {
        self.staging.applied_count(key).load(Ordering::SeqCst)
    }

    /// Where transactions keep the results that do not fit in memory.
    pub fn spill_space(&self) -> &SpillSpace {
        &self.spill_space
    }

    /// Like [`Store::commit_with_backpressure`], for a batch of large log entries.
    pub fn commit_log_entries(&self, batch: &mut Batch) -> Result<(), StorageError> {
        self.engine.throttle_writes(Family::Transactions);
        self.commit_with_backpressure(batch)
    }

    /// Adds the rows of the staged chunk `entry_key`, which belong to `key`, to `batch`. The batch also deletes the
    /// chunk, so a chunk that no longer exists is skipped. May block on disk I/O.
    ///
    /// # Errors
    /// Fails if the chunk is unreadable. The batch is then unchanged.
    pub fn push_staged_chunk(
        &self,
        batch: &mut Batch,
        key: KeyRef<'_>,
        entry_key: &[u8],
    ) -> Result<(), StorageError> {
        let Some(bytes) = self.engine.get(Family::Transactions, entry_key)? else { return Ok(()) };
        let chunk = Chunk::decode(&bytes)?;
        if let Some(collection) = self.paged.find(key).filter(|_| chunk.starts_replacement) {
            // Building the pages afterward is much cheaper than inserting every row into the old ones.
            self.drop_pages(collection)?;
        }
        self.staging.applied_count(key).fetch_add(1, Ordering::SeqCst);
        self.staging.has_garbage.store(true, Ordering::Relaxed);
        batch.push(&chunk.to_row(key));
        batch.put_transaction_entry(entry_key, None);
        Ok(())
    }

    /// Whether any chunk is staged. May block on disk I/O.
    pub fn has_staged_chunks(&self) -> Result<bool, StorageError> {
        let mut has_chunks = false;
        self.engine.walk_range(Family::Transactions, &[STAGED_ENTRY_BIT], None, &mut |_, _| {
            has_chunks = true;
            Ok(Advance::Stop)
        })?;
        Ok(has_chunks)
    }

    /// Frees the space of the staged chunks once the last of them has been deleted.
    pub(super) fn reclaim_staged_chunks(&self) -> Result<(), StorageError> {
        let has_chunks = self.has_staged_chunks()?;
        if self.staging.has_garbage.swap(has_chunks, Ordering::Relaxed) && !has_chunks {
            self.engine.compact_family(Family::Transactions)?;
        }
        Ok(())
    }

    /// All entries of the transaction log except staged chunks. May block on disk I/O.
    ///
    /// # Errors
    /// Fails if the engine cannot read the log.
    pub fn transaction_log(&self) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, StorageError> {
        let mut log = BTreeMap::new();
        self.engine.walk_range(Family::Transactions, &[], Some(&[STAGED_ENTRY_BIT]), &mut |key, value| {
            log.insert(key.to_vec(), value.to_vec());
            Ok(Advance::Next)
        })?;
        Ok(log)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MemoryDisk, StoreOptions};

    #[test]
    fn log_entries_survive_a_restart_unless_they_were_deleted() {
        let disk = MemoryDisk::new();
        let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
        let mut batch = store.batch();
        batch.put_transaction_entry(b"a", Some(b"1"));
        batch.put_transaction_entry(b"b", Some(b"2"));
        store.commit(&mut batch).unwrap();
        batch.put_transaction_entry(b"a", None);
        store.commit(&mut batch).unwrap();
        drop(store);
        let store = Store::open_memory(&disk, &StoreOptions::new("")).unwrap();
        assert_eq!(store.transaction_log().unwrap(), BTreeMap::from([(b"b".to_vec(), b"2".to_vec())]));
    }
}
