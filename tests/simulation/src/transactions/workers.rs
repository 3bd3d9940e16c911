//! Runs the production transaction executor on each simulated worker: polls its async tasks, and passes the
//! outcomes of coordinator operations to them.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use gyre_cluster::coordinator::Tag;
use gyre_cluster::outcome::Outcome;
use gyre_executor::Executor;

use super::TRANSACTION_TAG_BIT;
use super::host::{PendingOperation, SimHost};
use super::tasks::Tasks;
use crate::network::{WORKERS, WorkerAddress};
use crate::operations::OPERATION_TIME_MAX;
use crate::queue::MS;
use crate::world::World;

/// The time that a commit is allowed for each chunk of a bulk write: about one round trip to a slow node.
const CHUNK_ROUND_TRIP: u64 = 400 * MS;

/// The executor and the tasks of one worker.
pub(super) struct TaskWorker {
    pub(super) host: SimHost,
    pub(super) executor: Rc<Executor<SimHost>>,
    pub(super) tasks: Tasks,
}

/// The workers of all running processes.
#[derive(Default)]
pub(super) struct TaskWorkers {
    pub(super) by_node: BTreeMap<usize, Vec<TaskWorker>>,
    operations: BTreeMap<u64, PendingOperation>,
    operation_count: u64,
}

impl TaskWorkers {
    /// Registers `operation`, and returns its tag: the ID under which the coordinator will report its
    /// outcome.
    pub(super) fn register(&mut self, operation: PendingOperation) -> Tag {
        self.operation_count += 1;
        let tag = Tag(TRANSACTION_TAG_BIT | self.operation_count);
        self.operations.insert(tag.0, operation);
        tag
    }
}

impl World {
    /// The worker at `address`, whose process must be up. A process gets its executors on first use.
    pub(super) fn task_worker(&mut self, WorkerAddress { node, worker }: WorkerAddress) -> &mut TaskWorker {
        let workers = self.transactions.workers.by_node.entry(node).or_insert_with(|| {
            let (claims, awaited) = (Arc::default(), Arc::default());
            Vec::from_iter((0..WORKERS).map(|worker| TaskWorker {
                host: SimHost::new(&mut self.nodes[node], worker, Arc::clone(&awaited), &self.env),
                executor: Executor::new(worker, Arc::clone(&claims), Arc::clone(&awaited)),
                tasks: Tasks::new(),
            }))
        });
        &mut workers[worker]
    }

    /// Spawns a task for each request that has arrived from a peer. Then polls one ready task of a node that
    /// is not paused, and applies the changes that the task has queued. Returns `false` if there is no such
    /// task.
    pub(crate) fn poll_next_task(&mut self) -> bool {
        for request in std::mem::take(&mut self.env.forwarded_requests) {
            let TaskWorker { host, executor, tasks } = self.task_worker(request.address);
            tasks.spawn(host.clone().serve_peer(Rc::clone(executor), request));
        }
        let running =
            self.transactions.workers.by_node.iter_mut().filter(|(node, _)| self.nodes[**node].is_running());
        let mut workers = running.flat_map(|(_, workers)| workers);
        let Some((id, worker)) = workers.find_map(|worker| Some((worker.tasks.next_ready()?, worker))) else {
            return false;
        };
        worker.host.now.set(self.nodes[worker.host.address.node].now(self.env.queue.now()));
        worker.tasks.poll(id);
        worker.host.effects.take().into_iter().for_each(|effect| effect(self));
        true
    }

    /// Passes the outcome of an operation to the task that has started it.
    pub(crate) fn handle_transaction_outcome(&mut self, tag: Tag, outcome: Outcome) {
        let Some(PendingOperation { node, started_at, chunk_count, sender }) =
            self.transactions.workers.operations.remove(&tag.0)
        else {
            return self.record_if_violation(Err(format!("{tag:x?} ended a second time, with {outcome:?}")));
        };
        // A forwarded request is exempt from the time limit, because keepalives extend its deadline. The
        // operations that it starts on the other node are still checked.
        let (elapsed, is_forwarded) =
            (self.env.queue.now() - started_at, matches!(outcome, Outcome::RpcReplies(_)));
        // The request timeout of a bulk write applies to each chunk, so a slow node prolongs it in proportion to its size.
        let time_max = 2 * OPERATION_TIME_MAX + u64::from(chunk_count) * CHUNK_ROUND_TRIP;
        if elapsed > time_max && self.resumed_at[node] < started_at && !is_forwarded {
            self.record_if_violation(Err(format!("{tag:x?} took {} ms: {outcome:?}", elapsed / MS)));
        }
        self.report.transaction_retries += u64::from(matches!(outcome, Outcome::Aborted { .. }));
        // The receiver may be gone, because the executor cancels the reads of a batch that is too slow.
        let _ = sender.send(outcome);
    }
}
