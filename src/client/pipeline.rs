//! One reply per request, in order, though requests finish in any order.
//!
//! A connection may have many commands under way at once, as long as none could observe that: commands on the same
//! key wait for each other unless their order cannot matter ([`Access::allows_after`]), and commands on several keys
//! or on none run alone. So a pipeline gets the parallelism of the cluster and the semantics of a single server.

use std::collections::VecDeque;

use bytes::Bytes;
use gyre_cluster::outcome::Outcome;
use gyre_protocol::{Args, Reservation, Resp, Writer};
use gyre_storage::KeyRef;

use crate::client::footprint::resize;
use crate::client::render::{ReplyShape, long_string, render};
use crate::client::table::Command;

/// How many commands of one connection may be under way at once.
pub const IN_FLIGHT_MAX: usize = 256;
/// No further command begins while the replies that its client has not taken, and those that commands under way are
/// expected to give, hold so many bytes. So a client that sends all before it reads costs memory for what it sends,
/// not for what it asks for.
const REPLY_BYTES_MAX: usize = 4 << 20;
/// A reply of unknown size is expected to be as long as the last ones, and no shorter than this.
const EXPECTED_BYTES_MIN: usize = 64 << 10;
/// Nor than this if its record comes from the disk, where long strings are: so a connection reads as many at once there as a
/// worker has threads for.
const EXPECTED_BYTES_DISK: usize = 256 << 10;
/// What the first replies of a connection are expected to be.
const EXPECTED_BYTES_START: usize = 1 << 20;

/// A connection holds this much output without drawing on the node's memory budget, and draws the rest in steps of this size.
const UNCOUNTED_OUTPUT_BYTES: usize = 128 << 10;
/// A reply at least this long is dropped if it does not fit in the budget. Shorter ones only keep further commands waiting.
const COUNTED_BYTES_MIN: usize = 64 << 10;
/// Replaces the reply of a read that does not fit in the budget.
const REPLY_TOO_LARGE: &str = "OOM the reply needs more memory than the node has left for requests in progress: read \
                               less at once, retry later, or raise 'memory'";
/// Replaces the reply of any other command. It is no `OOM` error, which would tell the client that nothing was written.
const REPLY_DROPPED: &str = "ERR the command was executed, but its reply was dropped: it needs more memory than the node \
                             has left for requests in progress";

/// Nothing is appended to an output buffer of this size.
const TAIL_BYTES_MAX: usize = 16 << 20;
/// Pub/sub messages of at least this size are shared between subscribers. Shorter ones are copied.
const SHARED_BYTES_MIN: usize = 16 << 10;
/// So much of a long string is put before the socket at a time.
const FEED_CHUNK_BYTES: usize = 512 << 10;

/// What a command does to the one key it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    /// Reads it from the disk, so the size of the reply is unknown. Runs alone on its key: each read would hold a copy.
    DiskRead,
    /// Writes it without reading: ordered by its version, not by its arrival.
    BlindWrite,
    /// Adds to it, serialised first come, first served by the key's first live replica.
    Add,
    /// Any other read-modify-write. A later, shorter message could arrive before its message, so it runs
    /// alone on its key.
    Rmw,
    /// Several keys, no key, or all of them: runs alone.
    Barrier,
}

impl Access {
    /// What `command` does to which key, by the hash of that.
    pub fn of(command: &Command, args: Args<'_>, db: u8) -> (u64, Access) {
        let mut keys = command.keys(args);
        match (keys.next(), keys.next()) {
            (Some((only, _)), None) if !command.is_barrier => {
                let hash = KeyRef::new(db, args.arg(only)).hash64();
                (hash, if command.flags.contains("write") { Access::Rmw } else { Access::Read })
            }
            _ => (0, Access::Barrier),
        }
    }

    /// Whether a command of this access may start while `earlier`, on the same key, is under way.
    fn allows_after(self, earlier: Access) -> bool {
        self == earlier && matches!(self, Access::Read | Access::BlindWrite | Access::Add)
    }
}

/// A command under way or answered out of turn.
struct ReplySlot {
    /// `None` once it is answered.
    pending: Option<PendingCommand>,
    /// What its reply takes, or is expected to.
    bytes: usize,
    reply: Vec<u8>,
}

