//! Group commit of transactions. A *batch* is a list of requests, each of which holds the pipelined
//! transactions of one client. An *attempt* runs them in order, buffers their writes in one write set, and
//! commits them together. If it fails, the batch is either retried here or returned to the scheduler.
//!
//! A batch is *contended* if its requests have conflicted in an earlier batch. A batch that keeps conflicting
//! makes a *priority claim* on its keys, so that other writers wait for it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{Either, join_all, select};
use gyre_cluster::coordinator::{CommitRequest, Coordinator, ReadPoint};
use gyre_cluster::key::KeyBuf;
use gyre_cluster::message::{Levels, RequestId};
use gyre_cluster::outcome::{AbortCause, Failure, Outcome};
use gyre_protocol::Reply;

use crate::attempt::{Attempt, Interruption, ReadSource};
use crate::contention::independent_groups;
use crate::host::Host;
use crate::request::{Batching, Request};

/// A batch that keeps conflicting is retried for at least this long.
const RETRY_DURATION_MIN: Duration = Duration::from_secs(2);
/// A batch that keeps conflicting gets at least this many attempts, however long they take. The coordinator
/// needs several conflicts to escalate from priority claims to backpressure on blind writes.
const ATTEMPTS_MIN: usize = 10;
/// For this long, attempts that have yielded do not count toward [`ATTEMPTS_MIN`]. A batch that yields is waiting
/// for older transactions, and will get priority once they have ended.
const YIELD_DURATION_MAX: Duration = Duration::from_secs(10);
/// After this many conflicts, a batch that has read stale data reads from [all replicas](ReadSource).
const CONFLICTS_BEFORE_READ_ALL: usize = 2;
/// A batch runs again at most this often because it has [missed an expiry](Interruption::MissedExpiry). Once is enough
/// unless it reads other keys each time. Without a limit, a script that scans a busy cache would never commit.
const MISSED_EXPIRIES_MAX: usize = 3;
/// An attempt starts no further transaction once it has run for this long.
const ATTEMPT_DURATION_MAX: Duration = Duration::from_millis(10);
/// An attempt starts no further transaction once its rows and replies have this size.
const ATTEMPT_BYTES_MAX: usize = 1 << 20;
/// If a [shared](is_shared) batch runs its commands, waits for locks or retries for longer than this, it is canceled
/// and split, so that one slow transaction does not delay unrelated clients.
pub(crate) const SHARED_DURATION_MAX: Duration = Duration::from_millis(50);
/// A script's reads are first [revalidated](Attempt::revalidate) after this long. The delay doubles with each
/// retry, so that a slow script eventually runs to its end, and can claim priority on all of its keys.
const REVALIDATION_DELAY: Duration = Duration::from_millis(250);
/// The interval between the revalidations of an attempt grows by this factor, which keeps their total cost linear.
const REVALIDATION_BACKOFF: u32 = 4;

const TOO_MANY_CONFLICTS: &str =
    "UNAVAILABLE the transaction kept conflicting with concurrent writes to its keys: try again";

/// A request that is queued or running on this worker, with the channel for its replies.
pub(crate) struct Entry<H: Host> {
    pub(crate) host: H,
    pub(crate) request: Request,
    /// The position of the request in its worker's order of arrival.
    pub(crate) sequence: u64,
    /// The replies of the latest attempt, for the transactions that it has run.
    pub(crate) replies: Vec<Reply>,
    /// Charges the request's arguments to the memory budget while the request waits for another batch.
    pub(crate) queued_memory: Option<Box<H::AttemptState>>,
    /// The latches that the request holds while it waits for another batch.
    pub(crate) reserved_latches: Vec<u64>,
    sender: oneshot::Sender<Vec<Reply>>,
}

impl<H: Host> Entry<H> {
    pub(crate) fn new(
        host: H,
        request: Request,
        sequence: u64,
        sender: oneshot::Sender<Vec<Reply>>,
    ) -> Entry<H> {
        Entry {
            host,
            request,
            sequence,
            replies: Vec::new(),
            queued_memory: None,
            reserved_latches: Vec::new(),
            sender,
        }
    }

    /// Sends `replies` to the client.
    pub(crate) fn finish(self) {
        // The receiver is gone only if the worker is stopping.
        let _ = self.sender.send(self.replies);
    }

