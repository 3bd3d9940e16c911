//! The quorum read of a recently expired key, which [fences](crate::coordinator::expiry) earlier renewals.
//!
//! A replica acknowledges the fence only while the key is unlocked, so that no write is between its validation and
//! its commit there. Once a majority has done so, every earlier renewal is either stored or bound to fail. The read
//! then starts over, and sees the renewals that were stored.
//!
//! A read fences only the first expiry that it finds. Otherwise it would never end on a key that is constantly
//! rewritten with a TTL shorter than the read.

use gyre_storage::{Record, UnixMillis};

use super::{ReadPhase, ReadRound};
use crate::coordinator::cas_replica::serve_cas_cancellation;
use crate::coordinator::context::Context;
use crate::coordinator::expiry::fence_version;
use crate::level::Consistency;
use crate::message::Message;
use crate::ring::bit;

/// The progress of a fence. The masks have one bit for each replica index.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiryFence {
    expiry: UnixMillis,
    pending_mask: u16,
    fenced_mask: u16,
    /// The replicas that have failed to acknowledge at least once.
    rejected_mask: u16,
}

impl ExpiryFence {
    pub(super) fn on_reply(&mut self, index: usize, is_fenced: bool) {
        self.pending_mask &= !bit(index);
        if is_fenced {
            self.fenced_mask |= bit(index);
        } else {
            self.rejected_mask |= bit(index);
        }
    }
}

/// The expiry of `record`, if a quorum read must fence it before it reports the key as absent.
pub(super) fn recent_expiry(cx: &Context<'_>, record: &Record) -> Option<UnixMillis> {
    record.expired_at(cx.now.wall).filter(|expiry| cx.env.expiry_clock(cx.now).needs_fence(*expiry))
}

impl ReadRound {
    fn is_majority(&self, mask: u16) -> bool {
        self.replicas.quorum(Consistency::Quorum).is_met_with(mask)
    }

    /// Starts a fence if `record`, the result of the read, needs one. Returns whether it has done so.
    pub(super) fn begin_expiry_fence(&mut self, cx: &mut Context<'_>, record: &Record) -> bool {
        let is_needed = |expiry: &UnixMillis| {
            self.fences_expiry
                && self.level.consistency > Consistency::One
                && self.replicas.has_live_majority()
                && self
                    .last_fence
                    .is_none_or(|last| last.expiry == *expiry && !self.is_majority(last.fenced_mask))
        };
        let Some(expiry) = recent_expiry(cx, record).filter(is_needed) else { return false };
        self.round = self.round.wrapping_add(1);
        self.send_expiry_fence(cx, ExpiryFence { expiry, pending_mask: 0, fenced_mask: 0, rejected_mask: 0 });
        true
    }

    /// Sends the fence to the live replicas that have neither acknowledged it nor a request for it in flight.
    fn send_expiry_fence(&mut self, cx: &mut Context<'_>, mut fence: ExpiryFence) {
        let (request, ballot) = (cx.op.request(self.round), fence_version(fence.expiry));
        let mut recipients = self.replicas.live_owners() & !fence.fenced_mask & !fence.pending_mask;
        if let Some(index) = self.replicas.owner_index_of(cx.env.config.node)
            && recipients & bit(index) != 0
        {
            let reply = serve_cas_cancellation(cx.shell, request, cx.key, ballot);
            fence.on_reply(index, matches!(reply, Message::Applied { .. }));
            recipients &= !bit(index);
        }
        let message = Message::CancelCas { request, ballot: ballot.hlc, key: cx.key };
        fence.pending_mask |= cx.send_to_replicas(&self.replicas, recipients, &message);
        self.phase = ReadPhase::FenceExpiry(fence);
        if !self.is_majority(fence.fenced_mask) {
            cx.poll_soon();
        }
    }

    /// Resends `fence`, unless so many replicas have rejected it that the key is probably being rewritten.
    pub(super) fn poll_expiry_fence(&mut self, cx: &mut Context<'_>, fence: ExpiryFence) {
        if self.is_majority(fence.fenced_mask | self.replicas.live_owners() & !fence.rejected_mask) {
            self.send_expiry_fence(cx, fence);
        } else {
            self.read_again(cx, fence);
        }
    }

    /// Ends the fence once a majority has acknowledged it, or once the key no longer needs one.
    pub(super) fn advance_expiry_fence(&mut self, cx: &mut Context<'_>) {
        if let ReadPhase::FenceExpiry(fence) = self.phase
            && (self.is_majority(fence.fenced_mask) || !cx.env.expiry_clock(cx.now).needs_fence(fence.expiry))
        {
            self.read_again(cx, fence);
        }
    }

    fn read_again(&mut self, cx: &mut Context<'_>, fence: ExpiryFence) {
        let (quorum, round) = (self.replicas.quorum(self.level.consistency), self.round.wrapping_add(1));
        *self = ReadRound {
            can_narrow: self.can_narrow,
            fences_expiry: true,
            last_fence: Some(fence),
            ..ReadRound::new(cx, self.replicas, (self.level, quorum), round, self.mode)
        };
        self.send_initial_requests(cx);
    }
}
