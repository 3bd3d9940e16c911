//! The store's part of tombstone GC: GC watermarks, hiding dead keys, and removing (*purging*) their rows.
//!
//! A key is *dead* at a watermark if it was deleted or had expired by then. A slot's watermark advances in
//! three phases, each with its own timestamp: `hidden` (this node hides the dead keys), `confirmed` (all
//! replicas hide them) and `purgeable` (their rows may be removed). See [`crate::purge`].

use super::Store;
use super::hints::{PASS_ATTEMPTS_MAX, delete_row, delete_rows};
use crate::batch::Batch;
use crate::elements::{ElementId, Elements};
use crate::encode::{KIND_ELEMENT, KIND_REGISTER, assemble_row, decode_row_key, decode_row_value, put_key};
use crate::engine::Advance;
use crate::error::StorageError;
use crate::family::Family;
use crate::key::{KeyRef, Slot};
use crate::purge::GcWatermark;
use crate::read::large::LargeKeyReader;
use crate::record::Record;
use crate::row::{Body, Cell, Row};
use crate::scan::{self, Detail, ScanSpec};
use crate::tree::PrefixRange;
use crate::version::{Hlc, Version};

/// Maximum number of a key's superseded rows that are removed in one batch.
const BATCH_ROWS_MAX: usize = if cfg!(test) { 4 } else { 8_192 };

/// The result of one step of tombstone GC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PurgeStep {
    /// Number of keys scanned.
    pub keys_scanned: usize,
    /// Number of dead keys removed.
    pub keys_purged: usize,
    /// Number of rows removed, including superseded counter and sibling cells of live keys.
    pub rows_purged: usize,
    /// Number of keys skipped because they were being written or had hints.
    pub keys_skipped: usize,
    /// The position prefix (the top 32 bits of a ring position) at which to continue; `None` when the slot is
    /// done.
    pub next: Option<u64>,
}

impl Store {
    /// The GC watermark of `slot`.
    pub fn gc_watermark(&self, slot: Slot) -> GcWatermark {
        self.gc_watermarks.for_slot(slot)
    }

    /// Raises the GC watermarks of slots. On return they are durable and apply to every read. The timestamp
    /// of a phase never decreases, and never exceeds that of the preceding phase. If a slot's `hidden`
    /// timestamp advances, its Merkle tree will be rehashed.
    pub fn raise_gc_watermarks(&self, new_watermarks: &[(Slot, GcWatermark)]) -> Result<(), StorageError> {
        self.put_gc_watermarks(new_watermarks)?;
        self.sync()
    }

    /// Writes and applies the watermarks, without syncing.
    fn put_gc_watermarks(&self, new_watermarks: &[(Slot, GcWatermark)]) -> Result<(), StorageError> {
        let _meta_guard = self.meta_lock.lock();
        let mut batch = Batch::default();
        let Some((merged, slots_to_rehash)) = self.gc_watermarks.merged_with(new_watermarks, &mut batch)
        else {
            return Ok(());
        };
        self.tree.make_stale(&slots_to_rehash, batch, |batch| {
            self.write_meta(batch)?;
            self.gc_watermarks.install(merged);
            Ok(())
        })
    }

    /// Hides the rows of `record` if the key is dead at the GC watermark of its slot.
    pub(super) fn hide_if_dead(&self, key: KeyRef<'_>, record: Record) -> Record {
        // Fast path: most reads are of live keys, and need no watermark.
        if !record.may_be_dead() {
            return record;
        }
        let watermark = self.gc_watermarks.for_slot(key.slot());
        let visible_record = record.apply_gc_watermark(watermark.hidden);
        // For a dead key, `visible_record` is a *purge marker*: an empty record that counts as expired.
        // Return the marker until all replicas hide the key. An increment that reads the marker writes a new
        // register row as the base of its counter cell. Without that row, a replica that still sees the key's
        // tombstone would discard the counter cell.
        if visible_record.is_purge_marker()
            && record.is_dead_at(watermark.confirmed)
            && !record.must_be_superseded()
        {
            Record::ABSENT
        } else {
            visible_record
        }
    }

