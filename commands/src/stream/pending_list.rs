//! The pending entries list of a consumer group. [`super::state`] defines the element IDs, their sections,
//! and the *primary rank* (the position of the key's primary in the preference list).
//!
//! Each pending entry is stored as an element, whose ID normally contains the rank of the primary that
//! delivered the entry. A primary therefore knows all pending entries of its own rank, and can replace their
//! tombstones with a trim watermark (see [`gyre_storage::StreamTrim`]).
//!
//! Two primaries can deliver the same entry, for example if the first one fails while only one replica has
//! stored the changes made by its `XREADGROUP`. `XACK` removes only the elements that it sees, and the first
//! primary's element may arrive after the entry has been acknowledged. Two rules keep the entry from becoming
//! pending again:
//!
//! - The group's [delivery history](super::delivery_history) names the primary that delivered each range of
//!   IDs. An element with the rank of another primary is *stale*, and is ignored.
//! - The history cannot describe a delivery that is out of ID order, such as one after `XGROUP SETID`. For
//!   such a delivery, all primaries write the same element, with [`SHARED_RANK`], and the last write wins.
//!
//! In section 2, the element ID holds the entry ID as 44 bits of time and 36 bits of sequence number. An
//! entry ID does not fit if its time is beyond the year 2527, or if its sequence number is 2^36 or more. Such
//! a *large ID* occurs only if a client has chosen it, and its pending entry is stored in section 3.
//!
//! Listings and counts come from an index ([`PendingList`]), which does not know which elements are stale. Such
//! elements are rare, so [`Group::miscounted`] enumerates them to correct the counts.

use std::collections::{BTreeMap, BTreeSet};

use gyre_storage::{
    Element, ElementId, PENDING_MS_BITS, PENDING_SEQUENCE_BITS, PendingList, PendingListId, SHARED_RANK,
    count_lookups, varint,
};
use itertools::Itertools;

use super::entry;
use super::id::Id;
use super::state::{
    Group, HASHED_PENDING_SECTION, KIND, PENDING_SECTION, RANK_BITS, SECTION_SHIFT, VarintReader, element_id,
    hash,
};
use crate::KeyView;
use crate::error::CommandError;

/// A pending entry: an entry that has been delivered to a consumer, but not yet acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PendingEntry {
    /// The ID of the stream entry.
    pub(super) id: Id,
    /// The ID of the element in which this pending entry is stored.
    element_id: ElementId,
    /// The last delivery time, as a Unix time in milliseconds.
    pub(super) delivered_ms: u64,
    /// The number of deliveries.
    pub(super) delivery_count: u64,
    pub(super) consumer: Vec<u8>,
}

impl PendingEntry {
    pub(super) fn decode(element: &Element) -> PendingEntry {
        let mut reader = VarintReader(element.value());
        PendingEntry {
            id: Id(element.pending_entry_id()),
            element_id: element.id,
            delivered_ms: reader.number(),
            delivery_count: reader.number(),
            consumer: element.pending_consumer().to_vec(),
        }
    }

    /// Milliseconds since the last delivery.
    pub(super) fn idle_ms(&self, key: &KeyView) -> u64 {
        key.now().0.saturating_sub(self.delivered_ms)
    }

    /// Whether `XNACK` has released the entry. It then has no consumer, and has been idle for long enough for any claim.
    pub(super) fn is_released(&self) -> bool {
        self.delivered_ms == 0 && self.consumer.is_empty()
    }

    /// The delivery count after one more delivery.
    pub(super) fn next_delivery_count(&self) -> u64 {
        self.delivery_count.saturating_add(1).min(i64::MAX.cast_unsigned())
    }

    pub(super) fn write(&self, key: &mut KeyView) {
        self.encode(|id, name, value| key.put_by_id(id, name, value));
    }

