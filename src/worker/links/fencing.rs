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

use gyre_cluster::handshake::AuthenticatedPeer;
use gyre_cluster::message::Message;
use gyre_cluster::node::NodeId;
use tokio::time::sleep;

use crate::worker::Worker;
use crate::worker::links::handshake::ConnectError;
use crate::worker::node::Node;
use crate::worker::tick::blocking;

/// How long to wait for a connected process to answer. After that, the new peer must retry until the old
/// links close.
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
    while node.peers.has_other_instance(id, peer.identity.instance) {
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

/// Sends `peer` a clock probe, which only a live process can answer.
fn send_ping(worker: &Rc<Worker>, peer: NodeId) {
    worker.step(|tick| {
        let ping = Message::Ping { nonce: tick.now.mono.0 };
        tick.shell.outboxes.send(peer, &ping, tick.node.clock.now());
    });
}

/// The latest incarnation of `id` known to this node; 0 if none.
pub(super) fn latest_incarnation(node: &Node, id: NodeId) -> u64 {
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
pub(super) async fn check_own_incarnation(node: &Arc<Node>, incarnation: u64) -> bool {
    if !node.is_bootstrapped() || node.identity.knows(incarnation) {
        return true;
    }
    let (idle, grace) =
        (node.identity.downtime_before(node.started_at), node.config.load().tombstone_grace_seconds());
    if idle > Duration::from_secs(grace) {
        node.stop_with_error(&format!(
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
    let shared_node = Arc::clone(node);
    if let Err(error) = blocking(move || shared_node.advance_incarnation(incarnation)).await {
        node.stop_with_error(&format!("cannot store the incarnation: {error}"));
    }
    false
}
