//! Compares the digests and key lists of two replicas, to decide which ranges to split and which keys to send
//! in each direction.
//!
//! A key's *prefix* is the first 32 bits of its ring position, and a *range* is an interval of prefixes. To
//! *list* a range means to read its *key list*, which has the hash, digest and newest version of each key. A
//! *step* is one operation of limited size on a replica's store.

use std::cmp::Ordering;
use std::mem;

use gyre_storage::tree::{PrefixRange, RangeDigest};

use super::work::{
    KeyEntry, KeyRequest, LISTED_KEYS_MAX, LISTED_RANGES_MAX, LargeKey, PageEnd, SPLIT_SUBRANGES_MAX,
    SPLITS_MAX, Split, divide_range,
};

/// A range with at most this many keys is listed instead of split. In a message, one entry of a key list
/// takes about as many bytes as three digests, so splitting such a range would save little.
const SMALL_RANGE_KEYS_MAX: u64 = 8;
/// Target average number of keys per subrange after a split.
const KEYS_PER_SUBRANGE: u64 = 4;
/// If the two replicas' key counts for a range differ by more than this factor, nearly all subranges would
/// differ, so the range is listed without being split.
const IMBALANCE_RATIO: u64 = 4;
/// Target number of keys per subrange when a range has too many keys to be listed in one step. The target is
/// below the number of keys that fit in a step, because some subranges get more keys than the average.
const KEYS_PER_LISTED_SUBRANGE: u64 = LISTED_KEYS_MAX as u64 * 7 / 8;

/// The next action for a range whose digests differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RangeTask {
    /// Compare the digests of its subranges.
    Split(Split),
    /// Compare the two replicas' key lists of the range. The second field is the estimated number of keys.
    List(PrefixRange, u64),
}

/// The action for `range`, given this node's digest of it and the peer's; `None` if the digests are equal.
pub(super) fn task_for(range: PrefixRange, ours: RangeDigest, theirs: RangeDigest) -> Option<RangeTask> {
    if ours == theirs {
        return None;
    }
    let (fewer_keys, more_keys) = (ours.keys.min(theirs.keys), ours.keys.max(theirs.keys));
    let prefix_count = range.end - range.from;
    if more_keys <= SMALL_RANGE_KEYS_MAX
        || fewer_keys.saturating_mul(IMBALANCE_RATIO) < more_keys
        || prefix_count == 1
    {
        return Some(RangeTask::List(range, more_keys));
    }
    let subrange_count =
        (more_keys / KEYS_PER_SUBRANGE).clamp(2, u64::from(SPLIT_SUBRANGES_MAX)).min(prefix_count);
    // `subrange_count` is at most `SPLIT_SUBRANGES_MAX`, so the conversion cannot fail.
    Some(RangeTask::Split(Split {
        range,
        subrange_count: u8::try_from(subrange_count).unwrap_or(SPLIT_SUBRANGES_MAX),
    }))
}

/// Like [`task_for`], for the digests of the changes in `range`. Those say nothing about the number of keys, so the
/// range is split down to single prefixes, and only the keys with a differing change are read.
pub(super) fn task_for_changes(
    range: PrefixRange,
    ours: RangeDigest,
    theirs: RangeDigest,
) -> Option<RangeTask> {
    let subrange_count = u8::try_from(range.end - range.from).unwrap_or(u8::MAX).min(SPLIT_SUBRANGES_MAX);
    (ours != theirs).then_some(match subrange_count {
        1 => RangeTask::List(range, 1),
        _ => RangeTask::Split(Split { range, subrange_count }),
    })
}

/// Tasks of one kind that fit in one step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Batch {
    /// Compare the subranges of these ranges.
    Split(Vec<Split>),
    /// Compare the key lists of these ranges. The second field is the estimated total number of keys.
    List(Vec<PrefixRange>, u64),
}

