//! Reads a backup: merges the nodes' checkpoints (the snapshots of their stores) and yields each key once,
//! with the record that a read from all replicas would return.

use std::path::PathBuf;
use std::{fs, io};

use gyre_storage::{Checkpoint, KeyRef, PREFIX_END, Record, SLOTS, Slot, UnixMillis, Version};
use serde_json::Value as Json;

use super::{Backup, BackupError, file_error, file_name_field, number_field};
use crate::client::databases::is_client_db;
use crate::files;
use crate::operator::status::{field, list_field, progress_bar};
use crate::worker::node::wall_us;

const PROGRESS_TEMPLATE: &str = "{bar:30} {percent:>3} % of the keys  {eta} left";

/// The first 32 bits of a key's ring position, its database, and its name. All checkpoints are read in this
/// order.
type SortKey = (u32, u8, Vec<u8>);

impl Backup {
    /// Calls `visit` with the database, name and record of each live key (a key that is neither deleted nor
    /// expired). Returns the number of live keys, not counting those in the internal databases that hold
    /// scripts and ACL users.
    pub(super) fn for_each_key(
        &self,
        mut visit: impl FnMut(u8, &[u8], Record) -> Result<(), BackupError>,
    ) -> Result<u64, BackupError> {
        files::raise_open_file_limit();
        let mut cursors = self
            .nodes()
            .iter()
            .map(|node| CheckpointCursor::open(self, node))
            .collect::<Result<Vec<_>, _>>()?;
        self.check_replicas(&cursors)?;
        let (bar, mut live_key_count) = (progress_bar(PREFIX_END, PROGRESS_TEMPLATE), 0);
        loop {
            cursors.iter_mut().try_for_each(CheckpointCursor::fill_page)?;
            let smallest_key = cursors.iter().filter_map(|cursor| Some(&cursor.page.last()?.0)).min();
            let Some(sort_key) = smallest_key.cloned() else { break };
            let matching_entries = cursors
                .iter_mut()
                .filter_map(|cursor| cursor.page.pop_if(|(entry_key, _)| *entry_key == sort_key));
            let merged_record = matching_entries
                .map(|(_, record)| record)
                .reduce(|merged_record, record| merged_record.merge(&record))
                .unwrap_or_default();
            let (prefix, db, key) = sort_key;
            // A `FLUSHDB` deletes all rows up to its version, the *flush version*. Use the highest flush
            // version in any checkpoint, because the `FLUSHDB` may have reached only a node that has no rows
            // of this key.
            let flush_version = cursors
                .iter()
                .map(|cursor| cursor.checkpoint.flush_version(db))
                .fold(Version::ZERO, Version::max);
            let record = merged_record.apply_flush_version(flush_version);
            if record.is_live(now()) {
                live_key_count += u64::from(is_client_db(db));
                visit(db, &key, record)?;
            }
            bar.set_position(prefix.into());
        }
        bar.finish_and_clear();
        Ok(live_key_count)
    }

    /// Checks that, for each slot, the backup has complete data from at least half of the replicas. Any
    /// majority of the slot's replicas then includes a backed-up replica, so the backup contains every write
    /// that a majority has acknowledged.
    fn check_replicas(&self, cursors: &[CheckpointCursor]) -> Result<(), BackupError> {
        let mut ranges = list_field(&self.manifest, "ranges").iter().peekable();
        for slot in 0..SLOTS {
            ranges.next_if(|range| number_field(range, "last-slot").is_ok_and(|last| last < u64::from(slot)));
            let replicas = ranges.peek().map_or(&[][..], |range| list_field(range, "replicas"));
            let complete_replicas = replicas
                .iter()
                .filter(|replica| cursors.iter().any(|cursor| cursor.has_complete_slot(replica, slot)));
            if complete_replicas.count() < replicas.len().div_ceil(2).max(1) {
                return Err(BackupError::TooFewReplicas { slot });
            }
        }
        Ok(())
    }
}

pub(super) fn now() -> UnixMillis {
    UnixMillis(wall_us() / 1_000)
}

/// A cursor over one node's checkpoint.
struct CheckpointCursor {
    /// The ID of the node that took the checkpoint.
    node_id: String,
    path: PathBuf,
    checkpoint: Checkpoint,
    /// Buffered keys in descending order, so the next key is the last element.
    page: Vec<(SortKey, Record)>,
    /// The ring position at which the next page starts; `None` after the last page.
    next_page_start: Option<u64>,
}

impl CheckpointCursor {
    fn open(backup: &Backup, node: &Json) -> Result<CheckpointCursor, BackupError> {
        let path = backup.store_dir(node)?;
        // Check the file sizes, because RocksDB would treat a truncated or missing write-ahead log as the
        // result of a crash, and report no error.
        for file in list_field(node, "files") {
            let path = path.join(file_name_field(file, "name")?);
            if fs::metadata(&path).map_err(file_error(&path))?.len() != number_field(file, "bytes")? {
                return Err(file_error(&path)(io::Error::other(
                    "the file size does not match the backup's manifest",
                )));
            }
        }
        let expected_checksum = backup.manifest.get("sums").and_then(|sums| sums.get(field(node, "id")));
        if *expected_checksum.ok_or(BackupError::MalformedManifest { name: "sums" })?
            != backup.checksum(node)?
        {
            return Err(file_error(&path)(io::Error::other(
                "a file is corrupt: the checksum does not match the backup's manifest",
            )));
        }
        let checkpoint =
            Checkpoint::open(&path).map_err(|error| BackupError::Store { path: path.clone(), error })?;
        Ok(CheckpointCursor {
            node_id: field(node, "id"),
            path,
            checkpoint,
            page: Vec::new(),
            next_page_start: Some(0),
        })
    }

    /// Whether this checkpoint belongs to `replica` and has complete data for `slot`.
    fn has_complete_slot(&self, replica: &Json, slot: Slot) -> bool {
        replica.get("id").is_some_and(|node_id| *node_id == self.node_id) && self.checkpoint.is_complete(slot)
    }

    /// Reads pages until a key is buffered or the checkpoint is exhausted.
    fn fill_page(&mut self) -> Result<(), BackupError> {
        while let Some(from) = self.next_page_start.filter(|_| self.page.is_empty()) {
            let page = self
                .checkpoint
                .page(from)
                .map_err(|error| BackupError::Store { path: self.path.clone(), error })?;
            for (db, key, record) in page.entries {
                self.page.push(((KeyRef::new(db, &key).prefix(), db, key), record));
            }
            self.page.sort_by(|(left_key, _), (right_key, _)| right_key.cmp(left_key));
            self.next_page_start = page.next;
        }
        Ok(())
    }
}
