//! The store's part of hinted handoff: keeping hints, paging through them, removing them, and forgetting the rows that
//! were kept for others.

use super::Store;
use crate::batch::Batch;
use crate::census::Change;
use crate::encode::{decode_row_key, decode_row_value, put_expiry_key, put_key, row_of};
use crate::engine::{Advance, Engine, Tier};
use crate::error::StorageError;
use crate::family::Family;
use crate::hints::{self, ExpiryPass, Hint, HintCounts, HintStats};
use crate::incomplete;
use crate::key::{KeyRef, Slot};
use crate::record::Record;
use crate::row::Row;
use crate::slots::SlotSet;
use crate::version::{Hlc, Version};

/// How often forgetting looks for a moment without commits of its key's slot of the cache.
pub(super) const QUIET_TRIES_MAX: usize = 10_000;
/// The same of purging and sweeping, which leave a key to their next pass.
pub(super) const PASS_TRIES_MAX: usize = 200;

impl Store {
    /// Adds a hint to `batch`: node `target` misses the row of `key` of version `missed`. If the hints take as much as
    /// they may, or `target` is [closed](Store::close_hints), counts it as dropped and marks the slot instead. Answers
    /// whether the hint is kept. Reads nothing.
    pub fn hint(&self, batch: &mut Batch, target: u64, key: KeyRef<'_>, missed: Version) -> bool {
        self.hints.stage(batch, target, key, missed)
    }

    /// Up to `limit` hints of `target` behind `after` (from the first on, if that is `None`), in order of position. May
    /// touch the disk.
    pub fn hints_page(
        &self,
        target: u64,
        after: Option<&Hint>,
        limit: usize,
    ) -> Result<Vec<Hint>, StorageError> {
        hints::page(self.engine.as_ref(), target, after, limit)
    }

    /// Removes those of `replayed` that are still what they were: one that was kept anew meanwhile stays. Answers how
    /// many went. May touch the disk.
    pub fn drop_hints(&self, target: u64, replayed: &[Hint]) -> Result<usize, StorageError> {
        self.check_poison()?;
        let removal = self.hints.begin_removal();
        let mut found = Vec::new();
        for hint in replayed {
            let mut name = Vec::new();
            hints::put_key(&mut name, target, hint.key());
            let value = self.engine.get(Family::Hints, &name)?;
            if value.as_deref() == Some(&Hint::value(hint.missed, hint.stamp)[..]) {
                found.push((name, hint));
            }
        }
        removal.finish(|kept| {
            let (mut batch, mut gone) = (Batch::default(), Vec::new());
            for (name, hint) in found {
                if !kept.has_hint(hint.key().hash64()) {
                    batch.delete(Family::Hints, &name);
                    gone.push((target, hint.clone()));
                }
            }
            self.write_removal(&mut batch)?;
            self.hints.note_removed(&gone, false);
            Ok(gone.len())
        })
    }

    /// Looks at the next `limit` hints of a pass over all and removes those of rows older than `before`, and those for nodes that
    /// are gone, marking their slots in the same batch. `None` when the pass is complete: begin the next one with [`ExpiryPass::default`].
    pub fn expire_hints(
        &self,
        mut pass: ExpiryPass,
        before: Hlc,
        limit: usize,
    ) -> Result<Option<ExpiryPass>, StorageError> {
        self.check_poison()?;
        let removal = self.hints.begin_removal();
        let hints = hints::next_of_pass(self.engine.as_ref(), &mut pass, limit)?;
        let is_last = hints.len() < limit;
        removal.finish(|kept| {
            let (mut batch, mut gone) = (Batch::default(), Vec::new());
            for (target, hint) in hints {
                let stays = hint.missed >= before && !pass.is_gone(target);
                if stays || kept.has_hint(hint.key().hash64()) {
                    pass.keep(target, hint.missed);
                    continue;
                }
                let mut name = Vec::new();
                hints::put_key(&mut name, target, hint.key());
                batch.delete(Family::Hints, &name);
                batch.mark(hint.key().slot(), hint.missed);
                gone.push((target, hint));
            }
            self.write_removal(&mut batch)?;
            self.hints.note_removed(&gone, true);
            Ok::<_, StorageError>(())
        })?;
        if is_last {
            self.hints.note_oldest(pass.oldest());
        }
        Ok((!is_last).then_some(pass))
    }

    /// From now on no hint is kept for `target` (or is again): it is down for longer than hints are good for.
    pub fn close_hints(&self, target: u64, is_closed: bool) {
        self.hints.set_closed(target, is_closed);
    }

    /// How many bytes hints may take, about, from now on.
    pub fn set_hint_bytes_max(&self, bytes_max: u64) {
        self.hints.set_bytes_max(bytes_max);
    }

    /// `target`, for which there is a hint of `key`, misses nothing of it that is older, as far as this node knows. 0 if it may miss anything.
    pub fn first_missed(&self, target: u64, key: KeyRef<'_>) -> Hlc {
        self.hints.first_missed(target, key.hash64())
    }

    /// The nodes that there are hints for, by id.
    pub fn hint_stats(&self) -> Vec<HintStats> {
        self.hints.stats()
    }

    /// What has become of hints.
    pub fn hint_counts(&self) -> HintCounts {
        self.hints.counts()
    }

    /// The slots of which some node may miss rows that no hint names, ascending, each with the clock of the newest such
    /// row: for repair.
    pub fn marked_slots(&self) -> Result<Vec<(Slot, Hlc)>, StorageError> {
        hints::marks(self.engine.as_ref())
    }

