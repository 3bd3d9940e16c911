//! Free space monitoring: decides whether the store still accepts rows.
//!
//! A completely full disk stops more than writes: RocksDB cannot flush, compact or even open. So rows are
//! rejected earlier, while the free space is below a *reserve*. Deletions and metadata records need almost no
//! space, and may use the reserve. Memtable contents count as used space, because they have yet to be
//! flushed.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

/// The default reserve is 1/N of the disk, capped at `RESERVE_BYTES_MAX`: enough for a flush and a
/// compaction.
const RESERVE_SHARE: u64 = 10;
const RESERVE_BYTES_MAX: u64 = 2 << 30;
/// Hysteresis: a full disk accepts rows again once the free space exceeds the reserve by 1/N, so that the
/// state does not flip with each flush.
const RETURN_SHARE: u64 = 4;
/// An engine that ran out of space is reopened once 1/N of the reserve is free. Reopening flushes its log to
/// SST files.
const OPEN_SHARE: u64 = 8;
/// The operator is warned while the free space is below this multiple of the reserve.
const LOW_RESERVES: u64 = 2;
/// Free space is checked again after writing 1/N of the space above the reserve. The margin is needed because
/// a row is written to both the log and an SST file, and a compaction may be running.
const LOOK_SHARE: u64 = 4;
/// Minimum number of bytes written between two checks.
const LOOK_BYTES_MIN: u64 = 64 << 10;

/// The size and free space of an engine's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Space {
    /// Size in bytes.
    pub(crate) size: u64,
    /// Free bytes, minus those that the memtables will need.
    pub(crate) free: u64,
}

impl Space {
    /// No known limit.
    pub(crate) const ENDLESS: Space = Space { size: 0, free: u64::MAX };
}

/// The state of the disk at the last check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskStats {
    /// Size of the file system in bytes; 0 if unknown, in which case the disk never counts as full.
    pub size: u64,
    /// Free bytes, minus those that the memtables will need.
    pub free: u64,
    /// Rows are rejected while fewer bytes than this are free.
    pub reserve: u64,
    /// Whether rows are being rejected.
    pub is_full: bool,
}

impl DiskStats {
    /// Whether the disk is full or nearly so: less than twice the reserve is free.
    pub fn is_low(&self) -> bool {
        self.size > 0 && (self.is_full || self.free < self.reserve.saturating_mul(LOW_RESERVES))
    }

    /// Whether there is enough free space to reopen an engine that ran out of it.
    pub(crate) fn has_room_to_open(&self) -> bool {
        self.free > self.reserve / OPEN_SHARE
    }

    /// The state that follows `self` after measuring `space`.
    fn next(&self, space: Space, reserve: u64) -> DiskStats {
        let Space { size, free } = space;
        let reserve = if reserve == 0 { (size / RESERVE_SHARE).min(RESERVE_BYTES_MAX) } else { reserve };
        let wanted = if self.is_full { reserve.saturating_add(reserve / RETURN_SHARE) } else { reserve };
        DiskStats { size, free, reserve, is_full: free < wanted }
    }
}

/// Tracks the free space on a store's disk.
#[derive(Debug, Default)]
pub(crate) struct Room {
    seen: Mutex<DiskStats>,
    is_full: AtomicBool,
    /// Whether the engine ran out of space and has not written successfully since.
    is_refused: AtomicBool,
    /// Bytes written since the store was opened, and the count at which the next check is due.
    written: AtomicU64,
    look_at: AtomicU64,
}

impl Room {
    /// Accounts for `bytes` that are about to be written. Returns whether a free space check is due.
    pub(crate) fn spend(&self, bytes: usize) -> bool {
        let written = self.written.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
        written >= self.look_at.load(Ordering::Relaxed)
    }

    pub(crate) fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Records a measurement. A `reserve` of 0 selects the default, and `None` keeps the current one.
    pub(crate) fn look(&self, space: Space, reserve: Option<u64>) -> DiskStats {
        let mut seen = self.seen.lock();
        *seen = seen.next(space, reserve.unwrap_or(seen.reserve));
        self.is_full.store(seen.is_full || self.is_refused(), Ordering::Release);
        let above = seen.free.saturating_sub(seen.reserve);
        let next = self.written.load(Ordering::Relaxed) + (above / LOOK_SHARE).max(LOOK_BYTES_MIN);
        self.look_at.store(next, Ordering::Relaxed);
        *seen
    }

    /// Records that the engine ran out of space, or has written successfully again.
    pub(crate) fn set_refused(&self, is_refused: bool) {
        let seen = self.seen.lock();
        self.is_refused.store(is_refused, Ordering::Release);
        self.is_full.store(seen.is_full || is_refused, Ordering::Release);
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Acquire)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Acquire)
    }

    pub(crate) fn stats(&self) -> DiskStats {
        DiskStats { is_full: self.is_full(), ..*self.seen.lock() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn space(free: u64) -> Space {
        Space { size: 1_000 * MIB, free: free * MIB }
    }

    #[test]
    fn rows_are_refused_below_the_reserve_and_taken_again_above_it() {
        let room = Room::default();
        let is_full = |free| room.look(space(free), Some(40 * MIB)).is_full;
        assert_eq!(
            [900, 41, 40, 39, 40, 49, 50, 41].map(is_full),
            [false, false, false, true, true, true, false, false]
        );
        assert!(room.stats().is_low() && !room.look(space(80), None).is_low());
    }

    #[test]
    fn what_the_engine_has_refused_counts_until_it_writes_again() {
        let room = Room::default();
        room.set_refused(true);
        assert!(!room.look(space(900), Some(MIB)).is_full && room.is_full() && room.stats().is_full);
        room.set_refused(false);
        assert!(!room.is_full());
    }

    #[test]
    fn the_usual_reserve_is_a_tenth_of_small_disks() {
        let reserve = |size| DiskStats::default().next(Space { size, free: size }, 0).reserve;
        assert_eq!([100 * MIB, 10_240 * MIB, 1 << 50].map(reserve), [10 * MIB, 1_024 * MIB, 2_048 * MIB]);
    }

    #[test]
    fn the_disk_is_looked_at_before_what_is_left_can_be_written() {
        let room = Room::default();
        assert!(room.spend(1));
        let mut free = 500 * MIB;
        let mut looks = 0;
        while !room.is_full() {
            // Each row is written to the log and to an SST file.
            free -= 2 * 10_000;
            if room.spend(10_000) {
                room.look(Space { size: 1_000 * MIB, free }, Some(10 * MIB));
                looks += 1;
            }
        }
        assert!(free > 9 * MIB && looks < 100, "{free} {looks}");
    }
}
