//! Merkle trees over ring positions, for anti-entropy (Dynamo, section 4.7).
//!
//! The digest of a range is the wrapping *sum* of one 64-bit hash per key. That hash covers the key and its
//! state ([`Record::state_digest`](crate::Record::state_digest): the newest version of each cell, and the
//! expiry). Values are not hashed, because a version identifies its row.
//!
//! In a classic Merkle tree a parent is the hash of its children; here it is their sum. So replicas can
//! compare any range at any granularity, whatever the depth of their trees, and a leaf can be rehashed on its
//! own. A sum detects differences as well as a hash does, unless an attacker chooses inputs whose hashes
//! cancel out. Clients cannot do that, because the inputs include versions, which only cluster nodes assign.
//!
//! Each slot has its own leaves (`leaves`) in a column family. Their sum, the root, is also kept in memory.
//! A *segment* is a sixteenth of a slot. Commits mark the segments that they change as dirty (`marks`), and
//! a digest request first rehashes the leaves that overlap dirty segments. There is no background hashing:
//! it would waste work, because frequently written segments would be rehashed and marked dirty again many
//! times between two anti-entropy sessions. Most sessions use the change index instead.
//!
//! A slot is *stale* if it must be rehashed entirely, because its dirty marks do not show what is out of
//! date: part of its tree is corrupt, or the tree includes keys that a `FLUSHDB` or a newer GC watermark has
//! since hidden. The set of stale slots is stored as a metadata record, and every segment of a stale slot
//! counts as dirty.
//!
//! ```text
//! "storage.tree" = version u8 | [2,048 bytes: one bit per stale slot, lowest first]     in the meta family
//! ```

use std::iter::Sum;
use std::ops::AddAssign;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::batch::Batch;
use crate::engine::{Advance, Engine};
use crate::error::StorageError;
use crate::family::Family;
use crate::key::{SLOTS, Slot};
use crate::scan::PREFIX_END;
use crate::slots::SlotSet;
use crate::tree::leaves::{ROOTS_END, Root, slot_of_root};
use crate::tree::marks::{
    CommitGuard, DirtyMarks, SegmentMask, decode_mark, mark_key, segment_of, slot_and_bit,
};
use crate::version::Version;

pub(crate) mod hashing;
pub(crate) mod leaves;
pub(crate) mod marks;

/// The format version of the trees. If the stored version differs, the trees are rebuilt.
const TREE_FORMAT_VERSION: u8 = 1;
const META_TREE: &str = "storage.tree";
/// A position prefix consists of the slot number followed by this many bits.
const SLOT_SHIFT: u32 = 18;

/// A half-open range of position prefixes. A key's *position prefix* is the top 32 bits of its ring position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PrefixRange {
    /// The first prefix.
    pub from: u64,
    /// One past the last prefix, at most [`PREFIX_END`].
    pub end: u64,
}

impl PrefixRange {
    /// The whole ring.
    pub const ALL: PrefixRange = PrefixRange { from: 0, end: PREFIX_END };

    pub fn of_slot(slot: Slot) -> PrefixRange {
        let from = u64::from(slot) << SLOT_SHIFT;
        PrefixRange { from, end: from + (1 << SLOT_SHIFT) }
    }

    /// Whether the range contains no prefix.
    pub fn is_empty(&self) -> bool {
        self.from >= self.end.min(PREFIX_END)
    }

    /// The slots that overlap the range. Each item is a slot, followed by the start and the end of the
    /// overlap, as offsets from the slot's first prefix.
    pub(crate) fn slots(self) -> impl Iterator<Item = (Slot, u32, u32)> {
        let end = self.end.min(PREFIX_END);
        let slots =
            if self.is_empty() { 0..0 } else { self.from >> SLOT_SHIFT..((end - 1) >> SLOT_SHIFT) + 1 };
        slots.filter_map(move |slot| {
            let first_prefix = slot << SLOT_SHIFT;
            let from = u32::try_from(self.from.max(first_prefix) - first_prefix).ok()?;
            let overlap_end = u32::try_from(end.min(first_prefix + (1 << SLOT_SHIFT)) - first_prefix).ok()?;
            Some((Slot::try_from(slot).ok()?, from, overlap_end))
        })
    }
}

