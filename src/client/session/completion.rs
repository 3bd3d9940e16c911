//! Completes a command: writes its reply, and updates the metrics and the slow log.
//!
//! Pipelined commands on one key may form a *chain*, which runs as a single read-modify-write. The outcome of
//! that operation completes all commands of the chain.

use std::rc::Rc;

use gyre_cluster::control::SLOW_COMMAND_US;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::receipt::Receipt;
use gyre_cluster::time::MonoMicros;
use gyre_cluster::tracking::{Invalidation, UNKNOWN_VERSION};
use gyre_commands::Flags;
use gyre_commands::rmw::{RmwError, RmwReply, key_view};
use gyre_commands::value::{is_streamed, string_reply};
use gyre_commands::{CommandError, CommandResult, CommandSpec, QueryReply, Traits, execute, table};
use gyre_executor::RmwChain;
use gyre_protocol::{Args, Reply, Resp, Writer};
use gyre_storage::{KeyRef, Record, UnixMillis, with_cached_pages, with_page_reads};

use crate::client::context::outcome_error;
use crate::client::long_replies::send_if_deferred;
use crate::client::pipeline::{Access, PendingCommand, RetainedRequest};
use crate::client::render::ReplyShape;
use crate::client::slowlog::{self, LoggedArguments};
use crate::client::state::{CommandContext, Session};
use crate::client::tracking;
use crate::worker::Tick;

const MISSING_REPLY: CommandError =
    CommandError::text("ERR internal error: the key's primary returned no reply for this command");

impl Session {
    /// Handles the `outcome` of the coordinator's operation for the command with the number `sequence`, and
    /// for the commands that are chained to it. For a write, `receipt` tells `WAIT` how many nodes have
    /// acknowledged it.
    pub fn complete(
        &mut self,
        sequence: u32,
        outcome: Outcome,
        receipt: Option<Receipt>,
        tick: &mut Tick<'_>,
    ) {
        // An unknown sequence number belongs to a closed connection that had the same index.
        let Some((pending, _)) = self.pipeline.pending(sequence) else { return };
        receipt.into_iter().for_each(|receipt| self.acknowledgments.add(receipt));
        let outcome = match (self.pipeline.take_chain(sequence), outcome) {
            (Some(chain), Outcome::RmwDone(RmwReply::Replies(results)))
                if results.last() == Some(&Err(CommandError::NeedsOffload)) =>
            {
                return self.finish_chain_in_task(sequence, chain, results, tick);
            }
            (_, outcome) => outcome,
        };
        match (outcome, self.pipeline.take_retained(sequence)) {
            (Outcome::Record(record), _)
                if matches!(pending.shape, ReplyShape::Value)
                    && record.has_chunks()
                    && is_streamed(&record) =>
            {
                self.send_string_in_task(sequence, &pending, record, tick);
            }
            (Outcome::Record(record), request) if record.is_paged() => {
                self.complete_paged_read(sequence, &pending, request, &record, tick);
            }
            (Outcome::Record(record), request) => {
                self.complete_read(sequence, &pending, request.as_deref(), &record, tick);
            }
            (Outcome::Failed(Failure::LargeCollection), Some(request))
                if matches!(pending.access, Access::Read | Access::DiskRead) =>
            {
                self.read_in_task(sequence, pending.command, *request, tick);
            }
            (Outcome::RmwDone(reply), Some(request)) if reply.needs_offload() => {
                let (db, levels) = (request.db.into(), request.levels);
                let cx = CommandContext { db, levels, ..CommandContext::new(tick.worker, self, false) };
                let write =
                    async move |cx: &CommandContext| execute(cx, pending.command, &request.arguments).await;
                self.complete_in_task(sequence, cx, write);
            }
            (outcome @ (Outcome::Written(_) | Outcome::RmwDone(_)), Some(request))
                if tick.node.are_keys_tracked() =>
            {
                self.invalidate_and_complete(sequence, &request, outcome, tick);
            }
            (Outcome::Written(_), _) => self.complete_with(sequence, |writer| writer.ok(), None, tick),
            (Outcome::RmwDone(reply), _) => {
                let unanswered = self.complete_rmw(sequence, Ok(reply), tick);
                self.fail_chain(unanswered, &MISSING_REPLY.into(), tick);
            }
            (outcome, _) => self.fail_chain(Some(sequence), &outcome_error(outcome).into(), tick),
        }
    }

