//! Row visibility: hides the rows at or below the database's flush version, and those that are dead at the
//! slot's GC watermark.

use std::sync::Arc;

use crate::horizon;
use crate::key::Slot;
use crate::purge::PurgeHorizon;
use crate::record::{Life, Record};
use crate::version::Version;

/// A snapshot of the flush versions and GC watermarks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counted {
    /// Flush versions, by database number.
    pub(crate) horizons: Arc<Vec<Version>>,
    /// GC watermarks, by slot; empty if no slot has one.
    pub(crate) purge: Arc<Vec<PurgeHorizon>>,
    /// A key with more elements than this is large: a recount does not hold all its elements in memory.
    pub(crate) large_elements: usize,
}

impl Counted {
    pub(crate) fn horizon(&self, db: u8) -> Version {
        horizon::of(&self.horizons, db)
    }

    /// Whether no flush version or GC watermark has advanced between `other` and `self`.
    pub(crate) fn is(&self, other: &Counted) -> bool {
        Arc::ptr_eq(&self.horizons, &other.horizons) && Arc::ptr_eq(&self.purge, &other.purge)
    }

    /// Applies the GC watermark of `slot` to `record`. Does not apply the flush version.
    pub(crate) fn alive(&self, slot: Slot, record: Record) -> Record {
        match self.purge.get(usize::from(slot)) {
            Some(horizon) => record.without_dead(horizon.hidden),
            None => record,
        }
    }

    /// The effective expiry of `record`, which belongs to a key in `slot` of database `db`.
    pub(crate) fn life(&self, slot: Slot, db: u8, record: Record) -> Life {
        self.alive(slot, record).life(self.horizon(db))
    }
}
