//! Executes client transactions: EXEC, scripts, and every command that writes several keys.
//!
//! The commands run optimistically on this node's data, and buffer their writes in the transaction's *write
//! set*, where later commands see them. The write set is then committed. If a key has changed since it was
//! read, the commands run again in a new *attempt*, so they must have no visible effect before the commit.
//! For that reason, pub/sub messages are published only after the commit.
//!
//! Several clients' requests may run as one transaction. They form a *group* (see [`run`]). A request is
//! *contended* once it has conflicted with another transaction.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use gyre_cluster::coordinator::ReadMode;
use gyre_cluster::key::KeyBuf;
use gyre_cluster::level::{Consistency, Level};
use gyre_cluster::message::{Levels, RequestId};
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::pubsub::SubscriptionKind;
use gyre_cluster::receipt::Receipt;
use gyre_cluster::rmw::Rmw;
use gyre_cluster::transaction::{WriteSet, WriteSetEnv};
use gyre_protocol::Reply;
use gyre_storage::{KeyRef, PREFETCH_KEYS_MAX, Projection, Record, UnixMillis, Version};
use hashbrown::{HashMap, HashSet};
use tokio::sync::oneshot;

use crate::client::acl::users::{have_same_rules, is_users_key};
use crate::client::commands::gather::gather;
use crate::client::commands::{CommandContext, CommandError};
use crate::client::footprint::Footprint;
use crate::client::pending_messages::{self, PendingMessage};
use crate::client::rpc;
use crate::client::transaction_request::{ChangedKeys, TransactionRequest};

/// A transaction that keeps conflicting is retried for at least this long.
const RETRY_DURATION_MIN: Duration = Duration::from_secs(2);
/// A transaction that keeps conflicting gets at least this many attempts, however long they take.
const ATTEMPTS_MIN: usize = 4;
/// After this many conflicts, a transaction that has read stale data reads from all replicas, so that read
/// repair updates every replica. A replica that is behind on one key rejects the whole transaction, and the
/// commit may be unable to reach a quorum without that replica. A quorum read might never repair that
/// replica, because a read repairs only the replicas that it queries.
const CONFLICTS_BEFORE_READ_ALL: usize = 2;
/// A transaction yields to the event loop at this interval.
const TIME_SLICE: Duration = Duration::from_millis(5);
/// Once a running group has at least this many requests, further requests wait for the next commit.
const GROUP_SIZE_MAX: usize = 256;

const TOO_MANY_CONFLICTS: CommandError = CommandError::text(
    "UNAVAILABLE the transaction kept conflicting with concurrent writes to its keys: try again",
);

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
    /// client-side caches (see [`TransactionRequest::changed_keys`]).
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

/// For each [group](GroupKey) that is running on this worker, the requests that are queued for its next
/// commit.
pub type TransactionGroups = RefCell<HashMap<GroupKey, Vec<GroupMember>>>;

/// Identifies the requests that commit together: their consistency levels, and the hash of their first key.
/// The hash is `None` for contended requests, so that all contended requests with the same levels share one
/// group, regardless of their keys.
pub type GroupKey = (Levels, Option<u64>);

/// A *member* of a group: one client's transaction request. (It is unrelated to the members of the cluster.)
pub struct GroupMember {
    cx: CommandContext,
    request: Rc<TransactionRequest>,
    reply_sender: Option<oneshot::Sender<Reply>>,
    /// The reply of a request that was stopped. Such a request does not run again.
    stop_reply: Option<Reply>,
    /// The memory that the request's arguments take. It counts against the memory budget while the request is
    /// queued.
    queued_memory: Cell<Footprint>,
}

