//! Suspends blocking commands, such as `BLPOP`, until they can be served.
//!
//! A command first runs in its non-blocking form. If that finds nothing, the client joins a wait queue on the
//! primary of each key ([`crate::worker::wait_queues`]), and retries when it is woken. Commands in a
//! transaction never block.
//!
//! A blocked client also polls its keys, in case the primary has changed. A poll only reads: a write that
//! times out has an unknown outcome, which the client would have to be told about even if its keys were empty.
//! Of the clients that are blocked in the same consumer group, [only one](super::shared::consumer_queues) waits and
//! polls at a time.

use std::iter::zip;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{OptionFuture, select_all};
use gyre_commands::environment::{Environment, TryServe, Wait};
use gyre_commands::error::ErrorCode;
use gyre_commands::footprint::Footprint;
use gyre_commands::stream::{HAS_NEW_ENTRIES, NEWEST_ENTRY};
use gyre_commands::{CommandError, Flags, Keyspace, table};
use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::ElementKind;
use tokio::time::Instant;

use crate::client::acl::{CommandOrigin, Denial};
use crate::client::registry::UnblockReason;
use crate::client::rpc;
use crate::client::shared::consumer_queues::{ConsumerQueueKey, QueuedConsumer};
use crate::client::state::{CommandContext, Connection};
use crate::worker::wait_queues::WaitCondition;

/// The delay before a retry after an error that had no effect.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How often a client that waits behind another consumer checks whether its node is stopping, and whether its user
/// may still run the command.
const QUEUED_CHECK_INTERVAL: Duration = Duration::from_secs(1);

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
    cx.shared().queued_subscriptions.remove(cx.client_id);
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
    target @ Wait { keys, kind, timeout, .. }: Wait<'_>,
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
    // The user's ACL rules may change during the wait.
    let authorize = || cx.authorize(CommandOrigin::TopLevel, request.args()).map_err(Denial::into_error);
    let attempt = async |is_woken: bool| {
        authorize()?;
        if is_woken || poll(cx, target).await { try_once(cx, request, attempt).await } else { Ok(None) }
    };
    let is_ending = || cx.node().is_stopping.load(Ordering::Relaxed) || connection.has_disconnected();
    // If the wait is ending, close the connection, since the replies to later requests would not arrive either. Send
    // no reply, as in Redis: a null would claim that the timeout has passed.
    let give_up = || {
        is_ending().then(|| {
            connection.session.borrow_mut().start_closing();
            Reply::Multiple(Vec::new())
        })
    };
    while let Some(interval) = target.poll_interval.filter(|_| !is_ending()) {
        if suspend(cx, &connection, unblocked.as_mut(), deadline, tokio::time::sleep(interval))
            .await?
            .is_none()
        {
            return Ok(give_up());
        }
        let result = if is_ending() { Ok(None) } else { attempt(true).await };
        if ends_wait(cx, request, target, &result).await {
            return result;
        }
    }
    let consumer = consumer_queue_key(cx, target).map(|key| cx.shared().consumer_queues.register(key));
    let mut activation = pin!(OptionFuture::from(consumer.as_ref().map(QueuedConsumer::become_active)));
    let mut active = activation.as_mut().now_or_never();
    while active.is_none() && !is_ending() {
        let wait = tokio::time::timeout(QUEUED_CHECK_INTERVAL, activation.as_mut());
        let Some(result) = suspend(cx, &connection, unblocked.as_mut(), deadline, wait).await? else {
            return Ok(give_up());
        };
        active = result.ok();
        authorize()?;
    }
    let mut first_conditions = None;
    while !is_ending() {
        let mut conditions = vec![WaitCondition { kind, last_seen_entry: None }; keys.len()];
        let mut has_failed = false;
        if kind == ElementKind::Stream {
            for (key, condition) in keys.iter().zip(&mut conditions) {
                condition.last_seen_entry = newest_entry(cx, key).await;
                if condition.last_seen_entry.is_none() {
                    has_failed = true;
                    tokio::time::sleep(RETRY_DELAY).await;
                    break;
                }
            }
            let has_new_entry = !has_failed
                && zip(first_conditions.get_or_insert_with(|| conditions.clone()).iter(), &conditions)
                    .any(|(first, current)| current != first && current.last_seen_entry != Some(0));
            // The wait below ends only for entries that are newer than those just read. So retry first, in
            // case an entry was added between the last attempt and that read.
            let result = attempt(false).await;
            // As in Redis, `XREAD` reports a key of another type only once one of its streams has a new entry.
            let has_wrong_type = error_code(&result) == Some(ErrorCode::WrongType);
            if has_wrong_type && has_new_entry || ends_wait(cx, request, target, &result).await {
                return result;
            }
            has_failed |= result != Ok(None) && !has_wrong_type;
            if has_failed {
                // An entry may have been missed, so any entry must end the wait.
                conditions.fill(WaitCondition { kind, last_seen_entry: Some(0) });
            }
        }
        let waits = keys.iter().zip(conditions).map(|(key, condition)| {
            rpc::wait_for_key(cx, cx.db(), key, condition, waiting_since).boxed_local()
        });
        let woken = suspend(cx, &connection, unblocked.as_mut(), deadline, select_all(waits)).await?;
        // Holding these guards keeps the client's position in every wait queue during the retry. The retry
        // may pop from any of the keys, and a client that began to wait later must not be served before this
        // one.
        let Some(((is_woken, _guard), _, _other_waits)) = woken else { return Ok(give_up()) };
        if is_ending() {
            break;
        }
        let result = attempt(is_woken && !has_failed).await;
        if ends_wait(cx, request, target, &result).await {
            return result;
        }
    }
    // Do not retry, because a popped element would be lost: the client would not receive the reply.
    Ok(give_up())
}