/// What is needed to answer a command when its outcome arrives.
#[derive(Clone, Copy)]
pub struct PendingCommand {
    /// [`gyre_storage::KeyRef::hash64`] of its key; 0 for barriers.
    pub key_hash: u64,
    /// What it does to that key.
    pub access: Access,
    /// The protocol of its reply.
    pub resp: Resp,
    /// The shape of its reply.
    pub render: ReplyShape,
    /// The command, for the metrics.
    pub command: &'static Command,
    /// When it began, in monotonic microseconds.
    pub started_us: u64,
    /// `CLIENT REPLY OFF` or `SKIP`: its reply is not sent.
    pub silent: bool,
}

/// The commands of one connection that are not answered yet, and the bytes of those that are.
pub struct Pipeline {
    /// Replies in order, not yet sent.
    pub out: Vec<u8>,
    /// What follows them: a long string, which is not copied but for what is about to be sent, and what comes after it.
    shared_chunks: VecDeque<(Bytes, Vec<u8>)>,
    slots: VecDeque<ReplySlot>,
    /// The sequence number of the first of them.
    head: u32,
    in_flight: usize,
    /// Bytes of the replies of these commands, those that are expected included.
    slot_bytes: usize,
    /// What a reply of unknown size is expected to be.
    expected_bytes: usize,
    /// The part of the node's memory budget that its replies hold.
    memory: Reservation,
    /// The budget had no room for its output, and the client has not read all of it since.
    is_over_budget: bool,
}

impl Pipeline {
    /// A pipeline whose commands are numbered from `first` on, and whose large replies draw on `memory`.
    pub fn starting_at(first: u32, memory: Reservation) -> Pipeline {
        Pipeline {
            out: Vec::new(),
            shared_chunks: VecDeque::new(),
            slots: VecDeque::new(),
            head: first,
            in_flight: 0,
            slot_bytes: 0,
            expected_bytes: EXPECTED_BYTES_START,
            memory,
            is_over_budget: false,
        }
    }

    /// The number that the next command gets.
    pub fn next_sequence(&self) -> u32 {
        self.head.wrapping_add(u32::try_from(self.slots.len()).unwrap_or(u32::MAX))
    }

    /// Whether another command may begin, as far as memory for replies goes.
    pub fn has_capacity(&self) -> bool {
        self.unsent() + self.slot_bytes
            < if self.is_over_budget { UNCOUNTED_OUTPUT_BYTES } else { REPLY_BYTES_MAX }
    }

    /// How many bytes may leave as soon as the socket takes them, with those in `out` that have.
    pub fn unsent(&self) -> usize {
        let shared_bytes: usize =
            self.shared_chunks.iter().map(|(string, following)| string.len() + following.len()).sum();
        self.out.len() + shared_bytes
    }

    /// Reserves memory for the buffered replies and `bytes` more. Returns whether the budget has room for that.
    fn reserve(&mut self, bytes: usize) -> bool {
        let out_of_order_bytes: usize = self.slots.iter().map(|slot| slot.reply.len()).sum();
        let held = self.unsent() + out_of_order_bytes + bytes;
        let counted = held.saturating_sub(UNCOUNTED_OUTPUT_BYTES).next_multiple_of(UNCOUNTED_OUTPUT_BYTES);
        self.is_over_budget = resize(&mut self.memory, counted).is_err();
        !self.is_over_budget
    }

    /// Reserves memory for output that was appended without a reservation.
    fn count_output(&mut self) {
        if self.unsent() > self.memory.bytes() + UNCOUNTED_OUTPUT_BYTES {
            self.reserve(0);
        }
    }

    /// Returns the memory of sent replies to the budget. A buffer is freed only once all of it is sent.
    pub fn release(&mut self) {
        if (self.holds_memory() || self.is_over_budget) && self.unsent() == 0 {
            self.reserve(0);
        }
    }

    /// Whether the client has left more output unread than the budget has room for.
    pub fn is_over_budget(&self) -> bool {
        self.is_over_budget && self.unsent() > self.memory.bytes() + UNCOUNTED_OUTPUT_BYTES
    }

    /// Frees the output of a connection that is closed.
    pub fn discard_output(&mut self) {
        (self.out, self.shared_chunks) = Default::default();
        self.release();
    }

