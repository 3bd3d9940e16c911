//! The coordinator's I/O shell in the server: the current write batch, the peer send queues, and the outcomes
//! to deliver.
//!
//! Nothing here blocks. The coordinator's effects are buffered, and the worker executes them at the end of
//! the event-loop iteration ([`super::Worker::end_turn`]).

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use gyre_cluster::coordinator::{self, Claim, LinkId, Lock, OpId, PeerAnswer, Tag, Ticket};
use gyre_cluster::key::KeyBuf;
use gyre_cluster::message::{Message, ScanRange};
use gyre_cluster::modify::Crowd;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;
use gyre_cluster::time::MonoMicros;
use gyre_cluster::topology::Databases;
use gyre_storage::{Batch, Cell, Hlc, KeyRef, Record, Row, Slot, SlotSet, Store, Version};
use slab::Slab;
use tokio::sync::oneshot;

use crate::peer::outbox::Outboxes;
use crate::worker::locks::Waiter;
use crate::worker::long::{LONG_BYTES, LongRow};
use crate::worker::node::Node;

/// Tags with this bit set belong to tasks; all others identify commands of sessions.
const TASK: u64 = 1 << 63;

/// The tag of command `sequence` of the session with connection index `index`.
pub fn tag_of(index: u32, sequence: u32) -> Tag {
    Tag(u64::from(index) << 32 | u64::from(sequence))
}

/// The inverse of [`tag_of`]: the connection index and sequence number. `None` if `tag` belongs to a task.
pub fn session_of(tag: Tag) -> Option<(u32, u32)> {
    if tag.0 & TASK != 0 {
        return None;
    }
    let index = u32::try_from(tag.0 >> 32).unwrap_or(u32::MAX);
    Some((index, u32::try_from(tag.0 & u64::from(u32::MAX)).unwrap_or(u32::MAX)))
}

/// Number of read-modify-writes after which an event-loop iteration ends early. Each takes two hops: to the
/// primary, then to the other replicas. With unbounded iterations the nodes would work in lockstep; shorter
/// ones let the hops overlap.
const MODIFIES_MAX: usize = 32;
/// Maximum number of bytes of a key that appear in the log.
const LOGGED_KEY_BYTES_MAX: usize = 128;
/// Minimum interval, per worker, between log lines that a client can trigger at will.
const LINE_EVERY: Duration = Duration::from_secs(1);

/// A rate limiter for log lines.
#[derive(Debug, Default)]
pub struct Pace(Option<Instant>);

impl Pace {
    /// Whether a line may be logged now.
    pub fn may_pass(&mut self) -> bool {
        let now = Instant::now();
        let is_due = self.0.is_none_or(|last| now.duration_since(last) >= LINE_EVERY);
        if is_due {
            self.0 = Some(now);
        }
        is_due
    }
}

/// The immediate result of a local read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// There was no local read.
    Nothing,
    /// A record of this many bytes was found in memory.
    Bytes(usize),
    /// The read is deferred, because it needs disk I/O or is large.
    OnDisk,
}

/// A read that needs disk I/O.
pub struct DiskRead {
    /// The coordinator's handle for the read.
    pub ticket: Ticket,
    pub key: KeyBuf,
}

/// An entry of the current write batch.
#[derive(Clone, Copy, Debug)]
pub struct Applying {
    /// The coordinator's handle for the write.
    pub ticket: Ticket,
    /// For a string or a tombstone: the key's hash and the row's timestamp.
    pub string: Option<(u64, Hlc)>,
}

impl Applying {
    /// An entry that is not a row, and that no operation waits for.
    const REST: Applying = Applying { ticket: Ticket::Nobody, string: None };

    fn row(ticket: Ticket, row: &Row<'_>) -> Applying {
        let string = (row.cell == Cell::Register).then(|| (row.key.hash64(), row.version.hlc));
        Applying { ticket, string }
    }
}

/// The buffered effects of one worker's coordinator. See the module documentation.
pub struct Shell {
    worker: usize,
    node: Arc<Node>,
    /// The rows of this event-loop iteration.
    pub batch: Batch,
    /// One entry for each row and hint in the batch, identifying the operation to notify.
    pub applying: Vec<Applying>,
    /// Outcomes to deliver to sessions, each with its connection index and command sequence number.
    pub finished: Vec<((u32, u32), Outcome, Option<Receipt>)>,
    /// Operations of this worker that have been granted the lock that they waited for.
    pub locked: Vec<(OpId, u64)>,
    /// Number of read-modify-writes that this iteration has started locally or forwarded to their primaries.
    modifies: usize,
    /// The result of the latest local read.
    pub found: Found,
    /// Reads that could not be served from memory.
    pub disk_reads: Vec<DiskRead>,
    /// Pending scans of local keys.
    pub scans: Vec<(Ticket, ScanRange)>,
    /// Slots whose local keys are to be counted.
    pub counts: Vec<(Ticket, SlotSet)>,
    /// Large rows to store.
    pub long_rows: Vec<LongRow>,
    /// Large transaction log entries, each in its own batch.
    pub long_log_entries: Vec<(Ticket, Batch)>,
    /// Flush versions to persist.
    pub horizons: Vec<(Ticket, Databases, Version)>,
    /// The send queues to peers.
    pub outboxes: Outboxes,
    tasks: Slab<oneshot::Sender<(Outcome, Option<Receipt>)>>,
    crowd_lines: Pace,
}

