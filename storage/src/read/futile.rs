//! A look into the engine's memory that ends at the disk has cost half of a read, and the read begins anew. Where data is much larger than
//! memory nearly all end so: then only a few are still tried.

use std::sync::atomic::{AtomicU32, Ordering};

/// After so many looks in a row that were in vain, only one in so many is taken.
const IN_A_ROW: u32 = 16;

/// How many looks were in vain, or left out, since one has found something. Threads may lose each other's counts.
#[derive(Debug, Default)]
pub(crate) struct Futile(AtomicU32);

impl Futile {
    /// What `look` finds; `None` also if it is not worth being tried.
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

    /// How many of `looks` are taken, if each finds `found`.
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
