//! The server's *shell* for the coordinator: the layer that performs I/O on behalf of that sans-I/O state
//! machine. The shell holds the current write batch, the send queues to peers, and the outcomes (results of
//! operations) that have yet to be delivered to client sessions.
//!
//! Nothing here blocks. The coordinator's effects are buffered, and the worker executes them at the end of
//! the event-loop iteration ([`super::Worker::end_tick`]). The code calls such an iteration a *tick*.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use gyre_cluster::coordinator::{
    self, CompletionTag, LinkId, LockRequest, LockResult, OpId, PeerReplyKind, Tag,
};
use gyre_cluster::key::KeyBuf;
use gyre_cluster::message::{Message, ScanRange};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;
use gyre_cluster::rmw::SiblingAlert;
use gyre_cluster::time::MonoMicros;
use gyre_cluster::topology::DatabaseRange;
use gyre_cluster::transaction::TransactionPart;
use gyre_storage::{Batch, Cell, Hlc, KeyRef, PREFETCH_KEYS_MAX, Record, Row, Slot, SlotSet, Store, Version};
use slab::Slab;
use tokio::sync::oneshot;

use crate::peer::outbox::Outboxes;
use crate::worker::large::{LARGE_VALUE_BYTES, LargeRow};
use crate::worker::locks::LockWaiter;
use crate::worker::node::Node;

/// A [`Tag`] identifies the recipient of an operation's outcome. If this bit is set, the recipient is an
/// async task. Otherwise it is a command of a client session.
const TASK_TAG_BIT: u64 = 1 << 63;

/// The tag of a client command, which is identified by the index of its connection and by its sequence number
/// on that connection.
pub fn command_tag(connection_index: u32, sequence: u32) -> Tag {
    Tag(u64::from(connection_index) << 32 | u64::from(sequence))
}

/// The inverse of [`command_tag`]: the connection index and sequence number. `None` if `tag` belongs to a
/// task.
pub fn decode_command_tag(tag: Tag) -> Option<(u32, u32)> {
    if tag.0 & TASK_TAG_BIT != 0 {
        return None;
    }
    let connection_index = u32::try_from(tag.0 >> 32).unwrap_or(u32::MAX);
    Some((connection_index, u32::try_from(tag.0 & u64::from(u32::MAX)).unwrap_or(u32::MAX)))
}

/// Number of read-modify-writes after which an event-loop iteration ends early. Each read-modify-write takes
/// two network hops: to the primary, and from there to the other replicas. If an iteration could start any
/// number of them, each node on that path would be idle while the previous node on the path processed a whole
/// batch. Shorter iterations let the nodes work at the same time.
const RMWS_PER_TICK_MAX: usize = 128;
/// When a key is logged, it is truncated to this many bytes.
const LOGGED_KEY_BYTES_MAX: usize = 128;
/// Minimum interval between two log lines that a client can trigger, so that clients cannot flood the log. It
/// applies to each worker separately.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// A rate limiter for log lines.
#[derive(Debug, Default)]
pub struct LogLimiter(Option<Instant>);

impl LogLimiter {
    /// Returns whether a line may be logged now. If so, no further line is allowed for [`LOG_INTERVAL`].
    pub fn allow(&mut self) -> bool {
        let now = Instant::now();
        let is_due = self.0.is_none_or(|last| now.duration_since(last) >= LOG_INTERVAL);
        if is_due {
            self.0 = Some(now);
        }
        is_due
    }
}

/// The immediate result of a local read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalReadResult {
    /// There has been no local read since the result was last reset.
    NoRead,
    /// A record of this many bytes was found in memory.
    Bytes(usize),
    /// The read is deferred, because it needs disk I/O, because the record is large, or because the send
    /// queue to the requesting peer is full.
    Deferred,
}

/// A read that was deferred to the threads that may block on disk I/O.
pub struct DiskRead {
    /// The coordinator's handle for the read.
    pub completion: CompletionTag,
    pub key: KeyBuf,
    /// The key's [`Store::applied_chunk_count`] when the read began.
    pub applied_chunk_count: u32,
}