    /// Completes a read with the reply that its command computes from `record`. Every command except `GET`
    /// needs the arguments in `request` for that.
    fn complete_read(
        &mut self,
        sequence: u32,
        pending: &PendingCommand,
        request: Option<&RetainedRequest>,
        record: &Record,
        tick: &Tick<'_>,
    ) {
        let now = read_time(pending, tick);
        self.connections.metrics.count_lookup(record.is_live(now));
        let request = request.filter(|_| !matches!(pending.shape, ReplyShape::Value));
        let Some(request) = request else {
            if record.collection_kind(now).is_some() {
                self.count_failure(pending.command, &RmwError::WrongType.to_string());
            }
            self.pipeline.complete_with_value(sequence, record, now);
            return self.record_completion(sequence, pending.command, pending.started_us, tick);
        };
        let reply =
            evaluate_read(pending, request, record, now).expect("only a paged record has a long reply");
        self.complete_reply(sequence, &reply, tick);
    }

    /// Like `complete_read`, for a record whose elements may have to be read from disk.
    fn complete_paged_read(
        &mut self,
        sequence: u32,
        pending: &PendingCommand,
        request: Option<Box<RetainedRequest>>,
        record: &Record,
        tick: &Tick<'_>,
    ) {
        let now = read_time(pending, tick);
        let Some(request) = request.filter(|_| !matches!(pending.shape, ReplyShape::Value)) else {
            // The record keeps the string that this call assembles.
            return match with_page_reads(|| record.view(now)) {
                Ok(_) => self.complete_read(sequence, pending, None, record, tick),
                Err(_) => self.complete_reply(sequence, &CommandError::UNREADABLE_PAGE.into(), tick),
            };
        };
        let Some(reply) = with_cached_pages(|| evaluate_read(pending, &request, record, now)).flatten()
        else {
            return self.read_in_task(sequence, pending.command, *request, tick);
        };
        self.connections.metrics.count_lookup(record.is_live(now));
        self.complete_reply(sequence, &reply, tick);
    }

    /// Completes a `GET` of the paged string in `record`, which may not fit in memory.
    #[cold]
    fn send_string_in_task(&self, sequence: u32, pending: &PendingCommand, record: Record, tick: &Tick<'_>) {
        let (cx, now) = (CommandContext::new(tick.worker, self, false), read_time(pending, tick));
        self.connections.metrics.count_lookup(record.is_live(now));
        self.complete_in_task(sequence, cx, async move |cx| string_reply(cx, record, now).await);
    }

    /// Retries a read of a large collection in a task, which can read a part of the collection or run the
    /// command on the key's primary.
    fn read_in_task(
        &self,
        sequence: u32,
        command: &'static CommandSpec,
        request: RetainedRequest,
        tick: &Tick<'_>,
    ) {
        let (worker, connections) = (Rc::clone(tick.worker), Rc::clone(&self.connections));
        let cx = CommandContext::without_connection(worker, connections, request.db, request.levels);
        self.complete_in_task(sequence, cx, async move |cx| execute(cx, command, &request.arguments).await);
    }

    /// Completes the command with the number `sequence` with the result of `run`, which may be a long reply.
    fn complete_in_task(
        &self,
        sequence: u32,
        cx: CommandContext,
        run: impl AsyncFnOnce(&CommandContext) -> CommandResult + 'static,
    ) {
        let cx = CommandContext { accepts_deferred_reply: true, ..cx.replying_to(self, sequence) };
        let (index, permit) = (self.index, Rc::clone(&self.permit));
        tokio::task::spawn_local(async move {
            let reply = send_if_deferred(&cx, sequence, run(&cx).await.unwrap_or_else(Reply::from)).await;
            cx.connections().with_session(cx.worker(), index, |session, tick| {
                session.complete_reply(sequence, &reply, tick);
            });
            drop(permit);
        });
    }

    /// Runs those commands of `chain` one at a time that have not run, according to `results`, because the first of
    /// them needs a transaction. Completes the whole chain, which begins at `sequence`.
    #[cold]
    fn finish_chain_in_task(
        &mut self,
        sequence: u32,
        chain: Box<RmwChain>,
        results: Vec<CommandResult>,
        tick: &Tick<'_>,
    ) {
        self.pipeline.take_retained(sequence);
        let (cx, permit) = (CommandContext::new(tick.worker, self, false), Rc::clone(&self.permit));
        tokio::task::spawn_local(async move {
            let ((key, levels), (requests, last_rmw)) = (chain.target(), chain.steps());
            let cx = CommandContext { db: key.db.into(), levels, accepts_deferred_reply: true, ..cx };
            cx.invalidate_key(key, UNKNOWN_VERSION).await;
            let mut next = Some(sequence);
            for (mut result, request) in results.into_iter().zip(&requests) {
                if result == Err(CommandError::NeedsOffload) {
                    let command = table::resolve(request.args()).expect("the command has started");
                    cx.resume_clock();
                    result = execute(&cx, command, request).await;
                }
                let Some(sequence) = next.take() else { continue };
                let reply = send_if_deferred(&cx, sequence, result.unwrap_or_else(Reply::from)).await;
                cx.connections().with_session(cx.worker(), cx.connection_index, |session, tick| {
                    next = session.complete_rmw(sequence, Ok(RmwReply::Replies(vec![Ok(reply)])), tick);
                });
            }
            let last_result = match last_rmw {
                Some(rmw) => cx.rmw(key.db, key.key, &rmw).await,
                None => Err(MISSING_REPLY),
            };
            cx.connections().with_session(cx.worker(), cx.connection_index, |session, tick| {
                match (next, last_result) {
                    (Some(last), Ok(reply)) => _ = session.complete_rmw(last, Ok(reply), tick),
                    (next, result) => {
                        session.fail_chain(next, &result.err().unwrap_or(MISSING_REPLY).into(), tick);
                    }
                }
            });
            drop(permit);
        });
    }

