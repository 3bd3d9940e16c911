//! Backups (`docs/decisions/backups.md`). `gyre backup` takes a RocksDB checkpoint of every node at one consistent
//! [`cut`], and copies its files to a [`directory`] or an [`archive`]. `gyre restore` either merges the rows of the
//! checkpoints into a cluster, or [rolls keys back](rollback).

mod archive;
mod contents;
mod cut;
mod directory;
mod encryption;
mod location;
mod manifest;
mod repository;
mod restore;
mod rollback;
mod take;

use std::path::{Path, PathBuf};
use std::{io, panic, thread};

use gyre_storage::{Slot, StorageError};
use serde_json::Value as Json;

pub use location::Location;
pub use restore::{RestoreMode, restore};
pub use rollback::Selection;
pub use take::{TakeOptions, take, take_for_save};

use super::import::ImportError;
use super::status::{CliError, list_field};

const PROGRESS_TEMPLATE: &str = "{bar:30} {bytes} of {total_bytes}  {bytes_per_sec}  {eta} left";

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
    #[error("{0}")]
    ObjectStore(#[from] object_store::Error),
    #[error("{location}: no backup found")]
    NoBackup { location: String },
    #[error("{url}: the location must be a directory or s3://BUCKET/PREFIX")]
    BadUrl { url: String },
    #[error(
        "{path} is a file, but a backup is a directory. For an RDB or append-only file, use `gyre import` or `gyre export`"
    )]
    NotADirectory { path: String },
    #[error(
        "SAVE and BGSAVE cannot log in to the plaintext port of every node as the user default with requirepass; run `gyre backup` instead"
    )]
    SaveUnavailable,
    #[error("a backup of the cluster could fill this node's disk; set backup-location")]
    NoSpace,
    #[error(
        "the backups are of other clusters. To use one, give its full name, as `gyre backup list` prints it"
    )]
    ForeignBackups,
    #[error("the cluster has no database {db}; see the setting databases")]
    NoDatabase { db: u8 },
    #[error("the backups are encrypted: use --encryption-key-file")]
    KeyRequired,
    #[error(
        "the backups in this location are not encrypted: omit --encryption-key-file, or use another location"
    )]
    NotEncrypted,
    #[error("cannot decrypt {name}: the key is wrong, or the backup is corrupt")]
    Undecryptable { name: String },
    #[error(
        "nothing was restored: the cluster has all selected keys, or has overwritten, deleted or flushed them since the backup. To undo that, use --rollback"
    )]
    NothingMerged,
    #[error("nothing was changed: the selected keys are already as in the backup")]
    NothingRolledBack,
    #[error("{}: another backup to this directory is in progress", dir.display())]
    BackupInProgress { dir: PathBuf },
    #[error("{name} is corrupt: {reason}")]
    Corrupt { name: String, reason: String },
    #[error(
        "cannot take a consistent backup now: a transaction does not finish, or a node's checkpoint is too slow. Check gyre status, and try again"
    )]
    NoConsistentCut,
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

/// The nodes in a `GYRE STATUS` reply that own slots and are down.
fn down_owners(status: &Json) -> impl Iterator<Item = &Json> {
    list_field(status, "nodes")
        .iter()
        .filter(|node| node["replica-slots"].as_u64() > Some(0) && node["up"] != true)
}

/// Runs `work` on all `items` in parallel, one thread per item.
fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> Result<T, BackupError> + Sync,
) -> Result<Vec<T>, BackupError> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|payload| panic::resume_unwind(payload)))
            .collect()
    })
}