/// An entry of the current write batch.
#[derive(Clone, Copy, Debug)]
pub struct BatchEntry {
    /// The coordinator's handle for the write.
    pub completion: CompletionTag,
    /// The key's hash and the row's timestamp, if the entry is a register row (a string or a tombstone).
    pub register_row: Option<(u64, Hlc)>,
}

impl BatchEntry {
    /// An entry that is not a row, such as a hint. No operation waits for its commit.
    const UNTRACKED: BatchEntry = BatchEntry { completion: CompletionTag::Ignored, register_row: None };

    fn row(completion: CompletionTag, row: &Row<'_>) -> BatchEntry {
        let register_row = (row.cell == Cell::Register).then(|| (row.key.hash64(), row.version.hlc));
        BatchEntry { completion, register_row }
    }
}

/// The shell of one worker. It buffers the effects that the worker's coordinator produces, until the end of
/// the event-loop iteration.
pub struct WorkerShell {
    worker_index: usize,
    node: Arc<Node>,
    /// The rows to commit in this event-loop iteration.
    pub batch: Batch,
    /// One entry for each row, hint and transaction log entry in the batch. Each entry identifies the
    /// operation, if any, to notify after the commit.
    pub batch_entries: Vec<BatchEntry>,
    /// Outcomes to deliver to sessions. Each comes with the index of its connection and the sequence number
    /// of its command. The outcome of a write may also have a [`Receipt`], which describes how far the write
    /// has been replicated.
    pub pending_outcomes: VecDeque<((u32, u32), Outcome, Option<Receipt>)>,
    /// The operations of this worker that were waiting for a key lock and have now been granted it. Each is
    /// listed with the hash of its key.
    pub granted_locks: Vec<(OpId, u64)>,
    /// Number of read-modify-writes that this iteration has started locally or forwarded to their primaries.
    rmws_started: usize,
    /// The result of the latest local read.
    pub last_read: LocalReadResult,
    /// Reads that could not be served from memory.
    pub disk_reads: Vec<DiskRead>,
    /// Pending scans of local keys.
    pub pending_scans: Vec<(CompletionTag, ScanRange)>,
    /// Slots whose local keys are to be counted.
    pub pending_key_counts: Vec<(CompletionTag, SlotSet)>,
    /// Rows whose values are so large that they are stored separately from `batch`, on another thread.
    pub large_rows: Vec<LargeRow>,
    /// Large transaction log entries, each in its own batch.
    pub large_transaction_log_entries: Vec<(CompletionTag, Batch)>,
    /// The versions of `FLUSHDB` and `FLUSHALL` commands that have yet to be persisted.
    pub flush_versions: Vec<(CompletionTag, DatabaseRange, Version)>,
    /// The send queues to peers.
    pub outboxes: Outboxes,
    /// For each async task that waits for an outcome, the channel on which to send that outcome. The task's
    /// tag contains the channel's index in this slab.
    waiting_tasks: Slab<oneshot::Sender<(Outcome, Option<Receipt>)>>,
    sibling_log_limiter: LogLimiter,
}

impl WorkerShell {
    /// Creates the shell for the coordinator of the worker with the index `worker_index`.
    pub fn new(worker_index: usize, node: Arc<Node>) -> WorkerShell {
        WorkerShell {
            worker_index,
            batch: node.store.batch().with_actor(node.actor.current()),
            batch_entries: Vec::new(),
            pending_outcomes: VecDeque::new(),
            granted_locks: Vec::new(),
            rmws_started: 0,
            last_read: LocalReadResult::NoRead,
            disk_reads: Vec::new(),
            pending_scans: Vec::new(),
            pending_key_counts: Vec::new(),
            large_rows: Vec::new(),
            large_transaction_log_entries: Vec::new(),
            flush_versions: Vec::new(),
            outboxes: Outboxes::default(),
            waiting_tasks: Slab::new(),
            sibling_log_limiter: LogLimiter::default(),
            node,
        }
    }

