//! Storage metrics: the row cache, RocksDB, Merkle trees and corruption.

use gyre_storage::tree::TreeStats;
use gyre_storage::{CorruptionStats, StoreStats};

use super::MetricFamilies;

/// Adds all metrics of the store.
pub(super) fn add(out: &mut MetricFamilies, stats: &StoreStats) {
    let StoreStats { tree, corruption, disk, engine, .. } = stats;
    out.gauge(
        "gyre_disk_free_bytes",
        "Free space on the store's disk, minus the space that the memtables will need when they are flushed.",
        disk.free_bytes,
    );
    out.gauge(
        "gyre_disk_reserve_bytes",
        "Free disk space below which the node rejects all writes except deletes.",
        disk.reserve_bytes,
    );
    out.gauge(
        "gyre_disk_full",
        "1 while the disk is full, so that the node rejects all writes except deletes.",
        u64::from(disk.is_full),
    );
    add_merkle_trees(out, tree);
    add_corruption(out, corruption);
    out.counter("gyre_store_commits_total", "Batches of rows committed to the store.", stats.commits);
    out.counter("gyre_store_rows_committed_total", "Rows committed.", stats.rows_committed);
    out.counter("gyre_row_cache_hits_total", "Reads served from the row cache.", stats.cache_hits);
    out.counter(
        "gyre_row_cache_absent_total",
        "Reads that needed no disk access because a Bloom filter showed that the key does not exist.",
        stats.cache_absent,
    );
    out.counter(
        "gyre_row_cache_misses_total",
        "Reads that missed the row cache and went to RocksDB.",
        stats.cache_misses,
    );
    out.gauge("gyre_row_cache_entries", "Keys in the row cache.", stats.cache_entries);
    out.gauge("gyre_row_cache_bytes", "Bytes in the row cache.", stats.cache_bytes);
    out.gauge(
        "gyre_paged_collections",
        "Large collections that are read from disk in pages.",
        stats.pages.collections,
    );
    out.gauge(
        "gyre_page_cache_bytes",
        "Bytes in the cached and the modified pages of collections.",
        stats.pages.memory_bytes,
    );
    out.counter(
        "gyre_page_reads_total",
        "Pages of collections that were not in the page cache.",
        stats.pages.pages_read,
    );
    out.counter(
        "gyre_page_writes_total",
        "Pages of collections that were written.",
        stats.pages.pages_written,
    );
    out.gauge(
        "gyre_rocksdb_rows",
        "Estimated number of rows, including old versions.",
        engine.rows_estimated,
    );
    out.gauge("gyre_rocksdb_memtable_bytes", "Bytes in memtables.", engine.memtable_bytes);
    out.gauge(
        "gyre_rocksdb_table_bytes",
        "Total size of the SST files that RocksDB currently uses.",
        engine.table_bytes,
    );
    out.gauge("gyre_rocksdb_block_cache_bytes", "Bytes in the block cache.", engine.block_cache_bytes);
    out.gauge(
        "gyre_rocksdb_table_readers_bytes",
        "Memory used by the indexes and filters of SST files, outside the block cache.",
        engine.table_readers_bytes,
    );
    out.gauges(
        "gyre_rocksdb_files",
        "SST files, by level of the LSM tree.",
        engine.files_at_level.iter().enumerate().map(|(level, files)| ([("level", level)], *files)),
    );
    out.gauge(
        "gyre_rocksdb_compaction_pending_bytes",
        "Estimated bytes that pending compactions must rewrite.",
        engine.compaction_pending_bytes,
    );
    out.gauge("gyre_rocksdb_compactions_running", "Compactions running.", engine.compactions_running);
    out.gauge("gyre_rocksdb_flushes_running", "Memtable flushes running.", engine.flushes_running);
    out.gauge(
        "gyre_rocksdb_delayed_write_bytes_per_second",
        "Rate to which writes are throttled, in bytes per second; 0 if they are not throttled.",
        engine.delayed_write_rate,
    );
    let is_write_stopped = u64::from(engine.is_write_stopped);
    out.gauge("gyre_rocksdb_write_stopped", "1 while writes wait for compaction.", is_write_stopped);
    out.counter(
        "gyre_rocksdb_background_errors_total",
        "Errors in memtable flushes and compactions.",
        engine.background_errors,
    );
}

/// Adds the metrics of the Merkle trees. A *segment* is a sixteenth of a slot. A commit marks the segments
/// that it changes as *dirty*, which means that their keys must be hashed again.
fn add_merkle_trees(out: &mut MetricFamilies, tree: &TreeStats) {
    out.gauge("gyre_merkle_keys", "Keys in the Merkle trees, including deleted keys.", tree.keys);
    out.gauge("gyre_merkle_leaves", "Leaves of the Merkle trees.", tree.leaves);
    out.gauge("gyre_merkle_bytes", "Bytes of the Merkle trees on disk, before compression.", tree.bytes);
    out.gauge(
        "gyre_merkle_dirty_segments",
        "Segments (sixteenths of a slot) that have changed, so that their Merkle digests must be recomputed.",
        tree.dirty_segments,
    );
    let stale_slots = tree.stale_slots;
    out.gauge("gyre_merkle_stale_slots", "Slots whose entire Merkle tree must be recomputed.", stale_slots);
    out.counter(
        "gyre_merkle_dirty_marks_total",
        "Times that a commit marked a segment (a sixteenth of a slot) as changed.",
        tree.marks_written,
    );
    out.counter(
        "gyre_merkle_hashed_segments_total",
        "Segments (sixteenths of a slot) whose Merkle digests were recomputed.",
        tree.segments_hashed,
    );
    out.counter(
        "gyre_merkle_hashed_keys_total",
        "Keys that were hashed to recompute Merkle digests.",
        tree.keys_hashed,
    );
}

fn add_corruption(out: &mut MetricFamilies, corruption: &CorruptionStats) {
    out.counter(
        "gyre_corruption_errors_total",
        "Reads and compactions that found a checksum mismatch.",
        corruption.errors,
    );
    out.gauge(
        "gyre_salvage_pending",
        "1 while the store is corrupted and its readable data has yet to be salvaged into a new store.",
        u64::from(corruption.needs_salvage),
    );
    let salvages = corruption.salvages;
    out.counter("gyre_salvages_total", "Times that the store was salvaged after corruption.", salvages);
    out.gauge(
        "gyre_incomplete_slots",
        "Slots for which this node serves no reads from its own store until anti-entropy has restored their data.",
        corruption.incomplete_slots,
    );
}
