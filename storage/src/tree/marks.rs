//! Dirty marks: durable notes that identify the segments of the ring in which data has changed since the
//! Merkle trees were last updated.
//!
//! ```text
//! mark   segment u32 BE | generation u64 BE      in the dirty family; empty value; written without a read
//! ```
//! A *segment* is a sixteenth of a slot. A commit adds a mark for each segment that it changes. The marks are
//! in the same batch as the rows, so a row and its mark survive a crash together. To save work, a commit
//! skips segments that an in-memory bitmap shows as already marked. A bit is set only after the batch with
//! the mark has been written. So if a commit skips a mark because the bit is set, its rows come after that
//! mark in the write-ahead log, and no crash can preserve the rows but lose the mark.
//!
//! *Rehashing*, which recomputes the digests of dirty segments, must not delete the mark for a row that it
//! has not hashed. Commits therefore belong to numbered *generations*. At most two generations are active at
//! a time, so their state is kept in pairs: one entry for the even number and one for the odd number.
//! [`DirtyMarks::advance_generation`] starts a new generation, whose bitmap omits the segments to be
//! rehashed, and waits for the commits of the previous generation. The rows of those commits are then
//! readable, and later commits mark those segments again under the new generation number. The batch that
//! stores the new digests also deletes the marks of those segments, but only the marks from the ended
//! generation or an earlier one.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Condvar, Mutex};

use crate::error::StorageError;
use crate::key::{SLOTS, Slot};

/// Number of segments per slot: one for each bit of a [`SegmentMask`].
pub(crate) const SEGMENTS_PER_SLOT: u32 = 16;
/// Number of low bits of a position prefix (the top 32 bits of a ring position) that give the offset within
/// its segment.
pub(crate) const SEGMENT_SHIFT: u32 = 14;
/// A set of segments of one slot. The lowest bit is the first segment.
pub(crate) type SegmentMask = u16;

const SEGMENT_INDEX_BITS: u32 = 4;

/// The marked segments of every slot. A word holds the masks of [`SLOTS_PER_WORD`] slots, the lowest slot in
/// the lowest bits.
type Bitmap = Box<[AtomicU64]>;

const SLOTS_PER_WORD: Slot = 4;

/// The index of the word of `slot` in a [`Bitmap`], and the position of its mask within that word.
fn word_of(slot: Slot) -> (usize, u32) {
    (usize::from(slot / SLOTS_PER_WORD), u32::from(slot % SLOTS_PER_WORD) * SegmentMask::BITS)
}

fn mask_of(bitmap: &Bitmap, slot: Slot) -> SegmentMask {
    let (index, shift) = word_of(slot);
    let word = bitmap.get(index).map_or(0, |word| word.load(Ordering::Acquire));
    SegmentMask::try_from(word >> shift & u64::from(SegmentMask::MAX)).expect("masked to 16 bits")
}

/// The dirty segments, and the in-flight commits that may mark more.
pub(crate) struct DirtyMarks {
    generation: AtomicU64,
    /// Number of in-flight commits of the even-numbered generation, and of the odd-numbered one.
    in_flight: [AtomicU64; 2],
    /// The dirty segments as seen by the commits of the even-numbered generation, and of the odd-numbered
    /// one.
    bitmaps: [Bitmap; 2],
    /// Whether a thread is waiting on `drained_condvar` for the commits of an ended generation to finish.
    has_waiter: AtomicBool,
    wait_lock: Mutex<()>,
    drained_condvar: Condvar,
}

/// A guard that counts a commit as in flight in its generation until it is dropped.
pub(crate) struct CommitGuard<'a> {
    marks: &'a DirtyMarks,
    generation: u64,
}

pub(crate) fn mark_key(segment: u32, generation: u64) -> [u8; 12] {
    let mut key = [0; 12];
    let (head, tail) = key.split_at_mut(4);
    head.copy_from_slice(&segment.to_be_bytes());
    tail.copy_from_slice(&generation.to_be_bytes());
    key
}

