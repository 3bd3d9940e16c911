//! Tombstone garbage collection: decides when a tombstone can be removed without resurrecting deleted data.
//!
//! If a tombstone is removed too early, the deleted data can return from a replica that never received the
//! tombstone, from a hint holder, or from an orphaned row (one left on a node that is not a replica of its
//! key). Cassandra calls resurrected data "zombies". Age alone therefore does not make a tombstone safe to
//! remove. The replicas of a slot agree on a *GC watermark*, a timestamp such that every older write has
//! reached all replicas. The replicas remove only keys that are *dead* at the watermark, which means that the
//! keys had been deleted or had expired by then.
//!
//! Replicas learn of a new watermark at different times, so each new watermark goes through three phases. A
//! slot stores the latest watermark that has reached each phase, in the fields `hidden`, `confirmed` and
//! `purgeable` of [`gyre_storage::GcWatermark`]:
//!
//! 1. **Hidden.** A replica hides the keys that are dead at the watermark: reads report them as absent, and
//!    Merkle trees omit them. The watermark must be at least the grace period (`tombstone-grace`) in the
//!    past. It must also be older than every replica's *verified time*, and older than every member's
//!    *retention floor*. A verified time is the time up to which anti-entropy has verified a replica's copy
//!    of the slot against all other replicas ([`VerifiedTimes`]). A retention floor is the timestamp of the
//!    oldest data that a member holds for other nodes, with or without a hint ([`retention`]). Replicas
//!    report their verified times to each other, and members gossip their retention floors. A member that is
//!    down reports nothing new, so the watermark cannot advance until that member returns, or becomes an
//!    *expired member* after being down for longer than the grace period ([`member_expiry`]).
//! 2. **Confirmed.** All replicas have reported that they hide those keys. From now on, incrementing such a
//!    key starts a new counter at zero, as if the key had never existed.
//! 3. **Purged.** Every replica has reported that it has *settled*: since phase 2, it has completed another
//!    anti-entropy session with each of the other replicas. Before phase 2, a counter increment could still
//!    be written on top of the tombstone or expired value of a dead key. All such increments have now reached
//!    every replica, so the rows of the dead keys can be removed from disk.
//!
//! A replica does not advance `hidden` in a slot until it has removed the rows that are dead at `confirmed`.
//! Otherwise a counter could be lost. Suppose that an increment of a dead key starts a new counter while the
//! key's tombstone is still on disk. If `hidden` then advanced past the counter's version, the counter would
//! be mistaken for a part of the dead key, and would be hidden and removed along with the tombstone.
//! The other replicas wait for that replica: while their `hidden` watermarks differ, so do their digests of a
//! dead key, and a compare-and-set on that key cannot succeed.
//!
//! Unless a replica loses data, its progress only moves forward, so the times that it reports stay valid as
//! lower bounds. The protocol therefore needs no synchronized rounds, leader or votes. Each replica raises
//! its watermarks whenever the minimum over all reports rises, and also adopts a higher `hidden` watermark
//! that another replica reports. Whenever `hidden` advances, the slot's Merkle tree must be rehashed. To make
//! that rare, a watermark advances by a third of the grace period at a time. All replicas of a slot advance
//! to the same timestamps, but different groups of slots advance at different times.
//!
//! [`TombstoneGc`] is a pure state machine. The shell calls [`step`](TombstoneGc::step) periodically (see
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
pub use message::{GcMessage, RangeGcProgress, SlotGcProgress};
use removal::{RemovalPass, RemovalState};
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
/// Delay before a failed storage operation (persisting watermarks or removing rows) is retried.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// How often the shell calls [`TombstoneGc::step`] while a storage operation is running, or while there are
/// no rows to remove.
const RUNNING_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// This node's GC progress in one slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct SlotState {
    watermark: GcWatermark,
    /// When `watermark.confirmed` last changed, by this node's hybrid logical clock.
    confirmed_advanced_at: Hlc,
    /// The highest `confirmed` watermark for which this node has settled (phase 3 in the [module documentation](self)).
    settled: Hlc,
    /// The watermark up to which all dead rows have been removed from disk.
    removed_up_to: Hlc,
    /// The time up to which the slot was verified against every other replica, as of the last check.
    verified_time: Hlc,
}

