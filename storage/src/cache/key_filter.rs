//! A Bloom filter of the keys that the storage engine may have. The filter lets most reads of absent keys
//! skip the engine.
//!
//! This is a blocked Bloom filter (Putze, Sanders, Singler, "Cache-, Hash- and Space-Efficient Bloom
//! Filters", 2007) whose blocks are single machine words: a lookup is one load, and an insertion is one
//! atomic instruction. The price is accuracy: the false positive rate is about 3% at 13 bits per key, and
//! about 13% at 6 bits per key. A false positive costs one read from the engine, which is no more than the
//! lookup would cost without a filter. Keys are never removed.
//!
//! The filter can be used only once it is *complete*, which means that it contains every key of the engine.
//! If the engine is empty at startup, the filter is complete at once. After a clean shutdown, it is restored.
//! Otherwise it is complete after [`crate::Store::recount_step`] has scanned all keys.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use zerocopy::FromZeros;

use crate::key::KeyRef;

/// Number of bits that a key sets in its word.
const BITS_SET_PER_KEY: u32 = 4;
/// The minimum size of the filter, in bits per key. A smaller filter is too inaccurate to justify the scan of
/// all keys that is needed to build it.
const BITS_PER_KEY_MIN: usize = 4;

/// A filter with a greater percentage of its bits set is not saved, so that a restart removes the deleted keys from
/// it. A filter with [`BITS_PER_KEY_MIN`] has about 63% of its bits set.
const SAVED_PERCENT_MAX: u64 = 65;

/// A complete filter in the form in which it is kept across a clean restart.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedKeyFilter {
    /// See [`KeyFilter::fingerprint`].
    fingerprint: (usize, u64),
    words: Vec<[u8; 8]>,
}

/// A set of key hashes. A lookup may return a false positive, but never a false negative.
pub(super) struct KeyFilter {
    /// The bits of the filter. The number of words is a power of two, or zero if the filter is disabled.
    words: Box<[AtomicU64]>,
    is_complete: AtomicBool,
}

impl KeyFilter {
    /// Creates an empty, incomplete filter of at most `bytes_max` bytes.
    pub(super) fn new(bytes_max: usize) -> KeyFilter {
        let words = bytes_max / size_of::<AtomicU64>();
        let words = if words == 0 { 0 } else { 1 << words.ilog2() };
        // The OS zeroes the pages lazily. If the allocation fails, the filter is disabled.
        let words = <[AtomicU64]>::new_box_zeroed_with_elems(words).unwrap_or_default();
        KeyFilter { words, is_complete: AtomicBool::new(false) }
    }

