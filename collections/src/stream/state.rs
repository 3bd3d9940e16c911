//! A stream's metadata, stored as elements of [`Kind::Stream`].
//!
//! | element ID, from the highest bit (widths in bits) | contents; element name | value |
//! |---|---|---|
//! | 0, rank 4 | the *head* of this primary rank: its progress | last ID, highest deleted ID, entries added |
//! | 1, rank 4 | the [gaps](super::gaps) of this primary rank | actor, pairs of IDs |
//! | group 42, 0, 15 | a consumer group; its name | see [`Group`] |
//! | group 42, 1 in 2 bits, hash 80, 15 | a consumer; its name | seen time, active time |
//! | group 42, 2 in 2 bits, time 44, sequence 36, rank 4 | a pending entry | delivery time, delivery count, consumer |
//! | group 42, 3 in 2 bits, hash 80, rank 4 | a pending entry whose ID does not fit; the ID | as above |
//!
//! A group's number is the hash of its name, so both sides of a partition derive the same one. A pending
//! entry has the rank of the primary that first delivered it; [`Place::rank`] explains why. Only
//! client-supplied IDs can fail to fit: those beyond the year 2527, or with a sequence number above 2^36.

use gyre_storage::{Element, Elements, Kind, NOBODY, Place, varint};

use super::id::Id;
use crate::{Draft, Refusal};

const KIND: Kind = Kind::Stream;

const GROUP_SHIFT: u32 = 86;
const SECTION_SHIFT: u32 = 84;
const RANK_BITS: u32 = 4;
const CONSUMERS: u128 = 1;
const PENDING: u128 = 2;
const PENDING_ODD: u128 = 3;

const MS_BITS: u32 = 44;
const SEQUENCE_BITS: u32 = 36;

fn place(group: u128, section: u128, rest: u128, rank: u8) -> Place {
    let at = group << GROUP_SHIFT | section << SECTION_SHIFT | rest << RANK_BITS | u128::from(rank);
    Place { kind: KIND, at }
}

/// The upper `bits` of the hash of `name`.
fn hash(name: &[u8], bits: u32) -> u128 {
    Place::named(KIND, name).at >> (u128::BITS - bits)
}

pub(super) fn gaps_place(rank: u8) -> Place {
    place(0, 0, 1, rank)
}

pub(super) fn put_id(out: &mut Vec<u8>, id: Id) {
    let (ms, sequence) = id.parts();
    varint::put(out, ms);
    varint::put(out, sequence);
}

/// Reads varints from an element's value. Missing numbers read as 0.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl Reader<'_> {
    pub(super) fn number(&mut self) -> u64 {
        let (number, rest) = varint::take(self.0).unwrap_or_default();
        self.0 = rest;
        number
    }

    pub(super) fn id(&mut self) -> Id {
        let ms = self.number();
        Id::new(ms, self.number())
    }
}

/// The progress of the primaries of one rank, or the aggregate over all ranks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Head {
    /// The ID of the last entry added.
    pub(super) last: Id,
    /// The highest ID deleted explicitly, as opposed to trimmed.
    pub(super) deleted: Id,
    /// The number of entries added.
    pub(super) added: u64,
}

impl Head {
    fn place(rank: u8) -> Place {
        place(0, 0, 0, rank)
    }

    /// The heads of all ranks.
    pub(super) fn all(key: &Draft) -> impl Iterator<Item = (u8, Head)> + Clone {
        let end = Head::place(NOBODY);
        let heads = key.iter(KIND, 0).take_while(move |element| element.place <= end);
        heads.map(|element| {
            let mut from = Reader(element.value());
            let head = Head { last: from.id(), deleted: from.id(), added: from.number() };
            (u8::try_from(element.place.at).unwrap_or(NOBODY), head)
        })
    }

    /// The aggregate of all heads.
    pub(super) fn of(key: &Draft) -> Head {
        Head::all(key).fold(Head::default(), |all, (_, head)| Head {
            last: all.last.max(head.last),
            deleted: all.deleted.max(head.deleted),
            added: all.added.wrapping_add(head.added),
        })
    }

