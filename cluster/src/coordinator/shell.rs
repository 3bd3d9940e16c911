//! The interface between the coordinator and its environment: the [`Shell`] trait and the identifiers that
//! cross it.

use std::sync::Arc;

use bytes::Bytes;
use gyre_storage::{Hlc, KeyRef, Record, Row, Slot, SlotSet, Version};

use super::locks::{LockRequest, LockResult};
use crate::message::{DigestScope, Message, RequestId, ScanRange};
use crate::node::NodeId;
use crate::outcome::Outcome;
use crate::receipt::Receipt;
use crate::rmw::SiblingAlert;
use crate::time::MonoMicros;
use crate::topology::DatabaseRange;
use crate::transaction::{TransactionId, TransactionPart};

/// The key of an entry in the transaction log, where a node persists its intents and votes.
pub(super) type LogKey = [u8; 20];

/// Large values are split into log entries of this size, so that no single write to the log blocks the
/// store's other writers for long.
pub(super) const LOG_CHUNK_BYTES: usize = 1 << 20;

/// The key of the log entry number `index` of the transaction or vote that `version` identifies.
pub(super) fn log_key(version: Version, index: u32) -> LogKey {
    let mut key = [0; 20];
    let (version_bytes, index_bytes) = key.split_at_mut(16);
    version_bytes
        .copy_from_slice(&(u128::from(version.hlc.0) << 64 | u128::from(version.node)).to_be_bytes());
    index_bytes.copy_from_slice(&index.to_be_bytes());
    key
}

/// The shell's ID for an operation that it has started. The coordinator does not interpret the ID, and passes
/// it back with the outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Tag(pub u64);

/// The shell's ID for the link on which a peer's request arrived. The reply is sent on the same link. The
/// link may have been opened by this node or by the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LinkId(pub u64);

/// The coordinator's ID for an operation in flight: a 24-bit index into the table of operations, and a 32-bit
/// *generation*, the operation's sequence number. Indexes are reused, but the generation keeps a late reply
/// from reaching a newer operation with the same index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct OpId {
    pub(crate) index: u32,
    pub(crate) generation: u32,
}

impl OpId {
    /// The largest index, which limits the number of concurrent operations.
    pub(crate) const INDEX_MAX: u32 = (1 << 24) - 1;

    /// Packs this ID and `round` into the ID of a request. `round` is a number that the operation chooses for
    /// each of its steps, so that it can tell the replies to the current step from late replies to an earlier
    /// one.
    pub(crate) fn request(self, round: u8) -> RequestId {
        RequestId(
            u64::from(self.generation) << 32
                | u64::from(self.index & OpId::INDEX_MAX) << 8
                | u64::from(round),
        )
    }

    /// The inverse of [`OpId::request`].
    pub(crate) fn of_request(request: RequestId) -> (OpId, u8) {
        let [round, a, b, c, generation_bytes @ ..] = request.0.to_le_bytes();
        (
            OpId {
                index: u32::from_le_bytes([a, b, c, 0]),
                generation: u32::from_le_bytes(generation_bytes),
            },
            round,
        )
    }
}

/// The part of a key's record that a read needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// The whole record.
    Record,
    /// Like `Record`, but the value of a large string may be omitted, because the reader needs only the
    /// versions of the rows. Such a value can be up to half a gigabyte long, and then takes seconds to read.
    Versions,
}

/// Identifies a storage request that the coordinator makes to the shell. The shell does not interpret the
/// completion tag, and passes it back with the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompletionTag {
    /// For an operation of this coordinator.
    Op(RequestId),
    /// Like `Op`, for a read of [`ReadMode::Versions`].
    Versions(RequestId),
    /// Like `Op`, for a read of the cells that only this node writes. The shell serves this read even if the
    /// key's slot is [incomplete](Shell::is_complete), because no other node is certain to have their newest
    /// rows.
    OwnCells(RequestId),
    /// For a peer's request: the result becomes the reply.
    Peer {
        /// The link for the reply.
        link: LinkId,
        request: RequestId,
        reply_kind: PeerReplyKind,
    },
    /// For the row of a peer's compare-and-set that this node has accepted: the coordinator unlocks the key
    /// and replies to the peer.
    CasAccepted { link: LinkId, request: RequestId, key_hash: u64 },
    /// For the write of a transaction's intent, its Paxos state, or its committed rows.
    Transaction(TransactionId),
    /// For the deletion of an entry of the transaction log.
    LogDeletion(LogKey),
    /// No result is needed; delivering one is harmless.
    Ignored,
}

/// The type of the reply to a peer's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerReplyKind {
    /// [`Message::Applied`].
    Applied,
    /// [`Message::Superseded`].
    Superseded,
    /// [`Message::Flushed`], the reply to a request for `FLUSHDB` or `FLUSHALL`.
    Flushed,
    /// [`Message::Found`].
    Found,
    /// Like `Found`, but the reply is an error if the record is a collection larger than `bytes_max`.
    FoundWithinLimit { bytes_max: usize },
    /// Like `Found`, but the reply is an error if the record is [repaired by deltas](Record::is_repaired_by_deltas).
    FoundUnlessPaged,
    /// [`Message::DigestReply`].
    DigestReply(DigestScope),
    /// [`Message::Scanned`].
    Scanned,
    /// [`Message::Counted`].
    Counted,
}

