//! The pub/sub messages of a transaction, which are published only after the transaction has committed.

use std::time::Instant;

use gyre_cluster::pubsub::SubscriptionKind;

use crate::client::channels;
use crate::client::commands::CommandContext;

/// A message that waits for the commit.
pub struct PendingMessage {
    /// The ID of the client request that has produced the message. Several requests may commit together.
    txn_id: u64,
    kind: SubscriptionKind,
    channel: Vec<u8>,
    message: Vec<u8>,
}

impl PendingMessage {
    /// A message of the request that runs in `cx`.
    pub fn new(
        cx: &CommandContext,
        kind: SubscriptionKind,
        channel: &[u8],
        message: &[u8],
    ) -> PendingMessage {
        PendingMessage { txn_id: cx.txn_id(), kind, channel: channel.to_vec(), message: message.to_vec() }
    }
}

/// Publishes `messages` in order. They are delivered at most once, so a failure is not retried.
///
/// Later transactions with the same first key wait meanwhile. Each request therefore has `script-timeout-ms`
/// to publish its messages, and those that remain after that time are dropped.
pub async fn publish(cx: &CommandContext, messages: Vec<PendingMessage>) {
    for request_messages in messages.chunk_by(|one, next| one.txn_id == next.txn_id) {
        let (started_at, timeout) = (Instant::now(), cx.node().config.load().script_timeout());
        for PendingMessage { kind, channel, message, .. } in request_messages {
            if started_at.elapsed() >= timeout {
                cx.shared().delivery_queues.record_dropped_message();
            } else {
                let _ = channels::publish(cx.worker(), cx.shared(), (*kind, channel), message).await;
            }
        }
    }
}
