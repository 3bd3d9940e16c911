//! The timer of a quorum read, which hedges slow requests and drives the phases that poll.

use super::{ReadPhase, ReadRound, ReplicaReply};
use crate::coordinator::context::Context;

impl ReadRound {
    /// Schedules a *hedged read*: a request to one more replica, which is sent if a reply is late. Does
    /// nothing if no reply is outstanding or there is no spare replica.
    pub(super) fn schedule_hedge(&self, cx: &mut Context<'_>) {
        if self.mask(ReplicaReply::is_pending) != 0 && self.replicas.len() > self.quorum.needed() {
            cx.schedule_hedge();
        }
    }

    /// Hedges a slow read by contacting one more replica. If the consistency level needs only one reply, no
    /// fallback is contacted. A fallback may not have the key, so its reply could make the read report the
    /// key as missing just because a replica was slow.
    pub(crate) fn hedge(&mut self, cx: &mut Context<'_>) {
        // This method is also called by the timer that ends a pause between digest retries.
        self.digest_retries.has_timer_fired = true;
        match self.phase {
            ReadPhase::AwaitShipping { .. } => self.poll_shipping(cx),
            ReadPhase::FenceExpiry(fence) => self.poll_expiry_fence(cx, fence),
            ReadPhase::Repair { .. } => {}
            ReadPhase::GatherReplies | ReadPhase::FetchRecords => {
                let is_hedged = self.contact_another(cx, self.quorum.needed() > 1);
                cx.env.statistics.speculative_retries += u64::from(is_hedged);
            }
        }
    }
}
