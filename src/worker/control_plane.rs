//! The interface through which worker 0 drives the control plane.

use std::rc::Rc;

use gyre_cluster::control::ControlInput;
use gyre_cluster::coordinator::LinkId;
use gyre_cluster::handshake::AuthenticatedPeer;
use gyre_cluster::node::NodeId;

/// The control plane: a node's background tasks, such as gossip and anti-entropy. The worker calls these
/// methods between event-loop iterations.
pub trait ControlPlane {
    /// Handles an input event.
    fn handle(self: Rc<Self>, input: ControlInput);

    /// Reports a new outbound link to `peer`, which this worker reached by dialing `target`.
    fn link_opened(self: Rc<Self>, peer: &AuthenticatedPeer, target: &DialTarget);

    /// Reports that an outbound link to `peer` has closed. The link was opened by dialing `target`.
    /// `was_current_link` means that no newer link has replaced the closed one, so that this worker now has
    /// no link to `peer`.
    fn link_closed(self: Rc<Self>, peer: NodeId, target: &DialTarget, was_current_link: bool);

    /// Handles an encoded control plane message that arrived on `link`.
    fn receive(self: Rc<Self>, from: NodeId, link: LinkId, message: &[u8]);

    /// Reports a topology change.
    fn topology_changed(self: Rc<Self>);
}

/// The destination of a *dial task*: a task that runs `maintain_link` to keep one outbound link open.
pub enum DialTarget {
    /// A seed, identified by its index in the `seeds` setting.
    Seed(usize),
    /// A member, at its address in the topology.
    Member(NodeId),
    /// A new node discovered through a seed, at the address that it advertised.
    Discovered(NodeId, String),
}
