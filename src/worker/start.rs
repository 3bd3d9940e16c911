//! A worker's thread: its runtime, its background tasks, and the loop that runs the closures that other
//! threads send to the worker's *mailbox*.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gyre_cluster::control::ControlInput;
use gyre_cluster::coordinator::{Coordinator, CoordinatorConfig};
use tokio::runtime;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::Instant;

use crate::worker::clients::Clients;
use crate::worker::disk::DISK_THREADS_MAX;
use crate::worker::mailbox::MailboxTask;
use crate::worker::node::Node;
use crate::worker::{TIMER_GRANULARITY, Worker, busy, links};

/// Interval at which client connections are checked for timeouts.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The `nice` value of the control plane's disk threads. It gives background maintenance a lower scheduling
/// priority than the threads that serve clients.
const BACKGROUND_NICENESS: i32 = 5;
/// How long commands in progress may take to finish during shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long commands in progress may delay the announcement of the shutdown. This is part of [`STOP_TIMEOUT`].
const ANNOUNCEMENT_DELAY_MAX: Duration = Duration::from_secs(3);
/// How long a node keeps serving its peers after it has announced its shutdown, so that no request is on its way
/// when the links close.
const ANNOUNCEMENT_GRACE: Duration = Duration::from_millis(100);
/// How long a stopping node waits for other datacenters to receive its last writes.
const SHIPPING_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs worker `index` of `node` on this thread, serving `clients` until shutdown. `mailbox_receiver` is the
/// receiving end of the worker's mailbox. `on_start` is called once the worker has been created, and may
/// spawn additional async tasks.
pub fn start(
    index: usize,
    node: Arc<Node>,
    clients: Rc<dyn Clients>,
    mailbox_receiver: UnboundedReceiver<MailboxTask>,
    on_start: fn(&Rc<Worker>),
) -> std::io::Result<()> {
    let mut builder = runtime::Builder::new_current_thread();
    builder.enable_all().max_blocking_threads(DISK_THREADS_MAX).thread_name(busy::disk_thread_name(index));
    let activity = node.activity.get(index).expect("the worker belongs to the node");
    let (parking, unparking) = (Arc::clone(activity), Arc::clone(activity));
    builder.on_thread_park(move || parking.set_idle()).on_thread_unpark(move || unparking.begin_iteration());
    // Worker 0 runs the control plane.
    if index == 0 {
        builder.on_thread_start(lower_priority);
    }
    let runtime = builder.build()?;
    let local_set = LocalSet::new();
    local_set.block_on(&runtime, run(index, node, clients, mailbox_receiver, on_start));
    runtime.shutdown_timeout(STOP_TIMEOUT);
    Ok(())
}

/// Lowers this thread's scheduling priority. Does so only on Linux, because on other systems the call would
/// affect the whole process.
fn lower_priority() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::setpriority_process(None, BACKGROUND_NICENESS) {
        tracing::debug!(%error, "cannot lower the priority of a background thread");
    }
}

async fn run(
    index: usize,
    node: Arc<Node>,
    clients: Rc<dyn Clients>,
    mut mailbox_receiver: UnboundedReceiver<MailboxTask>,
    on_start: fn(&Rc<Worker>),
) {
    let config = node.config.load_full();
    let request_timeout = Duration::from_millis(config.request_timeout_ms);
    let stall_timeout = Duration::from_millis(config.stall_timeout_ms);
    let (writer_id, transactions) = (Arc::clone(&node.writer_id), Arc::clone(&node.transactions));
    let core_config = CoordinatorConfig {
        request_timeout,
        stall_timeout,
        actor: node.actor.clone(),
        writer_id,
        liveness_change_count: Arc::clone(&node.liveness_changes),
        transactions,
        datacenter: config.datacenter.clone(),
        shipping_queue: Arc::clone(&node.shipping_queue),
        is_shipper: index == 1,
        spill_space: node.store.spill_space().clone(),
        worker_index: u16::try_from(index).expect("the number of workers is limited"),
        ..CoordinatorConfig::new(node.id, node.actor.current())
    };
    let mut core =
        Coordinator::new(core_config, Arc::clone(&node.clock), Arc::clone(&node.rings.load().routing));
    core.resume_at_epoch(node.routing_epoch());
    // Recovering unfinished transactions requires sending requests to peers. The links of worker 0 carry only
    // control plane traffic, so worker 1 does the recovery.
    if index == 1 {
        core.recover_transactions(node.now());
    }
    let worker = Worker::new(index, node, core, clients);
    spawn_local(Rc::clone(&worker).run_tick_loop());
    spawn_local(run_timer(Rc::clone(&worker)));
    spawn_local(close_timed_out_connections(Rc::clone(&worker)));
    if index == 0 {
        spawn_local(busy::run_watchdog(Rc::clone(&worker)));
    }
    on_start(&worker);
    worker.clients().start_background_tasks(&worker);
    links::topology_changed(&worker);
    while !worker.is_stop_requested.get()
        && let Some(task) = mailbox_receiver.recv().await
    {
        task(&worker);
    }
    // Keep draining the mailbox during shutdown: operations may still wait for other workers, for example for
    // a key lock.
    spawn_local({
        let worker = Rc::clone(&worker);
        async move {
            while let Some(task) = mailbox_receiver.recv().await {
                task(&worker);
            }
        }
    });
    stop(&worker).await;
}

