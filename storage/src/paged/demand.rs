//! Decides whether the pages of a collection are worth keeping up to date.
//!
//! A random write to a collection that is much larger than memory rewrites whole pages. That work is wasted if
//! all commands name their elements, as in a bulk load, because such commands can read the rows instead. Once the
//! rewrites since the last *whole* read have cost several times as much as a rebuild, the store discards the pages, and
//! the collection is *dormant* until a command needs it whole or the writes pause. This is the break-even rule of the
//! ski rental problem (Karlin et al. 1988).
//!
//! The store cannot tell which of the reads with [`WholeIfReady`](crate::Projection::WholeIfReady) need the whole
//! record. Halfway to the limit, it therefore declines them. A command that does need it then asks again with
//! [`Whole`](crate::Projection::Whole), while the pages are still up to date.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Applying a row may make this many bytes of nodes resident, plus a multiple of its own size, at no cost.
const FREE_BYTES_PER_ROW: usize = 1 << 10;
const FREE_BYTES_PER_ROW_BYTE: usize = 4;

/// The limit is this many bytes for each row of the collection, and at least a multiple of the memory budget of all
/// working copies.
const WASTED_BYTES_PER_ROW: usize = 2 << 10;
const WASTED_BUDGETS_MIN: usize = 16;

/// The writes have paused if this many consecutive rounds of maintenance have seen none.
const IDLE_ROUNDS_BEFORE_BUILD: usize = 20;

#[derive(Debug, Default)]
pub(crate) struct Demand {
    wasted_bytes: AtomicUsize,
    /// Zero until a row has been applied.
    wasted_bytes_max: AtomicUsize,
    is_dormant: AtomicBool,
    idle_rounds: AtomicUsize,
}

/// The work of applying some rows to a working copy.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Applied {
    pub(super) rows: usize,
    pub(super) row_bytes: usize,
    /// The growth of the resident nodes, all of which the next checkpoint writes.
    pub(super) node_bytes: usize,
}

impl Demand {
    /// Records rows that were applied to a collection of `row_count` rows. `budget_bytes` is the memory budget.
    pub(super) fn record_applied(&self, applied: Applied, row_count: usize, budget_bytes: usize) {
        let free_bytes = applied.rows * FREE_BYTES_PER_ROW + applied.row_bytes * FREE_BYTES_PER_ROW_BYTE;
        let wasted_bytes =
            (self.wasted_bytes.load(Ordering::Relaxed) + applied.node_bytes).saturating_sub(free_bytes);
        let limit = (row_count * WASTED_BYTES_PER_ROW).max(budget_bytes * WASTED_BUDGETS_MIN);
        self.wasted_bytes.store(wasted_bytes, Ordering::Relaxed);
        self.wasted_bytes_max.store(limit, Ordering::Relaxed);
    }

    pub(crate) fn record_whole_read(&self) {
        if self.wasted_bytes.load(Ordering::Relaxed) > 0 || self.is_dormant() {
            self.wasted_bytes.store(0, Ordering::Relaxed);
            self.is_dormant.store(false, Ordering::Relaxed);
        }
    }

    pub(super) fn record_write(&self) {
        self.idle_rounds.store(0, Ordering::Relaxed);
    }

    /// Whether reads that may not need the whole record must be declined.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_dormant() || self.has_wasted(2)
    }

    /// Whether the pages should be discarded.
    pub(crate) fn is_absent(&self) -> bool {
        self.has_wasted(1)
    }

    fn has_wasted(&self, limit_divisor: usize) -> bool {
        self.wasted_bytes.load(Ordering::Relaxed)
            > self.wasted_bytes_max.load(Ordering::Relaxed) / limit_divisor
    }

    pub(crate) fn is_dormant(&self) -> bool {
        self.is_dormant.load(Ordering::Relaxed)
    }

    pub(crate) fn set_dormant(&self) {
        self.is_dormant.store(true, Ordering::Relaxed);
    }

    /// Counts a round of maintenance, and returns whether the collection remains dormant.
    pub(crate) fn remains_dormant(&self) -> bool {
        if self.is_dormant() && self.idle_rounds.fetch_add(1, Ordering::Relaxed) >= IDLE_ROUNDS_BEFORE_BUILD {
            self.record_whole_read();
        }
        self.is_dormant()
    }
}
