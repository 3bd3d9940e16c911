//! Gaps: the ID ranges in which a stream entry may appear late.
//!
//! An `XADD` with an unknown outcome may be stored on only one replica, and reach the others after later
//! entries. If those were added under the same primary rank, that rank's head no longer reveals the entry,
//! and consumer groups would skip it forever. A primary changes its actor after such a command and at each
//! start. The first `XADD` of each actor therefore records the range that it skips, and consumer groups
//! search those ranges.

use gyre_storage::{Element, Kind, varint};

use super::entry::{id_of, rank_behind, writer};
use super::id::Id;
use super::state::{Reader, gaps_place, put_id};
use crate::Draft;

/// Number of most recent gaps kept per primary rank.
const GAPS_MAX: usize = 16;
/// A late entry closely follows the last entry of its rank, so only this many entries of a gap are searched.
const SEARCHED_MAX: usize = 16;

/// The gaps of `rank`, with exclusive bounds. In the stored value they follow the actor that added the rank's
/// last entry.
fn gaps(key: &Draft, rank: u8) -> Vec<(Id, Id)> {
    let mut from = Reader(key.at(gaps_place(rank)).map_or(&[], Element::value));
    from.number();
    std::iter::from_fn(|| (!from.0.is_empty()).then(|| (from.id(), from.id()))).collect()
}

/// Records a gap if the actor has changed. Called before adding the entry `id`; `last` is the last ID of its
/// rank.
pub(super) fn note_entry(key: &mut Draft, last: Id, id: Id) {
    let (rank, place) = (key.rank(), gaps_place(key.rank()));
    if key.at(place).is_some_and(|element| Reader(element.value()).number() == key.actor()) {
        return;
    }
    let mut ranges = gaps(key, rank);
    // An entry that is already present is not late.
    let present = key.iter(Kind::Entry, rank_behind(key, last)).filter(|entry| writer(entry) == rank);
    ranges.push((present.last().map_or(last, id_of), id));
    let mut value = Vec::new();
    varint::put(&mut value, key.actor());
    for &(after, before) in ranges.iter().skip(ranges.len().saturating_sub(GAPS_MAX)) {
        put_id(&mut value, after);
        put_id(&mut value, before);
    }
    key.put_at(place, b"", &value);
}

/// Removes the gaps of `rank`, because its IDs may be reused.
pub(super) fn clear(key: &mut Draft, rank: u8) {
    key.remove_at(gaps_place(rank));
}

/// The IDs of the entries that have appeared in the gaps of `ranks`, in ascending order.
pub(super) fn late_entries(key: &Draft, ranks: impl Iterator<Item = u8>) -> Vec<Id> {
    let mut late = Vec::new();
    for rank in ranks {
        for (after, before) in gaps(key, rank) {
            let entries = key.iter(Kind::Entry, rank_behind(key, after)).take(SEARCHED_MAX);
            let within = entries.take_while(|entry| id_of(entry) < before);
            late.extend(within.filter(|entry| writer(entry) == rank).map(id_of));
        }
    }
    late.sort_unstable();
    late.dedup();
    late
}
