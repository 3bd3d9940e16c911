//! Recounts: scans that determine the number of live keys in a slot.
//!
//! Commits keep a key count for each slot up to date. The count becomes *inexact* if a commit cannot tell
//! whether a key existed before, or if some keys may have expired. After a crash, every slot is
//! *uncounted*: it has no count at all. A recount makes the count exact again. It scans every key of the
//! slot, so after a crash it also fills the *key filter*: the row cache's Bloom filter of all keys.

use std::sync::atomic::Ordering;

use super::Store;
use crate::engine::Advance;
use crate::error::StorageError;
use crate::family::Family;
use crate::key::{KeyRef, Slot};
use crate::key_counts::{KeyCount, RecountResult};
use crate::scan::{self, Detail, ScanSpec};
use crate::slots::{SlotRange, SlotSet};
use crate::tree::PrefixRange;
use crate::version::UnixMillis;
use crate::visibility::Visibility;

/// Maximum number of keys in uncounted slots that [`Store::count_keys`] scans. The counts of the remaining
/// uncounted slots are extrapolated.
const UNCOUNTED_SCAN_KEYS_MAX: usize = 1 << 20;
/// Maximum number of keys in inexact slots that [`Store::count_keys`] recounts: less than a millisecond of
/// work. The remaining inexact slots keep their estimated counts until [`Store::recount_step`] reaches them.
const INEXACT_SCAN_KEYS_MAX: usize = 1_024;
/// Seeking to the start of a range of slots takes about as long as scanning this many keys.
const SEEK_COST_KEYS: usize = 64;

impl Store {
    /// The number of live keys in `slots` at `now`, indexed by database number. Databases beyond the end of
    /// the vector have no keys. The numbers may be estimates, but become exact once writes have paused
    /// briefly. May block: after a restart, it may first have to scan the keys.
    pub fn count_keys(&self, slots: &SlotSet, now: UnixMillis) -> Result<Vec<KeyCount>, StorageError> {
        let (uncounted_slots, inexact_slots) = self.key_counts.slots_to_recount(slots, now);
        self.recount(&uncounted_slots, now, UNCOUNTED_SCAN_KEYS_MAX, true)?;
        self.recount(&inexact_slots, now, INEXACT_SCAN_KEYS_MAX, false)?;
        self.incomplete_slots.check(slots.iter())?;
        Ok(self.key_counts.count(slots, now))
    }

    /// Scans about `keys_max` keys to recount slots that are uncounted, or inexact at `now`. Returns whether
    /// more slots remain to be recounted. Once every key has been scanned, the row cache's Bloom filter can
    /// identify absent keys. May block. After startup, call it until it returns `false`, and from then on
    /// call it periodically.
    ///
    /// If the store has more keys than the filter can hold (one per 16 bytes of row cache), uncounted slots
    /// are counted only when [`Store::count_keys`] needs them. That call may then scan all data.
    ///
    /// # Errors
    /// [`StorageError::Failed`] or [`StorageError::Corrupt`] from the engine; the next call retries.
    pub fn recount_step(&self, now: UnixMillis, keys_max: usize) -> Result<bool, StorageError> {
        self.recount(&self.pending_recounts(now), now, keys_max, true)?;
        Ok(!self.pending_recounts(now).is_empty())
    }

    /// The slots to recount in the background: the uncounted ones while the Bloom filter is being filled, and
    /// the inexact ones afterward.
    fn pending_recounts(&self, now: UnixMillis) -> SlotSet {
        let (uncounted_slots, inexact_slots) = self.key_counts.slots_to_recount(&SlotSet::all(), now);
        if self.is_filling_filter() { uncounted_slots } else { inexact_slots }
    }

    /// Number of rows committed since startup.
    pub fn rows_committed(&self) -> u64 {
        self.rows_committed.load(Ordering::Relaxed)
    }

