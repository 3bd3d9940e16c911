//! The interface through which worker 0 drives the control plane.

use std::rc::Rc;

use gyre_cluster::control::ControlInput;
use gyre_cluster::coordinator::LinkId;
use gyre_cluster::handshake::AuthenticatedPeer;
use gyre_cluster::node::NodeId;

use crate::worker::links::DialTarget;

/// A node's background activities. Its methods are called between event-loop iterations.
pub trait ControlPlane {
    /// Handles an input event.
    fn handle(self: Rc<Self>, input: ControlInput);

    /// Reports a new outbound link to `peer`, dialed as `target`.
    fn linked(self: Rc<Self>, peer: &AuthenticatedPeer, target: &DialTarget);

    /// Reports that the link to `peer`, dialed as `target`, has closed. `is_lost` means that no other link
    /// has replaced it.
    fn unlinked(self: Rc<Self>, peer: NodeId, target: &DialTarget, is_lost: bool);

    /// Handles an encoded control plane message that arrived on `link`.
    fn receive(self: Rc<Self>, from: NodeId, link: LinkId, message: &[u8]);

    /// Reports a topology change.
    fn topology_changed(self: Rc<Self>);
}