/// Groups `tasks` of the same kind into batches, in their original order. A range that has too many keys to
/// be listed in one step is first divided into subranges.
pub(super) fn batches(tasks: impl Iterator<Item = RangeTask>) -> Vec<Batch> {
    let (mut batches, mut splits) = (Vec::new(), Vec::new());
    let (mut ranges_to_list, mut key_count) = (Vec::new(), 0u64);
    for task in tasks.flat_map(split_oversized_list_task) {
        match task {
            RangeTask::Split(split) => {
                splits.push(split);
                if splits.len() == SPLITS_MAX {
                    batches.push(Batch::Split(mem::take(&mut splits)));
                }
            }
            RangeTask::List(range, range_key_count) => {
                if ranges_to_list.len() == LISTED_RANGES_MAX
                    || key_count.saturating_add(range_key_count) > LISTED_KEYS_MAX as u64
                        && !ranges_to_list.is_empty()
                {
                    batches.push(Batch::List(mem::take(&mut ranges_to_list), mem::take(&mut key_count)));
                }
                ranges_to_list.push(range);
                key_count = key_count.saturating_add(range_key_count);
            }
        }
    }
    batches.extend((!splits.is_empty()).then_some(Batch::Split(splits)));
    batches.extend((!ranges_to_list.is_empty()).then_some(Batch::List(ranges_to_list, key_count)));
    batches
}

fn split_oversized_list_task(task: RangeTask) -> Vec<RangeTask> {
    match task {
        RangeTask::List(range, key_count) if key_count > LISTED_KEYS_MAX as u64 => {
            // Keys are distributed about evenly, so most subranges fit in one step. `key_count` may come from
            // the peer, which could report any number, so cap the number of subranges.
            let subrange_count = (key_count / KEYS_PER_LISTED_SUBRANGE)
                .min(LISTED_RANGES_MAX as u64)
                .min(range.end - range.from);
            divide_range(range, subrange_count)
                .map(|part| RangeTask::List(part, key_count / subrange_count))
                .collect()
        }
        task => vec![task],
    }
}

/// The keys that differ between the two replicas. `to_pull` holds the keys to fetch from the peer, and
/// `to_push` holds the keys to send to the peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Difference {
    pub(super) to_pull: Vec<KeyRequest>,
    pub(super) to_push: Vec<KeyRequest>,
    /// Large collections, which are compared one at a time so that only the differing elements are sent.
    pub(super) large_keys: Vec<LargeKey>,
}

/// Compares both sides' key lists for `ranges`. There is one list per range, and each list is sorted by key
/// hash.
pub(super) fn difference(
    ranges: &[PrefixRange],
    ours: &[Vec<KeyEntry>],
    theirs: &[Vec<KeyEntry>],
) -> Difference {
    let mut difference = Difference::default();
    for ((&range, ours), theirs) in ranges.iter().zip(ours).zip(theirs) {
        let DifferingHashes { to_pull, to_push, large_keys } = diff_lists(ours, theirs);
        difference.to_pull.extend((!to_pull.is_empty()).then_some(KeyRequest::new(range, to_pull)));
        difference.to_push.extend((!to_push.is_empty()).then_some(KeyRequest::new(range, to_push)));
        difference.large_keys.extend(large_keys.into_iter().map(|hash| LargeKey { range, hash }));
    }
    difference
}

/// The hashes of the keys that differ in one range, grouped as in [`Difference`].
#[derive(Default)]
struct DifferingHashes {
    to_pull: Vec<u64>,
    to_push: Vec<u64>,
    large_keys: Vec<u64>,
}

/// Compares two key lists that are sorted by hash. If both replicas have a key but its digests differ, the
/// replica with the newer version sends its record. The receiver then reports whether it has rows that the
/// sender lacks, and sends those rows back later.
fn diff_lists(ours: &[KeyEntry], theirs: &[KeyEntry]) -> DifferingHashes {
    let mut hashes = DifferingHashes::default();
    let (mut ours, mut theirs) = (ours.iter().peekable(), theirs.iter().peekable());
    loop {
        match (ours.peek(), theirs.peek()) {
            (None, None) => return hashes,
            (Some(our_entry), their_entry)
                if their_entry.is_none_or(|their_entry| our_entry.hash < their_entry.hash) =>
            {
                if our_entry.is_large { &mut hashes.large_keys } else { &mut hashes.to_push }
                    .push(our_entry.hash);
                ours.next();
            }
            (our_entry, Some(their_entry))
                if our_entry.is_none_or(|our_entry| their_entry.hash < our_entry.hash) =>
            {
                if their_entry.is_large { &mut hashes.large_keys } else { &mut hashes.to_pull }
                    .push(their_entry.hash);
                theirs.next();
            }
            (our_entry, their_entry) => {
                if let (Some(our_entry), Some(their_entry)) = (our_entry, their_entry)
                    && our_entry.digest != their_entry.digest
                {
                    let differing_hashes = match () {
                        () if our_entry.is_large || their_entry.is_large => &mut hashes.large_keys,
                        () if our_entry.newest_version > their_entry.newest_version => &mut hashes.to_push,
                        () => &mut hashes.to_pull,
                    };
                    differing_hashes.push(our_entry.hash);
                }
                ours.next();
                theirs.next();
            }
        }
    }
}

