//! Recounts of the key counts. A recount scans every key of a slot, so after a restart it also fills the row
//! cache's Bloom filter.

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

/// Maximum number of keys in uncounted slots that [`Store::count_keys`] scans. The rest is extrapolated.
const UNCOUNTED_KEYS_MAX: usize = 1 << 20;
/// Maximum number of keys in inexact slots that it recounts: less than a millisecond of work. Other slots
/// keep their estimates until [`Store::settle_counts`] reaches them.
const DOUBTFUL_KEYS_MAX: usize = 1_024;
/// The cost of starting a walk, in keys scanned.
const KEYS_A_WALK: usize = 64;

impl Store {
    /// The live keys of `slots` at `now`, by database number; databases past the end have none. Exact once
    /// writes have paused briefly. May block: after a restart, it may first have to scan the keys.
    pub fn count_keys(&self, slots: &SlotSet, now: UnixMillis) -> Result<Vec<KeyCount>, StorageError> {
        let (uncounted, doubtful) = self.census.in_doubt(slots, now);
        self.count_anew(&uncounted, now, UNCOUNTED_KEYS_MAX, true)?;
        self.count_anew(&doubtful, now, DOUBTFUL_KEYS_MAX, false)?;
        self.incomplete.check(slots.iter())?;
        Ok(self.census.count(slots, now))
    }

    /// Recounts about `keys_max` keys of the slots that are inexact at `now`. Returns whether more remain.
    /// Once every key has been scanned, the row cache's Bloom filter can identify absent keys. May block.
    /// Call it after startup until nothing remains, and periodically afterwards.
    ///
    /// If the store has more keys than the filter can hold (one per 16 bytes of row cache), uncounted slots
    /// are counted only [on demand](Store::count_keys), which may scan all data.
    ///
    /// # Errors
    /// [`StorageError::Failed`] or [`StorageError::Damaged`] from the engine; the next call retries.
    pub fn settle_counts(&self, now: UnixMillis, keys_max: usize) -> Result<bool, StorageError> {
        self.count_anew(&self.to_settle(now), now, keys_max, true)?;
        Ok(!self.to_settle(now).is_empty())
    }

    /// The slots worth recounting in the background.
    fn to_settle(&self, now: UnixMillis) -> SlotSet {
        let (uncounted, doubtful) = self.census.in_doubt(&SlotSet::all(), now);
        if self.is_learning() { uncounted } else { doubtful }
    }

    /// Number of rows committed since startup.
    pub fn rows_committed(&self) -> u64 {
        self.rows_committed.load(Ordering::Relaxed)
    }

    /// Whether the row cache's Bloom filter is complete, so that it can identify absent keys.
    pub fn knows_all_keys(&self) -> bool {
        self.cache.are_all_learnt()
    }

    /// Whether the engine has no rows.
    pub(super) fn is_empty(&self) -> Result<bool, StorageError> {
        let mut is_empty = true;
        self.engine.walk_range(Family::Rows, &[], None, &mut |_, _| {
            is_empty = false;
            Ok(Advance::Stop)
        })?;
        Ok(is_empty)
    }

    /// Invalidates the key counts and the Bloom filter, because new rows may appear without a commit. No
    /// recount may be running.
    pub(super) fn forget_keys(&self) {
        self.cache.set_all_learnt(false);
        self.keys_learnt.store(0, Ordering::Relaxed);
        self.census.forget();
    }

    fn is_learning(&self) -> bool {
        !self.knows_all_keys() && self.keys_learnt.load(Ordering::Relaxed) < self.cache.learnt_max()
    }

    /// Recounts `slots` in order until about `keys_max` keys were scanned. Unless `blocking` is set, the
    /// result is discarded if Merkle trees are being hashed.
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
        // Wait until every commit that the scan may have seen has updated the key counts.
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

    /// Scans the slots of `run` until the key limit is reached. Always completes the first slot.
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

/// The progress of a recount.
#[derive(Default)]
struct Walk {
    now: UnixMillis,
    is_learning: bool,
    keys_left: usize,
    passed: usize,
    /// The slot of the last key scanned.
    slot: Slot,
    /// The slot at which the scan stopped early, if it did.
    end: Option<Slot>,
    tallies: Tallies,
}

#[cfg(test)]
mod tests;
