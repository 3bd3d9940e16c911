//! The store's part of purging: horizons, hiding what is dead, and removing it.

use super::Store;
use super::hints::{PASS_TRIES_MAX, delete_rows};
use crate::batch::Batch;
use crate::elements::Elements;
use crate::error::StorageError;
use crate::key::{KeyRef, Slot};
use crate::purge::PurgeHorizon;
use crate::read::large::Large;
use crate::record::Record;
use crate::row::{Body, Cell, Row};
use crate::scan::{self, Detail, Range};
use crate::tree::PrefixRange;
use crate::version::{Hlc, Version};

/// So many void rows of one key are removed at a time.
const PORTION_ROWS: usize = if cfg!(test) { 4 } else { 1 << 20 };

/// What a step of purging came to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PurgeStep {
    /// Keys passed.
    pub looked_at: usize,
    pub keys: usize,
    /// Rows removed, void counter and sibling cells of live keys included.
    pub rows: usize,
    /// Keys left alone, since they were being written or have hints.
    pub busy: usize,
    /// The prefix to go on from; `None` when the slot is done.
    pub next: Option<u64>,
}

impl Store {
    /// How far the purging of `slot` has come.
    pub fn purge_horizon(&self, slot: Slot) -> PurgeHorizon {
        self.purge.of(slot)
    }

    /// Raises the horizons of slots: durable on return, and in force for every read from then on. No part of one ever
    /// falls, and none passes the step before it. The trees of slots that hide more are hashed anew.
    pub fn raise_purge_horizons(&self, raised: &[(Slot, PurgeHorizon)]) -> Result<(), StorageError> {
        self.put_purge_horizons(raised)?;
        self.sync()
    }

    /// Puts the horizons in force, not durably yet.
    fn put_purge_horizons(&self, raised: &[(Slot, PurgeHorizon)]) -> Result<(), StorageError> {
        let _exclusive = self.documents.lock();
        let mut batch = Batch::default();
        let Some((merged, hiding)) = self.purge.merged_with(raised, &mut batch) else { return Ok(()) };
        self.tree.make_stale(&hiding, batch, |batch| {
            self.write_document(batch)?;
            self.purge.store(merged);
            Ok(())
        })
    }

    /// `record` of `key` as it is shown: what is dead at the slot's horizon is hidden.
    pub(super) fn hide_dead(&self, key: KeyRef<'_>, record: Record) -> Record {
        // Reads of what lives, which are most, do not look at horizons.
        if !record.may_be_dead() {
            return record;
        }
        let horizon = self.purge.of(key.slot());
        let shown = record.without_dead(horizon.hidden);
        // Until all replicas hide it a ghost is shown: an increment must not begin at nothing.
        if shown.is_ghost() && record.is_dead_at(horizon.counted) { Record::ABSENT } else { shown }
    }

    /// Removes what is dead at the slot's horizon: of about `keys_max` keys from the prefix `from` on (the slot's first
    /// if `None`), all rows of those that are dead, in one batch; and counter and sibling cells that are void.
    /// To go on, call it with [`PurgeStep::next`]. For a thread that may block, one call at a time.
    pub fn purge(&self, slot: Slot, from: Option<u64>, keys_max: usize) -> Result<PurgeStep, StorageError> {
        self.check_poison()?;
        let horizon = self.purge.of(slot).purged;
        let whole = PrefixRange::of_slot(slot);
        let from = from.map_or(whole.from, |from| from.max(whole.from));
        if horizon == Hlc::ZERO || from >= whole.end {
            return Ok(PurgeStep::default());
        }
        let counted = self.counted();
        let range = Range { db: None, from, end: whole.end, detail: Detail::Tombstone(&counted, horizon) };
        let mut step = PurgeStep::default();
        let mut doomed: Vec<(u8, Vec<u8>)> = Vec::new();
        step.next = scan::each_key(self.engine.as_ref(), range, &|_, _| true, &mut |seen| {
            step.looked_at = seen.keys;
            if let Some((db, key, record)) = seen.found
                && has_purgeable(&record, (seen.sibling_cells, seen.elements), horizon)
            {
                doomed.push((db, key.to_vec()));
            }
            seen.keys < keys_max
        })?;
        self.purge_keys(&doomed, horizon, &mut step)?;
        Ok(step)
    }

    /// Purges in slot after slot, each from its prefix on, until about `keys_max` keys were looked at. Answers what came of
    /// those that it came to. For a thread that may block, one call at a time.
    ///
    /// # Errors
    /// As [`Store::purge`], if that is so of the first slot; another one ends the step.
    pub fn purge_slots(
        &self,
        slots: &[(Slot, Option<u64>)],
        keys_max: usize,
    ) -> Result<Vec<PurgeStep>, StorageError> {
        let (mut steps, mut keys) = (Vec::new(), 0);
        for &(slot, from) in slots {
            if keys >= keys_max {
                break;
            }
            match self.purge(slot, from, keys_max - keys) {
                Ok(step) => {
                    keys += step.looked_at;
                    steps.push(step);
                }
                Err(error) if steps.is_empty() => return Err(error),
                Err(_) => break,
            }
        }
        Ok(steps)
    }

