//! Limits on commands whose cost is the product of two sizes, so that a small request could cause a huge
//! reply or write (`docs/limits.md`). For example, the reply to an `HMGET` that repeats one field grows with
//! the length of the field's value times the number of repetitions. A command checks these limits before it
//! changes anything.

use std::borrow::Borrow;
use std::collections::BTreeSet;

use gyre_storage::{Element, REPEATED_NAME_BYTES_MAX, repeated_name_bytes};

use crate::error::CommandError;

/// Maximum number of bytes that repetitions of the same elements may add to a reply. Redis has no such limit,
/// and keeps building the reply until it runs out of memory.
pub(crate) const REPEATED_REPLY_BYTES_MAX: usize = 128 << 20;
/// Maximum length of the name of a stream's consumer group or consumer, in bytes.
const STREAM_NAME_BYTES_MAX: usize = 1 << 10;

/// Checks the size of a reply that contains `elements`. `reply_bytes` gives the size of one element in the
/// reply. The first occurrence of each element does not count toward the limit, because a reply without
/// repetitions is no larger than the stored collection.
pub(crate) fn check_repetitions(
    elements: impl Iterator<Item = impl Borrow<Element>> + Clone,
    reply_bytes: impl Fn(&Element) -> usize,
) -> Result<(), CommandError> {
    let (mut counted_ids, mut repeated_bytes) = (BTreeSet::new(), 0);
    // Most replies are under the limit even if every element is counted. In that case there is no need to
    // find out which elements are repeated.
    let mut running_totals = elements.clone().scan(0, |sum, element| {
        *sum += reply_bytes(element.borrow());
        Some(*sum)
    });
    if running_totals.all(|sum| sum <= REPEATED_REPLY_BYTES_MAX) {
        return Ok(());
    }
    for element in elements.filter(|element| !counted_ids.insert(element.borrow().id)) {
        repeated_bytes += reply_bytes(element.borrow());
        if repeated_bytes > REPEATED_REPLY_BYTES_MAX {
            return Err(CommandError::text(
                "ERR repeated elements add more than 128 MiB to the reply: name each element once",
            ));
        }
    }
    Ok(())
}

/// Checks that the name of a stream's consumer group or consumer is not too long.
pub(crate) fn check_group_or_consumer_name(name: &[u8]) -> Result<(), CommandError> {
    if name.len() > STREAM_NAME_BYTES_MAX {
        return Err(CommandError::text("ERR group or consumer name is too long: the limit is 1024 bytes"));
    }
    Ok(())
}

/// Maximum number of stream entries that one command may assign to the consumer named `consumer`. Each entry
/// that is assigned to a consumer but not yet acknowledged (a *pending entry*) stores a copy of that name, so
/// a longer name allows fewer entries.
pub(crate) fn pending_entries_max(consumer: &[u8]) -> usize {
    REPEATED_NAME_BYTES_MAX.checked_div(repeated_name_bytes(consumer, 1)).unwrap_or(usize::MAX)
}

/// Checks that the consumer names in the pending entries that one command stores do not take too much space
/// in total. `bytes` is the sum of [`repeated_name_bytes`] over the consumers.
pub(crate) fn check_pending_name_bytes(bytes: usize) -> Result<(), CommandError> {
    if bytes > REPEATED_NAME_BYTES_MAX {
        return Err(CommandError::text(
            "ERR consumer name length times number of pending entries exceeds 64 MiB: use a shorter name, or fewer entries",
        ));
    }
    Ok(())
}
