//! Identity fencing: admits only one process per node ID.
//!
//! A new process may connect while this node still has links to an old process with the same node ID. There
//! are two possible causes. Either the new process runs on a copy of the old process's data directory, or the
//! peer has restarted and this node has not yet detected that the old links are dead.
//!
//! To distinguish the cases, this node pings the old process. Only one process can use a data directory at a
//! time, so after a restart the old process cannot answer a ping that was sent after the new process's
//! handshake. The new process is therefore rejected if the ping is answered, and admitted once the old links
//! have closed.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use gyre_cluster::coordinator::Shell;
use gyre_cluster::handshake::AuthenticatedPeer;
use gyre_cluster::message::Message;
use gyre_cluster::node::NodeId;
use tokio::time::sleep;

use crate::worker::Worker;
use crate::worker::disk::blocking;
use crate::worker::links::error::ConnectError;
use crate::worker::node::Node;

/// How long to wait for the old process to answer a ping. After this time, the new process's handshake fails,
/// and the new process must keep reconnecting until the old links have closed.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between pings.
const PING_INTERVAL: Duration = Duration::from_millis(100);

/// Whether another live process has the node ID that `peer` claims.
///
/// # Errors
/// [`ConnectError::PreviousProcessUnresponsive`] if that cannot be determined yet.
pub(super) async fn is_duplicate(
    worker: &Rc<Worker>,
    peer: &AuthenticatedPeer,
) -> Result<bool, ConnectError> {
    let (node, id) = (worker.node(), peer.identity.node);
    let handshake_at = node.now().mono;
    let mut waited = Duration::ZERO;
    while node.peers.has_other_instance(id, peer.identity.instance_id) {
        if node.peers.has_replied_since(id, handshake_at) {
            return Ok(true);
        }
        if waited >= PING_TIMEOUT {
            return Err(ConnectError::PreviousProcessUnresponsive);
        }
        send_ping(worker, id);
        sleep(PING_INTERVAL).await;
        waited += PING_INTERVAL;
    }
    Ok(false)
}

/// Sends a `Ping` over this worker's existing link to `peer`. Unlike a TCP acknowledgment, an answer proves
/// that the process is alive.
fn send_ping(worker: &Rc<Worker>, peer: NodeId) {
    worker.step(|tick| tick.shell.send(peer, &Message::Ping { nonce: tick.now.mono.0 }));
}

/// The latest incarnation number of node `id` that this node knows of; 0 if it knows of none.
pub(super) fn latest_incarnation(node: &Node, id: NodeId) -> u64 {
    let topology = node.topology.load();
    (**topology)
        .as_ref()
        .and_then(|topology| topology.members.get(&id))
        .map_or(0, |member| member.incarnation)
}

/// Checks whether this node's data directory is up to date. `incarnation` is the latest incarnation number of
/// this node that a peer has seen. Returns `true` if that number is in the data directory's history of
/// incarnations, or if the cluster has not bootstrapped yet.
///
/// If the number is not in the history, the directory is a stale copy: another process has run as this node
/// since the copy was made. This process then stops serving reads from its own store until
/// anti-entropy has completed, and switches to a higher incarnation number. If the copy is older than
/// `tombstone-grace`, the process shuts down instead.
pub(super) async fn check_own_incarnation(node: &Arc<Node>, incarnation: u64) -> bool {
    if !node.is_bootstrapped() || node.identity.is_known_incarnation(incarnation) {
        return true;
    }
    let (downtime, grace) =
        (node.identity.downtime_before(node.started_at), node.config.load().tombstone_grace_seconds());
    if downtime > Duration::from_secs(grace) {
        node.stop_with_error(&format!(
            "the data directory is a stale copy, at least {} h old: another process has run as this node \
             since the copy was made. Peers have purged tombstones that the copy lacks (see \
             tombstone-grace), so deleted keys would reappear. Move the directory away and start this node \
             with --node-id {} to restore its data from the other replicas. To inspect the copy, start a \
             node on it with --new-cluster",
            downtime.as_secs() / 3_600,
            node.id
        ));
        return false;
    }
    tracing::warn!(
        incarnation,
        "the data directory is a stale copy: another process has run as this node since the copy was made. This node serves no reads from its own store \
         until anti-entropy has completed"
    );
    let shared_node = Arc::clone(node);
    if let Err(error) = blocking(move || shared_node.advance_incarnation(incarnation)).await {
        node.stop_with_error(&format!("cannot store the incarnation: {error}"));
    }
    false
}
