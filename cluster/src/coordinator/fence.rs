//! By which plan requests go, and fences against those that go by an earlier one ([`crate::transition`]).
//!
//! When whom requests ask changes, operations under way go on as they began. Once all of those have ended, this worker is
//! *routed* by the new epoch, and tells its peers so, by the links that its requests take. So nothing is added to a request.
//! Behind a fence it does nothing for a worker that has not told it.

use std::sync::Arc;
use std::time::Duration;

use super::Coordinator;
use super::shell::{LinkId, Shell};
use crate::message::{Message, Reason, RequestId};
use crate::node::NodeId;
use crate::ring::Ring;
use crate::time::MonoMicros;

/// How soon a peer is told again that could not be.
const TRY_AFTER: Duration = Duration::from_millis(100);

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct Routing {
    /// All operations under way began by this one or a later one.
    routed: u64,
    /// The number of the last operation that began before the present epoch.
    last_before: u32,
    /// Peers that are yet to be told `routed`, and when to try again.
    untold: Vec<NodeId>,
    try_at: MonoMicros,
    /// What the workers of peers have told, by the links that their requests take, ascending.
    told: Vec<(LinkId, u64)>,
}

impl Coordinator {
    /// Begins where the process before had ended: requests go by the plan of this epoch, and a fence against earlier ones, which
    /// that process may have put up, stands again. To be called before any link is there.
    pub fn begin_at(&mut self, epoch: u64) {
        // There is none before the first.
        (self.env.epoch, self.env.fence) = (epoch, if epoch > 1 { epoch } else { 0 });
        self.routing = Routing { routed: epoch, ..Routing::default() };
    }

    /// Uses a new ring, by which requests go since the epoch `routed_since`. Operations in flight keep the replicas they began
    /// with.
    pub fn set_ring(&mut self, ring: Arc<Ring>, routed_since: u64) {
        let former = std::mem::replace(&mut self.env.ring, ring);
        self.env.update_live();
        if routed_since > self.env.epoch {
            self.env.former_ring = Some(former);
            self.env.epoch = routed_since;
            self.routing.last_before = self.operations.last_number();
        }
    }

    /// Refuses from now on what is asked by an epoch before `epoch`. `false`: it does not, since a peer, or an operation of its
    /// own, may still ask so. If `is_forced`, only its own ones matter. Also `false` while this node holds an intent from
    /// before `epoch`: new replicas copy rows, not intents.
    pub fn fence(&mut self, epoch: u64, is_forced: bool) -> bool {
        let Routing { routed, told, .. } = &self.routing;
        if *routed < epoch || (!is_forced && told.iter().any(|&(_, told)| told < epoch)) {
            return false;
        }
        self.env.fence = self.env.fence.max(epoch);
        if self.env.fence >= self.env.epoch {
            self.env.former_ring = None;
        }
        !self.env.config.transactions.has_intent_before(epoch)
    }

    /// The far end has closed this link of its own.
    pub fn link_closed(&mut self, link: LinkId) {
        self.routing.told.retain(|&(known, _)| known != link);
    }

    /// The worker whose requests come by `link` is routed by `epoch`.
    pub(super) fn told_routed(&mut self, link: LinkId, epoch: u64) {
        let told = &mut self.routing.told;
        match told.binary_search_by_key(&link, |&(known, _)| known) {
            Ok(at) => drop(told.get_mut(at).map(|(_, told)| *told = epoch.max(*told))),
            Err(at) => told.insert(at, (link, epoch)),
        }
    }

    /// Tells peers when no operation is left that began by an earlier epoch.
    pub(super) fn tell_routed(&mut self, shell: &mut dyn Shell, now: MonoMicros) {
        let (epoch, Routing { routed, last_before, .. }) = (self.env.epoch, &self.routing);
        let (routed, last_before) = (*routed, *last_before);
        if routed == epoch && self.routing.untold.is_empty() {
            return;
        }
        self.routing.try_at = now + TRY_AFTER;
        if routed < epoch && !self.operations.is_any_as_old_as(last_before) {
            self.routing.routed = epoch;
            self.routing.untold.clone_from(&self.env.peers.linked);
        }
        if !self.routing.untold.is_empty() {
            let message = Message::Routed { epoch: self.routing.routed };
            self.routing.untold.retain(|&peer| !shell.send(peer, &message));
        }
    }

    /// When peers are to be told next, if some are.
    pub(super) fn next_telling(&self) -> Option<MonoMicros> {
        let Routing { routed, untold, try_at, .. } = &self.routing;
        (*routed < self.env.epoch || !untold.is_empty()).then_some(*try_at)
    }

    /// There is a new link to `peer`: it is told before anything is asked.
    pub(super) fn greet(&mut self, shell: &mut dyn Shell, peer: NodeId) {
        let message = Message::Routed { epoch: self.routing.routed };
        if self.env.epoch > 0 && !shell.send(peer, &message) {
            self.routing.untold.push(peer);
        }
    }

    pub(super) fn forget_to_tell(&mut self, peer: NodeId) {
        self.routing.untold.retain(|&untold| untold != peer);
    }

    /// Whether nothing is done of what is asked by `link`.
    pub(super) fn is_fenced_off(&self, link: LinkId) -> bool {
        let (told, fence) = (&self.routing.told, &self.env.fence);
        let told = || told.binary_search_by_key(&link, |&(known, _)| known).ok().and_then(|at| told.get(at));
        *fence > 0 && told().is_none_or(|(_, told)| told < fence)
    }

    /// Refuses what is asked by an earlier plan.
    pub(super) fn turn_down(&mut self, shell: &mut dyn Shell, link: LinkId, message: &Message<'_>) {
        self.env.statistics.fenced_off += 1;
        if let Some(request) = message.question().filter(|request| *request != RequestId::NONE) {
            shell.respond(link, &Message::Failed { request, reason: Reason::NotReplica });
        }
    }
}
