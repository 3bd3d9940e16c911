//! A minimal deterministic async runtime, which replaces Tokio on each simulated worker.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::{Context, Wake, Waker};

use futures_util::future::LocalBoxFuture;

/// Polls tasks in the order in which they were spawned or woken. Dropping it cancels them.
pub(super) struct Tasks {
    tasks: BTreeMap<u64, (LocalBoxFuture<'static, ()>, Waker)>,
    last_id: u64,
    sender: Sender<u64>,
    ready_ids: Receiver<u64>,
}

struct TaskWaker {
    id: u64,
    sender: Sender<u64>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        // The receiver is gone if the process has stopped.
        let _ = self.sender.send(self.id);
    }
}

impl Tasks {
    pub(super) fn new() -> Tasks {
        let (sender, ready_ids) = channel();
        Tasks { tasks: BTreeMap::new(), last_id: 0, sender, ready_ids }
    }

    pub(super) fn spawn(&mut self, task: impl Future<Output = ()> + 'static) {
        self.last_id += 1;
        let waker = Waker::from(Arc::new(TaskWaker { id: self.last_id, sender: self.sender.clone() }));
        waker.wake_by_ref();
        self.tasks.insert(self.last_id, (Box::pin(task), waker));
    }

    /// Removes the next ready task from the queue, and returns its ID.
    pub(super) fn next_ready(&self) -> Option<u64> {
        if self.is_empty() { None } else { self.ready_ids.try_recv().ok() }
    }

    /// Polls the task `id`, unless it has finished.
    pub(super) fn poll(&mut self, id: u64) {
        if let Some((task, waker)) = self.tasks.get_mut(&id)
            && task.as_mut().poll(&mut Context::from_waker(waker)).is_ready()
        {
            self.tasks.remove(&id);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }
}
