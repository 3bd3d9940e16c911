//! Commits: rows go to the engine in one batch, then into the row cache.

use std::sync::atomic::{Ordering, fence};

use super::Store;
use crate::batch::{Batch, StagedRow};
use crate::cache;
use crate::changes::Change;
use crate::encode::{decode_row_key, decode_row_value, row_of};
use crate::error::StorageError;
use crate::key::{KeyRef, REPEATED_NAME_BYTES_MAX, repeated_name_bytes};
use crate::options::FsyncPolicy;
use crate::row::{Cell, Row, is_same_process};

impl Store {
    /// Writes the rows of `batch`, all or none, without reading anything, and clears it.
    ///
    /// On return the rows are in the operating system's hands (on stable storage under [`FsyncPolicy::Always`]) and
    /// every read sees them. Several threads may commit at once.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`] when the write failed, or one before it. Whether the rows are stored is then
    /// unknown; nothing of them may be acknowledged. [`StorageError::Full`] if there was no room for them: none is stored.
    pub fn commit(&self, batch: &mut Batch) -> Result<(), StorageError> {
        let result = self.write(batch);
        if let Err(StorageError::Full { .. }) = result {
            self.keep_refused(batch);
        }
        batch.clear();
        result
    }

    /// As [`Store::commit`], for much at once and by a thread that may wait: waits first while much waits to be flushed, so that
    /// the commits of others need not. One thread at a time should do so.
    pub fn commit_patiently(&self, batch: &mut Batch) -> Result<(), StorageError> {
        // The commit meets the same error, and says so.
        let _ = self.engine.make_room();
        self.commit(batch)
    }

