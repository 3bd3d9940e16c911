//! Drives replica synchronization: hinted handoff and anti-entropy.

use std::collections::BTreeMap;
use std::time::Duration;

use gyre_storage::{HintStats, Hlc, SlotSet};

use super::timers::Task;
use super::{
    Control, ControlContext, ControlEffect, ControlEvent, JobResult, NEVER, StorageJob, ok_or_log, send,
};
use crate::gossip::HintTargetSet;
use crate::hints::{REPLAY_RATE_MIN, ReplayEffect};
use crate::message::Message;
use crate::node::NodeId;
use crate::repair::{Repair, RepairEffect, RepairMode};
use crate::time::MonoMicros;
use crate::transition::STREAMING_RATE_MIN;
use crate::wire::Malformed;

/// If an anti-entropy step takes at least `THROTTLE_THRESHOLD` while clients are slow, its result is held back for the
/// step's duration multiplied by this factor. That delays the next step, so that long anti-entropy sessions leave CPU
/// time for clients. The rate limit in [`Repair`] does not cover the hashing of keys.
const THROTTLE_FACTOR: u32 = 4;
/// An anti-entropy step that takes less time than this is not throttled.
const THROTTLE_THRESHOLD: Duration = Duration::from_millis(2);
/// The hint window (how long hints are kept for a node that is down) is capped at `tombstone-grace` divided
/// by this number, because tombstone GC cannot remove tombstones that are newer than an undelivered hint.
const HINT_WINDOW_DIVISOR: u32 = 2;
/// Maximum number of hints in one effect. Several batches are in flight, so that reading overlaps with sending.
const REPLAY_BATCH_HINTS: usize = 256;

impl Control {
    /// Advances hint replay: the delivery of missed writes to the nodes for which this node holds hints.
    /// Returns the time at which hint replay should next run.
    pub(super) fn replay_hints(&mut self, context: &ControlContext) -> MonoMicros {
        let settings = &context.settings;
        let window = settings.hint_window.min(settings.tombstone_grace / HINT_WINDOW_DIVISOR);
        self.pacer.update(context.now.mono, context.foreground);
        self.hints.set_limits(self.pacer.rate(REPLAY_RATE_MIN, settings.hint_rate), window);
        let mut core_effects = Vec::new();
        let stats = self.store.hint_stats();
        self.announce_hint_targets(context, &stats);
        self.hints.step(context.now, &stats, &mut core_effects);
        let mut batches = BTreeMap::<NodeId, Vec<_>>::new();
        for effect in core_effects {
            self.effects.push(match effect {
                ReplayEffect::ReadPage { target, after, limit } => {
                    ControlEffect::Job(StorageJob::ReadHints { target, after, limit })
                }
                ReplayEffect::Replay { target, hint } => {
                    let batch = batches.entry(target).or_default();
                    batch.push(hint);
                    if batch.len() < REPLAY_BATCH_HINTS {
                        continue;
                    }
                    ControlEffect::ReplayHints { target, hints: std::mem::take(batch) }
                }
                ReplayEffect::DeleteHints { target, delivered } => {
                    ControlEffect::Job(StorageJob::DeleteHints { target, replayed: delivered })
                }
                ReplayEffect::ExpireHints { pass, cutoff: older_than, limit } => {
                    ControlEffect::Job(StorageJob::ExpireHints { pass, older_than, limit })
                }
                ReplayEffect::ResumeStoringHints { target } => {
                    self.store.set_hints_disabled(target.0, false);
                    continue;
                }
                ReplayEffect::StopStoringHints { target } => {
                    self.store.set_hints_disabled(target.0, true);
                    ControlEffect::Log(ControlEvent::HintWindowExceeded(target))
                }
            });
        }
        let partial_batches = batches.into_iter().filter(|(_, hints)| !hints.is_empty());
        self.effects
            .extend(partial_batches.map(|(target, hints)| ControlEffect::ReplayHints { target, hints }));
        context.now.mono + self.hints.next_step_delay()
    }

    /// The *hint targets* are the nodes for which this node holds hints. If that set has changed, notifies
    /// this node's coordinators (one per worker) and its peers immediately. Coordinators need to know the
    /// hint targets for reads, because a hint target may have missed writes that this node has stored.
    fn announce_hint_targets(&mut self, context: &ControlContext, stats: &[HintStats]) {
        let hint_targets = HintTargetSet::new(stats.iter().map(|stats| NodeId(stats.target)));
        if hint_targets != self.hint_targets {
            self.hint_targets.clone_from(&hint_targets);
            self.effects.push(ControlEffect::HintTargets { holder: self.options.node, hint_targets });
            self.announce_node_state(context);
        }
    }

    /// Handles a completed hint job.
    pub(super) fn on_hint_job_done(&mut self, context: &ControlContext, job_result: JobResult) {
        let now = context.now.mono;
        match job_result {
            JobResult::HintsRead(target, hints) => {
                self.hints.on_page(now, target, ok_or_log(hints, "read hints", &mut self.effects));
            }
            JobResult::HintsDeleted(target, result) => {
                ok_or_log(result, "remove hints", &mut self.effects);
                self.hints.on_hints_deleted(target);
            }
            JobResult::HintsExpired(pass) => {
                let pass = ok_or_log(pass, "remove expired hints", &mut self.effects);
                self.hints.on_expiry_step(now, pass.flatten());
            }
            _ => {}
        }
        self.timers.schedule_soon(Task::Hints, now);
    }

