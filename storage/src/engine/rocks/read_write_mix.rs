//! Read-triggered compaction, which serves the same purpose as LevelDB's seek compaction.
//!
//! A read searches every file of level 0. Letting those files accumulate makes writes cheaper, but is a loss if
//! the engine mostly serves reads. In that case, level 0 is compacted after each flush.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Reads *dominate* if there is at least one for this many written bytes. Compacting after each flush rewrites about
/// eight more bytes for each written byte, and saves a read about as much time as rewriting 200 bytes takes.
const WRITTEN_BYTES_PER_READ: u64 = 16;
/// The mode is chosen after at least this many reads, or the equivalent in written bytes.
const SAMPLE_READS_MIN: u64 = 10_000;

/// Counts the reads and writes that reach the engine.
#[derive(Debug, Default)]
pub(super) struct ReadWriteMix {
    reads: AtomicU64,
    written_bytes: AtomicU64,
    do_reads_dominate: AtomicBool,
    is_mode_chosen: AtomicBool,
}

impl ReadWriteMix {
    pub(super) fn record_read(&self) {
        self.reads.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn record_write(&self, bytes: usize) {
        self.written_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns to the initial state, in which no mode is chosen.
    pub(super) fn reset(&self) {
        self.do_reads_dominate.store(false, Ordering::Relaxed);
        self.is_mode_chosen.store(false, Ordering::Relaxed);
    }

    /// Returns whether reads dominate, if that has been decided or has changed since the previous call.
    pub(super) fn take_change(&self) -> Option<bool> {
        let reads = self.reads.load(Ordering::Relaxed);
        let write_weight = self.written_bytes.load(Ordering::Relaxed) / WRITTEN_BYTES_PER_READ;
        if reads.max(write_weight) < SAMPLE_READS_MIN {
            return None;
        }
        self.reads.store(0, Ordering::Relaxed);
        self.written_bytes.store(0, Ordering::Relaxed);
        let did_reads_dominate = self.do_reads_dominate.load(Ordering::Relaxed);
        // The hysteresis keeps a mix near the threshold from changing the mode all the time.
        let do_reads_dominate = reads >= if did_reads_dominate { write_weight / 2 } else { write_weight };
        self.do_reads_dominate.store(do_reads_dominate, Ordering::Relaxed);
        let is_first = !self.is_mode_chosen.swap(true, Ordering::Relaxed);
        (is_first || do_reads_dominate != did_reads_dominate).then_some(do_reads_dominate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mode_follows_the_workload_but_ignores_small_samples_and_small_changes() {
        let mix = ReadWriteMix::default();
        let run = |(reads, written_bytes)| {
            (0..reads).for_each(|_| mix.record_read());
            mix.record_write(written_bytes);
            mix.take_change()
        };
        let periods =
            [(10_000, 200_000), (6_000, 0), (6_000, 0), (10_000, 200_000), (0, 100), (10_000, 400_000)];
        assert_eq!(periods.map(run), [Some(false), None, Some(true), None, None, Some(false)]);
    }
}