/// The Merkle digest of a range of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RangeDigest {
    /// The wrapping sum of the hashes of its keys.
    pub sum: u64,
    /// Number of keys in the sum, including deleted ones.
    pub keys: u64,
}

impl AddAssign for RangeDigest {
    fn add_assign(&mut self, other: RangeDigest) {
        self.sum = self.sum.wrapping_add(other.sum);
        self.keys += other.keys;
    }
}

impl Sum for RangeDigest {
    fn sum<I: Iterator<Item = RangeDigest>>(digests: I) -> RangeDigest {
        digests.fold(RangeDigest::default(), |mut total, digest| {
            total += digest;
            total
        })
    }
}

/// A summary of one key's record. Anti-entropy compares these summaries to find the keys that differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyState {
    /// [`KeyRef::hash64`](crate::KeyRef::hash64) of the key.
    pub hash: u64,
    /// [`Record::state_digest`](crate::Record::state_digest) of the key's record.
    pub digest: u64,
    /// The greatest version in the key's record.
    pub newest_version: Version,
    /// Whether the key has a value, even an expired one. False for a deleted key.
    pub has_value: bool,
    /// Whether the key's elements are so numerous or so long that anti-entropy should send only the elements
    /// that differ, instead of the whole record.
    pub is_large: bool,
}

/// A page of key states.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyStates {
    /// The states, in the order of their keys on disk, and therefore sorted by position prefix.
    pub states: Vec<KeyState>,
    /// The position prefix at which the next page starts; `None` at the end of the range.
    pub next: Option<u64>,
}

/// The size of a store's Merkle trees, and the work done on them since the store was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TreeStats {
    /// Number of keys in the trees, as of the last hashing.
    pub keys: u64,
    pub leaves: u64,
    /// Size of the trees on disk, before compression and not counting overwritten entries.
    pub bytes: u64,
    /// Number of segments (sixteenths of slots) that need rehashing.
    pub dirty_segments: u64,
    /// Number of slots that need a full rehash: their tree is missing or corrupt, or may include keys that a
    /// `FLUSHDB` or a newer GC watermark has since hidden.
    pub stale_slots: u64,
    /// Number of dirty marks written by commits.
    pub marks_written: u64,
    /// Number of segments rehashed.
    pub segments_hashed: u64,
    pub keys_hashed: u64,
}

/// The in-memory state of the Merkle trees.
pub(crate) struct MerkleTrees {
    pub(crate) marks: DirtyMarks,
    roots: Mutex<Box<[Root]>>,
    /// The stale slots. The lock is held while their metadata record is written. A slot is added to this set
    /// before its segments are marked dirty in memory.
    pub(crate) stale_slots: Mutex<SlotSet>,
    /// Held while hashing.
    pub(crate) hashing_lock: Mutex<()>,
    /// The slot at which [`Store::refresh_tree`](crate::Store::refresh_tree) continues.
    pub(crate) next_slot: AtomicU32,
    marks_written: AtomicU64,
    segments_hashed: AtomicU64,
    keys_hashed: AtomicU64,
}

/// Adds the metadata record of the stale slots to `batch`.
pub(crate) fn put_stale_slots(stale_slots: &SlotSet, batch: &mut Batch) {
    let mut out = vec![TREE_FORMAT_VERSION];
    if !stale_slots.is_empty() {
        out.extend_from_slice(&stale_slots.to_bytes());
    }
    batch.put_meta(META_TREE, &out);
}

/// Decodes the metadata record of the stale slots. If it is missing or unusable, every slot is stale.
fn decode_stale_slots(bytes: Option<&[u8]>) -> SlotSet {
    match bytes {
        Some([TREE_FORMAT_VERSION]) => SlotSet::default(),
        Some([TREE_FORMAT_VERSION, bits @ ..]) => SlotSet::from_bytes(bits).unwrap_or_else(SlotSet::all),
        _ => SlotSet::all(),
    }
}

