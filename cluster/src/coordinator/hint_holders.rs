//! Reads during hinted handoff: a replica that has returned may lack rows that hint holders still store for
//! it.
//!
//! While a replica was down, fallbacks replaced it, and a write may have been acknowledged by fallbacks
//! alone. A replica that has not received all its hints is therefore *stale*: its reply to a read counts only
//! together with the replies of its *hint holders*, the nodes that store hints for it and are not replicas of
//! the key. Usually enough other replicas are available, and the read contacts neither the stale replica nor
//! its hint holders.
//!
//! Gossip reports which nodes hold hints for which targets ([`HintTargetSet`]), but with a delay. For a short
//! time after a node returns, every node is therefore assumed to hold hints for it. The same applies to this
//! node if it previously had no peers.

use std::time::Duration;

use gyre_storage::KeyRef;

use super::Coordinator;
use super::context::Environment;
use super::replicas::Replicas;
use crate::gossip::HintTargetSet;
use crate::level::QuorumMode;
use crate::node::NodeId;
use crate::time::MonoMicros;

/// The time within which gossip reports the hint holders of a returned node. That state is broadcast to all
/// nodes, and a node that has just started receives it in its first gossip rounds.
const GOSSIP_DELAY_MAX: Duration = Duration::from_secs(3);
/// How many nodes clockwise from a key's replicas may have served as fallbacks. The first live ones are
/// chosen.
const FALLBACKS_MAX: usize = 8;

/// A worker's view of the hint holders. Almost always empty.
#[derive(Debug, Default)]
pub(crate) struct HintHolders {
    /// Each hint holder and the targets that it has announced.
    known: Vec<(NodeId, HintTargetSet)>,
    /// Nodes that returned recently, and when; `None` until the next tick supplies the time.
    returned: Vec<(NodeId, Option<MonoMicros>)>,
}

impl HintHolders {
    /// Records that `node` is reachable again or has restarted.
    pub(crate) fn record_return(&mut self, node: NodeId) {
        self.returned.retain(|(known, _)| *known != node);
        self.returned.push((node, None));
    }

    /// Expires old entries of `returned`. Cheap unless a node has returned recently.
    pub(crate) fn expire(&mut self, now: MonoMicros) {
        self.returned.retain_mut(|(_, since)| now.since(*since.get_or_insert(now)) < GOSSIP_DELAY_MAX);
    }

    fn may_hold_hints(&self, hint_holder: NodeId, target: NodeId) -> bool {
        self.returned.iter().any(|(node, _)| *node == target)
            || self.known.iter().any(|(node, targets)| *node == hint_holder && targets.may_include(target))
    }
}

impl Environment {
    /// For a read of `key`, marks the stale owners among `replicas` and adds their hint holders.
    pub(crate) fn add_hint_holders(&self, replicas: &mut Replicas, key: KeyRef<'_>, quorum_mode: QuorumMode) {
        let hint_holders = &self.peers.hint_holders;
        if hint_holders.known.is_empty() && hint_holders.returned.is_empty()
            || quorum_mode == QuorumMode::Strict
        {
            return;
        }
        for node in self.ring.fallbacks(key.slot()).take(FALLBACKS_MAX) {
            if replicas.mark_stale(|owner| hint_holders.may_hold_hints(node, owner)) && self.is_alive(node) {
                replicas.add_hint_holder(node);
            }
        }
    }
}

impl Coordinator {
    /// Records the targets for which `hint_holder`, which may be this node, holds hints.
    pub fn set_hint_targets(&mut self, hint_holder: NodeId, targets: HintTargetSet) {
        let known = &mut self.env.peers.hint_holders.known;
        known.retain(|(node, _)| *node != hint_holder);
        if !targets.is_empty() {
            known.push((hint_holder, targets));
        }
    }
}
