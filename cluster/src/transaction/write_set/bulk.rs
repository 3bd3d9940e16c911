//! The [bulk writes](BulkRows) of a transaction.
//!
//! Their rows stay in spill files. Most transactions do not access the key again, so its record is replaced by a
//! summary, as for a [remote key](super::remote). The rows are applied to the record only if a command needs them.

use gyre_storage::{BulkRows, Hlc, KeyRef, Record, SpilledBlocks, Version};

use super::{Entry, WriteSet, WriteSetEnv};
use crate::rmw::{NewRow, RmwError};
use crate::transaction::intent::BulkPart;

/// The bulk writes of one key.
#[derive(Debug)]
pub(super) struct BulkWrites {
    chunks: Vec<SpilledBlocks>,
    /// No row in `chunks` is older than this.
    oldest_timestamp: Hlc,
    /// While the key's current record is a summary, the last bulk write and the record before it.
    unapplied: Option<(BulkRows, Record)>,
}

impl BulkWrites {
    pub(super) fn into_part(self) -> BulkPart {
        BulkPart::new(self.oldest_timestamp, self.chunks)
    }

    /// The size of the chunks.
    pub(super) fn bytes(&self) -> usize {
        usize::try_from(self.chunks.iter().map(SpilledBlocks::bytes).sum::<u64>()).unwrap_or(usize::MAX)
    }
}

impl Entry {
    /// Adds `chunks`, none of whose rows is older than `oldest_timestamp`, to the key's bulk writes.
    pub(super) fn add_chunks(&mut self, chunks: SpilledBlocks, oldest_timestamp: Hlc) -> &mut BulkWrites {
        let new = || Box::new(BulkWrites { chunks: Vec::new(), oldest_timestamp, unapplied: None });
        let bulk = self.bulk.get_or_insert_with(new);
        bulk.chunks.push(chunks);
        bulk.oldest_timestamp = bulk.oldest_timestamp.min(oldest_timestamp);
        bulk
    }
}

impl WriteSet {
    /// Writes `rows` to `key`, each with a new version. Returns the key's newest version.
    ///
    /// # Errors
    /// If the key has not been read, or if a row exceeds the limits on key names.
    pub fn add_rows(
        &mut self,
        key: KeyRef<'_>,
        rows: &[NewRow],
        env: &WriteSetEnv<'_>,
    ) -> Result<Version, RmwError> {
        let position = self.position(key).ok_or(RmwError::BadContext)?;
        rows.iter().try_for_each(|row| self.add_row_at(position, key, row, env))?;
        Ok(self.entry_mut(key).current.newest_version())
    }

    /// Writes `rows` to `key`. They must have the version of the last row that was [added](WriteSet::add_rows).
    pub fn add_bulk_rows(&mut self, key: KeyRef<'_>, rows: BulkRows) {
        let entry = self.entry_mut(key);
        debug_assert_eq!(
            (entry.written_rows.newest_version(), entry.remote_budget_bytes),
            (rows.version(), None)
        );
        let summary = rows.summarize(&entry.current);
        let record_before = std::mem::replace(&mut entry.current, summary);
        let bulk = entry.add_chunks(rows.clone().into_chunks(), rows.version().hlc);
        bulk.unapplied = Some((rows, record_before));
        // No replica has these rows, so none can evaluate a command on them.
        entry.remote_budget_bytes = Some(0);
        self.has_remote_keys = true;
    }

    /// If the record of `key` is a summary because of a bulk write, the rows of that write and the record before it.
    pub fn unapplied_bulk_rows(&self, key: KeyRef<'_>) -> Option<(BulkRows, Record)> {
        self.entries.get(self.position(key)?)?.bulk.as_ref()?.unapplied.clone()
    }

    /// Replaces the summary of `key` with `record`, the result of applying its [unapplied
    /// rows](WriteSet::unapplied_bulk_rows).
    pub fn set_applied_record(&mut self, key: KeyRef<'_>, record: Record) {
        let (entry, bytes) = (self.entry_mut(key), record.unpaged_bytes() + record.modified_page_bytes());
        if entry.bulk.as_mut().and_then(|bulk| bulk.unapplied.take()).is_some() {
            (entry.current, entry.remote_budget_bytes) = (record, None);
            entry.copied_page_bytes += bytes;
            self.copied_page_bytes += bytes;
        }
    }

    /// Whether the transaction has read a collection that is paged on this node, or large and stored elsewhere.
    pub fn has_large_collection(&self) -> bool {
        self.has_remote_keys || self.entries.iter().any(|entry| entry.current.is_paged())
    }
}
