//! The elements of a hash, set, sorted set, list or stream, as a CRDT: a last-write-wins (LWW) element map.
//!
//! Each element has an [element ID](ElementId) within its key, and the newest row for an ID wins. So writes to
//! different elements on both sides of a partition all survive. The key's register supersedes every element
//! row that is not newer, so DEL and SET write one row regardless of the number of elements.
//!
//! A deleted element leaves a tombstone, which only suppresses older rows. Reads and counts cover live
//! elements only, and so do digests as long as any element is live.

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

/// The kind of collection that an element belongs to. A key has elements of several kinds only if two sides
/// of a partition created different types. The first kind in this order then determines its type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Kind {
    /// Collection-wide metadata: the expiry at ID 0, and [trim watermarks](watermarks) at other IDs.
    Head = 0,
    Hash = 1,
    Set = 2,
    SortedSet = 3,
    List = 4,
    /// A chunk of a long string. Not a collection.
    Chunk = 5,
    /// One process's contribution to a [HyperLogLog](crate::hyperloglog), which clients see as a string.
    Sketch = 6,
    /// Stream metadata: the last ID, consumer groups, consumers and pending entries. An empty stream still
    /// has its last ID.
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

    /// The kinds that are Redis key types.
    pub const TYPES: [Kind; 5] = [Kind::Hash, Kind::Set, Kind::SortedSet, Kind::List, Kind::Stream];

    /// This kind's bit in a one-byte mask. Entries share the bit of their stream, because a projection that
    /// omits one omits the other.
    pub(crate) fn bit(self) -> u8 {
        1 << (self as u8).min(Kind::Stream as u8)
    }

    /// Decodes a kind from its code in rows and messages.
    pub fn of_code(code: u8) -> Option<Kind> {
        Kind::ALL.get(usize::from(code)).copied()
    }
}

/// An element ID: the hash of the name in hashes, sets and sorted sets, the push time in lists, and the entry
/// ID in streams.
// Packed, because alignment would add 16 bytes to each element.
#[repr(Rust, packed(8))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place {
    pub kind: Kind,
    pub at: u128,
}

impl Place {
    /// The ID of the row that holds the collection's expiry.
    pub const DEADLINE: Place = Place { kind: Kind::Head, at: 0 };

    /// The smallest ID.
    pub const FIRST: Place = Place::DEADLINE;

    /// The ID of the element called `name`. The hash is cryptographic, so a client cannot construct colliding
    /// names.
    pub fn named(kind: Kind, name: &[u8]) -> Place {
        let hash = blake3::hash(name);
        let (head, _) = hash.as_bytes().split_first_chunk::<16>().unwrap_or((&[0; 16], &[]));
        Place { kind, at: u128::from_be_bytes(*head) }
    }

    /// Appends the order-preserving encoding of the ID.
    pub fn put(self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        out.extend_from_slice(&self.at.to_be_bytes());
    }

    /// Decodes consecutive IDs from `bytes`, skipping invalid ones.
    pub fn all_of(bytes: &[u8]) -> impl Iterator<Item = Place> {
        let place = |bytes: &[u8; PLACE_BYTES]| {
            let (&kind, at) = bytes.split_first()?;
            Some(Place { kind: Kind::of_code(kind)?, at: u128::from_be_bytes(*at.first_chunk()?) })
        };
        bytes.as_chunks().0.iter().filter_map(place)
    }

    /// The upper 64 bits of the ID, which order a list, and the lower 64 bits.
    pub fn halves(self) -> (u64, u64) {
        let halves = self.at.to_be_bytes();
        let half =
            |bytes: Option<&[u8]>| bytes.and_then(|half| half.try_into().ok()).map_or(0, u64::from_be_bytes);
        (half(halves.get(..8)), half(halves.get(8..)))
    }
}

/// Length of an [encoded element ID](ElementId::put).
const PLACE_BYTES: usize = 17;

/// The expiry of a collection.
#[derive(Clone, Copy, Debug)]
struct Deadline {
    at: UnixMillis,
    /// The same time, encoded as in its row.
    content: [u8; 8],
}

/// All elements of a key. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Elements {
    /// Live elements, by ID.
    living: Sequence<Element>,
    /// Tombstones, by ID.
    dead: Sequence<(Place, Version)>,
    /// Score index. Built when the set grows large, or on first use.
    by_score: OnceLock<Sequence<Scored>>,
    /// A bulk load is in progress, and builds the score index at its end.
    is_order_put_off: bool,
    /// Number of live elements, by kind.
    counts: [usize; Kind::COUNT],
    /// Trim watermarks, by ID.
    floors: Sequence<Floor>,
    deadline: Option<(Version, Option<Deadline>)>,
    /// Sum of the hashes of the live elements.
    sum: u64,
    newest: Version,
    /// Lower bound on the row versions.
    oldest: Version,
    /// Rows at or below this version are superseded.
    base: Version,
    bytes: usize,
    /// For a [projection](Elements::projection): one bit for each kind that has omitted elements.
    others: u8,
}

