//! The store's part of hinted handoff: storing, listing and removing hints, and deleting *fallback rows*
//! (rows that this node holds in place of a replica) after handoff. A hint's *target* is the node that missed
//! the write. If a hint cannot be kept, its slot gets a *repair mark*, which requests anti-entropy for the
//! slot.

use std::sync::atomic::Ordering;

use super::Store;
use crate::batch::Batch;
use crate::encode::{assemble_row, decode_row_key, decode_row_value, put_expiry_key, put_key};
use crate::engine::{Advance, Engine, Tier};
use crate::error::StorageError;
use crate::family::Family;
use crate::hints::{self, Hint, HintCounts, HintExpiryPass, HintStats};
use crate::incomplete;
use crate::key::{KeyRef, Slot};
use crate::key_counts::ExpiryTransition;
use crate::record::Record;
use crate::row::Row;
use crate::slots::SlotSet;
use crate::version::{Hlc, Version};

/// The row cache hashes keys into *groups*, and rows may be deleted only while no commit to their key's group
/// is in flight. [`Store::delete_fallback_rows`] gives up if it still finds a commit in flight after this
/// many checks.
pub(super) const HANDOFF_ATTEMPTS_MAX: usize = 10_000;
/// Like [`HANDOFF_ATTEMPTS_MAX`], for tombstone GC and the expiry sweeper. This limit is lower because both
/// tasks can retry the key in their next pass.
pub(super) const PASS_ATTEMPTS_MAX: usize = 200;

impl Store {
    /// Adds a hint to `batch`: node `target` missed the row of `key` with version `missed_version`. If the
    /// stored hints have reached their size limit, or the store has [stopped storing
    /// hints](Store::set_hints_disabled) for `target`, the hint is counted as dropped and the key's slot is
    /// marked for repair instead. Returns whether the hint was added. Does not read from the engine.
    pub fn add_hint(&self, batch: &mut Batch, target: u64, key: KeyRef<'_>, missed_version: Version) -> bool {
        self.hints.stage(batch, target, key, missed_version)
    }

    /// Up to `limit` hints for `target`, ordered by the ring position of their keys. The page starts with the
    /// hint that follows `after`, or with the first hint if `after` is `None`. May block on disk I/O.
    pub fn hints_page(
        &self,
        target: u64,
        after: Option<&Hint>,
        limit: usize,
    ) -> Result<Vec<Hint>, StorageError> {
        hints::page(self.engine.as_ref(), target, after, limit)
    }

    /// Removes `delivered_hints` after the records of their keys have been delivered to `target`. A hint
    /// stays if another missed write has updated it since it was listed. Returns the number of hints removed.
    /// May block on disk I/O.
    pub fn remove_delivered_hints(
        &self,
        target: u64,
        delivered_hints: &[Hint],
    ) -> Result<usize, StorageError> {
        self.check_poison()?;
        let removal = self.hints.begin_removal();
        let unchanged_hints = hints::find_unchanged(self.engine.as_ref(), target, delivered_hints)?;
        removal.finish(|concurrent_commits| {
            let (mut batch, mut removed_hints) = (Batch::default(), Vec::new());
            for (hint_key, hint) in unchanged_hints {
                if !concurrent_commits.has_hint(hint.key().hash64()) {
                    batch.delete(Family::Hints, &hint_key);
                    removed_hints.push((target, hint.clone()));
                }
            }
            self.write_unsynced(&mut batch)?;
            self.hints.record_removed(&removed_hints, false);
            Ok(removed_hints.len())
        })
    }

    /// Examines the next `limit` hints of a pass over all hints. Removes the hints whose missed row is older
    /// than `cutoff` or whose target no longer owns any slot, and marks their slots for repair in the same
    /// batch. Returns `None` when the pass is complete; begin the next pass with [`HintExpiryPass::default`].
    pub fn expire_hints(
        &self,
        mut pass: HintExpiryPass,
        cutoff: Hlc,
        limit: usize,
    ) -> Result<Option<HintExpiryPass>, StorageError> {
        self.check_poison()?;
        let removal = self.hints.begin_removal();
        let hints = hints::next_hints_in_pass(self.engine.as_ref(), &mut pass, limit)?;
        let is_last_page = hints.len() < limit;
        removal.finish(|concurrent_commits| {
            let (mut batch, mut removed_hints) = (Batch::default(), Vec::new());
            for (target, hint) in hints {
                let is_retained = hint.missed_hlc >= cutoff && !pass.has_departed(target);
                if is_retained || concurrent_commits.has_hint(hint.key().hash64()) {
                    pass.record_retained(target, hint.missed_hlc);
                    continue;
                }
                let mut hint_key = Vec::new();
                hints::put_key(&mut hint_key, target, hint.key());
                batch.delete(Family::Hints, &hint_key);
                batch.mark_for_repair(hint.key().slot(), hint.missed_hlc);
                removed_hints.push((target, hint));
            }
            self.write_unsynced(&mut batch)?;
            self.hints.record_removed(&removed_hints, true);
            Ok::<_, StorageError>(())
        })?;
        if is_last_page {
            self.hints.record_oldest(pass.oldest_by_target());
        }
        Ok((!is_last_page).then_some(pass))
    }

