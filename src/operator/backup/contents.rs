//! What a backup holds: each key once, as a read of all nodes would have shown it.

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

/// Position prefix, database and name of a key: the order in which all checkpoints are read.
type Place = (u32, u8, Vec<u8>);

impl Backup {
    /// Calls `take` with database, name and record of each key that lives. Answers how many of them are keys of clients.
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
            // Who has heard of a flush may hold nothing of the key.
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

    /// Of each slot so many replicas must be there that one of any majority is among them.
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

/// Goes through the checkpoint of one node.
struct Reader {
    id: String,
    path: PathBuf,
    checkpoint: Checkpoint,
    /// The next key is the last.
    page: Vec<(Place, Record)>,
    next: Option<u64>,
}

impl Reader {
    fn open(backup: &Backup, node: &Json) -> Result<Reader, BackupError> {
        let path = backup.store(node)?;
        // RocksDB would take a log that is short, or gone, for the work of a crash.
        for file in list(node, "files") {
            let path = path.join(file_name(file, "name")?);
            if fs::metadata(&path).map_err(at(&path))?.len() != number(file, "bytes")? {
                return Err(at(&path)(io::Error::other("it is not as long as it was")));
            }
        }
        let noted = backup.manifest.get("sums").and_then(|sums| sums.get(field(node, "id")));
        if *noted.ok_or(BackupError::Malformed { name: "sums" })? != backup.sum(node)? {
            return Err(at(&path)(io::Error::other("a file is damaged: the sum is not what it was")));
        }
        let checkpoint =
            Checkpoint::open(&path).map_err(|error| BackupError::Store { path: path.clone(), error })?;
        Ok(Reader { id: field(node, "id"), path, checkpoint, page: Vec::new(), next: Some(0) })
    }

    /// Whether it is that of `replica`, with all of `slot`.
    fn has(&self, replica: &Json, slot: Slot) -> bool {
        replica.get("id").is_some_and(|id| *id == self.id) && self.checkpoint.is_complete(slot)
    }

    /// Reads on until there is a next key, or no more.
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
