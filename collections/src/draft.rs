//! The write set of one key: a command's view of the key, including its own uncommitted changes.

mod overlay;

use std::collections::BTreeMap;

use gyre_storage::hyperloglog::HyperLogLog;
use gyre_storage::{
    Clearing, Element, Elements, Hlc, Kind, LIST_MIDDLE, NOBODY, Patch, Place, Record, UnixMillis, Version,
    outer,
};

use crate::{Refusal, score};
use overlay::Overlay;

/// The version of uncommitted changes. It is newer than any stored version, so a command reads its own
/// writes.
const OWN: Version = Version { hlc: Hlc(u64::MAX), node: u64::MAX };

/// Bit shift of the time in a list element ID, which gives each millisecond 2^16 IDs.
const PLACES_A_MS: u32 = 16;
/// Minimum gap between two list element IDs for inserting between them. In a smaller gap, two nodes might
/// choose the same ID.
const ROOM_MIN: u128 = 1 << 32;
/// Number of elements fetched at a time when iterating backward.
const BLOCK: usize = 64;
/// Number of random picks that may hit removed elements before falling back to merging the overlay.
const TRIES: usize = 8;

/// An end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    Left,
    Right,
}

impl End {
    /// The element ID that is farther toward this end.
    fn outer(self, one: u64, other: u64) -> u64 {
        if self == End::Right { one.max(other) } else { one.min(other) }
    }
}

/// The bit position of the primary rank in an actor ID.
const ACTOR_RANK_SHIFT: u32 = 60;

/// The actor ID of the writer `writer_id` when it acts as a key's primary. `primary_rank` is its position
/// in the key's preference list (0 for the first replica). Two nodes that act as the primary concurrently
/// have different ranks.
pub fn actor(name: u64, rank: usize) -> u64 {
    let rank = u64::try_from(rank).unwrap_or(u64::MAX).min(NOBODY.into());
    name << (u64::BITS - ACTOR_RANK_SHIFT) >> (u64::BITS - ACTOR_RANK_SHIFT) | rank << ACTOR_RANK_SHIFT
}

/// The environment of a command: its inputs other than the key and the arguments.
#[derive(Clone, Copy, Debug)]
pub struct Surroundings {
    pub now: UnixMillis,
    /// The writer's ID, from [`actor`]. It gives distinct element IDs to what two nodes add to a list or
    /// stream concurrently.
    pub actor: u64,
    /// The seed of the command's random numbers.
    pub random: u64,
}

/// One key, and a command's uncommitted changes to it.
#[derive(Clone, Debug)]
pub struct Draft {
    elements: Overlay,
    /// The key's record, if it holds a string.
    string: Option<Record>,
    around: Surroundings,
    /// The expiry before any change.
    expiry: Option<UnixMillis>,
    /// The new expiry, if it was changed.
    deadline: Option<Option<UnixMillis>>,
}

impl Draft {
    /// Creates an empty write set for a key that holds `string` or `elements`.
    pub fn new(elements: Elements, string: Option<Record>, around: Surroundings) -> Draft {
        let (expiry, elements) = (elements.expiry(), Overlay::new(elements));
        Draft { elements, string, around, expiry, deadline: None }
    }

    /// Converts the changes to an element patch, which is empty if nothing changed.
    pub fn into_patch(self) -> Patch {
        let (mut patch, mut floors) = (Patch::default(), BTreeMap::new());
        let clearings = self.clearings();
        for (place, element) in self.elements.changed() {
            // Only the writer that pushed an element may remove it with a trim watermark instead of a
            // tombstone.
            let is_own = place.kind == Kind::List && place.halves().1 == self.around.actor;
            if let Some(element) = element {
                patch.put(place, element.name(), element.value());
            } else if clearings.iter().any(|clearing| clearing.covers(place)) {
                // Covered by a stream trim watermark, which is added below.
            } else if is_own && let Some((floor, reach)) = self.elements.floor_above(place) {
                floors.entry(floor).and_modify(|known| *known = outer(*known, reach)).or_insert(reach);
            } else {
                patch.delete(place);
            }
        }
        floors.into_iter().for_each(|(floor, reach)| patch.raise_floor(floor, reach));
        if let Some(at) = self.deadline {
            patch.expire(at);
        }
        clearings.iter().for_each(|clearing| patch.clear(clearing));
        patch
    }

