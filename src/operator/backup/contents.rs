//! Reads a backup: merges the nodes' checkpoints and yields each key once, as a read from all replicas would
//! return it.

use std::path::PathBuf;
use std::{fs, io};

use gyre_storage::{Checkpoint, KeyRef, PREFIX_END, Record, SLOTS, Slot, UnixMillis, Version};
use serde_json::Value as Json;

use super::{Backup, BackupError, at, file_name, list, number};
use crate::client::scripts::is_of_clients;
use crate::files;
use crate::operator::import::bar;
use crate::operator::status::field;
use crate::worker::node::wall_us;

const TEMPLATE: &str = "{bar:30} {percent:>3} % of the keys  {eta} left";

/// A key's ring position prefix, database and name. All checkpoints are read in this order.
type Place = (u32, u8, Vec<u8>);

impl Backup {
    /// Calls `visit` with the database, name and record of each live key. Returns the number of those keys
    /// that are in client databases.
    pub(super) fn each_key(
        &self,
        mut take: impl FnMut(u8, &[u8], Record) -> Result<(), BackupError>,
    ) -> Result<u64, BackupError> {
        files::raise_limit();
        let mut readers =
            self.nodes().iter().map(|node| Reader::open(self, node)).collect::<Result<Vec<_>, _>>()?;
        self.check_replicas(&readers)?;
        let (bar, mut keys) = (bar(PREFIX_END, TEMPLATE), 0);
        loop {
            readers.iter_mut().try_for_each(Reader::fill)?;
            let next = readers.iter().filter_map(|reader| Some(&reader.page.last()?.0)).min();
            let Some(place) = next.cloned() else { break };
            let held = readers.iter_mut().filter_map(|reader| reader.page.pop_if(|(at, _)| *at == place));
            let merged =
                held.map(|(_, record)| record).reduce(|all, one| all.merge(&one)).unwrap_or_default();
            let (prefix, db, key) = place;
            // Use the highest flush version of all nodes: the node that saw the flush may have no rows of
            // this key.
            let flushed =
                readers.iter().map(|reader| reader.checkpoint.horizon(db)).fold(Version::ZERO, Version::max);
            let record = merged.under_horizon(flushed);
            if record.is_live(now()) {
                keys += u64::from(is_of_clients(db));
                take(db, &key, record)?;
            }
            bar.set_position(prefix.into());
        }
        bar.finish_and_clear();
        Ok(keys)
    }

    /// Checks that the backup has enough complete replicas of each slot to intersect every majority.
    fn check_replicas(&self, readers: &[Reader]) -> Result<(), BackupError> {
        let mut ranges = list(&self.manifest, "ranges").iter().peekable();
        for slot in 0..SLOTS {
            ranges.next_if(|range| number(range, "last-slot").is_ok_and(|last| last < u64::from(slot)));
            let replicas = ranges.peek().map_or(&[][..], |range| list(range, "replicas"));
            let whole =
                replicas.iter().filter(|replica| readers.iter().any(|reader| reader.has(replica, slot)));
            if whole.count() < replicas.len().div_ceil(2).max(1) {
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
struct Reader {
    id: String,
    path: PathBuf,
    checkpoint: Checkpoint,
    /// Buffered keys in descending order, so the next key is the last element.
    page: Vec<(Place, Record)>,
    next: Option<u64>,
}

impl Reader {
    fn open(backup: &Backup, node: &Json) -> Result<Reader, BackupError> {
        let path = backup.store(node)?;
        // Check the file sizes, because RocksDB would treat a truncated or missing WAL as the result of a
        // crash.
        for file in list(node, "files") {
            let path = path.join(file_name(file, "name")?);
            if fs::metadata(&path).map_err(at(&path))?.len() != number(file, "bytes")? {
                return Err(at(&path)(io::Error::other("the file size does not match the backup's manifest")));
            }
        }
        let noted = backup.manifest.get("sums").and_then(|sums| sums.get(field(node, "id")));
        if *noted.ok_or(BackupError::Malformed { name: "sums" })? != backup.sum(node)? {
            return Err(at(&path)(io::Error::other("a file is corrupt: the checksum does not match the backup's manifest")));
        }
        let checkpoint =
            Checkpoint::open(&path).map_err(|error| BackupError::Store { path: path.clone(), error })?;
        Ok(Reader { id: field(node, "id"), path, checkpoint, page: Vec::new(), next: Some(0) })
    }

    /// Whether this checkpoint belongs to `replica` and has complete data for `slot`.
    fn has(&self, replica: &Json, slot: Slot) -> bool {
        replica.get("id").is_some_and(|id| *id == self.id) && self.checkpoint.is_complete(slot)
    }

    /// Reads pages until a key is buffered or the checkpoint is exhausted.
    fn fill(&mut self) -> Result<(), BackupError> {
        while let Some(from) = self.next.filter(|_| self.page.is_empty()) {
            let page = self
                .checkpoint
                .page(from)
                .map_err(|error| BackupError::Store { path: self.path.clone(), error })?;
            for (db, key, record) in page.entries {
                self.page.push(((KeyRef::new(db, &key).prefix(), db, key), record));
            }
            self.page.sort_by(|(one, _), (other, _)| other.cmp(one));
            self.next = page.next;
        }
        Ok(())
    }
}
