//! Detects a kind of corruption that RocksDB fails to detect in its manifest, the log that lists a database's
//! SST files.
//!
//! RocksDB treats a manifest record whose length extends past the end of the file as a torn write. If the
//! record is in fact complete and only its length field is corrupt, RocksDB silently drops all later records
//! and deletes the SST files that those records list. The checksum tells the two cases apart: if the record
//! is complete, some prefix of the bytes after its length field matches the checksum. The layout is defined
//! in RocksDB's `db/log_format.h`: the file consists of 32 KiB blocks, which hold records of the form
//! `{ checksum u32, length u16, type u8, payload }`.

use std::fs;
use std::path::Path;

use crc::{CRC_32_ISCSI, Crc};

use crate::error::StorageError;

const BLOCK_BYTES: usize = 32 << 10;
pub(super) static CRC32C: Crc<u32> = Crc::<u32>::new(&CRC_32_ISCSI);

/// Checks the manifest of the database in `dir`. If the manifest cannot be read, the check passes, and
/// RocksDB reports the error when it opens the database.
pub(super) fn check(dir: &Path) -> Result<(), StorageError> {
    let manifest_name = fs::read_to_string(dir.join("CURRENT")).unwrap_or_default();
    let manifest = fs::read(dir.join(manifest_name.trim())).unwrap_or_default();
    // Check only the last block, because RocksDB detects a corrupt length in all earlier blocks.
    let mut remaining = manifest.chunks(BLOCK_BYTES).next_back().unwrap_or_default();
    while let Some((&[a, b, c, d, length_low, length_high], record)) = remaining.split_first_chunk() {
        match record.get(1 + usize::from(u16::from_le_bytes([length_low, length_high]))..) {
            Some(after_record) => remaining = after_record,
            None if begins_with_record(record, u32::from_le_bytes([a, b, c, d])) => {
                return Err(StorageError::corrupt(format!(
                    "a record in {} has an invalid length",
                    manifest_name.trim()
                )));
            }
            None => break,
        }
    }
    Ok(())
}

/// Whether some prefix of `bytes` matches `checksum`, which is a CRC-32C that has been rotated and offset
/// ("masked") as in RocksDB's `util/crc32c.h`.
fn begins_with_record(bytes: &[u8], checksum: u32) -> bool {
    let mut digest = CRC32C.digest();
    bytes.iter().any(|byte| {
        digest.update(&[*byte]);
        digest.clone().finalize().rotate_right(15).wrapping_add(0xa282_ead8) == checksum
    })
}
