//! The state of `CLIENT PAUSE` on this node.

use std::sync::atomic::{AtomicU64, Ordering};

use gyre_cluster::time::MonoMicros;

/// The times until which commands wait.
#[derive(Default)]
pub struct ClientPause {
    writes_until: AtomicU64,
    all_until: AtomicU64,
}

impl ClientPause {
    /// As in Redis, a pause never shortens an earlier one.
    pub fn extend(&self, until: MonoMicros, includes_reads: bool) {
        self.writes_until.fetch_max(until.0, Ordering::Relaxed);
        if includes_reads {
            self.all_until.fetch_max(until.0, Ordering::Relaxed);
        }
    }

    pub fn end(&self) {
        [&self.writes_until, &self.all_until].into_iter().for_each(|until| until.store(0, Ordering::Relaxed));
    }

    #[inline]
    pub fn delays(&self, now: MonoMicros, is_write: impl FnOnce() -> bool) -> bool {
        now.0 < self.writes_until.load(Ordering::Relaxed)
            && (now.0 < self.all_until.load(Ordering::Relaxed) || is_write())
    }
}
