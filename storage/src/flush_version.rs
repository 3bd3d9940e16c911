//! Flush versions: for each database, the version up to which `FLUSHDB` or `FLUSHALL` has deleted all rows.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;

use crate::encode::{VERSION_BYTES, put_version, take_version};
use crate::error::StorageError;
use crate::version::Version;

/// Maximum number of databases: the database number is one byte of the row key.
pub(crate) const DATABASES_MAX: usize = 256;

/// The flush version of every database, shared with the compaction filter, which removes the deleted rows
/// from disk. Flush versions only increase.
#[derive(Clone, Debug, Default)]
pub(crate) struct FlushVersions(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    versions: ArcSwap<Vec<Version>>,
    /// Whether any database was ever cleared. Every read checks this, which is cheaper than loading `versions`.
    is_any_flushed: AtomicBool,
}

impl FlushVersions {
    /// The flush version of `db`; [`Version::ZERO`] if `FLUSHDB` or `FLUSHALL` has never cleared it.
    pub(crate) fn for_db(&self, db: u8) -> Version {
        if self.0.is_any_flushed.load(Ordering::SeqCst) {
            for_db(&self.0.versions.load(), db)
        } else {
            Version::ZERO
        }
    }

    /// All flush versions, indexed by database number. A database whose number is beyond the end of the
    /// vector was never cleared.
    pub(crate) fn all(&self) -> Arc<Vec<Version>> {
        self.0.versions.load_full()
    }

    /// Replaces the flush versions with `merged`, the result of [`FlushVersions::merged_with`].
    pub(crate) fn install(&self, merged: Vec<Version>) {
        self.0.is_any_flushed.fetch_or(!merged.is_empty(), Ordering::SeqCst);
        self.0.versions.store(Arc::new(merged));
    }

    /// For each database, the greater of its current flush version and its entry in `new_versions`. Returns
    /// `None` if no flush version would increase.
    pub(crate) fn merged_with(&self, new_versions: &[Version]) -> Option<Vec<Version>> {
        let mut merged = self.all().to_vec();
        let database_count = new_versions.len().min(DATABASES_MAX);
        if merged.len() < database_count {
            merged.resize(database_count, Version::ZERO);
        }
        let mut has_increased = false;
        for (current_version, new_version) in merged.iter_mut().zip(new_versions) {
            if *new_version > *current_version {
                *current_version = *new_version;
                has_increased = true;
            }
        }
        has_increased.then_some(merged)
    }
}

/// Looks up `db` in `flush_versions`, which is indexed by database number. Returns [`Version::ZERO`] if the
/// database was never cleared.
pub(crate) fn for_db(flush_versions: &[Version], db: u8) -> Version {
    flush_versions.get(usize::from(db)).copied().unwrap_or_default()
}

/// Encodes the metadata record that persists the flush versions: 16 bytes per database, starting at database
/// 0.
pub(crate) fn encode(flush_versions: &[Version]) -> Vec<u8> {
    let mut out = Vec::with_capacity(flush_versions.len() * VERSION_BYTES);
    flush_versions.iter().for_each(|version| put_version(&mut out, *version));
    out
}

/// Decodes the output of [`encode`].
pub(crate) fn decode(bytes: &[u8]) -> Result<Vec<Version>, StorageError> {
    let corrupt = || StorageError::corrupt("malformed record of flush versions");
    let (versions, rest) = bytes.as_chunks::<VERSION_BYTES>();
    if !rest.is_empty() || versions.len() > DATABASES_MAX {
        return Err(corrupt());
    }
    versions.iter().map(|bytes| Ok(take_version(bytes).ok_or_else(corrupt)?.0)).collect()
}
