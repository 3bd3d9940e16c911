//! The I/O for forming or joining a cluster. This module installs the topology (makes it the node's current
//! one and stores it on disk), sends it to each newly connected peer, and replies to join requests.
//!
//! Later changes to the topology spread by gossip, because broadcasting each new topology to all peers would
//! send gigabytes in a cluster of a thousand nodes.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use gyre_cluster::bootstrap::{
    AdmissionError, BootstrapMessage, BootstrapOptions, handle_fresh_node, reject_duplicate_address,
};
use gyre_cluster::coordinator::{LinkId, Shell};
use gyre_cluster::handshake::AuthenticatedPeer;
use gyre_cluster::message::Message;
use gyre_cluster::node::NodeId;
use gyre_cluster::topology::Topology;
use gyre_storage::StorageError;

use crate::identity;
use crate::worker::Worker;
use crate::worker::node::Node;

/// The bootstrap options of a node that does not yet belong to a cluster.
pub(super) fn options(node: &Node) -> Result<BootstrapOptions, StorageError> {
    let config = node.config.load();
    Ok(BootstrapOptions {
        member: node.local_member(),
        cluster_name: config.cluster_name.clone(),
        replication_factor: u8::try_from(config.replication_factor).unwrap_or(u8::MAX),
        seeds: config.seeds.clone(),
        settle_ms: config.bootstrap_settle_ms,
        random_bits: rand::random(),
        has_previous_cluster_data: identity::has_data_from_previous_cluster(&node.store)?,
    })
}

/// Makes this node a member of the cluster that `topology` describes, and records the node's current address
/// in the topology. If the node has lost its disk and reclaims its previous ID, `rejoin_incarnation` is the
/// last incarnation number that the cluster knows for that ID. The node then continues with a higher
/// incarnation number.
pub(super) fn join(node: &Node, topology: Topology, rejoin_incarnation: Option<u64>) {
    if let Some(incarnation) = rejoin_incarnation {
        tracing::warn!(
            incarnation,
            "this node was a member, but its data directory is empty: it rejoins under its previous ID, and has no data yet"
        );
        if let Err(error) = node.identity.advance_past(&node.store, incarnation, &topology.plan.rings().joint)
        {
            return node.stop_with_error(&format!("cannot store the incarnation: {error}"));
        }
    }
    let (members, cluster_id) = (topology.current_members().count(), topology.cluster_id);
    let install_result = node.install_topology(|current| {
        // A worker may already have merged a peer's newer topology, which must not be rolled back.
        let mut topology = current.cloned().unwrap_or(topology);
        if let Err(error) = topology.update_member(&node.local_member()) {
            node.stop_with_error(&format!("cannot update this node's entry in the topology: {error}"));
            return None;
        }
        for db in 0..=u8::MAX {
            // Copy the store's flush versions (up to which `FLUSHDB` has deleted all rows) into the topology,
            // so that those rows stay deleted when a new cluster is bootstrapped from a copied data directory.
            topology.raise_flush_version(db, node.store.flush_version(db));
        }
        Some(topology)
    });
    match install_result {
        Ok(false) => {}
        // The control plane logs the removal when it schedules the shutdown.
        Ok(_) if node.has_left(node.id) => {}
        Ok(_) => {
            let share_percent = node.ring().ownership(node.id).replica_share() * 100.0;
            let share = format!("{share_percent:.1} %");
            tracing::info!(
                members,
                cluster_id = format!("{cluster_id:032x}"),
                share,
                "this node is a member of the cluster"
            );
            if share_percent == 0.0 {
                tracing::info!(
                    "this node is joining: it serves clients while it receives its share of the data"
                );
            }
        }
        Err(error) => node.stop_with_error(&format!("cannot store the topology: {error}")),
    }
}