/// The coordinator's timer loop. It calls [`Coordinator::tick`] at each of the coordinator's deadlines, and
/// periodically if there is none. It sleeps until the next deadline instead of calling the coordinator at
/// short intervals, because every call causes an event-loop iteration.
async fn run_timer(worker: Rc<Worker>) {
    loop {
        let now = worker.now().mono;
        let deadline = worker.next_timer_deadline(now);
        worker.timer_deadline.set(deadline);
        // If `timer_wakeup` ends the sleep before the deadline, the loop only computes the deadline again.
        if tokio::time::timeout(deadline.since(now), worker.timer_wakeup.notified()).await.is_err() {
            worker.resume_backpressured_requests();
            worker.step(|tick| {
                tick.shell.outboxes.for_each_large_request(|request, timeout_start| {
                    tick.core.extend_deadline(request, timeout_start);
                });
                tick.core.tick(tick.shell, tick.now);
            });
        }
    }
}

/// Periodically closes the client connections that have exceeded a timeout.
async fn close_timed_out_connections(worker: Rc<Worker>) {
    loop {
        tokio::time::sleep(TIMEOUT_CHECK_INTERVAL).await;
        worker.clients.close_timed_out(worker.now().mono, &worker.config());
    }
}

/// Waits a bounded time for commands in progress to finish, then closes all connections.
///
/// The node announces its shutdown only once the commands and transactions of all workers have finished. Peers
/// ignore the priority claims of a node that they consider down, so a transaction that was still running on a
/// contended key would starve.
async fn stop(worker: &Rc<Worker>) {
    let (node, started_at) = (worker.node(), Instant::now());
    worker.clients.stop_accepting_requests();
    wait_until_idle(worker, started_at + ANNOUNCEMENT_DELAY_MAX, || worker.clients.are_busy()).await;
    node.drained_worker_count.fetch_add(1, Ordering::AcqRel);
    node.notify_control(ControlInput::Tick);
    wait_until_idle(worker, started_at + STOP_TIMEOUT, || !node.is_drained()).await;
    if worker.index > 0 && worker.step(|tick| tick.shell.outboxes.is_any_connected()) {
        tokio::time::sleep(ANNOUNCEMENT_GRACE).await;
    }
    if worker.index == 1 {
        wait_until_idle(worker, Instant::now() + SHIPPING_TIMEOUT, || !node.shipping_queue.is_empty()).await;
    }
    // `Worker::operations_in_flight` includes the operations that peers have forwarded to this node. These
    // must finish too, because clients of those peers are waiting for the results.
    let is_busy = || worker.clients.are_busy() || worker.operations_in_flight() > 0;
    let is_drained = wait_until_idle(worker, started_at + STOP_TIMEOUT, is_busy).await;
    if !is_drained {
        tracing::warn!(worker = worker.index, "commands were still in progress when the node stopped");
    }
    worker.clients.close_all();
    worker.step(|tick| tick.shell.outboxes.close_all(tick.node.clock.latest(), is_drained));
}

/// Waits until `is_busy` returns `false`. Returns whether that has happened before `deadline`.
async fn wait_until_idle(worker: &Rc<Worker>, deadline: Instant, is_busy: impl Fn() -> bool) -> bool {
    let wait = async {
        loop {
            // One more event-loop iteration sends the last replies.
            worker.step(|_| ());
            tokio::task::yield_now().await;
            if !is_busy() {
                break;
            }
            tokio::time::sleep(TIMER_GRANULARITY).await;
        }
    };
    tokio::time::timeout_at(deadline, wait).await.is_ok()
}

impl Worker {
    /// Applies a topology change to this worker.
    pub(super) fn topology_changed(self: &Rc<Self>) {
        self.step(|tick| {
            let ring = Arc::clone(&tick.node.rings.load().routing);
            tick.core.set_ring(ring, tick.node.routing_epoch());
        });
        links::topology_changed(self);
        if let Some(plane) = self.control_plane() {
            plane.topology_changed();
        }
    }
}
