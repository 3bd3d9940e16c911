//! A test cluster: nodes that are started together, with the same list of seed addresses.

use std::net::SocketAddr;
use std::path::Path;

use tempfile::TempDir;

use super::{Client, Node, eventually, eventually_equals};

/// Running nodes that have formed a cluster.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    nodes_added: usize,
    // Declared after `nodes`, so that the processes are killed before their directory is deleted.
    dir: TempDir,
}

impl Cluster {
    /// Starts a cluster of `count` nodes.
    pub(crate) fn start(count: usize) -> Cluster {
        Cluster::start_with(count, &[])
    }

    /// Starts a cluster of `count` nodes, and passes the command-line `flags` to each of them.
    pub(crate) fn start_with(count: usize, flags: &[&str]) -> Cluster {
        Cluster::start_with_node_factory(count, flags, |_, dir, name| Node::new(dir, name))
    }

    /// Like [`Cluster::start_with`], but calls the closure `node` to create each node. The closure's
    /// arguments are the node's index, the cluster's directory and the node's name.
    pub(crate) fn start_with_node_factory(
        count: usize,
        flags: &[&str],
        node: impl Fn(usize, &Path, &str) -> Node,
    ) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let mut nodes: Vec<Node> =
            (0..count).map(|index| node(index, dir.path(), &format!("node{index}"))).collect();
        let seeds = seeds(&nodes);
        for node in &mut nodes {
            node.start(&[&["--seeds", &seeds], flags].concat());
        }
        let mut cluster = Cluster { nodes, nodes_added: 0, dir };
        cluster.wait_until_ready();
        cluster
    }

    /// Starts one more node, which joins automatically.
    pub(crate) fn add(&mut self, flags: &[&str]) {
        self.nodes_added += 1;
        let mut node = Node::new(self.dir.path(), &format!("added{}", self.nodes_added));
        node.start(&[&["--seeds", &seeds(&self.nodes)], flags].concat());
        self.nodes.push(node);
    }

    /// Waits until every node is running, knows all other nodes, and reports them as up.
    pub(crate) fn wait_until_ready(&mut self) {
        let local_count =
            |node: &Node| self.nodes.iter().filter(|other| other.datacenter() == node.datacenter()).count();
        let counts = Vec::from_iter(self.nodes.iter().map(local_count));
        for (node, count) in self.nodes.iter_mut().zip(counts) {
            node.client_when_ready();
            let expected_info = ("ok".to_string(), count);
            eventually(&format!("the node at {} belongs to a cluster of {count}", node.address()), || {
                match node.cluster_info() {
                    Ok(info) if info == expected_info => Ok(()),
                    other => Err(other),
                }
            });
            eventually_equals("all nodes are up", &0, || node.down_count());
        }
    }

    /// A connection to node `index`.
    pub(crate) fn client(&self, index: usize) -> Client {
        self.nodes[index].client()
    }

    /// A connection to each node.
    pub(crate) fn clients(&self) -> Vec<Client> {
        self.nodes.iter().map(Node::client).collect()
    }

    /// Waits until every node whose index is not in `down` reports `down.len()` nodes as down.
    pub(crate) fn wait_until_marked_down(&self, down: &[usize]) {
        for (index, node) in self.nodes.iter().enumerate() {
            if !down.contains(&index) {
                eventually_equals("the nodes are marked down", &down.len(), || node.down_count());
            }
        }
    }
}

/// The `--seeds` value that lists all `nodes`.
pub(crate) fn seeds(nodes: &[Node]) -> String {
    let seeds = nodes.iter().map(|node| SocketAddr::new(node.host, node.peer_port).to_string());
    seeds.collect::<Vec<_>>().join(",")
}

/// The number of bytes that the nodes of `clients` have sent to their peers.
pub(crate) fn peer_bytes(clients: &mut [Client]) -> usize {
    let peers = clients
        .iter_mut()
        .flat_map(|client| client.run("GYRE STATUS").field("nodes").unwrap().clone().array());
    peers.map(|peer| peer.field("sent-bytes").unwrap().clone().integer()).sum::<i64>().try_into().unwrap()
}
