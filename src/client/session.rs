//! Parses the requests of a client connection, dispatches them, and collects their replies.
//!
//! A [`Session`] does no I/O. [`Session::process_requests`] starts the requests in the read buffer until one
//! has to wait. Each request gets a sequence number, so that its outcome can be matched to it later. The
//! `tick` parameters give access to the time, the coordinator (`core`) and its I/O (`shell`).

mod completion;
mod input;
mod operations;
mod task;
mod upload;

use std::sync::atomic::Ordering;

use bytes::{Buf, Bytes, BytesMut};
use gyre_cluster::coordinator::Tag;
use gyre_cluster::pubsub::SubscriptionKind;
use gyre_cluster::time::MonoMicros;
use gyre_commands::{CommandResult, CommandSpec, Flags, Handler, KeyEnv, ServerCommand, Traits, table};
use gyre_executor::{ExecutionPlan, Transaction};
use gyre_protocol::{Args, Limits, Parsed, Parser, ProtocolError, Reply, Resp, Writer, is_http_keyword};
use gyre_storage::{KeyRef, PREFETCH_KEYS_MAX};

use self::operations::KeyRequest;
use crate::client::context::SyncCommandContext;
use crate::client::handlers::{self, ServerHandler};
use crate::client::pipeline::{Access, PendingCommand};
use crate::client::render::ReplyShape;
use crate::client::settings::{AuthState, MultiQueue, MultiState, ReplyMode};
use crate::client::shared::monitors::format_line;
use crate::client::state::{Session, WaitingFor};
use crate::client::{channels, slowlog, tracking};
use crate::worker::backpressure::LARGE_REQUEST_BYTES;
use crate::worker::node::wall_us;
use crate::worker::{Tick, command_tag};

/// A RESP2 subscriber cannot tell replies from pub/sub messages, so most of its commands get this error.
const SUBSCRIBER_MODE_ERROR: &str =
    "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";
/// The reason that is logged for an HTTP request on the RESP port.
const HTTP_WARNING: &str = "it sent HTTP to the RESP port, possibly a cross-protocol attack from a web page";
/// How many bytes of its read buffer a session searches for keys to [prefetch](Session::prefetch_keys).
const PREFETCH_BYTES_MAX: usize = 4 << 10;

/// The result of dispatching the request at the front of the buffer.
pub enum Dispatch {
    /// The request was consumed: it has been started, queued for EXEC, or replied to at once.
    Handled,
    /// The request cannot start until earlier commands of this connection have completed, or until the
    /// condition that the dispatcher has stored in `Session::waiting_for` has ended.
    MustWait,
}

