//! Tracks the entries that a consumer group has skipped because they had not reached the primary yet.
//!
//! With a sloppy quorum or at the level ONE, a node can act as the primary although it has missed some
//! acknowledged entries and has received later ones. Each entry therefore names its *predecessor*: the
//! previous entry of the same [primary rank](super::entry). As in the log matching check of Raft (Ongaro and
//! Ousterhout, 2014), a predecessor that the group has not received reveals a missing range. The group
//! remembers that range, and receives its entries when they arrive.
//!
//! An entry with an unknown outcome may have no successor that names it. [`super::gaps`] covers that case.

use gyre_storage::{Element, ElementKind};

use super::entry::{element_id, entry_count_up_to, id_of, predecessor_of, primary_rank_of};
use super::id::Id;
use crate::KeyView;

/// The maximum number of ranges that a group remembers. The oldest ranges are dropped first.
const RANGES_MAX: usize = 256;

/// The entries of `rank` whose IDs are above `after_id`, up to and including `last_id`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SkippedRange {
    pub(super) rank: u8,
    pub(super) after_id: Id,
    pub(super) last_id: Id,
}

impl SkippedRange {
    /// The range that is skipped if `entry` is delivered directly after `delivered_id`, if any.
    fn before(entry: &Element, delivered_id: Id) -> Option<SkippedRange> {
        let (rank, last_id) = (primary_rank_of(entry), predecessor_of(entry)?);
        (last_id > delivered_id).then_some(SkippedRange { rank, after_id: delivered_id, last_id })
    }
}

/// The entries that one consumer group has skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SkippedEntries {
    /// For each primary rank, the highest ID that has been delivered or added to `ranges`.
    pub(super) delivered_ids: Vec<(u8, Id)>,
    pub(super) ranges: Vec<SkippedRange>,
}

impl SkippedEntries {
    /// Records that the group's cursor has reached `entry`. Entries up to `start_id` are never delivered.
    pub(super) fn record_delivery(&mut self, entry: &Element, start_id: Id) {
        let delivered_id = self.advance(primary_rank_of(entry), id_of(entry), start_id);
        self.ranges.extend(SkippedRange::before(entry, delivered_id));
    }

    /// Records that the group's cursor has passed `last_id`, the last ID in the header of `rank`. A repair
    /// can store a header before its entries, which then have no successor that names them.
    pub(super) fn record_end(&mut self, rank: u8, last_id: Id, start_id: Id) {
        let after_id = self.advance(rank, last_id, start_id);
        self.ranges.extend((last_id > after_id).then_some(SkippedRange { rank, after_id, last_id }));
    }

    /// Raises the delivered ID of `rank` to `id`, and returns its previous value.
    fn advance(&mut self, rank: u8, id: Id, start_id: Id) -> Id {
        let previous = self.delivered_ids.extract_if(.., |(other_rank, _)| *other_rank == rank).next();
        let previous_id = previous.map_or(start_id, |(_, id)| id);
        self.delivered_ids.push((rank, previous_id.max(id)));
        previous_id
    }

    /// Removes and returns up to `count` skipped entries that have arrived. Leaves out `late_ids`, which are
    /// delivered through [`super::gaps`].
    pub(super) fn take_arrived<'k>(
        &mut self,
        key: &'k KeyView,
        late_ids: &[Id],
        count: usize,
    ) -> Vec<&'k Element> {
        let mut arrived = Vec::new();
        for mut range in std::mem::take(&mut self.ranges) {
            let SkippedRange { rank, after_id, last_id } = range;
            // Wait for the last entry or its deletion, so that each read does not scan the range again.
            if !key.has_stored_row(element_id(last_id)) {
                self.ranges.push(range);
                continue;
            }
            let entries = key
                .iter(ElementKind::StreamEntry, entry_count_up_to(key, after_id))
                .take_while(|entry| id_of(entry) <= last_id)
                .filter(|entry| primary_rank_of(entry) == rank && !late_ids.contains(&id_of(entry)));
            for entry in entries {
                if arrived.len() == count {
                    self.ranges.push(range);
                    break;
                }
                self.ranges.extend(SkippedRange::before(entry, range.after_id));
                range.after_id = id_of(entry);
                arrived.push(entry);
            }
        }
        self.ranges.drain(..self.ranges.len().saturating_sub(RANGES_MAX));
        arrived
    }
}
