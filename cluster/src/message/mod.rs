//! Peer messages: what nodes say to each other about keys, clocks and topology, and its encoding.
//!
//! A message is one byte of kind and then its fields; all integers are little-endian. Links put messages into
//! frames ([`crate::frame`]) and know where each ends, so a message carries no length of its own and what may be
//! long (a value, a record, a document) comes last and runs to the end. That lets a sender pass it on without
//! copying it into the message: [`Message::encode_head`] writes everything before it, [`Message::tail`] is it.
//!
//! | kind | message | fields |
//! |---|---|---|
//! | 1 | Apply | request, flags, key, version, [expiry], [count, hint targets], actor, base, sum ∣ value |
//! | 2 | Applied | request |
//! | 3, 4 | Read, Digest | request, level, key |
//! | 5 | Found | request, record |
//! | 6 | Digested | request, digest |
//! | 7 | Repair | request, key, record |
//! | 8 | Modify | request, deadline, asked at, is taken over 0 ∣ 1, read level, write level and mode, key, modify |
//! | 9 | Modified | request, 0 ∣ 1 receipt, 0 reply ∣ 1 error |
//! | 10 | Failed | request, reason, needed, alive or acked |
//! | 11 | Scan | request, database, from, end, keys_max, bytes_max |
//! | 12 | Scanned | request, next, { key, digest, expiry } |
//! | 13 | Count | request, a bit for each slot |
//! | 14 | Counted | request, { keys, expiring, ttl_ms } by database |
//! | 15, 16 | ClockRead, ClockReply | request, [clock] |
//! | 17, 18 | Horizon, HorizonSet | request, [database, version] |
//! | 19, 20 | Topology, Forming | the document |
//! | 21 | Ping | nonce |
//! | 22 | Pong | nonce, then nothing or: wall clock u64, time: option of u64 |
//! | 23 | Gossip | the step |
//! | 24 | KeepHint | target, version missed, key |
//! | 25 | Exchange | the step |
//! | 27 | Underway | request |
//! | 28 | Routed | epoch |
//! | 29 | Overtaken | request, by a change 0 ∣ 1 |
//! | 30 | Change | request, asked at, digest, holds 0 ∣ 1, is strict 0 ∣ 1, then from its flags on as Apply |
//! | 31 | Apart | request |
//! | 32 | Held | request, the receiver's own |
//! | 33 | Settle | request, that of Held, is decided 0 ∣ 1 |
//! | 34 | TakeOver | hash of a key, asked at |
//! | 35 | Closing | |
//! | 36 | AskChanges | asked at, process, from |
//! | 37 | Changes | asked at, process, next, 0 ∣ 1, { database, key, version } |
//! | 40 | Purge | the statement |
//! | 41 | Decide | the step |
//! | 42 | Used | { hash of a key, reads } |
//! | 43, 44 | Prepare, Prepared | request, [the intent] |
//! | 45 | Cancel | request, transaction |
//! | 46 | Paxos | request, transaction, the step, 0 ∣ 1 members |
//! | 47 | Voted | request, the reply |
//! | 48 | Forget | transaction |
//! | 50 | Channels | request, the step |
//! | 51 | Told | request, the answer |
//! | 52 | Run | request, the commands |
//!
//! A key is its database (1 byte), its length (4 bytes), its bytes, and the places of the elements that are asked for, if it names some. Kinds are never reused. A node meets kinds
//! it does not know while a cluster is upgraded node by node: [`DecodeError::UnknownKind`] tells them from damage.

mod decode;
mod encode;
#[cfg(test)]
mod tests;

use gyre_storage::{Changes, Hlc, KeyCount, KeyRef, KeysPage, Record, Row, SlotSet, UnixMillis, Version};

use crate::level::{Consistency, Level, Quorums};
use crate::modify::{Modify, ModifyError, ModifyReply};
use crate::node::NodeId;
use crate::receipt::Receipt;
use crate::ring::PLACES_MAX;
use crate::time::MonoMicros;
use crate::topology::Databases;
use crate::transaction::paxos::{PaxosReply, PaxosRequest};
use crate::transaction::{Members, TransactionId};

/// Names a request in its answer. Chosen by the asking node and meaningless to the answering one;
/// [`RequestId::NONE`] wants no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId(pub u64);

impl RequestId {
    /// No answer is wanted.
    pub const NONE: RequestId = RequestId(0);
}

