//! Store maintenance: counts keys, salvages corrupt files, and reclaims space on a full disk.
//!
//! Each periodic task returns the time of its next run. A task that has started a job returns `NEVER`, and is
//! scheduled again when the job completes.

use std::time::Duration;

use gyre_storage::{SlotSet, StorageError};

use super::timers::Task;
use super::{Control, ControlContext, ControlEffect, ControlEvent, NEVER, StorageJob, ok_or_log};
use crate::time::MonoMicros;

/// Interval between checks for corrupt files and for a full disk.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a failed salvage is retried.
const SALVAGE_RETRY_DELAY: Duration = Duration::from_secs(600);

/// Number of keys that one counting step scans. The store keeps a count of the keys in each slot, and a
/// background scan brings these counts up to date in small steps. One step takes a few milliseconds.
const KEYS_PER_COUNTING_STEP: usize = 4_096;
/// After a counting step, the scan pauses for the step's duration multiplied by a *pause factor*. This is the
/// pause factor while the node is idle.
const PAUSE_FACTOR_IDLE: u32 = 1;
/// A node is idle if it has received no writes and at most this many commands since the previous step.
const IDLE_COMMANDS_MAX: u64 = 64;
/// The pause factor while the node is busy and the row cache's key filter is still being built. The
/// key filter is a Bloom filter that identifies absent keys without a disk read.
const PAUSE_FACTOR_WARMUP: u32 = 4;
/// The pause factor at all other times. It limits counting to 2%
/// of the time. Counting faster would waste CPU time, because the writes soon make most of the recomputed
/// counts stale again.
const PAUSE_FACTOR_BUSY: u32 = 49;
/// Delay before the next step if no keys remain to be counted, or if the step failed.
const COUNTING_IDLE_PAUSE: Duration = Duration::from_millis(500);

/// State of the maintenance tasks.
#[derive(Default)]
pub(super) struct Maintenance {
    /// The total numbers of committed rows and of client commands when the last counting step ended.
    activity_at_last_count: (u64, u64),
    /// Total number of commits that the store had made at the start of the last compaction that was run to
    /// reclaim space. `None` if that compaction failed, or if the disk has had free space since then.
    commits_at_compaction: Option<u64>,
}

impl Control {
    /// Starts a step of counting the keys in each slot. After the node has started, the steps scan all keys,
    /// which also builds the row cache's key filter. Later steps only recount the slots whose counts are
    /// stale ([`gyre_storage::Store::recount_step`]).
    pub(super) fn count_keys(&mut self, context: &ControlContext) -> MonoMicros {
        self.effects.push(ControlEffect::Job(StorageJob::CountKeys {
            now: context.now.wall,
            keys_max: KEYS_PER_COUNTING_STEP,
        }));
        NEVER
    }

    /// Handles the result of a counting step that ran for `elapsed`. `has_more` says whether more keys remain
    /// to be counted.
    pub(super) fn on_keys_counted(
        &mut self,
        context: &ControlContext,
        has_more: Result<bool, StorageError>,
        elapsed: Duration,
    ) {
        let activity = (self.store.rows_committed(), context.foreground.commands);
        let (rows, commands) = std::mem::replace(&mut self.maintenance.activity_at_last_count, activity);
        let is_idle = rows == activity.0 && activity.1.saturating_sub(commands) <= IDLE_COMMANDS_MAX;
        let pause_factor = match (is_idle, self.store.is_filling_filter()) {
            (true, _) => PAUSE_FACTOR_IDLE,
            (false, true) => PAUSE_FACTOR_WARMUP,
            (false, false) => PAUSE_FACTOR_BUSY,
        };
        let has_more = ok_or_log(has_more, "count keys", &mut self.effects).unwrap_or(false);
        self.timers.schedule(
            Task::CountKeys,
            context.now.mono + if has_more { elapsed * pause_factor } else { COUNTING_IDLE_PAUSE },
        );
    }

    /// Starts salvage as soon as corruption is detected. Salvage replaces the corrupt files with new ones
    /// that hold all data that can still be read. The affected slots are marked for repair, so anti-entropy
    /// restores the lost rows.
    pub(super) fn salvage_if_needed(&mut self, context: &ControlContext) -> MonoMicros {
        if !self.store.corruption_stats().needs_salvage {
            return context.now.mono + CHECK_INTERVAL;
        }
        self.effects.push(ControlEffect::Log(ControlEvent::CorruptionDetected));
        self.effects
            .push(ControlEffect::Job(StorageJob::Salvage { has_replicas: self.has_other_replicas() }));
        NEVER
    }

    /// Handles the result of salvage. `affected_slots` holds the slots that may have lost rows.
    pub(super) fn on_salvaged(
        &mut self,
        context: &ControlContext,
        affected_slots: Result<SlotSet, StorageError>,
    ) {
        let delay = if affected_slots.is_ok() { CHECK_INTERVAL } else { SALVAGE_RETRY_DELAY };
        self.timers.schedule(Task::Salvage, context.now.mono + delay);
        let affected_slots = affected_slots.map(|slots| slots.len());
        self.effects.push(ControlEffect::Log(ControlEvent::Salvaged {
            affected_slots,
            has_replicas: self.has_other_replicas(),
        }));
    }

    /// Reclaims the space of deleted data on a full disk. That needs an explicit compaction: RocksDB starts
    /// one by itself only after it has written new files, which it cannot do on a full disk.
    pub(super) fn reclaim_space(&mut self, context: &ControlContext) -> MonoMicros {
        // Compact once when the disk becomes full, because data may have been deleted just before. After
        // that, compact again only if there have been new commits, which may have deleted more data.
        let commits = Some(self.store.commits());
        if !self.store.is_full() {
            self.maintenance.commits_at_compaction = None;
        } else if self.maintenance.commits_at_compaction != commits {
            self.maintenance.commits_at_compaction = commits;
            self.effects.push(ControlEffect::Job(StorageJob::Compact));
            return NEVER;
        }
        context.now.mono + CHECK_INTERVAL
    }

    /// Handles the result of a compaction that ran for `elapsed`.
    pub(super) fn on_compacted(
        &mut self,
        context: &ControlContext,
        result: Result<(), StorageError>,
        elapsed: Duration,
    ) {
        if ok_or_log(result, "reclaim the space of deleted data", &mut self.effects).is_none() {
            self.maintenance.commits_at_compaction = None;
        }
        // Pause for as long as the compaction took, so that compactions leave disk bandwidth for reads.
        self.timers.schedule(Task::ReclaimSpace, context.now.mono + elapsed.max(CHECK_INTERVAL));
    }

    /// Whether other nodes have replicas of this node's data. Checking slot 0 is enough, because all slots
    /// have the same number of replicas.
    fn has_other_replicas(&self) -> bool {
        self.ring.replicas(0).len() > 1
    }
}