    /// Replies with `error` to every transaction.
    pub(crate) fn fail(mut self, error: Reply) {
        self.replies = vec![error; self.request.transactions.len()];
        self.finish();
    }
}

/// How a batch has ended. Unless it is `Done`, the batch has had no effect.
pub(crate) enum BatchResult {
    /// The replies of the entries are final. An entry without replies has not run.
    Done,
    /// The batch has [taken too long](SHARED_DURATION_MAX).
    TooSlow,
    /// The batch has conflicted while it tried to write these keys. A contended batch retries instead.
    Conflict(Vec<KeyBuf>),
    /// At least one transaction fails with this error.
    Failed(Reply),
    /// At least one transaction needs this large collection, which this node does not store.
    RemoteCollection(KeyBuf),
    /// A transaction has timed out, or its script was killed. `reply` is its final reply. That transaction
    /// and the later ones have been removed from the request of the entry at `entry_index`.
    Stopped { entry_index: usize, reply: Reply },
}

/// Runs `entries`, which have the same consistency levels and the same [`Batching`]. An entry that ends early
/// is removed.
pub(crate) async fn run<H: Host>(entries: &mut Vec<Entry<H>>) -> BatchResult {
    let first = entries.first().expect("a batch is not empty");
    let (host, levels, batching) = (first.host.clone(), first.request.levels(), first.request.batching);
    let keys = entries.iter().flat_map(|entry| entry.request.keys());
    let should_read_quorum = host.inspect(|core| core.should_read_quorum(keys, levels.quorum_mode));
    let mut batch = Batch {
        host,
        levels,
        batching,
        entries,
        read_source: if should_read_quorum { ReadSource::ClientLevel } else { ReadSource::OneReplica },
        retry_id: None,
        conflict_count: 0,
        yield_count: 0,
        written_keys: Vec::new(),
        missed_expiry_count: 0,
        read_keys: Vec::new(),
    };
    let result = batch.run().await;
    if let retry_id @ Some(_) = batch.retry_id {
        // An empty commit releases the locks that the last attempt has kept.
        batch.host.commit(CommitRequest { retry_id, ..CommitRequest::new(Vec::new(), levels) }).await;
    }
    if !matches!(result, BatchResult::Done) {
        entries.iter_mut().for_each(|entry| entry.replies = Vec::new());
    }
    result
}

/// Whether a batch fails after `attempt_count` aborted attempts, of which `yield_count` have yielded.
fn are_retries_exhausted(attempt_count: usize, yield_count: usize, elapsed: Duration) -> bool {
    let exempt_count = if elapsed < YIELD_DURATION_MAX { yield_count } else { 0 };
    attempt_count - exempt_count >= ATTEMPTS_MIN && elapsed > RETRY_DURATION_MIN
}

/// The state that a batch keeps from one attempt to the next.
struct Batch<'e, H: Host> {
    host: H,
    levels: Levels,
    batching: Batching,
    entries: &'e mut Vec<Entry<H>>,
    read_source: ReadSource,
    /// Identifies the key locks and the priority that the previous attempt has kept.
    retry_id: Option<RequestId>,
    conflict_count: usize,
    /// In how many of those conflicts the batch has [yielded](AbortCause::Yielded).
    yield_count: usize,
    /// The keys that the latest attempt has tried to write.
    written_keys: Vec<KeyBuf>,
    missed_expiry_count: usize,
    /// The read set of the latest attempt that has missed an expiry.
    read_keys: Vec<KeyBuf>,
}

