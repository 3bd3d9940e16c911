//! The [bulk writes](BulkRows) of a transaction.
//!
//! Their rows stay in spill files. Most transactions do not access the key again, so its record is replaced by a
//! summary, as for a [remote key](super::remote). The rows are applied to the record only if a command needs them.

use gyre_storage::{BulkRows, KeyRef, Record, Version};

use super::{WriteSet, WriteSetEnv};
use crate::rmw::{NewRow, RmwError};
use crate::transaction::intent::BulkPart;

/// The bulk writes of one key.
#[derive(Debug, Default)]
pub(super) struct BulkWrites {
    /// Oldest first.
    rows: Vec<BulkRows>,
    /// While the key's current record is a summary, the record before the last of `rows`.
    record_before: Option<Record>,
}

impl BulkWrites {
    pub(super) fn into_part(self) -> BulkPart {
        let oldest = self.rows.first().expect("there is a bulk write").version();
        BulkPart::new(oldest.hlc, self.rows.into_iter().map(BulkRows::into_chunks))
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
        let (summary, bulk) = (rows.summarize(&entry.current), entry.bulk.get_or_insert_default());
        bulk.record_before = Some(std::mem::replace(&mut entry.current, summary));
        bulk.rows.push(rows);
        // No replica has these rows, so none can evaluate a command on them.
        entry.remote_budget_bytes = Some(0);
        self.has_remote_keys = true;
    }

    /// If the record of `key` is a summary because of a bulk write, the rows of that write and the record before it.
    pub fn unapplied_bulk_rows(&self, key: KeyRef<'_>) -> Option<(BulkRows, Record)> {
        let bulk = self.entries.get(self.position(key)?)?.bulk.as_ref()?;
        bulk.rows.last().cloned().zip(bulk.record_before.clone())
    }

    /// Replaces the summary of `key` with `record`, the result of applying its [unapplied
    /// rows](WriteSet::unapplied_bulk_rows).
    pub fn set_applied_record(&mut self, key: KeyRef<'_>, record: Record) {
        self.copied_page_bytes += record.unpaged_bytes() + record.modified_page_bytes();
        let entry = self.entry_mut(key);
        if entry.bulk.as_mut().and_then(|bulk| bulk.record_before.take()).is_some() {
            (entry.current, entry.remote_budget_bytes) = (record, None);
        }
    }

    /// Whether the transaction has read a collection that is paged on this node, or large and stored elsewhere.
    pub fn has_large_collection(&self) -> bool {
        self.has_remote_keys || self.entries.iter().any(|entry| entry.current.is_paged())
    }
}
