//! A stream's metadata, stored as elements of [`ElementKind::Stream`].
//!
//! The ID of such an element has four fields, starting at the highest bit: the number of a consumer group (42
//! bits), a section within that group (2 bits), an item within that section (80 bits) and a *primary rank* (4
//! bits). The primary rank is the position of the writing node in the key's preference list.
//!
//! In the rank column of the table below, "writer's" means that the ID contains the rank of the node that
//! wrote the element, so primaries of different ranks write different elements. "Shared" means that all
//! primaries write the same element, whose ID contains [`SHARED_RANK`]. "Either" means that both forms occur.
//! The last two columns show the element's content: a name, which may be empty, and a value.
//!
//! | element | group | section | item | rank | name | value |
//! |---|---|---|---|---|---|---|
//! | a rank's [`StreamHeader`] | 0 | 0 | 0 | writer's | | last ID, highest deleted ID, entries added |
//! | a rank's [gaps](super::gaps) | 0 | 0 | 1 | writer's | time of the last gap | actor ID, bounds of each gap |
//! | [idempotence](super::idempotence) state | 0 | 1, 2 | | shared | | |
//! | consumer group | number | 0 | 0 | shared | group name | see [`Group`] |
//! | consumer | number | 1 | hash of the name | shared | consumer name | seen time, active time |
//! | pending entry | number | 2 | entry ID | either | | delivery time and count, consumer |
//! | pending entry with a large ID | number | 3 | hash of the entry ID | either | entry ID | as above |
//!
//! A group's number is the hash of its name, so both sides of a network partition derive the same number.
//! [`super::pending_list`] describes the pending entries.

pub(super) use gyre_rdb::StreamConsumer as Consumer;
use gyre_storage::{Element, ElementId, ElementKind, SHARED_RANK, varint};

use super::delivery_history::DeliveryHistory;
use super::id::Id;
use super::skipped::{SkippedEntries, SkippedRange};
use crate::KeyView;
use crate::error::CommandError;

pub(super) const KIND: ElementKind = ElementKind::Stream;

pub(super) const GROUP_SHIFT: u32 = ElementId::GROUP_SHIFT;
pub(super) const SECTION_SHIFT: u32 = 84;
pub(super) const RANK_BITS: u32 = 4;
const CONSUMERS_SECTION: u128 = 1;
pub(super) const PENDING_SECTION: u128 = 2;
pub(super) const HASHED_PENDING_SECTION: u128 = 3;

pub(super) fn element_id(group: u128, section: u128, item: u128, rank: u8) -> ElementId {
    let raw = group << GROUP_SHIFT | section << SECTION_SHIFT | item << RANK_BITS | u128::from(rank);
    ElementId { kind: KIND, raw }
}

/// The hash of `name`, truncated to a length of `bits` by keeping the most significant bits.
pub(super) fn hash(name: &[u8], bits: u32) -> u128 {
    ElementId::from_name(KIND, name).raw >> (u128::BITS - bits)
}

pub(super) fn gaps_element_id(rank: u8) -> ElementId {
    element_id(0, 0, 1, rank)
}

/// Appends the entry ID `id` to `out`, as two varints.
pub(super) fn put_id(out: &mut Vec<u8>, id: Id) {
    let (ms, sequence) = id.parts();
    varint::put(out, ms);
    varint::put(out, sequence);
}

/// Appends a list of primary ranks and entry IDs to `out`, preceded by its length.
fn put_ranked_ids(out: &mut Vec<u8>, ranked_ids: &[(u8, Id)]) {
    varint::put(out, ranked_ids.len() as u64);
    for (rank, id) in ranked_ids {
        varint::put(out, (*rank).into());
        put_id(out, *id);
    }
}

/// Reads varints from an element's value. Reading past the end of the value yields 0.
pub(super) struct VarintReader<'a>(pub(super) &'a [u8]);

impl VarintReader<'_> {
    pub(super) fn number(&mut self) -> u64 {
        let (number, rest) = varint::take(self.0).unwrap_or_default();
        self.0 = rest;
        number
    }

    pub(super) fn id(&mut self) -> Id {
        let ms = self.number();
        Id::new(ms, self.number())
    }

    /// Reads a list that [`put_ranked_ids`] has written.
    fn ranked_ids(&mut self) -> Vec<(u8, Id)> {
        let length = self.number();
        let next =
            |_| (!self.0.is_empty()).then(|| (u8::try_from(self.number()).unwrap_or(SHARED_RANK), self.id()));
        (0..length).map_while(next).collect()
    }
}

