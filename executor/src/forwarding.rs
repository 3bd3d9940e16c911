//! Keeps a forwarded transaction from committing after its client has received `-TIMEOUT`.
//!
//! A node that was frozen finds old requests in its sockets when it resumes. If it ran them, they would
//! overwrite whatever their clients have written since. So between its reads and its commit, a delayed
//! transaction asks the node that forwarded it whether that node is still waiting. If so, any later write of
//! the client follows those reads, and either follows the commit too or makes its validation fail.

use gyre_cluster::node::NodeId;
use gyre_storage::UnixMillis;
use hashbrown::HashSet;
use parking_lot::Mutex;

/// A transaction that is ready to commit within this time after it was forwarded does not ask.
const UNCONFIRMED_AGE_MS_MAX: u64 = 50;

/// The node that first forwarded a transaction, which is the client's node, and when it did so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardedBy {
    pub node: NodeId,
    pub at: UnixMillis,
}

impl ForwardedBy {
    /// Whether the transaction must ask before it commits at `now`. It also must if the two nodes' clocks
    /// evidently disagree.
    pub fn needs_confirmation(self, now: UnixMillis) -> bool {
        now.0.abs_diff(self.at.0) > UNCONFIRMED_AGE_MS_MAX
    }
}

/// The IDs of the transactions that this node has forwarded for its clients, and is still waiting for.
#[derive(Default)]
pub struct AwaitedTransactions(Mutex<HashSet<u64>>);

impl AwaitedTransactions {
    /// Adds `id` until the returned guard is dropped.
    pub fn insert(&self, id: u64) -> AwaitGuard<'_> {
        self.0.lock().insert(id);
        AwaitGuard { transactions: self, id }
    }

    /// Whether this node is still waiting for the transaction `id`.
    pub fn contains(&self, id: u64) -> bool {
        self.0.lock().contains(&id)
    }
}

/// Removes a transaction from [`AwaitedTransactions`] when it is dropped.
pub struct AwaitGuard<'a> {
    transactions: &'a AwaitedTransactions,
    id: u64,
}

impl Drop for AwaitGuard<'_> {
    fn drop(&mut self) {
        self.transactions.0.lock().remove(&self.id);
    }
}
