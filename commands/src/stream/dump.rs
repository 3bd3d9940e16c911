//! Converts streams to and from their representation in Redis's RDB files.

use std::iter::once;
use std::sync::Arc;

use gyre_rdb::{self as rdb, GroupItem, Part};
use gyre_storage::{
    Element, ElementKind, ElementScan, Elements, Sorter, SpillSpace, UnixMillis, Version, repeated_name_bytes,
};
use itertools::Itertools;

use super::entry;
use super::id::Id;
use super::pending_list::PendingEntry;
use super::pending_scan::scan_pending;
use super::state::{Consumer, Group, StreamHeader};
use crate::error::CommandError;
use crate::limits::{check_group_or_consumer_name, check_pending_name_bytes};
use crate::{CommandEnv, KeyView};

/// A stream that has only `entries`.
pub(crate) fn entries_to_rdb(entries: &[Element]) -> rdb::StreamValue {
    let entries = entries.iter().map(|element| rdb::StreamEntry {
        id: entry::id_of(element).0,
        fields_and_values: entry::fields_and_values(element).map(<[u8]>::to_vec).collect(),
    });
    rdb::StreamValue { entries: entries.collect(), ..rdb::StreamValue::default() }
}

/// The parts that follow the entries of the stream in `key`. The iterator reads the pending entries as it advances.
pub(crate) fn metadata_parts(key: KeyView) -> impl Iterator<Item = Part> {
    let (header, groups) = (StreamHeader::aggregate(&key), Group::all(&key));
    let metadata = rdb::StreamValue {
        last_id: header.last_id.0,
        max_deleted_id: header.max_deleted_id.0,
        entries_added: header.entries_added,
        ..rdb::StreamValue::default()
    };
    let count = GroupItem::Count(groups.len());
    let items = groups.into_iter().flat_map(move |group| group_items(key.clone(), Arc::new(group)));
    once(Part::StreamMetadata(metadata)).chain(once(count).chain(items).map(Part::Group))
}

fn group_items(key: KeyView, group: Arc<Group>) -> impl Iterator<Item = GroupItem> {
    let header = GroupItem::Header {
        name: group.name.clone(),
        last_id: group.last_delivered_id.0,
        entries_read: group.entries_read,
    };
    let owners = owners(&key, &group);
    let pending_count = GroupItem::Count(owners.iter().map(|owner| owner.pending_count).sum());
    let consumer_count = GroupItem::Count(owners.len());
    let scan = move |name: Option<Vec<u8>>| scan_pending(key.clone(), Arc::clone(&group), name, Id::ZERO);
    let deliveries = scan(None).map(|PendingEntry { id, delivered_ms, delivery_count, .. }| {
        GroupItem::Delivery { id: id.0, delivered_ms, delivery_count }
    });
    let consumers = owners.into_iter().flat_map(move |owner| {
        let released = owner.has_released_entries.then(|| scan(Some(Vec::new())));
        let owned = scan(Some(owner.consumer.name.clone())).chain(released.into_iter().flatten());
        let header = [GroupItem::Consumer(owner.consumer), GroupItem::Count(owner.pending_count)];
        header.into_iter().chain(owned.map(|pending| GroupItem::OwnedId(pending.id.0)))
    });
    [header, pending_count].into_iter().chain(deliveries).chain([consumer_count]).chain(consumers)
}

/// A consumer as it is dumped.
struct Owner {
    consumer: Consumer,
    pending_count: usize,
    has_released_entries: bool,
}

/// Assigns each pending entry of `group` to a consumer, as the format requires.
fn owners(key: &KeyView, group: &Group) -> Vec<Owner> {
    let mut counts = group.pending_counts(key);
    let mut owners = Vec::from_iter(group.consumers(key).into_iter().map(|consumer| {
        let pending_count = counts.remove(&consumer.name[..]).unwrap_or(0);
        Owner { consumer, pending_count, has_released_entries: false }
    }));
    for (name, pending_count) in counts {
        if let Some(first) = owners.first_mut().filter(|_| name.is_empty()) {
            // The delivery time of a released entry still lets any consumer claim it.
            first.pending_count += pending_count;
            first.has_released_entries = true;
        } else {
            // One side of a network partition may have deleted the consumer while the other delivered to it.
            let seen_ms =
                group.pending_of(key, name, Id::ZERO).next().map_or(0, |pending| pending.delivered_ms);
            let consumer = Consumer { name: name.to_vec(), seen_ms, active_ms: None };
            owners.push(Owner { consumer, pending_count, has_released_entries: false });
        }
    }
    owners
}