    /// Advances anti-entropy, and returns the time at which it should next run.
    pub(super) fn run_repair(&mut self, context: &ControlContext) -> MonoMicros {
        let settings = context.settings;
        let is_in_transition =
            self.topology.as_ref().is_some_and(|topology| topology.plan.transition.is_some());
        self.pacer.update(context.now.mono, context.foreground);
        let rate = if is_in_transition {
            self.pacer.rate(STREAMING_RATE_MIN, settings.streaming_rate)
        } else {
            settings.repair_rate
        };
        self.with_repair(context, |repair, now, hlc, core_effects| {
            repair.set_limits(now, settings.repair_interval, rate);
            repair.tick(now, hlc, core_effects);
        });
        context.now.mono + self.repair.next_tick_delay()
    }

    /// Handles an operator's request to run anti-entropy. If `slots` is given, those slots are repaired on
    /// all of their replicas. Otherwise this node runs anti-entropy for all of its own slots.
    pub(super) fn request_repair(
        &mut self,
        context: &ControlContext,
        slots: Option<&SlotSet>,
        mode: RepairMode,
    ) {
        self.with_repair(context, |repair, _, _, core_effects| match slots {
            Some(slots) => repair.request_repair_on_all_replicas(slots, mode, core_effects),
            None => repair.request_repair(&SlotSet::all(), mode),
        });
        self.timers.schedule(Task::Repair, context.now.mono);
    }

    /// Handles an anti-entropy message.
    pub(super) fn on_repair_message(
        &mut self,
        context: &ControlContext,
        from: NodeId,
        bytes: &[u8],
    ) -> Result<(), Malformed> {
        self.with_repair(context, |repair, now, hlc, core_effects| {
            repair.receive(now, hlc, from, bytes, core_effects)
        })
    }

    /// Handles a completed anti-entropy job.
    pub(super) fn on_repair_job_done(
        &mut self,
        context: &ControlContext,
        job_result: JobResult,
        elapsed: Duration,
    ) {
        let now = context.now.mono;
        if matches!(job_result, JobResult::RepairStepDone(..))
            && elapsed >= THROTTLE_THRESHOLD
            && self.pacer.is_backing_off()
        {
            let release_at = now + elapsed * THROTTLE_FACTOR;
            self.throttled_results.push((release_at, job_result));
            return self.timers.schedule(Task::ReleaseRepairResults, release_at);
        }
        match job_result {
            JobResult::RepairStepDone(work_id, output) => {
                let output = ok_or_log(output, "run an anti-entropy step", &mut self.effects);
                self.with_repair(context, |repair, now, hlc, core_effects| {
                    repair.on_work_done(now, hlc, work_id, output, core_effects);
                });
            }
            JobResult::RepairMarksLoaded(marks) => {
                let marks = ok_or_log(marks, "read which slots are marked for repair", &mut self.effects);
                self.with_repair(context, |repair, now, hlc, core_effects| {
                    repair.on_repair_marks_loaded(now, hlc, marks, core_effects);
                });
            }
            JobResult::VerifiedTimesSaved(result) => {
                self.repair.on_saved(
                    ok_or_log(result, "persist the anti-entropy state", &mut self.effects).is_some(),
                );
            }
            _ => {}
        }
        self.timers.schedule_soon(Task::Repair, now);
    }

    /// Handles the anti-entropy results that were held back (see `THROTTLE_FACTOR`) and are now due. Returns
    /// the time at which the next held-back result is due.
    pub(super) fn release_throttled_results(&mut self, context: &ControlContext) -> MonoMicros {
        let now = context.now.mono;
        let (due_results, remaining_results) = std::mem::take(&mut self.throttled_results)
            .into_iter()
            .partition(|(release_at, _)| *release_at <= now);
        self.throttled_results = remaining_results;
        let due_results: Vec<(MonoMicros, JobResult)> = due_results;
        due_results.into_iter().for_each(|(_, job_result)| {
            self.on_repair_job_done(context, job_result, Duration::ZERO);
        });
        self.throttled_results.iter().map(|(release_at, _)| *release_at).min().unwrap_or(NEVER)
    }

    /// Runs `call` on the anti-entropy core, passing the monotonic time and the hybrid logical clock. Then
    /// translates the effects of the core into [`ControlEffect`]s.
    pub(super) fn with_repair<R>(
        &mut self,
        context: &ControlContext,
        call: impl FnOnce(&mut Repair, MonoMicros, Hlc, &mut Vec<RepairEffect>) -> R,
    ) -> R {
        let mut core_effects = Vec::new();
        let hlc = self.clock.mark(context.now.wall);
        let result = call(&mut self.repair, context.now.mono, hlc, &mut core_effects);
        self.effects.extend(core_effects.into_iter().map(|effect| match effect {
            RepairEffect::Send { to, bytes } => send(to, &Message::AntiEntropy { bytes: &bytes }),
            RepairEffect::Work { work_id, work } => ControlEffect::Job(StorageJob::Repair { work_id, work }),
            RepairEffect::LoadRepairMarks => ControlEffect::Job(StorageJob::LoadRepairMarks),
            RepairEffect::ClearMarks(marks) => ControlEffect::Job(StorageJob::ClearMarks(marks)),
            RepairEffect::DeleteRecords(records) => ControlEffect::Job(StorageJob::DeleteRecords(records)),
            RepairEffect::Save { verified_times, oldest_needed } => {
                ControlEffect::Job(StorageJob::SaveVerifiedTimes { verified_times, oldest_needed })
            }
            RepairEffect::SessionEnded { peer, stats, error } => {
                ControlEffect::Log(ControlEvent::RepairSessionEnded { peer, stats, error })
            }
        }));
        result
    }
}
