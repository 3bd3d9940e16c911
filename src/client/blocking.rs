//! Suspends blocking commands, such as `BLPOP`, until they can be served.
//!
//! A command first runs in its non-blocking form. If that finds nothing, the client joins a wait queue on the
//! primary of each key ([`crate::worker::wait_queues`]), and retries when it is woken. Commands in a
//! transaction never block.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select_all;
use gyre_commands::environment::{Environment, TryServe, Wait};
use gyre_commands::error::ErrorCode;
use gyre_commands::footprint::Footprint;
use gyre_commands::stream::NEWEST_ENTRY;
use gyre_commands::{CommandError, Flags, Keyspace, table};
use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::ElementKind;
use tokio::time::Instant;

use crate::client::acl::{CommandOrigin, Denial};
use crate::client::registry::UnblockReason;
use crate::client::rpc;
use crate::client::state::{CommandContext, Connection};
use crate::worker::wait_queues::WaitCondition;

/// The delay before a retry after an `UNAVAILABLE` error.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A timeout of this length or more is treated as unlimited, because adding it to the current time could
/// overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(1 << 32);

/// The bytes that are charged to the node's memory budget for waiting on one key, excluding the key's name.
/// This is half the actual size, because `Footprint::add_values` charges each byte twice.
const WAIT_BYTES_PER_KEY: usize = 1_280;

/// The reply of a blocked command that `CLIENT UNBLOCK … ERROR` has ended.
const UNBLOCKED: CommandError = CommandError::text("UNBLOCKED client unblocked via CLIENT UNBLOCK");

/// Marks the client as blocked until the returned future completes or is dropped. The future completes after
/// `CLIENT UNBLOCK`, or when the client disconnects, in which case it closes the connection.
///
/// # Errors
/// Fails with `UNBLOCKED` after `CLIENT UNBLOCK … ERROR`.
pub fn block(cx: &CommandContext, connection: &Connection) -> impl Future<Output = Result<(), CommandError>> {
    let counted = cx.shared().count_blocked_client();
    let unblocked = connection.session.borrow().entry.mark_blocked();
    // Keep reading from the socket while the client is blocked, because only a read detects a disconnect.
    connection.wake_reader();
    async move {
        let _counted = counted;
        let reason =
            if connection.has_disconnected() { Ok(UnblockReason::Disconnected) } else { unblocked.await };
        match reason {
            Ok(UnblockReason::Error) => return Err(UNBLOCKED),
            Ok(UnblockReason::Disconnected) => connection.session.borrow_mut().start_closing(),
            _ => {}
        }
        Ok(())
    }
}

/// Makes one attempt to serve `request` without blocking, and returns `None` if there is nothing to read. If
/// the command [needs a transaction](gyre_executor::needs_transaction), submits `request` to the executor.
/// The command's handler then runs again inside the transaction, and calls `attempt` there.
pub async fn try_once(
    cx: &CommandContext,
    request: &OwnedArgs,
    attempt: TryServe<'_>,
) -> Result<Option<Reply>, CommandError> {
    let (args, enabled_events) = (request.args(), cx.node().config.load().notify_keyspace_events);
    let needs_transaction = |command| gyre_executor::needs_transaction(command, args, enabled_events);
    if cx.transaction().is_some() || !table::resolve(args).is_ok_and(needs_transaction) {
        return attempt().await;
    }
    let reply = cx.run_as_transaction(request).await;
    Ok(Some(reply).filter(|reply| !matches!(reply, Reply::Null | Reply::NullArray)))
}

