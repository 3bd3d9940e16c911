//! Shared helpers of the storage tests: row constructors, and disks on which a store can be opened.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    reason = "a panic in a test is a test failure"
)]
#![allow(dead_code, reason = "each test binary uses only some helpers")]

use gyre_storage::siblings::{Dot, Sibling, SiblingSet, VersionVector};
use gyre_storage::{
    Body, Cell, Hlc, KeyRef, MemoryDisk, PREFIX_END, Record, Row, SlotSet, StorageError, Store, StoreOptions,
    UnixMillis, Version,
};

/// Generates the tests of the *contract* that all engines must fulfill. Each of the named functions takes a
/// [`Disk`], and is run on the in-memory engine and on RocksDB.
#[allow(unused_macros, reason = "each test binary uses only some helpers")]
macro_rules! contract {
    ($($test:ident),* $(,)?) => {
        mod memory {
            $(#[test] fn $test() { super::$test(&super::Disk::memory()); })*
        }
        #[cfg(feature = "rocksdb")]
        mod rocks {
            $(#[test] fn $test() { super::$test(&super::Disk::rocks()); })*
        }
    };
}
#[allow(unused_imports, reason = "each test binary uses only some helpers")]
pub(crate) use contract;

/// A location where a store can be opened, closed and reopened.
pub(crate) enum Disk {
    Memory(MemoryDisk),
    #[cfg(feature = "rocksdb")]
    Rocks(tempfile::TempDir),
}

impl Disk {
    pub(crate) fn memory() -> Disk {
        Disk::Memory(MemoryDisk::new())
    }

    #[cfg(feature = "rocksdb")]
    pub(crate) fn rocks() -> Disk {
        Disk::Rocks(tempfile::tempdir().unwrap())
    }

    /// Simulates a crash; call it after closing every store on the disk. On an in-memory disk, this is a
    /// power failure: the first `surviving_batches` unsynced batches are kept, and the rest are lost. On
    /// RocksDB it does nothing, so all writes survive, as they do when only the process is killed.
    pub(crate) fn crash(&self, surviving_batches: usize) {
        match self {
            Disk::Memory(disk) => disk.crash(surviving_batches),
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(..) => {}
        }
    }

    pub(crate) fn open(&self) -> Store {
        self.try_open().unwrap()
    }

    pub(crate) fn try_open(&self) -> Result<Store, StorageError> {
        self.open_with(|_| {})
    }

    pub(crate) fn open_with(&self, configure: impl Fn(&mut StoreOptions)) -> Result<Store, StorageError> {
        let mut options = StoreOptions::new("");
        options.row_cache_bytes = 8 << 20;
        configure(&mut options);
        match self {
            Disk::Memory(disk) => Store::open_memory(disk, &options),
            #[cfg(feature = "rocksdb")]
            Disk::Rocks(dir) => Store::open(&StoreOptions { dir: dir.path().to_path_buf(), ..options }),
        }
    }
}

pub(crate) fn version(hlc: u64, node: u64) -> Version {
    Version { hlc: Hlc(hlc), node }
}

pub(crate) fn set<'a>(key: &'a [u8], hlc: u64, value: &'a [u8]) -> Row<'a> {
    Row {
        key: KeyRef::new(0, key),
        cell: Cell::Register,
        version: version(hlc, 1),
        expiry: None,
        body: Body::Value(value),
    }
}

pub(crate) fn delete(key: &[u8], hlc: u64) -> Row<'_> {
    Row { body: Body::Tombstone, ..set(key, hlc, b"") }
}

pub(crate) fn counter(key: &[u8], actor: u64, hlc: u64, base: Version, sum: i64) -> Row<'_> {
    Row { cell: Cell::Counter { actor }, body: Body::Counter { base, sum }, ..set(key, hlc, b"") }
}

