//! Tests of the key counts, which the store updates on each write, and of recounts, which scan the slots
//! whose counts are inexact. The tests also cover the *key filter*, the Bloom filter of all keys.

use proptest::prelude::*;

use super::*;
use crate::MemoryDisk;
use crate::batch::Batch;
use crate::options::StoreOptions;
use crate::purge::GcWatermark;
use crate::row::{Body, Cell, Row};
use crate::store::{Store, SweepPass};
use crate::version::{Hlc, Version};

const NOW: UnixMillis = UnixMillis(1_000);

fn version(hlc: u64) -> Version {
    Version { hlc: Hlc(hlc), node: 1 }
}

fn open(disk: &MemoryDisk, row_cache_bytes: usize) -> Store {
    Store::open_memory(disk, &StoreOptions { row_cache_bytes, ..StoreOptions::new("") }).unwrap()
}

fn commit(store: &Store, keys: std::ops::Range<u64>, hlc: u64, cell: Cell, body: Body<'_>) {
    let mut batch = store.batch();
    for name in keys.map(u64::to_be_bytes) {
        let key = KeyRef::new(0, &name);
        batch.push(&Row { key, cell, version: version(hlc), expiry: None, body });
    }
    store.commit(&mut batch).unwrap();
}

fn set(store: &Store, keys: std::ops::Range<u64>, hlc: u64) {
    commit(store, keys, hlc, Cell::Register, Body::Value(b"v"));
}

fn delete(store: &Store, keys: std::ops::Range<u64>, hlc: u64) {
    commit(store, keys, hlc, Cell::Register, Body::Tombstone);
}

fn exists(store: &Store, key: u64) -> bool {
    !store.read(KeyRef::new(0, &key.to_be_bytes())).unwrap().is_absent()
}

fn key_count(store: &Store) -> u64 {
    store.count_keys(&SlotSet::all(), NOW).unwrap().iter().map(|count| count.keys).sum()
}

#[test]
fn cached_keys_are_counted_without_reading_a_row() {
    let disk = MemoryDisk::new();
    let store = open(&disk, 8 << 20);
    let rows_read_before = disk.rows_read();
    // Commit one key at a time. The row cache hashes keys into groups, and if several keys of a batch fall
    // into the same group, only one of those keys is cached.
    let single_key = |key| key..key + 1;
    (0..3_000).for_each(|key| set(&store, single_key(key), 1));
    (0..2_000).for_each(|key| set(&store, single_key(key), 2));
    let counter = Body::Counter { base: Version::ZERO, sum: 1 };
    (3_000..3_500).for_each(|key| commit(&store, single_key(key), 2, Cell::Counter { actor: 7 }, counter));
    (0..1_000).for_each(|key| delete(&store, single_key(key), 3));
    assert_eq!(key_count(&store), 2_500);
    (1_000..3_500).for_each(|key| delete(&store, single_key(key), 4));
    assert_eq!(key_count(&store), 0);
    assert_eq!(disk.rows_read(), rows_read_before);
}

/// A regression test for a bug that the simulation found (seed 1365, three nodes).
#[test]
fn a_slot_counted_while_the_clock_was_ahead_is_recounted_after_the_clock_is_corrected() {
    let disk = MemoryDisk::new();
    set(&open(&disk, 8 << 20), 0..1, 1);
    let store = open(&disk, 8 << 20);
    let future_time = UnixMillis(NOW.0 + 3_600_000);
    assert_eq!(store.count_keys(&SlotSet::all(), future_time).unwrap()[0].keys, 1);
    assert!(!store.recount_step(future_time, usize::MAX).unwrap());
    let (mut batch, expiry) = (store.batch(), Some(UnixMillis(NOW.0 + 1_000)));
    let key = KeyRef::new(0, b"expiring");
    batch.push(&Row { key, cell: Cell::Register, version: version(2), expiry, body: Body::Value(b"v") });
    store.commit(&mut batch).unwrap();
    assert_eq!(key_count(&store), 2);
}

