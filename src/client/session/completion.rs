//! Completes a command: writes its reply, and updates the metrics and the slow log.

use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;
use gyre_cluster::rmw::RmwReply;
use gyre_cluster::tracking::Invalidation;
use gyre_protocol::{Reply, Resp, Writer};

use super::Session;
use crate::client::table::{CommandSpec, Traits};
use crate::client::{slowlog, tracking};
use crate::worker::Tick;

impl Session {
    /// Handles the `outcome` of an operation that the coordinator has finished. An operation is either one
    /// command or a batch of several commands. `first_sequence` is the sequence number of the operation's
    /// first command. For a write, `receipt` says how many nodes have acknowledged the write. WAIT uses that
    /// number.
    pub fn complete(
        &mut self,
        first_sequence: u32,
        outcome: &Outcome,
        receipt: Option<Receipt>,
        tick: &mut Tick<'_>,
    ) {
        if let Some(read) = self.take_collection_read(first_sequence) {
            return self.complete_collection_read(read, outcome, tick);
        }
        for index_in_batch in 0..self.take_batch_size(first_sequence) {
            let (sequence, receipt) =
                (first_sequence.wrapping_add(index_in_batch.into()), receipt.filter(|_| index_in_batch == 0));
            self.complete_one(sequence, usize::from(index_in_batch), outcome, receipt, tick);
        }
    }

    /// Completes the command with the number `sequence`. `index_in_batch` is the command's position in its
    /// batch.
    fn complete_one(
        &mut self,
        sequence: u32,
        index_in_batch: usize,
        outcome: &Outcome,
        receipt: Option<Receipt>,
        tick: &mut Tick<'_>,
    ) {
        if let Some((command, started_us)) = self.pipeline.complete(sequence, outcome, tick.now.wall.0) {
            // The receipt is recorded only now that the pipeline has confirmed that `sequence` is one of its
            // commands. An outcome with an unknown sequence number could belong to a closed connection that
            // had the same index in the worker's connection table.
            if let Some(receipt) = receipt {
                self.acknowledgments.add(receipt);
            }
            self.record_completion(sequence, command, started_us, tick);
            match outcome {
                Outcome::Record(record) => {
                    self.connections.metrics.count_lookup(record.is_live(tick.now.wall));
                }
                Outcome::Failed(failure) => self.count_failure(command, &failure.to_string()),
                Outcome::Rejected(error) => self.count_failure(command, &error.to_string()),
                Outcome::RmwDone(RmwReply::Replies(replies)) => {
                    if let Some(Err(error)) = replies.get(index_in_batch) {
                        self.count_failure(command, error.message());
                    }
                }
                _ => {}
            }
        }
    }

    /// Completes the command with the number `sequence`, which ran as a task. The client receives `reply`,
    /// followed in RESP3 by the `invalidations` for its client-side cache.
    pub fn complete_task(
        &mut self,
        sequence: u32,
        reply: &Reply,
        invalidations: &[Invalidation],
        tick: &mut Tick<'_>,
    ) {
        // It is safe to clear `is_changing_subscriptions` unconditionally. A command that sets the flag runs
        // alone on its connection, so if the flag is set, that command is the one that is completing now.
        self.is_changing_subscriptions = false;
        let write = |writer: &mut Writer<'_>| {
            reply.write(writer);
            if !invalidations.is_empty() && writer.resp() == Resp::Three {
                tracking::invalidation_push(invalidations).write(writer);
            }
        };
        let error = if let Reply::Error(text) = reply { Some(&**text) } else { None };
        self.complete_with(sequence, write, error, tick);
    }

    /// Completes the command with the number `sequence`, using the reply that `write` produces. If that reply
    /// is an error, `error` is its text.
    pub(in crate::client) fn complete_with(
        &mut self,
        sequence: u32,
        write: impl FnOnce(&mut Writer<'_>),
        error: Option<&str>,
        tick: &Tick<'_>,
    ) {
        let completed =
            self.pipeline.complete_with(sequence, |out, resp, _| write(&mut Writer::new(out, resp)));
        if let Some((command, started_us)) = completed {
            self.record_completion(sequence, command, started_us, tick);
            if let Some(text) = error {
                self.count_failure(command, text);
            }
        }
    }

    /// Records the command with the number `sequence` in the metrics and, if it was slow, in the slow log.
    fn record_completion(&mut self, sequence: u32, command: &CommandSpec, started_us: u64, tick: &Tick<'_>) {
        let duration_us = self.record_metrics(command, started_us, tick);
        if slowlog::is_slow(tick.config, duration_us) && !command.has(Traits::LATENCY_EXEMPT) {
            self.add_to_slow_log(sequence, duration_us, tick);
        }
        self.arguments.discard_until(|sequence| self.pipeline.is_reply_pending(sequence));
    }

    /// Records a completed command in the metrics, and returns its duration in microseconds.
    pub(super) fn record_metrics(&self, command: &CommandSpec, started_us: u64, tick: &Tick<'_>) -> u64 {
        let duration_us = tick.now.mono.0.saturating_sub(started_us);
        self.connections.metrics.record(command, duration_us);
        let threshold_ms = tick.config.latency_monitor_threshold_ms;
        let latency = &self.connections.shared.metrics.latency;
        latency.record(threshold_ms, "command", duration_us, tick.now.wall.0 / 1_000);
        duration_us
    }

    /// Counts a command that returned the error `text`.
    pub(super) fn count_failure(&self, command: &CommandSpec, text: &str) {
        self.connections.metrics.count_failed(command);
        self.connections.shared.metrics.count_error(text);
    }

    #[cold]
    fn add_to_slow_log(&self, sequence: u32, duration_us: u64, tick: &Tick<'_>) {
        let args = self.arguments.get(sequence).expect("the arguments are kept until the command completes");
        let (entries_max, unix_seconds) = (tick.config.slowlog_max_len, tick.now.wall.0 / 1_000);
        let (address, name) = (self.entry.address, &self.settings.name);
        self.connections.shared.slowlog.record(entries_max, duration_us, unix_seconds, args, address, name);
    }
}
