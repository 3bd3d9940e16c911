//! The timer table of the control plane: the next deadline of each background task.

use std::time::Duration;

use strum::VariantArray;

use crate::time::MonoMicros;

/// The delay of [`Timers::schedule_soon`]. It lets a task process all inputs that arrive during the delay in
/// a single run.
const BATCH_WINDOW: Duration = Duration::from_millis(2);
/// Minimum delay between two runs of a task. Without it, a task that is always due would run in an endless
/// loop, because one step of the control plane runs tasks until none is due, and uses the same value of the
/// current time throughout.
const RESCHEDULE_DELAY_MIN: Duration = Duration::from_millis(1);

/// A background task of the control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub(super) enum Task {
    /// Cluster bootstrap.
    Bootstrap,
    /// Compares this node's clock with its peers' clocks. Tasks that are due run in the order of this enum,
    /// so this one runs before the tasks below, which rely on the clock.
    CompareClocks,
    Gossip,
    /// Delivers and expires hints.
    Hints,
    /// Anti-entropy.
    Repair,
    Datacenters,
    /// Anti-entropy is throttled by delaying the results of its storage jobs. This task delivers those
    /// results once the delay has passed.
    ReleaseRepairResults,
    /// The expiry sweeper.
    Sweep,
    Evict,
    TombstoneGc,
    /// Computes the retention floor: the timestamp of the oldest data that this node holds for other nodes,
    /// for example in hints. Tombstone GC must not advance past it.
    RetentionFloor,
    /// Tracks how long members have been down, so that those that stay down for too long can be marked as
    /// expired.
    MemberExpiry,
    /// Updates this node's key counts.
    CountKeys,
    /// Salvage of corrupt files.
    Salvage,
    /// Reclaims space on a full disk.
    ReclaimSpace,
    /// Ring transitions (rebalancing).
    RingTransition,
    /// Polls for changed keys, in order to invalidate client-side caches.
    PollChangedKeys,
}

/// The next deadline of each task, in the order of [`Task`].
#[derive(Debug)]
pub(super) struct Timers(Vec<(Task, MonoMicros)>);

impl Timers {
    /// Schedules every task for `now`.
    pub(super) fn new(now: MonoMicros) -> Timers {
        Timers(Task::VARIANTS.iter().map(|&task| (task, now)).collect())
    }

    pub(super) fn next_due_task(&self, now: MonoMicros) -> Option<Task> {
        self.0.iter().find(|(_, deadline)| *deadline <= now).map(|(task, _)| *task)
    }

    /// The earliest deadline of any task.
    pub(super) fn next_deadline(&self) -> MonoMicros {
        self.0.iter().map(|(_, deadline)| *deadline).min().unwrap_or(MonoMicros(u64::MAX))
    }

    /// Reschedules `task`, which ran at `now`, for `deadline`.
    pub(super) fn reschedule(&mut self, task: Task, deadline: MonoMicros, now: MonoMicros) {
        *self.deadline_mut(task) = deadline.max(now + RESCHEDULE_DELAY_MIN);
    }

    /// Schedules `task` for `deadline`, unless it is already due earlier.
    pub(super) fn schedule(&mut self, task: Task, deadline: MonoMicros) {
        let current_deadline = self.deadline_mut(task);
        *current_deadline = deadline.min(*current_deadline);
    }

    /// Schedules `task` to run after a short delay, so that it can handle any further inputs in the same run.
    pub(super) fn schedule_soon(&mut self, task: Task, now: MonoMicros) {
        self.schedule(task, now + BATCH_WINDOW);
    }

    fn deadline_mut(&mut self, task: Task) -> &mut MonoMicros {
        &mut self.0.iter_mut().find(|(other, _)| *other == task).expect("every task has a deadline").1
    }
}