/// Rows may arrive in any order: here the key is deleted twice, and a counter cell that is based on the
/// second tombstone arrives before that tombstone.
#[test]
fn a_counter_is_left_out_of_the_key_count_until_the_tombstone_that_it_is_based_on_arrives() {
    let store = open(&MemoryDisk::new(), 8 << 20);
    let increment_and_count_keys = |base, hlc| {
        let counter = Body::Counter { base: version(base), sum: 1 };
        commit(&store, 0..1, hlc, Cell::Counter { actor: 7 }, counter);
        key_count(&store)
    };
    delete(&store, 0..1, 1);
    assert_eq!((increment_and_count_keys(1, 2), increment_and_count_keys(3, 4)), (1, 0));
    delete(&store, 0..1, 3);
    assert_eq!(key_count(&store), 1);
}

#[test]
fn flushdb_resets_the_key_count_without_a_scan() {
    let disk = MemoryDisk::new();
    let store = open(&disk, 0);
    // Without a row cache, these writes make the key counts inexact.
    set(&store, 0..3_000, 1);
    set(&store, 0..3_000, 2);
    let rows_read_before = disk.rows_read();
    store.set_flush_versions(&[version(3)]).unwrap();
    assert_eq!(key_count(&store), 0);
    assert_eq!(disk.rows_read(), rows_read_before);
    set(&store, 0..3, 4);
    assert_eq!(key_count(&store), 3);
}

#[test]
fn keys_newer_than_a_flushdb_are_still_counted() {
    let store = Store::in_memory();
    set(&store, 0..100, 1);
    set(&store, 0..10, 9);
    store.set_flush_versions(&[version(5)]).unwrap();
    // Apply a `FLUSHDB` to database 1, with a version that is newer than all rows. This must not reset the
    // counts of database 0.
    store.set_flush_versions(&[Version::ZERO, version(20)]).unwrap();
    while store.recount_step(NOW, 10).unwrap() {}
    assert_eq!(key_count(&store), 10);
}

#[test]
fn estimated_counts_become_exact_incrementally() {
    // The cache has a working Bloom filter, but is too small for any record.
    let store = open(&MemoryDisk::new(), 64 << 10);
    set(&store, 0..500, 1);
    delete(&store, 0..200, 2);
    let mut steps = 0;
    while store.recount_step(NOW, 50 * SEEK_COST_KEYS).unwrap() {
        steps += 1;
    }
    assert!((2..=6).contains(&steps), "{steps}");
    assert_eq!(key_count(&store), 300);
}

#[test]
fn the_key_filter_of_a_new_store_identifies_absent_keys() {
    let store = Store::in_memory();
    assert!(store.is_key_filter_complete() && !store.recount_step(NOW, 1).unwrap());
    set(&store, 0..100, 1);
    assert!((0..100).all(|key| exists(&store, key)) && !(100..400).any(|key| exists(&store, key)));
    let stats = store.stats();
    assert!(stats.cache_absent > 290, "{stats:?}");
    assert_eq!(stats.cache_absent + stats.cache_misses, 300);
}

#[test]
fn a_new_key_is_cached_even_if_its_first_row_is_a_counter_row() {
    let store = Store::in_memory();
    commit(&store, 0..10, 1, Cell::Counter { actor: 7 }, Body::Counter { base: Version::ZERO, sum: 1 });
    assert!((0..10).all(|key| exists(&store, key)));
    assert_eq!(store.stats().cache_hits, 10, "{:?}", store.stats());
}

