//! The statistics that the coordinator of each worker collects.

use crate::level::Consistency;
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::rmw::SiblingAlert;

/// The classes into which the statistics divide operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum OperationClass {
    Read,
    /// Blind writes.
    Write,
    /// Read-modify-writes and the commits of transactions. A read-modify-write is counted on the node that
    /// its client is connected to, even if it is forwarded to another node.
    Rmw,
    /// Administrative and internal operations. This class covers all operations that belong to no other
    /// class, such as key scans, key counts, `FLUSHDB`, eviction and hinted handoff.
    Admin,
}

impl OperationClass {
    /// The name of the class in metrics.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// How many operations of one class and consistency level have ended with each kind of outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeCounts {
    /// Completed operations, including those that returned an error because of the data that they read, such
    /// as an `INCR` of a value that is not a number.
    pub completed: u64,
    /// Operations that failed with [`Failure::Unavailable`], [`Failure::DiskFull`],
    /// [`Failure::ClockUnverified`], [`Failure::BlockedByIntent`], [`Failure::NoPrimary`] or
    /// [`Failure::TransactionAborted`].
    pub unavailable: u64,
    /// Operations that failed with [`Failure::Timeout`].
    pub timed_out: u64,
    /// Operations that failed with [`Failure::Overloaded`].
    pub overloaded: u64,
}

/// Counts of events since the coordinator was created, and a list of the peers that are currently
/// unresponsive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// Indexed by operation class, and then by consistency level.
    outcomes: [[OutcomeCounts; Consistency::All as usize + 1]; 4],
    /// The peers that are connected, but that requests currently skip because the connection has stalled.
    /// Sorted by node ID.
    pub unresponsive_peers: Vec<NodeId>,
    /// Reads in which the replicas returned different digests.
    pub digest_mismatches: u64,
    /// Read repairs sent to replicas that had replied to the read. A read waits for such repairs before it
    /// returns its result.
    pub repairs_blocking: u64,
    /// Read repairs sent to replicas that had not replied to the read. A read does not wait for such repairs.
    pub repairs_background: u64,
    /// Hedged reads (speculative retries): requests that a read sent to an additional replica because the
    /// replicas that it had asked first were slow.
    pub speculative_retries: u64,
    /// Unfinished transactions that this worker has recovered by committing them.
    pub recovered_commits: u64,
    /// Unfinished transactions that this worker has recovered by aborting them.
    pub recovered_aborts: u64,
    /// Writes with a causal context that left their key with enough siblings to trigger a warning to the
    /// operator.
    pub writes_with_many_siblings: u64,
    /// Writes with a causal context that dropped all siblings of their key except the newest, because the
    /// number or total size of the siblings was too large.
    pub writes_that_dropped_siblings: u64,
    /// The total number of siblings dropped by the writes that `writes_that_dropped_siblings` counts.
    pub siblings_dropped: u64,
    /// Read-modify-writes sent to the key's primary on another node.
    pub forwarded_rmws: u64,
    /// Blind writes that were resent with a new version because a replica had reported them as superseded. A
    /// replica does so in two cases. In the first case, the replica may hold a row with a greater version,
    /// for example one written earlier by a node whose clock is ahead. In the second case, a
    /// read-modify-write with a greater version may have read the key before the blind write arrived.
    pub superseded_writes: u64,
    /// Read-modify-writes that were retried after a compare-and-set conflict, and transactions that had to
    /// run again.
    pub conflict_retries: u64,
    /// Rows that were sent to at least one fallback in place of a replica that was down.
    pub fallback_writes: u64,
    /// How often a peer was marked unresponsive because its link had stalled.
    pub times_marked_unresponsive: u64,
    /// Hints that this worker stored, or asked another node to store, at the end of a write because a replica
    /// or its fallback had not acknowledged the row.
    pub hints_for_missing_acks: u64,
    /// Records that this node has delivered by hinted handoff.
    pub replayed_hints: u64,
    /// Requests that this worker has served for peers, such as requests to store a row, to read a record or a
    /// digest, to scan a page of keys, or to execute a read-modify-write.
    pub served_requests: u64,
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

    pub(crate) fn count_sibling_alert(&mut self, sibling_count_alert: SiblingAlert) {
        match sibling_count_alert {
            SiblingAlert::Many { .. } => self.writes_with_many_siblings += 1,
            SiblingAlert::OnlyNewestKept { dropped_count } => {
                self.writes_that_dropped_siblings += 1;
                self.siblings_dropped += dropped_count as u64;
            }
        }
    }

    pub(crate) fn count_outcome(&mut self, class: OperationClass, level: Consistency, outcome: &Outcome) {
        let Some(outcomes) =
            self.outcomes.get_mut(class as usize).and_then(|by_level| by_level.get_mut(level as usize))
        else {
            return;
        };
        match outcome {
            Outcome::Failed(
                Failure::Unavailable { .. }
                | Failure::DiskFull { .. }
                | Failure::ClockUnverified
                | Failure::BlockedByIntent
                | Failure::NoPrimary
                | Failure::TransactionAborted,
            ) => outcomes.unavailable += 1,
            Outcome::Failed(Failure::Timeout { .. }) => outcomes.timed_out += 1,
            Outcome::Failed(Failure::Overloaded) => outcomes.overloaded += 1,
            _ => outcomes.completed += 1,
        }
    }
}
