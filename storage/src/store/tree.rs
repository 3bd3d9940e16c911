//! The store's part of the Merkle trees: range digests, rehashing dirty segments, and paginated scans for
//! anti-entropy.
//!
//! A *segment* is a sixteenth of a slot. It is *dirty* if it has changed since it was last hashed. A slot is
//! *stale* if all of its segments must be rehashed, for example after a `FLUSHDB`. A key's *prefix* is the
//! top 32 bits of its ring position. [`crate::tree`] describes the design.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use super::Store;
use crate::batch::Batch;
use crate::engine::Advance;
use crate::error::StorageError;
use crate::family::Family;
use crate::key::{SLOTS, Slot};
use crate::scan::ScanPage;
use crate::slots::SlotSet;
use crate::tree::hashing;
use crate::tree::leaves::{DEPTH_MAX, Leaves, Root, leaves_key, root_key};
use crate::tree::marks::{SEGMENTS_PER_SLOT, SegmentMask, decode_mark, slot_and_bit};
use crate::tree::{KeyStates, PrefixRange, RangeDigest, TreeStats, put_stale_slots};
use crate::visibility::Visibility;

/// Hashing proceeds in *steps* of about this many segments. Each step waits for the commits in flight (see
/// [`crate::tree::marks`]) and writes one batch.
const STEP_SEGMENTS_MAX: usize = 1_024;
/// Approximate number of keys hashed per step, so that other digest requests do not wait long.
const STEP_KEYS_MAX: u64 = 100_000;
/// Maximum number of times that one digest request rehashes the dirty segments. A request may need several
/// attempts, because the result of a step is discarded if a `FLUSHDB` runs or the GC watermark advances
/// during that step.
const STEP_ATTEMPTS_MAX: usize = 3;

/// The result of one hashing step, before it is stored.
struct HashedSegments {
    /// The flush versions (those of each database's latest `FLUSHDB` or `FLUSHALL`) and the GC watermarks
    /// that determined which rows were hashed.
    visibility: Visibility,
    /// The batch that writes the new digests and deletes the *dirty marks*, which record on disk that the
    /// segments are dirty.
    batch: Batch,
    roots: Vec<(Slot, Root)>,
    /// Number of keys scanned.
    keys_scanned: u64,
}

impl Store {
    /// Rehashes the dirty segments of `ranges`, and returns the Merkle digest of each range. May block on
    /// disk I/O. The call scans the keys of the dirty segments, and the keys of any leaf that lies only
    /// partly in a range.
    pub fn range_digests(&self, ranges: &[PrefixRange]) -> Result<Vec<RangeDigest>, StorageError> {
        let _salvage_guard = self.salvage_lock.read();
        let _hashing_guard = self.tree.hashing_lock.lock();
        for _ in 0..STEP_ATTEMPTS_MAX {
            let dirty_segments = self.dirty_segments(ranges);
            if dirty_segments.is_empty() {
                break;
            }
            for step in self.split_into_steps(dirty_segments) {
                self.rehash(&step)?;
            }
        }
        ranges.iter().map(|range| self.digest_of(*range)).collect()
    }

    /// A page of *key states* (the per-key summaries that anti-entropy compares) for `range`, in ring order.
    /// Once `keys_max` keys have been scanned, the page ends before the next key with a different prefix, so
    /// it covers at least one prefix. May block on disk I/O.
    pub fn key_states(&self, range: PrefixRange, keys_max: usize) -> Result<KeyStates, StorageError> {
        let _salvage_guard = self.salvage_lock.read();
        hashing::states(self.engine.as_ref(), &self.visibility(), range, keys_max)
    }