/// Handles the rejection of this node, whose data directory is empty. If it has the address of a member, and no
/// configured ID, it restarts with that member's ID, and rebuilds the member's data from the other replicas.
pub(super) fn handle_rejection(node: &Node, error: &AdmissionError) {
    let (AdmissionError::AddressInUse { id }, None) = (error, node.config.load().node_id) else {
        return node.stop_with_error(&format!("this node cannot join the cluster: {error}"));
    };
    if let Err(error) = node.store.meta_put_or_fail(identity::META_NODE_ID, &id.0.to_be_bytes()) {
        return node.stop_with_error(&format!("cannot store the node ID: {error}"));
    }
    if !node.must_rejoin.swap(true, Ordering::AcqRel) {
        tracing::warn!(%id, "a member has this node's address, but the data directory is empty: restarting with its ID");
        // The SIGTERM handler is installed for the life of the process, and raising the signal cannot fail.
        let _ = signal_hook::low_level::raise(signal_hook::consts::SIGTERM);
    }
}

/// Handles a bootstrap message from a new node, on a node that is already a cluster member.
pub(super) fn handle_message(worker: &Rc<Worker>, from: NodeId, link: LinkId, bytes: &[u8]) {
    let message = match BootstrapMessage::decode(bytes) {
        Ok(message) => message,
        Err(error) => {
            return tracing::warn!(peer = %from, %error, "rejected a malformed bootstrap message");
        }
    };
    let mut reply = None;
    let install_result = worker.node().install_topology(|current| {
        let mut topology = current?.clone();
        if let Some(rejection) = reject_duplicate_address(&topology, &message) {
            reply = Some(rejection);
            return None;
        }
        let (changes, response) =
            handle_fresh_node(&mut topology, &worker.node().local_member().peer_addr, from, &message);
        reply = response;
        changes.any().then_some(topology)
    });
    match (install_result, reply) {
        (Ok(_), Some(reply)) => worker.step(|tick| {
            tick.shell.respond(link, &Message::Bootstrap { bytes: &encode_message(&reply) });
        }),
        (Ok(_), None) => {}
        (Err(error), _) => tracing::error!(%error, "cannot store the topology"),
    }
}

fn encode_message(message: &BootstrapMessage) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    bytes
}

/// Sends the topology to a newly connected `peer`. Normally, two nodes exchange their topologies when gossip
/// shows that the topologies differ. That does not work for an expired member or for a node that was started
/// from a stale data directory, because the other nodes reject the messages of such a node until it has
/// learned from the topology that it is expired or stale.
pub(super) fn send_topology(worker: &Rc<Worker>, peer: &AuthenticatedPeer) {
    let topology = worker.node().topology.load();
    let Some(topology) = topology.as_ref() else { return };
    let peer_id = peer.identity.node;
    worker.step(|tick| {
        tick.shell.send(peer_id, &Message::Topology { bytes: &topology.encode() });
        if peer.identity.cluster_id == 0 {
            // The peer belongs to no cluster. It may be a member that has lost its disk, and would bootstrap
            // a second cluster unless it is told that this cluster exists.
            let message = BootstrapMessage::ClusterExists {
                cluster_id: topology.cluster_id,
                addr: worker.node().local_member().peer_addr,
            };
            // Without a connection, the message is dropped. The bootstrap protocol sends it again later.
            tick.shell.send(peer_id, &Message::Bootstrap { bytes: &encode_message(&message) });
        }
    });
}

#[cfg(test)]
mod tests {
    use gyre_storage::Store;

    use super::*;
    use crate::config::Config;
    use crate::worker::mailbox::mailbox;

    #[test]
    fn a_starting_node_keeps_a_newer_topology_that_it_has_already_received() {
        let config = Config { workers: 1, ..Config::default() };
        let node = Node::new(config, Store::in_memory(), vec![mailbox().0]).unwrap();
        let stored = Topology::bootstrap(1, "gyre", 1, [node.local_member()]);
        let mut received = stored.clone();
        received.plan.epoch += 1;
        node.install_topology(|_| Some(received.clone())).unwrap();
        join(&node, stored, None);
        assert_eq!((**node.topology.load()).as_ref().unwrap().plan, received.plan);
    }
}
