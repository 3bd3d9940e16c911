//! One kind of damage to the manifest that RocksDB does not notice.
//!
//! A record whose length reaches beyond the file is taken for one that a crash has torn. If only the length is damaged, all later records are lost
//! without a word, and the tables that they name are deleted. The two can be told apart: only a whole record matches its checksum somewhere.
//! The layout is that of RocksDB's `db/log_format.h`: blocks of `{ checksum u32, length u16, type u8, payload }`.

use std::fs;
use std::path::Path;

use crc::{CRC_32_ISCSI, Crc};

use crate::error::StorageError;

const BLOCK_BYTES: usize = 32 << 10;
static CRC32C: Crc<u32> = Crc::<u32>::new(&CRC_32_ISCSI);

/// Looks at the manifest of the database in `dir`. What cannot be read is left to RocksDB.
pub(super) fn check(dir: &Path) -> Result<(), StorageError> {
    let name = fs::read_to_string(dir.join("CURRENT")).unwrap_or_default();
    let manifest = fs::read(dir.join(name.trim())).unwrap_or_default();
    // In other blocks it is noticed.
    let mut rest = manifest.chunks(BLOCK_BYTES).next_back().unwrap_or_default();
    while let Some((&[a, b, c, d, low, high], record)) = rest.split_first_chunk() {
        match record.get(1 + usize::from(u16::from_le_bytes([low, high]))..) {
            Some(next) => rest = next,
            None if begins_with_record(record, u32::from_le_bytes([a, b, c, d])) => {
                return Err(StorageError::damaged(format!("a record of {} has a wrong length", name.trim())));
            }
            None => break,
        }
    }
    Ok(())
}

/// Whether some beginning of `bytes` has the `checksum`, which is masked as in `util/crc32c.h`.
fn begins_with_record(bytes: &[u8], checksum: u32) -> bool {
    let mut digest = CRC32C.digest();
    bytes.iter().any(|byte| {
        digest.update(&[*byte]);
        digest.clone().finalize().rotate_right(15).wrapping_add(0xa282_ead8) == checksum
    })
}
