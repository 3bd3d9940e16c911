//! Advances the GC watermarks of each slot to the minimum progress that its replicas have reported. The
//! [parent module](super) explains the three watermarks (`hidden`, `confirmed` and `purgeable`), and the
//! terms *dead*, *settled*, *verified time*, *retention floor* and *expired member*.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gyre_storage::{GcWatermark, Hlc, SLOTS, Slot, SlotRange};

use super::api::GcEffect;
use super::message::SlotGcProgress;
use super::reports::REPORT_TTL;
use super::{CheckCycle, SlotState, TombstoneGc};
use crate::node::NodeId;
use crate::repair::VerifiedTimes;
use crate::ring::Ring;
use crate::time::{MonoMicros, Now, millis};

/// How many times a watermark advances per grace period.
const ADVANCES_PER_GRACE: u64 = 3;
/// The slots are divided into this many groups of adjacent slots. The watermarks of different groups advance
/// at different times, which spreads out the rehashing of Merkle trees.
const SLOT_GROUPS: u64 = 64;
/// Watermarks are checked this many times per grace period, within the bounds below.
const CHECKS_PER_GRACE: u32 = 100;
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(10);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// An anti-entropy session counts toward settling a slot only if the session starts at least this long after
/// the `confirmed` watermark has advanced. This margin is longer than the time between an increment's read of
/// its key and the commit of its row, so the session covers the increments that were in progress at the time
/// of the advance.
const SETTLE_MARGIN: Duration = Duration::from_secs(20);
/// The `hidden` watermark must be older than the verified times and the retention floors by a safety margin,
/// which is the grace period divided by this number. The margin allows for a row that arrives late, for
/// example because its coordinator or a replica was frozen. If the delay is within the margin, anti-entropy
/// copies the row to all replicas before the watermark passes the row's timestamp.
const SAFETY_MARGIN_DIVISOR: u64 = 6;
/// The number of slots that are checked in one batch.
const SLOTS_PER_BATCH: Slot = 1_024;
/// Delay between two batches of slots within one cycle of checks.
const BATCH_DELAY: Duration = Duration::from_millis(20);

impl TombstoneGc {
    /// The minimum retention floor of all members except expired members; [`Hlc::ZERO`] if any member's floor
    /// is unknown. Also updates `status.members_with_old_data`.
    pub(super) fn min_retention_floor(&mut self, now: Now, retention_floors: &BTreeMap<NodeId, Hlc>) -> Hlc {
        let cutoff = Hlc::from_millis(now.wall.0.saturating_sub(millis(self.grace)));
        let floor_of = |member: &NodeId| retention_floors.get(member).copied().unwrap_or_default();
        let members = self.ring.members().iter().filter(|member| !self.expired_members.contains(member));
        let are_reports_due = self.are_reports_due(now.mono);
        self.status.members_with_old_data =
            members.clone().copied().filter(|member| are_reports_due && floor_of(member) < cutoff).collect();
        members.map(floor_of).min().unwrap_or_default()
    }

