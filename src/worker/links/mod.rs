//! A worker's peer connections: one outbound link to its [partner](gyre_cluster::handshake::partner_worker) on every
//! other node, and the inbound links from other nodes' workers.
//!
//! The side that dials sends the requests. Two nodes with two workers each therefore have four links between
//! them, and no worker hands a request to another. Replies use the replier's outbound link to the same worker
//! if it has one, or else the link of the request. Worker 0's links carry only control plane traffic.

pub mod dial;
mod fencing;
mod handshake;
mod owner;
pub mod receive;

use std::rc::Rc;

use crate::peer::link::RemoteEnd;
use crate::worker::Worker;

pub use dial::{DialTarget, maintain_link};
pub use receive::accept;

/// Handles a topology change: dials new members, and closes links to processes that are obsolete because
/// their node has restarted or expired.
pub fn topology_changed(worker: &Rc<Worker>) {
    let topology = worker.node().topology.load_full();
    let Some(topology) = (*topology).as_ref() else { return };
    worker.step(|tick| {
        tick.shell.outboxes.close_where(|RemoteEnd { node, incarnation, .. }| {
            let latest = topology.members.get(&node).map_or(0, |member| member.incarnation);
            incarnation < latest || topology.is_expired(node, incarnation)
        });
    });
    dial::members(worker);
    worker.clients().topology_changed(worker);
}
