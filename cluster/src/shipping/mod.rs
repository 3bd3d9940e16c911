//! Log shipping: the asynchronous replication of writes to other datacenters.
//!
//! The node that replicates a write at a local consistency level also appends its rows to a [`ShippingQueue`]. It sends
//! them, in batches, to one *gateway* node in each other datacenter, which commits them there as a transaction.
//!
//! The queue is not durable. A write that leaves it unshipped, because of its limits or a crash, is a *gap*. The
//! control plane closes gaps by incremental anti-entropy, so the replicas' change indexes are the durable log.

mod batch;
mod fragment;
mod queue;
#[cfg(test)]
mod tests;

pub(crate) use batch::ShippedRows;
pub use fragment::{Fragment, Reassembly, ReassemblyError};
pub(crate) use queue::{BACKLOG_AGE, Delivery, EncodedWrite, Ticket};
pub use queue::{QUEUE_BYTES_DEFAULT, QueueStatus, ShippingQueue};

/// What a node gossips about its queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ShippingState {
    /// When the node last recorded a gap.
    pub last_gap: gyre_storage::Hlc,
    /// Whether the node has old writes for a datacenter that it can reach.
    pub has_backlog: bool,
}
