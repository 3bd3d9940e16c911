//! The peer protocol: messages between nodes about keys, clocks and topology, and their encoding.
//!
//! A message is one kind byte followed by its fields; all integers are little-endian. Links wrap messages in
//! frames ([`crate::frame`]), which delimit them. A message therefore has no length field, and its
//! potentially large part (a value, record or payload) comes last and runs to the end. A sender can transmit
//! that part without copying it: [`Message::encode_head`] writes everything before it, and [`Message::tail`]
//! returns it.
//!
//! In the table, `{…}` repeats, `∣` means "or", and `[…]` is optional. In a row that lists two messages,
//! `[…]` marks fields that only one of the two has. `request` is a [`RequestId`]. The variants of [`Message`]
//! explain the fields.
//!
//! | kind | message | fields |
//! |---|---|---|
//! | 1 | Apply | request, flags, key, version, \[expiry\], [count, hint targets], (actor, base, sum) ∣ (actor, base, siblings) ∣ value |
//! | 2 | Applied | request |
//! | 3, 4 | Read, Digest | request, level, key |
//! | 5 | Found | request, record |
//! | 6 | DigestReply | request, digest |
//! | 7 | MergeRows | request, key, record |
//! | 8 | Rmw | request, deadline, request time, former primary or 0, whether it may fail over, read level, write level and mode, key, RMW |
//! | 9 | RmwResult | request, \[receipt\], reply ∣ error |
//! | 10 | Failed | request, reason, number of replicas needed, number that are alive, have acknowledged or have free space (depending on the reason) |
//! | 11 | Scan | request, database, from, end, keys_max, bytes_max |
//! | 12 | Scanned | request, start of the next page, { key, digest, expiry, kind } |
//! | 13 | Count | request, a bit for each slot |
//! | 14 | Counted | request, { keys, expiring, ttl_ms } for each database |
//! | 15, 16 | ClockRead, ClockReply | request, \[clock\] |
//! | 17, 18 | Flush, Flushed | request, [first database, last database, flush version] |
//! | 19, 20 | Topology, Bootstrap | payload |
//! | 21 | Ping | nonce |
//! | 22 | Pong | nonce, [wall clock, [cluster time]] |
//! | 23 | Gossip | payload |
//! | 24 | StoreHint | target, the version that the target missed, key |
//! | 25 | AntiEntropy | payload |
//! | 27 | InProgress | request |
//! | 28 | RoutingEpoch | epoch |
//! | 29 | Superseded | request, whether the newer write may be a read-modify-write |
//! | 30 | Cas | request, request time, expected digest, mode, \[ballot\], whether the quorum is strict, then all fields of Apply except `request` |
//! | 31 | Conflict | request |
//! | 32 | CasPrepared | request, the replica's ID for the prepared row |
//! | 33 | CasDecision | request, the ID from CasPrepared, whether to commit |
//! | 34 | Failover | key hash, request time |
//! | 35 | Closing | |
//! | 36 | ChangesRequest | request time, run ID, first sequence number wanted |
//! | 37 | Changes | request time, run ID, next sequence number, whether the list of changes is complete, { database, key, version } |
//! | 38 | Priority | start time of the operation, { key hash } |
//! | 40 | TombstoneGc | payload |
//! | 41 | RingPaxos | payload |
//! | 42 | KeyUsage | { key hash, reads } |
//! | 43, 44 | Prepare, Prepared | request, [the intent] |
//! | 45 | Cancel | request, transaction |
//! | 46 | Paxos | request, transaction, Paxos request, \[members\] |
//! | 47 | Voted | request, Paxos reply |
//! | 48 | Forget | transaction |
//! | 49 | CancelCas | request, ballot, key |
//! | 50 | Rpc | request, payload |
//! | 51 | RpcReply | request, reply |
//! | 52 | RunTransaction | request, commands |
//! | 53 | Digest with [`DigestScope::WithDeletions`] | as for kind 4 |
//! | 54 | Busy | list of worker indexes |
//! | 55 | Stage | request, transaction, index, \[chunk\] |
//! | 56 | Ship | request, fragment |
//!
//! A key is encoded as its database (1 byte), its length (4 bytes), its bytes and, if a read needs only some
//! elements of a collection, the IDs of those elements. Kind numbers are never reused. During a rolling
//! upgrade a node may receive unknown kinds, which [`DecodeError::UnknownKind`] distinguishes from
//! corruption.
//!
//! The coordinator handles most messages. The rest are handled by the *shell*, the code that performs I/O.