    /// Whether its replies draw on the node's memory budget.
    pub fn holds_memory(&self) -> bool {
        self.memory.bytes() > 0
    }

    /// Moves what is next of long strings to `out`. Answers whether there is more.
    pub fn feed(&mut self) -> bool {
        while self.out.len() < FEED_CHUNK_BYTES
            && let Some((string, following)) = self.shared_chunks.front_mut()
        {
            self.out.extend_from_slice(&string.split_to(string.len().min(FEED_CHUNK_BYTES)));
            if string.is_empty() {
                self.out.append(following);
                self.shared_chunks.pop_front();
            }
        }
        !self.shared_chunks.is_empty()
    }

    /// Where the next reply goes.
    fn tail(&mut self) -> &mut Vec<u8> {
        // Appending to a large buffer would double it, so a new one begins.
        match self.shared_chunks.back_mut() {
            None if self.out.len() >= TAIL_BYTES_MAX => {
                self.shared_chunks.push_back((Bytes::new(), Vec::new()));
            }
            Some((_, following)) if following.len() >= TAIL_BYTES_MAX => {
                let full = std::mem::take(following);
                self.shared_chunks.push_back((full.into(), Vec::new()));
            }
            _ => {}
        }
        self.shared_chunks.back_mut().map_or(&mut self.out, |(_, following)| following)
    }

    /// Whether a command of this access on this key may begin now.
    pub fn may_start(&self, key_hash: u64, access: Access) -> bool {
        if self.in_flight == 0 {
            return true;
        }
        if access == Access::Barrier || self.slots.len() >= IN_FLIGHT_MAX {
            return false;
        }
        self.slots.iter().filter_map(|slot| slot.pending.as_ref()).all(|earlier| {
            earlier.access != Access::Barrier
                && (earlier.key_hash != key_hash || access.allows_after(earlier.access))
        })
    }

    /// Whether the command that began last reads one key, and is under way.
    pub fn is_reading(&self) -> bool {
        let last = self.slots.back().and_then(|slot| slot.pending.as_ref());
        last.is_some_and(|last| matches!(last.access, Access::Read | Access::DiskRead))
    }

    /// Takes a command in; its outcome is handed to [`Pipeline::complete`] under the returned sequence number.
    pub fn begin(&mut self, pending: PendingCommand) -> u32 {
        let sequence = self.next_sequence();
        let bytes = if pending.render.is_short() { 0 } else { self.expected_bytes };
        self.slot_bytes += bytes;
        self.slots.push_back(ReplySlot { pending: Some(pending), bytes, reply: Vec::new() });
        self.in_flight += 1;
        sequence
    }

    /// The reply of the command that began last may be long.
    pub fn expect_long(&mut self) {
        self.expect(self.expected_bytes.max(EXPECTED_BYTES_DISK));
        if let Some(pending) = self.slots.back_mut().and_then(|slot| slot.pending.as_mut()) {
            pending.access = Access::DiskRead;
        }
    }

    /// The reply of the command that began last will have about so many bytes.
    pub fn expect(&mut self, bytes: usize) {
        if let Some(slot) = self.slots.back_mut() {
            self.slot_bytes = self.slot_bytes - slot.bytes + bytes;
            slot.bytes = bytes;
        }
    }

    /// Answers command `sequence` with `outcome`. Returns the command and when it began; `None` if it is unknown.
    pub fn complete(
        &mut self,
        sequence: u32,
        outcome: &Outcome,
        now_wall_ms: u64,
    ) -> Option<(&'static Command, u64)> {
        let next = self.slots.front().and_then(|slot| slot.pending.as_ref());
        if sequence == self.head
            && next.is_some_and(|next| !next.silent)
            && let Some(string) = long_string(outcome, now_wall_ms)
        {
            let length = string.len();
            if self.reserve(length) {
                self.tail().extend_from_slice(format!("${length}\r\n").as_bytes());
                self.shared_chunks.push_back((string, b"\r\n".to_vec()));
            } else {
                Writer::new(self.tail(), Resp::Two).error(REPLY_TOO_LARGE);
            }
            let done = self.complete_with(sequence, |_, _, _| ());
            self.expected_bytes = self.expected_bytes.max(length);
            return done;
        }
        self.complete_with(sequence, |out, resp, kind| render(outcome, kind, resp, now_wall_ms, out))
    }

