//! A secondary index of a stream's pending entries, by consumer, by [primary rank](ElementId::primary_rank) and by
//! delivery time.
//!
//! The index is derived from the elements, and is neither stored nor replicated. A stored count per consumer
//! would be wrong after a network partition, because concurrent updates of it would overwrite each other.
//!
//! A stream entry may be pending under several ranks. All of those elements except the one with the lowest rank are
//! *duplicates*.
//!
//! ```text
//! element ID  group (42 bits) | section (2) | item (80) | primary rank (4)
//! item        section 2: the entry ID, as time (44 bits) | sequence number (36)
//!             section 3: a hash of the entry ID, which is then the element's name (u128 BE)
//! value       delivery time varint | delivery count varint | consumer name
//! ```

use std::ops::Range;

use super::sequence::{Codec, Item, Key, Sequence};
use super::{Element, ElementId, ElementKind, Elements, SHARED_RANK};
use crate::varint;
use crate::wire::{Malformed, Reader};

/// The bits of an item that hold the time and the sequence number of a pending entry's ID.
pub const PENDING_MS_BITS: u32 = 44;
/// See [`PENDING_MS_BITS`].
pub const PENDING_SEQUENCE_BITS: u32 = 36;
const ITEM_BITS: u32 = PENDING_MS_BITS + PENDING_SEQUENCE_BITS;
const RANK_BITS: u32 = 4;
/// The bit of an element ID that is set in both sections of pending entries.
const PENDING_BIT: u128 = 1 << (ElementId::GROUP_SHIFT - 1);
/// The bit of a [`PendingListId`] that is set if the list belongs to a consumer.
const CONSUMER_BIT: u128 = 1 << ITEM_BITS;
/// The bit that is set in addition if the list holds only the consumer's duplicates.
const DUPLICATES_BIT: u128 = CONSUMER_BIT << 1;
/// The bit of a [`PendingListId`] that is set if the list holds the entries that were delivered in one millisecond.
const TIME_BIT: u128 = DUPLICATES_BIT << 1;

/// Identifies a list of the pending entries of one consumer group. Each pending entry is in three lists: those of its
/// consumer, of the primary rank in its element ID, and of its delivery time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PendingListId(u128);

impl PendingListId {
    /// The list of the consumer `name` in the group with the number `group`.
    pub fn of_consumer(group: u128, name: &[u8]) -> PendingListId {
        let hash = ElementId::from_name(ElementKind::Stream, name).raw >> (u128::BITS - ITEM_BITS);
        PendingListId(group << ElementId::GROUP_SHIFT | CONSUMER_BIT | hash)
    }

    /// The list of `rank`, which is at most [`SHARED_RANK`], in the group with the number `group`.
    pub fn of_rank(group: u128, rank: u8) -> PendingListId {
        PendingListId(group << ElementId::GROUP_SHIFT | u128::from(rank))
    }

    fn of_delivery_time(group: u128, unix_ms: u128) -> PendingListId {
        PendingListId(group << ElementId::GROUP_SHIFT | TIME_BIT | unix_ms)
    }

    /// The list of the duplicates in this list, which must be that of a consumer.
    fn duplicates(self) -> PendingListId {
        PendingListId(self.0 | DUPLICATES_BIT)
    }

    /// The lists of all consumers of `group`.
    fn consumer_range(group: u128) -> Range<PendingListId> {
        let first = group << ElementId::GROUP_SHIFT | CONSUMER_BIT;
        PendingListId(first)..PendingListId(first + CONSUMER_BIT)
    }
}

/// An entry of the index. The order of the fields is the sort order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct IndexEntry {
    list: PendingListId,
    entry_id: u128,
    /// The [`ElementId::raw`] of the pending entry.
    raw: u128,
}

impl Codec for IndexEntry {
    fn encode(&self, out: &mut Vec<u8>) {
        [self.list.0, self.entry_id, self.raw]
            .iter()
            .for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<IndexEntry, Malformed> {
        Ok(IndexEntry { list: PendingListId(reader.u128()?), entry_id: reader.u128()?, raw: reader.u128()? })
    }
}

impl Item for IndexEntry {
    type Key = IndexEntry;

