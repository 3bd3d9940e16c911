//! Saves the key counts, the key filter and the progress of tombstone GC at a clean shutdown, so that the next
//! process need not scan the store.

use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::Store;
use crate::cache::SavedKeyFilter;
use crate::error::StorageError;
use crate::key::Slot;
use crate::key_counts::SavedKeyCounts;
use crate::version::Hlc;

/// The state that is derived from all rows, and is kept only in memory while the store is open.
#[derive(Serialize, Deserialize)]
struct DerivedState {
    key_counts: SavedKeyCounts,
    /// `None` if the filter is not worth keeping.
    key_filter: Option<SavedKeyFilter>,
    purge_passes: Vec<(Slot, Hlc)>,
}

impl Store {
    /// Prepares the store for a fast restart, and aborts the compactions in progress. Call it after the last write,
    /// just before the store is dropped or the process exits. A later write is not lost, but makes the next start as
    /// slow as after a crash. So does an error. May block.
    pub fn shut_down(&self) -> Result<(), StorageError> {
        self.checkpoint_before_shutdown();
        self.engine.shut_down(&|| {
            self.tree.await_commits(true);
            let state = DerivedState {
                key_counts: self.key_counts.save(),
                key_filter: self.cache.save_filter(),
                purge_passes: self.purge_passes.lock().save(),
            };
            let is_trustworthy = self.poison_error().is_none() && !self.corruption_stats().needs_salvage;
            postcard::to_vec(&state).ok().filter(|_| is_trustworthy)
        })
    }

    /// Restores the state that [`Store::shut_down`] has saved, if it still matches the rows. Must be called before
    /// the first write.
    pub(super) fn restore_derived_state(&self) {
        let saved_state = self.engine.take_saved_state();
        let Some(DerivedState { key_counts, key_filter, purge_passes }) =
            saved_state.and_then(|bytes| postcard::from_bytes(&bytes).ok())
        else {
            return;
        };
        self.purge_passes.lock().restored.extend(purge_passes);
        // The scan that counts the keys also fills the filter. The counts may therefore be restored only together
        // with the filter, or if there are too many keys for a filter anyway.
        let has_filter = key_filter.is_some_and(|filter| self.cache.restore_filter(&filter));
        if !has_filter {
            if key_counts.key_count() < self.cache.filter_keys_max() {
                return;
            }
            self.keys_in_filter.store(self.cache.filter_keys_max(), Ordering::Relaxed);
        }
        self.key_counts.restore(key_counts);
    }
}