impl Shell {
    /// Creates the shell for the coordinator of worker `worker`.
    pub fn new(worker: usize, node: Arc<Node>) -> Shell {
        Shell {
            worker,
            batch: node.store.batch().of_actor(node.actor.current()),
            applying: Vec::new(),
            finished: Vec::new(),
            locked: Vec::new(),
            modifies: 0,
            found: Found::Nothing,
            disk_reads: Vec::new(),
            scans: Vec::new(),
            counts: Vec::new(),
            long_rows: Vec::new(),
            long_log_entries: Vec::new(),
            horizons: Vec::new(),
            outboxes: Outboxes::default(),
            tasks: Slab::new(),
            crowd_lines: Pace::default(),
            node,
        }
    }

    /// Allocates a tag for a task, and returns it with the receiver of its outcome.
    pub fn task_tag(&mut self) -> (Tag, oneshot::Receiver<(Outcome, Option<Receipt>)>) {
        let (sender, receiver) = oneshot::channel();
        (Tag(TASK | self.tasks.insert(sender) as u64), receiver)
    }

    /// Whether this iteration has started enough read-modify-writes that their next hop should be sent now.
    pub fn is_full(&self) -> bool {
        self.modifies >= MODIFIES_MAX && self.outboxes.is_any_connected()
    }

    /// Flushes the peer send queues, and resets the state for the next iteration.
    pub fn flush(&mut self) {
        self.outboxes.flush();
        self.modifies = 0;
    }

    /// Whether no work remains before the iteration may end.
    pub fn is_idle(&self) -> bool {
        self.finished.is_empty() && self.locked.is_empty() && self.applying.is_empty()
    }
}

/// A string produced by a read-modify-write.
struct Lent(Arc<Vec<u8>>);

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// The link on which a peer requested the full record for `ticket`, if it is such a read.
pub fn link_to_fill(ticket: Ticket) -> Option<LinkId> {
    match ticket {
        Ticket::Peer { link, answer: PeerAnswer::Found, .. } => Some(link),
        _ => None,
    }
}

/// Whether the read for `ticket` needs only versions, not values.
pub fn wants_versions(ticket: Ticket) -> bool {
    match ticket {
        Ticket::Versions(_) => true,
        Ticket::Peer { answer, .. } => answer == PeerAnswer::Digested,
        Ticket::Op(_)
        | Ticket::Accepted { .. }
        | Ticket::Transaction(_)
        | Ticket::LogDeletion(_)
        | Ticket::Nobody => false,
    }
}

impl coordinator::Shell for Shell {
    fn send(&mut self, to: NodeId, message: &Message<'_>) -> bool {
        self.modifies += usize::from(matches!(message, Message::Modify { .. }));
        self.outboxes.send(to, message, self.node.clock.now())
    }

    fn stalled_since(&mut self, peer: NodeId, now: MonoMicros) -> Option<MonoMicros> {
        self.outboxes.stalled_since(peer, now, self.node.clock.now())
    }

    fn respond(&mut self, link: LinkId, message: &Message<'_>) {
        self.outboxes.respond(link, message, self.node.clock.now());
    }

    fn keep(&mut self, value: &[u8]) -> Bytes {
        let is_long = value.len() >= LONG_BYTES;
        if is_long { self.outboxes.operands.share(value) } else { Bytes::copy_from_slice(value) }
    }

    fn may_have_newer(&self, row: &Row<'_>) -> bool {
        self.node.store.may_have_newer(row.key, row.version)
    }

    fn begin_change(&mut self, key: KeyRef<'_>, version: Version) -> bool {
        self.node.store.begin_change(key, version)
    }

    fn doubt(&mut self, key: KeyRef<'_>, version: Version) {
        self.node.store.doubt(key, version);
    }

    fn take_over(&mut self, key_hash: u64, asked_at: Hlc) {
        self.node.store.take_over(key_hash, asked_at);
    }

    fn is_taken_over(&self, key_hash: u64, asked_at: Hlc) -> bool {
        self.node.store.is_taken_over(key_hash, asked_at)
    }

    fn apply(&mut self, ticket: Ticket, row: &Row<'_>) {
        if let Some(long) = LongRow::of(ticket, row, &mut self.outboxes.operands) {
            return self.long_rows.push(long);
        }
        self.batch.push(row);
        self.applying.push(Applying::row(ticket, row));
    }

