//! Reading ahead for SCAN.
//!
//! Reading a page of ten keys costs about as much as reading a page of a thousand, especially if several
//! nodes are involved. A SCAN call therefore reads more keys than it returns, and caches the other keys, the
//! *remainder*, for the following calls. If the remainder for a cursor has been dropped from the cache, or is
//! cached on another node, the keys are read again.
//!
//! A remainder may be out of date, but using it does not violate the guarantees of SCAN. SCAN only promises
//! to return the keys that exist throughout the iteration, from the first call to the last. A remainder is
//! used only by the iteration that read it. Every key that exists throughout the iteration therefore already
//! existed when the remainder was read, so the remainder cannot have missed it.
//!
//! Keys are scanned in the order of their *ring position prefix*: the first 32 bits of a key's position on
//! the ring. These bits consist of the key's slot and 18 bits of its hash.

use std::collections::VecDeque;

use gyre_cluster::level::Level;
use gyre_storage::{KeyRef, KeysPage, LiveKey};
use parking_lot::Mutex;

/// The minimum number of keys that SCAN requests from the replicas at a time.
pub const READ_AHEAD_KEYS: usize = 1_000;
/// The maximum number of cached remainders.
const REMAINDERS_MAX: usize = 32;
/// The maximum size of a remainder, in bytes. A larger remainder is not cached.
const REMAINDER_BYTES_MAX: usize = 1 << 20;
/// The number of low bits of a cursor that hold the ring position prefix at which the scan resumes. The next
/// 21 bits identify the cached remainder. That makes 53 bits in total, so languages whose numbers are doubles
/// can represent a cursor exactly.
const POSITION_BITS: u32 = 32;
/// The number of IDs that fit in the 21 bits of a cursor that identify the cached remainder.
const REMAINDER_ID_COUNT: u64 = 1 << 21;

/// The parameters of a scan. A cached remainder is used only for SCAN calls that have the same parameters as
/// the call that read it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanParameters {
    pub db: u8,
    /// The ring position prefix at which the scan ends (exclusive).
    pub end: u64,
    /// The consistency level of the scan's reads.
    pub level: Level,
}

/// The keys of a page that have been read but not yet returned.
struct Remainder {
    /// The cursor with which the client asks for these keys.
    cursor: u64,
    scan: ScanParameters,
    keys: VecDeque<LiveKey>,
    /// The ring position prefix at which the next page begins; `None` if this is the last page.
    next_page_position: Option<u64>,
}

/// The remainders that are cached on this node, the newest first.
#[derive(Default)]
pub struct ReadAheadCache(Mutex<VecDeque<Remainder>>);

/// The ring position prefix at which the scan with `cursor` resumes.
pub fn position_of(cursor: u64) -> u64 {
    cursor & ((1 << POSITION_BITS) - 1)
}

impl ReadAheadCache {
    /// Takes up to `keys_max` keys from the remainder for `cursor`, plus any further keys that have the same
    /// position prefix as the last key taken. Returns the keys and the next cursor, which is 0 at the end of
    /// the scan. Returns `None` if no such remainder is cached.
    pub fn take(&self, scan: ScanParameters, cursor: u64, keys_max: usize) -> Option<(Vec<LiveKey>, u64)> {
        let remainder = {
            let mut remainders = self.0.lock();
            let index = remainders
                .iter()
                .position(|remainder| remainder.cursor == cursor && remainder.scan == scan)?;
            remainders.remove(index)?
        };
        Some(self.split(scan, remainder.keys, remainder.next_page_position, keys_max))
    }

    /// Like [`ReadAheadCache::take`], but takes the keys from a newly read `page`, and caches the rest of the
    /// page. Returns the keys and the next cursor.
    pub fn split_page(&self, scan: ScanParameters, page: KeysPage, keys_max: usize) -> (Vec<LiveKey>, u64) {
        self.split(scan, page.keys.into(), page.next, keys_max)
    }