/// Runs `attempt` until it returns a reply. Between attempts, waits until one of `keys` holds a collection of
/// `kind` or, for streams, until the newest entry of one of the streams changes. Returns `None` after
/// `timeout`.
///
/// # Errors
/// Fails with `OOM` if waiting for all `keys` would exceed the memory budget.
/// Fails if `attempt` fails. Fails with `UNBLOCKED` if another client ends the wait with
/// `CLIENT UNBLOCK … ERROR`. Fails with `NOPERM` if the user loses the permission to run `request`, which is
/// the blocking command.
pub async fn wait(
    cx: &CommandContext,
    request: &OwnedArgs,
    Wait { keys, kind, timeout }: Wait<'_>,
    attempt: TryServe<'_>,
) -> Result<Option<Reply>, CommandError> {
    let footprint = Footprint::default();
    if cx.transaction().is_none() {
        footprint.add_values(cx, keys.iter().map(|key| WAIT_BYTES_PER_KEY + key.len()).sum())?;
    }
    // This timestamp determines the client's position in the wait queues, and stays the same across retries.
    let waiting_since = cx.node().clock.mark(cx.now());
    if let Some(reply) = try_once(cx, request, attempt).await? {
        return Ok(Some(reply));
    }
    let Some(connection) = cx.connection().filter(|_| cx.transaction().is_none()) else { return Ok(None) };
    let deadline = timeout.filter(|timeout| *timeout < TIMEOUT_MAX).map(|timeout| Instant::now() + timeout);
    let mut unblocked = pin!(block(cx, &connection));
    let attempt = async || {
        // The user's ACL rules may have changed during the wait.
        cx.authorize(CommandOrigin::TopLevel, request.args()).map_err(Denial::into_error)?;
        try_once(cx, request, attempt).await
    };
    let is_ending = || cx.node().is_stopping.load(Ordering::Relaxed) || connection.has_disconnected();
    while !is_ending() {
        let mut conditions = Vec::new();
        if kind == ElementKind::Stream {
            let read_and_retry = async {
                for key in keys {
                    let reply = Keyspace::query(cx, NEWEST_ENTRY, key, &[]).await?;
                    let timestamp =
                        if let Reply::Integer(timestamp) = reply { timestamp.cast_unsigned() } else { 0 };
                    conditions.push(WaitCondition { kind, last_seen_entry: Some(timestamp) });
                }
                // The wait below ends only for entries that are newer than those just read. So retry first,
                // in case an entry was added between the last attempt and that read.
                attempt().await
            };
            let result = read_and_retry.await;
            if ends_wait(cx, request, keys, kind, &result).await {
                return result;
            }
            if !matches!(result, Ok(None)) {
                // The failed attempt may have missed an entry, so any entry must end the wait.
                conditions = vec![WaitCondition { kind, last_seen_entry: Some(0) }; keys.len()];
            }
        }
        conditions.resize(keys.len(), WaitCondition { kind, last_seen_entry: None });
        let waits = keys.iter().zip(conditions);
        let waits = waits.map(|(key, conditions)| {
            rpc::wait_for_key(cx, cx.db(), key, conditions, waiting_since).boxed_local()
        });
        let wait = async {
            match deadline {
                Some(deadline) => tokio::time::timeout_at(deadline, select_all(waits)).await.ok(),
                None => Some(select_all(waits).await),
            }
        };
        let wake_result = tokio::select! {
            result = &mut unblocked => result.map(|()| None),
            woken = wait => Ok(woken),
        };
        // As in Redis, the slow log and the latency metrics exclude the time for which a command was blocked.
        // A blocking command runs alone on its connection, so it is the oldest one.
        if let Some(command) = connection.session.borrow_mut().pipeline.oldest_command() {
            command.started_us = cx.worker().now().mono.0;
        }
        // Holding these guards keeps the client's position in every wait queue during the retry. The retry
        // may pop from any of the keys, and a client that began to wait later must not be served before this
        // one.
        let Some(_wait_guards) = wake_result? else { return Ok(None) };
        if is_ending() {
            break;
        }
        let result = attempt().await;
        if ends_wait(cx, request, keys, kind, &result).await {
            return result;
        }
    }
    // The client has disconnected, or the node is stopping. Do not retry, because a popped element would be
    // lost: the client would not receive the reply. Close the connection, since the replies to later requests
    // would not arrive either.
    connection.session.borrow_mut().start_closing();
    Ok(None)
}

/// Whether the `result` of an attempt is sent to the blocked client. If the attempt must be retried later,
/// first waits for [`RETRY_DELAY`].
async fn ends_wait(
    cx: &CommandContext,
    request: &OwnedArgs,
    keys: &[&[u8]],
    kind: ElementKind,
    result: &Result<Option<Reply>, CommandError>,
) -> bool {
    let code = match result {
        // A transaction returns its error as a reply, because it may have run on another node.
        Ok(Some(Reply::Error(message))) => ErrorCode::decode(message),
        Ok(reply) => return reply.is_some(),
        Err(error) => error.into(),
    };
    match code {
        // A key was given a value of another type during the wait. Keep waiting, because the key may later
        // hold a collection of `kind`. A consumer of a stream does not, because its group no longer exists.
        ErrorCode::WrongType => {
            let is_write = table::resolve(request.args()).is_ok_and(|spec| spec.flags.contains(Flags::WRITE));
            kind == ElementKind::Stream && is_write || any_key_has_kind(cx, keys, kind).await
        }
        // The attempt had no effect. Retry until the unavailable node is back, or another node becomes the
        // key's primary.
        ErrorCode::Unavailable => {
            tokio::time::sleep(RETRY_DELAY).await;
            false
        }
        _ => true,
    }
}

/// Whether one of `keys` is a collection of `kind`.
async fn any_key_has_kind(cx: &CommandContext, keys: &[&[u8]], kind: ElementKind) -> bool {
    for key in keys {
        let record = cx.read_metadata(cx.db(), key).await;
        if record.is_ok_and(|record| record.collection_kind(cx.now()) == Some(kind)) {
            return true;
        }
    }
    false
}
