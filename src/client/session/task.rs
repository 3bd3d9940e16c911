//! Starts the commands that run in async tasks: transactions, and commands that consist of several
//! operations.
//!
//! Consecutive pipelined transactions are collected in the session's *open request*, and are passed to the
//! executor together so that they can share a commit.

use std::rc::Rc;
use std::time::Duration;

use gyre_commands::{CommandSpec, Flags, ServerCommand};
use gyre_executor::{Request, Transaction, TransactionFlags, needs_transaction};
use gyre_protocol::{Args, Reply};
use smallvec::SmallVec;

use super::Dispatch;
use crate::client::commands::pubsub::{self, SubscriptionChange};
use crate::client::long_replies::send_if_deferred;
use crate::client::pipeline::Access;
use crate::client::render::ReplyShape;
use crate::client::state::{CommandContext, OpenRequest, Session};
use crate::client::submit::{submit, submit_one};
use crate::client::{handlers, transaction};
use crate::worker::Tick;

/// The interval at which pipelined transactions check whether the client has read enough of its earlier
/// replies.
const OUTPUT_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// An [`OpenRequest`] accepts no further transaction once its arguments take this much memory.
const REQUEST_BYTES_MAX: usize = 64 << 10;

impl Session {
    /// Whether an `EXEC` would now start a transaction that can run on another node: the `MULTI` block is
    /// valid, and no queued command needs the connection's state, as `SELECT` does.
    pub(super) fn is_exec_forwardable(&self) -> bool {
        self.settings.multi.is_some_and(|multi| !multi.is_aborted)
            && !self.queue.transaction.flags.contains(TransactionFlags::CONNECTION)
    }

    /// Adds `command`, or the queued commands if it is `EXEC`, to the [`OpenRequest`] as one transaction.
    pub(super) fn start_transaction(
        &mut self,
        command: &'static CommandSpec,
        args: Args<'_>,
        tick: &mut Tick<'_>,
    ) -> Dispatch {
        let (options, in_flight) = (self.settings.client_options(tick.node), self.pipeline.in_flight());
        // If `in_flight` has changed, another command has started since the last transaction was added.
        let may_extend = |open: &OpenRequest| {
            open.in_flight == in_flight && open.request.options == options && open.bytes < REQUEST_BYTES_MAX
        };
        if !self.open_request.as_ref().is_some_and(may_extend) {
            self.submit_transactions();
        }
        let (key_hash, access) = match Access::of(command, args, options.db) {
            (_, Access::Barrier) => (0, Access::Transaction),
            single_key => single_key,
        };
        let first_sequence = self.open_request.as_ref().and_then(|open| open.sequences.first().copied());
        if !self.pipeline.may_join(first_sequence.unwrap_or(self.pipeline.next_sequence()), key_hash, access)
        {
            return Dispatch::MustWait;
        }
        let sequence = self.begin(command, args, key_hash, access, ReplyShape::Transaction, tick);
        let transaction = if command.is(ServerCommand::Exec) {
            self.end_multi().expect("the plan has checked that MULTI is open").1
        } else {
            Transaction::of(command, self.take_arguments(args))
        };
        if self.open_request.is_none() {
            self.open_request = Some(OpenRequest {
                cx: CommandContext::new(tick.worker, self, false),
                request: Request::new(rand::random(), options, []),
                sequences: SmallVec::new(),
                bytes: 0,
                in_flight,
            });
        }
        let open = self.open_request.as_mut().expect("a request is open");
        open.in_flight += 1;
        open.bytes += transaction.memory_bytes();
        open.sequences.push(sequence);
        open.request.transactions.push(Rc::new(transaction));
        Dispatch::Handled
    }