/// Runs `request` on this node, and returns its reply once its writes are committed.
///
/// Group commit: while a request is running, further requests with the same first key are queued. The queued
/// requests then run one after the other on the same write set, and commit together. Many requests for one
/// key therefore cost one round trip per group, not per request. Contended requests are grouped in the same
/// way, even if their first keys differ.
pub async fn run(cx: &CommandContext, request: &Rc<TransactionRequest>) -> Reply {
    let (groups, member) = (&cx.connections().transaction_groups, GroupMember::new(cx, request));
    let group_key = request.first_key().map(|key| key.hash64()).filter(|_| !request.is_contended);
    if group_key.is_none() && !request.is_contended {
        return run_in_one_transaction(&mut vec![member], |_| ()).await.pop().unwrap_or(Reply::Null);
    }
    let (group_key, this_worker) = ((request.levels, group_key), cx.worker().index);
    let group_worker = *cx.shared().group_workers.lock().entry(group_key).or_insert(this_worker);
    if group_worker != this_worker
        && let Some(reply) = request.run_on_worker(cx, group_worker).await
    {
        return reply;
    }
    let (reply_sender, reply) = oneshot::channel();
    let is_group_running = groups.borrow().contains_key(&group_key);
    if is_group_running {
        let queued_memory = Footprint::default();
        if let Err(error) = queued_memory.add_value(cx, request.memory_bytes()) {
            return error.into();
        }
        let member = GroupMember {
            reply_sender: Some(reply_sender),
            queued_memory: Cell::new(queued_memory),
            ..member
        };
        groups.borrow_mut().entry(group_key).or_default().push(member);
        return reply.await.unwrap_or(Reply::Null);
    }
    groups.borrow_mut().insert(group_key, Vec::new());
    let own_reply = run_group(groups, group_key, vec![member]).await;
    if let Some(next_members) = take_queued_members(cx, group_key) {
        let cx = cx.copy();
        tokio::task::spawn_local(async move {
            let mut next_members = Some(next_members);
            while let Some(members) = next_members {
                run_group(&cx.connections().transaction_groups, group_key, members).await;
                next_members = take_queued_members(&cx, group_key);
            }
        });
    }
    own_reply
}

/// Takes the requests that are queued for the group's next commit. If there are none, removes the group.
fn take_queued_members(cx: &CommandContext, group_key: GroupKey) -> Option<Vec<GroupMember>> {
    let mut groups = cx.connections().transaction_groups.borrow_mut();
    let next_members = std::mem::take(groups.get_mut(&group_key)?);
    if next_members.is_empty() {
        groups.remove(&group_key);
        let mut workers = cx.shared().group_workers.lock();
        if workers.get(&group_key) == Some(&cx.worker().index) {
            workers.remove(&group_key);
        }
    }
    Some(next_members).filter(|next_members| !next_members.is_empty())
}

/// Runs `members`, together with any requests that join the group while they run, and sends each member its
/// reply. If the first member has no `reply_sender`, its reply is returned instead.
async fn run_group(groups: &TransactionGroups, group_key: GroupKey, mut members: Vec<GroupMember>) -> Reply {
    let replies = run_in_one_transaction(&mut members, |members| {
        if members.len() < GROUP_SIZE_MAX
            && let Some(queued_members) = groups.borrow_mut().get_mut(&group_key)
        {
            members.append(queued_members);
        }
    });
    let mut replies = replies.await.into_iter();
    let first_reply = replies.next().unwrap_or(Reply::Null);
    let mut members = members.into_iter();
    if let Some(reply_sender) = members.next().and_then(|member| member.reply_sender) {
        let _ = reply_sender.send(first_reply);
        members.zip(replies).for_each(|(member, reply)| member.send_reply(reply));
        return Reply::Null;
    }
    members.zip(replies).for_each(|(member, reply)| member.send_reply(reply));
    first_reply
}

impl GroupMember {
    fn new(cx: &CommandContext, request: &Rc<TransactionRequest>) -> GroupMember {
        GroupMember {
            cx: cx.copy(),
            request: Rc::clone(request),
            reply_sender: None,
            stop_reply: None,
            queued_memory: Cell::default(),
        }
    }

