//! The first step of a comparison, in which two replicas agree on what they compare: only the rows that they have
//! written since the slots were last verified (see [`Store::begin_comparison`](gyre_storage::Store::begin_comparison)),
//! or the Merkle trees of all rows.

use std::time::Duration;

use gyre_storage::{ChangeWindow, Hlc, SLOTS, SlotRange, SlotSet};
use serde::{Deserialize, Serialize};

use crate::time::millis;

/// The periodic sessions read all rows of each slot once in this time, to find corruption in data that no client
/// reads.
const FULL_PASS_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);

/// A periodic session leaves out the rows of this most recent time. They may still be on their way to one of the
/// replicas, and would make digests differ for no reason.
pub(super) const IN_FLIGHT_MS: u64 = 500;

/// How much an anti-entropy session reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepairMode {
    /// Compare the changes since the last session, wherever both replicas still know them.
    #[default]
    Incremental,
    /// Read and hash every row again.
    Full,
}

/// A request to begin the comparison of some slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The slots, as ranges in ascending order.
    pub slot_ranges: Vec<SlotRange>,
    /// Whether the Merkle digests of the slots must be recomputed from the rows.
    pub discards_digests: bool,
    /// The time as of which the slots are to be verified. Each node lowers it to its own clock.
    pub start: Hlc,
    /// The oldest verified time of the slots. Each node lowers it to the time in its own records, because it may
    /// have lost the rows of later comparisons in a crash. Zero selects the Merkle trees.
    pub verified_time: Hlc,
}

/// One replica's reply to a [`Comparison`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComparisonBounds {
    /// [`Comparison::verified_time`], as lowered by the replica.
    pub verified_time: Hlc,
    /// The time from which on the replica knows its changes; `None` if it must use its Merkle trees.
    pub changes_since: Option<Hlc>,
    /// The number of keys in the slots when they were last hashed.
    pub key_count: u64,
}

impl ComparisonBounds {
    /// The changes before `until` that two replicas must compare; `None` if one of them does not know all of those.
    pub(super) fn window(self, other: ComparisonBounds, until: Hlc) -> Option<ChangeWindow> {
        let since = self.verified_time.min(other.verified_time);
        (since >= self.changes_since?.max(other.changes_since?)).then_some(ChangeWindow { since, until })
    }
}

/// The slots whose full pass falls after `previous` and no later than `now`. The passes of the slots are spread
/// evenly over [`FULL_PASS_PERIOD`], so the schedule needs no persistent state.
pub(super) fn slots_due_for_full_pass(previous: Hlc, now: Hlc) -> SlotSet {
    let passes_until = |time: Hlc| time.millis() / (millis(FULL_PASS_PERIOD) / u64::from(SLOTS));
    let passes = (passes_until(previous) + 1..=passes_until(now)).take(SLOTS.into());
    passes.filter_map(|pass| u16::try_from(pass % u64::from(SLOTS)).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_slot_gets_a_full_pass_once_per_period() {
        let (interval_ms, mut passes) = (600_000, vec![0; usize::from(SLOTS)]);
        for round in 0..millis(FULL_PASS_PERIOD) / interval_ms {
            let [previous, now] =
                [round, round + 1].map(|round| Hlc::from_millis((1 << 40) + round * interval_ms));
            let slots = slots_due_for_full_pass(previous, now);
            assert!(slots.len() <= 17, "{slots:?}");
            slots.iter().for_each(|slot| passes[usize::from(slot)] += 1);
        }
        assert!(
            passes.iter().all(|count| *count >= 1) && passes.iter().sum::<usize>() <= usize::from(SLOTS) + 1
        );
    }
}