impl Session {
    /// Starts requests from the read buffer until no complete request is left, or the next one must wait.
    pub fn process_requests(&mut self, tick: &mut Tick<'_>) {
        let has_capacity =
            tick.shell.outboxes.has_capacity(tick.now.mono, false) && tick.worker.admits_requests(tick.core);
        self.waiting_for = (!has_capacity).then_some(WaitingFor::Backpressure);
        self.missing_bytes = 0;
        let mut parser = std::mem::take(&mut self.parser);
        let mut buffer = std::mem::take(&mut self.buffer);
        while !self.is_closing && self.waiting_for.is_none() {
            if !self.pipeline.has_capacity() {
                self.waiting_for = Some(WaitingFor::ReplyCapacity);
                break;
            }
            if let Some(request) = self.large_request.take() {
                self.dispatch_large(request, &parser, tick);
                continue;
            }
            // A *barrier* is a command that runs alone on its connection, such as `ACL SETUSER` or
            // `CONFIG SET`. It may change the permissions and limits that apply to the next request, so that
            // request is not even parsed yet.
            if !buffer.is_empty() && self.pipeline.has_barrier() {
                self.waiting_for = Some(WaitingFor::Commands);
                break;
            }
            let parsed = match self.parsed_request_bytes.take() {
                Some(consumed) => Ok(Parsed::Request { consumed }),
                None => parser.parse(&buffer, &self.request_limits(tick.config)),
            };
            match parsed {
                Ok(Parsed::Request { consumed }) if consumed >= LARGE_REQUEST_BYTES => {
                    self.large_request = Some(buffer.split_to(consumed).freeze());
                    if buffer.len() <= consumed {
                        // Copy the remainder, so that it does not keep the large request's allocation alive.
                        buffer = BytesMut::from(&buffer[..]);
                    }
                }
                Ok(Parsed::Request { consumed }) => match self.dispatch_monitored(parser.args(&buffer), tick)
                {
                    Dispatch::Handled => {
                        buffer.advance(consumed);
                        self.prefetch_keys(&buffer, tick);
                    }
                    Dispatch::MustWait => {
                        self.parsed_request_bytes = Some(consumed);
                        self.waiting_for.get_or_insert(WaitingFor::Commands);
                    }
                },
                Ok(Parsed::Empty { consumed }) => buffer.advance(consumed),
                Ok(Parsed::Incomplete { missing_bytes }) => {
                    self.missing_bytes = missing_bytes;
                    self.spill_argument(&mut parser, &mut buffer, tick);
                    break;
                }
                Err(error) => self.close_with_error(&error),
            }
        }
        self.parser = parser;
        self.buffer = buffer;
        self.release_input(tick.now.mono);
        self.report_queued_subscription(tick.now.mono);
        // Start the read-modify-writes and transactions that the loop has collected for batching.
        self.submit_chains(tick);
        self.submit_transactions();
    }

    /// If the latest command is a read, the buffered requests in `input` are usually reads too. This
    /// function prefetches the row cache entries of their keys into the CPU cache, so that the memory
    /// accesses run in parallel. It guesses that each request's first argument is a key in the selected
    /// database. A wrong guess is harmless.
    fn prefetch_keys(&mut self, input: &[u8], tick: &Tick<'_>) {
        self.prefetched_requests = self.prefetched_requests.saturating_sub(1);
        if self.prefetched_requests > 0 || input.is_empty() || !self.pipeline.last_command_is_read() {
            return;
        }
        let (mut parser, mut input) = (Parser::new(), input.get(..PREFETCH_BYTES_MAX).unwrap_or(input));
        let mut hashes = [0; PREFETCH_KEYS_MAX];
        for hash in &mut hashes {
            let Ok(Parsed::Request { consumed }) = parser.parse(input, &Limits::DEFAULT) else { break };
            *hash = KeyRef::new(self.settings.db, parser.args(input).arg(1)).hash64();
            input = input.get(consumed..).unwrap_or_default();
            self.prefetched_requests += 1;
        }
        tick.node.store.prefetch(hashes.into_iter().take(self.prefetched_requests));
    }

    /// Dispatches the large `request`, which `parser` has just parsed, unless the queues to peers are full.
    fn dispatch_large(&mut self, request: Bytes, parser: &Parser, tick: &mut Tick<'_>) {
        if !tick.shell.outboxes.has_capacity(tick.now.mono, true) {
            self.waiting_for = Some(WaitingFor::Backpressure);
        } else {
            // Let messages to peers refer to the request's buffer instead of copying from it.
            tick.shell.outboxes.shared_buffers.register(request.clone());
            if let Dispatch::MustWait = self.dispatch_monitored(parser.args(&request), tick) {
                self.waiting_for.get_or_insert(WaitingFor::Commands);
            }
            tick.shell.outboxes.shared_buffers.register(Bytes::new());
        }
        self.large_request = self.waiting_for.map(|_| request);
    }

    fn close_with_error(&mut self, error: &ProtocolError) {
        self.is_closing = true;
        if *error == ProtocolError::Http {
            if self.connections.http_warning_limiter.borrow_mut().allow() {
                tracing::warn!(client = %self.entry.address, "closing a client: {HTTP_WARNING}");
            }
            return;
        }
        self.write_immediate(|writer| writer.error(&error.to_string()));
    }