/// Equal if the rows are equal.
impl PartialEq for Elements {
    fn eq(&self, other: &Elements) -> bool {
        let is_alike = (self.sum, self.newest, self.others) == (other.sum, other.newest, other.others);
        is_alike && self.rows().eq(other.rows())
    }
}

impl Eq for Elements {}

/// A sorted set with at least this many members always has a score index.
const ORDERED_FROM: usize = 1_024;

/// Memory overhead of an element, in addition to its content.
pub(crate) const ELEMENT_BYTES: usize = size_of::<Element>() + 24;

impl Elements {
    /// Merges the row with `version` at `id`, and returns whether anything changed. `content` is the
    /// name's length (varint), the name and the value, or `None` for a tombstone.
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

    /// Merges `row`, which is an element row or an element patch.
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

    /// Sets or deletes the element at `id` unconditionally, for a command that changes it twice under one
    /// version.
    pub fn force(&mut self, place: Place, version: Version, element: Option<&Element>) {
        self.put_over(place, version, element.cloned(), |_| true);
    }

    /// Replaces the row at `id` if there is none, or if `should_replace` holds for its version.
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

    /// The version of the tombstone at `id`.
    fn buried(&self, place: Place) -> Option<Version> {
        self.dead.get(&place).map(|(_, version)| *version)
    }

    fn bury(&mut self, place: Place, version: Version) {
        self.dead.put((place, version));
        self.bytes += ELEMENT_BYTES / 2;
    }

    /// Removes the tombstone at `id`.
    fn exhume(&mut self, place: Place) {
        self.dead.remove(&place);
        self.bytes -= ELEMENT_BYTES / 2;
    }

    /// Inserts `element`, replacing any live element with the same ID.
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

    /// Removes the live element at `id`, if any.
    fn forget(&mut self, place: Place) {
        if let Some(former) = self.living.remove(&place) {
            self.forgotten(former);
        }
    }

    /// Removes `previous` from the counts, the digest and the score index.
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

    /// Adds a new element to the counts and the digest.
    fn tally(&mut self, place: Place, version: Version, content: &[u8]) {
        if let Some(count) = self.counts.get_mut(place.kind as usize) {
            *count += 1;
        }
        self.sum = self.sum.wrapping_add(hash_of(place, version));
        self.bytes += ELEMENT_BYTES + content.len();
    }

    /// Counts and digests the only row of `id` without storing it, for a
    /// [summary](crate::read::large::LargeKeyReader::summary).
    pub(crate) fn count(&mut self, place: Place, version: Version, content: Option<&[u8]>) {
        self.note(version);
        content.into_iter().for_each(|content| self.tally(place, version, content));
    }

