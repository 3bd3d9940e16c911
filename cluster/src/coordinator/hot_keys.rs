//! Hot key detection for one worker. It uses the Space-Saving algorithm (Metwally, Agrawal, El Abbadi 2005),
//! and starts afresh in each time window.
//!
//! One request in [`SAMPLE_RATIO`] is counted. At most [`KEYS_MAX`] keys are tracked, each with a *weight*
//! that grows by one for every counted request. When the table is full, a new key replaces the key with the
//! lowest weight and inherits that weight, so a sufficiently frequent key cannot be missed. Unlike in the
//! paper, the reported count excludes the inherited weight, so it includes only requests for that key.

use std::time::Duration;

use gyre_storage::KeyRef;

use super::Coordinator;
use crate::key::KeyBuf;
use crate::time::MonoMicros;

/// The sampling ratio: one request in this many is counted. Must be a power of two.
const SAMPLE_RATIO: u64 = 16;
/// The maximum number of keys that are tracked in one window.
const KEYS_MAX: usize = 128;
/// The length of a time window. Counting starts from zero in each window.
const WINDOW: Duration = Duration::from_secs(10);

/// A frequently accessed key, with its estimated request rates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HotKey {
    pub db: u8,
    pub key: Vec<u8>,
    pub reads_per_second: u64,
    /// The rate of all writes, including read-modify-writes.
    pub writes_per_second: u64,
}

#[derive(Debug, Default)]
pub(crate) struct HotKeys {
    /// The counts of the current window.
    current_counts: Vec<TrackedKey>,
    window_start: MonoMicros,
    /// The counts of the previous window.
    previous_counts: Vec<TrackedKey>,
    previous_duration: Duration,
    /// The state of the random number generator that chooses the sampled requests.
    random_state: u64,
}

#[derive(Debug)]
struct TrackedKey {
    hash: u64,
    key: KeyBuf,
    reads: u32,
    writes: u32,
    /// The number of sampled requests for this key, plus the weight inherited from the key that it replaced.
    weight: u32,
}

impl HotKeys {
    /// Counts a client's read or write of `key`, with a probability of one in `SAMPLE_RATIO`.
    #[inline]
    pub(crate) fn sample(&mut self, now: MonoMicros, key: KeyRef<'_>, is_write: bool) {
        // Knuth's linear congruential generator. Only the upper bits are sufficiently random.
        self.random_state =
            self.random_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        if self.random_state >> 32 & (SAMPLE_RATIO - 1) == 0 {
            self.record_sample(now, key, is_write);
        }
    }

    #[cold]
    fn record_sample(&mut self, now: MonoMicros, key: KeyRef<'_>, is_write: bool) {
        self.rotate_window(now);
        let hash = key.hash64();
        let existing_index = self.current_counts.iter().position(|tracked| tracked.hash == hash);
        let index = existing_index.unwrap_or_else(|| {
            let lowest_weight_entry =
                self.current_counts.iter().enumerate().min_by_key(|(_, tracked)| tracked.weight);
            let lowest_weight_entry = lowest_weight_entry
                .filter(|_| self.current_counts.len() >= KEYS_MAX)
                .map(|(index, tracked)| (index, tracked.weight));
            let weight = lowest_weight_entry.map_or(0, |(_, weight)| weight);
            let new_entry = TrackedKey { hash, key: KeyBuf::of(key), reads: 0, writes: 0, weight };
            match lowest_weight_entry
                .and_then(|(index, _)| Some((index, self.current_counts.get_mut(index)?)))
            {
                Some((index, entry)) => {
                    *entry = new_entry;
                    index
                }
                None => {
                    self.current_counts.push(new_entry);
                    self.current_counts.len() - 1
                }
            }
        });
        if let Some(tracked) = self.current_counts.get_mut(index) {
            tracked.weight += 1;
            tracked.reads += u32::from(!is_write);
            tracked.writes += u32::from(is_write);
        }
    }

    /// Starts a new window if the current one has ended.
    fn rotate_window(&mut self, now: MonoMicros) {
        let elapsed = now.since(self.window_start);
        if elapsed >= WINDOW {
            (self.previous_counts, self.previous_duration, self.window_start) =
                (std::mem::take(&mut self.current_counts), elapsed, now);
        }
    }

    /// The tracked keys and their request rates, in no particular order. They are taken from the previous
    /// window, or from the current window if the previous one has no keys.
    fn snapshot(&mut self, now: MonoMicros) -> Vec<HotKey> {
        self.rotate_window(now);
        let (tracked, elapsed) = if self.previous_counts.is_empty() {
            (&self.current_counts, now.since(self.window_start))
        } else {
            (&self.previous_counts, self.previous_duration)
        };
        // Divide by at least one second, because a shorter time has too few samples to extrapolate a rate
        // from.
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX).max(1_000);
        let rate = |count: u32| u64::from(count) * SAMPLE_RATIO * 1_000 / elapsed_ms;
        let to_hot_key = |tracked: &TrackedKey| {
            let KeyRef { db, key, .. } = tracked.key.key();
            HotKey {
                db,
                key: key.to_vec(),
                reads_per_second: rate(tracked.reads),
                writes_per_second: rate(tracked.writes),
            }
        };
        tracked.iter().map(to_hot_key).collect()
    }
}

impl Coordinator {
    /// The keys that this worker's clients accessed most in roughly the last ten seconds. May include keys
    /// that are not hot.
    pub fn hot_keys(&mut self, now: MonoMicros) -> Vec<HotKey> {
        self.hot_keys.snapshot(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates `request_count` requests, ten microseconds apart. Every tenth request reads one hot key, and
    /// every twentieth request writes a second hot key. Each of the remaining requests reads a key that is
    /// used only once.
    fn send_requests(hot_keys: &mut HotKeys, start: MonoMicros, request_count: u64) {
        for number in 0..request_count {
            let name = match number % 20 {
                0 | 10 => "read".to_string(),
                5 => "written".to_string(),
                _ => format!("once:{number}"),
            };
            hot_keys.sample(
                MonoMicros(start.0 + number * 10),
                KeyRef::new(3, name.as_bytes()),
                number % 20 == 5,
            );
        }
    }

    #[test]
    fn the_hottest_keys_are_found_among_many() {
        let mut hot_keys = HotKeys::default();
        // 100,000 requests per second for ten seconds.
        send_requests(&mut hot_keys, MonoMicros(0), 1_000_000);
        let mut keys = hot_keys.snapshot(MonoMicros(10_000_000));
        keys.sort_by_key(|key| std::cmp::Reverse(key.reads_per_second + key.writes_per_second));
        assert_eq!((keys[0].db, &keys[0].key[..], &keys[1].key[..]), (3, &b"read"[..], &b"written"[..]));
        assert!(
            (8_000..12_000).contains(&keys[0].reads_per_second) && keys[0].writes_per_second == 0,
            "{:?}",
            keys[0]
        );
        assert!(
            (3_500..6_500).contains(&keys[1].writes_per_second) && keys[1].reads_per_second == 0,
            "{:?}",
            keys[1]
        );
        assert!(keys.len() <= KEYS_MAX && keys[2].reads_per_second < 500);
    }

    #[test]
    fn counts_expire_after_two_windows() {
        let mut hot_keys = HotKeys::default();
        send_requests(&mut hot_keys, MonoMicros(0), 1_000);
        assert!(!hot_keys.snapshot(MonoMicros(9_000_000)).is_empty());
        assert!(!hot_keys.snapshot(MonoMicros(10_000_000)).is_empty());
        assert!(hot_keys.snapshot(MonoMicros(20_000_000)).is_empty());
    }
}