    /// Starts one request or replies to it at once, unless it must wait.
    pub(super) fn dispatch(&mut self, args: Args<'_>, tick: &mut Tick<'_>) -> Dispatch {
        debug_assert!(!self.pipeline.has_barrier());
        let command = match table::resolve(args) {
            Ok(command) => command,
            Err(_) if is_http_keyword(args.arg(0)) => {
                self.close_with_error(&ProtocolError::Http);
                return Dispatch::Handled;
            }
            Err(error) => {
                if table::lookup(args.arg(0)).is_some_and(|command| command.is(ServerCommand::Exec)) {
                    // A malformed EXEC still ends the MULTI block.
                    (self.settings.multi, self.settings.watched_count) = (None, 0);
                }
                return self.reject_request(&error);
            }
        };
        if self.is_changing_subscriptions() && !command.has(Traits::CHANGES_SUBSCRIPTIONS) {
            return Dispatch::MustWait;
        }
        if let Some(error) = self.admission_error(command, args, tick) {
            return self.reject_command(command, &error);
        }
        if self.settings.resp == Resp::Two
            && self.settings.is_subscriber()
            && !command.has(Traits::ALLOWED_WHILE_SUBSCRIBED)
        {
            let text = format!("ERR Can't execute '{}': {SUBSCRIBER_MODE_ERROR}", command.name);
            return self.reject_command(command, &Reply::error(text));
        }
        if !tick.core.has_ring() && handlers::runs_as_task(command) && !command.flags.contains(Flags::LOADING)
        {
            let text = format!(
                "UNAVAILABLE the cluster is still bootstrapping: {}",
                tick.node.control_status.load().bootstrap_wait_reason
            );
            return self.reject_command(command, &Reply::error(text));
        }
        if self.settings.multi.is_some() && !command.has(Traits::SKIPS_MULTI_QUEUE) {
            return self.queue(command, args, tick);
        }
        let is_write = || {
            command.flags.contains(Flags::WRITE) || command.runs_script() || command.is(ServerCommand::Exec)
        };
        let shared = &self.connections.shared;
        if shared.backups.are_writes_paused(tick.now.mono) && is_write()
            || shared.client_pause.delays(tick.now.mono, || is_write() || command.has(Traits::PUBLISHES))
                && !command.is(ServerCommand::ClientUnpause)
            || tick.core.is_write_paused(tick.now.mono, || self.written_key_hashes(command, args))
        {
            self.mark_active(tick);
            self.waiting_for = Some(WaitingFor::Backpressure);
            return Dispatch::MustWait;
        }
        // A write that can wake another client, such as `LPUSH`, waits for earlier writes.
        if command.has(Traits::SIGNALS)
            && !self.pipeline.may_signal(command, KeyRef::new(self.settings.db, args.arg(1)).hash64())
        {
            return Dispatch::MustWait;
        }
        let env = KeyEnv { now: tick.now.wall, string_bytes_max: tick.config.proto_max_bulk_len as u64 };
        let request = |db| KeyRequest { command, args, key: KeyRef::new(db, args.arg(1)) };
        match ExecutionPlan::of(command, args, &env, tick.config.notify_keyspace_events) {
            // With client tracking, the command runs in a task, which registers the keys that it reads.
            _ if self.settings.tracking.is_some() => self.start_handler(command, args, tick),
            Ok(ExecutionPlan::Operation(operation)) => {
                self.start_operation(request(self.settings.db), operation, tick)
            }
            Ok(ExecutionPlan::Collection) => self.start_on_collection(request(self.settings.db), tick),
            Ok(ExecutionPlan::Transaction) => self.start_transaction(command, args, tick),
            Ok(ExecutionPlan::Handler) => match command.server_command() {
                Some(ServerCommand::Exec) if self.is_exec_forwardable() => {
                    self.start_transaction(command, args, tick)
                }
                Some(ServerCommand::Publish) => self.publish(command, args, SubscriptionKind::Channel, tick),
                Some(ServerCommand::Spublish) => self.publish(command, args, SubscriptionKind::Shard, tick),
                _ => self.start_handler(command, args, tick),
            },
            Err(error) => self.reply_now(command, args, &error.into(), tick),
        }
    }

