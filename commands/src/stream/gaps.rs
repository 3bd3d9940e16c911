//! Gaps: the ID ranges in which a stream entry may appear late.
//!
//! If the outcome of an `XADD` is unknown, for example after a timeout, its entry may be stored on only one
//! replica at first. The other replicas may then receive it later than entries with higher IDs. Such an entry
//! is a *late entry*. A consumer group remembers the last ID that it has read for each *primary rank* (the
//! position in the key's preference list of the node that added the entry). If the group has already read a
//! higher ID of the same rank, the group would skip the late entry forever.
//!
//! Gaps let the group find late entries. A primary identifies its writes by an [actor ID](crate::actor),
//! which it changes after every `XADD` with an unknown outcome and on every restart. The first `XADD` under a
//! new actor ID records a gap: the range of IDs between the last entry that was added under the same primary
//! rank and the new entry. Consumer groups search the gaps for entries that they have not delivered.

use gyre_storage::{Element, ElementKind, varint};

use super::entry::{entry_count_up_to, id_of, primary_rank_of};
use super::id::Id;
use super::state::{VarintReader, gaps_element_id, put_id};
use crate::KeyView;

/// Maximum number of gaps that are kept for each primary rank. The oldest gaps are dropped first.
const GAPS_MAX: usize = 256;
/// Every read searches all gaps, so only this many are kept after [`QUIET_PERIOD_MS`] without a new gap.
const OLD_GAPS_MAX: usize = 16;
/// By this time, anti-entropy has normally copied a late entry to the other replicas.
const QUIET_PERIOD_MS: u64 = 3_600_000;
/// Maximum number of entries that are examined in each gap, beginning at the start of the gap. A late entry
/// was originally added soon after the entry at which the gap starts, so the late entry's ID is near the
/// start of the gap.
const SEARCHED_ENTRIES_MAX: usize = 16;
/// A run of entries that other ranks have added is *long* if it has more entries than this.
const SHORT_RUN_LEN_MAX: usize = 512;

/// The gaps of `rank`, each as a pair of exclusive bounds. They are stored in one element, whose value begins
/// with the actor ID under which the rank's last entry was added. This function skips that actor ID.
fn gaps(key: &KeyView, rank: u8) -> Vec<(Id, Id)> {
    let mut reader = VarintReader(key.get_by_id(gaps_element_id(rank)).map_or(&[], Element::value));
    reader.number();
    std::iter::from_fn(|| (!reader.0.is_empty()).then(|| (reader.id(), reader.id()))).collect()
}

/// Records a gap from `previous_id` to `new_id`. `previous_id` is the ID of the last entry that was added
/// under this node's primary rank. Does nothing if that entry was added under the current actor ID. Call this
/// function before adding the entry `new_id`.
pub(super) fn record_gap(key: &mut KeyView, previous_id: Id, new_id: Id) {
    let (rank, element_id) = (key.primary_rank(), gaps_element_id(key.primary_rank()));
    let stored = key.get_by_id(element_id);
    if stored.is_some_and(|element| VarintReader(element.value()).number() == key.actor()) {
        return;
    }
    let last_gap_ms = stored.map_or(0, |element| VarintReader(element.name()).number());
    let is_quiet = key.now().0.saturating_sub(last_gap_ms) > QUIET_PERIOD_MS;
    let (mut ranges, count_max) = (gaps(key, rank), if is_quiet { OLD_GAPS_MAX } else { GAPS_MAX });
    // Entries of this rank that the stream already contains are not late, so the gap starts after them.
    ranges.push((last_id_of_own_rank(key, previous_id), new_id));
    let (mut name, mut value) = (Vec::new(), Vec::new());
    varint::put(&mut name, key.now().0);
    varint::put(&mut value, key.actor());
    for &(gap_start, gap_end) in ranges.iter().skip(ranges.len().saturating_sub(count_max)) {
        put_id(&mut value, gap_start);
        put_id(&mut value, gap_end);
    }
    key.put_by_id(element_id, &name, &value);
}

/// The new [`StreamHeader::idle_range`](super::state::StreamHeader::idle_range) of this node's primary rank, if a long
/// run of entries follows `previous_id`. The arguments are those of [`record_gap`].
pub(super) fn idle_range(key: &KeyView, previous_id: Id, new_id: Id) -> Option<(Id, Id)> {
    let run_len = key.len(ElementKind::StreamEntry) - entry_count_up_to(key, previous_id);
    (run_len > SHORT_RUN_LEN_MAX).then(|| (last_id_of_own_rank(key, previous_id), new_id))
}

/// The ID of the last entry of this node's primary rank. That is `previous_id`, the ID in the rank's header, unless the
/// header is outdated. Searches only both ends of a long run, because the header lags by a few writes at most.
fn last_id_of_own_rank(key: &KeyView, previous_id: Id) -> Id {
    let (start, end) = (entry_count_up_to(key, previous_id), key.len(ElementKind::StreamEntry));
    let head_end = end.min(start + SHORT_RUN_LEN_MAX / 2);
    let tail_start = head_end.max(end.saturating_sub(SHORT_RUN_LEN_MAX / 2));
    let entries = [start..head_end, tail_start..end]
        .into_iter()
        .flat_map(|range| key.scan(ElementKind::StreamEntry, range));
    entries
        .filter(|entry| primary_rank_of(entry) == key.primary_rank())
        .last()
        .map_or(previous_id, |entry| id_of(&entry))
}

/// Removes the gaps of `rank`. `XSETID` calls this function because that command can lower the stream's last
/// ID. New entries could then get IDs within the old gaps, and be mistaken for late entries.
pub(super) fn clear(key: &mut KeyView, rank: u8) {
    key.remove_by_id(gaps_element_id(rank));
}

/// The IDs of the entries that have appeared in the gaps of `ranks`, in ascending order.
pub(super) fn late_entry_ids(key: &KeyView, ranks: impl Iterator<Item = u8>) -> Vec<Id> {
    let mut late_ids = Vec::new();
    for rank in ranks {
        for (gap_start, gap_end) in gaps(key, rank) {
            let entries = key
                .iter(ElementKind::StreamEntry, entry_count_up_to(key, gap_start))
                .take(SEARCHED_ENTRIES_MAX);
            let entries_in_gap = entries.take_while(|entry| id_of(entry) < gap_end);
            late_ids.extend(entries_in_gap.filter(|entry| primary_rank_of(entry) == rank).map(id_of));
        }
    }
    late_ids.sort_unstable();
    late_ids.dedup();
    late_ids
}