    /// Updates the head of `rank`, creating it if necessary.
    pub(super) fn change(key: &mut Draft, rank: u8, change: impl FnOnce(&mut Head)) {
        let mut head = Head::all(key).find(|(known, _)| *known == rank).unwrap_or_default().1;
        change(&mut head);
        let mut value = Vec::with_capacity(size_of::<Head>());
        put_id(&mut value, head.last);
        put_id(&mut value, head.deleted);
        varint::put(&mut value, head.added);
        key.put_at(Head::place(rank), b"", &value);
    }
}

/// A consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Group {
    pub(super) name: Vec<u8>,
    number: u128,
    /// The start ID that a client has set. No entry up to it is delivered.
    pub(super) start: Id,
    /// The last ID delivered.
    pub(super) last: Id,
    /// The number of entries added up to `last` (`entries-read`), if known.
    pub(super) read: Option<u64>,
    /// Each rank's last ID when the group last scanned it. If a head has advanced since, entries before
    /// `last` may still be new, because the other side of a partition added them.
    seen: Vec<(u8, Id)>,
    /// The entries in [gaps](super::gaps) that have been delivered.
    pub(super) late: Vec<Id>,
}

impl Group {
    fn number(name: &[u8]) -> u128 {
        // Number 0 is reserved for the heads.
        hash(name, 42).max(1)
    }

    /// A new group named `name`. Set its start with [`Group::set_start`].
    pub(super) fn new(name: &[u8]) -> Group {
        let number = Group::number(name);
        Group {
            name: name.to_vec(),
            number,
            start: Id::ZERO,
            last: Id::ZERO,
            read: None,
            seen: Vec::new(),
            late: Vec::new(),
        }
    }

    fn of(element: &Element) -> Group {
        let mut from = Reader(element.value());
        let (start, last, read) = (from.id(), from.id(), from.number().checked_sub(1));
        let late = (0..from.number()).map_while(|_| (!from.0.is_empty()).then(|| from.id())).collect();
        let mut seen = Vec::new();
        while !from.0.is_empty() {
            let rank = u8::try_from(from.number()).unwrap_or(NOBODY);
            seen.push((rank, from.id()));
        }
        let number = element.place.at >> GROUP_SHIFT;
        Group { name: element.name().to_vec(), number, start, last, read, seen, late }
    }

    pub(super) fn find(key: &Draft, name: &[u8]) -> Option<Group> {
        let element = key.at(place(Group::number(name), 0, 0, NOBODY));
        element.filter(|element| element.name() == name).map(Group::of)
    }

    /// All groups, sorted by name.
    pub(super) fn all(key: &Draft) -> Vec<Group> {
        let (mut groups, mut number) = (Vec::new(), 1);
        // Past the highest group number, element IDs would wrap around.
        while number <= u128::MAX >> GROUP_SHIFT
            && let Some(element) = key.iter(KIND, key.rank_of(place(number, 0, 0, 0))).next()
        {
            number = element.place.at >> GROUP_SHIFT;
            if element.place == place(number, 0, 0, NOBODY) {
                groups.push(Group::of(element));
            }
            number += 1;
        }
        groups.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        groups
    }

    pub(super) fn write(&self, key: &mut Draft) {
        let mut value = Vec::new();
        put_id(&mut value, self.start);
        put_id(&mut value, self.last);
        varint::put(&mut value, self.read.and_then(|read| read.checked_add(1)).unwrap_or(0));
        varint::put(&mut value, self.late.len() as u64);
        self.late.iter().for_each(|id| put_id(&mut value, *id));
        for (rank, id) in &self.seen {
            varint::put(&mut value, (*rank).into());
            put_id(&mut value, *id);
        }
        key.put_at(place(self.number, 0, 0, NOBODY), &self.name, &value);
    }

    /// Removes the group with its consumers and pending entries.
    pub(super) fn remove(&self, key: &mut Draft) {
        let elements = key.iter(KIND, key.rank_of(place(self.number, 0, 0, 0)));
        let own =
            elements.map(|element| element.place).take_while(|place| place.at >> GROUP_SHIFT == self.number);
        let own: Vec<Place> = own.collect();
        key.remove_all(own);
    }

    /// Positions the group so that exactly the entries after `start` are delivered.
    pub(super) fn begin_at(&mut self, key: &Draft, start: Id) {
        (self.start, self.last) = (start, start);
        self.late.clear();
        self.see(key);
    }

    /// Records the current last ID of every rank as scanned.
    fn see(&mut self, key: &Draft) {
        self.seen = Head::all(key).map(|(rank, head)| (rank, head.last)).collect();
    }

