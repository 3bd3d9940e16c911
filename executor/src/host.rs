//! The `Host` trait, through which the transaction executor spawns tasks, runs commands, commits, and
//! contacts other nodes. The executor performs no I/O itself. The server and the simulation each implement
//! the trait.

use std::rc::Rc;
use std::time::Duration;

use gyre_cluster::coordinator::CommitRequest;
use gyre_cluster::key::KeyBuf;
use gyre_cluster::message::RequestId;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;
use gyre_protocol::Reply;

use crate::attempt::{Attempt, AttemptHost};
use crate::request::{Request, Transaction};

/// Where a request is forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    Node(NodeId),
    /// The worker with this index on the local node.
    Worker(usize),
}

/// One client's handle to the worker on which its request runs. A batch reads and commits through the handle
/// of its first request.
pub trait Host: AttemptHost + Clone + 'static {
    /// Runs `task` on this worker, after the tasks that are ready now.
    fn spawn(&self, task: impl Future<Output = ()> + 'static);

    /// Waits for `duration`.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()>;

    /// Checks the watched keys of `transaction`, which is part of `request`, and runs its commands in
    /// `attempt`.
    fn run(
        &self,
        attempt: &Rc<Attempt<Self::AttemptState>>,
        request: &Request,
        transaction: &Transaction,
    ) -> impl Future<Output = Reply>;

    /// Runs `commit`, and returns its outcome and its *receipt*, which tells `WAIT` how many nodes have
    /// acknowledged the write.
    fn commit(&self, commit: CommitRequest) -> impl Future<Output = (Outcome, Option<Receipt>)>;

    /// Releases the key locks that an aborted attempt has kept for its retry. The retry keeps its priority.
    fn release_retry_locks(&self, retry_id: RequestId);

    /// Adds `receipt` to the receipts of the client's writes.
    fn add_receipt(&self, receipt: Receipt);

    /// Performs the side effects of `attempt`, such as publishing messages, after it has committed
    /// `written_keys`. If this fails, the error replaces the replies of the attempt's transactions.
    fn after_commit(
        &self,
        attempt: &Attempt<Self::AttemptState>,
        written_keys: &[KeyBuf],
    ) -> impl Future<Output = Result<(), Reply>>;

    /// Runs `request` through [`Executor::serve`](crate::Executor::serve) at `destination`, and returns
    /// the replies. If there is no response, returns an error reply for every transaction.
    fn forward(&self, destination: Destination, request: &Request) -> impl Future<Output = Vec<Reply>>;

    /// Asks `node` whether it is [still waiting](crate::AwaitedTransactions) for the request whose `part_id`
    /// is `id`. Returns `false` if the node does not reply.
    fn is_awaited(&self, node: NodeId, id: u64) -> impl Future<Output = bool>;
}
