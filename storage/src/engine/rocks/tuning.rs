//! RocksDB configuration. See `docs/decisions` and `storage/benches` for the measurements on which these
//! settings are based.

use std::ffi::CStr;

use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, CompactionDecision, DB, DBCompressionType, DBRecoveryMode,
    Options, SliceTransform,
};

use super::memtable::bucketed_memtable_options;
use crate::encode::key_prefix_of;
use crate::family::Family;
use crate::flush_version::FlushVersions;
use crate::options::{Compression, StoreOptions};
use crate::superseded::SupersededFilter;

/// Bloom filter bits per key, for a false positive rate of about 0.1%. The rate must be low, because a read
/// checks the filters of several files, and a false positive in any of them causes a useless disk read. In a
/// measurement with only 10 bits per key, one in fifteen `INCR` commands on a nonexistent key caused such a
/// disk read.
const BLOOM_BITS_PER_KEY: f64 = 15.0;
/// Maximum memtable size for the column families other than that of the rows.
const SMALL_MEMTABLE_BYTES_MAX: usize = 4 << 20;
/// The key of a dirty mark begins with the number of a segment of the ring, which has this many bits.
const DIRTY_MARK_BITS: u32 = 18;
/// The write buffer for rows ([`StoreOptions::memtable_bytes`]) is split into at most this many small
/// memtables, which are merged when they are flushed. An insert then searches a structure that fits in the
/// CPU cache, and yet a flush writes as large an SST file as it would with a single large memtable. The cost
/// is that RocksDB starts a new write-ahead log file for each memtable.
const MEMTABLES_PER_FLUSH_MAX: usize = 32;
/// Minimum size of each of those small memtables.
const ROW_MEMTABLE_BYTES_MIN: usize = 1 << 20;
/// Maximum number of pending memtable flushes, each of about [`StoreOptions::memtable_bytes`]. RocksDB blocks
/// writes when that much row data is waiting to be flushed.
pub(super) const PENDING_FLUSHES_MAX: usize = 3;
/// The numbers of level-0 files that trigger a compaction, a write slowdown, and a write stop. Allowing more
/// files means fewer compactions. That saves work, because each compaction also rewrites data of the next
/// level: about as much as the level-0 files hold, or the whole data set if that is smaller. But more files
/// slow down reads, which check one Bloom filter per file.
const LEVEL0_FILE_LIMITS: [i32; 3] = [8, 24, 48];
/// The fraction of a memtable used for its Bloom filter: about 20 bits per 100-byte row.
const MEMTABLE_BLOOM_RATIO: f64 = 0.02;
/// An SST file of the expiry index is compacted if any `DELETIONS_WINDOW` consecutive entries include at
/// least `DELETIONS_TRIGGER` deletions.
const DELETIONS_WINDOW: usize = 4_096;
const DELETIONS_TRIGGER: usize = 2_048;
/// An SST file of pages or of the change index is compacted if at least this fraction of its entries are deletions.
const DERIVED_DELETIONS_RATIO: f64 = 0.7;
/// A read that misses the caches copies, verifies and decompresses one block.
const BLOCK_BYTES: usize = 4 << 10;
/// The block cache is a segmented LRU cache. Up to this fraction of it holds indexes, filters and blocks that were read
/// more than once, and protects them from the blocks that were read only once.
const PROTECTED_CACHE_RATIO: f64 = 0.9;
/// About the size of one page, so that a lookup decompresses little else.
const POINT_LOOKUP_BLOCK_BYTES: usize = 2 << 10;
/// Each time RocksDB has written this many bytes to a file, it asks the OS to start writing them to disk, so
/// that a later sync does not have gigabytes to write.
const SYNC_STEP_BYTES: u64 = 1 << 20;
/// Limits for RocksDB's info log.
const LOG_BYTES_MAX: usize = 8 << 20;
const LOG_FILES_MAX: usize = 4;

/// Options for the database and its column families.
pub(super) struct Tuning {
    pub(super) database_options: Options,
    pub(super) memtable_bytes: usize,
    /// See [`base_family_options`].
    base_options: Options,
    flush_versions: FlushVersions,
}

impl Tuning {
    pub(super) fn new(options: &StoreOptions, flush_versions: FlushVersions) -> Tuning {
        let memtable_bytes = options.memtable_bytes;
        Tuning {
            database_options: database_options(options),
            memtable_bytes,
            base_options: base_family_options(options),
            flush_versions,
        }
    }

    /// Options for the column family `name`.
    pub(super) fn family_options(&self, name: &str) -> Options {
        match name {
            _ if name == Family::Rows.name() => self.row_family_options(),
            _ if name == Family::Expiry.name() => self.expiry_family_options(),
            _ if name == Family::Dirty.name() => {
                self.common_options(self.small_memtable_bytes(), DIRTY_MARK_BITS)
            }
            _ if name == Family::Pages.name() => self.page_family_options(),
            _ if name == Family::ChangeIndex.name() => self.change_index_options(),
            _ if name == Family::Transactions.name() => self.transaction_log_options(),
            _ => self.common_options(self.small_memtable_bytes(), u32::BITS),
        }
    }