pub(crate) fn expiring<'a>(key: &'a [u8], hlc: u64, value: &'a [u8], expiry_ms: u64) -> Row<'a> {
    Row { expiry: Some(UnixMillis(expiry_ms)), ..set(key, hlc, value) }
}

pub(crate) fn in_db(db: u8, row: Row<'_>) -> Row<'_> {
    Row { key: KeyRef::new(db, row.key.key), ..row }
}

/// The row of `actor`'s sibling cell of `key`. `context_entries` is its causal context, as (actor, event
/// number) pairs. `values` are the actor's own values, as (event number, expiry, value). An event number
/// identifies one write of an actor.
pub(crate) fn siblings<'a>(
    key: &'a [u8],
    actor: u64,
    hlc: u64,
    base: Version,
    context_entries: &[(u64, u64)],
    values: &[(u64, Option<u64>, &[u8])],
) -> Row<'a> {
    let mut context = VersionVector::default();
    context_entries.iter().for_each(|&(actor, timestamp)| context.observe(Dot { timestamp, actor }));
    let mut sibling_set = SiblingSet::default();
    sibling_set.discard(&context);
    for &(timestamp, expiry, value) in values {
        sibling_set.put(Sibling::new(Dot { timestamp, actor }, expiry.map(UnixMillis), value));
    }
    let mut bytes = Vec::new();
    sibling_set.encode(&mut bytes);
    let body = Body::Siblings { base, set: Vec::leak(bytes) };
    Row { cell: Cell::Siblings { actor }, body, ..set(key, hlc, b"") }
}

/// Stores all of `rows`. The rows normally share one batch. But if two consecutive rows are register rows of
/// the same key, the second one starts a new batch, because a single batch would keep only the newer of the
/// two.
pub(crate) fn commit(store: &Store, rows: &[Row<'_>]) {
    let can_share_batch = |row: &Row<'_>, next: &Row<'_>| {
        (row.key, row.cell, next.cell) != (next.key, Cell::Register, Cell::Register)
    };
    let mut batch = store.batch();
    for rows in rows.chunk_by(can_share_batch) {
        rows.iter().for_each(|row| batch.push(row));
        assert_eq!(batch.len(), rows.len());
        store.commit(&mut batch).unwrap();
        assert!(batch.is_empty(), "a commit clears the batch");
    }
}

pub(crate) fn read(store: &Store, key: &[u8]) -> Record {
    store.read(KeyRef::new(0, key)).unwrap()
}

/// The database, key and record of every key on disk.
pub(crate) fn scan_all_records(store: &Store) -> Vec<(u8, Vec<u8>, Record)> {
    let page = store.scan(None, 0, PREFIX_END, usize::MAX, usize::MAX, true).unwrap();
    assert_eq!(page.next, None);
    page.entries
}

/// The store's count of the keys in database `db` that are live at `now`.
pub(crate) fn live_key_count(store: &Store, db: u8, now: UnixMillis) -> u64 {
    let counts = store.count_keys(&SlotSet::all(), now).unwrap();
    counts.get(usize::from(db)).map_or(0, |count| count.keys)
}

/// Copies the records of `store` into a new store, so that the Merkle trees of the copy are computed from
/// scratch.
pub(crate) fn copy_with_fresh_trees(store: &Store) -> Store {
    let copy = Store::in_memory();
    let flush_versions: Vec<Version> = (0..=u8::MAX).map(|db| store.flush_version(db)).collect();
    copy.set_flush_versions(&flush_versions).unwrap();
    let mut next = Some(0);
    while let Some(from) = next {
        let page = store.scan(None, from, PREFIX_END, 1_000, usize::MAX, true).unwrap();
        for (db, key, record) in &page.entries {
            commit(&copy, &record.rows(KeyRef::new(*db, key)).collect::<Vec<_>>());
        }
        next = page.next;
    }
    copy
}

/// `length` incompressible bytes, which depend on `seed`.
pub(crate) fn random_bytes(seed: usize, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}
