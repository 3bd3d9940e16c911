//! The elements of a collection: of a hash, a set, a sorted set, a list or a stream.
//!
//! An element is to its key what a key is to its database: it has a [place](Place) there, and the newest row of a place counts. So what
//! two sides of a partition have done to different elements survives. A row that is no newer than the key's register is void, so DEL and
//! SET are one row, however many elements there were.
//!
//! Deleted elements leave a tombstone, which only keeps older rows out: what clients see and counts are of the living alone, and so are digests
//! as long as any lives.

mod chunks;
mod clearing;
mod content;
mod element;
mod floors;
mod outline;
mod patch;
mod sequence;

use std::borrow::Cow;
use std::sync::OnceLock;

use crate::record::mix;
use crate::row::{Cell, Row};
use crate::version::{Hlc, UnixMillis, Version};

pub use chunks::{CHUNK_BYTES, Text};
pub use clearing::{Clearing, NOBODY, Observed, RANK_SHIFT, Writer};
use element::Scored;
pub use element::{Element, score_key};
use floors::Floor;
pub use floors::{LIST_MIDDLE, Side, outer};
pub(crate) use outline::Outlining;
pub use outline::{OUTLINE_MAX, Outline, Unlike};
pub(crate) use patch::take_content;
pub use patch::{Patch, PatchedElement};
use sequence::{Key, Sequence};

/// What kind of collection an element belongs to. If a key has elements of several kinds, which only happens when two sides of a partition
/// have made different things of it, the first is what it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Kind {
    /// What concerns the collection as a whole: at place 0 when it expires, at others [floors].
    Head = 0,
    Hash = 1,
    Set = 2,
    SortedSet = 3,
    List = 4,
    /// A part of a long string, which is no collection.
    Chunk = 5,
    /// What one process has added to a [HyperLogLog](crate::hyperloglog), which is a string.
    Sketch = 6,
    /// What a stream has beside its entries: how far it goes, its groups, their consumers, and what was delivered and not acknowledged. A stream
    /// without entries still has the first of these.
    Stream = 7,
    /// An entry of a stream.
    Entry = 8,
}

impl Kind {
    pub const COUNT: usize = 9;
    pub(crate) const ALL: [Kind; Kind::COUNT] = [
        Kind::Head,
        Kind::Hash,
        Kind::Set,
        Kind::SortedSet,
        Kind::List,
        Kind::Chunk,
        Kind::Sketch,
        Kind::Stream,
        Kind::Entry,
    ];

    /// Those that keys have as their type.
    pub const TYPES: [Kind; 5] = [Kind::Hash, Kind::Set, Kind::SortedSet, Kind::List, Kind::Stream];

    /// The bit that stands for it in one byte. Entries share that of their stream: who lacks the one lacks the other.
    pub(crate) fn bit(self) -> u8 {
        1 << (self as u8).min(Kind::Stream as u8)
    }

    /// The kind of a code in rows and messages.
    pub fn of_code(code: u8) -> Option<Kind> {
        Kind::ALL.get(usize::from(code)).copied()
    }
}

/// Where an element is: for hashes, sets and sorted sets by the hash of its name, in lists by when it was pushed, in streams by its ID.
// Packed, as its alignment would cost an element 16 bytes.
#[repr(Rust, packed(8))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place {
    pub kind: Kind,
    pub at: u128,
}

impl Place {
    /// The place that says when a collection expires.
    pub const DEADLINE: Place = Place { kind: Kind::Head, at: 0 };

    /// No place comes before this one.
    pub const FIRST: Place = Place::DEADLINE;

    /// Where the element called `name` is. The hash is cryptographic, so nobody can make two names that share a place.
    pub fn named(kind: Kind, name: &[u8]) -> Place {
        let hash = blake3::hash(name);
        let (head, _) = hash.as_bytes().split_first_chunk::<16>().unwrap_or((&[0; 16], &[]));
        Place { kind, at: u128::from_be_bytes(*head) }
    }

    /// Appends the place's bytes, which sort as places do.
    pub fn put(self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        out.extend_from_slice(&self.at.to_be_bytes());
    }

