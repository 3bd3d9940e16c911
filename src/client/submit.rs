//! Submits a client's transactions to the executor, and stops their scripts if the client disconnects.

use std::cell::RefCell;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use gyre_commands::Traits;
use gyre_executor::{Request, Transaction, TransactionFlags};
use gyre_protocol::Reply;

use crate::client::script_state::running::SLOW_AFTER;
use crate::client::scripts::ScriptRequest;
use crate::client::state::CommandContext;

/// While a transaction that contains scripts is running, the node checks at this interval whether the client
/// has disconnected. The checks begin once the transaction has run for [`SLOW_AFTER`].
const CLIENT_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Runs the transactions in `request` for the client of `cx`, using [`gyre_executor::Executor::submit`].
/// Whenever some have finished, invalidates their changed keys in the caches of this node's clients, and then
/// calls `deliver` with their indexes in `request` and their replies.
pub async fn submit(cx: &CommandContext, request: &Request, deliver: impl AsyncFn(&[usize], Vec<Reply>)) {
    wait_for_subscriptions(cx, request).await;
    let deliver = async |indexes: &[usize], replies| {
        cx.invalidate_changed_keys().await;
        deliver(indexes, replies).await;
    };
    tokio::select! {
        biased;
        () = cx.connections().executor.submit(cx, request, deliver) => {}
        never = stop_when_abandoned(cx, request) => match never {},
    }
}

/// If `request` may publish messages or keyspace events, waits for the subscriptions that have reached this
/// node before it.
async fn wait_for_subscriptions(cx: &CommandContext, request: &Request) {
    let (node, queued) = (cx.node(), &cx.shared().queued_subscriptions);
    let enabled_events = node.config.load().notify_keyspace_events;
    let (mut publishes, mut has_script) = (false, false);
    for (command, _) in request.transactions.iter().flat_map(|transaction| transaction.commands()) {
        publishes |= command.has(Traits::PUBLISHES) || command.enabled_events(enabled_events).is_some();
        has_script |= command.runs_script();
    }
    // Most scripts publish nothing, so the workers of this node are woken only if a script calls `PUBLISH`. Its
    // calls may also cause events.
    if publishes || has_script && enabled_events.has_command_events() {
        Box::pin(queued.wait_for_unread_input(node, node.now().mono)).await;
    }
    if publishes || has_script {
        queued.wait(node, cx.client_id).await;
        queued.wait_for_confirmations(node).await;
    }
}

/// Runs one `transaction` for the client of `cx`, and returns its reply.
pub async fn submit_one(cx: &CommandContext, mut transaction: Transaction) -> Reply {
    if cx.is_result_cached() {
        // Run on the client's own worker, so that the reads are tracked for its client-side cache.
        transaction.flags |= TransactionFlags::CONNECTION;
    }
    let (request, reply) =
        (Request::new(rand::random(), cx.client_options(), [Rc::new(transaction)]), RefCell::new(None));
    submit(cx, &request, async |_, mut replies| *reply.borrow_mut() = replies.pop()).await;
    reply.into_inner().expect("every transaction gets a reply")
}

/// Watches for a disconnect of the client of `cx` while `txn` runs. Once the client has disconnected, this
/// function stops those of the transaction's scripts that have run for at least [`SLOW_AFTER`], on whichever
/// node they are running. The future never completes, so the caller must drop it when the transaction ends.
async fn stop_when_abandoned(cx: &CommandContext, txn: &Request) -> Infallible {
    if txn
        .transactions
        .iter()
        .flat_map(|transaction| transaction.commands())
        .any(|(command, _)| command.runs_script())
    {
        tokio::time::sleep(SLOW_AFTER).await;
        Box::pin(watch_client(cx, txn.id)).await;
    }
    std::future::pending().await
}

/// Waits until the client has disconnected, and then keeps asking all nodes to stop the scripts of the
/// transaction `request_id`.
async fn watch_client(cx: &CommandContext, request_id: u64) {
    // This guard keeps the connection reading from its socket, because only a read detects a disconnect.
    let disconnect_watch = cx.connection().map(|connection| connection.watch_for_disconnect());
    while cx.connection().is_some_and(|connection| !connection.has_disconnected()) {
        tokio::time::sleep(CLIENT_CHECK_INTERVAL).await;
    }
    drop(disconnect_watch);
    loop {
        // Send the request repeatedly, because the transaction may not have started its script yet, or may
        // run another script next.
        ScriptRequest::KillAbandoned { request_id }.broadcast(cx).await;
        tokio::time::sleep(CLIENT_CHECK_INTERVAL).await;
    }
}