    fn purge_keys(
        &self,
        doomed: &[(u8, Vec<u8>)],
        horizon: Hlc,
        step: &mut PurgeStep,
    ) -> Result<(), StorageError> {
        for (db, name) in doomed {
            let key = KeyRef::new(*db, name);
            let mut found = Purgeable { is_cut: true, ..Purgeable::default() };
            while std::mem::take(&mut found).is_cut {
                let find = |batch: &mut Batch| {
                    found = self.find_purgeable(key, horizon, batch)?;
                    Ok(())
                };
                let removed =
                    self.remove_rows(key, PASS_TRIES_MAX, find, |batch| self.write_removal(batch))?;
                step.busy += usize::from(removed.is_none());
                if removed != Some(true) {
                    break;
                }
                step.rows += found.rows;
                step.keys += usize::from(found.is_dead);
                self.large.lock().remove(&key.hash64());
            }
        }
        Ok(())
    }

    /// Removes a portion of the elements of `key` that are void, as its register has the version `base`. That needs no horizon: the register stays.
    pub(super) fn remove_elements_until(&self, key: KeyRef<'_>, base: Version) -> Result<(), StorageError> {
        let mut portion = 0..PORTION_ROWS;
        let goes = |row: &Row<'_>| {
            matches!(row.cell, Cell::Element { .. }) && row.version <= base && portion.next().is_some()
        };
        let find = |batch: &mut Batch| delete_rows(self.engine.as_ref(), key, batch, goes).map(drop);
        self.remove_rows(key, PASS_TRIES_MAX, find, |batch| self.write_removal(batch)).map(drop)
    }

    /// Adds the deletion of the rows of `key` that are dead, or void, at `horizon` to `batch`. The key's rows are all finished.
    fn find_purgeable(
        &self,
        key: KeyRef<'_>,
        horizon: Hlc,
        batch: &mut Batch,
    ) -> Result<Purgeable, StorageError> {
        let engine = self.engine.as_ref();
        let record = Large::open(engine, key, Version::ZERO)?.summary(|_, _| false)?.into_record();
        let (mut doomed, mut last) = (0, None);
        let rows = delete_rows(engine, key, batch, |row| {
            // Older rows of an element go with its tombstone: else it would be back.
            let is_older = matches!(row.cell, Cell::Element { .. }) && last == Some(row.cell);
            let goes =
                is_older || doomed < PORTION_ROWS && row.version.hlc <= horizon && is_void(row, &record);
            (doomed, last) = (doomed + usize::from(goes), goes.then_some(row.cell));
            goes
        })?;
        let is_cut = doomed >= PORTION_ROWS;
        if is_cut || !record.is_dead_at(horizon) {
            return Ok(Purgeable { is_dead: false, is_cut, rows });
        }
        batch.clear();
        let rows = delete_rows(engine, key, batch, |row| row.version.hlc <= horizon)?;
        Ok(Purgeable { is_dead: true, is_cut, rows })
    }
}

/// What there is to purge of a key.
#[derive(Clone, Copy, Debug, Default)]
struct Purgeable {
    /// All of it.
    is_dead: bool,
    /// There may be more than one batch takes.
    is_cut: bool,
    rows: usize,
}

/// Whether purging has something to do with a key of `record`.
fn has_purgeable(record: &Record, (sibling_cells, elements): (usize, usize), horizon: Hlc) -> bool {
    let base = record.base();
    let kept = record.elements().map_or(0, |elements| elements.rows().count());
    if elements > kept || record.elements().is_some_and(|elements| elements.has_dead(horizon)) {
        return true;
    }
    record.is_dead_at(horizon)
        || sibling_cells > record.kept_sibling_cells()
        || record.counters().any(|cell| cell.base < base && cell.version.hlc <= horizon)
}

/// Whether `row` is of a cell that says nothing beside the rest of the key's `record`: of a counter that counts on an
/// older register, or of siblings that newer ones have replaced or seen. (Whoever owns such a cell stamps its next row
/// after any horizon, and finds what it must go on from in the cells that made it void.)
fn is_void(row: &Row<'_>, record: &Record) -> bool {
    match (row.cell, row.body) {
        (Cell::Counter { .. }, Body::Counter { base, .. }) => base < record.base(),
        (Cell::Siblings { actor }, _) => !record.keeps_siblings_of(actor),
        // Nobody has an older row that a tombstone would keep out.
        (Cell::Element { place }, body) => {
            let is_taken = |elements: &Elements| elements.is_taken(place, row.version, body.bytes());
            row.version <= record.base() || body == Body::Tombstone || record.elements().is_some_and(is_taken)
        }
        _ => false,
    }
}