    /// The places that `bytes` are, one after the other; those that are none are left out.
    pub fn all_of(bytes: &[u8]) -> impl Iterator<Item = Place> {
        let place = |bytes: &[u8; PLACE_BYTES]| {
            let (&kind, at) = bytes.split_first()?;
            Some(Place { kind: Kind::of_code(kind)?, at: u128::from_be_bytes(*at.first_chunk()?) })
        };
        bytes.as_chunks().0.iter().filter_map(place)
    }

    /// The upper half of the place, by which a list is ordered, and the lower.
    pub fn halves(self) -> (u64, u64) {
        let halves = self.at.to_be_bytes();
        let half =
            |bytes: Option<&[u8]>| bytes.and_then(|half| half.try_into().ok()).map_or(0, u64::from_be_bytes);
        (half(halves.get(..8)), half(halves.get(8..)))
    }
}

/// Bytes of a [place](Place::put).
const PLACE_BYTES: usize = 17;

/// When a collection expires.
#[derive(Clone, Copy, Debug)]
struct Deadline {
    at: UnixMillis,
    /// As its row has it.
    content: [u8; 8],
}

/// All elements of a key. Cheap to copy.
#[derive(Clone, Debug, Default)]
pub struct Elements {
    /// By place.
    living: Sequence<Element>,
    /// Places where the newest row is a deletion.
    dead: Sequence<(Place, Version)>,
    /// Once there are many, or somebody has wanted that order.
    by_score: OnceLock<Sequence<Scored>>,
    /// They are being loaded, and put in order at the end.
    is_order_put_off: bool,
    /// How many live, by kind.
    counts: [usize; Kind::COUNT],
    /// By place.
    floors: Sequence<Floor>,
    deadline: Option<(Version, Option<Deadline>)>,
    /// The sum of the hashes of the living.
    sum: u64,
    newest: Version,
    /// No row is older.
    oldest: Version,
    /// What is no newer is void.
    base: Version,
    bytes: usize,
    /// If these are only an [excerpt](Elements::excerpt): a bit for each kind of which there are more.
    others: u8,
}

/// The rows are the same.
impl PartialEq for Elements {
    fn eq(&self, other: &Elements) -> bool {
        let is_alike = (self.sum, self.newest, self.others) == (other.sum, other.newest, other.others);
        is_alike && self.rows().eq(other.rows())
    }
}

impl Eq for Elements {}

/// A sorted set of so many members is kept in order.
const ORDERED_FROM: usize = 1_024;

/// What an element takes in memory beside its bytes.
pub(crate) const ELEMENT_BYTES: usize = size_of::<Element>() + 24;

impl Elements {
    /// Takes in the row of `version` at `place`: `content` is the length of the name (varint), the name and the value; `None` a deletion.
    /// Answers whether that has changed anything.
    pub fn put(&mut self, place: Place, version: Version, content: Option<&[u8]>) -> bool {
        if version <= self.base {
            return false;
        }
        if place == Place::DEADLINE {
            return self.put_deadline(version, content);
        }
        if place.kind == Kind::Head {
            return self.put_floor(place, version, content);
        }
        let new = content.and_then(|content| Element::of_row(place, version, content));
        self.put_over(place, version, new, |known| known < version)
    }

    /// Takes in `row`, which is of one element or a patch.
    pub(crate) fn put_row(&mut self, row: &Row<'_>) {
        match (row.cell, row.body.bytes()) {
            (Cell::Element { place }, content) => drop(self.put(place, row.version, content)),
            (_, patch) => {
                let patch = patch.and_then(|patch| Patch::read(patch, row.version));
                for PatchedElement { place, version, content } in patch.unwrap_or_default() {
                    self.put(place, version, content);
                }
            }
        }
    }

    /// There is `element` at `place`, or nothing, whatever was there: a command changes a place twice under one version.
    pub fn force(&mut self, place: Place, version: Version, element: Option<&Element>) {
        self.put_over(place, version, element.cloned(), |_| true);
    }

    /// Takes in the newest row of `place` if `is_over` holds for the version that is there.
    fn put_over(
        &mut self,
        place: Place,
        version: Version,
        new: Option<Element>,
        is_over: impl Fn(Version) -> bool,
    ) -> bool {
        if self.is_taken(place, version, new.as_ref().map(|new| &new.content[..])) {
            return false;
        }
        let living = self.living.get(&place).map(|element| element.version);
        let buried = if living.is_none() { self.buried(place) } else { None };
        if !living.or(buried).is_none_or(is_over) {
            return false;
        }
        self.note(version);
        if buried.is_some() {
            self.exhume(place);
        }
        match new {
            Some(new) => self.remember(new),
            None => {
                if living.is_some() {
                    self.forget(place);
                }
                self.bury(place, version);
            }
        }
        true
    }

