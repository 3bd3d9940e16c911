//! Moves a transaction's writes to spill files, if many of them together take too much memory although each is too
//! small to be a [bulk write](super::bulk).
//!
//! The written elements become chunks, which are committed like those of a bulk write. The key's current record, which
//! holds the same elements, is paged from another file.

use gyre_storage::{ChunkFile, Elements, Record, SharedSpillFile, SpilledBlocks, StorageError, Version};

use super::bulk::BulkWrites;
use super::evaluation_cache::{StateId, state_id};
use super::{Entry, WriteSet};
use crate::key::KeyBuf;

/// A collection that is not paged is spilled only if it is at most this many times as large as the rows that were
/// written to it. The cost of spilling is then proportional to those rows.
const COLLECTION_TO_ROWS_RATIO_MAX: usize = 16;

/// The spilling of one key. [`WriteSet::plan_spills`] creates it, a disk thread [runs](SpillTask::run) it, and
/// [`WriteSet::finish_spill`] installs its result.
#[derive(Debug)]
pub struct SpillTask {
    key: KeyBuf,
    /// The [state](Entry::state) of the key when the spill was planned.
    state: (StateId, Version),
    current: Record,
    spills_current: bool,
    /// The rows that the transaction has written, unless they stay in memory.
    written_rows: Option<Record>,
    has_earlier_chunks: bool,
    /// The elements that have been moved out of `written_rows`.
    chunks: Option<SpilledBlocks>,
}

impl SpillTask {
    /// Writes to the files. May block, and must be called within [`with_page_reads`](gyre_storage::with_page_reads).
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn run(
        &mut self,
        page_file: &SharedSpillFile,
        chunk_file: &mut ChunkFile,
    ) -> Result<(), StorageError> {
        if self.spills_current {
            self.current = self.current.spill(page_file)?;
        }
        if let Some(rows) = &mut self.written_rows {
            let chunks;
            (*rows, chunks) =
                chunk_file.split_off_elements(self.key.key(), rows, !self.has_earlier_chunks)?;
            self.chunks = Some(chunks);
        }
        Ok(())
    }

    /// Whether the transaction is committed as a bulk write because of this spill.
    pub fn has_chunks(&self) -> bool {
        self.written_rows.is_some()
    }
}

impl Entry {
    /// A value that changes with every write of the key.
    fn state(&self) -> (StateId, Version) {
        (state_id(&self.current), self.written_rows.newest_version())
    }

    fn plan_spill(&self, bytes_min: usize) -> Option<SpillTask> {
        let row_bytes = self.written_rows.spillable_bytes();
        // A replica evaluates the commands on a remote key, and needs the rows for that.
        if row_bytes + self.copied_page_bytes < bytes_min.max(1) || self.remote_budget_bytes.is_some() {
            return None;
        }
        let total_row_bytes = row_bytes + self.bulk.as_deref().map_or(0, BulkWrites::bytes);
        Some(SpillTask {
            key: self.key.clone(),
            state: self.state(),
            current: self.current.clone(),
            spills_current: self.current.spillable_bytes() / COLLECTION_TO_ROWS_RATIO_MAX <= total_row_bytes,
            written_rows: (row_bytes >= bytes_min.max(1)).then(|| self.written_rows.clone()),
            has_earlier_chunks: self.bulk.is_some(),
            chunks: None,
        })
    }
}

impl WriteSet {
    /// The spills of all keys whose writes take at least `bytes_min` bytes of memory.
    pub fn plan_spills(&self, bytes_min: usize) -> Vec<SpillTask> {
        self.entries.iter().filter_map(|entry| entry.plan_spill(bytes_min)).collect()
    }