/// A *header*: a stream's last ID, highest deleted ID and number of entries added. Each primary rank has its
/// own stored header, so that concurrent primaries do not overwrite each other's values.
/// [`StreamHeader::aggregate`] combines the stored headers into the values for the whole stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct StreamHeader {
    /// The ID of the last entry added.
    pub(super) last_id: Id,
    /// The highest ID that `XDEL` has deleted. Trimming does not change it.
    pub(super) max_deleted_id: Id,
    /// The number of entries added.
    pub(super) entries_added: u64,
    /// The exclusive bounds of the latest long run of entries that other ranks have added, or two zeros. A group need
    /// not search that run for entries of this rank, which after a failover could mean searching the whole stream.
    pub(super) idle_range: (Id, Id),
}

impl StreamHeader {
    fn element_id(rank: u8) -> ElementId {
        element_id(0, 0, 0, rank)
    }

    /// Iterates over the stored headers, each with its primary rank.
    pub(super) fn all(key: &KeyView) -> impl Iterator<Item = (u8, StreamHeader)> + Clone {
        let last_header_id = StreamHeader::element_id(SHARED_RANK);
        let headers = key.iter(KIND, 0).take_while(move |element| element.id <= last_header_id);
        headers.map(|element| {
            let mut reader = VarintReader(element.value());
            let header = StreamHeader {
                last_id: reader.id(),
                max_deleted_id: reader.id(),
                entries_added: reader.number(),
                idle_range: (reader.id(), reader.id()),
            };
            (u8::try_from(element.id.raw).unwrap_or(SHARED_RANK), header)
        })
    }

    /// Combines the headers of all ranks: takes the maximum of each ID, and the sum of the counts.
    pub(super) fn aggregate(key: &KeyView) -> StreamHeader {
        StreamHeader::all(key).fold(StreamHeader::default(), |combined, (_, header)| StreamHeader {
            last_id: combined.last_id.max(header.last_id),
            max_deleted_id: combined.max_deleted_id.max(header.max_deleted_id),
            entries_added: combined.entries_added.wrapping_add(header.entries_added),
            ..combined
        })
    }

    /// Updates the header of `rank`, creating it if necessary.
    pub(super) fn update(key: &mut KeyView, rank: u8, update: impl FnOnce(&mut StreamHeader)) {
        let mut header =
            StreamHeader::all(key).find(|(other_rank, _)| *other_rank == rank).unwrap_or_default().1;
        update(&mut header);
        let mut value = Vec::with_capacity(size_of::<StreamHeader>());
        put_id(&mut value, header.last_id);
        put_id(&mut value, header.max_deleted_id);
        varint::put(&mut value, header.entries_added);
        if header.idle_range != <_>::default() {
            put_id(&mut value, header.idle_range.0);
            put_id(&mut value, header.idle_range.1);
        }
        key.put_by_id(StreamHeader::element_id(rank), b"", &value);
    }
}

/// A consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(super) struct Group {
    pub(super) name: Vec<u8>,
    /// The hash of `name`. It forms the upper bits of the ID of every element that belongs to this group.
    pub(super) number: u128,
    /// The position that a client has set, for example with `XGROUP CREATE` or `XGROUP SETID`. Only entries
    /// with higher IDs are delivered.
    pub(super) start_id: Id,
    /// The highest ID that has been delivered to the group, or `start_id` if there has been no delivery since
    /// `start_id` was set.
    pub(super) last_delivered_id: Id,
    /// The `entries-read` counter: the number of entries with IDs up to `last_delivered_id` that have ever
    /// been added to the stream. `None` if that number is unknown.
    pub(super) entries_read: Option<u64>,
    /// For each primary rank, the ID up to which the group has scanned that rank's entries for ones to
    /// deliver. Usually this is the `last_id` that the rank's [`StreamHeader`] had at the time of the scan.
    /// If that `last_id` has changed since the scan, a primary of that rank may have added entries on the
    /// other side of a network partition. Those entries have not been delivered, even though their IDs may be
    /// lower than `last_delivered_id`.
    scanned_ids: Vec<(u8, Id)>,
    /// The IDs of the late entries that have been delivered, which are kept so that those entries are not
    /// delivered again. A late entry is one that arrived after entries with higher IDs (see [`super::gaps`]).
    pub(super) delivered_late_ids: Vec<Id>,
    pub(super) delivery_history: DeliveryHistory,
    pub(super) skipped: SkippedEntries,
}

impl Group {
    fn number(name: &[u8]) -> u128 {
        // Number 0 is reserved for the headers and gaps, which belong to no group.
        hash(name, 42).max(1)
    }

    /// A new group named `name`. Set its start position with [`Group::set_start`].
    pub(super) fn new(name: &[u8]) -> Group {
        Group { name: name.to_vec(), number: Group::number(name), ..Group::default() }
    }

