//! Room on the disk: whether rows are still taken.
//!
//! A disk that is full to the last byte stops more than writes: RocksDB can neither flush, nor compact, nor be opened. So rows
//! are refused before, while less than a *reserve* is free. What takes next to no room, deletions and the store's own
//! documents, goes on into it. What is in memtables counts as taken: they are yet to be flushed.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

/// The reserve, unless one is set, is this part of the disk, and no more than so many bytes: a flush and a compaction.
const RESERVE_SHARE: u64 = 10;
const RESERVE_BYTES_MAX: u64 = 2 << 30;
/// A full disk takes rows again when this part of the reserve is free beside it, so that it does not change its mind with each
/// flush.
const RETURN_SHARE: u64 = 4;
/// An engine that has found no room is opened anew once this part of the reserve is free: it writes its log to tables then.
const OPEN_SHARE: u64 = 8;
/// An operator is warned while less than so many times the reserve is free.
const LOW_RESERVES: u64 = 2;
/// The disk is looked at again when a part of what is left above the reserve is written: a row is written to the log and to a
/// table, and a compaction may be under way.
const LOOK_SHARE: u64 = 4;
/// But not more often than after so many bytes.
const LOOK_BYTES_MIN: u64 = 64 << 10;

/// The disk under an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Space {
    /// Its size in bytes.
    pub(crate) size: u64,
    /// Bytes that are free, and are not promised to memtables.
    pub(crate) free: u64,
}

impl Space {
    /// Nobody knows of an end.
    pub(crate) const ENDLESS: Space = Space { size: 0, free: u64::MAX };
}

/// How the disk was found when it was last looked at.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskStats {
    /// The size of its file system in bytes; 0 if that is not known, and then it is never full.
    pub size: u64,
    /// Bytes that are free, less what the memtables will take.
    pub free: u64,
    /// While less is free no rows are taken.
    pub reserve: u64,
    /// No rows are taken.
    pub is_full: bool,
}

impl DiskStats {
    /// Whether it is full or will soon be: less than twice the reserve is free.
    pub fn is_low(&self) -> bool {
        self.size > 0 && (self.is_full || self.free < self.reserve.saturating_mul(LOW_RESERVES))
    }

    /// Whether there is enough room to open an engine that has found none.
    pub(crate) fn has_room_to_open(&self) -> bool {
        self.free > self.reserve / OPEN_SHARE
    }

    /// As it is found now, after it was found like this.
    fn next(&self, space: Space, reserve: u64) -> DiskStats {
        let Space { size, free } = space;
        let reserve = if reserve == 0 { (size / RESERVE_SHARE).min(RESERVE_BYTES_MAX) } else { reserve };
        let wanted = if self.is_full { reserve.saturating_add(reserve / RETURN_SHARE) } else { reserve };
        DiskStats { size, free, reserve, is_full: free < wanted }
    }
}

/// What a store knows of the room on its disk.
#[derive(Debug, Default)]
pub(crate) struct Room {
    seen: Mutex<DiskStats>,
    is_full: AtomicBool,
    /// The engine has found no room, and has not written since.
    is_refused: AtomicBool,
    /// Bytes written since the store was opened, and at how many it is time to look again.
    written: AtomicU64,
    look_at: AtomicU64,
}

impl Room {
    /// Bytes are about to be written. Answers whether it is time to look at the disk.
    pub(crate) fn spend(&self, bytes: usize) -> bool {
        let written = self.written.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
        written >= self.look_at.load(Ordering::Relaxed)
    }

    pub(crate) fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// The disk was looked at. 0 is the usual reserve; `None` leaves it as it was.
    pub(crate) fn look(&self, space: Space, reserve: Option<u64>) -> DiskStats {
        let mut seen = self.seen.lock();
        *seen = seen.next(space, reserve.unwrap_or(seen.reserve));
        self.is_full.store(seen.is_full || self.is_refused(), Ordering::Release);
        let above = seen.free.saturating_sub(seen.reserve);
        let next = self.written.load(Ordering::Relaxed) + (above / LOOK_SHARE).max(LOOK_BYTES_MIN);
        self.look_at.store(next, Ordering::Relaxed);
        *seen
    }

    /// The engine has found no room, or has written again.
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
            // To the log and to a table.
            free -= 2 * 10_000;
            if room.spend(10_000) {
                room.look(Space { size: 1_000 * MIB, free }, Some(10 * MIB));
                looks += 1;
            }
        }
        assert!(free > 9 * MIB && looks < 100, "{free} {looks}");
    }
}
