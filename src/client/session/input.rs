//! The read buffer of a connection, and its share of the node's memory budget.

use bytes::BytesMut;
use gyre_cluster::time::MonoMicros;
use gyre_commands::footprint::{OUT_OF_MEMORY, resize_reservation};
use gyre_protocol::{BudgetExhausted, Limits};

use crate::client::settings::AuthState;
use crate::client::shared::queued_subscriptions::has_subscribe_command;
use crate::client::state::{Session, WaitingFor};
use crate::config::Config;

/// The minimum free buffer space for a read.
const READ_BYTES_MIN: usize = 4 << 10;
/// The initial capacity of a connection's read buffer.
const READ_BUFFER_BYTES_INITIAL: usize = 16 << 10;
/// An empty read buffer larger than this is freed.
const IDLE_BUFFER_BYTES_MAX: usize = 256 << 10;
/// Determines when the buffer grows to the full size of a large request in one step: as soon as the ratio of
/// missing bytes to received bytes is at most this value. The buffer grows this early because growing it
/// copies its contents. If the buffer grew after most of the request had arrived, the request would briefly
/// be in memory twice.
const PREALLOCATE_RATIO_MAX: usize = 8;
/// Only the part of a connection's input that exceeds this size counts toward the node's memory budget.
const UNCOUNTED_INPUT_BYTES: usize = 1 << 20;

impl Session {
    /// Grows the read buffer for the rest of the current request, or frees the buffer if it is empty and
    /// oversized.
    ///
    /// # Errors
    /// Fails if the memory budget is exhausted. The caller must then not read from the connection.
    pub(in crate::client) fn reserve_input(&mut self) -> Result<(), BudgetExhausted> {
        let (needed_free_bytes, counted_bytes) = (self.needed_free_bytes(), self.counted_input_bytes());
        resize_reservation(&mut self.input_memory, counted_bytes)?;
        let buffer = &mut self.buffer;
        if buffer.is_empty() && buffer.capacity() > IDLE_BUFFER_BYTES_MAX {
            *buffer = BytesMut::new();
        }
        if buffer.capacity() == 0 {
            buffer.reserve(READ_BUFFER_BYTES_INITIAL.max(needed_free_bytes));
        } else if buffer.capacity() - buffer.len() < needed_free_bytes {
            buffer.reserve(needed_free_bytes);
        }
        Ok(())
    }

    /// Called when more requests have arrived.
    pub(in crate::client) fn on_input(&mut self) {
        self.pipeline.on_input();
        self.first_publish_at = None;
        self.has_queued_subscription.take_if(|has_subscription| !*has_subscription);
    }

    /// Tells publishers whether a subscription in the read buffer is waiting for earlier commands. As in Redis, a
    /// subscription behind a blocked command has no effect yet.
    pub(super) fn report_queued_subscription(&mut self, now: MonoMicros) {
        let (queued, client_id) = (&self.connections.shared.queued_subscriptions, self.settings.id);
        match (self.waiting_for, self.has_queued_subscription) {
            (Some(WaitingFor::Commands), None) => {
                self.has_queued_subscription = Some(has_subscribe_command(&self.buffer));
                if self.has_queued_subscription == Some(true) && !self.entry.is_blocked() {
                    queued.insert(client_id, now);
                }
            }
            (None, Some(true)) => {
                queued.remove(client_id);
                self.has_queued_subscription = None;
            }
            _ => {}
        }
    }

    /// Releases the share of the memory budget that was reserved for requests that have now started.
    pub(super) fn release_input(&mut self, now: MonoMicros) {
        if self.input_memory.bytes() > 0 {
            // A client that is still sending a long request is not idle.
            self.entry.mark_active(now);
            self.input_memory.shrink(self.input_memory.bytes().saturating_sub(self.counted_input_bytes()));
        }
    }

    /// Drops all input, because the memory budget is exhausted. The connection closes after an error reply.
    pub(in crate::client) fn reject_input(&mut self) {
        self.is_closing = true;
        (self.buffer, self.missing_bytes) = (BytesMut::new(), 0);
        self.write_immediate(|writer| writer.error(OUT_OF_MEMORY));
    }

    /// The free space that the next read needs.
    fn needed_free_bytes(&self) -> usize {
        // A client must not be able to make the node allocate a lot of memory just by announcing a long
        // argument. The buffer therefore grows only by doubling until enough of the request has arrived (see
        // `PREALLOCATE_RATIO_MAX`).
        let received_bytes = self.buffer.len();
        if self.missing_bytes / PREALLOCATE_RATIO_MAX <= received_bytes {
            self.missing_bytes
        } else {
            received_bytes
        }
        .max(READ_BYTES_MIN)
    }

    /// The number of input bytes that count toward the node's memory budget.
    fn counted_input_bytes(&self) -> usize {
        let large_request_bytes = self.large_request.as_ref().map_or(0, |request| request.len());
        let multi_queue_bytes = self.settings.multi.map_or(0, |multi| multi.bytes);
        (self.buffer.len() + self.needed_free_bytes() + large_request_bytes + multi_queue_bytes)
            .saturating_sub(UNCOUNTED_INPUT_BYTES)
    }
}

impl Session {
    /// The size limits for this session's requests.
    pub fn request_limits(&self, config: &Config) -> Limits {
        if self.settings.auth_state != AuthState::Unauthenticated {
            Limits {
                bulk_bytes_max: config.proto_max_bulk_len,
                request_bytes_max: config.proto_max_bulk_len.saturating_add(config.client_query_buffer_limit),
                ..Limits::DEFAULT
            }
        } else {
            Limits::UNAUTHENTICATED
        }
    }
}