    /// Passes the ID, the name and the value of the entry's element to `store`.
    pub(super) fn encode<R>(&self, store: impl FnOnce(ElementId, &[u8], &[u8]) -> R) -> R {
        let mut value = Vec::new();
        varint::put(&mut value, self.delivered_ms);
        varint::put(&mut value, self.delivery_count);
        value.extend_from_slice(&self.consumer);
        let name = self.id.0.to_be_bytes();
        let is_hashed = self.element_id.raw >> SECTION_SHIFT & 3 == HASHED_PENDING_SECTION;
        store(self.element_id, if is_hashed { &name } else { b"" }, &value)
    }
}

impl Group {
    /// The number of [released](PendingEntry::is_released) entries. They are scanned only if they share their list with
    /// a consumer whose name is empty.
    pub(super) fn released_count(&self, key: &KeyView) -> usize {
        if self.consumer(key, b"").is_none() {
            return self.pending_counts(key).get(&b""[..]).copied().unwrap_or(0);
        }
        self.pending_of(key, b"", Id::ZERO).filter(PendingEntry::is_released).count()
    }

    /// The element ID under which a primary of `rank` stores the pending entry `id`.
    fn pending_element_id(&self, id: Id, rank: u8) -> ElementId {
        let (ms, sequence) = id.parts();
        if ms >> PENDING_MS_BITS == 0 && sequence >> PENDING_SEQUENCE_BITS == 0 {
            let id = u128::from(ms) << PENDING_SEQUENCE_BITS | u128::from(sequence);
            return element_id(self.number, PENDING_SECTION, id, rank);
        }
        element_id(self.number, HASHED_PENDING_SECTION, hash(&id.0.to_be_bytes(), 80), rank)
    }

    /// Creates a pending entry for `consumer` outside the normal order of delivery, as `XCLAIM FORCE` does.
    /// The caller must store it with [`PendingEntry::write`].
    pub(super) fn new_pending(&self, key: &KeyView, id: Id, consumer: &[u8]) -> PendingEntry {
        PendingEntry {
            delivered_ms: key.now().0,
            delivery_count: 1,
            consumer: consumer.to_vec(),
            ..self.blank_pending(id)
        }
    }

    /// Like [`Group::new_pending`], with neither a delivery nor a consumer.
    pub(super) fn blank_pending(&self, id: Id) -> PendingEntry {
        let element_id = self.pending_element_id(id, SHARED_RANK);
        PendingEntry { id, element_id, delivered_ms: 0, delivery_count: 0, consumer: Vec::new() }
    }

    /// Makes the entries `ids` pending for `consumer`, and adds them to the delivery history. The caller must
    /// store the group.
    pub(super) fn record_deliveries(
        &mut self,
        key: &mut KeyView,
        ids: impl Iterator<Item = Id>,
        consumer: &[u8],
    ) {
        for id in ids {
            let mut pending = self.new_pending(key, id, consumer);
            // Overwrite the elements of earlier deliveries instead of deleting them. After a network
            // partition, the other side's delivery history may win the merge, and one of those elements may
            // then be the only one that is not stale.
            for earlier in Vec::from_iter(self.stored_for(key, id)) {
                PendingEntry { element_id: earlier.element_id, ..pending.clone() }.write(key);
            }
            if id > self.delivery_history.end_id() {
                self.delivery_history.record(key.primary_rank(), id);
                pending.element_id = self.pending_element_id(id, key.primary_rank());
            }
            pending.write(key);
        }
        if let Some(end_id) = self.delivery_history.end_id_of_range_to_discard() {
            // The history is too long, so its oldest range is discarded. First delete the stale elements of
            // acknowledged entries in that range, while the history still shows that they are stale.
            let stale_ids: Vec<ElementId> = self
                .stored_from(key, self.delivery_history.start_id)
                .take_while(|pending| pending.id <= end_id)
                .filter(|pending| self.is_stale(key, pending) && self.pending(key, pending.id).is_none())
                .map(|pending| pending.element_id)
                .collect();
            key.remove_all(stale_ids);
            self.delivery_history.discard_through(end_id);
        }
    }

