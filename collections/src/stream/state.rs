//! What a stream has beside its entries, as elements of [`Kind::Stream`].
//!
//! | place, from the highest bit on | what is there | value |
//! |---|---|---|
//! | 0, rank 4 | the *head* of the leaders of this rank: how far they have got | last ID, greatest ID deleted, how many added |
//! | 1, rank 4 | the [gaps](super::gaps) of this rank | actor, pairs of IDs |
//! | group 42, 0, 15 | a group; its name | see [`Group`] |
//! | group 42, 1 in 2 bits, hash 80, 15 | a consumer; its name | when it was seen, when it was active |
//! | group 42, 2 in 2 bits, time 44, number 36, rank 4 | an entry that was delivered and is not acknowledged | when, how often, to whom |
//! | group 42, 3 in 2 bits, hash 80, rank 4 | the same, if the ID does not fit; the ID | the same |
//!
//! A group is numbered by the hash of its name, so both sides of a partition find the same. The rank is that of the leader who has delivered it
//! first: [`Place::rank`] says why. Only clients make up IDs that do not fit: beyond the year 2527, or a number above 2^36.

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

/// Takes numbers off a value. Where there are none they are 0.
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

/// How far leaders of one rank have got; or all of them together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Head {
    /// The ID of the last entry they have added.
    pub(super) last: Id,
    /// The greatest ID that was deleted by its name.
    pub(super) deleted: Id,
    /// How many entries they have added.
    pub(super) added: u64,
}

impl Head {
    fn place(rank: u8) -> Place {
        place(0, 0, 0, rank)
    }

    /// Those of all ranks.
    pub(super) fn all(key: &Draft) -> impl Iterator<Item = (u8, Head)> + Clone {
        let end = Head::place(NOBODY);
        let heads = key.iter(KIND, 0).take_while(move |element| element.place <= end);
        heads.map(|element| {
            let mut from = Reader(element.value());
            let head = Head { last: from.id(), deleted: from.id(), added: from.number() };
            (u8::try_from(element.place.at).unwrap_or(NOBODY), head)
        })
    }

    /// What they come to.
    pub(super) fn of(key: &Draft) -> Head {
        Head::all(key).fold(Head::default(), |all, (_, head)| Head {
            last: all.last.max(head.last),
            deleted: all.deleted.max(head.deleted),
            added: all.added.wrapping_add(head.added),
        })
    }

    /// Changes the head of the leader of this rank, which there is then.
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
    /// Up to here a client has said that nothing is to be delivered.
    pub(super) start: Id,
    /// The last ID delivered.
    pub(super) last: Id,
    /// How many entries there were up to then, if that is known.
    pub(super) read: Option<u64>,
    /// How far each rank's head had got when it was looked through. If that has got on meanwhile, some of its entries may be new though they are
    /// before `last`: the other side of a partition has added them.
    seen: Vec<(u8, Id)>,
    /// The entries in [gaps](super::gaps) that were delivered.
    pub(super) late: Vec<Id>,
}

impl Group {
    fn number(name: &[u8]) -> u128 {
        // 0 is for heads.
        hash(name, 42).max(1)
    }

    /// The group called `name`, to be begun behind `start`.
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

