//! Workers: a thread-per-core design. Each worker has its own client connections, its own coordinator and its
//! own link to every peer.
//!
//! In each event-loop iteration (*tick*), the tasks whose sockets are readable parse client requests and peer
//! messages, and start the requested operations. Once all ready input is consumed, the iteration ends: the
//! outcomes of finished operations are delivered to their clients, the new rows are committed as one batch,
//! and each link and client socket is written once. Batches therefore grow with the load. The common request
//! path takes no locks and stays on one thread.

mod activity;
pub mod backpressure;
pub mod busy;
pub mod clients;
pub mod control_plane;
pub mod disk;
mod disk_reads;
mod foreground;
pub mod large;
pub mod links;
pub mod locks;
pub mod mailbox;
pub mod maintenance;
pub mod node;
pub mod reclamation;
pub mod shell;
mod start;
pub mod tick;
mod topology_log;
pub mod wait_queues;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashSet;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{self, Poll};
use std::time::Duration;

use gyre_cluster::coordinator::{Coordinator, Tag};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::receipt::Receipt;
use gyre_cluster::time::{MonoMicros, Now};
use tokio::sync::{Notify, oneshot};

use crate::config::Config;
use crate::worker::backpressure::BackpressureQueue;
use crate::worker::clients::Clients;
use crate::worker::control_plane::ControlPlane;
use crate::worker::node::Node;
use crate::worker::shell::WorkerShell;

pub use shell::command_tag;
pub use start::start;

/// The coordinator may handle a deadline late by up to this duration. Allowing this delay lets one wakeup of
/// the timer handle many deadlines under load.
const TIMER_GRANULARITY: Duration = Duration::from_millis(5);

/// One worker. Confined to its thread, where tasks share it through `Rc`.
pub struct Worker {
    /// The worker's index. Worker 0 runs the control plane and has no clients.
    pub index: usize,
    node: Arc<Node>,
    state: RefCell<State>,
    clients: Rc<dyn Clients>,
    /// Tasks held back by backpressure from the peer connections.
    backpressure: BackpressureQueue,
    /// Wakes the task that ends event-loop iterations.
    tick_wakeup: Notify,
    /// Whether the end of the current event-loop iteration has been scheduled.
    is_tick_end_scheduled: Cell<bool>,
    /// Wakes the timer task if it would otherwise sleep past the next deadline. The *timer task* calls the
    /// coordinator when one of the coordinator's deadlines is due.
    timer_wakeup: Notify,
    /// The time until which the timer task is sleeping.
    timer_deadline: Cell<MonoMicros>,
    disk_reads: disk_reads::DiskReadScheduler,
    pub foreground: foreground::ForegroundCounter,
    /// The cluster members for which this worker has spawned a task that keeps an outbound link open.
    dialed_members: RefCell<HashSet<NodeId>>,
    control_plane: OnceCell<Rc<dyn ControlPlane>>,
    is_stop_requested: Cell<bool>,
}

/// A future that resolves to the outcome of an operation.
pub struct OutcomeFuture(oneshot::Receiver<(Outcome, Option<Receipt>)>);

/// The outcome if the sending half of an [`OutcomeFuture`]'s channel is dropped, which happens only when the
/// worker stops. The operation may already have taken effect.
const OUTCOME_IF_STOPPED: Outcome = Outcome::Failed(Failure::Timeout { needed: 1, acked: 0 });

impl OutcomeFuture {
    /// Waits for the outcome of a write, and for its receipt, which describes how far the write has been
    /// replicated.
    pub async fn with_receipt(self) -> (Outcome, Option<Receipt>) {
        self.0.await.unwrap_or((OUTCOME_IF_STOPPED, Some(Receipt::UNKNOWN)))
    }
}

impl Future for OutcomeFuture {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Outcome> {
        Pin::new(&mut self.0).poll(cx).map(|result| result.map_or(OUTCOME_IF_STOPPED, |(outcome, _)| outcome))
    }
}

/// The worker's coordinator, which is a *core* (a sans-I/O state machine), and the shell that performs the
/// coordinator's I/O.
struct State {
    core: Coordinator,
    shell: WorkerShell,
}

/// A handle that gives exclusive access to the worker's coordinator and shell during an event-loop iteration
/// (tick). An iteration consists of many *steps*, which are pieces of synchronous work. Each step receives
/// its own handle.
pub struct Tick<'a> {
    pub core: &'a mut Coordinator,
    pub shell: &'a mut WorkerShell,
    /// The time at which this step began.
    pub now: Now,
    pub worker: &'a Rc<Worker>,
    pub node: &'a Node,
    pub config: &'a Config,
}

