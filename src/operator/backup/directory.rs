//! Backups as plain files in a directory. Each backup is complete, and shares files through hard links.
//!
//! ```text
//! DIR/TIME/backup.json      the manifest
//! DIR/TIME/NODE/store/      the node's checkpoint
//! DIR/.part/                the backup in progress
//! ```

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::contents::{Backup, create_file};
use super::manifest::{FileEntry, MANIFEST_FILE, Manifest};
use super::repository::Repository;
use super::{BackupError, file_error};

const PARTIAL_DIR: &str = ".part";

pub(super) struct Directory {
    root: PathBuf,
    /// Excludes other backups while one is in progress.
    lock: Option<File>,
}

impl Directory {
    pub(super) fn new(root: &Path) -> Directory {
        Directory { root: root.into(), lock: None }
    }

    fn partial_dir(&self) -> PathBuf {
        self.root.join(PARTIAL_DIR)
    }
}

impl Repository for Directory {
    fn list(&self) -> Result<Vec<(String, Manifest)>, BackupError> {
        let entries = fs::read_dir(&self.root).map_err(file_error(&self.root))?;
        let names =
            entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).chain([String::new()]);
        let paths = names
            .map(|name| (self.root.join(&name).join(MANIFEST_FILE), name))
            .filter(|(path, name)| name != PARTIAL_DIR && path.exists());
        paths
            .map(|(path, name)| {
                Ok((
                    name,
                    Manifest::decode(&fs::read(&path).map_err(file_error(&path))?, &path.to_string_lossy())?,
                ))
            })
            .collect()
    }

    fn begin(&mut self) -> Result<(), BackupError> {
        let (root, partial_dir) = (&self.root, self.partial_dir());
        let lock = fs::create_dir_all(root)
            .and_then(|()| File::create(root.join(".lock")))
            .map_err(file_error(root))?;
        match lock.try_lock() {
            Ok(()) => self.lock = Some(lock),
            Err(TryLockError::WouldBlock) => return Err(BackupError::BackupInProgress { dir: root.clone() }),
            Err(TryLockError::Error(error)) => return Err(file_error(root)(error)),
        }
        if partial_dir.exists() {
            fs::remove_dir_all(&partial_dir).map_err(file_error(&partial_dir))?;
        }
        // The backup contains all keys, and ACLs do not apply to files.
        DirBuilder::new().mode(0o700).create(&partial_dir).map_err(file_error(&partial_dir))
    }

    fn share(&self, from: &str, path: &Path, _: &FileEntry) -> bool {
        let link = self.partial_dir().join(path);
        link.parent()
            .map_or(Ok(()), fs::create_dir_all)
            .and_then(|()| fs::hard_link(self.root.join(from).join(path), &link))
            .is_ok()
    }

    fn put(&self, path: &Path, _: &mut FileEntry, contents: &mut dyn Read) -> Result<(), BackupError> {
        let path = self.partial_dir().join(path);
        let mut file = create_file(&path)?;
        io::copy(contents, &mut file).and_then(|_| file.sync_all()).map_err(file_error(&path))
    }

    fn commit(&self, manifest: Manifest) -> Result<(), BackupError> {
        let (partial_dir, final_dir) = (self.partial_dir(), self.root.join(manifest.name()));
        let path = partial_dir.join(MANIFEST_FILE);
        fs::write(&path, manifest.encode()).map_err(file_error(&path))?;
        sync(&path)?;
        for node in &manifest.nodes {
            partial_dir.join(node.store_dir()).ancestors().take(3).try_for_each(sync)?;
        }
        self.fetch(PARTIAL_DIR, manifest)?.verify()?;
        fs::rename(&partial_dir, &final_dir).map_err(file_error(&final_dir))?;
        sync(&self.root)
    }

    fn delete(&self, names: &[String]) -> Result<(), BackupError> {
        // If the deletion is interrupted, the next backup completes it.
        let delete = |dir: PathBuf| {
            fs::rename(&dir, self.partial_dir())
                .and_then(|()| fs::remove_dir_all(self.partial_dir()))
                .map_err(file_error(&dir))
        };
        names.iter().map(|name| self.root.join(name)).try_for_each(delete)
    }

    fn fetch(&self, name: &str, manifest: Manifest) -> Result<Backup, BackupError> {
        Backup::open(&self.root.join(name), manifest, None)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.lock.is_some() {
            // The files of a failed backup could fill the disk. If they remain, the next backup reports the error.
            let _ = fs::remove_dir_all(self.partial_dir());
        }
    }
}

fn sync(path: &Path) -> Result<(), BackupError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(file_error(path))
}