    /// The trim watermarks that can replace a stream's tombstones, if this command removed anything from it.
    fn clearings(&self) -> Vec<Clearing> {
        let is_less = |kind: &Kind| {
            let mut changed = self.elements.changed();
            changed.any(|(place, element)| place.kind == *kind && element.is_none())
        };
        let kinds = [Kind::Entry, Kind::Stream].into_iter().filter(is_less);
        kinds.filter_map(|kind| self.elements.all().clearing(kind, self.rank())).collect()
    }

    /// The actor that makes the changes.
    pub(crate) fn actor(&self) -> u64 {
        self.around.actor
    }

    /// The primary rank of the node that runs the command. See [`actor`].
    pub fn rank(&self) -> u8 {
        u8::try_from(self.around.actor >> ACTOR_RANK_SHIFT).unwrap_or(NOBODY)
    }

    /// Whether the key has no elements.
    pub fn is_empty(&self) -> bool {
        self.elements.kind().is_none()
    }

    /// Whether the key holds a string.
    pub fn is_string(&self) -> bool {
        // An earlier command in the same write set may have created a HyperLogLog.
        self.string.is_some() || self.elements.len(Kind::Sketch) > 0
    }

    /// Whether the key does not exist.
    pub fn is_absent(&self) -> bool {
        !self.is_string() && self.is_empty()
    }

    /// Sets the key's expiry, or removes it with `None`.
    pub fn expire(&mut self, at: Option<UnixMillis>) {
        self.deadline = Some(at);
    }

    /// Finishes a command. A key without elements no longer exists, so its expiry is cleared and does not
    /// apply to later writes.
    pub fn settle(&mut self) {
        if self.is_absent() && self.deadline.unwrap_or(self.expiry).is_some() {
            self.deadline = Some(None);
        }
    }

    /// The command's current time.
    pub fn now(&self) -> UnixMillis {
        self.around.now
    }

