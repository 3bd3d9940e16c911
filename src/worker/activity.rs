//! The progress of a worker's event loop, published so that another thread can detect a long iteration.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Written only by the worker's own thread. The alignment keeps workers from sharing a cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct Activity {
    iteration: AtomicU64,
    is_awake: AtomicBool,
}

impl Activity {
    /// Records that the worker has woken up, or has finished its previous iteration.
    pub(super) fn begin_iteration(&self) {
        self.iteration.store(self.iteration.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        self.is_awake.store(true, Ordering::Relaxed);
    }

    /// Records that the worker is about to wait for input.
    pub(super) fn set_idle(&self) {
        self.is_awake.store(false, Ordering::Relaxed);
    }

    /// The number of the iteration in progress; `None` if the worker is idle.
    pub(super) fn current_iteration(&self) -> Option<u64> {
        self.is_awake.load(Ordering::Relaxed).then(|| self.iteration.load(Ordering::Relaxed))
    }
}