    /// Runs tombstone GC on about `keys_max` keys of `slot`, starting at the position prefix `from`, or at the
    /// beginning of the slot if `from` is `None`. Removes all rows of each key that is dead at the GC watermark.
    /// The obsolete elements of a large key are removed first, and its other rows then in one batch. Also removes
    /// the superseded counter and sibling cells of live keys. To continue, call it again with [`PurgeStep::next`]
    /// as `from`. May block; calls must not overlap.
    pub fn purge(&self, slot: Slot, from: Option<u64>, keys_max: usize) -> Result<PurgeStep, StorageError> {
        self.check_poison()?;
        let watermark = self.gc_watermarks.for_slot(slot).purgeable;
        let slot_range = PrefixRange::of_slot(slot);
        let from = from.map_or(slot_range.from, |from| from.max(slot_range.from));
        if watermark == Hlc::ZERO
            || from >= slot_range.end
            || from == slot_range.from && !self.purge_passes.lock().begin(slot, watermark)
        {
            return Ok(PurgeStep::default());
        }
        let visibility = self.visibility();
        let spec = ScanSpec {
            db: None,
            from,
            end: slot_range.end,
            detail: Detail::ElementTombstone(&visibility, watermark),
        };
        let mut step = PurgeStep::default();
        let (mut candidates, mut keys_to_compare) = (Vec::new(), Vec::new());
        step.next = scan::for_each_key(self.engine.as_ref(), spec, &|_, _| true, &mut |scanned_key| {
            step.keys_scanned = scanned_key.keys_scanned;
            if let Some((db, key, record)) = scanned_key.entry {
                let cell_counts = (scanned_key.sibling_cell_count, scanned_key.element_count);
                if has_purgeable_rows(&record, cell_counts, watermark) {
                    candidates.push((db, key.to_vec()));
                } else if record.may_have_unhidden_rows(watermark) {
                    keys_to_compare.push((db, key.to_vec()));
                }
            }
            scanned_key.keys_scanned < keys_max
        })?;
        for (db, name) in candidates {
            if self.purge_key(KeyRef::new(db, &name), watermark, &mut step)?.may_have_unhidden_rows {
                keys_to_compare.push((db, name));
            }
        }
        self.request_comparison(&keys_to_compare)?;
        self.purge_passes.lock().record(slot, watermark, &step);
        Ok(step)
    }

    /// Runs tombstone GC on `slots` in order, until about `keys_max` keys have been scanned. Each slot is
    /// paired with the position prefix at which to start. Returns one result for each slot that was
    /// processed. May block; calls must not overlap.
    ///
    /// # Errors
    /// The same as [`Store::purge`], if the first slot fails. If a later slot fails, the results of the
    /// earlier slots are returned instead of the error.
    pub fn purge_slots(
        &self,
        slots: &[(Slot, Option<u64>)],
        keys_max: usize,
    ) -> Result<Vec<PurgeStep>, StorageError> {
        let (mut steps, mut keys_scanned) = (Vec::new(), 0);
        for &(slot, from) in slots {
            if keys_scanned >= keys_max {
                break;
            }
            match self.purge(slot, from, keys_max - keys_scanned) {
                Ok(step) => {
                    keys_scanned += step.keys_scanned;
                    steps.push(step);
                }
                Err(error) if steps.is_empty() => return Err(error),
                Err(_) => break,
            }
        }
        Ok(steps)
    }