    fn decode(element: &Element) -> Group {
        let mut reader = VarintReader(element.value());
        let (start_id, last_delivered_id, entries_read) =
            (reader.id(), reader.id(), reader.number().checked_sub(1));
        let delivered_late_ids =
            (0..reader.number()).map_while(|_| (!reader.0.is_empty()).then(|| reader.id())).collect();
        let delivery_history = DeliveryHistory { start_id: reader.id(), ranges: reader.ranked_ids() };
        let (scanned_ids, delivered_ids) = (reader.ranked_ids(), reader.ranked_ids());
        let range_starts = reader.ranked_ids().into_iter();
        let ranges = range_starts
            .map(|(rank, after_id)| SkippedRange { rank, after_id, last_id: reader.id() })
            .collect();
        let number = element.id.raw >> GROUP_SHIFT;
        Group {
            name: element.name().to_vec(),
            number,
            start_id,
            last_delivered_id,
            entries_read,
            scanned_ids,
            delivered_late_ids,
            delivery_history,
            skipped: SkippedEntries { delivered_ids, ranges },
        }
    }

    pub(super) fn find(key: &KeyView, name: &[u8]) -> Option<Group> {
        let element = key.get_by_id(element_id(Group::number(name), 0, 0, SHARED_RANK));
        element.filter(|element| element.name() == name).map(Group::decode)
    }

    /// All groups, sorted by name.
    pub(super) fn all(key: &KeyView) -> Vec<Group> {
        let (mut groups, mut number) = (Vec::new(), 1);
        // Stop after the highest possible group number. A larger one would overflow the element ID, and the
        // search would start over.
        while number <= u128::MAX >> GROUP_SHIFT
            && let Some(element) = key.iter(KIND, key.index_of(element_id(number, 0, 0, 0))).next()
        {
            number = element.id.raw >> GROUP_SHIFT;
            if element.id == element_id(number, 0, 0, SHARED_RANK) {
                groups.push(Group::decode(element));
            }
            number += 1;
        }
        groups.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        groups
    }

    pub(super) fn write(&self, key: &mut KeyView) {
        let mut value = Vec::new();
        put_id(&mut value, self.start_id);
        put_id(&mut value, self.last_delivered_id);
        varint::put(
            &mut value,
            self.entries_read.and_then(|entries_read| entries_read.checked_add(1)).unwrap_or(0),
        );
        varint::put(&mut value, self.delivered_late_ids.len() as u64);
        self.delivered_late_ids.iter().for_each(|id| put_id(&mut value, *id));
        put_id(&mut value, self.delivery_history.start_id);
        put_ranked_ids(&mut value, &self.delivery_history.ranges);
        put_ranked_ids(&mut value, &self.scanned_ids);
        let SkippedEntries { delivered_ids, ranges } = &self.skipped;
        put_ranked_ids(&mut value, delivered_ids);
        put_ranked_ids(&mut value, &Vec::from_iter(ranges.iter().map(|range| (range.rank, range.after_id))));
        ranges.iter().for_each(|range| put_id(&mut value, range.last_id));
        key.put_by_id(element_id(self.number, 0, 0, SHARED_RANK), &self.name, &value);
    }

    /// The elements of the group, of its consumers and of its pending entries.
    pub(super) fn elements(&self, key: &KeyView) -> impl Iterator<Item = Element> + use<> {
        let (number, first_index) = (self.number, key.index_of(element_id(self.number, 0, 0, 0)));
        key.scan(KIND, first_index..usize::MAX)
            .take_while(move |element| element.id.raw >> GROUP_SHIFT == number)
    }

    /// Positions the group so that exactly the entries after `start_id` are delivered.
    pub(super) fn set_start(&mut self, key: &KeyView, start_id: Id) {
        (self.start_id, self.last_delivered_id) = (start_id, start_id);
        self.delivered_late_ids.clear();
        self.skipped = SkippedEntries::default();
        self.mark_all_scanned(key);
    }

    /// Records that the group has scanned the entries of every primary rank up to that rank's current last
    /// ID.
    fn mark_all_scanned(&mut self, key: &KeyView) {
        self.scanned_ids = StreamHeader::all(key).map(|(rank, header)| (rank, header.last_id)).collect();
    }

    /// The group's *cursor* for each primary rank: entries of that rank with a higher ID are new to the
    /// group.
    pub(super) fn cursors(&self, key: &KeyView) -> Vec<(u8, Id)> {
        let cursor = |(rank, header): (u8, StreamHeader)| {
            let scanned_id = self
                .scanned_ids
                .iter()
                .find(|(other_rank, _)| *other_rank == rank)
                .map_or(Id::ZERO, |(_, scanned_id)| *scanned_id);
            let delivered_up_to = if scanned_id == header.last_id {
                self.last_delivered_id
            } else {
                self.last_delivered_id.min(scanned_id)
            };
            let (cursor, (idle_start, idle_end)) = (delivered_up_to.max(self.start_id), header.idle_range);
            if (idle_start..idle_end).contains(&cursor) {
                return (rank, cursor.max(self.last_delivered_id.min(Id(idle_end.0 - 1))));
            }
            (rank, cursor)
        };
        StreamHeader::all(key).map(cursor).collect()
    }

