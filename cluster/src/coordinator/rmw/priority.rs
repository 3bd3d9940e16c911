//! Prevents transactions from starving a read-modify-write (RMW).
//!
//! A transaction needs only a majority of a key's replicas, so it can commit while an RMW holds the key's
//! lock on the primary. The RMW's compare-and-set is then rejected, and its next attempt may lose to the next
//! transaction in the same way, until the RMW times out.
//!
//! After a rejection, the primary therefore asks the other replicas to give its RMW priority: they reject new
//! transactions on the key until the RMW has ended. Transactions cannot starve in turn, because an RMW asks
//! for priority only after another write has won. No operation waits because of the priority, so it cannot
//! cause a deadlock, and a lost message affects only latency.

use super::RmwOp;
use crate::coordinator::context::Context;
use crate::message::Message;
use crate::ring::bit;

impl RmwOp {
    /// Asks the other replicas for priority over transactions, or renews an earlier request.
    pub(super) fn request_priority(&mut self, cx: &mut Context<'_>) {
        self.has_requested_priority = true;
        self.send_priority(cx);
    }

    /// Lets transactions use the key again, if this operation has asked for priority.
    pub(super) fn release_priority(&mut self, cx: &mut Context<'_>) {
        if std::mem::take(&mut self.has_requested_priority) {
            self.send_priority(cx);
        }
    }

    fn send_priority(&self, cx: &mut Context<'_>) {
        let message =
            Message::RmwPriority { key_hash: cx.key.hash64(), is_requested: self.has_requested_priority };
        for (index, node) in self.replicas.iter() {
            if self.replicas.live_owners() & bit(index) != 0 && !cx.is_self(node) {
                cx.send(node, &message);
            }
        }
    }
}