    /// The records of the keys of `range` whose [`hash64`](crate::KeyRef::hash64) is in `hashes`, which must
    /// be sorted. Returns one page: once its keys and records take `bytes_max` bytes, the page ends before
    /// the next key with a different prefix, so it covers at least one prefix. May block on disk I/O.
    pub fn records_of(
        &self,
        range: PrefixRange,
        hashes: &[u64],
        bytes_max: usize,
    ) -> Result<ScanPage, StorageError> {
        let _salvage_guard = self.salvage_lock.read();
        hashing::records(self.engine.as_ref(), &self.visibility(), range, hashes, bytes_max)
    }

    /// Rehashes about `segments_max` dirty segments. A call never stops in the middle of a slot, and the next
    /// call continues with the following slot on the ring. Returns the number of segments that are still
    /// dirty. May block on disk I/O. This method is meant for tests, benchmarks and maintenance. Normally, a
    /// node hashes only when [`Store::range_digests`] is called.
    pub fn refresh_tree(&self, segments_max: usize) -> Result<usize, StorageError> {
        let mut segments_left = segments_max;
        while segments_left > 0 {
            let _salvage_guard = self.salvage_lock.read();
            let _hashing_guard = self.tree.hashing_lock.lock();
            let step = self.next_step(segments_left.min(STEP_SEGMENTS_MAX));
            if step.is_empty() {
                break;
            }
            self.rehash(&step)?;
            segments_left = segments_left.saturating_sub(count_segments(&step));
        }
        Ok(usize::try_from(self.tree.marks.dirty_segment_count()).unwrap_or(usize::MAX))
    }

    /// Makes the next [`Store::range_digests`] of `slots` read and hash all of their rows.
    pub fn discard_digests(&self, slots: &SlotSet) -> Result<(), StorageError> {
        // A step that is in progress would declare the slots fresh, although it began earlier.
        let _hashing_guard = self.tree.hashing_lock.lock();
        self.tree
            .make_stale(&slots.iter().collect::<Vec<_>>(), Batch::default(), |batch| self.write_meta(batch))
    }

    /// The number of keys in `slots` when they were last hashed, including deleted keys.
    pub fn hashed_key_count(&self, slots: &SlotSet) -> u64 {
        self.tree.key_count(slots)
    }

    /// Statistics of the Merkle trees.
    pub fn tree_stats(&self) -> TreeStats {
        self.tree.stats()
    }

    pub(super) fn visibility(&self) -> Visibility {
        Visibility {
            flush_versions: self.flush_versions.all(),
            gc_watermarks: self.gc_watermarks.all(),
            large_collection_threshold: self.large_collection_limits.elements_max,
        }
    }

    /// The dirty segments that overlap `ranges`.
    fn dirty_segments(&self, ranges: &[PrefixRange]) -> Vec<(Slot, SegmentMask)> {
        let stale_slots = self.tree.stale_slots.lock();
        let mut dirty_segments: BTreeMap<Slot, SegmentMask> = BTreeMap::new();
        for (slot, from, end) in ranges.iter().flat_map(|range| range.slots()) {
            let mask = self.dirty_mask_of(slot, &stale_slots, overlapping_segments(from, end));
            if mask != 0 {
                *dirty_segments.entry(slot).or_default() |= mask;
            }
        }
        dirty_segments.into_iter().collect()
    }

    /// The dirty segments of `slot` among those in `requested_mask`. Returns all segments of a stale slot,
    /// because a slot remains stale until all of it is rehashed at once.
    fn dirty_mask_of(&self, slot: Slot, stale_slots: &SlotSet, requested_mask: SegmentMask) -> SegmentMask {
        if stale_slots.contains(slot) {
            SegmentMask::MAX
        } else {
            self.tree.marks.dirty_mask(slot) & requested_mask
        }
    }

