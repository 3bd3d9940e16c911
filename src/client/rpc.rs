//! The RPCs that nodes send each other on behalf of clients: blocking on a key, managing scripts,
//! synchronizing ACL users and settings, refreshing write receipts, and monitoring. Transactions that are
//! forwarded to another node are handled in [a separate module](super::transaction).
//!
//! A client that blocks on a key, for example with `BLPOP`, waits in the key's *wait queue* on the key's
//! primary.
//!
//! A [*receipt*](gyre_cluster::receipt) tells `WAIT` how many replicas have acknowledged a write. The worker
//! that coordinated the write keeps counting acknowledgments in a table, its *ledger*. To *refresh* a receipt
//! is to fetch the current count from that ledger.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{Either, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::LedgerId;
use gyre_cluster::topology::Topology;
use gyre_protocol::{Resp, Writer};
use gyre_storage::{HiddenRowQuery, Hlc, KeyRef};

use crate::client::acknowledgments::Acknowledgments;
use crate::client::shared::queued_subscriptions::DELAY_MAX;
use crate::client::state::CommandContext;
use crate::worker::Worker;
use crate::worker::disk::blocking;
use crate::worker::node::Node;
use crate::worker::wait_queues::{WaitCondition, WaitQueueEntry};

/// How long a client waits in a key's wait queue before it looks up the key's primary again. This is well
/// below the request timeout, so that the RPC in which the client waits does not time out.
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(1);
/// The delay before the next attempt if the primary does not respond.
const PRIMARY_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The bounds of the exponential backoff with which a starting node asks a peer for its topology.
const TOPOLOGY_RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const TOPOLOGY_RETRY_DELAY_MAX: Duration = Duration::from_millis(100);
/// The name of the RPC that adds a client to a key's wait queue. It is unrelated to the `WAIT` command.
/// The reply is one byte if the client was woken, and empty if the wait has timed out.
pub const WAIT_IN_QUEUE: &[u8] = b"wait";
/// The name of the RPC that removes a client from a key's wait queue.
pub const CANCEL_WAIT: &[u8] = b"cancel-wait";
/// The name of the RPC that makes a node reload the ACL users.
pub const REFRESH_USERS: &[u8] = b"refresh-users";
/// The name of the RPC that fetches a node's copy of the ACL users. The reply is [`HAS_COPY_PREFIX`] followed
/// by the record that holds the users, or is empty if the node has not loaded them.
pub const GET_USERS: &[u8] = b"get-users";
/// The first byte of a reply to [`GET_USERS`] that contains a copy of the users.
pub const HAS_COPY_PREFIX: &[u8] = b"+";
/// The name of the RPC that fetches the current acknowledgment counts of receipts. The arguments are the
/// receipts and the index of the worker that owns their ledger.
pub const REFRESH_RECEIPTS: &[u8] = b"refresh-receipts";
/// The name of the RPC that makes a node merge a topology. The arguments are the topology and the sender's ID.
pub const MERGE_TOPOLOGY: &[u8] = b"merge-topology";
/// The name of the RPC that fetches a node's topology. The reply is empty if the node has none yet.
pub const GET_TOPOLOGY: &[u8] = b"get-topology";
/// The name of the RPC that asks whether a node is still waiting for a transaction. An empty reply means no.
pub const IS_AWAITED: &[u8] = b"is-awaited";
/// The name of the RPC that makes a key's primary publish a pending `expired` event. The arguments are the
/// key and its database.
pub const NOTIFY_IF_EXPIRED: &[u8] = b"notify-if-expired";
/// The name of the RPC that returns once the subscriptions that have reached a node are effective on all nodes.
pub const WAIT_FOR_SUBSCRIPTIONS: &[u8] = b"wait-for-subscriptions";
/// The name of the RPC that runs [`gyre_storage::Store::has_hidden_row`]. The arguments are the key, its database
/// and the two fields of the query. An empty reply means no.
pub const HAS_HIDDEN_ROW: &[u8] = b"has-hidden-row";

/// A client's place in a wait queue on this node or another one. Dropping the guard removes the client from
/// the queue.
pub type WaitGuard<'a> = Either<WaitQueueEntry<'a>, RemoteWaitGuard<'a>>;

