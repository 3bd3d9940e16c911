//! Lists any number of pending entries in bounded memory.

use std::borrow::Borrow;

use gyre_protocol::Reply;
use gyre_storage::{Element, Version, count_lookups};

use super::id::Id;
use super::pending_list::PendingEntry;
use super::state::Group;
use crate::args::number;
use crate::key_view::KeyView;
use crate::multi_key::list_element;
use crate::range_reply::RangeFormat;

/// The number of entries after which a scan releases the pages that it has read.
const BATCH_LEN_MAX: usize = 256;
/// Listing this many entries takes about as long as one lookup.
const ENTRIES_PER_LOOKUP: usize = 8;

/// Lists the ID, the consumer, the time and the delivery count of each [`reply_item`].
pub(super) const WITH_CONSUMER: RangeFormat =
    RangeFormat::Array(|item| Reply::Array(item_fields(item).into()));
pub(super) const WITHOUT_CONSUMER: RangeFormat = RangeFormat::Array(|item| {
    let [id, _, time, delivery_count] = item_fields(item);
    Reply::Array(vec![id, time, delivery_count])
});

/// The pending entries of `consumer`, or of the whole group, from `start_id` on.
pub(super) fn scan_pending(
    key: impl Borrow<KeyView>,
    group: impl Borrow<Group>,
    consumer: Option<impl AsRef<[u8]>>,
    start_id: Id,
) -> impl Iterator<Item = PendingEntry> {
    let (mut next_id, mut batch_len) = (Some(start_id), 2);
    let batches = std::iter::from_fn(move || {
        let (group, start_id) = (group.borrow(), next_id?);
        batch_len = BATCH_LEN_MAX.min(2 * batch_len);
        let mut batch = key.borrow().with_temporary_pages(|key| match consumer.as_ref().map(AsRef::as_ref) {
            Some(consumer) => Vec::from_iter(group.pending_of(key, consumer, start_id).take(batch_len + 1)),
            None => Vec::from_iter(group.all_pending(key, start_id).take(batch_len + 1)),
        });
        count_lookups(batch.len() / ENTRIES_PER_LOOKUP);
        next_id = batch.get(batch_len).map(|pending| pending.id);
        batch.truncate(batch_len);
        Some(batch)
    });
    batches.flatten()
}

/// Encodes `pending` so that it can be spilled. `time_ms` is the time that the reply shows, or `None` for -1.
pub(super) fn reply_item(pending: &PendingEntry, time_ms: Option<u64>) -> Element {
    let time_ms = time_ms.map_or(-1, |ms| i64::try_from(ms).unwrap_or(i64::MAX));
    let value =
        [&time_ms.to_le_bytes()[..], &pending.delivery_count.to_le_bytes(), &pending.id.text()].concat();
    Element::new(list_element(b"").id, Version::ZERO, &pending.consumer, &value)
}

fn item_fields(item: &Element) -> [Reply; 4] {
    let (time_ms, rest) = item.value().split_first_chunk().expect("an item has a time");
    let (delivery_count, id) = rest.split_first_chunk().expect("an item has a delivery count");
    [
        Reply::bulk(id),
        Reply::bulk(item.name()),
        Reply::Integer(i64::from_le_bytes(*time_ms)),
        number(u64::from_le_bytes(*delivery_count)),
    ]
}