/// The levels of a connection and of a read-modify-write: of what it reads, and of what it writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Levels {
    /// How many replicas its read asks.
    pub read: Consistency,
    /// How many replicas its write must reach.
    pub write: Consistency,
    /// Whether stand-ins count, for both.
    pub quorums: Quorums,
}

impl Levels {
    /// The level of a read alone.
    pub const fn reading(self) -> Level {
        Level { consistency: self.read, quorums: self.quorums }
    }

    /// The level of a write alone.
    pub const fn writing(self) -> Level {
        Level { consistency: self.write, quorums: self.quorums }
    }
}

impl From<(Consistency, Consistency)> for Levels {
    fn from((read, write): (Consistency, Consistency)) -> Levels {
        Levels { read, write, quorums: Quorums::default() }
    }
}

/// The nodes that miss a row: whoever stores it keeps a hint for each. At most [`PLACES_MAX`], usually none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HintTargets<'a>(&'a [[u8; 8]]);

impl<'a> HintTargets<'a> {
    /// No node misses the row.
    pub const NONE: HintTargets<'static> = HintTargets(&[]);

    /// The nodes whose ids these are, little-endian; `None` if there are more than may be.
    pub fn new(ids: &'a [[u8; 8]]) -> Option<HintTargets<'a>> {
        (ids.len() <= PLACES_MAX).then_some(HintTargets(ids))
    }

    /// The nodes.
    pub fn iter(self) -> impl Iterator<Item = NodeId> + 'a {
        self.0.iter().map(|id| NodeId(u64::from_le_bytes(*id)))
    }

    /// Whether there is none.
    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn ids(self) -> &'a [[u8; 8]] {
        self.0
    }
}

/// Why a replica did not do what it was asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Its store failed.
    Storage,
    /// The key has a large collection, which is not in memory, or too large to be sent for every read. Whoever names elements, or waits, is served.
    Large,
    /// It has too much in flight; it has done nothing.
    Overloaded,
    /// Somebody else is changing a key; it has done nothing.
    Busy,
    /// It holds the intent of a transaction whose outcome it cannot learn; it has done nothing.
    InDoubt,
    /// By its own ring it is no replica of the key, or the request came too late; it has done nothing.
    NotReplica,
    /// As primary of a read-modify-write it saw too few replicas alive; it has done nothing.
    Unavailable {
        /// How many must be.
        needed: u8,
        alive: u8,
    },
    /// Its disk has no room, or as primary of a read-modify-write it saw too few replicas whose disks have; it has done nothing.
    DiskFull {
        /// How many must have.
        needed: u8,
        taking: u8,
    },
    /// As primary of a read-modify-write it got too few answers; the write may have been applied.
    Timeout {
        /// How many must answer.
        needed: u8,
        acked: u8,
    },
}

impl Reason {
    /// There was no room for a row.
    pub const NO_ROOM: Reason = Reason::DiskFull { needed: 1, taking: 0 };
}

/// A range of ring-position prefixes (`from` inclusive, `end` exclusive, 0 to 2^32) to scan, and the page's bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanRange {
    pub db: u8,
    /// The first position prefix.
    pub from: u64,
    /// The first position prefix past the range.
    pub end: u64,
    /// About how many keys a page may have: it ends with the group of equal prefixes that reaches this.
    pub keys_max: u32,
    /// About how many bytes of keys and records a page may have, likewise.
    pub bytes_max: u32,
}

