//! Tests of the row cache, including a model-based test that interleaves writes, repairs (writes of old
//! rows), reads and evictions. The [parent module](super) explains *stripes* and *groups*. A row is *in
//! flight* if its commit has begun but not finished.
//!
//! A cache lookup must either return the newest record or report a miss.

use std::collections::HashMap;

use proptest::prelude::*;

use super::*;
use crate::row::Body;
use crate::siblings::{Dot, Sibling, SiblingSet};
use crate::version::{Hlc, UnixMillis};

/// A model of the storage engine. Each map is keyed by an index into [`KEYS`].
#[derive(Default)]
struct Model {
    /// All rows that have been written to the engine, merged into one record per key.
    written: HashMap<usize, Record>,
    /// The written rows whose commit has finished, that is, for which `Committer::finish` has been called.
    finished: HashMap<usize, Record>,
    /// Deleted rows that readers may still see until their deletion ends.
    being_deleted: HashMap<usize, Record>,
    /// The number of times that each key's rows have been deleted.
    deletion_counts: HashMap<usize, u64>,
}

/// An operation in progress.
enum Operation {
    Write {
        rows: Vec<(usize, Row<'static>)>,
        leases: Vec<WriteLease>,
        is_engine_updated: bool,
        next_row: usize,
    },
    Read {
        key: usize,
        lease: FillLease,
        /// Two records whose rows the result of the read must contain or supersede. The first has the rows
        /// whose commit had finished when the read began. The second has the rows that had been returned to a
        /// client by then.
        required_records: [Record; 2],
        record: Option<Record>,
        deletions_at_start: u64,
    },
    Delete {
        key: usize,
        record: Record,
        is_engine_updated: bool,
    },
    /// An expiry sweep, which replaces an expired row with a tombstone of the same version. Readers must not
    /// be able to tell the difference, so the model leaves its rows unchanged.
    Sweep {
        key: usize,
    },
}

/// The rows of `record` that `covering` does not cover. A record *covers* a row if it contains that row or
/// one that supersedes it.
fn uncovered_rows(record: &Record, covering: &Record) -> Record {
    let mut remaining = RecordBuilder::default();
    record.rows(KeyRef::new(0, b"")).filter(|row| !covering.covers(row)).for_each(|row| remaining.add(&row));
    remaining.build()
}

const KEYS: [&[u8]; 4] = [b"a", b"b", b"c", b"d"];

fn row(key: usize, cell: Cell, hlc: u64, base: u64) -> Row<'static> {
    let version = Version { hlc: Hlc(hlc), node: 1 };
    let body = match cell {
        Cell::Register => Body::Value(b"value"),
        Cell::Counter { .. } => {
            Body::Counter { base: Version { hlc: Hlc(base), node: 1 }, sum: hlc.cast_signed() }
        }
        Cell::Siblings { actor } => {
            // As in a real sibling cell, a later row replaces the actor's previous row, and never has an
            // older base version.
            let mut set = SiblingSet::default();
            set.put(Sibling::new(Dot { timestamp: hlc, actor }, None, b"value"));
            let mut bytes = Vec::new();
            set.encode(&mut bytes);
            let base = Version { hlc: Hlc(hlc / 64 * 32 + key as u64 * 4), node: 1 };
            Body::Siblings { base, set: Vec::leak(bytes) }
        }
        Cell::Element { .. } | Cell::Patch => unreachable!("elements are tested in elements/tests.rs"),
    };
    Row { key: KeyRef::new(0, KEYS[key]), cell, version, expiry: Some(UnixMillis(9)), body }
}

/// The hash of `KEYS[key]`. The hashes of all test keys map to the same group of the cache, so that the
/// operations interfere with each other as much as possible.
fn hash(key: usize) -> u64 {
    77 + key as u64
}

/// Whether `record` contains or supersedes every row of `covered`.
fn covers(record: &Record, covered: &Record) -> bool {
    covered.rows(KeyRef::new(0, b"")).all(|row| record.covers(&row))
}

/// The state of a test: the cache, the model of the engine, and the operations in progress.
struct World {
    cache: RowCache,
    model: Model,
    operations: Vec<Operation>,
    scratch: Vec<u8>,
    /// The rows returned to clients so far, per key, to check that reads are monotonic.
    returned_rows: HashMap<usize, Record>,
}