    /// Allocates a tag for an operation that an async task starts. Returns the tag and the channel on which
    /// the operation's outcome will arrive.
    pub fn task_tag(&mut self) -> (Tag, oneshot::Receiver<(Outcome, Option<Receipt>)>) {
        let (sender, receiver) = oneshot::channel();
        (Tag(TASK_TAG_BIT | self.waiting_tasks.insert(sender) as u64), receiver)
    }

    /// Whether this iteration has started so many read-modify-writes that it should end now, so that their
    /// messages are sent to the peers.
    pub fn should_end_tick_early(&self) -> bool {
        self.rmws_started >= RMWS_PER_TICK_MAX && self.outboxes.is_any_connected()
    }

    /// Flushes the peer send queues, and resets the state for the next iteration.
    pub fn flush(&mut self) {
        self.outboxes.flush();
        self.rmws_started = 0;
    }

    /// Whether the iteration may end: all outcomes have been delivered, all operations that were granted a
    /// lock have been resumed, and all batch entries have been committed.
    pub fn is_idle(&self) -> bool {
        self.pending_outcomes.is_empty() && self.granted_locks.is_empty() && self.batch_entries.is_empty()
    }
}

/// A string value that a read-modify-write has produced. This wrapper lets a [`Bytes`] refer to the string
/// without copying it.
struct SharedValue(Arc<Vec<u8>>);

impl AsRef<[u8]> for SharedValue {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// If `completion` belongs to a peer's request for a full record, returns the link on which the request
/// arrived.
pub fn full_record_request_link(completion: CompletionTag) -> Option<LinkId> {
    match completion {
        CompletionTag::Peer {
            link,
            reply_kind: PeerReplyKind::Found | PeerReplyKind::FoundUnlessPaged,
            ..
        } => Some(link),
        _ => None,
    }
}

/// Whether the reply to the read tagged `completion` must read all pages of `record`.
pub fn reads_all_pages(completion: CompletionTag, record: &Record) -> bool {
    record.is_paged()
        && match completion {
            CompletionTag::Peer { reply_kind: PeerReplyKind::FoundUnlessPaged, .. } => {
                !record.is_repaired_by_deltas()
            }
            _ => full_record_request_link(completion).is_some(),
        }
}

/// What a read asks of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadKind {
    Record,
    /// Only versions, not values.
    Versions,
    /// The record, even if its slot is incomplete. See [`CompletionTag::OwnCells`].
    OwnCells,
}

impl ReadKind {
    /// The kind of the read tagged `completion`.
    pub fn of(completion: CompletionTag) -> ReadKind {
        match completion {
            CompletionTag::Versions(_)
            | CompletionTag::Peer { reply_kind: PeerReplyKind::DigestReply(_), .. } => ReadKind::Versions,
            CompletionTag::OwnCells(_) => ReadKind::OwnCells,
            CompletionTag::Op(_)
            | CompletionTag::Peer { .. }
            | CompletionTag::CasAccepted { .. }
            | CompletionTag::Transaction(_)
            | CompletionTag::LogDeletion(_)
            | CompletionTag::Ignored => ReadKind::Record,
        }
    }
}

impl coordinator::Shell for WorkerShell {
    fn send(&mut self, to: NodeId, message: &Message<'_>) -> bool {
        self.rmws_started += usize::from(matches!(message, Message::Rmw { .. }));
        self.outboxes.send(to, message, self.node.clock.latest())
    }

    fn stalled_since(&mut self, peer: NodeId, now: MonoMicros) -> Option<MonoMicros> {
        self.outboxes.stalled_since(peer, now, self.node.clock.latest())
    }

    fn respond(&mut self, link: LinkId, message: &Message<'_>) {
        self.outboxes.respond(link, message, self.node.clock.latest());
    }

    fn retain_value(&mut self, value: &[u8]) -> Bytes {
        let is_large = value.len() >= LARGE_VALUE_BYTES;
        if is_large { self.outboxes.shared_buffers.share(value) } else { Bytes::copy_from_slice(value) }
    }