    /// For each rank, the ID after which its entries are new to the group.
    pub(super) fn marks(&self, key: &Draft) -> Vec<(u8, Id)> {
        let mark = |(rank, head): (u8, Head)| {
            let seen = self.seen.iter().find(|(known, _)| *known == rank).map_or(Id::ZERO, |(_, seen)| *seen);
            let done = if seen == head.last { self.last } else { self.last.min(seen) };
            (rank, done.max(self.start))
        };
        Head::all(key).map(mark).collect()
    }

    /// Records that the entries that were new by `cursors` have been delivered up to `end`. `has_more` says
    /// whether others may follow.
    pub(super) fn pass(&mut self, key: &Draft, marks: &[(u8, Id)], end: Id, is_more: bool) {
        if is_more && end < self.last {
            // More entries arrived late than this read requested.
            let late = marks.iter().filter(|(_, mark)| *mark < self.last);
            let late: Vec<(u8, Id)> = late.map(|(rank, mark)| (*rank, end.max(*mark))).collect();
            self.seen.retain(|(rank, _)| late.iter().all(|(known, _)| known != rank));
            self.seen.extend(late);
        } else {
            self.last = self.last.max(end);
            self.see(key);
        }
    }
}

/// A consumer of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Consumer {
    pub(super) name: Vec<u8>,
    /// The time of its last request, as a Unix time in milliseconds.
    pub(super) seen_ms: u64,
    /// When it last received an entry.
    pub(super) active_ms: Option<u64>,
}

impl Group {
    fn consumer_place(&self, name: &[u8]) -> Place {
        place(self.number, CONSUMERS, hash(name, 80), NOBODY)
    }

    pub(super) fn consumer(&self, key: &Draft, name: &[u8]) -> Option<Consumer> {
        key.at(self.consumer_place(name)).map(Consumer::of)
    }

    /// All consumers, sorted by name.
    pub(super) fn consumers(&self, key: &Draft) -> Vec<Consumer> {
        let (first, end) = (place(self.number, CONSUMERS, 0, 0), place(self.number, PENDING, 0, 0));
        let elements = key.iter(KIND, key.rank_of(first)).take_while(|element| element.place < end);
        let mut consumers: Vec<Consumer> = elements.map(Consumer::of).collect();
        consumers.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        consumers
    }

    pub(super) fn write_consumer(&self, key: &mut Draft, consumer: &Consumer) {
        let mut value = Vec::new();
        varint::put(&mut value, consumer.seen_ms);
        varint::put(&mut value, consumer.active_ms.map_or(0, |ms| ms + 1));
        key.put_at(self.consumer_place(&consumer.name), &consumer.name, &value);
    }

    pub(super) fn remove_consumer(&self, key: &mut Draft, name: &[u8]) {
        key.remove_at(self.consumer_place(name));
    }
}

impl Consumer {
    fn of(element: &Element) -> Consumer {
        let mut from = Reader(element.value());
        Consumer {
            name: element.name().to_vec(),
            seen_ms: from.number(),
            active_ms: from.number().checked_sub(1),
        }
    }
}

/// A pending entry: delivered but not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pending {
    pub(super) id: Id,
    place: Place,
    /// The last delivery time, as a Unix time in milliseconds.
    pub(super) at_ms: u64,
    /// The number of deliveries.
    pub(super) count: u64,
    pub(super) consumer: Vec<u8>,
}

impl Pending {
    fn of(element: &Element) -> Pending {
        let id = match element.name().first_chunk() {
            Some(id) => Id(u128::from_be_bytes(*id)),
            None => {
                let at = element.place.at >> RANK_BITS;
                let low = |bits: u32, at: u128| u64::try_from(at & ((1 << bits) - 1)).unwrap_or_default();
                Id::new(low(MS_BITS, at >> SEQUENCE_BITS), low(SEQUENCE_BITS, at))
            }
        };
        let mut from = Reader(element.value());
        let (at_ms, count) = (from.number(), from.number());
        Pending { id, place: element.place, at_ms, count, consumer: from.0.to_vec() }
    }

    /// Milliseconds since the last delivery.
    pub(super) fn idle_ms(&self, key: &Draft) -> u64 {
        key.now().0.saturating_sub(self.at_ms)
    }

