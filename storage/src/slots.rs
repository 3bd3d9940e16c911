//! Sets and ranges of slots, and conversions between ranges of slots and ranges of ring positions.

use crate::key::{SLOTS, Slot};
use crate::tree::PrefixRange;

/// Number of position prefixes per slot. A *position prefix* is the top 32 bits of a key's ring position: 14
/// bits of slot and 18 bits of hash.
const PREFIXES_PER_SLOT: u64 = 1 << 18;
const WORDS: usize = SLOTS as usize / 64;
/// Length of an encoded set.
const ENCODED_BYTES: usize = WORDS * size_of::<u64>();

/// A contiguous, inclusive range of slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlotRange {
    pub first: Slot,
    /// The last slot, which is at least `first`.
    pub last: Slot,
}

impl SlotRange {
    /// Divides the range into consecutive parts. `last_slot` is given the first slot of a part, and returns its last slot,
    /// which is limited to this range.
    pub fn split_after(self, last_slot: impl Fn(Slot) -> Slot) -> impl Iterator<Item = SlotRange> {
        let part_from = move |first: Slot| {
            (first <= self.last).then(|| SlotRange { first, last: last_slot(first).clamp(first, self.last) })
        };
        std::iter::successors(part_from(self.first), move |part| part_from(part.last + 1))
    }

    /// The slots that `range` overlaps; `None` if `range` is empty or extends past the end of the ring.
    pub fn overlapping(range: PrefixRange) -> Option<SlotRange> {
        if range.from >= range.end || range.end > u64::from(SLOTS) * PREFIXES_PER_SLOT {
            return None;
        }
        let slot = |prefix: u64| Slot::try_from(prefix / PREFIXES_PER_SLOT).ok();
        Some(SlotRange { first: slot(range.from)?, last: slot(range.end - 1)? })
    }

    /// The position prefixes of the slots.
    pub fn prefixes(self) -> PrefixRange {
        let (first, last) = (u64::from(self.first), u64::from(self.last));
        PrefixRange { from: first * PREFIXES_PER_SLOT, end: (last + 1) * PREFIXES_PER_SLOT }
    }

    pub fn iter(self) -> impl Iterator<Item = Slot> {
        self.first..=self.last
    }

    /// Number of slots.
    pub fn count(self) -> usize {
        usize::from(self.last - self.first) + 1
    }
}

/// A set of slots, stored as a bitmap of 2 KiB.
#[derive(Clone, PartialEq, Eq)]
pub struct SlotSet(Box<[u64; WORDS]>);

impl Default for SlotSet {
    fn default() -> SlotSet {
        SlotSet(Box::new([0; WORDS]))
    }
}

impl std::fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ranges = self.ranges();
        f.debug_list().entries(ranges.iter().map(|range| (range.first, range.last))).finish()
    }
}

impl SlotSet {
    pub fn all() -> SlotSet {
        SlotSet(Box::new([u64::MAX; WORDS]))
    }

    pub fn from_ranges(ranges: &[SlotRange]) -> SlotSet {
        let mut set = SlotSet::default();
        ranges.iter().for_each(|range| set.insert_range(*range));
        set
    }