#[test]
fn a_reopened_store_rebuilds_its_counts_and_key_filter_incrementally() {
    let disk = MemoryDisk::new();
    set(&open(&disk, 8 << 20), 0..100, 1);
    let store = open(&disk, 8 << 20);
    assert!(!store.is_key_filter_complete() && !exists(&store, 200));
    assert_eq!(store.stats().cache_absent, 0);
    // Write a new key after each step of the recount. Some of these keys fall into slots that the scan has
    // already passed, and others into slots that it has yet to reach.
    let mut steps = 1;
    while store.recount_step(NOW, 7).unwrap() {
        set(&store, 1_000 + steps..1_001 + steps, 2);
        steps += 1;
    }
    assert!((10..=40).contains(&steps), "{steps}");
    assert!(store.is_key_filter_complete());
    assert!((0..100).all(|key| exists(&store, key)) && (1_001..1_000 + steps).all(|key| exists(&store, key)));
    assert!(!(200..300).any(|key| exists(&store, key)));
    assert!(store.stats().cache_absent > 90);
    assert_eq!(key_count(&store), 99 + steps);
    store.invalidate_key_counts();
    assert!(!store.is_key_filter_complete() && store.recount_step(NOW, 1).unwrap());
    assert_eq!(key_count(&store), 99 + steps);
}

#[test]
fn the_key_filter_stays_incomplete_if_there_are_too_many_keys() {
    let disk = MemoryDisk::new();
    set(&open(&disk, 8 << 20), 0..500, 1);
    // The larger cache has a Bloom filter that can hold all 500 keys. The filter of the smaller one cannot.
    for (row_cache_bytes, is_filter_complete) in [(16 << 10, true), (2 << 10, false)] {
        let store = open(&disk, row_cache_bytes);
        while store.recount_step(NOW, 100).unwrap() {}
        assert_eq!(store.is_key_filter_complete(), is_filter_complete);
        assert!((0..500).all(|key| exists(&store, key)) && !(500..900).any(|key| exists(&store, key)));
        assert_eq!(key_count(&store), 500, "the remaining slots are counted on demand");
    }
}

/// An operation on the store.
#[derive(Clone, Copy, Debug)]
enum Event {
    /// Writes a row of the given `kind`: 0 is a tombstone, 1 is a counter row, 2 is a value, and anything
    /// higher is a value that expires after `ttl_ms` milliseconds.
    Write {
        db: u8,
        key: u8,
        kind: u8,
        ttl_ms: u64,
    },
    Sweep,
    DeleteFallbackRows {
        key: u8,
    },
    /// Applies a `FLUSHDB` to `db`, which deletes its rows up to the version that was current `events_ago`
    /// events earlier.
    Flush {
        db: u8,
        events_ago: u64,
    },
    /// Runs tombstone GC: removes the keys that the previous `Purge` hid, then hides the keys that were dead
    /// (deleted or expired) `events_ago` events earlier.
    Purge {
        events_ago: u64,
    },
    Recount,
    Reopen,
    Wait {
        ms: u64,
    },
    /// Checks the key counts. As a side effect, this recounts the slots whose counts are inexact.
    Count,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        12 => (0..2u8, 0..6u8, 0..5u8, 1..400u64)
            .prop_map(|(db, key, kind, ttl_ms)| Event::Write { db, key, kind, ttl_ms }),
        2 => Just(Event::Sweep),
        1 => (0..6u8).prop_map(|key| Event::DeleteFallbackRows { key }),
        1 => (0..2u8, 0..6u64).prop_map(|(db, events_ago)| Event::Flush { db, events_ago }),
        1 => (0..6u64).prop_map(|events_ago| Event::Purge { events_ago }),
        1 => Just(Event::Recount),
        1 => Just(Event::Reopen),
        3 => (1..200u64).prop_map(|ms| Event::Wait { ms }),
        4 => Just(Event::Count),
    ]
}

/// The state of a property test: a store, the current time, and the last assigned timestamp.
struct World {
    disk: MemoryDisk,
    row_cache_bytes: usize,
    store: Store,
    now: UnixMillis,
    hlc: u64,
}