    /// Stops storing hints for `target` if `is_closed` is true, and resumes otherwise. The caller *closes* a
    /// target once that node has been down for longer than the maximum age of a hint.
    pub fn set_hints_disabled(&self, target: u64, is_closed: bool) {
        self.hints.set_closed(target, is_closed);
    }

    /// Sets the approximate limit on the total size of hints.
    pub fn set_hint_bytes_max(&self, bytes_max: u64) {
        self.hints.set_bytes_max(bytes_max);
    }

    /// The timestamp of the oldest write to `key` that `target` missed, as far as this node knows. Returns 0
    /// if that timestamp is unknown, in which case `target` may lack rows of any age.
    pub fn first_missed(&self, target: u64, key: KeyRef<'_>) -> Hlc {
        self.hints.first_missed(target, key.hash64())
    }

    /// Statistics for each target for which hints are stored, ordered by node ID.
    pub fn hint_stats(&self) -> Vec<HintStats> {
        self.hints.stats()
    }

    /// Totals for all targets, such as the numbers of hints that were stored, delivered and dropped.
    pub fn hint_counts(&self) -> HintCounts {
        self.hints.counts()
    }

    /// The slots that are marked for repair, in ascending order. In such a slot, some node may have missed
    /// rows for which there is no hint. Each slot is paired with the timestamp of the newest such row.
    pub fn repair_marks(&self) -> Result<Vec<(Slot, Hlc)>, StorageError> {
        hints::marks(self.engine.as_ref())
    }

    /// Marks slots for repair at the request of another node. Each slot is paired with the timestamp of the
    /// newest row that one of its replicas may have missed.
    pub fn mark_for_repair(&self, marks: &[(Slot, Hlc)]) -> Result<(), StorageError> {
        self.check_poison()?;
        let mut batch = Batch::default();
        marks.iter().try_for_each(|&(slot, hlc)| self.renew_repair_mark(&mut batch, slot, hlc))?;
        let _hint_guard = self.hints.commit_guard();
        self.write_unsynced(&mut batch)?;
        self.hints.record_repair_marks(batch.repair_marks());
        Ok(())
    }