    /// Whether the stream entry was delivered to the group by a primary other than the one that wrote
    /// `pending`.
    fn is_stale(&self, key: &KeyView, pending: &PendingEntry) -> bool {
        let ranks = pending.element_id.primary_rank().zip(self.delivery_history.rank_of(pending.id));
        if ranks.is_none_or(|(entry_rank, recorded_rank)| entry_rank == recorded_rank) {
            return false;
        }
        // The primary that the delivery history names cannot have delivered an entry that was added on the
        // other side of a network partition. Such an entry is recognizable because the group's cursor has not
        // reached it yet.
        key.get_by_id(entry::element_id(pending.id)).is_none_or(|entry| {
            self.cursors(key)
                .iter()
                .any(|(rank, cursor)| *rank == entry::primary_rank_of(entry) && pending.id <= *cursor)
        })
    }

    /// The elements that are stored for the entry `id` under any rank, including stale ones.
    fn stored_for(&self, key: &KeyView, id: Id) -> impl Iterator<Item = PendingEntry> {
        count_lookups(1);
        let first_element_id = self.pending_element_id(id, 0);
        key.iter(KIND, key.index_of(first_element_id))
            .take_while(move |element| element.id.raw >> RANK_BITS == first_element_id.raw >> RANK_BITS)
            .map(PendingEntry::decode)
    }

    /// Looks up the pending entry `id`.
    pub(super) fn pending(&self, key: &KeyView, id: Id) -> Option<PendingEntry> {
        self.stored_for(key, id).find(|pending| !self.is_stale(key, pending))
    }

    /// Removes `id` from the pending entries. Returns whether it was pending.
    pub(super) fn acknowledge(&self, key: &mut KeyView, id: Id) -> bool {
        let mut was_pending = false;
        for pending in Vec::from_iter(self.stored_for(key, id)) {
            was_pending |= !self.is_stale(key, &pending);
            key.remove_by_id(pending.element_id);
        }
        was_pending
    }

    /// Acknowledges all pending entries of `consumer`, and returns their number. If they are many, scans the group
    /// and removes them in bulk.
    pub(super) fn acknowledge_all(&self, key: &mut KeyView, consumer: &[u8]) -> Result<usize, CommandError> {
        let count_max = key.elements().inline_removals_max();
        let ids = Vec::from_iter(
            self.pending_of(key, consumer, Id::ZERO).map(|pending| pending.id).take(count_max + 1),
        );
        if ids.len() <= count_max {
            return Ok(ids.into_iter().filter(|id| self.acknowledge(key, *id)).count());
        }
        key.require_offload()?;
        let (snapshot, mut count) = (key.clone(), 0);
        let by_entry = self
            .elements(key)
            .filter(Element::is_pending_entry)
            .chunk_by(|element| element.id.raw >> RANK_BITS);
        let owned = by_entry.into_iter().map(|(_, copies)| Vec::from_iter(copies)).filter(|copies| {
            let valid =
                copies.iter().map(PendingEntry::decode).find(|pending| !self.is_stale(&snapshot, pending));
            valid.is_some_and(|pending| pending.consumer == consumer)
        });
        key.remove_scanned(owned.inspect(|_| count += 1).flatten())?;
        Ok(count)
    }

    /// Iterates over the pending entries whose IDs are `start_id` or higher, in ascending order of ID.
    pub(super) fn all_pending(&self, key: &KeyView, start_id: Id) -> impl Iterator<Item = PendingEntry> {
        let mut previous_id = None;
        self.stored_from(key, start_id).filter(move |pending| {
            !self.is_stale(key, pending) && previous_id.replace(pending.id) != Some(pending.id)
        })
    }

    /// Like [`Group::all_pending`], for the entries of `consumer`.
    pub(super) fn pending_of(
        &self,
        key: &KeyView,
        consumer: &[u8],
        start_id: Id,
    ) -> impl Iterator<Item = PendingEntry> {
        let list = key.elements().pending_list(PendingListId::of_consumer(self.number, consumer));
        let entries = list.iter_from(start_id.0).map(PendingEntry::decode);
        entries.filter(|pending| self.pending(key, pending.id).as_ref() == Some(pending))
    }

