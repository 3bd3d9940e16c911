//! Keeps a connection's replies in request order, although its commands may complete in any order.
//!
//! Each command in flight has a *sequence number*, which gives its position in the order of replies.
//!
//! A connection may have many commands in flight, so that they run in parallel across the cluster. Three
//! rules limit this. Commands on the same key wait for each other unless their order cannot matter
//! ([`Access::may_overlap_with`]). A command that names several keys or no key runs alone. A write that can
//! wake another client waits for earlier writes ([`Pipeline::may_signal`]).

mod access;
mod pieces;

use std::collections::VecDeque;

use bytes::Bytes;
use gyre_cluster::coordinator::OpId;
use gyre_cluster::message::Levels;
use gyre_commands::footprint::resize_reservation;
use gyre_commands::{CommandSpec, Flags};
use gyre_executor::RmwChain;
use gyre_protocol::{OwnedArgs, Reservation, Resp, Writer};
use gyre_storage::{Record, UnixMillis};

use crate::client::render::{ReplyShape, long_string, write_value};

pub use self::access::Access;

/// The maximum number of commands in flight on one connection.
pub const IN_FLIGHT_MAX: usize = 256;
/// The limit on a connection's reply memory: the size of its unsent replies, plus the expected size of the
/// replies to its commands in flight. No further command starts while that sum is at or above the limit. So
/// if a client sends all its requests before it reads any reply, the node buffers the requests that cannot
/// start yet, rather than executing them all and buffering their replies.
const REPLY_MEMORY_BYTES_MAX: usize = 4 << 20;
/// The minimum estimate for a reply whose size is not known yet. The estimate is higher if the connection's
/// recent replies were larger.
const EXPECTED_BYTES_MIN: usize = 64 << 10;
/// The minimum expected size of a reply whose value must be read from disk. This minimum is higher than for
/// other replies, because a value that is not served from memory may be a long string.
/// [`REPLY_MEMORY_BYTES_MAX`] divided by this size is 16, so a connection has at most 16 disk reads in
/// flight. That is the number of threads that a worker has for disk reads.
const EXPECTED_DISK_READ_BYTES_MIN: usize = 256 << 10;
/// The expected reply size on a new connection, which has no recent replies to base an estimate on.
const INITIAL_EXPECTED_BYTES: usize = 1 << 20;

/// This much of a connection's output does not count against the node's memory budget. Memory for further
/// output is reserved from the budget in multiples of this size.
const UNCOUNTED_OUTPUT_BYTES: usize = 128 << 10;
/// A reply of at least this size is replaced by an error if it does not fit in the budget. A smaller reply
/// that does not fit is still sent, but further commands wait until the client has read enough output.
const REJECTABLE_REPLY_BYTES_MIN: usize = 64 << 10;
/// The error that replaces the reply of a read-only command if that reply does not fit in the budget.
const REPLY_TOO_LARGE: &str = "OOM the reply needs more memory than the node has left for requests in progress: read \
                               less at once, retry later, or raise 'memory'";
/// The error that replaces the reply of a command that may have written data, if that reply does not fit in
/// the budget. It is not an `OOM` error, which would tell the client that nothing was written.
const REPLY_DROPPED: &str = "ERR the command was executed, but its reply was dropped: it needs more memory than the node \
                             has left for requests in progress";

/// Once the last output buffer (see [`Pipeline::last_buffer`]) has reached this size, further replies go to a
/// new buffer.
const OUTPUT_BUFFER_BYTES_MAX: usize = 16 << 20;
/// If a pub/sub message has at least this size, all subscribers share one copy of it in memory. A shorter
/// message is copied to each subscriber's output buffer.
const SHARED_MESSAGE_BYTES_MIN: usize = 16 << 10;
/// A long string is copied to the output buffer in chunks of this size.
const OUTPUT_CHUNK_BYTES: usize = 512 << 10;

/// An initial capacity that is enough for the replies to `MULTI` and a few queued commands.
const IMMEDIATE_REPLY_BYTES: usize = 64;
/// Replies that are held back to be sent together (see `should_hold_output`) are sent once their total size
/// reaches this limit.
const COALESCED_BYTES_MAX: usize = 64 << 10;

