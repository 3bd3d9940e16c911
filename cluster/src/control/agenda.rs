//! When each part of the control plane goes on by itself.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::time::MonoMicros;

/// Results that come within this time are looked at together.
const TOGETHER: Duration = Duration::from_millis(2);
/// No part goes on by itself more often: one that kept itself busy would never let time pass.
const AGAIN_MIN: Duration = Duration::from_millis(1);

/// Something that goes on by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    /// Becoming part of a cluster.
    Forming,
    /// First: the others go by the time.
    Clocks,
    Gossip,
    Hints,
    Repair,
    /// Results of repair that were held back.
    Resting,
    Sweep,
    Evict,
    Purge,
    /// What this node keeps for others.
    Kept,
    Absences,
    /// Keys are counted.
    Count,
    /// Damaged files are mended.
    Mend,
    /// Space is freed.
    Reclaim,
    /// The ring changes.
    Ring,
    /// Clients keep copies.
    Tracking,
}

/// See the [module](self).
#[derive(Debug)]
pub(super) struct Agenda(BTreeMap<Part, MonoMicros>);

impl Agenda {
    /// All begin at `now`.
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

    /// The earliest moment at which one will be.
    pub(super) fn next(&self) -> MonoMicros {
        self.0.values().copied().min().unwrap_or(MonoMicros(u64::MAX))
    }

    /// `part` has gone on at `now`, and wants to again at `at`.
    pub(super) fn again(&mut self, part: Part, at: MonoMicros, now: MonoMicros) {
        self.0.insert(part, at.max(now + AGAIN_MIN));
    }

    /// `part` is to go on at `at`, if it does not before.
    pub(super) fn at(&mut self, part: Part, at: MonoMicros) {
        let due = self.0.entry(part).or_insert(at);
        *due = at.min(*due);
    }

    /// Something has come for `part`, and more may.
    pub(super) fn soon(&mut self, part: Part, now: MonoMicros) {
        self.at(part, now + TOGETHER);
    }
}
