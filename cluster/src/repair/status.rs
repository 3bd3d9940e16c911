//! Anti-entropy status and statistics for operators.
//!
//! Two nodes that share slots form a *pair*. One of them, the *initiator*, runs the sessions in which they
//! compare those slots. A slot's *verified time* with a peer is the time up to which the two nodes are known
//! to hold the same rows.

use gyre_storage::{Hlc, Slot};

use super::Repair;
use super::session::{RepairError, TransferStats};
use crate::node::NodeId;
use crate::time::MonoMicros;

/// Cumulative counts of the anti-entropy work that this node has done since its process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairTotals {
    /// Sessions that this node initiated and completed.
    pub completed_sessions: u64,
    /// Sessions that this node initiated and that were aborted.
    pub failed_sessions: u64,
    /// Rows sent to peers.
    pub rows_sent: u64,
    /// Rows received from peers.
    pub rows_received: u64,
    /// Total size of all anti-entropy messages sent, in bytes.
    pub bytes_sent: u64,
    /// Total size of all anti-entropy messages received, in bytes.
    pub bytes_received: u64,
    /// Keys compared individually in the sessions that this node initiated.
    pub keys_compared: u64,
    /// Ranges whose digests were compared in the sessions that this node initiated.
    pub ranges_compared: u64,
    /// Steps (single operations on this node's store) that this node ran at the request of peers.
    pub steps_served: u64,
    /// Slots whose orphaned rows this node has handed off to the slots' replicas.
    pub orphaned_slots_handed_off: u64,
}

impl RepairTotals {
    pub(super) fn add(&mut self, stats: &TransferStats) {
        self.rows_sent += stats.rows_pushed;
        self.rows_received += stats.rows_pulled;
        self.keys_compared += stats.keys_listed;
        self.ranges_compared += stats.ranges_compared;
    }
}

/// The state of anti-entropy between this node and a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PairState {
    /// A session is running.
    Running {
        /// Number of slots that the session has finished comparing.
        completed_slots: usize,
        /// Total number of slots in the session.
        total_slots: usize,
        stats: TransferStats,
        /// The duration of the session so far, in milliseconds.
        elapsed_ms: u64,
    },
    /// A session has been requested, and the pair's initiator will start it soon.
    Waiting,
    /// The peer is down.
    PeerDown,
    /// No session is running or requested.
    Idle,
}

/// The anti-entropy status for one peer that shares slots with this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PairStatus {
    pub peer: NodeId,
    /// Whether this node initiates the sessions with `peer`.
    pub is_initiator: bool,
    /// Number of shared slots.
    pub shared_slot_count: usize,
    /// Number of slots scheduled to be compared as soon as possible, ahead of the periodic session.
    pub requested_slot_count: usize,
    /// The current activity.
    pub state: PairState,
    /// Sessions that this node initiated and completed.
    pub completed_sessions: u64,
    /// Number of consecutive failed sessions.
    pub consecutive_failures: u32,
    /// Why the last session was aborted, if it was.
    pub last_error: Option<RepairError>,
    /// Milliseconds since this node and `peer` last finished comparing a slot; `None` if they have not
    /// finished any slot since this process started.
    pub verified_ms_ago: Option<u64>,
    /// The oldest verified time among the shared slots, and the slot that has it. [`Hlc::ZERO`] means that
    /// the slot has never been compared with `peer`.
    pub oldest_verified_time: (Hlc, Slot),
}

/// A snapshot of a node's anti-entropy state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairStatus {
    /// One entry per peer.
    pub pairs: Vec<PairStatus>,
    pub totals: RepairTotals,
    /// Number of slots marked for repair on this node.
    pub marked_slot_count: usize,
    /// Number of steps that peers have requested and that are still queued.
    pub queued_step_count: usize,
}

impl RepairStatus {
    /// The oldest verified time among all peers and slots, and the slot that has this time; `None` if this
    /// node shares no slots with any peer.
    pub fn oldest_verified_time(&self) -> Option<(Hlc, Slot)> {
        self.pairs.iter().map(|pair| pair.oldest_verified_time).min()
    }
}

impl Repair {
    /// Returns a snapshot of the state. This function scans every slot, so do not call it many times per
    /// second.
    pub fn status(&self, now: MonoMicros) -> RepairStatus {
        let ms_since = |since: MonoMicros| now.micros_since(since) / 1_000;
        let mut totals = self.totals;
        let mut pairs = Vec::new();
        for (&peer, pair) in self.pairs.iter().filter(|(_, pair)| !pair.shared_slots.is_empty()) {
            let state = match &pair.session {
                Some(session) => {
                    let (completed_slots, total_slots) = session.progress();
                    totals.add(&session.stats);
                    let (stats, elapsed_ms) = (session.stats, ms_since(session.started_at));
                    PairState::Running { completed_slots, total_slots, stats, elapsed_ms }
                }
                None if !pair.is_peer_up => PairState::PeerDown,
                None if !pair.requested_slots.is_empty() => PairState::Waiting,
                None => PairState::Idle,
            };
            pairs.push(PairStatus {
                peer,
                is_initiator: pair.is_initiator,
                shared_slot_count: pair.shared_slots.len(),
                requested_slot_count: pair.requested_slots.len(),
                state,
                completed_sessions: pair.completed_sessions,
                consecutive_failures: pair.consecutive_failures,
                last_error: pair.last_error,
                verified_ms_ago: pair.last_verified_at.map(ms_since),
                oldest_verified_time: self
                    .verified_times
                    .oldest(peer, &pair.shared_slots)
                    .unwrap_or_default(),
            });
        }
        RepairStatus {
            pairs,
            totals,
            marked_slot_count: self.marks.len(),
            queued_step_count: self.serve_queue.queued_count(),
        }
    }
}