/// The place of one command in the order of replies (a reply slot is unrelated to hash slots). Either the
/// command is in flight, or its reply is waiting for earlier commands to complete.
#[derive(Default)]
struct ReplySlot {
    /// `None` once the command has completed.
    pending: Option<PendingCommand>,
    /// The coordinator's operation, if the command is a blind write.
    write: Option<OpId>,
    /// The sequence number of the next command in this command's *chain*: pipelined commands on one key that
    /// run as a single read-modify-write (RMW).
    next_in_chain: Option<u32>,
    retained: Option<Box<RetainedRequest>>,
    /// The chain that begins with this command, in case its commands must run again one at a time.
    chain: Option<Box<RmwChain>>,
    /// The actual or expected size of the reply.
    bytes: usize,
    reply: Vec<u8>,
}

/// A request that is kept until its outcome arrives, to compute the reply of a read, or to invalidate the
/// client-side cache entries of a written key.
pub struct RetainedRequest {
    pub db: u8,
    pub levels: Levels,
    pub arguments: OwnedArgs,
}

/// The state needed to reply to a command when its outcome arrives.
#[derive(Clone, Copy)]
pub struct PendingCommand {
    /// The [`gyre_storage::KeyRef::hash64`] of the command's key; 0 for [`Access::Barrier`].
    pub key_hash: u64,
    pub access: Access,
    /// The RESP version in which the reply is to be encoded.
    pub resp: Resp,
    pub shape: ReplyShape,
    /// The command, for the metrics.
    pub command: &'static CommandSpec,
    /// The command's start time, in monotonic microseconds.
    pub started_us: u64,
    /// Whether the reply is not to be sent, because of `CLIENT REPLY OFF` or `CLIENT REPLY SKIP`.
    pub is_suppressed: bool,
}

/// A connection's commands in flight, and its unsent replies.
pub struct Pipeline {
    /// The output buffer: the next reply bytes to send.
    pub out: Vec<u8>,
    /// The output that follows `out`. Each entry is a pair of a long string and a buffer with the replies
    /// that follow that string. The string is a stored value, a pub/sub message or a large reply. The string
    /// may share its memory with a record or with the output of other subscribers, and is not copied to `out`
    /// until just before it is sent.
    queued_output: VecDeque<(Bytes, Vec<u8>)>,
    reply_slots: VecDeque<ReplySlot>,
    /// The sequence number of the first entry in `reply_slots`.
    head_sequence: u32,
    in_flight: usize,
    /// The total actual or expected size of the replies in `reply_slots`.
    reply_slot_bytes: usize,
    /// The expected size of a reply whose size is unknown.
    expected_reply_bytes: usize,
    /// The share of the node's memory budget that the replies hold.
    memory: Reservation,
    /// Whether the last attempt to reserve memory from the budget has failed. The next successful reservation
    /// clears this flag. That happens no later than when the client has read all output.
    is_over_budget: bool,
    /// See [`Pipeline::should_hold_output`].
    is_coalescing: bool,
    /// Whether a reply is being sent in [pieces]. All other output waits in `queued_output`.
    is_streaming: bool,
}

impl Pipeline {
    /// Creates a pipeline whose sequence numbers start at `first_sequence`, and which reserves the memory for
    /// large replies through `memory`.
    pub fn starting_at(first_sequence: u32, memory: Reservation) -> Pipeline {
        Pipeline {
            out: Vec::new(),
            queued_output: VecDeque::new(),
            reply_slots: VecDeque::new(),
            head_sequence: first_sequence,
            in_flight: 0,
            reply_slot_bytes: 0,
            expected_reply_bytes: INITIAL_EXPECTED_BYTES,
            memory,
            is_over_budget: false,
            is_coalescing: false,
            is_streaming: false,
        }
    }

    /// The sequence number of the next command.
    pub fn next_sequence(&self) -> u32 {
        self.head_sequence.wrapping_add(u32::try_from(self.reply_slots.len()).unwrap_or(u32::MAX))
    }

    /// Records that the most recently started command is the blind write `op`.
    pub fn record_write(&mut self, op: OpId) {
        self.reply_slots.back_mut().expect("a command has just started").write = Some(op);
    }

    /// Keeps `request` for the most recently started command.
    pub fn retain(&mut self, request: RetainedRequest) {
        self.reply_slots.back_mut().expect("a command has just started").retained = Some(Box::new(request));
    }

    /// Takes the [retained](Pipeline::retain) request of the command with the number `sequence`.
    pub fn take_retained(&mut self, sequence: u32) -> Option<Box<RetainedRequest>> {
        self.slot_mut(sequence)?.retained.take()
    }

