//! What a node knows about its peers while it is *fresh*, that is, does not belong to a cluster yet. The node
//! keeps the latest status message of each peer, and derives from those statuses the *required nodes*: the
//! nodes that must agree before a cluster forms.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::message::{BOOTSTRAP_NODES_MAX, BootstrapBallot, BootstrapStatus, SeedConnection};
use super::{REACHABILITY_TIMEOUT_MS, WaitReason};
use crate::node::NodeId;
use crate::time::MonoMicros;

/// A peer is dropped from the view once no status has arrived from it for this many milliseconds.
const STATUS_RETENTION_MS: u64 = 60_000;

/// A node's *view* of its fresh peers: the latest status that it has received directly from each of them. A
/// peer that is only listed as reachable in another peer's status is not part of the view.
#[derive(Debug, Default)]
pub(super) struct View {
    received: BTreeMap<NodeId, ReceivedStatus>,
}

#[derive(Debug)]
struct ReceivedStatus {
    status: BootstrapStatus,
    received_at: MonoMicros,
}

impl View {
    /// Records a status received at `now`. Returns whether the sender is new, has restarted, has become
    /// reachable again, or reports a change in its seeds. If the result is true, this node should broadcast
    /// its own status immediately.
    pub(super) fn record_status(&mut self, now: MonoMicros, status: BootstrapStatus) -> bool {
        let is_full = self.received.len() >= BOOTSTRAP_NODES_MAX;
        match self.received.entry(status.member.id) {
            Entry::Vacant(vacant) if !is_full => {
                vacant.insert(ReceivedStatus { status, received_at: now });
                true
            }
            Entry::Vacant(_) => false,
            Entry::Occupied(mut occupied) => {
                let sort_key = |status: &BootstrapStatus| (status.member.incarnation, status.seq);
                let previous = occupied.get();
                if sort_key(&status) <= sort_key(&previous.status) {
                    return false;
                }
                let has_changed = status.member.incarnation != previous.status.member.incarnation
                    || status.seeds != previous.status.seeds
                    || !is_recent(now, previous);
                occupied.insert(ReceivedStatus { status, received_at: now });
                has_changed
            }
        }
    }

    /// Drops the nodes that have been silent for [`STATUS_RETENTION_MS`].
    pub(super) fn drop_silent_nodes(&mut self, now: MonoMicros) {
        self.received
            .retain(|_, received| now.micros_since(received.received_at) < STATUS_RETENTION_MS * 1_000);
    }

    /// The latest status of `node`, however old.
    pub(super) fn latest_status(&self, node: NodeId) -> Option<&BootstrapStatus> {
        self.received.get(&node).map(|received| &received.status)
    }

    /// The latest status of `node`, if it arrived within the last [`REACHABILITY_TIMEOUT_MS`].
    pub(super) fn recent_status(&self, now: MonoMicros, node: NodeId) -> Option<&BootstrapStatus> {
        self.received.get(&node).filter(|received| is_recent(now, received)).map(|received| &received.status)
    }

    /// The latest statuses of all nodes that count as reachable.
    pub(super) fn recent_statuses(&self, now: MonoMicros) -> impl Iterator<Item = &BootstrapStatus> {
        self.received
            .values()
            .filter(move |received| is_recent(now, received))
            .map(|received| &received.status)
    }

    /// All nodes in the view.
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.received.keys().copied()
    }

    /// Whether the attempt to form a cluster that `ballot` identifies has been aborted, according to the
    /// latest status of the node that made the attempt (the proposer). That is the case if the proposer has
    /// reported the abort, or has restarted without forming a cluster.
    pub(super) fn is_attempt_aborted(&self, ballot: &BootstrapBallot) -> bool {
        self.latest_status(ballot.proposer).is_some_and(|status| {
            let incarnation = status.member.incarnation;
            incarnation > ballot.incarnation
                || (incarnation == ballot.incarnation && status.aborted_attempts >= ballot.attempt)
        })
    }

    /// The nodes that must agree before this node (`own_id`) can form a cluster: the node itself and its
    /// transitive seeds (its seeds, their seeds, and so on).
    ///
    /// Returns `None` if some required nodes do not have this node as a transitive seed. Those nodes can form
    /// a cluster without this node, so one of them must propose the cluster, and this node must not.
    ///
    /// # Errors
    /// The reason that the required nodes cannot form a cluster yet: an unreachable seed, an unresponsive
    /// node, or a node with a different replication factor.
    pub(super) fn required_nodes(
        &self,
        now: MonoMicros,
        own_id: NodeId,
        own_seeds: &[SeedConnection],
        replication_factor: u8,
    ) -> Result<Option<BTreeSet<NodeId>>, WaitReason> {
        let mut required_nodes = BTreeSet::from([own_id]);
        let mut listed_by: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        let mut to_visit = vec![own_id];
        while let Some(node) = to_visit.pop() {
            let seeds = if node == own_id {
                own_seeds
            } else {
                let status = self.recent_status(now, node).ok_or(WaitReason::UnresponsiveNode { node })?;
                if status.replication_factor != replication_factor {
                    let (ours, theirs) = (replication_factor, status.replication_factor);
                    return Err(WaitReason::ReplicationFactorMismatch { node, ours, theirs });
                }
                &status.seeds
            };
            for seed in seeds {
                let unreachable_error =
                    || WaitReason::UnreachableSeed { addr: seed.addr.clone(), listed_by: node };
                let seed_node = seed.node.ok_or_else(unreachable_error)?;
                listed_by.entry(seed_node).or_default().push(node);
                if required_nodes.insert(seed_node) {
                    to_visit.push(seed_node);
                }
            }
        }
        let dependents = transitive_dependents(own_id, &listed_by);
        Ok((dependents == required_nodes).then_some(required_nodes))
    }
}

/// The node `own_id` and all nodes that have it as a transitive seed. `listed_by` maps each node to the nodes
/// that have it in their seed lists.
fn transitive_dependents(own_id: NodeId, listed_by: &BTreeMap<NodeId, Vec<NodeId>>) -> BTreeSet<NodeId> {
    let mut dependents = BTreeSet::from([own_id]);
    let mut to_visit = vec![own_id];
    while let Some(node) = to_visit.pop() {
        for &dependent in listed_by.get(&node).map(Vec::as_slice).unwrap_or_default() {
            if dependents.insert(dependent) {
                to_visit.push(dependent);
            }
        }
    }
    dependents
}

fn is_recent(now: MonoMicros, received: &ReceivedStatus) -> bool {
    now.micros_since(received.received_at) < REACHABILITY_TIMEOUT_MS * 1_000
}
