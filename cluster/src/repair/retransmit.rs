//! Retransmits anti-entropy requests that have not been answered.
//!
//! A request or its reply can be lost although the sender never sees the peer go down. For example, the peer
//! drops its reply if it has not yet reconnected to a sender that has just restarted. Waiting for the timeout
//! would delay the repair, and any ring change that depends on it, by a minute. All requests are idempotent,
//! and the peer ignores a request that it is already working on.

use std::time::Duration;

use super::message::RepairMessage;
use super::work::RepairWork;
use super::{Repair, RepairEffect};
use crate::node::NodeId;
use crate::time::MonoMicros;

/// The delay before the first retransmission. The delay doubles after each retransmission.
const RETRANSMIT_DELAY_MIN: Duration = Duration::from_secs(5);

/// A request that has been sent to a peer, and may have to be sent again.
#[derive(Debug)]
pub(super) struct SentRequest {
    message: RepairMessage,
    last_sent_at: MonoMicros,
    delay: Duration,
}

impl SentRequest {
    /// Returns the message if it must be retransmitted at `now`, and schedules the next retransmission.
    fn poll(&mut self, now: MonoMicros) -> Option<RepairMessage> {
        (now >= self.last_sent_at + self.delay).then(|| {
            (self.last_sent_at, self.delay) = (now, self.delay * 2);
            self.message.clone()
        })
    }
}

impl Repair {
    /// Asks `peer` to run `work`, and keeps the request until it is answered or abandoned.
    pub(super) fn send_request(
        &mut self,
        now: MonoMicros,
        peer: NodeId,
        id: u64,
        work: RepairWork,
        effects: &mut Vec<RepairEffect>,
    ) {
        let message = RepairMessage::Request { id, work };
        self.send(peer, &message, effects);
        let request = SentRequest { message, last_sent_at: now, delay: RETRANSMIT_DELAY_MIN };
        self.sent_requests.insert((peer, id), request);
    }

    /// Retransmits the requests that are overdue, and forgets those whose replies are no longer needed.
    pub(super) fn retransmit_requests(&mut self, now: MonoMicros, effects: &mut Vec<RepairEffect>) {
        let mut requests = std::mem::take(&mut self.sent_requests);
        requests.retain(|&(peer, id), _| self.awaits_reply(peer, id));
        for (&(peer, _), request) in &mut requests {
            if let Some(message) = request.poll(now) {
                self.send(peer, &message, effects);
            }
        }
        self.sent_requests = requests;
    }

    fn awaits_reply(&self, peer: NodeId, id: u64) -> bool {
        let session_step = self.pairs.get(&peer).and_then(|pair| pair.outstanding_step);
        session_step.is_some_and(|step| step.id == id && step.is_remote_pending)
            || self.orphan_handoff.as_ref().is_some_and(|handoff| handoff.waits_for(peer, id))
    }
}
