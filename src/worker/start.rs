//! A worker's thread: its runtime, its mailbox, its tasks.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use gyre_cluster::coordinator::{Coordinator, CoordinatorConfig};
use tokio::runtime;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::{LocalSet, spawn_local};

use crate::worker::clients::Clients;
use crate::worker::mailbox::Task;
use crate::worker::node::Node;
use crate::worker::{TICK, Worker, links};

/// How often connections are looked through for overdue ones.
const OVERDUE_CHECK: Duration = Duration::from_secs(1);
/// Threads of a worker that may wait for the disk.
pub(super) const DISK_THREADS_MAX: usize = 16;
/// How much the threads on which the control plane has its store looked after give way to those that serve clients.
const UPKEEP_NICENESS: i32 = 5;
/// How long commands under way may take to end once the node stops.
const STOP_WAIT: Duration = Duration::from_secs(5);

/// Runs worker `index` of `node` on this thread, for `clients`, until it is told to end. `begin` begins whatever else it does.
pub fn start(
    index: usize,
    node: Arc<Node>,
    clients: Rc<dyn Clients>,
    tasks: UnboundedReceiver<Task>,
    begin: fn(&Rc<Worker>),
) -> std::io::Result<()> {
    let mut builder = runtime::Builder::new_current_thread();
    builder.enable_all().max_blocking_threads(DISK_THREADS_MAX).thread_name(format!("gyre-disk-{index}"));
    if index == 0 {
        builder.on_thread_start(give_way);
    }
    let runtime = builder.build()?;
    let local = LocalSet::new();
    local.block_on(&runtime, run(index, node, clients, tasks, begin));
    runtime.shutdown_timeout(STOP_WAIT);
    Ok(())
}

/// Lets other threads have the processor before this one. Elsewhere than on Linux that would be the whole process.
fn give_way() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::setpriority_process(None, UPKEEP_NICENESS) {
        tracing::debug!(%error, "upkeep runs as everything else does");
    }
}

async fn run(
    index: usize,
    node: Arc<Node>,
    clients: Rc<dyn Clients>,
    mut tasks: UnboundedReceiver<Task>,
    begin: fn(&Rc<Worker>),
) {
    let config = node.config.load_full();
    let timeout = Duration::from_millis(config.request_timeout_ms);
    let stall_timeout = Duration::from_millis(config.stall_timeout_ms);
    let (pusher, transactions) = (Arc::clone(&node.pusher), Arc::clone(&node.transactions));
    let core_config = CoordinatorConfig {
        timeout,
        stall_timeout,
        actor: node.actor.clone(),
        pusher,
        liveness_changes: Arc::clone(&node.liveness_changes),
        transactions,
        worker: u16::try_from(index).expect("the number of workers is limited"),
        ..CoordinatorConfig::new(node.id, node.actor.current())
    };
    let mut core =
        Coordinator::new(core_config, Arc::clone(&node.clock), Arc::clone(&node.rings.load().requests));
    core.begin_at(node.routed_since());
    // The first worker has the control plane, and no links for requests.
    if index == 1 {
        core.recover_transactions(node.now());
    }
    let worker = Worker::new(index, node, core, clients);
    spawn_local(Rc::clone(&worker).end_turns());
    spawn_local(tick(Rc::clone(&worker)));
    spawn_local(close_overdue(Rc::clone(&worker)));
    begin(&worker);
    worker.clients().begin(&worker);
    links::topology_changed(&worker);
    while !worker.is_told_to_end.get()
        && let Some(task) = tasks.recv().await
    {
        task(&worker);
    }
    // What other workers hand on is awaited yet: the lock of a key, for one.
    spawn_local({
        let worker = Rc::clone(&worker);
        async move {
            while let Some(task) = tasks.recv().await {
                task(&worker);
            }
        }
    });
    stop(&worker).await;
}

/// Lets time pass for the coordinator when something is due, and now and then. Sleeps in between: a tick ends a turn.
async fn tick(worker: Rc<Worker>) {
    loop {
        let now = worker.now().mono;
        let at = worker.next_tick(now);
        worker.ticks_at.set(at);
        // Woken up, it looks again when to tick.
        if tokio::time::timeout(at.since(now), worker.ticker.notified()).await.is_err() {
            worker.move_line();
            worker.step(|turn| {
                turn.shell.outboxes.each_long_request(|request, moved_at| turn.core.moved(request, moved_at));
                turn.core.tick(turn.shell, turn.now);
            });
        }
    }
}

async fn close_overdue(worker: Rc<Worker>) {
    loop {
        tokio::time::sleep(OVERDUE_CHECK).await;
        worker.clients.close_overdue(worker.now().mono, &worker.config());
    }
}

/// Lets the commands under way end, for a bounded time, and closes everything.
async fn stop(worker: &Rc<Worker>) {
    worker.clients.end();
    // Those of clients, and those that peers have forwarded here, which their clients wait for.
    let is_busy = || worker.clients.are_busy() || worker.operations() > 0;
    let ended = async {
        loop {
            // One more turn sends the last replies.
            worker.step(|_| ());
            tokio::task::yield_now().await;
            if !is_busy() {
                break;
            }
            tokio::time::sleep(TICK).await;
        }
    };
    let has_ended = tokio::time::timeout(STOP_WAIT, ended).await.is_ok();
    if !has_ended {
        tracing::warn!(worker = worker.index, "commands were still under way when the node stopped");
    }
    worker.clients.close();
    worker.step(|turn| turn.shell.outboxes.close_all(turn.node.clock.now(), has_ended));
}

impl Worker {
    /// The topology document has changed.
    pub(super) fn topology_changed(self: &Rc<Self>) {
        self.step(|turn| {
            let ring = Arc::clone(&turn.node.rings.load().requests);
            turn.core.set_ring(ring, turn.node.routed_since());
        });
        links::topology_changed(self);
        if let Some(plane) = self.control_plane() {
            plane.topology_changed();
        }
    }
}
