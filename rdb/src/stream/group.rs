//! The RDB encoding of a consumer group. It lists each pending entry twice: with its delivery time in the group's list,
//! and by its ID in the list of the consumer that owns it.

use std::io::Read;

use super::{EncodingVersion, put_id, read_id};
use crate::primitives::{put_length, put_string};
use crate::source::Source;
use crate::{Error, Part, PartSink};

/// A consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerGroup {
    pub name: Vec<u8>,
    /// The ID of the last delivered entry.
    pub last_id: u128,
    /// The number of entries that the group has read, if known.
    pub entries_read: Option<u64>,
    pub consumers: Vec<StreamConsumer>,
    /// The pending entries list (delivered but not acknowledged), sorted by ID.
    pub pending: Vec<PendingEntry>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamConsumer {
    pub name: Vec<u8>,
    /// The time of the consumer's last attempted read, as a Unix time in milliseconds.
    pub seen_ms: u64,
    /// The time of the consumer's last successful read, if known.
    pub active_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingEntry {
    pub id: u128,
    /// The owning consumer, as an index into [`ConsumerGroup::consumers`].
    pub consumer: usize,
    /// The time of the last delivery, as a Unix time in milliseconds.
    pub delivered_ms: u64,
    /// How many times the entry has been delivered.
    pub delivery_count: u64,
}

/// An item in the encoding of a stream's groups. A group is a `Header`, a list of `Delivery` items, and a list of
/// consumers. A consumer is a `Consumer` and a list of `OwnedId` items.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupItem {
    /// The length of the list that follows. The encoder needs it before each list; the decoder omits it.
    Count(usize),
    /// The start of a [`ConsumerGroup`].
    Header {
        name: Vec<u8>,
        last_id: u128,
        entries_read: Option<u64>,
    },
    /// A [`PendingEntry`], without its consumer.
    Delivery {
        id: u128,
        delivered_ms: u64,
        delivery_count: u64,
    },
    Consumer(StreamConsumer),
    /// The ID of a pending entry of the preceding consumer.
    OwnedId(u128),
}

impl GroupItem {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        match self {
            GroupItem::Count(count) => put_length(out, *count as u64),
            GroupItem::Header { name, last_id, entries_read } => {
                put_string(out, name);
                put_id(out, *last_id);
                put_length(out, entries_read.unwrap_or(u64::MAX));
            }
            GroupItem::Delivery { id, delivered_ms, delivery_count } => {
                out.extend(id.to_be_bytes());
                out.extend(delivered_ms.to_le_bytes());
                put_length(out, *delivery_count);
            }
            GroupItem::Consumer(consumer) => {
                put_string(out, &consumer.name);
                out.extend(consumer.seen_ms.to_le_bytes());
            }
            GroupItem::OwnedId(id) => out.extend(id.to_be_bytes()),
        }
    }
}

impl ConsumerGroup {
    fn header(&self) -> GroupItem {
        GroupItem::Header { name: self.name.clone(), last_id: self.last_id, entries_read: self.entries_read }
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        self.header().put(out);
        GroupItem::Count(self.pending.len()).put(out);
        let mut ids_by_consumer = vec![Vec::new(); self.consumers.len()];
        for &PendingEntry { id, consumer, delivered_ms, delivery_count } in &self.pending {
            GroupItem::Delivery { id, delivered_ms, delivery_count }.put(out);
            ids_by_consumer.get_mut(consumer).into_iter().for_each(|ids| ids.push(id));
        }
        GroupItem::Count(self.consumers.len()).put(out);
        for (consumer, ids) in self.consumers.iter().zip(ids_by_consumer) {
            GroupItem::Consumer(consumer.clone()).put(out);
            GroupItem::Count(ids.len()).put(out);
            ids.into_iter().for_each(|id| GroupItem::OwnedId(id).put(out));
        }
    }

    /// Reads the IDs of `count` pending entries of the consumer with the index `owner`.
    fn read_owned_ids<R: Read>(
        &mut self,
        source: &mut Source<R>,
        owner: usize,
        count: u64,
        sink: &mut PartSink<'_>,
    ) -> Result<(), Error> {
        if let Some((sink, consumer)) = sink.as_mut().zip(self.consumers.get(owner)) {
            sink(Part::Group(GroupItem::Consumer(consumer.clone())));
        }
        for _ in 0..count {
            let id = u128::from_be_bytes(source.array()?);
            if let Some(sink) = sink {
                sink(Part::Group(GroupItem::OwnedId(id)));
                continue;
            }
            let index = self.pending.binary_search_by_key(&id, |pending| pending.id).ok();
            let pending = index.and_then(|index| self.pending.get_mut(index));
            pending
                .ok_or(Error::Malformed("a consumer's pending entry is missing from its group"))?
                .consumer = owner;
        }
        Ok(())
    }
}

/// Reads a group. If there is a `sink`, it receives the group's items, and must match each delivery with its owner.
/// The result then has no pending entries.
pub(super) fn read<R: Read>(
    source: &mut Source<R>,
    version: EncodingVersion,
    sink: &mut PartSink<'_>,
) -> Result<ConsumerGroup, Error> {
    const NO_CONSUMER: usize = usize::MAX;
    let (name, last_id) = (source.string()?, read_id(source)?);
    let entries_read = if version >= EncodingVersion::Two { source.length()? } else { u64::MAX };
    let entries_read = (entries_read != u64::MAX).then_some(entries_read);
    let mut group = ConsumerGroup { name, last_id, entries_read, consumers: Vec::new(), pending: Vec::new() };
    if let Some(sink) = sink {
        sink(Part::Group(group.header()));
    }
    for _ in 0..source.length()? {
        let (id, delivered_ms) = (u128::from_be_bytes(source.array()?), u64::from_le_bytes(source.array()?));
        let delivery_count = source.length()?;
        source.charge(0)?;
        match sink {
            Some(sink) => sink(Part::Group(GroupItem::Delivery { id, delivered_ms, delivery_count })),
            None => {
                group.pending.push(PendingEntry { id, consumer: NO_CONSUMER, delivered_ms, delivery_count });
            }
        }
    }
    group.pending.sort_by_key(|pending| pending.id);
    for _ in 0..source.length()? {
        let (name, seen_ms) = (source.string()?, u64::from_le_bytes(source.array()?));
        let active_ms =
            if version >= EncodingVersion::Three { i64::from_le_bytes(source.array()?) } else { -1 };
        let (owner, count) = (group.consumers.len(), source.length()?);
        group.consumers.push(StreamConsumer { name, seen_ms, active_ms: u64::try_from(active_ms).ok() });
        group.read_owned_ids(source, owner, count, sink)?;
    }
    if version >= EncodingVersion::Five
        && let count @ 1.. = source.length()?
    {
        // In Redis 8.8, a pending entry that a consumer has released belongs to no consumer. It is assigned to the
        // first one. Other consumers can still claim it, because Redis gives it a delivery time that is long past.
        if group.consumers.is_empty() {
            group.consumers.push(StreamConsumer { name: Vec::new(), seen_ms: 0, active_ms: None });
        }
        group.read_owned_ids(source, 0, count, sink)?;
    }
    if group.pending.iter().any(|pending| pending.consumer == NO_CONSUMER) {
        return Err(Error::Malformed("a group's pending entry has no consumer"));
    }
    Ok(group)
}