    /// The hashes of the keys that `command` names, if it may write. For `EXEC`, those of the queued commands.
    #[cold]
    fn written_key_hashes(&self, command: &CommandSpec, args: Args<'_>) -> Vec<u64> {
        if command.is(ServerCommand::Exec) {
            let queued = self.queue.transaction.commands().iter();
            return queued
                .flat_map(|(command, args)| self.written_key_hashes(command, args.args()))
                .collect();
        }
        let may_write = command.flags.contains(Flags::WRITE)
            || command.runs_script() && !command.flags.contains(Flags::READONLY);
        let keys = command.keys(args).filter(|_| may_write);
        keys.map(|(index, _)| KeyRef::new(self.settings.db, args.arg(index)).hash64()).collect()
    }

    /// Publishes a message. Spawns a task only if the message cannot be
    /// [published immediately](channels::try_publish).
    fn publish(
        &mut self,
        command: &'static CommandSpec,
        args: Args<'_>,
        kind: SubscriptionKind,
        tick: &mut Tick<'_>,
    ) -> Dispatch {
        let (shared, now) = (&self.connections.shared, tick.now.mono);
        let received_at = *self.first_publish_at.get_or_insert(now);
        if self.pipeline.in_flight() == 0
            && !shared.queued_subscriptions.must_wait(self.settings.id, now, now)
            && let Some(count) =
                channels::try_publish(tick, shared, (kind, args.arg(1)), args.arg(2), received_at)
        {
            return self.reply_now(command, args, &gyre_commands::args::number(count), tick);
        }
        self.start_task(command, args, tick)
    }

    /// Ends the MULTI block, if one is open, and returns its state and its transaction.
    fn end_multi(&mut self) -> Option<(MultiState, Transaction)> {
        let multi = self.settings.multi.take()?;
        let MultiQueue { mut transaction, watched, .. } = std::mem::take(&mut self.queue);
        (transaction.is_exec, transaction.watched, self.settings.watched_count) = (true, watched, 0);
        self.entry.publish_settings(&self.settings);
        Some((multi, transaction))
    }

    /// Runs the handler of `command`, at once or in a task.
    fn start_handler(
        &mut self,
        command: &'static CommandSpec,
        args: Args<'_>,
        tick: &mut Tick<'_>,
    ) -> Dispatch {
        match command.server_command().map(handlers::server_handler) {
            Some(ServerHandler::Immediate(_)) if !self.may_run_immediately(command) => Dispatch::MustWait,
            Some(ServerHandler::Immediate(run)) => self.run_immediately(command, run, args, tick),
            Some(ServerHandler::Subscription(change)) => {
                self.change_subscriptions(command, args, change, tick)
            }
            None if matches!(command.handler, Handler::Subcommands) => {
                self.reject_request(&table::wrong_arity(command))
            }
            _ => self.start_task(command, args, tick),
        }
    }

    /// Whether `command`, which has an immediate handler, may run now. It normally waits for all earlier
    /// commands, because it might change settings that they use, or read the slow log before they are logged.
    /// A command that affects only its connection need not wait for single-key commands, which use a copy of
    /// the settings. But it waits for a transaction, which reads and may change the settings as it runs.
    /// `MULTI` never waits, so that pipelined transactions can be batched.
    fn may_run_immediately(&self, command: &CommandSpec) -> bool {
        let access = if command.is_connection_local() { Access::Read } else { Access::Barrier };
        command.is(ServerCommand::Multi) || self.pipeline.may_start(0, access)
    }

    /// Rejects a known command that this client may not run now.
    fn reject_command(&mut self, command: &CommandSpec, error: &Reply) -> Dispatch {
        self.connections.metrics.count_rejected(command);
        self.reject_request(error)
    }

