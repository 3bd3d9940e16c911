//! Temporary files for intermediate results that do not fit in memory.
//!
//! A *spill file* has no name, so the operating system frees its space when it is closed, also after a crash. It is a
//! sequence of blocks: `length u64 | checksum u64 | bytes`, little-endian.

mod medium;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use self::medium::Medium;
use crate::disk_space::SpaceMonitor;
use crate::error::StorageError;

/// The limit on open spill files, so that they cannot exhaust the file descriptors.
const FILES_MAX: usize = 256;
/// A larger file is closed on another thread, because freeing its space can take a tenth of a second.
const INLINE_CLOSE_BYTES_MAX: u64 = 4 << 20;
/// An event loop processes this many bytes of elements in a few tens of milliseconds.
const INLINE_BYTES_MAX: usize = 1 << 20;

/// Creates spill files, and sets the size from which data is spilled. Cheap to clone. The default value keeps
/// everything in memory.
#[derive(Clone, Debug, Default)]
pub struct SpillSpace(Option<Arc<Shared>>);

#[derive(Debug)]
struct Shared {
    /// `None` for an in-memory store.
    dir: Option<PathBuf>,
    buffer_bytes: usize,
    disk: Arc<SpaceMonitor>,
    file_count: AtomicUsize,
}

impl SpillSpace {
    pub(crate) fn new(dir: Option<PathBuf>, buffer_bytes: usize, disk: Arc<SpaceMonitor>) -> SpillSpace {
        SpillSpace(Some(Arc::new(Shared { dir, buffer_bytes, disk, file_count: AtomicUsize::default() })))
    }

    /// The memory that one intermediate result may take before it is spilled.
    pub fn buffer_bytes(&self) -> usize {
        self.0.as_ref().map_or(usize::MAX, |shared| shared.buffer_bytes)
    }

    /// The size up to which a collection is copied in one step, on the event loop.
    pub fn inline_bytes_max(&self) -> usize {
        self.buffer_bytes().min(INLINE_BYTES_MAX)
    }

    pub(crate) fn create_file(&self) -> Result<Arc<SpillFile>, StorageError> {
        let mut file =
            SpillFile { space: self.clone(), medium: Medium::default(), len: AtomicU64::default() };
        if let Some(shared) = &self.0 {
            if shared.file_count.fetch_add(1, Ordering::Relaxed) >= FILES_MAX {
                return Err(StorageError::Full { detail: format!("{FILES_MAX} temporary files are in use") });
            }
            if let Some(dir) = &shared.dir {
                file.medium = Medium::create_in(dir).map_err(|error| io_error(&error))?;
            }
        }
        Ok(Arc::new(file))
    }
}

/// An append-only temporary file.
#[derive(Debug)]
pub(crate) struct SpillFile {
    space: SpillSpace,
    medium: Medium,
    len: AtomicU64,
}

impl SpillFile {
    /// The offset of the next block.
    pub(crate) fn len(&self) -> u64 {
        self.len.load(Ordering::Relaxed)
    }

    /// Appends a block, and returns its offset. Fails with [`StorageError::Full`] if the disk counts as full.
    pub(crate) fn append(&self, block: &[u8]) -> Result<u64, StorageError> {
        if self.space.0.as_ref().is_some_and(|shared| shared.disk.is_full()) {
            return Err(StorageError::Full { detail: "there is no space for a temporary file".into() });
        }
        let framed =
            [&(block.len() as u64).to_le_bytes()[..], &checksum(block).to_le_bytes(), block].concat();
        let offset = self.len.fetch_add(framed.len() as u64, Ordering::Relaxed);
        self.medium.write(offset, &framed).map(|()| offset).map_err(|error| io_error(&error))
    }

