//! Gives the production transaction executor simulated time, storage and networking, by implementing
//! [`Host`]. The server's implementation is in `src/client/transaction.rs`.

use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{Either, select};
use gyre_cluster::coordinator::{CommitRequest, Coordinator, LinkId, ReadMode, Shell, Tag};
use gyre_cluster::key::KeyBuf;
use gyre_cluster::level::Level;
use gyre_cluster::message::{Message, RequestId};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::receipt::Receipt;
use gyre_cluster::time::Now;
use gyre_cluster::wire::Reader;
use gyre_executor::{
    Attempt, AttemptHost, AwaitedTransactions, Destination, Executor, Host, REMOTE_KEY_MARKER, Request,
    Transaction, wire,
};
use gyre_protocol::Reply;
use gyre_storage::{KeyRef, Record, Store};

use super::commands::run_transaction;
use crate::environment::Env;
use crate::event::WorkerEvent;
use crate::network::WorkerAddress;
use crate::node::{Node, node_id};
use crate::planted_bug::PlantedBug;
use crate::queue::Micros;
use crate::shell::SimShell;
use crate::world::World;

/// The interval between the keepalives of a forwarded request, as in the server.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// The time that a yield or a message between two workers takes.
const TICK: Duration = Duration::from_micros(50);
/// The prefix of the RPC that asks whether a node still awaits a forwarded request ([`Host::is_awaited`]).
const IS_AWAITED: &[u8] = b"is-awaited";

/// A deferred change to the `World`, the state of the whole simulation. A task cannot borrow that state, so
/// it queues its changes, which are applied as soon as its poll returns.
type Effect = Box<dyn FnOnce(&mut World)>;

/// The transactions that an attempt (one execution of a batch) has run, in order, each with its request's ID.
type Executed = RefCell<Vec<(u64, Transaction)>>;

/// A `RunTransaction` message that a worker has received.
pub(crate) struct ForwardedRequest {
    pub(crate) address: WorkerAddress,
    pub(crate) link: LinkId,
    pub(crate) id: RequestId,
    pub(crate) bytes: Vec<u8>,
}

/// An operation of a coordinator for which a task waits.
pub(super) struct PendingOperation {
    pub(super) node: usize,
    pub(super) started_at: Micros,
    /// The number of chunks that the operation stages, if it commits bulk writes.
    pub(super) chunk_count: u32,
    pub(super) sender: oneshot::Sender<Outcome>,
}

/// A task's handle to its worker.
#[derive(Clone)]
pub(super) struct SimHost(Rc<HostState>);

/// The state that the tasks of one worker share.
pub(super) struct HostState {
    pub(super) address: WorkerAddress,
    pub(super) now: Cell<Now>,
    pub(super) effects: RefCell<Vec<Effect>>,
    core: Rc<RefCell<Coordinator>>,
    store: Arc<Store>,
    awaited: Arc<AwaitedTransactions>,
    /// The bug that is planted in this run to test the checkers, if any.
    bug: Option<PlantedBug>,
    /// The start time of the most recently completed commit. [`Host::after_commit`] reads it within the same
    /// poll, before another commit can overwrite it.
    commit_started_at: Cell<Micros>,
}

impl Deref for SimHost {
    type Target = HostState;

    fn deref(&self) -> &HostState {
        &self.0
    }
}

impl SimHost {
    pub(super) fn new(
        node: &mut Node,
        worker: usize,
        awaited: Arc<AwaitedTransactions>,
        env: &Env,
    ) -> SimHost {
        let now = Cell::new(node.now(env.queue.now()));
        let process = node.process.as_ref().expect("only a running process has tasks");
        SimHost(Rc::new(HostState {
            address: WorkerAddress { node: node.index, worker },
            now,
            effects: RefCell::default(),
            core: Rc::clone(&process.workers[worker].core),
            store: Arc::clone(&process.store),
            awaited,
            bug: env.bug,
            commit_started_at: Cell::new(0),
        }))
    }

    pub(super) fn effect(&self, effect: impl FnOnce(&mut World) + 'static) {
        self.effects.borrow_mut().push(Box::new(effect));
    }