impl World {
    fn apply(&mut self, event: Event) {
        self.hlc += 1;
        match event {
            Event::Write { db, key, kind, ttl_ms } => self.write(db, &[key], kind, ttl_ms),
            Event::Sweep => drop(self.store.sweep(SweepPass::default(), self.now, 100).unwrap()),
            Event::DeleteFallbackRows { key } => {
                let name = [key];
                let record = self.store.read(KeyRef::new(0, &name)).unwrap();
                self.store.delete_fallback_rows(KeyRef::new(0, &name), &record).unwrap();
            }
            Event::Flush { db, events_ago } => {
                let mut flush_versions = vec![Version::ZERO; 2];
                flush_versions[usize::from(db)] = version(self.hlc.saturating_sub(events_ago));
                self.store.set_flush_versions(&flush_versions).unwrap();
            }
            Event::Purge { events_ago } => self.purge(Hlc(self.hlc.saturating_sub(events_ago))),
            Event::Recount => drop(self.store.recount_step(self.now, 2).unwrap()),
            Event::Reopen => self.store = open(&self.disk, self.row_cache_bytes),
            Event::Wait { ms } => self.now = UnixMillis(self.now.0 + ms),
            Event::Count => self.check_key_counts(),
        }
    }

    fn purge(&self, hidden: Hlc) {
        for slot in (0..6u8).map(|key| KeyRef::new(0, &[key]).slot()) {
            let GcWatermark { confirmed: purgeable, .. } = self.store.gc_watermark(slot);
            self.store
                .raise_gc_watermarks(&[(slot, GcWatermark { purgeable, ..Default::default() })])
                .unwrap();
            self.store.purge(slot, None, 100).unwrap();
            let watermark = GcWatermark { hidden, confirmed: hidden, purgeable };
            self.store.raise_gc_watermarks(&[(slot, watermark)]).unwrap();
        }
    }

    fn write(&self, db: u8, name: &[u8], kind: u8, ttl_ms: u64) {
        let key = KeyRef::new(db, name);
        let record = self.store.read(key).unwrap();
        let expires_at = (kind > 2).then_some(UnixMillis(self.now.0 + ttl_ms));
        let (cell, expiry, body) = match kind {
            0 => (Cell::Register, None, Body::Tombstone),
            1 => (Cell::Counter { actor: 3 }, None, Body::Counter { base: record.base(), sum: 1 }),
            _ => (Cell::Register, expires_at, Body::Value(b"7")),
        };
        let mut batch: Batch = self.store.batch();
        batch.push(&Row { key, cell, version: version(self.hlc), expiry, body });
        self.store.commit(&mut batch).unwrap();
    }

    /// Checks that exactly the keys visible to readers are counted.
    fn check_key_counts(&self) {
        let counts = self.store.count_keys(&SlotSet::all(), self.now).unwrap();
        for db in 0..2u8 {
            let names: Vec<[u8; 1]> = (0..6).map(|key| [key]).collect();
            let records: Vec<_> =
                names.iter().map(|name| self.store.read(KeyRef::new(db, name)).unwrap()).collect();
            let live_key_count =
                records.iter().filter(|record| record.view(self.now).is_some()).count() as u64;
            let ttls = records
                .iter()
                .filter_map(|record| record.expiry(self.now))
                .map(|expires_at| expires_at.0 - self.now.0);
            let expected = KeyCount {
                keys: live_key_count,
                expiring: ttls.clone().count() as u64,
                ttl_sum_ms: ttls.sum(),
            };
            assert_eq!(counts.get(usize::from(db)).copied().unwrap_or_default(), expected, "database {db}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn the_key_count_matches_the_keys_visible_to_readers(
        events in prop::collection::vec(event(), 1..60),
        row_cache_bytes in prop::sample::select(vec![0, 1 << 20]),
    ) {
        let disk = MemoryDisk::new();
        let store = open(&disk, row_cache_bytes);
        let mut world = World { disk, row_cache_bytes, store, now: NOW, hlc: 1 };
        for event in events {
            world.apply(event);
        }
        world.check_key_counts();
    }
}
