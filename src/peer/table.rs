//! Peer state shared by all workers: connectivity, suspicion and traffic statistics.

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
    dropped: AtomicU64,
    queued: AtomicUsize,
}

impl LinkStatistics {
    /// Counts `bytes` written to the socket.
    pub fn add_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts a message dropped because the queue was full.
    pub fn count_dropped(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the queue size of the most recently written link.
    pub fn set_queued(&self, bytes: usize) {
        self.queued.store(bytes, Ordering::Relaxed);
    }

    /// Bytes sent since the node started.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// Messages dropped since the node started.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// The queue size, in bytes, of the most recently written link to the peer.
    pub fn queued(&self) -> usize {
        self.queued.load(Ordering::Relaxed)
    }
}

#[derive(Default)]
struct Peer {
    /// Number of workers with a link to the peer.
    links: usize,
    /// The random instance ID of the process at the other end of those links.
    instance: u128,
    /// Number of inbound handshakes from the peer.
    greetings: u64,
    /// Send time of the latest ping that this instance has answered.
    answered: MonoMicros,
    /// Whether the failure detector suspects the peer.
    is_suspected: bool,
    /// Number of times that the peer has become suspected.
    suspicions: u64,
    statistics: Arc<LinkStatistics>,
}

impl Peer {
    fn is_up(&self, workers: usize) -> bool {
        self.links >= workers && !self.is_suspected
    }
}

/// All peers that this process has ever been connected to.
pub struct PeerTable {
    own: NodeId,
    workers: usize,
    peers: RwLock<BTreeMap<NodeId, Peer>>,
}

impl PeerTable {
    /// An empty table for node `local_id`, which has `workers` workers.
    pub fn new(own: NodeId, workers: usize) -> PeerTable {
        PeerTable { own, workers, peers: RwLock::default() }
    }

    /// Whether every worker has a link to `node`, so that it can serve all clients' requests, and the failure
    /// detector does not suspect it. The local node is always up.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.own || self.peers.read().get(&node).is_some_and(|peer| peer.is_up(self.workers))
    }

    /// Records whether the failure detector suspects `node`. Returns whether that is a change.
    pub fn set_suspected(&self, node: NodeId, is_suspected: bool) -> bool {
        let mut peers = self.peers.write();
        let peer = peers.entry(node).or_default();
        let changes = peer.is_suspected != is_suspected;
        peer.suspicions += u64::from(changes && is_suspected);
        peer.is_suspected = is_suspected;
        changes
    }

    /// Number of times that `node` has become suspected since startup.
    pub fn suspicions(&self, node: NodeId) -> u64 {
        self.peers.read().get(&node).map_or(0, |peer| peer.suspicions)
    }

    /// Records an inbound handshake from `node`, which shows that it is alive.
    pub fn greeted(&self, node: NodeId) {
        self.peers.write().entry(node).or_default().greetings += 1;
    }

    /// Number of inbound handshakes from `node` since startup.
    pub fn greetings(&self, node: NodeId) -> u64 {
        self.peers.read().get(&node).map_or(0, |peer| peer.greetings)
    }

    /// The statistics of the traffic to `node`.
    pub fn statistics(&self, node: NodeId) -> Arc<LinkStatistics> {
        Arc::clone(&self.peers.write().entry(node).or_default().statistics)
    }

    /// Records that a worker has connected to process `instance` of `node`. Returns whether this is the first
    /// link to the peer.
    pub fn connected(&self, node: NodeId, instance: u128) -> bool {
        let mut peers = self.peers.write();
        let peer = peers.entry(node).or_default();
        peer.links += 1;
        if peer.instance != instance {
            (peer.instance, peer.answered) = (instance, MonoMicros::default());
        }
        peer.links == 1
    }

    /// Records that a worker has lost its link to `node`. Returns whether that was the last one.
    pub fn disconnected(&self, node: NodeId) -> bool {
        let mut peers = self.peers.write();
        let Some(peer) = peers.get_mut(&node) else { return false };
        peer.links = peer.links.saturating_sub(1);
        peer.links == 0
    }

