//! The key counts in the form in which they are kept across a clean restart.

use serde::{Deserialize, Serialize};

use super::{Accuracy, KeyCounts, SlotCount, SlotState};
use crate::key::SLOTS;
use crate::slots::SlotSet;

/// A copy of all counts. The fields correspond to those of [`super::Counts`].
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedKeyCounts {
    slots: Box<[SlotState]>,
    databases: Vec<Vec<SlotCount>>,
}

impl SavedKeyCounts {
    /// The total of the counts, including keys that may have expired since.
    pub(crate) fn key_count(&self) -> usize {
        let keys =
            |count: &SlotCount| usize::try_from(count.persistent.wrapping_add(count.expiring)).unwrap_or(0);
        self.databases.iter().flatten().map(keys).sum()
    }
}

impl KeyCounts {
    /// Copies the counts.
    pub(crate) fn save(&self) -> SavedKeyCounts {
        let counts = self.0.lock();
        SavedKeyCounts { slots: counts.slots.clone(), databases: counts.databases.clone() }
    }

    /// Replaces the counts with `saved`, which must describe the current rows and flush versions. Does nothing if
    /// `saved` is malformed.
    pub(crate) fn restore(&self, SavedKeyCounts { slots, databases }: SavedKeyCounts) {
        let slot_count = usize::from(SLOTS);
        if slots.len() != slot_count
            || databases.iter().any(|counts| ![0, slot_count].contains(&counts.len()))
        {
            return;
        }
        let mut counts = self.0.lock();
        counts.uncounted_slots = SlotSet::default();
        for (slot, _) in (0..).zip(&slots).filter(|(_, state)| state.accuracy == Accuracy::Uncounted) {
            counts.uncounted_slots.insert(slot);
        }
        counts.recount_candidates = SlotSet::all();
        counts.latest_as_of = slots.iter().map(|state| state.as_of).max().unwrap_or_default();
        (counts.slots, counts.databases) = (slots, databases);
    }
}
