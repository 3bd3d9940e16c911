//! Executes client transactions: EXEC, scripts, and every command that writes several keys.
//!
//! The commands run optimistically on this node's data, and buffer their writes in the transaction's *write
//! set*, where later commands see them. The write set is then committed. If a key has changed since it was
//! read, the commands run again in a new *attempt*, so they must have no visible effect before the commit.
//! For that reason, pub/sub messages are published only after the commit.
//!
//! Several clients' requests may run as one transaction. They form a *group* (see [`run`]). A request is
//! *contended* once it has conflicted with another transaction.

mod group;

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use gyre_cluster::coordinator::ReadMode;
use gyre_cluster::level::{Consistency, Level};
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::pubsub::SubscriptionKind;
use gyre_cluster::rmw::Rmw;
use gyre_cluster::transaction::{WriteSet, WriteSetEnv};
use gyre_protocol::Reply;
use gyre_storage::{KeyRef, PREFETCH_KEYS_MAX, Projection, Record, UnixMillis, Version};
use hashbrown::HashSet;

pub use self::group::{GroupKey, TransactionGroups, run};
use crate::client::commands::gather::gather;
use crate::client::commands::{CommandContext, CommandError};
use crate::client::footprint::Footprint;
use crate::client::pending_messages::PendingMessage;
use crate::client::transaction_request::ChangedKeys;

/// After this many conflicts, a transaction that has read stale data reads from all replicas, so that read
/// repair updates every replica. A replica that is behind on one key rejects the whole transaction, and the
/// commit may be unable to reach a quorum without that replica. A quorum read might never repair that
/// replica, because a read repairs only the replicas that it queries.
const CONFLICTS_BEFORE_READ_ALL: usize = 2;
/// A transaction yields to the event loop at this interval.
const TIME_SLICE: Duration = Duration::from_millis(5);

const TIMED_OUT: CommandError = CommandError::text(
    "ERR the transaction exceeded script-timeout-ms and was stopped; it has written nothing",
);

/// The failure that reads and writes return once their transaction has been aborted. It is only a
/// placeholder: the client receives the error that caused the abort.
const ABORTED_PLACEHOLDER: Failure = Failure::Overloaded;

/// The state of one attempt to run a transaction.
pub struct Transaction {
    /// The current time, which is frozen while one request runs.
    pub now: Cell<UnixMillis>,
    /// The buffered writes, together with the *read set*: the records that the transaction has read.
    pub write_set: RefCell<WriteSet>,
    /// Whether this attempt reads at the client's consistency level. Otherwise it reads a single replica,
    /// preferably the local one, and relies on the other replicas to validate the reads at commit.
    reads_at_client_level: bool,
    /// Whether each read is preceded by a read at level ALL, which repairs all replicas.
    reads_all_replicas: bool,
    /// Set if a WATCH check has failed on a read that [may be stale](Transaction::retry_if_stale), or if ACL
    /// rules have changed during the attempt.
    needs_retry_at_client_level: Cell<bool>,
    /// Whether the running request was stopped, so that the attempt's writes must be discarded.
    is_request_stopped: Cell<bool>,
    /// Why a read in this attempt has failed, if one has.
    failure: Cell<Option<Failure>>,
    /// Set if the attempt has exceeded a limit, such as the memory budget. The whole transaction then fails
    /// with this error.
    abort_error: RefCell<Option<CommandError>>,
    /// Charges the read set, write set, replies and pub/sub messages to the node's memory budget.
    pub footprint: Footprint,
    /// When the running request started. All scripts of an `EXEC` share one time limit, which begins then.
    pub request_started_at: Cell<Instant>,
    /// When this attempt started, or last yielded to the event loop.
    slice_started_at: Cell<Instant>,
    messages: RefCell<Vec<PendingMessage>>,
    /// Collects the keys that the currently running request changes, if they are needed to invalidate
    /// client-side caches (see [`ChangedKeys`]).
    changed_keys: RefCell<Option<ChangedKeys>>,
}

