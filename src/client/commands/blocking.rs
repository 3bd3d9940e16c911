//! Blocking commands, such as `BLPOP`.
//!
//! A command first runs in its non-blocking form. If that finds nothing, the client joins a wait queue on the
//! primary of each key ([`crate::worker::wait_queues`]), and retries when it is woken. Commands in a
//! transaction never block.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select_all;
use gyre_protocol::{Reply, Resp};
use gyre_storage::ElementKind;
use tokio::time::Instant;

use crate::client::acl::{CommandOrigin, Denial};
use crate::client::commands::args::is;
use crate::client::commands::collections::{mpop, write};
use crate::client::commands::{Arguments, CommandContext, CommandError, CommandResult, collections};
use crate::client::footprint::Footprint;
use crate::client::registry::UnblockReason;
use crate::client::transaction_request::{self, TransactionRequest};
use crate::client::{rpc, table};
use crate::worker::wait_queues::{WaitCondition, newest_entry};

/// The delay before a retry after an `UNAVAILABLE` error.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A timeout of this length or more is treated as unlimited, because adding it to the current time could
/// overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(1 << 32);

/// Half the memory that waiting for one key takes, excluding the key's name. The memory budget counts each
/// value twice.
const WAIT_BYTES_PER_KEY: usize = 1_280;

const UNBLOCKED: CommandError = CommandError::text("UNBLOCKED client unblocked via CLIENT UNBLOCK");

/// `BLPOP key … timeout`, `BRPOP`, `BZPOPMIN`, `BZPOPMAX`: returns the key and the element popped from it.
pub async fn pop(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let keys: Vec<&[u8]> = args.from(1).take(args.len().saturating_sub(2)).collect();
    let timeout = parse_timeout(args.get(args.len().saturating_sub(1)))?;
    let (name, kind): (&[u8], ElementKind) = match args.get(0) {
        arg if is(arg, "blpop") => (b"lpop", ElementKind::List),
        arg if is(arg, "brpop") => (b"rpop", ElementKind::List),
        arg if is(arg, "bzpopmin") => (b"zpopmin", ElementKind::SortedSet),
        _ => (b"zpopmax", ElementKind::SortedSet),
    };
    let attempt = async || {
        for key in &keys {
            let popped = match write(cx, key, name, &[]).await? {
                Reply::Bulk(element) => vec![Reply::Bulk(element)],
                Reply::Pairs(pairs) => {
                    pairs.into_iter().flat_map(|(member, score)| [member, score]).collect()
                }
                Reply::Array(member) => member,
                _ => continue,
            };
            if !popped.is_empty() {
                return Ok(Some(Reply::Array([Reply::bulk(*key)].into_iter().chain(popped).collect())));
            }
        }
        Ok(None)
    };
    wait(cx, args, &keys, kind, timeout, attempt).await.map(|reply| reply.unwrap_or(Reply::NullArray))
}

/// `BLMPOP timeout numkeys key … LEFT|RIGHT [COUNT count]`,
/// `BZMPOP timeout numkeys key … MIN|MAX [COUNT count]`.
pub async fn pop_many(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let (is_list, timeout) = (is(args.get(0), "blmpop"), parse_timeout(args.get(1))?);
    let (name, kind): (&[u8], _) =
        if is_list { (b"lmpop", ElementKind::List) } else { (b"zmpop", ElementKind::SortedSet) };
    let non_blocking_args: Arguments = std::iter::once(name).chain(args.from(2)).collect();
    let keys: Vec<&[u8]> = transaction_request::keys_of(&non_blocking_args);
    let attempt =
        async || Ok(Some(mpop(cx, &non_blocking_args).await?).filter(|reply| *reply != Reply::NullArray));
    wait(cx, args, &keys, kind, timeout, attempt).await.map(|reply| reply.unwrap_or(Reply::NullArray))
}

/// `BLMOVE source destination LEFT|RIGHT LEFT|RIGHT timeout`, `BRPOPLPUSH source destination timeout`.
pub async fn lmove(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let timeout = parse_timeout(args.get(args.len().saturating_sub(1)))?;
    let (from, to) =
        if is(args.get(0), "blmove") { (args.get(3), args.get(4)) } else { (&b"right"[..], &b"left"[..]) };
    let non_blocking_args: Arguments =
        [&b"lmove"[..], args.get(1), args.get(2), from, to].into_iter().collect();
    let attempt = async || {
        Ok(Some(collections::lmove(cx, &non_blocking_args).await?).filter(|reply| *reply != Reply::Null))
    };
    wait(cx, args, &[args.get(1)], ElementKind::List, timeout, attempt)
        .await
        .map(|reply| reply.unwrap_or(Reply::Null))
}

/// Parses a timeout in seconds. Returns `None` for 0, which means no limit.
fn parse_timeout(text: &[u8]) -> Result<Option<Duration>, CommandError> {
    let seconds: Option<f64> = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    let invalid_error = CommandError::text("ERR timeout is not a float or out of range");
    match seconds {
        Some(seconds) if seconds < 0.0 => Err(CommandError::text("ERR timeout is negative")),
        Some(0.0) => Ok(None),
        Some(seconds) => Duration::try_from_secs_f64(seconds).map(Some).map_err(|_| invalid_error),
        None => Err(invalid_error),
    }
}

