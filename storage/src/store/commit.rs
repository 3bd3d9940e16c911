//! The commit path: rows are written to the engine in one batch, then applied to the row cache.

use std::sync::atomic::{Ordering, fence};

use super::Store;
use crate::batch::{Batch, StagedRow};
use crate::cache;
use crate::changes::KeyChange;
use crate::encode::{assemble_row, decode_row_key, decode_row_value};
use crate::error::StorageError;
use crate::key::{KeyRef, REPEATED_NAME_BYTES_MAX, repeated_name_bytes};
use crate::options::FsyncPolicy;
use crate::row::{Cell, Row, is_same_process};

impl Store {
    /// Writes the rows of `batch` atomically, without any read, and clears the batch.
    ///
    /// On return, the operating system has the rows (they are on stable storage under
    /// [`FsyncPolicy::Always`]), and every read sees them. Several threads may commit concurrently.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`] if this write or an earlier one failed. It is then unknown whether the rows
    /// are stored, and none may be acknowledged. [`StorageError::Full`] if the disk is full; no row is
    /// stored.
    pub fn commit(&self, batch: &mut Batch) -> Result<(), StorageError> {
        let result = self.write(batch);
        if let Err(StorageError::Full { .. }) = result {
            self.retain_rejected_rows(batch);
        }
        batch.clear();
        result
    }

    /// Like [`Store::commit`], for bulk writes from a thread that may block. First waits for any flush
    /// backlog, so that other threads' commits do not stall. Only one thread at a time should call it.
    pub fn commit_with_backpressure(&self, batch: &mut Batch) -> Result<(), StorageError> {
        // The commit will hit the same error and report it.
        let _ = self.engine.wait_for_flush_backlog();
        self.commit(batch)
    }