    /// Records that a read which started at `cursors` (from [`Group::cursors`]) has delivered all entries up
    /// to and including `end_id`. `has_more` is true if the read stopped because it reached its `COUNT`, so
    /// that undelivered entries may remain.
    pub(super) fn advance(&mut self, key: &KeyView, cursors: &[(u8, Id)], end_id: Id, has_more: bool) {
        if has_more && end_id < self.last_delivered_id {
            // This read reached its `COUNT` while it was still catching up on entries below
            // `last_delivered_id`. Advance the cursors that are below `last_delivered_id` only as far as
            // `end_id`, so that the next read continues from there.
            let lagging_cursors = cursors.iter().filter(|(_, cursor)| *cursor < self.last_delivered_id);
            let lagging_cursors: Vec<(u8, Id)> =
                lagging_cursors.map(|(rank, cursor)| (*rank, end_id.max(*cursor))).collect();
            self.scanned_ids
                .retain(|(rank, _)| lagging_cursors.iter().all(|(other_rank, _)| other_rank != rank));
            self.scanned_ids.extend(lagging_cursors);
        } else {
            self.last_delivered_id = self.last_delivered_id.max(end_id);
            self.mark_all_scanned(key);
        }
    }
}

impl Group {
    fn consumer_element_id(&self, name: &[u8]) -> ElementId {
        element_id(self.number, CONSUMERS_SECTION, hash(name, 80), SHARED_RANK)
    }

    pub(super) fn consumer(&self, key: &KeyView, name: &[u8]) -> Option<Consumer> {
        key.get_by_id(self.consumer_element_id(name)).map(decode_consumer)
    }

    /// The index of the first element of the group's `section`.
    fn section_start(&self, key: &KeyView, section: u128) -> usize {
        key.index_of(element_id(self.number, section, 0, 0))
    }

    pub(super) fn consumer_count(&self, key: &KeyView) -> usize {
        self.section_start(key, PENDING_SECTION) - self.section_start(key, CONSUMERS_SECTION)
    }

    /// All consumers, sorted by name.
    pub(super) fn consumers(&self, key: &KeyView) -> Vec<Consumer> {
        let elements =
            key.iter(KIND, self.section_start(key, CONSUMERS_SECTION)).take(self.consumer_count(key));
        let mut consumers: Vec<Consumer> = elements.map(decode_consumer).collect();
        consumers.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        consumers
    }

    pub(super) fn write_consumer(&self, key: &mut KeyView, consumer: &Consumer) {
        let mut value = Vec::new();
        varint::put(&mut value, consumer.seen_ms);
        varint::put(&mut value, consumer.active_ms.map_or(0, |ms| ms + 1));
        key.put_by_id(self.consumer_element_id(&consumer.name), &consumer.name, &value);
    }

    pub(super) fn remove_consumer(&self, key: &mut KeyView, name: &[u8]) {
        key.remove_by_id(self.consumer_element_id(name));
    }
}

fn decode_consumer(element: &Element) -> Consumer {
    let mut reader = VarintReader(element.value());
    Consumer {
        name: element.name().to_vec(),
        seen_ms: reader.number(),
        active_ms: reader.number().checked_sub(1),
    }
}

/// The total number of consumers in all groups.
pub(super) fn consumer_count(key: &KeyView) -> usize {
    Group::all(key).iter().map(|group| group.consumer_count(key)).sum()
}

/// Returns whether the stream exists. Fails if the key has another type.
pub(super) fn stream_exists(key: &KeyView) -> Result<bool, CommandError> {
    key.check_kind(KIND)?;
    Ok(key.len(KIND) > 0)
}

/// The number of entries that have ever been added to the stream.
pub(super) fn entries_added(elements: &gyre_storage::Elements) -> u64 {
    let env = crate::key_view::CommandEnv { now: gyre_storage::UnixMillis(0), actor: 0, random_seed: 0 };
    StreamHeader::aggregate(&KeyView::new(elements.clone(), None, env)).entries_added
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::empty_key_view;

    /// `entries_read` is stored incremented by one, with 0 meaning unknown, so `u64::MAX` cannot be stored.
    #[test]
    fn the_highest_numbered_group_is_listed_once_and_a_read_counter_of_u64_max_is_stored_as_unknown() {
        let mut key = empty_key_view(1);
        let group =
            Group { number: u128::MAX >> GROUP_SHIFT, entries_read: Some(u64::MAX), ..Group::new(b"last") };
        group.write(&mut key);
        assert_eq!(Group::all(&key), [Group { entries_read: None, ..group }]);
    }
}
