//! Tombstone garbage collection: decides when a tombstone can be removed without resurrecting deleted data.
//!
//! If a tombstone is removed too early, the deleted data can return from a replica, a hint or an orphaned row
//! that the tombstone never reached (Cassandra's "zombies"). Age alone is therefore not enough. The replicas
//! of a slot agree on a *GC watermark*, a timestamp below which no write is still in flight, and remove only
//! keys that are *dead* (deleted or expired) at the watermark. The watermark advances in three phases
//! ([`gyre_storage::GcWatermark`] explains why):
//!
//! 1. **Hidden.** A replica hides the keys that are dead at the watermark. The watermark must be at least the
//!    grace period in the past. It must also be older than the time up to which all replicas of the slot have
//!    been verified against each other ([`VerifiedTimes`]), and older than any data that a member holds for
//!    other nodes, with or without a hint ([`retention`]). Replicas report their verified times, and members
//!    gossip their *retention floor*. A member that is down reports nothing new, so it blocks the watermark
//!    until it has been down for longer than the grace period and expires ([`member_expiry`]).
//! 2. **Counted.** All replicas have reported that they hide those keys.
//! 3. **Purged.** All replicas have reported another anti-entropy session with each other since phase 2 (they
//!    have *settled*). Any increment that was applied on top of a dead register while that was still possible
//!    has now reached every replica.
//!
//! A replica does not advance `hidden` in a slot until it has removed the rows that are dead at `counted`.
//! Otherwise a counter that restarted from zero next to a tombstone could fall below the next watermark while
//! the tombstone still exists, and be mistaken for part of the dead key.
//!
//! Reported values are lower bounds that stay valid, so the protocol needs no rounds, leader or votes. Each
//! replica takes the minimum of all reports whenever it rises, and adopts any `hidden` watermark of another
//! replica. Watermarks advance in increments of a third of the grace period, identical on all replicas and
//! staggered across slots, because each advance rehashes the slot's Merkle tree.
//!
//! This is a state machine. The shell calls [`step`](TombstoneGc::step) periodically (see
//! [`next_step_delay`](TombstoneGc::next_step_delay)), passes in messages and results, and performs the
//! effects.

mod api;
pub mod member_expiry;
mod message;
mod removal;
mod reports;
pub mod retention;
#[cfg(test)]
mod tests;
mod watermarks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::{GcWatermark, Hlc, SLOTS, Slot};

pub use api::{GcEffect, GcStatus};
pub use message::{GcMessage, RangeReport, SlotReport};
use removal::{Pass, Removal};
use reports::{PeerReports, build_reports};
pub use watermarks::is_fully_repaired;

use crate::node::NodeId;
use crate::repair::VerifiedTimes;
use crate::ring::Ring;
use crate::time::{MonoMicros, Now};
use crate::wire::Malformed;

/// Default grace period: the minimum age of a tombstone before it can be removed.
pub const GRACE_DEFAULT: Duration = Duration::from_secs(72 * 3600);
/// Maximum interval between a replica's progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before a failed step is retried.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Polling interval while a step is running.
const RUNNING_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// This node's GC progress in one slot.
#[derive(Clone, Copy, Debug, Default)]
struct SlotState {
    watermark: GcWatermark,
    /// When `watermark.counted` last changed, by this node's hybrid logical clock.
    counted_at: Hlc,
    settled: Hlc,
    /// The watermark up to which all dead rows have been removed from disk.
    removed: Hlc,
    /// The time up to which the slot was verified against every other replica, as of the last check.
    verified: Hlc,
}

impl SlotState {
    fn report(&self) -> SlotReport {
        SlotReport { verified: self.verified, hidden: self.watermark.hidden, settled: self.settled }
    }
}

/// State of one round of watermark checks over all slots.
#[derive(Debug, Default)]
struct Round {
    /// The next slot to check.
    next: Slot,
    unresponsive: BTreeSet<NodeId>,
    oldest: Option<Hlc>,
}

/// The tombstone GC state machine of one node. See the [module](self).
#[derive(Debug)]
pub struct TombstoneGc {
    node: NodeId,
    grace: Duration,
    ring: Arc<Ring>,
    /// Expired members, whose reports are not needed.
    expired_members: BTreeSet<NodeId>,
    /// Indexed by slot.
    slot_states: Vec<SlotState>,
    started_at: MonoMicros,
    peer_reports: PeerReports,
    /// Slots with rows to remove, and the progress of each pass.
    pending_passes: BTreeMap<Slot, Pass>,
    /// Round-robin cursor into `pending_passes`.
    cursor: Slot,
    removal: Removal,
    /// Watermarks that are being persisted.
    raising_watermarks: Option<Vec<(Slot, GcWatermark)>>,
    round: Round,
    check_at: MonoMicros,
    report_at: MonoMicros,
    report_number: u64,
    status: GcStatus,
}

