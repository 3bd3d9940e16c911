//! The store's part of the census: counting slots anew. Whoever does so passes every key of them, so that after a start this
//! also teaches the row cache which keys there are.

use std::sync::atomic::Ordering;

use super::Store;
use crate::census::{KeyCount, Tallies};
use crate::counted::Counted;
use crate::engine::Advance;
use crate::error::StorageError;
use crate::family::Family;
use crate::key::{KeyRef, Slot};
use crate::scan::{self, Detail, Range};
use crate::slots::{SlotRun, SlotSet};
use crate::tree::PrefixRange;
use crate::version::UnixMillis;

/// Whoever asks for a count waits until so many keys were counted that never were before; the rest is taken to be alike.
const UNCOUNTED_KEYS_MAX: usize = 1 << 20;
/// And until so many were counted anew whose number is in doubt: less than a millisecond's work. If there are more, a guess must
/// do until [`Store::settle_counts`] has come to them.
const DOUBTFUL_KEYS_MAX: usize = 1_024;
/// To begin a walk costs as much as so many keys.
const KEYS_A_WALK: usize = 64;

impl Store {
    /// How many keys live in `slots` at `now`, by database number; further databases have none. Exact if nothing has been
    /// written for some moments. After a start it may take until the keys were counted once: for a thread that may block.
    pub fn count_keys(&self, slots: &SlotSet, now: UnixMillis) -> Result<Vec<KeyCount>, StorageError> {
        let (uncounted, doubtful) = self.census.in_doubt(slots, now);
        self.count_anew(&uncounted, now, UNCOUNTED_KEYS_MAX, true)?;
        self.count_anew(&doubtful, now, DOUBTFUL_KEYS_MAX, false)?;
        self.incomplete.check(slots.iter())?;
        Ok(self.census.count(slots, now))
    }

    /// Counts about `keys_max` keys anew of what is in doubt at `now`. Answers whether something still is. Once every key was passed,
    /// the row cache tells which keys are not there. For a thread that may block; to be called after a start until nothing is
    /// left, and now and then.
    ///
    /// If there are more keys than the row cache can know (one for every 16 bytes of it), those that were never counted are when
    /// somebody [asks](Store::count_keys): that may mean reading everything.
    ///
    /// # Errors
    /// [`StorageError::Failed`] or [`StorageError::Damaged`] from the engine; the next step tries again.
    pub fn settle_counts(&self, now: UnixMillis, keys_max: usize) -> Result<bool, StorageError> {
        self.count_anew(&self.to_settle(now), now, keys_max, true)?;
        Ok(!self.to_settle(now).is_empty())
    }

    /// What is worth counting though nobody has asked.
    fn to_settle(&self, now: UnixMillis) -> SlotSet {
        let (uncounted, doubtful) = self.census.in_doubt(&SlotSet::all(), now);
        if self.is_learning() { uncounted } else { doubtful }
    }

    /// How many rows were committed since the start.
    pub fn rows_committed(&self) -> u64 {
        self.rows_committed.load(Ordering::Relaxed)
    }

    /// Whether the row cache tells which keys are not there.
    pub fn knows_all_keys(&self) -> bool {
        self.cache.are_all_learnt()
    }

    /// Whether there is no row at all.
    pub(super) fn is_empty(&self) -> Result<bool, StorageError> {
        let mut is_empty = true;
        self.engine.walk_range(Family::Rows, &[], None, &mut |_, _| {
            is_empty = false;
            Ok(Advance::Stop)
        })?;
        Ok(is_empty)
    }

    /// Rows may turn up that were not there: what was counted and learnt no longer holds. Nothing is counted meanwhile.
    pub(super) fn forget_keys(&self) {
        self.cache.set_all_learnt(false);
        self.keys_learnt.store(0, Ordering::Relaxed);
        self.census.forget();
    }

    fn is_learning(&self) -> bool {
        !self.knows_all_keys() && self.keys_learnt.load(Ordering::Relaxed) < self.cache.learnt_max()
    }

    /// Counts the keys of `slots`, one after the other until about `keys_max` were passed. In vain if the caller is not `patient`
    /// and trees are being hashed.
    fn count_anew(
        &self,
        slots: &SlotSet,
        now: UnixMillis,
        keys_max: usize,
        patient: bool,
    ) -> Result<(), StorageError> {
        if slots.is_empty() {
            return Ok(());
        }
        let _whole = self.replacing.read();
        let (as_of, is_learning) = (self.counted(), self.is_learning());
        let (mut counted, mut passed, mut keys_left) = (Vec::new(), 0, keys_max);
        for run in slots.runs() {
            if keys_left == 0 {
                break;
            }
            let mut begun = self.census.begin(run);
            let mut walk = Walk { now, keys_left, is_learning, ..Walk::default() };
            self.walk(run, &as_of, &mut walk)?;
            passed += walk.passed;
            keys_left = keys_left.saturating_sub(walk.passed + KEYS_A_WALK);
            begun.end_before(walk.end);
            counted.push((begun, walk.tallies));
        }
        // Commits that were seen, and had not told the census of it, have done so now.
        if !self.tree.await_commits(patient) {
            return Ok(());
        }
        for (begun, tallies) in &counted {
            self.census.settle(begun, tallies, &as_of.horizons, now);
        }
        if is_learning {
            self.keys_learnt.fetch_add(passed, Ordering::Relaxed);
            let is_all = self.census.in_doubt(&SlotSet::all(), now).0.is_empty();
            self.cache.set_all_learnt(is_all && self.is_learning());
        }
        Ok(())
    }

    /// Passes the keys of neighbouring slots, at least of the first one, until there are enough.
    fn walk(&self, run: SlotRun, counted: &Counted, walk: &mut Walk) -> Result<(), StorageError> {
        let PrefixRange { from, end } = run.prefixes();
        let range = Range { db: None, from, end, detail: Detail::Life(counted) };
        scan::each_key(self.engine.as_ref(), range, &|_, _| true, &mut |seen| {
            let Some((db, key, record)) = seen.found else { return true };
            if walk.passed >= walk.keys_left && walk.slot != seen.slot {
                walk.end = walk.end.or(Some(seen.slot));
                return false;
            }
            (walk.slot, walk.passed) = (seen.slot, walk.passed + 1);
            if walk.is_learning {
                self.cache.learn(KeyRef::new(db, key).hash64());
            }
            let life = counted.life(seen.slot, db, record);
            if life.is_left_at(walk.now) {
                walk.tallies.add(seen.slot, db, life);
            }
            true
        })?;
        Ok(())
    }
}

/// How far a count has come.
#[derive(Default)]
struct Walk {
    now: UnixMillis,
    is_learning: bool,
    keys_left: usize,
    passed: usize,
    /// Of the key passed last.
    slot: Slot,
    /// Where it has ended before the end.
    end: Option<Slot>,
    tallies: Tallies,
}

#[cfg(test)]
mod tests;