    /// Frees the memory of the writes that `spill` has moved to files, unless its key has been written since it was
    /// planned. The spill must have run, and no other spill may have been finished meanwhile.
    pub fn finish_spill(&mut self, spill: SpillTask) {
        let entry = self.entry_mut(spill.key.key());
        if entry.state() != spill.state || entry.remote_budget_bytes.is_some() {
            return;
        }
        let (page_bytes, old_row_bytes) =
            (std::mem::take(&mut entry.copied_page_bytes), entry.written_rows.bytes());
        if let Some(rows) = spill.written_rows {
            let oldest_timestamp = entry.written_rows.elements().map(Elements::oldest_timestamp);
            let (chunks, oldest_timestamp) =
                spill.chunks.zip(oldest_timestamp).expect("elements were spilled");
            entry.add_chunks(chunks, oldest_timestamp);
            entry.written_rows = rows;
        }
        let moved_row_bytes = old_row_bytes.saturating_sub(entry.written_rows.bytes());
        let resident_bytes =
            if spill.current.is_paged() { spill.current.modified_page_bytes() } else { usize::MAX };
        entry.current = spill.current;
        self.written_bytes = entry.written_rows.bytes() + self.written_bytes - old_row_bytes;
        // What the current record still holds in memory stays charged, but is no reason for another spill.
        self.copied_page_bytes += resident_bytes.min(page_bytes + moved_row_bytes);
        self.copied_page_bytes -= page_bytes;
    }
}

#[cfg(test)]
mod tests {
    use gyre_storage::{ElementKind, KeyRef, SpillSpace, with_page_reads};

    use super::super::tests::{NOW, run};
    use super::*;
    use crate::rmw::{Rmw, put_command};

    fn add_members(write_set: &mut WriteSet, members: std::ops::Range<u32>) {
        let (mut commands, members) = (Vec::new(), Vec::from_iter(members.map(u32::to_le_bytes)));
        put_command(&mut commands, b"sadd", members.iter().map(|member| &member[..]));
        with_page_reads(|| run(write_set, b"k", &Rmw::Collection { commands: &commands })).unwrap().unwrap();
    }

    fn run_spill(write_set: &WriteSet) -> SpillTask {
        let (mut spill, space) = (write_set.plan_spills(1_000).remove(0), &SpillSpace::default());
        spill.run(&SharedSpillFile::create(space).unwrap(), &mut ChunkFile::create(space).unwrap()).unwrap();
        spill
    }

    fn write_set_with_members() -> WriteSet {
        let mut write_set = WriteSet::default();
        write_set.add_to_read_set(KeyRef::new(0, b"k"), Record::ABSENT);
        add_members(&mut write_set, 0..500);
        write_set
    }

    #[test]
    fn spilled_writes_take_little_memory_but_stay_visible_and_are_committed() {
        let mut write_set = write_set_with_members();
        let oldest_version = write_set.get(KeyRef::new(0, b"k")).unwrap().newest_version();
        for members in [400..1_000, 900..1_500] {
            add_members(&mut write_set, members);
            write_set.finish_spill(run_spill(&write_set));
            assert!(write_set.memory_bytes() < 5_000 && write_set.plan_spills(1_000).is_empty());
        }
        let current = write_set.get(KeyRef::new(0, b"k")).unwrap().clone();
        assert!(current.is_paged() && current.elements().unwrap().len(ElementKind::Set) == 1_500);
        let part = write_set.take_parts(&(NOW..=NOW)).remove(0);
        assert_eq!((part.unstaged_chunk_count(), part.rows.newest_version()), (2, current.newest_version()));
        assert!(part.oldest_version() <= oldest_version);
    }

    #[test]
    fn a_spill_is_discarded_if_its_key_is_written_while_it_runs() {
        let mut write_set = write_set_with_members();
        let spill = run_spill(&write_set);
        add_members(&mut write_set, 500..501);
        write_set.finish_spill(spill);
        let part = write_set.take_parts(&(NOW..=NOW)).remove(0);
        assert_eq!(
            (part.unstaged_chunk_count(), part.rows.elements().unwrap().len(ElementKind::Set)),
            (0, 501)
        );
    }
}
