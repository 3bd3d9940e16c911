//! The file in which the store keeps derived state from a clean shutdown until the next start.
//!
//! The state is valid only for the exact contents of the database. The file therefore records RocksDB's sequence
//! number, which every write increases: `crc32c u32 LE | sequence number u64 LE | state`. The checksum covers the
//! rest of the file. The file is not synced, because a missing or torn file only makes the next start slower.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use super::manifest::CRC32C;

const FILE_NAME: &str = "SAVED-STATE";

/// Saves `state` for the database in `dir`, whose last write has the number `sequence`.
pub(super) fn write(dir: &Path, sequence: u64, state: &[u8]) -> io::Result<()> {
    let mut file = File::create(dir.join(FILE_NAME))?;
    file.write_all(&header(sequence, state))?;
    file.write_all(state)
}

/// Deletes the file. Returns its state if it is intact and was saved at `sequence`.
pub(super) fn take(dir: &Path, sequence: u64) -> Option<Vec<u8>> {
    let path = dir.join(FILE_NAME);
    let mut bytes = fs::read(&path).ok()?;
    // If the file stays, the next write invalidates it.
    let _ = fs::remove_file(path);
    let (saved_header, state) = bytes.split_first_chunk()?;
    if *saved_header != header(sequence, state) {
        return None;
    }
    bytes.drain(..HEADER_BYTES);
    Some(bytes)
}

const HEADER_BYTES: usize = 12;

fn header(sequence: u64, state: &[u8]) -> [u8; HEADER_BYTES] {
    let (mut digest, mut header) = (CRC32C.digest(), [0; HEADER_BYTES]);
    digest.update(&sequence.to_le_bytes());
    digest.update(state);
    header[..4].copy_from_slice(&digest.finalize().to_le_bytes());
    header[4..].copy_from_slice(&sequence.to_le_bytes());
    header
}
