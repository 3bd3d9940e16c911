//! A replica's local storage: versioned rows, their ordering and merge rules, and the storage engines.

mod access_stats;
mod batch;
mod bulk;
mod cache;
mod change_index;
mod changes;
mod disk_space;
mod elements;
mod encode;
mod engine;
mod error;
mod expiry;
mod expiry_log;
mod family;
mod flush_version;
mod garbage;
mod hints;
pub mod hyperloglog;
mod incomplete;
pub mod key;
mod key_counts;
mod options;
mod paged;
mod purge;
mod read;
pub mod record;
pub mod row;
mod scan;
pub mod siblings;
mod slots;
mod spill;
mod stats;
mod store;
mod superseded;
mod timestamp_bounds;
pub mod tree;
pub mod varint;
pub mod version;
mod visibility;
pub mod wire;

pub use access_stats::{AccessReport, AccessStats};
pub use batch::{Batch, SharedString};
pub use bulk::{BulkChange, BulkRows, ChunkFile, RecordLoader};
pub use change_index::ChangeWindow;
pub use changes::{KeyChange, KeyChanges};
pub use disk_space::DiskStats;
pub use elements::{
    BucketDiff, BucketDigests, CHUNK_BYTES, ChunkGeneration, ChunkedString, DIGEST_BUCKETS_MAX, DeltaCursor,
    Element, ElementId, ElementKind, ElementScan, Elements, FieldAttributes, Increment, LIST_MIDDLE,
    ListSide, ObservedWrites, PENDING_MS_BITS, PENDING_SEQUENCE_BITS, Patch, PatchedElement, PendingList,
    PendingListId, RANK_SHIFT, SHARED_RANK, ScoreIndex, SharedSpillFile, Sorter, StreamTrim, WriteOrigin,
    count_lookups, encode_score, outer_position, with_cached_pages, with_page_reads, with_scan_limit,
};
pub use encode::PART_BYTES;
pub use engine::memory::MemoryDisk;
pub use error::StorageError;
pub use expiry::{DueEntry, DueFields, ExpiryCursor};
pub use expiry_log::{ExpiredKey, ExpiryLog};
pub use hints::{Hint, HintCounts, HintExpiryPass, HintStats};
pub use key::{KeyRef, Projection, REPEATED_NAME_BYTES_MAX, SLOTS, Slot, repeated_name_bytes};
pub use key_counts::KeyCount;
pub use options::{Compression, FsyncPolicy, StoreOptions};
pub use purge::GcWatermark;
pub use record::{
    CounterCell, LiveSibling, Record, RecordBuilder, Register, SiblingCell, SiblingState, ValueView,
    parse_integer,
};
pub use row::{ACTOR_ROTATION_STEP, Body, Cell, EMBSTR_BYTES_MAX, Row, StringEncoding, is_same_process};
pub use scan::{KeysPage, LiveKey, PREFIX_END, ScanPage};
pub use slots::{SlotRange, SlotSet};
pub use spill::{SpillSpace, SpilledBlocks};
pub use stats::{CorruptionStats, EngineStats, PageStats, StoreStats};
pub use store::{
    Checkpoint, CompactionRange, ElementsPage, EvictionSample, FORMAT, HiddenRowQuery, MeasureRequest,
    MeasuredPage, PREFETCH_KEYS_MAX, PurgeStep, STAGED_ENTRY_BIT, Store, SweepPass, SweepStep,
};
pub use version::{Hlc, UnixMillis, Version};