impl SlotState {
    fn progress(&self) -> SlotGcProgress {
        let has_removed_hidden_rows = self.removed_up_to >= self.watermark.hidden;
        SlotGcProgress {
            verified_time: if has_removed_hidden_rows { self.verified_time } else { Hlc::ZERO },
            hidden: self.watermark.hidden,
            settled: self.settled,
        }
    }
}

/// The state of one cycle of watermark checks. A *check* determines whether a slot's watermarks can advance.
/// A cycle checks every slot once, and is spread over several calls of [`TombstoneGc::step`].
#[derive(Debug, Default)]
struct CheckCycle {
    /// The next slot to check.
    next_slot: Slot,
    /// The replicas from which this node has no recent report on at least one of the slots checked so far.
    unresponsive_replicas: BTreeSet<NodeId>,
    /// The lowest `hidden` watermark of the slots checked so far.
    oldest_watermark: Option<Hlc>,
    /// Whether a replica has made progress since the cycle began, so that the next cycle must follow at once.
    is_outdated: bool,
}

/// The tombstone GC state machine of one node. See the [module documentation](self).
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
    /// The slots that may have dead rows to remove, each with the progress of the scan (the *pass*) that
    /// finds and removes those rows.
    pending_passes: BTreeMap<Slot, RemovalPass>,
    /// The slot at which the next removal step starts, so that the slots in `pending_passes` are processed
    /// round-robin.
    removal_cursor: Slot,
    removal_state: RemovalState,
    /// Watermarks that are being persisted.
    pending_watermarks: Option<Vec<(Slot, GcWatermark)>>,
    check_cycle: CheckCycle,
    /// When the next batch of slots is due to be checked.
    next_check_at: MonoMicros,
    /// When the next progress report is due to be sent.
    next_report_at: MonoMicros,
    /// The sequence number of the last report that this node has sent.
    report_number: u64,
    status: GcStatus,
}

impl TombstoneGc {
    /// Creates the state machine of `node` with the persisted watermarks that `stored_watermark_of` returns
    /// for each slot. The first check is due at `now`. `clock` is the current time of the node's hybrid
    /// logical clock.
    pub fn new(
        node: NodeId,
        grace: Duration,
        ring: Arc<Ring>,
        stored_watermark_of: impl Fn(Slot) -> GcWatermark,
        now: MonoMicros,
        clock: Hlc,
    ) -> TombstoneGc {
        let state = |slot: Slot| {
            let watermark = stored_watermark_of(slot);
            SlotState {
                watermark,
                confirmed_advanced_at: clock,
                settled: watermark.purgeable,
                removed_up_to: Hlc::ZERO,
                verified_time: Hlc::ZERO,
            }
        };
        let state: Vec<SlotState> = (0..SLOTS).map(state).collect();
        // The last removal pass may not have completed before the restart, so repeat it.
        let slots_to_rescan =
            (0..SLOTS).zip(&state).filter(|(_, state)| state.watermark.purgeable > Hlc::ZERO);
        let pending_passes = slots_to_rescan
            .map(|(slot, state)| (slot, RemovalPass::new(state.watermark.purgeable)))
            .collect();
        TombstoneGc {
            node,
            grace,
            ring,
            expired_members: BTreeSet::new(),
            slot_states: state,
            started_at: now,
            peer_reports: PeerReports::default(),
            pending_passes,
            removal_cursor: 0,
            removal_state: RemovalState::Idle { next_step_at: now },
            pending_watermarks: None,
            check_cycle: CheckCycle::default(),
            next_check_at: now,
            next_report_at: now,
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

    /// Sets the expired members, which GC ignores. The order of calls matters: if a node has published a
    /// retention floor after learning that these members have expired, call this method first, and only then
    /// pass that floor to [`step`](TombstoneGc::step).
    pub fn set_expired_members(&mut self, expired_members: BTreeSet<NodeId>) {
        self.expired_members = expired_members;
    }

    /// Sets the grace period.
    pub fn set_grace(&mut self, grace: Duration) {
        self.grace = grace;
    }

    /// Discards the reports of `peer`, which is down. The peer may return with less data, in which case the
    /// reports would no longer be true.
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
            self.request_check(now);
        }
        Ok(())
    }