/// Matches the deliveries in a payload with their consumers in bounded memory, by a sort-merge join.
pub(crate) struct PendingJoin {
    /// The group and the consumer to which the next item belongs.
    group: Group,
    consumer: Vec<u8>,
    /// The space that the copies of the consumers' names take so far.
    name_bytes: usize,
    deliveries: Sorter,
    owners: Sorter,
}

impl PendingJoin {
    pub(crate) fn new(space: &SpillSpace) -> PendingJoin {
        PendingJoin {
            group: Group::default(),
            consumer: Vec::new(),
            name_bytes: 0,
            deliveries: Sorter::by_id(space),
            owners: Sorter::by_id(space),
        }
    }

    /// Adds the next item of the payload.
    ///
    /// # Errors
    /// Fails if a name is too long, or if the copies of the names in the pending entries would take too much space.
    pub(crate) fn add(&mut self, item: GroupItem) -> Result<(), CommandError> {
        match item {
            GroupItem::Count(_) => {}
            GroupItem::Header { name, .. } => {
                check_group_or_consumer_name(&name)?;
                self.group = Group::new(&name);
            }
            GroupItem::Delivery { id, delivered_ms, delivery_count } => {
                let mut pending = self.group.blank_pending(Id(id));
                (pending.delivered_ms, pending.delivery_count) = (delivered_ms, delivery_count);
                self.deliveries.push(to_element(&pending));
            }
            GroupItem::Consumer(consumer) => {
                check_group_or_consumer_name(&consumer.name)?;
                self.consumer = consumer.name;
            }
            GroupItem::OwnedId(id) => {
                self.name_bytes += repeated_name_bytes(&self.consumer, 1);
                check_pending_name_bytes(self.name_bytes)?;
                let mut pending = self.group.blank_pending(Id(id));
                pending.consumer.clone_from(&self.consumer);
                self.owners.push(to_element(&pending));
            }
        }
        Ok(())
    }

    /// The elements of the pending entries. Yields `None` unless each delivery has exactly one owner.
    pub(crate) fn finish(self) -> impl Iterator<Item = Option<Element>> {
        self.deliveries.sort([]).zip_longest(self.owners.sort([])).map(|pair| {
            let (delivery, owner) = pair.both().filter(|(delivery, owner)| delivery.id == owner.id)?;
            let mut pending = PendingEntry::decode(&delivery);
            pending.consumer = owner.pending_consumer().to_vec();
            Some(to_element(&pending))
        })
    }
}

fn to_element(pending: &PendingEntry) -> Element {
    pending.encode(|id, name, value| Element::new(id, Version::ZERO, name, value))
}

/// Converts `stream` to the elements of a key, except for the pending entries, which come from a [`PendingJoin`].
pub(crate) fn from_rdb(stream: &rdb::StreamValue, now: UnixMillis) -> ElementScan {
    let key = &mut KeyView::new(Elements::default(), None, CommandEnv { now, actor: 0, random_seed: 0 });
    for entry in &stream.entries {
        let fields: Vec<&[u8]> = entry.fields_and_values.iter().map(Vec::as_slice).collect();
        entry::add(key, Id(entry.id), None, &fields);
    }
    let last_id = entry::last_id(key).unwrap_or_default().max(Id(stream.last_id));
    let header = StreamHeader {
        last_id,
        max_deleted_id: Id(stream.max_deleted_id),
        entries_added: stream.entries_added,
        ..StreamHeader::default()
    };
    StreamHeader::update(key, 0, |stored_header| *stored_header = header);
    for rdb_group in &stream.groups {
        let mut group = Group::new(&rdb_group.name);
        group.set_start(key, Id(rdb_group.last_id));
        group.entries_read = rdb_group.entries_read;
        group.write(key);
        for consumer in &rdb_group.consumers {
            group.write_consumer(key, consumer);
        }
    }
    key.elements().scan_collection(ElementKind::Stream)
}
