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

pub(super) const SCRATCH_DIR: &str = "building";
const COMPLETE_DIR: &str = "complete";
const MOVING_DIR: &str = "moving";

/// Removes the scratch directory of the database in `dir`, if there is one.
pub(super) fn remove_scratch(dir: &Path) -> Result<(), StorageError> {
    let scratch_dir = dir.join(SCRATCH_DIR);
    match fs::remove_dir_all(&scratch_dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(path_error(&scratch_dir, &error)),
        _ => Ok(()),
    }
}

/// Begins to replace the database in `dir` with the one in `copy`, which must already be on stable storage.
/// If this first step fails, `dir` is unchanged. If it succeeds, the replacement can no longer be canceled.
/// [`complete_pending`] performs the remaining steps.
pub(super) fn begin(dir: &Path, copy: &Path) -> Result<(), StorageError> {
    fs::rename(copy, dir.join(COMPLETE_DIR)).map_err(|error| path_error(copy, &error))
}

/// Completes the pending replacement, if there is one. It may have been started by this process, or by an
/// earlier process that was killed. This function must be called before `dir` is opened.
pub(super) fn complete_pending(dir: &Path) -> Result<(), StorageError> {
    run_remaining_steps(dir).map_err(|error| path_error(dir, &error))
}

fn run_remaining_steps(dir: &Path) -> io::Result<()> {
    let (complete_dir, moving_dir) = (dir.join(COMPLETE_DIR), dir.join(MOVING_DIR));
    if complete_dir.exists() {
        sync_dir(dir)?;
        list_files(dir)?.iter().try_for_each(fs::remove_file)?;
        sync_dir(dir)?;
        fs::rename(complete_dir, &moving_dir)?;
        sync_dir(dir)?;
    }
    if moving_dir.exists() {
        for file in list_files(&moving_dir)? {
            let name = file.file_name().unwrap_or_default();
            fs::rename(&file, dir.join(name))?;
        }
        sync_dir(dir)?;
        fs::remove_dir(moving_dir)?;
    }
    Ok(())
}

fn list_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            paths.push(entry.path());
        }
    }
    Ok(paths)
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files_with_content(dir: &Path) -> Vec<(String, Vec<u8>)> {
        let name = |file: &PathBuf| file.file_name().unwrap().to_string_lossy().into_owned();
        let mut files_with_content: Vec<_> =
            list_files(dir).unwrap().iter().map(|file| (name(file), fs::read(file).unwrap())).collect();
        files_with_content.sort();
        files_with_content
    }

    /// A crash may interrupt the replacement after any number of files have been removed or moved.
    #[test]
    fn an_interrupted_replacement_is_completed_regardless_of_where_it_stopped() {
        let (old_files, new_files) = (["1", "2", "3"], ["2", "3", "4"]);
        for (removed_count, moved_count) in
            (0..=3).map(|removed_count| (removed_count, 0)).chain((1..=3).map(|moved_count| (3, moved_count)))
        {
            let dir = tempfile::tempdir().unwrap();
            let staging_dir = dir.path().join(if moved_count > 0 { MOVING_DIR } else { COMPLETE_DIR });
            fs::create_dir(&staging_dir).unwrap();
            old_files
                .iter()
                .skip(removed_count)
                .for_each(|name| fs::write(dir.path().join(name), "old").unwrap());
            for (index, name) in new_files.iter().enumerate() {
                let parent = if index < moved_count { dir.path() } else { &staging_dir };
                fs::write(parent.join(name), "new").unwrap();
            }
            complete_pending(dir.path()).unwrap();
            assert_eq!(
                files_with_content(dir.path()),
                new_files.map(|name| (name.to_string(), b"new".to_vec())),
                "{removed_count} files removed, {moved_count} files moved"
            );
            assert!(!staging_dir.exists());
        }
    }

    #[test]
    fn an_incomplete_copy_is_discarded() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("1"), "old").unwrap();
        fs::create_dir_all(dir.path().join(SCRATCH_DIR).join("copy")).unwrap();
        complete_pending(dir.path()).unwrap();
        remove_scratch(dir.path()).unwrap();
        remove_scratch(dir.path()).unwrap();
        assert_eq!(files_with_content(dir.path()), [("1".to_string(), b"old".to_vec())]);
        assert!(!dir.path().join(SCRATCH_DIR).exists());
    }
}
