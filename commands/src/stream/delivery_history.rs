//! Records which primary has delivered which entries to a consumer group.
//!
//! The history serves the same purpose as the leader epoch cache of Kafka (KIP-101): it identifies the writes
//! of a former primary that its successor has never seen. [`super::pending_list`] uses it to recognize stale
//! pending entries.

use std::ops::RangeInclusive;

use super::id::Id;

/// The maximum number of ranges that a history keeps. Each change of primary starts a new range.
const RANGES_MAX: usize = 16;

/// Consecutive ranges of entry IDs, each of which was delivered by a single primary. A primary is identified
/// by its *rank*, its position in the key's preference list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DeliveryHistory {
    /// The exclusive lower bound of the first range.
    pub(super) start_id: Id,
    /// For each range, the primary's rank and the range's inclusive upper bound, in ascending order of ID.
    pub(super) ranges: Vec<(u8, Id)>,
}

impl DeliveryHistory {
    /// The highest ID that has been recorded.
    pub(super) fn end_id(&self) -> Id {
        self.ranges.last().map_or(self.start_id, |(_, end_id)| *end_id)
    }

    /// The rank of the primary whose range contains `id`, if any range does.
    pub(super) fn rank_of(&self, id: Id) -> Option<u8> {
        self.ranges.iter().find(|(_, end_id)| self.start_id < id && id <= *end_id).map(|(rank, _)| *rank)
    }

    /// The ranges that primaries with another rank than `rank` have delivered.
    pub(super) fn ranges_of_other_ranks(&self, rank: u8) -> impl Iterator<Item = RangeInclusive<Id>> {
        let lower_bounds =
            std::iter::once(self.start_id).chain(self.ranges.iter().map(|(_, end_id)| *end_id));
        let ranges = lower_bounds.zip(&self.ranges).filter(move |(_, (other_rank, _))| *other_rank != rank);
        ranges.filter_map(|(lower_bound, (_, end_id))| Some(lower_bound.next()?..=*end_id))
    }

    /// Records that the primary with `rank` has delivered `id`, which must exceed [`Self::end_id`].
    pub(super) fn record(&mut self, rank: u8, id: Id) {
        debug_assert!(id > self.end_id(), "the ranges must be in ascending order");
        self.ranges.pop_if(|(last_rank, _)| *last_rank == rank);
        self.ranges.push((rank, id));
    }

    /// The upper bound of the oldest range, if the history has too many ranges.
    pub(super) fn end_id_of_range_to_discard(&self) -> Option<Id> {
        self.ranges.first().filter(|_| self.ranges.len() > RANGES_MAX).map(|(_, end_id)| *end_id)
    }

    /// Discards the ranges up to and including the one that ends at `id`.
    pub(super) fn discard_through(&mut self, id: Id) {
        self.ranges.retain(|(_, end_id)| *end_id > id);
        self.start_id = id;
    }
}