impl World {
    fn new(bytes_max: usize) -> World {
        World {
            cache: RowCache::new(bytes_max, usize::MAX, Version::ZERO),
            model: Model::default(),
            operations: Vec::new(),
            scratch: Vec::new(),
            returned_rows: HashMap::new(),
        }
    }

    fn start_write(&mut self, rows: Vec<(usize, Row<'static>)>) {
        let may_exist: Vec<bool> = rows.iter().map(|(key, _)| self.cache.may_contain(hash(*key))).collect();
        let begin = |((key, _), may_exist): (&(usize, _), _)| self.cache.begin(hash(*key), may_exist);
        let leases = rows.iter().zip(may_exist).map(begin).collect();
        self.operations.push(Operation::Write { rows, leases, is_engine_updated: false, next_row: 0 });
    }

    fn start_read(&mut self, key: usize) {
        let finished = self.model.finished.entry(key).or_default().clone();
        let returned_rows = self.returned_rows.entry(key).or_default().clone();
        // While rows are being deleted, one reader may see them and the next may not.
        let being_deleted = self.model.being_deleted.entry(key).or_default();
        let required_records = [finished, returned_rows].map(|record| uncovered_rows(&record, being_deleted));
        match self.cache.get_hashed(KeyRef::new(0, KEYS[key]), hash(key)) {
            Lookup::Hit(record) => self.check_read(key, &record, &required_records),
            Lookup::Absent => self.check_read(key, &Record::ABSENT, &required_records),
            Lookup::Miss(lease) => {
                let deletions_at_start = self.deletion_count(key);
                self.operations.push(Operation::Read {
                    key,
                    lease,
                    required_records,
                    record: None,
                    deletions_at_start,
                });
            }
        }
    }

    fn deletion_count(&self, key: usize) -> u64 {
        self.model.deletion_counts.get(&key).copied().unwrap_or_default()
    }

    /// Begins deleting all rows of the key, unless a row of its group is in flight.
    fn start_delete(&mut self, key: usize) {
        if self.cache.begin_exclusive(hash(key)) {
            let record = self.model.written.get(&key).cloned().unwrap_or_default();
            self.operations.push(Operation::Delete { key, record, is_engine_updated: false });
        } else {
            let has_only_reads =
                self.operations.iter().all(|operation| matches!(operation, Operation::Read { .. }));
            assert!(!has_only_reads, "the deletion was rejected although no write is in flight");
        }
    }

    fn start_sweep(&mut self, key: usize) {
        if self.cache.begin_exclusive(hash(key)) {
            self.operations.push(Operation::Sweep { key });
        }
    }

    /// Accounts for the deletion of `record`: readers of `deleted_key` no longer have to see the rows that
    /// `record` covers.
    fn relax_required_records(&mut self, deleted_key: usize, record: &Record) {
        for records in [&mut self.model.finished, &mut self.returned_rows] {
            let relaxed = uncovered_rows(records.entry(deleted_key).or_default(), record);
            records.insert(deleted_key, relaxed);
        }
        for operation in &mut self.operations {
            if let Operation::Read { key, required_records, .. } = operation
                && *key == deleted_key
            {
                required_records.iter_mut().for_each(|required_record| {
                    *required_record = uncovered_rows(required_record, record);
                });
            }
        }
    }

    /// Checks a `record` returned to a client. It must contain only rows that have been written. It must also
    /// cover every row that had been committed or returned to a client before the read began.
    fn check_read(&mut self, key: usize, record: &Record, required_records: &[Record; 2]) {
        let written = self.model.written.entry(key).or_default().clone();
        let written = written.merge(self.model.being_deleted.entry(key).or_default());
        assert!(covers(&written, record), "read {record:?} has rows that are not in {written:?}");
        for required_record in required_records {
            assert!(
                covers(record, required_record),
                "stale read: {record:?} lacks rows of {required_record:?}"
            );
        }
        let returned_rows = self.returned_rows.entry(key).or_default();
        *returned_rows = returned_rows.merge(record);
    }

    /// Advances the operation at `index` (modulo the number of operations in progress) by one step.
    fn step(&mut self, index: usize) {
        if self.operations.is_empty() {
            return;
        }
        let index = index % self.operations.len();
        let unfinished_operation = match self.operations.remove(index) {
            Operation::Write { rows, leases, is_engine_updated: false, .. } => {
                for (key, row) in &rows {
                    let merged = self.model.written.entry(*key).or_default().merge(&Record::from_row(row));
                    self.model.written.insert(*key, merged);
                }
                Some(Operation::Write { rows, leases, is_engine_updated: true, next_row: 0 })
            }
            Operation::Write { rows, leases, next_row, .. } => {
                let (key, row) = rows[next_row];
                self.cache.committer().finish(
                    hash(key),
                    leases[next_row],
                    &row,
                    &Visibility::default(),
                    &mut self.scratch,
                );
                let record = Record::from_row(&row);
                // A row that was deleted before its commit finished need not be visible.
                if covers(self.model.written.entry(key).or_default(), &record) {
                    let merged = self.model.finished.entry(key).or_default().merge(&record);
                    self.model.finished.insert(key, merged);
                }
                (next_row + 1 < rows.len()).then_some(Operation::Write {
                    rows,
                    leases,
                    is_engine_updated: true,
                    next_row: next_row + 1,
                })
            }
            Operation::Read { key, lease, required_records, record: None, deletions_at_start } => {
                let record = self.model.written.entry(key).or_default().clone();
                Some(Operation::Read {
                    key,
                    lease,
                    required_records,
                    record: Some(record),
                    deletions_at_start,
                })
            }
            Operation::Read { key, lease, required_records, record: Some(record), deletions_at_start } => {
                let returned_record =
                    self.cache.fill_hashed(KeyRef::new(0, KEYS[key]), hash(key), lease, record.clone());
                // If the key was deleted during the read, this reader may still return the deleted record, so
                // that result is not checked. Later reads verify that the deleted record was not cached.
                if deletions_at_start == self.deletion_count(key) || returned_record != record {
                    self.check_read(key, &returned_record, &required_records);
                }
                None
            }
            Operation::Delete { key, record, is_engine_updated: false } => {
                let written = self.model.written.entry(key).or_default();
                *written = uncovered_rows(written, &record);
                self.model.being_deleted.insert(key, record.clone());
                self.relax_required_records(key, &record);
                Some(Operation::Delete { key, record, is_engine_updated: true })
            }
            Operation::Delete { key, record, .. } => {
                self.cache.finish_deletion(hash(key), KeyRef::new(0, KEYS[key]));
                self.model.being_deleted.remove(&key);
                *self.model.deletion_counts.entry(key).or_default() += 1;
                self.relax_required_records(key, &record);
                None
            }
            Operation::Sweep { key } => {
                // The model writes no tombstone, so the sweep ends like a deletion, by removing the entry.
                self.cache.finish_deletion(hash(key), KeyRef::new(0, KEYS[key]));
                None
            }
        };
        self.operations.extend(unfinished_operation);
    }
}

fn any_row() -> impl Strategy<Value = (usize, Row<'static>)> {
    (0..KEYS.len(), prop_oneof![3 => Just(None), 1 => (1..4u64).prop_map(Some)], 1..40u64, 0..40u64).prop_map(
        |(key, actor, hlc, base)| {
            let cell = match actor {
                None => Cell::Register,
                // If `actor` is 3, the row goes to a sibling cell instead, whose actor is 1 or 2. The
                // statement after this `match` encodes that actor in the lowest bit of `hlc`.
                Some(3) => Cell::Siblings { actor: 1 + base % 2 },
                Some(actor) => Cell::Counter { actor },
            };
            let hlc = if actor == Some(3) { hlc * 2 + base % 2 } else { hlc * 2 };
            // Different rows must have different versions, so the low bits of the timestamp encode the key
            // and the cell.
            let unique_hlc = hlc * 16 + key as u64 * 4 + actor.unwrap_or(0);
            // Limit the base version, so that it is older than the row's own version.
            (key, row(key, cell, unique_hlc, base.min(hlc) * 16 + key as u64 * 4))
        },
    )
}

#[derive(Clone, Debug)]
enum Action {
    Write(Vec<(usize, Row<'static>)>),
    Read(usize),
    Advance(usize),
    Evict(u64),
    Delete(usize),
    Sweep(usize),
    /// Tells the cache whether its Bloom filter is *complete* (contains all keys). In this test the filter
    /// always contains all keys, so either value is safe at any time.
    SetFilterComplete(bool),
}

fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        2 => prop::collection::vec(any_row(), 1..4).prop_map(Action::Write),
        3 => (0..KEYS.len()).prop_map(Action::Read),
        8 => any::<usize>().prop_map(Action::Advance),
        1 => any::<u64>().prop_map(Action::Evict),
        1 => (0..KEYS.len()).prop_map(Action::Delete),
        1 => (0..KEYS.len()).prop_map(Action::Sweep),
        1 => any::<bool>().prop_map(Action::SetFilterComplete),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// Interleaves writes (new rows, and repairs with old ones), reads, evictions, deletions and sweeps step
    /// by step.
    #[test]
    fn readers_never_see_stale_rows(is_filter_complete in any::<bool>(), actions in prop::collection::vec(any_action(), 1..60)) {
        // Each stripe of the cache has a budget of only 1,500 bytes.
        let mut world = World::new(STRIPES * 1_500);
        world.cache.set_filter_complete(is_filter_complete);
        for action in actions {
            match action {
                Action::Write(rows) => world.start_write(rows),
                Action::Read(key) => world.start_read(key),
                Action::Advance(index) => world.step(index),
                Action::Delete(key) => world.start_delete(key),
                Action::Sweep(key) => world.start_sweep(key),
                Action::SetFilterComplete(is_complete) => world.cache.set_filter_complete(is_complete),
                Action::Evict(seed) => {
                    // Cache an unrelated key in the same stripe, which may evict other entries.
                    let key = seed.to_be_bytes();
                    let key = KeyRef::new(1, &key);
                    let hash = hash(0).wrapping_add((seed | 1) << 48);
                    if let Lookup::Miss(lease) = world.cache.get_hashed(key, hash) {
                        let value = [0; 80];
                        let record = Record::from_register(Version::ZERO, None, Some(&value));
                        world.cache.fill_hashed(key, hash, lease, record);
                    }
                }
            }
        }
    }
}

#[test]
fn only_a_write_above_the_high_water_mark_creates_an_entry() {
    let mut world = World::new(1 << 20);
    let is_cached = |world: &World, key: usize| {
        matches!(world.cache.get_hashed(KeyRef::new(0, KEYS[key]), hash(key)), Lookup::Hit(_))
    };
    for (key, hlc, should_be_cached) in [(0, 5, true), (1, 4, false), (2, 6, true)] {
        world.start_write(vec![(key, row(key, Cell::Register, hlc, 0))]);
        world.step(0);
        world.step(0);
        assert_eq!(is_cached(&world, key), should_be_cached, "key {key}");
    }
    world.start_write(vec![(3, row(3, Cell::Counter { actor: 1 }, 9, 0))]);
    world.step(0);
    world.step(0);
    assert!(!is_cached(&world, 3), "a counter row creates no entry, because the key may have other cells");
}

#[test]
fn the_first_row_of_a_key_is_cached_unless_another_row_is_committed_concurrently() {
    let counter = |key: usize, hlc| row(key, Cell::Counter { actor: 1 }, hlc, 0);
    let is_cached = |world: &World, key: usize| {
        matches!(world.cache.get_hashed(KeyRef::new(0, KEYS[key]), hash(key)), Lookup::Hit(_))
    };
    let mut world = World::new(1 << 20);
    world.cache.set_filter_complete(true);
    world.start_write(vec![(0, counter(0, 9))]);
    world.step(0);
    world.step(0);
    assert!(is_cached(&world, 0));
    // The commits of keys 1 and 2 overlap: the second begins before the first has finished. So neither key is
    // cached.
    world.start_write(vec![(1, counter(1, 9))]);
    world.start_write(vec![(2, counter(2, 9))]);
    while !world.operations.is_empty() {
        world.step(0);
    }
    assert!(!is_cached(&world, 1) && !is_cached(&world, 2));
    // The first row of key 1 created no entry. Its second row is not the key's whole record, so it must not
    // create one either.
    world.start_write(vec![(1, counter(1, 10))]);
    world.step(0);
    world.step(0);
    assert!(!is_cached(&world, 1));
}

#[test]
fn the_cache_stays_within_its_memory_budget() {
    let cache = RowCache::new(STRIPES * 8 * 1_024, usize::MAX, Version::ZERO);
    let mut scratch = Vec::new();
    for number in 0..100_000u64 {
        let key = number.to_be_bytes();
        let value = vec![0; (number % 700) as usize];
        let row = Row {
            key: KeyRef::new(0, &key),
            cell: Cell::Register,
            version: Version { hlc: Hlc(number + 1), node: 1 },
            expiry: None,
            body: Body::Value(&value),
        };
        let lease = cache.begin(row.key.hash64(), true);
        cache.committer().finish(row.key.hash64(), lease, &row, &Visibility::default(), &mut scratch);
    }
    let [.., entries, bytes] = cache.stats();
    assert!(bytes <= (STRIPES * 8 * 1_024) as u64, "the cache exceeds its budget: {bytes} bytes");
    assert!(bytes > (STRIPES * 6 * 1_024) as u64, "the cache uses too little of its budget: {bytes}");
    assert!(entries > 3_000, "the cache has only {entries} entries");
}

#[test]
fn an_entry_that_grows_beyond_the_size_limit_is_evicted() {
    let cache = RowCache::new(STRIPES * 4_096, usize::MAX, Version::ZERO);
    let key = KeyRef::new(0, b"k");
    let mut scratch = Vec::new();
    for (hlc, length, should_be_cached) in [(1, 10, true), (2, 4_000, false), (3, 10, true), (4, 11, true)] {
        let value = vec![b'x'; length];
        let version = Version { hlc: Hlc(hlc), node: 1 };
        let row = Row { key, cell: Cell::Register, version, expiry: None, body: Body::Value(&value) };
        let lease = cache.begin(key.hash64(), false);
        cache.committer().finish(key.hash64(), lease, &row, &Visibility::default(), &mut scratch);
        match cache.get(key) {
            Lookup::Hit(record) => assert!(should_be_cached && record == Record::from_row(&row)),
            Lookup::Miss(_) | Lookup::Absent => assert!(!should_be_cached, "version {hlc}"),
        }
    }
}

#[test]
fn a_record_that_was_read_is_unaffected_by_later_writes_to_its_cache_entry() {
    let cache = RowCache::new(1 << 20, usize::MAX, Version::ZERO);
    let mut scratch = Vec::new();
    let key = KeyRef::new(0, b"k");
    let mut records_read = Vec::new();
    for hlc in 1..4 {
        let version = Version { hlc: Hlc(hlc), node: 1 };
        let row = Row { key, cell: Cell::Register, version, expiry: None, body: Body::Value(b"same length") };
        let lease = cache.begin(key.hash64(), false);
        cache.committer().finish(key.hash64(), lease, &row, &Visibility::default(), &mut scratch);
        let Lookup::Hit(record) = cache.get(key) else { panic!("not cached") };
        records_read.push(record);
    }
    let versions: Vec<u64> = records_read.iter().map(|record| record.base().hlc.0).collect();
    assert_eq!(versions, [1, 2, 3]);
}

#[test]
fn prefetching_never_blocks_and_leaves_the_cache_statistics_unchanged() {
    let cache = RowCache::new(1 << 20, usize::MAX, Version::ZERO);
    let (mut scratch, key) = (Vec::new(), KeyRef::new(0, b"k"));
    let version = Version { hlc: Hlc(1), node: 1 };
    let row = Row { key, cell: Cell::Register, version, expiry: None, body: Body::Value(b"v") };
    let lease = cache.begin(key.hash64(), false);
    cache.committer().finish(key.hash64(), lease, &row, &Visibility::default(), &mut scratch);
    let stats_before = cache.stats();
    // Alternate between the cached key and a hash whose stripe is locked, and pass more hashes than
    // `PREFETCH_KEYS_MAX`.
    let locked_hash = (0..)
        .map(|number| number << 40)
        .find(|hash| GroupLocation::of(*hash).stripe != GroupLocation::of(key.hash64()).stripe);
    let locked_hash = locked_hash.unwrap();
    let guard = cache.stripes[GroupLocation::of(locked_hash).stripe].lock();
    cache.prefetch([key.hash64(), locked_hash].into_iter().cycle().take(3 * PREFETCH_KEYS_MAX));
    cache.prefetch(std::iter::empty());
    drop(guard);
    assert_eq!(cache.stats(), stats_before);
    assert!(matches!(cache.get(key), Lookup::Hit(_)), "prefetching must release the stripe's lock");
}
