//! Identity fencing: admits only one process per node ID.
//!
//! A peer may connect while this node still has links to another process with the same ID. Either the peer
//! runs on a copy of that node's data directory, or the node has restarted and the old links have not yet
//! been detected as dead. To distinguish the cases, this node pings the connected process. Only one process
//! can use a directory at a time, so a process that answers a ping sent after the new handshake cannot be the
//! newcomer's predecessor. The newcomer is admitted once the old links close, and rejected if the ping is
//! answered.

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

/// How long to wait for a connected process to answer. After that, the new peer must retry until the old
/// links close.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);
/// Interval between pings.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// Whether another live process has the node ID that `peer` claims.
///
/// # Errors
/// [`GreetError::Seated`] if that cannot be determined yet.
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

/// Sends `peer` a clock probe, which only a live process can answer.
fn ask(worker: &Rc<Worker>, peer: NodeId) {
    worker.step(|turn| {
        let ping = Message::Ping { nonce: turn.now.mono.0 };
        turn.shell.outboxes.send(peer, &ping, turn.node.clock.now());
    });
}

/// The latest incarnation of `id` known to this node; 0 if none.
pub(super) fn heard(node: &Node, id: NodeId) -> u64 {
    let topology = node.topology.load();
    (**topology)
        .as_ref()
        .and_then(|topology| topology.members.get(&id))
        .map_or(0, |member| member.incarnation)
}

/// Checks `incarnation`, the latest one of this node that a peer has seen, and returns whether the data
/// directory knows it.
///
/// If not, the directory is a stale copy, and another process has run as this node since. This process then
/// stops serving replica reads until anti-entropy has completed, and moves to a higher incarnation. If the
/// copy is older than `tombstone-grace`, the process shuts down instead.
pub(super) async fn is_known(node: &Arc<Node>, incarnation: u64) -> bool {
    if !node.has_formed() || node.identity.knows(incarnation) {
        return true;
    }
    let (idle, grace) =
        (node.identity.idle_before(node.started_at), node.config.load().tombstone_grace_seconds());
    if idle > Duration::from_secs(grace) {
        node.give_up(&format!(
            "the data directory is a stale copy, at least {} h old: another process has run as this node since it was made. Peers have \
             purged the tombstones of that time (see tombstone-grace), so deleted keys would reappear. Move the directory away and start \
             this node with --node-id {} to restore its data from the other replicas. To inspect the copy, start it with --new-cluster",
            idle.as_secs() / 3_600,
            node.id
        ));
        return false;
    }
    tracing::warn!(
        incarnation,
        "the data directory is a stale copy: another process has run as this node since it was made. This node serves no replica reads \
         until anti-entropy has completed"
    );
    let going_on = Arc::clone(node);
    if let Err(error) = blocking(move || going_on.succeed(incarnation)).await {
        node.give_up(&format!("cannot store the incarnation: {error}"));
    }
    false
}
