//! Limits the memory of a read set that has many collections, each of which is too small for the store to page it.

use std::cell::{Cell, OnceCell};

use gyre_storage::{Record, SharedSpillFile};

use super::AttemptHost;
use super::bulk::read_pages;

/// An attempt keeps collections in memory until they fill this many [spill buffers](gyre_storage::SpillSpace).
const RESIDENT_BUFFERS_MAX: usize = 2;
/// A smaller collection takes about as much memory as the root and the current leaf of a paged one.
const SPILLED_BYTES_MIN: usize = 8 << 10;

/// Decides which of an attempt's collections move to a spill file.
#[derive(Default)]
pub(super) struct ReadSpiller {
    resident_bytes: Cell<usize>,
    /// Holds `None` if the file could not be created.
    file: OnceCell<Option<SharedSpillFile>>,
}

impl ReadSpiller {
    /// Returns the form in which the read set keeps `record`. Spilling takes time in proportion to the size of the
    /// record, so pass only a record that has just been read from disk or from another node.
    ///
    /// If the disk is full or fails, the record stays in memory, where the memory budget limits it.
    pub(super) async fn admit(&self, host: &impl AttemptHost, record: Record) -> Record {
        let (bytes, space) = (record.spillable_bytes(), host.store().spill_space());
        let resident_bytes = self.resident_bytes.get() + bytes;
        if bytes >= SPILLED_BYTES_MIN
            && resident_bytes / RESIDENT_BUFFERS_MAX > space.buffer_bytes()
            && let Some(file) = self.file.get_or_init(|| SharedSpillFile::create(space).ok()).clone()
        {
            let original = record.clone();
            return Box::pin(read_pages(host, move || original.spill(&file))).await.unwrap_or(record);
        }
        self.resident_bytes.set(resident_bytes);
        record
    }
}
