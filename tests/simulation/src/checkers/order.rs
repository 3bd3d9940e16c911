//! Checks that sufficiently separated writes are ordered in real time. While most wall clocks are within the
//! allowed drift of each other, a write that ended before another started has the lower version. An
//! overwritten or deleted value is therefore never resurrected (invariant 4 of `docs/simulation.md`),
//! whatever faults occur between the two writes.

use gyre_storage::Version;

use crate::history::Operation;
use crate::queue::{Micros, SECOND};

/// The required separation. It covers two clocks that are each off by half the allowed drift, in opposite
/// directions. It also covers a restart, after which a clock resumes from its persisted upper bound, which is
/// ahead of both.
const SEPARATION: Micros = 2 * SECOND;
/// The required separation if some clocks are wrong. A node's time may then be off by the allowed drift once
/// more, and nodes also accept timestamps that are that much further ahead.
const SEPARATION_WITH_WRONG_CLOCKS: Micros = 4 * SECOND;

/// The end times of the writes to a key, each with the greatest version up to that time.
#[derive(Default)]
pub(crate) struct OrderChecker(Vec<(Micros, Version)>);

impl OrderChecker {
    /// Records that a write of `version` has ended, with any outcome.
    pub(crate) fn record_end(&mut self, at: Micros, version: Version) {
        let greatest = self.0.last().map_or(version, |(_, greatest)| version.max(*greatest));
        self.0.push((at, greatest));
    }

    /// Whether an earlier write supersedes this acknowledged write.
    pub(crate) fn is_superseded(
        &self,
        operation: &Operation,
        version: Version,
        clocks_are_close: bool,
    ) -> bool {
        let separation = if clocks_are_close { SEPARATION } else { SEPARATION_WITH_WRONG_CLOCKS };
        let before = operation.started_at.unwrap_or_default().saturating_sub(separation);
        let earlier = self.0.partition_point(|(at, _)| *at < before);
        earlier
            .checked_sub(1)
            .and_then(|last| self.0.get(last))
            .is_some_and(|(_, greatest)| *greatest > version)
    }
}
