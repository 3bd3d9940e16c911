//! Quorum overlap: for each number `h`, tracks the state that at least `h` replicas of a key are known to
//! hold, and derives from that what a read must observe.
//!
//! A write or read that succeeds at some consistency level proves that as many replicas as the level requires
//! hold the row that was written or returned, or a newer one. (This is true for a read because read repair
//! completes before the reply.) If a read queries `r` of the `n` replicas, those replicas overlap with every
//! set of `n - r + 1` replicas. The read must therefore observe any state that at least `n - r + 1` replicas
//! hold. This one rule covers every combination of write level and read level, such as QUORUM with QUORUM,
//! ALL with ONE, and ONE with ALL. For ONE with ONE, it guarantees nothing.

use gyre_storage::{Record, UnixMillis, ValueView, Version, parse_integer};

use super::chunks::value_version;

/// A lower bound on the state that an operation must observe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LowerBound {
    /// The version of the key's register, the cell that holds its string value or tombstone.
    pub(crate) version: Version,
    /// The value of an increment-only counter.
    pub(crate) counter_value: i64,
}

impl LowerBound {
    fn raise(&mut self, other: LowerBound) {
        self.version = self.version.max(other.version);
        self.counter_value = self.counter_value.max(other.counter_value);
    }

    fn lower_to(&mut self, other: LowerBound) {
        self.version = self.version.min(other.version);
        self.counter_value = self.counter_value.min(other.counter_value);
    }

    /// The version and counter value of `record`.
    pub(crate) fn from_record(record: &Record) -> LowerBound {
        LowerBound { version: value_version(record), counter_value: counter_value(record).unwrap_or(0) }
    }
}

/// The value of the counter in `record`, or `None` if the value is not a number. Any expiry is ignored.
pub(crate) fn counter_value(record: &Record) -> Option<i64> {
    match record.view(UnixMillis(0)) {
        None => Some(0),
        Some(ValueView::Integer(number)) => Some(number),
        Some(ValueView::Bytes(bytes)) => parse_integer(bytes),
        Some(ValueView::Elements(_)) => None,
    }
}

/// For each number of replicas, a lower bound on the state that at least that many replicas hold.
#[derive(Clone, Debug)]
pub(crate) struct QuorumBounds {
    /// The entry at index `h - 1` is the state that at least `h` replicas hold.
    by_holder_count: Vec<LowerBound>,
    /// The entry at index `h - 1` is the sum of the acknowledged increments that at least `h` replicas hold.
    increment_sums: Vec<i64>,
}

impl QuorumBounds {
    /// Creates empty bounds for `replicas` replicas.
    pub(crate) fn new(replicas: usize) -> QuorumBounds {
        QuorumBounds {
            by_holder_count: vec![LowerBound::default(); replicas],
            increment_sums: vec![0; replicas],
        }
    }

    pub(crate) fn replicas(&self) -> usize {
        self.by_holder_count.len()
    }

    /// Records that `holder_count` replicas hold `lower_bound` or a newer state.
    pub(crate) fn raise(&mut self, holder_count: usize, lower_bound: LowerBound) {
        self.by_holder_count.iter_mut().take(holder_count).for_each(|bound| bound.raise(lower_bound));
    }

    /// Records that `holder_count` replicas have applied a new increment by `delta`.
    pub(crate) fn add_increment(&mut self, holder_count: usize, delta: i64) {
        self.increment_sums.iter_mut().take(holder_count).for_each(|sum| *sum += delta);
    }

    /// The lower bound for a read that queries `replicas_needed` replicas.
    pub(crate) fn visible_to_read(&self, replicas_needed: usize) -> LowerBound {
        let Some(entry_index) = self.replicas().checked_sub(replicas_needed) else {
            return LowerBound::default();
        };
        let mut lower_bound = self.by_holder_count.get(entry_index).copied().unwrap_or_default();
        lower_bound.counter_value =
            lower_bound.counter_value.max(self.increment_sums.get(entry_index).copied().unwrap_or(0));
        lower_bound
    }

    /// Lowers the bounds to what the replicas still hold after data loss. `records` contains the key's record
    /// on each replica.
    pub(crate) fn lower_to(&mut self, records: &[Record]) {
        let replicas = self.replicas();
        for holder_count in 1..=replicas {
            let oldest_state = min_merged_state(records, replicas - holder_count + 1);
            self.by_holder_count[holder_count - 1].lower_to(oldest_state);
            self.increment_sums[holder_count - 1] =
                self.increment_sums[holder_count - 1].min(oldest_state.counter_value);
        }
    }
}

/// The oldest state that a read of `subset_size` replicas could return. The function merges the records of
/// each subset of that size, and takes the minimum of the results.
fn min_merged_state(records: &[Record], subset_size: usize) -> LowerBound {
    let mut oldest_state: Option<LowerBound> = None;
    for subset in 0u32..1 << records.len() {
        if subset.count_ones() as usize != subset_size {
            continue;
        }
        let chosen_records = records.iter().enumerate().filter(|(index, _)| subset >> index & 1 == 1);
        let merged = LowerBound::from_record(
            &chosen_records.fold(Record::ABSENT, |merged_so_far, (_, record)| merged_so_far.merge(record)),
        );
        match &mut oldest_state {
            Some(oldest_state) => oldest_state.lower_to(merged),
            None => oldest_state = Some(merged),
        }
    }
    oldest_state.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use gyre_storage::Hlc;

    use super::*;

    fn version(hlc: u64) -> Version {
        Version { hlc: Hlc(hlc), node: 1 }
    }

    fn lower_bound(hlc: u64) -> LowerBound {
        LowerBound { version: version(hlc), counter_value: 0 }
    }

    #[test]
    fn a_read_must_see_a_write_only_if_their_quorums_overlap() {
        for (write_replica_count, read_replica_count, is_visible) in [
            (1, 1, false),
            (1, 2, false),
            (1, 3, true),
            (2, 1, false),
            (2, 2, true),
            (2, 3, true),
            (3, 1, true),
            (3, 2, true),
        ] {
            let mut bounds = QuorumBounds::new(3);
            bounds.raise(write_replica_count, lower_bound(7));
            assert_eq!(
                bounds.visible_to_read(read_replica_count).version == version(7),
                is_visible,
                "written to {write_replica_count} replicas, read from {read_replica_count}"
            );
        }
    }

    #[test]
    fn a_read_must_include_an_increment_only_if_their_quorums_overlap() {
        let mut bounds = QuorumBounds::new(3);
        bounds.add_increment(2, 5);
        bounds.add_increment(1, 3);
        assert_eq!(
            [1, 2, 3].map(|replicas_needed| bounds.visible_to_read(replicas_needed).counter_value),
            [0, 5, 8]
        );
    }

    #[test]
    fn data_loss_on_a_replica_lowers_the_bounds() {
        let record_at = |hlc| Record::from_register(version(hlc), None, Some(b"x"));
        let mut bounds = QuorumBounds::new(3);
        bounds.raise(2, lower_bound(9));
        bounds.raise(3, lower_bound(4));
        bounds.lower_to(&[record_at(9), record_at(4), record_at(5)]);
        assert_eq!(
            [1, 2, 3].map(|replicas_needed| bounds.visible_to_read(replicas_needed).version.hlc.0),
            [4, 5, 9]
        );
    }
}
