//! The store's part of hinted handoff: storing, listing and removing hints, and deleting fallback rows after
//! handoff.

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

/// Number of times [`Store::delete_fallback_rows`] tries to find the key's cache group without a commit in
/// flight.
pub(super) const HANDOFF_ATTEMPTS_MAX: usize = 10_000;
/// The same limit for tombstone GC and the expiry sweeper, which leave a busy key to their next pass.
pub(super) const PASS_ATTEMPTS_MAX: usize = 200;

impl Store {
    /// Adds a hint to `batch`: node `target` missed the row of `key` with version `missed`. If hints have
    /// reached their size limit, or `target` is [closed](Store::close_hints), counts the hint as dropped and
    /// marks the slot for repair instead. Returns whether the hint was added. Does not read.
    pub fn hint(&self, batch: &mut Batch, target: u64, key: KeyRef<'_>, missed: Version) -> bool {
        self.hints.stage(batch, target, key, missed)
    }

    /// Up to `limit` hints for `target` in ring order, starting after `after`, or at the first hint if it is
    /// `None`. May block on disk I/O.
    pub fn hints_page(
        &self,
        target: u64,
        after: Option<&Hint>,
        limit: usize,
    ) -> Result<Vec<Hint>, StorageError> {
        hints::page(self.engine.as_ref(), target, after, limit)
    }

    /// Removes the hints in `replayed`, except those that were rewritten in the meantime. Returns the number
    /// removed. May block on disk I/O.
    pub fn drop_hints(&self, target: u64, replayed: &[Hint]) -> Result<usize, StorageError> {
        self.check_poison()?;
        let removal = self.hints.begin_removal();
        let mut found = Vec::new();
        for hint in replayed {
            let mut hint_key = Vec::new();
            hints::put_key(&mut hint_key, target, hint.key());
            let value = self.engine.get(Family::Hints, &hint_key)?;
            if value.as_deref() == Some(&Hint::value(hint.missed, hint.sequence)[..]) {
                found.push((hint_key, hint));
            }
        }
        removal.finish(|concurrent| {
            let (mut batch, mut removed) = (Batch::default(), Vec::new());
            for (hint_key, hint) in found {
                if !concurrent.has_hint(hint.key().hash64()) {
                    batch.delete(Family::Hints, &hint_key);
                    removed.push((target, hint.clone()));
                }
            }
            self.write_removal(&mut batch)?;
            self.hints.record_removed(&removed, false);
            Ok(removed.len())
        })
    }

    /// Examines the next `limit` hints of a pass. Removes those for rows older than `before` and those for
    /// departed nodes, and marks their slots for repair in the same batch. Returns `None` when the pass is
    /// complete; begin the next one with [`HintExpiryPass::default`].
    pub fn expire_hints(
        &self,
        mut pass: HintExpiryPass,
        before: Hlc,
        limit: usize,
    ) -> Result<Option<HintExpiryPass>, StorageError> {
        self.check_poison()?;
        let removal = self.hints.begin_removal();
        let hints = hints::next_hints_in_pass(self.engine.as_ref(), &mut pass, limit)?;
        let is_last = hints.len() < limit;
        removal.finish(|concurrent| {
            let (mut batch, mut removed) = (Batch::default(), Vec::new());
            for (target, hint) in hints {
                let is_retained = hint.missed >= before && !pass.has_departed(target);
                if is_retained || concurrent.has_hint(hint.key().hash64()) {
                    pass.record_retained(target, hint.missed);
                    continue;
                }
                let mut hint_key = Vec::new();
                hints::put_key(&mut hint_key, target, hint.key());
                batch.delete(Family::Hints, &hint_key);
                batch.mark_for_repair(hint.key().slot(), hint.missed);
                removed.push((target, hint));
            }
            self.write_removal(&mut batch)?;
            self.hints.record_removed(&removed, true);
            Ok::<_, StorageError>(())
        })?;
        if is_last {
            self.hints.record_oldest(pass.oldest());
        }
        Ok((!is_last).then_some(pass))
    }

    /// Stops or resumes storing hints for `target`. Hints stop when the node has been down for longer than
    /// they are retained.
    pub fn close_hints(&self, target: u64, is_closed: bool) {
        self.hints.set_closed(target, is_closed);
    }

    /// Sets the approximate limit on the total size of hints.
    pub fn set_hint_bytes_max(&self, bytes_max: u64) {
        self.hints.set_bytes_max(bytes_max);
    }

    /// The timestamp of the oldest write to `key` that `target` missed, as far as this node knows; 0 if it
    /// may have missed any write.
    pub fn first_missed(&self, target: u64, key: KeyRef<'_>) -> Hlc {
        self.hints.first_missed(target, key.hash64())
    }

    /// Statistics for each node that has hints, ordered by node ID.
    pub fn hint_stats(&self) -> Vec<HintStats> {
        self.hints.stats()
    }

    /// The hint counters.
    pub fn hint_counts(&self) -> HintCounts {
        self.hints.counts()
    }

    /// The slots marked for repair, ascending: some node may have missed rows that no hint identifies. Each
    /// comes with the timestamp of the newest such row.
    pub fn marked_slots(&self) -> Result<Vec<(Slot, Hlc)>, StorageError> {
        hints::marks(self.engine.as_ref())
    }

    /// Marks slots for repair on behalf of another node: some node missed rows up to the given timestamps.
    pub fn mark_slots(&self, marks: &[(Slot, Hlc)]) -> Result<(), StorageError> {
        self.check_poison()?;
        let mut batch = Batch::default();
        marks.iter().for_each(|(slot, hlc)| batch.mark_for_repair(*slot, *hlc));
        let _hint_guard = self.hints.commit_guard();
        self.write_removal(&mut batch)?;
        self.hints.record_repair_marks(batch.repair_marks());
        Ok(())
    }

