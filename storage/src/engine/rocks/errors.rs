//! Converts the errors of RocksDB and of the file system to [`StorageError`].

use std::path::Path;

use rocksdb::ErrorKind;

use crate::error::StorageError;

/// The RocksDB error messages that are taken to mean that the disk is full. The second message says only that
/// an earlier write failed. Treating it as a full disk hides no error, because the real cause was already
/// reported to the caller of that earlier write.
const NO_SPACE_MESSAGES: [&str; 2] = ["No space left on device", "Writer has previous error"];

pub(super) fn read_only_error() -> StorageError {
    StorageError::Full { detail: "the database is read-only until it is reopened".into() }
}

pub(super) fn closed_error() -> StorageError {
    StorageError::Failed { detail: "the database is closed".into() }
}

pub(super) fn path_error(path: &Path, error: &std::io::Error) -> StorageError {
    StorageError::Failed { detail: format!("{}: {error}", path.display()) }
}

pub(super) fn open_error(error: &rocksdb::Error, dir: &Path) -> StorageError {
    let text = error.to_string();
    if text.contains("While lock file") || text.contains("lock hold by current process") {
        return StorageError::InUse { dir: dir.to_path_buf() };
    }
    classify_error(&error.kind(), text)
}

pub(super) fn storage_error(error: rocksdb::Error) -> StorageError {
    classify_error(&error.kind(), error.into_string())
}

/// RocksDB's C API returns errors only as text. A full disk and a held lock both have the kind `IOError`.
fn classify_error(kind: &ErrorKind, detail: String) -> StorageError {
    match kind {
        ErrorKind::Corruption => StorageError::corrupt(detail),
        ErrorKind::IOError if NO_SPACE_MESSAGES.iter().any(|text| detail.contains(text)) => {
            StorageError::Full { detail }
        }
        _ => StorageError::Failed { detail },
    }
}
