//! `gyre backup` downloads a RocksDB checkpoint (a consistent snapshot of the store's files) from every node,
//! and `gyre restore` writes the rows in the checkpoints back to a cluster (`docs/decisions/backups.md`). The
//! file `backup.json` is the backup's *manifest*.
//!
//! ```text
//! DIR/TIME/backup.json      the ring, each node's list of files, a checksum for each node (`sums`), and
//!                           the time up to which the backup contains all deletes
//! DIR/TIME/NODE/store/      the node's checkpoint; files shared with the previous backup are hard links
//! DIR/.part/                the backup in progress
//! ```

mod contents;
mod restore;
mod take;

use std::path::{Path, PathBuf};
use std::{fs, io};

use gyre_storage::{Slot, StorageError};
use serde_json::Value as Json;
use sha2::{Digest, Sha256};

pub use restore::restore;
pub use take::take;

use super::import::ImportError;
use super::status::{CliError, field, list_field};
use crate::client::commands::gyre::backup::is_plain_file_name;
use crate::control::rejoin::STORE_DIR;

const MANIFEST_FILE: &str = "backup.json";
/// The subdirectory that holds a backup until it is complete.
const PARTIAL_DIR: &str = ".part";
/// File name suffix of SST files, which are RocksDB's immutable data files.
const SST_SUFFIX: &str = ".sst";

/// An error in taking or restoring a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    Node(#[from] CliError),
    #[error(transparent)]
    Import(#[from] ImportError),
    #[error("{}: {error}", path.display())]
    File { path: PathBuf, error: io::Error },
    #[error("{}: {error}", path.display())]
    Store { path: PathBuf, error: StorageError },
    #[error("{}: no backup found", dir.display())]
    NoBackup { dir: PathBuf },
    #[error("{}: the destination must be a directory, not a URL", dir.display())]
    DestinationIsUrl { dir: PathBuf },
    #[error("{}: another backup to this directory is in progress", dir.display())]
    BackupInProgress { dir: PathBuf },
    #[error("the backup's manifest has no valid `{name}`")]
    MalformedManifest { name: &'static str },
    #[error("the ring changed during the backup: try again")]
    RingChanged,
    #[error(
        "the backup has failed, because too few replicas of slot {slot} supplied complete data (see \
         gyre status)"
    )]
    TooFewReplicas { slot: Slot },
    #[error(
        "all nodes must be up; start these nodes or, if they are lost, add new nodes and run `gyre remove`: {down_owners}"
    )]
    NodesDown { down_owners: String },
    #[error(
        "the backup is too old for this cluster: tombstones may have been purged since it was taken (see tombstone-grace), so deleted \
         keys could reappear. Restore into a new, empty cluster, or accept the risk with --allow-resurrection"
    )]
    TooOld,
}

fn file_error(path: &Path) -> impl Fn(io::Error) -> BackupError {
    move |error| BackupError::File { path: path.to_path_buf(), error }
}

/// One backup on disk.
struct Backup {
    dir: PathBuf,
    manifest: Json,
}

impl Backup {
    fn open(dir: &Path) -> Result<Backup, BackupError> {
        let path = dir.join(MANIFEST_FILE);
        let manifest = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        Ok(Backup { dir: dir.to_path_buf(), manifest: manifest.map_err(file_error(&path))? })
    }

    /// The newest complete backup in `dir`.
    fn newest(dir: &Path) -> Result<Option<Backup>, BackupError> {
        let paths = fs::read_dir(dir).map_err(file_error(dir))?.filter_map(|entry| Some(entry.ok()?.path()));
        let complete_backup_dirs =
            paths.filter(|path| !path.ends_with(PARTIAL_DIR) && path.join(MANIFEST_FILE).exists());
        // Compare the manifests' timestamps, not the names: a backup may have been renamed.
        let backups = complete_backup_dirs.map(|path| Backup::open(&path)).collect::<Result<Vec<_>, _>>()?;
        Ok(backups.into_iter().max_by_key(|backup| number_field(&backup.manifest, "taken-at-ms").ok()))
    }

    /// Each node's reply to `GYRE BACKUP`, which gives the node's ID and lists the files of its checkpoint.
    fn nodes(&self) -> &[Json] {
        list_field(&self.manifest, "nodes")
    }

    /// The directory of `node`'s checkpoint.
    fn store_dir(&self, node: &Json) -> Result<PathBuf, BackupError> {
        Ok(self.dir.join(file_name_field(node, "id")?).join(STORE_DIR))
    }

    /// SHA-256 of `node`'s non-SST files. SST files have reliable checksums of their own. Non-SST files need
    /// this checksum, because RocksDB treats some kinds of corruption in such a file as the end of the file,
    /// and would silently return older data.
    fn checksum(&self, node: &Json) -> Result<Json, BackupError> {
        let mut checksum = Sha256::new();
        for file in list_field(node, "files").iter().filter(|file| !field(file, "name").ends_with(SST_SUFFIX))
        {
            let path = self.store_dir(node)?.join(file_name_field(file, "name")?);
            checksum.update(fs::read(&path).map_err(file_error(&path))?);
        }
        Ok(Json::String(checksum.finalize().iter().map(|byte| format!("{byte:02x}")).collect()))
    }

    /// Records each node's checksum in the manifest.
    fn record_checksums(&mut self) -> Result<(), BackupError> {
        let checksums = self.nodes().iter().map(|node| Ok((field(node, "id"), self.checksum(node)?)));
        let checksums = Json::Object(checksums.collect::<Result<_, BackupError>>()?);
        if let Json::Object(fields) = &mut self.manifest {
            fields.insert("sums".into(), checksums);
        }
        Ok(())
    }
}

/// The nodes in a `GYRE STATUS` reply that own slots and are down.
fn down_owners(status: &Json) -> impl Iterator<Item = &Json> {
    let owns_slots = |node: &&Json| number_field(node, "replica-slots").is_ok_and(|slots| slots > 0);
    list_field(status, "nodes")
        .iter()
        .filter(owns_slots)
        .filter(|node| node.get("up") != Some(&Json::Bool(true)))
}

fn number_field(object: &Json, name: &'static str) -> Result<u64, BackupError> {
    object.get(name).and_then(Json::as_u64).ok_or(BackupError::MalformedManifest { name })
}

/// Reads a field as a plain file name. Rejects paths, so that a malicious node cannot make this program write
/// files outside the backup directory.
fn file_name_field(object: &Json, name: &'static str) -> Result<String, BackupError> {
    Some(field(object, name))
        .filter(|text| is_plain_file_name(text))
        .ok_or(BackupError::MalformedManifest { name })
}