mod decode;
mod encode;
pub(crate) mod kind;
#[cfg(test)]
mod tests;

use gyre_storage::{Hlc, KeyChanges, KeyCount, KeyRef, KeysPage, Record, Row, SlotSet, UnixMillis, Version};

use crate::level::{Consistency, Level, QuorumMode, Scope};
use crate::node::NodeId;
use crate::receipt::Receipt;
use crate::ring::PREFERENCE_LIST_LEN_MAX;
use crate::rmw::{Rmw, RmwError, RmwReply};
use crate::time::MonoMicros;
use crate::topology::DatabaseRange;
use crate::transaction::paxos::{PaxosReply, PaxosRequest};
use crate::transaction::{TransactionId, TransactionMembers};

/// Correlates a reply with its request. The sender chooses it, and it is opaque to the receiver.
/// [`RequestId::NONE`] means that the sender wants no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId(pub u64);

impl RequestId {
    /// No reply is expected.
    pub const NONE: RequestId = RequestId(0);
}

/// The read and write consistency levels of a connection or a read-modify-write (RMW).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Levels {
    /// How many replicas must reply to a read.
    pub read: Consistency,
    /// How many replicas must acknowledge a write.
    pub write: Consistency,
    /// Whether replies from fallbacks count toward the quorum, for both reads and writes.
    pub quorum_mode: QuorumMode,
}

impl Levels {
    /// The replicas that take part in a command that both reads and writes.
    pub fn scope(self) -> Scope {
        self.read.scope().max(self.write.scope())
    }

    /// The read consistency level, combined with the quorum mode.
    pub const fn read_level(self) -> Level {
        Level { consistency: self.read, quorum_mode: self.quorum_mode }
    }

    /// The write consistency level, combined with the quorum mode.
    pub const fn write_level(self) -> Level {
        Level { consistency: self.write, quorum_mode: self.quorum_mode }
    }
}

impl From<(Consistency, Consistency)> for Levels {
    fn from((read, write): (Consistency, Consistency)) -> Levels {
        Levels { read, write, quorum_mode: QuorumMode::default() }
    }
}

/// The replicas to which a row is not sent, for example because they are down. The node that stores the row
/// also stores a hint for each of them. There are at most [`PREFERENCE_LIST_LEN_MAX`], and usually none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HintTargets<'a>(&'a [[u8; 8]]);

impl<'a> HintTargets<'a> {
    /// No hints are needed.
    pub const NONE: HintTargets<'static> = HintTargets(&[]);

    /// Wraps little-endian node IDs. Returns `None` if there are more than [`PREFERENCE_LIST_LEN_MAX`].
    pub fn new(ids: &'a [[u8; 8]]) -> Option<HintTargets<'a>> {
        (ids.len() <= PREFERENCE_LIST_LEN_MAX).then_some(HintTargets(ids))
    }

    /// Iterates over the targets.
    pub fn iter(self) -> impl Iterator<Item = NodeId> + 'a {
        self.0.iter().map(|id| NodeId(u64::from_le_bytes(*id)))
    }

    /// Whether there are no targets.
    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn ids(self) -> &'a [[u8; 8]] {
        self.0
    }
}

/// How a replica handles a compare-and-set request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CasMode {
    /// Store the row at once, because this replica and the primary form a majority.
    Store,
    /// Lock the key and hold the row, but store it only when a [`Message::CasDecision`] commits it. The reply
    /// is [`Message::CasPrepared`].
    Prepare,
    /// Like `Store`, but the primary is proposing the row again because the outcome of its first proposal is
    /// unknown. The primary holds no lock, so the replica can wait for the key's lock without risking
    /// deadlock. A [`Message::CancelCas`] applies to this request only if it has at least this `ballot`. A
    /// replica that has a newer row of the key stores nothing, and replies with [`Message::Superseded`].
    Repeat { ballot: Hlc },
}

/// What the digest of a record covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestScope {
    /// See [`Record::digest`].
    Contents,
    /// See [`Record::digest_with_deletions`].
    WithDeletions,
}

impl DigestScope {
    pub(crate) fn digest(self, record: &Record) -> u64 {
        match self {
            DigestScope::Contents => record.digest(),
            DigestScope::WithDeletions => record.digest_with_deletions(),
        }
    }
}