    /// Selects when level 0 of the rows is compacted. See [`read_write_mix`](super::read_write_mix).
    pub(super) fn apply_read_write_mix(db: &DB, do_reads_dominate: bool) -> Result<(), rocksdb::Error> {
        let file_count = if do_reads_dominate { 1 } else { LEVEL0_FILE_LIMITS[0] };
        db.set_options(&[("level0_file_num_compaction_trigger", &file_count.to_string())])
    }

    fn small_memtable_bytes(&self) -> usize {
        (self.memtable_bytes / 4).clamp(ROW_MEMTABLE_BYTES_MIN, SMALL_MEMTABLE_BYTES_MAX)
    }

    fn row_family_options(&self) -> Options {
        let memtables_per_flush =
            (self.memtable_bytes / ROW_MEMTABLE_BYTES_MIN).clamp(1, MEMTABLES_PER_FLUSH_MAX);
        let mut options = self.common_options(self.memtable_bytes / memtables_per_flush, u32::BITS);
        options.set_min_write_buffer_number_to_merge(saturating_i32(memtables_per_flush));
        options.set_max_write_buffer_number(saturating_i32(memtables_per_flush * PENDING_FLUSHES_MAX));
        options.set_max_bytes_for_level_base(base_level_bytes(self.memtable_bytes));
        // The flush at shutdown adds a small file, which must not make a restart rewrite level 0.
        // `apply_read_write_mix` replaces this limit once the engine is in use.
        options.set_level_zero_file_num_compaction_trigger(2 * LEVEL0_FILE_LIMITS[0]);
        // The Bloom filters hold whole Redis keys. The position prefix would not be selective: all keys with the
        // same hash tag share 2^18 prefixes.
        options.set_prefix_extractor(SliceTransform::create(
            c"gyre.key",
            |row_key| key_prefix_of(row_key).unwrap_or(row_key),
            Some(|row_key| key_prefix_of(row_key).is_some()),
        ));
        // A read that misses the row cache searches the memtables, and most of them do not contain the key.
        // With a Bloom filter, the read can rule out such a memtable without searching it.
        options.set_memtable_prefix_bloom_ratio(MEMTABLE_BLOOM_RATIO);
        options.set_compaction_filter_factory(FilterFactory(self.flush_versions.clone()));
        options
    }

    /// The expiry index is a queue: entries are deleted at the front as fast as they are added at the back.
    /// Every pass of the expiry sweeper must skip the deleted entries until they are compacted, so files with
    /// a high proportion of deletions are compacted early.
    fn expiry_family_options(&self) -> Options {
        let mut options = self.common_options(self.small_memtable_bytes(), u32::BITS);
        options.add_compact_on_deletion_collector_factory(DELETIONS_WINDOW, DELETIONS_TRIGGER, 0.0);
        options
    }

    /// A bulk write appends its chunks to the transaction log. If the files are small, most of them do not overlap
    /// with the next level, and move there without being rewritten.
    fn transaction_log_options(&self) -> Options {
        let mut options = self.common_options(self.small_memtable_bytes(), u32::BITS);
        options.set_target_file_size_base(2 * self.small_memtable_bytes() as u64);
        options
    }

    /// Pages are read by point lookups, and their keys do not begin with a ring position. Each page is deleted soon
    /// after its content changes, so deletions are compacted early.
    fn page_family_options(&self) -> Options {
        let table_options = format!("block_size={POINT_LOOKUP_BLOCK_BYTES};whole_key_filtering=true");
        let mut options = with_table_options(self.base_options.clone(), &table_options);
        set_memtable_size(&mut options, (self.memtable_bytes / 2).max(ROW_MEMTABLE_BYTES_MIN));
        options.add_compact_on_deletion_collector_factory(0, 0, DERIVED_DELETIONS_RATIO);
        options
    }

    /// The change index is appended to, and its entries are deleted soon afterward.
    fn change_index_options(&self) -> Options {
        let mut options = self.base_options.clone();
        set_memtable_size(&mut options, self.small_memtable_bytes());
        // Its entries consist mostly of hashes.
        options.set_compression_type(DBCompressionType::None);
        options.set_bottommost_compression_type(DBCompressionType::None);
        options.add_compact_on_deletion_collector_factory(0, 0, DERIVED_DELETIONS_RATIO);
        options
    }

    /// The options of a column family whose keys begin with a ring position, or that is small. See
    /// [`bucketed_memtable_options`] for `position_bits`.
    fn common_options(&self, bytes_per_memtable: usize, position_bits: u32) -> Options {
        let mut options = self.base_options.clone();
        set_memtable_size(&mut options, bytes_per_memtable);
        bucketed_memtable_options(options, bytes_per_memtable, position_bits)
    }
}

/// Sets the size of a memtable, and the level sizes that suit it.
fn set_memtable_size(options: &mut Options, bytes: usize) {
    options.set_write_buffer_size(bytes);
    options.set_max_bytes_for_level_base(base_level_bytes(bytes));
}