    async fn run(&self, transaction: &Rc<Transaction>) -> Reply {
        drop(self.queued_memory.take());
        transaction.now.set(transaction.now.get().max(self.cx.now()));
        transaction.request_started_at.set(Instant::now());
        // Discard the changed keys of an earlier attempt.
        transaction.changed_keys.replace(
            self.request.changed_keys.clone().inspect(|changed_keys| changed_keys.borrow_mut().clear()),
        );
        if let Some(reply) = &self.stop_reply {
            return reply.clone();
        }
        if let Some(connection) = self.cx.connection().filter(|_| self.request.is_exec) {
            // Undo any `SELECT` of an earlier attempt.
            connection.session.borrow_mut().settings.db = self.request.db;
        }
        let user = self.cx.restricted_user();
        let cx = self.cx.within_transaction(Rc::clone(transaction), self.request.id);
        let reply = self.request.run_once(&cx).await;
        if !have_same_rules(user.as_ref(), self.cx.restricted_user().as_ref()) {
            // Run the request again. Otherwise only the commands before the ACL change might be committed.
            transaction.needs_retry_at_client_level.set(true);
        }
        reply
    }

    /// Runs the request again, in the group of contended requests. `keys` are the keys that the conflicting
    /// attempt tried to write.
    async fn run_contended(&self, keys: &[KeyBuf]) -> Reply {
        match &self.stop_reply {
            Some(reply) => reply.clone(),
            None => Box::pin(self.request.run_contended(&self.cx, keys)).await,
        }
    }

    fn send_reply(self, reply: Reply) {
        if let Some(reply_sender) = self.reply_sender {
            // The client may have disconnected.
            let _ = reply_sender.send(reply);
        }
    }
}

/// Runs all `members` as one transaction, including those that `add_members` appends while they run. Returns
/// one reply per member.
async fn run_in_one_transaction(
    members: &mut Vec<GroupMember>,
    add_members: impl Fn(&mut Vec<GroupMember>),
) -> Vec<Reply> {
    let Some(cx) = members.first().map(|first| first.cx.copy()) else { return Vec::new() };
    let (started_at, mut retry_id, mut reads_at_client_level) = (cx.worker().now().mono, None, false);
    let (mut written_keys, mut conflicts) = (Vec::<KeyBuf>::new(), 0);
    for attempt in 1.. {
        let transaction = Rc::new(Transaction::new(cx.now(), reads_at_client_level, conflicts));
        if reads_at_client_level {
            // This attempt most likely needs the keys that the previous attempt wrote, so read them all at
            // once. A read failure is stored in the transaction, and handled below.
            let _ = transaction.read_many(&cx, written_keys.iter().map(KeyBuf::key)).await;
        }
        let mut replies = Vec::new();
        while let Some(member) = members.get(replies.len()) {
            replies.push(member.run(&transaction).await);
            if transaction.is_request_stopped.get() || transaction.is_aborted() {
                break;
            }
            // New members could add keys that the locks and the priority of a retry do not cover.
            if replies.len() == members.len() && conflicts == 0 {
                add_members(members);
            }
        }
        if transaction.is_request_stopped.get() {
            if let Some(member) = members.get_mut(replies.len().saturating_sub(1)) {
                member.stop_reply = replies.pop();
            }
            continue;
        }
        if let Some(error) =
            transaction.abort_error().or(transaction.failure.get().map(CommandError::Cluster))
        {
            // Free the memory of the failed attempt first, because the members need it to run individually.
            drop((transaction, replies));
            release_locks(&cx, retry_id).await;
            return run_individually(members, error.into()).await;
        }
        if transaction.needs_retry_at_client_level.get() {
            // Release the locks that an earlier attempt has left reserved, to avoid a deadlock: reads at the
            // client's level wait for other transactions, which may be waiting for those locks.
            if let Some(retry_id) = retry_id {
                cx.worker().step(|tick| tick.core.release_retry_locks(tick.shell, retry_id));
            }
            reads_at_client_level = true;
            continue;
        }
        let write_set = transaction.write_set.take();
        written_keys = write_set.written_keys().map(|(key, ..)| key.clone()).collect();
        let flushes = write_set.flushes().to_vec();
        let (outcome, receipt) = commit(&cx, write_set, reads_at_client_level, retry_id).await;
        members.iter().for_each(|member| member.cx.add_receipts(receipt));
        match outcome {
            Outcome::Committed => {
                if let Err(error) = cx.store_flushes(&flushes).await {
                    replies.fill(error.into());
                }
                if written_keys.iter().any(|key| is_users_key(key.key().db, key.key().key)) {
                    rpc::refresh_users_on_all_nodes(&cx).await;
                }
                pending_messages::publish(&cx, transaction.messages.take()).await;
                return replies;
            }
            Outcome::Aborted { retry_id: next_retry_id, needs_fresh_reads, is_conflict } => {
                conflicts += usize::from(is_conflict);
                (retry_id, reads_at_client_level) = (Some(next_retry_id), needs_fresh_reads);
                if is_conflict && members.iter().all(|member| !member.request.is_contended) {
                    drop((transaction, replies));
                    release_locks(&cx, retry_id).await;
                    return join_all(members.iter().map(|member| member.run_contended(&written_keys))).await;
                }
            }
            Outcome::Failed(failure @ (Failure::Timeout { .. } | Failure::Overloaded)) => {
                return vec![CommandError::Cluster(failure).into(); members.len()];
            }
            Outcome::Failed(failure) => {
                drop((transaction, replies));
                return run_individually(members, CommandError::Cluster(failure).into()).await;
            }
            _ => break,
        }
        if attempt >= ATTEMPTS_MIN && cx.worker().now().mono.since(started_at) > RETRY_DURATION_MIN {
            break;
        }
    }
    release_locks(&cx, retry_id).await;
    vec![TOO_MANY_CONFLICTS.into(); members.len()]
}