    /// Whether a worker has a link to a process of `node` other than `instance`, so that two processes may
    /// share one node ID.
    pub fn is_another(&self, node: NodeId, instance: u128) -> bool {
        self.peers.read().get(&node).is_some_and(|peer| peer.links > 0 && peer.instance != instance)
    }

    /// Records that process `instance` of `node` has answered the ping sent at `sent_at`.
    pub fn answered(&self, node: NodeId, instance: u128, asked_at: MonoMicros) {
        if let Some(peer) = self.peers.write().get_mut(&node).filter(|peer| peer.instance == instance) {
            peer.answered = peer.answered.max(asked_at);
        }
    }

    /// Whether the connected process of `node` has answered a ping sent after `since`.
    pub fn answered_since(&self, node: NodeId, since: MonoMicros) -> bool {
        self.peers.read().get(&node).is_some_and(|peer| peer.links > 0 && peer.answered > since)
    }

    /// Whether each peer is connected either to all workers or to none.
    pub fn are_workers_even(&self) -> bool {
        self.peers.read().values().all(|peer| peer.links == 0 || peer.links >= self.workers)
    }

    /// Total number of outbound links.
    pub fn links(&self) -> usize {
        self.peers.read().values().map(|peer| peer.links).sum()
    }

    /// Each peer's ID, whether it is up, and its traffic statistics.
    pub fn all(&self) -> Vec<(NodeId, bool, Arc<LinkStatistics>)> {
        let peers = self.peers.read();
        peers.iter().map(|(&id, peer)| (id, peer.is_up(self.workers), Arc::clone(&peer.statistics))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_up_while_every_worker_has_a_link() {
        let (own, peer) = (NodeId(1), NodeId(2));
        let table = PeerTable::new(own, 2);
        assert!(table.is_up(own) && !table.is_up(peer));
        assert!(table.connected(peer, 7), "the first link");
        assert!(!table.is_up(peer) && !table.are_workers_even());
        assert!(!table.connected(peer, 7) && table.are_workers_even());
        assert!(table.is_up(peer) && table.all()[0].1);
        assert_eq!(table.links(), 2);
        assert!(!table.disconnected(peer));
        assert!(!table.is_up(peer));
        assert!(table.disconnected(peer), "the last link");
    }

    #[test]
    fn a_suspected_peer_is_not_up_whatever_its_links() {
        let table = PeerTable::new(NodeId(1), 1);
        table.connected(NodeId(2), 7);
        assert!(table.set_suspected(NodeId(2), true) && !table.set_suspected(NodeId(2), true));
        assert!(!table.is_up(NodeId(2)) && !table.all()[0].1);
        assert!(table.set_suspected(NodeId(2), false));
        assert!(table.is_up(NodeId(2)));
        assert_eq!(table.suspicions(NodeId(2)), 1);
    }

    #[test]
    fn a_second_process_of_an_id_is_noticed_while_the_first_is_linked() {
        let (table, peer) = (PeerTable::new(NodeId(1), 1), NodeId(2));
        assert!(!table.is_another(peer, 7));
        table.connected(peer, 7);
        assert!(table.is_another(peer, 8) && !table.is_another(peer, 7));
        table.disconnected(peer);
        assert!(!table.is_another(peer, 8));
    }

    #[test]
    fn a_process_lives_if_it_answers_what_was_asked_since() {
        let (table, peer, at) = (PeerTable::new(NodeId(1), 1), NodeId(2), MonoMicros);
        table.connected(peer, 7);
        table.answered(peer, 7, at(5));
        table.answered(peer, 8, at(9));
        assert!(table.answered_since(peer, at(4)) && !table.answered_since(peer, at(5)));
        table.disconnected(peer);
        assert!(!table.answered_since(peer, at(4)));
        table.connected(peer, 8);
        assert!(!table.answered_since(peer, at(4)), "the reply came from the previous process");
    }

    #[test]
    fn greetings_are_counted_by_peer() {
        let table = PeerTable::new(NodeId(1), 1);
        table.greeted(NodeId(2));
        table.greeted(NodeId(2));
        assert_eq!((table.greetings(NodeId(2)), table.greetings(NodeId(3))), (2, 0));
    }
}
