//! Provides the I/O for transactions, which [`gyre_executor`] schedules: runs their commands, commits their
//! writes, and forwards them to other nodes or workers.
//!
//! A *request* holds consecutive transactions of one client. Requests that commit together form a *batch*,
//! and an *attempt* is one optimistic execution of a batch.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gyre_cluster::coordinator::{CommitRequest, Coordinator, ReadMode, Shell as _};
use gyre_cluster::key::KeyBuf;
use gyre_cluster::level::Level;
use gyre_cluster::message::{Message, RequestId};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::receipt::Receipt;
use gyre_cluster::time::Now;
use gyre_cluster::wire::{Malformed, Reader};
use gyre_commands::{CommandError, CommandResult, CommandSpec, QueryReply, finish_reply};
use gyre_executor::{
    AttemptHost, Destination, Host, REMOTE_KEY_MARKER, Request, Transaction, TransactionFlags, wire,
};
use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::{KeyRef, Record, Store};
use tokio::sync::oneshot;

use crate::client::access::{acl_changed_error, may_select, users_not_loaded_reason};
use crate::client::acl::users::{have_same_rules, is_users_key};
use crate::client::acl::{CommandOrigin, UserId};
use crate::client::acl_refresh::{refresh, refresh_users_on_all_nodes};
use crate::client::context::RunCommand;
use crate::client::rpc_server::RpcRequest;
use crate::client::settings::SessionSettings;
use crate::client::state::{Attempt, AttemptState, CommandContext, Connections, PendingMessage};
use crate::client::{channels, handlers, long_replies, notifications, rpc};
use crate::worker::Worker;
use crate::worker::busy::monitored_read;
use crate::worker::clients::RequestOrigin;

/// The interval between keepalives, which tell a forwarding node that its request is still running.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
const TIMED_OUT: &str =
    "ERR the transaction exceeded script-timeout-ms and was stopped; it has written nothing";

impl AttemptState {
    /// Publishes the pub/sub messages of a committed attempt, in order and at most once. Later transactions
    /// on the same keys wait for this, so a request's remaining messages are dropped after
    /// `script-timeout-ms`.
    async fn publish_messages(&self, cx: &CommandContext) {
        let nodes = self.script_publisher_nodes.take();
        if !nodes.is_empty() {
            Box::pin(rpc::wait_for_subscriptions(cx.worker(), nodes)).await;
        }
        let mut publisher = channels::Publisher::new(cx.worker(), cx.shared());
        for request_messages in self.messages.take().chunk_by(|one, next| one.request_id == next.request_id) {
            let (started_at, timeout) = (Instant::now(), cx.node().config.load().script_timeout());
            for PendingMessage { kind, channel, message, .. } in request_messages {
                if started_at.elapsed() >= timeout {
                    cx.shared().delivery_queues.record_dropped_message();
                } else {
                    let _ = publisher.publish((*kind, channel), message).await;
                }
            }
        }
        // The client's next transaction may publish from another node.
        publisher.confirm().await;
    }
}

/// Runs one command, and publishes its keyspace events.
pub async fn run_command(cx: &CommandContext, command: &CommandSpec, arguments: &OwnedArgs) -> Reply {
    if cx.transaction().is_some_and(|attempt| attempt.is_interrupted()) {
        return CommandError::Cluster(Failure::TransactionAborted).into();
    }
    let execution = async {
        handlers::run(cx, command, arguments).await.unwrap_or_else(|error| {
            // `UNAVAILABLE` tells the client that nothing was written, so the transaction must not commit.
            if let (CommandError::Cluster(_), Some(attempt)) = (&error, cx.transaction()) {
                attempt.abort(error.clone().into());
            }
            error.into()
        })
    };
    notifications::run_and_notify(cx, command, arguments.args(), std::pin::pin!(execution)).await
}