impl MerkleTrees {
    /// Loads the trees from `engine`. Reads each slot's root, but not its leaves. If the roots or the dirty
    /// marks are unreadable, all slots are stale.
    pub(crate) fn open(engine: &dyn Engine) -> Result<MerkleTrees, StorageError> {
        let stored = decode_stale_slots(engine.get(Family::Meta, META_TREE.as_bytes())?.as_deref());
        let mut stale_slots = stored.clone();
        let mut roots = vec![Root::default(); usize::from(SLOTS)].into_boxed_slice();
        let result = engine.walk_range(Family::Tree, &[], Some(ROOTS_END), &mut |key, value| {
            let Some(slot) = slot_of_root(key) else { return Ok(Advance::Next) };
            match (roots.get_mut(usize::from(slot)), Root::decode(value)) {
                (Some(root), Some(stored)) => *root = stored,
                _ => stale_slots.insert(slot),
            }
            Ok(Advance::Next)
        });
        let mut marked_segments: Vec<(Slot, SegmentMask)> = Vec::new();
        let mut newest_generation = 0;
        let result = result.and_then(|()| {
            engine.walk_range(Family::Dirty, &[], None, &mut |key, _| {
                let (segment, generation) = decode_mark(key)?;
                marked_segments.push(slot_and_bit(segment));
                newest_generation = newest_generation.max(generation);
                Ok(Advance::Next)
            })
        });
        match result {
            Err(StorageError::Corrupt { .. }) => stale_slots = SlotSet::all(),
            result => result?,
        }
        if stale_slots != stored {
            let mut batch = Batch::default();
            put_stale_slots(&stale_slots, &mut batch);
            engine.write(batch.encoded(), false)?;
        }
        let marks = DirtyMarks::new(newest_generation + 1);
        marks.set_dirty(
            marked_segments.into_iter().chain(stale_slots.iter().map(|slot| (slot, SegmentMask::MAX))),
        );
        Ok(MerkleTrees {
            marks,
            roots: Mutex::new(roots),
            stale_slots: Mutex::new(stale_slots),
            hashing_lock: Mutex::default(),
            next_slot: AtomicU32::default(),
            marks_written: AtomicU64::default(),
            segments_hashed: AtomicU64::default(),
            keys_hashed: AtomicU64::default(),
        })
    }

    /// Initializes the trees of a new data directory, which has no rows: adds an empty set of stale slots to
    /// `batch`.
    pub(crate) fn put_initial_metadata(batch: &mut Batch) {
        put_stale_slots(&SlotSet::default(), batch);
    }

