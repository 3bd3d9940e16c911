//! The simulation's random number generator, whose output is determined by a seed.

use std::ops::Range;

/// The only source of randomness in a simulated world.
#[derive(Clone, Debug)]
pub(crate) struct Random(fastrand::Rng);

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random(fastrand::Rng::with_seed(seed))
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0.u64(..)
    }

    /// A random number below `bound`, or 0 if `bound` is 0.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0.u64(..bound.max(1))
    }

    /// A random number in `range`, or the start of the range if the range is empty.
    pub(crate) fn within(&mut self, range: Range<u64>) -> u64 {
        range.start + self.below(range.end.saturating_sub(range.start))
    }

    /// A random number in `range`, with a log-uniform distribution: a value between 10 and 20 is as likely as
    /// one between 1,000 and 2,000.
    pub(crate) fn log_uniform(&mut self, range: Range<u64>) -> u64 {
        let doublings = u64::from((range.end / range.start.max(1)).max(1).ilog2()) + 1;
        let low = range.start.max(1) << self.below(doublings);
        self.within(low..(low * 2).min(range.end)).clamp(range.start, range.end)
    }

    /// A random index below `length`.
    pub(crate) fn index(&mut self, length: usize) -> usize {
        self.below(length as u64) as usize
    }

    /// A random item of `choices`, which must not be empty.
    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.index(choices.len())]
    }

    /// Returns `true` with probability `per_mille` / 1,000.
    pub(crate) fn chance(&mut self, per_mille: u64) -> bool {
        self.below(1_000) < per_mille
    }
}

/// Hashes `value`.
pub(crate) fn mix(value: u64) -> u64 {
    fastrand::Rng::with_seed(value).u64(..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seed_determines_the_sequence() {
        let draw = |seed| {
            let mut random = Random::new(seed);
            (0..8).map(|_| random.next()).collect::<Vec<u64>>()
        };
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
    }

    #[test]
    fn random_numbers_stay_within_the_requested_range() {
        let mut random = Random::new(1);
        for _ in 0..10_000 {
            assert!((5..9).contains(&random.within(5..9)));
            assert!((10..=5_000).contains(&random.log_uniform(10..5_000)));
            assert_eq!(random.within(4..4), 4);
        }
        assert_eq!(random.below(0), 0);
    }
}
