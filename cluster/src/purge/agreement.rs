//! Advances the GC watermarks of each slot to the minimum progress that its replicas have reported.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gyre_storage::{Hlc, PurgeHorizon, SLOTS, Slot};

use super::api::Effect;
use super::message::SlotReport;
use super::statements::TTL;
use super::{Own, Purge, Round, millis};
use crate::node::NodeId;
use crate::repair::Verified;
use crate::ring::Ring;
use crate::time::{MonoMicros, Now};

/// Number of increments in which a watermark advances per grace period.
const LEAPS: u64 = 3;
/// Number of groups of adjacent slots whose increments are staggered.
const GROUPS: u64 = 64;
/// Watermarks are checked this many times per grace period, within the bounds below.
const LOOK_PARTS: u32 = 100;
const LOOK_EVERY_MIN: Duration = Duration::from_secs(10);
const LOOK_EVERY_MAX: Duration = Duration::from_secs(60);
/// An anti-entropy session is assumed to cover the rows stored this long before it started. This exceeds the
/// time from an increment's read to its commit.
const SETTLE: Duration = Duration::from_secs(20);
/// Watermarks trail the verified times and the retention floors by the grace period divided by this. A row
/// can be in flight that long, because its coordinator or a replica was frozen, and still arrive in time for
/// anti-entropy.
const MARGIN_PARTS: u64 = 6;
/// Slots checked per step.
const SLOTS_PER_LOOK: Slot = 1_024;
/// Delay between the steps of a round.
const LOOK_NEXT: Duration = Duration::from_millis(20);

impl Purge {
    /// The minimum retention floor of all unexpired members; [`Hlc::ZERO`] if any is unknown.
    pub(super) fn floor(&mut self, now: Now, floors: &BTreeMap<NodeId, Hlc>) -> Hlc {
        let old = Hlc::from_millis(now.wall.0.saturating_sub(millis(self.grace)));
        let of = |member: &NodeId| floors.get(member).copied().unwrap_or_default();
        let members = self.ring.members().iter().filter(|member| !self.lapsed.contains(member));
        let is_due = self.is_due(now.mono);
        self.status.keeping = members.clone().copied().filter(|member| is_due && of(member) < old).collect();
        members.map(of).min().unwrap_or_default()
    }

    /// Checks the next batch of slots in the current round, and raises the watermarks that can advance.
    pub(super) fn look(&mut self, now: Now, verified: &Verified, floor: Hlc, effects: &mut Vec<Effect>) {
        let first = self.round.next;
        let end = first.saturating_add(SLOTS_PER_LOOK).min(SLOTS);
        let mut raised = Vec::new();
        for slot in first..end {
            if !self.ring.is_replica(self.node, slot) {
                continue;
            }
            self.settle(now.mono, slot, self.compared(verified, slot));
            let Some(own) = self.own.get(usize::from(slot)).copied() else { continue };
            self.round.oldest = Some(self.round.oldest.unwrap_or(own.horizon.hidden).min(own.horizon.hidden));
            let (all, hidden_by_some) = self.said_by_all(now.mono, slot, own);
            let horizon = match all {
                Some(all) => self.reach(now, slot, own.horizon, all, floor),
                None => own.horizon,
            };
            // A `hidden` watermark on another replica is already agreed. Adopting it early keeps the Merkle
            // trees from diverging.
            let may_hide = own.removed >= own.horizon.counted;
            let most = if may_hide { horizon.hidden.max(hidden_by_some) } else { own.horizon.hidden };
            let horizon = PurgeHorizon { hidden: most, ..horizon };
            if horizon != own.horizon {
                raised.push((slot, horizon));
            }
        }
        self.round.next = if end < SLOTS { end } else { 0 };
        self.look_at = now.mono + if end < SLOTS { LOOK_NEXT } else { self.look_every() };
        if end >= SLOTS {
            let Round { silent, oldest, .. } = std::mem::take(&mut self.round);
            self.status.silent = silent.into_iter().filter(|_| self.is_due(now.mono)).collect();
            self.status.oldest_horizon = oldest.unwrap_or_default();
        }
        if !raised.is_empty() {
            self.raising = Some(raised.clone());
            effects.push(Effect::Raise(raised));
        }
    }