    /// Sends invalidations to this node's clients that cache the written key, and then completes the write.
    fn invalidate_and_complete(
        &mut self,
        sequence: u32,
        request: &RetainedRequest,
        outcome: Outcome,
        tick: &mut Tick<'_>,
    ) {
        let version = if let Outcome::Written(version) = outcome { version } else { UNKNOWN_VERSION };
        let change = (KeyRef::new(request.db, request.arguments.get(1)), version);
        let barrier =
            tracking::invalidate(tick.worker, &self.connections.shared, Some(self.settings.id), |table| {
                table.on_writes([change].into_iter())
            });
        if barrier.is_complete() {
            return self.complete(sequence, outcome, None, tick);
        }
        let (worker, connections, index) = (Rc::clone(tick.worker), Rc::clone(&self.connections), self.index);
        tokio::task::spawn_local(async move {
            barrier.wait_until_sent().await;
            connections.with_session(&worker, index, |session, tick| {
                session.complete(sequence, outcome, None, tick);
            });
        });
    }

    /// Completes the chained commands whose replies are in `result`, starting at `sequence`. Returns the
    /// sequence number of the chain's next command, if any.
    fn complete_rmw(
        &mut self,
        sequence: u32,
        result: Result<RmwReply, RmwError>,
        tick: &Tick<'_>,
    ) -> Option<u32> {
        let (pending, next) = self.pipeline.pending(sequence)?;
        match (pending.shape, result) {
            (_, Ok(RmwReply::Chain(first, second))) => {
                let last = self.complete_rmw(sequence, *first, tick)?;
                return self.complete_rmw(last, Ok(RmwReply::Integer(second)), tick);
            }
            (ReplyShape::Collection, Ok(RmwReply::Replies(results))) => {
                return results.into_iter().try_fold(sequence, |sequence, result| {
                    let (_, next) = self.pipeline.pending(sequence)?;
                    self.complete_reply(sequence, &result.unwrap_or_else(Reply::from), tick);
                    next
                });
            }
            (ReplyShape::Rmw { reply: convert, returns_value }, Ok(reply)) => {
                if returns_value {
                    self.connections.metrics.count_lookup(reply != RmwReply::Nil);
                }
                self.complete_reply(sequence, &convert(reply), tick);
            }
            (_, result) => self.complete_reply(
                sequence,
                &result.err().map_or(MISSING_REPLY, CommandError::Rmw).into(),
                tick,
            ),
        }
        next
    }

    /// Replies with `error` to the command `next`, and to the commands that are chained to it.
    fn fail_chain(&mut self, mut next: Option<u32>, error: &Reply, tick: &Tick<'_>) {
        while let Some(sequence) = next {
            next = self.pipeline.pending(sequence).and_then(|(_, next)| next);
            self.complete_reply(sequence, error, tick);
        }
    }

    /// Completes the command with the number `sequence`.
    pub fn complete_reply(&mut self, sequence: u32, reply: &Reply, tick: &Tick<'_>) {
        self.complete_task(sequence, reply, &[], tick);
    }