/// The reason why a replica did not complete a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The replica's store failed.
    Storage,
    /// The key is a large collection that is not in memory, or is too large to send for every read. The
    /// requesting node can ask for specific elements instead, or for the whole record regardless of cost
    /// (`Projection::Whole`).
    LargeCollection,
    /// The replica has too many operations in flight. Nothing was applied.
    Overloaded,
    /// Another operation is modifying a key of the request. Nothing was applied.
    Busy,
    /// The replica holds the intent of a transaction whose outcome is in doubt. Nothing was applied.
    BlockedByIntent,
    /// The node is not a replica of the key or is not ready to act as one, or the request is outdated (for
    /// example, it was routed according to an earlier ring). Nothing was applied, so another node may be
    /// tried.
    Declined,
    /// The primary of an RMW saw too few live replicas. Nothing was applied.
    Unavailable {
        /// How many replicas must be alive.
        needed: u8,
        alive: u8,
    },
    /// The replica's disk is full, or the primary of an RMW saw too few replicas with free space. Nothing was
    /// applied.
    DiskFull {
        /// How many replicas must have free space.
        needed: u8,
        with_space: u8,
    },
    /// The primary of an RMW received too few replies. The write may have been applied.
    Timeout {
        /// How many replicas must reply.
        needed: u8,
        acked: u8,
    },
}

impl Reason {
    /// The local store had no free space for a row.
    pub const LOCAL_DISK_FULL: Reason = Reason::DiskFull { needed: 1, with_space: 0 };
}

/// A range of the ring to scan, and the size limits of the page of keys to return. The range is given as
/// *position prefixes*, the highest 32 bits of ring positions, so its bounds are between 0 and 2^32.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanRange {
    pub db: u8,
    /// The first position prefix.
    pub from: u64,
    /// The first position prefix past the range.
    pub end: u64,
    /// The page ends once it has this many keys, but never between two keys with the same position prefix.
    pub keys_max: u32,
    /// Like `keys_max`, but an approximate limit on the total bytes of the keys and records in a page.
    pub bytes_max: u32,
}

