//! Tests of the store's guarantees on every storage engine. All of these tests are in one binary to save
//! build time, because each test binary has to link RocksDB.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    reason = "a panic in a test is a test failure"
)]

#[cfg(feature = "rocksdb")]
mod bloom_filters;
mod change_index;
#[path = "../common/mod.rs"]
mod common;
mod contract;
mod dense_reads;
#[cfg(feature = "rocksdb")]
mod fixture;
mod hints;
#[cfg(feature = "rocksdb")]
mod kill;
mod large_collections;
mod laws;
mod long_strings;
#[cfg(feature = "rocksdb")]
mod memory;
mod paged;
mod purge;
#[cfg(feature = "rocksdb")]
mod reclaim;
#[cfg(feature = "rocksdb")]
mod shutdown;
mod stress;
mod sweep;
#[cfg(feature = "rocksdb")]
mod table_files;
mod tree;