    /// Keeps `chain` until its first command, which has the number `sequence`, completes.
    pub fn retain_chain(&mut self, sequence: u32, chain: RmwChain) {
        self.slot_mut(sequence).expect("the command is in flight").chain = Some(Box::new(chain));
    }

    /// Takes the [retained](Pipeline::retain_chain) chain of the command with the number `sequence`.
    pub fn take_chain(&mut self, sequence: u32) -> Option<Box<RmwChain>> {
        self.slot_mut(sequence)?.chain.take()
    }

    /// Records that the command `next` follows the command `previous` in the same RMW chain.
    pub fn link(&mut self, previous: u32, next: u32) {
        self.slot_mut(previous).expect("the command is in flight").next_in_chain = Some(next);
    }

    /// The command with the number `sequence`, if it is in flight, and the command that is
    /// [linked](Self::link) after it.
    pub fn pending(&mut self, sequence: u32) -> Option<(PendingCommand, Option<u32>)> {
        self.slot_mut(sequence).and_then(|slot| Some((slot.pending?, slot.next_in_chain)))
    }

    fn slot_mut(&mut self, sequence: u32) -> Option<&mut ReplySlot> {
        self.reply_slots.get_mut(sequence.wrapping_sub(self.head_sequence) as usize)
    }

    /// Called when more requests have arrived. If the connection was idle, starts holding back replies (see
    /// `should_hold_output`). Otherwise stops holding them back.
    pub fn on_input(&mut self) {
        self.is_coalescing = self.in_flight == 0 && self.out.is_empty();
    }

    /// Whether to hold back the replies that are ready. The replies to requests that arrived together are
    /// sent together, as in Redis, which saves system calls on both sides. The delay ends on further input, a
    /// push message, a command that may block, or the connection's flush timer.
    pub fn should_hold_output(&self) -> bool {
        self.is_coalescing && self.in_flight > 0 && self.unsent_bytes() < COALESCED_BYTES_MAX
    }

    /// Ends the [delay](Self::should_hold_output) of the ready replies.
    pub fn stop_holding_output(&mut self) {
        self.is_coalescing = false;
    }

    /// Whether the client must read some of its replies before more are produced.
    pub fn is_output_full(&self) -> bool {
        !self.has_capacity() && self.unsent_bytes() >= UNCOUNTED_OUTPUT_BYTES
    }

    /// The [recorded](Pipeline::record_write) writes that are in flight on keys that hash to `key_hash`.
    pub fn writes_in_flight(&self, key_hash: u64) -> impl Iterator<Item = OpId> {
        let has_key = move |slot: &&ReplySlot| {
            slot.pending.as_ref().is_some_and(|pending| pending.key_hash == key_hash)
        };
        self.reply_slots.iter().filter(has_key).filter_map(|slot| slot.write)
    }

    /// Whether the limit on reply memory allows another command to start.
    pub fn has_capacity(&self) -> bool {
        self.unsent_bytes() + self.reply_slot_bytes
            < if self.is_over_budget { UNCOUNTED_OUTPUT_BYTES } else { REPLY_MEMORY_BYTES_MAX }
    }

    /// The number of bytes that are ready to be sent. It includes all of `out`, even if a part of that buffer
    /// has already been sent.
    pub fn unsent_bytes(&self) -> usize {
        let queued_bytes: usize =
            self.queued_output.iter().map(|(string, later_replies)| string.len() + later_replies.len()).sum();
        self.out.len() + queued_bytes
    }

    /// Reserves memory for the replies that are already buffered, plus an additional `bytes`. Returns whether
    /// the total fits in the budget.
    fn reserve(&mut self, bytes: usize) -> bool {
        let out_of_order_bytes: usize = self.reply_slots.iter().map(|slot| slot.reply.len()).sum();
        let buffered_bytes = self.unsent_bytes() + out_of_order_bytes + bytes;
        let counted_bytes =
            buffered_bytes.saturating_sub(UNCOUNTED_OUTPUT_BYTES).next_multiple_of(UNCOUNTED_OUTPUT_BYTES);
        self.is_over_budget = resize_reservation(&mut self.memory, counted_bytes).is_err();
        !self.is_over_budget
    }

    /// Reserves memory for output that was appended without a reservation.
    fn reserve_for_output(&mut self) {
        if self.unsent_bytes() > self.memory.bytes() + UNCOUNTED_OUTPUT_BYTES {
            self.reserve(0);
        }
    }

    /// Returns the memory of sent replies to the budget. This happens only once all output has been sent,
    /// because a buffer that is partly sent still occupies all of its memory.
    pub fn release_memory(&mut self) {
        if (self.holds_memory() || self.is_over_budget) && self.unsent_bytes() == 0 {
            self.reserve(0);
        }
    }

