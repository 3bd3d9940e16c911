//! What repair needs of a replica's store.

use gyre_storage::tree::{PrefixRange, RangeSum};
use gyre_storage::{Row, StorageError, Store};

/// A store with its tree. The server's is [`Store`]; the simulation distorts it.
pub trait ReplicaStore {
    /// What is read, and marked.
    fn held(&self) -> &Store;
    /// The sums of `ranges`, of all rows stored when it is called.
    fn sums(&self, ranges: &[PrefixRange]) -> Result<Vec<RangeSum>, StorageError>;
    /// Stores rows, all or none.
    fn store(&self, rows: &[Row<'_>]) -> Result<(), StorageError>;
}

impl ReplicaStore for Store {
    fn sums(&self, ranges: &[PrefixRange]) -> Result<Vec<RangeSum>, StorageError> {
        self.tree_sums(ranges)
    }

    fn held(&self) -> &Store {
        self
    }

    fn store(&self, rows: &[Row<'_>]) -> Result<(), StorageError> {
        let mut batch = self.batch();
        self.push_in_parts(&mut batch, rows.iter().copied())?;
        self.commit(&mut batch)
    }
}
