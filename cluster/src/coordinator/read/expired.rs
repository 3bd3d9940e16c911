//! The quorum read of a recently expired key, which [fences](crate::coordinator::expiry) earlier renewals.
//!
//! A replica acknowledges the fence only while the key is unlocked, so that no write is between its validation and
//! its commit there. Once a majority has done so, every earlier renewal is either stored or bound to fail. The read
//! then starts over, and sees the renewals that were stored.

use gyre_storage::{Record, UnixMillis};

use super::{ReadPhase, ReadRound};
use crate::coordinator::cas_replica::serve_cas_cancellation;
use crate::coordinator::context::Context;
use crate::coordinator::expiry::fence_version;
use crate::coordinator::operation::ResponseBody;
use crate::level::Consistency;
use crate::message::Message;
use crate::ring::bit;

/// The progress of a fence. The masks have one bit for each replica index.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiryFence {
    expiry: UnixMillis,
    pending_mask: u16,
    fenced_mask: u16,
}

impl ExpiryFence {
    pub(super) fn on_reply(&mut self, index: usize, reply: &ResponseBody) {
        self.pending_mask &= !bit(index);
        if matches!(reply, ResponseBody::Applied) {
            self.fenced_mask |= bit(index);
        }
    }
}

/// The expiry of `record`, if a quorum read must fence it before it reports the key as absent.
pub(super) fn recent_expiry(cx: &Context<'_>, record: &Record) -> Option<UnixMillis> {
    record.expired_at(cx.now.wall).filter(|expiry| cx.env.expiry_clock(cx.now).needs_fence(*expiry))
}

impl ReadRound {
    /// Starts a fence if `record`, the result of the read, needs one. Returns whether it has done so.
    pub(super) fn begin_expiry_fence(&mut self, cx: &mut Context<'_>, record: &Record) -> bool {
        let is_needed = |expiry: &UnixMillis| {
            self.fences_expiry
                && self.level.consistency > Consistency::One
                && self.fenced_expiry != Some(*expiry)
                && self.replicas.has_live_majority()
        };
        let Some(expiry) = recent_expiry(cx, record).filter(is_needed) else { return false };
        self.round = self.round.wrapping_add(1);
        self.phase = ReadPhase::FenceExpiry(ExpiryFence { expiry, pending_mask: 0, fenced_mask: 0 });
        self.send_expiry_fence(cx);
        true
    }

    /// Sends the fence to the live replicas that have neither acknowledged it nor a request for it in flight.
    pub(super) fn send_expiry_fence(&mut self, cx: &mut Context<'_>) {
        let ReadPhase::FenceExpiry(fence) = &mut self.phase else { return };
        let (request, ballot) = (cx.op.request(self.round), fence_version(fence.expiry));
        let mut recipients = self.replicas.live_owners() & !fence.fenced_mask & !fence.pending_mask;
        let local_mask = self.replicas.owner_index_of(cx.env.config.node).map_or(0, bit) & recipients;
        if local_mask != 0
            && matches!(serve_cas_cancellation(cx.shell, request, cx.key, ballot), Message::Applied { .. })
        {
            fence.fenced_mask |= local_mask;
        }
        recipients &= !local_mask;
        let message = Message::CancelCas { request, ballot: ballot.hlc, key: cx.key };
        fence.pending_mask |= cx.send_to_replicas(&self.replicas, recipients, &message);
        if !self.replicas.quorum(Consistency::Quorum).is_met_with(fence.fenced_mask) {
            cx.poll_soon();
        }
    }

    /// Starts the read over if a majority is fenced, or if the key no longer needs a fence.
    pub(super) fn advance_expiry_fence(&mut self, cx: &mut Context<'_>) {
        let ReadPhase::FenceExpiry(ExpiryFence { expiry, fenced_mask, .. }) = self.phase else { return };
        if !self.replicas.quorum(Consistency::Quorum).is_met_with(fenced_mask)
            && cx.env.expiry_clock(cx.now).needs_fence(expiry)
        {
            return;
        }
        let (quorum, round) = (self.replicas.quorum(self.level.consistency), self.round.wrapping_add(1));
        *self = ReadRound {
            can_narrow: self.can_narrow,
            fences_expiry: true,
            fenced_expiry: Some(expiry),
            ..ReadRound::new(cx, self.replicas, (self.level, quorum), round, self.mode)
        };
        self.send_initial_requests(cx);
    }
}
