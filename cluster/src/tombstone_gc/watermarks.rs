//! Advances the GC watermarks of each slot to the minimum progress that its replicas have reported. The
//! [parent module](super) explains the three watermarks (`hidden`, `counted` and `purged`), and the terms
//! *dead*, *settled*, *verified time* and *retention floor*.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gyre_storage::{GcWatermark, Hlc, SLOTS, Slot};

use super::api::GcEffect;
use super::message::SlotReport;
use super::reports::REPORT_TTL;
use super::{CheckCycle, SlotState, TombstoneGc, millis};
use crate::node::NodeId;
use crate::repair::VerifiedTimes;
use crate::ring::Ring;
use crate::time::{MonoMicros, Now};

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
/// the `counted` watermark has advanced. This margin is longer than the time between an increment's read of
/// its key and the commit of its row, so the session covers the increments that were in progress at the time
/// of the advance.
const SETTLE_MARGIN: Duration = Duration::from_secs(20);
/// The `hidden` watermark must be older than the verified times and the retention floors by a safety margin,
/// which is the grace period divided by this number. The margin allows for a row that arrives late, for
/// example because its coordinator or a replica was frozen. If the delay is within the margin, anti-entropy
/// copies the row to all replicas before the watermark passes the row's timestamp.
const MARGIN_DIVISOR: u64 = 6;
/// The number of slots that are checked in one batch.
const SLOTS_PER_STEP: Slot = 1_024;
/// Delay between two batches of slots within one cycle of checks.
const STEP_DELAY: Duration = Duration::from_millis(20);

impl TombstoneGc {
    /// The minimum retention floor of all unexpired members; [`Hlc::ZERO`] if any member's floor is unknown.
    /// Also updates `status.holding_old_data`.
    pub(super) fn min_retention_floor(&mut self, now: Now, retention_floors: &BTreeMap<NodeId, Hlc>) -> Hlc {
        let cutoff = Hlc::from_millis(now.wall.0.saturating_sub(millis(self.grace)));
        let floor_of = |member: &NodeId| retention_floors.get(member).copied().unwrap_or_default();
        let members = self.ring.members().iter().filter(|member| !self.expired_members.contains(member));
        let is_due = self.are_reports_due(now.mono);
        self.status.holding_old_data =
            members.clone().copied().filter(|member| is_due && floor_of(member) < cutoff).collect();
        members.map(floor_of).min().unwrap_or_default()
    }