    /// The pending entries that have been idle for at least `min_idle_ms` and whose stream entries still exist, starting
    /// with the longest idle one. Keeps no pages in memory.
    pub(super) fn claimable(&self, key: &KeyView, min_idle_ms: u64) -> impl Iterator<Item = PendingEntry> {
        let elements = key.elements().scan_pending_by_time(self.number);
        elements
            .map(|element| PendingEntry::decode(&element))
            .take_while(move |pending| pending.idle_ms(key) >= min_idle_ms)
            .filter(|pending| {
                key.with_element(entry::element_id(pending.id), |_| ()).is_some()
                    && key.with_temporary_pages(|key| self.pending(key, pending.id)).as_ref() == Some(pending)
            })
    }

    /// The IDs of the elements that [`Group::acknowledge`] would remove for the entry `id`. Keeps no pages in memory.
    pub(super) fn pending_element_ids(&self, key: &KeyView, id: Id) -> Vec<ElementId> {
        key.with_temporary_pages(|key| self.stored_for(key, id).map(|pending| pending.element_id).collect())
    }

    /// The highest ID of any pending entry.
    pub(super) fn last_pending_id(&self, key: &KeyView) -> Option<Id> {
        let last_id = |list: PendingList<'_>| {
            let mut entries = list.iter_back().map(PendingEntry::decode);
            entries.find(|pending| !self.is_stale(key, pending)).map(|pending| pending.id)
        };
        key.elements().pending_lists_by_rank(self.number).filter_map(last_id).max()
    }

    /// The number of pending entries.
    pub(super) fn pending_count(&self, key: &KeyView) -> usize {
        let acknowledged = self.miscounted(key).filter(|(_, valid)| valid.is_none());
        key.elements().pending_count(self.number).saturating_sub(acknowledged.count())
    }

    /// The number of pending entries of each consumer that has any, by the consumer's name.
    pub(super) fn pending_counts<'a>(&self, key: &'a KeyView) -> BTreeMap<&'a [u8], usize> {
        let mut counts = BTreeMap::from_iter(key.elements().pending_counts(self.number));
        let mut add = |pending: PendingEntry, amount| {
            if let Some(count) = counts.get_mut(&pending.consumer[..]) {
                *count = count.saturating_add_signed(amount);
            }
        };
        for (stale, valid) in self.miscounted(key) {
            add(stale, -1);
            valid.into_iter().for_each(|valid| add(valid, 1));
        }
        counts.retain(|_, count| *count > 0);
        counts
    }

    /// The stale elements that the index counts, each with the element that is valid for the same entry, if any.
    fn miscounted(&self, key: &KeyView) -> impl Iterator<Item = (PendingEntry, Option<PendingEntry>)> {
        let mut ids = BTreeSet::new();
        for list in key.elements().pending_lists_by_rank(self.number) {
            let rank = list.iter_from(0).next().and_then(|element| element.id.primary_rank());
            // Only an element in a range that another primary has delivered can be stale.
            for range in rank.into_iter().flat_map(|rank| self.delivery_history.ranges_of_other_ranks(rank)) {
                let elements = list.iter_from(range.start().0);
                ids.extend(
                    elements
                        .map(|element| Id(element.pending_entry_id()))
                        .take_while(|id| range.contains(id)),
                );
            }
        }
        let counted = ids.into_iter().filter_map(|id| self.stored_for(key, id).next());
        counted.filter(|pending| self.is_stale(key, pending)).map(|stale| {
            let valid = self.pending(key, stale.id);
            (stale, valid)
        })
    }

    /// Like [`Group::all_pending`], but includes duplicate and stale elements.
    fn stored_from<'a>(
        &self,
        key: &'a KeyView,
        start_id: Id,
    ) -> impl Iterator<Item = PendingEntry> + use<'a> {
        let lists = key.elements().pending_lists_by_rank(self.number);
        let mut lists = Vec::from_iter(lists.map(|list| list.iter_from(start_id.0).peekable()));
        std::iter::from_fn(move || {
            let heads = lists.iter_mut().filter_map(|list| Some((list.peek()?.pending_entry_id(), list)));
            heads.min_by_key(|(id, _)| *id)?.1.next().map(PendingEntry::decode)
        })
    }
}

#[cfg(test)]
mod tests;
