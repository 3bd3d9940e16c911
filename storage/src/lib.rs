//! A replica's local storage: versioned rows, their ordering and merge rules, and the storage engines.

mod batch;
mod cache;
mod census;
mod changes;
mod counted;
mod elements;
mod encode;
mod engine;
mod error;
mod expiry;
mod family;
mod hints;
mod horizon;
pub mod hyperloglog;
mod incomplete;
pub mod key;
mod latest;
mod options;
mod purge;
mod read;
pub mod record;
mod room;
pub mod row;
mod scan;
pub mod siblings;
mod slots;
mod stats;
mod store;
mod superseded;
pub mod tree;
mod usage;
pub mod varint;
pub mod version;

pub use batch::{Batch, SharedString};
pub use census::KeyCount;
pub use changes::{Change, Changes};
pub use elements::{
    CHUNK_BYTES, Clearing, Element, Elements, Kind, LIST_MIDDLE, NOBODY, OUTLINE_MAX, Observed, Outline,
    Patch, PatchedElement, Place, RANK_SHIFT, Side, Text, Unlike, Writer, outer, score_key,
};
pub use encode::PART_BYTES;
pub use engine::memory::MemoryDisk;
pub use error::StorageError;
pub use expiry::{Due, ExpiryCursor};
pub use hints::{ExpiryPass, Hint, HintCounts, HintStats};
pub use key::{Extent, KeyRef, REPEATED_NAME_BYTES_MAX, SLOTS, Slot, repeated_name_bytes};
pub use options::{FsyncPolicy, Memtable, StoreOptions};
pub use purge::PurgeHorizon;
pub use record::{
    CounterCell, LiveSibling, Record, RecordBuilder, Register, SiblingCell, SiblingState, View, parse_integer,
};
pub use room::DiskStats;
pub use row::{ACTOR_ROTATION, Body, Cell, FORMED_BYTES_MAX, Form, Row, is_same_process};
pub use scan::{KeysPage, LiveKey, PREFIX_END, ScanPage};
pub use slots::{SlotRun, SlotSet};
pub use stats::{DamageStats, EngineStats, StoreStats};
pub use store::{
    Checkpoint, ElementsPage, FORMAT, PurgeStep, Sample, Store, SweepPass, SweepStep, TOUCHED_MAX, Weigh,
    Weighed,
};
pub use usage::{Usage, Use};
pub use version::{Hlc, UnixMillis, Version};