    /// Reads the block at `offset`, and advances `offset` to the next block.
    pub(crate) fn read(&self, offset: &mut u64) -> Result<Vec<u8>, StorageError> {
        let corrupt = || StorageError::corrupt("a temporary file has a wrong checksum");
        let mut read = |buffer: &mut [u8]| {
            let start = std::mem::replace(offset, *offset + buffer.len() as u64);
            self.medium.read(start, buffer).map_err(|error| io_error(&error))
        };
        let mut header = [[0; 8]; 2];
        read(header.as_flattened_mut())?;
        let [len, expected_checksum] = header.map(u64::from_le_bytes);
        let mut block = vec![0; usize::try_from(len).ok().filter(|_| len < self.len()).ok_or_else(corrupt)?];
        read(&mut block)?;
        if checksum(&block) == expected_checksum { Ok(block) } else { Err(corrupt()) }
    }
}

impl Drop for SpillFile {
    fn drop(&mut self) {
        self.space.0.iter().for_each(|shared| _ = shared.file_count.fetch_sub(1, Ordering::Relaxed));
        if self.len() > INLINE_CLOSE_BYTES_MAX {
            std::mem::take(&mut self.medium).close_in_background();
        }
    }
}

/// Consecutive blocks of a spill file. Iterating reads and removes them. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SpilledBlocks {
    file: Arc<SpillFile>,
    offsets: std::ops::Range<u64>,
    block_count: u32,
}

impl SpilledBlocks {
    /// Creates a spill file without blocks.
    ///
    /// # Errors
    /// If too many spill files are open, or the file system fails.
    pub fn create(space: &SpillSpace) -> Result<SpilledBlocks, StorageError> {
        Ok(SpilledBlocks { file: space.create_file()?, offsets: 0..0, block_count: 0 })
    }

    /// Appends a block.
    ///
    /// # Errors
    /// If the disk is full or fails. No further block may then be appended.
    ///
    /// # Panics
    /// If these are not the last blocks of their file.
    pub fn push(&mut self, block: &[u8]) -> Result<(), StorageError> {
        assert_eq!(self.file.append(block)?, self.offsets.end, "the blocks are consecutive");
        (self.offsets.end, self.block_count) = (self.file.len(), self.block_count + 1);
        Ok(())
    }

    /// Removes and returns all blocks. Later ones are appended to the same file.
    #[must_use]
    pub fn take_all(&mut self) -> SpilledBlocks {
        let blocks = self.clone();
        (self.offsets.start, self.block_count) = (self.offsets.end, 0);
        blocks
    }

    /// The number of remaining blocks.
    pub fn block_count(&self) -> u32 {
        self.block_count
    }

    /// The disk space of the remaining blocks.
    pub fn bytes(&self) -> u64 {
        self.offsets.end.saturating_sub(self.offsets.start)
    }
}

impl Iterator for SpilledBlocks {
    type Item = Result<Vec<u8>, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.block_count = self.block_count.checked_sub(1)?;
        Some(self.file.read(&mut self.offsets.start))
    }
}

fn checksum(bytes: &[u8]) -> u64 {
    mur3::murmurhash3_x64_128(bytes, 0).0
}

fn io_error(error: &io::Error) -> StorageError {
    let detail = format!("temporary file: {error}");
    if error.kind() == io::ErrorKind::StorageFull {
        StorageError::Full { detail }
    } else {
        StorageError::Failed { detail }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spill_file_has_no_name_and_detects_corruption() {
        let dir = tempfile::tempdir().unwrap();
        let file = SpillSpace::new(Some(dir.path().into()), 0, Arc::default()).create_file().unwrap();
        let [mut offset, second] = [b"one", b"two"].map(|block| file.append(block).unwrap());
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
        assert_eq!((file.read(&mut offset).unwrap(), offset), (b"one".to_vec(), second));
        for position in [file.len() - 1, second + 7] {
            file.medium.write(position, &[0xff]).unwrap();
            assert!(matches!(file.read(&mut { second }), Err(StorageError::Corrupt { .. })));
        }
    }

    #[test]
    fn the_number_of_open_files_is_limited() {
        let space = SpillSpace::new(None, 0, Arc::default());
        let mut files = Vec::from_iter((0..2 * FILES_MAX).filter_map(|_| space.create_file().ok()));
        assert_eq!(files.len(), FILES_MAX);
        files.pop();
        assert!(space.create_file().is_ok());
    }
}
