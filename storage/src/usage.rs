//! Access recency and frequency of keys, for LRU and LFU eviction.
//!
//! Redis stores these with each key. Gyre's keys are on disk, and a read must not write there. So it uses a
//! set-associative table in memory, indexed by key hash, which evicts the least recently read keys. The table
//! is approximate: one of two concurrent updates may be lost.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::key::Slot;
use crate::version::UnixMillis;

/// Associativity: a key can occupy any of this many cells, which fill one CPU cache line.
const WAYS: usize = 8;
/// A key's read count halves after this long without a read.
const HALF_LIFE_SECONDS: u32 = 600;
/// Maximum number of pending access reports. Further ones are dropped until the queue is drained.
const NEWS_MAX: usize = 1 << 16;

/// A report that a key was just read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Use {
    /// As [`KeyRef::hash64`](crate::KeyRef::hash64).
    pub hash: u64,
    /// The key's recent read count.
    pub reads: u16,
}

/// See the [module](self). Allocates and records nothing until it is [turned on](AccessStats::enable).
#[derive(Debug, Default)]
pub struct Usage {
    buckets: OnceLock<Box<[Bucket]>>,
    /// The current time in seconds since the Unix epoch; 0 while tracking is off.
    second: AtomicU32,
    news: Mutex<Vec<(Slot, Use)>>,
}

#[derive(Debug, Default)]
#[repr(align(64))]
struct Bucket([AtomicU64; WAYS]);

/// The content of a cell. An empty cell has `second` 0.
#[derive(Clone, Copy, Debug, Default)]
struct Note {
    second: u32,
    reads: u16,
    /// Distinguishes the keys of a bucket.
    tag: [u8; 2],
}

impl Usage {
    /// Records reads with the time `now` until the next call. The first call allocates a table of `bytes`, at
    /// eight bytes per key.
    pub fn turn_on(&self, now: UnixMillis, bytes: usize) {
        let buckets = (bytes / size_of::<Bucket>()).max(1);
        self.buckets.get_or_init(|| std::iter::repeat_with(Bucket::default).take(buckets).collect());
        self.second.store(u32::try_from(now.0 / 1_000).unwrap_or(u32::MAX), Ordering::Relaxed);
    }

    /// Stops recording reads.
    pub fn turn_off(&self) {
        self.second.store(0, Ordering::Relaxed);
    }

    pub(crate) fn is_on(&self) -> bool {
        self.second.load(Ordering::Relaxed) != 0
    }

    /// Records a local read of a key in `slot`.
    pub(crate) fn note(&self, slot: Slot, hash: u64) {
        let Some((before, after)) = self.update(hash, |reads| reads.saturating_add(1)) else { return };
        if before.second != after.second || after.reads.is_power_of_two() {
            let mut news = self.news.lock();
            if news.len() < NEWS_MAX {
                news.push((slot, Use { hash, reads: after.reads }));
            }
        }
    }

    /// Drains the reports for other replicas. A locally read key is reported once per second, and whenever
    /// its count doubles.
    pub fn take_news(&self) -> Vec<(Slot, Use)> {
        std::mem::take(&mut self.news.lock())
    }

    /// Records a read that another replica reported.
    pub fn hear(&self, Use { hash, reads }: Use) {
        self.update(hash, |own| own.max(reads));
    }

    /// The end of the second in which the key was last read, and its recent read count. For an unknown key,
    /// second 0 and a count of 0.
    pub(crate) fn of(&self, hash: u64) -> (UnixMillis, u16) {
        let note = self.find(hash).map(|(_, note)| note).unwrap_or_default();
        (UnixMillis(u64::from(note.second) * 1_000 + 999), note.reads_at(self.second.load(Ordering::Relaxed)))
    }

    /// Returns the cell's content before and after the update.
    fn update(&self, hash: u64, count: impl FnOnce(u16) -> u16) -> Option<(Note, Note)> {
        let (second, (cell, before)) = (self.second.load(Ordering::Relaxed), self.find(hash)?);
        let after = Note { second, reads: count(before.reads_at(second)), ..before };
        cell.store(after.packed(), Ordering::Relaxed);
        Some((before, after))
    }

    /// The key's cell, or the cell that it would replace.
    fn find(&self, hash: u64) -> Option<(&AtomicU64, Note)> {
        let buckets = self.buckets.get()?;
        let Bucket(cells) = buckets.get(usize::try_from((hash >> u16::BITS) % buckets.len() as u64).ok()?)?;
        let tag = Note::unpack(hash).tag;
        let notes = || cells.iter().map(|cell| (cell, Note::unpack(cell.load(Ordering::Relaxed))));
        notes().find(|(_, note)| note.tag == tag).or_else(|| {
            let (oldest, _) = notes().min_by_key(|(_, note)| (note.second, note.reads))?;
            Some((oldest, Note { tag, ..Note::default() }))
        })
    }
}

impl Note {
    fn unpack(cell: u64) -> Note {
        let [a, b, c, d, second @ ..] = cell.to_le_bytes();
        Note { tag: [a, b], reads: u16::from_le_bytes([c, d]), second: u32::from_le_bytes(second) }
    }

    fn packed(self) -> u64 {
        u64::from(self.second) << 32 | u64::from(self.reads) << 16 | u64::from(u16::from_le_bytes(self.tag))
    }

    fn reads_at(self, second: u32) -> u16 {
        self.reads.checked_shr(second.saturating_sub(self.second) / HALF_LIFE_SECONDS).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(usage: &Usage, second: u64) {
        usage.turn_on(UnixMillis(second * 1_000), 0);
    }

    #[test]
    fn counts_fade_while_a_key_is_not_read() {
        let usage = Usage::default();
        at(&usage, 5);
        (0..100).for_each(|_| usage.note(0, 7));
        assert_eq!(usage.of(7), (UnixMillis(5_999), 100));
        at(&usage, 5 + 2 * u64::from(HALF_LIFE_SECONDS));
        assert_eq!(usage.of(7), (UnixMillis(5_999), 25));
        assert_eq!(usage.of(8).1, 0);
    }

    #[test]
    fn a_full_table_forgets_what_was_read_longest_ago() {
        let usage = Usage::default();
        for (second, hash) in (1..).zip([1, 2, 3, 4, 5, 6, 7, 8, 1, 9]) {
            at(&usage, second);
            usage.note(0, hash);
        }
        assert_eq!([1, 2, 3, 9].map(|hash| usage.of(hash).1), [2, 0, 1, 1]);
    }

    #[test]
    fn a_hot_key_is_little_news_and_what_is_heard_is_none() {
        let (here, there) = (Usage::default(), Usage::default());
        at(&here, 1);
        at(&there, 1);
        (0..1_000).for_each(|_| here.note(0, 7));
        let news = here.take_news();
        assert_eq!(news.len(), 10);
        news.into_iter().for_each(|(_, heard)| there.hear(heard));
        assert_eq!((there.of(7).1, there.take_news()), (512, Vec::new()));
    }
}
