//! Tests that interleave the steps of commits with the steps of updating the Merkle tree (*hashing*), and
//! simulate a crash after every write. The Merkle tree must never miss a row. [`crate::tree::marks`] explains
//! segments, dirty marks and generations.

use super::*;
use crate::engine::memory::MemoryDisk;
use crate::key::KeyRef;
use crate::options::StoreOptions;
use crate::row::{Body, Cell, Row};
use crate::tree::PendingMarks;
use crate::version::{Hlc, Version};

/// The first two keys share a segment. The last two share a segment of another slot.
const KEYS: [&[u8]; 4] = [b"{slot}0", b"{slot}30", b"{other}1", b"{other}6"];

#[test]
fn the_test_keys_fall_into_the_expected_segments() {
    let segments = KEYS.map(|key| crate::tree::marks::segment_of(KeyRef::new(0, key).prefix()));
    assert_eq!((segments[0], segments[2]), (segments[1], segments[3]));
    assert_ne!(segments[0] / SEGMENTS_PER_SLOT, segments[2] / SEGMENTS_PER_SLOT);
}

fn row(key: &'static [u8], hlc: u64) -> Row<'static> {
    let version = Version { hlc: Hlc(hlc), node: 1 };
    let key = KeyRef::new(0, key);
    Row { key, cell: Cell::Register, version, expiry: None, body: Body::Value(b"v") }
}

fn open(disk: &MemoryDisk) -> Store {
    Store::open_memory(disk, &StoreOptions::new("")).unwrap()
}

fn first_key_slot() -> Slot {
    KeyRef::new(0, KEYS[0]).slot()
}

/// Checks that the tree's digest, after rehashing the dirty segments, equals the digest computed from all
/// rows.
fn check_digests(store: &Store, steps: &[Step]) {
    for key in [KEYS[0], KEYS[2]] {
        let range = PrefixRange::of_slot(KeyRef::new(0, key).slot());
        let digest = store.range_digests(&[range]).unwrap()[0];
        let expected = hashing::digest_of(store.engine.as_ref(), &store.visibility(), range).unwrap();
        assert_eq!(digest, expected, "after {steps:?}");
    }
}

/// One step of a thread. `Begin`, `Write` and `Done` belong to the commit with the given index. The remaining
/// steps belong to the hashing thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Begin(usize),
    Write(usize),
    Done(usize),
    EndGeneration,
    CarryOver,
    Hash,
    DeleteMarks,
    StoreDigests,
}

/// The state of two commits and of the thread that rehashes the dirty segments. Each commit writes one row to
/// each of the two segments of [`KEYS`].
struct World<'a> {
    store: &'a Store,
    commits: Vec<(Batch, Option<PendingMarks<'a>>)>,
    segments: Vec<(Slot, SegmentMask)>,
    ended_generation: u64,
    hashed: Option<HashedSegments>,
}

