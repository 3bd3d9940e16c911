//! What the coordinator asks of its surroundings, and the names they use for things between them.

use std::sync::Arc;

use bytes::Bytes;
use gyre_storage::{Hlc, KeyRef, Record, Row, Slot, SlotSet, Version};

use super::locks::{Claim, Lock};
use crate::message::{Message, RequestId, ScanRange};
use crate::modify::Crowd;
use crate::node::NodeId;
use crate::outcome::Outcome;
use crate::receipt::Receipt;
use crate::time::MonoMicros;
use crate::topology::Databases;
use crate::transaction::TransactionId;

/// The key of an entry of the transaction log.
pub(super) type LogKey = [u8; 20];

/// The shell's name for an operation it started; comes back with the outcome. Means nothing to the coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Tag(pub u64);

/// The shell's name for a link, ours or a peer's, by which a request of a peer came and its answer goes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LinkId(pub u64);

/// The coordinator's name for an operation in flight. Never reused while an answer could still be under way: 32 bits
/// of generation stand beside the 24 of the index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct OpId {
    pub(crate) index: u32,
    pub(crate) generation: u32,
}

impl OpId {
    /// How many operations can be told apart at a time.
    pub(crate) const INDEX_MAX: u32 = (1 << 24) - 1;

    /// The operation and its round of messages, as one number for the wire.
    pub(crate) fn request(self, round: u8) -> RequestId {
        RequestId(
            u64::from(self.generation) << 32
                | u64::from(self.index & OpId::INDEX_MAX) << 8
                | u64::from(round),
        )
    }

    /// Takes a number of [`OpId::request`] apart again.
    pub(crate) fn of_request(request: RequestId) -> (OpId, u8) {
        let [round, a, b, c, rest @ ..] = request.0.to_le_bytes();
        (OpId { index: u32::from_le_bytes([a, b, c, 0]), generation: u32::from_le_bytes(rest) }, round)
    }
}

/// What of a key's record is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// All of it.
    Record,
    /// Which rows there are. A long string may be left empty: reading half a gigabyte takes seconds.
    Versions,
}

/// Names something the shell does for the coordinator, in the call that brings the result. Opaque to the shell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ticket {
    /// For an operation of this coordinator.
    Op(RequestId),
    /// The same, of a read that is of [`Wanted::Versions`].
    Versions(RequestId),
    /// For a peer's request: the result is its answer.
    Peer {
        /// Where the answer goes.
        link: LinkId,
        request: RequestId,
        answer: PeerAnswer,
    },
    /// For a peer's row that was accepted: the key is unlocked, and the peer told.
    Accepted { link: LinkId, request: RequestId, key_hash: u64 },
    /// For the write of a transaction's intent, record or rows.
    Transaction(TransactionId),
    /// For the deletion of an entry of the transaction log.
    LogDeletion(LogKey),
    /// For nobody: no result is wanted (bringing one does no harm).
    Nobody,
}

/// Which message answers a peer's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerAnswer {
    /// [`Message::Applied`].
    Applied,
    /// [`Message::Overtaken`].
    Overtaken,
    /// [`Message::HorizonSet`].
    HorizonSet,
    /// [`Message::Found`].
    Found,
    /// The same, unless it is a collection of more bytes.
    FoundUpTo { bytes: usize },
    /// [`Message::Digested`].
    Digested,
    /// [`Message::Scanned`].
    Scanned,
    /// [`Message::Counted`].
    Counted,
}

