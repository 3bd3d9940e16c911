//! Rereading a consumer's pending entries: `XREADGROUP` with an ID other than `>`.
//!
//! The reply has no cursor that could show that it is incomplete, so it lists all requested entries, however many.

use gyre_protocol::Reply;
use gyre_storage::{Element, ElementScan, UnixMillis, Version};

use super::entry::{self, element_id, id_of, to_reply};
use super::id::Id;
use super::pending_list::PendingEntry;
use super::pending_scan::scan_pending;
use super::state::Group;
use crate::error::CommandResult;
use crate::key_view::KeyView;
use crate::range_reply::RangeFormat;

/// Returns up to `count` of the consumer's pending entries after `after_id`. This counts as another delivery of each
/// entry that still exists. Many entries need an [offloaded](KeyView::offloaded) view, and are updated in a bulk write.
pub(super) fn redeliver_pending(
    key: &mut KeyView,
    group: &Group,
    consumer: &[u8],
    after_id: Id,
    count: usize,
) -> CommandResult {
    let Some(start_id) = after_id.next() else { return Ok(Reply::Array(Vec::new())) };
    let inline_count = key.limit_count(count.min(key.elements().inline_removals_max()), || {
        group.pending_of(key, consumer, start_id).map(|pending| entry::size(key, pending.id))
    });
    let first = Vec::from_iter(group.pending_of(key, consumer, start_id).take(count.min(inline_count + 1)));
    if first.len() <= inline_count {
        return Ok(Reply::Array(Vec::from_iter(first.into_iter().map(|pending| redeliver(key, pending)))));
    }
    key.require_offload()?;
    let snapshot = key.clone();
    let history = || scan_pending(&snapshot, group, Some(consumer), start_id).take(count);
    let existing =
        history().filter(|pending| snapshot.with_element(element_id(pending.id), |_| ()).is_some());
    key.update_in_bulk(existing.map(|pending| {
        redelivered(pending, snapshot.now())
            .encode(|id, name, value| Element::new(id, Version::ZERO, name, value))
    }));
    let entries = history().map(|pending| element_id(pending.id)).map(|id| {
        snapshot.with_element(id, Element::clone).unwrap_or_else(|| Element::new(id, Version::ZERO, b"", b""))
    });
    // An entry has at least one field, so only the placeholder of a deleted entry has an empty value.
    let format = RangeFormat::Array(|entry| {
        if entry.value().is_empty() { deleted_entry_reply(id_of(entry)) } else { to_reply(entry) }
    });
    key.reply_with(ElementScan::spool(&key.spill_space(), entries), format)
}

/// Records the delivery of one entry, and returns its reply.
fn redeliver(key: &mut KeyView, pending: PendingEntry) -> Reply {
    let Some(reply) = key.with_element(element_id(pending.id), to_reply) else {
        return deleted_entry_reply(pending.id);
    };
    redelivered(pending, key.now()).write(key);
    reply
}

fn redelivered(mut pending: PendingEntry, now: UnixMillis) -> PendingEntry {
    (pending.delivered_ms, pending.delivery_count) = (now.0, pending.next_delivery_count());
    pending
}

fn deleted_entry_reply(id: Id) -> Reply {
    Reply::Array(vec![Reply::Bulk(id.text()), Reply::NullArray])
}
