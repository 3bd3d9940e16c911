//! What the coordinator counts.

use crate::level::Consistency;
use crate::modify::Crowd;
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};

/// Classes of operation, as far as statistics go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationClass {
    Read,
    /// Blind writes.
    Write,
    /// Read-modify-writes, counted where the client is.
    Modify,
    /// Scans, counts, FLUSHDB and the like.
    Admin,
}

impl OperationClass {
    pub const ALL: [OperationClass; 4] =
        [OperationClass::Read, OperationClass::Write, OperationClass::Modify, OperationClass::Admin];

    /// Its name in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            OperationClass::Read => "read",
            OperationClass::Write => "write",
            OperationClass::Modify => "modify",
            OperationClass::Admin => "admin",
        }
    }
}

/// How operations of one class and level have ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ends {
    /// Done (a refusal by what was read is one, too).
    pub done: u64,
    /// [`Failure::Unavailable`] or [`Failure::DiskFull`].
    pub unavailable: u64,
    /// [`Failure::Timeout`].
    pub timed_out: u64,
    /// [`Failure::Overloaded`].
    pub overloaded: u64,
}

/// What the coordinator shows: counters since it was made, which only grow, and who has fallen silent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    ends: [[Ends; 3]; 4],
    /// Peers with a link that nobody waits for now, since nothing moves there; ascending.
    pub silent: Vec<NodeId>,
    /// Reads whose replicas disagreed.
    pub digest_mismatches: u64,
    /// Repairs sent to replicas that had answered a read, which waited for them.
    pub repairs_blocking: u64,
    /// Repairs sent to replicas that were not asked.
    pub repairs_background: u64,
    /// Reads that asked a further replica because the first were slow.
    pub speculative_retries: u64,
    /// Interrupted transactions that a recovery of this worker has committed.
    pub recovered_commits: u64,
    /// Interrupted transactions that a recovery of this worker has aborted.
    pub recovered_aborts: u64,
    /// Writes with a context that left as many siblings as an operator should hear of.
    pub siblings_many: u64,
    /// Writes with a context that kept only the newest sibling, since there were too many.
    pub siblings_merged: u64,
    /// Siblings that these dropped.
    pub siblings_dropped: u64,
    /// Read-modify-writes sent to the key's primary on another node.
    pub forwarded: u64,
    /// Writes that were stamped anew, since some replica may have held what was written earlier by a clock that was ahead, or
    /// since a read-modify-write had not seen them.
    pub overtaken: u64,
    /// Read-modify-writes that were tried again, since the other replicas held something else than their leader.
    pub repeated: u64,
    /// Rows written with nodes standing in for replicas that were down.
    pub stood_in: u64,
    /// How often a peer was passed over from then on, since its link stood still.
    pub fallen_silent: u64,
    /// Requests of peers that were refused since they went by an earlier plan of the ring.
    pub fenced_off: u64,
    /// Hints asked for because a replica that was alive did not acknowledge a row.
    pub hints_late: u64,
    /// Records that other nodes have taken over from this one for its hints.
    pub replayed: u64,
    /// Requests served as a replica: rows applied, records and digests read, pages scanned, read-modify-writes.
    pub served: u64,
}

impl Statistics {
    /// How operations of this class and level have ended.
    pub fn ends(&self, class: OperationClass, level: Consistency) -> Ends {
        self.ends
            .get(class as usize)
            .and_then(|levels| levels.get(level as usize))
            .copied()
            .unwrap_or_default()
    }

    pub(crate) fn count_crowd(&mut self, crowd: Crowd) {
        match crowd {
            Crowd::Many { .. } => self.siblings_many += 1,
            Crowd::Merged { dropped } => {
                self.siblings_merged += 1;
                self.siblings_dropped += dropped as u64;
            }
        }
    }

    pub(crate) fn count(&mut self, class: OperationClass, level: Consistency, outcome: &Outcome) {
        let Some(ends) = self.ends.get_mut(class as usize).and_then(|row| row.get_mut(level as usize)) else {
            return;
        };
        match outcome {
            Outcome::Failed(
                Failure::Unavailable { .. }
                | Failure::DiskFull { .. }
                | Failure::ClockUnsettled
                | Failure::InDoubt
                | Failure::NobodyLeads,
            ) => ends.unavailable += 1,
            Outcome::Failed(Failure::Timeout { .. }) => ends.timed_out += 1,
            Outcome::Failed(Failure::Overloaded) => ends.overloaded += 1,
            _ => ends.done += 1,
        }
    }
}
