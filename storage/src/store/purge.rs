//! The store's part of tombstone GC: GC watermarks, hiding dead keys, and removing their rows.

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

/// Maximum number of superseded rows of one key that one batch removes.
const PORTION_ROWS: usize = if cfg!(test) { 4 } else { 1 << 20 };

/// The result of one step of tombstone GC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PurgeStep {
    /// Number of keys scanned.
    pub looked_at: usize,
    pub keys: usize,
    /// Number of rows removed, including superseded counter and sibling cells of live keys.
    pub rows: usize,
    /// Number of keys skipped because they were being written or have hints.
    pub busy: usize,
    /// The prefix at which to continue; `None` when the slot is done.
    pub next: Option<u64>,
}

impl Store {
    /// The GC watermark of `slot`.
    pub fn purge_horizon(&self, slot: Slot) -> PurgeHorizon {
        self.purge.of(slot)
    }

    /// Raises the GC watermarks of slots. On return they are durable and apply to every read. No phase ever
    /// decreases or passes the preceding phase. Slots whose `hidden` phase advanced have their Merkle trees
    /// rehashed.
    pub fn raise_purge_horizons(&self, raised: &[(Slot, PurgeHorizon)]) -> Result<(), StorageError> {
        self.put_purge_horizons(raised)?;
        self.sync()
    }

    /// Installs the watermarks without syncing.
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

    /// Hides the parts of `record` that are dead at the GC watermark of the key's slot.
    pub(super) fn hide_dead(&self, key: KeyRef<'_>, record: Record) -> Record {
        // Fast path: most reads are of live keys, and need no watermark.
        if !record.may_be_dead() {
            return record;
        }
        let horizon = self.purge.of(key.slot());
        let shown = record.without_dead(horizon.hidden);
        // Return a purge marker until all replicas hide the key, so that an increment does not treat it as
        // new.
        if shown.is_ghost() && record.is_dead_at(horizon.counted) { Record::ABSENT } else { shown }
    }

    /// Runs tombstone GC on about `keys_max` keys of `slot`, from the prefix `from` on (the slot's first if
    /// `None`). Removes all rows of a key that is dead at the GC watermark, in one batch, and superseded
    /// counter and sibling cells. To continue, call it with [`PurgeStep::next`]. May block; calls must not
    /// overlap.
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

    /// Runs tombstone GC on `slots` in order, each from its prefix on, until about `keys_max` keys were
    /// scanned. Returns one result per slot reached. May block; calls must not overlap.
    ///
    /// # Errors
    /// As [`Store::purge`], for the first slot. An error in a later slot only ends the step.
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

    /// Removes one batch of the elements of `key` that its register, of version `base`, supersedes. Needs no
    /// GC watermark, because the register stays.
    pub(super) fn remove_elements_until(&self, key: KeyRef<'_>, base: Version) -> Result<(), StorageError> {
        let mut portion = 0..PORTION_ROWS;
        let goes = |row: &Row<'_>| {
            matches!(row.cell, Cell::Element { .. }) && row.version <= base && portion.next().is_some()
        };
        let find = |batch: &mut Batch| delete_rows(self.engine.as_ref(), key, batch, goes).map(drop);
        self.remove_rows(key, PASS_TRIES_MAX, find, |batch| self.write_removal(batch)).map(drop)
    }

    /// Adds to `batch` the deletion of the rows of `key` that are dead or superseded at the GC watermark
    /// `watermark`. No row of the key may be in flight.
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
            // Remove an element's older rows together with its tombstone, or the element would be
            // resurrected.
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

/// The rows of a key that tombstone GC can remove.
#[derive(Clone, Copy, Debug, Default)]
struct Purgeable {
    /// Whether the whole key is dead.
    is_dead: bool,
    /// Whether more rows may remain than fit in one batch.
    is_cut: bool,
    rows: usize,
}

/// Whether the key of `record` has rows for tombstone GC to remove.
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

/// Whether the rest of the key's `record` supersedes `row`: a counter based on an older register, or siblings
/// that newer cells have replaced or descend from. (The owner of such a cell assigns its next row a version
/// above any GC watermark, and derives the row from the superseding cells.)
fn is_void(row: &Row<'_>, record: &Record) -> bool {
    match (row.cell, row.body) {
        (Cell::Counter { .. }, Body::Counter { base, .. }) => base < record.base(),
        (Cell::Siblings { actor }, _) => !record.keeps_siblings_of(actor),
        // No replica has an older row that a tombstone must still suppress.
        (Cell::Element { place }, body) => {
            let is_taken = |elements: &Elements| elements.is_taken(place, row.version, body.bytes());
            row.version <= record.base() || body == Body::Tombstone || record.elements().is_some_and(is_taken)
        }
        _ => false,
    }
}
