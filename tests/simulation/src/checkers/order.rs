//! Checks that the versions of two writes follow their real-time order, provided that the writes are far
//! enough apart in time. As long as most wall clocks are within the allowed skew (`max-clock-skew`) of each
//! other, a write that ended at least [`SEPARATION`] before another one started must have the lower version.
//! An overwritten or deleted value is therefore never resurrected (invariant 4 of `docs/simulation.md`),
//! whatever faults occur between the two writes.

use gyre_storage::Version;

use crate::history::Operation;
use crate::queue::{Micros, SECOND};

/// The minimum time between two writes for the check to apply. It allows for two clocks that are each off by
/// half the allowed skew, in opposite directions. It also allows for a restart, after which a node's hybrid
/// logical clock resumes from its persisted upper bound, and can thus be ahead of both wall clocks.
const SEPARATION: Micros = 2 * SECOND;
/// Replaces [`SEPARATION`] if some clocks are wrong. It is longer for two reasons. The time that a node uses
/// may then be further from the true time, and nodes may accept timestamps from their peers that are further
/// in the future. Each of these two effects can add an error as large as the allowed skew.
const SEPARATION_WITH_WRONG_CLOCKS: Micros = 4 * SECOND;

/// The end times of the writes to a key, each with the greatest version among the writes that had ended by
/// that time.
#[derive(Default)]
pub(crate) struct OrderChecker(Vec<(Micros, Version)>);

impl OrderChecker {
    /// Records that a write of `version` has ended at the time `at`, with any outcome.
    pub(crate) fn record_end(&mut self, at: Micros, version: Version) {
        let greatest_version =
            self.0.last().map_or(version, |(_, greatest_version)| version.max(*greatest_version));
        self.0.push((at, greatest_version));
    }

    /// Whether `operation`, an acknowledged write of `version`, has a lower version than a write that ended
    /// at least the required separation before `operation` started.
    pub(crate) fn is_superseded(
        &self,
        operation: &Operation,
        version: Version,
        clocks_are_close: bool,
    ) -> bool {
        let separation = if clocks_are_close { SEPARATION } else { SEPARATION_WITH_WRONG_CLOCKS };
        let cutoff = operation.started_at.unwrap_or_default().saturating_sub(separation);
        let earlier_write_count = self.0.partition_point(|(at, _)| *at < cutoff);
        earlier_write_count
            .checked_sub(1)
            .and_then(|last_index| self.0.get(last_index))
            .is_some_and(|(_, greatest_version)| *greatest_version > version)
    }
}
