//! Trim watermarks: list elements that are popped in the order in which they were pushed need no tombstones.
//!
//! A list element's ID consists of a *position* (the upper 64 bits) and the actor that pushed it. Positions
//! grow outward from [`LIST_MIDDLE`], to the left and to the right. Once all elements that an actor pushed on
//! one side have been popped up to some position, the actor records that position in a single row, its *trim
//! watermark*. A replica that receives the row drops those elements. Only that actor may write the watermark,
//! because no other is guaranteed to know all elements that it pushed. A watermark never supersedes a row
//! with a newer version, regardless of its position.
//!
//! Streams also have trim watermarks: see [`Clearing`](super::StreamTrim).

use std::collections::BTreeMap;

use super::content::Content;
use super::sequence::Item;
use super::{Clearing, Element, Elements, Kind, Place};
use crate::version::Version;

/// The position that divides a list: elements pushed on the right have this position or a greater one, and
/// elements pushed on the left have a smaller one.
pub const LIST_MIDDLE: u64 = 1 << 63;

/// The row of a trim watermark.
#[derive(Clone, Debug)]
pub(super) struct Floor {
    pub(super) place: Place,
    pub(super) version: Version,
    /// For a list, the outermost covered position, u64 BE. For a stream, see
    /// [`Clearing::content`](super::StreamTrim).
    pub(super) content: Content,
}

impl Item for Floor {
    type Key = Place;

    fn key(&self) -> &Place {
        &self.place
    }
}

impl Floor {
    fn reach(&self) -> u64 {
        self.content.first_chunk().map_or(0, |reach| u64::from_be_bytes(*reach))
    }

    fn reaches(&self, place: Place) -> bool {
        if self.place.is_of_clearing() {
            return self.has_cleared(place);
        }
        let (high, _) = place.halves();
        if high >= LIST_MIDDLE { high <= self.reach() } else { high >= self.reach() }
    }
}

impl Place {
    /// The ID of the watermark row for the actor and the list side of the element `pushed`; `None` if that is
    /// not a list element.
    fn of_floor(pushed: Place) -> Option<Place> {
        let (high, actor) = pushed.halves();
        let side = 1 + u128::from(high >= LIST_MIDDLE);
        (pushed.kind == Kind::List).then_some(Place { kind: Kind::Head, at: side << 64 | u128::from(actor) })
    }
}

impl Elements {
    /// The watermark that can cover the list or stream element `pushed`, if one exists.
    fn floor_of(&self, pushed: Place) -> Option<&Floor> {
        if self.floors.len() == 0 {
            return None;
        }
        self.floors.get(&Place::of_floor(pushed).or_else(|| pushed.of_clearing())?)
    }

    /// Whether a trim watermark supersedes the row of `version` at `id`. `content` is `None` for a tombstone.
    pub(crate) fn is_taken(&self, place: Place, version: Version, content: Option<&[u8]>) -> bool {
        self.floor_of(place).is_some_and(|floor| {
            floor.version >= version
                && floor.reaches(place)
                && (place.kind != Kind::Entry || floor.has_observed(place, version, content))
        })
    }

    /// Whether a trim watermark covers `id`, regardless of versions.
    pub fn is_below_watermark(&self, place: Place) -> bool {
        self.floor_of(place).is_some_and(|floor| floor.reaches(place))
    }

    pub(super) fn put_floor(&mut self, place: Place, version: Version, content: Option<&[u8]>) -> bool {
        let Some(content) = content.filter(|content| is_floor(place, content)) else { return false };
        let floor = Floor { place, version, content: Content::from(content) };
        let known = self.floors.get(&place).cloned();
        if known.as_ref().is_some_and(|known| known.version >= version) {
            return false;
        }
        self.floors.put(floor.clone());
        self.note(version);
        if place.is_of_clearing() {
            self.drop_cleared(&floor);
        } else {
            self.drop_taken(&floor, known.as_ref());
        }
        true
    }

    /// Drops the list elements and tombstones that `watermark` supersedes. The tombstones below the
    /// `previous` watermark were already dropped.
    fn drop_taken(&mut self, floor: &Floor, before: Option<&Floor>) {
        let at = |high: u64, low: u64| u128::from(high) << 64 | u128::from(low);
        let place = |at| Place { kind: Kind::List, at };
        let (reach, is_right) = (floor.reach(), floor.place.halves().0 == 2);
        let range = |from: u64| match is_right {
            true => (place(at(from.max(LIST_MIDDLE), 0)), place(at(reach, u64::MAX))),
            false => (place(at(reach, 0)), place(at(from.min(LIST_MIDDLE - 1), u64::MAX))),
        };
        let middle = if is_right { LIST_MIDDLE } else { LIST_MIDDLE - 1 };
        let (first, last) = range(middle);
        let living =
            self.living.iter_from(self.living.rank(&first)).take_while(|element| element.place <= last);
        let taken =
            living.filter(|element| self.is_taken(element.place, element.version, Some(&element.content)));
        let taken: Vec<Place> = taken.map(|element| element.place).collect();
        taken.into_iter().for_each(|place| self.forget(place));
        let (first, last) = range(before.map_or(middle, Floor::reach));
        let dead = self.dead.iter_from(self.dead.rank(&first)).take_while(|(place, _)| *place <= last);
        let taken = dead.filter(|(place, version)| self.is_taken(*place, *version, None));
        let taken: Vec<Place> = taken.map(|(place, _)| *place).collect();
        taken.into_iter().for_each(|place| self.exhume(place));
    }