    /// Completes the command with the number `sequence`, which ran as a task. The client receives `reply`,
    /// followed in RESP3 by the `invalidations` for its client-side cache.
    pub fn complete_task(
        &mut self,
        sequence: u32,
        reply: &Reply,
        invalidations: &[Invalidation],
        tick: &Tick<'_>,
    ) {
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
    fn complete_with(
        &mut self,
        sequence: u32,
        write: impl FnOnce(&mut Writer<'_>),
        error: Option<&str>,
        tick: &Tick<'_>,
    ) {
        let completed = self.pipeline.complete_with(sequence, |out, resp| write(&mut Writer::new(out, resp)));
        if let Some((command, started_us)) = completed {
            self.record_completion(sequence, command, started_us, tick);
            if let Some(text) = error {
                self.count_failure(command, text);
            }
        }
    }

    /// Records the command with the number `sequence` in the metrics and, if it was slow, in the slow log.
    fn record_completion(&mut self, sequence: u32, command: &CommandSpec, started_us: u64, tick: &Tick<'_>) {
        let duration_us = tick.now.mono.0.saturating_sub(started_us);
        if self.record_metrics(command, duration_us, tick) {
            self.arguments.get(sequence).for_each(|args| self.add_to_slow_log(args, duration_us, tick));
        }
        self.arguments.discard_until(|sequence| self.pipeline.is_reply_pending(sequence));
    }

    /// Like `record_completion`, for a command that has returned `reply` without entering the pipeline.
    pub(super) fn record_immediate_reply(
        &self,
        command: &'static CommandSpec,
        args: Args<'_>,
        reply: &Reply,
        duration_us: u64,
        tick: &Tick<'_>,
    ) {
        self.mark_command_started(command, tick);
        if self.record_metrics(command, duration_us, tick) {
            self.add_to_slow_log(LoggedArguments::new(command, args), duration_us, tick);
        }
        if let Reply::Error(text) = reply {
            self.count_failure(command, text);
        }
    }

    /// Records a completed command in the metrics, and returns whether it belongs in the slow log.
    fn record_metrics(&self, command: &CommandSpec, duration_us: u64, tick: &Tick<'_>) -> bool {
        self.connections.metrics.record(command, duration_us);
        if command.has_keys() && !command.flags.contains(Flags::BLOCKING) {
            tick.worker.foreground.record(
                duration_us > SLOW_COMMAND_US,
                tick.now.mono,
                &tick.node.foreground_counts,
            );
        }
        let threshold_ms = tick.config.latency_monitor_threshold_ms;
        let latency = &self.connections.shared.metrics.latency;
        latency.record(threshold_ms, "command", duration_us, tick.now.wall.0 / 1_000);
        slowlog::is_slow(tick.config, duration_us) && !command.has(Traits::LATENCY_EXEMPT)
    }

    /// Counts a command that returned the error `text`.
    fn count_failure(&self, command: &CommandSpec, text: &str) {
        self.connections.metrics.count_failed(command);
        self.connections.shared.metrics.count_error(text);
    }

    #[cold]
    fn add_to_slow_log(&self, args: LoggedArguments, duration_us: u64, tick: &Tick<'_>) {
        let (entries_max, unix_seconds) = (tick.config.slowlog_max_len, tick.now.wall.0 / 1_000);
        let (address, name) = (self.entry.address, &self.settings.name);
        self.connections.shared.slowlog.record(entries_max, duration_us, unix_seconds, args, address, name);
    }
}

/// The time at which the read `pending` evaluates its record: its start, for the reason that
/// [`CommandContext::now`] gives.
fn read_time(pending: &PendingCommand, tick: &Tick<'_>) -> UnixMillis {
    tick.node.clock.time_at(MonoMicros(pending.started_us)).wall
}

/// The reply of the read-only command `pending`, whose key has `record`; `None` if it must be sent in pieces.
fn evaluate_read(
    pending: &PendingCommand,
    request: &RetainedRequest,
    record: &Record,
    now: UnixMillis,
) -> Option<Reply> {
    let result = if let ReplyShape::Read(reply) = pending.shape {
        reply(record, request.arguments.args(), now)
    } else {
        let command = pending.command.collection_command().expect("any other read is on a collection");
        match command.query(
            key_view(record, now, rand::random()),
            None,
            &Vec::from_iter(request.arguments.from(2)),
        ) {
            Ok(QueryReply::Long(_)) | Err(CommandError::LongReply | CommandError::NeedsOffload) => {
                return None;
            }
            Ok(QueryReply::Whole(reply)) => Ok(reply),
            Err(error) => Err(error),
        }
    };
    Some(result.unwrap_or_else(Reply::from))
}

impl CommandContext {
    /// Delivers the command's reply to its connection. `sequence` is the command's position in the pipeline.
    pub fn complete(&self, sequence: u32, reply: &Reply) {
        let mut invalidations = self.effects.invalidations.take();
        if self.redirects_invalidations && !invalidations.is_empty() {
            tracking::invalidate(&self.worker, self.shared(), None, |_| std::mem::take(&mut invalidations));
        }
        self.connections.with_session(&self.worker, self.connection_index, |session, tick| {
            session.complete_task(sequence, reply, &invalidations, tick);
        });
    }

    /// Like [`CommandContext::complete`], but for several replies that the client does not cache.
    pub fn complete_all(&self, replies: impl Iterator<Item = (u32, Reply)>) {
        self.connections.with_session(&self.worker, self.connection_index, |session, tick| {
            replies.for_each(|(sequence, reply)| session.complete_reply(sequence, &reply, tick));
        });
    }
}
