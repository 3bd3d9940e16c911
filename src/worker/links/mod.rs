//! A worker's links: one to its [partner](gyre_cluster::handshake::partner) on every other node, and those that other nodes'
//! workers make to it.
//!
//! A link carries requests one way and answers the other. The side that dials asks; so two nodes of two workers each have four
//! links between them, and no worker ever hands a request to another. The first worker's links carry what the control planes
//! say to each other, and nothing else.

pub mod dial;
mod greet;
mod owner;
pub mod receive;
mod seat;

use std::rc::Rc;

use crate::peer::link::FarEnd;
use crate::worker::Worker;

pub use dial::{Target, keep};
pub use receive::accept;

/// The topology document has changed: dials new members, and closes links to processes that are over as it says, since their
/// node has started again or its data has lapsed.
pub fn topology_changed(worker: &Rc<Worker>) {
    let topology = worker.node().topology.load_full();
    let Some(topology) = (*topology).as_ref() else { return };
    worker.step(|turn| {
        turn.shell.outboxes.close_where(|FarEnd { node, incarnation, .. }| {
            let latest = topology.members.get(&node).map_or(0, |member| member.incarnation);
            incarnation < latest || topology.has_lapsed(node, incarnation)
        });
    });
    dial::members(worker);
    worker.clients().topology_changed(worker);
}
