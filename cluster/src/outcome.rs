//! The results of coordinator operations, as reported to the caller.

use gyre_storage::{KeyCount, LiveKey, Record, Version};

use crate::message::RequestId;
use crate::node::NodeId;
use crate::rmw::{RmwError, RmwReply};

/// The result of an operation. Every started operation ends with exactly one outcome.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// A write or a FLUSHDB has met its consistency level. Holds the version of the write, or the flush
    /// version.
    Written(Version),
    /// The result of a read: the newest record, which may be absent, deleted or expired (see
    /// [`Record::view`]).
    Record(Record),
    /// A read-modify-write succeeded.
    Modified(RmwReply),
    /// A read-modify-write failed on the value that it read, such as a non-integer or an overflow. Nothing
    /// was written.
    Rejected(RmwError),
    /// A transaction committed, and all of its writes are applied.
    Committed,
    /// A transaction aborted without effect, because its reads were stale or other transactions had locked
    /// its keys.
    Stale {
        /// The ID under which to retry. The transaction's locks stay reserved for this ID for a while, and it
        /// gives the retry priority over younger transactions. To give up, commit an empty transaction under
        /// this ID.
        retry_id: RequestId,
        /// Whether other replicas are ahead of this node, so that the retry must read at the client's read
        /// level.
        is_behind: bool,
    },
    /// One page of a scan.
    Scanned {
        /// The live keys, in ring order.
        keys: Vec<LiveKey>,
        /// Keys that only some of the queried replicas have, or on which they differ. A read must resolve
        /// each.
        unresolved: Vec<Vec<u8>>,
        /// The ring position at which the next page begins, or `None` at the end of the requested range.
        next: Option<u64>,
    },
    /// Live key counts, indexed by database number. Databases beyond the end are empty.
    Counted(Vec<KeyCount>),
    /// The state of each replica of a key, in preference list order (`GYRE REPLICAS`).
    Replicas(Vec<(NodeId, ReplicaState)>),
    /// A hint was replayed, and its target now holds this record. An absent record means that there was
    /// nothing to hand off.
    Replayed(Record),
    /// Each node's reply to [`Coordinator::send_rpc`](crate::coordinator::Coordinator::send_rpc).
    RpcReplies(Vec<(NodeId, Vec<u8>)>),
    /// The operation failed.
    Failed(Failure),
}

/// One replica's reply to `GYRE REPLICAS`.
#[derive(Clone, Debug, PartialEq)]
pub enum ReplicaState {
    /// The replica's record of the key.
    Record(Record),
    /// The replica is down or did not reply in time.
    Unresponsive,
}

/// Why an operation failed. The variants differ in what the caller may do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// Too few replicas are alive. Nothing was sent, so it is safe to retry, later or on another node.
    #[error("UNAVAILABLE needed {needed} alive {alive}")]
    Unavailable {
        /// Number of replies required.
        needed: usize,
        /// Number of replicas that this node considers alive.
        alive: usize,
    },
    /// Too many replicas have full disks. Nothing was sent. Reads and deletions still work.
    #[error(
        "MISCONF the disk is full: needed {needed} replicas with free space, found {with_space}. Reads and deletions still work. \
         Writes resume when space is freed (see disk-reserve)"
    )]
    DiskFull {
        /// Number of replicas that must accept the write.
        needed: usize,
        with_space: usize,
    },
    /// Too few replicas replied in time, or too many failed after the request was sent. A write may have been
    /// applied.
    #[error("TIMEOUT needed {needed} acknowledged {acked}")]
    Timeout {
        /// Number of replies required.
        needed: usize,
        /// Number of replies received.
        acked: usize,
    },
    /// The node has just started and has not yet checked its clock against its peers. Nothing was sent.
    #[error("UNAVAILABLE this node has not yet checked its clock against its peers, try again")]
    ClockUnverified,
    /// The key holds a large collection that is not in memory, and the reader [chose not to
    /// wait](gyre_storage::Projection::WholeIfReady) for it.
    #[error("ERR the collection is large and not in memory")]
    LargeCollection,
    /// No replica was ready to act as primary for a read-modify-write, because a node has just started or
    /// failed, or the ring is changing. Nothing was done.
    #[error("UNAVAILABLE no replica is ready to act as primary for this key, try again")]
    NoPrimary,
    /// An interrupted transaction on the key is in doubt, and too few of its acceptors are reachable. Nothing
    /// was done.
    #[error(
        "UNAVAILABLE a transaction on this key is in doubt until more of its nodes are reachable, try again"
    )]
    InDoubt,
    /// The node has reached its limit of operations in flight. Nothing was sent.
    #[error("ERR too many operations in flight, try again")]
    Overloaded,
}