    /// Whether the output that the client has not read yet needs more memory than could be reserved from the
    /// budget. This is stricter than the field of the same name, which says only that the last reservation
    /// failed.
    pub fn is_over_budget(&self) -> bool {
        self.is_over_budget && self.unsent_bytes() > self.memory.bytes() + UNCOUNTED_OUTPUT_BYTES
    }

    /// Frees the output of a connection that is closed.
    pub fn discard_output(&mut self) {
        (self.out, self.queued_output) = Default::default();
        self.release_memory();
    }

    /// Whether any of the node's memory budget is reserved for the connection's replies.
    pub fn holds_memory(&self) -> bool {
        self.memory.bytes() > 0
    }

    /// Copies the next chunk of output from `queued_output` to `out`. Returns whether more output remains in
    /// `queued_output`.
    pub fn refill_output(&mut self) -> bool {
        if self.is_streaming {
            return false;
        }
        while self.out.len() < OUTPUT_CHUNK_BYTES
            && let Some((string, later_replies)) = self.queued_output.front_mut()
        {
            self.out.extend_from_slice(&string.split_to(string.len().min(OUTPUT_CHUNK_BYTES)));
            if string.is_empty() {
                self.out.append(later_replies);
                self.queued_output.pop_front();
            }
        }
        !self.queued_output.is_empty()
    }

    /// The buffer to which the next reply is appended.
    fn last_buffer(&mut self) -> &mut Vec<u8> {
        // Appending to a large buffer would double its capacity, so start a new one.
        match self.queued_output.back_mut() {
            None if self.out.len() >= OUTPUT_BUFFER_BYTES_MAX => {
                self.queued_output.push_back((Bytes::new(), Vec::new()));
            }
            Some((_, later_replies)) if later_replies.len() >= OUTPUT_BUFFER_BYTES_MAX => {
                let full_buffer = std::mem::take(later_replies);
                self.queued_output.push_back((full_buffer.into(), Vec::new()));
            }
            _ => {}
        }
        self.queued_output.back_mut().map_or(&mut self.out, |(_, later_replies)| later_replies)
    }

    /// Whether a command with this access to this key may start now.
    pub fn may_start(&self, key_hash: u64, access: Access) -> bool {
        self.in_flight == 0 || self.may_join(self.next_sequence(), key_hash, access)
    }

    /// Like [`Pipeline::may_start`], for a command that joins an RMW chain or a sequence of transactions that
    /// starts at `first_sequence`. The command waits only for the commands before `first_sequence`.
    pub fn may_join(&self, first_sequence: u32, key_hash: u64, access: Access) -> bool {
        let is_exclusive = |access| matches!(access, Access::Barrier | Access::Transaction);
        let earlier_slots =
            self.reply_slots.iter().take(first_sequence.wrapping_sub(self.head_sequence) as usize);
        self.reply_slots.len() < IN_FLIGHT_MAX
            && earlier_slots.filter_map(|slot| slot.pending.as_ref()).all(|earlier| {
                !is_exclusive(access)
                    && !is_exclusive(earlier.access)
                    && (earlier.key_hash != key_hash || access.may_overlap_with(earlier.access))
            })
    }

    /// The oldest command in flight.
    pub fn oldest_command(&mut self) -> Option<&mut PendingCommand> {
        self.reply_slots.front_mut()?.pending.as_mut()
    }

    /// Whether a command with [`Access::Barrier`] is in flight. A barrier runs alone, so it can only be the
    /// oldest command.
    pub fn has_barrier(&self) -> bool {
        let oldest = self.reply_slots.front().and_then(|slot| slot.pending.as_ref());
        oldest.is_some_and(|oldest| oldest.access == Access::Barrier)
    }

    /// Whether `command`, which can wake another client (`Traits::SIGNALS`), may start now. It waits for
    /// earlier writes to other keys, so that the woken client sees them: an `LPUSH` of a job waits for the
    /// `HSET` of the job's data. It does not wait for earlier calls of the same command. Writes of the same
    /// key keep their order anyway.
    pub fn may_signal(&self, command: &CommandSpec, key_hash: u64) -> bool {
        let is_same_command = |earlier: &PendingCommand| earlier.command.index() == command.index();
        let in_flight = self.reply_slots.iter().rev().filter_map(|slot| slot.pending.as_ref());
        // Stop at an earlier call of the same command on the same key, which has already passed this check
        // for all commands before it.
        in_flight.take_while(|earlier| !is_same_command(earlier) || earlier.key_hash != key_hash).all(
            |earlier| {
                matches!(earlier.access, Access::Read | Access::DiskRead)
                    || is_same_command(earlier)
                    || earlier.key_hash == key_hash
            },
        )
    }