    /// Marks slots: some node misses rows of them up to these clocks, as another node knows.
    pub fn mark_slots(&self, marks: &[(Slot, Hlc)]) -> Result<(), StorageError> {
        self.check_poison()?;
        let mut batch = Batch::default();
        marks.iter().for_each(|(slot, clock)| batch.mark(*slot, *clock));
        let _noted = self.hints.commit();
        self.write_removal(&mut batch)?;
        self.hints.note_marked(batch.marks());
        Ok(())
    }

    /// Removes marks, as they were listed, after their slots were exchanged; one that was set anew meanwhile, by a
    /// commit that is done, stays. Whatever was lost of these slots has come back: they can be read again.
    pub fn clear_marks(&self, marks: &[(Slot, Hlc)]) -> Result<(), StorageError> {
        self.check_poison()?;
        let removal = self.hints.begin_removal();
        let mut found = Vec::new();
        for (slot, clock) in marks {
            let value = self.engine.get(Family::Meta, hints::mark_name(*slot).as_bytes())?;
            if value.as_deref() == Some(&clock.0.to_be_bytes()[..]) {
                found.push(*slot);
            }
        }
        removal.finish(|kept| {
            let mut batch = Batch::default();
            let present = self.incomplete.all();
            let mut incomplete = SlotSet::clone(&present);
            for slot in found.into_iter().filter(|slot| !kept.has_mark(*slot)) {
                batch.delete(Family::Meta, hints::mark_name(slot).as_bytes());
                incomplete.remove(slot);
            }
            if incomplete == *present {
                return self.write_removal(&mut batch);
            }
            incomplete::put(&incomplete, &mut batch);
            self.write_removal(&mut batch)?;
            self.incomplete.store(incomplete);
            Ok(())
        })
    }

    /// Removes the rows of `key` that `record` covers (those in it and the older ones of its cells), with their entries
    /// in the expiry index. Rows that are newer than `record` stay. Nothing is done while there is still a hint of the
    /// key, or in the rare case that commits leave no moment for it. Answers whether rows were removed. May touch the
    /// disk.
    ///
    /// For rows that this node has kept for others, once these have them.
    pub fn forget(&self, key: KeyRef<'_>, record: &Record) -> Result<bool, StorageError> {
        self.check_poison()?;
        let find = |batch: &mut Batch| {
            delete_rows(self.engine.as_ref(), key, batch, |row| record.covers(row)).map(|_| ())
        };
        let is_gone = self.remove_rows(key, QUIET_TRIES_MAX, find, |batch| {
            let marking = self.tree.begin(batch);
            self.write_removal(batch)?;
            let _under_way = marking.written();
            self.census.apply(&[(key.slot(), key.db, Change::UNKNOWN)], &self.horizons.all());
            Ok(())
        })?;
        if is_gone == Some(true) {
            self.hints.note_forgotten();
        }
        Ok(is_gone == Some(true))
    }

    /// Has `write` delete the rows of `key` that `find` puts into a batch, whatever time that takes. `None`, and nothing is
    /// done, while there is a hint of the key or commits leave no moment for it; else whether there were any.
    pub(super) fn remove_rows(
        &self,
        key: KeyRef<'_>,
        tries: usize,
        find: impl FnOnce(&mut Batch) -> Result<(), StorageError>,
        write: impl FnOnce(&mut Batch) -> Result<(), StorageError>,
    ) -> Result<Option<bool>, StorageError> {
        let hash = key.hash64();
        let removal = self.hints.begin_removal();
        if self.hints.has_any(hash) || !self.begin_alone(hash, tries) {
            return Ok(None);
        }
        let mut batch = Batch::default();
        let result = find(&mut batch).and_then(|()| {
            if batch.is_empty() {
                return Ok(Some(false));
            }
            removal.finish(|kept| match kept.has_hint(hash) {
                true => Ok(None),
                false => write(&mut batch).map(|()| Some(true)),
            })
        });
        self.cache.remove(hash, key);
        result
    }

    /// Waits, for a bounded time, until no commit of the key's neighbours in the cache is under way. `true`: the key is
    /// begun.
    pub(super) fn begin_alone(&self, hash: u64, tries: usize) -> bool {
        (0..tries).any(|_| {
            let is_begun = self.cache.begin_alone(hash);
            if !is_begun {
                std::hint::spin_loop();
            }
            is_begun
        })
    }

    /// Writes deletions. They need not be durable: what they removed may come back and is then removed again.
    pub(super) fn write_removal(&self, batch: &mut Batch) -> Result<(), StorageError> {
        if batch.is_empty() {
            return Ok(());
        }
        self.engine.write(batch.encoded(), false).map_err(|error| self.fail(&error))
    }
}

/// Adds the deletion of every row of `key` that `is_doomed`, and of its entry in the expiry index, to `batch`. Answers how
/// many rows these are.
pub(super) fn delete_rows(
    engine: &dyn Engine,
    key: KeyRef<'_>,
    batch: &mut Batch,
    mut is_doomed: impl FnMut(&Row<'_>) -> bool,
) -> Result<usize, StorageError> {
    let mut start = Vec::new();
    put_key(&mut start, key);
    let mut rows = 0;
    engine.walk_key(&start, Tier::Disk, &mut |row_key, value| {
        let parts = decode_row_key(row_key)?;
        let row = row_of(key, &parts, &decode_row_value(value)?);
        if parts.key_bytes == start.len() && is_doomed(&row) {
            rows += 1;
            batch.delete(Family::Rows, row_key);
            if let Some(at) = row.due_at() {
                let mut entry = Vec::new();
                put_expiry_key(&mut entry, at, &row);
                batch.delete(Family::Expiry, &entry);
            }
        }
        Ok(Advance::Next)
    })?;
    Ok(rows)
}