impl<H: Host> Batch<'_, H> {
    async fn run(&mut self) -> BatchResult {
        let (host, mut commit_count) = (self.host.clone(), 0);
        let started_at = host.time().mono;
        while !self.entries.is_empty() {
            let (may_move, read_point) = (self.may_move(), host.inspect(Coordinator::read_point));
            let attempt =
                Rc::new(Attempt::new(host.time(), self.levels.read_level(), self.read_source, may_move));
            let is_shared = is_shared(self.entries);
            if is_shared
                && self.conflict_count > 0
                && host.time().mono.since(started_at) >= SHARED_DURATION_MAX
            {
                return BatchResult::TooSlow;
            }
            let is_canceled = if !is_shared {
                if self.has_script() {
                    let revalidation = pin!(revalidate_periodically(&host, &attempt, commit_count));
                    select(pin!(self.execute(&attempt)), revalidation).await;
                } else {
                    self.execute(&attempt).await;
                }
                false
            } else {
                let (execution, timer) =
                    (pin!(self.execute(&attempt)), pin!(host.sleep(SHARED_DURATION_MAX)));
                matches!(select(execution, timer).await, Either::Right(_))
            };
            // The commit of a large attempt would delay the other clients of the batch too.
            let is_canceled = is_canceled || is_shared && attempt.is_large.get();
            match attempt.interruption.take() {
                Some(Interruption::Stopped(error)) => return self.remove_stopped_transaction(error),
                _ if is_canceled => return BatchResult::TooSlow,
                Some(Interruption::Failed(error)) => return BatchResult::Failed(error),
                // The scheduler reruns the transactions of a failed batch one at a time.
                Some(Interruption::LimitExceeded(error))
                    if !self.has_script() || transaction_count(self.entries) > 1 =>
                {
                    return BatchResult::Failed(error);
                }
                Some(Interruption::RemoteCollection(key)) => return BatchResult::RemoteCollection(key),
                Some(Interruption::StaleRead) => {
                    // Reads at the client's level wait for other transactions, which may need these locks.
                    self.retry_id.into_iter().for_each(|retry_id| host.release_retry_locks(retry_id));
                    self.read_source = self.fresh_read_source();
                }
                Some(Interruption::MissedExpiry) => {
                    self.missed_expiry_count += 1;
                    self.read_keys =
                        attempt.write_set.borrow().read_digests().map(|(key, _)| key.clone()).collect();
                }
                None if self.remove_abandoned_entries().await => {}
                interruption @ (None | Some(Interruption::KeyChanged | Interruption::LimitExceeded(_))) => {
                    let lock_timeout = is_shared.then_some(SHARED_DURATION_MAX);
                    if let Some(result) = self.commit(&attempt, read_point, interruption, lock_timeout).await
                    {
                        return result;
                    }
                    commit_count += 1;
                    if are_retries_exhausted(
                        commit_count,
                        self.yield_count,
                        host.time().mono.since(started_at),
                    ) {
                        return self.fail_executed(&Reply::error(TOO_MANY_CONFLICTS));
                    }
                }
            }
        }
        BatchResult::Done
    }

    fn has_script(&self) -> bool {
        let mut transactions = self.entries.iter().flat_map(|entry| &entry.request.transactions);
        transactions
            .any(|transaction| transaction.commands().iter().any(|(command, _)| command.runs_script()))
    }

    /// Whether a large collection on another node interrupts the batch, so that the request that needs it can
    /// move there. A contended batch is not interrupted if any of its requests must stay: the requests would
    /// then run one at a time, while all other contended requests wait.
    fn may_move(&self) -> bool {
        let mut requests = self.entries.iter().map(|entry| &entry.request);
        if self.batching == Batching::Contended {
            requests.all(Request::may_move)
        } else {
            requests.any(Request::may_move)
        }
    }

    /// Runs the transactions in order, until the attempt is interrupted or has reached its limits.
    async fn execute(&mut self, attempt: &Rc<Attempt<H::AttemptState>>) {
        for entry in self.entries.iter_mut() {
            entry.replies.clear();
            entry.queued_memory = None;
        }
        self.preload(attempt).await;
        let (mut now, mut reply_bytes, mut is_full) = (self.host.time(), 0, false);
        let started_at = now.mono;
        for Entry { host, request, replies, .. } in self.entries.iter_mut() {
            replies.reserve(request.transactions.len());
            for transaction in &request.transactions {
                if attempt.is_interrupted() || is_full {
                    return;
                }
                attempt.begin_transaction(now);
                let reply = host.run(attempt, request, transaction).await;
                if matches!(*attempt.interruption.borrow(), Some(Interruption::Stopped(_))) {
                    return;
                }
                if self.missed_expiry_count < MISSED_EXPIRIES_MAX {
                    attempt.check_expiries();
                }
                reply_bytes += reply.memory_bytes();
                let is_large = attempt.is_large.get() || matches!(reply, Reply::Deferred { .. });
                replies.push(reply);
                now = host.time();
                is_full = is_large
                    || now.mono.since(started_at) > ATTEMPT_DURATION_MAX
                    || reply_bytes + attempt.write_set.borrow().memory_bytes() > ATTEMPT_BYTES_MAX;
            }
        }
    }

    /// Reads the keys that the batch is expected to access, concurrently. Sequential reads would take longer,
    /// so a conflict would be more likely, and a retry could outlast its priority claim.
    ///
    /// The first attempt of a single command or script reads on demand, because it may not need all its keys. A
    /// transaction's start time is set after the preloading, so preloaded keys never make it miss an expiry.
    async fn preload(&self, attempt: &Attempt<H::AttemptState>) {
        let transactions = self.entries.iter().flat_map(|entry| &entry.request.transactions);
        let has_several_commands =
            transactions.flat_map(|transaction| transaction.commands()).nth(1).is_some();
        if has_several_commands || self.retry_id.is_some() || self.missed_expiry_count > 0 {
            let declared_keys = self.entries.iter().flat_map(|entry| entry.request.keys());
            let accessed_keys = self.written_keys.iter().chain(&self.read_keys).map(KeyBuf::key);
            attempt.preload(&self.host, declared_keys.chain(accessed_keys)).await;
        }
    }

    /// Removes the first transaction that has no reply, and the later ones of its request.
    fn remove_stopped_transaction(&mut self, reply: Reply) -> BatchResult {
        let mut entries = self.entries.iter_mut().enumerate();
        let unfinished = entries.find(|(_, entry)| entry.replies.len() < entry.request.transactions.len());
        let (entry_index, entry) = unfinished.expect("a transaction was running");
        entry.request.transactions.truncate(entry.replies.len());
        BatchResult::Stopped { entry_index, reply }
    }

    /// Fails the forwarded requests that were delayed, and for which the client's node is [no longer
    /// waiting](crate::forwarding), or cannot be asked. Returns whether there were any, in which case the
    /// attempt must be discarded.
    async fn remove_abandoned_entries(&mut self) -> bool {
        let (host, now) = (&self.host, self.host.time().wall);
        let checks = self.entries.iter().filter(|entry| !entry.replies.is_empty()).filter_map(|entry| {
            let (id, forwarded_by) = (entry.request.part_id, entry.request.forwarded_by?);
            let check = async move { (!host.is_awaited(forwarded_by.node, id).await).then_some(id) };
            forwarded_by.needs_confirmation(now).then_some(check)
        });
        let abandoned_ids = Vec::from_iter(join_all(Vec::from_iter(checks)).await.into_iter().flatten());
        for entry in self.entries.extract_if(.., |entry| abandoned_ids.contains(&entry.request.part_id)) {
            entry.fail(Reply::error(Failure::TransactionAborted.to_string()));
        }
        !abandoned_ids.is_empty()
    }

    /// Commits `attempt`. Returns `None` if the batch must run again.
    ///
    /// After an `interruption`, the commit writes nothing, and only validates the reads. A resulting conflict
    /// lets the next attempt claim priority, without which frequent writes could starve the batch.
    async fn commit(
        &mut self,
        attempt: &Attempt<H::AttemptState>,
        read_point: ReadPoint,
        interruption: Option<Interruption>,
        lock_timeout: Option<Duration>,
    ) -> Option<BatchResult> {
        let is_complete = interruption.is_none();
        self.written_keys = attempt.write_set.borrow().written_keys().map(|(key, ..)| key.clone()).collect();
        if !is_complete {
            attempt.write_set.borrow_mut().discard_rows();
        }
        let (parts, retry_id) = (attempt.take_parts(), self.retry_id.take());
        let (outcome, receipt) = if parts.is_empty() && retry_id.is_none() {
            (Outcome::Committed, None)
        } else {
            let request = CommitRequest {
                parts,
                levels: self.levels,
                has_fresh_reads: self.read_source != ReadSource::OneReplica,
                read_point: Some(read_point),
                uncached_bytes: attempt.uncached_bytes.get(),
                retry_id,
                has_conflicted: self.batching == Batching::Contended,
                lock_timeout,
            };
            self.host.commit(request).await
        };
        if let Some(receipt) = receipt.filter(|_| is_complete) {
            let writers = self
                .entries
                .iter()
                .filter(|entry| !entry.replies.is_empty() && !entry.request.is_read_only());
            writers.for_each(|entry| entry.host.add_receipt(receipt));
        }
        if let Some(Interruption::LimitExceeded(error)) = interruption
            && !matches!(outcome, Outcome::Aborted { .. })
        {
            return Some(BatchResult::Failed(error));
        }
        Some(match outcome {
            Outcome::Committed if !is_complete => {
                self.read_source = self.fresh_read_source();
                return None;
            }
            Outcome::Committed => match self.host.after_commit(attempt, &self.written_keys).await {
                Ok(()) => BatchResult::Done,
                Err(error) => self.fail_executed(&error),
            },
            Outcome::Aborted { retry_id, needs_fresh_reads, cause } => {
                let is_conflict = cause != AbortCause::InsufficientReads;
                self.yield_count += usize::from(cause == AbortCause::Yielded);
                self.conflict_count += usize::from(is_conflict);
                self.retry_id = Some(retry_id);
                self.read_source =
                    if needs_fresh_reads { self.fresh_read_source() } else { ReadSource::OneReplica };
                // A large attempt is retried here, so that it keeps its priority claim.
                if !is_conflict || self.batching == Batching::Contended || attempt.is_large.get() {
                    return None;
                }
                BatchResult::Conflict(std::mem::take(&mut self.written_keys))
            }
            // The outcome is unknown, so no transaction may run again.
            Outcome::Failed(failure @ (Failure::Timeout { .. } | Failure::Overloaded)) => {
                self.fail_executed(&Reply::error(failure.to_string()))
            }
            Outcome::Failed(failure) => BatchResult::Failed(Reply::error(failure.to_string())),
            other => unreachable!("unexpected outcome of a commit: {other:?}"),
        })
    }

    /// Where the next attempt reads from, after an attempt that may have read stale data.
    fn fresh_read_source(&self) -> ReadSource {
        if self.conflict_count < CONFLICTS_BEFORE_READ_ALL {
            ReadSource::ClientLevel
        } else {
            ReadSource::AllReplicas
        }
    }

    /// Replaces the reply of every transaction that has run with `error`.
    fn fail_executed(&mut self, error: &Reply) -> BatchResult {
        self.entries.iter_mut().for_each(|entry| entry.replies.fill(error.clone()));
        BatchResult::Done
    }
}