/// Decodes the key of a dirty mark into its segment and generation.
pub(crate) fn decode_mark(key: &[u8]) -> Result<(u32, u64), StorageError> {
    let parts = key.split_first_chunk::<4>().and_then(|(segment, generation)| {
        let segment = u32::from_be_bytes(*segment);
        let is_valid_segment = segment >> SEGMENT_INDEX_BITS < u32::from(SLOTS);
        is_valid_segment.then_some((segment, u64::from_be_bytes(generation.try_into().ok()?)))
    });
    parts.ok_or_else(|| StorageError::corrupt("malformed dirty mark of a Merkle tree"))
}

/// The segment of a position prefix.
pub(crate) fn segment_of(prefix: u32) -> u32 {
    prefix >> SEGMENT_SHIFT
}

/// The slot of `segment`, and its bit in the mask of that slot.
pub(crate) fn slot_and_bit(segment: u32) -> (Slot, SegmentMask) {
    let slot = Slot::try_from(segment >> SEGMENT_INDEX_BITS).unwrap_or(Slot::MAX);
    (slot, 1 << (segment % SEGMENTS_PER_SLOT))
}

impl DirtyMarks {
    /// Creates an empty set of dirty marks, starting at `generation`.
    pub(crate) fn new(generation: u64) -> DirtyMarks {
        let bitmap =
            || std::iter::repeat_with(AtomicU64::default).take(usize::from(SLOTS / SLOTS_PER_WORD)).collect();
        DirtyMarks {
            generation: AtomicU64::new(generation),
            in_flight: Default::default(),
            bitmaps: [bitmap(), bitmap()],
            has_waiter: AtomicBool::default(),
            wait_lock: Mutex::default(),
            drained_condvar: Condvar::default(),
        }
    }