impl<'a> World<'a> {
    fn new(store: &'a Store) -> World<'a> {
        let commits = [0, 1].map(|commit| {
            let mut batch = Batch::default();
            batch.push(&row(KEYS[commit], 10));
            batch.push(&row(KEYS[commit + 2], 10));
            (batch, None)
        });
        World { store, commits: commits.into(), segments: Vec::new(), ended_generation: 0, hashed: None }
    }

    /// Executes a step. Returns `false` if the thread would have to wait for another thread.
    fn step(&mut self, step: Step) -> bool {
        let marks = &self.store.tree.marks;
        match step {
            Step::Begin(commit) => {
                let (batch, pending_marks) = &mut self.commits[commit];
                *pending_marks = Some(self.store.tree.begin_commit(batch));
            }
            Step::Write(commit) => {
                self.store.engine.write(self.commits[commit].0.encoded(), false).unwrap();
            }
            Step::Done(commit) => drop(self.commits[commit].1.take().unwrap().confirm_written()),
            Step::EndGeneration => {
                self.segments = self.store.dirty_segments(&[PrefixRange::ALL]);
                self.ended_generation = marks.end_generation(&self.segments);
            }
            Step::CarryOver if !marks.is_drained(self.ended_generation) => return false,
            Step::CarryOver => marks.carry_over(self.ended_generation, &self.segments),
            Step::Hash => self.hashed = Some(self.store.hash_segments(&self.segments).unwrap()),
            Step::DeleteMarks => {
                let batch = &mut self.hashed.as_mut().unwrap().batch;
                self.store.delete_marks(&self.segments, self.ended_generation, batch).unwrap();
            }
            Step::StoreDigests => {
                assert!(self.store.store_digests(&self.segments, self.hashed.take().unwrap()).unwrap());
            }
        }
        true
    }
}

/// Every interleaving of the threads' steps.
fn interleavings(threads: &[&[Step]]) -> Vec<Vec<Step>> {
    if threads.iter().all(|thread| thread.is_empty()) {
        return vec![Vec::new()];
    }
    let mut orders = Vec::new();
    for thread_index in 0..threads.len() {
        let Some((first, later_steps)) = threads[thread_index].split_first() else { continue };
        let mut remaining = threads.to_vec();
        remaining[thread_index] = later_steps;
        for mut order in interleavings(&remaining) {
            order.insert(0, *first);
            orders.push(order);
        }
    }
    orders
}

/// A disk on which the first of the two segments of [`KEYS`] is clean, and the second is dirty.
fn initial_disk() -> MemoryDisk {
    let disk = MemoryDisk::new();
    let store = open(&disk);
    for key in KEYS {
        let mut batch = store.batch();
        batch.push(&row(key, 1));
        store.commit(&mut batch).unwrap();
    }
    store.refresh_tree(usize::MAX).unwrap();
    let mut batch = store.batch();
    batch.push(&row(KEYS[2], 2));
    store.commit(&mut batch).unwrap();
    store.sync().unwrap();
    disk
}

/// Runs `steps` on a new disk, and checks the Merkle trees. If `surviving_batches` is given, a power failure
/// is simulated before the check, and only that many unsynced batches survive it. Returns the number of
/// unsynced batches after the steps, or `None` if this interleaving would block.
fn run(steps: &[Step], surviving_batches: Option<usize>) -> Option<usize> {
    let disk = initial_disk();
    let store = open(&disk);
    let mut world = World::new(&store);
    for step in steps {
        if !world.step(*step) {
            return None;
        }
    }
    let unsynced_batches = disk.unsynced_batches();
    match surviving_batches {
        Some(surviving_batches) => {
            drop(world);
            drop(store);
            disk.crash(surviving_batches);
            check_digests(&open(&disk), steps);
        }
        None => check_digests(&store, steps),
    }
    Some(unsynced_batches)
}

#[test]
fn no_interleaving_or_crash_makes_the_tree_miss_a_row() {
    let commit = |commit| [Step::Begin(commit), Step::Write(commit), Step::Done(commit)];
    let hash = [Step::EndGeneration, Step::CarryOver, Step::Hash, Step::DeleteMarks, Step::StoreDigests];
    let (first, second) = (commit(0), commit(1));
    let (mut orders_run, mut crashes) = (0, 0);
    let mut prefixes_seen = std::collections::HashSet::new();
    let position_of = |order: &[Step], step| order.iter().position(|other| *other == step);
    for order in interleavings(&[&first, &second, &hash]) {
        // The commits are symmetric, so test only the orders in which commit 0 begins first.
        if position_of(&order, Step::Begin(0)) > position_of(&order, Step::Begin(1)) {
            continue;
        }
        if run(&order, None).is_none() {
            continue;
        }
        orders_run += 1;
        for end in 1..=order.len() {
            let is_write = matches!(order[end - 1], Step::Write(_) | Step::StoreDigests);
            if !is_write || !prefixes_seen.insert(format!("{:?}", &order[..end])) {
                continue;
            }
            let unsynced_batches = run(&order[..end], Some(usize::MAX)).unwrap();
            for surviving_batches in 0..unsynced_batches {
                run(&order[..end], Some(surviving_batches)).unwrap();
            }
            crashes += unsynced_batches + 1;
        }
    }
    assert!(orders_run > 500 && crashes > 1_500, "{orders_run} orders, {crashes} crashes");
}

#[test]
fn advancing_the_generation_waits_for_the_commits_of_the_old_generation() {
    let store = Store::in_memory();
    let mut batch = store.batch();
    batch.push(&row(KEYS[0], 1));
    let pending_marks = store.tree.begin_commit(&mut batch);
    let has_generation_ended = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            store.tree.marks.advance_generation(&[]);
            has_generation_ended.store(true, Ordering::SeqCst);
        });
        std::thread::sleep(std::time::Duration::from_millis(100));
        assert!(!has_generation_ended.load(Ordering::SeqCst));
        // `advance_generation` does not wait for a commit of the next generation.
        let next_generation_commit = store.tree.begin_commit(&mut store.batch());
        pending_marks.confirm_written();
        while !has_generation_ended.load(Ordering::SeqCst) {
            std::thread::yield_now();
        }
        next_generation_commit.confirm_written();
    });
    assert_eq!(store.tree.marks.dirty_segment_count(), 1, "the commit's dirty mark is carried over");
}

