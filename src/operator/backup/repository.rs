//! The interface of a place in which backups are kept.

use std::io::Read;
use std::path::Path;

use super::BackupError;
use super::contents::Backup;
use super::manifest::{FileEntry, Manifest};

/// Stores backups, which share their unchanged files. Paths are relative to a backup.
pub(super) trait Repository: Sync {
    /// The name and manifest of each complete backup, in any order. If the location is that of a single backup, its
    /// name is empty.
    fn list(&self) -> Result<Vec<(String, Manifest)>, BackupError>;

    /// Starts a new backup, which is discarded unless it is committed.
    fn begin(&mut self) -> Result<(), BackupError>;

    /// Adds `file` from the backup `from` to the new one. Returns `false` if that is not possible.
    fn share(&self, from: &str, path: &Path, file: &FileEntry) -> bool;

    /// Adds `file` to the new backup. `contents` yields exactly its size, or fails.
    fn put(&self, path: &Path, file: &mut FileEntry, contents: &mut dyn Read) -> Result<(), BackupError>;

    /// Completes the new backup.
    fn commit(&self, manifest: Manifest) -> Result<(), BackupError>;

    /// Deletes the backups `names`, and the files that no other backup needs.
    fn delete(&self, names: &[String]) -> Result<(), BackupError>;

    /// Makes the backup `name` readable on this machine.
    fn fetch(&self, name: &str, manifest: Manifest) -> Result<Backup, BackupError>;

    /// Like [`Repository::list`], oldest first. Names do not determine the order, because a backup can be renamed.
    fn list_by_age(&self) -> Result<Vec<(String, Manifest)>, BackupError> {
        let mut backups = self.list()?;
        backups.sort_by_key(|(_, manifest)| manifest.taken_at_ms);
        Ok(backups)
    }
}