/// Runs each of `members` in a transaction of its own, after their shared transaction has failed without
/// writing anything. One member may have caused the failure, and the others should not fail with it. If the
/// group has only one member, that member does not run again, and receives `error_reply`.
async fn run_individually(members: &[GroupMember], error_reply: Reply) -> Vec<Reply> {
    if members.len() == 1 {
        return vec![error_reply];
    }
    let mut replies = Vec::new();
    for member in members {
        let mut group = vec![GroupMember {
            stop_reply: member.stop_reply.clone(),
            ..GroupMember::new(&member.cx, &member.request)
        }];
        let reply = Box::pin(run_in_one_transaction(&mut group, |_| ())).await;
        // The reply is held until all members have run, so it counts against the memory budget. This member
        // has already finished, so its reply is kept even if it exceeds the budget. Only later members can
        // fail for lack of memory.
        let footprint = Footprint::default();
        let _ = footprint.add_value(&member.cx, reply.iter().map(Reply::memory_bytes).sum());
        replies.push((reply, footprint));
    }
    replies.into_iter().flat_map(|(reply, _)| reply).collect()
}

/// Commits `write_set`. Returns the outcome, and a receipt that tells a later `WAIT` how many replicas have
/// acknowledged the writes. If an earlier attempt has conflicted, its key locks are still reserved under
/// `retry_id`, and this commit takes them over.
async fn commit(
    cx: &CommandContext,
    write_set: WriteSet,
    reads_at_client_level: bool,
    retry_id: Option<RequestId>,
) -> (Outcome, Option<Receipt>) {
    let parts = write_set.into_parts();
    if parts.is_empty() && retry_id.is_none() {
        return (Outcome::Committed, None);
    }
    let levels = cx.levels();
    cx.worker()
        .execute(|core, shell, now, tag| {
            core.commit(shell, now, tag, parts, levels, reads_at_client_level, retry_id);
        })
        .with_receipt()
        .await
}

/// Releases the locks that an earlier attempt has left reserved under `retry_id`, by committing an empty
/// transaction with that ID.
async fn release_locks(cx: &CommandContext, retry_id: Option<RequestId>) {
    if retry_id.is_some() {
        commit(cx, WriteSet::default(), true, retry_id).await;
    }
}
