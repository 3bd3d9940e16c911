//! Stream entries, stored as elements. An element's value holds the entry's fields and values, each prefixed
//! with its length (varint). Its name is the rank of the primary that added it, or empty for rank 0;
//! [`super::state::Group::cursors`] depends on that rank.

use gyre_storage::{Element, Kind, Place, varint};

use super::id::Id;
use crate::{Answer, Draft};

pub(super) fn place(id: Id) -> Place {
    Place { kind: Kind::Entry, at: id.0 }
}

pub(super) fn id_of(entry: &Element) -> Id {
    Id(entry.place.at)
}

/// The rank of the primary that added the entry.
pub(super) fn writer(entry: &Element) -> u8 {
    entry.name().first().copied().unwrap_or(0)
}

/// Stores an entry with these fields and values.
pub(super) fn add(key: &mut Draft, id: Id, words: &[&[u8]]) {
    let mut value = Vec::with_capacity(words.iter().map(|word| word.len() + 2).sum());
    for word in words {
        varint::put(&mut value, word.len() as u64);
        value.extend_from_slice(word);
    }
    let rank = key.rank();
    key.put_at(place(id), if rank == 0 { &[] } else { std::slice::from_ref(&rank) }, &value);
}

/// The entry's fields and values, alternating.
pub(super) fn words(entry: &Element) -> impl Iterator<Item = &[u8]> {
    let mut rest = entry.value();
    std::iter::from_fn(move || {
        let (length, after) = varint::take(rest)?;
        let (word, after) = after.split_at_checked(usize::try_from(length).ok()?)?;
        rest = after;
        Some(word)
    })
}

/// The entry's fields and values, as a reply.
pub(super) fn fields(entry: &Element) -> Answer {
    Answer::Array(words(entry).map(Answer::bytes).collect())
}

/// The entry's ID with its fields and values, as a reply.
pub(super) fn told(entry: &Element) -> Answer {
    Answer::Array(vec![Answer::Bytes(id_of(entry).text()), fields(entry)])
}

/// The number of entries before `id`.
pub(super) fn rank_of(key: &Draft, id: Id) -> usize {
    key.rank_of(place(id))
}

/// The number of entries up to and including `id`.
pub(super) fn rank_behind(key: &Draft, id: Id) -> usize {
    id.next().map_or(key.len(Kind::Entry), |next| rank_of(key, next))
}

pub(super) fn first(key: &Draft) -> Option<Id> {
    key.iter(Kind::Entry, 0).next().map(id_of)
}

pub(super) fn last(key: &Draft) -> Option<Id> {
    let last = key.len(Kind::Entry).checked_sub(1)?;
    key.iter(Kind::Entry, last).next().map(id_of)
}
