//! Store maintenance: counts keys, salvages corrupt files, and reclaims space on a full disk.

use std::time::Duration;

use gyre_storage::{SlotSet, StorageError};

use super::agenda::Part;
use super::{Control, Effect, Here, Job, NEVER, News, or_news};
use crate::time::MonoMicros;

/// Interval between checks for corruption and for a full disk.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Delay before a failed salvage is retried.
const MEND_AGAIN_AFTER: Duration = Duration::from_secs(600);

/// Keys counted per step: a few milliseconds of work.
const STEP_KEYS: usize = 4_096;
/// Pause after a step, as a multiple of its duration, while there are no writes.
const REST: u32 = 1;
/// The pause under writes, while the row cache is still learning which keys exist.
const REST_LEARNING: u32 = 4;
/// The pause under writes once all keys are known. It is long because most new counts soon become stale
/// again.
const REST_BUSY: u32 = 49;
/// Delay before the next step if no count was stale, or if the step failed.
const PAUSE: Duration = Duration::from_millis(500);

/// State of the maintenance tasks.
#[derive(Default)]
pub(super) struct Upkeep {
    /// Number of rows committed at the last counting step.
    rows_counted: u64,
    /// Number of commits at the last full compaction; `None` if the disk has had free space since.
    merged_at: Option<u64>,
}

impl Control {
    /// Counts keys. After a start it counts all of them, which also teaches the row cache which keys exist.
    /// Later it only refreshes stale counts ([`gyre_storage::Store::settle_counts`]).
    pub(super) fn count_keys(here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        effects.push(Effect::Job(Job::Count { now: here.now.wall, keys: STEP_KEYS }));
        NEVER
    }

    /// Handles a counting step that ran for `elapsed`. `has_more` is `Ok(false)` if no count was stale.
    pub(super) fn keys_counted(
        &mut self,
        here: &Here,
        are_more: Result<bool, StorageError>,
        took: Duration,
        effects: &mut Vec<Effect>,
    ) {
        let rows = self.store.rows_committed();
        let is_quiet = std::mem::replace(&mut self.upkeep.rows_counted, rows) == rows;
        let rest = match (is_quiet, self.store.knows_all_keys()) {
            (true, _) => REST,
            (false, false) => REST_LEARNING,
            (false, true) => REST_BUSY,
        };
        let are_more = or_news(are_more, "count keys", effects).unwrap_or(false);
        self.agenda.at(Part::Count, here.now.mono + if are_more { took * rest } else { PAUSE });
    }

    /// Starts salvage as soon as corruption is detected: the readable data replaces the corrupt files. The
    /// affected slots are marked for repair, so anti-entropy restores the lost rows.
    pub(super) fn mend(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        if !self.store.damage().is_waiting {
            return here.now.mono + LOOK_EVERY;
        }
        effects.push(Effect::News(News::Damaged));
        effects.push(Effect::Job(Job::Mend { has_replicas: self.has_replicas() }));
        NEVER
    }

    /// Handles the result of salvage. `lost` holds the slots that may have lost rows.
    pub(super) fn mended(
        &mut self,
        here: &Here,
        lost: Result<SlotSet, StorageError>,
        effects: &mut Vec<Effect>,
    ) {
        let again = if lost.is_ok() { LOOK_EVERY } else { MEND_AGAIN_AFTER };
        self.agenda.at(Part::Mend, here.now.mono + again);
        let lost = lost.map(|slots| slots.len());
        effects.push(Effect::News(News::Mended { lost, has_replicas: self.has_replicas() }));
    }

    /// Reclaims the space of deleted data on a full disk. RocksDB compacts only when new files arrive, and on
    /// a full disk none do.
    pub(super) fn reclaim(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        // Always compact once, to cover deletions made just before the disk filled up.
        let commits = Some(self.store.commits());
        if !self.store.is_full() {
            self.upkeep.merged_at = None;
        } else if self.upkeep.merged_at != commits {
            self.upkeep.merged_at = commits;
            effects.push(Effect::Job(Job::Compact));
            return NEVER;
        }
        here.now.mono + LOOK_EVERY
    }

    /// Handles a compaction that ran for `elapsed`.
    pub(super) fn reclaimed(
        &mut self,
        here: &Here,
        result: Result<(), StorageError>,
        took: Duration,
        effects: &mut Vec<Effect>,
    ) {
        if or_news(result, "reclaim the space of deleted data", effects).is_none() {
            self.upkeep.merged_at = None;
        }
        // Pause for as long as the compaction took, to leave capacity for reads.
        self.agenda.at(Part::Reclaim, here.now.mono + took.max(LOOK_EVERY));
    }

    /// Whether this node's data has other replicas. All slots have the same number of replicas.
    fn has_replicas(&self) -> bool {
        self.ring.replicas(0).len() > 1
    }
}
