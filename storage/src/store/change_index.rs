//! The store's part of the [change index](crate::change_index).

use super::Store;
use crate::batch::Batch;
use crate::change_index::ChangeWindow;
use crate::error::StorageError;
use crate::slots::SlotSet;
use crate::tree::{PrefixRange, RangeDigest};
use crate::version::Hlc;

/// The name of the metadata record of the seal. The record is written like those of the callers, so that even on a
/// full disk it is stored no later than the verified times that depend on it.
pub(super) const META_SEAL: &str = "change-index-seal";

impl Store {
    /// Begins a comparison of `slots` with another replica. `start` must not be ahead of this node's clock. The rows
    /// that are committed from now on belong to windows from `start` on, even if their timestamps are older.
    ///
    /// Returns the earliest start of a window for which [`Store::change_digests`] is available, if there is one.
    /// May block on disk I/O.
    pub fn begin_comparison(&self, slots: &SlotSet, start: Hlc) -> Option<Hlc> {
        self.change_index.raise_seal(start);
        // The Merkle trees take over if the index cannot be read or written, for example on a full disk.
        let is_current = self.read_change_log(true).is_ok();
        let is_complete = self.incomplete_slots.check(slots.iter()).is_ok();
        (is_current && is_complete).then(|| self.change_index.floor())
    }

    /// The latest `start` that was passed to [`Store::begin_comparison`].
    pub fn latest_comparison_start(&self) -> Hlc {
        self.change_index.seal()
    }

    /// For each of `ranges`, the digest of the rows in `window`; `None` if the index no longer covers the window. The
    /// digests cover at least the rows that were committed before the last [`Store::begin_comparison`]. If two
    /// replicas have equal digests, they have received the same rows. May block on disk I/O.
    pub fn change_digests(
        &self,
        window: ChangeWindow,
        ranges: &[PrefixRange],
    ) -> Result<Option<Vec<RangeDigest>>, StorageError> {
        let _salvage_guard = self.salvage_lock.read();
        match self.change_index.digests(self.engine.as_ref(), window, ranges) {
            Err(StorageError::Corrupt { .. }) => Ok(None),
            result => result,
        }
    }

    /// Makes the comparisons that have begun so far survive a restart. Must be called before their results are
    /// persisted. Then frees the changes before `oldest_needed`, which no later window is expected to include.
    /// May block on disk I/O.
    pub fn persist_comparisons(&self, oldest_needed: Hlc) -> Result<(), StorageError> {
        self.meta_put(META_SEAL, &self.change_index.seal().0.to_be_bytes())?;
        let _salvage_guard = self.salvage_lock.read();
        match self.change_index.prune(
            self.engine.as_ref(),
            &|batch| self.write_unsynced(batch),
            oldest_needed,
        ) {
            Err(StorageError::Full { .. } | StorageError::Corrupt { .. }) => Ok(()),
            result => result,
        }
    }

    /// Sorts the recent entries of the change index, if there are enough of them, and limits the size of the index.
    /// Call it several times per second. May block on disk I/O.
    pub fn maintain_change_index(&self) -> Result<(), StorageError> {
        if self.change_index.is_run_due() && !self.is_full() { self.read_change_log(false) } else { Ok(()) }
    }

    /// Unless `may_wait`, does nothing while the Merkle trees are being hashed.
    fn read_change_log(&self, may_wait: bool) -> Result<(), StorageError> {
        let _salvage_guard = self.salvage_lock.read();
        let end = self.change_index.next_sequence();
        if !self.change_index.is_read_up_to(end) && !self.tree.await_commits(may_wait) {
            return Ok(());
        }
        let write = |batch: &mut Batch| {
            self.check_poison()?;
            self.write_unsynced(batch)
        };
        self.change_index.read_log(self.engine.as_ref(), &write, end)
    }
}
