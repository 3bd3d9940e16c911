//! A limit on the total memory used by all requests in progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of bytes that each [`Reservation`] may hold for free. Only bytes beyond this number count
/// against the budget. Small requests therefore succeed even when large ones have exhausted the budget. Small
/// requests also never update the atomic counter that all threads share.
pub const UNCOUNTED_BYTES: usize = 64 << 10;

/// A memory limit that is shared by [reservations](Reservation) on all threads.
#[derive(Debug)]
pub struct MemoryBudget {
    bytes_max: usize,
    used_bytes: AtomicUsize,
}

impl MemoryBudget {
    /// Creates an unused budget of `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget { bytes_max, used_bytes: AtomicUsize::new(0) })
    }

    /// An empty reservation.
    pub fn reservation(self: &Arc<Self>) -> Reservation {
        Reservation { budget: Arc::clone(self), bytes: 0 }
    }

    /// The size of the budget, in bytes.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// The bytes that currently count against the budget.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }
}

/// The memory that one request holds. Dropping the reservation returns that memory to the budget.
#[derive(Debug)]
pub struct Reservation {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl Reservation {
    /// The size of the reservation, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Grows the reservation by `bytes`. Call this method before allocating that memory.
    ///
    /// # Errors
    /// [`BudgetExhausted`] if the budget has too few bytes left. The reservation is then unchanged.
    pub fn grow(&mut self, bytes: usize) -> Result<(), BudgetExhausted> {
        let new_size = self.bytes.checked_add(bytes).ok_or(BudgetExhausted)?;
        let charged_bytes = counted_bytes(new_size) - counted_bytes(self.bytes);
        if charged_bytes > 0 {
            let MemoryBudget { bytes_max, used_bytes } = &*self.budget;
            let add_if_it_fits =
                |used: usize| used.checked_add(charged_bytes).filter(|used| used <= bytes_max);
            used_bytes
                .try_update(Ordering::Relaxed, Ordering::Relaxed, add_if_it_fits)
                .map_err(|_| BudgetExhausted)?;
        }
        self.bytes = new_size;
        Ok(())
    }

    /// Shrinks the reservation by `bytes`, which makes that memory available to other requests.
    ///
    /// # Panics
    /// If the reservation is smaller than `bytes`.
    pub fn shrink(&mut self, bytes: usize) {
        assert!(bytes <= self.bytes, "cannot release {bytes} bytes of a reservation of {}", self.bytes);
        let released_bytes = counted_bytes(self.bytes) - counted_bytes(self.bytes - bytes);
        if released_bytes > 0 {
            self.budget.used_bytes.fetch_sub(released_bytes, Ordering::Relaxed);
        }
        self.bytes -= bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}

/// How much of a reservation of size `bytes` counts against the budget.
fn counted_bytes(bytes: usize) -> usize {
    bytes.saturating_sub(UNCOUNTED_BYTES)
}

/// The error that is returned if a [`MemoryBudget`] has too few bytes left for a request. The request may
/// succeed once other requests have ended and released their memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the memory budget for requests in progress is exhausted")]
pub struct BudgetExhausted;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_share_the_budget_and_release_their_bytes_when_dropped() {
        let budget = MemoryBudget::new(100);
        let (mut first, mut second) = (budget.reservation(), budget.reservation());
        assert_eq!(first.grow(UNCOUNTED_BYTES + 60), Ok(()));
        assert_eq!(second.grow(UNCOUNTED_BYTES + 41), Err(BudgetExhausted));
        assert_eq!((second.bytes(), budget.used_bytes()), (0, 60));
        first.shrink(1);
        assert_eq!(second.grow(UNCOUNTED_BYTES + 41), Ok(()));
        assert_eq!(second.grow(usize::MAX), Err(BudgetExhausted));
        drop((first, second));
        assert_eq!(budget.used_bytes(), 0);
    }

    #[test]
    fn small_reservations_succeed_while_the_budget_is_exhausted() {
        let mut reservation = MemoryBudget::new(0).reservation();
        assert_eq!(reservation.grow(UNCOUNTED_BYTES), Ok(()));
        assert_eq!(reservation.grow(1), Err(BudgetExhausted));
    }
}