/// Checks the watched keys of `transaction`, and runs its commands in `attempt`, which `cx` belongs to.
async fn run_commands(cx: &CommandContext, attempt: &Attempt, transaction: &Transaction) -> Reply {
    if !attempt.check_watched_keys(cx, &transaction.watched).await {
        return Reply::NullArray;
    }
    for key in &transaction.watched {
        if let Some(query) = key.hidden_row_query(cx.store().flush_version(key.db))
            && Box::pin(rpc::has_hidden_row(cx.worker(), KeyRef::new(key.db, &key.key), query)).await
        {
            return Reply::NullArray;
        }
    }
    let origin = if transaction.is_exec { CommandOrigin::Multi } else { CommandOrigin::TopLevel };
    let mut replies = Vec::new();
    for (command, arguments) in transaction.commands() {
        let reply = match cx.authorize(origin, arguments.args()) {
            Ok(()) => run_command(cx, command, arguments).await,
            Err(denial) if transaction.is_exec => acl_changed_error(denial.denied_part),
            Err(denial) => denial.into_error().into(),
        };
        let fits = attempt.state.footprint.add_value(cx, reply.memory_bytes()).is_ok();
        if !transaction.is_exec || !fits || attempt.is_interrupted() {
            return reply;
        }
        replies.push(reply);
        let now = cx.time().mono;
        if now.since(attempt.started_at().mono)
            >= cx.node().config.load().script_timeout() + attempt.exempt_time()
        {
            attempt.stop_transaction(Reply::error(TIMED_OUT));
            break;
        }
        attempt.yield_if_due(cx, now).await;
    }
    long_replies::assemble(cx, Reply::Array(replies))
}

impl RunCommand for CommandContext {
    fn run_command(&self, command: &CommandSpec, arguments: &OwnedArgs) -> impl Future<Output = Reply> {
        run_command(self, command, arguments)
    }
}

impl AttemptHost for CommandContext {
    type AttemptState = AttemptState;

    async fn finish_reply(&self, reply: QueryReply) -> CommandResult {
        finish_reply(self, reply).await
    }

    fn time(&self) -> Now {
        self.worker().now()
    }

    fn inspect<R>(&self, query: impl FnOnce(&Coordinator) -> R) -> R {
        self.worker().inspect(query)
    }

    fn store(&self) -> &Store {
        &self.node().store
    }

    fn read_replicas(&self, key: KeyRef<'_>, level: Level) -> impl Future<Output = Outcome> {
        self.worker()
            .execute(|core, shell, now, tag| core.read(shell, now, tag, key, ReadMode::Record, level))
    }

    fn repair_replicas(&self, key: KeyRef<'_>) -> impl Future<Output = Outcome> {
        self.worker().execute(|core, shell, now, tag| core.repair_replicas(shell, now, tag, key))
    }

    async fn call(&self, node: NodeId, request: Vec<u8>) -> Option<Vec<u8>> {
        self.worker().wait_for_send_capacity(request.len()).await;
        rpc::call_encoded(self.worker(), node, request).await
    }

    fn yield_now(&self) -> impl Future<Output = ()> {
        tokio::task::yield_now()
    }

    fn run_on_disk_thread(&self, work: Box<dyn FnOnce() + Send>) -> impl Future<Output = ()> {
        // A retry holds the locks of its keys, so other operations may be waiting for it.
        monitored_read(self.worker(), |_| work())
    }

    fn charge_read(&self, state: &AttemptState, key: KeyRef<'_>, record: &Record) -> Result<(), Reply> {
        Ok(state.footprint.add_read(self, key, record)?)
    }

    fn charge_resize(&self, state: &AttemptState, old_bytes: usize, new_bytes: usize) -> Result<(), Reply> {
        state.footprint.remove_values(old_bytes.saturating_sub(new_bytes));
        Ok(state.footprint.add_value(self, new_bytes.saturating_sub(old_bytes))?)
    }
}