    fn put_deadline(&mut self, version: Version, content: Option<&[u8]>) -> bool {
        if self.deadline.is_some_and(|(known, _)| known >= version) {
            return false;
        }
        let deadline = |content: [u8; 8]| Deadline { at: UnixMillis(u64::from_be_bytes(content)), content };
        self.deadline = Some((version, content.and_then(|content| content.try_into().ok()).map(deadline)));
        self.note(version);
        true
    }

    fn note(&mut self, version: Version) {
        self.oldest = if self.is_empty() { version } else { self.oldest.min(version) };
        self.newest = self.newest.max(version);
    }

    /// The version of the tombstone at `place`.
    fn buried(&self, place: Place) -> Option<Version> {
        self.dead.get(&place).map(|(_, version)| *version)
    }

    fn bury(&mut self, place: Place, version: Version) {
        self.dead.put((place, version));
        self.bytes += ELEMENT_BYTES / 2;
    }

    /// Removes the tombstone that is at `place`.
    fn exhume(&mut self, place: Place) {
        self.dead.remove(&place);
        self.bytes -= ELEMENT_BYTES / 2;
    }

    /// There is `element`, in the place of another if there was one.
    fn remember(&mut self, element: Element) {
        let former = self.living.put(element.clone());
        if let Some(former) = former {
            self.forgotten(former);
        }
        self.tally(element.place, element.version, &element.content);
        if element.place.kind != Kind::SortedSet {
            return;
        }
        if let Some(by_score) = self.by_score.get_mut() {
            by_score.put(Scored(element));
        } else if !self.is_order_put_off && self.len(Kind::SortedSet) >= ORDERED_FROM {
            self.scored();
        }
    }

    /// What lives at `place` is gone.
    fn forget(&mut self, place: Place) {
        if let Some(former) = self.living.remove(&place) {
            self.forgotten(former);
        }
    }

    /// `former` is no longer among the living.
    fn forgotten(&mut self, former: Element) {
        if let Some(count) = self.counts.get_mut(former.place.kind as usize) {
            *count -= 1;
        }
        self.sum = self.sum.wrapping_sub(hash_of(former.place, former.version));
        self.bytes -= ELEMENT_BYTES + former.content.len();
        if former.place.kind == Kind::SortedSet
            && let Some(by_score) = self.by_score.get_mut()
        {
            by_score.remove(&Scored(former));
        }
    }

    /// Counts an element that is new.
    fn tally(&mut self, place: Place, version: Version, content: &[u8]) {
        if let Some(count) = self.counts.get_mut(place.kind as usize) {
            *count += 1;
        }
        self.sum = self.sum.wrapping_add(hash_of(place, version));
        self.bytes += ELEMENT_BYTES + content.len();
    }

    /// Takes the only row of `place` into lengths and digest, and keeps nothing of it: these are a [summary](crate::read::large::Large::summary).
    pub(crate) fn count(&mut self, place: Place, version: Version, content: Option<&[u8]>) {
        self.note(version);
        content.into_iter().for_each(|content| self.tally(place, version, content));
    }