    /// Whether the filter contains every key of the engine.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::SeqCst)
    }

    /// Records whether the filter contains every key of the engine.
    pub(super) fn set_complete(&self, is_complete: bool) {
        self.is_complete.store(is_complete && !self.words.is_empty(), Ordering::SeqCst);
    }

    /// Copies the filter. Returns `None` if it is incomplete, or too full to be useful.
    pub(super) fn save(&self) -> Option<SavedKeyFilter> {
        let words = || self.words.iter().map(|word| word.load(Ordering::SeqCst));
        let bits_max = self.words.len() as u64 * 64 * SAVED_PERCENT_MAX / 100;
        (self.is_complete() && words().map(|word| u64::from(word.count_ones())).sum::<u64>() <= bits_max)
            .then(|| SavedKeyFilter {
                fingerprint: self.fingerprint(),
                words: words().map(u64::to_le_bytes).collect(),
            })
    }

    /// Adds the keys of `saved`, which must be all keys of the engine, and marks the filter as complete. Returns
    /// `false`, and does nothing, if `saved` has another size or other hash functions.
    pub(super) fn restore(&self, saved: &SavedKeyFilter) -> bool {
        if saved.words.len() != self.words.len() || saved.fingerprint != self.fingerprint() {
            return false;
        }
        // Pages that are never written take no memory.
        for (word, bits) in self.words.iter().zip(&saved.words).filter(|(_, bits)| **bits != [0; 8]) {
            word.fetch_or(u64::from_le_bytes(*bits), Ordering::SeqCst);
        }
        self.set_complete(true);
        true
    }

    /// The position of a fixed key's bits, which changes if the hash functions do.
    fn fingerprint(&self) -> (usize, u64) {
        self.position(KeyRef::new(1, b"fingerprint").hash64())
    }

    /// The number of keys up to which the filter is useful.
    pub(super) fn keys_max(&self) -> usize {
        self.words.len() * 64 / BITS_PER_KEY_MIN
    }

    /// Whether the engine may have rows of a key with `hash`.
    pub(super) fn may_contain(&self, hash: u64) -> bool {
        !self.is_complete() || self.has_bits(hash)
    }

    /// Whether the bits of `hash` are set.
    pub(super) fn has_bits(&self, hash: u64) -> bool {
        let (word, mask) = self.locate(hash);
        word.is_none_or(|word| word.load(Ordering::SeqCst) & mask == mask)
    }

    /// Sets the bits of `hash`. Returns whether all of them were already set.
    pub(super) fn insert(&self, hash: u64) -> bool {
        let (word, mask) = self.locate(hash);
        word.is_none_or(|word| word.fetch_or(mask, Ordering::SeqCst) & mask == mask)
    }

    /// Returns the word for `hash` (`None` if the filter is disabled), and the mask of the hash's bits in
    /// that word.
    fn locate(&self, hash: u64) -> (Option<&AtomicU64>, u64) {
        let (index, mask) = self.position(hash);
        (self.words.get(index), mask)
    }

    /// Like [`KeyFilter::locate`], but returns the index of the word.
    fn position(&self, hash: u64) -> (usize, u64) {
        // Mix the hash again, so that all its bits contribute to both the index and the mask. The row cache
        // already uses some of the original bits to select one of its lock stripes.
        let mixed_hash =
            hash.wrapping_mul(0xd6e8_feb8_6659_fd93).rotate_left(32).wrapping_mul(0xd6e8_feb8_6659_fd93);
        let mask = (0..BITS_SET_PER_KEY).fold(0, |mask, bit| mask | 1 << (mixed_hash >> (6 * bit) & 63));
        let index = (mixed_hash >> 32) as usize & self.words.len().wrapping_sub(1);
        (index, mask)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(number: u64) -> u64 {
        KeyRef::new(0, &number.to_le_bytes()).hash64()
    }

    #[test]
    fn the_filter_has_no_false_negatives_and_few_false_positives() {
        let filter = KeyFilter::new(1 << 20);
        filter.set_complete(true);
        for (bits_per_key, false_positives_max) in [(12, 400), (6, 1_600)] {
            let key_count = (8 << 20) / bits_per_key;
            for key in 0..key_count {
                filter.insert(hash(key));
            }
            assert!((0..key_count).all(|key| filter.may_contain(hash(key))));
            let false_positives = (0..10_000).filter(|key| filter.may_contain(hash((1 << 40) + key))).count();
            assert!(
                false_positives < false_positives_max,
                "{false_positives} false positives in 10,000 at {bits_per_key} bits per key"
            );
        }
    }

    #[test]
    fn insert_reports_whether_the_key_was_already_present() {
        let filter = KeyFilter::new(1 << 10);
        assert!(!filter.insert(hash(1)));
        assert!(filter.insert(hash(1)));
    }

    #[test]
    fn an_incomplete_or_disabled_filter_reports_that_any_key_may_exist() {
        let filter = KeyFilter::new(1 << 10);
        assert!(filter.may_contain(hash(1)));
        filter.set_complete(true);
        assert!(!filter.may_contain(hash(1)));
        filter.set_complete(false);
        assert!(filter.may_contain(hash(1)));
        let disabled_filter = KeyFilter::new(0);
        disabled_filter.set_complete(true);
        assert!(disabled_filter.may_contain(hash(1)) && disabled_filter.insert(hash(1)));
        assert_eq!(disabled_filter.keys_max(), 0);
    }
}
