//! Storage errors, classified by what the caller can do about them.

use std::path::PathBuf;

/// An error from the store or from its storage engine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// An earlier write or sync failed, so no further write may be acknowledged, and every later commit is
    /// rejected. The node must stop serving writes. Only a restart, after the disk has been fixed, clears
    /// this state.
    #[error("storage rejects all writes until the node restarts, because a write failed: {reason}")]
    Poisoned { reason: String },
    /// The disk is full. Nothing was written, and the write may be retried once space is available.
    #[error("the disk is full: {detail}")]
    Full { detail: String },
    /// Data on disk is corrupt. The read that found the corruption fails, but other keys may be intact.
    #[error("corrupt data on disk: {detail}")]
    Corrupt {
        /// A description of the corruption.
        detail: String,
    },
    /// This node may have lost some of the requested rows, and anti-entropy has not restored them yet. The
    /// caller should read from other replicas instead.
    #[error("this replica may have lost rows, and anti-entropy has not restored them yet")]
    Incomplete,
    /// The data directory uses a version of the on-disk format that this program does not support. The failed
    /// attempt to open the directory has not modified any data.
    #[error(
        "the data directory has on-disk format {found}, but this program supports format {supported}: run `gyre export` with the version that wrote it, and `gyre import` into a new cluster"
    )]
    UnknownFormat {
        /// The directory's format version.
        found: String,
        /// The format version that this program reads and writes.
        supported: u32,
    },
    /// Another process has the data directory open.
    #[error("the data directory {} is in use by another process", dir.display())]
    InUse { dir: PathBuf },
    /// Any other failure of the operating system or the engine, for example during a read or while opening
    /// the data directory.
    #[error("storage error: {detail}")]
    Failed { detail: String },
}

impl StorageError {
    pub(crate) fn corrupt(detail: impl Into<String>) -> StorageError {
        StorageError::Corrupt { detail: detail.into() }
    }
}
