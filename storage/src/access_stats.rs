//! Statistics on how recently and how often each key has been read, for LRU and LFU eviction.
//!
//! Redis stores these statistics with each key. Gyre's keys are on disk, and a read must not cause a disk
//! write. So Gyre keeps the statistics in memory, in a table that is organized like a set-associative CPU
//! cache. A key's hash selects a *bucket*, and the key can occupy any of that bucket's entries (*ways*). A
//! full bucket drops the entry of its least recently read key. The table is approximate: one of two
//! concurrent updates may be lost.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::key::Slot;
use crate::version::UnixMillis;

/// The number of ways in a bucket. Together they fill one CPU cache line.
const WAYS: usize = 8;
/// A key's read count halves after this long without a read.
const HALF_LIFE_SECONDS: u32 = 600;
/// Maximum number of pending access reports. Further reports are dropped until [`AccessStats::take_reports`]
/// is called.
const REPORTS_MAX: usize = 1 << 16;

/// A report that a key was just read. It is sent to the key's other replicas, so that their statistics
/// include reads that this node served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccessReport {
    /// The key's hash, from [`KeyRef::hash64`](crate::KeyRef::hash64).
    pub hash: u64,
    /// The key's recent read count.
    pub reads: u16,
}

/// The table of access statistics. Allocates and records nothing until it is
/// [enabled](AccessStats::enable).
#[derive(Debug, Default)]
pub struct AccessStats {
    buckets: OnceLock<Box<[Bucket]>>,
    /// The current time in seconds since the Unix epoch; 0 while recording is disabled.
    current_second: AtomicU32,
    reports: Mutex<Vec<(Slot, AccessReport)>>,
}

#[derive(Debug, Default)]
#[repr(align(64))]
struct Bucket([AtomicU64; WAYS]);

/// The content of one way of a bucket. In an empty way, `last_read_second` is 0.
#[derive(Clone, Copy, Debug, Default)]
struct AccessEntry {
    /// The time of the key's last read, in seconds since the Unix epoch.
    last_read_second: u32,
    reads: u16,
    /// The low 16 bits of the key's hash, which distinguish the keys of a bucket.
    tag: [u8; 2],
}

impl AccessStats {
    /// Enables recording, and sets the table's clock: until this method is called again, every read counts as
    /// having happened at `now`. The first call allocates a table of `table_bytes` bytes, in which each key
    /// takes eight bytes.
    pub fn enable(&self, now: UnixMillis, table_bytes: usize) {
        let bucket_count = (table_bytes / size_of::<Bucket>()).max(1);
        self.buckets.get_or_init(|| std::iter::repeat_with(Bucket::default).take(bucket_count).collect());
        self.current_second.store(u32::try_from(now.0 / 1_000).unwrap_or(u32::MAX), Ordering::Relaxed);
    }

    /// Stops recording reads.
    pub fn disable(&self) {
        self.current_second.store(0, Ordering::Relaxed);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.current_second.load(Ordering::Relaxed) != 0
    }

    /// Records a local read of a key in `slot`.
    pub(crate) fn record_read(&self, slot: Slot, hash: u64) {
        let Some((before, after)) = self.update(hash, |reads| reads.saturating_add(1)) else { return };
        if before.last_read_second != after.last_read_second || after.reads.is_power_of_two() {
            let mut reports = self.reports.lock();
            if reports.len() < REPORTS_MAX {
                reports.push((slot, AccessReport { hash, reads: after.reads }));
            }
        }
    }

    /// Removes and returns the pending reports, which are to be sent to the other replicas. A key is reported
    /// on its first local read in each second, and whenever its read count reaches a power of two.
    pub fn take_reports(&self) -> Vec<(Slot, AccessReport)> {
        std::mem::take(&mut self.reports.lock())
    }

    /// Records a read that another replica has reported. The key's read count becomes the greater of the
    /// local count and the reported count.
    pub fn apply_report(&self, AccessReport { hash, reads }: AccessReport) {
        self.update(hash, |local_reads| local_reads.max(reads));
    }

    /// Returns the time of the key's last read, rounded up to the last millisecond of that second, and the
    /// key's recent read count. An unknown key is treated as last read in second 0, with a count of 0.
    pub fn get(&self, hash: u64) -> (UnixMillis, u16) {
        let entry = self.find(hash).map(|(_, entry)| entry).unwrap_or_default();
        (
            UnixMillis(u64::from(entry.last_read_second) * 1_000 + 999),
            entry.reads_at(self.current_second.load(Ordering::Relaxed)),
        )
    }