/// Revalidates the reads of `attempt`, which follows `commit_count` failed commits. Never completes.
async fn revalidate_periodically<H: Host>(
    host: &H,
    attempt: &Attempt<H::AttemptState>,
    commit_count: usize,
) -> Infallible {
    let mut delay = REVALIDATION_DELAY * (1 << commit_count.min(ATTEMPTS_MIN));
    loop {
        host.sleep(delay).await;
        Box::pin(attempt.revalidate(host)).await;
        delay *= REVALIDATION_BACKOFF;
    }
}

/// Whether `entries` may include unrelated requests, which the scheduler can separate.
pub(crate) fn is_shared<H: Host>(entries: &[Entry<H>]) -> bool {
    let [first, _, ..] = entries else { return false };
    match first.request.batching {
        Batching::ByReplicas => true,
        Batching::ByKey => false,
        Batching::Contended => group_ids(entries).iter().any(|&id| id > 0),
    }
}

/// Splits `entries` into [independent groups](crate::contention), each of which keeps its order.
pub(crate) fn split_into_groups<H: Host>(entries: Vec<Entry<H>>) -> Vec<Vec<Entry<H>>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (id, entry) in group_ids(&entries).into_iter().zip(entries) {
        groups.entry(id).or_default().push(entry);
    }
    groups.into_values().collect()
}

fn group_ids<H: Host>(entries: &[Entry<H>]) -> Vec<usize> {
    independent_groups(entries.iter().map(|entry| entry.request.expected_key_hashes()))
}

pub(crate) fn transaction_count<H: Host>(entries: &[Entry<H>]) -> usize {
    entries.iter().map(|entry| entry.request.transactions.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_that_yields_is_retried_for_longer_but_not_forever() {
        let cases = [(50, 0, 1), (10, 0, 3), (50, 41, 3), (50, 40, 3), (50, 50, 11), (9, 0, 11)];
        let results = cases.map(|(attempts, yields, seconds)| {
            are_retries_exhausted(attempts, yields, Duration::from_secs(seconds))
        });
        assert_eq!(results, [false, true, false, true, true, false]);
    }
}
