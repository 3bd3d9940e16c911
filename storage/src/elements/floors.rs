//! What leaves a list in the order it came leaves no tombstones.
//!
//! A process that has pushed elements at one side of a list, and has seen all of them taken up to some place, says just that: its *floor* is
//! there. Whoever still has one of them drops it. Nobody else may say so, since nobody else knows all that this process has pushed. Rows that
//! are newer than the floor count, wherever they are.
//!
//! Streams have floors, too: [`Clearing`](super::Clearing) says when they are raised.

use std::collections::BTreeMap;

use super::content::Content;
use super::sequence::Item;
use super::{Clearing, Element, Elements, Kind, Place};
use crate::version::Version;

/// What is pushed on the right of a list comes after this place, by the upper half of places, and what is pushed on the left before. The lower
/// half is the actor that has pushed it.
pub const LIST_MIDDLE: u64 = 1 << 63;

/// A floor: as its row has it.
#[derive(Clone, Debug)]
pub(super) struct Floor {
    pub(super) place: Place,
    pub(super) version: Version,
    /// In lists the upper half of the outermost place below it, u64 BE. In streams see [`Clearing::content`](super::Clearing).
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
    /// The place of the floor for what is pushed by the actor of `pushed`, at its side of the list. `None` if that is of no list.
    fn of_floor(pushed: Place) -> Option<Place> {
        let (high, actor) = pushed.halves();
        let side = 1 + u128::from(high >= LIST_MIDDLE);
        (pushed.kind == Kind::List).then_some(Place { kind: Kind::Head, at: side << 64 | u128::from(actor) })
    }
}

impl Elements {
    /// The floor for what the actor of `pushed` pushes at its side, or for what is in the same part of its stream, if there is one.
    fn floor_of(&self, pushed: Place) -> Option<&Floor> {
        if self.floors.len() == 0 {
            return None;
        }
        self.floors.get(&Place::of_floor(pushed).or_else(|| pushed.of_clearing())?)
    }

    /// Whether a trim watermark supersedes the row of `version` at `place`. `content` is `None` for a tombstone.
    pub(crate) fn is_taken(&self, place: Place, version: Version, content: Option<&[u8]>) -> bool {
        self.floor_of(place).is_some_and(|floor| {
            floor.version >= version
                && floor.reaches(place)
                && (place.kind != Kind::Entry || floor.has_observed(place, version, content))
        })
    }

    /// Whether a trim watermark reaches `place`.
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

    /// Drops what is below `floor`. `before` has dropped the tombstones below itself.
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

    /// What is left at a side of the list once what is at the `changed` places is there, or is not.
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
        // Where nothing lives all tombstones may go.
        let dead = self.outermost_dead(is_right).into_iter().chain(at(false)).reduce(outer);
        Side { nearest, dead: dead.filter(|_| nearest.is_none()) }
    }

    /// The floor that says that `taken`, which lives no more, was taken from this side of the list: its place, and how far it reaches. `None`
    /// if something that lives was pushed before it at its side, so that it needs a tombstone.
    pub fn floor_above(&self, taken: Place, side: Side) -> Option<(Place, u64)> {
        let place = Place::of_floor(taken)?;
        let known = self.floor_of(taken).map(Floor::reach);
        let reach = side.dead.into_iter().chain(known).fold(taken.halves().0, outer);
        let is_below = |nearest: u64| outer(nearest, reach) == reach;
        (!side.nearest.is_some_and(is_below)).then_some((place, reach))
    }

    /// The upper half of the outermost place at a side of the list where something was that `actor` knows of: an element, a deletion, or its
    /// own floor. What is pushed next comes further out: whoever has not heard that an element was taken must not take the next for it.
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

    /// The upper half of the outermost place at a side of the list that has a tombstone.
    fn outermost_dead(&self, is_right: bool) -> Option<u64> {
        let rank = self.dead.rank(&Place { kind: Kind::List, at: if is_right { u128::MAX } else { 0 } });
        let dead = self.dead.nth(if is_right { rank.checked_sub(1)? } else { rank });
        let high = dead.filter(|(place, _)| place.kind == Kind::List)?.0.halves().0;
        Some(high).filter(|high| (*high >= LIST_MIDDLE) == is_right)
    }
}

/// Whether a row at `place`, which concerns all elements, may have this content.
pub(super) fn is_floor(place: Place, content: &[u8]) -> bool {
    if place.is_of_clearing() { Clearing::is_content(content) } else { content.len() == 8 }
}

/// A side of a list, by the upper halves of places.
#[derive(Clone, Copy, Debug)]
pub struct Side {
    /// The innermost place where something lives.
    nearest: Option<u64>,
    /// The outermost place where something was, if nothing lives.
    dead: Option<u64>,
}

/// Which of two places at one side of a list is further in.
fn inner(one: u64, other: u64) -> u64 {
    if outer(one, other) == one { other } else { one }
}

/// Which of two places at one side of a list is further out.
pub fn outer(one: u64, other: u64) -> u64 {
    if one >= LIST_MIDDLE { one.max(other) } else { one.min(other) }
}
