//! The progress of a worker's event loop, published so that another thread can detect a long iteration.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use gyre_cluster::time::Now;
use parking_lot::Mutex;

/// Limits the reports for a worker that hangs. This many cover more than the time for which requests wait.
const BUSY_REPORTS_MAX: usize = 1_024;

/// The state that a worker shares with the watchdog. The alignment keeps workers from sharing a cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct Activity {
    iteration: AtomicU64,
    is_awake: AtomicBool,
    /// The times at which the watchdog has found this node busy. They bypass the worker's mailbox, because the
    /// worker must see them before any task that could time out an operation.
    busy_reports: Mutex<Vec<Now>>,
    has_busy_reports: AtomicBool,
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

    pub(super) fn add_busy_report(&self, now: Now) {
        let mut reports = self.busy_reports.lock();
        if reports.len() < BUSY_REPORTS_MAX {
            reports.push(now);
        }
        self.has_busy_reports.store(true, Ordering::Relaxed);
    }

    /// Removes and returns the reports, oldest first. Takes no lock if there are none.
    pub(super) fn take_busy_reports(&self) -> Vec<Now> {
        if !self.has_busy_reports.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let mut reports = self.busy_reports.lock();
        self.has_busy_reports.store(false, Ordering::Relaxed);
        std::mem::take(&mut reports)
    }

    /// The number of the iteration in progress; `None` if the worker is idle.
    pub(super) fn current_iteration(&self) -> Option<u64> {
        self.is_awake.load(Ordering::Relaxed).then(|| self.iteration.load(Ordering::Relaxed))
    }
}
