//! Epoch fencing: rejects requests that were *routed by* an outdated ring, that is, requests whose
//! coordinator chose the replicas from that ring ([`crate::transition`]).
//!
//! When a new epoch changes the ring, operations in flight keep the replicas that they started with. Once all
//! those operations have ended, every request of this worker is routed by the new ring. The worker then
//! announces the new epoch on each link that carries its requests, so individual requests need no epoch
//! field. Later, the control plane sets a *fence* at that epoch. From then on, this worker rejects the
//! requests of every peer worker that has not announced that epoch or a later one.

use std::sync::Arc;
use std::time::Duration;

use super::Coordinator;
use super::shell::{LinkId, Shell};
use crate::message::{Message, Reason, RequestId};
use crate::node::NodeId;
use crate::ring::Ring;
use crate::time::{MonoMicros, Now};

/// The delay before an announcement that could not be sent is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Tracks which epoch's ring this worker and each peer worker use to route requests. See the [module
/// documentation](self).
#[derive(Debug, Default)]
pub(crate) struct RoutingEpochs {
    /// Every operation in flight began in this epoch or a later one.
    oldest_active_epoch: u64,
    /// The generation (sequence number) of the last operation that began before the current epoch.
    last_generation_before_epoch: u32,
    /// The peers to which `oldest_active_epoch` has yet to be announced.
    peers_to_notify: Vec<NodeId>,
    /// The time of the next attempt to announce the epoch.
    retry_at: MonoMicros,
    /// For each inbound link, the epoch that the peer worker at its other end has announced. Sorted by link.
    announced_epochs: Vec<(LinkId, u64)>,
}

impl Coordinator {
    /// Resumes at `epoch` after a restart. The worker routes requests by the ring of that epoch. It also
    /// rejects requests from earlier epochs, because this node may have set a fence at `epoch` before it
    /// restarted. Must be called before any link is up.
    pub fn resume_at_epoch(&mut self, epoch: u64) {
        // Epoch 1 needs no fence, because there is no earlier ring.
        (self.env.epoch, self.env.fence_epoch) = (epoch, if epoch > 1 { epoch } else { 0 });
        self.routing = RoutingEpochs { oldest_active_epoch: epoch, ..RoutingEpochs::default() };
    }

    /// Installs a new ring. `ring_epoch` is the epoch in which that ring took effect for routing requests.
    /// Operations in flight keep their replicas.
    pub fn set_ring(&mut self, ring: Arc<Ring>, ring_epoch: u64) {
        let former_ring = self.env.replace_ring(ring);
        self.env.update_live();
        if ring_epoch > self.env.epoch {
            self.env.former_ring = Some(former_ring);
            self.env.epoch = ring_epoch;
            self.routing.last_generation_before_epoch = self.operations.last_generation();
        }
    }

    /// Rejects all further requests that were routed by the ring of an epoch before `epoch`. Returns `true`
    /// once the fence is set and the ring transition may proceed.
    ///
    /// Returns `false` and sets no fence while a peer or a local operation may still send such requests. If
    /// `is_forced` is set, only local operations delay the fence, and peers are ignored.
    ///
    /// If this node still holds a transaction's intent from before `epoch`, the fence is set but the result
    /// is `false`. The transition must wait for that transaction, because new replicas copy only rows and
    /// would miss the writes in the intent.
    pub fn fence(&mut self, epoch: u64, is_forced: bool) -> bool {
        let RoutingEpochs { oldest_active_epoch, announced_epochs, .. } = &self.routing;
        if *oldest_active_epoch < epoch
            || (!is_forced && announced_epochs.iter().any(|&(_, announced_epoch)| announced_epoch < epoch))
        {
            return false;
        }
        self.env.fence_epoch = self.env.fence_epoch.max(epoch);
        if self.env.fence_epoch >= self.env.epoch {
            self.env.former_ring = None;
        }
        !self.env.config.transactions.has_intent_before(epoch)
    }

