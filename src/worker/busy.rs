//! Distinguishes a busy node from a hung one.
//!
//! A worker answers no pings while it executes a large command, which can take seconds. The control plane's
//! worker therefore acts as a watchdog. If another worker is stuck in one event-loop iteration, or has been
//! waiting long for the store, the watchdog asks the kernel whether a thread is still computing. If so, it
//! sends a [`Message::Busy`] to every peer, and all coordinators keep waiting. A frozen process sends nothing,
//! and neither does one whose threads are blocked on a hung disk.
//!
//! The watchdog must never wait for a busy worker. The coordinator on its thread, which runs no operations,
//! is therefore not told of busy nodes: it would lock the transaction table, which a worker holds while it
//! prepares a large transaction.
//!
//! Thread states are read from `/proc`. On a system without it, a busy worker counts as unresponsive.

use std::fs;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gyre_cluster::coordinator::{BUSY_TIME_MAX, Shell as _};
use gyre_cluster::message::Message;
use gyre_storage::Store;

use crate::worker::Worker;
use crate::worker::disk::join;

/// A busy worker is reported after one to two of these intervals, before its peers would skip it.
const CHECK_INTERVAL: Duration = Duration::from_millis(80);
/// The name of the threads that flush memtables. A commit waits for them during a write stall.
const FLUSH_THREAD_NAME: &str = "rocksdb:high";

/// The name of the thread that runs the event loop of the client worker `index`.
pub fn worker_thread_name(index: usize) -> String {
    format!("gyre-worker-{index}")
}

/// The name of the threads that perform the blocking I/O of worker `index`.
pub(super) fn disk_thread_name(index: usize) -> String {
    format!("gyre-disk-{index}")
}

/// Starts the `read` of a request on a disk thread, before the returned future is polled. The watchdog monitors the read if it takes long.
///
/// It would not be enough to extend the deadline of that request. Other operations wait for it indirectly: at
/// the node that forwarded the command, or in the queue of the key's lock.
pub fn monitored_read<T: Send + 'static, F: FnOnce(&Store) -> T + Send + 'static>(
    worker: &Worker,
    read: F,
) -> impl Future<Output = T> + use<T, F> {
    let (node, store) = (Arc::clone(worker.node()), Arc::clone(&worker.node().store));
    let task = tokio::task::spawn_blocking(move || read(&store));
    async move {
        let mut read = pin!(join(task));
        if let Ok(result) = tokio::time::timeout(CHECK_INTERVAL, &mut read).await {
            return result;
        }
        let _registration = Arc::clone(&node.slow_reads);
        read.await
    }
}

/// Runs the watchdog on the control plane's `worker`. Never returns.
pub(super) async fn run_watchdog(worker: Rc<Worker>) {
    let node = worker.node();
    // For each worker, the iteration that it was in at the last check, and when that was first observed.
    let mut observed = vec![(None, Instant::now()); node.activity.len()];
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let mut workers = Vec::new();
        for (index, (activity, (iteration, since))) in
            (0..).zip(node.activity.iter().zip(&mut observed)).skip(1)
        {
            if std::mem::replace(iteration, activity.current_iteration()) != *iteration {
                *since = Instant::now();
            } else if iteration.is_some() && since.elapsed() < BUSY_TIME_MAX {
                workers.push(index);
            }
        }
        // A long queue of large rows delays requests even if each row is stored quickly.
        let is_storing_large_rows = node.large_row_lock.try_lock().is_err();
        if workers.is_empty() && !is_storing_large_rows && Arc::strong_count(&node.slow_reads) == 1 {
            continue;
        }
        // A worker may be waiting for a lock that another stuck worker or a disk thread holds.
        let mut names = Vec::from_iter(workers.iter().map(|&index: &u16| worker_thread_name(index.into())));
        names.extend((0..observed.len()).map(disk_thread_name).chain([FLUSH_THREAD_NAME.into()]));
        if is_any_thread_runnable(&names) {
            report_busy(&worker, workers);
        }
    }
}

fn report_busy(worker: &Rc<Worker>, workers: Vec<u16>) {
    worker.node().activity.iter().skip(1).for_each(|activity| activity.add_busy_report(worker.now()));
    let message = Message::Busy { workers };
    worker.step(|tick| {
        for &peer in worker.dialed_members.borrow().iter() {
            tick.shell.send(peer, &message);
        }
    });
}

/// Whether a thread of this process that has one of `names` is running or waiting for a CPU.
fn is_any_thread_runnable(names: &[String]) -> bool {
    fs::read_dir("/proc/self/task").into_iter().flatten().flatten().any(|thread| {
        // The file begins with `ID (name) state`.
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        let runnable = stat.split_once('(').and_then(|(_, rest)| rest.split_once(") R "));
        runnable.is_some_and(|(name, _)| names.iter().any(|wanted| wanted == name))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    #[cfg(target_os = "linux")]
    fn a_computing_thread_is_runnable_and_a_blocked_one_is_not() {
        let is_runnable = || super::is_any_thread_runnable(&["busy-test".into()]);
        let (sender, receiver) = std::sync::mpsc::sync_channel(0);
        let report_twice = move || (0..2).for_each(|_| sender.send(is_runnable()).unwrap());
        std::thread::Builder::new().name("busy-test".into()).spawn(report_twice).unwrap();
        assert!(receiver.recv().unwrap());
        assert!((0..1_000_000).any(|_| !is_runnable()), "the thread blocks in its second send");
        assert!(receiver.recv().unwrap());
    }
}
