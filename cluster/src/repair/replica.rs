//! The interface through which anti-entropy accesses a node's store.

use gyre_storage::tree::{PrefixRange, RangeDigest};
use gyre_storage::{ChangeWindow, Row, StorageError, Store};

/// A store with Merkle trees. The server uses [`Store`]; the deterministic simulation substitutes an
/// implementation that injects faults.
pub trait ReplicaStore {
    /// The underlying store, for reading keys and records, and for marking slots for repair.
    fn inner(&self) -> &Store;
    /// See [`Store::change_digests`].
    fn change_digests(
        &self,
        window: ChangeWindow,
        ranges: &[PrefixRange],
    ) -> Result<Option<Vec<RangeDigest>>, StorageError> {
        self.inner().change_digests(window, ranges)
    }
    /// The Merkle digests of `ranges`, which reflect all rows that were stored before the call.
    fn digests(&self, ranges: &[PrefixRange]) -> Result<Vec<RangeDigest>, StorageError>;
    /// Stores `rows`, possibly in several batches. After an error, some of them may have been stored.
    fn store_rows(&self, rows: &[Row<'_>]) -> Result<(), StorageError>;
}

impl ReplicaStore for Store {
    fn digests(&self, ranges: &[PrefixRange]) -> Result<Vec<RangeDigest>, StorageError> {
        self.range_digests(ranges)
    }

    fn inner(&self) -> &Store {
        self
    }

    fn store_rows(&self, rows: &[Row<'_>]) -> Result<(), StorageError> {
        let mut batch = self.batch().without_caching();
        self.push_in_batches(&mut batch, rows.iter().copied())?;
        self.commit(&mut batch)
    }
}
