//! Effects and status of tombstone GC.

use gyre_storage::{Hlc, PurgeHorizon, Slot};

use crate::node::NodeId;

/// An action for the shell to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send a message. No reply is expected.
    Send {
        to: NodeId,
        /// The encoded [`PurgeMessage`](super::PurgeMessage).
        bytes: Vec<u8>,
    },
    /// Raise these GC watermarks ([`gyre_storage::Store::raise_purge_horizons`]). Pass the result to
    /// [`Purge::raised`](super::Purge::raised).
    Raise(Vec<(Slot, PurgeHorizon)>),
    /// Run a step of tombstone GC ([`gyre_storage::Store::purge_slots`]). Pass the result to
    /// [`Purge::purged`](super::Purge::purged).
    Purge {
        /// The slots, each with the position prefix at which to resume.
        slots: Vec<(Slot, Option<u64>)>,
        /// Maximum number of keys to examine across all slots.
        keys: usize,
    },
}

/// The state of tombstone GC, and its totals since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PurgeStatus {
    /// Keys examined.
    pub looked_at: u64,
    pub keys: u64,
    /// Rows removed.
    pub rows: u64,
    /// Slots with dead rows that have yet to be removed.
    pub slots_waiting: usize,
    /// The lowest `hidden` watermark among this node's slots; [`Hlc::ZERO`] if any slot has none.
    pub oldest_horizon: Hlc,
    /// Replicas without a recent progress report. The watermarks of their slots cannot advance.
    pub silent: Vec<NodeId>,
    /// Members that hold, or may hold, data for other nodes that is older than the grace period. No watermark
    /// can pass that data.
    pub keeping: Vec<NodeId>,
}

impl PurgeStatus {
    /// All nodes that block tombstone GC, sorted by id.
    pub fn held_up_by(&self) -> Vec<NodeId> {
        let mut nodes = [self.silent.as_slice(), self.keeping.as_slice()].concat();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }
}
