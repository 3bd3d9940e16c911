//! The transaction log: the state of unfinished transactions that must survive a restart.
//!
//! The store treats the keys and values of the log's entries as opaque. Entries are written by
//! [`crate::Batch::put_transaction_entry`], atomically with the rows of the same batch, and read only at
//! startup.

use std::collections::BTreeMap;

use super::Store;
use crate::engine::Advance;
use crate::error::StorageError;
use crate::family::Family;

impl Store {
    /// All entries of the transaction log. May block on disk I/O.
    ///
    /// # Errors
    /// Fails if the engine cannot read the log.
    pub fn transaction_log(&self) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, StorageError> {
        let mut log = BTreeMap::new();
        self.engine.walk_range(Family::Transactions, &[], None, &mut |key, value| {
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