    /// The state of one side of the list after applying `changed`, in which `None` is a deletion.
    pub fn side(&self, is_right: bool, changed: &BTreeMap<Place, Option<Element>>) -> Side {
        let middle = self.living.rank(&Place { kind: Kind::List, at: u128::from(LIST_MIDDLE) << 64 });
        let outwards = (0..).map_while(|passed| {
            self.living.nth(if is_right { middle + passed } else { middle.checked_sub(passed + 1)? })
        });
        let mut outwards = outwards.map(|element| element.place).take_while(|place| place.kind == Kind::List);
        let left = outwards.find(|place| !matches!(changed.get(place), Some(None)));
        let is_beside =
            |place: &Place| place.kind == Kind::List && (place.halves().0 >= LIST_MIDDLE) == is_right;
        let at = |is_there: bool| {
            let changed = changed.iter().filter(move |(_, element)| element.is_some() == is_there);
            changed.map(|(place, _)| *place).filter(is_beside).map(|place| place.halves().0)
        };
        let nearest = left.map(|place| place.halves().0).into_iter().chain(at(true)).reduce(inner);
        // If the side has no live element, a watermark may cover all its tombstones.
        let dead = self.outermost_dead(is_right).into_iter().chain(at(false)).reduce(outer);
        Side { nearest, dead: dead.filter(|_| nearest.is_none()) }
    }

    /// The watermark that deletes the element `popped` from `list_side`: the ID of its row, and the position up to
    /// which it trims. Returns `None` if the watermark would pass a live element, in which case the deletion
    /// needs a tombstone.
    pub fn floor_above(&self, taken: Place, side: Side) -> Option<(Place, u64)> {
        let place = Place::of_floor(taken)?;
        let known = self.floor_of(taken).map(Floor::reach);
        let reach = side.dead.into_iter().chain(known).fold(taken.halves().0, outer);
        let is_below = |nearest: u64| outer(nearest, reach) == reach;
        (!side.nearest.is_some_and(is_below)).then_some((place, reach))
    }

    /// The outermost position on one side of the list that is known to have been used: by a live element, a
    /// tombstone, or the watermark of `actor`. The next push must go further out, so that a replica that has
    /// missed a pop cannot confuse the new element with the popped one.
    pub fn outermost(&self, is_right: bool, actor: u64) -> Option<u64> {
        let end = Place { kind: Kind::List, at: if is_right { u128::MAX } else { 0 } };
        let rank = self.living.rank(&end);
        let living = self.living.nth(if is_right { rank.wrapping_sub(1) } else { rank });
        let living = living.filter(|element| element.place.kind == Kind::List);
        let middle = if is_right { LIST_MIDDLE } else { LIST_MIDDLE - 1 };
        let own = Place { kind: Kind::List, at: u128::from(middle) << 64 | u128::from(actor) };
        let known = [
            living.map(|element| element.place.halves().0),
            self.outermost_dead(is_right),
            self.floor_of(own).map(Floor::reach),
        ];
        known
            .into_iter()
            .flatten()
            .reduce(|one, other| if is_right { one.max(other) } else { one.min(other) })
    }

    /// The position of the outermost tombstone on one side of the list.
    fn outermost_dead(&self, is_right: bool) -> Option<u64> {
        let rank = self.dead.rank(&Place { kind: Kind::List, at: if is_right { u128::MAX } else { 0 } });
        let dead = self.dead.nth(if is_right { rank.checked_sub(1)? } else { rank });
        let high = dead.filter(|(place, _)| place.kind == Kind::List)?.0.halves().0;
        Some(high).filter(|high| (*high >= LIST_MIDDLE) == is_right)
    }
}

/// Whether `content` is valid for the watermark row `id`.
pub(super) fn is_floor(place: Place, content: &[u8]) -> bool {
    if place.is_of_clearing() { Clearing::is_content(content) } else { content.len() == 8 }
}

/// The positions on one side of a list that limit how far a trim watermark can advance.
#[derive(Clone, Copy, Debug)]
pub struct Side {
    /// The position of the innermost live element.
    nearest: Option<u64>,
    /// The position of the outermost deleted element, if the side has no live element.
    dead: Option<u64>,
}

/// Of two positions on the same side of a list, the one closer to the middle.
fn inner(one: u64, other: u64) -> u64 {
    if outer(one, other) == one { other } else { one }
}

/// Of two positions on the same side of a list, the one further from the middle.
pub fn outer(one: u64, other: u64) -> u64 {
    if one >= LIST_MIDDLE { one.max(other) } else { one.min(other) }
}