    fn key(&self) -> &IndexEntry {
        self
    }
}

impl Key for IndexEntry {
    fn interpolation_key(&self) -> u64 {
        (self.list.0 >> 64) as u64
    }
}

impl Element {
    /// The ID of the stream entry that this element, a pending entry, refers to.
    pub fn pending_entry_id(&self) -> u128 {
        let unpack = || {
            let item = self.id.raw >> RANK_BITS & ((1 << ITEM_BITS) - 1);
            (item >> PENDING_SEQUENCE_BITS) << 64 | item & ((1 << PENDING_SEQUENCE_BITS) - 1)
        };
        self.name().first_chunk().map_or_else(unpack, |id| u128::from_be_bytes(*id))
    }

    /// The name of the consumer that this element, a pending entry, belongs to.
    pub fn pending_consumer(&self) -> &[u8] {
        let rest = varint::take(self.value()).and_then(|(_, rest)| varint::take(rest));
        rest.map_or(&[], |(_, name)| name)
    }

    /// Whether this is a pending entry of a consumer group.
    pub fn is_pending_entry(&self) -> bool {
        self.id.is_in_consumer_group() && self.id.raw & PENDING_BIT != 0
    }

    fn has_same_entry_as(&self, other: &Element) -> bool {
        self.id.kind == other.id.kind && self.id.raw >> RANK_BITS == other.id.raw >> RANK_BITS
    }

    /// The entries of this element, a pending entry, in the lists of its rank, its consumer and its delivery time.
    fn index_entries(&self) -> [IndexEntry; 3] {
        let (raw, entry_id) = (self.id.raw, self.pending_entry_id());
        let group = raw >> ElementId::GROUP_SHIFT;
        let delivered_ms = varint::take(self.value()).map_or(0, |(unix_ms, _)| unix_ms);
        let lists = [
            PendingListId::of_rank(group, self.id.primary_rank().unwrap_or(SHARED_RANK)),
            PendingListId::of_consumer(group, self.pending_consumer()),
            PendingListId::of_delivery_time(group, delivered_ms.into()),
        ];
        lists.map(|list| IndexEntry { list, entry_id, raw })
    }

    /// The entry that this element has in addition if it is a duplicate.
    fn duplicate_entry(&self) -> IndexEntry {
        let [_, entry, _] = self.index_entries();
        IndexEntry { list: entry.list.duplicates(), ..entry }
    }
}

/// The lists of pending entries of all consumer groups of a stream. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct PendingIndex(pub(super) Sequence<IndexEntry>);

impl PendingIndex {
    /// Adds `element`. All other elements of `live` must be in the index.
    pub(super) fn insert(&mut self, element: &Element, live: &Sequence<Element>) {
        for entry in entries_caused_by(element, live) {
            self.0.put(entry);
        }
    }

    /// Reverts [`PendingIndex::insert`].
    pub(super) fn remove(&mut self, element: &Element, live: &Sequence<Element>) {
        for entry in entries_caused_by(element, live) {
            self.0.remove(&entry);
        }
    }

    /// The positions of the entries of `lists`.
    fn positions(&self, lists: Range<PendingListId>) -> Range<usize> {
        let position = |list| self.0.partition_point(|entry| entry.list < list);
        position(lists.start)..position(lists.end)
    }
}

/// The entries that the index has only if `element` exists beside the other elements of `live`.
fn entries_caused_by(
    element: &Element,
    live: &Sequence<Element>,
) -> impl Iterator<Item = IndexEntry> + use<> {
    let entries = element.is_pending_entry().then(|| {
        let first_id = ElementId { raw: element.id.raw >> RANK_BITS << RANK_BITS, ..element.id };
        let other = live.iter_from(live.rank(&first_id)).find(|other| other.id != element.id);
        let other = other.filter(|other| other.has_same_entry_as(element));
        let duplicate = other.map(|other| if other.id > element.id { other } else { element });
        element.index_entries().into_iter().chain(duplicate.map(Element::duplicate_entry))
    });
    entries.into_iter().flatten()
}

/// A list of pending entries, in ascending order of entry ID and then of primary rank.
#[derive(Clone, Debug)]
pub struct PendingList<'a> {
    elements: &'a Elements,
    id: PendingListId,
    /// The positions of the list's entries in the index.
    positions: Range<usize>,
}