    /// The elements without rows at or below `base`. Borrows in the common case that there are none.
    pub(crate) fn since(&self, base: Version) -> Cow<'_, Elements> {
        if base <= self.base || self.oldest > base {
            Cow::Borrowed(self)
        } else {
            Cow::Owned(self.above(base))
        }
    }

    /// Returns a copy without the rows at or below `base`. The copy also ignores such rows in later merges.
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

    /// Drops all rows at or below `base`, and ignores such rows in later merges.
    pub fn raise_base(&mut self, base: Version) {
        if base > self.base {
            *self = self.above(base);
        }
    }

    /// A projection: the rows at `ids`, and a mask of the kinds that have omitted elements.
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

    /// Records that the kinds in the bit mask `kinds` have omitted elements.
    pub(crate) fn see_others(&mut self, kinds: u8) {
        self.others |= kinds;
    }

    /// Bit mask of the kinds that have omitted elements.
    pub fn others(&self) -> u8 {
        self.others
    }

    /// Whether this is a projection that omits elements of `kind`.
    pub fn has_others(&self, kind: Kind) -> bool {
        self.others & kind.bit() != 0
    }

    /// Whether any element of `kind` is live, including omitted ones.
    pub fn has_any(&self, kind: Kind) -> bool {
        self.len(kind) > 0 || self.has_others(kind)
    }

    /// Whether there are no rows.
    pub fn is_empty(&self) -> bool {
        self.newest == Version::ZERO && self.others == 0
    }

    /// The greatest version of any row.
    pub fn newest(&self) -> Version {
        self.newest
    }

    /// A digest of the IDs and versions of the live elements and of the expiry row. If no element is live, a
    /// digest of the newest version; 0 if there are no rows.
    ///
    /// While other elements are live, tombstones need not be covered: a replica that still has the deleted
    /// element already has a different digest.
    pub fn digest(&self) -> u64 {
        if self.counts == [0; Kind::COUNT] && self.others == 0 {
            return if self.is_empty() { 0 } else { mix(mix(1, self.newest.hlc.0), self.newest.node) };
        }
        let sum = if self.others == 0 { self.sum } else { mix(self.sum, self.others.into()) };
        self.deadline.map_or(sum, |(version, _)| mix(mix(sum, version.hlc.0), version.node))
    }

    /// Approximate memory usage.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The collection's type; `None` if no element is live.
    pub fn kind(&self) -> Option<Kind> {
        Kind::TYPES.into_iter().find(|kind| self.has_any(*kind))
    }

    /// The collection's expiry time.
    pub fn expiry(&self) -> Option<UnixMillis> {
        self.deadline().flatten()
    }

    /// The key's expiry, also for a string, if it was set after the register was written. `Some(None)` means
    /// no expiry.
    pub(crate) fn deadline(&self) -> Option<Option<UnixMillis>> {
        self.deadline.map(|(_, deadline)| deadline.map(|deadline| deadline.at))
    }

    /// The IDs of the live elements.
    pub fn places(&self) -> impl Iterator<Item = Place> {
        self.living.iter_from(0).map(|element| element.place)
    }

    /// Number of live elements of `kind`.
    pub fn len(&self, kind: Kind) -> usize {
        self.counts.get(kind as usize).copied().unwrap_or_default()
    }

    /// Number of live elements that sort before `kind`.
    fn first(&self, kind: Kind) -> usize {
        self.counts.iter().take(kind as usize).sum()
    }

    /// The live element at `id`.
    pub fn get(&self, place: Place) -> Option<&Element> {
        (self.len(place.kind) > 0).then(|| self.living.get(&place))?
    }

    /// The element of `kind` at zero-based `rank`, in ID order.
    pub fn nth(&self, kind: Kind, rank: usize) -> Option<&Element> {
        let element = self.living.nth(self.first(kind).saturating_add(rank));
        element.filter(|element| element.place.kind == kind)
    }

    /// The sorted set member at zero-based `rank`, ordered by score and name.
    pub fn nth_by_score(&self, rank: usize) -> Option<&Element> {
        self.scored().nth(rank).map(|Scored(member)| member)
    }

    /// The elements of `kind` in ID order, starting at `rank`.
    pub fn iter(&self, kind: Kind, rank: usize) -> impl Iterator<Item = &Element> + Clone {
        let from = self.first(kind).saturating_add(rank);
        self.living.iter_from(from).take_while(move |element| element.place.kind == kind)
    }

    /// Number of elements of the same kind that sort before `id`.
    pub fn rank_of(&self, place: Place) -> usize {
        self.living.rank(&place) - self.first(place.kind)
    }

    /// The sorted set members ordered by score and name, starting at `rank`.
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

    /// Begins a bulk load: defers building the score index until [`Elements::settled`].
    pub(crate) fn put_off_order(&mut self) {
        self.is_order_put_off = true;
    }

    /// Ends a bulk load.
    #[must_use]
    pub(crate) fn settled(mut self) -> Elements {
        if std::mem::take(&mut self.is_order_put_off) && self.len(Kind::SortedSet) >= ORDERED_FROM {
            self.scored();
        }
        self
    }

    /// Number of leading sorted set members, ordered by score and name, for which `is_before` holds.
    pub fn score_rank(&self, is_before: impl Fn(f64, &[u8]) -> bool) -> usize {
        self.scored().partition_point(|Scored(member)| is_before(member.score(), member.name()))
    }

    /// All rows, in the form that [`Elements::put`] accepts.
    pub fn rows(&self) -> impl Iterator<Item = (Place, Version, Option<&[u8]>)> {
        let living = self.living.iter_from(0);
        let living = living.map(|element| (element.place, element.version, Some(&*element.content)));
        self.heads()
            .chain(living)
            .chain(self.dead.iter_from(0).map(|(place, version)| (*place, *version, None)))
    }

    /// The collection-wide rows: the expiry and the trim watermarks.
    fn heads(&self) -> impl Iterator<Item = (Place, Version, Option<&[u8]>)> {
        let deadline = self
            .deadline
            .iter()
            .map(|(version, at)| (Place::DEADLINE, *version, at.as_ref().map(|at| &at.content[..])));
        let floors = self.floors.iter_from(0);
        let floors = floors.map(|floor| (floor.place, floor.version, Some(&floor.content[..])));
        deadline.chain(floors)
    }

    /// The version of the element or tombstone at `id`, if there is one.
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

    /// Whether any tombstone has a timestamp at or below `gc_watermark`.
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
