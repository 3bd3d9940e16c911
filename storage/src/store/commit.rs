//! The commit path: rows are written to the engine in one batch, then applied to the row cache.

use std::sync::atomic::{Ordering, fence};

use super::Store;
use super::paged::PagedRows;
use crate::batch::{Batch, ParsedRow};
use crate::cache;
use crate::changes::KeyChange;
use crate::error::StorageError;
use crate::family::Family;
use crate::key::{KeyRef, REPEATED_NAME_BYTES_MAX, repeated_name_bytes};
use crate::options::FsyncPolicy;
use crate::row::{Cell, Row, is_same_process};

impl Store {
    /// Writes the rows of `batch` atomically, without reading from the engine, and clears the batch.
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

    /// Like [`Store::commit`], but for bulk writes from a thread that may block. If flushes or compactions
    /// are behind, it first waits for them, so that the bulk write does not make the
    /// engine stall other threads' commits. Only one thread at a time should call it.
    pub fn commit_with_backpressure(&self, batch: &mut Batch) -> Result<(), StorageError> {
        self.engine.throttle_writes(Family::Rows);
        // Ignore an error here: the commit below will hit the same error and report it.
        let _ = self.engine.wait_for_flush_backlog();
        self.commit(batch)
    }

    /// Like [`Store::prefetch`], for keys that are about to be written.
    pub fn prefetch_for_write(&self, hashes: impl Iterator<Item = u64> + Clone) {
        self.timestamp_bounds.prefetch(hashes.clone());
        self.cache.prefetch(hashes);
    }

    /// Adds `rows` to `batch`. Every row stores a copy of its key's name, so the batch is committed whenever
    /// these copies would exceed [`REPEATED_NAME_BYTES_MAX`]. The caller must commit the rows that remain in
    /// the batch. This is meant for repairs, whose rows need not be stored atomically. May block.
    ///
    /// # Errors
    /// The same as [`Store::commit`]. After an error, some of `rows` may have been stored.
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

    /// Called when `batch` was rejected because the disk is full. Keeps in memory the rows of the batch that
    /// belong to this node's *own cells*: the counter and sibling cells that only this node writes. The store
    /// writes these rows before any others once space is available.
    ///
    /// Other replicas may have stored such a row. This node derives a cell's next row from its local state,
    /// so if the rejected row were discarded, the next row would undo that write on the other replicas. A
    /// restart loses the retained rows, which is harmless: the new process is a different actor, with
    /// different cells.
    fn retain_rejected_rows(&self, batch: &mut Batch) {
        let (mut rejected_rows, own_actor) = (self.rejected_rows.lock(), batch.actor());
        let (_, chunks) = batch.staged(cache::PREFETCH_KEYS_MAX);
        for staged_row in chunks.flatten() {
            if let Some(ParsedRow { row, .. }) = staged_row.parse()
                && let Cell::Counter { actor } | Cell::Siblings { actor } = row.cell
                && own_actor.is_some_and(|own_actor| is_same_process(actor, own_actor))
            {
                rejected_rows.push(&Row { key: KeyRef::new(row.key.db, row.key.key), ..row });
            }
        }
    }

    /// Whether this node may write its own counter or sibling cells. Returns `false` after an I/O error has
    /// *poisoned* the store, which then rejects all writes. Also returns `false` if a row of such a cell was
    /// rejected because the disk was full, and is still unwritten. Other replicas may have the rejected row,
    /// so the cell's next row must be derived from it. That is not possible until local reads return the
    /// rejected row.
    pub fn can_store_own_cells(&self) -> bool {
        self.poison_reason.get().is_none() && !self.has_rejected_rows()
    }

    pub(super) fn has_rejected_rows(&self) -> bool {
        !self.rejected_rows.lock().is_empty()
    }

    /// Writes the rows that were rejected because the disk was full.
    pub(super) fn write_rejected_rows(&self) -> Result<(), StorageError> {
        let mut rejected_rows = self.rejected_rows.lock();
        self.write(&mut rejected_rows)?;
        rejected_rows.clear();
        Ok(())
    }

    fn write(&self, batch: &mut Batch) -> Result<(), StorageError> {
        self.check_poison()?;
        if batch.is_empty() {
            return Ok(());
        }
        if batch.hints().is_empty() && batch.repair_marks().is_empty() {
            return self.write_with_clock_ceiling(batch);
        }
        let _hint_guard = self.hints.commit_guard();
        self.write_with_clock_ceiling(batch)?;
        self.hints.record_stored(batch.hints());
        self.hints.record_repair_marks(batch.repair_marks());
        self.hints.record_dropped(batch.hints_dropped());
        Ok(())
    }

