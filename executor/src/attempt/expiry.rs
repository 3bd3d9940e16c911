//! Detects a transaction whose reads contradict its time.
//!
//! All commands of a transaction evaluate expiries at its start time, but a script reads its keys one after another. A
//! late read may show the effect of an expiry, such as a deleted hash field or the write of a client that has seen a
//! lease expire, while the script still treats a key with the same expiry as live. No serial order explains that, and
//! the commit does not detect it, because no key has changed since it was read.
//!
//! This is the validity interval of the Lazy Snapshot Algorithm (Riegel, Felber and Fetzer, 2006), with expiries as the
//! upper bounds.

use gyre_storage::{ElementKind, Elements, Record, UnixMillis};

/// The period in which the records that a transaction has read were all valid.
#[derive(Clone, Copy, Debug)]
pub(super) struct ValidityInterval {
    /// The time of the latest write that the running transaction has read.
    start: UnixMillis,
    /// No key or field that the attempt treats as live expires before this time.
    end: UnixMillis,
}

impl ValidityInterval {
    pub(super) const UNBOUNDED: ValidityInterval =
        ValidityInterval { start: UnixMillis(0), end: UnixMillis(u64::MAX) };

    /// The interval for the next transaction of the attempt, which starts after all reads so far.
    pub(super) fn for_next_transaction(self) -> ValidityInterval {
        ValidityInterval { start: UnixMillis(0), ..self }
    }

    /// Narrows the interval to `record`, which a transaction that started at `started_at` has just read.
    /// `swept_until` returns the latest expiry that the sweeper may have processed.
    pub(super) fn with(
        self,
        record: &Record,
        started_at: UnixMillis,
        swept_until: impl FnOnce() -> UnixMillis,
    ) -> ValidityInterval {
        let mut written_at = UnixMillis(record.newest_version().hlc.millis());
        if !record.is_absent() && !record.is_live(started_at) {
            // The expiry sweeper writes a tombstone without a new version.
            written_at = written_at.max(swept_until());
        }
        // Finding the earliest expiry of a field would take a scan, and a summary does not say whether there is one.
        let may_have_expiring_fields = record.elements().is_some_and(Elements::has_expiring_fields)
            || record.is_summary() && record.collection_kind(started_at) == Some(ElementKind::Hash);
        let expiry = if may_have_expiring_fields { Some(started_at) } else { record.expiry(started_at) };
        ValidityInterval {
            start: self.start.max(written_at),
            end: expiry.map_or(self.end, |expiry| expiry.min(self.end)),
        }
    }

    /// Whether a transaction that started at `started_at` has read a write from after an expiry that it has not seen.
    pub(super) fn is_empty(self, started_at: UnixMillis) -> bool {
        self.start > started_at && self.start >= self.end
    }
}

#[cfg(test)]
mod tests {
    use gyre_storage::{Hlc, Version};

    use super::*;

    const STARTED_AT: UnixMillis = UnixMillis(10_000);

    fn record(written_at: u64, expiry: Option<u64>, value: Option<&[u8]>) -> Record {
        let version = Version { hlc: Hlc::from_millis(written_at), node: 1 };
        Record::from_register(version, expiry.map(UnixMillis), value)
    }

    fn interval_of(records: [&Record; 2], swept_until: u64) -> ValidityInterval {
        let narrow = |interval: ValidityInterval, record| {
            interval.with(record, STARTED_AT, || UnixMillis(swept_until))
        };
        records.into_iter().fold(ValidityInterval::UNBOUNDED, narrow)
    }

    #[test]
    fn a_write_from_after_an_unseen_expiry_empties_the_interval_in_either_order_of_reads() {
        let cases = [(10_020, 10_020, true), (10_020, 10_019, false), (10_000, 10_020, false)];
        for (expiry, written_at, expected) in cases {
            let (lease, other) = (record(1, Some(expiry), Some(b"a")), record(written_at, None, Some(b"b")));
            for records in [[&lease, &other], [&other, &lease]] {
                let interval = interval_of(records, 10_030);
                assert_eq!(interval.is_empty(STARTED_AT), expected, "{expiry}, {written_at}");
                assert!(!interval.for_next_transaction().is_empty(STARTED_AT));
            }
        }
    }

    #[test]
    fn a_tombstone_with_an_old_version_empties_the_interval_once_the_sweeper_may_have_written_it() {
        let (lease, tombstone) = (record(1, Some(10_020), Some(b"a")), record(1, None, None));
        assert!(!interval_of([&lease, &tombstone], 10_019).is_empty(STARTED_AT));
        assert!(interval_of([&lease, &tombstone], 10_020).is_empty(STARTED_AT));
        assert!(!interval_of([&lease, &Record::ABSENT], 10_020).is_empty(STARTED_AT));
    }
}
