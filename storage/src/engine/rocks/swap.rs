//! Crash-safe replacement of a closed database's files with those of a copy: after a crash at any point,
//! either the old database or the copy is complete.
//!
//! The name of a subdirectory of the data directory records how far the replacement has progressed.
//!
//! ```text
//! building/  the copy is still being built in this scratch directory; a restart discards it
//! complete/  the copy is complete; the old files in the data directory must be removed
//! moving/    the old files have been removed; the copy's files must be moved to the data directory
//! ```

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::path_error;
use crate::error::StorageError;

pub(super) const SCRATCH: &str = "building";
const COMPLETE: &str = "complete";
const MOVING: &str = "moving";

/// Removes the scratch directory of the database in `dir`, if there is one.
pub(super) fn remove_scratch(dir: &Path) -> Result<(), StorageError> {
    let scratch = dir.join(SCRATCH);
    match fs::remove_dir_all(&scratch) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(path_error(&scratch, &error)),
        _ => Ok(()),
    }
}

/// Begins to replace the database in `dir` with the one in `copy`, which must already be on stable storage.
/// If this first step fails, `dir` is unchanged. If it succeeds, the replacement can no longer be canceled.
/// [`complete_pending`] performs the remaining steps.
pub(super) fn begin(dir: &Path, copy: &Path) -> Result<(), StorageError> {
    fs::rename(copy, dir.join(COMPLETE)).map_err(|error| path_error(copy, &error))
}

/// Completes the pending replacement, if there is one. It may have been begun by this process, or by an
/// earlier process that was killed. Must be called before `dir` is opened.
pub(super) fn complete_pending(dir: &Path) -> Result<(), StorageError> {
    finish(dir).map_err(|error| path_error(dir, &error))
}

fn finish(dir: &Path) -> io::Result<()> {
    let (complete, moving) = (dir.join(COMPLETE), dir.join(MOVING));
    if complete.exists() {
        sync(dir)?;
        files(dir)?.iter().try_for_each(fs::remove_file)?;
        sync(dir)?;
        fs::rename(complete, &moving)?;
        sync(dir)?;
    }
    if moving.exists() {
        for file in files(&moving)? {
            let name = file.file_name().unwrap_or_default();
            fs::rename(&file, dir.join(name))?;
        }
        sync(dir)?;
        fs::remove_dir(moving)?;
    }
    Ok(())
}

fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            files.push(entry.path());
        }
    }
    Ok(files)
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files_with_content(dir: &Path) -> Vec<(String, Vec<u8>)> {
        let name = |file: &PathBuf| file.file_name().unwrap().to_string_lossy().into_owned();
        let mut files_with_content: Vec<_> =
            files(dir).unwrap().iter().map(|file| (name(file), fs::read(file).unwrap())).collect();
        files_with_content.sort();
        files_with_content
    }

    /// A crash may interrupt the replacement after any number of files have been removed or moved.
    #[test]
    fn an_interrupted_replacement_is_completed_regardless_of_where_it_stopped() {
        let (old, new) = (["1", "2", "3"], ["2", "3", "4"]);
        for (removed, moved) in (0..=3).map(|removed| (removed, 0)).chain((1..=3).map(|moved| (3, moved))) {
            let dir = tempfile::tempdir().unwrap();
            let staging = dir.path().join(if moved > 0 { MOVING } else { COMPLETE });
            fs::create_dir(&staging).unwrap();
            old.iter().skip(removed).for_each(|name| fs::write(dir.path().join(name), "old").unwrap());
            for (index, name) in new.iter().enumerate() {
                let parent = if index < moved { dir.path() } else { &staging };
                fs::write(parent.join(name), "new").unwrap();
            }
            complete_pending(dir.path()).unwrap();
            assert_eq!(
                files_with_content(dir.path()),
                new.map(|name| (name.to_string(), b"new".to_vec())),
                "{removed} files removed, {moved} files moved"
            );
            assert!(!staging.exists());
        }
    }

    #[test]
    fn an_incomplete_copy_is_discarded() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("1"), "old").unwrap();
        fs::create_dir_all(dir.path().join(SCRATCH).join("copy")).unwrap();
        complete_pending(dir.path()).unwrap();
        remove_scratch(dir.path()).unwrap();
        remove_scratch(dir.path()).unwrap();
        assert_eq!(files_with_content(dir.path()), [("1".to_string(), b"old".to_vec())]);
        assert!(!dir.path().join(SCRATCH).exists());
    }
}
