//! Converts streams to and from their representation in Redis's RDB files.

use std::collections::BTreeMap;

use gyre_rdb as rdb;
use gyre_storage::{Elements, Kind, UnixMillis};

use super::id::Id;
use super::state::{Consumer, Group, Head};
use super::{entry, packed};
use crate::{Draft, Surroundings};

/// Converts the stream in `key` to its RDB representation.
pub(crate) fn dumped(key: &Draft) -> rdb::Stream {
    let entries = key.iter(Kind::Entry, 0).map(|element| rdb::StreamEntry {
        id: entry::id_of(element).0,
        words: entry::words(element).map(<[u8]>::to_vec).collect(),
    });
    let head = Head::of(key);
    rdb::Stream {
        entries: entries.collect(),
        last_id: head.last.0,
        deleted_id: head.deleted.0,
        added: head.added,
        groups: Group::all(key).iter().map(|group| dumped_group(key, group)).collect(),
    }
}

fn dumped_group(key: &Draft, group: &Group) -> rdb::Group {
    let mut consumers = group.consumers(key);
    let mut indexes: BTreeMap<Vec<u8>, usize> =
        consumers.iter().map(|consumer| consumer.name.clone()).zip(0..).collect();
    let pending = group.all_pending(key, Id::ZERO).map(|pending| {
        let consumer = *indexes.entry(pending.consumer).or_insert_with_key(|name| {
            // The other side of a partition has deleted the consumer.
            consumers.push(Consumer { name: name.clone(), seen_ms: pending.at_ms, active_ms: None });
            consumers.len() - 1
        });
        rdb::Pending { id: pending.id.0, consumer, delivered_ms: pending.at_ms, count: pending.count }
    });
    let pending = pending.collect();
    let consumers = consumers.into_iter().map(|consumer| rdb::Consumer {
        name: consumer.name,
        seen_ms: consumer.seen_ms,
        active_ms: consumer.active_ms,
    });
    let consumers = consumers.collect();
    rdb::Group { name: group.name.clone(), last_id: group.last.0, read: group.read, consumers, pending }
}

/// Converts `stream` to the elements of a key, in the format of [`pack_element`].
pub(crate) fn restored(stream: &rdb::Stream, now: UnixMillis) -> Vec<(Vec<u8>, Vec<u8>)> {
    let key = &mut Draft::new(Elements::default(), None, Surroundings { now, actor: 0, random: 0 });
    for entry in &stream.entries {
        let words: Vec<&[u8]> = entry.words.iter().map(Vec::as_slice).collect();
        entry::add(key, Id(entry.id), &words);
    }
    let last = entry::last(key).unwrap_or_default().max(Id(stream.last_id));
    let head = Head { last, deleted: Id(stream.deleted_id), added: stream.added };
    Head::change(key, 0, |own| *own = head);
    for from in &stream.groups {
        let mut group = Group::new(&from.name);
        group.begin_at(key, Id(from.last_id));
        group.read = from.read;
        group.write(key);
        for consumer in &from.consumers {
            let (name, seen_ms, active_ms) = (consumer.name.clone(), consumer.seen_ms, consumer.active_ms);
            group.write_consumer(key, &Consumer { name, seen_ms, active_ms });
        }
        for pending in &from.pending {
            let consumer = from.consumers.get(pending.consumer).map_or(&b""[..], |consumer| &consumer.name);
            let mut delivered = group.delivered(key, Id(pending.id), consumer);
            (delivered.at_ms, delivered.count) = (pending.delivered_ms, pending.count);
            delivered.write(key);
        }
    }
    [Kind::Stream, Kind::Entry].into_iter().flat_map(|kind| key.iter(kind, 0)).map(packed).collect()
}
