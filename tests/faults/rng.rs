//! A seeded pseudorandom generator for fault schedules and workloads.

use crate::switch::splitmix64;

/// A pseudorandom generator. The same seed produces the same sequence on every platform.
pub(crate) struct Rng {
    seed: u64,
    draws: u64,
}

impl Rng {
    pub(crate) fn new(seed: u64) -> Rng {
        Rng { seed, draws: 0 }
    }

    /// A random number in `0..bound`.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.draws += 1;
        splitmix64(self.seed ^ (self.draws << 32)) % bound
    }

    /// A random index into a slice of `length` items.
    pub(crate) fn index(&mut self, length: usize) -> usize {
        self.below(length as u64) as usize
    }

    pub(crate) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.index(items.len())]
    }

    /// `items` in random order (Fisher-Yates).
    pub(crate) fn shuffled<T>(&mut self, mut items: Vec<T>) -> Vec<T> {
        for last in (1..items.len()).rev() {
            items.swap(last, self.index(last + 1));
        }
        items
    }
}
