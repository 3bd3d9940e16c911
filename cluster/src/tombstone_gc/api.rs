//! Effects and status of tombstone GC. The [parent module](super) explains the protocol.

use gyre_storage::{GcWatermark, Hlc, Slot};

use crate::node::NodeId;

/// An action for the shell (the I/O layer) to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GcEffect {
    /// Send a message. No reply is expected.
    Send {
        to: NodeId,
        /// The encoded [`GcMessage`](super::GcMessage).
        bytes: Vec<u8>,
    },
    /// Raise these GC watermarks ([`gyre_storage::Store::raise_gc_watermarks`]). Pass the result to
    /// [`TombstoneGc::on_watermarks_raised`](super::TombstoneGc::on_watermarks_raised).
    RaiseWatermarks(Vec<(Slot, GcWatermark)>),
    /// Run one step of removing the rows of deleted and expired keys from disk
    /// ([`gyre_storage::Store::purge_slots`]). Pass the result to
    /// [`TombstoneGc::on_purged`](super::TombstoneGc::on_purged).
    Purge {
        /// The slots, each with the ring position at which to resume, or `None` to start at the beginning of
        /// the slot.
        slots: Vec<(Slot, Option<u64>)>,
        /// Maximum number of keys to examine across all slots.
        keys_max: usize,
    },
}

/// The state of tombstone GC, and counts of the work that it has done since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcStatus {
    /// Number of keys examined for removal.
    pub keys_examined: u64,
    /// Number of deleted or expired keys whose rows were removed from disk.
    pub keys_purged: u64,
    /// Number of rows removed from disk.
    pub rows_purged: u64,
    /// Number of slots in which the rows of deleted and expired keys have yet to be removed.
    pub slots_to_purge: usize,
    /// The lowest [`GcWatermark::hidden`] among this node's slots; [`Hlc::ZERO`] if any slot has no watermark
    /// yet.
    pub oldest_watermark: Hlc,
    /// Replicas from which this node has not received a recent report of their GC progress. The watermarks of
    /// their slots cannot advance.
    pub unresponsive_replicas: Vec<NodeId>,
    /// Members that hold old data (rows or hints) on behalf of other nodes. Data counts as old if its age
    /// exceeds the grace period or is unknown. No watermark can advance beyond the timestamps of that data.
    pub members_with_old_data: Vec<NodeId>,
}

impl GcStatus {
    /// All nodes that block tombstone GC, sorted by ID.
    pub fn blocked_by(&self) -> Vec<NodeId> {
        let mut nodes =
            [self.unresponsive_replicas.as_slice(), self.members_with_old_data.as_slice()].concat();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }
}