impl Host for CommandContext {
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        tokio::task::spawn_local(task);
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    async fn run(&self, attempt: &Rc<Attempt>, request: &Request, transaction: &Transaction) -> Reply {
        let (options, user) = (&request.options, self.restricted_user());
        if transaction.is_exec
            && transaction.flags.contains(TransactionFlags::CONNECTION)
            && let Some(connection) = self.connection()
        {
            // Undo any `SELECT` of an earlier attempt.
            connection.session.borrow_mut().settings.db = options.db;
        }
        if options.needs_select_permission && user.as_ref().is_some_and(|user| !may_select(user, options.db))
        {
            return Reply::error("NOPERM the user may no longer use the selected database");
        }
        let cx = self.within_transaction(Rc::clone(attempt), request, transaction.is_exec);
        let reply = run_commands(&cx, attempt, transaction).await;
        if !have_same_rules(user.as_ref(), self.restricted_user().as_ref()) {
            // The user's ACL rules changed during the transaction. Without a retry, only the commands before
            // the change might be committed.
            attempt.retry();
        }
        reply
    }

    fn commit(&self, commit: CommitRequest) -> impl Future<Output = (Outcome, Option<Receipt>)> {
        let outcome = self.worker().execute(|core, shell, now, tag| core.commit(shell, now, tag, commit));
        self.worker().commit_if_many_rows();
        outcome.with_receipt()
    }

    fn release_retry_locks(&self, retry_id: RequestId) {
        self.worker().step(|tick| tick.core.release_retry_locks(tick.shell, retry_id));
    }

    fn add_receipt(&self, receipt: Receipt) {
        self.add_receipts([receipt]);
    }

    async fn after_commit(&self, attempt: &Attempt, written_keys: &[KeyBuf]) -> Result<(), Reply> {
        attempt.state.reply_cursors.borrow_mut().iter_mut().for_each(|cursor| cursor.id = None);
        // Apply the `FLUSHDB` and `FLUSHALL` commands of the committed transactions.
        let flushes = attempt.write_set.borrow().flushes().to_vec();
        let result = self.store_flushes(&flushes).await;
        if written_keys.iter().any(|key| is_users_key(key.key().db, key.key().key)) {
            refresh_users_on_all_nodes(self).await;
        }
        attempt.state.publish_messages(self).await;
        Ok(result?)
    }

    async fn forward(&self, destination: Destination, request: &Request) -> Vec<Reply> {
        let fail_all = |failure| vec![CommandError::Cluster(failure).into(); request.transactions.len()];
        let encoded = wire::encode_request(request);
        let response = match destination {
            Destination::Node(node) => {
                self.worker().wait_for_send_capacity(encoded.len()).await;
                let outcome = self
                    .worker()
                    .execute(|core, shell, now, tag| core.run_transaction_on(shell, now, tag, node, encoded));
                match outcome.await {
                    Outcome::RpcReplies(mut responses) => responses.pop().map(|(_, response)| response),
                    Outcome::Failed(failure) => return fail_all(failure),
                    other => unreachable!("unexpected outcome of an RPC: {other:?}"),
                }
            }
            Destination::Worker(index) => {
                let (sender, response) = oneshot::channel();
                self.node().on_worker(index, move |worker| {
                    worker.clients().run_transaction(worker, RequestOrigin::Worker(sender), &encoded);
                });
                response.await.ok()
            }
        };
        // A response starts with the receipts for `WAIT` and the changed keys, followed by the replies.
        let decode =
            |response: Vec<u8>| wire::read_replies(&mut Reader::new(self.merge_effects(&response)?), request);
        response.ok_or(Malformed).and_then(decode).unwrap_or_else(|_| {
            // The request may have written rows that no replica is known to hold, so `WAIT` must report 0.
            self.add_receipts((!request.is_read_only()).then_some(Receipt::UNKNOWN));
            fail_all(Failure::Timeout { needed: 1, acked: 0 })
        })
    }

    fn is_awaited(&self, node: NodeId, id: u64) -> impl Future<Output = bool> {
        rpc::is_awaited(self, node, id)
    }
}