    /// Registers a commit in the current generation.
    pub(crate) fn register_commit(&self) -> CommitGuard<'_> {
        loop {
            let generation = self.generation.load(Ordering::SeqCst);
            by_parity(&self.in_flight, generation).fetch_add(1, Ordering::SeqCst);
            let guard = CommitGuard { marks: self, generation };
            if self.generation.load(Ordering::SeqCst) == generation {
                return guard;
            }
        }
    }

    /// Ends the current generation, and removes `segments`, which must be sorted by slot, from the dirty set.
    /// Waits for all commits of that generation, and returns its number. The caller must hold
    /// `MerkleTrees::hashing_lock`.
    pub(crate) fn advance_generation(&self, segments: &[(Slot, SegmentMask)]) -> u64 {
        let ended_generation = self.end_generation(segments);
        self.await_commits_of(ended_generation);
        self.carry_over(ended_generation, segments);
        ended_generation
    }

    /// Step 1 of [`DirtyMarks::advance_generation`]: starts the next generation, in which `segments` are
    /// clean. Returns the number of the ended generation.
    pub(crate) fn end_generation(&self, segments: &[(Slot, SegmentMask)]) -> u64 {
        let ended_generation = self.generation.load(Ordering::SeqCst);
        self.for_each_remaining(ended_generation, segments, |new, remaining_bits| {
            new.store(remaining_bits, Ordering::Release);
        });
        self.generation.store(ended_generation + 1, Ordering::SeqCst);
        ended_generation
    }

    /// Step 2: waits for the commits of the ended generation.
    fn await_commits_of(&self, generation: u64) {
        if self.is_drained(generation) {
            return;
        }
        let mut guard = self.wait_lock.lock();
        self.has_waiter.store(true, Ordering::SeqCst);
        while !self.is_drained(generation) {
            self.drained_condvar.wait(&mut guard);
        }
        self.has_waiter.store(false, Ordering::SeqCst);
    }

    /// Whether no commit of `generation` is in flight.
    pub(crate) fn is_drained(&self, generation: u64) -> bool {
        by_parity(&self.in_flight, generation).load(Ordering::SeqCst) == 0
    }

    /// Step 3: copies the bits that the commits of `ended_generation` have set into the bitmap of the next
    /// generation, except for the bits of `segments`.
    pub(crate) fn carry_over(&self, ended_generation: u64, segments: &[(Slot, SegmentMask)]) {
        self.for_each_remaining(ended_generation, segments, |new, remaining_bits| {
            if remaining_bits != 0 {
                new.fetch_or(remaining_bits, Ordering::AcqRel);
            }
        });
    }

    /// Calls `visit` for each word of the next generation's bitmap. The second argument holds the bits that
    /// remain dirty: the corresponding word in the bitmap of `ended_generation`, without the bits of
    /// `segments`.
    fn for_each_remaining(
        &self,
        ended_generation: u64,
        segments: &[(Slot, SegmentMask)],
        mut visit: impl FnMut(&AtomicU64, u64),
    ) {
        let (old, new) =
            (by_parity(&self.bitmaps, ended_generation), by_parity(&self.bitmaps, ended_generation + 1));
        let (mut words, mut next_index) = (old.iter().zip(new), 0);
        for word_segments in segments.chunk_by(|a, b| word_of(a.0).0 == word_of(b.0).0) {
            let (index, clean_bits) = word_segments.iter().fold((0, 0), |(_, bits), &(slot, mask)| {
                let (index, shift) = word_of(slot);
                (index, bits | u64::from(mask) << shift)
            });
            words
                .by_ref()
                .take(index - next_index)
                .for_each(|(old, new)| visit(new, old.load(Ordering::Acquire)));
            let (old, new) = words.next().expect("every slot has a word");
            visit(new, old.load(Ordering::Acquire) & !clean_bits);
            next_index = index + 1;
        }
        words.for_each(|(old, new)| visit(new, old.load(Ordering::Acquire)));
    }

    /// Sets the bits of `segments` in memory. Their marks must already be durable.
    pub(crate) fn set_dirty(&self, segments: impl IntoIterator<Item = (Slot, SegmentMask)>) {
        let guard = self.register_commit();
        for (slot, mask) in segments {
            guard.set_dirty(slot, mask);
        }
    }

    /// The dirty segments of `slot`.
    pub(crate) fn dirty_mask(&self, slot: Slot) -> SegmentMask {
        mask_of(by_parity(&self.bitmaps, self.generation.load(Ordering::SeqCst)), slot)
    }

    /// Number of dirty segments.
    pub(crate) fn dirty_segment_count(&self) -> u64 {
        let bitmap = by_parity(&self.bitmaps, self.generation.load(Ordering::SeqCst));
        bitmap.iter().map(|bits| u64::from(bits.load(Ordering::Relaxed).count_ones())).sum()
    }
}

impl CommitGuard<'_> {
    /// The generation under which the commit writes its marks.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// Whether `segment` is known to have a durable mark.
    pub(crate) fn is_marked(&self, segment: u32) -> bool {
        let (slot, bit) = slot_and_bit(segment);
        mask_of(self.bitmap(), slot) & bit != 0
    }

    /// Records that the segments of `slot` that are in `mask` have durable marks.
    pub(crate) fn set_dirty(&self, slot: Slot, mask: SegmentMask) {
        let (index, shift) = word_of(slot);
        if let Some(word) = self.bitmap().get(index) {
            word.fetch_or(u64::from(mask) << shift, Ordering::AcqRel);
        }
    }

    fn bitmap(&self) -> &Bitmap {
        by_parity(&self.marks.bitmaps, self.generation)
    }
}

impl Drop for CommitGuard<'_> {
    fn drop(&mut self) {
        let commits_before = by_parity(&self.marks.in_flight, self.generation).fetch_sub(1, Ordering::SeqCst);
        if commits_before == 1 && self.marks.has_waiter.load(Ordering::SeqCst) {
            let _guard = self.marks.wait_lock.lock();
            self.marks.drained_condvar.notify_all();
        }
    }
}

fn by_parity<T>(pair: &[T; 2], generation: u64) -> &T {
    let [even, odd] = pair;
    if generation.is_multiple_of(2) { even } else { odd }
}
