//! Miss backoff for memory-only reads. A memory-only read that turns out to need the disk costs half of a
//! full read, which then starts over. If the data set is much larger than memory, almost all attempts miss,
//! so only a sample is tried.

use std::sync::atomic::{AtomicU32, Ordering};

/// After this many consecutive misses, only one in this many attempts is made.
const CONSECUTIVE_MISSES_MAX: u32 = 16;

/// Number of attempts that missed or were skipped since the last hit. Concurrent updates may be lost.
#[derive(Debug, Default)]
pub(crate) struct MissBackoff(AtomicU32);

impl MissBackoff {
    /// Returns the result of `read`, or `None` without calling it while backing off.
    pub(crate) fn attempt<T, E>(&self, read: impl FnOnce() -> Result<Option<T>, E>) -> Result<Option<T>, E> {
        let count = self.0.load(Ordering::Relaxed);
        let found = if count < CONSECUTIVE_MISSES_MAX || count.is_multiple_of(CONSECUTIVE_MISSES_MAX) {
            read()?
        } else {
            None
        };
        self.0.store(if found.is_some() { 0 } else { count.wrapping_add(1) }, Ordering::Relaxed);
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of `calls` attempts that are made, if each returns `found`.
    fn attempts(backoff: &MissBackoff, calls: u32, found: Option<()>) -> u32 {
        let mut attempts = 0;
        for _ in 0..calls {
            let read = || {
                attempts += 1;
                Ok::<_, ()>(found)
            };
            backoff.attempt(read).unwrap();
        }
        attempts
    }

    #[test]
    fn attempts_are_sampled_after_consecutive_misses_and_resume_after_a_hit() {
        let backoff = MissBackoff::default();
        assert_eq!(attempts(&backoff, CONSECUTIVE_MISSES_MAX, None), CONSECUTIVE_MISSES_MAX);
        assert_eq!(attempts(&backoff, 10 * CONSECUTIVE_MISSES_MAX, None), 10);
        assert_eq!(attempts(&backoff, 100, Some(())), 100);
    }
}
