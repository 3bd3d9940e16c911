//! Tombstone garbage collection: decides when a tombstone can be removed without resurrecting deleted data.
//!
//! If a tombstone is removed too early, the deleted data can return from a replica, a hint or an orphaned row
//! that the tombstone never reached (Cassandra's "zombies"). Age alone is therefore not enough. The replicas
//! of a slot agree on a *GC watermark*, a timestamp below which no write is still in flight, and remove only
//! keys that are dead at the watermark. It advances in three phases ([`gyre_storage::PurgeHorizon`] explains
//! why):
//!
//! 1. **Hidden.** A replica hides the keys that are dead at the watermark. The watermark must be older than
//!    the grace period, than the time up to which all replicas of the slot have been verified against each
//!    other ([`Verified`]), and than any data that a member holds for other nodes, with or without a hint
//!    ([`kept`]). Replicas report their verified times, and members gossip their *retention floor*. A member
//!    that is down reports nothing new, so it blocks the watermark until it has been down for longer than the
//!    grace period and expires ([`absence`]).
//! 2. **Counted.** All replicas have reported that they hide those keys.
//! 3. **Purged.** All replicas have reported another anti-entropy session with each other since phase 2 (they
//!    have *settled*). Any increment that was applied on top of a dead register while that was still possible
//!    has now reached every replica.
//!
//! A replica does not advance `hidden` in a slot until it has removed the rows that are dead at `counted`.
//! Otherwise a counter that restarted from zero next to a tombstone could fall below the next watermark while
//! the tombstone still exists, and be mistaken for part of the dead key.
//!
//! Reports state facts that stay true, so the protocol needs no rounds, leader or votes. Each replica takes
//! the minimum of all reports whenever it rises, and adopts any `hidden` watermark of another replica.
//! Watermarks advance in increments of a third of the grace period, identical on all replicas and staggered
//! across slots, because each advance rehashes the slot's Merkle tree.
//!
//! This is a state machine. The shell calls [`step`](Purge::step) periodically (see [`wait`](Purge::wait)),
//! passes in messages and results, and performs the effects.

pub mod absence;
mod agreement;
mod api;
pub mod kept;
mod message;
mod removal;
mod statements;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::{Hlc, PurgeHorizon, SLOTS, Slot};

pub use agreement::has_compared_all;
pub use api::{Effect, PurgeStatus};
pub use message::{PurgeMessage, Report, SlotReport};
use removal::{Pass, Removal};
use statements::{Statements, reports};

use crate::node::NodeId;
use crate::repair::Verified;
use crate::ring::Ring;
use crate::time::{MonoMicros, Now};
use crate::wire::Malformed;

/// Default grace period: the minimum age of a tombstone before it can be removed.
pub const GRACE_DEFAULT: Duration = Duration::from_secs(72 * 3600);
/// Maximum interval between a replica's progress reports.
const REPORT_EVERY: Duration = Duration::from_secs(30);
/// Delay before a failed step is retried.
const PAUSE: Duration = Duration::from_secs(10);
/// Polling interval while a step is running.
const WAIT_RUNNING: Duration = Duration::from_secs(1);

/// This node's GC progress in one slot.
#[derive(Clone, Copy, Debug, Default)]
struct Own {
    horizon: PurgeHorizon,
    /// When `horizon.counted` last changed, by this node's hybrid logical clock.
    counted_at: Hlc,
    settled: Hlc,
    /// The watermark up to which all dead rows have been removed from disk.
    removed: Hlc,
    /// The time up to which the slot was verified against every other replica, as of the last check.
    verified: Hlc,
}

impl Own {
    fn report(&self) -> SlotReport {
        SlotReport { verified: self.verified, hidden: self.horizon.hidden, settled: self.settled }
    }
}

/// State of one round of watermark checks over all slots.
#[derive(Debug, Default)]
struct Round {
    /// The next slot to check.
    next: Slot,
    silent: BTreeSet<NodeId>,
    oldest: Option<Hlc>,
}

/// The tombstone GC state machine of one node. See the [module](self).
#[derive(Debug)]
pub struct Purge {
    node: NodeId,
    grace: Duration,
    ring: Arc<Ring>,
    /// Expired members, whose reports are not needed.
    lapsed: BTreeSet<NodeId>,
    /// Indexed by slot.
    own: Vec<Own>,
    began: MonoMicros,
    peers: Statements,
    /// Slots with rows to remove, and the progress of each pass.
    waiting: BTreeMap<Slot, Pass>,
    /// Round-robin cursor into `waiting`.
    hand: Slot,
    removal: Removal,
    /// Watermarks that are being persisted.
    raising: Option<Vec<(Slot, PurgeHorizon)>>,
    round: Round,
    look_at: MonoMicros,
    report_at: MonoMicros,
    reports: u64,
    status: PurgeStatus,
}

