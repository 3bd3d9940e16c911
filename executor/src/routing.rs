//! Chooses the node on which transactions run. Transactions that access the same keys should reach the same
//! node, where they are batched or queued instead of conflicting.

use std::rc::Rc;

use gyre_cluster::coordinator::Coordinator;
use gyre_cluster::node::NodeId;
use gyre_storage::KeyRef;
use smallvec::SmallVec;

use crate::request::{ClientOptions, Request, Transaction, TransactionFlags};

/// A subset of a request's transactions that must run in order, as indexes into `Request::transactions`.
pub(crate) type Partition = SmallVec<usize, 4>;

/// Splits `request` into partitions that may run concurrently. If the request writes, no transaction watches
/// keys or requires [`TransactionFlags::ORDER`], and each transaction's keys have a common primary, there is
/// one partition per primary, and no two partitions share a key. Otherwise all transactions form one
/// partition.
pub(crate) fn partition(core: &Coordinator, request: &Request) -> SmallVec<Partition, 1> {
    let single_partition = || SmallVec::from([Partition::from_iter(0..request.transactions.len())]);
    if request.transactions.len() == 1 || request.requires(TransactionFlags::ORDER) || request.is_read_only()
    {
        return single_partition();
    }
    let mut partitions: Vec<(NodeId, Partition)> = Vec::new();
    for (index, transaction) in request.transactions.iter().enumerate() {
        let primary = common_primary(core, &request.options, transaction.keys(request.options.db));
        let Some(primary) = primary.filter(|_| transaction.watched.is_empty()) else {
            return single_partition();
        };
        match partitions.iter_mut().find(|(node, _)| *node == primary) {
            Some((_, partition)) => partition.push(index),
            None => partitions.push((primary, Partition::from([index]))),
        }
    }
    partitions.into_iter().map(|(_, partition)| partition).collect()
}

/// Truncates `request` to the longest prefix of transactions that can run on one node, and returns that node.
///
/// Requests that are read-only or need their connection run on the client's node. A single transaction runs
/// on the primary of its first key. Several transactions run on the common primary of their keys, or else on
/// the node with the lowest ID that stores all those keys.
pub(crate) fn route(core: &Coordinator, request: &mut Request) -> NodeId {
    if request.is_read_only() || !request.may_move() {
        return core.node();
    }
    let options = request.options;
    if let Some(primary) = common_primary(core, &options, request.keys()) {
        return primary;
    }
    let Some(first_key) = request.keys().next() else { return core.node() };
    let (count, lowest_node) = colocated_prefix(core, first_key, &request.transactions);
    let first_primary = core.primary_of(first_key, options.levels.quorum_mode);
    request.transactions.truncate(count.max(1));
    let node = common_primary(core, &options, request.keys()).or(lowest_node.filter(|_| count > 1));
    node.or(first_primary).unwrap_or(core.node())
}

/// Counts the leading `transactions` whose keys are all stored on one and the same live replica of
/// `first_key`. Also returns the lowest ID of such a replica.
fn colocated_prefix(
    core: &Coordinator,
    first_key: KeyRef<'_>,
    transactions: &[Rc<Transaction>],
) -> (usize, Option<NodeId>) {
    let replicas = core.replicas_of(first_key).iter().copied();
    let (mut nodes, mut lowest_node) =
        (Vec::from_iter(replicas.filter(|node| core.accepts_writes(*node))), None);
    for (index, transaction) in transactions.iter().enumerate() {
        transaction
            .keys(first_key.db)
            .for_each(|key| nodes.retain(|node| core.replicas_of(key).contains(node)));
        if nodes.is_empty() {
            return (index, lowest_node);
        }
        lowest_node = nodes.iter().min().copied();
    }
    (transactions.len(), lowest_node)
}

/// The node that is the primary of all `keys`, if there is one.
fn common_primary<'k>(
    core: &Coordinator,
    options: &ClientOptions,
    keys: impl Iterator<Item = KeyRef<'k>>,
) -> Option<NodeId> {
    let mut primaries = keys.map(|key| core.primary_of(key, options.levels.quorum_mode));
    primaries.next()?.filter(|first| primaries.all(|primary| primary == Some(*first)))
}