    /// Decodes the output of [`SlotSet::to_bytes`]; `None` if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<SlotSet> {
        let (words, []) = bytes.as_chunks::<{ size_of::<u64>() }>() else { return None };
        if words.len() != WORDS {
            return None;
        }
        let mut set = SlotSet::default();
        set.0.iter_mut().zip(words).for_each(|(own_word, word)| *own_word = u64::from_le_bytes(*word));
        Some(set)
    }

    /// Encodes the set as one bit per slot, lowest slot first.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(ENCODED_BYTES);
        self.0.iter().for_each(|word| bytes.extend_from_slice(&word.to_le_bytes()));
        bytes
    }

    /// Adds `slot`.
    #[inline]
    pub fn insert(&mut self, slot: Slot) {
        if let Some(word) = self.0.get_mut(usize::from(slot) / 64) {
            *word |= 1 << (slot % 64);
        }
    }

    /// Adds the slots of `range`.
    pub fn insert_range(&mut self, range: SlotRange) {
        let (first, last) = (usize::from(range.first), usize::from(range.last));
        for (index, word) in self.0.iter_mut().enumerate().take(last / 64 + 1).skip(first / 64) {
            let (bits_before, bits_after) =
                (first.saturating_sub(index * 64), (index * 64 + 63).saturating_sub(last));
            *word |= (u64::MAX << bits_before) & (u64::MAX >> bits_after);
        }
    }

    /// Removes `slot`. Returns whether it was present.
    pub fn remove(&mut self, slot: Slot) -> bool {
        let was_present = self.contains(slot);
        if let Some(word) = self.0.get_mut(usize::from(slot) / 64) {
            *word &= !(1 << (slot % 64));
        }
        was_present
    }

    #[inline]
    pub fn contains(&self, slot: Slot) -> bool {
        self.0.get(usize::from(slot) / 64).is_some_and(|word| word >> (slot % 64) & 1 == 1)
    }

    /// Whether the set contains all slots of `range`.
    pub fn contains_range(&self, range: SlotRange) -> bool {
        range.last < self.find(range.first, false).unwrap_or(SLOTS)
    }

    /// Number of slots.
    pub fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        *self.0 == [0; WORDS]
    }

    /// In-place union with `other`.
    pub fn union_with(&mut self, other: &SlotSet) {
        self.0.iter_mut().zip(other.0.iter()).for_each(|(word, other)| *word |= other);
    }

    /// In-place intersection with `other`.
    pub fn intersect_with(&mut self, other: &SlotSet) {
        self.0.iter_mut().zip(other.0.iter()).for_each(|(word, other)| *word &= other);
    }

    /// Removes the slots of `other`.
    pub fn subtract(&mut self, other: &SlotSet) {
        self.0.iter_mut().zip(other.0.iter()).for_each(|(word, other)| *word &= !other);
    }

    /// The slots, ascending.
    pub fn iter(&self) -> impl Iterator<Item = Slot> + '_ {
        self.iter_from(0)
    }

    /// The slots at or after `first`, in ascending order. Fast for a sparse set, because it skips the words
    /// of the bitmap that are zero.
    pub fn iter_from(&self, first: Slot) -> impl Iterator<Item = Slot> + '_ {
        self.ranges_from(first).flat_map(|range| range.first..range.last + 1)
    }

    /// The lowest slot of the set at or after `first`.
    pub fn first_from(&self, first: Slot) -> Option<Slot> {
        self.find(first, true)
    }

    /// Returns the lowest slot, at or after `first`, that is in the set (if `is_member` is `true`) or is not
    /// in the set (if `is_member` is `false`).
    #[inline]
    fn find(&self, first: Slot, is_member: bool) -> Option<Slot> {
        let xor_mask = if is_member { 0 } else { u64::MAX };
        let mut index = usize::from(first) / 64;
        let mut word = (self.0.get(index)? ^ xor_mask) & (u64::MAX << (first % 64));
        while word == 0 {
            index += 1;
            word = self.0.get(index)? ^ xor_mask;
        }
        Slot::try_from(index * 64 + word.trailing_zeros() as usize).ok()
    }

    /// The set as a list of ranges in ascending order. Each range is as long as possible.
    pub fn ranges(&self) -> Vec<SlotRange> {
        self.ranges_from(0).collect()
    }

    fn ranges_from(&self, first: Slot) -> impl Iterator<Item = SlotRange> + '_ {
        let range_from = move |from: Slot| {
            let first = self.find(from, true)?;
            Some(SlotRange { first, last: self.find(first, false).unwrap_or(SLOTS) - 1 })
        };
        std::iter::successors(range_from(first), move |range| range_from(range.last + 1))
    }
}

impl FromIterator<Slot> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(slots: I) -> SlotSet {
        let mut set = SlotSet::default();
        slots.into_iter().for_each(|slot| set.insert(slot));
        set
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn inserting_a_range_adds_exactly_its_slots(first in 0..SLOTS, length in 0u16..300) {
            let range = SlotRange { first, last: (first + length).min(SLOTS - 1) };
            let set = SlotSet::from_ranges(&[range]);
            prop_assert!(set == range.iter().collect());
            let longer_range = SlotRange { last: range.last + 1, ..range };
            prop_assert!(set.contains_range(range) && !set.contains_range(longer_range));
        }

        #[test]
        fn a_set_round_trips_through_ranges_and_bytes(slots in prop::collection::btree_set(0..SLOTS, 0..200)) {
            let mut set = SlotSet::default();
            slots.iter().for_each(|&slot| set.insert(slot));
            prop_assert_eq!(set.iter().collect::<Vec<_>>(), slots.iter().copied().collect::<Vec<_>>());
            prop_assert!(SlotSet::from_ranges(&set.ranges()) == set);
            prop_assert!(set.ranges().windows(2).all(|pair| pair[0].last + 1 < pair[1].first));
            prop_assert!(set.iter_from(1_000).eq(slots.range(1_000..).copied()));
            prop_assert_eq!(set.len(), slots.len());
            prop_assert!(SlotSet::from_bytes(&set.to_bytes()).as_ref() == Some(&set));
            prop_assert!(SlotSet::from_bytes(&set.to_bytes()[1..]).is_none());
        }
    }

    #[test]
    fn slot_ranges_round_trip_through_prefix_ranges() {
        for (first, last) in [(0, 0), (7, 7), (7, 9), (0, SLOTS - 1)] {
            let range = SlotRange { first, last };
            assert_eq!(SlotRange::overlapping(range.prefixes()), Some(range));
        }
        assert_eq!(SlotSet::all().ranges(), [SlotRange { first: 0, last: SLOTS - 1 }]);
        let whole_ring = SlotRange { first: 0, last: SLOTS - 1 }.prefixes();
        assert_eq!((whole_ring.from, whole_ring.end), (0, crate::scan::PREFIX_END));
        assert_eq!(SlotRange::overlapping(PrefixRange { from: 5, end: 5 }), None);
        assert_eq!(SlotRange::overlapping(PrefixRange { from: 5, end: whole_ring.end + 1 }), None);
    }
}
