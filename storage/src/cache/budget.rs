//! Divides the row cache's budget among its entries, the elements of their collections, and other users of memory.

use std::sync::atomic::Ordering;

use super::group::STRIPES;
use super::{RowCache, Stripe};

/// The elements of collections may use the cache's budget divided by this number.
pub(super) const ELEMENTS_BUDGET_DIVISOR: usize = 2;
/// The budget is adjusted in steps of the cache's size divided by this number. The entries always keep
/// [`BUDGET_STEPS_MIN`] steps, and so do the elements.
const BUDGET_STEPS: usize = 64;
const BUDGET_STEPS_MIN: usize = 4;
/// A hash table is reallocated if it has more than this many buckets for each entry.
const BUCKETS_PER_ENTRY_MAX: usize = 6;

impl RowCache {
    /// Deducts `other_bytes` and `pressure_percent` of the cache's size from its budget, and evicts entries
    /// accordingly. Call it several times per second, because it also deducts the current size of the elements.
    pub(crate) fn resize(&self, other_bytes: usize, pressure_percent: usize) {
        let step_bytes = (self.bytes_max / BUDGET_STEPS).max(1);
        let withheld_bytes = self.bytes_max / 100 * pressure_percent.min(100);
        let elements_bytes_max =
            ((self.bytes_max - withheld_bytes) / ELEMENTS_BUDGET_DIVISOR).max(BUDGET_STEPS_MIN * step_bytes);
        let has_less_for_elements =
            self.elements_bytes_max.swap(elements_bytes_max, Ordering::Relaxed) > elements_bytes_max;
        let used_bytes =
            other_bytes.saturating_add(self.elements_bytes.load(Ordering::Relaxed) + withheld_bytes);
        let lent_steps = used_bytes.div_ceil(step_bytes).min(BUDGET_STEPS - BUDGET_STEPS_MIN);
        let lent_bytes = lent_steps * step_bytes;
        if self.lent_bytes.swap(lent_bytes, Ordering::Relaxed) == lent_bytes && !has_less_for_elements {
            return;
        }
        for stripe in &self.stripes {
            self.with_element_accounting(&mut stripe.lock(), |stripe| {
                stripe.lent_bytes = stripe.bytes_max / BUDGET_STEPS * lent_steps;
                stripe.evict();
                if stripe.table.num_buckets() > stripe.table.len() * BUCKETS_PER_ENTRY_MAX {
                    stripe.table.shrink_to_fit(|entry| entry.hash);
                }
            });
        }
    }

    /// Runs `work` on a stripe and updates the cache's total size of elements. If the total exceeds its
    /// budget and this stripe holds more than an equal share of that budget, evicts the stripe's collections
    /// that were not used recently.
    pub(super) fn with_element_accounting<R>(
        &self,
        stripe: &mut Stripe,
        work: impl FnOnce(&mut Stripe) -> R,
    ) -> R {
        let before = stripe.elements_bytes;
        let result = work(stripe);
        if before == 0 && stripe.elements_bytes == 0 {
            return result;
        }
        let total =
            self.elements_bytes.fetch_add(stripe.elements_bytes.wrapping_sub(before), Ordering::Relaxed);
        let total = total.wrapping_add(stripe.elements_bytes.wrapping_sub(before));
        let elements_bytes_max = self.elements_bytes_max.load(Ordering::Relaxed);
        if total > elements_bytes_max && stripe.elements_bytes > elements_bytes_max / STRIPES {
            let before = stripe.elements_bytes;
            stripe.evict_collections();
            self.elements_bytes.fetch_sub(before - stripe.elements_bytes, Ordering::Relaxed);
        }
        result
    }
}
