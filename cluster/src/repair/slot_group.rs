//! The slots that a session compares together, and the work that remains for them.

use gyre_storage::tree::{PrefixRange, RangeDigest};
use gyre_storage::{BucketDigests, ChangeWindow, ElementId, Hlc, SlotRange, SlotSet};

use super::compare::{Batch, RangeTask, batches, difference, task_for, task_for_changes};
use super::scope::{ComparisonBounds, RepairMode};
use super::transfer::TransferQueue;
use super::work::{ElementsRequest, KeyEntry, LISTED_KEYS_MAX, LargeKey, Split};

/// Finding one differing change costs about as much as hashing this many keys. If the replicas differ in so many
/// changes that hashing is cheaper, as after streaming, and in more than the minimum, the Merkle trees take over.
const KEYS_PER_DIFFERING_CHANGE: u64 = 32;
const DIFFERING_CHANGES_MIN: u64 = 256;

#[derive(Debug, Default)]
pub(super) struct SlotGroup {
    pub(super) slots: SlotSet,
    pub(super) mode: RepairMode,
    /// The time as of which the slots will be verified. Neither side has read their rows before that time on its own
    /// hybrid logical clock.
    pub(super) start: Hlc,
    /// The changes that are compared; `None` if the Merkle trees are compared.
    pub(super) window: Option<ChangeWindow>,
    /// A stack of the ranges that have yet to be split or listed, grouped into batches that each fit in one
    /// step.
    pub(super) pending_batches: Vec<Batch>,
    pub(super) pulls: TransferQueue,
    pub(super) pushes: TransferQueue,
    /// A stack of large collections that differ.
    pub(super) large_keys: Vec<LargeKey>,
    /// The pending transfers of elements of the large collection that is being repaired. The flag is `true`
    /// for a pull and `false` for a push.
    pub(super) element_transfers: Vec<(ElementsRequest, bool)>,
    /// The approximate number of keys in the group, from which the size of the next group is computed.
    pub(super) key_count: u64,
}

impl SlotGroup {
    /// Starts to compare the changes before `until`, if both sides know them, and otherwise the Merkle trees.
    pub(super) fn begin(&mut self, ours: ComparisonBounds, theirs: ComparisonBounds, until: Hlc) {
        self.compare(ours.window(theirs, until));
        if self.window.is_some() {
            // The next group must be small enough for the Merkle trees too.
            self.key_count = ours.key_count.max(theirs.key_count);
        }
    }

    /// Starts to compare all slots of the group, by the changes in `window` or by the Merkle trees.
    pub(super) fn compare(&mut self, window: Option<ChangeWindow>) {
        let whole_range_task =
            |slots: SlotRange| RangeTask::Split(Split { range: slots.prefixes(), subrange_count: 1 });
        self.pending_batches = batches(self.slots.ranges().into_iter().map(whole_range_task));
        (self.window, self.key_count) = (window, 0);
    }

    /// Queues the subranges of `splits` whose digests differ, in random order. Returns `false` if the number of
    /// digests is wrong.
    pub(super) fn queue_differing_ranges(
        &mut self,
        splits: &[Split],
        (ours, theirs): (&[RangeDigest], &[RangeDigest]),
        rng: &mut fastrand::Rng,
    ) -> bool {
        let subranges: Vec<PrefixRange> = splits.iter().flat_map(|split| split.iter()).collect();
        if ours.len() != subranges.len() || theirs.len() != subranges.len() {
            return false;
        }
        if splits.iter().all(|split| split.subrange_count == 1) {
            let differences = ours.iter().zip(theirs).map(|(ours, theirs)| ours.keys.abs_diff(theirs.keys));
            let differences_max = (self.key_count / KEYS_PER_DIFFERING_CHANGE).max(DIFFERING_CHANGES_MIN);
            if self.window.is_some() && differences.fold(0, u64::saturating_add) > differences_max {
                self.compare(None);
                return true;
            }
            let keys = ours.iter().zip(theirs).map(|(ours, theirs)| ours.keys.max(theirs.keys));
            self.key_count = keys.fold(self.key_count, u64::saturating_add);
        }
        let task_for = if self.window.is_some() { task_for_changes } else { task_for };
        let tasks = subranges.into_iter().zip(ours).zip(theirs);
        let mut batches =
            batches(tasks.filter_map(|((range, &ours), &theirs)| task_for(range, ours, theirs)));
        rng.shuffle(&mut batches);
        self.pending_batches.extend(batches);
        true
    }

    /// Queues the transfers of the keys that differ between the key lists of `ranges`.
    pub(super) fn queue_difference(
        &mut self,
        ranges: &[PrefixRange],
        ours: &[Vec<KeyEntry>],
        theirs: &[Vec<KeyEntry>],
    ) {
        let difference = difference(ranges, ours, theirs);
        self.pulls.add(difference.to_pull);
        self.pushes.add(difference.to_push);
        self.large_keys.extend(difference.large_keys);
    }

    /// Queues the ranges that did not fit in the last page of key lists, so that they are listed next.
    pub(super) fn requeue_ranges(&mut self, ranges: Vec<PrefixRange>) {
        let key_count =
            |range: PrefixRange| if range.end - range.from == 1 { 1 } else { LISTED_KEYS_MAX as u64 };
        let tasks = ranges.into_iter().map(|range| RangeTask::List(range, key_count(range)));
        self.pending_batches.extend(batches(tasks).into_iter().rev());
    }

    /// Queues the transfers of the buckets (groups of elements) of the large collection `key` whose digests differ.
    pub(super) fn queue_differing_buckets(
        &mut self,
        key: LargeKey,
        ours: &BucketDigests,
        theirs: &BucketDigests,
    ) {
        // The side with fewer elements, and hence fewer buckets, sends first. If it sent second, it would
        // send back all the elements that it had just received.
        let is_local_smaller = ours.0.len() < theirs.0.len();
        let request = ElementsRequest { key, differing_buckets: theirs.diff(ours), from: ElementId::FIRST };
        self.element_transfers = vec![(request.clone(), is_local_smaller), (request, !is_local_smaller)];
    }
}
