//! Gaps: the ranges of IDs in which an entry may appear late.
//!
//! An `XADD` that ended with an unknown outcome may be stored on one replica only, and reach the others after later entries. If those
//! were added under the same rank, its head no longer shows it, and consumer groups would pass it over for good. A primary changes its
//! actor after such a command and at each start. So the first `XADD` of an actor records the range that it skips, and groups look there.

use gyre_storage::{Element, Kind, varint};

use super::entry::{id_of, rank_behind, writer};
use super::id::Id;
use super::state::{Reader, gaps_place, put_id};
use crate::Draft;

/// The newest gaps that are kept of each rank.
const GAPS_MAX: usize = 16;
/// A late entry follows the last one of its rank closely, so only this many entries of a gap are searched.
const SEARCHED_MAX: usize = 16;

/// The gaps of `rank`; both ends are exclusive. They are stored behind the actor that has added the rank's last entry.
fn gaps(key: &Draft, rank: u8) -> Vec<(Id, Id)> {
    let mut from = Reader(key.at(gaps_place(rank)).map_or(&[], Element::value));
    from.number();
    std::iter::from_fn(|| (!from.0.is_empty()).then(|| (from.id(), from.id()))).collect()
}

/// Entry `id` is about to be added, behind `last`, the last one of its rank.
pub(super) fn note_entry(key: &mut Draft, last: Id, id: Id) {
    let (rank, place) = (key.rank(), gaps_place(key.rank()));
    if key.at(place).is_some_and(|element| Reader(element.value()).number() == key.actor()) {
        return;
    }
    let mut ranges = gaps(key, rank);
    // An entry that is here already is not late.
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

/// IDs of `rank` may be used again.
pub(super) fn clear(key: &mut Draft, rank: u8) {
    key.remove_at(gaps_place(rank));
}

/// The IDs of the entries that have appeared in the gaps of `ranks`, ascending.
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