    /// The next pseudorandom number below `bound`, which must not be 0.
    pub fn random_below(&mut self, bound: usize) -> usize {
        // Steele, Lea, Flood 2014 (SplitMix64).
        self.around.random = self.around.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.around.random;
        bits = (bits ^ bits >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ bits >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        let bits = u128::from(bits ^ bits >> 31);
        usize::try_from((bits * bound as u128) >> 64).unwrap_or_default()
    }

    /// Fails with `WRONGTYPE` unless the key is of `kind` or does not exist.
    pub fn require(&self, kind: Kind) -> Result<(), Refusal> {
        let is_other = self.is_string() || self.elements.kind().is_some_and(|present| present != kind);
        if is_other { Err(Refusal::WRONG_TYPE) } else { Ok(()) }
    }

    /// The key's HyperLogLog, or `None` if the key does not exist.
    ///
    /// # Errors
    /// The key holds something other than a valid HyperLogLog.
    pub fn sketch(&self) -> Result<Option<HyperLogLog>, Refusal> {
        if !self.is_empty() {
            return Err(Refusal::WRONG_TYPE);
        }
        let string = self.string.as_ref().and_then(|record| record.view(self.now())?.text());
        let own =
            self.at(Place::sketch(self.around.actor)).and_then(|own| HyperLogLog::read(own.value()).ok());
        let mut all = string.map(|string| HyperLogLog::read(&string)).transpose()?;
        match (&mut all, own) {
            (Some(all), Some(own)) => {
                all.merge(&own);
            }
            (None, own) => all = own,
            _ => {}
        }
        Ok(all)
    }

    /// Updates the key's HyperLogLog with `add`, which returns whether it changed a sketch. Returns whether
    /// the HyperLogLog was changed or created.
    pub fn add_to_sketch(&mut self, add: impl Fn(&mut HyperLogLog) -> bool) -> Result<bool, Refusal> {
        let present = self.sketch()?;
        let is_there = present.is_some();
        let is_new = add(&mut present.unwrap_or_default()) || !is_there;
        if is_new {
            let place = Place::sketch(self.around.actor);
            let own = self.elements.get(place).and_then(|own| HyperLogLog::read(own.value()).ok());
            let was_there = own.is_some();
            let mut own = own.unwrap_or_default();
            add(&mut own);
            self.elements.put(place, Some(Element::new(place, OWN, b"", &own.into_string())), was_there);
        }
        Ok(is_new)
    }

    /// Whether the write set changes a HyperLogLog.
    pub fn has_changed_sketch(&self) -> bool {
        self.elements.changed().any(|(place, _)| place.kind == Kind::Sketch)
    }

    /// Number of elements of `kind`.
    pub fn len(&self, kind: Kind) -> usize {
        self.elements.len(kind)
    }

    /// Iterates over the elements from `index`: in list order for a list, and otherwise in an arbitrary
    /// but stable order.
    pub fn iter(&self, kind: Kind, rank: usize) -> impl Iterator<Item = &Element> + Clone {
        self.elements.all().iter(kind, rank)
    }

    /// Like [`KeyWriteSet::iter`], but from the last element to the first.
    pub fn iter_back(&self, kind: Kind) -> impl Iterator<Item = &Element> {
        let length = self.len(kind);
        (0..length.div_ceil(BLOCK)).rev().flat_map(move |block| {
            let elements: Vec<&Element> = self.iter(kind, block * BLOCK).take(BLOCK).collect();
            elements.into_iter().rev()
        })
    }

    /// The field or member named `name`.
    pub fn get(&self, kind: Kind, name: &[u8]) -> Option<&Element> {
        self.at(Place::named(kind, name))
    }

    /// The element with ID `id`.
    pub fn at(&self, place: Place) -> Option<&Element> {
        self.elements.get(place)
    }

    /// Number of elements before the ID `id`.
    pub fn rank_of(&self, place: Place) -> usize {
        self.elements.all().rank_of(place)
    }

    /// Sets a field's value, or adds a member (with an empty `value`). Returns whether it is new.
    pub fn put(&mut self, kind: Kind, name: &[u8], value: &[u8]) -> bool {
        let place = Place::named(kind, name);
        let was_there = self.elements.get(place).is_some();
        self.elements.put(place, Some(Element::new(place, OWN, name, value)), was_there);
        !was_there
    }

    /// Adds a member without a value, unless it exists. Returns whether it is new.
    pub fn add(&mut self, kind: Kind, name: &[u8]) -> bool {
        let place = Place::named(kind, name);
        let is_new = self.elements.get(place).is_none();
        if is_new {
            self.elements.put(place, Some(Element::new(place, OWN, name, b"")), false);
        }
        is_new
    }

    /// Sets the name and value of the element with ID `id`.
    pub fn put_at(&mut self, place: Place, name: &[u8], value: &[u8]) {
        let was_there = self.elements.get(place).is_some();
        self.elements.put(place, Some(Element::new(place, OWN, name, value)), was_there);
    }

    /// Removes the field or member named `name`. Returns whether it existed.
    pub fn remove(&mut self, kind: Kind, name: &[u8]) -> bool {
        self.remove_at(Place::named(kind, name))
    }

    /// Removes the element with ID `id`. Returns whether it existed.
    pub fn remove_at(&mut self, place: Place) -> bool {
        let was_there = self.elements.get(place).is_some();
        if was_there {
            self.elements.put(place, None, true);
        }
        was_there
    }

    /// Removes the elements with the IDs `ids`.
    pub fn remove_all(&mut self, places: impl IntoIterator<Item = Place>) {
        for place in places {
            self.remove_at(place);
        }
    }

    /// Removes and returns up to `count` elements from one end of a list or sorted set, outermost first. The
    /// left end of a sorted set has the lowest scores.
    pub fn pop(&mut self, kind: Kind, end: End, count: usize) -> Vec<Element> {
        let mut popped = Vec::new();
        while popped.len() < count
            && let Some(element) = self.elements.outermost(kind, end).cloned()
        {
            self.elements.put(element.place, None, true);
            popped.push(element);
        }
        popped
    }

    /// An element chosen uniformly at random.
    pub fn random(&mut self, kind: Kind) -> Option<Element> {
        let (length, former) = (self.len(kind), self.elements.former_len(kind));
        for _ in 0..if former == 0 { 0 } else { TRIES } {
            let rank = self.random_below(former);
            if let Some(element) = self.elements.former(kind, rank) {
                return Some(element.clone());
            }
        }
        let rank = (length > 0).then(|| self.random_below(length))?;
        self.elements.all().nth(kind, rank).cloned()
    }

    /// Removes all elements.
    pub fn clear(&mut self, kind: Kind) {
        let places: Vec<Place> = self.iter(kind, 0).map(|element| element.place).collect();
        places.into_iter().for_each(|place| self.elements.put(place, None, true));
    }

    /// The score of a member of a sorted set.
    pub fn score(&self, name: &[u8]) -> Option<f64> {
        self.get(Kind::SortedSet, name).map(Element::score)
    }

    /// Sets the score of a sorted set member. `score` must not be NaN. Returns whether the member is new.
    pub fn set_score(&mut self, name: &[u8], score: f64) -> bool {
        self.put(Kind::SortedSet, name, &score::value(score))
    }

    /// Iterates over a sorted set in order of score and name, from `index`.
    pub fn by_score(&self, rank: usize) -> impl Iterator<Item = &Element> + Clone {
        self.elements.all().by_score(rank)
    }

    /// The partition point of `is_before` in a sorted set: the number of leading members, in order of score
    /// and name, that satisfy it.
    pub fn score_rank(&self, is_before: impl Fn(f64, &[u8]) -> bool) -> usize {
        self.elements.all().score_rank(is_before)
    }

    /// Adds an element at one end of a list.
    pub fn push(&mut self, end: End, value: &[u8]) {
        let stamp = self.around.now.0 << PLACES_A_MS;
        let known = self.elements.reach(end, self.around.actor);
        let high = match end {
            End::Right => {
                LIST_MIDDLE.saturating_add(stamp).max(known.map_or(0, |last| last.saturating_add(1)))
            }
            End::Left => {
                LIST_MIDDLE.saturating_sub(stamp).min(known.map_or(u64::MAX, |first| first.saturating_sub(1)))
            }
        };
        let at = u128::from(high) << 64 | u128::from(self.around.actor);
        self.put_in_list(at, value);
    }

    /// Replaces the value at `index` in a list. Returns whether that index exists.
    pub fn set(&mut self, rank: usize, value: &[u8]) -> bool {
        let place = self.iter(Kind::List, rank).next().map(|element| element.place);
        if let Some(place) = place {
            self.put_in_list(place.at, value);
        }
        place.is_some()
    }

    /// Inserts an element before `index` in a list, or appends it if there is no such index.
    pub fn insert(&mut self, rank: usize, value: &[u8]) {
        let at = |rank: usize| self.iter(Kind::List, rank).next().map(|element| element.place.at);
        let (before, after) = (rank.checked_sub(1).and_then(at), at(rank));
        let (Some(before), Some(after)) = (before, after) else {
            return self.push(if rank == 0 { End::Left } else { End::Right }, value);
        };
        let room = after - before;
        if room < ROOM_MIN {
            self.space_out(rank);
            return self.insert(rank, value);
        }
        // Offset the midpoint by the actor ID, because another node may insert into the same gap
        // concurrently.
        let at = before + room / 2 + u128::from(self.around.actor) % (room / 4);
        self.put_in_list(at, value);
    }

    /// Relabels the list elements around `index` to widen the gaps between their IDs, using the smallest
    /// window that has enough space. A larger window requires larger gaps, which amortizes the cost of
    /// relabeling.
    fn space_out(&mut self, rank: usize) {
        let length = self.len(Kind::List);
        let mut width = 8;
        loop {
            let first = rank.saturating_sub(width);
            let moved: Vec<Element> = self.iter(Kind::List, first).take(width * 2).cloned().collect();
            let count = moved.len() as u128;
            let at = |rank: usize| self.iter(Kind::List, rank).next().map(|element| element.place.at);
            // The ID space beyond the ends of a list is effectively unlimited.
            let beyond = (count + 1) * count * ROOM_MIN * 4;
            let low = first.checked_sub(1).and_then(at);
            let low = low.or_else(|| at(0).map(|at| at.saturating_sub(beyond))).unwrap_or_default();
            let high = at(first + moved.len());
            let high =
                high.or_else(|| at(length - 1).map(|at| at.saturating_add(beyond))).unwrap_or(u128::MAX);
            let room = (high - low) / (count + 1);
            if room < count * ROOM_MIN * 2 && moved.len() < length {
                width *= 2;
                continue;
            }
            moved.iter().for_each(|element| self.elements.put(element.place, None, true));
            let mut at = low + u128::from(self.around.actor) % room.max(1);
            for element in &moved {
                at += room;
                self.put_in_list(at, element.value());
            }
            return;
        }
    }

    /// Sets the value of the list element with ID `position`.
    fn put_in_list(&mut self, at: u128, value: &[u8]) {
        self.put_at(Place { kind: Kind::List, at }, b"", value);
    }
}

#[cfg(test)]
mod tests;