    fn hint(&mut self, target: NodeId, key: KeyRef<'_>, missed: Version) {
        if self.long_rows.last_mut().is_some_and(|row| row.hint(target, key, missed)) {
            return;
        }
        self.node.store.hint(&mut self.batch, target.0, key, missed);
        // The batch must be committed even if it has only this hint.
        self.applying.push(Applying::REST);
    }

    fn drop_hint(&mut self, key: KeyRef<'_>, missed: Version) {
        self.batch.drop_hint(key, missed);
        self.applying.push(Applying::REST);
    }

    fn log(&mut self, ticket: Ticket, key: &[u8], value: Option<&[u8]>) {
        if value.is_some_and(|value| value.len() >= LONG_BYTES) {
            let mut batch = self.node.store.batch();
            batch.log(key, value);
            return self.long_log_entries.push((ticket, batch));
        }
        self.batch.log(key, value);
        self.applying.push(Applying { ticket, ..Applying::REST });
    }

    fn is_complete(&self, slot: Slot) -> bool {
        self.node.store.is_complete(slot)
    }

    fn lend(&mut self, string: &Arc<Vec<u8>>) {
        if string.len() >= LONG_BYTES {
            self.outboxes.operands.lend(Bytes::from_owner(Lent(Arc::clone(string))));
        }
    }

    fn accepts_rows(&self) -> bool {
        self.node.store.accepts_own_cells()
    }

    fn read(&mut self, ticket: Ticket, key: KeyRef<'_>) -> Option<Record> {
        let read = if wants_versions(ticket) { Store::try_read_versions } else { Store::try_read };
        let is_for_later = link_to_fill(ticket).is_some_and(|link| !self.outboxes.has_room_back(link));
        match if is_for_later { Ok(None) } else { read(&self.node.store, key) } {
            Ok(Some(record)) => {
                self.found = Found::Bytes(record.assembled_bytes());
                Some(record)
            }
            // On a store error, the blocking read retries and reports it.
            _ => {
                self.found = Found::OnDisk;
                self.disk_reads.push(DiskRead { ticket, key: KeyBuf::of(key) });
                None
            }
        }
    }

    fn scan(&mut self, ticket: Ticket, range: &ScanRange) {
        self.scans.push((ticket, *range));
    }

    fn count(&mut self, ticket: Ticket, slots: &SlotSet) {
        self.counts.push((ticket, slots.clone()));
    }

    fn set_horizon(&mut self, ticket: Ticket, databases: Databases, version: Version) {
        self.horizons.push((ticket, databases, version));
    }

    fn lock(&mut self, key_hash: u64, op: OpId, claim: Claim) -> Lock {
        self.node.locks.lock(key_hash, Waiter { worker: self.worker, op }, claim)
    }

    fn lock_soon(&mut self, key_hash: u64, op: OpId, claim: Claim) -> Lock {
        self.modifies += 1;
        match self.lock(key_hash, op, claim) {
            Lock::Taken => {
                self.locked.push((op, key_hash));
                Lock::Queued
            }
            other => other,
        }
    }

    fn unlock(&mut self, key_hash: u64) {
        match self.node.locks.unlock(key_hash) {
            Some(next) if next.worker == self.worker => self.locked.push((next.op, key_hash)),
            Some(next) => self.node.on_worker(next.worker, move |worker| {
                worker.step(|turn| turn.core.locked(turn.shell, turn.now, next.op, key_hash));
            }),
            None => {}
        }
    }

    fn finish(&mut self, tag: Tag, outcome: Outcome, receipt: Option<Receipt>) {
        if let Some(command) = session_of(tag) {
            return self.finished.push((command, outcome, receipt));
        }
        // A task gets its outcome immediately, so that a read served from memory does not wait for the
        // iteration to end. If the task is gone, the outcome is dropped.
        if let Some(task) = self.tasks.try_remove(usize::try_from(tag.0 & !TASK).unwrap_or(usize::MAX)) {
            drop(task.send((outcome, receipt)));
        }
    }

    fn crowded(&mut self, key: KeyRef<'_>, crowd: Crowd) {
        if !self.crowd_lines.may_pass() {
            return;
        }
        // Truncate the key: it is user data, and may be long.
        let name = String::from_utf8_lossy(key.key.get(..LOGGED_KEY_BYTES_MAX).unwrap_or(key.key));
        match crowd {
            Crowd::Many { siblings } => {
                tracing::warn!(key = %name, db = key.db, siblings, "a key has many siblings: its clients are not merging them");
            }
            Crowd::Merged { dropped } => {
                tracing::error!(key = %name, db = key.db, dropped, "too many siblings: only the newest was kept");
            }
        }
    }
}
