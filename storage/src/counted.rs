//! What of a key's rows counts: under the deletion horizon of its database, and without what is dead at the purge horizon of its
//! slot.

use std::sync::Arc;

use crate::horizon;
use crate::key::Slot;
use crate::purge::PurgeHorizon;
use crate::record::{Life, Record};
use crate::version::Version;

/// The horizons at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counted {
    /// By database number.
    pub(crate) horizons: Arc<Vec<Version>>,
    /// By slot; empty if no slot has one.
    pub(crate) purge: Arc<Vec<PurgeHorizon>>,
    /// A key with more elements is large: whoever counts does not hold them all.
    pub(crate) large_elements: usize,
}

impl Counted {
    pub(crate) fn horizon(&self, db: u8) -> Version {
        horizon::of(&self.horizons, db)
    }

    /// Whether no horizon has risen from `other` to this.
    pub(crate) fn is(&self, other: &Counted) -> bool {
        Arc::ptr_eq(&self.horizons, &other.horizons) && Arc::ptr_eq(&self.purge, &other.purge)
    }

    /// What counts of the `record` of a key in `slot`, but for its database's horizon.
    pub(crate) fn alive(&self, slot: Slot, record: Record) -> Record {
        match self.purge.get(usize::from(slot)) {
            Some(horizon) => record.without_dead(horizon.hidden),
            None => record,
        }
    }

    /// Until when such a key of `db` lives.
    pub(crate) fn life(&self, slot: Slot, db: u8, record: Record) -> Life {
        self.alive(slot, record).life(self.horizon(db))
    }
}
