//! The on-disk format version, and the check that a data directory has the supported format.

use crate::batch::Batch;
use crate::engine::Engine;
use crate::error::StorageError;
use crate::family::Family;
use crate::tree::MerkleTrees;

/// The on-disk format this program reads and writes.
pub const FORMAT: u32 = 10;

const META_FORMAT: &str = "storage.format";

/// Fails if the data in `engine` has a format other than [`FORMAT`]. If the store is new, initializes it and
/// records the format.
pub(super) fn check_or_initialize(engine: &dyn Engine) -> Result<(), StorageError> {
    let stored_format = engine.get(Family::Meta, META_FORMAT.as_bytes())?;
    let mut batch = Batch::default();
    match &stored_format {
        None => MerkleTrees::put_initial_metadata(&mut batch),
        Some(stored_format) if stored_format == FORMAT.to_string().as_bytes() => {
            return engine.check_family_ids();
        }
        Some(stored_format) => {
            let stored_format = String::from_utf8_lossy(stored_format).into_owned();
            return Err(StorageError::UnknownFormat { found: stored_format, supported: FORMAT });
        }
    }
    engine.check_family_ids()?;
    batch.put_meta(META_FORMAT, FORMAT.to_string().as_bytes());
    engine.write(batch.encoded(), true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::memory::{MemoryDisk, MemoryEngine};
    use crate::flush_version::FlushVersions;
    use crate::options::StoreOptions;
    use crate::store::Store;

    #[test]
    fn an_unknown_format_is_rejected_with_an_error_that_includes_the_format_version() {
        let disk = MemoryDisk::new();
        let engine = MemoryEngine::new(disk.clone(), FlushVersions::default());
        let mut batch = Batch::default();
        batch.put_meta(META_FORMAT, b"99");
        engine.write(batch.encoded(), true).unwrap();
        let error = Store::open_memory(&disk, &StoreOptions::new("")).unwrap_err();
        assert_eq!(error, StorageError::UnknownFormat { found: "99".into(), supported: FORMAT });
    }
}