    fn split(
        &self,
        scan: ScanParameters,
        mut keys: VecDeque<LiveKey>,
        next_page_position: Option<u64>,
        keys_max: usize,
    ) -> (Vec<LiveKey>, u64) {
        let mut taken_keys: Vec<LiveKey> = keys.drain(..keys_max.min(keys.len())).collect();
        // A cursor cannot point between keys with the same position prefix, so such keys are returned
        // together.
        while let (Some(last_key), Some(next_key)) = (taken_keys.last(), keys.front())
            && prefix_of(last_key) == prefix_of(next_key)
        {
            taken_keys.extend(keys.pop_front());
        }
        let Some(position) = keys.front().map(prefix_of) else {
            return (taken_keys, next_page_position.unwrap_or(0));
        };
        let bytes: usize = keys.iter().map(|key| key.name.len() + size_of::<LiveKey>()).sum();
        if bytes > REMAINDER_BYTES_MAX {
            return (taken_keys, position);
        }
        let cursor = rand::random_range(1..REMAINDER_ID_COUNT) << POSITION_BITS | position;
        let mut remainders = self.0.lock();
        remainders.truncate(REMAINDERS_MAX - 1);
        remainders.push_front(Remainder { cursor, scan, keys, next_page_position });
        (taken_keys, cursor)
    }
}

fn prefix_of(key: &LiveKey) -> u64 {
    u64::from(KeyRef::new(0, &key.name).prefix())
}

#[cfg(test)]
mod tests {
    use gyre_cluster::level::Consistency;

    use super::*;

    const SCAN: ScanParameters =
        ScanParameters { db: 0, end: 1 << 32, level: Level::strict(Consistency::One) };

    fn page_of(keys: u64, next_page_position: Option<u64>) -> KeysPage {
        let name = |number: u64| number.to_string().into_bytes();
        let mut keys: Vec<LiveKey> =
            (0..keys).map(|key| LiveKey { name: name(key), digest: key, expiry: None, kind: None }).collect();
        keys.sort_by_key(prefix_of);
        KeysPage { keys, next: next_page_position }
    }

    #[test]
    fn successive_scan_calls_return_every_key() {
        let (cache, full_page) = (ReadAheadCache::default(), page_of(100, None));
        let (mut returned_keys, mut cursor) = cache.split_page(SCAN, full_page.clone(), 7);
        let mut call_count = 1;
        while cursor != 0 {
            assert!(
                cursor < 1 << 53 && position_of(cursor) == prefix_of(&full_page.keys[returned_keys.len()])
            );
            let (keys, next_cursor) = cache.take(SCAN, cursor, 7).unwrap();
            assert!(cache.take(SCAN, cursor, 7).is_none(), "a reused cursor is not served from the cache");
            returned_keys.extend(keys);
            cursor = next_cursor;
            call_count += 1;
        }
        assert_eq!((returned_keys, call_count), (full_page.keys, 15));
    }

    #[test]
    fn a_remainder_is_used_only_by_the_scan_that_read_it() {
        let cache = ReadAheadCache::default();
        let (_, cursor) = cache.split_page(SCAN, page_of(20, Some(1 << 31)), 5);
        let (_, second_cursor) = cache.split_page(SCAN, page_of(20, Some(1 << 31)), 5);
        assert_eq!(position_of(cursor), position_of(second_cursor));
        assert_ne!(cursor, second_cursor);
        assert!(cache.take(SCAN, position_of(cursor), 5).is_none());
        assert!(cache.take(ScanParameters { db: 1, ..SCAN }, cursor, 5).is_none());
        assert!(
            cache
                .take(ScanParameters { level: Level::strict(Consistency::All), ..SCAN }, cursor, 5)
                .is_none()
        );
        assert_eq!(
            cache.take(SCAN, cursor, 50).unwrap().1,
            1 << 31,
            "the scan continues where the page ended"
        );
    }

    #[test]
    fn the_cache_limits_the_number_and_the_size_of_remainders() {
        let cache = ReadAheadCache::default();
        let cursors: Vec<u64> =
            (0..=REMAINDERS_MAX).map(|_| cache.split_page(SCAN, page_of(9, None), 1).1).collect();
        assert!(cache.take(SCAN, cursors[0], 1).is_none());
        assert!(cache.take(SCAN, cursors[1], 1).is_some());
        let mut page_with_long_key = page_of(3, None);
        page_with_long_key.keys[2].name = vec![b'x'; REMAINDER_BYTES_MAX];
        let (_, cursor) = cache.split_page(SCAN, page_with_long_key, 1);
        assert_eq!(cursor, position_of(cursor));
    }
}