    /// Checks the next batch of slots in the current cycle, and raises the watermarks that can advance.
    pub(super) fn check_slots(
        &mut self,
        now: Now,
        verified: &VerifiedTimes,
        retention_floor: Hlc,
        effects: &mut Vec<GcEffect>,
    ) {
        let first = self.check_cycle.next;
        let end = first.saturating_add(SLOTS_PER_STEP).min(SLOTS);
        let mut raised = Vec::new();
        for slot in first..end {
            if !self.ring.is_replica(self.node, slot) {
                continue;
            }
            self.update_settled(now.mono, slot, self.verified_time(verified, slot));
            let Some(state) = self.slot_states.get(usize::from(slot)).copied() else { continue };
            self.check_cycle.oldest =
                Some(self.check_cycle.oldest.unwrap_or(state.watermark.hidden).min(state.watermark.hidden));
            let (minimum, peer_hidden_max) = self.aggregate_reports(now.mono, slot, state);
            let watermark = match minimum {
                Some(minimum) => self.next_watermarks(now, slot, state.watermark, minimum, retention_floor),
                None => state.watermark,
            };
            // If another replica has a higher `hidden` watermark, the reports of all replicas have already
            // shown that watermark to be safe. Adopt the watermark right away: Merkle trees omit hidden keys,
            // so the replicas' trees differ for as long as their `hidden` watermarks differ.
            let may_hide = state.removed >= state.watermark.counted;
            let hidden_watermark =
                if may_hide { watermark.hidden.max(peer_hidden_max) } else { state.watermark.hidden };
            let watermark = GcWatermark { hidden: hidden_watermark, ..watermark };
            if watermark != state.watermark {
                raised.push((slot, watermark));
            }
        }
        self.check_cycle.next = if end < SLOTS { end } else { 0 };
        self.check_at = now.mono + if end < SLOTS { STEP_DELAY } else { self.check_interval() };
        if end >= SLOTS {
            let CheckCycle { unresponsive, oldest, .. } = std::mem::take(&mut self.check_cycle);
            self.status.unresponsive =
                unresponsive.into_iter().filter(|_| self.are_reports_due(now.mono)).collect();
            self.status.oldest_watermark = oldest.unwrap_or_default();
        }
        if !raised.is_empty() {
            self.raising_watermarks = Some(raised.clone());
            effects.push(GcEffect::RaiseWatermarks(raised));
        }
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
    fn verified_time(&self, verified: &VerifiedTimes, slot: Slot) -> Hlc {
        let replicas = other_replicas(&self.ring, &self.expired_members, self.node, slot);
        replicas.map(|&peer| verified.get(slot, peer)).min().unwrap_or(Hlc(u64::MAX))
    }

    /// Records the slot's `verified_time`. The slot becomes *settled* for its `counted` watermark if the
    /// anti-entropy sessions that produced this time started at least [`SETTLE_MARGIN`] after that watermark
    /// last advanced.
    fn update_settled(&mut self, now: MonoMicros, slot: Slot, verified: Hlc) {
        let Some(state) = self.slot_states.get_mut(usize::from(slot)) else { return };
        state.verified = verified;
        if state.settled < state.watermark.counted
            && verified.millis() >= state.counted_at.millis() + millis(SETTLE_MARGIN)
        {
            state.settled = state.watermark.counted;
            self.report_at = self.report_at.min(now);
        }
    }

    /// Returns the minimum progress of all replicas of `slot` (`None` if any of them has no recent report),
    /// and the highest `hidden` watermark that another replica has reported.
    fn aggregate_reports(
        &mut self,
        now: MonoMicros,
        slot: Slot,
        state: SlotState,
    ) -> (Option<SlotReport>, Hlc) {
        let (mut minimum, mut peer_hidden_max) = (Some(state.report()), Hlc::ZERO);
        for &replica in other_replicas(&self.ring, &self.expired_members, self.node, slot) {
            let reported = self.peer_reports.get(now, replica, slot);
            match reported {
                Some(reported) => peer_hidden_max = peer_hidden_max.max(reported.hidden),
                None => drop(self.check_cycle.unresponsive.insert(replica)),
            }
            minimum = minimum.zip(reported).map(|(minimum, reported)| minimum.field_min(reported));
        }
        (minimum, peer_hidden_max)
    }

    /// The highest watermarks that `slot` may advance to, given that `minimum` is the minimum progress of its
    /// replicas.
    fn next_watermarks(
        &self,
        now: Now,
        slot: Slot,
        current: GcWatermark,
        minimum: SlotReport,
        retention_floor: Hlc,
    ) -> GcWatermark {
        let grace_ms = millis(self.grace);
        let age_limit = now.wall.0.saturating_sub(grace_ms);
        let verified_limit =
            minimum.verified.min(retention_floor).millis().saturating_sub(grace_ms / MARGIN_DIVISOR);
        GcWatermark {
            hidden: self.round_to_grid(slot, age_limit.min(verified_limit)).max(current.hidden),
            counted: minimum.hidden.max(current.counted),
            purged: minimum.settled.max(current.purged),
        }
    }

    /// Rounds `limit_ms` down to a timestamp that `slot` may use as a watermark. These timestamps form a
    /// fixed, evenly spaced grid, so that all replicas choose the same values.
    fn round_to_grid(&self, slot: Slot, limit_ms: u64) -> Hlc {
        let spacing_ms = (millis(self.grace) / ADVANCES_PER_GRACE).max(1);
        let group = u64::from(slot) * SLOT_GROUPS / u64::from(SLOTS);
        let offset = spacing_ms * group / SLOT_GROUPS;
        if limit_ms < offset {
            return Hlc::ZERO;
        }
        Hlc::from_millis((limit_ms - offset) / spacing_ms * spacing_ms + offset)
    }
}

/// The unexpired replicas of `slot` other than `node`.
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
    verified: &VerifiedTimes,
    ring: &Ring,
    expired_members: &BTreeSet<NodeId>,
    node: NodeId,
) -> bool {
    let is_repaired = |slot| {
        other_replicas(ring, expired_members, node, slot).all(|&peer| verified.get(slot, peer) > Hlc::ZERO)
    };
    (0..SLOTS).filter(|&slot| ring.is_replica(node, slot)).all(is_repaired)
}