/// The target size of the level below level 0, if a flush writes `flush_bytes`. Each compaction of level 0 rewrites
/// about all of that level, so it must not be much larger than level 0.
fn base_level_bytes(flush_bytes: usize) -> u64 {
    flush_bytes as u64 * u64::from(LEVEL0_FILE_LIMITS[0].unsigned_abs())
}

/// The options from which those of each column family are derived. All derived options share one block cache.
fn base_family_options(store_options: &StoreOptions) -> Options {
    let (mut options, mut table_options) = (Options::default(), BlockBasedOptions::default());
    table_options.set_block_size(BLOCK_BYTES);
    table_options.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
    table_options.set_whole_key_filtering(false);
    // On a large store, the indexes and filters do not fit in the block cache. A read then loads one partition
    // of 4 KiB from each, instead of a megabyte.
    table_options.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table_options.set_partition_filters(true);
    table_options.set_pin_top_level_index_and_filter(true);
    table_options.set_cache_index_and_filter_blocks(true);
    table_options.set_cache_index_and_filter_blocks_with_high_priority(true);
    table_options.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table_options.set_format_version(6);
    options.set_block_based_table_factory(&table_options);
    // The size limit of the write-ahead log can end a memtable while the previous one is being flushed. With RocksDB's
    // default of two memtables, that would stop all writes.
    options.set_max_write_buffer_number(saturating_i32(PENDING_FLUSHES_MAX));
    options.set_level_zero_file_num_compaction_trigger(LEVEL0_FILE_LIMITS[0]);
    options.set_level_zero_slowdown_writes_trigger(LEVEL0_FILE_LIMITS[1]);
    options.set_level_zero_stop_writes_trigger(LEVEL0_FILE_LIMITS[2]);
    options.set_level_compaction_dynamic_level_bytes(true);
    options.set_target_file_size_base(store_options.memtable_bytes as u64);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_bottommost_compression_type(match store_options.compression {
        Compression::Lz4 => DBCompressionType::Lz4,
        Compression::Zstd => DBCompressionType::Zstd,
    });
    // RocksDB's C API cannot set the size of the high-priority pool, but an option string can.
    let capacity = store_options.block_cache_bytes;
    with_table_options(
        options,
        &format!("block_cache={{capacity={capacity};high_pri_pool_ratio={PROTECTED_CACHE_RATIO}}}"),
    )
}

/// Returns `base` with the changes in `table_options`, which is a RocksDB option string.
fn with_table_options(mut base: Options, table_options: &str) -> Options {
    base.get_options_from_string(format!("block_based_table_factory={{{table_options}}}"))
        .expect("the option string is valid")
}

fn database_options(options: &StoreOptions) -> Options {
    let mut database_options = Options::default();
    database_options.create_if_missing(true);
    database_options.create_missing_column_families(true);
    database_options.set_max_background_jobs(saturating_i32(options.background_jobs.max(2)));
    database_options.set_max_open_files(saturating_i32(options.open_sst_files_max));
    // Gyre's own memtable (`storage/memtable`) supports only one writer at a time.
    database_options.set_allow_concurrent_memtable_write(false);
    // A crash or power failure can leave a partly written record only at the end of the write-ahead log. Any
    // other invalid record is corruption.
    database_options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    // A write-ahead log file is deleted only once every column family has flushed the writes in it. This
    // limit forces a flush, so that a rarely written family does not keep old log files forever.
    database_options.set_max_total_wal_size(options.memtable_bytes as u64 * 6);
    database_options.set_bytes_per_sync(SYNC_STEP_BYTES);
    database_options.set_max_log_file_size(LOG_BYTES_MAX);
    database_options.set_keep_log_file_num(LOG_FILES_MAX);
    database_options
}

pub(super) fn manual_compaction_options() -> rocksdb::CompactOptions {
    let mut options = rocksdb::CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options.set_bottommost_level_compaction(rocksdb::BottommostLevelCompaction::ForceOptimized);
    options
}

fn saturating_i32(number: usize) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

/// Creates a filter for each compaction. The filter drops superseded rows, and rows that `FLUSHDB` or
/// `FLUSHALL` had deleted when the compaction started. [`FlushVersions`] holds the versions of those
/// commands, and is unrelated to memtable flushes.
struct FilterFactory(FlushVersions);

impl CompactionFilterFactory for FilterFactory {
    type Filter = Filter;

    fn create(&mut self, _context: CompactionFilterContext) -> Filter {
        Filter(SupersededFilter::new(self.0.all()))
    }

    fn name(&self) -> &CStr {
        c"gyre.superseded"
    }
}

struct Filter(SupersededFilter);

impl CompactionFilter for Filter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> CompactionDecision {
        if self.0.should_drop(key, value) { Decision::Remove } else { Decision::Keep }
    }

    fn name(&self) -> &CStr {
        c"gyre.superseded"
    }
}
