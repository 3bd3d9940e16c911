//! How an operation ended, as the shell learns it.

use gyre_storage::{KeyCount, LiveKey, Record, Version};

use crate::message::RequestId;
use crate::modify::{ModifyError, ModifyReply};
use crate::node::NodeId;

/// How an operation ended. Each operation that was started ends in exactly one of these.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// A write, or the horizon of a FLUSHDB, is on as many replicas as its level asked for, as this version.
    Written(Version),
    /// A read: the newest record, perhaps absent, deleted or expired ([`Record::view`] decides).
    Record(Record),
    /// A read-modify-write was done.
    Modified(ModifyReply),
    /// A read-modify-write was refused by what it read (a value that is no integer, an overflow). Nothing written.
    Refused(ModifyError),
    /// All that a transaction has written is where it belongs.
    Committed,
    /// A transaction has seen what is no longer so, or others had its keys, and nothing was done.
    Stale {
        /// For a while its next try finds by this name what is locked for it, and comes before younger ones. Whoever gives up commits nothing by
        /// this name.
        held: RequestId,
        /// Others know more than this node: the next try is to read at the read level.
        is_behind: bool,
    },
    /// One page of a scan.
    Scanned {
        /// The keys that are there, in ring order.
        keys: Vec<LiveKey>,
        /// Keys that are there on some of the replicas that were asked, or differ: only a read can tell.
        doubtful: Vec<Vec<u8>>,
        /// The position prefix where the next page begins; `None` at the end of what was asked for.
        next: Option<u64>,
    },
    /// How many live keys there are, by database number; further databases have none.
    Counted(Vec<KeyCount>),
    /// What each replica of a key holds, in order of the preference list (`GYRE REPLICAS`).
    Replicas(Vec<(NodeId, ReplicaState)>),
    /// The node that missed it holds this record now (absent: there was nothing to hand over).
    Replayed(Record),
    /// Who has answered what ([`Coordinator::ask`](crate::coordinator::Coordinator::ask)).
    Told(Vec<(NodeId, Vec<u8>)>),
    /// It could not be done.
    Failed(Failure),
}

/// What one replica answered to `GYRE REPLICAS`.
#[derive(Clone, Debug, PartialEq)]
pub enum ReplicaState {
    /// Its record of the key.
    Holds(Record),
    /// It is down, or did not answer in time.
    Silent,
}

/// Why an operation could not be done. The variants differ in what the caller may do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// Too few replicas are alive. Nothing was sent: safe to repeat elsewhere or later.
    #[error("UNAVAILABLE needed {needed} alive {alive}")]
    Unavailable {
        /// How many replicas must answer.
        needed: usize,
        /// How many are alive, as this node sees it.
        alive: usize,
    },
    /// The disks of too many replicas are full. Nothing was sent. Reads and deletions go on.
    #[error(
        "MISCONF the disk is full: needed {needed} with room {taking}. Reads and deletions go on, writes return with the space \
         (disk-reserve)"
    )]
    DiskFull {
        /// How many replicas must take it.
        needed: usize,
        taking: usize,
    },
    /// Too few replicas answered in time, or too many failed on the way. A write may have been applied.
    #[error("TIMEOUT needed {needed} acknowledged {acked}")]
    Timeout {
        /// How many replicas had to answer.
        needed: usize,
        /// How many had answered.
        acked: usize,
    },
    /// The node has just started and has not compared its clock with the others' yet. Nothing was sent.
    #[error("UNAVAILABLE this node compares its clock with the others' first")]
    ClockUnsettled,
    /// The key has a large collection that is not at hand, and whoever reads it [did not want to wait](gyre_storage::Extent::Ready).
    #[error("ERR the collection is large and not in memory")]
    Large,
    /// No replica was ready to lead a read-modify-write: a node has just started or failed, or the ring is changing. Nothing was done.
    #[error("UNAVAILABLE no replica is ready to lead this yet, try again")]
    NobodyLeads,
    /// A transaction on the key was interrupted, and too few of the nodes that decide it are reachable. Nothing was done.
    #[error(
        "UNAVAILABLE a transaction on this key is in doubt until more of its nodes are reachable, try again"
    )]
    InDoubt,
    /// The node has as many operations in flight as it allows. Nothing was sent.
    #[error("ERR too many operations in flight, try again")]
    Overloaded,
}