impl Connections {
    /// Runs the [`Request`] or [`RpcRequest`] in `bytes`, and sends the response to `origin`, which is the
    /// peer or worker that forwarded it. The response to a malformed request is empty.
    pub(super) fn run_forwarded_request(
        self: Rc<Self>,
        worker: &Rc<Worker>,
        origin: RequestOrigin,
        bytes: &[u8],
    ) {
        let worker = Rc::clone(worker);
        if let Ok(request) = wire::decode_request(bytes) {
            self.forwarded_request_count.update(|count| count + 1);
            let cx =
                CommandContext::without_connection(worker, self, request.options.db, request.options.levels)
                    .with_user(request.options.user.map(UserId));
            tokio::task::spawn_local(async move {
                let (resp, mut response) = (request.options.resp, Vec::with_capacity(TYPICAL_RESPONSE_BYTES));
                let replies =
                    with_keepalives(cx.worker(), &origin, std::pin::pin!(run_forwarded(&cx, request))).await;
                cx.encode_effects(&mut response);
                wire::put_replies(&mut response, &replies, resp);
                respond(cx.worker(), origin, response);
                cx.connections().forwarded_request_count.update(|count| count - 1);
            });
        } else if bytes.starts_with(&[REMOTE_KEY_MARKER]) {
            // A transaction on another node is accessing a large collection that this node stores.
            let levels = SessionSettings::new(0, &worker.node().config.load()).levels;
            let (cx, request) = (CommandContext::without_connection(worker, self, 0, levels), bytes.to_vec());
            tokio::task::spawn_local(async move {
                let response = cx.connections().executor.serve_remote_key(&cx, &request).await;
                respond(cx.worker(), origin, response);
            });
        } else if let Some(rpc) = RpcRequest::decode(bytes) {
            tokio::task::spawn_local(async move { respond(&worker, origin, rpc.run(&worker, &self).await) });
        } else {
            tokio::task::spawn_local(async move { respond(&worker, origin, Vec::new()) });
        }
    }
}

/// An initial buffer capacity that is enough for the responses to most forwarded requests.
const TYPICAL_RESPONSE_BYTES: usize = 256;

fn respond(worker: &Rc<Worker>, origin: RequestOrigin, response: Vec<u8>) {
    match origin {
        RequestOrigin::Peer { link, request } => {
            worker.step(|tick| tick.shell.respond(link, &Message::RpcReply { request, bytes: &response }));
        }
        // The client may have disconnected.
        RequestOrigin::Worker(sender) => drop(sender.send(response)),
    }
}

/// Runs a forwarded request. If this node does not know the request's ACL user, it first reloads the ACL
/// users, because the user may have been created only just now.
async fn run_forwarded(cx: &CommandContext, request: Request) -> Vec<Reply> {
    // A stopping node declines the requests of other nodes, which then run them themselves.
    if request.forwarded_by.is_some() && cx.node().is_stopping.load(Ordering::Acquire) {
        return Vec::new();
    }
    let users = &cx.shared().users;
    if cx.user().is_some_and(|user| !users.contains(user)) && !Box::pin(refresh(cx.worker(), users)).await {
        let error = Reply::error(format!("UNAVAILABLE {}", users_not_loaded_reason(cx.node())));
        // Decline the request of another node, which knows the user and can run the request itself.
        return Vec::from_iter(request.forwarded_by.is_none().then_some(error));
    }
    cx.connections().executor.serve(cx, request).await
}

/// Waits for `execution`, and periodically tells a forwarding node that its request is still in progress.
async fn with_keepalives<T>(
    worker: &Rc<Worker>,
    origin: &RequestOrigin,
    mut execution: impl Future<Output = T> + Unpin,
) -> T {
    let RequestOrigin::Peer { link, request } = *origin else { return execution.await };
    loop {
        match tokio::time::timeout(KEEPALIVE_INTERVAL, &mut execution).await {
            Ok(result) => return result,
            Err(_) => worker.step(|tick| tick.shell.respond(link, &Message::InProgress { request })),
        }
    }
}