impl Purge {
    /// Creates the state machine of `node` from the watermarks in its store, `watermarks`. The first check is
    /// due at `now`; `clock` is the node's hybrid logical clock.
    pub fn new(
        node: NodeId,
        grace: Duration,
        ring: Arc<Ring>,
        horizons: impl Fn(Slot) -> PurgeHorizon,
        now: MonoMicros,
        clock: Hlc,
    ) -> Purge {
        let own = |slot: Slot| {
            let horizon = horizons(slot);
            Own {
                horizon,
                counted_at: clock,
                settled: horizon.purged,
                removed: Hlc::ZERO,
                verified: Hlc::ZERO,
            }
        };
        let own: Vec<Own> = (0..SLOTS).map(own).collect();
        // The last removal pass may not have completed before the restart, so repeat it.
        let begun = (0..SLOTS).zip(&own).filter(|(_, own)| own.horizon.purged > Hlc::ZERO);
        let waiting = begun.map(|(slot, own)| (slot, Pass::of(own.horizon.purged))).collect();
        Purge {
            node,
            grace,
            ring,
            lapsed: BTreeSet::new(),
            own,
            began: now,
            peers: Statements::default(),
            waiting,
            hand: 0,
            removal: Removal::Idle { until: now },
            raising: None,
            round: Round::default(),
            look_at: now,
            report_at: now,
            reports: 0,
            status: PurgeStatus::default(),
        }
    }

    /// Sets the ring.
    pub fn set_ring(&mut self, ring: Arc<Ring>) {
        if Arc::ptr_eq(&ring, &self.ring) {
            return;
        }
        self.peers.keep_members(&ring);
        self.ring = ring;
    }

    /// Sets the expired members, which GC ignores. Call this before passing the floor of any member that
    /// already knows of these expiries.
    pub fn set_lapsed(&mut self, lapsed: BTreeSet<NodeId>) {
        self.lapsed = lapsed;
    }

    /// Sets the grace period.
    pub fn set_grace(&mut self, grace: Duration) {
        self.grace = grace;
    }

    /// Discards the reports of `peer`, which is down: they may no longer hold when it returns.
    pub fn peer_down(&mut self, peer: NodeId) {
        self.peers.forget(peer);
    }

    /// Handles a message from the peer `from`.
    ///
    /// # Errors
    /// Returns [`Malformed`], and changes nothing, if `bytes` do not decode.
    pub fn receive(&mut self, now: MonoMicros, from: NodeId, bytes: &[u8]) -> Result<(), Malformed> {
        let message = PurgeMessage::decode(bytes)?;
        let is_of_peer = self.ring.contains(from) && from != self.node;
        if is_of_peer && self.peers.take(now, from, message) {
            self.look_at = self.look_at.min(now);
        }
        Ok(())
    }

    /// Advances to `now`. `verified` holds this node's verified times, and `retention_floors` the members' retention
    /// floors. While any member is expired, `retention_floors` must include only nodes that are known to reject its
    /// data.
    pub fn step(
        &mut self,
        now: Now,
        verified: &Verified,
        floors: &BTreeMap<NodeId, Hlc>,
        effects: &mut Vec<Effect>,
    ) {
        if now.mono >= self.look_at && self.raising.is_none() {
            let floor = self.floor(now, floors);
            self.look(now, verified, floor, effects);
        }
        if now.mono >= self.report_at {
            self.report_at = now.mono + REPORT_EVERY;
            self.report(effects);
        }
        self.remove(now.mono, effects);
    }

    /// Handles the result of [`Effect::Raise`]. `is_stored` is `true` if the watermarks are durable, and
    /// `false` if the store failed.
    pub fn raised(&mut self, now: MonoMicros, clock: Hlc, is_stored: bool) {
        let Some(raised) = self.raising.take() else { return };
        if !is_stored {
            self.look_at = now + PAUSE;
            return;
        }
        for (slot, horizon) in raised {
            let Some(own) = self.own.get_mut(usize::from(slot)) else { continue };
            if horizon.counted > own.horizon.counted {
                own.counted_at = clock;
            }
            if horizon.purged > own.horizon.purged {
                self.waiting.insert(slot, Pass::of(horizon.purged));
            }
            own.horizon = horizon;
        }
        self.report_at = self.report_at.min(now);
    }

    /// Sends each peer this node's progress in the slots that both replicate.
    fn report(&mut self, effects: &mut Vec<Effect>) {
        let reached = |slot: Slot| self.own.get(usize::from(slot)).copied().unwrap_or_default().report();
        let to = reports(&self.ring, self.node, reached);
        self.reports += 1;
        for (peer, reports) in to {
            for message in PurgeMessage::cut(self.reports, &reports) {
                effects.push(Effect::Send { to: peer, bytes: message.encode() });
            }
        }
    }

    /// The delay until [`step`](Purge::step) has work to do, unless an input arrives first.
    pub fn wait(&self, now: MonoMicros) -> Duration {
        let look = if self.raising.is_some() { now + WAIT_RUNNING } else { self.look_at };
        let remove = match self.removal {
            Removal::Idle { until } if !self.waiting.is_empty() => until,
            _ => now + WAIT_RUNNING,
        };
        look.min(self.report_at).min(remove).since(now)
    }

    /// The current status.
    pub fn status(&self) -> &PurgeStatus {
        &self.status
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