    /// Splits the dirty segments into steps.
    fn split_into_steps(&self, dirty_segments: Vec<(Slot, SegmentMask)>) -> Vec<Vec<(Slot, SegmentMask)>> {
        let mut steps: Vec<Vec<(Slot, SegmentMask)>> = vec![Vec::new()];
        let (mut segment_count, mut estimated_keys) = (0, 0);
        for (slot, mask) in dirty_segments {
            if segment_count >= STEP_SEGMENTS_MAX || estimated_keys >= STEP_KEYS_MAX {
                steps.push(Vec::new());
                (segment_count, estimated_keys) = (0, 0);
            }
            segment_count += mask.count_ones() as usize;
            estimated_keys += self.estimated_keys_in(slot, mask);
            if let Some(step) = steps.last_mut() {
                step.push((slot, mask));
            }
        }
        steps
    }

    /// Estimated number of keys in the segments of `slot` that `mask` selects.
    fn estimated_keys_in(&self, slot: Slot, mask: SegmentMask) -> u64 {
        self.tree.root(slot).digest.keys * u64::from(mask.count_ones()) / u64::from(SEGMENTS_PER_SLOT)
    }

    /// Selects the dirty segments for the next step, continuing around the ring from where the previous step
    /// ended. Adds one slot at a time, until the step has `segments_max` segments or about [`STEP_KEYS_MAX`]
    /// keys.
    fn next_step(&self, segments_max: usize) -> Vec<(Slot, SegmentMask)> {
        let start = self.tree.next_slot.load(Ordering::Relaxed);
        let stale_slots = self.tree.stale_slots.lock();
        let (mut step, mut segment_count, mut estimated_keys) = (Vec::new(), 0, 0);
        for offset in 0..u32::from(SLOTS) {
            let Ok(slot) = Slot::try_from((start + offset) % u32::from(SLOTS)) else { continue };
            let mask = self.dirty_mask_of(slot, &stale_slots, SegmentMask::MAX);
            if mask == 0 {
                continue;
            }
            step.push((slot, mask));
            segment_count += mask.count_ones() as usize;
            estimated_keys += self.estimated_keys_in(slot, mask);
            if segment_count >= segments_max || estimated_keys >= STEP_KEYS_MAX {
                break;
            }
        }
        if let Some((last, _)) = step.last() {
            self.tree.next_slot.store((u32::from(*last) + 1) % u32::from(SLOTS), Ordering::Relaxed);
        }
        step.sort_unstable();
        step
    }

    /// Hashes the dirty `segments`, which must be sorted by slot, and stores the digests. On failure, or if a
    /// flush version or GC watermark advances concurrently, nothing changes and all segments stay dirty. The
    /// caller must hold the hashing lock.
    fn rehash(&self, segments: &[(Slot, SegmentMask)]) -> Result<(), StorageError> {
        self.check_poison()?;
        let ended_generation = self.tree.marks.advance_generation(segments);
        let result = self.hash_segments(segments).and_then(|mut hashed| {
            self.delete_marks(segments, ended_generation, &mut hashed.batch)?;
            self.store_digests(segments, hashed)
        });
        if !matches!(result, Ok(true)) {
            self.tree.marks.set_dirty(segments.iter().copied());
        }
        result.map(|_| ())
    }

    /// Hashes `segments`, which the caller has already removed from the in-memory set of dirty segments.
    fn hash_segments(&self, segments: &[(Slot, SegmentMask)]) -> Result<HashedSegments, StorageError> {
        let mut hashed = HashedSegments {
            visibility: self.visibility(),
            batch: Batch::default(),
            roots: Vec::new(),
            keys_scanned: 0,
        };
        for (slot, mask) in segments {
            let leaves = self.hash_slot(*slot, *mask, &hashed.visibility, &mut hashed.keys_scanned)?;
            hashed.roots.push((*slot, put_slot_tree(&mut hashed.batch, *slot, &leaves)));
        }
        Ok(hashed)
    }