impl TombstoneGc {
    /// Creates the state machine of `node` from the watermarks in its store, `watermarks`. The first check is
    /// due at `now`; `clock` is the node's hybrid logical clock.
    pub fn new(
        node: NodeId,
        grace: Duration,
        ring: Arc<Ring>,
        watermarks: impl Fn(Slot) -> GcWatermark,
        now: MonoMicros,
        clock: Hlc,
    ) -> TombstoneGc {
        let state = |slot: Slot| {
            let watermark = watermarks(slot);
            SlotState {
                watermark,
                counted_at: clock,
                settled: watermark.purged,
                removed: Hlc::ZERO,
                verified: Hlc::ZERO,
            }
        };
        let state: Vec<SlotState> = (0..SLOTS).map(state).collect();
        // The last removal pass may not have completed before the restart, so repeat it.
        let unfinished = (0..SLOTS).zip(&state).filter(|(_, state)| state.watermark.purged > Hlc::ZERO);
        let pending_passes =
            unfinished.map(|(slot, state)| (slot, Pass::new(state.watermark.purged))).collect();
        TombstoneGc {
            node,
            grace,
            ring,
            expired_members: BTreeSet::new(),
            slot_states: state,
            started_at: now,
            peer_reports: PeerReports::default(),
            pending_passes,
            cursor: 0,
            removal: Removal::Idle { until: now },
            raising_watermarks: None,
            round: Round::default(),
            check_at: now,
            report_at: now,
            report_number: 0,
            status: GcStatus::default(),
        }
    }

    /// Sets the ring.
    pub fn set_ring(&mut self, ring: Arc<Ring>) {
        if Arc::ptr_eq(&ring, &self.ring) {
            return;
        }
        self.peer_reports.retain_members(&ring);
        self.ring = ring;
    }

    /// Sets the expired members, which GC ignores. Call this before passing the retention floor of any member
    /// that already knows of these expiries.
    pub fn set_expired_members(&mut self, expired_members: BTreeSet<NodeId>) {
        self.expired_members = expired_members;
    }

    /// Sets the grace period.
    pub fn set_grace(&mut self, grace: Duration) {
        self.grace = grace;
    }

    /// Discards the reports of `peer`, which is down: they may no longer hold when it returns.
    pub fn peer_down(&mut self, peer: NodeId) {
        self.peer_reports.remove(peer);
    }

    /// Handles a message from the peer `from`.
    ///
    /// # Errors
    /// Returns [`Malformed`], and changes nothing, if `bytes` do not decode.
    pub fn receive(&mut self, now: MonoMicros, from: NodeId, bytes: &[u8]) -> Result<(), Malformed> {
        let message = GcMessage::decode(bytes)?;
        let is_from_peer = self.ring.contains(from) && from != self.node;
        if is_from_peer && self.peer_reports.receive(now, from, message) {
            self.check_at = self.check_at.min(now);
        }
        Ok(())
    }

    /// Advances to `now`. `verified` holds this node's verified times, and `retention_floors` the members'
    /// retention floors. While any member is expired, `retention_floors` must include only nodes that are
    /// known to reject its data.
    pub fn step(
        &mut self,
        now: Now,
        verified: &VerifiedTimes,
        retention_floors: &BTreeMap<NodeId, Hlc>,
        effects: &mut Vec<GcEffect>,
    ) {
        if now.mono >= self.check_at && self.raising_watermarks.is_none() {
            let retention_floor = self.min_retention_floor(now, retention_floors);
            self.check_slots(now, verified, retention_floor, effects);
        }
        if now.mono >= self.report_at {
            self.report_at = now.mono + REPORT_INTERVAL;
            self.send_reports(effects);
        }
        self.start_removal_step(now.mono, effects);
    }

    /// Handles the result of [`GcEffect::RaiseWatermarks`]. `is_stored` is `true` if the watermarks are
    /// durable, and `false` if the store failed.
    pub fn on_watermarks_raised(&mut self, now: MonoMicros, clock: Hlc, is_stored: bool) {
        let Some(watermarks) = self.raising_watermarks.take() else { return };
        if !is_stored {
            self.check_at = now + RETRY_DELAY;
            return;
        }
        for (slot, watermark) in watermarks {
            let Some(state) = self.slot_states.get_mut(usize::from(slot)) else { continue };
            if watermark.counted > state.watermark.counted {
                state.counted_at = clock;
            }
            if watermark.purged > state.watermark.purged {
                self.pending_passes.insert(slot, Pass::new(watermark.purged));
            }
            state.watermark = watermark;
        }
        self.report_at = self.report_at.min(now);
    }

    /// Sends each peer this node's progress in the slots that both replicate.
    fn send_reports(&mut self, effects: &mut Vec<GcEffect>) {
        let progress =
            |slot: Slot| self.slot_states.get(usize::from(slot)).copied().unwrap_or_default().report();
        let by_peer = build_reports(&self.ring, self.node, progress);
        self.report_number += 1;
        for (peer, reports) in by_peer {
            for message in GcMessage::split(self.report_number, &reports) {
                effects.push(GcEffect::Send { to: peer, bytes: message.encode() });
            }
        }
    }

    /// The delay until [`step`](TombstoneGc::step) has work to do, unless an input arrives first.
    pub fn next_step_delay(&self, now: MonoMicros) -> Duration {
        let check_at =
            if self.raising_watermarks.is_some() { now + RUNNING_POLL_INTERVAL } else { self.check_at };
        let remove_at = match self.removal {
            Removal::Idle { until } if !self.pending_passes.is_empty() => until,
            _ => now + RUNNING_POLL_INTERVAL,
        };
        check_at.min(self.report_at).min(remove_at).since(now)
    }

    /// The current status.
    pub fn status(&self) -> &GcStatus {
        &self.status
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