impl Worker {
    /// Creates worker `index` of `node`, which serves `clients`.
    pub fn new(index: usize, node: Arc<Node>, core: Coordinator, clients: Rc<dyn Clients>) -> Rc<Worker> {
        Rc::new(Worker {
            index,
            state: RefCell::new(State { core, shell: WorkerShell::new(index, Arc::clone(&node)) }),
            clients,
            backpressure: BackpressureQueue::default(),
            tick_wakeup: Notify::new(),
            is_tick_end_scheduled: Cell::new(false),
            timer_wakeup: Notify::new(),
            timer_deadline: Cell::new(MonoMicros(u64::MAX)),
            disk_reads: disk_reads::DiskReadScheduler::default(),
            foreground: foreground::ForegroundCounter::default(),
            dialed_members: RefCell::default(),
            control_plane: OnceCell::new(),
            is_stop_requested: Cell::new(false),
            node,
        })
    }

    /// The worker's client connections.
    pub fn clients(&self) -> Rc<dyn Clients> {
        Rc::clone(&self.clients)
    }

    /// The control plane, if it runs on this worker.
    pub fn control_plane(&self) -> Option<Rc<dyn ControlPlane>> {
        self.control_plane.get().cloned()
    }

    /// Installs the control plane on this worker.
    pub fn set_control_plane(&self, plane: Rc<dyn ControlPlane>) {
        // Called only once, so this cannot fail.
        let _ = self.control_plane.set(plane);
    }

    /// Requests a graceful shutdown: commands in progress get a bounded time to finish, and then the worker
    /// exits.
    pub fn request_stop(&self) {
        self.is_stop_requested.set(true);
    }

    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// The current settings.
    pub fn config(&self) -> arc_swap::Guard<Arc<Config>> {
        self.node.config.load()
    }

    /// The current monotonic and wall-clock time.
    pub fn now(&self) -> Now {
        self.node.now()
    }

    /// Runs `work` as one step of the current event-loop iteration, and schedules the end of the iteration.
    pub fn step<R>(self: &Rc<Self>, work: impl FnOnce(&mut Tick<'_>) -> R) -> R {
        let result = self.within_tick(work);
        self.schedule_tick_end();
        result
    }

    fn within_tick<R>(self: &Rc<Self>, work: impl FnOnce(&mut Tick<'_>) -> R) -> R {
        let mut state = self.state.borrow_mut();
        let State { core, shell } = &mut *state;
        if let Some(activity) = self.node.activity.get(self.index) {
            activity.take_busy_reports().into_iter().for_each(|at| core.on_busy(at, self.node.id));
        }
        let config = self.node.config.load();
        work(&mut Tick { core, shell, now: self.now(), worker: self, node: &self.node, config: &config })
    }

    /// Schedules the end of the current event-loop iteration, at which outcomes are delivered, rows are
    /// committed and sockets are flushed.
    pub fn schedule_tick_end(&self) {
        if !self.is_tick_end_scheduled.replace(true) {
            self.tick_wakeup.notify_one();
        }
    }

    /// Runs a read-only query on the coordinator.
    pub fn inspect<R>(&self, inspect: impl FnOnce(&Coordinator) -> R) -> R {
        inspect(&self.state.borrow().core)
    }

    /// Starts an operation on behalf of an async task, and returns a future of the operation's outcome. The
    /// closure `start` receives a [`Tag`], and must pass that tag to the coordinator, because the tag routes
    /// the outcome to the future.
    pub fn execute(
        self: &Rc<Self>,
        start: impl FnOnce(&mut Coordinator, &mut WorkerShell, Now, Tag),
    ) -> OutcomeFuture {
        let receiver = self.step(|tick| {
            let (tag, receiver) = tick.shell.task_tag();
            start(tick.core, tick.shell, tick.now, tag);
            receiver
        });
        OutcomeFuture(receiver)
    }

    /// Whether this worker has a link to `peer`.
    pub fn is_connected(&self, peer: NodeId) -> bool {
        self.state.borrow().shell.outboxes.is_connected(peer)
    }

    /// Number of operations in flight in this worker's coordinator.
    pub fn operations_in_flight(&self) -> usize {
        self.state.borrow().core.unfinished_operations()
    }

    /// The time at which the timer task should next run: soon if requests are held back by backpressure, or
    /// else when the coordinator's next tick is due.
    fn next_timer_deadline(&self, now: MonoMicros) -> MonoMicros {
        let due_at =
            if self.has_backpressured_requests() { now } else { self.state.borrow().core.next_tick() };
        due_at.max(now + TIMER_GRANULARITY)
    }

    /// Wakes the timer task if it would otherwise sleep past the next deadline by more than
    /// [`TIMER_GRANULARITY`].
    fn wake_timer(&self) {
        if self.next_timer_deadline(self.now().mono) < self.timer_deadline.get() {
            self.timer_wakeup.notify_one();
        }
    }
}
