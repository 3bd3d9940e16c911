//! `WAIT` and `WAITAOF`, which report how many replicas have this connection's writes.
//!
//! The connection keeps a [*receipt*](gyre_cluster::receipt) for each write. A receipt states how many
//! replicas had acknowledged the write when the receipt was issued. The worker that coordinated the write
//! counts later acknowledgments in a table, which is called the worker's *ledger*. `WAIT` and `WAITAOF` poll
//! the ledgers to bring the receipts up to date.

use std::time::Duration;

use futures_util::future::join_all;
use gyre_cluster::level::Scope;
use gyre_cluster::receipt::LedgerId;
use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::{OwnedArgs, Reply, parse_i64};
use gyre_storage::FsyncPolicy;
use tokio::time::{Instant, sleep, timeout_at};

use crate::client::state::{CommandContext, Connection};
use crate::client::{blocking, rpc};

/// The pause between two queries of a ledger starts at `POLL_PAUSE_MIN`, and doubles after each query until
/// it reaches `POLL_PAUSE_MAX`.
const POLL_PAUSE_MIN: Duration = Duration::from_millis(1);
const POLL_PAUSE_MAX: Duration = Duration::from_millis(16);
/// If the receipts already show as many replicas as the client has asked for, `WAIT` still queries each
/// ledger once, so that it can report an up-to-date count. This is the time limit for that query.
const OPTIONAL_REFRESH_TIMEOUT: Duration = Duration::from_millis(10);