/// Divides the requested `ranges` into those that a page covers and those that remain. A *page* is the output
/// of one step. Its size is limited, so it may cover only the beginning of `ranges`. `page_end` is where the
/// page ends, or `None` if the page covers all of `ranges`.
pub(super) fn split_at_page_end(
    ranges: &[PrefixRange],
    page_end: Option<PageEnd>,
) -> (Vec<PrefixRange>, Vec<PrefixRange>) {
    let Some(page_end) = page_end else { return (ranges.to_vec(), Vec::new()) };
    let (mut covered, mut remaining) = (Vec::new(), Vec::new());
    for (index, &range) in (0u16..).zip(ranges) {
        let boundary = match index.cmp(&page_end.range_index) {
            Ordering::Less => range.end,
            Ordering::Equal => page_end.prefix.clamp(range.from, range.end),
            Ordering::Greater => range.from,
        };
        covered.extend((range.from < boundary).then_some(PrefixRange { from: range.from, end: boundary }));
        remaining.extend((boundary < range.end).then_some(PrefixRange { from: boundary, end: range.end }));
    }
    (covered, remaining)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use gyre_storage::{Hlc, Version};
    use proptest::prelude::*;

    use super::*;

    const RANGE: PrefixRange = PrefixRange { from: 100, end: 1_100 };

    fn digest_of(sum: u64, keys: u64) -> RangeDigest {
        RangeDigest { sum, keys }
    }

    fn key_list(keys: &BTreeMap<u64, u64>) -> Vec<KeyEntry> {
        let newest = |clock: &u64| Version { hlc: Hlc(*clock), node: 1 };
        keys.iter()
            .map(|(&hash, clock)| KeyEntry {
                hash,
                digest: *clock,
                newest_version: newest(clock),
                is_large: false,
            })
            .collect()
    }

    proptest! {
        #[test]
        fn each_differing_key_is_sent_in_exactly_one_direction(
            ours in prop::collection::btree_map(0u64..40, 1u64..4, 0..30),
            theirs in prop::collection::btree_map(0u64..40, 1u64..4, 0..30),
        ) {
            let DifferingHashes { to_pull, to_push, .. } = diff_lists(&key_list(&ours), &key_list(&theirs));
            for hash in 0..40 {
                let (our_clock, their_clock) = (ours.get(&hash).copied().unwrap_or(0), theirs.get(&hash).copied().unwrap_or(0));
                prop_assert_eq!(to_push.contains(&hash), our_clock > their_clock);
                prop_assert_eq!(to_pull.contains(&hash), our_clock < their_clock);
            }
            prop_assert!(to_pull.is_sorted_by(|a, b| a < b) && to_push.is_sorted_by(|a, b| a < b));
        }

        #[test]
        fn splitting_at_a_page_end_preserves_all_prefixes(
            boundaries in prop::collection::btree_set(0u64..1_000, 2..12),
            range_index in 0u16..8,
            prefix in 0u64..1_100,
        ) {
            let boundaries: Vec<u64> = boundaries.into_iter().collect();
            let ranges: Vec<PrefixRange> =
                boundaries.as_chunks().0.iter().map(|&[from, end]| PrefixRange { from, end }).collect();
            let (covered, remaining) = split_at_page_end(&ranges, Some(PageEnd { range_index, prefix }));
            let prefixes = |ranges: &[PrefixRange]| -> Vec<u64> { ranges.iter().flat_map(|r| r.from..r.end).collect() };
            prop_assert_eq!([prefixes(&covered), prefixes(&remaining)].concat(), prefixes(&ranges));
        }
    }

    #[test]
    fn an_equal_range_is_skipped_and_a_differing_range_is_split_according_to_its_key_count() {
        assert_eq!(task_for(RANGE, digest_of(7, 9), digest_of(7, 9)), None);
        let parts = |keys| match task_for(RANGE, digest_of(1, keys), digest_of(2, keys)) {
            Some(RangeTask::Split(split)) => split.subrange_count,
            _ => 0,
        };
        assert_eq!([1, 8, 9, 40, 64, 1_000_000].map(parts), [0, 0, 2, 10, 16, 16]);
    }

    #[test]
    fn a_range_is_listed_without_splitting_if_one_replica_lacks_most_of_its_keys() {
        assert_eq!(
            task_for(RANGE, digest_of(0, 0), digest_of(2, 50_000)),
            Some(RangeTask::List(RANGE, 50_000))
        );
        assert_eq!(task_for(RANGE, digest_of(5, 100), digest_of(2, 20)), Some(RangeTask::List(RANGE, 100)));
        let single_prefix = PrefixRange { from: 3, end: 4 };
        assert_eq!(
            task_for(single_prefix, digest_of(5, 100), digest_of(2, 100)),
            Some(RangeTask::List(single_prefix, 100)),
            "a single prefix cannot be split"
        );
    }

    fn tasks() -> impl Strategy<Value = Vec<RangeTask>> {
        let keys = prop_oneof![0u64..20, 100u64..2_000, Just(u64::MAX)];
        let task = (any::<bool>(), 1u64..500, keys);
        prop::collection::vec(task, 0..400).prop_map(|tasks| {
            let mut from = 0;
            let task = |(is_list, length, keys): (bool, u64, u64)| {
                let range = PrefixRange { from, end: from + length };
                from = range.end;
                if is_list {
                    RangeTask::List(range, keys)
                } else {
                    RangeTask::Split(Split { range, subrange_count: 2 })
                }
            };
            tasks.into_iter().map(task).collect()
        })
    }

    proptest! {
        #[test]
        fn batching_preserves_all_tasks_and_each_batch_fits_in_a_step(tasks in tasks()) {
            let (mut splits, mut lists) = (Vec::new(), Vec::new());
            for batch in batches(tasks.iter().copied()) {
                match batch {
                    Batch::Split(batch_splits) => {
                        prop_assert!((1..=SPLITS_MAX).contains(&batch_splits.len()));
                        splits.extend(batch_splits.into_iter().map(RangeTask::Split));
                    }
                    Batch::List(ranges, keys) => {
                        prop_assert!((1..=LISTED_RANGES_MAX).contains(&ranges.len()));
                        prop_assert!(keys <= LISTED_KEYS_MAX as u64 || ranges.len() == 1, "{keys} keys in {ranges:?}");
                        lists.extend(ranges.iter().flat_map(|range| range.from..range.end));
                    }
                }
            }
            let (all_lists, all_splits): (Vec<RangeTask>, Vec<RangeTask>) =
                tasks.into_iter().partition(|task| matches!(task, RangeTask::List(..)));
            prop_assert_eq!(splits, all_splits);
            let prefixes = |task: &RangeTask| match task {
                RangeTask::List(range, _) => range.from..range.end,
                RangeTask::Split(_) => 0..0,
            };
            prop_assert_eq!(lists, all_lists.iter().flat_map(prefixes).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_range_with_too_many_keys_is_listed_in_subranges_that_fit_in_a_step() {
        let batches_for = |keys| batches([RangeTask::List(RANGE, keys)].into_iter());
        assert_eq!(batches_for(512), [Batch::List(vec![RANGE], 512)]);
        let batches = batches_for(10_000);
        assert_eq!(batches.len(), 22);
        assert!(batches.iter().all(|batch| matches!(batch, Batch::List(_, 454))), "{batches:?}");
    }

    #[test]
    fn the_subranges_of_a_split_cover_its_range() {
        for (from, end, subrange_count) in [(0, 1 << 32, 16), (5, 12, 7), (5, 13, 3)] {
            let split = Split { range: PrefixRange { from, end }, subrange_count };
            let boundaries: Vec<u64> = split.iter().flat_map(|part| [part.from, part.end]).collect();
            assert_eq!((boundaries.first(), boundaries.last()), (Some(&from), Some(&end)));
            assert!(boundaries.chunks(2).all(|pair| pair[0] < pair[1]));
            assert!(boundaries[1..].as_chunks().0.iter().all(|[end, next_from]| end == next_from));
        }
    }
}