    /// Removes the purgeable rows of `key`, and returns the summary of the last batch.
    fn purge_key(
        &self,
        key: KeyRef<'_>,
        watermark: Hlc,
        step: &mut PurgeStep,
    ) -> Result<PurgeableRows, StorageError> {
        let rows_purged_before = step.rows_purged;
        let found = std::cell::Cell::new(PurgeableRows { has_more: true, ..PurgeableRows::default() });
        while found.get().has_more {
            let add_deletions = |batch: &mut Batch| {
                self.find_purgeable_rows(key, watermark, batch).map(|rows| found.set(rows))
            };
            let write = |batch: &mut Batch| match found.get().is_dead {
                true => self.write_and_drop_pages(key, batch, |batch| self.write_unsynced(batch)),
                false => self.write_unsynced(batch),
            };
            let removal_result = self.remove_rows(key, PASS_ATTEMPTS_MAX, add_deletions, write)?;
            step.keys_skipped += usize::from(removal_result.is_none());
            if removal_result != Some(true) {
                break;
            }
            step.rows_purged += found.get().row_count;
            step.keys_purged += usize::from(found.get().is_dead);
            if found.get().has_more && !self.purge_elements(key, watermark, step)? {
                step.keys_skipped += 1;
                break;
            }
        }
        if step.rows_purged > rows_purged_before {
            self.purge_pages(key, watermark)?;
        }
        Ok(found.get())
    }

    /// Removes the obsolete elements of a large collection in one pass, a batch at a time. Returns `false` if a hint or a
    /// concurrent commit has stopped it. An obsolete row never becomes live again, so one summary serves all batches.
    fn purge_elements(
        &self,
        key: KeyRef<'_>,
        watermark: Hlc,
        step: &mut PurgeStep,
    ) -> Result<bool, StorageError> {
        let (engine, mut key_prefix) = (self.engine.as_ref(), Vec::new());
        let record =
            LargeKeyReader::open(engine, key, Version::ZERO)?.read_summary(|_, _| false)?.into_record();
        put_key(&mut key_prefix, key);
        let [first, end] = [KIND_ELEMENT, KIND_REGISTER].map(|kind| [&key_prefix[..], &[kind]].concat());
        let mut next = Some(first);
        while let Some(start) = next.take() {
            let (mut row_count, mut last_deleted_cell) = (0, None);
            let add_deletions = |batch: &mut Batch| {
                engine.walk_range(Family::Rows, &start, Some(&end), &mut |row_key, value| {
                    let row = assemble_row(key, &decode_row_key(row_key)?, &decode_row_value(value)?);
                    // As in `find_purgeable_rows`, an element's older rows are removed together with its tombstone.
                    let is_older_row = last_deleted_cell == Some(row.cell);
                    if !is_older_row && row_count >= BATCH_ROWS_MAX {
                        next = Some(row_key.to_vec());
                        return Ok(Advance::Stop);
                    }
                    if is_older_row || row.version.hlc <= watermark && is_obsolete(&row, &record) {
                        delete_row(batch, row_key, &row);
                        (row_count, last_deleted_cell) = (row_count + 1, Some(row.cell));
                    }
                    Ok(Advance::Next)
                })
            };
            engine.wait_for_flush_backlog()?;
            if self
                .remove_rows(key, PASS_ATTEMPTS_MAX, add_deletions, |batch| self.write_unsynced(batch))?
                .is_none()
            {
                return Ok(false);
            }
            step.rows_purged += row_count;
        }
        Ok(true)
    }

    /// Makes the next incremental anti-entropy session compare `keys`. A replica that had already purged one of
    /// them has committed the same new rows, so the change indexes would not show that the replicas differ.
    fn request_comparison(&self, keys: &[(u8, Vec<u8>)]) -> Result<(), StorageError> {
        if keys.is_empty() {
            return Ok(());
        }
        let mut batch = Batch::default();
        let pending_marks = self.tree.begin_commit(&mut batch);
        for (db, name) in keys {
            self.change_index.log_local_change(KeyRef::new(*db, name), &mut batch);
        }
        self.write_unsynced(&mut batch).map(|()| drop(pending_marks.confirm_written()))
    }

