//! Free space monitoring: decides whether the disk counts as full.
//!
//! On a completely full disk, writes fail, and RocksDB cannot flush, compact or even open its database. So
//! the disk counts as *full* before that point, whenever the free space is below a *reserve*. Coordinators
//! then skip this node for writes that add data. Deletions and metadata records need almost no space, and may
//! use the reserve. Memtable contents count as used space, because they have yet to be flushed.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

/// The default reserve is the size of the disk divided by this number, but at most `RESERVE_BYTES_MAX`. Such
/// a reserve is enough for a memtable flush and a compaction.
const RESERVE_DIVISOR: u64 = 10;
const RESERVE_BYTES_MAX: u64 = 2 << 30;
/// After the disk has become full, it counts as full until the free space exceeds the reserve by
/// `reserve / HYSTERESIS_DIVISOR`, so that the disk does not alternate between full and not full with each
/// memtable flush.
const HYSTERESIS_DIVISOR: u64 = 4;
/// If the storage engine has failed because it ran out of space, it is reopened as soon as the free space
/// exceeds `reserve / REOPEN_DIVISOR`. Reopening needs space, because RocksDB then replays the write-ahead
/// log and writes its contents to SST files.
const REOPEN_DIVISOR: u64 = 8;
/// The operator is warned while the free space is below this multiple of the reserve.
const LOW_SPACE_FACTOR: u64 = 2;
/// The *headroom* is the free space in excess of the reserve. The free space is checked again after
/// `headroom / CHECK_DIVISOR` bytes of writes. A check after a full `headroom` bytes of writes would come too
/// late, because a row is written to both the write-ahead log and an SST file, and a compaction may be using
/// space too.
const CHECK_DIVISOR: u64 = 4;
/// Minimum number of bytes written between two checks.
const CHECK_BYTES_MIN: u64 = 64 << 10;

/// The size and free space of an engine's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    /// Size in bytes.
    pub(crate) size_bytes: u64,
    /// Free bytes, minus the space that flushing the memtables will need.
    pub(crate) free_bytes: u64,
}

impl DiskSpace {
    /// The value to report if the available space has no known limit.
    pub(crate) const UNLIMITED: DiskSpace = DiskSpace { size_bytes: 0, free_bytes: u64::MAX };
}

/// The state of the disk at the most recent free space check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskStats {
    /// Size of the file system in bytes; 0 if unknown, in which case the disk never counts as full.
    pub size_bytes: u64,
    /// Free bytes, minus the space that flushing the memtables will need.
    pub free_bytes: u64,
    /// Rows are rejected while fewer bytes than this are free.
    pub reserve_bytes: u64,
    /// Whether rows are being rejected.
    pub is_full: bool,
}

impl DiskStats {
    /// How much can be written before the disk counts as full.
    pub fn spare_bytes(&self) -> u64 {
        match self {
            DiskStats { is_full: true, .. } => 0,
            DiskStats { size_bytes: 0, .. } => u64::MAX,
            _ => self.free_bytes.saturating_sub(self.reserve_bytes),
        }
    }

    /// Whether the disk is full, or its free space is less than twice the reserve.
    pub fn is_low(&self) -> bool {
        self.size_bytes > 0
            && (self.is_full || self.free_bytes < self.reserve_bytes.saturating_mul(LOW_SPACE_FACTOR))
    }

    /// Whether there is enough free space to reopen the engine after it has failed for lack of space.
    pub(crate) fn has_space_to_reopen(&self) -> bool {
        self.free_bytes > self.reserve_bytes / REOPEN_DIVISOR
    }

    /// Computes the new state from the previous one (`self`) and the measurement `space`. If `reserve_bytes`
    /// is 0, the default reserve is used.
    fn with_measurement(&self, space: DiskSpace, reserve_bytes: u64) -> DiskStats {
        let DiskSpace { size_bytes, free_bytes } = space;
        let reserve_bytes = if reserve_bytes == 0 {
            (size_bytes / RESERVE_DIVISOR).min(RESERVE_BYTES_MAX)
        } else {
            reserve_bytes
        };
        let required_bytes = if self.is_full {
            reserve_bytes.saturating_add(reserve_bytes / HYSTERESIS_DIVISOR)
        } else {
            reserve_bytes
        };
        DiskStats { size_bytes, free_bytes, reserve_bytes, is_full: free_bytes < required_bytes }
    }
}

/// Tracks the free space on a store's disk.
#[derive(Debug, Default)]
pub(crate) struct SpaceMonitor {
    latest_stats: Mutex<DiskStats>,
    is_full: AtomicBool,
    /// Whether the engine ran out of space and has not written successfully since.
    is_out_of_space: AtomicBool,
    /// Bytes written since the store was opened.
    bytes_written: AtomicU64,
    /// The value of `bytes_written` at which the next check is due.
    next_check_at: AtomicU64,
}