    /// Sets the key's last read to the current time, and applies `update_reads` to its read count. Returns
    /// the key's entry before and after the update.
    fn update(&self, hash: u64, update_reads: impl FnOnce(u16) -> u16) -> Option<(AccessEntry, AccessEntry)> {
        let (current_second, (way, before)) = (self.current_second.load(Ordering::Relaxed), self.find(hash)?);
        let after = AccessEntry {
            last_read_second: current_second,
            reads: update_reads(before.reads_at(current_second)),
            ..before
        };
        way.store(after.pack(), Ordering::Relaxed);
        Some((before, after))
    }

    /// Returns the way that holds the key, and its entry. If the key is not in the table, returns the way to
    /// overwrite, and an empty entry for the key.
    fn find(&self, hash: u64) -> Option<(&AtomicU64, AccessEntry)> {
        let buckets = self.buckets.get()?;
        let Bucket(ways) = buckets.get(usize::try_from((hash >> u16::BITS) % buckets.len() as u64).ok()?)?;
        let tag = AccessEntry::unpack(hash).tag;
        let entries = || ways.iter().map(|way| (way, AccessEntry::unpack(way.load(Ordering::Relaxed))));
        entries().find(|(_, entry)| entry.tag == tag).or_else(|| {
            let (oldest_way, _) = entries().min_by_key(|(_, entry)| (entry.last_read_second, entry.reads))?;
            Some((oldest_way, AccessEntry { tag, ..AccessEntry::default() }))
        })
    }
}

impl AccessEntry {
    fn unpack(bits: u64) -> AccessEntry {
        let [tag_0, tag_1, reads_0, reads_1, last_read_second @ ..] = bits.to_le_bytes();
        AccessEntry {
            tag: [tag_0, tag_1],
            reads: u16::from_le_bytes([reads_0, reads_1]),
            last_read_second: u32::from_le_bytes(last_read_second),
        }
    }

    fn pack(self) -> u64 {
        u64::from(self.last_read_second) << 32
            | u64::from(self.reads) << 16
            | u64::from(u16::from_le_bytes(self.tag))
    }

    /// The read count at the time `current_second`, halved for every [`HALF_LIFE_SECONDS`] since the last
    /// read.
    fn reads_at(self, current_second: u32) -> u16 {
        self.reads
            .checked_shr(current_second.saturating_sub(self.last_read_second) / HALF_LIFE_SECONDS)
            .unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set_time(stats: &AccessStats, second: u64) {
        stats.enable(UnixMillis(second * 1_000), 0);
    }

    #[test]
    fn read_counts_decay_while_a_key_is_not_read() {
        let stats = AccessStats::default();
        set_time(&stats, 5);
        (0..100).for_each(|_| stats.record_read(0, 7));
        assert_eq!(stats.get(7), (UnixMillis(5_999), 100));
        set_time(&stats, 5 + 2 * u64::from(HALF_LIFE_SECONDS));
        assert_eq!(stats.get(7), (UnixMillis(5_999), 25));
        assert_eq!(stats.get(8).1, 0);
    }

    #[test]
    fn a_full_bucket_drops_the_entry_of_the_least_recently_read_key() {
        let stats = AccessStats::default();
        for (second, hash) in (1..).zip([1, 2, 3, 4, 5, 6, 7, 8, 1, 9]) {
            set_time(&stats, second);
            stats.record_read(0, hash);
        }
        assert_eq!([1, 2, 3, 9].map(|hash| stats.get(hash).1), [2, 0, 1, 1]);
    }

    #[test]
    fn a_hot_key_causes_few_reports_and_received_reports_are_not_forwarded() {
        let (local, remote) = (AccessStats::default(), AccessStats::default());
        set_time(&local, 1);
        set_time(&remote, 1);
        (0..1_000).for_each(|_| local.record_read(0, 7));
        let reports = local.take_reports();
        assert_eq!(reports.len(), 10);
        reports.into_iter().for_each(|(_, report)| remote.apply_report(report));
        assert_eq!((remote.get(7).1, remote.take_reports()), (512, Vec::new()));
    }
}
