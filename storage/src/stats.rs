//! Store statistics, for `/metrics` and `INFO`.

use crate::disk_space::DiskStats;
use crate::tree::TreeStats;

/// Counters and gauges of paged collections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PageStats {
    /// Number of keys that are paged.
    pub collections: u64,
    /// The memory of the cached and the modified pages.
    pub memory_bytes: u64,
    /// Number of pages that were not in the page cache.
    pub pages_read: u64,
    pub pages_written: u64,
}

/// Counters and gauges of a storage engine, such as RocksDB. Counters start at zero when the store is opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Estimated number of rows, including old versions.
    pub rows_estimated: u64,
    pub memtable_bytes: u64,
    /// Total size of the table (SST) files that are in use.
    pub table_bytes: u64,
    pub block_cache_bytes: u64,
    /// Memory that the indexes and filters of table files use outside the block cache.
    pub table_readers_bytes: u64,
    /// Number of table files at each level of the LSM tree, beginning with level 0.
    pub files_at_level: Vec<u64>,
    /// Estimated bytes that compactions still have to rewrite.
    pub compaction_pending_bytes: u64,
    pub compactions_running: u64,
    pub flushes_running: u64,
    /// The throttled write rate in bytes per second; 0 if writes are not throttled.
    pub delayed_write_rate: u64,
    /// Whether the engine has stopped accepting writes until compaction catches up.
    pub is_write_stopped: bool,
    /// Number of errors in memtable flushes and compactions.
    pub background_errors: u64,
}

impl EngineStats {
    /// The size of the SST files and memtables, which approximates the disk usage.
    pub fn data_bytes(&self) -> u64 {
        self.table_bytes + self.memtable_bytes
    }
}

/// Statistics on disk corruption (checksum mismatches).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CorruptionStats {
    /// Number of reads and writes that failed because of corruption, regardless of whether the operation
    /// itself or an earlier compaction detected the corruption.
    pub errors: u64,
    /// Whether the store needs to be [salvaged](crate::Store::salvage).
    pub needs_salvage: bool,
    /// Number of completed salvages.
    pub salvages: u64,
    /// Number of slots that may have lost rows. The store rejects reads of these slots until anti-entropy has
    /// restored the rows.
    pub incomplete_slots: u64,
}

/// Counters and gauges of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Number of batches written to the engine. A string of more than 1 MiB is written in several batches.
    pub commits: u64,
    pub rows_committed: u64,
    /// Reads served by the row cache.
    pub cache_hits: u64,
    /// Reads that did not go to the engine, because the row cache's Bloom filter showed that the key is
    /// absent.
    pub cache_absent: u64,
    /// Reads that missed the row cache and went to the engine.
    pub cache_misses: u64,
    /// Keys in the row cache.
    pub cache_entries: u64,
    /// Bytes in the row cache.
    pub cache_bytes: u64,
    pub tree: TreeStats,
    pub pages: PageStats,
    pub corruption: CorruptionStats,
    pub disk: DiskStats,
    pub engine: EngineStats,
}