    pub(super) fn write(&self, key: &mut Draft) {
        let mut value = Vec::new();
        varint::put(&mut value, self.at_ms);
        varint::put(&mut value, self.count);
        value.extend_from_slice(&self.consumer);
        let name = self.id.0.to_be_bytes();
        let is_odd = self.place.at >> SECTION_SHIFT & 3 == PENDING_ODD;
        key.put_at(self.place, if is_odd { &name } else { b"" }, &value);
    }
}

impl Group {
    /// The element ID of the pending entry `id`, if a primary of `rank` delivered it.
    fn pending_place(&self, id: Id, rank: u8) -> Place {
        let (ms, sequence) = id.parts();
        if ms >> MS_BITS == 0 && sequence >> SEQUENCE_BITS == 0 {
            let id = u128::from(ms) << SEQUENCE_BITS | u128::from(sequence);
            return place(self.number, PENDING, id, rank);
        }
        place(self.number, PENDING_ODD, hash(&id.0.to_be_bytes(), 80), rank)
    }

    /// Creates the pending entry for the first delivery of `id`, to `consumer`, at the current time.
    pub(super) fn delivered(&self, key: &Draft, id: Id, consumer: &[u8]) -> Pending {
        let place = self.pending_place(id, key.rank());
        Pending { id, place, at_ms: key.now().0, count: 1, consumer: consumer.to_vec() }
    }

    pub(super) fn pending(&self, key: &Draft, id: Id) -> Option<Pending> {
        let first = self.pending_place(id, 0);
        let found = key.iter(KIND, key.rank_of(first)).next();
        found.filter(|element| element.place.at >> RANK_BITS == first.at >> RANK_BITS).map(Pending::of)
    }

    /// Removes `id` from the pending entries. Returns whether it was pending.
    pub(super) fn acknowledge(&self, key: &mut Draft, id: Id) -> bool {
        let mut was_there = false;
        // Both sides of a partition may have delivered it.
        while let Some(pending) = self.pending(key, id) {
            was_there |= key.remove_at(pending.place);
        }
        was_there
    }

    /// The pending entries from `start` on, in ID order.
    pub(super) fn all_pending<'a>(
        &self,
        key: &'a Draft,
        start: Id,
    ) -> Box<dyn Iterator<Item = Pending> + 'a> {
        let is_own = |group: u128| move |element: &&Element| element.place.at >> GROUP_SHIFT == group;
        let of_section = |first: Place| {
            key.iter(KIND, key.rank_of(first)).take_while(is_own(self.number)).map(Pending::of)
        };
        let mut odd = of_section(place(self.number, PENDING_ODD, 0, 0)).peekable();
        if odd.peek().is_some() {
            let mut all: Vec<Pending> = of_section(place(self.number, PENDING, 0, 0)).collect();
            all.retain(|pending| pending.id >= start);
            all.sort_by_key(|pending| pending.id);
            all.dedup_by_key(|pending| pending.id);
            return Box::new(all.into_iter());
        }
        let (ms, sequence) = start.parts();
        let first = if ms >> MS_BITS != 0 {
            place(self.number, PENDING_ODD, 0, 0)
        } else {
            self.pending_place(Id::new(ms, sequence.min((1 << SEQUENCE_BITS) - 1)), 0)
        };
        let mut last = None;
        Box::new(
            of_section(first)
                .filter(move |pending| pending.id >= start && last.replace(pending.id) != Some(pending.id)),
        )
    }
}

/// The total number of consumers in all groups.
pub(super) fn consumers_among(elements: &Elements) -> usize {
    let is_consumer = |element: &&Element| {
        let at = element.place.at;
        at >> SECTION_SHIFT & 3 == CONSUMERS && at >> GROUP_SHIFT != 0
    };
    elements.iter(KIND, 0).filter(is_consumer).count()
}

/// Returns whether the stream exists. Fails if the key has another type.
pub(super) fn require(key: &Draft) -> Result<bool, Refusal> {
    key.require(KIND)?;
    Ok(key.len(KIND) > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::draft;

    #[test]
    fn a_group_of_the_greatest_number_is_listed_once_and_a_count_beyond_all_is_unknown() {
        let mut key = draft(1);
        let group = Group { number: u128::MAX >> GROUP_SHIFT, read: Some(u64::MAX), ..Group::new(b"last") };
        group.write(&mut key);
        assert_eq!(Group::all(&key), [Group { read: None, ..group }]);
    }
}
