//! Keeping the store in order: keys are counted, damaged files mended, and space is freed on a full disk.

use std::time::Duration;

use gyre_storage::{SlotSet, StorageError};

use super::agenda::Part;
use super::{Control, Effect, Here, Job, NEVER, News, or_news};
use crate::time::MonoMicros;

/// How often it is looked whether damage was met, or the disk is full.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long damage that could not be mended is left alone.
const MEND_AGAIN_AFTER: Duration = Duration::from_secs(600);

/// Keys counted in a step: a few milliseconds of work.
const STEP_KEYS: usize = 4_096;
/// How long to rest after a step, in times of the step, while nothing is written.
const REST: u32 = 1;
/// While something is, and keys are still to be learnt.
const REST_LEARNING: u32 = 4;
/// While something is, and all are known: most of what is counted then is soon in doubt again.
const REST_BUSY: u32 = 49;
/// How soon to look again when nothing was in doubt, or it could not be read.
const PAUSE: Duration = Duration::from_millis(500);

/// What is remembered for it.
#[derive(Default)]
pub(super) struct Upkeep {
    /// Rows committed when keys were counted last.
    rows_counted: u64,
    /// Commits when all files were merged last; `None` if there was room since.
    merged_at: Option<u64>,
}

impl Control {
    /// Counts keys: all of them after a start, when the row cache also learns which there are, and later those whose number is in
    /// doubt ([`gyre_storage::Store::settle_counts`]).
    pub(super) fn count_keys(here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        effects.push(Effect::Job(Job::Count { now: here.now.wall, keys: STEP_KEYS }));
        NEVER
    }

    /// Some were counted, which `took` so long. Answers whether there are more: `Ok(false)` if none was in doubt.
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

    /// As soon as damage was met on the disk, a copy of all that can be read takes the place of its files. Repair brings back
    /// what was lost, since the slots are marked.
    pub(super) fn mend(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        if !self.store.damage().is_waiting {
            return here.now.mono + LOOK_EVERY;
        }
        effects.push(Effect::News(News::Damaged));
        effects.push(Effect::Job(Job::Mend { has_replicas: self.has_replicas() }));
        NEVER
    }

    /// It was tried. Answers of which slots rows may be lost.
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

    /// Frees the space of what was deleted on a full disk: RocksDB merges files as others come, and none do.
    pub(super) fn reclaim(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        // What was deleted just before the disk was found full counts as well: it is merged once in any case.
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

    /// That has ended, and `took` so long.
    pub(super) fn reclaimed(
        &mut self,
        here: &Here,
        result: Result<(), StorageError>,
        took: Duration,
        effects: &mut Vec<Effect>,
    ) {
        if or_news(result, "free what was deleted", effects).is_none() {
            self.upkeep.merged_at = None;
        }
        // As much rest as work, for those who read.
        self.agenda.at(Part::Reclaim, here.now.mono + took.max(LOOK_EVERY));
    }

    /// Whether other nodes keep what this one does. All slots have as many replicas.
    fn has_replicas(&self) -> bool {
        self.ring.replicas(0).len() > 1
    }
}