    fn may_have_newer_row(&self, row: &Row<'_>) -> bool {
        self.node.store.may_have_newer_row(row.key, row.version)
    }

    fn begin_rmw(&mut self, key: KeyRef<'_>, version: Version) -> bool {
        self.node.store.begin_rmw(key, version)
    }

    fn record_unknown_outcome(&mut self, key: KeyRef<'_>, version: Version) {
        self.node.store.record_unknown_outcome(key, version);
    }

    fn record_failover(&mut self, key_hash: u64, requested_at: Hlc) {
        self.node.store.record_failover(key_hash, requested_at);
    }

    fn is_fenced_by_failover(&self, key_hash: u64, requested_at: Hlc) -> bool {
        self.node.store.may_have_failed_over(key_hash, requested_at)
    }

    fn has_recorded_failover(&self, key_hash: u64, requested_at: Hlc) -> bool {
        self.node.store.has_recorded_failover(key_hash, requested_at)
    }

    fn apply(&mut self, completion: CompletionTag, row: &Row<'_>) {
        if let Some(large_row) = LargeRow::of(completion, row, &mut self.outboxes.shared_buffers) {
            return self.large_rows.push(large_row);
        }
        self.batch.push(row);
        self.batch_entries.push(BatchEntry::row(completion, row));
    }

    fn apply_if_large(&mut self, completion: CompletionTag, key: KeyRef<'_>, rows: &Record) -> bool {
        LargeRow::of_record(completion, key, rows).map(|large| self.large_rows.push(large)).is_some()
    }

    fn store_hint(&mut self, target: NodeId, key: KeyRef<'_>, missed_version: Version) {
        if self.large_rows.last_mut().is_some_and(|row| row.try_add_hint(target, key, missed_version)) {
            return;
        }
        self.node.store.add_hint(&mut self.batch, target.0, key, missed_version);
        // The batch must be committed even if it has only this hint.
        self.batch_entries.push(BatchEntry::UNTRACKED);
    }

    fn record_dropped_hint(&mut self, key: KeyRef<'_>, missed_version: Version) {
        self.batch.record_dropped_hint(key, missed_version);
        self.batch_entries.push(BatchEntry::UNTRACKED);
    }

    fn set_log_entry(&mut self, completion: CompletionTag, key: &[u8], value: Option<&[u8]>) {
        if value.is_some_and(|value| value.len() >= LARGE_VALUE_BYTES) {
            let mut batch = self.node.store.batch();
            batch.put_transaction_entry(key, value);
            return self.large_transaction_log_entries.push((completion, batch));
        }
        self.batch.put_transaction_entry(key, value);
        self.batch_entries.push(BatchEntry { completion, ..BatchEntry::UNTRACKED });
    }

    fn apply_staged_chunk(&mut self, completion: CompletionTag, key: KeyRef<'_>, entry_key: &[u8]) {
        self.large_rows.push(LargeRow::of_staged_chunk(completion, key, entry_key));
    }

    fn spare_disk_bytes(&self) -> u64 {
        self.node.store.disk_stats().spare_bytes()
    }

    fn is_complete(&self, slot: Slot) -> bool {
        self.node.store.is_complete(slot)
    }

    fn share_buffer(&mut self, string: &Arc<Vec<u8>>) {
        if string.len() >= LARGE_VALUE_BYTES {
            self.outboxes.shared_buffers.register(Bytes::from_owner(SharedValue(Arc::clone(string))));
        }
    }

    fn can_store_own_cells(&self) -> bool {
        self.node.store.can_store_own_cells()
    }

