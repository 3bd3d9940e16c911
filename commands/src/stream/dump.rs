//! Converts streams to and from their representation in Redis's RDB files.

use std::collections::BTreeMap;

use gyre_rdb as rdb;
use gyre_storage::{Element, ElementKind, ElementScan, Elements, UnixMillis, Version};

use super::entry;
use super::id::Id;
use super::pending_scan::scan_pending;
use super::state::{Consumer, Group, StreamHeader};
use crate::{CommandEnv, KeyView};

/// Converts `entries` to their RDB representation, together with the metadata and groups of the stream in `key`.
pub(crate) fn to_rdb(entries: &[Element], key: Option<&KeyView>) -> rdb::StreamValue {
    let entries = entries.iter().map(|element| rdb::StreamEntry {
        id: entry::id_of(element).0,
        fields_and_values: entry::fields_and_values(element).map(<[u8]>::to_vec).collect(),
    });
    let Some(key) = key else {
        return rdb::StreamValue { entries: entries.collect(), ..rdb::StreamValue::default() };
    };
    let header = StreamHeader::aggregate(key);
    rdb::StreamValue {
        entries: entries.collect(),
        last_id: header.last_id.0,
        max_deleted_id: header.max_deleted_id.0,
        entries_added: header.entries_added,
        groups: Group::all(key).iter().map(|group| group_to_rdb(key, group)).collect(),
    }
}

fn group_to_rdb(key: &KeyView, group: &Group) -> rdb::ConsumerGroup {
    let mut consumers = group.consumers(key);
    let mut consumer_indexes: BTreeMap<Vec<u8>, usize> =
        consumers.iter().map(|consumer| consumer.name.clone()).zip(0..).collect();
    let pending = scan_pending(key, group, None, Id::ZERO).map(|mut pending| {
        // This version of the format has no released entries. The delivery time still lets any consumer claim the entry.
        if let Some(first) = consumers.first().filter(|_| pending.is_released()) {
            pending.consumer.clone_from(&first.name);
        }
        let consumer = *consumer_indexes.entry(pending.consumer).or_insert_with_key(|name| {
            // The pending entry's consumer no longer exists. This happens if one side of a network partition
            // deleted the consumer while the other side delivered the entry to that consumer. In an RDB file,
            // every pending entry needs a consumer, so recreate the consumer.
            consumers.push(Consumer { name: name.clone(), seen_ms: pending.delivered_ms, active_ms: None });
            consumers.len() - 1
        });
        rdb::PendingEntry {
            id: pending.id.0,
            consumer,
            delivered_ms: pending.delivered_ms,
            delivery_count: pending.delivery_count,
        }
    });
    let pending = pending.collect();
    rdb::ConsumerGroup {
        name: group.name.clone(),
        last_id: group.last_delivered_id.0,
        entries_read: group.entries_read,
        consumers,
        pending,
    }
}

/// Converts `stream` to the elements of a key. Passes those of the pending entries, which may be many, to `add_pending`,
/// and returns the others.
pub(crate) fn from_rdb(
    stream: &rdb::StreamValue,
    now: UnixMillis,
    mut add_pending: impl FnMut(Element),
) -> ElementScan {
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
        for pending in &rdb_group.pending {
            let consumer =
                rdb_group.consumers.get(pending.consumer).map_or(&b""[..], |consumer| &consumer.name);
            let mut stored_pending = group.new_pending(key, Id(pending.id), consumer);
            (stored_pending.delivered_ms, stored_pending.delivery_count) =
                (pending.delivered_ms, pending.delivery_count);
            add_pending(
                stored_pending.encode(|id, name, value| Element::new(id, Version::ZERO, name, value)),
            );
        }
    }
    key.elements().scan_collection(ElementKind::Stream)
}