    /// Writes `batch`. If the timestamp of one of its rows exceeds the clock ceiling (the persisted upper
    /// bound on all row timestamps), raises the ceiling first.
    fn write_with_clock_ceiling(&self, batch: &mut Batch) -> Result<(), StorageError> {
        if batch.newest_timestamp() > self.clock_ceiling() {
            self.raise_clock_ceiling(batch.newest_timestamp())?;
        }
        self.write_rows(batch)
    }

    fn write_rows(&self, batch: &mut Batch) -> Result<(), StorageError> {
        batch.begin_in_cache(&self.cache);
        let paged_rows = self.begin_paged_commits(batch);
        let pending_dirty_marks = self.tree.begin_commit(batch);
        self.change_index.log_rows(batch);
        if self.space.record_write(batch.bytes()) {
            self.space.update(self.engine.disk_space(), None);
        }
        let should_sync = self.fsync == FsyncPolicy::Always;
        // A string of more than 1 MiB is split into *parts*, which are written one by one before the batch,
        // so syncing the batch also syncs them. Before each part, wait for any backlog of memtable flushes,
        // so that the engine does not stall other threads' commits.
        let mut write_result = batch.part_batches().try_for_each(|part| {
            self.engine.wait_for_flush_backlog()?;
            self.engine.write(&part, false)?;
            self.commits.fetch_add(1, Ordering::Relaxed);
            Ok(())
        });
        write_result = write_result.and_then(|()| self.engine.write(batch.encoded(), should_sync));
        if let Err(StorageError::Full { .. }) = write_result {
            batch.abandon_in_cache(&self.cache);
        }
        if write_result.is_err() {
            self.abandon_paged_commits(&paged_rows);
        }
        write_result.map_err(|error| self.handle_write_error(&error))?;
        let _in_flight_guard = pending_dirty_marks.confirm_written();
        self.commits.fetch_add(1, Ordering::Relaxed);
        self.rows_committed.fetch_add(batch.len() as u64, Ordering::Relaxed);
        self.apply_to_memory(batch, paged_rows);
        Ok(())
    }

    /// Applies the written rows of `batch` to the row cache, the paged collections and the key counts.
    fn apply_to_memory(&self, batch: &mut Batch, mut paged_rows: PagedRows) {
        if batch.has_expiring_field {
            self.has_seen_expiring_fields.store(true, Ordering::Relaxed);
        }
        self.newest.fetch_max(batch.newest_timestamp().0, Ordering::SeqCst);
        let visibility = self.visibility();
        let mut expiry_transitions = self.finish_paged_commits(&mut paged_rows, &visibility);
        let (mut paged_indexes, mut indexes) = (paged_rows.indexes.into_iter().peekable(), 0..);
        let mut committer = self.cache.committer();
        committer.adds_keys = batch.fills_cache;
        let (scratch, chunks) = batch.staged(cache::PREFETCH_KEYS_MAX);
        for chunk in chunks {
            self.prefetch_for_write(chunk.clone().map(|staged_row| staged_row.hash));
            for (staged_row, index) in chunk.zip(&mut indexes) {
                let Some(ParsedRow { row, is_in_parts }) = staged_row.parse() else {
                    continue;
                };
                if matches!(row.cell, Cell::Register | Cell::Patch) {
                    self.timestamp_bounds.record_write(staged_row.hash, row.version.hlc);
                }
                let expiry_transition = if paged_indexes.next_if_eq(&index).is_some() {
                    committer.finish_uncached(staged_row.hash, &row);
                    None
                } else if is_in_parts {
                    committer.finish_long_string(
                        staged_row.hash,
                        staged_row.lease,
                        &row,
                        visibility.flush_version(row.key.db),
                    )
                } else {
                    committer.finish(staged_row.hash, staged_row.lease, &row, &visibility, scratch)
                };
                if let Some(previous) = expiry_transition.and_then(|transition| transition.before) {
                    self.expiry_log.record_write(row.key, row.version, previous);
                }
                expiry_transitions
                    .extend(expiry_transition.map(|transition| (row.key.slot(), row.key.db, transition)));
            }
        }
        drop(committer);
        // This memory fence gives two guarantees. First, if a concurrent read-modify-write has read its key
        // without seeing these rows, the caller of this commit detects that when it later calls
        // `may_have_newer_rmw` (see `TimestampBounds::begin_rmw`). Second, if another thread starts to poll
        // the change log (the list of recently changed keys) at this moment, either the code below adds the
        // rows to the log, or that thread's reads see the rows.
        fence(Ordering::SeqCst);
        let (_, chunks) = batch.staged(cache::PREFETCH_KEYS_MAX);
        self.changes.add(chunks.flatten().filter_map(|staged_row| {
            let Row { key, version, .. } = staged_row.parse()?.row;
            Some(KeyChange { db: key.db, key: key.key.to_vec(), version })
        }));
        self.key_counts.apply(&expiry_transitions, &visibility.flush_versions);
    }
}