impl Transaction {
    fn new(now: UnixMillis, reads_at_client_level: bool, conflicts: usize) -> Transaction {
        Transaction {
            now: Cell::new(now),
            write_set: RefCell::default(),
            reads_at_client_level,
            reads_all_replicas: reads_at_client_level && conflicts >= CONFLICTS_BEFORE_READ_ALL,
            needs_retry_at_client_level: Cell::new(false),
            is_request_stopped: Cell::new(false),
            failure: Cell::new(None),
            abort_error: RefCell::default(),
            footprint: Footprint::default(),
            request_started_at: Cell::new(Instant::now()),
            slice_started_at: Cell::new(Instant::now()),
            messages: RefCell::default(),
            changed_keys: RefCell::default(),
        }
    }

    /// Lets the worker serve other clients, if this transaction has run for a [`TIME_SLICE`].
    pub async fn yield_if_due(&self) {
        if self.slice_started_at.get().elapsed() >= TIME_SLICE {
            tokio::task::yield_now().await;
            self.slice_started_at.set(Instant::now());
        }
    }

    /// Reads `key` as this transaction sees it, including its own writes.
    pub async fn read(&self, cx: &CommandContext, key: KeyRef<'_>) -> Outcome {
        self.yield_if_due().await;
        if !self.try_read_locally(cx, key)
            && let Err(failure) = self.fetch(cx, key).await
        {
            return Outcome::Failed(failure);
        }
        Outcome::Record(self.write_set.borrow().get(key).cloned().unwrap_or_default().detach_from_cache())
    }

    /// Adds `keys` to the read set concurrently. If they were read one at a time, each read would wait
    /// separately for a CPU cache miss, the disk or another node.
    pub async fn read_many(
        &self,
        cx: &CommandContext,
        keys: impl Iterator<Item = KeyRef<'_>>,
    ) -> Result<(), CommandError> {
        let (keys, mut unread_keys) = (Vec::from_iter(keys), Vec::new());
        for chunk in keys.chunks(PREFETCH_KEYS_MAX) {
            cx.node().store.prefetch(chunk.iter().map(KeyRef::hash64));
            unread_keys.extend(chunk.iter().copied().filter(|key| !self.try_read_locally(cx, *key)));
        }
        if !unread_keys.is_empty() {
            let mut distinct_keys = HashSet::new();
            unread_keys.retain(|key| distinct_keys.insert(*key));
            gather(unread_keys, async |key| self.fetch(cx, key).await.map_err(CommandError::Cluster)).await?;
        }
        Ok(())
    }

    /// Tries to add `key` to the read set from the local store, without blocking. Returns whether the key is
    /// now in the read set.
    fn try_read_locally(&self, cx: &CommandContext, key: KeyRef<'_>) -> bool {
        if self.is_aborted() {
            return false;
        }
        if self.write_set.borrow().get(key).is_some() {
            return true;
        }
        let node = cx.node();
        let can_read_locally =
            !self.reads_at_client_level && node.rings.load().current.replicas(key.slot()).contains(&node.id);
        let record = can_read_locally
            .then(|| node.store.try_read(key.with_projection(Projection::Whole)).ok().flatten())
            .flatten();
        record.is_some_and(|record| self.add_to_read_set(cx, key, record).is_ok())
    }

    /// Adds `record` to the read set, or aborts the transaction if that exceeds the memory budget.
    fn add_to_read_set(&self, cx: &CommandContext, key: KeyRef<'_>, record: Record) -> Result<(), Failure> {
        if let Err(error) = self.footprint.add_read(cx, key, &record) {
            self.abort(&error);
            return Err(ABORTED_PLACEHOLDER);
        }
        self.write_set.borrow_mut().add_to_read_set(key, record);
        Ok(())
    }

    /// Reads `key` through the coordinator, and adds it to the read set.
    async fn fetch(&self, cx: &CommandContext, key: KeyRef<'_>) -> Result<(), Failure> {
        if self.is_aborted() {
            return Err(ABORTED_PLACEHOLDER);
        }
        let level = if self.reads_at_client_level { cx.levels().read } else { Consistency::One };
        let (key, level) = (
            key.with_projection(Projection::Whole),
            Level { consistency: level, ..cx.levels().read_level() },
        );
        let read = |level| {
            cx.worker().execute(move |core, shell, now, tag| {
                core.read(shell, now, tag, key, ReadMode::Record, level);
            })
        };
        if self.reads_all_replicas {
            // This read fails if a replica is down, which is harmless: the commit cannot use that replica
            // anyway.
            let _ = read(Level::strict(Consistency::All)).await;
        }
        match read(level).await {
            Outcome::Record(record) => self.add_to_read_set(cx, key, record)?,
            Outcome::Failed(failure) => self.failure.set(Some(failure)),
            other => unreachable!("unexpected outcome of a read: {other:?}"),
        }
        self.failure.get().map_or(Ok(()), Err)
    }