#[test]
fn digests_are_discarded_if_flushdb_runs_during_hashing() {
    let store = Store::in_memory();
    for key in KEYS {
        let mut batch = store.batch();
        batch.push(&row(key, 5));
        store.commit(&mut batch).unwrap();
    }
    let segments = store.dirty_segments(&[PrefixRange::ALL]);
    let ended_generation = store.tree.marks.advance_generation(&segments);
    let mut hashed = store.hash_segments(&segments).unwrap();
    store.delete_marks(&segments, ended_generation, &mut hashed.batch).unwrap();
    // Simulate a `FLUSHDB`, which deletes all rows of database 0 up to this version.
    store.set_flush_versions(&[Version { hlc: Hlc(7), node: 1 }]).unwrap();
    assert!(!store.store_digests(&segments, hashed).unwrap());
    store.tree.marks.set_dirty(segments);
    check_digests(&store, &[]);
    assert_eq!(store.range_digests(&[PrefixRange::ALL]).unwrap(), [RangeDigest::default()]);
}

#[test]
fn corrupt_tree_entries_are_rebuilt() {
    let keys: Vec<Vec<u8>> = (0..500).map(|number| format!("{{slot}}{number}").into_bytes()).collect();
    let range = PrefixRange::of_slot(first_key_slot());
    let half_range = PrefixRange { end: (range.from + range.end) / 2 + 1, ..range };
    let corruptions: [fn(&mut Batch); 4] = [
        |batch| batch.put(Family::Tree, &root_key(first_key_slot()), b"\xff"),
        |batch| batch.put(Family::Tree, &leaves_key(first_key_slot()), b"\x01"),
        |batch| batch.delete(Family::Tree, &leaves_key(first_key_slot())),
        |batch| batch.put_meta("storage.tree", b"\xffwhat is this"),
    ];
    for corrupt in corruptions {
        let disk = MemoryDisk::new();
        let store = open(&disk);
        let mut batch = store.batch();
        for (number, key) in keys.iter().enumerate() {
            batch.push(&Row { key: KeyRef::new(0, key), ..row(KEYS[0], number as u64 + 1) });
        }
        store.commit(&mut batch).unwrap();
        let expected = store.range_digests(&[range, half_range]).unwrap();
        assert!(expected[0].keys > expected[1].keys && expected[1].keys > 0);
        corrupt(&mut batch);
        store.engine.write(batch.encoded(), true).unwrap();
        drop(store);
        for _ in 0..2 {
            let store = open(&disk);
            assert_eq!(store.range_digests(&[half_range, range]).unwrap(), [expected[1], expected[0]]);
            disk.crash(usize::MAX);
        }
        let store = open(&disk);
        assert_eq!(store.refresh_tree(usize::MAX).unwrap(), 0);
        drop(store);
        let stats = open(&disk).tree_stats();
        assert_eq!((stats.stale_slots, stats.dirty_segments, stats.keys), (0, 0, 500));
    }
}