    /// Removes the repair marks that [`Store::marked_slots`] returned, after anti-entropy has covered their
    /// slots. A mark that a completed commit has set again in the meantime stays. Any lost rows of the
    /// cleared slots have been restored, so they serve reads again.
    pub fn clear_marks(&self, marks: &[(Slot, Hlc)]) -> Result<(), StorageError> {
        self.check_poison()?;
        let removal = self.hints.begin_removal();
        let mut found = Vec::new();
        for (slot, hlc) in marks {
            let value = self.engine.get(Family::Meta, hints::repair_mark_name(*slot).as_bytes())?;
            if value.as_deref() == Some(&hlc.0.to_be_bytes()[..]) {
                found.push(*slot);
            }
        }
        removal.finish(|concurrent| {
            let mut batch = Batch::default();
            let current = self.incomplete.all();
            let mut incomplete = SlotSet::clone(&current);
            for slot in found.into_iter().filter(|slot| !concurrent.has_mark(*slot)) {
                batch.delete(Family::Meta, hints::repair_mark_name(slot).as_bytes());
                incomplete.remove(slot);
            }
            if incomplete == *current {
                return self.write_removal(&mut batch);
            }
            incomplete::put(&incomplete, &mut batch);
            self.write_removal(&mut batch)?;
            self.incomplete.install(incomplete);
            Ok(())
        })
    }

    /// Deletes fallback rows after handoff: removes the rows of `key` that `record` covers (its rows, and
    /// older rows of the same cells), with their expiry index entries. Newer rows stay.
    ///
    /// Does nothing while the key still has a hint, or in the rare case that every attempt finds a commit in
    /// flight in its cache group. Returns whether rows were removed. May block on disk I/O.
    pub fn delete_fallback_rows(&self, key: KeyRef<'_>, record: &Record) -> Result<bool, StorageError> {
        self.check_poison()?;
        let find = |batch: &mut Batch| {
            delete_rows(self.engine.as_ref(), key, batch, |row| record.covers(row)).map(|_| ())
        };
        let removed = self.remove_rows(key, HANDOFF_ATTEMPTS_MAX, find, |batch| {
            let pending_marks = self.tree.begin(batch);
            self.write_removal(batch)?;
            let _in_flight = pending_marks.confirm_written();
            self.key_counts
                .apply(&[(key.slot(), key.db, ExpiryTransition::UNKNOWN)], &self.flush_versions.all());
            Ok(())
        })?;
        if removed == Some(true) {
            self.hints.record_handed_off();
        }
        Ok(removed == Some(true))
    }

    /// Calls `find`, which may be slow, to collect deletions of rows of `key` in a batch, and `write` to
    /// write it. Returns whether there were any. Returns `None`, and does nothing, if the key has a hint, or
    /// if each of the `attempts` finds a commit in flight in its cache group.
    pub(super) fn remove_rows(
        &self,
        key: KeyRef<'_>,
        attempts: usize,
        find: impl FnOnce(&mut Batch) -> Result<(), StorageError>,
        write: impl FnOnce(&mut Batch) -> Result<(), StorageError>,
    ) -> Result<Option<bool>, StorageError> {
        let hash = key.hash64();
        let removal = self.hints.begin_removal();
        if self.hints.has_any(hash) || !self.begin_exclusive(hash, attempts) {
            return Ok(None);
        }
        let mut batch = Batch::default();
        let result = find(&mut batch).and_then(|()| {
            if batch.is_empty() {
                return Ok(Some(false));
            }
            removal.finish(|concurrent| match concurrent.has_hint(hash) {
                true => Ok(None),
                false => write(&mut batch).map(|()| Some(true)),
            })
        });
        self.cache.remove(hash, key);
        result
    }

    /// Spins up to `attempts` times until the key's cache group has no commit in flight. Returns `true` if an
    /// exclusive operation on the key has begun.
    pub(super) fn begin_exclusive(&self, hash: u64, attempts: usize) -> bool {
        (0..attempts).any(|_| {
            let has_begun = self.cache.begin_exclusive(hash);
            if !has_begun {
                std::hint::spin_loop();
            }
            has_begun
        })
    }

    /// Writes deletions without syncing. If a crash restores the entries, they are removed again.
    pub(super) fn write_removal(&self, batch: &mut Batch) -> Result<(), StorageError> {
        if batch.is_empty() {
            return Ok(());
        }
        self.engine.write(batch.encoded(), false).map_err(|error| self.handle_write_error(&error))
    }
}

/// Adds to `batch` the deletion of every row of `key` that satisfies `should_delete`, and of its expiry index
/// entry. Returns the number of rows.
pub(super) fn delete_rows(
    engine: &dyn Engine,
    key: KeyRef<'_>,
    batch: &mut Batch,
    mut should_delete: impl FnMut(&Row<'_>) -> bool,
) -> Result<usize, StorageError> {
    let mut start = Vec::new();
    put_key(&mut start, key);
    let mut rows = 0;
    engine.walk_key(&start, Tier::Disk, &mut |row_key, value| {
        let decoded_key = decode_row_key(row_key)?;
        let row = assemble_row(key, &decoded_key, &decode_row_value(value)?);
        if decoded_key.key_bytes == start.len() && should_delete(&row) {
            rows += 1;
            batch.delete(Family::Rows, row_key);
            if let Some(at) = row.due_at() {
                let mut index_key = Vec::new();
                put_expiry_key(&mut index_key, at, &row);
                batch.delete(Family::Expiry, &index_key);
            }
        }
        Ok(Advance::Next)
    })?;
    Ok(rows)
}
