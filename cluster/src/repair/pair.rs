//! The anti-entropy state that this node keeps for each peer with which it shares slots. The two nodes form a
//! *pair*, and compare their shared slots in *sessions*.

use std::time::Duration;

use gyre_storage::{Hlc, SlotSet};

use super::scope::RepairMode;
use super::session::{RepairError, RepairSession, SLOT_GROUP_KEYS_MAX};
use crate::node::NodeId;
use crate::time::MonoMicros;

/// The delay before a pair's first session, so that the session does not add to the load of a node that has
/// just started.
const FIRST_SESSION_DELAY: Duration = Duration::from_secs(5);
/// Upper bound of the jitter that is added to [`FIRST_SESSION_DELAY`], so that pairs do not all start at
/// once.
const FIRST_SESSION_JITTER_MS: u64 = 10_000;
/// The pause after a failed session. It doubles with each consecutive failure, up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_secs(2);
const BACKOFF_MAX: Duration = Duration::from_secs(120);

/// The operation that a session is waiting for. It runs on the local store, on the peer's store, or on both.
#[derive(Clone, Copy, Debug)]
pub(super) struct OutstandingStep {
    pub(super) id: u64,
    pub(super) is_local_pending: bool,
    pub(super) is_remote_pending: bool,
    pub(super) deadline: MonoMicros,
}

/// The anti-entropy state for one peer.
#[derive(Debug, Default)]
pub(super) struct Pair {
    pub(super) is_peer_up: bool,
    /// Whether this node is the pair's *initiator*: the one of the two nodes that starts and runs the
    /// sessions.
    pub(super) is_initiator: bool,
    pub(super) shared_slots: SlotSet,
    /// Slots to compare as soon as possible, without waiting for the periodic session.
    pub(super) requested_slots: SlotSet,
    /// Slots whose next comparison must read all rows.
    pub(super) full_slots: SlotSet,
    /// Those of `full_slots` whose digests a failed session has already discarded. A retry must not discard them again,
    /// or slots that take longer to hash than the timeout would never be verified.
    pub(super) discarded_slots: SlotSet,
    /// When the next periodic session over all shared slots is due.
    pub(super) session_due_at: MonoMicros,
    /// The value of the hybrid logical clock when the previous periodic session was due.
    pub(super) last_due_hlc: Hlc,
    pub(super) session: Option<RepairSession>,
    pub(super) outstanding_step: Option<OutstandingStep>,
    /// After a failed session, no new session starts before this time.
    pub(super) paused_until: MonoMicros,
    /// Number of consecutive failed sessions.
    pub(super) consecutive_failures: u32,
    pub(super) last_error: Option<RepairError>,
    /// When this node last asked the peer to start a session for `requested_slots`.
    pub(super) session_requested_at: Option<MonoMicros>,
    /// When a session last finished bringing a group of slots in sync.
    pub(super) last_verified_at: Option<MonoMicros>,
    pub(super) completed_sessions: u64,
    /// A session compares the slots in groups. This is the target number of keys per
    /// group for the next session. The target shrinks after a timeout, and grows again after a completed
    /// session.
    pub(super) slot_group_keys_target: u64,
}

impl Pair {
    pub(super) fn new(is_initiator: bool, peer: NodeId, now: MonoMicros) -> Pair {
        let jitter = peer.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        Pair {
            is_initiator,
            session_due_at: (now + FIRST_SESSION_DELAY).plus_millis(jitter % FIRST_SESSION_JITTER_MS),
            paused_until: now,
            slot_group_keys_target: SLOT_GROUP_KEYS_MAX,
            ..Pair::default()
        }
    }

    pub(super) fn mark_peer_up(&mut self) {
        if !self.is_peer_up {
            self.is_peer_up = true;
            self.consecutive_failures = 0;
            self.paused_until = MonoMicros(0);
            self.session_requested_at = None;
        }
    }

    /// Schedules `slots` to be compared as soon as possible. Slots that are still queued in the running
    /// session are left out, because that session will compare them anyway.
    pub(super) fn request_slots(&mut self, slots: &SlotSet, mode: RepairMode) {
        let previous_counts = (self.requested_slots.len(), self.full_slots.len());
        let mut slots = slots.clone();
        slots.intersect_with(&self.shared_slots);
        if mode == RepairMode::Full {
            self.full_slots.union_with(&slots);
        }
        if let Some(session) = &mut self.session {
            session.skips_recent_rows = false;
            slots.subtract(session.unstarted_slots());
        }
        self.requested_slots.union_with(&slots);
        if (self.requested_slots.len(), self.full_slots.len()) != previous_counts {
            self.session_requested_at = None;
        }
    }

    /// Records that the initiator has compared `slots` in `mode`.
    pub(super) fn on_verified(&mut self, now: MonoMicros, slots: &SlotSet, mode: RepairMode) {
        self.last_verified_at = Some(now);
        if mode == RepairMode::Full {
            self.full_slots.subtract(slots);
            self.discarded_slots.subtract(slots);
        }
        if !self.is_initiator {
            let mut satisfied_slots = slots.clone();
            satisfied_slots.subtract(&self.full_slots);
            self.requested_slots.subtract(&satisfied_slots);
        }
    }

    /// Counts a failed session, and delays the next one.
    pub(super) fn back_off(&mut self, now: MonoMicros) {
        let backoff = BACKOFF_MIN.saturating_mul(1 << self.consecutive_failures.min(10)).min(BACKOFF_MAX);
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        self.paused_until = now + backoff;
    }
}

/// Whether `node` initiates the sessions with `peer`. The choice is pseudorandom, so each node is the
/// initiator for about half of its peers.
pub(super) fn is_initiator(node: NodeId, peer: NodeId) -> bool {
    let is_swapped = (node.0 ^ peer.0).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 63 == 1;
    (node < peer) != is_swapped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pair_has_one_initiator_and_each_node_is_the_initiator_in_about_half_of_its_pairs() {
        let nodes: Vec<NodeId> = (1..=60u64).map(|n| NodeId(n.wrapping_mul(0xd134_2543_de82_ef95))).collect();
        for &node in &nodes {
            let peers = nodes.iter().filter(|&&peer| peer != node);
            let initiated = peers
                .inspect(|&&peer| assert_ne!(is_initiator(node, peer), is_initiator(peer, node)))
                .filter(|&&peer| is_initiator(node, peer));
            let initiated = initiated.count();
            assert!((15..=45).contains(&initiated), "the node is the initiator in {initiated} of 59 pairs");
        }
    }
}