    /// Whether the most recently started command is a single-key read that is still in flight.
    pub fn last_command_is_read(&self) -> bool {
        let last_command = self.reply_slots.back().and_then(|slot| slot.pending.as_ref());
        last_command
            .is_some_and(|last_command| matches!(last_command.access, Access::Read | Access::DiskRead))
    }

    /// Adds a command, and returns the sequence number with which its outcome must be passed to
    /// [`Pipeline::complete_with`].
    pub fn begin(&mut self, pending: PendingCommand) -> u32 {
        let sequence = self.next_sequence();
        let bytes = if pending.shape.is_bounded() { 0 } else { self.expected_reply_bytes };
        self.reply_slot_bytes += bytes;
        self.reply_slots.push_back(ReplySlot { pending: Some(pending), bytes, ..ReplySlot::default() });
        // A command with a `Custom` reply runs in a task and may block, so do not hold back replies for it.
        self.is_coalescing &= !matches!(pending.shape, ReplyShape::Custom);
        self.in_flight += 1;
        sequence
    }

    /// Marks the most recently started command as a disk read, and raises its expected reply size, because a
    /// value on disk may be large.
    pub fn expect_disk_read(&mut self) {
        self.expect_reply_bytes(self.expected_reply_bytes.max(EXPECTED_DISK_READ_BYTES_MIN));
        if let Some(pending) = self.reply_slots.back_mut().and_then(|slot| slot.pending.as_mut()) {
            pending.access = Access::DiskRead;
        }
    }

    /// Sets the expected reply size of the most recently started command.
    pub fn expect_reply_bytes(&mut self, bytes: usize) {
        if let Some(slot) = self.reply_slots.back_mut() {
            self.reply_slot_bytes = self.reply_slot_bytes - slot.bytes + bytes;
            slot.bytes = bytes;
        }
    }

    /// Completes the command with the number `sequence`, whose reply is the value in `record`. Returns the
    /// command and its start time, or `None` if no such command is in flight.
    pub fn complete_with_value(
        &mut self,
        sequence: u32,
        record: &Record,
        now: UnixMillis,
    ) -> Option<(&'static CommandSpec, u64)> {
        // If a long string is the next reply to send, queue it without copying it.
        if sequence == self.head_sequence
            && self.oldest_command().is_some_and(|oldest_command| !oldest_command.is_suppressed)
            && let Some(string) = long_string(record, now)
        {
            let length = string.len();
            if self.reserve(length) {
                self.last_buffer().extend_from_slice(format!("${length}\r\n").as_bytes());
                self.queued_output.push_back((string, b"\r\n".to_vec()));
            } else {
                Writer::new(self.last_buffer(), Resp::Two).error(REPLY_TOO_LARGE);
            }
            let completed = self.complete_with(sequence, |_, _| ());
            self.expected_reply_bytes = self.expected_reply_bytes.max(length);
            return completed;
        }
        self.complete_with(sequence, |out, resp| write_value(record, now, &mut Writer::new(out, resp)))
    }

    /// Like [`Pipeline::complete_with_value`], but the reply is produced by `write`, which appends it to the
    /// buffer that it is given.
    pub fn complete_with(
        &mut self,
        sequence: u32,
        write: impl FnOnce(&mut Vec<u8>, Resp),
    ) -> Option<(&'static CommandSpec, u64)> {
        let index = sequence.wrapping_sub(self.head_sequence) as usize;
        let slot = self.reply_slots.get_mut(index)?;
        let PendingCommand { resp, shape, command, started_us, is_suppressed, .. } = slot.pending.take()?;
        self.in_flight -= 1;
        self.reply_slot_bytes -= slot.bytes;
        // The reply of the oldest command is next in order, so it is appended directly to the output. The
        // reply of any other command goes into a buffer of its own, where it waits for the earlier replies.
        let mut out = if index == 0 { std::mem::take(self.last_buffer()) } else { Vec::new() };
        let reply_start = out.len();
        if !is_suppressed {
            write(&mut out, resp);
        }
        let reply_bytes = out.len() - reply_start;
        if reply_bytes >= REJECTABLE_REPLY_BYTES_MIN && !self.reserve(out.len()) {
            out.truncate(reply_start);
            out.shrink_to_fit();
            let error = if command.flags.contains(Flags::READONLY) { REPLY_TOO_LARGE } else { REPLY_DROPPED };
            Writer::new(&mut out, resp).error(error);
        }
        if index == 0 {
            *self.last_buffer() = out;
            self.pop_head();
            self.output_completed_replies();
            self.reserve_for_output();
        } else if let Some(slot) = self.reply_slots.get_mut(index) {
            self.reply_slot_bytes += out.len();
            (slot.bytes, slot.reply) = (out.len(), out);
        }
        if !shape.is_bounded() {
            self.expected_reply_bytes =
                reply_bytes.max(self.expected_reply_bytes / 2).max(EXPECTED_BYTES_MIN);
        }
        Some((command, started_us))
    }