    /// Checks all slots as soon as possible, including those that the current cycle has already checked.
    fn request_check(&mut self, now: MonoMicros) {
        self.check_cycle.is_outdated = self.check_cycle.next_slot > 0;
        self.next_check_at = self.next_check_at.min(now);
    }

    /// Performs the work that is due at `now`. `verified_times` holds this node's verified times, and
    /// `retention_floors` the members' retention floors. While any member is expired, the caller must include
    /// a node in `retention_floors` only if that node is known to have learned that the member has expired,
    /// and therefore rejects that member's rows.
    pub fn step(
        &mut self,
        now: Now,
        verified_times: &VerifiedTimes,
        retention_floors: &BTreeMap<NodeId, Hlc>,
        effects: &mut Vec<GcEffect>,
    ) {
        if now.mono >= self.next_check_at && self.pending_watermarks.is_none() {
            let retention_floor = self.min_retention_floor(now, retention_floors);
            self.check_slots(now, verified_times, retention_floor, effects);
        }
        if now.mono >= self.next_report_at {
            self.next_report_at = now.mono + REPORT_INTERVAL;
            self.send_reports(effects);
        }
        self.start_removal_step(now.mono, effects);
    }

    /// Handles the result of [`GcEffect::RaiseWatermarks`]. `is_stored` is `true` if the watermarks are
    /// durable, and `false` if the store failed.
    pub fn on_watermarks_raised(&mut self, now: MonoMicros, clock: Hlc, is_stored: bool) {
        let Some(watermarks) = self.pending_watermarks.take() else { return };
        if !is_stored {
            self.next_check_at = now + RETRY_DELAY;
            return;
        }
        for (slot, watermark) in watermarks {
            let Some(state) = self.slot_states.get_mut(usize::from(slot)) else { continue };
            if watermark.confirmed > state.watermark.confirmed {
                state.confirmed_advanced_at = clock;
            }
            if watermark.purgeable > state.watermark.purgeable {
                self.pending_passes.insert(slot, RemovalPass::new(watermark.purgeable));
            }
            state.watermark = watermark;
        }
        self.next_report_at = self.next_report_at.min(now);
    }

    /// Sends each peer this node's progress in the slots of which both nodes are replicas.
    fn send_reports(&mut self, effects: &mut Vec<GcEffect>) {
        let progress =
            |slot: Slot| self.slot_states.get(usize::from(slot)).copied().unwrap_or_default().progress();
        let reports_by_peer = build_reports(&self.ring, self.node, progress);
        self.report_number += 1;
        for (peer, ranges) in reports_by_peer {
            for message in GcMessage::split(self.report_number, &ranges) {
                effects.push(GcEffect::Send { to: peer, bytes: message.encode() });
            }
        }
    }

    /// The delay until [`step`](TombstoneGc::step) has work to do, unless an input arrives first.
    pub fn next_step_delay(&self, now: MonoMicros) -> Duration {
        let next_check_at =
            if self.pending_watermarks.is_some() { now + RUNNING_POLL_INTERVAL } else { self.next_check_at };
        let next_removal_at = match self.removal_state {
            RemovalState::Idle { next_step_at } if !self.pending_passes.is_empty() => next_step_at,
            _ => now + RUNNING_POLL_INTERVAL,
        };
        next_check_at.min(self.next_report_at).min(next_removal_at).since(now)
    }

    /// The current status.
    pub fn status(&self) -> &GcStatus {
        &self.status
    }
}