    /// Whether the row cache's Bloom filter is complete, so that it can identify absent keys.
    pub fn is_key_filter_complete(&self) -> bool {
        self.cache.is_filter_complete()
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

    /// Invalidates the key counts and the Bloom filter. This is necessary when corrupt files are salvaged: if
    /// a row is lost in the process, an older row can become visible again without a commit. Must not be
    /// called while a recount is running.
    pub(super) fn invalidate_key_counts(&self) {
        self.cache.set_filter_complete(false);
        self.keys_in_filter.store(0, Ordering::Relaxed);
        self.key_counts.invalidate();
    }

    /// Whether recounts are adding keys to the Bloom filter: it is incomplete, and not yet known to be too small.
    pub fn is_filling_filter(&self) -> bool {
        !self.is_key_filter_complete()
            && self.keys_in_filter.load(Ordering::Relaxed) < self.cache.filter_keys_max()
    }

    /// Recounts `slots` in order until about `keys_max` keys have been scanned. The result can be applied
    /// only after the commits in flight have finished, and waiting for them requires the lock that is held
    /// while the Merkle trees are rehashed. If another thread holds that lock and `wait_for_lock` is false,
    /// the result is discarded.
    fn recount(
        &self,
        slots: &SlotSet,
        now: UnixMillis,
        keys_max: usize,
        wait_for_lock: bool,
    ) -> Result<(), StorageError> {
        if slots.is_empty() {
            return Ok(());
        }
        let _salvage_guard = self.salvage_lock.read();
        let (visibility, is_filling_filter) = (self.visibility(), self.is_filling_filter());
        let (mut results, mut keys_scanned, mut keys_max) = (Vec::new(), 0, keys_max);
        for range in slots.ranges() {
            if keys_max == 0 {
                break;
            }
            let mut pending_recount = self.key_counts.begin_recount(range);
            let mut progress =
                RecountProgress { now, keys_max, is_filling_filter, ..RecountProgress::default() };
            self.scan_slots(range, &visibility, &mut progress)?;
            keys_scanned += progress.keys_scanned;
            keys_max = keys_max.saturating_sub(progress.keys_scanned + SEEK_COST_KEYS);
            // If the scan stopped early, the result applies only to the slots that it covered.
            pending_recount.end_before(progress.stopped_at);
            results.push((pending_recount, progress.counts));
        }
        // Wait until every commit that the scan may have seen has updated the key counts.
        if !self.tree.await_commits(wait_for_lock) {
            return Ok(());
        }
        for (pending_recount, counts) in &results {
            self.key_counts.finish_recount(pending_recount, counts, &visibility.flush_versions, now);
        }
        if is_filling_filter {
            self.keys_in_filter.fetch_add(keys_scanned, Ordering::Relaxed);
            let are_all_slots_counted = self.key_counts.slots_to_recount(&SlotSet::all(), now).0.is_empty();
            self.cache.set_filter_complete(are_all_slots_counted && self.is_filling_filter());
        }
        Ok(())
    }

    /// Scans the consecutive slots `range` until `progress.keys_max` keys have been scanned, and then continues
    /// to the end of the current slot.
    fn scan_slots(
        &self,
        range: SlotRange,
        visibility: &Visibility,
        progress: &mut RecountProgress,
    ) -> Result<(), StorageError> {
        let PrefixRange { from, end } = range.prefixes();
        let spec = ScanSpec { db: None, from, end, detail: Detail::Expiry(visibility) };
        scan::for_each_key(self.engine.as_ref(), spec, &|_, _| true, &mut |scanned_key| {
            let Some((db, key, record)) = scanned_key.entry else { return true };
            if progress.keys_scanned >= progress.keys_max && progress.last_slot != scanned_key.slot {
                progress.stopped_at = progress.stopped_at.or(Some(scanned_key.slot));
                return false;
            }
            (progress.last_slot, progress.keys_scanned) = (scanned_key.slot, progress.keys_scanned + 1);
            if progress.is_filling_filter {
                self.cache.add_to_filter(KeyRef::new(db, key).hash64());
            }
            let effective_expiry = visibility.effective_expiry(scanned_key.slot, db, record);
            if effective_expiry.is_live_at(progress.now) {
                progress.counts.add(scanned_key.slot, db, effective_expiry);
            }
            true
        })?;
        Ok(())
    }
}

/// The progress of a recount.
#[derive(Default)]
struct RecountProgress {
    now: UnixMillis,
    is_filling_filter: bool,
    /// Once `keys_scanned` has reached this limit, the scan stops at the end of the current slot.
    keys_max: usize,
    keys_scanned: usize,
    /// The slot of the last key scanned.
    last_slot: Slot,
    /// The slot at which the scan stopped early, if it did.
    stopped_at: Option<Slot>,
    counts: RecountResult,
}

#[cfg(test)]
mod tests;