    /// Queues a call to this worker's coordinator.
    fn step(&self, call: impl FnOnce(&mut Coordinator, &mut SimShell<'_>, Now) + 'static) {
        let WorkerAddress { node, worker } = self.address;
        self.effect(move |world| {
            world.nodes[node].step(&mut world.env, worker, call).expect("the process is up");
        });
    }

    /// Starts an operation of the coordinator, and waits for its outcome.
    pub(super) async fn execute(
        &self,
        start: impl FnOnce(&mut Coordinator, &mut SimShell<'_>, Now, Tag) + 'static,
    ) -> Outcome {
        self.execute_with_chunks(0, start).await
    }

    async fn execute_with_chunks(
        &self,
        chunk_count: u32,
        start: impl FnOnce(&mut Coordinator, &mut SimShell<'_>, Now, Tag) + 'static,
    ) -> Outcome {
        let (WorkerAddress { node, worker }, (sender, outcome)) = (self.address, oneshot::channel());
        self.effect(move |world| {
            let started_at = world.env.queue.now();
            let tag = world.transactions.workers.register(PendingOperation {
                node,
                started_at,
                chunk_count,
                sender,
            });
            world.nodes[node].step(&mut world.env, worker, |core, shell, now| start(core, shell, now, tag));
        });
        outcome.await.expect("every operation ends")
    }

    async fn call_node(&self, node: NodeId, bytes: Vec<u8>) -> Result<Vec<u8>, Failure> {
        match self
            .execute(move |core, shell, now, tag| core.run_transaction_on(shell, now, tag, node, bytes))
            .await
        {
            Outcome::RpcReplies(mut responses) => {
                responses.pop().map(|(_, response)| response).ok_or(Failure::Timeout { needed: 1, acked: 0 })
            }
            Outcome::Failed(failure) => Err(failure),
            other => unreachable!("unexpected outcome of an RPC: {other:?}"),
        }
    }

    async fn call_worker(&self, worker: usize, bytes: Vec<u8>) -> Vec<u8> {
        let (address, (sender, response)) = (WorkerAddress { worker, ..self.address }, oneshot::channel());
        self.sleep(TICK).await;
        self.effect(move |world| {
            let worker = world.task_worker(address);
            let (host, executor) = (worker.host.clone(), Rc::clone(&worker.executor));
            worker.tasks.spawn(async move { drop(sender.send(host.serve(&executor, &bytes).await)) });
        });
        response.await.expect("the workers of a process stop together")
    }

    /// Runs the encoded request or RPC in `bytes`, and returns the encoded response.
    async fn serve(&self, executor: &Rc<Executor<SimHost>>, bytes: &[u8]) -> Vec<u8> {
        if let Some(id) = bytes.strip_prefix(IS_AWAITED) {
            let id = u64::from_le_bytes(id.try_into().expect("an ID has eight bytes"));
            return vec![self.awaited.contains(id).into()];
        }
        if bytes.starts_with(&[REMOTE_KEY_MARKER]) {
            return executor.serve_remote_key(self, bytes).await;
        }
        let request = wire::decode_request(bytes).expect("a forwarded request is well-formed");
        let (resp, mut response) = (request.options.resp, Vec::new());
        wire::put_replies(&mut response, &executor.serve(self, request).await, resp);
        response
    }

    /// Responds to a peer's request, and sends keepalives until then.
    pub(super) async fn serve_peer(self, executor: Rc<Executor<SimHost>>, forwarded: ForwardedRequest) {
        let ForwardedRequest { link, id: request, bytes, .. } = forwarded;
        let mut execution = pin!(self.serve(&executor, &bytes));
        let response = loop {
            match select(&mut execution, pin!(self.sleep(KEEPALIVE_INTERVAL))).await {
                Either::Left((response, _)) => break response,
                Either::Right(_) => {
                    self.step(move |_, shell, _| shell.respond(link, &Message::InProgress { request }));
                }
            }
        };
        self.step(move |_, shell, _| shell.respond(link, &Message::RpcReply { request, bytes: &response }));
    }

    /// Tells the checker that `transaction` can take effect from now on.
    fn allow_effect(&self, request: &Request, transaction: &Transaction) {
        let (request_id, transaction) = (request.id, transaction.clone());
        self.effect(move |world| world.transactions.allow_effect(request_id, &transaction));
    }
}

impl AttemptHost for SimHost {
    type AttemptState = Executed;

    fn time(&self) -> Now {
        self.now.get()
    }

    fn inspect<R>(&self, query: impl FnOnce(&Coordinator) -> R) -> R {
        query(&self.core.borrow())
    }

    fn store(&self) -> &Store {
        &self.store
    }

    async fn repair_replicas(&self, key: KeyRef<'_>) -> Outcome {
        let key = KeyBuf::of(key);
        self.execute(move |core, shell, now, tag| core.repair_replicas(shell, now, tag, key.key())).await
    }

    async fn read_replicas(&self, key: KeyRef<'_>, level: Level) -> Outcome {
        let key = KeyBuf::of(key);
        let outcome = self
            .execute(move |core, shell, now, tag| {
                core.read(shell, now, tag, key.key(), ReadMode::Record, level);
            })
            .await;
        if matches!(outcome, Outcome::Failed(Failure::LargeCollection)) {
            self.effect(|world| world.report.large_collection_reads += 1);
        }
        outcome
    }

    async fn call(&self, node: NodeId, request: Vec<u8>) -> Option<Vec<u8>> {
        self.effect(|world| world.report.remote_key_calls += 1);
        self.call_node(node, request).await.ok()
    }

    fn yield_now(&self) -> impl Future<Output = ()> {
        self.sleep(TICK)
    }

    async fn run_on_disk_thread(&self, work: Box<dyn FnOnce() + Send>) {
        work();
        self.sleep(TICK).await;
    }

    fn charge_read(&self, _: &Executed, _: KeyRef<'_>, _: &Record) -> Result<(), Reply> {
        Ok(())
    }

    fn charge_resize(&self, _: &Executed, _: usize, _: usize) -> Result<(), Reply> {
        Ok(())
    }
}

impl Host for SimHost {
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let address = self.address;
        self.effect(move |world| world.task_worker(address).tasks.spawn(task));
    }

    async fn sleep(&self, duration: Duration) {
        let (sender, timer) = oneshot::channel();
        self.step(move |_, shell, _| {
            shell.schedule(duration.as_micros() as Micros, WorkerEvent::Timer(sender));
        });
        timer.await.expect("a timer fires unless its process stops");
    }

    async fn run(
        &self,
        attempt: &Rc<Attempt<Executed>>,
        request: &Request,
        transaction: &Transaction,
    ) -> Reply {
        let reply = run_transaction(self, attempt, transaction).await;
        attempt.state.borrow_mut().push((request.id, transaction.clone()));
        if !attempt.is_interrupted() {
            self.allow_effect(request, transaction);
        }
        reply
    }

    /// Returns no receipt (the acknowledgment count for `WAIT`), because `SimShell` passes receipts directly
    /// to their checker.
    async fn commit(&self, mut commit: CommitRequest) -> (Outcome, Option<Receipt>) {
        commit.read_point.take_if(|_| self.bug == Some(PlantedBug::OwnCommitsIgnored));
        let started_at = self.time().mono.0;
        let chunk_count = commit.parts.iter().map(|part| part.unstaged_chunk_count()).sum();
        let outcome = self.execute_with_chunks(chunk_count, move |core, shell, now, tag| {
            // Persist an upper bound of the clock, so that a restarted process cannot reuse the rows'
            // versions.
            let _ = shell.store.persist_clock(shell.hlc.latest());
            let written = commit.parts.iter().filter(|part| !part.rows.is_absent());
            let rows = written.map(|part| (part.key().hash64(), part.rows.newest_version()));
            shell.env.receipts.begin_transaction(tag, rows.collect());
            core.commit(shell, now, tag, commit);
        });
        let outcome = match (outcome.await, self.bug) {
            (Outcome::Failed(Failure::Timeout { .. }), Some(PlantedBug::TimeoutReportedAsAbort)) => {
                Outcome::Failed(Failure::TransactionAborted)
            }
            (outcome, _) => outcome,
        };
        self.commit_started_at.set(started_at);
        (outcome, None)
    }

    fn release_retry_locks(&self, retry_id: RequestId) {
        self.step(move |core, shell, _| core.release_retry_locks(shell, retry_id));
    }

    fn add_receipt(&self, _: Receipt) {}

    async fn after_commit(&self, attempt: &Attempt<Executed>, _: &[KeyBuf]) -> Result<(), Reply> {
        let started_at = self.commit_started_at.get();
        for (request_id, transaction) in attempt.state.take() {
            self.effect(move |world| {
                let verdict = world.transactions.record_commit(request_id, &transaction, started_at);
                world.record_if_violation(verdict);
            });
        }
        Ok(())
    }

    async fn forward(&self, destination: Destination, request: &Request) -> Vec<Reply> {
        let bytes = wire::encode_request(request);
        self.effect(|world| world.report.requests_forwarded += 1);
        let response = match destination {
            Destination::Node(node) => {
                request.transactions.iter().for_each(|transaction| self.allow_effect(request, transaction));
                self.call_node(node, bytes).await
            }
            Destination::Worker(worker) => Ok(self.call_worker(worker, bytes).await),
        };
        match response {
            Ok(bytes) => {
                wire::read_replies(&mut Reader::new(&bytes), request).expect("a response is well-formed")
            }
            Err(failure) => vec![Reply::error(failure.to_string()); request.transactions.len()],
        }
    }

    async fn is_awaited(&self, node: NodeId, id: u64) -> bool {
        if node == node_id(self.address.node) {
            return self.awaited.contains(id);
        }
        self.call_node(node, [IS_AWAITED, &id.to_le_bytes()].concat()).await == Ok(vec![1])
    }
}