    /// Checks the next batch of slots in the current cycle, and raises the watermarks that can advance.
    pub(super) fn check_slots(
        &mut self,
        now: Now,
        verified_times: &VerifiedTimes,
        retention_floor: Hlc,
        effects: &mut Vec<GcEffect>,
    ) {
        let first_slot = self.check_cycle.next_slot;
        let end_slot = first_slot.saturating_add(SLOTS_PER_BATCH).min(SLOTS);
        let mut raised_watermarks = Vec::new();
        for slots in self.uniform_ranges(SlotRange { first: first_slot, last: end_slot - 1 }, verified_times)
        {
            let slot = slots.first;
            let state = self.update_settled(now.mono, slots, self.verified_time(verified_times, slot));
            self.check_cycle.oldest_watermark = Some(
                self.check_cycle
                    .oldest_watermark
                    .unwrap_or(state.watermark.hidden)
                    .min(state.watermark.hidden),
            );
            let (min_progress, peer_hidden_max) = self.aggregate_reports(now.mono, slot, state);
            let watermark = match min_progress {
                Some(min_progress) => {
                    self.next_watermarks(now, slot, state.watermark, min_progress, retention_floor)
                }
                None => state.watermark,
            };
            // If another replica has a higher `hidden` watermark, the reports of all replicas have already
            // shown that watermark to be safe. Adopt the watermark right away: Merkle trees omit hidden keys,
            // so the replicas' trees differ for as long as their `hidden` watermarks differ.
            let may_advance_hidden = state.removed_up_to >= state.watermark.confirmed;
            let hidden_watermark = if may_advance_hidden {
                watermark.hidden.max(peer_hidden_max)
            } else {
                state.watermark.hidden
            };
            let watermark = GcWatermark { hidden: hidden_watermark, ..watermark };
            if watermark != state.watermark {
                raised_watermarks.extend(slots.iter().map(|slot| (slot, watermark)));
            }
        }
        self.check_cycle.next_slot = if end_slot < SLOTS { end_slot } else { 0 };
        let has_unchecked_slots = end_slot < SLOTS || self.check_cycle.is_outdated;
        self.next_check_at = now.mono + if has_unchecked_slots { BATCH_DELAY } else { self.check_interval() };
        if end_slot >= SLOTS {
            let CheckCycle { unresponsive_replicas, oldest_watermark, .. } =
                std::mem::take(&mut self.check_cycle);
            self.status.unresponsive_replicas =
                unresponsive_replicas.into_iter().filter(|_| self.are_reports_due(now.mono)).collect();
            self.status.oldest_watermark = oldest_watermark.unwrap_or_default();
        }
        if !raised_watermarks.is_empty() {
            self.pending_watermarks = Some(raised_watermarks.clone());
            effects.push(GcEffect::RaiseWatermarks(raised_watermarks));
        }
    }

    /// Divides this node's slots in `batch` into ranges whose slots advance together: they have the same replicas, verified times,
    /// reports, slot group and state.
    fn uniform_ranges(&self, batch: SlotRange, verified_times: &VerifiedTimes) -> Vec<SlotRange> {
        let state_of = |slot: Slot| self.slot_states.get(usize::from(slot));
        let last_uniform_slot = |first: Slot, last: Slot| {
            let report_ends =
                self.ring.replicas(first).iter().filter_map(|&peer| self.peer_reports.range_end(peer, first));
            let last = report_ends.fold(last, Slot::min);
            let differs = |slot| slot_group(slot) != slot_group(first) || state_of(slot) != state_of(first);
            (first..last).find(|slot| differs(slot + 1)).unwrap_or(last)
        };
        let own_ranges = self.ring.ranges_within(batch).filter(|range| range.replicas.contains(&self.node));
        own_ranges
            .flat_map(|range| verified_times.split(range.slots(), range.replicas))
            .flat_map(|slots| slots.split_after(move |first| last_uniform_slot(first, slots.last)))
            .collect()
    }

    /// Whether this node has been running long enough to expect reports and retention floors from the other
    /// nodes. Until then, the status lists no node as blocking GC.
    ///
    /// If any slot already has a watermark, this node waits only as long as the other nodes need to send a
    /// report. Otherwise it waits for one grace period, because the cluster may be new, in which case GC has
    /// nothing to remove before then.
    fn are_reports_due(&self, now: MonoMicros) -> bool {
        let has_watermark = self.slot_states.iter().any(|state| state.watermark.hidden > Hlc::ZERO);
        now.since(self.started_at) >= if has_watermark { REPORT_TTL.min(self.grace) } else { self.grace }
    }

