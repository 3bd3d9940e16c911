//! Schedules the scans of the slots that this node does not replicate. A scan deletes
//! [orphaned rows](crate::tombstone_gc::retention), and computes the retention floor from the rest.
//!
//! Scans are rare, except after a ring transition: the new replicas then have every row that this node received
//! before it set its fence, so the slots that it has given away are deleted at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gyre_storage::{Hlc, StorageError};

use super::timers::Task;
use super::{Control, ControlContext, ControlEffect, NEVER, StorageJob, ok_or_log};
use crate::time::{MonoMicros, millis};
use crate::tombstone_gc::is_fully_repaired;
use crate::tombstone_gc::retention::NodeAndActor;

/// The number of periodic scans per `tombstone-grace`.
const SCANS_PER_GRACE_PERIOD: u32 = 24;
/// How often the node checks whether a scan is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Without a ring transition, orphaned rows are deleted once they are older than `tombstone-grace` divided by this.
const ORPHAN_AGE_DIVISOR: u32 = 2;
/// Rows from before a fence are kept for this many request timeouts, within which a coordinator may ask for a hint.
const FENCE_AGE_TIMEOUTS: u32 = 2;
/// If rows from before the fence remain, the next scan follows after this delay plus the duration of the last one.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The schedule of the scans.
#[derive(Debug, Default)]
pub(super) struct OrphanCleanup {
    running: Option<Scan>,
    next_scan_at: MonoMicros,
    /// The `fenced_at` of the last scan.
    scanned_fence: Option<Hlc>,
}

#[derive(Debug)]
struct Scan {
    /// The fence before which all orphaned rows are deleted.
    fenced_at: Option<Hlc>,
    /// A node that may lack data publishes no floor.
    has_complete_data: bool,
    is_canceled: Arc<AtomicBool>,
}

impl OrphanCleanup {
    /// Cancels the running scan, because its ring is outdated.
    pub(super) fn on_plan_changed(&self) {
        self.running.iter().for_each(|scan| scan.is_canceled.store(true, Ordering::Release));
    }
}

impl Control {
    /// Starts a scan if one is due. Returns the time of the next check.
    pub(super) fn update_retention_floor(&mut self, context: &ControlContext) -> MonoMicros {
        let (node, now) = (self.options.node, context.now.mono);
        let (fenced_at, cleanup) = (self.settled_fence(context), &self.orphan_cleanup);
        let has_complete_data =
            || is_fully_repaired(self.repair.verified_times(), &self.ring, &self.expired_members, node);
        let is_due = || {
            fenced_at > cleanup.scanned_fence
                || now >= cleanup.next_scan_at && (fenced_at.is_some() || has_complete_data())
        };
        if !self.can_run_gc(context) || !is_due() {
            return now + CHECK_INTERVAL;
        }
        let scan = Scan { fenced_at, has_complete_data: has_complete_data(), is_canceled: Arc::default() };
        let hlc = self.clock.mark(context.now.wall);
        let orphan_age_ms = millis(context.settings.tombstone_grace / ORPHAN_AGE_DIVISOR);
        self.effects.push(ControlEffect::Job(StorageJob::ComputeRetentionFloor {
            ring: Arc::clone(&self.ring),
            holder: NodeAndActor { node, actor: self.options.actor.clone() },
            hlc,
            delete_before: Hlc::from_millis(hlc.millis().saturating_sub(orphan_age_ms))
                .max(fenced_at.unwrap_or_default()),
            is_canceled: Arc::clone(&scan.is_canceled),
        }));
        self.orphan_cleanup.running = Some(scan);
        NEVER
    }

    /// When this node set its fence, if no ring transition or older request is in progress. A node that was replaced
    /// while it was down has handed nothing off, so it keeps its rows.
    fn settled_fence(&self, context: &ControlContext) -> Option<Hlc> {
        let (plan, progress) = (&self.topology.as_ref()?.plan, self.transition.progress());
        let is_settled = plan.transition.is_none()
            && plan.epoch == progress.epoch
            && self.ring.contains(self.options.node);
        let age_ms_min = millis(self.options.request_timeout * FENCE_AGE_TIMEOUTS);
        progress.fenced_at.filter(|at| is_settled && at.millis() + age_ms_min <= context.now.wall.0)
    }

    /// Handles the result of a scan that has run for `elapsed`.
    pub(super) fn on_orphans_scanned(
        &mut self,
        context: &ControlContext,
        floor: Result<Hlc, StorageError>,
        elapsed: Duration,
    ) {
        let (scan, now) = (self.orphan_cleanup.running.take().expect("a scan was running"), context.now.mono);
        self.timers.schedule(Task::RetentionFloor, now + CHECK_INTERVAL);
        if scan.is_canceled.load(Ordering::Acquire) {
            return self.pass_ring_to_repair(context);
        }
        let floor = ok_or_log(floor, "scan the data held for other nodes", &mut self.effects);
        self.retention_floor = floor.filter(|_| scan.has_complete_data).unwrap_or(self.retention_floor);
        let mut interval = context.settings.tombstone_grace / SCANS_PER_GRACE_PERIOD;
        if floor < scan.fenced_at || !scan.has_complete_data {
            interval = interval.min(RETRY_DELAY + elapsed);
        }
        self.orphan_cleanup.next_scan_at = now + interval;
        if scan.fenced_at > std::mem::replace(&mut self.orphan_cleanup.scanned_fence, scan.fenced_at) {
            self.effects.push(ControlEffect::OrphansDeleted);
        }
        self.timers.schedule_soon(Task::TombstoneGc, now);
    }

    /// Passes the current ring to anti-entropy, unless a canceled scan is still running. That scan could delete the rows
    /// that anti-entropy copies into this node's new slots.
    pub(super) fn pass_ring_to_repair(&mut self, context: &ControlContext) {
        if self.orphan_cleanup.running.as_ref().is_some_and(|scan| scan.is_canceled.load(Ordering::Acquire)) {
            return;
        }
        let ring = Arc::clone(&self.ring);
        self.with_repair(context, |repair, now, _, core_effects| {
            repair.set_ring(now, Arc::clone(&ring), core_effects);
        });
        ring.members().iter().for_each(|member| self.on_peer_changed(context, *member));
    }
}
