//! One process of each node: who asks for a seat in which another one sits is turned away.
//!
//! A peer that greets may be a second process of a node that this one has links to, because its data directory was copied.
//! Or it is the same node, started again, and that the links are dead has not shown yet. So the process at their other end
//! is asked something: a directory is in use by one process at a time, so whoever answers a question that was asked after the
//! other greeted cannot be its predecessor. Until the links are gone or that answer has come nobody is admitted.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use gyre_cluster::handshake::Peer;
use gyre_cluster::message::Message;
use gyre_cluster::node::NodeId;
use tokio::time::sleep;

use crate::worker::Worker;
use crate::worker::links::greet::GreetError;
use crate::worker::node::Node;
use crate::worker::turn::blocking;

/// How long a process is waited for that has links and does not answer. It is then up to them to end.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);
/// How often it is asked.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// Whether another process lives as the node that `peer` says to be.
///
/// # Errors
/// [`GreetError::Seated`] if that is not known yet.
pub(super) async fn is_taken(worker: &Rc<Worker>, peer: &Peer) -> Result<bool, GreetError> {
    let (node, id) = (worker.node(), peer.identity.node);
    let greeted_at = node.now().mono;
    let mut waited = Duration::ZERO;
    while node.peers.is_another(id, peer.identity.instance) {
        if node.peers.answered_since(id, greeted_at) {
            return Ok(true);
        }
        if waited >= ANSWER_TIME_MAX {
            return Err(GreetError::Seated);
        }
        ask(worker, id);
        sleep(ASK_EVERY).await;
        waited += ASK_EVERY;
    }
    Ok(false)
}

/// Asks `peer` something that only a process which lives answers: its clock.
fn ask(worker: &Rc<Worker>, peer: NodeId) {
    worker.step(|turn| {
        let ping = Message::Ping { nonce: turn.now.mono.0 };
        turn.shell.outboxes.send(peer, &ping, turn.node.clock.now());
    });
}

/// The latest incarnation of `id` that this node has heard of; 0 if none.
pub(super) fn heard(node: &Node, id: NodeId) -> u64 {
    let topology = node.topology.load();
    (**topology)
        .as_ref()
        .and_then(|topology| topology.members.get(&id))
        .map_or(0, |member| member.incarnation)
}

/// Takes in that the cluster has met `incarnation` of this node. Answers whether that is nothing new. If it is, another process
/// was this node since the directory was copied: this one goes on as a later start, after it has stopped answering for what it
/// may lack. A copy that is older than deletions are remembered must not go on at all.
pub(super) async fn is_known(node: &Arc<Node>, incarnation: u64) -> bool {
    if !node.has_formed() || node.identity.knows(incarnation) {
        return true;
    }
    let (idle, grace) =
        (node.identity.idle_before(node.started_at), node.config.load().tombstone_grace_seconds());
    if idle > Duration::from_secs(grace) {
        node.give_up(&format!(
            "another process has been this node since its data directory was copied, {} h ago or more. The others have \
             forgotten deletions of that time (tombstone-grace), and what was deleted would come back. Move the directory \
             away and start this node with --node-id {}: they give it what it held. To look at the copy, start it with \
             --new-cluster",
            idle.as_secs() / 3_600,
            node.id
        ));
        return false;
    }
    tracing::warn!(
        incarnation,
        "another process has been this node since its data directory was copied: what it holds is compared with the other \
         replicas before it answers for that"
    );
    let going_on = Arc::clone(node);
    if let Err(error) = blocking(move || going_on.succeed(incarnation)).await {
        node.give_up(&format!("cannot store the incarnation: {error}"));
    }
    false
}
