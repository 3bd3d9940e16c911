//! The read with which a new primary finds out whether the former primary has applied a read-modify-write
//! (RMW). See [`crate::coordinator::primary`] for the failover protocol.

use gyre_storage::Hlc;

use super::ReadRound;
use crate::coordinator::context::Context;
use crate::level::Consistency;
use crate::message::{DigestScope, Message};
use crate::ring::bit;

impl ReadRound {
    /// Fences the RMW that was requested at `requested_at`, so that the replicas reject the former primary's row
    /// from now on. Must be called before the initial requests. Links deliver messages in order, so the read
    /// sees any row that a replica has accepted before the fence.
    pub(crate) fn fence_former_primary(&mut self, cx: &mut Context<'_>, requested_at: Hlc) {
        let key_hash = cx.key.hash64();
        cx.shell.record_failover(key_hash, requested_at);
        let mut unfenced_mask = 0;
        for (index, node) in self.replicas.iter() {
            let needs_fence = !cx.is_self(node) && !self.replicas.is_extra_hint_holder(index);
            if needs_fence && !cx.send(node, &Message::Failover { key_hash, requested_at }) {
                unfenced_mask |= bit(index);
            }
        }
        self.unfenced_mask = Some(unfenced_mask);
    }

    /// Whether a majority of the replicas may have missed the fence. A sloppy quorum can be met nevertheless.
    pub(super) fn has_fencing_failed(&self) -> bool {
        self.unfenced_mask.is_some_and(|mask| {
            !self.replicas.quorum(Consistency::Quorum).is_met_with(self.replicas.live_owners() & !mask)
        })
    }

    /// What the replicas must agree on. After a failover, equal contents are not enough: the former primary may
    /// have removed an element that this node has never stored.
    pub(super) fn digest_scope(&self) -> DigestScope {
        if self.unfenced_mask.is_some() { DigestScope::WithDeletions } else { DigestScope::Contents }
    }

    /// Sends `request` to replica `index`. Returns `false` if it cannot be sent, or if the replica must not count
    /// toward the quorum because it may have missed the fence.
    pub(super) fn send_request(&self, cx: &mut Context<'_>, index: usize, request: &Message<'_>) -> bool {
        self.unfenced_mask.is_none_or(|mask| mask & bit(index) == 0)
            && cx.send(self.replicas.contact(index), request)
    }
}