    /// Begins a commit of `batch`. Adds a dirty mark for each segment that the batch changes, unless an
    /// earlier commit has already marked that segment.
    pub(crate) fn begin_commit(&self, batch: &mut Batch) -> PendingMarks<'_> {
        let guard = self.marks.register_commit();
        let mut new_segments: Vec<u32> =
            batch.prefixes().map(segment_of).filter(|segment| !guard.is_marked(*segment)).collect();
        if !new_segments.is_empty() {
            new_segments.sort_unstable();
            new_segments.dedup();
            for segment in &new_segments {
                batch.put(Family::Dirty, &mark_key(*segment, guard.generation()), &[]);
            }
            self.marks_written.fetch_add(new_segments.len() as u64, Ordering::Relaxed);
        }
        PendingMarks { guard, new_segments }
    }

    /// Waits for all commits in flight, and then returns `true`. It waits by ending the current
    /// [generation](marks) of commits, which requires `hashing_lock`. If another thread holds that lock and
    /// `wait_for_lock` is false, returns `false` without waiting.
    pub(crate) fn await_commits(&self, wait_for_lock: bool) -> bool {
        let hashing_guard =
            if wait_for_lock { Some(self.hashing_lock.lock()) } else { self.hashing_lock.try_lock() };
        hashing_guard.map(|_hashing_guard| self.marks.advance_generation(&[])).is_some()
    }

    pub(crate) fn root(&self, slot: Slot) -> Root {
        self.roots.lock().get(usize::from(slot)).copied().unwrap_or_default()
    }

    /// The number of keys in the roots of `slots`.
    pub(crate) fn key_count(&self, slots: &SlotSet) -> u64 {
        let roots = self.roots.lock();
        slots.iter().filter_map(|slot| roots.get(usize::from(slot))).map(|root| root.digest.keys).sum()
    }

    /// The combined digest of the slots that lie entirely in `range`. Also returns the slots that have keys
    /// and lie only partly in `range`, in the form of [`PrefixRange::slots`].
    pub(crate) fn digest_of_whole_slots(&self, range: PrefixRange) -> (RangeDigest, Vec<(Slot, u32, u32)>) {
        let roots = self.roots.lock();
        let (mut total, mut partial_slots) = (RangeDigest::default(), Vec::new());
        for (slot, from, end) in range.slots() {
            match roots.get(usize::from(slot)).filter(|root| root.digest.keys > 0) {
                Some(root) if end - from == 1 << SLOT_SHIFT => total += root.digest,
                Some(_) => partial_slots.push((slot, from, end)),
                None => {}
            }
        }
        (total, partial_slots)
    }

    pub(crate) fn set_roots(&self, new_roots: impl IntoIterator<Item = (Slot, Root)>) {
        let mut roots = self.roots.lock();
        for (slot, root) in new_roots {
            if let Some(stored_root) = roots.get_mut(usize::from(slot)) {
                *stored_root = root;
            }
        }
    }

    /// The slots whose trees have keys.
    pub(crate) fn slots_with_keys(&self) -> Vec<Slot> {
        let roots = self.roots.lock();
        (0..SLOTS).zip(roots.iter()).filter(|(_, root)| root.digest.keys > 0).map(|(slot, _)| slot).collect()
    }

    /// Adds `slots` to the set of stale slots. The updated set is added to `batch`, and `write` is called to
    /// persist that batch. On return, all segments of `slots` are marked dirty.
    pub(crate) fn make_stale(
        &self,
        slots: &[Slot],
        mut batch: Batch,
        write: impl FnOnce(&mut Batch) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let guard = self.marks.register_commit();
        let mut stale_slots = self.stale_slots.lock();
        let mut new_stale_slots = stale_slots.clone();
        for slot in slots {
            new_stale_slots.insert(*slot);
        }
        put_stale_slots(&new_stale_slots, &mut batch);
        write(&mut batch)?;
        *stale_slots = new_stale_slots;
        for slot in slots {
            guard.set_dirty(*slot, SegmentMask::MAX);
        }
        Ok(())
    }

    pub(crate) fn record_hashed(&self, segments: u64, keys: u64) {
        self.segments_hashed.fetch_add(segments, Ordering::Relaxed);
        self.keys_hashed.fetch_add(keys, Ordering::Relaxed);
    }

    pub(crate) fn stats(&self) -> TreeStats {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let mut stats = TreeStats {
            dirty_segments: self.marks.dirty_segment_count(),
            stale_slots: self.stale_slots.lock().len() as u64,
            marks_written: load(&self.marks_written),
            segments_hashed: load(&self.segments_hashed),
            keys_hashed: load(&self.keys_hashed),
            ..TreeStats::default()
        };
        for root in self.roots.lock().iter() {
            stats.keys += root.digest.keys;
            stats.leaves += root.leaves();
            stats.bytes += root.bytes();
        }
        stats
    }
}

/// The dirty marks that a commit has added to its batch, but has not yet confirmed as written.
pub(crate) struct PendingMarks<'a> {
    guard: CommitGuard<'a>,
    new_segments: Vec<u32>,
}

impl<'a> PendingMarks<'a> {
    /// Records that the batch is written, so its dirty marks are as durable as its rows. The commit stays in
    /// flight until the returned guard is dropped.
    pub(crate) fn confirm_written(self) -> CommitGuard<'a> {
        for segment in &self.new_segments {
            let (slot, bit) = slot_and_bit(*segment);
            self.guard.set_dirty(slot, bit);
        }
        self.guard
    }
}
