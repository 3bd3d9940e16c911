//! Options for opening a store.

use std::path::PathBuf;

use crate::elements::{ELEMENT_OVERHEAD_BYTES, NODE_ENTRIES_MAX};

const LARGE_COLLECTION_THRESHOLD: usize = 4_096;
const LARGE_COLLECTION_BYTES_MIN: usize = 64 << 10;
const LARGE_COLLECTION_BYTES_MAX: usize = 512 << 10;
const COLLECTION_BYTES_MAX: usize = 32 << 20;
const SPILL_BUFFER_BYTES_MIN: usize = 1 << 10;

/// Determines when commits are synced to stable storage. Corresponds to Redis's `appendfsync` setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FsyncPolicy {
    /// A commit returns once its rows are on stable storage.
    Always,
    /// A commit returns once the operating system has its rows, and [`crate::Store::sync`] is called once per
    /// second. A process crash loses nothing; a power failure loses at most the last second.
    #[default]
    EverySecond,
    /// Like [`FsyncPolicy::EverySecond`], but without syncs: the operating system decides when to write the
    /// data to disk.
    No,
}

/// The compression algorithm of the last level of SST files, which holds about nine tenths of the data. The other
/// levels are rewritten often, and always use LZ4.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Compression {
    /// Decompression is a small part of the cost of a read.
    #[default]
    Lz4,
    /// Takes less space, but decompression is a quarter of the cost of a read that misses the caches.
    Zstd,
}

/// Options for opening a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreOptions {
    /// The data directory; created if it does not exist.
    pub dir: PathBuf,
    /// When commits are synced to stable storage.
    pub fsync: FsyncPolicy,
    /// The amount of row data that is buffered in memtables before it is flushed to an SST file.
    pub memtable_bytes: usize,
    /// Applies to files that are written from now on. Files with any compression can be read.
    pub compression: Compression,
    /// Size of the cache for SST file blocks.
    pub block_cache_bytes: usize,
    /// Size of the row cache; 0 disables it. The memory of paged collections is deducted from this size. The key
    /// filter, a Bloom filter that tells which keys are absent, is allocated in addition to the row cache, and is
    /// 1/32 of the cache's size.
    pub row_cache_bytes: usize,
    /// Size of the cache for the pages of paged collections. Their modified pages take up to half as much again.
    pub page_cache_bytes: usize,
    /// Maximum number of elements or children in a page, from 2 to 63.
    pub page_entries_max: usize,
    /// A collection is *large* if it has more elements than this, including tombstones, or if it exceeds
    /// `large_collection_bytes`. A large collection that is not in the row cache is paged: the store reads only the
    /// parts of it that are accessed.
    pub large_collection_threshold: usize,
    /// The most that a read from disk loads of one collection. `collection_bytes_max` applies instead if it is lower.
    pub large_collection_bytes: usize,
    /// The size at which a collection leaves the row cache. Building its pages then takes about a second for every
    /// 50 MB.
    pub collection_bytes_max: usize,
    /// The memory that one intermediate result of a command may take before it is [spilled](crate::SpillSpace).
    pub spill_buffer_bytes: usize,
    /// A number for the [change index](crate::Store::change_digests), which must differ between replicas. It may
    /// change at a restart, so a random number is suitable.
    pub change_index_salt: u64,
    /// Approximate limit on the total size of hints. Beyond the limit, new hints are dropped, and their slots
    /// are marked for repair.
    pub hint_bytes_max: u64,
    /// Maximum number of open SST files. Apart from SST files, the store opens only a few files.
    pub open_sst_files_max: usize,
    /// Number of threads for memtable flushes and compactions.
    pub background_jobs: usize,
}

impl StoreOptions {
    /// The default options for a store in `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> StoreOptions {
        StoreOptions {
            dir: dir.into(),
            fsync: FsyncPolicy::EverySecond,
            memtable_bytes: 64 << 20,
            compression: Compression::default(),
            block_cache_bytes: 128 << 20,
            row_cache_bytes: 384 << 20,
            page_cache_bytes: 96 << 20,
            page_entries_max: NODE_ENTRIES_MAX,
            large_collection_threshold: LARGE_COLLECTION_THRESHOLD,
            large_collection_bytes: LARGE_COLLECTION_BYTES_MAX,
            collection_bytes_max: COLLECTION_BYTES_MAX,
            spill_buffer_bytes: COLLECTION_BYTES_MAX,
            change_index_salt: 0,
            hint_bytes_max: 256 << 20,
            open_sst_files_max: 4_096,
            background_jobs: 2,
        }
    }

    /// Sets the size of the row cache, and the options of paged collections that suit it.
    #[must_use]
    pub fn with_row_cache(self, bytes: usize) -> StoreOptions {
        let collection_bytes_max = (bytes / 16).min(COLLECTION_BYTES_MAX);
        StoreOptions {
            row_cache_bytes: bytes,
            page_cache_bytes: bytes / 4,
            // A tiny cache must still hold a few dozen pages.
            page_entries_max: (bytes >> 14).clamp(4, NODE_ENTRIES_MAX),
            large_collection_threshold: (collection_bytes_max / ELEMENT_OVERHEAD_BYTES)
                .min(LARGE_COLLECTION_THRESHOLD),
            large_collection_bytes: (bytes / 128)
                .clamp(LARGE_COLLECTION_BYTES_MIN, LARGE_COLLECTION_BYTES_MAX),
            collection_bytes_max,
            spill_buffer_bytes: collection_bytes_max.max(SPILL_BUFFER_BYTES_MIN),
            ..self
        }
    }
}

/// The limits beyond which a collection is [large](StoreOptions::large_collection_threshold).
#[derive(Clone, Copy, Debug)]
pub(crate) struct CollectionLimits {
    pub(crate) elements_max: usize,
    pub(crate) bytes_max: usize,
}

impl CollectionLimits {
    /// A collection with at most this many elements gains nothing from pages, however long the elements are.
    const FEW_ELEMENTS: usize = 16;

    pub(crate) fn is_exceeded_by(self, element_count: usize, bytes: usize) -> bool {
        element_count > self.elements_max
            || element_count > CollectionLimits::FEW_ELEMENTS && bytes > self.bytes_max
    }
}