    /// Reports that the inbound `link` has closed. Forgets its announced epoch, its uncommitted shipped writes,
    /// and the rows that were prepared over it.
    pub fn link_closed(&mut self, shell: &mut dyn Shell, now: Now, link: LinkId) {
        self.abandon_prepared_rows(shell, now, link);
        self.gateway.on_link_closed(link);
        self.routing.announced_epochs.retain(|&(known_link, _)| known_link != link);
    }

    /// Records that the worker at the other end of `link` routes its requests by the ring of `epoch`.
    pub(super) fn record_peer_epoch(&mut self, link: LinkId, epoch: u64) {
        let announced = &mut self.routing.announced_epochs;
        match announced.binary_search_by_key(&link, |&(known_link, _)| known_link) {
            Ok(index) => {
                let (_, known_epoch) = announced.get_mut(index).expect("the search has found this index");
                *known_epoch = epoch.max(*known_epoch);
            }
            Err(index) => announced.insert(index, (link, epoch)),
        }
    }

    /// Announces the current epoch to peers once all operations of earlier epochs have ended.
    pub(super) fn announce_epoch(&mut self, shell: &mut dyn Shell, now: MonoMicros) {
        let (epoch, RoutingEpochs { oldest_active_epoch, last_generation_before_epoch, .. }) =
            (self.env.epoch, &self.routing);
        let (oldest_active_epoch, last_generation_before_epoch) =
            (*oldest_active_epoch, *last_generation_before_epoch);
        if oldest_active_epoch == epoch && self.routing.peers_to_notify.is_empty() {
            return;
        }
        self.routing.retry_at = now + RETRY_DELAY;
        if oldest_active_epoch < epoch
            && !self.operations.has_any_up_to_generation(last_generation_before_epoch)
        {
            self.routing.oldest_active_epoch = epoch;
            self.routing.peers_to_notify.clone_from(&self.env.peers.linked);
        }
        if !self.routing.peers_to_notify.is_empty() {
            let message = Message::RoutingEpoch { epoch: self.routing.oldest_active_epoch };
            self.routing.peers_to_notify.retain(|&peer| !shell.send(peer, &message));
        }
    }

    /// The time of the next announcement attempt, if one is pending.
    pub(super) fn next_announcement(&self) -> Option<MonoMicros> {
        let RoutingEpochs { oldest_active_epoch, peers_to_notify, retry_at, .. } = &self.routing;
        (*oldest_active_epoch < self.env.epoch || !peers_to_notify.is_empty()).then_some(*retry_at)
    }

    /// Announces the epoch on a new link to `peer`, before any request is sent on it.
    pub(super) fn announce_epoch_to(&mut self, shell: &mut dyn Shell, peer: NodeId) {
        let message = Message::RoutingEpoch { epoch: self.routing.oldest_active_epoch };
        if self.env.epoch > 0 && !shell.send(peer, &message) {
            self.routing.peers_to_notify.push(peer);
        }
    }

    pub(super) fn cancel_announcement(&mut self, peer: NodeId) {
        self.routing.peers_to_notify.retain(|&pending_peer| pending_peer != peer);
    }

    /// Whether the fence rejects the requests that arrive on `link`.
    pub(super) fn is_fenced(&self, link: LinkId) -> bool {
        let (announced, fence_epoch) = (&self.routing.announced_epochs, &self.env.fence_epoch);
        let announced = || {
            announced
                .binary_search_by_key(&link, |&(known_link, _)| known_link)
                .ok()
                .and_then(|index| announced.get(index))
        };
        *fence_epoch > 0 && announced().is_none_or(|(_, announced)| announced < fence_epoch)
    }

    /// Rejects a request that was routed by an outdated ring.
    pub(super) fn reject_fenced(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        link: LinkId,
        message: &Message<'_>,
    ) {
        if matches!(message, Message::CasDecision { .. }) {
            self.abandon_prepared_rows(shell, now, link);
        }
        if let Some(request) = message.request_id().filter(|request| *request != RequestId::NONE) {
            shell.respond(link, &Message::Failed { request, reason: Reason::Declined });
        }
    }
}
