//! Runs transaction requests in groups, commits them, and retries them after conflicts.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use gyre_cluster::key::KeyBuf;
use gyre_cluster::message::{Levels, RequestId};
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::receipt::Receipt;
use gyre_cluster::transaction::WriteSet;
use gyre_protocol::Reply;
use hashbrown::HashMap;
use tokio::sync::oneshot;

use super::Transaction;
use crate::client::acl::users::{have_same_rules, is_users_key};
use crate::client::commands::{CommandContext, CommandError};
use crate::client::footprint::Footprint;
use crate::client::transaction_request::TransactionRequest;
use crate::client::{pending_messages, rpc};

/// A transaction that keeps conflicting is retried for at least this long.
const RETRY_DURATION_MIN: Duration = Duration::from_secs(2);
/// A transaction that keeps conflicting gets at least this many attempts, however long they take.
const ATTEMPTS_MIN: usize = 4;
/// Once a running group has at least this many requests, further requests wait for the next commit.
const GROUP_SIZE_MAX: usize = 256;

const TOO_MANY_CONFLICTS: CommandError = CommandError::text(
    "UNAVAILABLE the transaction kept conflicting with concurrent writes to its keys: try again",
);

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
        if stop_abandoned_members(&cx, members).await {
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

/// Stops the delayed members for which the client's node is [no longer waiting](crate::client::forwarding), or
/// cannot be asked. Returns whether there were any, in which case the attempt must be discarded.
async fn stop_abandoned_members(cx: &CommandContext, members: &mut [GroupMember]) -> bool {
    let checks = members.iter_mut().filter(|member| member.stop_reply.is_none()).filter_map(|member| {
        let forwarded_by = member.request.forwarded_by.filter(|by| by.needs_confirmation(cx.now()))?;
        Some(async move {
            let is_abandoned = !rpc::is_awaited(cx, forwarded_by.node, member.request.id).await;
            member.stop_reply =
                is_abandoned.then(|| CommandError::Cluster(Failure::TransactionAborted).into());
            is_abandoned
        })
    });
    join_all(Vec::from_iter(checks)).await.contains(&true)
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