    /// Queues a command for EXEC.
    fn queue(&mut self, command: &'static CommandSpec, args: Args<'_>, tick: &Tick<'_>) -> Dispatch {
        let Some(multi) = &mut self.settings.multi else { return Dispatch::Handled };
        if let Err(text) = multi.add(command, args, tick.config.client_query_buffer_limit) {
            return self.reject_command(command, &Reply::error(text));
        }
        let arguments = self.take_arguments(args);
        self.queue.transaction.push(command, arguments);
        self.reply_unless_suppressed(|writer| writer.simple("QUEUED"))
    }

    fn reject_request(&mut self, error: &Reply) -> Dispatch {
        if let Reply::Error(text) = error {
            self.settings.abort_multi();
            self.connections.shared.metrics.count_error(text);
        }
        self.reply_unless_suppressed(|writer| error.write(writer))
    }

    fn run_immediately(
        &mut self,
        command: &'static CommandSpec,
        run: fn(&mut SyncCommandContext<'_>, Args<'_>) -> CommandResult,
        args: Args<'_>,
        tick: &mut Tick<'_>,
    ) -> Dispatch {
        if self.settings.reply_mode == ReplyMode::SkipNext {
            self.settings.reply_mode = ReplyMode::SkipCurrent;
        }
        if let Some(tracking) = &mut self.settings.tracking
            && !command.has(Traits::KEEPS_CACHING_OVERRIDE)
        {
            // An earlier `CLIENT CACHING` applies only to this command, so clear it for later commands.
            tracking.caching_override = None;
        }
        // Restart the idle timer first: if the command is RESET (a logout), the login timeout starts now.
        self.mark_active(tick);
        let (was_subscriber, earlier_user_id) = (self.settings.is_subscriber(), self.settings.user.id);
        let mut cx = SyncCommandContext {
            settings: &mut self.settings,
            node: tick.node,
            shared: &self.connections.shared,
            client: &self.entry,
            now: tick.now,
        };
        let started_at = tick.worker.now().mono;
        let reply = run(&mut cx, args).unwrap_or_else(Reply::from);
        if was_subscriber && !self.settings.is_subscriber() {
            // Only RESET ends a client's subscriptions in this way.
            let handle = tracking::client_handle(tick.worker.index, self.index, self.settings.id);
            channels::unsubscribe_all(tick, &self.connections.shared, handle);
        }
        // Handlers such as `DISCARD` and `UNWATCH` change only the settings, so update the queue to match.
        if self.settings.multi.is_none_or(|multi| multi.command_count == 0) {
            self.queue.transaction = Transaction::default();
        }
        if self.settings.watched_count == 0 {
            (self.queue.watched, self.queue.watched_memory, self.queue.watched_names) = Default::default();
        }
        self.entry.publish_settings(&self.settings);
        let duration_us = tick.worker.now().mono.0.saturating_sub(started_at.0);
        self.record_immediate_reply(command, args, &reply, duration_us, tick);
        // The commands `CLIENT REPLY OFF` and `CLIENT REPLY SKIP` get no reply themselves.
        match self.settings.reply_mode {
            ReplyMode::On => self.write_immediate(|writer| reply.write(writer)),
            ReplyMode::SkipCurrent => self.settings.reply_mode = ReplyMode::On,
            ReplyMode::Off | ReplyMode::SkipNext => {}
        }
        self.is_closing |= self.settings.close_after_reply
            || self.settings.user.id != earlier_user_id && !self.may_keep_subscriptions();
        Dispatch::Handled
    }

    /// Replies to a command that has completed without waiting.
    pub(super) fn reply_now(
        &mut self,
        command: &'static CommandSpec,
        args: Args<'_>,
        reply: &Reply,
        tick: &Tick<'_>,
    ) -> Dispatch {
        self.record_immediate_reply(command, args, reply, 0, tick);
        self.reply_unless_suppressed(|writer| reply.write(writer))
    }

