//! Stream entries, stored as elements. An element's value holds the entry's fields and values, each prefixed
//! with its length as a varint.
//!
//! Every element has a name, such as a hash's field name. A stream entry needs none, so its name is used
//! instead to store the *primary rank* of the node that added the entry as the key's primary. The rank is
//! that node's position in the key's preference list. The rank takes one byte, and is stored because a
//! consumer group tracks its progress separately for each rank ([`super::state::Group::cursors`]). It is
//! followed by the entry's [predecessor](super::skipped), if that is known, as two varints: the difference
//! between the two IDs' times, and the predecessor's sequence number.

use gyre_protocol::Reply;
use gyre_storage::{Element, ElementId, ElementKind, varint};

use super::id::Id;
use crate::KeyView;

/// The ID of the element that stores the entry `id`.
pub(super) fn element_id(id: Id) -> ElementId {
    ElementId { kind: ElementKind::StreamEntry, raw: id.0 }
}

pub(super) fn id_of(entry: &Element) -> Id {
    Id(entry.id.raw)
}

/// The primary rank of the node that added the entry.
pub(super) fn primary_rank_of(entry: &Element) -> u8 {
    entry.name().first().copied().unwrap_or(0)
}

/// The last ID of the entry's primary rank at the time when the entry was added. `None` for a restored entry.
pub(super) fn predecessor_of(entry: &Element) -> Option<Id> {
    let (elapsed_ms, sequence) = varint::take(entry.name().get(1..)?)?;
    Some(Id::new(id_of(entry).parts().0.checked_sub(elapsed_ms)?, varint::take(sequence)?.0))
}

/// Stores an entry with these fields and values. `predecessor` must be lower than `id`.
pub(super) fn add(key: &mut KeyView, id: Id, predecessor: Option<Id>, fields_and_values: &[&[u8]]) {
    let mut value = Vec::with_capacity(fields_and_values.iter().map(|item| item.len() + 2).sum());
    for item in fields_and_values {
        varint::put(&mut value, item.len() as u64);
        value.extend_from_slice(item);
    }
    let mut name = Vec::with_capacity(size_of::<Id>());
    name.push(key.primary_rank());
    if let Some((ms, sequence)) = predecessor.map(Id::parts) {
        varint::put(&mut name, id.parts().0 - ms);
        varint::put(&mut name, sequence);
    }
    key.put_by_id(element_id(id), &name, &value);
}

/// Iterates over the entry's first field, its value, the second field, its value, and so on.
pub(super) fn fields_and_values(entry: &Element) -> impl Iterator<Item = &[u8]> {
    let mut unread_bytes = entry.value();
    std::iter::from_fn(move || {
        let (length, following_bytes) = varint::take(unread_bytes)?;
        let (item, following_bytes) = following_bytes.split_at_checked(usize::try_from(length).ok()?)?;
        unread_bytes = following_bytes;
        Some(item)
    })
}

/// The entry's fields and values, as a reply.
fn fields_reply(entry: &Element) -> Reply {
    Reply::Array(fields_and_values(entry).map(Reply::bulk).collect())
}

/// The entry's ID with its fields and values, as a reply.
pub(super) fn to_reply(entry: &Element) -> Reply {
    Reply::Array(vec![Reply::Bulk(id_of(entry).text()), fields_reply(entry)])
}

/// The number of entries whose IDs are lower than `id`.
pub(super) fn count_before(key: &KeyView, id: Id) -> usize {
    key.index_of(element_id(id))
}

/// The number of entries whose IDs are lower than or equal to `id`.
pub(super) fn entry_count_up_to(key: &KeyView, id: Id) -> usize {
    id.next().map_or(key.len(ElementKind::StreamEntry), |next| count_before(key, next))
}

/// The ID of the stream's first entry.
pub(super) fn first_id(key: &KeyView) -> Option<Id> {
    key.iter(ElementKind::StreamEntry, 0).next().map(id_of)
}

/// The ID of the stream's last entry.
pub(super) fn last_id(key: &KeyView) -> Option<Id> {
    let last_index = key.len(ElementKind::StreamEntry).checked_sub(1)?;
    key.iter(ElementKind::StreamEntry, last_index).next().map(id_of)
}

/// The size of the entry `id` in bytes, or 0 if it has been deleted.
pub(super) fn size(key: &KeyView, id: Id) -> usize {
    key.with_element(element_id(id), |entry| entry.content().len()).unwrap_or(0)
}