/// The coordinator's interface to its environment. No method may call back into the coordinator. The shell
/// delivers asynchronous results through the coordinator's own methods, such as
/// [`on_applied`](super::Coordinator::on_applied), in the same or a later event-loop iteration.
pub trait Shell {
    /// Queues `message` on this worker's link to the peer `to`. Returns `false` if it will never be sent (no
    /// link, or a full queue); the coordinator then counts the request as failed.
    fn send(&mut self, to: NodeId, message: &Message<'_>) -> bool;

    /// Queues the reply `message` on `link`, never on another link to the same peer. Drops it if `link` is
    /// closed.
    fn respond(&mut self, link: LinkId, message: &Message<'_>);

    /// The time since which this worker's link to `peer` has made no progress in either direction although
    /// traffic was expected ([`crate::stall`]). Returns `None` if the link is making progress or nothing is
    /// expected. If nothing is expected, the shell also pings the peer, so that a later call can detect a
    /// stall if the ping goes unanswered.
    fn stalled_since(&mut self, peer: NodeId, now: MonoMicros) -> Option<MonoMicros> {
        let _ = (peer, now);
        None
    }

    /// Tells the shell that the next values to be sent and stored may be slices of `buffer`, so that the
    /// shell can share a large buffer instead of copying it.
    fn share_buffer(&mut self, buffer: &Arc<Vec<u8>>) {
        let _ = buffer;
    }

    /// Returns `value` as owned bytes: either a copy, or a reference-counted slice of the buffer that
    /// contains it.
    fn retain_value(&mut self, value: &[u8]) -> Bytes {
        Bytes::copy_from_slice(value)
    }

    /// Whether this node may hold a string value or tombstone for the row's key that is at least as new as
    /// `row`. Does not read the store.
    fn may_have_newer_row(&self, row: &Row<'_>) -> bool;

    /// Reports that a read-modify-write (RMW) is about to read `key`, and will write a row with `version`.
    /// From now on, when the shell commits a value of this key with an older version, it calls
    /// [`on_applied_superseded`], because the RMW may not have seen that value. Returns whether `version` is
    /// newer than every [in-doubt](Shell::record_unknown_outcome) RMW of the key.
    ///
    /// [`on_applied_superseded`]: super::Coordinator::on_applied_superseded
    fn begin_rmw(&mut self, key: KeyRef<'_>, version: Version) -> bool;

    /// Marks the RMW of `key` with `version` as in doubt: this node has abandoned it, but other replicas may
    /// have its row or still receive it. The shell may keep a single mark for several keys, so RMWs of other
    /// keys may appear to be in doubt too.
    fn record_unknown_outcome(&mut self, key: KeyRef<'_>, version: Version);

    /// Records that another replica has taken over as primary. This sets a *fence* on the keys that hash to
    /// `key_hash`: from now on, this node rejects the former primary's RMWs of those keys if they were
    /// requested at or before `requested_at`. The shell may keep a single fence for several key hashes, so
    /// RMWs of other keys may be fenced too.
    fn record_failover(&mut self, key_hash: u64, requested_at: Hlc);

    /// Whether [`record_failover`](Shell::record_failover) has fenced an RMW that was requested at
    /// `requested_at`. All requests from before this node's start count as fenced.
    fn is_fenced_by_failover(&self, key_hash: u64, requested_at: Hlc) -> bool;

    /// Like [`is_fenced_by_failover`](Shell::is_fenced_by_failover), but a restart alone fences no request.
    /// A fence must survive restarts and power losses.
    fn has_recorded_failover(&self, key_hash: u64, requested_at: Hlc) -> bool;

    /// Adds `row` to the current batch. The shell calls [`on_applied`](super::Coordinator::on_applied) once
    /// the batch has committed or failed, unless the completion tag is [`CompletionTag::Ignored`]. The rows
    /// of one event-loop iteration are committed together or in order, except that a large row may follow later.
    fn apply(&mut self, completion: CompletionTag, row: &Row<'_>);

    /// Commits all `rows` of `key` in a batch of their own, if [`apply`](Shell::apply) might not add them all
    /// to the current batch because of their size. A read could otherwise see only some of them. Returns
    /// `false` if the caller must apply the rows. Otherwise the shell reports one result for all of them.
    fn apply_if_large(&mut self, _completion: CompletionTag, _key: KeyRef<'_>, _rows: &Record) -> bool {
        false
    }

    /// Adds a hint that `target` lacks the row of `key` with the version `missed`. The hint is added to the
    /// current batch, so it is stored together with the rows added before it. If the store has no room for
    /// the hint, the effect is that of [`record_dropped_hint`](Shell::record_dropped_hint), and no operation fails.
    fn store_hint(&mut self, target: NodeId, key: KeyRef<'_>, missed: Version);

    /// Reports that a node lacks the row of `key` with the version `missed`, and that no hint can be stored.
    /// The shell counts the dropped hint, and marks the key's slot for repair. The mark is persisted with the
    /// current batch.
    fn record_dropped_hint(&mut self, key: KeyRef<'_>, missed: Version);

    /// Sets the entry `key` of the [transaction log](gyre_storage::Store::transaction_log) to `value`, or
    /// deletes the entry if `value` is `None`. The change is added to the current batch, and the shell
    /// reports the result through [`on_applied`](super::Coordinator::on_applied), just as for
    /// [`apply`](Shell::apply). As with a row, a value of
    /// [`large_record_bytes`](super::CoordinatorConfig::large_record_bytes) or more may be stored in a separate batch.
    fn set_log_entry(&mut self, completion: CompletionTag, key: &[u8], value: Option<&[u8]>);

    /// Commits the rows of a [staged chunk](gyre_storage::Store::push_staged_chunk) of `key`, and reports one result
    /// through [`on_applied`](super::Coordinator::on_applied).
    fn apply_staged_chunk(&mut self, completion: CompletionTag, key: KeyRef<'_>, entry_key: &[u8]);

    /// Whether this node still has every write to `slot` that it has ever acknowledged: see
    /// [`gyre_storage::Store::is_complete`].
    fn is_complete(&self, slot: Slot) -> bool;

    /// See [`DiskStats::spare_bytes`](gyre_storage::DiskStats::spare_bytes).
    fn spare_disk_bytes(&self) -> u64 {
        u64::MAX
    }

    /// Whether this node may write the counter and sibling cells of its own actor: see
    /// [`gyre_storage::Store::can_store_own_cells`].
    fn can_store_own_cells(&self) -> bool {
        true
    }

    /// Returns the local record of `key`, or the part of it that the key's
    /// [projection](gyre_storage::Projection) selects, if it is in memory. Returns `None` if a disk read is
    /// needed; the shell then calls [`on_local_record`](super::Coordinator::on_local_record) or
    /// [`on_large_collection`](super::Coordinator::on_large_collection). The record need not include
    /// uncommitted rows.
    fn read(&mut self, completion: CompletionTag, key: KeyRef<'_>) -> Option<Record>;

    /// Prefetches the keys of the first few `parts` into the CPU cache, before they are validated.
    fn prefetch(&self, parts: &[TransactionPart]) {
        let _ = parts;
    }

    /// Reads one page of a key scan, and delivers it through [`on_scanned`](super::Coordinator::on_scanned).
    fn scan(&mut self, completion: CompletionTag, range: &ScanRange);

    /// Counts the existing keys in `slots`, and delivers the result through
    /// [`on_counted`](super::Coordinator::on_counted).
    fn count(&mut self, completion: CompletionTag, slots: &SlotSet);

    /// Applies a `FLUSHDB` or `FLUSHALL`: durably raises the *flush version* of `databases`, up to which
    /// their rows count as deleted, to at least `version`. Records the flush version in the topology, then
    /// calls [`on_applied`](super::Coordinator::on_applied).
    fn set_flush_version(&mut self, completion: CompletionTag, databases: DatabaseRange, version: Version);

    /// Acquires the lock of all keys that hash to `key_hash`, or adds `op` to the lock's FIFO
    /// [queue](LockResult::Queued). All workers of the node share the locks.
    fn lock(&mut self, key_hash: u64, op: OpId, lock_request: LockRequest) -> LockResult;

    /// Like [`lock`](Shell::lock), for an RMW whose primary is this node. The shell may defer granting a free
    /// lock until it has processed the other inputs of this event-loop iteration. RMWs of the same key among
    /// those inputs can then join this one in a group commit. Granting many locks together also lets the CPU
    /// fetch the data of their keys from memory in parallel, instead of waiting for one cache miss after
    /// another.
    fn lock_deferred(&mut self, key_hash: u64, op: OpId, lock_request: LockRequest) -> LockResult {
        self.lock(key_hash, op, lock_request)
    }

    /// Releases the lock of the keys that hash to `key_hash`.
    fn unlock(&mut self, key_hash: u64);

    /// Reports the outcome of the operation started with `tag`, possibly before the call that started it
    /// returns.
    ///
    /// A `receipt` tells `WAIT` how many replicas have acknowledged a write. Every write has a receipt,
    /// unless it is known to have written nothing. A read has none. Other operations may have a receipt, but
    /// the shell should ignore it.
    fn finish(&mut self, tag: Tag, outcome: Outcome, receipt: Option<Receipt>);

    /// Reports that `key` has many siblings after a write with a causal context, or that the write has merged
    /// the siblings because there were too many. The shell should alert the operator.
    fn report_siblings(&mut self, key: KeyRef<'_>, sibling_count_alert: SiblingAlert) {
        let _ = (key, sibling_count_alert);
    }
}