/// One message between two nodes.
#[derive(Clone, Debug, PartialEq)]
pub enum Message<'a> {
    /// Store this row. Answered by [`Message::Applied`] or [`Message::Failed`].
    Apply {
        request: RequestId,
        row: Row<'a>,
        /// Replicas to which the row is not sent. The receiver stores a hint for each, in the same batch.
        hints: HintTargets<'a>,
    },
    /// The rows in the request are stored, as durably as the replica's fsync policy requires.
    Applied { request: RequestId },
    /// Like `Applied`, but the replica may already have had a newer row of the key, which supersedes the row
    /// in the request.
    Superseded {
        request: RequestId,
        /// Whether the newer write may be an RMW that read the key without seeing the request's row.
        by_rmw: bool,
    },
    /// Compare-and-set: store this row of an RMW if the key's record has the expected digest and the replica
    /// knows of no version newer than the row's. Answered by [`Message::Applied`], [`Message::Conflict`] or
    /// [`Message::Failed`].
    Cas {
        request: RequestId,
        /// When the RMW was requested: the time in the [`Message::Rmw`] that forwarded it to the primary, or
        /// the maximum timestamp if the RMW cannot fail over.
        requested_at: Hlc,
        /// The digest of the record from which the row was computed.
        expected_digest: u64,
        mode: CasMode,
        /// The primary's index in the key's preference list, at most [`PREFERENCE_LIST_LEN_MAX`]. It ranks the
        /// RMW's lock requests. Nodes may use different rings, so the replica must not derive it from its own.
        ///
        /// [`PREFERENCE_LIST_LEN_MAX`]: crate::ring::PREFERENCE_LIST_LEN_MAX
        primary_index: u8,
        quorum_mode: QuorumMode,
        row: Row<'a>,
    },
    /// From now on, reject the compare-and-sets of `key` whose row or ballot is not newer than `ballot`.
    /// Answered by [`Message::Applied`], or by [`Message::Conflict`] if such a row may be about to be stored.
    CancelCas { request: RequestId, ballot: Hlc, key: KeyRef<'a> },
    /// The record does not have the expected digest, and nothing was stored.
    Conflict { request: RequestId },
    /// The row is prepared and its key locked, for a limited time.
    CasPrepared {
        request: RequestId,
        /// The ID by which the [`Message::CasDecision`] must refer to the row.
        prepared_id: RequestId,
    },
    /// Commit or abort the prepared row of a [`Message::CasPrepared`]. A commit is answered by
    /// [`Message::Applied`] or [`Message::Failed`]; an abort is not answered.
    CasDecision { request: RequestId, prepared_id: RequestId, is_commit: bool },
    /// Validate this encoded [`Intent`](crate::transaction::Intent), and persist it unless the transaction is
    /// read-only. Answered by [`Message::Prepared`], by [`Message::Conflict`] if a key has changed, or by
    /// [`Message::Failed`].
    Prepare { request: RequestId, bytes: &'a [u8] },
    /// Store this [chunk](gyre_storage::BulkRows) for an intent that will follow. Empty `bytes` only keep the earlier
    /// chunks from expiring. Answered by [`Message::Applied`] or [`Message::Failed`].
    Stage { request: RequestId, transaction: TransactionId, index: u32, bytes: &'a [u8] },
    /// The keys have not changed since the transaction read them, and cannot change until its outcome is
    /// decided.
    Prepared { request: RequestId },
    /// Discard the intent of the [`Message::Prepare`] whose request ID was `request`, or stop preparing it.
    /// Not answered.
    Cancel { request: RequestId, transaction: TransactionId },
    /// A Paxos request about the outcome of a transaction. Answered by [`Message::Voted`] or
    /// [`Message::Failed`].
    Paxos {
        request: RequestId,
        transaction: TransactionId,
        step: PaxosRequest,
        /// The transaction's nodes, which the receiver needs to create its record of the transaction. The
        /// transaction's coordinator sends `None`, because it contacts only nodes that have prepared the
        /// transaction and therefore have that record.
        members: Option<TransactionMembers>,
    },
    /// The reply to a [`Message::Paxos`].
    Voted { request: RequestId, reply: PaxosReply },
    /// Delete the record of a transaction: no node needs its decision any more. Not answered.
    Forget { transaction: TransactionId },
    /// Send the record of this key, or the [requested part](gyre_storage::Projection) of it. Answered by
    /// [`Message::Found`] or [`Message::Failed`]. The `level` determines whether the read waits for the
    /// outcome of a transaction that has an intent on the key.
    Read { request: RequestId, level: Level, key: KeyRef<'a> },
    /// The record of a key.
    Found {
        request: RequestId,
        /// The record. If the replica does not have the key, [`Record::is_absent`] is true.
        record: Record,
    },
    /// Send the digest of the record of this key. Answered by [`Message::DigestReply`].
    Digest { request: RequestId, level: Level, scope: DigestScope, key: KeyRef<'a> },
    /// The digest of the record of a key.
    DigestReply {
        request: RequestId,
        /// The result of [`Record::digest`].
        digest: u64,
    },
    /// Store these rows of a key, which another replica has and the receiver lacks. Answered by
    /// [`Message::Applied`], unless the request is [`RequestId::NONE`].
    MergeRows {
        request: RequestId,
        key: KeyRef<'a>,
        /// The rows, as a record.
        record: Record,
    },
    /// Execute this RMW as the key's primary. Answered by [`Message::RmwResult`] or [`Message::Failed`].
    Rmw {
        request: RequestId,
        key: KeyRef<'a>,
        /// When the sender stops waiting, in the [cluster time](crate::clock::agreement) that the nodes agree
        /// on. The receiver does not start the RMW after that.
        deadline: UnixMillis,
        /// The sender's clock when the RMW was requested.
        requested_at: Hlc,
        /// After a failover, the unresponsive previous primary, which may have executed the command.
        former_primary: Option<NodeId>,
        /// Whether the sender repeats the RMW on another replica if the receiver becomes unresponsive.
        may_fail_over: bool,
        /// The consistency levels of the RMW's read and write.
        levels: Levels,
        rmw: Rmw<'a>,
    },
    /// Primary failover: from now on, reject the RMWs requested up to `requested_at` on keys with this hash.
    /// Not answered.
    Failover { key_hash: u64, requested_at: Hlc },
    /// An operation on the sender, identified by `started_at`, has lost a conflict and claims priority on
    /// these keys. Replaces any claim that the operation has sent before `sent_at`, so an empty list releases
    /// that claim. Not answered.
    Priority { started_at: Hlc, sent_at: Hlc, key_hashes: Vec<u64> },
    /// The sender is closing this link gracefully. It has not started, and never will start, any
    /// [`Message::Rmw`] that it has not answered yet.
    Closing,
    /// The sender is making progress on a large command, which keeps these of its workers from answering
    /// pings. The list is empty if only its store is busy. Not answered.
    Busy { workers: Vec<u16> },
    /// The outcome of an RMW.
    RmwResult {
        request: RequestId,
        /// How many replicas have acknowledged the RMW's row; `None` if the RMW wrote nothing.
        receipt: Option<Receipt>,
        /// The reply, or an error caused by the key's current value, such as a value of the wrong type.
        result: Result<RmwReply, RmwError>,
    },
    /// The request is still waiting behind other requests or for the disk, but the replica is not stuck: that
    /// queue or disk is making progress. The reply follows later.
    InProgress { request: RequestId },
    /// The request failed.
    Failed { request: RequestId, reason: Reason },
    /// Send one page of the live keys in this range. Answered by [`Message::Scanned`].
    Scan {
        request: RequestId,
        /// The range to scan, and the size limits of the page.
        range: ScanRange,
    },
    /// One page of keys.
    Scanned {
        request: RequestId,
        /// The keys, and where the next page begins.
        page: KeysPage,
    },
    /// Count the live keys of these slots. Answered by [`Message::Counted`].
    Count { request: RequestId, slots: SlotSet },
    /// The number of live keys.
    Counted {
        request: RequestId,
        /// Indexed by database number. Databases past the end of the vector have no keys.
        counts: Vec<KeyCount>,
    },
    /// Send the current clock value. Answered by [`Message::ClockReply`].
    ClockRead { request: RequestId },
    /// The sender's clock value, which is later than every version that the sender has assigned or seen.
    ClockReply { request: RequestId, clock: Hlc },
    /// Delete every row of `databases` up to `version`, for `FLUSHDB` or `FLUSHALL`. Answered by
    /// [`Message::Flushed`].
    Flush {
        request: RequestId,
        databases: DatabaseRange,
        /// The *flush version*: the greatest version to delete.
        version: Version,
    },
    /// The sender has durably stored the flush version.
    Flushed { request: RequestId },
    /// The sender's topology document ([`crate::topology`]). Handled by the shell.
    Topology { bytes: &'a [u8] },
    /// A cluster bootstrap message ([`crate::bootstrap`]). Handled by the shell.
    Bootstrap { bytes: &'a [u8] },
    /// A gossip message ([`crate::gossip`]). Handled by the shell.
    Gossip { bytes: &'a [u8] },
    /// A message of an anti-entropy session ([`crate::repair`]). Handled by the shell.
    AntiEntropy { bytes: &'a [u8] },
    /// A replica's tombstone GC status ([`crate::tombstone_gc`]). Handled by the shell.
    TombstoneGc { bytes: &'a [u8] },
    /// A Paxos message about a ring transition ([`crate::paxos`]). Handled by the shell.
    RingPaxos { bytes: &'a [u8] },
    /// How often the sender has read keys whose primary is the receiver. The receiver uses these counts for
    /// [eviction](crate::evict). Handled by the shell.
    KeyUsage { bytes: &'a [u8] },
    /// Send the keys that have changed on the receiving node, so that the sender can invalidate its clients'
    /// caches ([`crate::tracking`]). Answered by [`Message::Changes`].
    ChangesRequest {
        /// The time of the request by the sender's clock, echoed in the reply.
        requested_at: MonoMicros,
        /// The run of the receiver's process to which `from_sequence` refers. Each run has its own sequence
        /// numbers.
        run_id: u64,
        /// The sequence number of the first change that the sender has not received.
        from_sequence: u64,
    },
    /// The keys that have changed.
    Changes {
        requested_at: MonoMicros,
        /// The run of the sender's process to which the sequence numbers belong.
        run_id: u64,
        changes: KeyChanges,
    },
    /// A pub/sub message ([`crate::pubsub`]). Handled by the shell. Answered by [`Message::RpcReply`], unless
    /// the request is [`RequestId::NONE`].
    Rpc { request: RequestId, bytes: &'a [u8] },
    /// Run these commands as one transaction, for a client of the sender. Handled by the shell. Answered by
    /// [`Message::RpcReply`].
    RunTransaction { request: RequestId, bytes: &'a [u8] },
    /// A batch of writes from [another datacenter](crate::shipping). The reply is [`Message::Applied`], or
    /// [`Message::Conflict`] if the gateway has given up on some of them.
    Ship { request: RequestId, bytes: &'a [u8] },
    /// The reply to a [`Message::Rpc`] or a [`Message::RunTransaction`].
    RpcReply { request: RequestId, bytes: &'a [u8] },
    /// A liveness probe. Handled by the shell.
    Ping {
        /// Echoed in the reply.
        nonce: u64,
    },
    /// The reply to a ping, with the sender's time.
    Pong {
        /// The nonce of the ping.
        nonce: u64,
        /// The sender's clock.
        reading: ClockReading,
    },
    /// From now on, the sending worker chooses the replicas for its requests on this link from the ring of
    /// this epoch or a later one.
    RoutingEpoch {
        /// The epoch ([`crate::topology::Plan::routing_epoch`]).
        epoch: u64,
    },
    /// Store a hint: `target` missed a row of this key that the receiver has. Not answered.
    StoreHint {
        /// The node that missed the row.
        target: NodeId,
        key: KeyRef<'a>,
        missed_version: Version,
    },
}

impl<'a> Message<'a> {
    /// The key that the receiver reads as soon as the message arrives. The shell uses it to prefetch the
    /// record. Only `Read` and `Digest` have such a key. `Rmw` does not, because its key is read later.
    pub fn key_to_read(&self) -> Option<KeyRef<'a>> {
        match self {
            Message::Read { key, .. } | Message::Digest { key, .. } => Some(*key),
            _ => None,
        }
    }

    /// The request ID of a request that a coordinator sends to a replica. Returns `None` for any other
    /// message, and also for [`Message::Paxos`] and [`Message::Cancel`].
    #[must_use]
    pub fn request_id(&self) -> Option<RequestId> {
        match self {
            Message::Apply { request, .. }
            | Message::Read { request, .. }
            | Message::Digest { request, .. }
            | Message::MergeRows { request, .. }
            | Message::Rmw { request, .. }
            | Message::Cas { request, .. }
            | Message::CancelCas { request, .. }
            | Message::CasDecision { request, .. }
            | Message::Prepare { request, .. }
            | Message::Stage { request, .. }
            | Message::Scan { request, .. }
            | Message::Count { request, .. }
            | Message::ClockRead { request }
            | Message::Flush { request, .. } => Some(*request),
            _ => None,
        }
    }
}

/// A node's clock reading, in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// The node's wall clock.
    pub wall_us: u64,
    /// The [cluster time](crate::clock::agreement) that the node uses for versions; `None` until the nodes
    /// have agreed on it.
    pub cluster_time_us: Option<u64>,
}

/// The reason why bytes could not be decoded as a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The kind is unknown. Skip the message: the sender may run a newer version of Gyre.
    #[error("unknown message kind {0}")]
    UnknownKind(u8),
    /// The bytes are corrupt or malicious. Close the link.
    #[error("malformed message")]
    Malformed,
}

/// Flags in the length field of a key that select its *projection*: the part of the record that a read needs.
pub(crate) mod projection {
    pub(crate) const WHOLE_IF_READY: u32 = 1 << 30;
    /// The element IDs follow the key.
    pub(crate) const ELEMENTS: u32 = 1 << 31;
    /// The cursor of a delta follows the key. An empty cursor stands for `Projection::WholeUnlessPaged`.
    pub(crate) const DELTA: u32 = 3 << 30;
}

/// Flags of a row.
pub(crate) mod flag {
    pub(crate) const EXPIRY: u8 = 2;
    pub(crate) const TOMBSTONE: u8 = 4;
    pub(crate) const COUNTER: u8 = 8;
    pub(crate) const HINT: u8 = 16;
    pub(crate) const SIBLINGS: u8 = 32;
    /// The two highest bits are the code of a value's [`StringEncoding`](gyre_storage::StringEncoding).
    pub(crate) const ENCODING_SHIFT: u32 = 6;
    /// If both of those bits are set, the row is not a string but a *patch*: an atomic update of several
    /// elements of a collection.
    pub(crate) const PATCH: u8 = 192;
}

/// Codes of a [`Reason`].
pub(crate) mod reason {
    pub(crate) const STORAGE: u8 = 1;
    pub(crate) const OVERLOADED: u8 = 2;
    pub(crate) const DECLINED: u8 = 3;
    pub(crate) const UNAVAILABLE: u8 = 4;
    pub(crate) const TIMEOUT: u8 = 5;
    pub(crate) const DISK_FULL: u8 = 6;
    pub(crate) const LARGE_COLLECTION: u8 = 7;
    pub(crate) const BUSY: u8 = 8;
    pub(crate) const BLOCKED_BY_INTENT: u8 = 9;
}
