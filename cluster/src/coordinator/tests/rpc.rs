//! Tests of RPCs: requests that the coordinator sends to other nodes without interpreting their payload. The
//! I/O shell of the receiving node handles the payload.

use super::{Harness, Tag};
use crate::message::{Message, Reason};
use crate::node::NodeId;
use crate::outcome::Outcome;

fn send_rpc(harness: &mut Harness, nodes: &[u64]) -> Tag {
    let tag = harness.tag();
    let nodes = nodes.iter().copied().map(NodeId).collect();
    harness.core.send_rpc(&mut harness.shell, harness.now, tag, nodes, b"request".to_vec());
    tag
}

fn outcome_with_replies(replies: &[(u64, &[u8])]) -> Outcome {
    Outcome::RpcReplies(replies.iter().map(|(node, reply)| (NodeId(*node), reply.to_vec())).collect())
}

#[test]
fn an_rpc_collects_the_replies_of_all_live_nodes() {
    let mut harness = Harness::with_nodes(5, |_| true);
    harness.disconnect(5);
    let tag = send_rpc(&mut harness, &[2, 3, 4, 5]);
    harness.reply(3, |message, request| {
        assert_eq!(*message, Message::Rpc { request, bytes: b"request" });
        Message::RpcReply { request, bytes: b"three" }
    });
    harness.reply(4, |_, request| Message::Failed { request, reason: Reason::Overloaded });
    assert!(harness.is_pending(tag));
    harness.reply(2, |_, request| Message::RpcReply { request, bytes: b"two" });
    assert_eq!(harness.outcome(tag), outcome_with_replies(&[(3, b"three"), (2, b"two")]));
    let tag = send_rpc(&mut harness, &[5]);
    assert_eq!(harness.outcome(tag), outcome_with_replies(&[]));
}

#[test]
fn an_rpc_ends_without_the_replies_of_disconnected_or_slow_nodes() {
    let mut harness = Harness::new();
    let tag = send_rpc(&mut harness, &[2, 3]);
    harness.disconnect(2);
    assert!(harness.is_pending(tag));
    harness.advance_ms(10_000);
    assert_eq!(harness.outcome(tag), outcome_with_replies(&[]));
}
