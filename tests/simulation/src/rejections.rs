//! Statistics on operations that were rejected before any request was sent to a replica.

use std::fmt;

use gyre_cluster::level::QuorumMode;

use crate::history::{Operation, OperationStatus};
use crate::node::Node;

/// Counts of rejected operations, by cause. Clients choose a node uniformly at random and do not know which
/// nodes are down, so some operations go to a stopped node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RejectionCounts {
    /// The node had no running process, so the connection was refused.
    pub node_stopped: u64,
    /// The node had just started, and had not yet compared its clock with the clocks of its peers.
    pub clock_unverified: u64,
    /// The node's store had failed.
    pub store_failed: u64,
    /// With a strict quorum, too few replicas were known to be alive.
    pub strict_unavailable: u64,
    /// With a sloppy quorum, too few nodes were known to be alive, or a read-modify-write had no available
    /// primary.
    pub sloppy_unavailable: u64,
    /// The node was overloaded.
    pub overloaded: u64,
}

impl RejectionCounts {
    /// Counts `operation`, which `node` rejected.
    pub(crate) fn count_rejection(&mut self, operation: &Operation, node: &Node) {
        let counter = match (&node.process, operation.levels.quorum_mode) {
            _ if operation.status == OperationStatus::Overloaded => &mut self.overloaded,
            (None, _) => &mut self.node_stopped,
            (Some(process), _) if !process.hlc.is_trusted() => &mut self.clock_unverified,
            (Some(process), _) if process.store.poison_error().is_some() => &mut self.store_failed,
            (Some(_), QuorumMode::Strict) => &mut self.strict_unavailable,
            (Some(_), QuorumMode::Sloppy) => &mut self.sloppy_unavailable,
        };
        *counter += 1;
    }

    /// Adds the counts of another run.
    pub(crate) fn add(&mut self, other: &RejectionCounts) {
        self.node_stopped += other.node_stopped;
        self.clock_unverified += other.clock_unverified;
        self.store_failed += other.store_failed;
        self.strict_unavailable += other.strict_unavailable;
        self.sloppy_unavailable += other.sloppy_unavailable;
        self.overloaded += other.overloaded;
    }
}

impl fmt::Display for RejectionCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RejectionCounts {
            node_stopped,
            clock_unverified,
            store_failed,
            strict_unavailable,
            sloppy_unavailable,
            overloaded,
        } = self;
        write!(
            f,
            "rejected operations: {node_stopped} on stopped nodes, {clock_unverified} on nodes that had not \
             yet verified their clock, {store_failed} on nodes with a failed disk, {strict_unavailable} \
             under STRICT and {sloppy_unavailable} under SLOPPY because too few nodes were alive, \
             {overloaded} on overloaded nodes"
        )
    }
}
