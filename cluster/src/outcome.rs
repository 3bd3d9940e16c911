//! The results of coordinator operations, as reported to the caller.

pub use gyre_commands::Failure;
use gyre_storage::{KeyCount, LiveKey, Record, Version};

use crate::message::RequestId;
use crate::node::NodeId;
use crate::rmw::{RmwError, RmwReply};

/// The result of an operation. Every started operation ends with exactly one outcome.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// A write or a `FLUSHDB` has met its consistency level. Holds the version of the write, or the version
    /// up to which the `FLUSHDB` deletes all rows.
    Written(Version),
    /// The result of a read: the newest record, which may be absent, deleted or expired (see
    /// [`Record::view`]).
    Record(Record),
    /// A read-modify-write succeeded, whether or not it changed the key.
    RmwDone(RmwReply),
    /// A read-modify-write could not be applied to the value that it read, for example because `INCR` found a
    /// value that is not an integer, or because the result would overflow. Nothing was written.
    Rejected(RmwError),
    /// A transaction committed, and all of its writes are applied.
    Committed,
    /// A transaction aborted without effect, because a key had changed since the transaction read it, or
    /// because other transactions had locked its keys.
    Aborted {
        /// The ID to pass to [`Coordinator::commit`](crate::coordinator::Coordinator::commit) with the next
        /// attempt. Any locks that the aborted attempt still holds stay reserved for this ID for a limited
        /// time. The ID also preserves the transaction's age, which gives it priority over younger
        /// transactions in lock conflicts. A caller that does not want to retry releases the locks by
        /// committing an empty transaction with this ID.
        retry_id: RequestId,
        /// Whether the next attempt must read its keys at the client's consistency level, instead of from a
        /// single replica. That is necessary if other replicas may have newer rows than this node.
        needs_fresh_reads: bool,
        cause: AbortCause,
    },
    /// One page of a scan.
    Scanned {
        /// The keys that exist (are neither deleted nor expired), ordered by their position on the ring.
        keys: Vec<LiveKey>,
        /// Keys that only some of the queried replicas have, or on which the replicas differ. The caller must
        /// read each of these keys to find out whether it exists.
        unresolved_keys: Vec<Vec<u8>>,
        /// The ring position at which the next page begins, or `None` at the end of the requested range.
        next: Option<u64>,
    },
    /// The number of existing keys in each database, indexed by database number. A database whose number is
    /// beyond the end of the vector is empty.
    Counted(Vec<KeyCount>),
    /// The state of each replica of a key, in preference list order (`GYRE REPLICAS`).
    Replicas(Vec<(NodeId, ReplicaState)>),
    /// A hint has been replayed: hinted handoff has sent this record to the replica that had missed a write,
    /// and that replica has stored it. An absent record means that this node had no rows of the key to send.
    Replayed(Record),
    /// Each node's reply to [`Coordinator::send_rpc`](crate::coordinator::Coordinator::send_rpc).
    RpcReplies(Vec<(NodeId, Vec<u8>)>),
    /// The operation failed.
    Failed(Failure),
}

/// Why an attempt to commit a transaction has [aborted](Outcome::Aborted).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbortCause {
    /// The attempt has conflicted with another write, or may have done so undetected, because it writes a key that is
    /// not validated.
    Conflict,
    /// The attempt has yielded to the priority claim or the intent of another operation.
    Yielded,
    /// There was no conflict, but the keys must be read at the client's consistency level.
    InsufficientReads,
}

/// The state of a key on one replica, as `GYRE REPLICAS` reports it.
#[derive(Clone, Debug, PartialEq)]
pub enum ReplicaState {
    /// A paged collection on a peer: its record without the elements, and the digest of the whole record.
    Paged { head: Record, digest: u64 },
    /// The replica's record of the key.
    Record(Record),
    /// The replica is down or did not reply in time.
    Unresponsive,
}
