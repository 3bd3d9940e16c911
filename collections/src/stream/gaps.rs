//! Gaps: the ID ranges in which a stream entry may appear late.
//!
//! An `XADD` with an unknown outcome may be stored on only one replica, and reach the others after later
//! entries. Consumer groups track their progress per primary rank (the writer's position in the preference
//! list). If the later entries were added under the same rank, the groups would therefore skip the late entry
//! forever. A primary takes a new actor ID after such a command and on each restart. The first `XADD` of each
//! actor records the range of IDs that it skips, and consumer groups search those ranges.

use gyre_storage::{Element, ElementKind, varint};

use super::entry::{count_through, id_of, writer_rank};
use super::id::Id;
use super::state::{Reader, gaps_element_id, put_id};
use crate::KeyWriteSet;

/// Number of most recent gaps kept per primary rank.
const GAPS_MAX: usize = 16;
/// A late entry closely follows the last entry of its rank, so only this many entries of a gap are searched.
const SEARCHED_ENTRIES_MAX: usize = 16;

/// The gaps of `rank`, with exclusive bounds. In the stored value they follow the actor that added the rank's
/// last entry.
fn gaps(key: &KeyWriteSet, rank: u8) -> Vec<(Id, Id)> {
    let mut reader = Reader(key.get_by_id(gaps_element_id(rank)).map_or(&[], Element::value));
    reader.number();
    std::iter::from_fn(|| (!reader.0.is_empty()).then(|| (reader.id(), reader.id()))).collect()
}

/// Records a gap if the actor has changed. Called before adding the entry `id`; `last` is the last ID of its
/// rank.
pub(super) fn record_gap(key: &mut KeyWriteSet, last: Id, id: Id) {
    let (rank, element_id) = (key.primary_rank(), gaps_element_id(key.primary_rank()));
    if key.get_by_id(element_id).is_some_and(|element| Reader(element.value()).number() == key.actor()) {
        return;
    }
    let mut ranges = gaps(key, rank);
    // An entry that is already present is not late.
    let present = key
        .iter(ElementKind::StreamEntry, count_through(key, last))
        .filter(|entry| writer_rank(entry) == rank);
    ranges.push((present.last().map_or(last, id_of), id));
    let mut value = Vec::new();
    varint::put(&mut value, key.actor());
    for &(after, before) in ranges.iter().skip(ranges.len().saturating_sub(GAPS_MAX)) {
        put_id(&mut value, after);
        put_id(&mut value, before);
    }
    key.put_by_id(element_id, b"", &value);
}

/// Removes the gaps of `rank`, because its IDs may be reused.
pub(super) fn clear(key: &mut KeyWriteSet, rank: u8) {
    key.remove_by_id(gaps_element_id(rank));
}

/// The IDs of the entries that have appeared in the gaps of `ranks`, in ascending order.
pub(super) fn late_entries(key: &KeyWriteSet, ranks: impl Iterator<Item = u8>) -> Vec<Id> {
    let mut late = Vec::new();
    for rank in ranks {
        for (after, before) in gaps(key, rank) {
            let entries =
                key.iter(ElementKind::StreamEntry, count_through(key, after)).take(SEARCHED_ENTRIES_MAX);
            let within = entries.take_while(|entry| id_of(entry) < before);
            late.extend(within.filter(|entry| writer_rank(entry) == rank).map(id_of));
        }
    }
    late.sort_unstable();
    late.dedup();
    late
}
