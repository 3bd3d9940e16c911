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

use crate::elements::Elements;

/// Applying a row may make this many bytes of nodes resident, plus a multiple of its own size, at no cost.
const FREE_BYTES_PER_ROW: usize = 1 << 10;
const FREE_BYTES_PER_ROW_BYTE: usize = 4;

/// The limit is this many bytes for each row of the collection, plus a multiple of the collection's size, and at least
/// a multiple of the memory budget of all working copies.
const WASTED_BYTES_PER_ROW: usize = 2 << 10;
const WASTED_BYTES_PER_BYTE: usize = 2;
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
    waiting_reader_count: AtomicUsize,
}

/// Keeps the pages from being discarded while a reader waits for them.
pub(crate) struct WaitingReader<'a>(&'a Demand);

impl Drop for WaitingReader<'_> {
    fn drop(&mut self) {
        // The pages are up to date now, so only further writes justify discarding them.
        self.0.wasted_bytes.fetch_min(self.0.wasted_bytes_max.load(Ordering::Relaxed), Ordering::Relaxed);
        self.0.waiting_reader_count.fetch_sub(1, Ordering::Relaxed);
    }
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
    /// Records rows that were applied to `elements`. `budget_bytes` is the memory budget.
    pub(super) fn record_applied(&self, applied: Applied, elements: &Elements, budget_bytes: usize) {
        let free_bytes = applied.rows * FREE_BYTES_PER_ROW + applied.row_bytes * FREE_BYTES_PER_ROW_BYTE;
        let wasted_bytes =
            (self.wasted_bytes.load(Ordering::Relaxed) + applied.node_bytes).saturating_sub(free_bytes);
        let limit = (elements.row_count() * WASTED_BYTES_PER_ROW + elements.bytes() * WASTED_BYTES_PER_BYTE)
            .max(budget_bytes * WASTED_BUDGETS_MIN);
        self.wasted_bytes.store(wasted_bytes, Ordering::Relaxed);
        self.wasted_bytes_max.store(limit, Ordering::Relaxed);
    }

    pub(crate) fn record_whole_read(&self) {
        if self.wasted_bytes.load(Ordering::Relaxed) > 0 || self.is_dormant() {
            self.wasted_bytes.store(0, Ordering::Relaxed);
            self.is_dormant.store(false, Ordering::Relaxed);
        }
    }

    /// Registers a reader that waits for the pages. That does not count as a whole read, because a command that
    /// names its elements also waits if the pages are only slightly behind.
    pub(crate) fn begin_wait(&self) -> WaitingReader<'_> {
        self.waiting_reader_count.fetch_add(1, Ordering::Relaxed);
        self.is_dormant.store(false, Ordering::Relaxed);
        WaitingReader(self)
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
        self.has_wasted(1) && self.waiting_reader_count.load(Ordering::Relaxed) == 0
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_that_a_reader_has_waited_for_are_kept_until_the_next_write() {
        let (demand, elements) = (Demand::default(), Elements::default());
        let scattered_row = Applied { rows: 1, row_bytes: 10, node_bytes: 1 << 20 };
        let reader = demand.begin_wait();
        demand.record_applied(scattered_row, &elements, 1 << 10);
        assert!(!demand.is_absent());
        drop(reader);
        assert!(demand.is_in_doubt() && !demand.is_absent());
        demand.record_applied(scattered_row, &elements, 1 << 10);
        assert!(demand.is_absent());
    }
}