    /// Writes the digests and deletes the dirty marks. Returns `false`, and writes nothing, if a flush
    /// version or GC watermark has advanced since hashing began.
    fn store_digests(
        &self,
        segments: &[(Slot, SegmentMask)],
        mut hashed: HashedSegments,
    ) -> Result<bool, StorageError> {
        let mut stale_slots = self.tree.stale_slots.lock();
        if !self.visibility().is_same_snapshot(&hashed.visibility) {
            return Ok(false);
        }
        let mut remaining_stale_slots = stale_slots.clone();
        let fully_hashed_slots = segments.iter().filter(|(_, mask)| *mask == SegmentMask::MAX);
        if fully_hashed_slots.fold(false, |changed, (slot, _)| remaining_stale_slots.remove(*slot) | changed)
        {
            put_stale_slots(&remaining_stale_slots, &mut hashed.batch);
        }
        self.write_meta(&mut hashed.batch)?;
        *stale_slots = remaining_stale_slots;
        self.tree.set_roots(hashed.roots);
        self.tree.record_hashed(count_segments(segments) as u64, hashed.keys_scanned);
        Ok(true)
    }

    fn hash_slot(
        &self,
        slot: Slot,
        mask: SegmentMask,
        visibility: &Visibility,
        keys_scanned: &mut u64,
    ) -> Result<Leaves, StorageError> {
        if mask != SegmentMask::MAX
            && let Some(leaves) = self.rehash_leaves(slot, mask, visibility, keys_scanned)?
        {
            return Ok(leaves);
        }
        // One digest for each prefix that has keys. A slot has 2^18 prefixes, which bounds the length of this
        // vector.
        let mut prefix_digests: Vec<(u32, RangeDigest)> = Vec::new();
        let slot_range = PrefixRange::of_slot(slot);
        hashing::for_each_hash(self.engine.as_ref(), visibility, slot_range, |prefix, hash| {
            let offset = offset_in_slot(prefix);
            let digest = RangeDigest { sum: hash, keys: 1 };
            match prefix_digests.last_mut().filter(|last| last.0 == offset) {
                Some(last) => last.1 += digest,
                None => prefix_digests.push((offset, digest)),
            }
            *keys_scanned += 1;
        })?;
        Ok(Leaves::from_prefixes(&prefix_digests))
    }

    /// Rehashes the leaves that `mask` overlaps. Returns `None` if the whole slot must be hashed: it has only
    /// one leaf, it needs more leaves, or its stored leaves are corrupt.
    fn rehash_leaves(
        &self,
        slot: Slot,
        mask: SegmentMask,
        visibility: &Visibility,
        keys_scanned: &mut u64,
    ) -> Result<Option<Leaves>, StorageError> {
        let root = self.tree.root(slot);
        if root.depth == 0 {
            return Ok(None);
        }
        let mut leaves = match self.read_leaves(slot, root) {
            Ok(leaves) => leaves,
            Err(StorageError::Corrupt { .. }) => return Ok(None),
            Err(error) => return Err(error),
        };
        for (from, end) in leaves.clear_overlapping(mask) {
            hashing::for_each_hash(
                self.engine.as_ref(),
                visibility,
                subrange(slot, from, end),
                |prefix, hash| {
                    leaves.add(offset_in_slot(prefix), RangeDigest { sum: hash, keys: 1 });
                    *keys_scanned += 1;
                },
            )?;
        }
        leaves.shrink();
        Ok((!leaves.is_too_shallow()).then_some(leaves))
    }

    fn read_leaves(&self, slot: Slot, root: Root) -> Result<Leaves, StorageError> {
        let stored = if root.depth > 0 { self.engine.get(Family::Tree, &leaves_key(slot))? } else { None };
        Leaves::decode(root, stored.as_deref())
    }