impl SpaceMonitor {
    /// Accounts for `bytes` that are about to be written. Returns whether a free space check is due.
    pub(crate) fn record_write(&self, bytes: usize) -> bool {
        let bytes_written = self.bytes_written.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
        bytes_written >= self.next_check_at.load(Ordering::Relaxed)
    }

    pub(crate) fn bytes_written(&self) -> u64 {
        self.bytes_written.load(Ordering::Relaxed)
    }

    /// Records a measurement. If `reserve_bytes` is `Some(0)`, the default reserve is used. If it is `None`,
    /// the current reserve is kept.
    pub(crate) fn update(&self, space: DiskSpace, reserve_bytes: Option<u64>) -> DiskStats {
        let mut latest_stats = self.latest_stats.lock();
        *latest_stats =
            latest_stats.with_measurement(space, reserve_bytes.unwrap_or(latest_stats.reserve_bytes));
        self.is_full.store(latest_stats.is_full || self.is_out_of_space(), Ordering::Release);
        let headroom = latest_stats.free_bytes.saturating_sub(latest_stats.reserve_bytes);
        let next_check_at =
            self.bytes_written.load(Ordering::Relaxed) + (headroom / CHECK_DIVISOR).max(CHECK_BYTES_MIN);
        self.next_check_at.store(next_check_at, Ordering::Relaxed);
        *latest_stats
    }

    /// Records that the engine has run out of space (`true`), or that a write has succeeded again (`false`).
    pub(crate) fn set_out_of_space(&self, is_out_of_space: bool) {
        let latest_stats = self.latest_stats.lock();
        self.is_out_of_space.store(is_out_of_space, Ordering::Release);
        self.is_full.store(latest_stats.is_full || is_out_of_space, Ordering::Release);
    }

    pub(crate) fn is_out_of_space(&self) -> bool {
        self.is_out_of_space.load(Ordering::Acquire)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Acquire)
    }

    pub(crate) fn stats(&self) -> DiskStats {
        DiskStats { is_full: self.is_full(), ..*self.latest_stats.lock() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn space(free_mib: u64) -> DiskSpace {
        DiskSpace { size_bytes: 1_000 * MIB, free_bytes: free_mib * MIB }
    }

    #[test]
    fn the_disk_counts_as_full_below_the_reserve_and_stays_full_until_free_space_is_well_above_the_reserve() {
        let monitor = SpaceMonitor::default();
        let is_full = |free_mib| monitor.update(space(free_mib), Some(40 * MIB)).is_full;
        assert_eq!(
            [900, 41, 40, 39, 40, 49, 50, 41].map(is_full),
            [false, false, false, true, true, true, false, false]
        );
        assert!(monitor.stats().is_low() && !monitor.update(space(80), None).is_low());
    }

    #[test]
    fn an_out_of_space_error_marks_the_disk_full_until_a_write_succeeds() {
        let monitor = SpaceMonitor::default();
        monitor.set_out_of_space(true);
        assert!(
            !monitor.update(space(900), Some(MIB)).is_full && monitor.is_full() && monitor.stats().is_full
        );
        monitor.set_out_of_space(false);
        assert!(!monitor.is_full());
    }

    #[test]
    fn the_default_reserve_is_a_tenth_of_the_disk_up_to_a_limit() {
        let reserve_bytes = |size_bytes| {
            DiskStats::default()
                .with_measurement(DiskSpace { size_bytes, free_bytes: size_bytes }, 0)
                .reserve_bytes
        };
        assert_eq!(
            [100 * MIB, 10_240 * MIB, 1 << 50].map(reserve_bytes),
            [10 * MIB, 1_024 * MIB, 2_048 * MIB]
        );
    }

    #[test]
    fn free_space_is_rechecked_before_it_can_run_out() {
        let monitor = SpaceMonitor::default();
        assert!(monitor.record_write(1));
        let mut free_bytes = 500 * MIB;
        let mut checks = 0;
        while !monitor.is_full() {
            // Each row is written to the write-ahead log and to an SST file.
            free_bytes -= 2 * 10_000;
            if monitor.record_write(10_000) {
                monitor.update(DiskSpace { size_bytes: 1_000 * MIB, free_bytes }, Some(10 * MIB));
                checks += 1;
            }
        }
        assert!(free_bytes > 9 * MIB && checks < 100, "{free_bytes} bytes are free after {checks} checks");
    }
}