/// The queue in which a client waits for `target`, or `None` if the command is not `XREADGROUP`.
fn consumer_queue_key(cx: &CommandContext, target: Wait<'_>) -> Option<ConsumerQueueKey> {
    let group = target.group?.to_vec();
    let streams = target.keys.iter().map(|key| key.to_vec()).collect();
    Some(ConsumerQueueKey { db: cx.db(), streams, group, levels: cx.levels() })
}

/// Awaits `wakeup`. Returns `None` if `deadline` passes first, or if `unblocked` (see [`block`]) completes first.
async fn suspend<T>(
    cx: &CommandContext,
    connection: &Connection,
    unblocked: Pin<&mut impl Future<Output = Result<(), CommandError>>>,
    deadline: Option<Instant>,
    wakeup: impl Future<Output = T>,
) -> Result<Option<T>, CommandError> {
    let wakeup = async {
        match deadline {
            // `timeout_at` prefers a ready future. A client that cannot take the data that wakes it, for example
            // without a quorum, would therefore never time out.
            Some(deadline) if deadline <= Instant::now() => None,
            Some(deadline) => tokio::time::timeout_at(deadline, wakeup).await.ok(),
            None => Some(wakeup.await),
        }
    };
    let result = tokio::select! {
        result = unblocked => result.map(|()| None),
        output = wakeup => Ok(output),
    };
    cx.resume_clock();
    // As in Redis, the slow log and the latency metrics exclude the time for which a command was blocked.
    // A blocking command runs alone on its connection, so it is the oldest one.
    if let Some(command) = connection.session.borrow_mut().pipeline.oldest_command() {
        command.started_us = cx.worker().now().mono.0;
    }
    result
}

/// Whether the `result` of an attempt is sent to the blocked client. If the attempt must be retried later,
/// first waits for [`RETRY_DELAY`].
async fn ends_wait(
    cx: &CommandContext,
    request: &OwnedArgs,
    target: Wait<'_>,
    result: &Result<Option<Reply>, CommandError>,
) -> bool {
    let Some(code) = error_code(result) else { return *result != Ok(None) };
    let is_write = table::resolve(request.args()).is_ok_and(|spec| spec.flags.contains(Flags::WRITE));
    match code {
        // A key was given a value of another type during the wait. Keep waiting, because the key may later
        // have the right type again. A consumer of a stream does not, because its group no longer exists.
        ErrorCode::WrongType if target.kind == ElementKind::Stream => target.group.is_some(),
        ErrorCode::WrongType => any_key_has_kind(cx, target).await,
        ErrorCode::Timeout if is_write => true,
        // The attempt had no effect. Retry until the unavailable node is back, or another node becomes the
        // key's primary.
        ErrorCode::Unavailable | ErrorCode::Timeout => {
            tokio::time::sleep(RETRY_DELAY).await;
            false
        }
        _ => true,
    }
}

/// The code of the error with which an attempt has failed, or `None` if it has succeeded.
fn error_code(result: &Result<Option<Reply>, CommandError>) -> Option<ErrorCode> {
    match result {
        // A transaction returns its error as a reply, because it may have run on another node.
        Ok(Some(Reply::Error(message))) => Some(ErrorCode::decode(message)),
        Ok(_) => None,
        Err(error) => Some(error.into()),
    }
}

/// The timestamp of the newest entry of the stream `key`, which is 0 if the key has no entry or another type.
/// Returns `None` if the key is unavailable.
async fn newest_entry(cx: &CommandContext, key: &[u8]) -> Option<u64> {
    match Keyspace::query(cx, NEWEST_ENTRY, key, &[]).await {
        Ok(Reply::Integer(timestamp)) => Some(timestamp.cast_unsigned()),
        result => (error_code(&result.map(Some)) == Some(ErrorCode::WrongType)).then_some(0),
    }
}

/// Whether an attempt could end the wait for `target`. Writes nothing, and skips keys that are unavailable.
async fn poll(cx: &CommandContext, target: Wait<'_>) -> bool {
    let Some(group) = target.group else {
        // An attempt of `XREAD` is itself only a read.
        return target.kind == ElementKind::Stream || any_key_has_kind(cx, target).await;
    };
    for key in target.keys {
        match Keyspace::query(cx, HAS_NEW_ENTRIES, key, &[group]).await {
            Ok(Reply::Integer(0)) | Err(CommandError::Cluster(_)) => {}
            _ => return true,
        }
    }
    false
}

/// Whether one of `keys` is a collection of `kind`.
async fn any_key_has_kind(cx: &CommandContext, Wait { keys, kind, .. }: Wait<'_>) -> bool {
    for key in keys {
        if cx.peek(cx.db(), key).await.is_some_and(|record| record.collection_kind(cx.now()) == Some(kind)) {
            return true;
        }
    }
    false
}
