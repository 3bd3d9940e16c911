//! Reads during hinted handoff: a replica that is back after being down may lack rows that hint holders still
//! store for it.
//!
//! While a replica was down, fallbacks replaced it, and a write may have been acknowledged by fallbacks
//! alone. A replica that has not received all its hints is therefore *stale*: its reply to a read counts
//! toward the quorum only if its *hint holders* have replied too. In this module, the hint holders are the
//! nodes that store hints for the stale replica and are not themselves replicas of the key. Usually enough
//! other replicas are available, and the read contacts neither the stale replica nor its hint holders.
//!
//! The *target* of a hint is the replica that has missed the write. Gossip reports which nodes hold hints for
//! which targets ([`HintTargetSet`]), but with a delay. For a short time after a node *returns* (becomes
//! reachable again or restarts), every other node is therefore assumed to hold hints for it. If the local
//! node had no live peers and then reaches one, the local node was probably the one that was cut off, so it
//! is also treated as a node that has returned.

use std::time::Duration;

use gyre_storage::KeyRef;

use super::Coordinator;
use super::context::CoordinatorState;
use super::replicas::Replicas;
use crate::gossip::HintTargetSet;
use crate::level::{QuorumMode, Scope};
use crate::node::NodeId;
use crate::time::MonoMicros;

/// The longest time that gossip is expected to take to report the hint holders of a node that has returned.
/// Hint holders broadcast their targets to all nodes, and a node that has just started learns the targets in
/// its first gossip rounds.
const GOSSIP_DELAY_MAX: Duration = Duration::from_secs(3);
/// How many of the nodes that follow a key's replicas on the ring are considered as possible hint holders.
/// Writes choose the first live nodes after the replicas as fallbacks, so nodes further along are unlikely to
/// hold hints for the key.
const FALLBACKS_MAX: usize = 8;

/// A worker's view of the hint holders. Both lists are empty unless a node has recently been down.
#[derive(Debug, Default)]
pub(crate) struct HintHolders {
    /// Each hint holder and the targets that it has announced.
    announced_targets: Vec<(NodeId, HintTargetSet)>,
    /// The nodes that returned recently, each with the time of its return. That time is `None` until the next
    /// call of `forget_old_returns` fills it in.
    returned_nodes: Vec<(NodeId, Option<MonoMicros>)>,
}

impl HintHolders {
    /// Records that `node` is reachable again or has restarted.
    pub(crate) fn record_return(&mut self, node: NodeId) {
        self.returned_nodes.retain(|(returned_node, _)| *returned_node != node);
        self.returned_nodes.push((node, None));
    }

    /// Removes the entries of `returned_nodes` that are older than `GOSSIP_DELAY_MAX`. Cheap unless a node
    /// has returned recently.
    pub(crate) fn forget_old_returns(&mut self, now: MonoMicros) {
        self.returned_nodes
            .retain_mut(|(_, returned_at)| now.since(*returned_at.get_or_insert(now)) < GOSSIP_DELAY_MAX);
    }

    fn is_empty(&self) -> bool {
        self.announced_targets.is_empty() && self.returned_nodes.is_empty()
    }

    fn may_hold_hints(&self, hint_holder: NodeId, target: NodeId) -> bool {
        self.returned_nodes.iter().any(|(node, _)| *node == target)
            || self
                .announced_targets
                .iter()
                .any(|(node, targets)| *node == hint_holder && targets.may_include(target))
    }
}

impl CoordinatorState {
    /// Whether a read of `key` would find one of `replicas` stale.
    pub(crate) fn has_stale_replica(
        &self,
        replicas: &Replicas,
        key: KeyRef<'_>,
        quorum_mode: QuorumMode,
    ) -> bool {
        !self.peers.hint_holders.is_empty() && {
            let mut replicas = *replicas;
            self.add_hint_holders(&mut replicas, key, quorum_mode);
            replicas.has_replicas_awaiting_hints()
        }
    }

    /// For a read of `key`, marks which of `replicas` are stale, and adds their hint holders to `replicas`.
    pub(crate) fn add_hint_holders(&self, replicas: &mut Replicas, key: KeyRef<'_>, quorum_mode: QuorumMode) {
        let hint_holders = &self.peers.hint_holders;
        if hint_holders.is_empty() || quorum_mode == QuorumMode::Strict || replicas.is_global() {
            return;
        }
        for node in self.ring.fallbacks(key.slot()).take(FALLBACKS_MAX) {
            if replicas.mark_stale(|replica| hint_holders.may_hold_hints(node, replica))
                && self.is_alive(node)
            {
                replicas.add_hint_holder(node);
            }
        }
    }
}

impl Coordinator {
    /// Whether a transaction should read `keys` at its consistency level from the start, because a replica of
    /// one of them is stale. The commit would then reject reads from a single replica.
    ///
    /// Returns `false` if any key in the cluster may lack a live majority. Transactions that write such a key
    /// rely on that rejection to be run one after the other.
    pub fn should_read_quorum<'k>(
        &self,
        mut keys: impl Iterator<Item = KeyRef<'k>>,
        quorum_mode: QuorumMode,
    ) -> bool {
        let env = &self.env;
        let absent_members = env.ring.members().iter().filter(|&&member| !env.accepts_writes(member));
        !env.peers.hint_holders.is_empty()
            && 2 * absent_members.count() < env.ring.replicas_per_slot()
            && keys.any(|key| {
                env.has_stale_replica(&env.replicas(key, Scope::Local, quorum_mode), key, quorum_mode)
            })
    }

    /// Records the targets for which `hint_holder`, which may be this node, holds hints.
    pub fn set_hint_targets(&mut self, hint_holder: NodeId, targets: HintTargetSet) {
        let announced_targets = &mut self.env.peers.hint_holders.announced_targets;
        announced_targets.retain(|(node, _)| *node != hint_holder);
        if !targets.is_empty() {
            announced_targets.push((hint_holder, targets));
        }
    }
}