impl<'a> PendingList<'a> {
    /// The elements whose entry IDs are `entry_id` or higher. Each step takes logarithmic time.
    pub fn iter_from(&self, entry_id: u128) -> impl Iterator<Item = &'a Element> + use<'a> {
        let (elements, index) = (self.elements, self.elements.pending_index());
        let start = index.0.rank(&IndexEntry { list: self.id, entry_id, raw: 0 });
        let entries = index.0.iter_from(start).take(self.positions.end - start);
        entries.map(move |entry| elements.indexed_element(entry))
    }

    /// The elements in descending order. Each step takes logarithmic time.
    pub fn iter_back(&self) -> impl Iterator<Item = &'a Element> + use<'a> {
        let elements = self.elements;
        let entries =
            self.positions.clone().rev().map_while(|position| elements.pending_index().0.nth(position));
        entries.map(move |entry| elements.indexed_element(entry))
    }
}

impl Elements {
    /// The list of pending entries `id`, which may be empty.
    pub fn pending_list(&self, id: PendingListId) -> PendingList<'_> {
        let positions = self.pending_index().positions(id..PendingListId(id.0 + 1));
        PendingList { elements: self, id, positions }
    }

    /// The number of pending entries of `group`, without duplicates.
    pub fn pending_count(&self, group: u128) -> usize {
        let (index, lists) = (self.pending_index(), PendingListId::consumer_range(group));
        let duplicate_lists = lists.start.duplicates()..PendingListId(lists.end.0 + DUPLICATES_BIT);
        index.positions(lists).len() - index.positions(duplicate_lists).len()
    }

    /// Like [`Elements::pending_count`], for each consumer that has elements. Yields the consumer's name and count,
    /// in no particular order.
    pub fn pending_counts(&self, group: u128) -> impl Iterator<Item = (&[u8], usize)> {
        self.pending_lists(PendingListId::consumer_range(group)).filter_map(|list| {
            let count = list.positions.len() - self.pending_list(list.id.duplicates()).positions.len();
            Some((list.iter_from(0).next()?.pending_consumer(), count))
        })
    }

    /// The lists of those primary ranks that have pending entries in `group`, in ascending order of rank.
    pub fn pending_lists_by_rank(&self, group: u128) -> impl Iterator<Item = PendingList<'_>> {
        self.pending_lists(PendingListId::of_rank(group, 0)..PendingListId::of_rank(group, SHARED_RANK + 1))
    }

    /// The pending entries of `group`, including duplicates, in ascending order of delivery time and then of entry ID.
    /// Keeps at most one page in memory.
    pub fn scan_pending_by_time(&self, group: u128) -> impl Iterator<Item = Element> {
        let [start, end] = [0, 1 << u64::BITS].map(|unix_ms| PendingListId::of_delivery_time(group, unix_ms));
        let entries = self.pending_index().0.scan(self.pending_index().positions(start..end));
        entries.filter_map(|entry| {
            self.with_element(ElementId { kind: ElementKind::Stream, raw: entry.raw }, Element::clone)
        })
    }

    fn pending_lists(&self, ids: Range<PendingListId>) -> impl Iterator<Item = PendingList<'_>> {
        let index = self.pending_index();
        let Range { start, end } = index.positions(ids);
        let list_at =
            move |position| Some(self.pending_list(index.0.nth(position).filter(|_| position < end)?.list));
        std::iter::successors(list_at(start), move |list| list_at(list.positions.end))
    }

    /// The index, which is built if it does not exist yet.
    pub(super) fn pending_index(&self) -> &PendingIndex {
        self.pending.get_or_init(|| {
            let pending = || self.iter(ElementKind::Stream, 0).filter(|element| element.is_pending_entry());
            let duplicates =
                pending().zip(pending().skip(1)).filter(|(one, next)| one.has_same_entry_as(next));
            let mut entries = Vec::from_iter(pending().flat_map(Element::index_entries));
            entries.extend(duplicates.map(|(_, duplicate)| duplicate.duplicate_entry()));
            entries.sort_unstable();
            PendingIndex(entries.into_iter().collect())
        })
    }

    fn indexed_element(&self, entry: &IndexEntry) -> &Element {
        self.get(ElementId { kind: ElementKind::Stream, raw: entry.raw }).expect("indexed elements are live")
    }
}
