//! The anti-entropy state of this node and one peer with which it shares slots.

use std::time::Duration;

use gyre_storage::SlotSet;

use super::exchange::{Exchange, PORTION_KEYS_MAX, Trouble};
use crate::node::NodeId;
use crate::time::MonoMicros;

/// Delay of the first session after a start, so that it avoids the startup load.
const FIRST_AFTER: Duration = Duration::from_secs(5);
/// Jitter added to that delay, so that pairs do not all start at once.
const FIRST_SPREAD_MS: u64 = 10_000;
/// Backoff after a pair's first failure; it doubles with each further failure.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(120);

/// The outstanding step of a session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiting {
    pub(super) id: u64,
    pub(super) here: bool,
    pub(super) there: bool,
    pub(super) until: MonoMicros,
}

/// The anti-entropy state for one peer.
#[derive(Debug)]
pub(super) struct Pair {
    pub(super) is_up: bool,
    /// Whether this node is the initiator.
    pub(super) drives: bool,
    pub(super) shared: SlotSet,
    /// Slots to compare ahead of the periodic session.
    pub(super) wanted: SlotSet,
    /// When the next periodic session over all shared slots is due.
    pub(super) due_at: MonoMicros,
    pub(super) exchange: Option<Exchange>,
    pub(super) waiting: Option<Waiting>,
    /// End of the backoff.
    pub(super) paused_until: MonoMicros,
    pub(super) failures: u32,
    pub(super) trouble: Option<Trouble>,
    /// When the peer was last asked to start a session for `requested`.
    pub(super) asked_at: Option<MonoMicros>,
    /// When any slots were last verified.
    pub(super) verified_at: Option<MonoMicros>,
    pub(super) completed: u64,
    pub(super) portion_keys_max: u64,
}

impl Pair {
    pub(super) fn new(drives: bool, peer: NodeId, now: MonoMicros) -> Pair {
        let spread = peer.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        Pair {
            is_up: false,
            drives,
            shared: SlotSet::default(),
            wanted: SlotSet::default(),
            due_at: (now + FIRST_AFTER).plus_millis(spread % FIRST_SPREAD_MS),
            exchange: None,
            waiting: None,
            paused_until: now,
            failures: 0,
            trouble: None,
            asked_at: None,
            verified_at: None,
            completed: 0,
            portion_keys_max: PORTION_KEYS_MAX,
        }
    }

    pub(super) fn set_up(&mut self) {
        if !self.is_up {
            self.is_up = true;
            self.failures = 0;
            self.paused_until = MonoMicros(0);
            self.asked_at = None;
        }
    }

    /// Schedules `slots` for a prompt comparison.
    pub(super) fn want(&mut self, slots: &SlotSet) {
        let before = self.wanted.len();
        let mut slots = slots.clone();
        if let Some(exchange) = &self.exchange {
            slots.subtract(exchange.left());
        }
        self.wanted.add(&slots);
        if self.wanted.len() > before {
            self.asked_at = None;
        }
    }

    /// Backs off after a failure.
    pub(super) fn pause(&mut self, now: MonoMicros) {
        let pause = PAUSE_MIN.saturating_mul(1 << self.failures.min(10)).min(PAUSE_MAX);
        self.failures = self.failures.saturating_add(1);
        self.paused_until = now + pause;
    }
}

/// Whether `node` initiates the sessions with `peer`. Each node initiates about half of its sessions.
pub(super) fn drives(node: NodeId, peer: NodeId) -> bool {
    let is_swapped = (node.0 ^ peer.0).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 63 == 1;
    (node < peer) != is_swapped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_of_two_drives_and_each_of_many_about_half() {
        let nodes: Vec<NodeId> = (1..=60u64).map(|n| NodeId(n.wrapping_mul(0xd134_2543_de82_ef95))).collect();
        for &node in &nodes {
            let others = nodes.iter().filter(|&&other| other != node);
            let driven = others
                .inspect(|&&other| assert_ne!(drives(node, other), drives(other, node)))
                .filter(|&&other| drives(node, other));
            let driven = driven.count();
            assert!((15..=45).contains(&driven), "{driven} of 59");
        }
    }
}
