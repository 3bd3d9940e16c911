//! Miss backoff for memory-only reads. A memory-only read that turns out to need the disk costs half of a
//! full read, which then starts over. If the data set is much larger than memory, almost all attempts miss,
//! so only a sample is tried.

use std::sync::atomic::{AtomicU32, Ordering};

/// After this many consecutive misses, only one in this many attempts is made.
const IN_A_ROW: u32 = 16;

/// Number of attempts that missed or were skipped since the last hit. Concurrent updates may be lost.
#[derive(Debug, Default)]
pub(crate) struct Futile(AtomicU32);

impl Futile {
    /// Returns the result of `read`, or `None` without calling it while backing off.
    pub(crate) fn unless<T, E>(&self, look: impl FnOnce() -> Result<Option<T>, E>) -> Result<Option<T>, E> {
        let count = self.0.load(Ordering::Relaxed);
        let found = if count < IN_A_ROW || count.is_multiple_of(IN_A_ROW) { look()? } else { None };
        self.0.store(if found.is_some() { 0 } else { count.wrapping_add(1) }, Ordering::Relaxed);
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of `calls` attempts that are made, if each returns `found`.
    fn taken(futile: &Futile, looks: u32, found: Option<()>) -> u32 {
        let mut taken = 0;
        for _ in 0..looks {
            let look = || {
                taken += 1;
                Ok::<_, ()>(found)
            };
            futile.unless(look).unwrap();
        }
        taken
    }

    #[test]
    fn looks_are_rare_while_they_find_nothing_and_all_are_taken_once_one_has() {
        let futile = Futile::default();
        assert_eq!(taken(&futile, IN_A_ROW, None), IN_A_ROW);
        assert_eq!(taken(&futile, 10 * IN_A_ROW, None), 10);
        assert_eq!(taken(&futile, 100, Some(())), 100);
    }
}