/// `WAIT replicas milliseconds`: waits until the given number of replicas have acknowledged every write of
/// this connection, and returns the number of replicas that have done so. The count includes this node if it
/// is one of the replicas, whereas Redis does not count its master.
pub async fn wait(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let required_acks = parse_i64(args.get(1)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let time_limit = parse_timeout(args.get(2))?;
    let ack_count =
        wait_for_acknowledgments(cx, usize::try_from(required_acks).unwrap_or(0), time_limit).await?;
    Ok(Reply::count(ack_count))
}

/// `WAITAOF local replicas milliseconds`: returns whether this node has synced its write-ahead log to disk,
/// and how many other replicas have synced this connection's writes. Only with `appendfsync always` does a
/// replica sync a write before acknowledging it. With any other value of that setting, the reported number of
/// replicas is therefore 0.
pub async fn waitaof(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let local_syncs_required = parse_i64(args.get(1)).ok_or(CommandError::NOT_AN_INTEGER)?;
    if !(0..=1).contains(&local_syncs_required) {
        return Err(CommandError::text("ERR value is out of range, value must between 0 and 1"));
    }
    let required_acks = parse_i64(args.get(2))
        .and_then(|replicas| usize::try_from(replicas).ok())
        .ok_or(CommandError::text("ERR value is out of range, must be positive"))?;
    let time_limit = parse_timeout(args.get(3))?;
    let replicas = match cx.node().config.load().appendfsync {
        FsyncPolicy::Always => {
            wait_for_acknowledgments(cx, required_acks.saturating_add(1), time_limit).await?.saturating_sub(1)
        }
        FsyncPolicy::EverySecond | FsyncPolicy::No => 0,
    };
    // A transaction's writes reach the log only when it commits, so a sync now would not cover them.
    let is_synced_locally = local_syncs_required == 1 && cx.transaction().is_none() && cx.sync_wal().await;
    Ok(Reply::Array(vec![Reply::Integer(is_synced_locally.into()), Reply::count(replicas)]))
}

/// Parses a timeout in milliseconds. Returns `None` for 0, which means no limit.
fn parse_timeout(text: &[u8]) -> Result<Option<Duration>, CommandError> {
    let millis =
        parse_i64(text).ok_or(CommandError::text("ERR timeout is not an integer or out of range"))?;
    let millis = u64::try_from(millis).map_err(|_| CommandError::text("ERR timeout is negative"))?;
    Ok((millis > 0).then(|| Duration::from_millis(millis)))
}

/// Counts the replicas that have acknowledged each write of this connection, and returns the lowest of these
/// counts. Waits until the lowest count reaches `required_acks` or `time_limit` has passed, but never for
/// longer than twice the request timeout, after which no more acknowledgments can arrive. If the connection
/// has not written anything, returns the number of live replicas. `CLIENT UNBLOCK` or a disconnect ends the
/// wait early.
async fn wait_for_acknowledgments(
    cx: &CommandContext,
    required_acks: usize,
    time_limit: Option<Duration>,
) -> Result<usize, CommandError> {
    // Return 0 at once in two cases. The first is a transaction that has written something, because its
    // writes are not replicated yet. The second is a script that was forwarded from another node, because the
    // receipts are stored in the client's connection, which is on that other node.
    let has_uncommitted_writes =
        cx.transaction().is_some_and(|txn| txn.write_set.borrow().written_keys().next().is_some());
    let Some(connection) = cx.connection().filter(|_| !has_uncommitted_writes) else { return Ok(0) };
    let ack_timeout = Duration::from_millis(cx.node().config.load().request_timeout_ms.saturating_mul(2));
    let deadline = Instant::now() + time_limit.unwrap_or(ack_timeout).min(ack_timeout);
    let lowest_ack_count =
        || connection.session.borrow().acknowledgments.min_acked().unwrap_or_else(|| live_replica_count(cx));
    // As in Redis, a transaction never blocks. It would delay other transactions, and wait in each retry.
    if cx.transaction().is_some() {
        return Ok(lowest_ack_count());
    }
    let ledgers = connection.session.borrow().acknowledgments.ledgers();
    let acknowledged = async {
        join_all(ledgers.into_iter().map(|ledger| poll_ledger(cx, &connection, ledger, required_acks))).await;
        // A final count of 0 stems from a write with an unknown outcome, so there is nothing to wait for.
        while (1..required_acks).contains(&lowest_ack_count()) {
            sleep(POLL_PAUSE_MAX).await;
        }
    };
    // `block` marks the client as blocked when it is called. The wrapper defers that until `WAIT` has to wait.
    let unblocked = async { blocking::block(cx, &connection).await };
    tokio::select! {
        biased;
        _ = timeout_at(deadline, acknowledged) => {}
        result = unblocked, if lowest_ack_count() < required_acks => result?,
    }
    Ok(lowest_ack_count())
}

/// Refreshes the receipts that `connection` has from `ledger`, until they show `required_acks`
/// acknowledgments or their counts can no longer rise. Each ledger is polled separately, so that a ledger on
/// an unresponsive node does not delay the polling of the other ledgers.
async fn poll_ledger(cx: &CommandContext, connection: &Connection, ledger: LedgerId, required_acks: usize) {
    let pending_receipts = || connection.session.borrow().acknowledgments.of_ledger(ledger);
    let is_finished = || pending_receipts().min_acked().is_none_or(|ack_count| ack_count >= required_acks);
    let refresh = async || {
        let receipts = pending_receipts();
        if let Some(refreshed_receipts) = rpc::refresh_receipts(cx.worker(), ledger, &receipts).await {
            connection.session.borrow_mut().acknowledgments.replace(&receipts, &refreshed_receipts);
        }
    };
    if is_finished() {
        let _ = tokio::time::timeout(OPTIONAL_REFRESH_TIMEOUT, refresh()).await;
        return;
    }
    let mut pause = POLL_PAUSE_MIN;
    loop {
        refresh().await;
        if is_finished() {
            return;
        }
        sleep(pause).await;
        pause = POLL_PAUSE_MAX.min(2 * pause);
    }
}

/// An upper bound on the number of live replicas of any key.
fn live_replica_count(cx: &CommandContext) -> usize {
    let ring =
        if cx.levels().write.scope() == Scope::Local { cx.node().local_ring() } else { cx.node().ring() };
    let live_node_count = ring.members().iter().filter(|id| cx.node().peers.is_up(**id)).count();
    live_node_count.min(ring.replicas_per_slot())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_whole_milliseconds_and_zero_means_no_limit() {
        assert_eq!(parse_timeout(b"250"), Ok(Some(Duration::from_millis(250))));
        assert_eq!(parse_timeout(b"0"), Ok(None));
        assert_eq!(parse_timeout(b"-1"), Err(CommandError::text("ERR timeout is negative")));
        assert_eq!(
            parse_timeout(b"a"),
            Err(CommandError::text("ERR timeout is not an integer or out of range"))
        );
    }
}
