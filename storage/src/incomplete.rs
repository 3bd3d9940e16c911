//! Incomplete slots: those for which this node may have lost rows.
//!
//! After disk corruption, or after starting from a stale copy of its data, a node may lack rows whose writes
//! it has acknowledged. Reads of an affected slot fail, so that coordinators use other replicas, until
//! anti-entropy with every other replica has completed. The slot is
//! [marked for repair](crate::Store::repair_marks), and becomes complete when that mark is removed.
//!
//! The set of incomplete slots is stored in the `meta` column family:
//!
//! ```text
//! "storage.incomplete" = 2,048 bytes: one bit per slot, starting with slot 0
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;

use crate::batch::Batch;
use crate::engine::Engine;
use crate::error::StorageError;
use crate::family::Family;
use crate::key::Slot;
use crate::slots::SlotSet;

const META_INCOMPLETE: &str = "storage.incomplete";

/// The incomplete slots of a store.
#[derive(Debug, Default)]
pub(crate) struct IncompleteSlots {
    /// Whether any slot is incomplete. As a fast path, reads check this flag first, and load `slots` only if
    /// it is set.
    is_nonempty: AtomicBool,
    slots: ArcSwap<SlotSet>,
}

impl IncompleteSlots {
    /// Loads the set from `engine`.
    pub(crate) fn open(engine: &dyn Engine) -> Result<IncompleteSlots, StorageError> {
        let incomplete_slots = IncompleteSlots::default();
        if let Some(bytes) = engine.get(Family::Meta, META_INCOMPLETE.as_bytes())? {
            let slots = SlotSet::from_bytes(&bytes);
            incomplete_slots
                .install(slots.ok_or_else(|| StorageError::corrupt("malformed set of incomplete slots"))?);
        }
        Ok(incomplete_slots)
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.is_nonempty.load(Ordering::Acquire)
    }

    /// Fails if any of `slots` is incomplete. Call this method after reading the slots' rows, not before.
    /// When a corrupt store is *salvaged* (replaced by a copy of its readable rows), the affected slots are
    /// declared incomplete before the switch to that copy. So a check after the read catches every read that
    /// has missed rows.
    pub(crate) fn check(&self, mut slots: impl Iterator<Item = Slot>) -> Result<(), StorageError> {
        if self.is_nonempty.load(Ordering::Acquire) {
            let incomplete_slots = self.slots.load();
            if slots.any(|slot| incomplete_slots.contains(slot)) {
                return Err(StorageError::Incomplete);
            }
        }
        Ok(())
    }

    pub(crate) fn all(&self) -> Arc<SlotSet> {
        self.slots.load_full()
    }

    /// Replaces the in-memory set with `slots`. The caller persists the set separately, with [`put`].
    pub(crate) fn install(&self, slots: SlotSet) {
        let is_nonempty = !slots.is_empty();
        self.slots.store(Arc::new(slots));
        self.is_nonempty.store(is_nonempty, Ordering::Release);
    }
}

/// Adds the metadata record for `slots` to `batch`.
pub(crate) fn put(slots: &SlotSet, batch: &mut Batch) {
    batch.put_meta(META_INCOMPLETE, &slots.to_bytes());
}
