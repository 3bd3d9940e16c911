//! How a cluster member takes part in bootstrap: it replies to *fresh* nodes, which are nodes that do not
//! belong to a cluster yet.

use super::{AdmissionError, BootstrapMessage};
use crate::node::NodeId;
use crate::topology::{Endpoint, MemberState, Topology, TopologyChanges};

/// Handles a bootstrap message on a cluster member. Returns the changes made to `topology`, and the reply.
/// The changes must be durable before the reply is sent.
///
/// A fresh node that is not in the topology is told to request admission, and is then
/// [admitted](Topology::admit) in the state `Joining`. A fresh node that is already in the topology receives
/// the topology as the reply. If the topology lists that node as an owner of slots, but the node has no
/// record of having promised to form this cluster, the node must have lost its disk. It then requests
/// admission again to reclaim its membership. (Granting that request is safe, because the
/// [handshake](crate::handshake) has ensured that no other live process has the same node ID.)
///
/// When a handshake reveals a fresh peer (one that reports the cluster ID 0), the member should send
/// [`BootstrapMessage::ClusterExists`] without waiting for a message from that peer. The peer may be a seed
/// that has lost its disk. Unless the peer learns in time that the cluster exists, it may form a second
/// cluster.
pub fn handle_fresh_node(
    topology: &mut Topology,
    own_addr: &Endpoint,
    from: NodeId,
    message: &BootstrapMessage,
) -> (TopologyChanges, Option<BootstrapMessage>) {
    match message {
        BootstrapMessage::Status(_) | BootstrapMessage::Propose { .. } => {
            let reply = if topology.members.contains_key(&from) {
                BootstrapMessage::Topology(Box::new(topology.clone()))
            } else {
                BootstrapMessage::ClusterExists { cluster_id: topology.cluster_id, addr: own_addr.clone() }
            };
            (TopologyChanges::default(), Some(reply))
        }
        BootstrapMessage::RequestAdmission { member } if member.id == from => match topology.admit(member) {
            Ok(changes) => (changes, Some(BootstrapMessage::Topology(Box::new(topology.clone())))),
            Err(error) => (TopologyChanges::default(), Some(BootstrapMessage::Rejected(error.into()))),
        },
        _ => (TopologyChanges::default(), None),
    }
}

/// The reply to `message` if it asks to admit a new node at the peer address of a member that is to stay. That member
/// cannot be running, and a ring transition would wait for it.
pub fn reject_duplicate_address(topology: &Topology, message: &BootstrapMessage) -> Option<BootstrapMessage> {
    let BootstrapMessage::RequestAdmission { member: new } = message else { return None };
    let is_staying =
        |id| matches!(topology.member_state(id), Some(MemberState::Active | MemberState::Joining));
    let old = topology.members.values().find(|old| old.peer_addr == new.peer_addr && is_staying(old.id))?;
    (!topology.members.contains_key(&new.id))
        .then_some(BootstrapMessage::Rejected(AdmissionError::AddressInUse { id: old.id }))
}
