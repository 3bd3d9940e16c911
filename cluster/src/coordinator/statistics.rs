//! Coordinator statistics.

use crate::level::Consistency;
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::rmw::SiblingAlert;

/// The classes by which operations are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationClass {
    Read,
    /// Blind writes.
    Write,
    /// Read-modify-writes, counted on the client's node.
    Rmw,
    /// Scans, counts, FLUSHDB and the like.
    Admin,
}

impl OperationClass {
    pub const ALL: [OperationClass; 4] =
        [OperationClass::Read, OperationClass::Write, OperationClass::Rmw, OperationClass::Admin];

    /// The name of the class in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            OperationClass::Read => "read",
            OperationClass::Write => "write",
            OperationClass::Rmw => "rmw",
            OperationClass::Admin => "admin",
        }
    }
}

/// The outcome counts for one class and level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeCounts {
    /// Completed operations, including those that returned an error because of the data they read.
    pub completed: u64,
    /// [`Failure::Unavailable`] or [`Failure::DiskFull`].
    pub unavailable: u64,
    /// [`Failure::Timeout`].
    pub timed_out: u64,
    /// [`Failure::Overloaded`].
    pub overloaded: u64,
}

/// The coordinator's monotonic counters since its creation, and the peers that are currently unresponsive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    outcomes: [[OutcomeCounts; 3]; 4],
    /// Linked peers that requests currently skip because their links have stalled, in ascending order.
    pub unresponsive: Vec<NodeId>,
    /// Reads whose replicas disagreed.
    pub digest_mismatches: u64,
    /// Blocking read repairs, sent to replicas that had replied to the read.
    pub repairs_blocking: u64,
    /// Background read repairs, sent to replicas that had not replied.
    pub repairs_background: u64,
    /// Hedged reads (speculative retries): requests to a further replica because the first ones were slow.
    pub speculative_retries: u64,
    /// Interrupted transactions that a recovery of this worker has committed.
    pub recovered_commits: u64,
    /// Interrupted transactions that a recovery of this worker has aborted.
    pub recovered_aborts: u64,
    /// Writes with a causal context that left enough siblings to warn the operator.
    pub siblings_many: u64,
    /// Writes with a causal context that kept only the newest sibling, since there were too many.
    pub siblings_merged: u64,
    /// Siblings that those writes dropped.
    pub siblings_dropped: u64,
    /// Read-modify-writes sent to the key's primary on another node.
    pub forwarded: u64,
    /// Superseded writes that were resent with a new version, because a replica may have held an earlier
    /// write from a clock that was ahead, or because a read-modify-write had missed them.
    pub superseded_writes: u64,
    /// Read-modify-writes that were retried after a compare-and-set conflict.
    pub conflict_retries: u64,
    /// Rows written with fallbacks in place of replicas that were down.
    pub fallback_writes: u64,
    /// How often a peer was marked unresponsive because its link had stalled.
    pub marked_unresponsive: u64,
    /// Peer requests rejected because they were routed by an outdated ring.
    pub fenced_requests: u64,
    /// Hints requested because a live replica did not acknowledge a row.
    pub hints_late: u64,
    /// Records that this node has delivered by hinted handoff.
    pub replayed: u64,
    /// Requests served as a replica: rows applied, records and digests read, pages scanned,
    /// read-modify-writes.
    pub served: u64,
}

impl Statistics {
    /// The outcome counts for `class` and `level`.
    pub fn outcomes(&self, class: OperationClass, level: Consistency) -> OutcomeCounts {
        self.outcomes
            .get(class as usize)
            .and_then(|levels| levels.get(level as usize))
            .copied()
            .unwrap_or_default()
    }

    pub(crate) fn count_sibling_alert(&mut self, sibling_alert: SiblingAlert) {
        match sibling_alert {
            SiblingAlert::Many { .. } => self.siblings_many += 1,
            SiblingAlert::Merged { dropped } => {
                self.siblings_merged += 1;
                self.siblings_dropped += dropped as u64;
            }
        }
    }

    pub(crate) fn count(&mut self, class: OperationClass, level: Consistency, outcome: &Outcome) {
        let Some(outcomes) =
            self.outcomes.get_mut(class as usize).and_then(|row| row.get_mut(level as usize))
        else {
            return;
        };
        match outcome {
            Outcome::Failed(
                Failure::Unavailable { .. }
                | Failure::DiskFull { .. }
                | Failure::ClockUnverified
                | Failure::InDoubt
                | Failure::NoPrimary,
            ) => outcomes.unavailable += 1,
            Outcome::Failed(Failure::Timeout { .. }) => outcomes.timed_out += 1,
            Outcome::Failed(Failure::Overloaded) => outcomes.overloaded += 1,
            _ => outcomes.completed += 1,
        }
    }
}
