//! A worker's peer connections (*links*). A worker opens one outbound link to every other node. On that node,
//! the link is served by one particular worker, which is called the dialing worker's
//! [partner](gyre_cluster::handshake::partner_worker). Each worker also serves the inbound links that workers
//! of other nodes have opened to it.
//!
//! Requests are sent by the side that opened the link. Two nodes with two workers each therefore have
//! four links between them. Because each worker has its own links, it never has to pass a request to another
//! worker of its node. If a worker has an outbound link to the worker that sent a request, it replies on that
//! link. Otherwise it replies on the link on which the request arrived. The links of worker 0 carry only
//! control plane traffic.

pub mod delay;
mod dial;
pub mod error;
mod fencing;
mod handshake;
mod owner;
pub mod receive;

use std::rc::Rc;

use crate::worker::Worker;

pub use dial::maintain_link;
pub use receive::accept;

/// Handles a topology change: dials new members, and closes links to processes that are obsolete because
/// their node has restarted or has become an expired member (one that was down for longer than
/// `tombstone-grace`).
pub fn topology_changed(worker: &Rc<Worker>) {
    let topology = worker.node().topology.load_full();
    let Some(topology) = (*topology).as_ref() else { return };
    worker.step(|tick| {
        tick.shell.outboxes.close_where(|node, incarnation| {
            let latest_incarnation = topology.members.get(&node).map_or(0, |member| member.incarnation);
            incarnation < latest_incarnation || topology.is_expired(node, incarnation)
        });
    });
    dial::spawn_member_dial_tasks(worker);
    worker.clients().topology_changed(worker);
}
