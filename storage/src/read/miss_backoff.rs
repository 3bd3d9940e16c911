//! Backoff for memory-only reads. A read is first attempted without disk I/O. If it turns out to need the
//! disk (a *miss*), it starts over as a disk read, and the work of the first attempt, about half that of a
//! full read, is wasted. If the data set is much larger than memory, almost all attempts miss. So while
//! fewer than a fifth of them succeed, most reads skip the memory-only attempt and go straight to disk.

use std::sync::atomic::{AtomicU32, Ordering};

/// The miss score from which the backoff applies. It is also the sampling interval: during the backoff, one read in
/// 16 is still attempted in memory.
const SCORE_MAX: u32 = 16;
/// An attempt that succeeds (a *hit*) makes up for this many misses, because it saves waking a thread.
const MISSES_PER_HIT: u32 = 4;

/// The *miss score*, which each miss and each skipped attempt raise by one, and which hits lower. Concurrent
/// updates may be lost, which is harmless for a heuristic.
#[derive(Debug, Default)]
pub(crate) struct MissBackoff(AtomicU32);

impl MissBackoff {
    /// Calls `read`, a memory-only read that returns `None` on a miss, and returns its result. During the
    /// backoff, usually returns `None` without calling `read`.
    pub(crate) fn attempt<T, E>(&self, read: impl FnOnce() -> Result<Option<T>, E>) -> Result<Option<T>, E> {
        let score = self.0.load(Ordering::Relaxed);
        let read_result = if score < SCORE_MAX || score.is_multiple_of(SCORE_MAX) { read()? } else { None };
        self.0.store(
            if read_result.is_some() {
                score.min(SCORE_MAX).saturating_sub(MISSES_PER_HIT)
            } else {
                score.wrapping_add(1)
            },
            Ordering::Relaxed,
        );
        Ok(read_result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls [`MissBackoff::attempt`] `calls` times with a read that returns `read_result`. Returns how often
    /// the read actually ran.
    fn count_attempts(backoff: &MissBackoff, calls: u32, read_result: Option<()>) -> u32 {
        let mut attempts = 0;
        for _ in 0..calls {
            let read = || {
                attempts += 1;
                Ok::<_, ()>(read_result)
            };
            backoff.attempt(read).unwrap();
        }
        attempts
    }

    #[test]
    fn after_consecutive_misses_most_attempts_are_skipped_until_one_hits() {
        let backoff = MissBackoff::default();
        assert_eq!(count_attempts(&backoff, SCORE_MAX, None), SCORE_MAX);
        assert_eq!(count_attempts(&backoff, 10 * SCORE_MAX, None), 10);
        assert_eq!(count_attempts(&backoff, 100, Some(())), 100);
    }

    #[test]
    fn a_rare_hit_suspends_the_backoff_only_briefly() {
        let backoff = MissBackoff::default();
        count_attempts(&backoff, SCORE_MAX, None);
        assert_eq!(count_attempts(&backoff, 1, Some(())), 1);
        assert_eq!(count_attempts(&backoff, SCORE_MAX, None), MISSES_PER_HIT + 1);
    }
}