    /// Marks `slot` for repair with a timestamp of at least `hlc`. A session in progress clears a mark whose timestamp is
    /// unchanged, so an existing mark gets a higher one.
    pub(super) fn renew_repair_mark(
        &self,
        batch: &mut Batch,
        slot: Slot,
        hlc: Hlc,
    ) -> Result<(), StorageError> {
        let current = self.engine.get(Family::Meta, hints::repair_mark_name(slot).as_bytes())?;
        let current = current.and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes);
        batch.mark_for_repair(slot, current.map_or(hlc, |current| hlc.max(Hlc(current.saturating_add(1)))));
        Ok(())
    }

    /// Removes the repair marks that [`Store::repair_marks`] returned, after anti-entropy has covered their
    /// slots. If a commit has completed in the meantime and marked a slot again, that mark stays. If a slot
    /// was [incomplete](Store::mark_incomplete), removing its mark makes it readable again, because
    /// anti-entropy has restored its lost rows.
    pub fn clear_repair_marks(&self, marks: &[(Slot, Hlc)]) -> Result<(), StorageError> {
        self.check_poison()?;
        if marks.iter().any(|(slot, _)| !self.is_complete(*slot)) {
            self.restore_lost_fences()?;
        }
        let removal = self.hints.begin_removal();
        let mut unchanged_slots = Vec::new();
        for (slot, hlc) in marks {
            let value = self.engine.get(Family::Meta, hints::repair_mark_name(*slot).as_bytes())?;
            if value.as_deref() == Some(&hlc.0.to_be_bytes()[..]) {
                unchanged_slots.push(*slot);
            }
        }
        removal.finish(|concurrent_commits| {
            let mut batch = Batch::default();
            let old_incomplete_slots = self.incomplete_slots.all();
            let mut incomplete_slots = SlotSet::clone(&old_incomplete_slots);
            for slot in unchanged_slots.into_iter().filter(|slot| !concurrent_commits.has_mark(*slot)) {
                batch.delete(Family::Meta, hints::repair_mark_name(slot).as_bytes());
                incomplete_slots.remove(slot);
            }
            if incomplete_slots == *old_incomplete_slots {
                return self.write_unsynced(&mut batch);
            }
            incomplete::put(&incomplete_slots, &mut batch);
            self.write_unsynced(&mut batch)?;
            self.incomplete_slots.install(incomplete_slots);
            Ok(())
        })
    }

    /// Deletes fallback rows after handoff: removes the rows of `key` that `record` contains or supersedes,
    /// along with their expiry index entries. Newer rows stay.
    ///
    /// Does nothing while the key still has a hint, or in the rare case that concurrent commits block all
    /// `HANDOFF_ATTEMPTS_MAX` attempts. Returns whether rows were removed. May block on disk I/O.
    pub fn delete_fallback_rows(&self, key: KeyRef<'_>, record: &Record) -> Result<bool, StorageError> {
        let is_deleted = self.remove_non_replica_rows(key, |batch| {
            delete_rows(self.engine.as_ref(), key, batch, |row| record.covers(row)).map(|_| ())
        })? == Some(true);
        if is_deleted {
            self.hints.record_handed_off();
        }
        Ok(is_deleted)
    }

    /// Like [`Store::remove_rows`], for rows that the key's replicas keep.
    pub(super) fn remove_non_replica_rows(
        &self,
        key: KeyRef<'_>,
        add_deletions: impl FnOnce(&mut Batch) -> Result<(), StorageError>,
    ) -> Result<Option<bool>, StorageError> {
        self.check_poison()?;
        self.remove_rows(key, HANDOFF_ATTEMPTS_MAX, add_deletions, |batch| {
            let pending_marks = self.tree.begin_commit(batch);
            self.change_index.log_local_change(key, batch);
            self.write_and_drop_pages(key, batch, |batch| self.write_unsynced(batch))?;
            let _in_flight_guard = pending_marks.confirm_written();
            self.key_counts
                .apply(&[(key.slot(), key.db, ExpiryTransition::UNKNOWN)], &self.flush_versions.all());
            Ok(())
        })
    }

    /// Removes rows of `key` in two steps: `add_deletions`, which may be slow, fills a batch, and `write`
    /// writes that batch. Returns whether any rows were removed. Returns `None`, and does nothing, if the key
    /// has a hint, or if a commit to the key's cache group is still in flight after `attempts_max` checks.
    pub(super) fn remove_rows(
        &self,
        key: KeyRef<'_>,
        attempts_max: usize,
        add_deletions: impl FnOnce(&mut Batch) -> Result<(), StorageError>,
        write: impl FnOnce(&mut Batch) -> Result<(), StorageError>,
    ) -> Result<Option<bool>, StorageError> {
        let hash = key.hash64();
        let removal = self.hints.begin_removal();
        if self.hints.has_hint_for_any_target(hash) || !self.begin_exclusive(hash, attempts_max) {
            return Ok(None);
        }
        let mut batch = Batch::default();
        let result = add_deletions(&mut batch).and_then(|()| {
            if batch.is_empty() {
                return Ok(Some(false));
            }
            removal.finish(|concurrent_commits| match concurrent_commits.has_hint(hash) {
                true => Ok(None),
                false => write(&mut batch).map(|()| Some(true)),
            })
        });
        self.cache.finish_deletion(hash, key);
        result
    }

    /// Tells the row cache that a deletion or an expiry sweep of the key with `hash` is beginning. This is
    /// possible only while no commit to the key's cache group is in flight, so it is tried up to
    /// `attempts_max` times in a spin loop. Returns whether an attempt succeeded.
    pub(super) fn begin_exclusive(&self, hash: u64, attempts_max: usize) -> bool {
        (0..attempts_max).any(|_| {
            let has_begun = self.cache.begin_exclusive(hash);
            if !has_begun {
                std::hint::spin_loop();
            }
            has_begun
        })
    }

    /// Writes `batch` without syncing. The batch typically holds deletions. If a crash undoes a deletion, the
    /// task that requested it finds the entry again and repeats the deletion.
    pub(super) fn write_unsynced(&self, batch: &mut Batch) -> Result<(), StorageError> {
        if batch.is_empty() {
            return Ok(());
        }
        self.background_writes.fetch_add(1, Ordering::Relaxed);
        self.engine.write(batch.encoded(), false).map_err(|error| self.handle_write_error(&error))
    }
}

/// Adds to `batch` the deletion of every row of `key` that satisfies `should_delete`, and of its expiry index
/// entry. Returns the number of rows to be deleted.
pub(super) fn delete_rows(
    engine: &dyn Engine,
    key: KeyRef<'_>,
    batch: &mut Batch,
    mut should_delete: impl FnMut(&Row<'_>) -> bool,
) -> Result<usize, StorageError> {
    let mut key_prefix = Vec::new();
    put_key(&mut key_prefix, key);
    let mut row_count = 0;
    engine.walk_key(&key_prefix, Tier::Disk, &mut |row_key, value| {
        let decoded_key = decode_row_key(row_key)?;
        let row = assemble_row(key, &decoded_key, &decode_row_value(value)?);
        if decoded_key.key_prefix_len == key_prefix.len() && should_delete(&row) {
            row_count += 1;
            delete_row(batch, row_key, &row);
        }
        Ok(Advance::Next)
    })?;
    Ok(row_count)
}

/// Adds to `batch` the deletion of `row`, which is stored at `row_key`, and of its expiry index entry.
pub(super) fn delete_row(batch: &mut Batch, row_key: &[u8], row: &Row<'_>) {
    batch.delete(Family::Rows, row_key);
    if let Some(expiry) = row.due_at() {
        let mut index_key = Vec::new();
        put_expiry_key(&mut index_key, expiry, row);
        batch.delete(Family::Expiry, &index_key);
    }
}