    /// Applies the read-modify-write `rmw` to `key`, and buffers the result in the write set.
    pub async fn rmw(&self, cx: &CommandContext, key: KeyRef<'_>, rmw: &Rmw<'_>) -> Outcome {
        self.yield_if_due().await;
        if !self.try_read_locally(cx, key)
            && let Err(failure) = self.fetch(cx, key).await
        {
            return Outcome::Failed(failure);
        }
        let node = cx.node();
        let stamp = |previous: Version| node.clock.stamp_after(node.now(), node.id.0, previous);
        // Both IDs identify this node as the author of the new rows. Siblings use the actor ID, whereas
        // collections and counters use the writer ID (see `CoordinatorConfig::writer_id`).
        let (actor, writer_id) = (node.actor.current(), cx.worker().inspect(|core| core.writer_id(key)));
        let env = WriteSetEnv { now: self.now.get(), actor, writer_id, version_after: &stamp };
        let write_set = &mut *self.write_set.borrow_mut();
        let bytes_before = write_set.written_bytes();
        let result = write_set.apply_rmw(key, rmw, &env);
        self.footprint.remove_values(bytes_before.saturating_sub(write_set.written_bytes()));
        if self.footprint.add_value(cx, write_set.written_bytes().saturating_sub(bytes_before)).is_err() {
            return Outcome::Failed(ABORTED_PLACEHOLDER);
        }
        if let Err(error) = result
            && error.exceeds_key_name_limit()
        {
            self.abort(&error.into());
        }
        result.map_or_else(Outcome::Rejected, Outcome::RmwDone)
    }

    /// Aborts the whole transaction with `error`, unless it is already aborted.
    pub fn abort(&self, error: &CommandError) {
        self.abort_error.borrow_mut().get_or_insert_with(|| error.clone());
    }

    /// The error that the transaction was [aborted](Transaction::abort) with.
    pub fn abort_error(&self) -> Option<CommandError> {
        self.abort_error.borrow().clone()
    }

    fn is_aborted(&self) -> bool {
        self.abort_error.borrow().is_some()
    }

    /// Records that the running request has changed `key`.
    pub fn record_changed_key(&self, key: KeyRef<'_>) {
        if let Some(changed_keys) = &*self.changed_keys.borrow() {
            changed_keys.borrow_mut().insert((key.db, key.key.to_vec()));
        }
    }

    /// Called when a WATCH check has failed. If this attempt used possibly stale local reads, the transaction
    /// runs again with reads at the client's consistency level. `EXEC` aborts only if the check fails again
    /// with those reads.
    pub fn retry_if_stale(&self) {
        self.needs_retry_at_client_level.set(!self.reads_at_client_level);
    }

    /// Stops the running request, because it has timed out or its script was killed. The attempt is
    /// discarded, and the other requests in its group run again.
    pub fn stop_request(&self) {
        self.is_request_stopped.set(true);
    }

    /// Called after each command of an `EXEC`. If the request must not continue, returns the error with
    /// which it ends. `last_reply` is the reply to the previous command.
    pub fn stop_error(&self, cx: &CommandContext, last_reply: &Reply) -> Option<Reply> {
        if self.is_request_stopped.get() {
            return Some(last_reply.clone());
        }
        let timeout = cx.node().config.load().script_timeout();
        self.is_request_stopped.set(self.request_started_at.get().elapsed() >= timeout);
        self.is_request_stopped.get().then(|| TIMED_OUT.into())
    }

    /// Queues `message` to be published after the commit. Aborts the transaction if the message does not fit
    /// in the memory budget. `cx` must be the context of a command that runs in this transaction.
    pub fn queue_message(&self, cx: &CommandContext, kind: SubscriptionKind, channel: &[u8], message: &[u8]) {
        if self.footprint.add_value(cx, size_of::<PendingMessage>() + channel.len() + message.len()).is_ok() {
            self.messages.borrow_mut().push(PendingMessage::new(cx, kind, channel, message));
        }
    }
}