    /// Adds to `batch` the deletion of the rows of `key` that are dead or superseded at `watermark`. Must not
    /// be called while a commit to the key is in flight.
    fn find_purgeable_rows(
        &self,
        key: KeyRef<'_>,
        watermark: Hlc,
        batch: &mut Batch,
    ) -> Result<PurgeableRows, StorageError> {
        let engine = self.engine.as_ref();
        let record =
            LargeKeyReader::open(engine, key, Version::ZERO)?.read_summary(|_, _| false)?.into_record();
        let (mut deleted_count, mut last_deleted_cell) = (0, None);
        let row_count = delete_rows(engine, key, batch, |row| {
            // Remove an element's older rows together with its tombstone, or the element would be
            // resurrected.
            let is_older_row_of_deleted_element =
                matches!(row.cell, Cell::Element { .. }) && last_deleted_cell == Some(row.cell);
            let should_delete = is_older_row_of_deleted_element
                || deleted_count < BATCH_ROWS_MAX
                    && row.version.hlc <= watermark
                    && is_obsolete(row, &record);
            (deleted_count, last_deleted_cell) =
                (deleted_count + usize::from(should_delete), should_delete.then_some(row.cell));
            should_delete
        })?;
        let has_more = deleted_count >= BATCH_ROWS_MAX;
        let may_have_unhidden_rows = record.may_have_unhidden_rows(watermark);
        if has_more || !record.has_hidden_rows(watermark) {
            return Ok(PurgeableRows { is_dead: false, has_more, row_count, may_have_unhidden_rows });
        }
        let row_count = if record.is_dead_at(watermark) {
            batch.clear();
            delete_rows(engine, key, batch, |row| row.version.hlc <= watermark)?
        } else {
            // A recreated key keeps its elements. Its obsolete rows are already in the batch.
            let is_hidden =
                |row: &Row<'_>| row.version.hlc <= watermark && !matches!(row.cell, Cell::Element { .. });
            row_count + delete_rows(engine, key, batch, |row| is_hidden(row) && !is_obsolete(row, &record))?
        };
        Ok(PurgeableRows { is_dead: true, has_more, row_count, may_have_unhidden_rows })
    }
}

/// A summary of the rows of one key that tombstone GC can remove.
#[derive(Clone, Copy, Debug, Default)]
struct PurgeableRows {
    /// Whether the key is dead, or was dead before it was recreated.
    is_dead: bool,
    /// Whether the batch is full, so that more removable rows may remain.
    has_more: bool,
    row_count: usize,
    /// See [`Record::may_have_unhidden_rows`].
    may_have_unhidden_rows: bool,
}

/// Whether the key of `record` has rows for tombstone GC to remove. `sibling_cell_count` and `element_count`
/// are the numbers of such cells on disk, including superseded ones that `record` omits.
fn has_purgeable_rows(
    record: &Record,
    (sibling_cell_count, element_count): (usize, usize),
    watermark: Hlc,
) -> bool {
    let base = record.base();
    let retained_count = record.elements().map_or(0, |elements| elements.rows().count());
    if element_count > retained_count
        || record.elements().is_some_and(|elements| elements.has_tombstones_up_to(watermark))
    {
        return true;
    }
    record.has_hidden_rows(watermark)
        || sibling_cell_count > record.sibling_cell_count()
        || record.counters().any(|cell| cell.base < base && cell.version.hlc <= watermark)
}

/// Whether `row` is obsolete, given the key's `record`. Three kinds of row are obsolete: a counter cell that
/// is based on an older register, a sibling cell that the key's other cells have made redundant, and an
/// element that is deleted, trimmed or older than the register.
///
/// It is safe to remove a counter or sibling cell even though its actor may write to that cell again. The new
/// row then gets a version above any GC watermark, and is derived from the cells that superseded the removed
/// cell.
fn is_obsolete(row: &Row<'_>, record: &Record) -> bool {
    match (row.cell, row.body) {
        (Cell::Counter { .. }, Body::Counter { base, .. }) => base < record.base(),
        (Cell::Siblings { actor }, _) => !record.has_sibling_cell_of(actor),
        // An element's tombstone is obsolete too. The caller removes only rows up to the GC watermark, so no
        // replica still has an older row that the tombstone must suppress. The tombstone of the expiry stays,
        // because it also overrides the expiry in the register.
        (Cell::Element { id }, body) => {
            let is_trimmed = |elements: &Elements| elements.is_trimmed(id, row.version, body.bytes());
            row.version <= record.base()
                || body == Body::Tombstone && id != ElementId::EXPIRY
                || record.elements().is_some_and(is_trimmed)
        }
        _ => false,
    }
}