    fn read(&mut self, completion: CompletionTag, key: KeyRef<'_>) -> Option<Record> {
        let try_read = match ReadKind::of(completion) {
            ReadKind::Versions => Store::try_read_versions,
            ReadKind::Record | ReadKind::OwnCells => Store::try_read,
        };
        let is_deferred =
            full_record_request_link(completion).is_some_and(|link| !self.outboxes.has_reply_capacity(link));
        match if is_deferred { Ok(None) } else { try_read(&self.node.store, key) } {
            Ok(Some(record)) if !reads_all_pages(completion, &record) => {
                let bytes = if record.is_paged() { record.unpaged_bytes() } else { record.assembled_bytes() };
                self.last_read = LocalReadResult::Bytes(bytes);
                Some(record)
            }
            // The read is deferred. A paged record that a peer has requested is encoded on a disk thread. The read is
            // also deferred if the store has returned an error: the read is then
            // repeated on a disk thread, which reports the error if it occurs again.
            _ => {
                self.last_read = LocalReadResult::Deferred;
                let applied_chunk_count = self.node.store.applied_chunk_count(key);
                self.disk_reads.push(DiskRead { completion, key: KeyBuf::of(key), applied_chunk_count });
                None
            }
        }
    }

    fn prefetch(&self, parts: &[TransactionPart]) {
        let hashes = parts.iter().take(PREFETCH_KEYS_MAX).map(|part| part.key().hash64());
        if parts.first().is_some_and(TransactionPart::is_write) {
            self.node.store.prefetch_for_write(hashes);
        } else {
            self.node.store.prefetch(hashes);
        }
    }

    fn scan(&mut self, completion: CompletionTag, range: &ScanRange) {
        self.pending_scans.push((completion, *range));
    }

    fn count(&mut self, completion: CompletionTag, slots: &SlotSet) {
        self.pending_key_counts.push((completion, slots.clone()));
    }

    fn set_flush_version(&mut self, completion: CompletionTag, databases: DatabaseRange, version: Version) {
        self.flush_versions.push((completion, databases, version));
    }

    fn lock(&mut self, key_hash: u64, op: OpId, lock_request: LockRequest) -> LockResult {
        self.node.locks.lock(key_hash, LockWaiter { worker: self.worker_index, op }, lock_request)
    }

    fn lock_deferred(&mut self, key_hash: u64, op: OpId, lock_request: LockRequest) -> LockResult {
        self.rmws_started += 1;
        match self.lock(key_hash, op, lock_request) {
            LockResult::Acquired => {
                self.granted_locks.push((op, key_hash));
                LockResult::Queued
            }
            other => other,
        }
    }

    fn unlock(&mut self, key_hash: u64) {
        match self.node.locks.unlock(key_hash) {
            Some(next_waiter) if next_waiter.worker == self.worker_index => {
                self.granted_locks.push((next_waiter.op, key_hash));
            }
            Some(next_waiter) => self.node.on_worker(next_waiter.worker, move |worker| {
                worker.step(|tick| tick.core.on_locked(tick.shell, tick.now, next_waiter.op, key_hash));
            }),
            None => {}
        }
    }

    fn finish(&mut self, tag: Tag, outcome: Outcome, receipt: Option<Receipt>) {
        if let Some(command) = decode_command_tag(tag) {
            return self.pending_outcomes.push_back((command, outcome, receipt));
        }
        // A task gets its outcome immediately, so that a read served from memory does not wait for the
        // iteration to end. If the task has stopped waiting, the outcome is dropped.
        if let Some(task) =
            self.waiting_tasks.try_remove(usize::try_from(tag.0 & !TASK_TAG_BIT).unwrap_or(usize::MAX))
        {
            drop(task.send((outcome, receipt)));
        }
    }

    fn report_siblings(&mut self, key: KeyRef<'_>, alert: SiblingAlert) {
        if !self.sibling_log_limiter.allow() {
            return;
        }
        // Truncate the key: it is user data, and may be long.
        let name = String::from_utf8_lossy(key.key.get(..LOGGED_KEY_BYTES_MAX).unwrap_or(key.key));
        match alert {
            SiblingAlert::Many { sibling_count } => {
                tracing::warn!(key = %name, db = key.db, sibling_count, "a key has many siblings: its clients are not merging them");
            }
            SiblingAlert::OnlyNewestKept { dropped_count } => {
                tracing::error!(key = %name, db = key.db, dropped_count, "too many siblings: only the newest was kept");
            }
        }
    }
}