    /// Answers command `sequence` by what `write` appends.
    pub fn complete_with(
        &mut self,
        sequence: u32,
        write: impl FnOnce(&mut Vec<u8>, Resp, ReplyShape),
    ) -> Option<(&'static Command, u64)> {
        let index = sequence.wrapping_sub(self.head) as usize;
        let slot = self.slots.get_mut(index)?;
        let PendingCommand { resp, render, command, started_us, silent, .. } = slot.pending.take()?;
        self.in_flight -= 1;
        self.slot_bytes -= slot.bytes;
        // The first reply goes straight behind those that are ready to be sent.
        let mut out = if index == 0 { std::mem::take(self.tail()) } else { Vec::new() };
        let before = out.len();
        if !silent {
            write(&mut out, resp, render);
        }
        let reply_bytes = out.len() - before;
        if reply_bytes >= COUNTED_BYTES_MIN && !self.reserve(out.len()) {
            out.truncate(before);
            out.shrink_to_fit();
            let error = if command.flags.contains("readonly") { REPLY_TOO_LARGE } else { REPLY_DROPPED };
            Writer::new(&mut out, resp).error(error);
        }
        if index == 0 {
            *self.tail() = out;
            self.pop_head();
            self.advance();
            self.count_output();
        } else if let Some(slot) = self.slots.get_mut(index) {
            self.slot_bytes += out.len();
            (slot.bytes, slot.reply) = (out.len(), out);
        }
        if !render.is_short() {
            self.expected_bytes = reply_bytes.max(self.expected_bytes / 2).max(EXPECTED_BYTES_MIN);
        }
        Some((command, started_us))
    }

    /// Appends an immediate reply behind all earlier ones.
    pub fn write_immediate(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        if self.slots.is_empty() {
            write(self.tail());
            return self.count_output();
        }
        let mut reply = Vec::new();
        write(&mut reply);
        // Of these there may be any number, so they themselves count.
        let bytes = reply.len() + size_of::<ReplySlot>();
        self.slot_bytes += bytes;
        self.slots.push_back(ReplySlot { pending: None, bytes, reply });
    }

    /// Whether the reply of command `sequence` is still to be written.
    pub fn is_reply_pending(&self, sequence: u32) -> bool {
        (sequence.wrapping_sub(self.head) as usize) < self.slots.len()
    }

    /// Writes between two replies, as early as can be.
    pub fn write_push(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        write(self.tail());
        self.count_output();
    }

    /// Sends `message`, which is in RESP3, between two replies: as early as can be, or behind those to all commands under way.
    pub fn write_message(&mut self, message: &Bytes, resp: Resp, is_after_pending: bool) {
        // The two differ in the first byte alone.
        let kind = if resp == Resp::Three { b'>' } else { b'*' };
        let rest = message.get(1..).unwrap_or_default();
        let write = |out: &mut Vec<u8>| {
            out.push(kind);
            out.extend_from_slice(rest);
        };
        if is_after_pending {
            self.write_immediate(write);
        } else if rest.len() < SHARED_BYTES_MIN {
            write(self.tail());
        } else {
            self.tail().push(kind);
            self.shared_chunks.push_back((message.slice(1..), Vec::new()));
        }
    }

    /// The command that began last is answered whatever `CLIENT REPLY` has said.
    pub fn force_reply(&mut self) {
        if let Some(pending) = self.slots.back_mut().and_then(|slots| slots.pending.as_mut()) {
            pending.silent = false;
        }
    }

    /// How many commands are under way.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    fn pop_head(&mut self) {
        self.slots.pop_front();
        self.head = self.head.wrapping_add(1);
    }

    /// Moves replies that were waiting for their turn.
    fn advance(&mut self) {
        while let Some(ReplySlot { pending: None, bytes, reply }) = self.slots.front_mut() {
            self.slot_bytes -= *bytes;
            let reply = std::mem::take(reply);
            if reply.len() < FEED_CHUNK_BYTES {
                self.tail().extend_from_slice(&reply);
            } else {
                self.shared_chunks.push_back((reply.into(), Vec::new()));
            }
            self.pop_head();
        }
    }
}

#[cfg(test)]
mod tests;