    /// Appends the reply of a command that has completed at once, without ever being in flight. It is sent
    /// after the replies of all earlier commands.
    pub fn write_immediate(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        if self.reply_slots.is_empty() {
            write(self.last_buffer());
            return self.reserve_for_output();
        }
        if self.reply_slots.back().is_some_and(|slot| slot.pending.is_some()) {
            self.reply_slots.push_back(ReplySlot {
                reply: Vec::with_capacity(IMMEDIATE_REPLY_BYTES),
                ..ReplySlot::default()
            });
        }
        let slot = self.reply_slots.back_mut().expect("the last slot holds a reply");
        write(&mut slot.reply);
        self.reply_slot_bytes += slot.reply.len() - std::mem::replace(&mut slot.bytes, slot.reply.len());
    }

    /// Whether the reply of the command with the number `sequence` has yet to be appended to the output.
    pub fn is_reply_pending(&self, sequence: u32) -> bool {
        (sequence.wrapping_sub(self.head_sequence) as usize) < self.reply_slots.len()
    }

    /// Writes an out-of-band push message at once, ahead of the replies of commands in flight.
    pub fn write_push(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.is_coalescing = false;
        write(self.last_buffer());
        self.reserve_for_output();
    }

    /// Writes the RESP3-encoded pub/sub `message` in the protocol version `resp`. If
    /// `follows_pending_replies` is set, the message is sent after the replies of all commands in flight.
    /// Otherwise it is sent ahead of those replies.
    pub fn write_message(&mut self, message: &Bytes, resp: Resp, follows_pending_replies: bool) {
        self.is_coalescing = false;
        // The RESP2 and RESP3 encodings differ only in their first byte.
        let type_byte = if resp == Resp::Three { b'>' } else { b'*' };
        let message_body = message.get(1..).unwrap_or_default();
        let write = |out: &mut Vec<u8>| {
            out.push(type_byte);
            out.extend_from_slice(message_body);
        };
        if follows_pending_replies {
            self.write_immediate(write);
        } else if message_body.len() < SHARED_MESSAGE_BYTES_MIN {
            write(self.last_buffer());
        } else {
            self.last_buffer().push(type_byte);
            self.queued_output.push_back((message.slice(1..), Vec::new()));
        }
    }

    /// Ensures that the most recently started command gets a reply, regardless of `CLIENT REPLY`.
    pub fn force_reply(&mut self) {
        if let Some(pending) = self.reply_slots.back_mut().and_then(|slot| slot.pending.as_mut()) {
            pending.is_suppressed = false;
        }
    }

    /// The commands in flight, oldest first.
    pub fn commands_in_flight(&self) -> impl Iterator<Item = &'static CommandSpec> {
        self.reply_slots.iter().filter_map(|slot| Some(slot.pending.as_ref()?.command))
    }

    /// The number of commands in flight.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    fn pop_head(&mut self) {
        self.reply_slots.pop_front();
        self.head_sequence = self.head_sequence.wrapping_add(1);
    }

    /// Moves the completed replies at the front of `reply_slots` to the output.
    fn output_completed_replies(&mut self) {
        while let Some(ReplySlot { pending: None, bytes, reply, .. }) = self.reply_slots.front_mut() {
            self.reply_slot_bytes -= *bytes;
            let reply = std::mem::take(reply);
            if reply.len() < OUTPUT_CHUNK_BYTES {
                self.last_buffer().extend_from_slice(&reply);
            } else {
                self.queued_output.push_back((reply.into(), Vec::new()));
            }
            self.pop_head();
        }
    }
}

#[cfg(test)]
mod tests;