/// Makes one attempt to serve `request` without blocking, and returns `None` if there is nothing to read. If
/// the command [needs a transaction](transaction_request::needs_transaction), submits `request` as one, in
/// which the command's handler runs again and calls `attempt`.
pub async fn try_once(
    cx: &CommandContext,
    request: &Arguments,
    attempt: &impl AsyncFn() -> Result<Option<Reply>, CommandError>,
) -> Result<Option<Reply>, CommandError> {
    let (args, enabled_events) = (request.args(), cx.node().config.load().notify_keyspace_events);
    let needs_transaction = |command| transaction_request::needs_transaction(command, args, enabled_events);
    if cx.transaction().is_some() || !table::resolve(args).is_ok_and(needs_transaction) {
        return attempt().await;
    }
    let resp = cx.connection().map_or(Resp::Two, |connection| connection.session.borrow().settings.resp);
    let transaction = Rc::new(TransactionRequest::for_command(cx, resp, request.clone()));
    let reply = Box::pin(transaction.submit(cx)).await;
    Ok(Some(reply).filter(|reply| !matches!(reply, Reply::Null | Reply::NullArray)))
}

/// Runs `attempt` until it returns a reply. Between attempts, waits until one of `keys` holds a collection of
/// `kind` or, for streams, until the newest entry of one of the streams changes. Returns `None` after
/// `timeout`.
///
/// # Errors
/// Fails with `OOM` if waiting for all `keys` would exceed the memory budget.
/// Fails if `attempt` fails. Fails with [`UNBLOCKED`] if another client ends the wait with
/// `CLIENT UNBLOCK … ERROR`. Fails with `NOPERM` if the user loses the permission to run `request`, which is
/// the blocking command.
pub async fn wait(
    cx: &CommandContext,
    request: &Arguments,
    keys: &[&[u8]],
    kind: ElementKind,
    timeout: Option<Duration>,
    attempt: impl AsyncFn() -> Result<Option<Reply>, CommandError>,
) -> Result<Option<Reply>, CommandError> {
    let footprint = Footprint::default();
    if cx.transaction().is_none() {
        footprint.add_values(cx, keys.iter().map(|key| WAIT_BYTES_PER_KEY + key.len()).sum())?;
    }
    let waiting_since = cx.node().clock.mark(cx.now());
    if let Some(reply) = try_once(cx, request, &attempt).await? {
        return Ok(Some(reply));
    }
    let Some(connection) = cx.connection().filter(|_| cx.transaction().is_none()) else { return Ok(None) };
    let deadline = timeout.filter(|timeout| *timeout < TIMEOUT_MAX).map(|timeout| Instant::now() + timeout);
    let (_blocked_guard, unblocked) =
        (cx.shared().count_blocked_client(), connection.session.borrow().entry.mark_blocked());
    let mut unblocked = unblocked.fuse();
    // Keep reading from the socket while the client is blocked, because only a read detects a disconnect.
    connection.wake_reader();
    let attempt = async || {
        cx.authorize(CommandOrigin::TopLevel, request.args()).map_err(Denial::into_error)?;
        try_once(cx, request, &attempt).await
    };
    let is_ending = || cx.node().is_stopping.load(Ordering::Relaxed) || connection.has_disconnected();
    while !is_ending() {
        let mut conditions = Vec::new();
        if kind == ElementKind::Stream {
            for key in keys {
                let record = cx.read(cx.db(), key).await?;
                conditions.push(WaitCondition { kind, last_seen_entry: Some(newest_entry(&record)) });
            }
            // The wait below ends only for entries that are newer than those just read. So retry first, in
            // case an entry was added between the last attempt and that read.
            if let Some(reply) = attempt().await? {
                return Ok(Some(reply));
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
        // Holding these guards keeps the client's position in every wait queue during the retry. The retry
        // may pop from any of the keys, and a client that began to wait later must not be served before this
        // one.
        let _wait_guards = tokio::select! {
            reason = &mut unblocked => match reason {
                Ok(UnblockReason::Error) => return Err(UNBLOCKED),
                Ok(UnblockReason::Disconnected) => break,
                _ => return Ok(None),
            },
            woken = wait => match woken {
                Some(woken) => woken,
                None => return Ok(None),
            }
        };
        if is_ending() {
            break;
        }
        // An attempt that runs as a transaction returns its error as a `Reply::Error`, because it may have
        // run on another node. Other attempts return an `Err`. Convert that to a `Reply::Error` too, so that
        // the same match arms handle both.
        match attempt().await.unwrap_or_else(|error| Some(error.into())) {
            None => {}
            // A key was given a value of another type during the wait. Keep waiting, because the key may
            // later hold a collection of `kind`.
            Some(Reply::Error(text))
                if text.starts_with("WRONGTYPE") && !any_key_has_kind(cx, keys, kind).await => {}
            // The attempt had no effect. Retry until the unavailable node is back, or another node becomes
            // the key's primary.
            Some(Reply::Error(text)) if text.starts_with("UNAVAILABLE") => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return Ok(result),
        }
    }
    // Do not retry, because a popped element would be lost: the client would not receive the reply. Close the
    // connection, since the replies to later requests would not arrive either.
    connection.session.borrow_mut().start_closing();
    Ok(None)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_a_number_of_seconds_that_may_be_fractional() {
        assert_eq!(parse_timeout(b"0"), Ok(None));
        assert_eq!(parse_timeout(b"0.25"), Ok(Some(Duration::from_millis(250))));
        for (text, expected) in [
            (&b"-1"[..], "ERR timeout is negative"),
            (b"x", "ERR timeout is not a float or out of range"),
            (b"nan", "ERR timeout is not a float or out of range"),
            (b"1e300", "ERR timeout is not a float or out of range"),
        ] {
            assert_eq!(parse_timeout(text), Err(CommandError::text(expected)));
        }
    }
}