/// One message between two nodes.
#[derive(Clone, Debug, PartialEq)]
pub enum Message<'a> {
    /// Store this row. Answered by [`Message::Applied`] or [`Message::Failed`].
    Apply {
        request: RequestId,
        row: Row<'a>,
        /// Replicas that miss the row: the receiver keeps a hint for each, in the same batch.
        hints: HintTargets<'a>,
    },
    /// The row, or the repair, is in the store, as durable as its fsync policy makes it.
    Applied { request: RequestId },
    /// The same, of a row that was applied; but the key may have held a newer string by then.
    Overtaken {
        request: RequestId,
        /// What is newer may be a read-modify-write that has not seen the row.
        by_change: bool,
    },
    /// Store this row of a read-modify-write if the record of its key is what that was made from, and nothing newer than the row is
    /// known. Answered by [`Message::Applied`], [`Message::Apart`] or [`Message::Failed`].
    Change {
        request: RequestId,
        /// When the change was asked for: by [`Message::Modify`], or if by a client of the sender, the clock of the row.
        asked_at: Hlc,
        /// The digest of that record.
        made_from: u64,
        /// Whether it is to be kept until a [`Message::Settle`] says that it is decided. Then the answer is [`Message::Held`].
        holds: bool,
        quorums: Quorums,
        row: Row<'a>,
    },
    /// It is another record, and nothing was stored.
    Apart { request: RequestId },
    /// The row is kept, and its key locked, for a while.
    Held {
        request: RequestId,
        /// What the [`Message::Settle`] is to name.
        held: RequestId,
    },
    /// The row of a [`Message::Held`] is decided, and to be stored: answered by [`Message::Applied`] or [`Message::Failed`]. Or it is to be
    /// dropped, and nothing answered.
    Settle { request: RequestId, held: RequestId, is_decided: bool },
    /// Validate this encoded [`Intent`](crate::transaction::Intent), and persist it unless the transaction only reads. Answered by
    /// [`Message::Prepared`], by [`Message::Apart`] if a key has changed, or by [`Message::Failed`].
    Prepare { request: RequestId, bytes: &'a [u8] },
    /// The keys are as the transaction has read them, and stay so until it is decided.
    Prepared { request: RequestId },
    /// Discard the intent of the [`Message::Prepare`] that was sent as `request`, or stop preparing it. Not answered.
    Cancel { request: RequestId, transaction: TransactionId },
    /// A step towards the decision of a transaction. Answered by [`Message::Voted`] or [`Message::Failed`].
    Paxos {
        request: RequestId,
        transaction: TransactionId,
        step: PaxosRequest,
        /// For a receiver that has no record yet. The coordinator sends none: it addresses only participants that have prepared.
        members: Option<Members>,
    },
    /// The reply to a [`Message::Paxos`].
    Voted { request: RequestId, reply: PaxosReply },
    /// Delete the record of a transaction: no node needs its decision any more. Not answered.
    Forget { transaction: TransactionId },
    /// Send the record of this key, or as much of it as it [asks for](gyre_storage::Extent). Answered by [`Message::Found`] or
    /// [`Message::Failed`]. The `level` of the read says whether it waits for the intents of transactions.
    Read { request: RequestId, level: Level, key: KeyRef<'a> },
    /// The record of a key.
    Found {
        request: RequestId,
        /// The record, perhaps absent.
        record: Record,
    },
    /// Send the digest of the record of this key. Answered by [`Message::Digested`].
    Digest { request: RequestId, level: Level, key: KeyRef<'a> },
    /// The digest of the record of a key.
    Digested {
        request: RequestId,
        /// [`Record::digest`].
        digest: u64,
    },
    /// Store these rows of a key, which another replica has and the receiver lacks. Answered by
    /// [`Message::Applied`], unless the request is [`RequestId::NONE`].
    Repair {
        request: RequestId,
        key: KeyRef<'a>,
        /// The rows, as a record.
        record: Record,
    },
    /// Do this read-modify-write as the key's primary. Answered by [`Message::Modified`] or [`Message::Failed`].
    Modify {
        request: RequestId,
        key: KeyRef<'a>,
        /// When the sender will have given up: nothing is begun later. By the time that the members go by.
        deadline: UnixMillis,
        /// The sender's clock as it began.
        asked_at: Hlc,
        /// After a failover, the unresponsive primary that was asked then. It may have executed the command.
        former_primary: Option<NodeId>,
        /// The levels of its read and its write.
        levels: Levels,
        modify: Modify<'a>,
    },
    /// Accept no more changes that were asked for until `asked_at`, of keys with this hash: another replica than was asked first leads
    /// them. Not answered.
    TakeOver { key_hash: u64, asked_at: Hlc },
    /// The sender ends this link. It has not begun, nor will, any [`Message::Modify`] that it has not answered by now.
    Closing,
    /// How a read-modify-write ended.
    Modified {
        request: RequestId,
        /// How far its row is replicated; `None` if it wrote nothing.
        receipt: Option<Receipt>,
        /// Its reply, or why what it read refused it.
        result: Result<ModifyReply, ModifyError>,
    },
    /// The request waits behind others, which do get done, or for the disk, which takes writes: it is answered later.
    Underway { request: RequestId },
    /// The request was not done.
    Failed { request: RequestId, reason: Reason },
    /// Send one page of the live keys in this range. Answered by [`Message::Scanned`].
    Scan {
        request: RequestId,
        /// Range and bounds.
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
    /// How many live keys there are.
    Counted {
        request: RequestId,
        /// By database number; further databases have none.
        counts: Vec<KeyCount>,
    },
    /// Send your clock. Answered by [`Message::ClockReply`].
    ClockRead { request: RequestId },
    /// The sender's clock, after every version it has stamped or seen.
    ClockReply { request: RequestId, clock: Hlc },
    /// Delete every row of `databases` up to `version`. Answered by [`Message::HorizonSet`].
    Horizon {
        request: RequestId,
        databases: Databases,
        /// The deletion horizon.
        version: Version,
    },
    /// The deletion horizon is durable.
    HorizonSet { request: RequestId },
    /// The sender's topology document ([`crate::topology`]). For the shell, not for the coordinator.
    Topology { bytes: &'a [u8] },
    /// A step of cluster formation ([`crate::forming`]). For the shell, not for the coordinator.
    Forming { bytes: &'a [u8] },
    /// A step of gossip ([`crate::gossip`]). For the shell, not for the coordinator.
    Gossip { bytes: &'a [u8] },
    /// A step of repair ([`crate::repair`]). For the shell, not for the coordinator.
    Exchange { bytes: &'a [u8] },
    /// What a replica says about purging ([`crate::purge`]). For the shell, not for the coordinator.
    Purge { bytes: &'a [u8] },
    /// A step of deciding how the ring changes ([`crate::decide`]). For the shell, not for the coordinator.
    Decide { bytes: &'a [u8] },
    /// Which keys that you lead were read at my place ([`crate::evict`]). For the shell, not for the coordinator.
    Used { bytes: &'a [u8] },
    /// Which keys have changed at your place? Answered by [`Message::Changes`].
    AskChanges {
        /// By the clock of the sender, and named in the answer.
        asked_at: MonoMicros,
        /// The process that has told the number.
        process: u64,
        /// The number of the first change that the sender has not heard of.
        from: u64,
    },
    /// What has changed.
    Changes {
        asked_at: MonoMicros,
        /// This process, whose numbers these are.
        process: u64,
        changes: Changes,
    },
    /// A step of publish and subscribe ([`crate::channels`]). For the shell, not for the coordinator. Answered by [`Message::Told`], unless the
    /// request is [`RequestId::NONE`].
    Channels { request: RequestId, bytes: &'a [u8] },
    /// Run these commands as one transaction, for a client of the sender. For the shell, not for the coordinator. Answered by [`Message::Told`].
    Run { request: RequestId, bytes: &'a [u8] },
    /// The answer to one of these.
    Told { request: RequestId, bytes: &'a [u8] },
    /// Are you there? For the shell, not for the coordinator.
    Ping {
        /// Comes back in the answer.
        nonce: u64,
    },
    /// I am, and so late is it here.
    Pong {
        /// The nonce of the ping.
        nonce: u64,
        /// The sender's clock; `None` from a node of an older version.
        reading: Option<ClockReading>,
    },
    /// Whatever the sending worker asks by this link goes by the plan of this epoch, or a later one.
    Routed {
        /// The epoch ([`crate::topology::Plan::routed_since`]).
        epoch: u64,
    },
    /// Keep a hint: `target` misses a row of this key that you have. Not answered.
    KeepHint {
        /// The node that misses it.
        target: NodeId,
        key: KeyRef<'a>,
        missed: Version,
    },
}

impl<'a> Message<'a> {
    /// The key that is read at once to serve the message. (A read-modify-write puts its read off.)
    pub fn key_read(&self) -> Option<KeyRef<'a>> {
        match self {
            Message::Read { key, .. } | Message::Digest { key, .. } => Some(*key),
            _ => None,
        }
    }

    /// The request, if the message is one.
    #[must_use]
    pub fn question(&self) -> Option<RequestId> {
        match self {
            Message::Apply { request, .. }
            | Message::Read { request, .. }
            | Message::Digest { request, .. }
            | Message::Repair { request, .. }
            | Message::Modify { request, .. }
            | Message::Change { request, .. }
            | Message::Settle { request, .. }
            | Message::Prepare { request, .. }
            | Message::Scan { request, .. }
            | Message::Count { request, .. }
            | Message::ClockRead { request }
            | Message::Horizon { request, .. } => Some(*request),
            _ => None,
        }
    }
}

/// What a node says of its clock, in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// Its wall clock.
    pub wall_us: u64,
    /// The time that it stamps by ([`crate::clock::agreement`]), once it has one.
    pub time_us: Option<u64>,
}

/// Why bytes are not a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// A kind this node does not know: skip it, the sender may be of a newer version.
    #[error("unknown message kind {0}")]
    UnknownKind(u8),
    /// The bytes are damaged or hostile: close the link.
    #[error("malformed message")]
    Malformed,
}

pub(crate) mod kind {
    pub(crate) const APPLY: u8 = 1;
    pub(crate) const APPLIED: u8 = 2;
    pub(crate) const READ: u8 = 3;
    pub(crate) const DIGEST: u8 = 4;
    pub(crate) const FOUND: u8 = 5;
    pub(crate) const DIGESTED: u8 = 6;
    pub(crate) const REPAIR: u8 = 7;
    pub(crate) const MODIFY: u8 = 8;
    pub(crate) const MODIFIED: u8 = 9;
    pub(crate) const FAILED: u8 = 10;
    pub(crate) const SCAN: u8 = 11;
    pub(crate) const SCANNED: u8 = 12;
    pub(crate) const COUNT: u8 = 13;
    pub(crate) const COUNTED: u8 = 14;
    pub(crate) const CLOCK_READ: u8 = 15;
    pub(crate) const CLOCK_REPLY: u8 = 16;
    pub(crate) const HORIZON: u8 = 17;
    pub(crate) const HORIZON_SET: u8 = 18;
    pub(crate) const TOPOLOGY: u8 = 19;
    pub(crate) const FORMING: u8 = 20;
    pub(crate) const PING: u8 = 21;
    pub(crate) const PONG: u8 = 22;
    pub(crate) const GOSSIP: u8 = 23;
    pub(crate) const KEEP_HINT: u8 = 24;
    pub(crate) const EXCHANGE: u8 = 25;
    pub(crate) const UNDERWAY: u8 = 27;
    pub(crate) const ROUTED: u8 = 28;
    pub(crate) const OVERTAKEN: u8 = 29;
    pub(crate) const CHANGE: u8 = 30;
    pub(crate) const APART: u8 = 31;
    pub(crate) const HELD: u8 = 32;
    pub(crate) const SETTLE: u8 = 33;
    pub(crate) const TAKE_OVER: u8 = 34;
    pub(crate) const CLOSING: u8 = 35;
    pub(crate) const ASK_CHANGES: u8 = 36;
    pub(crate) const CHANGES: u8 = 37;
    pub(crate) const PURGE: u8 = 40;
    pub(crate) const DECIDE: u8 = 41;
    pub(crate) const USED: u8 = 42;
    pub(crate) const PREPARE: u8 = 43;
    pub(crate) const PREPARED: u8 = 44;
    pub(crate) const CANCEL: u8 = 45;
    pub(crate) const PAXOS: u8 = 46;
    pub(crate) const VOTED: u8 = 47;
    pub(crate) const FORGET: u8 = 48;
    pub(crate) const CHANNELS: u8 = 50;
    pub(crate) const TOLD: u8 = 51;
    pub(crate) const RUN: u8 = 52;
}

/// In the length of a key: how much of it is wanted.
pub(crate) mod extent {
    pub(crate) const READY: u32 = 1 << 30;
    /// The places follow the key.
    pub(crate) const PLACES: u32 = 1 << 31;
}

/// Flags of a row.
pub(crate) mod flag {
    pub(crate) const EXPIRY: u8 = 2;
    pub(crate) const TOMBSTONE: u8 = 4;
    pub(crate) const COUNTER: u8 = 8;
    pub(crate) const HINT: u8 = 16;
    pub(crate) const SIBLINGS: u8 = 32;
    /// The two highest bits are the form of a value.
    pub(crate) const FORM_SHIFT: u32 = 6;
    /// No form: it is a patch.
    pub(crate) const PATCH: u8 = 192;
}

/// Codes of a [`Reason`].
pub(crate) mod reason {
    pub(crate) const STORAGE: u8 = 1;
    pub(crate) const OVERLOADED: u8 = 2;
    pub(crate) const NOT_REPLICA: u8 = 3;
    pub(crate) const UNAVAILABLE: u8 = 4;
    pub(crate) const TIMEOUT: u8 = 5;
    pub(crate) const DISK_FULL: u8 = 6;
    pub(crate) const LARGE: u8 = 7;
    pub(crate) const BUSY: u8 = 8;
    pub(crate) const IN_DOUBT: u8 = 9;
}