/// Waits in the queue on the primary of `key` until the client is woken because the key appears to satisfy
/// `condition`. The caller must then retry its command, since another client may have taken the data first.
/// `waiting_since` is the time at which the command first blocked, and determines the client's place in the
/// queue.
///
/// Returns after [`QUEUE_WAIT_MAX`] even if the key has not changed, so that the caller's next attempt finds
/// the new primary after a failover. The first result is whether the client was woken.
pub async fn wait_for_key<'a>(
    cx: &'a CommandContext,
    db: u8,
    key: &'a [u8],
    condition: WaitCondition,
    waiting_since: Hlc,
) -> (bool, WaitGuard<'a>) {
    let (node, key_ref) = (cx.node(), KeyRef::new(db, key));
    let primary = cx.worker().inspect(|core| core.primary_of(key_ref, cx.levels().quorum_mode));
    let Some(primary) = primary.filter(|primary| *primary != node.id) else {
        let (is_woken, waiter) = wait_locally(cx.worker(), key_ref, condition, waiting_since).await;
        return (is_woken, Either::Left(waiter));
    };
    cx.worker().remote_wait_count().update(|count| count + 1);
    let guard = RemoteWaitGuard { worker: cx.worker(), primary, key: key_ref, waiter_id: rand::random() };
    let numbers = [guard.waiter_id, u64::from(db), condition.kind as u64, waiting_since.0];
    let numbers = numbers.into_iter().chain(condition.last_seen_entry);
    let reply = call(cx.worker(), primary, &[WAIT_IN_QUEUE, key], numbers).await;
    if reply.is_none() {
        // The primary does not respond, and failover has not happened yet.
        tokio::time::sleep(PRIMARY_RETRY_DELAY).await;
    }
    (reply.is_some_and(|reply| !reply.is_empty()), Either::Right(guard))
}

/// The place that a client of this node has in a wait queue on another node. Dropping the guard cancels the
/// wait.
pub struct RemoteWaitGuard<'a> {
    worker: &'a Rc<Worker>,
    primary: NodeId,
    key: KeyRef<'a>,
    waiter_id: u64,
}

impl Drop for RemoteWaitGuard<'_> {
    fn drop(&mut self) {
        self.worker.remote_wait_count().update(|count| count - 1);
        let (worker, primary, waiter_id) = (Rc::clone(self.worker), self.primary, self.waiter_id);
        let (db, key) = (self.key.db, self.key.key.to_vec());
        tokio::task::spawn_local(async move {
            call(&worker, primary, &[CANCEL_WAIT, &key], [waiter_id, db.into()]).await
        });
    }
}

/// Sends `node` an RPC that consists of `args` followed by `numbers`. Returns `None` if the node does not
/// reply.
pub async fn call(
    worker: &Rc<Worker>,
    node: NodeId,
    args: &[&[u8]],
    numbers: impl IntoIterator<Item = u64>,
) -> Option<Vec<u8>> {
    let numbers = numbers.into_iter().map(|number| number.cast_signed().to_string().into_bytes());
    let args: Vec<Vec<u8>> = args.iter().map(|arg| arg.to_vec()).chain(numbers).collect();
    let mut request = Vec::new();
    let writer = &mut Writer::new(&mut request, Resp::Two);
    writer.array(args.len());
    args.iter().for_each(|arg| writer.bulk(arg));
    // An RPC is sent in the same kind of message as a forwarded transaction. The receiver tells the two apart
    // by the name of the RPC.
    call_encoded(worker, node, request).await
}

/// Like [`call`], for a `request` that is already encoded.
pub async fn call_encoded(worker: &Rc<Worker>, node: NodeId, request: Vec<u8>) -> Option<Vec<u8>> {
    match worker
        .execute(|core, shell, now, tag| core.run_transaction_on(shell, now, tag, node, request))
        .await
    {
        Outcome::RpcReplies(mut responses) => responses.pop().map(|(_, response)| response),
        _ => None,
    }
}

/// Sends this node's topology to all live peers, and waits until they have merged it. The other nodes receive
/// it later by gossip.
pub async fn send_topology_to_all_peers(worker: &Rc<Worker>) {
    let node = worker.node();
    let Some(topology) = (**node.topology.load()).as_ref().map(Topology::encode) else { return };
    call_all_peers(worker, &[MERGE_TOPOLOGY, &topology, node.id.0.cast_signed().to_string().as_bytes()])
        .await;
}

/// Merges the topologies of a quorum of every slot's replicas into this node's, and then sets
/// [`Node::has_fetched_topology`]. Retries for as long as too few nodes reply.
///
/// A node calls this at startup to learn the cluster-wide settings that changed while it was down. Gossip
/// would deliver them too late: a connection keeps the consistency levels with which it was accepted.
pub async fn fetch_topology(worker: Rc<Worker>) {
    let (worker, node) = (&worker, worker.node());
    // Each peer is asked independently, so that a frozen peer does not delay the requests to the others.
    let fetch_from = async |peer| {
        let mut delay = TOPOLOGY_RETRY_DELAY_MIN;
        loop {
            match call(worker, peer, &[GET_TOPOLOGY], []).await {
                Some(topology) if !topology.is_empty() => return (peer, topology),
                _ => tokio::time::sleep(delay).await,
            }
            delay = TOPOLOGY_RETRY_DELAY_MAX.min(2 * delay);
        }
    };
    let (mut asked, mut merged) = (BTreeSet::new(), BTreeSet::from([node.id]));
    let mut replies = FuturesUnordered::new();
    while !node.is_bootstrapped()
        || !node.local_ring().coverage(|id| merged.contains(&id)).has_majority_everywhere()
    {
        // Bootstrap or a merge may have added members.
        replies.extend(peers(node).into_iter().filter(|peer| asked.insert(*peer)).map(&fetch_from));
        tokio::select! {
            Some((peer, topology)) = replies.next() => {
                node.merge_topology(peer, &topology);
                merged.insert(peer);
            }
            () = tokio::time::sleep(TOPOLOGY_RETRY_DELAY_MIN) => {}
        }
    }
    node.has_fetched_topology.store(true, Ordering::Release);
}

