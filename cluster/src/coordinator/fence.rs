//! Epoch fencing: rejects requests that were routed by an outdated ring plan ([`crate::transition`]).
//!
//! When routing changes, operations in flight keep their replicas. Once all of them have ended, this worker
//! is *routed* by the new epoch. It announces that to its peers on the links that carry its requests, so
//! individual requests need no epoch field. Once a fence is in place, this worker rejects the requests of
//! every worker that has not announced the fence's epoch.

use std::sync::Arc;
use std::time::Duration;

use super::Coordinator;
use super::shell::{LinkId, Shell};
use crate::message::{Message, Reason, RequestId};
use crate::node::NodeId;
use crate::ring::Ring;
use crate::time::MonoMicros;

/// The delay before an announcement that could not be sent is retried.
const TRY_AFTER: Duration = Duration::from_millis(100);

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct Routing {
    /// Every operation in flight began in this epoch or a later one.
    routed: u64,
    /// The number of the last operation that began before the current epoch.
    last_before: u32,
    /// The peers to which `routed_epoch` has yet to be announced, and the time of the next attempt.
    untold: Vec<NodeId>,
    try_at: MonoMicros,
    /// The epochs that peer workers have announced, sorted by the link that carries their requests.
    told: Vec<(LinkId, u64)>,
}

impl Coordinator {
    /// Resumes at `epoch` after a restart: routes by its plan, and restores the fence against earlier epochs
    /// that the previous process may have set. Must be called before any link is up.
    pub fn begin_at(&mut self, epoch: u64) {
        // No epoch precedes the first, so there is nothing to fence.
        (self.env.epoch, self.env.fence) = (epoch, if epoch > 1 { epoch } else { 0 });
        self.routing = Routing { routed: epoch, ..Routing::default() };
    }

    /// Installs a new ring, whose routing has applied since the epoch `routed_since`. Operations in flight
    /// keep their replicas.
    pub fn set_ring(&mut self, ring: Arc<Ring>, routed_since: u64) {
        let former = std::mem::replace(&mut self.env.ring, ring);
        self.env.update_live();
        if routed_since > self.env.epoch {
            self.env.former_ring = Some(former);
            self.env.epoch = routed_since;
            self.routing.last_before = self.operations.last_number();
        }
    }

    /// Rejects all further requests that were routed by an epoch before `epoch`.
    ///
    /// Returns `false` and sets no fence while a peer or a local operation may still send such requests. With
    /// `is_forced`, only local operations are considered. Also returns `false` while this node holds an
    /// intent from before `epoch`, because new replicas copy rows, not intents.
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

    /// Forgets `link`, an inbound link that the peer has closed.
    pub fn link_closed(&mut self, link: LinkId) {
        self.routing.told.retain(|&(known, _)| known != link);
    }

    /// Records that the worker at the other end of `link` is routed by `epoch`.
    pub(super) fn told_routed(&mut self, link: LinkId, epoch: u64) {
        let told = &mut self.routing.told;
        match told.binary_search_by_key(&link, |&(known, _)| known) {
            Ok(at) => drop(told.get_mut(at).map(|(_, told)| *told = epoch.max(*told))),
            Err(at) => told.insert(at, (link, epoch)),
        }
    }

    /// Announces the current epoch to peers once all operations of earlier epochs have ended.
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

    /// The time of the next announcement attempt, if one is pending.
    pub(super) fn next_telling(&self) -> Option<MonoMicros> {
        let Routing { routed, untold, try_at, .. } = &self.routing;
        (*routed < self.env.epoch || !untold.is_empty()).then_some(*try_at)
    }

    /// Announces the epoch on a new link to `peer`, before any request is sent on it.
    pub(super) fn greet(&mut self, shell: &mut dyn Shell, peer: NodeId) {
        let message = Message::Routed { epoch: self.routing.routed };
        if self.env.epoch > 0 && !shell.send(peer, &message) {
            self.routing.untold.push(peer);
        }
    }

    pub(super) fn forget_to_tell(&mut self, peer: NodeId) {
        self.routing.untold.retain(|&untold| untold != peer);
    }

    /// Whether the fence rejects the requests that arrive on `link`.
    pub(super) fn is_fenced_off(&self, link: LinkId) -> bool {
        let (told, fence) = (&self.routing.told, &self.env.fence);
        let told = || told.binary_search_by_key(&link, |&(known, _)| known).ok().and_then(|at| told.get(at));
        *fence > 0 && told().is_none_or(|(_, told)| told < fence)
    }

    /// Rejects a request that was routed by an outdated plan.
    pub(super) fn turn_down(&mut self, shell: &mut dyn Shell, link: LinkId, message: &Message<'_>) {
        self.env.statistics.fenced_off += 1;
        if let Some(request) = message.question().filter(|request| *request != RequestId::NONE) {
            shell.respond(link, &Message::Failed { request, reason: Reason::NotReplica });
        }
    }
}