    /// All, by name.
    pub(super) fn all(key: &Draft) -> Vec<Group> {
        let (mut groups, mut number) = (Vec::new(), 1);
        // Behind the greatest number places would begin anew.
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

    /// Removes it with all that belongs to it.
    pub(super) fn remove(&self, key: &mut Draft) {
        let elements = key.iter(KIND, key.rank_of(place(self.number, 0, 0, 0)));
        let own =
            elements.map(|element| element.place).take_while(|place| place.at >> GROUP_SHIFT == self.number);
        let own: Vec<Place> = own.collect();
        key.remove_all(own);
    }

    /// Nothing up to `start` is to be delivered, and all behind it.
    pub(super) fn begin_at(&mut self, key: &Draft, start: Id) {
        (self.start, self.last) = (start, start);
        self.late.clear();
        self.see(key);
    }

    /// All heads are known as they are.
    fn see(&mut self, key: &Draft) {
        self.seen = Head::all(key).map(|(rank, head)| (rank, head.last)).collect();
    }

    /// Behind which ID the entries of each rank are new.
    pub(super) fn marks(&self, key: &Draft) -> Vec<(u8, Id)> {
        let mark = |(rank, head): (u8, Head)| {
            let seen = self.seen.iter().find(|(known, _)| *known == rank).map_or(Id::ZERO, |(_, seen)| *seen);
            let done = if seen == head.last { self.last } else { self.last.min(seen) };
            (rank, done.max(self.start))
        };
        Head::all(key).map(mark).collect()
    }

    /// What is new by these `marks` was delivered up to `end`; and there `is_more` behind it.
    pub(super) fn pass(&mut self, key: &Draft, marks: &[(u8, Id)], end: Id, is_more: bool) {
        if is_more && end < self.last {
            // More came late than is wanted now.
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
    /// When it has last asked for something, as a Unix time in milliseconds.
    pub(super) seen_ms: u64,
    /// When it has last got something.
    pub(super) active_ms: Option<u64>,
}

impl Group {
    fn consumer_place(&self, name: &[u8]) -> Place {
        place(self.number, CONSUMERS, hash(name, 80), NOBODY)
    }

    pub(super) fn consumer(&self, key: &Draft, name: &[u8]) -> Option<Consumer> {
        key.at(self.consumer_place(name)).map(Consumer::of)
    }

    /// All, by name.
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

/// An entry that was delivered and is not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pending {
    pub(super) id: Id,
    place: Place,
    /// When it was delivered last, as a Unix time in milliseconds.
    pub(super) at_ms: u64,
    /// How often.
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

    /// For how long it has been with its consumer.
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
    /// Where the entry `id` is if it is pending and a leader of this rank has delivered it.
    fn pending_place(&self, id: Id, rank: u8) -> Place {
        let (ms, sequence) = id.parts();
        if ms >> MS_BITS == 0 && sequence >> SEQUENCE_BITS == 0 {
            let id = u128::from(ms) << SEQUENCE_BITS | u128::from(sequence);
            return place(self.number, PENDING, id, rank);
        }
        place(self.number, PENDING_ODD, hash(&id.0.to_be_bytes(), 80), rank)
    }

    /// It is delivered to this consumer now, for the first time.
    pub(super) fn delivered(&self, key: &Draft, id: Id, consumer: &[u8]) -> Pending {
        let place = self.pending_place(id, key.rank());
        Pending { id, place, at_ms: key.now().0, count: 1, consumer: consumer.to_vec() }
    }

    pub(super) fn pending(&self, key: &Draft, id: Id) -> Option<Pending> {
        let first = self.pending_place(id, 0);
        let found = key.iter(KIND, key.rank_of(first)).next();
        found.filter(|element| element.place.at >> RANK_BITS == first.at >> RANK_BITS).map(Pending::of)
    }

    /// It is pending no more. Answers whether it was.
    pub(super) fn acknowledge(&self, key: &mut Draft, id: Id) -> bool {
        let mut was_there = false;
        // Both sides of a partition may have delivered it.
        while let Some(pending) = self.pending(key, id) {
            was_there |= key.remove_at(pending.place);
        }
        was_there
    }

    /// All that is pending, by ID, from `start` on.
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

/// How many consumers there are.
pub(super) fn consumers_among(elements: &Elements) -> usize {
    let is_consumer = |element: &&Element| {
        let at = element.place.at;
        at >> SECTION_SHIFT & 3 == CONSUMERS && at >> GROUP_SHIFT != 0
    };
    elements.iter(KIND, 0).filter(is_consumer).count()
}

/// Refuses what is no stream. Answers whether there is one.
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