/// What the coordinator asks of its surroundings. No method may call back into the coordinator: results of later
/// come by its own methods ([`applied`](super::Coordinator::applied) and so on), in this turn or another.
pub trait Shell {
    /// Queues `message` on this worker's link to peer `to`. `false`: it is not sent and never will be (no link, a full
    /// queue); the coordinator then counts the peer's answer as failed.
    fn send(&mut self, to: NodeId, message: &Message<'_>) -> bool;

    /// Queues `message`, an answer, on the very link `link`. Dropped if the link is gone.
    fn respond(&mut self, link: LinkId, message: &Message<'_>);

    /// Since when nothing has moved on this worker's link to `peer`, either way, although something was due
    /// ([`crate::pulse`]); `None` if something has, or nothing is. Then a peer that has been quiet is asked for a sign of
    /// life, so that from `now` on something is due.
    fn stalled_since(&mut self, peer: NodeId, now: MonoMicros) -> Option<MonoMicros> {
        let _ = (peer, now);
        None
    }

    /// What is sent and stored next may lie in `string`: if it is long it need not be copied.
    fn lend(&mut self, string: &Arc<Vec<u8>>) {
        let _ = string;
    }

    /// A copy of `value`, or a share of what it lies in.
    fn keep(&mut self, value: &[u8]) -> Bytes {
        Bytes::copy_from_slice(value)
    }

    /// Whether this node may hold a string of the row's key, or a deletion, that is as new or newer. Reads nothing.
    fn may_have_newer(&self, row: &Row<'_>) -> bool;

    /// `key` is about to be read, and changed under `version`. From now on [`applied_behind_change`] follows the commit of older strings
    /// of it. Answers whether no change of it is [in doubt](Shell::doubt) that is as new.
    ///
    /// [`applied_behind_change`]: super::Coordinator::applied_behind_change
    fn begin_change(&mut self, key: KeyRef<'_>, version: Version) -> bool;

    /// A change of `key` under `version` was given up here, but others may hold it, or get it. May say the same of other keys.
    fn doubt(&mut self, key: KeyRef<'_>, version: Version);

    /// Another replica leads the changes that were asked for until `asked_at`, of all keys that hash to `key_hash`, than was asked first. May
    /// say the same of other keys.
    fn take_over(&mut self, key_hash: u64, asked_at: Hlc);

    /// Whether [`take_over`](Shell::take_over) has said so of a change that was asked for at `asked_at`.
    fn is_taken_over(&self, key_hash: u64, asked_at: Hlc) -> bool;

    /// Adds `row` to this turn's batch. [`applied`](super::Coordinator::applied) follows once the batch is committed
    /// (or has failed), unless the ticket is [`Ticket::Nobody`]. Rows of one turn are committed together or in order.
    fn apply(&mut self, ticket: Ticket, row: &Row<'_>);

    /// Adds a hint to this turn's batch, so that it is stored together with the rows added before it: `target` misses
    /// the row of `key` of version `missed`. The store may have no room for it (then it does what
    /// [`drop_hint`](Shell::drop_hint) does), and that fails nothing.
    fn hint(&mut self, target: NodeId, key: KeyRef<'_>, missed: Version);

    /// A node misses the row of `key` of version `missed` and no hint can be kept of it: counts that, and marks the key's
    /// slot, durably with this turn's batch, for repair.
    fn drop_hint(&mut self, key: KeyRef<'_>, missed: Version);

    /// Adds to this turn's batch that entry `key` of the [transaction log](gyre_storage::Store::transaction_log) is set to `value`, or
    /// deleted. [`applied`](super::Coordinator::applied) follows as after [`apply`](Shell::apply). A value, like a row, of
    /// [`large_bytes`](super::CoordinatorConfig::large_bytes) or more may be stored in a batch of its own.
    fn log(&mut self, ticket: Ticket, key: &[u8], value: Option<&[u8]>);

    /// Whether this node has everything of `slot` that it has ever acknowledged: see [`gyre_storage::Store::is_complete`].
    fn is_complete(&self, slot: Slot) -> bool;

    /// Whether this node may write its own cells: see [`gyre_storage::Store::accepts_own_cells`].
    fn accepts_rows(&self) -> bool {
        true
    }

    /// The record of `key` in this node's store, or [as much as it asks for](gyre_storage::Extent), from memory. `None`: it needs the disk, and
    /// [`local_record`](super::Coordinator::local_record) follows, or [`too_large`](super::Coordinator::too_large). Rows not yet committed need
    /// not be in it.
    fn read(&mut self, ticket: Ticket, key: KeyRef<'_>) -> Option<Record>;

    /// Reads one page of live keys; [`scanned`](super::Coordinator::scanned) follows.
    fn scan(&mut self, ticket: Ticket, range: &ScanRange);

    /// Counts the live keys of `slots`; [`counted`](super::Coordinator::counted) follows.
    fn count(&mut self, ticket: Ticket, slots: &SlotSet);

    /// Makes the deletion horizon of `databases` at least `version`, durably (and puts it into the topology
    /// document); [`applied`](super::Coordinator::applied) follows.
    fn set_horizon(&mut self, ticket: Ticket, databases: Databases, version: Version);

    /// Takes the lock of all keys that hash to `key_hash`, shared by the workers of this node, or [queues](Lock::Queued) for it, first
    /// come, first served.
    fn lock(&mut self, key_hash: u64, op: OpId, claim: Claim) -> Lock;

    /// As [`lock`](Shell::lock), for a change that this node leads. A lock that is free may be granted only when the turn's other inputs
    /// were taken in: those of the same key join the change meanwhile, and those of others wait for memory together with it.
    fn lock_soon(&mut self, key_hash: u64, op: OpId, claim: Claim) -> Lock {
        self.lock(key_hash, op, claim)
    }

    /// Gives the lock back.
    fn unlock(&mut self, key_hash: u64);

    /// The operation started with `tag` has ended. May come before the call that starts it returns.
    ///
    /// A write has a `receipt` unless it is known to have written nothing. A read has none; for other operations it is meaningless.
    fn finish(&mut self, tag: Tag, outcome: Outcome, receipt: Option<Receipt>);

    /// A write of `key` with a context has left many siblings, or merged too many: the operator should know.
    fn crowded(&mut self, key: KeyRef<'_>, crowd: Crowd) {
        let _ = (key, crowd);
    }
}
