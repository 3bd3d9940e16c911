//! The member side of bootstrap: replies to nodes that do not belong to a cluster yet.

use super::FormingMessage;
use crate::node::NodeId;
use crate::topology::{Changed, Topology};

/// Handles a bootstrap message on a cluster member, and returns the topology change and the reply. The change
/// must be durable before the reply is sent.
///
/// A fresh node that is not in the topology is told to request admission, and is then
/// [admitted](Topology::admit) as Joining. A fresh node that is in the topology is sent it, and reclaims its
/// membership if this shows that it has lost its disk. (The [handshake](crate::handshake) has ensured that no
/// other live process has its ID.)
///
/// When a handshake reveals a fresh peer (cluster ID 0), a member should send [`FormingMessage::Formed`]
/// unprompted, so that a seed that lost its disk learns that the cluster exists.
pub fn greet(
    topology: &mut Topology,
    from: NodeId,
    message: &FormingMessage,
) -> (Changed, Option<FormingMessage>) {
    match message {
        FormingMessage::Status(_) | FormingMessage::Propose { .. } => {
            let answer = if topology.members.contains_key(&from) {
                FormingMessage::Document(Box::new(topology.clone()))
            } else {
                FormingMessage::Formed { cluster_id: topology.cluster_id }
            };
            (Changed::default(), Some(answer))
        }
        FormingMessage::Admit { member } if member.id == from => match topology.admit(member) {
            Ok(changed) => (changed, Some(FormingMessage::Document(Box::new(topology.clone())))),
            Err(error) => (Changed::default(), Some(FormingMessage::Refused(error.into()))),
        },
        _ => (Changed::default(), None),
    }
}
