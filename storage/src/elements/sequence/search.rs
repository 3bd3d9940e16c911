//! The search for a key within the nodes of a tree.

use super::item::{Item, Key};
use super::node::Child;

/// The number of low bits that a search drops from the result of [`Key::interpolation_key`], so that
/// multiplying that result by the number of entries in a node cannot overflow.
const DROPPED_BITS: u32 = 8;

/// The state of a search for a key, on its way from the root to a leaf. Within each node, an interpolation
/// search (Peterson, 1957) picks the first probe, and an exponential search continues from there. Memory
/// accesses dominate the cost of a search, and this technique reads only a small part of each node.
pub(super) struct Search<'k, T: Item> {
    pub(super) key: &'k T::Key,
    interpolation_key: u64,
    /// The interpolation keys in the current node lie between `lower_bound` and `upper_bound`.
    lower_bound: u64,
    upper_bound: u64,
}

impl<'k, T: Item> Search<'k, T> {
    pub(super) fn new(key: &'k T::Key) -> Search<'k, T> {
        Search { key, interpolation_key: key.interpolation_key(), lower_bound: 0, upper_bound: u64::MAX }
    }

    /// The partition point: the first index below `len` for which `is_before` is false, or `len` if there is
    /// none. `is_before` must be true for all indexes before that one, and false for all later ones.
    pub(super) fn partition_point(&self, len: usize, is_before: impl Fn(usize) -> bool) -> usize {
        let (key_offset, range) = (
            self.interpolation_key.saturating_sub(self.lower_bound),
            self.upper_bound.saturating_sub(self.lower_bound),
        );
        // `len` is less than 2^`DROPPED_BITS`, so the product cannot overflow.
        let guess = (key_offset >> DROPPED_BITS) * len as u64 / ((range >> DROPPED_BITS) + 1);
        let (mut low, mut high, mut step) = (0, len, 1);
        let mut index = usize::try_from(guess).unwrap_or(len).min(len.saturating_sub(1));
        while low < high {
            // Once the steps have passed the partition point, this becomes a binary search.
            if is_before(index) {
                low = index + 1;
                index = (index + step).min(low.midpoint(high));
            } else {
                high = index;
                index = index.saturating_sub(step).max(low.midpoint(high));
            }
            step *= 2;
        }
        low
    }

    /// Returns the index of the leaf's first item whose key is not less than the search key, and whether the
    /// two keys are equal.
    pub(super) fn find_item(&self, items: &[T]) -> (usize, bool) {
        let index = self
            .partition_point(items.len(), |index| items.get(index).is_some_and(|item| item.key() < self.key));
        (index, items.get(index).is_some_and(|item| item.key() == self.key))
    }

    /// Returns the index of the child that would contain the search key. Narrows the search bounds to that
    /// child.
    pub(super) fn select_child(&mut self, children: &[Child<T>]) -> usize {
        let is_before =
            |index| children.get(index).is_some_and(|child: &Child<T>| child.separator <= *self.key);
        let next_index = self.partition_point(children.len(), is_before);
        let index = next_index.saturating_sub(1);
        if let Some(child) = children.get(index) {
            self.lower_bound = child.separator.interpolation_key();
        }
        if let Some(next_child) = children.get(next_index) {
            self.upper_bound = next_child.separator.interpolation_key();
        }
        index
    }
}