    /// The same without all rows up to `base`. Mostly there are none.
    pub(crate) fn since(&self, base: Version) -> Cow<'_, Elements> {
        if base <= self.base || self.oldest > base {
            Cow::Borrowed(self)
        } else {
            Cow::Owned(self.above(base))
        }
    }

    /// The same without all rows up to `base`, also of those that are put there later.
    #[must_use]
    pub fn above(&self, base: Version) -> Elements {
        if base <= self.base || self.oldest > base {
            return Elements { base: base.max(self.base), ..self.clone() };
        }
        let mut above = Elements { base, others: self.others, ..Elements::default() };
        if self.newest <= base {
            return above;
        }
        above.living = self.living.iter_from(0).filter(|element| element.version > base).cloned().collect();
        for element in self.living.iter_from(0).filter(|element| element.version > base) {
            above.tally(element.place, element.version, &element.content);
        }
        above.dead = self.dead.iter_from(0).filter(|(_, version)| *version > base).copied().collect();
        above.bytes += above.dead.len() * (ELEMENT_BYTES / 2);
        above.floors = self.floors.iter_from(0).filter(|floor| floor.version > base).cloned().collect();
        above.deadline = self.deadline.filter(|(version, _)| *version > base);
        (above.oldest, above.newest) = (base, self.newest);
        above
    }

    /// Drops all rows up to `base`, and whatever of them is put there later.
    pub fn raise_base(&mut self, base: Version) {
        if base > self.base {
            *self = self.above(base);
        }
    }

    /// What there is at `places`, and of which kinds there are more.
    #[must_use]
    pub fn excerpt(&self, places: impl Iterator<Item = Place>) -> Elements {
        let (mut excerpt, mut counts) = (Elements { base: self.base, ..Elements::default() }, self.counts);
        for (place, version, content) in self.heads() {
            excerpt.put(place, version, content);
        }
        for place in places.chain([Place::REWRITTEN]) {
            match self.get(place) {
                Some(element) if excerpt.put(place, element.version, Some(&element.content)) => {
                    if let Some(count) = counts.get_mut(place.kind as usize) {
                        *count -= 1;
                    }
                }
                Some(_) => {}
                None => {
                    if let Some(version) = self.buried(place) {
                        excerpt.put(place, version, None);
                    }
                }
            }
        }
        let kinds = Kind::ALL.into_iter().zip(counts).filter(|(_, count)| *count > 0);
        let kinds = kinds.fold(0, |kinds, (kind, _)| kinds | kind.bit());
        excerpt.see_others(self.others | kinds);
        excerpt
    }

    /// There are more than these of some kinds, each a bit.
    pub(crate) fn see_others(&mut self, kinds: u8) {
        self.others |= kinds;
    }

    /// The kinds of which there are more, a bit for each.
    pub fn others(&self) -> u8 {
        self.others
    }

    /// Whether these are only a part, and there are more of `kind`.
    pub fn has_others(&self, kind: Kind) -> bool {
        self.others & kind.bit() != 0
    }

    /// Whether any of `kind` live, here or elsewhere.
    pub fn has_any(&self, kind: Kind) -> bool {
        self.len(kind) > 0 || self.has_others(kind)
    }

    /// Whether no row is known.
    pub fn is_empty(&self) -> bool {
        self.newest == Version::ZERO && self.others == 0
    }

    /// The greatest version of any row.
    pub fn newest(&self) -> Version {
        self.newest
    }

    /// A digest of which row of which place lives, and of when all expire; if nothing lives, of the newest row. 0 if there is none.
    ///
    /// Beside others that live a deletion need not be known to all: who still has the element has another digest.
    pub fn digest(&self) -> u64 {
        if self.counts == [0; Kind::COUNT] && self.others == 0 {
            return if self.is_empty() { 0 } else { mix(mix(1, self.newest.hlc.0), self.newest.node) };
        }
        let sum = if self.others == 0 { self.sum } else { mix(self.sum, self.others.into()) };
        self.deadline.map_or(sum, |(version, _)| mix(mix(sum, version.hlc.0), version.node))
    }

    /// How much memory this takes, about.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// What it is; `None` if nothing lives.
    pub fn kind(&self) -> Option<Kind> {
        Kind::TYPES.into_iter().find(|kind| self.has_any(*kind))
    }

    /// When it expires.
    pub fn expiry(&self) -> Option<UnixMillis> {
        self.deadline().flatten()
    }

    /// When the key expires, be it a string, if that was said since its register was written: perhaps never.
    pub(crate) fn deadline(&self) -> Option<Option<UnixMillis>> {
        self.deadline.map(|(_, deadline)| deadline.map(|deadline| deadline.at))
    }

    /// Where something lives.
    pub fn places(&self) -> impl Iterator<Item = Place> {
        self.living.iter_from(0).map(|element| element.place)
    }

    /// How many of `kind` live.
    pub fn len(&self, kind: Kind) -> usize {
        self.counts.get(kind as usize).copied().unwrap_or_default()
    }

    /// How many live that are before all of `kind`.
    fn first(&self, kind: Kind) -> usize {
        self.counts.iter().take(kind as usize).sum()
    }

    /// The living element at `place`.
    pub fn get(&self, place: Place) -> Option<&Element> {
        (self.len(place.kind) > 0).then(|| self.living.get(&place))?
    }

    /// The element of `kind` that has `rank` others before it, by place.
    pub fn nth(&self, kind: Kind, rank: usize) -> Option<&Element> {
        let element = self.living.nth(self.first(kind).saturating_add(rank));
        element.filter(|element| element.place.kind == kind)
    }

    /// The member of the sorted set that has `rank` others before it, by score and name.
    pub fn nth_by_score(&self, rank: usize) -> Option<&Element> {
        self.scored().nth(rank).map(|Scored(member)| member)
    }

    /// The elements of `kind`, by place, from the one on that has `rank` others before it.
    pub fn iter(&self, kind: Kind, rank: usize) -> impl Iterator<Item = &Element> + Clone {
        let from = self.first(kind).saturating_add(rank);
        self.living.iter_from(from).take_while(move |element| element.place.kind == kind)
    }

    /// How many elements of its kind are before `place`.
    pub fn rank_of(&self, place: Place) -> usize {
        self.living.rank(&place) - self.first(place.kind)
    }

    /// The members of the sorted set, by score and name, from the one on that has `rank` others before it.
    pub fn by_score(&self, rank: usize) -> impl Iterator<Item = &Element> + Clone {
        self.scored().iter_from(rank).map(|Scored(member)| member)
    }

    fn scored(&self) -> &Sequence<Scored> {
        self.by_score.get_or_init(|| {
            let members = self.iter(Kind::SortedSet, 0).cloned().map(Scored);
            let mut members: Vec<(u64, Scored)> = members.map(|member| (member.spread(), member)).collect();
            members.sort_unstable();
            members.into_iter().map(|(_, member)| member).collect()
        })
    }

    /// To be called before very many are put: what is wanted of them all is made at the end.
    pub(crate) fn put_off_order(&mut self) {
        self.is_order_put_off = true;
    }

    /// All are put.
    #[must_use]
    pub(crate) fn settled(mut self) -> Elements {
        if std::mem::take(&mut self.is_order_put_off) && self.len(Kind::SortedSet) >= ORDERED_FROM {
            self.scored();
        }
        self
    }

    /// How many members of the sorted set come before the first for which `is_before` does not hold, in the order of scores and names.
    pub fn score_rank(&self, is_before: impl Fn(f64, &[u8]) -> bool) -> usize {
        self.scored().partition_point(|Scored(member)| is_before(member.score(), member.name()))
    }

    /// Every row, as [`Elements::put`] takes it.
    pub fn rows(&self) -> impl Iterator<Item = (Place, Version, Option<&[u8]>)> {
        let living = self.living.iter_from(0);
        let living = living.map(|element| (element.place, element.version, Some(&*element.content)));
        self.heads()
            .chain(living)
            .chain(self.dead.iter_from(0).map(|(place, version)| (*place, *version, None)))
    }

    /// The rows that concern all elements.
    fn heads(&self) -> impl Iterator<Item = (Place, Version, Option<&[u8]>)> {
        let deadline = self
            .deadline
            .iter()
            .map(|(version, at)| (Place::DEADLINE, *version, at.as_ref().map(|at| &at.content[..])));
        let floors = self.floors.iter_from(0);
        let floors = floors.map(|floor| (floor.place, floor.version, Some(&floor.content[..])));
        deadline.chain(floors)
    }

    /// The version of the element or tombstone at `place`, if there is one.
    pub fn version_of(&self, place: Place) -> Option<Version> {
        if place == Place::DEADLINE {
            return self.deadline.as_ref().map(|(version, _)| *version);
        }
        if place.kind == Kind::Head {
            let mut floors = self.floors.iter_from(0);
            return floors.find(|floor| floor.place == place).map(|floor| floor.version);
        }
        self.get(place).map(|element| element.version).or_else(|| self.buried(place))
    }

    /// Whether there is a tombstone of `horizon` or before.
    pub fn has_dead(&self, horizon: Hlc) -> bool {
        self.dead.iter_from(0).any(|(_, version)| version.hlc <= horizon)
    }
}

fn hash_of(place: Place, version: Version) -> u64 {
    mix(mix(spot_of(place), version.hlc.0), version.node)
}

fn spot_of(place: Place) -> u64 {
    let (high, low) = place.halves();
    mix(mix(place.kind as u64, high), low)
}

#[cfg(test)]
mod tests;
