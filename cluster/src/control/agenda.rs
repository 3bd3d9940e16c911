//! The timer table of the control plane: the next deadline of each background task.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::time::MonoMicros;

/// Results that arrive within this window are processed as one batch.
const TOGETHER: Duration = Duration::from_millis(2);
/// Minimum delay between two runs of a task. Without it, a task that is always due would never let time
/// advance.
const AGAIN_MIN: Duration = Duration::from_millis(1);

/// A background task of the control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    /// Cluster bootstrap.
    Forming,
    /// Clock comparison. Runs ahead of the tasks below, which depend on the time.
    Clocks,
    Gossip,
    Hints,
    Repair,
    /// Releases anti-entropy results that were delayed for throttling.
    Resting,
    Sweep,
    Evict,
    Purge,
    /// Computes the retention floor: the age of the oldest data that this node holds for other nodes.
    Kept,
    Absences,
    /// Key counting.
    Count,
    /// Salvage of corrupt files.
    Mend,
    /// Reclaiming space on a full disk.
    Reclaim,
    /// Ring transitions (rebalancing).
    Ring,
    /// Invalidation of client-side caches.
    Tracking,
}

/// The next deadline of each task.
#[derive(Debug)]
pub(super) struct Agenda(BTreeMap<Part, MonoMicros>);

impl Agenda {
    /// Schedules every task for `now`.
    pub(super) fn new(now: MonoMicros) -> Agenda {
        let parts = [
            Part::Forming,
            Part::Clocks,
            Part::Gossip,
            Part::Hints,
            Part::Repair,
            Part::Resting,
            Part::Sweep,
            Part::Evict,
            Part::Purge,
            Part::Kept,
            Part::Absences,
            Part::Count,
            Part::Mend,
            Part::Reclaim,
            Part::Ring,
            Part::Tracking,
        ];
        Agenda(parts.map(|part| (part, now)).into())
    }

    pub(super) fn due(&self, now: MonoMicros) -> Option<Part> {
        self.0.iter().find(|(_, at)| **at <= now).map(|(part, _)| *part)
    }

    /// The earliest deadline of any task.
    pub(super) fn next(&self) -> MonoMicros {
        self.0.values().copied().min().unwrap_or(MonoMicros(u64::MAX))
    }

    /// Reschedules `task`, which ran at `now`, for `deadline`.
    pub(super) fn again(&mut self, part: Part, at: MonoMicros, now: MonoMicros) {
        self.0.insert(part, at.max(now + AGAIN_MIN));
    }

    /// Schedules `task` for `deadline`, unless it is already due earlier.
    pub(super) fn at(&mut self, part: Part, at: MonoMicros) {
        let due = self.0.entry(part).or_insert(at);
        *due = at.min(*due);
    }

    /// Schedules `task` after a short batching delay, since more input for it may follow.
    pub(super) fn soon(&mut self, part: Part, now: MonoMicros) {
        self.at(part, now + TOGETHER);
    }
}