    /// Adds `rows` to `batch`, and commits the batch whenever their key names would exceed [`REPEATED_NAME_BYTES_MAX`].
    /// The caller commits the rest. For repairs, whose rows need not be stored atomically. May block.
    ///
    /// # Errors
    /// As [`Store::commit`]. Earlier rows may be stored.
    pub fn push_in_parts<'a>(
        &self,
        batch: &mut Batch,
        rows: impl IntoIterator<Item = Row<'a>>,
    ) -> Result<(), StorageError> {
        let mut repeated_bytes = 0;
        for row in rows {
            let bytes = repeated_name_bytes(row.key.key, 1);
            if repeated_bytes + bytes > REPEATED_NAME_BYTES_MAX {
                self.commit_patiently(batch)?;
                repeated_bytes = 0;
            }
            repeated_bytes += bytes;
            batch.push(&row);
        }
        Ok(())
    }

    /// Others may have what this node could not store of the cells that only it writes. Its next row of such a cell goes on
    /// from what it holds itself, and would undo the one refused: so that is stored once there is room, before any other. (A
    /// store that stays shut is opened again by a process that is another actor.)
    fn keep_refused(&self, batch: &mut Batch) {
        let (mut refused, own) = (self.refused.lock(), batch.actor());
        let (_, chunks) = batch.staged(cache::TOUCHED_MAX);
        for staged in chunks.flatten() {
            if let Some(Parsed { key, row, .. }) = parse(&staged)
                && let Cell::Counter { actor } | Cell::Siblings { actor } = row.cell
                && own.is_some_and(|own| is_same_process(actor, own))
            {
                refused.push(&Row { key: KeyRef::new(key.db, key.key), ..row });
            }
        }
    }

    /// Whether this node may write its own counter or sibling cells. It may not while the store is poisoned, or while
    /// such a row that a full disk rejected is still unwritten: reads do not return that row, other replicas may have
    /// it, and the cell's next row must descend from it.
    pub fn accepts_own_cells(&self) -> bool {
        self.poison.get().is_none() && !self.has_refused_rows()
    }

    pub(super) fn has_refused_rows(&self) -> bool {
        !self.refused.lock().is_empty()
    }

    /// Writes what there was no room for.
    pub(super) fn write_refused(&self) -> Result<(), StorageError> {
        let mut refused = self.refused.lock();
        self.write(&mut refused)?;
        refused.clear();
        Ok(())
    }

    fn write(&self, batch: &mut Batch) -> Result<(), StorageError> {
        self.check_poison()?;
        if batch.is_empty() {
            return Ok(());
        }
        if batch.hints().is_empty() && batch.marks().is_empty() {
            return self.write_marked(batch);
        }
        let _noted = self.hints.commit();
        self.write_marked(batch)?;
        self.hints.note_kept(batch.hints());
        self.hints.note_marked(batch.marks());
        self.hints.note_dropped(batch.hints_dropped());
        Ok(())
    }

    /// Writes `batch`, and the clock mark before it if it must be raised.
    fn write_marked(&self, batch: &mut Batch) -> Result<(), StorageError> {
        if batch.newest() > self.clock_mark() {
            self.raise_clock_mark(batch.newest())?;
        }
        self.write_rows(batch)
    }

    fn write_rows(&self, batch: &mut Batch) -> Result<(), StorageError> {
        batch.begin(&self.cache);
        let marking = self.tree.begin(batch);
        if self.room.spend(batch.bytes()) {
            self.room.look(self.engine.space(), None);
        }
        let sync = self.fsync == FsyncPolicy::Always;
        // A sync of the batch is one of all that was written before it. Each part waits for room, so that the commits of others
        // need not.
        let mut written = batch.parts().try_for_each(|part| {
            self.engine.make_room()?;
            self.engine.write(&part, false)?;
            self.commits.fetch_add(1, Ordering::Relaxed);
            Ok(())
        });
        written = written.and_then(|()| self.engine.write(batch.encoded(), sync));
        if let Err(StorageError::Full { .. }) = written {
            batch.abandon(&self.cache);
        }
        written.map_err(|error| self.fail(&error))?;
        let _under_way = marking.written();
        self.commits.fetch_add(1, Ordering::Relaxed);
        self.rows_committed.fetch_add(batch.len() as u64, Ordering::Relaxed);
        self.finish(batch);
        Ok(())
    }

    /// Takes the rows of `batch`, which are written, into the row cache and the census.
    fn finish(&self, batch: &mut Batch) {
        self.newest.fetch_max(batch.newest().0, Ordering::SeqCst);
        let counted = self.counted();
        let mut changes = Vec::new();
        let (scratch, chunks) = batch.staged(cache::TOUCHED_MAX);
        for chunk in chunks {
            self.cache.touch(chunk.clone().map(|staged| staged.hash));
            for staged in chunk {
                let Some(Parsed { key, row, is_in_parts }) = parse(&staged) else { continue };
                if matches!(row.cell, Cell::Register | Cell::Patch) {
                    self.latest.raise(staged.hash, row.version.hlc);
                }
                let change = if is_in_parts {
                    self.cache.finish_long(staged.hash, staged.begun, &row, counted.horizon(key.db))
                } else {
                    self.cache.finish(staged.hash, staged.begun, &row, &counted, scratch)
                };
                changes.extend(change.map(|change| (key.slot(), key.db, change)));
            }
        }
        // Who asks now whether a change has not seen these rows sees every change that has not: see `Latest::begin_change`. And who has
        // asked for changes is told, or sees the rows.
        fence(Ordering::SeqCst);
        let (_, chunks) = batch.staged(cache::TOUCHED_MAX);
        self.changes.add(chunks.flatten().filter_map(|staged| {
            let Parsed { key, row, .. } = parse(&staged)?;
            Some(Change { db: key.db, key: key.key.to_vec(), version: row.version })
        }));
        self.census.apply(&changes, &counted.horizons);
    }
}

/// A row that was staged.
struct Parsed<'a> {
    /// Only the prefix of its position is known.
    key: KeyRef<'a>,
    row: Row<'a>,
    /// Its value is in rows of their own.
    is_in_parts: bool,
}

/// Always `Some`: the batch has encoded it itself.
fn parse<'a>(staged: &StagedRow<'a>) -> Option<Parsed<'a>> {
    let (parts, value) = (decode_row_key(staged.key).ok()?, decode_row_value(staged.value).ok()?);
    let key = KeyRef::at(parts.db, parts.key, u64::from(parts.prefix) << 32);
    Some(Parsed { key, row: row_of(key, &parts, &value), is_in_parts: value.in_parts > 0 })
}