/// Whether `node` confirms that it is still waiting for the transaction `id`, which it has forwarded.
pub async fn is_awaited(cx: &CommandContext, node: NodeId, id: u64) -> bool {
    if node == cx.node().id {
        return cx.shared().awaited_transactions.contains(id);
    }
    call(cx.worker(), node, &[IS_AWAITED], [id]).await.is_some_and(|reply| !reply.is_empty())
}

/// Waits until the subscriptions that have reached `nodes` are effective on this node, but for no longer than
/// [`DELAY_MAX`].
pub async fn wait_for_subscriptions(worker: &Rc<Worker>, nodes: BTreeSet<NodeId>) {
    let calls = nodes.into_iter().map(|node| call(worker, node, &[WAIT_FOR_SUBSCRIPTIONS], []));
    let _ = tokio::time::timeout(DELAY_MAX, join_all(calls)).await;
}

/// Whether a reachable replica of `key` stores a row that matches `query`.
pub async fn has_hidden_row(worker: &Rc<Worker>, key: KeyRef<'_>, query: HiddenRowQuery) -> bool {
    let ask = async |replica: &NodeId| {
        if *replica == worker.node().id {
            return has_local_hidden_row(worker.node(), key.db, key.key.to_vec(), query).await;
        }
        let reply = call(
            worker,
            *replica,
            &[HAS_HIDDEN_ROW, key.key],
            [key.db.into(), query.after.0, query.ignores_deletions.into()],
        )
        .await;
        reply.is_some_and(|reply| !reply.is_empty())
    };
    join_all(worker.node().local_ring().replicas(key.slot()).iter().map(ask)).await.contains(&true)
}

/// Like [`has_hidden_row`], for this node's store only. A store that cannot be read counts as having no such row.
pub async fn has_local_hidden_row(node: &Node, db: u8, key: Vec<u8>, query: HiddenRowQuery) -> bool {
    let store = Arc::clone(&node.store);
    blocking(move || store.has_hidden_row(KeyRef::new(db, &key), query).unwrap_or(false)).await
}

/// Asks the worker that keeps `ledger` to refresh `receipts`. Returns `None` if that worker does not reply.
pub async fn refresh_receipts(
    worker: &Rc<Worker>,
    ledger: LedgerId,
    receipts: &Acknowledgments,
) -> Option<Acknowledgments> {
    if ledger.node == worker.node().id {
        return receipts.refresh_on_worker(worker.node(), ledger.worker).await;
    }
    let mut bytes = Vec::new();
    receipts.encode(&mut bytes);
    let reply = call(worker, ledger.node, &[REFRESH_RECEIPTS, &bytes], [ledger.worker.into()]).await?;
    Acknowledgments::decode(&reply).ok().map(|(refreshed, _)| refreshed)
}

/// The other members of the cluster.
/// Other datacenters are left out: they catch up by gossip and log shipping.
pub fn peers(node: &Node) -> Vec<NodeId> {
    let topology = node.topology.load();
    let members = topology.iter().flat_map(|topology| topology.current_members());
    members.map(|member| member.id).filter(|id| *id != node.id && !node.is_remote(*id)).collect()
}

/// Sends `request` to every other member, and returns their replies. The entry is `None` for a member that is
/// down or does not reply.
pub async fn call_all_peers(worker: &Rc<Worker>, request: &[&[u8]]) -> Vec<Option<Vec<u8>>> {
    join_all(peers(worker.node()).into_iter().map(|node| call(worker, node, request, []))).await
}

/// The first result is whether the client was woken.
pub async fn wait_locally<'a>(
    worker: &'a Worker,
    key: KeyRef<'_>,
    condition: WaitCondition,
    waiting_since: Hlc,
) -> (bool, WaitQueueEntry<'a>) {
    let node = worker.node();
    let mut waiter = node.wait_queues.join(&node.store, worker.now().wall, key, condition, waiting_since);
    (tokio::time::timeout(QUEUE_WAIT_MAX, &mut waiter.wakeup).await.is_ok(), waiter)
}