    /// Interval between two cycles of watermark checks.
    fn check_interval(&self) -> Duration {
        (self.grace / CHECKS_PER_GRACE).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX)
    }

    /// The time up to which this node has verified `slot` against all other replicas.
    fn verified_time(&self, verified_times: &VerifiedTimes, slot: Slot) -> Hlc {
        let replicas = other_replicas(&self.ring, &self.expired_members, self.node, slot);
        replicas.map(|&peer| verified_times.get(slot, peer)).min().unwrap_or(Hlc(u64::MAX))
    }

    /// Records the `verified_time` of `slots`, which share one state, and returns that state.
    ///
    /// A slot becomes *settled* for its `confirmed` watermark if the
    /// anti-entropy sessions that produced this time started at least [`SETTLE_MARGIN`] after that watermark
    /// last advanced.
    fn update_settled(&mut self, now: MonoMicros, slots: SlotRange, verified_time: Hlc) -> SlotState {
        let states = self.slot_states.get_mut(slots.first.into()..=slots.last.into());
        let Some([state, other_states @ ..]) = states else { unreachable!("every slot has a state") };
        state.verified_time = verified_time;
        if state.settled < state.watermark.confirmed
            && verified_time.millis() >= state.confirmed_advanced_at.millis() + millis(SETTLE_MARGIN)
        {
            state.settled = state.watermark.confirmed;
            self.next_report_at = self.next_report_at.min(now);
        }
        other_states.fill(*state);
        *state
    }

    /// Returns the minimum progress of all replicas of `slot` (`None` if any of them has no recent report),
    /// and the highest `hidden` watermark that another replica has reported.
    fn aggregate_reports(
        &mut self,
        now: MonoMicros,
        slot: Slot,
        state: SlotState,
    ) -> (Option<SlotGcProgress>, Hlc) {
        let (mut min_progress, mut peer_hidden_max) = (Some(state.progress()), Hlc::ZERO);
        for &replica in other_replicas(&self.ring, &self.expired_members, self.node, slot) {
            let peer_progress = self.peer_reports.get(now, replica, slot);
            match peer_progress {
                Some(peer_progress) => peer_hidden_max = peer_hidden_max.max(peer_progress.hidden),
                None => drop(self.check_cycle.unresponsive_replicas.insert(replica)),
            }
            min_progress = min_progress
                .zip(peer_progress)
                .map(|(min_progress, peer_progress)| min_progress.field_min(peer_progress));
        }
        (min_progress, peer_hidden_max)
    }

    /// The highest watermarks that `slot` may advance to, given the minimum progress of its replicas.
    fn next_watermarks(
        &self,
        now: Now,
        slot: Slot,
        current: GcWatermark,
        min_progress: SlotGcProgress,
        retention_floor: Hlc,
    ) -> GcWatermark {
        let grace_ms = millis(self.grace);
        let age_limit_ms = now.wall.0.saturating_sub(grace_ms);
        let verified_limit_ms = min_progress
            .verified_time
            .min(retention_floor)
            .millis()
            .saturating_sub(grace_ms / SAFETY_MARGIN_DIVISOR);
        GcWatermark {
            hidden: self.round_to_grid(slot, age_limit_ms.min(verified_limit_ms)).max(current.hidden),
            confirmed: min_progress.hidden.max(current.confirmed),
            purgeable: min_progress.settled.max(current.purgeable),
        }
    }

    /// Rounds `limit_ms` down to a timestamp that `slot` may use as a watermark. These timestamps form a
    /// fixed, evenly spaced grid, so that all replicas choose the same values.
    fn round_to_grid(&self, slot: Slot, limit_ms: u64) -> Hlc {
        let spacing_ms = (millis(self.grace) / ADVANCES_PER_GRACE).max(1);
        let offset_ms = spacing_ms * slot_group(slot) / SLOT_GROUPS;
        if limit_ms < offset_ms {
            return Hlc::ZERO;
        }
        Hlc::from_millis((limit_ms - offset_ms) / spacing_ms * spacing_ms + offset_ms)
    }
}

/// See [`SLOT_GROUPS`].
fn slot_group(slot: Slot) -> u64 {
    u64::from(slot) * SLOT_GROUPS / u64::from(SLOTS)
}

/// The replicas of `slot`, except for `node` and the `expired_members`.
fn other_replicas<'a>(
    ring: &'a Ring,
    expired_members: &'a BTreeSet<NodeId>,
    node: NodeId,
    slot: Slot,
) -> impl Iterator<Item = &'a NodeId> {
    ring.replicas(slot).iter().filter(move |replica| **replica != node && !expired_members.contains(replica))
}

/// Whether `node` has completed anti-entropy for each of its slots, with every other replica of the slot,
/// since the node last started with an empty disk. Replicas in `expired_members` are ignored.
pub fn is_fully_repaired(
    verified_times: &VerifiedTimes,
    ring: &Ring,
    expired_members: &BTreeSet<NodeId>,
    node: NodeId,
) -> bool {
    let is_repaired = |slot| {
        other_replicas(ring, expired_members, node, slot)
            .all(|&peer| verified_times.get(slot, peer) > Hlc::ZERO)
    };
    let own_ranges = ring.ranges().filter(|range| range.replicas.contains(&node));
    own_ranges
        .flat_map(|range| verified_times.split(range.slots(), range.replicas))
        .all(|slots| is_repaired(slots.first))
}
