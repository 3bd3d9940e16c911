//! What the workers of a node jointly know about each peer: whether it is connected, whether the failure
//! detector suspects it of being down, and how much traffic was sent to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use gyre_cluster::node::NodeId;
use gyre_cluster::time::MonoMicros;
use parking_lot::RwLock;

/// Statistics of the traffic to one peer, across all workers' links.
#[derive(Default)]
pub struct LinkStatistics {
    sent_bytes: AtomicU64,
    dropped_messages: AtomicU64,
    queued_bytes: AtomicUsize,
}

impl LinkStatistics {
    /// Counts `bytes` written to the socket.
    pub fn add_sent_bytes(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts a message that was dropped because the queue was full or the message was too large.
    pub fn count_dropped_message(&self) {
        self.dropped_messages.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the queue size of a link that has just written to its socket. This replaces the size that any
    /// other link to the peer has recorded.
    pub fn set_queued_bytes(&self, bytes: usize) {
        self.queued_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Bytes sent since the node started.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// Messages dropped since the node started.
    pub fn dropped_messages(&self) -> u64 {
        self.dropped_messages.load(Ordering::Relaxed)
    }

    /// The queue size, in bytes, of one link to the peer: the link that has most recently written to its
    /// socket.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes.load(Ordering::Relaxed)
    }
}

#[derive(Default)]
struct Peer {
    /// Number of workers with an outbound link to the peer.
    link_count: usize,
    /// The *instance ID* of the process at the other end of those links: a random number that each process
    /// picks when it starts.
    instance: u128,
    /// Number of inbound handshakes from the peer.
    inbound_handshakes: u64,
    /// The send time of the latest ping that the peer's process (identified by `instance`) has answered.
    answered_ping_sent_at: MonoMicros,
    /// Whether the failure detector suspects the peer.
    is_suspected: bool,
    /// Number of times that the peer has become suspected.
    suspicions: u64,
    statistics: Arc<LinkStatistics>,
}

impl Peer {
    fn is_up(&self, worker_count: usize) -> bool {
        self.link_count >= worker_count && !self.is_suspected
    }
}

/// All peers that this process has ever been connected to.
pub struct PeerTable {
    local_id: NodeId,
    worker_count: usize,
    peers: RwLock<BTreeMap<NodeId, Peer>>,
}

impl PeerTable {
    /// An empty table for the node `local_id`, which has `worker_count` workers.
    pub fn new(local_id: NodeId, worker_count: usize) -> PeerTable {
        PeerTable { local_id, worker_count, peers: RwLock::default() }
    }

    /// Whether `node` is up: every worker has a link to it, and the failure detector does not suspect it. All
    /// links are required because each worker sends its clients' requests over its own link. The local node
    /// is always up.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.local_id
            || self.peers.read().get(&node).is_some_and(|peer| peer.is_up(self.worker_count))
    }

    /// Records whether the failure detector suspects `node`. Returns whether that is a change.
    pub fn set_suspected(&self, node: NodeId, is_suspected: bool) -> bool {
        let mut peers = self.peers.write();
        let peer = peers.entry(node).or_default();
        let has_changed = peer.is_suspected != is_suspected;
        peer.suspicions += u64::from(has_changed && is_suspected);
        peer.is_suspected = is_suspected;
        has_changed
    }

    /// Number of times that `node` has become suspected since startup.
    pub fn suspicions(&self, node: NodeId) -> u64 {
        self.peers.read().get(&node).map_or(0, |peer| peer.suspicions)
    }

    /// Records an inbound handshake from `node`, which shows that `node` is alive.
    pub fn record_inbound_handshake(&self, node: NodeId) {
        self.peers.write().entry(node).or_default().inbound_handshakes += 1;
    }

    /// Number of inbound handshakes from `node` since startup.
    pub fn inbound_handshakes(&self, node: NodeId) -> u64 {
        self.peers.read().get(&node).map_or(0, |peer| peer.inbound_handshakes)
    }

    /// The statistics of the traffic to `node`.
    pub fn statistics(&self, node: NodeId) -> Arc<LinkStatistics> {
        Arc::clone(&self.peers.write().entry(node).or_default().statistics)
    }

    /// Records that a worker has connected to the process of `node` whose instance ID is `instance`. Returns
    /// whether this is the first link to the peer.
    pub fn record_connected(&self, node: NodeId, instance: u128) -> bool {
        let mut peers = self.peers.write();
        let peer = peers.entry(node).or_default();
        peer.link_count += 1;
        if peer.instance != instance {
            (peer.instance, peer.answered_ping_sent_at) = (instance, MonoMicros::default());
        }
        peer.link_count == 1
    }

    /// Records that a worker has lost its link to `node`. Returns whether that was the last link to the peer.
    pub fn record_disconnected(&self, node: NodeId) -> bool {
        let mut peers = self.peers.write();
        let Some(peer) = peers.get_mut(&node) else { return false };
        peer.link_count = peer.link_count.saturating_sub(1);
        peer.link_count == 0
    }

    /// Whether a worker has a link to a process of `node` whose instance ID is not `instance`. If so, two
    /// processes may be running with the same node ID.
    pub fn has_other_instance(&self, node: NodeId, instance: u128) -> bool {
        self.peers.read().get(&node).is_some_and(|peer| peer.link_count > 0 && peer.instance != instance)
    }

    /// Records that the process of `node` whose instance ID is `instance` has answered the ping sent at
    /// `sent_at`.
    pub fn record_pong(&self, node: NodeId, instance: u128, sent_at: MonoMicros) {
        if let Some(peer) = self.peers.write().get_mut(&node).filter(|peer| peer.instance == instance) {
            peer.answered_ping_sent_at = peer.answered_ping_sent_at.max(sent_at);
        }
    }

    /// Whether the process of `node` to which this node is connected has answered a ping sent after `since`.
    pub fn has_replied_since(&self, node: NodeId, since: MonoMicros) -> bool {
        self.peers
            .read()
            .get(&node)
            .is_some_and(|peer| peer.link_count > 0 && peer.answered_ping_sent_at > since)
    }

    /// Whether all of this node's workers have outbound links to the same set of peers.
    pub fn all_workers_have_same_peers(&self) -> bool {
        self.peers.read().values().all(|peer| peer.link_count == 0 || peer.link_count >= self.worker_count)
    }

    /// Total number of outbound links.
    pub fn link_count(&self) -> usize {
        self.peers.read().values().map(|peer| peer.link_count).sum()
    }

    /// Each peer's ID, whether it is up, and its traffic statistics.
    pub fn snapshot(&self) -> Vec<(NodeId, bool, Arc<LinkStatistics>)> {
        let peers = self.peers.read();
        peers
            .iter()
            .map(|(&id, peer)| (id, peer.is_up(self.worker_count), Arc::clone(&peer.statistics)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_up_while_every_worker_has_a_link() {
        let (local_id, peer) = (NodeId(1), NodeId(2));
        let table = PeerTable::new(local_id, 2);
        assert!(table.is_up(local_id) && !table.is_up(peer));
        assert!(table.record_connected(peer, 7), "this is the first link to the peer");
        assert!(!table.is_up(peer) && !table.all_workers_have_same_peers());
        assert!(!table.record_connected(peer, 7) && table.all_workers_have_same_peers());
        assert!(table.is_up(peer) && table.snapshot()[0].1);
        assert_eq!(table.link_count(), 2);
        assert!(!table.record_disconnected(peer));
        assert!(!table.is_up(peer));
        assert!(table.record_disconnected(peer), "this was the last link to the peer");
    }

    #[test]
    fn a_suspected_peer_counts_as_down_even_if_it_is_connected() {
        let table = PeerTable::new(NodeId(1), 1);
        table.record_connected(NodeId(2), 7);
        assert!(table.set_suspected(NodeId(2), true) && !table.set_suspected(NodeId(2), true));
        assert!(!table.is_up(NodeId(2)) && !table.snapshot()[0].1);
        assert!(table.set_suspected(NodeId(2), false));
        assert!(table.is_up(NodeId(2)));
        assert_eq!(table.suspicions(NodeId(2)), 1);
    }

    #[test]
    fn a_second_process_with_the_same_id_is_detected_while_the_first_is_connected() {
        let (table, peer) = (PeerTable::new(NodeId(1), 1), NodeId(2));
        assert!(!table.has_other_instance(peer, 7));
        table.record_connected(peer, 7);
        assert!(table.has_other_instance(peer, 8) && !table.has_other_instance(peer, 7));
        table.record_disconnected(peer);
        assert!(!table.has_other_instance(peer, 8));
    }

    #[test]
    fn only_a_reply_to_a_recent_ping_proves_that_a_process_is_alive() {
        let (table, peer, at) = (PeerTable::new(NodeId(1), 1), NodeId(2), MonoMicros);
        table.record_connected(peer, 7);
        table.record_pong(peer, 7, at(5));
        table.record_pong(peer, 8, at(9));
        assert!(table.has_replied_since(peer, at(4)) && !table.has_replied_since(peer, at(5)));
        table.record_disconnected(peer);
        assert!(!table.has_replied_since(peer, at(4)));
        table.record_connected(peer, 8);
        assert!(!table.has_replied_since(peer, at(4)), "the reply came from the previous process");
    }

    #[test]
    fn inbound_handshakes_are_counted_per_peer() {
        let table = PeerTable::new(NodeId(1), 1);
        table.record_inbound_handshake(NodeId(2));
        table.record_inbound_handshake(NodeId(2));
        assert_eq!((table.inbound_handshakes(NodeId(2)), table.inbound_handshakes(NodeId(3))), (2, 0));
    }
}