    /// Whether a node that has not reported counts as blocking GC: all nodes have had time to report and, if
    /// no watermark has advanced yet, tombstones older than the grace period can exist.
    fn is_due(&self, now: MonoMicros) -> bool {
        let has_horizon = self.own.iter().any(|own| own.horizon.hidden > Hlc::ZERO);
        now.since(self.began) >= if has_horizon { TTL.min(self.grace) } else { self.grace }
    }

    /// Interval between rounds of watermark checks.
    fn look_every(&self) -> Duration {
        (self.grace / LOOK_PARTS).clamp(LOOK_EVERY_MIN, LOOK_EVERY_MAX)
    }

    /// The time up to which this node has verified `slot` against all other replicas.
    fn compared(&self, verified: &Verified, slot: Slot) -> Hlc {
        let others = others(&self.ring, &self.lapsed, self.node, slot);
        others.map(|&peer| verified.with(slot, peer)).min().unwrap_or(Hlc(u64::MAX))
    }

    /// Records the slot's verified time. The slot is *settled* if that anti-entropy session started long
    /// enough after all replicas hid the keys that are dead at the watermark.
    fn settle(&mut self, now: MonoMicros, slot: Slot, verified: Hlc) {
        let Some(own) = self.own.get_mut(usize::from(slot)) else { return };
        own.verified = verified;
        if own.settled < own.horizon.counted && verified.millis() >= own.counted_at.millis() + millis(SETTLE)
        {
            own.settled = own.horizon.counted;
            self.report_at = self.report_at.min(now);
        }
    }

    /// Returns the minimum progress of all replicas of `slot` (`None` if any lacks a recent report), and the
    /// highest `hidden` watermark of another replica, which that replica derived from reports by all.
    fn said_by_all(&mut self, now: MonoMicros, slot: Slot, own: Own) -> (Option<SlotReport>, Hlc) {
        let (mut all, mut hidden_by_some) = (Some(own.report()), Hlc::ZERO);
        for &replica in others(&self.ring, &self.lapsed, self.node, slot) {
            let said = self.peers.of(now, replica, slot);
            match said {
                Some(said) => hidden_by_some = hidden_by_some.max(said.hidden),
                None => drop(self.round.silent.insert(replica)),
            }
            all = all.zip(said).map(|(all, said)| all.least(said));
        }
        (all, hidden_by_some)
    }

    /// The watermarks of `slot` that the replicas' minimum progress `minimum` permits.
    fn reach(&self, now: Now, slot: Slot, own: PurgeHorizon, all: SlotReport, floor: Hlc) -> PurgeHorizon {
        let grace_ms = millis(self.grace);
        let age_limit = now.wall.0.saturating_sub(grace_ms);
        let known_limit = all.verified.min(floor).millis().saturating_sub(grace_ms / MARGIN_PARTS);
        PurgeHorizon {
            hidden: self.leap(slot, age_limit.min(known_limit)).max(own.hidden),
            counted: all.hidden.max(own.counted),
            purged: all.settled.max(own.purged),
        }
    }

    /// Rounds `limit_ms` down to the watermark grid of `slot`, so that all replicas choose the same values.
    fn leap(&self, slot: Slot, limit_ms: u64) -> Hlc {
        let width = (millis(self.grace) / LEAPS).max(1);
        let group = u64::from(slot) * GROUPS / u64::from(SLOTS);
        let offset = width * group / GROUPS;
        if limit_ms < offset {
            return Hlc::ZERO;
        }
        Hlc::from_millis((limit_ms - offset) / width * width + offset)
    }
}

/// The unexpired replicas of `slot` other than `node`.
fn others<'a>(
    ring: &'a Ring,
    lapsed: &'a BTreeSet<NodeId>,
    node: NodeId,
    slot: Slot,
) -> impl Iterator<Item = &'a NodeId> {
    ring.replicas(slot).iter().filter(move |replica| **replica != node && !lapsed.contains(replica))
}

/// Whether `node` has completed anti-entropy for each of its slots, with every replica not in `expired_members`, since
/// its disk was last empty.
pub fn has_compared_all(verified: &Verified, ring: &Ring, lapsed: &BTreeSet<NodeId>, node: NodeId) -> bool {
    let has_compared =
        |slot| others(ring, lapsed, node, slot).all(|&peer| verified.with(slot, peer) > Hlc::ZERO);
    (0..SLOTS).filter(|&slot| ring.is_replica(node, slot)).all(has_compared)
}
