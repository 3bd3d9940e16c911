//! Reads a backup: merges the nodes' checkpoints, and yields each key once, with the record that a read from all
//! replicas would return.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use gyre_storage::{Checkpoint, KeyRef, PREFIX_END, Record, UnixMillis, Version};
use tempfile::TempDir;

use super::manifest::{FileEntry, Manifest};
use super::{BackupError, file_error};
use crate::client::databases::is_client_db;
use crate::files;
use crate::operator::status::progress_bar;
use crate::worker::node::wall_us;

const PROGRESS_TEMPLATE: &str = "{bar:30} {percent:>3} % of the keys  {eta} left";

/// The first 32 bits of a key's ring position, its database, and its name. All checkpoints are read in this order.
type SortKey = (u32, u8, Vec<u8>);

/// A backup on this machine whose files match their checksums.
pub(super) struct Backup {
    pub(super) manifest: Manifest,
    checkpoints: Vec<(PathBuf, Checkpoint)>,
    _scratch: Option<TempDir>,
}

impl Backup {
    /// Opens the backup in `dir`. `scratch` is deleted when the backup is dropped.
    pub(super) fn open(
        dir: &Path,
        manifest: Manifest,
        scratch: Option<TempDir>,
    ) -> Result<Backup, BackupError> {
        files::raise_open_file_limit();
        manifest.check_replicas()?;
        manifest.files().try_for_each(|(path, file)| check_file(&dir.join(path), file))?;
        let open = |path: PathBuf| match Checkpoint::open(&path) {
            Ok(checkpoint) => Ok((path, checkpoint)),
            Err(error) => Err(BackupError::Store { path, error }),
        };
        let checkpoints =
            manifest.nodes.iter().map(|node| open(dir.join(node.store_dir()))).collect::<Result<_, _>>()?;
        Ok(Backup { manifest, checkpoints, _scratch: scratch })
    }

    /// Reads all keys, which finds files that were already corrupt on their node. Returns the number of live keys, not
    /// counting the internal ones for scripts and ACL users.
    pub(super) fn verify(&self) -> Result<u64, BackupError> {
        let mut count = 0;
        self.for_each_key(|db, _, _| {
            count += u64::from(is_client_db(db));
            Ok(())
        })?;
        Ok(count)
    }

    /// Calls `visit` with the database, name and record of each key that is neither deleted nor expired.
    pub(super) fn for_each_key(
        &self,
        mut visit: impl FnMut(u8, &[u8], Record) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let bar = progress_bar(PREFIX_END, PROGRESS_TEMPLATE);
        self.scan(0, PREFIX_END, |(prefix, db, key), record| {
            bar.set_position(prefix.into());
            visit(db, &key, record)
        })?;
        bar.finish_and_clear();
        Ok(())
    }

    /// Whether [`Backup::for_each_key`] would visit `key`.
    pub(super) fn contains(&self, key: KeyRef<'_>) -> Result<bool, BackupError> {
        let (prefix, mut is_found) = (u64::from(key.prefix()), false);
        self.scan(prefix, prefix + 1, |(_, db, name), _| {
            is_found |= db == key.db && name == key.key;
            Ok(())
        })?;
        Ok(is_found)
    }

    /// Visits the live keys whose position prefixes are in `from..end`.
    fn scan(
        &self,
        from: u64,
        end: u64,
        mut visit: impl FnMut(SortKey, Record) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let mut cursors = Vec::from_iter(self.checkpoints.iter().map(|(path, checkpoint)| Cursor {
            path,
            checkpoint,
            page: Vec::new(),
            next_page_start: Some(from),
        }));
        loop {
            cursors.iter_mut().try_for_each(|cursor| cursor.fill_page(end))?;
            let Some(key) = cursors.iter().filter_map(|cursor| Some(&cursor.page.last()?.0)).min().cloned()
            else {
                return Ok(());
            };
            let entries = cursors
                .iter_mut()
                .filter_map(|cursor| cursor.page.pop_if(|(entry_key, _)| *entry_key == key));
            let record = entries
                .map(|(_, record)| record)
                .reduce(|merged, record| merged.merge(&record))
                .unwrap_or_default();
            // A `FLUSHDB` may have reached only a node that has no rows of this key.
            let flush_version = cursors
                .iter()
                .map(|cursor| cursor.checkpoint.flush_version(key.1))
                .fold(Version::ZERO, Version::max);
            let record = record.apply_flush_version(flush_version);
            if record.is_live(now()) {
                visit(key, record)?;
            }
        }
    }
}

pub(super) fn now() -> UnixMillis {
    UnixMillis(wall_us() / 1_000)
}

/// Creates the file `path` and its directories.
pub(super) fn create_file(path: &Path) -> Result<File, BackupError> {
    path.parent()
        .map_or(Ok(()), fs::create_dir_all)
        .and_then(|()| File::create_new(path))
        .map_err(file_error(path))
}

fn check_file(path: &Path, expected: &FileEntry) -> Result<(), BackupError> {
    let mut hasher = blake3::Hasher::new();
    File::open(path).and_then(|file| hasher.update_reader(file)).map_err(file_error(path))?;
    let property = if hasher.count() != expected.bytes {
        "file size"
    } else if hasher.finalize().to_string() != expected.checksum {
        "checksum"
    } else {
        return Ok(());
    };
    Err(BackupError::Corrupt {
        name: path.display().to_string(),
        reason: format!("the {property} does not match the manifest"),
    })
}

/// A cursor over one node's checkpoint.
struct Cursor<'a> {
    path: &'a Path,
    checkpoint: &'a Checkpoint,
    /// Buffered keys in descending order, so the next key is the last element.
    page: Vec<(SortKey, Record)>,
    /// The position prefix at which the next page starts; `None` after the last page.
    next_page_start: Option<u64>,
}

impl Cursor<'_> {
    /// Reads pages until a key is buffered or the prefix `end` is reached.
    fn fill_page(&mut self, end: u64) -> Result<(), BackupError> {
        while let Some(from) = self.next_page_start.filter(|_| self.page.is_empty()) {
            let page = self
                .checkpoint
                .page(from, end)
                .map_err(|error| BackupError::Store { path: self.path.into(), error })?;
            self.page.extend(
                page.entries
                    .into_iter()
                    .map(|(db, key, record)| ((KeyRef::new(db, &key).prefix(), db, key), record)),
            );
            self.page.sort_by(|(left_key, _), (right_key, _)| right_key.cmp(left_key));
            self.next_page_start = page.next;
        }
        Ok(())
    }
}