    /// Adds to `batch` the deletion of those dirty marks of `segments` that were written by commits of
    /// `ended_generation` or of an earlier generation. [`crate::tree::marks`] explains how commits are
    /// grouped into generations.
    fn delete_marks(
        &self,
        segments: &[(Slot, SegmentMask)],
        ended_generation: u64,
        batch: &mut Batch,
    ) -> Result<(), StorageError> {
        let (Some((first, _)), Some((last, _))) = (segments.first(), segments.last()) else { return Ok(()) };
        let start = u32::from(*first) * SEGMENTS_PER_SLOT;
        let end = (u32::from(*last) + 1) * SEGMENTS_PER_SLOT;
        let (start, end) = (start.to_be_bytes(), end.to_be_bytes());
        self.engine.walk_range(Family::Dirty, &start, Some(&end), &mut |key, _| {
            let (segment, generation) = decode_mark(key)?;
            let (slot, bit) = slot_and_bit(segment);
            let is_rehashed = segments
                .binary_search_by_key(&slot, |(slot, _)| *slot)
                .is_ok_and(|index| segments.get(index).is_some_and(|(_, mask)| mask & bit != 0));
            if is_rehashed && generation <= ended_generation {
                batch.delete(Family::Dirty, key);
            }
            Ok(Advance::Next)
        })
    }

    fn digest_of(&self, range: PrefixRange) -> Result<RangeDigest, StorageError> {
        let (mut total, partial_slots) = self.tree.digest_of_whole_slots(range);
        for (slot, from, end) in partial_slots {
            total += self.digest_of_subrange(slot, self.tree.root(slot), from, end)?;
        }
        Ok(total)
    }

    fn digest_of_subrange(
        &self,
        slot: Slot,
        root: Root,
        from: u32,
        end: u32,
    ) -> Result<RangeDigest, StorageError> {
        let leaves = match self.read_leaves(slot, root) {
            Ok(leaves) => leaves,
            Err(StorageError::Corrupt { .. }) => {
                self.tree.make_stale(&[slot], Batch::default(), |batch| self.write_meta(batch))?;
                self.rehash(&[(slot, SegmentMask::MAX)])?;
                self.read_leaves(slot, self.tree.root(slot))?
            }
            Err(error) => return Err(error),
        };
        let (mut digest, partial_leaf_ranges) = leaves.digest_of(from, end);
        for (from, end) in partial_leaf_ranges {
            digest +=
                hashing::digest_of(self.engine.as_ref(), &self.visibility(), subrange(slot, from, end))?;
        }
        Ok(digest)
    }
}

/// Adds the root and the leaves of a slot's tree to `batch`, or deletes them if the tree is empty. Returns
/// the root.
fn put_slot_tree(batch: &mut Batch, slot: Slot, leaves: &Leaves) -> Root {
    let (root, leaves) = leaves.encode();
    let (root_key, leaves_key) = (root_key(slot), leaves_key(slot));
    if root.digest.keys == 0 {
        batch.delete(Family::Tree, &root_key);
        batch.delete(Family::Tree, &leaves_key);
        return Root::default();
    }
    let mut value = Vec::new();
    root.encode(&mut value);
    batch.put(Family::Tree, &root_key, &value);
    if root.depth > 0 {
        batch.put(Family::Tree, &leaves_key, &leaves);
    } else {
        batch.delete(Family::Tree, &leaves_key);
    }
    root
}

/// The segments of a slot that overlap `from..end`, a range of offsets from the slot's first prefix.
fn overlapping_segments(from: u32, end: u32) -> SegmentMask {
    let width = (1u32 << DEPTH_MAX) / SEGMENTS_PER_SLOT;
    SegmentMask::MAX.unbounded_shl(from / width) & !SegmentMask::MAX.unbounded_shl(end.div_ceil(width))
}

fn count_segments(step: &[(Slot, SegmentMask)]) -> usize {
    step.iter().map(|(_, mask)| mask.count_ones() as usize).sum()
}

fn offset_in_slot(prefix: u32) -> u32 {
    prefix & ((1 << DEPTH_MAX) - 1)
}

fn subrange(slot: Slot, from: u32, end: u32) -> PrefixRange {
    let first = PrefixRange::of_slot(slot).from;
    PrefixRange { from: first + u64::from(from), end: first + u64::from(end) }
}

#[cfg(test)]
mod tests;