    /// Passes the open request, if any, to the executor.
    pub(super) fn submit_transactions(&mut self) {
        let Some(OpenRequest { cx, request, sequences, .. }) = self.open_request.take() else { return };
        let permit = Rc::clone(&self.permit);
        tokio::task::spawn_local(async move {
            let deliver = async |indexes: &[usize], replies: Vec<Reply>| {
                let mut replies =
                    indexes.iter().filter_map(|&index| sequences.get(index).copied()).zip(replies).peekable();
                while replies.peek().is_some() {
                    cx.complete_all(std::iter::from_fn(|| {
                        replies.next_if(|(_, reply)| !matches!(reply, Reply::Deferred { .. }))
                    }));
                    if let Some((sequence, reply)) = replies.next() {
                        cx.complete(sequence, &send_if_deferred(&cx, sequence, reply).await);
                    }
                }
                // Backpressure: the transactions that must follow these start only when this closure returns.
                while indexes.len() < sequences.len()
                    && cx
                        .connection()
                        .is_some_and(|connection| connection.session.borrow().pipeline.is_output_full())
                {
                    Box::pin(tokio::time::sleep(OUTPUT_POLL_INTERVAL)).await;
                }
            };
            submit(&cx, &request, deliver).await;
            drop(permit);
        });
    }

    /// Applies `change`, and spawns a task that replies once other nodes have confirmed it.
    ///
    /// Many clients publish without waiting for that reply, so the change takes effect as early as possible.
    /// It waits only for commands that run alone or publish keyspace events, whose messages it must not affect.
    pub(super) fn change_subscriptions(
        &mut self,
        command: &'static CommandSpec,
        args: Args<'_>,
        change: SubscriptionChange,
        tick: &mut Tick<'_>,
    ) -> Dispatch {
        let has_events =
            |earlier: &CommandSpec| earlier.enabled_events(tick.config.notify_keyspace_events).is_some();
        if !self.pipeline.may_start(0, Access::Read) || self.pipeline.commands_in_flight().any(has_events) {
            return Dispatch::MustWait;
        }
        let confirmation = pubsub::change_subscriptions(self, tick, (command, args), change);
        let sequence = self.begin(command, args, 0, Access::Read, ReplyShape::Custom, tick);
        // Subscription changes are confirmed even if `CLIENT REPLY` has turned replies off.
        self.pipeline.force_reply();
        self.pipeline.expect_reply_bytes(args.bytes());
        self.last_subscription_change = Some(sequence);
        if let Some(tracking) = &mut self.settings.tracking {
            // An earlier `CLIENT CACHING` applies only to this command.
            tracking.caching_override = None;
        }
        let cx = CommandContext::new(tick.worker, self, false);
        let permit = Rc::clone(&self.permit);
        tokio::task::spawn_local(async move {
            cx.complete(sequence, &confirmation.await);
            drop(permit);
        });
        Dispatch::Handled
    }

    /// Spawns a task that runs `command`, unless it must wait for earlier commands.
    pub(super) fn start_task(
        &mut self,
        command: &'static CommandSpec,
        args: Args<'_>,
        tick: &mut Tick<'_>,
    ) -> Dispatch {
        let (key_hash, access) = Access::of(command, args, self.settings.db);
        if !self.pipeline.may_start(key_hash, access) {
            return Dispatch::MustWait;
        }
        let sequence = self.begin(command, args, key_hash, access, ReplyShape::Custom, tick);
        if command.is(ServerCommand::ClientTracking) {
            self.last_subscription_change = Some(sequence);
        }
        if command.is(ServerCommand::Exec) {
            self.running_exec = self.end_multi();
        }
        let is_transaction = needs_transaction(command, args, tick.config.notify_keyspace_events);
        let tracking = self.settings.tracking.as_mut();
        let is_reply_cached =
            tracking.is_some_and(|tracking| tracking.record_if_reply_is_cached(command, sequence));
        let cx = CommandContext {
            accepts_deferred_reply: true,
            ..CommandContext::new(tick.worker, self, is_reply_cached)
        };
        let cx = if command.collection_command().is_some() { cx.replying_to(self, sequence) } else { cx };
        let (arguments, permit) = (self.take_arguments(args), Rc::clone(&self.permit));
        tokio::task::spawn_local(async move {
            let reply = if command.flags.contains(Flags::BLOCKING) {
                // A blocking command starts a transaction for each attempt that needs one.
                handlers::run(&cx, command, &arguments).await.unwrap_or_else(Reply::from)
            } else if is_transaction {
                Box::pin(submit_one(&cx, Transaction::of(command, arguments))).await
            } else {
                transaction::run_command(&cx, command, &arguments).await
            };
            cx.complete(sequence, &send_if_deferred(&cx, sequence, reply).await);
            drop(permit);
        });
        Dispatch::Handled
    }
}