    /// Ends a request with the reply that `write` produces, unless `CLIENT REPLY` suppresses that reply.
    fn reply_unless_suppressed(&mut self, write: impl FnOnce(&mut Writer<'_>)) -> Dispatch {
        if !self.settings.take_reply_suppression() {
            self.write_immediate(write);
        }
        Dispatch::Handled
    }

    /// Writes a reply in the session's protocol, after the replies of the commands in flight.
    fn write_immediate(&mut self, write: impl FnOnce(&mut Writer<'_>)) {
        self.pipeline.write_immediate(|out| write(&mut Writer::new(out, self.settings.resp)));
    }

    /// Adds a command to the pipeline and the client's statistics, and returns its sequence number.
    pub(super) fn begin(
        &mut self,
        command: &'static CommandSpec,
        args: Args<'_>,
        key_hash: u64,
        access: Access,
        shape: ReplyShape,
        tick: &mut Tick<'_>,
    ) -> u32 {
        self.mark_command_started(command, tick);
        let is_suppressed = self.settings.take_reply_suppression();
        let sequence = self.pipeline.next_sequence();
        if self.settings.multi.is_some() && command.is(ServerCommand::Exec) {
            // As in Redis, the slow log shows the commands of a transaction instead of its `EXEC`.
            let commands = self.queue.transaction.commands().iter().take(slowlog::EXEC_COMMANDS_MAX);
            commands
                .for_each(|(command, arguments)| self.arguments.push(sequence, command, arguments.args()));
        } else {
            self.arguments.push(sequence, command, args);
        }
        self.pipeline.begin(PendingCommand {
            key_hash,
            access,
            resp: self.settings.resp,
            shape,
            command,
            started_us: tick.now.mono.0,
            is_suppressed,
        })
    }

    /// Resets the idle timer, but only after login, so that failed logins cannot extend the login timeout.
    fn mark_active(&self, tick: &Tick<'_>) {
        if self.settings.auth_state != AuthState::Unauthenticated {
            self.entry.mark_active(tick.now.mono);
        }
    }

    fn mark_command_started(&self, command: &'static CommandSpec, tick: &Tick<'_>) {
        self.mark_active(tick);
        self.entry.last_command_index.store(command.index(), Ordering::Relaxed);
        // Only this worker writes the counter, so it needs no atomic increment.
        let command_count = self.entry.command_count.load(Ordering::Relaxed);
        self.entry.command_count.store(command_count + 1, Ordering::Relaxed);
    }

    /// The ID under which the coordinator reports the outcome of the command with the number `sequence`.
    pub(super) fn tag(&self, sequence: u32) -> Tag {
        command_tag(self.index, sequence)
    }
}

impl Session {
    /// Tries to start a request, and if it starts, reports it to the monitors. A request that has to wait is
    /// reported later, when it finally starts.
    #[inline]
    fn dispatch_monitored(&mut self, args: Args<'_>, tick: &mut Tick<'_>) -> Dispatch {
        let is_monitored = self.connections.shared.monitors.is_active.load(Ordering::Relaxed);
        // Wait for earlier transactions, so that the calls of a script appear before the next request.
        if is_monitored && !self.pipeline.may_start(0, Access::Read) {
            return Dispatch::MustWait;
        }
        let dispatch = self.dispatch(args, tick);
        // A rejected request has not taken its spilled argument.
        self.upload.take_if(|_| matches!(dispatch, Dispatch::Handled));
        if is_monitored && matches!(dispatch, Dispatch::Handled) {
            self.send_to_monitors(args, tick.now.mono);
        }
        dispatch
    }

    /// Adds a line for the command `args` to the buffer of every monitor. As in Redis, unknown, forbidden and
    /// administrative commands are not reported.
    #[cold]
    fn send_to_monitors(&self, args: Args<'_>, now: MonoMicros) {
        let Ok(command) = table::resolve(args) else { return };
        let settings = &self.settings;
        let is_allowed =
            settings.auth_state != AuthState::Unauthenticated && settings.user.check(command, args).is_ok();
        if is_allowed && !command.flags.contains(Flags::ADMIN) {
            let line = format_line(
                wall_us(),
                settings.db,
                self.entry.address,
                &slowlog::LoggedArguments::new(command, args).render(),
            );
            self.connections.shared.monitors.add_line(&line, now);
        }
    }
}
