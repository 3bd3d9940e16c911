//! Row visibility: hides the rows that `FLUSHDB` or `FLUSHALL` has deleted (those at or below the database's
//! *flush version*), and the rows of dead keys. A key is *dead* if it was deleted or had expired by the time
//! of its slot's GC watermark.

use std::sync::Arc;

use crate::flush_version;
use crate::key::Slot;
use crate::purge::GcWatermark;
use crate::record::{EffectiveExpiry, Record};
use crate::version::Version;

/// A snapshot of the flush versions and GC watermarks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Visibility {
    /// Flush versions, by database number.
    pub(crate) flush_versions: Arc<Vec<Version>>,
    /// GC watermarks, by slot; empty if no slot has one.
    pub(crate) gc_watermarks: Arc<Vec<GcWatermark>>,
    /// A collection with more elements than this is *large*: a scan that only counts or hashes keys does not
    /// hold all its elements in memory.
    pub(crate) large_collection_threshold: usize,
}

impl Visibility {
    pub(crate) fn flush_version(&self, db: u8) -> Version {
        flush_version::for_db(&self.flush_versions, db)
    }

    /// Whether no flush version or GC watermark has advanced between `other` and `self`.
    pub(crate) fn is_same_snapshot(&self, other: &Visibility) -> bool {
        Arc::ptr_eq(&self.flush_versions, &other.flush_versions)
            && Arc::ptr_eq(&self.gc_watermarks, &other.gc_watermarks)
    }

    /// Applies the GC watermark of `slot` to `record`. Does not apply the flush version.
    pub(crate) fn apply_gc_watermark(&self, slot: Slot, record: Record) -> Record {
        match self.gc_watermarks.get(usize::from(slot)) {
            Some(watermark) if record.has_hidden_rows(watermark.hidden) => {
                record.apply_gc_watermark(watermark.hidden)
            }
            _ => record,
        }
    }

    /// The *effective expiry* of a key: the time from which reads no longer find the key. It takes into
    /// account all rows of the key's `record`, the flush version of database `db`, and the GC watermark of
    /// `slot`.
    pub(crate) fn effective_expiry(&self, slot: Slot, db: u8, record: Record) -> EffectiveExpiry {
        self.apply_gc_watermark(slot, record).effective_expiry(self.flush_version(db))
    }
}