    /// Adds `rows` to `batch`, and commits the batch whenever their key names would exceed
    /// [`REPEATED_NAME_BYTES_MAX`]. The caller commits the rest. For repairs, whose rows need not be stored
    /// atomically. May block.
    ///
    /// # Errors
    /// As [`Store::commit`]. Earlier rows may be stored.
    pub fn push_in_batches<'a>(
        &self,
        batch: &mut Batch,
        rows: impl IntoIterator<Item = Row<'a>>,
    ) -> Result<(), StorageError> {
        let mut repeated_bytes = 0;
        for row in rows {
            let bytes = repeated_name_bytes(row.key.key, 1);
            if repeated_bytes + bytes > REPEATED_NAME_BYTES_MAX {
                self.commit_with_backpressure(batch)?;
                repeated_bytes = 0;
            }
            repeated_bytes += bytes;
            batch.push(&row);
        }
        Ok(())
    }

    /// Retains the rows that a full disk rejected if they belong to cells that only this node writes. Other
    /// replicas may have these rows. This node derives a cell's next row from its local state, so the next
    /// row would undo the rejected one. The rejected row is therefore written first, once space is available.
    /// (If writes never resume, the store is reopened by a new process, which is a different actor.)
    fn retain_rejected_rows(&self, batch: &mut Batch) {
        let (mut rejected, own_actor) = (self.rejected_rows.lock(), batch.actor());
        let (_, chunks) = batch.staged(cache::PREFETCH_KEYS_MAX);
        for staged in chunks.flatten() {
            if let Some(ParsedRow { key, row, .. }) = parse(&staged)
                && let Cell::Counter { actor } | Cell::Siblings { actor } = row.cell
                && own_actor.is_some_and(|own_actor| is_same_process(actor, own_actor))
            {
                rejected.push(&Row { key: KeyRef::new(key.db, key.key), ..row });
            }
        }
    }

    /// Whether this node may write its own counter or sibling cells. It may not while the store is poisoned,
    /// or while a row of such a cell, rejected by a full disk, is still unwritten. Reads do not return that
    /// row, other replicas may have it, and the cell's next row must descend from it.
    pub fn accepts_own_cells(&self) -> bool {
        self.poison.get().is_none() && !self.has_rejected_rows()
    }

    pub(super) fn has_rejected_rows(&self) -> bool {
        !self.rejected_rows.lock().is_empty()
    }

    /// Writes the rows that were rejected by a full disk.
    pub(super) fn write_rejected_rows(&self) -> Result<(), StorageError> {
        let mut rejected = self.rejected_rows.lock();
        self.write(&mut rejected)?;
        rejected.clear();
        Ok(())
    }

    fn write(&self, batch: &mut Batch) -> Result<(), StorageError> {
        self.check_poison()?;
        if batch.is_empty() {
            return Ok(());
        }
        if batch.hints().is_empty() && batch.repair_marks().is_empty() {
            return self.write_with_clock_mark(batch);
        }
        let _hint_guard = self.hints.commit_guard();
        self.write_with_clock_mark(batch)?;
        self.hints.record_stored(batch.hints());
        self.hints.record_repair_marks(batch.repair_marks());
        self.hints.record_dropped(batch.hints_dropped());
        Ok(())
    }

    /// Writes `batch`, after raising the clock mark if necessary.
    fn write_with_clock_mark(&self, batch: &mut Batch) -> Result<(), StorageError> {
        if batch.newest() > self.clock_mark() {
            self.raise_clock_mark(batch.newest())?;
        }
        self.write_rows(batch)
    }

    fn write_rows(&self, batch: &mut Batch) -> Result<(), StorageError> {
        batch.begin_in_cache(&self.cache);
        let pending_marks = self.tree.begin(batch);
        if self.space.record_write(batch.bytes()) {
            self.space.update(self.engine.space(), None);
        }
        let sync = self.fsync == FsyncPolicy::Always;
        // Syncing the batch also syncs the parts written before it. Each part waits for the flush backlog, so
        // that other threads' commits do not stall.
        let mut written = batch.parts().try_for_each(|part| {
            self.engine.wait_for_flush_backlog()?;
            self.engine.write(&part, false)?;
            self.commits.fetch_add(1, Ordering::Relaxed);
            Ok(())
        });
        written = written.and_then(|()| self.engine.write(batch.encoded(), sync));
        if let Err(StorageError::Full { .. }) = written {
            batch.abandon(&self.cache);
        }
        written.map_err(|error| self.handle_write_error(&error))?;
        let _in_flight = pending_marks.confirm_written();
        self.commits.fetch_add(1, Ordering::Relaxed);
        self.rows_committed.fetch_add(batch.len() as u64, Ordering::Relaxed);
        self.finish(batch);
        Ok(())
    }

    /// Applies the written rows of `batch` to the row cache and the key counts.
    fn finish(&self, batch: &mut Batch) {
        self.newest.fetch_max(batch.newest().0, Ordering::SeqCst);
        let visibility = self.visibility();
        let mut transitions = Vec::new();
        let (scratch, chunks) = batch.staged(cache::PREFETCH_KEYS_MAX);
        for chunk in chunks {
            self.cache.prefetch(chunk.clone().map(|staged| staged.hash));
            for staged in chunk {
                let Some(ParsedRow { key, row, is_in_parts }) = parse(&staged) else { continue };
                if matches!(row.cell, Cell::Register | Cell::Patch) {
                    self.bounds.record_write(staged.hash, row.version.hlc);
                }
                let transition = if is_in_parts {
                    self.cache.finish_long_string(
                        staged.hash,
                        staged.ticket,
                        &row,
                        visibility.flush_version(key.db),
                    )
                } else {
                    self.cache.finish(staged.hash, staged.ticket, &row, &visibility, scratch)
                };
                transitions.extend(transition.map(|transition| (key.slot(), key.db, transition)));
            }
        }
        // After this fence, a caller that checks for RMWs sees every RMW that missed these rows (see
        // `TimestampBounds::begin_rmw`). Likewise, a poller of the change log is either notified or sees the
        // rows.
        fence(Ordering::SeqCst);
        let (_, chunks) = batch.staged(cache::PREFETCH_KEYS_MAX);
        self.changes.add(chunks.flatten().filter_map(|staged| {
            let ParsedRow { key, row, .. } = parse(&staged)?;
            Some(KeyChange { db: key.db, key: key.key.to_vec(), version: row.version })
        }));
        self.key_counts.apply(&transitions, &visibility.flush_versions);
    }
}

/// A decoded staged row.
struct ParsedRow<'a> {
    /// Only the top 32 bits of this key's ring position are set.
    key: KeyRef<'a>,
    row: Row<'a>,
    /// Whether the value is stored separately, in parts.
    is_in_parts: bool,
}

/// Always `Some`, because the batch encoded the row itself.
fn parse<'a>(staged: &StagedRow<'a>) -> Option<ParsedRow<'a>> {
    let (decoded_key, value) = (decode_row_key(staged.key).ok()?, decode_row_value(staged.value).ok()?);
    let key = KeyRef::at(decoded_key.db, decoded_key.key, u64::from(decoded_key.prefix) << 32);
    Some(ParsedRow { key, row: assemble_row(key, &decoded_key, &value), is_in_parts: value.parts_bytes > 0 })
}
