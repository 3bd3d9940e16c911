//! Starts the commands that run as async tasks, because they may wait for replicas.

use std::rc::Rc;

use gyre_commands::{Flags, ServerCommand};
use gyre_protocol::{Args, Reply};

use super::{Dispatch, Session};
use crate::client::commands::CommandContext;
use crate::client::handlers;
use crate::client::notifications;
use crate::client::pipeline::Access;
use crate::client::render::ReplyShape;
use crate::client::table::{CommandSpec, Traits};
use crate::client::transaction_request::{self, TransactionRequest};
use crate::worker::Tick;

impl Session {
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
        self.is_changing_subscriptions =
            command.has(Traits::CHANGES_SUBSCRIPTIONS) || command.is(ServerCommand::ClientTracking);
        if command.has(Traits::CHANGES_SUBSCRIPTIONS) {
            self.pipeline.force_reply();
            self.connections.queued_subscription_changes.update(|count| count + 1);
        }
        if command.is(ServerCommand::Exec) {
            self.running_exec =
                self.settings.multi.take().map(|multi| (multi, std::mem::take(&mut self.queue)));
        }
        let (arguments, resp) = (args.to_owned(), self.settings.resp);
        // A blocking command starts a transaction for each attempt that needs one.
        let is_blocking = command.flags.contains(Flags::BLOCKING);
        let needs_transaction = !is_blocking
            && transaction_request::needs_transaction(command, args, tick.config.notify_keyspace_events);
        let is_reply_cached = self
            .settings
            .tracking
            .as_mut()
            .is_some_and(|tracking| tracking.record_if_reply_is_cached(command, sequence));
        let (worker, connections) = (Rc::clone(tick.worker), Rc::clone(&self.connections));
        let cx = CommandContext::new(worker, connections, self.index, &self.settings, is_reply_cached);
        let permit = Rc::clone(&self.permit);
        tokio::task::spawn_local(async move {
            let _permit = permit;
            if command.has(Traits::CHANGES_SUBSCRIPTIONS) {
                cx.connections().queued_subscription_changes.update(|count| count - 1);
            }
            if !needs_transaction {
                let execution =
                    async { handlers::run(&cx, command, &arguments).await.unwrap_or_else(Reply::from) };
                let reply = if is_blocking {
                    execution.await
                } else {
                    notifications::run_and_notify(&cx, command, arguments.args(), std::pin::pin!(execution))
                        .await
                };
                return cx.complete(sequence, &reply);
            }
            let txn = Rc::new(TransactionRequest::for_command(&cx, resp, arguments));
            let reply = Box::pin(txn.submit(&cx)).await;
            cx.complete(sequence, &reply);
        });
        Dispatch::Handled
    }
}
